//! Specific cases in which a replica could diverge or stop.

use std::{
    io::Read,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::CLUSTER_TIMEOUT,
    fuzz::crc64,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
};
use tempfile::TempDir;

use super::{
    catch_up, compare, counter, eagledb, info, replicate, send_command, state, wait_until, with_lag,
};

pub(super) fn encode_lines(lines: &[&str]) -> Vec<u8> {
    let request = |line: &&str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    lines.iter().flat_map(request).collect()
}

/// Sends lines as one pipeline, and returns the last reply.
fn pipeline(server: &ServerProcess, lines: &[&str]) -> String {
    let mut conn = RawClient::connect(server.address());
    conn.write(&encode_lines(lines)).expect("the server reads");
    let replies: Vec<_> = lines.iter().map(|_| conn.reply().expect("a reply")).collect();
    replies.last().map(state::show).unwrap_or_default()
}

/// A primary and a replica whose link is up.
fn pair(shards: u64) -> (ServerProcess, ServerProcess) {
    let (primary, replica) = (eagledb(shards, "none"), eagledb(shards, "none"));
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    (primary, replica)
}

/// Checks that the replica has its primary's data and needed only the initial full sync.
pub(super) fn assert_converges(primary: &ServerProcess, replica: &ServerProcess) {
    catch_up(primary, replica);
    assert_eq!(compare(primary, replica), Ok(()), "{}", replica.log());
    assert_eq!(counter(primary, "sync_full"), 1, "{}", replica.log());
}

#[test]
fn a_lagging_replica_keeps_fields_whose_ttl_was_extended() {
    // Also those of a key that is named like the keyword. A script runs at one instant.
    let (primary, replica) = pair(2);
    let script = "redis.call('HSETEX',KEYS[1],'PX',50,'FIELDS',2,'n',41,'FIELDS',1);\
                  redis.call('HINCRBY',KEYS[1],'n',1);\
                  redis.call('HINCRBYFLOAT',KEYS[1],'FIELDS',0.5);\
                  redis.call('HEXPIRE',KEYS[1],5000,'FIELDS',2,'n','FIELDS','GT')";
    with_lag(&replica, || drop(send_command(&primary, &format!("EVAL {script} 1 fields"))));
    assert_converges(&primary, &replica);
    assert_eq!(send_command(&replica, "HMGET fields n FIELDS"), "[42 1.5]");
}

#[test]
fn a_restored_hash_whose_fields_have_all_expired_keeps_the_link() {
    // Until the primary deletes the fields, it has the key, and may rename it.
    let (primary, replica) = pair(1);
    let dump = "redis.call('HSETEX','old','PX',20,'FIELDS',1,'f','v');\
                redis.call('SET','payload',redis.call('DUMP','old'))";
    send_command(&primary, &format!("EVAL {dump} 0"));
    wait_until(&primary, "the field expires", || send_command(&primary, "HLEN old") == "0");
    let restore = "redis.call('RESTORE','new',0,redis.call('GET','payload'));\
                   redis.pcall('RENAME','new','renamed')";
    assert_eq!(send_command(&primary, &format!("EVAL {restore} 0")), "Null");
    assert_converges(&primary, &replica);
}

#[test]
fn nothing_expires_while_an_aof_is_loaded() {
    // The end of the file removes long-past TTLs that its start has set.
    let first = ["SET key v PXAT 1000", "HSET hash f v", "HPEXPIREAT hash 1000 FIELDS 1 f"];
    let last = ["PERSIST key", "HPERSIST hash FIELDS 1 f"];
    let lines = [&first[..], &["INCR filler"].repeat(50_000), &last].concat();
    let dir = Arc::new(TempDir::new().expect("a directory"));
    std::fs::write(dir.path().join("appendonly.aof"), encode_lines(&lines)).expect("a file");
    let arguments = ["--appendonly", "yes", "--shards", "1"];
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &arguments);
    assert_eq!(send_command(&server, "MGET key filler"), "[v 50000]", "{}", server.log());
    assert_eq!(send_command(&server, "HGET hash f"), "v");
}

