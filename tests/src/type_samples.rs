//! Turns the samples of a registered type into command lines.

use eagle_shard::spec::{CommandSpec, TypeSamples};
use fastrand::Rng;

use crate::grammar::CommandGenerator;

/// The changes of a value with `len` elements. Each round has other numbers.
#[must_use]
pub fn changes(samples: &TypeSamples, len: usize, round: usize) -> Vec<String> {
    expand(samples.changes.iter().map(|(lines, _)| *lines), len, round)
}

/// The same for its reads.
#[must_use]
pub fn reads(samples: &TypeSamples, len: usize, round: usize) -> Vec<String> {
    expand(samples.reads.iter().copied(), len, round)
}

/// A command of a generator with one key. Its first key becomes `key`, and any others `source`.
pub fn random_command(
    generator: &CommandGenerator,
    rng: &mut Rng,
    [key, source]: &[String; 2],
) -> Vec<Vec<u8>> {
    let (_, mut args) = generator.command(rng);
    for (nth, arg) in args.iter_mut().filter(|arg| arg.ends_with(b":0")).enumerate() {
        *arg = if nth == 0 { key } else { source }.clone().into_bytes();
    }
    args
}

/// Whether a command may store the current time, which differs between two servers.
#[must_use]
pub fn uses_clock(spec: &CommandSpec, args: &[impl AsRef<[u8]>]) -> bool {
    let has = |word: &[u8]| args.iter().any(|arg| arg.as_ref().eq_ignore_ascii_case(word));
    spec.syntax.contains("timestamp") && has(b"*")
        || spec.syntax.contains("[TIMESTAMP") && !has(b"TIMESTAMP")
}

fn expand(cases: impl Iterator<Item = &'static str>, len: usize, round: usize) -> Vec<String> {
    let element = Rng::with_seed(round as u64).usize(..len);
    let [round, element] =
        [round, element].map(|nth| (TypeSamples::FIRST_ELEMENT + nth).to_string());
    let lines = cases.flat_map(|case| case.split("; "));
    lines.map(|line| line.replace('#', &round).replace('%', &element)).collect()
}
