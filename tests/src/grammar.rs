//! Generates random commands from the syntax in the command table. Arguments come from small pools,
//! so that they collide, and are occasionally invalid.

use eagle_shard::{
    command::syntax::{self, ArgKind, ArgSyntax},
    spec::{CommandGroup, CommandSpec, DataType},
};
use fastrand::Rng;

use crate::documents;

/// Generates random commands.
#[derive(Debug)]
pub struct CommandGenerator {
    specs: Vec<(&'static CommandSpec, Vec<ArgSyntax>)>,
    keys: Vec<Vec<u8>>,
    /// The current time in Unix milliseconds, for absolute expiry times.
    pub now_ms: u64,
    may_block: bool,
}

/// Whether `version` is older than `other`. A string comparison would put 8.10 before 8.2.
#[must_use]
pub fn is_older(version: &str, other: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> {
        version.split('.').map(|number| number.parse().expect("a version")).collect()
    };
    numbers(version) < numbers(other)
}

impl CommandGenerator {
    /// Creates a generator for these commands over `keys` keys.
    #[must_use]
    pub fn new(
        specs: impl Iterator<Item = &'static CommandSpec>,
        keys: usize,
        now_ms: u64,
    ) -> Self {
        Self {
            specs: specs.map(|spec| (spec, arguments(spec, false))).collect(),
            keys: (0..keys).map(|key| format!("key:{key}").into_bytes()).collect(),
            now_ms,
            may_block: false,
        }
    }

    /// Also generates commands that block, with or without a timeout.
    #[must_use]
    pub fn with_blocking(mut self) -> Self {
        self.may_block = true;
        self.specs.iter_mut().for_each(|(spec, found)| *found = arguments(spec, true));
        self
    }

