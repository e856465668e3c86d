//! Generates random commands from the syntax in the command table. Arguments come from small pools,
//! so that they collide, and are occasionally invalid.

use eagle_shard::{
    command::syntax::{self, Argument, Kind},
    spec::{Group, Spec},
};
use fastrand::Rng;

use crate::documents;

/// Generates random commands.
#[derive(Debug)]
pub struct Grammar {
    rows: Vec<(&'static Spec, Vec<Argument>)>,
    keys: Vec<Vec<u8>>,
    /// The current time in Unix milliseconds, for absolute expiry times.
    pub now_ms: u64,
    waits: bool,
}

/// Whether `version` is older than `other`. A string comparison would put 8.10 before 8.2.
#[must_use]
pub fn is_before(version: &str, other: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> {
        version.split('.').map(|number| number.parse().expect("a version")).collect()
    };
    numbers(version) < numbers(other)
}

impl Grammar {
    /// Creates a generator for these commands over `keys` keys.
    #[must_use]
    pub fn new(rows: impl Iterator<Item = &'static Spec>, keys: usize, now_ms: u64) -> Self {
        Self {
            rows: rows.map(|row| (row, arguments(row, false))).collect(),
            keys: (0..keys).map(|key| format!("key:{key}").into_bytes()).collect(),
            now_ms,
            waits: false,
        }
    }

    /// Also generates commands that block, with or without a timeout.
    #[must_use]
    pub fn that_waits(mut self) -> Self {
        self.waits = true;
        self.rows.iter_mut().for_each(|(row, found)| *found = arguments(row, true));
        self
    }

    /// Omits arguments that were added in `version` or later.
    #[must_use]
    pub fn before(mut self, version: &str) -> Self {
        fn forget(arguments: &mut Vec<Argument>, version: &str) {
            arguments
                .retain(|argument| argument.since.is_none_or(|since| is_before(since, version)));
            arguments.iter_mut().for_each(|argument| forget(&mut argument.within, version));
        }
        for (row, arguments) in &mut self.rows {
            forget(arguments, version);
            // Some are mentioned only in the command's history.
            let later: Vec<&str> = row
                .history
                .iter()
                .filter(|(since, _)| !is_before(since, version))
                .map(|(_, text)| *text)
                .collect();
            arguments.retain(|argument| {
                argument.token.is_none_or(|token| {
                    !later.iter().any(|text| text.contains(&format!("`{token}`")))
                })
            });
        }
        self
    }

    /// A random command and its spec.
    pub fn command(&self, rng: &mut Rng) -> (&'static Spec, Vec<Vec<u8>>) {
        let (row, arguments) = &self.rows[rng.usize(..self.rows.len())];
        let mut words: Vec<Vec<u8>> = row.name.split('|').map(|word| case(rng, word)).collect();
        for argument in arguments {
            self.argument(rng, argument, &mut words);
        }
        // These groups mostly get their own keys: few strings are valid HyperLogLogs, and the
        // scores of other sorted sets are not geo points.
        let own: Option<&[u8]> = match row.group {
            Group::HyperLogLog => Some(b"hll:"),
            Group::Geo => Some(b"geo:"),
            Group::Json => Some(b"json:"),
            Group::Bloom => Some(b"bloom:"),
            _ => None,
        };
        if let Some(own) = own {
            for word in words.iter_mut() {
                if word.starts_with(b"key:") && rng.u8(0..20) > 0 {
                    word.splice(..4, own.iter().copied());
                }
            }
        }
        if row.group == Group::Stream {
            fit_stream(rng, row, &mut words);
        }
        // A misplaced number must not become a timeout, or an expiry that falls within the test,
        // because the two servers read their clocks at different times.
        let expires = row.syntax.contains("seconds") || row.syntax.contains("timeout");
        spoil(rng, &mut words, !expires);
        (row, words)
    }

