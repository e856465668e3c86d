//! Peer links: the state of the requests in flight between a core and each other core.

use std::{
    collections::VecDeque,
    ops::{Index, IndexMut, Range},
};

use eagle_pmem::{LogPosition, test_hooks::sizes};
use eagle_resp::{ReplyPiece, pieces};
use eagle_shard::{
    memory::reservation::{MemoryCounter, MemoryReservation},
    spec::CommandTraits,
};
use smallvec::SmallVec;

use super::{message::PeerMessage, outbox::PeerOutbox};
use crate::{
    core::rpc::message::{LARGE_BUFFER_BYTES, OrderNotice, PeerResponse},
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        request::{PipelineRole, RequestContext, RequestId},
    },
    origin::{ConnId, CoreId},
};

/// Like [`sizes::IN_FLIGHT_BYTES_MAX`], for the arguments of requests that each have more than
/// [`MANY_ARGS`], and only for further such requests. A shard serves them in order, at up to 2 us
/// for each argument, so other requests wait for some milliseconds at most.
const IN_FLIGHT_ARGS_MAX: usize = 4096;
pub(crate) const MANY_ARGS: usize = 64;
/// An expensive command counts as at least so many arguments.
const EXPENSIVE_ARGS: usize = IN_FLIGHT_ARGS_MAX / 8;

/// What a request counts towards the limit on arguments in flight.
#[inline]
pub(crate) fn weighted_args(context: &RequestContext<'_>) -> usize {
    let is_expensive = context.meta.spec.traits.contains(CommandTraits::EXPENSIVE);
    context.args.len().max(if is_expensive { EXPENSIVE_ARGS } else { 0 })
}

/// A core's side of its link to another core.
#[derive(Debug)]
pub(crate) struct PeerLink {
    /// The messages to send at the end of the event loop turn.
    pub outbox: PeerOutbox,
    /// Requests without a response yet.
    pub outstanding: u32,
    /// Bytes of their arguments.
    pub outstanding_bytes: usize,
    /// Those with more than [`MANY_ARGS`], and how many they have.
    pub outstanding_args: Vec<(RequestId, usize)>,
    /// Connections that wait for credit: until fewer requests are in flight.
    pub credit_waiters: VecDeque<ConnId>,
    /// The unlock requests that this core has sent to the other, and has served for it. Comparing
    /// them shows whether one is still in flight.
    pub unlocks_sent: UnlockCounts,
    pub unlocks_served: UnlockCounts,
    /// It is in [`LinkTable::active_ids`].
    is_active: bool,
}

/// The links to all cores, by their index. Any mutable access makes a link *active* until its
/// outbox is found empty. A turn visits only those, so its cost does not grow with the shards.
#[derive(Debug)]
pub(crate) struct LinkTable {
    links: Vec<PeerLink>,
    pub(crate) active_ids: Vec<CoreId>,
}

impl LinkTable {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PeerLink> {
        self.links.iter()
    }

    /// The links that may have something to send.
    pub(crate) fn active(&self) -> impl Iterator<Item = &PeerLink> {
        self.active_ids.iter().map(|id| &self.links[id.index()])
    }

    /// Calls `send` with each of them.
    pub(crate) fn flush(&mut self, mut send: impl FnMut(CoreId, &mut PeerLink)) {
        self.active_ids.retain(|id| {
            let link = &mut self.links[id.index()];
            send(*id, link);
            link.is_active = !link.outbox.is_empty();
            link.is_active
        });
    }
}

impl Index<usize> for LinkTable {
    type Output = PeerLink;

    #[inline]
    fn index(&self, index: usize) -> &PeerLink {
        &self.links[index]
    }
}

impl IndexMut<usize> for LinkTable {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut PeerLink {
        let link = &mut self.links[index];
        if !link.is_active {
            link.is_active = true;
            self.active_ids.push(CoreId(index as u16));
        }
        link
    }
}

/// Counts unlock requests by connection. Several connections share a counter.
#[derive(Debug, Default)]
pub(crate) struct UnlockCounts([u32; 16]);

impl UnlockCounts {
    /// The count for a connection.
    pub(crate) fn get(&self, conn: ConnId) -> u32 {
        self.0[conn.index as usize % self.0.len()]
    }

