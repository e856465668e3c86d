//! A session's input buffer: bytes that were received but not executed yet.
//!
//! A large request arrives in pieces. Once the decoder knows how many bytes are missing, the
//! runtime borrows the buffer and has the kernel receive the rest directly into it, where the
//! request is executed. So a megabyte value is not copied out of the shared receive buffers.
//!
//! ```text
//!  extend ─▶ partial request ─▶ set_needed ─▶ lend_for_receive ─▶ kernel ─▶ finish_receive
//!                                                          ▲                            │
//!                                                    └───── still partial ◀────┴─▶ executed
//! ```

use crate::{core::dispatch::context::RequestBatch, spares::Reusable};

/// Bytes of a request that must have arrived before capacity is reserved for the rest.
const RECEIVED_BYTES_MIN: usize = 8 << 10;
/// Reserve at most this multiple of the received bytes: a client can declare a length and send
/// nothing.
const RESERVE_FACTOR: usize = 32;
/// The cap on that reservation, unless more bytes than this have already arrived.
const RESERVE_BYTES_MAX: usize = 4 << 20;
/// The cap from then on. The allocator gives a buffer of this size its own mapping, which grows
/// without a copy. A smaller one would grow within a heap, and be copied in one turn at its end.
const MAPPED_BYTES: usize = 64 << 20;
/// The minimum size of a request whose rest is received in place. Smaller ones arrive in few
/// pieces.
const IN_PLACE_BYTES_MIN: usize = 64 << 10;
/// Maximum bytes per in-place receive, so that other clients only wait for microseconds.
const RECEIVE_BYTES_MAX: usize = 256 << 10;

/// Bytes received and not executed yet.
#[derive(Debug, Default)]
pub(crate) struct InputBuffer {
    bytes: Vec<u8>,
    /// The length of the executed prefix of `bytes`.
    consumed: usize,
    /// A lower bound on the bytes that the last request still needs; 0 if unknown.
    bytes_needed: usize,
    /// The length to fill the buffer to before the core processes it, and the capacity to reserve.
    /// 0 means up to the end of the request.
    fill_target: usize,
    capacity_wanted: usize,
    /// While the runtime has the buffer: its length and capacity.
    lent: Option<LentBuffer>,
    /// The first pending requests, if they are decoded.
    pub(crate) decoded: Option<Box<RequestBatch>>,
}

#[derive(Clone, Copy, Debug)]
struct LentBuffer {
    len: usize,
    capacity: usize,
}

impl InputBuffer {
    /// The number of pending bytes.
    pub(crate) fn len(&self) -> usize {
        self.lent.map_or(self.bytes.len() - self.consumed, |lent| lent.len)
    }

    /// Whether there is nothing to decode now.
    pub(crate) fn is_empty(&self) -> bool {
        self.consumed == self.bytes.len()
    }

