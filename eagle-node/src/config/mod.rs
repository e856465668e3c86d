//! The server configuration: a typed value that is read at startup from a file and flags, and
//! replaced as a whole by `CONFIG SET`.
//!
//! ```text
//!  redis.conf ─▶ file ────────────┐                     ┌─▶ Config (typed fields, read by everyone)
//!  EAGLE_CONF_PORT=7000 ─▶ args ──┼─▶ table: one row ───┼─▶ CONFIG GET / CONFIG SET
//!  --port 7000 ─▶ args ───────────┤   a directive       ├─▶ CONFIG REWRITE ─▶ redis.conf
//!  CONFIG SET ────────────────────┘                     └─▶ --help
//! ```
//!
//! Precedence, from lowest to highest: defaults, the file, the environment, flags, `CONFIG SET`.
//!
//! Every directive is one entry (row) of [`table::TABLE`], which has its syntax, bounds, default
//! and field in [`Config`], so that the file, flags, `CONFIG` and the help cannot disagree. A Redis
//! directive that EagleDB does not implement is accepted, stored and echoed, with a log message.
//! Conflicting settings are detected after everything is read ([`Config::check`]).
//!
//! Syntax and error messages match those of Redis 7.2.

pub mod args;
pub mod encoding;
pub mod file;
pub mod file_modes;
pub mod format;
pub mod grammar;
pub(crate) mod group;
pub mod hints;
pub mod loadmodule;
pub mod logins;
pub mod rewrite;
pub mod sample;
pub mod set;
pub mod table;
pub(crate) mod units;
pub mod users;
pub mod value;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    sync::Arc,
};

pub use crate::acl::login::CertificateUserField;
pub use args::StartupConfig;
pub use file::ConfigError;
pub use grammar::NotifyFlags;
pub use value::{
    AllowedClients, AnnounceSettings, BackupSettings, ClusterSettings, EndpointType,
    EvictionPolicy, ImportSettings, IoBackendChoice, LaunchSettings, LogLevel, OomScoreAdj,
    OutputLimit, OutputLimits, PipelineOrder, PoolMode, ReplicaSettings, SecretBytes,
    SupervisorMode, SyncMode, TlsSettings,
};

use eagle_shard::{
    EvictionConfig,
    rdb::RdbTarget,
    value::{EncodingLimits, PackedLimits, defaults::ValueDefaults},
};

use crate::{
    acl::{Acl, ChannelDefault},
    config::table::TABLE,
};

/// Why `tiering yes` is refused without a pool, or with one on persistent memory.
pub(crate) const TIERING_NEEDS_FILE: &str =
    "it needs a pool that is an ordinary file; start with 'pool file'";

