//! Applies the primary's replication stream through a single [pipeline](CommandPipeline).
//!
//! ```text
//!   bytes ─▶ requests ─┬─ a command ───────────────────────────┬─▶ pipeline ─▶ cores
//!                      ├─ MULTI ... ─▶ kept until its EXEC ────┤
//!                      └─ PING, REPLCONF GETACK                └─▶ relay: own replicas
//! ```
//!
//! A transaction is sent to the cores only when it is complete, so the data never reflects a
//! partial one and always has a single offset in the stream. A transaction that the primary has
//! split for older replicas ([`SPLIT_MULTI_BEGIN`]) is reassembled.
//!
//! The pipeline is an in-process client connection to core 0, which routes the commands as for any
//! client. `relay` sends a `BacklogMessage` to the thread that keeps this node's backlog and serves
//! its replicas.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use eagle_resp::{encode, number};

use super::{
    fsync_ack::FsyncTracker,
    relay::{BacklogMessage, RelayFn, ReplPosition, StreamChunk},
};
use crate::client::{
    LoopbackListeners,
    pipeline::{CommandPipeline, PipelineError},
    request_parser::{InvalidRequest, RequestParser, SPLIT_MULTI_BEGIN, split_args},
};

/// The lag in bytes above which several transactions are applied as one. Locking each one's keys on
/// all cores takes longer than a busy primary takes to produce them.
const BATCHING_LAG_BYTES: u64 = 64 << 10;
/// Bytes of commands between two entries of `pending_offsets`.
const OFFSET_INTERVAL_BYTES: u64 = 8 << 10;

/// A partially received transaction.
#[derive(Debug, Default)]
struct PartialTransaction {
    bytes: Vec<u8>,
    /// The ranges of its commands, without `MULTI` and `EXEC`.
    commands: Vec<Range<usize>>,
    /// It comes in several parts, and ends with the next `PING` or `REPLCONF` outside of them.
    is_split: bool,
    /// An `EXEC` is outstanding.
    is_in_multi: bool,
}

/// The primary's stream, and how much of it has been applied.
pub(super) struct PrimaryStream {
    /// The position after the complete commands and transactions received. Only PINGs and Pub/Sub
    /// messages lie between its `last_write` and its `end`.
    position: ReplPosition,
    /// Applies the commands, and remembers the selected database.
    pipeline: CommandPipeline,
    /// Request numbers in the pipeline, each with the stream offset after that request.
    pending_offsets: VecDeque<(u64, u64)>,
    /// The applied offset.
    applied_offset: u64,
    transaction: Option<PartialTransaction>,
    /// The pipeline was sent a `MULTI` and not yet its `EXEC`. Never true between calls.
    is_batch_open: bool,
    /// Tracks the synced offset, if the node has persistence.
    pub(super) fsync_tracker: Option<FsyncTracker>,
    /// The primary waits until commands have been applied. Transactions are not batched.
    pub(super) is_synchronous: bool,
    relay: RelayFn,
    /// The bytes to be relayed, and their starting offset.
    to_relay: Vec<u8>,
    relay_offset: u64,
}

impl PrimaryStream {
    /// Opens the stream at the local data's position. With persistence, everything before `synced`
    /// is synced to disk. With `skips_unknown`, commands that this node lacks are skipped.
    pub(super) fn open(
        position: ReplPosition,
        listeners: &LoopbackListeners,
        (skips_unknown, synced): (bool, Option<u64>),
        relay: RelayFn,
    ) -> Result<Self, PipelineError> {
        let mut pipeline = CommandPipeline::open(listeners, 0, skips_unknown)?;
        if position.db > 0 {
            pipeline.replay(&encode(&[b"SELECT", position.db.to_string().as_bytes()]))?;
        }
        let at = position.end;
        Ok(Self {
            position,
            pipeline,
            pending_offsets: VecDeque::new(),
            applied_offset: at,
            transaction: None,
            is_batch_open: false,
            fsync_tracker: synced
                .map(|synced| FsyncTracker::open(listeners, synced))
                .transpose()?,
            is_synchronous: false,
            relay,
            to_relay: Vec::new(),
            relay_offset: at,
        })
    }

    /// The received offset.
    pub(super) fn received_offset(&self) -> u64 {
        let partial = self.transaction.as_ref().map_or(0, |transaction| transaction.bytes.len());
        self.position.end + partial as u64
    }

    /// The replication ID.
    pub(super) fn replication_id(&self) -> Arc<str> {
        self.position.id.clone()
    }

