//! A message is all that one core sends to another at the end of a turn: requests and responses,
//! with their bytes.
//!
//! ```text
//!  requests  ┌──────┬──────┬──────┐   each: request id, row, database, protocol, hash of the first key,
//!            │      │      │      │         first argument and count
//!            └──┬───┴──────┴──────┘
//!  args         └─▶ ranges ──▶ bytes  (one buffer for all)
//!  responses ┌────────┬────────┐      each: request id, outcome, length ──▶ response_bytes
//!            └────────┴────────┘
//! ```
//!
//! Requests between two cores arrive in the order in which they were sent. Responses may come in
//! any order, because some wait for a commit; the request id says to which request each belongs.
//! The core that receives a message uses its buffers again.

use eagle_resp::{ArgRange, Args};

use eagle_shard::memory::reservation::Reservation;

use crate::{
    core::{
        call::CoreReport,
        dispatch::context::{RequestContext, Terms},
        metrics::{monitor::Lines, timing::SlowPart},
        rpc::events::PeerEvents,
    },
    origin::ConnId,
};

/// Names the request to which a response belongs, on the core that sent the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestId {
    /// The reply to this request of a connection.
    Reply {
        /// The connection.
        conn: ConnId,
        /// The request, counted from the connection's first (wraps).
        request: u32,
    },
    /// A part of a fan-out.
    FanOut {
        /// Place in that core's table of fan-outs.
        fan_out: u32,
        /// Which part.
        part: u32,
    },
}

/// What a request wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Execute the command. Waits while other commands have locked its keys.
    Run,
    /// As `Run`, for a command that may use any key of the shard.
    RunAll,
    /// Execute a part of a command over several shards, which has locked its keys.
    RunPart,
    /// As `RunPart`, for a step of a command. The response is data for another shard, not a reply.
    RunLocked,
    /// Lock the keys that the arguments name. The response comes when they are locked.
    Lock,
    /// Lock all keys of the shard. The response comes when they are locked.
    LockAll,
    /// As `Lock`, but the response comes at once: `REFUSED` if the request would have to wait.
    TryLock,
    /// As `LockAll`, but the response comes at once.
    TryLockAll,
    /// Lock the command's keys and execute it, or respond with `REFUSED`. The keys stay locked.
    Read,
    /// As `Read`, for a command that reads the whole shard.
    ReadAll,
    /// The connection runs a busy script, which has locked the keys that the arguments name
    /// (`core::transaction::busy_script`). No response.
    Busy,
    /// As `Busy`, for a script that has locked all keys of the shard. No response.
    BusyAll,
    /// Unlock the keys that the arguments name. No response.
    Unlock,
    /// Unlock all keys of the shard. No response.
    UnlockAll,
    /// What the connection writes from now on belongs to this transaction
    /// ([`crate::core::transaction::commit`]). No response.
    Begin,
    /// The connection's transaction has written everything, on these shards. The response comes
    /// when this shard's part is durable: it is prepared.
    Prepare,
    /// Another shard could not write its part of the connection's transaction. No response.
    Abort,
    /// The connection no longer waits for its requests ([`crate::core::blocked::unblock`]). No
    /// response.
    StopWaiting,
    /// The connection watches no keys any more. No response.
    Unwatch,
    /// Look at the memory budget, and evict if memory is short. No response.
    Reclaim,
    /// Cache the script that is the first argument. No response.
    CacheScript,
    /// Do this core's part of one of the node's own commands.
    Node,
    /// As `Run`, but if there is nothing to take, the client is blocked (`core::blocked::keys`) and
    /// the response is empty.
    Await,
    /// Send `Unblocked` when one of these keys is ready. No response.
    AwaitKeys,
    /// How an `Await` or a `Watch` has ended. No response.
    Unblocked,
}

/// The response to a request that must not wait, and would have to. No reply begins so.
pub(crate) const REFUSED: &[u8] = b"?";
/// Begins the response to a lock request for keys that this node does not serve. The client's error
/// follows.
pub(crate) const REDIRECT: u8 = b'>';
/// Begins the response to a lock request that is refused because of a busy script. The client's
/// error follows.
pub(crate) const BUSY: u8 = b'!';

