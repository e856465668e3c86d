//! A cold record that is damaged in the file fails the commands that need it, and no others.

use std::{fs, os::unix::fs::FileExt, path::PathBuf};

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, wait::wait_until};

use super::{TieredServer, assert_no_stalls, call_all, write_all};

const OTHER_KEYS: usize = 600;
const STRING: &str = "a-string-that-is-nowhere-else";
const FIELD: &str = "a-field-that-is-nowhere-else";

/// The position of a text in a pool.
struct FilePlace(PathBuf, u64);

impl FilePlace {
    fn find(server: &TieredServer, needle: &str) -> Self {
        let find_in = |shard| {
            let path = server.process.dir().join(format!("shard-0{shard}.pool"));
            let bytes = fs::read(&path).expect("a pool");
            let at = memchr::memmem::find(&bytes, needle.as_bytes())?;
            Some(Self(path, at as u64))
        };
        (0..2).find_map(find_in).expect("it is in a pool")
    }

    fn write(&self, byte: u8) {
        let file = fs::File::options().write(true).open(&self.0).expect("a pool");
        file.write_all_at(&[byte], self.1).and_then(|()| file.sync_data()).expect("it is written");
    }
}

fn other_value(key: usize) -> String {
    format!("{key:08}").repeat(1000)
}

/// A server whose keys `string` and `doc:damaged` are cold, and the places of their values.
fn start_with_cold_keys(backend: &str) -> (TieredServer, [FilePlace; 2]) {
    let options = format!("--shards 2 --scrub-mb-per-second 0 --io-backend {backend}");
    let mut server = TieredServer::start(&options);
    server.expect_ok("FT.CREATE docs PREFIX 1 doc: SCHEMA t TAG");
    server.expect_ok(&format!("SET string {STRING}"));
    server.call(&format!("HSET doc:damaged t damaged other {FIELD}"));
    server.call("HSET doc:intact t intact");
    // A search waits for the index's build, which would otherwise read the documents once they are
    // cold, and leave intact copies of them in the cache.
    server.call("FT.SEARCH docs * NOCONTENT");
    // These fill the first extent of each pool.
    let others = (0..OTHER_KEYS).map(|key| format!("SET key:{key} {}", other_value(key)));
    write_all(&mut server.conn, others);
    wait_until("the first extents are cold", || {
        server.call("WAITAOF 1 0 0");
        server.expect_ok("DEBUG COLD NOW");
        server.info("eagle_cold_bytes") > 3_500_000
    });
    let places = [STRING, FIELD].map(|needle| FilePlace::find(&server, needle));
    (server, places)
}

#[test]
fn a_damaged_record_fails_only_the_commands_that_need_it() {
    // A byte of a string and one of a hash are changed, and later restored.
    for backend in ["auto", "epoll"] {
        let (mut server, places) = start_with_cold_keys(backend);
        places.iter().for_each(|place| place.write(b'!'));
        let all_keys: String = (0..8).map(|key| format!(" key:{key} new")).collect();
        for line in [
            "GET string",
            "APPEND string more",
            "HGET doc:damaged t",
            &format!("MSETNX string new{all_keys}"),
            "SUNIONSTORE key:0 key:1 key:2 key:3 string",
            "RENAME string key:4",
            "EVAL return^redis.call('GET',KEYS[1]) 3 string key:5 key:6",
            "FT.SEARCH docs @t:{damaged}",
        ] {
            let reply = server.call(line);
            assert!(text(&reply).contains("IOERR"), "{line}: {}", text(&reply));
        }
        assert!(server.info("eagle_disk_errors") > 0);
        assert!(server.process.wait_for_log("cannot be read at offset"));

        // The failed commands have changed nothing, and writes still work.
        let gets = (0..OTHER_KEYS).map(|key| format!("GET key:{key}"));
        for (key, reply) in call_all(&mut server.conn, gets).iter().enumerate() {
            assert!(text(reply) == other_value(key), "key {key} has {:.100}", text(reply));
        }
        server.expect_ok("SET key:9 new");
        for line in ["FT.SEARCH docs @t:{intact}", "FT.SEARCH docs @t:{damaged} NOCONTENT"] {
            let RespValue::Array(found) = server.call(line) else { panic!("{line} fails") };
            assert_eq!(found[0], RespValue::Integer(1), "{line}");
        }

        // An error is not cached.
        places.iter().for_each(|place| place.write(b'a'));
        assert_eq!(text(&server.call("GET string")), STRING);
        assert_eq!(text(&server.call("HGET doc:damaged other")), FIELD);
        assert_no_stalls(&mut server.conn);
    }
}

#[test]
fn a_new_index_leaves_out_a_damaged_document() {
    // The build ends all the same, and so does the deletion of an index's documents.
    let (mut server, [_, field]) = start_with_cold_keys("auto");
    field.write(b'!');
    server.expect_ok("FT.CREATE new PREFIX 1 doc: SCHEMA t TAG");
    let intact = [RespValue::Integer(1), RespValue::Bulk(b"doc:intact".to_vec())];
    assert_eq!(server.call("FT.SEARCH new * NOCONTENT"), RespValue::Array(intact.to_vec()));
    // The old index has both documents, and the one that can be read is deleted with it.
    server.expect_ok("FT.DROPINDEX docs DD");
    assert_eq!(server.call("DBSIZE"), RespValue::Integer(OTHER_KEYS as i64 + 2));
    assert_no_stalls(&mut server.conn);
}
