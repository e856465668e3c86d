//! The loads of `cores`: one for each row of its tables.

/// The keys that exist before a load starts. They are few, because virtual CPUs share one cache.
pub(super) const KEYS: u32 = 20_000;
pub(super) const VALUE_BYTES: usize = 32;

/// The servers of a load. Each has the full number of CPUs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerTopology {
    Standalone,
    /// A primary and an asynchronous replica. Only the writes that the replica applies count.
    Replica,
    FailoverGroup,
}

impl ServerTopology {
    pub(super) fn servers(self) -> usize {
        match self {
            Self::Standalone => 1,
            Self::Replica => 2,
            Self::FailoverGroup => 3,
        }
    }
}

/// What the clients send, and for how long.
pub(super) struct LoadSpec {
    pub(super) name: &'static str,
    /// The requests that each connection cycles through, each with its repetitions. `; ` separates
    /// the commands of a request. `#` stands for a random number, `@` for the connection's number,
    /// `$value` for a value, and `$sha` for the script's digest.
    pub(super) requests: &'static [(&'static str, usize)],
    pub(super) script: Option<&'static str>,
    /// The random numbers are below this.
    pub(super) keys: u32,
    pub(super) pipeline: usize,
    /// The number of connections, unless it grows with the CPUs.
    fixed_connections: Option<usize>,
    /// The requests per second of all connections, if they are limited.
    pub(super) rate: Option<u64>,
    /// Whether each channel `ch:#` has a subscriber. Then only delivered messages count.
    pub(super) has_subscribers: bool,
    pub(super) topology: ServerTopology,
    /// The numbers of CPUs without `--cpus`.
    pub(super) default_cpus: &'static [usize],
    /// The virtual time before the measurement.
    pub(super) warm_up_ms: u64,
    /// The virtual time of the measurement.
    pub(super) measured_ms: u64,
}

impl LoadSpec {
    pub(super) fn connections(&self, cpus: usize) -> usize {
        self.fixed_connections.unwrap_or((30 * cpus).max(50))
    }
}

const MIXED: LoadSpec = LoadSpec {
    name: "1 SET to 10 GET",
    requests: &[("SET key:# $value", 1), ("GET key:#", 10)],
    script: None,
    keys: KEYS,
    pipeline: 1,
    fixed_connections: None,
    rate: None,
    has_subscribers: false,
    topology: ServerTopology::Standalone,
    default_cpus: &[4, 16, 64],
    warm_up_ms: 25,
    measured_ms: 25,
};
const WRITES: LoadSpec = LoadSpec {
    name: "SET, pipeline 30",
    requests: &[("SET key:# $value", 1)],
    pipeline: 30,
    ..MIXED
};
/// Requests on several shards are measured after the scheduling policy has settled.
const CROSS_SHARD: LoadSpec = LoadSpec { warm_up_ms: 300, measured_ms: 200, ..MIXED };

pub(super) const LOADS: &[LoadSpec] = &[
    LoadSpec {
        name: "control: one shard per connection",
        requests: &[("SET {@}# $value", 1), ("GET {@}#", 10)],
        keys: 40,
        pipeline: 30,
        warm_up_ms: 50,
        ..MIXED
    },
    MIXED,
    LoadSpec { name: "1 SET to 10 GET, pipeline 30", pipeline: 30, ..MIXED },
    LoadSpec {
        name: "1 SET to 10 GET, 4 connections, pipeline 100",
        pipeline: 100,
        fixed_connections: Some(4),
        warm_up_ms: 100,
        measured_ms: 100,
        ..MIXED
    },
    WRITES,
    LoadSpec {
        name: "MGET of 10 keys",
        requests: &[("MGET key:# key:# key:# key:# key:# key:# key:# key:# key:# key:#", 1)],
        ..CROSS_SHARD
    },
    LoadSpec {
        name: "MULTI with two keys",
        requests: &[("MULTI; SET key:# $value; INCR ctr:#; EXEC", 1)],
        ..CROSS_SHARD
    },
    LoadSpec {
        name: "script with one key",
        requests: &[("EVALSHA $sha 1 ctr:#", 1)],
        script: Some(
            "local n = redis.call('INCR', KEYS[1]) redis.call('EXPIRE', KEYS[1], 600) return n",
        ),
        warm_up_ms: 60,
        ..MIXED
    },
    LoadSpec {
        name: "script with two keys",
        requests: &[("EVALSHA $sha 2 key:# key:# $value", 1)],
        script: Some("redis.call('SET', KEYS[2], ARGV[1]) return redis.call('GET', KEYS[1])"),
        ..CROSS_SHARD
    },
    LoadSpec {
        name: "script with undeclared keys, 50 connections",
        requests: &[("EVALSHA $sha 0 key:#", 1)],
        script: Some(
            "redis.call('SET', ARGV[1] .. 'a', 'x') return redis.call('GET', ARGV[1] .. 'b')",
        ),
        fixed_connections: Some(50),
        // It needs all shards, so it also runs with more of them than a word has bits.
        default_cpus: &[4, 16, 64, 96],
        ..CROSS_SHARD
    },
    LoadSpec {
        name: "PUBLISH, one subscriber per channel",
        requests: &[("PUBLISH ch:# $value", 1)],
        keys: 200,
        has_subscribers: true,
        ..MIXED
    },
    LoadSpec {
        name: "SET applied by a replica, pipeline 30",
        topology: ServerTopology::Replica,
        // Its offset advances by whole batches.
        warm_up_ms: 40,
        measured_ms: 75,
        ..WRITES
    },
    LoadSpec {
        name: "SET in a failover group, pipeline 30",
        topology: ServerTopology::FailoverGroup,
        warm_up_ms: 80,
        measured_ms: 120,
        ..WRITES
    },
    LoadSpec {
        name: "100,000 requests per second",
        fixed_connections: Some(200),
        rate: Some(100_000),
        warm_up_ms: 60,
        measured_ms: 60,
        ..MIXED
    },
];
