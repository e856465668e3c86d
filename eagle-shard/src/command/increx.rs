//! `INCREX`: atomically increments a counter, with bounds and an expiry.
//!
//! An out-of-bounds result changes nothing, not even the expiry, unless `SATURATE` clamps it. Based
//! on the reference and the tests of Redis 8.8.

use std::ops::RangeInclusive;

use eagle_resp::{
    Reply,
    number::{LongDouble, parse_i64},
};

use super::{
    STRING,
    args::{Clock, Expiry, Options, is},
    counter::float,
    first_key,
};
use crate::{
    call::{Call, Key, UnixMs},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Run, Spec},
    value::{Encoding, StringRef},
};

pub(super) const ROWS: &[Spec] = &[Spec {
    name: "increx",
    effect: Effect::Strings,
    syntax: "key [increment: BYFLOAT float:double | BYINT integer:integer] [SATURATE] [LBOUND \
             lowerbound] [UBOUND upperbound] [expiration: EX seconds | PX milliseconds | EXAT \
             unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
    arity: -2,
    flags: Flags::GROW_FAST,
    keys: &[KeySpec::one(1, KeyFlags::CHANGE_SHOWN)],
    since: "8.8.0",
    complexity: "O(1)",
    summary: "Increments the numeric value of a key by a number and sets its expiration time. Uses \
              0 as initial value if the key doesn't exist.",
    run: Run::Shard(increx),
    ..STRING
}];

/// The options, with their values unparsed.
#[derive(Default)]
struct Words<'a> {
    /// The increment, and whether it is a float.
    by: Option<(&'a [u8], bool)>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<Expiry<'a>>,
    persists: bool,
    /// `ENX`: an existing expiry is kept.
    keeps_expiry: bool,
}

impl<'a> Words<'a> {
    /// Each option may appear once.
    fn parse(mut options: Options<'a>) -> Result<Self, Error> {
        let mut words = Self::default();
        while let Some(word) = options.next() {
            let is_again = match word {
                _ if is(word, "BYINT") => words.by.replace((options.value()?, false)).is_some(),
                _ if is(word, "BYFLOAT") => words.by.replace((options.value()?, true)).is_some(),
                _ if is(word, "LBOUND") => words.lower.replace(options.value()?).is_some(),
                _ if is(word, "UBOUND") => words.upper.replace(options.value()?).is_some(),
                _ if is(word, "SATURATE") => std::mem::replace(&mut words.saturates, true),
                _ if is(word, "PERSIST") => std::mem::replace(&mut words.persists, true),
                _ if is(word, "ENX") => std::mem::replace(&mut words.keeps_expiry, true),
                _ => {
                    let clock = Clock::of(word).ok_or(Error::Syntax)?;
                    words.expiry.replace(Expiry { clock, amount: options.value()? }).is_some()
                }
            };
            if is_again {
                return Err(Error::Syntax);
            }
        }
        let excludes = words.persists && (words.expiry.is_some() || words.keeps_expiry);
        if excludes { Err(Error::Syntax) } else { Ok(words) }
    }
}

/// The numeric type of a counter.
trait Number: Copy + PartialOrd {
    const BAD_INCREMENT: Error;
    const BAD_LOWER: Error;
    const BAD_UPPER: Error;
    const ENCODING: Encoding;
    const EVENT: Event;

    fn parse(text: &[u8]) -> Option<Self>;
    /// Parses the increment, which must be finite.
    fn increment(text: &[u8]) -> Result<Self, Error>;
    /// Parses the stored value, which must be finite.
    fn stored(string: StringRef<'_>) -> Result<Self, Error>;
    /// The range of values that can be stored.
    fn range() -> RangeInclusive<Self>;
    /// The sum, if it is within that range.
    fn plus(self, by: Self) -> Option<Self>;
    /// The difference, or an error if it overflows.
    fn minus(self, old: Self) -> Result<Self, Error>;
    fn write(self, out: &mut Vec<u8>);
    fn tell(self, reply: &mut Reply<'_>);
}

impl Number for i64 {
    const BAD_INCREMENT: Error = Error::Line("ERR Increment is not an integer or out of range");
    const BAD_LOWER: Error = Error::Line("ERR LBOUND is not an integer or out of range");
    const BAD_UPPER: Error = Error::Line("ERR UBOUND is not an integer or out of range");
    const ENCODING: Encoding = Encoding::Natural;
    const EVENT: Event = Event::INCRBY;

    fn parse(text: &[u8]) -> Option<Self> {
        parse_i64(text)
    }

    fn increment(text: &[u8]) -> Result<Self, Error> {
        parse_i64(text).ok_or(Self::BAD_INCREMENT)
    }

    fn stored(string: StringRef<'_>) -> Result<Self, Error> {
        string.integer().ok_or(Error::NotInteger)
    }

    fn range() -> RangeInclusive<Self> {
        Self::MIN..=Self::MAX
    }

    fn plus(self, by: Self) -> Option<Self> {
        self.checked_add(by)
    }

    fn minus(self, old: Self) -> Result<Self, Error> {
        self.checked_sub(old).ok_or(Error::Line("ERR applied increment would overflow"))
    }

    fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(itoa::Buffer::new().format(self).as_bytes());
    }

    fn tell(self, reply: &mut Reply<'_>) {
        reply.integer(self);
    }
}

impl Number for LongDouble {
    const BAD_INCREMENT: Error = Error::Line("ERR Increment is not a valid float");
    const BAD_LOWER: Error = Error::Line("ERR LBOUND is not a valid float");
    const BAD_UPPER: Error = Error::Line("ERR UBOUND is not a valid float");
    const ENCODING: Encoding = Encoding::Text;
    const EVENT: Event = Event::INCRBYFLOAT;

