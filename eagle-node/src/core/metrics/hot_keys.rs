//! Hot key tracking: finds the keys that cost the most time or traffic, for `HOTKEYS` and the
//! status page.
//!
//! ```text
//!  HOTKEYS START ─▶ every core ─┐
//!  the page requests /keys ─────┴▶ each command ends a timing sample (see `timing`) ─▶ the key tracker
//! ```
//!
//! While tracking is off, it costs commands nothing. The core that owns a key counts it. Only the
//! costliest keys are retained: when there are too many, the cheaper half is dropped. So a key's
//! cost may be underreported, but never overreported.
//!
//! The status page also shows the largest keys. While it does, each core scans some more keys on
//! each tick.

use ahash::AHashMap;
use eagle_resp::Args;
use eagle_shard::{
    call::DbId,
    dash::Cursor,
    slot::{SLOT_COUNT, SlotId},
    spec::Spec,
};

use super::{
    slowlog::{Entry, Kind},
    timing::Cost,
};
use crate::{
    core::{Core, cluster::redirect},
    origin::Now,
};

/// The keys retained per reported key, and the minimum retained.
const KEPT_TIMES: usize = 8;
const KEPT_MIN: usize = 256;
/// Longer keys are not tracked, because they would take too much memory.
const KEY_BYTES_MAX: usize = 4 << 10;
/// The number of keys on the status page.
const SHOWN: usize = 10;
/// The keys measured per tick while the page shows the largest.
const MEASURED: usize = 1000;

/// An approximate top-K table of amounts by key.
#[derive(Clone, Debug, Default)]
struct Amounts {
    by_key: AHashMap<Box<[u8]>, u64>,
}

impl Amounts {
    fn add(&mut self, key: &[u8], amount: u64, kept: usize) {
        if let Some(sum) = self.by_key.get_mut(key) {
            *sum += amount;
        } else if key.len() <= KEY_BYTES_MAX {
            if self.by_key.len() >= 2 * kept {
                let mut amounts: Vec<u64> = self.by_key.values().copied().collect();
                let (_, median, _) = amounts.select_nth_unstable(kept);
                let median = *median;
                self.by_key.retain(|_, amount| *amount > median);
            }
            self.by_key.insert(key.into(), amount);
        }
    }

    /// The `count` largest amounts, in descending order.
    fn largest(&self, count: usize) -> Vec<(Vec<u8>, u64)> {
        top(self.by_key.iter().map(|(key, amount)| (key.to_vec(), *amount)).collect(), count)
    }
}

/// The keys with the largest amounts, in descending order.
#[must_use]
pub fn top(mut keys: Vec<(Vec<u8>, u64)>, count: usize) -> Vec<(Vec<u8>, u64)> {
    keys.sort_unstable_by(|(key, amount), (other, their)| {
        their.cmp(amount).then_with(|| key.cmp(other))
    });
    keys.truncate(count);
    keys
}

/// The options of `HOTKEYS START`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wish {
    /// Rank keys by the time of their commands.
    pub by_time: bool,
    /// Rank keys by their request and reply bytes.
    pub by_bytes: bool,
    /// The number of keys to report.
    pub count: usize,
    /// Stop after this many seconds; 0 for never.
    pub duration_s: u64,
    /// Sample one in this many commands.
    pub one_of: u64,
    /// The slots whose keys are tracked; all if empty.
    pub slots: Vec<SlotId>,
}

/// A total of time and traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// Nanoseconds.
    pub ns: u64,
    /// Bytes of requests and replies.
    pub bytes: u64,
}

impl Sum {
    /// Adds another total.
    pub fn add(&mut self, other: Self) {
        self.ns += other.ns;
        self.bytes += other.bytes;
    }
}

/// The result of hot key tracking.
#[derive(Clone, Debug)]
pub struct Found {
    /// The options that it was started with.
    pub wish: Wish,
    /// Whether it is still running.
    pub is_active: bool,
    /// When it started, in Unix milliseconds.
    pub begun_unix_ms: u64,
    /// Its duration, in microseconds.
    pub took_us: u64,
    /// The user and system CPU time of the process meanwhile, in microseconds.
    pub processor_us: [u64; 2],
    /// The total of all commands.
    pub all: Sum,
    /// The total of commands on the selected slots.
    pub chosen: Sum,
    /// The total of the sampled commands.
    pub sampled: Sum,
    /// Nanoseconds by key, in descending order.
    pub by_time: Vec<(Vec<u8>, u64)>,
    /// Bytes by key, in descending order.
    pub by_bytes: Vec<(Vec<u8>, u64)>,
}

