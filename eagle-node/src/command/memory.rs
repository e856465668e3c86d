//! The MEMORY command: usage statistics, diagnosis, and releasing unused memory.
//!
//! The fields are those of Redis, with the shards' record logs in the role of the allocator:
//! *allocated* counts towards `maxmemory`, *active* is the extents (fixed-size log blocks) in use,
//! and *resident* adds the free extents that keep their pages. Allocated minus dataset is the
//! index, tables and connections. Dataset minus live records is dead records that await compaction.

use std::sync::atomic::Ordering;

use eagle_resp::Reply;
use eagle_shard::{call::DbId, error::Error, shard::ShardUsage};

use crate::core::{
    Core,
    call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_help as write_help},
    metrics::stats::MemoryStats,
    rpc::report::{CoreReport, ReportPayload},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("memory|doctor", NodeHandler::AllCores { begin, per_core, merge: doctor }),
    ("memory|help", NodeHandler::Local(help)),
    ("memory|malloc-stats", NodeHandler::AllCores { begin, per_core, merge: malloc_stats }),
    ("memory|purge", NodeHandler::AllCores { begin, per_core: purge_each, merge: purge }),
    ("memory|stats", NodeHandler::AllCores { begin, per_core, merge: stats }),
];

const HELP: &[&str] = &[
    "DOCTOR",
    "    Looks for wasted memory, and suggests remedies.",
    "MALLOC-STATS",
    "    Describes the allocated memory as text.",
    "PURGE",
    "    Returns free memory to the operating system.",
    "STATS",
    "    Breaks down the server's memory by purpose.",
    "USAGE <key> [SAMPLES <count>]",
    "    Tells about how many bytes a key and its value take.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("MEMORY", HELP, &mut call.reply);
    Ok(())
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

fn per_core(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    let shard = core.shard();
    let databases = (0..core.config().databases).map(DbId);
    let stats = MemoryStats {
        usage: shard.usage(),
        databases: databases
            .map(|db| (shard.len(db) as u64, shard.db_index_bytes(db) as u64))
            .collect(),
        clients: core.open_connections() as u64,
        clients_bytes: core.clients_bytes(),
    };
    CoreReport { core: core.id(), payload: ReportPayload::Memory(Box::new(stats)) }
}

fn purge_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.shard_mut().start_memory_purge();
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn purge(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

/// The memory breakdown in bytes, as reported by `INFO memory` and `MEMORY STATS`.
pub(super) struct MemoryFootprint {
    /// The memory that counts towards `maxmemory`.
    pub(super) allocated: u64,
    /// The part of `allocated` that is not records.
    pub(super) overhead: u64,
    /// `allocated` plus the dead and free space in extents that are in use.
    pub(super) active: u64,
    /// `active` plus the free extents that keep their pages.
    pub(super) resident: u64,
}

impl MemoryFootprint {
    /// Computes the breakdown from the shards' usage and the memory of connections.
    pub(super) fn new(usage: &ShardUsage, clients_bytes: u64) -> Self {
        // `other_bytes` is the in-memory tables of collections and large strings.
        let overhead = (usage.index_bytes + usage.other_bytes) as u64 + clients_bytes;
        let active = usage.log_bytes + overhead;
        Self {
            allocated: usage.memory + clients_bytes,
            overhead,
            active,
            resident: active + usage.log_free_bytes,
        }
    }

    /// The size of the records that count.
    pub(super) fn dataset(&self) -> u64 {
        self.allocated.saturating_sub(self.overhead)
    }
}

/// The memory usage of the whole node.
struct NodeMemory {
    usage: ShardUsage,
    /// Key count and index size, per database.
    databases: Vec<(u64, u64)>,
    clients: u64,
    clients_bytes: u64,
    used: u64,
    peak: u64,
    resident: u64,
}

impl NodeMemory {
    fn new(core: &Core, reports: Vec<CoreReport>) -> Self {
        let mut parts = reports.into_iter().map(|report| match report.payload {
            ReportPayload::Memory(stats) => *stats,
            other => unreachable!("expected memory stats, got {other:?}"),
        });
        let mut all = parts.next().expect("at least the home core reports");
        parts.for_each(|part| all.add(&part));
        let used = MemoryFootprint::new(&all.usage, all.clients_bytes).allocated;
        Self {
            usage: all.usage,
            databases: all.databases,
            clients: all.clients,
            clients_bytes: all.clients_bytes,
            used,
            peak: core.shared().update_memory_peak(used),
            resident: core.shared().rss_bytes.load(Ordering::Relaxed),
        }
    }

    fn keys(&self) -> u64 {
        self.usage.keys as u64
    }
}

fn ratio(a: u64, b: u64) -> f64 {
    if b == 0 { 0.0 } else { a as f64 / b as f64 }
}

fn stats(core: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let node = NodeMemory::new(core, reports);
    let parts = MemoryFootprint::new(&node.usage, node.clients_bytes);
    let non_empty: Vec<_> =
        node.databases.iter().enumerate().filter(|(_, (keys, _))| *keys > 0).collect();
    reply.map(27 + non_empty.len());
    let bytes = |reply: &mut Reply<'_>, name: &str, bytes: u64| {
        reply.bulk(name.as_bytes());
        reply.integer(bytes as i64);
    };
    let double = |reply: &mut Reply<'_>, name: &str, value: f64| {
        reply.bulk(name.as_bytes());
        reply.double(value);
    };
    bytes(reply, "peak.allocated", node.peak);
    bytes(reply, "total.allocated", node.used);
    bytes(reply, "startup.allocated", 0);
    bytes(reply, "replication.backlog", core.shared().replicas.status().0.backlog_bytes);
    bytes(reply, "clients.slaves", core.shared().replicas.unsent_bytes_max());
    bytes(reply, "clients.normal", node.clients_bytes);
    bytes(reply, "cluster.links", 0);
    bytes(reply, "aof.buffer", 0);
    bytes(reply, "lua.caches", 0);
    bytes(reply, "functions.caches", 0);
    for (db, (_, index_bytes)) in non_empty {
        reply.bulk(format!("db.{db}").as_bytes());
        reply.map(3);
        bytes(reply, "overhead.hashtable.main", *index_bytes);
        // Expiry times are stored in the records, and the keys of a slot are adjacent in the index.
        bytes(reply, "overhead.hashtable.expires", 0);
        bytes(reply, "overhead.hashtable.slot-to-keys", 0);
    }
    bytes(reply, "overhead.total", parts.overhead);
    bytes(reply, "keys.count", node.keys());
    bytes(reply, "keys.bytes-per-key", node.used.checked_div(node.keys()).unwrap_or(0));
    bytes(reply, "dataset.bytes", parts.dataset());
    double(reply, "dataset.percentage", 100.0 * ratio(parts.dataset(), node.used));
    double(reply, "peak.percentage", 100.0 * ratio(node.used, node.peak));
    let MemoryFootprint { active, resident, .. } = parts;
    let difference = |reply: &mut Reply<'_>, name: &str, more: u64, less: u64| {
        reply.bulk(name.as_bytes());
        reply.integer(more as i64 - less as i64);
    };
    bytes(reply, "allocator.allocated", node.used);
    bytes(reply, "allocator.active", active);
    bytes(reply, "allocator.resident", resident);
    double(reply, "allocator-fragmentation.ratio", ratio(active, node.used));
    difference(reply, "allocator-fragmentation.bytes", active, node.used);
    double(reply, "allocator-rss.ratio", ratio(resident, active));
    difference(reply, "allocator-rss.bytes", resident, active);
    double(reply, "rss-overhead.ratio", ratio(node.resident, resident));
    difference(reply, "rss-overhead.bytes", node.resident, resident);
    double(reply, "fragmentation", ratio(node.resident, node.used));
    difference(reply, "fragmentation.bytes", node.resident, node.used);
}

