//! The replication backlog: the tail of the stream, stored in fixed-size blocks and shared by all
//! replicas.
//!
//! ```text
//!          start                                          end
//!  dropped ▼                                              ▼
//!  · · · · ┌───────────┬───────────┬───────────┬─────────┐
//!          │ block     │ block     │ block     │ block   │◀─ append
//!          └───────────┴───▲───────┴───────────┴─────────┘
//!                           └─ a replica's offset
//! ```
//!
//! Invariant: all blocks except the last are full.

use std::collections::VecDeque;

/// The size of a block.
const BLOCK: usize = 64 << 10;

/// The tail of the replication stream.
#[derive(Debug, Default)]
pub struct Backlog {
    blocks: VecDeque<Vec<u8>>,
    /// The offset of the first block.
    begin: u64,
    end: u64,
}

impl Backlog {
    /// An empty backlog that starts at this offset.
    #[must_use]
    pub fn at(begin: u64) -> Self {
        Self { blocks: VecDeque::new(), begin, end: begin }
    }

    /// The offset of the first stored byte.
    #[must_use]
    pub fn begin(&self) -> u64 {
        self.begin
    }

    /// The offset after the last byte.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Appends bytes to the stream.
    pub fn append(&mut self, mut bytes: &[u8]) {
        self.end += bytes.len() as u64;
        while !bytes.is_empty() {
            if self.blocks.back().is_none_or(|block| block.len() == BLOCK) {
                self.blocks.push_back(Vec::with_capacity(BLOCK));
            }
            let Some(block) = self.blocks.back_mut() else { return };
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK - block.len()));
            block.extend_from_slice(now);
            bytes = later;
        }
    }

    /// The contiguous bytes from an offset. Empty at the end.
    #[must_use]
    pub fn from(&self, place: u64) -> &[u8] {
        let Some(at) = place.checked_sub(self.begin) else { return &[] };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        self.blocks.get(at / BLOCK).and_then(|block| block.get(at % BLOCK..)).unwrap_or_default()
    }

    /// Whether the stream can be read from this offset.
    #[must_use]
    pub fn has(&self, place: u64) -> bool {
        (self.begin..=self.end).contains(&place)
    }

    /// Drops everything from this offset on. The offset must be within the backlog or at its end.
    pub fn cut(&mut self, end: u64) {
        let mut left = usize::try_from(end - self.begin).unwrap_or(usize::MAX);
        self.blocks.retain_mut(|block| {
            block.truncate(left);
            left -= block.len();
            !block.is_empty()
        });
        self.end = end;
    }

    /// Drops blocks that are older than the last `bytes` bytes and lie before the offset that a
    /// replica still needs.
    pub fn trim(&mut self, bytes: u64, needed: u64) {
        while let Some(first) = self.blocks.front() {
            let behind = self.begin + first.len() as u64;
            if behind > needed || self.end - behind < bytes {
                return;
            }
            self.begin = behind;
            self.blocks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_is_read_from_any_place_that_is_kept() {
        // Chunks of all sizes. Only data that is neither needed nor within the size limit is
        // dropped.
        let (mut backlog, mut all) = (Backlog::at(1000), Vec::new());
        for piece in 0..400_u32 {
            let bytes = vec![piece as u8; (piece * 7 % 1500) as usize];
            backlog.append(&bytes);
            all.extend_from_slice(&bytes);
        }
        assert_eq!(backlog.end(), 1000 + all.len() as u64);
        let read = |backlog: &Backlog, from: u64| {
            let mut read = Vec::new();
            while let bytes @ [_, ..] = backlog.from(from + read.len() as u64) {
                read.extend_from_slice(bytes);
            }
            read
        };
        for from in [0, 1, 65_535, 65_536, 100_000, all.len()] {
            assert!(read(&backlog, 1000 + from as u64) == all[from..], "from {from}");
        }
        backlog.trim(100_000, u64::MAX);
        assert!(
            backlog.end() - backlog.begin() >= 100_000
                && !backlog.has(1000)
                && backlog.from(1000).is_empty()
        );
        let begin = backlog.begin();
        assert!(read(&backlog, begin) == all[(begin - 1000) as usize..]);
        backlog.trim(0, begin + 1);
        assert!(backlog.has(begin + 1), "a replica needs it");
        for less in [0, 1, 70_000] {
            let end = backlog.end() - less;
            backlog.cut(end);
            backlog.append(b"other");
            assert_eq!((backlog.end(), backlog.from(end)), (end + 5, &b"other"[..]));
            assert!(
                read(&backlog, begin)[..(end - begin) as usize]
                    == all[(begin - 1000) as usize..(end - 1000) as usize]
            );
            backlog.cut(end);
        }
        backlog.trim(0, u64::MAX);
        assert_eq!((backlog.begin(), backlog.from(begin)), (backlog.end(), &[][..]));
    }
}
