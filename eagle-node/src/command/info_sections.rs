//! The fields of each INFO section, in the order of Redis 7.2. EagleDB's own fields come last.
//!
//! Fields that apply to EagleDB have real values. The others (forks, migration) show the values of
//! an idle Redis, because tools read them. A command's duration is an average over the commands of
//! its event loop turn ([`crate::core::metrics::stats`]).
//!
//! Each shard stores its records in a *log*, whose file is the *pool*. A *commit* closes a batch of
//! changes, to be persisted. *Scrubbing* verifies checksums in the background. The `stats::`
//! constants are rows that give a field's name and getter.

use std::{fmt::Write as _, sync::atomic::Ordering};

use super::{
    info::{
        InfoContext, InfoSection,
        SectionWriter::{Metrics, Shared},
        key_sizes,
        stats::{self, StatRow},
    },
    memory::MemoryFootprint,
    modules,
};
use crate::{
    acl::log::DenialReason,
    core::{
        connection::Session,
        metrics::{
            stats::StatsDetail,
            traffic::{COUNTERS, TrafficKind},
        },
    },
    release::FeatureVersion,
    shared::replication::replicas::ReplicaStatus,
    table::all_rows,
};

#[rustfmt::skip]
pub(super) const SECTIONS: &[InfoSection] = &[
    InfoSection { name: "server", title: "Server", is_default: true,
        write: Shared(server) },
    InfoSection { name: "clients", title: "Clients", is_default: true,
        write: Metrics(StatsDetail::Basic, clients) },
    InfoSection { name: "memory", title: "Memory", is_default: true,
        write: Metrics(StatsDetail::Basic, memory) },
    InfoSection { name: "persistence", title: "Persistence", is_default: true,
        write: Metrics(StatsDetail::Totals, persistence) },
    InfoSection { name: "stats", title: "Stats", is_default: true,
        write: Metrics(StatsDetail::Totals, stats) },
    // Asks every core, so that the offset includes the connection's earlier writes.
    InfoSection { name: "replication", title: "Replication", is_default: true,
        write: Metrics(StatsDetail::Basic, replication) },
    InfoSection { name: "cpu", title: "CPU", is_default: true,
        write: Shared(cpu) },
    InfoSection { name: "modules", title: "Modules", is_default: true,
        write: Shared(modules::write_info) },
    InfoSection { name: "commandstats", title: "Commandstats", is_default: false,
        write: Metrics(StatsDetail::Counters, commandstats) },
    InfoSection { name: "errorstats", title: "Errorstats", is_default: true,
        write: Metrics(StatsDetail::Basic, errorstats) },
    InfoSection { name: "latencystats", title: "Latencystats", is_default: false,
        write: Metrics(StatsDetail::Latencies, latencystats) },
    InfoSection { name: "traffic", title: "Traffic", is_default: false,
        write: Metrics(StatsDetail::Counters, traffic) },
    InfoSection { name: "cluster", title: "Cluster", is_default: true,
        write: Shared(cluster) },
    InfoSection { name: "keyspace", title: "Keyspace", is_default: true,
        write: Metrics(StatsDetail::Basic, keyspace) },
    InfoSection { name: "keysizes", title: "Keysizes", is_default: false,
        write: Metrics(StatsDetail::KeySizes, key_sizes::write_info) },
];

/// Writes a `name:value` line.
fn write_field(text: &mut String, name: &str, value: impl std::fmt::Display) {
    text.push_str(name);
    text.push(':');
    let _ = write!(text, "{value}");
    text.push_str("\r\n");
}

/// Writes the field of a statistic that other outputs show too.
fn write_stat<Source>(text: &mut String, source: &Source, row: &StatRow<Source>) {
    let field = row.info_field.expect("the row has an INFO field");
    text.extend([field, ":", itoa::Buffer::new().format((row.get)(source)), "\r\n"]);
}

/// Writes 0 for fields that do not apply to EagleDB.
fn write_zeros(text: &mut String, names: &[&str]) {
    names.iter().for_each(|name| text.extend([name, ":0\r\n"]));
}

/// Formats a byte count in Redis' human-readable form.
fn human_bytes(count: u64) -> String {
    let units = [(1u64 << 40, 'T'), (1 << 30, 'G'), (1 << 20, 'M'), (1 << 10, 'K')];
    match units.into_iter().find(|(size, _)| count >= *size) {
        Some((size, unit)) => format!("{:.2}{unit}", count as f64 / size as f64),
        None => format!("{count}B"),
    }
}

/// Writes a byte count and its `_human` field.
fn write_bytes(text: &mut String, name: &str, count: u64) {
    write_field(text, name, count);
    text.extend([name, "_human:", &human_bytes(count), "\r\n"]);
}

fn ratio(a: u64, b: u64) -> f64 {
    if b == 0 { 0.0 } else { a as f64 / b as f64 }
}

