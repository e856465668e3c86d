//! Fetching: a command names the records that it will read, and waits until all are in memory.
//!
//! ```text
//!  begin_fetch ─▶ fetch, fetch, ... ─▶ end_fetch ─┬─ Ready: run the command now
//!        ▲                                        └─ Waiting: its records are pinned
//!        └────────────── the awaited read has ended ◀──┘
//! ```
//!
//! One record may tell the offsets of others, so a command may take several rounds. The pins keep
//! the copies of earlier rounds in the cache, which makes the rounds end.

use super::cache::EntryState;
use super::reads::{ReadPriority, RecordRead};
use crate::log::Log;
use crate::offset::PoolOffset;
use crate::record::Record;

/// A command that needs at most this many bytes is never deferred.
const SMALL_FETCH_BYTES: u64 = 128 << 10;
/// A command that may exceed the limit may do so by as much again, or by this if that is more.
const EXCESS_BYTES_MIN: u64 = 32 << 20;
/// The memory of a record beyond the limit, besides its copy: its cache entry, pin and plan.
const RECORD_OVERHEAD_BYTES: u64 = 128;
/// The capacity of the scope's lists that is kept for the next command.
const SCOPE_CAPACITY_MAX: usize = 1024;

/// The cold records that the current command has named.
pub(super) struct FetchScope {
    /// Each with its size, which is an estimate unless it is cached.
    records: Vec<(PoolOffset, u64)>,
    /// The sum of those sizes.
    record_bytes: u64,
    missing: Vec<PoolOffset>,
    /// The missing records of which a prefix is enough.
    missing_prefixes: Vec<PoolOffset>,
    /// One that could not be read.
    failed: Option<PoolOffset>,
    /// The size of the records that waiting commands have pinned, except small commands.
    pinned_bytes: u64,
    bytes_max: u64,
    /// The current command must run, however large its records are. It may pin this many times
    /// `bytes_max`.
    mandatory_factor: Option<u64>,
    /// The current command may exceed its limit, and must run.
    allows_excess: bool,
    /// Cold records are read through the mapping ([`Log::verify_plan`]).
    is_blocking: bool,
    /// A command will run although its records are not in memory.
    expects_blocking_reads: bool,
}

impl FetchScope {
    /// Whether the pins exceed the limit.
    pub(super) fn exceeds_limit(&self) -> bool {
        self.pinned_bytes > self.bytes_max
    }

    fn last_missing(&self) -> Option<PoolOffset> {
        self.missing_prefixes.last().or(self.missing.last()).copied()
    }

    /// Leaves missing records to later rounds, so that the rest takes at most `bytes_max`. Returns
    /// its size, or `None` without a change if no missing record fits.
    fn limit_round(&mut self, bytes_max: u64) -> Option<u64> {
        self.missing.sort_unstable();
        let (missing, mut records): (Vec<(PoolOffset, u64)>, Vec<_>) =
            self.records.iter().copied().partition(|it| self.missing.binary_search(&it.0).is_ok());
        let mut total: u64 = records.iter().map(|(_, bytes)| bytes).sum();
        let mut selected = Vec::new();
        for (offset, bytes) in missing {
            if total + bytes <= bytes_max {
                total += bytes;
                records.push((offset, bytes));
                selected.push(offset);
            }
        }
        if selected.is_empty() {
            return None;
        }
        (self.records, self.missing) = (records, selected);
        Some(total)
    }
}

impl Default for FetchScope {
    fn default() -> Self {
        let (records, missing, missing_prefixes) = Default::default();
        Self {
            records,
            record_bytes: 0,
            missing,
            missing_prefixes,
            failed: None,
            pinned_bytes: 0,
            bytes_max: u64::MAX,
            mandatory_factor: None,
            allows_excess: false,
            is_blocking: false,
            expects_blocking_reads: false,
        }
    }
}

