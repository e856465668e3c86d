//! Tests keyspace notifications against a real Redis, and client-side caching.

use std::{
    collections::{BTreeSet, HashMap},
    io::Read,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use eagle_resp::{OwnedArgs, Protocol, Reply, Value};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    keyspace::change::{Changes, Class, Event},
    shard::{Shard, ShardConfig},
    spec::{Flags, Group, Run},
};
use eagle_tests::{grammar::Grammar, process::Process, seeds, wire::Wire};
use fastrand::Rng;

const REQUESTS: &str = include_str!("../../fixtures/notifications.txt");

/// Commands whose keys may be on several shards, so that their events may be reordered across keys.
const OVER_SHARDS: [&str; 6] = ["MSET", "MSETNX", "DEL", "UNLINK", "LCS", "SMOVE"];

/// A channel and a message published on it.
type Heard = (String, String);

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?} is no text"),
    }
}

/// Splits a request into arguments. Those with spaces are quoted.
fn words(line: &str) -> Vec<&str> {
    let parts = line.split('"').enumerate();
    parts
        .flat_map(
            |(at, part)| if at % 2 == 1 { vec![part] } else { part.split_whitespace().collect() },
        )
        .collect()
}

/// A subscriber to all keyspace events, and a client that changes keys.
struct Pair {
    listener: Wire,
    client: Wire,
}

impl Pair {
    fn new(server: &Process) -> Self {
        let [mut listener, mut client] = [(); 2].map(|()| Wire::connect(server.address()));
        client.text(&["CONFIG", "SET", "notify-keyspace-events", "KEAnm"]);
        listener.text(&["PSUBSCRIBE", "__key*"]);
        Self { listener, client }
    }

    fn events(&mut self, line: &str) -> Vec<Heard> {
        self.events_of(&words(line).into_iter().map(str::as_bytes).collect::<Vec<_>>()).1
    }

