//! Parses the table of workloads, and encodes its requests. `table.txt` describes its own format.

use std::{borrow::Cow, io::Write, ops::Range, sync::LazyLock};

use anyhow::{Context, Result, bail};
use eagle_resp::encode_into;
use fastrand::Rng;

pub(crate) const TEXT: &str = include_str!("table.txt");

/// The numbers of keys with small, medium and large values. They are primes, so that a request's
/// number modulo the keys and modulo the size reaches each element of each key.
const KEY_COUNTS: [usize; 3] = [97, 97, 3];
/// The argument `$last`, as it is encoded.
const LAST_VALUE: &[u8] = b"$5\r\n$last\r\n";
const VALUE_BYTES_MAX: usize = 1_000_000;

/// Each value is a prefix of these letters.
static LETTERS: LazyLock<String> = LazyLock::new(|| {
    let mut rng = Rng::with_seed(1);
    (0..VALUE_BYTES_MAX).map(|_| rng.lowercase()).collect()
});

/// `commands.txt` in the format of `table.txt`.
pub(crate) static COMMANDS_TEXT: LazyLock<String> = LazyLock::new(|| {
    let mut text = String::new();
    for block in include_str!("commands.txt").split("\ndata ").skip(1) {
        let (head, rest) = block.split_once("\nsizes ").expect("a data set has sizes");
        let (sizes, requests) = rest.split_once("\neach ").expect("a data set has requests");
        let requests = Vec::from_iter(requests.split_whitespace()).join(" ");
        let row = |request| format!("\nrow {request} | 1 | 64 | auto | {request}");
        let block = format!("\ndata {head}{}", String::from_iter(requests.split(" | ").map(row)));
        for (size, keys) in sizes.split(' ').zip(KEY_COUNTS) {
            let total = keys * size.parse::<usize>().expect("a size");
            let block = block.replace('#', &keys.to_string()).replace('&', &total.to_string());
            text += &Vec::from_iter(block.split("%%").map(|it| it.replace('%', size))).join("%");
        }
    }
    text
});

/// Data for new servers, and the workloads that run on it in order.
pub(crate) struct DataSet {
    pub(crate) family: &'static str,
    pub(crate) has_peers: bool,
    /// The requests that write the data, each with how often it is sent.
    pub(crate) loads: Vec<(usize, RequestTemplate)>,
    pub(crate) workloads: Vec<Workload>,
}

impl DataSet {
    /// A name that no other row of this data set has.
    pub(crate) fn row_name(&self, workload: &Workload) -> String {
        let Workload { name, connections, pipeline, requests, .. } = workload;
        match requests {
            Some(_) => format!("{}: {name}, {connections} x {pipeline}", self.family),
            None => format!("{}: {name}", self.family),
        }
    }
}

/// A row of the table.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) connections: usize,
    pub(crate) pipeline: usize,
    /// Requests of one round. `None` for as many as take some milliseconds.
    pub(crate) requests: Option<usize>,
    pub(crate) templates: Vec<RequestTemplate>,
}

/// The commands that count as one request.
pub(crate) struct RequestTemplate(Vec<Vec<ArgumentGroup>>);

/// Consecutive arguments that are repeated together.
struct ArgumentGroup {
    repetitions: usize,
    arguments: Vec<Vec<ArgumentPart>>,
}

enum ArgumentPart {
    Text(&'static str),
    /// The request's number, modulo this.
    Request(usize),
    Repetition,
    /// A random number below this.
    Random(usize),
    /// This many random floats.
    Vector(usize),
}

/// Pipelined commands that one connection sends at once.
#[derive(Default)]
pub(crate) struct CommandBatch {
    bytes: Vec<u8>,
    pub(crate) commands: usize,
    has_last_value: bool,
}

impl CommandBatch {
    /// The encoded commands, with this value in place of `$last`.
    pub(crate) fn bytes_with(&self, value: &[u8]) -> Cow<'_, [u8]> {
        if !self.has_last_value {
            return Cow::Borrowed(&self.bytes);
        }
        let at = memchr::memmem::find(&self.bytes, LAST_VALUE).expect("it was encoded");
        let (head, rest) = (format!("${}\r\n", value.len()), &self.bytes[at + LAST_VALUE.len()..]);
        Cow::Owned([&self.bytes[..at], head.as_bytes(), value, b"\r\n", rest].concat())
    }
}

