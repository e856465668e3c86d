//! Each module that a table in module docs names exists. The names are the code spans in a column
//! with the head `module`. Rustdoc checks only links, and a private module cannot be linked.

use std::collections::BTreeSet;

use super::{assert_none, example, sources};

/// The code spans in the `module` columns of a file's `//!` tables, with their line numbers.
fn named_modules(text: &str) -> Vec<(usize, &str)> {
    let (mut found, mut head) = (Vec::new(), None);
    for (number, line) in (1..).zip(text.lines()) {
        let Some(row) = line.strip_prefix("//! |") else {
            head = None;
            continue;
        };
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let head = head.get_or_insert_with(|| cells.clone());
        for (_, cell) in head.iter().zip(cells).filter(|(title, _)| **title == "module") {
            found.extend(cell.split('`').skip(1).step_by(2).map(|name| (number, name)));
        }
    }
    found
}

/// The module of a source file, as the folder that would hold its submodules.
fn module_of(path: &str) -> &str {
    let path = path.trim_end_matches(".rs");
    ["/mod", "/lib", "/main"].iter().find_map(|root| path.strip_suffix(root)).unwrap_or(path)
}

/// Resolves a module path in the docs of `file`, to the form that [`module_of`] returns.
fn resolve(file: &str, name: &str) -> String {
    let mut module = module_of(file).to_owned();
    for (nth, segment) in name.split("::").enumerate() {
        module = match segment {
            "crate" => format!("{}/src", file.split('/').next().expect("a crate")),
            "super" => module.rsplit_once('/').map_or("", |(parent, _)| parent).to_owned(),
            _ if nth == 0 && segment.starts_with("eagle_") => {
                format!("{}/src", segment.replace('_', "-"))
            }
            _ => format!("{module}/{segment}"),
        };
    }
    module
}

fn missing_modules(sources: &[(String, String)]) -> Vec<String> {
    let modules: BTreeSet<&str> = sources.iter().map(|(path, _)| module_of(path)).collect();
    let mut found = Vec::new();
    for (path, text) in sources {
        let missing = named_modules(text)
            .into_iter()
            .filter(|(_, name)| !modules.contains(&*resolve(path, name)));
        found.extend(missing.map(|(number, name)| format!("{path}:{number}: {name}")));
    }
    found
}

#[test]
fn each_module_in_a_table_exists() {
    assert_none("modules that do not exist", &missing_modules(&sources()));
}

#[test]
fn a_missing_module_in_a_table_is_found() {
    // A name is relative to the file's module. Other columns and other tables name no modules.
    let docs = [
        "//! | thread | module |",
        "//! | --- | --- |",
        "//! | `main` | [`bus`], `super::os`, `crate::os`, `eagle_node::cluster::bus` |",
        "//! | `main` | `bus`, [`moves`], `os` |",
        "//!",
        "//! | command | reply |",
        "//! | --- | --- |",
        "//! | `PING` | `PONG` |",
    ];
    let path = "eagle-node/src/cluster/mod.rs";
    let mut sources = example(path, &docs.join("\n"));
    sources.extend(example("eagle-node/src/cluster/bus/mod.rs", ""));
    sources.extend(example("eagle-node/src/os.rs", ""));
    assert_eq!(missing_modules(&sources), [format!("{path}:4: moves"), format!("{path}:4: os")]);
}
