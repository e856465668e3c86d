//! The source side of a slot migration: one attempt to hand slots to the target.
//!
//! The attempt and its commit are entries in the topology (the cluster's nodes, slots and roles,
//! replicated by Raft). The target gets `CLUSTER SYNCSLOTS` subcommands: `TAKE` prepares it, `FEED`
//! marks a connection as carrying the keys, `READY` confirms that it has them all, and `HAVE` waits
//! until it knows the outcome.

use std::{
    fs::File,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;

use super::{POLL_INTERVAL, SlotMigrator, error::MigrationError, slot_stream::SlotStream};
use crate::{
    acl::NODE_USER,
    client::{
        connection::ServerConnection, pipeline::CommandPipeline, sharded_loader::ShardedLoader,
    },
    import::rdb::{self, LoadOptions},
    replication::replica::relay::{BacklogMessage, query_relay},
    script::library::LibrarySet,
    shared::{
        cluster::{ClusterView, migration::MigrationState},
        loading::LoadingProgress,
    },
    topology::{NodeId, SlotMigration, TopologyEntry},
};

/// The number of connections that carry the snapshot.
const SNAPSHOT_PIPELINES: usize = 4;
/// How long the target may be silent.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// The target's maximum lag, in bytes and commands, at which the slots are paused. The limits
/// double every second, because the target may never get closer.
const LAG_MAX: (u64, u64) = (64 << 10, 1000);
/// How fast the target must respond just before the pause. This limit grows in the same way.
const PING_LATENCY_MAX: Duration = Duration::from_millis(20);
const LIMIT_DOUBLINGS_MAX: u64 = 8;
/// How long the slots are paused for the target to catch up. The time doubles after each failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// How long the target may take to confirm that it is ready, or to learn that it owns the slots.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to reply to an ordinary command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target may take to persist the snapshot, in milliseconds.
const PERSIST_TIMEOUT_MS: &[u8] = b"10000";
/// The sleep between polls in a short wait.
const SHORT_SLEEP: Duration = Duration::from_micros(200);

/// One migration attempt and its connections.
struct OutgoingMigration<'m> {
    migrator: &'m SlotMigrator,
    migration: &'m SlotMigration,
    attempt_id: u64,
    target: ServerConnection,
    /// Pipelined connections to the target.
    loader: ShardedLoader,
    /// In-process connections to this node's own cores, to wait for their writes.
    local_loader: ShardedLoader,
    /// The writes to the slots since the snapshot.
    slot_stream: SlotStream,
    /// The target's primary.
    target_node: NodeId,
    /// The function libraries that it has been sent.
    libraries: Arc<LibrarySet>,
}

/// A user and its password.
pub(super) type NodeCredentials = [Vec<u8>; 2];

