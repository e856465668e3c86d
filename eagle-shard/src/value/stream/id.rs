//! Stream entry IDs: milliseconds and a sequence number, `1526919030474-55`.

/// An ID. It sorts as its bytes do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Usually a Unix time in milliseconds.
    pub ms: u64,
    /// The sequence number within the millisecond.
    pub seq: u64,
}

impl StreamId {
    /// `0-0`, which no entry has.
    pub const ZERO: Self = Self { ms: 0, seq: 0 };
    /// The last ID.
    pub const MAX: Self = Self { ms: u64::MAX, seq: u64::MAX };

    /// The next ID. `None` after the last.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, seq: 0 }),
        }
    }

    /// The ID before. `None` before the first.
    #[must_use]
    pub fn previous(self) -> Option<Self> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_sub(1)?, seq: u64::MAX }),
        }
    }

    /// As the key of an entry: 16 bytes, big-endian.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.seq)).to_be_bytes()
    }

    /// Reads an ID from the first 16 bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let both = bytes.first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes));
        Self { ms: (both >> 64) as u64, seq: both as u64 }
    }

    /// Writes it as clients see it, into `text`.
    pub fn write(self, text: &mut IdText) -> &[u8] {
        let (mut ms, mut seq, mut len) = (itoa::Buffer::new(), itoa::Buffer::new(), 0);
        for part in [ms.format(self.ms), "-", seq.format(self.seq)] {
            text.0[len..len + part.len()].copy_from_slice(part.as_bytes());
            len += part.len();
        }
        &text.0[..len]
    }
}

/// Bytes of the longest text of an ID.
const ID_TEXT_MAX: usize = 41;

/// A buffer for the text of an ID.
#[derive(Debug)]
pub struct IdText([u8; ID_TEXT_MAX]);

impl Default for IdText {
    fn default() -> Self {
        Self([0; ID_TEXT_MAX])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_follow_each_other() {
        // Across a millisecond boundary, but not beyond either end.
        let id = |ms, seq| StreamId { ms, seq };
        assert_eq!(id(5, 7).next(), Some(id(5, 8)));
        assert_eq!(id(5, u64::MAX).next(), Some(id(6, 0)));
        assert_eq!(id(6, 0).previous(), Some(id(5, u64::MAX)));
        assert_eq!((StreamId::MAX.next(), StreamId::ZERO.previous()), (None, None));
        assert!(id(5, u64::MAX).to_bytes() < id(6, 0).to_bytes());
        assert_eq!(StreamId::from_bytes(&id(3, 9).to_bytes()), id(3, 9));
        assert_eq!(
            StreamId::MAX.write(&mut IdText::default()),
            b"18446744073709551615-18446744073709551615"
        );
    }
}
