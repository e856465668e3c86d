//! The RDB encoding of streams.
//!
//! ```text
//!  nodes: ID of the first entry, a listpack of entries │ metadata │ groups: metadata, pending entries, consumers │ producers
//!
//!  listpack: count │ deleted │ fields │ name... │ 0 │ entries: flags │ ID delta │ values │ items
//! ```
//!
//! A node (one listpack of entries) stores the field names of its first entry once. An entry with
//! the same fields stores only values.
//!
//! Entries are counted as they are read, because some servers wrote wrong lengths. Redis 5.0-rc did
//! not decrement the length on `XDEL`, and that length persists in later files.

mod newest;

use std::{collections::BTreeSet, ops::ControlFlow};

pub(super) use self::newest::{convert_to_newest, write_newest_trailer};

use super::{
    RdbItems,
    format::{AUX_PRODUCERS, RdbSink, put_number, put_string},
    kind,
    packed::{ListpackForm, ListpackWriter, convert_listpack, listpack, listpack_first},
    read::RdbReader,
    snapshot::CommandSink,
};
use crate::value::{
    packed::PackedItems,
    stream::{
        ConsumerGroup, IdText, IdempotencyKey, PendingEntry, ProducerStats, StreamChanges,
        StreamConsumer, StreamId, StreamMeta, StreamView, encode_fields,
    },
};

const IS_DELETED: i64 = 1;
const HAS_SAME_FIELDS: i64 = 2;

/// A stream with more entries is never packed into one record.
const BULK_ENTRIES_MIN: usize = 1024;
/// Entries in a node, at most.
const NODE_ENTRIES: usize = 100;
/// Limit on the total size of a node's field names, once expanded into all of its entries.
const NAMES_BYTES_MAX: usize = 256 << 20;
/// A new node is started when the values in the current one reach this size.
const NODE_BYTES: usize = 4096;
/// Items of an entry besides its fields and values: flags, ID, and the item count.
const ENTRY_ITEMS: usize = 4;

/// The placeholder consumer for pending entries without an owner. Any consumer may claim them.
const PLACEHOLDER_CONSUMER: &[u8] = b"nobody";

/// Marks the start of a stream's producer state. In `DUMP` payloads it follows the stream, where
/// Redis and Valkey ignore it. In snapshots it precedes the key.
const PRODUCERS_MARKER: &[u8] = AUX_PRODUCERS;

/// Begins the list of entries that `XNACK` released, which follows the producers. Older releases do
/// not read it.
const RELEASED_MARKER: &[u8] = b"released";

/// Begins the active times of consumers, which come last. The encoding of Redis 7.0 lacks them.
const ACTIVE_MARKER: &[u8] = b"active";

/// A consumer group that was read.
#[derive(Debug, Default, PartialEq)]
struct GroupValue {
    name: Vec<u8>,
    last_delivered: StreamId,
    entries_read: Option<u64>,
    /// Each consumer's name, and its seen time and active time in Unix milliseconds.
    consumers: Vec<(Vec<u8>, u64, Option<u64>)>,
    /// IDs with their consumer's number, delivery time and delivery count.
    pending: Vec<(StreamId, PendingEntry)>,
    /// Pending entries that `XNACK` has released, in that order. In `pending` they belong to
    /// [`PLACEHOLDER_CONSUMER`].
    released: Vec<StreamId>,
    /// Whether the last consumer is [`PLACEHOLDER_CONSUMER`] and exists only for the released
    /// entries.
    has_placeholder: bool,
}

impl GroupValue {
    /// The consumers that clients created.
    fn real_consumers(&self) -> &[(Vec<u8>, u64, Option<u64>)] {
        &self.consumers[..self.consumers.len() - usize::from(self.has_placeholder)]
    }

    /// The released entries in their order.
    fn released_entries(&self) -> impl Iterator<Item = (StreamId, PendingEntry)> {
        let find = |id: &StreamId| self.pending.binary_search_by_key(id, |(id, _)| *id).ok();
        self.released.iter().filter_map(find).map(|at| self.pending[at])
    }

