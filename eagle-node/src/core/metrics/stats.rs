//! A core's statistics: plain counters that no other thread touches. `INFO` sums them over all
//! cores.
//!
//! Call counts are exact. `call_times` describes how their durations are measured.

use std::collections::BTreeMap;

use ahash::AHashSet;
use eagle_shard::{
    DamagedKey, ScrubStats,
    search::IndexSummary,
    shard::{ShardStats, ShardUsage},
};

use super::hot_keys::KeyStats;
use crate::{
    acl,
    engine::{
        durability::stats::StorageStats,
        histogram::{Histogram, LatencyBucket},
        latency_events,
    },
    origin::{ConnId, CoreId},
    table::{self, CommandRow},
};

/// The maximum number of distinct error codes that are counted. Without a limit, a client that
/// invents codes could exhaust memory.
const ERROR_CODES_MAX: usize = 128;

/// Adds these fields of one struct to those of another.
macro_rules! add_fields {
    ($sum:expr, $other:expr; $($field:ident)+) => { $($sum.$field += $other.$field;)+ };
}

fn add_each<T: Copy + std::ops::AddAssign>(sums: &mut [T], others: &[T]) {
    sums.iter_mut().zip(others).for_each(|(sum, other)| *sum += *other);
}

/// The counters of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandStats {
    /// Executions, failed ones included.
    pub calls: u64,
    /// Their total time, in nanoseconds.
    pub ns: u64,
    /// Requests refused before execution: arity, authentication, memory.
    pub rejected: u64,
    /// The rejected requests that the client's core had already counted in `calls`.
    pub(super) rejected_after_start: u64,
    /// Executions that ended in an error.
    pub failed: u64,
}

impl CommandStats {
    /// Whether nothing was counted. A node's own flush has only a duration.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        Self { ns: 0, ..*self } == Self::default()
    }

    fn add(&mut self, other: Self) {
        add_fields!(self, other; calls ns rejected rejected_after_start failed);
    }
}

/// How much a snapshot of the stats has. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StatsDetail {
    Basic,
    /// The sums over all commands, and the pool's disk space, which takes a system call.
    Totals,
    /// The counters of each command.
    Counters,
    /// The histograms.
    Latencies,
    /// The lengths of values, for which the shard reads keys.
    KeySizes,
}

/// One core's counters since startup or `CONFIG RESETSTAT`.
#[derive(Clone, Debug)]
pub struct CoreStats {
    /// Connections accepted.
    pub connections: u64,
    /// Connections refused: too many clients.
    pub rejected_connections: u64,
    /// Connections closed because their unread replies exceeded a limit.
    pub closed_by_output_limit: u64,
    /// Clients disconnected because of `maxmemory-clients`.
    pub evicted_clients: u64,
    /// Connections closed because their unexecuted requests exceeded a limit.
    pub closed_by_input_limit: u64,
    /// Denied commands and logins, by [`acl::log::DenialReason`].
    pub acl_denials: [u64; acl::log::REASON_COUNT],
    /// The number of socket reads.
    pub reads: u64,
    /// The number of socket writes.
    pub writes: u64,
    /// Event loop turns that did any work.
    pub turns: u64,
    /// The total time of these turns, in nanoseconds.
    pub turns_ns: u64,
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent.
    pub bytes_out: u64,
    /// Requests of other cores that were executed here.
    pub peer_requests_served: u64,
    /// Scripts and transactions of this core's clients that locked all keys of several shards.
    pub all_shards_locks: u64,
    /// The time of the scripts that held all cores instead, in nanoseconds.
    pub all_shards_script_ns: u64,
    /// Turns that another core's thread ran, so that this one could stay asleep.
    pub lent_turns: u64,
    /// Scripts, transactions and multi-shard commands that called the shards of other cores from
    /// their own thread, without key locks.
    pub direct_transactions: u64,
    /// Commands that waited for earlier ones of their pipeline.
    pub pipeline_order_waits: u64,
    /// Pipelined reads that ran again, because the key of an earlier one had changed.
    pub pipeline_repeated_reads: u64,
    /// Searches that ran again, because a write had changed their data.
    pub search_repeats: u64,
    /// Writes that waited for a search.
    pub search_write_waits: u64,
    /// Connections that have moved from this core to another.
    pub moved_connections: u64,
    /// Scripts and transactions that were sent to the core of their keys as one request.
    pub shipped_transactions: u64,
    /// Indexed by [`CommandRow::index`].
    pub(super) commands: Vec<CommandStats>,
    /// The latency of each command, if tracked. Indexed by [`CommandRow::index`].
    latencies: Vec<Option<Histogram>>,
    tracks_latency: bool,
    /// How long a request waits before the core handles it. Measured with probes, so there are
    /// samples even without client traffic.
    pub request_waits: Histogram,
    /// How long messages from other cores waited before this one handled them.
    pub message_waits: Histogram,
    /// How often cores could not be held, by reason.
    pub lock_fallbacks: BTreeMap<&'static str, u64>,
    /// Error replies by code, and by the [`CommandRow::index`] of the command.
    pub(super) errors: BTreeMap<String, BTreeMap<Option<u16>, u64>>,
    rates: RateSampler,
}

