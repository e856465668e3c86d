//! Internal commands that move values between shards, or that do a long job in short steps. Only
//! the node (the server layer above the shards) sends them; clients cannot. A large value moves in
//! *slices*, one per command. The `copy` argument of `#import` is 1 for `COPY` and 0 for `RENAME`,
//! which adds the name of the source.
//!
//! | command | reply | used by |
//! | --- | --- | --- |
//! | `#export key cursor` | the encoded value and expiry, a slice, or null | `RENAME`, `COPY` |
//! | `#import key replace value copy` | 1, or 0 if it exists and `replace` is 0 | both of those |
//! | `#moved key` | 1 after deleting the key, or 0 if it is missing | `RENAME` |
//! | `#abandon key` | OK, after discarding the slices received so far | `RENAME`, `COPY` |
//! | `#cut number` | a status, after starting a point-in-time snapshot | `BGSAVE`, `SAVE` |
//! | `#copy key new db replace cursor` | 1, 0, or the next slice's cursor | `COPY` on one shard |
//!
//! The names start with `#` and are in no lookup table. The specs only have what routing and
//! accounting need: keys and flags.

use crate::{
    CopyProgress, ExportCursor, ExportedValue,
    call::Call,
    command::{GENERIC_DEFAULTS, args, effect::COPIED_AS_VALUE, first_key_at},
    error::Error,
    keyspace::change::{EventClass, KeyEvent},
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, ValueReads},
    tiering::PlannedValue,
};

/// `#export key cursor`
pub static EXPORT: CommandSpec = CommandSpec {
    name: "#export",
    syntax: "key cursor",
    arity: 3,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    value_reads: ValueReads::Planned(plan_export),
    run: CommandRunner::Shard(export),
    ..GENERIC_DEFAULTS
};

/// `#import key replace value copy [source]`
pub static IMPORT: CommandSpec = CommandSpec {
    name: "#import",
    repl_effect: ReplEffect::Nothing,
    syntax: "key replace value copy [source]",
    arity: -5,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
    keyspace_planner: Some(plan_import),
    run: CommandRunner::Shard(import),
    ..GENERIC_DEFAULTS
};

/// `#moved key`
pub static DELETE_RENAMED: CommandSpec = CommandSpec {
    name: "#moved",
    repl_effect: ReplEffect::Nothing,
    syntax: "key",
    arity: 2,
    flags: CommandFlags::WRITE,
    keys: &[KeySpec::one(1, KeyFlags::RM_DELETE)],
    value_reads: ValueReads::Head,
    run: CommandRunner::Shard(moved),
    ..GENERIC_DEFAULTS
};

/// `#copy key new db replace cursor`
pub static COPY: CommandSpec = CommandSpec {
    name: "#copy",
    repl_effect: ReplEffect::Nothing,
    syntax: "key new db replace cursor",
    arity: 6,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS), KeySpec::one(2, KeyFlags::OW_UPDATE)],
    value_reads: ValueReads::Planned(plan_copy),
    keyspace_planner: Some(plan_copy_destination),
    run: CommandRunner::Shard(copy),
    ..GENERIC_DEFAULTS
};

/// `#abandon key`
pub static ABORT_IMPORT: CommandSpec = CommandSpec {
    name: "#abandon",
    syntax: "key",
    arity: 2,
    flags: CommandFlags::WRITE,
    keys: &[KeySpec::one(1, KeyFlags::RM_DELETE)],
    value_reads: ValueReads::Head,
    run: CommandRunner::Shard(abandon),
    ..GENERIC_DEFAULTS
};

/// `#cut number`
pub static START_SNAPSHOT: CommandSpec = CommandSpec {
    name: "#cut",
    syntax: "number",
    arity: 2,
    flags: CommandFlags::READONLY,
    run: CommandRunner::Shard(cut),
    ..GENERIC_DEFAULTS
};

fn cut(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let number = args::integer(call.arg(1)?)?.unsigned_abs();
    // A snapshot that was aborted while it waited for locks may get them after its successor.
    if number >= shard.snapshot_number {
        shard.start_snapshot(number);
    }
    call.reply.simple("Background saving started");
    Ok(())
}

