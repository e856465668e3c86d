//! A command on another thread does little more work than within `MULTI`, and its result takes
//! no memory from other clients.

use eagle_node::config::Config;
use eagle_shard::{
    offload::SliceLimits,
    spec::{CommandGroup, WorkBound},
};
use eagle_tests::{
    first_seeds,
    sim::{ExecutionPath, SimNode, link::has_error},
};

use super::{
    LOW_LIMITS, STRIDE, create_large, group_of, long_command, long_commands, set_limits, spec_of,
};
use crate::paths::{
    ArgList, SHARDS,
    commands::{DrawnCommand, data_specs, shard_tags},
    compare::show,
    node::{SimClient, call, encode_all, receive, sim_params},
    words,
};

/// Besides the long commands: those that read a part of a value, and those on JSON documents.
const MORE_COMMANDS: &str = "ZRANGESTORE D A 0 #1;SRANDMEMBER A #2;RESTORE-ASKING D 0 P REPLACE;\
    JSON.GET A;JSON.RESP A;JSON.TYPE A $..n;JSON.STRLEN A $..n;JSON.OBJLEN A $.*;\
    JSON.OBJKEYS A $.*;JSON.ARRLEN A $.*;JSON.ARRINDEX A $ 7;JSON.SET A $..n 1;JSON.MERGE A $..n 1;\
    JSON.DEL A $..n;JSON.FORGET A $[?(@==0)];JSON.CLEAR A $.*;JSON.TOGGLE A $.*;\
    JSON.NUMINCRBY A $.* 1;JSON.NUMMULTBY A $.* 2;JSON.NUMPOWBY A $.* 2;\
    JSON.STRAPPEND A $..n \"x\";JSON.ARRAPPEND A $.* 1;JSON.ARRINSERT A $.* 0 1;JSON.ARRPOP A $.*;\
    JSON.ARRTRIM A $ 1 #5";
/// About a thousand elements are long.
const LIMITS: SliceLimits = SliceLimits { inline_ns: 400_000, ..SliceLimits::STANDARD };
const LENGTHS: [usize; 8] = [4, 100, 250, 600, 1500, 3000, 6000, 12_000];
/// So many bytes count as much as reading a record.
const BYTES_PER_UNIT: u64 = 32;
/// Only records and bytes are counted. Parsing, hashing and sorting are the same either way, so the
/// ratio of the CPU times is lower.
const WORK_FACTOR_MAX: u64 = 3;
/// What the estimate of a command may read, in records.
const ESTIMATE_UNITS: u64 = 300;

fn offloaded_commands() -> Vec<(&'static str, CommandGroup)> {
    let more = MORE_COMMANDS.split(';').map(|line| (line, group_of(spec_of(line))));
    let all = long_commands().into_iter().chain(more);
    all.filter(|(line, _)| uses_thread(spec_of(line).work)).collect()
}

fn uses_thread(work: WorkBound) -> bool {
    matches!(work, WorkBound::Offload(_) | WorkBound::OffloadOnRequest)
}

/// The work of all threads so far, and the number of offloaded commands.
fn totals(sim: &SimNode) -> [u64; 2] {
    sim.cores.iter().map(|core| core.shard()).fold([0; 2], |[work, commands], shard| {
        let stats = shard.stats;
        let bytes = stats.output_bytes + stats.thread_bytes + shard.log_position().raw();
        let reads = shard.read_count() + stats.thread_reads;
        [work + reads + bytes / BYTES_PER_UNIT, commands + stats.thread_commands]
    })
}

/// The same for some requests, with their own bytes.
fn measure(sim: &mut SimNode, client: SimClient, requests: &[ArgList]) -> [u64; 2] {
    sim.has_background_work = false;
    let before = totals(sim);
    let error = call(sim, client, requests).into_iter().find(has_error);
    assert_eq!(error.as_ref().map(show), None);
    let (after, sent) = (totals(sim), encode_all(requests).len() as u64);
    sim.has_background_work = true;
    [after[0] - before[0] + sent / BYTES_PER_UNIT, after[1] - before[1]]
}

/// The same for a command on a new node: alone, and within `MULTI`.
fn measure_both(command: &DrawnCommand, (shards, is_tiered): (usize, bool)) -> [[u64; 2]; 2] {
    let in_multi = [words("MULTI"), command.args.clone(), words("EXEC")];
    [&in_multi[1..2], &in_multi].map(|requests| {
        let mut sim = SimNode::with_stages(sim_params(1, shards, true), Config::default());
        sim.force_path(ExecutionPath::Holds);
        let client = sim.connect(0);
        command.keys.iter().for_each(|key| _ = call(&mut sim, client, &key.setup));
        if is_tiered {
            sim.cores.iter_mut().for_each(|core| core.shard_mut().set_tiering(true));
            sim.enable_cold_records();
        }
        set_limits(&mut sim, LIMITS);
        measure(&mut sim, client, requests)
    })
}

