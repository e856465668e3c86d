//! Differential test of random CLIENT and CONFIG commands: EagleDB and a real Redis must give the
//! same replies and close the same connections. Covers both protocols, one and two shards, and
//! several clients that name, list, pause and kill each other.
//!
//! The oracle is Debian's Redis 7.0, and Valkey for what 7.2 added. IDs and addresses are
//! server-specific, so commands and comparisons identify a client by its index. [`DIFFERENCES`] and
//! [`SERVER_SPECIFIC`] list every allowed difference with its reason.

use std::collections::{BTreeMap, BTreeSet};

use eagle_node::config::{
    format::ValueFormat,
    table::{ConfigField, TABLE},
};
use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    process::ServerProcess,
    raw_client::{RawClient, encode},
};
use fastrand::Rng;

/// The commands whose replies may differ, how they are compared, and why.
const DIFFERENCES: &[(&str, ReplyRule, &str)] = &[
    ("hello", ReplyRule::SameType, "names and versions of servers, and ids"),
    ("client|id", ReplyRule::SameType, "ids are each server's own"),
    (
        "client|info",
        ReplyRule::Fields,
        "ids, addresses, times and memory are each server's own; versions know different fields",
    ),
    (
        "client|list",
        ReplyRule::Fields,
        "as CLIENT INFO; the clients are compared one by one, in any order. Wrong ids are sent to \
         Redis alone: Valkey has another grammar and other errors for them",
    ),
    (
        "client|kill",
        ReplyRule::Exact,
        "equal, but several ids, what is no number, and words too many or too few are sent to \
         Redis alone: Valkey has another grammar",
    ),
    (
        "client|pause",
        ReplyRule::Exact,
        "equal, but words too many are sent to Redis alone: Valkey passes them over",
    ),
    ("client|unblock", ReplyRule::Exact, "as CLIENT PAUSE"),
    ("client|help", ReplyRule::SameType, "each server's own text"),
    ("config|help", ReplyRule::SameType, "each server's own text"),
    (
        "config|get",
        ReplyRule::Common,
        "an order of a hash table, and each version's own directives",
    ),
];

/// Directives that are not set at random, and why.
const SERVER_SPECIFIC: &[(&[&str], &str)] = &[
    (&["appendonly"], "the node runs with 'pool none' and refuses what promises to keep data"),
    (&["save"], "a snapshot that it asks for may be under way when the next command comes"),
    (
        &[
            "tls-port",
            "tls-cluster",
            "tls-replication",
            "tls-client-cert-file",
            "tls-client-key-file",
        ],
        "which library speaks TLS decides what of it can be had",
    ),
    (&["bind", "dir", "port"], "each server's own; compared by the test of settings"),
    (&["maxclients", "oom-score-adj", "oom-score-adj-values"], "what the system allows decides"),
    (
        &[
            "activedefrag",
            "jemalloc-bg-thread",
            "rdma-bind",
            "rdma-port",
            "rdma-rx-size",
            "rdma-completion-vector",
        ],
        "what the peer was built with decides",
    ),
    (&["locale-collate"], "which locales are installed decides"),
    (&["cluster-blacklist-ttl"], "Valkey takes -1 for the largest number"),
    (&["requirepass"], "clients that are killed come again"),
    (&["watchdog-period"], "prints the peer's stack into its log"),
    (
        &["maxmemory-clients"],
        "what a client takes is each server's own; compared by the client eviction test",
    ),
    (
        &["maxmemory-samples", "hash-max-listpack-entries", "hash-max-ziplist-entries"],
        "bounds and defaults are those of Redis 7.2, Valkey has its own",
    ),
    (&["logfile", "loglevel", "syslog-enabled"], "where the peer complains"),
    (
        &["syslog-ident", "repl-diskless-load", "log-format"],
        "versions of Valkey have values of their own",
    ),
];

/// Directives for which Valkey 9 takes other values than Redis does.
const VALKEY_SPECIFIC: [&str; 5] = [
    "cluster-slot-stats-enabled",
    "io-threads",
    "shutdown-on-sigint",
    "shutdown-on-sigterm",
    "slot-migration-max-failover-repl-bytes",
];

