//! The configuration is a plain typed value, read at start from a file and flags and replaced whole
//! by `CONFIG SET`.
//!
//! ```text
//!  redis.conf ─▶ file ────────────┐                     ┌─▶ Config (typed fields, read by everyone)
//!  EAGLE_CONF_PORT=7000 ─▶ args ──┼─▶ table: one row ───┼─▶ CONFIG GET / CONFIG SET
//!  --port 7000 ─▶ args ───────────┤   a directive       ├─▶ CONFIG REWRITE ─▶ redis.conf
//!  CONFIG SET ────────────────────┘                     └─▶ --help
//! ```
//!
//! What comes later wins: defaults, the file, the environment, flags, `CONFIG SET`.
//!
//! Every directive is one row of [`table::TABLE`]; the row knows its grammar, bounds, default and
//! its place in [`Config`], so that file, flags, `CONFIG` and the help cannot disagree. A directive
//! that Redis has and EagleDB does not act on is accepted, kept and echoed, and the log says so.
//! What cannot be had together is found when all is read ([`Config::check`]).
//!
//! Grammar and error texts: Redis 7.2, `src/config.c` and the self-documented `redis.conf`.

pub mod args;
pub mod encoding;
pub mod file;
pub mod form;
pub mod grammar;
pub mod rewrite;
pub mod sample;
pub mod set;
pub mod table;
pub mod users;
pub mod value;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

pub use args::Start;
pub use file::ConfigError;
pub use grammar::Notices;
pub use value::{
    Allowed, Announced, ClusterSettings, Endpoint, EvictionPolicy, ImportSettings, LogLevel,
    OomScoreAdj, OutputLimit, OutputLimits, PoolMode, ReplicaSettings, Secret, Supervision,
    SyncMode, TlsSettings,
};

use eagle_shard::{
    Eviction,
    value::{Limits, PackedLimits},
};

use crate::{
    acl::{Acl, Channels},
    config::table::TABLE,
};

