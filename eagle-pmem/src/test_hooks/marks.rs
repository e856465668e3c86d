//! Marks: rare states that a test counts, and at which it can kill or delay the process.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use memmap2::MmapRaw;

/// The names of all marks. A mark's number is its index.
pub const MARKS: &[&str] = &[
    // Cold records.
    "request_awaits_fetch",
    "fetch_during_snapshot",
    "fetch_during_freeze",
    "starved_fetch_locks_keys",
    "ready_key_awaits_fetch",
    "blocked_client_awaits_fetch",
    "slice_awaits_fetch",
    "compaction_awaits_fetch",
    "fetch_failed",
    // Long commands.
    "offload_postponed",
    "offloaded_command_runs",
    "sliced_removal_commits",
    "sliced_result_partly_written",
    "copy_continues",
    // Locks, transactions and clients.
    "request_awaits_lock",
    "lock_waiter_woken",
    "shard_prepared",
    "script_restarted",
    "script_resumed",
    "index_flush_marked",
    "index_flush_committed",
    "blocked_client_served_remotely",
    "blocked_client_locks_keys",
    "blocked_client_redirected",
    "ready_key_deferred",
    "connection_moved",
    "client_evicted",
    // Compaction, checkpoints and snapshots.
    "compaction_started",
    "compaction_while_pinned",
    "flush_while_pinned",
    "pool_growth_failed",
    "pools_repaired",
    "checkpoint_written",
    "checkpoint_installed",
    "checkpoint_dropped",
    "indexes_saved",
    "snapshot_encoding",
    "snapshot_written",
    "snapshot_renamed",
    // The start.
    "stage_recovered",
    "pools_opened",
    "transactions_resolved",
    "transaction_rolled_back",
    "shard_loaded",
    "checkpoint_loaded",
    "indexes_loading",
    "reshard_pools_written",
    "reshard_pool_renamed",
    // Replication and failover.
    "partial_resync",
    "backlog_spilled",
    "spill_read",
    "in_sync_replica_timed_out",
    "full_sync_received",
    "full_sync_loading",
    "full_sync_loaded",
    "rewind_loaded",
    "spool_continued",
    "replica_promoted",
    "failover_demotes",
    "handover_paused",
    "raft_snapshot_received",
    // Migration.
    "migration_frozen",
    "command_awaits_frozen_slot",
    "migration_released",
    "migration_failed",
    "migrated_keys_on_both_nodes",
    // Backup.
    "backup_segment_sealed",
    "backup_object_uploaded",
    "backup_timeline_resumed",
    "backup_timeline_promoted",
    "backup_restored",
];

/// Counts a mark of [`MARKS`], and performs its action. An optional condition follows the name. It
/// is evaluated only if the process has a [`MarkFile`].
#[macro_export]
macro_rules! reached {
    ($name:literal $(, $condition:expr)? $(,)?) => {{
        const MARK: usize = $crate::test_hooks::mark_index($name);
        if let Some(file) = $crate::test_hooks::active_mark_file() $(&& $condition)? {
            file.reach(MARK);
        }
    }};
}

/// The number of a mark.
///
/// # Panics
/// If no mark has that name. In a constant, that is a compile error.
#[must_use]
pub const fn mark_index(name: &str) -> usize {
    let mut index = 0;
    while !MARKS[index].eq_ignore_ascii_case(name) {
        index += 1;
        assert!(index < MARKS.len(), "no mark has this name");
    }
    index
}

/// What a process does the next time that it reaches a mark. It does so only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkAction {
    /// It only counts.
    None,
    /// It kills itself with `SIGKILL`.
    Kill,
    /// The thread sleeps this long, and at least a millisecond.
    Sleep(Duration),
}

impl MarkAction {
    const SLEEP_US_MIN: u64 = 1000;

    fn encode(self) -> u64 {
        match self {
            Self::None => 0,
            Self::Kill => 1,
            Self::Sleep(time) => (time.as_micros() as u64).max(Self::SLEEP_US_MIN),
        }
    }

    fn decode(word: u64) -> Self {
        match word {
            1 => Self::Kill,
            Self::SLEEP_US_MIN.. => Self::Sleep(Duration::from_micros(word)),
            _ => Self::None,
        }
    }
}

/// The state of a mark. The file has one for each of [`MARKS`], in that order.
#[repr(C)]
struct MarkSlot {
    count: AtomicU64,
    action: AtomicU64,
}

const FILE_BYTES: usize = MARKS.len() * size_of::<MarkSlot>();

/// The counts and actions of all marks, in a file that the test and its servers map. So the counts
/// survive a kill. Its methods take the number of a mark, and panic if there is no such mark.
#[derive(Debug)]
pub struct MarkFile(MmapRaw);

impl MarkFile {
    /// Creates the file, with counts of zero and no actions.
    ///
    /// # Errors
    /// It cannot be written or mapped.
    pub fn create(path: &Path) -> io::Result<Self> {
        fs::write(path, [0; FILE_BYTES])?;
        Self::open(path)
    }

    fn open(path: &Path) -> io::Result<Self> {
        let mapping = MmapRaw::map_raw(&File::options().read(true).write(true).open(path)?)?;
        if mapping.len() != FILE_BYTES {
            return Err(io::Error::other(format!("the file must have {FILE_BYTES} bytes")));
        }
        Ok(Self(mapping))
    }

    /// How often the mark was reached.
    #[must_use]
    pub fn count(&self, mark: usize) -> u64 {
        self.slot(mark).count.load(Ordering::SeqCst)
    }

    /// Sets the action of a mark. Returns the previous one, unless a process has taken it.
    pub fn set_action(&self, mark: usize, action: MarkAction) -> MarkAction {
        MarkAction::decode(self.slot(mark).action.swap(action.encode(), Ordering::SeqCst))
    }

    /// The action that no process has taken yet.
    #[must_use]
    pub fn action(&self, mark: usize) -> MarkAction {
        MarkAction::decode(self.slot(mark).action.load(Ordering::SeqCst))
    }

    /// The work of [`reached!`](crate::reached).
    #[doc(hidden)]
    #[cold]
    pub fn reach(&self, mark: usize) {
        self.slot(mark).count.fetch_add(1, Ordering::SeqCst);
        match self.set_action(mark, MarkAction::None) {
            MarkAction::None => {}
            MarkAction::Kill => {
                // SAFETY: the call takes no pointers.
                unsafe { libc::raise(libc::SIGKILL) };
            }
            MarkAction::Sleep(time) => thread::sleep(time),
        }
    }

    fn slot(&self, mark: usize) -> &MarkSlot {
        // SAFETY: the mapping is page-aligned, has `FILE_BYTES`, and lives as long as `self`. All
        // processes change it only with atomic operations.
        let slots = unsafe { &*self.0.as_mut_ptr().cast::<[MarkSlot; MARKS.len()]>() };
        &slots[mark]
    }
}

static ACTIVE_FILE: OnceLock<MarkFile> = OnceLock::new();

/// Makes this process count its marks in a file.
pub(super) fn activate(path: &Path) -> io::Result<()> {
    let file = MarkFile::open(path)?;
    ACTIVE_FILE.get_or_init(|| file);
    Ok(())
}

/// The file in which this process counts its marks.
#[inline(always)]
#[must_use]
pub fn active_mark_file() -> Option<&'static MarkFile> {
    if cfg!(debug_assertions) { ACTIVE_FILE.get() } else { None }
}