/// Fields of a client that are compared.
const FIELDS: [&str; 13] = [
    "name", "flags", "db", "sub", "psub", "ssub", "multi", "cmd", "user", "redir", "resp",
    "lib-name", "lib-ver",
];

/// How the two replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplyRule {
    /// They are equal.
    Exact,
    /// Of the same type.
    SameType,
    /// Client lists: for each of our clients, the compared fields that both servers have are equal.
    Fields,
    /// Directives and values: those that both servers have, except server-specific ones.
    Common,
}

/// An argument of a command.
#[derive(Clone, Debug)]
enum ArgTemplate {
    Text(String),
    /// The ID of the client with this index.
    Id(usize),
    /// Its address.
    Address(usize),
}

type CommandTemplate = Vec<ArgTemplate>;

/// A server and its clients.
struct ServerSide<'a> {
    process: &'a ServerProcess,
    clients: Vec<SideClient>,
}

struct SideClient {
    conn: RawClient,
    id: i64,
}

/// The outcome of a pipeline.
#[derive(Debug)]
struct PipelineResult {
    replies: Vec<RespValue>,
    closed: bool,
}

impl SideClient {
    fn new(process: &ServerProcess, resp3: bool) -> Self {
        let mut conn = RawClient::connect(process.address());
        if resp3 {
            conn.call(&["HELLO", "3"]);
        }
        let RespValue::Integer(id) = conn.call(&["CLIENT", "ID"]) else { panic!("an id") };
        Self { conn, id }
    }
}

impl ServerSide<'_> {
    fn encode_command(&self, command: &CommandTemplate) -> Vec<u8> {
        let word = |word: &ArgTemplate| match word {
            ArgTemplate::Text(text) => text.clone(),
            ArgTemplate::Id(index) => self.clients[*index].id.to_string(),
            ArgTemplate::Address(index) => {
                self.clients[*index].conn.stream().local_addr().expect("bound").to_string()
            }
        };
        let args: Vec<String> = command.iter().map(word).collect();
        encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>())
    }

    /// Sends commands followed by a sentinel, and reads until its reply or the end of the
    /// connection.
    fn send_pipeline(&mut self, index: usize, commands: &[CommandTemplate]) -> PipelineResult {
        const LAST: &[u8] = b"that was all";
        let mut bytes: Vec<u8> =
            commands.iter().flat_map(|command| self.encode_command(command)).collect();
        bytes.extend(encode(&[b"CLIENT", b"REPLY", b"ON"]));
        bytes.extend(encode(&[b"ECHO", LAST]));
        let conn = &mut self.clients[index].conn;
        let mut got = PipelineResult { replies: Vec::new(), closed: conn.write(&bytes).is_err() };
        while !got.closed {
            match conn.reply() {
                Ok(RespValue::Bulk(text)) if text == LAST => break,
                Ok(reply) => got.replies.push(reply),
                Err(error) => {
                    let timeouts = [std::io::ErrorKind::WouldBlock, std::io::ErrorKind::TimedOut];
                    assert!(!timeouts.contains(&error.kind()), "no reply to {commands:?}");
                    got.closed = true;
                }
            }
        }
        got
    }

    /// Waits until the server lists only these clients.
    fn wait_for_client_count(&mut self) {
        loop {
            match self.clients[0].conn.call(&["CLIENT", "LIST"]) {
                RespValue::Bulk(list) | RespValue::Verbatim { text: list, .. } => {
                    if list.iter().filter(|byte| **byte == b'\n').count() == self.clients.len() {
                        return;
                    }
                }
                other => panic!("{other:?} of CLIENT LIST"),
            }
        }
    }

    /// The compared fields of each client in a list, by index. `None` if it is not a client list.
    fn parse_clients(&self, list: &[u8]) -> Option<BTreeMap<usize, BTreeMap<String, String>>> {
        let text = String::from_utf8(list.to_vec()).expect("text");
        let line = |line: &str| {
            let fields: BTreeMap<String, String> = line
                .split(' ')
                .filter_map(|field| field.split_once('='))
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect();
            let id = fields.get("id")?;
            let index = self.clients.iter().position(|client| client.id.to_string() == *id);
            let fields =
                fields.into_iter().filter(|(name, _)| FIELDS.contains(&name.as_str())).collect();
            Some((index.expect("a client of this test"), fields))
        };
        text.lines().filter(|line| !line.is_empty()).map(line).collect()
    }
}

