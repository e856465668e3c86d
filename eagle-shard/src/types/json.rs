//! The registration of JSON documents. Their code is in `value::document` and `command::json`,
//! because search and the worker threads use it too.

use crate::{
    command::json,
    keyspace::EXTENDED_TYPES_VERSION,
    rdb::{RdbValue, document},
    spec::{
        BuiltinModule, CommandGroup, DataType, RdbCodec, RedisSupport, TypeSamples, ValkeySupport,
    },
    value::DOCUMENT,
};

pub(super) static TYPE: DataType = DataType {
    title: "JSON documents",
    collection: &DOCUMENT,
    format_version: EXTENDED_TYPES_VERSION,
    commands: &[
        json::put::COMMANDS,
        json::get::COMMANDS,
        json::array::COMMANDS,
        json::scalar::COMMANDS,
    ],
    group: CommandGroup::Json,
    acl_category: "json",
    directives: &[],
    in_redis: RedisSupport::Module(&BuiltinModule {
        name: "ReJSON",
        version: 80_200,
        valkey_name: Some("json"),
        libraries: &["rejson", "redisjson", "json", "valkeyjson"],
        directive_prefixes: &["json-", "json."],
    }),
    in_valkey: ValkeySupport::Full,
    is_copyable_in_redis: true,
    propagated_errors: &[],
    rdb: RdbCodec {
        version: document::VERSION,
        version_max: document::VERSION_MAX,
        write: |shard, found, out| {
            document::write(&shard.document(found).expect("a document"), out);
        },
        read: |reader, version| Ok(RdbValue::Document(Box::new(document::read(reader, version)?))),
        is_oversized: |_, _| Some(false),
        to_chunks: None,
    },
    graph_params: None,
    relations: None,
    samples: TypeSamples {
        create: |key, len| {
            let members = TypeSamples::elements(r#""f#":[1,true,"text",[]]"#, len, ",");
            vec![format!("JSON.SET {key} $ {{{members}}}")]
        },
        changes: CHANGES,
        whole_value_commands: &[],
        reads: &["JSON.GET k", "JSON.OBJLEN k $"],
        arguments: &[],
    },
};

const CHANGES: &[(&str, u64)] = &[
    ("JSON.SET k $.f%[0] #; JSON.MSET k $.f%[0] 1; JSON.MERGE k $.f%[0] 2", 320),
    ("JSON.NUMINCRBY k $.f%[0] 1; JSON.NUMMULTBY k $.f%[0] 2; JSON.NUMPOWBY k $.f%[0] 0", 320),
    (r#"JSON.TOGGLE k $.f%[1]; JSON.STRAPPEND k $.f%[2] "+""#, 320),
    ("JSON.ARRAPPEND k $.f% 1 2; JSON.ARRPOP k $.f%; JSON.ARRTRIM k $.f% 0 3", 320),
    (
        "JSON.ARRINSERT k $.f%[3] 0 1 2 3; JSON.DEL k $.f%[3][0]; JSON.FORGET k $.f%[3][0]; \
         JSON.CLEAR k $.f%[3]",
        320,
    ),
];
