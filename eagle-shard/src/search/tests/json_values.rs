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
