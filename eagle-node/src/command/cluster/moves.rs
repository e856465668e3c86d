//! Atomic slot migration commands: the `CLUSTER MIGRATESLOTS` family as in Valkey 9, and `CLUSTER
//! MIGRATION` as in Redis 8.4. `CLUSTER SYNCSLOTS` is the protocol between the nodes of a
//! migration.
//!
//! ```text
//!  MIGRATESLOTS at the source ─┐
//!  MIGRATION IMPORT at the ────┴─▶ a Raft entry ─▶ the source's migration thread
//!  target
//! ```

use std::sync::Arc;

use eagle_resp::{Args, Reply, number};
use eagle_shard::{call::DbId, command::args::is, error::Error, slot::SlotId};

use super::{node, slot, unknown_node, view};
use crate::{
    config::Config,
    core::{
        Core,
        call::{
            Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, merge_ok, refuse,
        },
        jobs::{ClusterChange, Task},
    },
    shared::cluster::{
        View,
        migration::{MoveState, MoveStatus, Take},
    },
    topology::{Entry, GroupId, MoveId, SlotMove, SlotSet},
};

pub(super) const MIGRATE: NodeRun =
    NodeRun::Every { begin: migrate, each: follow, merge: merge_ok };
pub(super) const CANCEL: NodeRun = NodeRun::Every { begin: cancel, each: follow, merge: merge_ok };
pub(super) const MIGRATION: NodeRun =
    NodeRun::Every { begin: migration, each: follow, merge: say_migration };
pub(super) const SYNC: NodeRun = NodeRun::Every { begin: sync, each: sync_each, merge: say_synced };

fn follow(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.follow_cluster(call.now);
    CoreReport { core: core.id(), part: Report::Done }
}

fn log(_: &Config, args: Args<'_>) {
    let words: Vec<_> = args.iter().skip(1).take(6).map(String::from_utf8_lossy).collect();
    tracing::info!("a client changed slot migrations: {}", words.join(" "));
}

fn ask(entries: Vec<Entry>) -> Begin {
    let changes = entries.into_iter().map(ClusterChange::Change).collect();
    Begin::BackgroundJob(Task::Cluster(changes), log)
}

fn say(core: &mut Core, call: &mut NodeCall<'_>, line: &str) -> Result<Begin, Error> {
    refuse(core, call, line.as_bytes());
    Ok(Begin::Replied)
}

/// The group whose primary is this node, if any.
fn own_group(view: &View) -> Option<GroupId> {
    let group = view.topology.group_of(view.me)?;
    (group.primary == view.me).then_some(group.id)
}

fn new_move(slots: SlotSet, from: GroupId, into: GroupId) -> SlotMove {
    let id = MoveId::new(std::array::from_fn(|_| fastrand::u8(..)));
    SlotMove { id, slots, from, into, attempt: None }
}

/// Parses pairs of first and last slots, up to the first non-numeric argument. Returns the slots
/// and that argument's index, or an error line.
fn ranges(args: Args<'_>, mut at: usize) -> Result<(SlotSet, usize), String> {
    let line = |error: Error| {
        let mut line = String::new();
        error.write(&mut line);
        line
    };
    let mut slots: Vec<SlotId> = Vec::new();
    while let Some(word) = args.get(at).filter(|word| number::parse_i64(word).is_some()) {
        let first = slot(word).map_err(line)?.get();
        let last = args.get(at + 1).ok_or("ERR No end slot for final slot range")?;
        let last = slot(last).map_err(line)?.get();
        if first > last {
            return Err(format!(
                "ERR Start slot number {first} is greater than end slot number {last}."
            ));
        }
        if let Some(twice) = slots.iter().find(|slot| (first..=last).contains(&slot.get())) {
            return Err(format!("ERR Slot {} specified multiple times", twice.get()));
        }
        slots.extend((first..=last).filter_map(SlotId::new));
        at += 2;
    }
    if slots.is_empty() {
        return Err("ERR No slot ranges specified".to_owned());
    }
    Ok((slots.into_iter().collect(), at))
}

fn migrate(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let (view, _) = view(core)?;
    match migrated(&view, call.args) {
        Ok(moves) => Ok(ask(vec![Entry::MoveBegin { moves }])),
        Err(line) => say(core, call, &line),
    }
}

/// valkey-cli 9.1 sends a keyword with the zero byte that ends a C string, and Valkey accepts that.
fn is_keyword(word: &[u8], keyword: &str) -> bool {
    is(word.strip_suffix(b"\0").unwrap_or(word), keyword)
}

