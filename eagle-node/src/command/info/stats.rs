//! The table of statistics that `INFO`, `/metrics` and `/health` share. A row has one getter, and
//! the statistic's name in each output that shows it.
//!
//! `/metrics` and `/health` iterate over the rows. `INFO` must keep the field order of Redis, so
//! `info_sections` refers to each row by its constant. The `redis_*` metrics need no rows, because
//! they are derived from the text of `INFO`.
//!
//! Each output writes rates, percentiles, text and process-wide values itself.
//!
//! Each shard stores its records in a *log*, whose unit of allocation is an *extent* and whose file
//! is the *pool*. A *commit* closes a batch of changes, to be persisted. *Scrubbing* verifies
//! checksums in the background. A *turn* is one iteration of a core's event loop.

use crate::{core::metrics::stats::StatsSnapshot, shared::replication::primary_link::LinkStatus};

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricKind {
    /// Only increases, unless it is reset.
    Counter,
    /// Can go up and down.
    Gauge,
}

/// What one sample of a metric describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricScope {
    /// The whole node. The sample has no label.
    Node,
    /// One core, with the label `core`.
    Core,
    /// One shard, with the label `shard`.
    Shard,
}

/// How a statistic appears in `/metrics`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MetricSpec {
    pub(crate) scope: MetricScope,
    pub(crate) kind: MetricKind,
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
}

/// One statistic, which is read from a `Source`.
pub(crate) struct StatRow<Source> {
    pub(crate) get: fn(&Source) -> u64,
    /// Its field in `INFO`.
    pub(crate) info_field: Option<&'static str>,
    /// Its Prometheus metric.
    pub(crate) metric: Option<MetricSpec>,
    /// Where `/health` has the sum over all cores. A dot separates the keys of nested objects.
    pub(crate) health_paths: &'static [&'static str],
    /// Its key in each element of `cores` in `/health`.
    pub(crate) core_health_key: Option<&'static str>,
}

/// Starts a row of [`CORE_STATS`].
const fn stat(get: fn(&StatsSnapshot) -> u64) -> StatRow<StatsSnapshot> {
    StatRow::new(get)
}

/// Starts a row of [`LINK_STATS`].
const fn link_stat(get: fn(&LinkStatus) -> u64) -> StatRow<LinkStatus> {
    StatRow::new(get)
}

impl<Source> StatRow<Source> {
    const fn new(get: fn(&Source) -> u64) -> Self {
        Self { get, info_field: None, metric: None, health_paths: &[], core_health_key: None }
    }

    const fn info(mut self, field: &'static str) -> Self {
        self.info_field = Some(field);
        self
    }

    const fn with_metric(
        mut self,
        scope: MetricScope,
        kind: MetricKind,
        name: &'static str,
        help: &'static str,
    ) -> Self {
        self.metric = Some(MetricSpec { scope, kind, name, help });
        self
    }
}

impl StatRow<StatsSnapshot> {
    const fn health(mut self, paths: &'static [&'static str]) -> Self {
        self.health_paths = paths;
        self
    }

    const fn core_health(mut self, key: &'static str) -> Self {
        self.core_health_key = Some(key);
        self
    }

    const fn shard_counter(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Shard, MetricKind::Counter, name, help)
    }

    const fn shard_gauge(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Shard, MetricKind::Gauge, name, help)
    }

    const fn core_counter(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Core, MetricKind::Counter, name, help)
    }

    const fn core_gauge(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Core, MetricKind::Gauge, name, help)
    }
}

impl StatRow<LinkStatus> {
    const fn node_counter(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Node, MetricKind::Counter, name, help)
    }

    const fn node_gauge(self, name: &'static str, help: &'static str) -> Self {
        self.with_metric(MetricScope::Node, MetricKind::Gauge, name, help)
    }
}

