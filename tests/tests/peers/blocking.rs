//! Differential test of blocking commands: after any write, EagleDB and a real Redis must serve the
//! same clients with the same replies.
//!
//! ```text
//!  step: a client blocks, or another writes ─▶ both servers ─▶ do the same clients have a reply?
//! ```
//!
//! Like Redis 7.2, Redis 8 serves a blocked client by retrying the whole command. Redis 7.0 pops
//! from the key that was written.

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{first_seeds, process::ServerProcess, raw_client::RawClient, wait::TIMEOUT};
use fastrand::Rng;

const CLIENTS: usize = 6;
const STEPS: usize = 250;

/// Templates: `#` is a key, `%` an increasing number, and `@` the `DUMP` payload of a list.
const WRITES: &[&str] = &[
    "RPUSH # a",
    "RPUSH # a b c",
    "LPUSH # d",
    "LPOP #",
    "LTRIM # 1 0",
    "LMOVE # # LEFT RIGHT",
    "ZADD # 1 m",
    "ZADD # 1 m 2 n",
    "ZPOPMAX #",
    "ZUNIONSTORE # 2 # #",
    "ZRANGESTORE # # 0 -1",
    "XADD # %-1 f v",
    "XADD # %-1 f v",
    "XDEL # 1-1",
    "XGROUP CREATE # g 0 MKSTREAM",
    "XGROUP DESTROY # g",
    "SET # v",
    "APPEND # v",
    "GETDEL #",
    "INCR #",
    "SETBIT # 1 1",
    "PFADD # a",
    "HSET # f v",
    "HDEL # f",
    "SADD # a",
    "SREM # a",
    "SUNIONSTORE # # #",
    "GEOADD # 1 1 m",
    "DEL #",
    "DEL # #",
    "UNLINK #",
    "PEXPIRE # 0",
    "EXPIRE # 1000",
    "PERSIST #",
    "RENAME # #",
    "RENAMENX # #",
    "COPY # #",
    "COPY # # REPLACE",
    "MOVE # 1",
    "SORT # ALPHA STORE #",
    "RESTORE # 0 @",
    "RESTORE # 0 @ REPLACE",
    "FLUSHDB",
];

/// Blocking commands.
const BLOCKING: &[&str] = &[
    "BLPOP # 0",
    "BRPOP # 0",
    "BLMPOP 0 1 # LEFT COUNT 2",
    "BZPOPMIN # 0",
    "BZMPOP 0 1 # MAX COUNT 2",
    "XREAD BLOCK 0 STREAMS # $",
    "XREADGROUP GROUP g c BLOCK 0 STREAMS # >",
    "BLPOP # # 0",
    "BRPOP # # # 0",
    "BLMPOP 0 3 # # # RIGHT",
    "BZPOPMAX # # 0",
];

/// More blocking commands, for one shard and for several. With several, the state of the
/// destination depends on when an item arrives, so items pass through a dedicated pipe key. A
/// blocked XREAD is also retried only for a new entry, so it may notice later that another key is
/// not a stream.
const BY_SHARDS: [&[&str]; 2] = [
    &[
        "BLMOVE # # LEFT LEFT 0",
        "BLMOVE # # RIGHT LEFT 0",
        "BRPOPLPUSH # # 0",
        "XREAD COUNT 2 BLOCK 0 STREAMS # # $ 0",
    ],
    &["BLMOVE # pipe LEFT RIGHT 0", "BLMOVE # pipe RIGHT RIGHT 0", "BLPOP pipe 0"],
];

/// Runs the commands in its arguments, each terminated by `|`.
const SCRIPT: &str = "local words = {} for _, word in ipairs(ARGV) do if word == '|' then \
                      redis.pcall(unpack(words)) words = {} else words[#words + 1] = word end end \
                      return 1";

/// A server with its clients.
struct ServerClients {
    /// A client for each of the first two databases.
    writers: [RawClient; 2],
    clients: Vec<RawClient>,
    ids: Vec<String>,
}

