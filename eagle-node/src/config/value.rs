//! The types of settings that are more than a number or a text.

use std::fmt;

use eagle_shard::{Order, Policy};

/// The server that is followed, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaSettings {
    /// Its host and port, with a blank between them; empty for none.
    pub of: String,
    /// What [`Self::of`] is about to be, if a transaction has changed it.
    pub next: Option<String>,
    /// What `replicaof` of the configuration says. A saved role holds as long as that is unchanged.
    pub configured: String,
    /// Whether `replicaof` was set outside the file, where `CONFIG REWRITE` cannot change it.
    pub overrides_file: bool,
    /// The address that this replica announces to its primary. Empty: the connection's address.
    pub announced_ip: String,
    /// The port that it announces, 0 for the one on which it listens.
    pub announced_port: u16,
    /// Whether Sentinel lists this replica to clients.
    pub is_announced: bool,
    /// The password there, empty for none.
    pub password: String,
    /// The user there, empty for the default one.
    pub user: String,
    /// Whether TLS is spoken with it.
    pub speaks_tls: bool,
    /// Whether clients may not write.
    pub is_read_only: bool,
    /// Whether clients may read while there is no link.
    pub serves_stale: bool,
    /// Whether `maxmemory` does not hold.
    pub ignores_maxmemory: bool,
    /// Whether replicas that say no version know fields that expire.
    pub know_field_expiry: bool,
    /// Whether replicas are trusted to have the modules for JSON, Bloom filters and search.
    pub have_modules: bool,
    /// Seconds without a word after which the link is broken, to a replica too.
    pub timeout_s: u32,
    /// Bytes of the stream that are kept for replicas that come again.
    pub backlog_bytes: u64,
    /// Seconds without a replica after which these are dropped, 0 for never.
    pub backlog_ttl_s: u64,
    /// Seconds from one PING to replicas to the next.
    pub ping_period_s: u32,
    /// Replicas without which clients may not write.
    pub least: u32,
    /// Seconds since a replica was heard last, above which it does not count.
    pub lag_max_s: u32,
}

/// What is loaded into an empty folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportSettings {
    /// A snapshot; empty for what a Redis has left in the folder.
    pub snapshot: String,
    /// Whether data that EagleDB has no type for is left out.
    pub skips_unknown: bool,
    /// The folder of a Redis' logs.
    pub log_folder: String,
    /// The name of a Redis' log.
    pub log_name: String,
    /// Whether a log may end in the midst of a command.
    pub takes_truncated: bool,
}

/// What TLS is spoken with, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// TCP port, 0 for none.
    pub port: u16,
    /// Path of the certificate and those behind it, PEM.
    pub cert_file: String,
    /// Path of its key, PEM.
    pub key_file: String,
    /// Path of the certificate that other servers see, PEM; empty for the same.
    pub client_cert_file: String,
    /// Path of its key, PEM.
    pub client_key_file: String,
    /// Path of the authorities that clients' certificates are to be of, empty for none.
    pub ca_cert_file: String,
    /// Folder of such authorities, empty for none.
    pub ca_cert_dir: String,
    /// Whether clients need a certificate: 0 no, 1 yes, 2 only if they show one.
    pub auth_clients: u8,
    /// Versions with blanks between them, empty for all.
    pub protocols: String,
    /// Whether the server chooses the cipher.
    pub prefers_server_ciphers: bool,
    /// Whether clients that come again may go on with their session.
    pub session_caching: bool,
}

/// The node's part in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Whether the node is one of a cluster.
    pub is_enabled: bool,
    /// Nodes that a new node joins, each a host and port with a colon between them.
    pub join: Vec<String>,
    /// What nodes must know to talk to each other, empty for nothing.
    pub secret: Secret,
    /// TCP port for other nodes; 0: 10000 above the port for clients.
    pub port: u16,
    /// Name of the file that keeps what the node knows of its cluster.
    pub file: String,
    /// Milliseconds without a word from a node after which it is shown as failed.
    pub node_timeout_ms: u64,
    /// Whether replies wait until all replicas in sync have what they show.
    pub waits_for_replicas: bool,
    /// Whether the node becomes a primary only by `CLUSTER FAILOVER`.
    pub no_failover: bool,
    /// The name of what the node may fail together with, empty for none.
    pub zone: String,
    /// Whether a new node takes its share of the slots by itself: 0 no, 1 yes.
    pub takes_share: u8,
    /// Where clients and nodes are told to find this node.
    pub announced: Announced,
    /// How clients are told where a node is.
    pub endpoint: Endpoint,
    /// Whether no keys are served while a slot has no owner.
    pub needs_all_slots: bool,
    /// Whether clients may read even then.
    pub reads_when_down: bool,
    /// Whether clients may use channels of shards even then.
    pub publishes_when_down: bool,
    /// Whether nodes speak TLS with each other.
    pub speaks_tls: bool,
    /// The port of the first shard, 0 for none.
    pub shard_ports: u16,
}

/// Where clients and nodes are told to find a node, as far as the configuration says so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announced {
    /// Its address; empty: as other nodes see it.
    pub ip: String,
    /// Its port for clients, 0 for that on which it listens.
    pub port: u16,
    /// Its port for clients with TLS, 0 for that on which it listens.
    pub tls_port: u16,
    /// Its port for other nodes, 0 for that on which it listens.
    pub bus_port: u16,
    /// The name of its host, empty for none.
    pub hostname: String,
    /// Its name in the log, empty for none.
    pub nodename: String,
}

/// How clients are told where a node is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Endpoint {
    /// By its address.
    #[default]
    Ip,
    /// By the name of its host.
    Hostname,
    /// At the host that the client has connected to.
    Unknown,
}

