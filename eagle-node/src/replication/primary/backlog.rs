//! The replication backlog: the tail of the stream, stored in fixed-size blocks and shared by all
//! replicas.
//!
//! ```text
//!          start                                          end
//!   dropped ▼                                              ▼
//!   · · · · ┌───────────┬───────────┬───────────┬─────────┐
//!           │ block     │ block     │ block     │ block   │◀─ append
//!           └───────────┴───▲───────┴───────────┴─────────┘
//!                           └─ a replica's offset
//! ```
//!
//! Invariant: all blocks except the last are full. A *spill* on disk, if there is one, ends at
//! `start`.

use std::{collections::VecDeque, io};

use eagle_pmem::test_hooks::sizes;

use super::spill::BacklogSpill;

/// The tail of the replication stream.
#[derive(Debug, Default)]
pub struct Backlog {
    blocks: VecDeque<Vec<u8>>,
    /// The offset of the first block.
    start: u64,
    end: u64,
    /// Takes the blocks that are trimmed.
    pub(super) spill: Option<BacklogSpill>,
}

impl Backlog {
    /// An empty backlog that starts at this offset.
    #[must_use]
    pub fn starting_at(start: u64) -> Self {
        Self { blocks: VecDeque::new(), start, end: start, spill: None }
    }

    /// The offset of the first stored byte.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.start
    }

    /// The offset after the last byte.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The bytes of the stream that are in memory.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.end - self.start
    }

    /// The bytes that have left it, and still wait in memory for the spill's disk.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.spill.as_ref().map_or(0, BacklogSpill::queued_bytes)
    }

    /// Appends bytes to the stream.
    pub fn append(&mut self, mut bytes: &[u8]) {
        self.end += bytes.len() as u64;
        while !bytes.is_empty() {
            if self
                .blocks
                .back()
                .is_none_or(|block| block.len() == sizes::BACKLOG_BLOCK_BYTES.get())
            {
                self.blocks.push_back(Vec::with_capacity(sizes::BACKLOG_BLOCK_BYTES.get()));
            }
            let Some(block) = self.blocks.back_mut() else { return };
            let (head, tail) =
                bytes.split_at(bytes.len().min(sizes::BACKLOG_BLOCK_BYTES.get() - block.len()));
            block.extend_from_slice(head);
            bytes = tail;
        }
    }

    /// The contiguous bytes from an offset. Empty at the end.
    #[must_use]
    pub fn bytes_from(&self, offset: u64) -> &[u8] {
        let Some(at) = offset.checked_sub(self.start) else { return &[] };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        self.blocks
            .get(at / sizes::BACKLOG_BLOCK_BYTES.get())
            .and_then(|block| block.get(at % sizes::BACKLOG_BLOCK_BYTES.get()..))
            .unwrap_or_default()
    }

    /// Whether the stream can be read from this offset.
    #[must_use]
    pub fn contains(&self, offset: u64) -> bool {
        (self.start..=self.end).contains(&offset)
    }

    /// Whether it can be read from this offset, with the help of the spill.
    pub(super) fn can_resume_at(&self, offset: u64) -> bool {
        let first = self.spill.as_ref().map_or(self.start, BacklogSpill::first_offset);
        (first..=self.end).contains(&offset)
    }

    /// Reads bytes from an offset before the start. There may be none yet.
    pub(super) fn read_spilled(&self, offset: u64, into: &mut Vec<u8>) -> io::Result<()> {
        let spill = self.spill.as_ref().filter(|spill| spill.first_offset() <= offset);
        spill
            .ok_or_else(|| io::Error::other("the backlog no longer has its offset"))?
            .read(offset, into)
    }

    /// Drops everything from this offset on. The offset must be within the backlog or at its end.
    pub fn truncate(&mut self, end: u64) {
        let mut left = usize::try_from(end - self.start).unwrap_or(usize::MAX);
        self.blocks.retain_mut(|block| {
            block.truncate(left);
            left -= block.len();
            !block.is_empty()
        });
        self.end = end;
    }

    /// Drops blocks that are older than the last `bytes` bytes and end before `needed`, the oldest
    /// offset that a replica still needs.
    pub fn trim(&mut self, bytes: u64, needed: u64) {
        let start = self.start_after_trim(bytes, needed);
        while self.start < start
            && let Some(block) = self.blocks.pop_front()
        {
            self.start += block.len() as u64;
            if let Some(spill) = &mut self.spill {
                spill.append(block);
            }
        }
    }

    /// The offset at which it would start after [`Self::trim`].
    pub(super) fn start_after_trim(&self, bytes: u64, needed: u64) -> u64 {
        let ends = self.blocks.iter().scan(self.start, |end, block| {
            *end += block.len() as u64;
            Some(*end)
        });
        let dropped = ends.take_while(|end| *end <= needed && self.end - end >= bytes);
        dropped.last().unwrap_or(self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_is_readable_from_any_stored_offset() {
        // Chunks of all sizes. Only data that is neither needed nor within the size limit is
        // dropped.
        let (mut backlog, mut all) = (Backlog::starting_at(1000), Vec::new());
        for chunk in 0..400_u32 {
            let bytes = vec![chunk as u8; (chunk * 7 % 1500) as usize];
            backlog.append(&bytes);
            all.extend_from_slice(&bytes);
        }
        assert_eq!(backlog.end(), 1000 + all.len() as u64);
        let read = |backlog: &Backlog, from: u64| {
            let mut read = Vec::new();
            while let bytes @ [_, ..] = backlog.bytes_from(from + read.len() as u64) {
                read.extend_from_slice(bytes);
            }
            read
        };
        for from in [0, 1, 65_535, 65_536, 100_000, all.len()] {
            assert!(read(&backlog, 1000 + from as u64) == all[from..], "from {from}");
        }
        backlog.trim(100_000, u64::MAX);
        assert!(
            backlog.end() - backlog.start() >= 100_000
                && !backlog.contains(1000)
                && backlog.bytes_from(1000).is_empty()
        );
        let start = backlog.start();
        assert!(read(&backlog, start) == all[(start - 1000) as usize..]);
        backlog.trim(0, start + 1);
        assert!(backlog.contains(start + 1), "a replica needs it");
        for less in [0, 1, 70_000] {
            let end = backlog.end() - less;
            backlog.truncate(end);
            backlog.append(b"other");
            assert_eq!((backlog.end(), backlog.bytes_from(end)), (end + 5, &b"other"[..]));
            assert!(
                read(&backlog, start)[..(end - start) as usize]
                    == all[(start - 1000) as usize..(end - 1000) as usize]
            );
            backlog.truncate(end);
        }
        backlog.trim(0, u64::MAX);
        assert_eq!((backlog.start(), backlog.bytes_from(start)), (backlog.end(), &[][..]));
    }
}
