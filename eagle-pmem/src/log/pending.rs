//! Accounting of dead records that cannot be compacted yet, because their extent is not fully
//! synced, or a transaction in it or before it is not *stable* (durable on all shards, and so safe
//! from rollback).
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened, and is *sealed* once it takes no more records. Extents of the kind `Compacted` hold
//! moved records, which are always stable.
//!
//! Their space is reclaimed without further action. A shard counts it, so that it does not evict
//! more keys for the same space.

use super::{AppendTarget, Log};
use crate::extent::{Extent, ExtentId, ExtentState};
use crate::layout::ExtentKind;

impl Log {
    /// Bytes that will become free without another record dying: dead records that cannot be
    /// compacted yet, and freed extents whose memory is not released yet.
    #[inline]
    pub fn bytes_reclaim_pending(&self) -> u64 {
        self.bytes_dead_pending() + self.bytes_unreleased()
    }

    /// Bytes of dead records that cannot be compacted yet.
    #[inline]
    pub fn bytes_dead_pending(&self) -> u64 {
        self.durability
            .as_ref()
            .map_or(0, |sync| sync.dead_bytes_unsynced + sync.dead_bytes_unstable)
    }

    /// The part of those bytes that is synced, and waits for transactions to become stable.
    pub fn bytes_dead_unstable(&self) -> u64 {
        self.durability.as_ref().map_or(0, |sync| sync.dead_bytes_unstable)
    }

    /// The part of those bytes that is in sealed extents. The rest also waits for further writes.
    pub fn bytes_dead_pending_sealed(&self) -> u64 {
        let cursors = [AppendTarget::Appended, AppendTarget::Compacted]
            .map(|target| &self.append_cursors[target as usize]);
        let open = cursors.into_iter().filter(|cursor| !cursor.is_closed());
        let open = open.map(|cursor| self.extents.get(cursor.extent));
        self.bytes_dead_pending()
            .saturating_sub(open.map(|open| open.used_bytes - open.live_bytes).sum())
    }

    /// The size of the freed extents that are not reusable until transactions are stable.
    pub fn bytes_freed_unstable(&self) -> u64 {
        let count = self.durability.as_ref().map_or(0, |sync| sync.freed_extents.unstable_count());
        count as u64 * self.extents.extent_bytes()
    }

    /// The size of the extents that were opened since the last sync.
    #[inline]
    pub fn bytes_opened_since_sync(&self) -> u64 {
        let opened = self.durability.as_ref().map_or(0, |sync| {
            self.extents.next_sequence().saturating_sub(sync.synced.next_sequence.max(1))
        });
        opened * self.extents.extent_bytes()
    }

    /// The counter for an extent's dead bytes, or `None` if they can be compacted.
    #[inline]
    pub(super) fn pending_dead_counter(
        &mut self,
        sequence: u64,
        kind: ExtentKind,
    ) -> Option<&mut u64> {
        let is_stable = self.is_before_unstable(sequence) || kind == ExtentKind::Compacted;
        let sync = self.durability.as_mut()?;
        match sync.synced.covers(sequence) {
            false => Some(&mut sync.dead_bytes_unsynced),
            true => (!is_stable).then_some(&mut sync.dead_bytes_unstable),
        }
    }

    /// Recounts the pending bytes, after a sync or after transactions have become stable.
    pub(super) fn recount_pending_dead(&mut self) {
        let Some(synced) = self.durability.as_ref().map(|sync| sync.synced) else { return };
        let (mut unsynced, mut unstable) = (0, 0);
        // Extents that are only on disk are synced and stable, and may be very many.
        let ids = (0..self.extents.len() as u32).map(ExtentId::from_index);
        let in_memory = ids.filter(|id| !self.is_extent_cold(*id)).map(|id| self.extents.get(id));
        let is_head =
            |extent: &&Extent| matches!(extent.state, ExtentState::Open | ExtentState::Sealed);
        for extent in in_memory.filter(is_head) {
            if !synced.covers(extent.sequence) {
                unsynced += extent.used_bytes - extent.live_bytes;
            } else if !self.is_sealed_and_durable(extent) {
                unstable += extent.used_bytes - extent.live_bytes;
            }
        }
        if let Some(sync) = &mut self.durability {
            (sync.dead_bytes_unsynced, sync.dead_bytes_unstable) = (unsynced, unstable);
        }
    }
}
