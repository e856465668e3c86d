//! A core's part in the epoch protocol ([`crate::shared::epochs`]). An epoch is a periodic round in
//! which all cores sync their logs. At its end, the core knows which transactions are *stable*:
//! durable on all shards, so that no crash can roll them back. The log can then reuse their space.
//! Replies do not wait for epochs, which involve all cores (`engine::durability::sync_round`).
//!
//! With several shards, each batch of writes is unstable at first too
//! (`engine::durability::batch_order`).
//!
//! Core 0 starts an epoch about every second while anything is unstable, and immediately if
//! something waits for one. With `sync no`, it only starts one if something waits, or if a recovery
//! would have to decide on very many batches.

use eagle_pmem::LogPosition;

use crate::{
    config::SyncMode,
    engine::ShardEngine,
    origin::{CoreId, TurnTime},
};

/// The interval between epochs if nothing waits, in microseconds. It is a little below that of the
/// periodic syncs, so that the syncs of an epoch take their place.
const EPOCH_EVERY_US: u64 = 800_000;
/// With `sync no`, a shard requests an epoch after this many batches.
const EPOCH_BATCHES_MAX: u32 = 1 << 16;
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
    /// The last epoch that it has seen.
    pub(super) number: u64,
    stage: EpochStage,
    /// When core 0 started the last epoch, in monotonic microseconds.
    start_us: u64,
    /// The interval since the node's start in which the set version was last raised.
    set_version_interval: u64,
    /// The first epoch of this run, if damage may hide batches of the pool that is being loaded.
    pub(super) first_after_damage: Option<u64>,
}

impl ShardEngine {
    /// Advances the current epoch as far as possible.
    pub(crate) fn advance_epoch(&mut self, now: TurnTime) {
        if self.shard.config().is_memory_only || self.is_recovering() || self.gate.has_failed() {
            return;
        }
        self.request_epoch();
        // At a shutdown, core 0 may be the first to exit.
        if self.id.0 == 0 || self.draining {
            self.begin_epoch(now);
        }
        let number = self.shared.epochs.current();
        if number > self.epoch.number {
            self.enter_epoch(number);
        }
        if self.epoch.stage != EpochStage::Finished {
            self.continue_epoch();
        }
    }

    /// Gives new transactions and batches this epoch.
    fn enter_epoch(&mut self, number: u64) {
        (self.epoch.number, self.epoch.stage) = (number, EpochStage::Seen);
        self.rounds.is_due = true;
        // This ends the open batch, so the epoch's syncs cover all that it depends on.
        self.shard.set_batch_epoch(number);
        self.start_batch_order();
        let oldest = self.transactions.oldest_epoch().map_or(number, |oldest| oldest.min(number));
        self.shared.epochs.mark_seen(self.id, number, oldest);
        if self.shared.epochs.is_urgent() && self.shared.epochs.is_seen(number) {
            self.wake_other_cores();
        }
    }

    fn continue_epoch(&mut self) {
        let (id, number, epoch) = (self.id, self.epoch.number, &mut self.epoch);
        // Whether this core is the last to take a step.
        let mut is_last = false;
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
            is_last = self.shared.epochs.stable_below_epoch(number).is_some();
        }
        if epoch.stage == EpochStage::Synced
            && let Some(stable_below_epoch) = self.shared.epochs.stable_below_epoch(number)
        {
            epoch.stage = EpochStage::Finished;
            if self.shard.has_unstable_transactions() {
                self.shard.set_all_shards_durable_epoch(stable_below_epoch);
            }
            self.shard.withdraw_earlier_batches();
            self.shared.epochs.mark_ended(id, number);
            is_last |= self.shared.epochs.is_finished(number);
        }
        if is_last && self.shared.epochs.is_urgent() {
            self.wake_other_cores();
        }
    }

    /// Lets idle cores take the next step of an urgent epoch before their ticks. At a shutdown
    /// they may have exited.
    fn wake_other_cores(&mut self) {
        let others = (0..self.cores).map(CoreId).filter(|id| *id != self.id && !self.draining);
        self.rounds.messages.extend(others.map(|id| (id, None)));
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
            if self.shared.epochs.request_urgent() {
                self.wake_other_cores();
            }
        } else if self.sync_mode != SyncMode::No
            || self.shard.waits_for_transactions()
            || self.shard.batches_in_epoch() >= Some(EPOCH_BATCHES_MAX)
            // Whatever has wanted the sync, such as the compaction of an idle log, needs this too.
            || self.shard.batches_in_epoch() > Some(0)
                && self.gate.synced_to() >= self.shard.log_position()
        {
            self.shared.epochs.request();
        }
    }

    fn begin_epoch(&mut self, now: TurnTime) {
        let (epochs, epoch) = (&self.shared.epochs, &mut self.epoch);
        let number = epochs.current();
        let is_due = now.mono_us.saturating_sub(epoch.start_us) >= EPOCH_EVERY_US;
        let is_urgent = epochs.is_urgent();
        if (is_due || is_urgent) && epochs.is_finished(number) && epochs.take_request(is_due) {
            epoch.start_us = now.mono_us;
            epochs.raise_epoch(number + 1);
            if is_urgent {
                self.wake_other_cores();
            }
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
