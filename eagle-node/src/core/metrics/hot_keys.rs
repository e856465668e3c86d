//! Hot key tracking: finds the keys that cost the most time or traffic, for `HOTKEYS` and the
//! status page.
//!
//! ```text
//!  HOTKEYS START ─▶ every core ─┐
//!  the page requests /keys ─────┴▶ each command ends a timing sample (see `timing`) ─▶ the key tracker
//! ```
//!
//! While tracking is off, it costs commands nothing. The core whose thread runs a command counts
//! it, so the reports of all cores are summed. Only the costliest keys are retained: when there are
//! too many, the cheaper half is dropped. So a key's cost may be underreported, but never
//! overreported. A script's calls add their time to their keys; its own time and its bytes count
//! for its declared keys.
//!
//! The status page also shows the largest keys, and memory by key prefix. While it does, each core
//! scans some more keys on each *tick*, ten times a second.

use std::collections::BTreeMap;

use ahash::AHashMap;
use eagle_resp::Args;
use eagle_shard::{
    call::DbId,
    compact_sort::CompactSort,
    dash::DashCursor,
    shard::Shard,
    slot::{SLOT_COUNT, SlotId},
    spec::CommandSpec,
};
use smallvec::SmallVec;

use super::{
    prefixes::PrefixTable,
    slowlog::{CommandLogEntry, CommandLogKind},
    timing::CommandCost,
};
use crate::{core::metrics::CoreMetrics, origin::TurnTime};

/// The keys retained per reported key, and the minimum retained.
const RETAIN_FACTOR: usize = 8;
const RETAINED_MIN: usize = 256;
/// Longer keys are not tracked, because they would take too much memory.
const KEY_BYTES_MAX: usize = 4 << 10;
/// The number of keys on the status page.
const STATUS_PAGE_KEYS: usize = 10;
/// The keys measured per tick while the page shows the largest.
const KEYS_PER_TICK: usize = 1000;

/// An approximate top-K table of amounts by key.
#[derive(Clone, Debug, Default)]
struct TopKeys {
    by_key: AHashMap<Box<[u8]>, u64>,
}

impl TopKeys {
    fn add(&mut self, key: &[u8], amount: u64, retained: usize) {
        if let Some(sum) = self.by_key.get_mut(key) {
            *sum += amount;
        } else if key.len() <= KEY_BYTES_MAX {
            if self.by_key.len() >= 2 * retained {
                let mut amounts: Vec<u64> = self.by_key.values().copied().collect();
                let (_, median, _) = amounts.select_nth_unstable(retained);
                let median = *median;
                self.by_key.retain(|_, amount| *amount > median);
            }
            self.by_key.insert(key.into(), amount);
        }
    }

    /// The `count` largest amounts, in descending order.
    fn largest(&self, count: usize) -> Vec<(Vec<u8>, u64)> {
        top_keys(self.by_key.iter().map(|(key, amount)| (key.to_vec(), *amount)).collect(), count)
    }
}

/// Sums the amounts of each key, and returns the largest in descending order.
#[must_use]
pub fn top_keys(mut keys: Vec<(Vec<u8>, u64)>, count: usize) -> Vec<(Vec<u8>, u64)> {
    keys.compact_sort();
    keys.dedup_by(|(key, amount), (kept, sum)| {
        *sum += if key == kept { *amount } else { 0 };
        key == kept
    });
    keys.compact_sort_by(|(key, amount), (other, other_amount)| {
        other_amount.cmp(amount).then_with(|| key.cmp(other))
    });
    keys.truncate(count);
    keys
}

/// The options of `HOTKEYS START`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HotKeyOptions {
    /// Rank keys by the time of their commands.
    pub by_time: bool,
    /// Rank keys by their request and reply bytes.
    pub by_bytes: bool,
    /// The number of keys to report.
    pub count: usize,
    /// Stop after this many seconds; 0 for never.
    pub duration_s: u64,
    /// Sample one in this many commands.
    pub sample_ratio: u64,
    /// The slots whose keys are tracked; all if empty.
    pub slots: Vec<SlotId>,
}

/// A total of time and traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CostTotal {
    /// Nanoseconds.
    pub ns: u64,
    /// Bytes of requests and replies.
    pub bytes: u64,
}

impl CostTotal {
    /// Adds another total.
    pub fn add(&mut self, other: Self) {
        self.ns += other.ns;
        self.bytes += other.bytes;
    }
}

