//! The `/keys` endpoint: hot keys, largest keys and slowest commands, as JSON for the status page.
//! The cores collect these only while the endpoint is polled, and for ten seconds afterwards.

use serde_json::{Value, json};

use super::View;
use crate::core::metrics::hot_keys::{KeyFigures, LargeKey, top};

/// How long the cores keep collecting after a request, in microseconds.
pub(super) const SHOWN_US: u64 = 10_000_000;
/// The maximum length of each list.
const SHOWN: usize = 10;
/// Keys are truncated to this many characters.
const KEY_CHARS_MAX: usize = 80;

fn text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut shown: String = text.chars().take(KEY_CHARS_MAX).collect();
    if shown.len() < text.len() {
        shown.push('…');
    }
    shown
}

/// Keys with their cost, in time or bytes.
type Keys = Vec<(Vec<u8>, u64)>;

/// Builds the lists. They are empty until a core starts collecting.
pub(super) fn keys(view: Option<&View>) -> Value {
    let cores = view.into_iter().flat_map(|view| &view.cores);
    let figures = cores.filter_map(|core| core.figures.as_ref()?.keys.as_deref());
    let figures: Vec<&KeyFigures> = figures.collect();
    let together = |of: &dyn Fn(&KeyFigures) -> Keys| {
        top(figures.iter().flat_map(|figures| of(figures)).collect(), SHOWN)
    };
    let by_time = together(&|figures| figures.hot.by_time.clone());
    let by_bytes = together(&|figures| figures.hot.by_bytes.clone());
    let all_ns: u64 = figures.iter().map(|figures| figures.hot.all.ns).sum();
    let mut largest: Vec<&LargeKey> = figures.iter().flat_map(|figures| &figures.largest).collect();
    largest.sort_by_key(|key| std::cmp::Reverse(key.bytes));
    let mut slow: Vec<_> = figures.iter().flat_map(|figures| &figures.slow).collect();
    slow.sort_by_key(|entry| std::cmp::Reverse(entry.amount));
    let large = |key: &&LargeKey| {
        json!({
            "key": text(&key.key), "db": key.db.0, "type": key.kind, "bytes": key.bytes,
        })
    };
    json!({
        "counted_ms": figures.iter().map(|figures| figures.hot.took_us / 1000).max(),
        "by_time": by_time.iter().map(|(key, ns)| json!({
            "key": text(key),
            "us": ns / 1000,
            "percent": (1000 * ns / all_ns.max(1)) as f64 / 10.0,
        })).collect::<Vec<_>>(),
        "by_traffic": by_bytes.iter().map(|(key, bytes)| json!({
            "key": text(key),
            "bytes": bytes,
        })).collect::<Vec<_>>(),
        "largest": largest.iter().take(SHOWN).map(large).collect::<Vec<_>>(),
        // Only the first two arguments are shown, so that values are not exposed.
        "slowest": slow.iter().take(SHOWN).map(|entry| json!({
            "command": text(&entry.words.iter().take(2).cloned().collect::<Vec<_>>().join(&b' ')),
            "us": entry.amount,
            "unix_s": entry.unix_s,
        })).collect::<Vec<_>>(),
    })
}
