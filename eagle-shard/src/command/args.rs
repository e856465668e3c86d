//! Parses the arguments of commands: integers, options, and expiry times.
//!
//! Accepts the same input as Redis 7.2, and detects errors in the same order. Options are
//! case-insensitive. If an option is repeated, its last value is used. Mutually exclusive options
//! are a syntax error.

use eagle_resp::{Args, number};

use super::compare::{ConditionOp, ValueCondition};
pub use crate::call::is_keyword;
use crate::{
    call::{DbId, UnixMs},
    error::Error,
    spec::CommandSpec,
};

/// A 64-bit integer.
pub fn integer(arg: &[u8]) -> Result<i64, Error> {
    number::parse_i64(arg).ok_or(Error::NotInteger)
}

/// A 32-bit integer, where Redis uses an `int`.
pub fn integer_i32(arg: &[u8]) -> Result<i32, Error> {
    const RANGE: &str = "ERR value is out of range, value must between -2147483648 and 2147483647";
    i32::try_from(integer(arg)?).map_err(|_| Error::Message(RANGE))
}

/// Parses a database index, which must be below `count`.
pub fn database(arg: &[u8], count: u16) -> Result<DbId, Error> {
    let index = u16::try_from(integer_i32(arg)?).map_err(|_| Error::DbOutOfRange)?;
    if index < count { Ok(DbId(index)) } else { Err(Error::DbOutOfRange) }
}

/// An iterator over the optional arguments of a command.
#[derive(Clone, Copy, Debug)]
pub struct OptionParser<'a> {
    args: Args<'a>,
    next: usize,
}

impl<'a> OptionParser<'a> {
    /// Starts at argument `first`.
    #[must_use]
    pub fn new(args: Args<'a>, first: usize) -> Self {
        Self { args, next: first }
    }

    /// The value of the current option, or a syntax error if it is missing.
    pub fn value(&mut self) -> Result<&'a [u8], Error> {
        self.next().ok_or(Error::Syntax)
    }
}

impl<'a> Iterator for OptionParser<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let arg = self.args.get(self.next)?;
        self.next += 1;
        Some(arg)
    }
}

/// The unit of an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Milliseconds,
}

/// The origin of an expiry time: now, or the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeOrigin {
    Now,
    Epoch,
}

/// The unit and origin of an expiry option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExpiryFormat {
    pub(super) unit: TimeUnit,
    pub(super) origin: TimeOrigin,
}

impl ExpiryFormat {
    /// `EX`
    pub(super) const EX: Self = Self { unit: TimeUnit::Seconds, origin: TimeOrigin::Now };
    /// `PX`
    pub(super) const PX: Self = Self { unit: TimeUnit::Milliseconds, origin: TimeOrigin::Now };
    /// `EXAT`
    pub(super) const EXAT: Self = Self { unit: TimeUnit::Seconds, origin: TimeOrigin::Epoch };
    /// `PXAT`
    pub(super) const PXAT: Self = Self { unit: TimeUnit::Milliseconds, origin: TimeOrigin::Epoch };

    pub(crate) fn from_option(keyword: &[u8]) -> Option<Self> {
        let keywords =
            [("EX", Self::EX), ("PX", Self::PX), ("EXAT", Self::EXAT), ("PXAT", Self::PXAT)];
        keywords.into_iter().find(|(known, _)| is_keyword(keyword, known)).map(|(_, format)| format)
    }

    /// Converts `amount` to Unix milliseconds. `None` on 64-bit overflow.
    pub(super) fn to_unix_ms(self, amount: i64, now: UnixMs) -> Option<i64> {
        let ms = match self.unit {
            TimeUnit::Seconds => amount.checked_mul(1000)?,
            TimeUnit::Milliseconds => amount,
        };
        match self.origin {
            TimeOrigin::Now => ms.checked_add_unsigned(now.0),
            TimeOrigin::Epoch => Some(ms),
        }
    }
}

/// An unparsed expiry of `SET`, `SETEX` or `GETEX`. It is validated later, because these commands
/// check other things first.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryArg<'a> {
    pub(super) format: ExpiryFormat,
    pub(super) amount: &'a [u8],
}

impl ExpiryArg<'_> {
    /// The absolute expiry time: after the epoch, and capped at the 48-bit maximum that a stored
    /// key can have.
    pub(super) fn resolve(self, now: UnixMs, spec: &CommandSpec) -> Result<UnixMs, Error> {
        let amount = integer(self.amount)?;
        let time = if amount > 0 { self.format.to_unix_ms(amount, now) } else { None };
        time.map(unix_ms).ok_or(Error::InvalidExpire(spec.name))
    }
}

/// Clamps a time to the range that can be stored: from the epoch to the 48-bit maximum.
pub(super) fn unix_ms(ms: i64) -> UnixMs {
    UnixMs(u64::try_from(ms).unwrap_or(0)).min(UnixMs::MAX)
}

/// How a command changes the expiry of a key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum TtlOption<'a> {
    /// No option was given.
    #[default]
    Unspecified,
    /// `KEEPTTL`.
    Keep,
    /// `PERSIST`.
    Persist,
    /// `EX`, `PX`, `EXAT` or `PXAT`.
    Expire(ExpiryArg<'a>),
}