impl RequestKind {
    /// Whether it locks keys.
    pub(crate) fn locks(self) -> bool {
        matches!(self, Self::Lock | Self::TryLock | Self::Read) || self.locks_all()
    }

    /// Whether it locks all keys of the shard.
    pub(crate) fn locks_all(self) -> bool {
        matches!(self, Self::LockAll | Self::TryLockAll | Self::ReadAll)
    }

    /// Whether it waits until no key of the shard is locked.
    pub(crate) fn needs_all(self) -> bool {
        self == Self::RunAll || self.locks_all()
    }

    /// A single command that waits for its keys.
    pub(crate) fn of_single(context: &RequestContext<'_>) -> Self {
        if context.terms.spec.uses_any_key(context.args) { Self::RunAll } else { Self::Run }
    }

    /// Whether it is a single command that waits for its keys.
    pub(crate) fn runs(self) -> bool {
        matches!(self, Self::Run | Self::RunAll)
    }

    /// Whether there will be a response.
    #[must_use]
    pub fn has_response(self) -> bool {
        !matches!(
            self,
            Self::Busy
                | Self::BusyAll
                | Self::Unlock
                | Self::UnlockAll
                | Self::Begin
                | Self::Abort
                | Self::StopWaiting
                | Self::Reclaim
                | Self::CacheScript
                | Self::Unwatch
                | Self::AwaitKeys
                | Self::Unblocked
        )
    }
}

/// A request from one core to another.
#[derive(Clone, Copy, Debug)]
pub struct PeerRequest {
    /// The request id, which the response repeats.
    pub request_id: RequestId,
    /// The connection for which it is sent. Its commands stay in order: if one waits, the next wait
    /// behind it.
    pub conn: ConnId,
    /// What it wants.
    pub kind: RequestKind,
    /// The context of the command.
    pub terms: Terms,
    /// Its first argument in the message's `args`.
    pub first_arg: u32,
    /// How many arguments.
    pub argc: u32,
}

/// How a request ended.
#[derive(Debug)]
pub enum Outcome {
    /// A reply of this length, next in `response_bytes`.
    Reply {
        /// Its length in bytes.
        len: usize,
    },
    /// The same, but replicas in sync may lack what the reply shows. It must not leave before they
    /// have it.
    Uncopied {
        /// Its length in bytes.
        len: usize,
    },
    /// A long reply, in pieces that are sent as they are.
    Pieces(Vec<Vec<u8>>),
    /// The command takes long, and the reply comes later. Other requests may be sent meanwhile.
    Offloaded,
    /// What the reply shows could not be made durable: the reply must never be sent.
    Failed,
    /// The reply is longer than its client's output limit (`core::connection::output_limit`).
    Cut,
    /// A core's part of a node command.
    Report(Box<CoreReport>),
}

impl Outcome {
    /// A reply of this length.
    pub(crate) fn reply(len: usize, is_uncopied: bool) -> Self {
        if is_uncopied { Self::Uncopied { len } } else { Self::Reply { len } }
    }

    /// The length of the reply, if there is one.
    pub(crate) fn reply_len(&self) -> Option<usize> {
        match self {
            Self::Reply { len } | Self::Uncopied { len } => Some(*len),
            _ => None,
        }
    }
}

/// The response to a request.
#[derive(Debug)]
pub struct PeerResponse {
    /// The id of the request.
    pub request_id: RequestId,
    /// Bytes of the request's arguments, which are no longer in flight.
    pub request_bytes: usize,
    /// Whether [`Outcome::Offloaded`] came before it, so that the request is no longer in flight.
    pub is_late: bool,
    /// How the request ended.
    pub outcome: Outcome,
}

