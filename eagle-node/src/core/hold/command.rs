//! The start and the end of a multi-shard command that calls the shards of held cores
//! ([`super::direct`]). `home` is the client's core, and the *footprint* is what the command would
//! lock and write.

use eagle_resp::OwnedArgs;

use super::{
    batch::{self, ArgumentSize},
    core_at,
    direct::{self, HoldOutcome, TransactionFootprint},
    policy,
    split::SplitBuffers,
    use_core,
};
use crate::{
    core::{
        Core, connection::Session, dispatch::context::DispatchFlow, tiering::plan,
        transaction::multi,
    },
    engine::{durability::commit_gate::DurablePosition, execute::NoReply, request::RequestContext},
    origin::{CoreId, TurnTime},
};

/// The maximum capacity of a buffer that is reused.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// The buffers that are reused for each command.
#[derive(Debug, Default)]
pub(crate) struct CommandBuffers {
    /// The shards' replies.
    pub(super) parts: Vec<Vec<u8>>,
    /// The arguments of a step.
    pub(super) step: OwnedArgs,
    /// The keys of a split command, by shard.
    pub(super) split: SplitBuffers,
    /// The reply to the client.
    pub(crate) reply: Vec<u8>,
}

/// Takes the empty buffers. [`DirectCommand::end`] returns them.
pub(crate) fn take_buffers(home: &mut Core) -> Box<CommandBuffers> {
    home.hold.buffers.take().unwrap_or_default()
}

/// The transaction that a command belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandTransaction {
    /// That of a script or an `EXEC`.
    Enclosing,
    /// That of consecutive transactions ([`batch`]).
    Batch,
    /// Its own.
    Own,
}

/// A command that has begun.
pub(crate) struct DirectCommand<'a> {
    pub(crate) context: &'a RequestContext<'a>,
    pub(crate) footprint: &'a TransactionFootprint,
    pub(crate) mode: CommandTransaction,
}

/// Adds the keys of a command to its footprint.
#[inline]
pub(crate) fn add_keys(
    home: &Core,
    context: &RequestContext<'_>,
    footprint: &mut TransactionFootprint,
) {
    let mut first = context.meta.first_key;
    for range in context.meta.spec.keys {
        for index in range.indices(context.args) {
            let bytes = &context.args[index];
            let hashed = first.take().unwrap_or_else(|| home.hash_key(bytes).hashed);
            footprint.add_key(home.colocation.shard_of(bytes, hashed.slot), hashed);
        }
    }
}

/// Prepares for a command that runs in another way. `Some` if it must wait for earlier commands.
#[inline]
pub(crate) fn decline(
    home: &mut Core,
    session: &mut Session,
    now: TurnTime,
) -> Option<DispatchFlow> {
    (!batch::commit(home, session, now)).then_some(DispatchFlow::Wait)
}

/// Begins a command. `estimate` adds its writes to the footprint, if they need a reservation.
///
/// # Errors
/// It has not begun: `Some` if it waits, and `None` if it must lock its keys.
#[inline]
pub(crate) fn begin(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    footprint: &mut TransactionFootprint,
    estimate: impl FnOnce(&Core, &mut TransactionFootprint),
) -> Result<CommandTransaction, Option<DispatchFlow>> {
    let mode = begin_transaction(home, session, context, footprint, estimate)?;
    let has_cold_data = |id| core_at(home, id).engine.shard.has_cold_data();
    if !footprint.cores().iter().any(has_cold_data) || are_keys_ready(home, context, footprint) {
        return Ok(mode);
    }
    // Only a command that has locked its keys can wait for the disk.
    if mode == CommandTransaction::Enclosing {
        multi::direct::continue_with_locks(home, session);
        return Err(None);
    }
    Err(DirectCommand { context, footprint, mode }.end_for_retry(home, session))
}

