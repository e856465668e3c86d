//! `eagle-node compare`: compares two servers key by key, with commands that Redis and Valkey have
//! too. A key that differs is read again later, so one server may be replicating the other.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io::{self, IsTerminal as _},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::{RespValue, encode};

use super::{
    ToolResult, print_diagnostic,
    target::{ConnectionArgs, TargetServer, check_reply},
};
use crate::client::connection::ServerConnection;

const SCAN_COUNT: &[u8] = b"500";
/// How often a key is read before it counts as different, and the pause between two rounds.
const ROUNDS: usize = 4;
const ROUND_DELAY: Duration = Duration::from_millis(300);
/// How much two expiry times may differ. They are derived from the remaining times.
const EXPIRY_TOLERANCE_MS: i64 = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Beyond so many suspected differences, the servers do not merely lag.
const SUSPECTS_MAX: usize = 100_000;

#[derive(clap::Args)]
pub(super) struct CompareArgs {
    /// The first server. A URL can have its own password.
    #[arg(value_name = "HOST:PORT|URL")]
    first: String,
    /// The second server.
    #[arg(value_name = "OTHER")]
    second: String,
    /// Names at most so many differences.
    #[arg(long, default_value_t = 100)]
    show: usize,
    #[command(flatten)]
    connection: Box<ConnectionArgs>,
}

/// What is compared of a key.
struct KeyState {
    kind: Vec<u8>,
    /// In milliseconds from the start of the comparison.
    expiry_ms: Option<i64>,
    value: Vec<RespValue>,
}

struct ComparedServer {
    connection: ServerConnection,
    started: Instant,
}

/// The requests that read a value of this type, as a command and the arguments after the key.
fn value_reads(kind: &[u8]) -> &'static [(&'static str, &'static str)] {
    match kind {
        b"none" => &[],
        b"string" => &[("GET", "")],
        b"hash" => &[("HGETALL", "")],
        b"list" => &[("LRANGE", "0 -1")],
        b"set" => &[("SMEMBERS", "")],
        b"zset" => &[("ZRANGE", "0 -1 WITHSCORES")],
        b"stream" => &[("XRANGE", "- +"), ("XINFO GROUPS", ""), ("XINFO STREAM", "")],
        b"ReJSON-RL" => &[("JSON.GET", "")],
        b"TSDB-TYPE" => &[("TS.RANGE", "- +")],
        b"vectorset" => &[("VRANGE", "- +")],
        b"array" => &[("ARSCAN", "0 18446744073709551614")],
        _ => &[("DUMP", "")],
    }
}

/// Removes from a reply what may differ between equal values.
fn normalize(command: &str, reply: RespValue) -> RespValue {
    let bytes =
        |it: &RespValue| if let RespValue::Bulk(bytes) = it { bytes.clone() } else { vec![] };
    let mut items = match (command, reply) {
        // The version and the checksum end it.
        ("DUMP", RespValue::Bulk(mut payload)) => {
            payload.truncate(payload.len().saturating_sub(10));
            return RespValue::Bulk(payload);
        }
        ("JSON.GET", RespValue::Bulk(text)) => {
            let parsed = serde_json::from_slice::<serde_json::Value>(&text);
            return RespValue::Bulk(parsed.map_or(text, |it| it.to_string().into_bytes()));
        }
        (_, RespValue::Array(items)) => items,
        (_, reply) => return reply,
    };
    let to_number = |it: &mut RespValue| {
        if let RespValue::Bulk(text) | RespValue::Simple(text) = it
            && let Ok(number) = String::from_utf8_lossy(text).parse()
        {
            *it = RespValue::Double(number);
        }
    };
    match command {
        "XINFO STREAM" => {
            let pairs = items.as_chunks::<2>().0.iter();
            items = pairs
                .filter(|pair| bytes(&pair[0]) == b"last-generated-id")
                .flatten()
                .cloned()
                .collect();
        }
        "SMEMBERS" => items.sort_by_cached_key(bytes),
        "HGETALL" => items.as_chunks_mut::<2>().0.sort_by_cached_key(|pair| bytes(&pair[0])),
        "ZRANGE" => items.iter_mut().skip(1).step_by(2).for_each(to_number),
        "TS.RANGE" | "XINFO GROUPS" => {
            for item in &mut items {
                let RespValue::Array(parts) = item else { continue };
                // Of a group: its name, consumers, pending entries and last ID, which all have.
                parts.truncate(8);
                parts.iter_mut().filter(|_| command == "TS.RANGE").for_each(to_number);
            }
        }
        _ => {}
    }
    RespValue::Array(items)
}