/// Accumulates the cost of commands by key.
#[derive(Clone, Debug)]
struct Tracking {
    wish: Wish,
    /// Which slots are selected, indexed by slot; all if empty.
    slots: Vec<bool>,
    begun: (Now, [u64; 2]),
    ended: Option<(Now, [u64; 2])>,
    rng: fastrand::Rng,
    all: Sum,
    chosen: Sum,
    sampled: Sum,
    by_time: Amounts,
    by_bytes: Amounts,
}

impl Tracking {
    fn new(wish: Wish, now: Now, processor_us: [u64; 2]) -> Self {
        let mut slots = Vec::new();
        if !wish.slots.is_empty() {
            slots.resize(SLOT_COUNT, false);
            wish.slots.iter().for_each(|slot| slots[slot.index()] = true);
        }
        Self {
            wish,
            slots,
            begun: (now, processor_us),
            ended: None,
            rng: fastrand::Rng::with_seed(now.mono_us),
            all: Sum::default(),
            chosen: Sum::default(),
            sampled: Sum::default(),
            by_time: Amounts::default(),
            by_bytes: Amounts::default(),
        }
    }

    fn is_due(&self, now: Now) -> bool {
        let took_us = now.mono_us.saturating_sub(self.begun.0.mono_us);
        self.wish.duration_s > 0 && took_us >= self.wish.duration_s.saturating_mul(1_000_000)
    }

    fn note(&mut self, keys: &[&[u8]], cost: Cost) {
        let cost = Sum { ns: cost.ns, bytes: (cost.request_bytes + cost.reply_bytes) as u64 };
        self.all.add(cost);
        let is_chosen = |key: &&&[u8]| self.slots.is_empty() || self.slots[SlotId::of(key).index()];
        let count = keys.iter().filter(is_chosen).count() as u64;
        if count == 0 {
            return;
        }
        self.chosen.add(cost);
        if self.wish.one_of > 1 && self.rng.u64(..self.wish.one_of) > 0 {
            return;
        }
        self.sampled.add(cost);
        let kept = (KEPT_TIMES * self.wish.count).max(KEPT_MIN);
        for key in keys.iter().filter(is_chosen) {
            if self.wish.by_time {
                self.by_time.add(key, cost.ns / count, kept);
            }
            if self.wish.by_bytes {
                self.by_bytes.add(key, cost.bytes / count, kept);
            }
        }
    }

    fn found(&self, now: Now, processor_us: [u64; 2]) -> Found {
        let (until, until_us) = self.ended.unwrap_or((now, processor_us));
        let (begun, begun_us) = self.begun;
        Found {
            wish: self.wish.clone(),
            is_active: self.ended.is_none(),
            begun_unix_ms: begun.unix.0,
            took_us: until.mono_us.saturating_sub(begun.mono_us),
            processor_us: [0, 1].map(|at| until_us[at].saturating_sub(begun_us[at])),
            all: self.all,
            chosen: self.chosen,
            sampled: self.sampled,
            by_time: self.by_time.largest(self.wish.count),
            by_bytes: self.by_bytes.largest(self.wish.count),
        }
    }
}

/// A large key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// Its database.
    pub db: DbId,
    /// Its name.
    pub key: Vec<u8>,
    /// Its type.
    pub kind: &'static str,
    /// Its size in bytes.
    pub bytes: u64,
}

/// Repeatedly scans all keys, and remembers the largest.
#[derive(Clone, Debug, Default)]
struct Largest {
    at: (DbId, Option<Cursor>),
    /// The results of the current pass.
    found: Vec<LargeKey>,
    /// The results of the previous pass.
    before: Vec<LargeKey>,
}

