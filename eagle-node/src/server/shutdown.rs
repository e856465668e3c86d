//! Graceful shutdown. The main thread alone decides its steps; signals and clients only send it
//! requests.
//!
//! ```text
//!   SIGTERM, SHUTDOWN ─▶ a final snapshot ─▶ replicas catch up ─▶ the cores drain ─▶ exit
//!                           │ it fails          │ SHUTDOWN ABORT
//!                           └───────────────────┴─▶ the node resumes
//! ```
//!
//! A later request joins the shutdown in progress. A failed snapshot refuses the requests that need
//! it, and the shutdown goes on if any other is left. The options of `SHUTDOWN` have the same
//! meaning as in Redis 7.2.
//!
//! The primary of a cluster group hands over to a replica ([`crate::cluster::driver`]). Any other
//! primary pauses writes until its replicas have caught up. A replica does not wait for its own.
//!
//! Before the cores drain, forwarded clients get their last replies. Then the link to the primary
//! ends, and everything received is applied. Finally the replication ID and offset are saved to a
//! file ([`crate::datadir::backlog_file`]), from which the next start resumes.
//!
//! A snapshot in progress is cancelled when the cores drain, and its file is removed. Replicas get
//! `shutdown-timeout`, and then slow clients and the backup's last uploads each get it too.
//!
//! A *core* is a thread that serves one shard; it *drains* by answering the requests that it has
//! received. A *pool* is a shard's log file. A *group* is a primary with its replicas.
//! `shared.config()` returns a version number and the configuration.

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, TryRecvError},
    },
    thread,
    time::{Duration, Instant},
};

use super::ServerNode;
use crate::{
    config::PoolMode,
    core::event::{ShutdownOptions, ShutdownReply, ShutdownRequest},
    datadir::{contents, run_record, snapshot},
    discovery::DiscoveryServer,
    file_ops,
    import::{
        known_files::KnownFiles,
        source::{has_imported_files, snapshot_paths},
    },
    os::signal,
    replication::primary::ReplEvent,
    shared::{replication::acks::AckCounter, snapshots::FinalOutcome},
};

/// How often the replicas are asked for their offsets.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the thread checks whether others are done.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum time that the cores get to answer received requests and to sync.
const DRAIN_MIN: Duration = Duration::from_secs(1);
/// The time that they get if a busy script is running. Such a script has written, or it would have
/// been killed. But no client has seen those writes, and a crash would undo them too.
const BUSY_SCRIPT_GRACE: Duration = Duration::from_millis(200);
/// The extension that is repeatedly requested from the supervisor while the final snapshot is
/// written.
const SAVE_TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);
/// How long the node waits for the replication thread to return its backlog.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the node waits for the snapshot thread to remove its file.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a shutdown waits for.
#[derive(Debug, Default)]
enum ShutdownStep {
    /// No shutdown is in progress.
    #[default]
    None,
    /// The end of paused writes, busy scripts and other snapshots, before the final one.
    BeforeSnapshot(SnapshotNeed),
    /// The final snapshot.
    Snapshot(SnapshotNeed),
    /// The answer whether a replica has taken over.
    Handover(Receiver<bool>),
    /// The replicas, with writes paused. This is the last step that can be aborted.
    Replicas { _request: Arc<AckCounter> },
    /// The last replies to forwarded clients.
    Forwarded,
    /// The end of the link to the primary.
    Link(Receiver<()>),
    /// The cores, since this time.
    Draining(Instant),
}

/// How much a request needs a final snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum SnapshotNeed {
    #[default]
    None,
    /// It is only for a Redis that may return to its files. The pools have all data.
    Optional,
    /// For `SAVE` or save points, as in Redis.
    Required,
    /// A pool is unlinked. The snapshot must begin after that was noticed, because writes continue
    /// until then.
    Rescue,
}

/// What decides about the final snapshot, besides the request.
#[derive(Clone, Copy, Debug, Default)]
struct SnapshotFacts {
    is_loading: bool,
    needs_rescue: bool,
    can_save: bool,
    has_save_points: bool,
    may_move_back: bool,
}

impl SnapshotFacts {
    fn need(self, options: ShutdownOptions) -> SnapshotNeed {
        let is_wanted = options.save.unwrap_or(self.has_save_points);
        if options.save == Some(false) || self.is_loading {
            // As in Redis, partly loaded data is never saved: it would replace the loading file.
            SnapshotNeed::None
        } else if self.needs_rescue {
            SnapshotNeed::Rescue
        } else if is_wanted && (self.can_save || !options.is_signal) {
            // After a disk error, a client gets an error, but a supervisor must be able to stop.
            SnapshotNeed::Required
        } else if self.can_save && self.may_move_back {
            SnapshotNeed::Optional
        } else {
            SnapshotNeed::None
        }
    }
}

