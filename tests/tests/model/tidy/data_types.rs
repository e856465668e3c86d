//! A registered data type is one folder: only the registry names its module.

use std::collections::BTreeSet;

use super::{assert_none, example, layers::imported_paths, product_sources};

const SHARD_DIR: &str = "eagle-shard/src/";
const REGISTRY: &str = "eagle-shard/src/types/mod.rs";
/// Search indexes JSON documents.
const SHARED_TYPE: &str = "json";

/// The modules whose `TYPE` the registry lists.
fn type_modules(sources: &[(String, String)]) -> BTreeSet<&str> {
    let (_, registry) = sources.iter().find(|(path, _)| path == REGISTRY).expect("the registry");
    let words = registry.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
    words.filter_map(|word| word.strip_suffix("::TYPE")).collect()
}

/// The uses of a type's module outside its folder, and the exports that would let other crates in.
fn outside_uses(sources: &[(String, String)]) -> Vec<String> {
    let mut modules = type_modules(sources);
    modules.remove(SHARED_TYPE);
    let module_of = |path: &str, separator: &str| {
        let rest = path.strip_prefix("types")?.strip_prefix(separator)?;
        modules.get(rest.split(separator).next()?).copied()
    };
    let mut found = Vec::new();
    for (path, text) in sources.iter().filter(|(path, _)| !path.ends_with("/tests.rs")) {
        let Some(file) = path.strip_prefix(SHARD_DIR) else { continue };
        if path == REGISTRY {
            let is_export = |line: &&str| {
                line.starts_with("pub")
                    && line.split([' ', ':', ';', '{']).any(|word| modules.contains(word))
            };
            found.extend(text.lines().filter(is_export).map(|line| format!("{path}: {line}")));
        } else if modules.iter().any(|module| text.contains(module)) {
            let own = module_of(file.trim_end_matches(".rs"), "/");
            let is_foreign =
                |used: &String| module_of(used, "::").is_some_and(|it| Some(it) != own);
            let uses = imported_paths(file, text).into_iter().filter(is_foreign);
            found.extend(uses.map(|used| format!("{path}: {used}")));
        }
    }
    found
}

#[test]
fn only_the_registry_names_a_type() {
    // What several types need is in a module of its own.
    let sources = product_sources();
    assert_eq!(type_modules(&sources).len(), eagle_shard::types::TYPES.len());
    assert_none("uses of a type outside its folder", &outside_uses(&sources));
}

#[test]
fn a_use_of_a_type_outside_its_folder_is_found() {
    // Also one by another type, and an export.
    let registry = "mod a;\nmod b;\npub static TYPES: T = &[&json::TYPE, &a::TYPE, &b::TYPE];";
    for (file, text, count) in [
        ("rdb/write.rs", "use crate::types::{TYPES, a::Header, json};", 1),
        ("types/b/mod.rs", "use super::{a::hash, pages};", 1),
        ("types/a/rdb.rs", "use super::Header; use crate::types::a::hash;", 0),
        ("types/mod.rs", "pub mod a;\npub(crate) use b::Header;", 2),
    ] {
        let sources = [example(REGISTRY, registry), example(&format!("{SHARD_DIR}{file}"), text)];
        assert_eq!(outside_uses(&sources.concat()).len(), count, "{text}");
    }
}
