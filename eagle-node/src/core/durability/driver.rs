//! The calls of a core to its durability layer. Each call hands over the parts of the core that the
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
    /// The durability layer, and the parts of the core that its calls get.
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

    /// Commits the writes of the turn, and begins other storage work that is due.
    pub(crate) fn commit(&mut self, now: Now, actions: &mut Actions) {
        let (durability, mut parts) = self.durability(now);
        durability.commit(&mut parts, actions);
        if self.shared.pool_positions.are_wanted() {
            self.publish_pool_position();
        }
    }

    /// A storage operation has ended.
    pub(crate) fn stored(&mut self, what: Stored, result: Result<(), i32>, now: Now) {
        let (durability, mut parts) = self.durability(now);
        if durability.stored(&mut parts, what, result).is_err() {
            self.commit_failed();
        }
    }

    /// The last operation for a checkpoint has ended.
    pub(crate) fn checkpointed(&mut self, result: Result<(), i32>, now: Now) {
        let (durability, mut parts) = self.durability(now);
        durability.checkpointed(&mut parts, result);
    }

    /// The read in flight has ended.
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

    /// Whether some core of the node still loads. This core looks at the end of its turns.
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

    /// Whether the core still loads, or makes the loaded data durable.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.durability.is_recovering()
    }

    /// All cores are drained: brings the shard's background work to an end, so that the next start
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

    /// Whether the pool file could not grow at the last attempt, or has reached its limit: writes
    /// without room are refused.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.durability.lacks_space(&self.shard)
    }

    /// What keeps this core from serving, if anything does.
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