/// The progress of a shutdown.
#[derive(Debug, Default)]
pub(super) struct ShutdownProgress {
    step: ShutdownStep,
    /// When the step ends in any case. That of `BeforeSnapshot` only applies to `NOSAVE`.
    deadline: Option<Instant>,
    /// The requests that it serves, with the replies that their clients wait for.
    requests: Vec<(ShutdownOptions, ShutdownReply)>,
    /// The greatest need for which a snapshot has begun.
    attempted: SnapshotNeed,
    /// Writes are paused since before that, and it has not failed.
    is_snapshot_complete: bool,
    is_saved: bool,
    has_awaited_replicas: bool,
    /// Everything received over the link was applied.
    is_link_drained: bool,
}

impl ShutdownProgress {
    pub(super) fn is_in_progress(&self) -> bool {
        !matches!(self.step, ShutdownStep::None)
    }

    /// How long the main thread may block.
    pub(super) fn wait_limit(&self) -> Duration {
        match self.step {
            ShutdownStep::None => Duration::MAX,
            ShutdownStep::Replicas { .. } | ShutdownStep::Draining(_) => ACK_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        }
    }

    fn is_saving(&self) -> bool {
        matches!(self.step, ShutdownStep::BeforeSnapshot(_) | ShutdownStep::Snapshot(_))
    }

    fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    fn has_request(&self, test: fn(&ShutdownOptions) -> bool) -> bool {
        self.requests.iter().any(|(options, _)| test(options))
    }

    fn enter(&mut self, step: ShutdownStep, timeout: Option<Duration>) {
        (self.step, self.deadline) = (step, timeout.map(|timeout| Instant::now() + timeout));
    }
}

impl ServerNode {
    /// Starts, joins or aborts a shutdown.
    pub(super) fn on_request(&mut self, request: ShutdownRequest, shutdown: &mut ShutdownProgress) {
        let ShutdownRequest { options, reply } = request;
        let Some(mut options) = options else {
            if shutdown.is_saving() || matches!(shutdown.step, ShutdownStep::Replicas { .. }) {
                tracing::warn!("A client has cancelled the shutdown.");
                self.resume(shutdown);
                reply.accept_abort();
            } else {
                reply.refuse_abort();
            }
            return self.waker.wake_all();
        };
        if options.is_signal && shutdown.has_request(|options| options.save == Some(false)) {
            // A supervisor must not replace the snapshot that an operator wants to keep.
            options.save = Some(false);
        }
        shutdown.requests.push((options, reply));
        if !shutdown.is_in_progress() {
            tracing::warn!("User requested shutdown...");
            self.handles.shared.is_stopping.store(true, Ordering::Release);
            self.choose_step(shutdown);
        } else if let ShutdownStep::BeforeSnapshot(_) = shutdown.step {
            self.pause_for_snapshot(shutdown);
        } else if options.save != Some(false) && !(shutdown.is_saving() || shutdown.is_saved)
            || options.save == Some(true) && !shutdown.is_snapshot_complete
        {
            // An earlier snapshot has failed, or may lack the writes of this client.
            shutdown.attempted = SnapshotNeed::None;
        }
    }

