//! Compares with Redis 8.8 which keyspace events a command publishes, on a primary and on its
//! replica.
//!
//! The requests are those of the transcripts, which have each data command with all its options.

use std::{collections::BTreeSet, time::Duration};

use eagle_node::table;
use eagle_resp::{OwnedArgs, Protocol, RespValue};
use eagle_shard::spec::CommandSpec;
use eagle_tests::{
    cluster::text,
    oracles,
    process::ServerProcess,
    raw_client::RawClient,
    transcript::{ClockMode, TranscriptTarget, server::ServerTarget},
    wait::wait_until,
};

use crate::{key_uses::common_commands, transcripts::shard_transcripts};

/// Without lending, commands on several shards lock their keys.
const SERVERS: [&[&str]; 3] =
    [&["--shards", "1"], &["--shards", "4"], &["--shards", "4", "--lend-cores", "no"]];

/// Their replies differ from those of Redis, or they only succeed under some policies.
const UNCOMPARED: [&str; 3] = ["object|freq", "object|idletime", "object|refcount"];

const SETTINGS: [&str; 4] = ["--notify-keyspace-events", "KAnmoc", "--enable-debug-command", "yes"];

/// A server with its replica, and a subscriber to each.
struct ObservedServer {
    primary: ServerTarget,
    _replica: Option<ServerProcess>,
    publisher: RawClient,
    subscribers: Vec<RawClient>,
}

impl ObservedServer {
    /// With a frozen clock, it has no replica.
    fn start(mode: ClockMode, start: impl Fn(&[(&str, &str)]) -> ServerProcess) -> Self {
        let mut replica = None;
        let primary = ServerTarget::new(mode, |variables| {
            replica = (mode != ClockMode::Frozen).then(|| start(variables));
            start(variables)
        });
        let mut publisher = RawClient::connect(primary.address());
        publisher.call(&["DEBUG", "SET-ACTIVE-EXPIRE", "0"]);
        publisher.call(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
        let addresses = [Some(primary.address()), replica.as_ref().map(ServerProcess::address)];
        let mut subscribers =
            Vec::from_iter(addresses.into_iter().flatten().map(RawClient::connect));
        for subscriber in &mut subscribers {
            subscriber.call(&["CONFIG", "SET", &SETTINGS[0][2..], SETTINGS[1]]);
        }
        if let Some(replica) = subscribers.get_mut(1) {
            replica.call(&["REPLICAOF", "127.0.0.1", &primary.address().port().to_string()]);
            wait_until("the link", || text(&replica.call(&["INFO"])).contains("link_status:up"));
        }
        subscribers.iter_mut().for_each(|it| drop(it.call(&["PSUBSCRIBE", "*"])));
        Self { primary, _replica: replica, publisher, subscribers }
    }

    /// The events since the last call, on the primary and on the replica.
    fn take_events(&mut self) -> Vec<Vec<String>> {
        self.publisher.call(&["PUBLISH", "fence", "fence"]);
        let take = |subscriber: &mut RawClient| {
            let next = || {
                let Ok(RespValue::Array(parts)) = subscriber.reply() else { panic!("no message") };
                let [.., RespValue::Bulk(channel), RespValue::Bulk(event)] = &parts[..] else {
                    panic!("{parts:?}")
                };
                let key = channel.strip_prefix(b"__keyspace@")?;
                Some(format!("{} {}", event.escape_ascii(), key.escape_ascii()))
            };
            std::iter::from_fn(next).collect()
        };
        self.subscribers.iter_mut().map(take).collect()
    }
}

/// EagleDB and Redis, which get the same requests.
struct ServerPair {
    servers: [ObservedServer; 2],
    mode: ClockMode,
    /// A request of this transcript has got different replies, so their data may differ.
    has_diverged: bool,
    /// The commands that have succeeded on both.
    compared: BTreeSet<&'static str>,
    differences: Vec<String>,
}

impl ServerPair {
    fn start(mode: ClockMode, arguments: &[&str]) -> Self {
        let arguments = [arguments, &SETTINGS[2..], &["--pool", "none", "--spin-us", "0"]].concat();
        let servers = [
            ObservedServer::start(mode, |it| ServerProcess::eagledb_with(it, &arguments)),
            ObservedServer::start(mode, |it| ServerProcess::oracle(&oracles::redis8(), it)),
        ];
        Self {
            servers,
            mode,
            has_diverged: false,
            compared: BTreeSet::new(),
            differences: Vec::new(),
        }
    }
}

/// The commands whose expired keys or fields are removed at other moments than in Redis.
const EXPIRE_EARLIER: &str = "exists hget hmget hgetall";

/// The commands that a replica gets in another form than from Redis, so that older servers can
/// apply them. It publishes the events of that form.
const REWRITTEN: &str = "bitfield bitop geosearchstore hsetex msetex pfdebug \
    sort spop xautoclaim xclaim xreadgroup zinterstore zrangestore zunionstore";

/// Whether the events of a request are known to differ.
fn may_differ(spec: &CommandSpec, is_replica: bool) -> bool {
    let lists = |names: &str| names.split_whitespace().any(|name| name == spec.name);
    lists(EXPIRE_EARLIER) || is_replica && lists(REWRITTEN)
}

/// The key of an event.
fn key_of(event: &str) -> String {
    event.split_once(' ').expect("a name and a key").1.to_owned()
}

impl TranscriptTarget for ServerPair {
    // The replies are not compared, so it runs all steps.
    const IS_IN_PROCESS: bool = true;