    /// Sends a request, then sets a fence key. Returns the reply and the events before the fence.
    fn events_of(&mut self, words: &[&[u8]]) -> (Value, Vec<Heard>) {
        let reply = self.client.command(words);
        if words[0] == b"MULTI" || reply == Value::Simple(b"QUEUED".to_vec()) {
            return (reply, Vec::new());
        }
        self.client.text(&["SET", "fence", "1"]);
        let (mut events, mut fences) = (Vec::new(), 0);
        while fences < 2 {
            let Value::Array(parts) = self.listener.reply().expect("an event") else {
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
fn notifications_are_those_of_redis() {
    // The same requests must give the same events in the same order. The fence only works if no
    // event overtakes an earlier one from another core.
    let redis = Process::redis();
    for shards in ["1", "2"] {
        let node = Process::eagledb(&["--pool", "none", "--shards", shards]);
        let [mut own, mut oracle] = [&node, &redis].map(Pair::new);
        oracle.client.text(&["FLUSHALL"]);
        let mut count = 0;
        for line in REQUESTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [mut heard, mut expected] = [&mut own, &mut oracle].map(|pair| pair.events(line));
            if line.starts_with("XREADGROUP") {
                // Redis 7.2 creates the consumer even if there is nothing to read. 7.0 does not.
                for events in [&mut heard, &mut expected] {
                    events.retain(|(channel, message)| {
                        ![channel, message].iter().any(|text| text.contains("createconsumer"))
                    });
                }
            }
            if shards != "1" && OVER_SHARDS.contains(&words(line)[0]) {
                heard.sort();
                expected.sort();
            }
            assert_eq!(heard, expected, "{line} on {shards} shards");
            count += heard.len();
        }
        assert!(count > 600, "{count} events");
    }
}

#[test]
fn fields_that_expire_are_told_of() {
    // Matches the events of Redis 8.2.3, for each request and for expired fields.
    let node = Process::eagledb(&["--pool", "none", "--shards", "2"]);
    let mut pair = Pair::new(&node);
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
        ("HPEXPIRE h 1 FIELDS 1 a", "hexpire"),
    ];
    for (line, expected) in requests {
        assert_eq!(names(pair.events(line)).join(" "), expected, "{line}");
    }
    let mut heard = Vec::new();
    for _ in 0..200 {
        heard.extend(names(pair.events("PING")));
        if heard.len() >= 2 {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    assert_eq!(heard, ["hexpired", "del"]);
}

#[test]
fn newer_commands_publish_misses() {
    // As Redis 8.8 does. The keys of COPY are on one shard or on two.
    let node = Process::eagledb(&["--pool", "none", "--shards", "3"]);
    let mut pair = Pair::new(&node);
    let copies = (0..8).map(|target| format!("COPY none to:{target}"));
    let others = ["HTTL none FIELDS 1 f", "DELEX none IFEQ 1", "XACKDEL none group IDS 1 1-0"];
    for line in copies.chain(others.map(str::to_owned)) {
        assert_eq!(names(pair.events(&line)), ["keymiss"], "{line}");
    }
}

#[test]
fn keys_that_get_another_value_are_told_of() {
    // As in the tests of Redis 8.2: every command that replaces a value emits them, within a shard
    // and across two, and no command that changes part of a value does.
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
        let node = Process::eagledb(&["--pool", "none", "--shards", shards]);
        let mut pair = Pair::new(&node);
        assert_eq!(
            pair.client.text(&["CONFIG", "SET", "notify-keyspace-events", "KEAoc"]),
            Value::Simple(b"OK".to_vec())
        );
        for (line, expected) in requests {
            let heard = names(pair.events(line)).join(" ");
            assert_eq!(heard, expected, "{line} on {shards} shards");
        }
        pair.events("MSET from 1 {from}to 1");
        pair.events("LPUSH {from}list 1");
        assert_eq!(
            names(pair.events("RENAME {from}list {from}to")).join(" "),
            "rename_from rename_to overwritten type_changed"
        );
        let (Value::Bulk(dump), _) = pair.events_of(&[b"DUMP", b"s"]) else { panic!("no payload") };
        let (_, heard) = pair.events_of(&[b"RESTORE", b"from", b"0", &dump, b"REPLACE"]);
        assert_eq!(names(heard).join(" "), "restore overwritten type_changed");
    }
}

/// The names of events, except `new`.
fn names(events: Vec<Heard>) -> Vec<String> {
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
fn random_commands_are_told_as_redis_tells_them() {
    // Every command of Redis 7.0 with random arguments, on keys of all types.
    let now_ms =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64;
    let rows = eagle_shard::command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, Run::Shard(_))
                && !row.flags.contains(Flags::ADMIN)
                && row.since < "7.0"
                && row.group != Group::Search
        })
        .filter(|row| !NOT_COMPARED.contains(&row.name));
    let grammar = Grammar::new(rows, 10, now_ms).before("7.0");
    let node = Process::eagledb(&["--pool", "none", "--shards", "1"]);
    let redis = Process::redis();
    for seed in seeds(0..3) {
        let mut rng = Rng::with_seed(seed);
        let mut pairs = [&node, &redis].map(Pair::new);
        pairs.iter_mut().for_each(|pair| drop(pair.client.text(&["FLUSHALL"])));
        for number in 0..2000 {
            let (_, words) = grammar.command(&mut rng);
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let [(reply, mut heard), (_, mut expected)] =
                pairs.each_mut().map(|pair| pair.events_of(&words));
            // An expiry in the past deletes the key immediately here, but lazily in Redis. Also, a
            // command that fails on a wrong type has looked up more keys here.
            let is_refused = matches!(reply, Value::Error(_));
            for events in [&mut heard, &mut expected] {
                let is = |name: &str, (channel, message): &Heard| {
                    channel.ends_with(&format!(":{name}")) || message == name
                };
                events
                    .retain(|event| !(is("expired", event) || is_refused && is("keymiss", event)));
            }
            let shown: Vec<String> =
                words.iter().map(|word| word.escape_ascii().to_string()).collect();
            assert_eq!(
                heard,
                expected,
                "EAGLE_SEED={seed} {number}: {} replied {reply:?}",
                shown.join(" ")
            );
        }
    }
}

#[test]
fn keys_that_expire_or_are_evicted_are_told() {
    // The events come without any access to the keys, and reach subscribers on all cores.
    let node = Process::eagledb(&["--pool", "none", "--shards", "2"]);
    let (mut listeners, mut cores) = (Vec::new(), BTreeSet::new());
    while cores.len() < 2 {
        // The kernel chooses the core of each connection.
        assert!(listeners.len() < 1000, "all clients are on core {cores:?}");
        let mut listener = Wire::connect(node.address());
        let Value::Bulk(info) = listener.text(&["CLIENT", "INFO"]) else { panic!("no line") };
        let info = String::from_utf8(info).expect("text");
        cores.insert(info.split("core=").nth(1).expect("a core").trim().to_owned());
        listener.text(&["SUBSCRIBE", "__keyevent@0__:expired", "__keyevent@0__:evicted"]);
        listener.reply().expect("the second channel");
        listeners.push(listener);
    }
    let mut client = Wire::connect(node.address());
    client.text(&["CONFIG", "SET", "notify-keyspace-events", "Exe"]);
    for key in 0..10 {
        client.text(&["SET", &format!("key:{key}"), "v", "PX", "30"]);
    }
    for listener in &mut listeners {
        let mut keys: Vec<String> = (0..10).map(|_| message(listener).1).collect();
        keys.sort();
        assert_eq!(keys, (0..10).map(|key| format!("key:{key}")).collect::<Vec<_>>());
    }
    client.text(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "40mb"]);
    let value = "v".repeat(100_000);
    for key in 0..600 {
        client.text(&["SET", &format!("large:{key}"), &value]);
    }
    for listener in &mut listeners {
        assert_eq!(message(listener).0, "__keyevent@0__:evicted");
    }
}

