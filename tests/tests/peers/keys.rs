//! Compares COMMAND GETKEYS and GETKEYSANDFLAGS with a real server, for random invocations of every
//! command.

use eagle_shard::spec::{CommandRunner, CommandSpec, KeySpec};
use eagle_tests::{
    grammar::{CommandGenerator, is_older},
    process::ServerProcess,
    raw_client::RawClient,
    seeds,
};

/// The first version that is newer than the oracle.
const NEXT_VERSION: &str = "8.9";

/// The commands and subcommands with keys that Redis 8.8 has and that clients may send.
fn keyed_specs() -> impl Iterator<Item = &'static CommandSpec> {
    eagle_shard::command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, CommandRunner::Shard(_))
                && !row.keys.is_empty()
                && is_older(row.since, NEXT_VERSION)
        })
        // It has no modules.
        .filter(|row| !row.group.is_module())
        .filter(|row| row.name != "cl.throttle")
}

fn is_comparison(word: &[u8]) -> bool {
    word.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"IF"))
}

#[test]
#[ignore = "needs Redis"]
fn keys_of_random_commands_are_those_that_redis_finds() {
    // Covers valid and corrupted commands. If both servers return an error, its text is not
    // compared.
    let redis = ServerProcess::redis8();
    let node = ServerProcess::eagledb(&["--shards", "1"]);
    let (mut ours, mut theirs) =
        (RawClient::connect(node.address()), RawClient::connect(redis.address()));
    for seed in seeds(0..5) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let grammar = CommandGenerator::new(keyed_specs(), 12, 1_700_000_000_000)
            .before_version(NEXT_VERSION);
        for _ in 0..1_000 {
            let (row, args) = grammar.command(&mut rng);
            for subcommand in [&b"GETKEYS"[..], b"GETKEYSANDFLAGS"] {
                let mut request: Vec<&[u8]> = vec![b"COMMAND", subcommand];
                request.extend(args.iter().map(Vec::as_slice));
                let (our, their) = (ours.call_raw(&request), theirs.call_raw(&request));
                let shown = args
                    .iter()
                    .map(|word| word.escape_ascii().to_string())
                    .collect::<Vec<_>>()
                    .join(" ");
                let both_refuse = our.starts_with(b"-") && their.starts_with(b"-");
                // Redis finds no keys in a PFMERGE without sources, although it has a destination.
                let is_alone = row.name == "pfmerge" && args.len() == 2;
                // Redis parses a count up to its first letter, so it finds keys in commands that it
                // rejects.
                let is_odd = our.starts_with(b"-")
                    && row.keys.iter().any(|keys| keys.last == KeySpec::AFTER_NUMKEYS);
                let is_odd = is_odd
                    && theirs
                        .call_raw(&args.iter().map(Vec::as_slice).collect::<Vec<_>>())
                        .starts_with(b"-");
                // A comparison lets a user guess the value, so here it needs the right to read.
                let is_stricter = ["set", "delex"].contains(&row.name)
                    && our.windows(7).any(|flag| flag == b"+access")
                    && args[2..].iter().any(|word| row.name == "delex" || is_comparison(word));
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
