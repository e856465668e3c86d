//! The reply queue of a connection. Replies are sent in request order, and none before the log is
//! durable up to the position that it depends on.
//!
//! ```text
//!  requests   1   2   3 │ 4      5      6      7            4 runs on another core: later replies are parked
//!             ▼   ▼   ▼ │ wait   ready  wait   ready
//!  out  [ r1  r2  r3 ]  │ slots ───────────────────▶        parked [ r5 r7 ]
//!             ▲         │
//!             gate: nothing from here on is sent before its position is durable
//! ```
//!
//! While no reply is pending, replies are encoded directly into `out`. When the oldest pending
//! reply arrives, it is appended to `out`, followed by the ready ones after it. A reply whose data
//! is not durable yet (it needs a *commit*) is preceded by a *gate*, unless the last gate already
//! covers it. A gate opens when the *watermarks*, how far the log is written, synced and
//! replicated, reach its position. The first closed gate limits what may be sent.
//!
//! A transaction writes its reply in parts, and learns only at its end what that waits for
//! (`parts`).
//!
//! Long values are not copied to `out`, and a full `out` is not grown. Both become *pieces*, which
//! are sent before it (`pieces`). Offsets count the *ready* bytes: those pieces, and then `out`.
//!
//! Invariants: `slots` is empty, or its first is waiting. `parked` is empty when `slots` is.
//! Otherwise it has at most twice the bytes of the parked replies, plus a small constant.

mod audited;
mod parts;
mod pieces;

use std::collections::VecDeque;

use eagle_pmem::test_hooks::sizes;
use eagle_resp::ReplyReferences;

pub use self::pieces::{PieceWriter, WriteProgress};
use self::{parts::OpenReply, pieces::QueuedPieces};
use crate::{
    audit::PendingAudit,
    core::metrics::{errors::ReplyOrigin, stats::CoreStats},
    engine::durability::commit_gate::{DurablePosition, DurableWatermarks},
};

/// An idle connection does not retain buffers with more capacity than this.
const RETAINED_BYTES_MAX: usize = 16 << 10;
/// The high and low watermarks for replies queued after a pending one. Execution stops at the first
/// and resumes below the second, so a client cannot grow the queue.
const SLOT_WATERMARKS: [usize; 2] = [4096, 2048];

/// Which replies `CLIENT REPLY` suppresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MuteMode {
    /// None: all replies are sent.
    #[default]
    Unmuted,
    /// The reply to this request.
    This,
    /// The replies to this request and the next.
    ThisAndNext,
    /// The reply to the next request.
    Next,
    /// All replies.
    All,
}

#[derive(Debug)]
enum ReplySlot {
    /// Another core or a multi-core command (a fan-out) will fill it. A muted slot stays empty.
    Pending { is_muted: bool, has_effect: bool, writes: bool, origin: ReplyOrigin },
    /// Its reply is in `parked` or in pieces, and waits for this position.
    Ready { start: usize, end: usize, gate: Option<DurablePosition>, is_push: bool },
}

impl ReplySlot {
    fn pending(is_muted: bool, origin: ReplyOrigin) -> Self {
        Self::Pending { is_muted, has_effect: true, writes: false, origin }
    }
}

#[derive(Debug)]
struct ReplyGate {
    /// The offset of the first gated byte among the ready bytes.
    from: usize,
    /// The position that must be durable first.
    durable_position: DurablePosition,
}

/// The outgoing replies of one connection.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    pieces: Option<Box<QueuedPieces>>,
    /// The unsent bytes of all pieces, and of those that precede `out`.
    piece_bytes: usize,
    ready_piece_bytes: usize,
    out: Vec<u8>,
    gates: VecDeque<ReplyGate>,
    slots: VecDeque<ReplySlot>,
    /// The reply that is being written in parts.
    open_reply: Option<OpenReply>,
    /// No ready byte is ever sent from this offset on.
    cutoff: Option<usize>,
    parked: Vec<u8>,
    /// Bytes of `parked` that no slot uses any more.
    parked_garbage: usize,
    /// Slots whose requests may still take effect.
    pending_effects: u32,
    /// Slots whose requests may still write.
    pending_writes: usize,
    /// Slots whose replies are pending.
    pending_count: usize,
    /// The sequence number of the request in `slots[0]`.
    first_request: u32,
    /// Bytes passed to the runtime that the kernel has not accepted yet.
    in_flight_bytes: usize,
    /// Bytes of that send that the kernel has accepted. They stay in its buffer until it ends.
    accepted_bytes: usize,
    mute: MuteMode,
    /// Whether any reply was an error since the last call of `rotate_errors`, and before it.
    has_error: [bool; 2],
    /// How many errors it has counted.
    pub(crate) error_count: u64,
    /// The request that the next replies and slots belong to.
    pub(crate) origin: ReplyOrigin,
    /// The errors that are not counted yet.
    errors: Vec<(ReplyOrigin, Vec<u8>)>,
    /// The audited commands whose replies are pending, with their sequence numbers.
    audits: Vec<(u32, PendingAudit)>,
}

