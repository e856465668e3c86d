//! Atomic slot migration commands: the `CLUSTER MIGRATESLOTS` family as in Valkey 9, and `CLUSTER
//! MIGRATION` as in Redis 8.4. `CLUSTER SYNCSLOTS` is the protocol between the nodes of a
//! migration.
//!
//! ```text
//!  MIGRATESLOTS at the source ─┐
//!  MIGRATION IMPORT at the ────┴─▶ a Raft entry ─▶ the source's migration thread
//!  target
//! ```
//!
//! The *topology* is the cluster state that Raft replicates. `key_migrations` are those of `CLUSTER
//! SETSLOT`. A `BackgroundJob` runs its task off the core. Then each core runs `per_core`.

use std::sync::Arc;

use eagle_resp::{Args, Reply, number};
use eagle_shard::{call::DbId, command::args::is_keyword, error::Error, slot::SlotId};

use super::{error::SlotRequestError, node, parse_slot, require_cluster_view, unknown_node};
use crate::{
    core::{
        Core,
        blocked::timers::ReplyDelay,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok},
        jobs::{ClusterChange, JobTask},
        rpc::report::{CoreReport, ReportPayload},
    },
    shared::cluster::{
        ClusterView,
        migration::{IncomingMigration, MigrationState, MigrationStatus},
    },
    topology::{GroupId, MigrationId, SlotMigration, SlotSet, TopologyEntry},
};

pub(super) const MIGRATE: NodeHandler =
    NodeHandler::AllCores { begin: migrate, per_core: refresh_topology, merge: merge_ok };
pub(super) const CANCEL: NodeHandler =
    NodeHandler::AllCores { begin: cancel, per_core: refresh_topology, merge: merge_ok };
pub(super) const MIGRATION: NodeHandler =
    NodeHandler::AllCores { begin: migration, per_core: refresh_topology, merge: merge_migration };
pub(super) const SYNC: NodeHandler = NodeHandler::AllCoresPlanned {
    begin: begin_syncslots,
    plan: plan_sync,
    per_core: sync_each,
    merge: merge_sync,
};