fn export(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let cursor = cursor(call.arg(2)?)?;
    // `COPY` passes an extra argument 1. It reads its source, so the first slice counts as a hit or
    // a miss.
    let is_read = cursor == ExportCursor::START && call.args.get(3) == Some(b"1");
    let find = match cursor {
        _ if is_read => Shard::find_for_read,
        ExportCursor::START => Shard::find,
        _ => Shard::peek,
    };
    match find(shard, call.db, key, call.now) {
        Some(found) => {
            if cursor == ExportCursor::START && !is_read {
                shard.begin_transit(key.bytes, found);
            }
            call.reply.bulk(shard.export(found, cursor).as_bytes());
        }
        None => call.reply.null(),
    }
    Ok(())
}

fn import(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let replace = call.arg(2)? == b"1";
    let exported = ExportedValue::from_bytes(call.arg(3)?.to_vec())
        .expect("another shard of this node exported it");
    let old = shard.find_visible(call.db, key, call.now);
    let is_imported = shard.import(call.db, key, &exported, replace, call.now)?;
    let is_last = !is_imported || ExportedValue::next_slice(exported.as_bytes()).is_none();
    if is_last && old.is_some() {
        // All slices together are one use of the destination.
        shard.find(call.db, key, call.now);
    }
    if is_imported && is_last {
        if call.arg(4)? == b"1" {
            shard.notify(call.db, key, KeyEvent::COPY_TO);
        } else {
            // One shard publishes all events, in order. `#moved` marks the source as changed.
            let event = KeyEvent { class: EventClass::GENERIC, ..KeyEvent::RENAME_FROM };
            shard.notify(call.db, shard.key(call.arg(5)?), event);
            shard.notify(call.db, key, KeyEvent::RENAME_TO);
        }
        shard.notify_overwrite(call.db, key, old);
    }
    reply_stored(shard, call, is_imported);
    Ok(())
}

fn reply_stored(shard: &Shard, call: &mut Call<'_>, is_stored: bool) {
    match shard.copy_to_propagate() {
        Some(_) => call.reply.out.extend_from_slice(COPIED_AS_VALUE),
        None => call.reply.integer(is_stored.into()),
    }
}

fn moved(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    if let Some(found) = found {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::MODIFIED);
    }
    call.reply.integer(i64::from(found.is_some()));
    Ok(())
}

fn copy(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, new) = (first_key_at(shard, call, 1)?, shard.key(call.arg(2)?));
    let db = args::database(call.arg(3)?, shard.config().databases)?;
    let (replace, cursor) = (call.arg(4)? == b"1", cursor(call.arg(5)?)?);
    let old = shard.find_visible(db, new, call.now);
    match shard.copy_slice((call.db, key), (db, new), replace, cursor, call.now)? {
        CopyProgress::Nothing => call.reply.integer(0),
        CopyProgress::Complete => {
            shard.notify(db, new, KeyEvent::COPY_TO);
            shard.notify_overwrite(db, new, old);
            reply_stored(shard, call, true);
        }
        CopyProgress::Partial(next) => call.reply.bulk(next.raw().to_string().as_bytes()),
    }
    Ok(())
}

fn cursor(text: &[u8]) -> Result<ExportCursor, Error> {
    args::integer(text)?
        .try_into()
        .ok()
        .and_then(ExportCursor::from_raw)
        .ok_or(Error::InvalidCursor)
}

fn abandon(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    shard.abort_import(call.db, key);
    call.reply.ok();
    Ok(())
}

fn plan_export(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    value.fetch_export(cursor(call.arg(2)?)?);
    Ok(())
}

fn plan_import(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.fetch_import(call.db, shard.key(call.arg(1)?), call.arg(3)?);
    Ok(())
}

fn plan_copy(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let db = args::database(call.arg(3)?, value.shard.config().databases)?;
    value.fetch_copy((db, value.shard.key(call.arg(2)?)), cursor(call.arg(5)?)?);
    Ok(())
}

fn plan_copy_destination(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let db = args::database(call.arg(3)?, shard.config().databases)?;
    shard.fetch_key(db, shard.key(call.arg(2)?));
    Ok(())
}
