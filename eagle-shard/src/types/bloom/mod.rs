//! Bloom filters.

mod commands;
mod rdb;
mod value;

use super::sketch;
use crate::{
    keyspace::EXTENDED_TYPES_VERSION,
    spec::{
        CommandGroup, DataType, DirectiveRange, RedisSupport, TypeDirective, TypeSamples,
        ValkeySupport,
    },
    value::{CollectionType, PackedLimits},
};

const GROUP: CommandGroup = CommandGroup::Type("bf");

pub(super) static TYPE: DataType = DataType {
    title: "Bloom filters",
    collection: &COLLECTION,
    format_version: EXTENDED_TYPES_VERSION,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "bloom",
    directives: &[&DEFAULT_ERROR_RATE, &DEFAULT_CAPACITY, &DEFAULT_EXPANSION],
    in_redis: RedisSupport::Module(&sketch::MODULE),
    in_valkey: ValkeySupport::CommandsExcept(&["bf.loadchunk"]),
    is_copyable_in_redis: false,
    propagated_errors: &[("BF.ADD", "ERR non scaling filter is full")],
    rdb: rdb::CODEC,
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let items = TypeSamples::elements("#", len.div_ceil(2), " ");
            vec![format!("BF.RESERVE {key} 0.01 {}", 25 * len), format!("BF.MADD {key} {items}")]
        },
        // Each bit is in a page of 128 bytes.
        changes: &[("BF.ADD k a#; BF.MADD k b#; BF.INSERT k ITEMS c#", 1620)],
        whole_value_commands: &["bf.loadchunk", "bf.reserve"],
        reads: &["BF.INFO k", "BF.MEXISTS k 100000 100001 other"],
        arguments: &[],
    },
};

/// A header and pages of bits.
static COLLECTION: CollectionType = CollectionType {
    // An item changes about 8 pages, too many for a patch.
    packed_limits: |_| &PackedLimits { entries_max: 16, item_bytes_max: 4096, integers_max: 0 },
    ..sketch::collection_type(7, "MBbloom--")
};

static DEFAULT_ERROR_RATE: TypeDirective = TypeDirective {
    name: "bf-error-rate",
    alias: Some("bf.bloom-fp-rate"),
    arguments: &["ERROR_RATE"],
    range: DirectiveRange::Probability,
    default: 0.01,
    doc: "false positive rate of new Bloom filters",
    long_doc: "The false positive rate of a Bloom filter that is created without one. A rate above \
               0.25 counts as 0.25.",
};

static DEFAULT_CAPACITY: TypeDirective = TypeDirective {
    name: "bf-initial-size",
    alias: Some("bf.bloom-capacity"),
    arguments: &["INITIAL_SIZE"],
    range: DirectiveRange::Integer(1, 1 << 30),
    default: 100.0,
    doc: "capacity of new Bloom filters",
    long_doc: "The capacity of a Bloom filter that is created without one.",
};

static DEFAULT_EXPANSION: TypeDirective = TypeDirective {
    name: "bf-expansion-factor",
    alias: Some("bf.bloom-expansion"),
    arguments: &["EXPANSION"],
    range: DirectiveRange::Integer(0, 32_768),
    default: 2.0,
    doc: "growth of new Bloom filters when full, 0 for none",
    long_doc: "The expansion factor of a Bloom filter that is created without one. With 0, a full \
               filter does not grow.",
};
