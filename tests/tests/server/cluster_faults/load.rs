//! Clients of a cluster with several groups. They follow `MOVED` and `ASK`, and check each reply
//! against earlier acknowledgements.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use eagle_resp::RespValue;
use eagle_tests::cluster::{CLUSTER_TIMEOUT, text};

use crate::faults::{
    FaultRun,
    config::{DrawnConfig, LimitEffect},
    network::Connection,
};

/// The hash tags of all keys.
pub(super) const TAGS: [&str; 2] = ["{b}", "{a}"];
/// Keys that a client keeps changing.
const KEYS: usize = 40;
/// Requests on a key that a failure shows.
const HISTORY_LINES: usize = 25;
/// The short TTL that clients later extend, in milliseconds.
const SHORT_MS: u64 = 700;
/// Errors after which a command has certainly not run.
const REJECTIONS: [&str; 4] = ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "READONLY"];

/// The expected state of a key.
#[derive(Clone, Debug)]
enum ExpectedValue {
    Absent,
    Value(String),
    /// The value, at least until this time.
    Expiring(String, Instant),
}

/// A client with keys of its own.
pub(super) struct CheckingClient<'n> {
    nodes: &'n [SocketAddr],
    config: &'n DrawnConfig,
    name: usize,
    rng: fastrand::Rng,
    connections: BTreeMap<SocketAddr, Connection>,
    /// The node that replied last.
    last: SocketAddr,
    keys: Vec<(String, ExpectedValue)>,
    /// For each tag, the numbers that were appended to its list.
    appended: [Vec<String>; TAGS.len()],
    pub(super) acknowledged: usize,
    /// Each request, with its node, its reply, and the time of day as in the nodes' logs.
    history: Vec<String>,
}

impl<'n> CheckingClient<'n> {
    pub(super) fn new(nodes: &'n [SocketAddr], name: usize, run: &'n FaultRun) -> Self {
        let key = |at: usize| (format!("{}{name}:first{at}", TAGS[at % 2]), ExpectedValue::Absent);
        Self {
            nodes,
            config: &run.config,
            name,
            rng: fastrand::Rng::with_seed(run.seed + name as u64),
            connections: BTreeMap::new(),
            last: nodes[0],
            keys: (0..KEYS).map(key).collect(),
            appended: Default::default(),
            acknowledged: 0,
            history: Vec::new(),
        }
    }

    /// Sends a command, retrying briefly while it is rejected. `None` means that it may or may not
    /// have run, or may still run.
    fn request(&mut self, args: &[&str]) -> Option<RespValue> {
        let (mut node, mut is_asking) = (self.last, false);
        for _ in 0..20 {
            self.last = self.nodes[self.rng.usize(..self.nodes.len())];
            let known = self.connections.remove(&node);
            let timeout = Duration::from_secs(2);
            if let Some(mut connection) = known.or_else(|| Connection::open(node, timeout)) {
                if is_asking {
                    connection.request(&["ASKING"])?;
                }
                let reply = connection.request(args);
                self.record(node, args, reply.as_ref());
                let reply = reply?;
                self.connections.insert(node, connection);
                if !matches!(reply, RespValue::Error(_)) {
                    self.last = node;
                    return Some(reply);
                }
                let line = text(&reply);
                match line.split(' ').collect::<Vec<_>>()[..] {
                    [code @ ("MOVED" | "ASK"), _, target] => {
                        (node, is_asking) = (target.parse().ok()?, code == "ASK");
                        continue;
                    }
                    [code, ..] if REJECTIONS.contains(&code) => {}
                    _ => return None,
                }
            }
            (node, is_asking) = (self.last, false);
            thread::sleep(Duration::from_millis(10));
        }
        None
    }

