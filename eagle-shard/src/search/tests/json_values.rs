//! Tests how the values of JSON documents are indexed and returned.

use super::SearchFixture;

#[test]
fn dialect_3_returns_all_values_of_a_path() {
    // The root and the attribute of `SORTBY` become arrays, too. Hashes are not affected.
    let mut fixture = SearchFixture::new(&[
        "ft.create i ON JSON SCHEMA $.g[*] AS g TAG $.n AS n NUMERIC SORTABLE",
        "ft.create h SCHEMA g TAG",
        r#"JSON.SET a $ {"g":["x","y"],"n":7}"#,
        "HSET b g x",
    ]);
    for (options, expected) in [
        ("RETURN 2 g $.none", ":1 a g x"),
        ("RETURN 3 g n $.none DIALECT 3", r#":1 a g ["x","y"] n [7]"#),
        ("RETURN 1 $.g DIALECT 4", r#":1 a $.g [["x","y"]]"#),
        ("SORTBY n", r#":1 a n 7 $ {"g":["x","y"],"n":7}"#),
        ("SORTBY $.n DIALECT 3", r#":1 a n [7] $ [{"g":["x","y"],"n":7}]"#),
    ] {
        assert_eq!(fixture.plain(&format!("FT.SEARCH i * {options}")), expected, "{options}");
    }
    assert_eq!(fixture.plain("FT.SEARCH h * DIALECT 3"), ":1 b g x");
}

#[test]
fn stages_read_the_first_value_of_a_path_and_rows_keep_all() {
    // As texts, the arrays would have another order. `APPLY` may replace the property.
    let mut fixture = SearchFixture::new(&[
        "ft.create i ON JSON SCHEMA $.n[*] AS n NUMERIC",
        r#"JSON.SET a $ {"n":[10,1]}"#,
        r#"JSON.SET b $ {"n":[9,20]}"#,
        r#"JSON.SET c $ {"n":[null,3]}"#,
    ]);
    for (stages, expected) in [
        ("SORTBY 1 @n", ":3 n [9,20] n [10,1] n [null,3]"),
        ("FILTER exists(@n) FILTER @n>9 APPLY @n*2 AS m", ":1 n [10,1] m 20"),
        ("FILTER exists(@n) APPLY @n*2 AS n SORTBY 1 @n", ":2 n 18 n 20"),
        ("GROUPBY 0 REDUCE SUM 1 @n AS sum", ":1 sum 19"),
    ] {
        let reply = fixture.plain(&format!("FT.AGGREGATE i * LOAD 1 @n {stages} DIALECT 3"));
        assert_eq!(reply, expected, "{stages}");
    }
}

#[test]
fn sortable_values_of_json_and_exact_tags_keep_their_case() {
    // Other sortable texts are compared in lower case.
    for (schema, write, expected) in [
        ("SCHEMA g TAG SORTABLE", "HSET KEY g TAG", ":2 a B"),
        ("SCHEMA g TAG CASESENSITIVE SORTABLE", "HSET KEY g TAG", ":2 B a"),
        ("ON JSON SCHEMA $.g AS g TEXT SORTABLE", r#"JSON.SET KEY $ {"g":"TAG"}"#, ":2 B a"),
    ] {
        let mut fixture = SearchFixture::new(&[&format!("ft.create i {schema}")]);
        for name in ["a", "B"] {
            fixture.run(&write.replace("KEY", name).replace("TAG", name));
        }
        assert_eq!(fixture.keys("* SORTBY g"), expected, "{schema}");
    }
}

#[test]
fn a_document_is_found_by_each_of_its_vectors_and_points() {
    // It counts once, with its least distance. The vector `aa` is (97, 97).
    for algorithm in ["FLAT", "HNSW"] {
        for path in ["$.parts[*].v", "$.all"] {
            let mut fixture = SearchFixture::new(&[
                &format!(
                    "ft.create i ON JSON SCHEMA $.at AS at GEO {path} AS v VECTOR {algorithm} 6 \
                     TYPE INT8 DIM 2 DISTANCE_METRIC L2"
                ),
                r#"JSON.SET a $ {"parts":[{"v":[0,0]},{"v":null},{"v":[97,96]},{"v":[97,95]}]}"#,
                "JSON.SET a $.all [[0,0],null,[97,96],[97,95]]",
                r#"JSON.SET a $.at ["2.3,48.8","13.4,52.5"]"#,
                r#"JSON.SET b $ {"parts":[{"v":[97,94]}],"all":[97,94],"at":"2.3,48.8"}"#,
            ]);
            let nearest = "FT.SEARCH i *=>[KNN^2^@v^$q^AS^d] PARAMS 2 q aa RETURN 1 d";
            assert_eq!(fixture.plain(nearest), ":2 a d 1 b d 9", "{algorithm} {path}");
            assert_eq!(fixture.keys("@v:[VECTOR_RANGE^5^$q] PARAMS 2 q aa"), ":1 a");
            assert_eq!(fixture.keys("@at:[13^52^100^km]"), ":1 a");
            assert_eq!(fixture.keys("@at:[2^49^100^km]"), ":2 a b");
        }
    }
}

#[test]
fn phrases_stay_within_an_element() {
    // Elements are 100 positions apart.
    let mut fixture = SearchFixture::new(&[
        "ft.create i ON JSON SCHEMA $.by AS by TEXT",
        r#"JSON.SET a $ {"by":["Lena^Martin","Scott^Berg"]}"#,
    ]);
    for (query, found) in [
        ("\"scott^berg\"", ":1 a"),
        ("\"martin^scott\"", ":0"),
        ("martin^scott", ":1 a"),
        ("@by:(martin^scott) SLOP 98", ":0"),
        ("@by:(martin^scott) SLOP 99", ":1 a"),
    ] {
        assert_eq!(fixture.keys(query), found, "{query}");
    }
}

#[test]
fn a_value_of_the_wrong_type_fails_its_document() {
    // Null is a missing value. `FT.INFO` names the last failure.
    const VECTOR: &str = "VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
    for (kind, valid, invalid) in [
        ("TEXT", r#""x" ["x",null] []"#, r#"1 true {"a":"x"} ["x",1] [["x"]]"#),
        ("TAG", r#""x" true ["x","y"]"#, r#"1 {} ["x",{}]"#),
        ("NUMERIC", "1 1.5 [1,null,2]", r#""1" true [1,"2"] {}"#),
        ("GEO", r#""1,2" ["1,2","3,4"]"#, r#"[1,2] ["1,2","x"] {}"#),
        ("GEOSHAPE", r#""POINT(1^2)""#, r#"1 ["POINT(1^2)"]"#),
        (
            VECTOR,
            "[1,2] [[1,2],[3,4]]",
            r#""aa" [] [1,2,3,4] [[1],[2]] [1,"2"] [1,null,2] [1,0.5]"#,
        ),
    ] {
        let mut fixture =
            SearchFixture::new(&[&format!("ft.create i ON JSON SCHEMA $.x AS x {kind}")]);
        let valid = valid.split(' ').chain(["null"]).map(|value| (value, ":1 a"));
        for (value, found) in valid.chain(invalid.split(' ').map(|value| (value, ":0"))) {
            assert_eq!(fixture.run(&format!("JSON.SET a $ {{\"x\":{value}}}")), "+OK");
            assert_eq!(fixture.keys("*"), found, "{kind}: {value}");
        }
        let (info, count) = (fixture.plain("FT.INFO i"), invalid.split(' ').count());
        assert!(info.contains(&format!("hash_indexing_failures :{count} ")), "{info}");
        assert!(info.contains("field `x` last indexing error key a"), "{info}");
    }
}
