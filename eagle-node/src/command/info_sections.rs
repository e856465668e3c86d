//! The fields of each INFO section, in the order of Redis 7.2. EagleDB's own fields come last.
//!
//! Fields that apply to EagleDB have real values. The others (forks, migration) show the values of
//! an idle Redis, because tools read them. Command durations are averages over their turn
//! ([`crate::core::metrics::stats`]).

use std::{fmt::Write as _, sync::atomic::Ordering};

use super::{
    info::{NodeFigures, Section},
    memory::Footprint,
    modules,
};
use crate::{
    REDIS_VERSION,
    acl::log::Reason,
    core::{blocked::pause::Paused, connection::Session},
    shared::replication::replicas::Replica,
    table::all_rows,
};

#[rustfmt::skip]
pub(super) const SECTIONS: &[Section] = &[
    Section { name: "server", title: "Server", by_default: true, write: server },
    Section { name: "clients", title: "Clients", by_default: true, write: clients },
    Section { name: "memory", title: "Memory", by_default: true, write: memory },
    Section { name: "persistence", title: "Persistence", by_default: true, write: persistence },
    Section { name: "stats", title: "Stats", by_default: true, write: stats },
    Section { name: "replication", title: "Replication", by_default: true, write: replication },
    Section { name: "cpu", title: "CPU", by_default: true, write: cpu },
    Section { name: "modules", title: "Modules", by_default: true, write: modules::describe },
    Section { name: "commandstats", title: "Commandstats", by_default: false, write: commandstats },
    Section { name: "errorstats", title: "Errorstats", by_default: true, write: errorstats },
    Section { name: "latencystats", title: "Latencystats", by_default: false, write: latencystats },
    Section { name: "cluster", title: "Cluster", by_default: true, write: cluster },
    Section { name: "keyspace", title: "Keyspace", by_default: true, write: keyspace },
];

/// Writes a `name:value` line.
fn line(text: &mut String, name: &str, value: impl std::fmt::Display) {
    let _ = write!(text, "{name}:{value}\r\n");
}

/// Writes 0 for fields that do not apply to EagleDB.
fn none(text: &mut String, names: &[&str]) {
    names.iter().for_each(|name| line(text, name, 0));
}

/// Formats a byte count in Redis' human-readable form.
fn human(bytes: u64) -> String {
    let units = [(1u64 << 40, 'T'), (1 << 30, 'G'), (1 << 20, 'M'), (1 << 10, 'K')];
    match units.into_iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{:.2}{unit}", bytes as f64 / size as f64),
        None => format!("{bytes}B"),
    }
}

/// Writes a byte count and its `_human` field.
fn bytes(text: &mut String, name: &str, bytes: u64) {
    line(text, name, bytes);
    line(text, &format!("{name}_human"), human(bytes));
}

fn ratio(a: u64, b: u64) -> f64 {
    if b == 0 { 0.0 } else { a as f64 / b as f64 }
}

fn server(node: &NodeFigures<'_>, text: &mut String) {
    // Redis' LRU clock is 24 bits of seconds.
    const LRU_MASK: u64 = (1 << 24) - 1;
    let (shared, config) = (node.shared, node.config);
    let uptime_s = node.now.mono_us.saturating_sub(shared.started_mono_us) / 1_000_000;
    line(text, "redis_version", REDIS_VERSION);
    // The values of a Redis that was built neither from a Git checkout nor with GCC.
    line(text, "redis_git_sha1", "00000000");
    line(text, "redis_git_dirty", 0);
    line(text, "redis_build_id", crate::VERSION);
    line(text, "redis_mode", if config.cluster.is_enabled { "cluster" } else { "standalone" });
    line(text, "os", &shared.host.os);
    line(text, "arch_bits", usize::BITS);
    line(text, "monotonic_clock", "POSIX clock_gettime");
    line(text, "multiplexing_api", "io_uring");
    line(text, "atomicvar_api", "rust-core");
    line(text, "gcc_version", "0.0.0");
    line(text, "process_id", std::process::id());
    let supervisor = Some(shared.host.supervisor).filter(|name| !name.is_empty());
    line(text, "process_supervised", supervisor.unwrap_or("no"));
    line(text, "run_id", &shared.run_id);
    line(text, "tcp_port", config.port);
    line(text, "server_time_usec", node.now.unix_us());
    line(text, "uptime_in_seconds", uptime_s);
    line(text, "uptime_in_days", uptime_s / 86_400);
    line(text, "hz", config.value("hz"));
    line(text, "configured_hz", config.value("hz"));
    line(text, "lru_clock", (node.now.unix.0 / 1000) & LRU_MASK);
    line(text, "executable", &shared.host.executable);
    line(text, "config_file", &config.config_file);
    line(text, "io_threads_active", 0);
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
        line(text, &format!("listener{number}"), listener);
    }
    line(text, "server_name", "eagledb");
    line(text, "eagledb_version", crate::VERSION);
    line(text, "shards", node.cores);
    line(text, "eagle_log_lines_lost", crate::log::lost());
}

