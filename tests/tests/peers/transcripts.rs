//! Checks that EagleDB and real Redis servers both reply as the transcripts in `tests/transcripts`
//! say.
//!
//! There is one file per command. Each runs against an in-process shard, with and without in-place
//! updates, and against a real `redis-server`, so that no expected reply is a guess.
//! `EAGLE_BLESS=1` writes the real server's replies into the files for review.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use eagle_resp::OwnedArgs;
use eagle_shard::{
    command::{self, syntax},
    shard::ShardConfig,
    spec::CommandSpec,
};
use eagle_tests::process::{ServerProcess, disk_stalls};
use eagle_tests::raw_client::RawClient;
use eagle_tests::transcript::{
    ClockMode, OracleServer, Transcript, TranscriptTarget, differences, server::ServerTarget,
    shard::ShardTarget,
};
use eagle_tests::{oracles, rounds};

/// All transcripts with their paths.
fn transcripts() -> Vec<(PathBuf, Transcript)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts");
    let list = |directory: &Path| -> Vec<PathBuf> {
        let entries = fs::read_dir(directory).expect("a directory of transcripts");
        entries.map(|entry| entry.expect("an entry").path()).collect()
    };
    let mut files: Vec<_> = list(&root).iter().flat_map(|family| list(family)).collect();
    files.sort();
    let read = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("a readable file");
        let transcript =
            Transcript::parse(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        (path, transcript)
    };
    files.into_iter().map(read).collect()
}

/// The transcripts of shard commands, by command name.
pub(crate) fn shard_transcripts() -> BTreeMap<&'static str, (PathBuf, Transcript)> {
    let mut files: BTreeMap<String, _> =
        transcripts().into_iter().map(|(path, text)| (name(&path), (path, text))).collect();
    let found = command::all_commands().filter_map(|row| Some((row.name, files.remove(row.name)?)));
    found.collect()
}

/// The name of the command that a file is about.
fn name(path: &Path) -> String {
    path.file_stem().expect("a file has a name").to_string_lossy().into_owned()
}

/// Runs a transcript, and describes the replies that differ.
fn mismatches(target: &mut impl TranscriptTarget, path: &Path, expected: &Transcript) -> String {
    let found = differences(expected, &expected.run(target));
    if found.is_empty() { found } else { format!("{}\n{found}\n", path.display()) }
}

fn check_shard(config: ShardConfig) {
    let (mut shard, files) = (ShardTarget::new(config), shard_transcripts());
    let failures: String =
        files.values().map(|(path, expected)| mismatches(&mut shard, path, expected)).collect();
    assert!(failures.is_empty(), "\n{failures}");
}

