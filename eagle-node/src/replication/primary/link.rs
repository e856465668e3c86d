//! The primary's link to one replica: its state, its offsets, and what is sent next. Nothing here
//! blocks.
//!
//! ```text
//!   waiting ─▶ shards are cut ─▶ snapshotting ─▶ RDB is written ─▶ sending the RDB ─▶ online
//!     │                               └────▶ no usable RDB ─▶ rejected                   ▲
//!     └──────────────────────────── partial resync ──────────────────────────────────────┘
//! ```
//!
//! Shards are *cut* when they fix the point in time of a snapshot. `SyncRequest` holds what the
//! replica sent: its `REPLCONF` options (`handshake`) and its `PSYNC` position, which is `None` for
//! `SYNC`.

use std::{
    fs::File,
    io,
    net::Shutdown,
    os::{fd::OwnedFd, unix::fs::FileExt},
    sync::Arc,
    time::Instant,
};

use eagle_pmem::test_hooks::sizes;
use eagle_shard::rdb::{ListpackForm, RdbTarget};
use socket2::SockRef;

use super::{
    backlog::Backlog,
    compatibility::{CompatibilityCheck, CompatibilityVerdict},
    probe::ReplicaFeatures,
};
use crate::{
    config::{Config, OutputLimit},
    core::replication::SyncRequest,
    os::{tcp_liveness::close_if_retransmitting, threads::spawn_named},
    replication::rewind::PAYLOAD_PREFIX,
    shared::replication::replicas::SyncFormats,
};

/// An RDB snapshot for a full sync.
#[derive(Clone, Debug)]
pub(super) struct SyncRdb {
    file: Arc<SyncRdbFile>,
    len: u64,
    /// The features that a replica needs to load it.
    pub(super) required_features: ReplicaFeatures,
}

impl SyncRdb {
    pub(super) fn new(file: File, len: u64, required_features: ReplicaFeatures) -> Self {
        Self { file: Arc::new(SyncRdbFile { file: Some(file), len }), len, required_features }
    }

    fn file(&self) -> &File {
        self.file.file.as_ref().expect("it is taken only when it is dropped")
    }
}

/// The unnamed file of an RDB. Closing it frees its pages and blocks, which takes long for
/// gigabytes. In a cluster, replies to clients wait for this thread, so another thread closes it.
#[derive(Debug)]
struct SyncRdbFile {
    file: Option<File>,
    len: u64,
}

impl Drop for SyncRdbFile {
    fn drop(&mut self) {
        if let Some(file) =
            self.file.take().filter(|_| self.len > sizes::REPLICA_SEND_QUOTA_BYTES.get() as u64)
        {
            // If no thread can be spawned, the file is closed here.
            let _ = spawn_named("closing", move || drop(file));
        }
    }
}

/// The state of a replica.
#[derive(Debug)]
pub(super) enum ReplicaState {
    /// It needs a snapshot that has not started.
    WaitSnapshotStart,
    /// Its snapshot is being written.
    WaitSnapshotEnd,
    /// Its RDB is being sent, with the number of bytes sent so far.
    SendRdb(SyncRdb, u64),
    /// It receives the stream.
    Online,
    /// It cannot load the data, and is being closed.
    Rejected,
}

/// The error for a replica that may not support expiring hash fields.
pub(super) const FIELD_EXPIRY_ERROR: &str = "There are hashes with fields that expire. Only \
                                               Redis 7.4, Valkey 9 and later versions know them \
                                               (replicas-know-field-expiry)";