fn clients(node: &NodeFigures<'_>, text: &mut String) {
    let figures = &node.figures;
    line(text, "connected_clients", figures.clients);
    line(text, "cluster_connections", 0);
    line(text, "maxclients", node.config.maxclients);
    line(text, "client_recent_max_input_buffer", figures.query_bytes_max);
    line(text, "client_recent_max_output_buffer", figures.unsent_bytes_max);
    line(text, "blocked_clients", figures.blocked_clients);
    line(text, "tracking_clients", figures.tracked[2]);
    line(text, "pubsub_clients", figures.listeners);
    line(text, "watching_clients", figures.watching_clients.len());
    none(text, &["clients_in_timeout_table"]);
    line(text, "total_watched_keys", figures.watched_keys);
    none(text, &["total_blocking_keys", "total_blocking_keys_on_nokey"]);
    let (reason, actions, ms) = match node.figures.paused {
        None => ("none", "none", 0),
        Some((Paused::Writes, ms)) => ("client_pause", "write", ms),
        Some((Paused::All, ms)) => ("client_pause", "all", ms),
    };
    line(text, "paused_reason", reason);
    line(text, "paused_actions", actions);
    line(text, "paused_timeout_milliseconds", ms);
}

fn memory(node: &NodeFigures<'_>, text: &mut String) {
    let (figures, config) = (&node.figures, node.config);
    let usage = &figures.usage;
    let used = figures.used_memory();
    let rss = node.shared.rss_bytes.load(Ordering::Relaxed);
    let peak = node.shared.note_used_memory(used);
    let parts = Footprint::new(usage, figures.clients_memory);
    bytes(text, "used_memory", used);
    bytes(text, "used_memory_rss", rss);
    bytes(text, "used_memory_peak", peak);
    line(text, "used_memory_peak_perc", format!("{:.2}%", 100.0 * ratio(used, peak)));
    line(text, "used_memory_overhead", parts.overhead);
    line(text, "used_memory_startup", 0);
    line(text, "used_memory_dataset", parts.dataset());
    line(text, "used_memory_dataset_perc", format!("{:.2}%", 100.0 * ratio(parts.dataset(), used)));
    // The log acts as the allocator. The rest of the process' RSS is its heap and code.
    line(text, "allocator_allocated", parts.allocated);
    line(text, "allocator_active", parts.active);
    line(text, "allocator_resident", parts.resident);
    bytes(text, "total_system_memory", node.shared.host.memory_bytes);
    let scripts = &figures.scripts;
    line(text, "used_memory_lua", scripts.engine_bytes);
    line(text, "used_memory_vm_eval", scripts.engine_bytes);
    line(text, "used_memory_lua_human", human(scripts.engine_bytes));
    line(text, "used_memory_scripts_eval", scripts.source_bytes);
    line(text, "number_of_cached_scripts", scripts.scripts);
    line(text, "number_of_functions", scripts.functions);
    line(text, "number_of_libraries", scripts.libraries);
    // Scripts and functions share the same interpreters.
    line(text, "used_memory_vm_functions", 0);
    bytes(text, "used_memory_vm_total", scripts.engine_bytes);
    line(text, "used_memory_functions", scripts.library_bytes);
    bytes(text, "used_memory_scripts", scripts.source_bytes + scripts.library_bytes);
    bytes(text, "maxmemory", config.maxmemory);
    line(text, "maxmemory_policy", config.maxmemory_policy.name());
    for (ratio_name, bytes_name, more, less) in [
        ("allocator_frag_ratio", "allocator_frag_bytes", parts.active, parts.allocated),
        ("allocator_rss_ratio", "allocator_rss_bytes", parts.resident, parts.active),
        ("rss_overhead_ratio", "rss_overhead_bytes", rss, parts.resident),
        ("mem_fragmentation_ratio", "mem_fragmentation_bytes", rss, used),
    ] {
        line(text, ratio_name, format!("{:.2}", ratio(more, less)));
        line(text, bytes_name, more as i64 - less as i64);
    }
    let sessions = figures.clients * size_of::<Session>() as u64;
    line(text, "mem_not_counted_for_evict", figures.clients_memory.saturating_sub(sessions));
    // Replicas share the backlog.
    let backlog = node.shared.replicas.all().0.kept;
    line(text, "mem_replication_backlog", backlog);
    line(text, "mem_total_replication_buffers", backlog);
    none(text, &["mem_clients_slaves"]);
    line(text, "mem_clients_normal", figures.clients_memory);
    none(text, &["mem_cluster_links", "mem_aof_buffer"]);
    line(text, "mem_allocator", "libc");
    none(text, &["active_defrag_running", "lazyfree_pending_objects", "lazyfreed_objects"]);
    line(text, "index_bytes", usage.index_bytes);
    line(text, "log_bytes", usage.log_bytes);
    line(text, "log_live_bytes", usage.log_live_bytes);
    line(text, "log_dead_bytes", usage.log_dead_bytes);
}

