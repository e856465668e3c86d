//! A sliced command has the same reply, data, replica, events and counters as in one piece.

use eagle_shard::spec::WorkBound;
use eagle_tests::first_seeds;
use fastrand::Rng;

use super::{LOW_LIMITS, NO_LIMITS, STRIDE, create_large, long_command, long_commands};
use crate::paths::{
    PathComparison, SHARDS,
    case::{CallContext, NodeState, PathCase},
    commands::{CommandSampler, data_specs},
};

const LEN: usize = 600;
const STATES: [NodeState; 5] = [
    NodeState::Durable,
    NodeState::Minimal,
    NodeState::ColdKeys,
    NodeState::ExpiredKeys,
    NodeState::AboveMaxmemory,
];

#[test]
fn sliced_commands_agree_with_those_in_one_piece() {
    // Each round has all long commands, and one with random arguments for each row that slices.
    let is_sliced = |work| {
        matches!(
            work,
            WorkBound::ReadCursor(_)
                | WorkBound::StringCursor(_)
                | WorkBound::RemovalCursor(_)
                | WorkBound::Offload(_)
        )
    };
    let (lines, specs) =
        (long_commands(), Vec::from_iter(data_specs().filter(|it| is_sliced(it.work))));
    let round = lines.len() + specs.len();
    let seeds = Vec::from_iter(first_seeds(round as u64 / 3, 0..(round * 2 * STATES.len()) as u64));
    let mut sampler = CommandSampler::new();
    let mut comparison =
        PathComparison { limits: Some([NO_LIMITS, LOW_LIMITS]), ..PathComparison::default() };
    for state in STATES {
        for &seed in &seeds {
            let (nth, rng) = (seed as usize * STRIDE % round, &mut Rng::with_seed(seed));
            // The first round has only states in which each command runs.
            if state != STATES[(seed as usize % round % 3 + seed as usize / round) % STATES.len()] {
                continue;
            }
            let shard = rng.bool().then(|| rng.usize(..SHARDS));
            let command = if let Some(line) = lines.get(nth) {
                long_command(*line, LEN, &sampler.tags, [0, 1, 2].map(|it| shard.unwrap_or(it)))
            } else {
                let mut command = sampler.draw(specs[nth - lines.len()], shard, 1 << 41, rng);
                for key in &mut command.keys {
                    key.setup =
                        key.group.map_or(Vec::new(), |it| create_large(it, &key.name, 0, LEN));
                }
                command
            };
            let context = if rng.u8(..4) == 0 { CallContext::Pipeline } else { CallContext::Plain };
            comparison.compare(&PathCase::of_command(
                seed,
                (state, context),
                command,
                (0, &sampler),
                rng,
            ));
        }
        comparison.nodes.clear();
    }
    assert!(comparison.report.is_empty(), "slices change the result:{}", comparison.report);
}
