//! `eagle-bench moves --kills`: keys of all types migrate back and forth between nodes with pools,
//! and a node is killed during each migration. At the end all keys are checked against the clients'
//! write history.
//!
//! ```text
//!  part 0 ─▶ part 1 ─▶ ... ─▶ the last part, by `eagle-node cluster drain` ─▶ the same way back
//!  a migration: start ─▶ wait for a state ─▶ kill -9 ─▶ restart ─▶ it completes ─▶ all nodes serve
//! ```
//!
//! The slots migrate in parts, so that a run has many migrations. Victims and states rotate, so
//! that each victim is killed in each state. A migration completes before the next node is killed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use super::data::{KeyType, MigrationDataset};
use super::nodes::{self, BenchNode, retry_until_ok};
use super::write_history::{RecordingWriter, WriteHistory};
use super::{MIGRATION_TIMEOUT, MovesArgs, fill};
use crate::client::{BlockingClient, Reply, info_field};
use crate::report::{BenchReport, ReportTable};

/// The states of a migration at its source, in order. In the last one the source removes its keys.
const MIGRATION_STATES: [&str; 5] =
    ["connecting", "snapshotting", "replicating", "failover-paused", "success"];
/// The nodes that are killed. Their number is coprime with the number of states.
const VICTIMS: [&str; 4] = ["source", "target", "replica of the source", "replica of the target"];
/// Milliseconds until a replica takes over. A killed node stays down for up to twice as long.
const TIMEOUT_MS: u64 = 2000;
/// The interval for polling the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval for polling a migration's state. Some states last only a few milliseconds.
const STATE_POLL_INTERVAL: Duration = Duration::from_micros(300);
/// How long a node may take to reply, or to be in sync again.
const NODE_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether nodes are killed, and how.
#[derive(clap::Args)]
pub(super) struct KillArgs {
    /// Migrates keys of all types for --seconds, kills a node in each migration, and checks all
    /// keys
    #[arg(long = "kills", conflicts_with = "types")]
    pub(super) are_on: bool,
    /// Gives source and target a replica each, which are killed too
    #[arg(long, requires = "are_on")]
    replicas: bool,
    /// Migrates the slots in this many consecutive parts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    parts: u16,
}

/// The cluster of a run. Nodes with even numbers are group 0, and the others are group 1.
struct KillRun<'a> {
    nodes: Vec<BenchNode>,
    data: &'a MigrationDataset,
    /// The duration of the first migration, in which no node is killed.
    baseline: Duration,
    /// Kill counts by victim and migration state.
    kills: BTreeMap<(&'static str, &'static str), u32>,
    moves: usize,
    /// Migrations that had to be requested again.
    repeated: usize,
}

/// Slots that migrate together.
struct SlotBatch {
    slots: Range<usize>,
    /// The group that owns them.
    from: usize,
    /// Whether they are the group's last slots, which the drain tool migrates.
    is_last: bool,
}

/// A running `eagle-node cluster drain`. Dropping it kills it.
struct DrainProcess(Child);

