//! Command propagation. The *effect* of a command is the commands that a replica must run to reach
//! the same state: the command itself if it is deterministic, or else a rewrite that states the
//! result.
//!
//! Each spec declares its [`ReplEffect`].
//!
//! | command                         | effect                                     |
//! | ------------------------------- | ------------------------------------------ |
//! | `APPEND`, `LPUSH`, `ZADD`, ...  | verbatim                                   |
//! | `SET`, `SETEX`, `INCRBYFLOAT`   | `SET` with `PXAT` or `KEEPTTL`             |
//! | `EXPIRE`, `GETEX`, `GETDEL`     | `PEXPIREAT`, `PERSIST` or `DEL`            |
//! | `SPOP`, `BLPOP`, `BLMPOP`       | `SREM`, `LPOP`, `LMPOP`                    |
//! | `LMOVEM`                        | `RPUSH` and `LPOP`, each from its end      |
//! | `HEXPIRE`, `HSETEX`, `HGETDEL`  | `HDEL`, `HSET`, `HPEXPIREAT`, `HPERSIST`   |
//! | `XADD`, `XTRIM`, `XREADGROUP`   | with IDs, lengths and times                |
//! | `XDELEX`, `XACKDEL`             | `XDEL`, `XACK`                             |
//! | `XNACK`, `XCFGSET`              | verbatim, as newer-only commands           |
//! | `COPY` that Redis would refuse  | `RESTORE`, if a replica may be a Redis     |
//! | others, such as `SORT ... BY`   | `RESTORE` of each key that was changed     |
//!
//! Redis before 7.4 and Valkey before 9 do not know `HPEXPIREAT`, and would abort a transaction
//! that contains it. So it is buffered separately ([`EffectBuffer::for_newer_servers`]), and the
//! node (the server layer above the shards) decides where to send it based on its replicas.
//!
//! The format is that of Redis' replication stream, so a Redis replica can apply the effects.

use std::{collections::BTreeMap, ops::ControlFlow};

use eagle_resp::{Args, RespValue, encode_into, number::parse_u64};

use super::{args::is_keyword, list::lmove::ListMove, stream};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    keyspace::{
        FoundKey,
        change::{AutoRemoval, KeyEvent},
    },
    rdb::{self, RdbFormat},
    shard::Shard,
    spec::{CommandSpec, DataType, ReplEffect},
    value::{
        CollectionView,
        stream::{IdText, StreamId, StreamView},
    },
};

/// The reply of the last step of a `COPY` in place of 1, if that step has propagated the new value.
/// The command itself must then not be propagated.
pub const COPIED_AS_VALUE: &[u8] = b":2\r\n";

/// The name of the deletion of a key that has expired or was evicted. Any replica ignores the case,
/// and no client's command is propagated so. The spelling tells the reader of a backup the reason.
pub const AUTO_DEL: &[u8] = b"DeL";
/// The same for hash fields.
pub const AUTO_HDEL: &[u8] = b"HDeL";

/// A buffer of RESP-encoded commands for replicas.
#[derive(Debug, Default)]
pub struct EffectBuffer {
    /// The encoded commands.
    pub bytes: Vec<u8>,
    /// The number of commands in `bytes`.
    pub count: u32,
    /// Commands that follow those, and that only newer servers know. Each is independent.
    pub for_newer_servers: Vec<u8>,
}

impl EffectBuffer {
    /// Adds a command.
    pub fn add(&mut self, argv: &[&[u8]]) {
        encode_into(&mut self.bytes, argv.iter().copied());
        self.count += 1;
    }

    /// Adds a command that only newer servers know.
    pub fn add_for_newer_servers(&mut self, argv: &[&[u8]]) {
        encode_into(&mut self.for_newer_servers, argv.iter().copied());
    }

    /// Adds commands that set the expiry times of hash fields.
    fn add_field_expiries<'f>(
        &mut self,
        key: &[u8],
        fields: impl Iterator<Item = (&'f [u8], UnixMs)>,
    ) {
        // One command for all fields with the same time.
        let mut times: BTreeMap<UnixMs, Vec<&[u8]>> = BTreeMap::new();
        fields.for_each(|(field, time)| times.entry(time).or_default().push(field));
        for (UnixMs(time), fields) in times {
            let (time, count) = (time.to_string(), fields.len().to_string());
            let head = [b"HPEXPIREAT", key, time.as_bytes(), b"FIELDS", count.as_bytes()];
            self.add_for_newer_servers(&[&head[..], &fields[..]].concat());
        }
    }