    /// Sets the released entries. The placeholder must own no other entry.
    fn set_released(&mut self, released: Vec<StreamId>, has_placeholder: bool) {
        let ids: BTreeSet<StreamId> = released.iter().copied().collect();
        let is_last = |pending: &PendingEntry| pending.consumer + 1 == self.consumers.len() as u64;
        self.has_placeholder = has_placeholder
            && self.consumers.last().is_some_and(|(name, ..)| name == PLACEHOLDER_CONSUMER)
            && self.pending.iter().all(|(id, pending)| !is_last(pending) || ids.contains(id));
        self.released = released;
    }

    /// Emits the commands that set the times of its consumers, after all claims.
    fn emit_time_commands<E>(&self, key: &[u8], emit: CommandSink<'_, E>) -> Result<(), E> {
        for (name, seen_ms, active_ms) in self.real_consumers() {
            let times = std::iter::once(seen_ms).chain(active_ms);
            let times = Vec::from_iter(times.map(|ms| (*ms).min(i64::MAX as u64).to_string()));
            let mut argv: Vec<&[u8]> =
                vec![b"XCLAIM", key, &self.name, name, b"0", b"FORCE", b"JUSTID", b"KEEPDELETED"];
            argv.extend(times.iter().flat_map(|time| [&b"TIME"[..], time.as_bytes()]));
            emit(&argv)?;
        }
        Ok(())
    }

    /// Emits the commands that release entries, which must already be pending.
    fn emit_release_commands<E>(&self, key: &[u8], emit: CommandSink<'_, E>) -> Result<(), E> {
        for (id, _) in self.released_entries() {
            let mut text = IdText::default();
            emit(&[b"XNACK", key, &self.name, b"FAIL", b"IDS", b"1", id.write(&mut text)])?;
        }
        if self.has_placeholder {
            emit(&[b"XGROUP", b"DELCONSUMER", key, &self.name, PLACEHOLDER_CONSUMER])?;
        }
        Ok(())
    }
}

/// A stream that was read.
#[derive(Debug, Default, PartialEq)]
pub struct StreamValue {
    /// The ID and the fields of each entry, as they are stored.
    entries: RdbItems,
    /// Whether the IDs do not ascend, as in no valid stream.
    is_unordered: bool,
    meta: StreamMeta,
    groups: Vec<GroupValue>,
    /// The producer state: producer name, idempotency ID and entry ID.
    idempotent_ids: Vec<(Vec<u8>, Vec<u8>, StreamId)>,
}

impl StreamValue {
    /// Reads the output of [`write_producers`] after a stream, if present.
    pub(super) fn read_producers(&mut self, reader: &mut RdbReader<'_>) -> Option<()> {
        reader.0 = reader.0.strip_prefix(PRODUCERS_MARKER)?;
        let mut number = || reader.number();
        let producers = ProducerStats {
            duration_s: number()?,
            ids_max: number()?,
            added: number()?,
            duplicates: number()?,
        };
        let count = reader.count()?;
        let ids =
            (0..count).map(|_| Some((reader.string()?, reader.string()?, read_raw_id(reader)?)));
        self.idempotent_ids = ids.collect::<Option<_>>()?;
        self.meta.producers = producers;
        self.read_released(reader);
        self.read_active_times(reader)
    }

    /// Reads the output of [`write_active_times`].
    fn read_active_times(&mut self, reader: &mut RdbReader<'_>) -> Option<()> {
        reader.0 = reader.0.strip_prefix(ACTIVE_MARKER)?;
        for group in &mut self.groups {
            for (.., active_ms) in group.consumers.get_mut(..reader.count()?)? {
                *active_ms = Some(reader.number()?).filter(|ms| *ms != u64::MAX);
            }
        }
        Some(())
    }

    /// Reads the output of [`write_released`].
    fn read_released(&mut self, reader: &mut RdbReader<'_>) -> Option<()> {
        reader.0 = reader.0.strip_prefix(RELEASED_MARKER)?;
        for group in &mut self.groups {
            let (has_placeholder, count) = (reader.number()? == 1, reader.count()?);
            let released = (0..count).map(|_| read_raw_id(reader)).collect::<Option<_>>()?;
            group.set_released(released, has_placeholder);
        }
        Some(())
    }

