//! EagleDB-specific metrics: those that Redis lacks, or does not break down by core and shard. A
//! core and its shard have the same index; the label says which of the two a metric describes.
//!
//! A *pool* is the file that holds a shard's log. A *commit* closes a batch of changes, to be
//! persisted. A *turn* is one iteration of a core's event loop.

use super::{AdminAccess, AdminView, conditions, exposition::MetricsWriter, state};
use crate::{
    command::info::stats::{CORE_STATS, LINK_STATS, MetricScope},
    core::metrics::stats::StatsSnapshot,
    engine::histogram::Histogram,
    release::FeatureVersion,
    table::all_rows,
};

const NS_PER_SECOND: f64 = 1e9;

/// Writes all EagleDB metrics. `total` is the sum over all cores.
pub(super) fn write(view: &AdminView, total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    write_node_metrics(view, total, exposition);
    write_command_metrics(total, exposition);
    let metrics: Vec<(String, &StatsSnapshot)> =
        (0..).zip(&view.cores).filter_map(labeled_metrics).collect();
    write_per_core(MetricScope::Shard, "shard", &metrics, exposition);
    write_histograms(
        "shard",
        &metrics,
        "eagle_commit_duration_seconds",
        COMMITS_HELP,
        |stats| &stats.storage.latency,
        exposition,
    );
    write_per_core(MetricScope::Core, "core", &metrics, exposition);
    write_histograms(
        "core",
        &metrics,
        "eagle_core_request_wait_seconds",
        REQUEST_WAITS_HELP,
        |stats| &stats.stats.request_waits,
        exposition,
    );
    write_histograms(
        "core",
        &metrics,
        "eagle_core_message_wait_seconds",
        MESSAGE_WAITS_HELP,
        |stats| &stats.stats.message_waits,
        exposition,
    );
    let mut busy =
        exposition.counters("eagle_core_busy_seconds_total", "Time that the thread spent working.");
    metrics.iter().for_each(|(core, metrics)| {
        busy.add(&[("core", core)], metrics.stats.turns_ns as f64 / NS_PER_SECOND);
    });
    let mut reading = exposition
        .counters("eagle_disk_read_seconds_total", "Total duration of the reads of records.");
    metrics.iter().for_each(|(shard, metrics)| {
        reading.add(&[("shard", shard)], metrics.disk_read_us as f64 / 1e6);
    });
    let mut age =
        exposition.gauges("eagle_core_figures_age_seconds", "Age of the thread's latest stats.");
    for (core, core_view) in (0..).zip(&view.cores) {
        let age_us = view.now.mono_us.saturating_sub(core_view.sampled_at_us);
        age.add(&[("core", &u16::to_string(&core))], age_us as f64 / 1e6);
    }
}

const COMMITS_HELP: &str = "Time until a commit is as durable as the sync mode requires.";
const REQUEST_WAITS_HELP: &str =
    "How long a request waits before the thread reads it, probed about four times a second.";
const MESSAGE_WAITS_HELP: &str =
    "How long messages from other threads waited in the thread's queue.";

fn labeled_metrics((core, core_view): (u16, &super::CoreView)) -> Option<(String, &StatsSnapshot)> {
    Some((core.to_string(), core_view.metrics.as_ref()?))
}

/// Writes the metrics of this scope from the stats table (`CORE_STATS`, which `INFO` shares), with
/// one sample for each core.
fn write_per_core(
    scope: MetricScope,
    label: &str,
    cores: &[(String, &StatsSnapshot)],
    exposition: &mut MetricsWriter,
) {
    for row in CORE_STATS {
        let Some(metric) = row.metric.filter(|metric| metric.scope == scope) else { continue };
        let mut family = exposition.family_of_kind(metric.kind, metric.name, metric.help);
        for (index, stats) in cores {
            family.add(&[(label, index)], (row.get)(stats) as f64);
        }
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
        family.add_histogram(&[(label, index)], get_histogram(metrics), NS_PER_SECOND);
    });
}

fn write_node_metrics(view: &AdminView, total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    let version = [("version", crate::VERSION)];
    exposition
        .gauges("eagle_build_info", "The version, in its label; always 1.")
        .add(&version, 1.0);
    exposition
        .gauges("eagle_feature_version", "The feature version in effect.")
        .add(&[], view.shared.features.version().get().into());
    exposition
        .gauges("eagle_feature_version_max", "The newest feature version of this release.")
        .add(&[], FeatureVersion::NEWEST.get().into());
    let (state, _) = state::state(Some(view), AdminAccess::NoLogin);
    let mut states =
        exposition.gauges("eagle_state", "1 for the node's current state, 0 for the others.");
    for candidate in state::ReadinessState::ALL {
        states.add(&[("state", candidate.name())], f64::from(u8::from(candidate == state)));
    }
    let found = conditions::current(view, AdminAccess::NoLogin);
    let help = "1 while the node has a failure or risk that Troubleshooting lists.";
    let mut gauges = exposition.gauges("eagle_condition", help);
    for row in &conditions::CONDITIONS {
        let is_found = found.iter().any(|(it, _)| it.name == row.name);
        gauges.add(&[("condition", row.name)], f64::from(u8::from(is_found)));
    }
    let mode = [("mode", total.pool_mode)];
    exposition
        .gauges("eagle_pool_mode", "The storage medium of the pools, in its label; always 1.")
        .add(&mode, 1.0);
    let mode = [("mode", view.config.sync().name())];
    exposition
        .gauges("eagle_sync_mode", "When commits are synced, in its label; always 1.")
        .add(&mode, 1.0);
    exposition.gauge("eagle_shards", "The number of shards.", view.cores.len() as f64);
    let loading = view.shared.loading.bytes();
    exposition.gauge(
        "eagle_loading_bytes",
        "Bytes of the pools to load at startup.",
        loading.bytes_total as f64,
    );
    exposition.gauge(
        "eagle_loaded_bytes",
        "Bytes of the pools that are loaded.",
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
    let help = "Times that a thread was stuck and was woken.";
    exposition.counter("eagle_core_rescues_total", help, view.stuck_core_wakeups as f64);
}

/// Writes the metrics of a replica's link to its primary.
fn write_link_metrics(view: &AdminView, exposition: &mut MetricsWriter) {
    let link = view.shared.primary_link.status();
    for row in LINK_STATS {
        let Some(metric) = row.metric else { continue };
        let mut family = exposition.family_of_kind(metric.kind, metric.name, metric.help);
        family.add(&[], (row.get)(&link) as f64);
    }
    let silence_ms = view.now.unix.0.saturating_sub(link.last_io_unix_ms);
    let help = "Time since the last data from the primary.";
    exposition.gauge("eagle_link_silence_seconds", help, silence_ms as f64 / 1000.0);
}

fn write_command_metrics(total: &StatsSnapshot, exposition: &mut MetricsWriter) {
    let help = "Duration of each command in seconds. A call counts with the mean of its turn.";
    let mut durations = exposition.histograms("eagle_command_duration_seconds", help);
    for row in all_rows() {
        if let Some(latency) = total.latency(row) {
            durations.add_histogram(&[("cmd", row.spec.name)], latency, NS_PER_SECOND);
        }
    }
    let name =
        |index: u16| all_rows().find(|row| row.index == index).map_or("", |row| row.spec.name);
    let help = "Error replies by command and error code. The command is \"\" if there is none.";
    let mut errors = exposition.counters("eagle_command_errors_total", help);
    for (row, code, count) in total.command_errors() {
        errors.add(&[("cmd", row.map_or("", name)), ("error", code)], count as f64);
    }
}
