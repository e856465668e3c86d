//! Tests keyspace notifications against a real Redis, and client-side caching.

use std::{
    collections::{BTreeSet, HashMap},
    io::Read,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use eagle_resp::{OwnedArgs, Protocol, Reply, RespValue};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    keyspace::change::{ChangeList, EventClass, KeyEvent},
    shard::{Shard, ShardConfig},
    spec::{CommandFlags, CommandGroup, CommandRunner},
};
use eagle_tests::{
    clock::TestClock, grammar::CommandGenerator, process::ServerProcess, raw_client::RawClient,
    seeds, wait::wait_until,
};
use fastrand::Rng;

const REQUESTS: &str = include_str!("../../fixtures/notifications.txt");

/// Commands whose keys may be on several shards, so that their events may be reordered across keys.
const CROSS_SHARD: [&str; 6] = ["MSET", "MSETNX", "DEL", "UNLINK", "LCS", "SMOVE"];

/// A channel and a message published on it.
type ChannelMessage = (String, String);

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?} is no text"),
    }
}

/// Splits a request into arguments. Those with spaces are quoted.
fn split_args(line: &str) -> Vec<&str> {
    let parts = line.split('"').enumerate();
    parts
        .flat_map(
            |(at, part)| if at % 2 == 1 { vec![part] } else { part.split_whitespace().collect() },
        )
        .collect()
}

fn start_node(clock: &TestClock, shards: &str) -> ServerProcess {
    ServerProcess::eagledb_with(&clock.variables(), &["--pool", "none", "--shards", shards])
}

/// A subscriber to all keyspace events, and a client that changes keys.
struct EventProbe {
    listener: RawClient,
    client: RawClient,
}

impl EventProbe {
    fn new(server: &ServerProcess) -> Self {
        let [mut listener, mut client] = [(); 2].map(|()| RawClient::connect(server.address()));
        client.call(&["CONFIG", "SET", "notify-keyspace-events", "KEAnm"]);
        listener.call(&["PSUBSCRIBE", "__key*"]);
        Self { listener, client }
    }

    fn events(&mut self, line: &str) -> Vec<ChannelMessage> {
        self.events_of(&split_args(line).into_iter().map(str::as_bytes).collect::<Vec<_>>()).1
    }

    /// Sends a request, then sets a fence key. Returns the reply and the events before the fence.
    fn events_of(&mut self, args: &[&[u8]]) -> (RespValue, Vec<ChannelMessage>) {
        let reply = self.client.command(args);
        if args[0] == b"MULTI" || reply == RespValue::Simple(b"QUEUED".to_vec()) {
            return (reply, Vec::new());
        }
        self.client.call(&["SET", "fence", "1"]);
        let (mut events, mut fences) = (Vec::new(), 0);
        while fences < 2 {
            let RespValue::Array(parts) = self.listener.reply().expect("an event") else {
                panic!("no message")
            };
            let (channel, message) = (text(&parts[2]), text(&parts[3]));
            let is_fence = channel.ends_with(":fence") || message == "fence";
            fences += usize::from(is_fence && (channel.ends_with(":set") || message == "set"));
            if !is_fence {
                events.push((channel, message));
            }
        }
        (reply, events)
    }
}

#[test]
#[ignore = "needs Redis"]
fn notifications_are_those_of_redis() {
    // The same requests must give the same events in the same order. The fence only works if no
    // event overtakes an earlier one from another core.
    let clock = TestClock::new();
    let redis = ServerProcess::oracle(&eagle_tests::oracles::redis7(), &clock.variables());
    for shards in ["1", "2"] {
        let node = start_node(&clock, shards);
        let [mut own, mut oracle] = [&node, &redis].map(EventProbe::new);
        oracle.client.call(&["FLUSHALL"]);
        let mut count = 0;
        for line in REQUESTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [mut received, mut expected] =
                [&mut own, &mut oracle].map(|probe| probe.events(line));
            if line.starts_with("XREADGROUP") {
                // Redis 7.2 creates the consumer even if there is nothing to read. 7.0 does not.
                for events in [&mut received, &mut expected] {
                    events.retain(|(channel, message)| {
                        ![channel, message].iter().any(|text| text.contains("createconsumer"))
                    });
                }
            }
            if shards != "1" && CROSS_SHARD.contains(&split_args(line)[0]) {
                received.sort();
                expected.sort();
            }
            assert_eq!(received, expected, "{line} on {shards} shards");
            count += received.len();
        }
        assert!(count > 600, "{count} events");
    }
}

