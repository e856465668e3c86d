//! The cluster slot check: decides whether this node serves a command's keys, and otherwise where
//! to redirect the client.
//!
//! ```text
//!  published view ─▶ a bit for each slot ─┬─ set: the command runs
//!  (when it changes)                      └─ not set: consult the topology ─▶ MOVED, ASK, TRYAGAIN, ...
//! ```
//!
//! The client's core checks each command. The core that owns the keys checks it again if it came
//! from another core or waited for locks, because slots may have moved meanwhile. For a command
//! that locks its keys first, the check is part of the lock request.
//!
//! While a slot migrates key by key, a command is served if its keys are here. A missing key is on
//! the other node ([`super::key_migration`]).
//!
//! Redirects and errors, and which one is reported first, match Redis 7.2.
//!
//! A *group* is a primary with its replicas. Raft decides the topology, and the Raft leader grants
//! each primary with replicas a *lease*: a time during which no other primary is elected.

use std::{collections::BTreeMap, fmt, sync::Arc};

use eagle_resp::{Args, Reply};
use eagle_shard::{
    call::{DbId, UnixMs},
    dash::HashedKey,
    slot::{SlotBits, SlotId},
    spec::{ChannelArgs, CommandFlags, CommandGroup, CommandSpec, CommandTraits},
};
use smallvec::SmallVec;

use super::{
    failover_group::{self, GroupGate, GroupInput},
    shared_scripts::{self, AdoptedScripts},
    slot_migration::MigrationView,
};
use crate::{
    config::{Config, EndpointType},
    core::{
        Core,
        blocked::pause_state::PausePurpose,
        call::NodeHandler,
        cluster::key_migration::{
            NON_LOCAL_KEY, admit_to_import, uses_migrated_key, waits_for_search,
            writes_interrupted_slot,
        },
        connection::Session,
        dispatch::context::{DecodedRequest, DispatchFlow},
        metrics::stats::ClusterAvailability,
    },
    engine::request::{PeerRequest, RequestKind, SlotCheck},
    origin::{CoreId, TurnTime},
    shared::cluster::ClusterView,
    table::CommandRow,
    topology::{NodeEndpoints, NodeId, SlotSet},
};

/// How many departed nodes are remembered.
const DEPARTED_MAX: usize = 64;
/// How long clients wait for a newly elected primary to start serving, in microseconds. Replicas
/// that died with the old primary leave the in-sync set within two seconds.
const PROMOTION_WAIT_US_MAX: u64 = 3_000_000;
/// How long this node may claim another node's slot after a client deleted it here, in
/// microseconds.
const CLAIMABLE_US: u64 = 15_000_000;

/// Why a command is not served here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotRedirect {
    /// Its keys are in several slots.
    CrossSlot,
    /// Some of its keys are here, and some are on the slot's migration target.
    PartlyMigrated,
    /// A `MIGRATE` was interrupted, and the other node may have a copy of its keys.
    MigrateInterrupted,
    /// The cluster serves no keys.
    ClusterDown,
    /// The cluster serves no writes.
    ReadOnly,
    /// No node owns the slot.
    Unbound,
    /// Another node owns the slot: the slot, and that node's host and port.
    Moved(SlotId, String),
    /// The migration target has the key: the slot, and that node's host and port.
    Ask(SlotId, String),
}

impl fmt::Display for SlotRedirect {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CrossSlot => {
                out.write_str("CROSSSLOT Keys in request don't hash to the same slot")
            }
            Self::PartlyMigrated => {
                out.write_str("TRYAGAIN Multiple keys request during rehashing of slot")
            }
            Self::MigrateInterrupted => {
                out.write_str("TRYAGAIN The migration of this slot was interrupted")
            }
            Self::ClusterDown => out.write_str("CLUSTERDOWN The cluster is down"),
            Self::ReadOnly => {
                out.write_str("CLUSTERDOWN The cluster is down and only accepts read commands")
            }
            Self::Unbound => out.write_str("CLUSTERDOWN Hash slot not served"),
            Self::Moved(slot, address) => write!(out, "MOVED {} {address}", slot.get()),
            Self::Ask(slot, address) => write!(out, "ASK {} {address}", slot.get()),
        }
    }
}