    /// The memory of its buffer, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.lent.map_or(self.bytes.capacity(), |lent| lent.capacity)
            + self.decoded.as_ref().map_or(0, |batch| batch.memory())
    }

    /// Whether the last request is still incomplete after `bytes` more.
    pub(crate) fn needs_more_than(&self, bytes: usize) -> bool {
        self.bytes_needed > bytes
    }

    /// The pending bytes.
    pub(crate) fn pending(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    /// Sets the length to fill the buffer to, and its capacity. The rest of the request is received
    /// elsewhere.
    pub(crate) fn fill_target(&mut self, len: usize, capacity_wanted: usize) {
        self.compact();
        (self.fill_target, self.capacity_wanted) = (len, capacity_wanted);
    }

    /// Accounts for request bytes that were received outside this buffer.
    pub(crate) fn count_bypassed(&mut self, bytes: usize) {
        self.bytes_needed = self.bytes_needed.saturating_sub(bytes);
    }

    /// Removes `len` bytes at offset `at`.
    pub(crate) fn remove_range(&mut self, at: usize, len: usize) {
        let from = self.consumed + at;
        self.bytes.drain(from..from + len);
    }

    /// Replaces the first `len` bytes with a shorter prefix.
    pub(crate) fn replace_prefix(&mut self, len: usize, head: &[u8]) {
        let from = self.consumed + len - head.len();
        self.bytes[from..from + head.len()].copy_from_slice(head);
        (self.consumed, self.fill_target, self.capacity_wanted) = (from, 0, 0);
    }

    /// Replaces the pending bytes. The number of missing bytes is unchanged.
    pub(crate) fn replace(&mut self, bytes: Vec<u8>) {
        *self = Self { bytes, bytes_needed: self.bytes_needed, ..Self::default() };
    }

    /// Moves the pending bytes to the start of the buffer.
    fn compact(&mut self) {
        self.bytes.drain(..self.consumed);
        self.consumed = 0;
    }

    /// Adds received bytes.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.reserve_for_request();
        // The decoder's 32-bit offsets include the executed bytes, which the input limit does not.
        let is_too_long = u32::try_from(self.bytes.len() + bytes.len()).is_err();
        if self.consumed > 0 && (self.consumed >= self.bytes.len() / 2 || is_too_long) {
            self.compact();
        }
        self.bytes.extend_from_slice(bytes);
        self.bytes_needed = self.bytes_needed.saturating_sub(bytes.len());
    }

    /// Records that the last request needs at least `bytes_needed` more bytes.
    pub(crate) fn set_needed(&mut self, bytes_needed: usize) {
        self.bytes_needed = bytes_needed;
    }

    /// Reserves capacity for the rest of a request, in proportion to what the client has sent so
    /// far.
    fn reserve_for_request(&mut self) {
        if self.fill_target > 0 {
            self.bytes.reserve_exact(self.capacity_wanted.saturating_sub(self.bytes.len()));
            return;
        }
        let (received_len, spare) = (self.len(), self.bytes.capacity() - self.bytes.len());
        if self.bytes_needed > spare
            && spare < received_len.min(RECEIVE_BYTES_MAX)
            && received_len >= RECEIVED_BYTES_MIN
        {
            let cap =
                if received_len < RESERVE_BYTES_MAX { RESERVE_BYTES_MAX } else { MAPPED_BYTES };
            // Above that cap the buffer doubles, so that few bytes are moved.
            let additional =
                self.bytes_needed.min(RESERVE_FACTOR * received_len).min(cap.max(received_len));
            if self.consumed == 0 {
                self.bytes.reserve_exact(additional);
            } else {
                let mut bytes = Vec::with_capacity(received_len + additional);
                bytes.extend_from_slice(&self.bytes[self.consumed..]);
                (self.bytes, self.consumed) = (bytes, 0);
            }
        }
    }

    /// Whether the rest of a large request should be received in place.
    pub(crate) fn wants_in_place_receive(&self) -> bool {
        let received_len = self.len();
        self.bytes_needed > 0
            && received_len >= RECEIVED_BYTES_MIN
            && received_len + self.bytes_needed >= IN_PLACE_BYTES_MIN
            && self.lent.is_none()
    }

    /// Lends out the buffer to receive the rest of a large request, with the number of bytes to
    /// append. It has the capacity for them. The input is empty until [`Self::finish_receive`].
    pub(crate) fn lend_for_receive(&mut self) -> Option<(Vec<u8>, usize)> {
        if !self.wants_in_place_receive() {
            return None;
        }
        self.reserve_for_request();
        let spare = self.bytes.capacity() - self.bytes.len();
        let wanted = match self.fill_target {
            0 => self.bytes_needed,
            len => self.bytes_needed.min(len.saturating_sub(self.bytes.len())),
        };
        let receive_len = wanted.min(spare).min(RECEIVE_BYTES_MAX);
        if self.consumed > 0 || receive_len == 0 {
            return None;
        }
        self.lent = Some(LentBuffer { len: self.bytes.len(), capacity: self.bytes.capacity() });
        Some((std::mem::take(&mut self.bytes), receive_len))
    }

    /// Takes the buffer back with `received` more bytes.
    pub(crate) fn finish_receive(&mut self, bytes: Vec<u8>, received: usize) {
        debug_assert!(self.lent.is_some() && self.bytes.is_empty(), "it was lent");
        (self.bytes, self.consumed, self.lent) = (bytes, 0, None);
        self.bytes_needed = self.bytes_needed.saturating_sub(received);
    }

    /// Takes the buffer out for decoding and execution, from offset [`Self::pending_offset`]. The
    /// input is empty until it is restored.
    pub(crate) fn take_buffer(&mut self) -> Vec<u8> {
        (self.consumed, self.bytes_needed) = (0, 0);
        std::mem::take(&mut self.bytes)
    }

    /// The offset of the pending bytes in the buffer.
    pub(crate) fn pending_offset(&self) -> usize {
        self.consumed
    }

    /// Takes the buffer back, executed up to `consumed`.
    #[inline]
    pub(crate) fn restore_buffer(&mut self, bytes: Vec<u8>, consumed: usize) {
        if consumed == bytes.len() {
            // An idle connection holds no buffer.
            *self = Self::default();
        } else {
            self.bytes = bytes;
            self.consumed = consumed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends bytes without reallocating, as the kernel does.
    fn receive(bytes: &mut Vec<u8>, count: usize) {
        assert!(bytes.capacity() - bytes.len() >= count, "the bytes do not move");
        bytes.resize(bytes.len() + count, b'x');
    }

    #[test]
    fn a_huge_request_leaves_the_heap_while_it_is_short() {
        // Its buffer never grows from a size at which a copy would take long.
        let mut input = InputBuffer::default();
        input.set_needed(100 << 20);
        while input.len() < 2 * RESERVE_BYTES_MAX {
            input.extend(&[0; 16 << 10]);
        }
        assert!((MAPPED_BYTES..100 << 20).contains(&input.memory()));
    }

    #[test]
    fn large_request_is_received_in_place() {
        // The first 16 KB of a 1 MB request have arrived. The rest is received into the same buffer
        // in few pieces, and never beyond the request's end.
        const TOTAL: usize = 1_000_000;
        let mut input = InputBuffer::default();
        input.extend(&[b'a'; 16 << 10]);
        assert!(input.lend_for_receive().is_none(), "nobody knows of a large request yet");
        input.set_needed(TOTAL - (16 << 10));
        let mut rounds = 0;
        while let Some((mut bytes, count)) = input.lend_for_receive() {
            assert!(
                input.is_empty() && input.len() == bytes.len() && input.memory() >= bytes.len()
            );
            assert!(input.lend_for_receive().is_none(), "it is lent");
            receive(&mut bytes, count);
            input.finish_receive(bytes, count);
            rounds += 1;
        }
        assert_eq!((input.len(), input.needs_more_than(0)), (TOTAL, false));
        assert!(rounds <= 8, "{rounds}");
        let bytes = input.take_buffer();
        assert!(bytes.starts_with(&[b'a'; 16 << 10]) && bytes.ends_with(b"x"));
    }

    #[test]
    fn huge_request_causes_few_reallocations() {
        // 64 MB, in pieces of the maximum in-place size, and in pieces of one buffer as with TLS.
        const TOTAL: usize = 64 << 20;
        for piece in [RECEIVE_BYTES_MAX, 16 << 10] {
            let mut input = InputBuffer::default();
            input.extend(&[0; 16 << 10]);
            input.set_needed(TOTAL - (16 << 10));
            let (mut moves, mut capacity) = (0, input.memory());
            while input.needs_more_than(0) {
                if piece == RECEIVE_BYTES_MAX {
                    let (mut bytes, count) = input.lend_for_receive().expect("it is large");
                    receive(&mut bytes, count);
                    input.finish_receive(bytes, count);
                } else {
                    input.extend(&vec![0; piece]);
                }
                moves += usize::from(std::mem::replace(&mut capacity, input.memory()) != capacity);
            }
            assert!(moves < 12, "{moves} with pieces of {piece}");
            assert_eq!(input.len(), TOTAL);
        }
    }

    #[test]
    fn executed_bytes_are_dropped_on_growth() {
        // A large request follows executed ones. Only the pending bytes are retained when the
        // buffer grows.
        let mut input = InputBuffer::default();
        let mut bytes = vec![b'd'; 10_000];
        bytes.extend_from_slice(&[b'w'; 10_000]);
        input.extend(&bytes);
        let bytes = input.take_buffer();
        input.restore_buffer(bytes, 10_000);
        input.set_needed(100_000);
        let (bytes, count) = input.lend_for_receive().expect("a large request waits");
        assert!(bytes == [b'w'; 10_000] && count == 100_000);
    }

    #[test]
    fn a_declared_length_takes_no_memory_before_bytes_come() {
        // 500 MB are declared. After 100 bytes nothing is reserved; after 10 KB, 32 times that
        // much.
        let mut input = InputBuffer::default();
        input.extend(&[0; 100]);
        input.set_needed(500_000_000);
        assert!(input.memory() < 1000 && input.lend_for_receive().is_none());
        input.extend(&[0; 10_000]);
        let (bytes, count) = input.lend_for_receive().expect("enough bytes have arrived");
        assert!(bytes.capacity() < 400_000 && count <= bytes.capacity() - bytes.len());
    }
}
