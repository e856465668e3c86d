//! The `migration` thread, which performs the actions of the [`SourceMachine`]: it sends the keys
//! of slots to their target, and proposes changes of the topology (the cluster's nodes, slots and
//! roles, replicated by Raft).
//!
//! The target gets `CLUSTER SYNCSLOTS` subcommands: `TAKE` prepares it, `FEED` marks a connection
//! as carrying the keys, `READY` confirms that it has them all, and `HAVE` waits until it knows the
//! outcome. A `ShardedLoader` is a set of pipelined connections.

use std::{fs::File, path::Path, sync::Arc, thread, time::Duration};

use eagle_resp::RespValue;

use super::{
    SlotMigrator,
    context::AttemptId,
    error::MigrationError,
    slot_stream::SlotStream,
    source_machine::{SourceAction, SourceEvent, SourceMachine, SourceReport},
};
use crate::{
    acl::NODE_USER,
    client::{
        connection::{ACK_TIMEOUT, ServerConnection},
        pipeline::CommandPipeline,
        sharded_loader::ShardedLoader,
    },
    import::{
        files::unix_ms,
        rdb::{self, LoadOptions},
    },
    replication::replica::relay::{BacklogMessage, query_relay},
    script::library::LibrarySet,
    shared::{
        cluster::{
            ClusterView,
            migration::{MigrationState, MigrationStatus},
        },
        loading::LoadingProgress,
    },
    topology::{NodeId, SlotMigration, SlotSet},
};

/// The number of connections that carry the snapshot.
const SNAPSHOT_PIPELINES: usize = 4;
/// How long the target may be silent.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the target may take to confirm that it is ready, or to learn that it owns the slots.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to reply to an ordinary command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target may take to persist the snapshot, in milliseconds.
const PERSIST_TIMEOUT_MS: &[u8] = b"10000";

/// The control connection to the target's primary.
struct TargetConnection {
    node: NodeId,
    /// Its host and port.
    address: String,
    connection: ServerConnection,
    /// The function libraries that it has been sent.
    libraries: Arc<LibrarySet>,
}

/// The connections of an attempt. The machine opens each before it asks for its use.
#[derive(Default)]
struct AttemptConnections {
    target: Option<TargetConnection>,
    /// The connections that carry keys to the target.
    pipelines: Option<ShardedLoader>,
    /// The writes to the slots since the snapshot.
    slot_stream: Option<SlotStream>,
    /// In-process connections to this node's own cores, to wait for their writes.
    cores: Option<ShardedLoader>,
}

fn opened<T>(connection: &mut Option<T>) -> &mut T {
    connection.as_mut().expect("an earlier action has opened it")
}

/// A user and its password.
pub(super) type NodeCredentials = [Vec<u8>; 2];

impl SlotMigrator {
    /// Drives the source's machine until the node shuts down. Frozen slots then stay frozen.
    pub(super) fn run_source(&self) {
        let mut machine = SourceMachine::new(fastrand::u64(..));
        let mut connections = AttemptConnections::default();
        while !self.listeners.is_closed() {
            let event = self.perform(machine.next_action(), &mut connections);
            let event = event.unwrap_or_else(|error| SourceEvent::Failed(error.to_string()));
            machine.handle(event, &self.context());
        }
    }

    fn perform(
        &self,
        action: SourceAction,
        open: &mut AttemptConnections,
    ) -> Result<SourceEvent, MigrationError> {
        match action {
            SourceAction::Sleep(duration) => thread::sleep(duration),
            SourceAction::Propose(entry) => (self.propose)(entry)?,
            SourceAction::Connect(node) => open.target = Some(self.connect_to_target(node)?),
            SourceAction::SyncSlots(request, attempt) => {
                send_syncslots(&mut opened(&mut open.target).connection, request.name(), attempt)?;
            }
            SourceAction::OpenPipelines(attempt) => {
                let target = &*opened(&mut open.target);
                let all = (0..SNAPSHOT_PIPELINES).map(|_| self.open_pipeline(target, attempt));
                open.pipelines =
                    Some(ShardedLoader::from_pipelines(all.collect::<Result<_, _>>()?));
            }
            SourceAction::SendSnapshot(slots) => self.copy_slots(&slots, open)?,
            SourceAction::AwaitDurable => {
                let connection = &mut opened(&mut open.target).connection;
                wait_until_durable(connection)?;
                // From here on, clients wait while the target responds.
                connection.timeout = HANDOVER_TIMEOUT;
            }
            SourceAction::ForwardWrites => {
                let progress =
                    opened(&mut open.slot_stream).forward_to(opened(&mut open.pipelines));
                return progress.map(SourceEvent::Forwarded);
            }
            SourceAction::SendLibraries => {
                let target = opened(&mut open.target);
                self.send_libraries(target.node, &mut target.libraries)?;
            }
            SourceAction::PingTarget => opened(&mut open.pipelines).ping_all_cores()?,
            SourceAction::Freeze(slots) => {
                self.shared.cluster.freeze_slots(Some(&Arc::new(slots.iter().collect())));
                eagle_pmem::reached!("migration_frozen");
            }
            SourceAction::StartBarrier => self.own_cores(open)?.start_write_barrier()?,
            SourceAction::PollBarrier => {
                let is_pending = self.own_cores(open)?.in_flight()? > 0;
                return Ok(if is_pending {
                    SourceEvent::BarrierPending
                } else {
                    SourceEvent::Done
                });
            }
            SourceAction::QueryEndOffset => {
                let end = query_relay(&self.relay, BacklogMessage::EndOffset);
                return end.map(SourceEvent::EndOffset).ok_or(MigrationError::ShuttingDown);
            }
            SourceAction::Unfreeze => self.shared.cluster.freeze_slots(None),
            SourceAction::WakeCores => self.own_cores(open)?.ping_all_cores()?,
            SourceAction::Disconnect => *open = AttemptConnections::default(),
            SourceAction::Report(migration, report) => self.report(&migration, &report),
        }
        Ok(SourceEvent::Done)
    }

