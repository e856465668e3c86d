//! Tests of compaction: how much dead space an idle core leaves, and how much one slice copies.

use eagle_pmem::RecordSizes;

use super::*;
use crate::{
    WorkBudget,
    call::DbId,
    shard::ShardConfig,
    tests::execute,
    value::{HASH, StringEncoding},
};

const DB: DbId = DbId(0);
const IDLE: WorkBudget = WorkBudget { records: 512, is_idle: true };

fn shard(is_memory_only: bool) -> Shard {
    Shard::new(ShardConfig { extent_size: 256 << 10, is_memory_only, ..ShardConfig::default() })
        .expect("a shard")
}

/// Fills a shard with strings and overwrites a third with longer ones, so that dead records are
/// spread over the log.
fn shard_with_dead_records(in_place: bool, now: UnixMs) -> Shard {
    let mut shard = shard(in_place);
    for (step, len) in [(1, 100), (3, 130)] {
        for number in (0..60_000).step_by(step) {
            let name = format!("key:{number}");
            let key = shard.key(name.as_bytes());
            let old = shard.find(DB, key, now);
            shard
                .put_string(DB, key, old, &vec![b'v'; len], None, StringEncoding::Raw)
                .expect("room");
        }
        shard.commit();
    }
    shard
}

/// Runs idle slices at a fixed time until no work is left.
fn run_until_idle(shard: &mut Shard, now: UnixMs) {
    while shard.run_background(now, IDLE).has_more_work {
        shard.commit();
    }
    shard.commit();
}

#[test]
fn references_are_recalled_for_space_and_for_tombstones() {
    // The log is far from its capacity, and only one freed extent is pinned.
    let set = |shard: &mut Shard, name: &[u8]| {
        let key = shard.key(name);
        let old = shard.find_even_if_expired(DB, key);
        shard.put_string(DB, key, old, &[1; 400], None, StringEncoding::Raw).expect("room");
        shard.commit();
        shard.find_even_if_expired(DB, key).expect("it was set")
    };
    for is_space_low in [true, false] {
        let mut shard = shard(false);
        let found = set(&mut shard, b"key");
        let pinned = shard.pin_bytes(shard.record(found).value()).expect("it is committed");
        for _ in 0..1000 {
            set(&mut shard, b"key");
        }
        shard.compact(0, false);
        assert!(shard.referenced_bytes() > 0 && !pinned.is_recalled());
        if is_space_low {
            shard.space.is_low = true;
        } else {
            let name = [b'k'; 200];
            for _ in 0..3000 {
                let (key, found) = (shard.key(&name), set(&mut shard, &name));
                shard.remove(DB, key, found);
            }
        }
        shard.compact(0, false);
        assert!(pinned.is_recalled(), "low space: {is_space_low}");
    }
}

