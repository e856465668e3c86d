//! A core's part in a *failover group*: a primary and its replicas that elect a new primary through
//! Raft, and look like standalone servers. It takes the place of a cluster's slot check, and
//! decides whether a command that uses data runs, waits or is refused.
//!
//! ```text
//!   awaiting a role ─┬─▶ replica: reads run, and writes get READONLY
//!         │          └─▶ awaiting a lease ─▶ primary ◀──▶ lease expired
//!         └─────────────────────┴───────────────────────────────┴─ too long ─▶ unavailable
//! ```
//!
//! A primary serves only while it has a *lease*, a time-limited grant from the Raft leader. It
//! closes its clients' connections when it is deposed, and when it has had no lease for so long
//! that it may be. The clients then look for the new primary, as they do with Sentinel.
//!
//! Some clients do so only when they have to reconnect, whatever errors they get. So a node also
//! closes a connection that it cannot serve, and one that may have been meant for the primary.

use eagle_shard::spec::{ChannelArgs, CommandFlags, CommandGroup, CommandRunner};

use super::redirect::SlotView;
use crate::{
    config::Config,
    core::{
        Core, blocked::pause_state::may_replicate, call::NodeHandler, connection::Session,
        dispatch::context::DispatchFlow,
    },
    origin::{ConnId, CoreId, TurnTime},
    shared::cluster::{
        ClusterView,
        failover_group::{GroupService, UNKNOWN_PRIMARY},
    },
    table::CommandRow,
    topology::NodeId,
};

/// How long commands wait for a role, in microseconds. A new primary gets the duration of a lease
/// in addition, because it may have to wait for its predecessor's to end.
const ROLE_WAIT_US: u64 = 3_000_000;

/// How long they wait after the time at which another primary may have been elected. It covers the
/// election of a new Raft leader, during which no lease is renewed.
const LEASE_WAIT_US: u64 = 1_000_000;

/// How much longer than `cluster-node-timeout` a deposed primary may be named by a node that is cut
/// off, or by a load balancer.
const STALE_ADDRESS_US: u64 = 5_000_000;

/// What a core knows of its node's role in a failover group.
#[derive(Debug, Default)]
pub(crate) struct GroupGate {
    service: GroupService,
    /// Until when commands wait, in monotonic microseconds. `None` while the node serves.
    wait_until_us: Option<u64>,
    /// The epoch at which this node was elected, while the topology names it as the primary.
    primary_epoch: Option<u64>,
    /// The node has served without a lease, which a primary without replicas does not need.
    is_unleased: bool,
    /// Clients with a lower ID connected before this node lost the role of primary.
    first_current_client: u64,
    /// The topology gives the address of this node for the primary.
    is_named: bool,
    /// Clients that connect before this time may take this node for the primary.
    misdirected_until_us: u64,
    /// When this node became a member, perhaps at a lost primary's address. 0 if it started as one,
    /// and the maximum while it is none.
    joined_us: u64,
}

/// The facts from which the service follows.
pub(super) struct GroupInput<'a> {
    pub(super) view: Option<&'a ClusterView>,
    /// The node has its role, is in contact with a Raft leader, and has a lease if it needs one.
    pub(super) is_serving: bool,
    pub(super) lease_until_us: u64,
    pub(super) now_us: u64,
}