/// Requests and responses from one core to another.
#[derive(Debug, Default)]
pub struct Message {
    /// Requests.
    pub requests: Vec<PeerRequest>,
    /// Ranges of `bytes` that are the arguments of requests.
    pub args: Vec<ArgRange>,
    /// Bytes of the arguments.
    pub bytes: Vec<u8>,
    /// Responses.
    pub responses: Vec<PeerResponse>,
    /// Bytes of the replies, in the order of `responses`.
    pub response_bytes: Vec<u8>,
    /// When it was first handed out to be posted, monotonic microseconds; 0: it was not.
    pub posted_us: u64,
    /// Slow parts of the receiver's commands. Each comes before its response.
    pub slow: Vec<SlowPart>,
    /// Nanoseconds that parts of the receiver's fan-outs took, each with its fan-out.
    pub part_times: Vec<(u32, u64)>,
    /// Lines for the receiver's `MONITOR` clients.
    pub lines: Lines,
    /// Events for the receiver and its clients.
    pub events: PeerEvents,
    /// Count the memory of its large responses.
    pub reservations: Vec<Reservation>,
}

/// A position in a message's buffers. The outbox makes sure that 32 bits hold it
/// ([`super::outbox`]).
fn position(at: usize) -> u32 {
    u32::try_from(at).expect("an outbox is split before that")
}

impl Message {
    /// Whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
            && self.responses.is_empty()
            && self.slow.is_empty()
            && self.lines.is_empty()
            && self.events.is_empty()
    }

    /// The arguments of a request.
    #[must_use]
    pub fn args(&self, request: &PeerRequest) -> Args<'_> {
        let first = request.first_arg as usize;
        Args::new(&self.bytes, &self.args[first..first + request.argc as usize])
    }

    /// Whether a request of so many bytes and arguments may be added, if the message is to have at
    /// most `bytes_max` bytes (and as many arguments). An empty message takes any request.
    pub(crate) fn has_room(&self, bytes: usize, args: usize, bytes_max: usize) -> bool {
        let fits = self.bytes.len() + bytes <= bytes_max && self.args.len() + args <= bytes_max;
        fits || self.requests.is_empty()
    }

    /// Adds a request.
    pub(crate) fn add_request(
        &mut self,
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let first_arg = position(self.args.len());
        for argument in context.args.iter() {
            let start = position(self.bytes.len());
            self.bytes.extend_from_slice(argument);
            self.args.push(ArgRange { start, end: position(self.bytes.len()) });
        }
        self.requests.push(PeerRequest {
            request_id,
            conn,
            kind,
            terms: context.terms,
            first_arg,
            argc: context.args.len() as u32,
        });
    }

    /// Moves the content of a later message to the end of this one, if there is room
    /// ([`Self::has_room`]).
    pub(crate) fn append(&mut self, later: &mut Self) {
        let (first, start) = (position(self.args.len()), position(self.bytes.len()));
        position(self.bytes.len() + later.bytes.len());
        self.requests.extend(
            later
                .requests
                .drain(..)
                .map(|request| PeerRequest { first_arg: request.first_arg + first, ..request }),
        );
        let moved =
            |range: ArgRange| ArgRange { start: range.start + start, end: range.end + start };
        self.args.extend(later.args.drain(..).map(moved));
        self.bytes.append(&mut later.bytes);
        self.responses.append(&mut later.responses);
        self.response_bytes.append(&mut later.response_bytes);
        self.slow.append(&mut later.slow);
        self.part_times.append(&mut later.part_times);
        self.lines.append(&mut later.lines);
        self.events.append(&mut later.events);
        self.reservations.append(&mut later.reservations);
    }

    /// Empties it, keeping buffers of ordinary size for the next use.
    pub fn clear(&mut self) {
        const KEPT_MAX: usize = 1 << 20;
        self.requests.clear();
        self.args.clear();
        self.responses.clear();
        self.reservations.clear();
        self.posted_us = 0;
        self.slow.clear();
        self.part_times.clear();
        for buffer in [&mut self.bytes, &mut self.response_bytes] {
            buffer.clear();
            buffer.shrink_to(KEPT_MAX);
        }
    }
}
