//! What a shard is asked to do: a request, its metadata and its scope.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use eagle_resp::{Args, Protocol};
use eagle_shard::{
    call::{DbId, UnixMs},
    dash::{HashedKey, KeyHash},
    memory::write_size::WriteSize,
    offload::SourceView,
    search::{SearchedData, ShardRequest},
    spec::CommandSpec,
};

use crate::{
    acl::AclUser,
    engine::durability::commit_gate::DurabilityLevel,
    origin::{ConnId, CoreId, PeerAddr, TurnTime},
    script::{ScriptFlags, ScriptJob},
    shared::{SharedState, client_memory::SharedCopy, holds::pin_count::PinGuard},
    table::CommandRow,
};

/// On whose behalf a command runs, which decides what may refuse it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestSource {
    /// A client's.
    #[default]
    Client,
    /// That of a client that copies another server (`CLIENT IMPORT-SOURCE`). All limits apply.
    ImportSource,
    /// Another server has accepted it, or the node itself sends it: the replication stream, a full
    /// sync, an import or a slot migration. It may wait. But `maxmemory`, a busy script,
    /// `rename-command` and the limits on requests, replies and fetches do not refuse it.
    Replayed,
}

impl RequestSource {
    /// Whether it is [`Self::Replayed`].
    #[inline]
    pub(crate) fn is_replayed(self) -> bool {
        self == Self::Replayed
    }

    /// Whether it is [`Self::Client`]. For the others, expired keys count as present.
    #[inline]
    pub(crate) fn is_client(self) -> bool {
        self == Self::Client
    }
}

/// What a request belongs to. That decides whether it may wait or be refused, and how it is
/// logged and replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestScope {
    /// A command by itself.
    Command,
    /// A command of an `EXEC` or a script that has begun, or a part of such a command.
    Transaction,
    /// A shard's part of a command that has locked its keys. Its response is part of the reply.
    Part,
    /// A step of such a command. Its response may be data for another shard.
    Step,
    /// A read of a background job, whose command has locked the keys (`MIGRATE`).
    Job,
    /// Work outside transactions that was admitted before, or that the node does for itself.
    Internal,
}

impl RequestScope {
    /// Whether it may wait for memory, space or data, and be refused for `maxmemory`.
    #[inline]
    pub(crate) fn may_wait(self) -> bool {
        self == Self::Command
    }

    /// Whether it may continue in later turns if it is long.
    #[inline]
    pub(crate) fn may_offload(self) -> bool {
        matches!(self, Self::Command | Self::Job)
    }

    /// Whether a transaction has locked or holds its keys. That is replicated as a whole.
    #[inline]
    pub(crate) fn is_locked(self) -> bool {
        matches!(self, Self::Transaction | Self::Part | Self::Step | Self::Job)
    }
}

/// Who gets a reply, which decides how long it may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyUse {
    /// A client.
    Client,
    /// A script, which has no output buffer.
    Script,
    /// A script that must finish because it has written.
    WritingScript,
    /// Nobody, unless it is an error: the command is replayed.
    Discarded,
}

/// The place of a request in its client's pipeline (`core::order`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineRole {
    /// No later request is expected to wait for it.
    Single,
    /// It came with requests that need not wait for each other: reads, or those of one shard.
    Uniform,
    /// It came with requests that must.
    Mixed,
}