pub(crate) fn parse(text: &'static str) -> Result<Vec<DataSet>> {
    let blocks = text.split("\ndata ").skip(1);
    blocks.map(|block| parse_data_set(block).with_context(|| format!("in {block}"))).collect()
}

fn parse_data_set(block: &'static str) -> Result<DataSet> {
    let mut rows = block.split("\nrow ");
    let mut loads = rows.next().unwrap_or_default().split("\nload ");
    let header = loads.next().unwrap_or_default();
    let family = header.trim_end_matches("\nwithout peers");
    let parse_load = |line: &'static str| {
        let (count, request) = line.split_once(' ').context("a load has a count and a request")?;
        Ok((count.parse()?, RequestTemplate::parse(request)?))
    };
    Ok(DataSet {
        family,
        has_peers: family == header,
        loads: loads.map(parse_load).collect::<Result<_>>()?,
        workloads: rows.map(parse_row).collect::<Result<_>>()?,
    })
}

fn parse_row(line: &'static str) -> Result<Workload> {
    let cells: Vec<&str> = line.split(" | ").map(str::trim).collect();
    let [name, connections, pipeline, requests, _, ..] = cells[..] else {
        bail!("too few cells: {line}")
    };
    Ok(Workload {
        name,
        connections: connections.parse()?,
        pipeline: pipeline.parse()?,
        requests: (requests != "auto").then(|| requests.parse()).transpose()?,
        templates: cells[4..].iter().copied().map(RequestTemplate::parse).collect::<Result<_>>()?,
    })
}

impl RequestTemplate {
    fn parse(text: &'static str) -> Result<Self> {
        text.split(';').map(parse_command).collect::<Result<_>>().map(Self)
    }

    /// Whether it uses a command, or a subcommand such as `xinfo|groups`.
    pub(crate) fn has_command(&self, name: &str) -> bool {
        self.0.iter().any(|command| {
            let mut arguments = command[0].arguments.iter().map(Vec::as_slice);
            name.split('|').all(|word| match arguments.next() {
                Some([ArgumentPart::Text(text)]) => text.eq_ignore_ascii_case(word),
                _ => false,
            })
        })
    }

    /// Encodes the requests with these numbers as one batch. Only a command with `$last` begins
    /// another, because it must wait for a reply.
    pub(crate) fn encode(&self, numbers: Range<usize>, rng: &mut Rng) -> Vec<CommandBatch> {
        let mut batches = vec![CommandBatch::default()];
        for number in numbers {
            for command in &self.0 {
                let mut arguments = Vec::new();
                for group in command {
                    for repetition in 0..group.repetitions {
                        let expand = |parts: &Vec<_>| expand(parts, number, repetition, rng);
                        arguments.extend(group.arguments.iter().map(expand));
                    }
                }
                if arguments.iter().any(|argument| argument == b"$last") {
                    batches.push(CommandBatch { has_last_value: true, ..CommandBatch::default() });
                }
                let batch = batches.last_mut().expect("there is a batch");
                encode_into(&mut batch.bytes, arguments.iter().map(Vec::as_slice));
                batch.commands += 1;
            }
        }
        batches
    }
}

fn expand(parts: &[ArgumentPart], number: usize, repetition: usize, rng: &mut Rng) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        // Writing to a Vec cannot fail.
        let _ = match *part {
            ArgumentPart::Text(text) => bytes.write_all(text.as_bytes()),
            ArgumentPart::Request(modulus) => write!(bytes, "{}", number % modulus),
            ArgumentPart::Repetition => write!(bytes, "{repetition}"),
            ArgumentPart::Random(end) => write!(bytes, "{}", rng.usize(..end)),
            ArgumentPart::Vector(len) => {
                (0..len).try_for_each(|_| bytes.write_all(&rng.f32().to_le_bytes()))
            }
        };
    }
    bytes
}

