//! Serves clients that are blocked on keys, once those keys are ready.
//!
//! ```text
//!  client's core ─── RunBlocking ───▶ the keys' core: executes ─▶ data available: the reply
//!         ▲                                      │ no data: the client blocks, and the response is empty
//!         │                                      ▼
//!         └────────── Unblocked ── a key is ready, the timeout expires, or the client disconnects
//! ```
//!
//! - A ready key is served before any other command, so no other client can take a blocked client's
//!   data. Keys written by a transaction or script are served after it ends.
//! - A client waits until none of its keys on this shard is locked. The lock table couples them, so
//!   no new command overtakes it meanwhile.
//! - A client whose keys are all on this shard is served directly.
//! - So is one that pops from several shards, if this shard wins its claim (`WaiterClaim`).
//! - For other clients with keys on other shards, this core locks the client's local keys and
//!   notifies the client's core ([`WakeReason::KeysLocked`]), which then resumes the command
//!   ([`crate::core::transaction::coordinator`]). The same happens if it might fail the checks
//!   of a new request, or if it may cache the reply.
//! - Serving terminates: only a change makes a key ready, and a client that has changed something
//!   is no longer blocked.
//!
//! A blocked client has no request in flight, so it uses no flow control credit between cores. A
//! reply is *gated* (held back) until the log is durable up to its `DurablePosition`.

use std::sync::Arc;

use eagle_resp::{OwnedArgs, number::parse_u64};
use eagle_shard::{
    command::{list::lmove, stream::wait},
    memory::{admission::Admission, write_size::WriteSize},
    spec::{CommandRoute, MultiKeyPlan},
};
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        blocked::keys::{BlockedClient, DbKey},
        cluster::redirect::{self, SlotRedirect},
        locks::refusal_response,
        rpc::{link::GatedResponse, merge::encode_error},
        tiering,
    },
    engine::{
        durability::commit_gate::DurablePosition,
        execute::{ExecOutcome, NoReply},
        request::{PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, WakeReason},
    },
    origin::{ConnId, CoreId, NO_CLIENT, TurnTime},
    shared::holds::waiters::WaiterClaim,
};

impl Core {
    /// Whether there are ready keys that may be served now. Nothing is served once a pause is
    /// acknowledged. The writes of an open *atomic group* (those of a transaction in one event loop
    /// iteration) only become visible when the group ends.
    #[inline]
    pub(crate) fn can_serve_blocked(&self) -> bool {
        self.ongoing.blocked_clients.has_ready_keys()
            && !self.engine.in_atomic_group()
            && !self.ongoing.pause.is_quiescent()
    }

    /// Blocks a client because its keys have no data for it. Returns its waiter ID.
    pub(crate) fn block_client(
        &mut self,
        client_core: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        deadline_us: u64,
        claim: Option<Arc<WaiterClaim>>,
    ) -> u64 {
        // Another shard has ended its last wait.
        let last_wait = self.ongoing.blocked_clients.served_waiter_of((client_core, request.conn));
        let (spec, args, db) = (context.meta.spec, context.args, context.meta.db);
        let is_here = |key| self.colocation.shard_of_key(key) == self.id;
        let mut key_indices: SmallVec<_, 4> = spec.key_indices(args).collect();
        key_indices.retain(|at| request.kind == RequestKind::RunBlocking || is_here(&args[*at]));
        let key_hashes = key_indices.iter().map(|at| self.hash_key(&args[*at]).hashed.hash.raw());
        let key_hashes = key_hashes.collect();
        let args = if spec.route == CommandRoute::Keys(MultiKeyPlan::Streams) {
            // A stream of another shard would count as deleted.
            let own = wait::command_for_keys(args, &key_indices);
            let own = own.as_args();
            key_indices = spec.key_indices(own).collect();
            let (shard, now) = (&self.engine.shard, context.now.unix);
            let last_id = |at: usize| wait::last_id(shard, db, self.hash_key(&own[at]), now);
            let last_ids = Vec::from_iter(wait::dollar_key_indices(own).into_iter().map(last_id));
            wait::resolve_dollar_ids(own, last_ids.iter().map(Vec::as_slice))
        } else {
            args.into()
        };
        let request = PeerRequest { first_arg: 0, ..request.clone() };
        let is_first = self.ongoing.blocked_clients.is_empty();
        let waiter = BlockedClient {
            client_core,
            request,
            args,
            deadline_us,
            claim,
            key_indices,
            key_hashes,
        };
        self.engine.locks.couple(waiter.coupled_keys());
        let claims = waiter.uses_claim();
        let waiter_id = self.ongoing.blocked_clients.add(waiter);
        // Removing it afterwards keeps the queues of its keys.
        last_wait.and_then(|waiter_id| self.remove_waiter(waiter_id));
        // The shard only reports the key changes that some client needs.
        if is_first || claims {
            self.update_change_filter();
        }
        if claims {
            // Checking it once determines when the first entry becomes claimable.
            self.ongoing.blocked_clients.signal_keys_of(waiter_id);
        }
        waiter_id
    }

