//! Mutations of the rules that keep refused and revoked rights so.

use super::errors::{DetectingTest, SourceMutation};

const PASSWORD_CHANGE: DetectingTest = DetectingTest {
    file: "tests/tests/server/failover_group/admission.rs",
    target: "--test server",
    name: "failover_group::admission::a_replica_without_a_change_of_users_gets_no_later_write",
};
const COMMAND_TABLE: DetectingTest = DetectingTest {
    file: "tests/tests/model/paths/rights.rs",
    target: "--test model",
    name: "paths::rights::no_command_reads_or_changes_foreign_values",
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "CONFIG SET requirepass applies only to its own node",
        file: "eagle-node/src/config/set.rs",
        original: "self.cluster.shares_users()",
        mutated: "false",
        found_by: PASSWORD_CHANGE,
    },
    SourceMutation {
        name: "a login from before a node has caught up is not verified again",
        file: "eagle-node/src/acl/login.rs",
        original: "login.is_accepted_by(current)",
        mutated: "true",
        found_by: PASSWORD_CHANGE,
    },
    SourceMutation {
        name: "the check of a new index has another parser than its command",
        file: "eagle-shard/src/search/schema/key_access.rs",
        original: "IndexDefinition::parse_stored(args, 0)",
        mutated: "IndexDefinition::parse(args, 0)",
        found_by: COMMAND_TABLE,
    },
];
