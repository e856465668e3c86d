//! What background work needs of a large collection while some of its *elements* (the records of
//! its entries) are *cold*: only in the log's file.
//!
//! The *ordered index* is a B+tree by *rank key*. Its searches read records when rank keys tie.

use std::{cell::Cell, cmp::Ordering};

use eagle_pmem::{Log, PoolOffset};

use super::{ElementTable, compare_items};
use crate::{
    call::UnixMs,
    dash::EntryPos,
    keyspace::offset_of,
    tiering::walker::Availability,
    value::tree::{LeafPos, TreeProbe},
};

/// The leaves of tied entries that are searched in memory before any record is compared.
const TIED_LEAVES_MAX: usize = 32;

/// The place of an element in the ordered index is not known until records have been read.
pub(crate) struct SearchPending;

impl ElementTable {
    /// The place of an element in the ordered index, if it has one. Its record must be in memory.
    pub(crate) fn find_ranked(
        &self,
        log: &Log,
        offset: PoolOffset,
    ) -> Result<Option<LeafPos>, SearchPending> {
        let record = log.read(offset);
        let Some(tree) =
            self.try_ordered_index().filter(|_| self.order.is_in_ordered_index(record))
        else {
            return Ok(None);
        };
        let key = self.order.rank_key(record.key(), record.value());
        if let Some(pos) = tree.find_among_ties(key, offset, TIED_LEAVES_MAX) {
            return Ok(Some(pos));
        }
        let availability = Cell::new(Availability::Ready);
        let compare = |other: PoolOffset| {
            if availability.get() == Availability::Ready {
                availability.set(Availability::fetch(log, other));
            }
            // After the first missing record the result is arbitrary.
            let other = log.try_read(other);
            other.map_or(Ordering::Less, |other| compare_items(other.key(), record.key()))
        };
        match tree.find_by_probe(TreeProbe { key, compare: &compare }, offset) {
            None if availability.get() == Availability::Pending => Err(SearchPending),
            found => {
                let found = found.or_else(|| tree.find_among_ties(key, offset, usize::MAX));
                Ok(Some(found.expect("an element is in the ordered index")))
            }
        }
    }

    /// Updates an element whose record was relocated, given its places in both indexes.
    pub(crate) fn set_offset(
        &mut self,
        log: &Log,
        pos: EntryPos,
        ranked: Option<LeafPos>,
        offset: PoolOffset,
    ) {
        self.relocate_entries(log, pos, offset);
        if let (Some(tree), Some(ranked)) = (&mut self.ordered_index, ranked) {
            tree.set_offset(ranked, offset);
        }
    }

    /// Fetches what removing up to `limit` expired fields of a hash reads, and the next field.
    pub(crate) fn fetch_due_fields(&self, log: &Log, now: UnixMs, limit: usize) -> Availability {
        let mut availability = Availability::Ready;
        let by_expiry = self.try_ordered_index().into_iter().flat_map(|tree| tree.iter_from(0));
        for (nth, ranked) in by_expiry.enumerate() {
            availability = availability.max(Availability::fetch(log, ranked.offset()));
            if ranked.key > now.0 || nth == limit {
                break;
            }
            let Some(record) = log.try_read(ranked.offset()) else { continue };
            // A lookup also reads the entries that merely look alike.
            self.field_index.find(self.hash_field(record.key()), |entry| {
                availability = availability.max(Availability::fetch(log, offset_of(entry)));
                false
            });
        }
        availability
    }
}
