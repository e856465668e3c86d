//! `DUMP` and `RESTORE`, in a format that is compatible with Redis.
//!
//! `IDLETIME` has an effect only while access times are tracked (LRU), and `FREQ` only while access
//! frequencies are (LFU). That depends on `maxmemory-policy`.

use super::{
    GENERIC_DEFAULTS,
    args::{OptionParser, integer, is_keyword, unix_ms},
    first_key_at,
};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    memory::access_time::AccessInfo,
    offload::{
        ValueWork,
        estimate::{BYTE_NS, READ_NS},
    },
    rdb::{self, PayloadError},
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRunner, CommandSpec, CommandTraits,
        KeyFlags, KeySpec, ReplEffect, TimeClass, WorkBound,
    },
    tiering::PlannedValue,
    value::DOCUMENT,
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "dump",
        work: WorkBound::Offload(estimate),
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        complexity: "O(1) for the lookup, plus O(N) to encode N bytes",
        time_class: TimeClass::NearlyConstant,
        summary: "Encodes a value as an RDB payload that RESTORE accepts.",
        run: CommandRunner::Shard(dump),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "restore",
        work: WorkBound::OffloadOnRequest,
        traits: CommandTraits::REPLACES_ON_REQUEST,
        repl_effect: ReplEffect::RestorePayload,
        syntax: RESTORE_SYNTAX,
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        since: "2.6.0",
        complexity: RESTORE_COMPLEXITY,
        time_class: TimeClass::NearlyConstant,
        summary: "Decodes a DUMP payload and stores it under a key.",
        history: RESTORE_HISTORY,
        run: CommandRunner::Shard(restore),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "restore-asking",
        work: WorkBound::OffloadOnRequest,
        traits: CommandTraits::REPLACES_ON_REQUEST,
        repl_effect: ReplEffect::RestorePayload,
        syntax: RESTORE_SYNTAX,
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::ASKING),
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        group: CommandGroup::Server,
        since: "3.0.0",
        complexity: RESTORE_COMPLEXITY,
        time_class: TimeClass::NearlyConstant,
        summary: "Like RESTORE, but also accepted for a slot that is being imported.",
        history: RESTORE_HISTORY,
        is_internal: true,
        run: CommandRunner::Shard(restore),
        ..GENERIC_DEFAULTS
    },
];

/// The time for each stored byte of a registered type, whose elements are converted.
const ENCODED_BYTE_NS: usize = 15;
/// The time for each byte of a payload that has elements, or is compressed.
const DECODED_BYTE_NS: usize = 60;

const RESTORE_SYNTAX: &str = "key ttl:integer serialized-value [REPLACE@3.0.0] [ABSTTL@5.0.0] \
    [IDLETIME@5.0.0 seconds] [FREQ@5.0.0 frequency:integer]";
const RESTORE_COMPLEXITY: &str =
    "O(1) for the key, plus O(N) to decode N bytes, or O(N*log(N)) for a sorted set";
const RESTORE_HISTORY: &[(&str, &str)] = &[
    ("3.0.0", "New option: `REPLACE`."),
    ("5.0.0", "New option: `ABSTTL`."),
    ("5.0.0", "New options: `IDLETIME`, `FREQ`."),
];

fn dump(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = match shard.find_for_read(call.db, key, call.now) {
        Some(found) if Shard::is_expiring_hash(found) => {
            shard.remove_if_all_expired(call.db, key, found)
        }
        found => found,
    };
    match found {
        Some(found) => {
            // For a large JSON document this fails, and the command is rerun on a worker thread.
            shard.offload_if_expensive(found)?;
            // As in Redis, the copy has no links. But they survive the `MIGRATE` of a slot.
            shard.relations.omits_links =
                !(shard.links_by_slot() && shard.exec_options.is_replicated);
            let payload = shard.dump(found);
            // `MIGRATE` converts for its own target.
            let target =
                shard.value_defaults.rdb_target.filter(|_| !shard.exec_options.is_replicated);
            call.reply.bulk_owned(target.and_then(|it| it.convert(&payload)).unwrap_or(payload));
            shard.relations.omits_links = false;
        }
        None => call.reply.null(),
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, Default)]
struct RestoreOptions {
    replaces: bool,
    is_absolute: bool,
    access_info: Option<AccessInfo>,
}

