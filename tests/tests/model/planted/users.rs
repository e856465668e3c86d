//! Mutations of the rules that keep refused and revoked rights so.

use super::errors::{DetectingTest, SourceMutation};

const PASSWORD_CHANGE: DetectingTest = DetectingTest {
    file: "tests/tests/server/failover_group/admission.rs",
    target: "--test server",
    name: "failover_group::admission::a_replica_without_a_change_of_users_gets_no_later_write",
};
const WAITING_COMMANDS: DetectingTest = DetectingTest {
    file: "tests/tests/model/revocation.rs",
    target: "--test model",
    name: "revocation::a_waiting_command_gets_the_permissions_of_the_time_when_it_runs",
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
        name: "a shard ignores revoked permissions",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "self.refuse_if_denied(from, request, context)",
        mutated: "false",
        found_by: WAITING_COMMANDS,
    },
    SourceMutation {
        name: "a shipped script keeps revoked permissions",
        file: "eagle-node/src/core/transaction/shipping/proxy.rs",
        original: "home.is_check_outdated(&context.meta)",
        mutated: "false",
        found_by: WAITING_COMMANDS,
    },
    SourceMutation {
        name: "a search keeps revoked permissions",
        file: "eagle-node/src/core/search/mod.rs",
        original: "self.fan_out_denial_reply(conn, index, now)",
        mutated: "None",
        found_by: DetectingTest {
            name: "revocation::a_search_that_is_in_flight_is_checked_again",
            ..WAITING_COMMANDS
        },
    },
    SourceMutation {
        name: "SCAN keeps revoked permissions",
        file: "eagle-node/src/core/transaction/fan_out.rs",
        original: "self.recheck_permissions(index, now)",
        mutated: "None",
        found_by: WAITING_COMMANDS,
    },
    SourceMutation {
        name: "a command with locks keeps revoked permissions",
        file: "eagle-node/src/core/transaction/per_shard.rs",
        original: "batch.parts.retain(|part| part.fan_out != *command);",
        mutated: "return true;",
        found_by: WAITING_COMMANDS,
    },
    SourceMutation {
        name: "a transaction starts a feed with revoked permissions",
        file: "eagle-node/src/core/users.rs",
        original: "session.access.user_state == UserState::Outdated",
        mutated: "false",
        found_by: DetectingTest {
            file: "tests/tests/model/revocation.rs",
            target: "--test model",
            name: "revocation::a_transaction_starts_no_feed_with_permissions_that_its_user_has_lost",
        },
    },
    SourceMutation {
        name: "a read without locks keeps revoked permissions",
        file: "eagle-node/src/core/transaction/per_shard.rs",
        original: "self.ongoing.fan_outs[*command as usize].reply_override = denial;",
        mutated: "drop(denial);",
        found_by: DetectingTest {
            name: "revocation::a_read_that_is_on_its_way_to_the_shards_is_checked_again",
            ..WAITING_COMMANDS
        },
    },
    SourceMutation {
        name: "FT.DROPINDEX keeps revoked permissions",
        file: "eagle-node/src/core/search/drop_index.rs",
        original: "self.fan_out_denial_reply(client, index, now).is_none()",
        mutated: "true",
        found_by: DetectingTest {
            name: "revocation::the_deletion_of_documents_ends_with_its_permission",
            ..WAITING_COMMANDS
        },
    },
    SourceMutation {
        name: "a client without a login keeps revoked permissions",
        file: "eagle-node/src/core/connection/mod.rs",
        original: "AclUser::ANONYMOUS_ID",
        mutated: "self.user.id()",
        found_by: DetectingTest {
            name: "revocation::a_new_password_ends_the_wait_of_a_client_without_a_login",
            ..WAITING_COMMANDS
        },
    },
    SourceMutation {
        name: "a feed outlasts a login that was revoked late",
        file: "eagle-node/src/core/users.rs",
        original: "acl.has_late_change(before, session.access.feed_started_us)",
        mutated: "false",
        found_by: PASSWORD_CHANGE,
    },
    SourceMutation {
        name: "a late change closes feeds from before anything was revoked",
        file: "eagle-node/src/acl/login.rs",
        original: "self.late_changes.concern_login(before.late_changes, at_us)",
        mutated: "self.late_changes != before.late_changes",
        found_by: PASSWORD_CHANGE,
    },
    SourceMutation {
        name: "a revoked user gets messages while its script runs",
        file: "eagle-node/src/core/transaction/script.rs",
        original: "self.access.user_state != UserState::Closing",
        mutated: "true",
        found_by: DetectingTest {
            file: "tests/tests/server/failover_group/admission.rs",
            target: "--test server",
            name: "failover_group::admission::a_deleted_user_hears_nothing_while_its_script_runs",
        },
    },
    SourceMutation {
        name: "a primary sends its stream to a login that may be revoked",
        file: "eagle-node/src/command/replicas.rs",
        original: "core.may_have_revoked(call.session, call.now.mono_us)",
        mutated: "false",
        found_by: DetectingTest {
            file: "tests/tests/server/failover_group/admission.rs",
            target: "--test server",
            name: "failover_group::admission::a_primary_whose_users_may_be_outdated_takes_no_new_replica",
        },
    },
    SourceMutation {
        name: "a replica applies writes before it knows what was revoked",
        file: "eagle-node/src/replication/primary/users.rs",
        original: "version != self.announced_users",
        mutated: "false",
        found_by: PASSWORD_CHANGE,
    },
    SourceMutation {
        name: "the check of a new index has another parser than its command",
        file: "eagle-shard/src/search/schema/key_access.rs",
        original: "IndexDefinition::parse_stored(args, 0)",
        mutated: "IndexDefinition::parse(args, 0)",
        found_by: COMMAND_TABLE,
    },
    SourceMutation {
        name: "a proposal outlasts the users that have permitted it",
        file: "eagle-node/src/cluster/driver/submit.rs",
        original: "Some(users_version)",
        mutated: "Some(users_version).filter(|_| false)",
        found_by: DetectingTest {
            file: "tests/tests/server/failover_group/revocation.rs",
            target: "--test server",
            name: "failover_group::revocation::a_proposal_is_checked_again_if_the_users_have_changed",
        },
    },
    SourceMutation {
        name: "a revoked author changes the users",
        file: "eagle-node/src/core/author.rs",
        original: "is_permitted.then_some(())",
        mutated: "(is_permitted || true).then_some(())",
        found_by: DetectingTest {
            name: "revocation::a_running_transaction_changes_no_users_once_it_has_lost_that_permission",
            ..WAITING_COMMANDS
        },
    },
    SourceMutation {
        name: "a transaction keeps the permissions that it has revoked itself",
        file: "eagle-node/src/core/users.rs",
        original: "author.is_in_transaction()",
        mutated: "false",
        found_by: DetectingTest {
            name: "revocation::a_transaction_that_changes_its_own_user_goes_on_with_the_new_permissions",
            ..WAITING_COMMANDS
        },
    },
];