/// Both servers.
struct ServerPair<'a> {
    ours: ServerSide<'a>,
    theirs: ServerSide<'a>,
    own: BTreeSet<&'static str>,
}

impl ServerPair<'_> {
    fn replies_match(&self, rule: ReplyRule, ours: &RespValue, theirs: &RespValue) -> bool {
        match (rule, ours, theirs) {
            (_, RespValue::Error(ours), RespValue::Error(theirs)) => without_newer(ours) == *theirs,
            (_, RespValue::Error(_), _) | (_, _, RespValue::Error(_)) | (ReplyRule::Exact, ..) => {
                ours == theirs
            }
            (ReplyRule::Common, a, b) => {
                self.differing(a, b).is_some_and(|differing| differing.is_empty())
            }
            (ReplyRule::SameType, a, b) => std::mem::discriminant(a) == std::mem::discriminant(b),
            (
                ReplyRule::Fields,
                RespValue::Bulk(a) | RespValue::Verbatim { text: a, .. },
                RespValue::Bulk(b) | RespValue::Verbatim { text: b, .. },
            ) => {
                let (Some(a), Some(b)) = (self.ours.parse_clients(a), self.theirs.parse_clients(b))
                else {
                    return false;
                };
                let alike = |(index, fields): (&usize, &BTreeMap<String, String>)| {
                    b.get(index).is_some_and(|other| {
                        fields
                            .iter()
                            .all(|(name, value)| other.get(name).is_none_or(|other| other == value))
                    })
                };
                a.len() == b.len() && a.iter().all(alike)
            }
            _ => false,
        }
    }

    /// The directives whose values differ, except server-specific ones. `None` if these are not
    /// `CONFIG GET` replies.
    fn differing(&self, ours: &RespValue, theirs: &RespValue) -> Option<Vec<String>> {
        let (ours, theirs) = (pairs(ours)?, pairs(theirs)?);
        let is_own = |name: &str| self.own.contains(name.to_ascii_lowercase().as_str());
        let differs = |(name, value): &(&String, &RespValue)| {
            !is_own(name) && ours.get(*name) != Some(*value)
        };
        let line = |(name, value): (&String, &RespValue)| {
            format!("{name}: {:?} for {}", ours.get(name).map(format_reply), format_reply(value))
        };
        Some(theirs.iter().filter(differs).map(line).collect())
    }

    fn reconnect(&mut self, index: usize, resp3: bool) {
        for side in [&mut self.ours, &mut self.theirs] {
            side.clients[index] = SideClient::new(side.process, resp3);
        }
    }
}

/// Names and values of `CONFIG GET`, if this is a reply to it.
fn pairs(reply: &RespValue) -> Option<BTreeMap<String, RespValue>> {
    let pair = |(name, value): (&RespValue, &RespValue)| match name {
        RespValue::Bulk(name) => Some((String::from_utf8_lossy(name).into_owned(), value.clone())),
        _ => None,
    };
    match reply {
        RespValue::Array(items) => {
            items.as_chunks::<2>().0.iter().map(|items| pair((&items[0], &items[1]))).collect()
        }
        RespValue::Map(items) => items.iter().map(|(name, value)| pair((name, value))).collect(),
        _ => None,
    }
}

/// Formats a reply for failure messages.
fn format_reply(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(text)
        | RespValue::Simple(text)
        | RespValue::Error(text)
        | RespValue::Verbatim { text, .. } => {
            format!("\"{}\"", text.escape_ascii())
        }
        RespValue::Array(items) => {
            format!("{:?}", items.iter().map(format_reply).collect::<Vec<_>>())
        }
        RespValue::Map(_) => pairs(value)
            .iter()
            .flatten()
            .map(|(name, value)| format!("{name}={} ", format_reply(value)))
            .collect(),
        other => format!("{other:?}"),
    }
}

