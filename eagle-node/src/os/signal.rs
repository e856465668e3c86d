//! Signal handling. The first SIGTERM or SIGINT starts a graceful shutdown, and a later SIGINT
//! exits at once. As in Redis, a repeated SIGTERM does not interrupt a final snapshot. After a
//! cancelled shutdown, the next signal is the first again.
//!
//! They are blocked in every thread and received by a dedicated one, so no handler interrupts
//! anything. SIGPIPE (a log that nobody reads) and SIGHUP are ignored, as in Redis. SIGURG
//! interrupts the wait of a single thread (`interrupt`) and has no other effect.

use std::{
    io,
    mem::MaybeUninit,
    ptr::{from_ref, null_mut},
    sync::atomic::{AtomicBool, Ordering},
};

use crate::{log, os::threads::spawn_named};

/// A signal has started a shutdown, which was not cancelled.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// A signal that requests a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownSignal {
    /// SIGTERM.
    Term,
    /// SIGINT.
    Int,
}

impl ShutdownSignal {
    /// The signal's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Term => "SIGTERM",
            Self::Int => "SIGINT",
        }
    }
}

/// Blocks the shutdown signals in this thread and those that it starts later. Call it before
/// starting any thread, because one that does not block them would kill the process.
pub fn block_shutdown_signals() {
    let signals = shutdown_signal_set();
    // SAFETY: `signals` is an initialised set.
    let blocked =
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut()) };
    assert_eq!(blocked, 0, "a valid mask");
}

/// Blocks the signals in this thread and those that it starts later, and starts a thread that calls
/// `on_first` for the first shutdown signal. After that, SIGINT exits at once with code 1.
///
/// # Errors
/// The thread cannot be spawned.
pub fn spawn_signal_thread(on_first: impl Fn(ShutdownSignal) + Send + 'static) -> io::Result<()> {
    block_shutdown_signals();
    let signals = shutdown_signal_set();
    // SAFETY: the dispositions set are the constants that the system defines.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        libc::signal(libc::SIGHUP, libc::SIG_IGN);
        // A write beyond `ulimit -f` then fails with `EFBIG`, and is handled like a full disk.
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
    }
    spawn_named("signals", move || {
        loop {
            let signal = wait_for_signal(&signals);
            if !IS_STOPPING.swap(true, Ordering::AcqRel) {
                on_first(signal);
            } else if signal == ShutdownSignal::Int {
                break;
            } else {
                tracing::info!("Received SIGTERM again: the server is already shutting down");
            }
        }
        tracing::warn!("You insist... exiting now.");
        log::flush_at_exit();
        std::process::exit(1);
    })?;
    Ok(())
}

/// Makes the next signal start a shutdown again.
pub(crate) fn on_shutdown_cancelled() {
    if IS_STOPPING.swap(false, Ordering::AcqRel) {
        tracing::warn!("The server keeps running. Another signal starts a new shutdown");
    }
}

/// Lets [`interrupt`] interrupt the system calls of this process's threads.
///
/// # Errors
/// The system call failed.
pub(crate) fn allow_interrupts() -> io::Result<()> {
    extern "C" fn ignore(_signal: libc::c_int) {}
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: a zeroed sigaction is valid. It has no flags, so a blocked system call is not
    // restarted. The handler has the required type and does nothing.
    let done = unsafe {
        let action = action.assume_init_mut();
        libc::sigemptyset(&raw mut action.sa_mask);
        action.sa_sigaction = ignore as *const () as usize;
        libc::sigaction(libc::SIGURG, from_ref(action), null_mut())
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Interrupts the system call in which a thread of this process is blocked. The thread sees a
/// spurious wake-up.
pub(crate) fn interrupt(thread: libc::pid_t) {
    // SAFETY: only integers are passed. A thread that has exited is not found.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGURG) };
}

fn shutdown_signal_set() -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises the set before the others add to it.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        libc::sigaddset(set.as_mut_ptr(), libc::SIGINT);
        set.assume_init()
    }
}

fn wait_for_signal(set: &libc::sigset_t) -> ShutdownSignal {
    let mut signal = 0;
    // SAFETY: both point to live values of the right types.
    let result = unsafe { libc::sigwait(set, &raw mut signal) };
    assert_eq!(result, 0, "a valid set");
    if signal == libc::SIGINT { ShutdownSignal::Int } else { ShutdownSignal::Term }
}