#[test]
fn field_expiry_emits_events() {
    // Matches the events of Redis 8.2.3, for each request and for expired fields.
    let clock = TestClock::new();
    let node = start_node(&clock, "2");
    let mut probe = EventProbe::new(&node);
    let past = "1000";
    let requests = [
        ("HSET h a 1 b 2 c 3 d 4", "hset"),
        ("HEXPIRE h 100 FIELDS 2 a b", "hexpire"),
        ("HEXPIRE h 100 NX FIELDS 1 a", ""),
        ("HEXPIRE h 100 FIELDS 1 none", ""),
        ("HPERSIST h FIELDS 1 a", "hpersist"),
        ("HPERSIST h FIELDS 1 a", ""),
        (&format!("HEXPIREAT h {past} FIELDS 1 d"), "hdel"),
        ("HGETEX h EX 100 FIELDS 1 a", "hexpire"),
        ("HGETEX h PERSIST FIELDS 1 a", "hpersist"),
        ("HGETEX h PERSIST FIELDS 1 a", ""),
        ("HSETEX h FIELDS 1 n 1", "hset"),
        ("HSETEX h EX 100 FIELDS 2 n 1 m 2", "hset hexpire"),
        ("HSETEX h KEEPTTL FIELDS 1 n 1", "hset"),
        (&format!("HSETEX h EXAT {past} FIELDS 1 m 2"), "hset hdel"),
        ("HSETEX h FNX FIELDS 1 n 2", ""),
        (&format!("HSETEX new EXAT {past} FIELDS 1 n 2"), "hset hdel del"),
        ("HGETDEL h FIELDS 2 n b", "hdel"),
        ("HGETDEL h FIELDS 2 a c", "hdel del"),
        ("HSET h a 1 b 2", "hset"),
        (&format!("HEXPIREAT h {past} FIELDS 2 a b"), "hdel del"),
        ("HSET h a 1", "hset"),
    ];
    for (line, expected) in requests {
        assert_eq!(names(probe.events(line)).join(" "), expected, "{line}");
    }
    assert_eq!(names(probe.events("HPEXPIRE h 1 FIELDS 1 a")), ["hexpire"]);
    clock.advance(Duration::from_secs(1));
    let mut received = Vec::new();
    wait_until("the field expires", || {
        received.extend(names(probe.events("PING")));
        received.len() >= 2
    });
    assert_eq!(received, ["hexpired", "del"]);
}

#[test]
fn newer_commands_publish_misses() {
    // As Redis 8.8 does. The keys of COPY are on one shard or on two.
    let clock = TestClock::new();
    let node = start_node(&clock, "3");
    let mut probe = EventProbe::new(&node);
    let copy_commands = (0..8).map(|target| format!("COPY none to:{target}"));
    let others = ["HTTL none FIELDS 1 f", "DELEX none IFEQ 1", "XACKDEL none group IDS 1 1-0"];
    for line in copy_commands.chain(others.map(str::to_owned)) {
        assert_eq!(names(probe.events(&line)), ["keymiss"], "{line}");
    }
}

#[test]
fn overwritten_keys_emit_events() {
    // As in the tests of Redis 8.2: every command that replaces a value emits them, within a shard
    // and across two, and no command that changes part of a value does.
    let clock = TestClock::new();
    let requests = [
        ("SET a 1", "set"),
        ("SET a 2", "overwritten set"),
        ("APPEND a 2", "append"),
        ("INCR a", "incrby"),
        ("GETSET a 3", "overwritten set"),
        ("SET a 3 EX 100", "overwritten set expire"),
        ("HSET h f 1", "hset"),
        ("HSET h f 2", "hset"),
        ("MSET h 1", "overwritten type_changed set"),
        ("SADD s 1 2", "sadd"),
        ("SUNIONSTORE a s", "overwritten type_changed sunionstore"),
        ("SUNIONSTORE a s", "overwritten sunionstore"),
        ("SORT s STORE a", "overwritten type_changed sortstore"),
        ("ZADD z 1 m", "zadd"),
        ("ZUNIONSTORE a 1 z", "overwritten type_changed zunionstore"),
        ("BITOP NOT a h", "overwritten type_changed set"),
        ("COPY s a REPLACE", "copy_to overwritten type_changed"),
        ("COPY s fresh", "copy_to"),
        ("DEL a", "del"),
    ];
    for shards in ["1", "2"] {
        let node = start_node(&clock, shards);
        let mut probe = EventProbe::new(&node);
        assert_eq!(
            probe.client.call(&["CONFIG", "SET", "notify-keyspace-events", "KEAoc"]),
            RespValue::Simple(b"OK".to_vec())
        );
        for (line, expected) in requests {
            let received = names(probe.events(line)).join(" ");
            assert_eq!(received, expected, "{line} on {shards} shards");
        }
        probe.events("MSET from 1 {from}to 1");
        probe.events("LPUSH {from}list 1");
        assert_eq!(
            names(probe.events("RENAME {from}list {from}to")).join(" "),
            "rename_from rename_to overwritten type_changed"
        );
        let (RespValue::Bulk(dump), _) = probe.events_of(&[b"DUMP", b"s"]) else {
            panic!("no payload")
        };
        let (_, received) = probe.events_of(&[b"RESTORE", b"from", b"0", &dump, b"REPLACE"]);
        assert_eq!(names(received).join(" "), "restore overwritten type_changed");
    }
}

