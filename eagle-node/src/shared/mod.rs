//! The state that a node's cores share: the published configuration, libraries and index
//! definitions; the memory budgets; counters; and the state of loading, snapshots, replication and
//! the cluster. A *core* is the thread that serves a shard, and the *runtime* is the layer that
//! does its I/O. `RcuCell` is a read-copy-update cell.

pub mod budget;
pub mod client_memory;
pub(crate) mod client_permits;
pub mod cluster;
pub mod colocation;
pub mod command_memory;
pub mod epochs;
pub mod faults;
pub mod heartbeat;
pub mod holds;
pub mod intrusions;
pub mod library_guard;
pub mod loading;
pub(crate) mod logins;
pub mod moves;
pub mod published;
pub mod replication;
pub(crate) mod searched_writes;
pub(crate) mod shutdown;
pub mod snapshots;
pub(crate) mod status;
pub mod subscribers;
pub mod sync_positions;

use std::{
    convert::Infallible,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};

use crossbeam_utils::CachePadded;
use eagle_shard::{call::UnixMs, keyspace::relations::links::LinkFilter, search::IndexCatalog};

use self::{
    cluster::pool_positions,
    holds::sliced_writes::SlicedWrites,
    replication::{
        backup::{BackupClock, BackupStatus},
        data_set::DataSetState,
        key_journal::KeyJournal,
        primary_link::PrimaryLinkState,
        replicas::ReplicaRegistry,
        replication_id::SharedReplicationId,
    },
};
use crate::{
    config::{Config, EvictionPolicy},
    origin::TurnTime,
    release::state::FeatureState,
    script::library::LibrarySet,
    shared::{
        budget::{
            NodeMemoryBudget,
            physical::{PhysicalBudget, PhysicalMemory},
        },
        client_memory::ClientMemory,
        cluster::ClusterState,
        command_memory::CommandMemory,
        epochs::EpochTracker,
        faults::FaultInjector,
        heartbeat::CoreHeartbeats,
        intrusions::IntrusionLogLimiter,
        loading::LoadingProgress,
        logins::LoginLimiter,
        published::RcuCell,
        snapshots::SnapshotState,
        subscribers::{
            ChannelFilter, SubscriberCounts,
            tracking::{PrefixFilter, TrackedReaders},
        },
        sync_positions::SyncPositions,
    },
    topology::IndexDefinitions,
};