/// Defines a constant for each row, and a slice of all rows.
macro_rules! stat_table {
    ($(#[$doc:meta])* $table:ident of $source:ty; $($name:ident = $row:expr;)*) => {
        $(pub(in crate::command) const $name: StatRow<$source> = $row;)*
        $(#[$doc])*
        pub(crate) const $table: &[StatRow<$source>] = &[$($name),*];
    };
}

stat_table! {
    /// The statistics that each core reports. `INFO` shows their sum.
    CORE_STATS of StatsSnapshot;

    // Keyspace.
    KEYS = stat(|s| s.usage.keys as u64).health(&["keys"]).core_health("keys")
        .shard_gauge("eagle_keys_total", "Keys in all databases.");
    EXPIRING_KEYS = stat(|s| s.usage.expires as u64)
        .shard_gauge("eagle_expiring_keys", "Keys that have an expiry.");
    EXPIRED_KEYS = stat(|s| s.shard.expired).info("expired_keys").health(&["totals.expired_keys"])
        .shard_counter("eagle_expired_keys_total", "Keys removed because they expired.");
    EVICTED_KEYS = stat(|s| s.shard.evicted).info("evicted_keys").health(&["totals.evicted_keys"])
        .shard_counter("eagle_evicted_keys_total", "Keys evicted to free memory.");
    KEYSPACE_HITS = stat(|s| s.shard.hits).info("keyspace_hits").health(&["totals.keyspace_hits"]);
    KEYSPACE_MISSES = stat(|s| s.shard.misses).info("keyspace_misses")
        .health(&["totals.keyspace_misses"]);

    // Memory.
    USED_MEMORY = stat(StatsSnapshot::used_memory).info("used_memory")
        .health(&["memory.used_bytes"]);
    SHARD_MEMORY = stat(|s| s.usage.memory).core_health("memory_bytes")
        .shard_gauge("eagle_memory_bytes",
            "Memory that counts towards maxmemory, without connections.");
    INDEX_BYTES = stat(|s| s.usage.index_bytes as u64).info("index_bytes")
        .health(&["memory.index_bytes"])
        .shard_gauge("eagle_index_bytes", "Memory of the index.");
    TABLES_BYTES = stat(|s| s.usage.other_bytes as u64).health(&["memory.tables_bytes"])
        .shard_gauge("eagle_tables_bytes",
            "Memory of the tables of collections and large strings.");

    // The log.
    EXTENT_BYTES = stat(|s| s.extent_bytes).health(&["pool.extent_bytes"])
        .shard_gauge("eagle_extent_size_bytes", "Size of an extent.");
    EXTENTS_USED = stat(|s| s.usage.log_bytes / s.extent_bytes.max(1))
        .shard_gauge("eagle_extents_used", "Extents in use.");
    EXTENTS_FREE = stat(|s| s.usage.log_free_bytes / s.extent_bytes.max(1))
        .shard_gauge("eagle_extents_free", "Free extents that keep their pages.");
    LOG_BYTES = stat(|s| s.usage.log_bytes).info("log_bytes").health(&["pool.log_bytes"])
        .core_health("log_bytes")
        .shard_gauge("eagle_log_bytes", "Extents in use, in bytes.");
    LOG_LIVE_BYTES = stat(|s| s.usage.log_live_bytes).info("log_live_bytes")
        .health(&["pool.log_live_bytes"]).core_health("log_live_bytes")
        .shard_gauge("eagle_log_live_bytes", "Bytes of live records.");
    LOG_DATA_BYTES = stat(|s| s.usage.log_data_bytes).info("log_data_bytes")
        .shard_gauge("eagle_log_data_bytes", "Bytes that count towards pool-size-max.");
    LOG_DEAD_BYTES = stat(|s| s.usage.log_dead_bytes).info("log_dead_bytes")
        .health(&["pool.log_dead_bytes"]).core_health("log_dead_bytes")
        .shard_gauge("eagle_log_dead_bytes", "Bytes of dead records, which compaction will free.");
    LOG_TOMBSTONE_BYTES = stat(|s| s.usage.log_tombstone_bytes).info("log_tombstone_bytes")
        .shard_gauge("eagle_log_tombstone_bytes", "Bytes of live records that mark deletions.");
    LOG_FREE_BYTES = stat(|s| s.usage.log_free_bytes).health(&["pool.log_free_bytes"]);
    LOG_MAX_BYTES = stat(|s| s.usage.log_bytes_max)
        .shard_gauge("eagle_log_max_bytes", "Maximum size of the log.");
    COMPACTED_RECORDS = stat(|s| s.shard.moved_records).info("compacted_records")
        .health(&["pool.compacted_records"])
        .shard_counter("eagle_compacted_records_total", "Records that compaction moved.");
    COMPACTED_BYTES = stat(|s| s.shard.moved_bytes).info("compacted_bytes")
        .health(&["pool.compacted_bytes"]).core_health("compacted_bytes")
        .shard_counter("eagle_compacted_bytes_total", "Bytes that compaction moved.");

    // The pool file.
    POOL_BYTES = stat(|s| s.pool_bytes).info("eagle_pool_file_bytes").health(&["pool.bytes"])
        .core_health("pool_bytes")
        .shard_gauge("eagle_pool_bytes", "Size of the pool file.");
    POOL_FAILED = stat(|s| u64::from(s.has_storage_failed))
        .shard_gauge("eagle_pool_failed",
            "1 after a write or sync failed. Nothing is written until a restart.");
    POOL_LACKS_SPACE = stat(|s| u64::from(s.lacks_storage_space))
        .shard_gauge("eagle_pool_lacks_space",
            "1 while the pool cannot grow. Writes that do not fit are rejected.");
    COMMITS = stat(|s| s.storage.commits).info("eagle_commits").health(&["pool.commits"]);
    COMMITTED_BYTES = stat(|s| s.storage.bytes).info("eagle_committed_bytes")
        .health(&["pool.committed_bytes"])
        .shard_counter("eagle_committed_bytes_total", "Bytes that commits wrote to the pool file.");
    SYNCS = stat(|s| s.storage.syncs).info("eagle_syncs").health(&["pool.syncs"])
        .shard_counter("eagle_syncs_total", "Syncs of the pool file.");
    SYNCS_DELAYED = stat(|s| s.storage.syncs_delayed).info("aof_delayed_fsync")
        .health(&["pool.syncs_delayed"])
        .shard_counter("eagle_syncs_delayed_total",
            "Times that a sync was due while the previous one was in flight.");
    SYNCS_IN_FLIGHT = stat(|s| s.syncs_in_flight).info("aof_pending_bio_fsync")
        .shard_gauge("eagle_syncs_in_flight", "Syncs in flight.");
    SYNCS_UNRECORDED = stat(|s| s.syncs_unrecorded).info("eagle_syncs_unrecorded");
    SYNC_STALLS = stat(|s| s.storage.sync_stalls).info("eagle_sync_stalls")
        .shard_counter("eagle_sync_stalls_total",
            "Times that writers had to wait, because writes were unsynced for five seconds.");
    GROWTHS_FAILED = stat(|s| s.storage.growths_failed).info("eagle_growths_failed")
        .health(&["pool.growths_failed"])
        .shard_counter("eagle_pool_growths_failed_total", "Times that the pool could not grow.");

    // Recovery.
    RECOVERY_RECORDS = stat(|s| s.recovery.records).info("eagle_recovery_records")
        .health(&["recovery.records"])
        .shard_gauge("eagle_recovery_records", "Intact records found at startup.");
    RECOVERY_BYTES = stat(|s| s.recovery.bytes).info("eagle_recovery_bytes")
        .health(&["recovery.bytes"])
        .shard_gauge("eagle_recovery_bytes", "Bytes of the intact records found at startup.");
    RECOVERY_TORN_BYTES = stat(|s| s.recovery.torn_bytes).info("eagle_recovery_torn_bytes")
        .health(&["recovery.torn_bytes"])
        .shard_gauge("eagle_recovery_torn_bytes",
            "Bytes of unfinished transactions and extents that were dropped at startup.");
    RECOVERY_DAMAGED = stat(|s| s.recovery.damaged).info("eagle_recovery_damaged")
        .health(&["recovery.damaged"])
        .shard_gauge("eagle_recovery_damaged_places", "Damaged regions found at startup.");
    RECOVERY_QUARANTINED_BYTES = stat(|s| s.recovery.quarantined_bytes)
        .info("eagle_recovery_quarantined_bytes").health(&["recovery.quarantined_bytes"])
        .shard_gauge("eagle_recovery_quarantined_bytes",
            "Damaged bytes that were copied to a quarantine file.");
    RECOVERY_KEYS_LOST = stat(|s| s.recovery.keys_lost).info("eagle_recovery_keys_lost")
        .health(&["recovery.lost_keys"])
        .shard_gauge("eagle_recovery_lost_keys",
            "Keys dropped at startup because parts of them were lost.");

    // Scrubbing.
    SCRUB_PASSES = stat(|s| s.scrub.passes).info("eagle_scrub_passes")
        .health(&["pool.scrub_passes"])
        .shard_counter("eagle_scrub_passes_total", "Completed scrub passes over all records.");
    SCRUB_RECORDS = stat(|s| s.scrub.records).info("eagle_scrub_records")
        .shard_counter("eagle_scrub_records_total", "Records that scrubbing verified.");
    SCRUB_BYTES = stat(|s| s.scrub.bytes).info("eagle_scrub_bytes")
        .shard_counter("eagle_scrub_bytes_total", "Bytes of the records that scrubbing verified.");
    SCRUB_FILE_PASSES = stat(|s| s.scrub.file_passes).info("eagle_scrub_file_passes")
        .shard_counter("eagle_scrub_file_passes_total",
            "Completed comparisons of the used and synced part of the pool file with memory.");
    SCRUB_FILE_BYTES = stat(|s| s.scrub.file_bytes).info("eagle_scrub_file_bytes")
        .shard_counter("eagle_scrub_file_bytes_total",
            "Bytes of the pool file that were compared with memory.");
    SCRUB_DAMAGED = stat(|s| s.scrub.damaged).info("eagle_scrub_damaged")
        .health(&["pool.scrub_damaged"])
        .shard_counter("eagle_scrub_damaged_total",
            "Damaged records, and regions of the pool file that differ from memory.");
    SCRUB_REPAIRED = stat(|s| s.scrub.repaired).info("eagle_scrub_repaired")
        .shard_counter("eagle_scrub_repaired_total",
            "Damaged regions of the pool file that were written again from memory.");
    UNVERIFIED_BYTES = stat(|s| s.unverified_bytes).info("eagle_unverified_bytes");
    DAMAGED_EXTENTS = stat(|s| s.damaged_extents).info("eagle_damaged_extents");
    DAMAGED_KEYS = stat(|s| s.damaged_keys.len() as u64).info("eagle_damaged_keys")
        .shard_gauge("eagle_damaged_keys", "Keys that are known to be damaged, up to 100.");

    // Data that is not in memory.
    COLD_BYTES = stat(|s| s.cold.cold_bytes).info("eagle_cold_bytes")
        .shard_gauge("eagle_cold_bytes", "Bytes of records that are only on the disk.");
    CACHE_BYTES = stat(|s| s.cold.cache_bytes).info("eagle_cache_bytes")
        .shard_gauge("eagle_cache_bytes", "Memory of the records that were read from the disk.");
    CACHE_HITS = stat(|s| s.cold.cache_hits).info("eagle_cache_hits")
        .shard_counter("eagle_cache_hits_total", "Disk reads that the cache has saved.");
    DISK_READS = stat(|s| s.cold.disk_reads).info("eagle_disk_reads")
        .shard_counter("eagle_disk_reads_total", "Reads of records from the disk.");
    DISK_READ_TIME = stat(|s| s.disk_read_us).info("eagle_disk_read_us");
    DISK_LOADS = stat(|s| s.cold.extent_loads).info("eagle_disk_loads")
        .shard_counter("eagle_disk_loads_total", "Extents that were read from the disk whole.");
    DISK_WAITING = stat(|s| s.disk_waiting).info("eagle_disk_waiting")
        .shard_gauge("eagle_disk_waiting_requests", "Requests that wait for the disk.");
    DISK_ERRORS = stat(|s| s.cold.read_errors).info("eagle_disk_errors")
        .shard_counter("eagle_disk_errors_total",
            "Records and extents that could not be read from the disk, or were damaged.");
    DISK_STALLS = stat(|s| s.cold.stalls).info("eagle_disk_stalls")
        .shard_counter("eagle_disk_stalls_total",
            "Reads of a record on the disk that blocked a thread.");

    // Commands and turns.
    COMMANDS = stat(StatsSnapshot::commands_processed).info("total_commands_processed")
        .health(&["totals.commands"])
        .core_counter("eagle_core_commands_total", "Commands of the thread's clients.");
    REQUESTS_SERVED = stat(|s| s.stats.peer_requests_served).info("commands_of_other_cores")
        .core_health("questions_served")
        .core_counter("eagle_core_questions_served_total",
            "Requests that this thread executed for other threads.");
    REQUESTS_IN_FLIGHT = stat(|s| s.requests_in_flight).core_health("questions_in_flight")
        .core_gauge("eagle_core_questions_in_flight",
            "Requests to other threads that await a response.");
    LENT_TURNS = stat(|s| s.stats.lent_turns).info("lent_turns")
        .core_counter("eagle_lent_turns_total",
            "Turns that another thread ran while this one slept.");
    DIRECT_TRANSACTIONS = stat(|s| s.stats.direct_transactions).info("direct_transactions")
        .core_counter("eagle_direct_transactions_total",
            "Scripts, transactions and multi-shard commands that ran without locks.");
    PIPELINE_ORDER_WAITS = stat(|s| s.stats.pipeline_order_waits).info("pipeline_order_waits")
        .core_counter("eagle_pipeline_order_waits_total",
            "Commands that waited for earlier ones of their pipeline on another shard.");
    PIPELINE_REPEATED_READS = stat(|s| s.stats.pipeline_repeated_reads)
        .info("pipeline_repeated_reads").core_counter("eagle_pipeline_repeated_reads_total",
            "Pipelined reads that ran again, because the key of an earlier one had changed.");
    SEARCH_REPEATS = stat(|s| s.stats.search_repeats).info("search_repeats")
        .core_counter("eagle_search_repeats_total",
            "Searches that ran again, because a write had changed their data.");
    SEARCH_WRITE_WAITS = stat(|s| s.stats.search_write_waits).info("search_write_waits")
        .core_counter("eagle_search_write_waits_total",
            "Writes that waited for a search of the data that they change.");
    MOVED_CONNECTIONS = stat(|s| s.stats.moved_connections).info("moved_connections")
        .core_counter("eagle_moved_connections_total",
            "Connections that moved from this thread to another.");
    SHIPPED_TRANSACTIONS = stat(|s| s.stats.shipped_transactions).info("shipped_transactions")
        .core_counter("eagle_shipped_transactions_total",
            "Scripts and transactions that ran on the thread of their keys, as one request.");
    TURNS = stat(|s| s.stats.turns).info("eventloop_cycles")
        .core_counter("eagle_core_turns_total", "Turns of the event loop that did any work.");

    // Clients.
    CONNECTED_CLIENTS = stat(|s| s.clients).info("connected_clients").health(&["clients.connected"])
        .core_health("connections")
        .core_gauge("eagle_core_connections", "Open connections.");
    CLIENTS_MEMORY = stat(|s| s.clients_memory).info("mem_clients_normal")
        .health(&["clients.bytes", "memory.clients_bytes"])
        .core_gauge("eagle_core_clients_bytes", "Memory of connections and their buffers.");
    CONNECTIONS_RECEIVED = stat(|s| s.stats.connections).info("total_connections_received")
        .health(&["totals.connections"])
        .core_counter("eagle_core_connections_received_total", "Connections accepted.");
    REJECTED_CONNECTIONS = stat(|s| s.stats.rejected_connections).info("rejected_connections")
        .health(&["clients.rejected"]);
    EVICTED_CLIENTS = stat(|s| s.stats.evicted_clients).info("evicted_clients")
        .health(&["clients.evicted"]);
    NET_INPUT_BYTES = stat(|s| s.stats.bytes_in).info("total_net_input_bytes")
        .health(&["totals.in_bytes"])
        .core_counter("eagle_core_net_input_bytes_total", "Bytes received.");
    NET_OUTPUT_BYTES = stat(|s| s.stats.bytes_out).info("total_net_output_bytes")
        .health(&["totals.out_bytes"])
        .core_counter("eagle_core_net_output_bytes_total", "Bytes sent.");
}

stat_table! {
    /// The statistics of a replica's link to its primary.
    LINK_STATS of LinkStatus;

    LINK_UP = link_stat(|s| u64::from(s.is_up))
        .node_gauge("eagle_link_up", "1 while the link to the primary is up.");
    LINK_LAG_BYTES = link_stat(|s| s.received_offset.saturating_sub(s.applied_offset))
        .info("eagle_link_lag_bytes")
        .node_gauge("eagle_link_lag_bytes",
            "Bytes received from the primary that are not applied yet.");
    LINK_OFFSET = link_stat(|s| s.applied_offset).info("slave_repl_offset")
        .node_gauge("eagle_link_offset_bytes", "Bytes of the replication stream that are applied.");
    LINK_DIVERGENCES = link_stat(|s| s.divergences).info("eagle_link_divergences")
        .node_counter("eagle_link_divergences_total",
            "Times that a command of the primary could not be applied.");
    LINK_FAILED_FULL_SYNCS = link_stat(|s| s.failed_full_syncs).info("eagle_link_failed_full_syncs")
        .node_counter("eagle_link_failed_full_syncs_total",
            "Full syncs from the primary that began and failed.");
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_two_rows_share_a_name_in_one_output() {
        // A duplicate would silently overwrite a JSON key, or make Prometheus reject the scrape.
        fn names<Source>(row: &StatRow<Source>) -> Vec<(&'static str, &'static str)> {
            let mut names: Vec<_> = row.health_paths.iter().map(|path| ("health", *path)).collect();
            names.extend(row.info_field.map(|field| ("info", field)));
            names.extend(row.metric.map(|metric| ("metric", metric.name)));
            names.extend(row.core_health_key.map(|key| ("core", key)));
            assert!(!names.is_empty(), "a row that no output shows");
            names
        }
        let mut seen = HashSet::new();
        for name in CORE_STATS.iter().flat_map(names).chain(LINK_STATS.iter().flat_map(names)) {
            assert!(seen.insert(name), "{name:?} twice");
        }
    }
}
