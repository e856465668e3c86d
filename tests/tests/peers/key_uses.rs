//! Compares with Redis 8.8 which keys a command counts as used, for the eviction policies.
//!
//! The requests are those of the transcripts, which have each data command with all its options.
//! Before a request, its keys are restored with a known LFU count or idle time.

use std::collections::BTreeSet;
use std::time::Duration;

use eagle_node::table;
use eagle_resp::{OwnedArgs, Protocol, RespValue};
use eagle_shard::spec::{CommandGroup, CommandSpec};
use eagle_tests::{
    oracles,
    process::ServerProcess,
    transcript::{ClockMode, TranscriptTarget, server::ServerTarget},
};

use crate::transcripts::shard_transcripts;

/// Without lending, commands on several shards lock their keys.
const SERVERS: [&[&str]; 3] =
    [&["--shards", "1"], &["--shards", "4"], &["--shards", "4", "--lend-cores", "no"]];

/// These need not be compared. Two fail under one of the policies, and the transcripts of the
/// others have no request that both servers run on a restored key.
const UNCOMPARED: [&str; 4] = ["object|freq", "object|idletime", "armset", "dump"];

/// What a policy records about a key.
#[derive(Clone, Copy, Debug)]
struct Metric {
    policy: &'static str,
    /// The option of `RESTORE`, which is also the subcommand of `OBJECT`.
    option: &'static str,
    initial: &'static str,
    is_used: fn(i64) -> bool,
    /// The commands that are known to count other keys than in Redis.
    may_differ: fn(&CommandSpec) -> bool,
}

const LFU: Metric = Metric {
    policy: "allkeys-lfu",
    option: "FREQ",
    initial: "100",
    is_used: |count| count != 100,
    // Redis stops at the first key that fails the condition. Shards check theirs in parallel.
    // Its SMOVE also counts the destination if the source is missing.
    may_differ: |spec| matches!(spec.name, "msetnx" | "msetex" | "smove"),
};

const LRM: Metric = Metric {
    policy: "allkeys-lrm",
    option: "IDLETIME",
    initial: "8000000",
    is_used: |seconds| seconds < 4_000_000,
    // Redis leaves out some changes, and counts some commands that change nothing, or
    // that only find an expired field.
    may_differ: |spec| {
        matches!(spec.name, "bitfield" | "pfcount" | "pfdebug" | "vrem" | "vsetattr")
            || matches!(spec.name, "hget" | "hmget")
            || spec.name.starts_with("zremrangeby")
            || spec.group == CommandGroup::Stream && spec.writes()
    },
};

/// EagleDB and Redis, which get the same requests.
struct ServerPair {
    servers: [ServerTarget; 2],
    mode: ClockMode,
    metric: Metric,
    /// The commands that have succeeded on an existing key.
    compared: BTreeSet<&'static str>,
    differences: Vec<String>,
}

fn parse(reply: &[u8]) -> RespValue {
    RespValue::parse(reply).expect("a valid reply").expect("a whole reply").0
}

fn call(server: &mut ServerTarget, args: &[&[u8]]) -> RespValue {
    parse(&server.request(&args.iter().copied().collect()))
}

impl Metric {
    /// Gives a key the initial score. Returns false if it is missing, or too large to restore.
    fn mark(self, server: &mut ServerTarget, key: &[u8]) -> bool {
        if !matches!(call(server, &[b"MEMORY", b"USAGE", key]), RespValue::Integer(..1_000_000)) {
            return false;
        }
        let RespValue::Bulk(payload) = call(server, &[b"DUMP", key]) else { return false };
        let RespValue::Integer(expiry) = call(server, &[b"PEXPIRETIME", key]) else { panic!() };
        let expiry = expiry.max(0).to_string();
        let options = ["REPLACE", "ABSTTL", self.option, self.initial].map(str::as_bytes);
        let restore = [&[b"RESTORE", key, expiry.as_bytes(), &payload], &options[..]].concat();
        matches!(call(server, &restore), RespValue::Simple(_))
    }

    /// `None` if the key is gone.
    fn was_used(self, server: &mut ServerTarget, key: &[u8]) -> Option<bool> {
        match call(server, &[b"OBJECT", self.option.as_bytes(), key]) {
            RespValue::Integer(score) => Some((self.is_used)(score)),
            _ => None,
        }
    }
}

impl ServerPair {
    fn start(mode: ClockMode, metric: Metric, arguments: &[&str]) -> Self {
        let arguments = [arguments, &["--pool", "none", "--spin-us", "0"]].concat();
        let mut servers = [
            ServerTarget::new(mode, |variables| ServerProcess::eagledb_with(variables, &arguments)),
            ServerTarget::new(mode, |variables| {
                ServerProcess::oracle(&oracles::redis8(), variables)
            }),
        ];
        let policy = ["CONFIG", "SET", "maxmemory-policy", metric.policy];
        let settings = [policy, ["lfu-log-factor", "0", "lfu-decay-time", "0"]].concat();
        let settings: Vec<_> = settings.into_iter().map(str::as_bytes).collect();
        for server in &mut servers {
            assert_eq!(call(server, &settings), RespValue::Simple(b"OK".to_vec()));
        }
        Self { servers, mode, metric, compared: BTreeSet::new(), differences: Vec::new() }
    }
}