    /// Adds commands that give an empty stream the entries and the IDs of this one.
    fn add_stream_entries(&mut self, key: &[u8], stream: &StreamView<'_>) {
        let text = |id: StreamId| id.write(&mut IdText::default()).to_vec();
        stream.range(StreamId::ZERO, StreamId::MAX, false, |id, fields| {
            let (id, fields) = (text(id), Vec::from_iter(fields.iter()));
            self.add(&[&[b"XADD", key, &id], &fields[..]].concat());
            ControlFlow::Continue(())
        });
        let meta = stream.metadata();
        let (last, deleted) = (text(meta.last_id), text(meta.max_deleted));
        let added = meta.entries_added.to_string().into_bytes();
        self.add(&[b"XSETID", key, &last, b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted]);
    }

    /// Adds a command verbatim, under its canonical name.
    pub fn add_verbatim(&mut self, spec: &CommandSpec, args: Args<'_>) {
        let name = spec.name.split('|').next().unwrap_or_default().as_bytes();
        let argv: Vec<&[u8]> = std::iter::once(name).chain(args.iter().skip(1)).collect();
        self.add(&argv);
    }

    /// Adds the `DEL` or `HDEL` that propagates a key or fields that the shard removed by itself:
    /// expired or evicted.
    pub fn add_removal(&mut self, removal: &AutoRemoval<'_>) {
        if removal.fields.is_empty() {
            self.add(&[AUTO_DEL, removal.key]);
        } else {
            self.add(&[&[AUTO_HDEL, removal.key], &removal.fields[..]].concat());
        }
    }
}

/// A command that a shard has just executed.
#[derive(Clone, Copy, Debug)]
pub struct ExecutedCommand<'a> {
    /// Its spec.
    pub spec: &'static CommandSpec,
    /// Its arguments.
    pub args: Args<'a>,
    /// Its database.
    pub db: DbId,
    /// Its reply; empty if that was too long.
    pub reply: &'a [u8],
}

/// Whether [`Shard::write_effect`] may read the value that the command has stored.
#[must_use]
pub fn reads_result(spec: &CommandSpec, args: Args<'_>) -> bool {
    match spec.repl_effect {
        ReplEffect::RestorePayload => {
            !rdb::is_portable(&args[3]) || rdb::registered_type(&args[3]).is_some()
        }
        _ => !is_verbatim(spec, args),
    }
}

/// Whether the command is propagated verbatim.
#[must_use]
pub fn is_verbatim(spec: &CommandSpec, args: Args<'_>) -> bool {
    match spec.repl_effect {
        ReplEffect::Verbatim => true,
        ReplEffect::VerbatimUnless(argv) => {
            !args.iter().any(|arg| argv.iter().any(|part| is_keyword(arg, part)))
        }
        _ => false,
    }
}

/// Whether the command inside a `#combine` is propagated verbatim. That internal command runs a
/// multi-key command with values fetched from other shards: `#combine keys key... count
/// argument...`.
fn is_inner_verbatim(executed: &ExecutedCommand<'_>) -> bool {
    let at = 3 + executed.spec.key_indices(executed.args).count();
    let name = executed.args.get(at).unwrap_or_default();
    let spec = super::all_commands().find(|spec| is_keyword(name, spec.name));
    spec.is_some_and(|spec| is_verbatim(spec, executed.args.from(at)))
}

impl Shard {
    /// Adds the effect of a command that has just modified this shard. Call it before
    /// [`Shard::take_changes`]. Returns the database of the effect.
    pub fn write_effect(&self, executed: &ExecutedCommand<'_>, out: &mut EffectBuffer) -> DbId {
        if let Some((db, key)) = self.copy_to_propagate() {
            self.propagate_key(db, key, out);
            return db;
        }
        // The command's planner has fetched these records too.
        let checked = self.log.set_checks_reads(true);
        self.propagate_command(executed, out);
        self.log.set_checks_reads(checked);
        if let Some((bytes, count)) = &self.changes.recorded_effect {
            out.bytes.extend_from_slice(bytes);
            out.count += count;
        }
        executed.db
    }

    /// The destination of the `COPY` that has just ended, if a replica needs its value.
    pub(super) fn copy_to_propagate(&self) -> Option<(DbId, &[u8])> {
        let mut changes = self.exec_options.has_redis_replica.then(|| self.changes.modified())?;
        let copy = changes.find(|change| change.event == KeyEvent::COPY_TO)?;
        let data_type = DataType::of_value(self.peek_bytes(copy.db, copy.key).1?.value_type())?;
        (!data_type.is_copyable_in_redis).then_some((copy.db, copy.key))
    }

