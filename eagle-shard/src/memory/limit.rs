//! The limit: what the data of the whole node may take (`maxmemory`), as one of its shards sees it.
//!
//! What counts as taken, here and in `used_memory` of `INFO`:
//!
//! ```text
//!  log      records, dead or alive, the headers of their extents, and free extents whose memory is not given back; not what
//!           the compactor has left behind in the extent that it walks, which is free when it gets to the end
//!  index    of all databases, and of what was flushed and is not swept
//!  other    tables of large values and of collections
//!  clients  sessions (the core adds them); their buffers count in `used_memory` only
//! ```
//!
//! Not counted is what of two open extents a shard is not written yet. Program, stacks and the
//! rings of the sockets do not count either, some 20 MB with two shards; Redis does not count its
//! own. Any limit can be set. Each shard has two extents open, of 64 KiB at least where the limit
//! is set at the start and of up to 1 MiB where it comes later; below some 1 MiB a shard hardly
//! more than these fits, and below what the connections take nothing does: then all is evicted, and
//! who wants to grow is refused.
//!
//! The core says now and then how much room the node has left ([`Shard::set_room`]); in between,
//! what the log grew by is subtracted. Room is made *ahead* of the writers, in slices of background
//! work, while less than [`Room::ahead`] is left. Where that is not enough, a command that may grow
//! makes room itself before it begins ([`Shard::admit`]): as much as it is about to take when half
//! of what is ahead is used up, and until the node is within its limit when all is; but only so
//! much at a time that it waits for some hundred microseconds. It is refused only if no shard can
//! make room, now or later ([`Reclaimable`]): locks, pauses and syncs merely delay evictions.
//!
//! A shard with less than its share of the memory leaves the evictions to shards that have more.
//! Its writers wait if those fall behind ([`Shard::awaits_memory`]).
//!
//! Where there is a medium, dead records are won only after a sync, and after the transactions
//! before them are stable. Until then they count as room (else keys would be evicted for nothing),
//! and both are hurried when they have become more than what is kept ahead.
//!
//! Where the node takes much more than it may, because the limit was lowered, all shards shrink by
//! the same part ([`Room::spare`]). If each made all the room, most keys would leave; if the first
//! did, its hot keys would leave before the cold ones of others.
//!
//! Room is made of dead records, by compaction. While few are dead, keys are evicted, if the policy
//! allows it: they are the dead of the next compaction. So no key leaves while
//! [`DEAD_PERCENT_KEPT`] or more of the log could be had without.

use crate::{call::UnixMs, error::Error, persistence::compact::Urgency, shard::Shard};

/// Records that the compactor looks at before it is asked again whether there is room.
const STEP_RECORDS: usize = 64;

/// Extents of the shard's part of the limit for each free one that keeps its memory for the next
/// use.
const EXTENTS_FOR_ONE_FREE: u64 = 64;

/// Where nothing could be made of the dead bytes, one looks again when so many more died as are
/// this part of an extent.
const DEAD_STEPS: u64 = 256;

/// The part of the limit by which it may be exceeded while room is being made.
const EXCESS_PART: u64 = 128;
/// The same while the room is being made by others, who may be late: by another shard, or by the
/// sweep of what was flushed. Only beyond it do keys leave that came after a flush, or whose shard
/// has less than its share.
const EXCESS_PART_AWAITED: u64 = 8;
/// The part of the limit that is kept free ahead of the writers, and the bounds of that in bytes.
const AHEAD_PART: u64 = 64;
const AHEAD_BYTES_MAX: u64 = 16 << 20;

/// A shard has a surplus if it takes this much of an equal share of the limit, in percent.
const SURPLUS_PERCENT: u64 = 75;

/// Dead records that cannot be compacted yet may exceed the limit by [`EXCESS_PART_AWAITED`], or by
/// so many bytes if that is more. Then writers wait.
const AWAITED_BYTES_MIN: u64 = 16 << 20;

/// Bytes that the log of an empty shard may take for good.
const EMPTY_LOG_BYTES_MAX: u64 = 64 << 10;

/// How long after a sweep memory that is given back may count as that of what was flushed, in
/// milliseconds.
const GIVING_BACK_MS_MAX: u64 = 1_000;

/// Dead bytes of all that the log has written, in percent, below which keys are evicted rather than
/// records compacted.
pub(crate) const DEAD_PERCENT_KEPT: u64 = 12;

/// Room made by a writer for each byte that it takes, in percent, while less than half of what is
/// ahead is left.
const PAY_PERCENT: u64 = 150;

