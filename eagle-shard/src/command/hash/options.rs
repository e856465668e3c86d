//! The options of `HEXPIRE`, `HGETEX` and `HSETEX`. They may appear before and after the fields, in
//! any order.

use crate::{
    call::{Call, UnixMs},
    command::{
        args::{ExpiryFormat, integer, is_keyword, unix_ms},
        expiry::ExpireConditions,
    },
    error::Error,
    shard::Shard,
};

const EXPIRY_FORMATS: [(&str, ExpiryFormat); 4] = [
    ("EX", ExpiryFormat::EX),
    ("PX", ExpiryFormat::PX),
    ("EXAT", ExpiryFormat::EXAT),
    ("PXAT", ExpiryFormat::PXAT),
];

const FIELD_COUNT_NOT_POSITIVE: Error =
    Error::Message("ERR Parameter `numFields` should be greater than 0");
const INVALID_FIELD_COUNT: Error = Error::Message("ERR invalid number of fields");
const TOO_FEW_FIELDS: Error = Error::Message("ERR wrong number of arguments");
const NO_FIELD: Error =
    Error::Message("ERR FIELDS requires at least numfields and one field argument");
const FIELDS_MISSING: Error = Error::Message("ERR missing FIELDS argument");
const FIELDS_TWICE: Error = Error::Message("ERR FIELDS keyword specified multiple times");
const TIME_MISSING: Error = Error::Message("ERR missing expire time");
const CONDITION_TWICE: Error = Error::Message("ERR Multiple condition flags specified");
const EXISTENCE_TWICE: Error =
    Error::Message("ERR Only one of FXX or FNX arguments can be specified");
const GET_TTL_TWICE: Error =
    Error::Message("ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified");
const SET_TTL_TWICE: Error =
    Error::Message("ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified");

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

/// What happens to a time after [`UnixMs::FIELD_EXPIRY_MAX`]. A planner always clamps it, which at
/// worst fetches records for a command that then fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FarExpiry {
    Refuse,
    Clamp,
}

impl FarExpiry {
    /// For the current command. What another server has executed must not fail here.
    pub(super) fn of(shard: &Shard) -> Self {
        if shard.exec_options.is_replicated { Self::Clamp } else { Self::Refuse }
    }
}

/// How the command changes the TTLs of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FieldTtl {
    #[default]
    Unspecified,
    Keep,
    Persist,
    ExpireAt(UnixMs),
}

/// The fields and options of a command.
#[derive(Default)]
pub(super) struct FieldOptions<'a> {
    /// The fields. For `HSETEX`, each is followed by its value.
    pub(super) field_args: Vec<&'a [u8]>,
    pub(super) ttl: FieldTtl,
    /// `FXX` (true) or `FNX` (false).
    pub(super) must_exist: Option<bool>,
    /// `NX`, `XX`, `GT` or `LT`.
    condition: Option<&'a [u8]>,
}

impl<'a> FieldOptions<'a> {
    /// Parses the arguments. `None` if one is unknown: then the error reply is written.
    pub(super) fn parse(
        call: &mut Call<'a>,
        command: FieldCommand,
        far: FarExpiry,
    ) -> Result<Option<Self>, Error> {
        let mut options = Self::default();
        let mut at = if command == FieldCommand::Expire { 3 } else { 2 };
        while let Some(option) = call.args.get(at) {
            let consumed = match command {
                _ if is_keyword(option, "FIELDS") => options.parse_fields(call, at, command)?,
                FieldCommand::Expire => options.parse_condition(option)?,
                FieldCommand::Set if is_keyword(option, "FNX") || is_keyword(option, "FXX") => {
                    if options.must_exist.replace(is_keyword(option, "FXX")).is_some() {
                        return Err(EXISTENCE_TWICE);
                    }
                    1
                }
                FieldCommand::Get | FieldCommand::Set => {
                    options.parse_ttl(call, at, command, far)?
                }
            };
            if consumed == 0 {
                let name = option.split(|byte| *byte == 0).next().unwrap_or_default();
                call.reply.error_bytes(&[b"ERR unknown argument: ", name].concat());
                return Ok(None);
            }
            at += consumed;
        }
        if options.field_args.is_empty() { Err(FIELDS_MISSING) } else { Ok(Some(options)) }
    }

    /// The condition on the current TTL of a field.
    pub(super) fn conditions(&self) -> ExpireConditions {
        self.condition.map(ExpireConditions::from_option).unwrap_or_default()
    }

    /// Parses `FIELDS count field...`. Returns the number of arguments consumed.
    fn parse_fields(
        &mut self,
        call: &Call<'a>,
        at: usize,
        command: FieldCommand,
    ) -> Result<usize, Error> {
        if !self.field_args.is_empty() {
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
        self.field_args = call.args.from(at + 2).iter().take(len).collect();
        Ok(2 + len)
    }

    /// Parses a condition. Returns the number of arguments consumed, or 0 if it is not a condition.
    fn parse_condition(&mut self, option: &'a [u8]) -> Result<usize, Error> {
        if !["NX", "XX", "GT", "LT"].iter().any(|name| is_keyword(option, name)) {
            return Ok(0);
        }
        match self.condition.replace(option) {
            Some(before) if !before.eq_ignore_ascii_case(option) => Err(CONDITION_TWICE),
            _ => Ok(1),
        }
    }

    /// Parses a TTL option. Returns the number of arguments consumed, or 0 if it is not a TTL
    /// option.
    fn parse_ttl(
        &mut self,
        call: &Call<'_>,
        at: usize,
        command: FieldCommand,
        far: FarExpiry,
    ) -> Result<usize, Error> {
        let (bare_name, bare, twice) = match command {
            FieldCommand::Set => ("KEEPTTL", FieldTtl::Keep, SET_TTL_TWICE),
            _ => ("PERSIST", FieldTtl::Persist, GET_TTL_TWICE),
        };
        let option = call.arg(at)?;
        let format = EXPIRY_FORMATS.into_iter().find(|(name, _)| is_keyword(option, name));
        if format.is_none() && !is_keyword(option, bare_name) {
            return Ok(0);
        }
        if self.ttl != FieldTtl::Unspecified {
            return Err(twice);
        }
        let Some((_, format)) = format else {
            self.ttl = bare;
            return Ok(1);
        };
        let amount = call.args.get(at + 1).ok_or(TIME_MISSING)?;
        self.ttl = FieldTtl::ExpireAt(parse_time(call, format, amount, far)?);
        Ok(2)
    }
}

/// Parses an expiry argument.
pub(super) fn parse_time(
    call: &Call<'_>,
    format: ExpiryFormat,
    text: &[u8],
    far: FarExpiry,
) -> Result<UnixMs, Error> {
    let amount = integer(text)?;
    if amount < 0 {
        return Err(Error::Message("ERR invalid expire time, must be >= 0"));
    }
    match format.to_unix_ms(amount, call.now).map(unix_ms) {
        Some(time) if time <= UnixMs::FIELD_EXPIRY_MAX => Ok(time),
        Some(_) if far == FarExpiry::Clamp => Ok(UnixMs::FIELD_EXPIRY_MAX),
        _ => Err(Error::InvalidExpire(call.spec.name)),
    }
}
