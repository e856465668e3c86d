//! Fan-outs: commands that involve several shards or cores. The client's core sends requests,
//! collects the responses, and merges them into one reply.
//!
//! The connection's reply queue reserves a slot for the reply. `per_shard` describes when the
//! connection resumes after a command that is split across shards. After a multi-step command
//! ([`crate::core::transaction::coordinator`]) or a node command, it resumes when the command has
//! finished.

use eagle_resp::{
    Args, OwnedArgs, Protocol, Reply,
    value::{array_header, skip},
};
use eagle_shard::{
    call::DbId,
    memory::reservation::Reservation,
    spec::{Flags, Merge, Spec},
};

use crate::{
    core::{
        Core,
        blocked::{table::Until, timers::Delay},
        call::{CoreReport, MergeCall, NodeRun},
        cluster::key_migration::MovedKeys,
        connection::{Ending, Halt, Session, table::session_in},
        dispatch::context::{Flow, RequestContext, Terms},
        durability::commit_gate::DurablePosition,
        jobs::LogJob,
        offload::Offload,
        rpc::message::{Outcome, RequestId, RequestKind},
        search::SearchPlan,
        transaction::{
            coordinator::{Coordination, everywhere::join_scans},
            snapshot::Saving,
        },
    },
    origin::{ConnId, CoreId, Now},
    table::{self, Row},
};

/// How the responses become a reply.
#[derive(Debug)]
pub(crate) enum FanOutKind {
    /// They are merged by the command's merge policy. `places` holds, for each key, the index of
    /// the part that has its element.
    Merge { merge: Merge, places: Vec<u16> },
    /// The first shard's part of a SCAN, which may belong to a transaction
    /// ([`crate::core::transaction::coordinator::everywhere`]).
    Scan { is_within: bool },
    /// Each core reports, and the node command merges the reports.
    Reports,
    /// The process runs a background job. Then this function logs it, and all cores report.
    BackgroundJob(LogJob),
    /// The process sends keys to another server. Then their shards delete them.
    Migrate(MovedKeys),
    /// The client may block until its keys have data ([`crate::core::blocked::serving`]).
    Await {
        /// When the command started, in monotonic microseconds.
        since_us: u64,
    },
    /// The coordinator drives it through its stages ([`crate::core::transaction::coordinator`]).
    Coordinated(Box<Coordination>),
    /// The client waits for its snapshot to finish.
    Saving(Saving),
    /// The shards respond to the queries of a search.
    Search(Box<SearchPlan>),
    /// All cores delete documents of an index for this client
    /// ([`crate::core::search::drop_index`]).
    DropDocuments(ConnId),
    /// The command runs on a separate thread ([`crate::core::offload`]).
    Offload(Box<Offload>),
}

/// A command in progress that involves several cores.
#[derive(Debug)]
pub(crate) struct FanOut {
    pub conn: ConnId,
    pub request: u32,
    pub terms: Terms,
    pub args: OwnedArgs,
    pub kind: FanOutKind,
    /// The number of responses still pending.
    pub awaited: u32,
    /// Responses, by part.
    pub parts: Vec<Vec<u8>>,
    /// Bytes of all responses so far, and their reservation once they are large.
    pub received_bytes: usize,
    pub memory: Option<Reservation>,
    pub reports: Vec<CoreReport>,
    /// Why the reply must never be sent.
    pub failed: Option<Failure>,
    /// The connection runs no further command until this one has finished.
    pub barrier: bool,
    /// The value that a node command passes to its merge step.
    pub note: i64,
    /// A reply that replaces the merged one, if any.
    pub instead: Option<Vec<u8>>,
    /// The client was unblocked, so the reply is sent as soon as it is built.
    pub is_unblocked: bool,
    /// The total nanoseconds of its slow parts, if it has any.
    pub slow_ns: Option<u64>,
    /// The command's duration so far, in nanoseconds. `None` if it is not a client command.
    pub call_ns: Option<u64>,
    /// The transaction that holds the locks for this fan-out, and waits for its responses.
    pub locked_by: Option<u32>,
}

