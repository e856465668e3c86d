//! `BITFIELD`: integers of 1 to 64 bits anywhere in a string.
//!
//! All operations are parsed first, so an error in the last one changes nothing. They then run on
//! a [`FieldBuffer`], so that each byte of the stored string is looked up once. All changes are
//! written at once, however far apart they are.

use std::ops::Range;

use smallvec::SmallVec;

use super::{BAD_OFFSET, BITMAP_DEFAULTS};
use crate::{
    call::Call,
    command::{
        access,
        args::{self, OptionParser, is_keyword},
        discard_reply, first_key_at,
    },
    compact_sort::CompactSort,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, TimeClass, ValueReads,
        WorkBound,
    },
    tiering::PlannedValue,
    value::StringRef,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "bitfield",
        work: WorkBound::Arguments,
        variable_flags: Some(access::bitfield_key_flags),
        syntax: "key [operation: GET {get-block: encoding offset} | {write: [OVERFLOW \
                 {overflow-block: WRAP | SAT | FAIL}] {write-operation: SET {set-block: encoding \
                 offset value:integer} | INCRBY {incrby-block: encoding offset increment}}}]...",
        arity: -2,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE.union(KeyFlags::VARIABLE))
            .with_notes("The key is written only if there is a SET or INCRBY operation")],
        since: "3.2.0",
        complexity: "O(1) per operation",
        time_class: TimeClass::NearlyConstant,
        summary: "Reads, writes and increments integers of 1 to 64 bits inside a string.",
        value_reads: ValueReads::Planned(plan_fields),
        run: CommandRunner::Shard(bitfield),
        ..BITMAP_DEFAULTS
    },
    CommandSpec {
        name: "bitfield_ro",
        work: WorkBound::Arguments,
        syntax: "key [GET {get-block: encoding offset}]...",
        arity: -2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "6.0.0",
        complexity: "O(1) per operation",
        time_class: TimeClass::NearlyConstant,
        summary: "Reads integers of 1 to 64 bits from inside a string.",
        value_reads: ValueReads::Planned(plan_fields),
        run: CommandRunner::Shard(bitfield_ro),
        ..BITMAP_DEFAULTS
    },
];

const BAD_TYPE: Error = Error::Message(
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 \
     is.",
);
const BAD_OVERFLOW: Error = Error::Message("ERR Invalid OVERFLOW type specified");
const ONLY_GET: Error = Error::Message("ERR BITFIELD_RO only supports the GET subcommand");

/// Most commands have few operations.
type ShortList<T> = SmallVec<T, 4>;

fn bitfield(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let operations = parse(OptionParser::new(call.args, 2), shard.string_len_max())?;
    if operations.iter().all(|operation| operation.change.is_none()) {
        return run_read_only(shard, call, &operations);
    }
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let string = old.map_or(Ok(StringRef::Whole(b"")), |found| shard.string(found))?;
    let mut buffer = FieldBuffer::read(string, operations.iter().map(|operation| operation.field));
    // The string grows to cover every write, even one that fails with an overflow.
    let writes = operations.iter().filter(|operation| operation.change.is_some());
    let spans = coalesce(writes.map(|operation| operation.field));
    let is_longer = spans.last().is_some_and(|last| last.end > string.len());
    let reply_start = call.reply.out.len();
    let mut changes = false;
    call.reply.array(operations.len());
    for operation in &operations {
        let bytes = buffer.get_mut(operation.field.span());
        let before = operation.field.value(bytes);
        match operation.run(bytes, before) {
            Some(value) => {
                changes |= operation.change.is_some()
                    && (is_longer || operation.field.value(bytes) != before);
                call.reply.integer(value);
            }
            None => call.reply.null(),
        }
    }
    let ranges: ShortList<_> =
        spans.into_iter().map(|span| (span.start, buffer.get(span))).collect();
    let written = shard.set_ranges(call.db, key, old, &ranges);
    written.map_err(|error| discard_reply(call, reply_start, error))?;
    // `INTERNAL` marks the key as written, without a keyspace notification and without triggering
    // `WATCH`.
    shard.notify(call.db, key, if changes { KeyEvent::SETBIT } else { KeyEvent::INTERNAL });
    Ok(())
}

