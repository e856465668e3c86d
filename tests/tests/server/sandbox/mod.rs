//! The server starts and serves in restricted environments: as an ordinary user, under resource
//! limits, and on kernels that differ from this machine's.

mod boot_id;
mod checkers;
mod fallbacks;
mod idle;
mod memory;
mod memory_budget;
mod read_only;
mod shared_host;

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use eagle_tests::process::eagledb_path;
use tempfile::TempDir;

/// A shell script that runs the server under test with its arguments, in a restricted environment.
pub(crate) struct RestrictedServer {
    dir: TempDir,
}

impl RestrictedServer {
    /// `setup` is shell code that runs first. It may set `prefix` to a command that starts the
    /// server.
    pub(crate) fn new(setup: &str) -> Self {
        let restricted = Self { dir: TempDir::new().expect("a directory") };
        let server = eagledb_path();
        let script = format!("#!/bin/bash\n{setup}\nexec $prefix '{}' \"$@\"\n", server.display());
        // Another process writes it. If a thread of this one forked while the file was open for
        // writing, running it would fail with ETXTBSY.
        let source = restricted.dir.path().join("source");
        fs::write(&source, script).expect("a script");
        fs::set_permissions(&source, fs::Permissions::from_mode(0o755)).expect("its mode");
        let copied = std::process::Command::new("cp").arg(source).arg(restricted.path()).status();
        assert!(copied.expect("cp runs").success());
        restricted
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().join("eagle-node")
    }

    /// The output of a subcommand, and its exit code.
    fn run(&self, arguments: &[&str]) -> (String, Option<i32>) {
        let output = std::process::Command::new(self.path()).args(arguments).output();
        let output = output.expect("the script runs");
        let text = [output.stdout, output.stderr].concat();
        (String::from_utf8_lossy(&text).into_owned(), output.status.code())
    }
}

/// How the report of `doctor` gives a number of shards.
fn doctor_shards(count: impl std::fmt::Display) -> String {
    format!(" {count} shards, ").replace(" 1 shards", " 1 shard")
}