    /// Serves the clients blocked on ready keys, one key at a time. If a client moves an item to
    /// another key, that key joins the end of the ready queue.
    #[cold]
    pub(crate) fn serve_ready_keys(&mut self, now: TurnTime) {
        while self.can_serve_blocked()
            && let Some(name) = self.ongoing.blocked_clients.pop_ready_key()
        {
            if !self.serve_key(&name, now) {
                self.ongoing.blocked_clients.defer_locked(name);
            }
        }
        self.ongoing.blocked_clients.publish_delay(&self.shared.delayed_shards);
    }

    /// Serves the ready keys that were deferred, after an unlock.
    pub(crate) fn serve_unlocked_ready_keys(&mut self, now: TurnTime) {
        self.ongoing.blocked_clients.requeue_deferred();
        if self.can_serve_blocked() {
            self.serve_ready_keys(now);
        }
    }

    /// Tries each client blocked on a key once. Returns false if the key is locked or its slot is
    /// frozen; the remaining clients are then served afterwards.
    fn serve_key(&mut self, name: &DbKey, now: TurnTime) -> bool {
        let (hashed, mut last) = (self.hash_key(&name.1).hashed, None);
        // The target of a migration would not get a pop that follows its barrier.
        while !self.engine.locks.is_locked(hashed.hash.raw())
            && !self.is_slot_frozen(hashed.slot)
            && !self.ongoing.blocked_clients.has_woken_client(name)
        {
            let (waits, key) = (&mut self.ongoing.disk_waits, (name.0, &name.1[..]));
            match waits.fetch_for_blocked(&self.engine.shard, key, &[], now.unix) {
                Some(None) => {}
                // The key cannot be read, so its clients stay blocked.
                Some(Some(_)) => return true,
                None => {
                    tiering::lock_ready_key(self, &name.1);
                    return false;
                }
            }
            let kind = self.engine.shard.type_of(name.0, self.hash_key(&name.1), now.unix);
            let Some((waiter_id, waiter)) =
                self.ongoing.blocked_clients.next_waiter(name, last, kind)
            else {
                return true;
            };
            if self.has_locked_key(&waiter) || !self.serve_waiter(waiter_id, &waiter, name, now) {
                break;
            }
            last = Some(waiter_id);
        }
        false
    }

    /// Whether a client must wait for another key than the ready one.
    fn has_locked_key(&self, waiter: &BlockedClient) -> bool {
        let is_locked = |key: &u64| self.engine.locks.is_locked(*key);
        waiter.coupled_keys().iter().any(is_locked) && !waiter.is_served()
    }

    /// Whether a client may cache its reply. Invalidations overtake the reply of a blocked client,
    /// so its core must end the wait before the command reads.
    fn may_cache_reply(&self, waiter: &BlockedClient) -> bool {
        let (meta, bcast) = (&waiter.request.meta, &self.ongoing.keyspace_events.bcast_cores);
        !meta.spec.writes() && (meta.tracks_reads || bcast.cores().contains(&waiter.client_core))
    }