impl FanOut {
    /// A fan-out without a reserved reply slot.
    pub(crate) fn new(conn: ConnId, terms: Terms, args: OwnedArgs, kind: FanOutKind) -> Self {
        Self {
            conn,
            request: 0,
            terms,
            args,
            kind,
            awaited: 0,
            parts: Vec::new(),
            received_bytes: 0,
            memory: None,
            reports: Vec::new(),
            failed: None,
            barrier: false,
            note: 0,
            instead: None,
            is_unblocked: false,
            slow_ns: None,
            call_ns: None,
            locked_by: None,
        }
    }

    /// Releases the memory accounted for the responses so far.
    pub(crate) fn release_responses(&mut self) {
        (self.received_bytes, self.memory) = (0, None);
    }

    /// Adds the time of a part, if it was slow.
    pub(crate) fn add_slow(&mut self, ns: Option<u64>) {
        if let Some(ns) = ns {
            *self.slow_ns.get_or_insert(0) += ns;
        }
    }
}

/// Why a reply must never be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A shard cannot make a write durable on which the reply depends.
    NotDurable,
    /// The reply exceeds the client's output limit.
    Length,
}

/// A finished fan-out and its reply.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) conn: ConnId,
    request: u32,
    pub(crate) reply: Vec<u8>,
    failed: Option<Failure>,
    barrier: bool,
    writes: bool,
    /// It lists or counts the keys of a slot. If there are none, a tool assigns the slot to another
    /// node.
    lists_slot: bool,
}

impl Finished {
    fn of(fan_out: &FanOut, reply: Vec<u8>) -> Self {
        let FanOut { conn, request, failed, barrier, .. } = *fan_out;
        // A blocking command that got no data has written nothing.
        let is_nothing = [&b"*-1"[..], b"$-1", b"_", b"-"].iter().any(|nil| reply.starts_with(nil));
        let is_blocking = fan_out.terms.spec.flags.contains(Flags::BLOCKING);
        let writes = fan_out.terms.spec.writes() && !(is_blocking && is_nothing);
        let lists_slot = fan_out.terms.spec.name.ends_with("keysinslot");
        Self { conn, request, reply, failed, barrier, writes, lists_slot }
    }
}

impl Core {
    /// Registers a fan-out with `parts` responses, and reserves its reply slot.
    pub(crate) fn begin_fan_out(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        plan: FanOutKind,
        parts: usize,
        barrier: bool,
    ) -> u32 {
        if barrier {
            session.halt = Halt::Barrier;
            session.barrier_bytes = barrier_bytes(context);
            // For blocking commands with keys, the shards decide whether the client blocks.
            session.is_waiting = matches!(plan, FanOutKind::Reports)
                && context.terms.spec.flags.contains(Flags::BLOCKING);
            self.sessions.blocked += usize::from(session.is_waiting);
        }
        // Each further step hashes its own keys.
        let terms = Terms { key: None, ..context.terms };
        let fan_out = FanOut {
            request: session.replies.later(),
            awaited: parts as u32,
            parts: vec![Vec::new(); parts],
            barrier,
            // A fan-out without arguments only locks the keys of a transaction.
            call_ns: (!context.args.is_empty()).then_some(0),
            ..FanOut::new(session.conn, terms, Self::own(context.args), plan)
        };
        if context.terms.spec.writes() {
            session.replies.last_writes();
        }
        let index = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.metrics.times.note_fan_out(index);
        index
    }

    /// Requests every core's report for a node command.
    pub(crate) fn begin_reports(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        note: i64,
    ) -> Flow {
        let mut context = node_context(row.spec, args, session.db, session.protocol);
        context.terms.in_transaction = session.keys_are_locked();
        let fan_out = self.begin_fan_out(
            session,
            &context,
            FanOutKind::Reports,
            usize::from(self.cores),
            true,
        );
        self.ongoing.fan_outs[fan_out as usize].note = note;
        self.request_reports(fan_out, session.conn, &context);
        Flow::Stop
    }