/// The state that a node's cores share.
#[derive(Debug)]
pub struct SharedState {
    config: RcuCell<Arc<Config>>,
    config_version: CachePadded<AtomicU64>,
    acl_version: CachePadded<AtomicU64>,
    client_ids: AtomicU64,
    acl_log: std::sync::Mutex<crate::acl::log::AclLog>,
    /// The next entry IDs of the command logs: slow commands, large requests and large replies.
    log_ids: [AtomicU64; 3],
    pub(crate) client_permits: client_permits::ClientPermits,
    /// 40 hexadecimal digits, new with each start: `run_id` in `INFO`.
    pub run_id: String,
    /// When the node started, Unix milliseconds.
    pub started_unix_ms: u64,
    /// When the node started, on the monotonic clock, in microseconds.
    pub started_mono_us: u64,
    /// Resident memory of the process in bytes, refreshed by the runtime.
    pub rss_bytes: AtomicU64,
    /// The user CPU time of the process, in microseconds, refreshed by the runtime.
    pub cpu_user_us: AtomicU64,
    /// The system CPU time of the process, in microseconds, refreshed by the runtime.
    pub cpu_system_us: AtomicU64,
    /// Information about the host.
    pub host: HostInfo,
    /// The feature version, which limits the formats that the node writes.
    pub features: FeatureState,
    used_memory_peak: AtomicU64,
    /// The replication ID, by which replicas resume.
    pub replication_id: SharedReplicationId,
    /// The fixed memory of the process, in bytes: program, io_uring rings and input buffers. Set by
    /// the runtime.
    pub program_bytes: AtomicU64,
    /// The pause that clients have asked for.
    pub client_pause: shutdown::ClientPause,
    /// A shutdown is in progress.
    pub(crate) is_stopping: AtomicBool,
    /// The cores' memory usage against `maxmemory`.
    pub budget: NodeMemoryBudget,
    /// Their usage against the physical budget.
    pub physical_memory: PhysicalMemory,
    /// The keys that each of them would evict next.
    pub victims: Arc<eagle_shard::NodeVictims>,
    /// Their data against `pool-size-max`.
    pub pool_usage: Arc<eagle_shard::memory::pool_limit::NodePoolUsage>,
    /// The cores' progress in loading their pools (the shards' log files).
    pub loading: LoadingProgress,
    /// The progress of a group's primary with the snapshot of its source.
    pub(crate) source_loading: LoadingProgress,
    /// Locked during `REPLICAOF TAKE OVER`. It has the version of the topology on which the last
    /// takeover was proposed. That may still commit while the version is the same.
    pub(crate) takeover: std::sync::Mutex<Option<u64>>,
    /// How far their pools are written and synced.
    pub pool_positions: pool_positions::PoolPositions,
    /// Determines which transactions no crash can roll back.
    pub epochs: EpochTracker,
    /// Determines the same for the replies that wait for a sync.
    pub sync_positions: SyncPositions,
    /// The state of the link to this node's primary.
    pub primary_link: PrimaryLinkState,
    /// The keys that this node has changed as a primary.
    pub key_journal: KeyJournal,
    /// Recent events and the state of the disks, for the admin port.
    pub(crate) status: status::OperatorStatus,
    pub(crate) integrity: CachePadded<status::integrity::NodeIntegrity>,
    pub(crate) oversized: CachePadded<status::oversized::OversizedTransactions>,
    /// Once this is set, the main thread restarts the process.
    pub(crate) restart: OnceLock<shutdown::RestartReason>,
    /// The unsafe shutdown count of the pools' persistent memory, if it has one, and whether that
    /// has changed since the last start.
    pub(crate) unsafe_shutdowns: OnceLock<(u64, bool)>,
    /// The heartbeats of the cores.
    pub heartbeat: CoreHeartbeats,
    /// Decides with each core's own policy whether a transaction holds cores.
    pub holds: holds::SharedHoldPolicy,
    /// The shard of each key, once there is a core. Pools may keep another map than is configured.
    pub(crate) colocation: OnceLock<colocation::KeyColocation>,
    /// The shards that had no data on the disk when replayed commands last locked keys there.
    pub(crate) shards_in_memory: CachePadded<holds::AtomicCoreSet>,
    change_counts: OnceLock<Box<[ChangeCount]>>,
    pub(crate) searched_writes: searched_writes::SearchedWrites,
    /// Reads the microseconds since 1970. A simulation has only the time of its turns.
    pub(crate) wall_clock: Option<fn() -> u64>,
    sliced_writes: OnceLock<Box<[Arc<SlicedWrites>]>>,
    /// The shards that cannot serve their blocked clients yet.
    pub(crate) delayed_shards: holds::waiters::DelayedShards,
    /// The connections that move between cores.
    pub moves: moves::ConnectionMoves,
    /// Storage faults injected by tests.
    pub faults: FaultInjector,
    /// The memory of all clients.
    pub client_memory: CachePadded<ClientMemory>,
    /// The memory of their running commands and cursors.
    pub command_memory: CommandMemory,
    /// The keys that may have links to others.
    pub link_filter: Arc<LinkFilter>,
    /// Rate limits on failed logins, by address and user.
    login_limiter: LoginLimiter,
    pub(crate) port_denials: logins::PortDenials,
    /// Rate-limits the warning about cross-protocol scripting.
    pub intrusion_log: IntrusionLogLimiter,
    /// The `MONITOR` clients of each core.
    pub monitors: SubscriberCounts,
    /// The number of busy scripts that have locked their own keys, and that have locked all keys.
    pub busy_scripts: [AtomicUsize; 2],
    /// How many of them are functions.
    pub busy_functions: AtomicUsize,
    /// How many may write, and run on another core than their clients'.
    pub busy_shipped_writers: AtomicUsize,
    /// The function libraries.
    pub libraries: RcuCell<Arc<LibrarySet>>,
    /// The file that persists them, if any.
    pub libraries_file: Option<PathBuf>,
    /// Orders their changes with the calls that have not started.
    pub(crate) library_guards: library_guard::LibraryGuards,
    /// The search index definitions.
    pub index_definitions: RcuCell<Arc<IndexCatalog>>,
    /// The file that persists them, if any.
    pub index_definitions_file: Option<PathBuf>,
    /// The name of this run in the record of its data folder.
    pub(crate) recorded_run: u64,
    /// A flush is not committed yet, so that file must keep the definitions that it drops.
    pub(crate) has_uncommitted_flush: AtomicBool,
    /// The state of the current snapshot, and the results of earlier ones.
    pub snapshots: SnapshotState,
    /// This node's replicas.
    pub replicas: ReplicaRegistry,
    /// The status of the backup to `backup-url`.
    pub backup: RcuCell<BackupStatus>,
    pub(crate) backup_clock: BackupClock,
    /// Which data set the node has.
    pub data_set: DataSetState,
    /// The cores with pub/sub subscribers.
    pub subscribers: SubscriberCounts,
    /// Those that need the messages of all channels: for a pattern, or for an arriving subscriber.
    pub(crate) wildcard_subscribers: SubscriberCounts,
    /// The others, by channel.
    pub(crate) channel_filter: ChannelFilter,
    /// The cores with subscribers to keyspace events.
    pub keyspace_subscribers: SubscriberCounts,
    /// The `BCAST` tracking clients of each core.
    pub bcast_clients: SubscriberCounts,
    /// Their prefixes.
    pub(crate) bcast_prefixes: PrefixFilter,
    /// The other tracking clients.
    pub(crate) tracked_readers: Arc<TrackedReaders>,
    /// The node's view of its cluster.
    pub cluster: ClusterState,
    /// How far the scrub of each shard is. Empty without pools.
    pub scrub_progress: Vec<std::sync::Mutex<[eagle_shard::ScrubProgress; 2]>>,
    /// Until when the status page wants hot key stats, in monotonic microseconds.
    pub hot_keys_until_us: AtomicU64,
    publication_numbers: std::sync::OnceLock<subscribers::numbers::PublicationNumbers>,
}

