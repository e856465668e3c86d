//! Enforcement of the node's memory limit (`maxmemory`) by one shard.
//!
//! Memory that counts as used, here and in `used_memory` of `INFO`:
//!
//! ```text
//!  log      live and dead records, extent headers, and free extents not yet returned to the OS; but not
//!           the part of an extent that the compactor has passed, which is freed when its walk ends
//!  index    of all databases, and of flushed ones that are not swept yet
//!  other    tables of large values and of collections
//!  clients  sessions (the core adds them); their buffers count in `used_memory` only
//! ```
//!
//! The unwritten part of a shard's two open extents is not counted. Nor are the program, stacks and
//! socket rings, about 20 MB with two shards; Redis does not count its own either. Any limit can be
//! set. The open extents are at least 64 KiB if the limit is set at startup, and up to 1 MiB if it
//! is set later. Below about 1 MiB per shard little more than these fits, and below the memory of
//! the connections nothing does: everything is then evicted, and writes that grow the data are
//! rejected.
//!
//! The core periodically reports the node's free memory ([`Shard::set_room`]); in between, the
//! log's growth is subtracted. Background work frees memory *ahead* of writers while less than the
//! headroom ([`Room::ahead`]) is left. If that is not enough, a command that may grow the data
//! frees memory itself before it runs ([`Shard::admit`]): as much as it needs once half the
//! headroom is used, and until the node is within its limit once all of it is, but only for a few
//! hundred microseconds at a time. It is rejected only if no shard can free memory, now or later
//! ([`Reclaimable`]): locks, pauses and syncs merely delay evictions.
//!
//! A shard with less than its share of the memory leaves eviction to shards that have more. Its
//! writers wait if those cannot keep up ([`Shard::awaits_memory`]).
//!
//! With a disk, dead records can be reclaimed only after a sync, and after the transactions before
//! them are stable. Until then they count as free (otherwise keys would be evicted needlessly), and
//! both steps are expedited once they exceed the headroom.
//!
//! If the node is far above a limit that was lowered, all shards shrink by the same fraction
//! ([`Room::spare`]). If each freed the whole excess, most keys would be evicted; if only the first
//! did, its hot keys would be evicted before the cold keys of others.
//!
//! Memory is freed by compacting dead records. While few are dead, keys are evicted if the policy
//! allows it, and the next compaction reclaims them. So no key is evicted while
//! [`DEAD_PERCENT_KEPT`] or more of the log can be reclaimed without eviction.

use crate::{call::UnixMs, error::Error, persistence::compact::Urgency, shard::Shard};

/// Records that the compactor examines between two checks of free memory.
const STEP_RECORDS: usize = 64;

/// One free extent keeps its memory for reuse per this many extents of the shard's share of the
/// limit.
const EXTENTS_FOR_ONE_FREE: u64 = 64;

/// After compaction failed, it is retried when dead bytes have grown by an extent divided by this.
const DEAD_STEPS: u64 = 256;

/// The limit may be exceeded by the limit divided by this while memory is being freed.
const EXCESS_PART: u64 = 128;
/// The same while another shard or the lazy-free sweep frees memory, which may lag. Only beyond it
/// are keys evicted that were written after a flush, or whose shard has less than its share.
const EXCESS_PART_AWAITED: u64 = 8;
/// The headroom kept free ahead of writers: a divisor of the limit, and a maximum in bytes.
const AHEAD_PART: u64 = 64;
const AHEAD_BYTES_MAX: u64 = 16 << 20;

/// A shard has a surplus if it uses this percentage of an equal share of the limit.
const SURPLUS_PERCENT: u64 = 75;

/// Dead records that cannot be compacted yet may exceed the limit by [`EXCESS_PART_AWAITED`], or by
/// this many bytes if that is more. Then writers wait.
const AWAITED_BYTES_MIN: u64 = 16 << 20;

/// Bytes that the log of an empty shard may keep permanently.
const EMPTY_LOG_BYTES_MAX: u64 = 64 << 10;

/// How long after a sweep memory returned to the OS is attributed to the flush, in milliseconds.
const GIVING_BACK_MS_MAX: u64 = 1_000;

/// Percentage of dead bytes in the log below which keys are evicted instead of compacting.
pub(crate) const DEAD_PERCENT_KEPT: u64 = 12;

/// Bytes that a writer frees per byte it uses, in percent, while less than half the headroom is
/// left.
const PAY_PERCENT: u64 = 150;