/// Generates random commands for a number of clients.
struct NodeCommandGenerator {
    clients: usize,
    /// Directives that both servers have and that may be set at random.
    directives: Vec<&'static str>,
    /// The oracle has what Redis 7.2 added.
    is_new: bool,
}

fn text(word: &str) -> ArgTemplate {
    ArgTemplate::Text(word.to_owned())
}

fn one_of<'a>(rng: &mut Rng, args: &[&'a str]) -> &'a str {
    args[rng.usize(..args.len())]
}

impl NodeCommandGenerator {
    fn command(&self, rng: &mut Rng) -> CommandTemplate {
        let mut args = match rng.u8(0..10) {
            0..=4 => self.client(rng),
            5..=7 => self.config(rng),
            _ => self.other(rng),
        };
        let is = |name: &String| ["LIST", "KILL", "PAUSE", "UNBLOCK"].contains(&name.as_str());
        let is_theirs =
            self.is_new && matches!(&args[..], [_, ArgTemplate::Text(name), _, ..] if is(name));
        match rng.u8(0..24) {
            _ if is_theirs => {}
            0 if args.len() > 2 => {
                args.pop();
            }
            1 => args.push(text("extra")),
            2 if args.len() > 1 => args[1] = text("bogus"),
            _ => {}
        }
        args
    }

    /// A command that changes how a client is listed.
    fn other(&self, rng: &mut Rng) -> CommandTemplate {
        let line = match rng.u8(0..5) {
            0 => "HELLO 2".to_owned(),
            1 => "HELLO 3".to_owned(),
            2 => format!("SELECT {}", rng.i8(-1..18)),
            3 => "GET nothing".to_owned(),
            _ => "PING".to_owned(),
        };
        line.split(' ').map(text).collect()
    }

    fn id(&self, rng: &mut Rng) -> ArgTemplate {
        match rng.u8(0..8) {
            0 if self.is_new => text(one_of(rng, &["0", "-1", "99999999"])),
            0 => text(one_of(rng, &["0", "-1", "99999999", "abc", "9223372036854775807"])),
            _ => ArgTemplate::Id(rng.usize(..self.clients)),
        }
    }

    fn client(&self, rng: &mut Rng) -> CommandTemplate {
        let name =
            one_of(rng, &["", "a", "worker", "with blank", "line\nbreak", "ünicode", "tilde~"]);
        let mut args = vec![text("CLIENT")];
        let choice = rng.u8(0..if self.is_new { 16 } else { 14 });
        let rest: Vec<ArgTemplate> = match choice {
            0 => vec![text("GETNAME")],
            1 | 2 => vec![text("SETNAME"), text(name)],
            3 => vec![text("ID")],
            4 => vec![text("INFO")],
            5 => vec![text("LIST")],
            6 => {
                let kinds = ["normal", "NORMAL", "master", "replica", "slave", "pubsub", "bogus"];
                vec![text("LIST"), text("TYPE"), text(one_of(rng, &kinds))]
            }
            7 => {
                let mut args = vec![text("LIST"), text("ID")];
                args.extend((0..rng.usize(1..4)).map(|_| self.id(rng)));
                if self.is_new {
                    args.truncate(2);
                    args.push(ArgTemplate::Id(rng.usize(..self.clients)));
                }
                args
            }
            8 => self.kill(rng),
            9 => {
                let time =
                    one_of(rng, &["0", "1", "10", "20", "-1", "abc", "99999999999999999999"]);
                let mut args = vec![text("PAUSE"), text(time)];
                if rng.bool() {
                    args.push(text(one_of(rng, &["ALL", "write", "bogus"])));
                }
                args
            }
            10 => vec![text("UNPAUSE")],
            11 => vec![text("REPLY"), text(one_of(rng, &["ON", "OFF", "SKIP", "bogus"]))],
            12 => {
                let mut args = vec![text("UNBLOCK"), self.id(rng)];
                if rng.bool() {
                    args.push(text(one_of(rng, &["TIMEOUT", "error", "bogus"])));
                }
                args
            }
            13 => match rng.u8(0..4) {
                0 => vec![text("NO-EVICT"), text(one_of(rng, &["ON", "off", "bogus"]))],
                1 => vec![text("GETREDIR")],
                2 => vec![text("TRACKINGINFO")],
                _ => vec![text("HELP")],
            },
            14 => vec![text("NO-TOUCH"), text(one_of(rng, &["ON", "off", "bogus"]))],
            _ => vec![
                text("SETINFO"),
                text(one_of(rng, &["LIB-NAME", "lib-ver", "bogus"])),
                text(name),
            ],
        };
        args.extend(rest);
        args
    }

