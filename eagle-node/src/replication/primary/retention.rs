//! How much of the stream the backlog retains.
//!
//! After a restart, a replica can do a partial resync if the backlog has everything written
//! meanwhile. Under load that is far more than the default `repl-backlog-size`. So each EagleDB
//! replica has a *claim* on the stream from where it would resume:
//!
//! - While it is connected, the last bytes that it has not acknowledged stay in memory.
//! - While it is away, older parts of the backlog are spilled to disk ([`super::spill`]).
//!
//! What a connected replica of any kind has not read is spilled too, once it exceeds its part of
//! the physical budget. If the disk has no space for it, it stays in memory.
//!
//! The writes during a full sync depend on the size of the data and on the primary's spare CPU
//! time. If they counted towards the output buffer limit, a busy primary would close the replica
//! and start again, forever. So they are spilled early, and only count while they are in memory.
//!
//! A replica keeps a claim for each member of its group (a primary with its replicas) that is out
//! of sync, because it may be the primary when that member returns. A new primary keeps one for its
//! predecessor, whose rewind needs the stream since the promotion.

use std::{
    collections::BTreeMap,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;

use super::{ReplicaLink, ReplicaState, ReplicationSource, spill::BacklogSpill};
use crate::{
    config::{Config, PoolMode},
    os::allocator,
    shared::replication::replicas::SyncFormats,
    topology::NodeId,
};

/// The default `repl-backlog-size`. Any other size is used unchanged.
const DEFAULT_BACKLOG_BYTES: u64 = 1 << 20;
/// The most bytes that stay in memory because they were sent and are not acknowledged.
const UNACKNOWLEDGED_BYTES_MAX: u64 = 16 << 20;
/// How far a member that is out of sync may lag, whatever its output buffer limit.
const EXTENDED_BACKLOG_BYTES: u64 = 256 << 20;
/// It takes at most this fraction of `maxmemory`, and of the memory that the process may use.
const MEMORY_DIVISOR: u64 = 10;
/// How much of the stream is kept for a former primary outside a group. It may never return, or may
/// be a Redis.
const FORMER_PRIMARY_BYTES_MAX: u64 = 1 << 30;
/// Heaps are trimmed for no less memory than this.
const RELEASED_BYTES_MIN: u64 = 1 << 20;
/// After a spill has failed, connected replicas get none for this long.
const SPILL_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a replica may be away.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a member's claim outlasts its link while the topology still has it in sync.
const SYNC_GRACE: Duration = Duration::from_secs(10);
/// A replica may resume this far before the offset that it has acknowledged, because it does not
/// record its position after each `PING` or Pub/Sub message.
const RESUME_MARGIN_BYTES: u64 = 512 << 10;

/// Identifies a replica across its restarts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claimant {
    Member(NodeId),
    Address(String),
    FormerPrimary,
}

#[derive(Clone, Copy, Debug)]
struct Claim {
    /// The offset that the replica has reached. `None` once the stream is not kept from there.
    offset: Option<u64>,
    renewed: Instant,
}

/// The claims of all replicas.
#[derive(Debug, Default)]
pub(super) struct BacklogClaims(BTreeMap<Claimant, Claim>);

/// What the last trims of the backlog have found.
#[derive(Debug, Default)]
pub(super) struct TrimState {
    end: u64,
    spill_failed_at: Option<Instant>,
}

impl ReplicaLink {
    /// Whether the replica is an EagleDB, which resumes after a restart.
    pub(super) fn resumes_after_restart(&self) -> bool {
        let handshake = &self.sync_request.handshake;
        self.can_resync() && (handshake.is_eagledb || handshake.node.is_some())
    }

    /// Ends its full sync if it has applied the stream up to nearly this offset.
    pub(super) fn check_caught_up(&mut self, end: u64) {
        self.is_catching_up &=
            !self.has_acked(end.saturating_sub(sizes::FULL_SYNC_BYTES_MAX.get() as u64), false);
    }
}

impl ReplicationSource {
    /// The most bytes that the backlog may keep in memory for the sake of a group member.
    pub(super) fn backlog_limit_bytes(&self, config: &Config) -> u64 {
        if self.absent_members().is_empty() {
            config.replica.backlog_bytes
        } else {
            self.extended_limit_bytes(config)
        }
    }

