//! Rules for the Markdown pages: their links resolve, they are short, and they keep no diary.

use std::{collections::BTreeSet, fs};

use super::{assert_none, example, files, root, sources};

/// The maximum length of a page. A longer one covers two tasks.
const PAGE_LINES_MAX: usize = 250;
/// Generated references, which have a line for each directive or metric.
const REFERENCES: [&str; 2] = ["deploy/manual/directives.md", "deploy/manual/metrics.md"];
/// Phrases that recount the history of a figure, where a page should state the present.
const DIARY_PHRASES: [&str; 7] = [
    "another run",
    "another day",
    "earlier run",
    "earlier day",
    "second run",
    "second day",
    "in a good light",
];
/// The length of an abbreviated commit hash.
const HASH_DIGITS: usize = 7;

/// The Markdown files with their text.
fn pages() -> Vec<(String, String)> {
    let paths = files().into_iter().map(|path| path.to_string_lossy().into_owned());
    let with_text = |path: String| {
        let text = fs::read_to_string(root().join(&path)).expect("text");
        (path, text)
    };
    paths.filter(|path| path.ends_with(".md")).map(with_text).collect()
}

/// The anchor of a heading: lower case, `-` for spaces, no other punctuation.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
}

#[test]
fn all_links_in_the_manual_resolve() {
    // Each link points to an existing file and heading, and every page is reachable from README.md.
    let pages = pages().into_iter().map(|(path, _)| path);
    let mut reached = BTreeSet::from([root().join("README.md")]);
    let (mut found, pages) = (Vec::new(), pages.map(|path| root().join(path)).collect::<Vec<_>>());
    for page in &pages {
        let text = fs::read_to_string(page).expect("text");
        for link in
            text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link)
        {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() {
                Ok(page.clone())
            } else {
                page.with_file_name(path).canonicalize()
            };
            let resolves = target.as_ref().is_ok_and(|target| {
                let text = fs::read_to_string(target).unwrap_or_default();
                let mut headings = text
                    .lines()
                    .filter(|line| line.starts_with('#'))
                    .map(|line| line.trim_start_matches('#'));
                heading.is_empty() || headings.any(|line| anchor(line) == heading)
            });
            if !resolves {
                found.push(format!("{}: {link}", page.display()));
            }
            reached.extend(target);
        }
    }
    let lost = pages
        .iter()
        .filter(|page| !reached.contains(*page))
        .map(|page| format!("{}: no page links to it", page.display()));
    found.extend(lost);
    assert_none("links", &found);
}

fn long_pages(pages: &[(String, String)]) -> Vec<String> {
    let written = pages.iter().filter(|(path, _)| !REFERENCES.contains(&path.as_str()));
    let lengths = written.map(|(path, text)| (path, text.lines().count()));
    let long = lengths.filter(|(_, lines)| *lines > PAGE_LINES_MAX);
    long.map(|(path, lines)| format!("{path}: {lines} lines")).collect()
}

#[test]
fn pages_are_short() {
    assert_none("long pages", &long_pages(&pages()));
}

#[test]
fn a_long_page_is_found() {
    assert_eq!(long_pages(&example("a.md", &"\n".repeat(251))), ["a.md: 251 lines"]);
    assert!(long_pages(&example("a.md", &"\n".repeat(250))).is_empty());
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The diary phrase, or the mention of a commit, with which `text` begins.
fn leading_diary_phrase(text: &str) -> Option<&str> {
    let is_hash = |hash: &&str| hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let hash = text.strip_prefix("commit ").and_then(|rest| rest.get(..HASH_DIGITS));
    let commit = hash.filter(is_hash).map(|hash| &text[.."commit ".len() + hash.len()]);
    let phrase = commit.or_else(|| DIARY_PHRASES.into_iter().find(|it| text.starts_with(it)))?;
    (!text[phrase.len()..].starts_with(is_word_char)).then_some(phrase)
}

fn diary_passages(pages: &[(String, String)]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in pages {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let starts = text.char_indices().filter(|(at, _)| !text[..*at].ends_with(is_word_char));
        let phrases = starts.filter_map(|(at, _)| leading_diary_phrase(&text[at..]));
        found.extend(phrases.map(|phrase| format!("{path}: {phrase}")));
    }
    found
}

#[test]
fn no_page_keeps_a_diary() {
    assert_none("diary passages", &diary_passages(&pages()));
}

#[test]
fn a_diary_passage_is_found() {
    // A phrase may span lines. Only whole words count.
    let found = diary_passages(&example("a.md", "In an earlier\n  run (commit 0a1b2c3), 5 ms."));
    assert_eq!(found, ["a.md: earlier run", "a.md: commit 0a1b2c3"]);
    let text = "A millisecond run, another runner, and a commit records it.";
    assert!(diary_passages(&example("a.md", text)).is_empty());
}

/// Whether a file of this module has this test.
fn has_test(sources: &[(String, String)], module: &str, name: &str) -> bool {
    let paths = [format!("/{module}.rs"), format!("/{module}/mod.rs")];
    sources
        .iter()
        .filter(|(path, _)| paths.iter().any(|end| path.ends_with(end)))
        .flat_map(|(_, text)| text.split("#[test]").skip(1))
        .filter_map(|test| test.split_once("fn ")?.1.split_once('('))
        .any(|(found, _)| found == name)
}

#[test]
fn the_tests_of_the_promises_exist() {
    // The tables name each as `module::test`.
    let page = fs::read_to_string(root().join("tests/README.md")).expect("text");
    let section = page.split("\n## ").find(|it| it.starts_with("Promises")).expect("the section");
    let named: Vec<_> = section.split('`').filter_map(|code| code.split_once("::")).collect();
    let sources = sources();
    assert!(!named.is_empty() && !has_test(&sources, "pages", "anchor"));
    let missing = named.iter().filter(|(module, name)| !has_test(&sources, module, name));
    let missing: Vec<_> = missing.map(|(module, name)| format!("{module}::{name}")).collect();
    assert_none("missing tests", &missing);
}
