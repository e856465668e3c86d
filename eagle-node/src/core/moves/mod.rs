//! Moves connections between cores, so that their requests need fewer messages and holds.
//!
//! ```text
//!  source   stop the session and its reading ─▶ send its replies ─▶ mailbox ─▶ `ResumeMoved` request
//!  target                                  adopt the session and its socket ◀┘     └─▶ run its input
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | [`steering`] | supplies the policy's inputs, and starts moves |
//! | `pins` | keeps clients in place while something is on its way to them |
//!
//! A session leaves between two requests, with its unexecuted input. It gets a new connection ID,
//! which the target's runtime has set aside. A move that cannot finish soon is cancelled, and the
//! session continues where it is.
//!
//! Invariants:
//! - A session leaves only after all its replies are sent, so its requests stay in order.
//! - It resumes once its target has cached all scripts that its source had. `EVAL` sends a new
//!   script to the other cores without waiting for them.
//! - A core adopts its arrivals before it handles a message or looks for clients. Together with the
//!   pins, this makes each client appear on exactly one core ([`crate::shared::moves`]).

pub(crate) mod pins;
pub mod steering;

use std::{any::Any, sync::Arc};

use eagle_pmem::LogPosition;
use eagle_shard::memory::reservation::MemoryCounter;

use crate::{
    acl::Acl,
    core::{
        Core,
        cluster::failover_group,
        connection::{CloseState, Session, StopReason, table::SessionTable},
        dispatch::paths::ExecutionPath,
        event::CoreActions,
        notify::{
            subscription_changes::ChangePlace,
            tables::{ClientTracking, Subscription, TrackingMode},
        },
        rpc::report::SubscriptionKind,
        users,
    },
    engine::request::RequestKind,
    origin::{ConnId, CoreId, TurnTime},
    scheduling::HostSize,
    shared::{
        SharedState,
        moves::{CachedAddresses, MovePin, PinScope, Transfer},
    },
};

/// How long a session may stay stopped while its replies are sent, in microseconds.
const DRAIN_US_MAX: u64 = 20_000;
/// How long it may then wait for pins to be dropped, or for a free ID on its target.
const TRANSFER_US_MAX: u64 = 500;
/// The interval at which a core retries its departures.
const POLL_US: u64 = 200;
/// A session stays if its subscriptions and prefixes take more memory than this. They are
/// unregistered while the target may wait for its mailbox.
const NAMES_BYTES_MAX: usize = 64 << 10;

/// The runtime's part of a connection. Cores only pass it on.
pub type MovedSocket = Box<dyn Any + Send>;

/// A core's state for moving connections.
#[derive(Debug, Default)]
pub(crate) struct MoveState {
    pub(crate) is_enabled: bool,
    departures: Vec<Departure>,
    /// When the departures are retried, in monotonic microseconds.
    pub(super) poll_us: Option<u64>,
    /// The adopted sessions that have not resumed yet.
    arriving: Vec<ArrivingSession>,
    /// By core: how many scripts from its clients this core has cached.
    script_counts: Vec<u64>,
    /// Their sockets, until the end of the turn.
    sockets: Vec<(ConnId, MovedSocket)>,
    /// How many connections it may shed until its next load report.
    shed_budget: usize,
    /// Keeps listeners in place until this turn's events have been delivered or sent.
    pub(super) turn_pin: Option<MovePin>,
    /// Ends all moves during shutdown.
    shutdown_pin: Option<MovePin>,
    addresses: CachedAddresses,
}

impl MoveState {
    /// Whether no session is stopped for a move.
    pub(super) fn is_idle(&self) -> bool {
        self.departures.is_empty() && self.arriving.is_empty()
    }
}

/// A move that has not reached the mailbox.
#[derive(Clone, Copy, Debug)]
struct Departure {
    conn: ConnId,
    to: CoreId,
    deadline_us: u64,
    /// It was requested explicitly, and waits until its deadline for whatever prevents it.
    is_forced: bool,
}

/// An adopted session that has not resumed.
#[derive(Debug)]
struct ArrivingSession {
    conn: ConnId,
    /// Those of its source.
    script_counts: Vec<u64>,
    /// Its [`RequestKind::ResumeMoved`] has been served.
    may_resume: bool,
}

