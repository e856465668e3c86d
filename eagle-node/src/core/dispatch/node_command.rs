//! Dispatch of node commands: connection and server commands, whose handlers run on the client's
//! core.
//!
//! A handler that must also run on the other cores *fans out*: each of them sends a *report*, and
//! the client's core merges those into the reply.

use eagle_resp::{Args, Reply};
use eagle_shard::{memory::admission::WriteRefusal, spec::CommandFlags};

use super::{SCRATCH_CAPACITY_MAX, context::DispatchFlow};
use crate::{
    core::{
        Core,
        author::ChangeAuthor,
        call::{NodeCall, NodeHandler, StartOutcome},
        connection::{Session, StopReason, connection_span},
        dispatch::checks::error_line,
        transaction::key_analysis::KeyScope,
        users,
    },
    engine::request::RequestMeta,
    origin::TurnTime,
    table::CommandRow,
};

impl Core {
    /// Runs the handler of a node command, and queues its reply or starts its further steps.
    #[inline(never)]
    pub(super) fn run_node_command(
        &mut self,
        session: &mut Session,
        run: &NodeHandler,
        args: Args<'_>,
        now: TurnTime,
        row: &'static CommandRow,
    ) -> DispatchFlow {
        let shares_users = self.config.cluster.shares_users();
        if shares_users && let Some(flow) = users::check_confirmed(self, session, (row, args), now)
        {
            return flow;
        }
        if self.waits_to_subscribe(session, row.spec) {
            return DispatchFlow::Wait;
        }
        if row.spec.flags.contains(CommandFlags::DENYOOM) && self.is_out_of_memory(session) {
            return session.reply_error(WriteRefusal::Memory.line());
        }
        // Log lines of admin commands always identify the connection. Those of other commands only
        // do at verbose levels.
        let _connection =
            row.spec.flags.contains(CommandFlags::ADMIN).then(|| connection_span(session));
        let mut out = std::mem::take(&mut self.reply_scratch);
        out.clear();
        let protocol = session.protocol;
        let reply = Reply::with_limit(
            &mut out,
            protocol,
            self.sessions.output_limit.remaining_for(session, session.reply_use()),
        );
        let mut call = NodeCall { spec: row.spec, args, session, now, reply };
        let result = match run {
            NodeHandler::Local(function) | NodeHandler::LocalUnqueued(function) => {
                function(self, &mut call).map(|()| StartOutcome::Replied)
            }
            NodeHandler::Transaction | NodeHandler::Script { .. } | NodeHandler::HashImport => {
                unreachable!("these handlers are dispatched earlier")
            }
            NodeHandler::AllCores { begin, .. } | NodeHandler::AllCoresPlanned { begin, .. } => {
                begin(self, &mut call)
            }
        };
        let starts_job = matches!(result, Ok(StartOutcome::BackgroundJob(_)));
        let author = (shares_users && starts_job).then(|| ChangeAuthor::of(&call));
        let is_truncated = call.reply.is_truncated();
        let flow = match result {
            Ok(StartOutcome::Replied) if is_truncated => {
                let is_muted = session.replies.is_muted();
                session.replies.write_ready(|_| None);
                self.handle_truncated_reply(session, is_muted);
                DispatchFlow::Next
            }
            Ok(outcome) => {
                self.continue_node_command(session, (row, args), (outcome, author), &out, now)
            }
            Err(error) => session.reply_error(error_line(error)),
        };
        if out.capacity() <= SCRATCH_CAPACITY_MAX {
            self.reply_scratch = out;
        }
        flow
    }

    /// Whether `maxmemory` refuses a node command that takes memory, such as `SUBSCRIBE`. The
    /// limits of the pool do not concern it.
    fn is_out_of_memory(&mut self, session: &Session) -> bool {
        session.scope().may_wait()
            && self.config.replica.is_primary()
            && self.engine.admit_write(0, session.options.source) == Err(WriteRefusal::Memory)
    }

    /// Acts on the outcome of a handler. `reply` is what the handler has written.
    fn continue_node_command(
        &mut self,
        session: &mut Session,
        (row, args): (&'static CommandRow, Args<'_>),
        (outcome, author): (StartOutcome, Option<Box<ChangeAuthor>>),
        reply: &[u8],
        now: TurnTime,
    ) -> DispatchFlow {
        let meta = RequestMeta::plain(row.spec, session.db, session.protocol);
        let context = &meta.with_args(args, now);
        match outcome {
            StartOutcome::Replied => session.reply(|to| to.out.extend_from_slice(reply)),
            // 0: no value for the merge step.
            StartOutcome::FanOut => self.start_reports(session, context, 0),
            StartOutcome::FanOutTo(cores) => {
                self.start_reports_from(session, context, &cores, None)
            }
            StartOutcome::Publish(kind, cores) => {
                self.start_reports_from(session, context, &cores, Some(kind))
            }
            // Too many requests to another core are in flight.
            StartOutcome::RetryLater => {
                session.stop_reason = StopReason::AwaitsCredit;
                DispatchFlow::Wait
            }
            StartOutcome::Waits => DispatchFlow::Wait,
            StartOutcome::FanOutWith(merge_arg) => self.start_reports(session, context, merge_arg),
            // `true`, here and below: the command may write.
            StartOutcome::LockKeysAndRestart => {
                self.run_as_transaction(session, row, args, (KeyScope::Declared, true), now)
            }
            StartOutcome::LockAllAndRestart => {
                self.run_as_transaction(session, row, args, (KeyScope::All, true), now)
            }
            StartOutcome::BackgroundJob(task) => self.start_job(session, context, task, author),
            StartOutcome::Snapshot(after) => self.begin_snapshot(session, context, after),
            StartOutcome::Shutdown(options) => self.request_shutdown(session, context, options),
        }
    }
}