/// All settings. A change publishes a modified clone, so readers never see a partial update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// TCP port, 0 for none.
    pub port: u16,
    /// TLS settings, including the port.
    pub tls: TlsSettings,
    /// Addresses to listen on; `*` and `-::*` are all of IPv4 and IPv6, a leading `-` makes it
    /// optional.
    pub bind: Vec<String>,
    /// TCP port of the status page, metrics and health checks, 0 for none.
    pub admin_port: u16,
    /// Whether that port was set explicitly. If not, another may be used.
    pub admin_port_is_explicit: bool,
    /// Addresses that the admin port listens on.
    pub admin_bind: Vec<String>,
    /// Path of the Unix socket, empty for none.
    pub unixsocket: String,
    /// Permissions of the Unix socket, 0 to leave them as created.
    pub unixsocketperm: u32,
    /// `dir`, which `CONFIG SET` can change. See [`Config::data_dir`].
    pub working_dir: String,
    /// Number of cores (threads), each of which owns one shard of the keys. 0 means as many
    /// as suit the CPUs, the memory and the disk.
    pub shards: u16,
    /// Whether cores are pinned: 0 for `auto`, 1 for `yes`, 2 for `no`.
    pub pin_cores: u8,
    /// The CPUs for the cores, such as `0-7:2`. Empty for all.
    pub server_cpulist: String,
    /// The Redis version that clients are told.
    pub redis_version: String,
    /// The server that is to read snapshots and `DUMP` payloads. Empty if it is unknown.
    pub rdb_target: String,
    /// Patterns of keys that are placed on the same shard.
    pub colocated_patterns: Vec<String>,
    /// The storage medium of the pools, which are the shards' log files.
    pub pool: PoolMode,
    /// When writes are synced to the device (`appendfsync`), if set explicitly. [`Config::sync`]
    /// gives the effective value.
    pub sync: Option<SyncMode>,
    /// `appendonly`, if set explicitly. [`Config::appendonly`] gives the effective value.
    pub appendonly: Option<bool>,
    /// Whether `save ""` and `appendonly no` were both set explicitly at startup, with which Redis
    /// writes nothing.
    pub declines_persistence: bool,
    /// Directories for the pools; empty for the working directory.
    pub pool_dirs: Vec<String>,
    /// Maximum total size of all pools in bytes, 0 for no limit.
    pub pool_size_max: u64,
    /// The size in bytes to which one pool can grow, if the address space limits it. No directive.
    pub shard_bytes_max: Option<u64>,
    /// Bytes appended to a pool between checkpoints (saved copies of its index), 0 to checkpoint
    /// only at shutdown.
    pub checkpoint_bytes: u64,
    /// Whether to open pools even if durable data is damaged.
    pub accept_damage: bool,
    /// Whether records leave memory at `maxmemory`, and are read from the pool when needed.
    pub tiering: bool,
    /// Megabytes of cold data that each shard may load per second for background work.
    pub tiering_mb_per_second: u32,
    /// Megabytes of records that each shard re-reads and verifies per second.
    pub scrub_mb_per_second: u32,
    /// Seconds between two passes of that scrub.
    pub scrub_period_s: u32,
    /// The I/O backend, as configured.
    pub io_backend: IoBackendChoice,
    /// Microseconds that a core polls for work before it sleeps.
    pub spin_us: u32,
    /// Whether other threads may run a sleeping core to serve short requests.
    pub lends_cores: bool,
    /// The order in which the commands of a pipeline take effect.
    pub pipeline_order: PipelineOrder,
    /// Whether connections move to the cores that suit their requests.
    pub moves_connections: bool,
    /// `scheduler-cpus`.
    pub scheduler_cpus: u16,
    /// Number of databases.
    pub databases: u16,
    /// Maximum number of connections.
    pub maxclients: u32,
    /// Seconds after which an idle connection is closed, 0 for never.
    pub timeout: u32,
    /// Length of the listen queue.
    pub tcp_backlog: u32,
    /// Seconds between TCP keep-alives, 0 for none.
    pub tcp_keepalive_s: u32,
    /// Whether a server without a password rejects clients from other hosts.
    pub protected_mode: bool,
    /// Whether transparent huge pages are disabled for the memory of the shards' logs.
    pub disable_thp: bool,
    /// The default user's password as last set by this directive, empty for none. The effective one
    /// is in `acl`.
    pub requirepass: SecretBytes,
    /// The users and their permissions.
    pub acl: Arc<Acl>,
    /// Path of the ACL file, empty for none.
    pub aclfile: String,
    /// Channel permissions of new users: 0 for all, 1 for none. See
    /// [`Config::default_channel_access`].
    pub acl_pubsub_default: u8,
    /// Failed logins allowed per address and minute, 0 for no limit.
    pub auth_failures_per_minute: u32,
    /// Maximum number of entries in the ACL log.
    pub acllog_max_len: u64,
    /// The minimum severity that is logged.
    pub loglevel: LogLevel,
    /// Path of the log file, empty for standard output.
    pub logfile: String,
    /// Whether the log is written as JSON lines.
    pub log_json: bool,
    /// Whether a crash is reported in the log.
    pub crash_log_enabled: bool,
    /// Whether the log hides key names, values and arguments.
    pub hides_user_data: bool,
    /// The process supervisor.
    pub supervised: SupervisorMode,
    /// `daemonize`, `pidfile` and `unixsocketgroup`.
    pub launch: LaunchSettings,
    /// Maximum size of a string or of one argument, in bytes.
    pub proto_max_bulk_len: u64,
    /// Maximum number of arguments of a request.
    pub proto_max_multibulk_len: u32,
    /// Maximum number of fields of a packed (listpack-encoded) hash.
    pub hash_max_listpack_entries: u64,
    /// Maximum size of a packed hash's field or value, in bytes.
    pub hash_max_listpack_value: u64,
    /// Maximum number of members of a set packed as integers.
    pub set_max_intset_entries: u64,
    /// Maximum number of members of a packed set.
    pub set_max_listpack_entries: u64,
    /// Maximum size of a packed set's member, in bytes.
    pub set_max_listpack_value: u64,
    /// Maximum number of members of a packed sorted set.
    pub zset_max_listpack_entries: u64,
    /// Maximum size of a packed sorted set's member, in bytes.
    pub zset_max_listpack_value: u64,
    /// Maximum size of a list that is reported as packed: a number of items or, if negative, a
    /// power of two in bytes.
    pub list_max_listpack_size: i64,
    /// Maximum size of a packed stream, in bytes.
    pub stream_node_max_bytes: u64,
    /// Number of stream entries that are trimmed together.
    pub stream_node_max_entries: u64,
    /// Seconds that a new stream keeps idempotent IDs.
    pub stream_idmp_duration_s: u64,
    /// Maximum number of idempotent IDs per producer of a new stream.
    pub stream_idmp_ids_max: u64,
    /// The directives of the registered data types, by name. Each is a number.
    pub type_settings: BTreeMap<&'static str, String>,
    /// The `search-*` directives that are set, by their name in `FT.CONFIG`. They override the
    /// values that are stored with the index definitions.
    pub search_settings: BTreeMap<&'static str, String>,
    /// Maximum size of a sparse HyperLogLog, in bytes.
    pub hll_sparse_max_bytes: u64,
    /// Maximum size of a connection's unparsed input, in bytes.
    pub client_query_buffer_limit: u64,
    /// Output buffer limits per connection, by client class.
    pub client_output_buffer_limit: OutputLimits,
    /// The primary to replicate from, and other replication settings.
    pub replica: ReplicaSettings,
    /// Cluster settings.
    pub cluster: ClusterSettings,
    /// The data to import into an empty directory.
    pub import: ImportSettings,
    /// The backup to a folder or bucket.
    pub backup: BackupSettings,
    /// Memory limit for the data in bytes, 0 for none.
    pub maxmemory: u64,
    /// Memory limit for clients in bytes or, if negative, as a percentage of `maxmemory`. 0 for
    /// none.
    pub maxmemory_clients: i64,
    /// Whether a primary refuses writes before its data reaches the cgroup's memory limit.
    pub cgroup_oom_guard: bool,
    /// The eviction policy at the memory limit.
    pub maxmemory_policy: EvictionPolicy,
    /// Minimum number of keys sampled per eviction.
    pub maxmemory_samples: u32,
    /// How slowly LFU counters grow.
    pub lfu_log_factor: u32,
    /// Minutes after which an LFU counter is decremented, 0 for never.
    pub lfu_decay_time: u32,
    /// Save points for snapshots: pairs of seconds and changes.
    pub save: String,
    /// Seconds between snapshots, 0 for none.
    pub snapshot_interval_s: u64,
    /// Number of snapshots to retain.
    pub snapshot_keep: u32,
    /// Directory of the snapshots.
    pub snapshot_dir: String,
    /// File name of the newest snapshot.
    pub dbfilename: String,
    /// Whether long strings in snapshots are compressed.
    pub rdbcompression: bool,
    /// Whether a snapshot ends with a checksum of the whole file.
    pub rdbchecksum: bool,
    /// Seconds that in-flight requests get to finish at shutdown.
    pub shutdown_timeout_s: u32,
    /// The keyspace notifications to publish, as letters.
    pub notify_keyspace_events: String,
    /// Maximum number of keys tracked for client-side caching, 0 for no limit.
    pub tracking_table_max_keys: u64,
    /// Whether per-command latencies are recorded.
    pub latency_tracking: bool,
    /// The percentiles that `INFO latencystats` shows, separated by spaces.
    pub latency_percentiles: String,
    /// Slow log threshold in microseconds, negative to disable.
    pub slowlog_slower_than_us: i64,
    /// Maximum number of slow log entries.
    pub slowlog_max_len: u64,
    /// Maximum number of arguments in an entry of a command log.
    pub slowlog_args_max: u32,
    /// Maximum size of each of these arguments, in bytes.
    pub slowlog_arg_bytes_max: u64,
    /// Request size in bytes from which `COMMANDLOG` logs a command, negative to disable.
    pub log_requests_from_bytes: i64,
    /// Maximum number of entries in the large-request log.
    pub log_requests_max_len: u64,
    /// Reply size in bytes from which `COMMANDLOG` logs a command, negative to disable.
    pub log_replies_from_bytes: i64,
    /// Maximum number of entries in the large-reply log.
    pub log_replies_max_len: u64,
    /// Retains expired keys, for clients that import another server's data (`CLIENT
    /// IMPORT-SOURCE`).
    pub is_import_mode: bool,
    /// Threshold of the `LATENCY` monitor in milliseconds, 0 to disable.
    pub latency_threshold_ms: u64,
    /// Whether scripts may use undeclared keys.
    pub script_undeclared_keys: bool,
    /// Whether undeclared keys have the same hash tag as the declared ones, if those share one.
    pub script_keys_share_tag: bool,
    /// Milliseconds after which a script counts as busy.
    pub busy_reply_threshold_ms: u64,
    /// Whether the process' OOM score is adjusted.
    pub oom_score_adj: OomScoreAdj,
    /// The adjustments for a primary, a replica and a child, separated by spaces.
    pub oom_score_adj_values: String,
    /// Which clients may use `DEBUG`.
    pub enable_debug_command: AllowedClients,
    /// Which clients may set the directives that would allow writing files anywhere.
    pub enable_protected_configs: AllowedClients,
    /// Non-default values of directives that are accepted but have no effect.
    pub inert_values: BTreeMap<&'static str, String>,
    /// Renamed or disabled commands (`rename-command`): old and new names, in file order.
    pub renamed_commands: Vec<(Vec<u8>, Vec<u8>)>,
    /// Absolute path of the file that was read at startup; empty if there was none.
    pub config_file: String,
    /// The configured values of directives that were auto-tuned at startup: see
    /// [`Config::set_auto_value`].
    pub values_before_auto_tuning: BTreeMap<&'static str, Vec<u8>>,
    /// The directives that included files and module arguments set, and the users of those files
    /// with the prefix `user `. `CONFIG REWRITE` does not change those places.
    pub included_directives: BTreeSet<Vec<u8>>,
}

