//! Serves clients that are blocked on keys, once those keys are ready.
//!
//! ```text
//!  client's core: fan-out ── Await ─▶ the keys' core: executes ─▶ data available: the reply
//!         ▲                                      │ no data: the client blocks, and the response is empty
//!         │                                      ▼
//!         └────────── Unblocked ── a key is ready, the timeout expires, or the client disconnects
//! ```
//!
//! - A ready key is served before any other command, so no other client can take a blocked client's
//!   data. Keys written by a transaction or script are served after it ends.
//! - A client whose keys are all on this shard is served directly.
//! - If a client also waits for keys on other shards, this core locks the client's local keys and
//!   notifies the client's core ([`WaitEnd::Turn`]), which then resumes the command
//!   ([`crate::core::transaction::coordinator`]). The same happens if the client's permissions may
//!   have changed since it blocked.
//! - Serving terminates: only a change makes a key ready, and a client that has changed something
//!   is no longer blocked.
//!
//! A blocked client has no request in flight, so it uses no credit between cores.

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

/// Why a client was unblocked. The keys' core sends it as one byte, followed by its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum WaitEnd {
    /// The client was served. The reply follows.
    Reply = b'+',
    /// No data: the timeout expired, or the wait was cancelled.
    Nothing = b'0',
    /// The client is next, and this core has locked its keys. The response to a
    /// `RequestKind::TryLock` follows. If all keys are on this shard, so do the arguments as of the
    /// start of the wait.
    Turn = b'!',
    /// The server has become a replica.
    Demoted = b'<',
    /// The reply exceeds the output limit.
    Cut = b'/',
    /// The reply exposes data that can never become durable.
    Failed = b'-',
}

impl WaitEnd {
    const ALL: [Self; 6] =
        [Self::Reply, Self::Nothing, Self::Turn, Self::Demoted, Self::Cut, Self::Failed];

    /// Parses the first argument sent by [`Core::send_unblocked`].
    pub(crate) fn of(args: Args<'_>) -> Self {
        let is_it = |wait_end: &Self| args[0] == [*wait_end as u8];
        Self::ALL.into_iter().find(is_it).expect("cores only send valid wake reasons")
    }
}

impl Core {
    /// Blocks a client because its keys have no data for it.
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
            // Checking it once determines when the first entry becomes claimable.
            self.ongoing.blocked.note_last();
        }
    }

    /// Blocks a client on this shard's keys, for a command that also has keys on other shards.
    pub(crate) fn block_on_keys(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        let wait_ms =
            eagle_shard::command::waiting::timeout(context.terms.spec, context.args).unwrap_or(0);
        self.block_client(from, request, context, wait_ms);
        // The keys may have been created since the command was tried.
        self.ongoing.blocked.note_last();
        self.serve_ready(context.now);
    }

    /// Handles a change that may make a key ready.
    #[cold]
    pub(crate) fn note_ready(&mut self, change: Change<'_>) {
        let shard = &self.shard;
        let kind = |db, key: &[u8]| shard.type_of(db, shard.key(key), UnixMs(0));
        self.ongoing.blocked.note(change, kind);
    }

    /// Whether there are ready keys that may be served now. Nothing is served once a pause is
    /// acknowledged. The writes of a slice only become visible when the slice ends.
    #[inline]
    pub(crate) fn may_serve(&self) -> bool {
        self.ongoing.blocked.has_ready()
            && !self.ongoing.transactions.is_slice()
            && !self.ongoing.pause.is_still()
    }

    /// Serves the clients blocked on ready keys, one key at a time. If a client moves an item to
    /// another key, that key joins the end of the ready queue.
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

    /// Serves the ready keys that were deferred, after an unlock.
    pub(crate) fn serve_unlocked(&mut self, now: Now) {
        self.ongoing.blocked.take_up();
        if self.may_serve() {
            self.serve_ready(now);
        }
    }

    /// Tries each client blocked on a key once. Returns false if the key is locked; the remaining
    /// clients are then served after the unlock.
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

    /// Serves a client whose key is ready. Returns false if it has to wait for a lock on one of its
    /// keys, or for pool space.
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

    /// Milliseconds until a stream has entries for this command, if it will without any further
    /// change. An error counts as an entry.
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

    /// Locks a client's keys on this shard, and notifies its core to resume the command. Returns
    /// false if one of the keys is already locked.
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

    /// Sends a client its reply, once the data that it exposes is durable.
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

    /// Unblocks a client, and notifies its core of the reason.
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

    /// Notifies a client's core that the client was unblocked, and why.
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

    /// Unblocks the clients that have timed out, and rechecks those that can now claim an idle
    /// entry.
    pub(crate) fn end_waits(&mut self, mono_us: u64) {
        self.ongoing.blocked.note_idle(mono_us);
        while let Some(number) = self.ongoing.blocked.due(mono_us) {
            self.dismiss(number, WaitEnd::Nothing, &[]);
        }
    }

    /// Cancels a client's wait.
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

    /// Unblocks all clients after the server has become a replica: they must not consume the
    /// primary's data.
    pub(crate) fn demote_waiters(&mut self) {
        for (number, _) in self.ongoing.blocked.all() {
            self.dismiss(number, WaitEnd::Demoted, &[]);
        }
    }
}
