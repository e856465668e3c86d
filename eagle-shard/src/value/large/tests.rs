//! Tests of small changes to large strings: how much they write, and that every byte is correct.

#![allow(
    clippy::print_stderr,
    reason = "a random test names its seed, and a measurement its results"
)]

use crate::{
    ExportCursor, ExportedValue, WorkBudget,
    call::{DbId, UnixMs},
    shard::{Shard, ShardConfig},
    value::StringEncoding,
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

/// Names of strings.
const NAMES: [&[u8]; 3] = [b"one", b"two", b"three"];

fn shard(config: &ShardConfig) -> Shard {
    let mut shard = Shard::new(ShardConfig { is_memory_only: false, ..config.clone() }).unwrap();
    shard.now = NOW;
    shard
}

#[test]
fn setting_bits_of_a_long_bitmap_writes_little() {
    // 400 random bits of a 1.25 MB bitmap, each of which would otherwise write a 64 KiB chunk. With
    // very many bits, patches cost no more than the chunks that they are merged into.
    let mut shard = shard(&ShardConfig { extent_size: 1 << 20, ..ShardConfig::default() });
    let (mut model, mut rng) = (vec![0x55; 1_250_000], fastrand::Rng::with_seed(1));
    let key = shard.key(b"users");
    shard.put_string(DB, key, None, &model, None, StringEncoding::Auto).unwrap();
    for (bits, bytes_max) in [(400, 70_000), (40_000, 40_000 * 300)] {
        let before = shard.log_position().raw();
        for _ in 0..bits {
            let bit = rng.usize(0..model.len() * 8);
            model[bit / 8] ^= 0x80 >> (bit % 8);
            let old = shard.find(DB, key, NOW);
            shard.set_range(DB, key, old, bit / 8, &[model[bit / 8]]).unwrap();
        }
        let written = shard.log_position().raw() - before;
        eprintln!("{bits} bits: {written} bytes, {:?}", shard.stats);
        assert!(written < bytes_max, "{written} bytes");
    }
    let found = shard.find(DB, key, NOW).unwrap();
    assert!(shard.string(found).unwrap().to_vec() == model);
    shard.check().unwrap();
}

#[test]
fn bit_at_a_large_offset_takes_a_small_record() {
    // In a missing string, in a short one, and in a hole of a long one.
    let mut shard = shard(&ShardConfig::default());
    for (name, old) in [(NAMES[0], &b""[..]), (NAMES[1], b"short")] {
        let key = shard.key(name);
        if !old.is_empty() {
            shard.put_string(DB, key, None, old, None, StringEncoding::Auto).unwrap();
        }
        let mut model = old.to_vec();
        for at in [10_000_000, 5_000_000] {
            model.resize(model.len().max(at + 1), 0);
            model[at] = 1;
            let found = shard.find(DB, key, NOW);
            assert_eq!(shard.set_range(DB, key, found, at, &[1]), Ok(model.len()));
        }
        let found = shard.find(DB, key, NOW).unwrap();
        assert!(shard.string(found).unwrap().to_vec() == model);
        assert!(shard.memory_usage(found) < 8_000, "{}", shard.memory_usage(found));
    }
    assert!(shard.usage().log_live_bytes < 500);
    shard.check().unwrap();
}

#[test]
#[ignore = "slow"]
fn strings_with_small_changes_match_a_vector() {
    // Three strings of several chunks get random single writes, multiple writes and appends. In
    // between they are copied, renamed and exported, records move, and the index is rebuilt.
    let seed = crate::tests::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut shard = shard(&ShardConfig {
        extent_size: 128 << 10,
        capacity_max: 4 << 20,
        ..ShardConfig::default()
    });
    let mut models = NAMES.map(|_| Vec::new());
    // Some seeds need more steps to reach all paths often enough.
    for step in 0..48_000 {
        if step >= 12_000 && has_covered_patches(&shard) {
            break;
        }
        let (one, other) = (rng.usize(0..NAMES.len()), rng.usize(0..NAMES.len()));
        let (key, other_key) = (shard.key(NAMES[one]), shard.key(NAMES[other]));
        let (old, len) = (shard.find(DB, key, NOW), models[one].len());
        match rng.u8(0..100) {
            0..2 => {
                models[one] = vec![rng.u8(..); rng.usize(1..250_000)];
                let value = &models[one];
                shard.put_string(DB, key, old, value, None, StringEncoding::Auto).unwrap();
            }
            2..60 => {
                let long = if rng.u8(0..50) == 0 { 24_000 } else { 20 };
                let (mut at, mut ranges) = (rng.usize(0..250_000), Vec::new());
                for _ in 0..rng.usize(1..4) {
                    ranges.push((at, vec![rng.u8(..); rng.usize(1..long)]));
                    let far = if rng.bool() { 10 } else { 60_000 };
                    at += long + rng.usize(0..far);
                }
                for (at, bytes) in &ranges {
                    let model = &mut models[one];
                    model.resize(model.len().max(at + bytes.len()), 0);
                    model[*at..at + bytes.len()].copy_from_slice(bytes);
                }
                let ranges: Vec<_> = ranges.iter().map(|(at, bytes)| (*at, &bytes[..])).collect();
                assert_eq!(shard.set_ranges(DB, key, old, &ranges), Ok(models[one].len()));
            }
            60..70 if len < 300_000 => {
                let tail = vec![rng.u8(..); rng.usize(1..100)];
                models[one].extend_from_slice(&tail);
                shard.append_string(DB, key, old, &tail).unwrap();
            }
            70..73 if one != other && old.is_some() => {
                shard.copy_key((DB, key), old.unwrap(), (DB, other_key)).unwrap();
                models[other] = models[one].clone();
            }
            73..75 if one != other && old.is_some() => {
                shard.move_key((DB, key), old.unwrap(), (DB, other_key)).unwrap();
                models[other] = std::mem::take(&mut models[one]);
            }
            75..77 if one != other && old.is_some() => {
                let mut next = Some(ExportCursor::START);
                while let Some(cursor) = next {
                    let exported = shard.export(shard.find_after_reserve(DB, key), cursor);
                    next = ExportedValue::next_slice(exported.as_bytes());
                    let exported = ExportedValue::from_bytes(exported.as_bytes().to_vec()).unwrap();
                    assert_eq!(shard.import(DB, other_key, &exported, true, NOW), Ok(true));
                }
                models[other] = models[one].clone();
            }
            77 => shard.reload(),
            _ => {
                let budget = WorkBudget { records: rng.usize(0..300), is_idle: rng.bool() };
                shard.commit();
                shard.run_background(NOW, budget);
            }
        }
        for name in [one, other] {
            let (found, model) = (shard.find(DB, shard.key(NAMES[name]), NOW), &models[name]);
            let actual = found.map(|found| shard.string(found).unwrap());
            assert_eq!(actual.map_or(0, |actual| actual.len()), model.len());
            if let Some(actual) = actual {
                let (a, b) = (rng.usize(0..=model.len()), rng.usize(0..=model.len()));
                let part = if step % 10 == 0 { 0..model.len() } else { a.min(b)..a.max(b) };
                assert!(actual.slice(part.start, part.end).to_vec() == model[part], "step {step}");
            }
        }
        if step % 500 == 0 {
            shard.check().unwrap();
        }
    }
    shard.check().unwrap();
    assert!(has_covered_patches(&shard), "{:?}", shard.stats);
}

/// Whether a shard has often written patches, merged them, and moved records.
fn has_covered_patches(shard: &Shard) -> bool {
    let stats = &shard.stats;
    stats.patches > 3000 && stats.merged_patches > 30 && stats.moved_records > 500
}
