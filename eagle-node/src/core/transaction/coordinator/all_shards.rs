//! Commands on all keys. The coordinator (the client's core) locks all shards, and each shard runs
//! its part.
//!
//! ```text
//!  FLUSHALL, SWAPDB   lock everything ─▶ run it everywhere ─▶ unlock, reply
//!  BGSAVE             lock everything ─▶ each shard fixes the snapshot's point in time (#cut)
//!  KEYS with tiering  lock everything ─▶ each lists its keys, in rounds of reads
//!  RANDOMKEY          lock everything ─▶ each counts its keys and picks one ─▶ pick among those
//!  SCAN               the cursor's shard alone ─┬─ that is enough: reply
//!                                               └─ lock it and the later shards ─▶ a part from each
//! ```
//!
//! A `SCAN` continues on the following shards until it has examined `COUNT` keys. So, as in Redis,
//! a single call returns a small database. In a large database most calls use only one shard. A
//! client's cursor is the shard's, with its bits reversed, times the number of cores, plus the
//! shard index.
//!
//! A *fan-out* is the state of a command that awaits other cores or a background job. `index`
//! identifies it. It is *nested* if an `EXEC` or a script holds its locks. *Credit* limits the
//! requests in flight to another core.

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    command::{
        self as data,
        scan::{parse_count, parse_cursor},
    },
    dash::CURSOR_BITS,
    spec::{CommandRoute, CommandRunner, ReplyMerge},
};

use super::{
    driver::{CommandSteps, StepContext, StepsOutcome},
    multi_step::MultiStepCommand,
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::DispatchFlow,
        locks::LockedKeys,
        rpc::merge::{
            bulk_number, element_len, merge_parts, reply_array_header, reply_bulk, reply_integer,
        },
        transaction::fan_out::FanOutKind,
    },
    engine::request::{RequestContext, RequestKind, RequestMeta},
    origin::CoreId,
};

/// A shard's part of a `SCAN`.
struct ScanPart<'p> {
    examined: usize,
    /// The shard's next cursor; 0 at its end.
    cursor: u64,
    count: usize,
    keys: &'p [u8],
}

impl<'p> ScanPart<'p> {
    /// Parses `*2 :examined *2 $cursor *keys`.
    fn parse(reply: &'p [u8]) -> Self {
        let inner = &reply[reply_array_header(reply).expect("an array").1..];
        let (examined, scan) = inner.split_at(element_len(inner));
        let scan = &scan[reply_array_header(scan).expect("an array").1..];
        let (cursor, keys) = scan.split_at(element_len(scan));
        let (count, start) = reply_array_header(keys).expect("an array");
        let examined = reply_integer(examined).unsigned_abs() as usize;
        Self { examined, cursor: bulk_number(cursor), count, keys: &keys[start..] }
    }
}

/// Reverses the bits of a shard's cursor. Its low bits are zero unless the table is huge, so that
/// keeps a client's cursor within the 14 digits that Lua prints. An invalid one stays invalid.
fn reverse_cursor(cursor: u64) -> u64 {
    if cursor >> CURSOR_BITS == 0 {
        cursor.reverse_bits() >> (u64::BITS - CURSOR_BITS)
    } else {
        cursor
    }
}

/// Splits a client's cursor into a shard and that shard's cursor.
fn split_cursor(args: Args<'_>, cores: u16) -> Option<(CoreId, u64)> {
    let (cursor, cores) = (parse_cursor(args.get(1)?)?, u64::from(cores));
    Some((CoreId((cursor % cores) as u16), reverse_cursor(cursor / cores)))
}

/// The `SCAN` arguments for a shard, which continues at the client's cursor or starts from 0.
fn shard_scan_args(to: CoreId, args: Args<'_>, cores: u16) -> OwnedArgs {
    let position = split_cursor(args, cores).filter(|(shard, _)| *shard == to);
    let cursor = position.map_or(0, |(_, cursor)| cursor).to_string();
    let head = [data::SHARD_SCAN.name.as_bytes(), cursor.as_bytes()];
    head.into_iter().chain(args.iter().skip(2)).collect()
}

/// Merges the parts of a `SCAN`, until enough keys have been examined.
pub(crate) fn merge_scan_parts(
    args: Args<'_>,
    cores: u16,
    parts: &[Vec<u8>],
    protocol: Protocol,
    out: &mut Vec<u8>,
) {
    if parts[0].first() == Some(&b'-') {
        return out.extend_from_slice(&parts[0]);
    }
    let first = split_cursor(args, cores).map_or(0, |(shard, _)| u64::from(shard.0));
    let (wanted, cores) = (parse_count(args).unwrap_or_default(), u64::from(cores));
    let (mut taken, mut examined, mut next) = (Vec::new(), 0, 0);
    for (shard, part) in (first..).zip(parts) {
        let part = ScanPart::parse(part);
        let is_done = part.cursor == 0;
        next =
            if is_done { (shard + 1) % cores } else { reverse_cursor(part.cursor) * cores + shard };
        examined += part.examined;
        taken.push(part);
        if !is_done || examined >= wanted {
            break;
        }
    }
    let mut reply = Reply::new(out, protocol);
    reply.array(2);
    reply.bulk(next.to_string().as_bytes());
    reply.array(taken.iter().map(|part| part.count).sum());
    taken.iter().for_each(|part| out.extend_from_slice(part.keys));
}

