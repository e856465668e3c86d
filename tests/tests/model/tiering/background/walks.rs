//! The compaction of an extent that becomes unreadable halfway.

use eagle_shard::call::DbId;

use super::{Host, with_value, words};

/// A shard whose disk has begun to fail during a walk. Each extent has keys between tombstones.
fn host_with_abandoned_walk() -> Host {
    let mut host = Host::empty(64 << 20);
    for number in 0..4000 {
        host.run(&with_value(&format!("SET kept:{number}"), 50));
        host.run(&with_value(&format!("SET deleted:{number}"), 400));
        host.sync();
        host.run(&words(&format!("DEL deleted:{number}")));
    }
    host.sync();
    host.turn_until("a partial walk", |shard| !shard.can_checkpoint());
    host.make_all_cold();
    host.failure_percent = 100;
    host.turn_until("a failed load", |shard| shard.cold_stats().read_errors > 0);
    (0..20).for_each(|_| host.turn());
    assert!(!host.shard.can_checkpoint());
    host
}

#[test]
fn a_walk_resumes_where_a_read_error_has_stopped_it() {
    // No tombstone may be processed twice.
    let mut host = host_with_abandoned_walk();
    host.failure_percent = 0;
    host.turn_until("the end of all walks", |shard| shard.can_checkpoint());
    host.check();
}

#[test]
fn a_walk_resumes_in_an_extent_that_counts_as_damaged() {
    // Commands fail during the same outage, which marks the extents of their keys.
    let mut host = host_with_abandoned_walk();
    let reads = || (0..4000).map(|number| words(&format!("STRLEN kept:{number}")));
    reads().for_each(|argv| drop(host.execute(DbId(0), &argv)));
    assert!(host.shard.damaged_extent_count() > 1);
    host.failure_percent = 0;
    host.settle();
    host.turn_until("the end of all walks", |shard| shard.can_checkpoint());
    host.check();
    reads().for_each(|argv| assert_eq!(host.run(&argv), b":50\r\n"));
}
