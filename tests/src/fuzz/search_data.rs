//! Fuzzes the reader of Redis Search's auxiliary RDB data. It must reject the data, or return
//! commands that can be applied.

use eagle_shard::{
    rdb::snapshot::{RdbItem, RdbParser},
    search::IndexCatalog,
};

use super::generator::{GrammarRules, ParseCounts, SentenceGenerator, on_small_stack};

/// The IDs of the module's types, without the low byte of the version.
const INDEXES: &[u8] = b"\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0";
const DICTIONARIES: &[u8] = b"\x81\xb1\xc7\x6d\xca\x97\xb4\xd0";

/// Each item starts with an opcode: 2 for an integer, 4 for a double, 5 for a string. The layout is
/// that of version 23.
#[rustfmt::skip]
const RULES: &GrammarRules = &[
    ("index", &[
        "‹text›\x02\x40\x53\x02\x01‹field›‹rule›‹number›‹texts›",
        "‹text›\x02\x41\x5b\x02\x02‹field›‹field›‹rule›‹texts›\x02\x01‹text›‹texts›‹number›‹texts›",
        "‹text›\x02\x42\u{80}\x02\x01‹field›‹rule›‹number›\x02\0",
        "‹text›‹number›‹number›⟦‹field›⟧‹rule›‹number›‹texts›",
    ]),
    ("field", &[
        "‹text›\x02\0\x02\x02‹number›‹number›",
        "‹text›\x02\0\x02\x01‹number›‹number›‹number›‹double›",
        "‹text›\x02\x01‹text›\x02\x08‹number›‹number›‹number›\x05\x01,",
        "‹text›\x02\0\x02\x20\x02\0‹number›\x02\x01",
        "‹text›\x02\0\x02\x10\x02\0‹number›‹number›‹vector›",
        "‹text›\x02\0‹number›‹number›‹number›",
    ]),
    ("vector", &[
        "\x02\0\x02\0‹number›\x02\x01\x02\0‹number›‹number›",
        "\x02\x02\x02\x01‹number›\x02\x03‹number›\x02\x02\x02\0‹number›‹number›‹number›‹number›",
        "⟦‹number›⟧‹double›",
    ]),
    ("rule", &[
        "\x05\x05HASH\0‹texts›\x02\0\x02\0\x02\0\x02\0‹double›\x02\0",
        "\x05\x05JSON\0‹texts›\x02\x01‹text›\x02\x01‹text›\x02\0\x02\0‹double›‹number›",
    ]),
    ("dictionary", &["‹text›\x02\x01‹text›‹double›", "‹text›‹number›⟦‹text›‹double›⟧"]),
    ("texts", &["\x02\0", "\x02\x01‹text›", "\x02\x02‹text›‹text›"]),
    ("text", &[
        "\x05\x02a\0", "\x05\x02b\0", "\x05\x04$.c\0", "\x05\x01\0", "\x05\x07weight\0",
        "\x05\x05@a>1\0", "\x05\x02\u{ff}\0", "\x05\x07SCHEMA\0", "\x05\u{c0}\x07",
    ]),
    ("number", &[
        "\x02\x01", "\x02\0", "\x02\x04", "\x02\x21", "\x02\x43\x6f",
        "\x02\u{81}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}",
    ]),
    ("double", &[
        "\x04\0\0\0\0\0\0\u{f0}\x3f", "\x04\0\0\0\0\0\0\u{e0}\x3f", "\x04\0\0\0\0\0\0\u{f8}\x7f",
    ]),
];

/// Checks the reader of index definitions and dictionaries.
///
/// # Panics
/// If an invariant is violated.
pub fn search_data(input: &[u8]) -> ParseCounts {
    on_small_stack(|counts| {
        let mut generator = SentenceGenerator::new(input, &[RULES]);
        while !generator.is_done() {
            let (module, version, data) = match generator.choose(4) {
                0 => (DICTIONARIES, 1, generator.text("‹dictionary›")),
                1 => (INDEXES, 16 + generator.choose(13) as u8, generator.text("‹index›")),
                _ => (INDEXES, 23, generator.text("‹index›")),
            };
            let file = [b"REDIS0012\xf7", module, &[version], b"\x02\x01\x02\x01", &data, b"\0"];
            let file = file.concat();
            let item = RdbParser::new(&file[..]).expect("a header").next();
            counts.record(matches!(item, Ok(RdbItem::Search(_))));
            let Ok(RdbItem::Search(definitions)) = item else { continue };
            let mut catalog = IndexCatalog::default();
            for command in &definitions.commands {
                let args = command.as_args();
                match catalog.with_command(args) {
                    Ok((next, _)) => catalog = next,
                    // An alias may have the name of its index.
                    Err(error) => assert_eq!(&args[0], b"ft.aliasupdate", "{error}"),
                }
            }
            IndexCatalog::load(&catalog.dump()).expect("a stored catalog is read back");
        }
    })
}
