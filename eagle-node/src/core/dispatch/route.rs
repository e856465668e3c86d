//! Routing of data commands: to the one shard that owns their keys, or to a fan-out or coordinator
//! if they need several shards or steps.
//!
//! A *fan-out* sends requests to several cores and merges their responses. The *coordinator* locks
//! the keys, and runs a command in steps, as its `MultiKeyPlan` says. A *direct transaction* holds
//! the other cores that it needs and calls their shards itself, instead of locking keys by
//! messages. *Credit* limits the requests in flight to another core.

use eagle_resp::Args;
use eagle_shard::{
    command::stream::wait,
    spec::{CommandRoute, CommandSpec, MultiKeyPlan, ReplyMerge},
};

use super::context::DispatchFlow;
use crate::{
    core::{
        Core,
        cluster::key_migration::{NON_LOCAL_KEY, uses_migrated_key},
        connection::{Session, StopReason, random_fields},
        dispatch::checks::error_line,
        hold,
        moves::steering,
        order,
        rpc::{link::weighted_args, moved_input},
        tiering::{self, parked},
        transaction::coordinator::{self, linked},
    },
    engine::request::{RequestContext, RequestId, RequestKind},
    origin::CoreId,
};

impl Session {
    /// Reserves the reply slot for a single-shard command.
    #[inline]
    pub(in crate::core) fn reserve_reply_slot(&mut self, spec: &CommandSpec) -> u32 {
        let request = self.replies.reserve_slot();
        if spec.writes() {
            self.replies.mark_last_write();
        }
        request
    }
}

/// Whether a command lists keys that may be on the disk (`KEYS`). That takes many rounds of reads,
/// between which no key may change.
#[inline]
fn reads_in_rounds(core: &Core, spec: &CommandSpec) -> bool {
    spec.route == CommandRoute::Broadcast(ReplyMerge::Concat) && core.config.tiering
}

/// Whether a command whose keys are on one shard is certain to be one request to that shard.
#[inline]
fn is_one_step(spec: &CommandSpec, args: Args<'_>) -> bool {
    match spec.route {
        CommandRoute::Keys(MultiKeyPlan::Copy) => false,
        CommandRoute::Keys(MultiKeyPlan::RandomFields) => {
            random_fields::sliced_count(args).is_none()
        }
        CommandRoute::Keys(MultiKeyPlan::Fetch) => spec.key_pattern_option(args).is_none(),
        _ => true,
    }
}

impl Core {
    /// Starts a data command. `owner` is the core that owns its first key.
    #[inline(always)]
    pub(crate) fn run_data_command(
        &mut self,
        session: &mut Session,
        context: &mut RequestContext<'_>,
        owner: CoreId,
    ) -> DispatchFlow {
        if self.slot_view.is_some()
            && let Some(error) = self.flush_during_migration_error(session, context.meta.spec)
        {
            return session.reply_error(error_line(error));
        }
        let waits = match context.meta.spec.route {
            // A transaction does not wait for keys.
            _ if session.keys_are_locked() => false,
            CommandRoute::Keys(MultiKeyPlan::BlockingPop | MultiKeyPlan::BlockingMove) => true,
            CommandRoute::Keys(MultiKeyPlan::Streams) => wait::block_ms(context.args).is_some(),
            _ => false,
        };
        if self.cores == 1
            && !waits
            && !matches!(
                context.meta.spec.route,
                CommandRoute::Keys(MultiKeyPlan::Copy | MultiKeyPlan::RandomFields)
                    | CommandRoute::Search(_)
            )
            && !self.flushes_stored_definitions(&context.meta)
            && !reads_in_rounds(self, context.meta.spec)
        {
            return self.run_on_one_shard(session, context, owner);
        }
        self.route_command(session, context, owner, waits)
    }

