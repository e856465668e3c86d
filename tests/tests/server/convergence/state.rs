//! Dumps all client-visible data of a server as text: keys with values and TTLs, stream metadata,
//! indexes and functions.

use std::{collections::BTreeMap, net::SocketAddr};

use eagle_resp::Value;
use eagle_tests::{
    cluster::text,
    wire::{Wire, encode},
};

use super::workload::{DATABASES, DICTIONARY, INDEXES};

/// Descriptions of items, by item name.
pub(super) type VisibleData = BTreeMap<String, String>;

/// Fields of `XINFO STREAM` that depend on each server's own clock, memory or counters, as in
/// Redis.
const LOCAL_STREAM_FIELDS: [&str; 8] = [
    "seen-time",
    "active-time",
    "radix-tree-keys",
    "radix-tree-nodes",
    "pids-tracked",
    "iids-tracked",
    "iids-added",
    "iids-duplicates",
];

/// Formats a reply on one line.
pub(super) fn show(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) if bytes.len() > 200 => format!("<{:08x}>", crc32fast::hash(bytes)),
        Value::Bulk(bytes) | Value::Simple(bytes) | Value::Error(bytes) => {
            bytes.escape_ascii().to_string()
        }
        Value::Integer(number) => number.to_string(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}

fn items(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value { items } else { vec![value] }
}

/// Formats a reply whose groups of `step` items are unordered.
fn show_sorted(value: Value, step: usize) -> String {
    let group = |group: &[Value]| show(&Value::Array(group.to_vec()));
    let mut groups: Vec<String> = items(value).chunks(step).map(group).collect();
    groups.sort();
    groups.join(" ")
}

/// Removes the local fields from the reply to `XINFO STREAM`.
fn without_local_fields(value: Value) -> Value {
    let Value::Array(all) = value else { return value };
    let (mut kept, mut all) = (Vec::new(), all.into_iter());
    while let Some(item) = all.next() {
        if matches!(item, Value::Bulk(_)) && LOCAL_STREAM_FIELDS.contains(&&*text(&item)) {
            all.next();
        } else {
            kept.push(without_local_fields(item));
        }
    }
    Value::Array(kept)
}

/// Sends a line for each key, in which `KEY` stands for the key, and returns the replies.
fn ask_all<'k>(wire: &mut Wire, lines: impl Iterator<Item = (&'k str, &'k [u8])>) -> Vec<Value> {
    let (mut bytes, mut count) = (Vec::new(), 0);
    for (line, key) in lines {
        let word = |word: &'k str| if word == "KEY" { key } else { word.as_bytes() };
        bytes.extend(encode(&line.split(' ').map(word).collect::<Vec<_>>()));
        count += 1;
    }
    wire.write(&bytes).expect("the server reads");
    (0..count).map(|_| wire.reply().expect("a reply")).collect()
}

fn show_hash(wire: &mut Wire, key: &[u8], pairs: Value) -> String {
    let pairs = items(pairs);
    let count = (pairs.len() / 2).to_string();
    let mut words = vec![b"HPEXPIRETIME", key, b"FIELDS", count.as_bytes()];
    words.extend(pairs.iter().step_by(2).filter_map(|field| match field {
        Value::Bulk(field) => Some(&field[..]),
        _ => None,
    }));
    let times = items(wire.command(&words));
    let fields = pairs.chunks(2).zip(times).flat_map(|(pair, time)| [pair, &[time]].concat());
    show_sorted(Value::Array(fields.collect()), 3)
}

fn read_keys(wire: &mut Wire, db: u8, state: &mut VisibleData) {
    let mut keys = Vec::new();
    for key in items(wire.text(&["KEYS", "*"])) {
        match key {
            Value::Bulk(key) => keys.push(key),
            other => drop(state.insert(format!("keys of {db}"), show(&other))),
        }
    }
    let kinds = ask_all(wire, keys.iter().map(|key| ("TYPE KEY", &key[..])));
    let kinds: Vec<String> = kinds.iter().map(text).collect();
    let reads = kinds.iter().map(|kind| match &**kind {
        "string" => "GET KEY",
        "list" => "LRANGE KEY 0 -1",
        "set" => "SMEMBERS KEY",
        "zset" => "ZRANGE KEY 0 -1 WITHSCORES",
        "hash" => "HGETALL KEY",
        "stream" => "XINFO STREAM KEY FULL COUNT 0",
        "ReJSON-RL" => "JSON.GET KEY",
        _ => "DUMP KEY",
    });
    let values = ask_all(wire, reads.zip(keys.iter().map(Vec::as_slice)));
    let expiries = ask_all(wire, keys.iter().map(|key| ("PEXPIRETIME KEY", &key[..])));
    for (((key, kind), value), expiry) in keys.iter().zip(kinds).zip(values).zip(expiries) {
        let value = match &*kind {
            "set" => show_sorted(value, 1),
            "hash" => show_hash(wire, key, value),
            "stream" => show(&without_local_fields(value)),
            _ => show(&value),
        };
        let name = format!("{db} {}", key.escape_ascii());
        state.insert(name, format!("{kind} until {}: {value}", show(&expiry)));
    }
}

fn read_indexes(wire: &mut Wire, has_documents: bool, state: &mut VisibleData) {
    let names = items(wire.text(&["FT._LIST"]));
    for name in names.iter().map(text) {
        let info = items(wire.text(&["FT.INFO", &name]));
        let is_shared = |pair: &&[Value]| {
            ["index_options", "index_definition", "attributes"].contains(&&*text(&pair[0]))
        };
        let mut parts: Vec<String> = info.chunks(2).filter(is_shared).flatten().map(show).collect();
        parts.push(show_sorted(wire.text(&["FT.ALIASLIST", &name]), 1));
        parts.push(show_sorted(wire.text(&["FT.SYNDUMP", &name]), 2));
        if has_documents && name != INDEXES[2] {
            let search = ["FT.SEARCH", &name, "*", "NOCONTENT", "LIMIT", "0", "100"];
            parts.push(show_sorted(wire.text(&search), 1));
        }
        state.insert(format!("index {name}"), parts.join(" "));
    }
    state
        .insert(format!("dictionary {DICTIONARY}"), show(&wire.text(&["FT.DICTDUMP", DICTIONARY])));
    state.insert("FT.CONFIG".to_owned(), show(&wire.text(&["FT.CONFIG", "GET", "*"])));
}

/// Dumps a server. Errors, such as LOADING, become part of the dump.
pub(super) fn read(address: SocketAddr, has_search: bool) -> VisibleData {
    let (mut wire, mut state) = (Wire::connect(address), VisibleData::new());
    let is_cluster = text(&wire.text(&["INFO", "cluster"])).contains("cluster_enabled:1");
    if is_cluster {
        wire.text(&["READONLY"]);
    }
    if has_search {
        // In a cluster, the primaries answer all searches.
        read_indexes(&mut wire, !is_cluster, &mut state);
    }
    let libraries = wire.text(&["FUNCTION", "LIST", "WITHCODE"]);
    state.insert("FUNCTION".to_owned(), show_sorted(libraries, 1));
    for db in 0..if is_cluster { 1 } else { DATABASES } {
        wire.text(&["SELECT", &db.to_string()]);
        read_keys(&mut wire, db, &mut state);
    }
    state
}
