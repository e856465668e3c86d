//! Vector sets.
//!
//! | module | contents |
//! | --- | --- |
//! | `value` | the entries that store a set |
//! | `vector` | quantization, distances and the projection of `REDUCE` |
//! | `commands` | the rows of all commands, and the simple reads |
//! | `write` | `VADD`, `VREM` and `VSETATTR` |
//! | `similar` | `VSIM` and `VLINKS` |
//! | `filter`, `attributes` | the expressions of `FILTER`, and the JSON fields that they read |
//! | `rdb` | the RDB value, and the commands that create it in Redis |
//! | `chunks` | `VLOADCHUNK`, by which a large set is loaded |
//!
//! Links are not part of the value. Each server builds its own graph for a large set
//! ([`crate::search::ElementGraph`]), and a small one is searched exactly.

mod attributes;
mod chunks;
mod commands;
mod filter;
mod rdb;
mod similar;
#[cfg(test)]
mod tests;
mod value;
mod vector;
mod write;

use crate::{
    spec::{
        BuiltinModule, CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport,
    },
    value::{CollectionType, PackedLimits, ValueType, order::ElementOrder},
};

const GROUP: CommandGroup = CommandGroup::Type("vectorset");

pub(super) static TYPE: DataType = DataType {
    title: "vector sets",
    collection: &COLLECTION,
    format_version: 10,
    commands: &[commands::COMMANDS, chunks::COMMANDS],
    group: GROUP,
    acl_category: "vectorset",
    directives: &[],
    in_redis: RedisSupport::ModuleCommands(&MODULE, &rdb::FORMAT),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: false,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: rdb::VERSION,
        version_max: rdb::VERSION,
        write: rdb::write,
        read: rdb::read,
        is_oversized: |_, _| Some(false),
        to_chunks: None,
    },
    graph_params: Some(|header| Some(value::SetHeader::decode(header)?.graph_params())),
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let add = |nth| {
                let name = TypeSamples::FIRST_ELEMENT + nth;
                format!("VADD {key} VALUES 2 {} {} {name} EF 16", nth % 97, nth % 89)
            };
            (0..len).map(add).collect()
        },
        changes: &[
            ("VADD k VALUES 2 # 7 new; VSETATTR k new {\"n\":#}; VREM k new", 300),
            ("VADD k VALUES 2 -3 # % SETATTR {\"n\":#}", 300),
        ],
        whole_value_commands: &["vloadchunk"],
        reads: &[
            "VCARD k",
            "VRANGE k (100000 + 20",
            "VEMB k 100001",
            "VSIM k VALUES 2 1 2 WITHSCORES TRUTH",
            "VSIM k ELE 100001 WITHATTRIBS FILTER .n>0 TRUTH",
        ],
        arguments: &[
            ("dimensions", &["1", "2"]),
            ("reduced-dimensions", &["1"]),
            ("blob", &["abc?def?", "AAAABBBB", "zzz@aaa>"]),
            ("component", &["1", "-2", "0.5"]),
            ("element", &["a", "b", "100001"]),
            ("attributes", &["{\"n\":1}", "{\"n\":[2]}", ""]),
            ("expression", &[".n>0", "!.n"]),
            ("effort", &["1", "50"]),
            ("links", &["16"]),
            ("distance", &["0.3"]),
            ("start", &["-", "(a", "[1"]),
            ("end", &["+", "[b"]),
        ],
    },
};

static MODULE: BuiltinModule = BuiltinModule {
    name: "vectorset",
    version: 1,
    valkey_name: None,
    libraries: &["vset"],
    directive_prefixes: &["vset-"],
};

static COLLECTION: CollectionType = CollectionType {
    value_type: ValueType::Collection(13),
    name: "vectorset",
    items_per_entry: 2,
    element_order: ElementOrder::Name,
    encodings: ["raw"; 3],
    redis_type: 5,
    // A removal may rewrite a packed set.
    packed_limits: |_| &PackedLimits { entries_max: 8, item_bytes_max: 256, integers_max: 0 },
};
