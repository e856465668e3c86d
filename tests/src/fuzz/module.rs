//! Fuzzes Redis module values in RDB format: JSON (as text, tree and CBOR) and Bloom filters.
//! `RESTORE` must reject a payload or create a working key that can be dumped and restored.

use eagle_shard::shard::ShardConfig;

use super::{
    generator::{GrammarRules, ParseCounts, SentenceGenerator, on_small_stack},
    languages::execute,
    rules::COMMON,
};
use crate::transcript::shard::ShardTarget;

/// The RDB type of a module value, and the module ID without the low byte of its version.
const DOCUMENT: &[u8] = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c";
const BLOOM: &[u8] = b"\x07\x81\x30\x16\xe5\xa2\x89\xbe\xf8";

/// Each module field starts with an opcode: 1 and 2 for integers, 4 for a double, 5 for a string.
#[rustfmt::skip]
const RULES: &GrammarRules = &[
    ("cbor", &[
        "\x01", "\u{f6}", "\x61a", "\x7b‹u64›", "\x1b‹u64›", "\x3b‹u64›", "\u{fb}‹u64›",
        "\u{f9}\x7c\0", "⟦\u{81}⟧‹cbor›", "⟦\u{a1}\x61a⟧‹cbor›", "\u{82}‹cbor›‹cbor›",
        "\u{a2}\x61a‹cbor›\x61a‹cbor›", "\u{9b}‹u64›⟦‹cbor›⟧", "\u{82}\u{c6}\x62ab\u{c7}\0",
        "⟦\u{c6}⟧\x61a", "\u{c7}\x1b‹u64›", "\u{d8}‹array tag›\x48‹u64›", "⟦\u{9f}⟧⟦\u{ff}⟧",
    ]),
    ("array tag", &["\x40", "\x47", "\x4d", "\x4f", "\x54", "\x55", "\x56"]),
    ("node", &[
        "\x02\x01", "\x02\x02\x05\x01a", "\x02\x02\x05\x01\u{ff}", "\x02\x04\x04‹u64›",
        "\x02\x08\x01\u{81}‹u64›", "⟦\x02\x40\x40\x02\x01⟧‹node›",
        "⟦\x02\x20\x02\x01\x02\x40\u{80}\x05\x01a⟧‹node›", "\x02\x40\x40‹count›⟦‹node›⟧",
    ]),
    ("bloom", &[
        "\x02\x01\x02\x01‹bloom options›‹filter›\x02\x01",
        "\x02\u{81}\x7f\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\x02\x01‹bloom options›‹filter›\
         \x02\u{81}\x7f\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}",
        "\x02\x02\x02\x02‹bloom options›‹filter›\x02\x01‹filter›\x02\x01",
        "‹count›‹count›‹bloom options›⟦‹filter›‹count›⟧",
    ]),
    ("bloom options", &["\x02\x05\x02\x02", "\x02\x05‹count›", "‹count›‹count›"]),
    // Capacity, error rate, one hash, a bit for each item, 64 bits, and a power of two.
    ("filter", &[
        "‹count›\x04\0\0\0\0\0\0\u{e0}\x3f\x02\x01\x04\0\0\0\0\0\0\u{f0}\x3f\x02\x40\x40\x02\0\
         \x05\x08‹u64›",
        "‹count›\x04‹u64›\x02\x01\x04\0\0\0\0\0\0\u{f0}\x3f\x02\x40\x40‹count›\x05\x08‹u64›",
    ]),
    ("count", &["\x02\x01", "\x02\0", "\x02\x06", "\x02\x3f", "\x02\u{81}‹u64›"]),
    ("u64", &[
        "\0\0\0\0\0\0\0\x02", "\0\0\0\0\0\0\0\0", "\0\0\0\0\u{ff}\u{ff}\u{ff}\u{ff}",
        "\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}", "\u{80}\0\0\0\0\0\0\0",
        "\x7f\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}\u{ff}", "\0\0\0\0\0\0\u{f0}\x7f",
        "\x7f\u{f0}\0\0\0\0\0\0",
    ]),
];

/// Commands to run on a restored key. Those for the other type return an error.
const PROBE_COMMANDS: [&str; 8] = [
    "JSON.GET k $..*",
    "JSON.RESP k",
    "JSON.NUMINCRBY k $..* 1",
    "BF.INFO k",
    "BF.MADD k a b c d",
    "BF.CARD k",
    "BF.SCANDUMP k 0",
    "MEMORY USAGE k",
];

/// Checks the readers of module values.
///
/// # Panics
/// If an invariant is violated.
pub fn module(input: &[u8]) -> ParseCounts {
    on_small_stack(|counts| {
        let mut shard = ShardTarget::new(ShardConfig::default());
        let mut generator = SentenceGenerator::new(input, &[COMMON, RULES]);
        while !generator.is_done() {
            let is_restored = restore(&mut shard, &payload(&mut generator));
            counts.record(is_restored);
            if is_restored {
                let dump = execute(&mut shard, &["DUMP", "k"]);
                let start = dump.iter().position(|byte| *byte == b'\n').expect("a string") + 1;
                assert!(restore(&mut shard, &dump[start..dump.len() - 2]), "a dump is restored");
                for line in PROBE_COMMANDS {
                    execute(&mut shard, &line.split(' ').collect::<Vec<_>>());
                }
            }
        }
    })
}

fn restore(shard: &mut ShardTarget, payload: &[u8]) -> bool {
    execute(shard, &[&b"RESTORE"[..], b"k", b"0", payload, b"REPLACE"]) == b"+OK\r\n"
}

/// Generates a payload with a valid checksum.
fn payload(generator: &mut SentenceGenerator<'_>) -> Vec<u8> {
    let string =
        |bytes: &[u8]| [b"\x05\x80", &(bytes.len() as u32).to_be_bytes()[..], bytes].concat();
    let (module, version, fields) = match generator.choose(6) {
        0 => (DOCUMENT, 0, generator.text("‹node›")),
        1 => (DOCUMENT, 3, string(&generator.text("‹json›"))),
        2 => (DOCUMENT, 4, string(&generator.text("‹cbor›"))),
        3 => (DOCUMENT, 5, string(&generator.text("\x03‹cbor›"))),
        4 => (BLOOM, 4, generator.text("‹bloom›")),
        _ => (BLOOM, generator.choose(6) as u8, generator.text("‹bloom›")),
    };
    // The end-of-fields opcode, and RDB version 10.
    let mut payload = [module, &[version], &fields, b"\0\x0a\0"].concat();
    payload.extend(crc64(&payload).to_le_bytes());
    payload
}

/// CRC-64 with the polynomial of Jones, reflected, as Redis computes it.
#[must_use]
pub fn crc64(bytes: &[u8]) -> u64 {
    let shift = |crc: u64, _| (crc >> 1) ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5);
    bytes.iter().fold(0, |crc, byte| (0..8).fold(crc ^ u64::from(*byte), shift))
}
