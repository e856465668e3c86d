//! The reply queue of a connection. Replies are sent in request order, and none before its durable
//! position is reached.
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
//! reply arrives, it is appended to `out`, followed by the ready ones after it. A reply that needs
//! a commit is preceded by a gate, unless the last gate already covers it. The first closed gate
//! limits what may be sent.
//!
//! Many large replies are not collected in one buffer, which would be reallocated as it grows. A
//! full buffer is moved to `full` and sent first.
//!
//! Invariants: `slots` is empty, or its first is waiting. `parked` is empty when `slots` is.
//! Otherwise it has at most twice the bytes of the parked replies, plus a small constant.

use std::collections::VecDeque;

use crate::core::durability::commit_gate::{DurablePosition, Reached};

/// An idle connection does not retain buffers with more capacity than this.
const KEPT_MAX: usize = 16 << 10;
/// The size at which a buffer is full: as much as the kernel accepts at once.
const FULL: usize = 256 << 10;
/// The high and low watermarks for replies queued after a pending one. Execution stops at the first
/// and resumes below the second, so a client cannot grow the queue.
const PLACES: [usize; 2] = [4096, 2048];

/// Which replies `CLIENT REPLY` suppresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mute {
    /// None: all replies are sent.
    #[default]
    Off,
    /// The reply to this request.
    This,
    /// The replies to this request and the next.
    ThisAndNext,
    /// The reply to the next request.
    Next,
    /// All replies.
    On,
}

#[derive(Debug)]
enum Slot {
    /// Another core or a fan-out will fill it. A muted slot stays empty.
    Waiting { is_muted: bool, has_effect: bool, writes: bool },
    /// Its reply is in `parked` and waits for this position.
    Ready { start: usize, end: usize, gate: Option<DurablePosition> },
}

#[derive(Debug)]
struct Gate {
    /// The offset of the first gated byte in `out`.
    from: usize,
    /// The position that must be durable first.
    durable_position: DurablePosition,
}

/// The outgoing replies of one connection.
#[derive(Debug, Default)]
pub struct Replies {
    /// Full buffers, which are sent before `out` and need no further commit, and their total size.
    full: VecDeque<Vec<u8>>,
    full_bytes: usize,
    out: Vec<u8>,
    gates: VecDeque<Gate>,
    slots: VecDeque<Slot>,
    parked: Vec<u8>,
    /// Bytes of `parked` that no slot uses any more.
    unparked: usize,
    /// Slots whose requests may still take effect.
    effects: u32,
    /// Slots whose requests may still write.
    writes: usize,
    /// Slots whose replies are pending.
    awaited: usize,
    /// The sequence number of the request in `slots[0]`.
    first: u32,
    /// Bytes passed to the runtime that the kernel has not accepted yet.
    in_flight: usize,
    mute: Mute,
}

impl Replies {
    /// Encodes a reply that is available now. `write` appends to the given buffer, and returns the
    /// durable position that the reply waits for.
    pub fn now(&mut self, write: impl FnOnce(&mut Vec<u8>) -> Option<DurablePosition>) {
        if self.mute != Mute::Off {
            // The command is still executed.
            write(&mut Vec::new());
            self.spend_mute();
        } else if self.slots.is_empty() {
            if self.out.len() > 2 * KEPT_MAX {
                self.make_room();
            }
            let from = self.out.len();
            let gate = write(&mut self.out);
            self.gate(from, gate);
        } else {
            let start = self.parked.len();
            let gate = write(&mut self.parked);
            self.slots.push_back(Slot::Ready { start, end: self.parked.len(), gate });
        }
    }

    /// Grows or rotates `out` once it holds many bytes.
    #[cold]
    fn make_room(&mut self) {
        if self.out.len() >= FULL && self.gates.is_empty() {
            self.full_bytes += self.out.len();
            self.full.push_back(std::mem::take(&mut self.out));
        } else if self.out.capacity() < FULL {
            self.out.reserve(FULL + KEPT_MAX - self.out.len());
        }
    }