#[test]
fn an_offloaded_command_does_little_more_work() {
    // Its values grow until it is offloaded. With tiering it may stay in one piece.
    let (lines, tags, mut wrong) = (offloaded_commands(), shard_tags(), Vec::new());
    let mut specs = data_specs().filter(|spec| uses_thread(spec.work) && !spec.name.contains('|'));
    let unlisted = specs.find(|spec| lines.iter().all(|line| spec_of(line.0).name != spec.name));
    assert_eq!(unlisted.map(|spec| spec.name), None);
    for seed in first_seeds(lines.len() as u64 / 6, 0..lines.len() as u64) {
        let line = lines[seed as usize * STRIDE % lines.len()];
        let mut is_offloaded = |len, node| {
            let command = long_command(line, len, &tags, [1, 2, 3]);
            let [[work, offloaded], [in_multi, _]] = measure_both(&command, node);
            if work > WORK_FACTOR_MAX * in_multi + ESTIMATE_UNITS {
                wrong.push(format!(
                    "{line:?} of {len} on {node:?}: {work}, and {in_multi} in MULTI"
                ));
            }
            offloaded > 0
        };
        let Some(first @ 1..) = LENGTHS.iter().position(|len| is_offloaded(*len, (1, false)))
        else {
            wrong.push(format!("{line:?} has no threshold"));
            continue;
        };
        for node in [(SHARDS, false), (1, true), (SHARDS, true)] {
            is_offloaded(LENGTHS[first - 1], node);
            assert!(is_offloaded(LENGTHS[first], node) || node.1, "{line:?} on {node:?}");
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn few_long_members_are_offloaded_on_each_path() {
    // Their bytes make the command long.
    let [_, a, b, d] = shard_tags();
    let members = String::from_iter((0..20).map(|n| format!(" {n:020000}")));
    for path in [ExecutionPath::Holds, ExecutionPath::Messages] {
        let mut sim = SimNode::new(sim_params(1, SHARDS, false));
        sim.force_path(path);
        let client = sim.connect(0);
        call(&mut sim, client, &[&a, &b].map(|key| words(&format!("SADD {key}{members}"))));
        set_limits(&mut sim, LIMITS);
        let union = [words(&format!("SUNIONSTORE {d} {a} {b}"))];
        assert_eq!(measure(&mut sim, client, &union)[1], 1, "{path:?}");
    }
}

#[test]
fn a_result_takes_no_memory_from_other_clients() {
    // It replaces a value of its size, in a node that has no room for both. Nobody gets an error,
    // and no key is evicted.
    let tags = shard_tags();
    for (shards, policy) in
        [1, SHARDS].into_iter().flat_map(|n| [(n, "noeviction"), (n, "allkeys-lru")])
    {
        let mut sim = SimNode::new(sim_params(1, shards, false));
        let [writer, other] = [0; 2].map(|core| sim.connect(core));
        let members = String::from_iter((0..2000).map(|n| format!(" {n} {n:0900}")));
        let store = [words(&format!("ZUNIONSTORE {} 1 {}", tags[2], tags[1]))];
        let sets = tags.each_ref().map(|tag| words(&format!("INCR {tag}count")));
        call(&mut sim, writer, &[words(&format!("ZADD {}{members}", tags[1])), store[0].clone()]);
        let limit = sim.cores.iter().map(|core| core.shard().memory_bytes()).sum::<u64>() * 9 / 8;
        call(
            &mut sim,
            other,
            &[words(&format!("CONFIG SET maxmemory-policy {policy} maxmemory {limit}"))],
        );
        set_limits(&mut sim, LOW_LIMITS);
        sim.deliver_in_turn(writer, &encode_all(&store));
        let mut rounds = 0;
        while sim.connection(writer).received.is_empty() {
            assert!(!call(&mut sim, other, &sets).iter().any(has_error), "{shards} {policy}");
            sim.step();
            rounds += 1;
            assert!(rounds < 10_000, "it has no reply");
        }
        assert_eq!(receive(&mut sim, writer, 1), b":2000\r\n");
        assert!(rounds > 3 && sim.run_until(10_000, SimNode::is_idle), "{rounds}");
        for shard in sim.cores.iter().map(|core| core.shard()) {
            assert_eq!((shard.stats.evicted, shard.transit_bytes()), (0, 0), "{shards} {policy}");
        }
    }
}

#[test]
fn a_pipeline_has_few_vector_searches_in_flight() {
    // Their shard serves requests in order, so others would wait for all of them.
    let (mut sim, key) = (SimNode::new(sim_params(1, SHARDS, false)), &shard_tags()[1]);
    sim.force_path(ExecutionPath::Messages);
    let client = sim.connect(0);
    call(&mut sim, client, &create_large(CommandGroup::Type("vectorset"), key, 0, 20));
    let served = |sim: &SimNode| sim.cores[1].shard().stats.commands;
    let before = served(&sim);
    sim.deliver_in_turn(client, &encode_all(&vec![words(&format!("VSIM {key} ELE 100001")); 30]));
    assert!(sim.run_until(100, |sim| served(sim) > before));
    assert!(served(&sim) - before <= 8);
    receive(&mut sim, client, 30);
}
