//! Tests of [`super::ExtentTable`]: which extents are opened, stay resident and are released.

use super::*;

pub(super) const BYTES: usize = 64 << 10;

pub(super) fn open(extents: &mut ExtentTable, count: u32) -> Option<ExtentId> {
    extents.open(count, ExtentKind::Appended, 1, &SyncPoint::default())
}

#[test]
fn a_freed_extent_is_the_next_to_be_opened() {
    // Its pages are resident and may be cached. It still gets a new sequence and seed.
    let mut extents = ExtentTable::new(1, BYTES, 8);
    let (a, _b) = (open(&mut extents, 1).unwrap(), open(&mut extents, 1).unwrap());
    let before = *extents.get(a);
    extents.free(a);
    assert_eq!(open(&mut extents, 1), Some(a));
    assert_ne!(extents.get(a).seed, before.seed);
    assert!(extents.get(a).sequence > before.sequence);
}

#[test]
fn memory_of_few_free_extents_is_kept() {
    // Of ten freed extents, all but four are released, in slices that cover them exactly. All ten
    // can be opened again.
    let mut extents = ExtentTable::new(1, BYTES, 10);
    let ids: Vec<ExtentId> = (0..10).map(|_| open(&mut extents, 1).unwrap()).collect();
    for id in &ids {
        extents.free(*id);
    }
    let released: Vec<Range<u64>> =
        std::iter::from_fn(|| extents.next_to_release(24 << 10)).collect();
    assert_eq!(released.iter().map(|range| range.end - range.start).sum::<u64>(), 6 * BYTES as u64);
    assert_eq!(released[0].start, extents.start_offset(ids[0]));
    assert_eq!(extents.free_counts(), (10, RESIDENT_FREE_MAX));
    assert!((0..10).all(|_| open(&mut extents, 1).is_some()));
    assert_eq!(open(&mut extents, 1), None);
}

#[test]
fn the_resident_limit_can_be_lowered() {
    // The resident size of free extents also stays exact while they are being released.
    let mut extents = ExtentTable::new(1, BYTES, 10);
    let ids: Vec<ExtentId> = (0..10).map(|_| open(&mut extents, 1).unwrap()).collect();
    extents.set_resident_limit(1);
    for id in &ids[..3] {
        extents.free(*id);
    }
    let mut left = 3 * BYTES as u64;
    while let Some(released) = extents.next_to_release(24 << 10) {
        left -= released.end - released.start;
        assert_eq!(extents.bytes_free_resident(), left);
    }
    assert_eq!((left, extents.free_counts()), (BYTES as u64, (3, 1)));
    extents.set_resident_limit(RESIDENT_FREE_MAX + 1);
    for id in &ids[3..] {
        extents.free(*id);
    }
    while extents.next_to_release(1 << 20).is_some() {}
    assert_eq!(extents.bytes_free_resident(), (RESIDENT_FREE_MAX * BYTES) as u64);
}

#[test]
fn a_purge_ends_when_an_extent_is_needed_again() {
    // An idle shard releases memory. A client then writes and frees as many extents as it opens,
    // and some of those stay resident.
    let mut extents = ExtentTable::new(1, BYTES, 10);
    let mut ids: VecDeque<ExtentId> = (0..6).map(|_| open(&mut extents, 1).unwrap()).collect();
    extents.free(ids.pop_front().unwrap());
    extents.start_purge();
    for _ in 0..20 {
        ids.push_back(open(&mut extents, 1).unwrap());
        extents.free(ids.pop_front().unwrap());
        assert_eq!(extents.next_to_release(24 << 10), None);
    }
}

#[test]
fn a_purge_releases_all_free_extents_once() {
    // Extents that are freed after the purge stay resident again.
    let mut extents = ExtentTable::new(1, BYTES, 10);
    let ids: Vec<ExtentId> = (0..10).map(|_| open(&mut extents, 1).unwrap()).collect();
    for id in &ids[..6] {
        extents.free(*id);
    }
    extents.start_purge();
    let released = std::iter::from_fn(|| extents.next_to_release(1 << 20)).count();
    assert_eq!((released, extents.free_counts()), (6, (6, 0)));
    for id in &ids[6..] {
        extents.free(*id);
    }
    assert_eq!((extents.next_to_release(1 << 20), extents.free_counts()), (None, (10, 4)));
}

#[test]
fn a_run_finds_a_gap_and_keeps_it() {
    // Once the address space is exhausted, a gap is held for a run, and single extents take all
    // others first.
    let mut extents = ExtentTable::new(1, BYTES, 8);
    let ids: Vec<ExtentId> = (0..8).map(|_| open(&mut extents, 1).unwrap()).collect();
    for i in [1, 3, 4, 5, 7] {
        extents.free(ids[i]);
    }
    assert!(!extents.hold_run(4));
    assert!(extents.hold_run(3));
    assert_eq!(extents.openable_count(), 2);
    let singles = [open(&mut extents, 1).unwrap(), open(&mut extents, 1).unwrap()];
    assert!(singles.contains(&ids[1]) && singles.contains(&ids[7]));
    assert_eq!(extents.openable_count(), 0);
    let run = open(&mut extents, 3).unwrap();
    assert_eq!((run, extents.get(run).run_len), (ids[3], 3));
    assert_eq!(extents.id_of(extents.start_offset(ids[5]) + 100), run);
}

#[test]
fn a_released_gap_is_free_again() {
    // Its own reservation may use it for single extents. The next one may not need the rest.
    let mut extents = ExtentTable::new(1, BYTES, 4);
    let ids: Vec<ExtentId> = (0..4).map(|_| open(&mut extents, 1).unwrap()).collect();
    for id in &ids {
        extents.free(*id);
    }
    assert!(extents.hold_run(4));
    assert_eq!((extents.openable_count(), open(&mut extents, 1)), (0, Some(ids[0])));
    assert!(extents.hold_run(0));
    assert_eq!(extents.openable_count(), 3);
    assert!((0..3).all(|_| open(&mut extents, 1).is_some()));
    assert_eq!(open(&mut extents, 1), None);
}

#[test]
fn a_run_cut_short_frees_its_tail() {
    // Extents that a group did not need can be opened at once.
    let mut extents = ExtentTable::new(1, BYTES, 4);
    let run = open(&mut extents, 4).unwrap();
    extents.shorten_run(run, 1);
    assert_eq!((extents.in_use(), extents.get(run).run_len), (1, 1));
    assert!((0..3).all(|_| open(&mut extents, 1).is_some()));
}
