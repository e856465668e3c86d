//! Structured and enumerated setting types.

use std::collections::{BTreeMap, BTreeSet};

use std::fmt;

use eagle_shard::{EvictPolicy, EvictionOrder};

/// Replication settings, for both the replica's and the primary's role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSettings {
    /// The primary's host and port, separated by a space; empty for none.
    pub primary: String,
    /// The value that [`Self::primary`] will get, while a `REPLICAOF` inside a transaction is not
    /// applied yet.
    pub pending_primary: Option<String>,
    /// The configured `replicaof`. A role that was changed at run time survives restarts as long as
    /// this is unchanged.
    pub configured_primary: String,
    /// Whether `replicaof` was set outside the file, where `CONFIG REWRITE` cannot change it.
    pub is_set_outside_file: bool,
    /// The address that this replica announces to its primary. Empty: the connection's address.
    pub announced_ip: String,
    /// The port that it announces, 0 for its listening port.
    pub announced_port: u16,
    /// Whether Sentinel lists this replica to clients.
    pub is_announced: bool,
    /// Sentinel promotes the replica with the lowest value, but none with 0.
    pub priority: u32,
    /// The server that its failover group follows, or empty. It is no directive.
    pub source: String,
    /// The password for the primary, empty for none.
    pub password: String,
    /// The user for the primary, empty for the default user.
    pub user: String,
    /// Whether the link to the primary uses TLS.
    pub uses_tls: bool,
    /// Whether a replica rejects writes from clients.
    pub is_read_only: bool,
    /// Whether clients may read while the link is down.
    pub serves_stale: bool,
    /// Whether a replica ignores `maxmemory`.
    pub ignores_maxmemory: bool,
    /// Whether replicas that report no version are assumed to support hash field expiry.
    pub assumes_field_expiry: bool,
    /// Whether replicas are trusted to have the modules for JSON, Bloom filters and search.
    pub assumes_modules: bool,
    /// Seconds without traffic after which a link to the primary or to a replica is closed.
    pub timeout_s: u32,
    /// Size of the backlog for partial resyncs, in bytes.
    pub backlog_bytes: u64,
    /// Seconds without a replica after which the backlog is freed, 0 for never.
    pub backlog_ttl_s: u64,
    /// Seconds between PINGs to replicas.
    pub ping_period_s: u32,
    /// Minimum number of replicas required for writes.
    pub min_replicas: u32,
    /// A replica that was not heard from for longer than this many seconds does not count.
    pub lag_max_s: u32,
}

impl ReplicaSettings {
    /// Whether the server is a primary, and no `REPLICAOF` has been accepted that will end that.
    #[inline]
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.primary.is_empty() && self.pending_primary.as_ref().is_none_or(String::is_empty)
    }
}

/// The settings of the backup. Durations are in seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSettings {
    /// The folder or bucket, empty for no backup.
    pub url: String,
    /// How long a write may wait for its upload. 0 backs up only snapshots.
    pub interval_s: u64,
    /// The time between snapshots.
    pub snapshot_interval_s: u64,
    /// How far back a restore must be possible, 0 to delete nothing.
    pub retention_s: u64,
    /// `restore-if-empty`: 0 for `auto`, 1 for `yes`, 2 for `no`.
    pub restore_if_empty: u8,
    /// Whether this start has asked the store for that. It is no directive.
    pub has_asked_store: bool,
    /// The backup that it restores if `url` has none.
    pub restore_url: String,
    /// The time to restore from that, empty for the latest.
    pub restore_until: String,
}

impl BackupSettings {
    /// Whether a deployment without data restores itself.
    pub(crate) fn restores_if_empty(&self) -> bool {
        self.restore_if_empty == 1
    }

    /// Whether a start without data looks for a backup.
    pub(crate) fn may_ask_store(&self) -> bool {
        self.restores_if_empty() || self.restore_if_empty == 0 && !self.url.is_empty()
    }

    /// A warning about a retention that was probably meant in days.
    pub(crate) fn retention_warning(&self) -> Option<String> {
        let seconds = self.retention_s;
        (1..600).contains(&seconds).then(|| {
            format!("backup-retention is only {seconds} seconds. A unit such as d may be missing")
        })
    }
}

