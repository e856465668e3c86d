//! Time series (`TS.*`).
//!
//! | module | content |
//! | --- | --- |
//! | `chunk`, `series` | compressed samples, and the records of a series |
//! | `batch` | how a command opens series and stores its changes |
//! | `specs`, `write`, `read`, `by_labels` | the commands |
//! | `options` | the options of a series, and the directives |
//! | `aggregate`, `range`, `rules` | aggregators, and the queries and rules that use them |
//! | `rdb` | the serialization |

/// An error with the prefix that Redis gives it.
macro_rules! tsdb {
    ($text:literal) => {
        crate::error::Error::Message(concat!("ERR TSDB: ", $text))
    };
}

/// The handler and the planner of a command's function.
macro_rules! linked {
    ($command:expr, $applies:expr) => {
        crate::keyspace::relations::links::LinkedCommand {
            applies: $applies,
            run: |shard, call, scope| batch::run($command, shard, call, scope),
            plan: |shard, call, scope| batch::plan($command, shard, call, scope),
        }
    };
}

mod aggregate;
mod batch;
mod by_labels;
mod chunk;
mod options;
mod range;
mod rdb;
mod read;
mod rules;
mod series;
mod specs;
mod write;

use self::series::{HEAD, LABELS, SETTINGS, TimeSeries};
use crate::{
    keyspace::relations::TypeRelations,
    search::exec::encoding::WireWriter,
    spec::{
        BuiltinModule, CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport,
    },
    value::{CollectionType, HASH, PackedLimits, ValueType, order::ElementOrder},
};

const GROUP: CommandGroup = CommandGroup::Type("timeseries");
/// The largest time and duration.
const TIME_MAX: u64 = i64::MAX as u64;

pub(super) static TYPE: DataType = DataType {
    title: "time series",
    collection: &COLLECTION,
    format_version: 10,
    commands: &[specs::COMMANDS],
    group: GROUP,
    acl_category: "timeseries",
    directives: options::DIRECTIVES,
    in_redis: RedisSupport::Module(&BuiltinModule {
        name: "timeseries",
        version: 80_800,
        valkey_name: None,
        libraries: &["redistimeseries"],
        directive_prefixes: &["ts-"],
    }),
    in_valkey: ValkeySupport::None,
    is_copyable_in_redis: true,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: rdb::IGNORE_VERSION,
        version_max: rdb::NAN_VERSION,
        write: rdb::write,
        read: rdb::read,
        is_oversized: |_, _| Some(false),
        to_chunks: None,
    },
    graph_params: None,
    relations: Some(&RELATIONS),
    samples: SAMPLES,
};

static COLLECTION: CollectionType = CollectionType {
    value_type: ValueType::Collection(14),
    name: "TSDB-TYPE",
    encodings: ["raw"; 3],
    redis_type: 5,
    element_order: ElementOrder::Position,
    packed_limits: |_| &PackedLimits { entries_max: 0, item_bytes_max: 0, integers_max: 0 },
    ..HASH
};

static RELATIONS: TypeRelations = TypeRelations {
    last_position: HEAD,
    labels: |view| view.get(&LABELS.to_be_bytes()).or_else(|| view.is_fetched().then_some(&[])),
    links: |view| Some(TimeSeries::open(view)?.links()),
    summary: |view| {
        let [settings, head] = [SETTINGS, HEAD].map(|at| view.get(&at.to_be_bytes()));
        Some(std::mem::take(&mut WireWriter::default().text(settings?).text(head?).0))
    },
    links_new_keys: |defaults| defaults.text(&options::COMPACTION).is_some_and(|it| !it.is_empty()),
    update: linked!(rules::update, |_| true),
    relink: linked!(rules::relink, |_| true),
    parse_query: by_labels::parse,
};

const SAMPLES: TypeSamples = TypeSamples {
    create: |key, len| {
        let samples = TypeSamples::elements(&format!("{key} # 0.# {key} #0 #.7"), len, " ");
        vec![
            format!("TS.CREATE {key} DUPLICATE_POLICY LAST LABELS a b"),
            format!("TS.MADD {samples}"),
        ]
    },
    // A late sample rewrites its chunk.
    changes: &[
        ("TS.ADD k #00 #", 300),
        ("TS.INCRBY k 2 TIMESTAMP 9000000000; TS.DEL k 9000000000 +", 800),
        ("TS.DECRBY k 2 TIMESTAMP 9000000000; TS.DEL k 9000000000 +", 800),
        ("TS.MADD k % #", 800),
        ("TS.ALTER k LABELS a b c #", 300),
        ("TS.CREATERULE k source AGGREGATION twa 10; TS.ADD k % #; TS.DELETERULE k source", 1200),
    ],
    whole_value_commands: &["ts.create"],
    reads: &[
        "TS.GET k",
        "TS.INFO k DEBUG",
        "TS.RANGE k - + COUNT 20",
        "TS.REVRANGE k - + AGGREGATION twa,max 1000",
    ],
    arguments: &[
        ("timestamp", &["*", "5", "17", "100001", "100020", "2000000"]),
        ("from", &["-", "10", "100010"]),
        ("to", &["+", "17", "100030"]),
        ("value", &["1", "2.5", "nan"]),
        ("size", &["48", "4096"]),
        ("policy", &["last", "sum", "block"]),
        ("aggregator", &["avg", "twa", "max", "countall"]),
        ("duration", &["10", "100000"]),
        ("encoding", &["compressed", "uncompressed"]),
        ("edge", &["-", "~", "+"]),
        ("alignment", &["0", "3"]),
        ("label", &["a"]),
        ("text", &["b", "c"]),
        ("matcher", &["a=b", "a=(b,c)"]),
    ],
};