#[test]
fn writes_that_fail_in_part_or_depend_on_their_order_keep_the_link() {
    // Each case runs on the data of the previous ones, with one shard and with several.
    const CREATE: &str = "FT.CREATE items PREFIX 1 item: SCHEMA name TEXT";
    let cases: [&[&str]; 6] = [
        &["BF.RESERVE seen 0.001 2 NONSCALING", "BF.MADD seen a b c", "BF.ADD seen d"],
        &[CREATE, "MULTI", "FLUSHALL", CREATE, "HSET item:1 name kettle", "EXEC"],
        &["MULTI", "HSET item:2 name lamp", "FT.DROPINDEX items DD", CREATE, "EXEC"],
        &["XGROUP CREATE s g 0 MKSTREAM", "XADD s 1-0 a b", "XADD s DELREF MINID 9 2-0 a b"],
        &[
            "XADD s 3-0 a b",
            "XADD s 4-0 a b",
            "XREADGROUP GROUP g c STREAMS s >",
            "XACK s g 4-0",
            "XTRIM s MAXLEN 0 ACKED",
        ],
        &["MULTI", "XNACK s g FAIL IDS 1 3-0", "FLUSHDB", "EXEC"],
    ];
    for shards in [1, 3] {
        let (primary, replica) = pair(shards);
        for lines in cases {
            pipeline(&primary, lines);
            assert_converges(&primary, &replica);
        }
    }
}

#[test]
fn xreadgroup_is_replicated_with_its_options_in_any_order() {
    // Of two `GROUP` options, the last one counts.
    let (primary, replica) = pair(1);
    send_command(&primary, "XGROUP CREATE s g 0 MKSTREAM");
    for options in ["COUNT 1 GROUP g a", "NOACK GROUP g b", "GROUP g c GROUP g d"] {
        pipeline(&primary, &["XADD s * f v", &format!("XREADGROUP {options} STREAMS s >")]);
        assert_converges(&primary, &replica);
    }
}

/// Creates a set, and waits until it has expired, without a command that could remove it.
fn add_expired_set(server: &ServerProcess, key: &str) {
    pipeline(server, &["MULTI", &format!("SADD {key} old"), &format!("PEXPIRE {key} 1"), "EXEC"]);
    wait_until(server, "it expires", || send_command(server, &format!("KEYS {key}*")) == "[]");
}

#[test]
fn a_write_removes_its_expired_sources_although_reads_keep_them() {
    // Reads keep them in import mode, as in a pause that begins during the write. `SWAPDB` makes
    // the transaction take locks.
    let (primary, replica) = pair(3);
    assert_eq!(pipeline(&primary, &["SADD live new", "CONFIG SET import-mode yes"]), "OK");
    for (nth, first) in ["PING", "SWAPDB 2 3"].repeat(6).into_iter().enumerate() {
        add_expired_set(&primary, &format!("source{nth}"));
        let union = format!("SUNIONSTORE result{nth} live source{nth}");
        pipeline(&primary, &["MULTI", first, &union, "EXEC"]);
    }
    assert_converges(&primary, &replica);
}

#[test]
fn a_key_that_expires_in_a_transaction_is_deleted_before_its_swapdb() {
    // `SORT` removes the key without naming it. The first `SWAPDB` takes the locks, and import mode
    // disables active expiry.
    let (primary, replica) = pair(1);
    assert_eq!(pipeline(&primary, &["RPUSH list 1", "CONFIG SET import-mode yes"]), "OK");
    add_expired_set(&primary, "weight1");
    pipeline(&primary, &["MULTI", "SWAPDB 2 3", "SORT list BY weight*", "SWAPDB 0 1", "EXEC"]);
    assert_eq!(pipeline(&primary, &["SWAPDB 0 1", "SADD weight1 new"]), "1");
    assert_converges(&primary, &replica);
}

#[test]
fn a_replica_follows_the_standard_defaults_of_its_primary() {
    // With its own, the filters would be full after two items, and the stream would keep one ID.
    let (primary, replica) = pair(1);
    let own = "CONFIG SET bf-initial-size 2 bf-expansion-factor 0 stream-idmp-maxsize 1";
    assert_eq!(send_command(&replica, own), "OK");
    pipeline(&primary, &["BF.MADD a 1 2 3 4", "BF.RESERVE b 0.001 2", "BF.MADD b 1 2 3 4"]);
    pipeline(&primary, &["XADD s IDMP p a * f v", "XADD s IDMP p b * f v"]);
    assert_converges(&primary, &replica);
    assert_eq!(send_command(&replica, "XINFO STREAM s"), send_command(&primary, "XINFO STREAM s"));
}

