//! The work of each user and of the busiest clients, for `/health` and the metrics.

use serde_json::{Map, Value, json};

use super::exposition::MetricsWriter;
use crate::core::metrics::traffic::{COUNTERS, Traffic, TrafficKind, TrafficTable};

/// For each of the [`COUNTERS`]: its metric, its help, and how many of it make a unit.
const METRICS: [(&str, &str, f64); COUNTERS.len()] = [
    ("eagle_traffic_connections_total", "Connections that have sent a command", 1.0),
    ("eagle_traffic_commands_total", "Commands", 1.0),
    ("eagle_traffic_seconds_total", "Time of the commands", 1e6),
    ("eagle_traffic_received_bytes_total", "Bytes of requests", 1.0),
    ("eagle_traffic_sent_bytes_total", "Bytes of replies and messages", 1.0),
    ("eagle_traffic_errors_total", "Error replies", 1.0),
];

/// The field `traffic` of `/health`.
pub(super) fn health(table: &TrafficTable) -> Value {
    let row = |(client, traffic): (&str, Traffic)| {
        let counts =
            COUNTERS.iter().zip(traffic.counts).map(|(it, n)| ((*it).to_owned(), n.into()));
        Value::Object(counts.chain([("client".to_owned(), client.into())]).collect())
    };
    let rows = |kind: TrafficKind| {
        (kind.name().to_owned(), table.report(kind).into_iter().map(row).collect())
    };
    json!({ "traffic": Map::from_iter(TrafficKind::ALL.map(rows)) })
}

pub(super) fn write(table: &TrafficTable, exposition: &mut MetricsWriter) {
    let reports = TrafficKind::ALL.map(|kind| (kind, table.report(kind)));
    for (nth, (name, help, unit)) in METRICS.into_iter().enumerate() {
        let help = format!("{help}, by user, client name or address.");
        let mut family = exposition.counters(name, &help);
        let total: u64 = reports[0].1.iter().map(|(_, traffic)| traffic.counts[nth]).sum();
        family.add(&[("by", "all"), ("client", "")], total as f64 / unit);
        for (kind, rows) in &reports {
            // The rest would shrink when a client gets its own row, and look like a reset.
            for (client, traffic) in rows.iter().filter(|(client, _)| !client.is_empty()) {
                let labels = [("by", kind.name()), ("client", *client)];
                family.add(&labels, traffic.counts[nth] as f64 / unit);
            }
        }
    }
}