impl ServerClients {
    fn new(server: &ServerProcess) -> Self {
        let mut writers = [(); 2].map(|()| RawClient::connect(server.address()));
        writers[0].call(&["FLUSHALL"]);
        writers[1].call(&["SELECT", "1"]);
        let mut clients: Vec<RawClient> =
            (0..CLIENTS).map(|_| RawClient::connect(server.address())).collect();
        let id = |client: &mut RawClient| match client.call(&["CLIENT", "ID"]) {
            RespValue::Integer(id) => id.to_string(),
            other => panic!("{other:?} is no number"),
        };
        let ids = clients.iter_mut().map(id).collect();
        Self { writers, clients, ids }
    }

    fn blocked(&mut self) -> usize {
        let RespValue::Bulk(text) = self.writers[0].call(&["INFO", "clients"]) else {
            panic!("a text")
        };
        let text = String::from_utf8(text).expect("text");
        let line = text.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
        line.and_then(|count| count.parse().ok()).expect("a number")
    }

    /// The clients in `busy` that have a reply, once all others are blocked. With `expected`, waits
    /// until they match it.
    fn served(&mut self, busy: &[usize], expected: Option<&[usize]>) -> Vec<usize> {
        let started = Instant::now();
        loop {
            let blocked = self.blocked();
            let has_reply = |client: &&usize| !self.clients[**client].has_no_input();
            let served: Vec<usize> = busy.iter().filter(has_reply).copied().collect();
            let is_settled = blocked + served.len() == busy.len();
            if is_settled && expected.is_none_or(|expected| served == expected)
                || started.elapsed() > TIMEOUT
            {
                return served;
            }
            thread::sleep(Duration::from_micros(200));
        }
    }
}

/// Reduces the errors in a reply to their codes.
fn normalize(value: RespValue) -> RespValue {
    match value {
        RespValue::Error(line) => {
            RespValue::Error(line.split(|byte| *byte == b' ').next().unwrap_or_default().to_vec())
        }
        RespValue::Array(values) => RespValue::Array(values.into_iter().map(normalize).collect()),
        value => value,
    }
}

/// Generates random requests.
struct RequestGenerator<'r> {
    rng: &'r mut Rng,
    keys: Vec<&'static str>,
    payload: Vec<u8>,
    number: u64,
}

impl RequestGenerator<'_> {
    /// Expands a template. Each `#` becomes a different key, or `key` if it is given.
    fn expand(&mut self, template: &str, key: Option<&str>) -> Vec<Vec<u8>> {
        self.number += 1;
        let mut keys = self.keys.clone();
        self.rng.shuffle(&mut keys);
        let word = |word: &str| match word {
            "#" => key.or_else(|| keys.pop()).expect("there are enough").into(),
            "@" => self.payload.clone(),
            word => word.replace('%', &self.number.to_string()).into_bytes(),
        };
        template.split(' ').map(word).collect()
    }

    /// The requests that a writer sends next, in order.
    fn next_write(&mut self) -> Vec<Vec<Vec<u8>>> {
        let kind = self.rng.u8(0..10);
        if kind > 3 {
            let template = WRITES[self.rng.usize(..WRITES.len())];
            return vec![self.expand(template, None)];
        }
        // Use one key, because the order in which several ready keys are served is unspecified.
        let key = self.keys[self.rng.usize(..self.keys.len())];
        let one_key = |template: &&&str| template.matches('#').count() == 1;
        let templates: Vec<&str> = WRITES.iter().filter(one_key).copied().collect();
        let requests: Vec<Vec<Vec<u8>>> = (0..self.rng.usize(1..5))
            .map(|_| templates[self.rng.usize(..templates.len())])
            .collect::<Vec<_>>()
            .into_iter()
            .map(|template| self.expand(template, Some(key)))
            .collect();
        if kind < 2 {
            let (begin, end) = (vec![b"MULTI".to_vec()], vec![b"EXEC".to_vec()]);
            return [vec![begin], requests, vec![end]].concat();
        }
        let mut script: Vec<Vec<u8>> =
            ["EVAL", SCRIPT, "1", key].iter().map(|word| word.as_bytes().to_vec()).collect();
        for mut request in requests {
            script.append(&mut request);
            script.push(b"|".to_vec());
        }
        vec![script]
    }
}

