//! Lists the folder of a timeline in bounded memory, although a file system returns its names in no
//! order.
//!
//! A *pass* reads all names, and examines no file. One pass finds the runs of segments, with a bit
//! for each: about 5 MB for a year. A listing in order takes a pass per [`NAMES_PER_PASS`].

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    ops::ControlFlow,
    path::Path,
};

use super::{
    StoredObject,
    folder::{examine, visit_entries},
    runs::{ObjectVisitor, SegmentRun, StoreListing},
};
use crate::backup::{
    error::BackupError,
    name::{ObjectKind, TimelineId, parse_file_name},
};

/// Three days of segments, which take 6 MiB.
const NAMES_PER_PASS: usize = if cfg!(test) { 50 } else { 1 << 18 };
/// The sequence numbers of a [`SegmentBlock`].
const BLOCK_LEN: u64 = if cfg!(test) { 64 } else { 4096 };

/// The sequence number, kind and time of an object.
type FileName = (u64, ObjectKind, u64);

/// The segments that a pass has found among [`BLOCK_LEN`] sequence numbers.
struct SegmentBlock {
    found: [u64; BLOCK_LEN as usize / 64],
    has_duplicates: bool,
    first: FileName,
    last: FileName,
}

impl SegmentBlock {
    fn new(name: FileName) -> Box<Self> {
        Box::new(Self { found: [0; _], has_duplicates: false, first: name, last: name })
    }

    fn add(&mut self, name: FileName) {
        let (word, bit) = (&mut self.found[(name.0 % BLOCK_LEN / 64) as usize], 1 << (name.0 % 64));
        self.has_duplicates |= *word & bit != 0;
        *word |= bit;
        (self.first, self.last) = (self.first.min(name), self.last.max(name));
    }

    fn count(&self) -> u64 {
        self.found.iter().map(|word| u64::from(word.count_ones())).sum()
    }
}

/// See the [module](self).
#[derive(Clone, Copy)]
pub(super) struct TimelineFolder<'a> {
    /// The folder of the store.
    pub(super) root: &'a Path,
    pub(super) timeline: TimelineId,
}