    /// Serves a client whose key is ready, and whose keys are free. Returns false if it has to wait
    /// for storage space or for the disk.
    fn serve_waiter(
        &mut self,
        waiter_id: u64,
        waiter: &BlockedClient,
        name @ (db, key): &DbKey,
        now: TurnTime,
    ) -> bool {
        let (meta, args) = (waiter.request.meta, waiter.args.as_args());
        let commands = [(meta.spec, args), (&wait::CHECK_READY, args)];
        let commands = &commands[..=usize::from(waiter.reads_stream())];
        let waits = &mut self.ongoing.disk_waits;
        match waits.fetch_for_blocked(&self.engine.shard, (*db, key), commands, now.unix) {
            Some(None) => {}
            // The client's core runs the command, which then fails.
            Some(Some(_)) if waiter.request.kind != RequestKind::RunBlocking => {
                self.lock_keys_for_waiter(waiter_id, waiter, name, now);
                return true;
            }
            Some(Some(line)) => {
                self.reply_to_waiter(waiter_id, encode_error(line), None);
                return true;
            }
            // Only its records show whether it has data.
            None if waiter.reads_stream() || waiter.waits_for_many_items() => {
                tiering::lock_ready_key(self, key);
                return false;
            }
            // The locks keep its item for it while the disk is read.
            None => {
                eagle_pmem::reached!("blocked_client_awaits_fetch");
                self.lock_keys_for_waiter(waiter_id, waiter, name, now);
                return true;
            }
        }
        // One of its keys may have been migrated.
        if self.config.cluster.is_enabled && self.redirect_waiter(waiter_id, waiter) {
            return true;
        }
        let context =
            RequestContext { meta, args, reply_bytes_max: self.reply_bytes_max(&meta), now };
        if waiter.reads_stream()
            && let later @ (None | Some(1..)) = self.ms_until_entries(&context)
        {
            let due_us = later.map(|ms| now.mono_us.saturating_add(ms.saturating_mul(1000)));
            self.ongoing.blocked_clients.schedule_recheck(waiter_id, due_us);
            return true;
        }
        if waiter.waits_for_many_items()
            && !lmove::is_ready(&self.engine.shard, meta.spec, args, meta.db, now.unix)
        {
            return true;
        }
        let blocked = &self.ongoing.blocked_clients;
        let wins = |claim: &Arc<WaiterClaim>| {
            !self.shared.delayed_shards.has_other(blocked.is_delayed)
                && claim.decide(Some(self.id)) == Some(self.id)
        };
        if !self.needs_recheck(&meta, now)
            && !self.may_cache_reply(waiter)
            && (waiter.request.kind == RequestKind::RunBlocking
                || waiter.claim.as_ref().is_some_and(wins))
        {
            self.run_for_waiter(waiter_id, waiter, context)
        } else {
            self.lock_keys_for_waiter(waiter_id, waiter, name, now);
            true
        }
    }

    /// Runs a blocked client's command on this shard. Returns false if it has to wait for space.
    fn run_for_waiter(
        &mut self,
        waiter_id: u64,
        waiter: &BlockedClient,
        context: RequestContext<'_>,
    ) -> bool {
        eagle_pmem::reached!("blocked_client_served_remotely", waiter.client_core != self.id);
        let args = context.args;
        let start_ns = self.metrics.timing.start_nested();
        let (mut reply, client) = (Vec::new(), (waiter.client_core, waiter.request.conn));
        let timer = self.metrics.call_times.start_request_timer(&waiter.request, args);
        let done = self.execute(Some(client), &context, &mut reply);
        self.end_request_timer(waiter.client_core, &waiter.request, args, timer);
        if let Some(ns) = self.metrics.timing.end_nested(start_ns, reply.len()) {
            self.report_costly_part(waiter.client_core, &waiter.request, args, (ns, reply.len()));
        }
        match done {
            // The other shards no longer serve it, so it must start again.
            Ok(ExecOutcome { block_ms: Some(_), .. }) | Err(NoReply::Stalled)
                if waiter.claim.is_some() =>
            {
                self.unblock_waiter(waiter_id, WakeReason::NoData, &[]);
            }
            Ok(ExecOutcome { block_ms: Some(_), .. }) => {}
            Ok(ExecOutcome { durable_position, .. }) => {
                self.reply_to_waiter(waiter_id, reply, durable_position);
            }
            Err(NoReply::Truncated) => self.unblock_waiter(waiter_id, WakeReason::Truncated, &[]),
            Err(NoReply::Stalled | NoReply::NeedsOffload) => return false,
        }
        true
    }

