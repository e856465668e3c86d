//! Arrays: strings at 64-bit indexes, with any number of gaps.
//!
//! | module | contents |
//! | --- | --- |
//! | `commands` | the rows of the command table, and how their functions are run |
//! | `read`, `write`, `grep`, `aggregate` | these functions |
//! | `pattern` | the regular expressions of `ARGREP` |
//! | `view`, `change` | lookups in an array's pages, and the pages that a write replaces |
//! | `page` | the encoding of a page |
//! | `rdb` | Redis' serialization and digest |

mod aggregate;
mod change;
mod commands;
mod grep;
mod page;
mod pattern;
mod rdb;
mod read;
mod view;
mod work;
mod write;

use crate::{
    keyspace::change::EventClass,
    spec::{
        CommandGroup, DataType, DirectiveRange, NativeType, RdbCodec, RedisSupport, TypeDirective,
        TypeSamples, ValkeySupport,
    },
    value::{CollectionType, PackedLimits, ValueType, order::ElementOrder},
};

const GROUP: CommandGroup = CommandGroup::Type("array");
const EVENTS: EventClass = EventClass::of_native_type(0);

pub(super) static TYPE: DataType = DataType {
    title: "arrays",
    collection: &COLLECTION,
    format_version: 10,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "array",
    directives: &[&SLICE_SIZE, &SPARSE_COUNT_MAX, &SPARSE_COUNT_MIN],
    in_redis: RedisSupport::Native(&NativeType {
        since: [8, 8],
        events: (b'a', EVENTS),
        rdb_type: 28,
        to_commands: rdb::to_commands,
        digest: rdb::digest,
    }),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: true,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: 14,
        version_max: 14,
        write: rdb::write,
        read: rdb::read,
        is_oversized: |_, _| Some(false),
        to_chunks: None,
    },
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let values = TypeSamples::elements("the-value-number-#", len, " ");
            let first = TypeSamples::FIRST_ELEMENT;
            vec![
                format!("ARSET {key} 0 -7 2.5 word"),
                format!("ARSEEK {key} {first}"),
                format!("ARINSERT {key} {values}"),
            ]
        },
        // A packed array, of up to four pages, may be rewritten.
        changes: &[
            ("ARSET k % another-value-of-#; ARMSET k % the-third-value:-#", 900),
            ("ARDEL k %; ARSET k % #; ARDELRANGE k % %; ARSET k % the-value-number-#", 600),
            ("ARSEEK k 1#0; ARINSERT k #; ARRING k 99999999 #", 600),
        ],
        whole_value_commands: &[],
        reads: &["ARSCAN k 0 99999999", "ARINFO k FULL", "ARLASTITEMS k 3", "ARGET k %"],
        arguments: &[
            ("index", INDEXES),
            ("start", INDEXES),
            ("end", INDEXES),
            ("size", &["3", "8", "8", "50"]),
            ("value", &["7", "-300", "2.5", "0.1", "3.0", "007", "Word", "a-word-that-is-longer"]),
            ("string", &["7", "word", "or"]),
            ("pattern", &["w.*d", "*o*", "^[0-9]+$", "[a-z]*"]),
        ],
    },
};

const INDEXES: &[&str] = &["0", "0", "1", "2", "3", "5", "9", "40", "300"];

static COLLECTION: CollectionType = CollectionType {
    value_type: ValueType::Collection(12),
    name: "array",
    items_per_entry: 2,
    element_order: ElementOrder::Position,
    encodings: ["sliced-array"; 3],
    redis_type: 7,
    // About 1 KiB, because a change may rewrite all of it.
    packed_limits: |_| &PackedLimits { entries_max: 5, item_bytes_max: 4096, integers_max: 0 },
};

static SLICE_SIZE: TypeDirective = TypeDirective {
    name: "array-slice-size",
    alias: None,
    arguments: &[],
    range: DirectiveRange::PowerOfTwo(256, 65_536),
    default: 4096.0,
    doc: "indexes per slice in ARINFO",
    long_doc: "ARINFO divides an array into slices of so many indexes. It must be a power of two, \
               and does not affect how arrays are stored.",
};

static SPARSE_COUNT_MAX: TypeDirective = TypeDirective {
    name: "array-sparse-kmax",
    range: DirectiveRange::Integer(0, 256),
    default: 10.0,
    doc: "most elements of a sparse slice",
    long_doc: "ARINFO FULL counts a slice as dense if it has more elements than this.",
    ..SLICE_SIZE
};

static SPARSE_COUNT_MIN: TypeDirective = TypeDirective {
    name: "array-sparse-kmin",
    default: 5.0,
    doc: "most elements of a sparse slice without gaps",
    long_doc: "ARINFO FULL also counts a slice as dense if it has more elements than this, and no \
               gap between them.",
    ..SPARSE_COUNT_MAX
};
