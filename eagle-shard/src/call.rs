//! The execution context of one command: its arguments, database, time and reply buffer.
//!
//! The time does not change while a command runs. The router (the server code that picks the
//! command's shard) computes the hash of the first key, because routing, prefetching and executing
//! all need it.

use ahash::AHashMap;
use eagle_resp::{Args, Reply};

use crate::{dash::HashedKey, error::Error, spec::CommandSpec};

/// Milliseconds since the Unix epoch, as in Redis' `PEXPIREAT`. Stored in at most 48 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct UnixMs(pub u64);

impl UnixMs {
    /// The latest time that a record can carry: 48 bits, the year 10889.
    pub const MAX: Self = Self((1 << 48) - 1);
}

/// The number of a database, below `databases` (16 by default).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct DbId(pub u16);

/// A key with its slot and hash.
#[derive(Clone, Copy, Debug)]
pub struct KeyRef<'a> {
    /// The key itself, at most 512 MB.
    pub bytes: &'a [u8],
    /// Its slot and hash, under the shard's seed.
    pub hashed: HashedKey,
}

/// The execution context of one command.
#[derive(Debug)]
pub struct Call<'a> {
    /// The command's entry in the command table.
    pub spec: &'static CommandSpec,
    /// Its arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The connection's selected database.
    pub db: DbId,
    /// The current time, fixed for the duration of the command.
    pub now: UnixMs,
    /// The hash of the first key. `None` if the command has no key, or the router did not compute
    /// it.
    pub first_key_hash: Option<HashedKey>,
    /// The reply buffer.
    pub reply: Reply<'a>,
}

impl<'a> Call<'a> {
    /// The argument at `index`, or a syntax error if there are fewer.
    pub fn arg(&self, index: usize) -> Result<&'a [u8], Error> {
        self.args.get(index).ok_or(Error::Syntax)
    }
}

/// Whether an argument equals this keyword, ignoring case.
#[inline]
#[must_use]
pub fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    // Most clients send capitals, and comparing with a constant takes a few instructions.
    arg == keyword.as_bytes() || arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Values from other shards, by the argument index of their key in the running command. The value
/// of a missing key is empty.
#[derive(Clone, Debug, Default)]
pub struct FetchedValues {
    pub(crate) by_arg_index: Vec<(usize, Vec<u8>)>,
    /// The values of the keys that `SORT`'s patterns name ([`crate::command::sort::DerivedKey`]),
    /// by name.
    pub(crate) derived: AHashMap<Vec<u8>, Vec<u8>>,
}

impl FetchedValues {
    /// The value of a key that a `SORT` pattern names: a type tag and its bytes, or empty. `None`
    /// if it was not fetched.
    pub(crate) fn derived(&self, name: &[u8]) -> Option<&[u8]> {
        self.derived.get(name).map(Vec::as_slice)
    }

    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        self.by_arg_index.iter().find(|(of, _)| *of == index).map(|(_, value)| &value[..])
    }
}
