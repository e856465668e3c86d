//! What a handler on another thread writes, and how the shard of its destination stores that.
//!
//! A new value travels in slices, as between shards ([`crate::keyspace::export`]). It is a pending
//! import until its head is written, which makes it atomic. A large string or collection is built
//! only once: the temporary shard serializes it at once, and stores a placeholder under its key.
//!
//! A large JSON document has a placeholder too. The handler reads it from its view, and a small
//! change travels as the tokens that differ.

use std::{collections::VecDeque, ops::Range};

use super::{ShardView, sliced::SlicedRequest, view::TEMP_DB};
use crate::{
    ExportedValue,
    call::{Call, DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{
        FoundKey,
        change::{ChangeList, KeyEvent},
    },
    memory::access_time::AccessInfo,
    shard::{Shard, ShardStats},
    value::{EXPIRING_HASH, STREAM, StringEncoding, ValueType, large_collection_id},
};

/// A range of a document's tokens, and those that replace them.
type TokenSplice = (Range<usize>, Vec<Vec<u8>>);

/// What the placeholder in a temporary shard stands for.
#[derive(Default)]
pub(crate) struct BufferedWrite {
    /// The view with the destination's large document, until that is replaced.
    pub(crate) document: Option<(ShardView, FoundKey)>,
    pub(crate) splice: Option<TokenSplice>,
    /// That of the destination's shard.
    pub(crate) splice_bytes_max: usize,
    pub(crate) access_info: Option<AccessInfo>,
    /// The new value must be in the temporary shard, because replicas get it from there.
    builds_result: bool,
    slices: VecDeque<ExportedValue>,
}

/// What a handler has done on another thread.
#[derive(Default)]
pub(super) struct DetachedOutput {
    /// `None` if it has exceeded its limit.
    pub(super) reply: Option<Vec<Vec<u8>>>,
    /// The slices of the destination's new value that are not imported yet.
    pub(super) slices: VecDeque<ExportedValue>,
    /// The result is only valid while the destination exists.
    pub(super) has_read_destination: bool,
    pub(super) stats: ShardStats,
    splice: Option<TokenSplice>,
    deletes: bool,
    changes: ChangeList,
    access_info: Option<AccessInfo>,
}

impl BufferedWrite {
    pub(super) fn new(builds_result: bool, splice_bytes_max: usize) -> Self {
        Self { builds_result, splice_bytes_max, ..Self::default() }
    }
}

impl Shard {
    /// Whether a new large value of this type goes to [`Self::buffer_value`]. The excluded types
    /// are read again after they are stored.
    pub(crate) fn buffers_value(&self, value_type: ValueType) -> bool {
        self.buffered_write.as_ref().is_some_and(|write| !write.builds_result)
            && ![EXPIRING_HASH.value_type, STREAM.value_type].contains(&value_type)
    }

    /// Keeps the slices of a key's new value, and stores its placeholder.
    pub(crate) fn buffer_value(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        expiry: Option<UnixMs>,
        slices: Vec<ExportedValue>,
    ) -> Result<(), Error> {
        self.buffered_write.as_mut().expect("the shard is temporary").slices = slices.into();
        self.put_string(db, key, old, b"", expiry, StringEncoding::Auto)
    }
}

impl DetachedOutput {
    /// Takes the changes from the shard in which the handler has run.
    pub(super) fn new(mut shard: Box<Shard>, request: &SlicedRequest) -> Self {
        let BufferedWrite { document, splice, access_info, slices, .. } =
            *shard.buffered_write.take().unwrap_or_default();
        let mut output = Self { splice, access_info, stats: shard.stats, ..Self::default() };
        if let Some(index) = shard.changes.modified().next().and(request.destination()) {
            match shard.find_even_if_expired(TEMP_DB, shard.key(&request.args.as_args()[index])) {
                None => output.deletes = true,
                Some(_) if document.is_some() => {}
                Some(found) if slices.is_empty() => output.slices.extend(shard.export_all(found)),
                Some(found) => {
                    output.slices = slices;
                    output.slices.iter_mut().for_each(|it| it.set_expiry(shard.expiry(found)));
                }
            }
            output.stats.thread_bytes = shard.log.usage().bytes_live;
        }
        output.stats.thread_reads +=
            shard.read_count() + document.map_or(0, |it| it.0.read_count());
        shard.take_changes(&mut output.changes);
        output
    }

    /// Fetches what storing the next slice, or the splice, reads.
    pub(super) fn fetch(&self, shard: &Shard, request: &SlicedRequest) {
        let Some(index) = request.destination() else { return };
        if let Some(slice) = self.slices.front() {
            let args = request.args.as_args();
            shard.fetch_import(request.db, shard.key(&args[index]), slice.as_bytes());
        } else if let Some(((range, tokens), value)) =
            self.splice.as_ref().zip(request.value(shard, index))
        {
            value.fetch_splice(range.clone(), &Vec::from_iter(tokens.iter().map(Vec::as_slice)));
        }
    }

    /// Makes the result visible, and repeats the handler's events.
    pub(super) fn apply(&self, shard: &mut Shard, call: &Call<'_>) -> Result<(), Error> {
        let (db, mut old) = (call.db, None);
        let destination = self.changes.modified().next().and(call.spec.destination(call.args));
        let destination = destination.map(|index| shard.key(&call.args[index]));
        if let Some(key) = destination {
            old = shard.find(db, key, call.now);
            let earlier = shard.changes_len();
            self.write(shard, call, key, old)?;
            shard.changes.truncate(earlier);
        }
        for change in self.changes.iter() {
            let key = shard.key(change.key);
            match change.event {
                // Only this shard knows the old type.
                KeyEvent::OVERWRITTEN => shard.notify_overwrite(db, key, old),
                KeyEvent::TYPE_CHANGED => {}
                event => shard.notify(db, key, event),
            }
        }
        if let Some((key, info)) = destination.zip(self.access_info) {
            shard.set_access_info(db, key, info);
        }
        let stats = &mut shard.stats;
        stats.hits += self.stats.hits;
        stats.misses += self.stats.misses;
        stats.thread_commands += 1;
        stats.thread_reads += self.stats.thread_reads;
        stats.thread_bytes += self.stats.thread_bytes + self.stats.output_bytes;
        Ok(())
    }

    fn write(
        &self,
        shard: &mut Shard,
        call: &Call<'_>,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
    ) -> Result<(), Error> {
        if let Some(last) = self.slices.front() {
            let old_bytes = old.map_or(0, |found| shard.memory_usage(found));
            shard.import(call.db, key, last, true, call.now)?;
            shard.count_replaced_as_free(old_bytes);
        } else if let Some(found) = old.filter(|_| self.deletes) {
            shard.remove(call.db, key, found);
        } else if let Some((found, (range, tokens))) = old.zip(self.splice.as_ref()) {
            // Updating the outline would read tokens that were not fetched.
            if let Some(id) =
                large_collection_id(shard.record(found)).filter(|_| shard.has_cold_data())
            {
                shard.collections.replace_outline(id, None);
            }
            let tokens = Vec::from_iter(tokens.iter().map(Vec::as_slice));
            shard.splice_document(found, range.clone(), &tokens)?;
        }
        Ok(())
    }
}
