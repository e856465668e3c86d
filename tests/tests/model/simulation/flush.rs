//! Tests node-wide flushes while keys move between shards.

use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    sim::{SimNode, SimParams},
};

use super::{params, request};

/// Counts the outcomes of [`flush_during_key_moves`].
#[derive(Debug, Default)]
struct FlushStats {
    /// Moves, copies and MSETNX that succeeded.
    done: usize,
    /// Reads that found a key, and reads that found none.
    hits: usize,
    misses: usize,
}

/// Flushes a node while clients on all cores move and copy keys between shards, another client
/// reads, and a third pauses writes.
fn flush_during_key_moves(seed: u64, flush: &[&str], seen: &mut FlushStats) {
    const KEYS: usize = 8;
    let params = params(seed);
    // Requests blocked by a pause consume credit.
    let (pauses, credit) = if seed.is_multiple_of(2) { (true, 64) } else { (false, params.credit) };
    let mut sim = SimNode::new(SimParams { cores: 3, credit, ..params });
    if seed % 8 < 6 {
        // Only with locks can the flush arrive between the steps of a command.
        sim.set_holding(false);
    }
    let (operator, flusher, reader) =
        (sim.connect(0), sim.connect(seed as usize % 3), sim.connect(1));
    let movers: Vec<_> = (0..6).map(|client| sim.connect(client % 3)).collect();
    let quiet: Vec<String> = (0..KEYS).map(|n| format!("quiet{n}")).collect();
    for (n, quiet) in quiet.iter().enumerate() {
        request(&mut sim, operator, &["MSET", &format!("place{n}"), "v", quiet, "v"]);
    }
    for at in &movers {
        for _ in 0..sim.rng.usize(2..12) {
            let [from, to] = [0; 2].map(|_| format!("place{}", sim.rng.usize(0..2 * KEYS)));
            let args = match sim.rng.u8(0..3) {
                0 => vec!["RENAME", &from, &to],
                1 => vec!["RENAMENX", &from, &to],
                _ => vec!["COPY", &from, &to],
            };
            let args: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
            sim.send(*at, &encode(&args));
        }
    }
    let several: Vec<String> = (0..KEYS).map(|n| format!("several{n}")).collect();
    let pairs = several.iter().flat_map(|key| [key.as_bytes(), b"v"]);
    sim.send(movers[0], &encode(&std::iter::once(&b"MSETNX"[..]).chain(pairs).collect::<Vec<_>>()));
    for _ in 0..sim.rng.usize(0..80) {
        sim.step();
    }
    sim.send(flusher, &encode(&flush.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
    let mut is_gone = false;
    for read in 0..40 {
        if pauses && read == 3 {
            assert_eq!(
                request(&mut sim, operator, &["CLIENT", "PAUSE", "100000000", "WRITE"]),
                RespValue::Simple(b"OK".to_vec())
            );
        }
        let flushed = !sim.connection(flusher).received.is_empty();
        let key = quiet[sim.rng.usize(0..KEYS)].clone();
        match request(&mut sim, reader, &["GET", &key]) {
            RespValue::Null => {
                is_gone = true;
                seen.misses += 1;
            }
            _ => {
                assert!(!is_gone, "EAGLE_SEED={seed}: {key} is there after another key was gone");
                assert!(
                    !flushed,
                    "EAGLE_SEED={seed}: {key} is there after the flush was acknowledged"
                );
                seen.hits += 1;
            }
        }
        for _ in 0..sim.rng.usize(0..4) {
            sim.step();
        }
    }
    if pauses {
        request(&mut sim, operator, &["CLIENT", "UNPAUSE"]);
    }
    assert!(
        sim.run_until(100_000, |sim| sim.connection(flusher).received == b"+OK\r\n"),
        "EAGLE_SEED={seed}"
    );
    for at in &movers {
        sim.send(*at, &encode(&[b"PING"]));
        let ended =
            sim.run_until(100_000, |sim| sim.connection(*at).received.ends_with(b"+PONG\r\n"));
        assert!(ended, "EAGLE_SEED={seed}: all moves are answered");
        let received = &sim.connection(*at).received;
        seen.done += received
            .split(|byte| *byte == b'\n')
            .filter(|line| [&b"+OK\r"[..], b":1\r"].contains(line))
            .count();
    }
    // Moves and copies create no new values, so none survives the flush. MSETNX ran entirely before
    // or after it.
    let existing =
        std::iter::once("EXISTS").chain(several.iter().map(String::as_str)).collect::<Vec<_>>();
    let existing = request(&mut sim, reader, &existing);
    assert!(
        [RespValue::Integer(0), RespValue::Integer(KEYS as i64)].contains(&existing),
        "EAGLE_SEED={seed}: {existing:?} of MSETNX"
    );
    let keys = request(&mut sim, reader, &["KEYS", "*"]);
    assert_eq!(
        request(&mut sim, reader, &["DBSIZE"]),
        existing,
        "EAGLE_SEED={seed}: {keys:?} have outlived the flush"
    );
    sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
}

#[test]
fn a_flush_is_serialized_with_cross_shard_commands() {
    // Cross-shard RENAME, COPY and MSETNX race with a flush or SWAPDB. Surviving keys must match
    // one of the two orders, no client sees a partial flush, and reads continue while a write pause
    // delays the flush.
    let (mut seen, mut count) = (FlushStats::default(), 0);
    for seed in first_seeds(100, 0..400) {
        count += 1;
        let flush: &[&str] =
            [&["FLUSHALL"][..], &["FLUSHDB"], &["SWAPDB", "0", "1"]][seed as usize % 3];
        flush_during_key_moves(seed, flush, &mut seen);
    }
    let least = if eagle_tests::runs_all_seeds() { 5 * count / 2 } else { 0 };
    assert!(
        seen.done > least && seen.hits > least && seen.misses > least,
        "reads cover both sides of the flush: {seen:?} of {count} seeds"
    );
}
