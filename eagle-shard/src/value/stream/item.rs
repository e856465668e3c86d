//! The items that a stream stores besides its entries, and their keys.
//!
//! ```text
//!  0                        16
//!  ├────────────────────────┤
//!  │ 0                      │                            the stream's metadata
//!  │ 0                      │ 1 │ name                    a consumer group
//!  │ 0                      │ 2 │ group │ name            a consumer
//!  │ 0                      │ 3 │ group │ ID              a pending entry of a group
//!  │ 0                      │ 4 │ group │ consumer │ ID   the same, by its consumer (legacy)
//!  │ 0                      │ 5 │ producer                a producer, by the digest of its name
//!  │ 0                      │ 6 │ producer │ entry        an entry that it sent, by idempotency ID digest
//!  │ 0                      │ 7 │ producer │ ID           the same, by its ID
//!  │ ID                     │                            an entry: its fields and their values
//!  └────────────────────────┘
//! ```
//!
//! No entry has the ID `0-0`, so all of these sort before the entries. Groups and consumers have
//! numbers that are never reused, so a pending entry need not repeat their names.
//!
//! Only format versions before 9 wrote the legacy items. They are never read, and are removed when
//! their pending entry changes.

use smallvec::SmallVec;

use super::{ProducerStats, StreamId};

/// A key within a stream.
pub type ItemKey = SmallVec<u8, 56>;

const GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const PENDING: u8 = 3;
const PENDING_BY_CONSUMER: u8 = 4;
const PRODUCER: u8 = 5;
const SENT: u8 = 6;
const SENT_BY_ID: u8 = 7;

/// The metadata of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamMeta {
    /// The highest ID ever used.
    pub last_id: StreamId,
    /// The number of entries ever added.
    pub entries_added: u64,
    /// The highest ID that `XDEL` deleted.
    pub max_deleted: StreamId,
    /// The number of groups ever created.
    pub groups_created: u64,
    /// Settings and counters for idempotent producers.
    pub producers: ProducerStats,
}

/// A consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerGroup {
    /// Its number.
    pub number: u64,
    /// The last ID that was delivered.
    pub last_delivered: StreamId,
    /// The number of entries read up to that ID. `None` if unknown.
    pub read: Option<u64>,
    /// The number of consumers ever created.
    pub consumers_created: u64,
    /// The number of times that entries were released by `XNACK`.
    pub releases: u64,
}

/// A consumer of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamConsumer {
    /// Its number in the group.
    pub number: u64,
    /// When it last tried to read or claim, in Unix milliseconds.
    pub seen_ms: u64,
    /// When it last received an entry.
    pub active_ms: Option<u64>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingEntry {
    /// The number of the consumer that owns it.
    pub consumer: u64,
    /// When it was last delivered, in Unix milliseconds.
    pub delivered_ms: u64,
    /// How often it was delivered.
    pub delivery_count: u64,
    /// For a released entry, its position in the order of releases.
    pub release_order: u64,
}

impl PendingEntry {
    /// The `consumer` of an entry that was released, so that any consumer may claim it.
    pub const NO_CONSUMER: u64 = u64::MAX;
    /// The maximum delivery count, which marks an entry that cannot be processed.
    pub const DELIVERIES_MAX: u64 = i64::MAX as u64;

    /// Whether it was released.
    #[must_use]
    pub const fn is_released(&self) -> bool {
        self.consumer == Self::NO_CONSUMER
    }

    /// The delivery count after `more` further deliveries.
    #[must_use]
    pub const fn delivery_count_after(&self, more: u64) -> u64 {
        let deliveries = self.delivery_count.saturating_add(more);
        if deliveries > Self::DELIVERIES_MAX { Self::DELIVERIES_MAX } else { deliveries }
    }
}

/// The encoding of an unknown number.
const NONE: u64 = u64::MAX;

fn key(kind: u8, numbers: &[u64], rest: &[u8]) -> ItemKey {
    let mut start = [0; 56];
    start[16] = kind;
    for (bytes, number) in start[17..].as_chunks_mut().0.iter_mut().zip(numbers) {
        *bytes = number.to_be_bytes();
    }
    let mut key = ItemKey::inline_with_length(start, 17 + 8 * numbers.len());
    key.extend_from_slice_copy(rest);
    key
}

/// The key of an entry.
pub(super) fn entry_key(id: StreamId) -> ItemKey {
    ItemKey::from(&id.to_bytes())
}

/// The key of the stream's metadata.
pub(super) const METADATA_KEY: [u8; 16] = [0; 16];

/// The key of a group. With an empty name, the prefix of all groups.
pub(super) fn group_key(name: &[u8]) -> ItemKey {
    key(GROUP, &[], name)
}

/// The key of a consumer. With an empty name, the prefix of all consumers of a group.
pub(super) fn consumer_key(group: u64, name: &[u8]) -> ItemKey {
    key(CONSUMER, &[group], name)
}

/// The key of a pending entry.
pub(super) fn pending_key(group: u64, id: StreamId) -> ItemKey {
    key(PENDING, &[group], &id.to_bytes())
}