/// The request metadata, which travels with a command to other cores.
#[derive(Clone, Copy, Debug)]
pub struct RequestMeta {
    /// The command's spec.
    pub spec: &'static CommandSpec,
    /// The connection's database.
    pub db: DbId,
    /// The connection's protocol.
    pub protocol: Protocol,
    /// Slot and hash of the first key.
    pub first_key: Option<HashedKey>,
    /// Do not update the keys' access time (`CLIENT NO-TOUCH`).
    pub no_touch: bool,
    /// It is an auxiliary step of a multi-shard command, so it counts no hit or miss.
    pub is_auxiliary: bool,
    /// It is a step of a write command. Even if it only reads, it runs as a write.
    pub is_step_of_write: bool,
    /// It is one of several writes of a command. The limit on cold records must not refuse it,
    /// and a lack of space must undo the others, because they may have run.
    pub is_partial_write: bool,
    /// It is a step that fetches values, and is resent if its response is truncated for lack of
    /// memory.
    pub is_retryable_fetch: bool,
    /// For an unlock: the command has not run, and will lock these keys again.
    pub locks_again: bool,
    /// For a wait on several shards: the command was woken, and has found no data.
    pub blocks_again: bool,
    /// It will be offloaded, so it waits in the lock table as a request for locks does.
    pub will_lock: bool,
    /// For a node command or a lock request: its transaction has already locked keys.
    pub holds_locks: bool,
    /// The client caches the keys that the command reads (`CLIENT TRACKING`).
    pub tracks_reads: bool,
    /// On whose behalf it runs.
    pub source: RequestSource,
    /// What it belongs to.
    pub scope: RequestScope,
    /// Who gets its reply.
    pub reply_use: ReplyUse,
    /// Its place in a pipeline.
    pub role: PipelineRole,
    /// For a checked read: a count of changes that its shard had reached when it was sent.
    pub unchanged_since: Option<u32>,
    /// When its transaction or its first step started, or 0. No key expires from then on.
    pub transaction_time: UnixMs,
    /// How durable the data that the reply exposes must be before it is sent.
    pub durability: DurabilityLevel,
    /// Whether the core that owns the keys checks that the node serves their slot.
    pub slot_check: SlotCheck,
    /// It is a script's call with undeclared keys of a slot that migrates key by key. Their core
    /// checks that they are on this node.
    pub has_unchecked_keys: bool,
    /// The user whose permissions were checked, or [`AclUser::NO_ID`].
    pub user_id: u64,
    /// The version of the configuration at that check.
    pub config_version: u64,
    /// For a lock request: an estimate of what the command will write on that shard.
    pub write_estimate: WriteSize,
}

impl RequestMeta {
    /// Whether writes that it depends on may have taken effect: it belongs to an `EXEC` or a
    /// script, or is one of the writing steps of a command. Otherwise it can fail by itself.
    #[inline]
    pub(crate) fn follows_other_writes(&self) -> bool {
        matches!(self.scope, RequestScope::Transaction | RequestScope::Part)
            || self.is_partial_write
    }

    /// The time against which it checks key expiry.
    #[inline]
    pub(crate) fn effective_time(&self, now: TurnTime) -> TurnTime {
        if self.transaction_time == UnixMs(0) {
            now
        } else {
            TurnTime { unix: self.transaction_time, ..now }
        }
    }

    /// Whether a transaction that has begun would lose some of its writes without it.
    pub(crate) fn is_needed_by_transaction(&self) -> bool {
        let writes = self.spec.writes() || self.is_step_of_write;
        self.scope.is_locked() && (writes || self.reply_use == ReplyUse::WritingScript)
    }

    /// Whether it belongs to a transaction that may write, before or after it.
    #[inline]
    pub(crate) fn is_among_writes(&self) -> bool {
        let writes = self.spec.writes() || self.is_step_of_write;
        self.scope == RequestScope::Transaction || self.scope.is_locked() && writes
    }

    /// The metadata of a keyless command with default settings, for internal use.
    #[inline]
    pub(crate) fn plain(spec: &'static CommandSpec, db: DbId, protocol: Protocol) -> Self {
        Self {
            spec,
            db,
            protocol,
            first_key: None,
            no_touch: false,
            source: RequestSource::Client,
            scope: RequestScope::Command,
            reply_use: ReplyUse::Client,
            role: PipelineRole::Single,
            unchanged_since: None,
            transaction_time: UnixMs(0),
            is_auxiliary: false,
            is_step_of_write: false,
            is_partial_write: false,
            is_retryable_fetch: false,
            locks_again: false,
            blocks_again: false,
            will_lock: false,
            holds_locks: false,
            tracks_reads: false,
            durability: DurabilityLevel::Written,
            slot_check: SlotCheck::Unchecked,
            has_unchecked_keys: false,
            user_id: AclUser::NO_ID,
            config_version: u64::MAX,
            write_estimate: WriteSize::default(),
        }
    }

    /// The same for a request of the node itself.
    pub(crate) fn internal(spec: &'static CommandSpec) -> Self {
        Self::plain(spec, DbId(0), Protocol::Resp2)
    }

