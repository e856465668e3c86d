//! Internal commands that move values between shards or work in slices. Only the node sends them;
//! clients cannot.
//!
//! | command | reply | used by |
//! | --- | --- | --- |
//! | `#export key cursor` | the encoded value and expiry, a slice, or null | `RENAME`, `COPY` |
//! | `#import key replace value copy` | 1, or 0 if it exists and `replace` is 0 | both of those |
//! | `#moved key new` | 1 after deleting the key, or 0 if it is missing | `RENAME` |
//! | `#abandon key` | OK, after discarding the slices received so far | `RENAME`, `COPY` |
//! | `#cut number` | a status, after starting a point-in-time snapshot | `BGSAVE`, `SAVE` |
//! | `#copy key new db replace cursor` | 1, 0, or the next slice's cursor | `COPY` on one shard |
//!
//! The names start with `#` and are in no lookup table. The specs only have what routing and
//! accounting need: keys and flags.

use crate::{
    Copied, ExportCursor, Exported,
    call::Call,
    command::{GENERIC, args, first_key},
    error::Error,
    keyspace::change::{Class, Event},
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Run, Spec},
};

/// `#export key cursor`
pub static EXPORT: Spec = Spec {
    name: "#export",
    syntax: "key cursor",
    arity: 3,
    flags: Flags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::SHOW)],
    run: Run::Shard(export),
    ..GENERIC
};

/// `#import key replace value copy`
pub static IMPORT: Spec = Spec {
    name: "#import",
    effect: Effect::Nothing,
    syntax: "key replace value copy",
    arity: 5,
    flags: Flags::GROW,
    keys: &[KeySpec::one(1, KeyFlags::REPLACE)],
    run: Run::Shard(import),
    ..GENERIC
};

/// `#moved key new`
pub static MOVED: Spec = Spec {
    name: "#moved",
    effect: Effect::Nothing,
    syntax: "key new",
    arity: 3,
    flags: Flags::WRITE,
    keys: &[KeySpec::one(1, KeyFlags::REMOVE)],
    run: Run::Shard(moved),
    ..GENERIC
};

/// `#copy key new db replace cursor`
pub static COPY: Spec = Spec {
    name: "#copy",
    effect: Effect::Nothing,
    syntax: "key new db replace cursor",
    arity: 6,
    flags: Flags::GROW,
    keys: &[KeySpec::one(1, KeyFlags::SHOW), KeySpec::one(2, KeyFlags::REPLACE)],
    run: Run::Shard(copy),
    ..GENERIC
};

/// `#abandon key`
pub static ABANDON: Spec = Spec {
    name: "#abandon",
    syntax: "key",
    arity: 2,
    flags: Flags::WRITE,
    keys: &[KeySpec::one(1, KeyFlags::REMOVE)],
    run: Run::Shard(abandon),
    ..GENERIC
};

/// `#cut number`
pub static CUT: Spec = Spec {
    name: "#cut",
    syntax: "number",
    arity: 2,
    flags: Flags::READONLY,
    run: Run::Shard(cut),
    ..GENERIC
};

fn cut(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let number = args::integer(call.arg(1)?)?;
    shard.begin_snapshot(number.unsigned_abs());
    call.reply.simple("Background saving started");
    Ok(())
}

fn export(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let cursor = cursor(call.arg(2)?)?;
    // `COPY` reads its source, so the first slice counts as a hit or a miss.
    let is_read = cursor == ExportCursor::START && call.args.get(3) == Some(b"1");
    let find = if is_read { Shard::find_read } else { Shard::find };
    match find(shard, call.db, key, call.now) {
        Some(found) => call.reply.bulk(shard.export(found, cursor).as_bytes()),
        None => call.reply.null(),
    }
    Ok(())
}

fn import(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let replace = call.arg(2)? == b"1";
    let exported = Exported::from_bytes(call.arg(3)?.to_vec())
        .expect("another shard of this node exported it");
    let old = shard.shown(call.db, key, call.now);
    let done = shard.import(call.db, key, &exported, replace, call.now)?;
    if done && Exported::next_slice(exported.as_bytes()).is_none() {
        // For `RENAME`, the source shard emits the event ([`MOVED`]).
        shard.changed(
            call.db,
            key,
            if call.arg(4)? == b"1" { Event::COPY_TO } else { Event::TOUCHED },
        );
        shard.overwrote(call.db, key, old);
    }
    call.reply.integer(i64::from(done));
    Ok(())
}

fn moved(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, new) = (first_key(shard, call, 1)?, shard.key(call.arg(2)?));
    let found = shard.find(call.db, key, call.now);
    if let Some(found) = found {
        shard.remove(call.db, key, found);
        shard.changed(call.db, key, Event::RENAME_FROM);
        // The destination shard has already marked the key as changed.
        shard.changed(call.db, new, Event { class: Class::GENERIC, ..Event::RENAME_TO });
    }
    call.reply.integer(i64::from(found.is_some()));
    Ok(())
}

fn copy(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, new) = (first_key(shard, call, 1)?, shard.key(call.arg(2)?));
    let db = args::database(call.arg(3)?, shard.config().databases)?;
    let (replace, cursor) = (call.arg(4)? == b"1", cursor(call.arg(5)?)?);
    let old = shard.shown(db, new, call.now);
    match shard.copy_slice((call.db, key), (db, new), replace, cursor, call.now)? {
        Copied::Nothing => call.reply.integer(0),
        Copied::Whole => {
            shard.changed(db, new, Event::COPY_TO);
            shard.overwrote(db, new, old);
            call.reply.integer(1);
        }
        Copied::Until(next) => call.reply.bulk(next.raw().to_string().as_bytes()),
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
    let key = first_key(shard, call, 1)?;
    shard.abandon(call.db, key);
    call.reply.ok();
    Ok(())
}
