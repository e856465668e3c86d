//! Which records each kind of request needs, and the checks for work that cannot be parked.
//!
//! A *cold* record is on the disk and not in memory. To *plan* is to fetch the records that a
//! request will read, which queues reads for the cold ones. *Pins* keep fetched records in the
//! cache while their request waits for others.

use eagle_pmem::{FetchOutcome, RecordPins};
use eagle_resp::Args;
use eagle_shard::{
    call::{DbId, UnixMs},
    shard::Shard,
    slot::SlotId,
    spec::CommandSpec,
    tiering::{FetchRequest, READ_FAILED, TOO_LARGE},
};

use super::{DiskWaits, RETRY_GRACE_US, RETRY_US};
use crate::{
    core::{
        Core,
        call::{CoreCall, NodeHandler},
        connection::Session,
    },
    engine::{
        locks::LockWaiter,
        request::{PeerRequest, RequestContext, RequestKind},
    },
    origin::{CoreId, TurnTime},
    table::{self, CommandRow},
};

/// Whether a request can be served.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RequestReadiness {
    Ready,
    /// It must wait: for reads, or without pins for other requests to release theirs.
    Waits(Option<RecordPins>),
    /// It must be answered with this error line.
    Fails(&'static str),
}

impl From<FetchOutcome> for RequestReadiness {
    fn from(outcome: FetchOutcome) -> Self {
        match outcome {
            FetchOutcome::Ready => Self::Ready,
            FetchOutcome::Waiting(pins) => Self::Waits(Some(pins)),
            FetchOutcome::Deferred => Self::Waits(None),
            FetchOutcome::Failed => Self::Fails(READ_FAILED),
            FetchOutcome::TooLarge => Self::Fails(TOO_LARGE),
        }
    }
}

/// Fetches the records of a command.
#[inline]
pub(super) fn fetch_command(shard: &Shard, context: &RequestContext<'_>) {
    shard.fetch_for_command(context.meta.spec, context.args, context.meta.db, context.now.unix);
}

/// Within a plan: whether a command that is not part of a transaction needs only its keys.
fn fetches_in_slices(shard: &Shard, context: &RequestContext<'_>) -> bool {
    let RequestContext { meta, args, now, .. } = *context;
    let request = FetchRequest { spec: meta.spec, args, db: meta.db, now: now.unix };
    meta.scope.may_wait() && !meta.source.is_replayed() && shard.fetches_in_slices(&request)
}

/// Like [`is_command_ready`], for a caller that lets it be offloaded.
pub(super) fn is_ready_or_sliced(shard: &Shard, context: &RequestContext<'_>) -> bool {
    !shard.has_cold_data()
        || shard.plan_lookahead(|shard| match fetches_in_slices(shard, context) {
            true => fetch_declared_keys(shard, context.meta.spec, context.args, context.meta.db),
            false => fetch_command(shard, context),
        })
}

fn fetch_keys<'k>(shard: &Shard, db: DbId, keys: impl Iterator<Item = &'k [u8]>) {
    for key in keys {
        shard.fetch_key(db, shard.key(key));
    }
}

fn fetch_declared_keys(shard: &Shard, spec: &CommandSpec, args: Args<'_>, db: DbId) {
    spec.key_indices(args).for_each(|index| _ = shard.fetch_key_for(spec, db, &args[index]));
}

/// Fetches the records of a request of any kind.
pub(super) fn fetch_request(shard: &Shard, request: &PeerRequest, args: Args<'_>, now: TurnTime) {
    let (spec, db) = (request.meta.spec, request.meta.db);
    if let Some(part) = &request.search {
        return shard.fetch_for_search(&part.request);
    }
    if request.meta.source.is_replayed() {
        shard.make_fetch_mandatory();
    }
    match request.kind {
        _ if !shard.has_cold_data() => {}
        _ if request.is_offloaded_step() => {}
        RequestKind::Run if fetches_in_slices(shard, &request.meta.with_args(args, now)) => {
            fetch_declared_keys(shard, spec, args, db);
        }
        _ if request.shipped.is_some() => fetch_declared_keys(shard, spec, args, db),
        RequestKind::NodeCommand => fetch_declared_keys(shard, spec, args, db),
        RequestKind::Inspect => fetch_keys(shard, db, args.from(1).iter()),
        // All shards then read at once, and a disk error refuses the command before it has begun.
        RequestKind::Lock(_) | RequestKind::TryLock(_) => {
            args.iter().for_each(|key| _ = shard.fetch_key_for(spec, db, key));
        }
        RequestKind::Run
        | RequestKind::RunOnAnyKey
        | RequestKind::RunLocked
        | RequestKind::TryLockAndRun(_)
        | RequestKind::RunBlocking
        | RequestKind::BlockOnKeys(_) => {
            shard.fetch_for_command(spec, args, db, request.meta.effective_time(now).unix);
            // This follows the plan, so that a key that was lost to damage still fails it.
            if request.meta.is_partial_write {
                shard.make_fetch_mandatory();
            }
        }
        _ => {}
    }
}

