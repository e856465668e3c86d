//! The crash reporter. After a panic or a fatal signal it logs the cause, the version, the thread,
//! the running command and the stack. The signal then kills the process, which can dump its core.
//!
//! | module | contents |
//! | --- | --- |
//! | `report` | the contents of a report |
//! | `writer` | writes log lines without a lock or an allocation |
//! | `mapped_file` | finds the file and offset of a SIGBUS |
//!
//! The process always ends, whatever its state:
//!
//! - Only the first thread that crashes reports. Any other waits for the end of the process.
//! - A crash within the reporter ends the process at once.
//! - A timer ends it if the reporter blocks, as on a lock of the allocator or on a full pipe.
//!
//! The crashed stack may be full, so the handler starts on the alternate stack that the standard
//! library gives each thread. That has only a few KiB, so the report uses a third stack.

mod mapped_file;
mod report;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    ffi::{c_int, c_void},
    mem, panic, process, ptr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicI32, Ordering},
    },
    thread,
    time::Duration,
};

use corosensei::stack::DefaultStack;

use self::{report::CrashCause, writer::CrashWriter};
use crate::{
    log,
    os::{start_error::StartError, threads},
};

const FATAL_SIGNALS: [(c_int, &str); 5] = [
    (libc::SIGABRT, "SIGABRT"),
    (libc::SIGBUS, "SIGBUS"),
    (libc::SIGFPE, "SIGFPE"),
    (libc::SIGILL, "SIGILL"),
    (libc::SIGSEGV, "SIGSEGV"),
];
/// How long a report may take. Reading a package of debug symbols can take seconds.
const TIMEOUT_S: u32 = 10;
/// The parser of debug symbols is recursive. No page is touched before a crash.
const STACK_BYTES: usize = 1 << 20;

static REPORT_STACK: Mutex<Option<DefaultStack>> = Mutex::new(None);
/// The ID of the first thread that has crashed, or 0.
static CRASHED_THREAD: AtomicI32 = AtomicI32::new(0);

/// Reports the panics and fatal signals of all threads from now on.
///
/// A panic aborts the process, even in builds that unwind. Recovery is well tested, and a node that
/// is missing a thread is worse than none.
pub fn install_reporter() {
    *REPORT_STACK.lock().unwrap_or_else(PoisonError::into_inner) =
        DefaultStack::new(STACK_BYTES).ok();
    for (signal, _) in FATAL_SIGNALS {
        set_handler(signal, Some(on_fatal_signal));
    }
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        exit_if_out_of_threads(panic);
        report_once(CrashCause::Panic(panic));
        // A developer needs the values of a failed assertion, which the report omits.
        if cfg!(debug_assertions) {
            default_hook(panic);
        }
        abort();
    }));
}

/// glommio and `tracing-appender` panic if they get no thread. That is no bug to report.
fn exit_if_out_of_threads(panic: &panic::PanicHookInfo<'_>) {
    let message = panic.payload().downcast_ref::<String>();
    if message.is_some_and(|message| message.starts_with("failed to spawn ")) {
        let remedy = StartError::MORE_THREADS;
        CrashWriter::open().line(format_args!("The server cannot start a thread: {remedy}."));
        process::exit(1);
    }
}

type SignalHandler = extern "C" fn(c_int, *const libc::siginfo_t, *mut c_void);

/// `None` restores the default action.
fn set_handler(signal: c_int, handler: Option<SignalHandler>) {
    // SAFETY: a zeroed sigaction is valid, and the handler has the type that SA_SIGINFO requires.
    // The calls fail only for an invalid signal.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        action.sa_sigaction = handler.map_or(libc::SIG_DFL, |handler| handler as usize);
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        // The kernel kills a process that faults while the signal is blocked.
        for (fatal, _) in FATAL_SIGNALS {
            libc::sigaddset(&raw mut action.sa_mask, fatal);
        }
        libc::sigaction(signal, &raw const action, ptr::null_mut());
    }
}

extern "C" fn on_fatal_signal(signal: c_int, info: *const libc::siginfo_t, _: *mut c_void) {
    let name = FATAL_SIGNALS.iter().find(|fatal| fatal.0 == signal).map_or("", |fatal| fatal.1);
    // SAFETY: the kernel passes a siginfo, whose code says which of its fields is set.
    let cause = unsafe {
        match (*info).si_code {
            1.. => CrashCause::Fault { signal, name, address: (*info).si_addr().addr() },
            _ => CrashCause::Sent { name, sender: (*info).si_pid() },
        }
    };
    report_once(cause);
    // The first process of a container ignores the signals that it raises. A fault just recurs.
    if process::id() == 1 && matches!(cause, CrashCause::Sent { .. }) {
        abort();
    }
    set_handler(signal, None);
    // SAFETY: no memory is passed. The signal arrives when this handler returns, so a core dump
    // has the registers of the crash.
    unsafe { libc::raise(signal) };
}

extern "C" fn on_timeout(_: c_int, _: *const libc::siginfo_t, _: *mut c_void) {
    abort();
}

/// Writes the report. Does not return if another thread has crashed before.
fn report_once(cause: CrashCause<'_>) {
    let own = threads::current_id();
    match CRASHED_THREAD.compare_exchange(0, own, Ordering::Relaxed, Ordering::Relaxed) {
        Ok(_) => {}
        Err(first) if first == own => abort(),
        Err(_) => loop {
            thread::sleep(Duration::from_secs(1));
        },
    }
    set_handler(libc::SIGALRM, Some(on_timeout));
    // SAFETY: no memory is passed.
    unsafe { libc::alarm(TIMEOUT_S) };
    // The queued lines may say who has caused the crash.
    log::wait_until_written();
    if log::logs_crashes() {
        match REPORT_STACK.try_lock().as_deref_mut() {
            Ok(Some(stack)) => corosensei::on_stack(stack, || report::write(cause)),
            _ => report::write(cause),
        }
    }
}

/// Aborts the process without a report.
fn abort() -> ! {
    for (signal, _) in FATAL_SIGNALS {
        set_handler(signal, None);
    }
    process::abort()
}