/// A core's view of the cluster.
#[derive(Debug, Default)]
pub(crate) struct SlotView {
    /// The version of the cached view.
    version: u64,
    view: Option<Arc<ClusterView>>,
    /// Nodes that recently left the cluster, oldest first.
    departed_nodes: Vec<NodeId>,
    /// Other nodes' slots that a client has deleted here: each one's owner, and until when this
    /// node may claim it, in monotonic microseconds.
    claimable_slots: BTreeMap<u16, (NodeId, u64)>,
    /// The slots that are served and have all their keys here.
    served_slots: Option<SlotBits>,
    /// The slots of the primary that this node replicates.
    replicated_slots: Option<SlotBits>,
    /// When a Raft leader was last known, in monotonic microseconds; 0 if never.
    leader_seen_us: u64,
    /// The time of the last refresh, in monotonic microseconds.
    refreshed_us: u64,
    /// The same by the wall clock.
    refreshed_at: UnixMs,
    /// When this primary's lease expires, in monotonic microseconds. After that, another primary
    /// may have been elected. Only a primary with replicas or shared users needs a lease.
    lease_until_us: u64,
    /// When this node first learned that it is the primary of such a group.
    primary_since_us: Option<u64>,
    is_serving: bool,
    /// The cluster is serving keys, although this node may not be.
    is_cluster_up: bool,
    /// The election epoch in which this node last served as primary, or timed out waiting to.
    served_epoch: Option<u64>,
    /// While this node is about to serve as a new primary: its election epoch, and until when
    /// clients wait for it, in monotonic microseconds.
    pending_promotion: Option<(u64, u64)>,
    /// The state of atomic slot migrations.
    pub(crate) migrations: MigrationView,
    /// In a failover group, this decides which commands run, and slots are not checked.
    pub(super) group_gate: Option<GroupGate>,
    pub(super) scripts: AdoptedScripts,
}

impl SlotView {
    fn new(config: &Config) -> Self {
        let group_gate = config.cluster.is_failover_group().then(GroupGate::default);
        Self { version: u64::MAX, lease_until_us: u64::MAX, group_gate, ..Self::default() }
    }

    /// The gate of a failover group, and the facts that it depends on.
    pub(super) fn group_state(&mut self) -> Option<(&mut GroupGate, GroupInput<'_>)> {
        let Self { is_serving, lease_until_us, refreshed_us: now_us, .. } = *self;
        let input = GroupInput { view: self.view.as_deref(), is_serving, lease_until_us, now_us };
        Some((self.group_gate.as_mut()?, input))
    }

    pub(crate) fn view(&self) -> Option<&Arc<ClusterView>> {
        self.view.as_ref()
    }

    /// The view, and whether the node serves keys, in a cluster or in a failover group.
    pub(crate) fn serving_view(&self) -> Option<(&Arc<ClusterView>, bool)> {
        let is_serving = self.is_serving && self.group_gate.as_ref().is_none_or(GroupGate::is_open);
        self.view.as_ref().map(|view| (view, is_serving))
    }

    #[inline]
    pub(crate) fn serves_slot(&self, slot: SlotId) -> bool {
        self.served_slots.as_ref().is_some_and(|slots| slots.contains(slot))
    }

    /// Whether this node, as a replica, serves the command's reads on a slot.
    fn allows_replica_read(&self, spec: &CommandSpec, slot: SlotId, slot_check: SlotCheck) -> bool {
        self.replicated_slots.as_ref().is_some_and(|slots| slots.contains(slot))
            && match spec.shard_channels {
                [] => matches!(slot_check, SlotCheck::Checked { reads_replicas: true, .. }),
                // As in Redis, a subscriber needs no `READONLY`.
                _ => spec.allowed_when_subscribed,
            }
    }

    /// Installs a new view. Returns whether the topology is unchanged.
    fn install_view(&mut self, view: Option<Arc<ClusterView>>) -> bool {
        if view.as_ref().is_some_and(|view| view.raft.leader.is_some()) {
            self.leader_seen_us = self.refreshed_us;
        }
        let before = std::mem::replace(&mut self.view, view);
        let (Some(before), Some(now)) = (before, &self.view) else { return false };
        let is_same = before.me == now.me && before.topology.version() == now.topology.version();
        if !is_same {
            let departed =
                before.topology.nodes().filter(|node| now.topology.node(node.id).is_none());
            self.departed_nodes.extend(departed.map(|node| node.id));
            let surplus = self.departed_nodes.len().saturating_sub(DEPARTED_MAX);
            self.departed_nodes.drain(..surplus);
        }
        is_same
    }

