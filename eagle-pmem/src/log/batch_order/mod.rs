//! Orders the writes of a node's shards, so that a recovery finds a state that has existed.
//!
//! A *batch* is a series of records in one extent, usually those of one commit. Its first record
//! has a flag. Its last is a *batch mark*, which numbers the batch and lists its *dependencies*:
//! the newest batch that each other shard had written by then.
//!
//! ```text
//!  log of shard 0   │ SET a │ mark 7 │                       │ SET c │ mark 8, after 3 of shard 1 │
//!  log of shard 1          │ SET b │ mark 3, after 7 of shard 0 │
//!
//!  value   │ epoch 8 │ number 4 │ dependency 8 │ ...      dependency   │ number 4 │ epoch 2 │ shard 2 │
//! ```
//!
//! A shard publishes a batch once it survives a process crash, and before any reply exposes it. So
//! each write depends on all that were visible before it began, and a crash leaves no dependency
//! unmet. After a power loss, recovery ends a log before a batch that lacks its mark or one of its
//! dependencies. A batch is therefore *unstable* until its epoch ends, as a transaction is
//! ([`super::transaction`]).
//!
//! A mark omits the dependencies that an earlier one in its extent has. Each extent keeps room for
//! one more mark, so ending a batch never fails.

use super::{AppendTarget, Log};
use crate::layout::{RECORD_ALIGN, meta, record_bytes, record_header};
use crate::offset::{LogPosition, PoolOffset};
use crate::record::{Record, RecordKind, RecordParts};
use crate::transaction::TransactionId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The first pool format with batch marks.
pub const BATCH_FORMAT_VERSION: u32 = 12;

/// The size of a mark's epoch and number.
const ID_BYTES: usize = 12;

/// The newest written batch of each shard of a node, in the form of a dependency. It is 0 if no
/// crash can take any batch of that shard.
#[derive(Clone, Debug, Default)]
pub struct WrittenBatches(Arc<[AtomicU64]>);

impl WrittenBatches {
    /// The state for a node with this many shards.
    #[must_use]
    pub fn new(shards: u16) -> Self {
        Self((0..shards).map(|_| AtomicU64::new(0)).collect())
    }
}

/// The batches of a log.
#[derive(Debug)]
pub(super) struct BatchOrder {
    written: WrittenBatches,
    shard: u16,
    /// The epoch of new batches, and how many it has had.
    epoch: u64,
    count: u32,
    /// By shard, the last dependency that the open extent has.
    listed: Box<[u64]>,
    /// Whether a record has the flag, and no mark follows it yet.
    is_open: bool,
    /// No record before this position belongs to the open or next batch.
    start: LogPosition,
    /// The log's position at the last commit.
    committed: LogPosition,
    /// The start of the first batch with dependencies that the log's owner has not heard of.
    first_dependent: Option<LogPosition>,
    /// The batches that are not written yet, each with its end.
    unpublished: VecDeque<(LogPosition, u64)>,
    /// The value of the last mark, as a buffer for the next.
    value: Vec<u8>,
}

impl Log {
    /// Makes the log mark its batches, as shard number `shard`. That has no effect while the open
    /// extent lacks the room for a mark.
    ///
    /// # Panics
    /// Within a group.
    pub fn order_batches(&mut self, written: &WrittenBatches, shard: u16, epoch: u64) {
        self.checksum_all();
        let room = record_bytes(0, 0, ID_BYTES + 8 * written.0.len()) as u64;
        let cursor = &mut self.append_cursors[AppendTarget::Appended as usize];
        if !cursor.is_closed() {
            if cursor.remaining() < room + self.held_bytes {
                return;
            }
            cursor.set_end(cursor.end - room);
        }
        self.batch_mark_room = room;
        self.batch_order = Some(Box::new(BatchOrder {
            written: written.clone(),
            shard,
            epoch,
            count: 0,
            listed: vec![0; written.0.len()].into(),
            is_open: false,
            start: self.position,
            committed: self.position,
            first_dependent: None,
            unpublished: VecDeque::new(),
            value: Vec::new(),
        }));
    }

    /// How many batches the current epoch has had. `None` if the log does not mark them.
    #[inline]
    pub fn batches_in_epoch(&self) -> Option<u32> {
        self.batch_order.as_ref().map(|order| order.count)
    }

    /// Ends the open batch, and gives later ones this epoch.
    pub fn set_batch_epoch(&mut self, epoch: u64) {
        self.mark_batch();
        if let Some(order) = &mut self.batch_order {
            (order.epoch, order.count) = (epoch, 0);
        }
    }

    /// Ends the open batch, unless a group is open. Returns the start of the first batch since the
    /// last call that has dependencies.
    #[inline]
    pub fn end_ordered_batch(&mut self) -> Option<LogPosition> {
        if self.open_group.is_none() {
            self.mark_batch();
        }
        self.batch_order.as_mut()?.first_dependent.take()
    }

    /// Publishes the newest batch before `written`. First, `prepare` gets the position of its end.
    #[inline]
    pub fn publish_batches(&mut self, written: LogPosition, prepare: impl FnOnce(LogPosition)) {
        let Some(order) = &mut self.batch_order else { return };
        let batches = std::iter::from_fn(|| order.unpublished.pop_front_if(|it| it.0 <= written));
        if let Some((end, batch)) = batches.last() {
            prepare(end);
            order.written.0[usize::from(order.shard)].store(batch, Ordering::Release);
        }
    }

    /// Declares that all shards have synced their batches of earlier epochs, so that nothing needs
    /// to depend on those. This keeps the epoch of each dependency close to that of its mark.
    pub fn withdraw_earlier_batches(&mut self) {
        if let Some(order) = &self.batch_order {
            let own = &order.written.0[usize::from(order.shard)];
            if batch_id(own.load(Ordering::Relaxed), order.epoch).epoch != order.epoch {
                own.store(0, Ordering::Release);
            }
        }
    }

