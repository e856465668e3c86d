//! Executes a command on the core's own shard, and determines the durable position that its reply
//! waits for.

use eagle_pmem::Position;
use eagle_resp::{Outlet, Reply};
use eagle_shard::{
    call::Call,
    command::list::pass::waits_for_one,
    error::Error,
    shard::{Manner, Shard},
    spec::{Flags, Spec, Traits},
};

use crate::{
    core::{
        Core,
        connection::{Session, replies::Mute},
        dispatch::context::{RequestContext, Terms},
        durability::commit_gate::DurablePosition,
        metrics::latency_events::Event,
        rpc::{
            events::ClientId,
            message::{RequestId, RequestKind},
        },
    },
    table,
};

/// The result of a command that produced a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Executed {
    /// The reply waits until this is durable.
    pub(crate) durable_position: Option<DurablePosition>,
    /// The command found no data, and its client will block for this many milliseconds; 0 means
    /// forever.
    pub(crate) waits_ms: Option<u64>,
}

/// Why a command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoReply {
    /// The reply exceeded the output limit. The command's changes remain.
    Cut,
    /// The command was not executed. It waits for memory, or for space in the pool.
    Waits,
    /// The command was not executed. It is slow, and must run on another thread.
    Offloads,
}

/// The client for which a shard executes a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    /// `None`: the node itself executes the command.
    client: Option<ClientId>,
    /// The command belongs to a transaction, which is replicated as a whole.
    is_of_transaction: bool,
}

impl Caller {
    /// The node itself.
    pub(crate) const NODE: Self = Self { client: None, is_of_transaction: false };

    /// A client, and whether its command belongs to a transaction.
    #[inline]
    pub(crate) fn of(client: ClientId, is_of_transaction: bool) -> Self {
        Self { client: Some(client), is_of_transaction }
    }
}

impl Core {
    /// Executes a command on this core's shard for a session.
    #[inline]
    pub(crate) fn execute_for(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        if self.may_send_at_once(session, context) {
            self.execute_sending(session, context);
        } else {
            self.execute_with(session, context, None);
        }
    }

    /// The same, with an optional socket for sending the reply directly.
    #[inline]
    pub(crate) fn execute_with(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        outlet: Option<&mut dyn Outlet>,
    ) {
        let (mute, mut unsent) = (session.replies.next_mute(), None);
        let is_of_transaction = session.keys_are_locked();
        let caller = Caller::of((self.id, session.conn), is_of_transaction);
        session.replies.now(|out| {
            // The transaction was admitted when it started.
            let executed = self.execute_to(caller, context, !is_of_transaction, out, outlet);
            executed.map_err(|why| unsent = Some(why)).unwrap_or_default().durable_position
        });
        match unsent {
            None => {}
            Some(NoReply::Cut) => self.heed_cut(session, mute != Mute::Off),
            Some(NoReply::Waits) => {
                session.replies.mute_next(mute);
                self.wait_here(session, context);
            }
            Some(NoReply::Offloads) => {
                session.replies.mute_next(mute);
                self.offload_here(session, context);
            }
        }
        if !is_of_transaction && self.may_serve() {
            self.serve_ready(context.now);
        }
    }

    /// Queues a command for this core's shard as if its keys were locked.
    #[cold]
    fn wait_here(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        let request = Self::keep_place(session, context);
        let request_id = RequestId::Reply { conn: session.conn, request };
        self.wait_for_keys(
            self.id,
            request_id,
            session.conn,
            RequestKind::of_single(context),
            context,
        );
    }

    /// Executes a command on this core's shard. A `refusable` command is refused if there is no
    /// memory for it; a part of a started transaction is not.
    ///
    /// # Errors
    ///
    /// There is no reply, and `out` is unchanged.
    pub(crate) fn execute(
        &mut self,
        caller: Caller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
    ) -> Result<Executed, NoReply> {
        self.execute_to(caller, context, refusable, out, None)
    }

    #[inline]
    fn execute_to(
        &mut self,
        caller: Caller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
        outlet: Option<&mut dyn Outlet>,
    ) -> Result<Executed, NoReply> {
        let writes = context.terms.spec.writes();
        self.ongoing.keyspace_events.by = caller.client;
        if let Some(why) = self.why_nothing_is_written()
            && (writes || self.position_of_reading(context).is_some())
        {
            self.refuse_part(context, refusable, why, out);
            return Ok(Executed::default());
        }
        if context.terms.spec.flags.contains(Flags::DENYOOM) {
            match self.admit_timed(context) {
                Err(error) if refusable => {
                    self.reject(context, error, out);
                    return Ok(Executed::default());
                }
                Ok(()) if refusable && self.waits_for_memory(context.now) => {
                    return Err(NoReply::Waits);
                }
                _ => {}
            }
        }
        self.execute_admitted(caller, context, refusable, out, outlet, Shard::execute_as)
    }