impl Drop for DrainProcess {
    fn drop(&mut self) {
        // An error means that the tool has already exited.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the test, and fails if a key is wrong.
pub(super) fn run(arguments: &MovesArgs, report: &mut BenchReport) -> Result<()> {
    let (setup, kills) = (&arguments.setup, &arguments.kills);
    let (mut program, timeout) = (setup.eagledb(2)?, TIMEOUT_MS.to_string());
    let args = ["--pool", "file", "--cluster-node-timeout", &timeout];
    program.arguments.splice(..0, args.map(str::to_owned));
    let data = arguments.data(&KeyType::ALL);
    ensure!(kills.parts <= arguments.slots, "each part needs a slot");
    ensure!(arguments.value_bytes >= 128, "the members of a set need more bytes to differ");
    ensure!(data.keys >= arguments.connections, "each client needs a key");
    let cores = setup.both_cores();
    let nodes = nodes::start(&program, &vec![&cores[..]; if kills.replicas { 4 } else { 2 }])?;
    let (baseline, started) = (Duration::ZERO, Instant::now());
    let mut run =
        KillRun { nodes, data: &data, baseline, kills: BTreeMap::new(), moves: 0, repeated: 0 };
    let first = run.primaries()?[0];
    fill(&mut run.nodes[first].server.client()?, &data)?;
    eprintln!("{} keys are written after {} s", data.keys, started.elapsed().as_secs());
    let history = run.migrate_under_writes(arguments).with_context(|| run.logs())?;
    let keys = run.check(&history).with_context(|| run.logs())?;
    let mut table =
        ReportTable::new(&[&["killed while the move is"][..], &MIGRATION_STATES].concat());
    for victim in VICTIMS[..run.nodes.len()].iter().copied().chain(["tool"]) {
        let count = |step| run.kills.get(&(victim, step)).copied().unwrap_or(0).to_string();
        table.row([victim.to_owned()].into_iter().chain(MIGRATION_STATES.map(count)).collect());
    }
    report.table("kills", &table);
    report.print_paragraph(&format!(
        "{} GB in {} parts on {} nodes: {} moves, {} of them asked for again. Clients have {} \
         acknowledged writes. These writes may have taken effect: {:?}. All {keys} keys are right.",
        arguments.gigabytes,
        kills.parts,
        run.nodes.len(),
        run.moves,
        run.repeated,
        history.acknowledged,
        history.uncertain
    ));
    Ok(())
}

impl KillRun<'_> {
    /// Migrates parts until the time is up, while clients write.
    fn migrate_under_writes(&mut self, arguments: &MovesArgs) -> Result<WriteHistory> {
        let addresses: Vec<_> = self.nodes.iter().map(|node| node.server.address).collect();
        let (should_stop, writers) = (AtomicBool::new(false), arguments.connections);
        let (data, rate) = (self.data, arguments.rate / writers as f64);
        thread::scope(|scope| {
            let begin = |me| {
                let writer = RecordingWriter::new(data, &addresses, &should_stop);
                scope.spawn(move || writer.write((me, writers), rate))
            };
            let threads: Vec<_> = (0..writers).map(begin).collect();
            let moved = self.migrate_batches(arguments);
            should_stop.store(true, Ordering::Release);
            let mut all = WriteHistory::default();
            for thread in threads {
                all.merge(thread.join().expect("a client does not panic"));
            }
            moved.map(|()| all)
        })
    }

    fn migrate_batches(&mut self, arguments: &MovesArgs) -> Result<()> {
        let (started, parts) = (Instant::now(), usize::from(arguments.kills.parts));
        while self.moves < 2 || started.elapsed().as_secs() < arguments.seconds {
            let (nth, slots) = (self.moves % parts, self.data.slots());
            let slots = nth * slots / parts..(nth + 1) * slots / parts;
            let (from, is_last) = (self.moves / parts % 2, nth + 1 == parts);
            let (part, moved) = (SlotBatch { slots, from, is_last }, Instant::now());
            let kill_note = self.migrate_batch(&part)?;
            if self.moves == 0 {
                self.baseline = moved.elapsed();
            }
            self.moves += 1;
            let (now, took) = (started.elapsed().as_secs(), moved.elapsed().as_secs_f64());
            let memory = self.nodes.iter().map(|node| node.server.resident_bytes_roughly());
            let (megabytes, slots) = (memory.sum::<Result<u64>>()? / 1_000_000, part.slots);
            eprintln!(
                "{now} s, {megabytes} MB: slots {slots:?} have moved in {took:.1} s{kill_note}"
            );
        }
        Ok(())
    }

    /// Migrates a part, and kills a node meanwhile. Returns a description of the kill.
    fn migrate_batch(&mut self, part: &SlotBatch) -> Result<String> {
        let primaries = self.primaries()?;
        let (source, target) = (primaries[part.from], primaries[1 - part.from]);
        let mut watch = self.nodes[source].server.client()?;
        let before = newest_migration(&mut watch)?.map(|(name, _)| name);
        let mut tool = part.is_last.then(|| self.drain(source)).transpose()?;
        if !part.is_last {
            retry_until_ok(
                &mut watch,
                &self.migrate_command(part, target).each_ref().map(String::as_str),
            )?;
        }
        let mut kill_note = String::new();
        if self.moves > 0 {
            // Each pass starts with another pair, so that the tool is also killed in every state.
            let turn = self.moves + self.moves / (MIGRATION_STATES.len() * self.nodes.len());
            let step =
                self.await_state(&mut watch, before.as_deref(), turn % MIGRATION_STATES.len())?;
            let nth = turn % self.nodes.len();
            let victim = [source, target, source ^ 2, target ^ 2][nth];
            let names = [VICTIMS[nth]].into_iter().chain(tool.take().map(|_| "tool"));
            let names: Vec<&str> = names.collect();
            self.nodes[victim].server.stop_with(Signal::KILL, NODE_TIMEOUT)?;
            names.iter().for_each(|name| *self.kills.entry((name, step)).or_default() += 1);
            let down_ms = if fastrand::bool() { 0 } else { fastrand::u64(..2 * TIMEOUT_MS) };
            thread::sleep(Duration::from_millis(down_ms));
            let node = &mut self.nodes[victim];
            node.server.relaunch(&node.program, &node.cores)?;
            kill_note =
                format!("; killed at '{step}': {}, away for {down_ms} ms", names.join(", "));
        }
        self.finish(part, tool)?;
        Ok(kill_note)
    }

    fn migrate_command(&self, part: &SlotBatch, target: usize) -> [String; 7] {
        let (first, last) = (part.slots.start.to_string(), (part.slots.end - 1).to_string());
        ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &first, &last, "NODE", &self.nodes[target].id]
            .map(str::to_owned)
    }