    /// Whether this node may have writes that are newer than the index definitions of its next
    /// view. That holds after a restart, because Raft's commit index may not be on disk, and on a
    /// replica, whose replication stream is not ordered with the Raft log.
    fn may_learn_definitions_late(&self) -> bool {
        self.leader_seen_us == 0
            || self.view.as_ref().is_some_and(|view| {
                view.topology.group_of(view.me).is_some_and(|group| group.primary != view.me)
            })
    }

    /// Whether Raft had a leader recently. If not, the slots may have another owner by now.
    fn has_recent_leader(&self, config: &Config) -> bool {
        let timeout_us = config.cluster.node_timeout_ms.saturating_mul(1000);
        self.leader_seen_us > 0 && self.refreshed_us - self.leader_seen_us <= timeout_us
    }

    /// Recomputes when this primary's lease expires.
    fn renew_lease(&mut self, config: &Config) {
        let since_us = self.primary_since_us.take().unwrap_or(self.refreshed_us);
        self.lease_until_us = u64::MAX;
        let Some(view) = &self.view else { return };
        let Some(group) = view.topology.group_of(view.me).filter(|it| it.primary == view.me) else {
            return;
        };
        let (start_us, lease_us) =
            (view.raft.lease_requested_us, view.raft.lease_us(config.failover_timeout_ms()));
        if !group.replicas.is_empty() {
            self.lease_until_us = match (start_us, group.primary_epoch) {
                // No lease was requested yet, and no election has taken place.
                (0, 0) => self.primary_since_us.insert(since_us).saturating_add(lease_us),
                // An elected primary must obtain a lease before it serves.
                (0, _) => 0,
                _ => start_us.saturating_add(lease_us),
            };
        } else if config.cluster.is_enabled
            && config.cluster.shares_users()
            && start_us > 0
            && view.topology.nodes().any(|node| node.id != view.me)
        {
            // Nobody replaces it. Only a change of the users waits for it, for the timeout that the
            // other nodes know of.
            let announced_ms = view.topology.announced_timeout_ms(view.me).unwrap_or(u64::MAX);
            self.lease_until_us = start_us + config.failover_timeout_ms().min(announced_ms) * 1000;
        }
    }

    /// Recomputes which slots are served. `confirmed_epoch` is the election epoch in which this
    /// node is confirmed to serve.
    fn recompute_served_slots(&mut self, config: &Config, confirmed_epoch: u64) {
        (self.served_slots, self.replicated_slots) = (None, None);
        let Some(view) = &self.view else {
            (self.is_serving, self.is_cluster_up) = (false, false);
            return;
        };
        // After startup or an election, a node assumes its role with a short delay. A new primary
        // then serves once its in-sync replicas have reached its offset.
        let group = view.topology.group_of(view.me).filter(|group| group.primary == view.me);
        let is_confirmed = group.is_none_or(|group| {
            group.primary_epoch == 0
                || group.replicas.is_empty()
                || group.primary_epoch == confirmed_epoch
        });
        let is_replica = view.topology.group_of(view.me).is_some() && group.is_none();
        let has_role = is_replica || config.replica.primary.is_empty() && is_confirmed;
        let is_covered = view.topology.has_full_coverage() && !view.raft.is_reopening_slots
            || !config.cluster.requires_full_coverage;
        self.is_cluster_up = is_covered && self.has_recent_leader(config);
        let serves = has_role && self.refreshed_us <= self.lease_until_us;
        self.is_serving = serves && self.is_cluster_up;
        if self.group_gate.is_some() {
            self.served_slots = Some(SlotBits::from_iter([]).complement());
            return;
        }
        let election_epoch =
            group.filter(|group| !group.replicas.is_empty()).map(|group| group.primary_epoch);
        if self.is_serving {
            let is_whole = |slot: &SlotId| view.topology.key_migration(*slot).is_none();
            self.served_slots =
                Some(view.topology.slots_of(view.me).iter().filter(is_whole).collect());
            let group = view.topology.group_of(view.me).filter(|of| of.primary != view.me);
            self.replicated_slots =
                group.map(|of| view.topology.slots_of(of.primary).iter().collect());
            self.served_epoch = election_epoch;
        }
        // At startup, no leader is known yet.
        let do_clients_wait =
            !serves && is_covered && (self.is_cluster_up || self.leader_seen_us == 0);
        self.pending_promotion = self.next_promotion(election_epoch, do_clients_wait);
    }

