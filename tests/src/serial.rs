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

use eagle_resp::{OwnedArgs, Protocol, Reply, RespValue};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{
        self,
        lookup::SpecLookup,
        request_check::{self, ResolvedCommand},
    },
    shard::{Shard, ShardConfig},
    spec::{CommandFlags, CommandRoute, CommandSpec, SearchKind},
};

use crate::type_samples::uses_clock;

/// Commands whose reply order depends on the shard's hash table.
const UNORDERED: [&str; 8] =
    ["keys", "smembers", "sinter", "sunion", "sdiff", "hgetall", "hkeys", "hvals"];
/// Read-only commands whose replies depend on randomness, time or memory layout.
const NONDETERMINISTIC_READS: [&str; 31] = [
    "randomkey",
    "srandmember",
    "hrandfield",
    "zrandmember",
    "vrandmember",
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
const NONDETERMINISTIC_WRITES: [&str; 5] = ["spop", "sort", "xautoclaim", "xclaim", "xreadgroup"];
/// Value digests do not cover consumer groups.
const NOT_IN_DIGEST: &str = "xgroup";
/// Prefixes of the errors with which a node rejects a command without executing it.
const REJECTIONS: [&[u8]; 9] = [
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
pub struct RecordedCommand {
    /// Its entry in the command table.
    pub spec: &'static CommandSpec,
    /// Its name and arguments.
    pub args: Vec<Vec<u8>>,
}

/// An atomic client operation of one or more commands.
#[derive(Debug)]
pub struct ClientOp {
    /// Its commands, in order.
    pub commands: Vec<RecordedCommand>,
    /// When it was sent.
    pub sent: u64,
    /// When its replies arrived.
    pub ended: u64,
    /// The reply to each command, or one error for all. `None` if the client disconnected first, in
    /// which case the operation executed completely or not at all.
    pub replies: Option<Result<Vec<RespValue>, Vec<u8>>>,
}

/// The result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// A valid order exists.
    Serializable,
    /// No valid order exists. Holds the mismatches at the deepest point of the search.
    Violation(Vec<String>),
    /// The search exceeded its step limit.
    Inconclusive,
}

/// Whether the model can predict the effect of a command.
#[must_use]
pub fn is_predictable(command: &RecordedCommand) -> bool {
    let waits_for_last = command.args.iter().any(|word| word == b"$");
    let name = command.spec.name;
    !NONDETERMINISTIC_WRITES.contains(&name)
        && !name.starts_with(NOT_IN_DIGEST)
        && !waits_for_last
        && !uses_clock(command.spec, &command.args)
}

/// A shard that executes operations serially.
struct SerialModel {
    shard: Shard,
    now: UnixMs,
}

impl SerialModel {
    fn new(now: UnixMs) -> Self {
        let config = ShardConfig { extent_size: 1 << 16, ..ShardConfig::default() };
        Self { shard: Shard::new(config).expect("memory for a shard"), now }
    }

    fn execute(&mut self, argv: &[Vec<u8>], lookup: &SpecLookup) -> RespValue {
        let args: OwnedArgs = argv.iter().map(Vec::as_slice).collect();
        let args = args.as_args();
        let mut out = Vec::new();
        match request_check::resolve_command(lookup, args) {
            ResolvedCommand::Known(spec) if request_check::check_arity(spec, args).is_ok() => {
                let reply = Reply::new(&mut out, Protocol::Resp2);
                let call = &mut Call {
                    spec,
                    args,
                    db: DbId(0),
                    now: self.now,
                    first_key_hash: None,
                    sources: &[],
                    reply,
                };
                self.shard.execute(call);
            }
            _ => out.extend_from_slice(b"-ERR\r\n"),
        }
        RespValue::parse(&out).expect("well-formed").expect("whole").0
    }

    /// Executes an operation. Fails if the replies differ from those that the client received.
    fn apply(&mut self, op: &ClientOp, lookup: &SpecLookup) -> Result<(), String> {
        let mut observed = match &op.replies {
            None => None,
            Some(Ok(replies)) => Some(replies.iter()),
            Some(Err(line)) if is_rejection(line) => return Ok(()),
            // Its only command failed.
            Some(Err(line)) => {
                let command = &op.commands[0];
                let reply = self.execute(&command.args, lookup);
                let observed = RespValue::Error(line.clone());
                return check_reply(command, &observed, &reply);
            }
        };
        let is_alone = op.commands.len() == 1;
        op.commands.iter().try_for_each(|command| {
            let observed =
                observed.as_mut().map(|observed| observed.next().expect("a reply for each"));
            // It timed out.
            let waits = is_alone && command.spec.flags.contains(CommandFlags::BLOCKING);
            // A query by labels is only atomic in a transaction or script.
            if is_alone && matches!(command.spec.route, CommandRoute::Search(SearchKind::Labels(_)))
                || waits && observed == Some(&RespValue::Null)
                || matches!(observed, Some(RespValue::Error(line)) if is_rejection(line))
            {
                return Ok(());
            }
            let reply = self.execute(&command.args, lookup);
            observed.map_or(Ok(()), |observed| check_reply(command, observed, &reply))
        })
    }

    /// The keys with the digests of their values.
    fn key_digests(&mut self, lookup: &SpecLookup) -> Vec<KeyDigest> {
        let mut all = Vec::new();
        for db in (0..self.shard.databases_used()).map(DbId) {
            if self.shard.len(db) > 0 {
                all.extend(key_digests(&mut self.shard, db, self.now, lookup));
            }
        }
        all.sort();
        all
    }
}

/// A key's database, name and value digest, and whether it has an expiry.
pub type KeyDigest = (u16, Vec<u8>, String, bool);

/// The digests of all keys in one database of a shard.
///
/// # Panics
/// If `KEYS` does not return a list of keys.
pub fn key_digests(
    shard: &mut Shard,
    db: DbId,
    now: UnixMs,
    lookup: &SpecLookup,
) -> Vec<KeyDigest> {
    let args: OwnedArgs = [&b"keys"[..], b"*"].into_iter().collect();
    let spec = lookup.find(b"keys").expect("there is such a command");
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call {
        spec,
        args: args.as_args(),
        db,
        now,
        first_key_hash: None,
        sources: &[],
        reply,
    });
    let Ok(Some((RespValue::Array(keys), _))) = RespValue::parse(&out) else { panic!("keys") };
    let each = keys.into_iter().filter_map(|key| {
        let RespValue::Bulk(key) = key else { panic!("a key") };
        let found = shard.find(db, shard.key(&key), now)?;
        Some((db.0, key, shard.value_digest(found).to_string(), shard.expiry(found).is_some()))
    });
    each.collect()
}