    /// Starts a command on the shards that its route selects. `waits`: it may block.
    #[inline(never)]
    fn route_command(
        &mut self,
        session: &mut Session,
        context: &mut RequestContext<'_>,
        owner: CoreId,
        waits: bool,
    ) -> DispatchFlow {
        let has_single_owner = match context.meta.spec.route {
            CommandRoute::Keys(MultiKeyPlan::Single) => true,
            CommandRoute::Keys(_) | CommandRoute::Split(_) => self.has_single_owner(context, owner),
            _ => false,
        };
        if linked::waits_for_links(self, session, context) || self.waits_for_event_order(session) {
            return DispatchFlow::Wait;
        }
        let linked_plan = linked::plan(self, session, context, has_single_owner);
        let has_single_owner = has_single_owner && linked_plan.is_none();
        let shard = (has_single_owner && !waits && is_one_step(context.meta.spec, context.args))
            .then_some(owner);
        // The commands of a sharded batch are one transaction.
        if order::applies(self, session)
            && self.ongoing.sharded_batch.is_none()
            && order::command_waits(self, session, context, shard)
            || steering::observe_command(self, session, context, has_single_owner.then_some(owner))
        {
            return DispatchFlow::Wait;
        }
        // The steps of a command cannot be refused, so it is admitted before its path is chosen.
        let spec = context.meta.spec;
        if (spec.route != CommandRoute::Keys(MultiKeyPlan::Single) || linked_plan.is_some())
            && let Err(line) = self.engine.admit_whole(context)
        {
            if session.replies.has_pending() && self.ongoing.sharded_batch.is_none() {
                // An earlier command may free memory.
                session.stop_reason = StopReason::AwaitsReplies;
                return DispatchFlow::Wait;
            }
            return session.reply_error(line);
        }
        let log_start = self.engine.shard.log_position();
        let direct = if spec.route.is_multi_key() || linked_plan.is_some() {
            self.hold.reset_ready();
            coordinator::direct::run(self, session, context, has_single_owner)
        } else {
            hold::batch::run_plain_command(self, session, context, owner)
        };
        let flow = direct.unwrap_or_else(|| match linked_plan {
            Some(plan) => self.start_multi_step(session, *context, plan),
            None if spec.route == CommandRoute::Keys(MultiKeyPlan::Single) => {
                self.run_on_one_shard(session, context, owner)
            }
            None => self.start_by_messages(session, context, (owner, has_single_owner), waits),
        });
        if flow != DispatchFlow::Wait {
            order::on_started(self, session, context, shard, log_start);
        }
        flow
    }

    /// Starts an admitted command that has one shard, or must lock its keys.
    #[inline(never)]
    fn start_by_messages(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        (owner, has_single_owner): (CoreId, bool),
        waits: bool,
    ) -> DispatchFlow {
        match context.meta.spec.route {
            // `HRANDFIELD` and similar commands with a large count run over several event loop
            // turns.
            CommandRoute::Keys(MultiKeyPlan::RandomFields)
                if random_fields::sliced_count(context.args).is_some() =>
            {
                self.start_multi_step(session, *context, MultiKeyPlan::RandomFields)
            }
            CommandRoute::Keys(MultiKeyPlan::Copy) if !self.is_single_step_copy(context, owner) => {
                self.start_multi_step(session, *context, MultiKeyPlan::Copy)
            }
            // `SORT` with a pattern reads keys that are not in its arguments.
            CommandRoute::Keys(MultiKeyPlan::Fetch)
                if context.meta.spec.key_pattern_option(context.args).is_some() =>
            {
                self.start_multi_step(session, *context, MultiKeyPlan::FetchDerived)
            }
            CommandRoute::Keys(MultiKeyPlan::Single | MultiKeyPlan::RandomFields)
            | CommandRoute::Local => self.run_on_one_shard(session, context, owner),
            _ if waits && has_single_owner => self.start_blocking_command(session, context, owner),
            CommandRoute::Keys(_) if has_single_owner => {
                self.run_on_one_shard(session, context, owner)
            }
            CommandRoute::Keys(steps) => self.start_multi_step(session, *context, steps),
            CommandRoute::Split(merge) => {
                let is_single = self.ongoing.sharded_batch.is_none() && has_single_owner;
                if is_single || !context.meta.spec.keys_are_complete(context.args) {
                    self.run_on_one_shard(session, context, owner)
                } else if context.meta.spec.links.is_some() && !session.keys_are_locked() {
                    // A key may get a link before it is locked, and a batch cannot add locks.
                    self.start_multi_step(session, *context, MultiKeyPlan::Linked)
                } else {
                    self.begin_split_command(session, *context, merge)
                }
            }
            CommandRoute::Broadcast(_)
                if context.meta.spec.writes() || reads_in_rounds(self, context.meta.spec) =>
            {
                self.start_on_all_shards(session, *context)
            }
            CommandRoute::Broadcast(_) | CommandRoute::Cursor | CommandRoute::Random
                if session.sees_one_shard() =>
            {
                self.run_on_one_shard(session, context, self.id)
            }
            CommandRoute::Broadcast(merge) => self.begin_split_command(session, *context, merge),
            CommandRoute::Cursor => self.begin_scan(session, *context),
            CommandRoute::Search(search_kind) => self.begin_search(session, *context, search_kind),
            CommandRoute::Random => self.start_on_all_shards(session, *context),
        }
    }

