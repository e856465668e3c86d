//! Tests the scrub: it detects corruption in memory or in the file while a node serves, repairs the
//! file, and has no false positives.

use std::{fs::File, os::unix::fs::FileExt};

use eagle_node::config::Config;
use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    sim::{SimNode, SimParams},
    wait::{TIMEOUT, wait_for, wait_until},
};

#[test]
fn a_bit_flip_in_storage_is_repaired() {
    // The simulator checks on every read that nothing is reported early. Keys are overwritten until
    // most extents have been reused, and then a bit is flipped in a sealed extent.
    for seed in first_seeds(5, 0..20) {
        let params = SimParams {
            seed,
            cores: 1,
            credit: 1,
            ring: 16,
            is_durable: true,
            delay_max: seed % 20,
        };
        let mut sim =
            SimNode::with_config(params, Config { scrub_mb_per_second: 100, ..Config::default() });
        let client = sim.connect(0);
        for nth in 0..300 {
            let (key, len) = (format!("key{}", sim.rng.u8(0..40)), sim.rng.usize(1..20_000));
            assert_eq!(
                sim.request(client, &["SET", &key, &format!("{nth}").repeat(len / 3 + 1)]),
                RespValue::Simple(b"OK".to_vec())
            );
        }
        let needle = "a needle, which is nowhere else";
        sim.request(client, &["SET", "needle", needle]);
        for nth in 0..20 {
            sim.request(client, &["SET", &format!("behind{nth}"), &"v".repeat(10_000)]);
        }
        let passes = |sim: &SimNode| sim.cores[0].shard().scrub_stats().file_passes;
        let before = passes(&sim);
        assert!(
            sim.run_until(50_000, |sim| passes(sim) > before + 1),
            "seed {seed}: it completes passes"
        );
        let mut rng = fastrand::Rng::with_seed(seed);
        let image = sim.power_loss_image(0, &mut rng);
        let offset = image
            .windows(needle.len())
            .position(|bytes| bytes == needle.as_bytes())
            .expect("it is synced");
        sim.flip_bit(0, offset as u64 + 5, 3);
        let found = |sim: &SimNode| sim.cores[0].shard().scrub_stats().damaged;
        assert!(sim.run_until(50_000, |sim| found(sim) > 0), "seed {seed}: it is found");
        let before = passes(&sim);
        assert!(sim.run_until(50_000, |sim| passes(sim) > before + 1), "seed {seed}: it continues");
        let stats = sim.cores[0].shard().scrub_stats();
        assert_eq!((stats.damaged, stats.repaired), (1, 1), "seed {seed}: once");
        assert!(sim.power_loss_image(0, &mut rng)[offset..].starts_with(needle.as_bytes()));
    }
}

/// A numeric field of `INFO`.
fn info(conn: &mut RawClient, name: &str) -> u64 {
    let RespValue::Bulk(text) = conn.call(&["INFO", "persistence"]) else {
        panic!("INFO answers with text")
    };
    let text = String::from_utf8(text).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.and_then(|number| number.trim().parse().ok()).unwrap_or_else(|| panic!("{name} in {text}"))
}

/// Waits until a field of `INFO` exceeds `least`.
fn wait_above(conn: &mut RawClient, name: &str, least: u64) {
    wait_until(&format!("{name} exceeds {least}"), || info(conn, name) > least);
}

