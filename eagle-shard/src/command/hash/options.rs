//! The options of `HEXPIRE`, `HGETEX` and `HSETEX`. They may appear before and after the fields, in
//! any order.

use crate::{
    call::{Call, UnixMs},
    command::{
        args::{Clock, integer, is, unix_ms},
        expiry::Conditions,
    },
    error::Error,
};

/// The latest time at which a field may expire.
const TIME_MAX: u64 = (1 << 46) - 2;

const CLOCKS: [(&str, Clock); 4] =
    [("EX", Clock::EX), ("PX", Clock::PX), ("EXAT", Clock::EXAT), ("PXAT", Clock::PXAT)];

const FIELD_COUNT_NOT_POSITIVE: Error =
    Error::Line("ERR Parameter `numFields` should be greater than 0");
const INVALID_FIELD_COUNT: Error = Error::Line("ERR invalid number of fields");
const TOO_FEW_FIELDS: Error = Error::Line("ERR wrong number of arguments");
const NO_FIELD: Error =
    Error::Line("ERR FIELDS requires at least numfields and one field argument");
const FIELDS_MISSING: Error = Error::Line("ERR missing FIELDS argument");
const FIELDS_TWICE: Error = Error::Line("ERR FIELDS keyword specified multiple times");
const TIME_MISSING: Error = Error::Line("ERR missing expire time");
const CONDITION_TWICE: Error = Error::Line("ERR Multiple condition flags specified");
const EXISTENCE_TWICE: Error = Error::Line("ERR Only one of FXX or FNX arguments can be specified");
const GET_LIFETIME_TWICE: Error =
    Error::Line("ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified");
const SET_LIFETIME_TWICE: Error =
    Error::Line("ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified");

/// The command whose options are parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldCommand {
    /// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` or `HPEXPIREAT`.
    Expire,
    /// `HGETEX`
    Get,
    /// `HSETEX`
    Set,
}

/// How the command changes the TTLs of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Lifetime {
    #[default]
    Unsaid,
    Keep,
    Persist,
    Until(UnixMs),
}

/// The fields and options of a command.
#[derive(Default)]
pub(super) struct FieldOptions<'a> {
    /// The fields. For `HSETEX`, each is followed by its value.
    pub(super) words: Vec<&'a [u8]>,
    pub(super) lifetime: Lifetime,
    /// `FXX` (true) or `FNX` (false).
    pub(super) must_exist: Option<bool>,
    /// `NX`, `XX`, `GT` or `LT`.
    condition: Option<&'a [u8]>,
}

impl<'a> FieldOptions<'a> {
    /// Parses the arguments. `None` if one is unknown: then the error reply is written.
    pub(super) fn parse(call: &mut Call<'a>, command: FieldCommand) -> Result<Option<Self>, Error> {
        let mut options = Self::default();
        let mut at = if command == FieldCommand::Expire { 3 } else { 2 };
        while let Some(word) = call.args.get(at) {
            let taken = match command {
                _ if is(word, "FIELDS") => options.parse_fields(call, at, command)?,
                FieldCommand::Expire => options.parse_condition(word)?,
                FieldCommand::Set if is(word, "FNX") || is(word, "FXX") => {
                    if options.must_exist.replace(is(word, "FXX")).is_some() {
                        return Err(EXISTENCE_TWICE);
                    }
                    1
                }
                FieldCommand::Get | FieldCommand::Set => {
                    options.parse_lifetime(call, at, command)?
                }
            };
            if taken == 0 {
                let name = word.split(|byte| *byte == 0).next().unwrap_or_default();
                call.reply.error_bytes(&[b"ERR unknown argument: ", name].concat());
                return Ok(None);
            }
            at += taken;
        }
        if options.words.is_empty() { Err(FIELDS_MISSING) } else { Ok(Some(options)) }
    }

    /// The condition on the current TTL of a field.
    pub(super) fn conditions(&self) -> Conditions {
        self.condition.map(Conditions::of).unwrap_or_default()
    }

    /// Parses `FIELDS count field...`. Returns the number of arguments consumed.
    fn parse_fields(
        &mut self,
        call: &Call<'a>,
        at: usize,
        command: FieldCommand,
    ) -> Result<usize, Error> {
        if !self.words.is_empty() {
            return Err(FIELDS_TWICE);
        }
        let is_expire = command == FieldCommand::Expire;
        if is_expire && at + 2 >= call.args.len() {
            return Err(NO_FIELD);
        }
        let count = call.args.get(at + 1).ok_or(Error::Arity(call.spec.name))?;
        let count = integer(count).ok().and_then(|count| usize::try_from(count).ok());
        let invalid = if is_expire { FIELD_COUNT_NOT_POSITIVE } else { INVALID_FIELD_COUNT };
        let count = count.filter(|count| *count > 0).ok_or(invalid)?;
        let len = count.saturating_mul(if command == FieldCommand::Set { 2 } else { 1 });
        if len > call.args.len() - at - 2 {
            return Err(TOO_FEW_FIELDS);
        }
        self.words = call.args.from(at + 2).iter().take(len).collect();
        Ok(2 + len)
    }

    /// Parses a condition. Returns the number of arguments consumed, or 0 if it is not a condition.
    fn parse_condition(&mut self, word: &'a [u8]) -> Result<usize, Error> {
        if !["NX", "XX", "GT", "LT"].iter().any(|name| is(word, name)) {
            return Ok(0);
        }
        match self.condition.replace(word) {
            Some(before) if !before.eq_ignore_ascii_case(word) => Err(CONDITION_TWICE),
            _ => Ok(1),
        }
    }

    /// Parses a TTL option. Returns the number of arguments consumed, or 0 if it is not a TTL
    /// option.
    fn parse_lifetime(
        &mut self,
        call: &Call<'_>,
        at: usize,
        command: FieldCommand,
    ) -> Result<usize, Error> {
        let (bare_name, bare, twice) = match command {
            FieldCommand::Set => ("KEEPTTL", Lifetime::Keep, SET_LIFETIME_TWICE),
            _ => ("PERSIST", Lifetime::Persist, GET_LIFETIME_TWICE),
        };
        let word = call.arg(at)?;
        let clock = CLOCKS.into_iter().find(|(name, _)| is(word, name));
        if clock.is_none() && !is(word, bare_name) {
            return Ok(0);
        }
        if self.lifetime != Lifetime::Unsaid {
            return Err(twice);
        }
        let Some((_, clock)) = clock else {
            self.lifetime = bare;
            return Ok(1);
        };
        let amount = call.args.get(at + 1).ok_or(TIME_MISSING)?;
        self.lifetime = Lifetime::Until(parse_time(call, clock, amount)?);
        Ok(2)
    }
}

/// Parses an expiry argument.
pub(super) fn parse_time(call: &Call<'_>, clock: Clock, text: &[u8]) -> Result<UnixMs, Error> {
    let amount = integer(text)?;
    if amount < 0 {
        return Err(Error::Line("ERR invalid expire time, must be >= 0"));
    }
    let time = clock.time(amount, call.now).filter(|time| *time as u64 <= TIME_MAX);
    time.map(unix_ms).ok_or(Error::InvalidExpire(call.spec.name))
}
