//! Tests that readers keep their bytes, and that the log gets its extents back.

use super::*;
use crate::{CompactionPolicy, LogConfig, PoolOffset, RecordKind, RecordParts};

const EXTENT: usize = 64 << 10;

fn put(log: &mut Log, number: u32) -> PoolOffset {
    let (key, value) = (number.to_le_bytes(), [number as u8; 1000]);
    let pieces = [&value[..]];
    let parts = RecordParts::new(RecordKind::String, &key, &pieces);
    log.reserve(parts.bytes()).unwrap();
    log.append(&parts)
}

fn open(view: LogView) -> Log {
    // SAFETY: no test reads a record while it changes.
    unsafe { view.into_log() }
}

fn log(extents: usize) -> Log {
    Log::anonymous(LogConfig {
        extent_bytes: EXTENT,
        ..LogConfig::new(1, (extents * EXTENT) as u64)
    })
    .unwrap()
}

#[test]
fn a_view_reads_on_its_thread_what_the_log_has_dropped() {
    // Every record is replaced many times, in place where the log allows it, while another
    // thread reads the old ones.
    let mut log = log(64);
    let mut offsets: Vec<PoolOffset> = (0..500).map(|number| put(&mut log, number)).collect();
    let (view, old) = (open(log.read_only_view()), offsets.clone());
    let reader = std::thread::spawn(move || {
        for _ in 0..20 {
            for (number, offset) in (0_u32..).zip(&old) {
                let record = view.read(*offset);
                assert_eq!(
                    (record.key(), record.value()),
                    (&number.to_le_bytes()[..], &[number as u8; 1000][..])
                );
            }
        }
        drop(view);
    });
    for round in 1..20_u8 {
        for (number, offset) in (0..).zip(&mut offsets) {
            if !log.overwrite_value(*offset, &[&[round; 1000]]) {
                let new = put(&mut log, number);
                log.mark_dead(std::mem::replace(offset, new));
            }
        }
        log.commit();
    }
    reader.join().unwrap();
    log.commit();
    assert_eq!(log.bytes_pinned(), 0);
    assert!(log.overwrite_value(offsets[0], &[&[0; 1000]]), "nothing is pinned any more");
    log.check(|offset| offsets.contains(&offset)).unwrap();
}

#[test]
fn extents_wait_for_every_guard_that_pins_them() {
    // With two guards, extents from between them wait only for the second, and later ones for
    // neither.
    let mut log = log(64);
    let fill =
        |log: &mut Log| -> Vec<PoolOffset> { (0..200).map(|number| put(log, number)).collect() };
    let first = fill(&mut log);
    let guard = log.read_only_view();
    let second = fill(&mut log);
    let later_guard = log.read_only_view();
    let third = fill(&mut log);
    [first, second, third].iter().flatten().for_each(|offset| log.mark_dead(*offset));
    log.commit();
    let both = log.bytes_pinned();
    assert!(both >= 6 * EXTENT as u64, "{both}");
    drop(guard);
    log.commit();
    assert_eq!(log.bytes_pinned(), both, "the later guard keeps what was there before it");
    drop(later_guard);
    log.commit();
    assert_eq!(log.bytes_pinned(), 0);
}

#[test]
fn overlapping_brief_views_hold_no_extent_for_long() {
    // There is always a view, and the log is written several times over.
    let mut log = log(64);
    let mut views = VecDeque::from([open(log.brief_view())]);
    for _ in 0..60 {
        let offsets: Vec<PoolOffset> = (0..200).map(|number| put(&mut log, number)).collect();
        views.push_back(open(log.brief_view()));
        offsets.iter().for_each(|offset| log.mark_dead(*offset));
        views.pop_front();
        log.commit();
        assert_eq!(views[0].read(offsets[7]).value(), [7; 1000]);
        assert!(log.bytes_pinned() <= 5 * EXTENT as u64 && !log.compaction_skips_pinned());
    }
}

#[test]
fn the_memory_of_unpinned_extents_is_released() {
    // It counts from the end of the snapshot until then.
    let mut log = log(64);
    log.set_resident_limit(0);
    let offsets: Vec<PoolOffset> = (0..2000).map(|number| put(&mut log, number)).collect();
    let guard = log.read_only_view();
    offsets.iter().for_each(|offset| log.mark_dead(*offset));
    log.commit();
    let needed = log.memory_bytes();
    drop(guard);
    log.commit();
    assert!(log.memory_bytes() > needed + 20 * EXTENT as u64);
    while log.release_memory() {}
    assert_eq!(log.memory_bytes(), needed);
}