impl Default for CoreStats {
    fn default() -> Self {
        Self {
            connections: 0,
            rejected_connections: 0,
            closed_by_output_limit: 0,
            evicted_clients: 0,
            closed_by_input_limit: 0,
            acl_denials: [0; acl::log::REASON_COUNT],
            reads: 0,
            writes: 0,
            turns: 0,
            turns_ns: 0,
            bytes_in: 0,
            bytes_out: 0,
            peer_requests_served: 0,
            all_shards_locks: 0,
            all_shards_script_ns: 0,
            lent_turns: 0,
            direct_transactions: 0,
            pipeline_order_waits: 0,
            pipeline_repeated_reads: 0,
            search_repeats: 0,
            search_write_waits: 0,
            moved_connections: 0,
            shipped_transactions: 0,
            commands: vec![CommandStats::default(); table::row_count()],
            latencies: vec![None; table::row_count()],
            tracks_latency: true,
            request_waits: Histogram::default(),
            message_waits: Histogram::default(),
            lock_fallbacks: BTreeMap::new(),
            errors: BTreeMap::new(),
            rates: RateSampler::default(),
        }
    }
}

impl CoreStats {
    /// Adds another core's counters.
    fn add(&mut self, other: &Self) {
        add_fields!(self, other; connections rejected_connections closed_by_output_limit
            evicted_clients closed_by_input_limit reads writes turns turns_ns bytes_in bytes_out
            all_shards_script_ns
            peer_requests_served all_shards_locks lent_turns direct_transactions moved_connections
            pipeline_order_waits pipeline_repeated_reads search_repeats search_write_waits
            shipped_transactions);
        add_each(&mut self.acl_denials, &other.acl_denials);
        for (command, addend) in self.commands.iter_mut().zip(&other.commands) {
            command.add(*addend);
        }
        for (latency, addend) in self.latencies.iter_mut().zip(&other.latencies) {
            if let Some(addend) = addend {
                latency.get_or_insert_default().add(addend);
            }
        }
        self.request_waits.add(&other.request_waits);
        self.message_waits.add(&other.message_waits);
        for (reason, count) in &other.lock_fallbacks {
            *self.lock_fallbacks.entry(reason).or_default() += count;
        }
        for (code, by_command) in &other.errors {
            let own = self.errors.entry(code.clone()).or_default();
            by_command.iter().for_each(|(row, count)| *own.entry(*row).or_default() += count);
        }
    }

    /// A copy whose tables and histograms are empty unless this level of detail has them.
    pub(crate) fn copy(&self, detail: StatsDetail) -> Self {
        let has = |level| detail >= level;
        let histogram = |all: &Histogram| {
            if has(StatsDetail::Latencies) { all.clone() } else { Histogram::without_buckets() }
        };
        Self {
            commands: if has(StatsDetail::Counters) { self.commands.clone() } else { Vec::new() },
            latencies: if has(StatsDetail::Latencies) {
                self.latencies.clone()
            } else {
                Vec::new()
            },
            request_waits: histogram(&self.request_waits),
            message_waits: histogram(&self.message_waits),
            lock_fallbacks: self.lock_fallbacks.clone(),
            errors: self.errors.clone(),
            rates: self.rates.clone(),
            ..*self
        }
    }