impl Default for Config {
    /// Every directive at its default.
    fn default() -> Self {
        let mut config = blank_config();
        for row in TABLE.iter() {
            if let Err(error) = row.set(&mut config, row.default.as_bytes()) {
                panic!("default of {}: {error}", row.name);
            }
            row.unset(&mut config);
        }
        config.admin_port_is_explicit = false;
        config
    }
}

impl Config {
    /// Sets a directive to a value determined at startup, such as the number of shards on this
    /// machine. `CONFIG GET` shows it, but `CONFIG REWRITE` still writes the configured value, so
    /// that the next startup determines its own.
    ///
    /// # Panics
    /// If the directive does not exist or the value is invalid.
    pub fn set_auto_value(&mut self, name: &'static str, value: impl fmt::Display) {
        let row = table::find(name.as_bytes()).expect("a directive of the table");
        let requested =
            self.values_before_auto_tuning.get(name).cloned().unwrap_or_else(|| row.get(self));
        let value = value.to_string().into_bytes();
        row.set(self, &value).unwrap_or_else(|error| panic!("{name}: {error}"));
        if value != requested {
            self.values_before_auto_tuning.insert(row.name, requested);
        }
    }

    /// The directory of the node's own files. With pools, it is fixed at the start.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        Path::new(self.launch.data_dir.as_ref().unwrap_or(&self.working_dir))
    }

    /// The directory of snapshots, and of the relative paths that a client gives.
    pub(crate) fn working_dir(&self) -> &Path {
        Path::new(&self.working_dir)
    }

    /// Whether expired keys are retained, because another server decides when they expire.
    #[must_use]
    pub fn keeps_expired_keys(&self) -> bool {
        self.is_import_mode || !self.replica.primary.is_empty() || self.follows_source()
    }

    /// The default channel permissions of new users and selectors.
    #[must_use]
    pub fn default_channel_access(&self) -> ChannelDefault {
        if self.acl_pubsub_default == 0 { ChannelDefault::All } else { ChannelDefault::None }
    }

    /// The keyspace notifications to publish, and their channels.
    #[must_use]
    pub fn notify_flags(&self) -> NotifyFlags {
        NotifyFlags::from_letters(&self.notify_keyspace_events)
    }

    /// The effective sync mode: the configured one, else `no` with `appendonly no`, else
    /// `everysec`.
    #[must_use]
    pub fn sync(&self) -> SyncMode {
        let implied =
            if self.appendonly == Some(false) { SyncMode::No } else { SyncMode::EverySec };
        self.sync.unwrap_or(implied)
    }

    /// The value of `pin-cores`. `None` for `auto`.
    #[must_use]
    pub fn pins_cores(&self) -> Option<bool> {
        (self.pin_cores > 0).then_some(self.pin_cores == 1)
    }

    /// Whether `appendonly` is on and there is a pool.
    #[must_use]
    pub fn appendonly(&self) -> bool {
        self.appendonly.unwrap_or(true) && self.pool != PoolMode::None
    }

    /// Checks for conflicting settings.
    ///
    /// # Errors
    /// The offending directive, and how to fix it.
    pub fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if self.dbfilename.is_empty() || self.dbfilename.contains('/') {
            return Err(("dbfilename", "it is the name of a file, not a path; see snapshot-dir"));
        }
        if self.pool == PoolMode::None && self.appendonly == Some(true) {
            return Err((
                "appendonly",
                "with 'pool none' nothing is kept, so the only value is 'no'",
            ));
        }
        if self.tiering
            && matches!(self.pool, PoolMode::None | PoolMode::Dax | PoolMode::DaxEmulated)
        {
            return Err(("tiering", TIERING_NEEDS_FILE));
        }
        if self.cluster.is_enabled && !self.colocated_patterns.is_empty() {
            return Err((
                "together",
                "clients of a cluster choose the shard of a key; use hash tags, or no cluster",
            ));
        }
        if self.cluster.is_enabled && !self.replica.primary.is_empty() {
            return Err((
                "replicaof",
                "a node of a cluster follows no other server; remove one of the two",
            ));
        }
        self.check_failover_group()
    }

    fn check_failover_group(&self) -> Result<(), (&'static str, &'static str)> {
        let cluster = &self.cluster;
        Err(match cluster.is_failover_group() {
            false if cluster.is_witness => {
                ("cluster-witness", "only a failover group has witnesses; set failover-group")
            }
            true if cluster.is_witness && cluster.is_async => {
                ("cluster-replica-async", "a witness must vote; remove one of the two")
            }
            false if cluster.sentinel_port > 0 => {
                ("sentinel-port", "it names the primary of a failover group; set failover-group")
            }
            false if cluster.primary_port > 0 => {
                ("primary-port", "it leads to the primary of a failover group; set failover-group")
            }
            true if cluster.primary_port > 0 && self.tls.port > 0 && !cluster.uses_tls => {
                ("primary-port", "it would forward TLS clients unencrypted; set 'tls-cluster yes'")
            }
            true if cluster.sentinel_port > 0 && !self.replica.is_announced => {
                ("replica-announced", "sentinel-port lists all replicas; remove one of the two")
            }
            true if cluster.is_enabled => {
                ("failover-group", "a node is in a cluster or in a group; remove cluster-enabled")
            }
            true if !self.replica.primary.is_empty() => {
                ("replicaof", "a failover group elects its primary; remove one of the two")
            }
            true if cluster.first_shard_port > 0 => {
                ("shard-ports", "only cluster clients use these ports, and a group has none")
            }
            true if !self.replica.is_read_only => {
                ("replica-read-only", "a failover would lose what clients write on a replica")
            }
            _ => return Ok(()),
        })
    }

    /// Milliseconds without contact after which a replication group's primary is replaced. Less
    /// than a second would replace nodes that are merely busy. The upper bound keeps deadlines in
    /// microseconds from overflowing.
    #[must_use]
    pub fn failover_timeout_ms(&self) -> u64 {
        self.cluster.node_timeout_ms.clamp(1_000, 1 << 40)
    }

    /// The memory limit for all clients in bytes, 0 for none. It is at least 128 KiB, so that a
    /// client can still raise a limit that was set too low. If only `maxmemory` is set, clients get
    /// the same amount again, and at least 128 MiB.
    #[must_use]
    pub fn client_memory_limit(&self) -> u64 {
        const MIN: u64 = 128 << 10;
        const UNSET_MIN: u64 = 128 << 20;
        if self.maxmemory_clients == 0 {
            return if self.maxmemory == 0 { 0 } else { self.maxmemory.max(UNSET_MIN) };
        }
        let limit = match self.maxmemory_clients {
            bytes @ 0.. => bytes.unsigned_abs(),
            percent => {
                (u128::from(self.maxmemory) * u128::from(percent.unsigned_abs()) / 100) as u64
            }
        };
        if limit == 0 && self.maxmemory == 0 { 0 } else { limit.max(MIN) }
    }

    /// The effective memory limit for the data in bytes, 0 for none. A replica may leave eviction
    /// to its primary, which has its own limit.
    #[must_use]
    pub fn memory_limit(&self) -> u64 {
        if self.leaves_eviction_to_primary() { 0 } else { self.maxmemory }
    }

    /// A member of a group or cluster always does, because it may be elected. So does a group that
    /// follows another server.
    pub(crate) fn leaves_eviction_to_primary(&self) -> bool {
        !self.replica.source.is_empty()
            || !self.replica.primary.is_empty()
                && (self.replica.ignores_maxmemory || self.cluster.has_control_plane())
    }

    /// The eviction settings for a shard.
    #[must_use]
    pub fn eviction(&self) -> EvictionConfig {
        EvictionConfig {
            policy: self.maxmemory_policy.shard_policy(),
            is_suspended: self.leaves_eviction_to_primary(),
            counts_only_changes: self.maxmemory_policy.counts_only_changes(),
            samples: self.maxmemory_samples as usize,
            log_factor: self.lfu_log_factor,
            decay_minutes: self.lfu_decay_time,
        }
    }

    /// The parameters of values that are created without them.
    #[must_use]
    pub fn value_defaults(&self) -> ValueDefaults {
        ValueDefaults {
            directives: self
                .type_settings
                .iter()
                .filter_map(|(name, text)| Some((*name, text.parse().ok()?)))
                .collect(),
            texts: self
                .type_settings
                .iter()
                .map(|(name, text)| (*name, text.to_string()))
                .collect(),
            idmp_duration_s: self.stream_idmp_duration_s,
            idmp_ids_max: self.stream_idmp_ids_max,
            rdb_target: self.rdb_target(),
        }
    }

    pub(crate) fn rdb_target(&self) -> Option<RdbTarget> {
        RdbTarget::parse(&self.rdb_target)
    }

    /// The size limits of packed collections.
    #[must_use]
    pub fn packed_limits(&self) -> EncodingLimits {
        let bound = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
        let hash = PackedLimits {
            entries_max: bound(self.hash_max_listpack_entries),
            item_bytes_max: bound(self.hash_max_listpack_value),
            integers_max: 0,
        };
        let set = PackedLimits {
            entries_max: bound(self.set_max_listpack_entries),
            item_bytes_max: bound(self.set_max_listpack_value),
            integers_max: bound(self.set_max_intset_entries),
        };
        let sorted_set = PackedLimits {
            entries_max: bound(self.zset_max_listpack_entries),
            item_bytes_max: bound(self.zset_max_listpack_value),
            integers_max: 0,
        };
        // The values -1 to -5 mean 4 to 64 KB. A list limited by count is also limited to 8 KB.
        let (entries_max, item_bytes_max) = match self.list_max_listpack_size {
            items @ 0.. => (bound(items.max(1).unsigned_abs()), 8 << 10),
            power => (usize::MAX, 2 << (10 + power.unsigned_abs().min(5))),
        };
        let list = PackedLimits { entries_max, item_bytes_max, integers_max: 0 };
        let stream = PackedLimits {
            entries_max: bound(self.stream_node_max_entries),
            item_bytes_max: bound(self.stream_node_max_bytes),
            integers_max: 0,
        };
        EncodingLimits { hash, set, sorted_set, list, stream }
    }
}

