//! Special properties of a few commands, so that no code has to check a command's name.

use eagle_resp::Args;

use super::KeyFlags;

bitflags::bitflags! {
    /// Special behaviour of a command.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct CommandTraits: u16 {
        /// Changes nothing if a key that it would write exists (`RENAMENX`, `MSETNX`).
        const NO_OVERWRITE = 1 << 0;
        /// Updates the keys' LRU/LFU data even with `CLIENT NO-TOUCH` (`TOUCH`).
        const ALWAYS_TOUCHES = 1 << 1;
        /// `MONITOR` shows it after the commands that it runs (`EXEC`).
        const MONITOR_LAST = 1 << 2;
        /// Its running time is bounded by the length of its reply (`HGETALL`).
        const BOUNDED_BY_REPLY = 1 << 3;
        /// Does not reset the `CLIENT CACHING` flag (`CLIENT`).
        const KEEPS_CACHING = 1 << 4;
        /// Runs locally on keys of a slot that is being imported or migrated (`MIGRATE`).
        const MOVES_KEYS = 1 << 5;
        /// Stores its last required argument under its key, as a string (`SET`). So a long one may
        /// be received straight into the shard's log. Such a command must not run in slices.
        const STORES_LAST_ARG = 1 << 7;
        /// Need not be split by shard, because it can read other shards in place (`MGET`).
        const READS_SOURCES = 1 << 8;
        /// It changes users, which also applies to the rest of its own transaction.
        const CHANGES_USERS = 1 << 9;
        /// It frees space, although its keys lack the flag `DELETE` (`XACK`).
        const ONLY_REMOVES = 1 << 10;
        /// Deletes or overwrites its keys whatever they hold, even if that is damaged (`DEL`). Key
        /// flags do not tell: they are the same if a write depends on a key's existence or expiry.
        const REPLACES_KEYS = 1 << 11;
        /// The same if it has no option other than an expiry (`SET`).
        const REPLACES_BY_DEFAULT = 1 << 12;
        /// The same with the option `REPLACE` (`RESTORE`).
        const REPLACES_ON_REQUEST = 1 << 13;
        /// The value that it stores is no smaller than any of its sources (`SUNIONSTORE`).
        const STORES_WHOLE_SOURCES = 1 << 14;
        /// A typical call takes as long as hundreds of other commands (`VSIM`).
        const EXPENSIVE = 1 << 15;
    }
}

impl super::CommandRoute {
    /// Whether the keys in a command's arguments may be on several shards.
    #[inline]
    #[must_use]
    pub fn is_multi_key(self) -> bool {
        use super::MultiKeyPlan::{RandomFields, Single};
        matches!(self, Self::Split(_) | Self::Keys(_))
            && !matches!(self, Self::Keys(Single | RandomFields))
    }
}

/// How the running time of a shard command grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeClass {
    /// It is constant (`GET`).
    Constant,
    /// It is constant per argument, per call, or in the usual case (`HSET`, `SCAN`, `APPEND`).
    NearlyConstant,
    /// It grows with the data.
    Variable,
}

/// Whether the audit trail records a command, and with which arguments. These are counted from the
/// first after the command's name and subcommand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditRule {
    /// It is recorded without arguments if it has the flag `ADMIN`. So no new administrative
    /// command is missed, or reveals a secret.
    IfAdmin,
    /// It is not recorded, because it changes nothing of importance, and hands out no data set.
    Never,
    /// With so many arguments at most. None of them is a secret, a key or a value.
    FirstArgs(usize),
    /// With all arguments, but only if the first is one of these keywords (`ACL LOG RESET`).
    ForKeywords(&'static [&'static str]),
    /// With the directives, and the values that are not secret (`CONFIG SET`).
    Settings,
    /// With the user, and the rules that have no password (`ACL SETUSER`).
    UserRules,
    /// With the names of users (`ACL DELUSER`).
    UserNames,
    /// With the name of the library in its last argument (`FUNCTION LOAD`).
    Library,
    /// With all arguments, and without waiting for its result (`SHUTDOWN`).
    Shutdown,
}

impl super::CommandSpec {
    /// Whether the audit trail may record it.
    #[must_use]
    pub fn is_audited(&self) -> bool {
        match self.audit {
            AuditRule::IfAdmin => self.flags.contains(super::CommandFlags::ADMIN),
            rule => rule != AuditRule::Never,
        }
    }
}

impl AuditRule {
    /// With no arguments.
    pub const NO_ARGS: Self = Self::FirstArgs(0);
    /// With all arguments.
    pub const ALL_ARGS: Self = Self::FirstArgs(usize::MAX);
}

/// Which arguments of a command are redacted in logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretArgs {
    /// None.
    None,
    /// All from this index on.
    From(usize),
    /// The arguments after certain options. The options start at `first`.
    AfterOptions {
        /// Index of the first option.
        first: usize,
        /// Options, and how many arguments of each are secret.
        options: &'static [(&'static str, usize)],
    },
    /// The values of directives that hold passwords (`CONFIG SET`).
    Settings,
}

impl SecretArgs {
    /// Whether the argument at `index` is secret. `is_secret_setting` identifies the directives.
    #[must_use]
    pub fn is_secret(
        self,
        args: Args<'_>,
        index: usize,
        is_secret_setting: impl Fn(&[u8]) -> bool,
    ) -> bool {
        match self {
            Self::None => false,
            Self::From(first) => index >= first,
            Self::AfterOptions { first, options } => options.iter().any(|(option, count)| {
                let before = index.saturating_sub(*count).max(first)..index;
                before.into_iter().any(|at| args[at].eq_ignore_ascii_case(option.as_bytes()))
            }),
            Self::Settings => index > 2 && index % 2 == 1 && is_secret_setting(&args[index - 1]),
        }
    }
}

/// Returns the error if a request is invalid in cluster mode, where clients have only one database.
pub type ClusterCheck = fn(Args<'_>) -> Option<&'static str>;

/// Computes a request's key access flags from its options: the arguments after the required ones.
pub type VariableFlagsFn = for<'a> fn(&mut dyn Iterator<Item = &'a [u8]>) -> KeyFlags;

/// Which search indexes a command uses. Its user needs permission for all keys that they may cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexAccess {
    /// None.
    None,
    /// Those named by the arguments at these indices.
    Named(&'static [usize]),
    /// The index that it defines.
    Created,
    /// The index that the first argument names. The option `DD` deletes its documents.
    Dropped,
}

impl IndexAccess {
    /// The index that the first argument names.
    pub const FIRST: Self = Self::Named(&[1]);
}