    /// The sums over all commands, if this level of detail has them.
    pub(crate) fn command_totals(&self, detail: StatsDetail) -> CommandStats {
        let mut totals = CommandStats::default();
        if detail >= StatsDetail::Totals {
            self.commands.iter().for_each(|command| totals.add(*command));
        }
        totals
    }

    /// Counts an executed command.
    #[inline]
    pub fn count_call(&mut self, row: &CommandRow) {
        self.commands[usize::from(row.index)].calls += 1;
    }

    /// Records the duration of a call, which another core may have counted.
    #[inline]
    pub fn record_call_time(&mut self, row: &CommandRow, ns: u64) {
        let index = usize::from(row.index);
        self.commands[index].ns += ns;
        if self.tracks_latency {
            self.latencies[index].get_or_insert_default().record(LatencyBucket::from_ns(ns), ns);
        }
    }

    /// Adds to the time of a call that was recorded before.
    pub(crate) fn add_call_time(&mut self, row: &CommandRow, ns: u64) {
        self.commands[usize::from(row.index)].ns += ns;
    }

    /// Counts an error reply (`ERR syntax error`), by command if there was one. The first word is
    /// the code. As in Redis, a line without a short first word counts as `ERR`.
    pub(super) fn count_error_code(&mut self, row: Option<&CommandRow>, line: impl AsRef<[u8]>) {
        const CODE_MAX: usize = 30;
        let line = line.as_ref();
        let space_at = line.iter().take(CODE_MAX + 1).position(|byte| *byte == b' ');
        let code = space_at.map_or(&b"ERR"[..], |space_at| &line[..space_at]);
        let code = String::from_utf8_lossy(code);
        let row = row.map(|row| row.index);
        if let Some(by_command) = self.errors.get_mut(code.as_ref()) {
            *by_command.entry(row).or_default() += 1;
        } else if self.errors.len() < ERROR_CODES_MAX {
            self.errors.insert(code.into_owned(), [(row, 1)].into());
        }
    }

    /// Counts a transaction that locks its keys because it cannot hold its cores.
    pub(crate) fn count_lock_fallback(&mut self, reason: &'static str) {
        *self.lock_fallbacks.entry(reason).or_default() += 1;
    }

    /// Records a turn and its duration.
    pub fn record_turn(&mut self, ns: u64) {
        self.turns += 1;
        self.turns_ns += ns;
    }

    /// Samples the counters for rates, about ten times a second.
    pub fn tick(&mut self, mono_us: u64) {
        let commands = self.commands.iter().map(|command| command.calls).sum();
        self.rates
            .sample(mono_us, [commands, self.bytes_in, self.bytes_out, self.turns, self.turns_ns]);
    }

    /// Turns latency tracking on or off (`latency-tracking`). Turning it off drops the histograms.
    pub fn track_latency(&mut self, track: bool) {
        self.tracks_latency = track;
        if !track {
            self.latencies.fill(None);
        }
    }

    /// Per-second rates over roughly the last 1.5 s: commands, bytes in, bytes out, turns, and turn
    /// nanoseconds.
    #[must_use]
    pub fn rates(&self) -> [f64; RATE_COUNT] {
        self.rates.per_second()
    }

    /// Resets all counters.
    pub fn reset(&mut self) {
        *self = Self { tracks_latency: self.tracks_latency, ..Self::default() };
    }
}

/// The number of rates: see [`CoreStats::rates`].
pub const RATE_COUNT: usize = 5;

/// A ring of recent counter samples, for computing rates.
#[derive(Clone, Debug, Default)]
struct RateSampler {
    samples: [(u64, [u64; RATE_COUNT]); RateSampler::SAMPLES],
    /// The total number of samples taken.
    taken: usize,
}

impl RateSampler {
    const SAMPLES: usize = 16;
    /// An idle core samples less often. Older samples would hide a load that has just begun.
    const AGE_US_MAX: u64 = 2_000_000;

    fn sample(&mut self, mono_us: u64, counters: [u64; RATE_COUNT]) {
        self.samples[self.taken % Self::SAMPLES] = (mono_us, counters);
        self.taken += 1;
    }