/// The connection to a replica.
#[derive(Debug)]
pub(super) struct ReplicaLink {
    socket: OwnedFd,
    pub(super) sync_request: SyncRequest,
    /// The RDB format that it needs for a full sync.
    pub(super) rdb_format: SyncFormats,
    /// The number of the oldest snapshot that it may get.
    pub(super) snapshot_id_min: u64,
    pub(super) state: ReplicaState,
    /// The offset of the next byte to send.
    pub(super) offset: u64,
    /// It has resumed in the part of the backlog that was spilled to disk, and is still there.
    pub(super) reads_spill: bool,
    /// It has got a snapshot, and has not caught up with the stream since.
    pub(super) is_catching_up: bool,
    /// Its reported applied offset, or at first its starting offset.
    pub(super) applied_offset: u64,
    /// The offset at which its full sync or its stream started.
    start_offset: u64,
    /// The last offsets that it acknowledged: applied, and synced to disk.
    pub(super) acked_offsets: [Option<u64>; 2],
    /// When it was last heard.
    pub(super) last_heard: Instant,
    /// When it last acknowledged something.
    pub(super) acked_at: Instant,
    pub(super) last_heard_ms: u64,
    /// When its socket last accepted data.
    pub(super) last_sent: Instant,
    /// Its socket is full.
    pub(super) is_socket_full: bool,
    /// Since when it has been above the soft limit.
    over_soft_limit_since: Option<Instant>,
    /// Bytes to send before anything else.
    preamble: Vec<u8>,
    /// The RDB for a slot migration, whose thread reads the file directly instead of receiving it.
    local_rdb: Option<SyncRdb>,
    /// Checks that it has the modules and databases that the data needs. `None` if it supports all
    /// data.
    pub(super) compatibility: Option<CompatibilityCheck>,
    /// The reason why it is rejected.
    rejection: String,
}

impl ReplicaLink {
    pub(super) fn new(
        socket: OwnedFd,
        sync_request: SyncRequest,
        rdb_format: SyncFormats,
        now: Instant,
    ) -> Self {
        Self {
            socket,
            sync_request,
            rdb_format,
            snapshot_id_min: 0,
            state: ReplicaState::WaitSnapshotStart,
            offset: u64::MAX,
            reads_spill: false,
            is_catching_up: false,
            applied_offset: 0,
            start_offset: 0,
            acked_offsets: [None; 2],
            last_heard: now,
            acked_at: now,
            last_heard_ms: 0,
            last_sent: now,
            is_socket_full: false,
            over_soft_limit_since: None,
            preamble: Vec::new(),
            local_rdb: None,
            compatibility: None,
            rejection: String::new(),
        }
    }

    /// Its address, with its announced listening port.
    pub(super) fn name(&self) -> String {
        format!("{}:{}", self.sync_request.ip, self.sync_request.handshake.port)
    }

    /// Whether it may reconnect for a partial resync.
    pub(super) fn can_resync(&self) -> bool {
        let is_replica = self.is_replica() && !self.sync_request.handshake.wants_snapshot_only;
        self.sync_request.psync_position.is_some() && is_replica
    }

    /// Whether its snapshot has not been written.
    pub(super) fn awaits_snapshot(&self) -> bool {
        matches!(self.state, ReplicaState::WaitSnapshotStart | ReplicaState::WaitSnapshotEnd)
    }

    /// Whether it is in a full sync, which lasts until it has caught up.
    pub(super) fn is_in_full_sync(&self) -> bool {
        self.is_catching_up || !matches!(self.state, ReplicaState::Online)
    }

    /// Whether it is a real replica, not a slot migration.
    pub(super) fn is_replica(&self) -> bool {
        self.sync_request.handshake.slots.is_empty()
    }

    /// Records an acknowledgement. While the replica loads its RDB, it reports its earlier offset.
    pub(super) fn record_ack(&mut self, applied: u64, synced: Option<u64>, now: Instant) {
        if applied >= self.start_offset {
            self.applied_offset = self.applied_offset.max(applied);
            self.acked_offsets = [Some(applied), synced];
            self.acked_at = now;
        }
    }

    /// Whether it has acknowledged this offset as applied or, with `is_synced`, as synced to disk.
    pub(super) fn has_acked(&self, offset: u64, is_synced: bool) -> bool {
        let acked = self.acked_offsets[usize::from(is_synced)];
        matches!(self.state, ReplicaState::Online) && acked.is_some_and(|acked| acked >= offset)
    }

    /// Queues a line to be sent before anything else.
    pub(super) fn queue_line(&mut self, line: &str) {
        self.preamble.extend_from_slice(line.as_bytes());
    }

    /// Records that its snapshot has started, at this stream offset.
    pub(super) fn start_snapshot(&mut self, offset: u64) {
        (self.state, self.offset, self.applied_offset, self.start_offset) =
            (ReplicaState::WaitSnapshotEnd, offset, offset, offset);
    }