/// Work of a writer that makes room: for each command, and for each so many bytes that it takes.
const WORK_MAX: usize = 256;
const WORK_BYTES: usize = 256;
/// How many times that a writer works when the limit is exceeded by more than [`EXCESS_PART`].
const WORK_BEYOND: usize = 4;
/// Work of a writer beyond that, when it is exceeded by more than [`EXCESS_PART_AWAITED`], at most.
const WORK_LAST: usize = 1 << 16;
/// What evicting a key counts as, in records that the compactor looks at.
const EVICTION_WORK: usize = 8;

/// What a shard knows of the limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limit {
    room: Option<Room>,
    /// What the log had written when `room` was told.
    log_bytes: u64,
    /// Dead bytes when nothing more could be made of them.
    dead_left: u64,
    /// Room that writers have taken and not made, in bytes.
    owed: u64,
    /// Keys to be evicted for the room of all shards.
    evictions_due: u64,
    /// A database was flushed and is being swept, or its memory given back. Large values that died
    /// do not count: some may always have.
    is_clearing: bool,
    /// When there was last something to sweep.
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

/// How much the node may still take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// What the whole node may take, in bytes.
    pub limit: u64,
    /// Bytes left on the whole node; negative when it takes more than it may.
    pub bytes: i64,
    /// Whether other shards can make room.
    pub elsewhere: bool,
    /// The most that eviction can free on any other shard.
    pub others: Reclaimable,
    /// Whether a shard sweeps what was flushed: there will be room without any key leaving.
    pub is_swept: bool,
    /// While all shards shrink together: bytes that this one may still take. If that is negative,
    /// it has to shrink. The others make the rest of the room.
    pub spare: Option<i64>,
}

impl Shard {
    /// Memory that the shard takes, in bytes; the page of this module says what counts.
    #[must_use]
    pub fn memory(&self) -> u64 {
        self.log_bytes() + (self.index_bytes() + self.other_bytes()) as u64
    }

    /// Tells the shard how much room the node has left now, `None` for as much as it wants.
    pub fn set_room(&mut self, room: Option<Room>) {
        let part = room.map_or(u64::MAX, |room| room.limit / u64::from(self.config.count));
        self.log.keep_free((part / EXTENTS_FOR_ONE_FREE / self.config.extent_size as u64) as usize);
        let dead_left = self.limit.dead_left.min(self.dead_bytes());
        self.limit = Limit { room, log_bytes: self.log_bytes(), dead_left, ..self.limit };
    }

    /// Bytes that are taken, and free as soon as the medium is written and synced.
    #[must_use]
    pub fn awaited_bytes(&self) -> u64 {
        self.log.bytes_awaiting()
    }

    /// Bytes of room that the node has left as far as this shard knows; negative beyond the limit.
    #[inline]
    #[must_use]
    pub fn room_left(&self) -> i64 {
        self.limit.room.map_or(i64::MAX, |room| self.left_of(room.bytes))
    }

    /// What is left of so many bytes since the core said that they were.
    #[inline]
    fn left_of(&self, bytes: i64) -> i64 {
        let grown = self.log_bytes() as i64 - self.limit.log_bytes as i64;
        bytes - grown + self.log.bytes_awaiting() as i64
    }

    /// Whether the node lacks room, and others are to make it.
    fn has_done_its_part(&self) -> bool {
        let spare = self.limit.room.and_then(|room| room.spare);
        spare.is_some_and(|spare| self.left_of(spare) >= 0)
    }

    /// Whether a command that may grow begins without making room.
    #[inline]
    #[must_use]
    pub fn has_room(&self) -> bool {
        !self.evicts_for_pool() && self.has_memory()
    }

    #[inline]
    fn has_memory(&self) -> bool {
        self.room_left() >= self.limit.room.map_or(i64::MIN, |room| room.ahead() / 2)
    }

    /// Lets a command that may grow, and takes about `bytes`, begin, as far as memory goes.
    ///
    /// # Errors
    /// Out of memory: the node takes more than it may, and no room can be made.
    #[inline]
    pub fn admit(&mut self, bytes: usize) -> Result<(), Error> {
        if self.evicts_for_pool() {
            self.make_room_in_pool(WORK_MAX);
        }
        if self.has_memory() { Ok(()) } else { self.make_room_for_growth(bytes) }
    }

    /// Whether keys are to leave because the pool is nearly full, whatever the limit of memory is.
    #[inline]
    #[must_use]
    pub fn evicts_for_pool(&self) -> bool {
        self.compactor.is_nearly_full() && self.has_evictable() && !self.has_many_pending()
    }

    /// What eviction can free here, if the node may take `limit` bytes.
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

    /// Whether room is short, and other shards have to evict for this one.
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

    /// Whether the shard can make room if it is asked to.
    #[must_use]
    pub fn can_make_room(&self) -> bool {
        !self.flushed.is_empty() || self.has_evictable() || self.has_more_dead()
    }

    /// Whether room is to be made ahead of the writers, and can be.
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

