//! A multi-shard command on held cores ([`super::direct`]): its start, its calls and its end.
//! `home` is the client's core.

use eagle_resp::{OwnedArgs, ReplyReferences};
use eagle_shard::{
    call::KeyRef,
    dash::HashedKey,
    keyspace::{FoundKey, change::EventClass},
    offload::WorkEstimate,
    shard::Shard,
    spec::WorkBound,
    tiering::FetchRequest,
};
use smallvec::SmallVec;

use super::{
    batch, core_at,
    direct::{self, CallKeys, HoldOutcome},
    use_core,
};
use crate::{
    core::{
        BATCH_MAX, Core,
        connection::Session,
        dispatch::{context::DispatchFlow, paths::choose_path},
        tiering::plan,
        transaction::{multi, plan::TransactionPlan, split::KeySplit},
    },
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        request::{RequestContext, RequestMeta},
    },
    origin::CoreId,
};

/// The buffers that are reused for each command.
#[derive(Debug, Default)]
pub(crate) struct CommandBuffers {
    pub(crate) responses: Vec<Vec<u8>>,
    /// The arguments of a step.
    pub(crate) step: OwnedArgs,
    pub(crate) split: KeySplit,
    /// The two lists of [`CallKeys`].
    pub(crate) hashes: Vec<HashedKey>,
    pub(crate) remote: Vec<RemoteKey>,
}

/// A key that a command reads in place: its argument index, its core, and whether it exists.
type RemoteKey = (usize, CoreId, Option<FoundKey>);

/// The transaction that a command belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandTransaction {
    /// That of a script or an `EXEC`.
    Enclosing,
    /// That of consecutive transactions ([`batch`]).
    Batch,
    /// Its own.
    Own,
}

/// A command that has begun.
pub(crate) struct DirectCommand<'a> {
    pub(crate) home: &'a mut Core,
    context: &'a RequestContext<'a>,
    pub(crate) plan: &'a TransactionPlan,
    mode: CommandTransaction,
    /// The position in the holder's log that the reply waits for.
    position: Option<DurablePosition>,
    /// How many bytes the reply may still grow. `None` once it is too long.
    pub(crate) reply_bytes_left: Option<usize>,
    /// Set before a last step whose response is the whole reply.
    pub(crate) references: Option<ReplyReferences>,
    pub(crate) has_cold_data: bool,
    has_written: bool,
    /// It has changed nothing, and must wait for the disk or for space, which takes locks.
    pub(crate) needs_locks: bool,
}

impl<'a> DirectCommand<'a> {
    /// Begins a command.
    ///
    /// # Errors
    /// It has not begun: `Some` if it waits, and `None` if it must lock its keys.
    #[inline]
    pub(crate) fn begin(
        home: &'a mut Core,
        session: &mut Session,
        context: &'a RequestContext<'a>,
        plan: &'a TransactionPlan,
    ) -> Result<Self, Option<DispatchFlow>> {
        let RequestContext { meta: RequestMeta { spec, .. }, args, now, .. } = *context;
        let mut reply_bytes_max = home.sessions.output_limit.bytes(context.meta.reply_use);
        let mode = if home.hold.in_transaction() {
            reply_bytes_max = direct::reply_bytes_max(home, context);
            CommandTransaction::Enclosing
        } else {
            let path = choose_path(home, session, plan);
            match direct::begin(home, session, (plan, path), now) {
                HoldOutcome::Direct if batch::is_open(home) => CommandTransaction::Batch,
                HoldOutcome::Direct => CommandTransaction::Own,
                HoldOutcome::Waits => return Err(Some(DispatchFlow::Wait)),
                HoldOutcome::UsesLocks => return Err(None),
            }
        };
        let has_cold_data =
            plan.cores().iter().any(|id| core_at(home, id).engine.shard.has_cold_data());
        // This starts the reads of all cold keys.
        let is_cold = |(index, (owner, _)): &(usize, &(CoreId, _))| {
            !plan::is_key_ready(&use_core(home, *owner).engine.shard, context, *index)
        };
        let needs_locks =
            has_cold_data && spec.key_indices(args).zip(plan.keys()).filter(is_cold).count() > 0;
        Ok(Self {
            home,
            context,
            plan,
            mode,
            position: None,
            reply_bytes_left: Some(reply_bytes_max),
            has_cold_data,
            references: None,
            has_written: false,
            needs_locks,
        })
    }