fn server(node: &InfoContext<'_, ()>, text: &mut String) {
    // Redis' LRU clock is 24 bits of seconds.
    const LRU_MASK: u64 = (1 << 24) - 1;
    let (shared, config) = (node.shared, node.config);
    let uptime_s = node.now.mono_us.saturating_sub(shared.started_mono_us) / 1_000_000;
    write_field(text, "redis_version", &config.redis_version);
    // The values of a Redis that was built neither from a Git checkout nor with GCC.
    write_field(text, "redis_git_sha1", "00000000");
    write_field(text, "redis_git_dirty", 0);
    write_field(text, "redis_build_id", crate::VERSION);
    write_field(
        text,
        "redis_mode",
        if config.cluster.is_enabled { "cluster" } else { "standalone" },
    );
    write_field(text, "os", &shared.host.os);
    write_field(text, "arch_bits", usize::BITS);
    write_field(text, "monotonic_clock", "POSIX clock_gettime");
    write_field(text, "multiplexing_api", shared.host.io_backend);
    write_field(text, "atomicvar_api", "rust-core");
    write_field(text, "gcc_version", "0.0.0");
    write_field(text, "process_id", std::process::id());
    let supervisor = Some(shared.host.supervisor).filter(|name| !name.is_empty());
    write_field(text, "process_supervised", supervisor.unwrap_or("no"));
    write_field(text, "run_id", &shared.run_id);
    write_field(text, "tcp_port", config.port);
    for (kind, unix_s) in shared.status.certificate_expiries().filter(|(_, unix_s)| *unix_s > 0) {
        let left_s = unix_s.saturating_sub(node.now.unix.0 / 1000);
        write_field(text, &format!("tls_{kind}_cert_expires_in_seconds"), left_s);
    }
    write_field(text, "server_time_usec", node.now.unix_us());
    write_field(text, "uptime_in_seconds", uptime_s);
    write_field(text, "uptime_in_days", uptime_s / 86_400);
    write_field(text, "hz", config.value("hz"));
    write_field(text, "configured_hz", config.value("hz"));
    write_field(text, "lru_clock", (node.now.unix.0 / 1000) & LRU_MASK);
    write_field(text, "executable", &shared.host.executable);
    write_field(text, "config_file", &config.config_file);
    write_field(text, "io_threads_active", 0);
    let zone = config.cluster.reported_zone().replace(['\r', '\n'], " ");
    write_field(text, "availability_zone", zone);
    let mut listeners = Vec::new();
    let binds: String = config.bind.iter().map(|address| format!("bind={address},")).collect();
    if config.port != 0 {
        listeners.push(format!("name=tcp,{binds}port={}", config.port));
    }
    if !config.unixsocket.is_empty() {
        listeners.push(format!("name=unix,bind={}", config.unixsocket));
    }
    if config.tls.port != 0 {
        listeners.push(format!("name=tls,{binds}port={}", config.tls.port));
    }
    for (number, listener) in listeners.into_iter().enumerate() {
        write_field(text, &format!("listener{number}"), listener);
    }
    write_field(text, "server_name", "eagledb");
    write_field(text, "eagledb_version", crate::VERSION);
    write_field(text, "eagle_feature_version", shared.features.version());
    write_field(text, "eagle_feature_version_max", FeatureVersion::NEWEST);
    write_field(text, "shards", node.cores);
    write_field(text, "eagle_log_lines_lost", crate::log::dropped_lines());
}

fn clients(node: &InfoContext<'_>, text: &mut String) {
    let metrics = &node.metrics;
    write_stat(text, metrics, &stats::CONNECTED_CLIENTS);
    write_field(text, "cluster_connections", 0);
    write_field(text, "maxclients", node.config.maxclients);
    write_field(text, "client_recent_max_input_buffer", metrics.query_bytes_max);
    let unsent_bytes_max = metrics.unsent_bytes_max.max(node.shared.replicas.unsent_bytes_max());
    write_field(text, "client_recent_max_output_buffer", unsent_bytes_max);
    write_field(text, "blocked_clients", metrics.blocked_clients);
    // `tracking_counts` has the tracked keys, the (key, client) pairs and the clients.
    write_field(text, "tracking_clients", metrics.tracking_counts[2]);
    write_field(text, "pubsub_clients", metrics.subscribers);
    write_field(text, "watching_clients", metrics.watching_clients.len());
    write_zeros(text, &["clients_in_timeout_table"]);
    write_field(text, "total_watched_keys", metrics.watched_keys);
    write_zeros(text, &["total_blocking_keys", "total_blocking_keys_on_nokey"]);
    let (reason, actions, ms) = match node.metrics.paused {
        None => ("none", "none", 0),
        Some((commands, ms)) => ("client_pause", commands, ms),
    };
    write_field(text, "paused_reason", reason);
    write_field(text, "paused_actions", actions);
    write_field(text, "paused_timeout_milliseconds", ms);
}

