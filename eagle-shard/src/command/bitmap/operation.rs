//! `BITOP`: combines strings bit by bit and stores the result.
//!
//! Missing strings, and those shorter than the longest, are padded with zeros.
//!
//! The sources may be on other shards (`internal::sources`). A long string is visited in pieces.
//! `ReplEffect::VerbatimUnless` replicates the result in place of the newer operations, which a
//! replica may not know.

use super::BITMAP_DEFAULTS;
use crate::{
    call::{Call, KeyRef},
    command::{args::is_keyword, first_key_at, internal::sources},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        ReplEffect,
    },
    value::{StringEncoding, StringRef},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "bitop",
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
        if matches!(self, Self::Diff | Self::Diff1 | Self::AndOr | Self::One) {
            return self.combine_by_count(sources, len);
        }
        let mut result = Vec::with_capacity(len);
        sources[0].for_each(|piece| result.extend_from_slice(piece));
        result.resize(len, 0);
        if self == Self::Not {
            result.iter_mut().for_each(|byte| *byte = !*byte);
        }
        for source in &sources[1..] {
            let mut at = 0;
            source.for_each(|piece| {
                let bytes = result[at..at + piece.len()].iter_mut().zip(piece);
                match self {
                    Self::And => bytes.for_each(|(byte, other)| *byte &= other),
                    Self::Or => bytes.for_each(|(byte, other)| *byte |= other),
                    Self::Xor => bytes.for_each(|(byte, other)| *byte ^= other),
                    _ => unreachable!("it has one source, or compares them"),
                }
                at += piece.len();
            });
            if self == Self::And {
                result[at..].fill(0);
            }
        }
        result
    }

    /// Combines strings by how many of them have a bit.
    fn combine_by_count(self, sources: &[StringRef<'_>], len: usize) -> Vec<u8> {
        let (mut any, mut several) = (vec![0; len], vec![0; len]);
        let mut first = Vec::with_capacity(len);
        sources[0].for_each(|piece| first.extend_from_slice(piece));
        first.resize(len, 0);
        for source in &sources[usize::from(self != Self::One)..] {
            let mut at = 0;
            source.for_each(|piece| {
                for (byte, at) in piece.iter().zip(at..) {
                    several[at] |= any[at] & byte;
                    any[at] |= byte;
                }
                at += piece.len();
            });
        }
        let bytes = first.into_iter().zip(any).zip(several);
        let combine = |((first, any), several): ((u8, u8), u8)| match self {
            Self::Diff => first & !any,
            Self::Diff1 => !first & any,
            Self::AndOr => first & any,
            _ => any & !several,
        };
        bytes.map(combine).collect()
    }
}

fn bitop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let operation = BitOperation::parse(call.arg(1)?, call.args.len() - 3)?;
    let destination = first_key_at(shard, call, 2)?;
    let result = {
        let sources = sources::strings(shard, call, 3..call.args.len()).into_iter();
        let sources = sources.map(|source| Ok(source?.unwrap_or(StringRef::Whole(b""))));
        operation.combine(&sources.collect::<Result<Vec<_>, Error>>()?)
    };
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
}
