//! The background search for orphans that a start has not found, or that damage has left.
//!
//! A large collection has a *head* record with its key and id, and a *patch* has a *base* record
//! with its id. Without that they are *orphans*: no command reaches them, but they take space. A
//! crash leaves one if its key was deleted after the checkpoint (the saved index), and the *extent*
//! (unit of the log) with the head was freed. Nothing tells which id that was, so all remaining
//! heads must be read.
//!
//! The search walks all extents, and then those that were written meanwhile, until it has caught up
//! with the end of the log. A head only ever moves to the end. So each head that is live then was
//! also live when the search passed it, and an id that it has not seen has no head.

use std::collections::{BTreeMap, BTreeSet};

use eagle_pmem::{CollectionId, ExtentId, ExtentState, ExtentWalk, PoolOffset, RecordKind};

use super::changes::head_id;
use crate::{keyspace::flush::LazyFreeItem, shard::Shard, tiering::walker::Availability};

/// A set of ids, as the words of a sparse bitmap.
#[derive(Default)]
struct IdSet(BTreeMap<u64, u64>);

impl IdSet {
    fn insert(&mut self, id: CollectionId) {
        *self.0.entry(id.raw() / 64).or_default() |= 1 << (id.raw() % 64);
    }

    fn contains(&self, id: CollectionId) -> bool {
        self.0.get(&(id.raw() / 64)).is_some_and(|word| word >> (id.raw() % 64) & 1 == 1)
    }

    fn first(&self) -> Option<CollectionId> {
        let (at, word) = self.0.first_key_value()?;
        Some(CollectionId::from_raw(at * 64 + u64::from(word.trailing_zeros())))
    }

    fn remove_first(&mut self) {
        let Some(mut first) = self.0.first_entry() else { return };
        *first.get_mut() &= first.get() - 1;
        if *first.get() == 0 {
            first.remove();
        }
    }
}

/// The state of a search.
#[derive(Default)]
pub(crate) struct OrphanSearch {
    /// Higher ids are known to be no orphans.
    id_max: u64,
    /// The extents that are still to be walked, the next one last.
    walks: Vec<ExtentWalk>,
    /// The walks that have reached the current end of an open extent.
    paused_walks: Vec<ExtentWalk>,
    /// The extents with lower sequence numbers have been listed.
    next_sequence: u64,
    /// Whether the current extent was loaded for this search.
    has_loaded_extent: bool,
    /// The ids with a live head or base.
    owned_ids: IdSet,
    /// The ids for which a patch was seen.
    patched_ids: IdSet,
    /// The damaged patches that may belong to a live base.
    owned_damage: BTreeSet<PoolOffset>,
    phase: SearchPhase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SearchPhase {
    #[default]
    Walking,
    DroppingPatches,
    /// A head cannot be read. The checkpoints tell the next start to search again.
    Failed,
}

impl OrphanSearch {
    /// A search among the ids up to `id_max`.
    pub(crate) fn new(id_max: u64) -> Self {
        Self { id_max, ..Self::default() }
    }
}

impl Shard {
    /// Whether values without a key may still take space after a recovery.
    #[must_use]
    pub fn is_searching_orphans(&self) -> bool {
        self.orphan_search.is_some()
    }

    /// Continues the search for orphans by about `records` records. Returns how many it examined.
    pub(crate) fn search_orphans(&mut self, records: usize) -> usize {
        let Some(mut search) = self.orphan_search.take() else { return 0 };
        let done = match search.phase {
            SearchPhase::Walking => self.walk_for_heads(&mut search, records),
            SearchPhase::DroppingPatches => self.drop_orphan_patches(&mut search, records),
            SearchPhase::Failed => 0,
        };
        if search.phase != SearchPhase::DroppingPatches || search.patched_ids.first().is_some() {
            self.orphan_search = Some(search);
        }
        done
    }