    /// Opens a batch with the first record that has no checksum yet, if none is open. A sync marker
    /// needs none.
    #[inline]
    pub(super) fn open_batch(&mut self) {
        let cursor = &self.append_cursors[AppendTarget::Appended as usize];
        if let Some(order) = self.batch_order.as_mut().filter(|order| !order.is_open)
            && cursor.checksummed_to < cursor.next
        {
            let first = cursor.checksummed_to;
            let header = self.mapping.bytes_mut(first..first + RECORD_ALIGN as u64);
            if header[record_header::KIND] != RecordKind::Meta as u8 {
                header[record_header::FLAGS] |= record_header::STARTS_BATCH;
                order.is_open = true;
            }
        }
    }

    /// Ends the open batch, if there is one. Within a group, another record of that must follow.
    #[inline]
    pub(super) fn mark_batch(&mut self) {
        self.open_batch();
        if self.batch_order.as_ref().is_some_and(|order| order.is_open) {
            self.append_batch_mark();
        }
    }

    fn append_batch_mark(&mut self) {
        let Some(mut order) = self.batch_order.take() else { return };
        let has_dependencies = order.encode_mark();
        let offset = self.append_in_room(&order.value);
        if self.group_has_records() {
            *self.flags_mut(offset) |= record_header::MORE_IN_GROUP;
        }
        self.checksum_pending(AppendTarget::Appended);
        let start = std::mem::replace(&mut order.start, self.position);
        if has_dependencies {
            order.first_dependent.get_or_insert(start);
        }
        let batch = u64::from(order.shard) << 48 | (order.epoch & 0xffff) << 32;
        order.unpublished.push_back((self.position, batch | u64::from(order.count)));
        order.is_open = false;
        self.add_unstable_batch(start, order.epoch);
        self.batch_order = Some(order);
        self.require_format_version(BATCH_FORMAT_VERSION);
    }

    /// Appends a mark outside of any group, if necessary in the room that is kept for it.
    fn append_in_room(&mut self, value: &[u8]) -> PoolOffset {
        let (group, pieces) = (self.open_group.take(), [value]);
        let parts =
            RecordParts { tag: meta::BATCH, ..RecordParts::new(RecordKind::Meta, &[], &pieces) };
        let cursor = &mut self.append_cursors[AppendTarget::Appended as usize];
        cursor.end = cursor.end.max(cursor.next + record_bytes(0, 0, value.len()) as u64);
        let offset = self.append_internal(&parts);
        self.open_group = group;
        offset
    }

    /// Called for each new extent. An interrupted recovery may have dropped the one before it.
    pub(super) fn forget_listed_dependencies(&mut self) {
        if let Some(order) = &mut self.batch_order {
            order.listed.fill(0);
        }
    }

    /// Called at the end of each commit.
    #[inline]
    pub(super) fn note_batch_commit(&mut self) {
        if let Some(order) = &mut self.batch_order {
            (order.start, order.committed) = (self.position, self.position);
        }
    }

    /// The position beyond which no commit may go until a run that is opened now is complete. The
    /// writes since the last commit wait too, because the mark that covers them may be in the run.
    pub(super) fn commit_limit_for_run(&self) -> LogPosition {
        let Some(order) = &self.batch_order else { return self.position };
        let mut limit = order.committed;
        limit.advance(RECORD_ALIGN as u64);
        limit
    }
}

impl BatchOrder {
    /// Numbers the open batch, and builds its mark. Returns whether that lists a dependency.
    #[inline]
    fn encode_mark(&mut self) -> bool {
        self.count = self.count.saturating_add(1);
        self.value.clear();
        let id = u128::from(self.count) << 64 | u128::from(self.epoch);
        self.value.extend_from_slice(&id.to_le_bytes()[..ID_BYTES]);
        let own = usize::from(self.shard);
        self.listed[own] = self.written.0[own].load(Ordering::Relaxed);
        for (written, listed) in self.written.0.iter().zip(&mut self.listed) {
            let batch = written.load(Ordering::Acquire);
            if std::mem::replace(listed, batch) != batch && batch != 0 {
                self.value.extend_from_slice(&batch.to_le_bytes());
            }
        }
        self.value.len() > ID_BYTES
    }
}

/// The batch that a dependency names, in a mark of this epoch.
fn batch_id(dependency: u64, epoch: u64) -> TransactionId {
    let distance = ((dependency >> 32) as u16).wrapping_sub(epoch as u16).cast_signed();
    TransactionId {
        epoch: epoch.saturating_add_signed(distance.into()),
        coordinator: (dependency >> 48) as u16,
        number: dependency as u32,
    }
}

/// Parses a record as a batch mark, if it is one. Returns its batch, in which the shard is left 0,
/// and its dependencies.
pub(super) fn parse_mark(record: Record<'_>) -> Option<(TransactionId, Box<[TransactionId]>)> {
    let is_mark = record.is_meta() && record.tag() == meta::BATCH;
    let (epoch, rest) = record.value().split_first_chunk().filter(|_| is_mark)?;
    let (number, rest) = rest.split_first_chunk()?;
    // The limit leaves room for later epochs, whatever the record says.
    let epoch = u64::from_le_bytes(*epoch).min(u64::MAX / 2);
    let dependencies = rest.as_chunks().0.iter().map(|it| batch_id(u64::from_le_bytes(*it), epoch));
    let id = TransactionId { epoch, coordinator: 0, number: u32::from_le_bytes(*number) };
    Some((id, dependencies.collect()))
}
