//! `DUMP` and `RESTORE`, in a format that is compatible with Redis.
//!
//! `IDLETIME` has an effect only while access times are tracked (LRU), and `FREQ` only while access
//! frequencies are (LFU). That depends on `maxmemory-policy`.

use super::{
    GENERIC,
    args::{Options, integer, is, unix_ms},
    first_key,
};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::Event,
    memory::access_time::Used,
    rdb::{self, Refused},
    shard::Shard,
    spec::{Categories, Effect, Flags, Group, KeyFlags, KeySpec, Run, Spec},
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "dump",
        syntax: "key",
        arity: 2,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        complexity: "O(1) to access the key and additional O(N*M) to serialize it, where N is the \
                     number of objects composing the value and M their average size. For small \
                     string values the time complexity is thus O(1)+O(1*M) where M is small, so \
                     simply O(1).",
        summary: "Returns a serialized representation of the value stored at a key.",
        run: Run::Shard(dump),
        ..GENERIC
    },
    Spec {
        name: "restore",
        effect: Effect::Payload,
        syntax: RESTORED,
        arity: -4,
        flags: Flags::GROW,
        keys: &[KeySpec::one(1, KeyFlags::REPLACE)],
        categories: Categories::KEYSPACE.union(Categories::DANGEROUS),
        since: "2.6.0",
        complexity: RESTORING,
        summary: "Creates a key from the serialized representation of a value.",
        history: RESTORE_HISTORY,
        run: Run::Shard(restore),
        ..GENERIC
    },
    Spec {
        name: "restore-asking",
        effect: Effect::Payload,
        syntax: RESTORED,
        arity: -4,
        flags: Flags::GROW.union(Flags::ASKING),
        keys: &[KeySpec::one(1, KeyFlags::REPLACE)],
        categories: Categories::KEYSPACE.union(Categories::DANGEROUS),
        group: Group::Server,
        since: "3.0.0",
        complexity: RESTORING,
        summary: "An internal command for migrating keys in a cluster.",
        history: RESTORE_HISTORY,
        is_internal: true,
        run: Run::Shard(restore),
        ..GENERIC
    },
];

const RESTORED: &str = "key ttl:integer serialized-value [REPLACE@3.0.0] [ABSTTL@5.0.0] \
    [IDLETIME@5.0.0 seconds] [FREQ@5.0.0 frequency:integer]";
const RESTORING: &str = "O(1) to create the new key and additional O(N*M) to reconstruct the \
                         serialized value, where N is the number of objects composing the value \
                         and M their average size. For small string values the time complexity is \
                         thus O(1)+O(1*M) where M is small, so simply O(1). However for sorted set \
                         values the complexity is O(N*M*log(N)) because inserting values into \
                         sorted sets is O(log(N)).";
const RESTORE_HISTORY: &[(&str, &str)] = &[
    ("3.0.0", "Added the `REPLACE` modifier."),
    ("5.0.0", "Added the `ABSTTL` modifier."),
    ("5.0.0", "Added the `IDLETIME` and `FREQ` options."),
];

fn dump(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let found = match shard.find_read(call.db, key, call.now) {
        Some(found) if Shard::is_timed(found) => {
            shard.without_expired(call.db, key, found, std::iter::empty())
        }
        found => found,
    };
    match found {
        Some(found) => {
            shard.offload_document(found)?;
            call.reply.bulk(&shard.dump(found));
        }
        None => call.reply.null(),
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, Default)]
struct Restoring {
    replaces: bool,
    is_absolute: bool,
    used: Option<Used>,
}

impl Restoring {
    fn parse(mut options: Options<'_>) -> Result<Self, Error> {
        let mut restoring = Self::default();
        while let Some(word) = options.next() {
            match word {
                word if is(word, "REPLACE") => restoring.replaces = true,
                word if is(word, "ABSTTL") => restoring.is_absolute = true,
                word if is(word, "IDLETIME") && !matches!(restoring.used, Some(Used::Often(_))) => {
                    let seconds = u64::try_from(integer(options.value()?)?)
                        .map_err(|_| Error::Line("ERR Invalid IDLETIME value, must be >= 0"))?;
                    restoring.used = Some(Used::Idle(seconds));
                }
                word if is(word, "FREQ") && !matches!(restoring.used, Some(Used::Idle(_))) => {
                    let count = u8::try_from(integer(options.value()?)?).map_err(|_| {
                        Error::Line("ERR Invalid FREQ value, must be >= 0 and <= 255")
                    })?;
                    restoring.used = Some(Used::Often(count));
                }
                _ => return Err(Error::Syntax),
            }
        }
        Ok(restoring)
    }
}

fn restore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let restoring = Restoring::parse(Options::new(call.args, 4))?;
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    if old.is_some() && !restoring.replaces {
        return Err(Error::Line("BUSYKEY Target key name already exists."));
    }
    let ttl = integer(call.arg(2)?)?;
    if ttl < 0 {
        return Err(Error::Line("ERR Invalid TTL value, must be >= 0"));
    }
    // The idle time is recorded on the shard that owns the key, so that case is not offloaded.
    if restoring.used.is_none() && rdb::is_document(call.arg(3)?) {
        shard.offload_text(call.arg(3)?, false)?;
    }
    let value = rdb::load(call.arg(3)?).map_err(|refused| match refused {
        Refused::Checksum => Error::Line("ERR DUMP payload version or checksum are wrong"),
        Refused::Format => Error::Line("ERR Bad data format"),
    })?;
    let base = if restoring.is_absolute { 0 } else { call.now.0 as i64 };
    let expiry = (ttl > 0).then(|| unix_ms(ttl.saturating_add(base)));
    if expiry.is_some_and(|expiry| expiry <= call.now) && !shard.manner.replays {
        if let Some(found) = old {
            shard.remove(call.db, key, found);
            shard.changed(call.db, key, Event::DEL);
        }
    } else {
        shard.put_value(call.db, key, old, &value, expiry)?;
        if let Some(used) = restoring.used {
            shard.note_use(call.db, key, used);
        }
        shard.replaced((call.db, key), old);
        shard.changed(call.db, key, Event::RESTORE);
        shard.overwrote(call.db, key, old);
    }
    call.reply.ok();
    Ok(())
}
