//! Mutations of the rules for nodes that come back with an old volume, or at another address.

use super::errors::{DetectingTest, SourceMutation};

const VOTE_CHECK: &str = "eagle-node/src/cluster/failover/vote_check.rs";
const ROLLED_BACK: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover/restore.rs",
    target: "--test model",
    name: "failover::restore::a_voter_that_was_rolled_back_abstains_while_another_voter_is_down",
};
const NEWEST_LOG: DetectingTest = DetectingTest {
    name: "failover::restore::a_restarted_voter_elects_no_log_older_than_one_that_it_can_reach",
    ..ROLLED_BACK
};
const SWAP: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover/restore/addresses.rs",
    target: "--test model",
    name: "failover::restore::addresses::members_that_swap_or_rotate_their_addresses_all_stay",
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a voter ignores that another has seen a later generation of it",
        file: VOTE_CHECK,
        original: "own < seen.generation",
        mutated: "false",
        found_by: ROLLED_BACK,
    },
    SourceMutation {
        name: "a voter ignores that another has seen a longer log of it",
        file: VOTE_CHECK,
        original: "log.watermark > self.raft_member.last_index()",
        mutated: "false",
        found_by: ROLLED_BACK,
    },
    SourceMutation {
        name: "a restarted voter compares candidates with its own log only",
        file: "eagle-node/src/cluster/raft/member.rs",
        original: "candidate.1 >= index && candidate >= last_entry",
        mutated: "true",
        found_by: NEWEST_LOG,
    },
    SourceMutation {
        name: "a member that moves to another's address replaces it",
        file: "eagle-node/src/cluster/replacement.rs",
        original: "!self.identity.is_replacement",
        mutated: "false",
        found_by: SWAP,
    },
];
