//! Model-based tests of lists and streams in nodes: random changes, compaction, and reopening from
//! the pool's bytes, with and without a checkpoint.

use std::{collections::BTreeMap, ops::ControlFlow};

use eagle_pmem::MappedCheckpoint;

use crate::{
    WorkBudget,
    call::{DbId, UnixMs},
    shard::{Shard, ShardConfig},
    value::{
        LIST,
        stream::{ItemKey, StreamChanges, StreamId},
    },
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

/// A shard, and the bytes of its pool.
struct PoolFixture {
    config: ShardConfig,
    shard: Shard,
    pool: Vec<u8>,
    checkpoint: Option<MappedCheckpoint>,
}

impl PoolFixture {
    fn new() -> Self {
        let config = ShardConfig {
            extent_size: 128 << 10,
            capacity_max: 64 << 20,
            ..ShardConfig::default()
        };
        let pool = vec![0; 8192];
        let shard = Shard::with_image(&config, &pool, None, false).expect("a small shard");
        let mut fixture = Self { config, shard, pool, checkpoint: None };
        fixture.shard.continue_loading(NOW, 1).expect("nothing is there");
        fixture.commit();
        fixture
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
            self.shard.on_written(position);
            let marker = self.shard.begin_sync();
            self.shard.end_sync(marker);
            if position == self.shard.log_position() {
                return;
            }
        }
    }

    /// Does background work, and occasionally commits, takes a checkpoint or reopens the shard.
    fn step(&mut self, rng: &mut fastrand::Rng) {
        self.shard
            .run_background(NOW, WorkBudget { records: rng.usize(..200), is_idle: rng.bool() });
        if self.shard.next_growth().is_some() {
            self.shard.on_grown().expect("memory");
        }
        match rng.u32(..400) {
            0..60 => self.commit(),
            60..63 => self.take_checkpoint(),
            63..66 => self.reopen(),
            _ => {}
        }
    }

    fn take_checkpoint(&mut self) {
        self.commit();
        self.shard.request_checkpoint();
        let mut bytes = Vec::new();
        while !self.shard.is_checkpoint_complete() {
            self.shard.run_background(NOW, WorkBudget { records: 10_000, is_idle: true });
            bytes.extend(self.shard.take_checkpoint_bytes());
        }
        bytes.extend(self.shard.take_checkpoint_bytes());
        self.commit();
        self.shard.end_checkpoint();
        self.checkpoint =
            Some(MappedCheckpoint::from_bytes(&bytes, self.config.pool_id).expect("it is whole"));
    }

    fn reopen(&mut self) {
        self.commit();
        let checkpoint = self.checkpoint.take();
        self.shard = Shard::with_image(&self.config, &self.pool, checkpoint.as_ref(), false)
            .expect("a small shard");
        while self
            .shard
            .load_progress()
            .is_some_and(|loading| loading.bytes_done < loading.bytes_total)
        {
            self.shard.continue_loading(NOW, 100).expect("a sound pool");
        }
        self.shard.continue_loading(NOW, 1).expect("a sound pool");
        assert_eq!(self.shard.was_restored_from_checkpoint(), checkpoint.is_some());
        self.commit();
        self.shard.check().expect("the log's accounts");
    }
}

