//! What the cores of a node share: a few counters and the published configuration. Nothing of it is
//! written on the way of an ordinary command.

pub mod attempts;
pub mod budget;
pub mod client_memory;
pub mod cluster;
pub mod command_memory;
pub mod epochs;
pub mod faults;
pub mod heartbeat;
pub mod intrusions;
pub mod loading;
pub mod published;
pub mod replication;
pub(crate) mod shutdown;
pub mod snapshots;
pub mod together;
pub mod watchers;

use std::{
    convert::Infallible,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use eagle_shard::{call::UnixMs, search::Catalog};

use self::{
    cluster::pool_positions,
    replication::{primary_link::Following, replicas::Replicas, replication_id::PresentHistory},
};
use crate::{
    config::Config,
    origin::Now,
    script::library::Libraries,
    shared::{
        attempts::Attempts, budget::Budget, client_memory::ClientMemory, cluster::Cluster,
        command_memory::CommandMemory, epochs::Epochs, faults::Faults, heartbeat::Heartbeat,
        intrusions::Intrusions, loading::Loading, published::Published, snapshots::Snapshots,
        watchers::Watchers,
    },
    topology::Definitions,
};

/// What the cores of a node share.
#[derive(Debug)]
pub struct Shared {
    config: Published<Arc<Config>>,
    config_version: AtomicU64,
    client_ids: AtomicU64,
    denial_ids: AtomicU64,
    log_ids: [AtomicU64; 3],
    clients: AtomicUsize,
    /// 40 hexadecimal digits, new with each start: `run_id` of `INFO`.
    pub run_id: String,
    /// When the node started, Unix milliseconds.
    pub started_unix_ms: u64,
    /// When the node started, on the monotonic clock, in microseconds.
    pub started_mono_us: u64,
    /// Resident memory of the process in bytes, refreshed by the runtime.
    pub rss_bytes: AtomicU64,
    /// Time of the process in user mode, in microseconds, refreshed by the runtime.
    pub cpu_user_us: AtomicU64,
    /// Time of the process in the kernel, in microseconds, refreshed by the runtime.
    pub cpu_system_us: AtomicU64,
    /// What it runs on.
    pub host: Host,
    used_memory_peak: AtomicU64,
    /// The history of the data, by which replicas continue.
    pub history: PresentHistory,
    /// What the process takes however little it holds, in bytes: program, rings, buffers for input.
    /// Set by the runtime.
    pub program_bytes: AtomicU64,
    /// What the cores take of the memory that the node may.
    pub budget: Budget,
    /// How far the cores are with loading their pools.
    pub loading: Loading,
    /// How far their pools are written and synced.
    pub pool_positions: pool_positions::PoolPositions,
    /// Which transactions no crash can take back.
    pub epochs: Epochs,
    /// How the link to the server that is followed does.
    pub following: Following,
    /// Whether they live.
    pub pulse: Heartbeat,
    /// What is to go wrong with the pools' media, for tests.
    pub faults: Faults,
    /// What all clients take.
    pub client_memory: ClientMemory,
    /// What their commands in progress and their cursors take.
    pub command_memory: CommandMemory,
    /// Guesses of passwords, by address and user.
    pub attempts: Attempts,
    /// Web pages that talk to the node.
    pub intrusions: Intrusions,
    /// Who sees all commands.
    pub watchers: Watchers,
    /// Busy scripts: those that hold their own keys, and those that hold all.
    pub busy_scripts: [AtomicUsize; 2],
    /// How many of them are functions.
    pub busy_functions: AtomicUsize,
    /// Libraries of functions.
    pub libraries: Published<Arc<Libraries>>,
    /// Where they are stored, if they are to outlive the process.
    pub libraries_file: Option<PathBuf>,
    /// The definitions of indexes.
    pub definitions: Published<Arc<Catalog>>,
    /// Where they are stored, if they are to outlive the process.
    pub definitions_file: Option<PathBuf>,
    /// Snapshots, and how the last ones ended.
    pub snapshots: Snapshots,
    /// The servers that follow this node.
    pub replicas: Replicas,
    /// Who listens to channels.
    pub listeners: Watchers,
    /// Who listens to channels on which changes of keys are published.
    pub key_listeners: Watchers,
    /// Who is told by prefix which keys have changed.
    pub trackers: Watchers,
    /// The node's place in a cluster.
    pub cluster: Cluster,
    /// Until when the status page shows which keys are used most, monotonic microseconds.
    pub keys_shown_until_us: AtomicU64,
    /// Events of keys that were published.
    events: AtomicU64,
}

/// What a node runs on, for `INFO`.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// System, version and machine: `Linux 6.1.0 x86_64`.
    pub os: String,
    /// Path of the program.
    pub executable: String,
    /// The machine's memory in bytes.
    pub memory_bytes: u64,
    /// What of it the process may use, in bytes: a control group may grant less. 0: unknown.
    pub usable_bytes: u64,
    /// Who watches over the process: `systemd`, `upstart`; empty: nobody.
    pub supervisor: &'static str,
}

/// The part of a memory limit that the program itself may take of it; the rest of the program comes
/// on top, so that the smallest limits leave room for data.
const PROGRAM_PART: u64 = 100;