    /// Appends a random value for one argument.
    pub fn argument(&self, rng: &mut Rng, argument: &Argument, words: &mut Vec<Vec<u8>>) {
        if argument.optional && rng.u8(0..3) > 0 {
            return;
        }
        let times = if argument.multiple { rng.usize(1..=4) } else { 1 };
        for _ in 0..times {
            if let Some(token) = argument.token {
                words.push(case(rng, token));
            }
            match argument.kind {
                Kind::PureToken => {}
                Kind::OneOf => {
                    let choice = rng.usize(..argument.within.len());
                    self.argument(rng, &argument.within[choice], words);
                }
                Kind::Block if argument.name == "streams" => {
                    // As many IDs as keys.
                    let count = rng.usize(1..4);
                    for part in &argument.within {
                        (0..count).for_each(|_| {
                            self.argument(
                                rng,
                                &Argument { multiple: false, ..part.clone() },
                                words,
                            );
                        });
                    }
                }
                Kind::Block => {
                    argument.within.iter().for_each(|part| self.argument(rng, part, words));
                }
                Kind::Key => words.push(self.keys[rng.usize(..self.keys.len())].clone()),
                Kind::Integer => words.push(integer(rng, argument.name)),
                Kind::Double if argument.name == "timeout" => {
                    words.push(timeout(rng, self.waits));
                }
                Kind::Double if rng.u8(0..12) > 0 && is_of_map(argument.name) => {
                    words.push(of_map(rng, argument.name));
                }
                Kind::Double => words.push(double(rng)),
                Kind::UnixTime => words.push(self.time(rng, argument.name)),
                Kind::Pattern => words.push(pattern(rng)),
                Kind::String if argument.name == "field" => words.push(field(rng)),
                Kind::String if argument.name == "encoding" => words.push(width(rng)),
                Kind::String if argument.name.starts_with("member") => words.push(member(rng)),
                Kind::String if argument.name == "id" => words.push(id(rng)),
                Kind::String if argument.name == "json" => words.push(documents::value(rng)),
                Kind::String if argument.name == "json path" => words.push(documents::path(rng)),
                Kind::String if argument.name == "blank" => words.push(blank(rng)),
                Kind::String if matches!(argument.name, "group" | "consumer") => {
                    words.push(vec![rng.u8(b'a'..=b'c')]);
                }
                Kind::String => words.push(string(rng)),
            }
        }
    }

