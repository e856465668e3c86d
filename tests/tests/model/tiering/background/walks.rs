//! The compaction of an extent that becomes unreadable halfway.

use super::{Host, with_value, words};

#[test]
fn a_walk_resumes_where_a_read_error_has_stopped_it() {
    // Each extent has live keys between tombstones, none of which may be processed twice.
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
    host.failure_percent = 0;
    host.turn_until("the end of all walks", |shard| shard.can_checkpoint());
    host.check();
}