fn persistence(node: &NodeFigures<'_>, text: &mut String) {
    let (figures, config, loading) = (&node.figures, node.config, &node.shared.loading);
    line(text, "loading", u8::from(loading.is_on()));
    snapshot_lines(node, text);
    line(text, "rdb_last_load_keys_loaded", loading.keys());
    // The pools play the role of the AOF, and compaction that of its rewrite, which runs
    // continuously and never fails.
    let has_log = figures.keeps && config.appendonly();
    line(text, "aof_enabled", u8::from(has_log));
    none(text, &["aof_rewrite_in_progress", "aof_rewrite_scheduled"]);
    line(text, "aof_last_rewrite_time_sec", -1);
    line(text, "aof_current_rewrite_time_sec", -1);
    line(text, "aof_last_bgrewrite_status", "ok");
    none(text, &["aof_rewrites", "aof_rewrites_consecutive_failures"]);
    line(text, "aof_last_write_status", if figures.has_failed { "err" } else { "ok" });
    none(text, &["aof_last_cow_size", "module_fork_in_progress", "module_fork_last_cow_size"]);
    if has_log {
        line(text, "aof_current_size", figures.pool_bytes);
        none(text, &["aof_base_size", "aof_pending_rewrite", "aof_buffer_length"]);
        line(text, "aof_pending_bio_fsync", figures.syncs_in_flight);
        line(text, "aof_delayed_fsync", figures.storage.syncs_delayed);
    }
    if loading.is_on() {
        loading_lines(node, text);
    }
    pool_lines(node, text);
}