/// The group number and the ID in the key of a pending entry. `None` for any other key.
pub(super) fn parse_pending_key(key: &[u8]) -> Option<(u64, StreamId)> {
    let mut numbers = NumberReader(key.strip_prefix(&[0; 16])?.strip_prefix(&[PENDING])?);
    Some((numbers.next(), numbers.id()))
}

/// The key of a pending entry by its consumer.
pub(super) fn consumer_pending_key(group: u64, consumer: u64, id: StreamId) -> ItemKey {
    key(PENDING_BY_CONSUMER, &[group, consumer], &id.to_bytes())
}

/// The key prefix of all pending entries of a group.
pub(super) fn pending_prefix(group: u64) -> ItemKey {
    key(PENDING, &[group], &[])
}

/// The key prefix of all pending entries of a consumer.
pub(super) fn consumer_pending_prefix(group: u64, consumer: u64) -> ItemKey {
    key(PENDING_BY_CONSUMER, &[group, consumer], &[])
}

/// The key prefix of the pending entries of all consumers of a group.
pub(super) fn all_consumers_pending_prefix(group: u64) -> ItemKey {
    key(PENDING_BY_CONSUMER, &[group], &[])
}

/// The key of a producer: a client that adds entries idempotently. With an empty digest, the prefix
/// of all producers.
pub(super) fn producer_key(producer: &[u8]) -> ItemKey {
    key(PRODUCER, &[], producer)
}

/// The key of an entry that a producer has sent.
pub(super) fn sent_key(producer: &[u8], name: &[u8]) -> ItemKey {
    let mut key = key(SENT, &[], producer);
    key.extend_from_slice_copy(name);
    key
}

/// The key of an entry that a producer has sent, by its ID.
pub(super) fn sent_by_id_key(producer: &[u8], id: StreamId) -> ItemKey {
    let mut key = key(SENT_BY_ID, &[], producer);
    key.extend_from_slice_copy(&id.to_bytes());
    key
}

/// Whether a key belongs to the producer state.
pub(super) fn is_producer_key(key: &[u8]) -> bool {
    key.len() > 16 && key[..16] == [0; 16] && (PRODUCER..=SENT_BY_ID).contains(&key[16])
}

/// Reads the numbers of a value. Missing ones are 0.
struct NumberReader<'a>(&'a [u8]);

impl NumberReader<'_> {
    fn next(&mut self) -> u64 {
        let (number, rest) = self.0.split_first_chunk().unwrap_or((&[0; 8], &[]));
        self.0 = rest;
        u64::from_be_bytes(*number)
    }

    fn id(&mut self) -> StreamId {
        StreamId { ms: self.next(), seq: self.next() }
    }
}

/// Encodes numbers as a value.
fn value(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().map(|number| number.to_be_bytes()).collect::<Vec<_>>().into_flattened()
}

impl StreamMeta {
    pub(super) fn read(bytes: &[u8]) -> Self {
        let mut numbers = NumberReader(bytes);
        Self {
            last_id: numbers.id(),
            entries_added: numbers.next(),
            max_deleted: numbers.id(),
            groups_created: numbers.next(),
            producers: ProducerStats {
                duration_s: numbers.next(),
                ids_max: numbers.next(),
                added: numbers.next(),
                duplicates: numbers.next(),
            },
        }
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let (last, deleted) = (self.last_id, self.max_deleted);
        let fields =
            [last.ms, last.seq, self.entries_added, deleted.ms, deleted.seq, self.groups_created];
        let ProducerStats { duration_s, ids_max, added, duplicates } = self.producers;
        match [duration_s, ids_max, added, duplicates] {
            [0, 0, 0, 0] => value(&fields),
            more => value(&[&fields[..], &more].concat()),
        }
    }
}

impl ConsumerGroup {
    pub(super) fn read(bytes: &[u8]) -> Self {
        let mut numbers = NumberReader(bytes);
        let (number, last_delivered, read) = (numbers.next(), numbers.id(), numbers.next());
        Self {
            number,
            last_delivered,
            read: Some(read).filter(|read| *read != NONE),
            consumers_created: numbers.next(),
            releases: numbers.next(),
        }
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let (last, read) = (self.last_delivered, self.read.unwrap_or(NONE));
        let fields = [self.number, last.ms, last.seq, read, self.consumers_created, self.releases];
        value(if self.releases == 0 { &fields[..5] } else { &fields })
    }
}

impl StreamConsumer {
    pub(super) fn read(bytes: &[u8]) -> Self {
        let mut numbers = NumberReader(bytes);
        let (number, seen_ms, active_ms) = (numbers.next(), numbers.next(), numbers.next());
        Self { number, seen_ms, active_ms: Some(active_ms).filter(|ms| *ms != NONE) }
    }

    pub(super) fn value(&self) -> Vec<u8> {
        value(&[self.number, self.seen_ms, self.active_ms.unwrap_or(NONE)])
    }
}

impl PendingEntry {
    pub(super) fn read(bytes: &[u8]) -> Self {
        let mut numbers = NumberReader(bytes);
        Self {
            consumer: numbers.next(),
            delivered_ms: numbers.next(),
            delivery_count: numbers.next(),
            release_order: numbers.next(),
        }
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let fields = [self.consumer, self.delivered_ms, self.delivery_count, self.release_order];
        value(if self.release_order == 0 { &fields[..3] } else { &fields })
    }
}
