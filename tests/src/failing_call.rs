//! One system call that fails, for server processes that preload `failing_call.c`.
//!
//! A call is named by a verb and a path within one folder, such as `stat data/shard-01.stage`.
//! The operations of io_uring count too, and so do new threads and sockets, and the reads and
//! writes of connections to the port in `FAILING_CALL_PORT`.

use std::{
    collections::BTreeMap, fmt, fs, os::unix::fs::FileExt as _, path::Path, process::Command,
    sync::LazyLock,
};

use tempfile::NamedTempFile;

use crate::clock::build_library;

static LIBRARY: LazyLock<(String, String)> = LazyLock::new(|| build_library("failing_call"));

/// The offsets in the library's `plan`, and its size.
const IS_ARMED: u64 = 0;
const COUNTDOWN: u64 = 4;
const KILLS: u64 = 8;
const HAS_FIRED: u64 = 12;
const TARGET: u64 = 20;
const CALLS: usize = 256;
const PLAN_BYTES: u64 = CALLS as u64 + (1 << 20);

/// A crash before any other call leaves the same files as one before the next of these.
const CHANGING_VERBS: [&str; 6] = ["write", "rename", "remove", "link", "truncate", "sync"];
/// More writes to one file are a loop, of which only some iterations are tried.
const WRITES_MAX: u32 = 6;

/// The failure of one call.
#[derive(Clone, Debug)]
pub struct CallFault {
    /// Its name. A `*` at the end matches any rest.
    pub call: String,
    /// Which of the calls with that name, from 1.
    pub nth: u32,
    /// The process is killed instead.
    pub kills: bool,
}

impl fmt::Display for CallFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", if self.kills { "kill at" } else { "fail" }, self.call, self.nth)
    }
}

/// The state that a test shares with its processes.
#[derive(Debug)]
pub struct CallPlan(NamedTempFile);

impl CallPlan {
    /// A plan that is not armed. Without a fault it only records calls.
    #[must_use]
    pub fn new(fault: Option<&CallFault>) -> Self {
        let plan = Self(NamedTempFile::new().expect("a temporary file"));
        plan.0.as_file().set_len(PLAN_BYTES).expect("a writable file");
        fault.inspect(|fault| plan.set_fault(fault));
        plan
    }

    fn set_fault(&self, fault: &CallFault) {
        self.write(COUNTDOWN, &fault.nth.to_ne_bytes());
        self.write(KILLS, &[fault.kills.into()]);
        self.write(TARGET, &[fault.call.as_bytes(), &[0]].concat());
    }

    /// The name for `LD_PRELOAD`, for a process that preloads other libraries too.
    #[must_use]
    pub fn library() -> &'static str {
        &LIBRARY.1
    }

    /// The other variables of a process whose files are in `folder`.
    #[must_use]
    pub fn variables(&self, folder: &Path) -> Vec<(&'static str, String)> {
        let paths = [("FAILING_CALL_PLAN", self.0.path()), ("FAILING_CALL_FOLDER", folder)];
        paths.map(|(name, path)| (name, path.display().to_string())).into()
    }

    /// Replaces the fault, and counts calls from now on.
    pub fn arm(&self, fault: &CallFault) {
        self.disarm();
        self.set_fault(fault);
        self.write(IS_ARMED, &[1]);
    }

    /// Stops counting calls.
    pub fn disarm(&self) {
        self.write(IS_ARMED, &[0]);
    }

    /// Applies it to a process, whose files are in `folder`.
    pub fn apply(&self, command: &mut Command, folder: &Path) {
        command.envs([("LD_LIBRARY_PATH", &LIBRARY.0), ("LD_PRELOAD", &LIBRARY.1)]);
        command.envs(self.variables(folder));
    }

    /// Counts the calls that are made during `operation`.
    pub fn armed<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.write(IS_ARMED, &[1]);
        let result = operation();
        self.disarm();
        result
    }

    /// Whether the fault has occurred.
    #[must_use]
    pub fn has_fired(&self) -> bool {
        let mut word = [0; 4];
        self.0.as_file().read_exact_at(&mut word, HAS_FIRED).expect("a readable file");
        word != [0; 4]
    }

    /// The possible faults of the calls that were counted.
    #[must_use]
    pub fn faults(&self) -> Vec<CallFault> {
        let bytes = fs::read(self.0.path()).expect("a readable file");
        let (mut counts, mut faults) = (BTreeMap::<_, u32>::new(), Vec::new());
        for call in bytes[CALLS..].split(|byte| *byte == 0).take_while(|call| !call.is_empty()) {
            let nth = *counts.entry(call).and_modify(|count| *count += 1).or_insert(1);
            let call = String::from_utf8_lossy(call).into_owned();
            if CHANGING_VERBS.iter().any(|verb| call.starts_with(verb)) {
                faults.push(CallFault { call: call.clone(), nth, kills: true });
            }
            faults.push(CallFault { call, nth, kills: false });
        }
        faults.retain(|fault| {
            !fault.call.starts_with("write")
                || fault.nth <= WRITES_MAX
                || fault.nth.is_power_of_two()
        });
        faults
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        self.0.as_file().write_all_at(bytes, offset).expect("a writable file");
    }
}