/// All settings, typed. A clone with changes is published as a whole; nobody sees half a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// TCP port, 0 for none.
    pub port: u16,
    /// What TLS is spoken with, and where.
    pub tls: TlsSettings,
    /// Addresses to listen on; `*` and `-::*` are all of IPv4 and IPv6, a leading `-` makes it
    /// optional.
    pub bind: Vec<String>,
    /// TCP port of status page, metrics and health, 0 for none.
    pub admin_port: u16,
    /// Somebody chose that port. Another may be taken otherwise.
    pub admin_port_is_chosen: bool,
    /// Addresses on which these are.
    pub admin_bind: Vec<String>,
    /// Path of the Unix socket, empty for none.
    pub unixsocket: String,
    /// Mode of the Unix socket, 0 to leave it as created.
    pub unixsocketperm: u32,
    /// Working directory.
    pub dir: String,
    /// Number of cores (and shards); 0: one a physical core, and one on two cores.
    pub shards: u16,
    /// Patterns of keys that lie on one shard.
    pub together: Vec<String>,
    /// Where pools lie.
    pub pool: PoolMode,
    /// When commits are synced, if it was said; [`Config::sync`] tells what holds.
    pub sync: Option<SyncMode>,
    /// Whether a log was asked for, if it was said; [`Config::appendonly`] tells what holds.
    pub appendonly: Option<bool>,
    /// Folders in which pools are made; none for the working directory.
    pub pool_dirs: Vec<String>,
    /// Bytes that all pools together may take, 0 for no bound.
    pub pool_size_max: u64,
    /// Bytes that are appended to a pool from one checkpoint of its index to the next, 0 for none
    /// but at the end.
    pub checkpoint_bytes: u64,
    /// Whether pools are opened although what was durable is damaged.
    pub accept_damage: bool,
    /// Megabytes of records that each shard reads again a second, to see whether they are whole.
    pub scrub_mb_per_second: u32,
    /// Microseconds that a core looks for work without sleeping.
    pub spin_us: u32,
    /// Whether other threads serve short requests with a core whose thread sleeps.
    pub lends_cores: bool,
    /// Number of databases.
    pub databases: u16,
    /// Connections at most.
    pub maxclients: u32,
    /// Seconds after which an idle connection is closed, 0 for never.
    pub timeout: u32,
    /// Length of the listening sockets' queue.
    pub tcp_backlog: u32,
    /// Seconds between TCP keep-alives, 0 for none.
    pub tcp_keepalive_s: u32,
    /// Whether a server without password refuses clients of other hosts.
    pub protected_mode: bool,
    /// Whether the shards' pools are kept out of transparent huge pages.
    pub disable_thp: bool,
    /// The password of the default user as it was set last by this name, empty for none; what holds
    /// is in `acl`.
    pub requirepass: Secret,
    /// The users, and what they may do.
    pub acl: Arc<Acl>,
    /// The file of the users, empty for none.
    pub aclfile: String,
    /// What new users may do with channels: 0 everything, 1 nothing. [`Config::new_channels`]
    /// tells.
    pub acl_pubsub_default: u8,
    /// Failed logins that an address may have a minute, 0 for any number.
    pub auth_failures_per_minute: u32,
    /// Entries of the log of what was denied at most.
    pub acllog_max_len: u64,
    /// The least severe messages that are logged.
    pub loglevel: LogLevel,
    /// Path of the log, empty for standard output.
    pub logfile: String,
    /// Whether the log is lines of JSON.
    pub log_json: bool,
    /// Who watches over the process.
    pub supervised: Supervision,
    /// Bytes of a string or of one argument at most.
    pub proto_max_bulk_len: u64,
    /// Arguments of a request at most.
    pub proto_max_multibulk_len: u32,
    /// Fields of a packed hash at most.
    pub hash_max_listpack_entries: u64,
    /// Bytes of a packed hash's field or value at most.
    pub hash_max_listpack_value: u64,
    /// Members of a set packed as integers at most.
    pub set_max_intset_entries: u64,
    /// Members of a packed set at most.
    pub set_max_listpack_entries: u64,
    /// Bytes of a packed set's member at most.
    pub set_max_listpack_value: u64,
    /// Members up to which a sorted set is packed.
    pub zset_max_listpack_entries: u64,
    /// Longest member of a packed sorted set, in bytes.
    pub zset_max_listpack_value: u64,
    /// Up to which size a list is called packed: items, or a power of two in bytes if it is
    /// negative.
    pub list_max_listpack_size: i64,
    /// Bytes of a packed stream at most.
    pub stream_node_max_bytes: u64,
    /// Entries of a stream that are trimmed together.
    pub stream_node_max_entries: u64,
    /// Bytes of a sparse HyperLogLog at most.
    pub hll_sparse_max_bytes: u64,
    /// Bytes of unparsed requests of a connection at most.
    pub client_query_buffer_limit: u64,
    /// Bounds of unread replies a connection, by class.
    pub client_output_buffer_limit: OutputLimits,
    /// The server that is followed, and how.
    pub replica: ReplicaSettings,
    /// The node's part in a cluster.
    pub cluster: ClusterSettings,
    /// What is loaded into an empty folder.
    pub import: ImportSettings,
    /// Bytes of memory that the data may take, 0 for no bound.
    pub maxmemory: u64,
    /// Bytes that clients may take, or if negative a percentage of `maxmemory`; 0 for no bound.
    pub maxmemory_clients: i64,
    /// What is evicted at that bound.
    pub maxmemory_policy: EvictionPolicy,
    /// Keys looked at for one that is evicted, at least.
    pub maxmemory_samples: u32,
    /// How slowly counts of uses grow.
    pub lfu_log_factor: u32,
    /// Minutes after which counts of uses lose one, 0 for never.
    pub lfu_decay_time: u32,
    /// When snapshots are taken: seconds and changes, in turn.
    pub save: String,
    /// Seconds from one snapshot to the next, 0 for none.
    pub snapshot_interval_s: u64,
    /// Snapshots that are kept.
    pub snapshot_keep: u32,
    /// Folder of the snapshots.
    pub snapshot_dir: String,
    /// Name of the newest snapshot.
    pub dbfilename: String,
    /// Whether long strings in snapshots are compressed.
    pub rdbcompression: bool,
    /// Whether a snapshot ends with a checksum of the whole file.
    pub rdbchecksum: bool,
    /// Seconds that requests in flight get at the end.
    pub shutdown_timeout_s: u32,
    /// Which changes of keys are published, as letters.
    pub notify_keyspace_events: String,
    /// Keys that are remembered for clients that cache them, at most; 0: any number.
    pub tracking_table_max_keys: u64,
    /// Whether it is counted how long each call of a command took.
    pub latency_tracking: bool,
    /// Which percentiles `INFO latencystats` shows: numbers, with blanks between them.
    pub latency_percentiles: String,
    /// Microseconds from which on a command is in the slow log, negative for none.
    pub slowlog_slower_than_us: i64,
    /// Entries of the slow log at most.
    pub slowlog_max_len: u64,
    /// Bytes of a request from which on `COMMANDLOG` notes it, negative for none.
    pub log_requests_from_bytes: i64,
    /// Large requests that it keeps.
    pub log_requests_max_len: u64,
    /// Bytes of a reply from which on `COMMANDLOG` notes its command, negative for none.
    pub log_replies_from_bytes: i64,
    /// Commands with a large reply that it keeps.
    pub log_replies_max_len: u64,
    /// Expired keys stay, for clients that copy another server's data (`CLIENT IMPORT-SOURCE`).
    pub is_importing: bool,
    /// Milliseconds from which on `LATENCY` knows of what took them, 0 for none.
    pub latency_threshold_ms: u64,
    /// Scripts may use keys that they do not declare.
    pub script_undeclared_keys: bool,
    /// Such keys have the tag that all declared keys have, if there is one.
    pub script_keys_share_tag: bool,
    /// Milliseconds after which a script is busy.
    pub busy_reply_threshold_ms: u64,
    /// Whether the process' OOM score is moved.
    pub oom_score_adj: OomScoreAdj,
    /// How far: of a node, a replica and a child, with blanks between them.
    pub oom_score_adj_values: String,
    /// Who may use `DEBUG`.
    pub enable_debug_command: Allowed,
    /// Who may set the directives with which a client could write files anywhere.
    pub enable_protected_configs: Allowed,
    /// Values of directives that are known, valid and without effect, where they differ from the
    /// default.
    pub kept: BTreeMap<&'static str, String>,
    /// Commands that clients call by another name, or not at all: `rename-command`, old and new
    /// names in the order of their lines.
    pub renamed: Vec<(Vec<u8>, Vec<u8>)>,
    /// The file that was read at start, as an absolute path; empty if there was none.
    pub config_file: String,
    /// Directives that the start has set itself, and what was asked for: see [`Config::decide`].
    pub asked: BTreeMap<&'static str, Vec<u8>>,
    /// What included files set: names of directives, and of users behind `user `. `CONFIG REWRITE`
    /// leaves those files alone.
    pub included: BTreeSet<Vec<u8>>,
}