    fn per_second(&self) -> [f64; RATE_COUNT] {
        if self.taken < 2 {
            return [0.0; RATE_COUNT];
        }
        let sample = |nth: usize| self.samples[nth % Self::SAMPLES];
        let (to_us, to) = sample(self.taken - 1);
        let mut earlier = (self.taken.saturating_sub(Self::SAMPLES)..self.taken - 1).map(sample);
        let oldest = earlier.find(|(us, _)| us + Self::AGE_US_MAX >= to_us);
        let (from_us, from) = oldest.unwrap_or_else(|| sample(self.taken - 2));
        let seconds = to_us.saturating_sub(from_us).max(1) as f64 / 1e6;
        std::array::from_fn(|i| to[i].saturating_sub(from[i]) as f64 / seconds)
    }
}

/// The key stats of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatabaseStats {
    /// Keys.
    pub keys: u64,
    /// How many of them have an expiry.
    pub expires: u64,
    /// The sum of their TTLs in milliseconds, estimated from a sample.
    pub ttl_ms_total: u128,
    /// Hashes with fields that expire.
    pub expiring_hashes: u64,
}

/// The memory stats of a core, or of the whole node after [`MemoryStats::add`].
#[derive(Clone, Debug)]
pub struct MemoryStats {
    /// The memory usage of its shard.
    pub usage: ShardUsage,
    /// Keys and bytes of the index, by database.
    pub databases: Vec<(u64, u64)>,
    /// Open connections.
    pub clients: u64,
    /// Memory of their sessions and buffers, in bytes.
    pub clients_bytes: u64,
}

impl MemoryStats {
    /// Adds another core's stats.
    pub fn add(&mut self, other: &Self) {
        add_usage(&mut self.usage, &other.usage);
        for (database, addend) in self.databases.iter_mut().zip(&other.databases) {
            database.0 += addend.0;
            database.1 += addend.1;
        }
        self.clients += other.clients;
        self.clients_bytes += other.clients_bytes;
    }
}