    fn parse(text: &[u8]) -> Option<Self> {
        Self::parse(text)
    }

    fn increment(text: &[u8]) -> Result<Self, Error> {
        const INFINITE: Error = Error::Line("ERR BYFLOAT increment cannot be Infinity");
        let by = Self::parse(text).ok_or(Self::BAD_INCREMENT)?;
        if by.is_finite() { Ok(by) } else { Err(INFINITE) }
    }

    fn stored(string: StringRef<'_>) -> Result<Self, Error> {
        let value = float(string)?;
        if value.is_finite() { Ok(value) } else { Err(Error::Line("ERR value cannot be Infinity")) }
    }

    fn range() -> RangeInclusive<Self> {
        Self::smallest()..=Self::largest()
    }

    fn plus(self, by: Self) -> Option<Self> {
        self.checked_add(by)
    }

    fn minus(self, old: Self) -> Result<Self, Error> {
        self.checked_sub(old).ok_or(Error::Line("ERR applied increment would be Infinity"))
    }

    fn write(self, out: &mut Vec<u8>) {
        Self::write(self, out);
    }

    fn tell(self, reply: &mut Reply<'_>) {
        let mut digits = Vec::new();
        Self::write(self, &mut digits);
        reply.digits(&digits);
    }
}

fn increx(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let words = Words::parse(Options::new(call.args, 2))?;
    match words.by {
        Some((by, true)) => count::<LongDouble>(shard, call, &words, by),
        Some((by, false)) => count::<i64>(shard, call, &words, by),
        None => count::<i64>(shard, call, &words, b"1"),
    }
}

/// The bounds of the result, clamped to the range that can be stored.
fn bounds<N: Number>(words: &Words<'_>) -> Result<RangeInclusive<N>, Error> {
    let (least, most) = N::range().into_inner();
    let bound =
        |text: Option<&[u8]>, error| text.map(|text| N::parse(text).ok_or(error)).transpose();
    let lower = bound(words.lower, N::BAD_LOWER)?.unwrap_or(least);
    let upper = bound(words.upper, N::BAD_UPPER)?.unwrap_or(most);
    if lower > upper {
        return Err(Error::Line("ERR LBOUND can't be greater than UBOUND"));
    }
    Ok(if lower < least { least } else { lower }..=if upper > most { most } else { upper })
}

fn count<N: Number>(
    shard: &mut Shard,
    call: &mut Call<'_>,
    words: &Words<'_>,
    by: &[u8],
) -> Result<(), Error> {
    let by = N::increment(by)?;
    let bounds = bounds::<N>(words)?;
    if words.keeps_expiry && words.expiry.is_none() {
        return Err(Error::Line("ERR ENX flag requires an expiration"));
    }
    let until = words.expiry.map(|expiry| expiry.time(call.now, call.spec)).transpose()?;
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let zero = N::increment(b"0")?;
    let value = old.map_or(Ok(zero), |found| N::stored(shard.string(found)?))?;
    let new = match value.plus(by) {
        Some(sum) if bounds.contains(&sum) => Some(sum),
        _ if !words.saturates => None,
        sum => {
            let is_below = sum.map_or(by < zero, |sum| sum < *bounds.start());
            Some(if is_below { *bounds.start() } else { *bounds.end() })
        }
    };
    let step = new.map_or(Ok(zero), |new| new.minus(value))?;
    if let Some(new) = new {
        let had_expiry = old.is_some_and(|found| shard.expiry(found).is_some());
        let until = until.filter(|_| !(words.keeps_expiry && had_expiry));
        put(shard, call, (key, old), new, (until, words.persists))?;
    }
    call.reply.array(2);
    new.unwrap_or(value).tell(&mut call.reply);
    step.tell(&mut call.reply);
    Ok(())
}

/// Stores a counter. Its expiry is kept, unless a new one is given or `persists` is set.
fn put<N: Number>(
    shard: &mut Shard,
    call: &Call<'_>,
    (key, old): (Key<'_>, Option<Found>),
    value: N,
    (until, persists): (Option<UnixMs>, bool),
) -> Result<(), Error> {
    if until.is_some_and(|until| until <= call.now) && !shard.manner.replays {
        if let Some(found) = old {
            shard.remove(call.db, key, found);
            shard.changed(call.db, key, Event::DEL);
        }
        return Ok(());
    }
    let before = old.and_then(|found| shard.expiry(found));
    let kept = before.filter(|_| !persists);
    let mut digits = Vec::new();
    value.write(&mut digits);
    shard.put_string(call.db, key, old, &digits, until.or(kept), N::ENCODING)?;
    shard.changed(call.db, key, N::EVENT);
    match until {
        Some(_) => shard.changed(call.db, key, Event::EXPIRE),
        None if persists && before.is_some() => shard.changed(call.db, key, Event::PERSIST),
        None => {}
    }
    Ok(())
}
