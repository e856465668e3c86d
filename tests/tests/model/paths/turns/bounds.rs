//! Bounds the records and bytes that one turn reads and writes, for each row of the command table.

use std::collections::{BTreeMap, BTreeSet};

use eagle_node::{config::Config, table};
use eagle_shard::{
    offload::SliceLimits,
    spec::{CommandGroup, CommandRunner, WorkBound},
};
use eagle_tests::{
    first_seeds,
    sim::{ExecutionPath, SimNode, link::has_error},
};
use fastrand::Rng;

use super::{
    LOW_LIMITS, NO_LIMITS, STRIDE, create_large, group_of, long_command, long_commands, set_limits,
    spec_of,
};
use crate::paths::{
    SHARDS,
    commands::{CommandSampler, DrawnCommand, data_specs, shard_tags},
    compare::show,
    node::{SimClient, call, encode_all, receive, sim_params},
    words,
};

const LEN: usize = 3000;
/// The records that a turn may read, and the bytes that it may return and append. Most of the
/// records are for the split of a hash table's segment.
const TURN_MAX: [u64; 2] = [2400, 250_000];

struct MeasuredNode {
    sim: SimNode,
    client: SimClient,
    /// The values that database 1 has, from which those of a command are copied.
    originals: BTreeSet<String>,
    /// The original of each key that need not be copied again.
    unchanged: BTreeMap<String, String>,
}

impl MeasuredNode {
    fn new() -> Self {
        let mut sim = SimNode::with_stages(sim_params(1, SHARDS, true), Config::default());
        sim.force_path(ExecutionPath::Holds);
        sim.wall_clock = Some(sim.now().unix);
        Self { client: sim.connect(0), sim, originals: BTreeSet::new(), unchanged: BTreeMap::new() }
    }

    fn create_keys(&mut self, command: &DrawnCommand) {
        set_limits(&mut self.sim, NO_LIMITS);
        let mut requests = vec![words("SELECT 1")];
        for key in command.keys.iter().filter(|key| !key.setup.is_empty()) {
            let original = format!("{}:{}", key.name, key.group.map_or("", CommandGroup::name));
            if self.originals.insert(original.clone()) {
                // A `MOVE` may have left it here.
                requests.push(words(&format!("DEL {}", key.name)));
                requests.extend(key.setup.iter().cloned());
                requests.push(words(&format!("RENAME {} {original}", key.name)));
            }
            if self.unchanged.insert(key.name.clone(), original.clone()).as_ref() != Some(&original)
            {
                requests.push(words(&format!("COPY {original} {} DB 0 REPLACE", key.name)));
            }
        }
        requests.push(words("SELECT 0"));
        let error = call(&mut self.sim, self.client, &requests).into_iter().find(has_error);
        assert_eq!(error.as_ref().map(show), None, "the keys of {}", command.spec.name);
    }

    /// The most records and the most bytes of a turn, and whether the command has failed.
    fn measure(&mut self, command: &DrawnCommand, limits: SliceLimits) -> ([u64; 2], bool) {
        self.create_keys(command);
        set_limits(&mut self.sim, limits);
        let (sim, mut most) = (&mut self.sim, [0; 2]);
        let totals = |sim: &SimNode| {
            let shards = sim.cores.iter().map(|core| core.shard());
            [
                sim.work().records,
                shards.map(|it| it.stats.output_bytes + it.log_position().raw()).sum(),
            ]
        };
        // Background work has its own budgets and tests.
        sim.has_background_work = false;
        let mut before = totals(sim);
        sim.deliver_in_turn(self.client, &encode_all(&[command.args.clone(), words("PING")]));
        let is_done = sim.run_until(200_000, |sim| {
            let after = totals(sim);
            most = [0, 1].map(|at| most[at].max(after[at] - before[at]));
            before = after;
            sim.connection(self.client).received.ends_with(b"+PONG\r\n")
        });
        assert!(is_done, "{} has no reply", command.spec.name);
        sim.has_background_work = true;
        if limits.string_bytes == NO_LIMITS.string_bytes {
            // One turn has returned it all, but shards do not count what a reply refers to.
            most[1] = most[1].max(sim.connection(self.client).received.len() as u64);
        }
        let has_failed = sim.connection(self.client).received.starts_with(b"-");
        sim.clear_received(self.client);
        if command.spec.writes() {
            command.keys.iter().for_each(|key| _ = self.unchanged.remove(&key.name));
        }
        (most, has_failed)
    }
}

fn is_short(work: [u64; 2]) -> bool {
    work[0] <= TURN_MAX[0] && work[1] <= TURN_MAX[1]
}

