//! Command specs: the entries of the command table, each with all metadata of one command.
//!
//! Specs are `const` struct literals in the file of their command family, above their handlers.
//! Command metadata is defined nowhere else. Specs are read by:
//!
//! - dispatch, arity errors, and routing;
//! - ACL, `COMMAND` and its subcommands, and metrics;
//! - the table of commands in `deploy/manual/commands.md`;
//! - the tests that generate commands.
//!
//! A container (`CLIENT`, `OBJECT`) is a spec with `subcommands`. Each of these is a spec too,
//! named `container|sub`.
//!
//! Syntax, flags, key specs and versions match those that Redis reports. The descriptions are
//! EagleDB's own.
//!
//! A *shard* holds the keys of one *core*, a pinned thread of the server. The *node* is the server
//! layer above the shards, which routes commands and runs those that need no shard.

mod data_type;
mod effect;
mod key_indices;
mod planner;
mod traits;
mod work_bound;

use std::ops::Range;

use eagle_resp::{Args, number};

pub(crate) use self::data_type::RdbCodec;
pub use self::{
    data_type::{
        BuiltinModule, DataType, DirectiveRange, NativeType, OwnFormat, RedisSupport,
        TypeDirective, TypeSamples, ValkeySupport,
    },
    effect::ReplEffect,
    planner::{KeyspacePlanner, ValuePlanner, ValueReads},
    traits::{
        AuditRule, ClusterCheck, CommandTraits, IndexAccess, SecretArgs, TimeClass, VariableFlagsFn,
    },
    work_bound::{WorkBound, WorkPlanner},
};
use crate::{call::Call, error::Error, keyspace::relations::links::LinkedCommand, shard::Shard};

/// The metadata of one command. A spec states only its differences from [`CommandSpec::BLANK`].
#[derive(Debug)]
pub struct CommandSpec {
    /// Lower case; `container|sub` for a subcommand.
    pub name: &'static str,
    /// The arguments without the name, in the notation of [`crate::command::syntax`]: `key
    /// [condition: NX | XX]`. `COMMAND DOCS` and the tests that generate commands parse it.
    pub syntax: &'static str,
    /// The number of arguments, including the name (and that of the container). A negative number
    /// is a minimum.
    pub arity: i8,
    /// Behaviour, as `COMMAND INFO` prints it.
    pub flags: CommandFlags,
    /// Where the keys are among the arguments.
    pub keys: &'static [KeySpec],
    /// Hints for clients and proxies, as `COMMAND INFO` prints them.
    pub tips: &'static [&'static str],
    /// ACL categories. The flags imply some, which are not repeated here.
    pub categories: AclCategories,
    /// Which shards take part, and how their replies are merged.
    pub route: CommandRoute,
    /// The group of the command reference.
    pub group: CommandGroup,
    /// The first version of Redis that has it.
    pub since: &'static str,
    /// The running time, for people, or empty.
    pub complexity: &'static str,
    /// The running time of a shard command, for code. It must agree with `complexity`.
    pub time_class: TimeClass,
    /// What bounds its work in one turn. Each shard command states that itself.
    pub work: WorkBound,
    /// What it does, in a sentence or two.
    pub summary: &'static str,
    /// Later changes: the version of Redis, and the change. Tests that generate commands for an
    /// older version omit the options that a change names in backticks.
    pub history: &'static [(&'static str, &'static str)],
    /// Whether `COMMAND DOCS` says that it is for developers (`syscmd`).
    pub is_internal: bool,
    /// Its replacement, if it is deprecated.
    pub deprecated: Option<DeprecationInfo>,
    /// The specs of a container's subcommands.
    pub subcommands: &'static [CommandSpec],
    /// Which arguments name channels.
    pub channels: ChannelArgs,
    /// The positions of its shard channels, which belong to slots as keys do.
    pub shard_channels: &'static [KeySpec],
    /// Whether a subscribed RESP2 client may send it.
    pub allowed_when_subscribed: bool,
    /// Which databases it uses besides that of its connection.
    pub databases: DatabaseAccess,
    /// Which search indexes it uses.
    pub indexes: IndexAccess,
    /// Properties of a few commands, so that no code has to check a command's name.
    pub traits: CommandTraits,
    /// How its changes are propagated to replicas.
    pub repl_effect: ReplEffect,
    /// Which of its arguments are redacted in logs.
    pub secret_args: SecretArgs,
    /// How the audit trail records it.
    pub audit: AuditRule,
    /// Computes the access flags of keys marked [`KeyFlags::VARIABLE`].
    pub variable_flags: Option<VariableFlagsFn>,
    /// Rejects requests that are invalid in cluster mode.
    pub cluster_check: Option<ClusterCheck>,
    /// Which records of a large value it reads.
    pub value_reads: ValueReads,
    /// Fetches what it reads under keys that are not in `keys`, or are in another database.
    pub keyspace_planner: Option<KeyspacePlanner>,
    /// How it uses the keys that the values of its keys name.
    pub links: Option<&'static LinkedCommand>,
    /// Its handler.
    pub run: CommandRunner,
}