/// The directives for the scripts that start a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaunchSettings {
    /// Whether to run in the background.
    pub daemonize: bool,
    /// The file for the process ID, or empty.
    pub pid_file: String,
    /// The group of the Unix socket, or empty.
    pub socket_group: String,
    /// The absolute `dir` of the start, once a server with pools has entered it.
    pub data_dir: Option<String>,
    /// The server has restarted itself, so no operator expects other data. It is no directive.
    pub is_restart: bool,
    /// In a failover group, what a start would set of the group's directives, except the defaults.
    pub configured: BTreeMap<String, String>,
    /// Those that a flag, a variable or standard input sets, whatever the file says.
    pub set_outside_file: BTreeSet<String>,
}

/// The data to import into an empty directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportSettings {
    /// A snapshot file; empty to load the files that a Redis left in the directory.
    pub snapshot: String,
    /// Whether data of unsupported types is skipped.
    pub skips_unknown: bool,
    /// The directory of Redis' append-only files.
    pub aof_dir: String,
    /// The base name of Redis' append-only files.
    pub aof_name: String,
    /// Whether an append-only file may end in the middle of a command.
    pub allows_truncated: bool,
    /// How many bytes may be dropped from its end, starting at a corrupt command.
    pub corrupt_tail_bytes_max: u64,
}

/// TLS settings, including the port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// TCP port, 0 for none.
    pub port: u16,
    /// Path of the certificate and its chain, PEM.
    pub cert_file: String,
    /// Path of its key, PEM.
    pub key_file: String,
    /// Path of the client certificate for outgoing connections, PEM; empty to use `cert_file`.
    pub client_cert_file: String,
    /// Path of its key, PEM.
    pub client_key_file: String,
    /// Path of the CA certificates that verify clients, empty for none.
    pub ca_cert_file: String,
    /// Directory of CA certificates, empty for none.
    pub ca_cert_dir: String,
    /// Whether clients need a certificate: 0 no, 1 yes, 2 optional.
    pub auth_clients: u8,
    /// Allowed TLS versions, separated by spaces; empty for all.
    pub protocols: String,
    /// Whether the server chooses the cipher.
    pub prefers_server_ciphers: bool,
    /// Whether reconnecting clients may resume their TLS session.
    pub session_caching: bool,
    /// For how many seconds, 0 for two hours.
    pub session_timeout_s: u32,
    /// How many sessions are kept for clients that take no tickets, 0 for any number.
    pub session_cache_size: u32,
    /// The name in a client's certificate that logs it in.
    pub user_field: super::CertificateUserField,
    /// Seconds between checks for changed files, 0 for none.
    pub reload_interval_s: u32,
}

