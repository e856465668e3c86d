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
//!
//! Each side is a state machine without sockets, threads or clocks. A thread performs its actions,
//! and a simulator does the same from a seed.
//!
//! | module | contents |
//! | --- | --- |
//! | [`source_machine`], `attempt` | the source's decisions: retries, and the steps of one attempt |
//! | [`target_machine`] | the target's decisions, and the deletion of keys that have left |
//! | [`context`] | what these machines know about their node |
//! | `source`, `target` | the threads that perform their actions |
//! | `slot_stream`, [`slot_filter`] | the snapshot of the slots, and the later writes to them |
//! | `definitions` | function libraries and search index definitions |
//! | `rebalance` | how a new node takes its share of slots |
//! | `migrate_command`, `receipt`, `interrupted`, `empty_check` | migration key by key, with `MIGRATE` |

mod attempt;
pub mod context;
mod definitions;
pub(crate) mod empty_check;
pub(crate) mod error;
mod interrupted;
mod lost_keys;
pub(crate) mod migrate_command;
mod rebalance;
pub(crate) mod receipt;
pub mod slot_filter;
mod slot_stream;
mod source;
pub mod source_machine;
mod target;
pub mod target_machine;

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, Sender},
    },
    time::{Duration, Instant},
};

use self::{context::MigrationContext, target::PrepareRequest};
use crate::{
    client::{LoopbackListeners, TlsConnectFn},
    cluster::ClusterChangeError,
    os::threads::spawn_named,
    replication::replica::relay::RelayFn,
    shared::{SharedState, cluster::ClusterView},
    topology::TopologyEntry,
};

/// How often the threads check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before a failed attempt is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a target waits to learn of a topology change that its source knows, and how often it
/// checks meanwhile.
const VIEW_TIMEOUT: Duration = Duration::from_secs(15);
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Proposes a topology change, and waits until it is applied here.
pub type ProposeFn = Box<dyn Fn(TopologyEntry) -> Result<(), ClusterChangeError> + Send + Sync>;

/// Adds a `PING` to the replication stream.
pub type PropagateFn = Box<dyn Fn(Vec<u8>) + Send + Sync>;

/// Migrates slots from this node to others, and from others to this node.
pub struct SlotMigrator {
    /// Opens in-process client connections to this node's own cores.
    listeners: Arc<LoopbackListeners>,
    shared: Arc<SharedState>,
    tls_connect: TlsConnectFn,
    /// Sends a message to the thread that keeps the replication backlog.
    relay: RelayFn,
    propagate: PropagateFn,
    propose: ProposeFn,
    /// Lowers the priority of the calling thread.
    lower_priority: fn(),
    /// Passes the requests of sources to the `slot-cleanup` thread.
    prepare_requests: Sender<PrepareRequest>,
    /// The origin of the state machines' time.
    started_at: Instant,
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
        (relay, propagate): (RelayFn, PropagateFn),
        propose: ProposeFn,
        lower_priority: fn(),
    ) -> io::Result<Arc<Self>> {
        let (prepare_requests, requests) = mpsc::channel();
        let migrator = Arc::new(Self {
            listeners,
            shared,
            tls_connect,
            relay,
            propagate,
            propose,
            lower_priority,
            prepare_requests,
            started_at: Instant::now(),
        });
        migrator.spawn("migration", Self::run_source)?;
        migrator.spawn("slot-cleanup", move |migrator| migrator.run_target(&requests))?;
        // Repairs slots in which a failed `MIGRATE` may have left keys on both nodes.
        migrator.spawn("interrupted", Self::recover_interrupted_slots)?;
        Ok(migrator)
    }

    fn spawn(
        self: &Arc<Self>,
        name: &str,
        work: impl FnOnce(&Self) + Send + 'static,
    ) -> io::Result<()> {
        let migrator = Arc::clone(self);
        spawn_named(name, move || work(&migrator)).map(drop)
    }

    fn context(&self) -> MigrationContext {
        MigrationContext::read(&self.shared, self.started_at.elapsed())
    }

    /// The current view, if this node is the primary of its group (a primary with its replicas).
    fn view_if_primary(&self) -> Option<Arc<ClusterView>> {
        self.context().primary_view().cloned()
    }
}

impl std::fmt::Debug for SlotMigrator {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SlotMigrator").finish_non_exhaustive()
    }
}