    /// Makes the metadata consistent with the entries, given their count and their first and last
    /// IDs.
    pub(super) fn fix_metadata(
        &mut self,
        kind: u8,
        (count, first, last): (u64, StreamId, StreamId),
    ) {
        let meta = &mut self.meta;
        meta.last_id = meta.last_id.max(last).max(meta.max_deleted);
        meta.entries_added = meta.entries_added.max(count);
        if kind == kind::STREAM {
            // Redis 7 estimates what older servers do not write.
            meta.entries_added = count;
            let last = meta.last_id;
            for group in &mut self.groups {
                group.entries_read = match group.last_delivered {
                    _ if count == 0 => Some(0),
                    id if id == last => Some(count),
                    id if id < first => Some(0),
                    id if id == first => Some(1),
                    _ => None,
                };
            }
        }
    }

    /// Its entries, if they are so many that they are written without a change for each.
    pub(super) fn bulk_entries(&self) -> Option<impl Iterator<Item = (&[u8], &[u8])> + Clone> {
        let is_long = self.entries.pairs().nth(BULK_ENTRIES_MIN).is_some();
        (is_long && !self.is_unordered).then(|| self.entries.pairs())
    }

    /// The changes that turn an empty stream into this one, but for those entries.
    pub(super) fn changes(&self) -> StreamChanges {
        let mut stream = StreamView::new(None);
        stream.set_metadata(self.meta);
        if self.bulk_entries().is_none() {
            for (id, fields) in self.entries.pairs() {
                stream.add(StreamId::from_bytes(id), PackedItems::from(fields, 0));
            }
        }
        for value in &self.groups {
            stream.add_group(&value.name, value.last_delivered, value.entries_read);
            let mut group = stream.group(&value.name).unwrap_or_default();
            for (name, seen_ms, active_ms) in value.real_consumers() {
                let consumer = stream.add_consumer((&value.name, &mut group), name, *seen_ms);
                stream.set_consumer(
                    group,
                    name,
                    StreamConsumer { active_ms: *active_ms, ..consumer },
                );
            }
            value.pending.iter().for_each(|(id, pending)| stream.set_pending(group, *id, *pending));
            for (id, PendingEntry { delivery_count, .. }) in value.released_entries() {
                group.releases += 1;
                let (consumer, release_order) = (PendingEntry::NO_CONSUMER, group.releases);
                let released =
                    PendingEntry { consumer, delivered_ms: 0, delivery_count, release_order };
                stream.set_pending(group, id, released);
            }
            stream.set_group(&value.name, group);
        }
        for (producer, name, id) in &self.idempotent_ids {
            // Expired ones are removed later.
            stream.track_idempotent(IdempotencyKey { producer, id: name }, *id, 0);
        }
        stream.into_changes()
    }

    /// Emits the commands that recreate its groups and metadata, to follow those for its entries.
    /// `first` is the ID of its first entry.
    pub(super) fn emit_commands<E>(
        &self,
        key: &[u8],
        first: Option<StreamId>,
        emit: CommandSink<'_, E>,
    ) -> Result<(), E> {
        let text = |id: StreamId| id.write(&mut IdText::default()).to_vec();
        let counter = |count: u64| i64::try_from(count).unwrap_or(i64::MAX).to_string();
        if first.is_none() {
            // This creates an empty stream.
            emit(&[b"XADD", key, b"MAXLEN", b"0", b"0-1", b"field", b"value"])?;
        }
        // The count of added entries comes first, because it limits each group's `ENTRIESREAD`.
        let added = counter(self.meta.entries_added);
        let (last, deleted) = (text(self.meta.last_id), text(self.meta.max_deleted));
        let deleted: [&[u8]; 2] = [b"MAXDELETEDID", &deleted];
        emit(
            &[&[b"XSETID", key, &last, b"ENTRIESADDED", added.as_bytes()], &deleted[..]].concat(),
        )?;
        for group in &self.groups {
            let read = group.entries_read.map_or_else(|| "-1".to_owned(), counter);
            let (name, last) = (&group.name[..], text(group.last_delivered));
            emit(&[b"XGROUP", b"CREATE", key, name, &last, b"ENTRIESREAD", read.as_bytes()])?;
            for (consumer, ..) in &group.consumers {
                emit(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer])?;
            }
            for (id, pending) in &group.pending {
                let Some((consumer, ..)) = group.consumers.get(pending.consumer as usize) else {
                    continue;
                };
                let (id, time) = (text(*id), pending.delivered_ms.to_string());
                let count = pending.delivery_count.to_string();
                let head = [b"XCLAIM", key, name, consumer, b"0", &id, b"TIME", time.as_bytes()];
                // After an `XSETID`, the metadata does not tell which entries may be deleted.
                let tail = [b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID", b"KEEPDELETED"];
                emit(&[&head[..], &tail[..]].concat())?;
            }
            group.emit_release_commands(key, emit)?;
            group.emit_time_commands(key, emit)?;
        }
        let producers = self.meta.producers;
        // The target may have other defaults, with which it would keep fewer IDs.
        if producers != ProducerStats::default() {
            let [duration, names] =
                [producers.duration_s(), producers.ids_max()].map(|number| number.to_string());
            let names: [&[u8]; 2] = [b"IDMP-MAXSIZE", names.as_bytes()];
            emit(
                &[&[b"XCFGSET", key, b"IDMP-DURATION", duration.as_bytes()], &names[..]].concat(),
            )?;
        }
        // `XSETID` may have lowered the last ID, and `XIDMPRECORD` refuses greater ones.
        let mut ids = self.idempotent_ids.iter().filter(|(.., id)| *id <= self.meta.last_id);
        ids.try_for_each(|(producer, name, id)| {
            emit(&[b"XIDMPRECORD", key, producer, name, &text(*id)])
        })
    }
}