/// Runs a command on all shards.
pub(super) async fn run(steps: &mut CommandSteps<'_, '_>, command: &StepContext) -> StepsOutcome {
    let (command_spec, args) = (command.meta.spec, command.args.as_args());
    let number = command.snapshot_number.to_string();
    for &to in &command.shards {
        match command_spec.route {
            CommandRoute::Cursor => {
                let args = shard_scan_args(to, args, command.cores);
                steps.send_to(to, &data::SHARD_SCAN, args.as_args(), &[]);
            }
            CommandRoute::Random => steps.send_to(to, &data::SHARD_RANDOMKEY, args, &[]),
            // The only command without a shard handler that locks everything is a snapshot.
            _ if matches!(command_spec.run, CommandRunner::Node) => {
                let args =
                    OwnedArgs::from_iter([data::START_SNAPSHOT.name, &number].map(str::as_bytes));
                steps.send_to(to, &data::START_SNAPSHOT, args.as_args(), &[]);
            }
            _ => steps.send_to(to, command_spec, args, &[]),
        }
    }
    let parts = steps.responses().await;
    if parts.iter().map(Vec::len).sum::<usize>() > command.reply_bytes_max {
        return StepsOutcome::Truncated;
    }
    let (mut reply, protocol) = (Vec::new(), command.meta.protocol);
    match command_spec.route {
        CommandRoute::Cursor => merge_scan_parts(args, command.cores, parts, protocol, &mut reply),
        CommandRoute::Random => reply.extend(pick_random_key(parts, command.random)),
        CommandRoute::Broadcast(merge @ ReplyMerge::Concat) => {
            merge_parts(merge, &[], parts, protocol, &mut reply);
        }
        _ => return steps.forward(),
    }
    StepsOutcome::Reply(reply)
}

/// Picks one of the shards' random keys, weighted by the size of each shard.
fn pick_random_key(parts: &[Vec<u8>], random: u64) -> &[u8] {
    let candidates = parts.iter().map(|part| {
        let inner = &part[reply_array_header(part).expect("an array").1..];
        let (size, key) = inner.split_at(element_len(inner));
        // A shard whose keys have all expired returns none.
        let size = if reply_bulk(key).is_some() { reply_integer(size).max(1) } else { 0 };
        (size.unsigned_abs(), key)
    });
    let candidates: Vec<(u64, &[u8])> = candidates.collect();
    let total: u64 = candidates.iter().map(|(size, _)| size).sum();
    let mut remaining = random.checked_rem(total).unwrap_or_default();
    let chosen = candidates.iter().find(|(size, _)| {
        let is_chosen = remaining < *size;
        remaining = remaining.saturating_sub(*size);
        is_chosen
    });
    chosen.unwrap_or(&candidates[0]).1
}

impl Core {
    /// Starts a `SCAN`.
    pub(crate) fn begin_scan(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> DispatchFlow {
        let position = split_cursor(context.args, self.cores);
        let Some((shard, _)) = position.filter(|_| parse_count(context.args).is_ok()) else {
            // The shard replies with the error.
            return self.reply_argument_error(session, context);
        };
        if !self.has_credit_for_all(session, &[shard]) {
            return DispatchFlow::Wait;
        }
        let is_nested = session.keys_are_locked();
        let fan_out_kind = FanOutKind::Scan { is_nested };
        // It awaits one response, and the session runs nothing else meanwhile.
        let fan_out = self.begin_fan_out(session, &context, fan_out_kind, 1, true);
        let meta = RequestMeta { spec: &data::SHARD_SCAN, ..context.meta };
        let args = shard_scan_args(shard, context.args, self.cores);
        let context = RequestContext { meta, args: args.as_args(), ..context };
        let kind = if is_nested { RequestKind::RunLocked } else { RequestKind::RunOnAnyKey };
        self.request_part(shard, fan_out, 0, session.conn, kind, &context);
        DispatchFlow::Stop
    }

    /// If a `SCAN` has reached the end of its first shard before examining enough keys, turns it
    /// into a transaction on that shard and all later ones, and returns true.
    pub(crate) fn extend_scan(&mut self, index: u32) -> bool {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Scan { is_nested } = fan_out.kind else { return false };
        if fan_out.failure.is_some() || fan_out.responses[0].starts_with(b"-") {
            return false;
        }
        let (args, part) = (fan_out.args.as_args(), ScanPart::parse(&fan_out.responses[0]));
        let (CoreId(first), _) = split_cursor(args, self.cores).expect("the cursor was checked");
        let wants_more = parse_count(args).is_ok_and(|wanted| part.examined < wanted);
        if !wants_more || part.cursor != 0 || first + 1 == self.cores {
            return false;
        }
        let locks = LockedKeys::whole_shards(fan_out.meta.spec, (first..self.cores).map(CoreId));
        let state = MultiStepCommand::default().into_transaction(locks, is_nested);
        (fan_out.kind, fan_out.responses) = (FanOutKind::Coordinated(state), Vec::new());
        true
    }
}
