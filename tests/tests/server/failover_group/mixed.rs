//! Random faults in a drawn configuration ([`crate::faults`]), while clients make transfers
//! ([`super::workload`]) and users, settings and clocks change ([`super::users`]).

use std::{
    sync::atomic::Ordering,
    thread::{self, ScopedJoinHandle},
    time::{Duration, Instant},
};

use eagle_tests::{clock::TestClock, hosts::VirtualHosts, is_long, volume::TestVolume};

use super::{
    fixture::{PATIENCE, SHORT_TIMEOUT, TestGroup, words},
    users::{self, UserChanges},
    workload::{WRITERS, Workload, check_function_transactions, initial_data},
};
use crate::faults::{
    FaultRun,
    checker::GroupChecker,
    network::LinkFault,
    run_seeds,
    settings::{change_settings, with_clock_steps},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Terminate,
    Pause,
    Handover,
    KillAll,
    LoseDisk,
    /// The node restarts from a snapshot of its volume.
    RollBack,
    /// The two other nodes restart with each other's address.
    SwapAddresses,
    PowerLoss,
    /// All nodes lose power, and this one returns last.
    PowerLossOfAll,
    Link(LinkFault),
}

const FAULTS: [Fault; 20] = [
    Fault::Kill,
    Fault::Kill,
    Fault::Kill,
    Fault::Terminate,
    Fault::Pause,
    Fault::Handover,
    Fault::KillAll,
    Fault::LoseDisk,
    Fault::RollBack,
    Fault::SwapAddresses,
    Fault::PowerLoss,
    Fault::PowerLossOfAll,
    Fault::PowerLossOfAll,
    Fault::PowerLossOfAll,
    Fault::Link(LinkFault::CutAll),
    Fault::Link(LinkFault::CutOne),
    Fault::Link(LinkFault::DropOutbound),
    Fault::Link(LinkFault::DropInbound),
    Fault::Link(LinkFault::SlowInbound),
    Fault::Link(LinkFault::DropLargeInbound),
];

/// Whether some node serves a write within a few seconds. The write needs large packets.
fn has_primary_soon(group: &TestGroup) -> bool {
    let write = format!("SET probe {}", "x".repeat(3000));
    let deadline = Instant::now() + Duration::from_secs(8);
    (0..).take_while(|_| Instant::now() < deadline).any(|_| {
        thread::sleep(Duration::from_millis(100));
        let primary = group.network.connect_to_primary(Duration::from_secs(2));
        primary.is_some_and(|(_, mut primary)| {
            let reply = primary.text(&write);
            reply == "OK" || reply.starts_with("OOM")
        })
    })
}

/// Forms the group from empty nodes, or from a server with data that joins after the others.
fn form(run: &FaultRun, rng: &mut fastrand::Rng) -> TestGroup {
    let mut group = TestGroup::new(&SHORT_TIMEOUT, VirtualHosts::in_long_run(4));
    run.watch_logs(&group.dirs);
    group.volumes.resize_with(3, TestVolume::default);
    group.network.clocks.resize_with(3, TestClock::running);
    (0..3).for_each(|node| group.options[node].extend(run.config.options(node)));
    group.options.iter_mut().for_each(|options| options.extend(words(users::OPTIONS)));
    group.network.login = Some(users::OPERATOR_LOGIN);
    if run.seed % 2 == 1 {
        run.log("the nodes have no cluster-secret");
        group.secret = "";
    }
    let write_initial_data = |group: &TestGroup| {
        group.wait_for("the first write", || {
            let (_, mut primary) = group.network.connect_to_primary(PATIENCE)?;
            let commands = ["CLIENT DURABILITY always", "SELECT 3", &initial_data()];
            commands.iter().all(|command| primary.text(command) == "OK").then_some(())
        });
    };
    let (last, has_data) = (rng.usize(..3), rng.u8(..4) == 0);
    let others = [1, 2].map(|distance| (last + distance) % 3);
    if has_data {
        run.log(&format!("empty nodes start before node {last}, which has data"));
        assert!(group.try_start(last, &run.config.options(last)));
        write_initial_data(&group);
    }
    others.iter().for_each(|node| group.start(*node));
    if has_data {
        thread::sleep(Duration::from_secs(if is_long() { 12 } else { 1 }));
        let is_primary = |node: &usize| group.call(*node, "ROLE").starts_with("master");
        assert!(!others.iter().any(is_primary), "an empty node serves in place of node {last}");
        group.stop(last, "TERM");
    }
    group.start(last);
    group.wait_for_voters();
    if !has_data {
        write_initial_data(&group);
    }
    group
}