    /// Executes an admitted command. `run` performs the call on the shard.
    #[inline]
    pub(crate) fn execute_admitted(
        &mut self,
        caller: Caller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
        outlet: Option<&mut dyn Outlet>,
        run: impl FnOnce(&mut Shard, &mut Call<'_>, Manner) -> Option<u64>,
    ) -> Result<Executed, NoReply> {
        let mut call = Call {
            spec: context.terms.spec,
            args: context.args,
            db: context.terms.db,
            now: context.now.unix,
            first: context.terms.key,
            reply: Reply::within(out, context.terms.protocol, context.room),
        };
        call.reply.outlet = outlet.map(|outlet| outlet as &mut dyn Outlet);
        let begin = call.reply.out.len();
        let manner = self.manner_of(context, refusable);
        let transaction = self.begin_command(caller.client, context.terms.spec);
        if let Some(client) = caller.client.filter(|_| caller.is_of_transaction)
            && context.terms.spec.writes()
            && self.ongoing.space.is_kept()
        {
            self.use_kept_room(client, context);
        }
        let waits_ms = run(&mut self.shard, &mut call, manner);
        self.shard.is_promised = false;
        self.end_command(transaction);
        if self.shard.has_changes() {
            let reply = if call.reply.is_cut() { &[][..] } else { &call.reply.out[begin..] };
            self.follow_changes(caller, context, reply);
        }
        if context.terms.tracks {
            self.note_copies(context);
        }
        if !refusable && waits_ms.is_some() && waits_for_one(context.terms.spec) {
            // A BLMOVE that may not block replies differently from one that times out.
            call.reply.out.truncate(begin);
            call.reply.null();
        }
        let mut unsent = call.reply.is_cut().then_some(NoReply::Cut);
        if out.get(begin) == Some(&b'-') {
            let is_full = manner.is_patient && out[begin..].starts_with(b"-OOM");
            if self.shard.wants_offload() {
                unsent = Some(NoReply::Offloads);
            } else if is_full && self.waits_for_space(context.now) {
                unsent = Some(NoReply::Waits);
            } else {
                self.count_failure(context.terms.spec, &out[begin + 1..]);
            }
        }
        if unsent.is_some() {
            out.truncate(begin);
        }
        let durable_position = match self.durability.gate.waits() {
            true => self.position_of(context, transaction.is_some()),
            false => None,
        };
        unsent.map_or(Ok(Executed { durable_position, waits_ms }), Err)
    }

    /// The shard's execution options for a command.
    #[inline]
    pub(crate) fn manner_of(&self, context: &RequestContext<'_>, refusable: bool) -> Manner {
        let Terms { spec, no_touch, is_replayed, is_step, .. } = context.terms;
        let writes = spec.writes();
        Manner {
            touches: (!no_touch || spec.traits.contains(Traits::ALWAYS_TOUCHES))
                && (writes || !self.config.maxmemory_policy.counts_only_writes()),
            // A replica removes no expired keys: its primary decides which have expired.
            removes: writes || is_replayed || self.may_remove(spec),
            replays: is_replayed,
            misses: !is_step,
            is_patient: refusable && self.ongoing.space.may_come() && !self.shard.has_arrived(),
            may_offload: refusable,
        }
    }

    /// Refuses a command, or this core's part of it, because storage cannot be written now.
    #[cold]
    fn refuse_part(
        &mut self,
        context: &RequestContext<'_>,
        refusable: bool,
        why: &'static str,
        out: &mut Vec<u8>,
    ) {
        // Each core refuses its own part of a keyless command.
        if refusable && !context.terms.spec.keys.is_empty() {
            self.reject(context, Error::Line(why), out);
        } else {
            Reply::new(out, context.terms.protocol).error_line(why);
        }
    }

    /// Propagates a command's changes to replicas and clients.
    #[inline]
    fn follow_changes(&mut self, caller: Caller, context: &RequestContext<'_>, reply: &[u8]) {
        if !context.terms.is_replayed && self.is_writable_replica() {
            self.note_own_keys();
        }
        let transaction = caller.client.filter(|_| caller.is_of_transaction);
        self.propagate(Some((context, reply)), transaction);
        self.pass_changes_on();
    }

    /// The durable position that the reply to an executed command waits for.
    #[inline]
    fn position_of(
        &mut self,
        context: &RequestContext<'_>,
        is_marked: bool,
    ) -> Option<DurablePosition> {
        let durable_position = if context.terms.spec.writes() {
            self.note_written(context);
            // The last record of a transaction carries the durable position for all of it.
            let copied = self.durability.gate.copies.promise();
            let position = DurablePosition::new(self.shard.position(), context.terms.level);
            (!is_marked).then_some(DurablePosition { copied, ..position })
        } else {
            self.position_of_reading(context)
        };
        if let Some(durable_position) = durable_position {
            self.durability.storage.wait_for(durable_position, self.durability.gate.reached());
        }
        durable_position
    }

    /// Whether a read command removes the expired keys that it encounters.
    #[inline]
    fn may_remove(&self, spec: &Spec) -> bool {
        // A keyless command does not check locks.
        let is_guarded = self.ongoing.transactions.has_joined() && spec.keys.is_empty();
        self.ongoing.pause.now().is_none() && !self.keeps_expired && !is_guarded
    }

    /// The error line for clients if storage cannot be written now.
    #[inline]
    pub(crate) fn why_nothing_is_written(&self) -> Option<&'static str> {
        const FAILED: &str = "MISCONF The disk has reported an error. Writes, and reads of data \
                              that was not saved, are refused until the server is restarted. See \
                              its log.";
        const NO_SPACE: &str = "MISCONF The disk is full. Writes, and reads of data that was not \
                                saved, are refused until there is space.";
        match (self.durability.gate.failed(), self.durability.storage.starves) {
            (false, false) => None,
            (true, _) => Some(FAILED),
            (false, true) => Some(NO_SPACE),
        }
    }

