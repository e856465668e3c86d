//! The durability state of a log's backing store (a file or persistent memory): which commits are
//! written, how far it is synced, and when freed extents may be reused.
//!
//! A *commit* closes the changes since the previous one as a batch, to be persisted. An *extent* is
//! the log's unit of allocation, and its *sequence* is the number that it gets each time it is
//! opened.
//!
//! The backing store lags behind memory in two steps. A commit is *written* when the kernel has its
//! bytes, which then survive a process crash, and *synced* when they survive a power loss. A sync
//! covers what was written when it started.
//!
//! A freed extent may be reused only when no recovery can need its contents:
//!
//! ```text
//!  freed ─▶ the superseding records are written ─▶ its memory is released ─▶ that is synced
//!         ─▶ its header is written as invalid ─▶ that is synced ─▶ reusable
//! ```
//!
//! A few extents stay resident instead, for the records that will be appended there, because
//! faulting memory in again costs more than copying the live records of a half-dead extent.
//!
//! Before the first sync, a power loss may restore a state in which its records are the newest for
//! their keys. Before the second, its old header may be read with new records after it. (On
//! persistent memory, steps that need not wait complete at once.)
//!
//! Its header also stays valid until all transactions before the free are *stable* (durable on all
//! shards), because a recovery may need the records that they superseded.
//!
//! # Runs
//!
//! A *run* is several adjacent extents under one header; all but the first are its *body*. The
//! records of a run overwrite the header positions of its body extents. If they reached the disk
//! without the run's own header, those extents would show no trace of their last use, and their
//! older records might be mistaken for live ones. So with a file, everything except those pages is
//! written and synced first, and only then are they written. Until then, the log does not commit
//! beyond the position at which the run was opened.
//!
//! The same reasoning applies to any log-structured store that reuses its segments.

mod freed;

use self::freed::FreedExtents;
use crate::extent::ExtentId;
use crate::log::{PinnedBytes, SequenceMark};
use crate::offset::LogPosition;
use std::collections::VecDeque;
use std::ops::Range;

/// How far the backing store is durable, in terms of extents. Every extent with a sequence below
/// `next_sequence` is fully durable, except the open ones, which are durable up to a byte count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncPoint {
    /// The sequence that the next extent would get.
    pub next_sequence: u64,
    /// The open extents for appends and for compaction: their sequence (0 for none) and record
    /// bytes.
    pub open_extents: [(u64, u64); 2],
}

/// The stored size of [`SyncPoint`]: three 8-byte sequences and two 4-byte lengths.
pub(crate) const SYNC_POINT_BYTES: usize = 32;

impl SyncPoint {
    /// Whether the extent with this sequence is fully durable.
    #[inline]
    pub fn covers(&self, sequence: u64) -> bool {
        sequence < self.next_sequence && self.open_extents.iter().all(|(open, _)| *open != sequence)
    }

    /// The record bytes known to be durable in the extent with this sequence; `None` for all.
    pub(crate) fn durable_bytes_of(&self, sequence: u64) -> Option<u64> {
        match self.open_extents.iter().find(|(open, _)| *open == sequence) {
            Some((_, bytes)) => Some(*bytes),
            None if sequence < self.next_sequence => None,
            None => Some(0),
        }
    }

    /// The compact form for an extent header: the first extent that is not fully durable is the
    /// open one for appends.
    pub(crate) fn durable_before(&self) -> u64 {
        if self.open_extents[0].0 == 0 { self.next_sequence } else { self.open_extents[0].0 }
    }

    /// The open compaction extent, if it is older than that one.
    pub(crate) fn durable_except(&self) -> u64 {
        if self.open_extents[1].0 < self.durable_before() { self.open_extents[1].0 } else { 0 }
    }