    /// Counts a request.
    pub(crate) fn count(&mut self, conn: ConnId) {
        let count = &mut self.0[conn.index as usize % self.0.len()];
        *count = count.wrapping_add(1);
    }
}

impl PeerLink {
    /// An idle link, whose messages have at most `message_bytes_max` bytes of requests.
    pub(crate) fn new(message_bytes_max: usize) -> Self {
        Self {
            outbox: PeerOutbox::new(message_bytes_max),
            outstanding: 0,
            outstanding_bytes: 0,
            outstanding_args: Vec::new(),
            credit_waiters: VecDeque::new(),
            unlocks_sent: UnlockCounts::default(),
            unlocks_served: UnlockCounts::default(),
            is_active: false,
        }
    }

    /// Whether an ordinary command may send another request.
    pub(crate) fn has_credit(&self, credit: u32) -> bool {
        self.outstanding < credit && self.outstanding_bytes < sizes::IN_FLIGHT_BYTES_MAX.get()
    }

    /// The same for a request with more than [`MANY_ARGS`].
    pub(crate) fn has_credit_for_args(&self) -> bool {
        self.outstanding_args.iter().map(|(_, args)| args).sum::<usize>() < IN_FLIGHT_ARGS_MAX
    }

    /// Counts the response to a request.
    #[inline]
    pub(crate) fn return_credit(&mut self, response: &PeerResponse) {
        self.outstanding -= u32::from(!response.is_after_offload);
        self.outstanding_bytes -= response.request_bytes;
        self.outstanding_args.retain(|(id, _)| *id != response.request_id);
    }

    /// Counts a request of this size that will get a response.
    pub(crate) fn expect_response(&mut self, bytes: usize) {
        self.outstanding += 1;
        self.outstanding_bytes += bytes;
    }
}

/// A received message with requests that have not been served yet.
#[derive(Debug)]
pub(crate) struct UnservedMessage {
    pub from: CoreId,
    pub message: Box<PeerMessage>,
    /// The index of the first unserved request.
    pub next: usize,
}

impl UnservedMessage {
    pub(crate) fn is_served(&self) -> bool {
        self.next == self.message.requests.len()
    }
}

/// The bytes of a response. That of a write is short, and needs no allocation.
pub(crate) type ResponseBytes = SmallVec<u8, 16>;

/// A response that waits until the log is durable up to `durable_position`.
#[derive(Debug)]
pub(crate) struct GatedResponse {
    pub to: CoreId,
    pub request_id: RequestId,
    /// The size of the request. `None` if it has already had a response, because the client was
    /// blocked.
    pub request_bytes: Option<usize>,
    pub durable_position: DurablePosition,
    /// The in-sync replicas may lack the data that it exposes.
    pub is_unreplicated: bool,
    pub bytes: ResponseBytes,
    /// If not empty, the response in pieces, instead of `bytes`.
    pub pieces: Vec<ReplyPiece>,
    /// As in [`PeerResponse`].
    pub is_after_offload: bool,
}

impl GatedResponse {
    /// Its size if it is large, or else 0.
    fn large_bytes(&self) -> usize {
        let bytes = self.bytes.len() + pieces::owned_len(&self.pieces);
        if bytes >= LARGE_BUFFER_BYTES { bytes } else { 0 }
    }
}

/// A core's part of `WAITAOF`: a report on whether a log position is durable. It is due once that
/// is so, or at its deadline.
#[derive(Debug)]
pub(crate) struct DelayedReport {
    pub request: ReportRequest,
    pub durable_position: DurablePosition,
    /// The earliest and latest time to send it, in monotonic microseconds.
    pub report_window_us: Range<u64>,
}

/// A `CLIENT KILL` that this core has yet to report on. Each core kills its own clients, and
/// reports their number to the killer's core.
#[derive(Debug)]
pub(crate) struct PendingKill {
    pub request: ReportRequest,
    pub killed: u64,
    /// The killed clients with writes in progress.
    pub writers: Vec<ConnId>,
    pub deadline_us: u64,
}

