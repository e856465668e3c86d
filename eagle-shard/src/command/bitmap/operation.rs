//! `BITOP`: combines strings bit by bit and stores the result.
//!
//! Missing strings, and those shorter than the longest, are padded with zeros.
//!
//! The sources may be on other shards (`internal::sources`). A long string is visited in pieces.
//! `ReplEffect::VerbatimUnless` replicates the result in place of the newer operations, which a
//! replica may not know.

use std::ops::Range;

use fearless_simd::{Level, dispatch};

use super::BITMAP_DEFAULTS;
use crate::{
    call::{Call, KeyRef},
    command::{args::is_keyword, first_key_at, internal::sources},
    compact_sort::CompactSort,
    error::Error,
    keyspace::change::KeyEvent,
    offload::ValueWork,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, WorkBound,
    },
    tiering::PlannedValue,
    value::{StringEncoding, StringRef},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "bitop",
    traits: CommandTraits::STORES_WHOLE_SOURCES,
    work: WorkBound::Offload(estimate),
    repl_effect: ReplEffect::VerbatimUnless(&["DIFF", "DIFF1", "ANDOR", "ONE"]),
    syntax: "{operation: AND | OR | XOR | NOT | DIFF@8.2.0 | DIFF1@8.2.0 | ANDOR@8.2.0 | \
             ONE@8.2.0} destkey key...",
    arity: -4,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(2, KeyFlags::OW_UPDATE), KeySpec::rest(3, 1, KeyFlags::RO_ACCESS)],
    route: CommandRoute::Keys(MultiKeyPlan::Fetch),
    since: "2.6.0",
    complexity: "O(N)",
    summary: "Combines strings bit by bit into a destination key.",
    history: &[("8.2.0", "New operations: `DIFF`, `DIFF1`, `ANDOR`, `ONE`.")],
    run: CommandRunner::Shard(bitop),
    ..BITMAP_DEFAULTS
}];

/// Bytes of the result that are computed together, so that they stay in the CPU's cache.
const BLOCK_BYTES: usize = 16 << 10;

const ONE_SOURCE: Error = Error::Message("ERR BITOP NOT must be called with a single source key.");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BitOperation {
    And,
    Or,
    Xor,
    Not,
    /// In the first and in no other.
    Diff,
    /// Not in the first, but in another.
    Diff1,
    /// In the first and in another.
    AndOr,
    /// In exactly one.
    One,
}

impl BitOperation {
    /// Parses an operation name, and checks the number of sources.
    fn parse(name: &[u8], sources: usize) -> Result<Self, Error> {
        const NAMES: [(&str, BitOperation); 8] = [
            ("AND", BitOperation::And),
            ("OR", BitOperation::Or),
            ("XOR", BitOperation::Xor),
            ("NOT", BitOperation::Not),
            ("DIFF", BitOperation::Diff),
            ("DIFF1", BitOperation::Diff1),
            ("ANDOR", BitOperation::AndOr),
            ("ONE", BitOperation::One),
        ];
        match NAMES.into_iter().find(|(known, _)| is_keyword(name, known)) {
            Some((_, Self::Not)) if sources != 1 => Err(ONE_SOURCE),
            Some((_, Self::Diff)) if sources < 2 => {
                Err(Error::Message("ERR BITOP DIFF must be called with at least two source keys."))
            }
            Some((_, Self::Diff1)) if sources < 2 => {
                Err(Error::Message("ERR BITOP DIFF1 must be called with at least two source keys."))
            }
            Some((_, Self::AndOr)) if sources < 2 => {
                Err(Error::Message("ERR BITOP ANDOR must be called with at least two source keys."))
            }
            Some((_, operation)) => Ok(operation),
            None => Err(Error::Syntax),
        }
    }

