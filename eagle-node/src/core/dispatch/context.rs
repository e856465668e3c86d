//! The request context: the metadata and arguments that a command needs for its execution.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{
    call::{DbId, UnixMs},
    dash::{HashedKey, KeyHash},
    memory::free_space::WriteSize,
    spec::CommandSpec,
};

use crate::{
    core::{cluster::redirect::SlotCheck, durability::commit_gate::DurabilityLevel},
    origin::{CoreId, TurnTime},
    table::FoundCommand,
};

/// A decoded request's command, first key and owning core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DecodedRequest {
    pub(crate) lookup: FoundCommand,
    pub(crate) key: Option<HashedKey>,
    pub(crate) owner: CoreId,
}

/// Whether dispatch can continue with the connection's next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DispatchFlow {
    /// Continue.
    Next,
    /// Stop: this request ends the batch.
    Stop,
    /// Stop: this request is restarted once its keys are locked.
    Restart,
    /// Stop for this event loop turn: the replies have used up the connection's quota.
    QuotaExhausted,
    /// Stop: this request was not started.
    Wait,
}

/// On whose behalf a command runs, which decides what may refuse it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestScope {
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

impl RequestScope {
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
    /// It is one step of a multi-step write command, so a missing key does not count as a miss.
    pub is_write_step: bool,
    /// It is a step that fetches values, and is resent if its response is truncated for lack of
    /// memory.
    pub is_retryable_fetch: bool,
    /// The client caches the keys that the command reads (`CLIENT TRACKING`).
    pub tracks_reads: bool,
    /// On whose behalf it runs.
    pub scope: RequestScope,
    /// It is part of a transaction or script, which has locked its keys.
    pub in_transaction: bool,
    /// When its transaction or script started, or 0. Keys do not expire while that runs.
    pub transaction_time: UnixMs,
    /// How durable the data that the reply exposes must be before it is sent.
    pub durability: DurabilityLevel,
    /// Whether the core that owns the keys checks that the node serves their slot.
    pub slot_check: SlotCheck,
    /// The configuration version under which its permissions were checked.
    pub acl_version: u32,
    /// For a lock request: an estimate of what the command will write on that shard.
    pub write_estimate: WriteSize,
}

impl RequestMeta {
    /// The time against which it checks key expiry.
    #[inline]
    pub(crate) fn effective_time(&self, now: TurnTime) -> TurnTime {
        if self.transaction_time == UnixMs(0) {
            now
        } else {
            TurnTime { unix: self.transaction_time, ..now }
        }
    }

    /// Whether it waits for the keys of a busy script, instead of being refused.
    pub(crate) fn waits_for_busy_scripts(&self) -> bool {
        self.scope.is_replayed() && self.spec.writes()
    }

    /// The metadata of a keyless command with default settings, for internal use.
    pub(crate) fn plain(spec: &'static CommandSpec, db: DbId, protocol: Protocol) -> Self {
        Self {
            spec,
            db,
            protocol,
            first_key: None,
            no_touch: false,
            scope: RequestScope::Client,
            in_transaction: false,
            transaction_time: UnixMs(0),
            is_write_step: false,
            is_retryable_fetch: false,
            tracks_reads: false,
            durability: DurabilityLevel::Written,
            slot_check: SlotCheck::Unchecked,
            acl_version: 0,
            write_estimate: WriteSize::default(),
        }
    }
}

/// A request with everything that [`crate::core::Core::execute`] needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext<'a> {
    pub meta: RequestMeta,
    pub args: Args<'a>,
    /// The maximum size of its reply, in bytes.
    pub reply_bytes_max: usize,
    pub now: TurnTime,
}

impl RequestContext<'_> {
    /// The hashes of its keys. The first is already known.
    pub(crate) fn key_hashes(&self, seed: u64) -> impl Iterator<Item = u64> {
        let mut first = self.meta.first_key;
        self.meta.spec.key_indices(self.args).map(move |index| {
            first.take().map_or_else(|| KeyHash::of(seed, &self.args[index]), |key| key.hash).raw()
        })
    }
}

/// Copies the arguments of a command that resumes later.
pub(crate) fn copy_args(args: Args<'_>) -> OwnedArgs {
    let mut owned = OwnedArgs::default();
    for argument in args.iter() {
        owned.push(argument);
    }
    owned
}