impl Largest {
    fn note(found: &mut Vec<LargeKey>, db: DbId, (key, kind, bytes): (&[u8], &'static str, u64)) {
        let is_full = found.len() == SHOWN;
        if is_full && found.last().is_some_and(|last| last.bytes >= bytes) {
            return;
        }
        found.truncate(if is_full { SHOWN - 1 } else { SHOWN });
        let place = found.partition_point(|known| known.bytes >= bytes);
        found.insert(place, LargeKey { db, key: key.to_vec(), kind, bytes });
    }

    /// The results of this pass, plus those of the previous one that it has not seen again.
    fn keys(&self) -> Vec<LargeKey> {
        let is_new = |old: &&LargeKey| {
            !self.found.iter().any(|new| (new.db, &new.key) == (old.db, &old.key))
        };
        let mut keys: Vec<_> =
            self.found.iter().chain(self.before.iter().filter(is_new)).cloned().collect();
        keys.sort_by_key(|key| std::cmp::Reverse(key.bytes));
        keys.truncate(SHOWN);
        keys
    }
}

/// A core's hot key trackers.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// For `HOTKEYS`.
    asked: Option<Box<Tracking>>,
    /// For the status page.
    shown: Option<Box<(Tracking, Largest)>>,
}

impl HotKeys {
    /// Whether any tracker is running.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.shown.is_some() || self.is_asked()
    }

    fn is_asked(&self) -> bool {
        self.asked.as_ref().is_some_and(|tracking| tracking.ended.is_none())
    }
}

/// The key stats for the status page.
#[derive(Clone, Debug)]
pub struct KeyFigures {
    /// The hottest keys.
    pub hot: Found,
    /// The largest keys, in descending order.
    pub largest: Vec<LargeKey>,
    /// The slowest commands in the slow log, slowest first.
    pub slow: Vec<Entry>,
}

impl Core {
    /// Attributes a command's cost to its keys, if tracking is on.
    #[inline]
    pub(crate) fn count_keys(&mut self, spec: &Spec, args: Args<'_>, cost: Cost) {
        let hot_keys = &mut self.metrics.hot_keys;
        if hot_keys.is_on() {
            let keys = redirect::keys_of(spec, args);
            if let Some(asked) = hot_keys.asked.as_mut().filter(|asked| asked.ended.is_none()) {
                asked.note(&keys, cost);
            }
            if let Some(shown) = &mut hot_keys.shown {
                shown.0.note(&keys, cost);
            }
        }
    }

    fn processor_us(&self) -> [u64; 2] {
        [&self.shared.cpu_user_us, &self.shared.cpu_system_us]
            .map(|time| time.load(std::sync::atomic::Ordering::Relaxed))
    }

    /// Whether `HOTKEYS` tracking is running.
    #[must_use]
    pub fn counts_keys(&self, now: Now) -> bool {
        let asked = self.metrics.hot_keys.asked.as_ref();
        asked.is_some_and(|asked| asked.ended.is_none() && !asked.is_due(now))
    }

    /// Starts `HOTKEYS` tracking.
    pub fn begin_counting_keys(&mut self, wish: Wish, now: Now) {
        let tracking = Tracking::new(wish, now, self.processor_us());
        self.metrics.hot_keys.asked = Some(Box::new(tracking));
        self.follow_hot_keys();
    }

    /// Stops `HOTKEYS` tracking, and retains the results.
    pub fn end_counting_keys(&mut self, now: Now) {
        let processor_us = self.processor_us();
        if let Some(asked) = &mut self.metrics.hot_keys.asked {
            asked.ended.get_or_insert((now, processor_us));
        }
        self.follow_hot_keys();
    }

    /// Discards the `HOTKEYS` tracker and its results.
    pub fn forget_hot_keys(&mut self) {
        self.metrics.hot_keys.asked = None;
    }

    /// The `HOTKEYS` results, if tracking was started.
    #[must_use]
    pub fn hot_keys(&self, now: Now) -> Option<Found> {
        let asked = self.metrics.hot_keys.asked.as_ref()?;
        Some(asked.found(now, self.processor_us()))
    }

    /// Reconfigures the timing samples: tracking needs one per command.
    fn follow_hot_keys(&mut self) {
        self.metrics.samples.configure(&self.config, self.metrics.hot_keys.is_on());
    }