impl GroupGate {
    /// Whether commands that use data run.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.service, GroupService::Primary | GroupService::Replica)
    }

    /// Whether commands that use data wait.
    pub(super) fn is_waiting(&self) -> bool {
        use GroupService::{AwaitingLease, AwaitingRole, LeaseExpired};
        matches!(self.service, AwaitingRole | AwaitingLease | LeaseExpired)
    }

    /// Whether the passing of time alone changes the service.
    pub(super) fn is_overdue(&self, lease_until_us: u64, now_us: u64) -> bool {
        match self.service {
            GroupService::Primary => now_us > lease_until_us,
            _ => self.is_waiting() && self.wait_until_us.is_none_or(|until_us| now_us > until_us),
        }
    }

    /// Recomputes the service. Returns whether the node's clients must look for another primary.
    fn update(&mut self, input: &GroupInput<'_>, config: &Config, is_loading: bool) -> bool {
        let group = input.view.and_then(|view| view.topology.failover_group());
        let own_group = group.filter(|group| input.view.is_some_and(|of| of.me == group.primary));
        let epoch = own_group.map(|group| group.primary_epoch);
        let epoch_before = std::mem::replace(&mut self.primary_epoch, epoch);
        let is_refused = config.cluster.is_witness
            || input.view.is_some_and(|view| view.raft.group_conflict.is_some());
        let is_named = input.view.is_some_and(has_address_of_primary);
        let is_member = group.zip(input.view).is_some_and(|(group, view)| group.contains(view.me));
        let knows_primary = !["", UNKNOWN_PRIMARY].contains(&&*config.replica.primary);

        let before = self.service;
        let has_served = matches!(before, GroupService::Primary | GroupService::LeaseExpired);
        self.service = match epoch {
            _ if is_refused => GroupService::Unavailable,
            Some(_) if input.is_serving => GroupService::Primary,
            Some(_) if has_served && epoch == epoch_before => GroupService::LeaseExpired,
            Some(_) if config.replica.primary.is_empty() => GroupService::AwaitingLease,
            None if is_member && knows_primary => GroupService::Replica,
            _ => GroupService::AwaitingRole,
        };
        if !self.is_waiting() || is_loading || epoch != epoch_before {
            self.wait_until_us = None;
        }
        // The first replica makes the primary ask for a lease. An earlier one means nothing then.
        let was_unleased =
            std::mem::replace(&mut self.is_unleased, input.lease_until_us == u64::MAX);
        if self.is_waiting() && !is_loading {
            let lease_us = config.failover_timeout_ms().saturating_mul(500);
            let until_us = *self.wait_until_us.get_or_insert(match epoch {
                Some(_) if self.service == GroupService::LeaseExpired => {
                    let lease_until_us = if was_unleased { u64::MAX } else { input.lease_until_us };
                    let lost_us = lease_until_us.min(input.now_us);
                    lost_us.saturating_add(lease_us).saturating_add(LEASE_WAIT_US)
                }
                Some(_) => (input.now_us + ROLE_WAIT_US).saturating_add(lease_us),
                None => input.now_us + ROLE_WAIT_US,
            });
            if input.now_us > until_us {
                self.service = GroupService::Unavailable;
            }
        }
        let is_fenced = self.service == GroupService::Unavailable
            && (has_served || before == GroupService::AwaitingLease);
        if std::mem::replace(&mut self.is_named, is_named) {
            let timeout_us = config.failover_timeout_ms().saturating_mul(1000);
            self.misdirected_until_us =
                (input.now_us + STALE_ADDRESS_US).saturating_add(timeout_us);
        } else if before != GroupService::Replica {
            self.misdirected_until_us = self.misdirected_until_us.max(input.now_us);
        }
        if input.view.is_some() {
            // At a lost primary's address, it gets that node's clients until another is elected.
            let has_joined = is_member && (epoch.is_some() || !is_named);
            self.joined_us = if has_joined { self.joined_us.min(input.now_us) } else { u64::MAX };
        }
        epoch_before.is_some() && epoch.is_none() || is_fenced
    }
}

/// Whether this node is the primary, or has replaced it at its address.
fn has_address_of_primary(view: &ClusterView) -> bool {
    let address_of = |node| {
        let addresses = &view.topology.node(node)?.addresses;
        Some((&addresses.host, addresses.port, addresses.tls_port))
    };
    let group = view.topology.failover_group();
    group.is_some_and(|group| address_of(group.primary) == address_of(view.me))
}

/// How this core treats commands that use data. Outside a failover group it is always `Primary`.
pub(crate) fn service(core: &Core) -> GroupService {
    let gate = core.slot_view.as_ref().and_then(|slots| slots.group_gate.as_ref());
    gate.map_or(GroupService::Primary, |gate| gate.service)
}

/// Recomputes the service after a change of the topology, the lease or the configuration.
pub(super) fn update_service(core: &mut Core) {
    let is_loading = core.shared.loading.is_loading();
    let Some((gate, input)) = core.slot_view.as_deref_mut().and_then(SlotView::group_state) else {
        return;
    };
    let before = gate.service;
    let is_deposed = gate.update(&input, &core.config, is_loading);
    let service = gate.service;
    if core.id == CoreId(0) {
        core.shared.cluster.set_group_service(service);
    }
    if is_deposed {
        gate.first_current_client = core.shared.next_client_id();
        // Without a majority, the replies that wait for replicas never come.
        close_clients(core, service != GroupService::Unavailable);
    }
    if service != before {
        core.resume_paused_clients();
    }
}

/// Closes the connections of all clients, except those of replicas.
fn close_clients(core: &mut Core, after_replies: bool) {
    let clients = core.sessions().filter(|session| !session.is_replica());
    for conn in clients.map(|session| session.conn).collect::<Vec<ConnId>>() {
        core.kill_client(conn, after_replies);
    }
}

/// Whether a client was executing a command, or moving between cores, while the others were closed.
pub(crate) fn has_missed_demotion(core: &Core, session: &Session) -> bool {
    predates_demotion(session, core.slot_view.as_deref())
}

