//! Tests that cross-shard commands are atomic: no client sees a partial one.

use eagle_node::{config::Config, engine::durability::StorageOpKind, origin::ConnId};
use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
};

/// The number of keys. They always have the same value, or none of them exists.
const KEYS: usize = 6;

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("key:{number}")).collect()
}

/// Requests that change all keys.
fn random_write(rng: &mut fastrand::Rng) -> Vec<Vec<String>> {
    let (keys, value) = (keys(), rng.u32(1000..9999).to_string());
    let word = |word: &str| word.to_owned();
    let pairs = keys.iter().flat_map(|key| [key.clone(), value.clone()]);
    match rng.u8(0..6) {
        0..3 => vec![[word("MSET")].into_iter().chain(pairs).collect()],
        3 => vec![[word("DEL")].into_iter().chain(keys).collect()],
        4 => vec![[word("MSETEX"), KEYS.to_string()].into_iter().chain(pairs).collect()],
        _ => {
            let sets = keys.into_iter().map(|key| vec![word("SET"), key, value.clone()]);
            [vec![word("MULTI")]].into_iter().chain(sets).chain([vec![word("EXEC")]]).collect()
        }
    }
}

/// A request that reads all keys, or two of them.
fn random_read(rng: &mut fastrand::Rng) -> Vec<String> {
    let all = |name: &str| [name.to_owned()].into_iter().chain(keys()).collect();
    let (a, b) = (rng.usize(..KEYS), rng.usize(..KEYS));
    match rng.u8(0..7) {
        0..3 => all("MGET"),
        3 => all("EXISTS"),
        4 => vec!["DBSIZE".to_owned()],
        5 => vec!["KEYS".to_owned(), "key:*".to_owned()],
        _ => vec!["LCS".to_owned(), format!("key:{a}"), format!("key:{b}"), "LEN".to_owned()],
    }
}

/// Whether a reply shows all keys with one value, or none.
fn is_consistent(request: &[String], reply: &RespValue) -> bool {
    let count = match reply {
        RespValue::Array(values) if request[0] == "MGET" => {
            return values.len() == KEYS && values.iter().all(|value| *value == values[0]);
        }
        RespValue::Array(keys) => keys.len(),
        RespValue::Integer(length) if request[0] == "LCS" => return [0, 4].contains(length),
        RespValue::Integer(count) => *count as usize,
        other => panic!("{request:?}: {other:?}"),
    };
    [0, KEYS].contains(&count)
}

/// All replies that a client has received.
fn replies(sim: &SimNode, at: (usize, ConnId)) -> Vec<RespValue> {
    let mut bytes = &sim.connection(at).received[..];
    std::iter::from_fn(|| {
        let (value, len) = RespValue::parse(bytes).expect("well-formed")?;
        bytes = &bytes[len..];
        Some(value)
    })
    .collect()
}

#[test]
fn nobody_sees_a_part_of_a_command() {
    // Clients on all cores pipeline writes to all keys, while others send single and pipelined
    // reads. Every read must show all keys with one value, or none. Some keys are always locked, so
    // many requests have to wait.
    let (mut reads, mut found, mut nodes) = (0, 0, 0);
    for seed in seeds(0..40) {
        nodes += 1;
        let mut sim = SimNode::new(SimParams::random(seed));
        let cores = sim.cores.len();
        sim.enable_moves_by_seed();
        let writers: Vec<_> = (0..3).map(|client| sim.connect(client % cores)).collect();
        let readers: Vec<_> = (0..3).map(|client| sim.connect(client % cores)).collect();
        let mut requests = vec![Vec::new(); readers.len()];
        for _ in 0..20 {
            let at = writers[sim.rng.usize(..writers.len())];
            for _ in 0..sim.rng.usize(1..5) {
                for request in random_write(&mut sim.rng) {
                    sim.send(
                        at,
                        &encode(&request.iter().map(String::as_bytes).collect::<Vec<_>>()),
                    );
                }
            }
            let reader = sim.rng.usize(..readers.len());
            for _ in 0..sim.rng.usize(1..5) {
                let request = random_read(&mut sim.rng);
                sim.send(
                    readers[reader],
                    &encode(&request.iter().map(String::as_bytes).collect::<Vec<_>>()),
                );
                requests[reader].push(request);
            }
            for _ in 0..sim.rng.usize(0..60) {
                sim.step();
            }
        }
        for at in &writers {
            sim.send(*at, &encode(&[b"PING"]));
            let ended =
                sim.run_until(200_000, |sim| sim.connection(*at).received.ends_with(b"+PONG\r\n"));
            assert!(ended, "EAGLE_SEED={seed}: all changes are answered");
        }
        for (at, requests) in readers.iter().zip(&requests) {
            sim.send(*at, &encode(&[b"PING"]));
            let ended =
                sim.run_until(200_000, |sim| sim.connection(*at).received.ends_with(b"+PONG\r\n"));
            assert!(ended, "EAGLE_SEED={seed}: all reads get a reply");
            for (request, reply) in requests.iter().zip(replies(&sim, *at)) {
                assert!(
                    is_consistent(request, &reply),
                    "EAGLE_SEED={seed}: {request:?} shows a part: {reply:?}"
                );
                reads += 1;
                found += usize::from(!matches!(&reply, RespValue::Integer(0)));
            }
        }
        sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
    }
    assert!(reads > 2 * nodes && found > nodes, "{reads} reads, of which {found} found something");
}

