//! The label index of a shard, and the filters that select keys from it. The labels of a key are
//! packed items: a name, its value, the next name, and so on.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use eagle_resp::Reply;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::links::KeyReader;
use crate::{
    error::Error,
    value::{EntryRef, packed::PackedItems},
};

/// The approximate memory of a key besides its name and labels, and that of each posting.
const KEY_OVERHEAD_BYTES: usize = 96;
const POSTING_BYTES: usize = 40;

/// A command that reads the keys which match a filter, on all shards.
pub(crate) trait LabelQuery: Debug + Send + Sync {
    /// A key must match all, and one [is selective](LabelMatcher::is_selective).
    fn filter(&self) -> &[LabelMatcher];

    /// Whether its user needs read access to the keys.
    fn reads_values(&self) -> bool;

    /// The result for a key unless it is gone, and the number of records that it took.
    fn read(
        &self,
        keys: KeyReader<'_, '_>,
        key: &[u8],
        limits: ResultLimits,
    ) -> Result<Option<(Vec<u8>, usize)>, Error>;

    /// Begins the reply for the results, which are sorted by key.
    fn begin_reply(
        self: Arc<Self>,
        results: &[KeyResult],
        reply: &mut Reply<'_>,
    ) -> Box<dyn LabelReply>;
}

/// The limits on the result for one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResultLimits {
    /// It may be cut off above this size.
    pub(crate) bytes_max: usize,
    /// The work on more records than this may be left to [`LabelReply::write_slice`].
    pub(crate) inline_records: usize,
}

/// A key and its result.
pub(crate) type KeyResult = (Vec<u8>, Vec<u8>);

/// The rest of the reply to a [`LabelQuery`].
pub(crate) trait LabelReply: Debug + Send {
    /// Does about a millisecond of work, and returns whether the reply is complete. It may free
    /// results, but not their keys, and updates `memory_bytes` for all but the reply itself.
    fn write_slice(
        &mut self,
        results: &mut [KeyResult],
        memory_bytes: &mut usize,
        reply: &mut Reply<'_>,
    ) -> bool;
}

/// A condition on one label.
#[derive(Debug)]
pub(crate) struct LabelMatcher {
    pub(crate) name: Vec<u8>,
    /// The label has one of these values. `None`: it has any.
    pub(crate) values: Option<BTreeSet<Vec<u8>>>,
    pub(crate) is_negated: bool,
}

impl LabelMatcher {
    /// Whether the index lists the keys that match it.
    pub(crate) fn is_selective(&self) -> bool {
        self.values.is_some() && !self.is_negated
    }

    fn matches(&self, labels: &[u8]) -> bool {
        let has_value = |value| self.values.as_ref().is_none_or(|values| values.contains(value));
        label_pairs(labels).any(|(name, value)| name == self.name && has_value(value))
            != self.is_negated
    }
}

/// The names and values of packed labels.
pub(crate) fn label_pairs(labels: &[u8]) -> impl Iterator<Item = EntryRef<'_>> + Clone {
    let mut items = PackedItems::from(labels, 0);
    std::iter::from_fn(move || Some((items.next()?, items.next()?)))
}

/// The keys that have labels, by stored database number.
#[derive(Default)]
pub(crate) struct LabelIndex {
    databases: BTreeMap<u16, DatabaseLabels>,
    /// Those of flushed databases, which background work frees.
    flushed: Vec<DatabaseLabels>,
    pub(crate) bytes: usize,
}

#[derive(Default)]
struct DatabaseLabels {
    by_key: BTreeMap<Arc<[u8]>, Box<[u8]>>,
    /// The hash of each label, with its key. A collision only adds candidates.
    postings: BTreeSet<(u64, Arc<[u8]>)>,
    bytes: usize,
}

impl LabelIndex {
    /// Replaces the labels of a key.
    pub(super) fn insert(&mut self, stored_db: u16, key: &[u8], labels: Box<[u8]>) {
        self.remove(stored_db, key);
        if !labels.is_empty() {
            let (database, key) = (self.databases.entry(stored_db).or_default(), Arc::from(key));
            let bytes = memory_bytes(&key, &labels);
            (self.bytes, database.bytes) = (self.bytes + bytes, database.bytes + bytes);
            database.postings.extend(label_pairs(&labels).map(|it| (hash(it), Arc::clone(&key))));
            database.by_key.insert(key, labels);
        }
    }

    pub(crate) fn remove(&mut self, stored_db: u16, key: &[u8]) {
        if let Some(database) = self.databases.get_mut(&stored_db)
            && let Some((key, labels)) = database.by_key.remove_entry(key)
        {
            let bytes = memory_bytes(&key, &labels);
            (self.bytes, database.bytes) = (self.bytes - bytes, database.bytes - bytes);
            for label in label_pairs(&labels) {
                database.postings.remove(&(hash(label), Arc::clone(&key)));
            }
        }
    }

    pub(crate) fn contains(&self, stored_db: u16, key: &[u8]) -> bool {
        self.databases.get(&stored_db).is_some_and(|database| database.by_key.contains_key(key))
    }

    pub(crate) fn flush(&mut self, stored_db: u16) {
        if let Some(database) = self.databases.remove(&stored_db) {
            self.bytes -= database.bytes;
            self.flushed.push(database);
        }
    }

    /// Frees up to `count` entries of flushed databases, and returns how many.
    pub(super) fn free_flushed(&mut self, count: usize) -> usize {
        for done in 0..count {
            let Some(database) = self.flushed.last_mut() else { return done };
            if database.postings.pop_last().is_none() && database.by_key.pop_last().is_none() {
                self.flushed.pop();
            }
        }
        count
    }

    /// Checks up to `count` candidates from the key `from` on. Returns those that match, in order,
    /// and the next candidate.
    pub(crate) fn find(
        &self,
        stored_db: u16,
        filter: &[LabelMatcher],
        (from, count): (&[u8], usize),
    ) -> (Vec<&[u8]>, Option<&[u8]>) {
        let Some(database) = self.databases.get(&stored_db) else { return (Vec::new(), None) };
        let from = Arc::<[u8]>::from(from);
        let candidates = filter.iter().filter(|matcher| matcher.is_selective()).map(|matcher| {
            let mut keys: Vec<&[u8]> = Vec::new();
            for value in matcher.values.iter().flatten() {
                let (label, known) = (hash((&matcher.name, value)), keys.len());
                let last = keys.get(count).copied();
                let postings = database.postings.range((label, Arc::clone(&from))..);
                let postings = postings.take_while(|(other, key)| {
                    *other == label && last.is_none_or(|last| **key < *last)
                });
                keys.extend(postings.take(count + 1).map(|(_, key)| &**key));
                if (1..keys.len()).contains(&known) {
                    keys.sort();
                    keys.dedup();
                    keys.truncate(count + 1);
                }
            }
            keys
        });
        // The most selective matcher has the fewest candidates, or else gets furthest.
        let best = candidates.min_by(|a, b| a.len().cmp(&b.len()).then(b.last().cmp(&a.last())));
        let mut keys = best.unwrap_or_default().into_iter();
        let matches = |key: &&[u8]| {
            let labels = &database.by_key[*key];
            filter.iter().all(|matcher| matcher.matches(labels))
        };
        (keys.by_ref().take(count).filter(matches).collect(), keys.next())
    }
}

fn hash((name, value): EntryRef<'_>) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(name))
}

fn memory_bytes(key: &[u8], labels: &[u8]) -> usize {
    KEY_OVERHEAD_BYTES + key.len() + labels.len() + POSTING_BYTES * label_pairs(labels).count()
}