/// The faults that a group's network and volumes allow.
pub(super) fn possible_faults(group: &TestGroup) -> Vec<Fault> {
    let mut faults = FAULTS.to_vec();
    faults.retain(|fault| match fault {
        Fault::Link(_) => group.network.hosts.is_some(),
        Fault::PowerLoss | Fault::PowerLossOfAll => {
            group.volumes.iter().all(TestVolume::can_lose_power)
        }
        _ => true,
    });
    faults
}

/// Injects a single fault into a group that may have had damage.
pub(super) fn inject(
    run: &FaultRun,
    (group, workload): (&mut TestGroup, &Workload),
    fault: Fault,
    mut rng: fastrand::Rng,
) {
    let (node, mut checker) =
        (rng.usize(..3), GroupChecker::new(run, group.network.clone(), 0, |_| true));
    checker.allows_divergence = true;
    run.log_fault(fault, node);
    FaultInjector { run, group, checker, workload, users: None, rng }.inject(fault, node);
}

/// A group under load.
struct FaultInjector<'r> {
    run: &'r FaultRun,
    group: &'r mut TestGroup,
    checker: GroupChecker<'r>,
    workload: &'r Workload,
    /// Set if the users change while the next fault has stopped or cut off a node.
    users: Option<&'r UserChanges>,
    rng: fastrand::Rng,
}

impl<'r> FaultInjector<'r> {
    fn inject(&mut self, fault: Fault, node: usize) {
        // The fault ends before, during or after the failover that it causes.
        let duration = Duration::from_millis(self.rng.u64(0..2500));
        let (group, mut others) = (&mut *self.group, [1, 2].map(|distance| (node + distance) % 3));
        self.rng.shuffle(&mut others);
        match fault {
            Fault::Kill | Fault::Terminate => {
                group.stop(node, if fault == Fault::Kill { "KILL" } else { "TERM" });
                self.users.iter().for_each(|users| users.change(self.run, group, &others));
                thread::sleep(duration);
                group.start(node);
            }
            Fault::Pause => {
                let login = self.users.map(|_| users::log_in_guest(group, node));
                group.signal(node, "STOP");
                self.users.iter().for_each(|users| users.change(self.run, group, &others));
                let revoked = login.map(|guest| users::revoke_guest(group, others[0], guest));
                thread::sleep(duration);
                group.signal(node, "CONT");
                revoked.into_iter().for_each(|guest| users::check_guest(self.run, guest));
            }
            Fault::Handover => drop(group.on_primary("FAILOVER")),
            Fault::KillAll => {
                group.kill_all();
                [node].into_iter().chain(others).for_each(|node| group.start(node));
            }
            Fault::LoseDisk | Fault::RollBack | Fault::PowerLoss => {
                self.lose_data(fault, node, duration);
            }
            Fault::SwapAddresses => self.swap_addresses(others, 2 * duration),
            Fault::PowerLossOfAll => self.cut_all_power(others, node, duration),
            Fault::Link(fault) => {
                // The other two nodes must serve for as long as this one is half-working.
                let must_serve = self.rng.bool() && self.checker.await_health() != node;
                let changes = self.users.filter(|_| fault == LinkFault::CutAll);
                let login = changes.map(|_| users::log_in_guest(group, node));
                group.network.set_fault(node, fault, true);
                let revoked = login.map(|guest| users::revoke_guest(group, others[0], guest));
                thread::sleep(duration * 3 / 2);
                if must_serve {
                    let what = format!("a write during {fault:?}");
                    group.wait_for(&what, || has_primary_soon(group).then_some(()));
                }
                group.network.set_fault(node, fault, false);
                revoked.into_iter().for_each(|guest| users::check_guest(self.run, guest));
            }
        }
    }