    /// Logs a change of a migration, and updates what `CLUSTER GETSLOTMIGRATIONS` shows.
    fn report(&self, migration: &SlotMigration, report: &SourceReport) {
        let (migrations, slots) = (&self.shared.cluster.migrations, &migration.slots);
        match report {
            SourceReport::State(MigrationState::Connecting) => {
                let view = self.shared.cluster.view();
                view.inspect(|view| migrations.sync_with_topology(view, unix_ms()));
            }
            SourceReport::Moved { ready, decided, released } => {
                let [ready, decided, released] =
                    [ready, decided, released].map(Duration::as_millis);
                tracing::info!(
                    "The slots {slots} have moved. Clients waited {released} ms: the target had all \
                     after {ready} ms, and the cluster decided after {decided} ms"
                );
            }
            SourceReport::Failed(reason) => {
                tracing::warn!("The slots {slots} do not move yet: {reason}");
            }
            SourceReport::Aborted(reason) => {
                tracing::error!("The migration of slots {slots} is aborted: {reason}");
            }
            _ => {}
        }
        migrations.update_status(migration.id, |status| update_status(status, report));
    }

    fn own_cores<'c>(
        &self,
        open: &'c mut AttemptConnections,
    ) -> Result<&'c mut ShardedLoader, MigrationError> {
        if open.cores.is_none() {
            // `false`: unknown commands are not skipped.
            open.cores = Some(ShardedLoader::open(&self.listeners, false)?);
        }
        Ok(opened(&mut open.cores))
    }

    fn connect_to_target(&self, node: NodeId) -> Result<TargetConnection, MigrationError> {
        let view = self.shared.cluster.view().ok_or(MigrationError::NoCluster)?;
        let address = self.client_address_of(&view, node)?;
        let connection = self.connect(node, &address, ACK_TIMEOUT)?;
        Ok(TargetConnection { node, address, connection, libraries: Arc::default() })
    }

    /// Sends a snapshot of these slots, and records later writes to them.
    fn copy_slots(
        &self,
        slots: &SlotSet,
        open: &mut AttemptConnections,
    ) -> Result<(), MigrationError> {
        let (_, config) = self.shared.config();
        let (file, slot_stream) =
            SlotStream::open(&self.listeners, &self.relay, config.data_dir(), slots)?;
        open.slot_stream = Some(slot_stream);
        self.send_snapshot(&file, opened(&mut open.pipelines))?;
        // Connects now, so that clients do not wait for it during the freeze.
        self.own_cores(open).map(drop)
    }

    /// The host and port of the target's primary.
    fn client_address_of(
        &self,
        view: &ClusterView,
        node: NodeId,
    ) -> Result<String, MigrationError> {
        let target = view.topology.node(node);
        let addresses = &target.ok_or(MigrationError::UnknownTarget)?.addresses;
        let uses_tls = self.shared.config().1.replica.uses_tls || addresses.port == 0;
        let port = if uses_tls { addresses.tls_port } else { addresses.port };
        Ok(format!("{} {port}", addresses.host))
    }

    fn connect(
        &self,
        node: NodeId,
        address: &str,
        ack_timeout: Duration,
    ) -> Result<ServerConnection, MigrationError> {
        let (_, config) = self.shared.config();
        let mut connection = ServerConnection::connect_with_ack_timeout(
            address,
            &config,
            self.tls_connect,
            Arc::default(),
            ack_timeout,
        )?;
        connection.authenticate(&config, self.shared.cluster.login_password(node))?;
        Ok(connection)
    }

    /// Connects to a node for ordinary commands. Also returns the credentials if the node accepted
    /// them. If it needs others, the commands will fail.
    pub(super) fn connect_to(
        &self,
        view: &ClusterView,
        node: NodeId,
    ) -> Result<(ServerConnection, Option<NodeCredentials>), MigrationError> {
        let (address, (_, config)) = (self.client_address_of(view, node)?, self.shared.config());
        let mut target =
            ServerConnection::connect(&address, &config, self.tls_connect, Arc::default())?;
        target.timeout = REPLY_TIMEOUT;
        target.stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let node_password = self.shared.cluster.login_password(node);
        if let Some(password) = node_password.or_else(|| config.cluster.node_password())
            && !matches!(target.log_in(&[NODE_USER, password.as_bytes()])?, RespValue::Error(_))
        {
            return Ok((target, Some([NODE_USER.to_vec(), password.into_bytes()])));
        }
        target.announce_node()?;
        let [user, password] = config.node_credentials();
        if password.is_empty() {
            return Ok((target, None));
        }
        let user = if user.is_empty() { &b"default"[..] } else { user };
        let reply = target.log_in(&[user, password])?;
        let is_accepted = !matches!(reply, RespValue::Error(_));
        Ok((target, is_accepted.then(|| [user.to_vec(), password.to_vec()])))
    }

    /// Opens a pipeline that carries keys to the target.
    fn open_pipeline(
        &self,
        target: &TargetConnection,
        attempt: AttemptId,
    ) -> Result<CommandPipeline, MigrationError> {
        let mut connection = self.connect(target.node, &target.address, TARGET_TIMEOUT)?;
        send_syncslots(&mut connection, "FEED", attempt)?;
        connection.stream.set_read_timeout(None)?;
        connection.stream.set_write_timeout(Some(TARGET_TIMEOUT))?;
        Ok(CommandPipeline::from_connection(connection, false, TARGET_TIMEOUT)?)
    }

    /// Sends the snapshot. The threads that read it have a lower priority than the cores.
    fn send_snapshot(
        &self,
        snapshot_file: &File,
        loader: &mut ShardedLoader,
    ) -> Result<(), MigrationError> {
        let (lower_priority, buffer_bytes) = (self.lower_priority, self.shared.buffer_bytes_max());
        let send = move || {
            lower_priority();
            let options = LoadOptions {
                skips_unknown: false,
                may_evict: false,
                ignores_checksums: false,
                expires_before: 0,
                loading: &LoadingProgress::default(),
                base_offset: 0,
                buffer_bytes,
            };
            rdb::load(snapshot_file, Path::new("the copy"), loader, options)
                .map(drop)
                .map_err(MigrationError::Snapshot)
        };
        // This thread keeps its priority, because clients wait for it while the slots change owner.
        thread::scope(|scope| {
            let sending = thread::Builder::new().name("copy".to_owned()).spawn_scoped(scope, send);
            sending?.join().expect("it does not panic")
        })
    }
}

