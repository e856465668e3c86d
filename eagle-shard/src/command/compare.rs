//! Compare-and-set and compare-and-delete for strings, by value or by digest.
//!
//! Redis 8.4 has these in `SET`, `DELEX` and `DIGEST`, and Valkey 9.0 in `DELIFEQ`. The digest is
//! the 64-bit XXH3 hash as 16 hexadecimal digits.
//!
//! `ReplEffect::ExpiryOrDelete` replicates a conditional delete as a plain `DEL`.

use xxhash_rust::xxh3::Xxh3;

use super::{STRING_DEFAULTS, access, args::is_keyword, first_key_at};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        WorkBound,
    },
    value::StringRef,
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "digest",
        work: WorkBound::Unbounded,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "8.4.0",
        complexity: "O(N) for a string of N bytes",
        summary: "Hashes a string with XXH3, for the IFDEQ and IFDNE conditions.",
        run: CommandRunner::Shard(digest),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "delex",
        work: WorkBound::Unbounded,
        repl_effect: ReplEffect::ExpiryOrDelete,
        variable_flags: Some(access::delex_key_flags),
        syntax: "key [condition: IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE \
                 ifdne-digest]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE).union(KeyFlags::VARIABLE))],
        since: "8.4.0",
        complexity: "O(1), plus the time to compare or hash the string",
        time_class: TimeClass::NearlyConstant,
        summary: "Deletes a key, unless a given condition on its value or digest fails.",
        run: CommandRunner::Shard(delex),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "delifeq",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key value",
        arity: 3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "9.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Compares a string with a value, and deletes it if they are equal.",
        run: CommandRunner::Shard(delifeq),
        ..STRING_DEFAULTS
    },
];

const DIGEST_LEN: usize = 16;

const BAD_CONDITION: Error =
    Error::Message("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
const BAD_DIGEST: Error = Error::Message("ERR must be exactly 16 hexadecimal characters");
const NOT_A_STRING: Error =
    Error::Message("ERR Key should be of string type if conditions are specified");

/// A comparison operator and its operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueCondition<'a> {
    pub(crate) op: ConditionOp,
    operand: &'a [u8],
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConditionOp {
    /// `IFEQ`: the value equals the operand.
    ValueEq,
    /// `IFNE`: the value differs.
    ValueNe,
    /// `IFDEQ`: the digest equals the operand.
    DigestEq,
    /// `IFDNE`: the digest differs.
    DigestNe,
}

impl ConditionOp {
    pub(super) fn parse(option: &[u8]) -> Option<Self> {
        let keywords = [
            ("IFEQ", Self::ValueEq),
            ("IFNE", Self::ValueNe),
            ("IFDEQ", Self::DigestEq),
            ("IFDNE", Self::DigestNe),
        ];
        keywords.into_iter().find(|(known, _)| is_keyword(option, known)).map(|(_, op)| op)
    }

    pub(super) fn with_operand(self, operand: &[u8]) -> ValueCondition<'_> {
        ValueCondition { op: self, operand }
    }
}

impl ValueCondition<'_> {
    /// Whether a string satisfies the comparison. A missing key differs from every value.
    ///
    /// # Errors
    /// The operand is a digest that does not have 16 digits.
    pub(super) fn matches(self, string: Option<StringRef<'_>>) -> Result<bool, Error> {
        let wants_equal = matches!(self.op, ConditionOp::ValueEq | ConditionOp::DigestEq);
        let Some(string) = string else { return Ok(!wants_equal) };
        let is_equal = match self.op {
            ConditionOp::ValueEq | ConditionOp::ValueNe => is_equal(string, self.operand),
            _ if self.operand.len() != DIGEST_LEN => return Err(BAD_DIGEST),
            _ => digest_of(string).as_bytes().eq_ignore_ascii_case(self.operand),
        };
        Ok(is_equal == wants_equal)
    }
}

fn is_equal(string: StringRef<'_>, other: &[u8]) -> bool {
    let mut rest = other;
    let mut is_equal = string.len() == other.len();
    string.for_each(|piece| {
        if is_equal {
            let (begin, end) = rest.split_at(piece.len());
            (is_equal, rest) = (begin == piece, end);
        }
    });
    is_equal
}

fn digest_of(string: StringRef<'_>) -> String {
    let mut hasher = Xxh3::new();
    string.for_each(|piece| hasher.update(piece));
    format!("{:016x}", hasher.digest())
}

fn digest(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    match shard.find_for_read(call.db, key, call.now) {
        Some(found) => call.reply.bulk(digest_of(shard.string(found)?).as_bytes()),
        None => call.reply.null(),
    }
    Ok(())
}

fn delex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    if !matches!(call.args.len(), 2 | 4) {
        return Err(Error::Arity(call.spec.name));
    }
    // A condition reads the value.
    let find = if call.args.len() == 4 { Shard::find_for_read } else { Shard::find };
    let Some(found) = find(shard, call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let should_delete = match call.args.get(2) {
        None => true,
        Some(option) => {
            let string = shard.string(found).map_err(|_| NOT_A_STRING)?;
            ConditionOp::parse(option)
                .ok_or(BAD_CONDITION)?
                .with_operand(call.arg(3)?)
                .matches(Some(string))?
        }
    };
    if should_delete {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
    }
    call.reply.integer(i64::from(should_delete));
    Ok(())
}

fn delifeq(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let string = found.map(|found| shard.string(found)).transpose()?;
    let should_delete = ConditionOp::ValueEq.with_operand(call.arg(2)?).matches(string)?;
    if let Some(found) = found
        && should_delete
    {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
    }
    call.reply.integer(i64::from(should_delete));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_has_sixteen_digits() {
        // The examples of the Redis 8.4 docs. The second has leading zeros.
        let with_zeros =
            b"v8lf0c11xh8ymlqztfd3eeq16kfn4sspw7fqmnuuq3k3t75em5wdizgcdw7uc26nnf961u2jkfzkjytls2kwlj7626sd";
        for (value, digest) in
            [(&b"Hello world"[..], "b6acb9d84a38ff74"), (with_zeros, "00006c38adf31777")]
        {
            assert_eq!(digest_of(StringRef::Whole(value)), digest);
        }
    }

    #[test]
    fn a_missing_key_differs_from_every_value() {
        // This holds for every operator, even with a digest of the wrong length.
        for (op, expected) in [
            (ConditionOp::ValueEq, false),
            (ConditionOp::ValueNe, true),
            (ConditionOp::DigestEq, false),
            (ConditionOp::DigestNe, true),
        ] {
            assert_eq!(op.with_operand(b"").matches(None), Ok(expected), "{op:?}");
        }
        assert_eq!(
            ConditionOp::DigestEq
                .with_operand(b"b6acb9d84a38ff7")
                .matches(Some(StringRef::Whole(b"x"))),
            Err(BAD_DIGEST)
        );
        assert_eq!(
            ConditionOp::DigestEq
                .with_operand(b"B6ACB9D84A38FF74")
                .matches(Some(StringRef::Whole(b"Hello world"))),
            Ok(true)
        );
    }
}
