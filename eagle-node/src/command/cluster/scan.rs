//! CLUSTERSCAN: iterates over the keys of the whole cluster, in slot order.
//!
//! ```text
//!  0 ─▶ 0-{06S}-0 ─▶ 1f3b-{06S}-96 ─▶ 0-{Qi}-0 ─▶ ... ─▶ 0
//!       │ │     └ the scan position within these slots
//!       │ └ a hash tag of the first slot, by which clients find its owner
//!       └ identifies who issued the position: another node restarts these slots
//! ```
//!
//! A long run of consecutive slots on one node is scanned together, shard by shard, like `SCAN`. If
//! that range changes meanwhile, its scan restarts.

use std::sync::LazyLock;

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    call::DbId,
    command::{
        args::is_keyword,
        scan::{fetch_scan, parse_count, pattern_slot, scan_slot, scan_slots},
    },
    dash::CURSOR_BITS,
    error::Error,
    slot::{SLOT_COUNT, SlotId},
};

use super::{parse_slot, require_cluster_view};
use crate::{
    core::{
        Core,
        blocked::timers::ReplyDelay,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
        rpc::report::{CoreReport, ReportPayload},
    },
    origin::{CoreId, TurnTime},
};

/// Shorter ranges are scanned slot by slot, which reads 1/256 of a shard's keys per slot.
const RANGE_SLOTS_MIN: u16 = 256;

pub(super) const SCAN: NodeHandler = NodeHandler::AllCoresPlanned { begin, plan, per_core, merge };

/// A short hash tag for each slot: the first alphanumeric string that hashes to it.
static SLOT_TAGS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let letters = || ('0'..='9').chain('A'..='Z').chain('a'..='z');
    let (mut tags, mut untagged) = (vec![String::new(); SLOT_COUNT], SLOT_COUNT);
    let mut candidates = vec![String::new()];
    while untagged > 0 {
        candidates = candidates
            .iter()
            .flat_map(|candidate| letters().map(move |letter| format!("{candidate}{letter}")))
            .collect();
        for candidate in &candidates {
            let text = &mut tags[SlotId::of(candidate.as_bytes()).index()];
            if text.is_empty() {
                candidate.clone_into(text);
                untagged -= 1;
            }
        }
    }
    tags
});

/// The parsed arguments of CLUSTERSCAN.
struct ClusterScanArgs {
    /// The cursor's slot; `None` at the start of the scan.
    slot: Option<SlotId>,
    /// Identifies the node and range that issued the cursor.
    fingerprint: u64,
    /// The scan position within the slot.
    cursor: u64,
    /// The only slot to scan, if `SLOT` or the pattern implies one.
    only_slot: Option<SlotId>,
    /// `SLOT` and the pattern imply different slots, so no key matches.
    matches_nothing: bool,
    /// The remaining options, in the form of a `SCAN` command.
    options: OwnedArgs,
}

impl ClusterScanArgs {
    fn parse(args: Args<'_>) -> Result<Self, Error> {
        let mut only_slot = None;
        let mut options: OwnedArgs = [&b"SCAN"[..], b"0"].into_iter().collect();
        for at in (2..args.len()).step_by(2) {
            let pair = args.from(at);
            if !is_keyword(&pair[0], "SLOT") {
                options.extend(pair.first(pair.len().min(2)).iter());
            } else if only_slot.replace(parse_slot(pair.get(1).ok_or(Error::Syntax)?)?).is_some() {
                return Err(Error::Syntax);
            }
        }
        parse_count(options.as_args())?;
        let (slot, fingerprint, cursor) = match &args[1] {
            b"0" => (None, 0, 0),
            cursor => {
                let (slot, fingerprint, cursor) =
                    parse_cursor(cursor).ok_or(Error::InvalidCursor)?;
                (Some(slot), fingerprint, cursor)
            }
        };
        if only_slot.is_some_and(|only_slot| slot.is_some_and(|slot| slot != only_slot)) {
            return Err(Error::Message("ERR the cursor is of another slot than SLOT names"));
        }
        let matched = pattern_slot(options.as_args());
        let matches_nothing =
            only_slot.zip(matched).is_some_and(|(only_slot, matched)| only_slot != matched);
        Ok(Self {
            slot,
            fingerprint,
            cursor,
            only_slot: only_slot.or(matched),
            matches_nothing,
            options,
        })
    }
}

