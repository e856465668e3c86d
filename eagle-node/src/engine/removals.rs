//! The rule of removals: **a key is removed by a write that holds it exclusively, or by a step of
//! its own. A read removes nothing.** All builds assert it.
//!
//! A write's removals are replicated with that write, in its transaction. A step (active expiry,
//! eviction, or the removal of the expired keys that reads have hidden) skips locked keys, belongs
//! to no transaction, and has propagated its changes when it returns.

use eagle_shard::{shard::Shard, spec::CommandGroup};

use crate::{
    engine::{ShardEngine, request::RequestContext},
    origin::ClientId,
};

impl ShardEngine {
    /// Whether a command without the flag `write` runs as one. A step of a write does, because
    /// replicas would use its expired sources. So does a `PFCOUNT` that can store its estimate.
    #[inline(always)]
    pub(super) fn runs_as_write(
        &self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
    ) -> bool {
        let RequestContext { meta, args, .. } = context;
        if meta.is_step_of_write {
            return !self.is_local_write(context);
        }
        let is_free = |key| !self.locks.excludes(client, true, key);
        matches!(meta.spec.group, CommandGroup::HyperLogLog)
            && args.len() == 2
            && (!self.keeps_expired_keys || !meta.source.is_client())
            && context.key_hashes(self.hash_seed).all(is_free)
    }

    #[inline(always)]
    pub(super) fn assert_no_removal_is_pending(&self) {
        let is_pending = |shard: &Shard| shard.changes().expirations_and_evictions().count() > 0;
        assert!(!(self.shard.has_changes() && is_pending(&self.shard)), "a removal is no step");
    }

    /// Follows a read, before which the shard had this [`Shard::change_mark`].
    #[inline(always)]
    pub(super) fn end_read(&mut self, RequestContext { meta, .. }: &RequestContext<'_>, mark: u64) {
        assert!(self.shard.change_mark() == mark, "{} has changed a key", meta.spec.name);
        // The keys of a transaction stay listed until it has unlocked them.
        if self.shard.has_hidden_keys() && (self.locks.is_empty() || !meta.scope.is_locked()) {
            self.remove_hidden_keys();
        }
        self.collect_changes();
    }

    /// Removes the expired keys that reads have hidden, unless they are locked.
    #[inline]
    pub(crate) fn remove_hidden_keys(&mut self) {
        if self.shard.has_hidden_keys() && !self.in_atomic_group() {
            let (locks, keeps) = (&self.locks, self.keeps_expired_keys || self.is_node_loading());
            self.shard.remove_hidden_keys(|key| !keeps && !locks.is_locked(key));
            self.collect_changes();
        }
    }

    /// Runs work that may evict or expire keys, after [`Self::protect_locked_keys`]. It keeps
    /// expired keys while the node loads, because a later command in the AOF may extend a TTL.
    pub(crate) fn run_removals<T>(&mut self, work: impl FnOnce(&mut Shard) -> T) -> T {
        let was_expiring = self.shard.active_expire;
        self.shard.active_expire &= !self.is_node_loading();
        let result = work(&mut self.shard);
        self.shard.active_expire = was_expiring;
        if !self.locks.is_empty() {
            self.assert_changes_are_isolated(None);
        }
        self.collect_changes();
        result
    }
}