    pub(crate) fn to_bytes(self) -> [u8; SYNC_POINT_BYTES] {
        let mut bytes = [0; SYNC_POINT_BYTES];
        bytes[..8].copy_from_slice(&self.next_sequence.to_le_bytes());
        for (at, (sequence, len)) in [8, 20].into_iter().zip(self.open_extents) {
            bytes[at..at + 8].copy_from_slice(&sequence.to_le_bytes());
            let len = u32::try_from(len).unwrap_or(u32::MAX);
            bytes[at + 8..at + 12].copy_from_slice(&len.to_le_bytes());
        }
        bytes
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; SYNC_POINT_BYTES] = bytes.try_into().ok()?;
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let open_extents = [8, 20].map(|at| (u64_at(at), u64::from(u32_at(at + 8))));
        Some(Self { next_sequence: u64_at(0), open_extents })
    }
}

/// Describes what a sync covers. It is taken when the sync starts, and handed back when it
/// completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncTicket {
    number: u64,
    pub(crate) synced: SyncPoint,
    position: LogPosition,
}

impl SyncTicket {
    /// Every change up to here is covered.
    pub const fn position(&self) -> LogPosition {
        self.position
    }
}

/// The write and sync state of a log's backing store.
#[derive(Debug, Default)]
pub(crate) struct LogSyncState {
    /// The state once the latest commit is written.
    committed: SyncPoint,
    /// The state once the current write finishes, if later commits have started since.
    writing: Option<SyncPoint>,
    /// The state that a sync would make durable if it started now.
    written: SyncPoint,
    written_to: LogPosition,
    /// The durable state.
    pub(crate) synced: SyncPoint,
    pub(crate) synced_to: LogPosition,
    /// The number of syncs started.
    syncs_started: u64,
    /// Whether the log has appended a *sync marker* (a record with the durable state) since the
    /// durable state last changed.
    pub(crate) is_sync_marker_current: bool,
    /// The position that the last sync marker declares durable.
    pub(crate) recorded_to: LogPosition,
    /// The end of the first marker that declares those records durable.
    pub(crate) marker_end: LogPosition,
    /// Extents of which pages are being written again, and the position of that write.
    pub(crate) rewrites: Vec<(LogPosition, PinnedBytes)>,
    /// Runs whose headers are not synced yet, oldest first.
    unsynced_runs: VecDeque<UnsyncedRun>,
    /// Body extents of runs with synced headers, whose first pages are still to be written.
    pub(crate) run_bodies_to_write: Vec<u32>,
    /// Freed extents that are not reusable yet.
    pub(crate) freed_extents: FreedExtents,
    /// Bytes of dead records in extents that are not fully synced, and so cannot be compacted yet.
    pub(crate) dead_bytes_unsynced: u64,
    /// Bytes of dead records in synced extents that cannot be compacted until transactions are
    /// stable.
    pub(crate) dead_bytes_unstable: u64,
    /// Extents that recovery found without a *seal* (end record). They are sealed once the dropped
    /// data is durably gone.
    pub(crate) extents_to_seal: Vec<ExtentId>,
    /// The one among them that ends early because another shard lacks something.
    pub(crate) extent_to_truncate: Option<ExtentId>,
    /// Extents that recovery found without a header. They get an invalid one at the same time.
    pub(crate) headers_to_invalidate: Vec<ExtentId>,
    /// Whether the *sequence mark* (the high-water mark of sequences, for the next recovery) must
    /// also be written at that time.
    pub(crate) needs_sequence_mark: bool,
    /// The progress of writing the sequence mark.
    pub(crate) sequence_mark: SequenceMark,
    /// Whether recovery has nothing left to write.
    pub(crate) is_recovered: bool,
}

/// A run whose header is not known to be synced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnsyncedRun {
    /// Its first extent.
    pub(crate) head: u32,
    /// The number of its extents.
    pub(crate) run_len: u32,
    /// No commit goes beyond this position until the header is synced.
    position: LogPosition,
    /// The number of syncs that had started when the header was written.
    syncs_before_header: Option<u64>,
}