fn bitfield_ro(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let operations = parse(OptionParser::new(call.args, 2), shard.string_len_max())?;
    if operations.iter().any(|operation| operation.change.is_some()) {
        return Err(ONLY_GET);
    }
    run_read_only(shard, call, &operations)
}

/// Runs read-only operations and writes the reply.
fn run_read_only(
    shard: &mut Shard,
    call: &mut Call<'_>,
    operations: &[FieldOperation],
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find_for_read(call.db, key, call.now);
    let string = found.map_or(Ok(StringRef::Whole(b"")), |found| shard.string(found))?;
    let buffer = FieldBuffer::read(string, operations.iter().map(|operation| operation.field));
    call.reply.array(operations.len());
    for operation in operations {
        call.reply.integer(operation.field.value(buffer.get(operation.field.span())));
    }
    Ok(())
}

/// The position and type of an integer field.
#[derive(Clone, Copy, Debug)]
struct BitField {
    is_signed: bool,
    bits: u32,
    offset: usize,
}

/// How to handle a result that does not fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OverflowPolicy {
    /// Its lowest bits are kept.
    #[default]
    Wrap,
    /// It is clamped to the nearest value that fits.
    Saturate,
    /// The field stays as it is, and the reply is null.
    Fail,
}

#[derive(Clone, Copy, Debug)]
enum FieldWrite {
    Set(i64),
    Add(i64),
}

#[derive(Clone, Copy, Debug)]
struct FieldOperation {
    field: BitField,
    change: Option<FieldWrite>,
    overflow: OverflowPolicy,
}

fn parse(
    mut options: OptionParser<'_>,
    string_len_max: usize,
) -> Result<ShortList<FieldOperation>, Error> {
    let mut operations = ShortList::new();
    let mut overflow = OverflowPolicy::default();
    while let Some(option) = options.next() {
        let rest = options.count();
        let needed = match option {
            _ if is_keyword(option, "GET") => 2,
            _ if is_keyword(option, "SET") || is_keyword(option, "INCRBY") => 3,
            _ if is_keyword(option, "OVERFLOW") && rest >= 1 => {
                overflow = OverflowPolicy::parse(options.value()?)?;
                continue;
            }
            _ => return Err(Error::Syntax),
        };
        if rest < needed {
            return Err(Error::Syntax);
        }
        let field = BitField::parse(options.value()?, options.value()?, string_len_max)?;
        let change = match needed {
            2 => None,
            _ => {
                let number = args::integer(options.value()?)?;
                Some(if is_keyword(option, "SET") {
                    FieldWrite::Set(number)
                } else {
                    FieldWrite::Add(number)
                })
            }
        };
        operations.push(FieldOperation { field, change, overflow });
    }
    Ok(operations)
}

impl OverflowPolicy {
    fn parse(option: &[u8]) -> Result<Self, Error> {
        let keywords = [("WRAP", Self::Wrap), ("SAT", Self::Saturate), ("FAIL", Self::Fail)];
        let found = keywords.into_iter().find(|(known, _)| is_keyword(option, known));
        found.map(|(_, overflow)| overflow).ok_or(BAD_OVERFLOW)
    }
}

impl BitField {
    /// Parses a type such as `i16` or `u8`, and an offset in bits or, after `#`, in fields.
    fn parse(kind: &[u8], offset_arg: &[u8], string_len_max: usize) -> Result<Self, Error> {
        let (is_signed, digits) = match kind.split_first() {
            Some((b'i', digits)) => (true, digits),
            Some((b'u', digits)) => (false, digits),
            _ => return Err(BAD_TYPE),
        };
        let bits_max = if is_signed { 64 } else { 63 };
        let bits = args::integer(digits)
            .ok()
            .filter(|bits| (1..=bits_max).contains(bits))
            .ok_or(BAD_TYPE)?;
        let (number, scale) = match offset_arg.strip_prefix(b"#") {
            Some(number) => (number, bits),
            None => (offset_arg, 1),
        };
        let offset = args::integer(number)
            .ok()
            .and_then(|number| number.checked_mul(scale))
            .ok_or(BAD_OFFSET)?;
        let offset = usize::try_from(offset).map_err(|_| BAD_OFFSET)?;
        if offset / 8 >= string_len_max {
            return Err(BAD_OFFSET);
        }
        Ok(Self { is_signed, bits: bits as u32, offset })
    }