    fn combine(self, sources: &[StringRef<'_>]) -> Vec<u8> {
        let len = sources.iter().map(StringRef::len).max().unwrap_or(0);
        let mut bytes = Vec::with_capacity(len);
        let result = &mut bytes;
        // Only the first source has a role of its own.
        let mut sources = sources.to_vec();
        sources[1..].compact_sort_by_key(|source| std::cmp::Reverse(source.len()));
        for start in (0..len).step_by(BLOCK_BYTES) {
            let end = len.min(start + BLOCK_BYTES);
            // These start from the first sources, which saves passes over the block.
            let used = match self {
                Self::And => begin_block(result, &sources, start..end, |one, other| one & other),
                Self::Or => begin_block(result, &sources, start..end, |one, other| one | other),
                Self::Xor => begin_block(result, &sources, start..end, |one, other| one ^ other),
                _ => 0,
            };
            result.resize(end, 0);
            // One of the others that have ended supplies the zero padding for all of them.
            sources.truncate(2 + sources[1..].partition_point(|source| source.len() > start));
            self.combine_block(&sources[used..], start, &mut result[start..]);
        }
        bytes
    }

    /// Computes the result from `start` on, in a block of zeros or with a partial result.
    fn combine_block(self, sources: &[StringRef<'_>], start: usize, block: &mut [u8]) {
        let (first, others) = sources.split_at(sources.len().min(1));
        if matches!(self, Self::Diff | Self::Diff1 | Self::AndOr) {
            Self::Or.combine_block(others, start, block);
        }
        match self {
            Self::And => fold(block, sources, start, |all, byte| all & byte),
            Self::Or => fold(block, sources, start, |any, byte| any | byte),
            Self::Xor => fold(block, sources, start, |odd, byte| odd ^ byte),
            Self::Not => fold(block, first, start, |_, byte| !byte),
            Self::Diff => fold(block, first, start, |any, byte| byte & !any),
            Self::Diff1 => fold(block, first, start, |any, byte| !byte & any),
            Self::AndOr => Self::And.combine_block(first, start, block),
            Self::One => {
                let (mut several, mut repeated) = (vec![0; block.len()], Vec::new());
                for source in sources.chunks(1) {
                    block.clone_into(&mut repeated);
                    Self::And.combine_block(source, start, &mut repeated);
                    Self::Or.combine_block(&[StringRef::Whole(&repeated)], 0, &mut several);
                    Self::Or.combine_block(source, start, block);
                }
                fold(block, &[StringRef::Whole(&several)], 0, |any, several| any & !several);
            }
        }
    }
}

/// Appends a range of the first source, combined with the second if both have all of it. Their
/// cache misses then overlap. Returns the number of sources used.
fn begin_block(
    result: &mut Vec<u8>,
    sources: &[StringRef<'_>],
    Range { mut start, end }: Range<usize>,
    combine: impl Fn(u8, u8) -> u8,
) -> usize {
    let len = sources[0].len();
    let first = sources[0].slice(start.min(len), end.min(len));
    let Some(second) = sources.get(1).filter(|second| second.len().min(len) >= end) else {
        first.append_to(result);
        return 1;
    };
    first.for_each(|mut rest| {
        let others = second.slice(start, start + rest.len());
        start += rest.len();
        others.for_each(|piece| {
            result.extend(rest.iter().zip(piece).map(|(one, other)| combine(*one, *other)));
            rest = &rest[piece.len()..];
        });
    });
    2
}

/// Combines a block with the bytes of each source from `start` on, with the vector instructions
/// that the CPU has.
fn fold(block: &mut [u8], sources: &[StringRef<'_>], start: usize, combine: impl Fn(u8, u8) -> u8) {
    for source in sources {
        let (mut at, end) = (0, source.len().min(start + block.len()));
        if start < end {
            source.slice(start, end).for_each(|piece| {
                dispatch!(Level::new(), _ => fold_piece(&mut block[at..], piece, &combine));
                at += piece.len();
            });
        }
        block[at..].iter_mut().for_each(|byte| *byte = combine(*byte, 0));
    }
}

#[inline(always)]
fn fold_piece(block: &mut [u8], piece: &[u8], combine: &impl Fn(u8, u8) -> u8) {
    for (byte, other) in block.iter_mut().zip(piece) {
        *byte = combine(*byte, *other);
    }
}

fn bitop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let operation = BitOperation::parse(call.arg(1)?, call.args.len() - 3)?;
    let destination = first_key_at(shard, call, 2)?;
    let sources = sources::find_all(shard, call, 3..call.args.len());
    let sources = sources.map(|source| Ok(source.string()?.unwrap_or(StringRef::Whole(b""))));
    let sources = sources.collect::<Result<Vec<_>, Error>>()?;
    let result = operation.combine(&sources);
    store_result(shard, call, destination, &result)
}

/// Stores the result, or deletes the key if the result is empty.
fn store_result(
    shard: &mut Shard,
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    result: &[u8],
) -> Result<(), Error> {
    match shard.find(call.db, key, call.now) {
        old if !result.is_empty() => {
            shard.put_string(call.db, key, old, result, None, StringEncoding::Raw)?;
            shard.notify_overwrite(call.db, key, old);
            shard.notify(call.db, key, KeyEvent::STORED);
        }
        Some(found) => {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
        None => {}
    }
    call.reply.integer(result.len() as i64);
    Ok(())
}

fn estimate(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    // Reading a source costs far less than writing the result, which all sources share.
    const READ_BYTES_PER_NS: usize = 8;
    let (len, sources) = (value.string()?.len(), call.args.len() - 3);
    Ok(ValueWork::Adds(len / READ_BYTES_PER_NS + len / sources))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorter_strings_are_zero_padded() {
        // Each operation, with a short string and a missing one.
        let sources = [&b"\xff\x0f\xaa"[..], b"\x0f", b""].map(StringRef::Whole);
        for (operation, sources, expected) in [
            (BitOperation::And, &sources[..2], &b"\x0f\0\0"[..]),
            (BitOperation::And, &sources, b"\0\0\0"),
            (BitOperation::Or, &sources, b"\xff\x0f\xaa"),
            (BitOperation::Xor, &sources, b"\xf0\x0f\xaa"),
            (BitOperation::And, &sources[..1], b"\xff\x0f\xaa"),
            (BitOperation::Not, &sources[..1], b"\0\xf0\x55"),
            (BitOperation::Or, &sources[2..], b""),
            (BitOperation::Diff, &sources, b"\xf0\x0f\xaa"),
            (BitOperation::Diff1, &[sources[1], sources[0]], b"\xf0\x0f\xaa"),
            (BitOperation::AndOr, &sources, b"\x0f\0\0"),
            (BitOperation::One, &sources, b"\xf0\x0f\xaa"),
            (BitOperation::One, &[sources[0], sources[0], sources[0]], b"\0\0\0"),
        ] {
            assert_eq!(operation.combine(sources), expected, "{operation:?}");
        }
    }

    #[test]
    fn sources_may_end_in_different_blocks() {
        // Each operation is compared with its definition for one byte.
        let mut rng = fastrand::Rng::with_seed(1);
        let strings = [BLOCK_BYTES + 5, 2 * BLOCK_BYTES + 77, BLOCK_BYTES]
            .map(|len| (0..len).map(|_| rng.u8(..)).collect::<Vec<u8>>());
        let sources = strings.each_ref().map(|bytes| StringRef::Whole(bytes));
        let check = |operation: BitOperation, definition: fn([u8; 3]) -> u8| {
            let bytes = |at| strings.each_ref().map(|bytes| bytes.get(at).copied().unwrap_or(0));
            let expected = (0..strings[1].len()).map(bytes).map(definition);
            assert!(expected.eq(operation.combine(&sources)), "{operation:?}");
        };
        check(BitOperation::And, |[a, b, c]| a & b & c);
        check(BitOperation::Or, |[a, b, c]| a | b | c);
        check(BitOperation::Xor, |[a, b, c]| a ^ b ^ c);
        check(BitOperation::Diff, |[a, b, c]| a & !(b | c));
        check(BitOperation::Diff1, |[a, b, c]| !a & (b | c));
        check(BitOperation::AndOr, |[a, b, c]| a & (b | c));
        check(BitOperation::One, |[a, b, c]| (a ^ b ^ c) & !(a & b & c));
    }
}