fn message(listener: &mut Wire) -> Heard {
    match listener.reply().expect("a message") {
        Value::Array(parts) => (text(&parts[1]), text(&parts[2])),
        other => panic!("{other:?} is no message"),
    }
}

#[test]
fn a_subscriber_that_never_reads_is_cut_off_alone() {
    // It is closed at the limit of its class. Other subscribers miss nothing, and writers are not
    // delayed.
    let bound = "pubsub 1mb 0 0";
    let node = Process::eagledb(&[
        "--pool",
        "none",
        "--shards",
        "2",
        "--client-output-buffer-limit",
        bound,
    ]);
    let [mut deaf, mut listener, mut client] = [(); 3].map(|()| Wire::connect(node.address()));
    client.text(&["CONFIG", "SET", "notify-keyspace-events", "KEA"]);
    for wire in [&mut deaf, &mut listener] {
        wire.text(&["PSUBSCRIBE", "__keyevent*"]);
    }
    // The kernel's socket buffers do not count towards the limit.
    let (name, mut longest) = ("k".repeat(50_000), Duration::ZERO);
    for number in 0..1000 {
        let begun = Instant::now();
        client.text(&["SET", &format!("{name}{number}"), "v"]);
        longest = longest.max(begun.elapsed());
        let Value::Array(parts) = listener.reply().expect("an event") else { panic!("no message") };
        assert_eq!(text(&parts[3])[50_000..], number.to_string());
    }
    let Value::Bulk(info) = client.text(&["INFO", "stats"]) else { panic!("no text") };
    let info = String::from_utf8(info).expect("text");
    assert!(info.contains("client_output_buffer_limit_disconnections:1\r\n"), "{info}");
    assert!(longest < Duration::from_secs(5), "a write took {longest:?}");
    let mut rest = Vec::new();
    let _ = deaf.stream().read_to_end(&mut rest);
    assert!(rest.len() < 1000 * 50_000, "it was closed before the end");
}

/// A client with a client-side cache.
struct Cache {
    wire: Wire,
    copies: HashMap<String, Value>,
    awaited: Vec<String>,
}

impl Cache {
    /// Processes the next reply or push.
    fn take(&mut self) {
        match self.wire.reply().expect("a reply") {
            Value::Push(parts) => match &parts[1] {
                Value::Array(keys) => {
                    keys.iter().for_each(|key| drop(self.copies.remove(&text(key))));
                }
                _ => self.copies.clear(),
            },
            value => drop(self.copies.insert(self.awaited.remove(0), value)),
        }
    }

    fn read(&mut self, keys: &[String]) {
        for key in keys {
            self.awaited.push(key.clone());
            self.wire.send(&[b"GET", key.as_bytes()]);
        }
        while !self.awaited.is_empty() {
            self.take();
        }
    }
}

