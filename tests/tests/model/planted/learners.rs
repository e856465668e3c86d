//! Mutations of the rules for nodes that do not vote.

use super::errors::{DetectingTest, SourceMutation};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[SourceMutation {
    name: "a learner that is cut off keeps its leader",
    file: "eagle-node/src/cluster/raft/member.rs",
    original: "self.forget_silent_leader();",
    mutated: "",
    found_by: DetectingTest {
        file: "tests/tests/model/consensus.rs",
        target: "--test model",
        name: "consensus::nodes_that_meet_under_faults_converge_afterwards",
    },
}];
