//! Mutations that change no reply, so that only a memory checker finds them.

use super::errors::{DetectingTest, SourceMutation};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[SourceMutation {
    name: "the reply to a script's call is read after it was freed",
    file: "eagle-node/src/script/stack/calls.rs",
    original: "push_reply(stack, &*reply)",
    mutated: "{ let freed = (*reply).to_vec().as_ptr(); \
              std::hint::black_box(freed.read_volatile()); push_reply(stack, &*reply) }",
    found_by: DetectingTest {
        file: "tests/tests/server/sandbox/checkers.rs",
        target: "--test server",
        name: "sandbox::checkers::memcheck_finds_no_error_under_a_mixed_load",
    },
}];