    fn drain(&self, source: usize) -> Result<DrainProcess> {
        let node = &self.nodes[source];
        let mut command = Command::new(&node.program.path);
        command.args(["cluster", "drain", &node.id, "--cluster-port", &node.bus]);
        Ok(DrainProcess(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }

    /// Waits until a new migration has reached a state. Returns its actual state at that time.
    fn await_state(
        &self,
        source: &mut BlockingClient,
        before: Option<&str>,
        step: usize,
    ) -> Result<&'static str> {
        let (started, mut reached) = (Instant::now(), None);
        // The full sync takes most of the time, so the kill comes at a random point in it.
        let is_full_sync = MIGRATION_STATES[step] == "snapshotting";
        let delay = if is_full_sync {
            self.baseline.mul_f64(0.8 * fastrand::f64())
        } else {
            Duration::ZERO
        };
        loop {
            let new = newest_migration(source)?.filter(|(name, _)| Some(&**name) != before);
            if let Some((_, state)) = new {
                let now = MIGRATION_STATES.iter().position(|known| *known == state);
                let now = now.with_context(|| format!("without a kill, the move is {state}"))?;
                let is_due =
                    now == step && reached.get_or_insert_with(Instant::now).elapsed() >= delay;
                if is_due || now > step {
                    return Ok(MIGRATION_STATES[now]);
                }
            }
            ensure!(
                started.elapsed() < MIGRATION_TIMEOUT,
                "the move is never {}",
                MIGRATION_STATES[step]
            );
            thread::sleep(STATE_POLL_INTERVAL);
        }
    }

    /// Waits until a part has migrated. Requests the migration again if the nodes aborted it.
    fn finish(&mut self, part: &SlotBatch, mut tool: Option<DrainProcess>) -> Result<()> {
        let (started, key) = (Instant::now(), self.data.key_name("key", part.slots.start));
        loop {
            let primaries = self.primaries()?;
            let (source, target) = (primaries[part.from], primaries[1 - part.from]);
            let has_moved = self.nodes[target].serves(&key)?;
            if part.is_last {
                let running = tool.take().map_or_else(|| self.drain(source), Ok)?;
                match tool.insert(running).0.try_wait()? {
                    Some(status) if status.success() && has_moved => return Ok(()),
                    Some(_) => tool = None,
                    None => {}
                }
            } else if has_moved {
                return Ok(());
            } else {
                // The source rejects this while the migration is running.
                let args = self.migrate_command(part, target);
                let mut source = self.nodes[source].server.client()?;
                let reply = source.call(&args.each_ref().map(String::as_str))?;
                self.repeated += usize::from(!matches!(reply, Reply::Error(_)));
            }
            ensure!(
                started.elapsed() < MIGRATION_TIMEOUT,
                "the slots {:?} do not move",
                part.slots
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until all nodes serve and all replicas are in sync. Returns the primary of each group.
    fn primaries(&mut self) -> Result<[usize; 2]> {
        let started = Instant::now();
        loop {
            for (at, node) in self.nodes.iter_mut().enumerate() {
                ensure!(!node.server.has_exited()?, "node {at} has ended by itself");
            }
            let roles: Result<Vec<bool>> =
                self.nodes.iter().map(|node| self.is_primary(node)).collect();
            let reason = match roles.as_deref() {
                Ok([true, true]) => return Ok([0, 1]),
                Ok([a, b, c, d]) if a != c && b != d => {
                    return Ok([if *a { 0 } else { 2 }, if *b { 1 } else { 3 }]);
                }
                other => format!("{other:?}"),
            };
            ensure!(started.elapsed() < NODE_TIMEOUT, "not all nodes serve: {reason}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether a node is a primary. Fails if it does not serve, or if its group is not in sync.
    fn is_primary(&self, node: &BenchNode) -> Result<bool> {
        let mut client = node.server.client()?;
        let cluster = client.call(&["CLUSTER", "INFO"])?.text()?;
        ensure!(cluster.contains("cluster_state:ok"), "its cluster is down");
        client.call(&["DBSIZE"])?.integer()?;
        let info = client.call(&["INFO", "replication"])?.text()?;
        let is_primary = info_field(&info, "role") == Some("master");
        let is_in_sync = match is_primary {
            true => {
                self.nodes.len() == 2 || info_field(&info, "eagle_replicas_in_sync") == Some("1")
            }
            false => info_field(&info, "master_link_status") == Some("up"),
        };
        ensure!(is_in_sync, "its group is not in sync");
        Ok(is_primary)
    }

    /// Checks all keys on primaries and replicas, and that no node has other keys. Returns their
    /// count.
    fn check(&mut self, history: &WriteHistory) -> Result<usize> {
        let (primaries, started) = (self.primaries()?, Instant::now());
        let mut counts = vec![0; self.nodes.len()];
        for slot in 0..self.data.slots() {
            let key = self.data.key_name("key", slot);
            let [first, second] = primaries.map(|node| self.nodes[node].serves(&key));
            let group = match (first?, second?) {
                (true, false) => 0,
                (false, true) => 1,
                served => bail!("slot {slot} has not exactly one owner: {served:?}"),
            };
            for node in (group..self.nodes.len()).step_by(2) {
                let mut client = self.nodes[node].server.client()?;
                client.expect_ok(&["READONLY"])?;
                let checked = history.check(self.data, slot, &mut client);
                counts[node] += checked.with_context(|| format!("node {node} is wrong"))?;
            }
        }
        eprintln!("all keys are read after {} s", started.elapsed().as_secs());
        let until = Instant::now() + NODE_TIMEOUT;
        for (at, (node, count)) in self.nodes.iter().zip(&counts).enumerate() {
            let mut client = node.server.client()?;
            while let size = client.call(&["DBSIZE"])?.integer()?
                && size != *count as i64
            {
                ensure!(Instant::now() < until, "node {at} has {size} keys, not {count}");
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(counts[0] + counts[1])
    }

    /// The last lines that each node has logged.
    fn logs(&self) -> String {
        let log =
            |(at, node): (usize, &BenchNode)| format!("node {at}:\n{}\n", node.server.output());
        self.nodes.iter().enumerate().map(log).collect()
    }
}

/// The name and state of the newest migration that a node knows.
fn newest_migration(client: &mut BlockingClient) -> Result<Option<(String, String)>> {
    let moves = client.call(&["CLUSTER", "GETSLOTMIGRATIONS"])?;
    let Reply::Array(Some(moves)) = moves else { bail!("GETSLOTMIGRATIONS: {moves:?}") };
    let Some(newest_migration) = moves.into_iter().next() else { return Ok(None) };
    let args = newest_migration.texts()?;
    let field = |name| args.chunks(2).find(|pair| pair[0] == name).map(|pair| pair[1].clone());
    Ok(field("name").zip(field("state")))
}