/// The old records that a snapshot retains are reported as Redis' copy-on-write memory.
fn snapshot_lines(node: &NodeFigures<'_>, text: &mut String) {
    let (shared, snapshots) = (node.shared, &node.shared.snapshots);
    let is_under_way = snapshots.under_way().is_some();
    let now_if_under_way = |value: u64| if is_under_way { value } else { 0 };
    let seconds = |ms: Option<u64>| ms.map_or(-1, |ms| (ms / 1000) as i64);
    let (done, total) = (&snapshots.keys_done, &snapshots.keys_total);
    let (done, total) = (done.load(Ordering::Relaxed), total.load(Ordering::Relaxed));
    let kept = node.figures.snapshot_bytes_kept;
    line(text, "async_loading", 0);
    line(text, "current_cow_peak", now_if_under_way(snapshots.note_kept(kept)));
    line(text, "current_cow_size", now_if_under_way(kept));
    line(text, "current_cow_size_age", 0);
    line(text, "current_fork_perc", format!("{:.2}", 100.0 * ratio(now_if_under_way(done), total)));
    line(text, "current_save_keys_processed", now_if_under_way(done));
    line(text, "current_save_keys_total", now_if_under_way(total));
    line(text, "rdb_changes_since_last_save", snapshots.changes());
    line(text, "rdb_bgsave_in_progress", u8::from(is_under_way));
    line(text, "rdb_last_save_time", snapshots.saved_ms().unwrap_or(shared.started_unix_ms) / 1000);
    line(text, "rdb_last_bgsave_status", if snapshots.has_failed() { "err" } else { "ok" });
    line(text, "rdb_last_bgsave_time_sec", seconds(snapshots.took_ms()));
    let current_ms = is_under_way.then(|| node.now.unix.0.saturating_sub(snapshots.begun_ms()));
    line(text, "rdb_current_bgsave_time_sec", seconds(current_ms));
    line(text, "rdb_saves", snapshots.saves());
    line(text, "rdb_last_cow_size", snapshots.kept_last());
    line(text, "rdb_last_load_keys_expired", 0);
}

fn loading_lines(node: &NodeFigures<'_>, text: &mut String) {
    let loading = &node.shared.loading;
    let (bytes, started_ms) = (loading.bytes(), loading.started_unix_ms());
    let part = ratio(bytes.bytes_done, bytes.bytes_total);
    let took_s = node.now.unix.0.saturating_sub(started_ms) as f64 / 1000.0;
    line(text, "loading_start_time", started_ms / 1000);
    line(text, "loading_total_bytes", bytes.bytes_total);
    line(text, "loading_rdb_used_mem", 0);
    line(text, "loading_loaded_bytes", bytes.bytes_done);
    line(text, "loading_loaded_perc", format!("{:.2}", 100.0 * part));
    line(
        text,
        "loading_eta_seconds",
        if part > 0.0 { (took_s / part - took_s).ceil() as u64 } else { 1 },
    );
}

fn pool_lines(node: &NodeFigures<'_>, text: &mut String) {
    let (figures, config) = (&node.figures, node.config);
    let (storage, recovery) = (&figures.storage, &figures.recovery);
    let us = |percent| storage.latency.percentile_ns(percent) / 1000;
    line(text, "eagle_pool_mode", figures.pool_mode);
    line(text, "eagle_sync", config.sync().name());
    line(text, "eagle_commits", storage.commits);
    line(text, "eagle_commit_latency_us_p50", us(50.0));
    line(text, "eagle_commit_latency_us_p99", us(99.0));
    line(text, "eagle_committed_bytes", storage.bytes);
    line(text, "eagle_syncs", storage.syncs);
    line(text, "eagle_growths_failed", storage.growths_failed);
    line(text, "eagle_pool_file_bytes", figures.pool_bytes);
    line(text, "eagle_pool_allocated_bytes", figures.pool_allocated_bytes);
    line(text, "eagle_punched_bytes", storage.punched_bytes);
    line(text, "eagle_recovery_records", recovery.records);
    line(text, "eagle_recovery_bytes", recovery.bytes);
    line(text, "eagle_recovery_torn_bytes", recovery.torn_bytes);
    line(text, "eagle_recovery_damaged", recovery.damaged);
    line(text, "eagle_recovery_quarantined_bytes", recovery.quarantined_bytes);
    line(text, "eagle_recovery_keys_lost", recovery.keys_lost);
    line(text, "eagle_recovery_ms", node.shared.loading.took_ms());
    line(text, "eagle_scrub_passes", figures.scrub.passes);
    line(text, "eagle_scrub_records", figures.scrub.records);
    line(text, "eagle_scrub_bytes", figures.scrub.bytes);
    line(text, "eagle_scrub_file_passes", figures.scrub.file_passes);
    line(text, "eagle_scrub_file_bytes", figures.scrub.file_bytes);
    line(text, "eagle_scrub_damaged", figures.scrub.damaged);
}