    /// Requests the reports of some cores, for a node command that changes no data. The connection
    /// continues meanwhile.
    pub(crate) fn request_reports_from(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        cores: &[CoreId],
    ) -> Flow {
        if !cores.iter().all(|core| self.has_credit(*core, session)) {
            session.halt = Halt::Credit;
            return Flow::Wait;
        }
        let context = node_context(row.spec, args, session.db, session.protocol);
        let fan_out =
            self.begin_fan_out(session, &context, FanOutKind::Reports, cores.len(), false);
        session.replies.last_has_no_effect();
        for (part, core) in cores.iter().enumerate() {
            self.send_request(
                *core,
                RequestId::FanOut { fan_out, part: part as u32 },
                session.conn,
                RequestKind::Node,
                &context,
            );
        }
        Flow::Next
    }

    pub(crate) fn request_reports(
        &mut self,
        fan_out: u32,
        conn: ConnId,
        context: &RequestContext<'_>,
    ) {
        for core in 0..self.cores {
            // This core's part also goes by message: the session must be back in the table to be
            // counted.
            let request_id = RequestId::FanOut { fan_out, part: u32::from(core) };
            self.send_request(CoreId(core), request_id, conn, RequestKind::Node, context);
        }
    }

    /// Requests one part. This core runs its own part immediately, to preserve the order of the
    /// connection's commands. `is_within`: the command belongs to a transaction that holds its
    /// locks.
    pub(crate) fn request_part(
        &mut self,
        to: CoreId,
        fan_out: u32,
        part: usize,
        conn: ConnId,
        (kind, is_within): (RequestKind, bool),
        context: &RequestContext<'_>,
    ) {
        let request_id = RequestId::FanOut { fan_out, part: part as u32 };
        let is_part = kind.runs() || kind == RequestKind::RunPart;
        let kind = if is_part && is_within { RequestKind::RunLocked } else { kind };
        if to == self.id && is_part {
            if context.terms.spec.writes() {
                self.join_transaction(to, conn);
            }
            let mut own = crate::core::rpc::message::Message::default();
            own.add_request(request_id, conn, kind, context);
            self.peers.links[to.index()].expect_response(context.args.bytes_len());
            self.serve(to, &own.requests[0], context.args, context.now);
            self.end_sample_of_fan_out(fan_out, context.terms.spec, context.args);
        } else {
            self.send_request(to, request_id, conn, kind, context);
        }
    }

    pub(crate) fn has_credit_for_all(&mut self, session: &mut Session, cores: &[CoreId]) -> bool {
        // This core runs its own part immediately, unless it may have to wait for locks.
        let own = self.ongoing.locks.is_empty().then_some(self.id);
        let may = cores.iter().all(|core| Some(*core) == own || self.has_credit(*core, session));
        if !may {
            session.halt = Halt::Credit;
        }
        may
    }

    /// Handles one response to a fan-out.
    pub(crate) fn take_part(
        &mut self,
        index: u32,
        part: u32,
        outcome: Outcome,
        bytes: &[u8],
        now: Now,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        match outcome {
            Outcome::Reply { .. } | Outcome::Uncopied { .. } => {
                fan_out.parts[part as usize] = bytes.to_vec();
            }
            Outcome::Pieces(pieces) => fan_out.parts[part as usize] = pieces.concat(),
            Outcome::Failed => fan_out.failed = Some(Failure::NotDurable),
            Outcome::Cut => fan_out.failed = Some(Failure::Length),
            Outcome::Report(report) => fan_out.reports.push(*report),
            Outcome::Offloaded => unreachable!("its reply comes later"),
        }
        self.count_part_memory(index, bytes.len());
        self.count_response(index, now);
    }

