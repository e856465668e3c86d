//! Tests of saving indexes while documents change, and of damaged files. A restart with the log's
//! tail needs a pool, and is tested with real servers.

use std::{io::Cursor, sync::Arc};

use super::file::verify_index_file;
use crate::{
    persistence::compact::ReclaimUrgency,
    search::tests::SearchFixture,
    shard::{Shard, ShardConfig},
};

const CREATE: &str = "ft.create i PREFIX 1 d SCHEMA t TEXT SORTABLE u TEXT g TAG n NUMERIC p GEO v \
                      VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2";
const KEYS: u32 = 1500;

fn random_write(rng: &mut fastrand::Rng) -> String {
    let (key, [a, b, c]) = (rng.u32(..KEYS), [9, 90, 900].map(|count| rng.u32(..count)));
    match rng.u8(..8) {
        0 => format!("DEL d{key}"),
        1 => format!("HDEL d{key} {}", ["t", "u", "g", "n", "p", "v"][rng.usize(..6)]),
        2 => format!("HSET d{key} n {}", if a == 0 { "none".to_owned() } else { c.to_string() }),
        _ => format!("HSET d{key} t w{a}^w{b}^r{c} u w{b} g a{a},b{c} n {b} p {a},{a} v {b:02}"),
    }
}

/// The results of queries on each field. Ties may come in any order, so the rows are sorted.
fn results(fixture: &mut SearchFixture) -> Vec<Vec<String>> {
    let queries = [
        "*",
        "w3",
        "\"w1^w2\"",
        "@u:w7|r1*",
        "-@g:{a2}",
        "@g:{b1*}",
        "@n:[10^30]",
        "@p:[3^3^200^km]",
        "@v:[VECTOR_RANGE^2^$v] PARAMS 2 v 44",
    ];
    let result = |query| {
        let options = "DIALECT 2 TIMEOUT 0 NOCONTENT WITHSCORES LIMIT 0 9999";
        let reply = fixture.run(&format!("FT.SEARCH i {query} {options}"));
        assert!(reply.contains(" d"), "{query}: {reply}");
        let row = |row: &str| row.split(' ').take(3).map(|word| format!("{word:.8} ")).collect();
        let mut rows: Vec<String> = reply.split(" d").map(row).collect();
        rows.sort();
        rows
    };
    queries.map(result).into()
}

/// Forgets the indexes, as a restart does, and loads this file. Returns whether it was loaded.
fn restart(fixture: &mut SearchFixture, file: &[u8]) -> bool {
    let catalog = Arc::clone(fixture.shard.catalog());
    fixture.shard.set_catalog(&Arc::default(), false);
    fixture.shard.set_catalog(&catalog, true);
    fixture.shard.restore_indexes(Cursor::new(file)).is_some_and(|loader| loader.run().is_some())
}

#[test]
fn an_index_that_was_saved_while_it_changed_equals_a_new_one() {
    // Documents also change after the save. Any damage makes the file unusable.
    let (mut fixture, mut rng) = (SearchFixture::new(&[CREATE]), fastrand::Rng::with_seed(1));
    let mut write = |fixture: &mut SearchFixture, count| {
        (0..count).for_each(|_| drop(fixture.run(&random_write(&mut rng))));
        fixture.shard.index_at_turn_end();
    };
    write(&mut fixture, 2 * KEYS);
    assert!(fixture.shard.start_index_save());
    let (mut file, mut steps) = (Vec::new(), 0);
    while fixture.shard.continue_index_save(1) > 0 {
        file.extend(fixture.shard.take_index_save_bytes());
        write(&mut fixture, 15);
        steps += 1;
    }
    fixture.shard.end_index_save(true);
    write(&mut fixture, 50);
    let expected = results(&mut fixture);
    assert!(restart(&mut fixture, &file) && steps > 5);
    assert_eq!(results(&mut fixture), expected);
    write(&mut fixture, KEYS);
    let expected = results(&mut fixture);
    let pool_id = fixture.shard.config().pool_id;
    assert_eq!(verify_index_file(Cursor::new(&file), pool_id), Some(true));
    assert_eq!(verify_index_file(Cursor::new(&file), pool_id + 1), None);
    for at in (0..40).chain((1..40).map(|back| file.len() - back)).chain([file.len() / 2]) {
        let mut damaged = file.clone();
        damaged[at] ^= 1 << (at % 8);
        assert_eq!(verify_index_file(Cursor::new(&damaged), pool_id), Some(false), "byte {at}");
        assert_eq!(verify_index_file(Cursor::new(&file[..at]), pool_id), Some(false), "{at} bytes");
    }
    let middle = file.len() / 2;
    file[middle] ^= 1;
    assert!(!restart(&mut fixture, &file));
    assert_eq!(results(&mut fixture), expected);
}

#[test]
fn a_document_of_which_compaction_leaves_no_record_is_not_restored() {
    // It is created during the save, in a new extent, and deleted later. All older extents stay.
    const COUNT: &str = "FT.SEARCH i * LIMIT 0 0";
    let mut fixture = SearchFixture::new(&[]);
    let config =
        ShardConfig { extent_size: 256 << 10, is_memory_only: false, ..ShardConfig::default() };
    fixture.shard = Shard::new(config).expect("a shard");
    let fill_extent = |fixture: &mut SearchFixture, prefix: &str| {
        for key in 0..600 {
            fixture.run(&format!("SET {prefix}{key} {key:0500}"));
        }
        fixture.shard.commit();
    };
    fixture.run(CREATE);
    fixture.run("HSET d1 n 1");
    assert_eq!(fixture.run(COUNT), "*1 :1");
    fixture.shard.commit();
    assert!(fixture.shard.start_index_save());
    fill_extent(&mut fixture, "live");
    fixture.run("HSET d2 n 2");
    assert_eq!(fixture.run(COUNT), "*1 :2");
    fixture.shard.continue_index_save(usize::MAX);
    let file = fixture.shard.take_index_save_bytes();
    fixture.shard.end_index_save(true);
    fixture.run("DEL d2");
    for _ in 0..6 {
        fill_extent(&mut fixture, "replaced");
    }
    for _ in 0..100 {
        fixture.shard.reclaim(1000, ReclaimUrgency::ForWrite);
        fixture.shard.commit();
    }
    assert!(restart(&mut fixture, &file));
    assert!(fixture.shard.search.restores().all(|(_, restore)| restore.needs_scan));
    assert_eq!(fixture.run(COUNT), "*1 :1");
}

#[test]
fn a_changed_definition_aborts_a_save_and_outdates_the_file() {
    // So does a flush.
    for change in ["ft.alter i SCHEMA ADD x TAG", "ft.synupdate i g SKIPINITIALSCAN a", "FLUSHALL"]
    {
        let mut fixture = SearchFixture::new(&[CREATE, "HSET d1 t sea"]);
        assert!(fixture.shard.start_index_save());
        fixture.shard.continue_index_save(usize::MAX);
        let file = fixture.shard.take_index_save_bytes();
        fixture.run(change);
        fixture.shard.index_at_turn_end();
        assert_eq!(fixture.shard.index_save_progress(), None, "{change}");
        assert!(!restart(&mut fixture, &file), "{change}");
    }
}
