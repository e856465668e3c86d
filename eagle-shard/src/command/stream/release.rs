//! `XNACK`: a consumer releases pending entries. They then have no owner, and any consumer may
//! claim them at once.
//!
//! They are claimed before other entries, in the order of their release. `DUMP` payloads and
//! snapshots assign them to a consumer `nobody`, because older servers cannot represent them
//! otherwise. EagleDB reads an extra list of them, and releases them again.
//!
//! `ReplEffect::VerbatimSeparate` replicates the command outside any `MULTI`, because older servers
//! do not know it. `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification.

use eagle_resp::{Args, parse_i64};

use super::{STREAM_DEFAULTS, apply_changes, ids, reply_no_group};
use crate::{
    call::Call,
    command::{
        args::{integer, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{PendingEntry, StreamId},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "xnack",
    work: WorkBound::Arguments,
    repl_effect: ReplEffect::VerbatimSeparate,
    syntax: "key group {mode: SILENT | FAIL | FATAL} IDS {ids: numids:integer id...} [RETRYCOUNT \
             count] [FORCE]",
    arity: -7,
    flags: CommandFlags::WRITE_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    since: "8.8.0",
    complexity: "O(1) per ID",
    time_class: TimeClass::NearlyConstant,
    summary: "Leaves pending entries without an owner, so that any consumer can claim them at \
              once.",
    value_reads: ValueReads::Planned(plan_release),
    run: CommandRunner::Shard(xnack),
    ..STREAM_DEFAULTS
}];

const BAD_MODE: Error = Error::Message("ERR mode must be SILENT, FAIL, or FATAL");
const NO_IDS: Error = Error::Message("ERR syntax error, expected IDS keyword");
const BAD_COUNT: Error = Error::Message("ERR numids must be a positive integer");
const TOO_FEW_IDS: Error = Error::Message("ERR number of IDs doesn't match numids");
const BAD_RETRIES: Error = Error::Message("ERR Invalid RETRYCOUNT value, must be >= 0");

/// The mode of `XNACK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NackMode {
    /// `SILENT`: the delivery does not count.
    Silent,
    /// `FAIL`: another consumer may succeed.
    Fail,
    /// `FATAL`: no consumer can process the entry.
    Fatal,
}

/// The parsed arguments of `XNACK`.
struct NackRequest {
    mode: NackMode,
    ids: Vec<StreamId>,
    deliveries: Option<u64>,
    /// `FORCE`: entries that are not pending become pending.
    is_forced: bool,
}

impl NackRequest {
    /// Parses the arguments. The inner error is the index of an unknown option.
    fn parse(args: Args<'_>) -> Result<Result<Self, usize>, Error> {
        let mode = match &args[3] {
            option if is_keyword(option, "SILENT") => NackMode::Silent,
            option if is_keyword(option, "FAIL") => NackMode::Fail,
            option if is_keyword(option, "FATAL") => NackMode::Fatal,
            _ => return Err(BAD_MODE),
        };
        let (mut at, mut ids, mut deliveries, mut is_forced) = (4, None, None, false);
        while let Some(option) = args.get(at) {
            at += match args.get(at + 1) {
                _ if is_keyword(option, "FORCE") => {
                    is_forced = true;
                    1
                }
                Some(text) if is_keyword(option, "RETRYCOUNT") => {
                    deliveries = Some(u64::try_from(integer(text)?).map_err(|_| BAD_RETRIES)?);
                    2
                }
                Some(count) if ids.is_none() && is_keyword(option, "IDS") => {
                    let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
                    let count = count.filter(|count| *count > 0).ok_or(BAD_COUNT)?;
                    if count > args.len() - at - 2 {
                        return Err(TOO_FEW_IDS);
                    }
                    let texts = args.from(at + 2).iter().take(count);
                    ids = Some(texts.map(|text| ids::parse(text, 0)).collect::<Result<_, _>>()?);
                    2 + count
                }
                _ => return Ok(Err(at)),
            };
        }
        Ok(Ok(Self { mode, ids: ids.ok_or(NO_IDS)?, deliveries, is_forced }))
    }

    /// The new delivery count of an entry. `before` is `None` if it was not pending.
    fn deliveries(&self, before: Option<u64>) -> u64 {
        let by_mode = match self.mode {
            NackMode::Silent => before.unwrap_or(0).saturating_sub(1),
            NackMode::Fail => before.unwrap_or(0),
            NackMode::Fatal => PendingEntry::DELIVERIES_MAX,
        };
        self.deliveries.unwrap_or(by_mode)
    }
}

fn xnack(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, name) = (first_key_at(shard, call, 1)?, call.arg(2)?);
    let old = shard.find(call.db, key, call.now);
    let mut stream = shard.stream(old)?;
    let Some(mut group) = stream.group(name) else {
        reply_no_group(call, [b"No such key '", key.bytes, b"' or consumer group '", name, b"'"]);
        return Ok(());
    };
    let request = match NackRequest::parse(call.args)? {
        Ok(request) => request,
        Err(at) => {
            let option = call.args[at].split(|byte| *byte == 0).next().unwrap_or_default();
            call.reply.error_bytes(&[b"ERR Unrecognized XNACK option '", option, b"'"].concat());
            return Ok(());
        }
    };
    let mut released = 0;
    for id in &request.ids {
        let before = stream.pending(group, *id);
        if before.is_none() && !(request.is_forced && stream.contains(*id)) {
            continue;
        }
        group.releases += 1;
        released += 1;
        let pending = PendingEntry {
            consumer: PendingEntry::NO_CONSUMER,
            delivered_ms: 0,
            delivery_count: request.deliveries(before.map(|before| before.delivery_count)),
            release_order: group.releases,
        };
        stream.set_pending(group, *id, pending);
    }
    if released > 0 {
        stream.set_group(name, group);
    }
    let changes = stream.into_changes();
    apply_changes(shard, call, key, old, &changes)?;
    if released > 0 {
        shard.notify(call.db, key, KeyEvent::INTERNAL);
    }
    call.reply.integer(released);
    Ok(())
}

fn plan_release(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (mut stream, name) = (value.stream()?, call.arg(2)?);
    let Some(group) = stream.group(name) else { return Ok(()) };
    let request = NackRequest::parse(call.args)?.map_err(|_| Error::Syntax)?;
    let released = PendingEntry { consumer: PendingEntry::NO_CONSUMER, ..PendingEntry::default() };
    for id in request.ids {
        if stream.pending(group, id).is_some() || request.is_forced && stream.contains(id) {
            stream.set_pending(group, id, released);
        }
    }
    stream.set_group(name, group);
    stream.fetch_changes(None);
    Ok(())
}
