//! A replication link between two simulated nodes: the replica loads a full sync, then applies the
//! stream.
//!
//! ```text
//!  primary ─┬─ #cut, effects ─▶ merge ─▶ stream ─┐
//!           └─ snapshot ─▶ full sync ────────────┴─▶ a pipeline on the replica ─▶ replies: its offset
//! ```
//!
//! It replaces the threads of [`eagle_node::replication::primary`] and those on the replica's side.
//! This link never fails.

use std::{collections::VecDeque, sync::Arc};

use eagle_node::{
    engine::replication::StreamEvent,
    origin::{ConnId, PeerAddr},
    replication::primary::{backlog::Backlog, merge::StreamMerger},
    shared::replication::{
        acks::AckCounter,
        replicas::{ReplicaStatus, StreamStatus},
    },
};
use eagle_resp::RespValue;
use eagle_shard::rdb::snapshot::{self, RdbItem, RdbParser};

use super::{SimNode, process::SnapshotFile};
use crate::raw_client::encode;

/// The link from a primary to one replica.
#[derive(Default)]
pub struct SimReplication {
    merge: StreamMerger,
    stream: Backlog,
    /// The ID of the snapshot for the full sync, once a shard has been cut for it, and the stream
    /// offset at that point.
    full_sync: Option<(u64, u64)>,
    pipeline: Option<(usize, ConnId)>,
    /// The stream bytes sent to the pipeline, and the last request if it is incomplete.
    sent: u64,
    partial: Vec<u8>,
    /// The requests sent to the pipeline, and those with a reply.
    requests: u64,
    replied: u64,
    /// Request counts, each with the stream offset after that request.
    offsets: VecDeque<(u64, u64)>,
    /// The applied stream offset.
    applied: u64,
    ack_waiters: Vec<(Arc<AckCounter>, u64)>,
}

impl std::fmt::Debug for SimReplication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link")
            .field("bytes_of_units_without_end", &self.merge.buffered_bytes())
            .field("copy", &self.full_sync)
            .field("requests", &self.requests)
            .field("answered", &self.replied)
            .finish_non_exhaustive()
    }
}

impl SimReplication {
    /// Starts replication by requesting a full sync from the primary.
    #[must_use]
    pub fn new(primary: &SimNode) -> Self {
        primary.cores[0].shared().replicas.request_full_sync();
        Self::default()
    }

    /// Whether the replica has loaded the full sync and applied everything that the primary
    /// propagated.
    #[must_use]
    pub fn is_caught_up(&self, primary: &SimNode) -> bool {
        self.pipeline.is_some()
            && self.merge.buffered_bytes() == 0
            && primary.propagated.is_empty()
            && self.replied == self.requests
            && self.sent == self.stream.end()
    }

    /// Whether the full sync is loaded or loading.
    #[must_use]
    pub fn has_full_sync(&self) -> bool {
        self.pipeline.is_some()
    }

    /// Forwards the primary's stream to the replica.
    ///
    /// # Errors
    /// If the replica cannot apply it.
    pub fn forward(&mut self, primary: &mut SimNode, replica: &mut SimNode) -> Result<(), String> {
        self.merge_stream(primary);
        let Some((number, offset)) = self.full_sync else { return Ok(()) };
        match self.pipeline {
            Some(conn) => {
                self.send(replica, conn);
                self.read_replies(replica, conn)?;
            }
            None => {
                let file = primary.process.files.iter().find(|file| file.number == number);
                let Some(file) = file else { return Ok(()) };
                self.pipeline = Some(self.load(replica, file)?);
                self.sent = offset;
            }
        }
        self.acknowledge(primary);
        Ok(())
    }

    /// Merges the output of the primary's cores into the stream.
    fn merge_stream(&mut self, primary: &mut SimNode) {
        let replicas = &primary.cores[0].shared().replicas;
        for stream in primary.propagated.drain(..) {
            let mut start = 0;
            for (event, end) in &stream.events {
                let bytes = &stream.bytes[start..*end];
                start = *end;
                match event {
                    StreamEvent::Commands { db, count, transaction }
                        if self.full_sync.is_some() =>
                    {
                        self.merge.add_commands(
                            (*db, *count),
                            *transaction,
                            bytes,
                            &mut self.stream,
                        );
                    }
                    StreamEvent::TransactionEnd(transaction) if self.full_sync.is_some() => {
                        self.merge.end_transaction(*transaction, &mut self.stream);
                    }
                    StreamEvent::TransactionAborted(owner) => self.merge.abort_transaction(*owner),
                    StreamEvent::SnapshotCut(number) if self.full_sync.is_none() => {
                        self.full_sync = Some((*number, self.stream.end()));
                    }
                    _ => {}
                }
            }
            let end = self.stream.end();
            replicas.set_offset(end, end, self.merge.buffered_bytes());
            replicas.unqueue(stream.bytes.len() as u64, stream.ends_transaction());
        }
        let offset = self.stream.end();
        self.ack_waiters.extend(primary.process.acks.drain(..).map(|acks| (acks, offset)));
    }

