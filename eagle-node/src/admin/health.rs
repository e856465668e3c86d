//! The `/health` endpoint: the node's full status as JSON, for operators, scripts and the status
//! page.
//!
//! Fields may be added but never renamed, because external tools read them. Durations end in their
//! unit and sizes in `_bytes`. Rates cover about the last 1.5 seconds. Fields that need core
//! metrics are omitted until all cores have reported. Most are rows of [`CORE_STATS`].
//!
//! That table gives each statistic's getter and JSON paths. A *pool* is the file that holds a
//! shard's log. A *commit* closes a batch of changes, to be persisted. A *turn* is one iteration of
//! a core's event loop.

use std::sync::atomic::Ordering;

use eagle_shard::compact_sort::CompactSort;
use serde_json::{Map, Value, json};

use super::{
    AdminAccess, AdminView, CoreView, backups, cluster, conditions, replicas, state, traffic,
};
use crate::{
    REDIS_VERSION,
    command::info::stats::CORE_STATS,
    core::metrics::stats::{DatabaseStats, StatsSnapshot},
    engine::histogram::Histogram,
    origin::seconds_since,
    release::FeatureVersion,
    table::all_rows,
};

/// Builds the full status.
pub(super) fn health(view: Option<&AdminView>, access: AdminAccess) -> Value {
    let (state, reasons) = state::state(view, access);
    let found = view.into_iter().flat_map(|view| conditions::current(view, access));
    let found = found.map(|(it, reason)| json!({ "name": it.name, "reason": reason }));
    let mut health = json!({
        "state": state.name(),
        "reasons": reasons,
        "conditions": Vec::from_iter(found),
        "access": access.name(),
        "access_reason": access.refusal().map(|(_, reason)| reason),
        "version": crate::VERSION,
        "feature_version": view.map(|view| view.shared.features.version()),
        "feature_version_max": FeatureVersion::NEWEST,
        "redis_version": view.map_or(REDIS_VERSION, |view| &view.config.redis_version),
        "pid": std::process::id(),
    });
    if let Some(view) = view {
        append(&mut health, node_json(view));
        append(&mut health, replicas::health(view));
        append(&mut health, backups::health(view, access));
        if let Some(cluster) = cluster::health(view) {
            append(&mut health, json!({ "cluster": cluster }));
        }
        if let Some(total) = view.total_metrics(access) {
            append(&mut health, data_json(view, &total));
            append(&mut health, indexes_json(view, &total));
            append(&mut health, traffic::health(&total.traffic));
        }
    }
    health
}

fn append(to: &mut Value, from: Value) {
    if let (Value::Object(to), Value::Object(from)) = (to, from) {
        to.extend(from);
    }
}

fn indexes_json(view: &AdminView, total: &StatsSnapshot) -> Value {
    let index = |index: &eagle_shard::search::IndexSummary| {
        let scanned = index.scanned_keys as f64 / index.keys.max(1) as f64;
        let built = if index.is_building { scanned } else { 1.0 };
        json!({
            "name": (!index.name.is_empty()).then(|| String::from_utf8_lossy(&index.name)),
            "documents": index.documents,
            "bytes": index.bytes,
            "is_building": index.is_building,
            "built_percent": round_to_tenths(100.0 * built),
            "vectors_to_link": index.pending_vectors,
            "failed": index.failures,
        })
    };
    json!({
        "indexes": total.indexes.iter().map(index).collect::<Vec<_>>(),
        "index_count": view.shared.index_definitions.load().names().len(),
    })
}

fn node_json(view: &AdminView) -> Value {
    let (shared, config) = (&view.shared, &view.config);
    let loading = shared.loading.bytes();
    let cores = view.cores.iter().enumerate();
    let cores: Vec<Value> =
        cores.map(|(core, core_view)| self::core(view, core, core_view)).collect();
    json!({
        "run_id": shared.run_id,
        "started_unix_ms": shared.started_unix_ms,
        "uptime_s": seconds_since(shared.started_mono_us, view.now),
        "port": config.port,
        "role": state::role(view),
        "shards": view.cores.len(),
        "sync": config.sync().name(),
        "advice": view.advice.text(),
        "loading": {
            "is_on": shared.loading.is_loading(),
            "loaded_bytes": loading.bytes_done,
            "total_bytes": loading.bytes_total,
            "took_ms": shared.loading.duration_ms(),
        },
        "cores": cores,
    })
}

fn core(view: &AdminView, core: usize, core_view: &CoreView) -> Value {
    let mut json =
        json!({ "core": core, "silent_ms": core_view.unresponsive_for.as_millis() as u64 });
    let Some(metrics) = &core_view.metrics else { return json };
    let [commands, bytes_in, bytes_out, turns, turns_ns] = metrics.rates;
    append(
        &mut json,
        json!({
            "age_ms": view.now.mono_us.saturating_sub(core_view.sampled_at_us) / 1000,
            "commands_per_s": commands.round(),
            "in_bytes_per_s": bytes_in.round(),
            "out_bytes_per_s": bytes_out.round(),
            "turns_per_s": turns.round(),
            "busy_percent": round_to_tenths(100.0 * turns_ns / 1e9),
            "request_wait_us": percentiles(&metrics.stats.request_waits),
            "message_wait_us": percentiles(&metrics.stats.message_waits),
            "commit_us": percentiles(&metrics.storage.latency),
            "has_failed": metrics.has_storage_failed,
            "lacks_space": metrics.lacks_storage_space,
        }),
    );
    for row in CORE_STATS {
        if let Some(key) = row.core_health_key {
            json[key] = (row.get)(metrics).into();
        }
    }
    json
}