/// A connection in a mailbox.
struct Arrival {
    session: Session<()>,
    socket: MovedSocket,
    subscriptions: Vec<Subscription>,
    tracking: Option<Box<ClientTracking>>,
    /// The version of the configuration that its user is from.
    config_version: u64,
    /// The users of that version.
    acl: Arc<Acl>,
    script_counts: Vec<u64>,
}

impl Session {
    /// Whether other clients' commands send it push messages.
    fn is_listener(&self) -> bool {
        self.is_subscriber() || self.tracking.is_some() || self.is_addressed
    }
}

/// Lets connections move to and from a core. `cpus` is the number of the process's CPUs.
pub fn enable(core: &mut Core, cpus: u16) {
    core.shared.moves.init(core.cores);
    core.sessions.moves.is_enabled = true;
    core.hold.load.host = HostSize { cores: core.cores, cpus: cpus.max(1) };
}

/// Sets an unused connection ID aside for one arrival, which [`CoreActions::move_in`] reports.
pub fn reserve_id(core: &Core, conn: ConnId) {
    core.shared.moves.add_free_id(core.id, conn);
}

/// Moves a connection regardless of the policy, if that becomes possible before this monotonic
/// time.
pub fn force(core: &mut Core, conn: ConnId, to: CoreId, deadline_us: u64) {
    let moves = &mut core.sessions.moves;
    if moves.is_enabled && to != core.id && to.0 < core.cores {
        moves.departures.retain(|departure| departure.conn != conn);
        moves.departures.push(Departure { conn, to, deadline_us, is_forced: true });
    }
}

/// Stops a session that [`may_move`], before the request that it is dispatching.
fn start(core: &mut Core, session: &mut Session, to: CoreId, now: TurnTime) {
    let (conn, departures) = (session.conn, &mut core.sessions.moves.departures);
    session.stop_reason = StopReason::Leaving;
    if departures.iter().all(|departure| departure.conn != conn) {
        let deadline_us = now.mono_us + DRAIN_US_MAX;
        departures.push(Departure { conn, to, deadline_us, is_forced: false });
    }
}

/// Whether a session has no state that is tied to its core, besides pending replies.
fn may_move(core: &Core, session: &Session) -> bool {
    let is_between_requests = matches!(
        session.stop_reason,
        StopReason::None
            | StopReason::AwaitsCredit
            | StopReason::AwaitsReplies
            | StopReason::AwaitsOrder
            | StopReason::AwaitsCores
            | StopReason::Leaving
    );
    let is_ordinary_client = !session.is_monitor()
        && !session.sees_one_shard()
        && session.replica_handshake.is_none()
        && session.fencing_token.is_none();
    // In a cluster, each core ends its shard subscriptions when it learns of a lost slot.
    let has_slot_state =
        core.slot_view.is_some() && session.subscription_count(SubscriptionKind::Shard) > 0;
    is_between_requests
        && is_ordinary_client
        && !has_slot_state
        && !core.owes_publications(session)
        && session.close_state == CloseState::Open
        && !session.socket.is_eof
        && (session.transaction.is_none() || session.is_queueing_multi())
        && session.watched_keys.is_empty()
        && session.value_streamed_to_log.is_none()
        && session.search_memory.as_ref().map_or(0, MemoryCounter::bytes) == 0
        && session.names_bytes() <= NAMES_BYTES_MAX
        && ExecutionPath::Move.is_possible(core, session)
}

/// Ends a turn, once its events have been delivered: passes on sockets, and advances departures.
#[inline]
pub(super) fn end_turn(core: &mut Core, now: TurnTime, actions: &mut CoreActions) {
    let moves = &mut core.sessions.moves;
    if moves.turn_pin.is_some() && !core.ongoing.keyspace_events.has_pending() {
        moves.turn_pin = None;
    }
    if !moves.sockets.is_empty() {
        actions.move_in.append(&mut moves.sockets);
    }
    if moves.poll_us.is_some() || !moves.departures.is_empty() {
        let mut departures = std::mem::take(&mut moves.departures);
        departures.retain(|departure| advance(core, departure, now, actions));
        core.sessions.moves.poll_us = (!departures.is_empty()).then_some(now.mono_us + POLL_US);
        core.sessions.moves.departures = departures;
    }
}