/// A request that gives all keys of one tag the same value, or those of all tags.
fn random_tagged_write(tags: &[&str], rng: &mut fastrand::Rng) -> Vec<String> {
    const SCRIPT: &str = "for tag = 2, #ARGV do for key = 1, 3 do \
                          redis.call('set', ARGV[tag] .. key, ARGV[1]) end end";
    let (tag, value) = (tags[rng.usize(..tags.len())], rng.u32(1000..9999).to_string());
    let (first, other) = (format!("{tag}1"), format!("{}1", tags[0]));
    let args = |args: &[&str]| args.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    match rng.u8(..10) {
        0..6 => args(&["EVAL", SCRIPT, "1", &first, &value, tag]),
        6 => args(&["EVAL", SCRIPT, "2", &first, &other, &value, tag, tags[0]]),
        7 => args(&[&["EVAL", SCRIPT, "0", &value], tags].concat()),
        8 => args(&["FLUSHALL"]),
        _ => {
            let pairs = tagged_keys(tags).into_iter().flat_map(|key| [key, value.clone()]);
            ["MSET".to_owned()].into_iter().chain(pairs).collect()
        }
    }
}

fn tagged_keys(tags: &[&str]) -> Vec<String> {
    tags.iter().flat_map(|tag| (1..=3).map(move |key| format!("{tag}{key}"))).collect()
}

#[test]
fn nobody_sees_a_part_of_a_script_that_locks_one_shard() {
    // Scripts write undeclared keys of one tag, concurrently with commands and scripts that write
    // all tags. Each read must show one value per tag, even after the node was killed.
    let tags = ["{a}", "{b}", "{c}", "bull:mail:"];
    let read: Vec<String> = ["MGET".to_owned()].into_iter().chain(tagged_keys(&tags)).collect();
    let encoded = |args: &[String]| encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>());
    let mut found = 0;
    for seed in seeds(0..24) {
        let colocated_patterns = vec!["bull:*:".to_owned()];
        let config =
            Config { script_keys_share_tag: true, colocated_patterns, ..Config::default() };
        let params = SimParams::random(seed);
        let mut sim = SimNode::with_config(params.clone(), config.clone());
        sim.enable_moves_by_seed();
        let clients: Vec<_> = (0..5).map(|client| sim.connect(client % sim.cores.len())).collect();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..120 {
            let request =
                if rng.u8(..3) == 0 { read.clone() } else { random_tagged_write(&tags, &mut rng) };
            sim.send(clients[rng.usize(..clients.len())], &encoded(&request));
            sim.run_until(rng.u64(..12), |_| false);
        }
        let mut seen = Vec::new();
        if !params.is_durable || rng.bool() {
            for at in &clients {
                sim.send(*at, &encode(&[b"PING"]));
                let is_done = |sim: &SimNode| sim.connection(*at).received.ends_with(b"+PONG\r\n");
                assert!(sim.run_until(200_000, is_done), "EAGLE_SEED={seed}: all are answered");
                seen.extend(replies(&sim, *at));
            }
        } else {
            sim.restart(&config, true, &mut rng).expect("the pools open");
            let (client, read) =
                (sim.connect(0), read.iter().map(String::as_str).collect::<Vec<_>>());
            let mut reads = std::iter::repeat_with(|| sim.request(client, &read));
            seen.extend(reads.find(|reply| !matches!(reply, RespValue::Error(_))));
        }
        for reply in &seen {
            assert!(!matches!(reply, RespValue::Error(_)), "EAGLE_SEED={seed}: {reply:?}");
            let RespValue::Array(values) = reply else { continue };
            let is_consistent = |tag: &[RespValue]| tag.iter().all(|value| *value == tag[0]);
            assert!(values.chunks(3).all(is_consistent), "EAGLE_SEED={seed}: {values:?}");
            found += usize::from(values.iter().any(|value| *value != values[0]));
        }
    }
    assert!(found > 0, "some reads have seen the values of different scripts");
}

