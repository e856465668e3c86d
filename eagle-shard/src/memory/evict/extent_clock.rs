//! Chooses the extent that an evicting walk compacts: by its cold bytes, not by its cold keys.
//!
//! An *extent* is the log's unit of allocation, and a *walk* is compaction's pass over its records.
//! As in the CLOCK algorithm, a hand visits the extents in order of age. It *probes* each: it reads
//! the record headers, and looks up a few keys to estimate the bytes that are *cold* (beyond the
//! threshold). The extent is walked if
//!
//! ```text
//!  dead bytes + cold bytes × ⌈visits of the hand / 2⌉  ≥  warm bytes
//! ```
//!
//! Otherwise it goes to the end of the queue. So a stable hot set is not copied, and cold values
//! among hot ones still leave after some laps.
//!
//! The *parts* of a value (its body, chunks or elements) do not name their key. So the probe looks
//! up each key that has parts, and counts its whole value. A cold key with chunks or elements is
//! evicted at once, because these may be in any extent.
//!
//! After [`SEARCH_STEPS_MAX`], the walk takes the extent that the threshold's sample suggests.
//! It always does so while records are on the disk, because the oldest extents cannot be probed.

use std::{cmp::Reverse, ops::ControlFlow};

use eagle_pmem::{ExtentId, ExtentWalk, PoolOffset, RecordKind, WalkedRecord};

use super::{EVICTION_WORK, EvictThreshold, EvictionOrder};
use crate::{
    call::DbId,
    dash::HashedKey,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
};

/// A search starts no probe after so many steps, so that writers never wait for a pass over a large
/// hot set. A step reads at most one extent, or about 500 headers.
const SEARCH_STEPS_MAX: usize = 128;
/// A probe looks up the keys at so many evenly spaced bytes of its extent.
const PROBE_POINTS: u64 = 16;
/// Record headers that cost as much of the budget as one lookup.
const HEADERS_PER_RECORD: usize = 8;
/// If no sampled victim can be walked, so many keys are evicted singly before the next sample,
/// which costs far more than one of them.
const SINGLE_EVICTIONS: usize = 256;

/// The hand, and the search for the next extent.
#[derive(Default)]
pub(super) struct ExtentClock {
    /// The rest of this lap, the next extent last.
    lap: Vec<QueuedExtent>,
    skipped: Vec<QueuedExtent>,
    /// The extents from this sequence number on are in neither list.
    unqueued_from: u64,
    probe: Option<ExtentProbe>,
    /// The steps that the search has taken. `None` between searches.
    search_steps: Option<usize>,
    sample: Option<(EvictThreshold, Option<ExtentId>)>,
    single_evictions_left: usize,
}

#[derive(Clone, Copy)]
struct QueuedExtent {
    id: ExtentId,
    /// It changes when the extent is freed.
    sequence: u64,
    /// The log's next sequence number when the extent was opened or last skipped.
    queued_at: u64,
    visits: u32,
}

/// A probe in progress.
struct ExtentProbe {
    extent: QueuedExtent,
    cursor: ExtentWalk,
    /// The bytes between two points, and from the cursor to the next one.
    stride: u64,
    to_next_point: u64,
    cold_bytes: u64,
    has_evicted: bool,
}

impl Shard {
    /// The threshold for one step of a search or a walk. `None` if a key must be evicted singly.
    pub(crate) fn begin_eviction_step(&mut self) -> Option<EvictThreshold> {
        let policy = self.evictor.config.active_policy().filter(|_| self.can_evict_now())?;
        let clock = &mut self.evictor.extent_clock;
        let is_new_search = !self.compactor.is_compacting() && clock.search_steps.is_none();
        if is_new_search && clock.single_evictions_left > 0 {
            clock.single_evictions_left -= 1;
            return None;
        }
        if is_new_search || !clock.sample.is_some_and(|(it, _)| it.is_valid(self.idle_clock)) {
            self.evictor.extent_clock.sample = self.sample_threshold(policy);
        }
        let (threshold, _) = self.evictor.extent_clock.sample?;
        Some(EvictThreshold { live_bytes_before: self.log.usage().bytes_live, ..threshold })
    }

    /// Continues the search with a budget of about `records` records. Breaks with the extent to
    /// walk, or with `None` if the victims are in extents that cannot be walked yet.
    pub(crate) fn search_victim_extent(
        &mut self,
        threshold: EvictThreshold,
        records: usize,
    ) -> ControlFlow<Option<ExtentId>> {
        let clock = &mut self.evictor.extent_clock;
        let (steps, probe) = (clock.search_steps.take().unwrap_or(0), clock.probe.take());
        let Some((_, Some(suggested))) = clock.sample else {
            clock.skipped.extend(probe.map(|probe| probe.extent));
            clock.single_evictions_left = SINGLE_EVICTIONS;
            return ControlFlow::Break(None);
        };
        if steps >= SEARCH_STEPS_MAX && probe.is_none() || self.log.has_cold_data() {
            clock.skipped.extend(probe.map(|probe| probe.extent));
            return ControlFlow::Break(self.log.can_walk(suggested).then_some(suggested));
        }
        let Some(mut probe) = probe.or_else(|| self.start_probe(threshold.policy.order)) else {
            return ControlFlow::Break(None);
        };
        let verdict = self.continue_probe(&mut probe, threshold, records);
        let clock = &mut self.evictor.extent_clock;
        let ControlFlow::Break(is_victim) = verdict else {
            (clock.search_steps, clock.probe) = (Some(steps + 1), Some(probe));
            return ControlFlow::Continue(());
        };
        // A victim stays queued too, because its walk may be given up.
        clock.skipped.push(QueuedExtent { queued_at: self.log.next_sequence(), ..probe.extent });
        if is_victim {
            return ControlFlow::Break(Some(probe.extent.id));
        }
        clock.search_steps = (!probe.has_evicted).then_some(steps + 1);
        ControlFlow::Continue(())
    }