impl RestoreOptions {
    fn parse(mut options: OptionParser<'_>) -> Result<Self, Error> {
        let mut parsed = Self::default();
        while let Some(option) = options.next() {
            match option {
                option if is_keyword(option, "REPLACE") => parsed.replaces = true,
                option if is_keyword(option, "ABSTTL") => parsed.is_absolute = true,
                option
                    if is_keyword(option, "IDLETIME")
                        && !matches!(parsed.access_info, Some(AccessInfo::LfuCount(_))) =>
                {
                    let seconds = u64::try_from(integer(options.value()?)?)
                        .map_err(|_| Error::Message("ERR Invalid IDLETIME value, must be >= 0"))?;
                    parsed.access_info = Some(AccessInfo::IdleSeconds(seconds));
                }
                option
                    if is_keyword(option, "FREQ")
                        && !matches!(parsed.access_info, Some(AccessInfo::IdleSeconds(_))) =>
                {
                    let count = u8::try_from(integer(options.value()?)?).map_err(|_| {
                        Error::Message("ERR Invalid FREQ value, must be >= 0 and <= 255")
                    })?;
                    parsed.access_info = Some(AccessInfo::LfuCount(count));
                }
                _ => return Err(Error::Syntax),
            }
        }
        Ok(parsed)
    }
}

fn restore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let parsed = RestoreOptions::parse(OptionParser::new(call.args, 4))?;
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    if old.is_some() && !parsed.replaces {
        return Err(Error::Message("BUSYKEY Target key name already exists."));
    }
    let ttl = integer(call.arg(2)?)?;
    if ttl < 0 {
        return Err(Error::Message("ERR Invalid TTL value, must be >= 0"));
    }
    let byte_ns = if rdb::is_plain_string(call.arg(3)?) { BYTE_NS } else { DECODED_BYTE_NS };
    shard.offload_if_long(call.arg(3)?.len() * byte_ns)?;
    let value = rdb::load(call.arg(3)?).map_err(|error| match error {
        PayloadError::Checksum => Error::Message("ERR DUMP payload version or checksum are wrong"),
        PayloadError::Malformed => Error::Message("ERR Bad data format"),
    })?;
    if !shard.exec_options.allows_oversized && rdb::is_oversized(call.arg(3)?) {
        return Err(Error::Message("ERR a value of this size needs 'eagle-node upgrade finalize'"));
    }
    let base = if parsed.is_absolute { 0 } else { call.now.0 as i64 };
    let expiry = (ttl > 0).then(|| unix_ms(ttl.saturating_add(base)));
    if expiry.is_some_and(|expiry| expiry <= call.now) && !shard.exec_options.is_replicated {
        if let Some(found) = old {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
    } else {
        shard.put_value(call.db, key, old, &value, expiry)?;
        // As in Redis, a replaced key gets the `new` event too.
        shard.notify_replaced((call.db, key), old);
        shard.notify(call.db, key, KeyEvent::RESTORE);
        shard.notify_overwrite(call.db, key, old);
        if let Some(access_info) = parsed.access_info {
            shard.set_access_info(call.db, key, access_info);
        }
    }
    call.reply.ok();
    Ok(())
}

fn estimate(value: &PlannedValue<'_>, _: &Call<'_>) -> Result<ValueWork, Error> {
    Ok(ValueWork::Adds(match value.found.value_type() {
        // The handler decides.
        value_type if value_type == DOCUMENT.value_type => 0,
        value_type if value_type.is_extended() => value.bytes_of(usize::MAX) * ENCODED_BYTE_NS,
        _ => value.time_for(usize::MAX, READ_NS),
    }))
}