fn stats(node: &NodeFigures<'_>, text: &mut String) {
    let figures = &node.figures;
    let [commands, bytes_in, bytes_out, ..] = figures.rates;
    let errors: u64 = figures.errors().map(|(_, count)| count).sum();
    let kbps = |bytes: f64| format!("{:.2}", bytes / 1024.0);
    line(text, "total_connections_received", figures.stats.connections);
    line(text, "total_commands_processed", figures.commands_processed());
    line(text, "instantaneous_ops_per_sec", commands.round());
    line(text, "total_net_input_bytes", figures.stats.bytes_in);
    line(text, "total_net_output_bytes", figures.stats.bytes_out);
    none(text, &["total_net_repl_input_bytes", "total_net_repl_output_bytes"]);
    line(text, "instantaneous_input_kbps", kbps(bytes_in));
    line(text, "instantaneous_output_kbps", kbps(bytes_out));
    line(text, "instantaneous_input_repl_kbps", "0.00");
    line(text, "instantaneous_output_repl_kbps", "0.00");
    line(text, "rejected_connections", figures.stats.rejected);
    let replicas = &node.shared.replicas;
    line(text, "sync_full", replicas.copies.load(Ordering::Relaxed));
    line(text, "sync_partial_ok", replicas.resumptions.load(Ordering::Relaxed));
    line(text, "sync_partial_err", replicas.refusals.load(Ordering::Relaxed));
    line(text, "expired_subkeys", figures.shard.expired_fields);
    line(text, "expired_keys", figures.shard.expired);
    line(text, "expired_stale_perc", "0.00");
    none(text, &["expired_time_cap_reached_count", "expire_cycle_cpu_milliseconds"]);
    line(text, "evicted_keys", figures.shard.evicted);
    line(text, "evicted_clients", figures.stats.evicted_clients);
    line(text, "evicted_scripts", figures.scripts.evicted);
    let (present_us, total_us) = node.shared.budget.exceeded_us(node.now.mono_us);
    line(text, "total_eviction_exceeded_time", total_us / 1000);
    line(text, "current_eviction_exceeded_time", present_us / 1000);
    line(text, "keyspace_hits", figures.shard.hits);
    line(text, "keyspace_misses", figures.shard.misses);
    let [channels, patterns, shard_channels, prefixes] = figures.names;
    line(text, "pubsub_channels", channels);
    line(text, "pubsub_patterns", patterns);
    line(text, "pubsubshard_channels", shard_channels);
    none(text, &["latest_fork_usec", "total_forks"]);
    none(text, &["migrate_cached_sockets", "slave_expires_tracked_keys"]);
    none(
        text,
        &[
            "active_defrag_hits",
            "active_defrag_misses",
            "active_defrag_key_hits",
            "active_defrag_key_misses",
        ],
    );
    none(text, &["total_active_defrag_time", "current_active_defrag_time"]);
    line(text, "tracking_total_keys", figures.tracked[0]);
    line(text, "tracking_total_items", figures.tracked[1]);
    line(text, "tracking_total_prefixes", prefixes);
    line(text, "unexpected_error_replies", 0);
    line(text, "total_error_replies", errors);
    line(text, "dump_payload_sanitizations", 0);
    io_stats(node, text);
}

