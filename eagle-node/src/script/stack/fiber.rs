//! A stackful coroutine that only runs on the thread that has created it.
//!
//! Other threads borrow and hold a core with its interpreters. They must not resume one, because a
//! suspended function may have kept the address of a thread-local variable. The exception is
//! a *visit*, whose caller vouches for the suspended functions.

use std::{
    mem::ManuallyDrop,
    thread::{self, ThreadId},
};

use corosensei::{Coroutine, CoroutineResult};

thread_local! {
    static THREAD: ThreadId = thread::current().id();
}

// ThreadSanitizer keeps a call stack and the targets of `longjmp` for each fiber.
#[cfg(thread_sanitizer)]
unsafe extern "C" {
    safe fn __tsan_get_current_fiber() -> *mut ();
    safe fn __tsan_create_fiber(flags: u32) -> *mut ();
    fn __tsan_switch_to_fiber(fiber: *mut (), flags: u32);
    fn __tsan_destroy_fiber(fiber: *mut ());
}

/// A coroutine and its thread.
pub(in crate::script) struct LocalFiber<Input, Yield> {
    /// Only its own thread drops it, because that unwinds its stack.
    coroutine: ManuallyDrop<Coroutine<Input, Yield, ()>>,
    thread: ThreadId,
    /// The thread that runs it in place of its own.
    visited: Option<ThreadId>,
    #[cfg(thread_sanitizer)]
    context: *mut (),
}

impl<Input, Yield> LocalFiber<Input, Yield> {
    pub(in crate::script) fn new(coroutine: Coroutine<Input, Yield, ()>) -> Self {
        Self {
            coroutine: ManuallyDrop::new(coroutine),
            thread: THREAD.with(|id| *id),
            visited: None,
            #[cfg(thread_sanitizer)]
            context: __tsan_create_fiber(0),
        }
    }

    pub(in crate::script) fn is_on_own_thread(&self) -> bool {
        THREAD.with(|id| *id == self.thread)
    }

    /// Lets this thread resume it, until [`Self::end_visit`].
    ///
    /// # Safety
    /// Until then, no function that is suspended now may use a thread-local variable, and so none
    /// may allocate or free memory. The same functions must be suspended at the end of the visit.
    pub(in crate::script) unsafe fn visit_this_thread(&mut self) {
        self.visited = Some(THREAD.with(|id| *id));
    }

    pub(in crate::script) fn end_visit(&mut self) {
        self.visited = None;
    }

    pub(in crate::script) fn has_started(&self) -> bool {
        self.coroutine.started()
    }

    pub(in crate::script) fn is_done(&self) -> bool {
        self.coroutine.done()
    }

    #[inline]
    pub(in crate::script) fn resume(&mut self, input: Input) -> CoroutineResult<Yield, ()> {
        let thread = self.visited.unwrap_or(self.thread);
        assert!(THREAD.with(|id| *id == thread), "an interpreter stays on its thread");
        #[cfg(thread_sanitizer)]
        // SAFETY: both contexts exist, and only this thread uses them.
        unsafe {
            let caller = __tsan_get_current_fiber();
            __tsan_switch_to_fiber(self.context, 0);
            let result = self.coroutine.resume(input);
            __tsan_switch_to_fiber(caller, 0);
            result
        }
        #[cfg(not(thread_sanitizer))]
        self.coroutine.resume(input)
    }
}

impl<Input, Yield> Drop for LocalFiber<Input, Yield> {
    fn drop(&mut self) {
        if self.is_done() || self.is_on_own_thread() {
            // SAFETY: neither field is used again.
            unsafe {
                ManuallyDrop::drop(&mut self.coroutine);
                #[cfg(thread_sanitizer)]
                __tsan_destroy_fiber(self.context);
            }
        }
    }
}
