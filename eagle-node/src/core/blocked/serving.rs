//! Serves the clients that are blocked on keys, when the keys are ready.
//!
//! ```text
//!  client's core: fan-out ── Await ─▶ the keys' core: executes ─▶ there is something: the reply
//!         ▲                                      │ nothing: the client is blocked, and the response is empty
//!         │                                      ▼
//!         └────────── Unblocked ── the client's turn, its timeout, or it disconnects
//! ```
//!
//! - A ready key is served before any other command. So no other client takes what a blocked client
//!   is due. What a transaction or script has written is served when that is over.
//! - A client whose keys are all on this shard takes at once what is there.
//! - If a client waits for keys on other shards too, this core locks its keys here, and tells the
//!   client's core that it is the client's turn ([`WaitEnd::Turn`]). The client's core then goes on
//!   with the command ([`crate::core::transaction::coordinator`]). It does the same if the client's
//!   permissions may have changed since.
//! - Serving comes to an end. A key becomes ready only by a change, and a client that has changed
//!   anything is not blocked any more.
//!
//! A blocked client has no request in flight, so it uses up no credit between cores.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};
use eagle_shard::{
    call::{DbId, UnixMs},
    command::{list::pass, stream::wait},
    keyspace::change::Change,
    spec::{Route, Steps},
};

use crate::{
    core::{
        Core,
        blocked::keys::{Name, Waiter},
        cluster::redirect,
        dispatch::{
            context::{RequestContext, Terms},
            execute::{Caller, Executed, NoReply},
        },
        durability::commit_gate::DurablePosition,
        locks::table::Hashes,
        rpc::{
            link::GatedResponse,
            message::{PeerRequest, RequestId, RequestKind},
        },
        transaction::fan_out::node_context,
    },
    origin::{ConnId, CoreId, Now},
    table,
};

/// How a wait has ended. The keys' core sends it as a byte, followed by its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum WaitEnd {
    /// The reply.
    Reply = b'+',
    /// Nothing: its time is over, or the wait was ended.
    Nothing = b'0',
    /// It is the client's turn, and the core has locked its keys. The response to a
    /// `RequestKind::TryLock` follows. If all keys are on this shard, the arguments follow too, as
    /// they were when the wait began.
    Turn = b'!',
    /// The server is a replica now.
    Demoted = b'<',
    /// The reply is longer than the output limit.
    Cut = b'/',
    /// The reply shows what can never be durable.
    Failed = b'-',
}

impl WaitEnd {
    const ALL: [Self; 6] =
        [Self::Reply, Self::Nothing, Self::Turn, Self::Demoted, Self::Cut, Self::Failed];

    /// Reads the first argument of [`Core::send_unblocked`].
    pub(crate) fn of(args: Args<'_>) -> Self {
        let is_it = |wait_end: &Self| args[0] == [*wait_end as u8];
        Self::ALL.into_iter().find(is_it).expect("a core says what has come")
    }
}

impl Core {
    /// Blocks a client, because its keys have nothing to take.
    pub(crate) fn block_client(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        wait_ms: u64,
    ) {
        let until_us = match wait_ms {
            0 => u64::MAX,
            ms => context.now.mono_us.saturating_add(ms.saturating_mul(1000)),
        };
        let last: Vec<Vec<u8>> = match context.terms.spec.route {
            Route::Keys(Steps::Streams) => wait::unsettled(context.args)
                .into_iter()
                .map(|index| {
                    let key = self.key_at(context.args, index);
                    wait::last(&mut self.shard, context.terms.db, key, context.now.unix)
                })
                .collect(),
            _ => Vec::new(),
        };
        let args = match &last[..] {
            [] => Self::own(context.args),
            last => wait::settled(context.args, last.iter().map(Vec::as_slice)),
        };
        let request = PeerRequest { first_arg: 0, ..*request };
        let (is_first, waiter) =
            (self.ongoing.blocked.is_empty(), Waiter { from, request, args, until_us });
        let claims = waiter.claims();
        self.ongoing.blocked.add(waiter);
        if is_first || claims {
            self.select_changes();
        }
        if claims {
            // When it is looked at, the first time is known at which an entry is idle.
            self.ongoing.blocked.note_last();
        }
    }

    /// Blocks a client on keys of this shard whose command has other keys on other shards.
    pub(crate) fn block_on_keys(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        let wait_ms =
            eagle_shard::command::waiting::timeout(context.terms.spec, context.args).unwrap_or(0);
        self.block_client(from, request, context, wait_ms);
        // They may have come since the command was tried.
        self.ongoing.blocked.note_last();
        self.serve_ready(context.now);
    }