/// Which arguments of a command are channels that are subject to ACL checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelArgs {
    /// None.
    None,
    /// The first, to which it publishes.
    One,
    /// All.
    All,
    /// All are patterns of channels.
    Patterns,
}

/// Which databases a command uses besides that of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseAccess {
    /// None.
    Own,
    /// Those named by the arguments at these indices.
    Named(&'static [usize]),
    /// The one that follows this option.
    Option(&'static str),
    /// All.
    All,
}

/// Deprecation details of a command.
#[derive(Clone, Copy, Debug)]
pub struct DeprecationInfo {
    /// The version that deprecated it.
    pub since: &'static str,
    /// The command to use instead.
    pub replaced_by: &'static str,
}

/// Runs a command on its shard. It reads `call.args` and either writes exactly one reply or returns
/// an error.
pub type ShardHandler = fn(&mut Shard, &mut Call<'_>) -> Result<(), Error>;

/// The handler of a command.
#[derive(Clone, Copy, Debug)]
pub enum CommandRunner {
    /// A function of the shard.
    Shard(ShardHandler),
    /// A function of the node, for connection and server commands. The node finds it by the spec's
    /// name.
    Node,
    /// One of the subcommands.
    Container,
}

/// Which shards take part in a command, and how their replies are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandRoute {
    /// None: the connection's core replies on its own.
    Local,
    /// The shard of the keys. The plan applies if they are on several shards.
    Keys(MultiKeyPlan),
    /// The shard of each key gets that key with its arguments. The replies are merged.
    Split(ReplyMerge),
    /// Every shard gets the whole command. The replies are merged.
    Broadcast(ReplyMerge),
    /// The shard that the cursor names (`SCAN`).
    Cursor,
    /// A random shard (`RANDOMKEY`). Shards with more keys are chosen more often.
    Random,
    /// Every shard, in several rounds ([`crate::search::SearchCoordinator`]).
    Search(SearchKind),
}

/// The kind of a search request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchKind {
    /// Documents (`FT.SEARCH`).
    Documents,
    /// Rows made of documents (`FT.AGGREGATE`).
    Rows,
    /// Documents found by text and by vector similarity (`FT.HYBRID`).
    Hybrid,
    /// A search or aggregation with timings (`FT.PROFILE`).
    Profile,
    /// Statistics of an index (`FT.INFO`).
    Info,
    /// The tags of a field (`FT.TAGVALS`).
    Tags,
    /// Terms similar to those of a query (`FT.SPELLCHECK`).
    Spelling,
    /// The next rows of a cursor (`FT.CURSOR READ`).
    NextRows,
    /// Deletion of a cursor (`FT.CURSOR DEL`).
    DeleteCursor,
    /// Keys with certain labels, for the command with this name.
    Labels(&'static str),
}

/// How the replies of several shards are merged. If there is an error, the first one is the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyMerge {
    /// One OK for all.
    Ok,
    /// The sum of integers.
    Sum,
    /// One element per key, in the order of the keys.
    PerKey,
    /// The elements of all arrays, in any order.
    Concat,
}