    /// Continues a shutdown, if there is one. Returns false if it gives up on the cores.
    pub(super) fn advance_shutdown(&mut self, shutdown: &mut ShutdownProgress) -> bool {
        let is_overdue = shutdown.is_overdue();
        let is_immediate = shutdown.has_request(|options| options.is_immediate);
        match &shutdown.step {
            ShutdownStep::None => {}
            &(ShutdownStep::BeforeSnapshot(need) | ShutdownStep::Snapshot(need))
                if self.is_snapshot_prevented(need, shutdown) =>
            {
                self.handles.shared.snapshots.cancel_final();
                self.on_snapshot_failed(need, shutdown);
            }
            &ShutdownStep::BeforeSnapshot(need) => self.try_begin_snapshot(need, shutdown),
            &ShutdownStep::Snapshot(need) => self.wait_for_snapshot(need, shutdown),
            ShutdownStep::Handover(_) | ShutdownStep::Replicas { .. } if is_immediate => {
                self.choose_step(shutdown);
            }
            ShutdownStep::Handover(handover) => match handover.try_recv() {
                // This node has replicated the new primary since, so that has all writes.
                Ok(true) => self.choose_step(shutdown),
                Err(TryRecvError::Empty) if !is_overdue => {}
                _ => self.flush_replicas(shutdown),
            },
            ShutdownStep::Replicas { .. } => self.wait_for_replicas(shutdown),
            ShutdownStep::Forwarded => self.wait_for_forwarded(shutdown),
            ShutdownStep::Link(closed) => {
                shutdown.is_link_drained = closed.recv_timeout(POLL_INTERVAL).is_ok();
                if shutdown.is_link_drained || is_overdue {
                    self.drain_cores(shutdown);
                }
            }
            ShutdownStep::Draining(since) => {
                let has_busy_script = self.handles.shared.count_busy_scripts() > 0;
                if has_busy_script && since.elapsed() >= BUSY_SCRIPT_GRACE {
                    tracing::warn!("A script is still running. What it has written is not kept.");
                    return false;
                } else if is_overdue {
                    tracing::warn!(
                        "Not all requests were answered within shutdown-timeout, exiting anyway"
                    );
                    return false;
                }
            }
        }
        true
    }

    /// Begins the first step that the requests still need.
    fn choose_step(&mut self, shutdown: &mut ShutdownProgress) {
        let needs = shutdown.requests.iter().map(|(options, _)| self.snapshot_need(*options));
        if let Some(need) = needs.max().filter(|need| *need > shutdown.attempted) {
            return self.prepare_snapshot(need, shutdown);
        }
        let timeout = self.shutdown_timeout();
        self.supervisor.notify_stopping(timeout);
        let cluster = self.job_context.cluster.as_ref();
        if std::mem::replace(&mut shutdown.has_awaited_replicas, true)
            || shutdown.has_request(|options| options.is_immediate)
            || timeout.is_zero()
        {
            // The replies to forwarded clients need this node's acknowledgements.
            self.discovery.iter().for_each(DiscoveryServer::stop_forwarding);
            shutdown.enter(ShutdownStep::Forwarded, Some(timeout.max(DRAIN_MIN)));
            self.wait_for_forwarded(shutdown);
        } else if let Some(handover) = cluster.and_then(|it| it.start_shutdown_handover(timeout)) {
            tracing::info!("A replica takes over before this node stops");
            shutdown.enter(ShutdownStep::Handover(handover), Some(2 * timeout));
        } else {
            self.flush_replicas(shutdown);
        }
    }

    /// Ends a shutdown that was aborted, or has no request left.
    fn resume(&mut self, shutdown: &mut ShutdownProgress) {
        self.handles.shared.snapshots.cancel_final();
        self.handles.shared.is_stopping.store(false, Ordering::Release);
        signal::on_shutdown_cancelled();
        self.handles.shutdown.requesters.lock().iter_mut().for_each(|it| it.clear());
        self.handles.shutdown.for_shutdown.set(false);
        std::mem::take(shutdown).requests.iter().for_each(|(_, reply)| reply.refuse());
        self.waker.wake_all();
        self.supervisor.notify_resumed();
    }

    fn snapshot_need(&self, options: ShutdownOptions) -> SnapshotNeed {
        let shared = &self.handles.shared;
        self.check_pool_names();
        let facts = SnapshotFacts {
            is_loading: shared.loading.is_loading(),
            needs_rescue: shared.needs_rescue_snapshot(),
            can_save: shared.integrity.can_save(),
            has_save_points: !shared.config().1.save.is_empty(),
            may_move_back: self.may_move_back(),
        };
        facts.need(options)
    }

    /// Whether a snapshot may pause writes that the pools would keep. That would delay a member's
    /// handover, or stop a primary's stream.
    fn is_standalone_primary(&self) -> bool {
        let config = self.handles.shared.config().1;
        config.replica.is_primary() && !config.cluster.has_control_plane()
    }

    /// Whether a Redis may return to the folder, and would lack what only the pools have.
    fn may_move_back(&self) -> bool {
        let (config, is_standalone) =
            (self.handles.shared.config().1, self.is_standalone_primary());
        // The next start must find a file that the operator has put there.
        let is_placed = run_record::replaced_snapshot(&snapshot_paths(&config)[1]).is_some();
        self.pools.is_some() && is_standalone && !is_placed && has_imported_files(&config)
    }