impl ComparedServer {
    fn connect(address: &str, options: &ConnectionArgs, started: Instant) -> io::Result<Self> {
        let mut options = options.clone();
        options.uri = Some(address.to_owned());
        let server = TargetServer::new(options, None).map_err(io::Error::other)?;
        let named = |error| io::Error::other(format!("{server}: {error}"));
        let mut connection = server.connect().map_err(named)?;
        let info = connection.request_info("cluster").map_err(io::Error::other)?;
        if info.value("cluster_enabled") == Some("1") {
            return Err(named(io::Error::other("the nodes of a cluster cannot be compared")));
        }
        Ok(Self { connection, started })
    }

    fn call(&mut self, argv: &[&[u8]]) -> io::Result<RespValue> {
        check_reply(self.connection.call(argv)?)
    }

    /// The databases with keys.
    fn databases(&mut self) -> io::Result<Vec<u64>> {
        let RespValue::Bulk(info) = self.call(&[b"INFO", b"keyspace"])? else { return Ok(vec![]) };
        let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse().ok();
        Ok(String::from_utf8_lossy(&info).lines().filter_map(number).collect())
    }

    /// The next cursor, and some keys.
    fn scan(&mut self, cursor: &[u8]) -> io::Result<(Vec<u8>, Vec<Vec<u8>>)> {
        let reply = self.call(&[b"SCAN", cursor, b"COUNT", SCAN_COUNT])?;
        if let RespValue::Array(parts) = reply
            && let Ok([RespValue::Bulk(cursor), RespValue::Array(keys)]) = <[_; 2]>::try_from(parts)
        {
            let name = |key| if let RespValue::Bulk(name) = key { Some(name) } else { None };
            return Ok((cursor, keys.into_iter().filter_map(name).collect()));
        }
        Err(io::Error::other("the reply to SCAN has no keys"))
    }

    /// The replies to a command for each key.
    fn call_each(&mut self, command: &[u8], keys: &[Vec<u8>]) -> io::Result<Vec<RespValue>> {
        let requests = Vec::from_iter(keys.iter().map(|key| encode(&[command, key])));
        self.connection.call_all(&requests)?.into_iter().map(check_reply).collect()
    }

    fn read(&mut self, keys: &[Vec<u8>]) -> io::Result<Vec<KeyState>> {
        let kinds = self.call_each(b"TYPE", keys)?;
        let now_ms = self.started.elapsed().as_millis() as i64;
        let (ttls, mut states) = (self.call_each(b"PTTL", keys)?, Vec::new());
        for (key, (kind, ttl)) in keys.iter().zip(kinds.into_iter().zip(ttls)) {
            let (RespValue::Simple(kind), RespValue::Integer(ttl)) = (kind, ttl) else {
                return Err(io::Error::other("the reply to TYPE or PTTL is invalid"));
            };
            for (command, rest) in value_reads(&kind) {
                let [command, rest] =
                    [command, rest].map(|it| it.split_whitespace().map(str::as_bytes));
                self.connection.send(&Vec::from_iter(command.chain([&key[..]]).chain(rest)))?;
            }
            let expiry_ms = (ttl >= 0).then_some(now_ms + ttl);
            states.push(KeyState { kind, expiry_ms, value: Vec::new() });
        }
        for state in &mut states {
            for (command, _) in value_reads(&state.kind) {
                state.value.push(normalize(command, self.connection.read_reply()?));
            }
        }
        Ok(states)
    }

    /// The code of each library by its name. A server without functions has none.
    fn libraries(&mut self) -> io::Result<BTreeMap<Vec<u8>, RespValue>> {
        let reply = self.connection.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?;
        let RespValue::Array(libraries) = reply else { return Ok(BTreeMap::new()) };
        let named = |library| match library {
            RespValue::Array(fields) => match &fields[..] {
                [_, RespValue::Bulk(name), .., code] => Some((name.clone(), code.clone())),
                _ => None,
            },
            _ => None,
        };
        Ok(libraries.into_iter().filter_map(named).collect())
    }
}