/// Cluster settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Whether cluster mode is enabled.
    pub is_enabled: bool,
    /// Seed nodes that a new node joins, each as `host:port`.
    pub seed_nodes: Vec<String>,
    /// The secret that admits a node in place of a password, empty for none.
    pub secret: SecretBytes,
    /// The passwords in `user` lines or the ACL file that may admit this node.
    pub admin_logins: Vec<super::logins::PlainLogin>,
    /// TCP port of the cluster bus; 0 for the client port plus 10000.
    pub port: u16,
    /// Name of the file that stores the node's cluster state.
    pub file: String,
    /// Milliseconds without contact after which a node is shown as failed.
    pub node_timeout_ms: u64,
    /// Whether a reply waits until all in-sync replicas have the data that it reflects.
    pub waits_for_replicas: bool,
    /// Whether the primary of a failover group acknowledges writes as usual without any replica.
    pub allows_single_copy: bool,
    /// Whether the node becomes a primary only by `CLUSTER FAILOVER`.
    pub no_failover: bool,
    /// The node's failure domain, empty for none.
    pub zone: String,
    /// The zone that clients are told, empty for the failure domain.
    pub availability_zone: String,
    /// The name of the node's machine, empty for the announced address.
    pub machine: String,
    /// Whether the node stays out of the in-sync set and of the voters.
    pub is_async: bool,
    /// Whether a new node takes its share of the slots automatically: 0 no, 1 yes.
    pub auto_rebalance: u8,
    /// The wanted number of replicas of each primary, or -1 for any.
    pub wanted_replicas: i64,
    /// Distinguishes this deployment from its copies. Empty matches any name.
    pub deployment_name: String,
    /// The addresses that this node advertises to clients and other nodes.
    pub announced: AnnounceSettings,
    /// The endpoint type that is advertised to clients.
    pub endpoint: EndpointType,
    /// Whether no keys are served while a slot has no owner.
    pub requires_full_coverage: bool,
    /// Whether clients may read while the cluster is down.
    pub reads_when_down: bool,
    /// Whether clients may use shard channels while the cluster is down.
    pub publishes_when_down: bool,
    /// Whether nodes use TLS between each other.
    pub uses_tls: bool,
    /// The first of the per-shard client ports (`shard-ports`), 0 for none.
    pub first_shard_port: u16,
    /// The name of the node's failover group, empty for none.
    pub failover_group: String,
    /// Whether the node only votes in its failover group, and holds no data.
    pub is_witness: bool,
    /// Whether all nodes have the same users: 0 in a failover group only, 1 yes, 2 no.
    pub share_users: u8,
    /// The same for scripts.
    pub share_scripts: u8,
    /// The port at which the node answers as a Sentinel, 0 for none.
    pub sentinel_port: u16,
    /// Whether the clients of that port must log in.
    pub sentinel_requires_auth: bool,
    /// The port that leads to the failover group's primary, 0 for none.
    pub primary_port: u16,
}

impl ClusterSettings {
    /// The zone by which voters and replicas are spread.
    pub(crate) fn placement_zone(&self) -> &str {
        if self.zone.is_empty() { &self.availability_zone } else { &self.zone }
    }

    /// The zone in `INFO` and `HELLO`.
    pub(crate) fn reported_zone(&self) -> &str {
        if self.availability_zone.is_empty() { &self.zone } else { &self.availability_zone }
    }

    /// Whether the node never becomes a primary automatically.
    pub(crate) fn declines_failover(&self) -> bool {
        self.no_failover || self.is_async
    }

    /// Whether the node is in a failover group: a primary and its replicas that fail over like a
    /// cluster, and look like standalone servers.
    #[inline]
    #[must_use]
    pub fn is_failover_group(&self) -> bool {
        !self.failover_group.is_empty()
    }

    /// Whether Raft decides the node's role, as it does in a cluster and in a failover group.
    #[must_use]
    pub fn has_control_plane(&self) -> bool {
        self.is_enabled || self.is_failover_group()
    }

    /// Whether a change of users applies to all nodes.
    #[must_use]
    pub fn shares_users(&self) -> bool {
        self.shares(self.share_users)
    }

    /// Whether `SCRIPT LOAD` and `SCRIPT FLUSH` apply to all nodes.
    #[must_use]
    pub fn shares_scripts(&self) -> bool {
        self.shares(self.share_scripts)
    }

    fn shares(&self, choice: u8) -> bool {
        choice == 0 && self.is_failover_group() || choice == 1 && self.has_control_plane()
    }

    /// The password of [`crate::acl::NODE_USER`] for nodes without a key and for subcommands, if
    /// users are shared. It is derived from the secret. `None` without one.
    #[must_use]
    pub fn node_password(&self) -> Option<String> {
        let text = [b"EagleDB node login ", &self.secret.0[..]].concat();
        let is_used = self.shares_users() && !self.secret.0.is_empty();
        is_used.then(|| crate::acl::password::PasswordHash::from_password(&text).to_string())
    }
}

/// Configured overrides for the addresses that a node advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnounceSettings {
    /// Its IP address; empty for the one that other nodes see.
    pub ip: String,
    /// Its client port, 0 for the listening port.
    pub port: u16,
    /// Its TLS client port, 0 for the listening port.
    pub tls_port: u16,
    /// Its cluster bus port, 0 for the listening port.
    pub bus_port: u16,
    /// Its hostname, empty for none.
    pub hostname: String,
    /// Its human-readable name, empty for none.
    pub nodename: String,
    /// Its address for IPv4 clients, if that differs from the one for nodes.
    pub client_ipv4: String,
    /// The same for IPv6 clients.
    pub client_ipv6: String,
    /// Its port for clients, if that differs from the one for nodes.
    pub client_port: u16,
    /// The same with TLS.
    pub client_tls_port: u16,
}