impl LogSyncState {
    /// Records that the log reaches `state` once the commit that starts now is written. While a
    /// run's header is unsynced, the state does not advance.
    pub(crate) fn begin_commit(&mut self, state: SyncPoint) {
        if self.unsynced_runs.is_empty() {
            self.committed = state;
        }
    }

    /// Starts a write of the commits so far, excluding any that start later.
    pub(crate) fn begin_write(&mut self) {
        self.writing = Some(self.committed);
    }

    /// Whether pages of runs are being withheld from commits, or are due in the next one.
    pub(crate) fn has_unwritten_run_bodies(&self) -> bool {
        !self.unsynced_runs.is_empty() || !self.run_bodies_to_write.is_empty()
    }

    /// Registers a new run whose header must be synced first. `position` is beyond every commit
    /// started so far.
    pub(crate) fn open_run(&mut self, head: u32, run_len: u32, position: LogPosition) {
        self.unsynced_runs.push_back(UnsyncedRun {
            head,
            run_len,
            position,
            syncs_before_header: None,
        });
    }

    /// Shortens the run that was opened last, possibly to a single extent.
    pub(crate) fn shorten_run(&mut self, head: u32, run_len: u32) {
        if let Some(last) = self.unsynced_runs.pop_back_if(|last| last.head == head)
            && run_len > 1
        {
            self.unsynced_runs.push_back(UnsyncedRun { run_len, ..last });
        }
    }

    /// The position that a commit starting now may reach, given the log's `position`.
    #[inline]
    pub(crate) fn next_commit_position(&self, position: LogPosition) -> LogPosition {
        self.unsynced_runs.front().map_or(position, |run| run.position)
    }

    /// The runs whose headers are not synced.
    pub(crate) fn unsynced_runs(&self) -> impl Iterator<Item = &UnsyncedRun> {
        self.unsynced_runs.iter()
    }

    /// Whether a run's header is written and is waiting for a sync to start.
    pub(crate) fn needs_header_sync(&self) -> bool {
        self.unsynced_runs
            .front()
            .is_some_and(|run| run.syncs_before_header == Some(self.syncs_started))
    }

    /// Records that the commit up to `position` is written.
    pub(crate) fn written(&mut self, position: LogPosition) {
        self.written = self.writing.take().unwrap_or(self.committed);
        self.written_to = position;
        for run in self
            .unsynced_runs
            .iter_mut()
            .filter(|run| run.syncs_before_header.is_none() && run.position <= position)
        {
            run.syncs_before_header = Some(self.syncs_started);
        }
        self.freed_extents.on_written(position, self.syncs_started);
    }

    pub(crate) fn begin_sync(&mut self) -> SyncTicket {
        self.syncs_started += 1;
        SyncTicket { number: self.syncs_started, synced: self.written, position: self.written_to }
    }

    /// Records that a sync has completed. Returns the extents that are reusable now.
    pub(crate) fn end_sync(&mut self, ticket: SyncTicket) -> Vec<u32> {
        if ticket.synced != self.synced {
            self.synced = ticket.synced;
            self.is_sync_marker_current = false;
        }
        self.synced_to = self.synced_to.max(ticket.position);
        while self.unsynced_runs.front().is_some_and(|run_len| {
            run_len.syncs_before_header.is_some_and(|number| number < ticket.number)
        }) {
            let UnsyncedRun { head, run_len, .. } =
                self.unsynced_runs.pop_front().expect("there is one");
            self.run_bodies_to_write.extend(head + 1..head + run_len);
        }
        self.freed_extents.on_synced(ticket.number)
    }

    /// The next range of freed memory to release: an extent and at most `bytes_max` of it.
    pub(crate) fn next_to_release(
        &mut self,
        extent_bytes: u64,
        bytes_max: u64,
    ) -> Option<(u32, Range<u64>)> {
        self.freed_extents.next_to_release(extent_bytes, bytes_max, self.syncs_started)
    }

