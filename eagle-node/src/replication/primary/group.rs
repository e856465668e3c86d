//! Synchronous replication in a cluster group: cores hold their replies until all in-sync replicas
//! have their writes.
//!
//! ```text
//!   core: a numbered batch of writes ────▶ its offset ─▶ acknowledged by all in-sync replicas
//!    ▲                                                                    │
//!    └────── replies are sent ◀── wake-up ◀── the number is published ◀───┘
//! ```
//!
//! A *group* is a primary with its replicas. The *in-sync* members of a group are those that have
//! all acknowledged writes. An election is identified by its config *epoch*. These are methods of
//! `ReplicationSource`, the thread that keeps the backlog and serves replicas.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::atomic::Ordering,
    time::Instant,
};

use smallvec::SmallVec;

use super::{
    ReplicaLink, ReplicaState, ReplicationSource,
    damage_guard::{DamageGuard, PoolIntegrity},
    in_sync::InSyncSet,
};
use crate::{
    config::Config,
    engine::replication::StreamBatchId,
    import::files::unix_ms,
    origin::CoreId,
    shared::{
        SharedState,
        cluster::{ClusterView, PoolState},
        heartbeat::ServiceFault,
        replication::replicas::{CopyState, RefusalStage},
    },
    topology::NodeId,
};

/// How long writes wait for a replica before they are refused. One that has just lost its link, or
/// has just joined an empty group, is back by then.
const REPLICA_WAIT_MS: u64 = 2_000;

/// The replication thread's view of this node's group.
#[derive(Debug)]
pub(super) struct GroupState {
    pub(super) in_sync: InSyncSet,
    damage_guard: DamageGuard,
    /// The version of the cluster view that it has loaded.
    view_version: u64,
    /// Batches whose replies the cores are holding, and the stream offset after each.
    pending_batches: VecDeque<(u64, StreamBatchId)>,
    /// The same for their sync requests, with the offset after the last command.
    pending_syncs: VecDeque<(u64, StreamBatchId)>,
    /// The stream asks the replicas to sync up to this offset.
    sync_requested_offset: u64,
    /// Counts the announcements that replies must wait for replicas. `gated_cores` have seen the
    /// last, so they hold their replies.
    gate_generation: u64,
    gated_cores: BTreeSet<CoreId>,
    /// Since when it has had none of the replicas that its writes need.
    alone_since_ms: Option<u64>,
    started: Instant,
}

impl GroupState {
    pub(super) fn new(started: Instant) -> Self {
        Self {
            in_sync: InSyncSet::default(),
            damage_guard: DamageGuard::default(),
            view_version: u64::MAX,
            pending_batches: VecDeque::new(),
            pending_syncs: VecDeque::new(),
            sync_requested_offset: 0,
            gate_generation: 0,
            gated_cores: BTreeSet::new(),
            alone_since_ms: None,
            started,
        }
    }

    fn elapsed_ms(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.started).as_millis() as u64
    }
}

/// The offset that a replica has acknowledged on this link.
fn acked_offset(link: &ReplicaLink) -> Option<u64> {
    link.acked_offsets[0].filter(|_| matches!(link.state, ReplicaState::Online))
}

/// The offset that a replica has synced. A node without pools never syncs, and an older release
/// does not on request. Replies only wait until those have applied a write.
fn synced_offset(link: &ReplicaLink) -> u64 {
    link.acked_offsets[usize::from(link.sync_request.handshake.syncs_on_request)].unwrap_or(0)
}

/// Queues a batch. It replaces an earlier one of its core at the same offset.
fn push_batch(queue: &mut VecDeque<(u64, StreamBatchId)>, end: u64, batch_id: StreamBatchId) {
    let at_end = queue.iter_mut().rev().take_while(|(offset, _)| *offset == end);
    match at_end.map(|(_, known)| known).find(|known| known.core == batch_id.core) {
        Some(known) => *known = batch_id,
        None => queue.push_back((end, batch_id)),
    }
}

/// Removes the batches up to an offset.
fn drain_batches(
    queue: &mut VecDeque<(u64, StreamBatchId)>,
    until: Option<u64>,
) -> impl Iterator<Item = StreamBatchId> {
    let count = queue.iter().take_while(|(offset, _)| Some(*offset) <= until).count();
    queue.drain(..count).map(|(_, batch_id)| batch_id)
}

/// The nodes that have missed three heartbeats, such as a primary that has just been replaced. A
/// new primary gives them no time to reconnect.
fn silent_nodes(view: &ClusterView) -> impl Iterator<Item = NodeId> {
    const SILENCE_MS: u64 = 900;
    let silent = 1..unix_ms().saturating_sub(SILENCE_MS);
    let links = view.links.iter();
    links.filter(move |(_, link)| silent.contains(&link.last_seen_unix_ms)).map(|(node, _)| *node)
}

