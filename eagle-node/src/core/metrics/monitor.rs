//! `MONITOR`: every core sends its connections' commands to the monitor clients on all cores.
//!
//! ```text
//!  MONITOR ─▶ a shared count of monitor clients per core ─▶ each core checks its version once per turn
//!  a command starts ─▶ its line, batched per turn and core ─┬─▶ this core's monitor clients
//!                                                           └─▶ `Message::lines` ─▶ another core's monitor clients
//! ```
//!
//! While there is no monitor client, the cost per command is one flag check. A connection's lines
//! are in the order in which its commands take effect: a script precedes its calls, and `EXEC`
//! follows the requests that it runs. Lines from different cores are interleaved as they arrive.
//!
//! A client that does not read is closed at `client-output-buffer-limit pubsub`, like other clients
//! that receive push messages (`normal` is unlimited by default). If more than `LINES_BYTES_MAX` is
//! queued for a core, all its monitor clients are closed. So no client sees a gap, and no core
//! waits or grows without bound.
//!
//! As in Redis, `CLIENT REPLY OFF` and `SKIP` silence a monitor client.
//!
//! The lines match Redis (`src/replication.c: replicationFeedMonitors`): commands are logged after
//! they ran, under the name with which they were called. `ADMIN` commands are omitted, and secrets
//! are redacted ([`super::slowlog::is_secret`]).

use std::io::Write as _;

use eagle_resp::{Args, words::push_quoted};
use eagle_shard::spec::{Flags, Spec};

use super::slowlog;
use crate::{
    core::{
        Core,
        connection::{Ending, Session},
    },
    origin::{self, ConnId, Now, Peer},
    shared::watchers::Seen,
    table,
};

/// The maximum bytes of lines queued for a core.
const LINES_BYTES_MAX: usize = 64 << 20;

/// A core's `MONITOR` state.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// Its connections that have sent `MONITOR`.
    watching: Vec<ConnId>,
    /// The cores with such connections.
    seen: Seen,
    /// Lines of this turn.
    lines: Vec<u8>,
}

impl Monitor {
    /// Whether any client has sent `MONITOR`.
    #[inline]
    pub(crate) fn is_watched(&self) -> bool {
        !self.seen.cores().is_empty()
    }
}

/// Lines for the `MONITOR` clients of another core.
#[derive(Debug, Default)]
pub struct Lines {
    pub(crate) bytes: Vec<u8>,
    /// The lines overflowed, so those clients must be closed.
    pub(crate) is_cut: bool,
}

impl Lines {
    /// Whether there are no lines.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty() && !self.is_cut
    }

    fn add(&mut self, bytes: &[u8]) {
        self.is_cut |= self.bytes.len() + bytes.len() > LINES_BYTES_MAX;
        if self.is_cut {
            self.bytes = Vec::new();
        } else {
            self.bytes.extend_from_slice(bytes);
        }
    }

    /// Adds the lines of a later message.
    pub(crate) fn append(&mut self, later: &mut Self) {
        self.is_cut |= later.is_cut;
        self.add(&later.bytes);
        *later = Self::default();
    }
}

impl Core {
    /// Registers a monitor client, and returns whether it is new. Other cores see it after their
    /// next [`Self::look_for_watchers`].
    pub fn watch(&mut self, session: &mut Session) -> bool {
        let begins = !session.watches;
        if begins {
            session.watches = true;
            self.metrics.monitor.watching.push(session.conn);
            self.shared.watchers.change(self.id, |count| count + 1);
        }
        begins
    }

    /// Unregisters a monitor client.
    pub fn unwatch(&mut self, session: &mut Session) {
        if std::mem::take(&mut session.watches) {
            self.forget_watcher(session.conn);
        }
    }

    pub(crate) fn forget_watcher(&mut self, conn: ConnId) {
        self.metrics.monitor.watching.retain(|watching| *watching != conn);
        self.shared.watchers.change(self.id, |count| count - 1);
        self.look_for_watchers();
    }