/// Stops a departing session, and asks for its socket once its replies are sent. Returns false if
/// the move is cancelled.
fn advance(
    core: &mut Core,
    departure: &Departure,
    now: TurnTime,
    actions: &mut CoreActions,
) -> bool {
    let &Departure { conn, deadline_us, is_forced, .. } = departure;
    let Some(session) = core.sessions.get(conn) else { return false };
    let has_expired = now.mono_us >= deadline_us || core.engine.draining;
    if has_expired || !may_move(core, session) {
        core.sessions.resume_session(conn, StopReason::Leaving);
        return is_forced && !has_expired;
    }
    if session.replies.is_idle() && core.engine.is_written(session.order.local_writes_end) {
        actions.move_out.push(conn);
    }
    if let Some(session) = core.sessions.get_mut(conn)
        && std::mem::replace(&mut session.stop_reason, StopReason::Leaving) != StopReason::Leaving
    {
        core.sessions.mark_for_flush(conn);
    }
    true
}

/// Completes a move from [`CoreActions::move_out`], once the socket has no operation in flight.
/// Returns the connection's new core and ID. Otherwise the core asks again or cancels the move, and
/// `take_socket` was not called.
pub fn depart(
    core: &mut Core,
    conn: ConnId,
    now: TurnTime,
    take_socket: impl FnOnce() -> MovedSocket,
) -> Option<(CoreId, ConnId)> {
    let at = core.sessions.moves.departures.iter().position(|departure| departure.conn == conn)?;
    let (to, session) = (core.sessions.moves.departures[at].to, core.sessions.get(conn)?);
    let is_ready = session.stop_reason == StopReason::Leaving && session.replies.is_idle();
    if !is_ready || !may_move(core, session) || core.config_version != core.shared.config_version()
    {
        return None;
    }
    let transfer = Transfer {
        from: (core.id, conn),
        to,
        is_listener: session.is_listener(),
        is_addressed: session.is_addressed || session.tracking.is_some(),
    };
    let (shared, mode) = (core.shared.clone(), session.tracking.as_ref().map(|own| own.mode));
    let (is_subscriber, is_bcast) =
        (session.is_subscriber(), mode == Some(TrackingMode::Broadcast));
    // From now on the target gets its messages too.
    announce(&shared, to, (is_subscriber, is_bcast), 1);
    let moved = shared.moves.try_transfer(transfer, |new_conn| {
        Box::new(detach(core, transfer, new_conn, take_socket()))
    });
    let Some(new_conn) = moved else {
        announce(&shared, to, (is_subscriber, is_bcast), -1);
        let departure = &mut core.sessions.moves.departures[at];
        if !departure.is_forced {
            departure.deadline_us = departure.deadline_us.min(now.mono_us + TRANSFER_US_MAX);
        }
        return None;
    };
    core.sessions.moves.departures.swap_remove(at);
    core.metrics.stats.moved_connections += 1;
    core.send_notice(to, new_conn, RequestKind::ResumeMoved, &[]);
    Some((to, new_conn))
}

/// Changes a core's counts of subscribers and of `BCAST` clients.
fn announce(
    shared: &SharedState,
    id: CoreId,
    (is_subscriber, is_bcast): (bool, bool),
    change: i32,
) {
    let counts = [
        (is_subscriber, &shared.subscribers),
        (is_subscriber, &shared.wildcard_subscribers),
        (is_subscriber, &shared.keyspace_subscribers),
        (is_bcast, &shared.bcast_clients),
    ];
    for (_, counts) in counts.into_iter().filter(|(applies, _)| *applies) {
        counts.update(id, |count| count.saturating_add_signed(change));
    }
}

/// Removes a session from its core.
fn detach(core: &mut Core, transfer: Transfer, new_conn: ConnId, socket: MovedSocket) -> Arrival {
    let mut session = core.sessions.take(transfer.from.1).expect("it is ready to leave");
    let (subscriptions, tracking) =
        (core.unsubscribe_all(&mut session, ChangePlace::Now), session.tracking.clone());
    core.disable_tracking(&mut session);
    core.metrics.session_bytes -= session.accounting.accounted_memory as u64;
    core.sessions.client_memory.remove(&mut session, &core.shared.client_memory);
    core.sessions.open_count -= 1;
    (session.core, session.conn) = (transfer.to, new_conn);
    (session.order.local_writes_end, session.order.publications_end) = (LogPosition::default(), 0);
    (session.stop_reason, session.is_addressed) = (StopReason::Arriving, transfer.is_addressed);
    (session.accounting, session.lists, session.turn) = Default::default();
    (session.output_timers, session.hold_waits) = Default::default();
    session.socket.is_read_paused = false;
    let (session, config_version) = (session.with_script(()), core.config_version);
    let script_counts = core.sessions.moves.script_counts.clone();
    let acl = Arc::clone(&core.config.acl);
    Arrival { session, socket, subscriptions, tracking, config_version, acl, script_counts }
}

