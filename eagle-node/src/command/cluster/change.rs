//! The CLUSTER subcommands that change the topology. The control plane replicates the change
//! through Raft, and the reply is sent once it is applied on this node.
//!
//! The *topology* is the cluster's nodes, slots and roles. A *group* is a primary with its
//! replicas. A `BackgroundJob` runs its task off the core, and logs it with the given function.
//! Then each core runs `per_core`. `ClusterIfEmpty` makes its change only if the node, or the given
//! slot, has no keys.

use std::collections::BTreeMap;

use eagle_resp::{Args, Reply, number};
use eagle_shard::{command::args::is_keyword, error::Error, slot::SlotId};

use super::{
    INVALID_SLOT, error::SlotRequestError, node, parse_slot, require_control_plane, require_slots,
    unknown_node,
};
use crate::{
    core::{
        Core,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok},
        jobs::{ClusterChange, JobTask},
        rpc::report::{CoreReport, ReportPayload},
    },
    shared::cluster::{ClusterView, PoolState},
    topology::{NodeId, SlotNumber, SlotSet, TopologyEntry},
};

const fn change_handler(
    begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<StartOutcome, Error>,
) -> NodeHandler {
    NodeHandler::AllCores { begin, per_core: refresh_topology, merge: merge_ok }
}

pub(super) const ADD_SLOTS: NodeHandler = change_handler(add_slots);
pub(super) const DELETE_SLOTS: NodeHandler =
    NodeHandler::AllCores { begin: delete_slots, per_core: release_slots, merge: merge_ok };
pub(super) const FLUSH_SLOTS: NodeHandler = change_handler(flush_slots);
pub(super) const FORGET: NodeHandler = change_handler(forget);
pub(super) const MEET: NodeHandler = change_handler(meet);
pub(super) const FAILOVER: NodeHandler = change_handler(failover);
pub(super) const REPLICATE: NodeHandler = change_handler(replicate);
pub(super) const RESET: NodeHandler = change_handler(reset);
pub(super) const SET_EPOCH: NodeHandler = change_handler(set_epoch);
pub(super) const SET_SLOT: NodeHandler = change_handler(set_slot);
pub(super) const BUMP_EPOCH: NodeHandler = NodeHandler::AllCores {
    begin: bump_epoch,
    per_core: refresh_topology,
    merge: merge_bump_epoch,
};

