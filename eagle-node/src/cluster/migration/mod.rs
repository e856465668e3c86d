//! Atomic slot migration: whole slots move to another node while clients keep writing.
//!
//! ```text
//!   source: attempt ─▶ snapshot ─▶ stream of writes ─▶ pause, send the rest ─▶ commit ─▶ MOVED
//!              │           │              │                     │                │
//!   target: deletes ─▶ applies them as ordinary commands ─▶ has all data ─▶ serves the slots
//!           old keys
//! ```
//!
//! Migrations are recorded in the topology, the cluster state that Raft replicates
//! ([`crate::topology::SlotMigration`]), so any node can request one, and it resumes after a
//! failure of either side.
//!
//! - The target acknowledges a command as it does for clients: once it is as durable as configured
//!   and its in-sync replicas have it.
//! - While the slots are paused, the source serves nothing from them. It continues only once their
//!   owner is decided. A new attempt invalidates the commit of the current one.
//! - Neither side deletes keys of a slot that it may still get.

mod cleanup;
mod definitions;
pub(crate) mod empty_check;
pub(crate) mod error;
mod interrupted;
pub(crate) mod migrate_command;
mod rebalance;
mod slot_stream;
mod source;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use crate::{
    client::{LoopbackListeners, TlsConnectFn},
    cluster::ClusterChangeError,
    import::files::unix_ms,
    replication::replica::relay::RelayFn,
    shared::{
        SharedState,
        cluster::{
            ClusterView,
            migration::{MigrationState, MigrationStatus},
        },
    },
    topology::{MigrationId, SlotMigration, TopologyEntry},
};

/// How often the threads check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before a failed attempt is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A migration is aborted if its attempts fail for this long, plus the time that a failover takes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Proposes a topology change, and waits until it is applied here.
pub type ProposeFn = Box<dyn Fn(TopologyEntry) -> Result<(), ClusterChangeError> + Send + Sync>;

/// Migrates slots from this node to others, and from others to this node.
pub struct SlotMigrator {
    /// Opens in-process client connections to this node's own cores.
    listeners: Arc<LoopbackListeners>,
    shared: Arc<SharedState>,
    tls_connect: TlsConnectFn,
    /// Sends a message to the thread that keeps the replication backlog.
    relay: RelayFn,
    propose: ProposeFn,
    /// Lowers the priority of the calling thread.
    lower_priority: fn(),
    /// Held while keys are deleted, until new keys may arrive in their place.
    cleanup_lock: Mutex<()>,
}

/// A migration's run of consecutive failed attempts.
struct FailedAttempts {
    since: Instant,
    retry_at: Instant,
}

impl SlotMigrator {
    /// Starts the migration threads.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start(
        listeners: Arc<LoopbackListeners>,
        shared: Arc<SharedState>,
        tls_connect: TlsConnectFn,
        relay: RelayFn,
        propose: ProposeFn,
        lower_priority: fn(),
    ) -> io::Result<Arc<Self>> {
        let cleanup_lock = Mutex::new(());
        let migrator = Arc::new(Self {
            listeners,
            shared,
            tls_connect,
            relay,
            propose,
            lower_priority,
            cleanup_lock,
        });
        let run_outgoing_migrations: fn(&Self) = Self::run_outgoing_migrations;
        for (name, work) in [
            ("migration", run_outgoing_migrations),
            ("slot-cleanup", Self::run_cleanup),
            // Repairs slots in which a failed `MIGRATE` may have left keys on both nodes.
            ("interrupted", Self::recover_interrupted_slots),
        ] {
            let migrator = Arc::clone(&migrator);
            thread::Builder::new().name(name.to_owned()).spawn(move || work(&migrator))?;
        }
        Ok(migrator)
    }

    /// The current view, if this node is the primary of its group (a primary with its replicas).
    fn view_if_primary(&self) -> Option<Arc<ClusterView>> {
        let view = self.shared.cluster.view().filter(|view| view.raft.leader.is_some())?;
        let group = view.topology.group_of(view.me)?;
        let is_primary =
            group.primary == view.me && self.shared.config().1.replica.primary.is_empty();
        (is_primary && !self.shared.loading.is_loading()).then_some(view)
    }

    /// Runs outgoing migrations, one at a time.
    fn run_outgoing_migrations(&self) {
        let mut failures: BTreeMap<MigrationId, FailedAttempts> = BTreeMap::new();
        while !self.listeners.is_closed() {
            thread::sleep(POLL_INTERVAL);
            let Some(view) = self.view_if_primary() else { continue };
            let now = Instant::now();
            failures
                .retain(|id, _| view.topology.migrations().any(|migration| migration.id == *id));
            let is_due = |migration: &&SlotMigration| {
                view.topology.primary_of(migration.source) == Some(view.me)
                    && failures.get(&migration.id).is_none_or(|failures| failures.retry_at <= now)
            };
            let Some(next) = view.topology.migrations().find(is_due).cloned() else { continue };
            self.shared.cluster.migrations.sync_with_topology(&view, unix_ms());
            let Err(reason) = self.migrate_slots(&next) else { continue };
            let is_over = |view: Arc<ClusterView>| {
                !view.topology.migrations().any(|migration| migration.id == next.id)
            };
            if self.listeners.is_closed() || self.shared.cluster.view().is_some_and(is_over) {
                continue;
            }
            tracing::warn!("The slots {} do not move yet: {reason}", next.slots);
            let failures = failures
                .entry(next.id)
                .or_insert(FailedAttempts { since: now, retry_at: Instant::now() });
            failures.retry_at = Instant::now() + RETRY_DELAY;
            self.update_status(next.id, |status| {
                (status.state, status.retries) = (MigrationState::Waiting, status.retries + 1);
                status.message = reason.to_string();
            });
            let timeout_ms = self.shared.config().1.cluster.node_timeout_ms;
            if failures.since.elapsed() > ABORT_TIMEOUT + 2 * Duration::from_millis(timeout_ms)
                && (self.propose)(TopologyEntry::MigrationCancel { id: next.id }).is_ok()
            {
                tracing::error!("The migration of slots {} is aborted: {reason}", next.slots);
                self.update_status(next.id, |status| {
                    (status.state, status.ended_ms) = (MigrationState::Failed, unix_ms());
                });
            }
        }
    }

    fn update_status(&self, id: MigrationId, change: impl Fn(&mut MigrationStatus)) {
        self.shared.cluster.migrations.update_status(id, |status| {
            status.updated_ms = unix_ms();
            change(status);
        });
    }
}

impl std::fmt::Debug for SlotMigrator {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SlotMigrator").finish_non_exhaustive()
    }
}
