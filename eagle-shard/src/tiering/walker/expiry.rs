//! Active expiry of *cold* keys, whose records are only in the log's file.
//!
//! The sweep over the index ([`crate::memory::expire`]) reads a few dozen records for each expired
//! key, so it skips cold ones. Instead it *notes* their *extent*, the log's unit of allocation. A
//! newly noted extent is due at once. It is loaded and *walked*: the expired keys in it are
//! removed, and the others tell when it is due again. The walk also schedules the hashes with
//! expiring fields.
//!
//! A walk only pays if it finds many expired keys. The *early* keys, which expire long before the
//! next walk, are remembered and read one by one. So the bytes read follow the keys that expire,
//! and not the size of the pool. An extent that compaction fills is noted while it is in memory.
//!
//! Notes are lost in a restart, but the index's bounds on expiry times are not. So a bucket with a
//! cold key stays due from time to time, and notes its extent again.

use std::collections::BTreeSet;

use eagle_pmem::{ExtentId, ExtentState, ExtentWalk, Log, PoolOffset, RecordKind};

use super::Availability;
use crate::{
    call::{DbId, UnixMs},
    dash::HashedKey,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
};

/// An extent is walked again when a key has expired for each so many of its bytes. That is at least
/// a quarter of its keys with an expiry. It is at most two thirds, because an early key takes
/// 16 bytes, and compaction has usually come by then.
const BYTES_PER_EXPIRED_KEY: usize = 2 << 10;
/// No walk is scheduled for so few keys.
const EXPIRED_KEYS_MIN: usize = 4;
/// How long an expired key may wait for that walk, in milliseconds.
const DELAY_MS_MAX: u64 = 60_000;
/// The early keys whose reads are awaited at a time.
const PENDING_READS_MAX: usize = 32;
/// The minimum interval between two walks of an extent, and between two sweeps of a bucket for its
/// cold keys, in milliseconds.
const INTERVAL_MS_MIN: u64 = 1_000;
/// The interval of those sweeps grows by a millisecond per this many keys, so that they take about
/// 2 % of the core, up to [`DELAY_MS_MAX`].
const KEYS_PER_INTERVAL_MS: u64 = 1_000;
/// When a key that has expired but must stay is tried again, in milliseconds.
const RETRY_MS: u64 = 5_000;
/// The records that a walk looks ahead while it waits for a read.
const LOOKAHEAD_RECORDS: usize = 64;

/// A walk in progress.
struct ExpiryWalk {
    position: ExtentWalk,
    /// When the keys that it has kept expire, and their records.
    expiries: Vec<(u64, PoolOffset)>,
    was_cold: bool,
}

/// What a walk did with a record.
enum RecordOutcome {
    /// It is dead now, or never expires.
    Done,
    /// It must be visited again at this time.
    Later(u64),
    /// Another record must be read first.
    Pending,
}

/// What is known of the expiries in an extent.
#[derive(Default)]
struct NotedExtent {
    /// Its sequence when it was noted, or 0.
    sequence: u64,
    /// When it is walked next; `u64::MAX` for never.
    walk_ms: u64,
    /// The times and records of its early keys, the earliest last.
    early_keys: Vec<(u64, PoolOffset)>,
}

impl NotedExtent {
    fn due_ms(&self) -> u64 {
        self.early_keys.last().map_or(self.walk_ms, |(time, _)| self.walk_ms.min(*time))
    }
}

/// When the noted extents are due.
#[derive(Default)]
pub(crate) struct ExtentExpiries {
    by_extent: Vec<NotedExtent>,
    /// The extents by their next walk, except for the one that is being walked.
    schedule: BTreeSet<(u64, ExtentId)>,
    /// The extents by their next early key.
    early_schedule: BTreeSet<(u64, ExtentId)>,
    /// The capacity of all lists of early keys.
    early_key_count: usize,
    walk: Option<ExpiryWalk>,
    /// Where compaction has last put a key with an expiry.
    last_moved: Option<PoolOffset>,
}