    /// The bytes that have its bits: at most nine.
    fn span(self) -> Range<usize> {
        self.offset / 8..(self.offset + self.bits as usize).div_ceil(8)
    }

    /// The bits of its last byte that follow it.
    fn trailing_bits(self) -> usize {
        self.span().end * 8 - (self.offset + self.bits as usize)
    }

    /// Its value in the bytes of its span.
    fn value(self, bytes: &[u8]) -> i64 {
        let bytes = bytes.iter().fold(0u128, |bytes, byte| bytes << 8 | u128::from(*byte));
        let raw = (bytes >> self.trailing_bits()) as u64;
        let unused = u64::BITS - self.bits;
        if self.is_signed {
            (raw << unused) as i64 >> unused
        } else {
            (raw << unused >> unused) as i64
        }
    }

    /// Whether Redis treats a negative number as too large: always for an unsigned field, and for a
    /// signed one if its distance from the maximum overflows 64 bits.
    fn is_too_large(self, number: i64) -> bool {
        let max = (u64::MAX >> (u64::BITS - self.bits) >> 1) as i64;
        !self.is_signed || self.bits < u64::BITS && max.checked_sub(number).is_none()
    }

    /// Writes the lowest bits of `value` to the field.
    fn put(self, bytes: &mut [u8], value: i64) {
        let mut mask = (u128::MAX >> (u128::BITS - self.bits)) << self.trailing_bits();
        let mut value = (u128::from(value as u64) << self.trailing_bits()) & mask;
        for byte in bytes.iter_mut().rev() {
            *byte = *byte & !(mask as u8) | value as u8;
            (mask, value) = (mask >> 8, value >> 8);
        }
    }

    /// Applies the overflow policy to `wanted`. `None` if it does not fit and must not be written.
    fn fit(self, wanted: i128, overflow: OverflowPolicy) -> Option<i64> {
        let (min, max) = match self.is_signed {
            true => (-(1i128 << (self.bits - 1)), (1i128 << (self.bits - 1)) - 1),
            false => (0, (1i128 << self.bits) - 1),
        };
        if (min..=max).contains(&wanted) {
            return Some(wanted as i64);
        }
        let unused = u64::BITS - self.bits;
        match overflow {
            OverflowPolicy::Wrap if self.is_signed => Some((wanted as i64) << unused >> unused),
            OverflowPolicy::Wrap => Some(((wanted as u64) << unused >> unused) as i64),
            OverflowPolicy::Saturate => Some(wanted.clamp(min, max) as i64),
            OverflowPolicy::Fail => None,
        }
    }
}

impl FieldOperation {
    /// Runs the operation and returns its reply, which is the old value for `SET`.
    fn run(&self, bytes: &mut [u8], old: i64) -> Option<i64> {
        let (wanted, is_set) = match self.change {
            None => return Some(old),
            Some(FieldWrite::Set(number)) if self.field.is_too_large(number) => {
                (i128::from(number as u64), true)
            }
            Some(FieldWrite::Set(number)) => (i128::from(number), true),
            Some(FieldWrite::Add(number)) => (i128::from(old) + i128::from(number), false),
        };
        let new = self.field.fit(wanted, self.overflow)?;
        self.field.put(bytes, new);
        Some(if is_set { old } else { new })
    }
}

/// A copy of the bytes of a string that some fields cover.
#[derive(Default)]
struct FieldBuffer {
    /// Where each run of bytes starts, in the string and in `bytes`.
    starts: ShortList<(usize, usize)>,
    bytes: SmallVec<u8, 64>,
}