    /// Appends a push message after the replies so far. It waits for no commit. If the client is
    /// blocked, the message overtakes the single pending reply.
    pub fn push(&mut self, bytes: &[u8], is_waiting: bool) {
        if self.slots.is_empty() || is_waiting && self.slots.len() == 1 {
            self.out.extend_from_slice(bytes);
        } else {
            let start = self.parked.len();
            self.parked.extend_from_slice(bytes);
            self.slots.push_back(Slot::Ready { start, end: self.parked.len(), gate: None });
        }
    }

    /// Reserves a slot for a later reply. Returns the request's sequence number for [`Self::fill`].
    pub fn later(&mut self) -> u32 {
        let request = self.first.wrapping_add(self.slots.len() as u32);
        let is_muted = self.mute != Mute::Off;
        self.slots.push_back(Slot::Waiting { is_muted, has_effect: true, writes: false });
        self.effects += 1;
        self.awaited += 1;
        if is_muted {
            self.spend_mute();
        }
        request
    }

    /// Marks the last reserved request as having no effect that others can observe.
    pub(crate) fn last_has_no_effect(&mut self) {
        if let Some(Slot::Waiting { has_effect, .. }) = self.slots.back_mut() {
            self.effects -= u32::from(std::mem::take(has_effect));
        }
    }

    /// Marks the last reserved request as a possible write.
    pub(crate) fn last_writes(&mut self) {
        if let Some(Slot::Waiting { writes, .. }) = self.slots.back_mut() {
            self.writes += usize::from(!std::mem::replace(writes, true));
        }
    }

    /// Suppresses replies, starting with this request. `SKIP` is ignored while all replies are off.
    pub fn mute(&mut self, mute: Mute) {
        if self.mute != Mute::On || mute != Mute::ThisAndNext {
            self.mute = mute;
        }
    }

    /// Frees the unsent replies of a closed connection, and suppresses all later ones. Its
    /// transaction may still run for a long time.
    pub(crate) fn discard(&mut self) {
        (self.full, self.out, self.parked) = Default::default();
        (self.full_bytes, self.unparked, self.mute) = (0, 0, Mute::On);
        self.gates.clear();
        for slot in &mut self.slots {
            match slot {
                Slot::Waiting { is_muted, .. } => *is_muted = true,
                Slot::Ready { .. } => *slot = Slot::Ready { start: 0, end: 0, gate: None },
            }
        }
    }

    /// Whether the next reply is suppressed.
    #[inline]
    #[must_use]
    pub fn is_muted(&self) -> bool {
        self.mute != Mute::Off
    }

    /// The `CLIENT REPLY` mode for the next reply.
    #[inline]
    pub(crate) fn next_mute(&self) -> Mute {
        self.mute
    }

    /// Restores the mode for a request that will be executed again.
    pub(crate) fn mute_next(&mut self, mute: Mute) {
        self.mute = mute;
    }

    fn spend_mute(&mut self) {
        self.mute = match self.mute {
            Mute::On => Mute::On,
            Mute::ThisAndNext => Mute::Next,
            Mute::This | Mute::Next | Mute::Off => Mute::Off,
        };
    }

