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
        args::is,
        scan::{keys_wanted, scan_slot, scan_slots, slot_matched},
    },
    dash::CURSOR_BITS,
    error::Error,
    slot::{SLOT_COUNT, SlotId},
};

use super::{slot, view};
use crate::{
    core::{
        Core,
        call::{Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report},
    },
    origin::{CoreId, Now},
};

/// Shorter ranges are scanned slot by slot, which reads 1/256 of a shard's keys per slot.
const RANGE_MIN: u16 = 256;

pub(super) const SCAN: NodeRun = NodeRun::Every { begin, each, merge };

/// A short hash tag for each slot: the first alphanumeric string that hashes to it.
static TEXTS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let letters = || ('0'..='9').chain('A'..='Z').chain('a'..='z');
    let (mut texts, mut left) = (vec![String::new(); SLOT_COUNT], SLOT_COUNT);
    let mut words = vec![String::new()];
    while left > 0 {
        words = words
            .iter()
            .flat_map(|word| letters().map(move |one| format!("{word}{one}")))
            .collect();
        for word in &words {
            let text = &mut texts[SlotId::of(word.as_bytes()).index()];
            if text.is_empty() {
                word.clone_into(text);
                left -= 1;
            }
        }
    }
    texts
});

/// The parsed arguments of CLUSTERSCAN.
struct Ask {
    /// The cursor's slot; `None` at the start of the scan.
    slot: Option<SlotId>,
    /// Identifies the node and range that issued the cursor.
    mark: u64,
    /// The scan position within the slot.
    cursor: u64,
    /// The only slot to scan, if `SLOT` or the pattern implies one.
    only: Option<SlotId>,
    /// `SLOT` and the pattern imply different slots, so no key matches.
    is_empty: bool,
    /// The remaining options, in the form of a `SCAN` command.
    options: OwnedArgs,
}

impl Ask {
    fn parse(args: Args<'_>) -> Result<Self, Error> {
        let mut only = None;
        let mut options: OwnedArgs = [&b"SCAN"[..], b"0"].into_iter().collect();
        for at in (2..args.len()).step_by(2) {
            let pair = args.from(at);
            if !is(&pair[0], "SLOT") {
                options.extend(pair.first(pair.len().min(2)).iter());
            } else if only.replace(slot(pair.get(1).ok_or(Error::Syntax)?)?).is_some() {
                return Err(Error::Syntax);
            }
        }
        keys_wanted(options.as_args())?;
        let (slot, mark, cursor) = match &args[1] {
            b"0" => (None, 0, 0),
            cursor => {
                let (slot, mark, cursor) = place(cursor).ok_or(Error::InvalidCursor)?;
                (Some(slot), mark, cursor)
            }
        };
        if only.is_some_and(|only| slot.is_some_and(|slot| slot != only)) {
            return Err(Error::Line("ERR the cursor is of another slot than SLOT names"));
        }
        let matched = slot_matched(options.as_args());
        let is_empty = only.zip(matched).is_some_and(|(only, matched)| only != matched);
        Ok(Self { slot, mark, cursor, only: only.or(matched), is_empty, options })
    }
}

/// Parses a cursor: `fingerprint-{tag}-position`.
fn place(cursor: &[u8]) -> Option<(SlotId, u64, u64)> {
    let (mark, rest) = std::str::from_utf8(cursor).ok()?.split_once("-{")?;
    let (text, cursor) = rest.split_once("}-")?;
    let slot = (!text.is_empty()).then(|| SlotId::of(text.as_bytes()))?;
    Some((slot, u64::from_str_radix(mark, 16).ok()?, cursor.parse().ok()?))
}

/// Formats the cursor with which a client continues.
fn cursor_of(slot: SlotId, mark: u64, cursor: u64) -> String {
    let mark = if cursor == 0 { 0 } else { mark };
    format!("{mark:x}-{{{}}}-{cursor}", TEXTS[slot.index()])
}

/// The position of a scan on this node.
struct ScanPosition {
    /// The range of slots that are scanned together.
    first: SlotId,
    last: SlotId,
    /// Changes with the node and the range.
    mark: u64,
    core: CoreId,
    /// The cursor of that core's shard.
    cursor: u64,
}