    fn kill(&self, rng: &mut Rng) -> CommandTemplate {
        if rng.u8(0..4) == 0 {
            let address = if rng.bool() {
                ArgTemplate::Address(rng.usize(..self.clients))
            } else {
                text("1.2.3.4:5")
            };
            return vec![text("KILL"), address];
        }
        let mut args = vec![text("KILL")];
        for _ in 0..rng.usize(1..4) {
            let (filter, value) = match rng.u8(0..12) {
                0..=4 => ("ID", self.id(rng)),
                5..=6 => ("ADDR", ArgTemplate::Address(rng.usize(..self.clients))),
                7 => {
                    ("TYPE", text(one_of(rng, &["normal", "master", "replica", "pubsub", "bogus"])))
                }
                8 => ("USER", text(one_of(rng, &["default", "nobody"]))),
                9 | 10 => ("SKIPME", text(one_of(rng, &["yes", "NO", "bogus"]))),
                _ => ("LADDR", text("1.2.3.4:5")),
            };
            // Valkey accepts several IDs at once, whereas Redis uses the last.
            let is_repeated =
                args.iter().any(|word| matches!(word, ArgTemplate::Text(text) if text == filter));
            if !(self.is_new && is_repeated) {
                args.extend([text(filter), value]);
            }
        }
        args
    }

    fn config(&self, rng: &mut Rng) -> CommandTemplate {
        let mut args = vec![text("CONFIG")];
        match rng.u8(0..12) {
            0..=3 => {
                args.push(text("GET"));
                for _ in 0..rng.usize(1..4) {
                    let patterns = ["*", "*max*", "client-*", "nothing", "?z", "h[z]", "*-E*"];
                    let name = self.directives[rng.usize(..self.directives.len())];
                    args.push(text(if rng.bool() { name } else { one_of(rng, &patterns) }));
                }
            }
            4..=9 => {
                args.push(text("SET"));
                for _ in 0..rng.usize(1..4) {
                    let name = self.directives[rng.usize(..self.directives.len())];
                    let spelled =
                        if rng.u8(0..4) == 0 { name.to_ascii_uppercase() } else { name.to_owned() };
                    args.extend([ArgTemplate::Text(spelled), ArgTemplate::Text(value(rng, name))]);
                }
            }
            10 => args.push(text(one_of(rng, &["RESETSTAT", "REWRITE", "HELP"]))),
            _ => args.extend([text("SET"), text("no-such-directive"), text("1")]),
        }
        args
    }
}

