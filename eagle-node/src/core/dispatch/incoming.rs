//! Handles received bytes: executes requests now, or buffers them in the session's input.

use super::Core;
use crate::{
    core::connection::{Ending, Halt, Session, table::session_in},
    origin::{ConnId, Now},
};

impl Core {
    pub(crate) fn received(&mut self, conn: ConnId, bytes: &mut [u8], now: Now) {
        if self.draining && !self.sessions.get_mut(conn).is_some_and(|session| session.is_of_node())
        {
            // The connection closes with the node. Otherwise busy clients would prevent the
            // shutdown. Internal sessions still complete their commands.
            return;
        }
        if self.slots.is_some() {
            self.follow_cluster(now);
        }
        let Some(mut session) = self.sessions.take(conn) else {
            return;
        };
        self.count_input(&mut session, bytes.len(), now);
        if session.ending == Ending::Open {
            if session.is_in_transaction() || session.input.needs_more_than(bytes.len()) {
                // The transaction must complete first, or a partial request needs more bytes.
                session.input.extend(bytes);
                self.follow_value(&mut session);
            } else if session.runs() && self.puts_off(bytes.len()) {
                if !self.begins_with_value(&mut session, bytes) {
                    session.input.extend(bytes);
                    self.more(&mut session, true);
                }
            } else if session.input.is_empty() && session.runs() {
                let ran = self.run(&mut session, bytes, 0, now);
                if let Some(lent) = self.ongoing.lent.take() {
                    self.hand_over(lent, bytes.to_vec(), bytes.len());
                }
                if session.ending == Ending::Open {
                    session.input.extend(&bytes[ran.done..]);
                    session.input.expect(ran.need);
                    self.follow_value(&mut session);
                }
                self.more(&mut session, ran.more);
            } else {
                session.input.extend(bytes);
                if session.runs() && !session.backlogged {
                    self.run_input(&mut session, now);
                }
            }
        }
        let unsent = session.unsent_bytes();
        self.sessions.put_back(session);
        self.note_client_growth(conn, unsent);
    }

    fn count_input(&mut self, session: &mut Session, bytes: usize, now: Now) {
        session.bytes_in += bytes as u64;
        session.active_us = now.mono_us;
        self.metrics.stats.bytes_in += bytes as u64;
        self.metrics.stats.reads += 1;
    }

    /// Whether the rest of a large request should be received in place.
    pub fn wants_rest(&self, conn: ConnId) -> bool {
        self.sessions.get(conn).is_some_and(|session| session.input.wants_rest())
    }

    /// Lends out the buffer of a partial large request, with the number of bytes to receive into
    /// it. [`crate::core::event::Event::Filled`] returns the buffer.
    pub fn lend_input(&mut self, conn: ConnId) -> Option<(Vec<u8>, usize)> {
        let session = self.sessions.get_mut(conn)?;
        let waits = session.ending == Ending::Open && session.runs() && !session.backlogged;
        if waits && !session.is_in_transaction() { session.input.lend_rest() } else { None }
    }

    /// Takes back a lent buffer with `bytes` more in it.
    pub(crate) fn filled(&mut self, conn: ConnId, buffer: Vec<u8>, bytes: usize, now: Now) {
        let Some(mut session) = self.sessions.take(conn) else {
            return;
        };
        self.count_input(&mut session, bytes, now);
        if session.ending == Ending::Open {
            session.input.take_rest(buffer, bytes);
            let more = self.write_value(&mut session, true);
            self.count_input(&mut session, more, now);
            let is_whole = !session.input.needs_more_than(0);
            let is_late = self.draining && !session.is_of_node();
            if is_whole && session.runs() && !session.is_in_transaction() && !is_late {
                if self.puts_off(bytes) {
                    self.more(&mut session, true);
                } else if !session.backlogged {
                    self.run_input(&mut session, now);
                }
            }
        }
        self.sessions.put_back(session);
    }

    /// Runs the sessions that have unexecuted requests.
    pub(crate) fn run_backlog(&mut self, now: Now) {
        for _ in 0..self.sessions.backlog.len() {
            let Some(conn) = self.sessions.backlog.pop_front() else {
                break;
            };
            let Some(mut session) = self.sessions.take(conn) else {
                continue;
            };
            session.backlogged = false;
            if session.runs() && session.has_requests() {
                self.run_input(&mut session, now);
            }
            self.sessions.put_back(session);
            if self.is_turn_long() {
                break;
            }
        }
    }

    fn run_input(&mut self, session: &mut Session, now: Now) {
        if session.has_pending_call() {
            return self.go_on_with_script(session, now);
        }
        if session.runs_transaction() {
            return self.run_transaction(session, now);
        }
        if session.arriving.is_some() && !self.is_value_whole(session) {
            return;
        }
        let start = session.input.start();
        let mut bytes = session.input.lend();
        let ran = self.run(session, &mut bytes, start, now);
        match self.ongoing.lent.take() {
            None => session.input.give_back(bytes, ran.done),
            Some(lent) => session.input.give_back(self.hand_over(lent, bytes, ran.done), 0),
        }
        session.input.expect(ran.need);
        if ran.need > 0 {
            self.follow_value(session);
        }
        self.more(session, ran.more);
    }

    pub(crate) fn more(&mut self, session: &mut Session, more: bool) {
        if more && !session.backlogged && session.runs() {
            session.backlogged = true;
            self.sessions.backlog.push_back(session.conn);
        }
    }

    /// Resumes a session's requests after a transaction.
    pub(crate) fn go_on(&mut self, session: &mut Session) {
        let has_requests = session.has_requests();
        self.more(session, has_requests);
    }

    /// Resumes a session that was stopped for this reason.
    pub(crate) fn resume(&mut self, conn: ConnId, halt: Halt) {
        let Some(session) = session_in(&mut self.sessions.all, conn) else {
            return;
        };
        if session.halt != halt {
            return;
        }
        self.sessions.blocked -= usize::from(session.is_blocked());
        session.is_waiting = false;
        session.halt = Halt::None;
        if !session.backlogged && session.has_requests() {
            session.backlogged = true;
            self.sessions.backlog.push_back(conn);
        }
        self.sessions.list(conn);
    }
}