    /// Replaces the replica's data with a full sync.
    fn load(
        &mut self,
        replica: &mut SimNode,
        file: &SnapshotFile,
    ) -> Result<(usize, ConnId), String> {
        let conn = replica.connect_as(0, PeerAddr::INTERNAL);
        let mut emit = |args: &[&[u8]]| {
            replica.send(conn, &encode(args));
            self.requests += 1;
        };
        emit(&[b"FLUSHALL"]);
        emit(&[b"FUNCTION", b"FLUSH"]);
        for_each_key(&file.bytes, &mut emit)?;
        // The stream selects its database itself.
        emit(&[b"SELECT", b"0"]);
        Ok(conn)
    }

    fn send(&mut self, replica: &mut SimNode, conn: (usize, ConnId)) {
        while let bytes @ [_, ..] = self.stream.bytes_from(self.sent) {
            replica.send(conn, bytes);
            self.sent += bytes.len() as u64;
            self.partial.extend_from_slice(bytes);
            let mut complete = 0;
            while let Ok(Some(len @ 1..)) = eagle_resp::value::frame_len(&self.partial[complete..])
            {
                complete += len;
                self.requests += 1;
            }
            self.partial.drain(..complete);
            self.offsets.push_back((self.requests, self.sent - self.partial.len() as u64));
        }
    }

    fn read_replies(&mut self, replica: &mut SimNode, conn: (usize, ConnId)) -> Result<(), String> {
        let mut bytes = &replica.connection(conn).received[..];
        if bytes.is_empty() {
            return Ok(());
        }
        let mut rest = Vec::new();
        while !bytes.is_empty() {
            let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") else {
                rest.extend_from_slice(bytes);
                break;
            };
            if has_error(&reply) {
                return Err(format!("a replica failed to apply the stream: {reply:?}"));
            }
            bytes = &bytes[len..];
            self.replied += 1;
        }
        replica.set_received(conn, rest);
        while let Some((last, offset)) = self.offsets.front()
            && *last <= self.replied
        {
            self.applied = *offset;
            self.offsets.pop_front();
        }
        Ok(())
    }

    /// Reports the replica's offset to the primary.
    fn acknowledge(&mut self, primary: &SimNode) {
        let (replicas, end) = (&primary.cores[0].shared().replicas, self.stream.end());
        replicas.set_good_count(1);
        replicas.set_acking_replicas(1, usize::from(self.applied == end));
        let mut have_enough = false;
        let applied = self.applied;
        self.ack_waiters.retain(|(acks, offset)| {
            acks.set_count(usize::from(applied >= *offset && !acks.requires_sync()));
            have_enough |= acks.is_satisfied();
            !acks.is_satisfied() && Arc::strong_count(acks) > 1
        });
        if have_enough {
            let replica = ReplicaStatus {
                client: 0,
                node: None,
                ip: "10.0.0.2".to_owned(),
                port: 6379,
                state: "online",
                offset: applied,
                acked_offset: Some(applied),
                synced_offset: None,
                unsent_bytes: 0,
                last_ack_ms: primary.now().unix.0,
                feature_version_max: None,
            };
            replicas.publish(
                StreamStatus {
                    offset: end,
                    backlog_bytes: end,
                    is_on: true,
                    carries_own_changes: true,
                },
                vec![replica],
            );
            replicas.signal_satisfied_waits();
        }
    }
}

/// Calls `emit` with the requests that load a snapshot.
///
/// # Errors
/// If the snapshot is corrupt.
pub fn for_each_key(bytes: &[u8], mut emit: impl FnMut(&[&[u8]])) -> Result<(), String> {
    let to_message = |error: snapshot::RdbError| format!("a snapshot is damaged: {error}");
    let mut snapshot = RdbParser::new(bytes).map_err(to_message)?;
    loop {
        match snapshot.next().map_err(to_message)? {
            RdbItem::End { .. } => return Ok(()),
            RdbItem::Database(number) => emit(&[b"SELECT", number.to_string().as_bytes()]),
            RdbItem::Library(code) => emit(&[b"FUNCTION", b"LOAD", b"REPLACE", &code]),
            RdbItem::Key(key) => {
                let expiry = key.expiry.map_or(0, |time| time.0.max(1)).to_string();
                match &key.value {
                    snapshot::KeyContent::Payload(payload) => {
                        emit(&[b"RESTORE", &key.name, expiry.as_bytes(), payload, b"ABSTTL"]);
                    }
                    snapshot::KeyContent::Large => {
                        let mut relay = |args: &[&[u8]]| {
                            emit(args);
                            Ok::<_, snapshot::RdbError>(())
                        };
                        snapshot.emit_commands(&mut relay).map_err(to_message)?;
                        if key.expiry.is_some() {
                            emit(&[b"PEXPIREAT", &key.name, expiry.as_bytes()]);
                        }
                    }
                    snapshot::KeyContent::Unsupported(event) => {
                        return Err(format!("it has a {event}"));
                    }
                    snapshot::KeyContent::Empty => {
                        return Err("it has an empty collection".to_owned());
                    }
                }
            }
            RdbItem::Aux { .. } | RdbItem::Search(_) | RdbItem::Module(_) => {}
        }
    }
}

/// Whether a reply is or contains an error.
#[must_use]
pub fn has_error(value: &RespValue) -> bool {
    match value {
        RespValue::Error(_) => true,
        RespValue::Array(values) => values.iter().any(has_error),
        _ => false,
    }
}
