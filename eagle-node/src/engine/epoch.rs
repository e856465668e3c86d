//! A core's part in the epoch protocol ([`crate::shared::epochs`]). An epoch is a periodic round in
//! which all cores sync their logs. At its end, the core knows which transactions are *stable*:
//! durable on all shards, so that no crash can roll them back. The log can then reuse their space.
//! Replies do not wait for epochs, which involve all cores (`engine::durability::sync_round`).
//!
//! Core 0 starts an epoch every second while any transaction is unstable, and immediately if
//! something waits for one. With `sync no`, it only starts one if something waits.

use eagle_pmem::LogPosition;

use crate::{config::SyncMode, engine::ShardEngine, origin::TurnTime};

/// The interval between epochs if nothing waits, in microseconds.
const EPOCH_EVERY_US: u64 = 1_000_000;
/// The interval between steps of the pools' set version. Each step costs every pool a sync.
const SET_VERSION_EVERY_US: u64 = 600_000_000;

/// A core's progress in the current epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum EpochStage {
    /// The core knows which transactions the last epoch has made stable.
    #[default]
    Finished,
    /// This core's new transactions use the new epoch.
    Seen,
    /// All cores have seen the epoch, and the shard's writes up to then are being synced.
    Syncing(LogPosition),
    /// Those writes are synced.
    Synced,
}

/// A core's epoch state.
#[derive(Debug, Default)]
pub(crate) struct EpochState {
    number: u64,
    stage: EpochStage,
    /// When core 0 started the last epoch, in monotonic microseconds.
    start_us: u64,
    /// The interval since the node's start in which the set version was last raised.
    set_version_interval: u64,
}

impl ShardEngine {
    /// Advances the current epoch as far as possible.
    pub(crate) fn advance_epoch(&mut self, now: TurnTime) {
        if self.shard.config().is_memory_only || self.is_recovering() || self.gate.has_failed() {
            return;
        }
        self.request_epoch();
        if self.id.0 == 0 {
            self.begin_epoch(now);
        }
        let (id, number) = (self.id, self.shared.epochs.current());
        let epoch = &mut self.epoch;
        if number > epoch.number {
            self.rounds.is_due = true;
            let oldest =
                self.transactions.oldest_epoch().map_or(number, |oldest| oldest.min(number));
            self.shared.epochs.mark_seen(id, number, oldest);
            (epoch.number, epoch.stage) = (number, EpochStage::Seen);
        }
        if epoch.stage == EpochStage::Seen && self.shared.epochs.is_seen(number) {
            let position = self.shard.log_position();
            epoch.stage = EpochStage::Syncing(position);
            if self.gate.commits_need_file_io() {
                self.storage.request_sync(position);
            }
        }
        if let EpochStage::Syncing(position) = epoch.stage
            && self.gate.synced_to() >= position
        {
            self.shared.epochs.mark_synced(id, number);
            epoch.stage = EpochStage::Synced;
        }
        if epoch.stage == EpochStage::Synced
            && let Some(stable_below_epoch) = self.shared.epochs.stable_below_epoch(number)
        {
            epoch.stage = EpochStage::Finished;
            if self.shard.has_unstable_transactions() {
                self.shard.set_all_shards_durable_epoch(stable_below_epoch);
            }
            self.shared.epochs.mark_ended(id, number);
        }
    }

    /// Periodically raises [`eagle_pmem::Superblock::set_version`], so that a start detects pools
    /// from different volume snapshots of a running server.
    pub(crate) fn advance_set_version(&mut self, now: TurnTime) {
        if self.cores == 1 || !self.is_durable || self.is_recovering() || self.gate.has_failed() {
            return;
        }
        let epochs = &self.shared.epochs;
        epochs.mark_set_version(self.id, self.shard.synced_set_version());
        let interval =
            now.mono_us.saturating_sub(self.shared.started_mono_us) / SET_VERSION_EVERY_US;
        if interval > self.epoch.set_version_interval && !self.draining {
            self.epoch.set_version_interval = interval;
            self.shard.raise_set_version(epochs.common_set_version() + 1);
            if self.gate.commits_need_file_io() {
                self.storage.request_sync(self.shard.log_position());
            }
        }
    }

    /// Requests an epoch if any transaction is unstable. It is urgent if a shutdown (`draining`),
    /// a writer that needs space, or much garbage waits for it.
    fn request_epoch(&mut self) {
        if !self.shard.has_unstable_transactions() {
            return;
        }
        if self.draining || self.shard.space_needs_stable_transactions() {
            self.shared.epochs.request_urgent();
        } else if self.sync_mode != SyncMode::No || self.shard.waits_for_transactions() {
            self.shared.epochs.request();
        }
    }

    fn begin_epoch(&mut self, now: TurnTime) {
        let (epochs, epoch) = (&self.shared.epochs, &mut self.epoch);
        let number = epochs.current();
        let is_due = now.mono_us.saturating_sub(epoch.start_us) >= EPOCH_EVERY_US;
        if epochs.is_finished(number) && epochs.take_request(is_due) {
            epoch.start_us = now.mono_us;
            epochs.raise_epoch(number + 1);
        }
    }

    /// Whether all transactions on this core's shard are stable, or no core can ever find out.
    pub(crate) fn are_transactions_stable(&self) -> bool {
        !self.shard.has_unstable_transactions()
            || self.gate.has_failed()
            || self.shared.epochs.has_failed()
    }

    /// Withdraws the core from all further epochs, at shutdown.
    pub fn leave_epochs(&self) {
        if self.gate.has_failed() {
            self.shared.epochs.fail();
        } else {
            self.shared.epochs.mark_exited(self.id);
        }
    }
}