/// Starts a server for each clock mode, and runs its transcripts. `run` returns their failures.
fn check_servers(
    files: &[(PathBuf, Transcript)],
    start: impl Fn(ClockMode, &[(&str, &str)]) -> ServerProcess,
    run: impl Fn(&mut ServerTarget, &Path, &Transcript) -> String,
) {
    let mut failures = String::new();
    for mode in [ClockMode::Stopped, ClockMode::Frozen, ClockMode::Real] {
        let mut server = ServerTarget::new(mode, |variables| start(mode, variables));
        for (path, expected) in files.iter().filter(|(_, file)| file.clock_mode() == mode) {
            failures += &run(&mut server, path, expected);
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
}

fn node_arguments(mode: ClockMode, shards: &str) -> Vec<&str> {
    let mut arguments = vec!["--shards", shards, "--search-timeout", "0"];
    if mode == ClockMode::Frozen {
        arguments.extend(["--spin-us", "0"]);
    }
    arguments
}

fn check_node(files: &[(PathBuf, Transcript)], pool: &str, shards: &str) {
    let start = |mode, variables: &[(&str, &str)]| {
        let mut arguments = node_arguments(mode, shards);
        arguments.extend(["--pool", pool, "--enable-debug-command", "yes"]);
        ServerProcess::eagledb_with(variables, &arguments)
    };
    check_servers(files, start, mismatches);
}

/// All transcripts but that of WAITAOF, whose replies depend on persistence.
fn transcripts_for_file_pools() -> Vec<(PathBuf, Transcript)> {
    transcripts().into_iter().filter(|(path, _)| name(path) != "waitaof").collect()
}

#[test]
fn a_shard_matches_the_transcripts() {
    // With in-place updates, which a volatile pool allows.
    check_shard(ShardConfig::default());
}

#[test]
fn a_shard_that_only_appends_answers_the_same() {
    // With a replayable log: records are immutable, and deletes write tombstones.
    check_shard(ShardConfig { is_memory_only: false, ..ShardConfig::default() });
}

#[test]
fn a_node_of_one_shard_matches_the_transcripts() {
    // The real binary over a socket, including node-level commands.
    check_node(&transcripts(), "none", "1");
}

#[test]
fn a_node_of_two_shards_answers_the_same() {
    // Keys cross shards.
    check_node(&transcripts(), "none", "2");
}

#[test]
fn a_node_with_pools_in_files_answers_the_same() {
    // Waiting for commits changes no reply.
    check_node(&transcripts_for_file_pools(), "file", "2");
}

#[test]
fn a_node_whose_records_are_cold_answers_the_same() {
    // Each command waits for its records, and no core for the disk. A normal run takes two shards.
    for shards in ["2", "1"].into_iter().take(rounds(1, 2)) {
        let start = |mode, variables: &[(&str, &str)]| {
            ServerProcess::eagledb_with_cold_records(variables, &node_arguments(mode, shards))
        };
        check_servers(&transcripts_for_file_pools(), start, |node, path, expected| {
            let failures = mismatches(node, path, expected);
            let stalls = disk_stalls(&mut RawClient::connect(node.address()));
            assert_eq!(stalls, 0, "a core has waited for the disk in {}", path.display());
            failures
        });
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs Redis"]
fn a_real_redis_answers_the_same() {
    // Debian's redis-server is the oracle, unless a transcript names another.
    check_or_bless(&oracles::redis7(), OracleServer::Redis7);
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs Redis"]
fn redis_8_answers_the_same() {
    // Features newer than Redis 7.0.
    check_or_bless(&oracles::redis8(), OracleServer::Redis8);
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs Valkey"]
fn valkey_answers_the_same() {
    // Features that only Valkey has.
    check_or_bless(&oracles::valkey9(), OracleServer::Valkey);
}

/// The transcripts have the float precision and the conversions of Redis on x86-64.
#[cfg(target_arch = "x86_64")]
fn check_or_bless(binary: &Path, oracle: OracleServer) {
    let mut files = transcripts();
    files.retain(|(_, transcript)| transcript.oracle() == oracle);
    let start = |_, variables: &[(&str, &str)]| ServerProcess::oracle(binary, variables);
    if std::env::var("EAGLE_BLESS").is_err() {
        return check_servers(&files, start, mismatches);
    }
    check_servers(&files, start, |server, path, transcript| {
        fs::write(path, transcript.run(server).to_string()).expect("a writable file");
        String::new()
    });
}

#[test]
fn every_command_has_a_transcript() {
    // Each command has a file, which uses every subcommand and every option of its syntax.
    let files = shard_transcripts();
    for row in command::all_commands() {
        let (path, transcript) =
            files.get(row.name).unwrap_or_else(|| panic!("{} has no transcript", row.name));
        let args: Vec<Vec<String>> =
            transcript.requests().map(|request| upper_case(&request)).collect();
        for wanted in std::iter::once(row).chain(row.subcommands) {
            let names: Vec<String> = wanted.name.split('|').map(str::to_uppercase).collect();
            let used: Vec<_> = args.iter().filter(|args| args.starts_with(&names)).collect();
            assert!(!used.is_empty(), "{} does not use {}", path.display(), wanted.name);
            for token in tokens(wanted) {
                let is_used = used.iter().any(|args| args.iter().any(|word| word == token));
                assert!(is_used, "{} does not use {} with {token}", path.display(), wanted.name);
            }
        }
    }
}

#[test]
fn every_command_of_the_node_has_a_transcript() {
    // Each subcommand appears in some file, except for our own HELP texts and commands that Redis
    // lacks.
    const NOT_IN_REDIS: [&str; 6] = [
        "client|durability",
        "ft.config",
        "ft.config|get",
        "ft.config|set",
        "upgrade",
        "upgrade|finalize",
    ];
    let all: Vec<Vec<String>> = transcripts()
        .iter()
        .flat_map(|(_, text)| {
            text.requests().map(|request| upper_case(&request)).collect::<Vec<_>>()
        })
        .collect();
    let is_node = |row: &&eagle_node::table::CommandRow| {
        !matches!(row.spec.run, eagle_shard::spec::CommandRunner::Shard(_))
    };
    for row in eagle_node::table::all_rows().filter(is_node) {
        let names: Vec<String> = row.spec.name.split('|').map(str::to_uppercase).collect();
        let used = all.iter().any(|args| args.starts_with(&names));
        assert!(
            used || row.spec.name.ends_with("|help") || NOT_IN_REDIS.contains(&row.spec.name),
            "{} is in no transcript",
            row.spec.name
        );
    }
}

fn upper_case(request: &OwnedArgs) -> Vec<String> {
    let args = request.as_args().iter().map(|word| String::from_utf8_lossy(word).to_uppercase());
    args.collect()
}

/// All tokens of a command's syntax.
fn tokens(row: &CommandSpec) -> Vec<&'static str> {
    fn collect(arguments: &[syntax::ArgSyntax], tokens: &mut Vec<&'static str>) {
        for argument in arguments {
            tokens.extend(argument.token);
            collect(&argument.children, tokens);
        }
    }
    let mut all = Vec::new();
    collect(&syntax::parse(row.syntax), &mut all);
    all
}
