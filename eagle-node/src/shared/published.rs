//! A read-copy-update cell for values that every core reads and that rarely change, such as the
//! configuration and the topology.
//!
//! The value is behind a crossbeam-epoch pointer. A reader pins the epoch and reads, without a lock
//! or a shared write. A writer builds a modified copy and swaps the pointer, and retries if another
//! writer was faster. The old value is freed once no reader can see it. Invariant: a reader always
//! sees one complete value, and never an older one after a newer one. A reader must not sleep while
//! it holds a guard, or the garbage of all cores piles up.

use std::{fmt, marker::PhantomData, ops::Deref, sync::atomic::Ordering};

use crossbeam_epoch::{self as epoch, Atomic, Guard, Owned};

/// A value that all cores read and that is rarely replaced.
pub struct RcuCell<T> {
    value: Atomic<T>,
}

/// A guard that gives access to the value as of the load.
pub struct RcuGuard<'a, T> {
    value: *const T,
    /// Prevents the value from being freed.
    _guard: Guard,
    /// The guard does not outlive its cell.
    _cell: PhantomData<&'a Atomic<T>>,
}

impl<T: Send + Sync + 'static> RcuCell<T> {
    /// Publishes the first value.
    pub fn new(value: T) -> Self {
        Self { value: Atomic::new(value) }
    }

    /// Loads the current value. Hold the guard briefly: within an event loop turn, never across a
    /// sleep.
    pub fn load(&self) -> RcuGuard<'_, T> {
        let guard = epoch::pin();
        let value = self.value.load(Ordering::Acquire, &guard).as_raw();
        RcuGuard { value, _guard: guard, _cell: PhantomData }
    }

    /// Replaces the value with the result of `change`, which is called again if another writer was
    /// faster.
    ///
    /// # Errors
    /// The error of `change`. The value is then unchanged.
    pub fn update<E>(&self, mut change: impl FnMut(&T) -> Result<T, E>) -> Result<(), E> {
        let guard = epoch::pin();
        let mut current = self.value.load(Ordering::Acquire, &guard);
        loop {
            // SAFETY: never null (`new` and `update` store values only), and freed no sooner than
            // `guard` is dropped.
            let changed = Owned::new(change(unsafe { current.deref() })?);
            match self.value.compare_exchange(
                current,
                changed,
                Ordering::AcqRel,
                Ordering::Acquire,
                &guard,
            ) {
                Ok(_) => {
                    // SAFETY: the swap unlinked it, so no new reader finds it, and only the winner
                    // of the swap frees it.
                    unsafe { guard.defer_destroy(current) };
                    return Ok(());
                }
                Err(failed) => current = failed.current,
            }
        }
    }
}

impl<T> Deref for RcuGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: never null, and not freed before `_guard`, pinned before the load, is dropped.
        unsafe { &*self.value }
    }
}

impl<T> Drop for RcuCell<T> {
    fn drop(&mut self) {
        // SAFETY: `&mut self` proves that there are no readers, and the current pointer was never
        // passed to `defer_destroy`.
        drop(unsafe { std::mem::replace(&mut self.value, Atomic::null()).into_owned() });
    }
}

impl<T: fmt::Debug + Send + Sync + 'static> fmt::Debug for RcuCell<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RcuCell").field(&*self.load()).finish()
    }
}

impl<T: fmt::Debug> fmt::Debug for RcuGuard<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
    };

    use crate::shared::published::RcuCell;

    /// Two equal numbers that are poisoned on drop, so that a reader notices a freed or
    /// half-written pair.
    struct PoisonedPair {
        first: u64,
        second: u64,
        dropped: Arc<AtomicUsize>,
    }

    impl Drop for PoisonedPair {
        fn drop(&mut self) {
            (self.first, self.second) = (1, 2);
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn readers_see_whole_values_in_order_while_others_update() {
        // Shows that no update is lost, none is seen torn or freed, and none is seen after a later
        // one.
        const WRITERS: u64 = 2;
        const UPDATES: u64 = 5_000;
        let dropped = Arc::new(AtomicUsize::new(0));
        let published =
            RcuCell::new(PoisonedPair { first: 1_000, second: 1_000, dropped: dropped.clone() });
        std::thread::scope(|scope| {
            for _ in 0..WRITERS {
                scope.spawn(|| {
                    for _ in 0..UPDATES {
                        let plus_one = |old: &PoisonedPair| {
                            let (first, second) = (old.first + 1, old.second + 1);
                            Ok::<_, Infallible>(PoisonedPair {
                                first,
                                second,
                                dropped: old.dropped.clone(),
                            })
                        };
                        published.update(plus_one).unwrap_or_else(|never| match never {});
                    }
                });
            }
            scope.spawn(|| {
                let mut last = 1_000;
                while last < 1_000 + WRITERS * UPDATES {
                    let guard = published.load();
                    assert_eq!(guard.first, guard.second, "torn or freed");
                    assert!(guard.first >= last, "an older value after a newer one");
                    last = guard.first;
                }
            });
        });
        assert_eq!(published.load().first, 1_000 + WRITERS * UPDATES);
    }

    #[test]
    fn a_failed_change_leaves_the_value() {
        // Shows that an error from the change is returned and nothing is replaced.
        let published = RcuCell::new(7);
        assert_eq!(published.update(|_| Err("no")), Err("no"));
        assert_eq!(*published.load(), 7);
    }

    #[test]
    fn the_last_value_is_dropped_with_its_publisher() {
        // Shows that the current value is freed exactly once.
        let dropped = Arc::new(AtomicUsize::new(0));
        drop(RcuCell::new(PoisonedPair { first: 0, second: 0, dropped: dropped.clone() }));
        assert_eq!(dropped.load(Ordering::Relaxed), 1);
    }
}