#[test]
fn released_entries_have_no_owner_after_a_full_sync() {
    // In a short stream, which is restored at once, and in a long one, which is loaded by commands.
    // They are claimed in the order of their release.
    let (primary, replica) = (eagledb(1, "none"), eagledb(2, "none"));
    let mut rng = fastrand::Rng::with_seed(1);
    for (key, entries) in [("short", 4), ("long", 600)] {
        let mut lines = vec![format!("XGROUP CREATE {key} g 0 MKSTREAM")];
        for id in 1..=entries {
            let value: String = (0..2000).map(|_| rng.alphanumeric()).collect();
            lines.push(format!("XADD {key} {id}-0 f {value}"));
        }
        lines.push(format!("XREADGROUP GROUP g worker COUNT 4 STREAMS {key} >"));
        lines.push(format!("XNACK {key} g FAIL IDS 3 3-0 1-0 2-0"));
        lines.push(format!("XDEL {key} 2-0"));
        pipeline(&primary, &lines.iter().map(String::as_str).collect::<Vec<_>>());
    }
    replicate(&replica, &primary);
    assert_converges(&primary, &replica);
    assert_eq!(send_command(&replica, "REPLICAOF NO ONE"), "OK");
    for key in ["short", "long"] {
        let claimed = send_command(
            &replica,
            &format!("XREADGROUP GROUP g c COUNT 1 CLAIM 0 STREAMS {key} >"),
        );
        assert!(claimed.starts_with(&format!("[[{key} [[3-0 ")), "{claimed}");
    }
}

/// Adds the entries 1 to 6 to a stream. Three of them make a full sync load it by commands.
fn add_large_entries(server: &ServerProcess, key: &str) {
    let mut rng = fastrand::Rng::with_seed(1);
    for id in 1..=6 {
        let value: String = (0..120_000).map(|_| rng.alphanumeric()).collect();
        assert_eq!(send_command(server, &format!("XADD {key} {id} f {value}")), format!("{id}-0"));
    }
}

#[test]
fn the_groups_of_a_large_trimmed_stream_keep_their_lag_in_a_full_sync() {
    // The group has read more entries than are left. The other stream has only pending entries.
    let (primary, replica) = (eagledb(1, "none"), eagledb(2, "none"));
    add_large_entries(&primary, "s");
    send_command(&primary, "EVAL for\ti=1,12000\tdo\tredis.call('XADD',KEYS[1],i,1,1)end 1 empty");
    pipeline(&primary, &["XGROUP CREATE s g 0", "XGROUP CREATE empty g 0"]);
    pipeline(&primary, &["XREADGROUP GROUP g c STREAMS s empty > >", "XTRIM s MAXLEN 3"]);
    assert_eq!(send_command(&primary, "XTRIM empty MAXLEN 0"), "12000");
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    for line in ["XINFO GROUPS s", "XINFO GROUPS empty", "XINFO STREAM empty"] {
        assert_eq!(send_command(&replica, line), send_command(&primary, line));
    }
}

