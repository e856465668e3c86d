//! Tests the dialects of queries, and that queries split and fold words as documents do.

use super::SearchFixture;

const MAIL: [&str; 4] = [
    "ft.create i SCHEMA owner TAG subject TEXT body TEXT",
    "HSET m1 owner ida subject invoice body paid",
    "HSET m2 owner ida subject holiday body receipt",
    "HSET m3 owner tom subject receipt body overdue^invoice",
];

#[test]
fn the_request_or_the_setting_selects_the_dialect() {
    // Dialect 1 is the default. Dialects 3 and 4 have the grammar of dialect 2.
    let mut fixture = SearchFixture::new(&MAIL);
    for (query, first, later) in [
        ("@owner:{ida}^invoice|receipt", ":2 m1 m2", ":3 m1 m2 m3"),
        ("@subject:invoice|receipt", ":2 m1 m3", ":3 m1 m2 m3"),
        ("@subject:receipt^overdue", ":0", ":1 m3"),
        ("-invoice^receipt", ":2 m1 m2", ":1 m2"),
    ] {
        for default in 1..=4 {
            fixture.run(&format!("ft.config|set SET DEFAULT_DIALECT {default}"));
            let expected = |dialect| if dialect == 1 { first } else { later };
            let query = format!("{query} SORTBY subject INKEYS 3 m1 m2 m3");
            let sorted = |found: String| {
                let mut words: Vec<&str> = found.split(' ').collect();
                words.sort_unstable();
                words.join(" ")
            };
            assert_eq!(sorted(fixture.keys(&query)), expected(default), "{query}, {default}");
            for dialect in 1..=4 {
                let found = sorted(fixture.keys(&format!("{query} DIALECT {dialect}")));
                assert_eq!(found, expected(dialect), "{query} DIALECT {dialect}");
            }
        }
    }
}

#[test]
fn parameters_need_no_dialect() {
    // Only a request that names dialect 1 is rejected. Aggregations have the same default.
    let mut fixture = SearchFixture::new(&MAIL);
    let query = "@owner:{$who} PARAMS 2 who tom";
    assert_eq!(fixture.keys(query), ":1 m3");
    assert!(fixture.keys(&format!("{query} DIALECT 1")).starts_with("-Syntax error"));
    let count = "FT.AGGREGATE i @owner:{ida}^invoice|receipt GROUPBY 0 REDUCE COUNT 0 AS n";
    assert_eq!(fixture.plain(count), ":1 n 2");
    assert_eq!(fixture.plain(&count.replace("receipt", "receipt|w'x'")), ":1 n 2");
    assert_eq!(fixture.keys("@owner:{$who}^overdue|receipt PARAMS 2 who ida"), ":1 m2");
}

#[test]
fn infields_limits_the_fields_of_a_query() {
    // An empty list is no limit.
    let mut fixture = SearchFixture::new(&MAIL);
    for dialect in [1, 2] {
        let mut keys = |query: &str| fixture.keys(&format!("{query} DIALECT {dialect}"));
        assert_eq!(keys("@subject|body:invoice INFIELDS 1 body"), ":1 m3");
        assert_eq!(keys("@subject:invoice INFIELDS 1 body"), ":0");
        assert_eq!(keys("paid INFIELDS 0"), ":1 m1");
    }
}

#[test]
fn random_texts_find_themselves() {
    // As words, as a phrase and as a parameter, whatever their case and their separators.
    const WORDS: [&str; 12] =
        ["ΟΔΟΣ", "νικος", "Σ", "İz", "STRAẞE", "東京", "é", "x\\-y", "x\\_y", "3.14", "b12", "ǅ"];
    const GAPS: [&str; 9] = ["^", "\u{a0}", "\u{3000}", "\u{2003}", "\u{85}", "\t", ",^", "/", "="];
    let mut rng = fastrand::Rng::with_seed(49);
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT"]);
    for _ in 0..200 {
        let mut text = WORDS[rng.usize(..WORDS.len())].to_owned();
        for _ in 0..rng.usize(..4) {
            text.extend([GAPS[rng.usize(..GAPS.len())], WORDS[rng.usize(..WORDS.len())]]);
        }
        fixture.run(&format!("HSET doc t {text}"));
        for query in [
            format!("{text} DIALECT 1"),
            format!("{text} DIALECT 2"),
            format!("\"{text}\""),
            format!("$p PARAMS 2 p {text}"),
        ] {
            assert_eq!(fixture.keys(&query), ":1 doc", "{query}");
        }
    }
}

#[test]
fn all_kinds_of_terms_are_folded_alike() {
    // A final sigma equals any other, also in prefixes, tags, stop words and synonyms.
    let mut fixture = SearchFixture::new(&[
        "ft.create i STOPWORDS 1 ΤΗΣ SCHEMA t TEXT NOSTEM g TAG",
        "ft.synupdate i s ΚΟΣΜΟΣ world",
        "HSET a t ΚΟΣΜΟΣ^covid-19^dir\\file g ΚΟΣΜΟΣ",
    ]);
    for query in [
        "κοσμος",
        "ΚΟΣ*",
        "*ΜΟΣ",
        "%ΚΟΣΜΟΣ%",
        "w'ΚΟΣ*Σ'",
        "w'Κ?ΣΜΟ?'",
        "world^της",
        "@g:{κοσμος}",
        "@g:{ΚΟΣ*}",
        "covid-19",
        "dir\\file",
    ] {
        assert_eq!(fixture.keys(query), ":1 a", "{query}");
    }
}