    /// Fills the slot reserved for `request`. The reply waits for no commit other than `gate`.
    pub fn fill(&mut self, request: u32, reply: &[u8], gate: Option<DurablePosition>) {
        let index = request.wrapping_sub(self.first) as usize;
        let Slot::Waiting { is_muted, has_effect, writes } = self.slots[index] else {
            unreachable!("a reply fills a pending slot")
        };
        self.effects -= u32::from(has_effect);
        self.writes -= usize::from(writes);
        self.awaited -= 1;
        let (reply, gate) = if is_muted { (&[][..], None) } else { (reply, gate) };
        if index > 0 {
            let start = self.parked.len();
            self.parked.extend_from_slice(reply);
            self.slots[index] = Slot::Ready { start, end: self.parked.len(), gate };
            return;
        }
        self.pass(gate);
        self.out.extend_from_slice(reply);
        self.advance();
        while let Some(&Slot::Ready { start, end, gate }) = self.slots.front() {
            self.pass(gate);
            self.out.extend_from_slice(&self.parked[start..end]);
            self.unparked += end - start;
            self.advance();
        }
        if self.slots.is_empty() {
            self.parked.clear();
            self.parked.shrink_to(KEPT_MAX);
            self.unparked = 0;
        } else if self.unparked > KEPT_MAX && self.unparked > self.parked.len() / 2 {
            self.park_anew();
        }
    }

    /// Like [`Self::fill`], for a reply in pieces. They are not copied if no earlier reply is
    /// pending or gated.
    pub(crate) fn fill_pieces(&mut self, request: u32, pieces: Vec<Vec<u8>>) {
        let is_next = request == self.first && self.gates.is_empty();
        let is_shown = matches!(self.slots.front(), Some(Slot::Waiting { is_muted: false, .. }));
        if pieces.len() == 1 || !is_next || !is_shown {
            return self.fill(request, &pieces.concat(), None);
        }
        if !self.out.is_empty() {
            self.full_bytes += self.out.len();
            self.full.push_back(std::mem::take(&mut self.out));
        }
        self.full_bytes += pieces.iter().map(Vec::len).sum::<usize>();
        self.full.extend(pieces);
        self.fill(request, &[], None);
    }

    /// Compacts the parked replies. A client that never stops sending may always have a pending
    /// reply, so the buffer may never empty.
    fn park_anew(&mut self) {
        let mut parked = Vec::with_capacity(self.parked.len() - self.unparked);
        for slot in &mut self.slots {
            if let Slot::Ready { start, end, .. } = slot {
                let from = parked.len();
                parked.extend_from_slice(&self.parked[*start..*end]);
                (*start, *end) = (from, parked.len());
            }
        }
        self.parked = parked;
        self.unparked = 0;
    }

    fn advance(&mut self) {
        self.slots.pop_front();
        self.first = self.first.wrapping_add(1);
    }

    fn pass(&mut self, gate: Option<DurablePosition>) {
        self.gate(self.out.len(), gate);
    }

    fn gate(&mut self, from: usize, durable_position: Option<DurablePosition>) {
        let Some(mut durable_position) = durable_position else { return };
        // The last gate must imply all earlier ones, because a script checks only that one.
        let copied = self.gates.back().map_or(0, |last| last.durable_position.copied);
        durable_position.copied = durable_position.copied.max(copied);
        if self.gates.back().is_none_or(|last| !last.durable_position.covers(durable_position)) {
            self.gates.push_back(Gate { from, durable_position });
        }
    }

    /// Holds back the last replies until a position is durable.
    pub(crate) fn delay_until_durable(&mut self, durable_position: DurablePosition) {
        if self.out.is_empty()
            && let Some(last) = self.full.pop_back()
        {
            self.full_bytes -= last.len();
            self.out = last;
        }
        let from = self.out.len().saturating_sub(1);
        self.gate(from.max(self.gates.back().map_or(0, |gate| gate.from)), Some(durable_position));
    }

    /// Moves the sendable bytes into `into`, which must be empty. Returns false if there are none,
    /// or a send is in flight. Call [`Self::sent`] as the kernel accepts the bytes.
    pub fn take(&mut self, reached: Reached, into: &mut Vec<u8>) -> bool {
        debug_assert!(into.is_empty());
        if self.in_flight > 0 {
            return false;
        }
        if let Some(full) = self.full.pop_front() {
            self.full_bytes -= full.len();
            self.in_flight = full.len();
            *into = full;
            return true;
        }
        while self.gates.front().is_some_and(|gate| reached.covers(gate.durable_position)) {
            self.gates.pop_front();
        }
        match self.gates.front().map(|gate| gate.from) {
            None => std::mem::swap(&mut self.out, into),
            Some(until) => {
                into.extend_from_slice(&self.out[..until]);
                self.out.drain(..until);
                for gate in &mut self.gates {
                    gate.from -= until;
                }
            }
        }
        self.in_flight = into.len();
        self.in_flight > 0
    }

