//! Formats a client as one line of text, for `CLIENT LIST`, the ACL log and the slow log.

use super::Session;
use crate::{
    core::{notify::tables::TrackingMode, rpc::report::SubscriptionKind},
    origin::{PeerAddr, TurnTime, local_address, remote_address, seconds_since},
    shared::replication::replicas::ReplicaStatus,
};

/// The `CLIENT LIST` line of a client, showing its last command.
pub(crate) fn client_info(session: &Session, replicas: &[ReplicaStatus], now: TurnTime) -> String {
    let command = session.activity.last_command.map_or("NULL", |spec| spec.name);
    let replica = replicas.iter().find(|replica| replica.client == session.id);
    format_line(session, command, replica.map_or(0, |replica| replica.unsent_bytes), now)
}

/// The line of a client that is executing `command`.
pub(crate) fn format_client_info(session: &Session, command: &str, now: TurnTime) -> String {
    format_line(session, command, 0, now)
}

/// The fields are in the order of Redis 7.4, followed by Redis 8's traffic counters. An idle
/// connection holds no buffers, so those fields are 0. `stream_bytes` wait for it in the backlog.
fn format_line(session: &Session, command: &str, stream_bytes: u64, now: TurnTime) -> String {
    let mut line = InfoLine(String::with_capacity(400));
    line.number("id=", session.id)
        .text(" addr=", &remote_address(&session.peer))
        .text(" laddr=", &local_address(&session.peer))
        .number(" fd=", session.fd)
        .bytes(" name=", &session.identity.name)
        .number(" age=", seconds_since(session.activity.created_us, now))
        .number(" idle=", seconds_since(session.activity.active_us, now))
        .text(" flags=", &flags(session))
        .number(" db=", session.db.0)
        .number(" sub=", session.subscription_count(SubscriptionKind::Channel))
        .number(" psub=", session.subscription_count(SubscriptionKind::Pattern))
        .number(" ssub=", session.subscription_count(SubscriptionKind::Shard))
        .number(" multi=", session.queued_count().map_or(-1, |count| count as i64))
        .number(" watch=", session.watched_keys.len())
        .number(" qbuf=", session.query_bytes())
        .number(" qbuf-free=0 argv-mem=0 multi-mem=", session.transaction_memory())
        .number(" rbs=0 rbp=0 obl=", session.unsent_bytes())
        .number(" oll=0 omem=", session.unsent_bytes() as u64 + stream_bytes)
        .number(" tot-mem=", session.total_memory() as u64 + stream_bytes)
        .text(" events=r cmd=", command)
        .bytes(" user=", session.user.name())
        .number(" redir=", session.tracking_redirect_id())
        .text(" resp=", if session.protocol == eagle_resp::Protocol::Resp3 { "3" } else { "2" })
        .bytes(" lib-name=", &session.identity.lib_name)
        .bytes(" lib-ver=", &session.identity.lib_ver)
        .number(" tot-net-in=", session.activity.bytes_in)
        .number(" tot-net-out=", session.activity.bytes_out)
        .number(" tot-cmds=", session.activity.commands)
        .number(" core=", session.core.0);
    line.0 + "\n"
}

/// A line under construction. With `format!`, a list of thousands would stop its core for longer.
struct InfoLine(String);

impl InfoLine {
    #[inline(always)]
    fn text(&mut self, name: &str, value: &str) -> &mut Self {
        self.0.push_str(name);
        self.0.push_str(value);
        self
    }

    fn bytes(&mut self, name: &str, value: &[u8]) -> &mut Self {
        self.text(name, &String::from_utf8_lossy(value))
    }

    #[inline(always)]
    fn number(&mut self, name: &str, value: impl itoa::Integer) -> &mut Self {
        self.text(name, itoa::Buffer::new().format(value))
    }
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
