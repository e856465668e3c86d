//! EagleDB-specific metrics: those that Redis lacks, or does not break down by core and shard. A
//! core and its shard have the same index; the label says which of the two a metric describes.

use super::{AdminView, exposition::MetricsWriter, state};
use crate::{
    core::metrics::{histogram::Histogram, stats::StatsSnapshot},
    table::all_rows,
};

const NS_PER_SECOND: f64 = 1e9;

/// The definition of a metric that is reported per core or per shard.
struct PerCoreMetric {
    name: &'static str,
    help: &'static str,
    get: fn(&StatsSnapshot) -> u64,
}

/// Per-shard counters.
#[rustfmt::skip]
const SHARD_COUNTERS: &[PerCoreMetric] = &[
    PerCoreMetric { name: "eagle_expired_keys_total", help: "Keys removed because their time had come.",
        get: |f| f.shard.expired },
    PerCoreMetric { name: "eagle_evicted_keys_total", help: "Keys removed to make room.",
        get: |f| f.shard.evicted },
    PerCoreMetric { name: "eagle_compacted_records_total", help: "Records that compaction moved.",
        get: |f| f.shard.moved },
    PerCoreMetric { name: "eagle_compacted_bytes_total", help: "Bytes that compaction moved.",
        get: |f| f.shard.moved_bytes },
    PerCoreMetric { name: "eagle_committed_bytes_total",
        help: "Bytes that commits wrote to the pool's file.", get: |f| f.storage.bytes },
    PerCoreMetric { name: "eagle_syncs_total", help: "Syncs of the pool's file.", get: |f| f.storage.syncs },
    PerCoreMetric { name: "eagle_syncs_delayed_total",
        help: "Times that a sync was due while the one before it was in flight.",
        get: |f| f.storage.syncs_delayed },
    PerCoreMetric { name: "eagle_pool_growths_failed_total", help: "Times that the pool could not grow.",
        get: |f| f.storage.growths_failed },
    PerCoreMetric { name: "eagle_scrub_passes_total",
        help: "Times that all records were read again to see whether they are whole.",
        get: |f| f.scrub.passes },
    PerCoreMetric { name: "eagle_scrub_records_total", help: "Records read again.",
        get: |f| f.scrub.records },
    PerCoreMetric { name: "eagle_scrub_bytes_total", help: "Bytes of them.", get: |f| f.scrub.bytes },
    PerCoreMetric { name: "eagle_scrub_file_passes_total",
        help: "Times that all that is in use and synced of the pool's file was compared with \
               memory.", get: |f| f.scrub.file_passes },
    PerCoreMetric { name: "eagle_scrub_file_bytes_total",
        help: "Bytes of the pool's file read again and compared.", get: |f| f.scrub.file_bytes },
    PerCoreMetric { name: "eagle_scrub_damaged_total",
        help: "Records found damaged, and places of the file that are not as memory has them.",
        get: |f| f.scrub.damaged },
];

/// Per-shard gauges.
#[rustfmt::skip]
const SHARD_GAUGES: &[PerCoreMetric] = &[
    PerCoreMetric { name: "eagle_keys_total", help: "Keys there are, in all databases.",
        get: |f| f.usage.keys as u64 },
    PerCoreMetric { name: "eagle_expiring_keys", help: "Of them, with an expiry.",
        get: |f| f.usage.expires as u64 },
    PerCoreMetric { name: "eagle_memory_bytes",
        help: "Memory that counts towards maxmemory, without connections.",
        get: |f| f.usage.memory },
    PerCoreMetric { name: "eagle_index_bytes", help: "Of it, the index.",
        get: |f| f.usage.index_bytes as u64 },
    PerCoreMetric { name: "eagle_tables_bytes", help: "Of it, tables of collections and of large strings.",
        get: |f| f.usage.other_bytes as u64 },
    PerCoreMetric { name: "eagle_extent_size_bytes", help: "Size of an extent.", get: |f| f.extent_bytes },
    PerCoreMetric { name: "eagle_extents_used", help: "Extents in use.",
        get: |f| f.usage.log_bytes / f.extent_bytes.max(1) },
    PerCoreMetric { name: "eagle_extents_free", help: "Free extents that keep their pages.",
        get: |f| f.usage.log_free_bytes / f.extent_bytes.max(1) },
    PerCoreMetric { name: "eagle_log_bytes", help: "Extents in use, in bytes.", get: |f| f.usage.log_bytes },
    PerCoreMetric { name: "eagle_log_live_bytes", help: "Of them, living records.",
        get: |f| f.usage.log_live_bytes },
    PerCoreMetric { name: "eagle_log_dead_bytes", help: "Of them, records to be compacted.",
        get: |f| f.usage.log_dead_bytes },
    PerCoreMetric { name: "eagle_log_max_bytes", help: "What the log may grow to.",
        get: |f| f.usage.log_bytes_max },
    PerCoreMetric { name: "eagle_pool_bytes", help: "Size of the pool's file.", get: |f| f.pool_bytes },
    PerCoreMetric { name: "eagle_pool_failed",
        help: "1 after a write or sync that failed: until a restart nothing is written.",
        get: |f| u64::from(f.has_failed) },
    PerCoreMetric { name: "eagle_pool_lacks_space",
        help: "1 while the pool cannot grow: what does not fit is refused.",
        get: |f| u64::from(f.lacks_space) },
    PerCoreMetric { name: "eagle_syncs_in_flight", help: "Syncs in flight.", get: |f| f.syncs_in_flight },
    PerCoreMetric { name: "eagle_recovery_records", help: "Whole records found at the start.",
        get: |f| f.recovery.records },
    PerCoreMetric { name: "eagle_recovery_bytes", help: "Bytes of them.", get: |f| f.recovery.bytes },
    PerCoreMetric { name: "eagle_recovery_torn_bytes",
        help: "Bytes at the pool's end dropped at the start: never promised to be durable.",
        get: |f| f.recovery.torn_bytes },
    PerCoreMetric { name: "eagle_recovery_damaged_places", help: "Places found damaged at the start.",
        get: |f| f.recovery.damaged },
    PerCoreMetric { name: "eagle_recovery_quarantined_bytes",
        help: "Bytes of them that were copied to a quarantine.",
        get: |f| f.recovery.quarantined_bytes },
    PerCoreMetric { name: "eagle_recovery_lost_keys",
        help: "Keys dropped at the start because parts of them were lost.",
        get: |f| f.recovery.keys_lost },
];