    /// A request with this metadata. The core that serves it limits its response.
    pub(crate) fn with_args(self, args: Args<'_>, now: TurnTime) -> RequestContext<'_> {
        RequestContext { meta: self, args, reply_bytes_max: usize::MAX, now }
    }
}

/// A request with everything that its execution needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext<'a> {
    pub meta: RequestMeta,
    pub args: Args<'a>,
    /// The maximum size of its reply, in bytes.
    pub reply_bytes_max: usize,
    pub now: TurnTime,
}

impl RequestContext<'_> {
    /// The same request in another scope.
    #[inline]
    pub(crate) fn in_scope(&self, scope: RequestScope) -> Self {
        Self { meta: RequestMeta { scope, ..self.meta }, ..*self }
    }

    /// The same request once it can no longer wait or be refused.
    pub(crate) fn started(&self) -> Self {
        if self.meta.scope.may_wait() { self.in_scope(RequestScope::Internal) } else { *self }
    }

    /// The hashes of its keys. The first is already known.
    pub(crate) fn key_hashes(&self, seed: u64) -> impl Iterator<Item = u64> {
        let mut first = self.meta.first_key;
        self.meta.spec.key_indices(self.args).map(move |index| {
            first.take().map_or_else(|| KeyHash::of(seed, &self.args[index]), |key| key.hash).raw()
        })
    }
}

/// The slot check that a command needs before it accesses its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlotCheck {
    /// No check: cluster mode is off, or the command is internal.
    #[default]
    Unchecked,
    /// The node must serve the keys.
    Checked {
        /// The client was redirected here by `ASK`, and has sent `ASKING`.
        is_asking: bool,
        /// The client uses TLS, so redirects carry TLS ports.
        uses_tls: bool,
        /// The client uses IPv6, for which nodes may announce other addresses.
        uses_ipv6: bool,
        /// The client has sent `READONLY`, so a replica may serve its reads.
        reads_replicas: bool,
    },
}

impl SlotCheck {
    /// Whether the client was redirected here by `ASK`, and has sent `ASKING`.
    pub(crate) fn is_asking(self) -> bool {
        matches!(self, Self::Checked { is_asking: true, .. })
    }
}

/// Identifies a request on the core that sent it, so that its response can be matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestId {
    /// A client request, whose response is the reply.
    Reply {
        /// The connection.
        conn: ConnId,
        /// The request's sequence number on the connection (wraps).
        request: u32,
    },
    /// One shard's part of a command that was fanned out to several.
    FanOut {
        /// The index in the sending core's table of such commands (fan-outs).
        fan_out: u32,
        /// The index of the part.
        part: u32,
    },
}

/// The operation that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Execute the command. Waits while other commands have locked its keys.
    Run,
    /// Like `Run`, for a command that may use any key of the shard.
    RunOnAnyKey,
    /// Execute the command at once, because its scope has locked its keys.
    RunLocked,
    /// The same for the encoded commands in its only argument, from the primary's stream.
    RunStreamPart,
    /// Lock keys, and respond once they are locked.
    Lock(LockRange),
    /// Like `Lock`, but responds immediately, with `WOULD_BLOCK` if it would have to wait.
    TryLock(LockRange),
    /// Like `TryLock`, and then execute the command. The keys stay locked.
    TryLockAndRun(LockRange),
    /// The connection runs a busy script (past `busy-reply-threshold`) that holds these locks
    /// (`core::transaction::busy_script`). No response.
    ScriptBusy(LockRange),
    /// Describe locked keys (`core::transaction::inspection`).
    Inspect,
    /// Unlock the keys whose hashes are in its only argument. No response.
    Unlock(LockRange),
    /// The connection's writes from now on belong to this transaction
    /// ([`crate::core::transaction::commit`]). No response.
    BeginTransaction,
    /// The connection's transaction has sent all its writes to the listed shards. Respond once this
    /// shard's part is durable, and thus prepared.
    Prepare,
    /// Another shard could not write its part of the connection's transaction. No response.
    Abort,
    /// The connection no longer waits for its requests ([`crate::core::blocked::unblock`]). No
    /// response.
    StopWaiting,
    /// The connection, which a ready key may have woken, cannot lock its keys. No response.
    EndWakeup,
    /// The connection no longer watches any keys. No response.
    Unwatch,
    /// Check the memory budget, and evict if memory is short. No response.
    ReclaimMemory,
    /// Resume the clients whose writes wait for a search. No response.
    SearchEnded,
    /// Resume the connection, which has moved to the receiving core. No response.
    ResumeMoved,
    /// Record in the ACL log that the shard has denied this command. No response.
    LogDenial,
    /// Cache the script in the first argument. No response.
    CacheScript,
    /// Run this core's part of a command that no shard executes, such as `INFO`.
    NodeCommand,
    /// Like `Run`, but if there is no data, the client is blocked (`core::blocked::keys`) and the
    /// response is empty.
    RunBlocking,
    /// Block the client on its command's keys of this shard, until this monotonic time in
    /// microseconds. Send [`Self::BlockingEnded`] when one is ready. No response.
    BlockOnKeys(u64),
    /// From the keys' core to the client's: the wait of a [`Self::RunBlocking`] or
    /// [`Self::BlockOnKeys`] has ended, because a key is ready or the wait was cancelled. No
    /// response.
    BlockingEnded(WakeReason),
}