impl Default for Config {
    /// Every directive at its row's default.
    fn default() -> Self {
        let mut config = blank();
        for row in TABLE {
            if let Err(wrong) = row.set(&mut config, row.default.as_bytes()) {
                panic!("default of {}: {wrong}", row.name);
            }
        }
        // Nobody has said so yet.
        (config.sync, config.appendonly, config.admin_port_is_chosen) = (None, None, false);
        config
    }
}

impl Config {
    /// Gives a directive the value that the start has found, such as the number of shards on this
    /// machine. `CONFIG GET` shows it; `CONFIG REWRITE` still writes what was asked for, so that
    /// the next start finds its own.
    ///
    /// # Panics
    /// If the directive does not exist or cannot have the value.
    pub fn decide(&mut self, name: &'static str, value: impl fmt::Display) {
        let row = table::find(name.as_bytes()).expect("a directive of the table");
        let asked = self.asked.get(name).cloned().unwrap_or_else(|| row.get(self));
        let value = value.to_string().into_bytes();
        row.set(self, &value).unwrap_or_else(|wrong| panic!("{name}: {wrong}"));
        if value != asked {
            self.asked.insert(row.name, asked);
        }
    }

    /// Whether expired keys stay, because another server says which have expired.
    #[must_use]
    pub fn keeps_expired(&self) -> bool {
        self.is_importing || !self.replica.of.is_empty()
    }

    /// The user and password with which this server logs in to its primary and to other nodes. In a
    /// cluster without `masterauth`, these are the default user and `requirepass`.
    #[must_use]
    pub fn node_login(&self) -> [&[u8]; 2] {
        match self.replica.password.is_empty() && self.cluster.is_enabled {
            true => [b"", &self.requirepass.0],
            false => [self.replica.user.as_bytes(), self.replica.password.as_bytes()],
        }
    }

    /// What new users and selectors may do with channels.
    #[must_use]
    pub fn new_channels(&self) -> Channels {
        if self.acl_pubsub_default == 0 { Channels::All } else { Channels::None }
    }

    /// Which changes of keys are published, and on which channels.
    #[must_use]
    pub fn notices(&self) -> Notices {
        Notices::of(&self.notify_keyspace_events)
    }

    /// When commits are synced: as was said, or not where no log is wanted, or every second.
    #[must_use]
    pub fn sync(&self) -> SyncMode {
        let unsaid = if self.appendonly == Some(false) { SyncMode::No } else { SyncMode::EverySec };
        self.sync.unwrap_or(unsaid)
    }

    /// Whether a log is wanted and there is one.
    #[must_use]
    pub fn appendonly(&self) -> bool {
        self.appendonly.unwrap_or(true) && self.pool != PoolMode::None
    }