    /// Lets so many keys be evicted by and by, because other shards have evicted theirs for the
    /// room of all.
    pub fn owe_evictions(&mut self, keys: u64) {
        self.limit.evictions_due = keys;
    }

    /// A database was flushed: its memory will be free.
    pub(crate) fn await_flushed(&mut self) {
        (self.limit.is_clearing, self.limit.swept_at) = (true, self.clock);
    }

    /// Sees whether it is; `gives_back` says that there still is memory to be given back, which may
    /// as well be that of others by now.
    pub(crate) fn look_at_flushed(&mut self, gives_back: bool) {
        if self.limit.is_clearing && !self.flushed.is_empty() {
            self.limit.swept_at = self.clock;
        }
        let since_ms = self.clock.0.saturating_sub(self.limit.swept_at.0);
        self.limit.is_clearing &=
            !self.flushed.is_empty() || gives_back && since_ms < GIVING_BACK_MS_MAX;
    }

    /// Whether what was flushed is being swept, or its memory given back.
    #[must_use]
    pub fn is_sweeping_flushed(&self) -> bool {
        self.limit.is_clearing
    }

    /// Whether keys of this shard may leave for memory.
    fn may_evict(&self) -> bool {
        !self.awaits_sweep() && !self.defers_eviction()
    }

    /// Whether what was flushed makes room, and the node is about within its limit meanwhile.
    fn awaits_sweep(&self) -> bool {
        self.limit.room.is_some_and(|room| room.is_swept)
            && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
    }

    /// Whether so much is dead and waits for a sync that one should begin.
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

    /// Makes room ahead of the writers, for about `records` records looked at. Returns how many
    /// that was.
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
            // Some more, so that it is not for a slice or two.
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

    /// Lets keys leave for a pool that is nearly full, for about `records` records looked at.
    /// Returns how many that was.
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

    /// One step of that. `None` if nothing can be done now.
    fn make_some_room_in_pool(&mut self) -> Option<usize> {
        if !self.flushed.is_empty() || self.has_many_dead() {
            let made = self.reclaim(STEP_RECORDS, Urgency::Now);
            if made.or_else(|| self.reclaim(STEP_RECORDS, Urgency::Pressed)).is_some() {
                return Some(STEP_RECORDS);
            }
            // Compaction lacks room itself. More dead records would not help.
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
            // An eviction pays nothing off until its record is compacted, but may count as room.
            if self.room_left() >= wanted {
                self.limit.owed = 0;
                break;
            }
            let is_enough = if self.exceeds_by_less_than(EXCESS_PART) {
                work >= work_max
            } else {
                work >= work_max * WORK_BEYOND && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
            };
            // As in Redis, nobody is refused while more keys can leave.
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

    /// Whether there will be room although this shard can make none now.
    fn is_room_coming(&self) -> bool {
        let Some(room) = self.limit.room else { return true };
        self.has_done_its_part()
            || room.others.max(self.reclaimable(room.limit)) > Reclaimable::Nothing
            || room.elsewhere && self.exceeds_by_less_than(EXCESS_PART_AWAITED)
    }

    /// Makes some room, or something of which room can be made. Returns how many bytes that was,
    /// and how many records were looked at for it; `None` if nothing can be done.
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

    /// Lets keys leave, if they may. Returns as [`Shard::make_some_room`] does.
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

    /// Dead bytes that the compactor has not passed, and may pass.
    fn dead_bytes(&self) -> u64 {
        // The walk also passes what lives: marks of transactions that are not stable yet.
        let dead = self.log.usage().bytes_dead;
        dead.saturating_sub(self.compactor.bytes_passed(&self.log))
            .saturating_sub(self.log.bytes_dead_pending())
    }

    /// Whether so much is dead that nothing need be evicted.
    fn has_many_dead(&self) -> bool {
        self.has_more_dead() && self.dead_bytes() * 100 > self.log_bytes() * DEAD_PERCENT_KEPT
    }

    /// The same, for dead records that can be compacted after the next sync or epoch.
    fn has_many_pending(&self) -> bool {
        let much = (self.log_bytes() * DEAD_PERCENT_KEPT / 100).max(self.config.extent_size as u64);
        self.log.bytes_dead_pending() > much && self.log.bytes_dead_pending_sealed() > much
    }

    /// Whether more is dead than when nothing could be made of it.
    fn has_more_dead(&self) -> bool {
        self.dead_bytes() > self.limit.dead_left + self.config.extent_size as u64 / DEAD_STEPS
            || self.has_many_tombstones()
    }

    /// Whether the node takes less than this part of its limit more than that.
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
    /// What is kept free ahead of the writers, in bytes.
    #[inline]
    fn ahead(self) -> i64 {
        (self.limit / AHEAD_PART).min(AHEAD_BYTES_MAX) as i64
    }
}

#[cfg(test)]
mod tests;
