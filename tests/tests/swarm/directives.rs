//! The values to draw for each directive, or the reason for drawing none. In the lists, `|`
//! separates values, and `,` stands for a space.

use std::collections::BTreeSet;

use eagle_node::config::{
    format::ValueFormat,
    table::{ConfigField, TABLE},
};
use fastrand::Rng;

use crate::{oracle::replies::lists, recipe::WorldRecipe};

/// These affect no reply. They are drawn for each start of each node, and for `CONFIG SET`.
const OF_EACH_NODE: &str = "\
    maxclients=200|10000 timeout=0|3600 tcp-backlog=64|511 tcp-keepalive=0|1|300 \
    proto-max-bulk-len=512mb|1gb proto-max-multibulk-len=100000|1048576 \
    client-query-buffer-limit=8mb|1gb client-output-buffer-limit=replica,0,0,0|replica,8mb,4mb,1 \
    tracking-table-max-keys=0|1|1000000 protected-mode=yes|no auth-failures-per-minute=0|60 \
    acllog-max-len=0|128 enable-protected-configs=no|yes disable-thp=yes|no \
    maxmemory-clients=0|1gb maxmemory-samples=1|5|64 cgroup-oom-guard=yes|no lfu-log-factor=0|10 \
    lfu-decay-time=0|1 io-backend=auto|epoll lend-cores=yes|no move-connections=yes|no \
    scheduler-cpus=1|2|4|16 sync=always|everysec|no checkpoint-bytes=0|1kb|64kb|1mb \
    scrub-mb-per-second=0|4|100 scrub-period=0|1|86400 tiering-mb-per-second=1|64 save=1,1|3600,1 \
    snapshot-interval=0|1 snapshot-keep=1|3 rdbcompression=yes|no rdbchecksum=yes|no \
    backup-snapshot-interval=1|5|86400 replica-serve-stale-data=yes|no replica-priority=0|100 \
    replica-announced=yes|no repl-timeout=15|60 repl-backlog-size=16kb|1mb|8mb \
    repl-backlog-ttl=0|1|3600 repl-ping-replica-period=1|10 replicas-know-field-expiry=yes|no \
    replicas-have-modules=yes|no min-replicas-max-lag=0|10 cluster-zone=a|b availability-zone=a|b \
    cluster-machine=a|b cluster-announce-human-nodename=a|b cluster-require-full-coverage=yes|no \
    cluster-allow-pubsubshard-when-down=yes|no loglevel=verbose|notice log-json=yes|no \
    hide-user-data-from-log=yes|no latency-tracking=yes|no \
    latency-tracking-info-percentiles=50|1,100 latency-monitor-threshold=0|1 \
    slowlog-log-slower-than=-1|0|10000 slowlog-max-len=0|128 slowlog-entry-max-argc=2|32 \
    slowlog-entry-max-string-len=1|128 commandlog-request-larger-than=-1|0|1048576 \
    commandlog-large-request-max-len=0|128 commandlog-reply-larger-than=-1|0|1048576 \
    commandlog-large-reply-max-len=0|128 shutdown-timeout=1|10 script-keys-share-tag=yes|no \
    together=c*:|c1 search-cursor-max-idle=1|300000 hash-max-listpack-entries=0|3|512 \
    hash-max-listpack-value=1|64|1000 set-max-intset-entries=0|3|512 \
    set-max-listpack-entries=0|3|128 set-max-listpack-value=1|64|1000 \
    zset-max-listpack-entries=0|3|128 zset-max-listpack-value=1|64|1000 \
    list-max-listpack-size=1|4|-2 stream-node-max-bytes=64|4096 stream-node-max-entries=1|100 \
    hll-sparse-max-bytes=0|100|3000";

/// Those of them that select other code, and so are drawn more often.
pub(crate) const FREQUENT: &str = "sync checkpoint-bytes lend-cores move-connections scheduler-cpus \
    repl-backlog-size save io-backend";

/// These affect replies, or must be equal on all nodes. The model gets the same value.
const OF_THE_WORLD: &str = "\
    databases=2|16 acl-pubsub-default=allchannels|resetchannels stream-idmp-duration=1|100 \
    stream-idmp-maxsize=1|100 array-slice-size=256|4096 array-sparse-kmax=8|10 \
    array-sparse-kmin=0|5 script-undeclared-keys=yes|no search-default-dialect=1|2 \
    search-default-scorer=BM25STD|TFIDF search-min-prefix=1|2 search-on-timeout=return|fail \
    search-max-search-results=100|1000000 search-max-aggregate-results=100|1000000 \
    bf-error-rate=0.01|0.2 bf-initial-size=2|100 bf-expansion-factor=0|1|2 cf-bucket-size=1|2 \
    cf-initial-size=8|1024 cf-expansion-factor=0|1|2 cf-max-iterations=1|20 cf-max-expansions=2|32 \
    ts-chunk-size-bytes=48|4096 ts-duplicate-policy=block|last|sum \
    ts-encoding=compressed|uncompressed ts-ignore-max-time-diff=0|10 ts-ignore-max-val-diff=0|2 \
    ts-retention-policy=0|50";

