//! Runs unmodified third-party applications and libraries against a node with two shards.
//!
//! Each program in `tests/programs/` uses one of them and checks that no message, job or
//! invalidation is lost. `deploy/test.sh` installs the packages.

use std::{
    env,
    ffi::OsString,
    path::Path,
    process::{Command, Output},
};

use eagle_tests::process::Process;

/// A program that runs longer is waiting for something that was lost. It is killed with its child
/// processes, and its output is shown.
const SECONDS_MAX: &str = "120";

/// The value of a variable that `deploy/test.sh` sets.
fn installed(variable: &str) -> OsString {
    env::var_os(variable).unwrap_or_else(|| {
        panic!("{variable} is not set: deploy/test.sh installs the applications and sets it")
    })
}

/// Runs a program with the port of a new node.
fn run(name: &str) {
    run_with(name, &[]);
}

/// Like `run`, with extra arguments for the node.
fn run_with(name: &str, arguments: &[&str]) {
    let node = Process::eagledb(arguments);
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", SECONDS_MAX]);
    if name.ends_with(".py") {
        command.arg(installed("EAGLE_PYTHON")).arg("-u");
    } else {
        command.env("NODE_PATH", installed("EAGLE_NODE_MODULES")).arg("node");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name);
    command.arg(script).arg(node.port().to_string());
    let Output { status, stdout, stderr } = command.output().expect("timeout, of coreutils");
    let said = [stdout, stderr].concat();
    let said = String::from_utf8_lossy(&said);
    let is_missing = ["ModuleNotFoundError", "Cannot find module"].iter().any(|e| said.contains(e));
    assert!(!is_missing, "a package is missing, deploy/test.sh installs it:\n{said}");
    assert!(status.success(), "{name}, {SECONDS_MAX} s at most: {status}\n{said}");
}

/// `deploy/test.sh applications` selects tests by module name.
mod programs {
    use super::{run, run_with};

    #[test]
    fn socket_io() {
        // Two server processes deliver all messages, in order, to each other's clients.
        run("socket_io.js");
    }

    #[test]
    fn bullmq() {
        // Each job runs once: immediate, delayed, prioritized, retried, or in a flow.
        run("bullmq.js");
    }

    #[test]
    fn bullmq_on_one_shard() {
        // The same when its scripts lock only the shard of its keys. Flows need a common tag.
        run_with("bullmq.js", &["--together", "bull:", "--script-keys-share-tag", "yes"]);
    }

    #[test]
    fn node_redis_cache() {
        // The client-side cache answers reads, and never keeps a value that another client changed.
        run("cache.js");
    }

    #[test]
    fn redlock() {
        // Only one client at a time holds a lock on several resources.
        run("redlock.js");
    }

    #[test]
    fn ioredis_transactions() {
        // Clients move money between accounts under WATCH and MULTI, and none is lost.
        run("transactions.js");
    }

    #[test]
    fn celery() {
        // Tasks, retries, a countdown and a chord give their results. Each task is an event.
        run("celery_tasks.py");
    }

    #[test]
    fn rq() {
        // Each job runs: immediate, delayed, dependent or retried.
        run("rq_jobs.py");
    }

    #[test]
    fn redis_py_cache() {
        // The client-side cache answers reads, and never keeps a value that another client changed.
        run("cache.py");
    }

    #[test]
    fn redis_py_lock() {
        // Only one client at a time holds a lock.
        run("lock.py");
    }

    #[test]
    fn rate_limiter() {
        // A script admits exactly as many requests as its sliding window allows, across all
        // clients.
        run("rate_limiter.py");
    }
}
