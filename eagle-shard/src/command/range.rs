//! Byte-range commands on strings: `APPEND`, `STRLEN`, `GETRANGE` and `SETRANGE`.
//!
//! `StringEncoding` only records what `OBJECT ENCODING` reports.

use super::{STRING_DEFAULTS, args, first_key_at};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::ReadPlan,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, DeprecationInfo, KeyFlags, KeySpec, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::StringEncoding,
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "append",
        work: WorkBound::Arguments,
        syntax: "key value",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "2.0.0",
        complexity: "O(1) per byte written",
        time_class: TimeClass::NearlyConstant,
        summary: "Adds bytes to the end of a string, and returns its new length.",
        value_reads: ValueReads::Planned(plan_append),
        run: CommandRunner::Shard(append),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "strlen",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "2.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the bytes of a string.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(strlen),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "getrange",
        work: WorkBound::ReadCursor(slice_range),
        syntax: "key start end",
        arity: 4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.4.0",
        complexity: "O(N) for N returned bytes",
        summary: "Reads the bytes of a string between two offsets, both inclusive.",
        value_reads: ValueReads::Planned(plan_getrange),
        run: CommandRunner::Shard(getrange),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "substr",
        work: WorkBound::ReadCursor(slice_range),
        syntax: "key start end",
        arity: 4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.0.0",
        complexity: "O(N) for N returned bytes",
        summary: "An older name for GETRANGE.",
        deprecated: Some(DeprecationInfo { since: "2.0.0", replaced_by: "`GETRANGE`" }),
        value_reads: ValueReads::Planned(plan_getrange),
        run: CommandRunner::Shard(substr),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "setrange",
        work: WorkBound::Arguments,
        syntax: "key offset value",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "2.2.0",
        complexity: "O(1) per byte written",
        time_class: TimeClass::NearlyConstant,
        summary: "Writes bytes into a string at an offset, and fills any gap with zeros.",
        value_reads: ValueReads::Planned(plan_setrange),
        run: CommandRunner::Shard(setrange),
        ..STRING_DEFAULTS
    },
];

fn append(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let tail = call.arg(2)?;
    let old = shard.find(call.db, key, call.now);
    let len = match old {
        Some(found) if tail.is_empty() => make_raw(shard, call, key, found)?,
        _ => shard.append_string(call.db, key, old, tail)?,
    };
    shard.notify(call.db, key, KeyEvent::APPEND);
    call.reply.integer(len as i64);
    Ok(())
}

/// Converts a string to the raw encoding, as appending an empty value does. Returns its length.
fn make_raw(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    found: FoundKey,
) -> Result<usize, Error> {
    let string = shard.string(found)?;
    if shard.string_encoding(found) == StringEncoding::Raw {
        return Ok(string.len());
    }
    let (value, expires_at) = (string.to_vec(), shard.expiry(found));
    shard.put_string(call.db, key, Some(found), &value, expires_at, StringEncoding::Raw)?;
    Ok(value.len())
}

fn strlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let len = match shard.find_for_read(call.db, key, call.now) {
        Some(found) => shard.string_len(found)?,
        None => 0,
    };
    call.reply.integer(len as i64);
    Ok(())
}

fn getrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let (start, end) = (args::integer(call.arg(2)?)?, args::integer(call.arg(3)?)?);
    let Some(found) = shard.find_for_read(call.db, key, call.now) else {
        call.reply.bulk(b"");
        return Ok(());
    };
    let string = shard.string(found)?;
    match clamp_range(start, end, string.len()) {
        Some((start, end)) => string.slice(start, end).write_stored(shard, &mut call.reply),
        None => call.reply.bulk(b""),
    }
    Ok(())
}

/// Converts an inclusive range, whose negative indices count from the end, to a half-open range
/// within a string of this length. `None` if it is empty.
fn clamp_range(start: i64, end: i64, len: usize) -> Option<(usize, usize)> {
    let len = i64::try_from(len).ok()?;
    if start < 0 && end < 0 && start > end {
        return None;
    }
    let resolve = |at: i64| {
        if at < 0 { (len + at.max(-len)).max(0) } else { at }
    };
    let (start, end) = (resolve(start), resolve(end).min(len - 1));
    if start > end {
        return None;
    }
    Some((usize::try_from(start).ok()?, usize::try_from(end).ok()? + 1))
}

fn substr(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    getrange(shard, call)
}

fn setrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let (at, bytes) = (args::integer(call.arg(2)?)?, call.arg(3)?);
    let at = usize::try_from(at).map_err(|_| Error::OffsetOutOfRange)?;
    let old = shard.find(call.db, key, call.now);
    let len = shard.set_range(call.db, key, old, at, bytes)?;
    if !bytes.is_empty() {
        shard.notify(call.db, key, KeyEvent::SETRANGE);
    }
    call.reply.integer(len as i64);
    Ok(())
}

fn plan_append(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let len = value.string()?.len();
    value.fetch_bytes(len..len + call.arg(2)?.len())
}

fn plan_getrange(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (start, end) = (args::integer(call.arg(2)?)?, args::integer(call.arg(3)?)?);
    let (start, end) = clamp_range(start, end, value.string()?.len()).unwrap_or_default();
    value.fetch_bytes(start..end)
}

fn plan_setrange(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let at = usize::try_from(args::integer(call.arg(2)?)?).map_err(|_| Error::OffsetOutOfRange)?;
    value.fetch_bytes(at..at.saturating_add(call.arg(3)?.len()))
}

fn slice_range(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ReadPlan, Error> {
    let (start, end) = (args::integer(call.arg(2)?)?, args::integer(call.arg(3)?)?);
    let (start, end) = clamp_range(start, end, value.string()?.len()).unwrap_or_default();
    Ok(ReadPlan::bytes(start..end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_clamped_to_the_string() {
        // Redis' rules, case by case, for a string of 5 bytes; `None` is the empty string.
        for (start, end, expected) in [
            (0, -1, Some((0, 5))),
            (1, 3, Some((1, 4))),
            (-3, -2, Some((2, 4))),
            (-100, 1, Some((0, 2))),
            (2, 100, Some((2, 5))),
            (5, 10, None),
            (3, 1, None),
            (-1, -3, None),
            (0, -100, Some((0, 1))),
            (-100, -200, None),
            (-100, -50, Some((0, 1))),
            (i64::MIN, i64::MAX, Some((0, 5))),
        ] {
            assert_eq!(clamp_range(start, end, 5), expected, "{start} {end}");
        }
        assert_eq!(clamp_range(0, -1, 0), None);
    }
}
