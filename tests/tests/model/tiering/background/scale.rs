//! Memory and reads follow what is stored and what is asked for, not the pool's size or its past.

use std::collections::BTreeSet;

use eagle_shard::call::DbId;

use super::{EXTENT_BYTES, Host, config, with_value, words};

impl Host {
    pub(super) fn run_line(&mut self, line: &str) -> String {
        String::from_utf8(self.run(&words(line))).expect("text")
    }
}

#[test]
fn a_removed_hash_leaves_the_schedule_of_field_expiries() {
    // The schedule counts as memory, and each way to lose a hash returns that.
    let removals = ["DEL #", "SET # v", "HDEL # f", "PEXPIRE # 1", "RENAME # #x,DEL #x", "FLUSHDB"];
    for removal in removals.into_iter().chain(["SWAPDB 0 1,SWAPDB 1 0,DEL #"]) {
        let mut host = Host::empty(1 << 30);
        let empty = host.shard.usage().other_bytes;
        (0..100).for_each(|key| _ = host.run_line(&format!("HSETEX {key} EX 9999 FIELDS 1 f v")));
        assert!(host.shard.usage().other_bytes > empty + 4000);
        for key in 0..100 {
            let lines = removal.replace('#', &key.to_string());
            lines.split(',').for_each(|line| _ = host.run_line(line));
        }
        host.turn_until(removal, |shard| shard.usage().other_bytes == empty);
    }
}

#[test]
fn fields_of_cold_hashes_expire_after_a_swap_of_databases() {
    // The schedule moves with the database.
    let mut host = Host::empty(1 << 30);
    for key in 0..100 {
        host.run(&with_value(&format!("HSETEX {key} PX 500 FIELDS 1 f"), 8000));
    }
    host.make_all_cold();
    (0..200).for_each(|_| host.turn());
    host.run_line("SWAPDB 0 1");
    assert_eq!(host.shard.count_expiring_hashes().get(&DbId(1)), Some(&100));
    host.turn_until("expiry", |shard| shard.is_empty());
}

#[test]
fn sparse_expiries_do_not_reread_the_pool() {
    // Each extent has a key that expires each minute. For half an hour they are removed in time,
    // and no extent is loaded again.
    let (mut host, keys) = (Host::empty(1 << 30), 10_000);
    for key in 0..keys {
        host.run(&with_value(&format!("SETEX key:{key} {}", 60 * (1 + key % 1000)), 100));
    }
    host.make_all_cold();
    for minute in 1..=30 {
        host.now.0 += 60_000;
        host.turn_until("expiry", |shard| shard.usage().keys == keys - 10 * minute);
    }
    let loads = host.shard.cold_stats().extent_loads;
    assert!((8..=12).contains(&loads), "{loads} loads of 10 extents");
    host.check();
}

#[test]
fn scattered_expiries_load_each_extent_a_few_times() {
    // All keys expire within an hour. The loads include those of compaction.
    let (mut host, keys) = (Host::empty(1 << 30), 1800);
    host.maxmemory = Some(2 << 20);
    for key in 0..keys {
        host.load(&format!("SETEX key:{key} {}", 60 * (1 + key * 37 % 60)), 4000, 8);
    }
    host.make_all_cold();
    host.now.0 += 60_000;
    for minute in 1..=60 {
        host.now.0 += 60_000;
        (0..50).for_each(|_| host.turn());
        host.turn_until("expiry", |shard| shard.usage().keys <= keys - keys / 60 * minute);
    }
    let loaded = host.shard.cold_stats().extent_loads as usize * EXTENT_BYTES;
    assert!(loaded < 4 * keys * 4000, "{loaded} bytes were loaded");
    host.check();
}

#[test]
fn a_scan_returns_fewer_entries_if_they_do_not_fit_in_memory() {
    // A command may fetch 4 MiB, and its `COUNT` asks for 12.
    for (write, scan) in [("SET", "SCAN #"), ("HSET hash", "HSCAN hash # NOVALUES")] {
        let mut host = Host::empty(1 << 30);
        host.maxmemory = Some(2 << 20);
        (0..600).for_each(|key| _ = host.run(&with_value(&format!("{write} key:{key}"), 20_000)));
        host.make_all_cold();
        let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
        while found.is_empty() || cursor != "0" {
            host.turn();
            let reply = host.run_line(&format!("{} COUNT 1000", scan.replace('#', &cursor)));
            reply.lines().nth(2).expect("a cursor").clone_into(&mut cursor);
            found.extend(reply.lines().filter(|line| line.starts_with("key:")).map(str::to_owned));
        }
        assert_eq!(found.len(), 600, "{scan}");
    }
}

#[test]
fn a_renamed_or_copied_hash_is_scheduled_for_field_expiry() {
    // It is so at once, without a pass over the keys. The longer value makes the hash large.
    for (line, hashes) in [("RENAME a b", 1), ("MOVE a 1", 1), ("COPY a b", 2)] {
        for len in [10, 20_000] {
            let mut host = Host::empty(1 << 30);
            host.run(&with_value("HSETEX a PX 500 FIELDS 1 f", len));
            host.run_line(line);
            assert_eq!(host.shard.count_expiring_hashes().values().sum::<u64>(), hashes, "{line}");
            host.turn_until("expiry", |shard| shard.is_empty());
        }
    }
}