/// How a command runs if its keys are on several shards. It locks its keys until it is done, so
/// other clients see all of its changes or none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MultiKeyPlan {
    /// It has one key, so this cannot happen.
    Single,
    /// Copies to the destination, then deletes the source (`RENAME`, `RENAMENX`).
    Move,
    /// Copies to the destination (`COPY`).
    Copy,
    /// Checks all keys, then sets all or none (`MSETNX`, `MSETEX`).
    SetAll,
    /// Validates its arguments on all shards, then executes them (`JSON.MSET`).
    TwoPhase,
    /// Has one key, but a negative count can make the reply arbitrarily long. The node then samples
    /// in batches (`HRANDFIELD`, `SRANDMEMBER`, `ZRANDMEMBER`).
    RandomFields,
    /// Adds an element to the destination, then removes it from the source (`SMOVE`).
    MoveMember,
    /// Pushes an item onto the destination, then pops it from the source (`LMOVE`).
    MoveItem,
    /// Pops from the first non-empty key (`ZMPOP`).
    PopFirst,
    /// Like [`Self::PopFirst`], but blocks until a key has data (`BLPOP`).
    BlockingPop,
    /// Like [`Self::MoveItem`], but blocks until the source has an item (`BLMOVE`).
    BlockingMove,
    /// Runs on one shard, and reads its other inputs in place or fetches them (`LCS`, `BITOP`).
    Fetch,
    /// Like [`Self::Fetch`], with keys that are not in the arguments (`SORT`). The node selects it
    /// based on the arguments.
    FetchDerived,
    /// Links its keys. The node also selects it for commands that follow links to other shards.
    Linked,
    /// Reads each stream on its shard (`XREAD`).
    Streams,
}

/// A range of keys among the arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpec {
    /// Index of the first key; the command's name is 0.
    pub first: u8,
    /// Index of the last key, relative to `first`, or to the end if negative: -1 is the last
    /// argument. [`KeySpec::AFTER_NUMKEYS`] if an argument gives the number of keys,
    /// [`KeySpec::STREAMS`] if they follow that keyword, and [`KeySpec::AFTER_KEYWORD`] if the key
    /// is the value of an option.
    pub last: i8,
    /// Distance between keys: 2 for `MSET key value`.
    pub step: u8,
    /// What the command does with them.
    pub access: KeyFlags,
    /// A note in `COMMAND INFO`, usually empty.
    pub notes: &'static str,
    /// The option whose value is the key; empty for keys that are not in the arguments.
    pub option: &'static str,
}

impl KeySpec {
    /// The `last` of a range that is preceded by its number of keys.
    pub const AFTER_NUMKEYS: i8 = i8::MIN;

    /// The `last` of keys that follow the keyword `STREAMS` and precede their IDs. The keyword is
    /// at `first` or later.
    pub const STREAMS: i8 = i8::MIN + 1;

    /// The `last` of a key that is the value of an option. The option is at `first` or later.
    pub const AFTER_KEYWORD: i8 = i8::MIN + 2;

    /// The `last` of a key that may be empty, in which case the keys follow the keyword `KEYS`.
    pub const MIGRATE: i8 = i8::MIN + 3;

    /// A single key at `first`.
    #[must_use]
    pub const fn one(first: u8, access: KeyFlags) -> Self {
        Self { first, last: 0, step: 1, access, notes: "", option: "" }
    }

    /// The value of an option at `first` or later.
    #[must_use]
    pub const fn after_option(option: &'static str, first: u8, access: KeyFlags) -> Self {
        Self { last: Self::AFTER_KEYWORD, option, ..Self::one(first, access) }
    }

    /// A single key at `first`, or, if that is empty, all arguments after the keyword `KEYS`.
    #[must_use]
    pub const fn migrate(first: u8, access: KeyFlags) -> Self {
        Self { last: Self::MIGRATE, ..Self::one(first, access) }
    }

    /// The same with a note.
    #[must_use]
    pub const fn with_notes(self, notes: &'static str) -> Self {
        Self { notes, ..self }
    }

    /// Keys from `first` to the end, `step` apart.
    #[must_use]
    pub const fn rest(first: u8, step: u8, access: KeyFlags) -> Self {
        Self { last: -1, step, ..Self::one(first, access) }
    }

    /// Keys from `first` on, `step` apart. The preceding argument gives their number.
    #[must_use]
    pub const fn counted(first: u8, step: u8, access: KeyFlags) -> Self {
        Self { last: Self::AFTER_NUMKEYS, step, ..Self::one(first, access) }
    }