    /// Notes a change that may make a key ready.
    #[cold]
    pub(crate) fn note_ready(&mut self, change: Change<'_>) {
        let shard = &self.shard;
        let kind = |db, key: &[u8]| shard.type_of(db, shard.key(key), UnixMs(0));
        self.ongoing.blocked.note(change, kind);
    }

    /// Whether blocked clients may be served now because their keys are ready. Nothing is served
    /// once a pause is acknowledged. The writes of a slice are visible when the slice is over.
    #[inline]
    pub(crate) fn may_serve(&self) -> bool {
        self.ongoing.blocked.has_ready()
            && !self.ongoing.transactions.is_slice()
            && !self.ongoing.pause.is_still()
    }

    /// Serves the clients that are blocked on ready keys, key after key. If a client moves an item
    /// to another key, that key becomes ready behind the others.
    #[cold]
    pub(crate) fn serve_ready(&mut self, now: Now) {
        while self.may_serve()
            && let Some(name) = self.ongoing.blocked.next_ready()
        {
            if !self.serve_key(&name, now) {
                self.ongoing.blocked.put_off(name);
            }
        }
    }

    /// Keys were unlocked: ready keys among them may be served.
    pub(crate) fn serve_unlocked(&mut self, now: Now) {
        self.ongoing.blocked.take_up();
        if self.may_serve() {
            self.serve_ready(now);
        }
    }

    /// Lets the clients that are blocked on a key take what is there, each once. False if a command
    /// has locked the key: the other clients are served after that.
    fn serve_key(&mut self, name: &Name, now: Now) -> bool {
        let (hash, mut last) = (self.key(&name.1).hashed.hash.raw(), None);
        while !self.ongoing.locks.has(hash) {
            let kind = self.shard.type_of(name.0, self.key(&name.1), now.unix);
            let Some((number, waiter)) = self.ongoing.blocked.next_for(name, last, kind) else {
                return true;
            };
            if !self.serve_waiter(number, &waiter, now) {
                break;
            }
            last = Some(number);
        }
        false
    }

    /// Serves a client whose key is ready. False if it has to wait for a lock on one of its keys,
    /// or for space in the pool.
    fn serve_waiter(&mut self, number: u64, waiter: &Waiter, now: Now) -> bool {
        let (terms, args) = (waiter.request.terms, waiter.args.as_args());
        let context = RequestContext { terms, args, room: self.room_for_reply(&terms), now };
        if waiter.reads() {
            match self.news_in_ms(&context) {
                Some(0) => {}
                later => {
                    let due_us =
                        later.map(|ms| now.mono_us.saturating_add(ms.saturating_mul(1000)));
                    self.ongoing.blocked.look_again(number, due_us);
                    return true;
                }
            }
        }
        if waiter.collects() && !pass::is_due(&mut self.shard, terms.spec, args, terms.db, now.unix)
        {
            return true;
        }
        let may_take = waiter.request.kind == RequestKind::Await
            && self.ongoing.blocked.is_allowed(waiter)
            && self.why_not_now(terms.spec).is_none();
        if !may_take {
            return self.give_turn(number, waiter, &context);
        }
        let begun_ns = self.metrics.samples.begin_aside();
        let (mut reply, client) = (Vec::new(), (waiter.from, waiter.request.conn));
        let timer = self.start_request_timer(&waiter.request, args);
        let done = self.execute(Caller::of(client, false), &context, true, &mut reply);
        self.end_request_timer(waiter.from, &waiter.request, args, timer);
        if let Some(ns) = self.metrics.samples.end_aside(begun_ns, reply.len()) {
            self.note_part(waiter.from, &waiter.request, args, (ns, reply.len()));
        }
        match done {
            Ok(Executed { waits_ms: Some(_), .. }) => {}
            Ok(Executed { durable_position, .. }) => self.give(number, reply, durable_position),
            Err(NoReply::Cut) => self.dismiss(number, WaitEnd::Cut, &[]),
            Err(NoReply::Waits | NoReply::Offloads) => return false,
        }
        true
    }

    /// In how many milliseconds a stream has entries for the client of a command, if it will have
    /// any without a change. An error counts as an entry too.
    fn news_in_ms(&mut self, context: &RequestContext<'_>) -> Option<u64> {
        let terms = Terms { spec: &wait::NEWS, tracks: false, ..context.terms };
        let mut reply = Vec::new();
        let context = RequestContext { terms, ..*context };
        self.execute(Caller::NODE, &context, false, &mut reply).ok()?;
        match reply.strip_prefix(b":").and_then(|line| line.strip_suffix(b"\r\n")) {
            Some(ms) => parse_u64(ms),
            None => reply.starts_with(b"-").then_some(0),
        }
    }

