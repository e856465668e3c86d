//! The descriptor of a data type in the registry ([`crate::types`]).
//!
//! No field has a default, so a type that lacks a part does not compile.

use super::{CommandGroup, CommandSpec};
use crate::{
    keyspace::{FoundKey, change::EventClass, digest::DataDigest, relations::TypeRelations},
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        native::{ArgvSink, CommandConverter},
        read::RdbReader,
    },
    search::GraphParams,
    shard::Shard,
    types::TYPES,
    value::{CollectionType, EntryRef, ValueType},
};

/// Reads the parameters of a collection's graph from the value of its element without a name.
type GraphParamsReader = fn(&[u8]) -> Option<GraphParams>;

/// Everything that the server needs to know about a data type.
#[derive(Debug)]
pub struct DataType {
    /// The plural name of its values, for messages.
    pub title: &'static str,
    /// How its values are stored. The name there is also that of its module type in RDB files.
    pub(crate) collection: &'static CollectionType,
    /// The format version that a pool needs from the first such value on.
    pub format_version: u32,
    /// Its rows of the command table.
    pub commands: &'static [&'static [CommandSpec]],
    /// The group of these commands, and of no others.
    pub group: CommandGroup,
    /// Their ACL category, without `@`.
    pub acl_category: &'static str,
    /// The defaults for new values that can be configured.
    pub directives: &'static [&'static TypeDirective],
    /// What gives Redis this type.
    pub in_redis: RedisSupport,
    /// What a Valkey with its own module can replicate.
    pub in_valkey: ValkeySupport,
    /// Whether `COPY` works for it in Redis.
    pub(crate) is_copyable_in_redis: bool,
    /// The commands that Redis propagates although they have failed, each with that error.
    pub propagated_errors: &'static [(&'static str, &'static str)],
    pub(crate) rdb: RdbCodec,
    /// For a type whose elements are vectors in a graph.
    pub(crate) graph_params: Option<GraphParamsReader>,
    /// The labels and links of its values, if they have any.
    pub(crate) relations: Option<&'static TypeRelations>,
    /// The commands from which the tests build and use values.
    pub samples: TypeSamples,
}

impl DataType {
    /// The type whose commands have this group.
    #[must_use]
    pub fn of_group(group: CommandGroup) -> Option<&'static Self> {
        TYPES.iter().copied().find(|data_type| data_type.group == group)
    }

    /// The type of a stored value, unless it is one of the classic types of Redis.
    #[inline]
    pub(crate) fn of_value(value_type: ValueType) -> Option<&'static Self> {
        value_type.registry_index().map(|index| TYPES[index])
    }

    /// Its position in the registry.
    #[must_use]
    pub fn index(&self) -> usize {
        self.collection.value_type.registry_index().expect("a registered type is an extended one")
    }

    /// As `TYPE` prints it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.collection.name
    }

    /// Its module in Redis, unless it is native.
    #[must_use]
    pub const fn module(&self) -> Option<&'static BuiltinModule> {
        match self.in_redis {
            RedisSupport::Module(module) | RedisSupport::ModuleCommands(module, _) => Some(module),
            RedisSupport::Native(_) => None,
        }
    }

    /// Its properties as a native type, if it is one.
    #[must_use]
    pub const fn native(&self) -> Option<&'static NativeType> {
        if let RedisSupport::Native(native) = self.in_redis { Some(native) } else { None }
    }

    /// Its conversions, if Redis cannot load its values.
    #[must_use]
    pub const fn own_format(&self) -> Option<&'static OwnFormat> {
        if let RedisSupport::ModuleCommands(_, own) = self.in_redis { Some(own) } else { None }
    }

    /// The specs of its commands.
    pub fn specs(&self) -> impl Iterator<Item = &'static CommandSpec> + use<> {
        self.commands.iter().copied().flatten()
    }
}

impl PartialEq for DataType {
    fn eq(&self, other: &Self) -> bool {
        self.group == other.group
    }
}

/// Emits the commands that give a key the entries of an [`RdbValue::Module`]. `None` if none can.
type ValueExporter = fn(&[u8], &[(Vec<u8>, Vec<u8>)], &mut dyn FnMut(&[&[u8]])) -> Option<()>;

