//! The primary's link to one replica: its state, its offsets, and what is sent next. Nothing here
//! blocks.
//!
//! ```text
//!   waiting ─▶ shards are cut ─▶ snapshotting ─▶ RDB is written ─▶ sending the RDB ─▶ online
//!     │                               └────▶ no usable RDB ─▶ rejected                   ▲
//!     └──────────────────────────── partial resync ──────────────────────────────────────┘
//! ```

use std::{
    fs::File,
    io,
    net::Shutdown,
    os::{fd::OwnedFd, unix::fs::FileExt},
    sync::Arc,
    thread,
    time::Instant,
};

use socket2::SockRef;

use super::{
    backlog::Backlog,
    compatibility::{CompatibilityCheck, Verdict},
    probe::ReplicaFeatures,
};
use crate::{
    config::OutputLimit, core::replication::session::Joining, shared::replication::replicas::Copies,
};

/// Bytes read from an RDB file at once.
const PIECE: usize = 256 << 10;
/// Bytes sent to one replica before the others are served.
const TURN: usize = 4 << 20;

/// An RDB snapshot for a full sync.
#[derive(Clone, Debug)]
pub(super) struct Copy {
    file: Arc<CopyFile>,
    len: u64,
    /// The features that a replica needs to load it.
    pub(super) needs: ReplicaFeatures,
}

impl Copy {
    pub(super) fn new(file: File, len: u64, needs: ReplicaFeatures) -> Self {
        Self { file: Arc::new(CopyFile { file: Some(file), len }), len, needs }
    }

    fn file(&self) -> &File {
        self.file.file.as_ref().expect("it is taken only when it is dropped")
    }
}

/// The unnamed file of an RDB. Closing it frees its pages and blocks, which takes long for
/// gigabytes. A group's replies wait for this thread, so another thread closes it.
#[derive(Debug)]
struct CopyFile {
    file: Option<File>,
    len: u64,
}

impl Drop for CopyFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take().filter(|_| self.len > TURN as u64) {
            // If no thread can be spawned, the file is closed here.
            let _ = thread::Builder::new().name("closing".to_owned()).spawn(move || drop(file));
        }
    }
}

/// The state of a replica.
#[derive(Debug)]
pub(super) enum Phase {
    /// It needs a snapshot that has not started.
    Waits,
    /// Its snapshot is being written.
    Cut,
    /// Its RDB is being sent, with the number of bytes sent so far.
    Copies(Copy, u64),
    /// It receives the stream.
    Streams,
    /// It cannot load the data, and is being closed.
    Refused,
}

/// The error for a replica that may not support expiring hash fields.
pub(super) const FIELD_EXPIRY_REFUSAL: &str = "There are hashes with fields that expire. Only \
                                               Redis 7.4, Valkey 9 and later versions know them \
                                               (replicas-know-field-expiry)";

/// The connection to a replica.
#[derive(Debug)]
pub(super) struct ReplicaLink {
    socket: OwnedFd,
    pub(super) joining: Joining,
    /// The RDB format that it needs for a full sync.
    pub(super) wants: Copies,
    pub(super) phase: Phase,
    /// The offset of the next byte to send.
    pub(super) place: u64,
    /// Its reported applied offset, or at first its starting offset.
    pub(super) done: u64,
    /// The offset at which its full sync or its stream started.
    begun: u64,
    /// The last offsets that it acknowledged: applied, and synced to disk.
    pub(super) acked: [Option<u64>; 2],
    /// When it was last heard.
    pub(super) heard: Instant,
    /// When it last acknowledged something.
    pub(super) acked_at: Instant,
    pub(super) heard_ms: u64,
    /// When its socket last accepted data.
    pub(super) moved: Instant,
    /// Its socket is full.
    pub(super) is_full: bool,
    /// Since when it has been above the soft limit.
    above_since: Option<Instant>,
    /// Bytes to send before anything else.
    ahead: Vec<u8>,
    /// The RDB that a thread of this node is about to fetch.
    unfetched: Option<Copy>,
    /// `None` if it supports all data.
    pub(super) compatibility: Option<CompatibilityCheck>,
    /// The reason why it is rejected.
    refusal: String,
}

impl ReplicaLink {
    pub(super) fn new(socket: OwnedFd, joining: Joining, wants: Copies, now: Instant) -> Self {
        Self {
            socket,
            joining,
            wants,
            phase: Phase::Waits,
            place: u64::MAX,
            done: 0,
            begun: 0,
            acked: [None; 2],
            heard: now,
            acked_at: now,
            heard_ms: 0,
            moved: now,
            is_full: false,
            above_since: None,
            ahead: Vec::new(),
            unfetched: None,
            compatibility: None,
            refusal: String::new(),
        }
    }

    /// Its address, with its announced listening port.
    pub(super) fn name(&self) -> String {
        format!("{}:{}", self.joining.ip, self.joining.introduced.port)
    }

    /// Whether it may reconnect for a partial resync.
    pub(super) fn may_return(&self) -> bool {
        let is_replica = self.is_replica() && !self.joining.introduced.wants_copy_only;
        self.joining.place.is_some() && is_replica
    }

    /// Whether it is a real replica, not a slot migration.
    pub(super) fn is_replica(&self) -> bool {
        self.joining.introduced.slots.is_empty()
    }

    /// Records an acknowledgement. While the replica loads its RDB, it reports its earlier offset.
    pub(super) fn hear(&mut self, done: u64, synced: Option<u64>, now: Instant) {
        if done >= self.begun {
            self.done = self.done.max(done);
            self.acked = [Some(done), synced];
            self.acked_at = now;
        }
    }

