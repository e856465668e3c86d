//! Where a transaction that may write begins and ends on a shard, whichever path it takes.
//!
//! [`ShardEngine::begin`] checks that shard, frees memory, and reserves log space for the writes
//! and markers. Otherwise one shard could refuse its part after others have done theirs.
//! [`ShardEngine::finish`] makes the part visible, and releases the rest of that space.

use eagle_shard::memory::{
    admission::{Admission, WriteRefusal},
    write_size::{SpaceClass, WriteSize},
};

use crate::{
    engine::{
        ShardEngine,
        publication_gates::GateOwner,
        request::{RequestContext, RequestSource},
    },
    origin::{ClientId, TurnTime},
    shared::shutdown::RestartReason,
};

impl ShardEngine {
    /// Admits this shard's part of a client's transaction, whose keys are not locked yet. A part of
    /// no size never waits.
    ///
    /// A refused part must not write, but a script may still read, so it needs its
    /// [`Self::finish`] too. One that waits has not begun.
    pub(crate) fn begin(
        &mut self,
        client: ClientId,
        size: WriteSize,
        source: RequestSource,
        now: TurnTime,
    ) -> Admission {
        if self.shard.config().is_memory_only
            && self.config.memory_limit() == 0
            && self.config.pool_size_max == 0
        {
            return self.storage_refusal().map_or(Admission::Runs, Admission::Refused);
        }
        let mut refusal = None;
        if size.class == SpaceClass::Grows || size.is_estimate {
            // A script that locks all shards may write its arguments to any of them.
            let shards = if size.is_estimate { usize::from(self.cores) } else { 1 };
            refusal = self.admit_write(size.bytes / shards, source).err();
            if refusal.is_none() && self.waits_for_memory(now) {
                return Admission::Waits;
            }
        }
        // The node's limits apply to what a script really writes first.
        refusal = refusal.filter(|_| !size.is_estimate);
        if refusal.is_none() && size.bytes > 0 && self.admit_to_pool(size, now) == Admission::Waits
        {
            return Admission::Waits;
        }
        refusal = refusal.or_else(|| self.space_refusal(size));
        let promised = if refusal.is_none() { size } else { WriteSize::default() };
        if promised != WriteSize::default() {
            self.transactions.admitted.entry(client).or_default().add(promised);
        }
        if !self.shard.reserve_transaction(promised.bytes) {
            let lasting = refusal.filter(|it| !size.is_estimate || it.stops_script(false));
            refusal = lasting.or(Some(WriteRefusal::SpaceForMarkers));
        }
        self.storage_refusal().or(refusal).map_or(Admission::Runs, Admission::Refused)
    }

    /// Ends the part that [`Self::begin`] has begun or refused, once all shards have prepared. The
    /// transaction has locked the keys with these hashes, or all, or none.
    pub(crate) fn finish(&mut self, client: ClientId, keys: &[u64], is_all_keys: bool) {
        self.commit_participant(client, keys, is_all_keys);
        self.publication_gates.end(GateOwner::Part(client));
        // The end of the transaction is in the replication stream by now.
        keys.iter().for_each(|hash| self.gate.replicas.mark_dirty(Some(*hash)));
        if is_all_keys {
            self.gate.replicas.mark_dirty(None);
        }
        let admitted = &mut self.transactions.admitted;
        let size = if admitted.is_empty() { None } else { admitted.remove(&client) };
        self.shard.release_transaction(size.map_or(0, |size| size.bytes));
    }

    fn space_refusal(&mut self, size: WriteSize) -> Option<WriteRefusal> {
        if self.shard.has_space_for(size) {
            return None;
        }
        // A script that begins with a removal may still store its arguments.
        let stops_scripts = size.is_estimate
            && !self.shard.has_space_for(WriteSize { class: SpaceClass::MayGrow, ..size });
        Some(if stops_scripts { WriteRefusal::SpaceForScripts } else { WriteRefusal::Space })
    }

    /// Whether a write of a client's transaction must not fail.
    pub(super) fn must_finish(&self, client: ClientId) -> bool {
        self.transactions.admitted.get(&client).is_none_or(|size| !size.may_fail)
    }

    /// Keeps the space that a step of a client's command has prepared, until the command ends.
    #[inline]
    pub(super) fn promise_prepared_space(&mut self, client: ClientId) {
        if let bytes @ 1.. = self.shard.promise_prepared_space() {
            self.transactions.admitted.entry(client).or_default().bytes += bytes;
        }
    }

    /// Handles a transaction that has begun and outgrown the disk. There is no undo, so the shard
    /// stops committing as after a disk error, and the server restarts to drop the transaction.
    /// It then refuses the retries.
    ///
    /// That is not worth it in a cache, which may lose any key, or for a replica, which syncs
    /// again. There only the command fails. So does a command whose only write this is.
    #[cold]
    pub(crate) fn abort_for_space(&mut self, client: ClientId, context: &RequestContext<'_>) {
        if !self.must_finish(client)
            || !context.meta.follows_other_writes()
            || self.shard.evicts_all_keys()
            || context.meta.source.is_replayed()
            || !self.gate.commits_need_file_io() && !self.shard.persistence_domain().is_dax()
        {
            return;
        }
        tracing::error!(
            "A transaction or script has written more than the disk of shard {} can hold. The \
             server restarts, which drops all of that transaction.",
            self.id.0
        );
        self.stop_committing();
        self.transactions.aborted = Some(client);
        self.propagate_transaction_abort(client);
        self.shared.oversized.aborted_client.get_or_init(|| client);
        self.shared.restart.get_or_init(|| RestartReason::Transaction);
    }

    /// Whether the commit of a client's open group needs this shard: it has written, or failed to.
    pub(crate) fn has_written_for(&self, client: ClientId) -> bool {
        self.shard.group_has_records()
            || self.transactions.has_refused_write
            || self.transactions.aborted == Some(client)
    }
}
