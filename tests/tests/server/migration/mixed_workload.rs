//! Migrates slots back and forth under a mixed workload: transactions with `WATCH`, scripts,
//! blocking commands, documents, searches and tracked keys. Meanwhile replicas take over and
//! migrations are cancelled. No node dies, so each client knows the outcome of its writes.

use std::collections::BTreeSet;

use super::*;

/// A client and its stop flag.
struct MigrationClient<'t> {
    client: ClusterClient,
    stop: &'t AtomicBool,
}

/// Turns an error reply, such as a redirection, into `Err`.
fn into_result(reply: RespValue) -> Result<RespValue, RespValue> {
    if matches!(reply, RespValue::Error(_)) { Err(reply) } else { Ok(reply) }
}

/// Executes commands as a transaction. `None`: a watched key has changed.
fn transact(
    conn: &mut RawClient,
    commands: &[&[&str]],
) -> Result<Option<Vec<RespValue>>, RespValue> {
    into_result(conn.call(&["MULTI"]))?;
    for command in commands {
        if let Err(redirect) = into_result(conn.call(command)) {
            conn.call(&["DISCARD"]);
            return Err(redirect);
        }
    }
    match into_result(conn.call(&["EXEC"]))? {
        RespValue::Array(replies) => Ok(Some(replies)),
        RespValue::Null => Ok(None),
        other => panic!("{other:?}"),
    }
}

impl MigrationClient<'_> {
    fn is_running(&self) -> bool {
        thread::sleep(CLIENT_PAUSE);
        !self.stop.load(Ordering::Acquire)
    }

    fn integer(&mut self, args: &[&str]) -> i64 {
        match self.client.request(args) {
            RespValue::Integer(number) => number,
            other => panic!("{args:?}: {other:?}"),
        }
    }

    /// Checks that each transaction takes effect atomically and exactly once.
    fn run_transactions(mut self, tag: &str) {
        let (list, count) = (format!("{tag}:list"), format!("{tag}:count"));
        for number in 1.. {
            let text = format!("{number}");
            let commands = [&["RPUSH", &*list, &*text][..], &["INCR", &count]];
            let replies = self.client.with_owner(&list, |conn| transact(conn, &commands));
            assert_eq!(replies, Some(vec![RespValue::Integer(number); 2]), "{list}");
            if !self.is_running() {
                return;
            }
        }
    }

    fn run_scripts(mut self, tag: &str) {
        const CODE: &str =
            "redis.call('RPUSH', KEYS[1], ARGV[1]); return redis.call('LLEN', KEYS[1])";
        let list = format!("{tag}:script");
        let mut number = 0;
        while self.is_running() {
            number += 1;
            let args = ["EVAL", CODE, "1", &list, &number.to_string()];
            let reply = self.client.with_owner(&list, |conn| into_result(conn.call(&args)));
            assert_eq!(reply, RespValue::Integer(number), "{list}");
        }
    }

    /// Increments a number under `WATCH`, racing with another client. Returns the number of
    /// successes.
    fn run_watch(mut self, key: &str) -> i64 {
        let mut added = 0;
        while self.is_running() {
            let add = |conn: &mut RawClient| {
                into_result(conn.call(&["WATCH", key]))?;
                let before = match into_result(conn.call(&["GET", key])) {
                    Ok(RespValue::Null) => 0,
                    Ok(value) => text(&value).parse::<i64>().expect("a number"),
                    Err(redirect) => {
                        conn.call(&["UNWATCH"]);
                        return Err(redirect);
                    }
                };
                transact(conn, &[&["SET", key, &(before + 1).to_string()]])
            };
            added += i64::from(self.client.with_owner(key, add).is_some());
        }
        added
    }

    /// Pushes numbers to a queue. Returns how many.
    fn produce(mut self, queue: &str) -> i64 {
        let mut number = 0;
        while self.is_running() {
            number += 1;
            self.client.request(&["RPUSH", queue, &number.to_string()]);
        }
        number
    }

    /// Consumes a queue with a blocking command.
    fn consume(mut self, queue: &str, done: &str) {
        while self.is_running() {
            self.client.request(&["BLMOVE", queue, done, "LEFT", "RIGHT", "0.5"]);
        }
    }

    fn run_documents(mut self, key: &str) {
        assert_eq!(text(&self.client.request(&["JSON.SET", key, "$", "{\"a\":[]}"])), "OK");
        let mut number = 0;
        while self.is_running() {
            number += 1;
            let reply = self.client.request(&["JSON.ARRAPPEND", key, "$.a", &number.to_string()]);
            assert_eq!(reply, RespValue::Array(vec![RespValue::Integer(number)]), "{key}");
        }
    }

    /// Writes hashes that are indexed. Returns how many.
    fn write_indexed(mut self, tag: &str) -> i64 {
        let mut number = 0;
        while self.is_running() {
            number += 1;
            let name = format!("{tag}:indexed:{number}");
            assert_eq!(self.integer(&["HSET", &name, "n", &number.to_string()]), 1);
        }
        number
    }

    /// Reads a key with tracking, changes it on another connection, and waits for the invalidation.
    fn run_tracking(mut self, nodes: &[SocketAddr], key: &str) -> u64 {
        let (mut readers, mut invalidations) = (BTreeMap::new(), 0);
        let connect_tracking = |port: u16| {
            let node = nodes.iter().find(|node| node.port() == port).expect("a node");
            let mut conn = RawClient::connect(*node);
            conn.call(&["HELLO", "3"]);
            assert_eq!(text(&conn.call(&["CLIENT", "TRACKING", "ON"])), "OK");
            conn
        };
        let mut port = nodes[0].port();
        while self.is_running() {
            let conn = readers.entry(port).or_insert_with(|| connect_tracking(port));
            conn.send(&[b"GET", key.as_bytes()]);
            let reply = loop {
                // Discard earlier invalidations.
                match conn.reply().expect("a reply") {
                    RespValue::Push(_) => {}
                    reply => break reply,
                }
            };
            if let RespValue::Error(line) = reply {
                let line = String::from_utf8_lossy(&line).into_owned();
                port = line.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(port);
                continue;
            }
            self.client.request(&["INCR", key]);
            let pushed = conn.reply().expect("an invalidation");
            assert!(matches!(pushed, RespValue::Push(_)), "{pushed:?}");
            invalidations += 1;
        }
        invalidations
    }
}

