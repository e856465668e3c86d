//! Commands on all keys. The coordinator locks all shards, and each shard runs its part.
//!
//! ```text
//!  FLUSHALL, SWAPDB   lock everything ─▶ run it everywhere ─▶ unlock, reply
//!  BGSAVE             lock everything ─▶ #cut everywhere
//!  RANDOMKEY          lock everything ─▶ each counts its keys and picks one ─▶ pick among those
//!  SCAN               the cursor's shard alone ─┬─ that is enough: reply
//!                                               └─ lock it and the later shards ─▶ a part from each
//! ```
//!
//! A `SCAN` continues on the following shards until it has examined `COUNT` keys. So, as in Redis,
//! a single call returns a small database. In a large database most calls use only one shard. A
//! client's cursor is the shard's cursor times the number of cores, plus the shard index.

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    command::{
        self as data,
        scan::{keys_wanted, parse_cursor},
    },
    spec::{Route, Run},
};

use super::{
    function::Function,
    running::{Command, CommandEnd, StepRequest},
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{Flow, RequestContext, Terms},
        locks::acquire::LockedKeys,
        rpc::message::RequestKind,
        transaction::fan_out::{FanOutKind, bulk, bulk_number, element, header, integer},
    },
    origin::{CoreId, Now},
};

/// A shard's part of a `SCAN`.
struct ScanPart<'p> {
    looked_at: usize,
    /// The shard's next cursor; 0 at its end.
    cursor: u64,
    count: usize,
    keys: &'p [u8],
}

impl<'p> ScanPart<'p> {
    /// Parses `*2 :examined *2 $cursor *keys`.
    fn of(reply: &'p [u8]) -> Self {
        let inner = &reply[header(reply).expect("an array").1..];
        let (looked_at, scan) = inner.split_at(element(inner));
        let scan = &scan[header(scan).expect("an array").1..];
        let (cursor, keys) = scan.split_at(element(scan));
        let (count, start) = header(keys).expect("an array");
        let looked_at = integer(looked_at).unsigned_abs() as usize;
        Self { looked_at, cursor: bulk_number(cursor), count, keys: &keys[start..] }
    }
}

/// Splits a client's cursor into a shard and that shard's cursor.
fn place_in_scan(args: Args<'_>, cores: u16) -> Option<(CoreId, u64)> {
    let (cursor, cores) = (parse_cursor(args.get(1)?)?, u64::from(cores));
    Some((CoreId((cursor % cores) as u16), cursor / cores))
}

/// The `SCAN` arguments for a shard, which continues at the client's cursor or starts from 0.
fn part_of_scan(to: CoreId, args: Args<'_>, cores: u16) -> OwnedArgs {
    let place = place_in_scan(args, cores).filter(|(shard, _)| *shard == to);
    let cursor = place.map_or(0, |(_, cursor)| cursor).to_string();
    let words = [data::SCAN.name.as_bytes(), cursor.as_bytes()];
    words.into_iter().chain(args.iter().skip(2)).collect()
}

