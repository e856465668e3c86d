//! The CLUSTER subcommands that count and list the keys of a slot. The core that owns the slot
//! executes them.

use eagle_resp::{Args, Reply, number};
use eagle_shard::{
    call::DbId,
    command::args::is_keyword,
    compact_sort::CompactSort,
    error::Error,
    slot::{SLOT_COUNT, SlotId},
};

use super::{parse_slot, require_cluster_view};
use crate::core::{
    Core,
    blocked::timers::ReplyDelay,
    call::{
        CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_subcommand_arity_error,
    },
    connection::Session,
    rpc::report::{CoreReport, ReportPayload},
};

pub(super) const COUNT: NodeHandler = NodeHandler::AllCoresPlanned {
    begin: count,
    plan: plan_count,
    per_core: count_each,
    merge: count_merge,
};
pub(super) const GET: NodeHandler = NodeHandler::AllCoresPlanned {
    begin: get,
    plan: plan_get,
    per_core: get_each,
    merge: get_merge,
};
pub(super) const STATS: NodeHandler = NodeHandler::AllCoresPlanned {
    begin: stats,
    plan: plan_stats,
    per_core: stats_each,
    merge: stats_merge,
};

/// Cluster mode has only database 0.
const DB: DbId = DbId(0);

pub(super) fn keyslot(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if !core.config().cluster.is_enabled {
        return Err(super::CLUSTER_DISABLED);
    }
    call.reply.integer(i64::from(SlotId::of(&call.args[2]).get()));
    Ok(())
}

/// Parses the slot argument.
fn parse_slot_arg(args: Args<'_>, error_line: &'static str) -> Result<SlotId, Error> {
    number::parse_i64(&args[2]).ok_or(Error::NotInteger)?;
    parse_slot(&args[2]).map_err(|_| Error::Message(error_line))
}

fn count(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    require_cluster_view(core)?;
    let slot = parse_slot_arg(call.args, "ERR Invalid slot")?;
    Ok(send_to_owner(core, call.session, slot))
}

/// Runs the command on the slot's core, at a point where no transaction or script is in progress.
fn send_to_owner(core: &Core, session: &Session, slot: SlotId) -> StartOutcome {
    // `LockAllAndRestart` locks all keys and calls this again, with `keys_are_locked` true.
    if session.keys_are_locked() {
        StartOutcome::FanOutTo(vec![core.core_of_slot(slot)])
    } else {
        StartOutcome::LockAllAndRestart
    }
}

fn plan_count(core: &Core, call: &CoreCall<'_>) {
    if let Ok(slot) = parse_slot(&call.args[2]) {
        core.shard().fetch_slot_count(DB, slot);
    }
}

fn count_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let count = parse_slot(&call.args[2]).map_or(0, |slot| core.shard_mut().len_in_slot(DB, slot));
    CoreReport { core: core.id(), payload: ReportPayload::Counts(vec![count as u64]) }
}

fn count_merge(
    _: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    reply.integer(counts(reports).sum::<u64>() as i64);
    None
}

fn counts(reports: Vec<CoreReport>) -> impl Iterator<Item = u64> {
    reports.into_iter().flat_map(|report| match report.payload {
        ReportPayload::Counts(counts) => counts,
        other => unreachable!("expected counts, got {other:?}"),
    })
}

fn get(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const INVALID: &str = "ERR Invalid slot or number of keys";
    require_cluster_view(core)?;
    number::parse_i64(&call.args[3]).ok_or(Error::NotInteger)?;
    let slot = parse_slot_arg(call.args, INVALID)?;
    number_of_keys(call.args).ok_or(Error::Message(INVALID))?;
    Ok(send_to_owner(core, call.session, slot))
}

fn number_of_keys(args: Args<'_>) -> Option<usize> {
    usize::try_from(number::parse_i64(&args[3])?).ok()
}

fn plan_get(core: &Core, call: &CoreCall<'_>) {
    if let (Ok(slot), Some(count)) = (parse_slot(&call.args[2]), number_of_keys(call.args)) {
        core.shard().fetch_keys_in_slot(DB, slot, count);
    }
}

fn get_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let keys = match (parse_slot(&call.args[2]), number_of_keys(call.args)) {
        (Ok(slot), Some(count)) => core.shard_mut().keys_in_slot(DB, slot, count),
        _ => Vec::new(),
    };
    CoreReport { core: core.id(), payload: ReportPayload::Names(keys) }
}

fn get_merge(
    _: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    for report in reports {
        let ReportPayload::Names(keys) = report.payload else { unreachable!("expected key names") };
        reply.array(keys.len());
        keys.iter().for_each(|key| reply.bulk(key));
    }
    None
}