fn memory(node: &InfoContext<'_>, text: &mut String) {
    let (metrics, config) = (&node.metrics, node.config);
    let usage = &metrics.usage;
    let used = metrics.used_memory();
    let rss = node.shared.rss_bytes.load(Ordering::Relaxed);
    let peak = node.shared.update_memory_peak(used);
    let footprint = MemoryFootprint::new(usage, metrics.clients_memory);
    write_stat(text, metrics, &stats::USED_MEMORY);
    write_field(text, "used_memory_human", human_bytes(used));
    write_bytes(text, "used_memory_rss", rss);
    write_bytes(text, "used_memory_peak", peak);
    write_field(text, "used_memory_peak_perc", format!("{:.2}%", 100.0 * ratio(used, peak)));
    write_field(text, "used_memory_overhead", footprint.overhead);
    write_field(text, "used_memory_startup", 0);
    write_field(text, "used_memory_dataset", footprint.dataset());
    write_field(
        text,
        "used_memory_dataset_perc",
        format!("{:.2}%", 100.0 * ratio(footprint.dataset(), used)),
    );
    // The log acts as the allocator. The rest of the process' RSS is its heap and code.
    write_field(text, "allocator_allocated", footprint.allocated);
    write_field(text, "allocator_active", footprint.active);
    write_field(text, "allocator_resident", footprint.resident);
    write_bytes(text, "total_system_memory", node.shared.host.memory_bytes);
    let scripts = &metrics.scripts;
    write_field(text, "used_memory_lua", scripts.engine_bytes);
    write_field(text, "used_memory_vm_eval", scripts.engine_bytes);
    write_field(text, "used_memory_lua_human", human_bytes(scripts.engine_bytes));
    write_field(text, "used_memory_scripts_eval", scripts.source_bytes);
    write_field(text, "number_of_cached_scripts", scripts.scripts);
    write_field(text, "number_of_functions", scripts.functions);
    write_field(text, "number_of_libraries", scripts.libraries);
    // Scripts and functions share the same interpreters.
    write_field(text, "used_memory_vm_functions", 0);
    write_bytes(text, "used_memory_vm_total", scripts.engine_bytes);
    write_field(text, "used_memory_functions", scripts.library_bytes);
    write_bytes(text, "used_memory_scripts", scripts.source_bytes + scripts.library_bytes);
    write_bytes(text, "maxmemory", config.maxmemory);
    write_field(text, "maxmemory_policy", config.maxmemory_policy.name());
    for (ratio_name, bytes_name, more, less) in [
        ("allocator_frag_ratio", "allocator_frag_bytes", footprint.active, footprint.allocated),
        ("allocator_rss_ratio", "allocator_rss_bytes", footprint.resident, footprint.active),
        ("rss_overhead_ratio", "rss_overhead_bytes", rss, footprint.resident),
        ("mem_fragmentation_ratio", "mem_fragmentation_bytes", rss, used),
    ] {
        write_field(text, ratio_name, format!("{:.2}", ratio(more, less)));
        write_field(text, bytes_name, more as i64 - less as i64);
    }
    let sessions = metrics.clients * size_of::<Session>() as u64;
    write_field(text, "mem_not_counted_for_evict", metrics.clients_memory.saturating_sub(sessions));
    // Replicas share the backlog.
    let backlog = node.shared.replicas.status().0.backlog_bytes;
    write_field(text, "mem_replication_backlog", backlog);
    write_field(text, "mem_total_replication_buffers", backlog);
    write_field(text, "mem_clients_slaves", node.shared.replicas.unsent_bytes_max());
    write_stat(text, metrics, &stats::CLIENTS_MEMORY);
    write_zeros(text, &["mem_cluster_links", "mem_aof_buffer"]);
    write_field(text, "mem_allocator", "libc");
    write_zeros(text, &["active_defrag_running", "lazyfree_pending_objects", "lazyfreed_objects"]);
    write_stat(text, metrics, &stats::INDEX_BYTES);
    write_stat(text, metrics, &stats::LOG_BYTES);
    write_stat(text, metrics, &stats::LOG_LIVE_BYTES);
    write_stat(text, metrics, &stats::LOG_DATA_BYTES);
    write_stat(text, metrics, &stats::LOG_DEAD_BYTES);
    write_stat(text, metrics, &stats::LOG_TOMBSTONE_BYTES);
    let budget = node.shared.physical_budget(config);
    write_field(text, "eagle_memory_budget", budget.limit().unwrap_or(0));
    write_field(text, "eagle_memory_budget_used", budget.used());
}

fn persistence(node: &InfoContext<'_>, text: &mut String) {
    let (metrics, config, loading) = (&node.metrics, node.config, &node.shared.loading);
    write_field(text, "loading", u8::from(loading.is_loading()));
    snapshot_lines(node, text);
    write_field(text, "rdb_last_load_keys_loaded", loading.keys());
    // The pools (the shards' log files) play the role of the AOF, and compaction that of its
    // rewrite, which runs continuously and never fails. Only a Redis' files are really rewritten.
    let rewrite = &node.shared.snapshots.aof;
    let has_log = metrics.is_persistent && config.appendonly();
    write_field(text, "aof_enabled", u8::from(has_log));
    let is_rewriting = rewrite.is_pending() || metrics.owes_checkpoint;
    write_field(text, "aof_rewrite_in_progress", u8::from(is_rewriting));
    write_zeros(text, &["aof_rewrite_scheduled"]);
    write_field(text, "aof_last_rewrite_time_sec", -1);
    write_field(text, "aof_current_rewrite_time_sec", -1);
    write_field(text, "aof_last_bgrewrite_status", if rewrite.has_failed() { "err" } else { "ok" });
    write_field(text, "aof_rewrites", rewrite.count());
    write_zeros(text, &["aof_rewrites_consecutive_failures"]);
    write_field(
        text,
        "aof_last_write_status",
        if metrics.has_storage_failed || node.shared.integrity.has_unlinked_pool() {
            "err"
        } else {
            "ok"
        },
    );
    write_zeros(
        text,
        &["aof_last_cow_size", "module_fork_in_progress", "module_fork_last_cow_size"],
    );
    if has_log {
        write_field(text, "aof_current_size", metrics.pool_bytes);
        write_zeros(text, &["aof_base_size", "aof_pending_rewrite", "aof_buffer_length"]);
        write_stat(text, metrics, &stats::SYNCS_IN_FLIGHT);
        write_stat(text, metrics, &stats::SYNCS_DELAYED);
    }
    if loading.is_loading() {
        loading_lines(node, text);
    }
    pool_lines(node, text);
}

