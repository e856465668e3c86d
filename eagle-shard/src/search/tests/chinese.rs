//! Tests of `LANGUAGE chinese`.

use super::SearchFixture;

const NEWS: [&str; 5] = [
    "ft.create i LANGUAGE chinese SCHEMA t TEXT n NUMERIC",
    "ft.synupdate i shops 面包店 烘焙坊 bakery",
    "HSET a n 1 t 明天上午图书馆不开门",
    "HSET b n 2 t 火车站附近新开了一家面包店，出售Eagles图书。",
    "HSET c n 3 t 地图，书馆",
];

#[test]
fn words_are_found_within_sentences() {
    // A word does not match across punctuation. Latin words have their stems.
    let mut fixture = SearchFixture::new(&NEWS);
    for (query, found) in [
        ("图书馆", ":1 a"),
        ("图书", ":2 a b"),
        ("图", ":3 a b c"),
        ("门", ":1 a"),
        ("书图", ":0"),
        ("开门^明天", ":1 a"),
        ("图书^-图书馆", ":1 b"),
        ("@t:(火车站|地图)", ":2 b c"),
        ("\"上午^图书馆\"", ":1 a"),
        ("\"明天^图书馆\"", ":0"),
        ("《图书馆》 VERBATIM", ":1 a"),
        ("$w PARAMS 2 w 面包店，出售", ":1 b"),
        ("图书馆*", ":1 a"),
        ("eagle", ":1 b"),
        ("出售EAGLES图书", ":1 b"),
        ("出售eag*", ":1 b"),
        ("*gles图书", ":1 b"),
        ("烘焙坊", ":1 b"),
        ("bakery", ":1 b"),
    ] {
        assert_eq!(fixture.keys(&format!("{query} SORTBY n")), found, "{query}");
    }
}

#[test]
fn snippets_mark_whole_words() {
    // The document and the query name the language here, and the index does not.
    let mut fixture = SearchFixture::new(&[
        "ft.create i LANGUAGE_FIELD l SCHEMA t TEXT",
        "HSET a l chinese t 明天上午图书馆不开门",
    ]);
    let line = "FT.SEARCH i 图书馆 LANGUAGE chinese RETURN 1 t HIGHLIGHT";
    assert_eq!(fixture.plain(line), ":1 a t 明天上午<b>图书馆</b>不开门");
    assert_eq!(fixture.plain(&format!("{line} SUMMARIZE LEN 2")), ":1 a t 午<b>图书馆</b>不开...");
}
