//! The planners for large values: fetch the elements or chunks that a command will read.
//!
//! A command's spec tells which those are ([`ValueReads`]). By default it is all of them. A planner
//! that knows better gets a [`PlannedValue`], whose views request missing records instead of
//! reading them ([`crate::value::fetch`]).

use std::ops::Range;

use eagle_pmem::CollectionId;

use super::FetchRequest;
use crate::{
    call::{Call, DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::ValueReads,
    value::{
        CollectionType, CollectionView, LIST, StringRef, elements::ElementFetcher,
        fetch::ValueFetcher, large::CHUNK_BYTES, large_collection_id, stream::StreamView,
    },
};

/// `MEMORY USAGE` reads this much of a large string, and estimates the rest.
const MEMORY_SAMPLE_BYTES: usize = 16 * CHUNK_BYTES;

/// A value whose records a planner fetches. The record with its key is in memory.
pub struct PlannedValue<'a> {
    pub(crate) shard: &'a Shard,
    /// The index of its key among the arguments.
    pub(crate) key_index: usize,
    pub(crate) found: FoundKey,
    db: DbId,
    now: UnixMs,
    fetcher: ValueFetcher<'a>,
}

impl Shard {
    /// Fetches the records of the large value whose key is the argument at `key_index`.
    pub(super) fn fetch_value(
        &self,
        request: &FetchRequest<'_>,
        key_index: usize,
        found: FoundKey,
    ) {
        if !request.spec.reads_value(request.args, key_index) {
            return;
        }
        request.with_call(|call| {
            let value = PlannedValue::new(self, call, key_index, found);
            match request.spec.value_reads {
                ValueReads::All => value.fetch_all(),
                ValueReads::Head => {}
                ValueReads::Planned(planner) => _ = planner(&value, call),
            }
        });
    }
}

impl<'a> PlannedValue<'a> {
    pub(crate) fn new(
        shard: &'a Shard,
        call: &Call<'_>,
        key_index: usize,
        found: FoundKey,
    ) -> Self {
        let fetcher = ValueFetcher::for_command(&shard.log);
        Self { shard, key_index, found, db: call.db, now: call.now, fetcher }
    }

    /// Whether all records that were asked for so far are in memory.
    pub(crate) fn is_fetched(&self) -> bool {
        self.fetcher.is_complete()
    }

    /// The ID of a large collection.
    pub(crate) fn collection_id(&self) -> Option<CollectionId> {
        large_collection_id(self.shard.record(self.found))
    }

    /// The elements of a large collection.
    pub(crate) fn elements(&self) -> Option<ElementFetcher<'_>> {
        Some(self.shard.collections.get(self.collection_id()?).with_fetcher(&self.fetcher))
    }

    fn view(
        &self,
        type_info: &'static CollectionType,
        found: FoundKey,
    ) -> Result<CollectionView<'_>, Error> {
        let view = self.shard.entries(type_info, found)?.with_fetcher(&self.fetcher);
        Ok(if Shard::is_expiring_hash(found) { view.visible_at(self.now) } else { view })
    }

    /// A view of a collection of this type.
    pub(crate) fn entries(
        &self,
        type_info: &'static CollectionType,
    ) -> Result<CollectionView<'_>, Error> {
        self.view(type_info, self.found)
    }

    /// A view of a collection of any type.
    pub(crate) fn any_entries(&self) -> Result<CollectionView<'_>, Error> {
        self.entries(self.found.value_type().collection_type().ok_or(Error::WrongType)?)
    }

    /// A view of the collection under another key, if it has this type and that key is in memory.
    pub(crate) fn other(
        &self,
        key: &[u8],
        type_info: &'static CollectionType,
    ) -> Option<CollectionView<'_>> {
        self.view(type_info, self.shard.fetch_key(self.db, self.shard.key(key))?).ok()
    }

    /// The same for a collection of any type.
    pub(crate) fn other_entries(&self, key: &[u8]) -> Option<CollectionView<'_>> {
        let found = self.shard.fetch_key(self.db, self.shard.key(key))?;
        self.view(found.value_type().collection_type()?, found).ok()
    }

    /// A view of a stream.
    pub(crate) fn stream(&self) -> Result<StreamView<'_>, Error> {
        Ok(self.shard.stream(Some(self.found))?.with_fetcher(&self.fetcher))
    }

    /// A string, of which only the length may be used.
    pub(crate) fn string(&self) -> Result<StringRef<'_>, Error> {
        self.shard.string(self.found)
    }

    /// Fetches for reading or writing a range of a string.
    pub(crate) fn fetch_bytes(&self, range: Range<usize>) -> Result<(), Error> {
        if let StringRef::Chunks(chunks) = self.string()? {
            chunks.fetch(&self.fetcher, range);
        }
        Ok(())
    }

    /// Fetches for replacing a range of the items of a list.
    pub(crate) fn fetch_splice(&self, range: Range<usize>, items: &[&[u8]]) {
        if let Some(id) = self.collection_id() {
            self.shard.fetch_splice(&self.fetcher, id, range, items);
        }
    }

    /// Fetches all records.
    pub(crate) fn fetch_all(&self) {
        match self.elements() {
            Some(elements) => _ = elements.all(),
            None => _ = self.fetch_bytes(0..usize::MAX),
        }
    }

    /// Fetches the records from which the memory usage is estimated.
    pub(crate) fn fetch_memory_sample(&self) {
        match self.elements() {
            Some(elements) => _ = elements.memory_sample(),
            None => _ = self.fetch_bytes(0..MEMORY_SAMPLE_BYTES),
        }
    }
}

impl Shard {
    /// Fetches what `DEBUG OBJECT` reads: the key, and the items on which the encoding of a list
    /// depends.
    pub fn fetch_description(&self, db: DbId, key: KeyRef<'_>) {
        let (fetcher, found) = (ValueFetcher::for_command(&self.log), self.fetch_key(db, key));
        if let Some(list) = found.and_then(|found| self.entries(&LIST, found).ok()) {
            self.is_quicklist(list.with_fetcher(&fetcher));
        }
    }
}