    /// Refreshes the set of cores that have monitor clients.
    #[inline]
    pub fn look_for_watchers(&mut self) {
        self.metrics.monitor.seen.look(&self.shared.watchers);
    }

    /// Adds the line of a command that was executed or sent to another core.
    #[cold]
    pub(crate) fn show(&mut self, session: &mut Session, spec: &Spec, args: Args<'_>, now: Now) {
        // The internal steps of a command are shown only as that command.
        if !spec.flags.intersects(Flags::ADMIN | Flags::SKIP_MONITOR)
            && !matches!(session.peer, Peer::Node { holds: true })
            && self.metrics.monitor.lines.len() <= LINES_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.shows_next())
        {
            write_line(&mut self.metrics.monitor.lines, session, spec, args, now);
        }
    }

    /// Adds the line of a script that is starting. Its calls follow it.
    #[cold]
    pub(crate) fn show_script(&mut self, session: &mut Session, args: Args<'_>, now: Now) {
        if self.metrics.monitor.lines.len() <= LINES_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.shows_next())
        {
            write_line(&mut self.metrics.monitor.lines, session, table::named("eval"), args, now);
        }
    }

    /// Sends this turn's lines to the cores with monitor clients.
    pub(crate) fn hand_out_lines(&mut self) {
        self.look_for_watchers();
        if self.metrics.monitor.lines.is_empty() {
            return;
        }
        let mut lines = Lines::default();
        lines.add(&std::mem::take(&mut self.metrics.monitor.lines));
        for core in self.metrics.monitor.seen.cores().to_vec() {
            if core == self.id {
                self.take_lines(&lines);
            } else {
                let waiting = self.peers.links[core.index()].outbox.lines();
                waiting.is_cut |= lines.is_cut;
                waiting.add(&lines.bytes);
            }
        }
    }

    /// Delivers lines to this core's monitor clients.
    pub(crate) fn take_lines(&mut self, lines: &Lines) {
        for conn in self.metrics.monitor.watching.clone() {
            let Some(session) = self.sessions.get_mut(conn) else {
                continue;
            };
            if lines.is_cut {
                self.metrics.stats.closed_by_output += 1;
                session.ending = Ending::Now;
            } else if session.ending == Ending::Open && !session.outlet().is_muted() {
                session.tell(&lines.bytes);
            }
            self.sessions.list(conn);
            self.note_client_growth(conn, lines.bytes.len());
        }
    }
}

fn write_line(out: &mut Vec<u8>, session: &Session, spec: &Spec, args: Args<'_>, now: Now) {
    let us = now.unix_us();
    let _ = write!(out, "+{}.{:06} [{} ", us / 1_000_000, us % 1_000_000, session.db.0);
    match &session.peer {
        _ if session.script.is_some() => out.extend_from_slice(b"lua"),
        Peer::Tcp { .. } | Peer::Node { .. } => {
            out.extend_from_slice(origin::remote(&session.peer).as_bytes());
        }
        Peer::Unix { path } => {
            let _ = write!(out, "unix:{path}");
        }
    }
    out.push(b']');
    for (index, word) in args.iter().enumerate() {
        out.push(b' ');
        push_quoted(
            out,
            if slowlog::is_secret(spec, args, index) { slowlog::REDACTED } else { word },
        );
    }
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_nobody_takes_do_not_grow() {
        // Beyond the limit no lines are retained, and the clients must be closed.
        let mut lines = Lines::default();
        lines.add(&vec![b'x'; LINES_BYTES_MAX]);
        assert!(!lines.is_cut && !lines.is_empty());
        lines.add(b"x");
        lines.add(b"y");
        assert!(lines.is_cut && lines.bytes.is_empty() && !lines.is_empty());
        let mut other = Lines::default();
        other.append(&mut lines);
        assert!(other.is_cut && lines.is_empty());
    }
}