impl Endpoint {
    pub(crate) const ALL: [Self; 3] = [Self::Ip, Self::Hostname, Self::Unknown];
    pub(crate) const NAMES: &[&str] = &["ip", "hostname", "unknown-endpoint"];
}

/// A password; never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl Secret {
    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "none" } else { "secret" })
    }
}

/// Bounds of the unread replies of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// Bytes at which the connection is closed at once, 0 for none.
    pub hard_bytes: u64,
    /// Bytes at which it is closed after `soft_seconds`, 0 for none.
    pub soft_bytes: u64,
    /// Seconds that it may stay above `soft`.
    pub soft_seconds: u32,
}

/// Bounds by class of connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimits {
    /// Ordinary clients.
    pub normal: OutputLimit,
    /// Replicas.
    pub replica: OutputLimit,
    /// Clients with subscriptions.
    pub pubsub: OutputLimit,
}

/// Where pools lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMode {
    /// Nowhere: nothing is kept.
    None,
    /// On persistent memory where the folder grants it, else in files.
    Auto,
    /// In ordinary files.
    File,
    /// In files on persistent memory.
    Dax,
}

impl PoolMode {
    pub(crate) const ALL: [Self; 4] = [Self::None, Self::Auto, Self::File, Self::Dax];
    pub(crate) const NAMES: &[&str] = &["none", "auto", "file", "dax"];

    /// As the configuration names it.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// When commits are synced, and so what replies promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// Every second.
    EverySec,
    /// Before replies leave.
    Always,
    /// When the log needs it.
    No,
}

impl SyncMode {
    pub(crate) const ALL: [Self; 3] = [Self::EverySec, Self::Always, Self::No];
    pub(crate) const NAMES: &[&str] = &["everysec", "always", "no"];

    /// As the configuration names it.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// To whom something dangerous is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// To nobody.
    No,
    /// To everybody.
    Yes,
    /// To clients of this host: by a Unix socket or the loopback interface.
    Local,
}

impl Allowed {
    pub(crate) const ALL: [Self; 3] = [Self::No, Self::Yes, Self::Local];
    pub(crate) const NAMES: &[&str] = &["no", "yes", "local"];

    /// Whether a client may, given whether it is one of this host.
    #[must_use]
    pub fn to(self, is_local: bool) -> bool {
        match self {
            Self::No => false,
            Self::Yes => true,
            Self::Local => is_local,
        }
    }
}

/// How the process' OOM score is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OomScoreAdj {
    /// Not at all.
    No,
    /// From where it was at the start.
    Relative,
    /// To the value itself.
    Absolute,
}

impl OomScoreAdj {
    /// `relative` is another word for `yes`, which is shown.
    pub(crate) const NAMES: &[&str] = &["no", "yes", "relative", "absolute"];
    /// By their names.
    pub(crate) const ALL: [Self; 4] = [Self::No, Self::Relative, Self::Relative, Self::Absolute];
}

/// Severity from which messages are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// Much.
    Verbose,
    /// What an operator wants to know.
    Notice,
    /// What an operator must know.
    Warning,
    /// Nothing at all.
    Nothing,
}

impl LogLevel {
    pub(crate) const ALL: [Self; 5] =
        [Self::Debug, Self::Verbose, Self::Notice, Self::Warning, Self::Nothing];
    pub(crate) const NAMES: &[&str] = &["debug", "verbose", "notice", "warning", "nothing"];
}

/// Who watches over the process and is told how it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supervision {
    /// Nobody.
    No,
    /// Whoever the environment tells of.
    Auto,
    /// Upstart.
    Upstart,
    /// systemd.
    Systemd,
}

impl Supervision {
    pub(crate) const ALL: [Self; 4] = [Self::No, Self::Auto, Self::Upstart, Self::Systemd];
    pub(crate) const NAMES: &[&str] = &["no", "auto", "upstart", "systemd"];
}

/// What is evicted when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Keys with a time to live, least recently used first.
    VolatileLru,
    /// Keys with a time to live, least often used first.
    VolatileLfu,
    /// Keys with a time to live, least recently changed first.
    VolatileLrm,
    /// Keys with a time to live, by chance.
    VolatileRandom,
    /// Keys with a time to live, nearest end first.
    VolatileTtl,
    /// Any key, least recently used first.
    AllKeysLru,
    /// Any key, least often used first.
    AllKeysLfu,
    /// Any key, least recently changed first.
    AllKeysLrm,
    /// Any key, by chance.
    AllKeysRandom,
    /// None: writers get an error.
    NoEviction,
}

impl EvictionPolicy {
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

    /// As the configuration names it.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Whether a key counts as used only when a command that writes uses it.
    pub(crate) fn counts_only_writes(self) -> bool {
        matches!(self, Self::VolatileLrm | Self::AllKeysLrm)
    }

    pub(super) fn order(self) -> Option<Policy> {
        let volatile = matches!(
            self,
            Self::VolatileLru
                | Self::VolatileLfu
                | Self::VolatileLrm
                | Self::VolatileRandom
                | Self::VolatileTtl
        );
        let order = match self {
            // Reads do not count as use if it is about changes.
            Self::VolatileLru | Self::AllKeysLru | Self::VolatileLrm | Self::AllKeysLrm => {
                Order::Recency
            }
            Self::VolatileLfu | Self::AllKeysLfu => Order::Frequency,
            Self::VolatileRandom | Self::AllKeysRandom => Order::Chance,
            Self::VolatileTtl => Order::Expiry,
            Self::NoEviction => return None,
        };
        Some(Policy { volatile, order })
    }
}
