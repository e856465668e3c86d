//! Top-k lists.

mod commands;
mod index;
mod value;

use super::sketch;
use crate::{
    spec::{CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport},
    value::CollectionType,
};

const GROUP: CommandGroup = CommandGroup::Type("topk");

pub(super) static TYPE: DataType = DataType {
    title: "top-k lists",
    collection: &COLLECTION,
    format_version: sketch::SKETCHES_VERSION,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "topk",
    directives: &[],
    in_redis: RedisSupport::Module(&sketch::MODULE),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: false,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: 0,
        version_max: 0,
        write: value::write_rdb,
        read: value::read_rdb,
        is_oversized: value::is_oversized,
        to_chunks: None,
    },
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let items = TypeSamples::elements("#", len, " ");
            vec![format!("TOPK.RESERVE {key} 5 {len} 3 0.9"), format!("TOPK.ADD {key} {items}")]
        },
        changes: &[("TOPK.ADD k a#; TOPK.INCRBY k % 3", 1100)],
        whole_value_commands: &["topk.reserve"],
        reads: &["TOPK.INFO k", "TOPK.LIST k WITHCOUNT", "TOPK.COUNT k 100000 100001 other"],
        arguments: &[
            ("topk", &["1", "3", "20"]),
            ("width", &["2", "200"]),
            ("depth", &["1", "3"]),
            ("decay", &["0.9", "1"]),
            ("increment", &["1", "7", "1000"]),
        ],
    },
};

static COLLECTION: CollectionType = sketch::collection_type(9, "TopK-TYPE");