/// Each core adopts the new topology before the client gets its reply.
fn refresh_topology(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.update_cluster_view(call.now);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

/// Proposes a change to the control plane.
fn propose(entry: TopologyEntry) -> StartOutcome {
    StartOutcome::BackgroundJob(JobTask::Cluster(vec![ClusterChange::Propose(entry)]))
}

/// Replies with the given error line.
fn reject(call: &mut NodeCall<'_>, line: &str) -> StartOutcome {
    call.reply.error_bytes(line.as_bytes());
    StartOutcome::Replied
}

/// Parses the slot arguments, given singly or as ranges.
fn slots(args: Args<'_>) -> Result<SlotSet, SlotRequestError> {
    let mut slots: Vec<SlotId> = Vec::new();
    if is_keyword(&args[1], "ADDSLOTSRANGE") || is_keyword(&args[1], "DELSLOTSRANGE") {
        if args.len() % 2 == 1 {
            let name = if is_keyword(&args[1], "ADDSLOTSRANGE") {
                "cluster|addslotsrange"
            } else {
                "cluster|delslotsrange"
            };
            return Err(Error::Arity(name).into());
        }
        for at in (2..args.len()).step_by(2) {
            let (first, last) = (parse_slot(&args[at])?.get(), parse_slot(&args[at + 1])?.get());
            if first > last {
                return Err(SlotRequestError::ReversedRange(first, last));
            }
            slots.extend((first..=last).filter_map(SlotId::new));
        }
    } else {
        for arg in args.from(2) {
            slots.push(parse_slot(arg)?);
        }
    }
    let set: SlotSet = slots.iter().copied().collect();
    if set.len() < slots.len() {
        let mut seen = [false; eagle_shard::slot::SLOT_COUNT];
        let duplicate = slots.iter().find(|slot| std::mem::replace(&mut seen[slot.index()], true));
        let number = duplicate.map_or(0, |slot| slot.get());
        return Err(SlotRequestError::DuplicateSlot(number));
    }
    Ok(set)
}

fn add_slots(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let slots = match slots(call.args) {
        Ok(slots) => slots,
        Err(SlotRequestError::Fixed(error)) => return Err(error),
        Err(error) => return Ok(reject(call, &error.to_string())),
    };
    // Slots that DELSLOTS released on this node are taken from their owners. This is how `redis-cli
    // --cluster fix` assigns a slot to the node that has its keys.
    let mut owners: BTreeMap<Option<NodeId>, Vec<SlotId>> = BTreeMap::new();
    for slot in slots.iter() {
        let owner = view.topology.owner(slot);
        if owner.is_some_and(|owner| !core.may_claim_slot(slot, owner, call.now)) {
            return Ok(reject(call, &format!("ERR Slot {} is already busy", slot.get())));
        }
        owners.entry(owner).or_default().push(slot);
    }
    let assign = |(from, slots): (_, Vec<SlotId>)| {
        let slots = slots.into_iter().collect();
        ClusterChange::Propose(TopologyEntry::SlotAssign { slots, from, to: Some(view.me) })
    };
    Ok(StartOutcome::BackgroundJob(JobTask::Cluster(owners.into_iter().map(assign).collect())))
}

fn delete_slots(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let slots = match slots(call.args) {
        Ok(slots) => slots,
        Err(SlotRequestError::Fixed(error)) => return Err(error),
        Err(error) => return Ok(reject(call, &error.to_string())),
    };
    if let Some(free) = slots.iter().find(|slot| view.topology.owner(*slot).is_none()) {
        let line = format!("ERR Slot {} is already unassigned", free.get());
        return Ok(reject(call, &line));
    }
    let is_own = |slot: &SlotId| view.topology.owner(*slot) == Some(view.me);
    let own: SlotSet = slots.iter().filter(is_own).collect();
    if own.is_empty() {
        return Ok(StartOutcome::FanOut);
    }
    Ok(propose(TopologyEntry::SlotAssign { slots: own, from: Some(view.me), to: None }))
}

/// In Redis, DELSLOTS makes only the local node forget the slot's owner, until it learns it again,
/// and ADDSLOTS can claim the slot meanwhile. To emulate that, each core remembers the released
/// slots for a while.
fn release_slots(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let report = refresh_topology(core, call);
    if let Ok(slots) = slots(call.args) {
        core.mark_slots_claimable(&slots, call.now);
    }
    report
}

fn not_owner_error(slot: SlotId) -> String {
    format!("ERR I'm not the owner of hash slot {}", slot.get())
}

fn flush_slots(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let slots = view.topology.slots_of(view.me);
    let entry = TopologyEntry::SlotAssign { slots, from: Some(view.me), to: None };
    let cluster_change = Box::new(ClusterChange::Propose(entry));
    let error_line = "ERR DB must be empty to perform CLUSTER FLUSHSLOTS.".to_owned();
    Ok(StartOutcome::BackgroundJob(JobTask::ClusterIfEmpty {
        slot: None,
        error: error_line,
        cluster_change,
    }))
}

fn forget(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let view = require_control_plane(core)?;
    match node(&view, &call.args[2]) {
        None => {
            // Tools send FORGET to every node, but the first call has already removed it
            // cluster-wide.
            let id = std::str::from_utf8(&call.args[2]).ok().and_then(|name| name.parse().ok());
            if !id.is_some_and(|id| core.has_left_cluster(id)) {
                return Ok(reject(call, &unknown_node(&call.args[2])));
            }
            call.reply.ok();
            Ok(StartOutcome::Replied)
        }
        Some(id) if id == view.me => {
            Err(Error::Message("ERR I tried hard but I can't forget myself..."))
        }
        Some(node) => Ok(propose(TopologyEntry::NodeForget { node })),
    }
}

fn meet(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const BUS_OFFSET: i64 = 10_000;
    require_slots(core)?;
    let text = |at: usize| String::from_utf8_lossy(&call.args[at]).into_owned();
    let host = text(2);
    let Some(port) = number::parse_i64(&call.args[3]) else {
        let line = format!("ERR Invalid TCP base port specified: {}", text(3));
        return Ok(reject(call, &line));
    };
    let bus_port = match call.args.get(4).map(number::parse_i64) {
        Some(Some(port)) => port,
        None => port.saturating_add(BUS_OFFSET),
        Some(None) => {
            let line = format!("ERR Invalid bus port specified: {}", text(4));
            return Ok(reject(call, &line));
        }
    };
    let valid = |port: i64| u16::try_from(port).ok().filter(|port| *port > 0);
    let (Some(port), Some(bus_port), false) = (valid(port), valid(bus_port), host.is_empty())
    else {
        let line = format!("ERR Invalid node address specified: {host}:{}", text(3));
        return Ok(reject(call, &line));
    };
    Ok(StartOutcome::BackgroundJob(JobTask::Cluster(vec![ClusterChange::Meet {
        host,
        port,
        bus_port,
    }])))
}

fn reset(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let is_hard = match call.args.get(2) {
        None => false,
        Some(arg) if is_keyword(arg, "SOFT") && call.args.len() == 3 => false,
        Some(arg) if is_keyword(arg, "HARD") && call.args.len() == 3 => true,
        Some(_) => return Err(Error::Syntax),
    };
    let cluster_change = ClusterChange::Reset { is_hard };
    let group = view.topology.group_of(view.me);
    if group.map_or(!core.config().replica.primary.is_empty(), |group| group.primary != view.me) {
        // The primary has the keys. This replica deletes its copy after it has left.
        return Ok(StartOutcome::BackgroundJob(JobTask::Cluster(vec![cluster_change])));
    }
    let error_line =
        "ERR CLUSTER RESET can't be called with master nodes containing keys".to_owned();
    let cluster_change = Box::new(cluster_change);
    Ok(StartOutcome::BackgroundJob(JobTask::ClusterIfEmpty {
        slot: None,
        error: error_line,
        cluster_change,
    }))
}

fn set_epoch(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let epoch = number::parse_i64(&call.args[2]).ok_or(Error::NotInteger)?;
    let Ok(epoch) = u64::try_from(epoch) else {
        return Ok(reject(call, &format!("ERR Invalid config epoch specified: {epoch}")));
    };
    if view.topology.nodes().count() > 1 {
        return Err(Error::Message(
            "ERR The user can assign a config epoch only when the node does not know any other \
             node.",
        ));
    }
    Ok(propose(TopologyEntry::GroupEpoch { node: view.me, epoch: Some(epoch) }))
}

fn bump_epoch(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_slots(core)?;
    let epoch = epoch(&view);
    if epoch > 0 && epoch == view.topology.epoch() {
        call.reply.simple(&format!("STILL {epoch}"));
        return Ok(StartOutcome::Replied);
    }
    Ok(propose(TopologyEntry::GroupEpoch { node: view.me, epoch: None }))
}

fn epoch(view: &ClusterView) -> u64 {
    view.topology.group_of(view.me).map_or(0, |group| group.epoch)
}

fn merge_bump_epoch(core: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let epoch = core.cluster().map_or(0, |(view, _)| epoch(view));
    reply.simple(&format!("BUMPED {epoch}"));
}

fn set_slot(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const INVALID: Error = Error::Message(
        "ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
    );
    let (view, _) = require_slots(core)?;
    let is_primary =
        |id: NodeId| view.topology.group_of(id).is_none_or(|group| group.primary == id);
    if !is_primary(view.me) {
        return Err(Error::Message("ERR You can use SETSLOT only with masters."));
    }
    let slot = parse_slot(&call.args[2]).map_err(|_| INVALID_SLOT)?;
    let (number, owner, me) = (SlotNumber(slot), view.topology.owner(slot), view.me);
    let action = &call.args[3];
    if is_keyword(action, "STABLE") && call.args.len() == 4 {
        return Ok(propose(TopologyEntry::SlotStable { slot: number, node: me }));
    }
    let Some(name) = call.args.get(4).filter(|_| call.args.len() == 5) else { return Err(INVALID) };
    let found = node(&view, name);
    if is_keyword(action, "NODE") {
        let Some(to) = found else { return Ok(reject(call, &unknown_node(name))) };
        if !is_primary(to) {
            return Err(Error::Message("ERR Target node is not a master"));
        }
        return Ok(assign_slot(call, &view, slot, to));
    }
    let is_migrating = is_keyword(action, "MIGRATING");
    if !is_migrating && !is_keyword(action, "IMPORTING") {
        return Err(INVALID);
    }
    if is_migrating && owner != Some(me) {
        return Ok(reject(call, &not_owner_error(slot)));
    }
    if !is_migrating && owner == Some(me) {
        let line = format!("ERR I'm already the owner of hash slot {}", slot.get());
        return Ok(reject(call, &line));
    }
    let Some(other) = found else {
        let line = format!("ERR I don't know about node {}", String::from_utf8_lossy(name));
        return Ok(reject(call, &line));
    };
    if !is_primary(other) {
        return Err(Error::Message("ERR Target node is not a master"));
    }
    // The target is about to become a replica in place of a lost node, and would drop the keys.
    if view.topology.is_replacing_lost_node(if is_migrating { other } else { me }) {
        return Err(Error::Message(super::TARGET_IS_REPLACING));
    }
    Ok(propose(if is_migrating {
        TopologyEntry::SlotMigrating { slot: number, from: me, to: other }
    } else {
        TopologyEntry::SlotImporting { slot: number, importer: me, from: other }
    }))
}

/// `CLUSTER SETSLOT slot NODE to`. This node gives up a slot only if it has no keys in it.
fn assign_slot(
    call: &mut NodeCall<'_>,
    view: &ClusterView,
    slot: SlotId,
    to: NodeId,
) -> StartOutcome {
    let (owner, me) = (view.topology.owner(slot), view.me);
    if owner == Some(to) && view.topology.key_migration(slot).is_none() {
        call.reply.ok();
        return StartOutcome::Replied;
    }
    if owner == Some(to) {
        return propose(TopologyEntry::SlotStable { slot: SlotNumber(slot), node: me });
    }
    let entry = TopologyEntry::SlotAssign {
        slots: [slot].into_iter().collect(),
        from: owner,
        to: Some(to),
    };
    if owner != Some(me) {
        return propose(entry);
    }
    let error_line = format!(
        "ERR Can't assign hashslot {} to a different node while I still hold keys for this \
         hash slot.",
        slot.get()
    );
    let task = JobTask::ClusterIfEmpty {
        slot: Some((slot, to)),
        error: error_line,
        cluster_change: Box::new(ClusterChange::Propose(entry)),
    };
    StartOutcome::BackgroundJob(task)
}

/// A primary must be empty. A replica may switch to another primary, whose data then replaces its
/// own.
fn replicate(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const NOT_EMPTY: &str =
        "ERR To set a master the node must be empty and without assigned slots.";
    let (view, _) = require_slots(core)?;
    let Some(new_primary) = node(&view, &call.args[2]) else {
        return Ok(reject(call, &unknown_node(&call.args[2])));
    };
    if new_primary == view.me {
        return Err(Error::Message("ERR Can't replicate myself"));
    }
    let primary = |id: NodeId| view.topology.group_of(id).map_or(id, |group| group.primary);
    if primary(new_primary) != new_primary {
        return Err(Error::Message("ERR I can only replicate a master, not a replica."));
    }
    let entry = TopologyEntry::Replicate { node: view.me, primary: new_primary };
    if primary(view.me) != view.me {
        return Ok(propose(entry));
    }
    if !view.topology.slots_of(view.me).is_empty() {
        return Err(Error::Message(NOT_EMPTY));
    }
    if view.topology.key_migrations().any(|(_, moving)| moving.migrating_to == Some(view.me)) {
        // Keys may arrive after they were counted.
        return Err(Error::Message(NOT_EMPTY));
    }
    let (error_line, cluster_change) =
        (NOT_EMPTY.to_owned(), Box::new(ClusterChange::Propose(entry)));
    Ok(StartOutcome::BackgroundJob(JobTask::ClusterIfEmpty {
        slot: None,
        error: error_line,
        cluster_change,
    }))
}

/// Promotes this replica. By default the current primary hands over; `FORCE` does not involve it.
/// Only `TAKEOVER` can lose acknowledged writes.
fn failover(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let view = require_control_plane(core)?;
    let mode = call.args.get(2);
    let is_forced = mode.is_some_and(|arg| is_keyword(arg, "TAKEOVER"));
    let is_known = mode.is_none_or(|arg| is_forced || is_keyword(arg, "FORCE"));
    if call.args.len() > 3 || !is_known {
        return Err(Error::Syntax);
    }
    // A primary whose stored data (its pools) is in doubt resumes serving through TAKEOVER.
    let may_resume_as_primary =
        is_forced && matches!(view.raft.pool_state, PoolState::Stale | PoolState::Unconfirmed);
    let group = view
        .topology
        .group_of(view.me)
        .filter(|group| group.primary != view.me || may_resume_as_primary);
    let Some(group) = group else {
        return Err(Error::Message("ERR You should send CLUSTER FAILOVER to a replica"));
    };
    if mode.is_none() {
        return Ok(StartOutcome::BackgroundJob(JobTask::Cluster(vec![ClusterChange::Handover])));
    }
    // The old primary may still hold its lease (its time-limited right to serve).
    Ok(propose(TopologyEntry::ElectPrimary {
        node: view.me,
        primary_epoch: group.primary_epoch,
        is_forced,
        have_leases_ended: false,
    }))
}

/// The control plane stores each change before it is applied.
pub(super) fn save(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    require_slots(core)?;
    call.reply.ok();
    Ok(())
}