    /// Sets the number of responses that a fan-out waits for.
    pub(crate) fn expect(&mut self, index: u32, responses: usize) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.awaited = responses as u32;
        fan_out.parts = vec![Vec::new(); responses];
    }

    fn count_response(&mut self, index: u32, now: Now) {
        let awaited = &mut self.ongoing.fan_outs[index as usize].awaited;
        *awaited -= 1;
        if *awaited == 0 {
            self.complete(index, now);
        }
    }

    /// Advances a command that has several steps.
    pub(crate) fn advance(&mut self, index: u32, now: Now) {
        self.time_step(index, |core| match &core.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Coordinated(_) => core.coordinate(index, now),
            FanOutKind::Search(_) => core.search_on(index, now),
            FanOutKind::DropDocuments(_) => core.drop_on(index, now),
            FanOutKind::Offload(_) => core.go_on_offloaded(index, now),
            FanOutKind::Saving(saving) => core.end_save(index, *saving),
            other => unreachable!("it has a single step: {other:?}"),
        });
    }

    /// Starts the next step or builds the reply, once all responses have arrived.
    pub(crate) fn complete(&mut self, index: u32, now: Now) {
        if let Some(locked_by) = self.ongoing.fan_outs[index as usize].locked_by {
            return self.count_response(locked_by, now);
        }
        let is_slicing = match &self.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Coordinated(this) => Some(this.is_slicing()),
            FanOutKind::Search(plan) => Some(plan.is_long()),
            FanOutKind::DropDocuments(_) => Some(true),
            _ => None,
        };
        match is_slicing {
            Some(true) => return self.ongoing.parked.add_command(Until::NextTurn, index),
            Some(false) => return self.advance(index, now),
            None => {}
        }
        if self.scans_on(index) {
            return self.scan_rest(index, now);
        }
        let fan_out = &self.ongoing.fan_outs[index as usize];
        if matches!(fan_out.kind, FanOutKind::Await { .. })
            && fan_out.failed.is_none()
            && fan_out.parts[0].is_empty()
        {
            // The shard sends the reply once a key has data.
            return self.begins_to_wait(fan_out.conn);
        }
        self.time_step(index, |core| core.merge_responses(index, now));
    }

    /// Builds the reply of a fan-out from its responses.
    fn merge_responses(&mut self, index: u32, now: Now) {
        let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
        let (mut reply, mut delay) = (Vec::new(), None);
        self.metrics.samples.begin(1);
        if fan_out.parts.iter().map(Vec::len).sum::<usize>() > self.sessions.output_limit.bytes() {
            fan_out.failed = fan_out.failed.or(Some(Failure::Length));
        }
        match &fan_out.kind {
            _ if fan_out.failed.is_some() => {}
            FanOutKind::Merge { merge, places } => {
                merge_parts(*merge, places, &fan_out.parts, fan_out.terms.protocol, &mut reply);
            }
            FanOutKind::Scan { .. } => {
                let (args, protocol) = (fan_out.args.as_args(), fan_out.terms.protocol);
                join_scans(args, self.cores, &fan_out.parts, protocol, &mut reply);
            }
            FanOutKind::Reports => delay = self.merge_reports(&mut fan_out, now, &mut reply),
            FanOutKind::Await { .. } => reply = std::mem::take(&mut fan_out.parts[0]),
            FanOutKind::Migrate(moved) => self.reply_to_migrate(&fan_out, moved, &mut reply),
            FanOutKind::BackgroundJob(_) => {
                unreachable!("a background job has no responses to merge")
            }
            _ => unreachable!("handled above"),
        }
        let slept_us = delay.as_ref().and_then(Delay::slept_us);
        if fan_out.is_unblocked
            && let Some(delay) = delay.take()
        {
            delay.end(&mut reply);
        }
        if let Some(instead) = fan_out.instead.take() {
            reply = instead;
        }
        fan_out.add_slow(slept_us.map(|us| us * 1000));
        fan_out.call_ns = fan_out.call_ns.map(|ns| ns + slept_us.unwrap_or(0) * 1000);
        fan_out.add_slow(self.metrics.samples.sample(0));
        self.note_fan_out(&fan_out, reply.len(), now);
        self.end_fan_out_later(&fan_out, reply, delay);
    }

    /// Queues a fan-out's reply for its session once its delay has ended.
    fn end_fan_out_later(&mut self, fan_out: &FanOut, mut reply: Vec<u8>, delay: Option<Delay>) {
        match delay {
            Some(delay) if !delay.has_enough() => {
                self.record_fan_out_time(fan_out);
                return self.ongoing.delayed.add(delay, Finished::of(fan_out, reply));
            }
            Some(delay) => delay.end(&mut reply),
            None => {}
        }
        self.end_fan_out(fan_out, reply);
    }

    /// Queues a fan-out's reply, to be passed to its session at the end of the turn.
    pub(crate) fn end_fan_out(&mut self, fan_out: &FanOut, reply: Vec<u8>) {
        self.record_fan_out_time(fan_out);
        self.ongoing.finished.push(Finished::of(fan_out, reply));
    }

    /// Passes a fan-out's reply to its session.
    pub(crate) fn finish(&mut self, finished: &Finished, now: Now) {
        let copied = match finished {
            Finished { writes: true, .. } => self.durability.gate.copies.promise(),
            Finished { lists_slot: true, .. } => self.part_with_deletions(),
            _ => 0,
        };
        let is_void = finished.writes && self.is_demoted();
        let Some(session) = session_in(&mut self.sessions.all, finished.conn) else {
            return;
        };
        if is_void && session.ending != Ending::Closed && !session.is_of_node() {
            session.ending = Ending::Now;
        }
        let is_in_transaction = session.is_in_transaction();
        if finished.failed.is_none() || is_in_transaction {
            let end = (copied > 0).then(|| DurablePosition::copied(copied));
            session.replies.fill(finished.request, &finished.reply, end);
        }
        let goes_on = session.replies.has_places();
        match finished.failed {
            None => {}
            Some(Failure::NotDurable) => self.kill(finished.conn, false),
            Some(Failure::Length) => {
                self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
            }
        }
        if finished.failed.is_none() || is_in_transaction {
            if finished.barrier {
                self.resume(finished.conn, Halt::Barrier);
            } else if goes_on {
                self.resume(finished.conn, Halt::Replies);
            }
        }
        if is_in_transaction {
            self.may_end_transaction(finished.conn, now);
        }
        self.sessions.list(finished.conn);
        self.note_client_growth(finished.conn, finished.reply.len());
    }

    fn merge_reports(
        &mut self,
        fan_out: &mut FanOut,
        now: Now,
        out: &mut Vec<u8>,
    ) -> Option<Delay> {
        let call = MergeCall {
            spec: fan_out.terms.spec,
            args: fan_out.args.as_args(),
            conn: fan_out.conn,
            protocol: fan_out.terms.protocol,
            now,
            note: fan_out.note,
        };
        let mut reports = std::mem::take(&mut fan_out.reports);
        reports.sort_unstable_by_key(|report| report.core);
        let mut reply =
            Reply::within(out, fan_out.terms.protocol, self.sessions.output_limit.bytes());
        let delay = match self.run_of(table::row(fan_out.terms.spec)) {
            Some(NodeRun::Every { merge, .. }) => {
                merge(self, &call, reports, &mut reply);
                None
            }
            Some(NodeRun::EveryLater { merge, .. }) => merge(self, &call, reports, &mut reply),
            _ => unreachable!("{} gathers no reports", fan_out.terms.spec.name),
        };
        if reply.is_cut() {
            fan_out.failed = Some(Failure::Length);
        }
        delay
    }
}