    fn lose_data(&mut self, fault: Fault, node: usize, snapshot_age: Duration) {
        let group = &mut *self.group;
        if fault == Fault::RollBack {
            group.signal(node, "STOP");
            group.volumes[node].take_snapshot();
            group.signal(node, "CONT");
            thread::sleep(snapshot_age);
        }
        // The data goes only once the others have shown that they do not need it.
        group.stop(node, "KILL");
        match has_primary_soon(group).then_some(fault) {
            Some(Fault::LoseDisk) => group.volumes[node].delete("*"),
            Some(Fault::RollBack) => group.volumes[node].roll_back(),
            Some(_) => group.volumes[node].cut_power(),
            None => self.run.count("losses of data that were only a kill", 1),
        }
        group.start(node);
        group.wait_for_voters();
    }

    fn swap_addresses(&mut self, [first, second]: [usize; 2], delay: Duration) {
        let group = &mut *self.group;
        let ids = [first, second].map(|node| group.call(node, "CLUSTER MYID"));
        for node in [first, second] {
            group.stop(node, if self.rng.bool() { "KILL" } else { "TERM" });
        }
        group.volumes.swap(first, second);
        group.options.swap(first, second);
        group.start(first);
        thread::sleep(delay);
        group.start(second);
        self.checker.await_health();
        let new_ids = [second, first].map(|node| group.call(node, "CLUSTER MYID"));
        assert_eq!(new_ids, ids, "a node was expelled");
    }

    fn cut_all_power(&mut self, majority: [usize; 2], last: usize, delay: Duration) {
        self.workload.await_synced_write();
        // Unless all are in sync, the last node may be the only one with all writes.
        let must_serve = self.rng.bool();
        if must_serve {
            self.checker.await_health();
        }
        let group = &mut *self.group;
        group.kill_all();
        group.volumes.iter_mut().for_each(TestVolume::cut_power);
        self.workload.forget_unsynced_writes();
        majority.into_iter().for_each(|node| group.start(node));
        if must_serve {
            group.wait_for("a majority to serve after a power loss", || {
                has_primary_soon(group).then_some(())
            });
        } else {
            thread::sleep(delay);
        }
        group.start(last);
    }

