//! Handles received bytes: executes requests now, or buffers them in the session's input.
//!
//! A session with unexecuted requests joins the *backlog*, and continues in a later *turn* (event
//! loop iteration). A long string argument is *streamed* to the shard's log as it arrives. A core
//! is `draining` while the node shuts down.

use super::Core;
use crate::{
    core::{
        connection::{
            CloseState, Session, StopReason, client_limit,
            state::TurnUsage,
            table::{SessionTable, is_proxy},
        },
        metrics::stats::CoreStats,
        rpc::outbox::MovedInput,
    },
    origin::{ConnId, TurnTime},
};

impl SessionTable {
    pub(crate) fn add_to_backlog_if(&mut self, session: &mut Session, has_more: bool) {
        if has_more && !session.lists.is_backlogged && session.is_runnable() {
            session.lists.is_backlogged = true;
            self.backlog.push_back(session.conn);
        }
    }

    /// Resumes a session's requests after a transaction.
    pub(crate) fn continue_session(&mut self, session: &mut Session) {
        let has_requests = session.has_unstarted_requests();
        self.add_to_backlog_if(session, has_requests);
    }

    /// Resumes a session that was stopped for this reason.
    pub(crate) fn resume_session(&mut self, conn: ConnId, stop_reason: StopReason) {
        let Some(session) = self.all.get_mut(conn) else {
            return;
        };
        if session.stop_reason != stop_reason {
            return;
        }
        self.blocked_count -= usize::from(session.is_blocked());
        session.is_command_blocked = false;
        session.stop_reason = StopReason::None;
        if !session.lists.is_backlogged && session.has_unstarted_requests() {
            session.lists.is_backlogged = true;
            self.backlog.push_back(conn);
        }
        self.mark_for_flush(conn);
    }
}

impl CoreStats {
    fn count_input(&mut self, session: &mut Session, bytes: usize, now: TurnTime) {
        session.activity.bytes_in += bytes as u64;
        (session.activity.active_us, session.activity.commands_since_input) = (now.mono_us, 0);
        self.bytes_in += bytes as u64;
        self.reads += 1;
    }
}

impl Core {
    pub(crate) fn on_received(&mut self, conn: ConnId, bytes: &mut [u8], now: TurnTime) {
        if self.engine.draining
            && !self.sessions.get_mut(conn).is_some_and(|session| session.is_internal())
        {
            // The connection closes with the node. Otherwise busy clients would prevent the
            // shutdown. Internal sessions still complete their commands.
            return;
        }
        self.refresh_before_requests(now);
        let Some(mut session) = self.sessions.take(conn) else {
            return;
        };
        if session.socket.is_unidentified {
            client_limit::identify(self, &mut session, bytes);
        }
        self.metrics.stats.count_input(&mut session, bytes.len(), now);
        if session.close_state == CloseState::Open {
            if session.is_in_transaction() || session.input.needs_more_than(bytes.len()) {
                // The transaction must complete first, or a partial request needs more bytes.
                session.input.extend(bytes);
                self.stream_large_value_to_log(&mut session);
            } else if session.is_runnable() && self.should_defer_input(bytes.len()) {
                if !self.try_stream_to_log(&mut session, bytes) {
                    session.input.extend(bytes);
                    self.sessions.add_to_backlog_if(&mut session, true);
                }
            } else if session.input.is_empty() && session.is_runnable() {
                let progress = self.run_requests(&mut session, bytes, 0, now);
                // A command that continues on another thread takes over its arguments.
                if let Some(args_in_input) = self.ongoing.offload_args_in_input.take() {
                    self.ongoing.fan_outs.transfer_input(
                        args_in_input,
                        bytes.to_vec(),
                        bytes.len(),
                    );
                }
                if session.close_state == CloseState::Open {
                    session.input.extend(&bytes[progress.consumed..]);
                    session.input.set_needed(progress.bytes_needed);
                    self.stream_large_value_to_log(&mut session);
                }
                self.sessions.add_to_backlog_if(&mut session, progress.has_more);
            } else {
                session.input.extend(bytes);
                if session.is_runnable() && !session.lists.is_backlogged {
                    self.run_input(&mut session, now);
                }
            }
        }
        let unsent = session.unsent_bytes();
        self.sessions.put_back(session);
        self.enforce_client_memory_limit(conn, unsent);
    }

    /// Takes over the slots and users that other nodes may have confirmed to a client by now.
    #[inline]
    fn refresh_before_requests(&mut self, now: TurnTime) {
        if self.slot_view.is_some() {
            self.update_cluster_view(now);
            self.refresh_shared_users(now);
        }
    }

