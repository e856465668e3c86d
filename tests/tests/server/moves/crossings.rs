//! Migrates slots back and forth under a mixed workload: transactions with `WATCH`, scripts,
//! blocking commands, documents, searches and tracked keys. Meanwhile replicas take over and
//! migrations are cancelled. No node dies, so each client knows the outcome of its writes.

use std::collections::BTreeSet;

use super::*;

/// How long migrations keep running.
const TIME: Duration = Duration::from_secs(8);

/// A client and its stop flag.
struct Crosser<'t> {
    client: ClusterClient,
    is_over: &'t AtomicBool,
}

/// Turns an error reply, such as a redirection, into `Err`.
fn got(reply: Value) -> Result<Value, Value> {
    if matches!(reply, Value::Error(_)) { Err(reply) } else { Ok(reply) }
}

/// Executes commands as a transaction. `None`: a watched key has changed.
fn transact(wire: &mut Wire, commands: &[&[&str]]) -> Result<Option<Vec<Value>>, Value> {
    got(wire.text(&["MULTI"]))?;
    for command in commands {
        if let Err(elsewhere) = got(wire.text(command)) {
            wire.text(&["DISCARD"]);
            return Err(elsewhere);
        }
    }
    match got(wire.text(&["EXEC"]))? {
        Value::Array(replies) => Ok(Some(replies)),
        Value::Null => Ok(None),
        other => panic!("{other:?}"),
    }
}

impl Crosser<'_> {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Acquire)
    }

    fn integer(&mut self, words: &[&str]) -> i64 {
        match self.client.ask(words) {
            Value::Integer(number) => number,
            other => panic!("{words:?}: {other:?}"),
        }
    }

    /// Checks that each transaction takes effect atomically and exactly once.
    fn transactions(mut self, tag: &str) {
        let (list, count) = (format!("{tag}:list"), format!("{tag}:count"));
        for number in 1.. {
            let text = format!("{number}");
            let commands = [&["RPUSH", &*list, &*text][..], &["INCR", &count]];
            let replies = self.client.at_owner(&list, |wire| transact(wire, &commands));
            assert_eq!(replies, Some(vec![Value::Integer(number); 2]), "{list}");
            if !self.goes_on() {
                return;
            }
        }
    }

    fn scripts(mut self, tag: &str) {
        const CODE: &str =
            "redis.call('RPUSH', KEYS[1], ARGV[1]); return redis.call('LLEN', KEYS[1])";
        let list = format!("{tag}:script");
        let mut number = 0;
        while self.goes_on() {
            number += 1;
            let words = ["EVAL", CODE, "1", &list, &number.to_string()];
            let reply = self.client.at_owner(&list, |wire| got(wire.text(&words)));
            assert_eq!(reply, Value::Integer(number), "{list}");
        }
    }

    /// Increments a number under `WATCH`, racing with another client. Returns the number of
    /// successes.
    fn watches(mut self, key: &str) -> i64 {
        let mut added = 0;
        while self.goes_on() {
            let add = |wire: &mut Wire| {
                got(wire.text(&["WATCH", key]))?;
                let before = match got(wire.text(&["GET", key])) {
                    Ok(Value::Null) => 0,
                    Ok(value) => text(&value).parse::<i64>().expect("a number"),
                    Err(elsewhere) => {
                        wire.text(&["UNWATCH"]);
                        return Err(elsewhere);
                    }
                };
                transact(wire, &[&["SET", key, &(before + 1).to_string()]])
            };
            added += i64::from(self.client.at_owner(key, add).is_some());
        }
        added
    }

    /// Pushes numbers to a queue. Returns how many.
    fn produces(mut self, queue: &str) -> i64 {
        let mut number = 0;
        while self.goes_on() {
            number += 1;
            self.client.ask(&["RPUSH", queue, &number.to_string()]);
            thread::sleep(Duration::from_micros(500));
        }
        number
    }

    /// Consumes a queue with a blocking command.
    fn consumes(mut self, queue: &str, done: &str) {
        while self.goes_on() {
            self.client.ask(&["BLMOVE", queue, done, "LEFT", "RIGHT", "0.5"]);
        }
    }

    fn documents(mut self, key: &str) {
        assert_eq!(text(&self.client.ask(&["JSON.SET", key, "$", "{\"a\":[]}"])), "OK");
        let mut number = 0;
        while self.goes_on() {
            number += 1;
            let reply = self.client.ask(&["JSON.ARRAPPEND", key, "$.a", &number.to_string()]);
            assert_eq!(reply, Value::Array(vec![Value::Integer(number)]), "{key}");
        }
    }

    /// Writes hashes that are indexed. Returns how many.
    fn indexed(mut self, tag: &str) -> i64 {
        let mut number = 0;
        while self.goes_on() {
            number += 1;
            let name = format!("{tag}:indexed:{number}");
            assert_eq!(self.integer(&["HSET", &name, "n", &number.to_string()]), 1);
            thread::sleep(Duration::from_millis(2));
        }
        number
    }

    /// Reads a key with tracking, changes it on another connection, and waits for the invalidation.
    fn tracks(mut self, nodes: &[SocketAddr], key: &str) -> u64 {
        let (mut readers, mut told) = (BTreeMap::new(), 0);
        let begin = |port: u16| {
            let node = nodes.iter().find(|node| node.port() == port).expect("a node");
            let mut wire = Wire::connect(*node);
            wire.text(&["HELLO", "3"]);
            assert_eq!(text(&wire.text(&["CLIENT", "TRACKING", "ON"])), "OK");
            wire
        };
        let mut port = nodes[0].port();
        while self.goes_on() {
            let wire = readers.entry(port).or_insert_with(|| begin(port));
            wire.send(&[b"GET", key.as_bytes()]);
            let reply = loop {
                // Discard earlier invalidations.
                match wire.reply().expect("a reply") {
                    Value::Push(_) => {}
                    reply => break reply,
                }
            };
            if let Value::Error(line) = reply {
                let line = String::from_utf8_lossy(&line).into_owned();
                port = line.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(port);
                continue;
            }
            self.client.ask(&["INCR", key]);
            let pushed = wire.reply().expect("an invalidation");
            assert!(matches!(pushed, Value::Push(_)), "{pushed:?}");
            told += 1;
        }
        told
    }
}

