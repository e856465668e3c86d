//! Links: the requests in flight between a core and each other core.

use std::{collections::VecDeque, ops::Range};

use eagle_shard::memory::reservation::{MemoryCounter, Reservation};

use super::{
    message::{Message, RequestId},
    outbox::Outbox,
};
use crate::{
    core::{connection::command_memory::LARGE_BYTES, durability::commit_gate::DurablePosition},
    origin::{ConnId, CoreId},
};

/// Bytes of requests in flight to another core above which no ordinary command adds to them. A
/// single larger command still goes.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 << 20;

/// A core's side of its link to another core.
#[derive(Debug)]
pub(crate) struct PeerLink {
    /// The messages for the end of the turn.
    pub outbox: Outbox,
    /// Requests without a response yet.
    pub outstanding: u32,
    /// Bytes of their arguments.
    pub outstanding_bytes: usize,
    /// Connections that wait for credit.
    pub waiters: VecDeque<ConnId>,
}

impl PeerLink {
    /// An idle link, whose messages have at most so many bytes of requests.
    pub(crate) fn new(message_bytes_max: usize) -> Self {
        Self {
            outbox: Outbox::new(message_bytes_max),
            outstanding: 0,
            outstanding_bytes: 0,
            waiters: VecDeque::new(),
        }
    }

    /// Whether an ordinary command may send another request.
    pub(crate) fn has_credit(&self, credit: u32) -> bool {
        self.outstanding < credit && self.outstanding_bytes < REQUEST_BYTES_MAX
    }

    /// Counts a request of so many bytes that will have a response.
    pub(crate) fn expect_response(&mut self, bytes: usize) {
        self.outstanding += 1;
        self.outstanding_bytes += bytes;
    }
}

/// A message whose requests are not all served.
#[derive(Debug)]
pub(crate) struct Unserved {
    pub from: CoreId,
    pub message: Box<Message>,
    /// The first request that is not.
    pub next: usize,
}

impl Unserved {
    pub(crate) fn is_served(&self) -> bool {
        self.next == self.message.requests.len()
    }
}

/// A response that waits until it is durable.
#[derive(Debug)]
pub(crate) struct GatedResponse {
    pub to: CoreId,
    pub request_id: RequestId,
    /// Bytes of the request. `None` if it had its response already, because the client was blocked.
    pub request_bytes: Option<usize>,
    pub durable_position: DurablePosition,
    /// See [`Outcome::Uncopied`](super::message::Outcome).
    pub is_uncopied: bool,
    pub bytes: Vec<u8>,
    /// The response in pieces instead, if there are any.
    pub pieces: Vec<Vec<u8>>,
}

impl GatedResponse {
    /// Its bytes, if it is large.
    fn large_bytes(&self) -> usize {
        let bytes = self.bytes.len() + self.pieces.iter().map(Vec::len).sum::<usize>();
        if bytes >= LARGE_BYTES { bytes } else { 0 }
    }
}

/// A report of whether a position is durable. It is due when that is so, or when its time is over.
#[derive(Debug)]
pub(crate) struct DelayedReport {
    pub to: CoreId,
    /// Which connection of that core waits for it.
    pub conn: ConnId,
    pub request_id: RequestId,
    pub request_bytes: usize,
    pub durable_position: DurablePosition,
    /// When it is sent at the earliest and at the latest, monotonic microseconds.
    pub due_us: Range<u64>,
}

/// The links of a core.
#[derive(Debug)]
pub(crate) struct Peers {
    /// One for each core of the node, this one too.
    pub links: Vec<PeerLink>,
    /// Requests that wait for the next turn.
    pub unserved: VecDeque<Unserved>,
    /// Requests of ordinary commands in flight to one other core, at most.
    pub credit: u32,
    /// By level: those that wait for storage alone, then those that wait for replicas, too. A
    /// replica that hangs must not delay the others.
    pub gated_responses: [VecDeque<GatedResponse>; 4],
    /// Bytes of all that ever was among them (wraps).
    pub gated_bytes: usize,
    /// Counts the large ones that are among them now.
    gated_memory: Reservation,
    /// Bytes of the large responses that were made in this turn.
    pub large_bytes_in_turn: usize,
    /// Reports that are not due yet.
    pub delayed_reports: Vec<DelayedReport>,
}

impl Peers {
    /// Idle links, whose messages have at most so many bytes of requests. Large responses that
    /// wait for a commit count in `responses`.
    pub(crate) fn new(
        cores: u16,
        credit: u32,
        message_bytes_max: usize,
        responses: &MemoryCounter,
    ) -> Self {
        Self {
            links: (0..cores).map(|_| PeerLink::new(message_bytes_max)).collect(),
            unserved: VecDeque::new(),
            credit: credit.max(1),
            gated_responses: Default::default(),
            gated_bytes: 0,
            gated_memory: responses.reserve(0),
            large_bytes_in_turn: 0,
            delayed_reports: Vec::new(),
        }
    }

    /// Keeps a response until it is durable.
    pub(crate) fn keep_gated(&mut self, gated: GatedResponse) {
        self.gated_bytes = self.gated_bytes.wrapping_add(gated.bytes.len());
        self.gated_memory.resize(self.gated_memory.bytes() + gated.large_bytes());
        let DurablePosition { level, copied, .. } = gated.durable_position;
        self.gated_responses[level as usize + 2 * usize::from(copied > 0)].push_back(gated);
    }

    /// A response that was kept leaves, or is dropped.
    pub(crate) fn release_gated(&mut self, gated: &GatedResponse) {
        self.gated_memory.resize(self.gated_memory.bytes() - gated.large_bytes());
    }

    /// Bytes of responses to a core that were written so far, in this turn or for later.
    pub(crate) fn response_bytes(&mut self, to: CoreId) -> usize {
        self.links[to.index()].outbox.response_bytes().len().wrapping_add(self.gated_bytes)
    }

    /// Whether nothing is in flight.
    pub(crate) fn are_quiet(&self) -> bool {
        self.unserved.is_empty()
            && self.gated_responses.iter().all(VecDeque::is_empty)
            && self.delayed_reports.is_empty()
            && self.links.iter().all(|link| link.outbox.is_empty() && link.outstanding == 0)
    }
}
