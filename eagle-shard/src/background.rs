//! Background work of a shard, done in slices when the core has time.
//!
//! In this order, until the budget is spent: count flushed records as dead; remove expired keys;
//! continue a checkpoint; near the memory limit, free space ahead of writers; compact dead space
//! down to its bound (and, beyond the budget, in step with appends); build search indexes, link
//! vectors and free dropped indexes; age access stamps; return the memory of free extents to the OS
//! (all of it when the shard is idle). A slice of 100 records takes about 10 to 50 us.

use crate::{
    call::{DbId, UnixMs},
    dash::{SegmentId, Word},
    keyspace::offset_of,
    memory::access_time::AGING_PERIOD_SECONDS,
    shard::Shard,
    value::TIMED_HASH,
};

/// How much work a slice may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Approximate number of records (or dozens of index entries) to examine.
    pub records: usize,
    /// Whether the core is idle, in which case the bound on dead space is lower.
    pub is_idle: bool,
}

/// The result of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Records examined.
    pub records: usize,
    /// Whether more work is ready. If not, the next slice can wait for
    /// [`EXPIRY_ROUND_MS`](crate::EXPIRY_ROUND_MS).
    pub more: bool,
}

/// Index entries that cost as much of the budget as one record.
pub(crate) const ENTRIES_A_RECORD: usize = 32;

/// Budget cost, in records, of releasing one slice of memory.
const RECORDS_A_SLICE: usize = 64;

/// Progress of the pass that ages access stamps.
#[derive(Default)]
pub(crate) struct Aging {
    db: u16,
    segment: SegmentId,
    /// When the next pass begins.
    next_pass: UnixMs,
    /// Whether this pass resets all stamps, because their meaning has changed.
    anew: bool,
}

impl Aging {
    /// A pass that starts immediately and resets all stamps.
    pub(crate) fn anew() -> Self {
        Self { anew: true, ..Self::default() }
    }
}

impl Shard {
    /// Does a slice of background work.
    pub fn background(&mut self, now: UnixMs, budget: Budget) -> Progress {
        self.set_time(now);
        // The last command may have come from the primary, and those do not expire keys.
        self.manner.replays = false;
        self.log.tend_kept();
        let mut left = budget.records;
        if !self.flushed.is_empty() {
            left = left.saturating_sub(self.sweep_flushed(left));
        }
        if self.sweeps {
            left = left.saturating_sub(self.sweep_expired(now, left));
            left = left.saturating_sub(self.expire_fields(now, left));
        }
        left = left.saturating_sub(self.go_on_with_checkpoint(left));
        left = left.saturating_sub(self.make_room_ahead(left));
        left = left.saturating_sub(self.compact(left, budget.is_idle));
        if budget.is_idle && self.is_quiet() && left > 0 {
            self.drop_spare_chunks();
            self.clear_remains();
            self.log.purge();
        }
        left = left.saturating_sub(self.build_indexes(left));
        left = left.saturating_sub(self.link_vectors(left));
        left = left.saturating_sub(self.forget_dropped_indexes(left));
        left = left.saturating_sub(self.age_heat(left));
        let is_behind = self.scrub_slice(now);
        let has_more = self.give_back(left);
        self.look_at_flushed(has_more);
        let more = left == 0
            || has_more
            || is_behind
            || self.checkpoint_has_more()
            || self.builds_indexes() && self.replay.is_none()
            || self.links_vectors()
            || self.has_dropped_indexes();
        Progress { records: budget.records - left, more }
    }

    /// Returns memory of free extents to the OS: one slice, or more if the budget allows. Returns
    /// whether any is left.
    fn give_back(&mut self, records: usize) -> bool {
        let slices = 1 + records / RECORDS_A_SLICE;
        (0..slices).all(|_| self.log.give_back())
    }

    /// Ages access stamps, one index segment at a time, until the pass ends or the budget is spent.
    /// Returns the budget used. The same pass finds hashes with expiring fields.
    pub(crate) fn age_heat(&mut self, records: usize) -> usize {
        let clock = self.clock;
        if clock < self.aging.next_pass {
            return 0;
        }
        let (mut done, mut timed) = (0, Vec::new());
        while done < records {
            let aging = &mut self.aging;
            let Some(database) = self.databases.get_mut(usize::from(aging.db)) else {
                let next_pass = UnixMs(clock.0 + AGING_PERIOD_SECONDS * 1000 / 2);
                *aging = Aging { next_pass, ..Aging::default() };
                break;
            };
            let measure = self.evictor.measure();
            let anew = aging.anew.then(|| measure.fresh(clock));
            let heat = |heat: u16| anew.unwrap_or_else(|| measure.aged(heat, clock));
            let db = DbId(aging.db);
            let change = |word: Word| {
                if word.tag() == TIMED_HASH.form.tag() {
                    timed.push(offset_of(word));
                }
                word.with_heat(heat(word.heat()))
            };
            match database.dash.update_words(aging.segment, change) {
                Some(entries) => {
                    aging.segment = aging.segment.after();
                    done += 1 + entries / ENTRIES_A_RECORD + timed.len();
                    self.meet_timed(db, timed.drain(..), self.now);
                }
                None => *aging = Aging { db: aging.db + 1, segment: SegmentId::FIRST, ..*aging },
            }
        }
        done
    }
}
