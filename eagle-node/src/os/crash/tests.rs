//! Crashes that no client can cause. Each test runs itself again, in a process that crashes.

use std::{
    env,
    ffi::c_int,
    hint::black_box,
    io::{self, Write as _},
    os::unix::process::ExitStatusExt,
    process::{self, Command},
    sync::{Barrier, atomic::Ordering},
    thread,
};

use corosensei::Coroutine;

use super::{CRASHED_THREAD, install_reporter};
use crate::os::threads;

/// Returns the standard error of a process that runs `crash`, and must die of `signal`.
fn report_of(signal: c_int, crash: fn()) -> String {
    const IS_CHILD: &str = "EAGLE_TEST_CRASH";
    if env::var_os(IS_CHILD).is_some() {
        let none = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
        rustix::process::setrlimit(rustix::process::Resource::Core, none).unwrap();
        install_reporter();
        crash();
        process::exit(0);
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--exact", thread::current().name().unwrap()]).env(IS_CHILD, "1");
    let output = child.output().unwrap();
    let report = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.signal(), Some(signal), "{report}");
    report
}

#[inline(never)]
fn recurse() {
    let frame = [0_u8; 100];
    if black_box(true) {
        recurse();
    }
    black_box(&frame);
}

#[test]
fn the_overflow_of_a_thread_stack_is_reported() {
    let report = report_of(libc::SIGSEGV, recurse);
    assert!(report.contains("has overflowed") && report.contains("tests::recurse"), "{report}");
}

#[test]
fn the_overflow_of_a_coroutine_stack_is_reported() {
    // Lua runs on such a stack.
    let report = report_of(libc::SIGSEGV, || {
        Coroutine::<(), (), ()>::new(|_, ()| recurse()).resume(());
    });
    assert!(report.contains("has overflowed") && report.contains("tests::recurse"), "{report}");
}

#[test]
fn simultaneous_panics_make_one_report() {
    // It is complete, and has the message, which is a literal.
    let report = report_of(libc::SIGABRT, || {
        static BARRIER: Barrier = Barrier::new(2);
        fn crash() {
            BARRIER.wait();
            panic!("a literal");
        }
        thread::spawn(crash);
        crash();
    });
    for part in ["has crashed", ": a literal", "End of the crash report"] {
        assert_eq!(report.matches(part).count(), 1, "{report}");
    }
}

#[test]
fn the_message_of_an_expected_option_is_reported() {
    let report = report_of(libc::SIGABRT, || black_box(None).expect("a rule: it has a value"));
    assert!(report.contains("Message: a rule: it has a value\n"), "{report}");
}

#[test]
fn the_message_of_an_expected_result_is_reported_without_the_error() {
    // A debug build prints the whole message after the report.
    let report = report_of(libc::SIGABRT, || {
        black_box(Err::<(), _>("hush".to_uppercase())).expect("the key is valid");
    });
    let (report, _) = report.split_once("End of the crash report").unwrap();
    assert!(report.contains("Message: the key is valid [omitted"), "{report}");
    assert!(!report.contains("HUSH"), "{report}");
}

#[test]
fn a_crash_of_the_reporting_thread_ends_the_process() {
    // It does not wait for its own report.
    let report = report_of(libc::SIGABRT, || {
        CRASHED_THREAD.store(threads::current_id(), Ordering::Relaxed);
        recurse();
    });
    assert_eq!(report, "");
}

#[test]
fn a_blocked_reporter_is_aborted() {
    // It writes to a full pipe. Had it finished, the signal would be SIGSEGV.
    report_of(libc::SIGABRT, || {
        let (_reader, mut writer) = io::pipe().unwrap();
        let fd = std::os::fd::AsRawFd::as_raw_fd(&writer);
        // SAFETY: only integers are passed, and no object owns standard error.
        let capacity = unsafe {
            libc::dup2(fd, libc::STDERR_FILENO);
            libc::fcntl(fd, libc::F_GETPIPE_SZ)
        };
        writer.write_all(&vec![0; capacity as usize]).unwrap();
        recurse();
    });
}