    /// Adds commands to the end of the current command's effect.
    pub(crate) fn record_effect(&mut self, effect: EffectBuffer) {
        if !self.wants_effects() {
            return;
        }
        match &mut self.changes.recorded_effect {
            Some((bytes, count)) => {
                bytes.extend(effect.bytes);
                *count += effect.count;
            }
            none => *none = Some((effect.bytes, effect.count)),
        }
    }

    fn propagate_command(&self, executed: &ExecutedCommand<'_>, out: &mut EffectBuffer) {
        let args = executed.args;
        match executed.spec.repl_effect {
            ReplEffect::Nothing => {}
            // The command failed after a change. On a replica, its error would mean divergence.
            _ if executed.reply.starts_with(b"-") => self.propagate_changed_keys(executed.db, out),
            ReplEffect::Recorded => {}
            ReplEffect::Nested if is_inner_verbatim(executed) => {}
            _ if is_verbatim(executed.spec, args) => out.add_verbatim(executed.spec, args),
            ReplEffect::Verbatim
            | ReplEffect::VerbatimUnless(_)
            | ReplEffect::Nested
            | ReplEffect::ChangedKeys => {
                self.propagate_changed_keys(executed.db, out);
            }
            ReplEffect::Renamed { name, without } => {
                let argv = args.iter().enumerate().filter(|(at, _)| *at != without && *at > 0);
                let argv: Vec<&[u8]> =
                    std::iter::once(name.as_bytes()).chain(argv.map(|(_, part)| part)).collect();
                out.add(&argv);
            }
            ReplEffect::SetStrings => {
                let keys = executed.spec.key_indices(args);
                let keeps_ttl = !self.has_event(KeyEvent::EXPIRE);
                keys.for_each(|at| self.propagate_string(executed.db, &args[at], keeps_ttl, out));
            }
            ReplEffect::ExpiryOrDelete => self.propagate_expiry(executed.db, &args[1], out),
            ReplEffect::Popped(name) => {
                if let Some(change) = self.changes.modified().next() {
                    out.add(&[name.as_bytes(), change.key]);
                }
            }
            ReplEffect::ItemsMoved => self.propagate_list_move(executed, out),
            ReplEffect::MembersRemoved => match parse_members(executed.reply) {
                Some(popped) => {
                    let popped = popped.iter().map(Vec::as_slice);
                    let argv: Vec<&[u8]> =
                        [&b"SREM"[..], &args[1]].into_iter().chain(popped).collect();
                    out.add(&argv);
                }
                None => self.propagate_key(executed.db, &args[1], out),
            },
            ReplEffect::HashFields { step, sets_values } => {
                self.propagate_fields(executed, (step, sets_values), out);
            }
            ReplEffect::RestorePayload => self.propagate_restore(executed.db, args, out),
            ReplEffect::VerbatimSeparate => {
                let name = executed.spec.name.as_bytes();
                let argv = std::iter::once(name).chain(args.iter().skip(1));
                out.add_for_newer_servers(&argv.collect::<Vec<_>>());
            }
            ReplEffect::Rewritten(rewrite) => match &rewrite(self, executed.args)[..] {
                [] => out.add_verbatim(executed.spec, executed.args),
                all => all.iter().for_each(|argv| out.add(&Vec::from_iter(argv.as_args()))),
            },
            ReplEffect::StreamAdd
            | ReplEffect::StreamTrim
            | ReplEffect::StreamGroupRead
            | ReplEffect::StreamClaim { .. }
            | ReplEffect::StreamDelete { .. } => stream::effect::propagate(self, executed, out),
        }
    }

    fn propagate_restore(&self, db: DbId, args: Args<'_>, out: &mut EffectBuffer) {
        match self.peek_bytes(db, &args[1]) {
            (_, Some(found)) if rdb::is_portable(&args[3]) => {
                let is_usage_option = |at: &usize| {
                    is_keyword(&args[*at], "IDLETIME") || is_keyword(&args[*at], "FREQ")
                };
                let usage = (4..args.len() - 1).find(is_usage_option);
                let usage = usage.map(|at| [&args[at], &args[at + 1]]);
                // An older EagleDB reads fewer encodings of a module than this one.
                let is_reencoded =
                    rdb::registered_type(&args[3]).is_some() && !rdb::is_document(&args[3]);
                let own = is_reencoded.then(|| self.dump(found));
                let payload = own.as_deref().unwrap_or(&args[3]);
                self.propagate_payload(found, &args[1], payload, usage, out);
            }
            _ => self.propagate_key(db, &args[1], out),
        }
    }