    fn reset(&mut self) {
        self.has_diverged = false;
        for server in &mut self.servers {
            server.primary.reset();
            server.take_events();
        }
    }

    fn set_protocol(&mut self, protocol: Protocol) {
        self.servers.iter_mut().for_each(|server| server.primary.set_protocol(protocol));
    }

    fn select_db(&mut self, db: u16) {
        self.servers.iter_mut().for_each(|server| server.primary.select_db(db));
    }

    fn advance(&mut self, by: Duration) {
        if self.mode != ClockMode::Real {
            self.servers.iter_mut().for_each(|server| server.primary.advance(by));
        }
    }

    fn request(&mut self, request: &OwnedArgs) -> Vec<u8> {
        let args = request.as_args();
        // Redis 8.8 can reply twice to this.
        let has = |word: &str| args.iter().any(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
        if has("SET") && has("GET") && (has("IFDEQ") || has("IFDNE")) {
            return b"-ERR skipped\r\n".to_vec();
        }
        let [ours, theirs] = self.servers.each_mut().map(|server| server.primary.request(request));
        let [mut here, mut in_redis] = self.servers.each_mut().map(ObservedServer::take_events);
        // Redis replicates some changes of fields one by one.
        here.iter_mut().skip(1).chain(in_redis.iter_mut().skip(1)).for_each(Vec::dedup);
        if has("MSET") || has("DEL") {
            // Each shard publishes for its own keys.
            here.iter_mut().chain(&mut in_redis).for_each(|all| all.sort_by_key(|it| key_of(it)));
        }
        let is_scalar = |reply: &[u8]| !matches!(reply[0], b'*' | b'%' | b'~');
        let is_random =
            ["SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER", "DUMP"].into_iter().any(has);
        self.has_diverged |= ours[0] != theirs[0]
            || is_scalar(&ours) && ours[0] != b'-' && ours != theirs && !is_random;
        // Servers may check the arguments before or after the lookup.
        if let table::FoundCommand::Command(row) = table::find(args)
            && !ours.starts_with(b"-")
            && !self.has_diverged
        {
            self.compared.insert(row.spec.name);
            for (role, (here, in_redis)) in here.iter().zip(&in_redis).enumerate() {
                if here != in_redis && !may_differ(row.spec, role == 1) {
                    let words = Vec::from_iter(args.iter().map(|it| it.escape_ascii().to_string()));
                    let (request, role) = (words.join(" "), ["primary", "replica"][role]);
                    let (here, in_redis) = (here.join(", "), in_redis.join(", "));
                    let line =
                        format!("{role}: {request:.80}: [{here:.200}], not [{in_redis:.200}]");
                    self.differences.push(line);
                }
            }
        }
        ours
    }
}

#[test]
#[ignore = "needs Redis"]
fn each_command_publishes_the_events_of_redis() {
    // A long run compares on each kind of server.
    let transcripts = shard_transcripts();
    let mut failures = Vec::new();
    for arguments in SERVERS.into_iter().take(eagle_tests::rounds(2, SERVERS.len())) {
        let (mut common, mut compared) = (BTreeSet::new(), BTreeSet::from(UNCOMPARED));
        for mode in [ClockMode::Stopped, ClockMode::Frozen, ClockMode::Real] {
            let mut pair = ServerPair::start(mode, arguments);
            common = common_commands(&mut pair.servers[1].primary);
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
        failures.extend(common.difference(&compared).map(|it| format!("{it} is never compared")));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
