//! Mutations of the rules of slot migration. The migration simulator detects them through its
//! clients.

use super::errors::{DetectingTest, SourceMutation};

const SCENARIOS: DetectingTest = DetectingTest {
    file: "tests/tests/model/migration.rs",
    target: "--test model",
    name: "migration::slots_move_without_a_loss_in_critical_scenarios",
};
const LATE_WRITE: DetectingTest = DetectingTest {
    name: "migration::a_migration_waits_for_writes_from_before_the_freeze",
    ..SCENARIOS
};
const LATE_CLEANUP: DetectingTest = DetectingTest {
    name: "migration::the_cleanup_of_a_replaced_primary_deletes_no_keys_that_have_returned",
    ..SCENARIOS
};

const ATTEMPT: &str = "eagle-node/src/cluster/migration/attempt.rs";
const TARGET: &str = "eagle-node/src/cluster/migration/target_machine.rs";

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a migration does not freeze its slots",
        file: ATTEMPT,
        original: "actions.push_back(SourceAction::Freeze(self.migration.slots.clone()));",
        mutated: "",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration does not wait for commands from before the freeze",
        file: ATTEMPT,
        original: "actions.push_back(SourceAction::StartBarrier);",
        mutated: "",
        found_by: LATE_WRITE,
    },
    SourceMutation {
        name: "a migration commits before the last writes are recorded",
        file: ATTEMPT,
        original: "progress.recorded_offset >= end",
        mutated: "progress.recorded_offset >= end.min(1)",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration commits before the target has acknowledged the last writes",
        file: ATTEMPT,
        original: "progress.in_flight == 0",
        mutated: "true",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration releases its slots when its commit times out",
        file: ATTEMPT,
        original: "context.may_commit(self.id)",
        mutated: "false",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration is committed after a failover",
        file: "eagle-node/src/topology/moves.rs",
        original: "self.may_commit(known)",
        mutated: "true",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration's source restarts and serves while its commit is on its way",
        file: "eagle-node/src/shared/cluster/migration.rs",
        original: "inherited.peek().is_some()",
        mutated: "inherited.peek().is_some() && false",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration starts while an earlier primary has a lease",
        file: "eagle-node/src/cluster/migration/context.rs",
        original: "group.primary_epoch == self.confirmed_epoch",
        mutated: "group.primary_epoch >= self.confirmed_epoch",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration's target accepts keys of an old attempt",
        file: TARGET,
        original: "self.actions.push_back(TargetAction::CloseAttempt(attempt));",
        mutated: "",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration's target deletes incoming keys as leftovers",
        file: TARGET,
        original: "migration.attempt.is_some()",
        mutated: "migration.attempt.is_none()",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration's cleanup stops after the first keys",
        file: TARGET,
        original: "*has_more != 0",
        mutated: "*has_more < 0",
        found_by: SCENARIOS,
    },
    SourceMutation {
        name: "a migration's cleanup deletes keys after a failover",
        file: "eagle-node/src/core/dispatch/checks.rs",
        original: "group.primary_epoch != epoch",
        mutated: "group.primary_epoch < epoch",
        found_by: LATE_CLEANUP,
    },
];