fn is_rejection(line: &[u8]) -> bool {
    REJECTIONS.iter().any(|start| line.starts_with(start))
}

/// Checks that the reply that the client received is compatible with the model's.
fn check_reply(
    command: &RecordedCommand,
    observed: &RespValue,
    modeled: &RespValue,
) -> Result<(), String> {
    let is_match = match (observed, modeled) {
        (RespValue::Error(_), RespValue::Error(_)) => true,
        _ if NONDETERMINISTIC_READS.contains(&command.spec.name) => true,
        (RespValue::Array(observed), RespValue::Array(modeled))
            if UNORDERED.contains(&command.spec.name) =>
        {
            let sorted = |values: &[RespValue]| {
                let mut texts: Vec<String> =
                    values.iter().map(|value| format!("{value:?}")).collect();
                texts.sort();
                texts
            };
            sorted(observed) == sorted(modeled)
        }
        _ => replies_equal(observed, modeled),
    };
    if is_match {
        return Ok(());
    }
    let parts: Vec<String> =
        command.args.iter().map(|word| word.escape_ascii().to_string()).collect();
    Err(format!("{}: {observed:?}, not {modeled:?}", parts.join(" ")))
}

/// Whether two replies are equal, ignoring that Lua changes integers of more than 53 bits.
fn replies_equal(observed: &RespValue, modeled: &RespValue) -> bool {
    let is_long = |number: &i64| number.unsigned_abs() > 1 << 53;
    match (observed, modeled) {
        (RespValue::Integer(observed), RespValue::Integer(modeled)) if is_long(modeled) => {
            is_long(observed)
        }
        (RespValue::Array(observed), RespValue::Array(modeled)) => {
            observed.len() == modeled.len()
                && observed
                    .iter()
                    .zip(modeled)
                    .all(|(observed, modeled)| replies_equal(observed, modeled))
        }
        _ => observed == modeled,
    }
}

