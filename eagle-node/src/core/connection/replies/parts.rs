//! Replies that are written in parts, and the push messages around them.
//!
//! The reply of a transaction is *open* from its start to its commit. Two rules hold meanwhile:
//!
//! - No push message gets between its parts.
//! - If the transaction may write, its reply is *withheld*, and afterwards gated from its first
//!   byte. Some clients accept an incomplete line when the connection ends, so even a prefix would
//!   acknowledge the transaction. One that only reads streams its reply, each element behind its
//!   own gate.

use eagle_resp::{ReplyPiece, pieces::append_bytes};

use super::{ReplyQueue, ReplySlot};
use crate::engine::durability::commit_gate::DurablePosition;

/// A reply whose last part has not been written, or whose transaction has not committed.
#[derive(Clone, Copy, Debug)]
pub(super) enum OpenReply {
    Streamed,
    /// No ready byte is sent from this offset on.
    Withheld(usize),
}

impl ReplyQueue {
    /// Opens the reply of a transaction, which follows the ready replies. It may be open already.
    #[inline]
    pub(crate) fn begin_parts(&mut self, writes: bool) {
        if writes {
            self.withhold(0);
        } else {
            self.open_reply.get_or_insert(OpenReply::Streamed);
        }
    }

    /// The same for one that writes, and includes the last of the [`Self::ready_bytes`].
    #[inline]
    pub(crate) fn withhold(&mut self, bytes: usize) {
        let from = (self.ready_bytes() - bytes).min(self.withheld_from().unwrap_or(usize::MAX));
        self.open_reply = Some(OpenReply::Withheld(from));
    }

    /// Ends the open reply. A withheld one waits for `commit`, and for all that its parts wait for.
    #[inline]
    pub(crate) fn end_parts(&mut self, commit: Option<DurablePosition>) {
        if let Some(from) = self.withheld_from() {
            let inner = self.gates.iter_mut().rev().take_while(|gate| gate.from > from);
            inner.for_each(|gate| gate.from = from);
            self.add_gate(from, commit);
        }
        self.open_reply = None;
        if self.pieces.as_ref().is_some_and(|queued| !queued.deferred_pushes.is_empty()) {
            let pushes = self.remove_pieces(|queued| std::mem::take(&mut queued.deferred_pushes));
            self.push_pieces(pushes, false);
        }
    }

    #[inline]
    pub(super) fn withheld_from(&self) -> Option<usize> {
        match self.open_reply {
            Some(OpenReply::Withheld(from)) => Some(from),
            _ => None,
        }
    }

    /// Updates the offsets after the first ready bytes have left.
    #[inline]
    pub(super) fn shift_offsets(&mut self, sent: usize) {
        let shift = |from: usize| from.checked_sub(sent).expect("no gated byte is sent");
        self.gates.iter_mut().for_each(|gate| gate.from = shift(gate.from));
        if let Some(OpenReply::Withheld(from)) = &mut self.open_reply {
            *from = shift(*from);
        }
        self.cutoff = self.cutoff.map(shift);
    }

    /// Appends a push message after the replies that have begun. It waits for no commit of its own.
    /// If the client is blocked, the message overtakes the reply to that command.
    pub fn push_message(&mut self, bytes: &[u8], is_client_blocked: bool) {
        if self.open_reply.is_some() {
            self.defer_push(bytes);
        } else if self.slots.is_empty() {
            self.out.extend_from_slice(bytes);
        } else {
            let start = self.parked.len();
            self.parked.extend_from_slice(bytes);
            self.park(start, None, true);
            if is_client_blocked {
                self.release_pushes();
            }
        }
    }

    #[cold]
    fn defer_push(&mut self, bytes: &[u8]) {
        self.piece_bytes += bytes.len();
        append_bytes(&mut self.pieces.get_or_insert_default().deferred_pushes, bytes);
    }

    /// Like [`Self::push_message`], for a message in pieces.
    pub(crate) fn push_pieces(&mut self, pieces: Vec<ReplyPiece>, is_client_blocked: bool) {
        if let [only] = &pieces[..] {
            self.push_message(only, is_client_blocked);
        } else if self.open_reply.is_some() {
            self.count_pieces(&pieces).deferred_pushes.extend(pieces);
        } else if self.slots.is_empty() {
            self.append_pieces(pieces);
        } else {
            self.park_pieces(self.last_request().wrapping_add(1), pieces);
            self.push_message(&[], is_client_blocked);
        }
    }

    /// Lets the parked push messages of a blocked client overtake its command, once all earlier
    /// commands have replied.
    #[inline]
    pub(crate) fn release_pushes(&mut self) {
        let is_push = |slot: &ReplySlot| matches!(slot, ReplySlot::Ready { is_push: true, .. });
        if self.slots.len() < 2
            || self.open_reply.is_some()
            || !self.slots.iter().skip(1).all(is_push)
        {
            return;
        }
        for index in 1..self.slots.len() {
            if let ReplySlot::Ready { start, end, .. } = self.slots[index] {
                self.out.extend_from_slice(&self.parked[start..end]);
                self.unpark_pieces(self.first_request.wrapping_add(index as u32));
            }
        }
        self.slots.truncate(1);
        (self.parked, self.parked_garbage) = Default::default();
    }
}