/// The endpoint type that is advertised to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointType {
    /// The node's IP address.
    #[default]
    Ip,
    /// The node's hostname.
    Hostname,
    /// None: the client uses the host that it connected to.
    Unknown,
}

impl EndpointType {
    pub(crate) const ALL: [Self; 3] = [Self::Ip, Self::Hostname, Self::Unknown];
    pub(crate) const NAMES: &[&str] = &["ip", "hostname", "unknown-endpoint"];
}

/// A password; never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretBytes(pub Vec<u8>);

impl SecretBytes {
    /// Whether no password is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "none" } else { "secret" })
    }
}

/// The output buffer limits of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// Bytes at which the connection is closed at once, 0 for none.
    pub hard_bytes: u64,
    /// Bytes at which it is closed after `soft_seconds`, 0 for none.
    pub soft_bytes: u64,
    /// Seconds that it may stay above `soft_bytes`.
    pub soft_seconds: u32,
}

/// Output buffer limits by client class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimits {
    /// Ordinary clients.
    pub normal: OutputLimit,
    /// Replicas.
    pub replica: OutputLimit,
    /// Clients with subscriptions.
    pub pubsub: OutputLimit,
}

/// The storage medium of the pools, which are the shards' log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMode {
    /// No pools: nothing is persisted.
    None,
    /// Persistent memory if the directory supports it, else ordinary files.
    Auto,
    /// Ordinary files.
    File,
    /// Files on persistent memory.
    Dax,
    /// Any files, used like persistent memory. They do not survive a power failure.
    DaxEmulated,
}

impl PoolMode {
    pub(crate) const ALL: [Self; 5] =
        [Self::None, Self::Auto, Self::File, Self::Dax, Self::DaxEmulated];
    pub(crate) const NAMES: &[&str] = &["none", "auto", "file", "dax", "dax-emulated"];

    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// Which commands of a pipeline take effect in the order in which they were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    /// All.
    Strict,
    /// Another name of `Strict`.
    Runs,
    /// Those on the same shard.
    Shard,
}

impl PipelineOrder {
    pub(crate) const ALL: [Self; 3] = [Self::Strict, Self::Runs, Self::Shard];
    pub(crate) const NAMES: &[&str] = &["strict", "runs", "shard"];
}

/// The configured way for cores to do network and file I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackendChoice {
    /// io_uring if the system allows it, else epoll.
    Auto,
    /// io_uring, or no start.
    IoUring,
    /// epoll, with a thread pool for files.
    Epoll,
}

impl IoBackendChoice {
    pub(crate) const ALL: [Self; 3] = [Self::Auto, Self::IoUring, Self::Epoll];
    pub(crate) const NAMES: &[&str] = &["auto", "io_uring", "epoll"];

    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// When writes are synced to the device (`appendfsync`), which determines the durability that a
/// reply promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// Every second.
    EverySec,
    /// Before replies are sent.
    Always,
    /// Only when the log needs it.
    No,
}

impl SyncMode {
    pub(crate) const ALL: [Self; 3] = [Self::EverySec, Self::Always, Self::No];
    pub(crate) const NAMES: &[&str] = &["everysec", "always", "no"];

    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// Which clients may use a dangerous feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedClients {
    /// No client.
    No,
    /// All clients.
    Yes,
    /// Clients on this host, over a Unix socket or the loopback interface.
    Local,
}

impl AllowedClients {
    pub(crate) const ALL: [Self; 3] = [Self::No, Self::Yes, Self::Local];
    pub(crate) const NAMES: &[&str] = &["no", "yes", "local"];

    /// Whether a client is allowed, given whether it is on this host.
    #[must_use]
    pub fn allows(self, is_local: bool) -> bool {
        match self {
            Self::No => false,
            Self::Yes => true,
            Self::Local => is_local,
        }
    }
}