/// Reads an ID of 16 big-endian bytes.
fn read_raw_id(reader: &mut RdbReader<'_>) -> Option<StreamId> {
    reader.take(16).map(StreamId::from_bytes)
}

fn id(reader: &mut RdbReader<'_>) -> Option<StreamId> {
    Some(StreamId { ms: reader.number()?, seq: reader.number()? })
}

/// Reads a stream, after its type byte.
pub(super) fn read(reader: &mut RdbReader<'_>, kind: u8) -> Option<StreamValue> {
    let (mut value, mut node) = (StreamValue::default(), Vec::new());
    let (mut count, mut first_id, mut last_id) = (0, None, StreamId::ZERO);
    for _ in 0..reader.count()? {
        let first = reader.string()?;
        let first = (first.len() == 16).then(|| StreamId::from_bytes(&first))?;
        read_node(first, listpack(&reader.string()?)?, &mut node)?;
        for (id, fields) in node.drain(..) {
            value.is_unordered |= id <= last_id;
            (count, first_id, last_id) = (count + 1, first_id.or(Some(id)), id);
            value.entries.push(&id.to_bytes());
            value.entries.push(&encode_fields(fields.iter().map(Vec::as_slice)));
        }
    }
    read_trailer(reader, kind, &mut value)?;
    value.fix_metadata(kind, (count, first_id.unwrap_or(StreamId::ZERO), last_id));
    Some(value)
}

/// Whether a stream's declared length differs from the counts in its nodes.
pub(super) fn is_miscounted(bytes: &[u8]) -> Option<bool> {
    let (mut reader, mut live) = (RdbReader(bytes), 0);
    for _ in 0..reader.count()? {
        reader.string()?;
        live += eagle_resp::number::parse_u64(&listpack_first(&reader.string()?)?)?;
    }
    Some(reader.number()? != live)
}

/// Reads the data after the entries. Returns the stream's declared length.
pub(super) fn read_trailer(
    reader: &mut RdbReader<'_>,
    kind: u8,
    value: &mut StreamValue,
) -> Option<u64> {
    let len = reader.number()?;
    value.meta = StreamMeta { last_id: id(reader)?, entries_added: len, ..StreamMeta::default() };
    if kind >= kind::STREAM_2 {
        // The first entry's ID is known.
        id(reader)?;
        (value.meta.max_deleted, value.meta.entries_added) = (id(reader)?, reader.number()?);
    }
    for _ in 0..reader.count()? {
        value.groups.push(read_group(reader, kind)?);
    }
    if kind >= kind::STREAM_4 {
        read_redis_producers(reader, value)?;
    }
    Some(len)
}

/// Reads the settings and IDs of idempotent producers in Redis' encoding.
fn read_redis_producers(reader: &mut RdbReader<'_>, value: &mut StreamValue) -> Option<()> {
    // The limits of `XCFGSET`.
    let (duration_s, ids_max) = (reader.number()?.min(86_400), reader.number()?.min(10_000));
    for _ in 0..reader.count()? {
        let producer = reader.string()?;
        for _ in 0..reader.count()? {
            let (name, entry) = (reader.string()?, id(reader)?);
            if entry <= value.meta.last_id {
                value.idempotent_ids.push((producer.clone(), name, entry));
            }
        }
    }
    let (added, duplicates) = (reader.number()?, reader.number()?);
    value.meta.producers = ProducerStats { duration_s, ids_max, added, duplicates };
    Some(())
}

