//! Routine events in random order, while clients make transfers ([`super::workload`]). While a
//! sound copy or a backup exists, the group must return to service by itself, with all its writes.
//! Each event is followed by a fault of [`super::mixed`], which may interrupt the healing.

use std::{
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::FileExt,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{is_long, ports::free_port, volume::TestVolume};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use super::{
    fixture::{Connection, PATIENCE, TestGroup, show, words},
    mixed::{Fault, StopOnDrop, inject, possible_faults},
    workload::{WRITERS, Workload, initial_data},
};
use crate::{
    backup::fixture::{TestStore, await_state, await_upload},
    faults::{FaultRun, config::LimitEffect, network::info_field, run_seeds},
    tls::{TestAuthority, self_sign},
};

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoutineEvent {
    /// Consumers pop through `primary-port` meanwhile.
    RollingRestart,
    FlippedBit,
    ZeroedSector,
    /// The volumes of so many nodes are replaced together, and then the rest if that is a majority.
    LostVolumes(usize),
    RenewedCertificate,
    /// A client repeats transactions that do not fit.
    FullDisks,
}

const EVENTS: [RoutineEvent; 8] = [
    RoutineEvent::RollingRestart,
    RoutineEvent::FlippedBit,
    RoutineEvent::ZeroedSector,
    RoutineEvent::LostVolumes(1),
    RoutineEvent::LostVolumes(2),
    RoutineEvent::LostVolumes(3),
    RoutineEvent::RenewedCertificate,
    RoutineEvent::FullDisks,
];

/// A group with a backup, `primary-port`, and TLS on its bus.
struct Deployment<'r> {
    run: &'r FaultRun,
    group: TestGroup,
    primary_ports: [SocketAddr; 3],
    certificates: TestAuthority,
    last_valid_year: i32,
    _store: TestStore,
    workload: &'r Workload,
    rng: fastrand::Rng,
}

impl<'r> Deployment<'r> {
    fn start(run: &'r FaultRun, workload: &'r Workload) -> Self {
        let (store, certificates, last_valid_year) = (TestStore::new(), TestAuthority::new(), 2200);
        self_sign(&certificates, "node", last_valid_year);
        let [cert, key] = ["node.crt", "node.key"].map(|name| certificates.path(name));
        let primary_ports = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
        let mut group = TestGroup::new(&["--cluster-node-timeout", "10000"], None);
        run.watch_logs(&group.dirs);
        group.volumes.resize_with(3, TestVolume::default);
        for (node, options) in group.options.iter_mut().enumerate() {
            options.extend(run.config.options(node));
            options.extend(words(&format!(
                "--backup-url {} --restore-if-empty yes --primary-port {} --tls-cluster yes \
                 --tls-cert-file {cert} --tls-key-file {key} --tls-ca-cert-file {cert} \
                 --tls-auto-reload-interval 1",
                store.url,
                primary_ports[node].port()
            )));
        }
        group.start_all();
        let mut primary = group.connect(group.wait_for_replicas(2));
        assert_eq!(["SELECT 3", &initial_data()].map(|line| primary.text(line)), ["OK"; 2]);
        let rng = fastrand::Rng::with_seed(run.seed);
        Self {
            run,
            group,
            primary_ports,
            certificates,
            last_valid_year,
            _store: store,
            workload,
            rng,
        }
    }

    /// Waits until all nodes vote, are in sync, and have the same data with all writes.
    fn await_health(&self) {
        let group = &self.group;
        group.wait_for_replicas(2);
        group.wait_for_voters();
        self.workload.while_paused(|| {
            group.wait_for("equal data", || {
                let digests = [0, 1, 2].map(|node| group.call(node, "DEBUG DIGEST"));
                digests.iter().all(|it| it.len() == 40 && *it == digests[0]).then_some(())
            });
        });
        group.wait_for("a check of the primary", || {
            let mut primary = group.connect(group.wait_for_replicas(2));
            (primary.text("SELECT 3") == "OK" && self.workload.check(&mut primary, true))
                .then_some(())
        });
    }

