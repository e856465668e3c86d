//! For each command that can retain or copy data, 100 clients run it on a large value in a small
//! cache. Resident memory must stay within the limits, and no key may be evicted.
//!
//! The clients send all requests before any of them reads a reply. Small requests are sent while
//! the server is suspended, so that they arrive in one turn. Without a limit, each case needs at
//! least 100 times the value size. The default run has a few cases of each table. `EAGLE_LONG` runs
//! all, and repeats some with values eight times as large, the default `maxmemory-clients`, and 1,
//! 2 and 8 shards. `EAGLE_CASE` selects cases by a substring of their names.

use std::{
    env, fs,
    io::{ErrorKind, Read, Write},
};

use eagle_tests::{
    is_long,
    process::ServerProcess,
    raw_client::{RawClient, encode},
    rounds,
    wait::{TIMEOUT, wait_until},
};

use super::{indexed_hashes, number_in, run, text};

const CLIENTS: usize = 100;
const MB: usize = 1 << 20;
/// The request bytes that the socket of a suspended server can buffer.
const BURST_BYTES_MAX: usize = 32 << 10;

/// The data of a case. Each kind takes about as many bytes as the large value.
#[derive(Clone, Copy, Debug)]
enum CaseData {
    Nothing,
    /// `a` and `b`, which are on different shards, like the sets.
    Strings,
    Sets,
    Hash,
    List,
    /// A short list, whose items name long strings.
    Weights,
    SortedSet,
    Stream,
    Document,
    Index,
    LongKeys,
}

/// The allowed outcome for the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedOutcome {
    /// Each gets the same replies as a single client would.
    Served,
    /// Some may be disconnected or refused.
    Limited,
}

use {CaseData::*, ExpectedOutcome::*};