/// Writes the I/O, event loop and ACL denial stats.
fn io_stats(node: &NodeFigures<'_>, text: &mut String) {
    let figures = &node.figures;
    let [.., turns, turns_ns] = figures.rates;
    line(text, "total_reads_processed", figures.stats.reads);
    line(text, "total_writes_processed", figures.stats.writes);
    none(text, &["io_threaded_reads_processed", "io_threaded_writes_processed"]);
    line(text, "client_query_buffer_limit_disconnections", figures.stats.closed_by_input);
    line(text, "client_output_buffer_limit_disconnections", figures.stats.closed_by_output);
    none(text, &["reply_buffer_shrinks", "reply_buffer_expands"]);
    line(text, "eventloop_cycles", figures.stats.turns);
    line(text, "eventloop_duration_sum", figures.stats.turns_ns / 1000);
    line(text, "eventloop_duration_cmd_sum", figures.commands_ns() / 1000);
    line(text, "instantaneous_eventloop_cycles_per_sec", turns.round());
    line(
        text,
        "instantaneous_eventloop_duration_usec",
        (turns_ns / turns.max(1.0) / 1000.0).round(),
    );
    for (name, reason) in [
        ("auth", Reason::Auth),
        ("cmd", Reason::Command),
        ("key", Reason::Key),
        ("channel", Reason::Channel),
    ] {
        line(text, &format!("acl_access_denied_{name}"), figures.stats.denied[reason as usize]);
    }
    line(text, "commands_of_other_cores", figures.stats.served);
    line(text, "lent_turns", figures.stats.lent_turns);
    line(text, "compacted_records", figures.shard.moved);
    line(text, "compacted_bytes", figures.shard.moved_bytes);
    line(text, "patches_written", figures.shard.patches);
    line(text, "patches_folded", figures.shard.folded);
}

fn replication(node: &NodeFigures<'_>, text: &mut String) {
    match node.config.replica.of.split_once(' ') {
        None => line(text, "role", "master"),
        Some((host, port)) => following(node, host, port, text),
    }
    let all = node.shared.replicas.all();
    let (stream, replicas) = (all.0, &all.1);
    line(text, "connected_slaves", replicas.len());
    if node.config.replica.least > 0 && node.config.replica.lag_max_s > 0 {
        line(text, "min_slaves_good_slaves", node.shared.replicas.good());
    }
    for (number, replica) in replicas.iter().enumerate() {
        let Replica { ip, port, state, offset, heard_ms, .. } = replica;
        let lag = if *heard_ms == 0 { 0 } else { node.now.unix.0.saturating_sub(*heard_ms) / 1000 };
        line(
            text,
            &format!("slave{number}"),
            format!("ip={ip},port={port},state={state},offset={offset},lag={lag}"),
        );
    }
    if node.config.cluster.is_enabled && node.config.replica.of.is_empty() {
        line(text, "eagle_replicas_in_sync", node.shared.replicas.in_sync());
    }
    line(text, "master_failover_state", node.shared.following.failover.get().name());
    let history = node.shared.history.get();
    let (before, end) = history.before.unzip();
    line(text, "master_replid", history.id);
    line(text, "master_replid2", before.unwrap_or_else(|| "0".repeat(40).into()));
    let is_followed = stream.is_own || node.config.replica.of.is_empty();
    line(
        text,
        "master_repl_offset",
        if is_followed {
            node.shared.replicas.offset()
        } else {
            node.shared.following.link().offset
        },
    );
    line(text, "second_repl_offset", end.map_or(-1, |end| end as i64 + 1));
    line(text, "repl_backlog_active", u8::from(stream.is_on));
    line(text, "repl_backlog_size", node.config.replica.backlog_bytes);
    let first = if stream.is_on { stream.offset - stream.kept + 1 } else { 0 };
    line(text, "repl_backlog_first_byte_offset", first);
    line(text, "repl_backlog_histlen", stream.kept);
}

