//! Commands on all keys wait for a sliced write, without making the clients of other keys wait.

use eagle_shard::spec::CommandGroup;
use eagle_tests::{
    first_seeds,
    sim::{SimNode, link::has_error},
};

use super::{LOW_LIMITS, SliceLimits, long_command, set_limits};
use crate::paths::{
    SHARDS,
    commands::shard_tags,
    node::{call, encode_all, receive, sim_params},
    words,
};

#[test]
fn a_waiting_reader_of_all_keys_delays_no_other_client() {
    // Writes to each shard, and commands that lock keys on all, end before the sliced write.
    const WRITES: [&str; 4] =
        ["ZPOPMIN A #9", "ZUNIONSTORE D 2 A B", "RENAME A D", "COPY A D REPLACE"];
    const READERS: [&str; 5] = ["DBSIZE", "SCAN 0 COUNT 99", "BGSAVE", "RANDOMKEY", "KEYS *"];
    for seed in first_seeds(4, 0..64) {
        let (line, tags) = (WRITES[seed as usize % WRITES.len()], shard_tags());
        let shards = [2, 3, 3].map(|shard| (shard + seed as usize / WRITES.len()) % SHARDS);
        let command = long_command((line, CommandGroup::SortedSet), 6000, &tags, shards);
        let mut sim = SimNode::new(sim_params(seed, SHARDS, false));
        let [writer, other] = [0, 1].map(|core| sim.connect(core));
        command.keys.iter().for_each(|key| _ = call(&mut sim, writer, &key.setup));
        set_limits(&mut sim, SliceLimits { slice_entries: 1, ..LOW_LIMITS });
        sim.deliver_in_turn(writer, &encode_all(&[command.args]));
        sim.run_until(200, |_| false);
        let readers = READERS.map(|line| {
            let client = sim.connect(line.len() % SHARDS);
            sim.deliver_in_turn(client, &encode_all(&[words(line)]));
            client
        });
        sim.run_until(200, |_| false);
        let keys = tags.join(" ");
        let mut lines = Vec::from_iter(tags.iter().map(|tag| format!("INCR {tag}")));
        lines.extend([
            format!("MGET {keys}"),
            "MULTI".into(),
            format!("DEL {keys}"),
            "EXEC".into(),
        ]);
        let replies = call(&mut sim, other, &Vec::from_iter(lines.iter().map(|it| words(it))));
        assert!(!replies.iter().any(has_error), "EAGLE_SEED={seed}");
        let waiting = || readers.into_iter().chain([writer]);
        assert!(waiting().all(|it| sim.connection(it).received.is_empty()), "EAGLE_SEED={seed}");
        sim.run_until(100_000, |sim| !sim.connection(writer).received.is_empty());
        assert!(waiting().all(|it| receive(&mut sim, it, 1)[0] != b'-'), "EAGLE_SEED={seed}");
    }
}