#[test]
fn idle_shard_keeps_little_dead_space_and_no_free_extents() {
    // The idle bound applies immediately. After a time without appends the quiet bound applies,
    // which is lower in memory, and the memory of free extents is released too.
    for (in_place, idle_percent, percent) in [
        (true, DEAD_PERCENT_MAX_EAGER, DEAD_PERCENT_MAX_QUIET),
        (false, 35, DEAD_PERCENT_MAX_QUIET_ON_DISK),
    ] {
        let now = UnixMs(1_700_000_000_000);
        let mut shard = shard_with_dead_records(in_place, now);
        run_until_idle(&mut shard, now);
        let usage = shard.usage();
        assert!(usage.log_dead_bytes * 100 <= usage.log_bytes * idle_percent, "{usage:?}");
        assert!(
            usage.log_dead_bytes * 100 > usage.log_bytes * percent,
            "copying waits for quiet: {usage:?}"
        );
        run_until_idle(&mut shard, UnixMs(now.0 + QUIET_MS));
        let usage = shard.usage();
        assert!(usage.log_dead_bytes * 100 <= usage.log_bytes * percent, "{usage:?}");
        assert!(usage.log_free_bytes > 0, "{usage:?}");
        run_until_idle(&mut shard, UnixMs(now.0 + PURGE_AFTER_MS));
        assert_eq!(shard.usage().log_free_bytes, 0);
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn a_pool_retains_no_more_free_extents_than_it_fills_in_a_second() {
    // Ten keys are overwritten at 0.2, 0.6, 2 and 8 MB a second. Extents have 256 KiB.
    for (writes, extents) in [(50, 0..=0), (150, 1..=2), (500, 1..=EXTENTS_MIN), (2000, 1..=7)] {
        let (mut shard, mut now) = (shard(false), UnixMs(1_700_000_000_000));
        let mut free_bytes_max = 0;
        for _ in 0..10 {
            now.0 += 1000;
            for step in 0..writes {
                execute(&mut shard, &format!("set {} {}", step % 10, "v".repeat(4000)), now);
            }
            run_until_idle(&mut shard, now);
            free_bytes_max = free_bytes_max.max(shard.usage().log_free_bytes);
        }
        assert!(extents.contains(&(free_bytes_max >> 18)), "{writes} writes: {free_bytes_max} B");
        run_until_idle(&mut shard, UnixMs(now.0 + PURGE_AFTER_MS));
        assert_eq!(shard.usage().log_free_bytes, 0);
    }
}

#[test]
fn hot_keys_beside_cold_data_leave_little_dead_space() {
    // A twentieth of the keys is overwritten, so their records die at twenty times the mean rate.
    const HOT_KEYS: u32 = 2000;
    let (mut shard, mut now) = (shard(false), UnixMs(1_700_000_000_000));
    let (mut rng, mut peak_bytes) = (fastrand::Rng::with_seed(1), 0);
    for step in 0..50 * HOT_KEYS {
        let key = if step < 20 * HOT_KEYS { step } else { rng.u32(..HOT_KEYS) };
        execute(&mut shard, &format!("set {key} {}", "v".repeat(1000)), now);
        if step % 50 == 49 {
            now.0 += 10;
            run_until_idle(&mut shard, now);
            peak_bytes = peak_bytes.max(shard.usage().log_dead_bytes);
        }
    }
    assert!(peak_bytes < 2500 * u64::from(HOT_KEYS), "{peak_bytes} bytes");
}

#[test]
fn an_idle_core_copies_less_than_clients_write() {
    // Uniform overwrites at a heavy rate, at a moderate one, and in bursts with pauses. A long
    // pause then removes most of the dead space.
    const KEYS: u64 = 4000;
    const VALUE: [u8; 4000] = [b'v'; 4000];
    for (pause_ms, copied_percent_max) in [(2, 35), (100, 100), (2000, 105)] {
        let (mut shard, mut now) = (shard(false), UnixMs(1_700_000_000_000));
        let (mut rng, mut copied_before) = (fastrand::Rng::with_seed(1), 0);
        for step in 0..8 * KEYS {
            let name = if step < KEYS { step } else { rng.u64(..KEYS) }.to_string();
            let key = shard.key(name.as_bytes());
            let old = shard.find(DB, key, now);
            shard.put_string(DB, key, old, &VALUE, None, StringEncoding::Raw).expect("room");
            if step % 50 == 49 {
                run_until_idle(&mut shard, now);
                now.0 += pause_ms;
                run_until_idle(&mut shard, now);
            }
            if step == 4 * KEYS {
                copied_before = shard.stats.moved_bytes;
            }
        }
        let written = 4 * KEYS * VALUE.len() as u64;
        let percent = (shard.stats.moved_bytes - copied_before) * 100 / written;
        assert!(percent <= copied_percent_max, "{percent} % with pauses of {pause_ms} ms");
        run_until_idle(&mut shard, UnixMs(now.0 + LONG_PAUSE_MS));
        let usage = shard.usage();
        assert!(usage.log_dead_bytes * 100 <= usage.log_bytes * DEAD_PERCENT_MAX_QUIET_ON_DISK);
    }
}

#[test]
fn dead_space_after_a_bulk_load_stays_near_its_steady_state() {
    // By their price alone, no extent would be overdue before more than a third of all is dead.
    const KEYS: u64 = 12_000;
    let (mut shard, mut now) = (shard(false), UnixMs(1_700_000_000_000));
    let (mut rng, mut peak_percent) = (fastrand::Rng::with_seed(1), 0);
    for step in 0..2 * KEYS {
        let name = if step < KEYS { step } else { rng.u64(..KEYS) }.to_string();
        let key = shard.key(name.as_bytes());
        let old = shard.find(DB, key, now);
        shard.put_string(DB, key, old, &[b'v'; 4000], None, StringEncoding::Raw).expect("room");
        if step % 50 == 49 {
            now.0 += 100;
            run_until_idle(&mut shard, now);
            let usage = shard.usage();
            peak_percent = peak_percent.max(usage.log_dead_bytes * 100 / usage.log_bytes);
        }
    }
    assert!((25..=30).contains(&peak_percent), "{peak_percent} %");
}

#[test]
#[ignore = "slow"]
fn the_items_of_capped_collections_are_copied_at_most_once() {
    // A short item is written alone and in a node, which compaction separates from the dead
    // records around it. A long one is written once. The oldest extents die without copies.
    const KEYS: u32 = 200;
    const ITEMS: u32 = 300 * KEYS;
    let stream = ["xadd # MAXLEN ~ 300 * body @"].as_slice();
    let list = ["lpush # @", "ltrim # 0 299"].as_slice();
    for (lines, len, written_max) in [(stream, 200, 800), (list, 200, 730), (list, 700, 1000)] {
        let config =
            ShardConfig { extent_size: 512 << 10, is_memory_only: false, ..ShardConfig::default() };
        let (mut shard, mut now) = (Shard::new(config).unwrap(), UnixMs(1_700_000_000_000));
        let (mut rng, mut start, mut peak_percent) = (fastrand::Rng::with_seed(1), 0, 0);
        for step in 0..4 * ITEMS {
            let (key, item) = (rng.u32(..KEYS).to_string(), "v".repeat(len));
            for line in lines {
                execute(&mut shard, &line.replace('#', &key).replace('@', &item), now);
            }
            if step % 50 == 49 {
                now.0 += 50;
                run_until_idle(&mut shard, now);
            }
            let usage = shard.log.usage();
            if step <= 2 * ITEMS {
                start = shard.log_position().raw();
            } else {
                peak_percent = peak_percent.max(usage.bytes_dead * 100 / usage.bytes);
            }
        }
        let written = (shard.log_position().raw() - start) / u64::from(2 * ITEMS);
        assert!(written <= written_max, "{written} bytes for {len} by {lines:?}");
        assert!(peak_percent < 28, "{peak_percent} % are dead with {len} bytes by {lines:?}");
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
    let (mut max_moved, mut moved) = (0, 0);
    while shard.run_background(now, WorkBudget { records: 64, is_idle: true }).has_more_work {
        max_moved = max_moved.max(shard.stats.moved_bytes - moved);
        moved = shard.stats.moved_bytes;
    }
    assert!(moved > 1 << 20, "records were moved: {moved}");
    assert!(
        max_moved <= (RECORDS_PER_PREFETCH_BATCH as u64 + 2) * (32 << 10),
        "{max_moved} bytes in one slice"
    );
}

#[test]
fn compaction_debt_is_spread_over_many_slices() {
    // After many appends, with two in three records live, the copying is spread over many slices.
    let now = UnixMs(1_700_000_000_000);
    let mut shard = shard_with_dead_records(true, now);
    let (mut max_moved, mut moved) = (0, 0);
    while shard.run_background(now, WorkBudget { records: 1, is_idle: true }).has_more_work {
        max_moved = max_moved.max(shard.stats.moved_bytes - moved);
        moved = shard.stats.moved_bytes;
    }
    let step = RECORDS_PER_RECLAIM_CALL as u64 * 200;
    let limit = 128 << 10;
    assert!((limit..limit + step).contains(&max_moved), "{max_moved} bytes in one slice");
}

#[test]
fn collection_can_be_evicted_between_its_elements() {
    // Large hashes share extents with their elements, so an evicting walk finds elements of hashes
    // that it has just evicted.
    let mut shard = shard(false);
    shard.config.packed_limits.hash.entries_max = 2;
    let policy = Some(crate::EvictPolicy { volatile: false, order: crate::EvictionOrder::Random });
    shard.set_eviction(crate::EvictionConfig { policy, ..crate::EvictionConfig::default() });
    for number in 0..2_000 {
        let name = format!("key:{number}");
        let key = shard.key(name.as_bytes());
        let fields = [b"a", b"b", b"c"].map(|field| (&field[..], &[b'v'; 100][..]));
        shard.put_entries(&HASH, DB, key, None, fields.into_iter()).expect("room");
    }
    shard.commit();
    while shard.len(DB) > 1_000
        && shard.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::Evicting).is_some()
    {}
    assert!(shard.len(DB) < 1_900, "{} are left", shard.len(DB));
    shard.check().expect("the log's accounts");
}

/// Removes a key if it exists, and otherwise sets it.
fn toggle_key(shard: &mut Shard, name: &str, value: &[u8], now: UnixMs) {
    let key = shard.key(name.as_bytes());
    shard.stats.writes += 1;
    shard.reserve_tombstones(RecordSizes::contiguous(100)).expect("room");
    match shard.find(DB, key, now) {
        Some(found) => shard.remove(DB, key, found),
        None => shard.put_string(DB, key, None, value, None, StringEncoding::Raw).expect("room"),
    }
}

#[test]
fn removals_do_not_copy_the_remaining_keys_again_and_again() {
    // Keys are removed in a scattered order. A pause then drops those tombstones that are not in
    // the open extent.
    const KEYS: u64 = 80_000;
    let (mut shard, mut now) = (shard(false), UnixMs(1_700_000_000_000));
    for step in 0..KEYS * 8 / 5 {
        let name = format!("key:{:024}", if step < KEYS { step } else { step * 7919 % KEYS });
        toggle_key(&mut shard, &name, b"v", now);
        if step % 100 == 0 {
            now.0 += 10;
            run_until_idle(&mut shard, now);
        }
    }
    assert!(shard.stats.moved_bytes < KEYS * 60, "{} bytes", shard.stats.moved_bytes);
    [0, QUIET_MS].into_iter().for_each(|pause| run_until_idle(&mut shard, UnixMs(now.0 + pause)));
    let left = shard.log.usage().bytes_tombstones;
    assert!(left < shard.config.extent_size as u64, "{left} bytes");
}

const FILE_EXTENT_BYTES: u64 = 64 << 10;

/// An empty shard with a simulated file.
fn shard_with_file(now: UnixMs) -> Shard {
    let config = ShardConfig { extent_size: FILE_EXTENT_BYTES as usize, ..ShardConfig::default() };
    let mut shard = Shard::with_image(&config, &[0; 8192], None, false).expect("a shard");
    shard.continue_loading(now, 1).expect("an empty pool");
    shard
}

/// Like [`run_until_idle`] with a file. As in the server, only a new position causes a commit.
fn run_until_synced(shard: &mut Shard, now: UnixMs) {
    loop {
        let has_more_work = shard.run_background(now, IDLE).has_more_work;
        if shard.next_growth().is_some() {
            shard.on_grown().expect("memory");
        }
        let has_changed = shard.log.synced_position() < shard.log_position();
        if has_changed {
            let position = shard.commit().position;
            shard.on_written(position);
        }
        if has_changed || shard.wants_sync_to_free_space() {
            let ticket = shard.begin_sync();
            shard.end_sync(ticket);
        } else if !has_more_work {
            return;
        }
    }
}

#[test]
fn an_open_extent_does_not_keep_tombstones_in_a_pause() {
    // A pause among the deletes moves some keys to the open extent of compaction. They die there,
    // so all later tombstones are needed until it is sealed, synced and compacted.
    const KEYS: usize = 30_000;
    let bytes_left = |(kept, pause_after, last_pause_ms): (usize, usize, u64)| {
        let mut now = UnixMs(1_700_000_000_000);
        let mut shard = shard_with_file(now);
        for (step, number) in (0..KEYS).chain(kept..KEYS).enumerate() {
            if step % 100 == 0 {
                run_until_synced(&mut shard, now);
            }
            if step == KEYS + pause_after {
                now.0 += QUIET_MS;
                run_until_synced(&mut shard, now);
            }
            toggle_key(&mut shard, &format!("key:{number:024}"), b"v", now);
        }
        for pause_ms in [0, last_pause_ms] {
            run_until_synced(&mut shard, UnixMs(now.0 + pause_ms));
        }
        shard.check().expect("the log's accounts");
        shard.log.usage().bytes_tombstones
    };
    let cases =
        (3000..9000).step_by(500).flat_map(|at| [(0, at, QUIET_MS), (1, at, LONG_PAUSE_MS)]);
    let left: Vec<_> = cases.map(|case| (case, bytes_left(case))).collect();
    assert!(left.iter().all(|(_, bytes)| *bytes < FILE_EXTENT_BYTES / 8), "{left:?}");
}

#[test]
fn a_small_log_does_not_copy_the_tombstones_of_a_queue() {
    // One dead record among the cold keys is older than all tombstones, so only the filter of dead
    // keys can drop them. Each job has its own key, or all have the same one, like a lock.
    const JOBS: u64 = 60_000;
    let copied_per_job = |(cold_keys, job_keys): (u64, u64)| {
        let mut now = UnixMs(1_700_000_000_000);
        let mut shard = shard_with_file(now);
        let jobs = (0..JOBS).flat_map(|job| [cold_keys + job % job_keys; 2]);
        for (step, number) in (0..cold_keys).chain([0]).chain(jobs).enumerate() {
            if step % 100 == 0 {
                now.0 += 10;
                run_until_synced(&mut shard, now);
            }
            toggle_key(&mut shard, &format!("{number:08}"), b"12345678", now);
        }
        shard.check().expect("the log's accounts");
        shard.stats.moved_bytes / JOBS
    };
    // The cold keys fill one to ten extents. A job writes about 50 bytes.
    let cases = [2000, 4000, 8000, 20_000].into_iter().flat_map(|keys| [(keys, JOBS), (keys, 1)]);
    let copied: Vec<_> = cases.map(|case| (case, copied_per_job(case))).collect();
    assert!(copied.iter().all(|(_, bytes)| *bytes < 10), "{copied:?}");
}

#[test]
fn long_turns_outrun_neither_compaction_nor_the_release_of_memory() {
    // Each turn appends 4 MB, as a script can, and is followed by one slice of a busy core. The
    // keys are either few, so that whole extents die, or so many that live records must move.
    const VALUE: [u8; 4000] = [b'v'; 4000];
    for keys in [10, 2000] {
        let (now, mut rng) = (UnixMs(1_700_000_000_000), fastrand::Rng::with_seed(1));
        let mut shard = shard(false);
        for turn in 0..20 {
            for _ in 0..2000 {
                toggle_key(&mut shard, &rng.u32(..keys).to_string(), &VALUE, now);
            }
            shard.run_background(now, WorkBudget { records: 64, is_idle: false });
            shard.commit();
            let surplus = shard.footprint().surplus;
            assert!(surplus < 20 << 20, "{surplus} bytes after turn {turn} with {keys} keys");
        }
    }
}
