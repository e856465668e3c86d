//! Writes the reply to a query by labels in slices, and frees the results on the way. An *entry* of
//! the reply is a series, or a group of them whose rows are merged first.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, binary_heap::PeekMut},
    mem::take,
    sync::Arc,
};

use eagle_resp::{Protocol, Reply};

use super::{
    super::{
        aggregate::AggregatorKind,
        chunk::TimeSample,
        range::RangeQuery,
        read::{begin_entry, begin_named, write_labels, write_row},
    },
    SeriesQuery,
    windows::WindowReader,
};
use crate::{
    keyspace::relations::labels::{KeyResult, LabelReply, label_pairs},
    search::exec::encoding::{WireReader, WireWriter},
    value::EntryRef,
};

/// The bytes that a slice writes or merges.
const SLICE_BYTES: usize = 128 << 10;
/// The pages of a result of this size go back to the system. Smaller ones stay in the heap, where a
/// long reply cannot use them, and so they still count.
const DISCARDED_BYTES_MIN: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct SeriesReply {
    query: Arc<SeriesQuery>,
    windows: WindowReader,
    /// With `EXCLUDEEMPTY`, the number of entries is known only after the last window.
    lacks_header: bool,
    /// The number of the next result, without `GROUPBY`.
    next: usize,
    /// With it, the label value of each further group, and the numbers of its results.
    groups: BTreeMap<Vec<u8>, Vec<usize>>,
    /// The next row of each series that is being merged: its rank in time, its result, and its
    /// offset there.
    heads: BinaryHeap<Reverse<(u64, usize, usize)>>,
    /// The rows of the current entry, and the offset of the next one to write.
    rows: Vec<u8>,
    at: usize,
}

impl LabelReply for SeriesReply {
    fn write_slice(
        &mut self,
        results: &mut [KeyResult],
        memory_bytes: &mut usize,
        reply: &mut Reply<'_>,
    ) -> bool {
        let (query, end, mut merged) = (Arc::clone(&self.query), reply.out.len() + SLICE_BYTES, 0);
        if let Some(range) = &query.range
            && self.windows.advance(range, results, memory_bytes)
        {
            return false;
        }
        if take(&mut self.lacks_header) {
            begin_named(results.iter().filter(|(_, result)| query.reports(result)).count(), reply);
        }
        while reply.out.len() + merged < end {
            match (&query.range, &query.grouping) {
                (Some(range), Some((_, reducer))) if !self.heads.is_empty() => {
                    merged += self.merge_row((range, *reducer), results, memory_bytes);
                    if self.heads.is_empty() {
                        reply.array(self.rows.len() / range.row_bytes());
                    }
                }
                (Some(range), _) if self.at < self.rows.len() => {
                    write_row(&self.rows[self.at..][..range.row_bytes()], reply);
                    self.at += range.row_bytes();
                    if self.at == self.rows.len() {
                        free(&mut self.rows, memory_bytes);
                    }
                }
                (Some(range), Some(grouping)) => {
                    let Some(group) = self.groups.pop_first() else { return true };
                    self.begin_group((range, grouping), &group, results, reply);
                }
                _ => {
                    let Some(result) = results.get_mut(self.next) else { return true };
                    self.next += 1;
                    if query.reports(&result.1) {
                        self.begin_series(result, reply);
                    }
                }
            }
        }
        false
    }
}

impl SeriesReply {
    pub(super) fn begin(
        query: Arc<SeriesQuery>,
        results: &[KeyResult],
        reply: &mut Reply<'_>,
    ) -> Self {
        let mut groups: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
        if let Some((label, _)) = &query.grouping {
            for (nth, (_, result)) in results.iter().enumerate() {
                let mut labels = label_pairs(split_result(result).0);
                if let Some((_, value)) = labels.find(|(name, _)| name == label) {
                    groups.entry(value).or_default().push(nth);
                }
            }
            begin_named(groups.len(), reply);
        } else if !query.reads_values {
            reply.set(results.len());
        } else if !query.excludes_empty {
            begin_named(results.len(), reply);
        }
        let groups = groups.into_iter().map(|(value, members)| (value.to_vec(), members)).collect();
        let (windows, heads, rows) = Default::default();
        Self {
            lacks_header: query.excludes_empty,
            query,
            windows,
            next: 0,
            groups,
            heads,
            rows,
            at: 0,
        }
    }

    fn begin_series(&mut self, (key, result): &mut KeyResult, reply: &mut Reply<'_>) {
        let (query, (labels, rows)) = (&self.query, split_result(result));
        if !query.reads_values {
            return reply.bulk(key);
        }
        let described = query.range.as_ref().filter(|_| reply.protocol == Protocol::Resp3);
        begin_entry(key, 2 + usize::from(described.is_some()), reply);
        query.write_labels(label_pairs(labels), reply);
        if let Some(range) = described {
            let names = range.aggregators.iter().map(|kind| kind.name().to_lowercase());
            write_property("aggregators", &Vec::from_iter(names), reply);
        }
        let Some(range) = &query.range else { return write_row(rows, reply) };
        let count = rows.len() / range.row_bytes();
        reply.array(count);
        (self.at, self.rows) = (result.len() - count * range.row_bytes(), take(result));
    }