/// The slot selection of `CLUSTER SLOT-STATS`.
#[derive(Debug, PartialEq, Eq)]
enum SlotStatsFilter {
    /// The slots in this range that the node owns.
    Range(u16, u16),
    /// The first `count` of the node's slots, ordered by key count.
    Order { count: usize, is_descending: bool },
}

impl SlotStatsFilter {
    /// Returns `None` if the arguments are not a filter.
    fn parse(args: Args<'_>) -> Result<Option<Self>, Error> {
        const LIMIT: Error = Error::Message(
            "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).",
        );
        if is_keyword(&args[2], "SLOTSRANGE") && args.len() == 5 {
            return Ok(Some(Self::Range(parse_slot(&args[3])?.get(), parse_slot(&args[4])?.get())));
        }
        if !is_keyword(&args[2], "ORDERBY") {
            return Ok(None);
        }
        if !is_keyword(&args[3], "KEY-COUNT") {
            return Err(Error::Message("ERR Unrecognized sort metric for ORDERBY."));
        }
        let (mut limit, mut order, mut at) = (None, None, 4);
        while let Some(arg) = args.get(at) {
            let is_new = if is_keyword(arg, "LIMIT") {
                at += 1;
                let count = number::parse_i64(args.get(at).ok_or(Error::Syntax)?);
                let count = count.and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|count| (1..=SLOT_COUNT).contains(count)).ok_or(LIMIT)?;
                limit.replace(count).is_none()
            } else if is_keyword(arg, "ASC") || is_keyword(arg, "DESC") {
                order.replace(is_keyword(arg, "DESC")).is_none()
            } else {
                return Err(Error::Syntax);
            };
            if !is_new {
                return Err(Error::Message(
                    "ERR Multiple filters of the same type are disallowed.",
                ));
            }
            at += 1;
        }
        Ok(Some(Self::Order {
            count: limit.unwrap_or(SLOT_COUNT),
            is_descending: order.unwrap_or(true),
        }))
    }
}

fn stats(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    require_cluster_view(core)?;
    match SlotStatsFilter::parse(call.args)? {
        Some(SlotStatsFilter::Range(first, last)) if first > last => {
            let line =
                format!("ERR Start slot number {first} is greater than end slot number {last}");
            call.reply.error_bytes(line.as_bytes());
            Ok(StartOutcome::Replied)
        }
        Some(_) => Ok(StartOutcome::FanOut),
        None => {
            reply_subcommand_arity_error(call, "CLUSTER");
            Ok(StartOutcome::Replied)
        }
    }
}

/// The selected slots that a core owns.
fn selected_slots(core: &Core, args: Args<'_>) -> Vec<SlotId> {
    let filter = SlotStatsFilter::parse(args).ok().flatten();
    let slots = require_cluster_view(core)
        .map(|(view, _)| view.topology.slots_of(view.me))
        .unwrap_or_default();
    let is_selected = |slot: &SlotId| match &filter {
        Some(SlotStatsFilter::Range(first, last)) => (*first..=*last).contains(&slot.get()),
        _ => true,
    };
    slots.iter().filter(|slot| is_selected(slot) && core.core_of_slot(*slot) == core.id()).collect()
}

fn plan_stats(core: &Core, call: &CoreCall<'_>) {
    selected_slots(core, call.args).into_iter().all(|slot| core.shard().fetch_slot_count(DB, slot));
}

/// Each reported number packs the slot into its upper 32 bits and the key count into the lower.
fn stats_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let mut counts = Vec::new();
    for slot in selected_slots(core, call.args) {
        let count = core.shard_mut().len_in_slot(DB, slot) as u64;
        counts.push(u64::from(slot.get()) << 32 | count);
    }
    CoreReport { core: core.id(), payload: ReportPayload::Counts(counts) }
}

fn stats_merge(
    _: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    let split = |number: u64| (number >> 32, number & u64::from(u32::MAX));
    let mut slots: Vec<(u64, u64)> = counts(reports).map(split).collect();
    slots.compact_sort();
    if let Ok(Some(SlotStatsFilter::Order { count, is_descending })) =
        SlotStatsFilter::parse(call.args)
    {
        slots.compact_sort_by_key(|(_, keys)| if is_descending { u64::MAX - keys } else { *keys });
        slots.truncate(count);
    }
    reply.array(slots.len());
    for (slot, keys) in slots {
        reply.array(2);
        reply.integer(slot as i64);
        reply.map(1);
        reply.bulk(b"key-count");
        reply.integer(keys as i64);
    }
    None
}
