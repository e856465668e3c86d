//! Formats a client as one line of text, for `CLIENT LIST`, the ACL log and the slow log.

use std::fmt::Write as _;

use super::Session;
use crate::{
    core::{notify::tables::TrackingMode, rpc::report::SubscriptionKind},
    origin::{PeerAddr, TurnTime, local_address, remote_address, seconds_since},
};

/// The `CLIENT LIST` line of a client, showing its last command.
pub(crate) fn client_info(session: &Session, now: TurnTime) -> String {
    format_client_info(session, session.activity.last_command.map_or("NULL", |spec| spec.name), now)
}

/// The line of a client that is executing `command`.
/// The fields are in the order of Redis 7.4, followed by Redis 8's traffic counters. An idle
/// connection holds no buffers, so those fields are 0.
pub(crate) fn format_client_info(session: &Session, command: &str, now: TurnTime) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut line = String::with_capacity(400);
    let _ = writeln!(
        line,
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} \
         multi={} watch={} qbuf={} qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl={} oll=0 \
         omem={} tot-mem={} events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={} \
         tot-net-in={} tot-net-out={} tot-cmds={} core={}",
        session.id,
        remote_address(&session.peer),
        local_address(&session.peer),
        session.fd,
        text(&session.identity.name),
        seconds_since(session.activity.created_us, now),
        seconds_since(session.activity.active_us, now),
        flags(session),
        session.db.0,
        session.subscription_count(SubscriptionKind::Channel),
        session.subscription_count(SubscriptionKind::Pattern),
        session.subscription_count(SubscriptionKind::Shard),
        session.queued_count().map_or_else(|| "-1".to_owned(), |count| count.to_string()),
        session.watched_keys.len(),
        session.query_bytes(),
        session.unsent_bytes(),
        session.unsent_bytes(),
        session.total_memory(),
        command,
        text(session.user.name()),
        session.tracking_redirect_id(),
        match session.protocol {
            eagle_resp::Protocol::Resp2 => 2,
            eagle_resp::Protocol::Resp3 => 3,
        },
        text(&session.identity.lib_name),
        text(&session.identity.lib_ver),
        session.activity.bytes_in,
        session.activity.bytes_out,
        session.activity.commands,
        session.core.0,
    );
    line
}

fn flags(session: &Session) -> String {
    let tracking = session.tracking.as_ref();
    let all = [
        (session.is_monitor(), 'O'),
        (session.is_replica(), 'S'),
        (session.is_primary_link(), 'M'),
        (session.is_subscriber(), 'P'),
        (session.queued_count().is_some(), 'x'),
        (session.is_blocked(), 'b'),
        (tracking.is_some(), 't'),
        (tracking.is_some_and(|tracking| tracking.is_redirect_broken), 'R'),
        (tracking.is_some_and(|tracking| tracking.mode == TrackingMode::Broadcast), 'B'),
        (matches!(session.peer, PeerAddr::Unix { .. }), 'U'),
        (session.options.no_evict, 'e'),
        (session.options.no_touch, 'T'),
        (session.is_import_source(), 'I'),
    ];
    let flags: String = all.into_iter().filter(|(is, _)| *is).map(|(_, flag)| flag).collect();
    if flags.is_empty() { "N".to_owned() } else { flags }
}