    fn begin_group(
        &mut self,
        (range, (label, reducer)): (&RangeQuery, &(Vec<u8>, AggregatorKind)),
        (value, members): &(Vec<u8>, Vec<usize>),
        results: &[KeyResult],
        reply: &mut Reply<'_>,
    ) {
        let (name, is_resp3) = (reducer.name().to_lowercase(), reply.protocol == Protocol::Resp3);
        begin_entry(&[&label[..], value].join(&b'='), if is_resp3 { 4 } else { 2 }, reply);
        let keys = Vec::from_iter(members.iter().map(|nth| &results[*nth].0[..]));
        let sources = keys.join(&b',');
        let labels = [
            (&label[..], &value[..]),
            (b"__reducer__", name.as_bytes()),
            (b"__source__", &sources),
        ];
        self.query.write_labels(labels.into_iter().take(if is_resp3 { 1 } else { 3 }), reply);
        if is_resp3 {
            write_property("reducers", &[&name], reply);
            write_property("sources", &keys, reply);
        }
        self.at = 0;
        self.heads.extend(members.iter().filter_map(|&nth| {
            let result = &results[nth].1;
            let at = result.len() - split_result(result).1.len();
            Some(Reverse((rank_of(sample_at(result, at)?.time, range), nth, at)))
        }));
        if self.heads.is_empty() {
            reply.array(0);
        }
    }

    /// Combines the next rows that have the same time, in the order of their keys. Returns their
    /// size.
    fn merge_row(
        &mut self,
        (range, reducer): (&RangeQuery, AggregatorKind),
        results: &mut [KeyResult],
        memory_bytes: &mut usize,
    ) -> usize {
        let Some(&Reverse((rank, ..))) = self.heads.peek() else { return 0 };
        let (mut state, mut merged, edge, row_bytes) = (None, 0, (0, None), range.row_bytes());
        while let Some(mut head) = self.heads.peek_mut().filter(|head| head.0.0 == rank) {
            let Reverse((_, nth, at)) = *head;
            let result = &mut results[nth].1;
            reducer.add(&mut state, sample_at(result, at).expect("it was ranked"), edge);
            merged += row_bytes;
            if let Some(next) = sample_at(result, at + row_bytes) {
                *head = Reverse((rank_of(next.time, range), nth, at + row_bytes));
            } else {
                PeekMut::pop(head);
                free(result, memory_bytes);
            }
        }
        let value = reducer.result(state, edge).unwrap_or_else(|| match reducer {
            AggregatorKind::Sum => f64::NAN,
            _ => reducer.empty_result(edge, edge),
        });
        let mut rows = WireWriter(take(&mut self.rows));
        rows.number(rank_of(rank, range)).double(value);
        (self.rows, *memory_bytes) = (rows.0, *memory_bytes + row_bytes);
        if self.rows.len() / row_bytes == range.count {
            self.heads.clear();
        }
        merged
    }
}

impl SeriesQuery {
    /// Whether the reply has an entry for a result.
    fn reports(&self, result: &[u8]) -> bool {
        !self.excludes_empty || !split_result(result).1.is_empty()
    }

    fn write_labels<'l>(
        &'l self,
        labels: impl Iterator<Item = EntryRef<'l>> + Clone,
        reply: &mut Reply<'_>,
    ) {
        if self.has_all_labels {
            return write_labels(labels.map(|(name, value)| (name, Some(value))), reply);
        }
        let value = |name| labels.clone().find(|label| label.0 == name).map(|label| label.1);
        write_labels(self.selected_labels.iter().map(|name| (&name[..], value(&name[..]))), reply);
    }
}

/// The labels and the rows of a result.
pub(super) fn split_result(result: &[u8]) -> (&[u8], &[u8]) {
    let mut wire = WireReader(result);
    (wire.text().unwrap_or_default(), wire.0)
}

fn sample_at(result: &[u8], at: usize) -> Option<TimeSample> {
    let mut row = WireReader(result.get(at..)?);
    Some(TimeSample { time: row.number()?, value: row.double()? })
}

/// Orders times as the reply does. It is its own inverse.
fn rank_of(time: u64, range: &RangeQuery) -> u64 {
    if range.is_reverse { !time } else { time }
}

fn free(buffer: &mut Vec<u8>, memory_bytes: &mut usize) {
    let buffer = take(buffer);
    if buffer.len() >= DISCARDED_BYTES_MIN {
        *memory_bytes -= buffer.len();
        eagle_pmem::discard_buffer(buffer);
    }
}

fn write_property(name: &str, items: &[impl AsRef<[u8]>], reply: &mut Reply<'_>) {
    reply.map(1);
    reply.bulk(name.as_bytes());
    reply.array(items.len());
    items.iter().for_each(|item| reply.bulk(item.as_ref()));
}