pub(super) fn read_node(
    first: StreamId,
    items: Vec<Vec<u8>>,
    entries: &mut Vec<(StreamId, Vec<Vec<u8>>)>,
) -> Option<()> {
    // The counts of live and deleted entries are not relied on.
    let mut items = items.into_iter().skip(2);
    let number = |item: Option<Vec<u8>>| eagle_resp::number::parse_i64(&item?);
    let count = usize::try_from(number(items.next())?).ok()?;
    let fields: Vec<Vec<u8>> = items.by_ref().take(count).collect();
    number(items.next())?;
    // A short node could repeat long field names in many entries.
    let entries_max = items.len() / (ENTRY_ITEMS + fields.len());
    let names: usize = fields.iter().map(|field| field.len() + size_of::<Vec<u8>>()).sum();
    names.checked_mul(entries_max).filter(|bytes| *bytes <= NAMES_BYTES_MAX)?;
    while let Some(flags) = items.next() {
        let flags = number(Some(flags))?;
        let (ms, seq) = (number(items.next())?, number(items.next())?);
        let id = StreamId {
            ms: first.ms.wrapping_add(ms as u64),
            seq: first.seq.wrapping_add(seq as u64),
        };
        let entry: Vec<Vec<u8>> = if flags & HAS_SAME_FIELDS != 0 {
            fields
                .iter()
                .cloned()
                .flat_map(|field| [Some(field), items.next()])
                .collect::<Option<_>>()?
        } else {
            let count = usize::try_from(number(items.next())?).ok()?;
            items.by_ref().take(count.checked_mul(2)?).collect()
        };
        // Skip the entry's item count, which is for reading backwards.
        number(items.next())?;
        if flags & IS_DELETED == 0 {
            entries.push((id, entry));
        }
    }
    Some(())
}

fn read_group(reader: &mut RdbReader<'_>, kind: u8) -> Option<GroupValue> {
    let ms = |reader: &mut RdbReader<'_>| reader.chunk().map(u64::from_le_bytes);
    let mut group =
        GroupValue { name: reader.string()?, last_delivered: id(reader)?, ..GroupValue::default() };
    if kind >= kind::STREAM_2 {
        group.entries_read = Some(reader.number()?).filter(|read| *read != u64::MAX);
    }
    for _ in 0..reader.count()? {
        let id = read_raw_id(reader)?;
        let pending = PendingEntry {
            delivered_ms: ms(reader)?,
            delivery_count: reader.number()?,
            ..PendingEntry::default()
        };
        group.pending.push((id, pending));
    }
    group.pending.sort_by_key(|(id, _)| *id);
    let mut are_owned = vec![false; group.pending.len()];
    for number in 0..reader.count()? as u64 {
        let (name, seen_ms) = (reader.string()?, ms(reader)?);
        let active_ms = if kind >= kind::STREAM_3 { ms(reader)? } else { seen_ms };
        group.consumers.push((name, seen_ms, Some(active_ms).filter(|ms| *ms != u64::MAX)));
        for _ in 0..reader.count()? {
            let id = read_raw_id(reader)?;
            let at = group.pending.binary_search_by_key(&id, |(id, _)| *id).ok()?;
            group.pending[at].1.consumer = number;
            are_owned[at] = true;
        }
    }
    let mut released = Vec::new();
    if kind >= kind::STREAM_5 {
        released = (0..reader.count()?).map(|_| read_raw_id(reader)).collect::<Option<_>>()?;
    }
    if are_owned.contains(&false) {
        let known = group.consumers.iter().position(|(name, ..)| name == PLACEHOLDER_CONSUMER);
        let placeholder = known.unwrap_or_else(|| {
            group.consumers.push((PLACEHOLDER_CONSUMER.to_vec(), 0, None));
            group.consumers.len() - 1
        });
        let unowned = group.pending.iter_mut().zip(are_owned).filter(|(_, is_owned)| !is_owned);
        unowned.for_each(|((_, pending), _)| pending.consumer = placeholder as u64);
        group.set_released(released, known.is_none());
    }
    Some(group)
}

