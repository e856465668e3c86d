//! Tests that all paths agree: a command has the same effects on four shards as on one, whether it
//! reaches them by messages, lending, holds, locks or shipping.
//!
//! ```text
//!  seed ─▶ command, context, state ─┬─▶ one shard ────────────────┬─▶ replies, data, a replica's
//!                                   └─▶ four shards, on each path ┘   data, events, counters
//! ```
//!
//! Each case begins with an empty keyspace, so one difference causes no others, and `EAGLE_SEED`
//! runs a case alone. The digit in a key's hash tag is its shard. The client is on core 0.
//! Its requests run with the tick off, so that a lost wake-up is a hang.

mod case;
mod commands;
mod compare;
mod eviction;
mod node;
mod rights;
mod space;
mod turns;
mod work;

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use eagle_shard::offload::SliceLimits;
use eagle_tests::{first_seeds, sim::ExecutionPath};

use self::{
    case::{CallContext, NodeState, PathCase},
    commands::{CommandSampler, data_specs, is_multi_shard},
    compare::{CaseOutcome, DifferenceReport},
    node::PathNode,
};

type ArgList = Vec<Vec<u8>>;

const SHARDS: usize = 4;
/// How many commands run in each state and context: by default, and in a long run.
const ROUNDS: [usize; 2] = [24, 240];

fn words(line: &str) -> ArgList {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Whether a path leaves such cases to locks. They still run, to test that.
fn falls_back(path: ExecutionPath, state: NodeState, context: CallContext) -> bool {
    use CallContext::{AnyKeyScript, Blocked, ScriptInExec, WatchedExec};
    matches!(
        (path, state, context),
        (ExecutionPath::Holds, NodeState::ColdKeys, _)
            | (ExecutionPath::Holds, _, Blocked)
            | (ExecutionPath::Shipping, _, WatchedExec | AnyKeyScript | ScriptInExec)
    )
}

#[derive(Default)]
struct PathComparison {
    /// The nodes of the current state, by their path. That with one shard has none.
    nodes: BTreeMap<Option<ExecutionPath>, PathNode>,
    report: DifferenceReport,
    /// Those of the node with one shard, and of the others, unless they are the usual ones.
    limits: Option<[SliceLimits; 2]>,
    /// How many cases took a path, and for how many it was forced.
    coverage: BTreeMap<(ExecutionPath, NodeState, CallContext), (usize, usize)>,
}

impl PathComparison {
    fn compare(&mut self, case: &PathCase) {
        let Some(expected) = self.run(case, None, None) else { return };
        for path in ExecutionPath::ALL.into_iter().filter(|path| case.suits(*path)) {
            let outcome = self.run(case, Some(path), Some(&expected));
            let (taken, all) = self.coverage.entry((path, case.state, case.context)).or_default();
            *taken += usize::from(outcome.is_some_and(|outcome| outcome.took_path));
            *all += 1;
        }
    }

    /// Runs a case and reports its differences. A node that panics or hangs is replaced.
    fn run(
        &mut self,
        case: &PathCase,
        path: Option<ExecutionPath>,
        expected: Option<&CaseOutcome>,
    ) -> Option<CaseOutcome> {
        let node = self.nodes.entry(path).or_insert_with(|| match path {
            Some(path) => PathNode::new(case.state, SHARDS, path),
            None => PathNode::new(case.state, 1, ExecutionPath::Holds),
        });
        if let Some(limits) = self.limits {
            turns::set_limits(&mut node.sim, limits[usize::from(path.is_some())]);
        }
        let result = catch_unwind(AssertUnwindSafe(|| node.run(case)));
        let differences = match &result {
            Ok(outcome) => outcome.differences(expected.unwrap_or(outcome), case.command.spec),
            Err(panic) => {
                self.nodes.remove(&path);
                let literal = panic.downcast_ref::<&str>().map(ToString::to_string);
                let message = literal.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default();
                vec![(format!("panic: {message:.40}"), message)]
            }
        };
        let label = path.map_or("OneShard".to_owned(), |path| format!("{path:?}"));
        differences.into_iter().for_each(|difference| self.report.add(case, &label, difference));
        result.ok()
    }

    /// The states and contexts in which less than a tenth of the cases took a path that they could.
    fn coverage_gaps(&self) -> BTreeMap<String, (usize, usize)> {
        let mut sums: BTreeMap<_, (usize, usize)> = BTreeMap::new();
        for (&(path, state, context), (taken, all)) in &self.coverage {
            if !falls_back(path, state, context) {
                for name in [format!("{path:?} {state:?}"), format!("{path:?} {context:?}")] {
                    let sum = sums.entry(name).or_default();
                    *sum = (sum.0 + taken, sum.1 + all);
                }
            }
        }
        sums.retain(|_, (taken, all)| 10 * *taken < *all);
        sums
    }
}

#[test]
#[ignore = "slow"]
fn all_paths_agree_with_one_shard() {
    // Also checks that each path was taken in each state and context that it supports.
    let [usual, long] = ROUNDS.map(|rounds| (rounds * PathCase::COMBINATIONS) as u64);
    let seeds: Vec<u64> = first_seeds(usual, 0..long).collect();
    let (mut sampler, mut comparison) = (CommandSampler::new(), PathComparison::default());
    for state in NodeState::ALL {
        for seed in seeds.iter().filter(|seed| NodeState::of_seed(**seed) == state) {
            if let Some(case) = PathCase::new(*seed, &mut sampler) {
                comparison.compare(&case);
            }
        }
        comparison.nodes.clear();
    }
    assert!(comparison.report.is_empty(), "the paths differ from one shard:{}", comparison.report);
    if eagle_tests::runs_all_seeds() {
        let gaps = comparison.coverage_gaps();
        assert!(gaps.is_empty(), "too few cases took their path: {gaps:?}");
        let names = data_specs().filter(|spec| is_multi_shard(spec)).map(|spec| spec.name);
        let idle: Vec<_> = names.filter(|name| !sampler.effective.contains(name)).collect();
        assert!(idle.is_empty(), "{idle:?} never found data: their arguments need values");
    }
}
