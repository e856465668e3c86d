//! Storage fault injection for tests. `DEBUG STORAGE` sets the faults, and the runtime checks them
//! before each system call, so that the core sees a slow, full or broken disk.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};

use crate::origin::CoreId;

/// The faults that are currently injected.
#[derive(Debug, Default)]
pub struct FaultInjector {
    is_on: AtomicBool,
    /// The only affected core, plus one; 0 for all cores.
    core: AtomicU64,
    sync_delay_ms: AtomicU64,
    write_error: AtomicI32,
    sync_error: AtomicI32,
    short_write: AtomicBool,
    growth_error: AtomicI32,
}

/// A storage fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageFault {
    /// Each sync starts this many milliseconds late.
    DelaySync(u64),
    /// Writes fail with this errno. `ENOSPC` stands for a full local disk.
    FailWrite(i32),
    /// Only half of a write's first piece is written; the rest follows on the retry.
    ShortWrite,
    /// Syncs fail with this errno.
    FailSync(i32),
    /// There is no space to grow.
    NoSpace,
}

impl FaultInjector {
    /// Removes all faults.
    pub fn clear(&self) {
        self.is_on.store(false, Ordering::Release);
        self.core.store(0, Ordering::Relaxed);
        self.sync_delay_ms.store(0, Ordering::Relaxed);
        for error in [&self.write_error, &self.sync_error, &self.growth_error] {
            error.store(0, Ordering::Relaxed);
        }
        self.short_write.store(false, Ordering::Relaxed);
    }

    /// Adds a fault to the active ones. If a core is given, they only affect that core.
    pub fn set(&self, fault: StorageFault, core: Option<CoreId>) {
        match fault {
            StorageFault::DelaySync(ms) => self.sync_delay_ms.store(ms, Ordering::Relaxed),
            StorageFault::FailWrite(code) => self.write_error.store(code, Ordering::Relaxed),
            StorageFault::ShortWrite => self.short_write.store(true, Ordering::Relaxed),
            StorageFault::FailSync(code) => self.sync_error.store(code, Ordering::Relaxed),
            StorageFault::NoSpace => self.growth_error.store(libc::ENOSPC, Ordering::Relaxed),
        }
        self.core.store(core.map_or(0, |core| u64::from(core.0) + 1), Ordering::Relaxed);
        self.is_on.store(true, Ordering::Release);
    }

    /// Whether any fault affects this core. If not, the other checks can be skipped.
    fn affects(&self, core: CoreId) -> bool {
        self.is_on.load(Ordering::Acquire)
            && [0, u64::from(core.0) + 1].contains(&self.core.load(Ordering::Relaxed))
    }

    /// The injected delay of a sync, in milliseconds.
    #[must_use]
    pub fn sync_delay_ms(&self, core: CoreId) -> u64 {
        if self.affects(core) { self.sync_delay_ms.load(Ordering::Relaxed) } else { 0 }
    }

    fn error(&self, core: CoreId, error: &AtomicI32) -> Option<i32> {
        let code = if self.affects(core) { error.load(Ordering::Relaxed) } else { 0 };
        (code != 0).then_some(code)
    }

    /// The injected errno of a write.
    #[must_use]
    pub fn write_error(&self, core: CoreId) -> Option<i32> {
        self.error(core, &self.write_error)
    }

    /// The injected errno of a sync.
    #[must_use]
    pub fn sync_error(&self, core: CoreId) -> Option<i32> {
        self.error(core, &self.sync_error)
    }

    /// The injected errno of a file growth.
    #[must_use]
    pub fn growth_error(&self, core: CoreId) -> Option<i32> {
        self.error(core, &self.growth_error)
    }

    /// Whether writes are short.
    #[must_use]
    pub fn is_write_short(&self, core: CoreId) -> bool {
        self.affects(core) && self.short_write.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_affects_only_the_selected_core() {
        // One core or all of them; none after `clear`.
        let faults = FaultInjector::default();
        let (one, other) = (CoreId(0), CoreId(1));
        faults.set(StorageFault::FailSync(5), Some(other));
        assert_eq!(
            (faults.sync_error(one), faults.sync_error(other), faults.write_error(other)),
            (None, Some(5), None)
        );
        faults.set(StorageFault::DelaySync(7), None);
        assert_eq!((faults.sync_error(one), faults.sync_delay_ms(one)), (Some(5), 7));
        faults.clear();
        assert_eq!((faults.sync_error(one), faults.sync_delay_ms(other)), (None, 0));
    }
}