/// Writes a stream, after its type byte.
pub(super) fn write(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    write_entries(stream, out);
    write_trailer(stream, out);
}

pub(super) fn write_entries(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    // The node count comes first. So the nodes are built twice, since a long stream may not fit
    // into memory twice.
    let mut nodes = 0;
    for_each_node(stream, |_| {
        nodes += 1;
        out.control_flow()
    });
    put_number(out, nodes);
    for_each_node(stream, |node| {
        put_string(out, &node.first.to_bytes());
        let new = node.finish();
        let old = convert_listpack(&new, ListpackForm::Old)
            .filter(|_| out.choose_listpack_form() == ListpackForm::Old);
        out.put_string(&old.unwrap_or(new));
        out.control_flow()
    });
}

/// Writes the data after the entries.
pub(super) fn write_trailer(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    let meta = stream.metadata();
    put_number(out, stream.len() as u64);
    for id in [meta.last_id, stream.first_id(), meta.max_deleted] {
        put_number(out, id.ms);
        put_number(out, id.seq);
    }
    put_number(out, meta.entries_added);
    put_number(out, stream.group_count() as u64);
    stream.for_each_group(|name, group| write_group(stream, name, group, out));
}

/// Writes a stream's producer state, released entries and active times.
pub(super) fn write_producers(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    out.put(PRODUCERS_MARKER);
    let ProducerStats { duration_s, ids_max, added, duplicates } = stream.metadata().producers;
    [duration_s, ids_max, added, duplicates].iter().for_each(|number| put_number(out, *number));
    // Earlier releases could store an ID that the list lacks.
    let mut count = 0;
    stream.for_each_idempotent(|_, _| count += 1);
    put_number(out, count);
    stream.for_each_idempotent(|idempotency_key, id| {
        put_string(out, idempotency_key.producer);
        put_string(out, idempotency_key.id);
        out.put(&id.to_bytes());
    });
    if has_released(stream) {
        write_released(stream, out);
    }
    if has_active_times(stream) {
        write_active_times(stream, out);
    }
}

/// Whether some consumer's active time is not its seen time, which a reader assumes otherwise.
pub(super) fn has_active_times(stream: &StreamView<'_>) -> bool {
    let mut differs = false;
    stream.for_each_group(|_, group| {
        stream.for_each_consumer(group, |_, it| differs |= it.active_ms != Some(it.seen_ms));
    });
    differs
}

/// Writes for each group when each of its consumers last got an entry.
fn write_active_times(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    out.put(ACTIVE_MARKER);
    stream.for_each_group(|_, group| {
        put_number(out, stream.consumer_count(group) as u64);
        stream.for_each_consumer(group, |_, it| put_number(out, it.active_ms.unwrap_or(u64::MAX)));
    });
}

/// Whether some group has released entries.
pub(super) fn has_released(stream: &StreamView<'_>) -> bool {
    stream.all_groups().iter().any(|(_, group)| stream.released_count(*group) > 0)
}

/// Writes for each group whether [`PLACEHOLDER_CONSUMER`] is a placeholder, and its released
/// entries in order.
fn write_released(stream: &StreamView<'_>, out: &mut impl RdbSink) {
    out.put(RELEASED_MARKER);
    stream.for_each_group(|_, group| {
        let mut released = Vec::new();
        stream.for_each_pending(group, StreamId::ZERO, |id, pending| {
            released.extend(pending.is_released().then_some((pending.release_order, id)));
            ControlFlow::Continue(())
        });
        released.sort_unstable();
        let has_placeholder =
            !released.is_empty() && stream.consumer(group, PLACEHOLDER_CONSUMER).is_none();
        put_number(out, u64::from(has_placeholder));
        put_number(out, released.len() as u64);
        released.iter().for_each(|(_, id)| out.put(&id.to_bytes()));
    });
}

/// Groups the entries into nodes, until `emit` breaks.
fn for_each_node(stream: &StreamView<'_>, mut emit: impl FnMut(NodeWriter) -> ControlFlow<()>) {
    let mut node = NodeWriter::default();
    // `false`: oldest first.
    stream.range(StreamId::ZERO, StreamId::MAX, false, |id, fields| {
        if node.entries == NODE_ENTRIES || node.bytes >= NODE_BYTES {
            emit(std::mem::take(&mut node))?;
        }
        node.push(id, &fields.iter().collect::<Vec<_>>());
        ControlFlow::Continue(())
    });
    if node.entries > 0 {
        // This is the last node, so the result does not matter.
        let _ = emit(node);
    }
}

