//! Linearizability tests. Clients run random commands, transactions and scripts on shared keys or
//! on the whole keyspace. Each history must have a serial order that explains all replies, even if
//! the node crashes during it.
//!
//! `EAGLE_SEED=n` repeats the history that a failure printed.

use std::collections::HashSet;

use eagle_node::{
    config::{Config, SyncMode},
    origin::ConnId,
};
use eagle_resp::Value;
use eagle_tests::{
    seeds,
    sim::{Plan, Sim},
    wire::encode,
};
use fastrand::Rng;

const KEYS: usize = 6;
const CLIENTS: usize = 4;
/// Operations per history. The search needs one bit for each, and one for the final read after each
/// start.
const OPERATIONS: usize = 48;
/// The maximum number of turns per history.
const TURNS_MAX: u64 = 1_000_000;

/// Calls the commands in `ARGV`, each of which is preceded by its length.
const SCRIPT: &str = "local replies, at = {}, 1 while at <= #ARGV do local last = at + ARGV[at] \
                      replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last)) at = last + \
                      1 end return replies";

/// Commands with key arguments.
const NAMES: [&str; 12] = [
    "MSET", "MSET", "MGET", "MGET", "DEL", "EXISTS", "SET", "GET", "INCR", "MSETNX", "RENAME",
    "COPY",
];

/// The values of the keys, in the clients' database and in a second one.
type State = [[Option<u32>; KEYS]; 2];
type Words = Vec<String>;

/// An atomic operation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Operation {
    Single(Words),
    Transaction(Vec<Words>),
    Script(Vec<Words>),
}

/// An operation of a history.
#[derive(Debug)]
struct Invocation {
    operation: Operation,
    sent: u64,
    /// When its reply arrived, or the node crashed.
    ended: u64,
    /// `None` if the node crashed first, in which case the operation executed completely or not at
    /// all.
    reply: Option<Value>,
}

fn words(words: &[&str]) -> Words {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("key:{number}")).collect()
}

/// A command that reads all keys.
fn look() -> Words {
    ["MGET".to_owned()].into_iter().chain(keys()).collect()
}

/// A whole-keyspace command. Destructive ones are rare, because they leave little to observe.
fn on_all_keys(rng: &mut Rng) -> Words {
    match rng.u8(..12) {
        0 => words(&["FLUSHALL"]),
        1 => words(&["FLUSHDB"]),
        2 | 3 => words(&["SWAPDB", "0", "1"]),
        4 | 5 => words(&["KEYS", "*"]),
        6 | 7 => words(&["SCAN", "0", "COUNT", "100"]),
        8 | 9 => words(&["DBSIZE"]),
        _ => words(&["RANDOMKEY"]),
    }
}

fn any_command(rng: &mut Rng) -> Words {
    if rng.u8(..5) == 0 { on_all_keys(rng) } else { on_some_keys(rng) }
}

fn on_some_keys(rng: &mut Rng) -> Words {
    let mut keys = keys();
    rng.shuffle(&mut keys);
    let name = NAMES[rng.usize(..NAMES.len())];
    keys.truncate(match name {
        "SET" | "GET" | "INCR" => 1,
        "RENAME" | "COPY" => 2,
        _ => rng.usize(1..5),
    });
    let mut words = vec![name.to_owned()];
    for key in keys {
        words.push(key);
        if matches!(name, "MSET" | "MSETNX" | "SET") {
            words.push(rng.u32(..1000).to_string());
        }
    }
    if name == "COPY" {
        words.push("REPLACE".to_owned());
    }
    words
}

impl Operation {
    /// A random operation. Unless `scripts_use_all` is set, scripts access only declared keys.
    fn any(rng: &mut Rng, scripts_use_all: bool) -> Self {
        let form = rng.u8(..4);
        if form < 2 {
            return Self::Single(any_command(rng));
        }
        let any = if form == 2 || scripts_use_all { any_command } else { on_some_keys };
        let commands = (0..rng.usize(2..5)).map(|_| any(rng)).collect();
        if form == 2 { Self::Transaction(commands) } else { Self::Script(commands) }
    }

    /// The requests to send. The reply to the last one is the result.
    fn requests(&self) -> Vec<Words> {
        match self {
            Self::Single(command) => vec![command.clone()],
            Self::Transaction(commands) => {
                let ends = [words(&["MULTI"]), words(&["EXEC"])];
                [&ends[..1], commands, &ends[1..]].concat()
            }
            Self::Script(commands) => {
                let all_keys = KEYS.to_string();
                let begin = words(&["EVAL", SCRIPT, &all_keys]).into_iter().chain(keys());
                let counted = commands.iter().flat_map(|command| {
                    [command.len().to_string()].into_iter().chain(command.clone())
                });
                vec![begin.chain(counted).collect()]
            }
        }
    }

