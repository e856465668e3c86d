//! Linearizability tests. Clients run random commands, transactions and scripts on shared keys or
//! on the whole keyspace. Each history must have a serial order that explains all replies, even if
//! the node crashes during it. That order includes the order of each connection ([`pipelines`]).
//!
//! `EAGLE_SEED=n` repeats the history that a failure printed.

mod lagging_replica;
mod pipelines;
mod recorder;
mod replica;

use std::collections::HashSet;

use eagle_node::config::{Config, SyncMode};
use eagle_resp::RespValue;
use eagle_tests::{
    seeds,
    sim::{SimNode, SimParams, with_cold_records},
};
use fastrand::Rng;

use self::recorder::HistoryRecorder;

const KEYS: usize = 6;
const CLIENTS: usize = 4;
/// Operations per history.
const OPERATIONS: usize = 48;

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
type KeyspaceState = [[Option<u32>; KEYS]; 2];
type TextCommand = Vec<String>;
/// Entries of a history, with one bit for each.
type EntrySet = u128;

/// An atomic operation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AtomicOp {
    Single(TextCommand),
    Transaction(Vec<TextCommand>),
    Script(Vec<TextCommand>),
    /// A script whose text shows that it uses only its declared keys, so that it can be shipped. It
    /// ends with a loop of this many iterations, in which it may yield.
    DeclaredScript(Vec<TextCommand>, u32),
}

/// An operation of a history.
#[derive(Debug)]
struct HistoryEntry {
    operation: AtomicOp,
    /// The entries of its pipeline that must take effect before it.
    after: EntrySet,
    sent: u64,
    /// When its reply arrived, or the node crashed.
    ended: u64,
    /// `None` if the node crashed first, in which case the operation executed completely or not at
    /// all.
    reply: Option<RespValue>,
}

fn to_line(to_line: &[&str]) -> TextCommand {
    to_line.iter().map(|word| (*word).to_owned()).collect()
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("key:{number}")).collect()
}

/// A command that reads all keys.
fn read_all_command() -> TextCommand {
    ["MGET".to_owned()].into_iter().chain(keys()).collect()
}

/// A whole-keyspace command. Destructive ones are rare, because they leave little to observe.
fn keyspace_command(rng: &mut Rng) -> TextCommand {
    match rng.u8(..12) {
        0 => to_line(&["FLUSHALL"]),
        1 => to_line(&["FLUSHDB"]),
        2 | 3 => to_line(&["SWAPDB", "0", "1"]),
        4 | 5 => to_line(&["KEYS", "*"]),
        6 | 7 => to_line(&["SCAN", "0", "COUNT", "100"]),
        8 | 9 => to_line(&["DBSIZE"]),
        _ => to_line(&["RANDOMKEY"]),
    }
}

fn random_command(rng: &mut Rng) -> TextCommand {
    if rng.u8(..5) == 0 { keyspace_command(rng) } else { keyed_command(rng) }
}

fn keyed_command(rng: &mut Rng) -> TextCommand {
    let mut keys = keys();
    rng.shuffle(&mut keys);
    let name = NAMES[rng.usize(..NAMES.len())];
    keys.truncate(match name {
        "SET" | "GET" | "INCR" => 1,
        "RENAME" | "COPY" => 2,
        _ => rng.usize(1..5),
    });
    command_on(name, keys, rng)
}

/// A command on these keys. Its values are large, so that each identifies its command.
fn command_on(name: &str, keys: impl IntoIterator<Item = String>, rng: &mut Rng) -> TextCommand {
    let mut line = vec![name.to_owned()];
    for key in keys {
        line.push(key);
        if matches!(name, "MSET" | "MSETNX" | "SET") {
            line.push(rng.u32(1000..1 << 31).to_string());
        }
    }
    if name == "COPY" {
        line.push("REPLACE".to_owned());
    }
    line
}