    /// Keys after the keyword `STREAMS`, which is at `first` or later.
    #[must_use]
    pub const fn streams(first: u8, access: KeyFlags) -> Self {
        Self { last: Self::STREAMS, ..Self::one(first, access) }
    }

    /// Whether these keys are not in the arguments but derived from the data that the command reads
    /// (`SORT`).
    #[must_use]
    pub const fn is_derived(&self) -> bool {
        self.last == Self::AFTER_KEYWORD && self.option.is_empty()
    }

    /// The arguments from the first key to the last, if the command's arguments determine them.
    fn variable_range(&self, args: Args<'_>) -> Range<usize> {
        let (mut first, argc) = (usize::from(self.first), args.len());
        let end = match self.last {
            Self::STREAMS => {
                let keys = stream_keys(args).unwrap_or_default();
                first = keys.start;
                keys.end
            }
            Self::AFTER_KEYWORD => {
                first = store_option(args, first)
                    .filter(|(option, _)| *option == self.option)
                    .map_or(argc, |(_, at)| at);
                first + 1
            }
            Self::MIGRATE => match key_indices::migrate_keys_option(args, first) {
                Some(at) => return at + 1..argc,
                None => first + 1,
            },
            Self::AFTER_NUMKEYS => first + self.count(args).unwrap_or(0) * usize::from(self.step),
            _ => (argc + 1).saturating_sub(usize::from(self.last.unsigned_abs())).max(first + 1),
        };
        first..end.min(argc)
    }

    /// The indices of the trailing arguments, out of `argc`, for a range that ends before the last
    /// argument.
    #[must_use]
    pub fn trailing_args(&self, argc: usize) -> Range<usize> {
        let trailing = match self.last {
            last @ ..-1 if last > Self::MIGRATE => usize::from(last.unsigned_abs()) - 1,
            _ => 0,
        };
        argc - trailing.min(argc)..argc
    }

    /// The key count in the argument before the first key. `None` if there are fewer keys.
    fn count(&self, args: Args<'_>) -> Option<usize> {
        let first = usize::from(self.first);
        let count = usize::try_from(number::parse_i64(args.get(first - 1)?)?).ok()?;
        let available = args.len().saturating_sub(first) / usize::from(self.step);
        (1..=available).contains(&count).then_some(count)
    }

    /// Whether each key has all of its arguments.
    fn is_complete(&self, args: Args<'_>) -> bool {
        match self.last {
            Self::AFTER_NUMKEYS => self.count(args).is_some(),
            Self::STREAMS => {
                stream_keys(args).is_some_and(|keys| keys.end + keys.len() == args.len())
            }
            0.. | Self::AFTER_KEYWORD | Self::MIGRATE => true,
            _ => args
                .len()
                .saturating_sub(usize::from(self.first))
                .is_multiple_of(usize::from(self.step)),
        }
    }
}

/// The keys of `XREAD` and `XREADGROUP`: the first half of the arguments after `STREAMS`. A group
/// may have that name too, so options are parsed one by one.
pub(crate) fn stream_keys(args: Args<'_>) -> Option<Range<usize>> {
    let mut at = 1;
    loop {
        at += match args.get(at)? {
            arg if arg.eq_ignore_ascii_case(b"COUNT") || arg.eq_ignore_ascii_case(b"BLOCK") => 2,
            arg if arg.eq_ignore_ascii_case(b"GROUP") => 3,
            arg if arg.eq_ignore_ascii_case(b"STREAMS") => break,
            _ => 1,
        };
    }
    let remaining = args.len() - at - 1;
    (remaining > 1).then_some(at + 1..at + 1 + remaining / 2)
}

/// The option that names the destination key, and the index of that key. Options are parsed from
/// `first` on, and the last one wins.
fn store_option(args: Args<'_>, first: usize) -> Option<(&'static str, usize)> {
    const VALUES: [(&str, usize); 6] =
        [("STORE", 1), ("STOREDIST", 1), ("COUNT", 1), ("BY", 1), ("GET", 1), ("LIMIT", 2)];
    let (mut at, mut found) = (first, None);
    while let Some(arg) = args.get(at) {
        let option = VALUES.into_iter().find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes()));
        if let Some((name @ ("STORE" | "STOREDIST"), _)) = option
            && at + 1 < args.len()
        {
            found = Some((name, at + 1));
        }
        at += 1 + option.map_or(0, |(_, values)| values);
    }
    found
}

