//! `FT.AGGREGATE` cursors. A cursor holds references to the documents of its remaining rows, or the
//! rows themselves if they are groups or need no document. It is kept on the shard of the client's
//! core (the thread that serves its connection), which the cursor ID encodes.
//!
//! A cursor outlives its connection, because clients read it through a connection pool. It ends
//! when it is exhausted or deleted, when it is idle for too long, or when its index is dropped.

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use eagle_resp::OwnedArgs;

use super::pipeline::ResultRow;
use crate::{
    call::UnixMs,
    memory::reservation::{MemoryCounter, MemoryReservation},
    search::{error::ExecutionError, exec::encoding::WireWriter},
    shard::Shard,
};

/// The maximum number of cursors per shard. Each search checks all of them for idleness.
pub(crate) const CURSORS_MAX: usize = 4096;
/// The overhead of an encoded row in bytes: its pointer and the allocator's header.
const ROW_OVERHEAD_BYTES: usize = 32;

/// An open cursor of `FT.AGGREGATE ... WITHCURSOR`.
#[derive(Debug)]
pub(crate) struct AggregateCursor {
    pub(crate) id: u64,
    /// The ID of the index. Permissions are checked by index, so a client must name this one.
    pub(crate) index_id: u64,
    contents: CursorContents,
    /// The default number of rows per read.
    default_count: usize,
    idle_ms: u64,
    last_used: UnixMs,
    /// The search timed out, so the rows are incomplete.
    timed_out: bool,
    memory: MemoryReservation,
}

/// What a cursor has not returned yet.
#[derive(Debug)]
pub(crate) enum CursorContents {
    /// Encoded by [`ResultRow::write`], which takes less memory than a [`ResultRow`].
    Rows(VecDeque<Box<[u8]>>),
    References(Arc<RowReferences>),
}

/// The result of a ranking. A cursor shares it with the coordinators of its reads.
#[derive(Debug)]
pub struct RowReferences {
    /// The `FT.AGGREGATE` that builds the rows.
    pub(crate) command: OwnedArgs,
    pub(crate) encoded: Vec<u8>,
    /// The offset of the first reference that was not returned. Only a read that has all its rows
    /// advances it, so one that fails or is repeated loses none.
    pub(crate) position: AtomicUsize,
}

/// Receives the references of a cursor, and the number of rows to read.
pub(crate) type ReferenceSlot = Arc<OnceLock<(Arc<RowReferences>, usize)>>;

impl CursorContents {
    pub(crate) fn of_rows(rows: Vec<ResultRow>) -> Self {
        let mut wire = WireWriter::default();
        let encode = |row: ResultRow| {
            wire.0.clear();
            row.write(&mut wire);
            Box::from(&wire.0[..])
        };
        let mut rows: VecDeque<Box<[u8]>> = rows.into_iter().map(encode).collect();
        rows.shrink_to_fit();
        Self::Rows(rows)
    }

    /// Whether all rows were returned.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Rows(rows) => rows.is_empty(),
            Self::References(it) => it.position.load(Ordering::Relaxed) == it.encoded.len(),
        }
    }

    fn memory_bytes(&self) -> usize {
        let with_overhead = |bytes: &[u8]| bytes.len() + ROW_OVERHEAD_BYTES;
        match self {
            Self::Rows(rows) => rows.iter().map(|row| with_overhead(row)).sum(),
            Self::References(it) => {
                it.encoded.len() + it.command.as_args().iter().map(with_overhead).sum::<usize>()
            }
        }
    }
}

impl AggregateCursor {
    /// Takes the next rows, or else fills `slot`. Writes whether there are more, the rows as a
    /// list, and whether the search timed out. A count becomes the default of later reads.
    pub(crate) fn read_rows(
        &mut self,
        count: Option<usize>,
        now: UnixMs,
        slot: &ReferenceSlot,
        wire: &mut WireWriter,
    ) {
        self.last_used = now;
        self.default_count = count.filter(|count| *count > 0).unwrap_or(self.default_count);
        match &mut self.contents {
            CursorContents::Rows(rows) => {
                let count = self.default_count.min(rows.len());
                wire.byte(u8::from(count < rows.len())).number(count as u64);
                let start = wire.0.len();
                rows.drain(..count).for_each(|row| wire.0.extend_from_slice(&row));
                let freed = wire.0.len() - start + count * ROW_OVERHEAD_BYTES;
                self.memory.resize(self.memory.bytes() - freed);
            }
            CursorContents::References(references) => {
                slot.get_or_init(|| (Arc::clone(references), self.default_count));
                wire.byte(1).number(0);
            }
        }
        wire.byte(u8::from(self.timed_out));
    }

    /// Whether all rows were returned, or it has been idle for too long.
    pub(crate) fn has_ended(&self, now: UnixMs) -> bool {
        self.contents.is_empty() || now.0.saturating_sub(self.last_used.0) > self.idle_ms
    }
}

impl Shard {
    /// Opens a cursor over rows of an index, charged to `client`. Returns its ID on this shard.
    ///
    /// # Errors
    /// There are too many cursors, or they take too much memory.
    pub(crate) fn open_cursor(
        &mut self,
        index_id: u64,
        contents: CursorContents,
        (default_count, idle_ms): (usize, u64),
        timed_out: bool,
        client: &MemoryCounter,
    ) -> Result<u64, ExecutionError> {
        self.drop_abandoned_searches();
        let search = &mut self.search;
        if search.cursors.len() >= CURSORS_MAX {
            return Err(ExecutionError::TooManyCursors);
        }
        let bytes = contents.memory_bytes();
        let memory = search.memory.cursors.try_reserve(bytes, search.memory.limit / 2);
        let memory = memory.ok_or(ExecutionError::CursorsOutOfMemory)?.owned_by(client);
        search.last_id += 1;
        let (id, idle_ms) = (search.last_id, idle_ms.min(search.catalog.cursor_idle_ms_max()));
        search.cursors.push(AggregateCursor {
            id,
            index_id,
            contents,
            default_count,
            idle_ms,
            last_used: self.idle_clock,
            timed_out,
            memory,
        });
        Ok(id)
    }
}