/// The names of events, except `new`.
fn names(events: Vec<ChannelMessage>) -> Vec<String> {
    let key_events = events.into_iter().filter(|(channel, _)| channel.starts_with("__keyevent"));
    let names =
        key_events.map(|(channel, _)| channel.rsplit(':').next().expect("a name").to_owned());
    names.filter(|name| name != "new").collect()
}

/// Commands whose events are not compared, and why.
const NOT_COMPARED: [&str; 4] = [
    // It is random.
    "spop",
    // Redis 7.0 creates no consumer if there is nothing to read.
    "xreadgroup",
    "xclaim",
    "xautoclaim",
];

#[test]
#[ignore = "needs Redis"]
fn random_commands_emit_the_events_of_redis() {
    // Every command of Redis 7.0 with random arguments, on keys of all types. The clock runs, for
    // the timeouts of blocking commands. Generated expiries are far from now.
    let now_ms =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64;
    let rows = eagle_shard::command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, CommandRunner::Shard(_))
                && !row.flags.contains(CommandFlags::ADMIN)
                && row.since < "7.0"
                && row.group != CommandGroup::Search
        })
        .filter(|row| !NOT_COMPARED.contains(&row.name));
    let grammar = CommandGenerator::new(rows, 10, now_ms).before_version("7.0");
    let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    let redis = ServerProcess::redis();
    for seed in seeds(0..3) {
        let mut rng = Rng::with_seed(seed);
        let mut probes = [&node, &redis].map(EventProbe::new);
        probes.iter_mut().for_each(|probe| drop(probe.client.call(&["FLUSHALL"])));
        for number in 0..2000 {
            let (_, args) = grammar.command(&mut rng);
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let [(reply, mut received), (_, mut expected)] =
                probes.each_mut().map(|probe| probe.events_of(&args));
            // An expiry in the past deletes the key immediately here, but lazily in Redis 7.0.
            // A command that fails on a wrong type has looked up more keys here.
            let has = |events: &[ChannelMessage], name| events.iter().any(|it| it.1 == name);
            if args[0].eq_ignore_ascii_case(b"SET")
                && has(&expected, "expire")
                && !has(&received, "set")
            {
                assert_eq!(probes[1].events_of(&[b"EXISTS", args[1]]).0, RespValue::Integer(0));
                continue;
            }
            let is_refused = matches!(reply, RespValue::Error(_));
            for events in [&mut received, &mut expected] {
                let is = |name: &str, (channel, message): &ChannelMessage| {
                    channel.ends_with(&format!(":{name}")) || message == name
                };
                events
                    .retain(|event| !(is("expired", event) || is_refused && is("keymiss", event)));
            }
            let shown: Vec<String> =
                args.iter().map(|word| word.escape_ascii().to_string()).collect();
            assert_eq!(
                received,
                expected,
                "EAGLE_SEED={seed} {number}: {} replied {reply:?}",
                shown.join(" ")
            );
        }
    }
}

#[test]
fn expired_and_evicted_keys_emit_events() {
    // The events come without any access to the keys, and reach subscribers on all cores.
    let clock = TestClock::new();
    let node = start_node(&clock, "2");
    let (mut listeners, mut cores) = (Vec::new(), BTreeSet::new());
    while cores.len() < 2 {
        // The kernel chooses the core of each connection.
        assert!(listeners.len() < 1000, "all clients are on core {cores:?}");
        let mut listener = RawClient::connect(node.address());
        let RespValue::Bulk(info) = listener.call(&["CLIENT", "INFO"]) else { panic!("no line") };
        let info = String::from_utf8(info).expect("text");
        cores.insert(info.split("core=").nth(1).expect("a core").trim().to_owned());
        listener.call(&["SUBSCRIBE", "__keyevent@0__:expired", "__keyevent@0__:evicted"]);
        listener.reply().expect("the second channel");
        listeners.push(listener);
    }
    let mut client = RawClient::connect(node.address());
    client.call(&["CONFIG", "SET", "notify-keyspace-events", "Exe"]);
    for key in 0..10 {
        client.call(&["SET", &format!("key:{key}"), "v", "PX", "30"]);
    }
    clock.advance(Duration::from_secs(1));
    for listener in &mut listeners {
        let mut keys: Vec<String> = (0..10).map(|_| message(listener).1).collect();
        keys.sort();
        assert_eq!(keys, (0..10).map(|key| format!("key:{key}")).collect::<Vec<_>>());
    }
    client.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "40mb"]);
    let value = "v".repeat(100_000);
    for key in 0..600 {
        client.call(&["SET", &format!("large:{key}"), &value]);
    }
    for listener in &mut listeners {
        assert_eq!(message(listener).0, "__keyevent@0__:evicted");
    }
}

