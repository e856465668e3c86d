//! Fuzzes the languages embedded in commands: search queries, expressions, index definitions,
//! JSONPath and WKT. A shard on a small stack must send exactly one reply per sentence and stay
//! consistent.

use eagle_resp::{OwnedArgs, value};
use eagle_shard::{search::IndexCatalog, shard::ShardConfig};

use super::{
    generator::{ParseCounts, SentenceGenerator, on_small_stack},
    rules::{COMMON, DEFINITION, EXPRESSION, PATH, QUERY, SHAPE},
};
use crate::transcript::{TranscriptTarget as _, shard::ShardTarget};

/// An index with each type of attribute, and documents for it. `∣` separates arguments.
const SETUP: [&str; 5] = [
    "FT.CREATE∣i∣PREFIX∣1∣d:∣SCHEMA∣t∣TEXT∣INDEXEMPTY∣u∣TEXT∣PHONETIC∣dm:en∣g∣TAG∣INDEXMISSING∣n∣\
     NUMERIC∣p∣GEO∣s∣GEOSHAPE∣f∣GEOSHAPE∣FLAT∣v∣VECTOR∣HNSW∣6∣TYPE∣FLOAT32∣DIM∣1∣\
     DISTANCE_METRIC∣L2",
    "HSET∣d:1∣t∣the sea eagle of the sea∣u∣eagles∣g∣a,b c∣n∣5∣p∣13.4,52.5∣s∣POINT(1 1)∣v∣aaaa",
    "HSET∣d:2∣t∣∣n∣-1.5∣f∣POLYGON((0 0, 0 9, 9 9, 9 0, 0 0), (4 4, 4 6, 6 6, 4 4))∣v∣bbbb",
    "HSET∣d:3∣t∣eagle sea∣g∣a∣n∣1e300∣s∣POLYGON((0 0, 0 5, 5 5, 0 0))",
    r#"JSON.SET∣j∣$∣{"a":[1,2.5,"sea",[true,null],{"a":{"b":"eagle"}}],"b":{"a":-7},"c":"x"}"#,
];

/// Sends a request and checks that it gets exactly one reply.
pub fn execute(shard: &mut ShardTarget, arguments: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let reply = shard.request(&arguments.iter().map(AsRef::as_ref).collect());
    assert_eq!(value::frame_len(&reply), Ok(Some(reply.len())), "{}", reply.escape_ascii());
    reply
}

/// Sends sentences of this template to a shard that has the documents of [`SETUP`].
fn run(input: &[u8], template: &str) -> ParseCounts {
    on_small_stack(|counts| {
        let mut shard = ShardTarget::new(ShardConfig::default());
        for line in SETUP {
            let reply = execute(&mut shard, &line.split('∣').collect::<Vec<_>>());
            assert_ne!(reply[0], b'-', "{line}");
        }
        let grammars = [COMMON, DEFINITION, EXPRESSION, PATH, QUERY, SHAPE];
        let mut generator = SentenceGenerator::new(input, &grammars);
        while !generator.is_done() {
            counts.record(execute(&mut shard, &generator.arguments(template))[0] != b'-');
        }
    })
}

/// Checks search queries.
///
/// # Panics
/// If an invariant is violated.
pub fn query(input: &[u8]) -> ParseCounts {
    run(input, "‹search›")
}

/// Checks the pipelines and expressions of `FT.AGGREGATE`.
///
/// # Panics
/// If an invariant is violated.
pub fn expression(input: &[u8]) -> ParseCounts {
    run(input, "FT.AGGREGATE∣i∣*∣‹stage›⟦∣‹stage›⟧")
}

/// Checks JSONPath and JSON.
///
/// # Panics
/// If an invariant is violated.
pub fn path(input: &[u8]) -> ParseCounts {
    run(input, "‹json command›")
}

/// Checks shapes in WKT, in documents and in queries.
///
/// # Panics
/// If an invariant is violated.
pub fn shape(input: &[u8]) -> ParseCounts {
    run(input, "‹shape command›")
}

/// Checks index definitions: every catalog that commands produce can be stored and reloaded.
///
/// # Panics
/// If an invariant is violated.
pub fn definition(input: &[u8]) -> ParseCounts {
    on_small_stack(|counts| {
        let grammars = [COMMON, DEFINITION, EXPRESSION, PATH];
        let (mut generator, mut catalog) =
            (SentenceGenerator::new(input, &grammars), IndexCatalog::default());
        while !generator.is_done() {
            let arguments = generator.arguments("‹definition›");
            let command: OwnedArgs = arguments.iter().map(Vec::as_slice).collect();
            let result = catalog.with_command(command.as_args());
            counts.record(result.is_ok());
            let Ok((changed, _)) = result else { continue };
            let stored = changed.dump();
            let loaded = IndexCatalog::load(&stored)
                .unwrap_or_else(|reason| panic!("{reason}: {command:?}"));
            assert!(loaded.dump() == stored, "{command:?}");
            catalog = changed;
        }
    })
}