/// A configuration before any default is set. It never leaves this file.
fn blank_config() -> Config {
    Config {
        port: 0,
        tls: TlsSettings::default(),
        bind: Vec::new(),
        admin_port: 0,
        admin_port_is_explicit: false,
        admin_bind: Vec::new(),
        unixsocket: String::new(),
        unixsocketperm: 0,
        working_dir: String::new(),
        shards: 0,
        pin_cores: 0,
        server_cpulist: String::new(),
        redis_version: String::new(),
        rdb_target: String::new(),
        colocated_patterns: Vec::new(),
        pool: PoolMode::Auto,
        sync: None,
        appendonly: None,
        declines_persistence: false,
        pool_dirs: Vec::new(),
        pool_size_max: 0,
        shard_bytes_max: None,
        checkpoint_bytes: 0,
        accept_damage: false,
        tiering: false,
        tiering_mb_per_second: 0,
        scrub_mb_per_second: 0,
        scrub_period_s: 0,
        io_backend: IoBackendChoice::Auto,
        spin_us: 0,
        lends_cores: false,
        pipeline_order: PipelineOrder::Strict,
        moves_connections: false,
        scheduler_cpus: 0,
        databases: 0,
        maxclients: 0,
        timeout: 0,
        tcp_backlog: 0,
        tcp_keepalive_s: 0,
        protected_mode: true,
        disable_thp: true,
        requirepass: SecretBytes(Vec::new()),
        acl: Arc::default(),
        aclfile: String::new(),
        acl_pubsub_default: 0,
        auth_failures_per_minute: 0,
        acllog_max_len: 0,
        loglevel: LogLevel::Notice,
        logfile: String::new(),
        log_json: false,
        crash_log_enabled: false,
        hides_user_data: false,
        supervised: SupervisorMode::No,
        launch: LaunchSettings::default(),
        proto_max_bulk_len: 0,
        proto_max_multibulk_len: 0,
        hash_max_listpack_entries: 0,
        hash_max_listpack_value: 0,
        set_max_intset_entries: 0,
        set_max_listpack_entries: 0,
        set_max_listpack_value: 0,
        zset_max_listpack_entries: 0,
        zset_max_listpack_value: 0,
        list_max_listpack_size: 0,
        stream_node_max_bytes: 0,
        stream_node_max_entries: 0,
        stream_idmp_duration_s: 0,
        stream_idmp_ids_max: 0,
        type_settings: BTreeMap::new(),
        search_settings: BTreeMap::new(),
        hll_sparse_max_bytes: 0,
        client_query_buffer_limit: 0,
        client_output_buffer_limit: OutputLimits {
            normal: OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 },
            replica: OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 },
            pubsub: OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 },
        },
        replica: ReplicaSettings::default(),
        cluster: ClusterSettings::default(),
        import: ImportSettings::default(),
        backup: BackupSettings::default(),
        maxmemory: 0,
        maxmemory_clients: 0,
        cgroup_oom_guard: false,
        maxmemory_policy: EvictionPolicy::NoEviction,
        maxmemory_samples: 0,
        lfu_log_factor: 0,
        lfu_decay_time: 0,
        save: String::new(),
        snapshot_interval_s: 0,
        snapshot_keep: 1,
        snapshot_dir: String::new(),
        dbfilename: String::new(),
        rdbcompression: true,
        rdbchecksum: true,
        shutdown_timeout_s: 0,
        notify_keyspace_events: String::new(),
        tracking_table_max_keys: 0,
        latency_tracking: true,
        latency_percentiles: String::new(),
        slowlog_slower_than_us: 0,
        slowlog_max_len: 0,
        slowlog_args_max: 0,
        slowlog_arg_bytes_max: 0,
        log_requests_from_bytes: 0,
        log_requests_max_len: 0,
        log_replies_from_bytes: 0,
        log_replies_max_len: 0,
        is_import_mode: false,
        latency_threshold_ms: 0,
        script_undeclared_keys: true,
        script_keys_share_tag: false,
        busy_reply_threshold_ms: 5000,
        oom_score_adj: OomScoreAdj::No,
        oom_score_adj_values: String::new(),
        enable_debug_command: AllowedClients::No,
        enable_protected_configs: AllowedClients::No,
        inert_values: BTreeMap::new(),
        renamed_commands: Vec::new(),
        config_file: String::new(),
        values_before_auto_tuning: BTreeMap::new(),
        included_directives: BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_those_of_the_documentation() {
        // Every default parses, and those that clients rely on match Redis.
        let config = Config::default();
        assert_eq!(config.port, 6379);
        assert_eq!(config.databases, 16);
        assert_eq!(config.maxclients, 10_000);
        assert_eq!(config.timeout, 300);
        assert_eq!(config.proto_max_bulk_len, 512 << 20);
        assert_eq!(config.client_query_buffer_limit, 1 << 30);
        assert_eq!(
            config.client_output_buffer_limit.pubsub,
            OutputLimit { hard_bytes: 32 << 20, soft_bytes: 8 << 20, soft_seconds: 60 }
        );
        assert!(
            config.protected_mode
                && config.requirepass.is_empty()
                && config.inert_values.is_empty()
        );
    }

    #[test]
    fn durability_is_set_by_sync_and_appendonly() {
        // `appendfsync` is an alias of `sync`. `appendonly no` lowers `sync` unless that was set,
        // in either order. Without a pool, `appendonly` is off.
        let with = |pairs: &[(&str, &str)]| {
            let mut config = Config::default();
            for (name, value) in pairs {
                table::find(name.as_bytes()).unwrap().set(&mut config, value.as_bytes()).unwrap();
            }
            config
        };
        let shown = |pairs: &[(&str, &str)]| {
            let config = with(pairs);
            ["sync", "appendfsync", "appendonly"].map(|name| config.value(name)).join(" ")
        };
        assert_eq!(shown(&[]), "everysec everysec yes");
        assert_eq!(shown(&[("appendfsync", "always")]), "always always yes");
        assert_eq!(shown(&[("appendonly", "no")]), "no no no");
        assert_eq!(shown(&[("appendonly", "no"), ("sync", "everysec")]), "everysec everysec no");
        assert_eq!(
            shown(&[("appendfsync", "everysec"), ("appendonly", "no")]),
            "everysec everysec no"
        );
        assert_eq!(shown(&[("pool", "none")]), "everysec everysec no");
        assert_eq!(with(&[("pool", "none"), ("appendonly", "no"), ("save", "")]).check(), Ok(()));
        assert_eq!(with(&[("save", "900 1"), ("appendonly", "yes")]).check(), Ok(()));
        assert_eq!(
            with(&[("appendonly", "yes"), ("pool", "none")]).check().unwrap_err().0,
            "appendonly"
        );
        assert_eq!(with(&[("save", "900 1"), ("pool", "none")]).check(), Ok(()));
        assert_eq!(with(&[("dbfilename", "a/b")]).check().unwrap_err().0, "dbfilename");
    }

    #[test]
    fn clients_may_take_bytes_or_a_percentage() {
        // A percentage of an unlimited `maxmemory` is unlimited, and no limit is below 128 KiB. An
        // unset limit is derived from maxmemory.
        let set =
            [(0, 1), (0, 1 << 20), (0, -10), (1 << 30, -10), (1 << 20, -1), (1 << 30, 1 << 20)];
        let unset = [(0, 0), (1 << 20, 0), (1 << 30, 0)];
        let limits = [&set[..], &unset].concat();
        let limits = limits.into_iter().map(|(maxmemory, maxmemory_clients)| {
            Config { maxmemory, maxmemory_clients, ..Config::default() }.client_memory_limit()
        });
        let expected =
            [128 << 10, 1 << 20, 0, (1 << 30) / 10, 128 << 10, 1 << 20, 0, 128 << 20, 1 << 30];
        assert_eq!(limits.collect::<Vec<u64>>(), expected);
    }

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", SecretBytes(b"eagle".to_vec())), "secret");
    }
}
