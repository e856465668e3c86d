//! Parses the table of workloads, and encodes its requests. `table.txt` describes its own format.

use std::sync::LazyLock;

use anyhow::{Context, Result, bail};
use eagle_resp::encode_into;
use fastrand::Rng;

pub(super) const TEXT: &str = include_str!("table.txt");

/// The numbers of elements of a small and a medium value.
const VALUE_LENGTHS: [&str; 2] = ["8", "400"];

/// `commands.txt` in the format of `table.txt`.
pub(super) static COMMANDS_TEXT: LazyLock<String> = LazyLock::new(|| {
    let mut text = String::new();
    for block in include_str!("commands.txt").split("\ndata ").skip(1) {
        let (head, requests) = block.split_once("\neach ").expect("a data set has requests");
        let row = |request: &str| format!("\nrow {0} | 1 | 64 | 1024 | {0}", request.trim());
        let block = format!("\ndata {head}{}", String::from_iter(requests.split('|').map(row)));
        text.extend(VALUE_LENGTHS.map(|len| block.replace('%', len)));
    }
    text
});

/// Data for new servers, and the workloads that run on it in order.
pub(super) struct DataSet {
    pub(super) family: &'static str,
    pub(super) has_peers: bool,
    /// The requests that write the data, each with how often it is sent.
    pub(super) loads: Vec<(usize, RequestTemplate)>,
    pub(super) workloads: Vec<Workload>,
}

/// A row of the table.
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) connections: usize,
    pub(super) pipeline: usize,
    /// Requests of one round.
    pub(super) requests: usize,
    pub(super) templates: Vec<RequestTemplate>,
}

/// The commands that count as one request.
pub(super) struct RequestTemplate(Vec<Vec<ArgumentGroup>>);

/// Consecutive arguments that are repeated together.
struct ArgumentGroup {
    repetitions: usize,
    arguments: Vec<Vec<ArgumentPart>>,
}

enum ArgumentPart {
    Text(String),
    /// The request's number, modulo this.
    Request(usize),
    Repetition,
    /// A random number below this.
    Random(usize),
}

pub(super) fn parse(text: &'static str) -> Result<Vec<DataSet>> {
    let blocks = text.split("\ndata ").skip(1);
    blocks.map(|block| parse_data_set(block).with_context(|| format!("in {block}"))).collect()
}

fn parse_data_set(block: &'static str) -> Result<DataSet> {
    let mut rows = block.split("\nrow ");
    let mut loads = rows.next().unwrap_or_default().split("\nload ");
    let header = loads.next().unwrap_or_default();
    let family = header.trim_end_matches("\nwithout peers");
    let parse_load = |line: &str| {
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
    let cells: Vec<&str> = line.split('|').map(str::trim).collect();
    let [name, connections, pipeline, requests, _, ..] = cells[..] else {
        bail!("too few cells: {line}")
    };
    Ok(Workload {
        name,
        connections: connections.parse()?,
        pipeline: pipeline.parse()?,
        requests: requests.parse()?,
        templates: cells[4..].iter().copied().map(RequestTemplate::parse).collect::<Result<_>>()?,
    })
}

impl RequestTemplate {
    fn parse(text: &str) -> Result<Self> {
        text.split(';').map(parse_command).collect::<Result<_>>().map(Self)
    }

    /// Appends the request with this number. Returns how many commands it has.
    pub(super) fn encode(&self, number: usize, rng: &mut Rng, out: &mut Vec<u8>) -> usize {
        for command in &self.0 {
            let mut arguments: Vec<String> = Vec::new();
            for group in command {
                for repetition in 0..group.repetitions {
                    let mut text = |part: &ArgumentPart| match part {
                        ArgumentPart::Text(text) => text.clone(),
                        ArgumentPart::Request(modulus) => (number % modulus).to_string(),
                        ArgumentPart::Repetition => repetition.to_string(),
                        ArgumentPart::Random(end) => rng.usize(..*end).to_string(),
                    };
                    for parts in &group.arguments {
                        arguments.push(parts.iter().map(&mut text).collect());
                    }
                }
            }
            encode_into(out, arguments.iter().map(String::as_bytes));
        }
        self.0.len()
    }
}

/// Splits a text at pairs of delimiters, and tells of each piece whether it is between a pair.
fn split_enclosed(text: &str, delimiters: [char; 2]) -> impl Iterator<Item = (&str, bool)> {
    text.split(delimiters).zip([false, true].into_iter().cycle())
}

fn parse_command(text: &str) -> Result<Vec<ArgumentGroup>> {
    let mut groups = Vec::new();
    for (piece, is_quoted) in split_enclosed(text, ['`'; 2]) {
        if is_quoted {
            let arguments = vec![vec![ArgumentPart::Text(piece.to_owned())]];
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

fn parse_argument(word: &str) -> Result<Vec<ArgumentPart>> {
    let parse_part = |(piece, is_placeholder): (&str, bool)| {
        Ok(match piece.split_at_checked(1) {
            _ if !is_placeholder => ArgumentPart::Text(piece.to_owned()),
            Some(("i", "")) => ArgumentPart::Request(usize::MAX),
            Some(("i", modulus)) => ArgumentPart::Request(modulus.parse()?),
            Some(("j", "")) => ArgumentPart::Repetition,
            Some(("r", end)) => ArgumentPart::Random(end.parse()?),
            Some(("v", len)) => {
                let mut rng = Rng::with_seed(1);
                ArgumentPart::Text((0..len.parse::<usize>()?).map(|_| rng.lowercase()).collect())
            }
            _ => bail!("unknown placeholder in {word}"),
        })
    };
    split_enclosed(word, ['{', '}']).map(parse_part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_expands_to_its_commands() {
        // Brackets and braces mean nothing within quotes.
        let template = RequestTemplate::parse("EVAL `a[1] {i}` k{i5}:{r1}; DEL [2 {i} x{j}] y");
        let mut bytes = Vec::new();
        assert_eq!(template.unwrap().encode(7, &mut Rng::with_seed(1), &mut bytes), 2);
        let eval = eagle_resp::encode(&[b"EVAL", b"a[1] {i}", b"k2:0"]);
        let del = eagle_resp::encode(&[b"DEL", b"7", b"x0", b"7", b"x1", b"y"]);
        assert_eq!(bytes, [eval, del].concat());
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
