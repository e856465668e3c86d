//! Replays the corpora of the fuzz targets, so that every build is checked against the saved
//! inputs.

use std::{collections::BTreeSet, fs, path::Path};

use eagle_node::table;
use eagle_tests::{fuzz, grammar::CommandGenerator, raw_client::encode};

/// Runs `target` on each file of its corpus, at least `count_min` of them.
fn replay(name: &str, count_min: usize, target: fn(&[u8])) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name);
    let entries =
        fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut count = 0;
    for entry in entries {
        let path = entry.expect("a directory entry").path();
        let data = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        println!("{}", path.display());
        target(&data);
        count += 1;
    }
    assert!(count >= count_min, "only {count} inputs in {}", directory.display());
}

/// The seed corpus of the `command` target: one input of random commands per command.
/// `EAGLE_BLESS=1 deploy/test.sh --all corpus::` writes it, and the dictionary.
fn command_seeds() -> Vec<(String, Vec<u8>)> {
    let rows =
        || table::all_rows().map(|row| row.spec).filter(|spec| !spec.name.starts_with("shutdown"));
    let every = CommandGenerator::new(rows(), 4, 1_700_000_000_000);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut inputs = Vec::new();
    for spec in rows() {
        let own = CommandGenerator::new(std::iter::once(spec), 4, 1_700_000_000_000);
        let mut input = vec![rng.u8(..4), rng.u8(..)];
        for grammar in [&every, &own, &every, &own, &own] {
            let (_, args) = grammar.command(&mut rng);
            if args.iter().map(Vec::len).sum::<usize>() < 1000 {
                input.extend(encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()));
            }
        }
        inputs.push((spec.name.replace('|', "-"), input));
    }
    inputs
}

/// The fuzzer's dictionary: all keywords of the command table.
fn dictionary() -> String {
    let mut args = BTreeSet::new();
    for row in table::all_rows() {
        args.extend(row.spec.name.split('|').map(str::to_ascii_uppercase));
        let capitals = |word: &&str| word.len() > 1 && word.chars().all(|c| c.is_ascii_uppercase());
        args.extend(
            row.spec
                .syntax
                .split(|c: char| !c.is_ascii_alphabetic())
                .filter(capitals)
                .map(str::to_string),
        );
    }
    args.iter().map(|word| format!("\"{word}\"\n")).collect()
}

#[test]
#[ignore = "slow"]
fn the_command_corpus_replays_cleanly() {
    // A node survives every saved input, and random invocations of each command.
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
    let seeds = command_seeds();
    if std::env::var_os("EAGLE_BLESS").is_some() {
        let corpus = fuzz.join("corpus/command");
        fs::create_dir_all(&corpus).expect("a directory");
        for (name, input) in &seeds {
            fs::write(corpus.join(name), input).expect("an input");
        }
        fs::write(fuzz.join("command.dict"), dictionary()).expect("a dictionary");
    }
    replay("command", 50, fuzz::command);
    seeds.iter().for_each(|(_, input)| fuzz::command(input));
}

/// Seed programs for pools: extents with records of each kind, sealed or not, with some unusual
/// values.
fn pool_seeds() -> Vec<(String, Vec<u8>)> {
    let mut rng = fastrand::Rng::with_seed(2);
    let packed = b"\x02\0\0\0\x01f\x01v";
    let mut inputs = Vec::new();
    for nth in 0..40_u8 {
        let mut input = Vec::new();
        for sequence in 1..=rng.u8(1..4) {
            let kind = if sequence == 3 { 2 } else { 1 };
            input.extend([
                b'E',
                sequence,
                kind,
                1,
                sequence,
                30 * sequence,
                rng.u8(0..4),
                0,
                sequence - 1,
                sequence - 1,
            ]);
            for _ in 0..rng.u8(1..12) {
                let kind = if rng.bool() { nth % 14 } else { rng.u8(1..13) };
                let kind = if kind == 7 || rng.u8(0..3) > 0 { kind } else { 7 };
                let tag = *rng.choice(&[0, 1, 2, 4, 5, 0x12]).expect("some");
                let value: &[u8] = match kind {
                    2 => packed,
                    4 if tag == 0x12 => b"",
                    4 => &[0; 16],
                    10 => &[1, 0, 0, 0, 2, 0],
                    _ => b"value",
                };
                let flags = match kind {
                    4 | 5 | 8 => 0x10,
                    _ => *rng.choice(&[0, 0, 8, 2, 0x20]).expect("some"),
                };
                let key: &[u8] =
                    if kind == 8 { &[0, 0, 0, 0] } else { &[b'k', rng.u8(b'0'..b'4')] };
                let tag = if kind == 2 { 0x12 } else { tag };
                input.extend([
                    b'R',
                    kind,
                    flags,
                    tag,
                    rng.u8(0..3),
                    rng.u8(0..3),
                    0,
                    0,
                    0,
                    0,
                    rng.u8(0..90),
                    rng.u8(..),
                ]);
                input.extend([key.len() as u8, value.len() as u8, 0]);
                input.extend(key);
                input.extend(value);
                if rng.u8(0..8) == 0 {
                    input.push(b'G');
                }
            }
            if rng.u8(0..4) > 0 {
                input.extend([b'S', 0]);
            } else {
                input.extend([b'M', sequence + 1, sequence, rng.u8(..), 0, 0, 0, 0]);
            }
        }
        if rng.bool() {
            input.extend([
                b'O',
                rng.u8(..),
                rng.u8(0x20..0x24),
                rng.u8(0..3),
                2,
                rng.u8(..),
                rng.u8(..),
            ]);
        }
        inputs.push((format!("pool-{nth:02}"), input));
    }
    inputs
}

#[test]
fn the_pool_corpus_replays_cleanly() {
    // Saved pools and random ones with valid checksums are either rejected, or opened and used.
    let seeds = pool_seeds();
    if std::env::var_os("EAGLE_BLESS").is_some() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/open");
        fs::create_dir_all(&corpus).expect("a directory");
        for (name, input) in &seeds {
            fs::write(corpus.join(name), input).expect("an input");
        }
    }
    replay("open", 30, fuzz::open);
    for seed in eagle_tests::seeds(0..300) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut input = rng.choice(&seeds).expect("some").1.clone();
        for _ in 0..rng.u8(0..4) {
            let at = rng.usize(..input.len());
            input[at] = if rng.bool() { rng.u8(..) } else { input[at] ^ 1 << rng.u8(0..8) };
        }
        println!("EAGLE_SEED={seed}");
        fuzz::open(&input);
    }
}

#[test]
fn the_decoder_corpus_replays_cleanly() {
    // The decoder passes on every saved input.
    replay("decode", 30, fuzz::decode);
}

#[test]
fn the_snapshot_corpus_replays_cleanly() {
    // RDB files of Redis and Valkey, intact and mutated, are either read or rejected.
    replay("snapshot", 3, |file| {
        fuzz::snapshot(file);
        let mut rng = fastrand::Rng::with_seed(file.len() as u64);
        for _ in 0..2000 {
            let mut changed = file.to_vec();
            for _ in 0..rng.usize(1..4) {
                let at = rng.usize(9..changed.len());
                match rng.u8(..4) {
                    0 => changed[at] ^= 1 << rng.u8(..8),
                    1 => changed[at] = rng.u8(..),
                    2 => changed.insert(at, rng.u8(..)),
                    _ => changed.truncate(at.max(10)),
                }
            }
            fuzz::snapshot(&changed);
        }
    });
}