    fn walk_for_heads(&mut self, search: &mut OrphanSearch, records: usize) -> usize {
        // A walk may pause after the last record, whose length must then stay.
        self.log.keep_last_record();
        let (mut done, mut has_listed) = (0, false);
        while done < records {
            let Some(mut walk) = search.walks.pop() else {
                if std::mem::replace(&mut has_listed, true) {
                    // Nothing was appended since the extents were listed.
                    self.end_walking(search);
                    break;
                }
                self.list_new_extents(search);
                continue;
            };
            let (id, extent) = (walk.extent(), self.log.extent(walk.extent()));
            let is_open = extent.state() == ExtentState::Open;
            if extent.sequence() != walk.sequence() {
                // It was freed, so its heads are dead or were moved.
                search.has_loaded_extent = false;
                continue;
            }
            match self.load_for_search(search, id) {
                Availability::Ready => {}
                Availability::Pending => {
                    search.walks.push(walk);
                    break;
                }
                Availability::Unreadable => {
                    *search = OrphanSearch { phase: SearchPhase::Failed, ..Default::default() };
                    break;
                }
            }
            while done < records
                && let Some(found) = self.log.walk_next(&mut walk)
            {
                self.note_record(search, found.offset);
                done += 1;
            }
            if done == records {
                search.walks.push(walk);
            } else if is_open {
                search.paused_walks.push(walk);
            } else if std::mem::take(&mut search.has_loaded_extent) {
                self.unload_extent(id);
            }
        }
        done
    }

    /// Loads an extent if it is cold, within the rate limit of background work.
    fn load_for_search(&mut self, search: &mut OrphanSearch, id: ExtentId) -> Availability {
        if self.log.is_extent_cold(id) && !search.has_loaded_extent {
            if !self.may_load() {
                return Availability::Pending;
            }
            self.charge_load(id);
            search.has_loaded_extent = true;
        }
        self.load_extent(id)
    }

    fn list_new_extents(&self, search: &mut OrphanSearch) {
        search.walks.append(&mut search.paused_walks);
        let listed_below = search.next_sequence;
        for (id, extent) in self.log.extents().filter(|(_, new)| new.sequence() >= listed_below) {
            search.next_sequence = search.next_sequence.max(extent.sequence() + 1);
            search.walks.push(self.log.start_walk(id));
        }
        search.walks.reverse();
    }

    fn note_record(&self, search: &mut OrphanSearch, offset: PoolOffset) {
        let record = self.log.read(offset);
        let Some(id) = record.id().filter(|id| id.raw() <= search.id_max) else { return };
        if record.kind() == RecordKind::Patch {
            search.patched_ids.insert(id);
        } else if head_id(&self.log, offset).is_some() && self.key_entry_at(offset).is_some() {
            search.owned_ids.insert(id);
            if self.log.has_damage() {
                self.list_if_part_is_damaged(record, true);
                let mut patches = Vec::new();
                self.patches.collect_candidates(id, &mut patches);
                search
                    .owned_damage
                    .extend(patches.into_iter().filter(|at| self.log.is_damaged(*at)));
            }
        }
    }

    /// Drops the values without a head, once all live heads have been seen.
    fn end_walking(&mut self, search: &mut OrphanSearch) {
        // The heads of a flushed database are not in the index, and still own their values.
        if !self.lazy_free.is_empty() || !self.lazy_free.cold.is_empty() {
            return;
        }
        // A value that is being received gets its head last.
        let is_receiving =
            !self.pending_imports.is_empty() || self.large_strings.has_partly_received();
        if is_receiving || !self.is_damage_surveyed() {
            return;
        }
        if self.damage.has_damaged_heads {
            *search = OrphanSearch { phase: SearchPhase::Failed, ..Default::default() };
            return;
        }
        let keeps = |id: CollectionId| id.raw() > search.id_max || search.owned_ids.contains(id);
        for dead in self.collections.retain(keeps) {
            self.lazy_free.push(dead);
        }
        for chunks in self.large_strings.retain(keeps) {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(chunks));
        }
        if self.log.has_damage() {
            let is_orphan = |at| self.log.is_damaged(at) && !search.owned_damage.contains(&at);
            self.lazy_free.push(LazyFreeItem::RecordOffsets(self.patches.remove_unread(is_orphan)));
        }
        search.phase = SearchPhase::DroppingPatches;
    }

    fn drop_orphan_patches(&mut self, search: &mut OrphanSearch, records: usize) -> usize {
        let (mut done, mut candidates) = (0, Vec::new());
        while done < records
            && let Some(id) = search.patched_ids.first()
        {
            if !search.owned_ids.contains(id) {
                candidates.clear();
                self.patches.collect_candidates(id, &mut candidates);
                candidates.retain(|offset| self.log.fetch_ahead(*offset).is_none());
                if candidates.is_empty() {
                    let levels = self.patches.remove(&self.log, id);
                    levels.iter_from(0).for_each(|offset| self.log.mark_dead(offset));
                } else if !candidates.iter().any(|offset| self.log.is_damaged(*offset)) {
                    break;
                }
            }
            search.patched_ids.remove_first();
            done += 1;
        }
        done
    }
}
