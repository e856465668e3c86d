//! Deletes keys of slots that other nodes own: they arrive before their slots do, or stay behind
//! after a migration. They are deleted once no earlier request can still give this node their
//! slots.
//!
//! The topology (the cluster's nodes, slots and roles, replicated by Raft) lists these *leftover*
//! slots for each group (a primary with its replicas). A migration is retried as a new *attempt*.
//! `LoopbackListeners` opens in-process client connections to this node's own cores.

use std::{
    sync::{Arc, PoisonError},
    thread,
    time::Instant,
};

use eagle_resp::RespValue;

use super::{
    ABORT_TIMEOUT, POLL_INTERVAL, RETRY_DELAY, SlotMigrator, error::MigrationError,
    rebalance::TopologyStability,
};
use crate::{
    client::{connection::ServerConnection, sharded_loader::ShardedLoader},
    import::files::unix_ms,
    shared::cluster::{ClusterView, migration::IncomingMigration},
    topology::{MigrationId, SlotMigration, SlotSet, TopologyEntry},
};

/// The number of keys deleted per command.
const DELETE_BATCH_KEYS: &[u8] = b"256";

/// The migration with this ID, if `attempt_number` is its current attempt.
fn find_attempt(
    view: &ClusterView,
    id: MigrationId,
    attempt_number: u64,
) -> Option<&SlotMigration> {
    let matches_attempt = |migration: &&SlotMigration| {
        migration.id == id
            && migration.attempt.is_some_and(|attempt| attempt.number == attempt_number)
    };
    view.topology.migrations().find(matches_attempt)
}

impl SlotMigrator {
    /// Deletes leftover keys and updates the migration log. On a new node it also runs automatic
    /// rebalancing and proposes the node's search index definitions.
    pub(super) fn run_cleanup(&self) {
        let (mut last_logged, mut stability) = (String::new(), TopologyStability::new());
        while !self.listeners.is_closed() {
            thread::sleep(POLL_INTERVAL);
            let Some(view) = self.shared.cluster.view() else { continue };
            self.shared.cluster.migrations.sync_with_topology(&view, unix_ms());
            self.propose_definitions(&view);
            self.auto_rebalance(&mut stability);
            if view.topology.leftover_slots_of(view.me).is_none() {
                continue;
            }
            if let Err(error) = self.delete_leftovers()
                && !self.listeners.is_closed()
            {
                let reason = error.to_string();
                if last_logged != reason {
                    tracing::warn!("Keys of slots that have moved are still here: {reason}");
                    last_logged = reason;
                }
                thread::sleep(RETRY_DELAY);
            }
        }
    }

    fn delete_leftovers(&self) -> Result<(), MigrationError> {
        let _one_at_a_time = self.cleanup_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(view) = self.view_if_primary() else { return Ok(()) };
        let topology = &view.topology;
        let Some(group) = topology.group_of(view.me).map(|group| group.id) else { return Ok(()) };
        let Some((leftover, marker)) = topology.leftover_slots_of(view.me) else { return Ok(()) };
        let incoming_slots = topology
            .migrations()
            .filter(|migration| migration.target == group && migration.attempt.is_some());
        let incoming_slots: SlotSet =
            incoming_slots.flat_map(|migration| migration.slots.iter()).collect();
        let slots = leftover.without(&incoming_slots);
        if slots.is_empty() {
            return Ok(());
        }
        self.close_stale_incoming(&view)?;
        self.remove_keys(&slots)?;
        Ok((self.propose)(TopologyEntry::LeftoversDeleted {
            group,
            leftovers_version: marker,
            slots,
        })?)
    }