fn message(listener: &mut RawClient) -> ChannelMessage {
    match listener.reply().expect("a message") {
        RespValue::Array(parts) => (text(&parts[1]), text(&parts[2])),
        other => panic!("{other:?} is no message"),
    }
}

#[test]
fn only_the_subscriber_that_never_reads_is_closed() {
    // It is closed at the limit of its class. Other subscribers miss nothing, and writes go on.
    let bound = "pubsub 1mb 0 0";
    let node = ServerProcess::eagledb(&[
        "--pool",
        "none",
        "--shards",
        "2",
        "--client-output-buffer-limit",
        bound,
    ]);
    let [mut stalled, mut listener, mut client] =
        [(); 3].map(|()| RawClient::connect(node.address()));
    client.call(&["CONFIG", "SET", "notify-keyspace-events", "KEA"]);
    for conn in [&mut stalled, &mut listener] {
        conn.call(&["PSUBSCRIBE", "__keyevent*"]);
    }
    // The kernel's socket buffers do not count towards the limit.
    let name = "k".repeat(50_000);
    for number in 0..1000 {
        client.call(&["SET", &format!("{name}{number}"), "v"]);
        let RespValue::Array(parts) = listener.reply().expect("an event") else {
            panic!("no message")
        };
        assert_eq!(text(&parts[3])[50_000..], number.to_string());
    }
    let RespValue::Bulk(info) = client.call(&["INFO", "stats"]) else { panic!("no text") };
    let info = String::from_utf8(info).expect("text");
    assert!(info.contains("client_output_buffer_limit_disconnections:1\r\n"), "{info}");
    let mut rest = Vec::new();
    let _ = stalled.stream().read_to_end(&mut rest);
    assert!(rest.len() < 1000 * 50_000, "it was closed before the end");
}

/// A client with a client-side cache.
struct CachingClient {
    conn: RawClient,
    cached: HashMap<String, RespValue>,
    awaited: Vec<String>,
}

impl CachingClient {
    /// Processes the next reply or push.
    fn process_next(&mut self) {
        match self.conn.reply().expect("a reply") {
            RespValue::Push(parts) => match &parts[1] {
                RespValue::Array(keys) => {
                    keys.iter().for_each(|key| drop(self.cached.remove(&text(key))));
                }
                _ => self.cached.clear(),
            },
            value => drop(self.cached.insert(self.awaited.remove(0), value)),
        }
    }

    fn read(&mut self, keys: &[String]) {
        for key in keys {
            self.awaited.push(key.clone());
            self.conn.send(&[b"GET", key.as_bytes()]);
        }
        while !self.awaited.is_empty() {
            self.process_next();
        }
    }
}

