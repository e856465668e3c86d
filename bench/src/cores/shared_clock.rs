//! The virtual clock: the memory that the driver shares with `preload.c` in all servers, and the
//! system calls with which it schedules their threads. Times are virtual nanoseconds.
//!
//! The driver and the servers run on one CPU, so relaxed atomics suffice.

#![allow(unsafe_code, reason = "shared memory and scheduling calls have no safe interface")]

use std::hint::black_box;
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use memmap2::MmapRaw;
use rustix::thread::futex;
use tempfile::NamedTempFile;

/// Enough for three servers with 256 shards each.
const THREADS_MAX: usize = 4096;
const NEVER: u64 = i64::MAX as u64;

/// Real-time priorities. The driver's is lower, so it runs only when all server threads wait.
const DRIVER_PRIORITY: i32 = 1;
const SERVER_PRIORITY: i32 = 2;
/// The driver's priority while it starts the clock, which no server thread may interrupt.
pub(super) const START_PRIORITY: i32 = 3;

/// The thread runs, or is in a system call without a deadline.
const RUNNING: u32 = 0;
/// It waits on its `state` until the clock has caught up with its work.
const AHEAD: u32 = 1;
/// It is in a system call that must be interrupted when it is due.
const SLEEPING: u32 = 2;

/// The time of [`time_reference_loop`] on a virtual CPU, which is that of an idle Xeon of 2 GHz.
const REFERENCE_TIME: Duration = Duration::from_nanos(8700);

/// `struct shared_clock` of `preload.c`.
#[repr(C)]
pub(super) struct SharedClock {
    now: AtomicU64,
    /// The time of the next event, up to which the running thread need not wait for others.
    horizon: AtomicU64,
    /// Counts the driver's steps, so that a thread can detect that it has slept.
    step: AtomicU64,
    /// Virtual time per unit of CPU time, as the bits of an `f64`.
    scale: AtomicU64,
    is_started: AtomicU32,
    /// One more than the index of the last thread that may have sent replies, or 0.
    last_sender: AtomicU32,
    thread_count: AtomicU32,
    /// When each thread continues. It is not in the slots, because each step scans it.
    due: [AtomicU64; THREADS_MAX],
    threads: [ThreadSlot; THREADS_MAX],
}

/// `struct thread_slot` of `preload.c`.
#[repr(C)]
struct ThreadSlot {
    /// The thread's CPU time since the clock started.
    busy_ns: AtomicU64,
    pid: AtomicI32,
    tid: AtomicI32,
    state: AtomicU32,
}

/// A file with a [`SharedClock`], for one measurement.
pub(super) struct ClockFile {
    file: NamedTempFile,
    mapping: MmapRaw,
}

impl ClockFile {
    /// Creates a clock that has not started.
    pub(super) fn create() -> Result<Self> {
        let file = NamedTempFile::new_in("/dev/shm").context("cannot create the virtual clock")?;
        file.as_file().set_len(size_of::<SharedClock>() as u64)?;
        let clock = Self { mapping: MmapRaw::map_raw(file.as_file())?, file };
        clock.due.iter().for_each(|due| due.store(NEVER, Relaxed));
        Ok(clock)
    }

    pub(super) fn path(&self) -> &Path {
        self.file.path()
    }
}

impl Deref for ClockFile {
    type Target = SharedClock;

    fn deref(&self) -> &SharedClock {
        // SAFETY: The mapping is page-aligned, has the size of the clock, and lives as long as
        // `self`. All fields are atomic integers, so other processes may store any value in them.
        unsafe { &*self.mapping.as_ptr().cast() }
    }
}

impl SharedClock {
    /// The options that define the macros of `preload.c`.
    pub(super) fn compiler_options() -> [String; 3] {
        [
            format!("-DTHREADS_MAX={THREADS_MAX}"),
            format!("-DSERVER_PRIORITY={SERVER_PRIORITY}"),
            format!("-DSHARED_CLOCK_BYTES={}", size_of::<Self>()),
        ]
    }

    /// Switches the servers to virtual time for good, with the calling thread as their driver.
    pub(super) fn start(&self) -> Result<()> {
        set_priority(0, START_PRIORITY)?;
        self.set_server_priority(SERVER_PRIORITY);
        self.scale.store(current_scale().to_bits(), Relaxed);
        self.now.store(monotonic_ns(), Relaxed);
        self.is_started.store(1, Relaxed);
        Ok(set_priority(0, DRIVER_PRIORITY)?)
    }

    /// Returns all threads to normal scheduling. The servers stay blocked, and must be killed.
    pub(super) fn stop(&self) {
        self.set_server_priority(0);
        // A thread may always lower its own priority.
        let _ = set_priority(0, 0);
    }

    pub(super) fn now(&self) -> u64 {
        self.now.load(Relaxed)
    }

    /// The number of threads that have called the preloaded library.
    pub(super) fn thread_count(&self) -> usize {
        THREADS_MAX.min(self.thread_count.load(Relaxed) as usize)
    }