fn data_json(view: &AdminView, total: &StatsSnapshot) -> Value {
    let [commands, bytes_in, bytes_out, _, _] = total.rates;
    let mut latency = Histogram::default();
    // These rows are those of the command table: all commands and subcommands.
    all_rows().filter_map(|row| total.latency(row)).for_each(|histogram| latency.add(histogram));
    let databases = total.databases.iter().enumerate().filter(|(_, metrics)| metrics.keys > 0);
    let database = |(db, metrics): (usize, &DatabaseStats)| {
        json!({ "db": db, "keys": metrics.keys,
        "expiring_keys": metrics.expires })
    };
    let errors: Map<String, Value> =
        total.errors().map(|(code, count)| (code.to_owned(), count.into())).collect();
    let damaged = total.damaged_keys.iter();
    let damaged = damaged.map(|key| json!({ "db": key.db.0, "key": key.quoted_name() }));
    let mut json = json!({
        "damaged_keys": damaged.collect::<Vec<_>>(),
        "throughput": {
            "commands_per_s": commands.round(),
            "in_bytes_per_s": bytes_in.round(),
            "out_bytes_per_s": bytes_out.round(),
        },
        "totals": { "errors": errors },
        "latency_us": percentiles(&latency),
        // The upper bound in nanoseconds and the call count of each bucket. From two polls, a
        // client can compute the percentiles of the interval.
        "latency_ns_buckets": latency.buckets().collect::<Vec<_>>(),
        // How long requests wait before their core reads them; buckets as above.
        "request_wait_us": percentiles(&total.stats.request_waits),
        "request_wait_ns_buckets": total.stats.request_waits.buckets().collect::<Vec<_>>(),
        "memory": memory(view, total),
        "clients": { "max": view.config.maxclients },
        "databases": databases.map(database).collect::<Vec<_>>(),
        "pool": { "mode": total.pool_mode, "commit_us": percentiles(&total.storage.latency) },
        "recovery": { "took_ms": view.shared.loading.duration_ms() },
        "commands": command_stats_json(total),
    });
    for row in CORE_STATS {
        for path in row.health_paths {
            let entry = path.split('.').fold(&mut json, |object, key| &mut object[key]);
            *entry = (row.get)(total).into();
        }
    }
    json
}

fn memory(view: &AdminView, total: &StatsSnapshot) -> Value {
    let shared = &view.shared;
    json!({
        "peak_bytes": shared.update_memory_peak(total.used_memory()),
        "rss_bytes": shared.rss_bytes.load(Ordering::Relaxed),
        "max_bytes": view.config.maxmemory,
        "policy": view.config.maxmemory_policy.name(),
        "system_bytes": shared.host.memory_bytes,
    })
}

/// Stats of the commands that were called, by descending p99 latency.
fn command_stats_json(total: &StatsSnapshot) -> Vec<Value> {
    let called =
        all_rows().map(|row| (row, total.command(row))).filter(|(_, stats)| !stats.is_empty());
    let mut all: Vec<(u64, Value)> = called
        .map(|(row, stats)| {
            let latency = total.latency(row);
            let slowest = latency.map_or(0, |latency| latency.percentile_ns(99.0));
            let json = json!({
                "name": row.spec.name,
                "calls": stats.calls,
                "rejected": stats.rejected,
                "failed": stats.failed,
                "total_ms": stats.ns / 1_000_000,
                "mean_us": round_to_tenths(stats.ns as f64 / 1e3 / stats.calls.max(1) as f64),
                "latency_us": latency.map(percentiles),
            });
            (slowest, json)
        })
        .collect();
    all.compact_sort_by_key(|(slowest, _)| std::cmp::Reverse(*slowest));
    all.into_iter().map(|(_, json)| json).collect()
}

fn percentiles(latency: &Histogram) -> Value {
    let us = |percent| round_to_tenths(latency.percentile_ns(percent) as f64 / 1e3);
    json!({ "count": latency.total(), "p50": us(50.0), "p99": us(99.0), "p999": us(99.9),
        "max": us(100.0) })
}

/// Rounds to one decimal place.
pub(super) fn round_to_tenths(number: f64) -> f64 {
    (10.0 * number).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::tests::test_view;

    #[test]
    fn health_gains_fields_as_cores_report() {
        // Each startup step only adds fields: no view, some cores have reported, all have.
        let names = |health: &Value| {
            health.as_object().expect("an object").keys().cloned().collect::<Vec<_>>()
        };
        let health = |view: Option<&AdminView>| health(view, AdminAccess::FULL);
        let mut view = test_view(2);
        let all = health(Some(&view));
        view.cores[0].metrics = None;
        let (starting, some) = (health(None), health(Some(&view)));
        assert_eq!(starting["state"], "starting");
        for (less, more) in [(&starting, &some), (&some, &all)] {
            assert!(
                names(less).iter().all(|name| names(more).contains(name))
                    && names(less).len() < names(more).len()
            );
        }
        assert_eq!(
            (&all["state"], &all["shards"], &all["keys"]),
            (&json!("ready"), &json!(2), &json!(0))
        );
        assert_eq!(
            (&some["cores"][0]["keys"], &some["cores"][1]["keys"]),
            (&Value::Null, &json!(0))
        );
        assert_eq!(all["pool"]["mode"], "none");
        assert_eq!((&all["pool"]["syncs"], &all["totals"]["commands"]), (&json!(0), &json!(0)));
    }
}