impl ReplyQueue {
    /// Encodes a reply that is available now. `write` appends to the given buffer, and returns the
    /// durable position that the reply waits for.
    #[inline]
    pub fn write_ready(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Option<DurablePosition>) {
        self.write_referring(|out, _| write(out));
    }

    /// The same for a reply that may refer to shared bytes.
    #[inline]
    pub(crate) fn write_referring(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>, &mut ReplyReferences) -> Option<DurablePosition>,
    ) {
        if self.out.len() > 2 * RETAINED_BYTES_MAX && self.slots.is_empty() {
            self.grow_or_rotate();
        }
        let (is_muted, is_next) = (self.is_muted(), self.slots.is_empty());
        let buffer = if is_next && !is_muted { &mut self.out } else { &mut self.parked };
        let (start, mut references) = (buffer.len(), ReplyReferences::default());
        let gate = write(buffer, &mut references);
        if !references.is_empty() {
            let pieces = references.into_pieces(buffer, start);
            buffer.truncate(start);
            buffer.shrink_to(RETAINED_BYTES_MAX.max(2 * start));
            return self.write_pieces(pieces, gate);
        }
        self.has_error[0] |=
            record_error(&mut self.errors, self.origin, &buffer[start.min(buffer.len())..]);
        if is_muted {
            self.parked.truncate(start);
            self.parked.shrink_to(2 * start);
            self.advance_mute();
            // The next reply tells the client that this request is done.
            if is_next {
                self.gate_at_end(gate);
            } else if gate.is_some() {
                self.park(start, gate, false);
            }
        } else if is_next {
            self.add_gate(self.ready_piece_bytes + start, gate);
        } else {
            self.park(start, gate, false);
        }
    }

    /// Adds a slot for the bytes of `parked` from `start` on.
    #[inline]
    fn park(&mut self, start: usize, gate: Option<DurablePosition>, is_push: bool) {
        self.slots.push_back(ReplySlot::Ready { start, end: self.parked.len(), gate, is_push });
    }

    /// Whether no ready byte waits for a commit, or for the end of its transaction.
    #[inline]
    fn is_ungated(&self) -> bool {
        self.gates.is_empty() && self.withheld_from().is_none()
    }

    /// Counts the errors among the replies since the last call.
    #[inline]
    pub(crate) fn count_errors(&mut self, stats: &mut CoreStats) {
        while let Some((origin, line)) = self.errors.pop() {
            stats.count_error(origin, &line);
            self.error_count += 1;
        }
    }

    /// Whether any reply was an error since the last call but one.
    pub(crate) fn rotate_errors(&mut self) -> bool {
        let [recent, earlier] = self.has_error;
        self.has_error = [false, recent];
        recent || earlier
    }

    /// Records an error that is not at the start of its slot.
    pub(crate) fn record_inner_error(&mut self) {
        self.has_error[0] = true;
    }

    /// Grows or rotates `out` once it holds many bytes.
    #[cold]
    fn grow_or_rotate(&mut self) {
        if self.out.len() >= sizes::REPLY_BUFFER_BYTES.get() {
            self.rotate_out();
        } else if self.out.capacity() < sizes::REPLY_BUFFER_BYTES.get() {
            self.out.reserve(sizes::REPLY_BUFFER_BYTES.get() + RETAINED_BYTES_MAX - self.out.len());
        }
    }

    /// Reserves a slot for a later reply. Returns the request's sequence number for
    /// [`Self::fill_slot`].
    pub fn reserve_slot(&mut self) -> u32 {
        let request = self.first_request.wrapping_add(self.slots.len() as u32);
        let is_muted = self.mute != MuteMode::Unmuted;
        self.slots.push_back(ReplySlot::pending(is_muted, self.origin));
        self.pending_effects += 1;
        self.pending_count += 1;
        if is_muted {
            self.advance_mute();
        }
        request
    }

    /// The bytes of the replies that precede all pending ones, and are not being sent.
    #[inline]
    pub(crate) fn ready_bytes(&self) -> usize {
        self.ready_piece_bytes + self.out.len()
    }

    /// Reserves a slot that belongs to no request, and takes no reply.
    pub(crate) fn reserve_empty_slot(&mut self) -> u32 {
        let mute = std::mem::replace(&mut self.mute, MuteMode::All);
        let origin = std::mem::take(&mut self.origin);
        let request = self.reserve_slot();
        (self.mute, self.origin) = (mute, origin);
        request
    }

    /// The sequence number of the last slot.
    #[inline]
    pub(crate) fn last_request(&self) -> u32 {
        self.first_request.wrapping_add(self.slots.len() as u32).wrapping_sub(1)
    }

    /// Records that a pending request has no further effect that others can observe.
    pub(crate) fn mark_applied(&mut self, request: u32) {
        let index = request.wrapping_sub(self.first_request) as usize;
        if let Some(ReplySlot::Pending { has_effect, .. }) = self.slots.get_mut(index) {
            self.pending_effects -= u32::from(std::mem::take(has_effect));
        }
    }

    /// Makes a slot wait for its request to run again. Returns whether it was pending already.
    pub(crate) fn reopen_slot(&mut self, request: u32) -> bool {
        self.mark_applied(request);
        self.pending_effects += 1;
        let slot = &mut self.slots[request.wrapping_sub(self.first_request) as usize];
        match slot {
            ReplySlot::Pending { has_effect, .. } => {
                *has_effect = true;
                true
            }
            ReplySlot::Ready { start, end, .. } => {
                self.parked_garbage += *end - *start;
                self.pending_count += 1;
                *slot = ReplySlot::pending(false, ReplyOrigin::Counted);
                self.remove_parked_pieces(request);
                false
            }
        }
    }

    /// Marks the last reserved request as a possible write.
    pub(crate) fn mark_last_write(&mut self) {
        if let Some(ReplySlot::Pending { writes, .. }) = self.slots.back_mut() {
            self.pending_writes += usize::from(!std::mem::replace(writes, true));
        }
    }

    /// Suppresses replies, starting with this request. `SKIP` is ignored while all replies are off.
    pub fn mute(&mut self, mute: MuteMode) {
        if self.mute != MuteMode::All || mute != MuteMode::ThisAndNext {
            self.mute = mute;
        }
    }

    /// Frees the unsent replies of a closed connection, and suppresses all later ones. Its
    /// transaction may still run for a long time.
    pub(crate) fn discard(&mut self) {
        (self.pieces, self.piece_bytes, self.ready_piece_bytes) = (None, 0, 0);
        (self.out, self.parked, self.parked_garbage) = Default::default();
        self.mute = MuteMode::All;
        self.gates.clear();
        (self.open_reply, self.cutoff) = (None, None);
        for slot in &mut self.slots {
            match slot {
                ReplySlot::Pending { is_muted, .. } => *is_muted = true,
                ReplySlot::Ready { .. } => {
                    *slot = ReplySlot::Ready { start: 0, end: 0, gate: None, is_push: false };
                }
            }
        }
    }

    /// Whether the next reply is suppressed.
    #[inline]
    #[must_use]
    pub fn is_muted(&self) -> bool {
        self.mute != MuteMode::Unmuted
    }

    /// The `CLIENT REPLY` mode for the next reply.
    #[inline]
    pub(crate) fn next_mute(&self) -> MuteMode {
        self.mute
    }

    /// Restores the mode for a request that will be executed again.
    pub(crate) fn restore_mute(&mut self, mute: MuteMode) {
        self.mute = mute;
    }

    /// The same for one whose pending slot stays empty, because its reply will get another.
    pub(crate) fn restore_mute_of(&mut self, request: u32) {
        let slot = self.slots.get(request.wrapping_sub(self.first_request) as usize);
        if matches!(slot, Some(ReplySlot::Pending { is_muted: true, .. })) && !self.is_muted() {
            self.mute = MuteMode::This;
        }
    }

    fn advance_mute(&mut self) {
        self.mute = match self.mute {
            MuteMode::All => MuteMode::All,
            MuteMode::ThisAndNext => MuteMode::Next,
            MuteMode::This | MuteMode::Next | MuteMode::Unmuted => MuteMode::Unmuted,
        };
    }

    /// Fills the slot reserved for `request`. The reply waits for no commit other than `gate`.
    pub fn fill_slot(&mut self, request: u32, reply: &[u8], gate: Option<DurablePosition>) {
        let index = request.wrapping_sub(self.first_request) as usize;
        let ReplySlot::Pending { is_muted, has_effect, writes, origin } = self.slots[index] else {
            unreachable!("a reply fills a pending slot")
        };
        self.pending_effects -= u32::from(has_effect);
        self.pending_writes -= usize::from(writes);
        self.pending_count -= 1;
        self.has_error[0] |= record_error(&mut self.errors, origin, reply);
        if !self.audits.is_empty() {
            self.finish_audit(request, reply);
        }
        let reply = if is_muted { &[][..] } else { reply };
        if index > 0 {
            let start = self.parked.len();
            self.parked.extend_from_slice(reply);
            self.slots[index] =
                ReplySlot::Ready { start, end: self.parked.len(), gate, is_push: false };
            return;
        }
        self.gate_at_end(gate);
        self.out.extend_from_slice(reply);
        self.advance();
        while let Some(&ReplySlot::Ready { start, end, gate, .. }) = self.slots.front() {
            self.gate_at_end(gate);
            self.out.extend_from_slice(&self.parked[start..end]);
            self.unpark_pieces(self.first_request);
            self.parked_garbage += end - start;
            self.advance();
        }
        if self.slots.is_empty() {
            self.parked.clear();
            self.parked.shrink_to(RETAINED_BYTES_MAX);
            self.parked_garbage = 0;
        } else if self.parked_garbage > RETAINED_BYTES_MAX
            && self.parked_garbage > self.parked.len() / 2
        {
            self.compact_parked();
        }
    }

    /// Compacts the parked replies. A client that never stops sending may always have a pending
    /// reply, so the buffer may never empty.
    fn compact_parked(&mut self) {
        let mut parked = Vec::with_capacity(self.parked.len() - self.parked_garbage);
        for slot in &mut self.slots {
            if let ReplySlot::Ready { start, end, .. } = slot {
                let from = parked.len();
                parked.extend_from_slice(&self.parked[*start..*end]);
                (*start, *end) = (from, parked.len());
            }
        }
        self.parked = parked;
        self.parked_garbage = 0;
    }

    fn advance(&mut self) {
        self.slots.pop_front();
        self.first_request = self.first_request.wrapping_add(1);
    }

    fn gate_at_end(&mut self, gate: Option<DurablePosition>) {
        self.add_gate(self.ready_bytes(), gate);
    }

    #[inline(always)]
    fn add_gate(&mut self, from: usize, durable_position: Option<DurablePosition>) {
        let Some(durable_position) = durable_position else { return };
        match self.gates.back_mut() {
            Some(last) if last.durable_position.covers(durable_position) => {}
            // Muted requests add no bytes, so no limit would bound their gates.
            Some(last) if last.from == from && durable_position.covers(last.durable_position) => {
                last.durable_position = durable_position;
            }
            _ => self.gates.push_back(ReplyGate { from, durable_position }),
        }
    }

    /// Removes the first gates, as far as their positions are reached.
    #[inline]
    pub(crate) fn open_gates(&mut self, watermarks: DurableWatermarks) {
        while self.gates.front().is_some_and(|gate| watermarks.covers(gate.durable_position)) {
            self.gates.pop_front();
        }
    }

    /// How many ready bytes may be sent.
    #[inline]
    fn sendable_len(&self, watermarks: DurableWatermarks) -> usize {
        let closed = self.gates.iter().find(|gate| !watermarks.covers(gate.durable_position));
        let end = self.withheld_from().unwrap_or(self.ready_bytes());
        closed.map_or(end, |gate| gate.from.min(end)).min(self.cutoff.unwrap_or(usize::MAX))
    }

    /// Lets only the bytes leave that may be sent now, even if later gates open.
    pub(super) fn cut_off(&mut self, watermarks: DurableWatermarks) {
        self.cutoff = Some(self.sendable_len(watermarks));
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cutoff.is_some()
    }

    /// Whether bytes before a cutoff have yet to reach the kernel.
    pub(super) fn has_last_replies(&self) -> bool {
        self.cutoff.is_some_and(|cutoff| cutoff + self.in_flight_bytes > 0)
    }

    /// Moves the sendable bytes into `into`, which must be empty. Returns false if there are none,
    /// they are in pieces, or a send is in flight. Call [`Self::mark_sent`] as the kernel accepts
    /// the bytes.
    pub fn take_sendable(&mut self, watermarks: DurableWatermarks, into: &mut Vec<u8>) -> bool {
        debug_assert!(into.is_empty());
        if self.in_flight_bytes > 0 || self.has_ready_pieces() {
            return false;
        }
        self.open_gates(watermarks);
        let len = self.sendable_len(watermarks);
        if len == self.out.len() {
            std::mem::swap(&mut self.out, into);
        } else {
            into.extend_from_slice(&self.out[..len]);
            self.out.drain(..len);
        }
        self.shift_offsets(len);
        self.in_flight_bytes = into.len();
        self.in_flight_bytes > 0
    }

    /// Takes all ready replies, durable or not, with the position that they wait for.
    pub(crate) fn take_all(&mut self) -> (Vec<u8>, Option<DurablePosition>) {
        let durable_position =
            self.gates.drain(..).map(|gate| gate.durable_position).reduce(DurablePosition::and);
        match self.has_ready_pieces() {
            true => (eagle_resp::pieces::concat(self.take_ready_pieces()), durable_position),
            false => (std::mem::take(&mut self.out), durable_position),
        }
    }

    /// Records that the kernel has accepted `bytes` of the send in flight.
    pub fn mark_sent(&mut self, bytes: usize) {
        self.in_flight_bytes -= bytes.min(self.in_flight_bytes);
        self.accepted_bytes =
            if self.in_flight_bytes > 0 { self.accepted_bytes + bytes } else { 0 };
    }

    /// Whether something may be sent now.
    #[must_use]
    pub fn is_sendable(&self, watermarks: DurableWatermarks) -> bool {
        self.in_flight_bytes == 0 && self.sendable_len(watermarks) > 0
    }

    /// Whether replies wait for a commit, in `out` or parked.
    #[must_use]
    pub fn awaits_durability(&self, watermarks: DurableWatermarks) -> bool {
        let parked = |slot: &ReplySlot| match slot {
            ReplySlot::Ready { gate, .. } => gate.is_some_and(|gate| !watermarks.covers(gate)),
            _ => false,
        };
        self.gates.iter().any(|gate| !watermarks.covers(gate.durable_position))
            || self.slots.iter().any(parked)
    }

    /// Bytes not yet taken by the kernel, including replies that wait or are parked.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.piece_bytes + self.out.len() + self.parked.len() - self.parked_garbage
            + self.in_flight_bytes
    }

    /// Memory of the buffers in bytes, without shared bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let send_buffer = self.in_flight_bytes + self.accepted_bytes;
        let pieces = self
            .pieces
            .as_ref()
            .map_or(0, |queued| self.piece_bytes - self.shared_bytes() + queued.overhead());
        pieces + self.out.capacity() + self.parked.capacity() + send_buffer
    }

    /// Whether there are no pending or unsent replies, and no gates. Those refer to this core's
    /// log, so a connection cannot move with them.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.slots.is_empty() && self.unsent_bytes() == 0 && self.is_ungated()
    }

    /// Whether so many replies are queued after a pending one that no further request may start.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.slots.len() >= SLOT_WATERMARKS[0]
    }

    /// Whether the queue has drained enough for further requests.
    #[must_use]
    pub fn has_free_slots(&self) -> bool {
        self.slots.len() < SLOT_WATERMARKS[1]
    }

    /// Whether replies from other cores or fan-outs are pending.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        !self.slots.is_empty()
    }

    /// How many replies from other cores or fan-outs are pending.
    #[must_use]
    pub(crate) fn pending_count(&self) -> usize {
        self.pending_count
    }

    /// Whether requests may still take effect elsewhere.
    #[must_use]
    pub fn has_pending_effects(&self) -> bool {
        self.pending_effects > 0
    }

    /// How many they are.
    pub(crate) fn pending_effect_count(&self) -> usize {
        self.pending_effects as usize
    }

    /// How many requests may still write.
    pub(crate) fn pending_write_count(&self) -> usize {
        self.pending_writes
    }

    /// Supplies a spare buffer if `out` was taken for sending, so that the connection does not
    /// allocate.
    pub fn supply_buffer(&mut self, buffer: impl FnOnce() -> Vec<u8>) {
        if self.out.capacity() == 0 {
            self.out = buffer();
        }
    }

    /// Returns the spare buffer if it is still empty.
    pub fn reclaim_buffer(&mut self) -> Option<Vec<u8>> {
        (self.out.is_empty() && self.out.capacity() > 0).then(|| std::mem::take(&mut self.out))
    }
}

/// Returns whether a reply is an error, and if so adds the start of its line to `errors`.
#[inline]
fn record_error(
    errors: &mut Vec<(ReplyOrigin, Vec<u8>)>,
    origin: ReplyOrigin,
    reply: &[u8],
) -> bool {
    let [b'-', line @ ..] = reply else { return false };
    if !matches!(origin, ReplyOrigin::Counted) {
        errors.push((origin, line[..line.len().min(64)].to_vec()));
    }
    true
}

#[cfg(test)]
mod tests;