    /// The CPU time of a server's threads.
    pub(super) fn busy_ns(&self, pid: u32) -> u64 {
        let threads = self.threads[..self.thread_count()].iter();
        let own = threads.filter(|thread| thread.pid.load(Relaxed) as u32 == pid);
        own.map(|thread| thread.busy_ns.load(Relaxed)).sum()
    }

    /// Follows the speed of the real CPU, which changes by up to two times on a shared machine.
    pub(super) fn calibrate(&self) {
        let scale = 0.75 * f64::from_bits(self.scale.load(Relaxed)) + 0.25 * current_scale();
        self.scale.store(scale.to_bits(), Relaxed);
    }

    /// Counts a step of the driver, and returns its number.
    pub(super) fn begin_step(&self) -> u64 {
        self.step.fetch_add(1, Relaxed)
    }

    /// If a thread may have sent replies since the last call, the time at which it finishes that.
    pub(super) fn take_send_end(&self) -> Option<u64> {
        let index = self.last_sender.swap(0, Relaxed).checked_sub(1)? as usize;
        let is_ahead = self.threads[index].state.load(Relaxed) == AHEAD;
        Some(self.now().max(if is_ahead { self.due[index].load(Relaxed) } else { 0 }))
    }

    /// Advances to the first thread that is due before `limit`, and runs it until it waits again.
    /// If there is none, advances to `limit` and returns false.
    pub(super) fn run_next_thread(&self, limit: u64) -> bool {
        let (mut next, mut first, mut second) = (None, limit, limit);
        for (index, due) in self.due[..self.thread_count()].iter().enumerate() {
            let due = due.load(Relaxed);
            if due < first {
                (next, first, second) = (Some(index), due, first);
            } else if due < second {
                second = due;
            }
        }
        self.now.fetch_max(first, Relaxed);
        self.horizon.store(second, Relaxed);
        let Some(index) = next else { return false };
        self.due[index].store(NEVER, Relaxed);
        self.threads[index].wake();
        true
    }

    fn set_server_priority(&self, priority: i32) {
        // The id of a thread that has exited may belong to another process by now.
        for thread in self.threads[..self.thread_count()].iter().filter(|it| it.signal(0)) {
            let _ = set_priority(thread.tid.load(Relaxed), priority);
        }
    }
}

impl ThreadSlot {
    /// Ignores errors: if a server has exited, its connections report that.
    fn wake(&self) {
        match self.state.swap(RUNNING, Relaxed) {
            AHEAD => _ = futex::wake(&self.state, futex::Flags::empty(), 1),
            SLEEPING => _ = self.signal(libc::SIGURG),
            _ => {}
        }
    }

    /// Sends a signal, or none for 0. Returns whether the thread exists.
    fn signal(&self, signal: i32) -> bool {
        let (pid, tid) = (self.pid.load(Relaxed), self.tid.load(Relaxed));
        // SAFETY: The call takes no pointers.
        unsafe { libc::syscall(libc::SYS_tgkill, pid, tid, signal) == 0 }
    }
}

/// Sets a real-time priority, or normal scheduling for 0. Thread 0 is the caller.
pub(super) fn set_priority(tid: i32, priority: i32) -> io::Result<()> {
    let policy = if priority == 0 { libc::SCHED_OTHER } else { libc::SCHED_FIFO };
    let policy = policy | libc::SCHED_RESET_ON_FORK;
    // SAFETY: The kernel's `sched_param` is one `int`, which it only reads.
    match unsafe { libc::syscall(libc::SYS_sched_setscheduler, tid, policy, &raw const priority) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The real time, from which virtual time starts.
pub(super) fn monotonic_ns() -> u64 {
    let time = nix::time::ClockId::CLOCK_MONOTONIC.now().expect("Linux has a monotonic clock");
    Duration::from(time).as_nanos() as u64
}

fn current_scale() -> f64 {
    let fastest = (0..3).map(|_| time_reference_loop()).fold(Duration::MAX, Duration::min);
    REFERENCE_TIME.div_duration_f64(fastest)
}

/// Times fixed work. It is in libc, so that it does not depend on how this program was compiled.
fn time_reference_loop() -> Duration {
    let (mut text, started) = ([0; 100], Instant::now());
    for round in 0..40_i32 {
        let (format, word) = (c"%s %d %ld".as_ptr(), c"key".as_ptr());
        // SAFETY: All strings are terminated, the arguments match the format, and the output is
        // limited to the length of `text`.
        unsafe {
            let number = libc::atol(black_box(c"123456789").as_ptr());
            libc::snprintf(text.as_mut_ptr(), text.len(), format, word, round * 7919, number);
        }
    }
    started.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_run_in_the_order_of_their_times() {
        // Each may run up to the next event. The last one is due after the limit.
        let clock = ClockFile::create().unwrap();
        clock.thread_count.store(4, Relaxed);
        clock.due.iter().zip([30, 10, 70]).for_each(|(due, time)| due.store(time, Relaxed));
        let step = || (clock.run_next_thread(50), clock.now(), clock.horizon.load(Relaxed));
        assert_eq!([step(), step(), step()], [(true, 10, 30), (true, 30, 50), (false, 50, 50)]);
    }
}
