//! The replica's link to its primary, as a state machine: events in, actions out, and the time
//! passed in. The link thread (`link`) and the group simulator drive it.
//!
//! ```text
//!   Waiting ─▶ Connecting ─▶ AwaitingReply ─┬─ +FULLRESYNC ─▶ FullSync ─▶ CatchingUp ─┬─▶ Streaming
//!      ▲                                    └─ +CONTINUE ─────────────────────────────┘
//!      └─────────────────── from any state, when the connection ends
//! ```
//!
//! - It acknowledges only what has been applied.
//! - It reconnects, or finishes, only when all complete commands have been applied.
//! - A full sync costs the primary a snapshot, so the link backs off exponentially after a failed
//!   full sync, and after a command that could not be applied.

use std::{collections::VecDeque, sync::Arc};

pub use super::batches::{ApplyMode, RequestBatch};
use super::{
    batches::StreamBatcher,
    position_mark::SavedPosition,
    relay::{BacklogMessage, ReplPosition},
};
use crate::{client::request_parser::InvalidRequest, shared::colocation::KeyColocation};

/// The delay before reconnecting, and the longest interval between acknowledgements.
const HEARTBEAT_MS: u64 = 1000;
/// The first and the longest delay before a group member reconnects. Its new primary needs a moment
/// to learn of its promotion, and then serves only when its replicas have connected.
const MEMBER_RETRY_MS_MIN: u64 = 2;
const MEMBER_RETRY_MS_MAX: u64 = 100;

/// The first and the longest back-off.
const BACKOFF_MS_MIN: u64 = 1000;
const BACKOFF_MS_MAX: u64 = 300_000;
/// The longest back-off in a group, whose failover depends on the replica.
const MEMBER_BACKOFF_MS_MAX: u64 = 30_000;
/// How long a link must work before the back-off is reset.
const BACKOFF_RESET_MS: u64 = 300_000;

/// The most applied bytes that stay unacknowledged. The primary keeps them for a restart.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 256 << 10;

/// The settings of a link.
#[derive(Clone, Debug)]
pub struct LinkOptions {
    /// The node is a member of the primary's group, so replies there wait for it.
    pub is_group_member: bool,
    /// The assignment of keys to this node's cores.
    pub colocation: KeyColocation,
    /// A random number, from which the tokens of saved positions are derived.
    pub seed: u64,
}

/// What the handshake has found out about a primary.
#[derive(Clone, Debug, Default)]
pub struct PrimaryHandshake {
    /// Its previous replication ID, and the offset at which that ended.
    pub previous_id: Option<(Arc<str>, u64)>,
    /// Its offset, if it is about to be promoted. Its history will branch there.
    pub promotion_offset: Option<u64>,
    /// How long it may be silent (`repl-timeout`).
    pub timeout_ms: u64,
}

/// Something that has happened to the link.
#[derive(Debug)]
pub enum LinkEvent<'a> {
    /// The connection is open, and its handshake is done.
    Connected(PrimaryHandshake),
    /// The first line of the reply to `PSYNC`.
    SyncReply(&'a str),
    /// The full sync is about to delete the local data.
    ReplacingData,
    /// The full sync has been loaded.
    FullSyncLoaded,
    /// The stream that was buffered during the full sync has been read.
    CaughtUp,
    /// Bytes of the stream have arrived.
    Received(&'a [u8]),
    /// The node has the users of [`LinkMachine::awaited_users`].
    UsersCurrent,
    /// The oldest batch in flight has been applied, and survives a crash of the process.
    BatchApplied,
    /// A command has failed here. The connections to the cores are closed.
    Diverged,
    /// The connection has ended, or could not be opened.
    Disconnected,
    /// The link must finish. It has no connection.
    Stop,
}

/// Something that the driver must do. Actions are performed in order.
#[derive(Debug)]
pub enum LinkAction {
    /// Connect to the primary.
    Connect,
    /// Send `PSYNC` with this replication ID and first offset.
    RequestSync(Arc<str>, i64),
    /// Receive and load a full sync, which ends at this offset.
    LoadFullSync(u64),
    /// Report that the stream continues from this position.
    ReportUp {
        /// The position of the data.
        position: ReplPosition,
        /// Whether a full sync has loaded the data.
        was_full_sync: bool,
    },

    /// Send requests to a core.
    Apply(RequestBatch),
    /// Store this position for a restart, or forget the stored one.
    SavePosition(Option<SavedPosition>),
    /// Send a message to the thread that keeps this node's backlog.
    Relay(BacklogMessage),
    /// Send `REPLCONF ACK`.
    Acknowledge {
        /// The applied offset.
        applied: u64,
    },
    /// Report a failure, and the milliseconds until the next attempt.
    ReportBackoff(SyncFailure, u64),
}

/// A failure after which the link backs off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncFailure {
    /// A full sync has started and has not caught up with the stream.
    FullSync,
    /// A command of the stream could not be applied.
    Divergence,
}

