//! Drives the async function of a multi-shard command ([`super::commands`]), which sends *steps*
//! (requests) to shards and awaits their responses. It needs no executor, clock or thread.
//!
//! On held cores each step is a call, so the function ends in its first poll. With locks each is a
//! message, and the coordinator (the client's core) polls it whenever all responses have arrived.
//!
//! If a shard responds with an error, that becomes the reply, and the function is dropped.

use std::{
    collections::BTreeSet,
    fmt,
    future::{Future, pending, poll_fn},
    mem,
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    task::{Context, Poll, Waker},
};

use eagle_resp::{Args, OwnedArgs, Reply, ReplyReferences};
use eagle_shard::{
    call::{DbId, KeyRef},
    command::{self as data, list::lmove::blocks_for_one_item},
    dash::HashedKey,
    offload::SliceLimits,
    shard::Shard,
    spec::{CommandFlags, CommandRoute, CommandSpec, MultiKeyPlan},
};
use smallvec::SmallVec;

use super::{commands, linked::LinkLocks};
use crate::{
    core::{
        connection::command_memory::fetches_values,
        hold::command::{CommandBuffers, DirectCommand},
    },
    engine::request::{RequestContext, RequestMeta, SourceViews},
    origin::{CoreId, TurnTime},
    shared::colocation::KeyColocation,
};

/// A step that is sent to a shard as a message.
pub(super) type StepRequest = (CoreId, RequestMeta, OwnedArgs);

/// The result of a command.
#[derive(Debug)]
pub(super) enum StepsOutcome {
    Reply(Vec<u8>),
    /// There is no data, so the client blocks. If arguments are given, they replace its own.
    Block(Option<OwnedArgs>),
    /// The reply exceeds the output limit.
    Truncated,
    /// It has changed nothing, and starts again with these linked keys locked too.
    LockMore(BTreeSet<Vec<u8>>),
    /// It has changed nothing, and starts again when it may fetch values of any size.
    NeedsOverdraft,
}

/// The context of a multi-shard command whose keys are locked on all its shards.
#[derive(Debug)]
pub(super) struct StepContext {
    /// Which multi-key algorithm it uses. `None`: it runs on all shards.
    pub plan: Option<MultiKeyPlan>,
    pub meta: RequestMeta,
    pub args: OwnedArgs,
    /// The participating shards in ascending order.
    pub shards: Vec<CoreId>,
    /// The core and the hash of each key.
    pub keys: Vec<(CoreId, HashedKey)>,
    /// The number of the snapshot that it takes (SAVE).
    pub snapshot_number: u64,
    /// The maximum size of the reply, in bytes.
    pub reply_bytes_max: usize,
    pub now: TurnTime,
    /// The number of cores, and the mapping of keys to them.
    pub cores: u16,
    pub colocation: KeyColocation,
    /// A random number.
    pub random: u64,
    /// Set if it may follow links.
    pub links: Option<LinkLocks>,
    /// Whether it may fetch values of any size.
    pub has_fetch_overdraft: bool,
    pub slice_limits: SliceLimits,
    /// Never contended. It is a lock because the core passes between threads.
    pub exchange: Mutex<StepExchange>,
    /// The views that go with all further requests.
    pub views: OnceLock<Arc<SourceViews>>,
}

impl StepContext {
    pub(super) fn exchange(&self) -> MutexGuard<'_, StepExchange> {
        self.exchange.lock().expect("a panic ends the process")
    }
}

/// The requests and responses that pass between the function and the coordinator.
#[derive(Debug, Default)]
pub(super) struct StepExchange {
    requests: Vec<StepRequest>,
    responses: Vec<Vec<u8>>,
    /// Each step is a slice of a long operation on one shard. The next starts in a later event loop
    /// turn, so that the cores serve other clients in between.
    pub is_sliced: bool,
}