impl ScanPosition {
    fn of(core: &Core, ask: &Ask, first: SlotId) -> Self {
        let view = core.cluster().filter(|_| ask.only.is_none());
        let own = view.map(|(view, _)| view.topology.slots_of(view.me)).unwrap_or_default();
        let end = own.ranges().find(|range| range.contains(&first.get())).map(|range| *range.end());
        let end = end.filter(|end| end - first.get() >= RANGE_MIN);
        let last = end.and_then(SlotId::new).unwrap_or(first);
        let mark = core.scan_mark() + 2 * u64::from(last.get() - first.get());
        let cursor = if ask.mark == mark { ask.cursor } else { 0 };
        if first == last {
            return Self { first, last, mark, core: core.core_of(first), cursor };
        }
        let shard = u16::try_from(cursor >> CURSOR_BITS).ok().filter(|shard| *shard < core.cores());
        let cursor = shard.map_or(0, |_| cursor & ((1 << CURSOR_BITS) - 1));
        Self { first, last, mark, core: CoreId(shard.unwrap_or(0)), cursor }
    }

    /// The next cursor for the client, given the one that the shard returned.
    fn next(&self, ask: &Ask, cores: u16, cursor: u64) -> String {
        let shard = if self.first == self.last { 0 } else { u64::from(self.core.0) };
        if cursor > 0 {
            return cursor_of(self.first, self.mark, shard << CURSOR_BITS | cursor);
        }
        if self.first != self.last && self.core.0 + 1 < cores {
            return cursor_of(self.first, self.mark, (shard + 1) << CURSOR_BITS);
        }
        let next = SlotId::new(self.last.get() + 1).filter(|_| ask.only.is_none());
        next.map_or_else(|| "0".to_owned(), |next| cursor_of(next, 0, 0))
    }
}

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    view(core)?;
    let ask = Ask::parse(call.args)?;
    let next = match (ask.slot, ask.only) {
        _ if ask.is_empty => "0".to_owned(),
        (Some(slot), only) if only.is_none_or(|only| only == slot) => {
            return Ok(Begin::Request(vec![ScanPosition::of(core, &ask, slot).core]));
        }
        (_, only) => cursor_of(only.unwrap_or(SlotId::ZERO), 0, 0),
    };
    write_reply(&mut call.reply, next.as_bytes(), &[]);
    Ok(Begin::Replied)
}

/// Reports the keys, followed by the next cursor.
fn each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let ask = Ask::parse(call.args).expect("validated before the fan-out");
    let (next, mut keys) = scan_shard(core, &ask, call.now);
    keys.push(next.into_bytes());
    CoreReport { core: core.id(), part: Report::Names(keys) }
}

fn scan_shard(core: &Core, ask: &Ask, now: Now) -> (String, Vec<Vec<u8>>) {
    let position = ScanPosition::of(core, ask, ask.slot.expect("the cursor has a slot"));
    let ScanPosition { first, last, .. } = position;
    if position.core != core.id() {
        // The range has changed since the client's core chose this core.
        return (cursor_of(first, 0, 0), Vec::new());
    }
    let (cursor, options) = (position.cursor.to_string(), ask.options.as_args());
    let args: OwnedArgs =
        [&options[0], cursor.as_bytes()].into_iter().chain(options.from(2).iter()).collect();
    let scanned = match first == last {
        true => scan_slot(core.shard(), (DbId(0), first), args.as_args(), now.unix),
        false => scan_slots(core.shard(), (DbId(0), first..=last), args.as_args(), now.unix),
    };
    let (cursor, keys) = scanned.expect("its options were validated before the fan-out");
    (position.next(ask, core.cores(), cursor), keys)
}

fn merge(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    for report in reports {
        let Report::Names(names) = report.part else { unreachable!("one core has scanned") };
        let (next, keys) = names.split_last().expect("the report ends with the next cursor");
        write_reply(reply, next, keys);
    }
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
    fn each_slot_has_a_text() {
        // The tags match the examples in Valkey's manual.
        let slot = |number| SlotId::new(number).expect("a slot");
        assert_eq!(cursor_of(slot(0), 5, 0), "0-{06S}-0");
        assert_eq!(cursor_of(slot(1), 0x1f, 96), "1f-{Qi}-96");
        for number in (0..SLOT_COUNT as u16).step_by(7) {
            let cursor = cursor_of(slot(number), 10, 3);
            assert_eq!(place(cursor.as_bytes()), Some((slot(number), 10, 3)), "{cursor}");
        }
        for wrong in ["", "1", "0-{}-0", "0-{a}-", "x-{a}-0", "0-a-0"] {
            assert_eq!(place(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
