//! No format changes without the table of releases (`eagle_node::release`).
//!
//! The stream and the cluster messages carry no version, so `tests/fixtures/formats` describes each
//! version of them. `upgrade::feature_version` compares the versions in files with the table.

use std::{cmp::Ordering, collections::BTreeSet, fs};

use eagle_node::{
    release::{FeatureVersion, FormatVersions, RELEASES, format_table},
    table,
};
use eagle_shard::types::TYPES;
use syn::{Attribute, Fields, Item, visit::Visit};

use super::{assert_none, product_sources, root};

/// Compares the last row's release with this one. A patch release has the row of its minor release.
fn compare_last_row() -> Ordering {
    let minor = |version: &str| -> Vec<u32> {
        version.split('.').take(2).map(|number| number.parse().expect("a number")).collect()
    };
    minor(RELEASES[RELEASES.len() - 1].number).cmp(&minor(env!("CARGO_PKG_VERSION")))
}

/// Compares the description of a format with its fixture. `EAGLE_BLESS` rewrites that, unless the
/// previous release has the same version of the format.
fn assert_described(name: &str, version_of: fn(FormatVersions) -> u32, lines: &BTreeSet<String>) {
    let [previous, newest] =
        RELEASES.last_chunk().expect("two releases").map(|it| version_of(it.formats));
    let path = root().join(format!("tests/fixtures/formats/{name}-{newest}.txt"));
    let is_unreleased = compare_last_row().is_eq() && newest > previous;
    if std::env::var_os("EAGLE_BLESS").is_some() && (is_unreleased || !path.exists()) {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        fs::write(&path, text).expect("the fixture is written");
    }
    let stored = fs::read_to_string(&path).unwrap_or_default();
    let stored: BTreeSet<String> = stored.lines().map(str::to_owned).collect();
    let changed: Vec<String> = stored.symmetric_difference(lines).cloned().collect();
    assert_none(
        &format!("'{name}' has changed: see 'Change a format' in tests/changing.md"),
        &changed,
    );
}

#[test]
fn the_table_has_the_formats_of_this_release_and_is_in_the_manual() {
    // A release that changes no format has no row.
    assert!(compare_last_row().is_le());
    assert_eq!(FeatureVersion::NEWEST.formats().pool, eagle_pmem::FORMAT_VERSION);
    let path = root().join("deploy/manual/upgrade.md");
    let mut page = fs::read_to_string(&path).expect("a page");
    let start = page.find("| release | feature version |").expect("the table");
    let table = start..start + page[start..].find("```").expect("the end of its block");
    if std::env::var_os("EAGLE_BLESS").is_some() {
        page.replace_range(table, &format_table());
        fs::write(path, page).expect("the page is written");
    } else {
        assert_eq!(page[table], format_table(), "run deploy/generate.sh");
    }
}

#[test]
fn the_stream_has_the_writes_and_types_of_its_version() {
    let writes = table::all_rows().map(|row| row.spec).filter(|spec| spec.writes());
    let writes = writes.map(|spec| format!("{} {}", spec.name, spec.syntax).trim().to_owned());
    let types = TYPES.iter().map(|data_type| format!("type {}", data_type.name()));
    assert_described("stream", |formats| formats.stream, &writes.chain(types).collect());
}

#[test]
fn cluster_messages_have_the_fields_of_their_version() {
    // The description has the names, types and serde attributes of all fields.
    let mut lines = BTreeSet::new();
    for (path, text) in product_sources() {
        let modules = ["cluster/", "last_run.rs", "release/", "topology/"];
        if !modules.iter().any(|module| path.starts_with(&format!("eagle-node/src/{module}"))) {
            continue;
        }
        for item in syn::parse_file(&text).expect("Rust").items {
            match item {
                Item::Struct(item) if is_message(&item.ident, &item.attrs) => {
                    lines.insert(describe(item.ident.to_string(), &item.attrs, &item.fields));
                }
                Item::Enum(item) if is_message(&item.ident, &item.attrs) => {
                    lines.extend(item.variants.iter().map(|variant| {
                        let name = format!("{}::{}", item.ident, variant.ident);
                        describe(name, &variant.attrs, &variant.fields)
                    }));
                }
                _ => {}
            }
        }
    }
    assert_described("cluster", |formats| formats.cluster, &lines);
}

/// Whether serde encodes a type, or `bus/frame.rs` does.
fn is_message(name: &syn::Ident, attributes: &[Attribute]) -> bool {
    arguments_of("derive", attributes).contains("Serialize")
        || name == "BusFrame"
        || name == "NodeStatus"
}

fn arguments_of(name: &str, attributes: &[Attribute]) -> String {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists
        .filter(|list| list.path.is_ident(name))
        .map(|list| format!(" [{}]", list.tokens))
        .collect()
}

/// Appends the names in a type.
struct TypeNames<'a>(&'a mut String);

impl Visit<'_> for TypeNames<'_> {
    fn visit_ident(&mut self, ident: &syn::Ident) {
        *self.0 += &format!(" {ident}");
    }
}

fn describe(name: String, attributes: &[Attribute], fields: &Fields) -> String {
    let mut line = name + &arguments_of("serde", attributes);
    for field in fields {
        line += &field.ident.as_ref().map_or(";".to_owned(), |name| format!("; {name}:"));
        TypeNames(&mut line).visit_type(&field.ty);
        line += &arguments_of("serde", &field.attrs);
    }
    line
}