/// How the process' OOM score is adjusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomScoreAdj {
    /// Not at all.
    No,
    /// Relative to its value at startup.
    Relative,
    /// Set to the configured value.
    Absolute,
}

impl OomScoreAdj {
    /// `relative` is an alias of `yes`, and is shown as `yes`.
    pub(crate) const NAMES: &[&str] = &["no", "yes", "relative", "absolute"];
    /// In the order of the names.
    pub(crate) const ALL: [Self; 4] = [Self::No, Self::Relative, Self::Relative, Self::Absolute];
}

/// The minimum severity that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// Detailed messages.
    Verbose,
    /// Messages of interest to an operator.
    Notice,
    /// Messages that an operator must see.
    Warning,
    /// Nothing at all.
    Nothing,
}

impl LogLevel {
    pub(crate) const ALL: [Self; 5] =
        [Self::Debug, Self::Verbose, Self::Notice, Self::Warning, Self::Nothing];
    pub(crate) const NAMES: &[&str] = &["debug", "verbose", "notice", "warning", "nothing"];
}

/// The process supervisor that is notified of the server's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorMode {
    /// No supervisor.
    No,
    /// Detected from the environment.
    Auto,
    /// Upstart.
    Upstart,
    /// systemd.
    Systemd,
}

impl SupervisorMode {
    pub(crate) const ALL: [Self; 4] = [Self::No, Self::Auto, Self::Upstart, Self::Systemd];
    pub(crate) const NAMES: &[&str] = &["no", "auto", "upstart", "systemd"];
}

/// Which keys are evicted at the memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Keys with a time to live, least recently used first.
    VolatileLru,
    /// Keys with a time to live, least frequently used first.
    VolatileLfu,
    /// Keys with a time to live, least recently modified first.
    VolatileLrm,
    /// Keys with a time to live, at random.
    VolatileRandom,
    /// Keys with a time to live, nearest expiry first.
    VolatileTtl,
    /// Any key, least recently used first.
    AllKeysLru,
    /// Any key, least frequently used first.
    AllKeysLfu,
    /// Any key, least recently modified first.
    AllKeysLrm,
    /// Any key, at random.
    AllKeysRandom,
    /// No eviction: writes get an error.
    NoEviction,
}

impl EvictionPolicy {
    /// Whether it evicts any keys.
    pub(crate) fn evicts(self) -> bool {
        self != Self::NoEviction
    }

    pub(crate) const ALL: [Self; 10] = [
        Self::VolatileLru,
        Self::VolatileLfu,
        Self::VolatileLrm,
        Self::VolatileRandom,
        Self::VolatileTtl,
        Self::AllKeysLru,
        Self::AllKeysLfu,
        Self::AllKeysLrm,
        Self::AllKeysRandom,
        Self::NoEviction,
    ];
    pub(crate) const NAMES: &[&str] = &[
        "volatile-lru",
        "volatile-lfu",
        "volatile-lrm",
        "volatile-random",
        "volatile-ttl",
        "allkeys-lru",
        "allkeys-lfu",
        "allkeys-lrm",
        "allkeys-random",
        "noeviction",
    ];

    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Whether only a change of a key counts as a use of it, and no lookup.
    pub(crate) fn counts_only_changes(self) -> bool {
        matches!(self, Self::VolatileLrm | Self::AllKeysLrm)
    }

    pub(super) fn shard_policy(self) -> Option<EvictPolicy> {
        let volatile = matches!(
            self,
            Self::VolatileLru
                | Self::VolatileLfu
                | Self::VolatileLrm
                | Self::VolatileRandom
                | Self::VolatileTtl
        );
        let order = match self {
            // The LRM policies also order by recency, but do not count reads as uses.
            Self::VolatileLru | Self::AllKeysLru | Self::VolatileLrm | Self::AllKeysLrm => {
                EvictionOrder::Lru
            }
            Self::VolatileLfu | Self::AllKeysLfu => EvictionOrder::Lfu,
            Self::VolatileRandom | Self::AllKeysRandom => EvictionOrder::Random,
            Self::VolatileTtl => EvictionOrder::Ttl,
            Self::NoEviction => return None,
        };
        Some(EvictPolicy { volatile, order })
    }
}