#[test]
fn a_byte_that_changes_in_the_file_under_a_server_is_repaired() {
    // The server rereads the file although it has the data in memory. Nothing is reported while the
    // file is intact. The changed byte is then counted, logged and written again.
    let node = ServerProcess::eagledb(&[
        "--pool",
        "file",
        "--shards",
        "1",
        "--scrub-mb-per-second",
        "400",
        "--scrub-period",
        "0",
    ]);
    let mut conn = RawClient::connect(node.address());
    let needle = b"a needle, which is nowhere else";
    conn.call(&["SET", "needle", &String::from_utf8_lossy(needle)]);
    for key in 0..40 {
        assert_eq!(
            conn.call(&["SET", &format!("key{key}"), &"v".repeat(1_000_000)]),
            RespValue::Simple(b"OK".to_vec())
        );
    }
    assert_eq!(
        conn.call(&["WAITAOF", "1", "0", "0"]),
        RespValue::Array(vec![RespValue::Integer(1), RespValue::Integer(0)])
    );
    for name in ["eagle_scrub_passes", "eagle_scrub_file_passes"] {
        let before = info(&mut conn, name);
        wait_above(&mut conn, name, before + 1);
    }
    assert!(info(&mut conn, "eagle_scrub_file_bytes") > 20_000_000);
    assert_eq!(info(&mut conn, "eagle_scrub_damaged"), 0, "{}", node.log());

    let path = node.dir().join("shard-00.pool");
    let bytes = std::fs::read(&path).expect("a pool");
    let offset = bytes.windows(needle.len()).position(|bytes| bytes == needle).expect("the value")
        as u64
        + 2;
    let file = File::options().write(true).open(&path).expect("a pool");
    file.write_all_at(b"N", offset).expect("a write");
    wait_above(&mut conn, "eagle_scrub_damaged", 0);
    let before = info(&mut conn, "eagle_scrub_file_passes");
    wait_above(&mut conn, "eagle_scrub_file_passes", before + 1);
    assert_eq!(info(&mut conn, "eagle_scrub_damaged"), 1);
    let message = format!(
        "has found damage at byte {offset:#x} of its pool: the file has not what was written there"
    );
    assert!(node.wait_for_log(&message), "{}", node.log());
    assert_eq!(node.log().matches(&message).count(), 1, "{}", node.log());
    wait_above(&mut conn, "eagle_scrub_repaired", 0);
    assert!(std::fs::read(&path).expect("a pool")[offset as usize - 2..].starts_with(needle));
    assert_eq!(conn.call(&["GET", "needle"]), RespValue::Bulk(needle.to_vec()));
}

#[test]
fn a_repair_that_fails_is_finished_before_the_restart() {
    // Only memory has the sound bytes.
    let options = "--pool file --shards 1 --scrub-mb-per-second 400 --scrub-period 0 \
                   --enable-debug-command yes";
    let node = ServerProcess::eagledb(&Vec::from_iter(options.split(' ')));
    let (mut conn, needle) =
        (RawClient::connect(node.address()), "a needle, which is nowhere else");
    conn.call(&["SET", "needle", needle]);
    for key in ["a", "b", "c"] {
        conn.call(&["SET", key, &"v".repeat(1_000_000)]);
    }
    conn.call(&["WAITAOF", "1", "0", "0"]);
    let before = info(&mut conn, "eagle_scrub_file_passes");
    wait_above(&mut conn, "eagle_scrub_file_passes", before + 1);
    wait_until("the last sync is recorded", || info(&mut conn, "eagle_syncs_unrecorded") == 0);
    conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "5"]);
    let path = node.dir().join("shard-00.pool");
    let find = || {
        let bytes = std::fs::read(&path).expect("a pool");
        bytes.windows(needle.len()).position(|bytes| bytes == needle.as_bytes())
    };
    let file = File::options().write(true).open(&path).expect("a pool");
    file.write_all_at(b"A", find().expect("the value") as u64).expect("a write");
    assert!(node.wait_for_log("has found damage") && node.wait_for_log("still not usable"));
    conn.call(&["DEBUG", "STORAGE", "OFF"]);
    assert!(node.wait_for_log("The server restarts itself"));
    assert!(find().is_some(), "{}", node.log());
}