    /// Its keys, each with its argument index and core.
    fn keys(&self) -> impl Iterator<Item = (usize, CoreId, KeyRef<'a>)> + use<'a> {
        let RequestContext { meta, args, .. } = self.context;
        let keys = meta.spec.key_indices(*args).zip(self.plan.keys());
        keys.map(|(at, &(owner, hashed))| (at, owner, KeyRef { bytes: &args[at], hashed }))
    }

    /// Whether a script or an `EXEC` runs it.
    pub(crate) fn is_nested(&self) -> bool {
        self.mode == CommandTransaction::Enclosing
    }

    /// Whether one of its keys has a value of many records.
    pub(crate) fn has_large_value(&mut self) -> bool {
        let db = self.context.meta.db;
        self.keys().any(|(_, id, key)| core_at(self.home, id).engine.shard.has_large_value(db, key))
    }

    /// Whether the pool of one of its shards may be unable to grow by much.
    pub(crate) fn is_disk_low(&mut self) -> bool {
        self.plan.cores().iter().any(|id| core_at(self.home, id).engine.shard.is_disk_low())
    }

    /// Whether it should be offloaded, which takes locks.
    pub(crate) fn is_long(&mut self) -> bool {
        let RequestContext { meta: RequestMeta { spec, db, .. }, args, now, .. } = *self.context;
        if self.is_nested()
            || !matches!(spec.work, WorkBound::Offload(_))
            || !self.has_large_value()
        {
            return false;
        }
        let (request, mut total) =
            (FetchRequest { spec, args, db, now: now.unix }, WorkEstimate::default());
        for (index, id, _) in self.keys() {
            total.add(core_at(self.home, id).engine.shard.estimate_work(&request, index));
        }
        total.is_long(&self.home.engine.shard.slice_limits)
    }

    /// Prefetches the records of its keys, in the stages of `Core::prefetch`.
    pub(crate) fn prefetch(&mut self) {
        let RequestMeta { spec, db, .. } = self.context.meta;
        super::with_cores(self.home, |cores| {
            let shard = |id: CoreId| &cores[id.index()].as_ref().expect("it is held").engine.shard;
            for keys in self.plan.keys().chunks(BATCH_MAX) {
                let mut located = SmallVec::<_, BATCH_MAX>::new();
                located.extend(
                    keys.iter().map(|&(id, key)| (shard(id), shard(id).prefetch_bucket(db, key))),
                );
                located.iter().for_each(|(shard, at)| shard.prefetch_entries(db, *at));
                located.iter().for_each(|(shard, at)| match spec.writes() {
                    true => _ = shard.prefetch_record(db, *at),
                    false => shard.prefetch_record_for_read(db, *at),
                });
            }
        });
    }

    /// Whether each read has effects on its shard: its key is tracked, or the reply may wait.
    /// Otherwise the data of other cores is written already, or is part of the same transaction.
    fn reads_need_steps(&self) -> bool {
        let meta = &self.context.meta;
        meta.tracks_reads
            || meta.durability != DurabilityLevel::Written
            || self.home.engine.gate.replicas.is_on()
    }

    /// The shard of its `nth` key, for a look at that key which saves a step. `None` if only a step
    /// may read it.
    #[inline]
    pub(crate) fn peek(&mut self, nth: usize) -> Option<&Shard> {
        if self.has_cold_data || self.reads_need_steps() {
            return None;
        }
        let ((id, key), home) = (self.plan.keys()[nth], &mut *self.home);
        let (engine, level) = (&mut home.engine, DurabilityLevel::Written);
        if id == home.id
            && let Some(end) =
                engine.gate.dirty_position(key.hash.raw(), level, engine.shard.log_position())
        {
            let position = DurablePosition::new(end, level);
            engine.storage.request_durability(position, engine.gate.watermarks());
            self.position = direct::later(self.position, Some(position));
            direct::open(home, id, self.context.now);
        }
        Some(&core_at(home, id).engine.shard)
    }

    /// Looks up the keys that are not on the core `to`. Returns whether reading them has effects
    /// that need a command on their shards: a key is tracked or removed, or the reply must wait.
    pub(crate) fn find_remote_keys(&mut self, to: CoreId, remote: &mut Vec<RemoteKey>) -> bool {
        let (RequestContext { meta, now, .. }, cores) = (self.context, self.plan.cores());
        let (keys, mut has_effects) = (self.keys(), self.reads_need_steps());
        let home = &mut *self.home;
        has_effects |= cores.without(to).contains(home.id)
            && home.engine.read_log_position(self.context).is_some();
        let options = home.engine.exec_options(None, &self.context.started());
        for id in cores.without(to).iter() {
            direct::open(home, id, *now).engine.shard.begin_source_reads(now.unix, options);
        }
        remote.clear();
        for (index, id, key) in keys {
            if id != to {
                let found =
                    core_at(home, id).engine.shard.find_source(meta.db, key, &mut has_effects);
                remote.push((index, id, found));
            }
        }
        has_effects
    }

    /// Whether it spans cores, and keyspace events of this class are enabled.
    pub(crate) fn publishes(&self, class: EventClass) -> bool {
        self.plan.cores().len() > 1
            && self.home.ongoing.keyspace_events.notify_flags.classes().contains(class)
    }

    /// Executes a step on the core `to`. The two lists are those of [`CallKeys`].
    #[inline]
    pub(crate) fn call(
        &mut self,
        to: CoreId,
        step: &mut RequestContext<'_>,
        hashes: &[HashedKey],
        remote: &[RemoteKey],
        out: &mut Vec<u8>,
    ) {
        // What a step reads may depend on the responses to earlier ones.
        self.needs_locks |= self.has_cold_data
            && !self.has_written
            && remote.is_empty()
            && !plan::is_command_ready(&use_core(self.home, to).engine.shard, step);
        if self.needs_locks {
            return;
        }
        let is_part_of_reply = std::ptr::eq(step.meta.spec, self.context.meta.spec);
        if is_part_of_reply {
            step.reply_bytes_max = self.reply_bytes_left.unwrap_or(0);
        }
        match direct::call(
            self.home,
            to,
            step,
            CallKeys { hashes, remote },
            (out, self.references.as_mut()),
        ) {
            Ok(position) => self.position = direct::later(self.position, position),
            Err(_) => self.reply_bytes_left = None,
        }
        if let Some(left) = self.reply_bytes_left.as_mut().filter(|_| is_part_of_reply) {
            *left = left.saturating_sub(out.len());
        }
        self.has_written |= step.meta.spec.writes();
    }

    /// Ends it with a reply, or without one if it has changed nothing and continues with locks.
    /// Returns false if the session now waits for writes.
    pub(crate) fn end(self, session: &mut Session, mut reply: Option<&[u8]>) -> bool {
        let Self { home, context, plan, mode, position, .. } = self;
        let references = self.references.unwrap_or_default();
        if self.reply_bytes_left.is_none() {
            home.sessions.output_limit.disconnect(session, &mut home.metrics.stats);
            reply = Some(&[]);
        }
        if mode == CommandTransaction::Own && !direct::commit(home, plan, context.now) {
            multi::direct::reply_when_written(
                home,
                session,
                context,
                (reply.unwrap_or_default(), references),
                position,
            );
            return false;
        }
        if let Some(reply) = reply {
            session.replies.write_encoded((reply, references), position);
        }
        let names = context.meta.spec.key_indices(context.args).map(|index| &context.args[index]);
        mode != CommandTransaction::Batch
            || batch::end_member(home, session, names, context.now)
                && (reply.is_some() || batch::commit(home, session, context.now))
    }
}