#[test]
#[ignore = "slow"]
fn list_of_nodes_matches_a_vector_across_restarts() {
    // Queues, stacks, changes in the middle, and items that are too long for a node.
    let mut rng = fastrand::Rng::with_seed(3);
    for scenario in 0..4 {
        let (mut fixture, mut model) = (PoolFixture::new(), Vec::<Vec<u8>>::new());
        for step in 0..3_000 {
            let old = fixture.shard.find(DB, fixture.shard.key(b"list"), NOW);
            let count = [1, 1, 1, 5, 100][rng.usize(..5)];
            let (at, removed, put) = match (scenario, rng.u8(..10)) {
                (0, 0..6) | (1, 6..9) => (model.len(), 0, count),
                (1, 0..6) | (2, 0..4) => (0, 0, count),
                (0 | 1, _) => (0, count.min(model.len()), 0),
                (2, _) => (model.len() - count.min(model.len()), count.min(model.len()), 0),
                _ => {
                    let at = rng.usize(..=model.len());
                    let removed = rng.usize(..=(model.len() - at).min(count));
                    (at, removed, if model.len() < 3000 { rng.usize(..=count) } else { 0 })
                }
            };
            let len = if rng.u8(..50) == 0 { 2000 } else { rng.usize(1..40) };
            let items: Vec<Vec<u8>> =
                (0..put).map(|nth| format!("{:0>len$}", step * 1000 + nth).into_bytes()).collect();
            let given: Vec<&[u8]> = items.iter().map(Vec::as_slice).collect();
            if old.is_some() || put > 0 {
                let key = fixture.shard.key(b"list");
                let len = fixture
                    .shard
                    .splice_list(DB, key, old, at..at + removed, &given)
                    .expect("room");
                model.splice(at..at + removed, items);
                assert_eq!(len, model.len());
            }
            fixture.step(&mut rng);
            if step % 61 == 0 {
                let mut actual = Vec::new();
                if let Some(found) = fixture.shard.find(DB, fixture.shard.key(b"list"), NOW) {
                    fixture.shard.entries(&LIST, found).expect("a list").for_each_list_item(
                        0,
                        false,
                        |item| {
                            actual.push(item.to_vec());
                            ControlFlow::Continue(())
                        },
                    );
                }
                assert!(actual == model, "way {scenario}, step {step}");
            }
        }
        fixture.reopen();
    }
}

#[test]
#[ignore = "slow"]
fn stream_of_nodes_matches_a_map_across_restarts() {
    // Entries are appended and deleted anywhere, with shared and with own field names.
    let mut rng = fastrand::Rng::with_seed(4);
    for scenario in 0..3 {
        let (mut fixture, mut model) =
            (PoolFixture::new(), BTreeMap::<StreamId, Vec<Vec<u8>>>::new());
        let mut last = StreamId::ZERO;
        for step in 0..2_000_u32 {
            let (key, old) = (
                fixture.shard.key(b"stream"),
                fixture.shard.find(DB, fixture.shard.key(b"stream"), NOW),
            );
            let mut stream = fixture.shard.stream(old).expect("a stream");
            stream.set_metadata(stream.metadata());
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
            let deleted: Vec<StreamId> = match scenario {
                0 if model.len() > 1500 => model.keys().take(rng.usize(..200)).copied().collect(),
                1 if model.len() > 1000 => {
                    model.keys().filter(|_| rng.u8(..9) == 0).copied().collect()
                }
                _ => model.keys().filter(|_| rng.u32(..2000) == 0).copied().collect(),
            };
            for id in deleted {
                assert!(stream.remove(id) && !stream.remove(id));
                model.remove(&id);
            }
            let changes: StreamChanges = stream.into_changes();
            fixture.shard.change_stream(DB, key, old, &changes).expect("room");
            fixture.step(&mut rng);
            if step % 61 == 0 {
                let found = fixture.shard.find(DB, fixture.shard.key(b"stream"), NOW);
                let stream = fixture.shard.stream(found).expect("a stream");
                let mut actual = Vec::new();
                stream.range(StreamId::ZERO, StreamId::MAX, scenario == 1, |id, fields| {
                    actual.push((id, fields.iter().map(<[u8]>::to_vec).collect()));
                    ControlFlow::Continue(())
                });
                if scenario == 1 {
                    actual.reverse();
                }
                assert!(actual.into_iter().eq(model.clone()), "way {scenario}, step {step}");
                let id = StreamId { ms: rng.u64(..=last.ms), seq: rng.u64(..3) };
                assert_eq!(
                    (stream.len(), stream.entries_before(id)),
                    (model.len(), model.range(..id).count())
                );
                let fields = stream
                    .entry(id)
                    .map(|fields| fields.iter().map(<[u8]>::to_vec).collect::<Vec<_>>());
                assert_eq!(
                    (stream.contains(id), &fields),
                    (model.contains_key(&id), &model.get(&id).cloned())
                );
            }
        }
        fixture.reopen();
    }
}

#[test]
fn stream_item_key_is_not_a_marker_key() {
    // The keys of groups may end with any byte.
    let group: ItemKey = [&[0; 16][..], &[1, 0xFF]].concat().into();
    assert_eq!(super::node_key(&group), None);
    assert_eq!(
        super::node_key(&[&[0; 15][..], &[1, 0xFF]].concat()),
        Some(&[&[0; 15][..], &[1]].concat()[..])
    );
}