    /// The offset at which the stream should continue. If the primary's history branched from this
    /// one before the end, with no writes since, that is the branch point.
    pub(super) fn resume_offset(&self, branch_offset: Option<u64>) -> u64 {
        branch_offset.map_or(self.position.end, |branch_offset| {
            branch_offset.clamp(self.position.last_write, self.position.end)
        })
    }

    /// Continues at this offset, with the primary's new replication ID if it has one.
    pub(super) fn resume_at(&mut self, at: u64, id: Option<&str>) {
        if let Some(id) = id {
            self.position.id = id.into();
        }
        (self.position.end, self.transaction) = (at, None);
        self.pending_offsets.iter_mut().for_each(|(_, offset)| *offset = at.min(*offset));
        self.applied_offset = self.applied_offset.min(at);
        if let Some(fsync_tracker) = &mut self.fsync_tracker {
            fsync_tracker.rewind(at);
        }
        self.relay_offset = at;
        self.relay_received();
    }

    /// The offset up to which everything has been applied.
    pub(super) fn applied_offset(&mut self) -> u64 {
        let completed = self.pipeline.poll_completed().unwrap_or(0);
        while let Some((_, offset)) =
            self.pending_offsets.front().filter(|(number, _)| *number <= completed)
        {
            self.applied_offset = *offset;
            self.pending_offsets.pop_front();
        }
        self.applied_offset
    }

    /// Waits until everything has been applied.
    pub(super) fn wait_until_applied(&mut self) -> Result<(), PipelineError> {
        self.pipeline.wait_for_replies()
    }

    /// Sends the commands in these bytes to the cores. Returns true if the primary requested an
    /// acknowledgement, in which case all of them have been applied.
    pub(super) fn apply_bytes(
        &mut self,
        bytes: &[u8],
        requests: &mut RequestParser,
    ) -> Result<bool, ApplyError> {
        let (mut is_ack_requested, mut applied) = (false, self.applied_offset());
        requests.extend(bytes);
        let protocol_error = loop {
            let request = match requests.next() {
                Ok(Some(request)) => request,
                end => break end.err(),
            };
            is_ack_requested |=
                self.apply_request(request, applied).map_err(ApplyError::Rejected)?;
            if self.transaction.is_none()
                && self
                    .pending_offsets
                    .back()
                    .is_none_or(|(_, offset)| self.position.end > offset + OFFSET_INTERVAL_BYTES)
            {
                self.end_batch().map_err(ApplyError::Rejected)?;
                self.pending_offsets.push_back((self.pipeline.sent(), self.position.end));
                applied = self.applied_offset();
            }
        };
        self.end_batch().map_err(ApplyError::Rejected)?;
        self.relay_received();
        let sent = if is_ack_requested || self.is_synchronous {
            self.pipeline.wait_for_replies()
        } else {
            self.pipeline.flush()
        };
        sent.map_err(ApplyError::Rejected)?;
        self.pending_offsets.push_back((self.pipeline.sent(), self.position.end));
        self.pipeline.poll_completed().map_err(ApplyError::Rejected)?;
        protocol_error.map_or(Ok(is_ack_requested), |reason| Err(ApplyError::Protocol(reason)))
    }

    /// Returns true if the primary requested an acknowledgement.
    fn apply_request(&mut self, request: &[u8], applied: u64) -> Result<bool, PipelineError> {
        let argv = split_args(request);
        let name = argv.first().copied().unwrap_or_default();
        let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
        let is_publish = is(b"PUBLISH") || is(b"SPUBLISH");
        let is_control = argv.is_empty() || is(b"PING") || is(b"REPLCONF");
        if self.transaction.is_none() && (is(b"MULTI") || request == SPLIT_MULTI_BEGIN) {
            let (bytes, is_split) = (request.to_vec(), is_control);
            let (commands, is_in_multi) = (Vec::new(), !is_split);
            self.transaction = Some(PartialTransaction { bytes, commands, is_split, is_in_multi });
            return Ok(false);
        }
        if let Some(transaction) = &mut self.transaction {
            let start = transaction.bytes.len();
            transaction.bytes.extend_from_slice(request);
            if is(b"MULTI") || is(b"EXEC") {
                transaction.is_in_multi = is(b"MULTI");
            } else if !is_control {
                transaction.commands.push(start..transaction.bytes.len());
            }
            let may_end = !transaction.is_split || is_control && !argv.is_empty();
            if may_end && !transaction.is_in_multi {
                self.apply_transaction(applied)?;
            }
            return Ok(is(b"REPLCONF"));
        }
        self.to_relay.extend_from_slice(request);
        self.position.end += request.len() as u64;
        if !is_control {
            let selects = self.track_select(request);
            if !selects && !is_publish {
                self.position.last_write = self.position.end;
            }
            self.pipeline.replay(request)?;
        }
        Ok(is(b"REPLCONF"))
    }