fn pool_integrity(shared: &SharedState) -> PoolIntegrity {
    let integrity = &shared.integrity;
    // With tiering, only the heartbeat shows damage on the disk.
    if integrity.has_damaged_keys() || shared.heartbeat.worst_fault() == Some(ServiceFault::Damaged)
    {
        PoolIntegrity::Damaged
    } else if integrity.suspects_damage() {
        PoolIntegrity::Verifying(integrity.verification_steps())
    } else {
        PoolIntegrity::Sound
    }
}

impl ReplicationSource {
    /// Records that a core holds a batch's replies until the replicas have reached the current end
    /// of the stream.
    pub(super) fn add_pending_batch(&mut self, batch_id: StreamBatchId) {
        push_batch(&mut self.group_state.pending_batches, self.backlog.end(), batch_id);
        if batch_id.requests_sync {
            push_batch(&mut self.group_state.pending_syncs, self.last_command_offset, batch_id);
            self.group_state.in_sync.require_sync(self.last_command_offset);
        }
        if batch_id.generation == self.group_state.gate_generation {
            self.group_state.gated_cores.insert(batch_id.core);
        }
    }

    /// Loads the topology, if it has changed.
    pub(super) fn refresh_group(&mut self) {
        let version = self.shared.cluster.version();
        if version == self.group_state.view_version {
            return;
        }
        self.group_state.view_version = version;
        let Some(view) = self.shared.cluster.view() else { return };
        let now_ms = self.group_state.elapsed_ms(self.now);
        let is_primary = self.shared.config().1.replica.primary.is_empty();
        let initial_offset = is_primary.then(|| self.backlog.end());
        let committed = self.backup_committed_offset();
        let group_state = &mut self.group_state;
        // A node with a new incarnation (data ID) has lost what it acknowledged on a link from
        // before its restart. After a power loss nothing else ends that link in time.
        self.links.retain(|link| {
            let is_reincarnated =
                |node| group_state.in_sync.has_new_incarnation(&view.topology, node);
            let has_nothing = link.awaits_snapshot();
            has_nothing || !link.sync_request.handshake.node.is_some_and(is_reincarnated)
        });
        // A node that was removed must get no further writes.
        let is_removed = |node| view.topology.was_removed(node);
        self.links.retain(|link| !link.sync_request.handshake.node.is_some_and(is_removed));
        let before = group_state.in_sync.elected_epoch();
        group_state.in_sync.load_topology(&view.topology, view.me, initial_offset, now_ms);
        // The node's log files may be stale, or are not checked yet.
        group_state.in_sync.set_data_unverified(view.raft.pool_state != PoolState::Current);
        let epoch = group_state.in_sync.elected_epoch();
        if epoch != before {
            self.backup.end(committed, "the group has elected a primary");
            // The cores will send newer batch IDs.
            group_state.pending_batches.clear();
            group_state.pending_syncs.clear();
            group_state.sync_requested_offset = 0;
            group_state.damage_guard.record_election(now_ms);
            if self.shared.config().1.cluster.is_failover_group() {
                silent_nodes(&view).for_each(|node| group_state.in_sync.set_leaving(node, true));
            }
        }
        let announced = self.shared.replicas.generation();
        if epoch.is_some() && group_state.in_sync.has_replicas() {
            if announced == 0 || epoch != before {
                group_state.gate_generation += 1;
                group_state.gated_cores.clear();
                self.shared.replicas.set_generation(group_state.gate_generation);
            }
        } else if epoch.is_some() && announced > 0 {
            self.shared.replicas.set_generation(0);
        }
        // Closes links that started under another primary.
        self.links.retain(|link| match link.sync_request.handshake.node {
            Some(_) => Some(link.sync_request.handshake.primary_epoch) == epoch,
            None => true,
        });
        // Some replicas may get their full sync now.
        self.schedule_full_syncs();
    }

    /// Whether this node may serve a new link now. If not, the replica gets an error at once, and
    /// retries. Replicas that are not nodes of the cluster are always served.
    pub(super) fn admit_group_member(&mut self, link: &mut ReplicaLink) -> bool {
        let handshake = &link.sync_request.handshake;
        let Some(node) = handshake.node else { return true };
        // Acknowledgements on its old link no longer count.
        self.refresh_group();
        self.links.retain(|link| !link.is_node(node));
        self.group_state.in_sync.set_leaving(node, false);
        if self.group_state.in_sync.accepts_replica(node, handshake.primary_epoch) {
            return true;
        }
        link.reject("This node is not ready to serve as the primary of the group");
        // Sending to a rejected replica ends with an error, after the reply.
        let _ = link.send(&self.backlog, &mut self.buffer, self.now);
        false
    }