impl Shared {
    /// Takes over the definitions on which the nodes of a cluster agree, unless they are known.
    pub fn adopt_definitions(&self) {
        let adopted = self.definitions.update(|present| {
            // The view is read after `present`, so newer definitions are never replaced by older.
            let view = self.cluster.view();
            let agreed = view.as_ref().map(|view| view.topology.definitions());
            Ok::<_, Infallible>(match agreed.zip(agreed.and_then(Definitions::fingerprint)) {
                Some((agreed, fingerprint)) if fingerprint != present.agreed() => {
                    Arc::new(present.adopt(&agreed.commands(), fingerprint))
                }
                _ => Arc::clone(present),
            })
        });
        adopted.unwrap_or_else(|never| match never {});
    }

    /// What a memory limit leaves for data, in bytes.
    #[must_use]
    pub fn limit_of_data(&self, maxmemory: u64) -> u64 {
        maxmemory - self.program_bytes.load(Ordering::Relaxed).min(maxmemory / PROGRAM_PART)
    }

    /// At the start of a node. `seed` makes the run id.
    #[must_use]
    pub fn new(config: Config, seed: u64, started_unix_ms: u64, started_mono_us: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        Self {
            config: Published::new(Arc::new(config)),
            config_version: AtomicU64::new(0),
            client_ids: AtomicU64::new(1),
            denial_ids: AtomicU64::new(0),
            log_ids: Default::default(),
            clients: AtomicUsize::new(0),
            run_id: forty_digits(&mut rng),
            started_unix_ms,
            started_mono_us,
            rss_bytes: AtomicU64::new(0),
            cpu_user_us: AtomicU64::new(0),
            cpu_system_us: AtomicU64::new(0),
            host: Host::default(),
            used_memory_peak: AtomicU64::new(0),
            history: PresentHistory::new(seed.rotate_left(32)),
            program_bytes: AtomicU64::new(0),
            budget: Budget::default(),
            loading: Loading::default(),
            pool_positions: pool_positions::PoolPositions::default(),
            epochs: Epochs::default(),
            following: Following::default(),
            pulse: Heartbeat::default(),
            faults: Faults::default(),
            client_memory: ClientMemory::default(),
            command_memory: CommandMemory::default(),
            attempts: Attempts::new(seed),
            intrusions: Intrusions::default(),
            watchers: Watchers::default(),
            busy_scripts: Default::default(),
            busy_functions: AtomicUsize::new(0),
            libraries: Published::new(Arc::default()),
            libraries_file: None,
            definitions: Published::new(Arc::default()),
            definitions_file: None,
            snapshots: Snapshots::default(),
            replicas: Replicas::default(),
            listeners: Watchers::default(),
            key_listeners: Watchers::default(),
            trackers: Watchers::default(),
            cluster: Cluster::default(),
            keys_shown_until_us: AtomicU64::new(0),
            events: AtomicU64::new(0),
        }
    }

    /// How many scripts are busy.
    #[must_use]
    pub fn count_busy_scripts(&self) -> usize {
        self.busy_scripts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// What the wall clock would say if nobody had set it since the start.
    #[inline]
    #[must_use]
    pub fn steady_time(&self, now: Now) -> UnixMs {
        let since_us = now.mono_us.saturating_sub(self.started_mono_us);
        UnixMs(self.started_unix_ms + since_us / 1000)
    }

    /// The configuration and its version.
    #[must_use]
    pub fn config(&self) -> (u64, Arc<Config>) {
        // The version first: if a newer configuration comes between, the older version makes the
        // core look again.
        let version = self.config_version();
        (version, (*self.config.load()).clone())
    }

    /// Grows with each change of the configuration.
    #[must_use]
    pub fn config_version(&self) -> u64 {
        self.config_version.load(Ordering::Acquire)
    }

    /// Replaces the configuration by what `change` makes of the present one. `change` may run more
    /// than once.
    ///
    /// # Errors
    /// Those of `change`; nothing is replaced then.
    pub fn change_config<E>(&self, change: impl Fn(&Config) -> Result<Config, E>) -> Result<(), E> {
        self.config.update(|present| change(present).map(Arc::new))?;
        self.config_version.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// Notes how much memory the data takes; returns the most that was ever noted.
    pub(crate) fn note_used_memory(&self, bytes: u64) -> u64 {
        self.used_memory_peak.fetch_max(bytes, Ordering::Relaxed).max(bytes)
    }

    /// A client's number: unique, growing.
    pub(crate) fn next_client_id(&self) -> u64 {
        self.client_ids.fetch_add(1, Ordering::Relaxed)
    }

    /// The number of something denied: unique, growing.
    pub(crate) fn next_denial(&self) -> u64 {
        self.denial_ids.fetch_add(1, Ordering::Relaxed)
    }

    /// The number of an entry of one of the logs about costly commands: unique in it, growing.
    pub(crate) fn next_log_id(&self, log: usize) -> u64 {
        self.log_ids[log].fetch_add(1, Ordering::Relaxed)
    }

    /// The number of an event: one that follows from another, on whichever core, has a higher one.
    pub(crate) fn next_event(&self) -> u64 {
        self.events.fetch_add(1, Ordering::AcqRel)
    }

    /// The number of the next event.
    pub(crate) fn events(&self) -> u64 {
        self.events.load(Ordering::Acquire)
    }

    /// A client came; returns how many there are now.
    pub(crate) fn client_came(&self) -> usize {
        self.clients.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// A client left.
    pub(crate) fn client_left(&self) {
        self.clients.fetch_sub(1, Ordering::Relaxed);
    }

    /// How many clients are connected to the node.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }
}

fn forty_digits(rng: &mut fastrand::Rng) -> String {
    (0..40).map(|_| char::from_digit(rng.u32(0..16), 16).expect("below 16")).collect()
}