    /// Admits a command that may allocate. A slow eviction for it is recorded as a latency event.
    fn admit_timed(&mut self, context: &RequestContext<'_>) -> Result<(), Error> {
        let bytes = context.args.bytes_len();
        if self.config.memory_limit() == 0 || self.config.latency_threshold_ms == 0 {
            return self.admit(bytes);
        }
        let (evicted, begun_ns) = (self.shard.stats.evicted, self.metrics.samples.now_ns());
        let admitted = self.admit(bytes);
        if self.shard.stats.evicted > evicted {
            self.note_latency_event(
                Event::EvictionCycle,
                (self.metrics.samples.now_ns() - begun_ns) / 1000,
                context.now,
            );
        }
        admitted
    }

    /// Replies with an error to a command that was not started.
    #[cold]
    fn reject(&mut self, context: &RequestContext<'_>, error: Error, out: &mut Vec<u8>) {
        let mut line = String::new();
        error.write(&mut line);
        if let Some(row) = table::find_named(context.terms.spec.name.as_bytes()) {
            self.metrics.stats.rejected_begun_call(row);
            self.metrics.stats.error(Some(row), &line);
        }
        Reply::new(out, context.terms.protocol).error_line(&line);
    }

    #[cold]
    pub(crate) fn count_failure(&mut self, spec: &Spec, line: &[u8]) {
        // The internal requests between cores are not in the command table.
        if let Some(row) = table::find_named(spec.name.as_bytes()) {
            self.metrics.stats.failed_call(row);
            self.metrics.stats.error(Some(row), line);
        }
    }

    fn note_written(&mut self, context: &RequestContext<'_>) {
        if context.terms.spec.keys.is_empty() {
            self.durability.gate.wrote_all();
        }
        let (seed, gate) = (self.hash_seed, &mut self.durability.gate);
        context.hashes(seed).for_each(|hash| gate.wrote(hash));
    }

    /// The durable position that a reply waits for if it exposes these keys. The data must be as
    /// durable as the connection requires.
    pub(crate) fn position_of_reading(
        &self,
        context: &RequestContext<'_>,
    ) -> Option<DurablePosition> {
        let level = context.terms.level;
        if self.durability.gate.copies.is_on() {
            return self.position_with_copies(context);
        }
        self.position_on_storage(context).map(|position| DurablePosition::new(position, level))
    }

    /// The same in a cluster with replicas.
    #[cold]
    fn position_with_copies(&self, context: &RequestContext<'_>) -> Option<DurablePosition> {
        let reads_all = context.terms.spec.keys.is_empty();
        let copied = self.durability.gate.copies.shows(context.hashes(self.hash_seed), reads_all);
        let position = self.position_on_storage(context);
        let start = Position::from_raw(0);
        (copied > 0 || position.is_some()).then(|| {
            let position = position.unwrap_or(start);
            DurablePosition { position, level: context.terms.level, copied }
        })
    }

    /// The log position that a reply waits for if it exposes these keys.
    fn position_on_storage(&self, context: &RequestContext<'_>) -> Option<Position> {
        let level = context.terms.level;
        if !self.durability.gate.dirty(level) {
            return None;
        }
        let now = self.shard.position();
        if context.terms.spec.keys.is_empty() {
            self.durability.gate.shows_any(level, now)
        } else {
            context
                .hashes(self.hash_seed)
                .filter_map(|hash| self.durability.gate.shows(hash, level, now))
                .max()
        }
    }
}
