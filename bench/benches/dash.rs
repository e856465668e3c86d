//! Benchmarks of lookups and inserts in the Dash index, compared with hashbrown.
//!
//! Records are simulated: 16 bytes of an arena hold a 14-byte key. Both indexes store only a
//! record's number, so each hit reads the record to compare the key, as the shard does. Queries are
//! in their own array, as they would be in a receive buffer, and hashing is included in the time.
//! *Batched* is how the shard does lookups: 32 commands go through the prefetch stages together.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use eagle_shard::dash::{Dash, HashedKey, IndexWord, KeyHash, LookupHint};
use hashbrown::HashTable;
use std::hint::black_box;

const SEED: u64 = 42;
const BATCH: usize = 32;
const QUERIES: usize = 1 << 18;

type BenchKey = [u8; 14];
type BenchRecord = [u8; 16];

fn key(number: usize) -> BenchKey {
    let mut key = *b"key:0000000000";
    let mut rest = number;
    for digit in key[4..].iter_mut().rev() {
        *digit += (rest % 10) as u8;
        rest /= 10;
    }
    key
}

fn has_key(record: &BenchRecord, key: &BenchKey) -> bool {
    record[..14] == key[..]
}

/// The same keys in both indexes, and queries for them.
struct IndexFixture {
    records: Vec<BenchRecord>,
    dash: Dash,
    hashbrown: HashTable<u64>,
    hits: Vec<BenchKey>,
    misses: Vec<BenchKey>,
}

fn dash_insert(dash: &mut Dash, records: &[BenchRecord], number: usize) {
    let hashed = HashedKey::of_key(SEED, &records[number][..14]);
    let rehash = |word: IndexWord| KeyHash::of(SEED, &records[word.offset() as usize][..14]);
    dash.insert(hashed, IndexWord::new(number as u64, 0), rehash);
}

fn brown_insert(hashbrown: &mut HashTable<u64>, records: &[BenchRecord], number: usize) {
    let hash = |number: &u64| KeyHash::of(SEED, &records[*number as usize][..14]).raw();
    hashbrown.insert_unique(hash(&(number as u64)), number as u64, hash);
}

impl IndexFixture {
    fn new(keys: usize) -> IndexFixture {
        let mut rng = fastrand::Rng::with_seed(1);
        let record = |number| {
            let mut record = [0; 16];
            record[..14].copy_from_slice(&key(number));
            record
        };
        let mut records: Vec<BenchRecord> = (0..keys).map(record).collect();
        rng.shuffle(&mut records);
        let (mut dash, mut hashbrown) = (Dash::new(), HashTable::new());
        for number in 0..keys {
            dash_insert(&mut dash, &records, number);
            brown_insert(&mut hashbrown, &records, number);
        }
        let hits = (0..QUERIES).map(|_| key(rng.usize(..keys))).collect();
        let misses = (0..QUERIES).map(|_| key(keys + rng.usize(..keys))).collect();
        IndexFixture { records, dash, hashbrown, hits, misses }
    }

    fn dash_find(&self, query: &BenchKey) -> Option<IndexWord> {
        let eq = |word: IndexWord| has_key(&self.records[word.offset() as usize], query);
        let pos = self.dash.find(HashedKey::of_key(SEED, query), eq)?;
        Some(self.dash.word(pos))
    }

    fn dash_find_batch(&self, queries: &[BenchKey]) -> usize {
        let mut at = [None::<LookupHint>; BATCH];
        for (at, query) in at.iter_mut().zip(queries) {
            *at = Some(self.dash.locate(HashedKey::of_key(SEED, query)));
        }
        let at = at.map(|at| at.expect("a whole batch"));
        for at in at {
            self.dash.prefetch_words(at);
        }
        for at in at {
            if let Some(word) = self.dash.candidate(at) {
                // A load whose result is unused stands in for the pool's prefetch.
                black_box(self.records[word.offset() as usize][0]);
            }
        }
        let found = |(at, query): (LookupHint, &BenchKey)| {
            self.dash
                .find_at(at, |word| has_key(&self.records[word.offset() as usize], query))
                .is_some()
        };
        at.into_iter().zip(queries).filter(|pair| found(*pair)).count()
    }

    fn brown_find(&self, query: &BenchKey) -> Option<&u64> {
        let eq = |number: &u64| has_key(&self.records[*number as usize], query);
        self.hashbrown.find(KeyHash::of(SEED, query).raw(), eq)
    }
}

fn lookups(criterion: &mut Criterion) {
    for keys in [1_000_000, 10_000_000] {
        let fixture = IndexFixture::new(keys);
        let mut group = criterion.benchmark_group("find");
        group.throughput(Throughput::Elements(1));
        for (outcome, queries) in [("hit", &fixture.hits), ("miss", &fixture.misses)] {
            let mut next = queries.iter().cycle();
            group.bench_function(BenchmarkId::new(format!("dash/{outcome}"), keys), |bencher| {
                bencher.iter(|| fixture.dash_find(next.next().expect("cycles")));
            });
            group.bench_function(
                BenchmarkId::new(format!("hashbrown/{outcome}"), keys),
                |bencher| {
                    bencher.iter(|| fixture.brown_find(next.next().expect("cycles")).copied());
                },
            );
            let mut batches = queries.chunks_exact(BATCH).cycle();
            group.throughput(Throughput::Elements(BATCH as u64));
            group.bench_function(
                BenchmarkId::new(format!("dash batched by 32/{outcome}"), keys),
                |bencher| {
                    bencher.iter(|| fixture.dash_find_batch(batches.next().expect("cycles")));
                },
            );
            group.throughput(Throughput::Elements(1));
        }
        group.finish();
    }
}

fn inserts(criterion: &mut Criterion) {
    const KEYS: usize = 1_000_000;
    let records = IndexFixture::new(KEYS).records;
    let mut group = criterion.benchmark_group("insert 1000000 into an empty table");
    group.sample_size(10);
    group.throughput(Throughput::Elements(KEYS as u64));
    group.bench_function("dash", |bencher| {
        bencher.iter_with_large_drop(|| {
            let mut dash = Dash::new();
            (0..KEYS).for_each(|number| dash_insert(&mut dash, &records, number));
            dash
        });
    });
    group.bench_function("hashbrown", |bencher| {
        bencher.iter_with_large_drop(|| {
            let mut hashbrown = HashTable::new();
            (0..KEYS).for_each(|number| brown_insert(&mut hashbrown, &records, number));
            hashbrown
        });
    });
    group.finish();
}

criterion_group!(dash, lookups, inserts);
criterion_main!(dash);