/// A level of the search: the operations that may come next, and how many were tried.
struct SearchFrame {
    choices: Vec<usize>,
    tried: usize,
}

/// Searches for an order of the operations that explains all replies and the final data
/// `final_data`. An operation precedes all that were sent after it completed.
#[must_use]
pub fn find_serial_order(
    history: &[ClientOp],
    final_data: &[KeyDigest],
    now: UnixMs,
    steps_max: usize,
) -> SearchResult {
    assert!(history.len() <= 128, "one bit per operation");
    let lookup = SpecLookup::new(command::all_commands());
    let has_reply = |at: usize| history[at].replies.is_some();
    let replied: u128 = (0..history.len()).filter(|at| has_reply(*at)).map(|at| 1 << at).sum();
    let choices = |done: u128| {
        let mut open: Vec<usize> = (0..history.len()).filter(|at| done >> at & 1 == 0).collect();
        let ends = open.iter().filter(|at| has_reply(**at)).map(|at| history[*at].ended);
        let first_end = ends.min().unwrap_or(u64::MAX);
        open.retain(|at| history[*at].sent <= first_end);
        open.sort_by_key(|at| (!has_reply(*at), history[*at].ended));
        SearchFrame { choices: open, tried: 0 }
    };
    let mut model = SerialModel::new(now);
    let (mut done, mut path, mut frames) = (0_u128, Vec::<usize>::new(), vec![choices(0)]);
    let (mut seen, mut is_stale, mut steps) = (HashSet::new(), false, 0);
    let mut deepest: (usize, Vec<String>) = (0, Vec::new());
    if history.is_empty() && final_data.is_empty() {
        return SearchResult::Serializable;
    }
    while let Some(frame) = frames.last_mut() {
        let Some(next) = frame.choices.get(frame.tried).copied() else {
            frames.pop();
            done &= !path.pop().map_or(0, |at| 1 << at);
            is_stale = true;
            continue;
        };
        frame.tried += 1;
        if std::mem::take(&mut is_stale) {
            model = SerialModel::new(now);
            for at in &path {
                // Its replies were already checked.
                let _ = model.apply(&history[*at], &lookup);
            }
            steps += path.len();
        }
        steps += 1;
        if steps > steps_max {
            return SearchResult::Inconclusive;
        }
        if path.len() > deepest.0 {
            deepest = (path.len(), Vec::new());
        }
        if let Err(mismatch) = model.apply(&history[next], &lookup) {
            is_stale = true;
            if path.len() == deepest.0 {
                deepest.1.push(mismatch);
            }
            continue;
        }
        let after = done | 1 << next;
        let digests = model.key_digests(&lookup);
        if after & replied == replied {
            if digests == final_data {
                return SearchResult::Serializable;
            }
            let only = |these: &[KeyDigest], those: &[KeyDigest]| {
                these.iter().filter(|one| !those.contains(one)).cloned().collect::<Vec<_>>()
            };
            let (more, less) = (only(final_data, &digests), only(&digests, final_data));
            deepest = (path.len() + 1, vec![format!("at the end: {more:?}, not {less:?}")]);
        }
        let mut hasher = DefaultHasher::new();
        digests.hash(&mut hasher);
        for (db, key, ..) in &digests {
            let shard = &mut model.shard;
            shard.expiry_of(DbId(*db), shard.key(key)).map(|at| at.0).hash(&mut hasher);
            // A native type has the digest of Redis, which may not cover all of its state.
            let payload = shard.find(DbId(*db), shard.key(key), now).map(|it| shard.dump(it));
            let native = |payload: &Vec<u8>| eagle_shard::rdb::registered_type(payload)?.native();
            payload.filter(|payload| native(payload).is_some()).hash(&mut hasher);
        }
        is_stale = !seen.insert((after, hasher.finish()));
        if !is_stale {
            done = after;
            path.push(next);
            frames.push(choices(done));
        }
    }
    SearchResult::Violation(deepest.1)
}