/// How steps reach their shards.
pub(super) enum StepTransport<'a, 'h> {
    Calls(&'a mut DirectCommand<'h>),
    Messages(&'a StepContext),
}

/// What a command's function works with.
pub(super) struct CommandSteps<'a, 'h> {
    pub context: &'a RequestContext<'a>,
    /// The core and the hash of each key.
    pub keys: &'a [(CoreId, HashedKey)],
    /// The database of the next steps.
    pub db: DbId,
    pub transport: StepTransport<'a, 'h>,
    pub buffers: &'a mut CommandBuffers,
    /// The number of steps whose responses have not been awaited.
    sent: usize,
}

impl<'h> CommandSteps<'_, 'h> {
    /// The command, if it holds its cores.
    pub(super) fn held(&mut self) -> Option<&mut DirectCommand<'h>> {
        if let StepTransport::Calls(held) = &mut self.transport { Some(held) } else { None }
    }

    /// Sends a step. `hashes` are those of all its keys, or none.
    pub(super) fn send_to(
        &mut self,
        to: CoreId,
        spec: &'static CommandSpec,
        args: Args<'_>,
        hashes: &[HashedKey],
    ) {
        let mut step = RequestContext { args, reply_bytes_max: usize::MAX, ..*self.context };
        let meta = &mut step.meta;
        // Only the lookups that the command would also make on a single shard are accounted.
        let own = [
            meta.spec,
            &data::READ_WITH_FETCHED,
            &data::FETCH_RESULT,
            &data::EXPORT,
            &data::VIEW_KEYS,
            &data::USE_KEYS,
            &data::internal::linked::READ_WITH_LINKS,
            &data::stream::wait::CHECK_READY,
        ];
        meta.is_auxiliary = !spec.writes() && !own.into_iter().any(|own| std::ptr::eq(own, spec));
        meta.is_step_of_write = meta.spec.writes();
        meta.has_unchecked_keys = false;
        meta.is_partial_write = spec.writes() && !fails_by_itself(meta.spec, spec);
        meta.no_touch |= meta.is_auxiliary && !fetches_values(spec);
        (meta.spec, meta.db, meta.first_key) = (spec, self.db, hashes.first().copied());
        match &mut self.transport {
            StepTransport::Calls(held) => {
                let hashes = if hashes.len() > 1 { hashes } else { &[] };
                held.call(to, &mut step, hashes, &[], response_buffer(self.buffers, self.sent));
            }
            StepTransport::Messages(locked) => {
                locked.exchange().requests.push((to, step.meta, args.into()));
            }
        }
        self.sent += 1;
    }

    /// Sends a step whose only key is the command's `nth`, with these arguments after its name.
    pub(super) fn send(&mut self, nth: usize, spec: &'static CommandSpec, rest: &[&[u8]]) {
        let ((to, hashed), mut args) = (self.keys[nth], mem::take(&mut self.buffers.step));
        args.clear();
        args.push(spec.name.as_bytes());
        args.extend(rest.iter().copied());
        self.send_to(to, spec, args.as_args(), &[hashed]);
        self.buffers.step = args;
    }

    /// Sends each shard a step with its keys.
    pub(super) fn send_split(&mut self, spec: &'static CommandSpec) {
        let (args, mut split) = (self.context.args, mem::take(&mut self.buffers.split));
        split.fill((self.context.meta.spec, args), self.keys.iter().copied(), spec);
        for to in &split.cores {
            let part = &split.parts[to.index()];
            self.send_to(*to, spec, args.with_ranges(&part.ranges), &part.hashes);
        }
        self.buffers.split = split;
    }

    /// Sends a step that fails if one of the command's keys may have migrated. No other step is
    /// checked, since it may name other keys, or follow a write.
    fn send_key_check(&mut self, locked: &StepContext) {
        self.send_split(data::EXISTS);
        let mut exchange = locked.exchange();
        for (_, meta, _) in &mut exchange.requests {
            meta.has_unchecked_keys = true;
        }
    }

    /// Sends the whole command to one of the held shards, which reads the others in place. Its
    /// response may have references, so it must be [forwarded](Self::forward).
    pub(super) fn send_whole(&mut self, to: CoreId) {
        let mut remote = mem::take(&mut self.buffers.remote);
        if self.held().is_some_and(|held| held.find_remote_keys(to, &mut remote))
            && !remote.is_empty()
        {
            self.send_split(data::EXISTS);
        }
        let StepTransport::Calls(held) = &mut self.transport else {
            unreachable!("it holds cores")
        };
        let (mut whole, mut hashes) = (*self.context, mem::take(&mut self.buffers.hashes));
        hashes.clear();
        hashes.extend(self.keys.iter().map(|(_, hashed)| *hashed));
        // Each key's own shard has tracked it.
        whole.meta.tracks_reads &= remote.is_empty();
        self.sent = 1;
        held.references = Some(ReplyReferences::default());
        held.call(to, &mut whole, &hashes, &remote, response_buffer(self.buffers, 0));
        (self.buffers.hashes, self.buffers.remote) = (hashes, remote);
    }

    /// The shard of the `nth` key, whose name is `bytes`, if it can be read without a step.
    #[inline]
    pub(super) fn peek<'k>(&mut self, nth: usize, bytes: &'k [u8]) -> Option<(&Shard, KeyRef<'k>)> {
        let key = KeyRef { bytes, hashed: self.keys[nth].1 };
        Some((self.held()?.peek(nth)?, key))
    }

    /// Sends a step whose only key is the `nth`, and whose arguments are some of `args`.
    pub(super) fn send_part(
        &mut self,
        nth: usize,
        spec: &'static CommandSpec,
        args: Args<'_>,
        indices: impl Iterator<Item = usize>,
    ) {
        let ((to, hashed), mut ranges) = (self.keys[nth], SmallVec::<_, 12>::new());
        ranges.extend(indices.map(|index| args.ranges()[index]));
        self.send_to(to, spec, args.with_ranges(&ranges), &[hashed]);
    }

    /// Awaits the responses to the steps that were sent, in their order.
    pub(super) async fn responses(&mut self) -> &mut [Vec<u8>] {
        match &self.transport {
            StepTransport::Calls(held) => {
                if held.needs_locks || held.reply_bytes_left.is_none() || self.error().is_some() {
                    pending::<()>().await;
                }
            }
            StepTransport::Messages(locked) => {
                let is_answered = || locked.exchange().requests.is_empty();
                poll_fn(|_| if is_answered() { Poll::Ready(()) } else { Poll::Pending }).await;
                self.buffers.responses = mem::take(&mut locked.exchange().responses);
            }
        }
        &mut self.buffers.responses[..mem::take(&mut self.sent)]
    }

    fn error(&self) -> Option<&Vec<u8>> {
        self.buffers.responses[..self.sent].iter().find(|response| response.starts_with(b"-"))
    }

    /// Like [`Self::send`], and awaits the response.
    pub(super) async fn call(
        &mut self,
        nth: usize,
        spec: &'static CommandSpec,
        rest: &[&[u8]],
    ) -> &mut Vec<u8> {
        self.send(nth, spec, rest);
        &mut self.responses().await[0]
    }

    /// Finishes with the last response as the reply.
    pub(super) fn forward(&mut self) -> StepsOutcome {
        StepsOutcome::Reply(mem::take(&mut self.buffers.responses[0]))
    }

    /// Finishes with this reply.
    pub(super) fn reply(&mut self, write: impl FnOnce(&mut Reply<'_>)) -> StepsOutcome {
        write(&mut Reply::new(response_buffer(self.buffers, 0), self.context.meta.protocol));
        self.forward()
    }

    /// Finishes without data. Within a transaction no other client can add any, so it times out.
    pub(super) fn block(&mut self, resolved: Option<OwnedArgs>) -> StepsOutcome {
        match self.context.meta {
            meta if meta.scope.may_wait() => StepsOutcome::Block(resolved),
            meta if blocks_for_one_item(meta.spec) => self.reply(|reply| reply.null()),
            _ => self.reply(|reply| reply.null_array()),
        }
    }
}