/// The keys that a search finds, or `None` if a node is unavailable.
fn found(node: SocketAddr) -> Option<Vec<String>> {
    let words = ["FT.SEARCH", "numbers", "@n:[0 inf]", "NOCONTENT", "LIMIT", "0", "100000"];
    match ask(node, &words)? {
        Value::Array(found) => Some(found.iter().skip(1).map(text).collect()),
        _ => None,
    }
}

/// Starts a migration to the other group, and sometimes cancels it or triggers a failover.
fn cross(cluster: &Cluster, rng: &mut fastrand::Rng) {
    let mut found = Vec::new();
    until(cluster, "both groups have a primary", || {
        found = primaries(cluster);
        found.len() == 2
    });
    let has_low = |slots: &str| slots.split(['-', ' ']).next() == Some("0");
    let source = found.iter().position(|(.., slots)| has_low(slots)).expect("an owner of slot 0");
    let (source, target) = (&found[source], &found[1 - source]);
    let at = cluster.nodes[source.0].process.address();
    let words = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "8191", "NODE", &target.1];
    if ask(at, &words) != Some(Value::Simple(b"OK".to_vec())) {
        // The previous migration is still being cleaned up.
        return thread::sleep(Duration::from_millis(5));
    }
    thread::sleep(Duration::from_millis(rng.u64(..300)));
    match rng.u8(..4) {
        0 => drop(ask(at, &["CLUSTER", "CANCELSLOTMIGRATIONS"])),
        1 => {
            let replicas = (0..4).filter(|node| found.iter().all(|(primary, ..)| primary != node));
            let replicas: Vec<usize> = replicas.collect();
            let replica = replicas[rng.usize(..replicas.len())];
            let said = ask(cluster.nodes[replica].process.address(), &["CLUSTER", "FAILOVER"]);
            println!("node {replica} takes over: {said:?}");
        }
        _ => {}
    }
    let addresses: Vec<SocketAddr> =
        cluster.nodes.iter().map(|node| node.process.address()).collect();
    until(cluster, "the slots have moved, or stay", || {
        let is_over =
            |node: &SocketAddr| ["success", "failed", "cancelled", ""].contains(&&*state(*node));
        addresses.iter().all(is_over)
    });
}