    fn record(&mut self, node: SocketAddr, args: &[&str], reply: Option<&RespValue>) {
        let ms = UNIX_EPOCH.elapsed().expect("after 1970").as_millis();
        let time = format!("{:02}:{:02}.{:03}", ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
        let reply = reply.map_or_else(|| "no reply".to_owned(), text);
        self.history.push(format!("{time} {node} {} -> {reply:.60}", args.join(" ")));
    }

    /// The last requests on a key.
    fn history_of(&self, key: &str) -> String {
        let key = format!(" {key} ");
        let lines = self.history.iter().filter(|line| line.contains(&key));
        let lines: Vec<&str> = lines.map(String::as_str).collect();
        lines[lines.len().saturating_sub(HISTORY_LINES)..].join("\n")
    }

    /// Reads and checks a key. Returns false if no node replies.
    fn check_key(&mut self, at: usize) -> bool {
        let (key, expected) = self.keys[at].clone();
        let Some(reply) = self.request(&["GET", &key]) else { return false };
        let is_right = match &expected {
            ExpectedValue::Absent => reply == RespValue::Null,
            ExpectedValue::Expiring(_, deadline) if reply == RespValue::Null => {
                Instant::now() >= *deadline
            }
            ExpectedValue::Value(value) | ExpectedValue::Expiring(value, _) => {
                text(&reply) == *value
            }
        };
        assert!(is_right, "{key} is {}, not {expected:?}\n{}", text(&reply), self.history_of(&key));
        true
    }

    /// Sets or deletes a key, or extends its time to live.
    fn change_key(&mut self, at: usize, number: &str) {
        let (key, expected) = self.keys[at].clone();
        let (short, set) = (SHORT_MS.to_string(), ExpectedValue::Value(number.to_owned()));
        // Servers round their clocks, and may evict a key with a TTL at any time.
        let evicts = self.config.effect == LimitEffect::Eviction;
        let lifetime_ms = if evicts { 0 } else { SHORT_MS - 20 };
        let deadline = Instant::now() + Duration::from_millis(lifetime_ms);
        let next = match (expected, self.rng.u8(..3)) {
            (ExpectedValue::Expiring(value, deadline), _) => {
                let extend: &[&str] =
                    if evicts { &["PERSIST", &key] } else { &["PEXPIRE", &key, "36000000"] };
                self.request(extend).map(|reply| match reply {
                    RespValue::Integer(1) => ExpectedValue::Value(value),
                    _ if Instant::now() >= deadline => ExpectedValue::Absent,
                    _ => panic!("{key} is gone before its time\n{}", self.history_of(&key)),
                })
            }
            (_, 0) => self.request(&["SET", &key, number]).map(|_| set),
            (_, 1) => {
                self.request(&[self.config.name_of("DEL"), &key]).map(|_| ExpectedValue::Absent)
            }
            _ => self
                .request(&["SET", &key, number, "PX", &short])
                .map(|_| ExpectedValue::Expiring(number.to_owned(), deadline)),
        };
        self.acknowledged += usize::from(next.is_some());
        // The old key's state is unknown now, so switch to a new key.
        let other = || (format!("{}{}:{number}", TAGS[at % 2], self.name), ExpectedValue::Absent);
        self.keys[at] = next.map_or_else(other, |next| (key, next));
    }

    fn list(&self, tag: usize) -> String {
        format!("{}{}:list", TAGS[tag], self.name)
    }

    /// Writes and reads until stopped.
    pub(super) fn run(&mut self, stop: &AtomicBool) {
        for number in (0_u64..).take_while(|_| !stop.load(Ordering::Acquire)) {
            let (number, at) = (number.to_string(), self.rng.usize(..KEYS));
            if !self.check_key(at) {
                continue;
            }
            self.change_key(at, &number);
            let (tag, list) = (at % 2, self.list(at % 2));
            if let Some(RespValue::Integer(len)) = self.request(&["RPUSH", &list, &number]) {
                self.appended[tag].push(number);
                self.acknowledged += 1;
                assert!(len >= self.appended[tag].len() as i64, "{list} has only {len} items");
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Checks all keys, once the cluster has healed.
    pub(super) fn check_all(&mut self) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        for at in 0..KEYS {
            while !self.check_key(at) {
                assert!(Instant::now() < deadline, "no node serves {}", self.keys[at].0);
            }
        }
        for tag in 0..TAGS.len() {
            let list = self.list(tag);
            let items = loop {
                if let Some(RespValue::Array(items)) = self.request(&["LRANGE", &list, "0", "-1"]) {
                    break items;
                }
                assert!(Instant::now() < deadline, "no node serves {list}");
            };
            // Unacknowledged writes may appear anywhere between the others.
            let mut items: Vec<String> = items.iter().map(text).collect();
            let mut left = items.iter();
            let lost = self.appended[tag].iter().find(|number| !left.any(|item| item == *number));
            assert_eq!(lost, None, "{list} has lost an item");
            items.sort();
            assert!(items.windows(2).all(|pair| pair[0] != pair[1]), "{list} has an item twice");
        }
    }
}
