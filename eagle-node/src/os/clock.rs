//! The node's clock. A core (a thread that serves a shard) reads it once a *turn*, an iteration of
//! its event loop, and again for each message from another core.

use std::mem::MaybeUninit;

use eagle_shard::call::UnixMs;

use crate::origin::TurnTime;

/// The wall clock and the time since the node started, shared by all cores.
///
/// The time keeps running while the machine is suspended. Otherwise a primary could wake up and
/// serve reads long after another was elected.
#[derive(Clone, Copy, Debug)]
pub struct NodeClock {
    start_us: u64,
}

impl NodeClock {
    /// A clock whose monotonic time starts now.
    #[must_use]
    pub fn start() -> Self {
        Self { start_us: boot_us() }
    }

    /// Reads both clocks: two calls into the vDSO, some 40 ns.
    #[must_use]
    pub fn now(&self) -> TurnTime {
        let unix_us = unix_us();
        let unix = UnixMs(unix_us / 1000).min(UnixMs::MAX);
        TurnTime { unix, unix_sub_us: (unix_us % 1000) as u16, mono_us: self.mono_us() }
    }

    /// Microseconds since [`NodeClock::start`].
    #[must_use]
    pub fn mono_us(&self) -> u64 {
        boot_us().saturating_sub(self.start_us)
    }
}

/// Microseconds since boot, including time spent suspended.
fn boot_us() -> u64 {
    read_clock_ns(libc::CLOCK_BOOTTIME) / 1000
}

/// The CPU time of this thread, in microseconds. It takes a system call.
pub(crate) fn thread_cpu_us() -> u64 {
    read_clock_ns(libc::CLOCK_THREAD_CPUTIME_ID) / 1000
}

/// Reads the monotonic clock in nanoseconds, which takes about 30 ns. Cores receive it as a
/// function, so that a simulation can supply its own clock.
#[must_use]
pub fn monotonic_ns() -> u64 {
    // Never 0, which means "not set".
    read_clock_ns(libc::CLOCK_MONOTONIC).max(1)
}

/// Reads a clock. The arithmetic of `Instant` would take several times as many instructions.
#[inline]
fn read_clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = MaybeUninit::<libc::timespec>::uninit();
    // SAFETY: the pointer is valid for the kernel to write the time.
    let result = unsafe { libc::clock_gettime(clock, time.as_mut_ptr()) };
    assert_eq!(result, 0, "Linux has these clocks since 2.6.39");
    // SAFETY: the call has succeeded.
    let time = unsafe { time.assume_init() };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Microseconds since 1970.
pub(crate) fn unix_us() -> u64 {
    read_clock_ns(libc::CLOCK_REALTIME) / 1000
}

#[cfg(test)]
mod tests {
    use super::NodeClock;

    #[test]
    fn the_clock_advances_and_reports_this_century() {
        // Shows the units: milliseconds since 1970 and microseconds since the start.
        let clock = NodeClock::start();
        let first = clock.now();
        std::thread::sleep(std::time::Duration::from_millis(2));
        let second = clock.now();
        assert!(first.unix.0 > 1_700_000_000_000 && first.unix.0 < 4_000_000_000_000);
        assert!((2_000..60_000_000).contains(&(second.mono_us - first.mono_us)));
    }
}