    /// Advances the hand to the next extent that can be walked.
    fn start_probe(&mut self, order: EvictionOrder) -> Option<ExtentProbe> {
        let extent = self.next_in_lap().or_else(|| {
            self.start_lap(order);
            self.next_in_lap()
        })?;
        let stride = self.log.extent(extent.id).bytes_used() / PROBE_POINTS + 1;
        Some(ExtentProbe {
            extent: QueuedExtent { visits: extent.visits.saturating_add(1), ..extent },
            cursor: self.log.start_walk(extent.id),
            stride,
            to_next_point: self.rng.u64(..stride),
            cold_bytes: 0,
            has_evicted: false,
        })
    }

    fn next_in_lap(&mut self) -> Option<QueuedExtent> {
        loop {
            let extent = self.evictor.extent_clock.lap.pop()?;
            if self.can_probe(extent) {
                return Some(extent);
            }
            self.evictor.extent_clock.skipped.push(extent);
        }
    }

    fn can_probe(&self, extent: QueuedExtent) -> bool {
        self.log.extent(extent.id).sequence() == extent.sequence && self.log.can_walk(extent.id)
    }

    /// Queues the extents that were skipped or opened during the last lap.
    fn start_lap(&mut self, order: EvictionOrder) {
        let (log, clock) = (&self.log, &mut self.evictor.extent_clock);
        let from = std::mem::replace(&mut clock.unqueued_from, log.next_sequence());
        clock.lap = std::mem::take(&mut clock.skipped);
        clock.lap.retain(|it| log.extent(it.id).sequence() == it.sequence);
        for (id, extent) in log.extents().filter(|(_, extent)| extent.sequence() >= from) {
            let sequence = extent.sequence();
            clock.lap.push(QueuedExtent { id, sequence, queued_at: sequence, visits: 0 });
        }
        match order {
            EvictionOrder::Random => self.rng.shuffle(&mut clock.lap),
            _ => clock.lap.sort_unstable_by_key(|it| Reverse((it.queued_at, it.sequence))),
        }
    }

    /// Breaks with whether the extent is worth a walk.
    fn continue_probe(
        &mut self,
        probe: &mut ExtentProbe,
        threshold: EvictThreshold,
        records: usize,
    ) -> ControlFlow<bool> {
        if !self.can_probe(probe.extent) {
            return ControlFlow::Break(false);
        }
        let mut work = 0;
        while work < records * HEADERS_PER_RECORD {
            let Some(WalkedRecord { offset, record, .. }) = self.log.walk_next(&mut probe.cursor)
            else {
                return ControlFlow::Break(self.is_worth_walking(probe));
            };
            work += 1;
            let sampled_bytes = probe.advance(record.stored_bytes() as u64);
            let (kind, has_parts) = (record.kind(), record.id().is_some());
            let is_key = matches!(kind, RecordKind::String | RecordKind::Packed | RecordKind::Head);
            if !is_key || sampled_bytes == 0 && !has_parts {
                continue;
            }
            work += HEADERS_PER_RECORD;
            let Some((db, found)) = self.find_cold_key(threshold, offset) else { continue };
            if kind != RecordKind::Head {
                probe.cold_bytes +=
                    if has_parts { self.memory_usage(found) as u64 } else { sampled_bytes };
                // Among large values it goes on, because a walk copies the parts before their key.
                if !probe.has_evicted && self.is_worth_walking(probe) {
                    return ControlFlow::Break(true);
                }
            } else if self.should_evict(threshold, found.entry) && self.evict(db, found) {
                probe.has_evicted = true;
                work += EVICTION_WORK * HEADERS_PER_RECORD;
                if self.has_evicted_enough(threshold) {
                    break;
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// The key of a record, if it is live and cold.
    fn find_cold_key(
        &self,
        threshold: EvictThreshold,
        offset: PoolOffset,
    ) -> Option<(DbId, FoundKey)> {
        let record = self.log.read(offset);
        let db = self.database_index(record.db())?;
        let key_index = &self.databases[db].key_index;
        let hashed = HashedKey::of_key(self.config.seed, record.key());
        let pos = key_index.find(hashed, |entry| offset_of(entry) == offset)?;
        let entry = key_index.entry(pos);
        self.is_beyond(threshold, entry)
            .then(|| (DbId(db as u16), FoundKey::new(&self.log, pos, entry)))
    }

    fn is_worth_walking(&self, probe: &ExtentProbe) -> bool {
        let extent = self.log.extent(probe.extent.id);
        let dead = extent.bytes_used() - extent.bytes_live();
        let gain = dead + probe.cold_bytes * u64::from(probe.extent.visits.div_ceil(2));
        // Without cold keys, the extent is left to the usual rules of compaction.
        (probe.cold_bytes > 0 || probe.has_evicted)
            && gain >= extent.bytes_live().saturating_sub(probe.cold_bytes)
            && self.can_probe(probe.extent)
    }
}

impl ExtentProbe {
    /// Passes a record. Returns the bytes that it stands for: a stride for each point in it.
    #[inline]
    fn advance(&mut self, record_bytes: u64) -> u64 {
        let mut sampled_bytes = 0;
        while self.to_next_point < record_bytes {
            self.to_next_point += self.stride;
            sampled_bytes += self.stride;
        }
        self.to_next_point -= record_bytes;
        sampled_bytes
    }
}