    /// The number of replies to its requests.
    fn replies(&self) -> usize {
        match self {
            Self::Single(_) | Self::Script(_) => 1,
            Self::Transaction(commands) => commands.len() + 2,
        }
    }

    /// Executes the operation serially and returns its reply. For a nondeterministic command, that
    /// is the observed reply if it is valid.
    fn happen(&self, state: &mut State, told: Option<&Value>) -> Value {
        match self {
            Self::Single(command) => execute(state, command, told),
            Self::Transaction(commands) | Self::Script(commands) => {
                let told = |at: usize| match told {
                    Some(Value::Array(all)) => all.get(at),
                    _ => None,
                };
                let each = commands.iter().enumerate();
                Value::Array(each.map(|(at, words)| execute(state, words, told(at))).collect())
            }
        }
    }
}

/// Sorts lists of keys.
fn sorted(reply: Value) -> Value {
    let Value::Array(mut all) = reply else { return reply };
    let is_key = |value: &Value| matches!(value, Value::Bulk(text) if text.starts_with(b"key:"));
    if all.iter().all(is_key) {
        all.sort_by_key(|key| format!("{key:?}"));
        return Value::Array(all);
    }
    Value::Array(all.into_iter().map(sorted).collect())
}

fn execute(all: &mut State, words: &[String], told: Option<&Value>) -> Value {
    let name = |place: usize| Value::Bulk(format!("key:{place}").into_bytes());
    let there: Vec<Value> = (0..KEYS).filter(|key| all[0][*key].is_some()).map(name).collect();
    let ok = || Value::Simple(b"OK".to_vec());
    match &*words[0] {
        "FLUSHALL" => {
            *all = State::default();
            ok()
        }
        "FLUSHDB" => {
            all[0] = [None; KEYS];
            ok()
        }
        "SWAPDB" => {
            all.swap(0, 1);
            ok()
        }
        "KEYS" => Value::Array(there),
        "SCAN" => Value::Array(vec![Value::Bulk(b"0".to_vec()), Value::Array(there)]),
        "DBSIZE" => Value::Integer(there.len() as i64),
        "RANDOMKEY" => {
            let is_there = told.filter(|told| there.contains(told)).cloned();
            is_there.or_else(|| there.into_iter().next()).unwrap_or(Value::Null)
        }
        _ => execute_on_keys(&mut all[0], words),
    }
}

fn execute_on_keys(state: &mut [Option<u32>; KEYS], words: &[String]) -> Value {
    let place = |key: &String| key["key:".len()..].parse::<usize>().expect("a number");
    let show = |value: Option<u32>| {
        value.map_or(Value::Null, |value| Value::Bulk(value.to_string().into_bytes()))
    };
    let ok = || Value::Simple(b"OK".to_vec());
    let (name, rest) = words.split_first().expect("a name");
    let set = |state: &mut [Option<u32>; KEYS]| {
        let pairs = rest.chunks(2);
        pairs.for_each(|pair| state[place(&pair[0])] = Some(pair[1].parse().expect("a number")));
    };
    match &**name {
        "MSET" | "SET" => {
            set(state);
            ok()
        }
        "MSETNX" => {
            let is_free = rest.iter().step_by(2).all(|key| state[place(key)].is_none());
            if is_free {
                set(state);
            }
            Value::Integer(is_free.into())
        }
        "MGET" => Value::Array(rest.iter().map(|key| show(state[place(key)])).collect()),
        "GET" => show(state[place(&rest[0])]),
        "INCR" => {
            let value = state[place(&rest[0])].unwrap_or_default() + 1;
            state[place(&rest[0])] = Some(value);
            Value::Integer(value.into())
        }
        "RENAME" => match state[place(&rest[0])].take() {
            None => Value::Error(b"ERR no such key".to_vec()),
            value => {
                state[place(&rest[1])] = value;
                ok()
            }
        },
        "COPY" => {
            let value = state[place(&rest[0])];
            if value.is_some() {
                state[place(&rest[1])] = value;
            }
            Value::Integer(value.is_some().into())
        }
        "DEL" => Value::Integer(
            rest.iter().filter(|key| state[place(key)].take().is_some()).count() as i64,
        ),
        "EXISTS" => {
            Value::Integer(rest.iter().filter(|key| state[place(key)].is_some()).count() as i64)
        }
        other => panic!("{other} has no model"),
    }
}

