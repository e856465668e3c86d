//! The subjects under which `--help`, `eagledb.conf` and the manual list the effective directives.
//!
//! A directive belongs to the first group that matches its name. Most names begin with their
//! subject, so a new row rarely needs a change here.

use super::{ConfigField, DirectiveSpec, TABLE};

/// The directives of one subject.
#[derive(Debug)]
pub struct DirectiveGroup {
    /// Its heading.
    pub title: &'static str,
    /// The page of the manual that explains the subject.
    pub page: &'static str,
    /// Names, separated by spaces. A final `*` matches any rest.
    patterns: &'static str,
}

/// The group that also has the directives of all registered data types.
const DATA_TYPES: &str = "Data types";

/// All groups, in the order of the help.
#[rustfmt::skip]
pub const GROUPS: &[DirectiveGroup] = &[
    group("Connections", "limits.md",
        "port bind unixsocket* maxclients timeout tcp-* proto-* client-* tracking-* redis-version \
         databases notify-keyspace-events"),
    group("Access control", "SECURITY.md", "protected-mode requirepass acl* auth-* enable-*"),
    group("TLS", "SECURITY.md", "tls-*"),
    group("Memory", "memory-budget.md", "maxmemory* cgroup-* lfu-* oom-* disable-thp"),
    group("Shards and CPUs", "sizing.md",
        "shards pin-cores server_cpulist together io-backend spin-us lend-cores pipeline-order \
         move-connections scheduler-*"),
    group("Persistence", "persistence.md",
        "dir pool* sync appendonly checkpoint-* accept-damage scrub-*"),
    group("Tiering", "tiering.md", "tiering*"),
    group("Snapshots", "backup.md", "save snapshot-* dbfilename rdb*"),
    group("Continuous backup", "continuous-backup.md", "backup-* restore-*"),
    group("Import", "moving-in-and-out.md",
        "load-snapshot skip-unknown import-mode appenddirname appendfilename aof-*"),
    group("Replication", "replication.md", "repl* master* min-replicas-*"),
    group("Failover groups", "failover-groups.md",
        "failover-group primary-port sentinel-* cluster-witness single-copy-writes"),
    group("Nodes of a cluster or failover group", "cluster.md",
        "cluster-* availability-zone deployment-name shard-ports"),
    group("Logs and monitoring", "monitoring.md",
        "admin-* log* hide-* crash-* latency-* slowlog-* commandlog-*"),
    group("Service", "install.md", "supervised daemonize pidfile shutdown-*"),
    group("Scripts", "scripts.md", "script-* busy-reply-threshold"),
    group("Search", "search-queries.md", "search-*"),
    group(DATA_TYPES, "differences.md", "hash-* set-* zset-* list-* stream-* hll-*"),
];

const fn group(title: &'static str, page: &'static str, patterns: &'static str) -> DirectiveGroup {
    DirectiveGroup { title, page, patterns }
}

impl DirectiveGroup {
    /// Its directives, in the order of [`TABLE`].
    pub fn rows(&self) -> impl Iterator<Item = &'static DirectiveSpec> {
        TABLE.iter().filter(|row| row.has_effect()).filter(|row| {
            let first = GROUPS.iter().find(|group| group.matches(row));
            first.is_some_and(|group| group.title == self.title)
        })
    }

    fn matches(&self, row: &DirectiveSpec) -> bool {
        if matches!(row.field, ConfigField::DataType) {
            return self.title == DATA_TYPES;
        }
        matches_any(self.patterns, row.name)
    }
}

/// The directives that belong to a node, also in a failover group: addresses, paths, secrets, its
/// host, and its place among the others.
const OF_NODE: &str = "port bind dir dbfilename tls-* tcp-* requirepass master* loglevel crash-* \
    oom-* cgroup-* spin-us pool-size-max availability-zone replica-announce* replica-priority \
    cluster-*";

fn matches_any(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

impl DirectiveSpec {
    /// Whether `CONFIG SET` on the primary of a failover group changes it for all nodes.
    #[must_use]
    pub fn is_of_group(&self) -> bool {
        let is_of_node =
            matches_any(OF_NODE, self.name) && self.name != "cluster-wait-for-replicas";
        self.is_mutable && self.has_effect() && !is_of_node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_belongs_to_the_group() {
        // The topology is stored and shown as plain text. Only the main thread can apply the
        // others.
        for row in TABLE.iter().filter(|row| row.is_of_group()) {
            assert!(
                !matches!(row.field, ConfigField::Redacted(_) | ConfigField::Requirepass),
                "{}",
                row.name
            );
            assert!(!row.protected && (!row.needs_runtime || row.name == "maxclients"));
        }
    }

    #[test]
    fn each_effective_directive_is_in_one_group() {
        // The help would omit any other. No heading stands alone either.
        let listed: Vec<_> = GROUPS.iter().flat_map(DirectiveGroup::rows).collect();
        for row in TABLE.iter() {
            let count = listed.iter().filter(|it| it.name == row.name).count();
            assert_eq!(count, usize::from(row.has_effect()), "{}", row.name);
        }
        assert!(GROUPS.iter().all(|group| group.rows().next().is_some()));
    }
}
