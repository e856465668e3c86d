//! Tests `HIGHLIGHT` and `SUMMARIZE`.

use super::SearchFixture;

#[test]
fn each_kind_of_match_is_highlighted() {
    // Negated terms and stop words are not marked, and exact terms are not stemmed.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT PHONETIC dm:en",
        "ft.synupdate i g lamp lantern",
        "HSET a t The^lantern^of^Philip,^kings^and^king",
    ]);
    for (query, marked) in [
        ("lant*", "[lantern]"),
        ("*tern", "[lantern]"),
        ("*nte*", "[lantern]"),
        ("w'l?nt*'", "[lantern]"),
        ("%lantorn%", "[lantern]"),
        ("lamp", "[lantern]"),
        ("filip", "[Philip]"),
        ("lantern|filip=>{$phonetic:false}", "[lantern]"),
        ("king", "[kings] [king]"),
        ("king VERBATIM", "[king]"),
        ("\"king\"", "[king]"),
        ("\"lantern^of^philip\"", "[lantern] [Philip]"),
        ("lantern|(-king)", "[lantern]"),
        ("lantern^~philip", "[lantern] [Philip]"),
        ("lantern|th*", "[lantern]"),
    ] {
        let reply = fixture.plain(&format!("FT.SEARCH i {query} HIGHLIGHT TAGS [ ]"));
        let found: Vec<&str> = reply.split([' ', ',']).filter(|word| word.contains('[')).collect();
        assert_eq!(found.join(" "), marked, "{query}: {reply}");
    }
}

#[test]
fn only_indexed_texts_are_highlighted() {
    // Each follows its own stemming. `FIELDS` takes the name of an attribute or of its field.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t AS title TEXT u TEXT NOSTEM n TEXT NOINDEX g TAG",
        "HSET a t kings u kings n king g king other king",
    ]);
    for (options, expected) in [
        ("HIGHLIGHT", "t <b>kings</b> u kings n king g king other king"),
        ("HIGHLIGHT FIELDS 1 title", "t <b>kings</b> u kings n king g king other king"),
        ("HIGHLIGHT FIELDS 1 title RETURN 3 title AS x", "x <b>kings</b>"),
        ("HIGHLIGHT FIELDS 1 u RETURN 1 title", "title kings"),
    ] {
        let reply = fixture.plain(&format!("FT.SEARCH i king {options}"));
        assert_eq!(reply, format!(":1 a {expected}"), "{options}");
    }
    let reply = fixture.run("FT.SEARCH i king HIGHLIGHT FIELDS 1 titel");
    assert_eq!(reply, "-ERR Property `titel` is not in schema");
    let patterns: Vec<String> = (0..300).map(|number| format!("k{number}*")).collect();
    let reply = fixture.run(&format!("FT.SEARCH i {} HIGHLIGHT", patterns.join("|")));
    assert!(reply.starts_with("-ERR HIGHLIGHT/SUMMARIZE is limited"), "{reply}");
}

#[test]
fn summaries_surround_the_matches() {
    // A text without a match is cut after its beginning.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT u TEXT",
        "HSET a t One^king.^^Two^kings,^and^no^queen^at^all^in^this^long^text. u one^two^three^four",
    ]);
    for (options, expected) in [
        ("king RETURN 1 t SUMMARIZE LEN 4 HIGHLIGHT TAGS [ ]", "t [king]. Two [kings], and... "),
        ("que* RETURN 1 t SUMMARIZE LEN 2 SEPARATOR |", "t no queen at|"),
        ("king RETURN 1 u SUMMARIZE LEN 1 FRAGS 1", "u one two"),
    ] {
        let reply = fixture.plain(&format!("FT.SEARCH i {options}"));
        assert_eq!(reply, format!(":1 a {}", expected.trim_end()), "{options}");
    }
}

#[test]
fn json_snippets_need_named_attributes() {
    // Tags or cuts in the text of the whole document would corrupt it.
    let mut fixture = SearchFixture::new(&[
        "ft.create i ON JSON SCHEMA $.t AS t TEXT",
        r#"JSON.SET a $ {"t":"sea^eagle"}"#,
    ]);
    assert_eq!(fixture.plain("FT.SEARCH i ea* RETURN 1 t HIGHLIGHT"), ":1 a t sea <b>eagle</b>");
    assert!(fixture.run("FT.SEARCH i ea* HIGHLIGHT").starts_with("-ERR HIGHLIGHT/SUMMARIZE"));
}