    /// Periodic work: stops tracking that has reached its duration, and scans more keys for the
    /// status page.
    pub(crate) fn tend_hot_keys(&mut self, now: Now) {
        let until_us = self.shared.keys_shown_until_us.load(std::sync::atomic::Ordering::Relaxed);
        let (is_shown, hot_keys) = (until_us > now.mono_us, &self.metrics.hot_keys);
        if hot_keys.is_asked() && hot_keys.asked.as_ref().is_some_and(|asked| asked.is_due(now)) {
            self.end_counting_keys(now);
        }
        if is_shown != self.metrics.hot_keys.shown.is_some() {
            self.metrics.hot_keys.shown = is_shown.then(|| {
                let (slots, one_of) = (Vec::new(), 1);
                let [by_time, by_bytes] = [true; 2];
                let wish = Wish { by_time, by_bytes, count: SHOWN, duration_s: 0, one_of, slots };
                Box::new((Tracking::new(wish, now, [0; 2]), Largest::default()))
            });
            self.follow_hot_keys();
        }
        if is_shown {
            self.measure_keys(now);
        }
    }

    fn measure_keys(&mut self, now: Now) {
        let (Some(shown), shard) = (&mut self.metrics.hot_keys.shown, &self.shard) else { return };
        let largest = &mut shown.1;
        let (mut measured, mut buckets) = (0, 0);
        while measured < MEASURED && buckets < MEASURED {
            let (db, cursor) = largest.at;
            let next = shard.scan_sizes(
                db,
                cursor.unwrap_or(Cursor::START),
                now.unix,
                |key, kind, bytes| {
                    measured += 1;
                    Largest::note(&mut largest.found, db, (key, kind, bytes as u64));
                },
            );
            buckets += 1;
            largest.at = (db, Some(next));
            if next == Cursor::START {
                largest.at = (DbId(db.0 + 1), None);
                if db.0 + 1 >= shard.databases_used() {
                    largest.at = (DbId(0), None);
                    largest.before = std::mem::take(&mut largest.found);
                    return;
                }
            }
        }
    }

    /// The key stats for the status page, while it requests them.
    pub(crate) fn key_figures(&self, now: Now) -> Option<Box<KeyFigures>> {
        let shown = self.metrics.hot_keys.shown.as_ref()?;
        let (tracking, largest) = &**shown;
        let mut slow: Vec<&Entry> = self.command_log(Kind::Slow).entries().collect();
        slow.sort_by_key(|entry| std::cmp::Reverse(entry.amount));
        Some(Box::new(KeyFigures {
            hot: tracking.found(now, [0; 2]),
            largest: largest.keys(),
            slow: slow.into_iter().take(SHOWN).cloned().collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_costliest_keys_stay() {
        // They survive among very many cheap keys that each occur once.
        let mut amounts = Amounts::default();
        for nth in 0..50_000_u64 {
            amounts.add(&nth.to_le_bytes(), 1, 20);
            amounts.add(if nth % 3 == 0 { b"often" } else { b"most" }, 5, 20);
        }
        let largest = amounts.largest(2);
        assert_eq!(largest[0], (b"most".to_vec(), 33_333 * 5));
        assert_eq!(largest[1].0, b"often");
        assert!(amounts.by_key.len() <= 41);
        amounts.add(&[b'x'; KEY_BYTES_MAX + 1], 1 << 40, 20);
        assert_eq!(amounts.largest(1)[0].0, b"most");
    }

    #[test]
    fn the_largest_keys_are_those_of_all_rounds() {
        // A key that this pass has seen again has its new size.
        let mut largest = Largest::default();
        for size in (0..100).rev().chain(0..100) {
            let key = format!("{size}");
            Largest::note(&mut largest.found, DbId(0), (key.as_bytes(), "string", size));
        }
        assert_eq!(largest.found.len(), SHOWN);
        assert!(largest.found.iter().all(|key| key.bytes >= 95));
        largest.before = std::mem::take(&mut largest.found);
        largest.before.dedup();
        Largest::note(&mut largest.found, DbId(0), (b"99", "string", 7));
        assert_eq!(largest.keys()[0].bytes, 98);
    }
}