#[test]
fn copies_of_clients_are_never_out_of_date_for_long() {
    // Several clients on two cores read and write concurrently. In the end every cached value
    // matches the server.
    let node = Process::eagledb(&["--pool", "none", "--shards", "2"]);
    for seed in seeds(0..3) {
        let mut rng = Rng::with_seed(seed);
        let mut caches: Vec<Cache> = (0..3)
            .map(|_| {
                let mut wire = Wire::connect(node.address());
                wire.text(&["HELLO", "3"]);
                wire.text(&["CLIENT", "TRACKING", "ON"]);
                Cache { wire, copies: HashMap::new(), awaited: Vec::new() }
            })
            .collect();
        let mut writers = [(); 2].map(|()| Wire::connect(node.address()));
        for round in 0..500 {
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
        // Wait for short expiries. Then change a fence key on each core, whose invalidation follows
        // all others.
        std::thread::sleep(Duration::from_millis(200));
        let fences: Vec<String> = (0..8).map(|number| format!("fence:{number}")).collect();
        let mut left = 0;
        for cache in &mut caches {
            cache.read(&fences);
            for fence in &fences {
                writers[0].text(&["SET", fence, "1"]);
            }
            while fences.iter().any(|fence| cache.copies.contains_key(fence)) {
                cache.take();
            }
            for (key, copy) in &cache.copies {
                assert_eq!(&writers[0].text(&["GET", key]), copy, "{key}, EAGLE_SEED={seed}");
                left += 1;
            }
        }
        assert!(left > 0, "some entries were still cached, EAGLE_SEED={seed}");
    }
}

#[test]
fn what_has_changed_was_reported() {
    // Runs random commands on one shard. Every key whose value or expiry changed must be reported,
    // and new keys must be reported as new.
    const NOW: UnixMs = UnixMs(1_700_000_000_000);
    let rows = eagle_shard::command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| matches!(row.run, Run::Shard(_)));
    let grammar = Grammar::new(rows, 10, NOW.0);
    let names: Vec<Vec<u8>> = (0..30)
        .map(|at| format!("{}:{}", ["key", "hll", "json"][at / 10], at % 10).into_bytes())
        .collect();
    let mut changes = Changes::default();
    for seed in seeds(0..5) {
        let mut rng = Rng::with_seed(seed);
        let mut shard = Shard::new(ShardConfig { extent_size: 1 << 18, ..ShardConfig::default() })
            .expect("memory");
        shard.select_changes(Class::all());
        let see = |shard: &mut Shard| -> Vec<_> {
            let look = |name: &Vec<u8>| {
                let found = shard.find(DbId(0), shard.key(name), NOW)?;
                Some((shard.value_digest(found), shard.expiry(found)))
            };
            names.iter().map(look).collect()
        };
        let mut reported = 0;
        for number in 0..3000 {
            let (spec, words) = grammar.command(&mut rng);
            let args: OwnedArgs = words.iter().map(Vec::as_slice).collect();
            if !spec.takes(args.as_args().len()) {
                continue;
            }
            let before = see(&mut shard);
            let (mut out, db) = (Vec::new(), DbId(0));
            let reply = Reply::new(&mut out, Protocol::Resp2);
            shard.execute(&mut Call {
                spec,
                args: args.as_args(),
                db,
                now: NOW,
                first: None,
                reply,
            });
            shard.take_changes(&mut changes);
            let told = |name: &[u8], class: Class| {
                changes.iter().any(|change| {
                    let is_all = change.event == Event::FLUSHED || change.event == Event::SWAPPED;
                    change.db == db
                        && (change.key == name && change.event.class.intersects(class) || is_all)
                })
            };
            for (name, (before, after)) in names.iter().zip(before.iter().zip(see(&mut shard))) {
                let place =
                    format!("EAGLE_SEED={seed} {number}: {:?}, {}", spec.name, name.escape_ascii());
                assert!(
                    *before == after || told(name, Class::CHANGE | Class::WITHIN),
                    "{place} has changed"
                );
                assert!(
                    before.is_some() || after.is_none() || told(name, Class::NEW),
                    "{place} is new"
                );
                reported += usize::from(*before != after);
            }
            changes.clear();
        }
        assert!(reported > 300, "{reported} changes");
    }
}
