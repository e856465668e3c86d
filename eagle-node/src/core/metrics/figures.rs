//! Collects a point-in-time snapshot of a core's stats. `INFO`, the metrics and the status page are
//! all built from it, so they agree.
//!
//! Collecting it takes a few tens of microseconds regardless of the number of keys and connections,
//! because nothing is scanned.

use eagle_pmem::{Domain, PoolFile};
use eagle_shard::call::DbId;

use super::stats::{DatabaseFigures, Figures, RecoveryFigures};
use crate::{
    core::{
        Core,
        metrics::{latency_events, slowlog::Kind},
    },
    origin::Now,
};

impl Core {
    /// A snapshot of this core's stats.
    #[must_use]
    pub fn figures(&self, now: Now) -> Figures {
        let (storage, syncs_in_flight) = self.storage_counted();
        let largest = self.largest_buffers();
        Figures {
            stats: self.stats().clone(),
            rates: self.stats().rates(),
            shard: self.shard().stats,
            usage: self.shard().usage(),
            databases: self.databases(now),
            clients: self.open_connections() as u64,
            blocked_clients: self.blocked_clients(),
            listeners: self.ongoing.channels.clients,
            watched_keys: self.ongoing.watched.key_count() as u64,
            watching_clients: self.ongoing.watched.clients().collect(),
            tracked: self.ongoing.tracked.counts(),
            names: self.ongoing.keyspace_events.counts(),
            clients_memory: self.clients_bytes(),
            query_bytes_max: largest.query,
            unsent_bytes_max: largest.unsent,
            paused: self.paused(now),
            requests: self.requests_in_flight(),
            storage: storage.clone(),
            syncs_in_flight,
            pool_mode: self.pool_mode(),
            keeps: self.keeps(),
            serves: self.serves(),
            extent_bytes: self.shard().config().extent_size as u64,
            snapshot_bytes_kept: self.shard().snapshot_bytes_kept(),
            pool_bytes: self.shard().pool_file_bytes(),
            pool_allocated_bytes: self.shard().pool_file().map_or(0, PoolFile::allocated_bytes),
            has_failed: self.has_failed(),
            lacks_space: self.lacks_space(),
            lacks_memory: self.shard().room_left() < 0,
            recovery: self.recovery(),
            scrub: self.shard().scrub_stats(),
            slow: self.command_log(Kind::Slow).entries().count() as u64,
            last_slow: self
                .command_log(Kind::Slow)
                .entries()
                .next()
                .map(|slow| (slow.id, slow.amount)),
            keys: self.key_figures(now),
            scripts: self.ongoing.scripts.figures(),
            latency_events: latency_events::Event::ALL
                .map(|event| self.metrics.latency_events.of(event)?.samples.back().copied()),
        }
    }

    fn databases(&self, now: Now) -> Vec<DatabaseFigures> {
        let shard = self.shard();
        let expiring_hashes = shard.count_expiring_hashes();
        let figures = |db| {
            let keys = shard.len_shown(db) as u64;
            let expires = keys.min(shard.expires(db) as u64);
            let ttl_ms = shard.average_ttl_ms(db, now.unix).unwrap_or(0);
            DatabaseFigures {
                keys,
                expires,
                ttl_ms_total: u128::from(ttl_ms) * u128::from(expires),
                expiring_hashes: expiring_hashes.get(&db).copied().unwrap_or(0),
            }
        };
        (0..shard.databases_used()).map(DbId).map(figures).collect()
    }

    fn pool_mode(&self) -> &'static str {
        match self.shard().domain() {
            Domain::Volatile => "none",
            domain if domain.is_in_place() => "dax",
            _ => "file",
        }
    }

    fn recovery(&self) -> RecoveryFigures {
        let report = self.shard().recovery();
        RecoveryFigures {
            records: report.records,
            bytes: report.bytes,
            torn_bytes: report.torn_bytes,
            damaged: report.damage.len() as u64,
            quarantined_bytes: report.quarantine.as_ref().map_or(0, |(_, bytes)| *bytes),
            keys_lost: self.shard().keys_lost(),
        }
    }
}
