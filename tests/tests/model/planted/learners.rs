//! Mutations of the rules for nodes that do not vote.

use super::errors::{DetectingTest, SourceMutation};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a learner that is cut off keeps its leader",
        file: "eagle-node/src/cluster/raft/member.rs",
        original: "self.forget_silent_leader();",
        mutated: "",
        found_by: DetectingTest {
            file: "tests/tests/model/consensus.rs",
            target: "--test model",
            name: "consensus::nodes_that_meet_under_faults_converge_afterwards",
        },
    },
    SourceMutation {
        name: "a leader grants a lease without the voters",
        file: "eagle-node/src/cluster/raft/member/leases.rs",
        original: "self.raft.raft.read_only.add_request(index, message, me);",
        mutated: "let context = message.entries[0].data.to_vec();
            self.raft.raft.read_only.add_request(index, message, me);
            for id in self.conf_state().voters.clone() {
                self.raft.raft.read_only.recv_ack(id, &context);
            }",
        found_by: DetectingTest {
            file: "tests/tests/model/zones.rs",
            target: "--test model",
            name: "zones::a_replaced_leader_grants_no_lease_with_most_nodes_on_its_side",
        },
    },
];