/// Whether no data has changed if this step of a command fails: it is the only one that writes, or
/// the first of a move.
fn fails_by_itself(command: &CommandSpec, step: &CommandSpec) -> bool {
    use MultiKeyPlan::{BlockingMove, BlockingPop, Fetch, MoveItem, MoveMember, PopFirst};
    match command.route {
        CommandRoute::Keys(Fetch | PopFirst | BlockingPop) => true,
        CommandRoute::Keys(MoveItem | BlockingMove | MoveMember) => {
            step.flags.contains(CommandFlags::DENYOOM)
        }
        _ => false,
    }
}

/// The empty buffer for the `nth` response.
fn response_buffer(buffers: &mut CommandBuffers, nth: usize) -> &mut Vec<u8> {
    if buffers.responses.len() == nth {
        buffers.responses.push(Vec::new());
    }
    buffers.responses[nth].clear();
    &mut buffers.responses[nth]
}

/// Runs a command's function on held cores. `None` if it needs locks.
pub(super) fn run_directly(
    held: &mut DirectCommand<'_>,
    context: &RequestContext<'_>,
    buffers: &mut CommandBuffers,
) -> Option<StepsOutcome> {
    if held.needs_locks || commands::needs_locks(held, context.meta.spec) {
        return None;
    }
    let (keys, db, transport) = (held.plan.keys(), context.meta.db, StepTransport::Calls(held));
    let mut steps = CommandSteps { context, keys, db, transport, buffers, sent: 0 };
    let polled = pin!(commands::run(&mut steps)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(outcome) = polled else {
        let error = steps.error().cloned().unwrap_or_default();
        return (!held.needs_locks).then_some(StepsOutcome::Reply(error));
    };
    Some(outcome)
}

/// A command whose function has started.
pub(super) struct RunningCommand {
    pub context: Arc<StepContext>,
    future: Pin<Box<dyn Future<Output = StepsOutcome> + Send>>,
}

impl fmt::Debug for RunningCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.context.fmt(f)
    }
}

