//! A strict serializability checker. It searches for an order of concurrent client operations in
//! which a single shard produces the same replies and the same final data.
//!
//! The shard itself is the model, so the search finds concurrency bugs: an operation that is partly
//! visible, or that executes twice, late or not at all. It does not find a command that is wrong in
//! isolation; the differential tests cover that.
//!
//! From: Wing and Gong, "Testing and verifying concurrent objects", 1993.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hash, Hasher},
};

use eagle_resp::{OwnedArgs, Protocol, Reply, Value};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{
        self,
        lookup::Lookup,
        refusal::{self, Named},
    },
    shard::{Shard, ShardConfig},
    spec::{Flags, Spec},
};

/// Commands whose reply order depends on the shard's hash table.
const UNORDERED: [&str; 8] =
    ["keys", "smembers", "sinter", "sunion", "sdiff", "hgetall", "hkeys", "hvals"];
/// Read-only commands whose replies depend on randomness, time or memory layout.
const OPEN: [&str; 30] = [
    "randomkey",
    "srandmember",
    "hrandfield",
    "zrandmember",
    "scan",
    "hscan",
    "sscan",
    "zscan",
    "sort_ro",
    "ttl",
    "pttl",
    "expiretime",
    "pexpiretime",
    "httl",
    "hpttl",
    "hexpiretime",
    "hpexpiretime",
    "dump",
    "object|encoding",
    "object|freq",
    "object|help",
    "object|idletime",
    "object|refcount",
    "pfdebug",
    "pfselftest",
    "xinfo|consumers",
    "xinfo|groups",
    "xinfo|help",
    "xinfo|stream",
    "xpending",
];
/// Commands whose effects depend on randomness or time.
const BY_CHANCE: [&str; 5] = ["spop", "sort", "xautoclaim", "xclaim", "xreadgroup"];
/// Value digests do not cover consumer groups.
const HIDDEN: &str = "xgroup";
/// Prefixes of the errors with which a node rejects a command without executing it.
const REFUSALS: [&[u8]; 9] = [
    b"BUSY ",
    b"ERR Script attempted to access",
    b"EXECABORT",
    b"LOADING",
    b"MISCONF",
    b"NOREPLICAS",
    b"OOM",
    b"READONLY",
    b"UNBLOCKED",
];

/// A command with its spec.
#[derive(Clone, Debug)]
pub struct Command {
    /// Its entry in the command table.
    pub spec: &'static Spec,
    /// Its name and arguments.
    pub words: Vec<Vec<u8>>,
}

/// An atomic client operation of one or more commands.
#[derive(Debug)]
pub struct Deed {
    /// Its commands, in order.
    pub commands: Vec<Command>,
    /// When it was sent.
    pub sent: u64,
    /// When its replies arrived.
    pub ended: u64,
    /// The reply to each command, or one error for all. `None` if the client disconnected first, in
    /// which case the operation executed completely or not at all.
    pub replies: Option<Result<Vec<Value>, Vec<u8>>>,
}

/// The result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Ordered,
    /// No valid order exists. Holds the mismatches at the deepest point of the search.
    Disordered(Vec<String>),
    /// The search exceeded its step limit.
    Open,
}

/// Whether the model can predict the effect of a command.
#[must_use]
pub fn is_known(command: &Command) -> bool {
    let waits_for_last = command.words.iter().any(|word| word == b"$");
    let name = command.spec.name;
    !BY_CHANCE.contains(&name) && !name.starts_with(HIDDEN) && !waits_for_last
}

/// A shard that executes operations serially.
struct Model {
    shard: Shard,
    now: UnixMs,
}

impl Model {
    fn new(now: UnixMs) -> Self {
        let config = ShardConfig { extent_size: 1 << 16, ..ShardConfig::default() };
        Self { shard: Shard::new(config).expect("memory for a shard"), now }
    }