#[test]
fn pinned_extents_are_compacted_only_when_space_is_low() {
    // Half of each extent is dead, so none is freed without compaction, and no guard is
    // recalled.
    let mut log = log(32);
    let offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
    let _guard = log.read_only_view();
    offsets.iter().step_by(2).for_each(|offset| log.mark_dead(*offset));
    while !log.is_nearly_full() {
        log.commit();
        assert_eq!(log.pick_victim(CompactionPolicy::CostBenefit, 20), None);
        put(&mut log, 0);
    }
    assert!(log.pick_victim(CompactionPolicy::CostBenefit, 20).is_some());
    assert!(log.extents_left() > crate::RESERVE_EXTENTS, "writers still have space");
}

#[test]
fn guards_are_recalled_before_writes_are_rejected() {
    // Each record is replaced repeatedly, and each round takes a new guard. All guards are
    // dropped when recalled, so no writer ever finds the log full.
    let mut log = log(32);
    let mut offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
    let (mut guards, mut recalled) = (Vec::new(), 0);
    for round in 0..20 {
        guards.push(log.read_only_view());
        for (number, offset) in (0..).zip(&mut offsets) {
            let new = put(&mut log, number + round);
            log.mark_dead(std::mem::replace(offset, new));
            log.commit();
            if guards.iter().any(|view| view.recall_signal().is_recalled()) {
                recalled += 1;
                guards.clear();
            }
        }
    }
    assert!(recalled > 2, "{recalled}");
}

fn committed(log: &mut Log, count: u32) -> Vec<PoolOffset> {
    let offsets = (0..count).map(|number| put(log, number)).collect();
    log.commit();
    offsets
}

fn reference(log: &Log, offset: PoolOffset) -> Option<PinnedBytes> {
    log.pin_bytes(log.read(offset).value())
}

#[test]
fn a_reference_holds_one_extent_and_outlives_its_log() {
    // Its clone does the same. Foreign bytes and those of the current batch must be copied.
    let mut log = log(64);
    let offsets = committed(&mut log, 500);
    let newest = put(&mut log, 1);
    assert!(reference(&log, newest).is_none() && log.pin_bytes(&[1; 100]).is_none());
    let first = reference(&log, offsets[7]).unwrap();
    let bytes = first.clone();
    drop(first);
    assert!(!log.overwrite_value(offsets[7], &[&[0; 1000]]));
    assert!(log.overwrite_value(offsets[400], &[&[0; 1000]]));
    log.clear();
    while log.release_memory() {}
    committed(&mut log, 1000);
    assert_eq!((log.bytes_referenced(), bytes.is_recalled()), (EXTENT as u64, false));
    drop(log);
    std::thread::spawn(move || assert_eq!(*bytes, [7; 1000])).join().unwrap();
}

#[test]
fn only_references_to_freed_extents_are_recalled() {
    // A few may stay while memory is short. A recall ends with the last reference.
    let mut log = log(64);
    let offsets = committed(&mut log, 1000);
    let all = Vec::from_iter(offsets.iter().step_by(100).map(|at| reference(&log, *at).unwrap()));
    offsets[..790].iter().for_each(|offset| log.mark_dead(*offset));
    let recalled = || all.iter().filter(|bytes| bytes.is_recalled()).count();
    assert!(!log.move_pinned_to_disk());
    assert_eq!(recalled(), 8 - REFERENCED_EXTENTS_MAX);
    log.recall_references();
    assert_eq!(recalled(), 8);
    drop(all);
    log.commit();
    assert_eq!(log.bytes_pinned(), 0);
    let offsets = committed(&mut log, 1000);
    assert!(offsets.iter().all(|at| reference(&log, *at).is_some_and(|it| !it.is_recalled())));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "a late read")]
fn a_freed_extent_is_poisoned() {
    // Its bytes are still there.
    let mut log = log(64);
    let offsets = committed(&mut log, 100);
    offsets.iter().for_each(|offset| log.mark_dead(*offset));
    log.commit();
    log.read(offsets[0]);
}

#[test]
#[should_panic(expected = "a late read")]
fn a_view_cannot_verify_what_it_has_released() {
    // The record is still live.
    let mut log = log(64);
    let offsets = committed(&mut log, 100);
    let mut view = open(log.read_only_view());
    view.retain_pins(|index| index > 0);
    view.is_intact(offsets[0]);
}

#[test]
#[should_panic(expected = "which have readers")]
fn the_pages_of_a_held_extent_cannot_be_released() {
    // This also holds in a release build.
    let mut log = log(64);
    committed(&mut log, 100);
    let _view = log.brief_view();
    log.clear();
    log.release_pages(log.byte_range(&(0..1)));
}