/// The name, the data, what each client sends, what another client sends afterwards, and the
/// outcome.
///
/// `;` separates commands, and `3x` repeats one. `LARGE` is a value that differs for each client.
type MemoryCase = (&'static str, CaseData, &'static str, &'static str, ExpectedOutcome);

#[rustfmt::skip]
const REPLIES: &[MemoryCase] = &[
    ("GET", Strings, "10x GET a; 10x GET b", "", Limited),
    ("MGET", Strings, "3x MGET a b", "", Limited),
    ("DUMP", Strings, "2x DUMP a; 2x DUMP b", "", Limited),
    ("EXEC", Strings, "MULTI; GET a; GET b; EXEC", "", Limited),
    ("HGETALL", Hash, "2x HGETALL a", "", Limited),
    ("HRANDFIELD", Hash, "HRANDFIELD a -1000000000", "", Limited),
    ("LRANGE", List, "2x LRANGE a 0 -1", "", Limited),
    ("SORT", List, "SORT a ALPHA", "", Limited),
    ("ZRANGE", SortedSet, "2x ZRANGE a 0 -1", "", Limited),
    ("XRANGE", Stream, "2x XRANGE a - +", "", Limited),
    ("XREAD BLOCK", Nothing, "XREAD BLOCK 0 STREAMS s 0", "XADD s * f LARGE; DEL s", Limited),
    ("KEYS", LongKeys, "2x KEYS *", "", Limited),
    ("PUBLISH", Nothing, "SUBSCRIBE news", "3x PUBLISH news LARGE", Limited),
    ("MONITOR", Nothing, "MONITOR", "3x EXISTS LARGE", Limited),
];

/// Holds one value while it waits for the other.
const SCRIPT: &str = "EVAL_RO return#{redis.call('GET',KEYS[1]),redis.call('GET',KEYS[2])} 2 a b";
const GROUPS: &str = "FT.AGGREGATE items * LOAD 1 @body GROUPBY 0 REDUCE COUNT_DISTINCT 1 @body";
const GROUP_CURSOR: &str = "FT.AGGREGATE items * LOAD 1 @body GROUPBY 1 @body WITHCURSOR COUNT 1";

#[rustfmt::skip]
const COPIES: &[MemoryCase] = &[
    ("SINTERCARD", Sets, "SINTERCARD 2 a b", "", Served),
    ("SINTERCARD in EXEC", Sets, "MULTI; SINTERCARD 2 a b; EXEC", "", Served),
    ("SDIFFSTORE", Sets, "SDIFFSTORE empty a b", "", Served),
    ("SORT BY", Weights, "SORT_RO a BY weight:* ALPHA LIMIT 0 1", "", Served),
    ("EVAL", Strings, SCRIPT, "", Limited),
    ("JSON.GET of a part", Document, "JSON.GET a $.nodes[?(@.id==38)].id", "", Served),
    ("JSON.GET", Document, "JSON.GET a", "", Limited),
    ("JSON.SET", Nothing, "JSON.SET doc:CLIENT $ \"LARGE\" XX", "", Limited),
    ("FT.SEARCH", Index, "FT.SEARCH items * LIMIT 0 100000", "", Limited),
    ("FT.AGGREGATE", Index, GROUPS, "", Limited),
    ("cursors", Index, "FT.AGGREGATE items * LOAD * WITHCURSOR COUNT 1", "", Limited),
    ("cursors of groups", Index, GROUP_CURSOR, "", Limited),
];

#[rustfmt::skip]
const STATE: &[MemoryCase] = &[
    ("MULTI", Nothing, "MULTI; GET LARGE", "", Limited),
    ("WATCH", Nothing, "WATCH LARGE", "", Limited),
    ("SUBSCRIBE", Nothing, "SUBSCRIBE LARGE", "", Limited),
    ("tracking", Nothing, "CLIENT TRACKING ON; GET LARGE", "", Limited),
    ("BLPOP", Nothing, "BLPOP LARGE 0", "", Limited),
    ("HIMPORT", Nothing, "HIMPORT PREPARE set LARGE", "", Limited),
    ("CLIENT SETNAME", Nothing, "CLIENT SETNAME LARGE", "", Limited),
    ("ACL LOG", Nothing, "AUTH LARGE word", "", Limited),
    ("SCRIPT LOAD", Nothing, "SCRIPT LOAD --LARGE", "", Limited),
    ("cached scripts", Nothing, "EVAL --LARGE 0", "", Limited),
];

/// The sizes of a run.
#[derive(Clone, Copy, Debug)]
struct RunScale {
    value_bytes: usize,
    shards: usize,
    /// The setting of `maxmemory-clients`, and the effective limit.
    clients_limit: (&'static str, usize),
    /// Freed memory that the allocator may retain per shard. With 0 it is configured to retain no
    /// large buffers, which would mask a case of this size.
    retained_bytes: usize,
}

impl RunScale {
    const SMALL: Self = Self {
        value_bytes: 2 * MB,
        shards: 2,
        clients_limit: ("16mb", 16 * MB),
        retained_bytes: 0,
    };

    fn with_large_values(shards: usize) -> Self {
        Self {
            value_bytes: 16 * MB,
            shards,
            clients_limit: ("0", 128 * MB),
            retained_bytes: 64 * MB,
        }
    }

    /// The allowed growth of resident memory, which is below the sum of the manual's limits: the
    /// client limit once for buffers and three times for commands, plus the copies of one command
    /// per shard.
    fn growth_max(self) -> usize {
        4 * self.clients_limit.1
            + self.shards * (8 * MB + self.retained_bytes + 8 * self.value_bytes)
    }

    /// The commands that create the data of a case.
    fn commands(self, data: CaseData) -> Vec<String> {
        const ITEM_BYTES: usize = 1000;
        let count = self.value_bytes / ITEM_BYTES;
        let each = |command: &str| {
            let item = |n| command.replace('_', &format!("{n:x<ITEM_BYTES$}"));
            (0..count).map(item).collect::<Vec<_>>()
        };
        match data {
            Nothing => Vec::new(),
            Strings => ["a", "b"].map(|key| format!("SET {key} {}", self.large(0))).to_vec(),
            Sets => [each("SADD a _"), each("SADD b _")].concat(),
            Hash => each("HSET a _ v"),
            List => each("RPUSH a _"),
            Weights => {
                let weight = "x".repeat(self.value_bytes / 4);
                let item = |n| [format!("RPUSH a {n}"), format!("SET weight:{n} {n}{weight}")];
                (0..4).flat_map(item).collect()
            }
            SortedSet => each("ZADD a 1 _"),
            Stream => each("XADD a * f _"),
            LongKeys => each("SET _ v"),
            Index => indexed_hashes(count, ITEM_BYTES),
            Document => {
                let node = |n| format!(r#"{{"id":{n},"text":"{n:x<180}"}}"#);
                let nodes: Vec<String> = (0..self.value_bytes / 200).map(node).collect();
                vec![format!(r#"JSON.SET a $ {{"nodes":[{}]}}"#, nodes.join(","))]
            }
        }
    }

    fn large(self, client: usize) -> String {
        format!("{client}{}", "x".repeat(self.value_bytes))
    }

    /// The bytes that a client sends.
    fn requests(self, lines: &str, client: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for line in lines.split("; ").filter(|line| !line.is_empty()) {
            let repeated =
                line.split_once("x ").and_then(|(n, rest)| Some((n.parse().ok()?, rest)));
            let (times, line) = repeated.unwrap_or((1, line));
            let word = |word: &str| match word.split_once("LARGE") {
                Some((before, after)) => [before, &self.large(client), after].concat(),
                None => word.replace(":CLIENT", &client.to_string()),
            };
            let args: Vec<String> = line.split(' ').map(word).collect();
            let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
            bytes.extend(encode(&args).repeat(times));
        }
        bytes
    }
}

/// A field of `/proc/PID/status`, in bytes.
fn status_bytes(node: &ServerProcess, name: &str) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the field");
    line.trim().trim_end_matches(" kB").parse::<usize>().expect("a number") << 10
}

/// Reads a client's replies until the server closes the connection. Returns their first bytes.
fn drain_replies(client: &RawClient) -> Vec<u8> {
    let mut stream = client.stream();
    // The commands of all other clients may run first.
    stream.set_read_timeout(Some(10 * TIMEOUT)).expect("a timeout");
    // The server may have closed it already.
    drop(stream.write_all(b"QUIT\r\n"));
    let (mut first, mut buffer) = (Vec::new(), vec![0; 256 << 10]);
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return first,
            Ok(len) if first.len() < BURST_BYTES_MAX => first.extend_from_slice(&buffer[..len]),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return first,
            Err(error) => panic!("a client gets neither its replies nor an end: {error}"),
        }
    }
}

/// Sends the requests of all clients. Returns the clients, with their replies unread.
fn send_all(node: &ServerProcess, scale: RunScale, lines: &str) -> Vec<RawClient> {
    let mut clients: Vec<RawClient> =
        (0..CLIENTS).map(|_| RawClient::connect(node.address())).collect();
    clients.iter_mut().for_each(|client| drop(run(client, "PING")));
    let is_burst = scale.requests(lines, 0).len() <= BURST_BYTES_MAX;
    if is_burst {
        node.signal("STOP");
    }
    for (number, client) in clients.iter_mut().enumerate() {
        // The server may disconnect it meanwhile.
        drop(client.write(&scale.requests(lines, number)));
    }
    node.signal("CONT");
    clients
}

/// Runs a case, and returns an error message if memory grew too much.
fn check(&(name, data, lines, trigger, outcome): &MemoryCase, scale: RunScale) -> Option<String> {
    let (shards, maxmemory) = (scale.shards.to_string(), 8 * scale.value_bytes);
    let threshold = if scale.retained_bytes == 0 { "524288" } else { "" };
    let node = ServerProcess::eagledb_with(
        &[("MALLOC_MMAP_THRESHOLD_", threshold)],
        &[
            "--shards",
            &shards,
            "--maxmemory",
            &maxmemory.max(24 * MB).to_string(),
            "--maxmemory-policy",
            "allkeys-lru",
            "--maxmemory-clients",
            scale.clients_limit.0,
            // `conn` is idle while the clients are served, which can take minutes.
            "--timeout",
            "0",
            // Held cores would read the sets in place, without copies.
            "--lend-cores",
            if matches!(data, Sets) { "no" } else { "yes" },
        ],
    );
    let mut conn = RawClient::connect(node.address());
    run(&mut conn, "CLIENT NO-EVICT ON");
    conn.run_pipeline((0..100).map(|n| format!("SET session:{n} v")));
    conn.run_pipeline(scale.commands(data));
    let keys = run(&mut conn, "DBSIZE");
    // This resets the peak to what is resident now.
    fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").expect("its peak can be reset");
    let before = status_bytes(&node, "VmRSS:");

    let clients = send_all(&node, scale, lines);
    if !trigger.is_empty() {
        let command = format!("cmd={}", lines.split(' ').next()?.to_lowercase());
        let have_begun =
            || text(&run(&mut conn, "CLIENT LIST")).matches(&command).count() == CLIENTS;
        wait_until("all clients have begun", have_begun);
        let mut other = RawClient::connect(node.address());
        run(&mut other, "CLIENT NO-EVICT ON");
        other.write(&scale.requests(trigger, 0)).expect("the server reads");
        drain_replies(&other);
    }
    if lines.starts_with("BLPOP") {
        // Otherwise they would block forever.
        clients.iter().for_each(|client| drop(client.stream().shutdown(std::net::Shutdown::Write)));
    }
    let replies: Vec<Vec<u8>> = clients.iter().map(drain_replies).collect();

    let growth = status_bytes(&node, "VmHWM:").saturating_sub(before);
    println!("{name} on {shards} shards: {} MB", growth / MB);
    assert_eq!(number_in(&mut conn, "INFO stats", "evicted_keys:"), 0, "{name}");
    assert_eq!(run(&mut conn, "DBSIZE"), keys, "{name}");
    assert_eq!(text(&run(&mut conn, "SET new v")), "OK", "{name}");
    let is_wrong = |reply: &&Vec<u8>| reply.starts_with(b"-ERR");
    assert_eq!(replies.iter().find(is_wrong).map(|reply| reply.escape_ascii().to_string()), None);
    if outcome == Served {
        conn.write(&scale.requests(lines, 0)).expect("the server reads");
        let alone = drain_replies(&conn);
        let served = replies.iter().filter(|reply| **reply == alone).count();
        assert_eq!(served, CLIENTS, "{name}");
    }
    let (growth, most) = (growth / MB, scale.growth_max() / MB);
    (growth > most).then(|| format!("{name} on {shards} shards takes {growth} MB, not {most}"))
}

/// Runs the cases of a table. `usual` names those of the default run.
fn check_all(cases: &[MemoryCase], usual: &[&str]) {
    let is_chosen = |name: &str| match env::var("EAGLE_CASE") {
        Ok(chosen) => name.contains(&chosen),
        Err(_) => is_long() || usual.contains(&name),
    };
    let chosen = || cases.iter().filter(|(name, ..)| is_chosen(name));
    let small = chosen().map(|case| (case, RunScale::SMALL));
    let scales = [1, 2, 8].map(RunScale::with_large_values);
    let large = chosen().flat_map(|case| scales.map(|scale| (case, scale)));
    // Each of these takes up to a minute, so only a multiplied long run has more than one.
    let factor = rounds(0, 1);
    let runs = small.chain(large.take(if factor > 1 { usize::MAX } else { factor }));
    let wrong: Vec<String> = runs.filter_map(|(case, scale)| check(case, scale)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "slow"]
fn unread_replies_stay_within_the_limits() {
    // Replies from the client's shard, from another one and from several, and pushed messages.
    check_all(REPLIES, &["GET", "MGET", "ZRANGE", "PUBLISH"]);
}

#[test]
#[ignore = "slow"]
fn commands_in_progress_stay_within_the_limits() {
    // They copy values between shards, into Lua, to other threads, and into results and cursors.
    check_all(COPIES, &["SINTERCARD", "EVAL", "FT.SEARCH"]);
}

#[test]
#[ignore = "slow"]
fn the_state_of_clients_stays_within_the_limits() {
    // State that the server retains after a command, or while it is blocked.
    check_all(STATE, &["MULTI", "WATCH"]);
}
