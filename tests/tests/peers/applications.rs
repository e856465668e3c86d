//! Runs unmodified third-party applications and libraries against a node with two shards.
//!
//! Each program in `tests/programs/` uses one of them and checks that no message, job or
//! invalidation is lost. `deploy/test.sh --all` installs the packages.

use std::{
    env,
    path::Path,
    process::{Command, Output},
};

use eagle_tests::{oracles, process::ServerProcess};

/// A program that runs longer is waiting for something that was lost, however busy the machine is.
/// It is killed with its child processes, and its output is shown, before the test runner gives up.
const SECONDS_MAX: &str = "900";

/// Runs a program with the port of a new node.
fn run(name: &str) {
    run_with(name, &[]);
}

/// Like `run`, with extra arguments for the node.
fn run_with(name: &str, arguments: &[&str]) {
    let node = ServerProcess::eagledb(arguments);
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", SECONDS_MAX]);
    if name.ends_with(".py") {
        command.arg(oracles::installed_path("EAGLE_PYTHON")).arg("-u");
    } else {
        command.env("NODE_PATH", oracles::installed_path("EAGLE_NODE_MODULES")).arg("node");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name);
    command.arg(script).arg(node.port().to_string());
    let Output { status, stdout, stderr } = command.output().expect("timeout, of coreutils");
    let output = [stdout, stderr].concat();
    let output = String::from_utf8_lossy(&output);
    let is_missing =
        ["ModuleNotFoundError", "Cannot find module"].iter().any(|e| output.contains(e));
    assert!(!is_missing, "a package is missing, deploy/test.sh --all installs it:\n{output}");
    assert!(status.success(), "{name}, {SECONDS_MAX} s at most: {status}\n{output}");
}

/// `deploy/test.sh --all applications` selects tests by module name.
mod programs {
    use super::{run, run_with};

    #[test]
    #[ignore = "needs Node.js"]
    fn socket_io_delivers_all_messages() {
        // Two server processes deliver all messages, in order, to each other's clients.
        run("socket_io.js");
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn bullmq_runs_each_job_once() {
        // Each job runs once: immediate, delayed, prioritized, retried, or in a flow. None is lost
        // beside slow scripts.
        run("bullmq.js");
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn bullmq_works_on_one_shard() {
        // The same when its scripts lock only the shard of its keys. Flows need a common tag.
        run_with("bullmq.js", &["--together", "bull:", "--script-keys-share-tag", "yes"]);
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn node_redis_cache_is_invalidated() {
        // The client-side cache answers reads, and never keeps a value that another client changed.
        run("cache.js");
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn node_redis_searches_thousands_of_documents() {
        // It reads all of them by pages and by a cursor, and parses the other replies of search.
        run_with("search.js", &["--search-timeout", "0"]);
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn redis_om_finds_all_entities() {
        // It reads pages until one is short, from hashes and from JSON documents.
        run_with("redis_om.js", &["--search-timeout", "0"]);
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn redlock_grants_exclusive_locks() {
        // Only one client at a time holds a lock on several resources.
        run("redlock.js");
    }

    #[test]
    #[ignore = "needs Node.js"]
    fn ioredis_transactions_lose_nothing() {
        // Clients move money between accounts under WATCH and MULTI, and none is lost.
        run("transactions.js");
    }

    #[test]
    #[ignore = "needs Python"]
    fn celery_tasks_return_their_results() {
        // Tasks, retries, a countdown and a chord give their results. Each task is an event.
        run("celery_tasks.py");
    }

    #[test]
    #[ignore = "needs Python"]
    fn rq_runs_each_job() {
        // Each job runs: immediate, delayed, dependent or retried.
        run("rq_jobs.py");
    }

    #[test]
    #[ignore = "needs Python"]
    fn redis_py_cache_is_invalidated() {
        // The client-side cache answers reads, and never keeps a value that another client changed.
        run("cache.py");
    }

    #[test]
    #[ignore = "needs Python"]
    fn redis_py_lock_is_exclusive() {
        // Only one client at a time holds a lock.
        run("lock.py");
    }

    #[test]
    #[ignore = "needs Python"]
    fn a_rate_limiter_script_is_exact() {
        // A script admits exactly as many requests as its sliding window allows, across all
        // clients.
        run("rate_limiter.py");
    }
}
