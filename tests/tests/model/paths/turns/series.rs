//! A query by labels reads a long series in windows of time.

use eagle_shard::offload::SliceLimits;
use eagle_tests::{
    first_seeds,
    sim::{SimNode, link::has_error},
};
use fastrand::Rng;

use super::{LOW_LIMITS, set_limits};
use crate::paths::{
    node::{call, sim_params},
    words,
};

/// The alternatives for each part of a query. `#` is a random number.
const PARTS: [&str; 6] = [
    "TS.MRANGE|TS.MREVRANGE",
    " 0| #| #0",
    " +| 2#0| 9#",
    "| WITHLABELS",
    "|||||| FILTER_BY_VALUE 20 #| AGGREGATION avg #| COUNT #",
    " FILTER a=b| FILTER a=b GROUPBY a REDUCE max",
];

#[test]
fn windows_have_the_rows_of_the_whole_range() {
    // The series have different chunks, and one has lost its oldest samples.
    let (mut sim, mut rng) = (SimNode::new(sim_params(1, 2, false)), Rng::with_seed(1));
    let client = sim.connect(0);
    for (key, options) in ["ENCODING UNCOMPRESSED", "RETENTION 20000"].into_iter().enumerate() {
        let samples = (0..3000).map(|n| format!(" {key} {n}{} {}", rng.u8(..10), rng.u16(..900)));
        let samples = String::from_iter(samples.skip(1));
        let create = format!("TS.CREATE {key} CHUNK_SIZE 48 {options} LABELS a b");
        let replies =
            call(&mut sim, client, &[words(&create), words(&format!("TS.MADD{samples}"))]);
        assert!(!replies.iter().any(has_error));
    }
    let (one_piece, mut turns) = (SliceLimits { slice_entries: 1 << 30, ..LOW_LIMITS }, [0; 2]);
    for seed in first_seeds(60, 0..2000) {
        let mut rng = Rng::with_seed(seed);
        let line = String::from_iter(PARTS.map(|part| {
            let chosen = rng.choice(Vec::from_iter(part.split('|'))).expect("an alternative");
            chosen.replace('#', &rng.u16(100..1000).to_string())
        }));
        let [expected, sliced] = [(0, one_piece), (1, LOW_LIMITS)].map(|(nth, limits)| {
            set_limits(&mut sim, limits);
            let before = sim.work().turns;
            let reply = call(&mut sim, client, &[words(&line)]).remove(0);
            turns[nth] += sim.work().turns - before;
            reply
        });
        assert!(!has_error(&expected) && sliced == expected, "EAGLE_SEED={seed}: {line}");
    }
    assert!(2 * turns[1] > 3 * turns[0], "the windows took no turns of their own: {turns:?}");
}