    /// The most that the output buffer of a replica in a full sync counts: the memory of the
    /// stream. If the disk takes no more, there is no such bound, so that a long sync is closed
    /// before it fills the memory too.
    pub(super) fn full_sync_buffer_bytes(&self, config: &Config) -> u64 {
        let backlog = &self.backlog;
        if self.trimmed.spill_failed_at.is_some()
            || backlog.spill.as_ref().is_some_and(BacklogSpill::is_full)
        {
            return u64::MAX;
        }
        let bytes = backlog.memory_bytes() + backlog.queued_bytes();
        // A large `repl-backlog-size` is the limit itself, and the backlog is a little larger.
        bytes.saturating_sub(
            config.replica.backlog_bytes.min(sizes::FULL_SYNC_BYTES_MAX.get() as u64),
        )
    }

    /// The other members of this node's group that are out of sync.
    fn absent_members(&self) -> Vec<NodeId> {
        let Some(view) = self.shared.cluster.view() else { return Vec::new() };
        let Some(group) = view.topology.group_of(view.me) else { return Vec::new() };
        group.members().filter(|node| *node != view.me && !group.in_sync.contains(node)).collect()
    }

    /// Keeps the stream for the servers that will replicate this one after its promotion.
    pub(super) fn claim_for_former_primary(&mut self) {
        let claim = Claim { offset: Some(self.backlog.end()), renewed: self.now };
        let Some(view) = self.shared.cluster.view() else {
            self.claims.0.extend(self.is_active.then_some((Claimant::FormerPrimary, claim)));
            return;
        };
        let previous = view.topology.group_of(view.me).and_then(|group| group.previous_primary);
        if let Some(node) = previous.filter(|node| *node != view.me && self.is_active) {
            self.claims.0.insert(Claimant::Member(node), claim);
        }
    }

    pub(super) fn is_trim_due(&self) -> bool {
        self.backlog.end().abs_diff(self.trimmed.end) >= sizes::BACKLOG_TRIM_BYTES.get() as u64
    }

    /// Trims a backlog that grows quickly, and publishes what waits for the disk.
    pub(super) fn limit_stream_memory(&mut self) {
        if self.is_trim_due() {
            self.trim_backlog(&self.shared.config().1);
        }
        let bytes = self.backlog.queued_bytes() + self.backup.pending_bytes();
        let published = &self.shared.physical_memory.unwritten_stream;
        if published.load(Ordering::Relaxed) != bytes {
            published.store(bytes, Ordering::Relaxed);
        }
    }

    /// Drops or spills the parts of the backlog that need not stay in memory.
    pub(super) fn trim_backlog(&mut self, config: &Config) {
        self.update_claims();
        self.drop_failed_spill();
        let (start, end) = (self.backlog.start(), self.backlog.end());
        self.trimmed.end = end;
        // The merger forgets such a replica once the backlog has dropped this offset.
        if self.links.iter().any(|link| link.rdb_format.contains(SyncFormats::NO_FIELD_EXPIRY)) {
            self.merger.record_legacy_replica(end);
        }
        let for_backup = self.retain_for_backup(config);
        let mut buffer_max = self.shared.physical_budget(config).buffer_bytes_max();
        if self.links.iter().any(ReplicaLink::is_in_full_sync) {
            buffer_max = buffer_max.min(sizes::FULL_SYNC_BYTES_MAX.get() as u64);
        }
        let current = || self.links.iter().filter(|link| !link.reads_spill);
        let unacknowledged_max = self.extended_limit_bytes(config).min(UNACKNOWLEDGED_BYTES_MAX);
        let lowest = end.saturating_sub(unacknowledged_max.min(buffer_max));
        let unacknowledged = current()
            .filter(|link| link.resumes_after_restart())
            .filter_map(|link| link.acked_offsets[0])
            .map(|acked| acked.saturating_sub(RESUME_MARGIN_BYTES).max(lowest));
        let retained = unacknowledged.chain(for_backup).min().unwrap_or(u64::MAX);
        let unsent = current().map(|link| link.offset).chain(self.full_sync.offset).min();
        let unsent = unsent.unwrap_or(u64::MAX);
        let bytes = config.replica.backlog_bytes;
        let claimed = self.claims.0.values().filter_map(|claim| claim.offset).min();
        let claimed = claimed.filter(|_| bytes == DEFAULT_BACKLOG_BYTES);
        let claimed = claimed.map_or(u64::MAX, |offset| offset.saturating_sub(RESUME_MARGIN_BYTES));

        let has_failed = self.trimmed.spill_failed_at.is_some();
        let affordable = if has_failed { 0 } else { end.saturating_sub(buffer_max.max(bytes)) };
        // A full spill takes no unsent bytes. It is replaced once the replicas have read it.
        let is_new = |spill: &BacklogSpill| spill.first_offset() == start && unsent < affordable;
        self.backlog.spill.take_if(|spill| claimed.min(unsent) >= start && !is_new(spill));
        let spillable = self.backlog.spill.as_ref().map_or(0, BacklogSpill::end_max);
        let needed = retained.min(unsent.max(affordable.min(spillable)));
        let drops_claimed = claimed.max(start) < self.backlog.start_after_trim(bytes, needed);
        let may_use_disk = !config.declines_persistence || config.pool != PoolMode::None;
        if self.backlog.spill.is_none() && may_use_disk && (drops_claimed || unsent < affordable) {
            self.backlog.spill = BacklogSpill::start(start, config.data_dir().to_owned()).ok();
        }
        self.backlog.trim(bytes, needed);
    }

