//! Command propagation. The *effect* of a command is the commands that a replica must run to reach
//! the same state: the command itself if it is deterministic, or else a rewrite that states the
//! result.
//!
//! Each spec declares its [`Effect`].
//!
//! | command                         | effect                                     |
//! | ------------------------------- | ------------------------------------------ |
//! | `APPEND`, `LPUSH`, `ZADD`, ...  | verbatim                                   |
//! | `SET`, `SETEX`, `INCRBYFLOAT`   | `SET` with `PXAT`                          |
//! | `EXPIRE`, `GETEX`, `GETDEL`     | `PEXPIREAT`, `PERSIST` or `DEL`            |
//! | `SPOP`, `BLPOP`, `BLMPOP`       | `SREM`, `LPOP`, `LMPOP`                    |
//! | `LMOVEM`                        | `RPUSH` and `LPOP`, each from its end      |
//! | `HEXPIRE`, `HSETEX`, `HGETDEL`  | `HDEL`, `HSET`, `HPEXPIREAT`               |
//! | `XADD`, `XTRIM`, `XREADGROUP`   | with IDs, lengths and times                |
//! | `XDELEX`, `XACKDEL`             | `XDEL`, `XACK`                             |
//! | `XNACK`, `XCFGSET`              | verbatim, as newer-only commands           |
//! | others, such as `SORT ... BY`   | `RESTORE` of each key that was changed     |
//!
//! Redis before 7.4 and Valkey before 9 do not know `HPEXPIREAT`, and would abort a transaction
//! that contains it. So it is buffered separately ([`Commands::newer`]), and the node decides where
//! to send it based on its replicas.
//!
//! Based on `propagateNow` and `rewriteClientCommandVector` of Redis 7.2.

use std::collections::BTreeMap;

use eagle_resp::{Args, Value, encode_into, number::parse_u64};

use super::{args::is, list::pass::Pass, stream};
use crate::{
    call::{DbId, Key, UnixMs},
    keyspace::{Found, change::Loss},
    rdb::{self, Format},
    shard::Shard,
    spec::{Effect, Spec},
    value::Entries,
};

/// A buffer of RESP-encoded commands for replicas.
#[derive(Debug, Default)]
pub struct Commands {
    /// The encoded commands.
    pub bytes: Vec<u8>,
    /// The number of commands in `bytes`.
    pub count: u32,
    /// Commands that follow those, and that only newer servers know. Each is independent.
    pub newer: Vec<u8>,
}

impl Commands {
    /// Adds a command.
    pub fn add(&mut self, words: &[&[u8]]) {
        encode_into(&mut self.bytes, words.iter().copied());
        self.count += 1;
    }

    /// Adds a command that only newer servers know.
    pub fn add_apart(&mut self, words: &[&[u8]]) {
        encode_into(&mut self.newer, words.iter().copied());
    }

    /// Adds commands that set the expiry times of hash fields.
    fn add_times<'f>(&mut self, key: &[u8], fields: impl Iterator<Item = (&'f [u8], UnixMs)>) {
        // One command for all fields with the same time.
        let mut times: BTreeMap<UnixMs, Vec<&[u8]>> = BTreeMap::new();
        fields.for_each(|(field, time)| times.entry(time).or_default().push(field));
        for (UnixMs(time), fields) in times {
            let (time, count) = (time.to_string(), fields.len().to_string());
            let head = [b"HPEXPIREAT", key, time.as_bytes(), b"FIELDS", count.as_bytes()];
            self.add_apart(&[&head[..], &fields[..]].concat());
        }
    }

    /// Adds a command verbatim, under its canonical name.
    pub fn repeat(&mut self, spec: &Spec, args: Args<'_>) {
        let name = spec.name.split('|').next().unwrap_or_default().as_bytes();
        let words: Vec<&[u8]> = std::iter::once(name).chain(args.iter().skip(1)).collect();
        self.add(&words);
    }

    /// Adds the `DEL` or `HDEL` that propagates a key or fields that the shard removed.
    pub fn lose(&mut self, loss: &Loss<'_>) {
        if loss.fields.is_empty() {
            self.add(&[b"DEL", loss.key]);
        } else {
            self.add(&[&[b"HDEL", loss.key], &loss.fields[..]].concat());
        }
    }
}

/// A command that a shard has just executed.
#[derive(Clone, Copy, Debug)]
pub struct Done<'a> {
    /// Its spec.
    pub spec: &'static Spec,
    /// Its arguments.
    pub args: Args<'a>,
    /// Its database.
    pub db: DbId,
    /// Its reply; empty if that was too long.
    pub reply: &'a [u8],
}

/// Whether the command is propagated verbatim.
#[must_use]
pub fn is_repeated(spec: &Spec, args: Args<'_>) -> bool {
    match spec.effect {
        Effect::Same => true,
        Effect::SameWithout(words) => {
            !args.iter().any(|arg| words.iter().any(|word| is(arg, word)))
        }
        _ => false,
    }
}