    /// Takes all ready replies, durable or not, with the last position that they wait for.
    pub(crate) fn take_all(&mut self) -> (Vec<u8>, Option<DurablePosition>) {
        let durable_position = self.gates.drain(..).next_back().map(|gate| gate.durable_position);
        self.full_bytes = 0;
        let out = std::mem::take(&mut self.out);
        if self.full.is_empty() {
            return (out, durable_position);
        }
        let mut all: Vec<u8> = self.full.drain(..).flatten().collect();
        all.extend_from_slice(&out);
        (all, durable_position)
    }

    /// Whether all ready replies, and one more after them, can be sent immediately.
    #[inline]
    pub(crate) fn may_leave_at_once(&self) -> bool {
        self.in_flight == 0
            && self.out.len() <= KEPT_MAX
            && self.gates.is_empty()
            && self.slots.is_empty()
            && self.full.is_empty()
            && self.mute == Mute::Off
    }

    /// Records that all ready replies were sent directly, except for `rest`.
    pub(crate) fn went(&mut self, rest: Vec<u8>) {
        debug_assert!(self.gates.is_empty() && self.slots.is_empty() && self.full.is_empty());
        if rest.is_empty() {
            self.out.clear();
        } else {
            self.out = rest;
        }
    }

    /// Records that the kernel has accepted `bytes` of the send in flight.
    pub fn sent(&mut self, bytes: usize) {
        self.in_flight -= bytes.min(self.in_flight);
    }

    /// Whether something may be sent now.
    #[must_use]
    pub fn sendable(&self, reached: Reached) -> bool {
        self.in_flight == 0 && (!self.full.is_empty() || self.has_passed(reached))
    }

    /// Whether part of `out` can be sent.
    fn has_passed(&self, reached: Reached) -> bool {
        let stops = |gate: &&Gate| !reached.covers(gate.durable_position);
        self.gates.iter().find(stops).map_or(self.out.len(), |gate| gate.from) > 0
    }

    /// Whether replies wait for a commit, in `out` or parked.
    #[must_use]
    pub fn gated(&self, reached: Reached) -> bool {
        let parked = |slot: &Slot| match slot {
            Slot::Ready { gate, .. } => gate.is_some_and(|gate| !reached.covers(gate)),
            _ => false,
        };
        self.gates.iter().any(|gate| !reached.covers(gate.durable_position))
            || self.slots.iter().any(parked)
    }

    /// Bytes not yet taken by the kernel, including replies that wait or are parked.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.full_bytes + self.out.len() + self.parked.len() - self.unparked + self.in_flight
    }

    /// Memory of the buffers in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.full_bytes + self.out.capacity() + self.parked.capacity() + self.in_flight
    }

    /// Whether there are no pending or unsent replies.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.slots.is_empty() && self.unsent() == 0
    }

    /// Whether so many replies are queued after a pending one that no further request may start.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.slots.len() >= PLACES[0]
    }

    /// Whether the queue has drained enough for further requests.
    #[must_use]
    pub fn has_places(&self) -> bool {
        self.slots.len() < PLACES[1]
    }

    /// Whether replies from other cores or fan-outs are pending.
    #[must_use]
    pub fn awaits(&self) -> bool {
        !self.slots.is_empty()
    }

    /// How many replies from other cores or fan-outs are pending.
    #[must_use]
    pub(crate) fn awaited(&self) -> usize {
        self.awaited
    }

    /// Whether requests may still take effect elsewhere.
    #[must_use]
    pub fn awaits_effects(&self) -> bool {
        self.effects > 0
    }

    /// How many requests may still write.
    pub(crate) fn awaited_writes(&self) -> usize {
        self.writes
    }

    /// Supplies a spare buffer if `out` was taken for sending, so that the connection does not
    /// allocate.
    pub fn lend(&mut self, buffer: impl FnOnce() -> Vec<u8>) {
        if self.out.capacity() == 0 {
            self.out = buffer();
        }
    }

    /// Returns the spare buffer if it is still empty.
    pub fn reclaim(&mut self) -> Option<Vec<u8>> {
        (self.out.is_empty() && self.out.capacity() > 0).then(|| std::mem::take(&mut self.out))
    }
}

