//! The `slot-cleanup` thread, which performs the actions of the [`TargetMachine`]: it prepares this
//! node for incoming slots, and deletes the keys of slots that other nodes own.
//!
//! A migration is retried as a new *attempt*. `LoopbackListeners` opens in-process client
//! connections to this node's own cores.

use std::{
    collections::BTreeMap,
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;

use super::{
    SlotMigrator, VIEW_POLL_INTERVAL, VIEW_TIMEOUT,
    context::AttemptId,
    error::MigrationError,
    lost_keys,
    rebalance::TopologyStability,
    target_machine::{TargetAction, TargetEvent, TargetMachine},
};
use crate::{
    client::{connection::ServerConnection, sharded_loader::ShardedLoader},
    import::files::unix_ms,
    topology::{MigrationId, SlotSet},
};

/// The number of keys deleted per command.
const DELETE_BATCH_KEYS: &[u8] = b"256";

/// Receives OK, or an error line.
type ReplySender = Sender<Result<(), String>>;

/// A source's request to prepare for an attempt.
pub(super) type PrepareRequest = (AttemptId, ReplySender);

/// The machine and what its actions need.
struct TargetDriver<'m> {
    migrator: &'m SlotMigrator,
    machine: TargetMachine,
    requests: &'m Receiver<PrepareRequest>,
    /// The requests that have no reply yet, by ID.
    waiting: BTreeMap<u64, ReplySender>,
    last_request_id: u64,
    /// The connection that lists and deletes keys, during a deletion.
    local: Option<ServerConnection>,
    stability: TopologyStability,
}

impl SlotMigrator {
    /// Drives the target's machine until the node shuts down.
    pub(super) fn run_target(&self, requests: &Receiver<PrepareRequest>) {
        let mut driver = TargetDriver {
            migrator: self,
            machine: TargetMachine::default(),
            requests,
            waiting: BTreeMap::new(),
            last_request_id: 0,
            local: None,
            stability: TopologyStability::new(),
        };
        while !self.listeners.is_closed() {
            let action = driver.machine.next_action();
            let event = driver.perform(action).unwrap_or_else(|error| {
                driver.local = None;
                TargetEvent::Failed(error.to_string())
            });
            driver.machine.handle(event, &self.context());
        }
    }

    /// Prepares an incoming migration. Its keys may arrive as soon as this returns.
    ///
    /// # Errors
    /// This node is not the target, or could not delete its old keys of these slots.
    pub(crate) fn prepare_incoming(
        &self,
        migration: MigrationId,
        number: u64,
    ) -> Result<(), MigrationError> {
        let (sender, receiver) = mpsc::channel();
        let request = (AttemptId { migration, number }, sender);
        self.prepare_requests.send(request).map_err(|_| MigrationError::ShuttingDown)?;
        let reply = receiver.recv().map_err(|_| MigrationError::ShuttingDown)?;
        reply.map_err(MigrationError::ErrorReply)
    }

    /// Waits until the owner of a migration's slots is decided. The source's clients wait
    /// meanwhile, so this does not queue behind a deletion.
    ///
    /// # Errors
    /// This node does not learn the result in time.
    pub(crate) fn wait_for_migration_end(&self, id: MigrationId) -> Result<(), MigrationError> {
        let deadline = Instant::now() + VIEW_TIMEOUT;
        while !self.context().has_ended(id) {
            if Instant::now() > deadline || self.listeners.is_closed() {
                return Err(MigrationError::NotEnded);
            }
            thread::sleep(VIEW_POLL_INTERVAL);
        }
        Ok(())
    }
}

impl TargetDriver<'_> {
    fn perform(&mut self, action: TargetAction) -> Result<TargetEvent, MigrationError> {
        let SlotMigrator { shared, listeners, propose, .. } = self.migrator;
        match action {
            TargetAction::Sleep(duration) => self.wait_for_request(duration),
            TargetAction::CloseAttempt(AttemptId { migration, number }) => {
                shared.cluster.close_incoming_migration(migration, number);
            }
            TargetAction::AwaitEarlierWrites => {
                // `false`: unknown commands are not skipped.
                ShardedLoader::open(listeners, false)?.wait_for_earlier_writes()?;
            }
            TargetAction::ListKeys(slots) => return self.list_keys(&slots),
            TargetAction::SetAside(keys, version) => {
                lost_keys::set_aside(self.local()?, &shared.config().1, (&keys, version))?;
            }
            TargetAction::DeleteKeys(keys) => {
                let names = keys.iter().map(Vec::as_slice);
                let argv: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(names).collect();
                if let RespValue::Error(line) = self.call_local(&argv)? {
                    let line = String::from_utf8_lossy(&line).into_owned();
                    return Err(MigrationError::ErrorReply(line));
                }
            }
            TargetAction::OpenAttempt(AttemptId { migration, number }, slots) => {
                shared.cluster.open_incoming_migration(migration, number, &slots);
            }
            TargetAction::Propose(entry) => propose(entry)?,
            TargetAction::Reply(id, reply) => {
                // The receiver is only gone at shutdown.
                drop(self.waiting.remove(&id).map(|sender| sender.send(reply)));
            }
            TargetAction::ReportFailure(reason) => {
                tracing::warn!("Keys of slots that have moved are still here: {reason}");
            }
        }
        Ok(TargetEvent::Done)
    }

    /// Waits for a request. Then it updates the list of migrations, and lets a new node
    /// propose its search index definitions and take its share of slots.
    fn wait_for_request(&mut self, duration: Duration) {
        let migrator = self.migrator;
        self.local = None;
        if let Ok((attempt, reply_to)) = self.requests.recv_timeout(duration) {
            self.last_request_id += 1;
            self.waiting.insert(self.last_request_id, reply_to);
            self.machine.add_request(self.last_request_id, attempt, migrator.started_at.elapsed());
        }
        let Some(view) = migrator.shared.cluster.view() else { return };
        migrator.shared.cluster.migrations.sync_with_topology(&view, unix_ms());
        migrator.propose_definitions(&view);
        migrator.auto_rebalance(&mut self.stability);
    }

    fn list_keys(&mut self, slots: &SlotSet) -> Result<TargetEvent, MigrationError> {
        // An internal subcommand that lists a batch of the keys in these slots.
        let slots = slots.to_string();
        let argv = [b"CLUSTER", &b"SYNCSLOTS"[..], b"LIST", DELETE_BATCH_KEYS, slots.as_bytes()];
        let reply = self.call_local(&argv)?;
        TargetEvent::from_key_list(&reply).ok_or(MigrationError::UnexpectedReply(reply))
    }

    fn call_local(&mut self, argv: &[&[u8]]) -> Result<RespValue, MigrationError> {
        self.local()?.call(argv).map_err(MigrationError::Loopback)
    }

    fn local(&mut self) -> Result<&mut ServerConnection, MigrationError> {
        let failed = MigrationError::Loopback;
        let local = match self.local.take() {
            Some(local) => local,
            None => ServerConnection::loopback(self.migrator.listeners.connect(0).map_err(failed)?),
        };
        Ok(self.local.insert(local))
    }
}