    fn prepare_snapshot(&mut self, need: SnapshotNeed, shutdown: &mut ShutdownProgress) {
        tracing::warn!("Writing a last snapshot for the shutdown.");
        shutdown.enter(
            ShutdownStep::BeforeSnapshot(need),
            Some(self.shutdown_timeout().max(DRAIN_MIN)),
        );
        self.extend_stop_timeout(shutdown);
        if self.is_snapshot_prevented(need, shutdown) {
            return self.on_snapshot_failed(need, shutdown);
        }
        self.handles.shared.snapshots.want_final();
        self.cancel_snapshot();
        self.pause_for_snapshot(shutdown);
    }

    fn pause_for_snapshot(&self, shutdown: &ShutdownProgress) {
        let shared = &self.handles.shared;
        // Without pools, writes after the snapshot would be lost. Whoever says `SAVE` may use it
        // without them too.
        if shared.config().1.pool == PoolMode::None
            || shared.integrity.has_unlinked_pool()
            || self.may_move_back()
            || self.is_standalone_primary() && shutdown.has_request(|it| it.save == Some(true))
        {
            self.handles.shutdown.for_shutdown.set(true);
        }
        self.waker.wake_all();
    }

    /// Whether the final snapshot cannot succeed, or `NOSAVE` must not wait for it. After a disk
    /// error, only a rescue can succeed.
    fn is_snapshot_prevented(&self, need: SnapshotNeed, shutdown: &ShutdownProgress) -> bool {
        let shared = &self.handles.shared;
        need < SnapshotNeed::Rescue && !shared.integrity.can_save()
            || shared.loading.is_loading()
            || shutdown.has_request(|options| options.save == Some(false) && options.is_immediate)
            || (shared.count_busy_scripts() > 0 || shutdown.is_overdue())
                && shutdown.has_request(|options| options.save == Some(false))
    }

    fn try_begin_snapshot(&mut self, need: SnapshotNeed, shutdown: &mut ShutdownProgress) {
        let (shared, pause) = (&self.handles.shared, &self.handles.shutdown.for_shutdown);
        shared.snapshots.in_progress().into_iter().for_each(|other| shared.snapshots.abort(other));
        if (!pause.is_on() || pause.are_all_quiescent(self.cores))
            && shared.count_busy_scripts() == 0
            && shared.snapshots.begin_final(self.handles.clock.now().unix.0)
        {
            (shutdown.attempted, shutdown.is_snapshot_complete) = (need, pause.is_on());
            shutdown.enter(ShutdownStep::Snapshot(need), None);
            self.waker.wake_all();
        }
    }

    fn wait_for_snapshot(&mut self, need: SnapshotNeed, shutdown: &mut ShutdownProgress) {
        match self.handles.shared.snapshots.final_outcome() {
            None => {}
            Some(FinalOutcome::Postponed) => {
                self.handles.shared.snapshots.want_final();
                shutdown.enter(
                    ShutdownStep::BeforeSnapshot(need),
                    Some(self.shutdown_timeout().max(DRAIN_MIN)),
                );
            }
            Some(FinalOutcome::Failed) => self.on_snapshot_failed(need, shutdown),
            Some(FinalOutcome::Saved) => {
                tracing::warn!("shutting down: the final snapshot is on disk");
                shutdown.is_saved = true;
                self.choose_step(shutdown);
            }
        }
    }

    /// Refuses the requests that needed the snapshot. One that now needs a rescue gets that first.
    fn on_snapshot_failed(&mut self, need: SnapshotNeed, shutdown: &mut ShutdownProgress) {
        (shutdown.attempted, shutdown.is_snapshot_complete) = (shutdown.attempted.max(need), false);
        let is_refused = |(options, _): &mut (ShutdownOptions, _)| {
            let refused = SnapshotNeed::Required..=need.max(SnapshotNeed::Required);
            !options.is_forced && refused.contains(&self.snapshot_need(*options))
        };
        let refused = Vec::from_iter(shutdown.requests.extract_if(.., is_refused));
        if shutdown.requests.is_empty() {
            tracing::warn!("The last snapshot failed, so the server keeps running.");
            self.resume(shutdown);
        } else {
            tracing::warn!("The last snapshot failed. The shutdown is forced.");
            self.choose_step(shutdown);
        }
        refused.iter().for_each(|(_, reply)| reply.refuse());
        self.waker.wake_all();
    }

