//! Attributes measurements to commands: for the command statistics, the slow log and hot keys.
//! `metrics::timing` and `metrics::call_times` describe what is measured.

use std::{ops::Range, sync::atomic::Ordering::Relaxed};

use eagle_resp::{Args, ArgsBatch};
use eagle_shard::spec::{CommandFlags, CommandRunner, CommandSpec};

use crate::{
    core::{
        Core,
        call::NodeHandler,
        connection::Session,
        dispatch::context::{DecodedRequest, DispatchFlow},
        metrics::{
            CoreMetrics,
            call_times::CallTimer,
            hot_keys::HotKeys,
            slowlog::{self, CommandLogEntry, CommandLogKind},
            timing::{CommandCost, SlowlogPart, uses_only_session},
        },
        transaction::fan_out::{FanOut, FanOutTable},
    },
    engine::{
        latency_events::LatencyEvent,
        request::{PeerRequest, ReplyUse, RequestId, RequestKind, RequestMeta},
    },
    origin::{self, ConnId, CoreId, TurnTime},
    table::{CommandRow, FoundCommand},
};

impl Session {
    /// A count that grows when a command is dispatched and continues elsewhere or later.
    #[inline]
    pub(super) fn unfinished_count(&self) -> isize {
        self.replies.pending_count() as isize - self.turn.gated_replies as isize
    }
}

impl Core {
    /// Ends a sample of the current session, and logs a costly command. `sample` holds the requests
    /// executed since the last clock read.
    #[inline]
    pub(crate) fn end_sample(
        &mut self,
        session: &Session,
        sample: &SampledBatch<'_>,
        end_reason: SampleEnd,
        now: TurnTime,
    ) {
        let bytes_max = sample.bytes.len() + sample.streamed_bytes + sample.reply_bytes;
        if let Some(ns) = self.metrics.timing.take_sample(bytes_max) {
            self.record_sample(session, sample, end_reason, ns, now);
        }
    }

    #[cold]
    fn record_sample(
        &mut self,
        session: &Session,
        sample: &SampledBatch<'_>,
        end_reason: SampleEnd,
        ns: u64,
        now: TurnTime,
    ) {
        let args = |index: usize| sample.requests.args(index, sample.bytes);
        let last = sample.range.end - 1;
        let largest =
            || sample.range.clone().max_by_key(|index| args(*index).bytes_len()).unwrap_or(last);
        let (index, cost) = match end_reason {
            SampleEnd::CommandDone => {
                let request_bytes = slowlog::request_bytes(args(last), sample.streamed_bytes);
                (last, CommandCost { ns, request_bytes, reply_bytes: sample.reply_bytes })
            }
            SampleEnd::BatchDone => (largest(), CommandCost::from_ns(ns)),
            SampleEnd::Unfinished => return,
        };
        if let FoundCommand::Command(row) = sample.decoded[index].lookup {
            // A script records its own cost.
            if !matches!(self.handler_of(row), Some(NodeHandler::Script { .. })) {
                self.metrics.hot_keys.record_key_cost(row.spec, args(index), cost);
            }
            if self.metrics.timing.is_costly(cost) && session.script.is_none() {
                let logged_args = slowlog::logged_args(
                    &self.config,
                    row.spec,
                    args(index),
                    sample.streamed_bytes,
                );
                self.log_costly_command(
                    row.spec,
                    &logged_args,
                    cost,
                    (session.conn, Some(session)),
                    now,
                );
            }
        }
    }