/// Parses `CLUSTER MIGRATESLOTS` into migrations, or returns an error line.
fn migrated(view: &View, args: Args<'_>) -> Result<Vec<SlotMove>, String> {
    const SYNTAX: &str = "ERR syntax error";
    let own = own_group(view).ok_or("ERR Slot migration can only be used on primary nodes.")?;
    for (slot, by_hand) in view.topology.all_moving() {
        if by_hand.into.is_some_and(|(into, _)| into == view.me) {
            return Err("ERR Slots are being manually imported".to_owned());
        }
        if by_hand.to.is_some() && view.topology.owner(slot) == Some(view.me) {
            return Err("ERR Slots are being manually migrated".to_owned());
        }
    }
    let (mut moves, mut at): (Vec<SlotMove>, usize) = (Vec::new(), 2);
    while let Some(word) = args.get(at) {
        if !is_keyword(word, "SLOTSRANGE") {
            return Err(SYNTAX.to_owned());
        }
        let (slots, next) = ranges(args, at + 1)?;
        for slot in slots.iter() {
            let number = slot.get();
            match view.topology.owner(slot) {
                None => return Err(format!("ERR Slot {number} has no node served.")),
                Some(owner) if owner != view.me => {
                    return Err("ERR Slots are not served by this node.".to_owned());
                }
                Some(_) => {}
            }
            if view.topology.moves().any(|of| of.slots.has(slot)) {
                return Err(format!("ERR I am already migrating slot {number}."));
            }
            if moves.iter().any(|of| of.slots.has(slot)) {
                return Err("ERR Slot ranges in migrations overlap".to_owned());
            }
        }
        let named = args.get(next).filter(|word| is_keyword(word, "NODE")).and(args.get(next + 1));
        let name = named.ok_or(SYNTAX)?;
        let Some(to) = node(view, name) else {
            return Err(format!("ERR Unknown node name: {}", String::from_utf8_lossy(name)));
        };
        let group = view.topology.group_of(to).filter(|group| group.primary == to);
        let into = group.ok_or("ERR Target node is not a primary.")?.id;
        if into == own {
            return Err("ERR Target node can not be this node.".to_owned());
        }
        if view.topology.is_replacing(to) {
            return Err(super::REPLACING.to_owned());
        }
        moves.push(new_move(slots, own, into));
        at = next + 2;
    }
    Ok(moves)
}

fn cancel(core: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let (view, _) = view(core)?;
    let own = own_group(&view);
    let moves = view.topology.moves().filter(|of| Some(of.from) == own);
    let stops: Vec<Entry> = moves.map(|of| Entry::MoveStop { id: of.id }).collect();
    if stops.is_empty() {
        return Err(Error::Line("ERR No migrations ongoing"));
    }
    Ok(ask(stops))
}

/// The migrations of this node's group, newest first.
fn all(core: &Core, view: &View, unix_ms: u64) -> Arc<Vec<MoveStatus>> {
    let moves = &core.shared().cluster.moves;
    moves.follow(view, unix_ms);
    moves.log()
}

fn is_of(view: &View, status: &MoveStatus) -> bool {
    let own = view.topology.group_of(view.me).map(|group| group.id);
    let is_own = |node| view.topology.group_of(node).map(|group| group.id) == own;
    is_own(status.source) || is_own(status.target)
}

/// Whether this node's group is the source of the migration.
fn gives(view: &View, status: &MoveStatus) -> bool {
    view.topology.group_of(view.me).is_some_and(|group| group.has(status.source))
}