    /// A timestamp far enough from now that both servers agree on whether it has passed.
    fn time(&self, rng: &mut Rng, name: &str) -> Vec<u8> {
        let ms = match rng.u8(0..6) {
            0 => 1,
            1 => self.now_ms - 100_000,
            _ => self.now_ms + rng.u64(1_000_000..10_000_000),
        };
        let value = if name.contains("milliseconds") { ms } else { ms / 1000 };
        value.to_string().into_bytes()
    }
}

/// The arguments of a command. Stream entry IDs and JSON arguments are renamed to select their
/// generator.
#[must_use]
pub fn arguments(row: &Spec, waits: bool) -> Vec<Argument> {
    fn name_ids(arguments: &mut [Argument]) {
        for argument in arguments {
            if ["start", "end", "threshold", "last-id", "lastid", "max-deleted-id"]
                .contains(&argument.name)
            {
                argument.name = "id";
            }
            name_ids(&mut argument.within);
        }
    }
    fn name_json(arguments: &mut [Argument]) {
        for argument in arguments {
            argument.name = match argument.name {
                "value" => "json",
                "path" => "json path",
                "indent" | "newline" | "space" => "blank",
                name => name,
            };
            name_json(&mut argument.within);
        }
    }
    let mut arguments = syntax::parse(row.syntax);
    if row.group == Group::Json {
        name_json(&mut arguments);
    }
    if row.group == Group::Stream {
        arguments.retain(|argument| waits || argument.token != Some("BLOCK"));
        name_ids(&mut arguments);
    }
    arguments
}

/// Adapts a stream command: it mostly gets stream keys, and new entries get IDs that are usually
/// valid and never depend on the clock.
fn fit_stream(rng: &mut Rng, row: &Spec, words: &mut [Vec<u8>]) {
    for word in words.iter_mut() {
        if word.starts_with(b"key:") && rng.u8(0..20) > 0 {
            *word = [b"stream:", &word[word.len() - 1..]].concat();
        } else if word == b"*" {
            *word = if row.name == "xadd" { b"100-*".to_vec() } else { id(rng) };
        }
    }
}

/// A stream entry ID, or a special ID.
fn id(rng: &mut Rng) -> Vec<u8> {
    const ODD: [&str; 7] = ["-", "$", ">", "(5", "0", "abc", "18446744073709551615"];
    match rng.u8(0..10) {
        0 => ODD[rng.usize(..ODD.len())].as_bytes().to_vec(),
        1 => rng.u8(0..101).to_string().into_bytes(),
        2..5 => format!("{}-{}", rng.u8(0..100), rng.u8(0..3)).into_bytes(),
        _ => format!("100-{}", rng.u8(0..60)).into_bytes(),
    }
}

/// Whitespace for JSON formatting options.
fn blank(rng: &mut Rng) -> Vec<u8> {
    [&b""[..], b" ", b"\n", b"\t\t"][rng.usize(..4)].to_vec()
}

/// A blocking timeout: minimal unless `waits` is set, and sometimes invalid.
fn timeout(rng: &mut Rng, waits: bool) -> Vec<u8> {
    const WRONG: [&str; 4] = ["-1", "abc", "nan", ""];
    const LONG: [&str; 4] = ["0", "0", "0.05", "0.5"];
    match rng.u8(0..10) {
        0 => WRONG[rng.usize(..WRONG.len())].into(),
        _ if waits => LONG[rng.usize(..LONG.len())].into(),
        _ => "0.001".into(),
    }
}

/// Corrupts one command in twelve, with too few or too many arguments or, if `may_move` is set,
/// misplaced ones.
fn spoil(rng: &mut Rng, words: &mut Vec<Vec<u8>>, may_move: bool) {
    if rng.u8(0..12) > 0 {
        return;
    }
    match rng.u8(0..if may_move { 5 } else { 2 }) {
        0 if words.len() > 1 => {
            words.pop();
        }
        2 => words.push(short(rng)),
        3 if words.len() > 1 => {
            let place = rng.usize(1..words.len());
            words[place] = short(rng);
        }
        4 if words.len() > 2 => {
            let (a, b) = (rng.usize(1..words.len()), rng.usize(1..words.len()));
            words.swap(a, b);
        }
        _ => words.push(b"extra".to_vec()),
    }
}

fn case(rng: &mut Rng, word: &str) -> Vec<u8> {
    match rng.u8(0..3) {
        0 => word.to_ascii_uppercase(),
        1 => word.to_ascii_lowercase(),
        _ => word
            .chars()
            .map(|c| if rng.bool() { c.to_ascii_uppercase() } else { c.to_ascii_lowercase() })
            .collect(),
    }
    .into_bytes()
}

fn integer(rng: &mut Rng, name: &str) -> Vec<u8> {
    if name.contains("seconds") {
        // Relative expiries must be as distant as absolute ones, or invalid.
        const WRONG: [&str; 6] =
            ["0", "-1", "9223372036854775807", "-9223372036854775808", "1.5", "abc"];
        if rng.u8(0..4) == 0 {
            return WRONG[rng.usize(..WRONG.len())].as_bytes().to_vec();
        }
        return rng.u32(2_000_000..9_000_000).to_string().into_bytes();
    }
    if name == "numkeys" && rng.u8(0..8) > 0 {
        return rng.u8(1..4).to_string().into_bytes();
    }
    if name == "offset" {
        return rng.i32(-2..40).to_string().into_bytes();
    }
    if matches!(name, "bit" | "value") && rng.u8(0..8) > 0 {
        return rng.u8(0..2).to_string().into_bytes();
    }
    if name == "cursor" {
        // Valkey no longer accepts negative cursors, which Redis 7 reads as very large ones.
        return if rng.u8(0..8) == 0 {
            b"abc".to_vec()
        } else {
            rng.u8(0..40).to_string().into_bytes()
        };
    }
    match rng.u8(0..14) {
        0 => b"0".to_vec(),
        1 => b"-1".to_vec(),
        2 => i64::MAX.to_string().into_bytes(),
        3 => i64::MIN.to_string().into_bytes(),
        4 => b"9223372036854775808".to_vec(),
        5 => b"1.5".to_vec(),
        6 => b"abc".to_vec(),
        7 => b" 1".to_vec(),
        _ => rng.i32(-20..20).to_string().into_bytes(),
    }
}

/// A member from a small pool, mostly integers, so that sets overlap.
fn member(rng: &mut Rng) -> Vec<u8> {
    match rng.u8(0..40) {
        0 => short(rng),
        1 => vec![b'm'; rng.usize(60..70)],
        2..6 => vec![rng.u8(b'a'..=b'e')],
        _ => rng.i32(-3..12).to_string().into_bytes(),
    }
}

fn is_of_map(name: &str) -> bool {
    ["longitude", "latitude", "radius", "width", "height"].contains(&name)
}

/// Any longitude or latitude, or a distance from one step to half the globe.
fn of_map(rng: &mut Rng, name: &str) -> Vec<u8> {
    let number = match name {
        "longitude" => rng.f64() * 360.0 - 180.0,
        "latitude" => rng.f64() * 170.0 - 85.0,
        _ => 10_f64.powf(rng.f64() * 7.5),
    };
    format!("{number:.4}").into_bytes()
}

fn double(rng: &mut Rng) -> Vec<u8> {
    const ODD: [&str; 10] =
        ["0", "-0", "1e300", "inf", "-inf", "nan", "0x10", "1e-7", "3.0e3", "abc"];
    if rng.u8(0..3) == 0 {
        return ODD[rng.usize(..ODD.len())].as_bytes().to_vec();
    }
    format!("{}", f64::from(rng.i32(-100_000..100_000)) / 100.0).into_bytes()
}

fn pattern(rng: &mut Rng) -> Vec<u8> {
    const PATTERNS: [&str; 8] =
        ["*", "key:*", "key:?", "key:[1-3]", "key:[^1-3]", "k\\ey:*", "nothing", "*:1*"];
    PATTERNS[rng.usize(..PATTERNS.len())].as_bytes().to_vec()
}

/// A short string for misplaced arguments. Errors quote them, and error lines are limited in
/// length.
fn short(rng: &mut Rng) -> Vec<u8> {
    let mut text = string(rng);
    text.truncate(200);
    text
}

/// A field from a small pool, so that fields repeat. Occasionally it is arbitrary, or too long for
/// a packed hash.
fn field(rng: &mut Rng) -> Vec<u8> {
    match rng.u8(0..30) {
        0 => vec![b'f'; rng.usize(60..70)],
        1 => short(rng),
        _ => format!("field:{}", rng.u8(0..12)).into_bytes(),
    }
}

/// A `BITFIELD` integer type, occasionally invalid.
fn width(rng: &mut Rng) -> Vec<u8> {
    let kind = if rng.bool() { 'i' } else { 'u' };
    format!("{kind}{}", rng.u8(0..66)).into_bytes()
}

fn string(rng: &mut Rng) -> Vec<u8> {
    match rng.u8(0..12) {
        0 => Vec::new(),
        1 => b"a\r\nb\0c".to_vec(),
        2 => vec![b'x'; 50],
        3 => vec![b'y'; rng.usize(60_000..140_000)],
        4 => b"3.0".to_vec(),
        5 => b"0012".to_vec(),
        6 | 7 => double(rng),
        8 | 9 => rng.i64(-1000..1000).to_string().into_bytes(),
        _ => (0..rng.usize(1..30)).map(|_| rng.alphanumeric() as u8).collect(),
    }
}