    /// Also disconnects the replicas that needed it.
    fn drop_failed_spill(&mut self) {
        self.trimmed.spill_failed_at.take_if(|at| self.now - *at >= SPILL_RETRY_DELAY);
        if let Some(spill) = self.backlog.spill.take_if(|spill| spill.has_failed()) {
            // The next file has space again.
            self.trimmed.spill_failed_at = (!spill.has_overflowed()).then_some(self.now);
            for link in self.links.extract_if(.., |link| link.offset < self.backlog.start()) {
                tracing::warn!("Closed replica {}: the backlog on disk is dropped", link.name());
            }
            self.full_sync.offset.take_if(|offset| *offset < self.backlog.start());
        }
    }

    /// With tiering, returns the memory of dropped blocks to the system, so that data can use it.
    pub(super) fn release_backlog_memory(&self, config: &Config) {
        let (bytes, replicas) = (self.backlog.memory_bytes(), &self.shared.replicas);
        if config.tiering && replicas.backlog_peak() >= bytes + RELEASED_BYTES_MIN {
            allocator::trim_heaps();
            replicas.set_backlog_peak(bytes);
        }
    }

    /// Renews the claims of the connected replicas, and ends those that cannot be met.
    pub(super) fn update_claims(&mut self) {
        let (now, absent) = (self.now, self.absent_members());
        let (claims, backlog) = (&mut self.claims.0, &self.backlog);
        if backlog.spill.as_ref().is_some_and(BacklogSpill::has_failed) {
            // Otherwise the next spill would start at once.
            let lost = claims.values_mut();
            lost.for_each(|claim| claim.offset = claim.offset.filter(|at| backlog.contains(*at)));
        }
        let has_returned =
            self.links.iter().any(|link| link.sync_request.handshake.is_former_primary);
        claims.retain(|claimant, claim| {
            let is_recent = now - claim.renewed < CLAIM_TIMEOUT;
            claim.offset = claim.offset.filter(|at| is_recent && backlog.can_resume_at(*at));
            match claimant {
                // A member that stays away gets no new claim.
                Claimant::Member(node) if absent.contains(node) => true,
                Claimant::Member(_) => claim.offset.is_some() && now - claim.renewed < SYNC_GRACE,
                Claimant::Address(_) => claim.offset.is_some(),
                Claimant::FormerPrimary => claim.offset.is_some_and(|offset| {
                    !has_returned && backlog.end() - offset <= FORMER_PRIMARY_BYTES_MAX
                }),
            }
        });
        for node in absent {
            let claim = Claim { offset: Some(backlog.start()), renewed: now };
            claims.entry(Claimant::Member(node)).or_insert(claim);
        }
        for link in self.links.iter().filter(|link| link.resumes_after_restart()) {
            let node = link.sync_request.handshake.node;
            let claimant = node.map_or_else(|| Claimant::Address(link.name()), Claimant::Member);
            let offset = match link.state {
                // A replica that has just resumed still has its old claim.
                ReplicaState::Online if link.acked_offsets[0].is_none() => continue,
                ReplicaState::Online => Some(link.applied_offset),
                _ => link.rewind_request().map(|request| request.offset),
            };
            claims.insert(claimant, Claim { offset, renewed: now });
        }
    }

    fn extended_limit_bytes(&self, config: &Config) -> u64 {
        if config.replica.backlog_bytes != DEFAULT_BACKLOG_BYTES {
            return config.replica.backlog_bytes;
        }
        self.spare_memory_bytes(config)
    }

    /// The memory that the return of a replica may take, in bytes.
    pub(super) fn spare_memory_bytes(&self, config: &Config) -> u64 {
        let limits = [config.maxmemory, self.shared.host.usable_bytes];
        let limits = limits.into_iter().filter(|bytes| *bytes > 0);
        limits
            .map(|bytes| bytes / MEMORY_DIVISOR)
            .fold(EXTENDED_BACKLOG_BYTES, u64::min)
            .max(DEFAULT_BACKLOG_BYTES)
    }
}