/// Adds the sessions in a core's mailbox to its table. They receive push messages from now on.
#[inline]
pub(super) fn adopt_arrivals(core: &mut Core) {
    if core.sessions.moves.is_enabled && core.shared.moves.may_have_arrivals(core.id) {
        for arrival in core.shared.moves.take_arrivals(core.id) {
            adopt(core, *arrival.downcast().expect("a mailbox holds arrivals"));
        }
    }
}

#[cold]
fn adopt(core: &mut Core, arrival: Arrival) {
    eagle_pmem::reached!("connection_moved");
    let Arrival { session, socket, subscriptions, script_counts, .. } = arrival;
    let mut session: Box<Session> = Box::new(session.with_script(None));

    for (kind, name) in &subscriptions {
        core.change_subscription(&mut session, (*kind, name), true, ChangePlace::Now);
    }
    announce(&core.shared, core.id, (!subscriptions.is_empty(), false), -1);
    if let Some(tracking) = arrival.tracking {
        core.enable_tracking(&mut session, *tracking);
    }

    // If this core is behind instead, it refreshes the user with all others.
    let has_missed_change = arrival.config_version < core.config_version;
    if has_missed_change && users::review(&mut session, &core.config, &arrival.acl, false).closes()
    {
        session.close_state = CloseState::Immediate;
    }
    if failover_group::has_missed_demotion(core, &session) {
        session.close_after_replies();
    }
    let sessions = &mut core.sessions;
    sessions.open_count += 1;
    sessions.moves.arriving.push(ArrivingSession {
        conn: session.conn,
        script_counts,
        may_resume: false,
    });
    sessions.moves.sockets.push((session.conn, socket));
    sessions.put_back(session);
}

/// Serves [`RequestKind::ResumeMoved`].
pub(super) fn resume(core: &mut Core, conn: ConnId) {
    let arriving = core.sessions.moves.arriving.iter_mut().find(|session| session.conn == conn);
    arriving.expect("it was adopted before this request").may_resume = true;
    resume_ready(&mut core.sessions);
}

/// Records that a core has cached a script from a client of core `from`.
pub(super) fn count_cached_script(core: &mut Core, from: CoreId) {
    let counts = &mut core.sessions.moves.script_counts;
    counts.resize(core.cores.into(), 0);
    counts[from.index()] += 1;
    resume_ready(&mut core.sessions);
}

fn resume_ready(sessions: &mut SessionTable) {
    let MoveState { arriving, script_counts, .. } = &mut sessions.moves;
    let has_scripts = |(from, count): (usize, &u64)| script_counts.get(from).unwrap_or(&0) >= count;
    let is_ready = |session: &mut ArrivingSession| {
        session.may_resume && session.script_counts.iter().enumerate().all(has_scripts)
    };
    for session in arriving.extract_if(.., is_ready).collect::<Vec<_>>() {
        sessions.resume_session(session.conn, StopReason::Arriving);
    }
}

/// Ends all moves, because the node shuts down. No connection arrives afterwards.
pub(super) fn stop(core: &mut Core) {
    core.sessions.moves.shutdown_pin = pins::take(core, PinScope::All);
}

/// Records that another client redirects its invalidations to this one.
pub(crate) fn mark_redirect_target(core: &mut Core, conn: ConnId) {
    if let Some(session) = core.sessions.all.get_mut(conn) {
        session.is_addressed = true;
    }
}

/// Forgets where a client that has disconnected was.
pub(super) fn on_disconnected(core: &mut Core, session: &Session) {
    let client = (core.id, session.conn);
    if session.is_addressed && pins::first_address(core, client) != client {
        core.shared.moves.remove_address(client);
    }
}