fn malloc_stats(
    core: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    let NodeMemory { usage, used, resident, .. } = NodeMemory::new(core, reports);
    let text = format!(
        "Records lie in the logs of the shards, all else in the heap of the C library, which \
         counts nothing.\nlog: in_use={} free_resident={} live={} dead={}\nheap: index={} \
         values={}\nnode: used={used} resident={resident}\n",
        usage.log_bytes,
        usage.log_free_bytes,
        usage.log_live_bytes,
        usage.log_dead_bytes,
        usage.index_bytes,
        usage.other_bytes,
    );
    reply.verbatim("txt", text.as_bytes());
}

/// DOCTOR gives no diagnosis below this usage.
const DOCTOR_USED_BYTES_MIN: u64 = 5 << 20;
/// DOCTOR reports wasted memory only above this size.
const DOCTOR_WASTE_BYTES_MIN: u64 = 10 << 20;
/// DOCTOR reports client buffers whose average size exceeds this.
const DOCTOR_CLIENT_BYTES_MAX: u64 = 200 << 10;

fn doctor(core: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let node = NodeMemory::new(core, reports);
    reply.verbatim("txt", diagnose(&node, core.config().maxmemory).as_bytes());
}

fn diagnose(node: &NodeMemory, maxmemory: u64) -> String {
    if node.used < DOCTOR_USED_BYTES_MIN {
        return "Too little memory is in use for a diagnosis.\n".to_owned();
    }
    let mut issues = String::new();
    if node.peak * 2 > node.used * 3 {
        issues += " * Peak memory: Usage has fallen by over a third from its peak. Free extents \
                   are released automatically, and MEMORY PURGE releases the rest.\n\n";
    }
    let unused = node.resident.saturating_sub(node.used);
    if node.resident * 10 > node.used * 14 && unused > DOCTOR_WASTE_BYTES_MIN {
        issues += " * High total RSS: The process occupies over 40% more memory than it uses. Try \
                   MEMORY PURGE. What remains is dead records, or in the heap of the C \
                   library.\n\n";
    }
    let (dead, live) = (node.usage.log_dead_bytes, node.usage.log_live_bytes);
    if dead * 2 > live + dead && dead > DOCTOR_WASTE_BYTES_MIN {
        issues += " * Many dead records: More than half of the log is records that were overwritten \
                  or deleted and are not compacted yet. A core that has time does so; if this \
                  lasts, the cores have none.\n\n";
    }
    if maxmemory > 0 && node.used > maxmemory {
        issues += " * Above maxmemory: This instance uses more memory than maxmemory allows. Keys \
                  are evicted if maxmemory-policy allows it; otherwise commands that need memory \
                  are refused.\n\n";
    }
    if node.clients > 0 && node.clients_bytes / node.clients > DOCTOR_CLIENT_BYTES_MAX {
        issues += " * Big client buffers: The average client holds over 200 KB. Look for a large \
                   tot-mem in CLIENT LIST: such a client may not be reading its replies.\n\n";
    }
    if issues.is_empty() {
        return "No memory problems were found.\n".to_owned();
    }
    format!("Memory problems:\n\n{issues}")
}