pub(super) fn show(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = view(core)?;
    let all = all(core, &view, call.now.unix.0);
    let shown: Vec<&MoveStatus> = all.iter().filter(|status| is_of(&view, status)).collect();
    let reply = &mut call.reply;
    reply.array(shown.len());
    for status in shown {
        let gives = gives(&view, status);
        let state = match status.state {
            MoveState::Done => "success",
            MoveState::Failed => "failed",
            MoveState::Cancelled => "cancelled",
            _ if !gives => "receiving-snapshot",
            MoveState::Waiting | MoveState::Connecting => "connecting",
            MoveState::Copying => "snapshotting",
            MoveState::Streaming => "replicating",
            MoveState::Holding => "failover-paused",
        };
        reply.map(12);
        for (name, text) in [
            ("name", status.id.to_string()),
            ("operation", if gives { "EXPORT" } else { "IMPORT" }.to_owned()),
            ("slot_ranges", spans(&status.slots)),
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
fn spans(slots: &SlotSet) -> String {
    let spans = slots.ranges().map(|range| format!("{}-{}", range.start(), range.end()));
    spans.collect::<Vec<_>>().join(" ")
}

fn migration(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    const UNKNOWN: Error = Error::Line("ERR unknown argument");
    let (view, _) = view(core)?;
    let (deed, args) = (call.args[2].to_vec(), call.args);
    if is(&deed, "IMPORT") {
        if args.len() % 2 == 0 {
            return Err(Error::Arity("cluster|migration"));
        }
        return match imported(&view, args) {
            Ok(new) => Ok(ask(vec![Entry::MoveBegin { moves: vec![new] }])),
            Err(line) => say(core, call, &line),
        };
    }
    let is_status = is(&deed, "STATUS");
    if !is_status && !is(&deed, "CANCEL") {
        return Err(UNKNOWN);
    }
    let id = match (is(&args[3], "ID"), is(&args[3], "ALL"), args.len()) {
        (true, _, 5) => Some(String::from_utf8_lossy(&args[4]).into_owned()),
        (_, true, 4) => None,
        (true, ..) | (_, true, _) => return Err(Error::Arity("cluster|migration")),
        _ => return Err(UNKNOWN),
    };
    let is_it = |other: MoveId| id.as_ref().is_none_or(|id| *id == other.to_string());
    if !is_status {
        let own = own_group(&view);
        let is_own = |of: &&SlotMove| Some(of.from) == own || Some(of.into) == own;
        let moves = view.topology.moves().filter(is_own).filter(|of| is_it(of.id));
        let stops: Vec<Entry> = moves.map(|of| Entry::MoveStop { id: of.id }).collect();
        if stops.is_empty() {
            call.reply.integer(0);
            return Ok(Begin::Replied);
        }
        return Ok(ask(stops));
    }
    let all = all(core, &view, call.now.unix.0);
    let shown = all.iter().filter(|status| is_of(&view, status) && is_it(status.id));
    let shown: Vec<&MoveStatus> = shown.collect();
    call.reply.array(shown.len());
    shown.into_iter().for_each(|status| show_task(status, gives(&view, status), &mut call.reply));
    Ok(Begin::Replied)
}

/// Writes a migration in Redis' format.
fn show_task(status: &MoveStatus, gives: bool, reply: &mut Reply<'_>) {
    let state = match status.state {
        MoveState::Waiting => "none",
        MoveState::Connecting => "connecting",
        MoveState::Done => "completed",
        MoveState::Failed => "failed",
        MoveState::Cancelled => "canceled",
        _ if !gives => "accumulate-buffer",
        MoveState::Copying => "send-bulk-and-stream",
        MoveState::Streaming => "send-stream",
        MoveState::Holding => "handoff",
    };
    let slots = spans(&status.slots);
    reply.map(12);
    for (name, text) in [
        ("id", &*status.id.to_string()),
        ("slots", &slots),
        ("source", &status.source.to_string()),
        ("dest", &status.target.to_string()),
        ("operation", if gives { "migrate" } else { "import" }),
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
        ("write_pause_ms", status.held_ms as i64),
    ] {
        reply.bulk(name.as_bytes());
        reply.integer(number);
    }
}

/// Parses `CLUSTER MIGRATION IMPORT` into a migration, or returns an error line.
fn imported(view: &View, args: Args<'_>) -> Result<SlotMove, String> {
    let own = own_group(view).ok_or("ERR slot migration not allowed on replica.")?;
    if view.topology.all_moving().next().is_some() {
        let line = "ERR all slot states must be STABLE to start a slot migration task.";
        return Err(line.to_owned());
    }
    let (slots, end) = ranges(args, 3)?;
    if end < args.len() {
        return Err("ERR Invalid or out of range slot".to_owned());
    }
    let mut source = None;
    for slot in slots.iter() {
        let number = slot.get();
        let owner = view.topology.owner(slot);
        let owner = owner.ok_or_else(|| format!("ERR slot has no owner: {number}"))?;
        if *source.get_or_insert(owner) != owner {
            return Err("ERR slots belong to different source nodes".to_owned());
        }
        if view.topology.moves().any(|of| of.slots.has(slot)) {
            return Err(format!("ERR overlapping import exists for slot range: {number}-{number}"));
        }
    }
    let from = source.and_then(|node| view.topology.group_of(node)).map(|group| group.id);
    let from = from.filter(|from| *from != own);
    let from = from.ok_or("ERR this node is already the owner of the slot range")?;
    Ok(new_move(slots, from, own))
}

/// Replies with the ID of the new migration, or the number of cancelled ones.
fn say_migration(core: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    if !is(&call.args[2], "IMPORT") {
        return reply.integer(call.note);
    }
    let slots = ranges(call.args, 3).map(|(slots, _)| slots);
    let id = view(core).ok().and_then(|(view, _)| {
        let own = own_group(&view);
        let is_it = |of: &&SlotMove| Some(of.into) == own && Ok(&of.slots) == slots.as_ref();
        view.topology.moves().find(is_it).map(|of| of.id)
    });
    // The migration may have finished already.
    let moves = core.shared().cluster.moves.log();
    let id = id.or_else(|| moves.first().map(|status| status.id));
    reply.bulk(id.map(|id| id.to_string()).unwrap_or_default().as_bytes());
}

fn sync(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    const OVER: Error = Error::Line("ERR This move of slots has ended, or keys were removed");
    view(core)?;
    let word = &call.args[2];
    if is(word, "LIST") && call.args.len() == 5 && call.session.is_of_node() {
        return Ok(Begin::FanOut);
    }
    if is(word, "SOURCE") {
        return admit_source(core, call);
    }
    let text = |at: usize| call.args.get(at).and_then(|word| std::str::from_utf8(word).ok());
    let id = text(3).and_then(|id| id.parse::<MoveId>().ok()).ok_or(Error::Syntax)?;
    let number = text(4).and_then(|number| number.parse().ok()).ok_or(Error::Syntax)?;
    let is_it = |take: &&Arc<Take>| take.id == id && take.attempt == number;
    match word {
        word if is(word, "TAKE") => {
            Ok(Begin::BackgroundJob(Task::TakeSlots { id, number }, |_, _| {}))
        }
        word if is(word, "HAVE") => Ok(Begin::BackgroundJob(Task::AwaitSlots(id), |_, _| {})),
        word if is(word, "FEED") => {
            let take = core.takes().iter().find(is_it).cloned().ok_or(OVER)?;
            call.session.feed(take);
            call.reply.ok();
            Ok(Begin::Replied)
        }
        word if is(word, "READY") => {
            let take = core.takes().iter().find(is_it);
            take.filter(|take| take.is_ready()).ok_or(OVER)?;
            call.reply.ok();
            Ok(Begin::Replied)
        }
        _ => Err(Error::Syntax),
    }
}

/// `CLUSTER SYNCSLOTS SOURCE node since generation`: the named node's `MIGRATE` sends keys over
/// this connection ([`crate::shared::cluster::migration::keys`]).
fn admit_source(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    const GENERATION_BYTES_MAX: usize = 64;
    let (view, _) = view(core)?;
    let generation = call.args.get(5).filter(|word| word.len() <= GENERATION_BYTES_MAX);
    let generation = generation.filter(|_| call.args.len() == 6).ok_or(Error::Syntax)?;
    let since = number::parse_u64(&call.args[4]).ok_or(Error::Syntax)?;
    let Some(source) = node(&view, &call.args[3]) else {
        return say(core, call, &unknown_node(&call.args[3]));
    };
    let group = view.topology.group_of(source);
    if group.is_none_or(|group| group.primary != source || group.since != since) {
        return Err(Error::Line("TRYAGAIN The source is not known as a primary here"));
    }
    let token = core.shared().cluster.moves.keys.admit(source, since, generation);
    call.session.fencing_token = Some(Box::new(token));
    // All cores forward what they accepted from older connections before the source continues.
    Ok(Begin::FanOut)
}

fn sync_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    if !is(&call.args[2], "LIST") {
        return follow(core, call);
    }
    let slots = std::str::from_utf8(&call.args[4]).ok().and_then(|text| text.parse().ok());
    let (slots, most): (SlotSet, _) = (slots.unwrap_or_default(), number::parse_u64(&call.args[3]));
    let own: Vec<SlotId> = slots.iter().filter(|slot| core.core_of(*slot) == core.id()).collect();
    let most = most.and_then(|most| usize::try_from(most).ok()).unwrap_or(1);
    let (keys, goes_on) = core.shard_mut().keys_in_slots(DbId(0), own.into_iter(), most);
    CoreReport { core: core.id(), part: Report::Scanned(Ok((goes_on.into(), keys))) }
}

/// Replies OK or, for LIST, with a flag for whether there may be more keys and a batch of keys.
fn say_synced(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    if !is(&call.args[2], "LIST") {
        return reply.ok();
    }
    let (mut may_go_on, mut all) = (0, Vec::new());
    for report in reports {
        if let Report::Scanned(Ok((goes_on, mut keys))) = report.part {
            may_go_on |= goes_on;
            all.append(&mut keys);
        }
    }
    reply.array(2);
    reply.integer(may_go_on as i64);
    reply.array(all.len());
    all.iter().for_each(|key| reply.bulk(key));
}
