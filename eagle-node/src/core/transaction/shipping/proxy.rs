//! Runs a shipped transaction on the core of its keys (`home`), in a *proxy session*: one without a
//! connection that has the client's user, database and protocol. Its reply is the response.
//!
//! It is a local transaction there. If it computes for long or waits for the disk, it locks its
//! keys. Its proxy then stays in the session table, and the client's later requests to this shard
//! wait until it has finished.

use std::sync::Arc;

use slab::Slab;

use crate::{
    config::SyncMode,
    core::{
        Core,
        connection::{
            CloseState, Session,
            command_memory::is_script_memory_full,
            table::{SessionTable, proxy_conn},
        },
        metrics::errors::ReplyOrigin,
        rpc::{gated::defers_replicas, message::RequestOutcome},
        transaction::{key_analysis::KeyScope, local, multi, script::ScriptCommand},
    },
    engine::{
        durability::commit_gate::DurabilityLevel,
        request::{
            CoreUser, PeerRequest, PipelineRole, RequestContext, RequestId, ShippedTransaction,
            ShippedWork,
        },
    },
    origin::{ConnId, CoreId, TurnTime},
};

/// The proxy sessions of a core.
#[derive(Debug, Default)]
pub(crate) struct ProxyTable {
    /// A session to reuse.
    idle: Option<Box<Session>>,
    /// Distinguishes the transactions that have had the same index.
    generation: u32,
    /// The requests that have taken their locks, by the index of their proxies.
    suspended: Slab<ProxiedRequest>,
    is_running: bool,
    /// Requests wait in the lock table although their keys are free.
    has_deferred: bool,
    /// They can start in the next turn of the core's own thread.
    needs_turn: bool,
    /// The user of the last transaction that this core has shipped.
    pub(super) shipped_user: Option<Arc<CoreUser>>,
}

/// A request that a proxy serves.
#[derive(Clone, Copy, Debug)]
struct ProxiedRequest {
    from: CoreId,
    client: ConnId,
    proxy: ConnId,
    request_id: RequestId,
    request_bytes: usize,
    role: PipelineRole,
    /// Its reply may expose writes that are lost.
    is_dropped: bool,
}

impl ProxyTable {
    /// Whether no shipped transaction is suspended or about to start.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        !self.needs_turn && self.suspended.is_empty()
    }

    /// Whether [`poll`] is due. It is not while a script waits for the disk.
    #[inline]
    pub(crate) fn has_work(&self, sessions: &SessionTable) -> bool {
        !self.is_idle() && (self.needs_turn || self.next_finished(sessions).is_some())
    }

    /// Whether this request of core `from` has begun and not finished.
    pub(crate) fn is_suspended(&self, from: CoreId, request: &PeerRequest) -> bool {
        let wanted = (from, request.conn, request.request_id);
        self.suspended.iter().any(|(_, it)| (it.from, it.client, it.request_id) == wanted)
    }

    /// Makes these suspended transactions disconnect their clients instead of replying.
    pub(crate) fn drop_replies(
        &mut self,
        sessions: &SessionTable,
        is_match: &dyn Fn(&Session) -> bool,
    ) {
        for (_, request) in &mut self.suspended {
            request.is_dropped |= sessions.get(request.proxy).is_some_and(is_match);
        }
    }

    fn next_finished(&self, sessions: &SessionTable) -> Option<usize> {
        let is_finished = |conn| sessions.get(conn).is_some_and(|proxy| !proxy.is_in_transaction());
        self.suspended.iter().find(|(_, request)| is_finished(request.proxy)).map(|(at, _)| at)
    }
}

/// Runs a shipped transaction whose keys are not locked, and responds unless it has to wait.
pub(crate) fn serve(
    home: &mut Core,
    from: CoreId,
    request: &PeerRequest,
    shipped: &ShippedTransaction,
    context: &RequestContext<'_>,
) {
    // An interpreter stays on its thread, and a transaction does not start within another.
    let is_occupied = home.is_on_borrower_thread
        || home.ongoing.proxies.is_running
        || home.engine.in_atomic_group()
        || home.hold.in_transaction();
    if is_occupied || !shipped.is_exec() && is_script_memory_full(home) {
        let proxies = &mut home.ongoing.proxies;
        (proxies.has_deferred, proxies.needs_turn) = (true, true);
        return home.engine.wait_for_locks(from, request, context);
    }
    home.ongoing.proxies.is_running = true;
    let mut proxy = take_proxy(home, shipped, context);
    proxy.replies.origin = ReplyOrigin::Started(shipped.row);
    let timer = home.metrics.call_times.start();
    let (write_size, now) =
        (context.meta.spec.writes().then_some(context.meta.write_estimate), context.now);
    let has_begun = local::run(home, &mut proxy, (write_size, now), |home, proxy, refusal| {
        match &shipped.work {
            ShippedWork::Script { script, .. } => {
                let (row, args, script) = (shipped.row, context.args, script.clone());
                let command = ScriptCommand { row, args, script, scope: KeyScope::Declared };
                home.run_local_script(proxy, command, refusal, now);
            }
            ShippedWork::Exec { count } => {
                multi::shipped::run(home, proxy, (*count, timer), context, refusal);
            }
        }
    });
    let proxied = ProxiedRequest {
        from,
        client: request.conn,
        proxy: proxy.conn,
        request_id: request.request_id,
        request_bytes: context.args.bytes_len(),
        role: context.meta.role,
        is_dropped: false,
    };
    home.ongoing.proxies.is_running = false;
    home.metrics.stats.peer_requests_served += u64::from(has_begun);
    if !has_begun {
        home.ongoing.proxies.idle = Some(proxy);
        home.engine.wait_for_locks(from, request, context);
    } else if proxy.is_in_transaction() {
        proxy.script.iter_mut().for_each(|script| script.timer = Some(timer));
        home.engine.locks.block_client((from, request.conn));
        home.ongoing.proxies.suspended.insert(proxied);
        home.sessions.put_back(proxy);
    } else {
        home.metrics.record_elapsed(shipped.row, Some(timer));
        respond(home, proxied, proxy);
    }
}

