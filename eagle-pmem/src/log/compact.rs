//! Compaction: chooses an extent, walks its records, and moves the live ones.
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened, and is *sealed* once it takes no more records. A *run* is several adjacent extents under
//! one header. A record's *version* is its number in the order of appends.
//!
//! The log knows how many bytes of an extent are live, but not which records. So the shard walks
//! the records, looks each one up in its index, and has the live ones relocated. This can be done
//! in slices, interleaved with any other work. When the last record has died or moved, the extent
//! is freed and the walk ends automatically.
//!
//! Tombstones are in no index: one is live until a walk reaches it. So a walk must be completed, or
//! followed by [`Log::restore_tombstones`]. Otherwise the next walk would count them as dead again.
//!
//! A large pool may have hundreds of thousands of extents. Searches then examine a
//! *sample*, every nth extent, and the next sample only if they find nothing.

mod death_rate;

use self::death_rate::DeathRates;
use super::tombstone::{TombstoneFloors, needs_tombstone};
use super::{AppendTarget, Log, RecordSizes};
use crate::domain::StreamedLines;
use crate::error::LogFull;
use crate::extent::{Extent, ExtentId, ExtentState};
use crate::layout::record_header;
use crate::offset::PoolOffset;
use crate::record::{Record, RecordKind, RecordLayout};
use std::cell::{Cell, RefCell};

/// The minimum size of a sample, in extents.
const SAMPLE_EXTENTS: usize = 1024;

/// However long they have been dead, fewer bytes of an extent are not worth its copies.
const OVERDUE_DEAD_PERCENT_MIN: u8 = 10;

/// The state of the searches that examine samples.
#[derive(Default)]
pub(super) struct ExtentSampler {
    /// The number of samples taken for a victim, and for obsolete tombstones.
    victim_round: Cell<usize>,
    pub(super) tombstone_round: Cell<usize>,
    /// Earlier tombstone floors, and how often they may still be used.
    pub(super) floors: Cell<Option<(TombstoneFloors, usize)>>,
    death_rates: RefCell<DeathRates>,
}

/// How to choose among the extents that have enough dead bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompactionPolicy {
    /// Maximizes the *waste*: dead bytes times the mean time since they died, per live byte to
    /// copy. Where records have been dead for long, the others rarely die by themselves. Time is
    /// measured in the bytes that have died in the whole log.
    CostBenefit,
    /// Maximizes dead bytes, for when space is needed at once.
    Greedy,
    /// The same, for space in the pool: skips extents that a snapshot *pins* (still reads), since
    /// their space would not become free ([`Log::defer_recall`]).
    GreedyUnpinned,
    /// The same, for memory: skips pinned extents unless [`Log::move_pinned_to_disk`] can follow.
    GreedyForMemory,
}

/// The waste ([`CompactionPolicy::CostBenefit`]), in turnovers, from which an extent is worth its
/// copies. Its waste is first divided by the rate at which its records are dying, which is 1 for
/// average ones.
#[derive(Clone, Copy, Debug)]
pub struct CopyPrices {
    /// The bytes that die in a turnover: about as many as are live.
    pub turnover: f64,
    /// Whether the rates are measured. Otherwise they count as 1.
    pub uses_death_rates: bool,
    /// For any extent.
    pub usual: f64,
    /// For one with four dead bytes for each of data, times that rate, if the result is lower. Its
    /// tombstones may take as much as the dead bytes: they wait for similar extents, so waiting
    /// for them would delay all.
    pub nearly_dead: f64,
}

/// The position of a walk over an extent's records. It pins nothing: if the extent is freed
/// meanwhile, the walk ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExtentWalk {
    pub(super) extent: ExtentId,
    pub(super) sequence: u64,
    pub(super) next_offset: u64,
    pub(super) ordinal: u64,
}

impl ExtentWalk {
    /// The extent that is being walked.
    pub const fn extent(&self) -> ExtentId {
        self.extent
    }

    /// The sequence of that extent. If the extent now has a different one, it was freed and
    /// reopened.
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }
}

