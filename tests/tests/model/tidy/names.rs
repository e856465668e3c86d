//! Rules for names: a type's name says what it is, and identifiers use the terms of the field.

use std::collections::{BTreeMap, BTreeSet};

use syn::{
    buffer::Cursor,
    parse::{ParseStream, Parser},
    visit::{self, Visit},
};

use super::{assert_none, example, product_sources, sources};

/// The maximum number of types with the same name in a crate.
const SAME_NAME_TYPES_MAX: usize = 3;
/// The maximum share of the product's type names that are a single word. One word is right only for
/// an established term, such as `Shard`.
const ONE_WORD_TYPES_PERCENT_MAX: usize = 25;
/// Everyday words that no identifier of the product contains. Use the term of Redis' source, of the
/// paper or of Rust: "propagate" for "tell", "stats" for "figures", "heartbeat" for "pulse".
const RETIRED_WORDS: &str = "anew bed course deal dealt desk door doors errand farewell figures \
    heir inquiry intake lie manner mend mending news outlet patience pulse question questions said \
    say scales spot standing succession teach tell tend told trial vigil wish";

/// The names of the types that a file defines.
#[derive(Default)]
struct TypeCollector(Vec<String>);

impl<'ast> Visit<'ast> for TypeCollector {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let name = match item {
            syn::Item::Enum(item) => Some(&item.ident),
            syn::Item::Struct(item) => Some(&item.ident),
            syn::Item::Trait(item) => Some(&item.ident),
            syn::Item::Type(item) => Some(&item.ident),
            syn::Item::Union(item) => Some(&item.ident),
            _ => None,
        };
        self.0.extend(name.map(ToString::to_string));
        visit::visit_item(self, item);
    }
}

#[test]
fn few_types_of_a_crate_share_a_name() {
    // A name that fits many types, such as `Part`, describes none of them.
    let mut definitions: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for (path, text) in sources() {
        let crate_of = path.split('/').next().unwrap_or_default().to_owned();
        let mut types = TypeCollector::default();
        types.visit_file(&syn::parse_file(&text).expect("Rust"));
        for name in types.0 {
            definitions.entry((crate_of.clone(), name)).or_default().push(path.clone());
        }
    }
    let many = definitions.iter().filter(|(_, paths)| paths.len() > SAME_NAME_TYPES_MAX);
    let many = many.map(|((of, name), paths)| format!("{of}: {name}: {}", paths.join(", ")));
    assert_none("types that share a name", &many.collect::<Vec<_>>());
}

/// The names of the structs, enums and traits that files define.
#[derive(Default)]
struct TypeNames(BTreeSet<String>);

impl<'ast> Visit<'ast> for TypeNames {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        use syn::{Item, ItemEnum, ItemStruct, ItemTrait};
        if let Item::Enum(ItemEnum { ident, .. })
        | Item::Struct(ItemStruct { ident, .. })
        | Item::Trait(ItemTrait { ident, .. }) = item
        {
            self.0.insert(ident.to_string());
        }
        visit::visit_item(self, item);
    }
}

/// The type names of one word, if there are too many of them.
fn excess_one_word_types(sources: &[(String, String)]) -> Vec<String> {
    let mut names = TypeNames::default();
    for (_, text) in sources {
        names.visit_file(&syn::parse_file(text).expect("Rust"));
    }
    let total = names.0.len();
    let is_one_word = |name: &String| name.chars().skip(1).all(|c| c.is_ascii_lowercase());
    let one_word: Vec<String> = names.0.into_iter().filter(is_one_word).collect();
    if one_word.len() * 100 > total * ONE_WORD_TYPES_PERCENT_MAX { one_word } else { Vec::new() }
}

#[test]
fn few_type_names_are_one_word() {
    assert_none("too many type names of one word", &excess_one_word_types(&product_sources()));
}

#[test]
fn too_many_type_names_of_one_word_are_found() {
    // One in four is allowed, and one in three is not.
    let three = "struct Take; enum JoinState {} trait ReplySink {}";
    assert_eq!(excess_one_word_types(&example("a.rs", three)), ["Take"]);
    let four = format!("{three} struct SlotId;");
    assert!(excess_one_word_types(&example("a.rs", &four)).is_empty());
}

/// Adds the identifiers from `cursor` to the end of its group.
fn collect_identifiers(mut cursor: Cursor<'_>, found: &mut BTreeSet<String>) {
    while let Some((_, next)) = cursor.token_tree() {
        if let Some((inside, ..)) = cursor.any_group() {
            collect_identifiers(inside, found);
        } else if let Some((identifier, _)) = cursor.ident() {
            found.insert(identifier.to_string());
        }
        cursor = next;
    }
}

/// All identifiers of a file. They come from its tokens, because the syntax tree does not have
/// those in macro calls.
fn identifiers(text: &str) -> BTreeSet<String> {
    let parser = |input: ParseStream<'_>| {
        let mut found = BTreeSet::new();
        collect_identifiers(input.cursor(), &mut found);
        input.step(|_| Ok((found, Cursor::empty())))
    };
    parser.parse_str(text).expect("Rust")
}

/// The words of an identifier, in lower case: `readTLSRecord_v2` has read, tls, record and v.
fn words(identifier: &str) -> Vec<String> {
    let chars: Vec<char> = identifier.chars().collect();
    let mut spaced = String::new();
    for (at, c) in chars.iter().enumerate() {
        let follows_lowercase = at > 0 && chars[at - 1].is_lowercase();
        let precedes_lowercase = chars.get(at + 1).is_some_and(|next| next.is_lowercase());
        if c.is_uppercase() && (follows_lowercase || precedes_lowercase) {
            spaced.push(' ');
        }
        spaced.push(if c.is_alphabetic() { c.to_ascii_lowercase() } else { ' ' });
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// The identifiers that contain a retired word.
fn retired_identifiers(sources: &[(String, String)]) -> Vec<String> {
    let retired: BTreeSet<&str> = RETIRED_WORDS.split_whitespace().collect();
    let is_retired = |name: &String| words(name).iter().any(|word| retired.contains(&**word));
    let mut found = Vec::new();
    for (path, text) in sources {
        let names = identifiers(text).into_iter().filter(is_retired);
        found.extend(names.map(|name| format!("{path}: {name}")));
    }
    found
}

#[test]
fn no_identifier_has_a_retired_word() {
    assert_none("retired words", &retired_identifiers(&product_sources()));
}

#[test]
fn a_retired_word_is_found_in_any_identifier() {
    // Also in a macro call, but not in a comment, in a string, or as part of a longer word.
    let text = "struct TLSDoor; fn tell_replicas() { assert!(PULSE_MS > 0); }";
    let found = retired_identifiers(&example("a.rs", text));
    assert_eq!(found, ["a.rs: PULSE_MS", "a.rs: TLSDoor", "a.rs: tell_replicas"]);
    let text = "/// They say so.\nfn extend() { log('\"', \"news\"); } // wish";
    assert!(retired_identifiers(&example("a.rs", text)).is_empty());
}