    fn cause(&mut self, event: RoutineEvent) {
        let mut order = [0, 1, 2];
        self.rng.shuffle(&mut order);
        self.run.log_fault(event, order[0]);
        match event {
            RoutineEvent::RollingRestart => self.restart_under_consumers(order),
            RoutineEvent::FlippedBit | RoutineEvent::ZeroedSector => self.damage(order[0], event),
            RoutineEvent::LostVolumes(1) => self.replace_volumes(&order[..1]),
            RoutineEvent::LostVolumes(count) => self.workload.while_paused(|| {
                let primary = self.group.network.nodes[self.group.wait_for_replicas(2)];
                await_state(primary, "ok");
                await_upload(primary);
                order.chunks(count).for_each(|nodes| self.replace_volumes(nodes));
            }),
            RoutineEvent::RenewedCertificate => self.renew_certificate(order[0]),
            RoutineEvent::FullDisks => self.outgrow_disks(),
        }
    }

    fn add_fault(&mut self) {
        let fault = self.rng.choice(possible_faults(&self.group)).expect("there are some");
        // The others could take the last sound copy, or the majority.
        if matches!(fault, Fault::Kill | Fault::Terminate | Fault::Pause | Fault::Handover) {
            self.group.on_primary("PING");
            for node in 0..3 {
                self.group.wait_for("each node", || self.group.network.connect(node, PATIENCE));
            }
        } else {
            self.await_health();
        }
        inject(self.run, (&mut self.group, self.workload), fault, self.rng.fork());
    }

    fn restart_under_consumers(&mut self, order: [usize; 3]) {
        const JOBS: usize = 20_000;
        let pushed = self.group.on_primary(&format!("RPUSH queue{}", " job".repeat(JOBS))).1;
        let (group, is_done) = (&mut self.group, &AtomicBool::new(false));
        let ports = self.primary_ports.repeat(4);
        let taken: usize = thread::scope(|scope| {
            let consumers: Vec<_> =
                ports.iter().map(|port| scope.spawn(move || consume(*port, is_done))).collect();
            let restarts = scope.spawn(|| {
                for node in order {
                    group.stop(node, "TERM");
                    group.start(node);
                    group.wait_for_replicas(2);
                }
            });
            let restarted = restarts.join();
            is_done.store(true, Ordering::Release);
            restarted.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            consumers.into_iter().map(|consumer| consumer.join().expect("it ends")).sum()
        });
        let left: usize = group.on_primary("LLEN queue").1.parse().expect("a length");
        assert_eq!((taken + left).to_string(), pushed, "jobs are lost");
        group.on_primary("UNLINK queue");
        self.run.count("jobs taken during restarts", taken);
    }

    /// Damages any sector that is in use: a superblock, a header, or old or new records.
    fn damage(&mut self, node: usize, event: RoutineEvent) {
        let (group, rng) = (&mut self.group, &mut self.rng);
        // Damage that a primary has not found yet can fail a transaction halfway.
        let is_killed = rng.bool() && group.wait_for_replicas(2) != node;
        group.stop(node, if is_killed { "KILL" } else { "TERM" });
        let path = group.volumes[node].data_dir().join("shard-00.pool");
        let at = group.volumes[node].run(|| {
            let bytes = fs::read(&path).expect("a pool");
            let sectors = bytes.chunks(SECTOR_BYTES).enumerate();
            let used: Vec<_> = sectors.filter(|(_, it)| **it != [0; SECTOR_BYTES]).collect();
            // The first few have the superblock and a header.
            let count = if rng.u8(..3) == 0 { used.len().min(3) } else { used.len() };
            let (nth, sector) = used[rng.usize(..count)];
            let mut damaged = [0; SECTOR_BYTES];
            if event == RoutineEvent::FlippedBit {
                damaged.copy_from_slice(sector);
                let len = sector.iter().rposition(|byte| *byte != 0).expect("it is used") + 1;
                damaged[rng.usize(..len)] ^= 1 << rng.u8(..8);
            }
            let (file, at) = (File::options().write(true).open(&path), nth * SECTOR_BYTES);
            file.and_then(|file| file.write_all_at(&damaged, at as u64)).expect("it is written");
            at
        });
        self.run.log(&format!("the sector at {at:#x} is damaged"));
        group.start(node);
    }

    fn replace_volumes(&mut self, nodes: &[usize]) {
        let group = &mut self.group;
        nodes.iter().for_each(|node| group.stop(*node, "KILL"));
        nodes.iter().for_each(|node| group.volumes[*node].delete("*"));
        match nodes.len() {
            3 => group.start_all(),
            _ => nodes.iter().for_each(|node| group.start(*node)),
        }
    }

