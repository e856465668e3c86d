//! Model-based tests of streams: the stored items, and what commands see of them.

use std::{collections::BTreeMap, ops::ControlFlow};

use super::{item::entry_key, *};
use crate::{
    WorkBudget,
    call::{DbId, UnixMs},
    keyspace::FoundKey,
    shard::{Shard, ShardConfig},
    value::STREAM,
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

fn shard(is_memory_only: bool) -> Shard {
    let config = ShardConfig { extent_size: 256 << 10, is_memory_only, ..ShardConfig::default() };
    let mut shard = Shard::new(config).expect("a shard");
    shard.now = NOW;
    shard
}

/// All items, checked in both directions.
fn read_items(shard: &Shard, found: FoundKey) -> Vec<(Vec<u8>, Vec<u8>)> {
    let entries = shard.entries(&STREAM, found).expect("a stream");
    let (mut up, mut down) = (Vec::new(), Vec::new());
    for (is_reverse, to) in [(false, &mut up), (true, &mut down)] {
        entries.for_each_from_rank(
            if is_reverse { entries.len() - 1 } else { 0 },
            is_reverse,
            |(key, value)| {
                to.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            },
        );
    }
    down.reverse();
    assert!(up == down && up.len() == entries.len());
    up
}

#[test]
#[ignore = "slow"]
fn a_stream_is_an_ordered_map() {
    // Random changes compared with a map: packed and large, on both kinds of log, with compaction
    // and reloads.
    let mut rng = fastrand::Rng::with_seed(5);
    for (in_place, items_max) in [(false, 30), (true, 30), (false, 90), (false, 2000), (true, 2000)]
    {
        let mut shard = shard(in_place);
        let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        for step in 0..8_000 {
            let key = shard.key(b"stream");
            let old = shard.find(DB, key, NOW);
            let mut changes = StreamChanges::new();
            changes.insert(entry_key(StreamId::ZERO), Some(vec![b'f'; 48]));
            for _ in 0..if rng.u8(..20) == 0 { rng.usize(..40) } else { rng.usize(..4) } {
                let id = StreamId { ms: rng.u64(..items_max / 2), seq: rng.u64(1..4) };
                let shrinks = model.len() as u64 > items_max || rng.u8(..3) == 0;
                let field = vec![rng.u8(..); rng.usize(..50)];
                let value = (!shrinks).then(|| {
                    let mut fields = Vec::new();
                    [&b"field"[..], &field].iter().for_each(|item| write_item(&mut fields, item));
                    fields
                });
                changes.insert(entry_key(id), value);
            }
            shard.change_stream(DB, key, old, &changes).expect("room");
            for (key, value) in changes {
                match value {
                    Some(value) => drop(model.insert(key.to_vec(), value)),
                    None => drop(model.remove(&key[..])),
                }
            }
            match rng.u32(..1000) {
                0..300 => drop(
                    shard.run_background(NOW, WorkBudget { records: 200, is_idle: rng.bool() }),
                ),
                300 => shard.reload(),
                301..330 => drop(shard.commit()),
                _ => {}
            }
            if step % 31 == 0 {
                let key = shard.key(b"stream");
                let found = shard.find(DB, key, NOW).expect("a stream stays");
                assert!(read_items(&shard, found).into_iter().eq(model.clone()), "step {step}");
                let id = StreamId { ms: rng.u64(..items_max / 2), seq: rng.u64(..4) };
                let stream = shard.stream(Some(found)).expect("a stream");
                let before = model.keys().skip(1).filter(|key| key[..] < id.to_bytes()[..]).count();
                assert_eq!((stream.len(), stream.entries_before(id)), (model.len() - 1, before));
            }
        }
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn groups_track_their_pending_entries() {
    // Groups with a common name prefix, and consumers that claim entries, packed and large.
    for pending in [3, 300] {
        let mut shard = shard(false);
        let key = shard.key(b"stream");
        let mut stream = shard.stream(None).expect("a stream begins");
        let id = |ms| StreamId { ms, seq: 0 };
        for name in [&b"group"[..], b"group2", b""] {
            stream.add_group(name, id(1), None);
            let mut group = stream.group(name).expect("it was added");
            for consumer in [&b"one"[..], b"two"] {
                let consumer = stream.add_consumer((name, &mut group), consumer, 7);
                for ms in 1..=pending {
                    // The second claims half of them from the first.
                    if consumer.number == 0 || ms % 2 == 0 {
                        let pending = PendingEntry {
                            consumer: consumer.number,
                            delivered_ms: ms,
                            delivery_count: 1,
                            release_order: 0,
                        };
                        stream.set_pending(group, id(ms), pending);
                    }
                }
            }
        }
        let changes = stream.into_changes();
        shard.change_stream(DB, key, None, &changes).expect("room");

        let found = shard.find(DB, key, NOW);
        let mut stream = shard.stream(found).expect("a stream");
        let mut names = Vec::new();
        stream.for_each_group(|name, group| {
            names.push((name.to_vec(), stream.pending_count(group), stream.consumer_count(group)));
        });
        let all = pending as usize;
        assert_eq!(
            names,
            [(vec![], all, 2), (b"group".to_vec(), all, 2), (b"group2".to_vec(), all, 2)]
        );
        let group = stream.group(b"group").expect("a group");
        assert_eq!(
            (stream.last_pending(group), stream.group_count(), stream.len()),
            (Some(id(pending)), 3, 0)
        );
        let two = stream.consumer(group, b"two").expect("a consumer");
        assert_eq!(stream.consumer_pending_count(group, two), all / 2);
        assert_eq!(stream.remove_consumer(group, b"two", two), all / 2);
        stream.remove_group(b"", stream.group(b"").expect("a group"));
        let changes = stream.into_changes();
        shard.change_stream(DB, key, found, &changes).expect("room");

        let found = shard.find(DB, key, NOW);
        let stream = shard.stream(found).expect("a stream");
        assert_eq!((stream.group_count(), stream.consumer_count(group)), (2, 1));
        assert_eq!(stream.pending_count(group), all - all / 2);
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn removing_a_consumer_removes_its_pending_entries() {
    // One of a group's three consumers is removed, with many pending entries among those of others.
    // The result equals removing each of its items by key. Then the group is removed.
    let mut rng = fastrand::Rng::with_seed(9);
    // The last number is the percentage of entries that are pending at that consumer.
    let cases =
        [(true, 40, 30), (false, 3000, 30), (true, 3000, 2), (false, 3000, 100), (true, 3000, 0)];
    for (in_place, entries, percent) in cases {
        let mut shard = shard(in_place);
        let (name, mut group) = (&b"group"[..], ConsumerGroup::default());
        let mut stream = shard.stream(None).expect("a new stream");
        stream.set_metadata(stream.metadata());
        stream.set_group(name, group);
        let consumers = [&b"a"[..], b"b", b"c"]
            .map(|consumer| (consumer, stream.add_consumer((name, &mut group), consumer, 1)));
        for ms in 1..entries {
            let owner = if rng.u8(..100) < percent { 1 } else { 2 * rng.usize(..2) };
            let (_, StreamConsumer { number, .. }) = consumers[owner];
            let pending = PendingEntry { consumer: number, ..PendingEntry::default() };
            stream.set_pending(group, StreamId { ms, seq: 0 }, pending);
        }
        let changes = stream.into_changes();
        let keys = [shard.key(b"one"), shard.key(b"other")];
        for key in keys {
            shard.change_stream(DB, key, None, &changes).expect("room");
        }
        let (removed_name, consumer) = consumers[1];
        let found = shard.find(DB, keys[0], NOW).expect("a stream");
        let count = shard.remove_consumer((DB, keys[0]), found, group, (removed_name, consumer));
        let found = shard.find(DB, keys[1], NOW).expect("a stream");
        let mut stream = shard.stream(Some(found)).expect("a stream");
        assert_eq!(count, Ok(stream.remove_consumer(group, removed_name, consumer)));
        let changes = stream.into_changes();
        shard.change_stream(DB, keys[1], Some(found), &changes).expect("room");
        let [one, other] = keys.map(|key| shard.find(DB, key, NOW).expect("a stream"));
        assert!(read_items(&shard, one) == read_items(&shard, other));
        let mut stream = shard.stream(Some(other)).expect("a stream");
        stream.remove_group(name, group);
        let changes = stream.into_changes();
        shard.change_stream(DB, keys[1], Some(other), &changes).expect("room");
        let found = shard.find(DB, keys[0], NOW).expect("a stream");
        shard.remove_group((DB, keys[0]), found, (name, group)).expect("room");
        let [one, other] = keys.map(|key| shard.find(DB, key, NOW).expect("a stream"));
        assert!(read_items(&shard, one) == read_items(&shard, other));
        shard.check().expect("the log's accounts");
    }
}

#[test]
#[ignore = "slow"]
fn the_oldest_pending_entries_are_those_that_a_full_scan_finds() {
    // Random deliveries at any time, acknowledgements, and entries that are deleted and added
    // again.
    let (mut rng, mut shard) = (fastrand::Rng::with_seed(9), shard(false));
    let (mut pending, mut deleted) = (BTreeMap::new(), std::collections::BTreeSet::new());
    let (key, group) = (shard.key(b"stream"), ConsumerGroup::default());
    for step in 0..12_000 {
        let found = shard.find(DB, key, NOW);
        let mut stream = shard.stream(found).expect("a stream");
        let until_ms = [u64::MAX, rng.u64(..=step)][rng.usize(..2)];
        let count = [1, 1, 5, 100, usize::MAX][rng.usize(..5)];
        let oldest = stream.oldest_pending(group, until_ms, count);
        let mut expected: Vec<(StreamId, PendingEntry)> = pending.clone().into_iter().collect();
        expected.retain(|(id, one)| one.delivered_ms <= until_ms && !deleted.contains(id));
        expected.sort_by_key(|(id, one)| (one.delivered_ms, *id));
        expected.truncate(count);
        assert_eq!(oldest, expected, "step {step}");
        let any = StreamId { ms: rng.u64(1..400), seq: 0 };
        let id = oldest.first().filter(|_| rng.bool()).map_or(any, |(id, _)| *id);
        match rng.u8(..10) {
            0 => {
                stream.remove_pending(group, id);
                pending.remove(&id);
            }
            1 if stream.remove(id) => drop(deleted.insert(id)),
            choice => {
                if !stream.contains(id) {
                    stream.add(id, [&b"field"[..], b"value"].into_iter());
                }
                if !deleted.remove(&id) {
                    let delivered_ms = if choice == 2 { rng.u64(..=step) } else { step };
                    let one = PendingEntry { delivered_ms, ..PendingEntry::default() };
                    stream.set_pending(group, id, one);
                    pending.insert(id, one);
                }
            }
        }
        let changes = stream.into_changes();
        shard.change_stream(DB, key, found, &changes).expect("free space");
    }
    assert!(pending.len() > 200, "the group is large enough for a window");
}

#[test]
fn pending_entries_are_found_by_consumer_and_lose_their_legacy_items() {
    // A packed and a large stream as format 8 wrote them. Random claims and acknowledgements follow
    // the first query. With the last consumer, all their items are gone.
    for count in [12, 5000] {
        let (mut rng, mut shard) = (fastrand::Rng::with_seed(2), shard(false));
        let (key, group) = (shard.key(b"stream"), ConsumerGroup::default());
        let consumers = [0, 1, 2].map(|number| StreamConsumer { number, ..Default::default() });
        let owned_by = |consumer| PendingEntry { consumer, ..PendingEntry::default() };
        let id = |ms| StreamId { ms, seq: 1 };
        let mut model: BTreeMap<_, _> = (0..count).map(|ms| (id(ms), rng.u64(..3))).collect();
        let mut changes = StreamChanges::from([(item::group_key(b"g"), Some(group.value()))]);
        for (id, owner) in &model {
            changes.insert(item::pending_key(0, *id), Some(owned_by(*owner).value()));
            changes.insert(item::consumer_pending_key(0, *owner, *id), Some(Vec::new()));
        }
        for _ in 0..60 {
            let found = shard.find(DB, key, NOW);
            shard.change_stream(DB, key, found, &changes).expect("room");
            let found = shard.find_after_reserve(DB, key);
            let items = shard.entries(&STREAM, found).expect("a stream").len();
            let mut stream = shard.stream(Some(found)).expect("a stream");
            let (consumer, mut ids) = (consumers[rng.usize(..3)], Vec::new());
            stream.for_each_consumer_pending(group, consumer, StreamId::ZERO, |id| {
                ids.push(id);
                ControlFlow::Continue(())
            });
            let owned = model.iter().filter(|(_, owner)| **owner == consumer.number);
            assert!(owned.map(|(id, _)| id).eq(&ids));
            assert_eq!(stream.consumer_pending_count(group, consumer), ids.len());
            let legacy = model.iter().map(|(id, owner)| item::consumer_pending_key(0, *owner, *id));
            assert_eq!(
                items,
                1 + model.len() + legacy.filter(|key| stream.get(key).is_some()).count()
            );
            let claimed = (rng.u64(..count)..).take(rng.usize(..6));
            let claimed: Vec<_> = claimed.map(|ms| (id(ms), owned_by(consumer.number))).collect();
            stream.set_all_pending(group, &claimed);
            model.extend(claimed.iter().map(|(id, pending)| (*id, pending.consumer)));
            let acked = id(rng.u64(..count));
            assert_eq!(stream.remove_pending(group, acked), model.remove(&acked).is_some());
            changes = stream.into_changes();
        }
        for consumer in consumers {
            let found = shard.find_after_reserve(DB, key);
            shard.remove_consumer((DB, key), found, group, (b"c", consumer)).expect("room");
        }
        let found = shard.find_after_reserve(DB, key);
        assert_eq!(read_items(&shard, found).len(), 1);
        assert_eq!(
            shard.stream(Some(found)).expect("a stream").pending_counts_by_consumer(group),
            []
        );
        shard.check().expect("the log's accounts");
    }
}