impl<'a> TtlOption<'a> {
    /// Parses `EX`, `PX`, `EXAT` or `PXAT` with its value.
    fn parse_expiry(self, keyword: &[u8], options: &mut OptionParser<'a>) -> Result<Self, Error> {
        let format = ExpiryFormat::from_option(keyword).ok_or(Error::Syntax)?;
        match self {
            Self::Unspecified => {}
            Self::Expire(before) if before.format == format => {}
            _ => return Err(Error::Syntax),
        }
        Ok(Self::Expire(ExpiryArg { format, amount: options.value()? }))
    }
}

/// The condition under which a key is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SetCondition<'a> {
    /// Always.
    #[default]
    Always,
    /// `NX`: if it does not exist.
    IfAbsent,
    /// `XX`: if it exists.
    IfPresent,
    /// `IFEQ` and similar: if its value passes the comparison.
    If(ValueCondition<'a>),
}

impl<'a> SetCondition<'a> {
    /// Parses a condition and its value, if any. Returns false if the argument is not a condition.
    /// Only the same condition may be repeated.
    fn parse_option(
        &mut self,
        keyword: &[u8],
        options: &mut OptionParser<'a>,
    ) -> Result<bool, Error> {
        let condition = match ConditionOp::parse(keyword) {
            Some(test) => Self::If(test.with_operand(options.value()?)),
            None if is_keyword(keyword, "NX") => Self::IfAbsent,
            None if is_keyword(keyword, "XX") => Self::IfPresent,
            None => return Ok(false),
        };
        let is_same = match (*self, condition) {
            (Self::Always, _) => true,
            (Self::If(before), Self::If(now)) => before.op == now.op,
            (before, now) => before == now,
        };
        *self = condition;
        if is_same { Ok(true) } else { Err(Error::Syntax) }
    }
}

/// The options of `SET`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SetOptions<'a> {
    pub(super) condition: SetCondition<'a>,
    pub(super) get: bool,
    pub(super) ttl: TtlOption<'a>,
}

impl<'a> SetOptions<'a> {
    pub(super) fn parse(mut options: OptionParser<'a>) -> Result<Self, Error> {
        let mut set = Self::default();
        while let Some(keyword) = options.next() {
            if set.condition.parse_option(keyword, &mut options)? {
                continue;
            }
            match set.ttl {
                _ if is_keyword(keyword, "GET") => set.get = true,
                TtlOption::Unspecified | TtlOption::Keep if is_keyword(keyword, "KEEPTTL") => {
                    set.ttl = TtlOption::Keep;
                }
                ttl => set.ttl = ttl.parse_expiry(keyword, &mut options)?,
            }
        }
        Ok(set)
    }
}

/// The options of `GETEX`.
pub(super) fn parse_getex_options(mut options: OptionParser<'_>) -> Result<TtlOption<'_>, Error> {
    let mut ttl = TtlOption::Unspecified;
    while let Some(keyword) = options.next() {
        ttl = match ttl {
            TtlOption::Unspecified | TtlOption::Persist if is_keyword(keyword, "PERSIST") => {
                TtlOption::Persist
            }
            ttl => ttl.parse_expiry(keyword, &mut options)?,
        };
    }
    Ok(ttl)
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    #[test]
    fn invalid_and_overflowing_expiries_are_rejected() {
        // Zero, negative and overflowing amounts are rejected. Distant times are clamped.
        let now = UnixMs(1_000_000);
        let time = |format, amount: &str| {
            ExpiryArg { format, amount: amount.as_bytes() }.resolve(now, &CommandSpec::BLANK)
        };
        let refused = Err(Error::InvalidExpire(""));
        assert_eq!(time(ExpiryFormat::EX, "10"), Ok(UnixMs(1_010_000)));
        assert_eq!(time(ExpiryFormat::PX, "10"), Ok(UnixMs(1_000_010)));
        assert_eq!(time(ExpiryFormat::EXAT, "10"), Ok(UnixMs(10_000)));
        assert_eq!(time(ExpiryFormat::PXAT, "10"), Ok(UnixMs(10)));
        assert_eq!(time(ExpiryFormat::EX, "0"), refused);
        assert_eq!(time(ExpiryFormat::PXAT, "-1"), refused);
        assert_eq!(time(ExpiryFormat::EX, "9223372036854775"), refused);
        assert_eq!(time(ExpiryFormat::PX, "9223372036854775807"), refused);
        assert_eq!(time(ExpiryFormat::PXAT, "9223372036854775807"), Ok(UnixMs::MAX));
        assert_eq!(time(ExpiryFormat::PX, "x"), Err(Error::NotInteger));
    }

    #[test]
    fn options_that_exclude_each_other_are_refused() {
        // Repeating an option is fine. Mutually exclusive options and missing values are errors.
        let parse = |line: &str| {
            let owned: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
            SetOptions::parse(OptionParser::new(owned.as_args(), 0)).map(|_| ())
        };
        for fine in [
            "NX",
            "nx NX",
            "NX GET",
            "IFEQ a GET IFEQ b",
            "EX 1 EX 2",
            "KEEPTTL XX KEEPTTL",
            "get get px 7",
        ] {
            assert_eq!(parse(fine), Ok(()), "{fine}");
        }
        for wrong in [
            "NX XX",
            "NX IFEQ a",
            "IFEQ a XX",
            "IFEQ a IFNE b",
            "IFEQ",
            "EX",
            "EX 1 PX 2",
            "EX 1 EXAT 2",
            "KEEPTTL EX 1",
            "PXAT 1 KEEPTTL",
            "PERSIST",
            "",
        ] {
            assert_eq!(parse(wrong), Err(Error::Syntax), "{wrong}");
        }
    }
}