/// Whether the records of a command's keys are in memory. If not, their reads are started.
#[cold]
fn are_keys_ready(
    home: &mut Core,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
) -> bool {
    let keys = context.meta.spec.key_indices(context.args).zip(footprint.keys());
    let is_cold = |(index, (owner, _)): &(usize, &(CoreId, _))| {
        !plan::is_key_ready(&use_core(home, *owner).engine.shard, context, *index)
    };
    keys.filter(is_cold).count() == 0
}

#[inline]
fn begin_transaction(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    footprint: &mut TransactionFootprint,
    estimate: impl FnOnce(&Core, &mut TransactionFootprint),
) -> Result<CommandTransaction, Option<DispatchFlow>> {
    if home.hold.in_transaction() {
        return Ok(CommandTransaction::Enclosing);
    }
    // Nothing that it checks can change within a batch.
    if !batch::is_open(home) && !policy::may_run_directly(home, session) {
        return Err(None);
    }
    let (spec, args) = (context.meta.spec, context.args);
    let bytes = if spec.writes() { args.bytes_len() } else { 0 };
    let member = (&*footprint, ArgumentSize { bytes, count: args.len() });
    let names = spec.key_indices(args).map(|index| &args[index]);
    if batch::join(home, session, member, names, context.now) {
        return Ok(CommandTransaction::Batch);
    }
    if let Some(flow) = decline(home, session, context.now) {
        return Err(Some(flow));
    }
    if !policy::may_run_directly(home, session) {
        return Err(None);
    }
    estimate(home, footprint);
    match direct::begin(home, session, footprint, context.now) {
        HoldOutcome::Direct => Ok(CommandTransaction::Own),
        HoldOutcome::Waits => Err(Some(DispatchFlow::Wait)),
        HoldOutcome::UsesLocks => Err(None),
    }
}

impl DirectCommand<'_> {
    /// Ends it with the reply in `buffers`. `outcome` is what the reply waits for in this core's
    /// log, or that it is too long.
    pub(crate) fn end(
        self,
        home: &mut Core,
        session: &mut Session,
        mut buffers: Box<CommandBuffers>,
        outcome: Result<Option<DurablePosition>, NoReply>,
    ) -> DispatchFlow {
        let Self { context, footprint, mode } = self;
        if outcome.is_err() {
            home.sessions.output_limit.disconnect(session, &mut home.metrics.stats);
            buffers.reply.clear();
        }
        let is_finished =
            if mode == CommandTransaction::Own && !direct::commit(home, footprint, context.now) {
                multi::direct::reply_when_written(home, session, context, &buffers.reply);
                false
            } else {
                session.replies.write_ready(|out| {
                    out.extend_from_slice(&buffers.reply);
                    outcome.unwrap_or_default()
                });
                mode != CommandTransaction::Batch || batch::end_member(home, session, context.now)
            };
        for buffer in buffers.parts.iter_mut().chain([&mut buffers.reply]) {
            buffer.clear();
            if buffer.capacity() > RETAINED_BYTES_MAX {
                *buffer = Vec::new();
            }
        }
        if buffers.step.memory_bytes() > RETAINED_BYTES_MAX {
            buffers.step = OwnedArgs::default();
        }
        buffers.split.release_if_large();
        home.hold.buffers = Some(buffers);
        if is_finished { DispatchFlow::Next } else { DispatchFlow::Stop }
    }

    /// Ends it without a reply, because it has changed nothing and starts again. `None` if it may
    /// lock its keys for that now.
    pub(crate) fn end_for_retry(
        self,
        home: &mut Core,
        session: &mut Session,
    ) -> Option<DispatchFlow> {
        let Self { context, footprint, mode } = self;
        if mode == CommandTransaction::Batch {
            if !batch::end_member(home, session, context.now) {
                return Some(DispatchFlow::Wait);
            }
            return decline(home, session, context.now);
        }
        if direct::commit(home, footprint, context.now) {
            return None;
        }
        multi::direct::reply_when_written(home, session, context, &[]);
        Some(DispatchFlow::Wait)
    }
}