fn text(words: &[Vec<u8>]) -> String {
    words.iter().map(|word| word.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs Redis"]
fn blocked_clients_are_served_as_by_redis() {
    // Six clients repeatedly block on keys of all types while others run commands, transactions and
    // scripts. At each step the same clients must get the same replies.
    let oracle = ServerProcess::redis8();
    for shards in ["1", "2", "5"] {
        let node = ServerProcess::eagledb(&["--pool", "none", "--shards", shards]);
        for seed in first_seeds(3, 0..4) {
            run(&node, &oracle, shards, seed);
        }
    }
}

fn run(node: &ServerProcess, oracle: &ServerProcess, shards: &str, seed: u64) {
    println!("EAGLE_SEED={seed} on {shards} shards");
    let mut rng = Rng::with_seed(seed);
    let [mut own, mut real] = [node, oracle].map(ServerClients::new);
    own.writers[0].call(&["RPUSH", "dumped", "x", "y"]);
    let RespValue::Bulk(payload) = own.writers[0].call(&["DUMP", "dumped"]) else {
        panic!("bytes")
    };
    own.writers[0].call(&["DEL", "dumped"]);
    let keys = vec!["a", "b", "key:1", "key:2", "key:5"];
    let mut generator = RequestGenerator { rng: &mut rng, keys, payload, number: 0 };
    let waits = [BLOCKING, BY_SHARDS[usize::from(shards != "1")]].concat();
    let (mut busy, mut log): (Vec<usize>, Vec<String>) = (Vec::new(), Vec::new());
    for _ in 0..STEPS {
        let idle = (0..CLIENTS).find(|client| !busy.contains(client));
        match (idle, generator.rng.u8(0..20)) {
            (Some(client), 0..10) => {
                let template = waits[generator.rng.usize(..waits.len())];
                let words = generator.expand(template, None);
                log.push(format!("{client}: {}", text(&words)));
                let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                for side in [&mut own, &mut real] {
                    side.clients[client].send(&words);
                }
                busy.push(client);
                busy.sort_unstable();
            }
            (_, 10) if !busy.is_empty() => {
                let client = busy[generator.rng.usize(..busy.len())];
                let how = if generator.rng.bool() { "TIMEOUT" } else { "ERROR" };
                log.push(format!("CLIENT UNBLOCK {client} {how}"));
                let replies = [&mut own, &mut real].map(|side| {
                    side.writers[0].call(&["CLIENT", "UNBLOCK", &side.ids[client], how])
                });
                assert_eq!(replies[0], replies[1], "{}", log.join("\n"));
            }
            (_, 11) => {
                // Move the keys of the other database back, one at a time.
                for key in generator.keys.clone() {
                    log.push(format!("MOVE {key} 0"));
                    let [own, real] =
                        [&mut own, &mut real].map(|side| side.writers[1].call(&["MOVE", key, "0"]));
                    assert_eq!(own, real, "{}", log.join("\n"));
                    if own == RespValue::Integer(1) {
                        break;
                    }
                }
            }
            // This makes several keys ready at once.
            (_, 12) if busy.len() < 2 => {
                log.push("SWAPDB 0 1".to_owned());
                for side in [&mut own, &mut real] {
                    side.writers[0].call(&["SWAPDB", "0", "1"]);
                }
            }
            _ => {
                for words in generator.next_write() {
                    log.push(text(&words));
                    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                    let [own, real] = [&mut own, &mut real]
                        .map(|side| normalize(side.writers[0].command(&words)));
                    assert_eq!(own, real, "{}", log.join("\n"));
                }
            }
        }
        let expected = real.served(&busy, None);
        let served = own.served(&busy, Some(&expected));
        assert_eq!(served, expected, "clients with a reply:\n{}", log.join("\n"));
        for client in &served {
            let [own, real] = [&mut own, &mut real]
                .map(|side| normalize(side.clients[*client].reply().expect("a reply")));
            assert_eq!(own, real, "to client {client}:\n{}", log.join("\n"));
        }
        busy.retain(|client| !served.contains(client));
    }
}