/// A record that a walk visits, dead or live.
#[derive(Clone, Copy, Debug)]
pub struct WalkedRecord<'a> {
    /// Its offset.
    pub offset: PoolOffset,
    /// Its version: the explicit one, or its extent's base plus its ordinal.
    pub version: u64,
    /// The record itself.
    pub record: Record<'a>,
}

/// What to do next, so that enough adjacent extents become free.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DefragmentStep {
    /// Compact this extent.
    Compact(ExtentId),
    /// Wait for a sync, or until transactions are *stable* (durable on all shards).
    Wait,
}

impl Log {
    /// The next step towards a run for `bytes`. `None` if compaction does not help. Until
    /// [`Log::stop_defragmenting`], single extents are not opened in the place of that run.
    pub fn defragment(&mut self, bytes: usize) -> Option<DefragmentStep> {
        // As many as `reserve` holds.
        let count = self.extents_needed_for(RecordSizes::contiguous(bytes)) as u32;
        if count < 2 || self.open_group.is_some() {
            return None;
        }
        let id = self.extents.extent_in_gap(count)?;
        self.seal_for_compaction(id);
        if !self.is_movable(id) {
            return None;
        }
        if !self.is_compactable(id) {
            return Some(DefragmentStep::Wait);
        }
        self.extents.count_gap_compaction();
        Some(DefragmentStep::Compact(id))
    }

    /// Seals an extent if it is open. It can be compacted after the next sync.
    pub(super) fn seal_for_compaction(&mut self, id: ExtentId) {
        for target in [AppendTarget::Appended, AppendTarget::Compacted] {
            let cursor = &self.append_cursors[target as usize];
            if !cursor.is_closed() && cursor.extent == id {
                self.seal_extent(target);
            }
        }
    }

    /// Whether extents are being emptied for a run.
    pub fn is_defragmenting(&self) -> bool {
        self.extents.has_planned_gap()
    }

    /// No writer waits for a run any longer.
    #[inline]
    pub fn stop_defragmenting(&mut self) {
        self.extents.cancel_gap();
    }

    /// Picks the best sealed extent to compact, among those with at least `dead_percent_min` of
    /// their record bytes dead. Tombstones that are no longer needed count as dead. In a persistent
    /// pool, the extent must be fully synced: then no copy is newer than what a power loss can
    /// discard, and the surviving log is a prefix of the original. If a previous process left an
    /// extent half empty, its unused part also counts as dead.
    ///
    /// [`CompactionPolicy::CostBenefit`] skips extents that a snapshot pins
    /// ([`Log::compaction_skips_pinned`]). Their space stays in use, so the copies would only add
    /// to it.
    pub fn pick_victim(&self, policy: CompactionPolicy, dead_percent_min: u8) -> Option<ExtentId> {
        self.search_victim(policy, dead_percent_min, None, self.sample_count())
    }

    /// The same by [`CompactionPolicy::CostBenefit`], among those whose waste exceeds their price.
    /// It examines only one sample, because usually there is none.
    pub fn pick_overdue(&self, prices: CopyPrices) -> Option<ExtentId> {
        self.search_victim(CompactionPolicy::CostBenefit, OVERDUE_DEAD_PERCENT_MIN, Some(prices), 1)
    }

    /// A number that changes when a failed search for a victim is worth repeating.
    #[inline]
    pub fn victim_stamp(&self) -> u64 {
        let synced = self.durability.as_ref().map_or(0, |sync| sync.synced.next_sequence);
        (self.bytes_died >> (self.extents.extent_bytes() / 4).ilog2()) + synced
    }

