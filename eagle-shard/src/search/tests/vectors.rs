//! Tests of vector fields whose exact distances come from the documents, and of their linking.

use super::SearchFixture;
use crate::{WorkBudget, call::UnixMs};

#[test]
fn an_index_of_codes_replies_like_one_of_floats() {
    // `FLAT` keeps the floats. The letters are the bytes of vectors near a line.
    let mut rng = fastrand::Rng::with_seed(1);
    let mut vector = |shift: u8| -> String {
        (0..64).map(|at| char::from(b'a' + at % 2 * (shift % 20) + rng.u8(..5))).collect()
    };
    for (metric, radius) in [("L2", 900.0), ("COSINE", 0.0003), ("IP", 0.0)] {
        let mut fixture = SearchFixture::new(&[]);
        for algorithm in ["FLAT", "HNSW"] {
            fixture.run(&format!(
                "ft.create {algorithm} SCHEMA n NUMERIC v VECTOR {algorithm} 6 TYPE UINT8 DIM 64 \
                 DISTANCE_METRIC {metric}"
            ));
        }
        for n in 0..250 {
            fixture.run(&format!("HSET d:{} n {n} v {}", n % 200, vector(n)));
        }
        let range = format!("@v:[VECTOR_RANGE^{radius}^$v]");
        for query in [
            "FT.SEARCH % *=>[KNN^7^@v^$v]".to_owned(),
            format!("FT.SEARCH % {range} LIMIT 0 0"),
            format!("FT.SEARCH % (-{range}|@n:[0^70])=>[KNN^7^@v^$v]"),
            format!("FT.SEARCH % @n:[0^70]^~{range} WITHSCORES"),
            format!("FT.SEARCH % @n:[0^70]|({range}=>{{$YIELD_DISTANCE_AS:d}}) SORTBY d DESC"),
            format!("FT.AGGREGATE % {range} GROUPBY 0 REDUCE SUM 1 @n"),
            format!("FT.AGGREGATE % {range}=>{{$YIELD_DISTANCE_AS:d}} GROUPBY 0 REDUCE MAX 1 @d"),
        ] {
            let line = format!("{query} PARAMS 2 v {} DIALECT 2", vector(7));
            let [flat, hnsw] = ["FLAT", "HNSW"].map(|name| fixture.run(&line.replace('%', name)));
            assert!(flat.starts_with('*') && flat != "*1 :0", "{line}: {flat}");
            assert_eq!(hnsw, flat, "{metric}: {line}");
        }
        let bytes = fixture.shard.search.indexes.iter().map(|local| local.index.graph_bytes());
        assert!(bytes.min() < Some(200 * 100));
    }
}

#[test]
fn a_saturated_shard_links_the_vectors_of_a_searched_index() {
    // Slices have no budget. A first load pays nothing, its searches do, and then writers too.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA v VECTOR HNSW 8 TYPE UINT8 DIM 8 DISTANCE_METRIC L2 EF_CONSTRUCTION 20",
    ]);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut unlinked_after = |count: u32, line: &str| {
        for nth in 1..=count {
            let vector: String = (0..8).map(|_| rng.alphabetic()).collect();
            fixture.run(&line.replace('#', &nth.to_string()).replace('%', &vector));
            if nth % 10 == 0 {
                fixture.shard.index_dirty_keys();
                let budget = WorkBudget { records: 0, is_idle: false };
                fixture.shard.run_background(UnixMs(fixture.now), budget);
            }
        }
        fixture.shard.search.indexes[0].index.pending_vector_count()
    };
    assert_eq!(unlinked_after(1200, "HSET a:# v %"), 1200);
    let searched = unlinked_after(900, "FT.SEARCH i *=>[KNN^1^@v^$v] PARAMS 2 v % DIALECT 2");
    let written = unlinked_after(1200, "HSET a:# v %");
    assert!(searched < 600 && written < 600, "{searched}, {written}");
}
