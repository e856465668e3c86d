//! Groups of ingredients that meet in the same code. A fault often needs three or four of them,
//! which independent draws would rarely combine. So most worlds draw theirs from one subject.

use crate::recipe::{
    ALL, CLUSTERS, GROUP, REPLICAS, REPLICATED_CLUSTER, SINGLE, ShapeSet, UNSHARDED, WITH_FAILOVER,
};

pub(crate) struct WorldSubject {
    pub name: &'static str,
    pub shapes: ShapeSet,
    /// Each world of the subject has these, if its shape can.
    pub required: &'static str,
    /// It has about half of these.
    pub frequent: &'static str,
}

const fn subject(
    name: &'static str,
    shapes: ShapeSet,
    required: &'static str,
    frequent: &'static str,
) -> WorldSubject {
    WorldSubject { name, shapes, required, frequent }
}

pub(crate) const SUBJECTS: &[WorldSubject] = &[
    subject(
        "cold-data",
        ALL,
        "cold small-sizes large-values",
        "tiering watch exec scripts long-blocking lists streams hashes indexes flushes slow-marks \
         failing-reads compaction ballast snapshot slot-migration lock-holder inspection restart",
    ),
    subject(
        "blocking",
        SINGLE | GROUP,
        "lists long-blocking lock-holder shards",
        "sorted-sets streams departures exec scripts slow-marks client-pause client-kill cold \
         deleted-user lost-rights long-pipelines admin-transactions flushes failover subscribers \
         handover",
    ),
    subject(
        "expiration",
        REPLICAS | GROUP | REPLICATED_CLUSTER,
        "expiry lazy-expiry short-lives",
        "sets sorted-sets strings indexes documents scripts exec lock-holder client-pause backup \
         clock-step inspection restart replica-kill failover cold slot-migration",
    ),
    subject(
        "replication",
        REPLICAS,
        "replica-defaults",
        "shuffled-options odd-arguments streams idempotent-adds bloom cuckoo timeseries json flushes \
         large-values replica-kill disk-loss role-swap detached-replica eviction pause restart",
    ),
    subject(
        "migration",
        CLUSTERS,
        "slot-migration slow-marks",
        "key-migration lock-holder opaque-scripts undeclared-keys indexes lists long-blocking cold \
         backup clock-skew kill-at-mark failover cut-link streams large-values",
    ),
    subject(
        "folder",
        SINGLE | REPLICAS | GROUP,
        "light-load changing-shards",
        "restart kill-at-mark kill-at-call kill-during-start failing-call moved-folder other-dir \
         deleted-pools deleted-caches placed-snapshot restore-snapshot restore-folder \
         missing-pools config-rewrite pool-dirs indexes functions flushes standalone-run \
         power-loss unsynced-power-loss folder-copy killed-starts renamed-folder",
    ),
    subject(
        "space",
        ALL,
        "large-values exec scripts",
        "full-disk pool-limit memory-limit eviction disk-error lock-holder opaque-scripts watch \
         strings json streams tiering restart background-save compaction replica-kill config-set",
    ),
    subject(
        "demotion",
        WITH_FAILOVER,
        "failover",
        "lock-holder cut-link lasting-cut pause node-loss disk-loss standalone-run restore-folder \
         host-power-loss slow-disk slow-marks scripts lists long-blocking primary-port config-set \
         exec handover sync-always client-durability",
    ),
    subject(
        "search",
        ALL,
        "indexes sequences",
        "documents expiry short-lives flushes exec compaction checkpoint-bytes restart kill cold \
         kill-at-mark clock-step slot-migration failover replica-kill memory-limit snapshot",
    ),
    subject(
        "durability",
        UNSHARDED,
        "exec scripts shards",
        "power-loss host-power-loss kill kill-at-mark kill-at-call slow-disk disk-error ballast \
         durable-clients pmem flushes compaction checkpoint-bytes stalled-reader snapshot \
         config-set",
    ),
    subject(
        "syncs",
        SINGLE | REPLICAS,
        "unsynced-power-loss folder-copy sequences",
        "save-before-power-loss hung-disk bad-byte exec scripts large-values flushes compaction \
         checkpoint-bytes background-save disk-error slow-disk kill restart small-sizes",
    ),
    subject(
        "backups",
        ALL,
        "backup light-load",
        "restore-if-empty store-outage clock-skew slot-migration key-migration failover role-swap \
         kill restart backup-snapshot-interval flushes disk-loss indexes failing-call",
    ),
    subject(
        "access",
        ALL,
        "lost-rights shared-users",
        "password password-change deleted-user users lock-holder lasting-cut pause restart \
         clock-skew clock-step disk-loss admin-transactions cold long-blocking",
    ),
];
