//! Count-min sketches.

mod commands;
mod value;

use super::sketch;
use crate::{
    spec::{CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport},
    value::CollectionType,
};

const GROUP: CommandGroup = CommandGroup::Type("cms");

pub(super) static TYPE: DataType = DataType {
    title: "count-min sketches",
    collection: &COLLECTION,
    format_version: sketch::SKETCHES_VERSION,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "cms",
    directives: &[],
    in_redis: RedisSupport::Module(&sketch::MODULE),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: false,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: 0,
        version_max: value::CELL_SIZE_VERSION,
        write: value::write_rdb,
        read: value::read_rdb,
        is_oversized: value::is_oversized,
        to_chunks: None,
    },
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let items = TypeSamples::elements("# 2", len, " ");
            vec![format!("CMS.INITBYDIM {key} {} 3", 2 * len), format!("CMS.INCRBY {key} {items}")]
        },
        // A packed sketch, of up to 8 pages, is rewritten.
        changes: &[("CMS.INCRBY k % 3", 1200)],
        whole_value_commands: &["cms.initbydim", "cms.initbyprob", "cms.merge"],
        reads: &["CMS.INFO k", "CMS.QUERY k 100000 100001 other"],
        arguments: &[
            ("width", &["200"]),
            ("depth", &["3"]),
            ("error", &["0.01"]),
            ("probability", &["0.2"]),
            ("increment", &["1", "7", "1000"]),
            ("numkeys", &["1", "2"]),
            ("weight", &["0", "1", "2"]),
        ],
    },
};

static COLLECTION: CollectionType = sketch::collection_type(8, "CMSk-TYPE");