#[test]
fn a_large_stream_keeps_its_idempotent_ids_in_a_full_sync() {
    // The replica's own default would keep one. An ID from before an `XSETID` does not stop it.
    let (primary, replica) = (eagledb(1, "none"), eagledb(1, "none"));
    assert_eq!(send_command(&replica, "CONFIG SET stream-idmp-maxsize 1"), "OK");
    let reset = ["XADD reset IDMP p a * f v", "XTRIM reset MAXLEN 0", "XSETID reset 0"];
    assert_eq!(pipeline(&primary, &reset), "OK");
    add_large_entries(&primary, "reset");
    add_large_entries(&primary, "s");
    // IDs in the future do not expire.
    assert_eq!(send_command(&primary, "XSETID s 99999999999999"), "OK");
    let first = send_command(&primary, "XADD s IDMP p a * f v");
    send_command(&primary, "XADD s IDMP p b * f v");
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    assert_eq!(send_command(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "it takes a write", || send_command(&replica, "SET a 1") == "OK");
    assert_eq!(send_command(&replica, "XADD s IDMP p a * f v"), first);
}

#[test]
fn a_large_stream_keeps_pending_entries_from_before_an_xsetid() {
    // The trimmed entry is above both the first ID and the greatest deleted one.
    let (primary, replica) = (eagledb(1, "none"), eagledb(1, "none"));
    pipeline(&primary, &["XADD s 9 f v", "XGROUP CREATE s g 0", "XCLAIM s g c 0 9 FORCE"]);
    assert_eq!(pipeline(&primary, &["XTRIM s MAXLEN 0", "XSETID s 0"]), "OK");
    add_large_entries(&primary, "s");
    replicate(&replica, &primary);
    assert_converges(&primary, &replica);
}

#[test]
fn lexicographic_ranges_have_the_same_members_in_each_encoding() {
    // A set that has shrunk stays large on the primary, but a full sync packs it. `SWAPDB` makes
    // a transaction take locks, with which the shard of a long source computes the range.
    let (primary, replica) = (eagledb(3, "none"), eagledb(2, "none"));
    for (key, step) in [("equal", 0), ("unequal", 1)] {
        let members: Vec<_> = (1000..1300).map(|it| format!("{} {it}", it * step)).collect();
        send_command(&primary, &format!("ZADD {key} {}", members.join(" ")));
        assert_eq!(send_command(&primary, &format!("ZREMRANGEBYRANK {key} 120 -1")), "180");
    }
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    for (nth, first) in ["PING", "SWAPDB 2 3"].repeat(6).into_iter().enumerate() {
        let store = format!("ZRANGESTORE result{nth} unequal - [1005 BYLEX");
        pipeline(&primary, &["MULTI", first, &store, "EXEC"]);
    }
    pipeline(&primary, &["ZREMRANGEBYLEX equal - [1005", "ZREMRANGEBYLEX unequal - [1005"]);
    assert_converges(&primary, &replica);
}

#[test]
fn the_idle_time_of_a_temporary_index_starts_at_the_promotion() {
    // The replica has seen no search for longer than that time. It still drops the index
    // eventually.
    const IDLE: Duration = Duration::from_secs(3);
    let primary = eagledb(1, "none");
    let replica = eagledb(2, "none");
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    // A paused primary drops no index.
    let pause = "CLIENT PAUSE 600000 WRITE";
    pipeline(&primary, &["FT.CREATE i TEMPORARY 3 SCHEMA t TEXT", "HSET doc t lamp", pause]);
    wait_until(&replica, "it has the document", || send_command(&replica, "DBSIZE") == "1");
    thread::sleep(IDLE);
    let promoted = Instant::now();
    assert_eq!(send_command(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "the index is dropped", || send_command(&replica, "DBSIZE") == "0");
    assert!(promoted.elapsed() > IDLE - Duration::from_millis(500), "{:?}", promoted.elapsed());
}

#[test]
fn an_index_that_was_flushed_stays_away_after_a_crash() {
    // The server is killed as soon as it has replied.
    let flushes: [&[&str]; 3] =
        [&["FLUSHALL"], &["MULTI", "FLUSHDB", "EXEC"], &["EVAL redis.call('FLUSHALL') 0"]];
    for shards in ["1", "2"] {
        let arguments = ["--shards", shards];
        let mut server = ServerProcess::eagledb(&arguments);
        for lines in flushes {
            assert_eq!(send_command(&server, "FT.CREATE i SCHEMA t TEXT"), "OK");
            pipeline(&server, lines);
            let dir = server.dir_handle();
            drop(server);
            server = ServerProcess::start_in(&eagledb_path(), &dir, &arguments);
            assert_eq!(send_command(&server, "FT._LIST"), "[]", "{lines:?} with {shards} shards");
        }
    }
}

/// A transaction in which later commands depend on one that Redis 7.0 does not know.
const TRANSFER: [&str; 6] = [
    "MULTI",
    "INCR debit",
    "HSETEX session EX 5000 FIELDS 1 token t",
    "HINCRBY session hits 1",
    "INCR credit",
    "EXEC",
];

#[test]
#[ignore = "needs Redis"]
fn a_transaction_with_a_field_ttl_is_one_step_on_a_replica() {
    // Also if the replica is far behind, and if the primary splits it for Redis 7.0.
    for has_old_replica in [false, true] {
        let (primary, replica) = pair(3);
        let old = has_old_replica.then(ServerProcess::redis);
        old.iter().for_each(|old| replicate(old, &primary));
        old.iter().for_each(|old| catch_up(&primary, old));
        with_lag(&replica, || drop(pipeline(&primary, &TRANSFER.repeat(600))));
        let (mut conn, deadline) =
            (RawClient::connect(replica.address()), Instant::now() + CLUSTER_TIMEOUT);
        loop {
            let both = state::show(&conn.call(&["MGET", "debit", "credit"]));
            let (debit, credit) = both.trim_matches(['[', ']']).split_once(' ').expect("two");
            assert_eq!(debit, credit);
            if debit == "600" {
                break;
            }
            assert!(Instant::now() < deadline, "{both}: {}", replica.log());
        }
        if let Some(old) = &old {
            wait_until(old, "Redis has all", || {
                send_command(old, "MGET debit credit") == "[600 600]"
            });
        }
    }
}

#[test]
fn a_transaction_is_not_split_for_replicas_that_know_field_ttls() {
    // Reads the stream as Valkey 9 would.
    let primary = eagledb(2, "none");
    let mut conn = RawClient::connect(primary.address());
    conn.call(&["REPLCONF", "capa", "psync2", "version", "9.1.0"]);
    conn.send(&[b"PSYNC", b"?", b"-1"]);
    wait_until(&primary, "the snapshot is sent", || {
        info(&primary, "slave0").contains("state=online")
    });
    pipeline(&primary, &[&TRANSFER[..], &["HSETEX session EX 6000 FIELDS 1 token new"]].concat());
    send_command(&primary, "SET the end");
    let mut stream = Vec::new();
    while !stream.ends_with(b"end\r\n") {
        let mut byte = [0];
        conn.stream().read_exact(&mut byte).expect("the stream continues");
        stream.push(byte[0]);
    }
    let stream = String::from_utf8_lossy(&stream);
    let is_of_interest = |word: &&str| ["MULTI", "HPEXPIREAT", "EXEC"].contains(word);
    let args: Vec<&str> = stream.split("\r\n").filter(is_of_interest).collect();
    assert_eq!(args, ["MULTI", "HPEXPIREAT", "EXEC"].repeat(2));
}

#[test]
fn commands_on_skipped_keys_leave_the_other_keys_as_on_the_primary() {
    // The values of an unknown module replace strings, and share a transaction with them. The
    // stand-in for Redis serves only one full sync.
    let value = b"\x81\x49\xe2\x52\x38\xdf\x91\x2c\x03\x02\x05\x00";
    let dump = [&b"REDIS0011\xfe\x00\x07\x07skipped"[..], value, b"\xff", &[0; 8]].concat();
    let payload = [&b"\x07"[..], value, b"\x0b\x00"].concat();
    let checksum = crc64(&payload).to_le_bytes();
    let restore = [&b"RESTORE restored 0 "[..], &payload, &checksum, b" REPLACE"].concat();
    let before = "SELECT 1; SET copied 1; SELECT 0; MSET renamed 1 copied 1 restored 1 kept 1";
    let after = "COPY skipped copied REPLACE; COPY skipped copied DB 1 REPLACE; \
                 RENAMENX skipped other; RENAME other other; RENAME other renamed; \
                 MULTI; UNKNOWN.ADD new x; RENAME kept moved; EXEC";
    let [before, after] = [before, after].map(|lines| lines.split("; ").map(str::as_bytes));
    let lines = [before.collect(), vec![&restore[..]], after.collect()].concat();
    let (replica, _primary) =
        crate::search_import::follow(dump, &lines, &["--skip-unknown", "yes"]);
    wait_until(&replica, "only one string is left", || {
        send_command(&replica, "KEYS *") == "[moved]"
    });
    assert_eq!(pipeline(&replica, &["SELECT 1", "DBSIZE"]), "0");
    assert_eq!(info(&replica, "master_link_status"), "up", "{}", replica.log());
}

#[test]
fn a_replicated_pfcount_changes_no_key_that_a_reader_has_locked() {
    // The primary propagates it, because it caches its estimate. It passes a shared lock.
    let primary = eagledb(1, "none");
    let replica = ServerProcess::eagledb(&["--shards", "2", "--busy-reply-threshold", "3600000"]);
    replicate(&replica, &primary);
    assert_eq!(send_command(&primary, "PFADD visitors a b"), "1");
    catch_up(&primary, &replica);
    let script = "redis.log(redis.LOG_WARNING, 'holds its lock') while true do end";
    let mut reader = RawClient::connect(replica.address());
    reader.send(&["EVAL_RO", script, "1", "visitors"].map(str::as_bytes));
    wait_until(&replica, "the script runs", || replica.log().contains("holds its lock"));
    let before = send_command(&replica, "GET visitors");
    assert_eq!(send_command(&primary, "PFCOUNT visitors"), "2");
    catch_up(&primary, &replica);
    assert_eq!(send_command(&replica, "GET visitors"), before);
    assert_eq!(send_command(&replica, "PFCOUNT visitors"), "2");
}