    /// Milliseconds until a stream has entries for this command, if it will without any further
    /// change. An error counts as an entry.
    fn ms_until_entries(&mut self, context: &RequestContext<'_>) -> Option<u64> {
        let meta = RequestMeta { spec: &wait::CHECK_READY, tracks_reads: false, ..context.meta };
        let mut reply = Vec::new();
        let context = RequestContext { meta, ..*context };
        self.execute(None, &context.started(), &mut reply).ok()?;
        match reply.strip_prefix(b":").and_then(|line| line.strip_suffix(b"\r\n")) {
            Some(ms) => parse_u64(ms),
            None => reply.starts_with(b"-").then_some(0),
        }
    }

    /// Locks a client's keys on this shard, and notifies its core to resume the command.
    fn lock_keys_for_waiter(
        &mut self,
        waiter_id: u64,
        waiter: &BlockedClient,
        name: &DbKey,
        now: TurnTime,
    ) {
        if waiter.claim.as_ref().is_some_and(|claim| claim.decide(None).is_some()) {
            // Another shard has served it.
            self.remove_waiter(waiter_id);
            return;
        }
        let PeerRequest { meta, request_id, .. } = waiter.request;
        let client = (waiter.client_core, waiter.request.conn);
        eagle_pmem::reached!("blocked_client_locks_keys");
        // Readers could prolong a shared lock without end, while the next blocked client waits.
        self.engine.locks.lock(client, true, &waiter.key_hashes);
        let size = WriteSize { may_fail: true, ..WriteSize::default() };
        let outcome = meta.spec.writes().then(|| self.engine.begin(client, size, meta.source, now));
        let lock_response =
            outcome.and_then(Admission::refusal).map(refusal_response).unwrap_or_default();
        let mut payload = vec![&lock_response[..]];
        if waiter.request.kind == RequestKind::RunBlocking {
            payload.extend(waiter.args.as_args());
        }
        self.unblock_waiter(waiter_id, WakeReason::KeysLocked, &payload);
        self.ongoing.blocked_clients.begin_wakeup(client, request_id, name);
        if self.engine.locks.waiting().any(|it| it.meta.holds_locks || it.meta.scope.is_locked()) {
            self.report_contention();
        }
    }

    /// Tells the woken clients that a command which holds locks waits here (`core::locks`).
    pub(crate) fn report_contention(&mut self) {
        for ((to, _), (_, id)) in self.ongoing.blocked_clients.woken_for.clone() {
            self.send_unblocked(to, id, WakeReason::Contended, &[]);
        }
    }

    /// Sends a client its reply, once the data that it exposes is durable.
    fn reply_to_waiter(
        &mut self,
        waiter_id: u64,
        bytes: Vec<u8>,
        durable_position: Option<DurablePosition>,
    ) {
        match durable_position
            .filter(|durable_position| !self.engine.gate.watermarks().covers(*durable_position))
        {
            Some(durable_position) => {
                let Some(waiter) = self.remove_waiter(waiter_id) else { return };
                let (to, request_id) = (waiter.client_core, waiter.request.request_id);
                self.peers.push_gated(GatedResponse {
                    to,
                    request_id,
                    request_bytes: None,
                    durable_position,
                    is_unreplicated: false,
                    bytes: bytes.into(),
                    pieces: Vec::new(),
                    is_after_offload: false,
                });
            }
            None => self.unblock_waiter(waiter_id, WakeReason::Reply, &[&bytes]),
        }
    }

