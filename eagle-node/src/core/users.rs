//! A core's part in access control: the users of its sessions, and its ACL log.
//!
//! [`review`] decides what a change of the users means for a session. It runs at each change, when
//! a session arrives from a core that was behind, and when a transaction with outdated permissions
//! ends. A *feed* gives a client what others do: a subscription, `MONITOR`, tracking or `PSYNC`.

use std::sync::Arc;

use eagle_resp::Args;
use eagle_shard::spec::{CommandFlags, CommandSpec, CommandTraits};

use crate::{
    acl::{
        self,
        login::{CertificateNames, LoginRecord},
        unconfirmed::{self, RepairState, UserCertainty},
    },
    audit::{self, AuditActor},
    config::Config,
    core::{
        Core,
        blocked::table::WakeOn,
        call::{CoreCall, NodeCall, reload_config_on_core},
        cluster::failover_group,
        connection::{CloseState, Session, StopReason, client_info, state::UserState},
        dispatch::context::DispatchFlow,
        hold,
        rpc::report::CoreReport,
    },
    origin::{ConnId, TurnTime},
    table::{self, CommandRow},
};

/// How long a command waits for confirmed users, in microseconds. It covers an election.
pub(crate) const CONFIRMATION_WAIT_US: u64 = 8_000_000;

/// What a change of the users means for a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionVerdict {
    /// It stays connected.
    Stays,
    /// Its login holds. But it may have started something that the change would have refused, had
    /// the node known it in time.
    Reconnects,
    /// It has lost its user, its login, or a channel to which it has subscribed.
    Revoked,
}

impl SessionVerdict {
    pub(super) fn closes(self) -> bool {
        self != Self::Stays
    }
}

/// Judges a session by the changes since `before`, and gives it its user's present permissions
/// unless it `keeps_permissions`. The caller closes it.
pub(super) fn review(
    session: &mut Session,
    config: &Config,
    before: &acl::Acl,
    keeps_permissions: bool,
) -> SessionVerdict {
    if session.is_of_node() {
        return SessionVerdict::Stays;
    }
    let acl = &config.acl;
    let user = acl.verify_login(&session.user, || session.login_record());
    let user = user.filter(|user| session.has_only_channels_of(user));
    // The feed may be that of another user, as whom it was logged in then.
    let must_reconnect = session.access.user_state == UserState::Closing
        || has_feed(session) && acl.has_late_change(before, session.access.feed_started_us)
        || has_missed_certificate_user(session, config, before);
    let (verdict, state) = match user {
        None => (SessionVerdict::Revoked, UserState::Closing),
        Some(_) if must_reconnect => (SessionVerdict::Reconnects, UserState::Closing),
        Some(user) if keeps_permissions && !Arc::ptr_eq(user, &session.user) => {
            (SessionVerdict::Stays, UserState::Outdated)
        }
        Some(_) => (SessionVerdict::Stays, UserState::Current),
    };
    session.access.user_state = state;
    if !keeps_permissions {
        session.update_user(user, acl);
    }
    verdict
}

/// Reviews all sessions after a change of the users.
pub(super) fn review_sessions(core: &mut Core, before: &acl::Acl) {
    let mut to_close: Vec<(ConnId, bool)> = Vec::new();
    for session in core.sessions.all.connections_mut() {
        let changes_users = |spec: &CommandSpec| spec.traits.contains(CommandTraits::CHANGES_USERS);
        let is_author = session.activity.last_command.is_some_and(changes_users);
        let keeps_permissions = session.is_in_transaction();
        let after_replies = match review(session, &core.config, before, keeps_permissions) {
            SessionVerdict::Stays => continue,
            // The replication thread would go on sending it the stream.
            _ if session.is_replica() => false,
            _ if keeps_permissions => continue,
            SessionVerdict::Reconnects => true,
            // Any other command that still waits could read later writes.
            SessionVerdict::Revoked => is_author && session.stop_reason == StopReason::Barrier,
        };
        to_close.push((session.conn, after_replies));
    }
    for (conn, after_replies) in to_close {
        core.kill_client(conn, after_replies);
    }
    if before.default_user().is_provisional {
        core.resume_paused_clients();
    }
}

