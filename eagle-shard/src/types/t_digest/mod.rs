//! T-digests.

mod commands;
mod estimate;
mod value;

use super::sketch;
use crate::{
    spec::{CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport},
    value::{CollectionType, PackedLimits},
};

const GROUP: CommandGroup = CommandGroup::Type("tdigest");

pub(super) static TYPE: DataType = DataType {
    title: "t-digests",
    collection: &COLLECTION,
    format_version: sketch::SKETCHES_VERSION,
    commands: &[commands::COMMANDS],
    group: GROUP,
    acl_category: "tdigest",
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
            vec![
                format!("TDIGEST.CREATE {key} COMPRESSION {}", len.div_ceil(4).min(10_000)),
                format!("TDIGEST.ADD {key} {items}"),
            ]
        },
        changes: &[("TDIGEST.ADD k %.5", 500)],
        whole_value_commands: &["tdigest.create", "tdigest.merge", "tdigest.reset"],
        reads: &[
            "TDIGEST.INFO k",
            "TDIGEST.QUANTILE k 0 0.3 0.99",
            "TDIGEST.RANK k 100002",
            "TDIGEST.TRIMMED_MEAN k 0.1 0.9",
        ],
        arguments: &[
            ("compression", &["1", "2", "200"]),
            ("value", &["-1e308", "-0", "0", "1", "2.5", "100001", "1e308"]),
            ("numkeys", &["1", "2"]),
            ("quantile", &["0", "0.4", "1"]),
            ("rank", &["0", "3", "99"]),
            ("low-quantile", &["0", "0.3"]),
            ("high-quantile", &["0.6", "1"]),
        ],
    },
};

static COLLECTION: CollectionType = CollectionType {
    // A digest with the default compression stays packed.
    packed_limits: |_| &PackedLimits { entries_max: 640, item_bytes_max: 64, integers_max: 0 },
    ..sketch::collection_type(11, "TDIS-TYPE")
};
