//! The single interpreter of a library with mutable variables. Each call borrows it, on any thread.
//!
//! The thread that has created it should also [drop](SharedEngine::try_drop) it, because any other
//! leaks its coroutine.

use std::sync::{Mutex, MutexGuard};

use super::ScriptEngine;

#[derive(Debug, Default)]
enum EngineSlot {
    /// No function has run yet.
    #[default]
    Empty,
    Idle(Box<ScriptEngine>),
    Borrowed,
}

/// An interpreter that threads use in turn.
#[derive(Debug, Default)]
pub struct SharedEngine(Mutex<EngineSlot>);

impl SharedEngine {
    fn slot(&self) -> MutexGuard<'_, EngineSlot> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Borrows it, unless it is in use. Also returns whether it is new, and yields by this clock.
    pub(crate) fn try_borrow(&self, clock: fn() -> u64) -> Option<(ScriptEngine, bool)> {
        let before = std::mem::replace(&mut *self.slot(), EngineSlot::Borrowed);
        let (mut engine, is_new) = match before {
            EngineSlot::Empty => (ScriptEngine::new(clock), true),
            EngineSlot::Idle(engine) => (*engine, false),
            EngineSlot::Borrowed => return None,
        };
        engine.visit_this_thread();
        Some((engine, is_new))
    }

    /// Takes it back after a call. One that could not even start is replaced.
    pub(crate) fn give_back(&self, mut engine: ScriptEngine) {
        let is_usable = engine.end_visit();
        *self.slot() = if is_usable { EngineSlot::Idle(engine.into()) } else { EngineSlot::Empty };
    }

    /// Drops it if this thread has created it. Returns whether it is gone.
    pub(crate) fn try_drop(&self) -> bool {
        let mut slot = self.slot();
        if matches!(&*slot, EngineSlot::Idle(engine) if engine.is_on_own_thread()) {
            *slot = EngineSlot::Empty;
        }
        matches!(*slot, EngineSlot::Empty)
    }
}