/// The keys that a search finds, or `None` if a node is unavailable.
fn search_keys(node: SocketAddr) -> Option<Vec<String>> {
    let args = ["FT.SEARCH", "numbers", "@n:[0 inf]", "NOCONTENT", "LIMIT", "0", "100000"];
    match send_command(node, &args)? {
        RespValue::Array(items) => Some(items.iter().skip(1).map(text).collect()),
        _ => None,
    }
}

/// Starts a migration to the other group, and in some rounds cancels it or triggers a failover.
fn migrate_once(cluster: &TestCluster, rng: &mut fastrand::Rng, round: usize) {
    // The previous migration may still be cleaned up.
    let (source, target, _) = wait::wait_for(|| {
        try_to_start_migration(cluster).ok_or_else(|| "a migration begins".to_owned())
    });
    let at = cluster.nodes[source].process.address();
    thread::sleep(Duration::from_millis(rng.u64(..300)));
    match round % 4 {
        0 => drop(send_command(at, &["CLUSTER", "CANCELSLOTMIGRATIONS"])),
        1 => {
            let replicas = (0..4).filter(|node| ![source, target].contains(node));
            let replicas: Vec<usize> = replicas.collect();
            let replica = replicas[rng.usize(..replicas.len())];
            let output =
                send_command(cluster.nodes[replica].process.address(), &["CLUSTER", "FAILOVER"]);
            println!("node {replica} takes over: {output:?}");
        }
        _ => {}
    }
    let addresses: Vec<SocketAddr> =
        cluster.nodes.iter().map(|node| node.process.address()).collect();
    wait_until(cluster, "the slots have moved, or stay", || {
        let stop = |node: &SocketAddr| {
            ["success", "failed", "cancelled", ""].contains(&&*migration_state(*node))
        };
        addresses.iter().all(stop)
    });
}

