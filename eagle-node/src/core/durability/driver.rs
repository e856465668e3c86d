//! The core's entry points into its durability layer. Each passes the parts of the core that the
//! layer needs.

use crate::{
    core::{
        Core,
        connection::Session,
        durability::{Durability, DurabilityContext, commit_gate::Level, storage::Counted},
        event::{Actions, Stored},
    },
    origin::Now,
    shared::heartbeat::ServiceFault,
};

impl Core {
    /// Splits the core into its durability state and the context for calling it.
    pub(crate) fn durability(&mut self, now: Now) -> (&mut Durability, DurabilityContext<'_>) {
        let parts = DurabilityContext {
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
        (&mut self.durability, parts)
    }

    /// Commits the turn's writes, and starts any other storage work that is due.
    pub(crate) fn commit(&mut self, now: Now, actions: &mut Actions) {
        let (durability, mut parts) = self.durability(now);
        durability.commit(&mut parts, actions);
        if self.shared.pool_positions.are_wanted() {
            self.publish_pool_position();
        }
    }

    /// Handles the completion of a storage operation.
    pub(crate) fn stored(&mut self, what: Stored, result: Result<(), i32>, now: Now) {
        let (durability, mut parts) = self.durability(now);
        if durability.stored(&mut parts, what, result).is_err() {
            self.commit_failed();
        }
    }

    /// Handles the completion of the last checkpoint operation.
    pub(crate) fn checkpointed(&mut self, result: Result<(), i32>, now: Now) {
        let (durability, mut parts) = self.durability(now);
        durability.checkpointed(&mut parts, result);
    }

    /// Handles the completion of the scrub read in flight.
    pub(crate) fn was_read(&mut self, bytes: Result<&[u8], i32>, now: Now) {
        let (durability, mut parts) = self.durability(now);
        durability.was_read(&mut parts, bytes);
    }

    /// Loads a slice of the pool.
    pub(crate) fn load(&mut self, records: usize, now: Now, actions: &mut Actions) {
        let (durability, mut parts) = self.durability(now);
        durability.load(&mut parts, records, actions);
    }

    /// The level of durability that a connection's replies wait for.
    #[inline]
    pub(crate) fn level_of(&self, session: &Session) -> Level {
        self.durability.level_of(session.durability)
    }

    /// Whether any core of the node is still loading. Refreshed at the end of each turn.
    #[inline]
    pub(crate) fn node_loads(&self) -> bool {
        self.durability.node_loads()
    }

    /// Whether the core needs [`crate::core::event::Event::Load`] to load the next slice.
    #[inline]
    #[must_use]
    pub fn loads(&self) -> bool {
        self.durability.loads()
    }

    /// Whether the core is still loading, or making the loaded data durable.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.durability.is_recovering()
    }

    /// Finishes the shard's background work after all cores have drained, so that the next startup
    /// finds a complete pool.
    pub fn prepare_to_end(&mut self) {
        self.durability.prepare_to_end(&mut self.shard);
    }

    /// Whether no storage operation is in flight, and everything is as durable as it can be.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.durability.is_settled(&self.shard) && self.is_stable()
    }

    /// Whether acknowledged writes survive the process.
    #[must_use]
    pub fn keeps(&self) -> bool {
        self.durability.keeps()
    }

    /// Whether a write or sync has failed.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.durability.has_failed()
    }

    /// Whether the pool file failed to grow last time or has reached its limit. Writes that need
    /// space are then refused.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.durability.lacks_space(&self.shard)
    }

    /// The fault that prevents this core from serving, if any.
    #[must_use]
    pub fn service_fault(&self, now: Now) -> Option<ServiceFault> {
        if self.ongoing.pause.is_asleep() {
            return Some(ServiceFault::CoreHung);
        }
        self.durability.storage_fault(&self.shard, now)
    }

    /// The storage counters of the core, and how many syncs are in flight.
    #[must_use]
    pub fn storage_counted(&self) -> (&Counted, u64) {
        self.durability.storage_counted()
    }
}
