//! Executes a command on the shard, and determines how far the log must be durable
//! before its reply is sent.
//!
//! The commit *gate* holds replies back until then. It tracks the *dirty* keys, whose writes are
//! not durable yet, and in a cluster the numbered batches of the replication stream that replicas
//! have acknowledged.

use eagle_pmem::LogPosition;
use eagle_resp::{Reply, ReplyReferences};
use eagle_shard::{
    call::Call,
    command::{START_SNAPSHOT, list::lmove::blocks_for_one_item},
    keyspace::change::EventClass,
    search::SearchedData,
    shard::{ExecOptions, Shard},
    spec::{CommandGroup, CommandTraits},
};

use crate::{
    engine::{
        ShardEngine,
        durability::commit_gate::DurablePosition,
        replication::journal,
        request::{ReplyUse, RequestContext, RequestMeta},
    },
    origin::ClientId,
};

/// The result of a command that produced a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExecOutcome {
    /// The reply waits until this is durable.
    pub(crate) durable_position: Option<DurablePosition>,
    /// The command found no data, and its client will block for this many milliseconds; 0 means
    /// forever.
    pub(crate) block_ms: Option<u64>,
}

/// Why a command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoReply {
    /// The reply exceeded the output limit. The command's changes remain.
    Truncated,
    /// The command was not executed. It waits for memory, or for space in the shard's log.
    Stalled,
    /// The command was not executed. It is slow, and must continue in later turns.
    NeedsOffload,
}

/// The replication batch that a reply waits for if it exposes these keys; 0 for none.
pub(crate) fn batch_for_read(engine: &ShardEngine, context: &RequestContext<'_>) -> u64 {
    let (hashes, meta) = (context.key_hashes(engine.hash_seed), &context.meta);
    engine.gate.replicas.batch_for_read(
        hashes,
        engine.has_read_other_keys(context),
        meta.durability,
    )
}

/// The call for a request, whose reply is appended to `out`.
#[inline(always)]
fn shard_call<'a>(context: &RequestContext<'a>, out: &'a mut Vec<u8>) -> Call<'a> {
    Call {
        spec: context.meta.spec,
        args: context.args,
        db: context.meta.db,
        now: context.now.unix,
        first_key_hash: context.meta.first_key,
        sources: &[],
        reply: Reply::with_limit(out, context.meta.protocol, context.reply_bytes_max),
    }
}

impl ShardEngine {
    /// Tells running searches of a write that may change what they read.
    #[inline]
    fn count_searched_write(&self, RequestContext { meta, args, .. }: &RequestContext<'_>) {
        let data = self.shard.searched_data_of(meta.spec, meta.db, *args);
        if data != SearchedData::NONE {
            self.shared.searched_writes.add((self.id, self.cores), data);
        }
    }

