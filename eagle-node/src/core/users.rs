//! A core's part in access control: the users of its sessions, and its ACL log.

use eagle_shard::spec::{CommandSpec, CommandTraits};

use crate::{
    acl,
    core::{
        Core,
        connection::{Session, StopReason, client_info},
    },
    origin::{ConnId, TurnTime},
};

/// Updates each session's user, and closes sessions whose user was deleted. A session that
/// deleted its own user gets its reply first. A running transaction keeps its permissions until it
/// ends, unless it changes them itself.
pub(super) fn refresh_session_users(core: &mut Core) {
    let acl = core.config.acl.clone();
    let mut to_close: Vec<(ConnId, bool)> = Vec::new();
    for session in core.sessions.all.connections_mut() {
        let changes_acl = |spec: &CommandSpec| spec.traits.contains(CommandTraits::CHANGES_USERS);
        if session.is_in_transaction() && !session.activity.last_command.is_some_and(changes_acl) {
            session.access.is_user_stale = true;
        } else if !session.refresh_user(&acl) || !session.may_keep_subscriptions() {
            let is_executing =
                session.stop_reason == StopReason::Barrier && !session.is_in_blocking_command();
            to_close.push((session.conn, is_executing));
        }
    }
    for (conn, after_replies) in to_close {
        core.kill_client(conn, after_replies);
    }
}

impl Core {
    /// Counts a denied command or login, and records it in the ACL log.
    pub fn log_denial(
        &mut self,
        session: &Session,
        spec: &CommandSpec,
        denied: acl::log::DenialReason,
        object_and_user: [&[u8]; 2],
        now: TurnTime,
    ) {
        self.metrics.stats.acl_denials[denied as usize] += 1;
        let [object, user] = object_and_user;
        let (id, at_ms) = (self.shared.next_acl_log_id(), now.unix.0);
        let entry = acl::log::AclLogEntry {
            count: 1,
            reason: denied,
            context: session.acl_context(),
            object: object.to_vec(),
            user: user.to_vec(),
            client: client_info::format_client_info(session, spec.name, now).trim_end().into(),
            id,
            created_ms: at_ms,
            updated_ms: at_ms,
        };
        let len_max = usize::try_from(self.config.acllog_max_len).unwrap_or(usize::MAX);
        self.metrics.acl_log.record(entry, len_max);
    }

    /// The ACL log of this core.
    pub fn acl_log_mut(&mut self) -> &mut acl::log::AclLog {
        &mut self.metrics.acl_log
    }
}