#[test]
fn long_commands_take_short_turns() {
    // Each runs with its keys on one shard, and on several. In one piece it must exceed the bound,
    // or its value would be too small to show anything.
    let (mut node, tags, mut wrong) = (MeasuredNode::new(), shard_tags(), Vec::new());
    let lines = long_commands();
    for seed in first_seeds(lines.len() as u64 / 8, 0..lines.len() as u64) {
        let line = lines[seed as usize * STRIDE % lines.len()];
        // A trim reads few records for each entry.
        let len = match line.1 {
            CommandGroup::Stream => 2 * LEN,
            CommandGroup::List => 3 * LEN,
            _ => LEN,
        };
        let [local, spread] = [[1; 3], [1, 2, 0]].map(|at| long_command(line, len, &tags, at));
        // The manual lists an `MGET` across shards as an exception.
        let placements = if local.spec.name == "mget" { 1 } else { local.keys.len() };
        for command in [&local, &spread].into_iter().take(placements) {
            let (work, has_failed) = node.measure(command, LOW_LIMITS);
            wrong.extend(
                (has_failed || !is_short(work))
                    .then(|| format!("{line:?}: {work:?}, failed: {has_failed}")),
            );
        }
        if local.spec.group != CommandGroup::Generic {
            let (work, _) = node.measure(&local, NO_LIMITS);
            wrong.extend(is_short(work).then(|| format!("{line:?} in one piece: {work:?}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "slow"]
fn all_other_commands_take_short_turns() {
    // Their arguments are drawn from their syntax, and all of their keys are large.
    let (mut node, mut sampler, mut wrong) =
        (MeasuredNode::new(), CommandSampler::new(), Vec::new());
    let long = BTreeSet::from_iter(long_commands().into_iter().map(|(line, _)| spec_of(line).name));
    for spec in data_specs().filter(|spec| !long.contains(spec.name) && !spec.keys.is_empty()) {
        match spec.work {
            WorkBound::Unbounded => continue,
            WorkBound::Arguments | WorkBound::OffloadOnRequest | WorkBound::Steps => {}
            _ => panic!("{} needs a line among the long commands", spec.name),
        }
        let mut command =
            sampler.draw(spec, Some(1), node.sim.now().unix.0, &mut Rng::with_seed(1));
        for (key, letter) in command.keys.iter_mut().zip('A'..) {
            // With the same names, commands share their values.
            let drawn = std::mem::replace(&mut key.name, format!("{}{letter}", sampler.tags[1]));
            let uses = command.args.iter_mut().filter(|arg| *arg == drawn.as_bytes());
            uses.for_each(|arg| key.name.as_bytes().clone_into(arg));
            key.group = Some(group_of(spec));
            key.setup = create_large(group_of(spec), &key.name, 0, LEN);
        }
        let (work, _) = node.measure(&command, LOW_LIMITS);
        let line = command.args.join(&b' ').escape_ascii().to_string();
        // These have fixed limits above the lowered ones: the size of a t-digest, and a writer's
        // share of the work on a new graph. So only their bytes are checked.
        let has_own_limit = spec.group == CommandGroup::Type("tdigest")
            || spec.group == CommandGroup::Type("vectorset") && spec.writes();
        let work = if has_own_limit { [0, work[1]] } else { work };
        wrong.extend((!is_short(work)).then(|| format!("{line:.100}: {work:?}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_connection_follows_a_huge_payload() {
    // The payload then reaches its shard without a message, which would copy it in one turn.
    let MeasuredNode { mut sim, client, .. } = MeasuredNode::new();
    set_limits(&mut sim, LOW_LIMITS);
    sim.enable_moves(0);
    let line = ("RESTORE D 0 P REPLACE", CommandGroup::String);
    for shard in [1, 1, 2] {
        let command = long_command(line, LEN, &shard_tags(), [shard; 3]);
        assert!(!has_error(&call(&mut sim, client, &[command.args])[0]));
        assert_eq!(sim.move_count(), shard as u64);
    }
}

#[test]
fn a_shard_gets_few_requests_with_many_arguments_at_a_time() {
    // It serves them in order, so other requests from that core would wait for all. Here the shard
    // serves none, because a sliced write has locked their key.
    let MeasuredNode { mut sim, client, .. } = MeasuredNode::new();
    sim.force_path(ExecutionPath::Messages);
    let (key, writer) = (&shard_tags()[1], sim.connect(1));
    call(&mut sim, writer, &create_large(CommandGroup::Set, key, 0, 4 * LEN));
    set_limits(&mut sim, LOW_LIMITS);
    sim.deliver_in_turn(writer, &encode_all(&[words(&format!("SPOP {key} {}", 3 * LEN))]));
    let (add, sent) =
        (create_large(CommandGroup::Set, key, 0, 1000).remove(0), sim.work().messages);
    sim.deliver_in_turn(client, &encode_all(&vec![add; 30]));
    sim.run_until(60, |_| false);
    assert!(sim.connection(writer).received.is_empty());
    assert_eq!(sim.work().messages - sent, 5);
    receive(&mut sim, client, 30);
}

#[test]
fn each_shard_command_declares_its_bound() {
    // This includes the subcommands of node commands.
    for spec in table::all_rows().map(|row| row.spec) {
        let needs_bound = matches!(spec.run, CommandRunner::Shard(_)) && !spec.keys.is_empty();
        assert!(!needs_bound || !matches!(spec.work, WorkBound::Undeclared), "{}", spec.name);
    }
}

#[test]
fn the_manual_lists_each_unbounded_command() {
    // A subcommand is written with a space.
    let page = include_str!("../../../../../deploy/manual/large-values.md");
    let (_, exceptions) = page.split_once("## Exceptions").expect("the section");
    let specs = table::all_rows().map(|row| row.spec);
    let names = specs.filter(|spec| matches!(spec.work, WorkBound::Unbounded));
    let names = names.map(|spec| format!("`{}`", spec.name.to_uppercase().replace('|', " ")));
    assert_eq!(Vec::from_iter(names.filter(|name| !exceptions.contains(name))), [""; 0]);
}
