//! Model-based tests of lists and streams in nodes: random changes, compaction, and reopening from
//! the pool's bytes, with and without a checkpoint.

use std::{collections::BTreeMap, ops::ControlFlow};

use eagle_pmem::Checkpoint;

use crate::{
    Budget,
    call::{DbId, UnixMs},
    shard::{Shard, ShardConfig},
    value::{
        LIST,
        stream::{Changes, ItemKey, StreamId},
    },
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

/// A shard, and the bytes of its pool.
struct Bed {
    config: ShardConfig,
    shard: Shard,
    pool: Vec<u8>,
    checkpoint: Option<Checkpoint>,
}

impl Bed {
    fn new() -> Self {
        let config = ShardConfig {
            extent_size: 128 << 10,
            capacity_max: 64 << 20,
            ..ShardConfig::default()
        };
        let pool = vec![0; 8192];
        let shard = Shard::with_image(&config, &pool, None, false).expect("a small shard");
        let mut bed = Self { config, shard, pool, checkpoint: None };
        bed.shard.load(NOW, 1).expect("nothing is there");
        bed.commit();
        bed
    }

    /// Writes and syncs all that was changed.
    fn commit(&mut self) {
        loop {
            let commit = self.shard.commit();
            let (position, ranges) = (commit.position, commit.ranges.to_vec());
            for range in ranges {
                let (start, end) = (range.start as usize, range.end as usize);
                self.pool.resize(self.pool.len().max(end), 0);
                self.pool[start..end].copy_from_slice(self.shard.pool_bytes(range));
            }
            self.shard.written(position);
            let mark = self.shard.begin_sync();
            self.shard.end_sync(mark);
            if position == self.shard.position() {
                return;
            }
        }
    }

    /// Does background work, and occasionally commits, takes a checkpoint or reopens the shard.
    fn step(&mut self, rng: &mut fastrand::Rng) {
        self.shard.background(NOW, Budget { records: rng.usize(..200), is_idle: rng.bool() });
        if self.shard.next_growth().is_some() {
            self.shard.grown().expect("memory");
        }
        match rng.u32(..400) {
            0..60 => self.commit(),
            60..63 => self.take_checkpoint(),
            63..66 => self.open_again(),
            _ => {}
        }
    }

    fn take_checkpoint(&mut self) {
        self.commit();
        self.shard.want_checkpoint();
        let mut bytes = Vec::new();
        while !self.shard.is_checkpoint_complete() {
            self.shard.background(NOW, Budget { records: 10_000, is_idle: true });
            bytes.extend(self.shard.take_checkpoint_bytes());
        }
        bytes.extend(self.shard.take_checkpoint_bytes());
        self.commit();
        self.shard.end_checkpoint();
        self.checkpoint =
            Some(Checkpoint::of_bytes(&bytes, self.config.pool_id).expect("it is whole"));
    }

    fn open_again(&mut self) {
        self.commit();
        let checkpoint = self.checkpoint.take();
        self.shard = Shard::with_image(&self.config, &self.pool, checkpoint.as_ref(), false)
            .expect("a small shard");
        while self.shard.loading().is_some_and(|loading| loading.bytes_done < loading.bytes_total) {
            self.shard.load(NOW, 100).expect("a sound pool");
        }
        self.shard.load(NOW, 1).expect("a sound pool");
        assert_eq!(self.shard.took_checkpoint(), checkpoint.is_some());
        self.commit();
        self.shard.check().expect("the log's accounts");
    }
}

#[test]
fn a_list_of_nodes_is_a_vector_that_lasts() {
    // Queues, stacks, changes in the middle, and items that are too long for a node.
    let mut rng = fastrand::Rng::with_seed(3);
    for way in 0..4 {
        let (mut bed, mut model) = (Bed::new(), Vec::<Vec<u8>>::new());
        for step in 0..3_000 {
            let old = bed.shard.find(DB, bed.shard.key(b"list"), NOW);
            let count = [1, 1, 1, 5, 100][rng.usize(..5)];
            let (at, taken, put) = match (way, rng.u8(..10)) {
                (0, 0..6) | (1, 6..9) => (model.len(), 0, count),
                (1, 0..6) | (2, 0..4) => (0, 0, count),
                (0 | 1, _) => (0, count.min(model.len()), 0),
                (2, _) => (model.len() - count.min(model.len()), count.min(model.len()), 0),
                _ => {
                    let at = rng.usize(..=model.len());
                    let taken = rng.usize(..=(model.len() - at).min(count));
                    (at, taken, if model.len() < 3000 { rng.usize(..=count) } else { 0 })
                }
            };
            let len = if rng.u8(..50) == 0 { 2000 } else { rng.usize(1..40) };
            let items: Vec<Vec<u8>> =
                (0..put).map(|nth| format!("{:0>len$}", step * 1000 + nth).into_bytes()).collect();
            let given: Vec<&[u8]> = items.iter().map(Vec::as_slice).collect();
            if old.is_some() || put > 0 {
                let key = bed.shard.key(b"list");
                let len =
                    bed.shard.splice_list(DB, key, old, at..at + taken, &given).expect("room");
                model.splice(at..at + taken, items);
                assert_eq!(len, model.len());
            }
            bed.step(&mut rng);
            if step % 61 == 0 {
                let mut shown = Vec::new();
                if let Some(found) = bed.shard.find(DB, bed.shard.key(b"list"), NOW) {
                    bed.shard.entries(&LIST, found).expect("a list").items(0, false, |item| {
                        shown.push(item.to_vec());
                        ControlFlow::Continue(())
                    });
                }
                assert!(shown == model, "way {way}, step {step}");
            }
        }
        bed.open_again();
    }
}

#[test]
fn a_stream_of_nodes_is_a_map_that_lasts() {
    // Entries are appended and deleted anywhere, with shared and with own field names.
    let mut rng = fastrand::Rng::with_seed(4);
    for way in 0..3 {
        let (mut bed, mut model) = (Bed::new(), BTreeMap::<StreamId, Vec<Vec<u8>>>::new());
        let mut last = StreamId::ZERO;
        for step in 0..2_000_u32 {
            let (key, old) =
                (bed.shard.key(b"stream"), bed.shard.find(DB, bed.shard.key(b"stream"), NOW));
            let mut stream = bed.shard.stream(old).expect("a stream");
            stream.set_facts(stream.facts());
            for _ in 0..if rng.u8(..20) == 0 { 100 } else { 1 } {
                last = if rng.bool() {
                    last.next().expect("another")
                } else {
                    StreamId { ms: last.ms + 9, seq: 0 }
                };
                let count = if rng.u8(..5) == 0 { 3 } else { 2 };
                let fields: Vec<Vec<u8>> = (0..count)
                    .flat_map(|nth| {
                        [format!("field {nth}"), format!("{:0>1$}", step, rng.usize(..30))]
                    })
                    .map(String::into_bytes)
                    .collect();
                stream.add(last, fields.iter().map(Vec::as_slice));
                model.insert(last, fields);
            }
            let gone: Vec<StreamId> = match way {
                0 if model.len() > 1500 => model.keys().take(rng.usize(..200)).copied().collect(),
                1 if model.len() > 1000 => {
                    model.keys().filter(|_| rng.u8(..9) == 0).copied().collect()
                }
                _ => model.keys().filter(|_| rng.u32(..2000) == 0).copied().collect(),
            };
            for id in gone {
                assert!(stream.remove(id) && !stream.remove(id));
                model.remove(&id);
            }
            let changes: Changes = stream.into_changes();
            bed.shard.change_stream(DB, key, old, &changes).expect("room");
            bed.step(&mut rng);
            if step % 61 == 0 {
                let found = bed.shard.find(DB, bed.shard.key(b"stream"), NOW);
                let stream = bed.shard.stream(found).expect("a stream");
                let mut shown = Vec::new();
                stream.range(StreamId::ZERO, StreamId::MAX, way == 1, |id, fields| {
                    shown.push((id, fields.iter().map(<[u8]>::to_vec).collect()));
                    ControlFlow::Continue(())
                });
                if way == 1 {
                    shown.reverse();
                }
                assert!(shown.into_iter().eq(model.clone()), "way {way}, step {step}");
                let id = StreamId { ms: rng.u64(..=last.ms), seq: rng.u64(..3) };
                assert_eq!(
                    (stream.len(), stream.entries_before(id)),
                    (model.len(), model.range(..id).count())
                );
                let fields = stream
                    .entry(id)
                    .map(|fields| fields.iter().map(<[u8]>::to_vec).collect::<Vec<_>>());
                assert_eq!(
                    (stream.has(id), &fields),
                    (model.contains_key(&id), &model.get(&id).cloned())
                );
            }
        }
        bed.open_again();
    }
}

#[test]
fn a_key_of_a_stream_is_no_mark() {
    // The keys of groups may end with any byte.
    let group: ItemKey = [&[0; 16][..], &[1, 0xFF]].concat().into();
    assert_eq!(super::node_of(&group), None);
    assert_eq!(
        super::node_of(&[&[0; 15][..], &[1, 0xFF]].concat()),
        Some(&[&[0; 15][..], &[1]].concat()[..])
    );
}
