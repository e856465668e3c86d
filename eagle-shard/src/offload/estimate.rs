//! Estimates whether a command is so long that it should run on another thread.
//!
//! Work is counted in nanoseconds of a typical CPU. It follows from the sizes of the values and the
//! arguments, so it needs no clock. A wrong estimate costs time, but changes no result.

use super::SliceLimits;
use crate::{
    call::Call,
    error::Error,
    keyspace::offset_of,
    shard::Shard,
    spec::WorkBound,
    tiering::{FetchRequest, PlannedValue},
    value::elements::ElementRef,
};

/// The time to visit an entry, and to look it up or write it to a reply.
pub(crate) const READ_NS: usize = 150;
/// The time to insert it into a collection, or to sort it.
pub(crate) const INSERT_NS: usize = 500;
/// The time for each of its bytes, most of which goes to page faults.
pub(crate) const BYTE_NS: usize = 2;
/// The time to share the index entries of a record with a view.
const SHARE_NS: usize = 3;
/// The same if records may be cold, so that the view checks each, and verifies so many bytes in a
/// nanosecond.
const CHECK_NS: usize = 30;
const VERIFIED_BYTES_PER_NS: usize = 8;
/// The size of a collection is estimated from a sample of one element for so many that are read.
const ENTRIES_PER_SAMPLE: usize = 32;
const SAMPLES_MAX: usize = 64;

/// What one of a command's values means for its time, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub enum ValueWork {
    /// It takes so much longer.
    Adds(usize),
    /// It takes no longer than this, and no time if one of its keys is missing: an intersection.
    Limits(usize),
}

/// The estimate for some or all keys of a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkEstimate {
    added_ns: usize,
    limit_ns: Option<usize>,
    missing_keys: usize,
    /// The time to copy the values to another shard, and to make a view of them.
    fetch_ns: usize,
    view_ns: usize,
}

impl WorkEstimate {
    /// Adds the estimate for other keys.
    pub fn add(&mut self, other: Self) {
        self.added_ns = self.added_ns.saturating_add(other.added_ns);
        self.limit_ns = self.limit_ns.into_iter().chain(other.limit_ns).min();
        self.missing_keys += other.missing_keys;
        self.fetch_ns += other.fetch_ns;
        self.view_ns = self.view_ns.saturating_add(other.view_ns);
    }

    /// The estimate if these values must first be fetched from another shard.
    #[must_use]
    pub fn with_fetch(self) -> Self {
        Self { added_ns: self.added_ns.saturating_add(self.fetch_ns), ..self }
    }

    /// Whether the command should be offloaded: it is long, and its views cost less than its work.
    #[must_use]
    pub fn is_long(&self, limits: &SliceLimits) -> bool {
        self.work_ns() > limits.inline_ns.max(self.view_ns)
    }

    pub(super) fn work_ns(&self) -> usize {
        self.added_ns.saturating_add(self.limit_ns.filter(|_| self.missing_keys == 0).unwrap_or(0))
    }

    /// Serializes it for another core.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let Self { added_ns, limit_ns, missing_keys, fetch_ns, view_ns } = self;
        let numbers = [added_ns, missing_keys, fetch_ns, view_ns].into_iter().chain(limit_ns);
        numbers.flat_map(usize::to_le_bytes).collect()
    }

    /// Parses the reply of `#estimate`.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(usize::from_le_bytes);
        let [added_ns, missing_keys, fetch_ns, view_ns] =
            std::array::from_fn(|_| numbers.next().unwrap_or(0));
        Self { added_ns, limit_ns: numbers.next(), missing_keys, fetch_ns, view_ns }
    }
}

impl Shard {
    /// Estimates a command's work on the key at an argument index.
    #[must_use]
    pub fn estimate_work(&self, request: &FetchRequest<'_>, index: usize) -> WorkEstimate {
        let mut estimate = WorkEstimate::default();
        request.with_call(|call| estimate = self.estimate_keys(call, std::iter::once(index)));
        estimate
    }

    pub(super) fn estimate_keys(
        &self,
        call: &Call<'_>,
        indices: impl Iterator<Item = usize>,
    ) -> WorkEstimate {
        let mut total = WorkEstimate::default();
        let WorkBound::Offload(planner) = call.spec.work else { return total };
        for index in indices.filter(|index| call.spec.reads_value(call.args, *index)) {
            let Some(found) = self.fetch_visible(call, index) else {
                total.missing_keys += 1;
                continue;
            };
            let (value, mut own) =
                (PlannedValue::new(self, call, index, found), WorkEstimate::default());
            match planner(&value, call) {
                Ok(ValueWork::Adds(ns)) if value.is_fetched() => own.added_ns = ns,
                Ok(ValueWork::Limits(ns)) => own.limit_ns = Some(ns),
                _ => own.limit_ns = Some(0),
            }
            let records = value.elements().map_or(0, |it| it.table.field_index().len());
            let bytes = value.sampled_bytes(own.added_ns / READ_NS);
            own.fetch_ns = records * READ_NS + bytes.unwrap_or(0) * BYTE_NS / 3;
            own.view_ns = match bytes {
                _ if !self.has_cold_data() => records * SHARE_NS,
                _ if self.log.has_damage() => usize::MAX,
                // It may be far larger than the memory.
                None if self.is_tiered() => usize::MAX,
                _ => records * CHECK_NS + bytes.unwrap_or(0) / VERIFIED_BYTES_PER_NS,
            };
            total.add(own);
        }
        total
    }
}

impl PlannedValue<'_> {
    /// The number of its entries; 1 for a string.
    pub(crate) fn entry_count(&self) -> usize {
        self.any_entries().map_or(1, |entries| entries.len())
    }

    /// About how many bytes up to `count` of its entries have.
    pub(crate) fn bytes_of(&self, count: usize) -> usize {
        let len = self.entry_count().max(1);
        self.sampled_bytes(count.min(len)).unwrap_or(0).div_ceil(len) * count.min(len)
    }

    /// The time for up to `count` of its entries, which take `entry_ns` each besides their bytes.
    pub(crate) fn time_for(&self, count: usize, entry_ns: usize) -> usize {
        count.min(self.entry_count()) * entry_ns + self.bytes_of(count) * BYTE_NS
    }

    /// Up to `count` arbitrary elements of a large collection. `None` for one that is cold.
    pub(crate) fn sample(&self, count: usize) -> impl Iterator<Item = Option<ElementRef<'_>>> {
        let entries = self.elements().into_iter().flat_map(|it| it.table.field_index().iter());
        let log = &self.shard.log;
        entries
            .take(count)
            .map(|(_, it)| log.try_read(offset_of(it)).map(|_| ElementRef::read(log, it)))
    }

    /// The size of its contents, for a command that reads `count` entries. `None` if the sample is
    /// not in memory.
    fn sampled_bytes(&self, count: usize) -> Option<usize> {
        let Some(elements) = self.elements() else {
            return Some(self.string().map_or(0, |string| string.len()));
        };
        let table = elements.table.field_index();
        let samples = (1 + count / ENTRIES_PER_SAMPLE).min(SAMPLES_MAX).min(table.len());
        let sizes = self.sample(samples).map(|it| Some(it?.key().len() + it?.value().len()));
        Some(sizes.sum::<Option<usize>>()? * table.len() / samples.max(1))
    }
}

/// The estimate of a command that inserts or sorts all entries of its values.
pub(crate) fn all_entries(value: &PlannedValue<'_>, _: &Call<'_>) -> Result<ValueWork, Error> {
    Ok(ValueWork::Adds(value.time_for(usize::MAX, INSERT_NS)))
}