/// Whether the command inside a `#combine` is propagated verbatim.
fn is_repeated_within(done: &Done<'_>) -> bool {
    let at = 3 + done.spec.key_indices(done.args).count();
    let name = done.args.get(at).unwrap_or_default();
    let spec = super::rows().find(|row| is(name, row.name));
    spec.is_some_and(|spec| is_repeated(spec, done.args.from(at)))
}

impl Shard {
    /// Adds the effect of a command that has just modified this shard. Call it before
    /// [`Shard::take_changes`].
    pub fn effect(&self, done: &Done<'_>, out: &mut Commands) {
        let args = done.args;
        match done.spec.effect {
            Effect::Nothing => {}
            // The command failed after a change. On a replica, its error would mean divergence.
            _ if done.reply.starts_with(b"-") => self.tell_changed(done.db, out),
            Effect::Within if is_repeated_within(done) => {}
            Effect::Same | Effect::SameWithout(_) if is_repeated(done.spec, args) => {
                out.repeat(done.spec, args);
            }
            Effect::Same | Effect::SameWithout(_) | Effect::Within | Effect::Keys => {
                self.tell_changed(done.db, out);
            }
            Effect::Renamed { name, without } => {
                let words = args.iter().enumerate().filter(|(at, _)| *at != without && *at > 0);
                let words: Vec<&[u8]> =
                    std::iter::once(name.as_bytes()).chain(words.map(|(_, word)| word)).collect();
                out.add(&words);
            }
            Effect::Strings => {
                done.spec
                    .key_indices(args)
                    .for_each(|at| self.tell_string(done.db, &args[at], out));
            }
            Effect::Expiry => self.tell_expiry(done.db, &args[1], out),
            Effect::Taken(name) => {
                if let Some(change) = self.changes.changed().next() {
                    out.add(&[name.as_bytes(), change.key]);
                }
            }
            Effect::Passed => self.tell_passed(done, out),
            Effect::Members => match members(done.reply) {
                Some(members) => {
                    let members = members.iter().map(Vec::as_slice);
                    let words: Vec<&[u8]> =
                        [&b"SREM"[..], &args[1]].into_iter().chain(members).collect();
                    out.add(&words);
                }
                None => self.tell_key(done.db, &args[1], out),
            },
            Effect::Fields { step } => self.tell_fields(done, step, out),
            Effect::Payload => match self.seen(done.db, &args[1]) {
                (_, Some(found)) if rdb::is_for_all(&args[3]) => {
                    let is_use = |at: &usize| is(&args[*at], "IDLETIME") || is(&args[*at], "FREQ");
                    let used = (4..args.len() - 1).find(is_use);
                    let used = used.map(|at| [&args[at], &args[at + 1]]);
                    self.tell_payload(found, &args[1], &args[3], used, out);
                }
                _ => self.tell_key(done.db, &args[1], out),
            },
            Effect::SameApart => {
                let name = done.spec.name.as_bytes();
                let words = std::iter::once(name).chain(args.iter().skip(1));
                out.add_apart(&words.collect::<Vec<_>>());
            }
            Effect::Added
            | Effect::Trimmed
            | Effect::Read
            | Effect::Claimed { .. }
            | Effect::Deleted { .. } => stream::effect::tell(self, done, out),
        }
    }

