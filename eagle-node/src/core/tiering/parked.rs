//! The requests that are parked until the disk has delivered their records.
//!
//! ```text
//!  client ─▶ │ first: has pinned its records, awaits one │ later requests of any kind ... │
//! ```
//!
//! Each client has a queue, so that its requests to this shard keep their order. That includes the
//! steps of a transaction, and its `Prepare` and `Unlock`: to the transaction, this shard is merely
//! slow to respond. The reads of later requests start when they are queued, so a pipeline reads in
//! parallel. To *plan* a request is to fetch the records that it will read.
//!
//! A lock on all keys also waits for the earlier writes of other clients. Slot migration and
//! replication rely on that to know that no write is in progress.

use std::collections::VecDeque;

use ahash::AHashMap;
use eagle_pmem::{PoolOffset, RecordPins};
use eagle_resp::{Args, OwnedArgs};
use smallvec::SmallVec;

use super::plan::{self, RequestReadiness};
use crate::{
    core::{Core, cluster::slot_migration, connection::Session, dispatch::context::DispatchFlow},
    engine::{
        admission::READ_ONLY_REPLICA,
        request::{PeerRequest, RequestContext, RequestId, RequestKind},
    },
    origin::{ClientId, CoreId, TurnTime},
};

/// After this many rounds of reads, a command locks its keys during each further one. Writers may
/// be changing which records it needs, as pops do for a range of a list.
const UNLOCKED_ROUNDS_MAX: u32 = 8;

/// The parked requests of a client.
#[derive(Debug, Default)]
struct ClientQueue {
    requests: VecDeque<(PeerRequest, OwnedArgs)>,
    /// The position of each request in the order of all parked ones.
    tickets: VecDeque<u64>,
    /// Those of the first request.
    pins: Option<RecordPins>,
    /// Its rounds of reads, and the hashes of the keys that it has locked for the current one.
    rounds: u32,
    locked_keys: Vec<u64>,
    /// The server was a primary when the queue began.
    began_on_primary: bool,
}

/// The parked requests of a core.
#[derive(Debug, Default)]
pub(super) struct ParkedRequests {
    queues: AHashMap<ClientId, ClientQueue>,
    len: usize,
    next_ticket: u64,
    /// The clients whose first request awaits a record.
    by_record: AHashMap<PoolOffset, SmallVec<ClientId, 1>>,
    /// The clients whose first request waits until others release their pins, or are served.
    deferred: Vec<ClientId>,
    /// The clients whose first request is to be planned again.
    woken: VecDeque<ClientId>,
    any_read_ended: bool,
}

impl ParkedRequests {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether a read has ended that a request may be waiting for.
    #[inline]
    pub(super) fn has_woken(&self) -> bool {
        self.any_read_ended || !self.woken.is_empty()
    }

    pub(super) fn take_any_read_ended(&mut self) -> bool {
        std::mem::take(&mut self.any_read_ended)
    }

    /// Plans the deferred requests again, and with `has_retries` those that wait elsewhere.
    pub(super) fn wake_deferred(&mut self, has_retries: bool) {
        self.any_read_ended |= has_retries || !self.deferred.is_empty();
    }

    /// Wakes the clients that await these records.
    pub(super) fn wake(&mut self, records: impl Iterator<Item = PoolOffset>) {
        for record in records {
            self.any_read_ended = true;
            self.woken.extend(self.by_record.remove(&record).into_iter().flatten());
        }
    }

    fn contains(&self, client: ClientId) -> bool {
        !self.is_empty() && self.queues.contains_key(&client)
    }

    /// Whether a request locks all keys, and one with an earlier ticket may still write.
    fn awaits_earlier_writes(&self, request: &PeerRequest, ticket: u64) -> bool {
        let has_earlier_write = |queue: &ClientQueue| {
            let requests = queue.tickets.iter().zip(&queue.requests);
            let mut earlier = requests.take_while(|(other, _)| **other < ticket);
            earlier
                .any(|(_, (other, _))| other.meta.spec.writes() || !other.kind.is_single_command())
        };
        request.kind.only_locks()
            && request.kind.locks_all()
            && self.queues.values().any(has_earlier_write)
    }

    fn push(
        &mut self,
        client: ClientId,
        request: &PeerRequest,
        args: Args<'_>,
    ) -> &mut ClientQueue {
        self.len += 1;
        let queue = self.queues.entry(client).or_default();
        queue.tickets.push_back(self.next_ticket);
        self.next_ticket += 1;
        queue.requests.push_back((PeerRequest { first_arg: 0, ..request.clone() }, args.into()));
        queue
    }