/// A snapshot of the stats of a core, or of the whole node after [`StatsSnapshot::add`].
#[derive(Clone, Debug)]
pub struct StatsSnapshot {
    /// Its statistics.
    pub stats: CoreStats,
    /// The sums over all commands.
    pub command_totals: CommandStats,
    /// Its rates: see [`CoreStats::rates`].
    pub rates: [f64; RATE_COUNT],
    /// The statistics of its shard.
    pub shard: ShardStats,
    /// The memory of its shard.
    pub usage: ShardUsage,
    /// Keys by database.
    pub databases: Vec<DatabaseStats>,
    /// The search indexes.
    pub indexes: Vec<IndexSummary>,
    /// Open connections.
    pub clients: u64,
    /// How many of them are blocked.
    pub blocked_clients: u64,
    /// How many of them are subscribers.
    pub subscribers: u64,
    /// Keys of its shard that are watched (`WATCH`).
    pub watched_keys: u64,
    /// The clients of any core that watch them.
    pub watching_clients: AHashSet<(CoreId, ConnId)>,
    /// The distinct channels, patterns, shard channels and tracking prefixes in use on any core,
    /// among those that this core counts. Each name is counted by the core that it hashes to.
    pub subscription_counts: [u64; 4],
    /// The number of tracked keys, of (key, client) pairs, and of tracking clients.
    pub tracking_counts: [u64; 3],
    /// Memory of their sessions and buffers, in bytes.
    pub clients_memory: u64,
    /// The largest recent input buffer of a connection, in bytes.
    pub query_bytes_max: u64,
    /// The largest recent output buffer of a connection, in bytes.
    pub unsent_bytes_max: u64,
    /// Which commands are paused by `CLIENT PAUSE` or `DEBUG SLEEP`, if any, and for how many
    /// milliseconds: `write` or `all`.
    pub paused: Option<(&'static str, u64)>,
    /// That pause is one of `CLIENT PAUSE`, and not the server's own.
    pub has_client_pause: bool,
    /// Requests to other cores that have no response yet.
    pub requests_in_flight: u64,
    /// The counters of its storage.
    pub storage: StorageStats,
    /// Syncs in flight.
    pub syncs_in_flight: u64,
    /// Pools that have not recorded their last sync yet.
    pub syncs_unrecorded: u64,
    /// The storage medium of its pool (the shard's log file): `none`, `file`, `dax` or
    /// `dax-emulated`.
    pub pool_mode: &'static str,
    /// What protects that pool at a power failure, if it is on persistent memory.
    pub pmem_protection: Option<eagle_pmem::PowerProtection>,
    /// Its writes to persistent memory.
    pub pmem: eagle_pmem::PmemStats,
    /// Whether acknowledged writes outlive the process.
    pub is_persistent: bool,
    /// Whether the checkpoint of a `BGREWRITEAOF` is incomplete.
    pub owes_checkpoint: bool,
    /// Which key commands the cluster allows.
    pub availability: ClusterAvailability,
    /// The size of an extent (the log's unit of allocation), in bytes.
    pub extent_bytes: u64,
    /// Bytes of old records that a snapshot pins.
    pub snapshot_pinned_bytes: u64,
    /// The size of its pool file, in bytes.
    pub pool_bytes: u64,
    /// The disk space allocated to that file, in bytes.
    pub pool_allocated_bytes: u64,
    /// A write or sync of its pool has failed.
    pub has_storage_failed: bool,
    /// For how long clients have waited for a write or sync that is in flight, in microseconds.
    pub disk_wait_us: u64,
    /// Its pool could not grow at the last attempt.
    pub lacks_storage_space: bool,
    /// The memory limit is exceeded, from its writers' point of view.
    pub lacks_memory: bool,
    /// The results of loading its pool.
    pub recovery: RecoveryStats,
    /// The counters of the scrubber, which rereads the log to find corruption.
    pub scrub: ScrubStats,
    /// The size of the records that have not been verified since they came from the disk.
    pub unverified_bytes: u64,
    /// The extents that are known to be damaged.
    pub damaged_extents: u64,
    /// The first keys of each shard that are known to be damaged.
    pub damaged_keys: Vec<DamagedKey>,
    /// The counters of the records that are not in memory.
    pub cold: eagle_pmem::ColdStats,
    /// The requests that wait for such records.
    pub disk_waiting: u64,
    /// The total duration of their reads, in microseconds.
    pub disk_read_us: u64,
    /// Commands in its slow log.
    pub slowlog_len: u64,
    /// The ID of the newest of them, and its duration in microseconds.
    pub last_slowlog_entry: Option<(u64, u64)>,
    /// The hottest and largest keys, while the status page requests them. Not summed over cores.
    pub key_stats: Option<Box<KeyStats>>,
    /// The latest sample of each kind of latency event, if any.
    pub latency_events:
        [Option<latency_events::LatencySample>; latency_events::LatencyEvent::ALL.len()],
    /// The work of its clients, by user, name and address.
    pub traffic: super::traffic::TrafficTable,
    /// The lengths of its values, with [`StatsDetail::KeySizes`].
    pub(crate) key_sizes: eagle_shard::keyspace::sizes::KeySizes,
    /// Its scripts and functions.
    pub scripts: ScriptStats,
}

/// Which key commands the node's cluster allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterAvailability {
    /// No key commands: the cluster is down.
    Down,
    /// Reads of the node's own keys: the cluster is down, and `cluster-allow-reads-when-down` is
    /// set.
    ReadOnly,
    /// All key commands. This is also the value without a cluster.
    Up,
}

/// The results of loading a core's pool, or all pools of the node after [`RecoveryStats::add`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryStats {
    /// Complete records, including dead ones.
    pub records: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// Bytes of an unfinished write at the end of the log that were dropped.
    pub torn_bytes: u64,
    /// The number of damaged regions.
    pub damaged: u64,
    /// Damaged bytes that were copied to a quarantine file.
    pub quarantined_bytes: u64,
    /// Keys that were dropped because parts of them were lost.
    pub keys_lost: u64,
}

impl RecoveryStats {
    /// Adds another core's stats.
    pub fn add(&mut self, other: Self) {
        add_fields!(self, other; records bytes torn_bytes damaged quarantined_bytes keys_lost);
    }
}

