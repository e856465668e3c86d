//! `INCREX`: atomically increments a counter, with bounds and an expiry.
//!
//! An out-of-bounds result changes nothing, not even the expiry, unless `SATURATE` clamps it.
//! Replies and errors match those of Redis 8.8.
//!
//! `ReplEffect::SetStrings` replicates the result as a `SET`. `StringEncoding` is what `OBJECT
//! ENCODING` reports: `Auto` may be `int`, and `Text` never is.

use std::ops::RangeInclusive;

use eagle_resp::{
    Reply,
    number::{LongDouble, parse_i64},
};

use super::{
    STRING_DEFAULTS,
    args::{ExpiryArg, ExpiryFormat, OptionParser, is_keyword},
    counter::parse_float,
    first_key_at,
};
use crate::{
    call::{Call, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        WorkBound,
    },
    value::{StringEncoding, StringRef},
};

pub(super) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "increx",
    work: WorkBound::Arguments,
    repl_effect: ReplEffect::SetStrings,
    syntax: "key [increment: BYFLOAT float:double | BYINT integer:integer] [SATURATE] [LBOUND \
             lowerbound] [UBOUND upperbound] [expiration: EX seconds | PX milliseconds | EXAT \
             unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
    arity: -2,
    flags: CommandFlags::WRITE_DENYOOM_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
    since: "8.8.0",
    complexity: "O(1)",
    time_class: TimeClass::Constant,
    summary: "Adds to a counter within optional bounds, and can change its TTL in the same step.",
    run: CommandRunner::Shard(increx),
    ..STRING_DEFAULTS
}];

/// The options, with their values unparsed.
#[derive(Default)]
struct IncrexOptions<'a> {
    /// The increment, and whether it is a float.
    by: Option<(&'a [u8], bool)>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<ExpiryArg<'a>>,
    persists: bool,
    /// `ENX`: an existing expiry is kept.
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    /// Each option may appear once.
    fn parse(mut options: OptionParser<'a>) -> Result<Self, Error> {
        let mut parsed = Self::default();
        while let Some(option) = options.next() {
            let is_repeated = match option {
                // As in Redis, a bad increment is reported before the errors of later options.
                _ if is_keyword(option, "BYINT") && parsed.by.is_none() => {
                    i64::parse_increment(parsed.by.insert((options.value()?, false)).0)?;
                    false
                }
                _ if is_keyword(option, "BYFLOAT") && parsed.by.is_none() => {
                    LongDouble::parse_increment(parsed.by.insert((options.value()?, true)).0)?;
                    false
                }
                _ if is_keyword(option, "LBOUND") => {
                    parsed.lower.replace(options.value()?).is_some()
                }
                _ if is_keyword(option, "UBOUND") => {
                    parsed.upper.replace(options.value()?).is_some()
                }
                _ if is_keyword(option, "SATURATE") => {
                    std::mem::replace(&mut parsed.saturates, true)
                }
                _ if is_keyword(option, "PERSIST") => std::mem::replace(&mut parsed.persists, true),
                _ if is_keyword(option, "ENX") => std::mem::replace(&mut parsed.keeps_expiry, true),
                _ => {
                    let format = ExpiryFormat::from_option(option).ok_or(Error::Syntax)?;
                    parsed.expiry.replace(ExpiryArg { format, amount: options.value()? }).is_some()
                }
            };
            if is_repeated {
                return Err(Error::Syntax);
            }
        }
        let conflicts = parsed.persists && (parsed.expiry.is_some() || parsed.keeps_expiry);
        if conflicts { Err(Error::Syntax) } else { Ok(parsed) }
    }
}

/// The numeric type of a counter.
trait CounterValue: Copy + PartialOrd {
    const BAD_INCREMENT: Error;
    const BAD_LOWER: Error;
    const BAD_UPPER: Error;
    const ENCODING: StringEncoding;
    const EVENT: KeyEvent;

