//! `MONITOR`: every core sends its connections' commands to the monitor clients on all cores.
//!
//! ```text
//!  MONITOR ─▶ a shared count of monitor clients per core ─▶ each core checks its version once per turn
//!  a command starts ─▶ its line, batched per turn and core ─┬─▶ this core's monitor clients
//!                                                           └─▶ PeerEvents ─▶ other cores
//! ```
//!
//! While there is no monitor client, the cost per command is one flag check. A *turn* is one
//! iteration of the event loop. A connection's lines are in the order in which its commands take
//! effect: a script precedes its calls, and `EXEC` follows the requests that it runs. Lines from
//! different cores are interleaved as they arrive.
//!
//! A client that does not read is closed at `client-output-buffer-limit pubsub`, like other clients
//! that receive push messages (`normal` is unlimited by default). If more than `EVENTS_BYTES_MAX`
//! is queued for a core, all its monitor clients are closed. So no client sees a gap, and no core
//! waits or grows without bound.
//!
//! As in Redis, `CLIENT REPLY OFF` and `SKIP` silence a monitor client.
//!
//! The lines match Redis: commands are logged after they ran, under the name with which they were
//! called. `ADMIN` commands are omitted, and secrets are redacted ([`slowlog::is_secret`]).

use std::io::Write as _;

use eagle_resp::{Args, words::push_quoted};
use eagle_shard::{
    call::DbId,
    spec::{CommandFlags, CommandSpec},
};

use crate::{
    core::{
        Core,
        connection::{CloseState, Session},
        metrics::{MonitorState, slowlog},
        rpc::events::{EVENTS_BYTES_MAX, PeerEvent},
    },
    origin::{self, PeerAddr, TurnTime},
    table,
};

impl MonitorState {
    /// Whether any client has sent `MONITOR`.
    #[inline]
    pub(crate) fn has_monitors(&self) -> bool {
        !self.monitor_cores.cores().is_empty()
    }

    /// Adds the line of a command that was executed or sent to another core.
    #[cold]
    pub(crate) fn feed(
        &mut self,
        session: &mut Session,
        spec: &CommandSpec,
        args: Args<'_>,
        now: TurnTime,
    ) {
        // The internal steps of a command are shown only as that command.
        if !spec.flags.intersects(CommandFlags::ADMIN | CommandFlags::SKIP_MONITOR)
            && !matches!(session.peer, PeerAddr::LOCK_HOLDER)
            && self.lines.len() <= EVENTS_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.should_show_next())
        {
            write_line(&mut self.lines, session, spec, args, now);
        }
    }

    /// Adds the line of a script that is starting. Its calls follow it.
    #[cold]
    pub(crate) fn feed_script(&mut self, session: &mut Session, args: Args<'_>, now: TurnTime) {
        if self.lines.len() <= EVENTS_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.should_show_next())
        {
            write_line(&mut self.lines, session, table::spec_by_name("eval"), args, now);
        }
    }
}

impl Core {
    /// Registers a monitor client, and returns whether it is new. Other cores see it after their
    /// next [`Self::refresh_monitor_cores`].
    pub fn add_monitor(&mut self, session: &mut Session) -> bool {
        let is_new = !session.options.is_monitor;
        if is_new {
            session.options.is_monitor = true;

            self.metrics.monitor.clients.push(session.conn);
            self.shared.monitors.update(self.id, |count| count + 1);
        }
        is_new
    }

    /// Unregisters a monitor client.
    pub fn remove_monitor(&mut self, session: &mut Session) {
        if std::mem::take(&mut session.options.is_monitor) {
            self.metrics.monitor.clients.retain(|client| *client != session.conn);
            self.shared.monitors.update(self.id, |count| count - 1);
            self.refresh_monitor_cores();
        }
    }

    /// Refreshes the set of cores that have monitor clients.
    #[inline]
    pub fn refresh_monitor_cores(&mut self) {
        self.metrics.monitor.monitor_cores.refresh(&self.shared.monitors);
    }

    /// Sends this turn's lines to the cores with monitor clients.
    pub(crate) fn flush_monitor_lines(&mut self) {
        self.refresh_monitor_cores();
        if self.metrics.monitor.lines.is_empty() {
            return;
        }
        let lines = std::mem::take(&mut self.metrics.monitor.lines);
        for core in self.metrics.monitor.monitor_cores.cores().to_vec() {
            self.events_for(core).add(PeerEvent::MonitorLines, DbId(0), &lines);
        }
    }

    /// Delivers lines to this core's monitor clients.
    pub(super) fn deliver_monitor_lines(&mut self, lines: &[u8]) {
        for conn in self.metrics.monitor.clients.clone() {
            let Some(session) = self.sessions.get_mut(conn) else { continue };
            if session.close_state == CloseState::Open && !session.client_replies().is_muted() {
                session.send_push(lines);
            }
            self.sessions.mark_for_flush(conn);
            self.enforce_client_memory_limit(conn, lines.len());
        }
    }
}

fn write_line(
    out: &mut Vec<u8>,
    session: &Session,
    spec: &CommandSpec,
    args: Args<'_>,
    now: TurnTime,
) {
    let us = now.unix_us();
    let _ = write!(out, "+{}.{:06} [{} ", us / 1_000_000, us % 1_000_000, session.db.0);
    match &session.peer {
        _ if session.script.is_some() => out.extend_from_slice(b"lua"),
        PeerAddr::Tcp { .. } | PeerAddr::Internal { .. } => {
            out.extend_from_slice(origin::remote_address(&session.peer).as_bytes());
        }
        PeerAddr::Unix { path } => {
            let _ = write!(out, "unix:{path}");
        }
    }
    out.push(b']');
    for (index, arg) in args.iter().enumerate() {
        out.push(b' ');
        push_quoted(
            out,
            if slowlog::is_secret(spec, args, index) { slowlog::REDACTED } else { arg },
        );
    }
    out.extend_from_slice(b"\r\n");
}