/// Why the driver must close the connection. The texts call the primary "it".
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    /// The primary sent this reply to `PSYNC`.
    #[error("it says '{0}' to PSYNC")]
    SyncRejected(String),
    /// The stream contains something other than commands.
    #[error("{InvalidRequest}")]
    InvalidStream,
    /// The primary has been silent for too long.
    #[error("it says nothing")]
    Timeout,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum LinkPhase {
    /// It connects at this time.
    Waiting(u64),
    Connecting,
    /// `PSYNC` has asked to continue at this offset.
    AwaitingReply(u64),
    /// The snapshot of this position is being received or loaded.
    FullSync(ReplPosition),
    /// The stream is read from a buffer. The thread that fills it sends the acknowledgements.
    CatchingUp,
    /// The stream has been read from the connection since this time.
    Streaming(u64),
    Stopping,
}

/// The link to the primary. See the [module](self).
#[derive(Debug)]
pub struct LinkMachine {
    options: LinkOptions,
    mode: ApplyMode,
    phase: LinkPhase,
    /// The stream that the local data belongs to. `None` if a full sync is needed.
    stream: Option<StreamBatcher>,
    actions: VecDeque<LinkAction>,
    rng: fastrand::Rng,
    /// The kind of failure that the end of the current connection would count as.
    failure: Option<SyncFailure>,
    backoff_ms: u64,
    retry_ms: u64,
    timeout_ms: u64,
    last_received_ms: u64,
    /// The last acknowledged offset on this connection, and when it was sent.
    last_ack: Option<(u64, u64)>,
}

impl LinkMachine {
    /// Starts a link for data at this position, if that is known.
    #[must_use]
    pub fn new(options: LinkOptions, mode: ApplyMode, position: Option<ReplPosition>) -> Self {
        let mut machine = Self {
            rng: fastrand::Rng::with_seed(options.seed),
            options,
            mode,
            phase: LinkPhase::Waiting(0),
            stream: None,
            actions: VecDeque::new(),
            failure: None,
            backoff_ms: BACKOFF_MS_MIN,
            retry_ms: MEMBER_RETRY_MS_MIN,
            timeout_ms: u64::MAX,
            last_received_ms: 0,
            last_ack: None,
        };
        machine.stream = position.map(|position| machine.open_stream(position));
        match &mut machine.stream {
            Some(stream) => stream.save_position(&mut machine.actions),
            None => machine.actions.push_back(LinkAction::SavePosition(None)),
        }
        machine
    }

    fn open_stream(&mut self, position: ReplPosition) -> StreamBatcher {
        let colocation = self.options.colocation.clone();
        let mut stream = StreamBatcher::new(position, colocation, self.rng.u64(..));
        stream.set_mode(self.mode);
        stream
    }

    /// Takes the next action.
    pub fn next_action(&mut self) -> Option<LinkAction> {
        self.actions.pop_front()
    }

    /// Sets how later batches are applied.
    pub fn set_mode(&mut self, mode: ApplyMode) {
        self.mode = mode;
        self.stream.iter_mut().for_each(|stream| stream.set_mode(mode));
    }

    /// Whether the data has a known position.
    #[must_use]
    pub fn has_position(&self) -> bool {
        self.stream.is_some()
    }

    /// Whether the end of the connection leads to a back-off.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// The offset up to which everything has been applied.
    #[must_use]
    pub fn applied_offset(&self) -> u64 {
        self.stream.as_ref().map_or(0, StreamBatcher::applied_offset)
    }

    /// The offset up to which the stream has been received.
    #[must_use]
    pub fn received_offset(&self) -> u64 {
        self.stream.as_ref().map_or(0, StreamBatcher::received_offset)
    }

    /// The offset after the primary's last `REPLCONF GETACK` on this connection.
    pub(super) fn ack_requested_at(&self) -> u64 {
        self.stream.as_ref().map_or(0, StreamBatcher::ack_requested_at)
    }

    /// See [`LinkOptions::is_group_member`].
    pub(super) fn is_group_member(&self) -> bool {
        self.options.is_group_member
    }

    /// When the primary was last heard from.
    #[must_use]
    pub fn last_received_ms(&self) -> u64 {
        self.last_received_ms
    }