fn difference(first: &KeyState, second: &KeyState) -> Option<String> {
    let has_same_expiry = match (first.expiry_ms, second.expiry_ms) {
        (Some(first), Some(second)) => (first - second).abs() <= EXPIRY_TOLERANCE_MS,
        (first, second) => first == second,
    };
    let error = first.value.iter().chain(&second.value).find_map(|reply| match reply {
        RespValue::Error(line) => Some(String::from_utf8_lossy(line)),
        _ => None,
    });
    Some(match (&first.kind[..], &second.kind[..]) {
        (b"none", b"none") => return None,
        (b"none", _) => "is only on the second".to_owned(),
        (_, b"none") => "is only on the first".to_owned(),
        (one, other) if one != other => "has another type".to_owned(),
        _ if let Some(line) = error => format!("cannot be read: {line}"),
        _ if first.value != second.value => "has another value".to_owned(),
        _ if !has_same_expiry => "has another expiry time".to_owned(),
        _ => return None,
    })
}

/// The keys that differ, with the reasons.
type KeyDifferences = BTreeMap<Vec<u8>, String>;

fn compare_keys(servers: &mut [ComparedServer; 2], keys: &[Vec<u8>]) -> io::Result<KeyDifferences> {
    let (first, second) = (servers[0].read(keys)?, servers[1].read(keys)?);
    let reasons = first.iter().zip(&second).map(|(first, second)| difference(first, second));
    Ok(keys.iter().zip(reasons).filter_map(|(key, reason)| Some((key.clone(), reason?))).collect())
}

/// Compares the selected databases. Adds the number of the first server's keys to `count`.
fn compare_database(
    servers: &mut [ComparedServer; 2],
    count: &mut u64,
) -> io::Result<KeyDifferences> {
    let (mut suspects, mut reported) = (KeyDifferences::new(), Instant::now());
    for nth in [0, 1] {
        let mut cursor = b"0".to_vec();
        while suspects.len() < SUSPECTS_MAX {
            let (next, mut keys) = servers[nth].scan(&cursor)?;
            if nth == 0 {
                *count += keys.len() as u64;
            } else {
                let mut exists = servers[0].call_each(b"EXISTS", &keys)?.into_iter();
                keys.retain(|_| exists.next() == Some(RespValue::Integer(0)));
            }
            suspects.append(&mut compare_keys(servers, &keys)?);
            if reported.elapsed() > PROGRESS_INTERVAL && io::stderr().is_terminal() {
                reported = Instant::now();
                print_diagnostic(&format!("{count} keys are compared"));
            }
            cursor = next;
            if cursor == b"0" {
                break;
            }
        }
    }
    if suspects.len() >= SUSPECTS_MAX {
        print_diagnostic(&format!(
            "The comparison of a database ends at {SUSPECTS_MAX} differences"
        ));
        return Ok(suspects);
    }
    for _ in 1..ROUNDS {
        let keys = Vec::from_iter(std::mem::take(&mut suspects).into_keys());
        thread::sleep(if keys.is_empty() { Duration::ZERO } else { ROUND_DELAY });
        for keys in keys.chunks(500) {
            suspects.append(&mut compare_keys(servers, keys)?);
        }
    }
    Ok(suspects)
}

pub(super) fn run(args: &CompareArgs) -> ToolResult {
    let started = Instant::now();
    let connect = |address| ComparedServer::connect(address, &args.connection, started);
    let mut servers = [connect(&args.first)?, connect(&args.second)?];
    let databases =
        BTreeSet::from_iter([servers[0].databases()?, servers[1].databases()?].concat());
    let (mut count, mut lines) = (0, Vec::new());
    for db in databases {
        for server in &mut servers {
            server.call(&[b"SELECT", db.to_string().as_bytes()])?;
        }
        for (key, reason) in compare_database(&mut servers, &mut count)? {
            lines.push(format!("In database {db}, \"{}\" {reason}", key.escape_ascii()));
        }
    }
    let [first, second] = [servers[0].libraries()?, servers[1].libraries()?];
    for name in BTreeSet::from_iter(first.keys().chain(second.keys())) {
        if first.get(name) != second.get(name) {
            lines.push(format!("The library \"{}\" differs", name.escape_ascii()));
        }
    }
    let mut text = String::from_iter(lines.iter().take(args.show).map(|line| format!("{line}\n")));
    // Writing to a string cannot fail.
    let _ = writeln!(text, "Keys compared: {count}, differences: {}", lines.len());
    Ok((text, u8::from(!lines.is_empty())))
}