/// Which keys of a shard a lock covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockRange {
    /// Those of the request's command, or else all its arguments.
    Keys,
    /// All. The arguments only serve the slot check.
    Shard,
}

/// Why a client was unblocked. What follows is in the request's arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// The client was served. The reply follows.
    Reply,
    /// No data: the timeout expired, or the wait was cancelled.
    NoData,
    /// The client is next, and this core has locked its keys. The response to a
    /// `RequestKind::TryLock` follows. If all keys are on this shard, so do the arguments as of the
    /// start of the wait.
    KeysLocked,
    /// After `KeysLocked`: a command that holds locks waits on this shard, perhaps for these keys.
    Contended,
    /// The server has become a replica.
    Demoted,
    /// The reply exceeds the output limit.
    Truncated,
    /// The reply exposes data that can never become durable.
    Failed,
}

impl RequestKind {
    /// Whether it locks keys.
    pub(crate) fn takes_locks(self) -> bool {
        matches!(self, Self::Lock(_) | Self::TryLock(_) | Self::TryLockAndRun(_))
    }

    /// Whether it locks keys and runs no command.
    pub(crate) fn only_locks(self) -> bool {
        matches!(self, Self::Lock(_) | Self::TryLock(_))
    }

    /// Whether it locks all keys of the shard.
    pub(crate) fn locks_all(self) -> bool {
        use LockRange::Shard;
        matches!(self, Self::Lock(Shard) | Self::TryLock(Shard) | Self::TryLockAndRun(Shard))
    }

    /// Whether it waits until no key of the shard is locked.
    pub(crate) fn needs_all_keys(self) -> bool {
        self == Self::RunOnAnyKey || self.locks_all()
    }

    /// The kind that executes a command in its scope.
    #[inline]
    pub(crate) fn for_command(context: &RequestContext<'_>) -> Self {
        match context.meta.scope.is_locked() {
            true => Self::RunLocked,
            false if context.meta.spec.uses_any_key(context.args) => Self::RunOnAnyKey,
            false => Self::Run,
        }
    }

    /// Whether it is a command outside a transaction, which waits for its keys.
    pub(crate) fn is_single_command(self) -> bool {
        matches!(self, Self::Run | Self::RunOnAnyKey)
    }

    /// Whether there will be a response.
    #[must_use]
    pub fn has_response(self) -> bool {
        !matches!(
            self,
            Self::ScriptBusy(_)
                | Self::Unlock(_)
                | Self::BeginTransaction
                | Self::Abort
                | Self::StopWaiting
                | Self::EndWakeup
                | Self::ReclaimMemory
                | Self::SearchEnded
                | Self::ResumeMoved
                | Self::LogDenial
                | Self::CacheScript
                | Self::Unwatch
                | Self::BlockOnKeys(_)
                | Self::BlockingEnded(_)
        )
    }
}

/// A request from one core to another.
#[derive(Clone, Debug)]
pub struct PeerRequest {
    /// The request ID, which the response echoes.
    pub request_id: RequestId,
    /// The connection that it is sent for. Its commands stay in order: if one waits, the later ones
    /// queue after it.
    pub conn: ConnId,
    /// The requested operation.
    pub kind: RequestKind,
    /// The request metadata.
    pub meta: RequestMeta,
    /// The index of its first argument in the message's `args`.
    pub first_arg: u32,
    /// The number of arguments.
    pub argc: u32,
    /// The index of the message's `moved_inputs` that has them, if they are not in its `bytes`.
    pub moved_input: Option<u16>,
    /// The request of the core that coordinates a search, which takes the place of arguments.
    pub search: Option<Arc<SearchPart>>,
    /// The script or `EXEC` that its arguments belong to, if it is a shipped transaction.
    pub shipped: Option<Arc<ShippedTransaction>>,
    /// The views of a long multi-shard command. `#view` adds one, and its last step takes them.
    pub views: Option<Arc<SourceViews>>,
    /// The long message of a `PUBLISH`, in place of its argument.
    pub published: Option<Arc<SharedCopy>>,
}

