//! Pinning of records, so that a snapshot can read old records on its own thread while the shard
//! continues.
//!
//! ```text
//!  Log::pin_records ─▶ a guard     freed extent older than a guard ─▶ waits ─▶ freed as usual
//!  Log::view ─▶ a read-only log                                         ▲
//!               that holds a guard                    the guard is dropped, on any thread
//! ```
//!
//! A guard sets a *floor* in the log. While it lives, no byte that was appended before it changes:
//! - An extent that was open or sealed at that time waits when it is freed. It keeps its memory and
//!   header.
//! - Records in such an extent are not changed in place.
//!
//! Extents that were opened later are reused as usual. So a guard costs at most the space that the
//! log was using when it was taken.
//!
//! The log never waits for a guard. If space runs low, [`Log::tend_kept`] recalls all guards, and
//! their holders must drop them soon ([`Kept::is_recalled`]). An owner whose writers can wait may
//! choose that time itself ([`Log::defer_recall`]).

use super::{Log, LogConfig};
use crate::domain::MapMode;
use crate::extent::{Extent, Extents, GROWTH_BYTES_MIN};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The flags that a guard shares with its log.
#[derive(Debug, Default)]
struct Flags {
    is_dropped: AtomicBool,
    is_recalled: AtomicBool,
}

/// A guard that keeps all records unchanged that were in the log when it was taken.
#[derive(Debug)]
pub struct Kept(Arc<Flags>);

impl Kept {
    /// Whether the log needs the space, so that the guard must be dropped soon.
    pub fn is_recalled(&self) -> bool {
        self.0.is_recalled.load(Ordering::Relaxed)
    }

    /// A handle that observes the recall without pinning anything.
    pub fn recall(&self) -> Recall {
        Recall(Arc::clone(&self.0))
    }
}

/// Observes whether a guard is recalled.
#[derive(Clone, Debug)]
pub struct Recall(Arc<Flags>);

impl Recall {
    /// Whether the log needs the space.
    pub fn is_recalled(&self) -> bool {
        self.0.is_recalled.load(Ordering::Relaxed)
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        // Orders all reads of the holder before the log reuses the memory.
        self.0.is_dropped.store(true, Ordering::Release);
    }
}

/// A log's record of its guards.
#[derive(Debug, Default)]
pub(super) struct Keeping {
    /// Extents with a sequence below this are pinned; 0 without a guard.
    floor: u64,
    guards: Vec<(u64, Arc<Flags>)>,
    /// Freed extents that wait for a guard, with their former accounting.
    waiting: Vec<(Range<u32>, Extent)>,
    /// If set, only [`Log::recall_guards`] recalls the guards.
    defers_recall: bool,
}

impl Keeping {
    /// Whether an extent with this sequence is pinned.
    #[inline]
    pub(super) fn keeps(&self, sequence: u64) -> bool {
        sequence < self.floor
    }

    /// Whether there is a guard.
    #[inline]
    pub(super) const fn has_floor(&self) -> bool {
        self.floor > 0
    }

    /// Holds a freed extent until no guard pins it.
    pub(super) fn wait(&mut self, freed: Range<u32>, extent: Extent) {
        self.waiting.push((freed, extent));
    }

    /// The earliest `first_death` of the waiting extents.
    pub(super) fn first_death(&self) -> u64 {
        self.waiting.iter().map(|(_, extent)| extent.first_death).min().unwrap_or(u64::MAX)
    }

    fn extents(&self) -> usize {
        self.waiting.iter().map(|(freed, _)| freed.len()).sum()
    }
}

impl Log {
    /// Pins all current records until the guard is dropped.
    ///
    /// # Panics
    /// Within a group.
    pub fn keep(&mut self) -> Kept {
        // A checksum that is written later would change a record.
        self.sum_all();
        let (floor, flags) = (self.extents.next_sequence(), Arc::new(Flags::default()));
        self.keeping.guards.push((floor, Arc::clone(&flags)));
        self.keeping.floor = floor;
        Kept(flags)
    }

    /// Returns a read-only log of the current records, usable on any thread. It pins them while it
    /// lives. It has no extents, so any attempt to change it panics.
    ///
    /// # Panics
    /// Within a group.
    pub fn view(&mut self) -> Self {
        let config = LogConfig {
            pool_id: self.extents.pool_id(),
            extent_bytes: self.extents.bytes() as usize,
            capacity_bytes: 0,
            replayed: self.replayed,
            huge_pages: false,
            map: MapMode::Auto,
            growth_bytes_min: GROWTH_BYTES_MIN,
        };
        let extents = Extents::new(config.pool_id, config.extent_bytes, 0);
        let mut view = Self::of_parts(config, self.mapping.share(), extents);
        view.keeping.floor = u64::MAX;
        view.position = self.position;
        view.kept = Some(self.keep());
        view
    }

    /// The guard of a view.
    pub fn kept(&self) -> Option<&Kept> {
        self.kept.as_ref()
    }

    /// Frees the extents that are no longer pinned, and recalls all guards if space is low. Each
    /// commit does this; an idle shard without commits should call it too.
    #[inline]
    pub fn tend_kept(&mut self) {
        if self.keeping.has_floor() {
            self.tend_guards();
        }
    }