    fn search_victim(
        &self,
        policy: CompactionPolicy,
        dead_percent_min: u8,
        prices: Option<CopyPrices>,
        samples: usize,
    ) -> Option<ExtentId> {
        // For each extent, the version below which its tombstones are no longer needed.
        let floors = self.tombstone_floors();
        let skips_pinned = match policy {
            CompactionPolicy::CostBenefit => self.compaction_skips_pinned(),
            CompactionPolicy::Greedy => false,
            CompactionPolicy::GreedyUnpinned => self.has_view_with_deferred_recall(),
            CompactionPolicy::GreedyForMemory => self.file.is_none() || self.is_nearly_full(),
        };
        let mut death_rates = self.sampler.death_rates.borrow_mut();
        let mut rate = |(id, extent): (ExtentId, &Extent)| {
            let dead = floors.bytes_dead(id, extent);
            let (live, dead) = (extent.used_bytes - dead, dead + self.bytes_unused(extent));
            if dead == 0 || dead * 100 < (live + dead) * u64::from(dead_percent_min) {
                return None;
            }
            let mut score = match policy {
                CompactionPolicy::CostBenefit => {
                    self.mean_time_dead(extent) * dead as f64 / live.max(1) as f64
                }
                _ => dead as f64,
            };
            if let Some(CopyPrices { turnover, uses_death_rates, usual, nearly_dead }) = prices {
                let death_rate = match uses_death_rates {
                    true => death_rates.measure((id, extent), self.bytes_died, turnover),
                    false => 1.0,
                };
                let data = extent.live_bytes - extent.tombstone_bytes;
                let is_nearly_dead = dead >= live.max(4 * data);
                let price =
                    if is_nearly_dead { usual.min(nearly_dead * death_rate) } else { usual };
                score /= death_rate;
                if score < price * turnover {
                    return None;
                }
            }
            let is_candidate = !(skips_pinned && self.is_viewed(id)) && self.can_walk(id);
            is_candidate.then_some((id, score))
        };
        (0..samples).find_map(|_| {
            let candidates = self.next_sample(&self.sampler.victim_round).filter_map(&mut rate);
            candidates.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(id, _)| id)
        })
    }

    /// The mean time since an extent's records died and its tombstones were written; at least 1.
    fn mean_time_dead(&self, extent: &Extent) -> f64 {
        let bytes = extent.used_bytes - extent.live_bytes + extent.tombstone_bytes;
        (self.bytes_died as f64 - extent.death_time_sum / bytes.max(1) as f64).max(1.0)
    }

    /// Whether an extent may be compacted, and that can finish.
    pub fn can_walk(&self, id: ExtentId) -> bool {
        self.is_compactable(id) && self.is_movable(id)
    }

    pub(super) fn is_movable(&self, id: ExtentId) -> bool {
        !self.is_extent_immovable(id) && self.has_run_to_move(self.extents.get(id))
    }

    /// The number of samples that cover all extents.
    pub(super) fn sample_count(&self) -> usize {
        (self.extents.len() / SAMPLE_EXTENTS).max(1)
    }

    /// The sealed extents of the sample after `round`.
    pub(super) fn next_sample(
        &self,
        round: &Cell<usize>,
    ) -> impl Iterator<Item = (ExtentId, &Extent)> {
        let count = self.sample_count();
        round.set((round.get() + 1) % count);
        let indexes = (round.get() as u32..self.extents.len() as u32).step_by(count);
        let sample = indexes.map(ExtentId::from_index).map(|id| (id, self.extents.get(id)));
        sample.filter(|(_, extent)| extent.state == ExtentState::Sealed)
    }

    /// The offset of an extent's first record.
    pub fn first_record(&self, id: ExtentId) -> PoolOffset {
        PoolOffset::from_byte_offset(self.extents.records_start(id))
    }

    /// The bytes that a previous process left unused in an extent, if it is underfilled.
    pub(super) fn bytes_unused(&self, extent: &Extent) -> u64 {
        if extent.is_underfilled { self.extents.payload_bytes() - extent.used_bytes } else { 0 }
    }

    /// Whether any extent that a previous process left half empty can be compacted.
    pub fn has_underfilled_extents(&self) -> bool {
        self.bytes_underfilled > 0
            && self.extents.iter().any(|(id, extent)| extent.is_underfilled && self.can_walk(id))
    }

    /// Starts a walk over the records of an extent.
    pub fn start_walk(&self, extent: ExtentId) -> ExtentWalk {
        ExtentWalk {
            extent,
            sequence: self.extents.get(extent).sequence,
            next_offset: self.extents.records_start(extent),
            ordinal: 0,
        }
    }

    /// The next record of a walk. `None` after the last one, or if the extent was freed. It skips
    /// the damage that [`Log::verify_extent`] has found.
    pub fn walk_next(&self, walk: &mut ExtentWalk) -> Option<WalkedRecord<'_>> {
        if self.has_damage() {
            self.skip_gap(walk);
        }
        let extent = self.extents.get(walk.extent);
        if extent.sequence != walk.sequence
            || walk.next_offset >= self.extents.records_end(walk.extent)
        {
            return None;
        }
        let offset = PoolOffset::from_byte_offset(walk.next_offset);
        let record = self.read(offset);
        let version = record.version().unwrap_or(extent.version_base + walk.ordinal);
        walk.next_offset += record.stored_bytes() as u64;
        walk.ordinal += record.ordinal_count();
        Some(WalkedRecord { offset, version, record })
    }

    /// The size of the records that a walk has passed. They are all dead or moved, and their space
    /// is freed when the walk ends. 0 once the extent is freed.
    pub fn bytes_walked(&self, walk: &ExtentWalk) -> u64 {
        if self.extents.get(walk.extent).sequence == walk.sequence {
            walk.next_offset - self.extents.records_start(walk.extent)
        } else {
            0
        }
    }

    /// Seals the open extents whose written bytes are at least `dead_percent_min` dead, so that
    /// they can be compacted. Returns whether it sealed any. Does nothing within an atomic group of
    /// records.
    pub fn seal_if_mostly_dead(&mut self, dead_percent_min: u8) -> bool {
        self.seal_open_extents(dead_percent_min, 1, |_, it| it.used_bytes - it.live_bytes)
    }

    /// The same in a pause of the writes, for extents with at least `dead_bytes_min`, including
    /// obsolete tombstones. A backing store gets a sync marker, in a new extent if necessary. That
    /// makes a commit due, and leaves room for later markers, without which damage to the moved
    /// records would look like a torn write.
    pub fn seal_for_pause(&mut self, dead_percent_min: u8, dead_bytes_min: u64) {
        /// More than a few markers need.
        const MARKER_ROOM_BYTES: usize = 1024;
        let floors = self.tombstone_floors();
        let bytes_dead = |id, extent: &Extent| floors.bytes_dead(id, extent);
        if self.open_group.is_some()
            || self.is_nearly_full()
            || self.reserve(self.single_extent_record_bytes_max()).is_err()
            || !self.seal_open_extents(dead_percent_min, dead_bytes_min, bytes_dead)
        {
            return;
        }
        let Some(sync) = &mut self.durability else { return };
        sync.is_sync_marker_current = false;
        if !self.fits_open_extent(MARKER_ROOM_BYTES) {
            self.open_next_extent(AppendTarget::Appended, MARKER_ROOM_BYTES as u64);
        }
        self.append_sync_marker();
    }

    fn seal_open_extents(
        &mut self,
        dead_percent_min: u8,
        dead_bytes_min: u64,
        bytes_dead: impl Fn(ExtentId, &Extent) -> u64,
    ) -> bool {
        if self.open_group.is_some() {
            return false;
        }
        let mut any = false;
        for target in [AppendTarget::Appended, AppendTarget::Compacted] {
            let cursor = &self.append_cursors[target as usize];
            if cursor.is_closed() {
                continue;
            }
            let extent = self.extents.get(cursor.extent);
            let dead = bytes_dead(cursor.extent, extent);
            if dead >= dead_bytes_min
                && dead * 100 >= extent.used_bytes * u64::from(dead_percent_min)
            {
                self.seal_extent(target);
                any = true;
            }
        }
        any
    }

    /// All records of an extent with their offsets, dead or live, in offset order.
    pub fn records(&self, extent: ExtentId) -> impl Iterator<Item = (PoolOffset, Record<'_>)> {
        let mut walk = self.start_walk(extent);
        std::iter::from_fn(move || {
            self.walk_next(&mut walk).map(|found| (found.offset, found.record))
        })
    }

    /// Moves a live record to the compaction extent, marks the original dead, and returns the new
    /// offset. `version` is the one that the walk reported. A wrong checksum stays wrong, so moving
    /// never hides damage.
    ///
    /// # Errors
    /// If there is no space, not even in the reserve. Nothing was changed.
    pub fn relocate(&mut self, offset: PoolOffset, version: u64) -> Result<PoolOffset, LogFull> {
        if !self.is_checksummed(offset) {
            self.checksum_all();
        }
        let record = self.read(offset);
        let moved =
            if self.is_recoverable && (record.version().is_none() || record.has_more_in_group()) {
                self.move_versioned(offset, version, None)?
            } else {
                self.move_verbatim(offset, record.stored_bytes())?
            };
        self.account_move(offset, moved, version);
        Ok(moved)
    }

    /// The same for a tombstone in a sealed extent, of which only `value` is still needed.
    ///
    /// # Errors
    /// As [`Log::relocate`].
    pub fn relocate_tombstone(
        &mut self,
        offset: PoolOffset,
        version: u64,
        value: &[u8],
    ) -> Result<PoolOffset, LogFull> {
        let moved = self.move_versioned(offset, version, Some(value))?;
        self.account_move(offset, moved, version);
        Ok(moved)
    }

    #[inline]
    fn account_move(&mut self, from: PoolOffset, to: PoolOffset, version: u64) {
        let len = self.read(from).stored_bytes() as u64;
        if self.is_recoverable {
            let copy = self.read(to);
            let (kind, copy_len, grown) = (copy.kind(), copy.stored_bytes(), copy.version_bytes());
            let (source, target) = (self.extent_of(from), self.extent_of(to));
            self.extents.get_mut(target).version_bytes += grown;
            self.bytes_versions += grown;
            if kind == RecordKind::Tombstone {
                self.uncount_tombstone(from, len);
                self.count_tombstone(&self.location_of(to), copy_len, Some(version));
            } else if needs_tombstone(kind)
                && self.extents.get(source).first_unfiltered_death == u64::MAX
            {
                // The extent is gone soon, so its live keys should not fill the filter.
                self.note_death(source, false);
            }
        }
        self.mark_dead_with_len(from, len);
    }

    /// Copies a record byte for byte; only the checksum's seed changes.
    fn move_verbatim(&mut self, offset: PoolOffset, len: usize) -> Result<PoolOffset, LogFull> {
        self.reserve_to_move(len)?;
        let old_seed = self.location_of(offset).seed.for_record_at(offset);
        let location = self.allocate_record(AppendTarget::Compacted, len);
        let streams = self.domain.streams(len - record_header::KIND);
        let (record, bytes) = self.record_and_buffer(offset, location.offset, len);
        let covered = &record.as_bytes()[record_header::KIND..];
        let lines = StreamedLines::copy(covered, &mut bytes[record_header::KIND..], streams);
        let crc = record.crc() ^ old_seed ^ location.seed.for_record_at(location.offset);
        bytes[record_header::CRC..record_header::KIND].copy_from_slice(&crc.to_le_bytes());
        self.add_streamed(lines);
        self.mark_checksummed(AppendTarget::Compacted);
        Ok(location.offset)
    }

    /// Re-encodes a record with an explicit version, and as the last of its atomic group. It gets
    /// `value` if that is given.
    fn move_versioned(
        &mut self,
        offset: PoolOffset,
        version: u64,
        value: Option<&[u8]>,
    ) -> Result<PoolOffset, LogFull> {
        let old_seed = self.location_of(offset).seed;
        let record = self.read(offset);
        let damage = record.checksum_error_bits(&self.hasher, old_seed, offset);
        let value_len = value.unwrap_or(record.value()).len();
        let layout = RecordLayout::of(&record.parts(), value_len, Some(version));
        self.reserve_to_move(layout.len)?;
        let location = self.allocate_record(AppendTarget::Compacted, layout.len);
        let streams = self.domain.streams(value_len);
        let (record, bytes) = self.record_and_buffer(offset, location.offset, layout.len);
        let target = layout.write(&record.parts(), bytes);
        let lines = StreamedLines::copy(value.unwrap_or(record.value()), target, streams);
        self.add_streamed(lines);
        self.write_checksum(location, layout.len);
        let at = location.offset.byte_offset() + record_header::CRC as u64;
        for (byte, error_bits) in
            self.mapping.bytes_mut(at..at + 4).iter_mut().zip(damage.to_le_bytes())
        {
            *byte ^= error_bits;
        }
        self.mark_checksummed(AppendTarget::Compacted);
        Ok(location.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ExtentState;
    use crate::{LogConfig, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;

    /// A log of a few extents in which every `nth` record is live.
    fn log(is_recoverable: bool, nth: usize) -> (Log, Vec<PoolOffset>) {
        let config = LogConfig {
            extent_bytes: EXTENT,
            is_recoverable,
            ..LogConfig::new(1, 64 * EXTENT as u64)
        };
        let mut log = Log::anonymous(config).unwrap();
        let all: Vec<PoolOffset> = (0..3000_u32)
            .map(|i| {
                log.append(&RecordParts::new(RecordKind::String, &i.to_le_bytes(), &[&[1; 64]]))
            })
            .collect();
        let is_live = |i: usize| i.is_multiple_of(nth);
        let dead = all.iter().enumerate().filter(|(i, _)| !is_live(*i));
        dead.for_each(|(_, offset)| log.mark_dead(*offset));
        let live = all
            .iter()
            .enumerate()
            .filter(|(i, _)| is_live(*i))
            .map(|(_, offset)| *offset)
            .collect();
        (log, live)
    }

    #[test]
    fn an_extent_is_freed_by_moving_its_live_records() {
        // Each walk runs in slices of three records and ends automatically. The moved records read
        // back unchanged.
        for replayed in [false, true] {
            let (mut log, mut live) = log(replayed, 4);
            let before = log.usage();
            while let Some(victim) = log.pick_victim(CompactionPolicy::CostBenefit, 20) {
                let mut walk = log.start_walk(victim);
                loop {
                    let slice: Vec<_> = std::iter::from_fn(|| {
                        log.walk_next(&mut walk).map(|found| (found.offset, found.version))
                    })
                    .take(3)
                    .collect();
                    if slice.is_empty() {
                        break;
                    }
                    for (offset, version) in slice {
                        if let Some(at) = live.iter().position(|live| *live == offset) {
                            live[at] = log.relocate(offset, version).unwrap();
                        }
                    }
                    log.commit();
                }
            }
            assert!(log.usage().extents <= before.extents / 2);
            for (i, offset) in live.iter().enumerate() {
                assert_eq!(log.read(*offset).key(), (4 * i as u32).to_le_bytes());
                let version = replayed
                    .then_some(1 + 4 * i as u64)
                    .filter(|_| log.read(*offset).version().is_some());
                assert_eq!(log.read(*offset).version(), version);
            }
            log.check(|offset| live.contains(&offset)).unwrap();
        }
    }

    #[test]
    fn a_walk_ends_when_its_extent_is_freed() {
        // This also holds if the extent was reopened meanwhile and has other records.
        let (mut log, live) = log(false, 1);
        let victim = log.extent_of(live[0]);
        let mut walk = log.start_walk(victim);
        assert!(log.walk_next(&mut walk).is_some());
        for offset in &live {
            if log.extent_of(*offset) == victim {
                log.mark_dead(*offset);
            }
        }
        assert!(log.walk_next(&mut walk).is_none());
        while log.extents().all(|(id, _)| id != victim) {
            log.append(&RecordParts::new(RecordKind::String, b"key", &[&[1; 64]]));
        }
        assert!(log.walk_next(&mut walk).is_none());
        assert!(log.walk_next(&mut log.start_walk(victim)).is_some());
    }

    #[test]
    fn an_open_extent_is_sealed_to_be_compacted() {
        // It is sealed only once enough of it is dead. A walk's progress is known until the extent
        // is freed.
        let (mut log, _) = log(false, 1);
        let last = log.append(&RecordParts::new(RecordKind::String, b"last", &[&[1; 64]]));
        let open = log.extent_of(last);
        assert!(!log.seal_if_mostly_dead(2));
        let records: Vec<_> = log.records(open).map(|(offset, _)| offset).collect();
        for offset in &records[..records.len() / 2] {
            log.mark_dead(*offset);
        }
        assert!(!log.seal_if_mostly_dead(60) && log.extent(open).state() == ExtentState::Open);
        assert!(log.seal_if_mostly_dead(40) && log.extent(open).state() == ExtentState::Sealed);
        let (mut walk, mut passed) = (log.start_walk(open), 0);
        while let Some(found) = log.walk_next(&mut walk) {
            let (offset, version, len) = (found.offset, found.version, found.record.stored_bytes());
            passed += len as u64;
            assert_eq!(log.bytes_walked(&walk), passed);
            if records.iter().position(|known| *known == offset) >= Some(records.len() / 2) {
                log.relocate(offset, version).unwrap();
            }
        }
        assert_eq!(log.bytes_walked(&walk), 0, "the extent is free");
    }

    #[test]
    fn old_extents_are_chosen_before_young_ones() {
        // With equal dead fractions, cost-benefit picks the oldest extent. Greedy picks the one
        // with the most dead bytes.
        let (mut log, live) = log(false, 2);
        assert_eq!(
            log.pick_victim(CompactionPolicy::CostBenefit, 20),
            Some(log.extent_of(live[0]))
        );
        assert_eq!(log.pick_victim(CompactionPolicy::CostBenefit, 60), None);
        let young = log.extent_of(live[1000]);
        let more: Vec<_> = live
            .iter()
            .filter(|offset| log.extent_of(**offset) == young)
            .take(50)
            .copied()
            .collect();
        more.iter().for_each(|offset| log.mark_dead(*offset));
        assert_eq!(log.pick_victim(CompactionPolicy::Greedy, 20), Some(young));
    }

    #[test]
    fn an_extent_is_not_overdue_while_its_records_are_dying() {
        // Half of the copies are dead. The oldest extent has the most waste, but then loses more.
        let (mut log, all) = log(false, 1);
        let copies = Vec::from_iter(all.iter().map(|offset| log.relocate(*offset, 0).unwrap()));
        copies.iter().skip(1).step_by(2).for_each(|offset| log.mark_dead(*offset));
        let live = Vec::from_iter(copies.into_iter().step_by(2));
        let prices =
            CopyPrices { turnover: 100e3, uses_death_rates: true, usual: 0.4, nearly_dead: 0.05 };
        let oldest = log.extent_of(live[0]);
        assert_eq!(log.pick_overdue(prices), Some(oldest));
        live[..100].iter().for_each(|offset| log.mark_dead(*offset));
        assert_eq!(log.pick_victim(CompactionPolicy::CostBenefit, 20), Some(oldest));
        assert!(log.pick_overdue(prices).is_some_and(|victim| victim != oldest));
        live[1400..].iter().for_each(|offset| log.mark_dead(*offset));
        assert_eq!(log.pick_overdue(prices), Some(oldest), "the rest has stayed");
    }

    #[test]
    fn moving_works_in_a_full_log() {
        // Even when no more can be reserved, compaction has space to work in, and frees more.
        let (mut log, live) = log(false, 2);
        log.extents_max = log.usage().extents + crate::RESERVE_EXTENTS;
        assert!(log.reserve(EXTENT).is_err());
        let victim = log.pick_victim(CompactionPolicy::CostBenefit, 20).unwrap();
        let moved: Vec<_> =
            live.iter().filter(|offset| log.extent_of(**offset) == victim).copied().collect();
        for offset in moved {
            log.relocate(offset, 0).unwrap();
        }
        assert!(log.extents().all(|(id, _)| id != victim));
    }
}