/// The views that pass from the shards of a command's sources to the one that offloads it.
#[derive(Debug, Default)]
pub struct SourceViews(Mutex<Vec<SourceView>>);

impl SourceViews {
    pub(crate) fn push(&self, view: SourceView) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(view);
    }

    pub(crate) fn take(&self) -> Vec<SourceView> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One shard's part of a round.
#[derive(Debug)]
pub struct SearchPart {
    pub(crate) request: ShardRequest,
    /// It is probably quick, since the part of the client's own shard was.
    pub(crate) is_short: bool,
    /// Set if the search checks that no write comes between its steps.
    pub(crate) first_reads: Option<Arc<FirstReads>>,
}

/// For each shard, the count of writes to a search's data when the search first read there.
#[derive(Debug)]
pub(crate) struct FirstReads {
    pub(crate) data: SearchedData,
    pub(crate) counts: Box<[OnceLock<u64>]>,
}

impl FirstReads {
    fn count(&self, shared: &SharedState, id: CoreId) -> u64 {
        shared.searched_writes.count((id, self.counts.len() as u16), self.data)
    }

    /// Called on a shard before each step of the search.
    pub(crate) fn record(&self, shared: &SharedState, id: CoreId) {
        self.counts[id.index()].get_or_init(|| self.count(shared, id));
    }

    /// Whether a shard has had a write since.
    pub(crate) fn is_outdated(&self, shared: &SharedState) -> bool {
        let mut shards = (0..).map(CoreId).zip(&self.counts);
        shards.any(|(id, first)| first.get().is_some_and(|it| *it != self.count(shared, id)))
    }
}

/// The part of a shipped request that is not in its arguments or metadata.
#[derive(Debug)]
pub struct ShippedTransaction {
    /// The client's command.
    pub(crate) row: &'static CommandRow,
    pub(crate) work: ShippedWork,
    /// The client's user, and what identifies it in the slow log and the ACL log.
    pub(crate) user: Arc<CoreUser>,
    pub(crate) client_id: u64,
    pub(crate) client_name: Vec<u8>,
    pub(crate) peer: PeerAddr,
}

/// What a shipped transaction runs.
#[derive(Debug)]
pub(crate) enum ShippedWork {
    /// So many queued requests.
    Exec { count: usize },
    /// The pin keeps a function from being replaced before it starts.
    Script { script: ResolvedScript, _library_pin: Option<PinGuard> },
}

/// The script that a command runs.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedScript {
    pub(crate) job: ScriptJob,
    pub(crate) declared_flags: Option<ScriptFlags>,
    pub(crate) key_count: usize,
    /// Neither its flags nor its command (`EVAL_RO`) forbid writes.
    pub(crate) writes: bool,
}

impl ShippedTransaction {
    /// Whether it is an `EXEC`.
    pub(crate) fn is_exec(&self) -> bool {
        matches!(self.work, ShippedWork::Exec { .. })
    }
}

impl PeerRequest {
    /// Whether it is the last step of a long multi-shard command.
    #[inline]
    pub(crate) fn is_offloaded_step(&self) -> bool {
        self.views.is_some() && !std::ptr::eq(self.meta.spec, &eagle_shard::command::VIEW_KEYS)
    }

    /// A request whose arguments are stored separately.
    #[inline]
    pub(crate) fn new(
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) -> Self {
        let (meta, argc) = (context.meta, context.args.len() as u32);
        Self {
            request_id,
            conn,
            kind,
            meta,
            first_arg: 0,
            argc,
            moved_input: None,
            search: None,
            shipped: None,
            views: None,
            published: None,
        }
    }
}

/// One core's reference to a user. All cores would write the reference count of the user itself.
#[derive(Debug)]
pub(crate) struct CoreUser(pub(crate) Arc<AclUser>);
