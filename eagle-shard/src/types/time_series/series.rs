//! A series, with the changes that a command has made to it so far.
//!
//! It is a large collection whose elements are ordered by an 8-byte position:
//!
//! | position | value |
//! | --- | --- |
//! | the time of its first sample | a closed chunk: count (2), decimals (1), last time (8), data |
//! | `LABELS` | packed names and values, if there are any |
//! | `SETTINGS` | the options, the source and the rules |
//! | `BODY` | the whole blocks of the *open* chunk, which has the latest samples |
//! | `HEAD` | the state of its encoder, its other bytes, and the open bucket of each rule |
//!
//! So most samples only rewrite `HEAD`. A record that is on the disk counts as empty.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use super::{
    TIME_MAX,
    aggregate::{AggregatorKind, BucketGrid, BucketState},
    chunk::{ChunkEncoder, TimeSample, decode, unscale_all},
    options::{DuplicatePolicy, SeriesOptions},
    rules::CompactionRule,
};
use crate::{
    search::exec::encoding::{WireReader, WireWriter},
    value::CollectionView,
};

pub(super) const LABELS: u64 = 0xFFFF_5453_0000_0000;
pub(super) const SETTINGS: u64 = LABELS + 1;
const BODY: u64 = LABELS + 2;
pub(super) const HEAD: u64 = LABELS + 3;

const BLOCK_BYTES: usize = 64;
/// A chunk is full at this size, even if `CHUNK_SIZE` is larger: a late sample rewrites it.
pub(super) const CHUNK_BYTES_MAX: usize = 512;
const CHUNK_HEADER_BYTES: usize = 11;
/// The approximate memory of a series and of each element, besides their values.
const TABLE_BYTES: usize = 800;
const ELEMENT_OVERHEAD_BYTES: usize = 80;
/// The expired chunks that are dropped for each new one.
const DROPPED_CHUNKS_MAX: usize = 64;
/// If there are more, as after a shorter `RETENTION`, that is repeated after so many samples.
const BACKLOG_CHECK_SAMPLES: usize = 16;
/// The start of the open bucket of a rule that has none.
pub(super) const NO_BUCKET: u64 = u64::MAX;

/// A position and its new value. An empty one removes the element.
pub(super) type ElementWrite = ([u8; 8], Vec<u8>);

#[derive(Default)]
pub(super) struct TimeSeries<'a> {
    /// `None` for a new series, and for one on another shard.
    pub(super) view: Option<CollectionView<'a>>,
    pub(super) options: SeriesOptions,
    /// The series whose rule writes to this one.
    pub(super) source: Option<Vec<u8>>,
    pub(super) rules: Vec<CompactionRule>,
    /// The stored samples, including expired ones.
    pub(super) total: u64,
    /// It is only empty if the series is.
    open: ChunkEncoder,
    /// Whether its labels, options or links have changed.
    pub(super) has_new_settings: bool,
    written: BTreeMap<u64, Vec<u8>>,
    removed: BTreeSet<u64>,
    pub(super) decoded_samples: Cell<usize>,
}

/// The size of a chunk.
#[derive(Clone, Copy, Default)]
pub(super) struct ChunkSummary {
    pub(super) count: usize,
    pub(super) last_time: u64,
    pub(super) bytes: usize,
    /// The decimal places by which its values are scaled.
    decimals: u8,
}

impl<'a> TimeSeries<'a> {
    pub(super) fn new(options: SeriesOptions, labels: Vec<u8>) -> Self {
        let mut series = Self { options, has_new_settings: true, ..Self::default() };
        series.set(LABELS, labels);
        series
    }

    pub(super) fn open(view: CollectionView<'a>) -> Option<Self> {
        let [settings, head] = [SETTINGS, HEAD].map(|at| view.get(&at.to_be_bytes()));
        Self::parse(Some(view), settings?, head?)
    }