    /// Starts sending its RDB. Only now is it certain that there is one for it.
    pub(super) fn start_rdb_transfer(&mut self, id: &str, rdb: SyncRdb, now: Instant) {
        if self.sync_request.psync_position.is_some() {
            self.queue_line(&format!("+FULLRESYNC {id} {}\r\n", self.offset));
            // Not after SYNC, whose client never acknowledges an offset.
            self.is_catching_up = true;
        }
        self.last_sent = now;
        if self.sync_request.handshake.reads_snapshot_file {
            (self.state, self.last_heard, self.local_rdb) = (ReplicaState::Online, now, Some(rdb));
            return;
        }
        self.sync_request.handshake.rewind_request = None;
        let prefix = if self.rdb_format == SyncFormats::REWIND { PAYLOAD_PREFIX } else { "$" };
        self.queue_line(&format!("{prefix}{}\r\n", rdb.len));
        self.state = ReplicaState::SendRdb(rdb, 0);
    }

    /// Takes its RDB file, if that is fetched rather than sent.
    pub(super) fn take_rdb_file(&mut self) -> Option<File> {
        self.local_rdb.take()?.file().try_clone().ok()
    }

    /// Sends an error in place of an RDB that it cannot load, so that it keeps its data.
    pub(super) fn reject(&mut self, reason: &str) {
        // After an error with this code, Redis waits for a second before it retries.
        self.queue_line(&format!("-NOMASTERLINK {}\r\n", reason.replace(['\r', '\n'], " ")));
        (self.state, self.rejection) = (ReplicaState::Rejected, reason.to_owned());
    }

    /// Checks whether it has the features that some data needs.
    pub(super) fn check_features(&mut self, needs: ReplicaFeatures) -> CompatibilityVerdict {
        self.compatibility
            .as_mut()
            .map_or(CompatibilityVerdict::Compatible, |check| check.check_features(needs))
    }

    /// Chooses the snapshot for a Redis 8, by its version. Returns false while that is unknown.
    pub(super) fn choose_redis_format(&mut self) -> bool {
        let check = self.compatibility.as_mut().filter(|_| self.rdb_format == SyncFormats::REDIS);
        let is_newest = check.map_or(Some(false), CompatibilityCheck::has_newest_streams);
        if is_newest == Some(true) {
            self.rdb_format = SyncFormats::REDIS_8_8;
        }
        is_newest.is_some()
    }

    /// Whether this RDB would crash it, or the server for which it downloads the file.
    pub(super) fn needs_old_listpacks(&self, rdb: &SyncRdb, config: &Config) -> bool {
        let probed = self.compatibility.as_ref().and_then(CompatibilityCheck::listpack_form);
        rdb.required_features.listpack_form == Some(ListpackForm::New)
            && self.is_replica()
            && self.sync_request.handshake.eagledb_types().is_none()
            && probed.or(config.rdb_target().map(RdbTarget::listpack_form))
                == Some(ListpackForm::Old)
    }

    /// Continues the stream from an offset.
    pub(super) fn resume_at(&mut self, offset: u64) {
        (self.state, self.offset, self.applied_offset, self.start_offset) =
            (ReplicaState::Online, offset, offset, offset);
    }

    /// Sends a keepalive to a replica that waits for its snapshot. Closes the connection to one
    /// that packets do not reach.
    pub(super) fn send_keepalive(&mut self) {
        close_if_retransmitting(&self.socket);
        if matches!(self.state, ReplicaState::WaitSnapshotStart | ReplicaState::WaitSnapshotEnd)
            && self.preamble.is_empty()
        {
            self.queue_line("\n");
        }
    }