/// Per-core counters.
#[rustfmt::skip]
const CORE_COUNTERS: &[PerCoreMetric] = &[
    PerCoreMetric { name: "eagle_core_commands_total", help: "Commands of the core's clients.",
        get: StatsSnapshot::commands_processed },
    PerCoreMetric { name: "eagle_core_questions_served_total",
        help: "Questions of other cores that were executed here.", get: |f| f.stats.served },
    PerCoreMetric { name: "eagle_lent_turns_total",
        help: "Turns that the thread of another core did while this one slept.",
        get: |f| f.stats.lent_turns },
    PerCoreMetric { name: "eagle_core_turns_total", help: "Turns in which anything was done.",
        get: |f| f.stats.turns },
    PerCoreMetric { name: "eagle_core_connections_received_total", help: "Connections accepted.",
        get: |f| f.stats.connections },
    PerCoreMetric { name: "eagle_core_net_input_bytes_total", help: "Bytes received.",
        get: |f| f.stats.bytes_in },
    PerCoreMetric { name: "eagle_core_net_output_bytes_total", help: "Bytes sent.",
        get: |f| f.stats.bytes_out },
];

/// Per-core gauges.
#[rustfmt::skip]
const CORE_GAUGES: &[PerCoreMetric] = &[
    PerCoreMetric { name: "eagle_core_connections", help: "Open connections.", get: |f| f.clients },
    PerCoreMetric { name: "eagle_core_clients_bytes", help: "Memory of connections and their buffers.",
        get: |f| f.clients_memory },
    PerCoreMetric { name: "eagle_core_questions_in_flight",
        help: "Questions to other cores that are not answered yet.", get: |f| f.requests_in_flight },
];

/// Writes all EagleDB metrics. `total` is the sum over all cores.
pub(super) fn write(view: &AdminView, total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    write_node_metrics(view, total, exposition);
    write_command_metrics(total, exposition);
    let metrics: Vec<(String, &StatsSnapshot)> =
        (0..).zip(&view.cores).filter_map(labeled_metrics).collect();
    write_per_core("shard", &metrics, SHARD_COUNTERS, SHARD_GAUGES, exposition);
    write_histograms(
        "shard",
        &metrics,
        "eagle_commit_duration_seconds",
        COMMITS_HELP,
        |f| &f.storage.latency,
        exposition,
    );
    write_per_core("core", &metrics, CORE_COUNTERS, CORE_GAUGES, exposition);
    write_histograms(
        "core",
        &metrics,
        "eagle_core_request_wait_seconds",
        REQUEST_WAITS_HELP,
        |f| &f.stats.request_waits,
        exposition,
    );
    write_histograms(
        "core",
        &metrics,
        "eagle_core_message_wait_seconds",
        MESSAGE_WAITS_HELP,
        |f| &f.stats.message_waits,
        exposition,
    );
    let mut busy = exposition
        .counters("eagle_core_busy_seconds_total", "Time of the turns in which anything was done.");
    metrics.iter().for_each(|(core, metrics)| {
        busy.add(&[("core", core)], metrics.stats.turns_ns as f64 / NS_PER_SECOND)
    });
    let mut age =
        exposition.gauges("eagle_core_figures_age_seconds", "How old what the core said last is.");
    for (core, core_view) in (0..).zip(&view.cores) {
        let age_us = view.now.mono_us.saturating_sub(core_view.taken_us);
        age.add(&[("core", &u16::to_string(&core))], age_us as f64 / 1e6);
    }
}

const COMMITS_HELP: &str = "How long commits took, up to what the configuration promises.";
const REQUEST_WAITS_HELP: &str =
    "How long a request waits before the core looks at it, probed some four times a second.";
const MESSAGE_WAITS_HELP: &str = "How long messages of other cores lay before the core took them.";