#[test]
fn slots_move_beside_everything_that_clients_do() {
    // Each write takes effect once and in order, each search returns a key at most once, and
    // clients get an invalidation for each change of a cached key.
    let seed = env::var("EAGLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| fastrand::u64(..));
    println!("EAGLE_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let (shards, pool) = (["1", "2"][rng.usize(..2)], ["none", "auto"][rng.usize(..2)]);
    println!("{shards} shards, pool {pool}");
    let cluster = two_groups(&["--shards", shards, "--pool", pool]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let create = ["FT.CREATE", "numbers", "ON", "HASH", "SCHEMA", "n", "NUMERIC"];
    until(&cluster, "an index", || ask(nodes[0], &create) == Some(Value::Simple(b"OK".to_vec())));
    let names: Vec<String> = (0..9).map(|number| key(&FIRST, number)).collect();
    let (queue, done) = (format!("{}:queue", names[2]), format!("{}:done", names[2]));
    let (is_over, begun) = (&AtomicBool::new(false), Instant::now());
    let new = || Crosser { client: ClusterClient::new(nodes[0].port()), is_over };
    let (added, produced, indexed) = thread::scope(|scope| {
        let (names, nodes, queue, done) = (&names, &nodes, &queue, &done);
        let [one, two, three, four, five, six, seven, eight, nine] = [(); 9].map(|()| new());
        let mut others = vec![
            scope.spawn(move || one.transactions(&names[0])),
            scope.spawn(move || two.scripts(&names[1])),
            scope.spawn(move || three.consumes(queue, done)),
            scope.spawn(move || four.documents(&names[4])),
            scope.spawn(move || println!("{} invalidations", five.tracks(nodes, &names[5]))),
        ];
        others.push(scope.spawn(move || {
            while !is_over.load(Ordering::Acquire) {
                let Some(keys) = found(nodes[fastrand::usize(..nodes.len())]) else { continue };
                let each: BTreeSet<&String> = keys.iter().collect();
                assert_eq!(each.len(), keys.len(), "a key is found twice");
            }
        }));
        let added = [six, seven].map(|client| scope.spawn(move || client.watches(&names[6])));
        let produced = scope.spawn(move || eight.produces(queue));
        let indexed = scope.spawn(move || nine.indexed(&names[7]));
        let crossed = catch_unwind(AssertUnwindSafe(|| {
            while begun.elapsed() < TIME {
                cross(&cluster, &mut rng);
            }
        }));
        is_over.store(true, Ordering::Release);
        others.into_iter().for_each(|other| other.join().expect("a client sees no fault"));
        let added = added.map(|client| client.join().expect("a client sees no fault"));
        let produced = produced.join().expect("it produces");
        let indexed = indexed.join().expect("it writes");
        crossed.expect("slots move");
        (added.iter().sum::<i64>(), produced, indexed)
    });
    println!("{added} numbers added, {produced} queued, {indexed} indexed");
    let mut client = ClusterClient::new(nodes[0].port());
    assert_eq!(text(&client.ask(&["GET", &names[6]])), added.to_string());
    let mut all = Vec::new();
    for list in [&done, &queue] {
        let Value::Array(found) = client.ask(&["LRANGE", list, "0", "-1"]) else {
            panic!("a list")
        };
        all.extend(found.iter().filter_map(|number| text(number).parse::<i64>().ok()));
    }
    assert!(all.iter().copied().eq(1..=produced), "{all:?}");
    until(&cluster, "all are found", || {
        nodes.iter().any(|node| found(*node).is_some_and(|keys| keys.len() as i64 == indexed))
    });
}