    /// Unblocks a client, and notifies its core of the reason.
    fn unblock_waiter(&mut self, waiter_id: u64, reason: WakeReason, payload: &[&[u8]]) {
        if let Some(waiter) = self.remove_waiter(waiter_id) {
            self.send_unblocked(waiter.client_core, waiter.request.request_id, reason, payload);
        }
    }

    /// Removes a client. Returns it unless another shard serves it, and so notifies its core.
    fn remove_waiter(&mut self, waiter_id: u64) -> Option<Arc<BlockedClient>> {
        let waiter = self.ongoing.blocked_clients.remove(waiter_id);
        if self.ongoing.blocked_clients.is_empty()
            || waiter.as_ref().is_some_and(|waiter| waiter.uses_claim())
        {
            self.update_change_filter();
        }
        self.engine.locks.uncouple(waiter.as_ref()?.coupled_keys());
        // Its keys here may get data unnoticed from now on, so no shard can win any more.
        let winner = waiter.as_ref()?.claim.as_ref().and_then(|claim| claim.decide(None));
        waiter.filter(|_| winner.is_none_or(|id| id == self.id))
    }

    /// At a tick, removes clients that other shards have served. Notifying this one would cost each
    /// pop a message, and most such clients soon block again.
    pub(crate) fn drop_served_waiters(&mut self) {
        for waiter_id in self.ongoing.blocked_clients.sweep() {
            self.remove_waiter(waiter_id);
        }
    }

    /// Notifies a client's core that the client was unblocked, and why.
    pub(crate) fn send_unblocked(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        reason: WakeReason,
        payload: &[&[u8]],
    ) {
        let args: OwnedArgs = payload.iter().copied().collect();
        let context = RequestMeta::internal(&wait::CHECK_READY)
            .with_args(args.as_args(), TurnTime::default());
        self.send_request(to, request_id, NO_CLIENT, RequestKind::BlockingEnded(reason), &context);
        self.count_response_memory(to, None, context.args.bytes_len());
    }

    /// Unblocks the clients that have timed out, and rechecks those that can now claim an idle
    /// entry.
    pub(crate) fn expire_blocked_clients(&mut self, mono_us: u64) {
        self.ongoing.blocked_clients.signal_claimable(mono_us);
        while let Some(waiter_id) = self.ongoing.blocked_clients.first_timed_out(mono_us) {
            self.unblock_waiter(waiter_id, WakeReason::NoData, &[]);
        }
    }

    /// Cancels a client's wait.
    pub(crate) fn unblock_client(&mut self, from: CoreId, conn: ConnId) {
        if let Some(waiter_id) = self.ongoing.blocked_clients.waiter_id_of((from, conn)) {
            self.unblock_waiter(waiter_id, WakeReason::NoData, &[]);
        }
    }

    /// Redirects blocked clients whose keys this node no longer serves.
    pub(crate) fn redirect_blocked_clients(&mut self) {
        for (waiter_id, waiter) in self.ongoing.blocked_clients.all() {
            self.redirect_waiter(waiter_id, &waiter);
        }
    }

    /// The same for one client. Returns whether it was redirected.
    fn redirect_waiter(&mut self, waiter_id: u64, waiter: &BlockedClient) -> bool {
        let (meta, args) = (waiter.request.meta, waiter.args.as_args());
        let keys = redirect::command_keys(meta.spec, args);
        if let Some(reason) = self.redirect_for_keys(meta.spec, &keys, meta.slot_check)
            // Until the slot is released, its new owner might send the client back.
            && !matches!(reason, SlotRedirect::Moved(slot, _) if self.is_slot_frozen(slot))
        {
            eagle_pmem::reached!("blocked_client_redirected");
            let durable_position = self.redirect_durable_position(&reason);
            self.reply_to_waiter(waiter_id, encode_error(reason.to_string()), durable_position);
            return true;
        }
        false
    }

    /// Unblocks all clients after the server has become a replica: they must not consume the
    /// primary's data.
    pub(crate) fn unblock_key_waiters_on_demotion(&mut self) {
        for (waiter_id, _) in self.ongoing.blocked_clients.all() {
            self.unblock_waiter(waiter_id, WakeReason::Demoted, &[]);
        }
    }
}