/// The per-core handler of a command that has changed the users. As in Redis, its own transaction
/// goes on with the new permissions.
pub(crate) fn load_change(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let report = reload_config_on_core(core, call);
    if call.from == core.id
        && let Some(mut author) = core.sessions.take(call.conn)
    {
        if author.is_in_transaction() {
            review(&mut author, &core.config, &core.config.acl, false);
        }
        core.sessions.put_back(author);
    }
    report
}

/// Applies the changes of the users that a transaction has missed.
#[inline]
pub(super) fn review_after_transaction(session: &mut Session, config: &Config) {
    if session.access.user_state != UserState::Current
        && review(session, config, &config.acl, false).closes()
    {
        session.close_after_replies();
    }
}

/// Records that a command starts a feed. That outlasts a transaction, so it needs the present
/// permissions.
pub(crate) fn start_feed(core: &Core, call: &mut NodeCall<'_>) {
    let session = &mut *call.session;
    session.access.feed_started_us = call.now.mono_us;
    let (row, indexes) = (table::row(call.spec), core.shard().catalog());
    let may_start =
        |user: &Arc<acl::AclUser>| user.check(row, call.args, session.db, indexes).is_ok();
    if session.access.user_state == UserState::Outdated
        && !core.config.acl.find_same_user(&session.user).is_some_and(may_start)
    {
        session.access.user_state = UserState::Closing;
    }
}

fn has_feed(session: &Session) -> bool {
    session.is_subscriber()
        || session.is_monitor()
        || session.tracking.is_some()
        || session.is_replica()
}

/// Whether a client's certificate names another user, which the node has just learned of and should
/// have known when the client connected. Such a client must connect again: a change of its user
/// would leave it with what it has started as the old one, such as `MONITOR`.
fn has_missed_certificate_user(session: &Session, config: &Config, before: &acl::Acl) -> bool {
    let Some(names) = &session.access.certificate_names else { return false };
    let Some(Ok(user)) = config.acl.find_certificate_user(names, config.tls.user_field) else {
        return false;
    };
    let seen = before.find_same_user(user).map(|known| known.late_changes).unwrap_or_default();
    user.late_changes.concern_login(seen, session.activity.created_us)
        && (user.name() != session.user.name() || !session.is_authenticated())
}

/// Checks a command of a provisional user ([`acl::login`]). Returns `Some` if it waits until the
/// node has caught up, or is refused.
#[inline]
pub(super) fn check_provisional(
    core: &mut Core,
    session: &mut Session,
    row: &CommandRow,
) -> Option<DispatchFlow> {
    if session.user.is_provisional { check_before_catch_up(core, session, row) } else { None }
}

#[cold]
fn check_before_catch_up(
    core: &mut Core,
    session: &mut Session,
    row: &CommandRow,
) -> Option<DispatchFlow> {
    let (flags, is_group) = (row.spec.flags, core.config.cluster.is_failover_group());
    let gets_loading_error =
        core.engine.is_node_loading() && !flags.contains(CommandFlags::LOADING);
    if session.is_internal()
        || gets_loading_error
        || UserCertainty::required_by(row) != UserCertainty::CaughtUp
    {
        return None;
    }
    // The group's own errors say more, and make clients look for the primary.
    if is_group && let Some(flow) = failover_group::check_command(core, session, row) {
        return Some(flow);
    }
    let view = core.slot_view.as_ref().and_then(|slots| slots.view());
    let is_catching_up = core.is_promotion_pending()
        || view.is_some_and(|it| it.raft.leader.is_some() && it.topology.assigned_slot_count() > 0);
    if is_catching_up && !session.keys_are_locked() {
        core.pause_session(session, row.spec);
        return Some(DispatchFlow::Wait);
    }
    if core.config.cluster.reads_when_down && flags.contains(CommandFlags::READONLY) {
        return None;
    }
    Some(refuse_unconfirmed(core, session))
}