    /// Makes a client's first request wait.
    fn wait(&mut self, client: ClientId, pins: Option<RecordPins>) {
        match &pins {
            Some(pins) => self.by_record.entry(pins.awaited()).or_default().push(client),
            None => self.deferred.push(client),
        }
        self.queues.get_mut(&client).expect("it has a request").pins = pins;
    }

    fn pop(&mut self, client: ClientId) -> (PeerRequest, OwnedArgs) {
        let queue = self.queues.get_mut(&client).expect("it has a request");
        let first = queue.requests.pop_front().expect("an empty queue is removed");
        queue.tickets.pop_front();
        queue.rounds = 0;
        if queue.requests.is_empty() {
            self.queues.remove(&client);
        }
        self.len -= 1;
        first
    }
}

/// Whether a request keeps its place among those of its connection. The others only borrow a
/// connection's ID, or must not be delayed.
fn is_ordered(kind: RequestKind) -> bool {
    !matches!(
        kind,
        RequestKind::CacheScript
            | RequestKind::ReclaimMemory
            | RequestKind::SearchEnded
            | RequestKind::ResumeMoved
            | RequestKind::LogDenial
            | RequestKind::BlockingEnded(_)
            | RequestKind::Abort
    )
}

/// Parks a request if its records are not in memory, or its client has parked requests. Returns
/// whether it did.
pub(crate) fn park_request(
    core: &mut Core,
    from: CoreId,
    request: &PeerRequest,
    args: Args<'_>,
    now: TurnTime,
) -> bool {
    let client = (from, request.conn);
    let plan = |_: &_| plan::fetch_parked(core, from, (request, args), now);
    if !is_ordered(request.kind) {
        return false;
    }
    if core.ongoing.disk_waits.parked.contains(client) {
        core.engine.shard.plan_lookahead(plan);
        core.ongoing.disk_waits.parked.push(client, request, args);
        return true;
    }
    let readiness = match core.ongoing.disk_waits.parked.awaits_earlier_writes(request, u64::MAX) {
        true => RequestReadiness::Waits(None),
        false => core.engine.shard.plan_fetch(None, plan).into(),
    };
    if readiness == RequestReadiness::Ready {
        return false;
    }
    eagle_pmem::reached!("request_awaits_fetch");
    eagle_pmem::reached!("fetch_during_snapshot", core.shared.snapshots.in_progress().is_some());
    eagle_pmem::reached!("fetch_during_freeze", slot_migration::has_frozen_slots(core));
    let parked = &mut core.ongoing.disk_waits.parked;
    parked.push(client, request, args).began_on_primary = core.config.replica.primary.is_empty();
    match readiness {
        RequestReadiness::Waits(pins) => parked.wait(client, pins),
        // It fails, or succeeds, when it is planned again.
        _ => parked.woken.push_back(client),
    }
    true
}

/// The same for a command of a session of this core, for this core's shard. `None` if it can run.
pub(crate) fn park_local(
    core: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
) -> Option<DispatchFlow> {
    let (conn, has_queue) =
        (session.conn, core.ongoing.disk_waits.parked.contains((core.id, session.conn)));
    if !has_queue && plan::is_ready_or_sliced(&core.engine.shard, context) {
        return None;
    }
    if !core.has_credit(core.id, session) {
        return Some(DispatchFlow::Wait);
    }
    let kind = RequestKind::for_command(context);
    let id = RequestId::Reply { conn, request: session.reserve_reply_slot(context.meta.spec) };
    let request = PeerRequest::new(id, conn, kind, context);
    // It gets a response like any other request, in a message from this core to itself.
    core.peers.links[core.id.index()].expect_response(context.args.bytes_len());
    if !park_request(core, core.id, &request, context.args, context.now) {
        // A mandatory command is too large to be fetched, and runs without its records.
        let (client, parked) = ((core.id, conn), &mut core.ongoing.disk_waits.parked);
        parked.push(client, &request, context.args);
        parked.woken.push_back(client);
    }
    Some(DispatchFlow::Next)
}

/// Serves the requests of the woken clients, as far as their records are in memory.
pub(super) fn serve_woken(core: &mut Core, now: TurnTime) {
    // Clients that are woken meanwhile wait for the next turn.
    for _ in 0..core.ongoing.disk_waits.parked.woken.len() {
        let client = core.ongoing.disk_waits.parked.woken.pop_front().expect("it was counted");
        let queue = core.ongoing.disk_waits.parked.queues.get_mut(&client);
        let keys = std::mem::take(&mut queue.expect("it has a request").locked_keys);
        if !keys.is_empty() {
            core.engine.locks.unlock(&keys);
        }
        while serve_first(core, client, now) {}
        if !keys.is_empty() {
            core.serve_after_unlock(now);
        }
    }
    // Pins may have been released.
    let len = core.ongoing.disk_waits.parked.len;
    for client in std::mem::take(&mut core.ongoing.disk_waits.parked.deferred) {
        while serve_first(core, client, now) {}
    }
    // Those that were served may have held up others that came before them in the list.
    let parked = &mut core.ongoing.disk_waits.parked;
    parked.any_read_ended |= parked.len < len && !parked.deferred.is_empty();
}