impl SlotMigrator {
    /// Makes one attempt at a migration. On success the slots have moved, or the migration was
    /// cancelled.
    ///
    /// # Errors
    /// The slots are still on this node.
    pub(super) fn migrate_slots(&self, migration: &SlotMigration) -> Result<(), MigrationError> {
        let attempt_id = fastrand::u64(1..);
        let source = self.view_if_primary().ok_or(MigrationError::SourceNotPrimary)?.me;
        self.update_status(migration.id, |status| status.state = MigrationState::Connecting);
        (self.propose)(TopologyEntry::MigrationNewAttempt {
            id: migration.id,
            attempt: attempt_id,
            source_primary: source,
        })?;
        let view = self.view_if_primary().ok_or(MigrationError::SourceNotPrimary)?;
        let target_node =
            view.topology.primary_of(migration.target).ok_or(MigrationError::UnknownTarget)?;
        let address = self.client_address_of(&view, target_node)?;
        let mut target = self.connect(&address)?;
        send_syncslots(&mut target, b"TAKE", (migration, attempt_id))?;
        let pipelines =
            (0..SNAPSHOT_PIPELINES).map(|_| self.open_pipeline(&address, (migration, attempt_id)));
        let mut loader =
            ShardedLoader::from_pipelines(pipelines.collect::<Result<_, MigrationError>>()?);
        self.update_status(migration.id, |status| status.state = MigrationState::Snapshotting);
        let (snapshot_file, slot_stream) = SlotStream::open(
            &self.listeners,
            &self.relay,
            &self.shared.config().1.dir,
            &migration.slots,
        )?;
        self.send_snapshot(&snapshot_file, &mut loader)?;
        drop(snapshot_file);
        wait_until_durable(&mut target)?;
        // From here on, clients wait while the target responds.
        target.timeout = HANDOVER_TIMEOUT;
        // `false`: unknown commands are not skipped.
        let local_loader = ShardedLoader::open(&self.listeners, false)?;
        let libraries = Arc::default();
        OutgoingMigration {
            migrator: self,
            migration,
            attempt_id,
            target,
            loader,
            local_loader,
            slot_stream,
            target_node,
            libraries,
        }
        .stream_writes()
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

    fn connect(&self, address: &str) -> Result<ServerConnection, MigrationError> {
        let (_, config) = self.shared.config();
        let mut connection =
            ServerConnection::connect(address, &config, self.tls_connect, Arc::default())?;
        connection.authenticate(&config)?;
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
        target.stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        if let Some(password) = config.cluster.node_password()
            && !matches!(target.log_in(&[NODE_USER, password.as_bytes()])?, RespValue::Error(_))
        {
            return Ok((target, Some([NODE_USER.to_vec(), password.into_bytes()])));
        }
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
        address: &str,
        attempt: (&SlotMigration, u64),
    ) -> Result<CommandPipeline, MigrationError> {
        let mut connection = self.connect(address)?;
        send_syncslots(&mut connection, b"FEED", attempt)?;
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
        let lower_priority = self.lower_priority;
        let send = move || {
            lower_priority();
            let options = LoadOptions {
                skips_unknown: false,
                ignores_checksums: false,
                expires_before: 0,
                loading: &LoadingProgress::default(),
                base_offset: 0,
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

/// Waits until the target has persisted the snapshot. Otherwise its busy disk would delay it in
/// learning that it owns the slots, while clients wait.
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
    subcommand: &[u8],
    (migration, number): (&SlotMigration, u64),
) -> Result<(), MigrationError> {
    let (id, number) = (migration.id.to_string(), number.to_string());
    let argv = [&b"CLUSTER"[..], b"SYNCSLOTS", subcommand, id.as_bytes(), number.as_bytes()];
    let reply = target.call_for_line(&argv)?;
    if reply == "+OK" { Ok(()) } else { Err(MigrationError::TargetRejected { reply }) }
}

impl OutgoingMigration<'_> {
    /// Streams client writes until the target owns the slots.
    fn stream_writes(mut self) -> Result<(), MigrationError> {
        self.migrator
            .update_status(self.migration.id, |status| status.state = MigrationState::Streaming);
        let (started, mut last_check, mut pause) = (Instant::now(), Instant::now(), PAUSE_MIN);
        loop {
            let unsent = self.slot_stream.forward_to(&mut self.loader)?;
            let in_flight = self.loader.in_flight()?;
            if last_check.elapsed() >= POLL_INTERVAL {
                last_check = Instant::now();
                self.migrator
                    .update_status(self.migration.id, |status| status.unsent_bytes = unsent);
                if !self.is_current_attempt() {
                    return Ok(());
                }
            }
            let factor = 1 << started.elapsed().as_secs().min(LIMIT_DOUBLINGS_MAX);
            if unsent > LAG_MAX.0 * factor || in_flight > LAG_MAX.1 * factor {
                if unsent == 0 {
                    thread::sleep(SHORT_SLEEP);
                }
                continue;
            }
            self.migrator.send_libraries(self.target_node, &mut self.libraries)?;
            // With few writes, a stalled target is only a few commands behind. Clients would then
            // wait for as long as it stalls.
            let pinged_at = Instant::now();
            self.loader.ping_all_cores()?;
            if pinged_at.elapsed() > PING_LATENCY_MAX * factor as u32 {
                continue;
            }
            if self.hand_over(pause)? || !self.is_current_attempt() {
                return Ok(());
            }
            pause = (2 * pause).min(PAUSE_MAX);
            self.migrator.update_status(self.migration.id, |status| {
                status.state = MigrationState::Streaming;
            });
        }
    }

    /// Whether this is still the current attempt.
    fn is_current_attempt(&self) -> bool {
        let matches_attempt = |other: &SlotMigration| {
            other.id == self.migration.id
                && other.attempt.is_some_and(|other| other.number == self.attempt_id)
        };
        self.migrator
            .view_if_primary()
            .is_some_and(|view| view.topology.migrations().any(matches_attempt))
    }

    /// Pauses the slots, and hands them over if the target catches up in time. Returns false if it
    /// does not.
    fn hand_over(&mut self, pause_max: Duration) -> Result<bool, MigrationError> {
        let (started, paused) = (Instant::now(), Arc::new(self.migration.slots.iter().collect()));
        self.migrator
            .update_status(self.migration.id, |status| status.state = MigrationState::Frozen);
        self.migrator.shared.cluster.freeze_slots(Some(&paused));
        let is_ready = self.drain_writes(started + pause_max);
        let ready_ms = started.elapsed().as_millis();
        let has_moved = if matches!(is_ready, Ok(true)) { self.commit_attempt()? } else { false };
        let decided_ms = started.elapsed().as_millis();
        if has_moved {
            // This lets the target serve redirected clients at once. They are redirected even if it
            // does not respond.
            let _ = send_syncslots(&mut self.target, b"HAVE", (self.migration, self.attempt_id));
        }
        self.migrator.shared.cluster.freeze_slots(None);
        // Wakes the cores, so that they release the waiting clients.
        let woken = self.local_loader.ping_all_cores();
        let paused_ms = started.elapsed().as_millis() as u64;
        self.migrator.update_status(self.migration.id, |status| status.frozen_ms += paused_ms);
        if has_moved {
            tracing::info!(
                "The slots {} have moved. Clients waited {paused_ms} ms: the target had all after \
                 {ready_ms} ms, and the cluster decided after {decided_ms} ms",
                self.migration.slots
            );
            return Ok(true);
        }
        woken?;
        is_ready.map(|_| false)
    }

    /// Sends the target all writes from before the pause. Returns false if the deadline passes.
    fn drain_writes(&mut self, deadline: Instant) -> Result<bool, MigrationError> {
        self.local_loader.start_write_barrier()?;
        while self.local_loader.in_flight()? > 0 {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(SHORT_SLEEP);
        }
        // No client changes the libraries while the slots are paused.
        self.migrator.send_libraries(self.target_node, &mut self.libraries)?;
        // Asks the replication thread where the stream of all writes ends.
        let end = query_relay(&self.migrator.relay, BacklogMessage::EndOffset)
            .ok_or(MigrationError::ShuttingDown)?;
        if !self.slot_stream.wait_for_offset(end, deadline) {
            return Ok(false);
        }
        while self.slot_stream.forward_to(&mut self.loader)? > 0 {
            if Instant::now() > deadline {
                return Ok(false);
            }
        }
        while self.loader.in_flight()? > 0 {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(SHORT_SLEEP);
        }
        send_syncslots(&mut self.target, b"READY", (self.migration, self.attempt_id)).map(|()| true)
    }

    /// Proposes to commit the attempt, and waits for the decision. Returns whether the slots have
    /// moved.
    fn commit_attempt(&self) -> Result<bool, MigrationError> {
        let (migrator, id) = (self.migrator, self.migration.id);
        let _ = (migrator.propose)(TopologyEntry::MigrationCommit { id, attempt: self.attempt_id });
        loop {
            if migrator.listeners.is_closed() {
                // The slots stay paused until the node has shut down.
                return Err(MigrationError::ShuttingDown);
            }
            let Some(view) = migrator.shared.cluster.view() else { continue };
            let current = view
                .topology
                .migrations()
                .find(|other| other.id == id)
                .and_then(|other| other.attempt);
            if current.is_none_or(|current| current.number != self.attempt_id) {
                let owner =
                    self.migration.slots.iter().next().and_then(|slot| view.topology.owner(slot));
                return Ok(owner != view.topology.primary_of(self.migration.source));
            }
            // The commit may still be applied, unless a new attempt starts first.
            let source: NodeId = view.me;
            let _ = (migrator.propose)(TopologyEntry::MigrationNewAttempt {
                id,
                attempt: fastrand::u64(1..),
                source_primary: source,
            });
            thread::sleep(POLL_INTERVAL);
        }
    }
}