    /// Passes each replica's latest acknowledgement to the in-sync set.
    fn record_replica_acks(&mut self, now_ms: u64) {
        // A replica must stay in sync while a core of this node hangs, so that it can take over.
        let is_stalled = self.shared.heartbeat.is_stalled();
        if is_stalled {
            self.group_state.in_sync.reset_lag();
        }
        for node in self.group_state.in_sync.replicas() {
            let link = self.links.iter().rev().find(|link| link.is_node(node));
            let offset = link.and_then(acked_offset);
            let live_link = link.filter(|_| !is_stalled);
            let last_ack_ms =
                live_link.map_or(now_ms, |link| self.group_state.elapsed_ms(link.acked_at));
            self.group_state.in_sync.record_ack(node, offset, last_ack_ms);
            let awaits_rewind = link.is_some_and(ReplicaLink::awaits_rewind);
            self.group_state.in_sync.set_awaits_snapshot(node, awaits_rewind);
            if let Some(link) = link {
                let offsets = (link.offset, synced_offset(link));
                self.group_state.in_sync.record_progress(node, offsets, self.backlog.end(), now_ms);
                self.group_state.in_sync.mark_connected(node);
            }
        }
    }

    /// Keeps the replicas in sync that this node must not send a full sync.
    fn protect_replicas(&mut self, now_ms: u64) {
        let GroupState { in_sync, damage_guard, .. } = &mut self.group_state;
        if !damage_guard.is_sound() {
            damage_guard.update(pool_integrity(&self.shared), now_ms);
        }
        let has_any = in_sync.protect(|node| {
            damage_guard.update(pool_integrity(&self.shared), now_ms);
            // If replies do not wait, a handover could lose acknowledged writes.
            if damage_guard.is_sound() || !self.shared.config().1.cluster.waits_for_replicas {
                return false;
            }
            let is_connected = self.links.iter().any(|link| link.is_node(node));
            let view = self.shared.cluster.view();
            let peer = view.as_ref().and_then(|view| view.links.get(&node));
            peer.is_some_and(|peer| damage_guard.protects(node, peer, is_connected, now_ms))
        });
        let published = &self.shared.integrity.protects_replica;
        if published.load(Ordering::Relaxed) != has_any {
            published.store(has_any, Ordering::Relaxed);
            if has_any {
                tracing::info!(
                    "This primary has unverified or damaged data, so the replicas in sync get no \
                     full sync from it"
                );
            }
        }
    }

    /// Releases the replies up to the committed offset, and those whose syncs have finished.
    fn release_replies(&mut self, committed: Option<u64>) {
        let GroupState { in_sync, pending_batches, pending_syncs, .. } = &mut self.group_state;
        let mut released = SmallVec::<CoreId, 16>::new();
        for StreamBatchId { core, number, .. } in drain_batches(pending_batches, committed) {
            self.shared.replicas.set_acked_batch(core, number);
            released.extend((!released.contains(&core)).then_some(core));
        }
        let synced = if pending_syncs.is_empty() { None } else { in_sync.committed_sync_offset() };
        for StreamBatchId { core, number, .. } in drain_batches(pending_syncs, synced) {
            self.shared.replicas.set_synced_batch(core, number);
            released.extend((!released.contains(&core)).then_some(core));
        }
        released.into_iter().for_each(|core| (self.wake_cores)(Some(core)));
    }

    /// Asks the replicas to sync, if one must and the stream has no such request yet.
    fn request_missing_syncs(&mut self) {
        let GroupState { in_sync, sync_requested_offset, .. } = &mut self.group_state;
        if in_sync.missing_sync_offset() > Some(*sync_requested_offset) && !self.is_relayed {
            *sync_requested_offset = self.backlog.end();
            self.request_acks();
        }
    }

