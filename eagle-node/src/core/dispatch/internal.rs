//! Internal writes, which a core executes on its own behalf (as for `DEBUG POPULATE`), and not on a
//! client's request.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{
    call::{DbId, UnixMs},
    command::DEL,
    error::Error,
    spec::CommandSpec,
};

use crate::{
    core::Core,
    engine::{
        replication::local_keys::ReplicaLocalKeys,
        request::{RequestMeta, RequestScope, RequestSource},
    },
    origin::TurnTime,
    table,
};

/// The maximum keys removed per tick of the periodic timer: about a millisecond of work.
const REMOVED_MAX: usize = 1000;

impl Core {
    /// Executes a write on this core's keys if there is memory for it, and drops the reply. A
    /// caller that needs durability must wait for it ([`Core::report_synced_in_window`]).
    ///
    /// # Errors
    ///
    /// There is no memory.
    pub fn write_internal(&mut self, args: Args<'_>, db: DbId, now: TurnTime) -> Result<(), Error> {
        let spec = table::spec_by_name("set");
        debug_assert!(args.get(0).is_some_and(|name| name == b"SET"));
        self.engine
            .admit_write(args.bytes_len(), RequestSource::Client)
            .map_err(|refusal| Error::Message(refusal.line()))?;
        self.execute_internal(spec, args, db, now);
        Ok(())
    }

    /// Deletes a key of this core.
    pub fn delete_internal(&mut self, first_key: &[u8], now: TurnTime) {
        let args: OwnedArgs = [b"DEL", first_key].into_iter().collect();
        self.execute_internal(DEL, args.as_args(), DbId(0), now);
    }

    fn execute_internal(
        &mut self,
        spec: &'static CommandSpec,
        args: Args<'_>,
        db: DbId,
        now: TurnTime,
    ) {
        let mut context = RequestMeta::plain(spec, db, Protocol::Resp2).with_args(args, now);
        context.meta.first_key = Some(self.key_at(args, 1).hashed);
        let client = self.engine.replication.enclosing_transaction;
        let mut reply = Vec::new();
        let _ = self.execute(client, &context.in_scope(RequestScope::Internal), &mut reply);
        // An `EXEC` that drops an index must not commit with some of its documents.
        if let Some(client) = client.filter(|_| reply.starts_with(b"-OOM"))
            && self.shared.has_uncommitted_flush.load(std::sync::atomic::Ordering::SeqCst)
            && !self.engine.has_storage_failed()
        {
            self.engine.abort_for_space(client, &context.in_scope(RequestScope::Transaction));
        }
    }

    /// Removes the expired keys that clients have written on a writable replica.
    pub(crate) fn expire_replica_local_keys(&mut self, now: TurnTime) {
        if self.engine.replica_local_keys.0.is_empty() {
            return;
        }
        if self.config.replica.primary.is_empty() {
            // The server is a primary again, which removes expired keys by itself.
            self.engine.replica_local_keys = ReplicaLocalKeys::default();
            return;
        }
        let may_write = self.engine.storage_error().is_none() && !self.engine.is_node_loading();
        if !may_write || self.ongoing.pause.mode().is_some() {
            return;
        }
        let mut locked = Vec::new();
        for _ in 0..REMOVED_MAX {
            let keys = &mut self.engine.replica_local_keys.0;
            let is_due = keys.first().is_some_and(|(time, ..)| *time <= now.unix.0);
            let Some(first) = is_due.then(|| keys.pop_first()).flatten() else { break };
            let (time, db, name) = &first;
            let key = self.hash_key(name);
            if !self.engine.shard.plan_lookahead(|shard| _ = shard.fetch_key(*db, key)) {
                // It is tried again in the next tick, when its record has come from the disk.
                locked.push(first);
                continue;
            }
            if self.engine.shard.expiry_of(*db, key) != Some(UnixMs(*time)) {
                // The key was deleted, or its expiry has changed.
                continue;
            }
            if self.engine.locks.is_locked(key.hashed.hash.raw()) {
                locked.push(first);
                continue;
            }
            let args: OwnedArgs = [&b"DEL"[..], name].into_iter().collect();
            self.execute_internal(DEL, args.as_args(), *db, now);
        }
        self.engine.replica_local_keys.0.extend(locked);
    }
}
