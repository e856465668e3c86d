//! [`SlotStream`] captures a snapshot of some slots on this node, and all later writes to them. The
//! replication thread sees it as a replica.
//!
//! ```text
//!   cores ─▶ snapshot of these slots ─────────────────────────▶ file ─▶ target
//!   cores ─▶ the whole stream ─▶ thread: commands of these slots ─▶ file ─▶ target
//! ```
//!
//! That thread keeps the backlog and serves replicas, and `relay` sends it a message.
//! `LoopbackListeners` opens in-process client connections to this node's own cores. A
//! `ShardedLoader` holds the pipelined connections to the target.

use std::{
    fs::File,
    io::{Read, Write},
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;
use eagle_resp::encode;
use eagle_shard::rdb::snapshot::STRING_PIECE_BYTES;

use super::{error::MigrationError, slot_filter::SlotFilter, source_machine::ForwardingProgress};
use crate::{
    client::{
        LoopbackListeners,
        connection::{ServerConnection, is_timeout},
        pipeline::{CommandPipeline, PipelineError},
        request_parser::{RequestParser, split_args},
        sharded_loader::ShardedLoader,
    },
    os::{temp_file, threads::spawn_named},
    replication::replica::relay::{BacklogMessage, RelayFn, query_relay},
    topology::SlotSet,
};

/// How long the snapshot may take to start.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a keepalive is sent to the replication thread.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How far the stream has been read.
#[derive(Debug)]
struct StreamProgress {
    /// The stream offset after the last complete command.
    offset: u64,
    /// Bytes of commands for these slots so far.
    bytes: u64,
    /// The reason why the stream has ended.
    end_reason: Option<Arc<MigrationError>>,
}

type SharedProgress = Arc<Mutex<StreamProgress>>;

/// A stream of the writes to some slots. See the [module](self).
pub(super) struct SlotStream {
    shared_progress: SharedProgress,
    stop_flag: Arc<AtomicBool>,
    /// The commands for these slots.
    file: File,
    sent: u64,
    requests: RequestParser,
    buffer: Vec<u8>,
}

impl Drop for SlotStream {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Release);
    }
}

impl SlotStream {
    /// Writes a snapshot of these slots to a file, and starts recording writes to them in an
    /// unnamed file in `dir`.
    pub(super) fn open(
        listeners: &LoopbackListeners,
        relay: &RelayFn,
        dir: &Path,
        slots: &SlotSet,
    ) -> Result<(File, Self), MigrationError> {
        let local_error = MigrationError::Loopback;
        let stop_flag = Arc::new(AtomicBool::new(false));
        let mut connection = ServerConnection::loopback(listeners.connect(0).map_err(local_error)?);
        connection.set_stop_flag(stop_flag.clone()).map_err(local_error)?;
        connection.timeout = SNAPSHOT_TIMEOUT;
        let (snapshot_file, offset) = request_snapshot(&mut connection, relay, slots)?;
        let file = temp_file::create_in(dir).map_err(local_error)?;
        let progress = StreamProgress { offset, bytes: 0, end_reason: None };
        let shared_progress = Arc::new(Mutex::new(progress));
        let slot_stream = Self {
            shared_progress: shared_progress.clone(),
            stop_flag,
            file: file.try_clone().map_err(local_error)?,
            sent: 0,
            requests: RequestParser::default(),
            buffer: vec![0; sizes::STREAM_CHUNK_BYTES.get()],
        };
        let (stop_flag, filter) = (slot_stream.stop_flag.clone(), SlotFilter::new(slots, offset));
        let work = move || {
            // This only succeeds once the stream has been dropped.
            let result = record_writes(&connection, file, filter, &shared_progress, &stop_flag);
            shared_progress.lock().unwrap_or_else(PoisonError::into_inner).end_reason =
                result.err().map(Arc::new);
        };
        spawn_named("slot-stream", work).map_err(local_error)?;
        Ok((snapshot_file, slot_stream))
    }