/// Serves a client's first request, unless it must wait again. Returns whether more follow it.
fn serve_first(core: &mut Core, client: ClientId, now: TurnTime) -> bool {
    let parked = &mut core.ongoing.disk_waits.parked;
    let queue = &parked.queues[&client];
    if parked.awaits_earlier_writes(&queue.requests[0].0, queue.tickets[0]) {
        parked.deferred.push(client);
        return false;
    }
    let queue = parked.queues.get_mut(&client).expect("a woken client has a request");
    let pins = queue.pins.take();
    let queue = &core.ongoing.disk_waits.parked.queues[&client];
    let (request, args) = &queue.requests[0];
    let is_demoted = queue.began_on_primary && !core.config.replica.primary.is_empty();
    let plan = |_: &_| plan::fetch_parked(core, client.0, (request, args.as_args()), now);
    let readiness = core.engine.shard.plan_fetch(pins, plan).into();
    let parked = &mut core.ongoing.disk_waits.parked;
    let failure = match readiness {
        RequestReadiness::Ready => None,
        RequestReadiness::Fails(line) => Some(line),
        RequestReadiness::Waits(pins) => {
            parked.wait(client, pins);
            lock_if_starved(core, client, now);
            return false;
        }
    };
    let (request, args) = parked.pop(client);
    let has_more = parked.contains(client);
    serve(core, client.0, (&request, args.as_args()), (failure, is_demoted), now);
    has_more
}

/// Counts a round of a client's first request, and locks its free keys if there were many. It then
/// awaits only a read, at whose end [`serve_woken`] unlocks them.
fn lock_if_starved(core: &mut Core, client: ClientId, now: TurnTime) {
    let queue = core.ongoing.disk_waits.parked.queues.get_mut(&client).expect("it has a request");
    let (request, args) = &queue.requests[0];
    if queue.pins.is_none() || request.kind != RequestKind::Run {
        return;
    }
    queue.rounds += 1;
    // Overlapping readers would starve a request for all keys, and the transactions behind it.
    if queue.rounds > UNLOCKED_ROUNDS_MAX && !core.engine.locks.has_waiters(std::iter::empty()) {
        eagle_pmem::reached!("starved_fetch_locks_keys");
        let (context, locks) =
            (request.meta.with_args(args.as_args(), now), &mut core.engine.locks);
        let keys = context.key_hashes(core.hash_seed);
        queue.locked_keys.extend(keys.filter(|key| !locks.is_locked(*key)));
        locks.lock(client, false, &queue.locked_keys);
    }
}

fn serve(
    core: &mut Core,
    from: CoreId,
    (request, args): (&PeerRequest, Args<'_>),
    (failure, is_demoted): (Option<&'static str>, bool),
    now: TurnTime,
) {
    // A redirect may have to look at a record that has failed.
    if core.slot_view.is_some()
        && failure.is_none()
        && core.redirect_peer_request(from, request, args)
    {
        return;
    }
    let (writes, kind) = (request.meta.spec.writes(), request.kind);
    if writes && from == core.id && kind == RequestKind::RunLocked {
        // A local transaction has only taken its locks since it was parked.
        core.enlist_shard(from, request.conn);
    }
    let is_own_write = kind.is_single_command() || kind == RequestKind::RunBlocking;
    let is_refused = is_demoted && writes && is_own_write && !request.meta.source.is_replayed();
    core.ongoing.disk_waits.failure = failure.or(is_refused.then_some(READ_ONLY_REPLICA));
    core.metrics.timing.start_batch(1);
    let before = core.peers.response_bytes(from);
    core.serve_fetched_request(from, request, args, now);
    core.ongoing.disk_waits.failure = None;
    let bytes = [args.bytes_len(), core.peers.response_bytes_since(from, before)];
    core.end_peer_sample(from, request, args, bytes);
}

/// Responds with an error, because the request's records could not be fetched. Locks are
/// granted all the same, since the client will release them.
#[cold]
pub(crate) fn respond_with_failure(
    core: &mut Core,
    from: CoreId,
    request: &PeerRequest,
    context: &RequestContext<'_>,
    line: &str,
) {
    if request.kind.takes_locks() {
        core.engine.grant_locks((from, request.conn), request.kind, context);
    }
    core.refuse_request(from, request, context.args, (None, line), None);
}