impl RunningCommand {
    /// Creates the future, without polling it.
    pub(super) fn new(context: StepContext) -> Self {
        let context = Arc::new(context);
        let locked = Arc::clone(&context);
        let future = Box::pin(async move {
            let StepContext { meta, reply_bytes_max, now, ref args, ref keys, .. } = *locked;
            // No key expires between its steps.
            let meta = RequestMeta { transaction_time: meta.effective_time(now).unix, ..meta };
            let context = &RequestContext { meta, args: args.as_args(), reply_bytes_max, now };
            let (transport, db) = (StepTransport::Messages(&locked), meta.db);
            let buffers = &mut CommandBuffers::default();
            let mut steps = CommandSteps { context, keys, db, transport, buffers, sent: 0 };
            if meta.has_unchecked_keys {
                steps.send_key_check(&locked);
                steps.responses().await;
            }
            commands::run_locked(&mut steps, &locked).await
        });
        Self { context, future }
    }

    /// Whether other clients are served before it continues.
    pub(super) fn is_between_slices(&self) -> bool {
        self.context.exchange().is_sliced
    }

    /// Polls the function. Returns its result, or the requests whose responses it awaits.
    pub(super) fn resume(
        &mut self,
        responses: Vec<Vec<u8>>,
    ) -> Result<StepsOutcome, Vec<StepRequest>> {
        self.context.exchange().responses = responses;
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(end) => Ok(end),
            Poll::Pending => Err(mem::take(&mut self.context.exchange().requests)),
        }
    }

    /// Drops the function, which has finished or is abandoned, and returns its arguments.
    pub(super) fn into_args(self) -> OwnedArgs {
        drop(self.future);
        Arc::into_inner(self.context).expect("only its function shares it").args
    }
}
