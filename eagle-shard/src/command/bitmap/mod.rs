//! Bitmap commands: `SETBIT`, `GETBIT`, `BITCOUNT` and `BITPOS`.
//!
//! Setting a bit writes one byte as `SETRANGE` does, so only one chunk of a long string is
//! rewritten. `bits` counts and searches, `field` implements `BITFIELD`, and `operation` `BITOP`.
//!
//! `BITCOUNT` and `BITPOS` validate their range before they look up the key.

use std::ops::Range;

use super::{
    args::{self, is_keyword},
    first_key_at,
};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{StringEncoding, StringRef},
};

mod bits;
pub(super) mod field;
pub(super) mod operation;

/// Spec defaults for bitmap commands.
const BITMAP_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::BITMAP,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Bitmap,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "setbit",
        work: WorkBound::Arguments,
        syntax: "key offset value:integer",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "2.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Writes one bit of a string, which grows as needed, and returns the old bit.",
        value_reads: ValueReads::Planned(plan_bit),
        run: CommandRunner::Shard(setbit),
        ..BITMAP_DEFAULTS
    },
    CommandSpec {
        name: "getbit",
        work: WorkBound::Arguments,
        syntax: "key offset",
        arity: 3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reads one bit of a string. Bits past its end are 0.",
        value_reads: ValueReads::Planned(plan_bit),
        run: CommandRunner::Shard(getbit),
        ..BITMAP_DEFAULTS
    },
    CommandSpec {
        name: "bitcount",
        work: WorkBound::Unbounded,
        syntax: "key [range: start end [unit@7.0.0: BYTE | BIT]]",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.6.0",
        complexity: "O(N)",
        summary: "Counts the 1 bits of a string, or of a range of it.",
        history: &[("7.0.0", "The range can have a unit: `BYTE|BIT`.")],
        value_reads: ValueReads::Planned(|value, call| plan_range(value, call, 2)),
        run: CommandRunner::Shard(bitcount),
        ..BITMAP_DEFAULTS
    },
    CommandSpec {
        name: "bitpos",
        work: WorkBound::Unbounded,
        syntax: "key bit:integer [range: start [end-unit-block: end [unit@7.0.0: BYTE | BIT]]]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.8.7",
        complexity: "O(N)",
        summary: "Returns the offset of the first bit that has the given value.",
        history: &[("7.0.0", "The range can have a unit: `BYTE|BIT`.")],
        value_reads: ValueReads::Planned(|value, call| plan_range(value, call, 3)),
        run: CommandRunner::Shard(bitpos),
        ..BITMAP_DEFAULTS
    },
];

const BAD_OFFSET: Error = Error::Message("ERR bit offset is not an integer or out of range");
const BAD_BIT: Error = Error::Message("ERR bit is not an integer or out of range");
const NEITHER_BIT: Error = Error::Message("ERR The bit argument must be 1 or 0.");

/// Parses a bit offset, which must be within the maximum string length.
fn parse_bit_offset(arg: &[u8], shard: &Shard) -> Result<usize, Error> {
    let bit_offset =
        usize::try_from(args::integer(arg).map_err(|_| BAD_OFFSET)?).map_err(|_| BAD_OFFSET)?;
    if bit_offset / 8 < shard.string_len_max() { Ok(bit_offset) } else { Err(BAD_OFFSET) }
}

fn setbit(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let at = parse_bit_offset(call.arg(2)?, shard)?;
    let bit = match args::integer(call.arg(3)?) {
        Ok(bit @ 0..=1) => bit as u8,
        _ => return Err(BAD_BIT),
    };
    let (index, shift) = (at / 8, 7 - at % 8);
    let old = shard.find(call.db, key, call.now);
    // `is_raw`: `OBJECT ENCODING` already reports `raw`. `is_within`: the string has this byte.
    let (byte, is_raw, is_within) = match old {
        Some(found) => {
            let string = shard.string(found)?;
            // Redis converts the string to the raw encoding even if the bit does not change.
            let is_within = index < string.len();
            (
                bits::byte_at(string, index),
                is_within && shard.string_encoding(found) == StringEncoding::Raw,
                is_within,
            )
        }
        None => (0, false, false),
    };
    let changed = byte & !(1 << shift) | bit << shift;
    if changed != byte || !is_raw {
        shard.set_range(call.db, key, old, index, &[changed])?;
    }
    if changed != byte || !is_within {
        shard.notify(call.db, key, KeyEvent::SETBIT);
    }
    call.reply.integer(i64::from(byte >> shift & 1));
    Ok(())
}

fn getbit(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let at = parse_bit_offset(call.arg(2)?, shard)?;
    let byte = match shard.find_for_read(call.db, key, call.now) {
        Some(found) => bits::byte_at(shard.string(found)?, at / 8),
        None => 0,
    };
    call.reply.integer(i64::from(byte >> (7 - at % 8) & 1));
    Ok(())
}