#[test]
fn client_caches_are_eventually_invalidated() {
    // Several clients on two cores read and write concurrently. In the end every cached value
    // matches the server.
    let clock = TestClock::new();
    let node = start_node(&clock, "2");
    for seed in seeds(0..3) {
        let mut rng = Rng::with_seed(seed);
        let mut caches: Vec<CachingClient> = (0..3)
            .map(|_| {
                let mut conn = RawClient::connect(node.address());
                conn.call(&["HELLO", "3"]);
                conn.call(&["CLIENT", "TRACKING", "ON"]);
                CachingClient { conn, cached: HashMap::new(), awaited: Vec::new() }
            })
            .collect();
        let mut writers = [(); 2].map(|()| RawClient::connect(node.address()));
        for round in 0..500 {
            clock.advance(Duration::from_millis(1));
            for (number, writer) in writers.iter_mut().enumerate() {
                let key = format!("key:{}", rng.u8(0..10));
                let value = format!("{number}:{round}");
                match rng.u8(0..100) {
                    0 => writer.send(&[b"FLUSHALL"]),
                    1..=9 => writer.send(&[b"DEL", key.as_bytes()]),
                    10..=19 => writer.send(&[b"RENAME", key.as_bytes(), b"key:0"]),
                    20..=29 => {
                        writer.send(&[b"SET", key.as_bytes(), value.as_bytes(), b"PX", b"3"]);
                    }
                    _ => writer.send(&[b"SET", key.as_bytes(), value.as_bytes()]),
                }
            }
            for cache in &mut caches {
                let keys: Vec<String> =
                    (0..rng.usize(0..6)).map(|_| format!("key:{}", rng.u8(0..10))).collect();
                cache.read(&keys);
            }
            for writer in &mut writers {
                writer.reply().expect("a reply");
            }
        }
        // Keys with short expiries are deleted when they are read, at the latest. Then change a
        // fence key on each core, whose invalidation follows all others.
        clock.advance(Duration::from_secs(1));
        (0..10).for_each(|key| drop(writers[0].call(&["GET", &format!("key:{key}")])));
        let fences: Vec<String> = (0..8).map(|number| format!("fence:{number}")).collect();
        let mut left = 0;
        for cache in &mut caches {
            cache.read(&fences);
            for fence in &fences {
                writers[0].call(&["SET", fence, "1"]);
            }
            while fences.iter().any(|fence| cache.cached.contains_key(fence)) {
                cache.process_next();
            }
            for (key, copy) in &cache.cached {
                assert_eq!(&writers[0].call(&["GET", key]), copy, "{key}, EAGLE_SEED={seed}");
                left += 1;
            }
        }
        assert!(left > 0, "some entries were still cached, EAGLE_SEED={seed}");
    }
}

#[test]
#[ignore = "slow"]
fn every_changed_key_is_reported() {
    // Runs random commands on one shard. Every key whose value or expiry changed must be reported,
    // and new keys must be reported as new.
    const NOW: UnixMs = UnixMs(1_700_000_000_000);
    let rows = eagle_shard::command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| matches!(row.run, CommandRunner::Shard(_)));
    let grammar = CommandGenerator::new(rows, 10, NOW.0);
    let of_types = eagle_shard::types::TYPES.iter().map(|data_type| data_type.acl_category);
    let names: Vec<Vec<u8>> = of_types
        .chain(["key", "hll"])
        .flat_map(|prefix| (0..10).map(move |nth| format!("{prefix}:{nth}").into_bytes()))
        .collect();
    let mut changes = ChangeList::default();
    for seed in seeds(0..5) {
        let mut rng = Rng::with_seed(seed);
        let mut shard = Shard::new(ShardConfig { extent_size: 1 << 18, ..ShardConfig::default() })
            .expect("memory");
        shard.set_recorded_events(EventClass::all());
        let snapshot = |shard: &mut Shard| -> Vec<_> {
            let state_of = |name: &Vec<u8>| {
                let found = shard.find(DbId(0), shard.key(name), NOW)?;
                Some((shard.value_digest(found), shard.expiry(found)))
            };
            names.iter().map(state_of).collect()
        };
        let mut reported = 0;
        for number in 0..3000 {
            let (spec, argv) = grammar.command(&mut rng);
            let args: OwnedArgs = argv.iter().map(Vec::as_slice).collect();
            if !spec.accepts_argc(args.as_args().len()) {
                continue;
            }
            let before = snapshot(&mut shard);
            let (mut out, db) = (Vec::new(), DbId(0));
            let reply = Reply::new(&mut out, Protocol::Resp2);
            shard.execute(&mut Call {
                spec,
                args: args.as_args(),
                db,
                now: NOW,
                first_key_hash: None,
                sources: &[],
                reply,
            });
            shard.take_changes(&mut changes);
            let is_reported = |name: &[u8], class: EventClass| {
                changes.iter().any(|change| {
                    let is_all =
                        change.event == KeyEvent::FLUSHED || change.event == KeyEvent::SWAPPED;
                    change.db == db
                        && (change.key == name && change.event.class.intersects(class) || is_all)
                })
            };
            for (name, (before, after)) in names.iter().zip(before.iter().zip(snapshot(&mut shard)))
            {
                let context =
                    format!("EAGLE_SEED={seed} {number}: {:?}, {}", spec.name, name.escape_ascii());
                assert!(
                    *before == after
                        || is_reported(name, EventClass::CHANGE | EventClass::INTERNAL),
                    "{context} has changed"
                );
                assert!(
                    before.is_some() || after.is_none() || is_reported(name, EventClass::NEW),
                    "{context} is new"
                );
                reported += usize::from(*before != after);
            }
            changes.clear();
        }
        assert!(reported > 300, "{reported} changes");
    }
}
