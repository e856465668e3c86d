//! Tests that the stored values of each registered type keep their meaning.
//!
//! `tests/fixtures/types/` has a pool for each type, and read commands with the checksums of their
//! replies. `EAGLE_BLESS=1` writes both for a new type.

use std::{fmt::Write as _, fs, path::Path};

use eagle_shard::{shard::Shard, spec::DataType, types::TYPES};
use eagle_tests::type_samples;

use super::{bless, commit, empty_pool, execute, expand, load};

/// The elements of the values. Each has its own database.
const LENGTHS: [usize; 2] = [4, 400];

/// Runs a command, which must succeed. Returns the checksum of its reply.
fn run(shard: &mut Shard, db: u16, line: &str) -> u32 {
    let reply = execute(shard, db, &Vec::from_iter(line.split_whitespace().map(str::as_bytes)));
    assert!(!reply.starts_with(b"-"), "{line:.80}: {}", reply.escape_ascii());
    crc32fast::hash(&reply)
}

fn write_fixture(data_type: &DataType, pool: &Path, fixture: &Path) {
    let (mut shard, mut reads, samples) = (empty_pool(pool), String::new(), &data_type.samples);
    for (db, len) in (0..).zip(LENGTHS) {
        let changes = type_samples::changes(samples, len, 0);
        for line in [(samples.create)("k", len), (samples.create)("source", 4), changes].concat() {
            run(&mut shard, db, &line);
        }
        (0..3).for_each(|_| commit(&mut shard, pool));
        let mut lines: Vec<_> =
            (0..3).flat_map(|round| type_samples::reads(samples, len, round)).collect();
        lines.sort();
        lines.dedup();
        for line in lines {
            let _ = writeln!(reads, "{db}\t{}\t{line}", run(&mut shard, db, &line));
        }
    }
    bless(pool, fixture);
    fs::write(fixture.with_extension("tsv"), reads).expect("a fixture");
}

#[test]
fn the_stored_values_of_each_type_load_intact() {
    // A change of a type's number, layout or hash functions needs a migration.
    for data_type in TYPES {
        let dir = tempfile::tempdir().expect("a directory");
        let name = format!("fixtures/types/{}.jsonl", data_type.name());
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(&name);
        if std::env::var_os("EAGLE_BLESS").is_some() && !fixture.exists() {
            write_fixture(data_type, &dir.path().join("new.pool"), &fixture);
        }
        let pool = dir.path().join("stored.pool");
        expand(&fixture, &pool);
        let mut shard = load(&pool, false).unwrap_or_else(|error| panic!("{name}: {error}"));
        while shard.load_progress().is_some() {
            commit(&mut shard, &pool);
        }
        let reads = fs::read_to_string(fixture.with_extension("tsv")).expect("a fixture");
        assert!(reads.lines().count() >= LENGTHS.len(), "{name}");
        for row in reads.lines() {
            let [db, checksum, line] = Vec::from_iter(row.split('\t'))[..] else { panic!("{row}") };
            let found = run(&mut shard, db.parse().expect("a number"), line);
            assert_eq!(found.to_string(), checksum, "{name}: {row}");
        }
        shard.check().expect("a consistent shard");
    }
}