/// Whether some order of the operations explains all replies, with each operation preceding all
/// that were sent after it completed. From Wing and Gong, 1993.
fn has_order(history: &[Invocation]) -> bool {
    let mut seen: HashSet<(u64, State)> = HashSet::new();
    let mut left = vec![(0_u64, State::default())];
    while let Some((done, state)) = left.pop() {
        let is_done = |at: usize| done >> at & 1 == 1;
        let open = || history.iter().enumerate().filter(|(at, _)| !is_done(*at));
        let answered = open().filter(|(_, invocation)| invocation.reply.is_some());
        // An operation without a reply need not have executed.
        let Some(first_end) = answered.map(|(_, invocation)| invocation.ended).min() else {
            return true;
        };
        if !seen.insert((done, state)) {
            continue;
        }
        let sent = history.iter().enumerate().filter(|(at, _)| is_done(*at));
        let last_sent = sent.map(|(_, invocation)| invocation.sent).max().unwrap_or_default();
        for (at, invocation) in open()
            .filter(|(_, invocation)| invocation.sent <= first_end && last_sent <= invocation.ended)
        {
            let mut state = state;
            let reply = invocation.operation.happen(&mut state, invocation.reply.as_ref());
            if invocation.reply.as_ref().is_none_or(|told| *told == reply) {
                left.push((done | 1 << at, state));
            }
        }
    }
    false
}

/// Whether the node of this seed has pools and crashes mid-history. Such a history takes as long as
/// several others.
fn crashes(seed: u64) -> bool {
    seed.is_multiple_of(6)
}

/// A node with clients that each send one operation at a time.
struct Recorder {
    sim: Sim,
    config: Config,
    rng: Rng,
    /// The number of completed operations after which the node crashes, if it does.
    crash: Option<usize>,
    /// The turns elapsed before the node's last start.
    before: u64,
    clients: Vec<(usize, ConnId)>,
    under_way: Vec<Option<(u64, Operation)>>,
    history: Vec<Invocation>,
}

impl Recorder {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x415);
        let config = Config {
            sync: Some([SyncMode::EverySec, SyncMode::Always][rng.usize(..2)]),
            // Scripts lock either their declared keys or all keys.
            script_undeclared_keys: rng.bool(),
            ..Config::default()
        };
        let crash = crashes(seed).then(|| rng.usize(1..OPERATIONS - CLIENTS));
        let any = Plan::any(seed);
        let cores = if rng.u8(..4) == 0 { 1 } else { any.cores };
        let plan = Plan { cores, commits: crash.is_some(), ..any };
        let sim = if rng.bool() {
            Sim::with_stages(plan, config.clone())
        } else {
            Sim::with_config(plan, config.clone())
        };
        let (clients, under_way) = (Vec::new(), Vec::new());
        let history = Vec::new();
        let mut bed = Self { sim, config, rng, crash, before: 0, clients, under_way, history };
        bed.connect();
        bed
    }

    fn connect(&mut self) {
        let cores = self.sim.cores.len();
        self.clients = (0..CLIENTS).map(|client| self.sim.connect(client % cores)).collect();
        self.under_way = vec![None; CLIENTS];
    }

    fn now(&self) -> u64 {
        self.before + self.sim.turn
    }

    /// Consumes the received replies.
    fn hear(&mut self) {
        for client in 0..CLIENTS {
            let mut bytes = &self.sim.connection(self.clients[client]).received[..];
            let Some((_, operation)) =
                self.under_way[client].as_ref().filter(|_| !bytes.is_empty())
            else {
                continue;
            };
            let mut replies = Vec::new();
            while let Some((reply, len)) = Value::parse(bytes).expect("well-formed") {
                replies.push(reply);
                bytes = &bytes[len..];
            }
            if replies.len() == operation.replies() {
                self.sim.forget_received(self.clients[client]);
                self.end(client, replies.pop().map(sorted));
            }
        }
    }

    fn end(&mut self, client: usize, reply: Option<Value>) {
        if let Some((sent, operation)) = self.under_way[client].take() {
            self.history.push(Invocation { operation, sent, ended: self.now(), reply });
        }
    }

    fn send(&mut self, client: usize, operation: Operation) {
        for request in operation.requests() {
            let words: Vec<&[u8]> = request.iter().map(String::as_bytes).collect();
            self.sim.send(self.clients[client], &encode(&words));
        }
        self.under_way[client] = Some((self.now(), operation));
    }

    /// Crashes and restarts the node. Power is cut only under sync always, where no acknowledged
    /// write may be lost.
    fn crash(&mut self) {
        (0..CLIENTS).for_each(|client| self.end(client, None));
        self.before = self.now() + 1;
        let is_killed = self.config.sync != Some(SyncMode::Always) || self.rng.bool();
        self.sim.restart(&self.config, is_killed, &mut self.rng).expect("the pools open");
        self.connect();
        for client in &self.clients {
            // A core learns in its next turn that the others have finished loading.
            while matches!(self.sim.ask(*client, &["EXISTS", "key:0"]), Value::Error(_)) {}
            self.sim.forget_received(*client);
        }
        self.look();
    }

    /// Reads all keys while the other clients are idle.
    fn look(&mut self) {
        self.send(0, Operation::Single(look()));
        while self.under_way[0].is_some() {
            self.sim.step();
            self.hear();
        }
    }
}