fn refresh_topology(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.update_cluster_view(call.now);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn propose(entries: Vec<TopologyEntry>) -> StartOutcome {
    let changes = entries.into_iter().map(ClusterChange::Propose).collect();
    StartOutcome::BackgroundJob(JobTask::Cluster(changes))
}

fn reject(call: &mut NodeCall<'_>, line: &str) -> Result<StartOutcome, Error> {
    call.reply.error_bytes(line.as_bytes());
    Ok(StartOutcome::Replied)
}

/// The replication group (a primary and its replicas) whose primary is this node, if any.
fn own_group(view: &ClusterView) -> Option<GroupId> {
    let group = view.topology.group_of(view.me)?;
    (group.primary == view.me).then_some(group.id)
}

fn new_migration(slots: SlotSet, source: GroupId, target: GroupId) -> SlotMigration {
    let id = MigrationId::new(std::array::from_fn(|_| fastrand::u8(..)));
    SlotMigration { id, slots, source, target, attempt: None }
}

/// Parses pairs of first and last slots, up to the first non-numeric argument. Returns the slots
/// and that argument's index.
fn parse_ranges(args: Args<'_>, mut at: usize) -> Result<(SlotSet, usize), SlotRequestError> {
    let mut slots: Vec<SlotId> = Vec::new();
    while let Some(arg) = args.get(at).filter(|arg| number::parse_i64(arg).is_some()) {
        let first = parse_slot(arg)?.get();
        let last = args.get(at + 1).ok_or("ERR No end slot for final slot range")?;
        let last = parse_slot(last)?.get();
        if first > last {
            return Err(SlotRequestError::ReversedMigrationRange(first, last));
        }
        if let Some(duplicate) = slots.iter().find(|slot| (first..=last).contains(&slot.get())) {
            return Err(SlotRequestError::DuplicateSlot(duplicate.get()));
        }
        slots.extend((first..=last).filter_map(SlotId::new));
        at += 2;
    }
    if slots.is_empty() {
        return Err("ERR No slot ranges specified".into());
    }
    Ok((slots.into_iter().collect(), at))
}

fn migrate(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_cluster_view(core)?;
    match parse_migrateslots(&view, call.args) {
        Ok(migrations) => Ok(propose(vec![TopologyEntry::MigrationStart { migrations }])),
        Err(error) => reject(call, &error.to_string()),
    }
}

/// valkey-cli 9.1 sends a keyword with the zero byte that ends a C string, and Valkey accepts that.
fn is_c_keyword(arg: &[u8], keyword: &str) -> bool {
    is_keyword(arg.strip_suffix(b"\0").unwrap_or(arg), keyword)
}

/// Parses `CLUSTER MIGRATESLOTS` into migrations.
fn parse_migrateslots(
    view: &ClusterView,
    args: Args<'_>,
) -> Result<Vec<SlotMigration>, SlotRequestError> {
    const SYNTAX: &str = "ERR syntax error";
    let own = own_group(view).ok_or("ERR Slot migration can only be used on primary nodes.")?;
    for (slot, manual) in view.topology.key_migrations() {
        if manual.importing.is_some_and(|(into, _)| into == view.me) {
            return Err("ERR Slots are being manually imported".into());
        }
        if manual.migrating_to.is_some() && view.topology.owner(slot) == Some(view.me) {
            return Err("ERR Slots are being manually migrated".into());
        }
    }
    let (mut migrations, mut at): (Vec<SlotMigration>, usize) = (Vec::new(), 2);
    while let Some(arg) = args.get(at) {
        if !is_c_keyword(arg, "SLOTSRANGE") {
            return Err(SYNTAX.into());
        }
        let (slots, next) = parse_ranges(args, at + 1)?;
        for slot in slots.iter() {
            let number = slot.get();
            match view.topology.owner(slot) {
                None => return Err(SlotRequestError::UnassignedExport(number)),
                Some(owner) if owner != view.me => {
                    return Err("ERR Slots are not served by this node.".into());
                }
                Some(_) => {}
            }
            if view.topology.migrations().any(|other| other.slots.contains(slot)) {
                return Err(SlotRequestError::OverlappingExport(number));
            }
            if migrations.iter().any(|other| other.slots.contains(slot)) {
                return Err("ERR Slot ranges in migrations overlap".into());
            }
        }
        let named = args.get(next).filter(|arg| is_c_keyword(arg, "NODE")).and(args.get(next + 1));
        let name = named.ok_or(SYNTAX)?;
        let Some(to) = node(view, name) else {
            return Err(SlotRequestError::UnknownTarget(name.to_vec()));
        };
        let group = view.topology.group_of(to).filter(|group| group.primary == to);
        let into = group.ok_or("ERR Target node is not a primary.")?.id;
        if into == own {
            return Err("ERR Target node can not be this node.".into());
        }
        if view.topology.is_replacing_lost_node(to) {
            return Err(super::TARGET_IS_REPLACING.into());
        }
        migrations.push(new_migration(slots, own, into));
        at = next + 2;
    }
    Ok(migrations)
}

fn cancel(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (view, _) = require_cluster_view(core)?;
    let own = own_group(&view);
    let migrations = view.topology.migrations().filter(|other| Some(other.source) == own);
    let cancellations: Vec<TopologyEntry> =
        migrations.map(|other| TopologyEntry::MigrationCancel { id: other.id }).collect();
    if cancellations.is_empty() {
        return Err(Error::Message("ERR No migrations ongoing"));
    }
    Ok(propose(cancellations))
}

/// The migrations of this node's group, newest first.
fn all_migrations(core: &Core, view: &ClusterView, unix_ms: u64) -> Arc<Vec<MigrationStatus>> {
    let migrations = &core.shared().cluster.migrations;
    migrations.sync_with_topology(view, unix_ms);
    migrations.statuses()
}

fn involves_own_group(view: &ClusterView, status: &MigrationStatus) -> bool {
    let own = view.topology.group_of(view.me).map(|group| group.id);
    let is_own = |node| view.topology.group_of(node).map(|group| group.id) == own;
    is_own(status.source) || is_own(status.target)
}

/// Whether this node's group is the source of the migration.
fn is_source(view: &ClusterView, status: &MigrationStatus) -> bool {
    view.topology.group_of(view.me).is_some_and(|group| group.contains(status.source))
}

pub(super) fn get_slot_migrations(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let statuses = all_migrations(core, &view, call.now.unix.0);
    let shown: Vec<&MigrationStatus> =
        statuses.iter().filter(|status| involves_own_group(&view, status)).collect();
    let reply = &mut call.reply;
    reply.array(shown.len());
    for status in shown {
        let is_export = is_source(&view, status);
        let state = match status.state {
            MigrationState::Done => "success",
            MigrationState::Failed => "failed",
            MigrationState::Cancelled => "cancelled",
            _ if !is_export => "receiving-snapshot",
            MigrationState::Waiting | MigrationState::Connecting => "connecting",
            MigrationState::Snapshotting => "snapshotting",
            MigrationState::Streaming => "replicating",
            MigrationState::Frozen => "failover-paused",
        };
        reply.map(12);
        for (name, text) in [
            ("name", status.id.to_string()),
            ("operation", if is_export { "EXPORT" } else { "IMPORT" }.to_owned()),
            ("slot_ranges", format_ranges(&status.slots)),
            ("target_node", status.target.to_string()),
            ("source_node", status.source.to_string()),
        ] {
            reply.bulk(name.as_bytes());
            reply.bulk(text.as_bytes());
        }
        for (name, ms) in [
            ("create_time", status.created_ms),
            ("last_update_time", status.updated_ms),
            ("last_ack_time", status.updated_ms),
        ] {
            reply.bulk(name.as_bytes());
            reply.integer((ms / 1000) as i64);
        }
        for (name, text) in [("state", state), ("message", &status.message)] {
            reply.bulk(name.as_bytes());
            reply.bulk(text.as_bytes());
        }
        for (name, number) in [("cow_size", 0), ("remaining_repl_size", status.unsent_bytes)] {
            reply.bulk(name.as_bytes());
            reply.integer(number as i64);
        }
    }
    Ok(())
}

/// Formats the slots as `first-last` ranges, even if a range has only one slot.
fn format_ranges(slots: &SlotSet) -> String {
    let ranges = slots.ranges().map(|range| format!("{}-{}", range.start(), range.end()));
    ranges.collect::<Vec<_>>().join(" ")
}

fn migration(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const UNKNOWN: Error = Error::Message("ERR unknown argument");
    let (view, _) = require_cluster_view(core)?;
    let (action, args) = (call.args[2].to_vec(), call.args);
    if is_keyword(&action, "IMPORT") {
        if args.len() % 2 == 0 {
            return Err(Error::Arity("cluster|migration"));
        }
        return match parse_import(&view, args) {
            Ok(new) => Ok(propose(vec![TopologyEntry::MigrationStart { migrations: vec![new] }])),
            Err(error) => reject(call, &error.to_string()),
        };
    }
    let is_status = is_keyword(&action, "STATUS");
    if !is_status && !is_keyword(&action, "CANCEL") {
        return Err(UNKNOWN);
    }
    let id = match (is_keyword(&args[3], "ID"), is_keyword(&args[3], "ALL"), args.len()) {
        (true, _, 5) => Some(String::from_utf8_lossy(&args[4]).into_owned()),
        (_, true, 4) => None,
        (true, ..) | (_, true, _) => return Err(Error::Arity("cluster|migration")),
        _ => return Err(UNKNOWN),
    };
    let is_match = |other: MigrationId| id.as_ref().is_none_or(|id| *id == other.to_string());
    if !is_status {
        let own = own_group(&view);
        let is_own =
            |other: &&SlotMigration| Some(other.source) == own || Some(other.target) == own;
        let migrations =
            view.topology.migrations().filter(is_own).filter(|other| is_match(other.id));
        let cancellations: Vec<TopologyEntry> =
            migrations.map(|other| TopologyEntry::MigrationCancel { id: other.id }).collect();
        if cancellations.is_empty() {
            call.reply.integer(0);
            return Ok(StartOutcome::Replied);
        }
        return Ok(propose(cancellations));
    }
    let statuses = all_migrations(core, &view, call.now.unix.0);
    let shown =
        statuses.iter().filter(|status| involves_own_group(&view, status) && is_match(status.id));
    let shown: Vec<&MigrationStatus> = shown.collect();
    call.reply.array(shown.len());
    shown
        .into_iter()
        .for_each(|status| write_redis_status(status, is_source(&view, status), &mut call.reply));
    Ok(StartOutcome::Replied)
}

/// Writes a migration in Redis' format.
fn write_redis_status(status: &MigrationStatus, is_export: bool, reply: &mut Reply<'_>) {
    let state = match status.state {
        MigrationState::Waiting => "none",
        MigrationState::Connecting => "connecting",
        MigrationState::Done => "completed",
        MigrationState::Failed => "failed",
        MigrationState::Cancelled => "canceled",
        _ if !is_export => "accumulate-buffer",
        MigrationState::Snapshotting => "send-bulk-and-stream",
        MigrationState::Streaming => "send-stream",
        MigrationState::Frozen => "handoff",
    };
    let slots = format_ranges(&status.slots);
    reply.map(12);
    for (name, text) in [
        ("id", &*status.id.to_string()),
        ("slots", &slots),
        ("source", &status.source.to_string()),
        ("dest", &status.target.to_string()),
        ("operation", if is_export { "migrate" } else { "import" }),
        ("state", state),
        ("last_error", &status.message),
    ] {
        reply.bulk(name.as_bytes());
        reply.bulk(text.as_bytes());
    }
    let ended = if status.state.is_active() { -1 } else { status.ended_ms as i64 };
    for (name, number) in [
        ("retries", status.retries as i64),
        ("create_time", status.created_ms as i64),
        ("start_time", status.created_ms as i64),
        ("end_time", ended),
        ("write_pause_ms", status.frozen_ms as i64),
    ] {
        reply.bulk(name.as_bytes());
        reply.integer(number);
    }
}

/// Parses `CLUSTER MIGRATION IMPORT` into a migration.
fn parse_import(view: &ClusterView, args: Args<'_>) -> Result<SlotMigration, SlotRequestError> {
    let own = own_group(view).ok_or("ERR slot migration not allowed on replica.")?;
    if view.topology.key_migrations().next().is_some() {
        let line = "ERR all slot states must be STABLE to start a slot migration task.";
        return Err(line.into());
    }
    let (slots, end) = parse_ranges(args, 3)?;
    if end < args.len() {
        return Err("ERR Invalid or out of range slot".into());
    }
    let mut source = None;
    for slot in slots.iter() {
        let number = slot.get();
        let owner = view.topology.owner(slot);
        let owner = owner.ok_or(SlotRequestError::UnassignedImport(number))?;
        if *source.get_or_insert(owner) != owner {
            return Err("ERR slots belong to different source nodes".into());
        }
        if view.topology.migrations().any(|other| other.slots.contains(slot)) {
            return Err(SlotRequestError::OverlappingImport(number));
        }
    }
    let from = source.and_then(|node| view.topology.group_of(node)).map(|group| group.id);
    let from = from.filter(|from| *from != own);
    let from = from.ok_or("ERR this node is already the owner of the slot range")?;
    if view.topology.is_replacing_lost_node(view.me) {
        return Err(super::TARGET_IS_REPLACING.into());
    }
    Ok(new_migration(slots, from, own))
}

/// Replies with the ID of the new migration, or the number of cancelled ones.
fn merge_migration(
    core: &mut Core,
    call: &MergeCall<'_>,
    _: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    if !is_keyword(&call.args[2], "IMPORT") {
        // The result of the background job.
        return reply.integer(call.merge_arg);
    }
    let slots = parse_ranges(call.args, 3).ok().map(|(slots, _)| slots);
    let id = require_cluster_view(core).ok().and_then(|(view, _)| {
        let own = own_group(&view);
        let is_match = |other: &&SlotMigration| {
            Some(other.target) == own && Some(&other.slots) == slots.as_ref()
        };
        view.topology.migrations().find(is_match).map(|other| other.id)
    });
    // The migration may have finished already.
    let migrations = core.shared().cluster.migrations.statuses();
    let id = id.or_else(|| migrations.first().map(|status| status.id));
    reply.bulk(id.map(|id| id.to_string()).unwrap_or_default().as_bytes());
}

/// For one attempt at a migration, `TAKE` prepares this node as the target, `FEED` marks this
/// connection as carrying the keys, `READY` confirms that all have arrived, and `HAVE` waits until
/// the migration has ended. `LIST` lets the node's own threads list keys of slots, which they
/// can then delete on that connection until the next failover. `TIME` replies with the
/// point that a write would have in its backup now.
fn begin_syncslots(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const MIGRATION_ENDED: Error =
        Error::Message("ERR This move of slots has ended, or keys were removed");
    let (view, _) = require_cluster_view(core)?;
    let arg = &call.args[2];
    if is_keyword(arg, "LIST") && call.args.len() == 5 && call.session.is_internal() {
        let epoch = view.topology.group_of(view.me).map_or(0, |group| group.primary_epoch);
        call.session.bind_to_election(epoch);
        return Ok(StartOutcome::FanOut);
    }
    if is_keyword(arg, "SOURCE") {
        return admit_source(core, call);
    }
    if is_keyword(arg, "TIME") && call.args.len() == 3 {
        let point = core.shared().backup_clock.request_point(call.now.unix.0);
        call.reply.array(2);
        call.reply.integer(point.timeline_ms as i64);
        call.reply.integer(point.unix_ms as i64);
        return Ok(StartOutcome::Replied);
    }
    let text = |at: usize| call.args.get(at).and_then(|arg| std::str::from_utf8(arg).ok());
    let id = text(3).and_then(|id| id.parse::<MigrationId>().ok()).ok_or(Error::Syntax)?;
    let attempt = text(4).and_then(|attempt| attempt.parse().ok()).ok_or(Error::Syntax)?;
    let is_match =
        |incoming: &&Arc<IncomingMigration>| incoming.id == id && incoming.attempt == attempt;
    match arg {
        arg if is_keyword(arg, "TAKE") => {
            Ok(StartOutcome::BackgroundJob(JobTask::ImportSlots { id, attempt }))
        }
        arg if is_keyword(arg, "HAVE") => {
            Ok(StartOutcome::BackgroundJob(JobTask::AwaitSlotMigration(id)))
        }
        arg if is_keyword(arg, "FEED") => {
            let incoming =
                core.incoming_migrations().iter().find(is_match).cloned().ok_or(MIGRATION_ENDED)?;
            call.session.attach_migration(incoming);
            call.reply.ok();
            Ok(StartOutcome::Replied)
        }
        arg if is_keyword(arg, "READY") => {
            let incoming = core.incoming_migrations().iter().find(is_match);
            incoming.filter(|incoming| incoming.try_mark_ready()).ok_or(MIGRATION_ENDED)?;
            call.reply.ok();
            Ok(StartOutcome::Replied)
        }
        _ => Err(Error::Syntax),
    }
}

/// `CLUSTER SYNCSLOTS SOURCE node since generation`: `since` is the config epoch of the source's
/// election, and connections of its other generations are refused from now on. The named node's
/// `MIGRATE` sends keys over this connection ([`crate::shared::cluster::migration::keys`]).
fn admit_source(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const GENERATION_BYTES_MAX: usize = 64;
    let (view, _) = require_cluster_view(core)?;
    let generation = call.args.get(5).filter(|arg| arg.len() <= GENERATION_BYTES_MAX);
    let generation = generation.filter(|_| call.args.len() == 6).ok_or(Error::Syntax)?;
    let since = number::parse_u64(&call.args[4]).ok_or(Error::Syntax)?;
    let Some(source) = node(&view, &call.args[3]) else {
        return reject(call, &unknown_node(&call.args[3]));
    };
    let group = view.topology.group_of(source);
    if group.is_none_or(|group| group.primary != source || group.primary_epoch != since) {
        return Err(Error::Message("TRYAGAIN The source is not known as a primary here"));
    }
    let token =
        core.shared().cluster.migrations.key_migrations.admit_source(source, since, generation);
    call.session.fencing_token = Some(Box::new(token));
    // All cores forward what they accepted from older connections before the source continues.
    Ok(StartOutcome::FanOut)
}

/// The slots of `LIST` that a core owns, and the most keys to list.
fn parse_list(core: &Core, call: &CoreCall<'_>) -> (Vec<SlotId>, usize) {
    let slots = std::str::from_utf8(&call.args[4]).ok().and_then(|text| text.parse().ok());
    let (slots, limit): (SlotSet, _) =
        (slots.unwrap_or_default(), number::parse_u64(&call.args[3]));
    let own: Vec<SlotId> =
        slots.iter().filter(|slot| core.core_of_slot(*slot) == core.id()).collect();
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(1);
    (own, limit)
}

fn plan_sync(core: &Core, call: &CoreCall<'_>) {
    if is_keyword(&call.args[2], "LIST") {
        let (own, limit) = parse_list(core, call);
        core.shard().fetch_keys_in_slots(DbId(0), &own, limit);
    }
}

fn sync_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    if !is_keyword(&call.args[2], "LIST") {
        return refresh_topology(core, call);
    }
    let (own, limit) = parse_list(core, call);
    let (keys, has_more) = core.shard_mut().keys_in_slots(DbId(0), own.into_iter(), limit);
    CoreReport { core: core.id(), payload: ReportPayload::SlotKeys(Ok((has_more.into(), keys))) }
}

/// Replies OK or, for LIST, with a flag for whether there may be more keys and a batch of keys.
fn merge_sync(
    _: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    if !is_keyword(&call.args[2], "LIST") {
        reply.ok();
        return None;
    }
    let (mut any_has_more, mut all_keys) = (0, Vec::new());
    for report in reports {
        if let ReportPayload::SlotKeys(Ok((has_more, mut keys))) = report.payload {
            any_has_more |= has_more;
            all_keys.append(&mut keys);
        }
    }
    reply.array(2);
    reply.integer(any_has_more as i64);
    reply.array(all_keys.len());
    all_keys.iter().for_each(|key| reply.bulk(key));
    None
}
