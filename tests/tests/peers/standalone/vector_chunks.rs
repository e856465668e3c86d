//! Large vector sets are loaded in chunks, and arrive exactly as by one `RESTORE`.

use std::fs;

use eagle_resp::RespValue;
use eagle_shard::rdb::snapshot::{KeyContent, RdbError, RdbErrorKind, RdbItem, RdbParser};
use eagle_tests::{
    cluster::text,
    oracles,
    process::{ServerProcess, run_eagledb},
    raw_client::RawClient,
};
use fastrand::Rng;

use super::{connect, eagledb, replicate, request, send_command};

/// Each key, and the arguments of its `VADD` before and after the vector.
const SETS: [(&str, &str, &str); 3] =
    [("q8", "REDUCE 20", ""), ("f32", "", "NOQUANT M 5"), ("bin", "", "BIN")];
const ELEMENTS: usize = 400;

fn start_redis() -> ServerProcess {
    let options = ["--save", "", "--repl-diskless-sync-delay", "0"];
    ServerProcess::start(&oracles::redis8(), &options)
}

/// Each set takes about 400 KB, mostly for the attributes of every other element.
fn fill(conn: &mut RawClient, sets: &[(&str, &str, &str)]) {
    let mut rng = Rng::with_seed(1);
    for (key, before, after) in sets {
        conn.run_pipeline((0..ELEMENTS).map(|name| {
            let vector: Vec<_> = (0..30).map(|_| rng.i8(..).to_string()).collect();
            let mut line =
                format!("VADD {key} {before} VALUES 30 {} {name} {after}", vector.join(" "));
            if name % 2 == 0 {
                line += " SETATTR ";
                line.extend((0..2000).map(|_| rng.alphanumeric()));
            }
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        }));
        send_command(conn, &format!("EXPIREAT {key} 9999999999"));
    }
}

fn dump(conn: &mut RawClient, key: &str) -> Vec<u8> {
    let RespValue::Bulk(payload) = conn.call(&["DUMP", key]) else { panic!("no {key}") };
    payload
}

#[test]
#[ignore = "needs Redis"]
fn large_vector_sets_move_in_and_out_in_chunks() {
    // From Redis to a replica, from that to another, and back to Redis by a split snapshot.
    let redis = start_redis();
    let [whole, first, second] = ["1", "2", "3"].map(|shards| eagledb(&["--shards", shards]));
    let (mut source, mut restored) = (connect(&redis), connect(&whole));
    fill(&mut source, &SETS);
    replicate(&first, &redis);
    replicate(&second, &first);
    for (key, ..) in SETS {
        restored.command(&[b"RESTORE", key.as_bytes(), b"0", &dump(&mut source, key)]);
        for replica in [&first, &second] {
            assert!(dump(&mut connect(replica), key) == dump(&mut restored, key), "{key}");
            let info = format!("VINFO {key}");
            assert_eq!(request(replica, &info), request(&whole, &info));
            assert_eq!(request(replica, &format!("EXPIRETIME {key}")), "9999999999");
        }
    }

    assert_eq!(request(&second, "SAVE"), "OK");
    let paths = ["dump.rdb", "rest", "sets"].map(|name| second.dir().join(name));
    let [all, rest, sets] = paths.each_ref().map(|path| path.to_str().expect("text"));
    assert_eq!(run_eagledb(&["snapshot", "split", all, rest, all]).0, 2);
    assert!(paths[0].exists() && !paths[1].exists(), "a failure removes only its own files");
    assert_eq!(run_eagledb(&["snapshot", "split", all, rest, sets]).0, 0);
    drop(first);
    send_command(&mut source, "FLUSHALL");
    source.write(&[&fs::read(sets).expect("a file")[..], b"ECHO end\r\n"].concat()).expect("sent");
    while text(&source.reply().expect("a reply")) != "end" {}
    for (key, ..) in SETS {
        for line in [format!("VRANGE {key} - +"), format!("VGETATTR {key} 398")] {
            assert_eq!(request(&redis, &line), request(&whole, &line));
        }
    }
}

/// The sizes of the chunks of a file's first key. There are none unless it is large.
fn chunk_sizes(file: &[u8]) -> Result<Vec<usize>, RdbError> {
    let (mut parser, mut sizes) = (RdbParser::new(file)?, Vec::new());
    if matches!(parser.next()?, RdbItem::Key(key) if key.value == KeyContent::Large) {
        parser.emit_commands(&mut |argv| {
            sizes.push(argv[2].len());
            Ok::<_, RdbError>(())
        })?;
    }
    Ok(sizes)
}

#[test]
fn chunks_are_short_and_end_at_damage() {
    // The file has only the key `k`. A set of an unknown version can still be skipped.
    let server = eagledb(&[]);
    let mut conn = connect(&server);
    fill(&mut conn, &SETS[..1]);
    let head = b"REDIS0010\x07\x01k";
    let file = [head, &dump(&mut conn, "q8")[1..]].concat();
    let sizes = chunk_sizes(&file).expect("it is intact");
    assert!(sizes.len() > 5 && sizes.iter().all(|size| *size < 70_000), "{sizes:?}");

    let mut rng = Rng::with_seed(2);
    for _ in 0..20 {
        let error = chunk_sizes(&file[..rng.usize(100..file.len() - 11)]).expect_err("it is cut");
        assert_eq!(error.reason, RdbErrorKind::Truncated);
    }
    let vector = file.windows(2).position(|bytes| bytes == [5, 20]).expect("20 components") + 1;
    let huge = [&file[..vector], b"\x80\x10\0\0\0", &file[vector + 1..]].concat();
    let error = RdbError { offset: vector as u64, reason: RdbErrorKind::Malformed };
    assert_eq!(chunk_sizes(&huge), Err(error));
    let mut unknown = file;
    unknown[head.len() + 8] -= 1;
    assert_eq!(chunk_sizes(&unknown), Ok(Vec::new()));
}

#[test]
#[ignore = "needs Redis"]
fn a_chunk_is_replicated_only_to_eagledb() {
    // As at the target of a slot migration. Redis has the other commands, and would skip this one.
    let redis = start_redis();
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&redis, &primary);
    replicate(&replica, &primary);
    let mut conn = connect(&primary);
    send_command(&mut conn, "VADD source VALUES 2 1 0 name");
    assert_eq!(send_command(&mut conn, "WAIT 2 0"), "2");
    let chunk = dump(&mut conn, "source");
    assert_eq!(text(&conn.command(&[b"VLOADCHUNK", b"copy", &chunk])), "OK");
    assert!(redis.wait_for_log("EagleDB's format of vector sets"), "{}", primary.log());
    assert_eq!(send_command(&mut conn, "WAIT 1 0"), "1");
    assert_eq!(dump(&mut connect(&replica), "copy"), chunk);
}
