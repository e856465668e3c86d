//! Tests of patches: any sequence of splices matches a list, invalid patches are rejected, and a
//! change of a packed hash writes little.

#![allow(
    clippy::print_stderr,
    reason = "a random test names its seed, and a measurement its results"
)]

use super::{
    splices::{HEADER_BYTES, SPLICE_HEADER_BYTES, SPLICES_AT, is_valid},
    *,
};
use crate::{
    WorkBudget,
    call::{DbId, UnixMs},
    shard::ShardConfig,
    value::{HASH, packed::PackedEditor},
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

fn packing(items: &[Vec<u8>]) -> PackedEditor {
    let mut packing = PackedEditor::default();
    packing.begin(None);
    items.iter().for_each(|item| packing.push(item));
    packing
}

/// A base with these patches.
fn view<'a>(base: PackedView<'a>, patches: &'a [Vec<u8>]) -> PatchedView<'a> {
    let mut stack = PatchStack::new(base.items().bytes());
    patches.iter().for_each(|patch| stack.push(patch));
    PatchedView::new(stack)
}

/// Begins the first patch of a base.
fn begin(builder: &mut PatchBuilder, base: PackedView<'_>) {
    builder.begin(&mut view(base, &[]), PatchSlot { level: 1, ..PatchSlot::default() });
}

/// Puts the builder's patch on top of `lower`, and begins the next one at a random level.
fn begin_any_level(
    builder: &mut PatchBuilder,
    base: PackedView<'_>,
    lower: &mut Vec<Vec<u8>>,
    rng: &mut fastrand::Rng,
) {
    lower.push(builder.bytes.clone());
    let level = rng.usize(1..2 * LEVELS).min(lower.len() + 1).min(LEVELS - 1);
    builder.begin(&mut view(base, lower), PatchSlot { level, ..PatchSlot::default() });
    lower.truncate(level - 1);
}

#[test]
fn a_patched_collection_is_a_list() {
    // After any splices the items equal those of a list changed the same way. The patch is valid,
    // matches its base and is minimal: one splice per differing region.
    let seed = crate::tests::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..300 {
        let any_item = |rng: &mut fastrand::Rng| {
            let len = if rng.u8(0..20) == 0 { rng.usize(200..400) } else { rng.usize(0..12) };
            vec![rng.alphanumeric() as u8; len]
        };
        let mut list: Vec<Vec<u8>> = (0..rng.usize(1..60)).map(|_| any_item(&mut rng)).collect();
        let packing = packing(&list);
        let (base, mut builder) = (packing.packed(), PatchBuilder::default());
        begin(&mut builder, base);
        let mut lower = Vec::new();
        for _ in 0..rng.usize(0..40) {
            let at = rng.usize(..=list.len());
            let removed = rng.usize(..=(list.len() - at).min(4));
            let items: Vec<Vec<u8>> = (0..rng.usize(0..4)).map(|_| any_item(&mut rng)).collect();
            builder.splice(at, removed, &items.iter().map(Vec::as_slice).collect::<Vec<_>>());
            list.splice(at..at + removed, items);
            let patched = builder.patched(&view(base, &lower));
            assert_eq!((patched.len(), patched.items().count()), (list.len(), list.len()));
            assert!(patched.items().eq(list.iter().map(Vec::as_slice)));
            assert!(is_valid(&builder.bytes) && (list.is_empty() || patched.fits(1)));
            // Skipping, from the start and from the middle, and then reading on.
            let (mut items, mut expected) = (patched.items(), list.iter().map(Vec::as_slice));
            for count in [rng.usize(..=list.len()), rng.usize(..3), rng.usize(..20)] {
                assert_eq!(items.nth(count), expected.nth(count));
                assert!(items.clone().eq(expected.clone()));
            }
            drop(items);
            let mut folded = PackedEditor::default();
            folded.begin_patched(&patched);
            assert!(folded.packed().items().eq(list.iter().map(Vec::as_slice)));
            if list.is_empty() {
                break;
            }
            let index = rng.usize(..list.len());
            assert_eq!(patched.item(index, |base, at| base.items().nth(at).unwrap()), list[index]);
            begin_any_level(&mut builder, base, &mut lower, &mut rng);
        }
    }
}

#[test]
fn fields_of_a_patched_hash_are_found_with_their_values() {
    // As entries are added, removed and changed, each is found at its index with its value. Values
    // are not mistaken for fields, and removed entries are not found.
    let mut rng = fastrand::Rng::with_seed(7);
    for _ in 0..300 {
        let mut name = 0_u32;
        let mut entry = |rng: &mut fastrand::Rng| {
            name += 1;
            // Values look like fields.
            [name.to_string().into_bytes(), rng.u32(1..50).to_string().into_bytes()]
        };
        let mut list: Vec<Vec<u8>> = (0..rng.usize(1..20)).flat_map(|_| entry(&mut rng)).collect();
        let packing = packing(&list);
        let (base, mut builder) = (packing.packed(), PatchBuilder::default());
        begin(&mut builder, base);
        let mut lower = Vec::new();
        for _ in 0..rng.usize(1..30) {
            let at = if list.is_empty() { 0 } else { 2 * rng.usize(..list.len() / 2) };
            match rng.u8(0..3) {
                0 if list.len() > 2 => {
                    builder.splice(at, 2, &[]);
                    list.drain(at..at + 2);
                }
                1 if !list.is_empty() => {
                    list[at + 1] = rng.u32(1..50).to_string().into_bytes();
                    builder.splice(at + 1, 1, &[&list[at + 1]]);
                }
                _ => {
                    let [field, value] = entry(&mut rng);
                    builder.splice(list.len(), 0, &[&field, &value]);
                    list.extend([field, value]);
                }
            }
            for name in 1..60_u32 {
                let name = name.to_string().into_bytes();
                let number = (0..list.len()).step_by(2).find(|at| list[*at] == name);
                let expected = number.map(|number| (number, Some(&list[number + 1][..])));
                assert_eq!(builder.patched(&view(base, &lower)).find(&name, 2), expected);
            }
            begin_any_level(&mut builder, base, &mut lower, &mut rng);
        }
    }
}

#[test]
fn corrupt_patches_are_rejected() {
    // Every truncated patch is rejected, as is one whose splices overlap, are empty or have wrong
    // item counts. A patch does not match another base.
    let packing = packing(&(0..8).map(|number| vec![b'a' + number]).collect::<Vec<_>>());
    let (base, mut builder) = (packing.packed(), PatchBuilder::default());
    begin(&mut builder, base);
    builder.splice(1, 1, &[b"changed"]);
    builder.splice(4, 2, &[]);
    builder.splice(6, 0, &[b"field", &[7; 300]]);
    let patch = builder.bytes.clone();
    assert!(
        is_valid(&patch)
            && builder.patched(&view(base, &[])).fits(2)
            && !builder.patched(&view(base, &[])).fits(3)
    );
    assert!((0..patch.len()).all(|len| !is_valid(&patch[..len])));
    let second = HEADER_BYTES + SPLICE_HEADER_BYTES + 8;
    for (at, byte) in [
        (SPLICES_AT, 2),
        (SPLICES_AT, 4),
        (HEADER_BYTES + 4, 2),
        (second, 1),
        (second, 2),
        (second + 2, 0),
    ] {
        let mut changed = patch.clone();
        assert_ne!(changed[at], byte);
        changed[at] = byte;
        assert!(!is_valid(&changed), "byte {at} as {byte}");
    }
    let shorter = self::packing(&(0..6).map(|number| vec![b'a' + number]).collect::<Vec<_>>());
    assert!(!builder.patched(&view(shorter.packed(), &[])).fits(2));
}

fn shard() -> Shard {
    Shard::new(ShardConfig {
        extent_size: 1 << 20,
        is_memory_only: false,
        ..ShardConfig::default()
    })
    .expect("a shard")
}

/// A hash of fields of 4 bytes, each with a value of 16.
fn fill(shard: &mut Shard, name: &str, fields: u32) {
    let fields: Vec<String> = (0..fields).map(|field| format!("{field:0>4}")).collect();
    let key = shard.key(name.as_bytes());
    let pairs = fields.iter().map(|field| (field.as_bytes(), &[b'v'; 16][..]));
    shard.put_entries(&HASH, DB, key, None, pairs).expect("room");
}

fn set(shard: &mut Shard, name: &str, field: u32, value: &[u8]) {
    let (key, field) = (shard.key(name.as_bytes()), format!("{field:0>4}"));
    let old = shard.find(DB, key, NOW);
    shard
        .put_entries(&HASH, DB, key, old, std::iter::once((field.as_bytes(), value)))
        .expect("room");
}

#[test]
fn a_change_writes_little_of_a_hash() {
    // Log bytes per field update in hashes of 100 fields of 4 + 16 bytes, for varying fields and
    // for one field. Small hashes get no patches.
    let appended = |fields: u32, field: &dyn Fn(u32) -> u32, changes_per_commit: u32| {
        let mut shard = shard();
        fill(&mut shard, "hash", fields);
        let before = shard.log.usage().bytes_used;
        for number in 0..1000 {
            set(&mut shard, "hash", field(number), format!("{number:0>16}").as_bytes());
            if number % changes_per_commit == 0 {
                shard.commit();
            }
        }
        shard.check().expect("the log's accounts");
        let bytes = (shard.log.usage().bytes_used - before) / 1000;
        eprintln!(
            "{fields} fields: {bytes} B a change, {} patches, {} folded",
            shard.stats.patches, shard.stats.merged_patches
        );
        (bytes, shard.stats.patches, shard.stats.merged_patches)
    };
    let any = |number: u32| number * 37 % 100;
    assert!(matches!(appended(100, &any, 1), (..230, 900.., 30..100)));
    assert!(matches!(appended(100, &|_| 50, 1), (..70, 950.., 1..40)));
    // The changes of one commit leave a single record.
    assert!(matches!(appended(100, &|_| 50, 50), (..10, 950.., 0)));
    assert!(matches!(appended(20, &|number| number % 20, 50), (..30, 0, 0)));
    assert!(matches!(appended(20, &|number| number % 20, 1), (_, 0, 0)));
}

#[test]
fn patch_is_merged_or_dropped_with_its_hash() {
    // On rename, expiry change, flush, overwrite, delete and expiry, the patch stays or dies
    // with its base, also after the table is rebuilt. MEMORY USAGE counts it.
    for scenario in ["delete", "expire", "overwrite", "flush", "fold", "rename over"] {
        let mut shard = shard();
        shard.now = NOW;
        fill(&mut shard, "hash", 100);
        set(&mut shard, "hash", 7, b"first");
        let (key, new) = (shard.key(b"hash"), shard.key(b"new"));
        let found = shard.find(DB, key, NOW).expect("it was set");
        let before = shard.memory_usage(found);
        set(&mut shard, "hash", 8, b"second");
        let found = shard.find(DB, key, NOW).expect("it was set");
        assert!(
            shard.entries(&HASH, found).is_ok_and(|hash| hash.is_patched())
                && shard.memory_usage(found) > before + 30
        );
        shard.move_key((DB, key), found, (DB, new)).expect("room");
        assert_eq!(shard.patches.len(), 1, "what is renamed is merged into a body");
        set(&mut shard, "new", 9, b"third");
        let found = shard.find(DB, new, NOW).expect("it was renamed");
        shard.set_expiry(DB, new, found, Some(UnixMs(NOW.0 + 10))).expect("room");
        assert_eq!(shard.patches.len(), 2, "another expiry keeps body and patch");
        set(&mut shard, "new", 10, b"fourth");
        shard.reload();
        let found = shard.find(DB, new, NOW).expect("it is there");
        let hash = shard.entries(&HASH, found).expect("a hash");
        assert!(hash.is_patched());
        assert_eq!([hash.get(b"0007"), hash.get(b"0010")], [Some(&b"first"[..]), Some(b"fourth")]);
        shard.copy_key((DB, new), found, (DbId(1), key)).expect("room");
        assert_eq!(shard.patches.len(), 3, "a copy is merged into a body");
        match scenario {
            "delete" => shard.remove(DB, new, found),
            "expire" => assert!(shard.find(DB, new, UnixMs(NOW.0 + 10)).is_none()),
            "overwrite" => {
                shard
                    .put_string(
                        DB,
                        new,
                        Some(found),
                        b"v",
                        None,
                        crate::value::StringEncoding::Auto,
                    )
                    .expect("room");
            }
            "flush" => shard.flush_db(DB).expect("room"),
            "fold" => (0..200).for_each(|number| set(&mut shard, "new", 100 + number, b"more")),
            _ => {
                fill(&mut shard, "other", 3);
                let other = shard.key(b"other");
                let from = shard.find(DB, other, NOW).expect("it was set");
                shard.move_key((DB, other), from, (DB, new)).expect("room");
            }
        }
        shard.check().expect("the log's accounts");
        while shard.run_background(NOW, WorkBudget { records: 100, is_idle: true }).has_more_work {}
        shard.check().expect("the log's accounts");
        assert_eq!(shard.patches.len() > 1, scenario == "fold", "{scenario}");
        let copy = shard.find(DbId(1), key, NOW).expect("it was copied");
        let copy = shard.entries(&HASH, copy).expect("a hash");
        assert_eq!((copy.len(), copy.get(b"0010")), (100, Some(&b"fourth"[..])));
    }
}

#[test]
fn a_change_that_a_full_log_refuses_changes_nothing() {
    // Values are split and patched until even the headroom is used up.
    let config = ShardConfig {
        extent_size: 64 << 10,
        capacity_max: 1 << 20,
        is_memory_only: false,
        ..ShardConfig::default()
    };
    let (mut shard, mut models) = (Shard::new(config).expect("a shard"), Vec::new());
    loop {
        let (name, value) = (models.len().to_string(), vec![7; [3000, 9000][models.len() % 2]]);
        let key = shard.key(name.as_bytes());
        if shard.put_string(DB, key, None, &value, None, StringEncoding::Auto).is_err() {
            break;
        }
        models.push((name, value));
    }
    let mut refused = 0;
    for round in 1..10 {
        for (name, model) in &mut models {
            let (key, expiry) = (shard.key(name.as_bytes()), Some(UnixMs(NOW.0 + round)));
            let found = shard.find(DB, key, NOW).expect("it was set");
            let before = shard.expiry(found);
            let expiry = shard.set_expiry(DB, key, found, expiry).map_or(before, |()| expiry);
            let found = shard.find(DB, key, NOW);
            match shard.append_string(DB, key, found, &[round as u8; 100]) {
                Ok(len) => model.resize(len, round as u8),
                Err(_) => refused += 1,
            }
            shard.commit();
            let found = shard.find(DB, key, NOW).expect("it was set");
            assert!(
                shard.string(found).unwrap().to_vec() == *model && shard.expiry(found) == expiry
            );
        }
    }
    assert!(refused > 0 && shard.stats.patches > 0);
    shard.check().expect("the log's accounts");
}

#[test]
fn an_edited_string_is_a_vector() {
    // Insertions and removals alternate with ranges, also beyond the end. All reads agree.
    let (mut shard, mut rng) = (shard(), fastrand::Rng::with_seed(crate::tests::seed()));
    let (key, mut model, mut edited) = (shard.key(b"key"), vec![1; 2000], 0);
    shard.put_string(DB, key, None, &model, None, StringEncoding::Raw).expect("room");
    for _ in 0..1000 {
        let (old, bytes) = (shard.find(DB, key, NOW), vec![rng.u8(..4); rng.usize(1..5)]);
        if rng.u8(..3) == 0 {
            let at =
                if rng.u8(..4) == 0 { model.len() - 3 + rng.usize(..9) } else { rng.usize(..40) };
            model.resize(model.len().max(at + bytes.len()), 0);
            ranges::apply(&[(at, &bytes)], &mut model);
            shard.set_range(DB, key, old, at, &bytes).expect("room");
        } else {
            let mut diff = shard.begin_diff(&model);
            for _ in 0..rng.u8(..3) {
                let at =
                    [rng.usize(..40), rng.usize(..model.len()), model.len() - 2][rng.usize(..3)];
                model.splice(at..model.len().min(at + rng.usize(..5)), bytes[1..].to_vec());
                diff.record(&model);
            }
            shard.put_edited_string((DB, key), old, &model, &diff).expect("room");
        }
        shard.commit();
        let found = shard.find(DB, key, NOW).expect("it was set");
        let (string, mut pieces) = (shard.string(found).expect("a string"), Vec::new());
        let at = rng.usize(..model.len() - 40);
        string.slice(at, model.len()).for_each(|piece| pieces.extend_from_slice(piece));
        assert!(string.to_vec() == model && pieces == model[at..]);
        assert_eq!(string.slice(at, at + 40).to_vec(), model[at..at + 40]);
        assert_eq!(string.bytes_at::<40>(0), model[..40]);
        assert_eq!(string.bytes_at::<40>(at), model[at..at + 40]);
        let stack = shard.patch_stack(found);
        if stack.has_edits() {
            let top = stack.levels[stack.top];
            assert!(edits::is_valid(top) && !edits::is_valid(&top[..top.len() - 1]));
            assert!(stack.has_consistent_edits() && !ranges::is_valid(top));
            edited += 1;
        }
    }
    assert!(edited > 800, "{edited}");
    shard.check().expect("the log's accounts");
}

#[test]
fn only_long_changes_make_a_stack_deep() {
    // Many stacks of full depth share the table, which can be rebuilt in any order.
    for (len, depth) in [(20, 3), (48, 10), (100, LEVELS - 1)] {
        let (mut shard, mut deepest) = (shard(), 0);
        for name in 0..100_u8 {
            let name = [name];
            let key = shard.key(&name);
            shard.put_string(DB, key, None, &[0; 9000], None, StringEncoding::Raw).expect("room");
            for _ in 0..name[0] / 2 {
                let found = shard.find(DB, key, NOW).expect("it was set");
                deepest = deepest.max(shard.patch_stack(found).top);
                shard.append_string(DB, key, Some(found), &vec![1; len]).expect("room");
                shard.commit();
            }
        }
        assert_eq!(deepest, depth);
        shard.reload();
        shard.check().expect("the log's accounts");
    }
}