    /// Prepares an incoming migration. Its keys may arrive as soon as this returns.
    ///
    /// # Errors
    /// This node is not the target, or could not delete its old keys of these slots.
    pub(crate) fn prepare_incoming(
        &self,
        id: MigrationId,
        attempt_number: u64,
    ) -> Result<(), MigrationError> {
        let is_known = |view: &ClusterView| find_attempt(view, id, attempt_number).is_some();
        self.wait_for_view(is_known).ok_or(MigrationError::UnknownMigration)?;
        let _one_at_a_time = self.cleanup_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let view = self.view_if_primary().ok_or(MigrationError::TargetNotPrimary)?;
        let migration =
            find_attempt(&view, id, attempt_number).ok_or(MigrationError::UnknownMigration)?;
        if view.topology.primary_of(migration.target) != Some(view.me) {
            return Err(MigrationError::NotTarget);
        }
        self.close_stale_incoming(&view)?;
        self.remove_keys(&migration.slots)?;
        let incoming =
            Arc::new(IncomingMigration::new(id, attempt_number, migration.slots.iter().collect()));
        let with_new = |migrations: &[Arc<IncomingMigration>]| {
            migrations.iter().chain([&incoming]).cloned().collect()
        };
        self.shared.cluster.update_incoming_migrations(with_new);
        Ok(())
    }

    /// Waits until the owner of a migration's slots is decided.
    ///
    /// # Errors
    /// This node does not learn the result in time.
    pub(crate) fn wait_for_migration_end(&self, id: MigrationId) -> Result<(), MigrationError> {
        let is_over =
            |view: &ClusterView| !view.topology.migrations().any(|migration| migration.id == id);
        self.wait_for_view(is_over).ok_or(MigrationError::NotEnded)
    }

    fn wait_for_view(&self, predicate: impl Fn(&ClusterView) -> bool) -> Option<()> {
        let deadline = Instant::now() + ABORT_TIMEOUT / 4;
        while !self.shared.cluster.view().is_some_and(|view| predicate(&view)) {
            if Instant::now() > deadline || self.listeners.is_closed() {
                return None;
            }
            thread::sleep(POLL_INTERVAL / 50);
        }
        Some(())
    }

    /// Rejects further commands from attempts that have ended.
    fn close_stale_incoming(&self, view: &ClusterView) -> Result<(), MigrationError> {
        let is_current = |incoming: &&Arc<IncomingMigration>| {
            find_attempt(view, incoming.id, incoming.attempt).is_some()
        };
        let migrations = self.shared.cluster.migrations.incoming();
        if migrations.iter().all(|incoming| is_current(&incoming)) {
            return Ok(());
        }
        migrations
            .iter()
            .filter(|incoming| !is_current(incoming))
            .for_each(|incoming| incoming.close());
        let rest = |migrations: &[Arc<IncomingMigration>]| {
            migrations.iter().filter(is_current).cloned().collect()
        };
        self.shared.cluster.update_incoming_migrations(rest);
        // Commands already received from them are applied first. `false`: unknown commands are not
        // skipped.
        Ok(ShardedLoader::open(&self.listeners, false)?.wait_for_earlier_writes()?)
    }

    /// Deletes all keys of these slots.
    fn remove_keys(&self, slots: &SlotSet) -> Result<(), MigrationError> {
        let failed = MigrationError::Loopback;
        let mut local = ServerConnection::loopback(self.listeners.connect(0).map_err(failed)?);
        let slots = slots.to_string();
        loop {
            // An internal subcommand that lists a batch of the keys in these slots.
            let argv =
                [b"CLUSTER", &b"SYNCSLOTS"[..], b"LIST", DELETE_BATCH_KEYS, slots.as_bytes()];
            let reply = local.call(&argv).map_err(failed)?;
            let RespValue::Array(parts) = &reply else {
                return Err(MigrationError::UnexpectedReply(reply));
            };
            let [RespValue::Integer(has_more), RespValue::Array(keys)] = &parts[..] else {
                return Err(MigrationError::UnexpectedReply(reply));
            };
            let names = keys.iter().filter_map(|key| match key {
                RespValue::Bulk(name) => Some(&name[..]),
                _ => None,
            });
            let argv: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(names).collect();
            if argv.len() > 1
                && let RespValue::Error(line) = local.call(&argv).map_err(failed)?
            {
                return Err(MigrationError::ErrorReply(
                    String::from_utf8_lossy(&line).into_owned(),
                ));
            }
            if *has_more == 0 {
                return Ok(());
            }
        }
    }
}