/// How sure this node is of a session's user, for a command that was sent at this monotonic time.
fn certainty(core: &Core, session: &Session, sent_us: u64, now: TurnTime) -> UserCertainty {
    let (access, is_in_transaction) = (&session.access, holds_locks(core, session));
    // A transaction keeps the level of its start, because a refusal would leave it half done. A
    // later lease shows nothing, since it also keeps its old permissions.
    let has_lease = match is_in_transaction {
        true => access.began_with_current_user,
        false => core.has_user_lease(now),
    };
    if session.user.is_provisional || !has_lease && access.user_state != UserState::Current {
        UserCertainty::Provisional
    } else if !core.may_have_revoked(session, sent_us) {
        UserCertainty::Confirmed
    } else if has_lease {
        UserCertainty::Leased
    } else {
        UserCertainty::CaughtUp
    }
}

/// Whether the node is a read-only replica in a cluster or a failover group.
pub(super) fn is_read_only_member(core: &Core) -> bool {
    let replica = &core.config.replica;
    core.slot_view.is_some() && !replica.is_primary() && replica.is_read_only
}

/// Records the node's state before an `EXEC` or a script of a cluster or a failover group.
#[inline(never)]
pub(super) fn record_transaction_start(core: &Core, session: &mut Session, now: TurnTime) {
    if !holds_locks(core, session) {
        session.access.began_with_current_user =
            core.has_user_lease(now) || !core.may_have_revoked(session, now.mono_us);
        session.access.began_when_down = core.serves_only_reads() && !session.is_internal();
        session.access.began_read_only = is_read_only_member(core) && !session.is_internal();
    }
}

fn holds_locks(core: &Core, session: &Session) -> bool {
    session.keys_are_locked() || core.hold.in_transaction()
}