    /// Computes until when clients wait for this node, which was elected at epoch `election_epoch`.
    /// They do not wait for a primary that has already served in that epoch.
    fn next_promotion(
        &mut self,
        election_epoch: Option<u64>,
        do_clients_wait: bool,
    ) -> Option<(u64, u64)> {
        let election_epoch =
            election_epoch.filter(|_| do_clients_wait && self.served_epoch != election_epoch)?;
        let known = self.pending_promotion.filter(|(known, _)| *known == election_epoch);
        let promotion =
            known.unwrap_or((election_epoch, self.refreshed_us + PROMOTION_WAIT_US_MAX));
        if self.refreshed_us <= promotion.1 {
            return Some(promotion);
        }
        self.served_epoch = Some(election_epoch);
        None
    }

    fn is_promotion_overdue(&self) -> bool {
        if let Some(gate) = &self.group_gate {
            return gate.is_overdue(self.lease_until_us, self.refreshed_us);
        }
        self.pending_promotion.is_some_and(|(_, until_us)| self.refreshed_us > until_us)
    }
}

type KeyList<'k> = SmallVec<&'k [u8], 4>;

/// The keys among a command's arguments.
pub(crate) fn command_keys<'k>(spec: &CommandSpec, args: Args<'k>) -> KeyList<'k> {
    spec.key_indices(args).filter_map(|index| args.get(index)).collect()
}

/// A node's host, as it appears in redirects.
pub(crate) fn endpoint(addresses: &NodeEndpoints, config: &Config) -> String {
    match config.cluster.endpoint {
        EndpointType::Ip => addresses.host.clone(),
        EndpointType::Hostname if addresses.hostname.is_empty() => "?".to_owned(),
        EndpointType::Hostname => addresses.hostname.clone(),
        EndpointType::Unknown => String::new(),
    }
}

impl Core {
    /// Creates the slot view, in a cluster or a failover group.
    pub(crate) fn init_cluster_view(&mut self) {
        let settings = &self.config.cluster;
        self.slot_view =
            settings.has_control_plane().then(|| Box::new(SlotView::new(&self.config)));
        if settings.is_enabled {
            self.engine.shard.keep_definitions_on_flush();
        }
    }

    /// Loads the published cluster view, if there is a new one.
    pub(crate) fn update_cluster_view(&mut self, now: TurnTime) {
        let Some(slots) = &mut self.slot_view else { return };
        // Read the version first: if another view is published in between, the core refreshes
        // again.
        let version = self.shared.cluster.version();
        let has_leader = slots.view.as_ref().is_some_and(|view| view.raft.leader.is_some());
        // `check_lease` may have read the clock after the turn began.
        slots.refreshed_us = slots.refreshed_us.max(now.mono_us);
        slots.refreshed_at = if now.unix.0 > 0 { now.unix } else { slots.refreshed_at };
        if has_leader {
            slots.leader_seen_us = slots.refreshed_us;
        }
        let is_view_current = version == slots.version && !slots.is_promotion_overdue();
        if is_view_current && (!slots.is_serving || slots.has_recent_leader(&self.config)) {
            return;
        }
        let scans_all = slots.may_learn_definitions_late();
        slots.version = version;
        // Read this before the view, which then includes the outcome for the released slots.
        let are_released = slots.migrations.refresh(&self.shared.cluster.migrations);
        let is_same = slots.install_view(self.shared.cluster.view());
        slots.migrations.refresh_freeze(&self.shared.cluster.migrations);
        slots.renew_lease(&self.config);
        let is_unchanged = is_same && slots.is_serving && slots.group_gate.is_none();
        if !is_unchanged || !slots.has_recent_leader(&self.config) {
            self.update_served_slots();
        }
        self.update_active_expiry();
        if !is_same {
            self.adopt_cluster_index_definitions(scans_all);
            shared_scripts::adopt(self);
        }
        if are_released {
            self.redirect_blocked_clients();
            self.ongoing.blocked_clients.requeue_deferred();
            self.resume_paused_clients();
        }
    }