    /// Sends as much pending data as the socket accepts.
    ///
    /// # Errors
    /// The connection has ended.
    pub(super) fn send(
        &mut self,
        backlog: &Backlog,
        buffer: &mut Vec<u8>,
        now: Instant,
    ) -> io::Result<()> {
        let mut left = sizes::REPLICA_SEND_QUOTA_BYTES.get();
        self.is_socket_full = false;
        while left > 0 {
            let sent = match &mut self.state {
                _ if !self.preamble.is_empty() => {
                    let sent = send(&self.socket, &self.preamble)?;
                    self.preamble.drain(..sent);
                    sent
                }
                ReplicaState::WaitSnapshotStart | ReplicaState::WaitSnapshotEnd => return Ok(()),
                ReplicaState::Rejected => return Err(io::Error::other(self.rejection.clone())),
                ReplicaState::SendRdb(rdb, at) if *at == rdb.len => {
                    self.last_heard = now;
                    self.state = ReplicaState::Online;
                    continue;
                }
                ReplicaState::SendRdb(rdb, at) => {
                    let len = (rdb.len - *at).min(sizes::STREAM_CHUNK_BYTES.get() as u64);
                    buffer.resize(len as usize, 0);
                    rdb.file().read_exact_at(buffer, *at)?;
                    let sent = send(&self.socket, buffer)?;
                    *at += sent as u64;
                    sent
                }
                ReplicaState::Online
                    if self.offset < backlog.start()
                        && !self.sync_request.handshake.wants_snapshot_only =>
                {
                    self.send_spilled(backlog, buffer)?
                }
                ReplicaState::Online => {
                    let bytes = backlog.bytes_from(self.offset);
                    if bytes.is_empty() || self.sync_request.handshake.wants_snapshot_only {
                        self.offset = backlog.end();
                        return Ok(());
                    }
                    let sent = match self.sendable_len(backlog, bytes.len())? {
                        0 => return Ok(()),
                        len => send(&self.socket, &bytes[..len])?,
                    };
                    self.offset += sent as u64;
                    sent
                }
            };
            if sent == 0 {
                self.is_socket_full = true;
                return Ok(());
            }
            self.last_sent = now;
            left = left.saturating_sub(sent);
        }
        // More is pending, and the socket would accept it.
        self.is_socket_full = true;
        Ok(())
    }

    /// Sends a part of the stream that is on disk, and returns its length.
    fn send_spilled(&mut self, backlog: &Backlog, buffer: &mut Vec<u8>) -> io::Result<usize> {
        backlog.read_spilled(self.offset, buffer)?;
        let len = self.sendable_len(backlog, buffer.len())?;
        let sent = if len == 0 { 0 } else { send(&self.socket, &buffer[..len])? };
        self.offset += sent as u64;
        self.reads_spill &= self.offset < backlog.start();
        Ok(sent)
    }

    /// How many of the next `len` bytes of the stream may be sent now. Rejects a replica that could
    /// not apply the next command.
    fn sendable_len(&mut self, backlog: &Backlog, len: usize) -> io::Result<usize> {
        let Some(check) = &mut self.compatibility else { return Ok(len) };
        check.sendable_len(backlog, self.offset, len).map_err(|reason| {
            self.state = ReplicaState::Rejected;
            io::Error::other(reason)
        })
    }

    /// Its output buffer, if the stream ends at this offset. What it has missed while it was away
    /// takes no memory, and has its own limit. In a full sync, it is at most `full_sync_bytes`.
    pub(super) fn unsent_bytes(&self, end: u64, full_sync_bytes: u64) -> u64 {
        let bytes = if self.reads_spill { 0 } else { end.saturating_sub(self.offset) };
        if self.is_in_full_sync() { bytes.min(full_sync_bytes) } else { bytes }
    }

    /// Whether this many unsent bytes exceed the output buffer limit.
    pub(super) fn exceeds_limit(&mut self, unsent: u64, limit: OutputLimit, now: Instant) -> bool {
        if limit.hard_bytes > 0 && unsent > limit.hard_bytes {
            return true;
        }
        if limit.soft_bytes == 0 || unsent <= limit.soft_bytes {
            self.over_soft_limit_since = None;
            return false;
        }
        let since = *self.over_soft_limit_since.get_or_insert(now);
        (now - since).as_secs() > u64::from(limit.soft_seconds)
    }

    /// Its state as `INFO` names it.
    pub(super) fn state_name(&self) -> &'static str {
        match self.state {
            ReplicaState::WaitSnapshotStart
            | ReplicaState::WaitSnapshotEnd
            | ReplicaState::Rejected => "wait_bgsave",
            ReplicaState::SendRdb(..) => "send_bulk",
            ReplicaState::Online => "online",
        }
    }
}

impl Drop for ReplicaLink {
    fn drop(&mut self) {
        // The core that reads from the connection sees the shutdown and closes it. It may already
        // have.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Both);
    }
}

/// Sends without blocking. Returns the number of bytes sent.
fn send(socket: &OwnedFd, bytes: &[u8]) -> io::Result<usize> {
    match SockRef::from(socket).send_with_flags(bytes, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) =>
        {
            Ok(0)
        }
        sent => sent,
    }
}
