//! The core's part in key-by-key migration: `MIGRATE` deletes the keys that the target has
//! received, and `ASK` waits until that deletion is durable.
//!
//! ```text
//!  lock the keys ─▶ a job sends them (cluster::migration::migrate_command) ─▶ DEL, in the client's transaction ─▶ unlock
//! ```
//!
//! A client that gets `ASK` writes the key on the target. If the source's deletion were lost in a
//! failover after that, the old value would hide this write. Replies therefore wait until the
//! in-sync replicas have acknowledged a numbered *batch* of the core's replication stream. The
//! *replica gate* tracks which keys have unacknowledged changes.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    command::DEL,
    slot::SlotId,
    spec::{CommandFlags, CommandGroup, CommandSpec, CommandTraits},
};

use super::redirect::{SlotRedirect, command_keys};
use crate::{
    core::{
        Core,
        connection::Session,
        jobs::MigratedKeys,
        rpc::merge::encode_error,
        transaction::fan_out::{FanOut, FanOutKind},
    },
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        request::{RequestKind, RequestMeta, RequestScope},
    },
    origin::TurnTime,
    shared::SharedState,
};

/// The error for a script's call whose keys are on another node.
pub(crate) const NON_LOCAL_KEY: &str =
    "ERR Script attempted to access a non local key in a cluster node";

impl Core {
    /// Deletes the migrated keys when the `MIGRATE` job ends. This is part of the client's
    /// transaction, so the log and replicas get it in order with the client's other writes. `index`
    /// identifies the command among those that await a job or other cores (fan-outs).
    pub(crate) fn delete_migrated(
        &mut self,
        index: u32,
        result: Result<i64, String>,
        now: TurnTime,
    ) {
        self.shared.cluster.migrations.key_moves.record();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Migrate(migrated) = &fan_out.kind else { unreachable!("it is a MIGRATE") };
        let (migrated, conn, meta) = (Arc::clone(migrated), fan_out.conn, fan_out.meta);
        match result {
            Ok(found) => fan_out.merge_arg = found,
            Err(line) => fan_out.reply_override = Some(encode_error(line)),
        }
        let shards =
            self.group_by_shard(migrated.get().into_iter().flat_map(|keys| keys.as_args().iter()));
        self.expect_responses(index, shards.len());
        if shards.is_empty() {
            return self.complete_fan_out(index, now);
        }
        eagle_pmem::reached!("migrated_keys_on_both_nodes");
        for (part, (core, keys)) in shards.iter().enumerate() {
            let del_args: OwnedArgs =
                [&b"DEL"[..]].into_iter().chain(keys.as_args().iter()).collect();
            let meta = RequestMeta::plain(DEL, meta.db, meta.protocol);
            let context = meta.with_args(del_args.as_args(), now);
            let context = context.in_scope(RequestScope::Transaction);
            self.request_part(*core, index, part, conn, RequestKind::RunLocked, &context);
        }
    }

    /// Writes the reply of a `MIGRATE` whose shards have responded.
    pub(crate) fn reply_to_migrate(
        &self,
        fan_out: &FanOut,
        migrated: &MigratedKeys,
        out: &mut Vec<u8>,
    ) {
        let Some(error) = fan_out.responses.iter().find(|part| part.starts_with(b"-")) else {
            let status = if fan_out.merge_arg == 0 { "NOKEY" } else { "OK" };
            return Reply::new(out, fan_out.meta.protocol).simple(status);
        };
        out.extend_from_slice(error);
        let key = migrated.get().and_then(|keys| keys.as_args().get(0));
        if let (Some(key), Some((view, _))) = (key, self.cluster()) {
            self.shared.cluster.migrations.key_migrations.interrupt(view, SlotId::of(key));
        }
    }

    /// Whether a redirect depends on keys that a transaction is changing. If so, the command waits
    /// for their locks and is checked again.
    pub(crate) fn is_redirect_premature(&self, redirect: &SlotRedirect, keys: &[&[u8]]) -> bool {
        let is_written =
            |key: &&[u8]| self.engine.locks.is_write_locked(self.hash_key(key).hashed.hash.raw());
        matches!(redirect, SlotRedirect::Ask(..) | SlotRedirect::PartlyMigrated)
            && keys.iter().any(is_written)
    }