/// The memory that a command holds while its session waits for it: its arguments. If it blocks, the
/// shard holds another copy, plus a table entry per key.
fn barrier_bytes(context: &RequestContext<'_>) -> usize {
    const KEY_OVERHEAD: usize = 256;
    match context.terms.spec.flags.contains(Flags::BLOCKING) {
        true => 3 * context.args.bytes_len() + KEY_OVERHEAD * context.args.len(),
        false => context.args.bytes_len(),
    }
}

/// The request context of a node command. Its parts carry no timestamp, and wait for no durable
/// position.
pub(crate) fn node_context<'a>(
    spec: &'static Spec,
    args: Args<'a>,
    db: DbId,
    protocol: Protocol,
) -> RequestContext<'a> {
    RequestContext {
        terms: Terms::plain(spec, db, protocol),
        args,
        room: usize::MAX,
        now: Now::default(),
    }
}

/// Merges the replies of several shards. The first error wins.
fn merge_parts(
    merge: Merge,
    places: &[u16],
    parts: &[Vec<u8>],
    protocol: Protocol,
    out: &mut Vec<u8>,
) {
    if let Some(error) = parts.iter().find(|part| part.first() == Some(&b'-')) {
        out.extend_from_slice(error);
        return;
    }
    let mut reply = Reply::new(out, protocol);
    match merge {
        Merge::Ok => reply.ok(),
        Merge::Sum => reply.integer(parts.iter().map(|part| integer(part)).sum()),
        Merge::PerKey => {
            let mut rest: Vec<&[u8]> =
                parts.iter().map(|part| &part[header(part).expect("an array").1..]).collect();
            reply.array(places.len());
            for part in places {
                let part = &mut rest[usize::from(*part)];
                let (first, others) = part.split_at(element(part));
                out.extend_from_slice(first);
                *part = others;
            }
        }
        Merge::Concat => {
            let heads: Vec<(usize, usize)> =
                parts.iter().map(|part| header(part).expect("an array")).collect();
            reply.array(heads.iter().map(|(count, _)| count).sum());
            for (part, (_, start)) in parts.iter().zip(heads) {
                out.extend_from_slice(&part[start..]);
            }
        }
    }
}