/// Parses a cursor: `fingerprint-{tag}-position`.
fn parse_cursor(cursor: &[u8]) -> Option<(SlotId, u64, u64)> {
    let (fingerprint, rest) = std::str::from_utf8(cursor).ok()?.split_once("-{")?;
    let (text, cursor) = rest.split_once("}-")?;
    let slot = (!text.is_empty()).then(|| SlotId::of(text.as_bytes()))?;
    Some((slot, u64::from_str_radix(fingerprint, 16).ok()?, cursor.parse().ok()?))
}

/// Formats the cursor with which a client continues.
fn format_cursor(slot: SlotId, fingerprint: u64, cursor: u64) -> String {
    let fingerprint = if cursor == 0 { 0 } else { fingerprint };
    format!("{fingerprint:x}-{{{}}}-{cursor}", SLOT_TAGS[slot.index()])
}

/// The position of a scan on this node.
struct ScanPosition {
    /// The range of slots that are scanned together.
    first: SlotId,
    last: SlotId,
    /// Changes with the node and the range. It is odd, so never 0, which stands for a new range.
    fingerprint: u64,
    core: CoreId,
    /// The cursor of that core's shard.
    cursor: u64,
}

impl ScanPosition {
    fn resolve(core: &Core, request: &ClusterScanArgs, first: SlotId) -> Self {
        let view = core.cluster().filter(|_| request.only_slot.is_none());
        let own = view.map(|(view, _)| view.topology.slots_of(view.me)).unwrap_or_default();
        let end = own.ranges().find(|range| range.contains(&first.get())).map(|range| *range.end());
        let end = end.filter(|end| end - first.get() >= RANGE_SLOTS_MIN);
        let last = end.and_then(SlotId::new).unwrap_or(first);
        // The node's part is odd, and differs between nodes and restarts.
        let fingerprint = core.node_scan_fingerprint() + 2 * u64::from(last.get() - first.get());
        let cursor = if request.fingerprint == fingerprint { request.cursor } else { 0 };
        if first == last {
            return Self { first, last, fingerprint, core: core.core_of_slot(first), cursor };
        }
        // The low `CURSOR_BITS` are the shard's own cursor, and the rest is the shard's number.
        let shard = u16::try_from(cursor >> CURSOR_BITS).ok().filter(|shard| *shard < core.cores());
        let cursor = shard.map_or(0, |_| cursor & ((1 << CURSOR_BITS) - 1));
        Self { first, last, fingerprint, core: CoreId(shard.unwrap_or(0)), cursor }
    }

    /// The arguments of the shard's scan, in the form of a `SCAN` command.
    fn scan_args(&self, request: &ClusterScanArgs) -> OwnedArgs {
        let (cursor, options) = (self.cursor.to_string(), request.options.as_args());
        [&options[0], cursor.as_bytes()].into_iter().chain(options.from(2).iter()).collect()
    }