impl ExtentExpiries {
    /// Whether no extent is waiting for a walk, and no early key for its time.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.schedule.is_empty() && self.early_schedule.is_empty() && self.walk.is_none()
    }

    /// Its approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.by_extent[..]) + self.early_key_count * size_of::<(u64, PoolOffset)>()
    }

    /// Notes the extent of a cold record, and returns when it is due.
    pub(crate) fn note(&mut self, log: &Log, offset: PoolOffset) -> u64 {
        let id = log.extent_of(offset);
        let sequence = log.extent(id).sequence();
        match self.by_extent.get(id.raw() as usize) {
            Some(noted) if noted.sequence == sequence => noted.due_ms(),
            _ => {
                self.set(id, NotedExtent { sequence, ..NotedExtent::default() });
                0
            }
        }
    }

    /// Records that compaction has moved a key with an expiry here. An extent that it has filled is
    /// the next to leave memory, so a walk now saves a load.
    pub(crate) fn on_moved(&mut self, log: &Log, offset: PoolOffset) {
        if let Some(last) = self.last_moved.replace(offset)
            && log.is_tiered()
            && log.extent(log.extent_of(last)).state() == ExtentState::Sealed
        {
            self.note(log, last);
        }
    }

    /// The expiry bound that stands in for a cold record in a table of `keys` keys. Notes its
    /// extent.
    pub(crate) fn bound_for(
        &mut self,
        log: &Log,
        offset: PoolOffset,
        keys: usize,
        now: UnixMs,
    ) -> u64 {
        let interval_ms = (keys as u64 / KEYS_PER_INTERVAL_MS).clamp(INTERVAL_MS_MIN, DELAY_MS_MAX);
        self.note(log, offset).max(now.0 + interval_ms).min(UnixMs::MAX.0)
    }

    fn set(&mut self, id: ExtentId, new: NotedExtent) {
        let index = id.raw() as usize;
        self.by_extent.resize_with(self.by_extent.len().max(index + 1), NotedExtent::default);
        let noted = &mut self.by_extent[index];
        self.schedule.remove(&(noted.walk_ms, id));
        (noted.sequence, noted.walk_ms) = (new.sequence, new.walk_ms);
        if new.walk_ms < u64::MAX {
            self.schedule.insert((new.walk_ms, id));
        }
        self.change_early_keys(id, |keys| *keys = new.early_keys);
    }

    fn forget(&mut self, id: ExtentId) {
        self.set(id, NotedExtent { walk_ms: u64::MAX, ..NotedExtent::default() });
    }

    fn change_early_keys(
        &mut self,
        id: ExtentId,
        change: impl FnOnce(&mut Vec<(u64, PoolOffset)>),
    ) {
        let keys = &mut self.by_extent[id.raw() as usize].early_keys;
        if let Some((time, _)) = keys.last() {
            self.early_schedule.remove(&(*time, id));
        }
        self.early_key_count -= keys.capacity();
        change(keys);
        keys.shrink_to(2 * keys.len());
        self.early_key_count += keys.capacity();
        self.early_schedule.extend(keys.last().map(|(time, _)| (*time, id)));
    }

    /// Removes the next extent from the schedule, if it is due and can be walked.
    fn pop_due(&mut self, log: &Log, now: UnixMs, may_load: bool) -> Option<ExtentId> {
        loop {
            let &(due_ms, id) = self.schedule.first()?;
            if due_ms > now.0 || !may_load && log.is_extent_cold(id) {
                return None;
            }
            self.schedule.pop_first();
            if self.by_extent[id.raw() as usize].sequence == log.extent(id).sequence() {
                return Some(id);
            }
        }
    }
}

impl ExpiryWalk {
    /// When its extent is walked again, and which keys cannot wait for that.
    fn into_note(mut self, extent_bytes: usize, now: UnixMs) -> NotedExtent {
        let keys = self.expiries.len();
        let nth = (extent_bytes / BYTES_PER_EXPIRED_KEY)
            .clamp(keys / 4, keys * 2 / 3)
            .max(EXPIRED_KEYS_MIN);
        let mut walk_ms = u64::MAX;
        if nth < keys {
            let (_, (time, _), _) = self.expiries.select_nth_unstable(nth);
            walk_ms = (*time).max(now.0 + INTERVAL_MS_MIN);
        }
        self.expiries.retain(|(time, _)| time + DELAY_MS_MAX < walk_ms);
        self.expiries.shrink_to_fit();
        self.expiries.sort_unstable_by(|one, other| other.cmp(one));
        NotedExtent { sequence: self.position.sequence(), walk_ms, early_keys: self.expiries }
    }
}

impl Shard {
    /// Removes up to `budget` early keys that are due. Returns the budget used.
    fn expire_early_keys(&mut self, now: UnixMs, budget: usize) -> usize {
        let (mut done, mut pending) = (0, 0);
        while done < budget
            && pending < PENDING_READS_MAX
            && let Some(&(time, id)) = self.walker.expiries.early_schedule.iter().nth(pending)
            && time <= now.0
        {
            let noted = &self.walker.expiries.by_extent[id.raw() as usize];
            if noted.sequence != self.log.extent(id).sequence() {
                self.walker.expiries.forget(id);
                done += 1;
                continue;
            }
            let (_, offset) = *noted.early_keys.last().expect("it is scheduled");
            let outcome = match Availability::fetch(&self.log, offset) {
                Availability::Ready => self.visit_for_expiry(offset, now),
                Availability::Pending => RecordOutcome::Pending,
                Availability::Unreadable => RecordOutcome::Done,
            };
            if matches!(outcome, RecordOutcome::Pending) {
                pending += 1;
                continue;
            }
            self.walker.expiries.change_early_keys(id, |keys| {
                keys.pop();
                if let RecordOutcome::Later(time) = outcome {
                    keys.insert(keys.partition_point(|(other, _)| *other > time), (time, offset));
                }
            });
            done += 1;
        }
        self.flush_tombstones();
        done
    }

