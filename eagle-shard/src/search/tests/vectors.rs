//! Tests of vector fields whose exact distances come from the documents.

use super::SearchFixture;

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
