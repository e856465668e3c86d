//! A backup with a segment for each second of its past takes no more memory than a new one.
//!
//! The past has two days, or `EAGLE_BACKUP_DAYS`. With 365, the folder needs 31 million hard links.

use std::{
    env,
    fs::{self, File},
    ops::Range,
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use eagle_node::backup::format_time;
use eagle_tests::{process::ServerProcess, wait::TIMEOUT};

use super::{
    fixture::{TestStore, await_upload, backup_info, call, new_dir, next_ms, run, stop},
    transfers::{MemoryBucket, ROOT},
};

const DAY_S: u64 = 86_400;
/// Half of the smallest margin of the memory budget. A list of two days' names takes twice that.
const GROWTH_KIB_MAX: u64 = 24 << 10;

/// A timeline that ended ten minutes ago. Its objects are empty.
#[derive(Clone, Default)]
pub(super) struct PastTimeline {
    start_ms: u64,
    /// The segments that exist.
    sequences: Range<u64>,
}

impl PastTimeline {
    fn new() -> Self {
        let days = env::var("EAGLE_BACKUP_DAYS").map_or(2, |days| days.parse().expect("a number"));
        Self { start_ms: next_ms() - 1000 * (600 + days * DAY_S), sequences: 0..days * DAY_S }
    }

    fn name(&self, sequence: u64, extension: &str) -> String {
        let unix_ms = self.start_ms + 1000 * sequence;
        format!("{}-0000abcd/{sequence:010}-{unix_ms}.{extension}", self.start_ms)
    }

    fn snapshots(&self) -> impl Iterator<Item = String> {
        self.sequences.clone().step_by(DAY_S as usize).map(|sequence| self.name(sequence, "rdb"))
    }

    /// The segments whose names follow this one.
    pub(super) fn segments_after(&self, name: &str) -> impl Iterator<Item = String> {
        let Range { mut start, mut end } = self.sequences;
        while start < end {
            let middle = start.midpoint(end);
            if *self.name(middle, "segment") > *name { end = middle } else { start = middle + 1 }
        }
        (start..self.sequences.end).map(|sequence| self.name(sequence, "segment"))
    }

    /// Only its first segment can be deleted.
    pub(super) fn delete(&mut self, key: &str) {
        self.sequences.start +=
            u64::from(key.ends_with(&self.name(self.sequences.start, "segment")));
    }

    /// The first segment that a retention of one day keeps.
    fn first_kept(&self) -> u64 {
        self.sequences.end - DAY_S
    }

    fn wait_until(&self, what: &str, is_done: impl Fn() -> bool) {
        let deadline = Instant::now() + 3 * TIMEOUT * (self.sequences.end / DAY_S) as u32;
        while !is_done() {
            assert!(Instant::now() < deadline, "{what} never happened");
            thread::sleep(Duration::from_millis(50));
        }
    }
}

fn peak_kib(server: &ServerProcess) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the field");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

/// Gives a new backup its past. An empty server then restores, audits and prunes it.
fn restore_and_prune(
    store: &TestStore,
    past: &PastTimeline,
    add_past: impl FnOnce(),
    is_pruned: impl Fn() -> bool,
) {
    let server = store.start(&new_dir(), "--backup-retention 1d", "ok");
    run(server.address(), "SET a 1");
    await_upload(server.address());
    let young = peak_kib(&server);
    stop(server, "TERM");
    add_past();
    let options = "--backup-retention 1d --restore-if-empty yes";
    let server = store.launch(&new_dir(), options, ServerProcess::spawn_at);
    past.wait_until("the pruning", is_pruned);
    assert_eq!(backup_info(server.address(), "last_error"), "");
    assert_eq!(call(server.address(), "GET a"), "1");
    let old = peak_kib(&server);
    println!("peak with a new backup: {young} KiB, with an old one: {old} KiB");
    assert!(old < young + GROWTH_KIB_MAX);
    stop(server, "TERM");
    let [from, until] = [past.first_kept(), past.sequences.end - 1]
        .map(|sequence| format_time(past.start_ms + 1000 * sequence));
    assert_eq!(store.lines("list", &[])[0], format!("from {from} until {until}"));
}

#[test]
fn an_old_folder_is_restored_audited_and_pruned_in_bounded_memory() {
    // Exactly the last day stays. The objects are hard links, which are quick to make.
    let (store, past) = (TestStore::new(), PastTimeline::new());
    let last_expired = store.folder().join(past.name(past.first_kept() - 1, "segment"));
    let dir = last_expired.parent().unwrap();
    let add_past = || {
        fs::create_dir(dir).unwrap();
        let mut source = dir.to_owned();
        for (nth, name) in past.snapshots().chain(past.segments_after("")).enumerate() {
            if nth % 50_000 == 0 {
                source = store.folder().join(name);
                File::create(&source).unwrap().set_modified(UNIX_EPOCH).unwrap();
            } else {
                fs::hard_link(&source, store.folder().join(name)).unwrap();
            }
        }
    };
    let count = || fs::read_dir(dir).unwrap().count() as u64;
    restore_and_prune(&store, &past, add_past, || !last_expired.exists() && count() <= DAY_S + 1);
}

#[test]
fn an_old_bucket_is_restored_audited_and_pruned_in_bounded_memory() {
    // Exactly the last day stays. The bucket computes the names of the old segments.
    let ((store, bucket), past) = (MemoryBucket::start(Box::new(|_| None)), PastTimeline::new());
    let add_past = || {
        let mut bucket = bucket.lock().unwrap();
        bucket.objects.extend(past.snapshots().map(|name| (format!("{ROOT}{name}"), Vec::new())));
        bucket.past = past.clone();
    };
    let is_pruned = || bucket.lock().unwrap().past.sequences.start >= past.first_kept();
    restore_and_prune(&store, &past, add_past, is_pruned);
}