/// Splits a text at pairs of delimiters, and tells of each piece whether it is between a pair.
fn split_enclosed(text: &str, delimiters: [char; 2]) -> impl Iterator<Item = (&str, bool)> {
    text.split(delimiters).zip([false, true].into_iter().cycle())
}

fn parse_command(text: &'static str) -> Result<Vec<ArgumentGroup>> {
    let mut groups = Vec::new();
    for (piece, is_quoted) in split_enclosed(text, ['`'; 2]) {
        if is_quoted {
            let arguments = vec![parse_argument(piece)?];
            groups.push(ArgumentGroup { repetitions: 1, arguments });
            continue;
        }
        for (group, is_repeated) in split_enclosed(piece, ['[', ']']) {
            let mut words = group.split_whitespace();
            let repetitions = if is_repeated { words.next().unwrap_or("").parse()? } else { 1 };
            let arguments = words.map(parse_argument).collect::<Result<_>>()?;
            groups.push(ArgumentGroup { repetitions, arguments });
        }
    }
    Ok(groups)
}

/// Braces around anything but a word are text, as in JSON and in queries.
fn parse_argument(mut text: &'static str) -> Result<Vec<ArgumentPart>> {
    let find_placeholder = |text: &'static str| {
        text.match_indices('{').find_map(|(at, _)| {
            let (word, rest) = text[at + 1..].split_once('}')?;
            word.chars().all(char::is_alphanumeric).then_some((&text[..at], word, rest))
        })
    };
    let mut parts = Vec::new();
    while let Some((before, word, rest)) = find_placeholder(text) {
        let part = match word.split_at_checked(1) {
            Some(("i", "")) => ArgumentPart::Request(usize::MAX),
            Some(("i", modulus)) => ArgumentPart::Request(modulus.parse()?),
            Some(("j", "")) => ArgumentPart::Repetition,
            Some(("r", end)) => ArgumentPart::Random(end.parse()?),
            Some(("f", len)) => ArgumentPart::Vector(len.parse()?),
            Some(("v", len)) => {
                ArgumentPart::Text(LETTERS.get(..len.parse()?).context("a value is too long")?)
            }
            _ => bail!("unknown placeholder in {text}"),
        };
        parts.extend([ArgumentPart::Text(before), part]);
        text = rest;
    }
    parts.push(ArgumentPart::Text(text));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_expands_to_its_commands() {
        // Brackets mean nothing within quotes. A command with `$last` begins a new batch.
        let text = "EVAL `a[1] {t{i}}` k{i5}:{r1}; DEL [2 {i} x{j}] $last";
        let template = RequestTemplate::parse(text).unwrap();
        let batches = template.encode(7..8, &mut Rng::with_seed(1));
        let eval = eagle_resp::encode(&[b"EVAL", b"a[1] {t7}", b"k2:0"]);
        let del = eagle_resp::encode(&[b"DEL", b"7", b"x0", b"7", b"x1", b"y"]);
        assert_eq!(Vec::from_iter(batches.iter().map(|it| it.bytes_with(b"y"))), [eval, del]);
        assert!(template.has_command("del") && !template.has_command("eval|help"));
        assert!(RequestTemplate::parse("GET {x}").is_err());
    }

    #[test]
    fn the_data_sets_of_a_family_are_adjacent() {
        // The report groups consecutive rows.
        let mut families: Vec<_> = [TEXT, &COMMANDS_TEXT]
            .iter()
            .flat_map(|text| parse(text).unwrap())
            .map(|data| data.family)
            .collect();
        families.dedup();
        assert!(families.len() > 1);
        assert!((1..families.len()).all(|at| !families[..at].contains(&families[at])));
    }
}