/// Checks a node command that needs more than [`check_provisional`] has ensured. Returns `Some` if
/// it is refused, or waits. Then it starts again with all checks.
pub(super) fn check_confirmed(
    core: &mut Core,
    session: &mut Session,
    (row, args): (&CommandRow, Args<'_>),
    now: TurnTime,
) -> Option<DispatchFlow> {
    let usual = match session.access.user_state {
        UserState::Current => UserCertainty::CaughtUp,
        UserState::Outdated | UserState::Closing => UserCertainty::Provisional,
    };
    if UserCertainty::required_by(row) <= usual || session.is_of_node() {
        return None;
    }
    // On a slow link, each confirmation has expired when it arrives.
    let sent_us = session.access.awaits_users_since_us.take().unwrap_or(now.mono_us);
    let is_overdue = now.mono_us > sent_us + CONFIRMATION_WAIT_US;
    let holds_locks = holds_locks(core, session);
    let required = match holds_locks {
        true => UserCertainty::required_in_transaction(row),
        false => UserCertainty::required_by(row),
    };
    let level = certainty(core, session, if is_overdue { now.mono_us } else { sent_us }, now);
    if level >= required {
        // The command may start again as a transaction.
        session.access.began_with_current_user |= !holds_locks && level >= UserCertainty::Leased;
        return None;
    }
    let state = core.shared.cluster.view().map(|view| RepairState {
        is_starting: session.user.is_provisional,
        is_alone: view.topology.nodes().count() == 1,
        is_sole_voter: view.raft.voters.iter().eq([&view.me]),
    });
    if state.is_some_and(|state| unconfirmed::is_repair(row, args, state)) {
        return None;
    }
    let is_closing = core.engine.draining || session.close_state != CloseState::Open;
    if holds_locks || is_closing || is_overdue {
        return Some(refuse_unconfirmed(core, session));
    }
    session.access.awaits_users_since_us = Some(sent_us);
    core.pause_session_until(WakeOn::NextTick, session, row.spec);
    Some(DispatchFlow::Wait)
}

fn refuse_unconfirmed(core: &Core, session: &mut Session) -> DispatchFlow {
    let code = if core.config.cluster.is_failover_group() { "MASTERDOWN" } else { "CLUSTERDOWN" };
    session.reply_error(format!("{code} This node has not caught up with the shared users"))
}

impl Core {
    /// Loads users that were changed through another node, whose reply does not wait for this core.
    /// No session may be executing.
    #[inline]
    pub(super) fn refresh_shared_users(&mut self, now: TurnTime) {
        if self.shared.config_version() != self.config_version {
            self.reload_changed_users(now);
        }
    }

    /// Whether a change that this core does not know may have revoked a session's login by this
    /// monotonic time.
    pub(crate) fn may_have_revoked(&self, session: &Session, at_us: u64) -> bool {
        // The core may not have loaded the confirmed users yet.
        let is_confirmed = || {
            self.shared.cluster.are_users_confirmed(at_us)
                && self.shared.config().1.acl.is_login_current(&session.user)
        };
        self.config.cluster.shares_users() && !session.is_internal() && !is_confirmed()
    }

    #[cold]
    fn reload_changed_users(&mut self, now: TurnTime) {
        if self.config.cluster.shares_users()
            && !Arc::ptr_eq(&self.config.acl, &self.shared.config().1.acl)
        {
            hold::release(self, now);
            self.update_cluster_view(now);
            self.reload_config();
        }
    }

    /// Applies `tls-auth-clients-user` to a client that has sent no request yet.
    #[cold]
    pub(super) fn on_certificate(&mut self, conn: ConnId, names: &CertificateNames, now: TurnTime) {
        self.refresh_shared_users(now);
        let Some(mut session) = self.sessions.take(conn) else { return };
        match self.config.acl.find_certificate_user(names, self.config.tls.user_field) {
            Some(Ok(_)) if session.is_protected() => {}
            Some(Ok(user)) => {
                session.log_in(user);
                session.access.login = Some(LoginRecord::by_certificate(now.mono_us).into());
            }
            Some(Err(name)) => {
                let actor =
                    AuditActor::of_peer(&session.peer).with_client(session.id, session.db.0);
                audit::record_failed_login(&actor.with_user(name), "CERTIFICATE", "WRONGUSER");
                let reason = acl::log::DenialReason::Certificate;
                self.log_denial(&session, "NULL", reason, [b"", name], now);
            }
            None => {}
        }
        session.access.certificate_names =
            self.config.cluster.shares_users().then(|| names.clone().into());
        self.sessions.put_back(session);
    }

    /// Counts a denied command or login, and records it in the ACL log.
    pub fn log_denial(
        &mut self,
        session: &Session,
        command: &str,
        denied: acl::log::DenialReason,
        object_and_user: [&[u8]; 2],
        now: TurnTime,
    ) {
        self.metrics.stats.acl_denials[denied as usize] += 1;
        let [object, user] = object_and_user;
        let at_ms = now.unix.0;
        let entry = acl::log::AclLogEntry {
            count: 1,
            reason: denied,
            context: session.acl_context(),
            object: object.to_vec(),
            user: user.to_vec(),
            client: client_info::format_client_info(session, command, now).trim_end().into(),
            id: 0,
            created_ms: at_ms,
            updated_ms: at_ms,
        };
        let len_max = usize::try_from(self.config.acllog_max_len).unwrap_or(usize::MAX);
        self.shared.acl_log().record(entry, len_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::origin::{NO_CLIENT, PeerAddr};

    #[test]
    fn a_late_change_closes_only_clients_that_have_logged_in_since() {
        // The node was current until the time 100. The primary's stream has no login.
        let (client, stream) = (PeerAddr::Unix { path: String::new() }, PeerAddr::INTERNAL);
        for (peer, mono_us, expected) in [
            (&client, 50, SessionVerdict::Stays),
            (&client, 150, SessionVerdict::Revoked),
            (&stream, 150, SessionVerdict::Stays),
        ] {
            let (before, mut after) = (acl::Acl::default(), acl::Acl::default());
            after.replace_user(b"default", b"user default on >new", Some(100)).unwrap();
            let config = Config { acl: after.into(), ..Config::default() };
            for keeps_permissions in [false, true] {
                let now = TurnTime { mono_us, ..TurnTime::default() };
                let mut session = Session::new(NO_CLIENT, 1, peer.clone(), 0, &before, now);
                let verdict = review(&mut session, &config, &before, keeps_permissions);
                assert_eq!(verdict, expected, "{peer:?} {mono_us}");
                assert_eq!(session.accepts_pushes(), !expected.closes());
            }
        }
    }
}