/// A proxy session for a request, with the index that it would have if it were suspended.
fn take_proxy(
    home: &mut Core,
    shipped: &ShippedTransaction,
    context: &RequestContext<'_>,
) -> Box<Session> {
    let newest = home.is_check_outdated(&context.meta).then(|| home.newest_user(&context.meta));
    let user = newest.as_ref().unwrap_or(&shipped.user.0);
    let (proxies, meta) = (&mut home.ongoing.proxies, &context.meta);
    proxies.generation = proxies.generation.wrapping_add(1);
    let conn = proxy_conn(proxies.suspended.vacant_key(), proxies.generation);
    let mut proxy = proxies.idle.take().unwrap_or_else(|| {
        let peer = shipped.peer.clone();
        Box::new(Session::new(conn, shipped.client_id, peer, -1, &home.config.acl, context.now))
    });
    (proxy.conn, proxy.core, proxy.id) = (conn, home.id, shipped.client_id);
    (proxy.db, proxy.protocol, proxy.slot_check) = (meta.db, meta.protocol, meta.slot_check);
    proxy.lists.is_backlogged = false;
    proxy.peer.clone_from(&shipped.peer);
    proxy.identity.name.clone_from(&shipped.client_name);
    if !proxy.is_authenticated() || !Arc::ptr_eq(&proxy.user, user) {
        proxy.log_in(user);
    }
    proxy.access.needs_checks |= home.slot_view.is_some();
    proxy.access.began_read_only = crate::core::users::is_read_only_member(home);
    proxy.options.no_touch = meta.no_touch;
    proxy.options.durability = Some(match meta.durability {
        DurabilityLevel::Synced => SyncMode::Always,
        DurabilityLevel::Written => SyncMode::EverySec,
    });
    proxy
}

/// Sends a finished proxy's reply as the response, once the data that it exposes is durable.
fn respond(home: &mut Core, request: ProxiedRequest, mut proxy: Box<Session>) {
    let ProxiedRequest { from, request_id, request_bytes, .. } = request;
    proxy.replies.count_errors(&mut home.metrics.stats);
    let pieces = proxy.replies.has_ready_pieces().then(|| proxy.replies.take_ready_pieces());
    let (reply, mut position) = proxy.replies.take_all();
    let deferred = position.as_mut().filter(|it| defers_replicas(request.role, **it));
    let is_unreplicated = deferred.map(|it| it.replica_batch = 0).is_some();
    let gate = &home.engine.gate;
    let position = position.filter(|position| !gate.watermarks().covers(*position));
    let is_lost = request.is_dropped || position.is_some() && gate.has_failed();
    if proxy.close_state != CloseState::Open || is_lost {
        // The reply is too long, or must never be sent. The client is disconnected.
        return home.peers.respond(from, request_id, request_bytes, RequestOutcome::Failed);
    }
    if let Some(position) = position {
        home.peers.report_when_applied(from, request_id, request.role, position);
    }
    if let Some(pieces) = pieces {
        home.respond_in_pieces(
            from,
            request_id,
            request_bytes,
            position,
            (pieces, is_unreplicated),
        );
    } else {
        let response = (&reply[..], is_unreplicated);
        home.respond_when_durable(from, request_id, request_bytes, position, response);
    }
    home.sessions.recycle_buffer(reply);
    home.ongoing.proxies.idle = Some(proxy);
}

/// At the end of a turn: responds for the scripts that have finished, and starts deferred requests.
#[inline]
pub(crate) fn poll(home: &mut Core, now: TurnTime) {
    if home.ongoing.proxies.has_deferred || !home.ongoing.proxies.is_idle() {
        poll_requests(home, now);
    }
}

#[cold]
fn poll_requests(home: &mut Core, now: TurnTime) {
    while let Some(index) = home.ongoing.proxies.next_finished(&home.sessions) {
        let request = home.ongoing.proxies.suspended.remove(index);
        let proxy = home.sessions.take(request.proxy).expect("it was just found");
        respond(home, request, proxy);
        home.engine.locks.unblock_client((request.from, request.client));
    }
    if std::mem::take(&mut home.ongoing.proxies.has_deferred) {
        home.engine.locks.wake_all();
    }
    home.serve_lock_waiters(now);
    home.ongoing.proxies.needs_turn = false;
    if home.ongoing.proxies.has_deferred {
        // They wait for the memory of other scripts, which may run on other cores.
        home.ongoing.schedule_memory_retry(now);
    }
}