/// Whether a client has connected before this node last ceased to be the primary.
pub(crate) fn predates_demotion(session: &Session, slots: Option<&SlotView>) -> bool {
    let gate = slots.and_then(|slots| slots.group_gate.as_ref());
    gate.is_some_and(|gate| session.id < gate.first_current_client)
        && !session.is_replica()
        && !session.is_internal()
}

/// Records which node forwards a new client from its `primary-port`, if any.
pub(crate) fn set_forwarder(core: &mut Core, conn: ConnId, forwarder: Option<NodeId>) {
    if let Some(session) = core.sessions.get_mut(conn) {
        session.socket.forwarder = forwarder;
    }
}

/// Whether the node that forwards a client is silent. TCP does not notice a suspended process.
pub(crate) fn has_lost_forwarder(
    session: &Session,
    slots: Option<&SlotView>,
    config: &Config,
    now: TurnTime,
) -> bool {
    session.socket.forwarder.zip(slots.and_then(SlotView::view)).is_some_and(|(node, view)| {
        // The view may not show yet that the node is back, as a new connection does.
        let age_ms = now.mono_us.saturating_sub(session.activity.created_us) / 1000;
        age_ms >= config.failover_timeout_ms() && view.has_lost_contact(node, config, now.unix.0)
    })
}

/// Checks whether this node may run a client's command now. Returns `Some` if it waits or is
/// refused.
#[inline]
pub(crate) fn check_command(
    core: &mut Core,
    session: &mut Session,
    row: &CommandRow,
) -> Option<DispatchFlow> {
    // A transaction that has started runs to completion.
    if service(core) == GroupService::Primary || session.keys_are_locked() {
        return None;
    }
    check_without_lease(core, session, row)
}

#[inline(never)]
fn check_without_lease(
    core: &mut Core,
    session: &mut Session,
    row: &CommandRow,
) -> Option<DispatchFlow> {
    let gate = core.slot_view.as_ref()?.group_gate.as_ref()?;
    let (spec, service) = (row.spec, gate.service);
    if has_missed_demotion(core, session) {
        session.close_after_replies();
        return Some(DispatchFlow::Wait);
    }
    let (is_replica, created_us) = (service == GroupService::Replica, session.activity.created_us);
    let is_exempt = match is_replica {
        true => !gate.is_named && created_us >= gate.misdirected_until_us,
        false => core.engine.is_node_loading(),
    };
    if is_exempt {
        return None;
    }
    let handler = core.handler_of(row);
    let is_exec = matches!(handler, Some(NodeHandler::Transaction)) && session.is_queueing_multi();
    let writes = spec.writes() || may_replicate(spec) || is_exec && session.has_queued_writes();
    let uses_data = writes
        || is_exec
        || matches!(spec.run, CommandRunner::Shard(_))
        || matches!(handler, Some(NodeHandler::Script { .. } | NodeHandler::HashImport))
        || spec.group == CommandGroup::PubSub && spec.channels != ChannelArgs::None;
    if is_replica {
        // No Sentinel can have named this node as a replica before it joined.
        if uses_data && created_us < gate.joined_us && core.config.cluster.sentinel_port > 0 {
            session.close_after_replies();
            return Some(DispatchFlow::Wait);
        }
        // `PFCOUNT` writes only on a primary.
        if writes && !spec.flags.contains(CommandFlags::READONLY)
            || matches!(handler, Some(NodeHandler::Script { is_read_only: false, .. }))
        {
            // It gets its reply first, which is usually `READONLY`.
            session.close_after_error();
        }
        return None;
    }
    if uses_data && gate.is_waiting() {
        core.pause_session(session, spec);
        return Some(DispatchFlow::Wait);
    }
    let has_data = gate.primary_epoch.is_some();
    if !uses_data || !writes && has_data && core.config.cluster.reads_when_down {
        return None;
    }
    if is_exec {
        core.discard_transaction(session);
    }
    session.close_after_error();
    // After these two errors, most clients of Sentinel look for the primary again.
    let code = if writes { "READONLY" } else { "MASTERDOWN" };
    let line = format!("{code} {}", unavailable_reason(core));
    Some(session.reply_error(line))
}

fn unavailable_reason(core: &Core) -> String {
    let view = core.slot_view.as_ref().and_then(|slots| slots.view());
    let name = &core.config.cluster.failover_group;
    if core.config.cluster.is_witness {
        format!("This node is a witness of the failover group '{name}', and has no data")
    } else if let Some(conflict) = view.and_then(|view| view.raft.group_conflict.clone()) {
        conflict
    } else if view.is_none_or(|view| view.topology.failover_group().is_none()) {
        format!("The failover group '{name}' has not formed yet. Start the nodes of cluster-join")
    } else {
        format!("This node does not reach the primary, or a majority, of the group '{name}'")
    }
}
