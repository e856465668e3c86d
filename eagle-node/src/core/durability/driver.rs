//! The core's entry points into its durability layer. Each passes the parts of the core that the
//! layer needs.
//!
//! To *commit* is to close the log records of a *turn* (one iteration of the event loop) into a
//! batch, which is then written. The *pool* is the shard's log file, a *checkpoint* is a copy of
//! its index that shortens recovery, and the *scrubber* rereads the file to find corruption.

use crate::{
    core::{
        Core,
        durability::{DurabilityContext, DurabilityState},
        event::{CoreActions, StorageOpKind},
        replication::journal,
    },
    origin::TurnTime,
    shared::heartbeat::ServiceFault,
};

impl Core {
    /// Splits the core into its durability state and the context for calling it.
    pub(crate) fn split_durability(
        &mut self,
        now: TurnTime,
    ) -> (&mut DurabilityState, DurabilityContext<'_>) {
        // Expirations and evictions may be committed before they are propagated.
        journal::record_changed_keys(self);
        let context = DurabilityContext {
            id: self.id,
            shard: &mut self.shard,
            config: &self.config,
            loading: &self.shared.loading,
            epochs: &self.shared.epochs,
            metrics: &mut self.metrics,
            draining: self.draining,
            background_due: &mut self.background_due,
            now,
        };
        (&mut self.durability, context)
    }

    /// Commits the turn's writes, and starts any other storage work that is due.
    pub(crate) fn commit(&mut self, now: TurnTime, actions: &mut CoreActions) {
        let (durability, mut context) = self.split_durability(now);
        durability.commit(&mut context, actions);
        // Other threads may need to know how far the log is written and synced.
        let is_wanted =
            self.config.cluster.has_control_plane() || !self.config.replica.primary.is_empty();
        if is_wanted && self.shared.pool_positions.is_enabled() {
            self.publish_pool_position();
        }
    }

    /// Handles the completion of a storage operation.
    pub(crate) fn on_storage_io(
        &mut self,
        operation: StorageOpKind,
        result: Result<(), i32>,
        now: TurnTime,
    ) {
        let (durability, mut context) = self.split_durability(now);
        if durability.on_storage_io(&mut context, operation, result).is_err() {
            self.on_commit_failed();
        }
    }

    /// Handles the completion of the last checkpoint operation.
    pub(crate) fn on_checkpoint_io(&mut self, result: Result<(), i32>, now: TurnTime) {
        let (durability, mut context) = self.split_durability(now);
        durability.on_checkpoint_io(&mut context, result);
    }

    /// Handles the completion of the scrub read in flight.
    pub(crate) fn on_scrub_read(&mut self, bytes: Result<&[u8], i32>, now: TurnTime) {
        let (durability, mut context) = self.split_durability(now);
        durability.on_scrub_read(&mut context, bytes);
    }

    /// Loads the next records of the shard's log file (its pool).
    pub(crate) fn load_next_records(
        &mut self,
        records: usize,
        now: TurnTime,
        actions: &mut CoreActions,
    ) {
        let (durability, mut context) = self.split_durability(now);
        durability.load_next_records(&mut context, records, actions);
    }

    /// Whether any core of the node is still loading. Refreshed at the end of each turn.
    #[inline]
    pub(crate) fn is_node_loading(&self) -> bool {
        self.durability.is_node_loading()
    }

    /// Whether the core needs [`crate::core::event::CoreEvent::LoadRecords`] to load further
    /// records.
    #[inline]
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.durability.is_loading()
    }

    /// Whether the core is still loading, or making the loaded data durable.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.durability.is_recovering()
    }

    /// Finishes the shard's background work after all cores have served their last requests, so
    /// that the next startup finds a complete pool.
    pub fn prepare_shutdown(&mut self) {
        self.durability.prepare_shutdown(&mut self.shard);
    }

    /// Whether no storage operation is in flight, and everything is as durable as it can be. A
    /// transaction is *stable* once no crash can roll it back.
    #[must_use]
    pub fn is_storage_settled(&self) -> bool {
        self.durability.is_settled(&self.shard) && self.are_transactions_stable()
    }

    /// Whether acknowledged writes survive the process.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.durability.is_persistent()
    }

    /// Whether a write or sync has failed.
    #[must_use]
    pub fn has_storage_failed(&self) -> bool {
        self.durability.has_failed()
    }

    /// Whether the pool file failed to grow last time or has reached its limit. Writes that need
    /// space are then refused.
    #[must_use]
    pub fn lacks_storage_space(&self) -> bool {
        self.durability.lacks_storage_space(&self.shard)
    }

    /// The fault that prevents this core from serving, if any.
    #[must_use]
    pub fn service_fault(&self, now: TurnTime) -> Option<ServiceFault> {
        if self.ongoing.pause.is_debug_sleep() {
            return Some(ServiceFault::CoreHung);
        }
        self.durability.storage_fault(&self.shard, now)
    }
}