#[cfg(test)]
mod tests {
    use eagle_pmem::Position;

    use super::*;
    use crate::core::durability::commit_gate::Level;

    fn at(committed: u64) -> Reached {
        Reached::all(Position::from_raw(committed))
    }

    fn take(replies: &mut Replies, committed: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        replies.take(at(committed), &mut bytes);
        replies.sent(bytes.len());
        bytes
    }

    fn put(replies: &mut Replies, reply: &[u8], gate: Option<u64>) {
        replies.now(|out| {
            out.extend_from_slice(reply);
            gate.map(|raw| DurablePosition::new(Position::from_raw(raw), Level::Written))
        });
    }

    #[test]
    fn replies_leave_in_the_order_of_requests() {
        // Two pending replies arrive in reverse order. Replies that were ready meanwhile stay
        // between them.
        let mut replies = Replies::default();
        put(&mut replies, b"1", None);
        let second = replies.later();
        put(&mut replies, b"3", None);
        let fourth = replies.later();
        put(&mut replies, b"5", None);
        assert_eq!(take(&mut replies, 0), b"1");
        replies.fill(fourth, b"4", None);
        assert_eq!(take(&mut replies, 0), b"");
        replies.fill(second, b"2", None);
        assert_eq!(take(&mut replies, 0), b"2345");
        assert!(replies.is_quiet());
    }

    #[test]
    fn what_has_left_takes_no_room_although_replies_are_always_awaited() {
        // A client that never stops sending: whenever a pending reply arrives, the next is already
        // pending.
        let mut replies = Replies::default();
        let local = [b'x'; 1000];
        let mut awaited = replies.later();
        for round in 0_u32..1000 {
            put(&mut replies, &local, None);
            let next = replies.later();
            put(&mut replies, b"behind", None);
            replies.fill(awaited, b"remote", None);
            awaited = next;
            let bytes = take(&mut replies, 0);
            let before: &[u8] = if round == 0 { b"" } else { b"behind" };
            // The replies that were parked earlier are sent first.
            assert!(bytes.starts_with(b"remote") && bytes.ends_with(&local), "round {round}");
            assert_eq!(bytes.len(), 6 + before.len() + local.len(), "round {round}");
            assert_eq!(replies.unsent(), 6, "round {round}");
            assert!(replies.memory() < 100_000, "round {round}: {} bytes", replies.memory());
        }
    }

    #[test]
    fn large_replies_leave_in_order_from_several_buffers() {
        // Also if the last of them, or a small part of a buffer, waits for a commit.
        let mut replies = Replies::default();
        let large = |byte: u8| vec![byte; FULL + 100];
        for byte in *b"abc" {
            put(&mut replies, &large(byte), None);
        }
        put(&mut replies, b"d", Some(10));
        put(&mut replies, &large(b'e'), None);
        assert_eq!(replies.unsent(), 4 * (FULL + 100) + 1);
        assert!(replies.memory() < 7 * FULL, "{}", replies.memory());
        let mut all = Vec::new();
        for committed in [9, 9, 9, 9, 10] {
            assert_eq!(
                replies.sendable(at(committed)),
                all.len() < 3 * (FULL + 100) || committed == 10
            );
            all.extend(take(&mut replies, committed));
        }
        let rest = [&b"d"[..], &large(b'e')].concat();
        assert_eq!(all, [large(b'a'), large(b'b'), large(b'c'), rest].concat());
        assert!(replies.is_quiet());
        // A full buffer can still be gated, or taken all at once.
        put(&mut replies, &large(b'f'), None);
        put(&mut replies, b"", None);
        replies.delay_until_durable(DurablePosition::new(Position::from_raw(20), Level::Written));
        assert_eq!(take(&mut replies, 19).len(), FULL + 99);
        put(&mut replies, &large(b'g'), None);
        assert_eq!(replies.take_all().0.len(), FULL + 101);
        assert!(replies.is_quiet());
    }