impl StatsSnapshot {
    /// Adds another core's stats.
    pub fn add(&mut self, other: &Self) {
        self.stats.add(&other.stats);
        self.command_totals.add(other.command_totals);
        add_each(&mut self.rates, &other.rates);
        add_shard(&mut self.shard, &other.shard);
        IndexSummary::add_all(&mut self.indexes, &other.indexes);
        add_usage(&mut self.usage, &other.usage);
        let databases = self.databases.len().max(other.databases.len());
        self.databases.resize_with(databases, DatabaseStats::default);
        for (database, addend) in self.databases.iter_mut().zip(&other.databases) {
            add_fields!(database, addend; keys expires ttl_ms_total expiring_hashes);
        }
        add_fields!(self, other; slowlog_len clients blocked_clients subscribers watched_keys
            clients_memory requests_in_flight syncs_in_flight pool_bytes snapshot_pinned_bytes
            pool_allocated_bytes cold disk_waiting disk_read_us unverified_bytes damaged_extents
            syncs_unrecorded);
        self.damaged_keys.extend_from_slice(&other.damaged_keys);
        self.last_slowlog_entry = self.last_slowlog_entry.max(other.last_slowlog_entry);
        for (spike, addend) in self.latency_events.iter_mut().zip(other.latency_events) {
            *spike = [*spike, addend].into_iter().flatten().max_by_key(|sample| sample.unix_s);
        }
        self.scripts.add(&other.scripts);
        self.traffic.add(&other.traffic);
        for (bin, count) in &other.key_sizes {
            *self.key_sizes.entry(*bin).or_default() += count;
        }
        self.watching_clients.extend(&other.watching_clients);
        add_each(&mut self.subscription_counts, &other.subscription_counts);
        add_each(&mut self.tracking_counts, &other.tracking_counts);
        self.query_bytes_max = self.query_bytes_max.max(other.query_bytes_max);
        self.unsent_bytes_max = self.unsent_bytes_max.max(other.unsent_bytes_max);
        self.paused = self.paused.or(other.paused);
        self.has_client_pause |= other.has_client_pause;
        self.storage.add(&other.storage);
        // With mixed media, the weaker one counts.
        if other.pool_mode == "file" {
            self.pool_mode = other.pool_mode;
        }
        self.pmem += other.pmem;
        self.pmem_protection = self.pmem_protection.into_iter().chain(other.pmem_protection).min();
        self.is_persistent |= other.is_persistent;
        self.owes_checkpoint |= other.owes_checkpoint;
        self.availability = self.availability.min(other.availability);
        self.has_storage_failed |= other.has_storage_failed;
        self.disk_wait_us = self.disk_wait_us.max(other.disk_wait_us);
        self.lacks_storage_space |= other.lacks_storage_space;
        self.lacks_memory |= other.lacks_memory;
        self.recovery.add(other.recovery);
        self.scrub.passes = self.scrub.passes.min(other.scrub.passes);
        add_fields!(self.scrub, other.scrub; bytes records damaged repaired file_bytes);
        self.scrub.file_passes = self.scrub.file_passes.min(other.scrub.file_passes);
    }

    /// Commands executed.
    #[must_use]
    pub fn commands_processed(&self) -> u64 {
        self.command_totals.calls.saturating_sub(self.command_totals.rejected_after_start)
    }

    /// The counters of a command.
    #[must_use]
    pub fn command(&self, row: &CommandRow) -> CommandStats {
        let counted = self.stats.commands[usize::from(row.index)];
        CommandStats {
            calls: counted.calls.saturating_sub(counted.rejected_after_start),
            rejected_after_start: 0,
            ..counted
        }
    }

    /// Time of all commands in nanoseconds.
    #[must_use]
    pub fn commands_ns(&self) -> u64 {
        self.command_totals.ns
    }

    /// A command's latency histogram, if tracking is on and it was called.
    #[must_use]
    pub fn latency(&self, row: &CommandRow) -> Option<&Histogram> {
        self.stats.latencies[usize::from(row.index)].as_ref()
    }

    /// Error replies by their code.
    pub fn errors(&self) -> impl Iterator<Item = (&str, u64)> {
        self.stats
            .errors
            .iter()
            .map(|(code, by_command)| (code.as_str(), by_command.values().sum()))
    }

    /// Error replies by the [`CommandRow::index`] of the command, if any, and by code.
    pub fn command_errors(&self) -> impl Iterator<Item = (Option<u16>, &str, u64)> {
        self.stats.errors.iter().flat_map(|(code, by_command)| {
            by_command.iter().map(move |(row, count)| (*row, code.as_str(), *count))
        })
    }