    /// Locks a client's keys on this shard, and tells its core that it is the client's turn. False
    /// if a command has locked one of them.
    fn give_turn(&mut self, number: u64, waiter: &Waiter, context: &RequestContext<'_>) -> bool {
        let mut keys: Vec<&[u8]> = redirect::keys_of(context.terms.spec, context.args).into_vec();
        keys.sort_unstable();
        keys.dedup();
        let hashes: Hashes = keys.iter().map(|key| self.key(key).hashed.hash.raw()).collect();
        if hashes.iter().any(|hash| self.ongoing.locks.has(*hash)) {
            return false;
        }
        let writes = context.terms.spec.writes();
        self.ongoing.locks.lock(writes, &hashes);
        let (mut note, why) =
            (Vec::new(), if writes { self.why_no_transaction(None) } else { None });
        if let Some(why) = why {
            Reply::new(&mut note, context.terms.protocol).error_line(why);
        }
        let mut words = vec![&note[..]];
        if waiter.request.kind == RequestKind::Await {
            words.extend(waiter.args.as_args());
        }
        self.dismiss(number, WaitEnd::Turn, &words);
        true
    }

    /// Sends a client its reply, once what that shows is durable.
    fn give(&mut self, number: u64, bytes: Vec<u8>, durable_position: Option<DurablePosition>) {
        match durable_position
            .filter(|durable_position| !self.durability.gate.reached().covers(*durable_position))
        {
            Some(durable_position) => {
                let Some(waiter) = self.forget_blocked(number) else { return };
                let (to, request_id) = (waiter.from, waiter.request.request_id);
                self.peers.keep_gated(GatedResponse {
                    to,
                    request_id,
                    request_bytes: None,
                    durable_position,
                    is_uncopied: false,
                    bytes,
                    pieces: Vec::new(),
                });
            }
            None => self.dismiss(number, WaitEnd::Reply, &[&bytes]),
        }
    }

    /// Unblocks a client, and tells its core how the wait has ended.
    fn dismiss(&mut self, number: u64, wait_end: WaitEnd, words: &[&[u8]]) {
        if let Some(waiter) = self.forget_blocked(number) {
            self.send_unblocked(waiter.from, waiter.request.request_id, wait_end, words);
        }
    }

    fn forget_blocked(&mut self, number: u64) -> Option<Arc<Waiter>> {
        let waiter = self.ongoing.blocked.remove(number);
        if self.ongoing.blocked.is_empty() || waiter.as_ref().is_some_and(|waiter| waiter.claims())
        {
            self.select_changes();
        }
        waiter
    }

    /// Tells a client's core how its wait has ended.
    pub(crate) fn send_unblocked(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        wait_end: WaitEnd,
        words: &[&[u8]],
    ) {
        let tag = [wait_end as u8];
        let args: OwnedArgs = std::iter::once(&tag[..]).chain(words.iter().copied()).collect();
        let context =
            node_context(table::named("client|unblock"), args.as_args(), DbId(0), Protocol::Resp2);
        self.send_request(
            to,
            request_id,
            ConnId { index: 0, generation: 0 },
            RequestKind::Unblocked,
            &context,
        );
        self.count_response_memory(to, None, context.args.bytes_len());
    }

    /// Ends the waits whose timeout is over. Clients for whom entries are idle now are looked at
    /// again.
    pub(crate) fn end_waits(&mut self, mono_us: u64) {
        self.ongoing.blocked.note_idle(mono_us);
        while let Some(number) = self.ongoing.blocked.due(mono_us) {
            self.dismiss(number, WaitEnd::Nothing, &[]);
        }
    }

    /// A client does not wait any more.
    pub(crate) fn unblock_client(&mut self, from: CoreId, conn: ConnId) {
        if let Some(number) = self.ongoing.blocked.number_of((from, conn)) {
            self.dismiss(number, WaitEnd::Nothing, &[]);
        }
    }

    /// Redirects blocked clients whose keys this node no longer serves.
    pub(crate) fn turn_waiters_away(&mut self) {
        for (number, waiter) in self.ongoing.blocked.all() {
            let (terms, args) = (waiter.request.terms, waiter.args.as_args());
            let keys = redirect::keys_of(terms.spec, args);
            if let Some(why) = self.why_redirected(terms.spec, &keys, terms.slot_check) {
                let mut line = Vec::new();
                Reply::new(&mut line, terms.protocol).error_line(&why.to_string());
                let durable_position = self.position_of_redirect(&why);
                self.give(number, line, durable_position);
            }
        }
    }

    /// The server is a replica now: clients must not take what comes from its primary.
    pub(crate) fn demote_waiters(&mut self) {
        for (number, _) in self.ongoing.blocked.all() {
            self.dismiss(number, WaitEnd::Demoted, &[]);
        }
    }
}