    /// Hashes a key and looks it up without side effects.
    pub(super) fn peek_bytes<'k>(
        &self,
        db: DbId,
        bytes: &'k [u8],
    ) -> (KeyRef<'k>, Option<FoundKey>) {
        let key = self.key(bytes);
        (key, self.find_even_if_expired(db, key))
    }

    /// Whether the command has caused this event.
    fn has_event(&self, event: KeyEvent) -> bool {
        self.changes.modified().any(|change| change.event == event)
    }

    /// Propagates the current value of a string.
    fn propagate_string(&self, db: DbId, key: &[u8], keeps_ttl: bool, out: &mut EffectBuffer) {
        let Some(found) = self.peek_bytes(db, key).1 else { return out.add(&[b"DEL", key]) };
        let Ok(string) = self.string(found) else { return self.propagate_key(db, key, out) };
        let mut buffer = Vec::new();
        let value = string.as_contiguous(&mut buffer);
        match self.expiry(found) {
            Some(_) if keeps_ttl => out.add(&[b"SET", key, value, b"KEEPTTL"]),
            Some(UnixMs(time)) => {
                out.add(&[b"SET", key, value, b"PXAT", time.to_string().as_bytes()]);
            }
            None => out.add(&[b"SET", key, value]),
        }
    }

    /// Propagates the expiry of a key, or its deletion.
    fn propagate_expiry(&self, db: DbId, key: &[u8], out: &mut EffectBuffer) {
        match self.peek_bytes(db, key).1.map(|found| self.expiry(found)) {
            None => out.add(&[b"DEL", key]),
            Some(Some(UnixMs(time))) => out.add(&[b"PEXPIREAT", key, time.to_string().as_bytes()]),
            Some(None) => out.add(&[b"PERSIST", key]),
        }
    }

    /// Propagates the items that moved from one list to another.
    fn propagate_list_move(&self, executed: &ExecutedCommand<'_>, out: &mut EffectBuffer) {
        let (source, destination) = (&executed.args[1], &executed.args[2]);
        let list_move =
            ListMove::parse(executed.spec, executed.args).ok().filter(|_| source != destination);
        let Some((list_move, items)) = list_move.zip(parse_members(executed.reply)) else {
            return self.propagate_changed_keys(executed.db, out);
        };
        let items: Vec<&[u8]> = items.iter().map(Vec::as_slice).collect();
        let (push, items) = list_move.push_command(&items);
        let (push, pop) = (push.to_uppercase(), list_move.pop_command().to_uppercase());
        let count = items.len().to_string();
        out.add(&[&[push.as_bytes(), destination], &items[..]].concat());
        out.add(&[pop.as_bytes(), source, count.as_bytes()]);
    }

    /// Propagates the current state of the hash fields that a command names.
    fn propagate_fields(
        &self,
        executed: &ExecutedCommand<'_>,
        (step, sets_values): (usize, bool),
        out: &mut EffectBuffer,
    ) {
        let (args, key) = (executed.args, &executed.args[1]);
        let fields = named_fields(args, step);
        let Some(found) = self.peek_bytes(executed.db, key).1 else {
            // The first gives a replica's subscribers the event `hdel`.
            out.add(&[&[b"HDEL", key], &fields[..]].concat());
            return out.add(&[b"DEL", key]);
        };
        let Ok(hash) = self.entries(&crate::value::HASH, found) else {
            return self.propagate_key(executed.db, key, out);
        };
        let (mut deleted, mut set) = (Vec::new(), Vec::new());
        // A Redis that lags ignores `HPERSIST` for a field that has expired by its own clock.
        let persists = self.has_event(KeyEvent::HPERSIST);
        let sets_values = sets_values || persists && self.exec_options.has_redis_replica;
        for field in &fields {
            match hash.get(field) {
                Some(value) if sets_values => set.extend([*field, value]),
                Some(_) => {}
                None => deleted.push(*field),
            }
        }
        if !deleted.is_empty() {
            out.add(&[&[b"HDEL", key], &deleted[..]].concat());
        }
        if !set.is_empty() {
            // `HSET` clears the TTL of a field.
            out.add(&[&[b"HSET", key], &set[..]].concat());
        }
        if !sets_values && persists {
            let count = fields.len().to_string();
            let head = [b"HPERSIST", key, b"FIELDS", count.as_bytes()];
            out.add_for_newer_servers(&[&head[..], &fields[..]].concat());
        }
        let timed = fields.iter().filter_map(|field| Some((*field, hash.field_expiry(field)??)));
        out.add_field_expiries(key, timed);
    }

    /// Propagates the current value of each changed key of a database.
    fn propagate_changed_keys(&self, db: DbId, out: &mut EffectBuffer) {
        let mut propagated: Vec<&[u8]> = Vec::new();
        for change in self.changes.modified().filter(|change| change.db == db) {
            if !propagated.contains(&change.key) {
                propagated.push(change.key);
                self.propagate_key(db, change.key, out);
            }
        }
    }

    /// Propagates the current value of a key of any type.
    pub(super) fn propagate_key(&self, db: DbId, key: &[u8], out: &mut EffectBuffer) {
        let Some(found) = self.peek_bytes(db, key).1 else { return out.add(&[b"DEL", key]) };
        // At time 0 no field has expired, so all are visible. `RdbFormat::Plain` is the format that
        // every Redis since 7.0 reads.
        match self.entries(&crate::value::EXPIRING_HASH, found) {
            Ok(hash) => self.propagate_ttl_hash(found, key, hash.visible_at(UnixMs(0)), out),
            Err(_) => {
                let payload = self.dump_as(found, RdbFormat::Plain);
                let stripped = rdb::strip_unportable_entries(&payload);
                self.propagate_payload(
                    found,
                    key,
                    stripped.as_ref().unwrap_or(&payload),
                    None,
                    out,
                );
                if let Some(stream) = stripped.and_then(|_| self.stream(Some(found)).ok()) {
                    out.add_stream_entries(key, &stream);
                }
            }
        }
    }

    /// Propagates a hash with field TTLs, including expired fields that are not deleted yet: they
    /// keep the key alive here, and a hash with no other fields has no `DUMP` payload.
    fn propagate_ttl_hash(
        &self,
        found: FoundKey,
        key: &[u8],
        hash: CollectionView<'_>,
        out: &mut EffectBuffer,
    ) {
        let mut fields = Vec::new();
        hash.for_each_with_expiry(|(field, value), time| {
            fields.push((field.to_vec(), value.to_vec(), time));
        });
        let pairs = fields.iter().flat_map(|(field, value, _)| [&field[..], &value[..]]);
        out.add(&[b"DEL", key]);
        out.add(&[&b"HSET"[..], key].into_iter().chain(pairs).collect::<Vec<_>>());
        if let Some(UnixMs(time)) = self.expiry(found) {
            out.add(&[b"PEXPIREAT", key, time.to_string().as_bytes()]);
        }
        let timed = fields.iter().filter_map(|(field, _, time)| Some((&field[..], (*time)?)));
        out.add_field_expiries(key, timed);
    }

    /// Propagates a payload with `RESTORE`. `usage` is the `IDLETIME` or `FREQ` option.
    fn propagate_payload(
        &self,
        found: FoundKey,
        key: &[u8],
        payload: &[u8],
        usage: Option<[&[u8]; 2]>,
        out: &mut EffectBuffer,
    ) {
        let expires_at = self.expiry(found).map_or(0, |time| time.0).to_string();
        let argv = [b"RESTORE", key, expires_at.as_bytes(), payload, b"REPLACE", b"ABSTTL"];
        out.add(&[&argv[..], usage.as_ref().map_or(&[][..], |usage| &usage[..])].concat());
    }
}

/// The fields that a command names, each of which takes `step` arguments. The key, a field or a
/// value may be the word `FIELDS` too, and options may follow the fields.
fn named_fields(args: Args<'_>, step: usize) -> Vec<&[u8]> {
    let keyword = (2..args.len().saturating_sub(2)).find(|at| is_keyword(&args[*at], "FIELDS"));
    // `HINCRBYFLOAT key field increment`
    let Some(at) = keyword else { return args.get(2).into_iter().collect() };
    let count = parse_u64(&args[at + 1]).and_then(|count| usize::try_from(count).ok());
    args.from(at + 2).iter().step_by(step).take(count.unwrap_or(0)).collect()
}

/// The members in a reply to `SPOP`. `None` if it has none that can be parsed.
fn parse_members(reply: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (value, _) = RespValue::parse(reply).ok().flatten()?;
    let bytes =
        |value: RespValue| if let RespValue::Bulk(bytes) = value { Some(bytes) } else { None };
    match value {
        RespValue::Array(items) | RespValue::Set(items) if !items.is_empty() => {
            items.into_iter().map(bytes).collect()
        }
        member => Some(vec![bytes(member)?]),
    }
}

#[cfg(test)]
mod tests;