    /// The same without reading the clock, using the time of the last refresh.
    pub(crate) fn refresh_cluster_view(&mut self) {
        if let Some(mono_us) = self.slot_view.as_ref().map(|slots| slots.refreshed_us) {
            self.update_cluster_view(TurnTime { mono_us, ..TurnTime::default() });
        }
    }

    /// Whether clients are waiting for this node to start serving as primary.
    pub(crate) fn is_promotion_pending(&self) -> bool {
        self.slot_view.as_ref().is_some_and(|slots| {
            slots.pending_promotion.is_some()
                || slots.group_gate.as_ref().is_some_and(GroupGate::is_waiting)
        })
    }

    /// Whether this node serves under a lease that it must renew.
    #[inline]
    #[must_use]
    pub fn has_lease(&self) -> bool {
        self.slot_view.as_ref().is_some_and(|slots| slots.lease_until_us != u64::MAX)
    }

    /// Checks the lease against a time that was read after the requests arrived. If it has expired,
    /// the node serves none of them, because another node may be the primary by now.
    pub fn check_lease(&mut self, mono_us: u64) {
        if let Some(slots) = &mut self.slot_view
            && slots.is_serving
            && mono_us > slots.lease_until_us
        {
            slots.refreshed_us = mono_us;
            // The lease may have been renewed while this core was busy.
            self.refresh_cluster_view();
            self.update_served_slots();
        }
    }

    /// Whether a node has recently left the cluster.
    #[must_use]
    pub fn has_left_cluster(&self, node: NodeId) -> bool {
        self.slot_view.as_ref().is_some_and(|slots| slots.departed_nodes.contains(&node))
    }

    /// Records slots that a client has deleted here. This node may claim those of other nodes for a
    /// while.
    pub(crate) fn mark_slots_claimable(&mut self, deleted: &SlotSet, now: TurnTime) {
        let Some(slots) = self.slot_view.as_deref_mut() else { return };
        let Some(view) = &slots.view else { return };
        slots.claimable_slots.retain(|_, (_, until_us)| *until_us > now.mono_us);
        for slot in deleted.iter() {
            if let Some(owner) = view.topology.owner(slot).filter(|owner| *owner != view.me) {
                slots.claimable_slots.insert(slot.get(), (owner, now.mono_us + CLAIMABLE_US));
            }
        }
    }

    /// Whether this node may claim a slot from its owner.
    pub(crate) fn may_claim_slot(&self, slot: SlotId, owner: NodeId, now: TurnTime) -> bool {
        let claim =
            self.slot_view.as_ref().and_then(|slots| slots.claimable_slots.get(&slot.get()));
        claim.is_some_and(|(from, until_us)| *from == owner && now.mono_us < *until_us)
    }

    /// Recomputes which slots are served under the current configuration.
    pub(crate) fn update_served_slots(&mut self) {
        if let Some(slots) = &mut self.slot_view {
            let was_awaited = slots.pending_promotion.is_some();
            slots.recompute_served_slots(&self.config, self.shared.cluster.confirmed_epoch());
            if slots.group_gate.is_some() {
                return failover_group::update_service(self);
            }
            if let Some(view) = slots.view.as_ref().filter(|_| slots.is_serving) {
                self.shared.cluster.migrations.key_migrations.begin_serving(view);
            }
            let is_promoted = was_awaited && slots.pending_promotion.is_none();
            self.hide_foreign_keys();
            self.redirect_blocked_clients();
            self.unsubscribe_foreign_channels();
            if is_promoted {
                self.resume_paused_clients();
            }
        }
    }

    /// Whether this node or its primary owns the slot.
    pub(crate) fn has_slot(&self, slot: SlotId) -> bool {
        let view = self.slot_view.as_ref().and_then(|slots| slots.view.as_ref());
        view.is_none_or(|view| {
            let primary = view.topology.group_of(view.me).map_or(view.me, |group| group.primary);
            view.topology.owner(slot) == Some(primary)
        })
    }

