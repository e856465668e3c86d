//! Appends to a large stream and trims it, as `XADD` and `XTRIM` mostly do.
//!
//! This writes the same records as [`Shard::change_stream`], which takes its changes by key. Here
//! the trimmed entries are a range of *ranks* (indexes in the order of the items), so they need not
//! be read. The new entry has its own record. Unless it is long, it is *loose*, and later packed
//! with others.

use std::ops::Range;

use eagle_pmem::{CollectionId, RecordSizes};

use super::{StreamId, StreamMeta, StreamView, item};
use crate::{
    error::Error,
    shard::Shard,
    value::{
        PackedLimits,
        elements::{element_bytes_max, sequence::REMOVAL_BYTES_MAX},
        node::{self, SequenceEnd},
    },
};

/// A change at the ends of a large stream.
pub struct EndChange {
    stream: CollectionId,
    /// The ranks of the entries to remove.
    trimmed: Range<usize>,
    /// The ID of the entry to append, and a bound on the size of its fields.
    new: Option<(StreamId, usize)>,
}

/// How many of a large stream's first entries approximate trimming removes together. Finding that
/// out reads them all. It is valid until entries are removed, or the limits change.
#[derive(Clone, Copy, Default)]
pub(crate) struct TrimHint {
    removed_count: u64,
    limits: (usize, usize),
    entries: usize,
}

impl StreamView<'_> {
    /// Plans to remove the first entries, which must exist. `None` if the stream is not large, or
    /// an entry with this ID and size of fields cannot simply be appended.
    #[must_use]
    pub fn plan_end_change(
        &self,
        trimmed: usize,
        new: Option<(StreamId, usize)>,
    ) -> Option<EndChange> {
        let ((stream, _), entries) = (self.delivery_index?, self.entries?);
        let first = if trimmed > 0 { self.first_entry_rank() } else { 0 };
        let can_append = new.is_none_or(|(id, bytes)| entries.can_append(&id.to_bytes(), bytes));
        can_append.then_some(EndChange { stream, trimmed: first..first + trimmed, new })
    }

    /// Fetches what a planned change will read ([`crate::value::fetch`]). `is_counted` is whether
    /// the command's propagation counts the entries afterwards.
    pub(crate) fn fetch_end_change(&self, change: EndChange, is_counted: bool) {
        self.fetch_ends(change.trimmed, change.new, is_counted);
    }

    /// The number of entries from [`Self::set_trim_hint`], or 0 if it is not valid. `None` if the
    /// stream is not large, and so keeps no hint.
    #[must_use]
    pub fn trim_hint(&self, limits: &PackedLimits) -> Option<usize> {
        let hint = self.entries?.elements()?.trim_hint.get();
        let is_valid = hint.limits == (limits.entries_max, limits.item_bytes_max)
            && hint.removed_count == self.removed_count();
        Some(if is_valid { hint.entries } else { 0 })
    }

    /// Notes how many entries are trimmed together next, once `trimmed` others are removed.
    pub fn set_trim_hint(&self, limits: &PackedLimits, trimmed: usize, entries: usize) {
        if let Some(elements) = self.entries.and_then(|entries| entries.elements()) {
            let removed_count = self.removed_count().wrapping_add(trimmed as u64);
            let limits = (limits.entries_max, limits.item_bytes_max);
            // A planner reads the same, but must leave the handler the hint that it has used.
            if self.element_fetcher().is_none() {
                elements.trim_hint.set(TrimHint { removed_count, limits, entries });
            }
        }
    }

    fn removed_count(&self) -> u64 {
        self.metadata().entries_added.wrapping_sub(self.len() as u64)
    }
}