    /// The next cursor for the client, given the one that the shard returned.
    fn next_cursor(&self, request: &ClusterScanArgs, cores: u16, cursor: u64) -> String {
        let shard = if self.first == self.last { 0 } else { u64::from(self.core.0) };
        if cursor > 0 {
            return format_cursor(self.first, self.fingerprint, shard << CURSOR_BITS | cursor);
        }
        if self.first != self.last && self.core.0 + 1 < cores {
            return format_cursor(self.first, self.fingerprint, (shard + 1) << CURSOR_BITS);
        }
        let next = SlotId::new(self.last.get() + 1).filter(|_| request.only_slot.is_none());
        next.map_or_else(|| "0".to_owned(), |next| format_cursor(next, 0, 0))
    }
}

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    require_cluster_view(core)?;
    let request = ClusterScanArgs::parse(call.args)?;
    let next = match (request.slot, request.only_slot) {
        _ if request.matches_nothing => "0".to_owned(),
        (Some(slot), only_slot) if only_slot.is_none_or(|only_slot| only_slot == slot) => {
            let owner = ScanPosition::resolve(core, &request, slot).core;
            return Ok(StartOutcome::FanOutTo(vec![owner]));
        }
        (_, only_slot) => format_cursor(only_slot.unwrap_or(SlotId::ZERO), 0, 0),
    };
    write_reply(&mut call.reply, next.as_bytes(), &[]);
    Ok(StartOutcome::Replied)
}

fn plan(core: &Core, call: &CoreCall<'_>) {
    let request = ClusterScanArgs::parse(call.args).expect("validated before the fan-out");
    let position =
        ScanPosition::resolve(core, &request, request.slot.expect("the cursor has a slot"));
    let slot = (position.first == position.last).then_some(position.first);
    fetch_scan(
        core.shard(),
        (DbId(0), slot),
        position.scan_args(&request).as_args(),
        call.now.unix,
    )
    .expect("its options were validated before the fan-out");
}

/// Reports the keys, followed by the next cursor.
fn per_core(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let request = ClusterScanArgs::parse(call.args).expect("validated before the fan-out");
    let (next, mut keys) = scan_shard(core, &request, call.now);
    keys.push(next.into_bytes());
    CoreReport { core: core.id(), payload: ReportPayload::Names(keys) }
}

fn scan_shard(core: &Core, request: &ClusterScanArgs, now: TurnTime) -> (String, Vec<Vec<u8>>) {
    let position =
        ScanPosition::resolve(core, request, request.slot.expect("the cursor has a slot"));
    let ScanPosition { first, last, .. } = position;
    if position.core != core.id() {
        // The range has changed since the client's core chose this core.
        return (format_cursor(first, 0, 0), Vec::new());
    }
    let args = position.scan_args(request);
    let scanned = match first == last {
        true => scan_slot(core.shard(), (DbId(0), first), args.as_args(), now.unix),
        false => scan_slots(core.shard(), (DbId(0), first..=last), args.as_args(), now.unix),
    };
    let (cursor, keys) = scanned.expect("its options were validated before the fan-out");
    (position.next_cursor(request, core.cores(), cursor), keys)
}

fn merge(
    _: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    for report in reports {
        let ReportPayload::Names(names) = report.payload else {
            unreachable!("one core has scanned")
        };
        let (next, keys) = names.split_last().expect("the report ends with the next cursor");
        write_reply(reply, next, keys);
    }
    None
}

fn write_reply(reply: &mut Reply<'_>, cursor: &[u8], keys: &[Vec<u8>]) {
    reply.array(2);
    reply.bulk(cursor);
    reply.array(keys.len());
    keys.iter().for_each(|key| reply.bulk(key));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_has_a_hash_tag() {
        // The tags match the examples in Valkey's manual.
        let slot = |number| SlotId::new(number).expect("a slot");
        assert_eq!(format_cursor(slot(0), 5, 0), "0-{06S}-0");
        assert_eq!(format_cursor(slot(1), 0x1f, 96), "1f-{Qi}-96");
        for number in (0..SLOT_COUNT as u16).step_by(7) {
            let cursor = format_cursor(slot(number), 10, 3);
            assert_eq!(parse_cursor(cursor.as_bytes()), Some((slot(number), 10, 3)), "{cursor}");
        }
        for wrong in ["", "1", "0-{}-0", "0-{a}-", "x-{a}-0", "0-a-0"] {
            assert_eq!(parse_cursor(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