    /// The batch of the replication stream that replicas must acknowledge before a reply reports
    /// keys of a migrating slot as missing; 0 for none. Expiry and eviction do not mark their keys
    /// in the replica gate, so this is the batch with all changes so far.
    pub(crate) fn batch_with_deletions(&mut self) -> u64 {
        if self.cluster().is_none_or(|(view, _)| view.topology.key_migrations().next().is_none()) {
            return 0;
        }
        let level = DurabilityLevel::Written;
        match self.server_state_error_for(CommandFlags::WRITE) {
            None => self.engine.gate.replicas.require_batch(level),
            // Without enough replicas, no further batch is acknowledged.
            Some(_) => self.engine.gate.replicas.batch_for_read(std::iter::empty(), true, level),
        }
    }

    /// How far the log must be durable and replicated before a redirect is sent.
    pub(crate) fn redirect_durable_position(
        &mut self,
        redirect: &SlotRedirect,
    ) -> Option<DurablePosition> {
        if !matches!(redirect, SlotRedirect::Ask(..)) || !self.engine.gate.may_hold_replies() {
            return None;
        }
        let replica_batch = self.batch_with_deletions();
        if self.engine.storage_error().is_some() {
            // The log cannot advance.
            return Some(DurablePosition::replica_batch(replica_batch));
        }
        let position = DurablePosition::new(
            self.engine.shard.log_position(),
            self.engine.durability_level(None),
        );
        self.engine.storage.request_durability(position, self.engine.gate.watermarks());
        let position = DurablePosition { replica_batch, ..position };
        self.engine.gate.replicas.request(position);
        Some(position)
    }

    /// Whether this connection delivers keys for an interrupted `MIGRATE`, or from a replaced
    /// primary.
    pub(crate) fn is_migration_source_fenced(&self, session: &Session) -> bool {
        let (Some(token), Some((view, _))) = (&session.fencing_token, self.cluster()) else {
            return false;
        };
        !self.shared.cluster.migrations.key_migrations.accepts(view, token)
    }
}

/// On the core of a script call's keys: whether an undeclared one may be on another node.
#[inline]
pub(crate) fn uses_migrated_key(core: &Core, meta: &RequestMeta, args: Args<'_>) -> bool {
    meta.has_unchecked_keys && {
        let keys = command_keys(meta.spec, args);
        // The step that checks for a multi-step write only reads, but is refused like a write.
        let spec = if meta.is_step_of_write { DEL } else { meta.spec };
        core.redirect_for_keys(spec, &keys, meta.slot_check).is_some()
    }
}

/// Whether a command may write to a slot whose keys may also be on the target, after an
/// interrupted `MIGRATE`.
pub(crate) fn writes_interrupted_slot(
    shared: &SharedState,
    spec: &CommandSpec,
    slot: SlotId,
) -> bool {
    let is_script =
        spec.group == CommandGroup::Scripting && !spec.flags.contains(CommandFlags::READONLY);
    (spec.writes() || is_script) && shared.cluster.migrations.key_migrations.is_interrupted(slot)
}

/// Whether a command is a `MIGRATE` that must wait for a cluster-wide search, which is repeated
/// whenever keys move. If so, stops its session.
pub(super) fn waits_for_search(
    core: &mut Core,
    session: &mut Session,
    spec: &CommandSpec,
    mono_us: u64,
) -> bool {
    let waits = spec.traits.contains(CommandTraits::MOVES_KEYS)
        && core.shared.cluster.migrations.key_moves.is_paused(mono_us);
    if waits {
        core.ongoing.retry_session_soon(session, TurnTime { mono_us, ..TurnTime::default() });
    }
    waits
}

/// Whether a command may use a slot that this node imports. One that restores a key counts as a
/// move of keys.
pub(super) fn admit_to_import(shared: &SharedState, spec: &CommandSpec, is_asking: bool) -> bool {
    let is_restore = spec.flags.contains(CommandFlags::ASKING);
    if is_restore {
        shared.cluster.migrations.key_moves.record();
    }
    is_asking || is_restore
}