    /// Omits arguments that were added in `version` or later.
    #[must_use]
    pub fn before_version(mut self, version: &str) -> Self {
        fn remove_newer(arguments: &mut Vec<ArgSyntax>, version: &str) {
            arguments
                .retain(|argument| argument.since.is_none_or(|since| is_older(since, version)));
            arguments.iter_mut().for_each(|argument| remove_newer(&mut argument.children, version));
        }
        for (spec, arguments) in &mut self.specs {
            remove_newer(arguments, version);
            // Some are mentioned only in the command's history.
            let later: Vec<&str> = spec
                .history
                .iter()
                .filter(|(since, _)| !is_older(since, version))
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
    pub fn command(&self, rng: &mut Rng) -> (&'static CommandSpec, Vec<Vec<u8>>) {
        let (spec, arguments) = &self.specs[rng.usize(..self.specs.len())];
        let mut args: Vec<Vec<u8>> =
            spec.name.split('|').map(|word| random_case(rng, word)).collect();
        let data_type = DataType::of_group(spec.group);
        let samples = data_type.map_or(&[][..], |data_type| data_type.samples.arguments);
        for argument in arguments {
            self.push_sampled(rng, argument, samples, &mut args);
        }
        // These groups mostly get their own keys: few strings are valid HyperLogLogs, and the
        // scores of other sorted sets are not geo points.
        let prefix = match spec.group {
            CommandGroup::HyperLogLog => Some("hll"),
            CommandGroup::Geo => Some("geo"),
            _ => data_type.map(|data_type| data_type.acl_category),
        };
        if let Some(prefix) = prefix {
            for word in args.iter_mut() {
                if word.starts_with(b"key:") && rng.u8(0..20) > 0 {
                    word.splice(..3, prefix.bytes());
                }
            }
        }
        if spec.group == CommandGroup::Stream {
            adapt_to_stream(rng, spec, &mut args);
        }
        // A misplaced number must not become a timeout, or an expiry that falls within the test,
        // because the two servers read their clocks at different times.
        let expires = spec.syntax.contains("seconds") || spec.syntax.contains("timeout");
        maybe_corrupt(rng, &mut args, !expires);
        (spec, args)
    }

    /// Appends a random value for one argument.
    pub fn push_argument(&self, rng: &mut Rng, argument: &ArgSyntax, args: &mut Vec<Vec<u8>>) {
        self.push_sampled(rng, argument, &[], args);
    }

    /// The same, but mostly from the values that `samples` has for an argument's name.
    fn push_sampled(
        &self,
        rng: &mut Rng,
        argument: &ArgSyntax,
        samples: &[(&str, &[&str])],
        args: &mut Vec<Vec<u8>>,
    ) {
        if argument.optional && rng.u8(0..3) > 0 {
            return;
        }
        let times = if argument.multiple { rng.usize(1..=4) } else { 1 };
        for _ in 0..times {
            if let Some(token) = argument.token {
                args.push(random_case(rng, token));
            }
            let values = samples.iter().find(|(name, _)| *name == argument.name);
            match argument.kind {
                ArgKind::PureToken => {}
                _ if values.is_some() && rng.u8(0..12) > 0 => {
                    let value = values.and_then(|(_, values)| rng.choice(*values));
                    args.extend(value.map(|value| value.as_bytes().to_vec()));
                }
                ArgKind::OneOf => {
                    let choice = rng.usize(..argument.children.len());
                    self.push_sampled(rng, &argument.children[choice], samples, args);
                }
                ArgKind::Block if argument.name == "streams" => {
                    // As many IDs as keys.
                    let count = rng.usize(1..4);
                    for part in &argument.children {
                        (0..count).for_each(|_| {
                            self.push_argument(
                                rng,
                                &ArgSyntax { multiple: false, ..part.clone() },
                                args,
                            );
                        });
                    }
                }
                ArgKind::Block => {
                    argument
                        .children
                        .iter()
                        .for_each(|part| self.push_sampled(rng, part, samples, args));
                }
                ArgKind::Key => args.push(self.keys[rng.usize(..self.keys.len())].clone()),
                ArgKind::Integer => args.push(integer(rng, argument.name)),
                ArgKind::Double if argument.name == "timeout" => {
                    args.push(timeout(rng, self.may_block));
                }
                ArgKind::Double if rng.u8(0..12) > 0 && is_geo_argument(argument.name) => {
                    args.push(geo_number(rng, argument.name));
                }
                ArgKind::Double => args.push(double(rng)),
                ArgKind::UnixTime => args.push(self.time(rng, argument.name)),
                ArgKind::Pattern => args.push(pattern(rng)),
                ArgKind::String if argument.name == "field" => args.push(field(rng)),
                ArgKind::String if argument.name == "encoding" => args.push(bitfield_type(rng)),
                ArgKind::String if argument.name.starts_with("member") => args.push(member(rng)),
                ArgKind::String if argument.name == "id" => args.push(id(rng)),
                ArgKind::String if argument.name == "json" => args.push(documents::value(rng)),
                ArgKind::String if argument.name == "json path" => args.push(documents::path(rng)),
                ArgKind::String if argument.name == "blank" => args.push(whitespace(rng)),
                ArgKind::String if matches!(argument.name, "group" | "consumer") => {
                    args.push(vec![rng.u8(b'a'..=b'c')]);
                }
                ArgKind::String => args.push(string(rng)),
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
pub fn arguments(spec: &CommandSpec, may_block: bool) -> Vec<ArgSyntax> {
    fn name_ids(arguments: &mut [ArgSyntax]) {
        for argument in arguments {
            if ["start", "end", "threshold", "last-id", "lastid", "max-deleted-id"]
                .contains(&argument.name)
            {
                argument.name = "id";
            }
            name_ids(&mut argument.children);
        }
    }
    fn name_json(arguments: &mut [ArgSyntax]) {
        for argument in arguments {
            argument.name = match argument.name {
                "value" => "json",
                "path" => "json path",
                "indent" | "newline" | "space" => "blank",
                name => name,
            };
            name_json(&mut argument.children);
        }
    }
    let mut arguments = syntax::parse(spec.syntax);
    if spec.group == CommandGroup::Json {
        name_json(&mut arguments);
    }
    if spec.group == CommandGroup::Stream {
        arguments.retain(|argument| may_block || argument.token != Some("BLOCK"));
        name_ids(&mut arguments);
    }
    arguments
}

/// Adapts a stream command: it mostly gets stream keys, and new entries get IDs that are usually
/// valid and never depend on the clock.
fn adapt_to_stream(rng: &mut Rng, spec: &CommandSpec, args: &mut [Vec<u8>]) {
    for word in args.iter_mut() {
        if word.starts_with(b"key:") && rng.u8(0..20) > 0 {
            *word = [b"stream:", &word[word.len() - 1..]].concat();
        } else if word == b"*" {
            *word = if spec.name == "xadd" { b"100-*".to_vec() } else { id(rng) };
        }
    }
}

/// A stream entry ID, or a special ID.
fn id(rng: &mut Rng) -> Vec<u8> {
    const SPECIAL: [&str; 7] = ["-", "$", ">", "(5", "0", "abc", "18446744073709551615"];
    match rng.u8(0..10) {
        0 => SPECIAL[rng.usize(..SPECIAL.len())].as_bytes().to_vec(),
        1 => rng.u8(0..101).to_string().into_bytes(),
        2..5 => format!("{}-{}", rng.u8(0..100), rng.u8(0..3)).into_bytes(),
        _ => format!("100-{}", rng.u8(0..60)).into_bytes(),
    }
}

/// Whitespace for JSON formatting options.
fn whitespace(rng: &mut Rng) -> Vec<u8> {
    [&b""[..], b" ", b"\n", b"\t\t"][rng.usize(..4)].to_vec()
}

/// A blocking timeout: minimal unless `may_block` is set, and sometimes invalid.
fn timeout(rng: &mut Rng, may_block: bool) -> Vec<u8> {
    const INVALID: [&str; 4] = ["-1", "abc", "nan", ""];
    const LONG: [&str; 4] = ["0", "0", "0.05", "0.5"];
    match rng.u8(0..10) {
        0 => INVALID[rng.usize(..INVALID.len())].into(),
        _ if may_block => LONG[rng.usize(..LONG.len())].into(),
        _ => "0.001".into(),
    }
}

/// Corrupts one command in twelve, with too few or too many arguments or, if `may_move` is set,
/// misplaced ones.
fn maybe_corrupt(rng: &mut Rng, args: &mut Vec<Vec<u8>>, may_move: bool) {
    if rng.u8(0..12) > 0 {
        return;
    }
    match rng.u8(0..if may_move { 5 } else { 2 }) {
        0 if args.len() > 1 => {
            args.pop();
        }
        2 => args.push(short_string(rng)),
        3 if args.len() > 1 => {
            let index = rng.usize(1..args.len());
            args[index] = short_string(rng);
        }
        4 if args.len() > 2 => {
            let (a, b) = (rng.usize(1..args.len()), rng.usize(1..args.len()));
            args.swap(a, b);
        }
        _ => args.push(b"extra".to_vec()),
    }
}

fn random_case(rng: &mut Rng, word: &str) -> Vec<u8> {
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
        const INVALID: [&str; 6] =
            ["0", "-1", "9223372036854775807", "-9223372036854775808", "1.5", "abc"];
        if rng.u8(0..4) == 0 {
            return INVALID[rng.usize(..INVALID.len())].as_bytes().to_vec();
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
        0 => short_string(rng),
        1 => vec![b'm'; rng.usize(60..70)],
        2..6 => vec![rng.u8(b'a'..=b'e')],
        _ => rng.i32(-3..12).to_string().into_bytes(),
    }
}

fn is_geo_argument(name: &str) -> bool {
    ["longitude", "latitude", "radius", "width", "height"].contains(&name)
}

/// Any longitude or latitude, or a distance from one step to half the globe.
fn geo_number(rng: &mut Rng, name: &str) -> Vec<u8> {
    let number = match name {
        "longitude" => rng.f64() * 360.0 - 180.0,
        "latitude" => rng.f64() * 170.0 - 85.0,
        _ => 10_f64.powf(rng.f64() * 7.5),
    };
    format!("{number:.4}").into_bytes()
}

fn double(rng: &mut Rng) -> Vec<u8> {
    const SPECIAL: [&str; 10] =
        ["0", "-0", "1e300", "inf", "-inf", "nan", "0x10", "1e-7", "3.0e3", "abc"];
    if rng.u8(0..3) == 0 {
        return SPECIAL[rng.usize(..SPECIAL.len())].as_bytes().to_vec();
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
fn short_string(rng: &mut Rng) -> Vec<u8> {
    let mut text = string(rng);
    text.truncate(200);
    text
}

/// A field from a small pool, so that fields repeat. Occasionally it is arbitrary, or too long for
/// a packed hash.
fn field(rng: &mut Rng) -> Vec<u8> {
    match rng.u8(0..30) {
        0 => vec![b'f'; rng.usize(60..70)],
        1 => short_string(rng),
        _ => format!("field:{}", rng.u8(0..12)).into_bytes(),
    }
}

/// A `BITFIELD` integer type, occasionally invalid.
fn bitfield_type(rng: &mut Rng) -> Vec<u8> {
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