    /// The new certificate is its own authority, so a node that restarts trusts no earlier one.
    fn renew_certificate(&mut self, restarted: usize) {
        let group = &mut self.group;
        let seconds_left = |node| {
            let info = group.call(node, "INFO server");
            info_field(&info, "tls_server_cert_expires_in_seconds").parse::<u64>().ok()
        };
        let before = seconds_left(0);
        self.last_valid_year += 1;
        self_sign(&self.certificates, "node", self.last_valid_year);
        group.wait_for("the reload", || {
            (0..3).all(|node| seconds_left(node) > before).then_some(())
        });
        group.stop(restarted, "TERM");
        group.start(restarted);
    }

    fn outgrow_disks(&mut self) {
        const SCRIPT: &str = "local value = ('v'):rep(1000):rep(1000) \
            for nth = 1, 400 do redis.pcall('set', '{large}' .. nth, value) end";
        let group = &self.group;
        assert_eq!(group.on_primary(&format!("SET large {}", "v".repeat(2 << 20))).1, "OK");
        for volume in &group.volumes {
            volume.run(|| {
                let file = File::create(volume.data_dir().join("filler")).expect("a file");
                let free = fstatvfs(&file).map(|it| it.f_bavail * it.f_frsize).expect("a volume");
                fallocate(&file, FallocateFlags::empty(), 0, free - (64 << 20)).expect("space");
            });
        }
        let [multi, exec] = ["MULTI", "EXEC"].map(|name| words(self.run.config.name_of(name)));
        let copies = (0..200).map(|nth| words(&format!("COPY large copy:{nth}")));
        let transaction: Vec<_> = [multi].into_iter().chain(copies).chain([exec]).collect();
        let await_write = || {
            group.wait_for("a small write", || {
                let (node, reply) = group.on_primary("SET {large} 1");
                (reply == "OK").then_some(node)
            })
        };
        let mut restarted = Vec::new();
        for _ in 0..4 {
            let node = await_write();
            let mut primary = group.connect(node);
            let run_id = info_field(&primary.text("INFO server"), "run_id").to_owned();
            let reply = primary.pipeline(&transaction).map(|reply| show(&reply));
            assert!(reply.as_ref().is_some_and(|line| line.contains("of: OOM")), "{reply:?}");
            if primary.request(&["EVAL", SCRIPT, "0"]).is_none() {
                assert!(!restarted.contains(&node), "a retry has restarted node {node} again");
                restarted.push(node);
                group.wait_for("the restart", || {
                    group.network.connect(node, PATIENCE).and_then(|mut to| {
                        let info = to.text("INFO server");
                        (![&*run_id, ""].contains(&info_field(&info, "run_id"))).then_some(())
                    })
                });
            }
            self.await_health();
        }
        assert_eq!(group.on_primary("UNLINK large {large}1 copy:0").1, "1");
        group.volumes.iter().for_each(|volume| volume.delete("filler"));
    }
}

/// Pops jobs until the test is done, and returns their number.
fn consume(port: SocketAddr, is_done: &AtomicBool) -> usize {
    let (mut taken, mut connection) = (0, None);
    while !is_done.load(Ordering::Acquire) {
        connection = connection.or_else(|| Connection::open(port, PATIENCE));
        match connection.as_mut().and_then(|to| to.call("BRPOP queue 1")) {
            Some(RespValue::Array(_)) => taken += 1,
            _ => connection = None,
        }
        thread::sleep(Duration::from_millis(if connection.is_some() { 5 } else { 50 }));
    }
    taken
}

fn run_events(run: &FaultRun) {
    let workload = &Workload::default();
    let mut deployment = Deployment::start(run, workload);
    let (network, mut events) = (&deployment.group.network.clone(), EVENTS.to_vec());
    // Only a long run has volumes of their own. A limit would refuse the script first.
    let has_limit = run.config.effect != LimitEffect::None;
    events.retain(|event| *event != RoutineEvent::FullDisks || is_long() && !has_limit);
    if let Ok(names) = std::env::var("EAGLE_KINDS") {
        events.retain(|event| names.split(',').any(|name| name == format!("{event:?}")));
    }
    thread::scope(|scope| {
        let _stop = StopOnDrop(workload);
        for writer in 0..WRITERS {
            scope.spawn(move || workload.write(run, network, writer));
        }
        deployment.await_health();
        for nth in (0..events.len()).cycle().take(run.rounds) {
            if nth == 0 {
                deployment.rng.shuffle(&mut events);
            }
            deployment.cause(events[nth]);
            deployment.add_fault();
            deployment.await_health();
        }
    });
}

#[test]
#[ignore = "slow"]
fn routine_events_need_no_operator() {
    // The default run has each event once, except full disks.
    run_seeds(0, [7, 16], run_events);
}