/// The records that a waiting command has pinned. It must be returned to [`Log::unpin_records`].
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub struct RecordPins {
    offsets: Vec<PoolOffset>,
    bytes: u64,
    awaited: PoolOffset,
}

impl RecordPins {
    /// The record whose read is expected to end last. [`Log::take_fetched`] will report it.
    pub const fn awaited(&self) -> PoolOffset {
        self.awaited
    }
}

/// Whether a command can run.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum FetchOutcome {
    /// All its records are in memory.
    Ready,
    /// Reads are queued.
    Waiting(RecordPins),
    /// Other commands have pinned too much memory. Nothing is queued.
    Deferred,
    /// A record cannot be read.
    Failed,
    /// Its records are larger than the cache may be.
    TooLarge,
}

impl Log {
    /// Sets how many bytes of cold records one command may need. All pins together stay near that.
    pub fn set_fetch_bytes_max(&mut self, bytes: u64) {
        self.cold.scope.get_mut().bytes_max = bytes;
    }

    /// How many bytes of cold records one command may need.
    pub fn fetch_bytes_max(&self) -> u64 {
        self.cold.scope.borrow().bytes_max
    }

    /// Starts collecting the records of a command.
    pub fn begin_fetch(&self) {
        let scope = &mut *self.cold.scope.borrow_mut();
        scope.records.clear();
        scope.records.shrink_to(SCOPE_CAPACITY_MAX);
        scope.missing.clear();
        scope.missing.shrink_to(SCOPE_CAPACITY_MAX);
        (scope.record_bytes, scope.failed, scope.mandatory_factor) = (0, None, None);
        (scope.missing_prefixes, scope.allows_excess) = (Vec::new(), false);
    }

    /// Makes the current command mandatory, and lets it exceed the limit while no other does.
    /// Beyond the limit, [`Log::fetch_prefix`] keeps only prefixes.
    pub fn allow_fetch_excess(&self) {
        self.cold.scope.borrow_mut().allows_excess = true;
    }

    /// Rules out [`FetchOutcome::TooLarge`] for the current command. It may pin `factor` times the
    /// usual limit. Beyond that it counts as ready and reads through the mapping, which blocks: the
    /// alternative would be to run out of memory.
    pub fn make_fetch_mandatory(&self, factor: u64) {
        let scope = &mut *self.cold.scope.borrow_mut();
        scope.mandatory_factor = scope.mandatory_factor.max(Some(factor));
    }

    /// The record, if it is in memory. If not, the current command will wait for it.
    #[inline]
    pub fn fetch(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if self.needs_fetch(offset) {
            self.fetch_cold(offset, false)
        } else {
            self.fetch_in_place(offset)
        }
    }