#[test]
fn a_synced_repair_is_not_repeated_after_a_later_failure() {
    // The scrub is turned off before it sees that sync, and other values take the repaired place.
    let options = "--pool file --shards 1 --scrub-mb-per-second 4 --scrub-period 0 \
                   --enable-debug-command yes";
    let node = ServerProcess::eagledb(&Vec::from_iter(options.split(' ')));
    let (mut conn, path) = (RawClient::connect(node.address()), node.dir().join("shard-00.pool"));
    let value = |round: u8| char::from(b'a' + round % 26).to_string().repeat(10_000);
    let write_all = |conn: &mut RawClient, round: u8| {
        (0..300).for_each(|key| drop(conn.call(&["SET", &format!("k{key}"), &value(round)])));
        conn.call(&["WAITAOF", "1", "0", "0"]);
    };
    write_all(&mut conn, 0);
    wait_until("the last sync is recorded", || info(&mut conn, "eagle_syncs_unrecorded") == 0);
    conn.call(&["DEBUG", "STORAGE", "DELAY-SYNC", "500"]);
    let file = File::options().read(true).write(true).open(&path).expect("a pool");
    let bytes = std::fs::read(&path).expect("a pool");
    let offset = bytes.windows(64).position(|it| it == [b'a'; 64]).expect("a value") as u64 + 32;
    file.write_all_at(b"A", offset).expect("a write");
    wait_above(&mut conn, "eagle_scrub_damaged", 0);
    conn.call(&["CONFIG", "SET", "scrub-mb-per-second", "0"]);
    conn.call(&["DEBUG", "STORAGE", "OFF"]);
    let mut round = 0;
    wait_until("the extent is reused", || {
        round = round % 25 + 1;
        write_all(&mut conn, round);
        conn.call(&["BGREWRITEAOF"]);
        let mut found = [0; 16];
        file.read_exact_at(&mut found, offset).expect("a read");
        found == [b'a' + round; 16]
    });
    conn.call(&["DEBUG", "STORAGE", "FAIL-SYNC", "5"]);
    conn.call(&["SET", "last", "1"]);
    assert!(node.wait_for_log("pool failed"));
    conn.call(&["DEBUG", "STORAGE", "OFF"]);
    assert!(node.wait_for_log("The server restarts itself"));
    let mut found = [0; 16];
    file.read_exact_at(&mut found, offset).expect("a read");
    assert_ne!(found, [b'a'; 16], "{}", node.log());
}

#[test]
fn a_restart_continues_the_period_and_the_pass() {
    // The saved progress is edited: the first shard's last pass has just ended, and the second's
    // two days ago, with a new one in progress at the third extent. The rate is so high that the
    // first shard would read all its data in the meantime.
    let options = ["--pool", "file", "--shards", "2", "--scrub-mb-per-second", "400"];
    let mut node = ServerProcess::eagledb(&options);
    let (dir, path) = (node.dir_handle(), node.dir().join("eagle.scrub"));
    let ended_after = |least_ms: u64| {
        wait_for(|| {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let ends: Vec<u64> = text.split_whitespace().step_by(2).flat_map(str::parse).collect();
            if ends.len() == 4 && ends.iter().all(|ms| *ms > least_ms) {
                Ok(ends)
            } else {
                Err(text)
            }
        })
    };
    let recent = ended_after(0)[0];
    let (mut conn, value) = (RawClient::connect(node.address()), "v".repeat(7000));
    conn.run_pipeline((0..1000).map(|key| format!("SET {key} {value}")));
    conn.call(&["WAITAOF", "1", "0", "0"]);
    assert_eq!(info(&mut conn, "eagle_scrub_bytes") + info(&mut conn, "eagle_scrub_file_bytes"), 0);
    // After a crash, a pass would skip the extents that are not stable yet.
    node.signal("TERM");
    node.wait(TIMEOUT).expect("it stops");
    for name in ["shard-00.checkpoint", "shard-01.checkpoint"] {
        std::fs::remove_file(node.dir().join(name)).expect("a checkpoint");
    }

    let old = recent - 2 * 86_400_000;
    std::fs::write(&path, format!("{recent} 0 {recent} 0\n{old} 2 {old} 2\n")).expect("a write");
    let node = ServerProcess::start_in(&eagledb_path(), &dir, &options);
    assert_eq!(ended_after(old)[..2], [recent; 2]);
    let mut conn = RawClient::connect(node.address());
    for name in ["eagle_scrub_bytes", "eagle_scrub_file_bytes"] {
        let bytes = info(&mut conn, name);
        assert!((1_000_000..3_000_000).contains(&bytes), "{name}: {bytes} of 3.5 MB a shard");
    }
}