    pub(super) fn parse(
        view: Option<CollectionView<'a>>,
        settings: &[u8],
        head: &[u8],
    ) -> Option<Self> {
        let (mut settings, mut head) = (WireReader(settings), WireReader(head));
        let options = SeriesOptions {
            retention: settings.number()?,
            chunk_bytes: settings.number()?,
            is_compressed: settings.byte()? == 1,
            policy: DuplicatePolicy::from_number(settings.byte()?.into()),
            ignore: (settings.number()?, settings.double()?),
        };
        let source = if settings.byte()? == 1 { Some(settings.text()?.to_vec()) } else { None };
        let (total, start, step) = (head.number()?, head.number()?, head.number()?);
        let last = TimeSample { time: head.number()?, value: head.double()? };
        let mut short = || Some(usize::from(u16::from_le_bytes([head.byte()?, head.byte()?])));
        let (count, bits) = (short()?, short()?);
        let (window, mut rules) = ((head.byte()?.into(), head.byte()?.into()), Vec::new());
        while let Some(destination) = settings.text().map(<[u8]>::to_vec) {
            let kind = AggregatorKind::from_number(settings.byte()?.into())?;
            let grid = BucketGrid { duration: settings.number()?, alignment: settings.number()? };
            let start = head.number()?;
            let state = (start != NO_BUCKET).then(|| {
                let (mut state, (values, times)) = (BucketState::default(), kind.state_len());
                state.values[..values].fill_with(|| head.double().unwrap_or_default());
                state.times[..times].fill_with(|| head.number().unwrap_or_default());
                state
            });
            rules.push(CompactionRule { destination, kind, grid, start, state });
        }
        let bytes = smallvec::SmallVec::from(head.0);
        let open = ChunkEncoder { start, count, last, step, window, bits, bytes };
        Some(Self { view, options, source, rules, total, open, ..Self::default() })
    }

    pub(super) fn encode_settings(&self) -> Vec<u8> {
        let SeriesOptions { retention, chunk_bytes, is_compressed, policy, ignore } = self.options;
        let mut wire = WireWriter::default();
        wire.number(retention).number(chunk_bytes).byte(is_compressed.into());
        wire.byte(policy.map_or(0, |policy| policy as u8)).number(ignore.0).double(ignore.1);
        wire.byte(self.source.is_some().into());
        self.source.iter().for_each(|source| _ = wire.text(source));
        for CompactionRule { destination, kind, grid, .. } in &self.rules {
            wire.text(destination).byte(*kind as u8).number(grid.duration).number(grid.alignment);
        }
        wire.0
    }

    pub(super) fn encode_head(&self) -> Vec<u8> {
        let ChunkEncoder { start, count, last, step, window, bits, ref bytes } = self.open;
        let mut wire = WireWriter(Vec::with_capacity(2 * BLOCK_BYTES));
        wire.number(self.total).number(start).number(step).number(last.time).double(last.value);
        wire.0.extend(((count | bits << 16) as u32).to_le_bytes());
        wire.byte(window.0 as u8).byte(window.1 as u8);
        for rule in &self.rules {
            wire.number(rule.state.map_or(NO_BUCKET, |_| rule.start));
            if let (Some(state), (values, times)) = (rule.state, rule.kind.state_len()) {
                state.values[..values].iter().for_each(|value| _ = wire.double(*value));
                state.times[..times].iter().for_each(|time| _ = wire.number(*time));
            }
        }
        wire.0.extend_from_slice(bytes);
        wire.0
    }

    /// Writes a copy with only the chunks that may have samples of a range.
    pub(super) fn write_copy(&self, range: RangeInclusive<u64>, wire: &mut WireWriter) {
        wire.text(&self.encode_settings()).text(&self.encode_head());
        for position in self.chunks(range, false).chain([BODY]) {
            wire.number(position).text(self.get(position));
        }
    }

    /// Reads the result of [`Self::write_copy`].
    pub(super) fn parse_copy(copy: &[u8]) -> Option<Self> {
        let mut wire = WireReader(copy);
        let mut series = Self::parse(None, wire.text()?, wire.text()?)?;
        while let Some(position) = wire.number() {
            series.set(position, wire.text()?.to_vec());
        }
        Some(series)
    }

    /// Takes the changed elements.
    pub(super) fn take_writes(&mut self, mut emit: impl FnMut(ElementWrite)) {
        if self.has_new_settings {
            self.set(SETTINGS, self.encode_settings());
        }
        while let Some(at) = self.removed.pop_first() {
            emit((at.to_be_bytes(), Vec::new()));
        }
        while let Some((at, value)) = self.written.pop_first() {
            emit((at.to_be_bytes(), value));
        }
        emit((HEAD.to_be_bytes(), self.encode_head()));
    }