    /// Asks the supervisor for more time while the final snapshot is written.
    pub(super) fn extend_stop_timeout(&mut self, shutdown: &ShutdownProgress) {
        if shutdown.is_saving() {
            self.supervisor.notify_stopping(SAVE_TIMEOUT_EXTENSION);
        }
    }

    /// Waits for the replicas to catch up, if there are any.
    fn flush_replicas(&mut self, shutdown: &mut ShutdownProgress) {
        let shared = &self.handles.shared;
        // On a replica, the pause would also stop the primary's stream halfway.
        if shared.replicas.acking_replicas() == 0 || !shared.config().1.replica.is_primary() {
            return self.choose_step(shutdown);
        }
        tracing::info!("Waiting for replicas to catch up, with writes paused.");
        self.handles.shutdown.for_shutdown.set(true);
        self.waker.wake_all();
        let step = ShutdownStep::Replicas { _request: self.request_replica_acks() };
        shutdown.enter(step, Some(self.shutdown_timeout()));
    }

    fn shutdown_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.handles.shared.config().1.shutdown_timeout_s))
    }

    /// Requests the replicas' offsets. The required count can never be reached.
    fn request_replica_acks(&self) -> Arc<AckCounter> {
        // `false`: as for `WAIT`, the replicas need not have synced.
        let acks = AckCounter::new(usize::MAX, false);
        // The thread only exits with the process.
        self.handles.replicas.send(ReplEvent::WaitRequest(acks.clone()));
        acks
    }

    /// Continues the shutdown once the replicas have caught up or timed out.
    fn wait_for_replicas(&mut self, shutdown: &mut ShutdownProgress) {
        let replicas = &self.handles.shared.replicas;
        // Whether the pause of writes has taken effect on every core.
        let is_quiescent = self.handles.shutdown.for_shutdown.are_all_quiescent(self.cores);
        if !(is_quiescent && replicas.are_all_caught_up() || shutdown.is_overdue()) {
            shutdown.step = ShutdownStep::Replicas { _request: self.request_replica_acks() };
            return;
        }
        let (all, caught_up) = (replicas.acking_replicas(), replicas.caught_up_count());
        tracing::info!("Stopping with {caught_up} of {all} replicas caught up.");
        self.choose_step(shutdown);
    }

    /// Ends the link to the primary once forwarded clients have their replies.
    fn wait_for_forwarded(&mut self, shutdown: &mut ShutdownProgress) {
        if !self.discovery.iter().any(DiscoveryServer::is_forwarding) || shutdown.is_overdue() {
            let step = ShutdownStep::Link(self.job_context.replica_controller.shut_down());
            // A replica that has paused writes for its snapshot applies nothing more.
            let is_stalled = self.handles.shutdown.for_shutdown.is_on()
                && !self.handles.shared.config().1.replica.is_primary();
            let timeout = self.shutdown_timeout().max(DRAIN_MIN);
            shutdown.enter(step, Some(if is_stalled { ACK_POLL_INTERVAL } else { timeout }));
        }
    }

    /// Lets the cores serve the received requests and exit.
    fn drain_cores(&mut self, shutdown: &mut ShutdownProgress) {
        let timeout = self.shutdown_timeout().max(DRAIN_MIN);
        shutdown.enter(ShutdownStep::Draining(Instant::now()), Some(timeout));
        self.cancel_snapshot();
        self.job_context.loopback.close();
        self.handles.shutdown.draining.store(true, Ordering::Release);
        self.waker.wake_all();
        if let Some(cluster) = &self.job_context.cluster {
            cluster.shut_down();
        }
    }

    /// The last steps, after the cores have exited.
    pub(super) fn finish_shutdown(&mut self, shutdown: &ShutdownProgress) {
        // Later writes are sent within the rest of shutdown-timeout.
        while !self.handles.shared.replicas.is_stream_sent() && !shutdown.is_overdue() {
            thread::sleep(POLL_INTERVAL);
        }
        if shutdown.is_link_drained {
            self.save_replication_state();
        }
        self.job_context.cluster.iter().for_each(|cluster| cluster.publisher.finish());
        if let Some(backup) = &self.backup {
            let timeout = self.shutdown_timeout().max(DRAIN_MIN);
            self.supervisor.notify_stopping(timeout);
            backup.shut_down(timeout);
            if shutdown.is_saved {
                contents::record_final_snapshot(&self.handles.shared);
            }
        }
        self.remove_unfinished_snapshot();
        self.record_stop();
        self.handles.listeners.load().remove_unix_socket();
        if let Some(recorder) = &mut self.status_recorder {
            recorder.record_stop();
        }
        tracing::warn!("EagleDB has stopped.");
    }

    /// Whether all cores have exited with their data in their pools.
    fn are_pools_synced(&self) -> bool {
        self.handles.shutdown.persisted_cores.load(Ordering::Acquire) == self.cores
    }

    /// Records for the next start how this run has ended.
    fn record_stop(&mut self) {
        let (shared, config) = (&self.handles.shared, self.handles.shared.config().1);
        self.check_pool_names();
        if shared.integrity.has_unlinked_pool() {
            // Any pools that the next start finds lack the data of the snapshots.
            if let Err(error) = file_ops::optional(KnownFiles::read(&config).disown()) {
                tracing::warn!("The record of written snapshots cannot be updated: {error}");
            }
        } else if self.are_pools_synced()
            && let Some(pools) = &mut self.pools
        {
            let has_keys = self.handles.shutdown.has_persisted_keys.load(Ordering::Acquire);
            if let Err(error) = pools.end_run(shared, has_keys) {
                tracing::warn!("The next start takes this stop for a crash: {error}");
            }
        }
    }

    /// Closes the pools, and saves the replication ID and offset, if all data is synced.
    fn save_replication_state(&mut self) {
        let (is_synced, integrity) = (self.are_pools_synced(), &self.handles.shared.integrity);
        let Some(pools) = self.pools.as_mut().filter(|_| is_synced) else { return };
        // First, because the other files record when the pools were modified.
        if let Err(error) = pools.record_clean_shutdown() {
            tracing::warn!("{error}");
            integrity.has_storage_failed.fetch_or(!integrity.has_unlinked_pool(), Ordering::AcqRel);
        }
        // In a cluster, the recorder keeps a file of how far the pools are written.
        if let Some(recorder) =
            self.job_context.cluster.as_ref().and_then(|of| of.position_recorder.as_ref())
        {
            recorder.close();
        }
        let (sender, receiver) = mpsc::channel();
        self.handles.replicas.send(ReplEvent::Shutdown(sender));
        if let Ok(Some(backlog)) = receiver.recv_timeout(BACKLOG_TIMEOUT) {
            pools.save_backlog(&backlog);
        }
    }

    /// Cancels the snapshot in progress. The previous snapshot is kept.
    fn cancel_snapshot(&self) {
        if let Some(number) = self.handles.shared.snapshots.in_progress() {
            tracing::warn!(
                "A snapshot was being written. It is cancelled, and the previous one is kept."
            );
            self.handles.shared.snapshots.abort(number);
        }
    }

    /// The snapshot thread removes the file itself, unless its disk hangs.
    fn remove_unfinished_snapshot(&self) {
        let deadline = Instant::now() + REMOVE_TIMEOUT;
        while let Some(number) = self.handles.shared.snapshots.in_progress()
            && Instant::now() < deadline
        {
            self.handles.shared.snapshots.abort(number);
            thread::sleep(POLL_INTERVAL);
        }
        snapshot::remove_unfinished(&self.handles.shared.config().1);
    }
}