    /// Forwards some of the recorded commands.
    pub(super) fn forward_to(
        &mut self,
        loader: &mut ShardedLoader,
    ) -> Result<ForwardingProgress, MigrationError> {
        let (recorded_offset, bytes) = {
            let progress = self.shared_progress.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(reason) = &progress.end_reason {
                return Err(MigrationError::Recorder(reason.clone()));
            }
            (progress.offset, progress.bytes)
        };
        let len = usize::try_from(bytes - self.sent).unwrap_or(usize::MAX);
        let len = len.min(sizes::STREAM_CHUNK_BYTES.get());
        if len > 0 {
            let chunk = &mut self.buffer[..len];
            self.file.read_exact_at(chunk, self.sent)?;
            self.sent += len as u64;
            self.requests.extend(chunk);
            while let Some(request) = self.requests.next()? {
                send_chunked(loader.ordered_pipeline(), request)?;
            }
        }
        let (unsent_bytes, in_flight) = (bytes - self.sent, loader.in_flight()?);
        Ok(ForwardingProgress { recorded_offset, unsent_bytes, in_flight })
    }
}

/// Sends a command. A long string is sent in chunks, so that it does not occupy the target for
/// long.
fn send_chunked(pipeline: &mut CommandPipeline, request: &[u8]) -> Result<(), PipelineError> {
    let argv = if request.len() > STRING_PIECE_BYTES { split_args(request) } else { Vec::new() };
    let (key, value, expiry) = match argv.as_slice() {
        // An empty value has no chunks.
        [b"SET", key, value] if !value.is_empty() => (key, value, None),
        [b"SET", key, value, b"PXAT", time] if !value.is_empty() => (key, value, Some(time)),
        _ => return pipeline.send(request),
    };
    let mut name = &b"SET"[..];
    for chunk in value.chunks(STRING_PIECE_BYTES) {
        pipeline.send(&encode(&[std::mem::replace(&mut name, b"APPEND"), key, chunk]))?;
    }
    expiry.map_or(Ok(()), |time| pipeline.send(&encode(&[b"PEXPIREAT", key, time])))
}

/// Requests a snapshot of these slots. Returns its file and the stream offset that follows it.
fn request_snapshot(
    connection: &mut ServerConnection,
    relay: &RelayFn,
    slots: &SlotSet,
) -> Result<(File, u64), MigrationError> {
    let unexpected = |reply: &str| MigrationError::SnapshotRejected { reply: reply.to_owned() };
    let reply = connection.call_for_line(&[b"CLIENT", b"ID"])?;
    let client = reply.strip_prefix(':').and_then(|client| client.parse().ok());
    let client = client.ok_or_else(|| unexpected(&reply))?;
    // `eagle-slots` limits the snapshot to these slots. Version 9 gets expiring hash fields.
    for pair in [["capa", "psync2"], ["version", "9.0.0"], ["eagle-slots", &slots.to_string()]] {
        let reply =
            connection.call_for_line(&[b"REPLCONF", pair[0].as_bytes(), pair[1].as_bytes()])?;
        if reply != "+OK" {
            return Err(unexpected(&reply));
        }
    }
    let reply = connection.call_for_line(&[b"PSYNC", b"?", b"-1"])?;
    let offset = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| rest.split(' ').nth(1));
    let offset = offset.and_then(|offset| offset.parse().ok()).ok_or_else(|| unexpected(&reply))?;
    let file =
        query_relay(relay, |reply_to| BacklogMessage::SnapshotFile(client, reply_to)).flatten();
    Ok((file.ok_or(MigrationError::SnapshotGone)?, offset))
}

/// Records the commands for these slots until the stream is dropped.
fn record_writes(
    connection: &ServerConnection,
    mut file: File,
    mut filter: SlotFilter,
    shared_progress: &SharedProgress,
    stop_flag: &AtomicBool,
) -> Result<(), MigrationError> {
    let (mut chunk, mut matching) = (vec![0; sizes::STREAM_CHUNK_BYTES.get()], Vec::new());
    let mut last_keepalive = Instant::now();
    while !stop_flag.load(Ordering::Acquire) {
        if last_keepalive.elapsed() >= KEEPALIVE_INTERVAL {
            last_keepalive = Instant::now();
            (&connection.stream).write_all(b"\n")?;
        }
        let len = match (&connection.stream).read(&mut chunk) {
            Ok(0) => return Err(MigrationError::StreamClosed),
            Ok(len) => len,
            Err(error) if is_timeout(&error) => continue,
            Err(error) => return Err(error.into()),
        };
        let filtered = filter.receive(&chunk[..len], |request| matching.extend_from_slice(request));
        filtered.map_err(MigrationError::StreamRejected)?;
        file.write_all(&matching)?;
        let mut progress = shared_progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.offset = filter.offset();
        progress.bytes += matching.len() as u64;
        matching.clear();
    }
    Ok(())
}
