//! The part of the reply queue that holds [pieces](eagle_resp::pieces).
//!
//! ```text
//!  ready  [ earlier replies ] [ $70000 ] [ shared ] [ shared ] [ \r\n ]   out [ later replies ]
//!  offset 0                   ▲ gate                           ready_piece_bytes ▲
//! ```
//!
//! The queue keeps each piece until the socket has taken it, and lends its bytes only for a call
//! that does not block. So a reference can be replaced by a copy at any time, also half sent.

use std::{
    collections::{BTreeMap, VecDeque},
    io::IoSlice,
    mem,
};

use eagle_resp::{ReplyPiece, ReplyReferences, pieces};

use super::{RETAINED_BYTES_MAX, ReplyQueue, ReplySlot, record_error};
use crate::engine::durability::commit_gate::{DurablePosition, DurableWatermarks};

/// The most slices and bytes of one write, so that other clients wait for less than a millisecond.
const WRITE_SLICES_MAX: usize = 128;
const WRITE_BYTES_MAX: usize = 2 << 20;
/// The memory of a reference and of the header before it.
const REFERENCE_BYTES: usize = 192;
/// A client's shared bytes beyond these count as its own memory, which bounds its references.
const EXEMPT_BYTES_MAX: usize = 1 << 30;

/// What a writer has done with the first bytes of the slices that it got.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteProgress {
    /// The kernel has accepted so many.
    pub sent: usize,
    /// So many more are in the writer's buffer, and in flight until it reports them as sent.
    pub buffered: usize,
}

