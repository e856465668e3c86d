//! Drives the async function of a multi-shard command ([`super::commands`]), which sends requests
//! to shards and awaits their responses. The coordinator (the client's core) polls it whenever all
//! responses have arrived, so it needs no executor, clock or thread.
//!
//! The function owns its data. If a shard responds with an error, that becomes the reply, and the
//! function is dropped.

use std::{
    cell::{Cell, RefCell},
    fmt,
    future::{Future, poll_fn},
    mem,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
};

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    call::DbId,
    command::list::lmove::moves_one_item,
    slot::SlotId,
    spec::{CommandSpec, MultiKeyPlan},
};

use crate::{
    engine::request::RequestMeta,
    origin::{CoreId, TurnTime},
    shared::colocation::KeyColocation,
};

/// One request to a shard.
#[derive(Debug)]
pub(super) struct StepRequest {
    pub to: CoreId,
    pub spec: &'static CommandSpec,
    pub db: DbId,
    pub args: OwnedArgs,
}

impl StepRequest {
    /// A request with these arguments after the command name.
    pub(super) fn new(to: CoreId, spec: &'static CommandSpec, db: DbId, rest: &[&[u8]]) -> Self {
        let all_args = std::iter::once(spec.name.as_bytes()).chain(rest.iter().copied());
        Self { to, spec, db, args: all_args.collect() }
    }
}

/// The result of a command.
#[derive(Debug)]
pub(super) enum StepsOutcome {
    Reply(Vec<u8>),
    /// There is no data, so the client blocks. If arguments are given, they replace its own.
    Block(Option<OwnedArgs>),
    /// The reply exceeds the output limit.
    Truncated,
}

/// The context of a multi-shard command whose keys are locked on all its shards.
#[derive(Debug)]
pub(super) struct StepContext {
    /// Which multi-key algorithm it uses. `None`: it runs on all shards.
    pub plan: Option<MultiKeyPlan>,
    pub meta: RequestMeta,
    pub args: OwnedArgs,
    /// The participating shards in ascending order, each with its keys.
    pub shards: Vec<(CoreId, OwnedArgs)>,
    /// The destination's database and whether it may be overwritten (COPY).
    pub destination: (DbId, bool),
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
    pub exchange: StepExchange,
}

/// The requests and responses that pass between the function and the coordinator.
#[derive(Debug, Default)]
pub(super) struct StepExchange {
    requests: RefCell<Vec<StepRequest>>,
    responses: RefCell<Vec<Vec<u8>>>,
    /// The requests are for one slice of a long operation.
    is_sliced: Cell<bool>,
}

impl StepContext {
    pub(super) fn args(&self) -> Args<'_> {
        self.args.as_args()
    }

    /// The core that owns a key.
    pub(super) fn owning_core(&self, key: &[u8]) -> CoreId {
        self.colocation.shard_of(key, SlotId::of(key))
    }

    /// The core that owns the key at this argument index.
    pub(super) fn owning_core_at(&self, index: usize) -> CoreId {
        self.owning_core(&self.args()[index])
    }

    /// Sends requests in parallel, and returns the responses in the same order.
    pub(super) async fn request_all(&self, requests: Vec<StepRequest>) -> Vec<Vec<u8>> {
        if requests.is_empty() {
            return Vec::new();
        }
        *self.exchange.requests.borrow_mut() = requests;
        let mut is_sent = false;
        let respond = |_: &mut Context<'_>| match mem::replace(&mut is_sent, true) {
            true => Poll::Ready(self.exchange.responses.take()),
            false => Poll::Pending,
        };
        poll_fn(respond).await
    }

    /// Sends one request, and returns the response.
    pub(super) async fn request_one(&self, request: StepRequest) -> Vec<u8> {
        self.request_all(vec![request]).await.pop().expect("a response to each request")
    }

    /// Like [`Self::request_one`], for one slice of a long operation on one shard. The next slice
    /// starts in a later event loop turn, so that the cores serve other clients in between.
    pub(super) async fn request_slice(&self, request: StepRequest) -> Vec<u8> {
        self.exchange.is_sliced.set(true);
        let response = self.request_one(request).await;
        self.exchange.is_sliced.set(false);
        response
    }

    /// Sends a request to the shard that owns the key at this argument index.
    pub(super) async fn request_to_owner_of(
        &self,
        index: usize,
        spec: &'static CommandSpec,
        rest: &[&[u8]],
    ) -> Vec<u8> {
        self.request_one(StepRequest::new(self.owning_core_at(index), spec, self.meta.db, rest))
            .await
    }

    /// Finishes with this reply.
    pub(super) fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> StepsOutcome {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, self.meta.protocol));
        StepsOutcome::Reply(out)
    }

    /// The reply of a command that would block, but may not.
    pub(super) fn timeout_reply(&self) -> StepsOutcome {
        // BLMOVE replies with an item, the others with arrays.
        let is_item =
            self.plan == Some(MultiKeyPlan::BlockingMove) && moves_one_item(self.meta.spec);
        self.reply(|reply| if is_item { reply.null() } else { reply.null_array() })
    }
}

/// A command whose function has started.
pub(super) struct RunningCommand {
    pub context: Rc<StepContext>,
    future: Pin<Box<dyn Future<Output = StepsOutcome>>>,
}

impl fmt::Debug for RunningCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.context.fmt(f)
    }
}

impl RunningCommand {
    /// Creates the future, without polling it.
    pub(super) fn new(context: StepContext) -> Self {
        let context = Rc::new(context);
        Self { future: Box::pin(super::commands::run(Rc::clone(&context))), context }
    }

    /// Whether other clients are served before it continues.
    pub(super) fn is_between_slices(&self) -> bool {
        self.context.exchange.is_sliced.get()
    }

    /// Polls the function. Returns its result, or the requests whose responses it awaits.
    pub(super) fn resume(
        &mut self,
        responses: Vec<Vec<u8>>,
    ) -> Result<StepsOutcome, Vec<StepRequest>> {
        self.context.exchange.responses.replace(responses);
        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(end) => Ok(end),
            Poll::Pending => Err(self.context.exchange.requests.take()),
        }
    }

    /// Drops the function, which has finished or is abandoned, and returns its context.
    pub(super) fn into_context(self) -> StepContext {
        drop(self.future);
        Rc::into_inner(self.context).expect("only its function shares it")
    }
}