/// What gives Redis a type.
#[derive(Clone, Copy, Debug)]
pub enum RedisSupport {
    /// A module.
    Module(&'static BuiltinModule),
    /// A module that has the commands, but cannot load the values that EagleDB writes.
    ModuleCommands(&'static BuiltinModule, &'static OwnFormat),
    /// The server itself.
    Native(&'static NativeType),
}

/// The conversions of a type whose values only EagleDB loads. No other replica gets them anyway, so
/// a large one is loaded in *chunks*, by an internal command of the type.
#[derive(Debug)]
pub struct OwnFormat {
    /// Converts a value, or a chunk, for Redis.
    pub export: ValueExporter,
    /// Whether the version and the first fields of a value are within the type's limits.
    pub(crate) is_supported: fn(&mut RdbReader<'_>, u64) -> bool,
    /// Emits `command key chunk`. A chunk is the `DUMP` payload of some of the elements.
    pub(crate) to_commands: CommandConverter,
}

/// The properties of a *native* type: one that Redis has without a module.
#[derive(Debug)]
pub struct NativeType {
    /// The major and minor version of the first Redis that has it.
    pub since: [u64; 2],
    /// Its letter in `notify-keyspace-events`, and the class that this selects.
    pub events: (u8, EventClass),
    /// The type byte of its RDB values.
    pub(crate) rdb_type: u8,
    pub(crate) to_commands: CommandConverter,
    /// Adds the next entry to the digest of a value. The number is its state, which starts at 0.
    pub(crate) digest: fn(EntryRef<'_>, &mut u64, &mut DataDigest),
}

/// A Redis module whose commands are built in.
#[derive(Debug, PartialEq, Eq)]
pub struct BuiltinModule {
    /// Its name in `MODULE LIST`.
    pub name: &'static str,
    /// The module version whose replies the built-in commands match.
    pub version: u32,
    /// The name of Valkey's module for the same purpose.
    pub valkey_name: Option<&'static str>,
    /// Its files for `loadmodule`, without `lib`, punctuation and everything from the first dot.
    pub libraries: &'static [&'static str],
    /// The prefixes of its directives, in Redis and in Valkey.
    pub directive_prefixes: &'static [&'static str],
}

/// How much of a type Valkey's module has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValkeySupport {
    /// Nothing.
    None,
    /// The commands except these, but another serialization.
    CommandsExcept(&'static [&'static str]),
    /// The commands and the serialization.
    Full,
}

/// The serialization of a type's values, without the ID and the end marker of a module.
#[derive(Debug)]
pub(crate) struct RdbCodec {
    /// The encoding version that is written. For a native type, the RDB version that it needs.
    pub(crate) version: u64,
    /// The last one that is read.
    pub(crate) version_max: u64,
    pub(crate) write: fn(&Shard, FoundKey, &mut dyn RdbSink),
    /// Parses an untrusted value of this version.
    pub(crate) read: fn(&mut RdbReader<'_>, u64) -> Result<RdbValue, DecodeError>,
    /// Tests a value for [`crate::rdb::is_oversized`], without decoding its contents.
    pub(crate) is_oversized: fn(&mut RdbReader<'_>, u64) -> Option<bool>,
    /// For a type whose large values Redis too can load by a sequence of commands.
    pub(crate) to_chunks: Option<ChunkConverter>,
}

/// Parses an untrusted value of a version, and emits short commands that create it under a key.
type ChunkConverter = fn(&mut RdbReader<'_>, u64, &[u8], ArgvSink<'_>) -> Result<(), DecodeError>;

/// A directive of a type. It can be changed at runtime.
#[derive(Debug)]
pub struct TypeDirective {
    /// Its name in Redis.
    pub name: &'static str,
    /// Its name in Valkey.
    pub alias: Option<&'static str>,
    /// The arguments of `loadmodule` that set it, besides its name.
    pub arguments: &'static [&'static str],
    /// The valid values.
    pub range: DirectiveRange,
    /// The value of a number unless it is set.
    pub default: f64,
    /// A short description for the help.
    pub doc: &'static str,
    /// The full description.
    pub long_doc: &'static str,
}

/// The valid values of a [`TypeDirective`].
#[derive(Clone, Copy, Debug)]
pub enum DirectiveRange {
    /// Integers from the first to the second.
    Integer(i64, i64),
    /// The powers of two among these.
    PowerOfTwo(i64, i64),
    /// Above 0 and below 1.
    Probability,
    /// One of these words. The first is the default.
    Choice(&'static [&'static str]),
    /// A text with this default and this example, and the function that returns its error.
    Text([&'static str; 2], fn(&str) -> Option<&'static str>),
}

/// Command lines for the tests that cover every type. Spaces separate their arguments.
///
/// In `changes` and `reads`, the argument `k` is the key, and `source` is a copy of its first
/// value. `#` is a number that grows with each use, and `%` that of a random element.
#[derive(Debug)]
pub struct TypeSamples {
    /// Creates a key from so many elements, of about 25 bytes each. They are numbered from
    /// [`TypeSamples::FIRST_ELEMENT`] on.
    pub create: fn(&str, usize) -> Vec<String>,
    /// Small changes, separated by "; ", and the bytes that each of their commands may log.
    pub changes: &'static [(&'static str, u64)],
    /// The names of the other write commands, which create or replace whole values.
    pub whole_value_commands: &'static [&'static str],
    /// Reads whose replies depend only on the value.
    pub reads: &'static [&'static str],
    /// Useful values for the arguments with these names in the commands' syntax.
    pub arguments: &'static [(&'static str, &'static [&'static str])],
}

impl TypeSamples {
    /// The number of the first element.
    pub const FIRST_ELEMENT: usize = 100_000;

    /// Joins `count` copies of a template, with the number of an element in place of `#`.
    pub(crate) fn elements(template: &str, count: usize, separator: &str) -> String {
        let element = |nth: usize| template.replace('#', &(Self::FIRST_ELEMENT + nth).to_string());
        (0..count).map(element).collect::<Vec<_>>().join(separator)
    }
}
