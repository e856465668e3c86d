//! Tests that patterns and `FT.SPELLCHECK` find all their terms without testing the others.

use std::collections::BTreeSet;

use fastrand::Rng;

use crate::search::{aggregate::tests::ShardSet, text::tokenizer::edit_distance};

fn word(rng: &mut Rng, len: usize) -> String {
    (0..len).map(|_| ['a', 'e', 'i', 'k', 'l', 'n', 's', 'é'][rng.usize(..8)]).collect()
}

/// Writes 300 documents of 20 words each. Returns the words.
fn write_words(set: &mut ShardSet, rng: &mut Rng) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for key in 0..300 {
        let len = |nth: usize| if key + nth == 0 { 300 } else { 3 + nth % 6 };
        let words: Vec<String> = (0..20).map(|nth| word(rng, len(nth))).collect();
        set.write(0, &format!("HSET d:{key} t {0} g {0}", words.join(",")));
        all.extend(words);
    }
    // It waits for the index.
    assert_eq!(set.run("FT.SEARCH i * LIMIT 0 0"), "[300]");
    all
}

/// The reply, and the rounds that it has taken.
fn run_counted(set: &mut ShardSet, line: &str) -> (String, usize) {
    set.rounds = 0;
    (set.run(line), set.rounds)
}

#[test]
fn trigrams_find_the_terms_that_a_scan_finds() {
    // After all documents were replaced, and in an index that gets the option from `FT.ALTER`.
    let (mut set, rng) =
        (ShardSet::new(1, "ft.create i SCHEMA t TEXT g TAG"), &mut Rng::with_seed(1));
    set.define("ft.create created SCHEMA t TEXT WITHSUFFIXTRIE g TAG WITHSUFFIXTRIE");
    set.define("ft.create altered SCHEMA t TEXT");
    write_words(&mut set, rng);
    write_words(&mut set, rng);
    set.define("ft.alter altered SCHEMA ADD u TEXT WITHSUFFIXTRIE g TAG WITHSUFFIXTRIE");
    for len in [1, 2, 3, 4, 4] {
        for form in ["*_", "*_*", "w'?*_?s'", "w'k*\\_*'", "@g:{*_}", "@g:{*_*}"] {
            let query = form.replace('_', &word(rng, len));
            let mut search = |index| {
                run_counted(&mut set, &format!("FT.SEARCH {index} {query} NOCONTENT LIMIT 0 150"))
            };
            let (expected, _) = search("i");
            assert!(expected.starts_with('['), "{query}: {expected}");
            for (reply, rounds) in ["created", "altered"].map(search) {
                assert_eq!(reply, expected, "{query}");
                assert!(len < 4 || rounds == 1, "{query}: {rounds}");
            }
        }
    }
    assert!(run_counted(&mut set, "FT.SEARCH i *kiln LIMIT 0 0").1 > 3);
    // An empty affix, such as an empty parameter, matches no term.
    assert_eq!(set.run("FT.SEARCH i *\"\" LIMIT 0 0"), "[0]");
}

#[test]
fn spellcheck_suggests_all_terms_within_the_distance() {
    // Several terms get the suggestions and scores that each gets alone.
    let (mut set, rng) = (ShardSet::new(1, "ft.create i SCHEMA t TEXT"), &mut Rng::with_seed(2));
    let known = write_words(&mut set, rng);
    let words: Vec<String> = (0..6).map(|_| word(rng, 4) + "x").collect();
    for distance in 1..=3 {
        let mut check = |query: &str| {
            run_counted(&mut set, &format!("FT.SPELLCHECK i {query} DISTANCE {distance}"))
        };
        let mut replies = Vec::new();
        for word in &words {
            let (reply, rounds) = check(word);
            let found = reply.split([' ', ']']).filter(|part| known.contains(*part));
            let expected =
                known.iter().filter(|term| edit_distance(word, term, distance).is_some());
            assert_eq!(found.collect::<BTreeSet<_>>(), expected.map(String::as_str).collect());
            assert!(distance > 1 || rounds == 1, "{rounds}");
            replies.push(reply[1..reply.len() - 1].to_owned());
        }
        assert_eq!(check(&words.join("~")).0, format!("[{}]", replies.join(" ")));
    }
}
