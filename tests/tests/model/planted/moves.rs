//! The mutations of moving connections (`eagle-node/src/core/moves`).

use super::errors::{DetectingTest, SourceMutation};

const SUBSCRIBERS: DetectingTest = DetectingTest {
    file: "tests/tests/model/moves.rs",
    target: "--test model",
    name: "moves::moving_subscribers_get_each_message_once_and_in_order",
};
const TRACKING: DetectingTest =
    DetectingTest { name: "moves::moving_clients_get_each_invalidation_once", ..SUBSCRIBERS };
const LISTED: DetectingTest =
    DetectingTest { name: "moves::each_moving_client_is_listed_and_killed_once", ..SUBSCRIBERS };
const SCRIPTS: DetectingTest = DetectingTest {
    name: "moves::a_script_is_cached_on_the_core_that_its_client_moves_to",
    ..SUBSCRIBERS
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a connection moves while a message is on its way to it",
        file: "eagle-node/src/shared/moves.rs",
        original: "is_listener && has_pins(PinScope::Listeners)",
        mutated: "false",
        found_by: SUBSCRIBERS,
    },
    SourceMutation {
        name: "a connection moves to a core that does not look into its mailbox",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "moves::adopt_arrivals(self);",
        mutated: "if message.requests.iter().any(|request| request.kind == RequestKind::ResumeMoved) \
                  { moves::adopt_arrivals(self); }",
        found_by: LISTED,
    },
    SourceMutation {
        name: "a connection moves and its invalidations go to its first core",
        file: "eagle-node/src/core/notify/tracking.rs",
        original: "pins::locate(self, *client)",
        mutated: "*client",
        found_by: TRACKING,
    },
    SourceMutation {
        name: "a connection moves and the sweep takes it for closed",
        file: "eagle-node/src/core/notify/tracking.rs",
        original: "let Some(tracking) = session.tracking.take() else { return };",
        mutated: "let Some(tracking) = session.tracking.take() else { return }; \
                  session.identity.tracked_reader = None;",
        found_by: TRACKING,
    },
    SourceMutation {
        name: "a connection moves and resumes before its new core has its scripts",
        file: "eagle-node/src/core/moves/mod.rs",
        original: "session.script_counts.iter().enumerate().all(has_scripts)",
        mutated: "session.script_counts.iter().enumerate().all(|entry| has_scripts(entry) || true)",
        found_by: SCRIPTS,
    },
];