    #[inline]
    fn fetch_in_place(&self, offset: PoolOffset) -> Option<Record<'_>> {
        let record = self.read_verified(offset);
        if record.is_none() {
            let scope = &mut *self.cold.scope.borrow_mut();
            scope.missing.push(offset);
            scope.failed = Some(offset);
        }
        record
    }

    /// Fails the current command as a damaged record would, unless it is mandatory.
    pub fn fail_fetch(&self) {
        let (scope, no_record) = (&mut *self.cold.scope.borrow_mut(), PoolOffset::from_raw(0));
        if scope.mandatory_factor.is_none() {
            scope.missing.push(no_record);
            scope.failed = Some(no_record);
        }
    }

    /// Whether the current command has named a record that cannot be read.
    pub fn has_failed_fetch(&self) -> bool {
        self.cold.scope.borrow().failed.is_some()
    }

    /// Whether a plan since the last call has let its command run without its records in memory.
    pub fn take_blocking_reads(&mut self) -> bool {
        std::mem::take(&mut self.cold.scope.get_mut().expects_blocking_reads)
    }

    /// Whether the records that `plan` fetches are intact. It waits for those that are not in
    /// memory, as the command is about to.
    pub fn verify_plan(&self, plan: impl FnOnce()) -> bool {
        self.begin_fetch();
        self.cold.scope.borrow_mut().is_blocking = true;
        plan();
        self.cold.scope.borrow_mut().is_blocking = false;
        !self.has_failed_fetch()
    }

    /// The same for a record that a removal will only pass to [`Log::read_prefix`],
    /// [`Log::mark_dead`] or [`Log::delete`].
    pub fn fetch_prefix(&self, offset: PoolOffset) -> Option<Record<'_>> {
        let is_excess = |scope: &FetchScope| {
            scope.is_blocking || scope.allows_excess && scope.record_bytes > scope.bytes_max
        };
        let is_prefix = self.needs_fetch(offset) && is_excess(&self.cold.scope.borrow());
        if is_prefix { self.fetch_cold(offset, true) } else { self.fetch(offset) }
    }

    /// Whether the current command has named a record that is not in memory.
    pub fn has_missing_records(&self) -> bool {
        self.cold.scope.borrow().last_missing().is_some()
    }

    /// The size of the cold records that the current command has named, partly estimated.
    pub fn fetched_bytes(&self) -> u64 {
        self.cold.scope.borrow().record_bytes
    }

    fn fetch_cold(&self, offset: PoolOffset, is_prefix: bool) -> Option<Record<'_>> {
        if self.cold.scope.borrow().is_blocking {
            let prefix = self.cached_prefix(offset).filter(|_| is_prefix);
            return prefix
                .or_else(|| self.cached_copy(offset))
                .or_else(|| self.fetch_in_place(offset));
        }
        let entry = self.cold.cache.borrow_mut().get_for_use(offset, self.sequence_at(offset));
        let record = match entry.filter(|entry| entry.is_fetched()) {
            // SAFETY: copies leave the cache only through `&mut self`.
            Some(entry) if self.is_cold(offset) => unsafe { entry.record() },
            Some(_) => Some(self.fetch_in_place(offset)?),
            None if is_prefix => self.cached_prefix(offset),
            None => None,
        };
        let scope = &mut *self.cold.scope.borrow_mut();
        let estimate = || if is_prefix { 0 } else { self.mean_record_bytes(offset) };
        let bytes = record.map_or_else(estimate, |record| record.stored_bytes() as u64)
            + u64::from(is_prefix) * RECORD_OVERHEAD_BYTES;
        scope.records.push((offset, bytes));
        scope.record_bytes += bytes;
        match record {
            None if is_prefix => scope.missing_prefixes.push(offset),
            None => scope.missing.push(offset),
            Some(_) => {}
        }
        if entry.is_some_and(|entry| entry.state == EntryState::Failed) {
            scope.failed = Some(offset);
        }
        record
    }

    /// Ends the collection: queues the reads, and pins the records if the command must wait.
    /// `previous` are its pins from the last round.
    pub fn end_fetch(&self, previous: Option<RecordPins>) -> FetchOutcome {
        let outcome = self.pin_and_queue(previous.as_ref().map_or(0, |pins| pins.bytes));
        previous.into_iter().for_each(|pins| self.unpin_records(pins));
        outcome
    }

    fn pin_and_queue(&self, previous_bytes: u64) -> FetchOutcome {
        let scope = &mut *self.cold.scope.borrow_mut();
        if scope.last_missing().is_none() {
            return FetchOutcome::Ready;
        }
        if let Some(offset) = scope.failed {
            crate::reached!("fetch_failed");
            self.cold.cache.borrow_mut().forget(offset);
            return FetchOutcome::Failed;
        }
        scope.records.sort_unstable();
        scope.records.dedup();
        let mut bytes: u64 = scope.records.iter().map(|(_, bytes)| bytes).sum();
        let pinned_by_others = scope.pinned_bytes - previous_bytes;
        let bytes_max = scope.bytes_max.saturating_mul(scope.mandatory_factor.unwrap_or(1));
        let excess_max = u64::from(scope.allows_excess) * scope.bytes_max.max(EXCESS_BYTES_MIN);
        if bytes > SMALL_FETCH_BYTES.max(bytes_max) && !scope.allows_excess {
            // The estimate is far too high for small records among large ones, so it alone refuses
            // nothing. Half of the limit stays for other commands.
            bytes = scope.limit_round(bytes_max / 2).unwrap_or(bytes);
        }
        if bytes > SMALL_FETCH_BYTES.max(bytes_max).saturating_add(excess_max) {
            if scope.mandatory_factor.is_none() && !scope.allows_excess {
                return FetchOutcome::TooLarge;
            }
            // The reads of the headers then overlap, and the kernel does not read around them.
            let missing = scope.missing.iter().chain(&scope.missing_prefixes);
            for start in missing.map(|offset| offset.byte_offset()) {
                self.mapping.read_ahead(start..start + 1);
            }
            scope.expects_blocking_reads = true;
            return FetchOutcome::Ready;
        }
        // A long fetch would never end if it lost its pins to each shorter one.
        let counted = if scope.allows_excess { 0 } else { bytes };
        if bytes > SMALL_FETCH_BYTES && pinned_by_others + counted > bytes_max {
            return FetchOutcome::Deferred;
        }
        let priority = ReadPriority::Command;
        self.queue_missing(&mut scope.missing, EntryState::Reading, priority);
        self.queue_missing(&mut scope.missing_prefixes, EntryState::ReadingPrefix, priority);
        let offsets: Vec<_> = scope.records.iter().map(|(offset, _)| *offset).collect();
        let cache = &mut *self.cold.cache.borrow_mut();
        offsets.iter().for_each(|offset| cache.pin(*offset));
        let bytes = if bytes > SMALL_FETCH_BYTES { bytes } else { 0 };
        scope.pinned_bytes += bytes;
        let awaited = scope.last_missing().expect("one is missing");
        FetchOutcome::Waiting(RecordPins { offsets, bytes, awaited })
    }

    /// Ends the collection for a command that will run later: queues its reads if they are few, and
    /// pins nothing.
    pub fn end_lookahead(&self) {
        let scope = &mut *self.cold.scope.borrow_mut();
        if scope.failed.is_none() && scope.record_bytes <= SMALL_FETCH_BYTES {
            self.queue_missing(&mut scope.missing, EntryState::Reading, ReadPriority::Command);
        }
    }

    /// Releases the pins of a command.
    #[expect(clippy::needless_pass_by_value, reason = "pins are released once")]
    pub fn unpin_records(&self, pins: RecordPins) {
        let cache = &mut *self.cold.cache.borrow_mut();
        pins.offsets.iter().for_each(|offset| cache.unpin(*offset));
        self.cold.scope.borrow_mut().pinned_bytes -= pins.bytes;
    }

    /// For background work: the record, if it is in memory. If not, a read of low priority is
    /// queued, unless one has failed.
    pub fn fetch_ahead(&self, offset: PoolOffset) -> Option<Record<'_>> {
        let record = self.try_read(offset);
        if record.is_none() && !self.is_damaged(offset) {
            self.queue_missing(&mut [offset], EntryState::Reading, ReadPriority::Background);
        }
        record
    }

    /// Sorts records, and queues reads for those that have none.
    fn queue_missing(&self, missing: &mut [PoolOffset], state: EntryState, priority: ReadPriority) {
        missing.sort_unstable();
        let (mut cache, mut reads) = (self.cold.cache.borrow_mut(), self.cold.reads.borrow_mut());
        let new = missing.iter().filter_map(|&offset| {
            let sequence = self.sequence_at(offset);
            let range = || self.first_read_range(offset);
            cache
                .start_read(offset, sequence, state)
                .then(|| RecordRead::new(offset, sequence, range()))
        });
        reads.push(new, priority);
    }
}