    /// Whether the stream is read from the connection.
    #[must_use]
    pub fn is_streaming(&self) -> bool {
        matches!(self.phase, LinkPhase::Streaming(_))
    }

    /// Whether the driver should read more of the stream.
    #[must_use]
    pub fn wants_input(&self) -> bool {
        matches!(self.phase, LinkPhase::CatchingUp | LinkPhase::Streaming(_))
            && self.stream.as_ref().is_some_and(StreamBatcher::wants_input)
    }

    /// The version of the shared users without which the stream does not continue.
    #[must_use]
    pub fn awaited_users(&self) -> Option<u64> {
        self.stream.as_ref()?.barrier()
    }

    /// When it connects next, if it waits for that.
    #[must_use]
    pub fn reconnect_at_ms(&self) -> Option<u64> {
        if let LinkPhase::Waiting(at_ms) = self.phase { Some(at_ms) } else { None }
    }

    /// Whether it was stopped, and everything received has been applied.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.phase == LinkPhase::Stopping && self.is_idle() && self.actions.is_empty()
    }

    fn is_idle(&self) -> bool {
        self.stream.as_ref().is_none_or(StreamBatcher::is_idle)
    }

    /// Handles an event. [`Self::poll`] must follow.
    ///
    /// # Errors
    /// The driver must close the connection, and report that.
    pub fn handle(&mut self, event: LinkEvent<'_>, now_ms: u64) -> Result<(), ProtocolError> {
        match event {
            LinkEvent::Connected(primary) => self.request_sync(&primary),
            LinkEvent::SyncReply(reply) => return self.on_sync_reply(reply, now_ms),
            LinkEvent::ReplacingData => self.discard_stream(),
            LinkEvent::FullSyncLoaded => {
                if let LinkPhase::FullSync(position) = self.phase.clone() {
                    self.stream = Some(self.open_stream(position.clone()));
                    self.phase = LinkPhase::CatchingUp;
                    self.resume_at(position, true, now_ms);
                }
            }
            LinkEvent::CaughtUp => {
                (self.phase, self.failure) = (LinkPhase::Streaming(now_ms), None);
                self.last_received_ms = now_ms;
            }
            LinkEvent::Received(bytes) => {
                self.last_received_ms = now_ms;
                if let Some(stream) = &mut self.stream {
                    let received = stream.receive(bytes, &mut self.actions);
                    return received.map_err(|InvalidRequest| ProtocolError::InvalidStream);
                }
            }
            LinkEvent::UsersCurrent => {
                let passed =
                    self.stream.as_mut().map_or(Ok(()), |it| it.pass_barrier(&mut self.actions));
                return passed.map_err(|InvalidRequest| ProtocolError::InvalidStream);
            }
            LinkEvent::BatchApplied => self.stream.iter_mut().for_each(StreamBatcher::on_applied),
            LinkEvent::Diverged => {
                // Later batches must not run, nor be relayed.
                self.actions.clear();
                self.discard_stream();
                self.failure = Some(SyncFailure::Divergence);
            }
            LinkEvent::Disconnected => self.on_disconnected(now_ms),
            LinkEvent::Stop => self.phase = LinkPhase::Stopping,
        }
        Ok(())
    }

    /// Starts whatever is due: batches, an acknowledgement, or a connection.
    ///
    /// # Errors
    /// As [`Self::handle`].
    pub fn poll(&mut self, now_ms: u64) -> Result<(), ProtocolError> {
        if let Some(stream) = &mut self.stream {
            stream.submit(&mut self.actions);
        }
        match self.phase {
            LinkPhase::Waiting(at_ms) if at_ms <= now_ms && self.is_idle() => {
                self.phase = LinkPhase::Connecting;
                self.actions.push_back(LinkAction::Connect);
            }
            LinkPhase::Streaming(_) => {
                if !self.wants_input() {
                    // Nothing is read, so silence means nothing.
                    self.last_received_ms = now_ms;
                } else if now_ms.saturating_sub(self.last_received_ms) >= self.timeout_ms {
                    return Err(ProtocolError::Timeout);
                }
                self.acknowledge_if_due(now_ms);
            }
            _ => {}
        }
        Ok(())
    }

    fn request_sync(&mut self, primary: &PrimaryHandshake) {
        self.timeout_ms = primary.timeout_ms;
        let Some(position) = self.stream.as_ref().map(StreamBatcher::position) else {
            self.phase = LinkPhase::AwaitingReply(0);
            return self.actions.push_back(LinkAction::RequestSync("?".into(), -1));
        };
        let previous = primary.previous_id.as_ref().filter(|(id, _)| *id == position.id);
        let branch = previous.map(|(_, end)| *end).or(primary.promotion_offset);
        // The primary may lack the last PINGs, which change no data.
        let at = branch.map_or(position.end, |at| at.clamp(position.last_write, position.end));
        self.actions.push_back(LinkAction::RequestSync(position.id.clone(), at.cast_signed() + 1));
        self.phase = LinkPhase::AwaitingReply(at);
    }

    fn on_sync_reply(&mut self, reply: &str, now_ms: u64) -> Result<(), ProtocolError> {
        let mut words = reply.split(' ');
        let (kind, id) = (words.next(), words.next());
        let offset = words.next().and_then(|offset| offset.parse::<u64>().ok());
        match (kind, id.zip(offset), &self.stream, &self.phase) {
            (Some("+CONTINUE"), _, Some(stream), LinkPhase::AwaitingReply(at)) => {
                let known = stream.position();
                let id = id.map_or_else(|| known.id.clone(), Arc::from);
                let position = ReplPosition { id, end: *at, ..*known };
                self.phase = LinkPhase::Streaming(now_ms);
                self.resume_at(position, false, now_ms);
            }
            (Some("+FULLRESYNC"), Some((id, end)), ..) => {
                let position = ReplPosition { id: id.into(), last_write: end, end, db: 0 };
                self.phase = LinkPhase::FullSync(position);
                self.failure = Some(SyncFailure::FullSync);
                self.actions.push_back(LinkAction::LoadFullSync(end));
            }
            _ => return Err(ProtocolError::SyncRejected(reply.to_owned())),
        }
        Ok(())
    }

    fn resume_at(&mut self, position: ReplPosition, was_full_sync: bool, now_ms: u64) {
        if let Some(stream) = &mut self.stream {
            stream.resume_at(position.clone(), &mut self.actions);
        }
        (self.last_ack, self.last_received_ms) = (None, now_ms);
        self.actions.push_back(LinkAction::ReportUp { position, was_full_sync });
    }

    /// Detaches the local data from the stream.
    fn discard_stream(&mut self) {
        self.stream = None;
        self.actions.push_back(LinkAction::SavePosition(None));
        self.actions.push_back(LinkAction::Relay(BacklogMessage::Invalidate));
    }

    fn acknowledge_if_due(&mut self, now_ms: u64) {
        let Some(stream) = &self.stream else { return };
        let (applied, is_member) = (stream.applied_offset(), self.options.is_group_member);
        let acked = self.last_ack.map_or(0, |(acked, _)| acked);
        let is_requested = acked < stream.ack_requested_at();
        let is_awaited = is_member || is_requested || applied >= acked + UNACKNOWLEDGED_BYTES_MAX;
        // A link that cannot continue is silent, so that the primary stops waiting for it.
        let is_alive = stream.wants_input() && (!is_member || stream.is_idle());
        let is_late = self.last_ack.is_none_or(|(_, at_ms)| now_ms >= at_ms + HEARTBEAT_MS);
        if applied > acked && is_awaited || is_late && (is_alive || applied > acked) {
            self.last_ack = Some((applied, now_ms));
            self.actions.push_back(LinkAction::Acknowledge { applied });
        }
    }

    fn on_disconnected(&mut self, now_ms: u64) {
        self.stream.iter_mut().for_each(StreamBatcher::drop_incomplete);
        self.retry_ms = (self.retry_ms + self.retry_ms / 2).min(MEMBER_RETRY_MS_MAX);
        match self.phase {
            LinkPhase::Stopping => return,
            LinkPhase::Streaming(since_ms) => {
                self.retry_ms = MEMBER_RETRY_MS_MIN;
                if now_ms >= since_ms + BACKOFF_RESET_MS {
                    self.backoff_ms = BACKOFF_MS_MIN;
                }
            }
            _ => {}
        }
        let is_member = self.options.is_group_member;
        let mut delay_ms = if is_member { self.retry_ms } else { HEARTBEAT_MS };
        if let Some(failure) = self.failure.take() {
            delay_ms = self.backoff_ms;
            let max = if is_member { MEMBER_BACKOFF_MS_MAX } else { BACKOFF_MS_MAX };
            self.backoff_ms = (2 * delay_ms).min(max);
            self.actions.push_back(LinkAction::ReportBackoff(failure, delay_ms));
        }
        self.phase = LinkPhase::Waiting(now_ms + delay_ms);
    }
}
