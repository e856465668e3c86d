//! A cursor that writes a long reply in slices. It copies nothing else, and the reply is the same
//! as the handler's, also in its order.

use std::ops::{ControlFlow, Range};

use eagle_resp::Reply;

use super::{REPLY_ELEMENT_BYTES, SliceLimits};
use crate::{
    error::Error,
    keyspace::{FoundKey, offset_of, prefetch::PrefetchIter},
    shard::Shard,
    tiering::PlannedValue,
    value::{CollectionView, EntryRef, HASH, elements::ElementRef},
};

/// Writes an entry to a reply.
pub(crate) type EntryWriter = fn(EntryRef<'_>, &mut Reply<'_>);
/// Writes the header of a reply with so many entries.
type HeaderWriter = fn(&mut Reply<'_>, usize);

/// What a read returns of its value, and how far it has come.
#[derive(Debug)]
pub struct ReadPlan {
    order: ReadOrder,
    /// The bytes or ranks that remain. In table order only their number matters.
    rest: Range<usize>,
    /// The bytes or entries in the reply so far.
    written: usize,
    header: HeaderWriter,
}

#[derive(Clone, Copy, Debug)]
enum ReadOrder {
    Bytes,
    Ranks {
        is_reverse: bool,
        write: EntryWriter,
    },
    /// That of the hash table. It continues after so many entries of a segment.
    Table {
        segment: u32,
        skipped: usize,
        write: EntryWriter,
    },
}

impl ReadPlan {
    /// A range of a string.
    pub(crate) fn bytes(rest: Range<usize>) -> Self {
        let header: HeaderWriter = |reply, len| reply.out.extend(format!("${len}\r\n").bytes());
        Self { order: ReadOrder::Bytes, rest, written: 0, header }
    }

    /// An array with the entries of these ranks.
    pub(crate) fn ranks(rest: Range<usize>, is_reverse: bool, write: EntryWriter) -> Self {
        let order = ReadOrder::Ranks { is_reverse, write };
        Self { order, rest, written: 0, header: |reply, count| reply.array(count) }
    }

    /// An array with all entries of a large hash or set.
    pub(crate) fn all(entries: CollectionView<'_>, write: EntryWriter) -> Self {
        let len = entries.element_fetcher().map_or(0, |elements| elements.table.len());
        let order = ReadOrder::Table { segment: 0, skipped: 0, write };
        Self { order, ..Self::ranks(0..len, false, write) }
    }

    /// The same reply with another header.
    pub(crate) fn with_header(self, header: HeaderWriter) -> Self {
        Self { header, ..self }
    }

    /// Whether the reply is certain to exceed the limits.
    pub(super) fn is_long(&self, limits: &SliceLimits) -> bool {
        match self.order {
            ReadOrder::Bytes => self.rest.len() > limits.string_bytes,
            _ => self.rest.len() > limits.reply_bytes / usize::from(REPLY_ELEMENT_BYTES),
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.rest.is_empty()
    }

    /// Writes what precedes the slices, once they are all written.
    pub(super) fn write_header(&self, reply: &mut Reply<'_>) {
        (self.header)(reply, self.written);
    }

    /// The most that the next slice has.
    fn next_range(&self, limits: &SliceLimits) -> Range<usize> {
        let Range { start, end } = self.rest;
        match self.order {
            ReadOrder::Bytes => start..end.min(start + limits.string_slice_bytes()),
            ReadOrder::Ranks { is_reverse: true, .. } => {
                start.max(end.saturating_sub(limits.slice_entries))..end
            }
            _ => start..end.min(start + limits.slice_entries),
        }
    }

    /// Fetches what the next slice reads.
    pub(super) fn fetch(&self, value: &PlannedValue<'_>) {
        let range = self.next_range(&value.shard.slice_limits);
        match (self.order, value.elements()) {
            (ReadOrder::Table { segment, skipped, .. }, Some(elements)) => {
                let entries = elements.table.field_index().iter_from(segment, skipped);
                elements.fetcher.records(entries.take(range.len()).map(|it| offset_of(it.2)));
            }
            (_, Some(elements)) => _ = elements.ranks(range),
            (_, None) => _ = value.fetch_bytes(range),
        }
    }

    /// Writes the next slice to an empty reply.
    pub(super) fn write_slice(
        &mut self,
        value: &PlannedValue<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<(), Error> {
        let (shard, found, limits) = (value.shard, value.found, &value.shard.slice_limits);
        let mut range = self.next_range(limits);
        match &mut self.order {
            ReadOrder::Bytes => {
                reply.out.reserve_exact(range.len() + 2);
                let slice = value.string()?.slice(range.start, range.end);
                slice.for_each(|piece| reply.out.extend_from_slice(piece));
                (self.rest.start, self.written) = (range.end, self.written + range.len());
                if self.rest.is_empty() {
                    reply.out.extend_from_slice(b"\r\n");
                }
            }
            _ if range.is_empty() => {}
            ReadOrder::Ranks { is_reverse, write } => {
                let first = if *is_reverse { range.end - 1 } else { range.start };
                client_view(shard, found)?.for_each_from_rank(first, *is_reverse, |entry| {
                    write(entry, reply);
                    _ = if *is_reverse { self.rest.next_back() } else { self.rest.next() };
                    (self.written, range.start) = (self.written + 1, range.start + 1);
                    let is_full = range.is_empty() || reply.out.len() >= limits.slice_bytes;
                    if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                });
            }
            ReadOrder::Table { segment, skipped, write } => {
                let (view, log) = (client_view(shard, found)?, &shard.log);
                let table = value.elements().ok_or(Error::WrongType)?.table.field_index();
                let entries = table.iter_from(*segment, *skipped).take(range.len());
                for (id, nth, entry) in PrefetchIter::new(log, entries, |it| offset_of(it.2)) {
                    (*segment, *skipped, self.rest.start) = (id, nth + 1, self.rest.start + 1);
                    if let Some(entry) = view.visible_entry(ElementRef::read(log, entry)) {
                        write(entry, reply);
                        self.written += 1;
                    }
                    if reply.out.len() >= limits.slice_bytes {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

/// A collection without its expired fields.
fn client_view(shard: &Shard, found: FoundKey) -> Result<CollectionView<'_>, Error> {
    let own = found.value_type().collection_type().filter(|_| !Shard::is_expiring_hash(found));
    shard.entries(own.unwrap_or(&HASH), found)
}