/// Information about the host, for `INFO`.
#[derive(Clone, Debug, Default)]
pub struct HostInfo {
    /// System, version and machine: `Linux 6.1.0 x86_64`.
    pub os: String,
    /// The path of the executable.
    pub executable: String,
    /// The machine's memory in bytes.
    pub memory_bytes: u64,
    /// The memory that the process may use, in bytes, which a cgroup may restrict. 0 if unknown.
    pub usable_bytes: u64,
    /// The CPUs that the scheduler counts on.
    pub cpus: u16,
    /// The process supervisor: `systemd`, `upstart`, or empty for none.
    pub supervisor: &'static str,
    /// How the cores perform their I/O: `io_uring` or `epoll`.
    pub io_backend: &'static str,
}

/// The program's own memory counts towards `maxmemory` only up to the limit divided by this, so
/// that even the smallest limits leave space for data.
const PROGRAM_BYTES_DIVISOR: u64 = 100;

impl SharedState {
    /// Whether a stop without a snapshot could lose the only copy of the data. The pools of its
    /// replicas may be unlinked too.
    pub(crate) fn needs_rescue_snapshot(&self) -> bool {
        let config = self.config().1;
        self.integrity.has_unlinked_pool()
            && config.replica.primary.is_empty()
            && !config.declines_persistence
    }

    /// Whether another node may take over, and so outdate a snapshot of this one.
    pub(crate) fn has_successor(&self) -> bool {
        self.cluster.view().is_some_and(|view| {
            let group = view.topology.group_of(view.me);
            group.is_none_or(|group| group.in_sync.iter().any(|node| *node != view.me))
        })
    }

    /// Adopts the index definitions that the cluster has agreed on, unless they are already
    /// current.
    pub fn adopt_index_definitions(&self) {
        let adopted = self.index_definitions.update(|current| {
            // The view is read after `current`, so newer definitions are never replaced by older.
            let view = self.cluster.view();
            let agreed = view.as_ref().map(|view| view.topology.definitions());
            Ok::<_, Infallible>(match agreed.zip(agreed.and_then(IndexDefinitions::fingerprint)) {
                Some((agreed, fingerprint)) if fingerprint != current.cluster_fingerprint() => {
                    Arc::new(current.with_cluster_definitions(&agreed.commands(), fingerprint))
                }
                _ => Arc::clone(current),
            })
        });
        adopted.unwrap_or_else(|never| match never {});
    }

    /// Whether the node is importing files, and no cluster has given it index definitions. A
    /// cluster node then stores those of the files like a standalone server, to propose them later.
    #[must_use]
    pub fn imports_index_definitions(&self) -> bool {
        self.loading.is_importing_files()
            && self.index_definitions.load().cluster_fingerprint() == 0
    }