/// Records a history of concurrent clients.
fn history(seed: u64) -> Vec<Invocation> {
    let mut bed = Recorder::new(seed);
    let mut begun = 0;
    loop {
        bed.hear();
        if bed.crash.is_some_and(|ended| ended <= bed.history.len()) && bed.rng.u8(..30) == 0 {
            bed.crash = None;
            bed.crash();
        }
        for client in 0..CLIENTS {
            if bed.under_way[client].is_none() && begun < OPERATIONS {
                let operation = Operation::any(&mut bed.rng, bed.config.script_undeclared_keys);
                bed.send(client, operation);
                begun += 1;
            }
        }
        if bed.under_way.iter().all(Option::is_none) {
            bed.look();
            return bed.history;
        }
        bed.sim.step();
        assert!(bed.sim.turn < TURNS_MAX, "EAGLE_SEED={seed}: all operations get a reply");
    }
}

#[test]
fn operations_have_an_order_that_explains_all_replies() {
    // 48 histories (480 with EAGLE_LONG=1) of 48 operations by 4 clients over 6 keys on 1 to 4
    // shards. An operation is a command, or an EXEC or script of 2 to 4 commands, including
    // flushes, SWAPDB, KEYS, SCAN, DBSIZE and RANDOMKEY. Messages, writes and syncs are delayed. In
    // every sixth history the node has pools and is killed or, under sync always, loses power. All
    // acknowledged operations must survive, and those in flight must be atomic.
    let (mut cut_off, mut histories) = (0, 0);
    for seed in seeds(0..48) {
        histories += 1;
        let history = history(seed);
        assert!(has_order(&history), "EAGLE_SEED={seed}: no order explains {history:#?}");
        cut_off += history.iter().filter(|invocation| invocation.reply.is_none()).count();
    }
    let is_repeated = std::env::var_os("EAGLE_SEED").is_some();
    assert!(is_repeated || cut_off > histories / 5, "crashes interrupted {cut_off} operations");
}

#[test]
fn a_history_without_an_order_is_found() {
    // Invalid histories of two or three operations, each next to a valid one.
    let invocation = |sent, ended, operation, reply| Invocation { operation, sent, ended, reply };
    let single = |text: &[&str]| Operation::Single(words(text));
    let number = |value: &str| Value::Bulk(value.as_bytes().to_vec());
    let set = || single(&["MSET", "key:0", "1", "key:1", "1"]);
    let ok = || Some(Value::Simple(b"OK".to_vec()));
    let seen = |values: [Value; 2], sent| {
        let reply = Some(Value::Array(values.into()));
        invocation(sent, sent + 10, single(&["MGET", "key:0", "key:1"]), reply)
    };
    let whole = || [number("1"), number("1")];
    let part = || [number("1"), Value::Null];
    let nothing = || [Value::Null, Value::Null];

    // A read during an MSET sees all of it or nothing.
    assert!(has_order(&[invocation(1, 11, set(), ok()), seen(whole(), 2)]));
    assert!(has_order(&[invocation(1, 11, set(), ok()), seen(nothing(), 2)]));
    assert!(!has_order(&[invocation(1, 11, set(), ok()), seen(part(), 2)]));
    // Acknowledged writes survive a crash, interrupted ones may, and nothing reappears later.
    assert!(!has_order(&[invocation(1, 11, set(), ok()), seen(nothing(), 20)]));
    assert!(has_order(&[invocation(1, 11, set(), None), seen(nothing(), 20)]));
    assert!(has_order(&[invocation(1, 11, set(), None), seen(whole(), 20)]));
    assert!(!has_order(&[invocation(1, 11, set(), None), seen(part(), 20)]));
    assert!(!has_order(&[invocation(1, 11, set(), None), seen(nothing(), 20), seen(whole(), 40)]));
    // Of two concurrent increments, one comes first.
    let count = |reply: i64| {
        let commands = vec![words(&["INCR", "key:0"]), words(&["GET", "key:0"])];
        let reply = Value::Array(vec![Value::Integer(reply), number(&reply.to_string())]);
        invocation(1, 11, Operation::Transaction(commands), Some(reply))
    };
    assert!(has_order(&[count(1), count(2)]));
    assert!(!has_order(&[count(1), count(1)]));
}