bitflags::bitflags! {
    /// Behaviour of a command, as `COMMAND INFO` prints it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct CommandFlags: u32 {
        /// May change data.
        const WRITE = 1 << 0;
        /// Reads data, never changes it.
        const READONLY = 1 << 1;
        /// May use more memory, so it is rejected when memory is short.
        const DENYOOM = 1 << 2;
        /// For operators.
        const ADMIN = 1 << 3;
        /// A Pub/Sub command.
        const PUBSUB = 1 << 4;
        /// Not allowed in scripts.
        const NOSCRIPT = 1 << 5;
        /// May block.
        const BLOCKING = 1 << 6;
        /// Allowed while loading.
        const LOADING = 1 << 7;
        /// Allowed on a stale replica.
        const STALE = 1 << 8;
        /// Not shown by `MONITOR`.
        const SKIP_MONITOR = 1 << 9;
        /// Not in the slow log.
        const SKIP_SLOWLOG = 1 << 10;
        /// Constant or logarithmic time.
        const FAST = 1 << 11;
        /// Allowed before authentication.
        const NO_AUTH = 1 << 12;
        /// Not allowed in `MULTI`.
        const NO_MULTI = 1 << 13;
        /// Keys depend on other arguments.
        const MOVABLEKEYS = 1 << 14;
        /// Allowed while a script keeps the server busy.
        const ALLOW_BUSY = 1 << 15;
        /// Refused asynchronously while loading.
        const NO_ASYNC_LOADING = 1 << 16;
        /// Each key may be absent.
        const NO_MANDATORY_KEYS = 1 << 17;
        /// May use keys of a slot that is being imported, as after `ASKING`.
        const ASKING = 1 << 18;
    }

    /// ACL categories that neither the flags nor a [`DataType`] imply.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct AclCategories: u32 {
        /// `@keyspace`
        const KEYSPACE = 1 << 0;
        /// `@string`
        const STRING = 1 << 1;
        /// `@hash`
        const HASH = 1 << 2;
        /// `@list`
        const LIST = 1 << 3;
        /// `@set`
        const SET = 1 << 4;
        /// `@sortedset`
        const SORTEDSET = 1 << 5;
        /// `@connection`
        const CONNECTION = 1 << 6;
        /// `@dangerous` where `ADMIN` does not imply it.
        const DANGEROUS = 1 << 7;
        /// `@transaction`
        const TRANSACTION = 1 << 8;
        /// `@scripting`
        const SCRIPTING = 1 << 9;
        /// `@bitmap`
        const BITMAP = 1 << 10;
        /// `@hyperloglog`
        const HYPERLOGLOG = 1 << 11;
        /// `@stream`
        const STREAM = 1 << 12;
        /// `@geo`
        const GEO = 1 << 13;
        /// `@admin` where the flag `ADMIN` does not imply it.
        const ADMIN = 1 << 14;
        /// `@search`
        const SEARCH = 1 << 15;
        /// Not a category: excludes a read-only command from `@read`.
        const NOT_IN_READ = 1 << 16;
        /// `@fast` without the flag `FAST`, which also affects scheduling.
        const FAST = 1 << 17;
    }

    /// What a command does with a key (key specification flags of `COMMAND INFO`).
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct KeyFlags: u16 {
        /// Read only.
        const RO = 1 << 0;
        /// Read and written.
        const RW = 1 << 1;
        /// Overwritten.
        const OW = 1 << 2;
        /// Removed.
        const RM = 1 << 3;
        /// Its value is returned to the client.
        const ACCESS = 1 << 4;
        /// Its value is changed.
        const UPDATE = 1 << 5;
        /// Data is added to it.
        const INSERT = 1 << 6;
        /// Content is deleted.
        const DELETE = 1 << 7;
        /// Access depends on the arguments (`SET key value GET`).
        const VARIABLE = 1 << 8;
        /// It is not a key, but has a slot.
        const NOT_KEY = 1 << 9;
    }
}