/// The result of hot key tracking.
#[derive(Clone, Debug)]
pub struct HotKeyReport {
    /// The options that it was started with.
    pub options: HotKeyOptions,
    /// Whether it is still running.
    pub is_active: bool,
    /// When it started, in Unix milliseconds.
    pub start_unix_ms: u64,
    /// Its duration, in microseconds.
    pub duration_us: u64,
    /// The user and system CPU time of the process meanwhile, in microseconds.
    pub cpu_us: [u64; 2],
    /// The total of all commands.
    pub all_total: CostTotal,
    /// The total of commands on the selected slots.
    pub selected_total: CostTotal,
    /// The total of the sampled commands.
    pub sampled_total: CostTotal,
    /// Nanoseconds by key, in descending order.
    pub by_time: Vec<(Vec<u8>, u64)>,
    /// Bytes by key, in descending order.
    pub by_bytes: Vec<(Vec<u8>, u64)>,
}

/// Accumulates the cost of commands by key.
#[derive(Clone, Debug, Default)]
struct HotKeyTracker {
    options: HotKeyOptions,
    /// Which slots are selected, indexed by slot; all if empty.
    slots: Vec<bool>,
    started: (TurnTime, [u64; 2]),
    ended: Option<(TurnTime, [u64; 2])>,
    rng: fastrand::Rng,
    all: CostTotal,
    selected: CostTotal,
    sampled: CostTotal,
    by_time: TopKeys,
    by_bytes: TopKeys,
}

impl HotKeyTracker {
    fn new(options: HotKeyOptions, now: TurnTime, cpu_us: [u64; 2]) -> Self {
        let mut slots = Vec::new();
        if !options.slots.is_empty() {
            slots.resize(SLOT_COUNT, false);
            options.slots.iter().for_each(|slot| slots[slot.index()] = true);
        }
        let rng = fastrand::Rng::with_seed(now.mono_us);
        Self { options, slots, started: (now, cpu_us), rng, ..Self::default() }
    }

    fn has_expired(&self, now: TurnTime) -> bool {
        let duration_us = now.mono_us.saturating_sub(self.started.0.mono_us);
        self.options.duration_s > 0
            && duration_us >= self.options.duration_s.saturating_mul(1_000_000)
    }

    fn record(&mut self, keys: &[&[u8]], cost: CommandCost) {
        let cost = CostTotal { ns: cost.ns, bytes: (cost.request_bytes + cost.reply_bytes) as u64 };
        self.all.add(cost);
        let is_selected =
            |key: &&&[u8]| self.slots.is_empty() || self.slots[SlotId::of(key).index()];
        let count = keys.iter().filter(is_selected).count() as u64;
        if count == 0 {
            return;
        }
        self.selected.add(cost);
        if self.options.sample_ratio > 1 && self.rng.u64(..self.options.sample_ratio) > 0 {
            return;
        }
        self.sampled.add(cost);
        let retained = (RETAIN_FACTOR * self.options.count).max(RETAINED_MIN);
        for key in keys.iter().filter(is_selected) {
            if self.options.by_time {
                self.by_time.add(key, cost.ns / count, retained);
            }
            if self.options.by_bytes {
                self.by_bytes.add(key, cost.bytes / count, retained);
            }
        }
    }