    fn execute(&mut self, words: &[Vec<u8>], lookup: &Lookup) -> Value {
        let args: OwnedArgs = words.iter().map(Vec::as_slice).collect();
        let args = args.as_args();
        let mut out = Vec::new();
        match refusal::find(lookup, args) {
            Named::Row(spec) if refusal::check_arity(spec, args).is_ok() => {
                let reply = Reply::new(&mut out, Protocol::Resp2);
                let call = &mut Call { spec, args, db: DbId(0), now: self.now, first: None, reply };
                self.shard.execute(call);
            }
            _ => out.extend_from_slice(b"-ERR\r\n"),
        }
        Value::parse(&out).expect("well-formed").expect("whole").0
    }

    /// Executes an operation. Fails if the replies differ from those that the client received.
    fn happen(&mut self, deed: &Deed, lookup: &Lookup) -> Result<(), String> {
        let mut told = match &deed.replies {
            None => None,
            Some(Ok(replies)) => Some(replies.iter()),
            Some(Err(line)) if is_refusal(line) => return Ok(()),
            // Its only command failed.
            Some(Err(line)) => {
                let command = &deed.commands[0];
                let reply = self.execute(&command.words, lookup);
                let told = Value::Error(line.clone());
                return agree(command, &told, &reply);
            }
        };
        let is_alone = deed.commands.len() == 1;
        deed.commands.iter().try_for_each(|command| {
            let told = told.as_mut().map(|told| told.next().expect("a reply for each"));
            // It timed out.
            let waits = is_alone && command.spec.flags.contains(Flags::BLOCKING);
            if waits && told == Some(&Value::Null)
                || matches!(told, Some(Value::Error(line)) if is_refusal(line))
            {
                return Ok(());
            }
            let reply = self.execute(&command.words, lookup);
            told.map_or(Ok(()), |told| agree(command, told, &reply))
        })
    }

    /// The keys with the digests of their values.
    fn shown(&mut self, lookup: &Lookup) -> Vec<Shown> {
        let mut all = Vec::new();
        for db in (0..self.shard.databases_used()).map(DbId) {
            if self.shard.len(db) > 0 {
                all.extend(shown(&mut self.shard, db, self.now, lookup));
            }
        }
        all.sort();
        all
    }
}

/// A key's database, name and value digest, and whether it has an expiry.
pub type Shown = (u16, Vec<u8>, String, bool);

/// The digests of all keys in one database of a shard.
///
/// # Panics
/// If `KEYS` does not return a list of keys.
pub fn shown(shard: &mut Shard, db: DbId, now: UnixMs, lookup: &Lookup) -> Vec<Shown> {
    let args: OwnedArgs = [&b"keys"[..], b"*"].into_iter().collect();
    let spec = lookup.find(b"keys").expect("there is such a command");
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call { spec, args: args.as_args(), db, now, first: None, reply });
    let Ok(Some((Value::Array(keys), _))) = Value::parse(&out) else { panic!("keys") };
    let each = keys.into_iter().filter_map(|key| {
        let Value::Bulk(key) = key else { panic!("a key") };
        let found = shard.find(db, shard.key(&key), now)?;
        Some((db.0, key, shard.value_digest(found).to_string(), shard.expiry(found).is_some()))
    });
    each.collect()
}

fn is_refusal(line: &[u8]) -> bool {
    REFUSALS.iter().any(|start| line.starts_with(start))
}

/// Checks that the reply that the client received is compatible with the model's.
fn agree(command: &Command, told: &Value, made: &Value) -> Result<(), String> {
    let is_so = match (told, made) {
        (Value::Error(_), Value::Error(_)) => true,
        _ if OPEN.contains(&command.spec.name) => true,
        (Value::Array(told), Value::Array(made)) if UNORDERED.contains(&command.spec.name) => {
            let sorted = |values: &[Value]| {
                let mut texts: Vec<String> =
                    values.iter().map(|value| format!("{value:?}")).collect();
                texts.sort();
                texts
            };
            sorted(told) == sorted(made)
        }
        _ => are_same(told, made),
    };
    if is_so {
        return Ok(());
    }
    let words: Vec<String> =
        command.words.iter().map(|word| word.escape_ascii().to_string()).collect();
    Err(format!("{}: {told:?}, not {made:?}", words.join(" ")))
}