#[test]
#[ignore = "slow"]
fn slots_migrate_under_a_mixed_workload() {
    // Each write takes effect once and in order, each search returns a key at most once, and
    // clients get an invalidation for each change of a cached key.
    let seed = fault_seed(3);
    let mut rng = fastrand::Rng::with_seed(seed);
    let (shards, pool) = (["1", "2"][seed as usize % 2], ["none", "auto"][seed as usize / 2 % 2]);
    println!("{shards} shards, pool {pool}");
    let cluster = stable_groups(&["--shards", shards, "--pool", pool]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let create = ["FT.CREATE", "numbers", "ON", "HASH", "SCHEMA", "n", "NUMERIC"];
    wait_until(&cluster, "an index", || {
        send_command(nodes[0], &create) == Some(RespValue::Simple(b"OK".to_vec()))
    });
    let names: Vec<String> = (0..9).map(|number| key(&FIRST_SLOTS, number)).collect();
    let (queue, done) = (format!("{}:queue", names[2]), format!("{}:done", names[2]));
    let stop = &AtomicBool::new(false);
    let new = || MigrationClient { client: ClusterClient::new(nodes[0].port()), stop };
    let (added, produced, indexed) = thread::scope(|scope| {
        let (names, nodes, queue, done) = (&names, &nodes, &queue, &done);
        let [one, two, three, four, five, six, seven, eight, nine] = [(); 9].map(|()| new());
        let mut others = vec![
            scope.spawn(move || one.run_transactions(&names[0])),
            scope.spawn(move || two.run_scripts(&names[1])),
            scope.spawn(move || three.consume(queue, done)),
            scope.spawn(move || four.run_documents(&names[4])),
            scope.spawn(move || println!("{} invalidations", five.run_tracking(nodes, &names[5]))),
        ];
        others.push(scope.spawn(move || {
            for node in nodes.iter().cycle().take_while(|_| !stop.load(Ordering::Acquire)) {
                thread::sleep(4 * CLIENT_PAUSE);
                let Some(keys) = search_keys(*node) else { continue };
                let each: BTreeSet<&String> = keys.iter().collect();
                assert_eq!(each.len(), keys.len(), "a key is found twice");
            }
        }));
        let added = [six, seven].map(|client| scope.spawn(move || client.run_watch(&names[6])));
        let produced = scope.spawn(move || eight.produce(queue));
        let indexed = scope.spawn(move || nine.write_indexed(&names[7]));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            (0..rounds(8, 24)).for_each(|round| migrate_once(&cluster, &mut rng, round));
        }));
        stop.store(true, Ordering::Release);
        others.into_iter().for_each(|other| other.join().expect("a client sees no fault"));
        let added = added.map(|client| client.join().expect("a client sees no fault"));
        let produced = produced.join().expect("it produces");
        let indexed = indexed.join().expect("it writes");
        outcome.expect("slots move");
        (added.iter().sum::<i64>(), produced, indexed)
    });
    println!("{added} numbers added, {produced} queued, {indexed} indexed");
    let mut client = ClusterClient::new(nodes[0].port());
    assert_eq!(text(&client.request(&["GET", &names[6]])), added.to_string());
    let mut all = Vec::new();
    for list in [&done, &queue] {
        let RespValue::Array(items) = client.request(&["LRANGE", list, "0", "-1"]) else {
            panic!("a list")
        };
        all.extend(items.iter().filter_map(|number| text(number).parse::<i64>().ok()));
    }
    assert!(all.iter().copied().eq(1..=produced), "{all:?}");
    wait_until(&cluster, "all are found", || {
        nodes.iter().any(|node| search_keys(*node).is_some_and(|keys| keys.len() as i64 == indexed))
    });
}
