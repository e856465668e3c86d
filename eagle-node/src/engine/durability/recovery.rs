//! Recovery: a core loads its shard's log file (its *pool*) in slices between the turns of its
//! event loop. Meanwhile it runs commands that need no data, and replies `-LOADING` to the rest.
//!
//! ```text
//!  Loading ──────────────────────────▶ Committing ──▶ Open     without a pool: Open immediately
//!   transactions resolved, slices read   written and synced     the node serves once all cores are open
//! ```
//!
//! The bytes that were read may never have been synced, and the decisions of recovery (such as
//! truncating a torn tail) must not differ next time. So before a core serves, it commits and syncs
//! until its shard has nothing more to write. To *commit* is to close the new records into a batch,
//! which is then written. An *extent* is the log's unit of allocation.

use std::sync::atomic::Ordering;

use eagle_pmem::{RecoveryVerdict, TransactionMark, TransactionStep};
use eagle_shard::{ReplayError, call::DbId, shard::Shard};

use crate::{
    engine::{ShardEngine, durability::StorageActions},
    origin::TurnTime,
    shared::loading::FoundTransactions,
};

/// The phase of a core's recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryPhase {
    /// Records are being read.
    Loading,
    /// The loaded data is being made durable.
    Committing,
    /// The core is serving.
    Open,
}

impl RecoveryPhase {
    /// Whether recovery requires the next commit to be synced.
    pub(crate) fn wants_sync(self) -> bool {
        self == Self::Committing
    }
}