    /// Publishes how a failover group's primary treats writes. Returns whether they wait for a
    /// replica.
    fn update_copy_state(&mut self, config: &Config, now_ms: u64) -> bool {
        let GroupState { in_sync, alone_since_ms, .. } = &mut self.group_state;
        let group = &config.cluster;
        let applies =
            group.is_failover_group() && group.waits_for_replicas && !group.allows_single_copy;
        let mut replicas = if applies { in_sync.sync_replica_count() } else { 0 };
        let is_alone = in_sync.is_only_copy();
        if let Some(view) = (is_alone && replicas > 1).then(|| self.shared.cluster.view()).flatten()
        {
            // A lost node and its replacement are one replica.
            let has_data = view
                .topology
                .nodes()
                .filter(|it| !it.addresses.is_witness && !it.addresses.is_async);
            let paired = has_data.filter(|it| view.topology.predecessor_of(it).is_some()).count();
            replicas = replicas.saturating_sub(paired / 2).max(1);
        }
        *alone_since_ms = (is_alone && replicas > 1).then(|| alone_since_ms.unwrap_or(now_ms));
        let state = match *alone_since_ms {
            Some(since_ms) if now_ms >= since_ms + REPLICA_WAIT_MS => CopyState::Refusing,
            None if is_alone && replicas == 1 => CopyState::Syncing,
            _ => CopyState::Normal,
        };
        if self.shared.replicas.set_copy_state(state) {
            if state == CopyState::Refusing {
                tracing::warn!("No replica is in sync, so this primary refuses writes");
            }
            (self.wake_cores)(None);
        }
        // Otherwise a transaction would keep its locks, and so prevent the snapshot that a replica
        // needs.
        let registry = &self.shared.replicas;
        let is_abandoned = state == CopyState::Refusing
            && registry.is_refusal_at(registry.refusal(), RefusalStage::Closed);
        replicas > 1 && !is_abandoned
    }

    /// Updates the replicas' offsets, and releases replies whose writes all in-sync replicas have.
    pub(super) fn update_in_sync_set(&mut self) {
        self.refresh_group();
        let epoch = self.group_state.in_sync.elected_epoch();
        let is_new = epoch.is_some_and(|epoch| epoch != self.shared.cluster.confirmed_epoch());
        if !self.group_state.in_sync.has_replicas()
            && self.group_state.pending_batches.is_empty()
            && self.group_state.pending_syncs.is_empty()
            && !is_new
        {
            self.group_state.alone_since_ms = None;
            self.shared.replicas.set_copy_state(CopyState::Normal);
            return;
        }
        let (now, end) = (self.now, self.backlog.end());
        let now_ms = self.group_state.elapsed_ms(now);
        self.record_replica_acks(now_ms);
        self.protect_replicas(now_ms);
        let (_, config) = self.shared.config();
        let needs_replica = self.update_copy_state(&config, now_ms);
        let group_state = &mut self.group_state;
        let min_replicas = (config.replica.min_replicas as usize).max(needs_replica.into());
        // An earlier primary may serve for this long after it last renewed its lease.
        group_state.in_sync.extend_lease_ms(config.failover_timeout_ms() / 2);
        // A client that gets its reply without a replica must not see that replica as in sync in
        // INFO. A client that does see it gone must get NOREPLICAS, and not a withheld reply.
        let in_sync = group_state.in_sync.in_sync_count();
        if group_state.in_sync.has_replicas() {
            self.shared.replicas.set_good_count(in_sync);
        }
        self.shared.replicas.set_in_sync(in_sync);
        let committed = group_state.in_sync.committed_offset(end, min_replicas);
        // A new primary that has to wait for a replica serves reads meanwhile.
        let has_all_writes =
            committed.is_some() || needs_replica && group_state.in_sync.is_only_copy();
        let is_confirmed = is_new && has_all_writes && group_state.in_sync.is_sole_primary(now_ms);
        if let Some(epoch) = epoch.filter(|_| is_confirmed) {
            // The replicas have caught up and the previous primary has stopped, so cores may serve.
            self.shared.cluster.confirm_election(epoch);
            (self.wake_cores)(None);
        }
        self.release_replies(committed);
        let group_state = &mut self.group_state;
        let is_gated = group_state.gated_cores.len() >= self.shared.replicas.cores()
            || !config.cluster.waits_for_replicas;
        // A change of the in-sync set, which the cluster must agree on through Raft.
        let proposal = group_state.in_sync.next_proposal(end, is_gated, now_ms);
        let pending = self.shared.cluster.proposal();
        if pending.as_ref().map(|pending| pending.request_id)
            != proposal.map(|proposal| proposal.request_id)
        {
            self.shared.cluster.propose(proposal);
        }
        self.request_missing_syncs();
        if is_confirmed && self.is_active && !self.is_relayed {
            // The previous primary releases its clients when it receives this.
            self.backlog.append(b"*1\r\n$4\r\nPING\r\n");
            self.publish_offset();
        }
    }
}

impl ReplicaLink {
    /// Whether the replica is this cluster node.
    pub(super) fn is_node(&self, node: NodeId) -> bool {
        self.sync_request.handshake.node == Some(node)
    }
}