    #[test]
    fn nothing_leaves_before_its_commit() {
        // A gate holds back everything after it. Gates open in order, and a parked reply has its
        // own.
        let mut replies = Replies::default();
        put(&mut replies, b"a", None);
        put(&mut replies, b"b", Some(10));
        put(&mut replies, b"c", None);
        let remote = replies.later();
        put(&mut replies, b"e", Some(20));
        assert_eq!(take(&mut replies, 9), b"a");
        replies.fill(remote, b"d", None);
        assert!(!replies.sendable(at(9)));
        assert_eq!(take(&mut replies, 10), b"bcd");
        assert!(replies.gated(at(19)));
        assert_eq!(take(&mut replies, 20), b"e");
    }

    #[test]
    fn a_gate_waits_at_its_level() {
        // Synced is stronger than written. Replies that only need a write still wait after a gate
        // for a sync. A gate that the last one covers adds nothing.
        let mut replies = Replies::default();
        let mut put = |reply: &[u8], raw, level| {
            replies.now(|out| {
                out.extend_from_slice(reply);
                Some(DurablePosition::new(Position::from_raw(raw), level))
            });
        };
        put(b"a", 10, Level::Written);
        put(b"b", 20, Level::Synced);
        put(b"c", 15, Level::Synced);
        put(b"d", 30, Level::Written);
        let mut take = |written, synced| {
            let [written, synced] = [written, synced].map(Position::from_raw);
            let mut bytes = Vec::new();
            replies.take(Reached { written, ..Reached::all(synced) }, &mut bytes);
            replies.sent(bytes.len());
            bytes
        };
        assert_eq!(take(10, 0), b"a");
        assert_eq!(take(40, 19), b"");
        assert_eq!(take(29, 20), b"bc");
        assert_eq!(take(30, 20), b"d");
    }

    #[test]
    fn one_send_at_a_time() {
        // While bytes are in flight, no more can be taken.
        let mut replies = Replies::default();
        put(&mut replies, b"xy", None);
        let mut bytes = Vec::new();
        assert!(replies.take(at(0), &mut bytes));
        put(&mut replies, b"z", None);
        assert!(!replies.take(at(0), &mut Vec::new()));
        replies.sent(1);
        assert!(!replies.sendable(at(0)));
        replies.sent(1);
        assert_eq!(take(&mut replies, 0), b"z");
    }

    #[test]
    fn muted_requests_have_no_reply() {
        // Covers `SKIP` and `OFF`, for local and remote replies, between pending ones.
        let mut replies = Replies::default();
        let first = replies.later();
        replies.mute(Mute::ThisAndNext);
        put(&mut replies, b"skip", None);
        let muted = replies.later();
        put(&mut replies, b"3", None);
        replies.mute(Mute::On);
        put(&mut replies, b"off", None);
        let off = replies.later();
        put(&mut replies, b"off", None);
        replies.mute(Mute::Off);
        put(&mut replies, b"4", None);
        replies.fill(off, b"off", None);
        replies.fill(muted, b"muted", None);
        replies.fill(first, b"1", None);
        assert_eq!(take(&mut replies, 0), b"134");
        assert!(replies.is_quiet());
    }
}