#[cfg(test)]
mod tests {
    use eagle_resp::RespValue;

    use super::{super::test_node::TestNode, *};
    use crate::config::Config;

    fn integer_field(stats: &RespValue, name: &str) -> i64 {
        let RespValue::Map(fields) = stats else { panic!("a map") };
        let is_match =
            |field: &&(RespValue, RespValue)| field.0 == RespValue::Bulk(name.as_bytes().to_vec());
        match fields.iter().find(is_match) {
            Some((_, RespValue::Integer(value))) => *value,
            other => panic!("{name}: {other:?}"),
        }
    }

    #[test]
    fn stats_are_those_of_the_whole_node() {
        // Keys are on two shards and in two databases. Each key's usage is at least its size, and
        // their sum is below the total.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        let value = "v".repeat(200);
        let mut usages = 0;
        for key in 0..100 {
            fixture.call(one, &format!("SET key{key} {value}"));
            let reply = fixture.call(other, &format!("MEMORY USAGE key{key} SAMPLES 0"));
            let usage: i64 = reply.trim_start_matches(':').trim().parse().expect("an integer");
            assert!((204..260).contains(&usage), "{usage}");
            usages += usage;
        }
        fixture.call(one, "SELECT 3");
        fixture.call(one, "SET key value");
        fixture.call(one, "HELLO 3");
        let reply = fixture.call(one, "MEMORY STATS");
        let (stats, len) = RespValue::parse(reply.as_bytes()).expect("well-formed").expect("whole");
        assert_eq!(len, reply.len(), "exactly one reply");
        assert_eq!(integer_field(&stats, "keys.count"), 101);
        let (used, overhead) =
            (integer_field(&stats, "total.allocated"), integer_field(&stats, "overhead.total"));
        assert_eq!(used - overhead, integer_field(&stats, "dataset.bytes"));
        assert!(
            usages < used && used <= integer_field(&stats, "peak.allocated"),
            "{usages} of {used}"
        );
        let RespValue::Map(fields) = &stats else { panic!("a map") };
        let databases: Vec<String> = fields
            .iter()
            .filter_map(|(name, _)| match name {
                RespValue::Bulk(name) => {
                    String::from_utf8(name.clone()).ok().filter(|name| name.starts_with("db."))
                }
                _ => None,
            })
            .collect();
        assert_eq!(databases, ["db.0", "db.3"]);
        assert_eq!(fields.len(), 29);
    }

    #[test]
    fn purge_is_done_by_all_cores() {
        // Also checks that MALLOC-STATS returns text.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, "MEMORY PURGE"), "+OK\r\n");
        assert!(fixture.call(client, "MEMORY MALLOC-STATS").contains("\nheap: index="));
        assert_eq!(fixture.call(client, "MEMORY USAGE nothing"), "$-1\r\n");
    }

    #[test]
    fn the_doctor_names_what_is_wrong() {
        // Each issue is reported exactly when it applies.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        assert!(fixture.call(client, "MEMORY DOCTOR").contains("Too little memory"));
        let mut shard = eagle_shard::shard::Shard::new(eagle_shard::shard::ShardConfig::default())
            .expect("a shard");
        shard.set_eviction(Config::default().eviction());
        let usage = ShardUsage { log_live_bytes: 90 << 20, ..shard.usage() };
        let healthy = || NodeMemory {
            usage,
            databases: Vec::new(),
            clients: 10,
            clients_bytes: 10_000,
            used: 100 << 20,
            peak: 110 << 20,
            resident: 110 << 20,
        };
        assert!(diagnose(&healthy(), 0).starts_with("No memory problems"));
        for (node, maxmemory, issue) in [
            (NodeMemory { peak: 151 << 20, ..healthy() }, 0, "Peak memory"),
            (NodeMemory { resident: 141 << 20, ..healthy() }, 0, "High total RSS"),
            (
                NodeMemory { usage: ShardUsage { log_dead_bytes: 91 << 20, ..usage }, ..healthy() },
                0,
                "Many dead records",
            ),
            (healthy(), 99 << 20, "Above maxmemory"),
            (NodeMemory { clients_bytes: 11 * (200 << 10), ..healthy() }, 0, "Big client buffers"),
        ] {
            let text = diagnose(&node, maxmemory);
            assert!(text.contains(issue) && text.matches(" * ").count() == 1, "{issue}: {text}");
        }
    }
}
