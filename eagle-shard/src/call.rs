//! The execution context of one command: its arguments, database, time and reply buffer.
//!
//! The time does not change while a command runs. The router (the server code that picks the
//! command's shard) computes the hash of the first key, because routing, prefetching and executing
//! all need it.

use std::{cell::Cell, fmt};

use eagle_resp::{Args, Reply};

use crate::{dash::HashedKey, error::Error, keyspace::FoundKey, shard::Shard, spec::CommandSpec};

/// Milliseconds since the Unix epoch, as in Redis' `PEXPIREAT`. Stored in at most 48 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct UnixMs(pub u64);

impl UnixMs {
    /// The latest time that a record can carry: 48 bits, the year 10889.
    pub const MAX: Self = Self((1 << 48) - 1);
    /// The latest expiry of a hash field, as in Redis: the year 4199. Valkey allows later ones.
    /// They are lowered to this, because Redis and older replicas would refuse them.
    pub(crate) const FIELD_EXPIRY_MAX: Self = Self((1 << 46) - 2);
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
    /// Where its keys are, by argument index. Empty if all are on the shard that runs it.
    pub sources: &'a [KeySource<'a>],
    /// The reply buffer.
    pub reply: Reply<'a>,
}

impl<'a> Call<'a> {
    /// The argument at `index`, or a syntax error if there are fewer.
    pub fn arg(&self, index: usize) -> Result<&'a [u8], Error> {
        self.args.get(index).ok_or(Error::Syntax)
    }

    /// Runs the same call with keys on other shards.
    #[inline]
    pub fn with_sources<T>(
        &mut self,
        sources: &[KeySource<'_>],
        run: impl FnOnce(&mut Call<'_>) -> T,
    ) -> T {
        if sources.is_empty() {
            return run(self);
        }
        let Self { spec, args, db, now, first_key_hash, .. } = *self;
        let bytes_max = self.reply.remaining();
        let mut reply = Reply::with_limit(self.reply.out, self.reply.protocol, bytes_max);
        reply.references = self.reply.references.as_deref_mut();
        let mut call = Call { spec, args, db, now, first_key_hash, sources, reply };
        let result = run(&mut call);
        if call.reply.is_truncated() {
            self.reply.set_truncated();
        }
        result
    }
}

/// Whether an argument equals this keyword, ignoring case.
#[inline]
#[must_use]
pub fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    // Most clients send capitals, and comparing with a constant takes a few instructions.
    arg == keyword.as_bytes() || arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// The first byte of a string in [`KeySource::Fetched`].
pub(crate) const STRING_TAG: u8 = b's';

/// Where a command finds the value of one of its keys.
#[derive(Clone, Copy)]
pub enum KeySource<'a> {
    /// The key belongs to the shard that runs the command, which has yet to look it up.
    Local,
    /// The key does not exist, or is a destination on another shard.
    Missing,
    /// In this shard.
    Stored(&'a Shard, FoundKey),
    /// In this reply to `#fetch`.
    Fetched(&'a [u8]),
}

impl fmt::Debug for KeySource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::mem::discriminant(self).fmt(f)
    }
}

thread_local! {
    static RUNNING_COMMAND: Cell<Option<&'static CommandSpec>> = const { Cell::new(None) };
}

/// Notes which command this thread runs until it is dropped, for a crash report. That costs one
/// load and two stores.
#[derive(Debug)]
#[must_use]
pub struct RunningCommand {
    /// The command that has called it, such as a script.
    outer: Option<&'static CommandSpec>,
}

impl RunningCommand {
    /// Notes that this thread begins or continues a command.
    #[inline]
    pub fn enter(spec: &'static CommandSpec) -> Self {
        Self { outer: RUNNING_COMMAND.replace(Some(spec)) }
    }

    /// The name of this thread's innermost command. A signal handler may call this.
    #[must_use]
    pub fn name() -> Option<&'static str> {
        RUNNING_COMMAND.get().map(|spec| spec.name)
    }
}

impl Drop for RunningCommand {
    #[inline]
    fn drop(&mut self) {
        RUNNING_COMMAND.with(|running| running.set(self.outer));
    }
}