/// The data commands with keys that Redis has.
pub(crate) fn common_commands(redis: &mut ServerTarget) -> BTreeSet<&'static str> {
    let specs = eagle_shard::command::all_commands()
        .flat_map(|spec| std::iter::once(spec).chain(spec.subcommands))
        .filter(|spec| !spec.keys.is_empty());
    let is_known = |name: &&str| {
        let info = call(redis, &[b"COMMAND", b"INFO", name.as_bytes()]);
        info != RespValue::Array(vec![RespValue::Null])
    };
    specs.map(|spec| spec.name).filter(is_known).collect()
}

impl TranscriptTarget for ServerPair {
    // The replies are not compared, so it runs all steps.
    const IS_IN_PROCESS: bool = true;

    fn reset(&mut self) {
        self.servers.iter_mut().for_each(ServerTarget::reset);
    }

    fn set_protocol(&mut self, protocol: Protocol) {
        self.servers.iter_mut().for_each(|server| server.set_protocol(protocol));
    }

    fn select_db(&mut self, db: u16) {
        self.servers.iter_mut().for_each(|server| server.select_db(db));
    }

    fn advance(&mut self, by: Duration) {
        if self.mode != ClockMode::Real {
            self.servers.iter_mut().for_each(|server| server.advance(by));
        }
    }

    fn request(&mut self, request: &OwnedArgs) -> Vec<u8> {
        let (args, metric) = (request.as_args(), self.metric);
        let spec = match table::find(args) {
            table::FoundCommand::Command(row) => Some(row.spec),
            _ => None,
        };
        // Redis 8.8 can reply twice to this.
        let has = |word: &str| args.iter().any(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        if has("SET") && has("GET") && (has("IFDEQ") || has("IFDNE")) {
            return self.servers[0].request(request);
        }
        let indices = spec.into_iter().flat_map(|spec| spec.key_indices(args));
        let mut keys: BTreeSet<&[u8]> = indices.filter_map(|index| args.get(index)).collect();
        keys.retain(|key| self.servers.iter_mut().rev().all(|server| metric.mark(server, key)));
        let [ours, theirs] = self.servers.each_mut().map(|server| server.request(request));
        // Servers may check the arguments before or after the lookup.
        let is_comparable = |reply: &[u8]| {
            !reply.starts_with(b"-") || reply.starts_with(b"-WRONGTYPE") && args.len() == 2
        };
        let Some(spec) = spec.filter(|_| is_comparable(&ours) && is_comparable(&theirs)) else {
            return ours;
        };
        for key in keys {
            self.compared.insert(spec.name);
            let used = self.servers.each_mut().map(|server| metric.was_used(server, key));
            if let [Some(here), Some(in_redis)] = used
                && here != in_redis
                && !(metric.may_differ)(spec)
            {
                let words: Vec<_> = args.iter().map(String::from_utf8_lossy).collect();
                let (request, key) = (words.join(" "), key.escape_ascii());
                self.differences.push(format!("{request:.80}: Redis uses {key}: {in_redis}"));
            }
        }
        ours
    }
}

/// Compares on the server with this index, and in a long run on all.
fn compare(metric: Metric, server: usize) {
    let transcripts = shard_transcripts();
    let mut failures = Vec::new();
    let count = eagle_tests::rounds(1, SERVERS.len()).min(SERVERS.len());
    for arguments in SERVERS.into_iter().cycle().skip(server).take(count) {
        let (mut common, mut compared) = (BTreeSet::new(), BTreeSet::from(UNCOMPARED));
        for mode in [ClockMode::Stopped, ClockMode::Frozen, ClockMode::Real] {
            let mut pair = ServerPair::start(mode, metric, arguments);
            common = common_commands(&mut pair.servers[1]);
            for (name, (_, transcript)) in &transcripts {
                if transcript.clock_mode() == mode
                    && common.iter().any(|it| it.split('|').next() == Some(name))
                {
                    transcript.run(&mut pair);
                }
            }
            compared.append(&mut pair.compared);
            failures.extend(pair.differences.iter().map(|it| format!("{arguments:?} {it}")));
        }
        assert!(common.len() > 200, "Redis has only {common:?}");
        failures.extend(common.difference(&compared).map(|it| format!("{it} finds no key")));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
#[ignore = "needs Redis"]
fn each_command_uses_the_keys_that_it_uses_in_redis() {
    // Nearly each lookup counts, also that of a write that changes nothing.
    compare(LFU, 1);
}

#[test]
#[ignore = "needs Redis"]
fn under_an_lrm_policy_only_a_change_is_a_use() {
    // Neither the sources of a write count, nor a write that changes nothing.
    compare(LRM, 2);
}
