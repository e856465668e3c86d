//! Verification: bytes from a disk are compared with their checksums before their first use.
//!
//! An *extent* is the log's unit of allocation. It is *unverified* if a checkpoint has spared
//! recovery from reading it, if it was just loaded, or until it has left the page cache.
//!
//! ```text
//!  unverified ── scan ─┬─▶ verified: read in place, without checks
//!                      └─▶ damaged (`damage`), until it is freed
//! ```
//!
//! Records of unverified and damaged extents are verified singly. That uses the slow path of cold
//! data ([`Log::has_cold_data`]), so reads of a verified log have no further branch, and a damaged
//! record fails a fetch like one that the disk cannot deliver (`readable`).
//!
//! Invariant: no read returns a record from the disk whose checksum is wrong.

mod damage;
mod readable;

use super::Log;
use crate::checksum::ExtentSeed;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{RECORD_ALIGN, record_header};
use crate::offset::PoolOffset;
use crate::record::{Record, RecordError, RecordKind};
use damage::{DamageTable, RecordGap};
use readable::PageProbes;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What a recovery reads in place of a damaged record: a string without key and value.
static BLANK_RECORD: [u8; 2 * RECORD_ALIGN] = {
    let mut bytes = [0; 2 * RECORD_ALIGN];
    bytes[record_header::KIND] = RecordKind::String as u8;
    bytes
};

/// A log's state of verification.
#[derive(Default)]
pub(super) struct VerifyState {
    /// By extent: whether it is in memory, and awaits its scan.
    unverified: Vec<bool>,
    unverified_count: usize,
    scan: Option<ExtentScan>,
    /// Records that were verified singly. A command reads the same one several times.
    recent: [Cell<Option<PoolOffset>>; 31],
    damage: DamageTable,
    /// `None` without a file.
    probes: Option<PageProbes>,
    /// See [`Log::require_fetches`].
    requires_fetches: bool,
    pub(super) is_replaying: bool,
    /// See [`Log::take_damaged_read`].
    damaged_read: Cell<Option<PoolOffset>>,
    /// A damaged record that a view has found, or 0. The log shares it with its views.
    found_by_view: Arc<AtomicU64>,
    /// In a view, by extent index: the checksum seed, and the end of the records.
    view_extents: Vec<(ExtentSeed, u64)>,
    /// In a brief view, by extent index: whether it was cold, unverified or damaged.
    suspect_extents: Vec<bool>,
}

/// The verification of a whole extent.
struct ExtentScan {
    id: ExtentId,
    next: u64,
    /// The number of valid records, and the size of the tombstones among them.
    records: u64,
    tombstone_bytes: u64,
    gaps: Vec<RecordGap>,
}

impl Log {
    /// Whether some records in memory are verified singly.
    #[inline]
    pub fn has_unverified_data(&self) -> bool {
        self.verification.unverified_count > 0
            || self.has_damage()
            || self.verification.requires_fetches
    }

    /// Sets whether commands must fetch as if there were damage, so that [`Log::fail_fetch`] can
    /// refuse them.
    pub fn require_fetches(&mut self, is_required: bool) {
        self.verification.requires_fetches = is_required;
        self.update_in_place_limit();
    }

    /// The size of the records in memory that await their scan.
    pub fn unverified_bytes(&self) -> u64 {
        let unverified = self.extents.iter().filter(|(id, _)| self.is_unverified(*id));
        unverified.take(self.verification.unverified_count).map(|(_, it)| it.used_bytes).sum()
    }

    #[inline]
    fn is_unverified(&self, id: ExtentId) -> bool {
        self.verification.unverified.get(id.index()).is_some_and(|flag| *flag)
    }

    /// Sets whether an extent awaits its scan. Its bytes may have changed.
    pub(super) fn set_unverified(&mut self, id: ExtentId, is_unverified: bool) {
        let was_unverified = self.is_unverified(id);
        if is_unverified && self.is_recovered() {
            self.forget_probes(&(self.extents.start_offset(id)..self.extents.records_end(id)));
        }
        let state = &mut self.verification;
        state.recent = Default::default();
        state.scan.take_if(|scan| scan.id == id);
        if was_unverified != is_unverified {
            state.unverified.resize(state.unverified.len().max(id.index() + 1), false);
            state.unverified[id.index()] = is_unverified;
            state.unverified_count += usize::from(is_unverified);
            state.unverified_count -= usize::from(was_unverified);
            self.update_in_place_limit();
        }
    }

