//! Applies `maxclients` to a core's connections.
//!
//! A connection beyond the limit may come from a replica or a slot migration, which only its first
//! bytes show. Until they arrive it is *unidentified*. A node then gets a reserved permit, and any
//! other client the error. The greeting grants nothing else: a node must still log in.
//! The same holds for a connection that protected mode refuses unless it is a member's.

use super::{CloseState, Session};
use crate::{
    core::{Core, dispatch::PROTECTED_MODE_DENIED},
    origin::{PeerAddr, TurnTime},
    shared::{
        SharedState,
        client_permits::{MAX_CLIENTS, NODE_GREETING, PermitKind},
    },
};

/// How a node's input begins: with its greeting, or with its login as [`crate::acl::NODE_USER`].
const NODE_PREFIXES: [&[u8]; 2] = [NODE_GREETING, b"*3\r\n$4\r\nAUTH\r\n$12\r\ncluster node\r\n"];
/// How long a connection may stay unidentified, in microseconds. It includes a TLS handshake.
const GREETING_TIMEOUT_US: u64 = 500_000;
/// How long a connection may use the reserve without logging in, in microseconds.
const LOGIN_TIMEOUT_US: u64 = 10_000_000;

/// Counts a new connection, or queues it as unidentified.
pub(super) fn admit(core: &mut Core, session: &mut Session, now: TurnTime) {
    if session.is_protected() || !acquire(core, session, PermitKind::Client) {
        session.socket.is_unidentified = true;
        core.sessions.unidentified.push_back((session.conn, now.mono_us + GREETING_TIMEOUT_US));
        refuse_overdue(core, now);
    }
}

/// Admits or refuses an unidentified connection by its next input, unless that is too short.
#[cold]
pub(crate) fn identify(core: &mut Core, session: &mut Session, input: &[u8]) {
    let offset = session.activity.bytes_in as usize;
    let mut expected = NODE_PREFIXES.iter().filter_map(|prefix| prefix.get(offset..));
    let is_node = expected.clone().any(|rest| input.starts_with(rest));
    if !is_node && expected.any(|rest| rest.starts_with(input)) {
        return;
    }
    core.sessions.unidentified.retain(|(conn, _)| *conn != session.conn);
    session.socket.is_unidentified = false;
    if !(is_node && acquire(core, session, PermitKind::NodeReserve)) {
        core.metrics.stats.rejected_connections += 1;
        refuse_unidentified(session);
    }
}

/// Refuses the unidentified connections that are too old, or too many. The oldest is refused
/// first, so silent clients cannot keep a node out.
pub(super) fn refuse_overdue(core: &mut Core, now: TurnTime) {
    let unidentified = &core.sessions.unidentified;
    let expired = unidentified.partition_point(|(_, until_us)| *until_us <= now.mono_us);
    let limit = core.shared.client_permits.unidentified_max(&core.config);
    for _ in 0..expired.max(unidentified.len().saturating_sub(limit)) {
        let Some((conn, _)) = core.sessions.unidentified.pop_front() else { break };
        core.metrics.stats.rejected_connections += 1;
        let Some(session) = core.sessions.get_mut(conn) else { continue };
        session.socket.is_unidentified = false;
        let tls_port = core.config.tls.port;
        if matches!(session.peer, PeerAddr::Tcp { local, .. } if local.port() == tls_port) {
            // A reply would wait for a handshake that may never come.
            core.kill_client(conn, false);
        } else {
            refuse_unidentified(session);
            core.sessions.mark_for_flush(conn);
        }
    }
}

/// Whether a connection occupies the reserve, and has failed to log in.
pub(super) fn is_login_overdue(session: &Session, now: TurnTime) -> bool {
    session.socket.permit == Some(PermitKind::NodeReserve)
        && !session.is_authenticated()
        && now.mono_us > session.activity.created_us + LOGIN_TIMEOUT_US
}

fn refuse_unidentified(session: &mut Session) {
    refuse(session, if session.is_protected() { PROTECTED_MODE_DENIED } else { MAX_CLIENTS });
}

/// Closes a new connection with this error.
pub(super) fn refuse(session: &mut Session, line: &str) {
    if session.close_state == CloseState::Open {
        session.reply_error(line);
        session.close_after_error();
    }
}

fn acquire(core: &mut Core, session: &mut Session, kind: PermitKind) -> bool {
    let is_free = core.shared.client_permits.acquire(kind, &core.config);
    session.socket.permit = is_free.then_some(kind);
    core.sessions.open_count += usize::from(is_free);
    is_free
}

/// Stops counting a connection, for the node and in its core's `open_count`.
pub(super) fn release(session: &mut Session, open_count: &mut usize, shared: &SharedState) {
    if let Some(kind) = session.socket.permit.take() {
        *open_count -= 1;
        shared.client_permits.release(kind);
    }
}