/// A value for a directive: usually valid, otherwise malformed or out of range.
fn value(rng: &mut Rng, name: &str) -> String {
    let form = TABLE
        .iter()
        .find(|row| row.name == name || row.alias == Some(name))
        .expect("of the table")
        .format;
    if rng.u8(0..6) == 0 {
        return one_of(rng, &["", "abc", "-1", "1.5", "7%", "yes no", "1kb2"]).to_owned();
    }
    match form {
        ValueFormat::Flag => one_of(rng, &["yes", "no", "YES", "nO"]).to_owned(),
        ValueFormat::Integer(min, max) | ValueFormat::Seconds(min, max) => {
            let within = min.max(0).saturating_add(rng.i64(100..1000)).min(max);
            let beyond = if rng.bool() { max.saturating_add(1) } else { min.saturating_sub(1) };
            [min, max, within, within, beyond][rng.usize(..5)].to_string()
        }
        ValueFormat::Clamped(..) => rng.i64(0..1000).to_string(),
        // Large enough for all data, because behavior over the limit is server-specific.
        ValueFormat::Memory(..) => {
            one_of(rng, &["1gb", "2000mb", "1073741824", "4G", "3000000k", "1024MB", "0"])
                .to_owned()
        }
        ValueFormat::MemoryOrPercent => one_of(rng, &["1gb", "50%", "101%", "0"]).to_owned(),
        ValueFormat::Octal(_) => "700".to_owned(),
        ValueFormat::Choice(names) => {
            let names: Vec<&str> =
                names.iter().copied().filter(|name| !name.ends_with("-lrm")).collect();
            let name = one_of(rng, &names);
            if rng.bool() { name.to_ascii_uppercase() } else { name.to_owned() }
        }
        ValueFormat::Text => one_of(rng, &["word", "two words", "\"quoted\""]).to_owned(),
        ValueFormat::Words | ValueFormat::Addresses => {
            one_of(rng, &["word", "two  words"]).to_owned()
        }
        ValueFormat::OutputLimits => {
            let limits = [
                "replica 1mb 2kb 3",
                "pubsub 0 0 0",
                "slave 1gb 1 1 pubsub 5 6 7",
                "bogus 1 2 3",
                "pubsub 1 2",
            ];
            one_of(rng, &limits).to_owned()
        }
        ValueFormat::Custom(grammar) => grammar.example().to_owned(),
    }
}

/// Removes the policies and events that are newer than the oracle from one of our errors.
fn without_newer(line: &[u8]) -> Vec<u8> {
    let line = String::from_utf8_lossy(line);
    line.replace("volatile-lrm, ", "")
        .replace("allkeys-lrm, ", "")
        .replace("mdnoc'", "mdn'")
        .into_bytes()
}

/// The command's name as it appears in the table of differences.
fn name(command: &CommandTemplate) -> String {
    let word = |word: &ArgTemplate| {
        if let ArgTemplate::Text(text) = word { text.to_ascii_lowercase() } else { "?".to_owned() }
    };
    let first = word(&command[0]);
    if ["client", "config"].contains(&first.as_str()) && command.len() > 1 {
        format!("{first}|{}", word(&command[1]))
    } else {
        first
    }
}

fn compare(
    pair: &mut ServerPair<'_>,
    generator: &NodeCommandGenerator,
    seed: u64,
    resp3: bool,
    counts: &mut BTreeMap<String, usize>,
) {
    let mut rng = Rng::with_seed(seed);
    pair.ours.wait_for_client_count();
    pair.theirs.wait_for_client_count();
    for step in 0..150 {
        let index = rng.usize(..generator.clients);
        let commands: Vec<CommandTemplate> =
            (0..rng.usize(1..4)).map(|_| generator.command(&mut rng)).collect();
        let (ours, theirs) = (
            pair.ours.send_pipeline(index, &commands),
            pair.theirs.send_pipeline(index, &commands),
        );
        let failed =
            || format!("EAGLE_SEED={seed} step {step} resp3 {resp3} client {index}: {commands:?}");
        assert_eq!(
            (ours.closed, ours.replies.len()),
            (theirs.closed, theirs.replies.len()),
            "{}\n  eagledb {:?}\n  oracle  {:?}",
            failed(),
            ours.replies.iter().map(format_reply).collect::<Vec<_>>(),
            theirs.replies.iter().map(format_reply).collect::<Vec<_>>()
        );
        let mutes = commands.iter().any(|command| name(command) == "client|reply");
        for (nth, (ours, theirs)) in ours.replies.iter().zip(&theirs.replies).enumerate() {
            // If replies may be suppressed, they cannot be matched to commands, so any command's
            // rule may apply.
            let names: Vec<String> = commands.iter().map(name).collect();
            let rules = DIFFERENCES.iter().filter(|(name, ..)| names.iter().any(|of| of == name));
            let mut rules: Vec<ReplyRule> = if mutes || nth >= names.len() {
                rules.map(|(_, rule, _)| *rule).collect()
            } else {
                rules.filter(|(name, ..)| *name == names[nth]).map(|(_, rule, _)| *rule).collect()
            };
            rules.push(ReplyRule::Exact);
            assert!(
                rules.iter().any(|rule| pair.replies_match(*rule, ours, theirs)),
                "{}: reply {nth}\n  eagledb {}\n  oracle  {}\n  {:?}",
                failed(),
                format_reply(ours),
                format_reply(theirs),
                pair.differing(ours, theirs)
            );
        }
        commands.iter().for_each(|command| *counts.entry(name(command)).or_default() += 1);
        if commands.iter().any(|command| name(command) == "client|kill") || ours.closed {
            for index in 0..generator.clients {
                let closed = [&mut pair.ours, &mut pair.theirs]
                    .map(|side| side.send_pipeline(index, &[]).closed);
                assert_eq!(closed[0], closed[1], "{}: client {index} is closed", failed());
                if closed[0] {
                    pair.reconnect(index, resp3);
                }
            }
        }
    }
}

