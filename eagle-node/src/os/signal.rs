//! Signals ask the node to end: SIGTERM or SIGINT once for an orderly end, SIGINT after that for an
//! end at once. As in Redis, SIGTERM may come again: it cuts no last snapshot short.
//!
//! They are blocked in every thread and taken by one that waits for them, so no handler interrupts
//! anything. SIGPIPE (a log that nobody reads) and SIGHUP are ignored, as Redis does. SIGURG ends
//! the wait of a single thread (`interrupt`), and otherwise does nothing, as without a handler.

use std::{
    io,
    mem::MaybeUninit,
    ptr::{from_ref, null_mut},
    thread,
};

use crate::log;

/// A signal that asks for the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    /// SIGTERM.
    Term,
    /// SIGINT.
    Int,
}

impl Asked {
    /// As the system names it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Term => "SIGTERM",
            Self::Int => "SIGINT",
        }
    }
}

/// Keeps the signals that ask for the end from this thread and those that it starts from now on. To
/// be called before the first is started: one that does not hold them back dies of them, and all
/// others with it.
pub fn hold_back() {
    let asking = asking();
    // SAFETY: `asking` is an initialised set.
    let blocked =
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const asking, std::ptr::null_mut()) };
    assert_eq!(blocked, 0, "a valid mask");
}

/// Keeps signals from this thread and those that it starts from now on, and starts one that tells
/// `on_first` of the first that asks for the end. SIGINT then ends the process at once, with exit
/// code 1.
///
/// # Errors
/// No thread can be started.
pub fn watch(on_first: impl FnOnce(Asked) + Send + 'static) -> io::Result<()> {
    hold_back();
    let asking = asking();
    // SAFETY: the dispositions set are the constants that the system defines.
    unsafe {
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        libc::signal(libc::SIGHUP, libc::SIG_IGN);
    }
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        on_first(wait(&asking));
        while wait(&asking) != Asked::Int {
            tracing::info!("Received SIGTERM again: the server is about to end");
        }
        tracing::warn!("You insist... exiting now.");
        log::end();
        std::process::exit(1);
    })?;
    Ok(())
}

/// Lets [`interrupt`] end system calls of this process' threads.
///
/// # Errors
/// The system refuses.
pub(crate) fn allow_interrupts() -> io::Result<()> {
    extern "C" fn ignore(_signal: libc::c_int) {}
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: a zeroed sigaction is one, without flags: a system call that waits ends, and is not
    // begun again. The handler has the type that it needs, and does nothing.
    let done = unsafe {
        let action = action.assume_init_mut();
        libc::sigemptyset(&raw mut action.sa_mask);
        action.sa_sigaction = ignore as *const () as usize;
        libc::sigaction(libc::SIGURG, from_ref(action), null_mut())
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Ends the system call in which a thread of this process waits. It goes on as if it had been told
/// to look again.
pub(crate) fn interrupt(thread: libc::pid_t) {
    // SAFETY: passes numbers. A thread that has ended is not found.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGURG) };
}

fn asking() -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises the set that the others add to.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), libc::SIGTERM);
        libc::sigaddset(set.as_mut_ptr(), libc::SIGINT);
        set.assume_init()
    }
}

fn wait(set: &libc::sigset_t) -> Asked {
    let mut signal = 0;
    // SAFETY: both point to live values of the right types.
    let result = unsafe { libc::sigwait(set, &raw mut signal) };
    assert_eq!(result, 0, "a valid set");
    if signal == libc::SIGINT { Asked::Int } else { Asked::Term }
}