    /// The part of a memory limit that is available for data, in bytes.
    #[must_use]
    pub fn data_memory_limit(&self, maxmemory: u64) -> u64 {
        maxmemory
            - self.program_bytes.load(Ordering::Relaxed).min(maxmemory / PROGRAM_BYTES_DIVISOR)
    }

    /// The physical budget. It is unlimited with tiering, where `maxmemory` is one itself.
    pub(crate) fn physical_budget(&self, config: &Config) -> PhysicalBudget {
        let evicts = config.maxmemory_policy != EvictionPolicy::NoEviction;
        match config.tiering {
            true => PhysicalBudget::default(),
            false => self.physical_memory.budget(config.maxmemory, self.host.memory_bytes, evicts),
        }
    }

    /// [`PhysicalBudget::buffer_bytes_max`] with the current configuration.
    pub(crate) fn buffer_bytes_max(&self) -> u64 {
        self.physical_budget(&self.config().1).buffer_bytes_max()
    }

    /// The state at node startup. `seed` generates the run ID.
    #[must_use]
    pub fn new(config: Config, seed: u64, started_unix_ms: u64, started_mono_us: u64) -> Self {
        Self {
            config: RcuCell::new(Arc::new(config)),
            config_version: CachePadded::default(),
            acl_version: CachePadded::default(),
            client_ids: AtomicU64::new(1),
            acl_log: std::sync::Mutex::default(),
            log_ids: Default::default(),
            client_permits: client_permits::ClientPermits::default(),
            run_id: random_hex_id(&mut fastrand::Rng::with_seed(seed)),
            started_unix_ms,
            started_mono_us,
            rss_bytes: AtomicU64::new(0),
            cpu_user_us: AtomicU64::new(0),
            cpu_system_us: AtomicU64::new(0),
            host: HostInfo::default(),
            features: FeatureState::default(),
            used_memory_peak: AtomicU64::new(0),
            replication_id: SharedReplicationId::new(seed.rotate_left(32)),
            program_bytes: AtomicU64::new(0),
            budget: NodeMemoryBudget::default(),
            physical_memory: PhysicalMemory::default(),
            pool_usage: Arc::default(),
            victims: Arc::default(),
            client_pause: shutdown::ClientPause::default(),
            is_stopping: AtomicBool::default(),
            loading: LoadingProgress::default(),
            pool_positions: pool_positions::PoolPositions::default(),
            key_journal: KeyJournal::default(),
            epochs: EpochTracker::default(),
            sync_positions: SyncPositions::default(),
            primary_link: PrimaryLinkState::default(),
            status: status::OperatorStatus::default(),
            integrity: CachePadded::default(),
            oversized: status::oversized::OversizedTransactions::new(Vec::new()).into(),
            restart: OnceLock::new(),
            unsafe_shutdowns: OnceLock::new(),
            heartbeat: CoreHeartbeats::default(),
            holds: holds::SharedHoldPolicy::default(),
            colocation: OnceLock::new(),
            shards_in_memory: CachePadded::default(),
            change_counts: OnceLock::new(),
            searched_writes: searched_writes::SearchedWrites::default(),
            wall_clock: None,
            sliced_writes: OnceLock::new(),
            delayed_shards: holds::waiters::DelayedShards::default(),
            moves: moves::ConnectionMoves::default(),
            faults: FaultInjector::default(),
            client_memory: CachePadded::default(),
            command_memory: CommandMemory::default(),
            link_filter: Arc::default(),
            login_limiter: LoginLimiter::new(seed),
            port_denials: logins::PortDenials::default(),
            intrusion_log: IntrusionLogLimiter::default(),
            monitors: SubscriberCounts::default(),
            busy_scripts: Default::default(),
            busy_functions: AtomicUsize::new(0),
            busy_shipped_writers: AtomicUsize::new(0),
            libraries: RcuCell::new(Arc::default()),
            libraries_file: None,
            library_guards: library_guard::LibraryGuards::default(),
            index_definitions: RcuCell::new(Arc::default()),
            index_definitions_file: None,
            recorded_run: 0,
            has_uncommitted_flush: AtomicBool::new(false),
            snapshots: SnapshotState::default(),
            replicas: ReplicaRegistry::default(),
            backup: RcuCell::new(BackupStatus::default()),
            backup_clock: BackupClock::default(),
            data_set: DataSetState::default(),
            subscribers: SubscriberCounts::default(),
            wildcard_subscribers: SubscriberCounts::default(),
            channel_filter: ChannelFilter::default(),
            keyspace_subscribers: SubscriberCounts::default(),
            bcast_clients: SubscriberCounts::default(),
            bcast_prefixes: PrefixFilter::default(),
            tracked_readers: Arc::default(),
            cluster: ClusterState::default(),
            scrub_progress: Vec::new(),
            hot_keys_until_us: AtomicU64::new(0),
            publication_numbers: std::sync::OnceLock::new(),
            source_loading: <_>::default(),
            takeover: <_>::default(),
        }
    }