impl FieldBuffer {
    fn read(string: StringRef<'_>, fields: impl Iterator<Item = BitField>) -> Self {
        let mut buffer = Self::default();
        for span in coalesce(fields) {
            let at = buffer.bytes.len();
            buffer.starts.push((span.start, at));
            buffer.bytes.resize(at + span.len(), 0);
            string.copy_to(span.start, &mut buffer.bytes[at..]);
        }
        buffer
    }

    fn get(&self, span: Range<usize>) -> &[u8] {
        &self.bytes[self.locate(span)]
    }

    fn get_mut(&mut self, span: Range<usize>) -> &mut [u8] {
        let range = self.locate(span);
        &mut self.bytes[range]
    }

    fn locate(&self, span: Range<usize>) -> Range<usize> {
        let (start, at) = self.starts[self.starts.partition_point(|run| run.0 <= span.start) - 1];
        at + span.start - start..at + span.end - start
    }
}

/// The bytes that fields cover, as ascending ranges with gaps between them.
fn coalesce(fields: impl Iterator<Item = BitField>) -> ShortList<Range<usize>> {
    let mut spans: ShortList<_> = fields.map(BitField::span).collect();
    spans.compact_sort_by_key(|span| span.start);
    spans.dedup_by(|next, kept| {
        let is_joined = next.start <= kept.end;
        if is_joined {
            kept.end = kept.end.max(next.end);
        }
        is_joined
    });
    spans
}

fn plan_fields(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let operations = parse(OptionParser::new(call.args, 2), value.shard.string_len_max())?;
    operations.iter().try_for_each(|operation| value.fetch_bytes(operation.field.span()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_round_trips_without_changing_other_bits() {
        // Random fields over random bytes: the value is truncated to the width, and no other bit
        // changes.
        let mut rng = fastrand::Rng::with_seed(3);
        for _ in 0..5000 {
            let bytes: Vec<u8> = (0..20).map(|_| rng.u8(..)).collect();
            let is_signed = rng.bool();
            let bits = rng.u32(1..=if is_signed { 64 } else { 63 });
            let field = BitField { is_signed, bits, offset: rng.usize(0..90) };
            let mut changed = bytes.clone();
            let value = rng.i64(..);
            field.put(&mut changed[field.span()], value);
            assert_eq!(
                Some(field.value(&changed[field.span()])),
                field.fit(i128::from(value as u64), OverflowPolicy::Wrap)
            );
            let bit = |byte: u8, index: usize| byte >> (7 - index % 8) & 1;
            for index in (0..160)
                .filter(|index| !(field.offset..field.offset + bits as usize).contains(index))
            {
                assert_eq!(
                    bit(changed[index / 8], index),
                    bit(bytes[index / 8], index),
                    "{field:?} bit {index}"
                );
            }
        }
    }

    #[test]
    fn an_overflow_wraps_saturates_or_fails() {
        // Covers both bounds, signed and unsigned, and the widest types.
        let field = |kind: &str| BitField::parse(kind.as_bytes(), b"0", 100).unwrap();
        for (kind, wanted, wrapped, saturated) in [
            ("u8", 256, 0, 255),
            ("u8", -1, 255, 0),
            ("i8", 128, -128, 127),
            ("i8", -129, 127, -128),
            ("i64", i128::from(i64::MAX) + 1, i64::MIN, i64::MAX),
            ("i64", i128::from(i64::MIN) - 1, i64::MAX, i64::MIN),
            ("u63", 1 << 63, 0, i64::MAX),
            ("u1", 3, 1, 1),
        ] {
            assert_eq!(
                field(kind).fit(wanted, OverflowPolicy::Wrap),
                Some(wrapped),
                "{kind} {wanted}"
            );
            assert_eq!(
                field(kind).fit(wanted, OverflowPolicy::Saturate),
                Some(saturated),
                "{kind} {wanted}"
            );
            assert_eq!(field(kind).fit(wanted, OverflowPolicy::Fail), None, "{kind} {wanted}");
        }
    }
}