    /// Whether the rest of a large request should be received in place.
    pub fn wants_in_place_receive(&self, conn: ConnId) -> bool {
        self.sessions.get(conn).is_some_and(|session| session.input.wants_in_place_receive())
    }

    /// Lends the runtime the buffer of a partial large request, with the number of bytes to receive
    /// into it. [`crate::core::event::CoreEvent::BufferFilled`] returns the buffer.
    pub fn lend_receive_buffer(&mut self, conn: ConnId) -> Option<(Vec<u8>, usize)> {
        let session = self.sessions.get_mut(conn)?;
        let can_receive = session.close_state == CloseState::Open
            && session.is_runnable()
            && !session.lists.is_backlogged;
        if can_receive && !session.is_in_transaction() {
            session.input.lend_for_receive()
        } else {
            None
        }
    }

    /// Takes back a lent buffer with `bytes` more in it.
    pub(crate) fn on_buffer_filled(
        &mut self,
        conn: ConnId,
        buffer: Vec<u8>,
        bytes: usize,
        now: TurnTime,
    ) {
        self.refresh_before_requests(now);
        let Some(mut session) = self.sessions.take(conn) else {
            return;
        };
        self.metrics.stats.count_input(&mut session, bytes, now);
        if session.close_state == CloseState::Open {
            session.input.finish_receive(buffer, bytes);
            // `true`: it may also read from the socket, straight into the log.
            let extra_bytes_received = self.pump_streamed_value(&mut session, true);
            self.metrics.stats.count_input(&mut session, extra_bytes_received, now);
            let is_complete = !session.input.needs_more_than(0);
            let is_dropped_by_shutdown = self.engine.draining && !session.is_internal();
            if is_complete
                && session.is_runnable()
                && !session.is_in_transaction()
                && !is_dropped_by_shutdown
            {
                if self.should_defer_input(bytes) {
                    self.sessions.add_to_backlog_if(&mut session, true);
                } else if !session.lists.is_backlogged {
                    self.run_input(&mut session, now);
                }
            }
        }
        let unsent = session.unsent_bytes();
        self.sessions.put_back(session);
        self.enforce_client_memory_limit(conn, unsent);
    }

    /// Runs the sessions that have unexecuted requests.
    pub(crate) fn run_backlog(&mut self, now: TurnTime) {
        for _ in 0..self.sessions.backlog.len() {
            let Some(conn) = self.sessions.backlog.pop_front() else {
                break;
            };
            let Some(mut session) = self.sessions.take(conn) else {
                continue;
            };
            session.lists.is_backlogged = false;
            if is_proxy(conn) {
                // It has no flush, which begins the next quota of a connection.
                session.turn = TurnUsage::default();
            }
            if session.is_runnable() && session.has_unstarted_requests() {
                self.run_input(&mut session, now);
            }
            self.sessions.put_back(session);
            if self.is_turn_over_budget() {
                break;
            }
        }
    }

    fn run_input(&mut self, session: &mut Session, now: TurnTime) {
        if session.has_pending_script_call() {
            return self.resume_script(session, false, now);
        }
        if session.is_executing_exec_queue() {
            return self.run_transaction(session, now);
        }
        if session.value_streamed_to_log.is_some() && !self.is_streamed_value_complete(session) {
            return;
        }
        let start = session.input.pending_offset();
        let mut bytes = session.input.take_buffer();
        self.ongoing.moved_input = MovedInput::offer(&bytes, bytes.capacity());
        let progress = self.run_requests(session, &mut bytes, start, now);
        match (self.ongoing.offload_args_in_input.take(), self.ongoing.moved_input.take()) {
            (offloaded, Some(MovedInput::Promised(to))) => {
                assert!(offloaded.is_none(), "only one request takes the buffer");
                session.input.restore_buffer(bytes[progress.consumed..].to_vec(), 0);
                self.peers.links[to.index()].outbox.attach_input(bytes);
            }
            (None, _) => session.input.restore_buffer(bytes, progress.consumed),
            (Some(args_in_input), _) => {
                let (rest, offset) =
                    self.ongoing.fan_outs.transfer_input(args_in_input, bytes, progress.consumed);
                session.input.restore_buffer(rest, offset);
            }
        }
        session.input.set_needed(progress.bytes_needed);
        if progress.bytes_needed > 0 {
            self.stream_large_value_to_log(session);
        }
        self.sessions.add_to_backlog_if(session, progress.has_more);
    }
}