    /// Whether it has acknowledged this offset as applied or, with `in_logs`, as synced to disk.
    pub(super) fn has(&self, place: u64, in_logs: bool) -> bool {
        let acked = self.acked[usize::from(in_logs)];
        matches!(self.phase, Phase::Streams) && acked.is_some_and(|acked| acked >= place)
    }

    /// Queues a line to be sent before anything else.
    pub(super) fn say(&mut self, line: &str) {
        self.ahead.extend_from_slice(line.as_bytes());
    }

    /// The shards were cut for its snapshot, at this offset.
    pub(super) fn cut(&mut self, place: u64) {
        (self.phase, self.place, self.done, self.begun) = (Phase::Cut, place, place, place);
    }

    /// Starts sending its RDB. Only now is it certain that there is one for it.
    pub(super) fn copy(&mut self, id: &str, copy: Copy, now: Instant) {
        if self.joining.place.is_some() {
            self.say(&format!("+FULLRESYNC {id} {}\r\n", self.place));
        }
        self.moved = now;
        if self.joining.introduced.fetches_copy {
            (self.phase, self.heard, self.unfetched) = (Phase::Streams, now, Some(copy));
            return;
        }
        self.say(&format!("${}\r\n", copy.len));
        self.phase = Phase::Copies(copy, 0);
    }

    /// Takes its RDB file, if that is fetched rather than sent.
    pub(super) fn fetch_copy(&mut self) -> Option<File> {
        self.unfetched.take()?.file().try_clone().ok()
    }

    /// Sends an error in place of an RDB that it cannot load, so that it keeps its data.
    pub(super) fn refuse(&mut self, why: &str) {
        // After an error with this code, Redis waits for a second before it retries.
        self.say(&format!("-NOMASTERLINK {}\r\n", why.replace(['\r', '\n'], " ")));
        (self.phase, self.refusal) = (Phase::Refused, why.to_owned());
    }

    /// Checks whether it has the features that some data needs.
    pub(super) fn judge(&mut self, needs: ReplicaFeatures) -> Verdict {
        self.compatibility.as_mut().map_or(Verdict::Compatible, |check| check.judge(needs))
    }

    /// Continues the stream from an offset.
    pub(super) fn go_on(&mut self, place: u64) {
        (self.phase, self.place, self.done, self.begun) = (Phase::Streams, place, place, place);
    }

    /// Sends a keepalive to a replica that waits for its snapshot.
    pub(super) fn encourage(&mut self) {
        if matches!(self.phase, Phase::Waits | Phase::Cut) && self.ahead.is_empty() {
            self.say("\n");
        }
    }

    /// Sends as much pending data as the socket accepts.
    ///
    /// # Errors
    /// The connection has ended.
    pub(super) fn send(
        &mut self,
        stream: &Backlog,
        buffer: &mut Vec<u8>,
        now: Instant,
    ) -> io::Result<()> {
        let mut left = TURN;
        self.is_full = false;
        while left > 0 {
            let sent = match &mut self.phase {
                _ if !self.ahead.is_empty() => {
                    let sent = send(&self.socket, &self.ahead)?;
                    self.ahead.drain(..sent);
                    sent
                }
                Phase::Waits | Phase::Cut => return Ok(()),
                Phase::Refused => return Err(io::Error::other(self.refusal.clone())),
                Phase::Copies(copy, at) if *at == copy.len => {
                    self.heard = now;
                    self.phase = Phase::Streams;
                    continue;
                }
                Phase::Copies(copy, at) => {
                    buffer.resize(PIECE.min(usize::try_from(copy.len - *at).unwrap_or(PIECE)), 0);
                    copy.file().read_exact_at(buffer, *at)?;
                    let sent = send(&self.socket, buffer)?;
                    *at += sent as u64;
                    sent
                }
                Phase::Streams => {
                    let bytes = stream.from(self.place);
                    if bytes.is_empty() || self.joining.introduced.wants_copy_only {
                        self.place = stream.end();
                        return Ok(());
                    }
                    let len = self.compatibility.as_mut().map_or(Ok(bytes.len()), |check| {
                        check.sendable(stream, self.place, bytes.len())
                    });
                    let sent = match len {
                        Ok(0) => return Ok(()),
                        Ok(len) => send(&self.socket, &bytes[..len])?,
                        Err(why) => {
                            (self.phase, self.refusal) = (Phase::Refused, why);
                            continue;
                        }
                    };
                    self.place += sent as u64;
                    sent
                }
            };
            if sent == 0 {
                self.is_full = true;
                return Ok(());
            }
            self.moved = now;
            left = left.saturating_sub(sent);
        }
        // More is pending, and the socket would accept it.
        self.is_full = true;
        Ok(())
    }

    /// Whether this many unsent bytes exceed the output buffer limit.
    pub(super) fn is_beyond(&mut self, unsent: u64, limit: OutputLimit, now: Instant) -> bool {
        if limit.hard_bytes > 0 && unsent > limit.hard_bytes {
            return true;
        }
        if limit.soft_bytes == 0 || unsent <= limit.soft_bytes {
            self.above_since = None;
            return false;
        }
        let since = *self.above_since.get_or_insert(now);
        (now - since).as_secs() > u64::from(limit.soft_seconds)
    }

    /// Its state as `INFO` names it.
    pub(super) fn state(&self) -> &'static str {
        match self.phase {
            Phase::Waits | Phase::Cut | Phase::Refused => "wait_bgsave",
            Phase::Copies(..) => "send_bulk",
            Phase::Streams => "online",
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