/// The old records that a snapshot retains are reported as Redis' copy-on-write memory.
fn snapshot_lines(node: &InfoContext<'_>, text: &mut String) {
    let (shared, snapshots) = (node.shared, &node.shared.snapshots);
    let is_in_progress = snapshots.in_progress().is_some();
    let if_in_progress = |value: u64| if is_in_progress { value } else { 0 };
    let seconds = |ms: Option<u64>| ms.map_or(-1, |ms| (ms / 1000) as i64);
    let (done, total) = (&snapshots.keys_done, &snapshots.keys_total);
    let (done, total) = (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed));
    let retained = node.metrics.snapshot_pinned_bytes;
    write_field(text, "async_loading", 0);
    write_field(text, "current_cow_peak", if_in_progress(snapshots.record_pinned_bytes(retained)));
    write_field(text, "current_cow_size", if_in_progress(retained));
    write_field(text, "current_cow_size_age", 0);
    write_field(
        text,
        "current_fork_perc",
        format!("{:.2}", 100.0 * ratio(if_in_progress(done), total)),
    );
    write_field(text, "current_save_keys_processed", if_in_progress(done));
    write_field(text, "current_save_keys_total", if_in_progress(total));
    write_field(text, "rdb_changes_since_last_save", snapshots.unsaved_changes());
    write_field(text, "rdb_bgsave_in_progress", u8::from(is_in_progress));
    write_field(
        text,
        "rdb_last_save_time",
        snapshots.saved_ms().unwrap_or(shared.started_unix_ms) / 1000,
    );
    write_field(text, "rdb_last_bgsave_status", if snapshots.has_failed() { "err" } else { "ok" });
    write_field(text, "rdb_last_bgsave_time_sec", seconds(snapshots.duration_ms()));
    let current_ms = is_in_progress.then(|| node.now.unix.0.saturating_sub(snapshots.start_ms()));
    write_field(text, "rdb_current_bgsave_time_sec", seconds(current_ms));
    write_field(text, "rdb_saves", snapshots.saves());
    write_field(text, "rdb_last_cow_size", snapshots.last_pinned_peak());
    write_field(text, "rdb_last_load_keys_expired", 0);
    let backup = shared.backup.load();
    write_field(text, "eagle_backup_state", backup.state.name());
    write_field(text, "eagle_backup_until_ms", backup.until_ms);
    write_field(text, "eagle_backup_snapshot_ms", backup.snapshot_ms);
    write_field(text, "eagle_backup_spool_bytes", backup.spool_bytes);
    write_field(text, "eagle_backup_last_error", &backup.error);
    write_field(text, "eagle_data_set", shared.data_set.id());
}

fn loading_lines(node: &InfoContext<'_>, text: &mut String) {
    let loading = &node.shared.loading;
    let (progress, started_ms) = (loading.bytes(), loading.started_unix_ms());
    let fraction = ratio(progress.bytes_done, progress.bytes_total);
    let took_s = node.now.unix.0.saturating_sub(started_ms) as f64 / 1000.0;
    write_field(text, "loading_start_time", started_ms / 1000);
    write_field(text, "loading_total_bytes", progress.bytes_total);
    write_field(text, "loading_rdb_used_mem", 0);
    write_field(text, "loading_loaded_bytes", progress.bytes_done);
    write_field(text, "loading_loaded_perc", format!("{:.2}", 100.0 * fraction));
    write_field(
        text,
        "loading_eta_seconds",
        if fraction > 0.0 { (took_s / fraction - took_s).ceil() as u64 } else { 1 },
    );
}

