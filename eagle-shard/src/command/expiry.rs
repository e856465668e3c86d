//! Key expiry commands: `EXPIRE`, `TTL`, `PERSIST` and their variants.
//!
//! Redis stores expiry times as 64-bit milliseconds, but EagleDB stores 48 bits, so times after the
//! year 10889 are clamped. Setting an expiry that is not in the future deletes the key.
//!
//! `ReplEffect::ExpiryOrDelete` replicates the result: `PEXPIREAT`, `PERSIST` or `DEL`.

use super::{
    GENERIC_DEFAULTS,
    args::{self, ExpiryFormat, OptionParser, TimeUnit, is_keyword, unix_ms},
    first_key_at, peek_key,
    request_check::quoted,
};
use crate::{
    call::{Call, UnixMs},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "expire",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key seconds [condition@7.0.0: NX | XX | GT | LT]",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Makes a key expire after a number of seconds.",
        history: &[("7.0.0", "New options: `NX`, `XX`, `GT`, `LT`.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(expire),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "pexpire",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key milliseconds [condition@7.0.0: NX | XX | GT | LT]",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Makes a key expire after a number of milliseconds.",
        history: &[("7.0.0", "New options: `NX`, `XX`, `GT`, `LT`.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(pexpire),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "expireat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key unix-time-seconds [condition@7.0.0: NX | XX | GT | LT]",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "1.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Makes a key expire at a Unix time in seconds.",
        history: &[("7.0.0", "New options: `NX`, `XX`, `GT`, `LT`.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(expireat),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "pexpireat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key unix-time-milliseconds [condition@7.0.0: NX | XX | GT | LT]",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Makes a key expire at a Unix time in milliseconds.",
        history: &[("7.0.0", "New options: `NX`, `XX`, `GT`, `LT`.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(pexpireat),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "ttl",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Returns the seconds left until a key expires.",
        history: &[("2.8.0", "A missing key gives -2.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(ttl),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "pttl",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Returns the milliseconds left until a key expires.",
        history: &[("2.8.0", "A missing key gives -2.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(pttl),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "expiretime",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "7.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reports when a key expires, in Unix seconds.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(expiretime),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "pexpiretime",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "7.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reports when a key expires, in Unix milliseconds.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(pexpiretime),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "persist",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "2.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Clears a key's TTL, so that it does not expire.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(persist),
        ..GENERIC_DEFAULTS
    },
];

fn expire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire_generic(shard, call, ExpiryFormat::EX)
}

fn pexpire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire_generic(shard, call, ExpiryFormat::PX)
}

fn expireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire_generic(shard, call, ExpiryFormat::EXAT)
}

fn pexpireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire_generic(shard, call, ExpiryFormat::PXAT)
}

fn expire_generic(
    shard: &mut Shard,
    call: &mut Call<'_>,
    format: ExpiryFormat,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let conditions = match ExpireConditions::parse(OptionParser::new(call.args, 3)) {
        Ok(conditions) => conditions,
        Err(ConditionError::Unknown(option)) => {
            let line: Vec<u8> = b"ERR Unsupported option "
                .iter()
                .copied()
                .chain(quoted(option, usize::MAX))
                .collect();
            call.reply.error_bytes(&line);
            return Ok(());
        }
        Err(ConditionError::Conflict(error)) => return Err(error),
    };
    let amount = args::integer(call.arg(2)?)?;
    let time = format.to_unix_ms(amount, call.now).ok_or(Error::InvalidExpire(call.spec.name))?;
    let Some(found) = shard.find(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let expires_at = unix_ms(time);
    if !conditions.allow(shard.expiry(found), expires_at) {
        call.reply.integer(0);
        return Ok(());
    }
    // A replica keeps the key until its primary deletes it.
    if expires_at <= call.now && !shard.exec_options.is_replicated {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
    } else {
        shard.set_expiry(call.db, key, found, Some(expires_at))?;
        shard.notify(call.db, key, KeyEvent::EXPIRE);
    }
    call.reply.integer(1);
    Ok(())
}

/// The `NX`, `XX`, `GT` and `LT` options of `EXPIRE`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpireConditions {
    /// `NX`: there is no expiry.
    nx: bool,
    /// `XX`: there is one.
    xx: bool,
    /// `GT`: the new one is later. No expiry counts as infinite.
    gt: bool,
    /// `LT`: the new one is earlier.
    lt: bool,
}

/// An error in the conditions.
#[derive(Clone, Copy, Debug)]
enum ConditionError<'a> {
    Unknown(&'a [u8]),
    Conflict(Error),
}

impl ExpireConditions {
    /// Parses a single condition.
    pub(crate) fn from_option(option: &[u8]) -> Self {
        Self {
            nx: is_keyword(option, "NX"),
            xx: is_keyword(option, "XX"),
            gt: is_keyword(option, "GT"),
            lt: is_keyword(option, "LT"),
        }
    }

    fn parse(options: OptionParser<'_>) -> Result<Self, ConditionError<'_>> {
        const NX: &str = "ERR NX and XX, GT or LT options at the same time are not compatible";
        const GT_LT: &str = "ERR GT and LT options at the same time are not compatible";
        let mut conditions = Self::default();
        for option in options {
            match option {
                _ if is_keyword(option, "NX") => conditions.nx = true,
                _ if is_keyword(option, "XX") => conditions.xx = true,
                _ if is_keyword(option, "GT") => conditions.gt = true,
                _ if is_keyword(option, "LT") => conditions.lt = true,
                _ => return Err(ConditionError::Unknown(option)),
            }
        }
        let Self { nx, xx, gt, lt } = conditions;
        match () {
            () if nx && (xx || gt || lt) => Err(ConditionError::Conflict(Error::Message(NX))),
            () if gt && lt => Err(ConditionError::Conflict(Error::Message(GT_LT))),
            () => Ok(conditions),
        }
    }

    pub(super) fn allow(self, old: Option<UnixMs>, new: UnixMs) -> bool {
        let nx = !self.nx || old.is_none();
        let xx = !self.xx || old.is_some();
        let gt = !self.gt || old.is_some_and(|old| new > old);
        let lt = !self.lt || old.is_none_or(|old| new < old);
        nx && xx && gt && lt
    }
}

fn ttl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttl(shard, call, TimeUnit::Seconds, |expires_at, now| expires_at.0.saturating_sub(now.0))
}

fn pttl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttl(shard, call, TimeUnit::Milliseconds, |expires_at, now| {
        expires_at.0.saturating_sub(now.0)
    })
}

fn expiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttl(shard, call, TimeUnit::Seconds, |expires_at, _| expires_at.0)
}

fn pexpiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttl(shard, call, TimeUnit::Milliseconds, |expires_at, _| expires_at.0)
}

/// Replies with the expiry of a key: -2 if the key is missing, -1 if it has none, or else the
/// result of `ms` in this unit.
#[inline]
fn reply_ttl(
    shard: &mut Shard,
    call: &mut Call<'_>,
    unit: TimeUnit,
    ms: impl FnOnce(UnixMs, UnixMs) -> u64,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    // `peek_key` does not count as a use of the key for LRU or LFU.
    let expires_at = peek_key(shard, call, key).map(|found| shard.expiry(found));
    call.reply.integer(match (expires_at, unit) {
        (None, _) => -2,
        (Some(None), _) => -1,
        // Times have 48 bits, so they fit. Seconds are rounded, so a new TTL reads as it was set.
        (Some(Some(expires_at)), TimeUnit::Milliseconds) => ms(expires_at, call.now) as i64,
        (Some(Some(expires_at)), TimeUnit::Seconds) => {
            ((ms(expires_at, call.now) + 500) / 1000) as i64
        }
    });
    Ok(())
}

fn persist(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let found = found.filter(|found| shard.expiry(*found).is_some());
    if let Some(found) = found {
        shard.set_expiry(call.db, key, found, None)?;
        shard.notify(call.db, key, KeyEvent::PERSIST);
    }
    call.reply.integer(i64::from(found.is_some()));
    Ok(())
}