    /// Finds what cannot be had together: the directive, and what to do.
    ///
    /// # Errors
    /// If something is.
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
        if self.cluster.is_enabled && !self.together.is_empty() {
            return Err((
                "together",
                "clients of a cluster choose the shard of a key; use hash tags, or no cluster",
            ));
        }
        if self.cluster.is_enabled && !self.replica.of.is_empty() {
            return Err((
                "replicaof",
                "a node of a cluster follows no other server; remove one of the two",
            ));
        }
        Ok(())
    }

    /// Milliseconds of silence after which the primary of a group is replaced. Shorter times than a
    /// second would replace nodes that are only busy.
    #[must_use]
    pub fn failover_ms(&self) -> u64 {
        self.cluster.node_timeout_ms.max(1_000)
    }

    /// Bytes that all clients may take, 0 for no bound: at least 128 KiB, so that who sets too
    /// little can still set more. Where only `maxmemory` is set they may take as much again, and
    /// 128 MiB in any case.
    #[must_use]
    pub fn clients_limit(&self) -> u64 {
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

    /// Bytes of memory that the data may take now, 0 for no bound. A server that is followed has a
    /// bound of its own, and says which keys it evicts.
    #[must_use]
    pub fn memory_limit(&self) -> u64 {
        if self.replica.ignores_maxmemory && !self.replica.of.is_empty() {
            0
        } else {
            self.maxmemory
        }
    }

    /// How a shard makes room by eviction.
    #[must_use]
    pub fn eviction(&self) -> Eviction {
        Eviction {
            policy: self.maxmemory_policy.order(),
            samples: self.maxmemory_samples as usize,
            log_factor: self.lfu_log_factor,
            decay_minutes: self.lfu_decay_time,
        }
    }

    /// How large collections may be that are packed.
    #[must_use]
    pub fn packed(&self) -> Limits {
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
        // As `quicklistNodeLimit` of Redis has it.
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
        Limits { hash, set, sorted_set, list, stream }
    }
}

/// Before any default is set; never seen outside of this file.
fn blank() -> Config {
    Config {
        port: 0,
        tls: TlsSettings::default(),
        bind: Vec::new(),
        admin_port: 0,
        admin_port_is_chosen: false,
        admin_bind: Vec::new(),
        unixsocket: String::new(),
        unixsocketperm: 0,
        dir: String::new(),
        shards: 0,
        together: Vec::new(),
        pool: PoolMode::Auto,
        sync: None,
        appendonly: None,
        pool_dirs: Vec::new(),
        pool_size_max: 0,
        checkpoint_bytes: 0,
        accept_damage: false,
        scrub_mb_per_second: 0,
        spin_us: 0,
        lends_cores: false,
        databases: 0,
        maxclients: 0,
        timeout: 0,
        tcp_backlog: 0,
        tcp_keepalive_s: 0,
        protected_mode: true,
        disable_thp: true,
        requirepass: Secret(Vec::new()),
        acl: Arc::default(),
        aclfile: String::new(),
        acl_pubsub_default: 0,
        auth_failures_per_minute: 0,
        acllog_max_len: 0,
        loglevel: LogLevel::Notice,
        logfile: String::new(),
        log_json: false,
        supervised: Supervision::No,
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
        maxmemory: 0,
        maxmemory_clients: 0,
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
        log_requests_from_bytes: 0,
        log_requests_max_len: 0,
        log_replies_from_bytes: 0,
        log_replies_max_len: 0,
        is_importing: false,
        latency_threshold_ms: 0,
        script_undeclared_keys: true,
        script_keys_share_tag: false,
        busy_reply_threshold_ms: 5000,
        oom_score_adj: OomScoreAdj::No,
        oom_score_adj_values: String::new(),
        enable_debug_command: Allowed::No,
        enable_protected_configs: Allowed::No,
        kept: BTreeMap::new(),
        renamed: Vec::new(),
        config_file: String::new(),
        asked: BTreeMap::new(),
        included: BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_those_of_the_documentation() {
        // Every row's default parses, and the ones that clients lean on are Redis'.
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
        assert!(config.protected_mode && config.requirepass.is_empty() && config.kept.is_empty());
    }

    #[test]
    fn durability_is_asked_for_by_two_names() {
        // `appendfsync` is `sync`; `appendonly no` lowers what was not said, in whatever order;
        // without a pool there is no log.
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
        // A percentage of nothing is no bound, and no bound is below 128 KiB. What is not said
        // follows from maxmemory.
        let set =
            [(0, 1), (0, 1 << 20), (0, -10), (1 << 30, -10), (1 << 20, -1), (1 << 30, 1 << 20)];
        let unset = [(0, 0), (1 << 20, 0), (1 << 30, 0)];
        let limits = [&set[..], &unset].concat();
        let limits = limits.into_iter().map(|(maxmemory, maxmemory_clients)| {
            Config { maxmemory, maxmemory_clients, ..Config::default() }.clients_limit()
        });
        let expected =
            [128 << 10, 1 << 20, 0, (1 << 30) / 10, 128 << 10, 1 << 20, 0, 128 << 20, 1 << 30];
        assert_eq!(limits.collect::<Vec<u64>>(), expected);
    }

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", Secret(b"eagle".to_vec())), "secret");
    }
}