/// Writes slices in order, as far as it can without blocking.
pub type PieceWriter<'a> = &'a mut dyn FnMut(&[IoSlice<'_>]) -> WriteProgress;

/// The pieces of a reply queue.
#[derive(Debug, Default)]
pub(super) struct QueuedPieces {
    /// They precede `out`. None is empty.
    ready: VecDeque<ReplyPiece>,
    /// The bytes of the first that are written.
    written: usize,
    /// The replies of ready slots, by their requests.
    parked: BTreeMap<u32, Vec<ReplyPiece>>,
    /// The push messages that wait for the end of the open reply.
    pub(super) deferred_pushes: Vec<ReplyPiece>,
    /// The number of shared pieces in all of these, and their unwritten bytes.
    references: usize,
    shared_bytes: usize,
}

impl QueuedPieces {
    /// Their memory besides the unwritten bytes.
    pub(super) fn overhead(&self) -> usize {
        let written = self.ready.front().map_or(0, |first| first.owned_len().min(self.written));
        written + self.references * REFERENCE_BYTES
    }
}

impl ReplyQueue {
    /// Adds a reply that is available now, and was encoded in another buffer.
    #[inline]
    pub(crate) fn write_encoded(
        &mut self,
        (reply, references): (&[u8], ReplyReferences),
        gate: Option<DurablePosition>,
    ) {
        if !references.is_empty() {
            return self.write_pieces(references.into_pieces(reply, 0), gate);
        }
        self.write_ready(|out| {
            out.extend_from_slice(reply);
            gate
        });
    }

    #[cold]
    pub(super) fn write_pieces(&mut self, pieces: Vec<ReplyPiece>, gate: Option<DurablePosition>) {
        let request = self.reserve_slot();
        self.fill_pieces(request, pieces, gate);
    }

    /// Like [`Self::fill_slot`], without a copy.
    pub(crate) fn fill_pieces(
        &mut self,
        request: u32,
        pieces: Vec<ReplyPiece>,
        gate: Option<DurablePosition>,
    ) {
        let index = request.wrapping_sub(self.first_request) as usize;
        let first = pieces.first().map_or(&[][..], |first| first);
        let is_short = pieces.len() <= 1 && first.len() <= RETAINED_BYTES_MAX;
        match self.slots[index] {
            ReplySlot::Pending { is_muted: false, origin, .. } if !is_short => {
                self.has_error[0] |= record_error(&mut self.errors, origin, first);
            }
            _ => return self.fill_slot(request, first, gate),
        }
        if index == 0 {
            self.gate_at_end(gate);
            self.append_pieces(pieces);
        } else {
            self.park_pieces(request, pieces);
        }
        self.fill_slot(request, &[], gate);
    }

    /// Counts pieces that enter the queue.
    pub(super) fn count_pieces(&mut self, pieces: &[ReplyPiece]) -> &mut QueuedPieces {
        let queued = self.pieces.get_or_insert_default();
        for piece in pieces {
            self.piece_bytes += piece.len();
            if let ReplyPiece::Shared(_) = piece {
                queued.references += 1;
                queued.shared_bytes += piece.len();
            }
        }
        queued
    }

    /// Takes out the pieces that `take` selects, of which nothing is written.
    #[cold]
    pub(super) fn remove_pieces(
        &mut self,
        take: impl FnOnce(&mut QueuedPieces) -> Vec<ReplyPiece>,
    ) -> Vec<ReplyPiece> {
        let Some(queued) = &mut self.pieces else { return Vec::new() };
        let pieces = take(queued);
        for piece in &pieces {
            self.piece_bytes -= piece.len();
            if let ReplyPiece::Shared(_) = piece {
                queued.references -= 1;
                queued.shared_bytes -= piece.len();
            }
        }
        self.pieces.take_if(|_| self.piece_bytes == 0);
        pieces
    }

    pub(super) fn park_pieces(&mut self, request: u32, pieces: Vec<ReplyPiece>) {
        self.count_pieces(&pieces).parked.insert(request, pieces);
    }

    pub(super) fn remove_parked_pieces(&mut self, request: u32) -> Vec<ReplyPiece> {
        self.remove_pieces(|queued| queued.parked.remove(&request).unwrap_or_default())
    }

    /// Appends the pieces of a ready slot, if it has any, to the ready bytes.
    #[inline]
    pub(super) fn unpark_pieces(&mut self, request: u32) {
        if self.pieces.as_ref().is_some_and(|queued| queued.parked.contains_key(&request)) {
            let pieces = self.remove_parked_pieces(request);
            self.append_pieces(pieces);
        }
    }

    /// Appends pieces to the ready bytes.
    pub(super) fn append_pieces(&mut self, mut pieces: Vec<ReplyPiece>) {
        self.rotate_out();
        pieces.retain(|piece| !piece.is_empty());
        self.ready_piece_bytes += pieces::total_len(&pieces);
        match &mut self.count_pieces(&pieces).ready {
            ready if ready.is_empty() => *ready = pieces.into(),
            ready => ready.extend(pieces),
        }
    }

    /// Turns the bytes of `out` into the last piece.
    pub(super) fn rotate_out(&mut self) {
        let mut bytes = match self.out.len() {
            0 => return,
            1..=RETAINED_BYTES_MAX => self.out.clone(),
            _ => mem::take(&mut self.out),
        };
        self.out.clear();
        bytes.shrink_to(bytes.len() + RETAINED_BYTES_MAX);
        self.piece_bytes += bytes.len();
        self.ready_piece_bytes += bytes.len();
        self.pieces.get_or_insert_default().ready.push_back(ReplyPiece::Owned(bytes));
    }

    /// Whether the next bytes are in pieces, so that they leave by [`Self::send_pieces`].
    #[inline]
    pub(crate) fn has_ready_pieces(&self) -> bool {
        self.ready_piece_bytes > 0
    }

    /// Takes all ready bytes, gated or not.
    pub(crate) fn take_ready_pieces(&mut self) -> Vec<ReplyPiece> {
        self.rotate_out();
        self.ready_piece_bytes = 0;
        if let Some(queued) = self.pieces.as_deref_mut().filter(|queued| queued.written > 0) {
            let rest = queued.ready[0][mem::take(&mut queued.written)..].to_vec();
            if let ReplyPiece::Shared(_) = queued.ready[0] {
                queued.references -= 1;
                queued.shared_bytes -= rest.len();
            }
            queued.ready[0] = ReplyPiece::Owned(rest);
        }
        self.remove_pieces(|queued| mem::take(&mut queued.ready).into())
    }

    /// Passes the first sendable bytes to `write`. Returns how many it has taken.
    pub(crate) fn send_pieces(
        &mut self,
        watermarks: DurableWatermarks,
        write: PieceWriter<'_>,
    ) -> usize {
        self.open_gates(watermarks);
        let len_max = self.sendable_len(watermarks).min(WRITE_BYTES_MAX);
        if len_max > self.ready_piece_bytes {
            self.rotate_out();
        }
        let Some(queued) = self.pieces.as_mut().filter(|_| len_max > 0) else { return 0 };
        let (mut skipped, mut left) = (queued.written, len_max);
        let mut slices = Vec::with_capacity(queued.ready.len().min(WRITE_SLICES_MAX));
        slices.extend(queued.ready.iter().take(WRITE_SLICES_MAX).map_while(|piece| {
            let rest = &piece[mem::take(&mut skipped)..];
            let len = rest.len().min(left);
            left -= len;
            (len > 0).then(|| IoSlice::new(&rest[..len]))
        }));
        let WriteProgress { sent, buffered } = write(&slices);
        let taken = sent + buffered;
        let mut left = taken;
        while left > 0 {
            let first = &queued.ready[0];
            let (len, is_shared) = (first.len(), matches!(first, ReplyPiece::Shared(_)));
            let part = left.min(len - queued.written);
            left -= part;
            queued.written += part;
            queued.shared_bytes -= if is_shared { part } else { 0 };
            if queued.written == len {
                queued.references -= usize::from(is_shared);
                queued.written = 0;
                queued.ready.pop_front();
            }
        }
        self.piece_bytes -= taken;
        self.ready_piece_bytes -= taken;
        self.in_flight_bytes += buffered;
        self.pieces.take_if(|_| self.piece_bytes == 0);
        self.shift_offsets(taken);
        taken
    }

    /// The unsent bytes that are shared, and so are counted where they are stored.
    #[inline]
    pub(crate) fn shared_bytes(&self) -> usize {
        self.pieces.as_ref().map_or(0, |queued| queued.shared_bytes.min(EXEMPT_BYTES_MAX))
    }

    /// The same with the sent part of the first piece, which is freed only with its last byte.
    #[inline]
    pub(crate) fn referred_bytes(&self) -> usize {
        self.pieces.as_ref().map_or(0, |queued| match queued.ready.front() {
            Some(ReplyPiece::Shared(_)) => self.shared_bytes() + queued.written,
            _ => self.shared_bytes(),
        })
    }

    /// All pieces. A shared one may be replaced by another with the same bytes.
    pub(crate) fn pieces_mut(&mut self) -> impl Iterator<Item = &mut ReplyPiece> {
        self.pieces.iter_mut().flat_map(|queued| {
            let QueuedPieces { ready, parked, deferred_pushes, .. } = &mut **queued;
            ready.iter_mut().chain(parked.values_mut().flatten()).chain(deferred_pushes)
        })
    }
}