    /// Reads a record from the mapping, and verifies it if it needs that. `None` if it is damaged.
    #[inline]
    pub(super) fn read_verified(&self, offset: PoolOffset) -> Option<Record<'_>> {
        let is_suspect = |id| self.is_unverified(id) || self.is_extent_damaged(id);
        let needs_check = self.is_cold(offset)
            || self.has_unverified_data() && is_suspect(self.extent_of(offset));
        (!needs_check || self.verify_singly(offset)).then(|| self.read_in_place(offset))
    }

    /// Whether a replay is in progress, and has verified this record. It reads each several times.
    #[inline]
    pub(super) fn is_verified_by_replay(&self, offset: PoolOffset) -> bool {
        self.verification.is_replaying
            && (self.recent_slot(offset).get() == Some(offset)
                || !self.is_unverified(self.extent_of(offset)) && !self.has_damage())
    }

    #[inline]
    fn recent_slot(&self, offset: PoolOffset) -> &Cell<Option<PoolOffset>> {
        &self.verification.recent[offset.raw() as usize % self.verification.recent.len()]
    }

    fn verify_singly(&self, offset: PoolOffset) -> bool {
        let recent = self.recent_slot(offset);
        if recent.get() == Some(offset) {
            return true;
        }
        let id = self.extent_of(offset);
        if self.is_extent_cold(id) {
            // The disk has failed before, which may take it seconds.
            if self.is_damaged(offset) {
                return false;
            }
            self.forget_probes(&(offset.byte_offset()..self.extents.records_end(id)));
        }
        let bounds = (self.extents.get(id).seed, self.extents.records_limit(id));
        let is_intact = self.parse_at(offset, bounds).is_ok();
        self.record_verdict(offset, is_intact);
        recent.set((is_intact && !self.is_extent_cold(id)).then_some(offset));
        is_intact
    }

    fn parse_at(
        &self,
        offset: PoolOffset,
        (seed, end): (ExtentSeed, u64),
    ) -> Result<Record<'_>, RecordError> {
        let record = self.parse_readable(offset.byte_offset()..end)?;
        record.verify(&self.hasher, seed, offset).map(|()| record)
    }

    /// Whether a record may be read, for a caller that can wait for the disk. A view has to ask
    /// before it reads a record. It verifies all, because their pages may leave memory at any time.
    pub fn is_intact(&self, offset: PoolOffset) -> bool {
        if self.is_view() {
            self.assert_readable(offset);
        }
        let (state, start) = (&self.verification, offset.byte_offset());
        let record = match state.view_extents.get(self.extents.index_of(start) as usize) {
            Some(bounds) => self.parse_at(offset, *bounds).ok(),
            None => self.read_verified(offset),
        };
        match record {
            Some(record) => self.track_read(start..start + record.stored_bytes() as u64),
            None if self.is_view() => {
                state.found_by_view.store(offset.raw(), Ordering::Relaxed);
            }
            None => {}
        }
        record.is_some()
    }

    /// Gives a new view what it needs to verify records.
    pub(super) fn share_verification(&self, view: &mut Self) {
        let indexes = (0..self.extents.len() as u32).filter(|_| self.is_recoverable);
        let bounds = indexes.map(|index| {
            let id = self.extents.id_of(self.extents.start_offset(ExtentId::from_index(index)));
            (self.extents.get(id).seed, self.extents.records_end(id))
        });
        view.verification.view_extents = bounds.collect();
        view.verification.probes = self.verification.probes.as_ref().map(PageProbes::for_view);
        view.verification.found_by_view = Arc::clone(&self.verification.found_by_view);
    }

    /// Tells a new brief view which extents it cannot read without verification.
    pub(super) fn share_suspect_extents(&self, view: &mut Self) {
        let is_suspect = |index| {
            let id = self.extents.id_of(self.extents.start_offset(ExtentId::from_index(index)));
            self.is_extent_cold(id) || self.is_unverified(id) || self.is_extent_damaged(id)
        };
        view.verification.suspect_extents =
            (0..self.extents.len() as u32).map(is_suspect).collect();
        if self.is_tiered() && self.file.is_some() {
            view.mapping.extend_file_len(self.backing_bytes());
        }
    }

    /// In a brief view: whether these records may be read. Those that need it are verified, in file
    /// order, which may wait for the disk.
    pub fn verify_records(&mut self, offsets: &mut dyn Iterator<Item = PoolOffset>) -> bool {
        const READ_AHEAD_BYTES: u64 = 4096;
        let suspect = &self.verification.suspect_extents;
        if !suspect.contains(&true) {
            return true;
        }
        let mut offsets =
            Vec::from_iter(offsets.filter(|at| suspect[self.extent_index(*at) as usize]));
        offsets.sort_unstable();
        offsets.dedup();
        self.with_read_ahead(|log| {
            (0..offsets.len()).all(|at| {
                log.read_ahead_at((&offsets, at), |offset| *offset, READ_AHEAD_BYTES);
                log.is_intact(offsets[at])
            })
        })
    }

    /// The result of [`Log::read`] for a damaged record. Only a recovery can still be abandoned.
    /// Any other reader had to fetch the record first.
    #[cold]
    pub(super) fn read_damaged(&self, offset: PoolOffset) -> Record<'_> {
        let (id, byte) = (self.extent_of(offset), offset.byte_offset());
        // The disk may have failed only once.
        if let Ok(record) =
            self.parse_at(offset, (self.extents.get(id).seed, self.extents.records_end(id)))
        {
            return record;
        }
        assert!(self.verification.is_replaying, "the record at byte {byte:#x} is damaged");
        let first = &self.verification.damaged_read;
        first.set(first.get().or(Some(offset)));
        Record::parse_unverified(&BLANK_RECORD).expect("it is a record")
    }

    /// Takes the first damaged record that a recovery has read since the last call. It got a blank
    /// record, and must fail unless it knows that the contents did not matter.
    #[inline]
    pub fn take_damaged_read(&self) -> Option<PoolOffset> {
        self.verification.damaged_read.take()
    }

    /// Scans about `bytes` of the unverified extents. Returns whether more are left.
    pub fn verify_slice(&mut self, bytes: u64) -> bool {
        let found = &self.verification.found_by_view;
        if found.load(Ordering::Relaxed) != 0 {
            let offset = PoolOffset::from_raw(found.swap(0, Ordering::Relaxed));
            self.suspect_damage(offset);
        }
        if self.verification.unverified_count == 0 || !self.is_recovered() {
            return false;
        }
        let state = &self.verification;
        let first = || state.unverified.iter().position(|flag| *flag).expect("they are counted");
        let id = state
            .scan
            .as_ref()
            .map_or_else(|| ExtentId::from_index(first() as u32), |scan| scan.id);
        self.continue_extent_scan(id, bytes);
        self.verification.unverified_count > 0
    }

    /// Notes a record that the scrub or a view has found invalid.
    pub(super) fn suspect_damage(&mut self, offset: PoolOffset) {
        let id = self.extent_of(offset);
        if self.is_recoverable && self.extents.get(id).state == ExtentState::Sealed {
            self.verification.recent = Default::default();
            self.record_verdict(offset, false);
            self.update_in_place_limit();
        }
    }

    /// Finishes the scan of an extent that is in memory, if it needs one. A walk requires that.
    pub fn verify_extent(&mut self, id: ExtentId) {
        if self.is_unverified(id) || self.has_unscanned_damage(id) {
            self.continue_extent_scan(id, u64::MAX);
        }
    }

    fn continue_extent_scan(&mut self, id: ExtentId, bytes: u64) {
        let (next, end) = (self.extents.records_start(id), self.extents.records_end(id));
        let new = ExtentScan { id, next, records: 0, tombstone_bytes: 0, gaps: Vec::new() };
        let mut scan = self.verification.scan.take_if(|scan| scan.id == id).unwrap_or(new);
        let (seed, stop) = (self.extents.get(id).seed, end.min(scan.next.saturating_add(bytes)));
        // One probe for the whole slice.
        let first = scan.next;
        self.try_bytes(first..stop);
        while scan.next < stop {
            let start = scan.next;
            match self.parse_at(PoolOffset::from_byte_offset(start), (seed, end)) {
                Ok(record) => {
                    let len = record.stored_bytes() as u64;
                    scan.next += len;
                    scan.records += record.ordinal_count();
                    scan.tombstone_bytes += len * u64::from(record.kind() == RecordKind::Tombstone);
                }
                // Its length is unknown, so the next record may start anywhere.
                Err(error) => {
                    scan.next += RECORD_ALIGN as u64;
                    match scan.gaps.last_mut().filter(|gap| gap.range.end == start) {
                        Some(gap) => gap.range.end = scan.next,
                        None => scan.gaps.push(self.new_gap(start..scan.next, end, error)),
                    }
                }
            }
        }
        self.copy_to_memory(id, first..scan.next);
        if scan.next < end {
            self.verification.scan = Some(scan);
            return;
        }
        self.record_scan(scan);
        self.set_unverified(id, false);
    }
}