fn pool_lines(node: &InfoContext<'_>, text: &mut String) {
    let (metrics, config) = (&node.metrics, node.config);
    let storage = &metrics.storage;
    let us = |percent| storage.latency.percentile_ns(percent) / 1000;
    write_field(text, "eagle_pool_mode", metrics.pool_mode);
    write_field(text, "eagle_sync", config.sync().name());
    write_stat(text, metrics, &stats::COMMITS);
    write_field(text, "eagle_commit_latency_us_p50", us(50.0));
    write_field(text, "eagle_commit_latency_us_p99", us(99.0));
    write_stat(text, metrics, &stats::COMMITTED_BYTES);
    write_stat(text, metrics, &stats::SYNCS);
    write_stat(text, metrics, &stats::SYNCS_UNRECORDED);
    write_stat(text, metrics, &stats::SYNC_STALLS);
    write_stat(text, metrics, &stats::GROWTHS_FAILED);
    write_stat(text, metrics, &stats::POOL_BYTES);
    write_field(text, "eagle_pool_allocated_bytes", metrics.pool_allocated_bytes);
    // Space returned to the file system by punching holes.
    write_field(text, "eagle_punched_bytes", storage.punched_bytes);
    write_stat(text, metrics, &stats::RECOVERY_RECORDS);
    write_stat(text, metrics, &stats::RECOVERY_BYTES);
    write_stat(text, metrics, &stats::RECOVERY_TORN_BYTES);
    write_stat(text, metrics, &stats::RECOVERY_DAMAGED);
    write_stat(text, metrics, &stats::RECOVERY_QUARANTINED_BYTES);
    write_stat(text, metrics, &stats::RECOVERY_KEYS_LOST);
    write_field(text, "eagle_recovery_ms", node.shared.loading.duration_ms());
    write_stat(text, metrics, &stats::SCRUB_PASSES);
    write_stat(text, metrics, &stats::SCRUB_RECORDS);
    write_stat(text, metrics, &stats::SCRUB_BYTES);
    write_stat(text, metrics, &stats::SCRUB_FILE_PASSES);
    write_stat(text, metrics, &stats::SCRUB_FILE_BYTES);
    write_stat(text, metrics, &stats::SCRUB_DAMAGED);
    write_stat(text, metrics, &stats::SCRUB_REPAIRED);
    write_stat(text, metrics, &stats::UNVERIFIED_BYTES);
    write_stat(text, metrics, &stats::DAMAGED_EXTENTS);
    write_stat(text, metrics, &stats::DAMAGED_KEYS);
    for (nth, key) in metrics.damaged_keys.iter().enumerate() {
        let name = key.quoted_name().unwrap_or_else(|| "?".to_owned());
        write_field(
            text,
            &format!("eagle_damaged_key{nth}"),
            format!("db={},key={name}", key.db.0),
        );
    }
    cold_data(node, text);
    pmem_lines(node, text);
}

/// The fields on persistent memory, if a pool is there.
fn pmem_lines(node: &InfoContext<'_>, text: &mut String) {
    let (Some(protection), stats) = (node.metrics.pmem_protection, node.metrics.pmem) else {
        return;
    };
    write_field(text, "eagle_pmem_persistence_domain", protection.name());
    let is_durable = protection.is_durable() && node.metrics.pool_mode != "file";
    write_field(text, "eagle_pmem_survives_power_failure", u8::from(is_durable));
    if let Some((count, has_changed)) = node.shared.unsafe_shutdowns.get() {
        write_field(text, "eagle_pmem_unsafe_shutdowns", count);
        write_field(text, "eagle_pmem_last_shutdown_unsafe", u8::from(*has_changed));
    }
    write_field(text, "eagle_pmem_flushed_lines", stats.flushed_lines);
    write_field(text, "eagle_pmem_streamed_lines", stats.streamed_lines);
    write_field(text, "eagle_pmem_fences", stats.fences);
    write_field(text, "eagle_pmem_written_blocks", stats.blocks);
}

/// The fields on records that are not in memory.
fn cold_data(node: &InfoContext<'_>, text: &mut String) {
    let metrics = &node.metrics;
    write_stat(text, metrics, &stats::COLD_BYTES);
    write_stat(text, metrics, &stats::CACHE_BYTES);
    write_stat(text, metrics, &stats::CACHE_HITS);
    write_stat(text, metrics, &stats::DISK_READS);
    write_stat(text, metrics, &stats::DISK_READ_TIME);
    write_stat(text, metrics, &stats::DISK_LOADS);
    write_stat(text, metrics, &stats::DISK_WAITING);
    write_stat(text, metrics, &stats::DISK_ERRORS);
    write_stat(text, metrics, &stats::DISK_STALLS);
}