/// Writes the state of the link to the primary.
fn following(node: &NodeFigures<'_>, host: &str, port: &str, text: &mut String) {
    let (link, replica) = (node.shared.following.link(), &node.config.replica);
    let seconds_since = |then_ms: u64| match then_ms {
        0 => -1,
        then_ms => (node.now.unix.0.saturating_sub(then_ms) / 1000) as i64,
    };
    line(text, "role", "slave");
    line(text, "master_host", host);
    line(text, "master_port", port);
    line(text, "master_link_status", if link.is_up { "up" } else { "down" });
    line(
        text,
        "master_last_io_seconds_ago",
        if link.is_up { seconds_since(link.heard_unix_ms) } else { -1 },
    );
    line(text, "master_sync_in_progress", u8::from(link.is_copying));
    line(text, "slave_read_repl_offset", link.received);
    line(text, "slave_repl_offset", link.offset);
    if link.is_copying {
        line(text, "master_sync_total_bytes", link.copy_total);
        line(text, "master_sync_read_bytes", link.copied);
        line(text, "master_sync_left_bytes", link.copy_total as i64 - link.copied as i64);
    }
    if !link.is_up {
        line(text, "master_link_down_since_seconds", seconds_since(link.down_unix_ms));
    }
    line(text, "slave_priority", node.config.value("replica-priority"));
    line(text, "slave_read_only", u8::from(replica.is_read_only));
    line(text, "replica_announced", u8::from(replica.is_announced));
    line(text, "eagle_link_lag_bytes", link.received.saturating_sub(link.offset));
    line(text, "eagle_link_copies", link.copies);
    line(text, "eagle_link_resumptions", link.resumptions);
    line(text, "eagle_link_divergences", link.divergences);
    line(text, "eagle_link_failed_full_syncs", link.failed_full_syncs);
    line(text, "eagle_link_backoff_ms", link.retry_unix_ms.saturating_sub(node.now.unix.0));
    line(text, "eagle_link_down_reason", &link.why);
}

/// There is no main thread, so its fields report the total of all cores.
fn cpu(node: &NodeFigures<'_>, text: &mut String) {
    let seconds = |us: u64| format!("{:.6}", us as f64 / 1e6);
    let shared = node.shared;
    let system = seconds(shared.cpu_system_us.load(Ordering::Relaxed));
    let user = seconds(shared.cpu_user_us.load(Ordering::Relaxed));
    line(text, "used_cpu_sys", &system);
    line(text, "used_cpu_user", &user);
    line(text, "used_cpu_sys_children", seconds(0));
    line(text, "used_cpu_user_children", seconds(0));
    line(text, "used_cpu_sys_main_thread", system);
    line(text, "used_cpu_user_main_thread", user);
}

fn commandstats(node: &NodeFigures<'_>, text: &mut String) {
    for row in all_rows() {
        let counted = node.figures.command(row);
        if counted.is_empty() {
            continue;
        }
        let us = counted.ns / 1000;
        let _ = write!(
            text,
            "cmdstat_{}:calls={},usec={us},usec_per_call={:.2},rejected_calls={},failed_calls={}\r\n",
            row.spec.name,
            counted.calls,
            ratio(counted.ns, counted.calls) / 1000.0,
            counted.rejected,
            counted.failed
        );
    }
}

fn errorstats(node: &NodeFigures<'_>, text: &mut String) {
    for (code, count) in node.figures.errors() {
        let _ = write!(text, "errorstat_{code}:count={count}\r\n");
    }
}

fn latencystats(node: &NodeFigures<'_>, text: &mut String) {
    let percentiles: Vec<f64> =
        node.config.latency_percentiles.split(' ').filter_map(|word| word.parse().ok()).collect();
    for row in all_rows() {
        let Some(latency) = node.figures.latency(row) else { continue };
        let shown: Vec<String> = percentiles
            .iter()
            .map(|percent| {
                format!("p{percent}={:.3}", latency.percentile_ns(*percent) as f64 / 1000.0)
            })
            .collect();
        line(text, &format!("latency_percentiles_usec_{}", row.spec.name), shown.join(","));
    }
}

fn cluster(node: &NodeFigures<'_>, text: &mut String) {
    line(text, "cluster_enabled", u8::from(node.config.cluster.is_enabled));
}

fn keyspace(node: &NodeFigures<'_>, text: &mut String) {
    for (db, figures) in
        node.figures.databases.iter().enumerate().filter(|(_, figures)| figures.keys > 0)
    {
        let ttl_ms = figures.ttl_ms_total / u128::from(figures.expires.max(1));
        let what = format!(
            "keys={},expires={},avg_ttl={ttl_ms},subexpiry={}",
            figures.keys, figures.expires, figures.expiring_hashes
        );
        line(text, &format!("db{db}"), what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_abbreviated_as_in_redis() {
        // Matches `bytesToHuman` of Redis.
        for (bytes, shown) in [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.00K"),
            (965_832, "943.20K"),
            (25_276_514_304, "23.54G"),
        ] {
            assert_eq!(human(bytes), shown);
        }
    }
}