fn bitcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let limits = match call.args.len() {
        2 => None,
        4..=5 => {
            let (start, end) = (args::integer(call.arg(2)?)?, args::integer(call.arg(3)?)?);
            Some((start, end, RangeUnit::parse(call.args.get(4))?))
        }
        _ => return Err(Error::Syntax),
    };
    let Some(found) = shard.find_for_read(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let string = shard.string(found)?;
    let range = match limits {
        None => 0..string.len() * 8,
        Some((start, end, _)) if start < 0 && end < 0 && start > end => 0..0,
        Some((start, end, unit)) => unit.range(string, start, end),
    };
    call.reply.integer(bits::count(string, range) as i64);
    Ok(())
}

fn bitpos(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let wanted = match args::integer(call.arg(2)?)? {
        bit @ 0..=1 => bit == 1,
        _ => return Err(NEITHER_BIT),
    };
    let limits = match call.args.len() {
        3 => None,
        4..=6 => {
            let start = args::integer(call.arg(3)?)?;
            let unit = RangeUnit::parse(call.args.get(5))?;
            Some((start, call.args.get(4).map_or(Ok(-1), args::integer)?, unit))
        }
        _ => return Err(Error::Syntax),
    };
    let Some(found) = shard.find_for_read(call.db, key, call.now) else {
        // A missing key is an infinite string of zeros.
        call.reply.integer(if wanted { -1 } else { 0 });
        return Ok(());
    };
    let string = shard.string(found)?;
    let range = match limits {
        None => 0..string.len() * 8,
        Some((start, end, unit)) => unit.range(string, start, end),
    };
    // The string is padded with zeros, unless the range has an explicit end.
    let is_zero_padded = !wanted && !range.is_empty() && call.args.len() < 5;
    let past_end = is_zero_padded.then_some(string.len() * 8);
    let position = bits::find(string, range, wanted).or(past_end);
    call.reply.integer(position.map_or(-1, |position| position as i64));
    Ok(())
}

/// The unit of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeUnit {
    Bytes,
    Bits,
}

impl RangeUnit {
    fn parse(arg: Option<&[u8]>) -> Result<Self, Error> {
        match arg {
            Some(arg) if is_keyword(arg, "BIT") => Ok(Self::Bits),
            Some(arg) if !is_keyword(arg, "BYTE") => Err(Error::Syntax),
            _ => Ok(Self::Bytes),
        }
    }

    /// The bit range for the inclusive `start` and `end`. Negative values count from the end of the
    /// string.
    fn range(self, string: StringRef<'_>, start: i64, end: i64) -> Range<usize> {
        let scale = if self == Self::Bits { 1 } else { 8 };
        let len = (string.len() * 8 / scale) as i64;
        let resolve = |at: i64| if at < 0 { at.saturating_add(len).max(0) } else { at };
        let (start, end) = (resolve(start), resolve(end).min(len - 1));
        if start > end { 0..0 } else { start as usize * scale..(end as usize + 1) * scale }
    }
}

fn plan_bit(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let byte = parse_bit_offset(call.arg(2)?, value.shard)? / 8;
    value.fetch_bytes(byte..byte + 1)
}

/// The planner of a command with an optional range from the argument `first` on.
fn plan_range(value: &PlannedValue<'_>, call: &Call<'_>, first: usize) -> Result<(), Error> {
    let start = call.args.get(first).map_or(Ok(0), args::integer)?;
    let end = call.args.get(first + 1).map_or(Ok(-1), args::integer)?;
    let bits = RangeUnit::parse(call.args.get(first + 2))?.range(value.string()?, start, end);
    value.fetch_bytes(bits.start / 8..bits.end.div_ceil(8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_the_string() {
        // Ranges of a 5-byte string, in bytes and in bits.
        let string = StringRef::Whole(b"12345");
        for (start, end, bytes, bits) in [
            (0, -1, 0..40, 0..40),
            (1, 2, 8..24, 1..3),
            (-2, -1, 24..40, 38..40),
            (-100, 0, 0..8, 0..1),
            (4, 100, 32..40, 4..40),
            (5, 100, 0..0, 5..40),
            (i64::MIN, i64::MAX, 0..40, 0..40),
            (3, 2, 0..0, 0..0),
        ] {
            assert_eq!(RangeUnit::Bytes.range(string, start, end), bytes, "{start} {end}");
            assert_eq!(RangeUnit::Bits.range(string, start, end), bits, "{start} {end}");
        }
        assert_eq!(RangeUnit::Bytes.range(StringRef::Whole(b""), 0, -1), 0..0);
    }
}
