//! `FT.AGGREGATE` cursors. Their remaining rows are kept on the shard of the client's core (the
//! thread that serves its connection), which the cursor ID encodes.
//!
//! A cursor outlives its connection, because clients read it through a connection pool. It ends
//! when it is exhausted or deleted, when it is idle for too long, or when its index is dropped.

use std::collections::VecDeque;

use super::pipeline::ResultRow;
use crate::{
    call::UnixMs,
    memory::reservation::{MemoryCounter, MemoryReservation},
    search::{error::ExecutionError, exec::encoding::WireWriter},
    shard::Shard,
};

/// The maximum number of cursors per shard. Each search checks all of them for idleness.
const CURSORS_MAX: usize = 4096;
/// The overhead of an encoded row in bytes: its pointer and the allocator's header.
const ROW_OVERHEAD_BYTES: usize = 32;

/// An open cursor of `FT.AGGREGATE ... WITHCURSOR`.
#[derive(Debug)]
pub(crate) struct AggregateCursor {
    pub(crate) id: u64,
    /// The ID of the index. Permissions are checked by index, so a client must name this one.
    pub(crate) index_id: u64,
    /// Encoded by [`ResultRow::write`], which takes less memory than a [`ResultRow`].
    rows: VecDeque<Box<[u8]>>,
    /// The default number of rows per read.
    default_count: usize,
    idle_ms: u64,
    last_used: UnixMs,
    /// The search timed out, so the rows are incomplete.
    timed_out: bool,
    memory: MemoryReservation,
}

impl AggregateCursor {
    /// Takes the next rows. Writes whether there are more, the rows as a list, and whether the
    /// search timed out. A count becomes the default of later reads.
    pub(crate) fn read_rows(&mut self, count: Option<usize>, now: UnixMs, wire: &mut WireWriter) {
        self.last_used = now;
        self.default_count = count.filter(|count| *count > 0).unwrap_or(self.default_count);
        let count = self.default_count.min(self.rows.len());
        wire.byte(u8::from(count < self.rows.len())).number(count as u64);
        let start = wire.0.len();
        self.rows.drain(..count).for_each(|row| wire.0.extend_from_slice(&row));
        let freed = wire.0.len() - start + count * ROW_OVERHEAD_BYTES;
        self.memory.resize(self.memory.bytes() - freed);
        wire.byte(u8::from(self.timed_out));
    }

    /// Whether all rows were returned.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Whether the cursor has been idle for too long.
    pub(crate) fn is_expired(&self, now: UnixMs) -> bool {
        now.0.saturating_sub(self.last_used.0) > self.idle_ms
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
        rows: Vec<ResultRow>,
        (default_count, idle_ms): (usize, u64),
        timed_out: bool,
        client: &MemoryCounter,
    ) -> Result<u64, ExecutionError> {
        self.drop_abandoned_searches();
        let search = &mut self.search;
        if search.cursors.len() >= CURSORS_MAX {
            return Err(ExecutionError::TooManyCursors);
        }
        let mut wire = WireWriter::default();
        let encode = |row: ResultRow| {
            wire.0.clear();
            row.write(&mut wire);
            Box::from(&wire.0[..])
        };
        let mut rows: VecDeque<Box<[u8]>> = rows.into_iter().map(encode).collect();
        rows.shrink_to_fit();
        let bytes = rows.iter().map(|row| row.len() + ROW_OVERHEAD_BYTES).sum();
        let memory = search.memory.cursors.try_reserve(bytes, search.memory.limit / 2);
        let memory = memory.ok_or(ExecutionError::CursorsOutOfMemory)?.owned_by(client);
        search.last_id += 1;
        let (id, idle_ms) = (search.last_id, idle_ms.min(search.catalog.cursor_idle_ms_max()));
        search.cursors.push(AggregateCursor {
            id,
            index_id,
            rows,
            default_count,
            idle_ms,
            last_used: self.now,
            timed_out,
            memory,
        });
        Ok(id)
    }
}