/// The other directives that have an effect, with the reason. A `*` ends a prefix.
const NOT_DRAWN: &[(&str, &str)] = &[
    (
        "port bind dir admin-port requirepass masterauth enable-debug-command shards pool tiering \
         pipeline-order maxmemory maxmemory-policy pool-size-max notify-keyspace-events backup-url \
         replicaof failover-group primary-port cluster-enabled cluster-join cluster-node-timeout \
         busy-reply-threshold search-timeout spin-us pin-cores",
        "the deployment or another ingredient sets them",
    ),
    (
        "accept-damage cluster-wait-for-replicas cluster-replica-async cluster-allow-reads-when-down \
         replica-read-only replica-ignore-maxmemory skip-unknown import-mode rdb-target \
         backup-interval backup-retention cluster-replica-no-failover appendonly \
         single-copy-writes",
        "they give up a promise that the oracle checks",
    ),
    (
        "tls-* unixsocket* admin-bind sentinel-* shard-ports cluster-port cluster-secret masteruser \
         cluster-announce-* replica-announce-* cluster-preferred-endpoint-type deployment-name",
        "the clients and links of a world are plain TCP connections to fixed ports",
    ),
    (
        "aclfile pool-dirs snapshot-dir dbfilename load-snapshot append* aof-load-* logfile pidfile \
         cluster-config-file restore-*",
        "the operators expect the default files",
    ),
    (
        "daemonize supervised oom-score-adj* server_cpulist crash-log-enabled redis-version",
        "they concern the host, or the tools around the server",
    ),
    (
        "cluster-witness cluster-rebalance cluster-replicas cluster-share-* min-replicas-to-write",
        "they change the shape of the deployment",
    ),
    ("ts-compaction-policy", "it creates keys outside their cell"),
];

fn rows(list: &'static str) -> impl Iterator<Item = (&'static str, &'static str)> {
    list.split_ascii_whitespace().map(|row| row.split_once('=').expect("a name and values"))
}

/// The directives that are ingredients.
pub(crate) fn drawable() -> impl Iterator<Item = &'static str> {
    rows(OF_EACH_NODE).chain(rows(OF_THE_WORLD)).map(|(name, _)| name)
}

/// The upper bound of a number that each node draws, unless that would starve it or its peers.
fn largest_value(name: &str) -> Option<i64> {
    const COSTLY: &str = "maxclients tcp-backlog tcp-keepalive scheduler-cpus shutdown-timeout \
        repl-ping-replica-period";
    let is_drawn = rows(OF_EACH_NODE).any(|row| row.0 == name) && !lists(COSTLY, name);
    match TABLE.iter().find(|row| row.name == name && is_drawn)?.format {
        ValueFormat::Integer(_, most) | ValueFormat::Seconds(_, most) => Some(most),
        _ => None,
    }
}

fn draw(
    list: &'static str,
    recipe: &WorldRecipe,
    known: &BTreeSet<String>,
    rng: &mut Rng,
) -> Vec<String> {
    let drawn = rows(list).filter(|(name, _)| recipe.has(name) && known.contains(*name));
    let line = |(name, values): (&str, &str)| {
        let value = rng.choice(Vec::from_iter(values.split('|'))).expect("a value");
        let largest = largest_value(name).filter(|_| recipe.has("largest-values") && rng.bool());
        format!("{name} {}", largest.map_or(value.replace(',', " "), |it| it.to_string()))
    };
    drawn.map(line).collect()
}

/// Lines for the configuration of one start. `known` has the directives of the program.
pub(crate) fn draw_for_node(
    recipe: &WorldRecipe,
    known: &BTreeSet<String>,
    rng: &mut Rng,
) -> Vec<String> {
    draw(OF_EACH_NODE, recipe, known, rng)
}

/// Other defaults for new values. What a plain replica stores must not depend on them.
pub(crate) fn draw_for_replica(known: &BTreeSet<String>, rng: &mut Rng) -> Vec<String> {
    let is_default = |name: &&str| ["bf-", "cf-", "ts-"].iter().any(|it| name.starts_with(it));
    let recipe = WorldRecipe { seed: 0, ingredients: drawable().filter(is_default).collect() };
    draw(OF_THE_WORLD, &recipe, known, rng)
}

/// Lines for all nodes and the model.
pub(crate) fn draw_for_world(recipe: &WorldRecipe, known: &BTreeSet<String>) -> Vec<String> {
    let mut lines = draw(OF_THE_WORLD, recipe, known, &mut recipe.rng("directives"));
    let has_events = recipe.has("subscribers") && recipe.has("keyspace-events");
    lines.extend(has_events.then(|| "notify-keyspace-events KAn".into()));
    // A busy machine must neither make a script count as busy, nor cut a search short.
    lines.push("busy-reply-threshold 3600000".into());
    lines.extend(known.contains("search-timeout").then(|| "search-timeout 0".into()));
    lines
}

#[test]
fn each_directive_is_drawn_or_has_a_reason() {
    // A new directive needs values, or a place among the others.
    let effective = TABLE
        .iter()
        .filter(|row| !matches!(row.field, ConfigField::Inert | ConfigField::Unsupported(_)));
    let patterns =
        || NOT_DRAWN.iter().flat_map(|(names, _)| names.split_ascii_whitespace()).chain(drawable());
    let covers = |pattern: &str, name: &str| {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    };
    let names = Vec::from_iter(effective.map(|row| row.name));
    let missing = names.iter().copied().filter(|name| !patterns().any(|it| covers(it, name)));
    let stale = patterns().filter(|pattern| !names.iter().any(|name| covers(pattern, name)));
    assert_eq!(Vec::from_iter(missing.chain(stale)), [""; 0]);
}