impl Shard {
    /// Applies a planned change atomically with respect to a crash. `new` has the metadata after an
    /// entry is appended as the last one, and its encoded fields.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn change_stream_ends(
        &mut self,
        EndChange { stream, trimmed, .. }: EndChange,
        new: Option<(&StreamMeta, &[u8])>,
    ) -> Result<(), Error> {
        let ranges = if trimmed.is_empty() { &[] } else { std::slice::from_ref(&trimmed) };
        let plan = self.collections.get(stream).plan_removal(&self.log, ranges);
        let mut sizes =
            RecordSizes { bytes: plan.len() * REMOVAL_BYTES_MAX, longest: REMOVAL_BYTES_MAX };
        let new = new.map(|(meta, fields)| (meta.last_id, meta.value(), fields));
        if let Some((id, meta, fields)) = &new {
            self.delivery_index.get_mut().on_entry_added(stream, *id);
            let key = id.to_bytes();
            sizes = sizes.with(element_bytes_max(&key, meta)).with(element_bytes_max(&key, fields));
        }
        self.reserve_records(sizes)?;
        self.log.begin_merged_group(sizes.bytes);
        let log = &mut self.log;
        self.collections.change(stream, |elements| {
            plan.iter().for_each(|removal| elements.apply_removal(log, removal));
            if let Some((id, meta, fields)) = &new {
                elements.put(log, &item::METADATA_KEY, meta);
                if node::may_be_loose(log, fields.len()) {
                    elements.push_loose(log, SequenceEnd::Last, &id.to_bytes(), fields);
                } else {
                    elements.put(log, &id.to_bytes(), fields);
                }
            }
        });
        self.log.end_group();
        if let Some((_, _, fields)) = new {
            self.pack_if_node_is_full(stream, fields);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, ops::ControlFlow};

    use super::*;
    use crate::{
        call::{DbId, UnixMs},
        shard::ShardConfig,
        tests::execute,
    };

    const DB: DbId = DbId(0);
    const NOW: UnixMs = UnixMs(1);
    /// `stream-node-max-entries`. The entries of the test are too small for the limit on bytes.
    const NODE_ENTRIES: usize = 100;

    /// Runs a random command on a stream of at least 400 entries, and on the list of their IDs.
    fn change(shard: &mut Shard, model: &mut VecDeque<u64>, ms: u64, rng: &mut fastrand::Rng) {
        let len_max = rng.usize(400..700).max(model.len().saturating_sub(250));
        let excess = model.len().saturating_sub(len_max);
        let (line, trimmed) = match rng.u32(..400) {
            0 => (format!("xtrim s MAXLEN {len_max}"), excess),
            1..20 => (format!("xtrim s MAXLEN ~ {len_max}"), excess / NODE_ENTRIES * NODE_ENTRIES),
            20 => (format!("xdel s {}", model.remove(rng.usize(..model.len())).unwrap()), 0),
            21 => {
                model.push_back(ms);
                (format!("xadd s MAXLEN {len_max} {ms} f v"), model.len().saturating_sub(len_max))
            }
            _ => {
                model.push_back(ms);
                let nodes = model.len().saturating_sub(len_max) / NODE_ENTRIES;
                (format!("xadd s MAXLEN ~ {len_max} {ms} f v"), nodes * NODE_ENTRIES)
            }
        };
        execute(shard, &line, NOW);
        model.drain(..trimmed);
    }

    #[test]
    fn a_large_stream_is_appended_to_and_trimmed() {
        // Exact and approximate trims between deletes and reloads, on both kinds of log.
        let mut rng = fastrand::Rng::with_seed(9);
        for is_memory_only in [false, true] {
            let config = ShardConfig { is_memory_only, ..ShardConfig::default() };
            let (mut shard, mut model) =
                (Shard::new(config).unwrap(), (1..=400).collect::<VecDeque<u64>>());
            model.iter().for_each(|ms| execute(&mut shard, &format!("xadd s {ms} f v"), NOW));
            for ms in 1000..5000 {
                change(&mut shard, &mut model, ms, &mut rng);
                if ms % 1000 == 0 {
                    shard.reload();
                }
                let found = shard.find(DB, shard.key(b"s"), NOW);
                let stream = shard.stream(found).unwrap();
                assert_eq!((stream.len(), stream.first_id().ms), (model.len(), model[0]), "{ms}");
                if ms % 97 == 0 {
                    let mut ids = VecDeque::new();
                    stream.for_each_from_index(0, |id, _| {
                        ids.push_back(id.ms);
                        ControlFlow::Continue(())
                    });
                    assert!(ids == model, "{ms}");
                }
            }
            shard.check().expect("the log's accounts");
        }
    }

    #[test]
    fn entries_of_any_size_are_read_as_they_were_added() {
        // Loose entries, nodes and long entries follow each other in any order.
        let mut rng = fastrand::Rng::with_seed(3);
        let config = ShardConfig { is_memory_only: false, ..ShardConfig::default() };
        let (mut shard, mut model) = (Shard::new(config).unwrap(), VecDeque::new());
        let mut len_max = 0;
        for ms in 1..6000 {
            if ms % 40 == 1 {
                len_max = [20, 300, 520, 1100][rng.usize(..4)];
            }
            let body = "v".repeat(rng.usize(len_max / 2..len_max));
            execute(&mut shard, &format!("xadd s MAXLEN 200 {ms} f {body}"), NOW);
            model.push_back((ms, body.len()));
            model.drain(..model.len().saturating_sub(200));
            if ms % 500 == 0 {
                shard.reload();
            }
            if ms % 50 == 0 {
                let (found, mut entries) = (shard.find(DB, shard.key(b"s"), NOW), VecDeque::new());
                shard.stream(found).unwrap().for_each_from_index(0, |id, fields| {
                    entries.push_back((id.ms, fields.iter().last().unwrap().len()));
                    ControlFlow::Continue(())
                });
                assert!(entries == model, "{ms}");
            }
        }
        shard.check().expect("the log's accounts");
    }
}