#[test]
fn cross_shard_writes_fail_if_any_shard_cannot_write() {
    // One core's storage fails. An MSET, a DEL and a transaction on keys of both cores must change
    // nothing on the other core.
    let mut sim = SimNode::new(SimParams {
        seed: 11,
        cores: 2,
        credit: 8,
        ring: 4,
        is_durable: true,
        delay_max: 0,
    });
    let [client, loser] = [1, 0].map(|core| sim.connect(core));
    let [failed, healthy] = [0, 1].map(|core: usize| {
        let mut keys = (0..).map(|number: u32| format!("k{number}"));
        keys.find(|key| sim.cores[core].owns_key(key.as_bytes())).expect("one of them is there")
    });
    sim.request(client, &["SET", &healthy, "old"]);
    sim.stalled[0] = true;
    sim.send(loser, &encode(&[b"SET", failed.as_bytes(), b"lost"]));
    sim.run_until(400, |_| false);
    assert!(sim.fail_io(0, StorageOpKind::Write, 5), "a write was in flight");
    sim.run_until(400, |_| false);
    for args in [&["MSET", &healthy, "new", &failed, "new"][..], &["DEL", &healthy, &failed]] {
        let RespValue::Error(line) = sim.request(client, args) else {
            panic!("{args:?} is refused")
        };
        assert!(line.starts_with(b"MISCONF"), "{}", String::from_utf8_lossy(&line));
    }
    for args in [&["MULTI"][..], &["SET", &healthy, "new"], &["SET", &failed, "new"]] {
        sim.request(client, args);
    }
    let RespValue::Error(line) = sim.request(client, &["EXEC"]) else {
        panic!("the transaction is refused")
    };
    assert!(line.starts_with(b"EXECABORT Transaction discarded because of: MISCONF"));
    assert_eq!(sim.request(client, &["GET", &healthy]), RespValue::Bulk(b"old".to_vec()));
}

#[test]
fn transactions_and_scripts_wait_for_earlier_commands() {
    // Clients pipeline writes ahead of transactions and scripts, all on shared keys. A pending
    // write may be blocked by another client, which in turn waits for keys locked here.
    for seed in seeds(0..20) {
        let mut sim = SimNode::new(SimParams::random(seed));
        let cores = sim.cores.len();
        sim.enable_moves_by_seed();
        let clients: Vec<_> = (0..4).map(|client| sim.connect(client % cores)).collect();
        for round in 0..20 {
            for at in &clients {
                let [a, b] = [0; 2].map(|_| format!("key:{}", sim.rng.usize(..KEYS)));
                let script = ["EVAL", "return redis.call('INCR',KEYS[1])", "1", &b];
                let last: &[&[&str]] = if round % 2 == 0 {
                    &[&["MULTI"], &["INCR", &b], &["EXEC"]]
                } else {
                    &[&script]
                };
                for args in [&["INCR", &a][..]].iter().chain(last) {
                    sim.send(
                        *at,
                        &encode(&args.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()),
                    );
                }
            }
        }
        let at = sim.connect(0);
        for client in &clients {
            let all = |sim: &SimNode| replies(sim, *client).len() == 60;
            assert!(sim.run_until(100_000, all), "EAGLE_SEED={seed}: all is answered");
        }
        let counts = keys().into_iter().map(|key| match sim.request(at, &["GET", &key]) {
            RespValue::Bulk(count) => {
                String::from_utf8(count).expect("text").parse::<usize>().expect("a number")
            }
            _ => 0,
        });
        assert_eq!(counts.sum::<usize>(), 2 * 20 * clients.len(), "EAGLE_SEED={seed}");
    }
}