/// Whether two replies are equal, ignoring that Lua changes integers of more than 53 bits.
fn are_same(told: &Value, made: &Value) -> bool {
    let is_long = |number: &i64| number.unsigned_abs() > 1 << 53;
    match (told, made) {
        (Value::Integer(told), Value::Integer(made)) if is_long(made) => is_long(told),
        (Value::Array(told), Value::Array(made)) => {
            told.len() == made.len()
                && told.iter().zip(made).all(|(told, made)| are_same(told, made))
        }
        _ => told == made,
    }
}

/// A level of the search: the operations that may come next, and how many were tried.
struct Moment {
    choices: Vec<usize>,
    tried: usize,
}

/// Searches for an order of the operations that explains all replies and the final data `last`. An
/// operation precedes all that were sent after it completed.
#[must_use]
pub fn search(history: &[Deed], last: &[Shown], now: UnixMs, steps_max: usize) -> Verdict {
    assert!(history.len() <= 128, "one bit per operation");
    let lookup = Lookup::new(command::rows());
    let is_answered = |at: usize| history[at].replies.is_some();
    let answered: u128 = (0..history.len()).filter(|at| is_answered(*at)).map(|at| 1 << at).sum();
    let choices = |done: u128| {
        let mut open: Vec<usize> = (0..history.len()).filter(|at| done >> at & 1 == 0).collect();
        let ends = open.iter().filter(|at| is_answered(**at)).map(|at| history[*at].ended);
        let first_end = ends.min().unwrap_or(u64::MAX);
        open.retain(|at| history[*at].sent <= first_end);
        open.sort_by_key(|at| (!is_answered(*at), history[*at].ended));
        Moment { choices: open, tried: 0 }
    };
    let mut model = Model::new(now);
    let (mut done, mut path, mut moments) = (0_u128, Vec::<usize>::new(), vec![choices(0)]);
    let (mut seen, mut is_stale, mut steps) = (HashSet::new(), false, 0);
    let mut most: (usize, Vec<String>) = (0, Vec::new());
    if history.is_empty() && last.is_empty() {
        return Verdict::Ordered;
    }
    while let Some(moment) = moments.last_mut() {
        let Some(next) = moment.choices.get(moment.tried).copied() else {
            moments.pop();
            done &= !path.pop().map_or(0, |at| 1 << at);
            is_stale = true;
            continue;
        };
        moment.tried += 1;
        if std::mem::take(&mut is_stale) {
            model = Model::new(now);
            for at in &path {
                // Its replies were already checked.
                let _ = model.happen(&history[*at], &lookup);
            }
            steps += path.len();
        }
        steps += 1;
        if steps > steps_max {
            return Verdict::Open;
        }
        if path.len() > most.0 {
            most = (path.len(), Vec::new());
        }
        if let Err(why) = model.happen(&history[next], &lookup) {
            is_stale = true;
            if path.len() == most.0 {
                most.1.push(why);
            }
            continue;
        }
        let after = done | 1 << next;
        let shown = model.shown(&lookup);
        if after & answered == answered {
            if shown == last {
                return Verdict::Ordered;
            }
            let only = |these: &[Shown], those: &[Shown]| {
                these.iter().filter(|one| !those.contains(one)).cloned().collect::<Vec<_>>()
            };
            let (more, less) = (only(last, &shown), only(&shown, last));
            most = (path.len() + 1, vec![format!("at the end: {more:?}, not {less:?}")]);
        }
        let mut hasher = DefaultHasher::new();
        shown.hash(&mut hasher);
        for (db, key, ..) in &shown {
            let shard = &model.shard;
            shard.expiry_of(DbId(*db), shard.key(key)).map(|at| at.0).hash(&mut hasher);
        }
        is_stale = !seen.insert((after, hasher.finish()));
        if !is_stale {
            done = after;
            path.push(next);
            moments.push(choices(done));
        }
    }
    Verdict::Disordered(most.1)
}