    /// This core's view of the cluster, and whether the node serves keys. `None` in a failover
    /// group, whose nodes behave as standalone servers.
    #[must_use]
    pub fn cluster(&self) -> Option<(&Arc<ClusterView>, bool)> {
        self.slot_view.as_ref().filter(|slots| slots.group_gate.is_none())?.serving_view()
    }

    /// Which key commands the cluster allows, as far as this core knows.
    pub(crate) fn cluster_availability(&self) -> ClusterAvailability {
        let Some(slots) = &self.slot_view else { return ClusterAvailability::Up };
        let has_slots = slots.view.as_ref().is_some_and(|view| {
            view.topology.assigned_slot_count() > 0 && view.raft.group_conflict.is_none()
        });
        match has_slots {
            true if slots.is_serving => ClusterAvailability::Up,
            true if self.config.cluster.reads_when_down => ClusterAvailability::ReadOnly,
            _ => ClusterAvailability::Down,
        }
    }

    /// The slot check on the client's core. Returns `Some` if the request is not served here.
    pub(crate) fn check_slots(
        &mut self,
        session: &mut Session,
        row: &CommandRow,
        resolved: &DecodedRequest,
        args: Args<'_>,
    ) -> Option<DispatchFlow> {
        session.slot_check = session.next_slot_check();
        let (spec, is_exec) =
            (row.spec, matches!(self.handler_of(row), Some(NodeHandler::Transaction)));
        let writes = spec.writes() || is_exec && session.has_queued_writes();
        if let SlotCheck::Checked { reads_replicas, .. } = &mut session.slot_check {
            // Before the first full sync, a replica has nothing to read.
            *reads_replicas &= !writes && self.shared.primary_link.has_data();
        }
        let lacks_lease = !self.slot_view.as_ref()?.is_serving
            && session.slot_check != SlotCheck::Unchecked
            && self.lacks_user_lease(row);
        let keys: KeyList<'_> =
            if !spec.shard_channels.is_empty() && spec.group == CommandGroup::Cluster {
                // A cluster scan may start on any node.
                args.get(1).filter(|cursor| *cursor != b"0").into_iter().collect()
            } else if !spec.shard_channels.is_empty() {
                spec.shard_channels
                    .iter()
                    .flat_map(|range| range.indices(args))
                    .map(|index| &args[index])
                    .collect()
            } else if is_exec {
                session.queued_keys()?.iter().collect()
            } else {
                if !lacks_lease && self.is_trivially_served(spec, resolved.key) {
                    return None;
                }
                if waits_for_search(self, session, spec, self.slot_view.as_ref()?.refreshed_us) {
                    return Some(DispatchFlow::Wait);
                }
                command_keys(spec, args)
            };
        let redirect = match lacks_lease && keys.is_empty() {
            true => SlotRedirect::ClusterDown,
            false if is_exec && session.has_cross_slot_channel() => SlotRedirect::CrossSlot,
            false => self.redirect_for_keys(spec, &keys, session.slot_check).or_else(|| {
                // A script waits for a promotion too, instead of running as read-only.
                let waits = spec.group == CommandGroup::Scripting && self.is_promotion_pending();
                ((is_exec && writes || waits) && session.access.began_when_down)
                    .then_some(SlotRedirect::ReadOnly)
            })?,
        };
        if self.is_redirect_premature(&redirect, &keys) {
            return None;
        }
        drop(keys);
        if self.waits_for_new_owner(&redirect) {
            self.pause_session(session, spec);
            return Some(DispatchFlow::Wait);
        }
        if is_exec {
            self.discard_transaction(session);
        }
        let (line, protocol) = (redirect.to_string(), session.protocol);
        session.on_command_refused();
        let durable_position = self.redirect_durable_position(&redirect);
        session.replies.write_ready(|out| {
            Reply::new(out, protocol).error_line(&line);
            durable_position
        });
        Some(DispatchFlow::Next)
    }