impl AtomicOp {
    /// A random operation. Unless `scripts_use_all` is set, scripts access only declared keys.
    fn random(rng: &mut Rng, scripts_use_all: bool) -> Self {
        let form = rng.u8(..4);
        if form < 2 {
            return Self::Single(random_command(rng));
        }
        let any = if form == 2 || scripts_use_all { random_command } else { keyed_command };
        let commands = (0..rng.usize(2..5)).map(|_| any(rng)).collect();
        if form == 2 { Self::Transaction(commands) } else { Self::Script(commands) }
    }

    /// The requests to send. The reply to the last one is the result.
    fn requests(&self) -> Vec<TextCommand> {
        match self {
            Self::Single(command) => vec![command.clone()],
            Self::Transaction(commands) => {
                let ends = [to_line(&["MULTI"]), to_line(&["EXEC"])];
                [&ends[..1], commands, &ends[1..]].concat()
            }
            Self::Script(commands) => {
                let all_keys = KEYS.to_string();
                let begin = to_line(&["EVAL", SCRIPT, &all_keys]).into_iter().chain(keys());
                let counted = commands.iter().flat_map(|command| {
                    [command.len().to_string()].into_iter().chain(command.clone())
                });
                vec![begin.chain(counted).collect()]
            }
            Self::DeclaredScript(commands, loops) => vec![declared_script(commands, *loops)],
        }
    }

    fn commands(&self) -> &[TextCommand] {
        match self {
            Self::Single(command) => std::slice::from_ref(command),
            Self::Transaction(all) | Self::Script(all) | Self::DeclaredScript(all, _) => all,
        }
    }

    fn only_reads_keys(&self) -> bool {
        self.commands().iter().all(|line| matches!(&*line[0], "GET" | "MGET" | "EXISTS"))
    }

    /// The number of replies to its requests.
    fn reply_count(&self) -> usize {
        match self {
            Self::Single(_) | Self::Script(_) | Self::DeclaredScript(..) => 1,
            Self::Transaction(commands) => commands.len() + 2,
        }
    }

    /// Executes the operation serially and returns its reply. For a nondeterministic command, that
    /// is the observed reply if it is valid.
    fn apply(&self, state: &mut KeyspaceState, observed: Option<&RespValue>) -> RespValue {
        match self {
            Self::Single(command) => execute(state, command, observed),
            _ => {
                let observed = |at: usize| match observed {
                    Some(RespValue::Array(all)) => all.get(at),
                    _ => None,
                };
                let each = self.commands().iter().enumerate();
                RespValue::Array(
                    each.map(|(at, line)| execute(state, line, observed(at))).collect(),
                )
            }
        }
    }
}

fn declared_script(commands: &[TextCommand], loops: u32) -> TextCommand {
    let mut keys = Vec::new();
    let mut argument = |word: &String| {
        if !word.starts_with("key:") {
            return format!("'{word}'");
        }
        keys.push(word.clone());
        format!("KEYS[{}]", keys.len())
    };
    let call = |line: &TextCommand| {
        format!("redis.pcall({})", line.iter().map(&mut argument).collect::<Vec<_>>().join(", "))
    };
    let calls = commands.iter().map(call).collect::<Vec<_>>().join(", ");
    let source = format!("local replies = {{{calls}}} for i = 1, {loops} do end return replies");
    [to_line(&["EVAL", &source, &keys.len().to_string()]), keys].concat()
}

/// Sorts lists of keys.
fn sorted(reply: RespValue) -> RespValue {
    let RespValue::Array(mut all) = reply else { return reply };
    let is_key =
        |value: &RespValue| matches!(value, RespValue::Bulk(text) if text.starts_with(b"key:"));
    if all.iter().all(is_key) {
        all.sort_by_key(|key| format!("{key:?}"));
        return RespValue::Array(all);
    }
    RespValue::Array(all.into_iter().map(sorted).collect())
}