    /// Records a script that was suspended, with the time from its start to its end. No sample
    /// covers that time.
    pub(crate) fn record_suspended_script(
        &mut self,
        session: &Session,
        (row, args): (&CommandRow, Args<'_>),
        (timer, reply_bytes): (CallTimer, usize),
        now: TurnTime,
    ) {
        let ns = self.metrics.call_times.elapsed_ns(timer);
        self.metrics.stats.record_call_time(row, ns);
        let cost = CommandCost { ns, request_bytes: slowlog::request_bytes(args, 0), reply_bytes };
        if self.metrics.timing.is_costly(cost) {
            let logged_args = slowlog::logged_args(&self.config, row.spec, args, 0);
            let client = (session.conn, Some(session));
            self.log_costly_command(row.spec, &logged_args, cost, client, now);
        }
    }

    /// Records a costly command in each log whose threshold it reaches. `executing` is its
    /// session, if that is not in the table now.
    fn log_costly_command(
        &mut self,
        spec: &CommandSpec,
        logged_args: &[Vec<u8>],
        cost: CommandCost,
        (conn, executing): (ConnId, Option<&Session>),
        now: TurnTime,
    ) {
        let session = executing.or_else(|| self.sessions.get(conn));
        let event = if spec.flags.contains(CommandFlags::FAST) {
            LatencyEvent::FastCommand
        } else {
            LatencyEvent::Command
        };
        self.engine.record_latency(event, cost.ns / 1000, now);
        // The commands with which `MIGRATE` reads its keys do not come from a client.
        if spec.flags.contains(CommandFlags::SKIP_SLOWLOG)
            || session.is_some_and(Session::acts_for_lock_holder)
        {
            return;
        }
        for kind in CommandLogKind::ALL {
            let amount = cost.amount(kind);
            if kind.threshold(&self.config).is_none_or(|threshold| amount < threshold) {
                continue;
            }
            let entry = CommandLogEntry {
                id: self.shared.next_log_id(kind as usize),
                unix_s: now.unix.0 / 1000,
                amount,
                args: logged_args.to_vec(),
                client: session
                    .map(|session| origin::remote_address(&session.peer))
                    .unwrap_or_default(),
                name: session
                    .map(|session| logged_name(&session.identity.name))
                    .unwrap_or_default(),
            };
            self.metrics.command_logs[kind as usize].push(entry, kind.len_max(&self.config));
        }
    }

    /// Ends the sample of a request from core `from` that was served here, given the sizes of the
    /// message and the reply. A costly one is reported to the client's core.
    #[inline]
    pub(crate) fn end_peer_sample(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        [message_bytes, reply_bytes]: [usize; 2],
    ) {
        if let Some(ns) = self.metrics.timing.take_sample(message_bytes + reply_bytes) {
            self.report_costly_part(from, request, args, (ns, reply_bytes));
        }
    }

    #[cold]
    pub(crate) fn report_costly_part(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        (ns, reply_bytes): (u64, usize),
    ) {
        let is_command_part = matches!(
            request.kind,
            RequestKind::RunLocked
                | RequestKind::TryLockAndRun(_)
                | RequestKind::RunBlocking
                | RequestKind::NodeCommand
        );
        if !is_command_part && !request.kind.is_single_command() {
            return;
        }
        let cost = CommandCost { ns, request_bytes: slowlog::request_bytes(args, 0), reply_bytes };
        // A proxy session has recorded a shipped transaction.
        if request.shipped.is_none() {
            self.record_part_cost(&request.meta, args, cost);
        }
        if !self.metrics.timing.is_costly(cost) || self.ongoing.proxies.is_suspended(from, request)
        {
            return;
        }
        let logged_args = match request.request_id {
            RequestId::Reply { .. } => {
                slowlog::logged_args(&self.config, request.meta.spec, args, 0)
            }
            RequestId::FanOut { .. } => Vec::new(),
        };
        let part = SlowlogPart {
            request_id: request.request_id,
            conn: request.conn,
            spec: request.meta.spec,
            cost,
            logged_args,
        };
        self.peers.links[from.index()].outbox.growing().slowlog_parts.push(part);
    }

    /// Records a costly part that another core executed for one of this core's clients.
    pub(crate) fn on_slowlog_part(&mut self, part: &SlowlogPart, now: TurnTime) {
        match part.request_id {
            // It arrives before the response, so the fan-out still exists, unless a blocked client
            // has been served since.
            RequestId::FanOut { fan_out, .. } => {
                if let Some(fan_out) = self.ongoing.fan_outs.get_mut(fan_out as usize) {
                    fan_out.add_slow_time(Some(part.cost.ns));
                }
            }
            RequestId::Reply { .. } => {
                let client = (part.conn, None);
                self.log_costly_command(part.spec, &part.logged_args, part.cost, client, now);
            }
        }
    }

    /// Records a finished multi-core command if it was costly, given the size of its reply.
    pub(crate) fn log_costly_fan_out(
        &mut self,
        fan_out: &FanOut,
        reply_bytes: usize,
        now: TurnTime,
    ) {
        let (args, request_bytes_max) = (fan_out.args.as_args(), fan_out.args.memory_bytes());
        let cost = CommandCost { ns: fan_out.slow_ns.unwrap_or(0), request_bytes: 0, reply_bytes };
        let is_large = request_bytes_max.max(reply_bytes) >= self.metrics.timing.report_from_bytes;
        if is_large || fan_out.slow_ns.is_some() && self.metrics.timing.is_costly(cost) {
            let cost = CommandCost { request_bytes: slowlog::request_bytes(args, 0), ..cost };
            let logged_args = slowlog::logged_args(&self.config, fan_out.meta.spec, args, 0);
            let client = (fan_out.conn, None);
            self.log_costly_command(fan_out.meta.spec, &logged_args, cost, client, now);
        }
    }

    /// Adds the time that this core spent on its own part of a fan-out, or on building the reply.
    pub(crate) fn end_fan_out_sample(&mut self, fan_out: u32, meta: &RequestMeta, args: Args<'_>) {
        let ns = self.metrics.timing.take_sample(0);
        self.ongoing.fan_outs[fan_out as usize].add_slow_time(ns);
        if let Some(ns) = ns {
            let request_bytes = slowlog::request_bytes(args, 0);
            self.record_part_cost(meta, args, CommandCost { ns, request_bytes, reply_bytes: 0 });
        }
    }

    /// Attributes a shard's work to its keys. The calls of a script cause no network traffic.
    fn record_part_cost(&mut self, meta: &RequestMeta, args: Args<'_>, cost: CommandCost) {
        let is_call = matches!(meta.reply_use, ReplyUse::Script | ReplyUse::WritingScript);
        let cost = if is_call { CommandCost::from_ns(cost.ns) } else { cost };
        self.metrics.hot_keys.record_key_cost(meta.spec, args, cost);
    }

    /// Ends the measurement of a command that this core has dispatched. `pending_before` is the
    /// session's number of pending replies before it.
    #[inline(always)]
    pub(crate) fn end_dispatch_timer(
        &mut self,
        session: &mut Session,
        (row, args): (&'static CommandRow, Args<'_>),
        timer: Option<CallTimer>,
        (flow, pending_before): (DispatchFlow, isize),
    ) {
        let is_finished = flow == DispatchFlow::Next
            && session.unfinished_count() <= pending_before
            || session.is_preparing();
        if let Some(timer) = timer
            && (!is_finished
                || matches!(row.spec.run, CommandRunner::Node) && !uses_only_session(row.spec))
        {
            return self.end_long_dispatch_timer(session, row, timer, is_finished);
        }
        if is_finished {
            let ns = self.metrics.call_times.stop_call(row, args, timer);
            session.activity.call_ns += ns;
            self.metrics.stats.record_call_time(row, ns);
        }
    }

    fn end_long_dispatch_timer(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        timer: CallTimer,
        is_finished: bool,
    ) {
        let is_script = matches!(self.handler_of(row), Some(NodeHandler::Script { .. }));
        let is_exec = matches!(self.handler_of(row), Some(NodeHandler::Transaction));
        let fan_out = self.metrics.call_times.new_fan_out.take().filter(|index| {
            self.ongoing.fan_outs.get(*index as usize).is_some_and(|new| new.conn == session.conn)
        });
        session.activity.call_ns += self.metrics.call_times.own_ns(timer);
        match (is_script || is_exec && is_finished, &mut session.script) {
            (true, _) if is_finished => self.metrics.record_elapsed(row, Some(timer)),
            (true, Some(script)) => script.timer = Some(timer),
            (true, None) => {}
            (false, _) => {
                let ns = self.metrics.call_times.stop(timer);
                match fan_out {
                    _ if is_finished => self.metrics.stats.record_call_time(row, ns),
                    Some(index) => self.ongoing.fan_outs.add_part_time(index, ns),
                    None => {}
                }
            }
        }
    }

    /// Ends the measurement from `start_request_timer`. The time of a fan-out part is sent to the
    /// fan-out's core before the response.
    #[inline]
    pub(crate) fn end_request_timer(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        timer: Option<CallTimer>,
    ) {
        let times = &mut self.metrics.call_times;
        let row = times.row_of(request.meta.spec);
        let ns = match row {
            Some(row) => times.stop_call(row, args, timer),
            None => timer.map_or(0, |timer| times.stop(timer)),
        };
        if row.is_none() {
            // It is the server's own work, and may have no response.
        } else if from != self.id {
            self.peers.links[from.index()].outbox.growing().add_client_time(request.conn, ns);
        } else if let Some(session) = self.sessions.get_mut(request.conn) {
            session.activity.call_ns += ns;
        }
        match request.request_id {
            RequestId::Reply { .. } => {
                row.into_iter().for_each(|row| self.metrics.stats.record_call_time(row, ns));
            }
            RequestId::FanOut { fan_out, .. } => {
                if from == self.id {
                    self.ongoing.fan_outs.add_part_time(fan_out, ns);
                } else {
                    self.peers.links[from.index()].outbox.growing().part_times.push((fan_out, ns));
                }
            }
        }
    }

    /// Runs a step of a fan-out, and adds its time to the fan-out's.
    pub(crate) fn time_step(&mut self, index: u32, step: impl FnOnce(&mut Self)) {
        let is_timed = self.ongoing.fan_outs[index as usize].call_ns.is_some();
        let timer = is_timed.then(|| self.metrics.call_times.start());
        let outer = std::mem::replace(&mut self.metrics.call_times.step, timer);
        step(self);
        if let Some(timer) = std::mem::replace(&mut self.metrics.call_times.step, outer) {
            let ns = self.metrics.call_times.stop(timer);
            self.ongoing.fan_outs.add_part_time(index, ns);
        }
    }

    /// Adds the duration of a sliced command to its statistics and the slow log. Its attempt in one
    /// piece has counted as the call.
    pub(crate) fn report_sliced_command(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        cost: (u64, usize),
    ) {
        if let Some(row) = self.metrics.call_times.row_of(request.meta.spec) {
            self.metrics.stats.add_call_time(row, cost.0);
        }
        self.report_costly_part(from, request, args, cost);
    }

    /// Calls `update` with the hot key trackers and the process's user and system CPU time.
    /// While one of them runs, each command is timed.
    pub(crate) fn with_hot_keys<T>(
        &mut self,
        update: impl FnOnce(&mut HotKeys, [u64; 2]) -> T,
    ) -> T {
        let cpu_us = [&self.shared.cpu_user_us, &self.shared.cpu_system_us];
        let result = update(&mut self.metrics.hot_keys, cpu_us.map(|us| us.load(Relaxed)));
        self.metrics.timing.configure(&self.config, self.metrics.hot_keys.is_on());
        result
    }

    /// The periodic work of hot key tracking.
    pub(crate) fn poll_hot_keys(&mut self, now: TurnTime) {
        let is_shown = self.shared.hot_keys_until_us.load(Relaxed) > now.mono_us;
        self.with_hot_keys(|hot_keys, cpu_us| hot_keys.poll(is_shown, now, cpu_us));
        self.metrics.hot_keys.scan_key_sizes(&self.engine.shard, now);
    }
}

/// The reason why a sample ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SampleEnd {
    /// Its last command finished.
    CommandDone,
    /// The batch ended.
    BatchDone,
    /// Its last command was refused, or continues on another core or later.
    Unfinished,
}

