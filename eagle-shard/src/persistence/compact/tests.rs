//! Tests of compaction: how much dead space an idle core leaves, and how much one slice copies.

use super::*;
use crate::{
    Budget,
    call::DbId,
    shard::ShardConfig,
    value::{Encoding, HASH},
};

const DB: DbId = DbId(0);
const IDLE: Budget = Budget { records: 512, is_idle: true };

fn shard(in_place: bool) -> Shard {
    Shard::new(ShardConfig { extent_size: 256 << 10, in_place, ..ShardConfig::default() })
        .expect("a shard")
}

/// Fills a shard with strings and overwrites a third with longer ones, so that dead records are
/// spread over the log.
fn with_dead(in_place: bool, now: UnixMs) -> Shard {
    let mut shard = shard(in_place);
    for (step, len) in [(1, 100), (3, 130)] {
        for number in (0..60_000).step_by(step) {
            let name = format!("key:{number}");
            let key = shard.key(name.as_bytes());
            let old = shard.find(DB, key, now);
            shard.put_string(DB, key, old, &vec![b'v'; len], None, Encoding::Raw).expect("room");
        }
        shard.commit();
    }
    shard
}

/// Runs idle slices at a fixed time until no work is left.
fn rest(shard: &mut Shard, now: UnixMs) {
    while shard.background(now, IDLE).more {
        shard.commit();
    }
    shard.commit();
}

#[test]
fn a_shard_at_rest_keeps_little_that_is_dead_and_nothing_that_is_free() {
    // The eager bound applies immediately. After a time without appends the quiet bound applies,
    // which is lower in memory, and the memory of free extents is released too.
    for (in_place, percent) in [(true, QUIET_PERCENT), (false, QUIET_PERCENT_ON_MEDIUM)] {
        let now = UnixMs(1_700_000_000_000);
        let mut shard = with_dead(in_place, now);
        rest(&mut shard, now);
        let usage = shard.usage();
        assert!(usage.log_dead_bytes * 100 <= usage.log_bytes * EAGER_PERCENT, "{usage:?}");
        assert!(
            usage.log_dead_bytes * 100 > usage.log_bytes * percent,
            "copying waits for quiet: {usage:?}"
        );
        assert!(usage.log_free_bytes > 0, "free extents are retained for reuse: {usage:?}");
        rest(&mut shard, UnixMs(now.0 + QUIET_MS));
        let usage = shard.usage();
        assert!(usage.log_dead_bytes * 100 <= usage.log_bytes * percent, "{usage:?}");
        assert_eq!(usage.log_free_bytes, 0, "{usage:?}");
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn a_slice_over_long_records_copies_no_more_than_one_over_short_ones() {
    // Packed hashes of 30 KiB, many of them dead: a slice of 64 records exceeds its bytes by at
    // most one batch, and does not move 64 records.
    let now = UnixMs(1_700_000_000_000);
    let mut shard = shard(true);
    let fields: Vec<_> = (0..512).map(|number| format!("{number:03}").into_bytes()).collect();
    for number in 0..400 {
        let name = format!("key:{number}");
        let key = shard.key(name.as_bytes());
        shard
            .put_entries(
                &HASH,
                DB,
                key,
                None,
                fields.iter().map(|field| (&field[..], &[b'v'; 55][..])),
            )
            .expect("room");
    }
    for number in (0..400).step_by(2) {
        let name = format!("key:{number}");
        let key = shard.key(name.as_bytes());
        let found = shard.find(DB, key, now).expect("it was set");
        shard.remove(DB, key, found);
    }
    let (mut most, mut moved) = (0, 0);
    while shard.background(now, Budget { records: 64, is_idle: true }).more {
        most = most.max(shard.stats.moved_bytes - moved);
        moved = shard.stats.moved_bytes;
    }
    assert!(moved > 1 << 20, "records were moved: {moved}");
    assert!(most <= (BATCH as u64 + 2) * (32 << 10), "{most} bytes in one slice");
}

#[test]
fn a_slice_that_is_behind_copies_a_part_of_what_it_should() {
    // After many appends, with two in three records live, the copying is spread over many slices.
    let now = UnixMs(1_700_000_000_000);
    let mut shard = with_dead(true, now);
    let (mut most, mut moved) = (0, 0);
    while shard.background(now, Budget { records: 1, is_idle: true }).more {
        most = most.max(shard.stats.moved_bytes - moved);
        moved = shard.stats.moved_bytes;
    }
    let step = STEP_RECORDS as u64 * 200;
    assert!(
        (PACE_MOVED_BYTES_MAX..PACE_MOVED_BYTES_MAX + step).contains(&most),
        "{most} bytes in one slice"
    );
}

#[test]
fn a_collection_may_leave_between_its_elements() {
    // Large hashes share extents with their elements, so an evicting walk finds elements of hashes
    // that it has just evicted.
    let mut shard = shard(false);
    let policy = Some(crate::Policy { volatile: false, order: crate::Order::Chance });
    shard.set_eviction(crate::Eviction { policy, ..crate::Eviction::default() });
    for number in 0..2_000 {
        let name = format!("key:{number}");
        let key = shard.key(name.as_bytes());
        let fields = [b"a", b"b", b"c"].map(|field| (&field[..], &[b'v'; 100][..]));
        shard.put_entries(&HASH, DB, key, None, fields.into_iter()).expect("room");
    }
    shard.commit();
    while shard.len(DB) > 1_000 && shard.reclaim(STEP_RECORDS, Urgency::Evicting).is_some() {}
    assert!(shard.len(DB) < 1_900, "{} are left", shard.len(DB));
    shard.check().expect("the log's accounts");
}