    #[cold]
    fn tend_guards(&mut self) {
        let is_held = |flags: &Flags| !flags.is_dropped.load(Ordering::Acquire);
        let before = self.keeping.guards.len();
        self.keeping.guards.retain(|(_, flags)| is_held(flags));
        if self.keeping.guards.len() < before {
            self.keeping.floor =
                self.keeping.guards.iter().map(|(floor, _)| *floor).max().unwrap_or(0);
            let floor = self.keeping.floor;
            let (waiting, free) = std::mem::take(&mut self.keeping.waiting)
                .into_iter()
                .partition(|(_, extent): &(_, Extent)| extent.sequence < floor);
            self.keeping.waiting = waiting;
            for (freed, extent) in free {
                if self.sync.is_none() {
                    freed.clone().for_each(|index| self.extents.revive_resident(index));
                }
                self.note_freed(freed, &extent);
            }
        }
        let keeping = &self.keeping;
        if !keeping.defers_recall && !keeping.waiting.is_empty() && self.extents.is_short() {
            self.recall_guards();
        }
    }

    /// Stops the log from recalling guards automatically.
    pub fn defer_recall(&mut self) {
        self.keeping.defers_recall = true;
    }

    /// Asks the holders of all guards to drop them.
    pub fn recall_guards(&self) {
        for (_, flags) in &self.keeping.guards {
            flags.is_recalled.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a guard stays until it is explicitly recalled, even if space is low.
    pub fn has_deferred_guard(&self) -> bool {
        let stays = |(_, flags): &(u64, Arc<Flags>)| !flags.is_recalled.load(Ordering::Relaxed);
        self.keeping.defers_recall && self.keeping.guards.iter().any(stays)
    }

    /// Whether compaction skips pinned extents. It does not when space is low: the first extent
    /// that it frees then triggers the recall, before writes are rejected.
    pub fn spares_kept(&self) -> bool {
        self.keeping.has_floor()
            && (self.has_deferred_guard() || !self.extents.is_short() && !self.is_nearly_full(0))
    }

    /// The size of the freed extents that are still pinned.
    pub fn bytes_waiting(&self) -> u64 {
        self.keeping.extents() as u64 * self.extents.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Policy, PoolOffset, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn put(log: &mut Log, number: u32) -> PoolOffset {
        let (key, value) = (number.to_le_bytes(), [number as u8; 1000]);
        let pieces = [&value[..]];
        let parts = RecordParts::new(Kind::String, &key, &pieces);
        log.reserve(parts.bytes()).unwrap();
        log.append(&parts)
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
        let (view, old) = (log.view(), offsets.clone());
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
                    log.kill(std::mem::replace(offset, new));
                }
            }
            log.commit();
        }
        reader.join().unwrap();
        log.commit();
        assert_eq!(log.bytes_waiting(), 0);
        assert!(log.overwrite_value(offsets[0], &[&[0; 1000]]), "nothing is pinned any more");
        log.check(|offset| offsets.contains(&offset)).unwrap();
    }

    #[test]
    fn extents_wait_for_the_oldest_guard_that_keeps_them() {
        // With two guards, extents from between them wait only for the second, and later ones for
        // neither.
        let mut log = log(64);
        let fill = |log: &mut Log| -> Vec<PoolOffset> {
            (0..200).map(|number| put(log, number)).collect()
        };
        let first = fill(&mut log);
        let guard = log.keep();
        let second = fill(&mut log);
        let later_guard = log.keep();
        let third = fill(&mut log);
        [first, second, third].iter().flatten().for_each(|offset| log.kill(*offset));
        log.commit();
        let both = log.bytes_waiting();
        assert!(both >= 6 * EXTENT as u64, "{both}");
        drop(guard);
        log.commit();
        assert_eq!(log.bytes_waiting(), both, "the later guard keeps what was there before it");
        drop(later_guard);
        log.commit();
        assert_eq!(log.bytes_waiting(), 0);
    }

    #[test]
    fn kept_extents_are_compacted_only_when_room_runs_short() {
        // Half of each extent is dead, so none is freed without compaction, and no guard is
        // recalled.
        let mut log = log(32);
        let offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
        let _guard = log.keep();
        offsets.iter().step_by(2).for_each(|offset| log.kill(*offset));
        while !log.is_nearly_full(0) {
            log.commit();
            assert_eq!(log.victim(Policy::CostBenefit, 20), None);
            put(&mut log, 0);
        }
        assert!(log.victim(Policy::CostBenefit, 20).is_some());
        assert!(log.extents_left() > 0, "writers still have space");
    }

    #[test]
    fn a_log_short_of_room_recalls_its_guards_before_writers_are_refused() {
        // Each record is replaced repeatedly, and each round takes a new guard. All guards are
        // dropped when recalled, so no writer ever finds the log full.
        let mut log = log(32);
        let mut offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
        let (mut guards, mut recalled) = (Vec::new(), 0);
        for round in 0..20 {
            guards.push(log.keep());
            for (number, offset) in (0..).zip(&mut offsets) {
                let new = put(&mut log, number + round);
                log.kill(std::mem::replace(offset, new));
                log.commit();
                if guards.iter().any(Kept::is_recalled) {
                    recalled += 1;
                    guards.clear();
                }
            }
        }
        assert!(recalled > 2, "{recalled}");
    }
}