    /// Hashes a key and looks it up without side effects.
    pub(super) fn seen<'k>(&self, db: DbId, bytes: &'k [u8]) -> (Key<'k>, Option<Found>) {
        let key = self.key(bytes);
        (key, self.peek(db, key))
    }

    /// Propagates the current value of a string.
    fn tell_string(&self, db: DbId, key: &[u8], out: &mut Commands) {
        let Some(found) = self.seen(db, key).1 else { return out.add(&[b"DEL", key]) };
        let Ok(string) = self.string(found) else { return self.tell_key(db, key, out) };
        let mut buffer = Vec::new();
        let value = string.in_one_piece(&mut buffer);
        match self.expiry(found) {
            Some(UnixMs(time)) => {
                out.add(&[b"SET", key, value, b"PXAT", time.to_string().as_bytes()]);
            }
            None => out.add(&[b"SET", key, value]),
        }
    }

    /// Propagates the expiry of a key, or its deletion.
    fn tell_expiry(&self, db: DbId, key: &[u8], out: &mut Commands) {
        match self.seen(db, key).1.map(|found| self.expiry(found)) {
            None => out.add(&[b"DEL", key]),
            Some(Some(UnixMs(time))) => out.add(&[b"PEXPIREAT", key, time.to_string().as_bytes()]),
            Some(None) => out.add(&[b"PERSIST", key]),
        }
    }

    /// Propagates the items that moved from one list to another.
    fn tell_passed(&self, done: &Done<'_>, out: &mut Commands) {
        let (source, destination) = (&done.args[1], &done.args[2]);
        let pass = Pass::parse(done.spec, done.args).ok().filter(|_| source != destination);
        let Some((pass, items)) = pass.zip(members(done.reply)) else {
            return self.tell_changed(done.db, out);
        };
        let items: Vec<&[u8]> = items.iter().map(Vec::as_slice).collect();
        let (push, items) = pass.push(&items);
        let (push, pop) = (push.to_uppercase(), pass.pop().to_uppercase());
        let count = items.len().to_string();
        out.add(&[&[push.as_bytes(), destination], &items[..]].concat());
        out.add(&[pop.as_bytes(), source, count.as_bytes()]);
    }

    /// Propagates the current state of the hash fields that a command names.
    fn tell_fields(&self, done: &Done<'_>, step: usize, out: &mut Commands) {
        let (args, key) = (done.args, &done.args[1]);
        let Some(found) = self.seen(done.db, key).1 else { return out.add(&[b"DEL", key]) };
        let Ok(hash) = self.entries(&crate::value::HASH, found) else {
            return self.tell_key(done.db, key, out);
        };
        let fields = named_fields(args, step);
        let (mut gone, mut set) = (Vec::new(), Vec::new());
        for field in &fields {
            match hash.get(field) {
                Some(value) => set.extend([*field, value]),
                None => gone.push(*field),
            }
        }
        if !gone.is_empty() {
            out.add(&[&[b"HDEL", key], &gone[..]].concat());
        }
        if !set.is_empty() {
            // `HSET` clears the TTL of a field.
            out.add(&[&[b"HSET", key], &set[..]].concat());
        }
        let timed = fields.iter().filter_map(|field| Some((*field, hash.time(field)??)));
        out.add_times(key, timed);
    }

    /// Propagates the current value of each changed key of a database.
    fn tell_changed(&self, db: DbId, out: &mut Commands) {
        let mut told: Vec<&[u8]> = Vec::new();
        for change in self.changes.changed().filter(|change| change.db == db) {
            if !told.contains(&change.key) {
                told.push(change.key);
                self.tell_key(db, change.key, out);
            }
        }
    }

    /// Propagates the current value of a key of any type.
    pub(super) fn tell_key(&self, db: DbId, key: &[u8], out: &mut Commands) {
        let Some(found) = self.seen(db, key).1 else { return out.add(&[b"DEL", key]) };
        match self.entries(&crate::value::TIMED_HASH, found) {
            Ok(hash) => self.tell_timed_hash(found, key, hash.shown_at(UnixMs(0)), out),
            Err(_) => self.tell_payload(found, key, &self.dump_in(found, Format::Plain), None, out),
        }
    }

    /// Propagates a hash with field TTLs, including expired fields that are not deleted yet: they
    /// keep the key alive here, and a hash with no other fields has no `DUMP` payload.
    fn tell_timed_hash(&self, found: Found, key: &[u8], hash: Entries<'_>, out: &mut Commands) {
        let mut fields = Vec::new();
        hash.for_each_timed(|(field, value), time| {
            fields.push((field.to_vec(), value.to_vec(), time));
        });
        let pairs = fields.iter().flat_map(|(field, value, _)| [&field[..], &value[..]]);
        out.add(&[b"DEL", key]);
        out.add(&[&b"HSET"[..], key].into_iter().chain(pairs).collect::<Vec<_>>());
        if let Some(UnixMs(time)) = self.expiry(found) {
            out.add(&[b"PEXPIREAT", key, time.to_string().as_bytes()]);
        }
        let timed = fields.iter().filter_map(|(field, _, time)| Some((&field[..], (*time)?)));
        out.add_times(key, timed);
    }

    /// Propagates a payload with `RESTORE`. `used` is the `IDLETIME` or `FREQ` option.
    fn tell_payload(
        &self,
        found: Found,
        key: &[u8],
        payload: &[u8],
        used: Option<[&[u8]; 2]>,
        out: &mut Commands,
    ) {
        let until = self.expiry(found).map_or(0, |time| time.0).to_string();
        let words = [b"RESTORE", key, until.as_bytes(), payload, b"REPLACE", b"ABSTTL"];
        out.add(&[&words[..], used.as_ref().map_or(&[][..], |used| &used[..])].concat());
    }
}

/// The fields that a command names, each of which takes `step` arguments. The key, a field or a
/// value may be the word `FIELDS` too, and options may follow the fields.
fn named_fields(args: Args<'_>, step: usize) -> Vec<&[u8]> {
    let keyword = (2..args.len().saturating_sub(2)).find(|at| is(&args[*at], "FIELDS"));
    // `HINCRBYFLOAT key field increment`
    let Some(at) = keyword else { return args.get(2).into_iter().collect() };
    let count = parse_u64(&args[at + 1]).and_then(|count| usize::try_from(count).ok());
    args.from(at + 2).iter().step_by(step).take(count.unwrap_or(0)).collect()
}

/// The members in a reply to `SPOP`. `None` if it has none that can be parsed.
fn members(reply: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (value, _) = Value::parse(reply).ok().flatten()?;
    let bytes = |value: Value| if let Value::Bulk(bytes) = value { Some(bytes) } else { None };
    match value {
        Value::Array(members) | Value::Set(members) if !members.is_empty() => {
            members.into_iter().map(bytes).collect()
        }
        member => Some(vec![bytes(member)?]),
    }
}

#[cfg(test)]
mod tests;
