//! Replies that refer to a long value in the log, instead of copying it.
//!
//! Only commands that read use these. A command that writes may take its reply back, or derive what
//! it propagates from it.

use std::sync::Arc;

use eagle_pmem::PinnedBytes;
use eagle_resp::{
    Reply,
    pieces::{SHARED_LEN_MIN, SharedBytes},
};

use super::StringRef;
use crate::shard::Shard;

/// A shorter run of a long string, such as a patch, is not worth pinning its extent.
const RUN_LEN_MIN: usize = 2 << 10;

#[derive(Debug)]
struct StoredBytes(PinnedBytes);

impl SharedBytes for StoredBytes {
    fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn is_recalled(&self) -> bool {
        self.0.is_recalled()
    }
}

impl StringRef<'_> {
    /// Writes a value of this shard as a bulk string.
    #[inline]
    pub(crate) fn write_stored(&self, shard: &Shard, reply: &mut Reply<'_>) {
        match self {
            Self::Whole(bytes) if bytes.len() < SHARED_LEN_MIN => reply.bulk(bytes),
            _ => self.write_references(shard, reply),
        }
    }

    #[inline(never)]
    fn write_references(&self, shard: &Shard, reply: &mut Reply<'_>) {
        let share = |run: &[u8]| -> Option<Arc<dyn SharedBytes>> {
            let pinned = (run.len() >= RUN_LEN_MIN).then(|| shard.pin_bytes(run))??;
            Some(Arc::new(StoredBytes(pinned)))
        };
        let len = self.len();
        match *self {
            _ if len < SHARED_LEN_MIN || reply.references.is_none() => self.write_bulk(reply),
            Self::Whole(bytes) => reply.bulk_shared(len, [bytes], share),
            Self::Chunks(chunks) if chunks.is_fragmented() => self.write_bulk(reply),
            Self::Chunks(chunks) => reply.bulk_shared(len, chunks.iter(), share),
        }
    }
}