/// A writer's budget for freeing memory: a base per command, plus one per this many bytes written.
const WORK_MAX: usize = 256;
const WORK_BYTES: usize = 256;
/// Multiplier of that budget when the limit is exceeded by more than [`EXCESS_PART`].
const WORK_BEYOND: usize = 4;
/// Maximum extra budget when it is exceeded by more than [`EXCESS_PART_AWAITED`].
const WORK_LAST: usize = 1 << 16;
/// Budget cost of evicting one key, in records examined by the compactor.
const EVICTION_WORK: usize = 8;

/// A shard's view of the memory limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limit {
    room: Option<Room>,
    /// The log's size when `room` was reported.
    log_bytes: u64,
    /// Dead bytes when compaction last failed to reclaim any.
    dead_left: u64,
    /// Bytes that writers have used and not yet freed.
    owed: u64,
    /// Keys that this shard must evict as its share of the node's evictions.
    evictions_due: u64,
    /// A flushed database is being swept, or its memory returned to the OS. Deleted large values do
    /// not count, since there may always be some.
    is_clearing: bool,
    /// When the lazy-free queue was last non-empty.
    swept_at: UnixMs,
}

/// What eviction can free on a shard. Later variants promise more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reclaimable {
    /// No key may be evicted.
    #[default]
    Nothing,
    /// Its keys are locked or paused, or evicted keys still take memory.
    Later,
    /// It can evict keys now.
    Now,
    /// It can, and has so much of the memory that it should do so for smaller shards.
    Surplus,
}

/// The node's free memory, as reported to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The node's memory limit in bytes.
    pub limit: u64,
    /// Free bytes on the whole node; negative above the limit.
    pub bytes: i64,
    /// Whether other shards can free memory.
    pub elsewhere: bool,
    /// The most that eviction can free on any other shard.
    pub others: Reclaimable,
    /// Whether a shard is sweeping flushed data, which frees memory without eviction.
    pub is_swept: bool,
    /// While all shards shrink together: the bytes that this one may still use. If negative, it
    /// must shrink. The others free the rest.
    pub spare: Option<i64>,
}