/// The same for a request that can be parked, which may be this core's part of a node command.
pub(super) fn fetch_parked(
    core: &Core,
    from: CoreId,
    (request, args): (&PeerRequest, Args<'_>),
    now: TurnTime,
) {
    fetch_request(&core.engine.shard, request, args, now);
    if request.kind == RequestKind::NodeCommand
        && core.engine.shard.has_cold_data()
        && let Some(NodeHandler::AllCoresPlanned { plan, .. }) =
            core.handler_of(table::row(request.meta.spec))
    {
        plan(core, &CoreCall { args, now, from, conn: request.conn, db: request.meta.db });
    }
}

/// Whether a command can run on a shard now. If not, its first reads are started.
#[inline]
pub(crate) fn is_command_ready(shard: &Shard, context: &RequestContext<'_>) -> bool {
    !shard.has_cold_data() || shard.plan_lookahead(|shard| fetch_command(shard, context))
}

/// The same for the argument at `key_index`, of a command with keys on several shards.
pub(crate) fn is_key_ready(shard: &Shard, context: &RequestContext<'_>, key_index: usize) -> bool {
    let (spec, args, db) = (context.meta.spec, context.args, context.meta.db);
    let request = FetchRequest { spec, args, db, now: context.now.unix };
    shard.plan_lookahead(|shard| shard.fetch_declared(&request, key_index))
}

/// Whether a session must wait because its command's slot is migrating, so that the slot check has
/// to know whether its keys exist. If so, stops it for a moment.
#[cold]
pub(crate) fn waits_for_slot_check(
    core: &mut Core,
    session: &mut Session,
    (row, args): (&CommandRow, Args<'_>),
    now: TurnTime,
) -> bool {
    let Some(slots) = core.slot_view.as_deref() else { return false };
    let is_exec = matches!(core.handler_of(row), Some(NodeHandler::Transaction));
    let queued = session.queued_keys().filter(|_| is_exec).into_iter().flatten();
    let keys = row.spec.key_indices(args).map(|index| &args[index]).chain(queued);
    let keys = keys.filter(|key| !slots.serves_slot(SlotId::of(key)));
    let readiness = core.engine.shard.plan_fetch(None, |shard| fetch_keys(shard, DbId(0), keys));
    let waits = &mut core.ongoing.disk_waits;
    if waits.retry_unless_ready(readiness.into()).is_some() {
        return false;
    }
    if let Some(from_us) = &mut waits.all_cold_from_us {
        *from_us = now.mono_us + RETRY_GRACE_US;
    }
    core.hold.retry_at(session, now.mono_us + RETRY_US);
    true
}

impl DiskWaits {
    /// For a request that is not parked: `None` if it must try again after the next read, and
    /// otherwise its error line, if any.
    fn retry_unless_ready(&mut self, readiness: RequestReadiness) -> Option<Option<&'static str>> {
        match readiness {
            RequestReadiness::Ready => Some(None),
            RequestReadiness::Fails(line) => Some(Some(line)),
            RequestReadiness::Waits(pins) => {
                self.retry_pins.extend(pins);
                self.has_retries = true;
                None
            }
        }
    }

    /// Whether a request whose keys are unlocked can leave the lock table. It must be served next.
    pub(crate) fn admits_lock_waiter(
        &mut self,
        shard: &Shard,
        waiter: &LockWaiter,
        now: TurnTime,
    ) -> bool {
        if !shard.has_cold_data() {
            return true;
        }
        let plan =
            |shard: &Shard| fetch_request(shard, &waiter.request, waiter.args.as_args(), now);
        let verdict = self.retry_unless_ready(shard.plan_fetch(None, plan).into());
        self.failure = verdict.flatten();
        verdict.is_some()
    }

    /// Fetches a key on which clients are blocked, and the records of these commands of one of
    /// them. `None` if serving the key must be tried again after the next read, and otherwise the
    /// error line, if any.
    pub(crate) fn fetch_for_blocked(
        &mut self,
        shard: &Shard,
        (db, key): (DbId, &[u8]),
        commands: &[(&'static CommandSpec, Args<'_>)],
        now: UnixMs,
    ) -> Option<Option<&'static str>> {
        if !shard.has_cold_data() {
            return Some(None);
        }
        let plan = |shard: &Shard| {
            shard.fetch_key(db, shard.key(key));
            commands.iter().for_each(|(spec, args)| shard.fetch_for_command(spec, *args, db, now));
        };
        self.retry_unless_ready(shard.plan_fetch(None, plan).into())
    }
}
