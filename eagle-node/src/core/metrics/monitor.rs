//! MONITOR: every core sends the commands of its connections to the clients of `MONITOR`, on all
//! cores.
//!
//! ```text
//!  MONITOR ─▶ Shared::watchers: how many such clients, by core ─▶ each core looks at its version once a turn
//!  a command was begun ─▶ its line, once a turn and core ─┬─▶ replies of this core's MONITOR clients
//!                                                         └─▶ `Message::lines` ─▶ MONITOR clients of that core
//! ```
//!
//! While there is no such client, a command costs a look at a flag. The lines of a connection are
//! in the order in which its commands take effect: a script comes before its calls, and `EXEC`
//! after the requests that it runs. Lines of several cores mingle as they come.
//!
//! A client that does not read is closed at `client-output-buffer-limit pubsub`, like other clients
//! that get messages without a request (`normal` is unlimited by default). If a core has not taken
//! `LINES_BYTES_MAX` yet, all its `MONITOR` clients are closed. So no client sees a gap, and no
//! core waits or grows.
//!
//! `CLIENT REPLY OFF` and `SKIP` silence a client of `MONITOR`, as in Redis.
//!
//! The lines are those of Redis (`src/replication.c: replicationFeedMonitors`): executed commands,
//! by the name with which they were called, after they ran. Commands of operators (`ADMIN`) are
//! left out, and so are secrets ([`super::slowlog::is_secret`]).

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

/// Bytes of lines that wait for a core, at most.
const LINES_BYTES_MAX: usize = 64 << 20;

/// A core's part of `MONITOR`.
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
    /// There were too many lines: those clients are to be closed.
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
    /// Adds a client of `MONITOR`, if it is new. Other cores know it after their next
    /// [`Self::look_for_watchers`].
    pub fn watch(&mut self, session: &mut Session) -> bool {
        let begins = !session.watches;
        if begins {
            session.watches = true;
            self.metrics.monitor.watching.push(session.conn);
            self.shared.watchers.change(self.id, |count| count + 1);
        }
        begins
    }

    /// Removes a client of `MONITOR`.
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

    /// Finds out which cores have `MONITOR` clients.
    #[inline]
    pub fn look_for_watchers(&mut self) {
        self.metrics.monitor.seen.look(&self.shared.watchers);
    }

    /// Adds the line of a command that was executed, or is on its way to another core.
    #[cold]
    pub(crate) fn show(&mut self, session: &mut Session, spec: &Spec, args: Args<'_>, now: Now) {
        // The steps of a command on this node are shown as that command.
        if !spec.flags.intersects(Flags::ADMIN | Flags::SKIP_MONITOR)
            && !matches!(session.peer, Peer::Node { holds: true })
            && self.metrics.monitor.lines.len() <= LINES_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.shows_next())
        {
            write_line(&mut self.metrics.monitor.lines, session, spec, args, now);
        }
    }

    /// Adds the line of a script that begins. Its calls come after it.
    #[cold]
    pub(crate) fn show_script(&mut self, session: &mut Session, args: Args<'_>, now: Now) {
        if self.metrics.monitor.lines.len() <= LINES_BYTES_MAX
            && session.transaction.as_mut().is_none_or(|transaction| transaction.shows_next())
        {
            write_line(&mut self.metrics.monitor.lines, session, table::named("eval"), args, now);
        }
    }

    /// Hands out the lines of this turn.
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

    /// Sends the lines of another core to the `MONITOR` clients of this one.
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
        // Beyond the limit no line is kept, and the clients are to be closed.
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