impl Shard {
    /// The shard's memory usage in bytes; see the module documentation for what counts.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.log_bytes() + (self.index_bytes() + self.other_bytes()) as u64
    }

    /// Reports the node's free memory to the shard; `None` if there is no limit.
    pub fn set_room(&mut self, room: Option<Room>) {
        let part = room.map_or(u64::MAX, |room| room.limit / u64::from(self.config.count));
        self.log.keep_free((part / EXTENTS_FOR_ONE_FREE / self.config.extent_size as u64) as usize);
        let dead_left = self.limit.dead_left.min(self.dead_bytes());
        self.limit = Limit { room, log_bytes: self.log_bytes(), dead_left, ..self.limit };
    }

    /// Bytes that become free once the disk is written and synced.
    #[must_use]
    pub fn awaited_bytes(&self) -> u64 {
        self.log.bytes_awaiting()
    }

    /// The node's free bytes as far as this shard knows; negative above the limit.
    #[inline]
    #[must_use]
    pub fn room_left(&self) -> i64 {
        self.limit.room.map_or(i64::MAX, |room| self.left_of(room.bytes))
    }

    /// Adjusts a reported number of free bytes for the log's changes since the report.
    #[inline]
    fn left_of(&self, bytes: i64) -> i64 {
        let grown = self.log_bytes() as i64 - self.limit.log_bytes as i64;
        bytes - grown + self.log.bytes_awaiting() as i64
    }

    /// Whether this shard has shrunk enough, so that the others must free the rest.
    fn has_done_its_part(&self) -> bool {
        let spare = self.limit.room.and_then(|room| room.spare);
        spare.is_some_and(|spare| self.left_of(spare) >= 0)
    }

    /// Whether a command that may grow the data can run without freeing memory first.
    #[inline]
    #[must_use]
    pub fn has_room(&self) -> bool {
        !self.evicts_for_pool() && self.has_memory()
    }

    #[inline]
    fn has_memory(&self) -> bool {
        self.room_left() >= self.limit.room.map_or(i64::MIN, |room| room.ahead() / 2)
    }

    /// Admits a command that may grow the data by about `bytes`, freeing memory if needed.
    ///
    /// # Errors
    /// Out of memory: the node is above its limit, and no memory can be freed.
    #[inline]
    pub fn admit(&mut self, bytes: usize) -> Result<(), Error> {
        if self.evicts_for_pool() {
            self.make_room_in_pool(WORK_MAX);
        }
        if self.has_memory() { Ok(()) } else { self.make_room_for_growth(bytes) }
    }

    /// Whether keys must be evicted because the pool is nearly full, regardless of the memory
    /// limit.
    #[inline]
    #[must_use]
    pub fn evicts_for_pool(&self) -> bool {
        self.compactor.is_nearly_full() && self.has_evictable() && !self.has_many_pending()
    }

    /// What eviction can free on this shard, given the node's `limit` in bytes.
    #[must_use]
    pub fn reclaimable(&self, limit: u64) -> Reclaimable {
        if !self.will_evict() {
            let has_remains = self.away.is_none() && self.log_bytes() > EMPTY_LOG_BYTES_MAX;
            let is_freeing = self.evicts_all_keys() && has_remains;
            if is_freeing { Reclaimable::Later } else { Reclaimable::Nothing }
        } else if !self.has_evictable() {
            Reclaimable::Later
        } else if self.has_surplus(limit) {
            Reclaimable::Surplus
        } else {
            Reclaimable::Now
        }
    }

    fn has_surplus(&self, limit: u64) -> bool {
        let share = limit / u64::from(self.config.count);
        self.memory().saturating_sub(self.awaited_bytes()) >= share / 100 * SURPLUS_PERCENT
    }

    /// Whether the shard keeps its keys, because another shard has more than its share.
    #[must_use]
    pub fn defers_eviction(&self) -> bool {
        let defers =
            |room: Room| room.others == Reclaimable::Surplus && !self.has_surplus(room.limit);
        self.limit.room.is_some_and(defers) && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
    }

    /// Whether memory is short, and other shards have to evict for this one.
    #[must_use]
    pub fn needs_other_shards(&self) -> bool {
        let is_short =
            |room: Room| self.room_left() < room.ahead() && room.others >= Reclaimable::Now;
        self.limit.room.is_some_and(is_short)
            && (self.defers_eviction() || !self.has_evictable() || !self.will_evict())
    }

    /// Whether writers should wait, because the limit is exceeded and other shards are evicting.
    #[inline]
    #[must_use]
    pub fn awaits_memory(&self) -> bool {
        !self.exceeds_by_less_than(EXCESS_PART)
            && self.needs_other_shards()
            && !self.has_done_its_part()
            && !self.awaits_sweep()
    }

    /// Whether writers should wait, because dead records that cannot be compacted yet exceed the
    /// limit by far.
    #[inline]
    #[must_use]
    pub fn has_compaction_backlog(&self) -> bool {
        self.limit.room.is_some_and(|room| {
            let most = (room.limit / EXCESS_PART_AWAITED).max(AWAITED_BYTES_MIN) as i64;
            self.log.bytes_dead_pending() as i64 > most
                && self.log.bytes_dead_pending_sealed() as i64 - self.room_left().max(0) > most
        })
    }

    /// Whether the shard can free memory on request.
    #[must_use]
    pub fn can_make_room(&self) -> bool {
        !self.flushed.is_empty() || self.has_evictable() || self.has_more_dead()
    }

    /// Whether memory should and can be freed ahead of writers.
    #[must_use]
    pub fn wants_room(&self) -> bool {
        let is_short = self.limit.room.is_some_and(|room| self.room_left() < room.ahead())
            && !self.has_done_its_part();
        self.evicts_for_pool() && !self.spares_reserve()
            || is_short
                && (!self.flushed.is_empty()
                    || self.may_evict() && self.has_evictable()
                    || self.has_many_dead()
                    || self.room_left() < 0 && self.has_more_dead())
    }

    /// Schedules this many evictions, to match those that other shards did for the node.
    pub fn owe_evictions(&mut self, keys: u64) {
        self.limit.evictions_due = keys;
    }

    /// Records that a database was flushed and its memory will be freed.
    pub(crate) fn await_flushed(&mut self) {
        (self.limit.is_clearing, self.limit.swept_at) = (true, self.clock);
    }

    /// Checks whether the flushed memory is free. `gives_back` is true if memory still waits to be
    /// returned to the OS, which by now may be unrelated to the flush.
    pub(crate) fn look_at_flushed(&mut self, gives_back: bool) {
        if self.limit.is_clearing && !self.flushed.is_empty() {
            self.limit.swept_at = self.clock;
        }
        let since_ms = self.clock.0.saturating_sub(self.limit.swept_at.0);
        self.limit.is_clearing &=
            !self.flushed.is_empty() || gives_back && since_ms < GIVING_BACK_MS_MAX;
    }

    /// Whether flushed data is being swept, or its memory returned to the OS.
    #[must_use]
    pub fn is_sweeping_flushed(&self) -> bool {
        self.limit.is_clearing
    }

    /// Whether this shard may evict keys to free memory.
    fn may_evict(&self) -> bool {
        !self.awaits_sweep() && !self.defers_eviction()
    }

    /// Whether a sweep of flushed data is freeing memory, while the node stays near its limit.
    fn awaits_sweep(&self) -> bool {
        self.limit.room.is_some_and(|room| room.is_swept)
            && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
    }

    /// Whether so much dead space waits for a sync that one should start.
    pub(crate) fn awaits_room(&self) -> bool {
        let is_much = |room: Room| self.log.bytes_awaiting() as i64 > room.ahead();
        self.compactor.is_low() && self.log.bytes_awaiting() > 0
            || self.limit.room.is_some_and(is_much)
            || self.has_many_pending() && self.is_log_short()
    }

    /// Whether memory or the pool is short, and much of it waits for transactions to be stable.
    pub(crate) fn awaits_stable_transactions(&self) -> bool {
        let unstable = self.log.bytes_dead_unstable();
        let is_much = |room: Room| unstable as i64 > room.ahead();
        unstable > 0
            && (self.compactor.is_awaited
                || self.is_room_short() && self.limit.room.is_some_and(is_much)
                || self.has_many_pending() && self.is_log_short())
    }

    /// Whether a quarter of the limit or less is left.
    pub(crate) fn is_room_short(&self) -> bool {
        self.limit.room.is_some_and(|room| self.room_left() < (room.limit / 4) as i64)
    }

    /// Frees memory ahead of writers, with a budget of about `records` records. Returns the budget
    /// used.
    pub(crate) fn make_room_ahead(&mut self, records: usize) -> usize {
        let mut done = if self.evicts_for_pool() { self.make_room_in_pool(records) } else { 0 };
        let Some(room) = self.limit.room else {
            return done;
        };
        if !self.is_room_short() || self.awaits_sweep() {
            self.limit.evictions_due = 0;
        }
        while done < records && self.limit.evictions_due > 0 && self.evict_one() {
            self.limit.evictions_due -= 1;
            done += EVICTION_WORK;
        }
        self.end_forgetting();
        if self.room_left() < room.ahead() {
            // Free a little extra, so that it lasts for more than a slice or two.
            while done < records
                && self.room_left() < room.ahead() * 5 / 4
                && !self.has_done_its_part()
            {
                match self.make_some_room() {
                    Some((_, work)) => done += work,
                    None => break,
                }
            }
        }
        done
    }

    /// Frees space in a nearly full pool, evicting if needed, with a budget of about `records`
    /// records. Returns the budget used.
    #[cold]
    fn make_room_in_pool(&mut self, records: usize) -> usize {
        // Much may have been freed since the last commit.
        self.measure_room();
        let mut done = 0;
        while done < records && self.evicts_for_pool() && !self.spares_reserve() {
            let Some(work) = self.make_some_room_in_pool() else { break };
            done += work;
            self.measure_room();
        }
        done
    }

    /// One step of freeing pool space. `None` if nothing can be done now.
    fn make_some_room_in_pool(&mut self) -> Option<usize> {
        if !self.flushed.is_empty() || self.has_many_dead() {
            let made = self.reclaim(STEP_RECORDS, Urgency::Now);
            if made.or_else(|| self.reclaim(STEP_RECORDS, Urgency::Pressed)).is_some() {
                return Some(STEP_RECORDS);
            }
            // Compaction itself is out of space, so more dead records would not help.
            if self.log.has_unclean() || self.log.bytes_waiting() > 0 {
                return None;
            }
        }
        self.evict_some().map(|(_, work)| work)
    }

    #[cold]
    fn make_room_for_growth(&mut self, bytes: usize) -> Result<(), Error> {
        self.limit.owed += bytes as u64 * PAY_PERCENT / 100;
        let work_max = WORK_MAX + bytes / WORK_BYTES;
        let wanted = self.limit.room.map_or(0, Room::ahead) + bytes as i64;
        let mut work = 0;
        while self.limit.owed > 0 || self.room_left() < 0 && !self.has_done_its_part() {
            // An eviction reduces the debt only once its record is compacted, but may count as free
            // memory.
            if self.room_left() >= wanted {
                self.limit.owed = 0;
                break;
            }
            let is_enough = if self.exceeds_by_less_than(EXCESS_PART) {
                work >= work_max
            } else {
                work >= work_max * WORK_BEYOND && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
            };
            // As in Redis, no write is rejected while keys can still be evicted.
            if is_enough || work >= work_max + WORK_LAST {
                break;
            }
            let Some((bytes, done)) = self.make_some_room() else {
                self.limit.owed = 0;
                return if self.room_left() >= 0 || self.is_room_coming() {
                    Ok(())
                } else {
                    Err(Error::OutOfMemory)
                };
            };
            self.limit.owed = self.limit.owed.saturating_sub(bytes);
            work += done;
        }
        Ok(())
    }

    /// Whether memory will be freed although this shard cannot free any now.
    fn is_room_coming(&self) -> bool {
        let Some(room) = self.limit.room else { return true };
        self.has_done_its_part()
            || room.others.max(self.reclaimable(room.limit)) > Reclaimable::Nothing
            || room.elsewhere && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
    }

    /// Frees some memory, or creates dead records to compact. Returns the bytes freed and the
    /// records examined; `None` if nothing can be done.
    fn make_some_room(&mut self) -> Option<(u64, usize)> {
        let before = self.log.bytes_taken();
        if self.log.give_back() {
            return Some((before - self.log.bytes_taken(), STEP_RECORDS));
        }
        if self.flushed.is_empty() && !self.has_many_dead() {
            if let Some(made) = self.make_room_by_eviction() {
                return Some(made);
            }
            if self.room_left() >= 0 || !self.has_more_dead() {
                return None;
            }
        }
        match self.reclaim(STEP_RECORDS, Urgency::Pressed) {
            Some(bytes) => Some((bytes as u64, STEP_RECORDS)),
            None => self.make_room_by_eviction().or_else(|| {
                self.limit.dead_left = self.dead_bytes();
                None
            }),
        }
    }

    /// Evicts keys if that is allowed. Returns the same as [`Shard::make_some_room`].
    fn make_room_by_eviction(&mut self) -> Option<(u64, usize)> {
        if self.may_evict() { self.evict_some() } else { None }
    }

    fn evict_some(&mut self) -> Option<(u64, usize)> {
        if self.evicts_on_walks()
            && let Some(bytes) = self.reclaim(STEP_RECORDS, Urgency::Evicting)
        {
            return Some((bytes as u64, STEP_RECORDS));
        }
        let is_gone = self.evict_one();
        self.end_forgetting();
        is_gone.then_some((0, EVICTION_WORK))
    }

    /// Dead bytes that the compactor has not passed yet and can reclaim.
    fn dead_bytes(&self) -> u64 {
        // The walk also passes live records: markers of transactions that are not stable yet.
        let dead = self.log.usage().bytes_dead;
        dead.saturating_sub(self.compactor.bytes_passed(&self.log))
            .saturating_sub(self.log.bytes_dead_pending())
    }

    /// Whether there is enough dead space that no eviction is needed.
    fn has_many_dead(&self) -> bool {
        self.has_more_dead() && self.dead_bytes() * 100 > self.log_bytes() * DEAD_PERCENT_KEPT
    }

    /// The same, for dead records that can be compacted after the next sync or epoch.
    fn has_many_pending(&self) -> bool {
        let much = (self.log_bytes() * DEAD_PERCENT_KEPT / 100).max(self.config.extent_size as u64);
        self.log.bytes_dead_pending() > much && self.log.bytes_dead_pending_sealed() > much
    }

    /// Whether dead space has grown since compaction last failed.
    fn has_more_dead(&self) -> bool {
        self.dead_bytes() > self.limit.dead_left + self.config.extent_size as u64 / DEAD_STEPS
            || self.has_many_tombstones()
    }

    /// Whether the node exceeds its limit by less than the limit divided by `part`.
    #[inline]
    fn exceeds_by_less_than(&self, part: u64) -> bool {
        self.limit.room.is_none_or(|room| self.room_left() > -((room.limit / part) as i64))
    }

    #[inline]
    fn log_bytes(&self) -> u64 {
        self.log.bytes_taken() - self.compactor.bytes_passed(&self.log)
    }
}

impl Room {
    /// The bytes kept free ahead of writers.
    #[inline]
    fn ahead(self) -> i64 {
        (self.limit / AHEAD_PART).min(AHEAD_BYTES_MAX) as i64
    }
}

#[cfg(test)]
mod tests;
