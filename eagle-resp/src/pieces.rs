//! A long reply is a list of *pieces*: bytes of its own, and counted references to shared bytes.
//!
//! The encoder leaves shared bytes out of its buffer, and notes where they belong. Its caller then
//! cuts the buffer at these offsets. A reply without references stays in its buffer.
//!
//! ```text
//!  buffer      *2 $70000 ╷ \r\n $2 hi          pieces   [*2 $70000] [shared] [shared] [\r\n $2 hi]
//!  references            ├─▶ 65,536 bytes
//!                        └─▶  4,464 bytes
//! ```
//!
//! Invariant: only the contents of bulk strings are shared, so each header is in one owned piece.

use std::{fmt, ops::Deref, sync::Arc};

/// The shortest string that is shared. Copying less is cheaper than a system call for its pieces.
pub const SHARED_LEN_MIN: usize = 16 << 10;

/// Bytes that do not change while a reply refers to them.
pub trait SharedBytes: fmt::Debug + Send + Sync {
    /// The bytes.
    fn bytes(&self) -> &[u8];

    /// Whether their owner needs the memory back, so that they must be copied soon.
    fn is_recalled(&self) -> bool {
        false
    }
}

/// A part of an encoded reply.
#[derive(Clone, Debug)]
pub enum ReplyPiece {
    /// Bytes of this reply alone.
    Owned(Vec<u8>),
    /// A part of a stored value, or a published message.
    Shared(Arc<dyn SharedBytes>),
}

impl ReplyPiece {
    /// Its length if it is owned, and otherwise 0.
    pub fn owned_len(&self) -> usize {
        if let Self::Owned(bytes) = self { bytes.len() } else { 0 }
    }
}

impl Deref for ReplyPiece {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Shared(shared) => shared.bytes(),
        }
    }
}

/// The shared bytes of one reply, each with its offset in the encoder's buffer.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "each command creates one, and nearly all stay empty")]
pub struct ReplyReferences(Option<Box<Vec<PlacedBytes>>>);

type PlacedBytes = (usize, Arc<dyn SharedBytes>);

impl ReplyReferences {
    /// Whether the whole reply is in its buffer.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn push(&mut self, offset: usize, bytes: Arc<dyn SharedBytes>) {
        self.0.get_or_insert_default().push((offset, bytes));
    }

    /// The pieces of the reply that is in `buffer` from `start` on.
    pub fn into_pieces(self, buffer: &[u8], mut start: usize) -> Vec<ReplyPiece> {
        let references = self.0.map_or_else(Vec::new, |list| *list);
        let mut pieces = Vec::with_capacity(2 * references.len() + 1);
        for (offset, bytes) in references {
            append_bytes(&mut pieces, &buffer[start..offset]);
            pieces.push(ReplyPiece::Shared(bytes));
            start = offset;
        }
        append_bytes(&mut pieces, &buffer[start..]);
        pieces
    }
}

/// Copies bytes to the end of a list.
pub fn append_bytes(pieces: &mut Vec<ReplyPiece>, bytes: &[u8]) {
    match pieces.last_mut() {
        Some(ReplyPiece::Owned(last)) => last.extend_from_slice(bytes),
        _ if bytes.is_empty() => {}
        _ => pieces.push(ReplyPiece::Owned(bytes.to_vec())),
    }
}

/// The length of all pieces, in bytes.
pub fn total_len(pieces: &[ReplyPiece]) -> usize {
    pieces.iter().map(|piece| piece.len()).sum()
}

/// The length of the owned pieces, in bytes.
pub fn owned_len(pieces: &[ReplyPiece]) -> usize {
    pieces.iter().map(ReplyPiece::owned_len).sum()
}

/// The bytes of all pieces in one buffer.
pub fn concat(mut pieces: Vec<ReplyPiece>) -> Vec<u8> {
    if let [ReplyPiece::Owned(only)] = &mut pieces[..] {
        return std::mem::take(only);
    }
    let mut all = Vec::with_capacity(total_len(&pieces));
    pieces.into_iter().for_each(|piece| all.extend_from_slice(&piece));
    all
}
