//! Benchmarks of opening a pool on one core: replaying its records, and restoring a checkpoint.
//!
//! `cargo bench -p eagle-bench --bench replay`. One million 14-byte keys with 64-byte values: all
//! live, and after each was overwritten twice. The bytes are in memory before the clock starts, as
//! a file's would be in the page cache. Times are per record or per key.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use eagle_pmem::{CheckpointWriter, MappedCheckpoint};
use eagle_shard::{
    call::{DbId, UnixMs},
    shard::{Shard, ShardConfig},
    value::StringEncoding,
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);
const KEYS: usize = 1_000_000;
const VALUE: [u8; 64] = [b'x'; 64];

fn config() -> ShardConfig {
    ShardConfig { capacity_max: 8 << 30, extent_size: 1 << 20, ..ShardConfig::default() }
}

/// Finishes loading a shard. Commits and syncs complete immediately.
fn finish_loading(shard: &mut Shard) {
    while let Some(loading) = shard.load_progress() {
        shard.continue_loading(NOW, 100_000).expect("nothing is damaged");
        if loading.bytes_done == loading.bytes_total {
            commit(shard, &mut Vec::new());
        }
    }
}

fn commit(shard: &mut Shard, image: &mut Vec<u8>) {
    let commit = shard.commit();
    let (position, ranges) = (commit.position, commit.ranges.to_vec());
    for range in ranges {
        let end = range.end as usize;
        if image.len() < end {
            image.resize(end, 0);
        }
        image[range.start as usize..end].copy_from_slice(shard.pool_bytes(range));
    }
    shard.on_written(position);
    let marker = shard.begin_sync();
    shard.end_sync(marker);
}

/// A pool whose keys were each set `times` times, with the bytes of its file.
fn pool(times: usize) -> (Shard, Vec<u8>) {
    let mut image = vec![0; 8192];
    let mut shard = Shard::with_image(&config(), &image, None, false).expect("a shard");
    finish_loading(&mut shard);
    for _ in 0..times {
        for number in 0..KEYS {
            let name = format!("key:{number:010}");
            let key = shard.key(name.as_bytes());
            let old = shard.find(DB, key, NOW);
            shard.put_string(DB, key, old, &VALUE, None, StringEncoding::Auto).expect("room");
            if number % 10_000 == 0 {
                commit(&mut shard, &mut image);
            }
        }
    }
    shard.prepare_shutdown();
    commit(&mut shard, &mut image);
    (shard, image)
}

fn replay(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("replay");
    group.sample_size(10).measurement_time(Duration::from_secs(8));
    for (name, times) in [("all alive", 1), ("overwritten twice", 3)] {
        let (_, image) = pool(times);
        group.throughput(Throughput::Elements((KEYS * times) as u64));
        group.bench_function(name, |bencher| {
            bencher.iter_custom(|rounds| {
                let open = |_| Shard::with_image(&config(), &image, None, false).expect("a shard");
                (0..rounds).map(open).map(|shard| timed(shard, finish_loading)).sum()
            });
        });
    }
    let (shard, image) = pool(1);
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("shard-00.checkpoint");
    let mut writer = CheckpointWriter::create(&path, config().pool_id).expect("a file");
    shard.write_checkpoint(&mut writer).expect("a file");
    writer.finish().expect("a file");
    group.throughput(Throughput::Elements(KEYS as u64));
    group.bench_function("checkpoint", |bencher| {
        bencher.iter_custom(|rounds| {
            let open = |()| {
                let started = Instant::now();
                let checkpoint = MappedCheckpoint::open(&path, config().pool_id)
                    .expect("a file")
                    .expect("it is whole");
                let read = started.elapsed();
                let without = timed_open(&image, None);
                let with = timed_open(&image, Some(&checkpoint));
                read + with.saturating_sub(without)
            };
            (0..rounds).map(|_| open(())).sum()
        });
    });
    group.finish();
}

/// The time to open an image, mostly spent copying it, and to restore a checkpoint if one is given.
fn timed_open(image: &[u8], checkpoint: Option<&MappedCheckpoint>) -> Duration {
    let started = Instant::now();
    let shard = Shard::with_image(&config(), image, checkpoint, false).expect("a shard");
    let time = started.elapsed();
    drop(black_box(shard));
    time
}

fn timed(mut shard: Shard, work: impl FnOnce(&mut Shard)) -> Duration {
    let started = Instant::now();
    work(&mut shard);
    let time = started.elapsed();
    drop(black_box(shard));
    time
}

criterion_group!(benches, replay);
criterion_main!(benches);