fn run(theirs: &ServerProcess, label: &str, is_new: bool) {
    const CLIENTS: usize = 3;
    let mut counts = BTreeMap::new();
    let mut own: BTreeSet<&'static str> =
        SERVER_SPECIFIC.iter().flat_map(|(names, _)| names.iter().copied()).collect();
    own.extend(VALKEY_SPECIFIC.iter().filter(|_| is_new));
    let known =
        pairs(&RawClient::connect(theirs.address()).call(&["CONFIG", "GET", "*"])).expect("pairs");
    let effective =
        TABLE.iter().filter(|row| !matches!(row.field, ConfigField::Unsupported(_)) && !row.hidden);
    let names = effective.flat_map(|row| std::iter::once(row.name).chain(row.alias));
    let directives: Vec<&str> =
        names.filter(|name| known.contains_key(*name) && !own.contains(name)).collect();
    let generator = NodeCommandGenerator { clients: CLIENTS, directives, is_new };
    for shards in ["1", "2"] {
        let ours = ServerProcess::eagledb(&[
            "--shards",
            shards,
            "--pool",
            "none",
            "--enable-debug-command",
            "yes",
        ]);
        // Start both servers from the same settings.
        for name in &generator.directives {
            let RespValue::Array(items) =
                RawClient::connect(theirs.address()).call(&["CONFIG", "GET", name])
            else {
                panic!("{name}")
            };
            let RespValue::Bulk(value) = &items[1] else { panic!("{name}") };
            RawClient::connect(ours.address()).command(&[
                b"CONFIG",
                b"SET",
                name.as_bytes(),
                value,
            ]);
        }
        for seed in first_seeds(6, 0..20) {
            let resp3 = seed % 2 == 1;
            let side = |process| ServerSide {
                process,
                clients: (0..CLIENTS).map(|_| SideClient::new(process, resp3)).collect(),
            };
            let mut pair = ServerPair { ours: side(&ours), theirs: side(theirs), own: own.clone() };
            compare(&mut pair, &generator, seed, resp3, &mut counts);
        }
    }
    println!("{label}: {} commands compared: {counts:?}", counts.values().sum::<usize>());
    println!("{} directives set at random", generator.directives.len());
    for (name, rule, reason) in DIFFERENCES {
        println!("{name}: {rule:?}: {reason}");
    }
    for (names, reason) in SERVER_SPECIFIC {
        println!("CONFIG SET {}: not at random: {reason}", names.join(" "));
    }
}

#[test]
#[ignore = "needs Redis"]
fn clients_and_configuration_are_those_of_redis_7_0() {
    // What Redis 7.0 knows, against Debian's redis-server.
    run(&ServerProcess::redis(), "redis 7.0", false);
}

#[test]
#[ignore = "needs Valkey"]
fn clients_and_configuration_are_those_of_valkey() {
    // With what Redis 7.2 added, and the filters and directives that only Valkey has.
    let valkey = ServerProcess::valkey();
    run(&valkey, "valkey 9.1", true);
}
