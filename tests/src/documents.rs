//! Generates random JSON documents, paths and write commands.

use std::fmt::Write as _;

use fastrand::Rng;

/// Random JSON text, usually valid and small.
pub fn value(rng: &mut Rng) -> Vec<u8> {
    const INVALID: [&str; 6] = ["", "{", "[1,]", "'a'", "nul", "{\"a\" 1}"];
    let mut text = String::new();
    match rng.u8(0..40) {
        0 | 1 => return INVALID[rng.usize(..INVALID.len())].into(),
        2 => push_wide_array(rng, (400, 10), &mut text),
        3 => push_wide_array(rng, (300, 500), &mut text),
        _ => push_value(rng, 3, &mut text),
    }
    text.into_bytes()
}

/// Appends an array of `count` strings of `len` bytes.
fn push_wide_array(rng: &mut Rng, (count, len): (usize, usize), text: &mut String) {
    text.push('[');
    for at in 0..count {
        let _ = write!(text, "{}\"{:0len$}\"", if at > 0 { "," } else { "" }, rng.u32(..));
    }
    text.push(']');
}

fn push_value(rng: &mut Rng, depth: usize, text: &mut String) {
    const SIMPLE: [&str; 12] = [
        "null",
        "true",
        "false",
        "1.5",
        "-0.25",
        "1e300",
        "\"\"",
        "\"abc\"",
        "\"\\u00e4\\n\"",
        "9223372036854775807",
        "18446744073709551615",
        "\"A longer text, which is no number at all\"",
    ];
    match rng.u8(0..if depth == 0 { 6 } else { 12 }) {
        0..3 => text.push_str(SIMPLE[rng.usize(..SIMPLE.len())]),
        3..6 => {
            let _ = write!(text, "{}", rng.i16(-20..300));
        }
        6..8 => {
            text.push('[');
            for at in 0..rng.usize(0..5) {
                text.push_str(if at > 0 { ", " } else { "" });
                push_value(rng, depth - 1, text);
            }
            text.push(']');
        }
        _ => {
            text.push('{');
            for at in 0..rng.usize(0..5) {
                text.push_str(if at > 0 { "," } else { "" });
                let _ = write!(text, "\"{}\":", char::from(rng.u8(b'a'..=b'e')));
                push_value(rng, depth - 1, text);
            }
            text.push('}');
        }
    }
}

/// A random path. It often matches, sometimes matches nothing, and is sometimes invalid.
pub fn path(rng: &mut Rng) -> Vec<u8> {
    const FIXED: [&str; 26] = [
        "$",
        "$",
        "$",
        ".",
        "$..a",
        "$.*",
        "$..*",
        "$[0]",
        "$[-1]",
        "$[1:3]",
        "$[::2]",
        "$['a','b']",
        "$..[?(@.a>1)]",
        "$..[?(@.a==@.b||!@.c)]",
        "$[?(@>5&&@<100)]",
        "$..[?(@=~'^a')]",
        "$.a[0,2]",
        "[0]",
        "a",
        "..a",
        "$.a[",
        "$[?(@",
        "$.",
        "",
        "$[1",
        "a b",
    ];
    if rng.bool() {
        return FIXED[rng.usize(..FIXED.len())].into();
    }
    let mut path = if rng.u8(0..4) == 0 { String::new() } else { "$".to_owned() };
    for _ in 0..rng.usize(1..4) {
        let _ = match rng.u8(0..5) {
            0 => write!(path, "[{}]", rng.i8(-2..4)),
            _ => write!(path, ".{}", char::from(rng.u8(b'a'..=b'e'))),
        };
    }
    path.into_bytes()
}

/// A random write to a document or a Bloom filter. Documents are small, a few KiB (stored with
/// patches), or large. Each has some fields and an array.
pub fn change(rng: &mut Rng) -> Vec<Vec<u8>> {
    let mut key = || format!("document:{}", rng.u8(0..5));
    let (key, other) = (key(), key());
    let (number, field) = (rng.u32(0..5000), format!("$.field{}", rng.u8(0..60)));
    let text = format!("\"{}\"", "t".repeat(rng.usize(0..300)));
    let line = |line: String| line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
    match rng.u8(0..100) {
        0..6 => {
            let mut whole = "{\"list\":[],\"deep\":{\"a\":{\"b\":[1,2,3]}}".to_owned();
            for field in 0..rng.u8(10..60) {
                let _ = write!(whole, ",\"field{field}\":{}", number + u32::from(field));
            }
            line(format!("JSON.SET {key} $ {whole}}}"))
        }
        6..9 => {
            let mut whole = "{\"list\":".to_owned();
            push_wide_array(rng, (300, 500), &mut whole);
            line(format!("JSON.SET {key} $ {whole},\"field1\":1}}"))
        }
        9..35 => line(format!("JSON.SET {key} {field} {text}")),
        35..45 => line(format!("JSON.SET {key} {field} {number}")),
        45..55 => line(format!("JSON.NUMINCRBY {key} {field} {number}")),
        55..62 => line(format!("JSON.ARRAPPEND {key} $.list {number} {text}")),
        62..66 => line(format!("JSON.ARRINSERT {key} $.list 0 {{\"n\":{number}}}")),
        66..70 => line(format!("JSON.ARRPOP {key} $.list {}", rng.i16(-50..50))),
        70..74 => line(format!("JSON.DEL {key} {field}")),
        74..78 => line(format!("JSON.MERGE {key} $ {{\"deep\":{{\"n\":{number}}},\"x\":null}}")),
        78..82 => line(format!("JSON.STRAPPEND {key} {field} {text}")),
        82..84 => line(format!("JSON.MSET {key} {field} {text} {other} $.deep {number}")),
        84..86 => line(format!("JSON.ARRTRIM {key} $.list 1 {}", rng.u16(0..400))),
        86..88 => line(format!("JSON.CLEAR {key} $.deep")),
        88..90 => line(format!("RENAME {key} {other}")),
        90..92 => line(format!("COPY {key} {other} REPLACE")),
        97 => line(format!("BF.MADD filter:{} {number} {field} {other}", number % 3)),
        98 => line(format!("BF.RESERVE filter:{} 0.001 {}", number % 3, 1 + number * 20)),
        92 => line(format!("PEXPIRE {key} 5000000")),
        93 => line(format!("MOVE {key} 1")),
        94 => line(format!("DEL {key}")),
        95 => line(format!("SET {key} {number}")),
        96 if rng.u8(0..4) == 0 => line("FLUSHDB".to_owned()),
        _ => line(format!("JSON.GET {key} $..n")),
    }
}