    /// Whether a command uses data or channels, and a change of the shared users no longer waits
    /// for this primary. It is then refused even without keys, as `FLUSHALL` or `KEYS`.
    #[cold]
    fn lacks_user_lease(&self, row: &CommandRow) -> bool {
        let (Some(slots), Some((view, _))) = (&self.slot_view, self.cluster()) else {
            return false;
        };
        let (spec, settings, handler) = (row.spec, &self.config.cluster, self.handler_of(row));
        let uses_data = spec.writes()
            || spec.flags.contains(CommandFlags::READONLY) && !settings.reads_when_down
            || matches!(handler, Some(NodeHandler::Script { .. } | NodeHandler::Transaction))
            || spec.group == CommandGroup::PubSub && spec.channels != ChannelArgs::None;
        uses_data
            && settings.shares_users()
            && slots.refreshed_us > slots.lease_until_us
            && view.topology.may_serve_keys(view.me)
    }

    /// Whether this primary is down, and `cluster-allow-reads-when-down` lets it serve reads.
    pub(crate) fn serves_only_reads(&self) -> bool {
        self.config.cluster.reads_when_down
            && self.config.replica.is_primary()
            && self.slot_view.as_ref().is_some_and(|slots| !slots.is_serving)
    }

    /// Whether a change of the shared users would still wait for this node.
    pub(crate) fn has_user_lease(&self, now: TurnTime) -> bool {
        let slots = self.slot_view.as_ref().filter(|slots| now.mono_us <= slots.lease_until_us);
        let view = slots.and_then(|slots| slots.view.as_ref());
        view.is_some_and(|view| view.topology.may_serve_keys(view.me))
    }

    /// Whether a command waits instead of getting this reply, because its slot is changing owners.
    /// A new owner that does not know of the change yet would send the client back.
    fn waits_for_new_owner(&self, redirect: &SlotRedirect) -> bool {
        match *redirect {
            SlotRedirect::ClusterDown | SlotRedirect::ReadOnly => self.is_promotion_pending(),
            SlotRedirect::Moved(slot, _) => self.is_slot_frozen(slot) || self.is_handing_over(slot),
            _ => false,
        }
    }

    /// Whether this node's planned failover is still in progress, and its group owns the slot.
    fn is_handing_over(&self, slot: SlotId) -> bool {
        self.ongoing.pause.is_for(PausePurpose::Handover)
            && self.cluster().is_some_and(|(view, _)| {
                let primary = view.topology.group_of(view.me).map(|group| group.primary);
                view.topology.owner(slot) == primary
            })
    }

    /// The fast path: whether a command has no key, or a single key that is served here.
    #[inline]
    fn is_trivially_served(&self, spec: &CommandSpec, first: Option<HashedKey>) -> bool {
        let Some(first) = first else { return true };
        let is_single_key = matches!(spec.keys, [range] if range.last == 0);
        is_single_key && self.slot_view.as_ref().is_some_and(|slots| slots.serves_slot(first.slot))
    }

    /// The redirect or error for a command with these keys, if it is not served here.
    pub(crate) fn redirect_for_keys(
        &self,
        spec: &CommandSpec,
        keys: &[&[u8]],
        slot_check: SlotCheck,
    ) -> Option<SlotRedirect> {
        let slots = self.slot_view.as_deref().filter(|_| slot_check != SlotCheck::Unchecked)?;
        let (first, others) = keys.split_first()?;
        let slot = SlotId::of(first);
        if others.iter().all(|key| SlotId::of(key) == slot) {
            return self.redirect_for_slot(spec, slot, keys.iter().copied(), slot_check);
        }
        let owner = slots.view.as_deref().and_then(|view| view.topology.owner(slot));
        Some(if owner.is_some() { SlotRedirect::CrossSlot } else { SlotRedirect::Unbound })
    }