    /// Waits until each writer has had another reply.
    fn await_writes(&self, clients: &[ScopedJoinHandle<'_, ()>]) {
        let counters = self.workload.acknowledged.each_ref();
        let progress = || counters.map(|counter| counter.load(Ordering::Acquire));
        let before = progress();
        self.group.wait_for("writes", || {
            let has_failed = clients.iter().any(ScopedJoinHandle::is_finished);
            let has_progress = progress().iter().zip(before).all(|(now, before)| *now > before);
            (has_failed || has_progress).then_some(())
        });
    }

    /// Injects all faults, unless a client fails.
    fn run_rounds(&mut self, users: &'r UserChanges, clients: &[ScopedJoinHandle<'_, ()>]) {
        let mut faults = possible_faults(self.group);
        if let Ok(names) = std::env::var("EAGLE_KINDS") {
            faults.retain(|fault| names.split(',').any(|name| name == format!("{fault:?}")));
        }
        let has_failed = || clients.iter().any(ScopedJoinHandle::is_finished);
        let (network, mut rng) = (self.group.network.clone(), self.rng.clone().fork());
        for round in (0..self.run.rounds).take_while(|_| !has_failed()) {
            let writes_bulk = round == 0 || self.rng.u8(..8) == 0;
            if writes_bulk {
                self.checker.reach_limit();
            }
            if writes_bulk || self.rng.u8(..4) == 0 {
                self.workload.while_paused(|| self.checker.compare_data());
            }
            if round % 3 < 2 {
                change_settings(self.run, &network, &self.group.volumes, &mut rng);
            }
            // Sometimes the fault comes while a replica is still catching up.
            let primary = match self.rng.u8(..3) {
                0 => self.group.on_primary("PING").0,
                _ => self.checker.await_health(),
            };
            let (fault, distance) = match round {
                0 => (Fault::Kill, 0),
                1 => (Fault::Pause, 0),
                _ => (faults[self.rng.usize(..faults.len())], [0, 0, 1, 2][self.rng.usize(..4)]),
            };
            self.users = (round % 2 == 1).then_some(users);
            self.run.log_fault(fault, (primary + distance) % 3);
            with_clock_steps(self.run, &network, &mut rng, || {
                self.inject(fault, (primary + distance) % 3);
            });
            self.checker.make_room();
            self.await_writes(clients);
            users.check(self.run, self.group);
            users.change(self.run, self.group, &[0, 1, 2]);
        }
        // In each run, a replica returns with only the users of its configuration.
        let replica = (self.checker.await_health() + 1) % 3;
        self.run.log_fault(Fault::LoseDisk, replica);
        self.inject(Fault::LoseDisk, replica);
        users.check(self.run, self.group);
    }
}

/// Ends the clients, also if the test fails.
pub(super) struct StopOnDrop<'a>(pub(super) &'a Workload);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::Release);
    }
}

fn run_group(run: &FaultRun) {
    let mut rng = fastrand::Rng::with_seed(run.seed);
    let group = &mut form(run, &mut rng);
    let (workload, network) = (&Workload::default(), &group.network.clone());
    let checker = GroupChecker::new(run, network.clone(), 0, |_| true);
    let users = &UserChanges::default();
    users.change(run, group, &[0, 1, 2]);
    let mut injector = FaultInjector { run, group, checker, workload, users: None, rng };
    thread::scope(|scope| {
        let stop = StopOnDrop(workload);
        let writers = (0..WRITERS).map(|id| scope.spawn(move || workload.write(run, network, id)));
        let readers = (0..3).map(|node| scope.spawn(move || workload.read(network, node)));
        let revoked = (0..3)
            .map(|node| scope.spawn(move || users.use_revoked_logins(workload, network, node)));
        let clients: Vec<_> = writers.chain(readers).chain(revoked).collect();
        injector.run_rounds(users, &clients);
        drop(stop);
        for client in clients {
            client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
    let FaultInjector { group, checker, .. } = &mut injector;
    for node in 0..3 {
        // With the writers stopped, a replica in sync must have every acknowledged write too.
        group.wait_for("a last check", || {
            checker.await_health();
            let mut connection = group.connect(node);
            (connection.text("SELECT 3") == "OK" && workload.check(&mut connection, true))
                .then_some(())
        });
    }
    group.wait_for("transactions with functions", || {
        let primary = checker.await_health();
        let [mut primary, mut replica] =
            [primary, (primary + 1) % 3].map(|node| group.connect(node));
        check_function_transactions(run, &mut primary, &mut replica)
    });
    checker.compare_data();
    for (role, count) in ["primaries", "replicas"].iter().zip(&workload.checked) {
        run.count(&format!("checks of reads on {role}"), count.load(Ordering::Relaxed) as usize);
    }
}

#[test]
#[ignore = "slow"]
fn mixed_faults_lose_no_write_tear_no_transaction_and_give_no_stale_read() {
    // The first fault kills the primary at the limit, which for the first seed is a full pool. The
    // second pauses the primary while users change.
    run_seeds(1, [4, 20], run_group);
}