    /// Executes an admitted command. `run` performs the call on the shard. The caller
    /// distributes its `changes`.
    #[inline]
    pub(crate) fn execute(
        &mut self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
        out: &mut Vec<u8>,
        references: Option<&mut ReplyReferences>,
        run: impl FnOnce(&mut Shard, &mut Call<'_>, ExecOptions) -> Option<u64>,
    ) -> Result<ExecOutcome, NoReply> {
        let mut call = shard_call(context, out);
        call.reply.references = references.filter(|_| context.meta.reply_use == ReplyUse::Client);
        let reply_start = call.reply.out.len();
        let options = self.exec_options(client, context);
        let lock_holder = client.filter(|_| context.meta.scope.is_locked());
        // `Some` if its log records are part of a two-phase commit.
        let transaction = self.begin_command(client, context.meta.spec);
        if let Some(client) = lock_holder {
            let must_finish = context.meta.spec.writes() && self.must_finish(client);
            self.shard.set_transaction_rules(must_finish, context.meta.follows_other_writes());
        }
        self.assert_no_removal_is_pending();
        let read_mark = (!options.removes_expired).then(|| self.shard.change_mark());
        if context.meta.spec.writes() {
            self.count_searched_write(context);
        }
        let block_ms = run(&mut self.shard, &mut call, options);
        if !self.locks.is_empty() {
            self.assert_is_isolated(client, context, call.reply.out.get(reply_start));
        }
        if let Some(client) = lock_holder {
            self.shard.set_transaction_rules(false, false);
            self.promise_prepared_space(client);
        }
        self.end_command(transaction);
        if let Some(mark) = read_mark {
            self.end_read(context, mark);
        } else if self.shard.has_changes() || context.meta.source.is_replayed() {
            self.collect_own_changes(context, (&call.reply, reply_start), lock_holder);
        }
        if !context.meta.scope.may_wait()
            && block_ms.is_some()
            && blocks_for_one_item(context.meta.spec)
        {
            // A BLMOVE that may not block replies differently from one that times out.
            call.reply.out.truncate(reply_start);
            call.reply.null();
        }
        let mut no_reply = call.reply.is_truncated().then_some(NoReply::Truncated);
        if call.reply.out.get(reply_start) == Some(&b'-') {
            let shortage = self.shard.take_shortage().filter(|_| context.meta.spec.writes());
            if self.shard.wants_offload() {
                no_reply = Some(NoReply::NeedsOffload);
            } else if let Some(client) = lock_holder.filter(|_| shortage.is_some()) {
                self.abort_for_space(client, context);
            } else if context.meta.scope.may_wait()
                && shortage.is_some_and(|size| self.waits_for_space(size, context.now))
            {
                no_reply = Some(NoReply::Stalled);
            }
        }
        if no_reply.is_some() {
            call.reply.discard(reply_start);
        }
        let durable_position = self.gate_reply(context, transaction.is_some());
        no_reply.map_or(Ok(ExecOutcome { durable_position, block_ms }), Err)
    }

    /// The position that the reply to the command that has just run must wait for.
    #[inline(always)]
    fn gate_reply(
        &mut self,
        context: &RequestContext<'_>,
        in_transaction: bool,
    ) -> Option<DurablePosition> {
        if self.gate.may_hold_replies() {
            return self.reply_durable_position(context, in_transaction);
        }
        if self.is_durable && context.meta.spec.writes() {
            self.gate.mark_all_dirty();
        }
        None
    }

    /// Collects the changes of the command whose reply begins at `start`.
    #[inline]
    fn collect_own_changes(
        &mut self,
        context: &RequestContext<'_>,
        (reply, start): (&Reply<'_>, usize),
        lock_holder: Option<ClientId>,
    ) {
        let reply = if reply.is_truncated() { &[][..] } else { &reply.out[start..] };
        let is_local = self.is_local_write(context);
        if !self.shard.has_changes() {
            return self.propagate_unchanged(context, reply, lock_holder);
        } else if is_local {
            self.record_replica_local_keys();
        } else {
            self.propagate(Some((context, reply)), lock_holder);
        }
        self.take_changes();
    }

    /// The shard's execution options for a command.
    #[inline(always)]
    pub(crate) fn exec_options(
        &self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
    ) -> ExecOptions {
        let RequestMeta { spec, no_touch, source, scope, is_auxiliary, .. } = context.meta;
        let writes = spec.writes();
        ExecOptions {
            records_access: (!no_touch || spec.traits.contains(CommandTraits::ALWAYS_TOUCHES))
                && !self.config.maxmemory_policy.counts_only_changes(),
            removes_expired: writes || self.runs_as_write(client, context),
            is_replicated: !source.is_client(),
            ignores_limits: source.is_replayed(),
            counts_lookups: !is_auxiliary,
            is_in_script: matches!(
                context.meta.reply_use,
                ReplyUse::Script | ReplyUse::WritingScript
            ),
            may_offload: scope.may_offload(),
            allows_oversized: writes && self.shared.features.version().allows_oversized_values(),
            has_redis_replica: self.replication.is_on()
                && matches!(spec.group, CommandGroup::Generic | CommandGroup::Hash)
                && self.shared.replicas.has_had_redis(),
        }
    }

    /// The durable position that the reply to an executed command waits for.
    #[inline(always)]
    pub(crate) fn reply_durable_position(
        &mut self,
        context: &RequestContext<'_>,
        in_log_transaction: bool,
    ) -> Option<DurablePosition> {
        let durable_position = if context.meta.spec.writes() {
            self.mark_keys_dirty(context);
            // The last record of a transaction carries the durable position for all of it.
            (!in_log_transaction).then(|| DurablePosition {
                replica_batch: self.gate.replicas.require_batch(context.meta.durability),
                ..DurablePosition::new(self.shard.log_position(), context.meta.durability)
            })
        } else {
            self.read_durable_position(context)
        };
        if let Some(durable_position) = durable_position {
            self.gate.replicas.request(durable_position);
            self.storage.request_durability(durable_position, self.gate.watermarks());
        }
        durable_position
    }

    /// Whether the command that just ran may have used keys that it does not name.
    #[inline]
    fn has_used_other_keys(&self, context: &RequestContext<'_>) -> bool {
        let spec = context.meta.spec;
        spec.keys.is_empty() || spec.links.is_some() && self.shard.has_followed_link()
    }

    /// The same, including the keys that it only reads by a pattern (`SORT ... GET`).
    #[inline]
    fn has_read_other_keys(&self, context: &RequestContext<'_>) -> bool {
        let spec = context.meta.spec;
        self.has_used_other_keys(context)
            || spec.keys.len() > 1 && spec.key_pattern_option(context.args).is_some()
    }

    fn mark_keys_dirty(&mut self, context: &RequestContext<'_>) {
        if self.has_used_other_keys(context) {
            self.gate.mark_all_dirty();
        }
        let (seed, gate) = (self.hash_seed, &mut self.gate);
        match &self.shard.prefetched_keys[..] {
            [] => context.key_hashes(seed).for_each(|hash| gate.mark_dirty(hash)),
            keys => keys.iter().for_each(|key| gate.mark_dirty(key.hash.raw())),
        }
    }

    /// The durable position that a reply waits for if it exposes these keys. The data must be as
    /// durable as the connection requires.
    pub(crate) fn read_durable_position(
        &self,
        context: &RequestContext<'_>,
    ) -> Option<DurablePosition> {
        let level = context.meta.durability;
        if self.gate.replicas.is_on() {
            return self.read_position_with_replicas(context);
        }
        self.read_log_position(context).map(|position| DurablePosition::new(position, level))
    }

    /// The same in a cluster with replicas.
    #[cold]
    fn read_position_with_replicas(&self, context: &RequestContext<'_>) -> Option<DurablePosition> {
        let replica_batch = batch_for_read(self, context);
        let position = self.read_log_position(context);
        let start = LogPosition::from_raw(0);
        (replica_batch > 0 || position.is_some()).then(|| {
            let position = position.unwrap_or(start);
            DurablePosition {
                replica_batch,
                ..DurablePosition::new(position, context.meta.durability)
            }
        })
    }

    /// The log position that a reply waits for if it exposes these keys.
    pub(crate) fn read_log_position(&self, context: &RequestContext<'_>) -> Option<LogPosition> {
        let level = context.meta.durability;
        if !self.gate.is_dirty(level) {
            return None;
        }
        let now = self.shard.log_position();
        if self.has_read_other_keys(context) {
            // The last copy of deleted pools is saved also if they cannot commit any more.
            let is_last_copy = context.meta.spec.name == START_SNAPSHOT.name
                && self.shared.integrity.has_unlinked_pool();
            self.gate.any_dirty_position(level, now).filter(|_| !is_last_copy)
        } else {
            context
                .key_hashes(self.hash_seed)
                .filter_map(|hash| self.gate.dirty_position(hash, level, now))
                .max()
        }
    }

    /// Passes changes that no write has made to replicas, the journal and watches, and adds them to
    /// `changes`.
    #[inline]
    pub(crate) fn collect_changes(&mut self) {
        if self.shard.has_changes() {
            self.propagate(None, None);
            self.take_changes();
        }
    }

    /// The same without replicas.
    #[cold]
    fn take_changes(&mut self) {
        journal::record_changed_keys(self);
        if !self.watched_keys.is_empty() {
            let changes = self.shard.changes().iter();
            let visible = changes.filter(|it| it.event.class.contains(EventClass::CHANGE));
            visible.for_each(|change| self.watched_keys.touch_key(&self.shard, change));
        }
        self.shard.take_changes(&mut self.changes);
    }

    /// Tells the shard to report only the classes of changes that are needed now. `CHANGE` is any
    /// modification that clients can see, and `INTERNAL` one that Redis does not signal, such as to
    /// a stream's pending entries.
    pub(crate) fn update_change_filter(&mut self) {
        let mut wanted = self.client_events;
        if !self.watched_keys.is_empty() || self.is_writable_replica() {
            wanted |= EventClass::CHANGE;
        }
        if self.replication.is_on() || self.journal.is_on() {
            wanted |= EventClass::CHANGE | EventClass::INTERNAL | EventClass::FIELD;
        }
        self.shard.set_recorded_events(wanted);
    }
}
