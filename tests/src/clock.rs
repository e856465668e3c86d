//! A clock for server processes that the test controls: EagleDB, Redis and Valkey alike.
//!
//! The servers preload `clock.c`, which reads the time from a file that [`TestClock`] writes.
//!
//! | clock             | decides                                    | under a [`TestClock`]    |
//! | ----------------- | ------------------------------------------ | ------------------------ |
//! | `CLOCK_REALTIME`  | expiry, stream ids, Redis' client timeouts | stopped, can be advanced |
//! | `CLOCK_BOOTTIME`  | EagleDB's timeouts, ticks and idle times   | runs, can be advanced    |
//! | `CLOCK_MONOTONIC` | `Instant`, sleeps, Redis' ticks            | unchanged                |
//!
//! The last cannot be changed, because threads pass its values to the kernel as deadlines.

use std::{
    env, fs,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
    process::Command,
    sync::{Arc, LazyLock, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tempfile::NamedTempFile;

/// The size of a `struct counter` of `clock.c`: two slots, the version and padding.
const COUNTER_LEN: u64 = 24;
const SLOT_LEN: u64 = 8;

/// The counters, in their order in the file.
const WALL: usize = 0;
const BOOT_OFFSET: usize = 1;
const BOOT_STOPPED_AT: usize = 2;
/// If not 0, `WALL` is added to the real time.
const IS_WALL_OFFSET: usize = 3;
const COUNTERS: usize = 4;

const SECONDS_PER_HOUR: u64 = 3600;

/// The directory and the name of the library. `LD_PRELOAD` cannot hold a path with spaces.
static LIBRARY: LazyLock<(String, String)> = LazyLock::new(|| build_library("clock"));

/// The clock of all servers that were started with its [`variables`](Self::variables). Clones
/// share the time.
#[derive(Clone, Debug)]
pub struct TestClock {
    file: Arc<NamedTempFile>,
    counters: Arc<Mutex<[Counter; COUNTERS]>>,
}

#[derive(Debug, Default)]
struct Counter {
    ns: u64,
    version: u8,
}

impl TestClock {
    /// A wall clock that is stopped at a full hour, one to two hours from now. If it were behind
    /// the kernel's, jemalloc's background threads would spin on deadlines that have passed.
    #[must_use]
    pub fn new() -> Self {
        let file = NamedTempFile::new().expect("a temporary file");
        file.as_file().set_len(COUNTERS as u64 * COUNTER_LEN).expect("a writable file");
        let clock = Self { file: Arc::new(file), counters: Arc::default() };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        let start = (now + SECONDS_PER_HOUR).next_multiple_of(SECONDS_PER_HOUR);
        clock.advance(Duration::from_secs(start));
        clock
    }

    /// A clock that also slows EagleDB's monotonic time to a small step per read, so that retries
    /// become due, but no periodic task. The server needs `spin-us 0`, because spinning reads it.
    #[must_use]
    pub fn frozen() -> Self {
        let clock = Self::new();
        clock.add(BOOT_STOPPED_AT, Duration::from_secs(SECONDS_PER_HOUR));
        clock
    }

    /// A wall clock that runs, ahead of the real one by what [`Self::set_skew`] says.
    #[must_use]
    pub fn running() -> Self {
        let clock = Self::new();
        clock.add(IS_WALL_OFFSET, Duration::from_nanos(1));
        clock.set_skew(Duration::ZERO);
        clock
    }

    /// Steps a running clock, so that it is this far ahead of the real one.
    pub fn set_skew(&self, skew: Duration) {
        self.counters.lock().expect("no writer has panicked")[WALL].ns = 0;
        self.advance(skew);
    }

    /// The name for `LD_PRELOAD`, for a server that preloads other libraries too.
    #[must_use]
    pub fn library() -> &'static str {
        &LIBRARY.1
    }

    /// The environment of a server that uses this clock.
    #[must_use]
    pub fn variables(&self) -> [(&str, &str); 3] {
        let (dir, name) = &*LIBRARY;
        let file = self.file.path().to_str().expect("a UTF-8 path");
        [("LD_LIBRARY_PATH", dir), ("LD_PRELOAD", name), ("TEST_CLOCK_FILE", file)]
    }

    /// The wall clock, in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.counters.lock().expect("no writer has panicked")[WALL].ns / 1_000_000
    }

    /// Advances the wall clock.
    pub fn advance(&self, by: Duration) {
        self.add(WALL, by);
    }

    /// Sets the wall clock back.
    pub fn set_back(&self, by: Duration) {
        self.counters.lock().expect("no writer has panicked")[WALL].ns -= by.as_nanos() as u64;
        self.advance(Duration::ZERO);
    }

    /// Sets the wall clock, in milliseconds since 1970.
    pub fn set(&self, now_ms: u64) {
        self.set_skew(Duration::from_millis(now_ms));
    }

    /// Advances EagleDB's monotonic clock, as if the machine had been suspended. A sleeping core
    /// notices that when it next wakes up.
    pub fn advance_monotonic(&self, by: Duration) {
        self.add(BOOT_OFFSET, by);
    }

    fn add(&self, index: usize, by: Duration) {
        let counter = &mut self.counters.lock().expect("no writer has panicked")[index];
        counter.ns += u64::try_from(by.as_nanos()).expect("less than 500 years");
        counter.version = counter.version.wrapping_add(1);
        let write = |slot: u8, bytes: &[u8]| {
            let offset = index as u64 * COUNTER_LEN + u64::from(slot) * SLOT_LEN;
            self.file.as_file().write_all_at(bytes, offset).expect("a writable file");
        };
        write(counter.version % 2, &counter.ns.to_ne_bytes());
        write(2, &[counter.version]);
    }
}

impl Default for TestClock {
    fn default() -> Self {
        Self::new()
    }
}

/// Compiles `src/{stem}.c` into the directory of the test program, unless an earlier test has.
pub(crate) fn build_library(stem: &str) -> (String, String) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/{stem}.c"));
    let checksum = crc32fast::hash(&fs::read(&source).expect("the source"));
    let name = format!("libtest-{stem}-{checksum:08x}.so");
    let program = env::current_exe().expect("a test knows its file");
    let dir = program.parent().expect("a file is in a directory");
    if !dir.join(&name).exists() {
        // Tests run in parallel, so the library must appear atomically.
        let output = NamedTempFile::new_in(dir).expect("a writable directory").into_temp_path();
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&output).arg(source).arg("-ldl");
        assert!(compiler.status().expect("cc runs").success(), "{stem}.c does not compile");
        fs::set_permissions(&output, fs::Permissions::from_mode(0o755)).expect("our own file");
        output.persist(dir.join(&name)).expect("a writable directory");
    }
    (dir.to_str().expect("a UTF-8 path").to_owned(), name)
}