    fn stored(&self, position: u64) -> &'a [u8] {
        self.view.and_then(|view| view.get(&position.to_be_bytes())).unwrap_or_default()
    }

    pub(super) fn get(&self, position: u64) -> &[u8] {
        match self.written.get(&position) {
            Some(value) => value,
            None if self.removed.contains(&position) => &[],
            None => self.stored(position),
        }
    }

    pub(super) fn set(&mut self, position: u64, value: Vec<u8>) {
        self.written.remove(&position);
        self.removed.remove(&position);
        // The lookup also fetches what the write will read.
        match value == self.stored(position) {
            true => {}
            false if value.is_empty() => _ = self.removed.insert(position),
            false => _ = self.written.insert(position, value),
        }
    }

    pub(super) fn last(&self) -> Option<TimeSample> {
        (self.open.count > 0).then_some(self.open.last)
    }

    /// The samples before this time have expired.
    pub(super) fn retained_from(&self) -> u64 {
        match self.options.retention {
            0 => 0,
            retention => self.open.last.time.saturating_sub(retention),
        }
    }

    fn open_start(&self) -> Option<u64> {
        self.last().map(|_| self.open.start)
    }

    /// The last start of a chunk up to `time`.
    fn chunk_up_to(&self, time: u64) -> Option<u64> {
        // Most queries are for the latest samples.
        if let Some(open) = self.open_start().filter(|start| *start <= time) {
            return Some(open);
        }
        let stored = self.view.and_then(|view| {
            let ranks = (0..view.count_up_to(time)).rev();
            ranks.filter_map(|rank| view.position_at(rank)).find(|at| !self.removed.contains(at))
        });
        let written = self.written.range(..=time).next_back().map(|(start, _)| *start);
        stored.max(written)
    }

    /// The first start of a chunk from `time` on.
    fn chunk_from(&self, time: u64) -> Option<u64> {
        let stored = self.view.and_then(|view| {
            let ranks = time.checked_sub(1).map_or(0, |before| view.count_up_to(before))..;
            ranks.map_while(|rank| view.position_at(rank)).find(|at| !self.removed.contains(at))
        });
        let written = self.written.range(time..).next().map(|(start, _)| *start);
        let starts = [stored, written, self.open_start()].into_iter().flatten();
        starts.filter(|start| (time..=TIME_MAX).contains(start)).min()
    }

    /// The starts of the chunks that may have samples in a range.
    pub(super) fn chunks(
        &self,
        range: RangeInclusive<u64>,
        is_reverse: bool,
    ) -> impl Iterator<Item = u64> {
        let (from, to) = range.into_inner();
        let first = match is_reverse {
            _ if from > to => None,
            true => self.chunk_up_to(to),
            false => self.chunk_up_to(from).or_else(|| self.chunk_from(from)),
        };
        let follow = move |start: u64| match is_reverse {
            true => (start > from).then(|| self.chunk_up_to(start - 1))?,
            false => (Some(start) != self.open_start()).then(|| self.chunk_from(start + 1))?,
        };
        // Unlike `successors`, this searches for a chunk only when it is needed.
        let mut last = None;
        let starts =
            std::iter::from_fn(move || last.map_or(first, follow).inspect(|it| last = Some(*it)));
        starts.take_while(move |start| *start <= to)
    }

    pub(super) fn chunk_count(&self) -> usize {
        1 + self.view.map_or(0, |view| view.count_up_to(TIME_MAX))
    }

    /// An estimate from its middle chunk, because `TS.DEL` often shortens the first.
    pub(super) fn memory_bytes(&self) -> usize {
        let closed = self.chunk_count() - 1;
        let middle = self.view.filter(|_| closed > 0).and_then(|view| view.position_at(closed / 2));
        let samples = closed * middle.map_or(0, |start| self.get(start).len());
        let others: usize =
            [LABELS, SETTINGS, BODY, HEAD].map(|at| self.get(at).len()).iter().sum();
        samples
            + others
            + TABLE_BYTES
            + ELEMENT_OVERHEAD_BYTES * self.view.map_or(0, |view| view.len())
    }

    pub(super) fn summarize_chunk(&self, start: u64) -> ChunkSummary {
        self.find_chunk(start).0
    }

    /// Also returns the data of a closed chunk, unless that is on the disk.
    fn find_chunk(&self, start: u64) -> (ChunkSummary, Option<&[u8]>) {
        let ChunkEncoder { count, last, bits, .. } = self.open;
        if Some(start) == self.open_start() {
            let bytes = bits.div_ceil(8);
            return (ChunkSummary { count, last_time: last.time, bytes, decimals: 0 }, None);
        }
        let parts = self.get(start).split_first_chunk::<CHUNK_HEADER_BYTES>();
        parts.map_or_else(Default::default, |(&[low, high, decimals, ref time @ ..], rest)| {
            let count = u16::from_le_bytes([low, high]).into();
            let last_time = u64::from_le_bytes(*time);
            (ChunkSummary { count, last_time, bytes: rest.len(), decimals }, Some(rest))
        })
    }

    pub(super) fn read_chunk(&self, start: u64) -> Vec<TimeSample> {
        self.read_chunk_within(start, &(0..=TIME_MAX)).unwrap_or_default().0
    }

    /// Decodes a chunk only as far as a range needs, and returns its last time too. `None` if it
    /// is on the disk.
    fn read_chunk_within(
        &self,
        start: u64,
        range: &RangeInclusive<u64>,
    ) -> Option<(Vec<TimeSample>, u64)> {
        let (ChunkSummary { count, bytes, decimals, last_time }, closed) = self.find_chunk(start);
        self.decoded_samples.update(|decoded| decoded + count);
        let encoded = match Some(start) == self.open_start() {
            true => &[self.get(BODY), &self.open.bytes].concat(),
            false => closed?,
        };
        let (from, to) = (*range.start(), *range.end());
        let count = (encoded.len() == bytes).then_some(if last_time < from { 0 } else { count })?;
        // Most series are regular, and a small allocation is much cheaper.
        let step = (last_time.saturating_sub(start) / count.max(1) as u64).max(1);
        let expected = (to.min(last_time).saturating_sub(from) / step + 2).min(count as u64);
        let (mut decoder, mut samples) =
            (decode(start, encoded), Vec::with_capacity(expected as usize));
        for _ in 0..count {
            match decoder.next() {
                Some(sample) if sample.time < from => {}
                Some(sample) if sample.time <= to => samples.push(sample),
                _ => break,
            }
        }
        unscale_all(&mut samples, decimals);
        Some((samples, last_time))
    }

    /// The stored samples in a range, including expired ones.
    pub(super) fn samples(
        &self,
        range: RangeInclusive<u64>,
        is_reverse: bool,
    ) -> impl Iterator<Item = TimeSample> {
        self.sample_runs(range, is_reverse).flatten()
    }

    /// The same, one chunk at a time.
    pub(super) fn sample_runs(
        &self,
        range: RangeInclusive<u64>,
        is_reverse: bool,
    ) -> impl Iterator<Item = Vec<TimeSample>> {
        // Each round of a planner requests as many chunks as it has found in memory.
        let (mut starts, mut credit) = (Some(self.chunks(range.clone(), is_reverse)), 0_usize);
        let chunks = std::iter::from_fn(move || {
            let read = self.read_chunk_within(starts.as_mut()?.next()?, &range);
            credit = if read.is_none() { credit.checked_sub(1)? } else { credit + 1 };
            let (mut samples, last_time) = read.unwrap_or_default();
            if !is_reverse && last_time >= *range.end() {
                starts = None;
            }
            if is_reverse {
                samples.reverse();
            }
            Some(samples)
        });
        chunks.fuse()
    }

    fn is_full(&self, chunk: &ChunkEncoder) -> bool {
        let (bytes, limit) = (chunk.bits / 8, self.options.chunk_bytes as usize);
        bytes >= limit.min(CHUNK_BYTES_MAX)
            || !self.options.is_compressed && (chunk.count + 1) * size_of::<TimeSample>() > limit
    }

    /// Adds a sample that is later than all others.
    pub(super) fn append(&mut self, sample: TimeSample) {
        let is_full = self.is_full(&self.open);
        if is_full {
            self.close_chunk();
        }
        self.open.push(sample);
        self.total += 1;
        self.store_blocks();
        let expired = 0..=self.retained_from();
        let has_backlog = || {
            self.open.count.is_multiple_of(BACKLOG_CHECK_SAMPLES)
                && self.chunks(expired.clone(), false).nth(DROPPED_CHUNKS_MAX).is_some()
        };
        if *expired.end() > 0 && (is_full || has_backlog()) {
            let from = self.needed_from();
            let starts = self.chunks(0..=from, false).take(DROPPED_CHUNKS_MAX);
            let unused = starts.filter(|start| self.summarize_chunk(*start).last_time < from);
            Vec::from_iter(unused).into_iter().for_each(|start| self.rewrite_chunk(start, &[]));
        }
    }

    /// The earliest sample that a rule may need to correct a bucket for a late sample. Buckets
    /// longer than the retention do not count, or that would no longer bound the memory.
    fn needed_from(&self) -> u64 {
        let from = self.retained_from();
        let before = |time: u64| {
            self.samples(0..=time.saturating_sub(1), true).next().map_or(time, |it| it.time)
        };
        let rules = self.rules.iter().filter(|rule| rule.grid.duration <= self.options.retention);
        let starts = rules.map(|rule| match rule.kind {
            AggregatorKind::Twa => before(rule.grid.bucket(before(from)).start),
            _ => rule.grid.bucket(from).start,
        });
        starts.min().unwrap_or(from)
    }

    /// Closes the open chunk. A sample must follow.
    pub(super) fn close_chunk(&mut self) {
        let mut chunk = std::mem::take(&mut self.open);
        chunk.bytes.insert_from_slice_copy(0, self.get(BODY));
        self.set(BODY, Vec::new());
        self.store_closed(&chunk);
    }

    fn store_closed(&mut self, chunk: &ChunkEncoder) {
        if chunk.count > 0 {
            let (count, last) = ((chunk.count as u16).to_le_bytes(), chunk.last.time.to_le_bytes());
            let scaled = chunk.scale_decimals();
            let (decimals, stored) = scaled.as_ref().map_or((0, chunk), |it| (it.0, &it.1));
            self.set(chunk.start, [&count[..], &[decimals], &last, &stored.bytes].concat());
        }
    }

    /// Moves the whole blocks of the open chunk to `BODY`.
    fn store_blocks(&mut self) {
        let len = self.open.bytes.len().saturating_sub(1) / BLOCK_BYTES * BLOCK_BYTES;
        if len > 0 {
            self.set(BODY, [self.get(BODY), &self.open.bytes[..len]].concat());
            self.open.bytes.drain(..len);
        }
    }

    /// Stores samples as one chunk, or halves them until they fit.
    fn store_samples(&mut self, samples: &[TimeSample], is_open: bool) {
        let mut chunk = ChunkEncoder::default();
        for sample in samples {
            if self.is_full(&chunk) {
                let (first, second) = samples.split_at(samples.len() / 2);
                self.store_samples(first, false);
                return self.store_samples(second, is_open);
            }
            chunk.push(*sample);
        }
        if !is_open {
            return self.store_closed(&chunk);
        }
        self.open = chunk;
        self.set(BODY, Vec::new());
        self.store_blocks();
    }

    fn rewrite_chunk(&mut self, start: u64, samples: &[TimeSample]) {
        let old = self.summarize_chunk(start).count as u64;
        self.total = self.total.saturating_sub(old) + samples.len() as u64;
        self.set(start, Vec::new());
        self.store_samples(samples, Some(start) == self.open_start());
    }

    /// Adds a sample at any time. If there is one, `merge` gets its value and returns the new one.
    pub(super) fn upsert<E>(
        &mut self,
        sample: TimeSample,
        merge: impl FnOnce(f64) -> Result<f64, E>,
    ) -> Result<(), E> {
        if self.last().is_none_or(|last| last.time < sample.time) {
            self.append(sample);
            return Ok(());
        }
        let start = self.chunks(sample.time..=TIME_MAX, false).next().unwrap_or_default();
        let mut samples = self.read_chunk(start);
        match samples.binary_search_by_key(&sample.time, |other| other.time) {
            Ok(at) => samples[at].value = merge(samples[at].value)?,
            Err(at) => samples.insert(at, sample),
        }
        self.rewrite_chunk(start, &samples);
        Ok(())
    }

    /// Removes the samples in a range, and returns their number.
    pub(super) fn delete(&mut self, range: &RangeInclusive<u64>) -> u64 {
        let before = self.total;
        for start in Vec::from_iter(self.chunks(range.clone(), false)) {
            let ChunkSummary { count, last_time, .. } = self.summarize_chunk(start);
            let is_whole = range.contains(&start) && range.contains(&last_time);
            let mut samples = if is_whole { Vec::new() } else { self.read_chunk(start) };
            samples.retain(|sample| !range.contains(&sample.time));
            if samples.len() < count {
                self.rewrite_chunk(start, &samples);
            }
        }
        if self.open.count == 0
            && let Some(start) = self.chunk_up_to(TIME_MAX)
        {
            let samples = self.read_chunk(start);
            self.set(start, Vec::new());
            self.store_samples(&samples, true);
        }
        before.saturating_sub(self.total)
    }
}
