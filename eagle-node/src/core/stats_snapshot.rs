//! Collects a point-in-time snapshot of a core's stats. `INFO`, the metrics and the status page are
//! all built from it, so they agree.
//!
//! Collecting it takes a few tens of microseconds regardless of the number of keys and connections,
//! because nothing is scanned.
//!
//! The *pool* is the shard's log file, an *extent* is the log's unit of allocation, and the
//! *scrubber* rereads the log to find corruption.

use eagle_pmem::{PersistenceDomain, PoolFile};
use eagle_shard::{call::DbId, shard::Shard};

use crate::{
    core::{
        Core,
        blocked::pause_state::PausePurpose,
        metrics::{
            slowlog::CommandLogKind,
            stats::{DatabaseStats, RecoveryStats, StatsDetail, StatsSnapshot},
            traffic::TrafficTable,
        },
        rpc::report::{CoreReport, ReportPayload},
    },
    engine::latency_events,
    origin::TurnTime,
};

impl Core {
    /// A snapshot of this core's stats.
    #[must_use]
    pub fn stats_snapshot(&self, now: TurnTime) -> StatsSnapshot {
        self.stats_snapshot_with(StatsDetail::Latencies, now)
    }

    /// The same, without what exceeds this level of detail.
    pub(crate) fn stats_snapshot_with(&self, detail: StatsDetail, now: TurnTime) -> StatsSnapshot {
        let pool_file = self.shard().pool_file().filter(|_| detail >= StatsDetail::Totals);
        let (storage, syncs_in_flight) = self.engine.storage_stats();
        let largest = self.sessions.largest_buffers();
        let key_sizes = (detail == StatsDetail::KeySizes).then(|| self.shard().key_sizes(now.unix));
        StatsSnapshot {
            stats: self.stats().copy(detail),
            command_totals: self.stats().command_totals(detail),
            rates: self.stats().rates(),
            shard: self.shard().stats,
            usage: self.shard().usage(),
            databases: database_stats_list(&self.engine.shard, now),
            indexes: self.engine.shard.index_summaries(),
            clients: self.open_connections() as u64,
            blocked_clients: self.blocked_clients(),
            subscribers: self.ongoing.channels.subscriber_count,
            watched_keys: self.engine.watched_keys.key_count() as u64,
            watching_clients: self.engine.watched_keys.clients().collect(),
            tracking_counts: self.ongoing.tracking.counts(),
            subscription_counts: self.ongoing.keyspace_events.counts(),
            clients_memory: self.clients_bytes(),
            query_bytes_max: largest.query,
            unsent_bytes_max: largest.unsent,
            paused: self.ongoing.pause.status(now),
            has_client_pause: self.ongoing.pause.is_for(PausePurpose::Client),
            requests_in_flight: self.requests_in_flight(),
            storage: storage.clone(),
            syncs_in_flight,
            syncs_unrecorded: u64::from(self.shard().has_unrecorded_sync()),
            pool_mode: self.pool_mode(),
            pmem_protection: self.shard().persistence_domain().protection(),
            pmem: self.shard().pmem_stats(),
            is_persistent: self.engine.is_persistent(),
            owes_checkpoint: self.engine.owes_checkpoint(),
            availability: self.cluster_availability(),
            extent_bytes: self.shard().config().extent_size as u64,
            snapshot_pinned_bytes: self.shard().snapshot_pinned_bytes(),
            pool_bytes: self.shard().pool_file_bytes(),
            pool_allocated_bytes: pool_file.map_or(0, PoolFile::allocated_bytes),
            has_storage_failed: self.engine.has_storage_failed(),
            disk_wait_us: self.engine.disk_wait_us(now),
            lacks_storage_space: self.engine.lacks_storage_space(),
            lacks_memory: self.shard().free_memory_bytes() < 0
                || self.shard().rejects_writes_for_index(),
            recovery: recovery_stats(&self.engine.shard),
            scrub: self.shard().scrub_stats(),
            unverified_bytes: self.shard().unverified_bytes(),
            damaged_extents: self.shard().damaged_extent_count() as u64,
            damaged_keys: self.shard().damaged_keys(),
            cold: self.shard().cold_stats(),
            disk_waiting: self.ongoing.disk_waits.waiting_count(),
            disk_read_us: self.ongoing.disk_waits.read_us,
            slowlog_len: self.command_log(CommandLogKind::Slow).entries().count() as u64,
            last_slowlog_entry: self
                .command_log(CommandLogKind::Slow)
                .entries()
                .next()
                .map(|slow| (slow.id, slow.amount)),
            key_stats: self.metrics.key_stats(now),
            traffic: match detail >= StatsDetail::Counters {
                true => self.metrics.traffic.clone(),
                false => TrafficTable::default(),
            },
            key_sizes: key_sizes.unwrap_or_default(),
            scripts: self.ongoing.scripts.stats(),
            latency_events: latency_events::LatencyEvent::ALL
                .map(|event| self.engine.latency_events.series_of(event)?.samples.back().copied()),
        }
    }

    /// `CONFIG RESETSTAT`.
    pub(crate) fn reset_stats(&mut self) {
        self.metrics.stats.reset();
        self.metrics.traffic = TrafficTable::default();
    }

    fn pool_mode(&self) -> &'static str {
        match self.shard().persistence_domain() {
            PersistenceDomain::Volatile => "none",
            _ if self.config.pool == crate::config::PoolMode::DaxEmulated => "dax-emulated",
            domain if domain.is_dax() => "dax",
            _ => "file",
        }
    }
}

fn database_stats_list(shard: &Shard, now: TurnTime) -> Vec<DatabaseStats> {
    let expiring_hashes = shard.count_expiring_hashes();
    let database_stats = |db| {
        let keys = shard.visible_len(db) as u64;
        let expires = keys.min(shard.expiring_key_count(db) as u64);
        let ttl_ms = shard.average_ttl_ms(db, now.unix).unwrap_or(0);
        DatabaseStats {
            keys,
            expires,
            ttl_ms_total: u128::from(ttl_ms) * u128::from(expires),
            expiring_hashes: expiring_hashes.get(&db).copied().unwrap_or(0),
        }
    };
    (0..shard.databases_used()).map(DbId).map(database_stats).collect()
}

fn recovery_stats(shard: &Shard) -> RecoveryStats {
    let report = shard.recovery_report();
    RecoveryStats {
        records: report.records,
        bytes: report.bytes,
        torn_bytes: report.torn_bytes,
        damaged: report.damage.len() as u64,
        quarantined_bytes: report.quarantine.as_ref().map_or(0, |(_, bytes)| *bytes),
        keys_lost: shard.keys_lost(),
    }
}

impl StatsSnapshot {
    /// Sums the stats of all cores.
    ///
    /// # Panics
    /// If a report has another payload, or there are no reports.
    #[must_use]
    pub fn merge_reports(reports: Vec<CoreReport>) -> Self {
        let mut parts = reports.into_iter().map(|report| match report.payload {
            ReportPayload::Stats(snapshot) => snapshot,
            other => unreachable!("expected stats, not {other:?}"),
        });
        let mut snapshot = parts.next().expect("at least the home core reports");
        parts.for_each(|part| snapshot.add(&part));
        *snapshot
    }
}