impl ShardEngine {
    /// Whether the core needs [`crate::core::event::CoreEvent::LoadRecords`] to load the next
    /// slice.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.recovery == RecoveryPhase::Loading
    }

    /// Whether the core is still loading, or making the loaded data durable.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.recovery != RecoveryPhase::Open
    }

    /// Whether any core of the node is still loading. Set only at the end of a turn.
    #[inline]
    pub(crate) fn is_node_loading(&self) -> bool {
        self.is_node_loading
    }

    /// Loads a slice.
    pub(crate) fn load_next_records(
        &mut self,
        now: TurnTime,
        records: usize,
        actions: &mut StorageActions,
    ) {
        if !self.is_loading() {
            return;
        }
        if !self.shard.has_recovery_verdict()
            && self.shared.loading.has_core_list()
            && !self.resolve_transactions()
        {
            return;
        }
        let loaded = self.shard.continue_loading(now.unix, records).and_then(|()| {
            // Once all records are read, finish loading immediately.
            if is_fully_read(&self.shard) {
                self.shard.continue_loading(now.unix, 1)
            } else {
                Ok(())
            }
        });
        if let Err(error) = loaded {
            let hint = if matches!(error, ReplayError::Damaged(_)) {
                self.shared.integrity.has_failed_to_load.store(true, Ordering::Release);
                ". Nothing of it was changed; 'accept-damage yes' opens it without what is damaged"
            } else {
                ""
            };
            actions.fatal_error =
                Some(format!("the pool of shard {} cannot be loaded: {error}{hint}", self.id.0));
            return;
        }
        if let Some(progress) = self.shard.load_progress() {
            self.shared.loading.record_progress(self.id, progress);
        }
        if is_fully_read(&self.shard) {
            self.recovery = RecoveryPhase::Committing;
            self.shard.raise_set_version(self.shared.loading.first_set_version);
            if let Some(epoch) = self.epoch.first_after_damage.take()
                && !self.shard.recovery_report().damage.is_empty()
            {
                // The next commit erases the damage. A later recovery would then miss the batches
                // that it has hidden, and drop all that follows them on the other shards.
                self.shard.set_all_shards_durable_epoch(epoch);
            }
            while !self.gate.commits_need_file_io() && self.shard.load_progress().is_some() {
                // Without file I/O, each commit is durable at once.
                let position = self.shard.commit().position;
                self.gate.finish_immediate_commit(position);
            }
            if !self.gate.commits_need_file_io() {
                // This removes the keys that have lost a part. Each superblock needs a sync too.
                for _ in 0..2 {
                    let position = self.shard.commit().position;
                    self.gate.finish_immediate_commit(position);
                    self.sync_without_io();
                }
            }
            self.start_serving_if_durable(now.unix.0);
        }
    }

    /// Starts serving once all loaded data is durable. On a nearly full disk, the space kept back
    /// for deletes has been allocated by then, if possible.
    pub(crate) fn start_serving_if_durable(&mut self, unix_ms: u64) {
        let has_version = self.shard.synced_set_version() >= self.shared.loading.first_set_version;
        let is_ready = self.shard.load_progress().is_none()
            && !self.shard.awaits_delete_reserve()
            && (has_version || !self.gate.commits_need_file_io());
        if self.recovery == RecoveryPhase::Committing && is_ready {
            self.recovery = RecoveryPhase::Open;
            eagle_pmem::reached!("shard_loaded");
            eagle_pmem::reached!("checkpoint_loaded", self.shard.was_restored_from_checkpoint());
            let keys = (0..self.config.databases).map(|db| self.shard.len(DbId(db)) as u64).sum();
            self.log_recovery_summary(keys);
            self.publish_integrity();
            self.shared.epochs.mark_set_version(self.id, self.shard.synced_set_version());
            self.shared.loading.finish_core(self.id, keys, unix_ms);
        }
    }

    fn log_recovery_summary(&self, keys: u64) {
        let (report, core) = (self.shard.recovery_report(), self.id.0);
        let beyond =
            if self.shard.was_restored_from_checkpoint() { " beyond its checkpoint" } else { "" };
        let (records, extents) = (report.records, report.extents);
        tracing::info!(
            "Shard {core} has {keys} keys: it has loaded {records} records of {extents} \
             extents{beyond}"
        );
        log_losses(&self.shard, core);
    }

    /// Resolves which transactions at the ends of all logs are committed. Returns false until every
    /// core has scanned its own log. Each transaction has left *marks* in the logs of its shards.
    /// Those of an *epoch* (a round in which all cores sync) below `stable_epoch` are known to be
    /// durable on all shards. A *verdict* is the outcome for one shard.
    fn resolve_transactions(&mut self) -> bool {
        let shard = &self.shard;
        let found = || FoundTransactions {
            stable_epoch: shard.stable_epoch(),
            marks: shard.transaction_markers(),
        };
        let Some(decision) = self.shared.loading.submit_transactions(self.id, found) else {
            return false;
        };
        self.shared.epochs.raise_epoch(decision.epoch_max + 1);
        let is_damage = |mark: &TransactionMark| mark.step == TransactionStep::Damage;
        let has_damage = self.shard.transaction_markers().iter().any(is_damage);
        self.epoch.first_after_damage = has_damage.then_some(decision.epoch_max + 1);
        let verdict = &decision.verdicts[self.id.index()];
        self.shard.apply_verdict(verdict);
        eagle_pmem::reached!("transactions_resolved");
        eagle_pmem::reached!("transaction_rolled_back", *verdict != RecoveryVerdict::default());
        true
    }
}

/// Reports what the recovery of a shard has dropped, and where it has kept that.
pub(crate) fn log_losses(shard: &Shard, core: u16) {
    let report = shard.recovery_report();
    if let Some(copy) = &report.dropped_copy {
        let bytes: u64 = report.dropped.iter().map(|range| range.end - range.start).sum();
        let copy = match copy {
            Ok((path, copied)) => format!("{} has {copied} of them", path.display()),
            Err(reason) => format!("They cannot be set aside: {reason}"),
        };
        tracing::warn!(
            "Shard {core} dropped {bytes} bytes at the end of its pool. They look like an \
                 unfinished write or transaction, or follow one that another shard lacks. {copy}"
        );
    }
    for damage in &report.damage {
        tracing::warn!("Shard {core} skipped damaged data of its pool: {damage}");
    }
    if let Some((path, bytes)) = &report.quarantine {
        tracing::warn!("Shard {core} has copied the {bytes} damaged bytes to {}", path.display());
    }
    if shard.keys_lost() > 0 {
        tracing::warn!("Shard {core} removed {} keys that had lost a part", shard.keys_lost());
    }
}

/// Whether all records of the shard's pool have been read.
fn is_fully_read(shard: &Shard) -> bool {
    shard.load_progress().is_none_or(|loading| loading.bytes_done == loading.bytes_total)
}
