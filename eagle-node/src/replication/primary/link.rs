//! The link to a replica: how far the replica is, and what is sent to it next. Nothing here waits.
//!
//! ```text
//!  Waits ─▶ the shards are cut ─▶ Cut ─▶ the copy is written ─▶ Copies ─▶ Streams
//!    │                             └────▶ there is none for it ─▶ Refused
//!    └──────────── the stream goes on where the replica was ─────────────────▲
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

/// Bytes that are read of a copy at once.
const PIECE: usize = 256 << 10;
/// Bytes that a replica is sent before others have their turn.
const TURN: usize = 4 << 20;

/// A copy of all data.
#[derive(Clone, Debug)]
pub(super) struct Copy {
    file: Arc<CopyFile>,
    len: u64,
    /// What a replica needs to load it.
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

/// The nameless file of a copy. The system frees its pages and blocks when it is closed, which
/// takes long for gigabytes. Replies of a group wait for this thread, so another thread closes it.
#[derive(Debug)]
struct CopyFile {
    file: Option<File>,
    len: u64,
}

impl Drop for CopyFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take().filter(|_| self.len > TURN as u64) {
            // If the system has no thread, the file is closed here.
            let _ = thread::Builder::new().name("closing".to_owned()).spawn(move || drop(file));
        }
    }
}

/// How far a replica is.
#[derive(Debug)]
pub(super) enum Phase {
    /// It needs a copy that is not begun.
    Waits,
    /// Its copy is being written.
    Cut,
    /// Its copy is sent. So many bytes have left.
    Copies(Copy, u64),
    /// It gets the stream.
    Streams,
    /// It cannot take the data, and is closed.
    Refused,
}

/// Why a replica that may not know fields that expire gets no copy.
pub(super) const FIELD_EXPIRY_REFUSAL: &str = "There are hashes with fields that expire. Only \
                                               Redis 7.4, Valkey 9 and later versions know them \
                                               (replicas-know-field-expiry)";

/// A replica.
#[derive(Debug)]
pub(super) struct ReplicaLink {
    socket: OwnedFd,
    pub(super) joining: Joining,
    /// The copy that it wants if it cannot go on.
    pub(super) wants: Copies,
    pub(super) phase: Phase,
    /// The place in the stream from which on it has nothing yet.
    pub(super) place: u64,
    /// Up to where the stream took effect there, as it says; before, where it began.
    pub(super) done: u64,
    /// Where its copy or its stream began.
    begun: u64,
    /// The last places that it has acknowledged: of what took effect, and of its log.
    pub(super) acked: [Option<u64>; 2],
    /// When it last said so.
    pub(super) heard: Instant,
    /// When it last acknowledged something.
    pub(super) acked_at: Instant,
    pub(super) heard_ms: u64,
    /// When its socket last took something.
    pub(super) moved: Instant,
    /// Its socket takes nothing now.
    pub(super) is_full: bool,
    /// Since when it is above the soft limit.
    above_since: Option<Instant>,
    /// Bytes that come before anything else.
    ahead: Vec<u8>,
    /// The copy that a thread of this node is about to fetch.
    unfetched: Option<Copy>,
    /// `None` if it takes all data.
    pub(super) compatibility: Option<CompatibilityCheck>,
    /// Why it is refused.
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

    /// Its address, with the port on which it says that it listens.
    pub(super) fn name(&self) -> String {
        format!("{}:{}", self.joining.ip, self.joining.introduced.port)
    }

    /// Whether it may come back and go on where it was.
    pub(super) fn may_return(&self) -> bool {
        let is_replica = self.is_replica() && !self.joining.introduced.wants_copy_only;
        self.joining.place.is_some() && is_replica
    }

    /// Whether it follows this server, and does not only take some slots for another node.
    pub(super) fn is_replica(&self) -> bool {
        self.joining.introduced.slots.is_empty()
    }

    /// The replica says how far it is. While it loads its copy, that is how far it was before.
    pub(super) fn hear(&mut self, done: u64, synced: Option<u64>, now: Instant) {
        if done >= self.begun {
            self.done = self.done.max(done);
            self.acked = [Some(done), synced];
            self.acked_at = now;
        }
    }

    /// Whether it has acknowledged the stream up to this place, or has said that its log has it.
    pub(super) fn has(&self, place: u64, in_logs: bool) -> bool {
        let acked = self.acked[usize::from(in_logs)];
        matches!(self.phase, Phase::Streams) && acked.is_some_and(|acked| acked >= place)
    }

    /// Sends a line before anything else.
    pub(super) fn say(&mut self, line: &str) {
        self.ahead.extend_from_slice(line.as_bytes());
    }

    /// The shards were cut for its copy, at this place in the stream.
    pub(super) fn cut(&mut self, place: u64) {
        (self.phase, self.place, self.done, self.begun) = (Phase::Cut, place, place, place);
    }

    /// Its copy is written. Only now it is known that there is one for it.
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

    /// The file of its copy, once, if that is not sent.
    pub(super) fn fetch_copy(&mut self) -> Option<File> {
        self.unfetched.take()?.file().try_clone().ok()
    }

    /// There is no copy that it can read. It is told so in place of one: then it keeps its data.
    pub(super) fn refuse(&mut self, why: &str) {
        // After an error with this code, Redis waits for a second before it comes again.
        self.say(&format!("-NOMASTERLINK {}\r\n", why.replace(['\r', '\n'], " ")));
        (self.phase, self.refusal) = (Phase::Refused, why.to_owned());
    }

    /// Whether it has what some data needs.
    pub(super) fn judge(&mut self, needs: ReplicaFeatures) -> Verdict {
        self.compatibility.as_mut().map_or(Verdict::Compatible, |check| check.judge(needs))
    }

    /// Goes on with the stream from a place on.
    pub(super) fn go_on(&mut self, place: u64) {
        (self.phase, self.place, self.done, self.begun) = (Phase::Streams, place, place, place);
    }

    /// Tells a replica that waits for its copy that this node lives.
    pub(super) fn encourage(&mut self) {
        if matches!(self.phase, Phase::Waits | Phase::Cut) && self.ahead.is_empty() {
            self.say("\n");
        }
    }

    /// Sends what there is, as far as the socket takes it.
    ///
    /// # Errors
    /// The connection is over.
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
        // There is more, and the socket takes it.
        self.is_full = true;
        Ok(())
    }

    /// Whether so many bytes of the stream that it has not taken are too many.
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

    /// As `INFO` names its phase.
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
        // The core that reads from the connection sees its end, and closes it. It may have done so.
        let _ = SockRef::from(&self.socket).shutdown(Shutdown::Both);
    }
}

/// Sends what the socket takes at once. Returns how much that was.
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