    /// Removes expired keys, with a budget of about `budget` records. Returns the budget used.
    pub(super) fn expire_cold_keys(&mut self, now: UnixMs, budget: usize) -> usize {
        let mut done = self.expire_early_keys(now, budget);
        while done < budget && !self.walker.expiries.is_empty() {
            let walk = self.walker.expiries.walk.take();
            let Some(mut walk) = walk.or_else(|| self.start_expiry_walk(now)) else { break };
            let (id, sequence) = (walk.position.extent(), walk.position.sequence());
            if self.log.extent(id).sequence() != sequence {
                continue;
            }
            let (used, is_finished) = match self.load_extent(id) {
                Availability::Ready => self.continue_expiry_walk(&mut walk, now, budget - done),
                Availability::Pending => (0, false),
                // Its keys are removed when a command finds them expired.
                Availability::Unreadable => continue,
            };
            done += used;
            if !is_finished {
                self.walker.expiries.walk = Some(walk);
                break;
            }
            self.end_expiry_walk(walk, now);
        }
        done
    }

    fn start_expiry_walk(&mut self, now: UnixMs) -> Option<ExpiryWalk> {
        let may_load = self.may_load();
        let id = self.walker.expiries.pop_due(&self.log, now, may_load)?;
        self.charge_load(id);
        let (position, was_cold) = (self.log.start_walk(id), self.log.is_extent_cold(id));
        Some(ExpiryWalk { position, expiries: Vec::new(), was_cold })
    }

    fn end_expiry_walk(&mut self, walk: ExpiryWalk, now: UnixMs) {
        let (id, sequence) = (walk.position.extent(), walk.position.sequence());
        if self.log.extent(id).sequence() != sequence {
            return;
        }
        if !self.log.is_tiered() {
            // It stays in memory, so the sweep takes over.
            return self.walker.expiries.forget(id);
        }
        if walk.was_cold {
            self.unload_extent(id);
        }
        self.walker
            .expiries
            .set(id, walk.into_note(self.log.extent(id).bytes_used() as usize, now));
    }

    /// Visits up to `budget` records. Returns how many, and whether the walk is at its end.
    fn continue_expiry_walk(
        &mut self,
        walk: &mut ExpiryWalk,
        now: UnixMs,
        budget: usize,
    ) -> (usize, bool) {
        let (mut position, mut done, mut ahead) = (walk.position, 0, 0);
        let mut is_finished = false;
        while done < budget && ahead < LOOKAHEAD_RECORDS {
            let Some(offset) = self.log.walk_next(&mut position).map(|found| found.offset) else {
                is_finished = ahead == 0;
                break;
            };
            match self.visit_for_expiry(offset, now) {
                // The walk resumes at the first record that waits. The next ones start their reads.
                visit if ahead > 0 || matches!(visit, RecordOutcome::Pending) => ahead += 1,
                visit => {
                    if let RecordOutcome::Later(time) = visit {
                        walk.expiries.push((time, offset));
                    }
                    (walk.position, done) = (position, done + 1);
                }
            }
        }
        self.flush_tombstones();
        (done, is_finished)
    }

    /// Removes the key of a record if it has expired.
    fn visit_for_expiry(&mut self, offset: PoolOffset, now: UnixMs) -> RecordOutcome {
        let Some((db, hashed, found)) = self.find_owner(offset) else { return RecordOutcome::Done };
        let record = self.log.read(offset);
        let expiry = record.expiry().unwrap_or(u64::MAX);
        if expiry <= now.0 && !self.is_exempt_from_eviction(record.key()) {
            match Availability::fetch_with_patch(&self.log, &self.patches, offset) {
                Availability::Pending => return RecordOutcome::Pending,
                Availability::Ready
                    if self.remove_deferring_tombstone(db, hashed, found, KeyEvent::EXPIRED) =>
                {
                    self.stats.expired += 1;
                    return RecordOutcome::Done;
                }
                Availability::Ready | Availability::Unreadable => {}
            }
        }
        if !self.log.is_tiered() {
            self.databases[usize::from(db.0)].key_index.record_expiry(found.pos, expiry);
        }
        let time = if expiry <= now.0 { now.0 + RETRY_MS } else { expiry };
        if Self::is_expiring_hash(found) {
            self.schedule_expiring_hashes(db, std::iter::once(offset), now);
        }
        if time == u64::MAX { RecordOutcome::Done } else { RecordOutcome::Later(time) }
    }

    /// The key whose current record this is, unless it is a string without an expiry.
    fn find_owner(&self, offset: PoolOffset) -> Option<(DbId, HashedKey, FoundKey)> {
        let record = self.log.read(offset);
        match record.kind() {
            RecordKind::String if record.expiry().is_some() => {}
            RecordKind::Packed | RecordKind::Head => {}
            _ => return None,
        }
        let db = self.database_index(record.db())?;
        let hashed = HashedKey::of_key(self.config.seed, record.key());
        let key_index = &self.databases[db].key_index;
        let pos = key_index.find(hashed, |entry| entry.offset() == offset.raw())?;
        Some((DbId(db as u16), hashed, FoundKey::new(&self.log, pos, key_index.entry(pos))))
    }
}
