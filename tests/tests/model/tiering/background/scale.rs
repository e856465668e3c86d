//! Memory and reads follow what is stored and what is asked for, not the pool's size or its past.

use std::collections::BTreeSet;

use eagle_shard::call::DbId;

use super::{Host, with_value, words};

impl Host {
    fn run_line(&mut self, line: &str) -> String {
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
