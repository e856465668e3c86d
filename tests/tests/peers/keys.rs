//! Compares COMMAND GETKEYS and GETKEYSANDFLAGS with a real server, for random invocations of every
//! command.

use eagle_shard::spec::{Group, KeySpec, Run, Spec};
use eagle_tests::{
    grammar::{Grammar, is_before},
    process::Process,
    seeds,
    wire::Wire,
};

/// The first version that is newer than the oracle.
const NEXT: &str = "8.9";

/// The commands and subcommands with keys that Redis 8.8 has and that clients may send.
fn rows() -> impl Iterator<Item = &'static Spec> {
    eagle_shard::command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, Run::Shard(_)) && !row.keys.is_empty() && is_before(row.since, NEXT)
        })
        // It has no modules.
        .filter(|row| ![Group::Json, Group::Bloom, Group::Search].contains(&row.group))
        .filter(|row| row.name != "cl.throttle")
}

fn is_comparison(word: &[u8]) -> bool {
    word.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"IF"))
}

#[test]
fn keys_of_random_commands_are_those_that_redis_finds() {
    // Covers valid and corrupted commands. If both servers return an error, its text is not
    // compared.
    let Some(redis) = Process::redis8() else { return };
    let node = Process::eagledb(&["--shards", "1"]);
    let (mut ours, mut theirs) = (Wire::connect(node.address()), Wire::connect(redis.address()));
    for seed in seeds(0..5) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let grammar = Grammar::new(rows(), 12, 1_700_000_000_000).before(NEXT);
        for _ in 0..1_000 {
            let (row, words) = grammar.command(&mut rng);
            for subcommand in [&b"GETKEYS"[..], b"GETKEYSANDFLAGS"] {
                let mut request: Vec<&[u8]> = vec![b"COMMAND", subcommand];
                request.extend(words.iter().map(Vec::as_slice));
                let (our, their) = (ours.raw(&request), theirs.raw(&request));
                let shown = words
                    .iter()
                    .map(|word| word.escape_ascii().to_string())
                    .collect::<Vec<_>>()
                    .join(" ");
                let both_refuse = our.starts_with(b"-") && their.starts_with(b"-");
                // Redis finds no keys in a PFMERGE without sources, although it has a destination.
                let is_alone = row.name == "pfmerge" && words.len() == 2;
                // Redis parses a count up to its first letter, so it finds keys in commands that it
                // rejects.
                let is_odd = our.starts_with(b"-")
                    && row.keys.iter().any(|keys| keys.last == KeySpec::COUNTED);
                let is_odd = is_odd
                    && theirs
                        .raw(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())
                        .starts_with(b"-");
                // A comparison lets a user guess the value, so here it needs the right to read.
                let is_stricter = ["set", "delex"].contains(&row.name)
                    && our.windows(7).any(|flag| flag == b"+access")
                    && words[2..].iter().any(|word| row.name == "delex" || is_comparison(word));
                assert!(
                    our == their || both_refuse || is_alone || is_odd || is_stricter,
                    "EAGLE_SEED={seed}: {} of {}: {shown}\n  ours   {}\n  theirs {}",
                    String::from_utf8_lossy(subcommand),
                    row.name,
                    our.escape_ascii(),
                    their.escape_ascii()
                );
            }
        }
    }
}