fn stats(node: &InfoContext<'_>, text: &mut String) {
    let metrics = &node.metrics;
    let [commands, bytes_in, bytes_out, ..] = metrics.rates;
    let errors: u64 = metrics.errors().map(|(_, count)| count).sum();
    let kbps = |count: f64| format!("{:.2}", count / 1024.0);
    write_stat(text, metrics, &stats::CONNECTIONS_RECEIVED);
    write_stat(text, metrics, &stats::COMMANDS);
    write_field(text, "instantaneous_ops_per_sec", commands.round());
    write_stat(text, metrics, &stats::NET_INPUT_BYTES);
    write_stat(text, metrics, &stats::NET_OUTPUT_BYTES);
    write_zeros(text, &["total_net_repl_input_bytes", "total_net_repl_output_bytes"]);
    write_field(text, "instantaneous_input_kbps", kbps(bytes_in));
    write_field(text, "instantaneous_output_kbps", kbps(bytes_out));
    write_field(text, "instantaneous_input_repl_kbps", "0.00");
    write_field(text, "instantaneous_output_repl_kbps", "0.00");
    write_stat(text, metrics, &stats::REJECTED_CONNECTIONS);
    let replicas = &node.shared.replicas;
    write_field(text, "sync_full", replicas.full_syncs.load(Ordering::Relaxed));
    write_field(text, "sync_partial_ok", replicas.partial_resyncs.load(Ordering::Relaxed));
    write_field(text, "sync_partial_err", replicas.refused_resyncs.load(Ordering::Relaxed));
    write_field(text, "eagle_sync_rewinds", replicas.rewinds.load(Ordering::Relaxed));
    write_field(text, "expired_subkeys", metrics.shard.expired_fields);
    write_stat(text, metrics, &stats::EXPIRED_KEYS);
    write_field(text, "expired_stale_perc", "0.00");
    write_zeros(text, &["expired_time_cap_reached_count", "expire_cycle_cpu_milliseconds"]);
    write_stat(text, metrics, &stats::EVICTED_KEYS);
    write_stat(text, metrics, &stats::EVICTED_CLIENTS);
    write_field(text, "evicted_scripts", metrics.scripts.evicted);
    let (current_us, total_us) = node.shared.budget.exceeded_us(node.now.mono_us);
    write_field(text, "total_eviction_exceeded_time", total_us / 1000);
    write_field(text, "current_eviction_exceeded_time", current_us / 1000);
    write_stat(text, metrics, &stats::KEYSPACE_HITS);
    write_stat(text, metrics, &stats::KEYSPACE_MISSES);
    let [channels, patterns, shard_channels, prefixes] = metrics.subscription_counts;
    write_field(text, "pubsub_channels", channels);
    write_field(text, "pubsub_patterns", patterns);
    write_field(text, "pubsubshard_channels", shard_channels);
    write_zeros(text, &["latest_fork_usec", "total_forks"]);
    write_zeros(text, &["migrate_cached_sockets", "slave_expires_tracked_keys"]);
    write_zeros(
        text,
        &[
            "active_defrag_hits",
            "active_defrag_misses",
            "active_defrag_key_hits",
            "active_defrag_key_misses",
        ],
    );
    write_zeros(text, &["total_active_defrag_time", "current_active_defrag_time"]);
    write_field(text, "tracking_total_keys", metrics.tracking_counts[0]);
    write_field(text, "tracking_total_items", metrics.tracking_counts[1]);
    write_field(text, "tracking_total_prefixes", prefixes);
    write_field(text, "unexpected_error_replies", 0);
    write_field(text, "total_error_replies", errors);
    write_field(text, "dump_payload_sanitizations", 0);
    io_stats(node, text);
}

/// Writes the I/O, event loop and ACL denial stats.
fn io_stats(node: &InfoContext<'_>, text: &mut String) {
    let metrics = &node.metrics;
    let [.., turns, turns_ns] = metrics.rates;
    write_field(text, "total_reads_processed", metrics.stats.reads);
    write_field(text, "total_writes_processed", metrics.stats.writes);
    write_zeros(text, &["io_threaded_reads_processed", "io_threaded_writes_processed"]);
    write_field(
        text,
        "client_query_buffer_limit_disconnections",
        metrics.stats.closed_by_input_limit,
    );
    write_field(
        text,
        "client_output_buffer_limit_disconnections",
        metrics.stats.closed_by_output_limit,
    );
    write_zeros(text, &["reply_buffer_shrinks", "reply_buffer_expands"]);
    write_stat(text, metrics, &stats::TURNS);
    write_field(text, "eventloop_duration_sum", metrics.stats.turns_ns / 1000);
    write_field(text, "eventloop_duration_cmd_sum", metrics.commands_ns() / 1000);
    write_field(text, "instantaneous_eventloop_cycles_per_sec", turns.round());
    write_field(
        text,
        "instantaneous_eventloop_duration_usec",
        (turns_ns / turns.max(1.0) / 1000.0).round(),
    );
    let mut denials = metrics.stats.acl_denials;
    denials[DenialReason::Auth as usize] += node.shared.port_denials.count.load(Ordering::Relaxed);
    for (name, reason) in [
        ("auth", DenialReason::Auth),
        ("cmd", DenialReason::Command),
        ("key", DenialReason::Key),
        ("channel", DenialReason::Channel),
        ("tls_cert", DenialReason::Certificate),
    ] {
        write_field(text, &format!("acl_access_denied_{name}"), denials[reason as usize]);
    }
    write_stat(text, metrics, &stats::REQUESTS_SERVED);
    // Event loop turns that another core's thread ran, so that this one could stay asleep.
    write_stat(text, metrics, &stats::LENT_TURNS);
    write_stat(text, metrics, &stats::DIRECT_TRANSACTIONS);
    write_stat(text, metrics, &stats::MOVED_CONNECTIONS);
    write_stat(text, metrics, &stats::PIPELINE_ORDER_WAITS);
    write_stat(text, metrics, &stats::PIPELINE_REPEATED_READS);
    write_stat(text, metrics, &stats::SEARCH_REPEATS);
    write_stat(text, metrics, &stats::SEARCH_WRITE_WAITS);
    write_stat(text, metrics, &stats::SHIPPED_TRANSACTIONS);
    for (reason, count) in &metrics.stats.lock_fallbacks {
        write_field(text, &format!("lock_fallbacks_{reason}"), count);
    }
    write_stat(text, metrics, &stats::COMPACTED_RECORDS);
    write_stat(text, metrics, &stats::COMPACTED_BYTES);
    // A *patch* is a record of recent changes to a value, which saves rewriting all of it.
    write_field(text, "patches_written", metrics.shard.patches);
    write_field(text, "patches_folded", metrics.shard.merged_patches);
}