impl CommandFlags {
    /// A fast read.
    pub const READ_FAST: Self = Self::READONLY.union(Self::FAST);
    /// A fast write that needs no memory.
    pub const WRITE_FAST: Self = Self::WRITE.union(Self::FAST);
    /// A write that may need memory.
    pub const WRITE_DENYOOM: Self = Self::WRITE.union(Self::DENYOOM);
    /// A fast write that may need memory.
    pub const WRITE_DENYOOM_FAST: Self = Self::WRITE_DENYOOM.union(Self::FAST);
}

impl KeyFlags {
    /// Its value is read and returned.
    pub const RO_ACCESS: Self = Self::RO.union(Self::ACCESS);
    /// Its value is changed, not returned.
    pub const RW_UPDATE: Self = Self::RW.union(Self::UPDATE);
    /// Its value is changed and returned.
    pub const RW_ACCESS_UPDATE: Self = Self::RW_UPDATE.union(Self::ACCESS);
    /// Its value is returned and deleted.
    pub const RW_ACCESS_DELETE: Self = Self::RW.union(Self::ACCESS).union(Self::DELETE);
    /// It is replaced, whatever it held.
    pub const OW_UPDATE: Self = Self::OW.union(Self::UPDATE);
    /// It is set if it did not exist.
    pub const OW_INSERT: Self = Self::OW.union(Self::INSERT);
    /// Its value grows.
    pub const RW_INSERT: Self = Self::RW.union(Self::INSERT);
    /// It is removed.
    pub const RM_DELETE: Self = Self::RM.union(Self::DELETE);
}

/// A group of the command reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommandGroup {
    /// Strings.
    String,
    /// Strings as arrays of bits.
    Bitmap,
    /// Strings that estimate how many elements a set has.
    HyperLogLog,
    /// Keys of any type.
    Generic,
    /// Hashes.
    Hash,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Geospatial indexes.
    Geo,
    /// Streams.
    Stream,
    /// JSON documents.
    Json,
    /// Another [`DataType`], with the name of its group.
    Type(&'static str),
    /// Transactions.
    Transactions,
    /// Pub/Sub.
    PubSub,
    /// Scripts.
    Scripting,
    /// Connections.
    Connection,
    /// Search indexes.
    Search,
    /// Redis Cluster.
    Cluster,
    /// The server.
    Server,
}

impl CommandGroup {
    /// Whether Redis needs a module for its commands.
    #[must_use]
    pub fn is_module(self) -> bool {
        self == Self::Search || DataType::of_group(self).is_some_and(|it| it.module().is_some())
    }

    /// As `COMMAND DOCS` prints it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Bitmap => "bitmap",
            Self::HyperLogLog => "hyperloglog",
            Self::Generic => "generic",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Geo => "geo",
            Self::Stream => "stream",
            Self::Json => "json",
            Self::Type(name) => name,
            Self::Transactions => "transactions",
            Self::PubSub => "pubsub",
            Self::Scripting => "scripting",
            Self::Connection => "connection",
            Self::Search => "search",
            Self::Cluster => "cluster",
            Self::Server => "server",
        }
    }
}