    /// How many scripts are busy.
    #[must_use]
    pub fn count_busy_scripts(&self) -> usize {
        self.busy_scripts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// The wall clock time that it would be if the clock had not been set since startup.
    #[inline]
    #[must_use]
    pub fn steady_time(&self, now: TurnTime) -> UnixMs {
        let since_us = now.mono_us.saturating_sub(self.started_mono_us);
        UnixMs(self.started_unix_ms + since_us / 1000)
    }

    /// The configuration and its version.
    #[must_use]
    pub fn config(&self) -> (u64, Arc<Config>) {
        // Read the version first: if a newer configuration is published in between, the older
        // version makes the core reload.
        let version = self.config_version();
        (version, (*self.config.load()).clone())
    }

    /// Increases with each change of the configuration.
    #[must_use]
    pub fn config_version(&self) -> u64 {
        self.config_version.load(Ordering::Acquire)
    }

    /// The version of the configuration that has last changed the users.
    #[inline]
    pub(crate) fn acl_version(&self) -> u64 {
        self.acl_version.load(Ordering::Acquire)
    }

    /// Replaces the configuration with the result of `change`, which may run more than once.
    ///
    /// # Errors
    /// The error of `change`. Nothing is replaced then.
    pub fn change_config<E>(&self, change: impl Fn(&Config) -> Result<Config, E>) -> Result<(), E> {
        let changes_users = std::cell::Cell::new(false);
        self.config.update(|current| {
            let changed = change(current)?;
            changes_users.set(!Arc::ptr_eq(&current.acl, &changed.acl));
            Ok(Arc::new(changed))
        })?;
        let version = self.config_version.fetch_add(1, Ordering::AcqRel) + 1;
        if changes_users.get() {
            self.acl_version.fetch_max(version, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Records the current memory usage, and returns the peak.
    pub(crate) fn update_memory_peak(&self, bytes: u64) -> u64 {
        self.used_memory_peak.fetch_max(bytes, Ordering::Relaxed).max(bytes)
    }

    /// The next client ID: unique and increasing.
    pub(crate) fn next_client_id(&self) -> u64 {
        self.client_ids.fetch_add(1, Ordering::Relaxed)
    }

    /// The next entry ID of a command log: unique within it, and increasing.
    pub(crate) fn next_log_id(&self, log: usize) -> u64 {
        self.log_ids[log].fetch_add(1, Ordering::Relaxed)
    }

    /// The order of keyspace events and messages.
    pub(crate) fn publication_numbers(
        &self,
        cores: u16,
    ) -> &subscribers::numbers::PublicationNumbers {
        self.publication_numbers
            .get_or_init(|| subscribers::numbers::PublicationNumbers::new(cores))
    }

    /// How many clients are connected to the node.
    #[must_use]
    pub fn client_count(&self) -> usize {
        self.client_permits.used()
    }

    /// The sliced writes on each of the node's `cores`.
    pub(crate) fn sliced_writes(&self, cores: u16) -> &[Arc<SlicedWrites>] {
        self.sliced_writes.get_or_init(|| (0..cores).map(|_| Arc::default()).collect())
    }

    /// The count of changes of each of the node's `cores`.
    #[inline]
    pub(crate) fn change_counts(&self, cores: u16) -> &[ChangeCount] {
        self.change_counts.get_or_init(|| (0..cores).map(|_| ChangeCount::default()).collect())
    }
}

fn random_hex_id(rng: &mut fastrand::Rng) -> String {
    (0..40).map(|_| char::from_digit(rng.u32(0..16), 16).expect("below 16")).collect()
}

/// A shard's count of changes at the end of its core's last turn, in its own cache lines. The
/// count in its last message could be much older, and would cause needless repeats of reads.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ChangeCount(AtomicU32);

impl ChangeCount {
    #[inline]
    pub(crate) fn get(&self) -> u32 {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn publish(&self, count: u32) {
        if self.get() != count {
            self.0.store(count, Ordering::Release);
        }
    }
}