    fn report(&self, now: TurnTime, cpu_us: [u64; 2]) -> HotKeyReport {
        let (until, end_us) = self.ended.unwrap_or((now, cpu_us));
        let (started, start_cpu_us) = self.started;
        HotKeyReport {
            options: self.options.clone(),
            is_active: self.ended.is_none(),
            start_unix_ms: started.unix.0,
            duration_us: until.mono_us.saturating_sub(started.mono_us),
            cpu_us: [0, 1].map(|at| end_us[at].saturating_sub(start_cpu_us[at])),
            all_total: self.all,
            selected_total: self.selected,
            sampled_total: self.sampled,
            by_time: self.by_time.largest(RETAIN_FACTOR * self.options.count),
            by_bytes: self.by_bytes.largest(RETAIN_FACTOR * self.options.count),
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

/// The prefixes of the keys that a scan has visited.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefixSample {
    pub(crate) table: PrefixTable,
    pub(crate) visited_keys: usize,
    /// The number of keys that those stand for.
    pub(crate) all_keys: usize,
}

/// Repeatedly scans all keys, remembers the largest, and sums them by prefix.
#[derive(Clone, Debug, Default)]
struct KeySizeScan {
    /// The cursor and the visited keys of each unfinished database, by its progress and number.
    /// All advance at the same relative pace, so that an unfinished pass is a sample of all.
    cursors: BTreeMap<(usize, u16), (DashCursor, usize)>,
    prefixes: PrefixSample,
    /// Those of the last complete pass.
    previous_prefixes: Option<PrefixSample>,
    /// The results of the current pass.
    current: Vec<LargeKey>,
    /// The results of the previous pass.
    previous: Vec<LargeKey>,
}

impl KeySizeScan {
    fn advance(&mut self, shard: &Shard, now: TurnTime) {
        if self.cursors.is_empty() {
            for db in (0..shard.databases_used()).filter(|db| shard.len(DbId(*db)) > 0) {
                self.cursors.insert((0, db), (DashCursor::START, 0));
                self.prefixes.all_keys += shard.len(DbId(db));
            }
        }
        let mut work = 0;
        while work < KEYS_PER_TICK
            && let Some(((_, db), (cursor, visited_before))) = self.cursors.pop_first()
        {
            let (next, visited) =
                shard.scan_sizes(DbId(db), cursor, now.unix, |key, kind, bytes, has_ttl| {
                    Self::record(&mut self.current, DbId(db), (key, kind, bytes as u64));
                    self.prefixes.table.add_key(key, bytes as u64, has_ttl);
                });
            work += visited.max(1);
            self.prefixes.visited_keys += visited;
            if next != DashCursor::START {
                let visited = visited_before + visited;
                let millionths = visited * 1_000_000 / shard.len(DbId(db)).max(1);
                self.cursors.insert((millionths, db), (next, visited));
            }
        }
        if self.cursors.is_empty() {
            self.previous = std::mem::take(&mut self.current);
            self.prefixes.all_keys = self.prefixes.visited_keys;
            self.previous_prefixes = Some(std::mem::take(&mut self.prefixes));
        }
    }

    fn record(found: &mut Vec<LargeKey>, db: DbId, (key, kind, bytes): (&[u8], &'static str, u64)) {
        let is_full = found.len() == STATUS_PAGE_KEYS;
        if is_full && found.last().is_some_and(|last| last.bytes >= bytes) {
            return;
        }
        found.truncate(if is_full { STATUS_PAGE_KEYS - 1 } else { STATUS_PAGE_KEYS });
        let position = found.partition_point(|known| known.bytes >= bytes);
        found.insert(position, LargeKey { db, key: key.to_vec(), kind, bytes });
    }

    /// The results of this pass, plus those of the previous one that it has not seen again.
    fn keys(&self) -> Vec<LargeKey> {
        let is_new = |old: &&LargeKey| {
            !self.current.iter().any(|new| (new.db, &new.key) == (old.db, &old.key))
        };
        let mut keys: Vec<_> =
            self.current.iter().chain(self.previous.iter().filter(is_new)).cloned().collect();
        keys.compact_sort_by_key(|key| std::cmp::Reverse(key.bytes));
        keys.truncate(STATUS_PAGE_KEYS);
        keys
    }
}

/// A core's hot key trackers.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// For `HOTKEYS`.
    for_command: Option<Box<HotKeyTracker>>,
    /// For the status page.
    for_status_page: Option<Box<(HotKeyTracker, KeySizeScan)>>,
}

impl HotKeys {
    /// Whether any tracker is running.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.for_status_page.is_some()
            || self.for_command.as_ref().is_some_and(|tracker| tracker.ended.is_none())
    }

    /// Whether `HOTKEYS` tracking is running.
    pub(crate) fn is_started(&self, now: TurnTime) -> bool {
        self.for_command.as_ref().is_some_and(|own| own.ended.is_none() && !own.has_expired(now))
    }

    /// Discards the results of `HOTKEYS`. With `options`, tracking starts again.
    pub(crate) fn reset(&mut self, options: Option<HotKeyOptions>, now: TurnTime, cpu: [u64; 2]) {
        self.for_command = options.map(|options| Box::new(HotKeyTracker::new(options, now, cpu)));
    }

    /// Stops `HOTKEYS` tracking, and retains the results.
    pub(crate) fn stop(&mut self, now: TurnTime, cpu_us: [u64; 2]) {
        if let Some(tracker) = &mut self.for_command {
            tracker.ended.get_or_insert((now, cpu_us));
        }
    }

    /// The `HOTKEYS` results, if tracking was started.
    pub(crate) fn report(&self, now: TurnTime, cpu_us: [u64; 2]) -> Option<HotKeyReport> {
        Some(self.for_command.as_ref()?.report(now, cpu_us))
    }

    /// Stops tracking that has reached its duration, and tracks while the status page `is_shown`.
    pub(crate) fn poll(&mut self, is_shown: bool, now: TurnTime, cpu_us: [u64; 2]) {
        if !self.is_started(now) {
            self.stop(now, cpu_us);
        }
        if is_shown != self.for_status_page.is_some() {
            let (by_time, by_bytes, count) = (true, true, STATUS_PAGE_KEYS);
            let options = HotKeyOptions { by_time, by_bytes, count, ..HotKeyOptions::default() };
            let tracker = HotKeyTracker::new(options, now, [0; 2]);
            self.for_status_page = is_shown.then(|| Box::new((tracker, KeySizeScan::default())));
        }
    }

    /// Attributes a command's cost to its keys, if tracking is on.
    #[inline]
    pub(crate) fn record_key_cost(
        &mut self,
        spec: &CommandSpec,
        args: Args<'_>,
        cost: CommandCost,
    ) {
        if self.is_on() {
            let keys: SmallVec<_, 8> =
                spec.key_indices(args).filter_map(|index| args.get(index)).collect();
            let for_command = self.for_command.as_deref_mut().filter(|own| own.ended.is_none());
            let for_page = self.for_status_page.as_mut().map(|for_page| &mut for_page.0);
            for_command.into_iter().chain(for_page).for_each(|own| own.record(&keys, cost));
        }
    }

    /// Measures some more keys, while the status page is shown.
    pub(crate) fn scan_key_sizes(&mut self, shard: &Shard, now: TurnTime) {
        if let Some(for_page) = &mut self.for_status_page {
            for_page.1.advance(shard, now);
        }
    }
}

/// The key stats for the status page.
#[derive(Clone, Debug)]
pub struct KeyStats {
    /// The hottest keys.
    pub hot: HotKeyReport,
    /// The largest keys, in descending order.
    pub largest: Vec<LargeKey>,
    pub(crate) prefixes: PrefixSample,
    /// The slowest commands in the slow log, slowest first.
    pub slowest_commands: Vec<CommandLogEntry>,
}

impl CoreMetrics {
    /// The key stats for the status page, while it requests them.
    pub(crate) fn key_stats(&self, now: TurnTime) -> Option<Box<KeyStats>> {
        let for_page = self.hot_keys.for_status_page.as_ref()?;
        let (tracker, largest) = &**for_page;
        let mut slow: Vec<&CommandLogEntry> =
            self.command_logs[CommandLogKind::Slow as usize].entries().collect();
        slow.compact_sort_by_key(|entry| std::cmp::Reverse(entry.amount));
        Some(Box::new(KeyStats {
            hot: tracker.report(now, [0; 2]),
            largest: largest.keys(),
            prefixes: largest.previous_prefixes.as_ref().unwrap_or(&largest.prefixes).clone(),
            slowest_commands: slow.into_iter().take(STATUS_PAGE_KEYS).cloned().collect(),
        }))
    }

    /// The time in nanoseconds if hot keys are tracked, for work that no timing sample covers.
    #[inline]
    pub(crate) fn hot_key_clock(&self) -> Option<u64> {
        self.hot_keys.is_on().then(|| self.timing.now_ns())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_costliest_keys_stay() {
        // They survive among very many cheap keys that each occur once.
        let mut amounts = TopKeys::default();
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
        let mut largest = KeySizeScan::default();
        for size in (0..100).rev().chain(0..100) {
            let key = format!("{size}");
            KeySizeScan::record(&mut largest.current, DbId(0), (key.as_bytes(), "string", size));
        }
        assert_eq!(largest.current.len(), STATUS_PAGE_KEYS);
        assert!(largest.current.iter().all(|key| key.bytes >= 95));
        largest.previous = std::mem::take(&mut largest.current);
        largest.previous.dedup();
        KeySizeScan::record(&mut largest.current, DbId(0), (b"99", "string", 7));
        assert_eq!(largest.keys()[0].bytes, 98);
    }
}