#[test]
fn a_removal_beyond_the_fetch_limit_keeps_only_prefixes() {
    // A command may fetch 4 MiB, and each of these removes 12 MB. None stalls, a failed read
    // changes nothing, and the removal survives a crash.
    let names = (1..600).map(|name| name.to_string()).collect::<Vec<_>>().join(" ");
    for (write, len, removal, count) in [
        ("RPUSH k", 20_000, "LTRIM k 7 7", "LLEN k"),
        ("RPUSH k", 1000, "LTRIM k 9001 9001", "LLEN k"),
        ("XADD k * f", 20_000, "XTRIM k MAXLEN 1", "XLEN k"),
        ("XADD k * f", 1000, "XADD k MAXLEN 1 * f v", "XLEN k"),
        ("HSET k #", 20_000, &format!("HDEL k {names}"), "HLEN k"),
        ("HSETEX k EX 999 FIELDS 1 #", 20_000, &format!("HDEL k {names}"), "HLEN k"),
        ("SETEX # 999", 20_000, &format!("DEL {names}"), "EXISTS 0 1 599"),
        ("RPUSH #,EXPIRE # 999,RPUSH # a", 16_000, &format!("UNLINK {names}"), "EXISTS 0 1 599"),
    ] {
        let mut host = Host::empty(1 << 30);
        for nth in 0..12_000_000 / len {
            let lines = write.replace('#', &nth.to_string());
            let mut lines = lines.split(',');
            host.run(&with_value(lines.next().expect("a command"), len));
            lines.for_each(|line| _ = host.run_line(line));
        }
        host.make_all_cold();
        host.maxmemory = Some(2 << 20);
        host.report_budget();
        // The deletion of whole keys cannot fail, as the next test shows.
        if !count.starts_with("EXISTS") {
            let before = host.run_line(count);
            host.failure_percent = 20;
            assert_eq!(host.execute(DbId(0), &words(removal)), b"-Failed", "{write}");
            host.failure_percent = 0;
            host.complete_all_reads();
            assert_eq!(host.run_line(count), before, "{write}");
        }
        host.run_line(removal);
        let cache_bytes = host.shard.cold_stats().cache_bytes;
        // The sizes of missing records are estimates, so more than the limit may be read whole.
        assert!(cache_bytes < 10 << 20, "{write}: {cache_bytes} bytes");
        assert_eq!(host.run_line(count), ":1\r\n", "{write}");
        host.check();
        host.sync();
        let mut restarted = Host::open(&config(1 << 30), &host.file, None);
        assert_eq!(restarted.run_line(count), ":1\r\n", "{write} after a crash");
    }
}

#[test]
fn keys_that_cannot_be_read_are_deleted() {
    // A fifth of the reads fail. The deletion survives a crash, and spares the other key.
    let mut host = Host::empty(1 << 30);
    (0..600).for_each(|nth| _ = host.run(&with_value(&format!("SETEX {nth} 999"), 20_000)));
    host.make_all_cold();
    let names = (1..600).map(|name| name.to_string()).collect::<Vec<_>>().join(" ");
    host.failure_percent = 20;
    assert_eq!(host.execute(DbId(0), &words(&format!("DEL {names}"))), b":599\r\n");
    host.failure_percent = 0;
    host.complete_all_reads();
    host.sync();
    let restarted = Host::open(&config(1 << 30), &host.file, None);
    for mut host in [host, restarted] {
        assert_eq!(
            ["DBSIZE", "STRLEN 0"].map(|line| host.run_line(line)),
            [":1\r\n", ":20000\r\n"]
        );
    }
}

#[test]
fn cold_pending_entries_are_indexed_by_consumer_while_they_change() {
    // Failed reads interrupt the scan, and entries before and after its cursor are claimed.
    let mut host = Host::empty(1 << 30);
    (1..=9000).for_each(|id| _ = host.run_line(&format!("XADD s {id} f v")));
    host.run_line("XGROUP CREATE s g 0");
    (0..90).for_each(|_| _ = host.run_line("XREADGROUP GROUP g a COUNT 100 STREAMS s >"));
    host.make_all_cold();
    let mut interruptions = 0;
    for round in 1..=40 {
        host.failure_percent = 40;
        interruptions += u32::from(host.execute(DbId(0), &words("XPENDING s g")) == b"-Failed");
        host.failure_percent = 0;
        host.complete_all_reads();
        host.run_line(&format!("XCLAIM s g b 0 {round} {}", 7000 - round));
    }
    assert!(interruptions > 3, "{interruptions}");
    assert_eq!(host.run_line("XGROUP DELCONSUMER s g b"), ":80\r\n");
    assert!(host.run_line("XPENDING s g").ends_with("*1\r\n*2\r\n$1\r\na\r\n$4\r\n8920\r\n"));
    host.check();
}