impl TimelineFolder<'_> {
    /// Adds its snapshots and runs to a listing.
    pub(super) fn add_to(self, listing: &mut StoreListing) -> Result<(), BackupError> {
        let (mut snapshots, mut blocks) = (Vec::new(), BTreeMap::new());
        let (mut start, mut end) = (u64::MAX, 0);
        self.read_names(&mut |name @ (sequence, kind, _)| {
            if kind == ObjectKind::Snapshot {
                return snapshots.push(name);
            }
            (start, end) = (start.min(sequence), end.max(sequence + 1));
            blocks.entry(sequence / BLOCK_LEN).or_insert_with(|| SegmentBlock::new(name)).add(name);
        })?;
        listing.snapshots.extend(self.objects(snapshots)?);
        let (mut complete, mut unknown_count) = (Vec::new(), end.saturating_sub(start));
        for (number, block) in blocks {
            let len = end.min((number + 1) * BLOCK_LEN) - start.max(number * BLOCK_LEN);
            if block.count() == len
                && !block.has_duplicates
                && let [first, last] = self.objects([block.first, block.last])?[..]
            {
                listing.add_run(SegmentRun { first, last });
                complete.push(number);
                unknown_count -= len;
            }
        }
        if unknown_count == 0 {
            return Ok(());
        }
        // This also finds the segments that were uploaded during the pass, and left gaps in it.
        let is_unknown = |sequence: u64| {
            (start..end).contains(&sequence)
                && complete.binary_search(&(sequence / BLOCK_LEN)).is_err()
        };
        self.list_segments(&is_unknown, &mut |segment| {
            listing.add_object(segment);
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Visits the segments with the wanted sequence numbers.
    pub(super) fn list_segments(
        self,
        is_wanted: &dyn Fn(u64) -> bool,
        visit: &mut ObjectVisitor<'_>,
    ) -> Result<(), BackupError> {
        let mut after = None;
        loop {
            let names = self.smallest(NAMES_PER_PASS, |name @ (sequence, kind, _)| {
                (kind == ObjectKind::Segment && Some(name) > after && is_wanted(sequence))
                    .then_some(name)
            })?;
            for &name in &names {
                if let Some(segment) = self.object(name)?
                    && visit(segment)?.is_break()
                {
                    return Ok(());
                }
            }
            if names.len() < NAMES_PER_PASS {
                return Ok(());
            }
            after = names.last().copied();
        }
    }

    /// Up to `count` objects from a sequence number on.
    pub(super) fn first_objects(
        self,
        sequence: u64,
        count: usize,
    ) -> Result<Vec<StoredObject>, BackupError> {
        self.objects(self.smallest(count, |name| (name.0 >= sequence).then_some(name))?)
    }

    /// The last `count` objects.
    pub(super) fn last_objects(self, count: usize) -> Result<Vec<StoredObject>, BackupError> {
        let names = self.smallest(count, |name| Some(Reverse(name)))?;
        self.objects(names.into_iter().rev().map(|Reverse(name)| name))
    }

    /// The `count` smallest keys of a pass, in order.
    fn smallest<K: Ord>(
        self,
        count: usize,
        key_of: impl Fn(FileName) -> Option<K>,
    ) -> Result<Vec<K>, BackupError> {
        let mut keys = BinaryHeap::new();
        self.read_names(&mut |name| {
            let Some(key) = key_of(name) else { return };
            if keys.len() < count {
                keys.push(key);
            } else if let Some(mut largest) = keys.peek_mut().filter(|largest| key < **largest) {
                *largest = key;
            }
        })?;
        Ok(keys.into_sorted_vec())
    }

    fn read_names(self, visit: &mut dyn FnMut(FileName)) -> Result<(), BackupError> {
        visit_entries(&self.root.join(self.timeline.to_string()), &mut |name| {
            parse_file_name(name).into_iter().for_each(&mut *visit);
            Ok(())
        })
    }

    fn objects(
        self,
        names: impl IntoIterator<Item = FileName>,
    ) -> Result<Vec<StoredObject>, BackupError> {
        names.into_iter().filter_map(|name| self.object(name).transpose()).collect()
    }

    /// `None` if retention has deleted it meanwhile.
    fn object(
        self,
        (sequence, kind, unix_ms): FileName,
    ) -> Result<Option<StoredObject>, BackupError> {
        let name = self.timeline.object(kind, sequence, unix_ms);
        let file = examine(self.root, name.to_string())?;
        Ok(file.map(|file| StoredObject { name, bytes: file.bytes, stored_ms: file.stored_ms }))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::backup::{
        catalog::BackupCatalog,
        store::{BackupStore, SegmentSpan, StoreUrl},
    };

    #[test]
    fn runs_and_spans_agree_with_the_files() {
        // Timelines of several blocks and passes have gaps, and segments with the same number.
        let timeline = TimelineId { group: None, start_ms: 1, random: 1 };
        for seed in 0..30 {
            let (mut rng, dir) = (fastrand::Rng::with_seed(seed), tempfile::tempdir().unwrap());
            fs::create_dir(dir.path().join(timeline.to_string())).unwrap();
            let (rarity, mut names) = ([3, 100, 10_000][seed as usize % 3], Vec::new());
            for sequence in rng.u64(..100)..rng.u64(150..300) {
                let copies = if rng.u32(..rarity) == 0 { 2 * rng.u64(..2) } else { 1 };
                let name = |nth| timeline.object(ObjectKind::Segment, sequence, 2 * sequence + nth);
                for nth in 0..copies {
                    fs::write(dir.path().join(name(nth).to_string()), "x").unwrap();
                }
                names.extend(copies.checked_sub(1).map(name));
            }
            let store = BackupStore::open(&StoreUrl::Folder(dir.path().into())).unwrap();
            let runs = || BackupCatalog::load(&store, None).unwrap().timelines.remove(0).runs;
            let read = |span: &SegmentSpan| {
                let mut found = Vec::new();
                let result = store.visit_segments(span, &mut |segment| {
                    found.push(segment.name);
                    Ok(ControlFlow::Continue(()))
                });
                result.ok().map(|()| found)
            };
            let expected: Vec<_> = names.chunk_by(|a, b| a.sequence + 1 == b.sequence).collect();
            assert_eq!(runs().len(), expected.len(), "seed {seed}");
            for (run, names) in runs().iter().zip(expected) {
                assert_eq!([run.first.name, run.last.name], [names[0], names[names.len() - 1]]);
                let mut span = run.span_from(0);
                assert_eq!(read(&span).as_deref(), Some(names));
                span.sequences.end += 2;
                assert_eq!(read(&span), None, "a missing segment is an error");
                let middle = names[names.len() / 2];
                let narrowed = store.narrow_span(&mut span, &(middle.unix_ms..=middle.unix_ms));
                assert_eq!(narrowed.unwrap(), (1, Some(middle)));
                assert_eq!(read(&span), Some(vec![middle]));
            }
            assert_eq!(store.list_end(timeline).unwrap().last().map(|it| &it.name), names.last());
            let kept = rng.choice(&names).unwrap();
            store.delete_span(&SegmentSpan { timeline, sequences: 0..kept.sequence }).unwrap();
            assert_eq!(runs()[0].first.name, *kept);
        }
    }
}