/// The requests of a batch that were executed since the last clock read.
pub(crate) struct SampledBatch<'a> {
    pub decoded: &'a [DecodedRequest],
    pub requests: &'a ArgsBatch,
    pub bytes: &'a [u8],
    /// Bytes of the longest argument that were streamed to the log.
    pub streamed_bytes: usize,
    pub range: Range<usize>,
    /// Bytes of the last reply in it.
    pub reply_bytes: usize,
}

impl<'a> SampledBatch<'a> {
    /// An empty range of a batch.
    #[inline]
    pub(crate) fn new(
        decoded: &'a [DecodedRequest],
        requests: &'a ArgsBatch,
        bytes: &'a [u8],
        streamed_bytes: usize,
    ) -> Self {
        Self { decoded, requests, bytes, streamed_bytes, range: 0..0, reply_bytes: 0 }
    }

    /// The given range of the same batch.
    #[inline]
    pub(crate) fn with_range(&self, range: Range<usize>, reply_bytes: usize) -> Self {
        Self { range, reply_bytes, ..*self }
    }
}

/// A prefix of a client's name, for a log entry that outlives the client.
fn logged_name(name: &[u8]) -> Vec<u8> {
    const BYTES_MAX: usize = 1 << 10;
    name[..name.len().min(BYTES_MAX)].to_vec()
}

impl FanOutTable {
    /// Adds to the time of a fan-out. A blocked client's fan-out may have ended meanwhile.
    pub(crate) fn add_part_time(&mut self, index: u32, ns: u64) {
        let fan_out = self.get_mut(index as usize);
        if let Some(total_ns) = fan_out.and_then(|fan_out| fan_out.call_ns.as_mut()) {
            *total_ns += ns;
        }
    }
}

impl CoreMetrics {
    /// Records the time of a completed fan-out, including the step that built the reply.
    pub(crate) fn record_fan_out_time(&mut self, fan_out: &FanOut) {
        let Some(parts_ns) = fan_out.call_ns else { return };
        let times = &mut self.call_times;
        let step_ns = times.step.take().map_or(0, |timer| times.stop(timer));
        let Some(row) = times.row_of(fan_out.meta.spec) else { return };
        self.stats.record_call_time(row, parts_ns + step_ns);
    }
}