fn update_status(status: &mut MigrationStatus, report: &SourceReport) {
    status.updated_ms = unix_ms();
    match report {
        SourceReport::State(state) => status.state = *state,
        SourceReport::Unsent(bytes) => status.unsent_bytes = *bytes,
        SourceReport::Paused(duration) => status.frozen_ms += duration.as_millis() as u64,
        // The topology shows that.
        SourceReport::Moved { .. } => {}
        SourceReport::Failed(reason) => {
            (status.state, status.retries) = (MigrationState::Waiting, status.retries + 1);
            status.message.clone_from(reason);
        }
        SourceReport::Aborted(_) => {
            (status.state, status.ended_ms) = (MigrationState::Failed, status.updated_ms);
        }
    }
}

/// Waits until the target has persisted the snapshot.
fn wait_until_durable(target: &mut ServerConnection) -> Result<(), MigrationError> {
    // Without persistence the reply is an error, and there is nothing to wait for.
    if target.call_for_line(&[b"WAITAOF", b"1", b"0", PERSIST_TIMEOUT_MS])?.starts_with('*') {
        target.read_line()?;
        target.read_line()?;
    }
    Ok(())
}

/// Sends a `CLUSTER SYNCSLOTS` subcommand for an attempt to the target.
fn send_syncslots(
    target: &mut ServerConnection,
    subcommand: &str,
    attempt: AttemptId,
) -> Result<(), MigrationError> {
    let (id, number) = (attempt.migration.to_string(), attempt.number.to_string());
    let argv = ["CLUSTER", "SYNCSLOTS", subcommand, &id, &number].map(str::as_bytes);
    let reply = target.call_for_line(&argv)?;
    if reply == "+OK" { Ok(()) } else { Err(MigrationError::TargetRejected { reply }) }
}