impl CommandSpec {
    /// The collection element that the command most likely uses, for prefetching.
    #[inline]
    #[must_use]
    pub fn likely_element<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        match self.group {
            CommandGroup::Hash | CommandGroup::Set | CommandGroup::Geo => args.get(2),
            // After the score, if there is one.
            CommandGroup::SortedSet => args.get(args.len().checked_sub(1)?),
            _ => None,
        }
    }

    /// An empty spec. Tests over the table detect fields that a spec forgot to set.
    pub const BLANK: Self = Self {
        name: "",
        syntax: "",
        arity: 0,
        flags: CommandFlags::empty(),
        keys: &[],
        tips: &[],
        categories: AclCategories::empty(),
        route: CommandRoute::Local,
        group: CommandGroup::Generic,
        since: "",
        complexity: "",
        time_class: TimeClass::Variable,
        work: WorkBound::Undeclared,
        summary: "",
        history: &[],
        is_internal: false,
        deprecated: None,
        subcommands: &[],
        channels: ChannelArgs::None,
        shard_channels: &[],
        allowed_when_subscribed: false,
        databases: DatabaseAccess::Own,
        indexes: IndexAccess::None,
        traits: CommandTraits::empty(),
        repl_effect: ReplEffect::Verbatim,
        secret_args: SecretArgs::None,
        audit: AuditRule::IfAdmin,
        variable_flags: None,
        cluster_check: None,
        value_reads: ValueReads::All,
        keyspace_planner: None,
        links: None,
        run: CommandRunner::Node,
    };

    /// Whether the command accepts `argc` arguments, including the name.
    #[must_use]
    pub fn accepts_argc(&self, argc: usize) -> bool {
        let bound = self.arity.unsigned_abs() as usize;
        if self.arity >= 0 { argc == bound } else { argc >= bound }
    }

    /// Whether each key has all of its arguments: `MSET` takes pairs.
    #[must_use]
    pub fn keys_are_complete(&self, args: Args<'_>) -> bool {
        self.keys.iter().all(|range| range.is_complete(args))
    }

    /// Index of the first key among the arguments, or `None` for commands without keys.
    #[inline]
    #[must_use]
    pub fn first_key(&self, args: Args<'_>) -> Option<usize> {
        match self.keys.first()? {
            range if range.last == KeySpec::STREAMS => range.indices(args).next(),
            range => Some(usize::from(range.first)),
        }
    }

    /// Index of the key under which a command over several keys stores its result, or else of its
    /// first key.
    #[must_use]
    pub fn destination(&self, args: Args<'_>) -> Option<usize> {
        let stores = |range: &&KeySpec| range.access.contains(KeyFlags::OW);
        let mut targets = self.keys.iter().filter(stores).flat_map(|range| range.indices(args));
        targets.next().or_else(|| self.first_key(args))
    }

    /// Whether the command may read the value of the key at this index, unlike one that it only
    /// overwrites.
    #[must_use]
    pub fn reads_value(&self, args: Args<'_>, index: usize) -> bool {
        let is_blind = |keys: &&KeySpec| keys.access.contains(KeyFlags::OW);
        let mut blind = self.keys.iter().filter(is_blind);
        !blind.any(|keys| self.keys.len() == 1 || keys.indices(args).any(|at| at == index))
    }

    /// Whether the command may change data.
    #[must_use]
    pub const fn writes(&self) -> bool {
        self.flags.contains(CommandFlags::WRITE)
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    #[test]
    fn key_ranges_follow_the_arguments() {
        // A single key, keys up to the end, and a counted range. A missing argument is not a key.
        let one = |first| KeySpec::one(first, KeyFlags::RO);
        let (pairs, counted) =
            (KeySpec::rest(1, 2, KeyFlags::OW), KeySpec::counted(2, 2, KeyFlags::OW));
        let streams = KeySpec::streams(1, KeyFlags::RO_ACCESS);
        let store = KeySpec::after_option("STORE", 6, KeyFlags::OW_UPDATE);
        for (keys, line, expected) in [
            (one(1), "GET k", &[1][..]),
            (one(2), "PFMERGE k", &[]),
            (pairs, "MSET k v k v", &[1, 3]),
            (counted, "MSETEX 2 k v k v EX 1", &[2, 4]),
            (counted, "MSETEX 3 k v k v", &[]),
            (counted, "MSETEX x k v", &[]),
            (counted, "MSETEX 9223372036854775807 k v", &[]),
            (counted, "MSETEX 0 k v", &[]),
            (streams, "XREAD STREAMS a b 0 0", &[2, 3]),
            (streams, "XREAD count 5 BLOCK 0 streams STREAMS 0", &[6]),
            (streams, "XREADGROUP NOACK GROUP STREAMS c STREAMS k >", &[6]),
            (streams, "XREAD STREAMS a b 0", &[2]),
            (streams, "XREAD STREAMS a", &[]),
            (streams, "XREAD a b 0", &[]),
            (store, "GEORADIUS k 1 2 3 m STORE x", &[7]),
            (store, "GEORADIUS k 1 2 3 m ASC store x COUNT 1 STORE y", &[12]),
            (store, "GEORADIUS k 1 2 3 m STORE x STOREDIST y", &[]),
            (store, "GEORADIUS k 1 2 3 m STOREDIST STORE", &[]),
            (store, "GEORADIUS k 1 2 3 m STORE", &[]),
        ] {
            let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
            assert_eq!(keys.indices(args.as_args()).collect::<Vec<_>>(), expected, "{line}");
        }
    }
}
