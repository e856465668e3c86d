//! Each misuse of the stack or of an engine panics before Lua sees it.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
};

use super::{LuaStack, output::with_buffer, state::Interpreter};
use crate::script::ScriptEngine;

/// Runs `work` on a stack with a table and a string. Returns the message of its panic.
fn panic_of(work: fn(&LuaStack)) -> &'static str {
    let interpreter = Interpreter::new(|| 1);
    // SAFETY: it is the only user of the interpreter.
    let stack = unsafe { interpreter.main_thread().stack() };
    stack.push_table(0, 0);
    stack.push_text(b"text");
    let result = catch_unwind(AssertUnwindSafe(|| work(&stack)));
    result.map_or_else(|panic| *panic.downcast::<&str>().unwrap(), |()| "")
}

#[test]
fn a_borrowed_string_stays_on_the_stack() {
    // Each of these would let the collector free it.
    let misuses: [fn(&LuaStack); 5] = [
        |stack| stack.with_text(2, |_| stack.pop()),
        |stack| stack.with_text(-1, |_| stack.set_top(0)),
        |stack| stack.with_text(2, |_| stack.look_up(1)),
        |stack| stack.with_text(2, |_| stack.insert(1)),
        |stack| {
            stack.push_nil();
            stack.with_text(2, |_| stack.replace(2));
        },
    ];
    for misuse in misuses {
        assert!(panic_of(misuse).contains("is not borrowed"));
    }
}

#[test]
fn indexes_and_types_are_checked() {
    assert!(panic_of(|stack| stack.push_copy(-3)).contains("within the Lua stack"));
    assert!(panic_of(|stack| stack.replace(3)).contains("within the Lua stack"));
    assert!(panic_of(|stack| stack.push_element(2, 1)).contains("a Lua table"));
    assert!(panic_of(|stack| stack.set_metatable(1)).contains("a Lua table"));
}

#[test]
fn pushes_without_a_reservation_and_nested_buffers_are_harmless() {
    // The stack grows, and the inner user frees the bytes of the outer one.
    let panic = panic_of(|stack| {
        (0..1000).for_each(|_| stack.push_copy(2));
        with_buffer(stack, |outer| {
            with_buffer(stack, |inner| inner.extend_from_slice(&vec![0; 1 << 20]));
            stack.with_text(1002, |text| outer.extend_from_slice(text));
            outer.push_onto(stack);
        });
        assert_eq!(stack.with_text(-1, <[u8]>::to_vec), b"text");
    });
    assert_eq!(panic, "");
}

#[test]
fn another_thread_cannot_resume_an_engine_by_dropping_it() {
    let engine = ScriptEngine::default();
    let panic = thread::spawn(|| drop(engine)).join().unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"an interpreter stays on its thread"));
}