    /// The redirect or error for keys of a slot, if they are not served here.
    pub(crate) fn redirect_for_slot<'k>(
        &self,
        spec: &CommandSpec,
        slot: SlotId,
        keys: impl Iterator<Item = &'k [u8]>,
        slot_check: SlotCheck,
    ) -> Option<SlotRedirect> {
        let SlotCheck::Checked { is_asking, uses_tls, uses_ipv6, .. } = slot_check else {
            return None;
        };
        let slots = self.slot_view.as_deref().filter(|slots| !slots.serves_slot(slot))?;
        if slots.allows_replica_read(spec, slot, slot_check) {
            return None;
        }
        let Some(view) = &slots.view else { return Some(SlotRedirect::Unbound) };
        let Some(owner) = view.topology.owner(slot) else { return Some(SlotRedirect::Unbound) };
        let settings = &self.config.cluster;
        let allows = if spec.shard_channels.is_empty() {
            settings.reads_when_down
        } else {
            settings.publishes_when_down
        };
        let migration = view.topology.key_migration(slot).unwrap_or_default();
        let migrating_to = migration.migrating_to.filter(|_| owner == view.me);
        let is_importing = migration.importing.is_some_and(|(into, _)| into == view.me);
        // A node that cannot serve its own keys still redirects for those of other nodes.
        let is_up =
            if owner == view.me || is_importing { slots.is_serving } else { slots.is_cluster_up };
        if !is_up && !allows {
            return Some(SlotRedirect::ClusterDown);
        }
        if !is_up && spec.writes() {
            return Some(SlotRedirect::ReadOnly);
        }
        if spec.traits.contains(CommandTraits::MOVES_KEYS)
            && (migrating_to.is_some() || is_importing)
        {
            return None;
        }
        let address = |node| {
            let Some(node) = view.topology.node(node) else { return ":0".to_owned() };
            let addresses = node.addresses.for_client(uses_ipv6);
            format!("{}:{}", endpoint(&addresses, &self.config), addresses.port_of(slot, uses_tls))
        };
        let serves_import = is_importing && admit_to_import(&self.shared, spec, is_asking);
        if migrating_to.is_none() && !serves_import {
            return (owner != view.me).then(|| SlotRedirect::Moved(slot, address(owner)));
        }
        if !spec.shard_channels.is_empty()
            || self.core_of_slot(slot) != self.id
            || self.engine.is_node_loading()
        {
            // The core that owns the keys checks whether they are present, once it has loaded them.
            return None;
        }
        let (mut present, mut missing): (Vec<&[u8]>, Vec<&[u8]>) =
            keys.filter(|key| SlotId::of(key) == slot).partition(|key| self.has_unexpired_key(key));
        present.dedup();
        missing.dedup();
        match migrating_to {
            Some(_) if missing.is_empty() && writes_interrupted_slot(&self.shared, spec, slot) => {
                Some(SlotRedirect::MigrateInterrupted)
            }
            _ if missing.is_empty() => None,
            Some(_) if !present.is_empty() => Some(SlotRedirect::PartlyMigrated),
            Some(to) => Some(SlotRedirect::Ask(slot, address(to))),
            None => (present.len() + missing.len() > 1).then_some(SlotRedirect::PartlyMigrated),
        }
    }

    /// Whether a key of a migrating slot is still here. A damaged one is.
    fn has_unexpired_key(&self, key: &[u8]) -> bool {
        let (shard, key) = (&self.engine.shard, self.hash_key(key));
        let now = self.slot_view.as_ref().map_or(UnixMs(0), |slots| slots.refreshed_at);
        shard.contains_key(DbId(0), key) && shard.expiry_of(DbId(0), key).is_none_or(|at| at > now)
    }

    /// The slot check for a request that came from another core or has waited. Responds with a
    /// redirect and returns true if this node no longer serves the keys.
    pub(crate) fn redirect_peer_request(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
    ) -> bool {
        if uses_migrated_key(self, &request.meta, args) {
            self.refuse_request(from, request, args, (None, NON_LOCAL_KEY), None);
            return true;
        }
        let spec = request.meta.spec;
        let is_checked =
            request.kind.is_single_command() || request.kind == RequestKind::RunBlocking;
        if !is_checked || self.is_trivially_served(spec, request.meta.first_key) {
            return false;
        }
        let keys = command_keys(spec, args);
        let redirect = self.redirect_for_keys(spec, &keys, request.meta.slot_check);
        let Some(redirect) =
            redirect.filter(|redirect| !self.is_redirect_premature(redirect, &keys))
        else {
            return false;
        };
        let position = self.redirect_durable_position(&redirect);
        self.refuse_request(from, request, args, (None, &redirect.to_string()), position);
        true
    }
}