    /// Memory of data, index and connections, in bytes.
    #[must_use]
    pub fn used_memory(&self) -> u64 {
        self.usage.memory + self.clients_memory
    }
}

fn add_shard(sum: &mut ShardStats, other: &ShardStats) {
    add_fields!(sum, other; commands hits misses expired expired_fields evicted moved_records
        moved_bytes patches merged_patches);
}

fn add_usage(sum: &mut ShardUsage, other: &ShardUsage) {
    add_fields!(sum, other; keys expires index_bytes other_bytes memory log_bytes log_free_bytes
        log_live_bytes log_data_bytes log_dead_bytes log_tombstone_bytes log_bytes_max);
}

/// The script stats for `INFO`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScriptStats {
    /// The number of cached scripts.
    pub scripts: u64,
    /// The size of their sources, in bytes.
    pub source_bytes: u64,
    /// The memory of the interpreters, in bytes.
    pub engine_bytes: u64,
    /// The number of scripts evicted from the cache.
    pub evicted: u64,
    /// The number of library functions.
    pub functions: u64,
    /// The number of libraries.
    pub libraries: u64,
    /// The size of their sources, in bytes.
    pub library_bytes: u64,
}

impl ScriptStats {
    /// Adds another core's stats. All cores cache the same scripts and libraries, and share the
    /// library sources.
    pub(crate) fn add(&mut self, other: &Self) {
        self.scripts = self.scripts.max(other.scripts);
        add_fields!(self, other; source_bytes engine_bytes evicted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_count_for_their_commands() {
        // In the total and in the histogram, unless tracking is off.
        let rows: Vec<_> = crate::table::rows().collect();
        let (one, two) = (rows[0], rows[1]);
        let mut stats = CoreStats::default();
        for (row, ns) in [(one, 500), (two, 1000), (one, 1500)] {
            stats.count_call(row);
            stats.record_call_time(row, ns);
        }
        let counted = stats.latencies[usize::from(one.index)].as_ref().map(Histogram::total);
        assert_eq!(counted, Some(2));
        assert_eq!(
            stats.commands[usize::from(one.index)],
            CommandStats { calls: 2, ns: 2000, ..CommandStats::default() }
        );
        assert_eq!(stats.commands[usize::from(two.index)].ns, 1000);
        stats.track_latency(false);
        stats.record_call_time(one, 3000);
        stats.reset();
        stats.record_call_time(one, 3000);
        assert!(stats.latencies.iter().all(Option::is_none), "tracking stays off after a reset");
    }

    #[test]
    fn errors_are_counted_by_code_and_not_without_bound() {
        // A client that invents codes fills a bounded table.
        let mut stats = CoreStats::default();
        let rows: Vec<_> = crate::table::rows().collect();
        stats.count_error_code(Some(rows[0]), "ERR syntax error");
        stats.count_error_code(None, "ERR");
        stats.count_error_code(Some(rows[1]), "WRONGTYPE Operation");
        let (one, other) = (Some(rows[0].index), Some(rows[1].index));
        let counted = [
            ("ERR".to_owned(), [(one, 1), (None, 1)].into()),
            ("WRONGTYPE".to_owned(), [(other, 1)].into()),
        ];
        assert_eq!(stats.errors, counted.into());
        for i in 0..1000 {
            stats.count_error_code(Some(rows[0]), format!("CODE{i} x"));
        }
        assert_eq!(stats.errors.len(), ERROR_CODES_MAX);
    }

    #[test]
    fn rates_are_those_of_the_last_samples() {
        // 100 commands every 100 ms are 1000 per second, regardless of the earlier rate.
        let mut rates = RateSampler::default();
        assert_eq!(rates.per_second(), [0.0; RATE_COUNT]);
        let mut commands = 0;
        for tick in 0..100u64 {
            commands += if tick < 50 { 7 } else { 100 };
            rates.sample(tick * 100_000, [commands, 0, 2 * commands, 0, 0]);
        }
        assert_eq!(rates.per_second(), [1000.0, 0.0, 2000.0, 0.0, 0.0]);
    }
}