    fn parse(text: &[u8]) -> Option<Self>;
    /// Parses the increment, which must be finite.
    fn parse_increment(text: &[u8]) -> Result<Self, Error>;
    /// Parses the stored value, which must be finite.
    fn parse_stored(string: StringRef<'_>) -> Result<Self, Error>;
    /// The range of values that can be stored.
    fn range() -> RangeInclusive<Self>;
    /// The sum, if it is within that range.
    fn try_add(self, by: Self) -> Option<Self>;
    /// The difference, or an error if it overflows.
    fn try_sub(self, old: Self) -> Result<Self, Error>;
    fn write(self, out: &mut Vec<u8>);
    fn write_reply(self, reply: &mut Reply<'_>);
}

impl CounterValue for i64 {
    const BAD_INCREMENT: Error = Error::Message("ERR Increment is not an integer or out of range");
    const BAD_LOWER: Error = Error::Message("ERR LBOUND is not an integer or out of range");
    const BAD_UPPER: Error = Error::Message("ERR UBOUND is not an integer or out of range");
    const ENCODING: StringEncoding = StringEncoding::Auto;
    const EVENT: KeyEvent = KeyEvent::INCRBY;

    fn parse(text: &[u8]) -> Option<Self> {
        parse_i64(text)
    }

    fn parse_increment(text: &[u8]) -> Result<Self, Error> {
        parse_i64(text).ok_or(Self::BAD_INCREMENT)
    }

    fn parse_stored(string: StringRef<'_>) -> Result<Self, Error> {
        string.integer().ok_or(Error::NotInteger)
    }

    fn range() -> RangeInclusive<Self> {
        Self::MIN..=Self::MAX
    }

    fn try_add(self, by: Self) -> Option<Self> {
        self.checked_add(by)
    }

    fn try_sub(self, old: Self) -> Result<Self, Error> {
        self.checked_sub(old).ok_or(Error::Message("ERR applied increment would overflow"))
    }

    fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(itoa::Buffer::new().format(self).as_bytes());
    }

    fn write_reply(self, reply: &mut Reply<'_>) {
        reply.integer(self);
    }
}

impl CounterValue for LongDouble {
    const BAD_INCREMENT: Error = Error::Message("ERR Increment is not a valid float");
    const BAD_LOWER: Error = Error::Message("ERR LBOUND is not a valid float");
    const BAD_UPPER: Error = Error::Message("ERR UBOUND is not a valid float");
    const ENCODING: StringEncoding = StringEncoding::Text;
    const EVENT: KeyEvent = KeyEvent::INCRBYFLOAT;

    fn parse(text: &[u8]) -> Option<Self> {
        Self::parse(text)
    }

    fn parse_increment(text: &[u8]) -> Result<Self, Error> {
        const INFINITE: Error = Error::Message("ERR BYFLOAT increment cannot be Infinity");
        let by = Self::parse(text).ok_or(Self::BAD_INCREMENT)?;
        if by.is_finite() { Ok(by) } else { Err(INFINITE) }
    }

    fn parse_stored(string: StringRef<'_>) -> Result<Self, Error> {
        let value = parse_float(string)?;
        if value.is_finite() {
            Ok(value)
        } else {
            Err(Error::Message("ERR value cannot be Infinity"))
        }
    }

    fn range() -> RangeInclusive<Self> {
        Self::smallest()..=Self::largest()
    }

    fn try_add(self, by: Self) -> Option<Self> {
        self.checked_add(by)
    }

    fn try_sub(self, old: Self) -> Result<Self, Error> {
        self.checked_sub(old).ok_or(Error::Message("ERR applied increment would be Infinity"))
    }

    fn write(self, out: &mut Vec<u8>) {
        Self::write(self, out);
    }

