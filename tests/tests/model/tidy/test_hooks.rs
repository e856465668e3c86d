//! Each adjustable size and each mark is used, so that a test which draws it has an effect.

use eagle_pmem::test_hooks::{MARKS, SIZES};

use super::{assert_none, example, product_sources};

/// The sizes that no code reads, and the marks that are not in exactly one place.
fn unused_hooks(sources: &[(String, String)]) -> Vec<&'static str> {
    let lines = sources.iter().flat_map(|(_, text)| text.lines());
    let code: String = lines.flat_map(str::split_whitespace).collect();
    let sizes = SIZES.iter().map(|size| size.name);
    let sizes = sizes.filter(|name| !code.contains(&format!("sizes::{name}.get()")));
    let is_used_once = |name: &&str| code.matches(&format!("reached!(\"{name}\"")).count() == 1;
    sizes.chain(MARKS.iter().copied().filter(|name| !is_used_once(name))).collect()
}

#[test]
fn each_size_and_mark_is_used() {
    // A mark in two places would hide that one of them is never reached.
    let unused = unused_hooks(&product_sources());
    assert_none("unused test hooks", &unused.into_iter().map(String::from).collect::<Vec<_>>());
}

#[test]
fn an_unused_size_or_mark_is_found() {
    // The example reads one size, and has one mark once and another twice.
    let (size, [once, twice]) = (SIZES[0].name, [MARKS[0], MARKS[1]]);
    let marks = [once, twice, twice].map(|name| format!("reached!(\n\"{name}\");")).concat();
    let unused = unused_hooks(&example("src/lib.rs", &format!("sizes::{size}.get(); {marks}")));
    assert_eq!(unused.len(), SIZES.len() + MARKS.len() - 2);
    assert!(!unused.contains(&size) && !unused.contains(&once));
}