    /// Keeps the next extent resident instead of releasing it.
    pub(crate) fn keep_next_resident(&mut self) {
        self.freed_extents.keep_next_resident(self.syncs_started);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::FirstDeath;

    const EXTENT: u64 = 64 << 10;
    const DEATH: FirstDeath = FirstDeath { any: 3, unfiltered: 3, filter_generation: 0 };

    fn release_all(sync: &mut LogSyncState) {
        while sync.next_to_release(EXTENT, EXTENT / 4).is_some() {}
    }

    #[test]
    fn a_freed_extent_is_clean_after_two_syncs_and_not_before() {
        // The superseding records are written and synced, then the header is zeroed, written and
        // synced. Each sync must start after its write.
        let at = LogPosition::from_raw;
        let mut sync = LogSyncState::default();
        sync.freed_extents.enqueue(7, None, DEATH, at(10));
        sync.written(at(9));
        assert!(sync.next_to_release(EXTENT, EXTENT).is_none(), "its successor is not written");
        let early = sync.begin_sync();
        sync.written(at(10));
        release_all(&mut sync);
        assert!(sync.end_sync(early).is_empty());
        assert!(!sync.freed_extents.has_headers_to_invalidate(), "that sync began too early");
        let first = sync.begin_sync();
        assert!(sync.end_sync(first).is_empty());
        assert_eq!(sync.freed_extents.invalidate(|| at(20)), [(7, false)]);
        let early = sync.begin_sync();
        sync.written(at(20));
        assert!(sync.end_sync(early).is_empty());
        assert_eq!(sync.freed_extents.first_deaths().next(), Some(DEATH));
        let second = sync.begin_sync();
        assert_eq!(sync.end_sync(second), [7]);
        assert_eq!(sync.freed_extents.first_deaths().next(), None);
        assert!(!sync.freed_extents.wants_sync());
    }

    #[test]
    fn a_run_becomes_clean_at_once_even_if_released_late() {
        // The head is durably invalid before the body's memory is even released. The body still
        // gets its header, and only then is the head free.
        let mut sync = LogSyncState::default();
        let mut position = 10;
        sync.freed_extents.enqueue(7, None, DEATH, LogPosition::from_raw(1));
        sync.freed_extents.enqueue(8, Some(7), DEATH, LogPosition::from_raw(1));
        let mut clean = Vec::new();
        for round in 0..12 {
            sync.written(LogPosition::from_raw(position));
            if round == 0 || round == 6 {
                sync.next_to_release(EXTENT, EXTENT);
            }
            let ticket = sync.begin_sync();
            clean.extend(sync.end_sync(ticket));
            assert!(clean.is_empty() || round > 6, "round {round}");
            position += 10;
            let due = sync.freed_extents.invalidate(|| LogPosition::from_raw(position));
            assert!(due.iter().all(|(index, is_body)| *is_body == (*index == 8)));
        }
        clean.sort_unstable();
        assert_eq!(clean, [7, 8]);
        assert_eq!(sync.freed_extents.first_deaths().next(), None);
    }

    #[test]
    fn a_sync_point_round_trips() {
        // All numbers round-trip, and other lengths are rejected.
        let synced =
            SyncPoint { next_sequence: 1 << 50, open_extents: [(1 << 49, 77), (3, 1 << 20)] };
        assert_eq!(SyncPoint::parse(&synced.to_bytes()), Some(synced));
        assert_eq!(SyncPoint::parse(&[0; 31]), None);
        assert!(synced.covers(4) && !synced.covers(3) && !synced.covers(1 << 50));
        assert_eq!(
            (
                synced.durable_bytes_of(3),
                synced.durable_bytes_of(5),
                synced.durable_bytes_of(1 << 51)
            ),
            (Some(1 << 20), None, Some(0))
        );
        assert_eq!((synced.durable_before(), synced.durable_except()), (1 << 49, 3));
    }
}