/// The progress of a group's primary with the server that it follows.
fn source_lines(node: &InfoContext<'_>, text: &mut String) {
    let (link, loading) = (node.shared.primary_link.status(), &node.shared.source_loading);
    let (state, done, total) = match loading.bytes() {
        _ if link.is_up => ("streaming", 0, 0),
        bytes if loading.is_loading() => ("loading", bytes.bytes_done, bytes.bytes_total),
        _ if link.is_syncing => ("receiving", link.sync_bytes, link.sync_total_bytes),
        _ => ("connecting", 0, 0),
    };
    write_field(text, "eagle_source", node.config.replica.source.replace(' ', ":"));
    write_field(text, "eagle_source_state", state);
    write_field(text, "eagle_source_done_bytes", done);
    write_field(text, "eagle_source_total_bytes", total);
    write_field(text, "eagle_source_offset", link.applied_offset);
    write_field(text, "eagle_source_last_error", if link.is_up { "" } else { &link.down_reason });
}

fn replication(node: &InfoContext<'_>, text: &mut String) {
    let primary = node.shared.reported_primary(node.config, node.shared.cluster.group_service());
    match primary.split_once(' ') {
        None => write_field(text, "role", "master"),
        Some((host, port)) => primary_link_lines(node, host, port, text),
    }
    let all = node.shared.replicas.status();
    let (stream, replicas) = (all.0, &all.1);
    write_field(text, "connected_slaves", replicas.len());
    if node.config.replica.min_replicas > 0 && node.config.replica.lag_max_s > 0 {
        write_field(text, "min_slaves_good_slaves", node.shared.replicas.good_count());
    }
    for (number, replica) in replicas.iter().enumerate() {
        let ReplicaStatus { ip, port, state, offset, last_ack_ms, .. } = replica;
        let lag =
            if *last_ack_ms == 0 { 0 } else { node.now.unix.0.saturating_sub(*last_ack_ms) / 1000 };
        write_field(
            text,
            &format!("slave{number}"),
            format!("ip={ip},port={port},state={state},offset={offset},lag={lag}"),
        );
    }
    if node.config.cluster.has_control_plane() && primary.is_empty() {
        write_field(text, "eagle_replicas_in_sync", node.shared.replicas.in_sync_count());
    }
    if node.config.follows_source() {
        source_lines(node, text);
    }
    write_field(text, "master_failover_state", node.shared.primary_link.failover.get().name());
    let replication_id = node.shared.replication_id.get();
    if primary.is_empty() && stream.carries_own_changes {
        let is_ready = node.shared.key_journal.covers(&replication_id.id);
        write_field(text, "eagle_rewind_ready", u8::from(is_ready));
    }
    let (before, end) = replication_id.previous.unzip();
    write_field(text, "master_replid", replication_id.id);
    write_field(text, "master_replid2", before.unwrap_or_else(|| "0".repeat(40).into()));
    let uses_own_offset = stream.carries_own_changes || node.config.replica.primary.is_empty();
    write_field(
        text,
        "master_repl_offset",
        if uses_own_offset {
            node.shared.replicas.offset()
        } else {
            node.shared.primary_link.status().applied_offset
        },
    );
    write_field(text, "second_repl_offset", end.map_or(-1, |end| end as i64 + 1));
    write_field(text, "repl_backlog_active", u8::from(stream.is_on));
    write_field(text, "repl_backlog_size", node.config.replica.backlog_bytes);
    let first = if stream.is_on { stream.offset - stream.backlog_bytes + 1 } else { 0 };
    write_field(text, "repl_backlog_first_byte_offset", first);
    write_field(text, "repl_backlog_histlen", stream.backlog_bytes);
}