/// The links of a core.
#[derive(Debug)]
pub(crate) struct PeerLinks {
    /// One for each core of the node, including this one.
    pub links: LinkTable,
    /// Requests that wait for the next turn.
    pub unserved_messages: VecDeque<UnservedMessage>,
    /// The maximum requests of ordinary commands in flight to one other core.
    pub credit: u32,
    /// One queue per durability level (written, synced) for responses that only wait for storage,
    /// then the same for those that also wait for replicas. A hung replica must not delay the
    /// others.
    pub gated_responses: [VecDeque<GatedResponse>; 4],
    /// The requests with gated responses that are reported as applied once the log is written.
    unreported: Vec<(CoreId, RequestId, LogPosition)>,
    /// The total bytes of the responses that were gated or in pieces (wraps).
    pub separate_bytes: usize,
    /// Accounts for the large responses that are in them now.
    gated_memory: MemoryReservation,
    /// Bytes of the large responses produced in this turn.
    pub large_bytes_in_turn: usize,
    /// Reports that are not due yet.
    pub delayed_reports: Vec<DelayedReport>,
    pub pending_kills: Vec<PendingKill>,
}

impl PeerLinks {
    /// Idle links, whose messages have at most `message_bytes_max` bytes of requests. Large gated
    /// responses are accounted in `responses`.
    pub(crate) fn new(
        cores: u16,
        credit: u32,
        message_bytes_max: usize,
        responses: &MemoryCounter,
    ) -> Self {
        Self {
            links: LinkTable {
                links: (0..cores).map(|_| PeerLink::new(message_bytes_max)).collect(),
                active_ids: Vec::new(),
            },
            unserved_messages: VecDeque::new(),
            credit: credit.max(1),
            gated_responses: Default::default(),
            unreported: Vec::new(),
            separate_bytes: 0,
            gated_memory: responses.reserve(0),
            large_bytes_in_turn: 0,
            delayed_reports: Vec::new(),
            pending_kills: Vec::new(),
        }
    }

    /// Holds a response until it is durable.
    pub(crate) fn push_gated(&mut self, gated: GatedResponse) {
        self.separate_bytes = self.separate_bytes.wrapping_add(gated.bytes.len());
        self.gated_memory.resize(self.gated_memory.bytes() + gated.large_bytes());
        let DurablePosition { level, replica_batch, .. } = gated.durable_position;
        self.gated_responses[level as usize + 2 * usize::from(replica_batch > 0)].push_back(gated);
    }

    /// Lets a pipeline continue before a response that waits for a sync.
    #[inline]
    pub(crate) fn report_when_applied(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        role: PipelineRole,
        gate: DurablePosition,
    ) {
        if role != PipelineRole::Single && gate.level == DurabilityLevel::Synced {
            self.unreported.push((to, request_id, gate.position));
        }
    }

    /// Reports the requests that are applied, given how far the log is written.
    pub(crate) fn report_applied(&mut self, written: LogPosition) {
        for (to, id, _) in self.unreported.extract_if(.., |(.., position)| *position <= written) {
            self.links[to.index()].outbox.growing().order_notices.push((id, OrderNotice::Applied));
        }
    }

    /// Releases the memory of a gated response that is sent or dropped.
    pub(crate) fn release_gated(&mut self, gated: &GatedResponse) {
        self.gated_memory.resize(self.gated_memory.bytes() - gated.large_bytes());
    }

    /// The response bytes produced for a core so far, whether in the outbox's buffer or not.
    pub(crate) fn response_bytes(&mut self, to: CoreId) -> usize {
        self.links[to.index()].outbox.response_bytes().len().wrapping_add(self.separate_bytes)
    }

    /// Whether nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.unserved_messages.is_empty()
            && self.gated_responses.iter().all(VecDeque::is_empty)
            && self.delayed_reports.is_empty()
            && self.links.iter().all(|link| link.outbox.is_empty() && link.outstanding == 0)
    }
}

/// A client's request for a report that this core sends later, such as once it is quiescent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportRequest {
    /// The client's core and connection.
    pub from: CoreId,
    pub conn: ConnId,
    /// The request's ID and size in bytes.
    pub request_id: RequestId,
    pub request_bytes: usize,
}