fn execute(all: &mut KeyspaceState, line: &[String], observed: Option<&RespValue>) -> RespValue {
    if line.get(1).is_some_and(|first| first.starts_with("key:")) {
        return execute_on_keys(&mut all[0], line);
    }
    let name = |index: usize| RespValue::Bulk(format!("key:{index}").into_bytes());
    let existing: Vec<RespValue> =
        (0..KEYS).filter(|key| all[0][*key].is_some()).map(name).collect();
    let ok = || RespValue::Simple(b"OK".to_vec());
    match &*line[0] {
        "FLUSHALL" => {
            *all = KeyspaceState::default();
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
        "KEYS" => RespValue::Array(existing),
        "SCAN" => {
            RespValue::Array(vec![RespValue::Bulk(b"0".to_vec()), RespValue::Array(existing)])
        }
        "DBSIZE" => RespValue::Integer(existing.len() as i64),
        "RANDOMKEY" => {
            let if_existing = observed.filter(|observed| existing.contains(observed)).cloned();
            if_existing.or_else(|| existing.into_iter().next()).unwrap_or(RespValue::Null)
        }
        other => panic!("{other} has no model"),
    }
}

fn execute_on_keys(state: &mut [Option<u32>; KEYS], line: &[String]) -> RespValue {
    let index = |key: &String| key["key:".len()..].parse::<usize>().expect("a number");
    let show = |value: Option<u32>| {
        value.map_or(RespValue::Null, |value| RespValue::Bulk(value.to_string().into_bytes()))
    };
    let ok = || RespValue::Simple(b"OK".to_vec());
    let (name, rest) = line.split_first().expect("a name");
    let set = |state: &mut [Option<u32>; KEYS]| {
        let pairs = rest.chunks(2);
        pairs.for_each(|pair| state[index(&pair[0])] = Some(pair[1].parse().expect("a number")));
    };
    match &**name {
        "MSET" | "SET" => {
            set(state);
            ok()
        }
        "MSETNX" => {
            let is_free = rest.iter().step_by(2).all(|key| state[index(key)].is_none());
            if is_free {
                set(state);
            }
            RespValue::Integer(is_free.into())
        }
        "MGET" => RespValue::Array(rest.iter().map(|key| show(state[index(key)])).collect()),
        "GET" => show(state[index(&rest[0])]),
        "INCR" => {
            let value = state[index(&rest[0])].unwrap_or_default() + 1;
            state[index(&rest[0])] = Some(value);
            RespValue::Integer(value.into())
        }
        "RENAME" => match state[index(&rest[0])].take() {
            None => RespValue::Error(b"ERR no such key".to_vec()),
            value => {
                state[index(&rest[1])] = value;
                ok()
            }
        },
        "COPY" => {
            let value = state[index(&rest[0])];
            if value.is_some() {
                state[index(&rest[1])] = value;
            }
            RespValue::Integer(value.is_some().into())
        }
        "DEL" => RespValue::Integer(
            rest.iter().filter(|key| state[index(key)].take().is_some()).count() as i64,
        ),
        "EXISTS" => {
            RespValue::Integer(rest.iter().filter(|key| state[index(key)].is_some()).count() as i64)
        }
        other => panic!("{other} has no model"),
    }
}

/// Whether some order of the operations explains all replies, with each operation preceding all
/// that were sent after it completed, and following those that it is `after`. So a crash may keep
/// only a prefix of a pipeline. From Wing and Gong, 1993.
fn is_linearizable(history: &[HistoryEntry]) -> bool {
    let mut seen: HashSet<(EntrySet, KeyspaceState)> = HashSet::new();
    let mut stack = vec![(0, KeyspaceState::default())];
    while let Some((done, state)) = stack.pop() {
        if !seen.insert((done, state)) {
            continue;
        }
        let Some(candidates) = next_entries(history, done) else { return true };
        let choices_from = stack.len();
        for &(at, entry) in candidates.iter().rev() {
            let mut state = state;
            let reply = entry.operation.apply(&mut state, entry.reply.as_ref());
            if entry.reply.as_ref().is_some_and(|observed| *observed != reply) {
                continue;
            }
            stack.push((done | 1 << at, state));
            // A read that fits here, and rules out no other entry, need not be tried later.
            let is_concurrent = || candidates.iter().all(|(_, other)| entry.sent <= other.ended);
            if entry.operation.only_reads_keys() && is_concurrent() {
                stack.drain(choices_from..stack.len() - 1);
                break;
            }
        }
    }
    false
}

/// The entries that may follow those that are `done`. `None` if no others have a reply, so that
/// they need not have executed. The history is in the order of sending.
fn next_entries(history: &[HistoryEntry], done: EntrySet) -> Option<Vec<(usize, &HistoryEntry)>> {
    let last_sent = done.checked_ilog2().map_or(0, |last| history[last as usize].sent);
    let (mut entries, mut first_end) = (Vec::new(), u64::MAX);
    for (at, entry) in history.iter().enumerate().skip(done.trailing_ones() as usize) {
        if entry.sent > first_end {
            break;
        }
        if done >> at & 1 == 0 && entry.reply.is_some() {
            first_end = first_end.min(entry.ended);
        }
        if done >> at & 1 == 0 && entry.after & !done == 0 && last_sent <= entry.ended {
            entries.push((at, entry));
        }
    }
    entries.sort_by_key(|(_, entry)| entry.ended);
    (first_end < u64::MAX).then_some(entries)
}

/// Whether the node of this seed has pools and crashes mid-history. Such a history takes as long as
/// several others.
fn crashes(seed: u64) -> bool {
    seed.is_multiple_of(6)
}

/// Records a history of concurrent clients that each send one operation at a time.
fn history(seed: u64) -> Vec<HistoryEntry> {
    let mut rng = Rng::with_seed(seed ^ 0x415);
    let config = Config {
        sync: Some([SyncMode::EverySec, SyncMode::Always][rng.usize(..2)]),
        // Scripts lock either their declared keys or all keys.
        script_undeclared_keys: rng.bool(),
        ..Config::default()
    };
    // The number of completed operations after which the node crashes.
    let mut crash = crashes(seed).then(|| rng.usize(1..OPERATIONS - CLIENTS));
    let any = SimParams::random(seed);
    let cores = if rng.u8(..4) == 0 { 1 } else { any.cores };
    let params = SimParams { cores, is_durable: crash.is_some(), ..any };
    let new_node = if rng.bool() { SimNode::with_stages } else { SimNode::with_config };
    let mut recorder = HistoryRecorder::new(new_node(params, config.clone()));
    recorder.sim.enable_moves_by_seed();
    let mut started = 0;
    loop {
        if crash.take_if(|ended| *ended <= recorder.completed() && rng.u8(..30) == 0).is_some() {
            // Power is cut only under sync always, where no acknowledged write may be lost.
            let is_killed = config.sync != Some(SyncMode::Always) || rng.bool();
            recorder.crash(&config, is_killed, &mut rng);
        }
        for client in 0..CLIENTS {
            if recorder.is_idle(client) && started < OPERATIONS {
                recorder.send(client, &[AtomicOp::random(&mut rng, config.script_undeclared_keys)]);
                started += 1;
            }
        }
        if recorder.completed() == recorder.history.len() {
            recorder.read_all();
            return recorder.history;
        }
        recorder.step();
    }
}

#[test]
fn operations_have_an_order_that_explains_all_replies() {
    // 48 histories of 48 operations by 4 clients over 6 keys on 1 to 4
    // shards. An operation is a command, or an EXEC or script of 2 to 4 commands, including
    // flushes, SWAPDB, KEYS, SCAN, DBSIZE and RANDOMKEY. Messages, writes and syncs are delayed. In
    // every sixth history the node has pools and is killed or, under sync always, loses power. All
    // acknowledged operations must survive, and those in flight must be atomic.
    let (mut interrupted, mut histories) = (0, 0);
    for seed in seeds(0..48) {
        histories += 1;
        let history = history(seed);
        assert!(is_linearizable(&history), "EAGLE_SEED={seed}: no order explains {history:#?}");
        interrupted += history.iter().filter(|invocation| invocation.reply.is_none()).count();
    }
    let is_sample = !eagle_tests::runs_all_seeds();
    assert!(
        is_sample || interrupted > histories / 5,
        "crashes interrupted {interrupted} operations"
    );
}

#[test]
fn operations_on_cold_records_have_an_order_too() {
    // The same while each command has to wait for the disk, also within a transaction or script.
    for seed in seeds(0..24) {
        let history = with_cold_records(|| history(seed));
        assert!(is_linearizable(&history), "EAGLE_SEED={seed}: no order explains {history:#?}");
    }
}

#[test]
fn a_non_linearizable_history_is_detected() {
    // Invalid histories of two or three operations, each next to a valid one.
    let invocation =
        |sent, ended, operation, reply| HistoryEntry { operation, after: 0, sent, ended, reply };
    let single = |text: &[&str]| AtomicOp::Single(to_line(text));
    let number = |value: &str| RespValue::Bulk(value.as_bytes().to_vec());
    let set = || single(&["MSET", "key:0", "1", "key:1", "1"]);
    let ok = || Some(RespValue::Simple(b"OK".to_vec()));
    let seen = |values: [RespValue; 2], sent| {
        let reply = Some(RespValue::Array(values.into()));
        invocation(sent, sent + 10, single(&["MGET", "key:0", "key:1"]), reply)
    };
    let whole = || [number("1"), number("1")];
    let part = || [number("1"), RespValue::Null];
    let nothing = || [RespValue::Null, RespValue::Null];

    // A read during an MSET sees all of it or nothing.
    assert!(is_linearizable(&[invocation(1, 11, set(), ok()), seen(whole(), 2)]));
    assert!(is_linearizable(&[invocation(1, 11, set(), ok()), seen(nothing(), 2)]));
    assert!(!is_linearizable(&[invocation(1, 11, set(), ok()), seen(part(), 2)]));
    // Acknowledged writes survive a crash, interrupted ones may, and nothing reappears later.
    assert!(!is_linearizable(&[invocation(1, 11, set(), ok()), seen(nothing(), 20)]));
    assert!(is_linearizable(&[invocation(1, 11, set(), None), seen(nothing(), 20)]));
    assert!(is_linearizable(&[invocation(1, 11, set(), None), seen(whole(), 20)]));
    assert!(!is_linearizable(&[invocation(1, 11, set(), None), seen(part(), 20)]));
    assert!(!is_linearizable(&[
        invocation(1, 11, set(), None),
        seen(nothing(), 20),
        seen(whole(), 40)
    ]));
    // The second write of a pipeline is not seen without the first, also after a crash.
    for (reply, read_at, after) in [(ok(), 2, 0), (ok(), 2, 1), (None, 20, 0), (None, 20, 1)] {
        let write = |key| invocation(1, 11, single(&["SET", key, "1"]), reply.clone());
        let second = HistoryEntry { after, ..write("key:0") };
        assert_eq!(is_linearizable(&[write("key:1"), second, seen(part(), read_at)]), after == 0);
    }
    // Of two concurrent increments, one comes first.
    let count = |reply: i64| {
        let commands = vec![to_line(&["INCR", "key:0"]), to_line(&["GET", "key:0"])];
        let reply = RespValue::Array(vec![RespValue::Integer(reply), number(&reply.to_string())]);
        invocation(1, 11, AtomicOp::Transaction(commands), Some(reply))
    };
    assert!(is_linearizable(&[count(1), count(2)]));
    assert!(!is_linearizable(&[count(1), count(1)]));
}