// Replies from our own shards are complete and well-formed. Anything else is a bug.

/// The length of an array, and the offset of its first element. `None` for other replies.
pub(crate) fn header(reply: &[u8]) -> Option<(usize, usize)> {
    array_header(reply).expect("a shard's reply is well-formed")
}

/// The length in bytes of the first of several replies.
pub(crate) fn element(replies: &[u8]) -> usize {
    skip(replies).expect("a shard's reply is well-formed").expect("a shard's reply is whole")
}

/// The encoded elements of an array.
pub(crate) fn elements(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (count, start) = header(reply).expect("an array");
    let mut rest = &reply[start..];
    (0..count).map(move |_| {
        let (first, others) = rest.split_at(element(rest));
        rest = others;
        first
    })
}

/// The number in `:n\r\n`.
pub(crate) fn integer(reply: &[u8]) -> i64 {
    let digits = reply.strip_prefix(b":").and_then(|rest| rest.strip_suffix(b"\r\n"));
    digits.and_then(eagle_resp::number::parse_i64).expect("a shard's reply is an integer")
}

/// The number in `$len\r\nn\r\n`.
pub(crate) fn bulk_number(reply: &[u8]) -> u64 {
    bulk(reply).and_then(eagle_resp::number::parse_u64).expect("a shard's cursor is a number")
}

/// The contents of a bulk string; `None` for null.
pub(crate) fn bulk(reply: &[u8]) -> Option<&[u8]> {
    let (kind, rest) = reply.split_first()?;
    if *kind != b'$' {
        return None;
    }
    let line = rest.iter().position(|byte| *byte == b'\r')?;
    let len =
        eagle_resp::number::parse_i64(&rest[..line]).and_then(|len| usize::try_from(len).ok())?;
    rest.get(line + 2..line + 2 + len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(merge: Merge, places: &[u16], parts: &[&[u8]]) -> Vec<u8> {
        let parts: Vec<Vec<u8>> = parts.iter().map(|part| part.to_vec()).collect();
        let mut out = Vec::new();
        merge_parts(merge, places, &parts, Protocol::Resp2, &mut out);
        out
    }

    #[test]
    fn parts_become_one_reply() {
        // Covers each policy, and an error, which takes precedence.
        assert_eq!(merged(Merge::Ok, &[], &[b"+OK\r\n", b"+OK\r\n"]), b"+OK\r\n");
        assert_eq!(merged(Merge::Sum, &[], &[b":2\r\n", b":40\r\n"]), b":42\r\n");
        assert_eq!(
            merged(Merge::PerKey, &[1, 0, 1], &[b"*1\r\n$1\r\nb\r\n", b"*2\r\n$1\r\na\r\n$-1\r\n"]),
            b"*3\r\n$1\r\na\r\n$1\r\nb\r\n$-1\r\n"
        );
        assert_eq!(merged(Merge::Concat, &[], &[b"*1\r\n+a\r\n", b"*0\r\n"]), b"*1\r\n+a\r\n");
        assert_eq!(merged(Merge::Sum, &[], &[b":2\r\n", b"-ERR no\r\n"]), b"-ERR no\r\n");
    }

    #[test]
    fn bulks_are_read() {
        assert_eq!(bulk(b"$3\r\nabc\r\n"), Some(&b"abc"[..]));
        assert_eq!(bulk(b"$-1\r\n"), None);
        assert_eq!(bulk_number(b"$2\r\n17\r\n"), 17);
    }
}
