//! Busy scripts. A script is *busy* once it has run for longer than `busy-reply-threshold`. A
//! client may then kill it, unless it has written. Clients that need its keys get an error instead
//! of waiting.
//!
//! ```text
//!  client's core: each tick ─▶ it is busy ─▶ a notice to each shard on which it holds locks
//!  shard:         refuses requests that wait for these keys, and new ones, until the unlock
//! ```
//!
//! A command that is refused on one shard unlocks its keys on the others, and the commands that
//! wait for those keys proceed.

use std::sync::atomic::Ordering;

use eagle_resp::Args;
use eagle_shard::spec::{CommandFlags, CommandRunner as Runs};

use crate::{
    core::{
        Core,
        call::NodeHandler,
        connection::table::is_proxy,
        metrics::errors::EXEC_ABORTED,
        rpc::message,
        transaction::{
            script::BusyScriptGuard,
            script_cache::{BUSY_FUNCTION, BUSY_SCRIPT, KillResult, RunningScript},
        },
    },
    engine::request::{LockRange, PeerRequest, RequestContext, RequestKind},
    origin::{CoreId, TurnTime},
    table::CommandRow,
};

impl Core {
    /// Whether a command is refused because a busy script has locked all keys. Only called while
    /// keys are locked. `EXEC` is refused when it locks its keys, which ends its transaction.
    pub(crate) fn is_refused_as_busy(&self, row: &CommandRow) -> bool {
        let needs_keys = matches!(row.spec.run, Runs::Shard(_))
            || matches!(self.handler_of(row), Some(NodeHandler::Script { .. }));
        needs_keys
            && !row.spec.flags.contains(CommandFlags::ALLOW_BUSY)
            && self.shared.busy_scripts[1].load(Ordering::Relaxed) > 0
    }

    /// Whether any script on the node is busy.
    #[must_use]
    pub fn has_busy_scripts(&self) -> bool {
        self.shared.count_busy_scripts() > 0
    }

    /// The error for clients that a busy script blocks. It names `FUNCTION KILL` if only functions
    /// are busy, and otherwise `SCRIPT KILL`.
    pub(crate) fn busy_script_message(&self) -> &'static str {
        let functions = self.shared.busy_functions.load(Ordering::Relaxed);
        let only_functions = functions > 0 && functions >= self.shared.count_busy_scripts();
        if only_functions { BUSY_FUNCTION } else { BUSY_SCRIPT }
    }

    /// Whether a request that has to wait here would wait for a busy script.
    pub(crate) fn is_blocked_by_busy_script(
        &self,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) -> bool {
        // The shared counters reflect the end of a script immediately.
        self.has_busy_scripts() && {
            let keys = self.engine.request_key_hashes(kind, context);
            self.engine.busy_script_keys.would_block(&self.engine.locks, kind, &context.meta, &keys)
        }
    }

    /// Refuses a request that would wait for a busy script.
    pub(crate) fn respond_busy(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>) {
        let is_exec = request.shipped.as_ref().is_some_and(|shipped| shipped.is_exec());
        let prefix = if is_exec { EXEC_ABORTED } else { "" };
        let line = &[prefix, self.busy_script_message()].concat();
        let prefix = request.kind.takes_locks().then_some(message::BUSY_PREFIX);
        self.refuse_request(from, request, args, (prefix, line), None);
    }

    /// Handles the notice that a script holding keys of this shard is busy: refuses the requests
    /// that wait for them.
    pub(crate) fn on_busy_notice(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        let keys = self.engine.request_key_hashes(request.kind, context).into_iter().collect();
        let (client, writes) = ((from, request.conn), request.meta.spec.writes());
        let keys = (request.kind == RequestKind::ScriptBusy(LockRange::Keys)).then_some(keys);
        self.engine.busy_script_keys.remove_client(client);
        self.engine.busy_script_keys.add(client, writes, keys);
        for waiting in self.engine.locks.cancel_busy_waiters(&self.engine.busy_script_keys) {
            self.respond_busy(waiting.from, &waiting.request, waiting.args.as_args());
        }
        self.serve_lock_waiters(context.now);
    }

    /// Detects scripts that have become busy. Runs on each tick of the periodic timer.
    pub(crate) fn detect_busy_scripts(&mut self, now: TurnTime) {
        let threshold_us = self.config.busy_reply_threshold_ms.saturating_mul(1000);
        for conn in self.ongoing.scripts.running.clone() {
            let Some(script) =
                self.sessions.get_mut(conn).and_then(|session| session.script.as_mut())
            else {
                continue;
            };
            let us = now.mono_us.saturating_sub(script.start_us);
            if script.busy_guard.is_some() || us < threshold_us {
                continue;
            }
            script.busy_guard = Some(BusyScriptGuard::new(&self.shared, script, is_proxy(conn)));
            let command = if script.job.is_function() { "FUNCTION KILL" } else { "SCRIPT KILL" };
            let name = script.job.name();
            tracing::warn!(
                "The script {name} has been running for {} ms. {command} stops it, unless it has \
                 written.",
                us / 1000
            );
            self.announce_busy_script(conn);
        }
    }

    /// Kills the busy functions (or, without `of_functions`, scripts) that have not written. `None`
    /// if no script is busy.
    pub(crate) fn kill_busy_scripts(&mut self, of_functions: bool) -> Option<KillResult> {
        let mut best: Option<KillResult> = None;
        for conn in self.ongoing.scripts.running.clone() {
            let Some(script) =
                self.sessions.get_mut(conn).and_then(|session| session.script.as_mut())
            else {
                continue;
            };
            if script.busy_guard.is_none() {
                continue;
            }
            let is_function = script.job.is_function();
            let result = match script.has_written {
                true => KillResult::Unkillable,
                false if is_function != of_functions => KillResult::WrongKind { is_function },
                false => KillResult::Killed,
            };
            if result == KillResult::Killed {
                script.stop_error = Some(match is_function {
                    true => "ERR Script killed by user with FUNCTION KILL.",
                    false => "ERR Script killed by user with SCRIPT KILL.",
                });
            }
            best = Some(best.map_or(result, |best| best.min(result)));
        }
        best
    }

    /// The longest-running script or function on this core.
    pub(crate) fn longest_running_script(&self, now: TurnTime) -> Option<RunningScript> {
        let running = self.ongoing.scripts.running.iter();
        let running = running.filter_map(|conn| self.sessions.get(*conn)?.script.as_ref());
        let script = running.min_by_key(|script| script.start_us)?;
        let elapsed_ms = now.mono_us.saturating_sub(script.start_us) / 1000;
        Some(RunningScript {
            name: script.job.name().to_owned(),
            is_function: script.job.is_function(),
            is_busy: script.busy_guard.is_some(),
            command: script.command.clone(),
            elapsed_ms,
        })
    }
}