fn labeled_metrics((core, core_view): (u16, &super::CoreView)) -> Option<(String, &StatsSnapshot)> {
    Some((core.to_string(), core_view.metrics.as_ref()?))
}

fn write_per_core(
    label: &str,
    cores: &[(String, &StatsSnapshot)],
    counters: &[PerCoreMetric],
    gauges: &[PerCoreMetric],
    exposition: &mut MetricsWriter,
) {
    for PerCoreMetric { name, help, get: number } in counters {
        let mut family = exposition.counters(name, help);
        cores
            .iter()
            .for_each(|(index, metrics)| family.add(&[(label, index)], number(metrics) as f64));
    }
    for PerCoreMetric { name, help, get: number } in gauges {
        let mut family = exposition.gauges(name, help);
        cores
            .iter()
            .for_each(|(index, metrics)| family.add(&[(label, index)], number(metrics) as f64));
    }
}

fn write_histograms(
    label: &str,
    cores: &[(String, &StatsSnapshot)],
    name: &str,
    help: &str,
    get_histogram: fn(&StatsSnapshot) -> &Histogram,
    exposition: &mut MetricsWriter,
) {
    let mut family = exposition.histograms(name, help);
    cores.iter().for_each(|(index, metrics)| {
        family.add_histogram(&[(label, index)], get_histogram(metrics), NS_PER_SECOND)
    });
}

fn write_node_metrics(view: &AdminView, total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    let version = [("version", crate::VERSION)];
    exposition
        .gauges("eagle_build_info", "The version, in its label; always 1.")
        .add(&version, 1.0);
    let (state, _) = state::state(Some(view));
    let mut states =
        exposition.gauges("eagle_state", "1 for what the node is doing, 0 for what it is not.");
    for candidate in state::ReadinessState::ALL {
        states.add(&[("state", candidate.name())], f64::from(u8::from(candidate == state)));
    }
    let mode = [("mode", total.pool_mode)];
    exposition
        .gauges("eagle_pool_mode", "What the pools lie on, in its label; always 1.")
        .add(&mode, 1.0);
    let mode = [("mode", view.config.sync().name())];
    exposition
        .gauges("eagle_sync_mode", "When commits are synced, in its label; always 1.")
        .add(&mode, 1.0);
    exposition.gauge("eagle_shards", "Shards, each of a core.", view.cores.len() as f64);
    let loading = view.shared.loading.bytes();
    exposition.gauge(
        "eagle_loading_bytes",
        "Bytes of the pools to be loaded at the start.",
        loading.bytes_total as f64,
    );
    exposition.gauge(
        "eagle_loaded_bytes",
        "Of them, bytes that are loaded.",
        loading.bytes_done as f64,
    );
    let took_s = view.shared.loading.duration_ms() as f64 / 1000.0;
    exposition.gauge(
        "eagle_recovery_duration_seconds",
        "How long loading the pools took, in seconds.",
        took_s,
    );
    if !view.config.replica.primary.is_empty() {
        write_link_metrics(view, exposition);
    }
    let help = "Times that a core was stuck and was woken.";
    exposition.counter("eagle_core_rescues_total", help, view.rescues as f64);
}

/// Writes the metrics of a replica's link to its primary.
fn write_link_metrics(view: &AdminView, exposition: &mut MetricsWriter) {
    let link = view.shared.primary_link.status();
    let silence_ms = view.now.unix.0.saturating_sub(link.last_io_unix_ms);
    let lag = link.received.saturating_sub(link.offset);
    for (name, help, number) in [
        (
            "eagle_link_up",
            "1 while the server that is followed sends its commands.",
            f64::from(u8::from(link.is_up)),
        ),
        (
            "eagle_link_lag_bytes",
            "Bytes of its commands that have come and did not take effect yet.",
            lag as f64,
        ),
        ("eagle_link_offset_bytes", "Bytes of its commands that took effect.", link.offset as f64),
        ("eagle_link_silence_seconds", "How long it has said nothing.", silence_ms as f64 / 1000.0),
    ] {
        exposition.gauge(name, help, number);
    }
    let help = "Times that a command of the primary could not be applied.";
    exposition.counter("eagle_link_divergences_total", help, link.divergences as f64);
    let help = "Full syncs from the primary that began and failed.";
    exposition.counter("eagle_link_failed_full_syncs_total", help, link.failed_full_syncs as f64);
}

fn write_command_metrics(total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    let help = "How long the calls of each command took, in seconds: of each the mean of its turn.";
    let mut durations = exposition.histograms("eagle_command_duration_seconds", help);
    for row in all_rows() {
        if let Some(latency) = total.latency(row) {
            durations.add_histogram(&[("cmd", row.spec.name)], latency, NS_PER_SECOND);
        }
    }
    let name =
        |index: u16| all_rows().find(|row| row.index == index).map_or("", |row| row.spec.name);
    let help = "Error replies by the command, \"\" for what is none, and by their code.";
    let mut errors = exposition.counters("eagle_command_errors_total", help);
    for (row, code, count) in total.command_errors() {
        errors.add(&[("cmd", row.map_or("", name)), ("error", code)], count as f64);
    }
}
