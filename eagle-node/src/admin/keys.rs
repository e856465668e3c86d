//! The `/keys` endpoint: memory by key prefix, hot keys, largest keys and slowest commands, as JSON
//! for the status page. The cores collect these only while the endpoint is polled, and for ten
//! seconds afterwards.

use eagle_shard::compact_sort::CompactSort;
use serde_json::{Value, json};

use super::AdminView;
use crate::core::metrics::{
    hot_keys::{KeyStats, LargeKey, top_keys},
    prefixes::PrefixTable,
};

/// How long the cores keep collecting after a request, in microseconds.
pub(super) const TRACKING_US: u64 = 10_000_000;
/// The maximum length of each list.
const LIST_LEN_MAX: usize = 10;
/// Keys are truncated to this many characters.
const KEY_CHARS_MAX: usize = 80;

fn truncated_text(bytes: &[u8]) -> String {
    let full = String::from_utf8_lossy(bytes);
    let mut shown: String = full.chars().take(KEY_CHARS_MAX).collect();
    if shown.len() < full.len() {
        shown.push('…');
    }
    shown
}

/// The first two arguments of a command. The others are left out, so that no value is exposed.
fn command_text(args: &[Vec<u8>]) -> String {
    truncated_text(&args[..args.len().min(2)].join(&b' '))
}

/// Keys with their cost, in time or bytes.
type KeyCosts = Vec<(Vec<u8>, u64)>;

/// Builds the lists. They are empty until a core starts collecting.
pub(super) fn keys(view: Option<&AdminView>) -> Value {
    let cores = view.into_iter().flat_map(|view| &view.cores);
    let stats = cores.filter_map(|core| core.metrics.as_ref()?.key_stats.as_deref());
    let stats: Vec<&KeyStats> = stats.collect();
    let merge_top = |of: &dyn Fn(&KeyStats) -> KeyCosts| {
        top_keys(stats.iter().flat_map(|stats| of(stats)).collect(), LIST_LEN_MAX)
    };
    let by_time = merge_top(&|stats| stats.hot.by_time.clone());
    let by_bytes = merge_top(&|stats| stats.hot.by_bytes.clone());
    let all_ns: u64 = stats.iter().map(|stats| stats.hot.all_total.ns).sum();
    let mut largest: Vec<&LargeKey> = stats.iter().flat_map(|stats| &stats.largest).collect();
    largest.compact_sort_by_key(|key| std::cmp::Reverse(key.bytes));
    let mut slow: Vec<_> = stats.iter().flat_map(|stats| &stats.slowest_commands).collect();
    slow.compact_sort_by_key(|entry| std::cmp::Reverse(entry.amount));
    let large = |key: &&LargeKey| {
        json!({
            "key": truncated_text(&key.key), "db": key.db.0, "type": key.kind, "bytes": key.bytes,
        })
    };
    let (mut prefixes, mut visited_keys, mut all_keys) = (PrefixTable::default(), 0, 0);
    for sample in stats.iter().map(|stats| &stats.prefixes) {
        let keys = sample.all_keys.max(sample.visited_keys);
        prefixes.add_sample(&sample.table, keys as f64 / sample.visited_keys.max(1) as f64);
        visited_keys += sample.visited_keys;
        all_keys += keys;
    }
    json!({
        "prefixes": prefixes.into_rows(),
        "sampled_keys": visited_keys,
        "all_keys": all_keys,
        "counted_ms": stats.iter().map(|stats| stats.hot.duration_us / 1000).max(),
        "by_time": by_time.iter().map(|(key, ns)| json!({
            "key": truncated_text(key),
            "us": ns / 1000,
            "percent": (1000 * ns / all_ns.max(1)) as f64 / 10.0,
        })).collect::<Vec<_>>(),
        "by_traffic": by_bytes.iter().map(|(key, bytes)| json!({
            "key": truncated_text(key),
            "bytes": bytes,
        })).collect::<Vec<_>>(),
        "largest": largest.iter().take(LIST_LEN_MAX).map(large).collect::<Vec<_>>(),
        "slowest": slow.iter().take(LIST_LEN_MAX).map(|entry| json!({
            "command": command_text(&entry.args),
            "us": entry.amount,
            "client": entry.client,
            "client_name": truncated_text(&entry.name),
            "unix_s": entry.unix_s,
        })).collect::<Vec<_>>(),
    })
}