fn write_group(stream: &StreamView<'_>, name: &[u8], group: ConsumerGroup, out: &mut impl RdbSink) {
    put_string(out, name);
    put_number(out, group.last_delivered.ms);
    put_number(out, group.last_delivered.seq);
    put_number(out, group.read.unwrap_or(u64::MAX));
    put_number(out, stream.pending_count(group) as u64);
    stream.for_each_pending(group, StreamId::ZERO, |id, pending| {
        out.put(&id.to_bytes());
        out.put(&pending.delivered_ms.to_le_bytes());
        put_number(out, pending.delivery_count);
        out.control_flow()
    });
    // Older servers do not support entries without a consumer.
    let placeholder =
        StreamConsumer { number: PendingEntry::NO_CONSUMER, ..StreamConsumer::default() };
    let has_named_placeholder = stream.consumer(group, PLACEHOLDER_CONSUMER).is_some();
    let is_new = !has_named_placeholder && stream.released_count(group) > 0;
    put_number(out, (stream.consumer_count(group) + usize::from(is_new)) as u64);
    let mut write = |name: &[u8], seen_ms: u64, all: &[StreamConsumer]| {
        put_string(out, name);
        out.put(&seen_ms.to_le_bytes());
        let owned = all.iter().map(|consumer| stream.consumer_pending_count(group, *consumer));
        put_number(out, owned.sum::<usize>() as u64);
        for consumer in all {
            stream.for_each_consumer_pending(group, *consumer, StreamId::ZERO, |id| {
                out.put(&id.to_bytes());
                out.control_flow()
            });
        }
    };
    stream.for_each_consumer(group, |name, consumer| {
        let all = [consumer, placeholder];
        write(name, consumer.seen_ms, if name == PLACEHOLDER_CONSUMER { &all } else { &all[..1] });
    });
    if is_new {
        write(PLACEHOLDER_CONSUMER, 0, &[placeholder]);
    }
}

/// A node that is being written.
#[derive(Debug, Default)]
struct NodeWriter {
    first: StreamId,
    fields: Vec<Vec<u8>>,
    entries: usize,
    bytes: usize,
    items: Vec<NodeItem>,
}

#[derive(Debug)]
enum NodeItem {
    Number(i64),
    Text(Vec<u8>),
}

impl NodeWriter {
    /// Adds an entry, given as alternating fields and values.
    fn push(&mut self, id: StreamId, pairs: &[&[u8]]) {
        let fields = || pairs.iter().step_by(2);
        if self.entries == 0 {
            (self.first, self.fields) = (id, fields().map(|field| field.to_vec()).collect());
        }
        let is_same = fields().copied().eq(self.fields.iter().map(Vec::as_slice));
        let count = pairs.len() as i64 / 2;
        let delta = [id.ms.wrapping_sub(self.first.ms), id.seq.wrapping_sub(self.first.seq)]
            .map(|part| part as i64);
        self.items.push(NodeItem::Number(if is_same { HAS_SAME_FIELDS } else { 0 }));
        self.items.extend(delta.map(NodeItem::Number));
        if is_same {
            self.items.extend(
                pairs.iter().skip(1).step_by(2).map(|value| NodeItem::Text(value.to_vec())),
            );
            self.items.push(NodeItem::Number(count + 3));
        } else {
            self.items.push(NodeItem::Number(count));
            self.items.extend(pairs.iter().map(|item| NodeItem::Text(item.to_vec())));
            self.items.push(NodeItem::Number(2 * count + 4));
        }
        self.entries += 1;
        self.bytes += pairs.iter().map(|item| item.len()).sum::<usize>();
    }

    fn finish(self) -> Vec<u8> {
        let mut packed = ListpackWriter::default();
        [self.entries as i64, 0, self.fields.len() as i64]
            .iter()
            .for_each(|number| packed.push_integer(*number));
        self.fields.iter().for_each(|field| packed.push_string(field));
        packed.push_integer(0);
        for item in &self.items {
            match item {
                NodeItem::Number(number) => packed.push_integer(*number),
                NodeItem::Text(text) => packed.push_string(text),
            }
        }
        packed.finish()
    }
}