    fn write_reply(self, reply: &mut Reply<'_>) {
        let mut digits = Vec::new();
        Self::write(self, &mut digits);
        reply.double_text(&digits);
    }
}

fn increx(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let parsed = IncrexOptions::parse(OptionParser::new(call.args, 2))?;
    match parsed.by {
        Some((by, true)) => increment_counter::<LongDouble>(shard, call, &parsed, by),
        Some((by, false)) => increment_counter::<i64>(shard, call, &parsed, by),
        None => increment_counter::<i64>(shard, call, &parsed, b"1"),
    }
}

/// The bounds of the result, clamped to the range that can be stored.
fn bounds<N: CounterValue>(parsed: &IncrexOptions<'_>) -> Result<RangeInclusive<N>, Error> {
    let (min, max) = N::range().into_inner();
    let bound =
        |text: Option<&[u8]>, error| text.map(|text| N::parse(text).ok_or(error)).transpose();
    let lower = bound(parsed.lower, N::BAD_LOWER)?.unwrap_or(min);
    let upper = bound(parsed.upper, N::BAD_UPPER)?.unwrap_or(max);
    if lower > upper {
        return Err(Error::Message("ERR LBOUND can't be greater than UBOUND"));
    }
    Ok(if lower < min { min } else { lower }..=if upper > max { max } else { upper })
}

fn increment_counter<N: CounterValue>(
    shard: &mut Shard,
    call: &mut Call<'_>,
    parsed: &IncrexOptions<'_>,
    by: &[u8],
) -> Result<(), Error> {
    let by = N::parse_increment(by)?;
    let bounds = bounds::<N>(parsed)?;
    if parsed.keeps_expiry && parsed.expiry.is_none() {
        return Err(Error::Message("ERR ENX flag requires an expiration"));
    }
    let expires_at = parsed.expiry.map(|expiry| expiry.resolve(call.now, call.spec)).transpose()?;
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let zero = N::parse_increment(b"0")?;
    let value = old.map_or(Ok(zero), |found| N::parse_stored(shard.string(found)?))?;
    let new = match value.try_add(by) {
        Some(sum) if bounds.contains(&sum) => Some(sum),
        _ if !parsed.saturates => None,
        sum => {
            let is_below = sum.map_or(by < zero, |sum| sum < *bounds.start());
            Some(if is_below { *bounds.start() } else { *bounds.end() })
        }
    };
    let applied = new.map_or(Ok(zero), |new| new.try_sub(value))?;
    if let Some(new) = new {
        let had_expiry = old.is_some_and(|found| shard.expiry(found).is_some());
        let expires_at = expires_at.filter(|_| !(parsed.keeps_expiry && had_expiry));
        store_counter(shard, call, (key, old), new, (expires_at, parsed.persists))?;
    }
    call.reply.array(2);
    new.unwrap_or(value).write_reply(&mut call.reply);
    applied.write_reply(&mut call.reply);
    Ok(())
}

/// Stores a counter. Its expiry is kept, unless a new one is given or `persists` is set.
fn store_counter<N: CounterValue>(
    shard: &mut Shard,
    call: &Call<'_>,
    (key, old): (KeyRef<'_>, Option<FoundKey>),
    value: N,
    (expires_at, persists): (Option<UnixMs>, bool),
) -> Result<(), Error> {
    if expires_at.is_some_and(|expires_at| expires_at <= call.now)
        && !shard.exec_options.is_replicated
    {
        if let Some(found) = old {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
        return Ok(());
    }
    let before = old.and_then(|found| shard.expiry(found));
    let kept = before.filter(|_| !persists);
    let mut digits = Vec::new();
    value.write(&mut digits);
    shard.put_string(call.db, key, old, &digits, expires_at.or(kept), N::ENCODING)?;
    shard.notify(call.db, key, N::EVENT);
    match expires_at {
        Some(_) => shard.notify(call.db, key, KeyEvent::EXPIRE),
        None if persists && before.is_some() => shard.notify(call.db, key, KeyEvent::PERSIST),
        None => {}
    }
    Ok(())
}