    /// Applies a transaction that is now complete.
    fn apply_transaction(&mut self, applied: u64) -> Result<(), PipelineError> {
        let Some(PartialTransaction { bytes, commands, .. }) = self.transaction.take() else {
            return Ok(());
        };
        if !std::mem::replace(&mut self.is_batch_open, true) {
            self.pipeline.replay(&encode(&[b"MULTI"]))?;
        }
        for command in commands {
            self.track_select(&bytes[command.clone()]);
            self.pipeline.replay(&bytes[command])?;
        }
        if self.is_synchronous || self.position.end <= applied + BATCHING_LAG_BYTES {
            self.end_batch()?;
        }
        self.position.end += bytes.len() as u64;
        self.position.last_write = self.position.end;
        self.to_relay.extend_from_slice(&bytes);
        Ok(())
    }

    /// Executes the transactions sent since the last `MULTI`.
    fn end_batch(&mut self) -> Result<(), PipelineError> {
        match std::mem::take(&mut self.is_batch_open) {
            true => self.pipeline.replay(&encode(&[b"EXEC"])),
            false => Ok(()),
        }
    }

    /// Tracks `SELECT`. Returns true if the request is one.
    fn track_select(&mut self, request: &[u8]) -> bool {
        const LONGEST: usize = 64;
        if request.len() < LONGEST
            && let [name, db] = split_args(request)[..]
            && name.eq_ignore_ascii_case(b"SELECT")
        {
            self.position.db = number::parse_u64(db).unwrap_or(0);
            return true;
        }
        false
    }

    /// Relays the received commands.
    fn relay_received(&mut self) {
        let bytes = std::mem::take(&mut self.to_relay);
        let chunk =
            StreamChunk { start_offset: self.relay_offset, bytes, position: self.position.clone() };
        self.relay_offset = self.position.end;
        (self.relay)(BacklogMessage::Chunk(chunk));
    }
}

/// Why the stream cannot be applied.
#[derive(Debug)]
pub(super) enum ApplyError {
    /// It contains something other than commands.
    Protocol(InvalidRequest),
    /// A command failed here.
    Rejected(PipelineError),
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn the_data_always_has_a_single_offset() {
        // A transaction counts once it is complete. PINGs and Pub/Sub messages change nothing, so
        // another server may continue from any offset among them.
        let (listeners, cores) = LoopbackListeners::new(1, Box::new(|| ()));
        let (sender, receiver) = mpsc::channel();
        let relay: RelayFn = Arc::new(move |relayed| sender.send(relayed).expect("it is read"));
        let position = ReplPosition { id: "one".into(), last_write: 100, end: 100, db: 0 };
        let mut stream =
            PrimaryStream::open(position, &listeners, (false, None), relay).expect("a pipeline");
        let _core = cores[0].recv().expect("a connection arrives");
        let mut requests = RequestParser::default();
        let mut apply = |stream: &mut PrimaryStream, lines: &[&str]| {
            let argv =
                |line: &&str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let bytes: Vec<u8> = lines.iter().flat_map(argv).collect();
            assert!(!stream.apply_bytes(&bytes, &mut requests).expect("commands"));
            let Ok(BacklogMessage::Chunk(chunk)) = receiver.recv() else { panic!("it is relayed") };
            assert_eq!(chunk.start_offset + chunk.bytes.len() as u64, chunk.position.end);
            (chunk.position.last_write - 100, chunk.position.end - 100, chunk.position.db)
        };
        let first = apply(&mut stream, &["SELECT 3", "SET a 1"]);
        assert_eq!(first, (50, 50, 3));
        let second = apply(&mut stream, &["PING", "PUBLISH a b", "MULTI", "SET b 1", "SELECT 4"]);
        assert_eq!((second.0, second.2), (50, 3));
        assert_eq!(stream.pipeline.sent(), 3, "two commands, and the message");
        assert!(stream.received_offset() > 100 + second.1);
        let offsets = [None, Some(0), Some(160), Some(900)].map(|at| stream.resume_offset(at));
        assert_eq!(offsets, [100 + second.1, 150, 160, 100 + second.1]);
        let third = apply(&mut stream, &["EXEC"]);
        assert!(third.0 == third.1 && third.0 > second.1 && third.2 == 4, "{third:?}");
        assert_eq!(stream.pipeline.sent(), 7);
        stream.resume_at(150, Some("two"));
        assert_eq!((&*stream.replication_id(), stream.received_offset()), ("two", 150));
    }
}
