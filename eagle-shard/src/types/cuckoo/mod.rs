//! Cuckoo filters.

mod commands;
mod value;

use super::sketch;
use crate::{
    spec::{
        CommandGroup, DataType, DirectiveRange, RdbCodec, RedisSupport, TypeDirective, TypeSamples,
        ValkeySupport,
    },
    value::CollectionType,
};

const GROUP: CommandGroup = CommandGroup::Type("cf");

pub(super) static TYPE: DataType = DataType {
    title: "cuckoo filters",
    collection: &COLLECTION,
    format_version: sketch::SKETCHES_VERSION,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "cuckoo",
    directives: &[
        &DEFAULT_BUCKET_SIZE,
        &DEFAULT_CAPACITY,
        &DEFAULT_EXPANSION,
        &DEFAULT_ITERATIONS,
        &MAX_EXPANSIONS,
    ],
    in_redis: RedisSupport::Module(&sketch::MODULE),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: false,
    propagated_errors: &[("CF.ADD", commands::FULL), ("CF.ADDNX", commands::FULL)],
    rdb: RdbCodec {
        version: value::RDB_VERSION,
        version_max: value::RDB_VERSION,
        write: value::write_rdb,
        read: value::read_rdb,
        is_oversized: value::is_oversized,
        to_chunks: Some(value::to_chunks),
    },
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let items = TypeSamples::elements("#", len, " ");
            vec![format!("CF.RESERVE {key} {}", 25 * len), format!("CF.INSERT {key} ITEMS {items}")]
        },
        changes: &[
            ("CF.ADD k a#; CF.ADDNX k b#; CF.DEL k a#", 600),
            ("CF.INSERT k ITEMS c#; CF.INSERTNX k ITEMS d#", 600),
        ],
        whole_value_commands: &["cf.compact", "cf.loadchunk", "cf.reserve"],
        reads: &["CF.INFO k", "CF.MEXISTS k 100000 100001 other", "CF.COUNT k 100000"],
        arguments: &[
            ("item", &["100000", "100001", "a", "b", "c"]),
            ("capacity", &["8", "100", "5000"]),
            ("bucketsize", &["1", "3"]),
            ("maxiterations", &["1", "20"]),
            ("expansion", &["0", "1"]),
            ("iterator", &["0", "1", "3"]),
            ("data", &["ab"]),
        ],
    },
};

static COLLECTION: CollectionType = sketch::collection_type(10, "MBbloomCF");

static DEFAULT_BUCKET_SIZE: TypeDirective = TypeDirective {
    name: "cf-bucket-size",
    alias: None,
    arguments: &[],
    range: DirectiveRange::Integer(1, value::BUCKET_SIZE_MAX as i64),
    default: 2.0,
    doc: "items per bucket of new cuckoo filters",
    long_doc: "The bucket size of a cuckoo filter that is created without one.",
};

static DEFAULT_CAPACITY: TypeDirective = TypeDirective {
    name: "cf-initial-size",
    alias: None,
    arguments: &[],
    // Older releases start with any size. One above the limit fails when a filter is created.
    range: DirectiveRange::Integer(2, i64::MAX),
    default: 1024.0,
    doc: "capacity of new cuckoo filters",
    long_doc: "The capacity of a cuckoo filter that is created without one.",
};

static DEFAULT_EXPANSION: TypeDirective = TypeDirective {
    name: "cf-expansion-factor",
    alias: None,
    arguments: &[],
    range: DirectiveRange::Integer(0, value::EXPANSION_MAX as i64),
    default: 1.0,
    doc: "growth of new cuckoo filters when full, 0 for none",
    long_doc: "The expansion factor of a cuckoo filter that is created without one.",
};

static DEFAULT_ITERATIONS: TypeDirective = TypeDirective {
    name: "cf-max-iterations",
    alias: None,
    arguments: &[],
    range: DirectiveRange::Integer(1, value::ITERATIONS_MAX as i64),
    default: 20.0,
    doc: "relocations per insert in new cuckoo filters",
    long_doc: "How many items an insertion may relocate before a new cuckoo filter grows.",
};

static MAX_EXPANSIONS: TypeDirective = TypeDirective {
    name: "cf-max-expansions",
    alias: None,
    arguments: &["CF_MAX_EXPANSIONS"],
    range: DirectiveRange::Integer(1, 65_536),
    default: 32.0,
    doc: "sub-filters at which a cuckoo filter refuses items",
    long_doc: "A cuckoo filter that has this many sub-filters refuses further insertions.",
};