#[cfg(test)]
mod tests {
    use super::{SnapshotNeed as Need, *};

    #[test]
    fn the_final_snapshot_follows_from_the_request_and_the_node() {
        // The columns are a signal, SHUTDOWN, SHUTDOWN SAVE and SHUTDOWN NOSAVE.
        let plain = SnapshotFacts { can_save: true, ..SnapshotFacts::default() };
        let saving = SnapshotFacts { has_save_points: true, ..plain };
        let failed = SnapshotFacts { can_save: false, ..saving };
        let (none, required) = (Need::None, Need::Required);
        for (facts, needs) in [
            (plain, [none, none, required]),
            (saving, [required; 3]),
            (failed, [none, required, required]),
            (SnapshotFacts { needs_rescue: true, ..failed }, [Need::Rescue; 3]),
            (SnapshotFacts { is_loading: true, needs_rescue: true, ..saving }, [none; 3]),
            (
                SnapshotFacts { may_move_back: true, ..plain },
                [Need::Optional, Need::Optional, required],
            ),
        ] {
            let requests = [(true, None), (false, None), (false, Some(true)), (false, Some(false))];
            let found = requests.map(|(is_signal, save)| {
                facts.need(ShutdownOptions { save, is_signal, ..ShutdownOptions::default() })
            });
            assert_eq!((&found[..3], found[3]), (&needs[..], none), "{facts:?}");
        }
    }
}