/// Writes the state of the link to the primary.
fn primary_link_lines(node: &InfoContext<'_>, host: &str, port: &str, text: &mut String) {
    let (link, replica) = (node.shared.primary_link.status(), &node.config.replica);
    let seconds_since = |then_ms: u64| match then_ms {
        0 => -1,
        then_ms => (node.now.unix.0.saturating_sub(then_ms) / 1000) as i64,
    };
    write_field(text, "role", "slave");
    write_field(text, "master_host", host);
    write_field(text, "master_port", port);
    write_field(text, "master_link_status", if link.is_up { "up" } else { "down" });
    write_field(
        text,
        "master_last_io_seconds_ago",
        if link.is_up { seconds_since(link.last_io_unix_ms) } else { -1 },
    );
    write_field(text, "master_sync_in_progress", u8::from(link.is_syncing));
    write_field(text, "slave_read_repl_offset", link.received_offset);
    write_stat(text, &link, &stats::LINK_OFFSET);
    if link.is_syncing {
        write_field(text, "master_sync_total_bytes", link.sync_total_bytes);
        write_field(text, "master_sync_read_bytes", link.sync_bytes);
        write_field(
            text,
            "master_sync_left_bytes",
            link.sync_total_bytes as i64 - link.sync_bytes as i64,
        );
    }
    if !link.is_up {
        write_field(text, "master_link_down_since_seconds", seconds_since(link.down_unix_ms));
    }
    write_field(text, "slave_priority", replica.priority);
    write_field(text, "slave_read_only", u8::from(replica.is_read_only));
    write_field(text, "replica_announced", u8::from(replica.is_announced));
    write_stat(text, &link, &stats::LINK_LAG_BYTES);
    write_field(text, "eagle_link_copies", link.full_syncs);
    write_field(text, "eagle_link_resumptions", link.partial_resyncs);
    write_field(text, "eagle_link_rewinds", link.rewinds);
    write_stat(text, &link, &stats::LINK_DIVERGENCES);
    write_stat(text, &link, &stats::LINK_FAILED_FULL_SYNCS);
    write_field(text, "eagle_link_backoff_ms", link.retry_unix_ms.saturating_sub(node.now.unix.0));
    write_field(text, "eagle_link_down_reason", &link.down_reason);
}

/// There is no main thread, so its fields report the total of all cores.
fn cpu(node: &InfoContext<'_, ()>, text: &mut String) {
    let seconds = |us: u64| format!("{:.6}", us as f64 / 1e6);
    let shared = node.shared;
    let system = seconds(shared.cpu_system_us.load(Ordering::Relaxed));
    let user = seconds(shared.cpu_user_us.load(Ordering::Relaxed));
    write_field(text, "used_cpu_sys", &system);
    write_field(text, "used_cpu_user", &user);
    write_field(text, "used_cpu_sys_children", seconds(0));
    write_field(text, "used_cpu_user_children", seconds(0));
    write_field(text, "used_cpu_sys_main_thread", system);
    write_field(text, "used_cpu_user_main_thread", user);
}

fn commandstats(node: &InfoContext<'_>, text: &mut String) {
    for row in all_rows() {
        let stats = node.metrics.command(row);
        if stats.is_empty() {
            continue;
        }
        let us = stats.ns / 1000;
        let _ = write!(
            text,
            "cmdstat_{}:calls={},usec={us},usec_per_call={:.2},rejected_calls={},failed_calls={}\r\n",
            row.spec.name,
            stats.calls,
            ratio(stats.ns, stats.calls) / 1000.0,
            stats.rejected,
            stats.failed
        );
    }
}

fn errorstats(node: &InfoContext<'_>, text: &mut String) {
    for (code, count) in node.metrics.errors() {
        let _ = write!(text, "errorstat_{code}:count={count}\r\n");
    }
}

fn traffic(node: &InfoContext<'_>, text: &mut String) {
    for kind in TrafficKind::ALL {
        for (nth, (client, traffic)) in node.metrics.traffic.report(kind).iter().enumerate() {
            // Parsers split the line at these characters.
            let client =
                client.replace(|it: char| !it.is_ascii_graphic() || ",=".contains(it), "_");
            let counts = COUNTERS.iter().zip(traffic.counts).map(|(it, n)| format!(",{it}={n}"));
            let value = format_args!("client={client}{}", String::from_iter(counts));
            write_field(text, &format!("traffic_{}{nth}", kind.name()), value);
        }
    }
}

fn latencystats(node: &InfoContext<'_>, text: &mut String) {
    let percentiles: Vec<f64> =
        node.config.latency_percentiles.split(' ').filter_map(|token| token.parse().ok()).collect();
    for row in all_rows() {
        let Some(latency) = node.metrics.latency(row) else { continue };
        let shown: Vec<String> = percentiles
            .iter()
            .map(|percent| {
                format!("p{percent}={:.3}", latency.percentile_ns(*percent) as f64 / 1000.0)
            })
            .collect();
        write_field(text, &format!("latency_percentiles_usec_{}", row.spec.name), shown.join(","));
    }
}

fn cluster(node: &InfoContext<'_, ()>, text: &mut String) {
    write_field(text, "cluster_enabled", u8::from(node.config.cluster.is_enabled));
}

fn keyspace(node: &InfoContext<'_>, text: &mut String) {
    for (db, metrics) in
        node.metrics.databases.iter().enumerate().filter(|(_, metrics)| metrics.keys > 0)
    {
        let ttl_ms = metrics.ttl_ms_total / u128::from(metrics.expires.max(1));
        let summary = format!(
            "keys={},expires={},avg_ttl={ttl_ms},subexpiry={}",
            metrics.keys, metrics.expires, metrics.expiring_hashes
        );
        write_field(text, &format!("db{db}"), summary);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_abbreviated_as_in_redis() {
        // The format is that of Redis' `_human` fields.
        for (count, shown) in [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.00K"),
            (965_832, "943.20K"),
            (25_276_514_304, "23.54G"),
        ] {
            assert_eq!(human_bytes(count), shown);
        }
    }
}