    /// Whether a COPY runs in one step: its keys are on this shard, and the value is small. This
    /// core cannot know the size if keys are locked, on the disk or on another shard.
    fn is_single_step_copy(&self, context: &RequestContext<'_>, owner: CoreId) -> bool {
        let is_local = owner == self.id
            && self.engine.locks.is_empty()
            && !tiering::is_active(self)
            && self.has_single_owner(context, owner);
        is_local
            && !self.engine.shard.is_copied_in_slices(context.meta.db, self.key_at(context.args, 1))
    }

    fn has_single_owner(&self, context: &RequestContext<'_>, owner: CoreId) -> bool {
        let keys = context.meta.spec.key_indices(context.args).skip(1);
        keys.filter_map(|index| context.args.get(index))
            .all(|key| self.colocation.shard_of_key(key) == owner)
    }

    fn run_on_one_shard(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        owner: CoreId,
    ) -> DispatchFlow {
        if self.hold.in_transaction() && hold::direct::run_on_shard(self, session, context, owner) {
            return DispatchFlow::Next;
        }
        if owner != self.id {
            if !self.has_credit_for(owner, session, weighted_args(context)) {
                return DispatchFlow::Wait;
            }
            if hold::pipeline::run(self, session, context, owner) {
                return DispatchFlow::Next;
            }
            let request = session.reserve_reply_slot(context.meta.spec);
            let request_id = RequestId::Reply { conn: session.conn, request };
            let kind = if context.meta.scope.is_locked() {
                RequestKind::RunLocked
            } else {
                RequestKind::Run
            };
            let is_moved = self.ongoing.moved_input.is_some()
                && kind == RequestKind::Run
                && moved_input::try_send(self, owner, (request_id, session.conn), context);
            if !is_moved {
                self.send_request(owner, request_id, session.conn, kind, context);
            }
            return DispatchFlow::Next;
        }
        if tiering::is_active(self)
            && let Some(flow) = parked::park_local(self, session, context)
        {
            return flow;
        }
        if uses_migrated_key(self, &context.meta, context.args) {
            return session.reply_error(NON_LOCAL_KEY);
        }
        if !self.engine.locks.is_empty() && !session.keys_are_locked() {
            let (client, keys) = ((self.id, session.conn), context.key_hashes(self.hash_seed));
            let kind = if linked::may_reach_locked_key(self, context) {
                RequestKind::RunOnAnyKey
            } else {
                RequestKind::for_command(context)
            };
            if self.engine.locks.must_wait(kind, context.meta.spec.writes(), client, keys) {
                if self.is_blocked_by_busy_script(kind, context) {
                    return session.reply_error(self.busy_script_message());
                }
                if !self.has_credit(self.id, session) {
                    return DispatchFlow::Wait;
                }
                let request = session.reserve_reply_slot(context.meta.spec);
                let request_id = RequestId::Reply { conn: session.conn, request };
                self.wait_for_keys(self.id, request_id, session.conn, kind, context);
                return DispatchFlow::Next;
            }
        }
        if session.keys_are_locked() && context.meta.spec.writes() && !self.engine.in_atomic_group()
        {
            self.enlist_shard(self.id, session.conn);
        }
        self.execute_for_session(session, context);
        DispatchFlow::Next
    }
}