/// Merges the parts of a `SCAN`, until enough keys have been examined.
pub(crate) fn join_scans(
    args: Args<'_>,
    cores: u16,
    parts: &[Vec<u8>],
    protocol: Protocol,
    out: &mut Vec<u8>,
) {
    if parts[0].first() == Some(&b'-') {
        return out.extend_from_slice(&parts[0]);
    }
    let first = place_in_scan(args, cores).map_or(0, |(shard, _)| u64::from(shard.0));
    let (wanted, cores) = (keys_wanted(args).unwrap_or_default(), u64::from(cores));
    let (mut taken, mut looked_at, mut next) = (Vec::new(), 0, 0);
    for (shard, part) in (first..).zip(parts) {
        let part = ScanPart::of(part);
        let is_done = part.cursor == 0;
        next = if is_done { (shard + 1) % cores } else { part.cursor * cores + shard };
        looked_at += part.looked_at;
        taken.push(part);
        if !is_done || looked_at >= wanted {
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
pub(super) async fn run(command: &Command) -> CommandEnd {
    let (own, args) = (command.terms.spec, command.args());
    let number = command.snapshot.to_string();
    let request = |to: CoreId| {
        let (spec, args) = match own.route {
            Route::Cursor => (&data::SCAN, part_of_scan(to, args, command.cores)),
            Route::Random => (&data::RANDOM, [data::RANDOM.name.as_bytes()].into_iter().collect()),
            // A node command that locks everything takes a snapshot.
            _ if matches!(own.run, Run::Node) => {
                (&data::CUT, [data::CUT.name.as_bytes(), number.as_bytes()].into_iter().collect())
            }
            _ => (own, args.into()),
        };
        StepRequest { to, spec, db: command.terms.db, args }
    };
    let requests = command.shards.iter().map(|(core, _)| request(*core)).collect();
    let mut parts = command.ask(requests).await;
    if parts.iter().map(Vec::len).sum::<usize>() > command.room {
        return CommandEnd::Cut;
    }
    CommandEnd::Reply(match own.route {
        Route::Cursor => {
            let mut reply = Vec::new();
            join_scans(args, command.cores, &parts, command.terms.protocol, &mut reply);
            reply
        }
        Route::Random => choose(&parts, command.random).to_vec(),
        _ => parts.swap_remove(0),
    })
}

/// Picks one of the shards' random keys, weighted by the size of each shard.
fn choose(parts: &[Vec<u8>], random: u64) -> &[u8] {
    let named = parts.iter().map(|part| {
        let inner = &part[header(part).expect("an array").1..];
        let (size, key) = inner.split_at(element(inner));
        // A shard whose keys have all expired returns none.
        let size = if bulk(key).is_some() { integer(size).max(1) } else { 0 };
        (size.unsigned_abs(), key)
    });
    let named: Vec<(u64, &[u8])> = named.collect();
    let total: u64 = named.iter().map(|(size, _)| size).sum();
    let mut left = random.checked_rem(total).unwrap_or_default();
    let chosen = named.iter().find(|(size, _)| {
        let is_here = left < *size;
        left = left.saturating_sub(*size);
        is_here
    });
    chosen.unwrap_or(&named[0]).1
}

impl Core {
    /// Starts a `SCAN`.
    pub(crate) fn begin_scan(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> Flow {
        let place = place_in_scan(context.args, self.cores);
        let Some((shard, _)) = place.filter(|_| keys_wanted(context.args).is_ok()) else {
            // The shard replies with the error.
            return self.reply_argument_error(session, context);
        };
        if !self.has_credit_for_all(session, &[shard]) {
            return Flow::Wait;
        }
        let is_within = session.keys_are_locked();
        let plan = FanOutKind::Scan { is_within };
        let fan_out = self.begin_fan_out(session, &context, plan, 1, true);
        let terms = Terms { spec: &data::SCAN, ..context.terms };
        let args = part_of_scan(shard, context.args, self.cores);
        let context = RequestContext { terms, args: args.as_args(), ..context };
        let kind = (RequestKind::RunAll, is_within);
        self.request_part(shard, fan_out, 0, session.conn, kind, &context);
        Flow::Stop
    }

    /// Whether a `SCAN` reached the end of its first shard before examining enough keys.
    pub(crate) fn scans_on(&self, index: u32) -> bool {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        if !matches!(fan_out.kind, FanOutKind::Scan { .. })
            || fan_out.failed.is_some()
            || fan_out.parts[0].first() == Some(&b'-')
        {
            return false;
        }
        let (args, part) = (fan_out.args.as_args(), ScanPart::of(&fan_out.parts[0]));
        let place = place_in_scan(args, self.cores);
        let is_last = place.is_none_or(|(shard, _)| shard.0 + 1 == self.cores);
        !is_last
            && part.cursor == 0
            && keys_wanted(args).is_ok_and(|wanted| part.looked_at < wanted)
    }

    /// Restarts a `SCAN` on its first shard and all later ones.
    pub(crate) fn scan_rest(&mut self, index: u32, now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.parts.clear();
        let FanOutKind::Scan { is_within } = fan_out.kind else {
            unreachable!("only a scan continues on further shards")
        };
        let place = place_in_scan(fan_out.args.as_args(), self.cores);
        let mut locks = LockedKeys::everything(fan_out.terms.spec, self.cores);
        locks.shards.retain(|(core, _)| place.is_none_or(|(first, _)| *core >= first));
        let this = Function::default().with(fan_out.terms.spec, locks, is_within);
        self.await_responses(index, this);
        self.coordinate(index, now);
    }
}
