//! Graceful shutdown, driven by the main thread.
//!
//! ```text
//!   SIGTERM, SHUTDOWN ─▶ a final snapshot, if there are save points
//!     ├─▶ writes are paused until all replicas have caught up ───────────┐
//!     │     └─▶ SHUTDOWN ABORT: the node resumes                         │
//!     └─▶ no replica, SHUTDOWN NOW, shutdown-timeout 0 ──────────────────┴─▶ the cores drain ─▶ exit
//! ```
//!
//! The primary of a cluster group first hands over to a replica ([`crate::cluster::driver`]).
//!
//! Before the cores drain, forwarded clients get their last replies. Then the link to the primary
//! ends, and everything received is applied. A replica does not wait for its own replicas. Finally
//! the replication ID and offset are saved to a file ([`crate::datadir::backlog_file`]), from which
//! the next start resumes.
//!
//! A snapshot in progress is cancelled when the cores drain, and its file is removed. Replicas get
//! `shutdown-timeout`, and then slow clients and the backup's last uploads each get it too.
//!
//! The options of `SHUTDOWN` have the same meaning as in Redis 7.2.
//!
//! A *core* is a thread that serves one shard; it *drains* by answering the requests that it has
//! received. A *pool* is a shard's log file. A *group* is a primary with its replicas.
//! `shared.config()` returns a version number and the configuration.

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use super::{MainEvent, PROBE_INTERVAL, REFRESH_INTERVAL, ServerNode, restart};
use crate::{
    audit::AuditTimer,
    config::PoolMode,
    core::{event::ShutdownMode, idle::IDLE_TICK_US},
    datadir::{contents, pool_names, run_record, scrub_file::ScrubFileWriter, snapshot},
    discovery::DiscoveryServer,
    file_ops,
    import::{
        known_files::KnownFiles,
        source::{has_imported_files, snapshot_paths},
    },
    log,
    os::{
        allocator::HeapTrimmer,
        host::{self, memory_monitor::MemoryMonitor},
        signal,
        start_error::StartError,
        tls::loaded::TlsReloader,
    },
    replication::primary::ReplEvent,
    shared::{replication::acks::AckCounter, shutdown::RestartReason, snapshots::SnapshotState},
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

/// The progress of a shutdown.
#[derive(Debug, Default)]
struct ShutdownProgress {
    /// The deadline of the current step. `None` if no shutdown is in progress.
    deadline: Option<Instant>,
    /// While waiting for the final snapshot: a client has asked for a shutdown even without it.
    needs_no_snapshot: bool,
    /// While waiting for a handover: receives whether a replica has taken over.
    handover: Option<Receiver<bool>>,
    /// While waiting for replicas: the last request for their offsets.
    acks: Option<Arc<AckCounter>>,
    /// Forwarded clients are getting their last replies.
    awaits_forwarded: bool,
    /// While waiting for the link to the primary: is notified when it has ended.
    link_closed: Option<Receiver<()>>,
    /// Everything received over the link was applied.
    is_link_drained: bool,
    /// When the cores started draining.
    draining_since: Option<Instant>,
}

impl ShutdownProgress {
    fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Whether the cores have had time for everything but a busy script.
    fn is_script_grace_over(&self) -> bool {
        self.draining_since.is_some_and(|since| since.elapsed() >= BUSY_SCRIPT_GRACE)
    }

    /// How long the main thread may block.
    fn wait_limit(&self) -> Duration {
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        let left = self.deadline.map_or(Duration::MAX, left);
        if self.link_closed.is_some() || self.awaits_forwarded || self.handover.is_some() {
            left.min(POLL_INTERVAL)
        } else if self.acks.is_some() || self.draining_since.is_some() {
            left.min(ACK_POLL_INTERVAL)
        } else {
            left
        }
    }
}

impl ServerNode {
    /// Waits until a shutdown is requested and has completed. That takes at most `shutdown-timeout`
    /// for replicas, and as long again for clients and for the backup.
    ///
    /// # Errors
    /// A core has failed, or a write or sync of a pool.
    pub fn wait(mut self) -> Result<(), StartError> {
        let mut progress = ShutdownProgress::default();
        let (mut exited_cores, mut last_refresh, mut is_saving) = (0, Instant::now(), false);
        let mut scrub_file = self.pools.as_ref().map(|pools| ScrubFileWriter::new(pools.dir()));
        let (mut trimmer, mut monitor) = (HeapTrimmer::default(), MemoryMonitor::new(last_refresh));
        let mut tls_reloader = TlsReloader::new(last_refresh);
        let mut audit_timer = AuditTimer::new(last_refresh);
        let mut was_stopping = false;
        while exited_cores < self.cores {
            let event = self.next_event(self.wait_limit(&progress), &mut monitor);
            was_stopping |= matches!(event, Ok(MainEvent::Signal));
            match event {
                Ok(event @ (MainEvent::Signal | MainEvent::Shutdown(ShutdownMode::Orderly)))
                    if progress.deadline.is_none()
                        && self.handles.shared.snapshots.awaits_final() =>
                {
                    progress.needs_no_snapshot |= self.needs_no_snapshot(&event);
                    tracing::info!(
                        "The last snapshot is being written. The server stops after it."
                    );
                }
                Ok(event)
                    if self.wants_snapshot(&event)
                        && self.schedule_final_snapshot(&event, &progress) => {}
                Ok(MainEvent::Signal) => self.start_shutdown(ShutdownMode::Orderly, &mut progress),
                Ok(MainEvent::Shutdown(mode)) => self.start_shutdown(mode, &mut progress),
                Ok(MainEvent::BackgroundJob(job)) => self.run_job(job),
                Ok(MainEvent::Serving(..)) => {}
                Ok(MainEvent::Loaded) => self.announce_ready(),
                Ok(MainEvent::CoreExited(Ok(()))) => exited_cores += 1,
                Ok(MainEvent::CoreExited(Err(error))) => return Err(self.restart_if_damaged(error)),
                Err(RecvTimeoutError::Timeout) => self.probe_cores(),
                Err(RecvTimeoutError::Disconnected) => unreachable!("this thread has a sender"),
            }
            if last_refresh.elapsed() >= REFRESH_INTERVAL {
                last_refresh = Instant::now();
                self.refresh_status(&progress, &mut is_saving);
                trimmer.poll(&self.handles.shared);
                restart::review_oversized(&self.handles.shared);
                self.pool_repair.poll(&self.handles.shared);
                self.save_small_files();
                tls_reloader.poll(&self.handles.shared, last_refresh);
                audit_timer.poll(last_refresh);
                log::report_losses();
                scrub_file.iter_mut().for_each(|file| file.save_if_due(&self.handles.shared));
            }
            self.watch_cores();
            self.stop_if_snapshot_fails(&mut progress);
            self.restart_if_requested(&progress)?;
            if !self.has_announced_ready {
                // Its loading would never end.
                self.check_storage()?;
            }
            let is_stopping = self.is_stopping(&progress);
            if std::mem::replace(&mut was_stopping, is_stopping) && !is_stopping {
                signal::on_shutdown_cancelled();
                self.handles.shutdown.requesters.lock().iter_mut().for_each(|it| it.clear());
            }
            if !self.advance_shutdown(&mut progress, exited_cores) {
                break;
            }
        }
        self.save_small_files();
        self.finish_shutdown(&progress);
        self.check_storage()
    }

    /// Continues a shutdown, if there is one. Returns false if it gives up on the cores.
    fn advance_shutdown(&mut self, progress: &mut ShutdownProgress, exited_cores: usize) -> bool {
        if progress.handover.is_some() {
            self.wait_for_handover(progress);
        } else if progress.awaits_forwarded {
            self.wait_for_forwarded(progress);
        } else if progress.link_closed.is_some() {
            self.wait_for_link(progress);
        } else if progress.acks.is_some() {
            self.wait_for_replicas(progress);
        } else if progress.is_script_grace_over() && self.handles.shared.count_busy_scripts() > 0 {
            tracing::warn!("A script is still running. What it has written is not kept.");
            return false;
        } else if progress.is_overdue() && exited_cores < self.cores {
            tracing::warn!(
                "Not all requests were answered within shutdown-timeout, exiting anyway"
            );
            return false;
        }
        true
    }

    /// Whether an event is a `SHUTDOWN` with `NOSAVE` or `FORCE`.
    fn needs_no_snapshot(&self, event: &MainEvent) -> bool {
        let integrity = &self.handles.shared.integrity;
        let flags = [&integrity.may_stop_unsaved, &integrity.is_stop_forced];
        matches!(event, MainEvent::Shutdown(_)) && flags.iter().any(|it| it.load(Ordering::Acquire))
    }

    /// Begins such a shutdown once the final snapshot that it has waited for cannot succeed.
    fn stop_if_snapshot_fails(&mut self, progress: &mut ShutdownProgress) {
        let shared = &self.handles.shared;
        let is_prevented = || shared.count_busy_scripts() > 0 || !shared.integrity.can_save();
        if progress.needs_no_snapshot && (!self.is_stopping(progress) || is_prevented()) {
            self.start_shutdown(ShutdownMode::Orderly, progress);
        }
    }

    fn is_stopping(&self, progress: &ShutdownProgress) -> bool {
        let snapshots = &self.handles.shared.snapshots;
        progress.deadline.is_some() || snapshots.awaits_final() || snapshots.is_shutting_down()
    }

    /// How long the main thread may block. No event reports that the final snapshot has failed.
    fn wait_limit(&self, progress: &ShutdownProgress) -> Duration {
        let interval =
            if self.is_saving_final_snapshot(progress) { POLL_INTERVAL } else { PROBE_INTERVAL };
        interval.min(self.supervisor.ping_interval()).min(progress.wait_limit())
    }

    fn check_storage(&self) -> Result<(), StartError> {
        let has_failed = self.handles.shared.integrity.has_storage_failed.load(Ordering::Acquire);
        if has_failed { Err(StartError::StorageFailed) } else { Ok(()) }
    }

    /// Writes the small files that are behind the node's state.
    fn save_small_files(&self) {
        self.handles.shared.features.save_if_unsaved();
        self.handles.shared.data_set.save_if_unsaved();
        if let Err(error) = self.handles.shared.integrity.missing_keys.save() {
            tracing::warn!("The list of damaged keys cannot be written: {error}");
        }
    }

    /// Replaces this process if that remedies the error of a core.
    fn restart_if_damaged(&self, error: StartError) -> StartError {
        let shared = &self.handles.shared;
        match error {
            StartError::Damaged(message) if restart::may_heal(&shared.config().1) => {
                let reason = RestartReason::Damage(message);
                restart::restart_running(reason, shared, self.has_announced_ready)
            }
            error => error,
        }
    }

    /// Replaces this process if a thread has asked for that, unless it is stopping anyway.
    fn restart_if_requested(&self, progress: &ShutdownProgress) -> Result<(), StartError> {
        let shared = &self.handles.shared;
        match shared.restart.get() {
            Some(reason) if progress.deadline.is_none() && !shared.snapshots.is_shutting_down() => {
                Err(restart::restart_running(reason.clone(), shared, self.has_announced_ready))
            }
            _ => Ok(()),
        }
    }

    /// Waits for an event, and measures the memory meanwhile.
    fn next_event(
        &self,
        mut timeout: Duration,
        monitor: &mut MemoryMonitor,
    ) -> Result<MainEvent, RecvTimeoutError> {
        loop {
            let wait = monitor.poll(&self.handles.shared).min(timeout);
            match self.receiver.recv_timeout(wait) {
                Err(RecvTimeoutError::Timeout) if wait < timeout => timeout -= wait,
                result => return result,
            }
        }
    }

    /// The last steps, after the cores have exited.
    fn finish_shutdown(&mut self, progress: &ShutdownProgress) {
        // Later writes are sent within the rest of shutdown-timeout.
        while !self.handles.shared.replicas.is_stream_sent() && !progress.is_overdue() {
            thread::sleep(POLL_INTERVAL);
        }
        if progress.is_link_drained {
            self.save_replication_state();
        }
        if let Some(backup) = &self.backup {
            let timeout = self.shutdown_timeout().max(DRAIN_MIN);
            self.supervisor.notify_stopping(timeout);
            backup.shut_down(timeout);
            contents::record_final_snapshot(&self.handles.shared);
        }
        self.remove_unfinished_snapshot();
        self.record_stop();
        self.handles.listeners.load().remove_unix_socket();
        if let Some(recorder) = &mut self.status_recorder {
            recorder.record_stop();
        }
        tracing::warn!("EagleDB has stopped.");
    }

    fn probe_cores(&self) {
        self.waker.send_latency_probe(self.handles.clock.mono_us());
        // Idle cores would not tick often enough for such a watchdog.
        if self.supervisor.ping_interval() < Duration::from_micros(2 * IDLE_TICK_US) {
            self.waker.wake_all();
        }
    }

    fn watch_cores(&mut self) {
        let (heartbeat, shutdown) = (&self.handles.shared.heartbeat, &self.handles.shutdown);
        self.supervisor.ping(heartbeat);
        // Cores exit one by one, and then stop ticking.
        if !shutdown.draining.load(Ordering::Acquire) {
            self.watchdog.check(heartbeat, &shutdown.stuck_core_wakeups);
        }
    }

    /// Refreshes the host's statistics, and reports progress to the terminal and the supervisor.
    /// `is_saving` is whether the final snapshot was being written at the last call.
    fn refresh_status(&mut self, progress: &ShutdownProgress, is_saving: &mut bool) {
        host::refresh(&self.handles.shared);
        self.report_progress();
        self.check_pool_names();
        let was_saving = std::mem::replace(is_saving, self.is_saving_final_snapshot(progress));
        if *is_saving {
            // The final snapshot may take any amount of time.
            self.supervisor.notify_stopping(SAVE_TIMEOUT_EXTENSION);
        } else if was_saving && progress.deadline.is_none() {
            self.supervisor.notify_resumed();
        }
    }

    fn is_saving_final_snapshot(&self, progress: &ShutdownProgress) -> bool {
        progress.deadline.is_none() && self.handles.shared.snapshots.is_shutting_down()
    }

    fn check_pool_names(&self) {
        let shared = &self.handles.shared;
        if self.pools.iter().any(|pools| pool_names::check(&pools.names, pools.dir(), shared)) {
            self.waker.wake_all();
        }
    }

    /// Whether an event requests a shutdown that needs a final snapshot: for save points, as in
    /// Redis, for an unlinked pool, or for a Redis that may return to its files. `SHUTDOWN` takes
    /// its own, as far as its core can know.
    fn wants_snapshot(&self, event: &MainEvent) -> bool {
        let shared = &self.handles.shared;
        let needs_rescue = || {
            self.check_pool_names();
            shared.needs_rescue_snapshot()
        };
        let can_save = || shared.integrity.can_save();
        match event {
            MainEvent::Signal => {
                needs_rescue()
                    || can_save() && (!shared.config().1.save.is_empty() || self.may_move_back())
            }
            MainEvent::Shutdown(ShutdownMode::Orderly | ShutdownMode::Immediate) => {
                !shared.integrity.may_stop_unsaved.load(Ordering::Acquire)
                    && (needs_rescue() || can_save() && self.may_move_back())
            }
            _ => false,
        }
    }

    /// Whether a Redis may return to the folder, and would lack what only the pools have. That
    /// snapshot pauses writes, which would delay a member's handover, or stop a primary's stream.
    fn may_move_back(&self) -> bool {
        let config = self.handles.shared.config().1;
        let is_standalone = config.replica.is_primary() && !config.cluster.has_control_plane();
        // The next start must find a file that the operator has put there.
        let is_placed = run_record::replaced_snapshot(&snapshot_paths(&config)[1]).is_some();
        self.pools.is_some() && is_standalone && !is_placed && has_imported_files(&config)
    }

    /// Schedules a final snapshot. The node shuts down after it, or at once on a later SIGINT.
    fn schedule_final_snapshot(&self, event: &MainEvent, progress: &ShutdownProgress) -> bool {
        let shared = &self.handles.shared;
        // A rescue must begin after the deletion is noticed, because writes continue until then.
        let is_outdated =
            shared.needs_rescue_snapshot() && shared.snapshots.final_relies_on_pools();
        let is_wanted = progress.deadline.is_none()
            && (is_outdated || !shared.snapshots.is_shutting_down())
            && !self.handles.shared.loading.is_loading();
        if is_wanted {
            self.cancel_snapshot();
            tracing::warn!("Writing a last snapshot for the shutdown.");
            // Without pools, writes after the snapshot would be lost. `NODE_HOLDER` means that the
            // node itself holds the pause, not a client.
            if self.handles.shared.config().1.pool == PoolMode::None
                || self.handles.shared.integrity.has_unlinked_pool()
                || self.may_move_back()
            {
                self.handles.shared.snapshots.pause_writes(SnapshotState::NODE_HOLDER);
            }
            // The pools have all data, so a snapshot only for Redis must not prevent a stop.
            let is_optional = !shared.needs_rescue_snapshot() && shared.config().1.save.is_empty();
            let is_forced = is_optional
                || matches!(event, MainEvent::Shutdown(_))
                    && shared.integrity.is_stop_forced.load(Ordering::Acquire);
            shared.integrity.may_stop_unsaved.store(is_forced, Ordering::Release);
            self.handles.shared.snapshots.schedule_final();
            self.waker.wake_all();
        }
        is_wanted
    }

    fn start_shutdown(&mut self, mode: ShutdownMode, progress: &mut ShutdownProgress) {
        let timeout = self.shutdown_timeout();
        match mode {
            ShutdownMode::Abort if progress.acks.is_some() => {
                tracing::warn!("A client has cancelled the shutdown.");
                *progress = ShutdownProgress::default();
                // That of a second request would lack the writes from now on.
                if self.handles.shared.snapshots.is_writing_final() {
                    self.cancel_snapshot();
                }
                self.handles.shared.snapshots.cancel_shutdown();
                self.pause_writes(false);
                self.supervisor.notify_resumed();
            }
            ShutdownMode::Immediate if progress.acks.is_some() || progress.handover.is_some() => {
                self.stop_forwarding(progress);
            }
            ShutdownMode::Abort => {}
            _ if progress.deadline.is_some() => {}
            ShutdownMode::Orderly | ShutdownMode::Immediate => {
                tracing::warn!("User requested shutdown...");
                self.supervisor.notify_stopping(timeout);
                let cluster = self.job_context.cluster.as_ref();
                if mode == ShutdownMode::Immediate || timeout.is_zero() {
                    self.stop_forwarding(progress);
                } else if let Some(handover) =
                    cluster.and_then(|cluster| cluster.start_shutdown_handover(timeout))
                {
                    tracing::info!("A replica takes over before this node stops");
                    *progress = ShutdownProgress {
                        handover: Some(handover),
                        ..ShutdownProgress::default()
                    };
                    progress.deadline = Some(Instant::now() + 2 * timeout);
                } else {
                    self.flush_replicas(progress);
                }
            }
        }
    }

    /// Continues the shutdown once a replica has taken over. This node has replicated it since, so
    /// that replica has all writes.
    fn wait_for_handover(&mut self, progress: &mut ShutdownProgress) {
        let Some(handover) = &progress.handover else { return };
        match handover.recv_timeout(POLL_INTERVAL) {
            Ok(true) => self.stop_forwarding(progress),
            Err(RecvTimeoutError::Timeout) if !progress.is_overdue() => {}
            _ => self.flush_replicas(progress),
        }
    }

    /// Waits for the replicas to catch up, if there are any.
    fn flush_replicas(&mut self, progress: &mut ShutdownProgress) {
        let shared = &self.handles.shared;
        // On a replica, the pause would also stop the primary's stream halfway.
        if shared.replicas.acking_replicas() == 0 || !shared.config().1.replica.is_primary() {
            return self.stop_forwarding(progress);
        }
        tracing::info!("Waiting for replicas to catch up, with writes paused.");
        self.pause_writes(true);
        let deadline = Some(Instant::now() + self.shutdown_timeout());
        *progress = ShutdownProgress {
            deadline,
            acks: Some(self.request_replica_acks()),
            ..ShutdownProgress::default()
        };
    }

    fn shutdown_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.handles.shared.config().1.shutdown_timeout_s))
    }

    fn pause_writes(&self, is_paused: bool) {
        self.handles.shutdown.for_shutdown.set(is_paused);
        self.waker.wake_all();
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
    fn wait_for_replicas(&mut self, progress: &mut ShutdownProgress) {
        let replicas = &self.handles.shared.replicas;
        // Whether the pause of writes has taken effect on every core.
        let is_quiescent = self.handles.shutdown.for_shutdown.are_all_quiescent(self.cores);
        if !(is_quiescent && replicas.are_all_caught_up() || progress.is_overdue()) {
            progress.acks = Some(self.request_replica_acks());
            return;
        }
        let (all, caught_up) = (replicas.acking_replicas(), replicas.caught_up_count());
        tracing::info!("Stopping with {caught_up} of {all} replicas caught up.");
        self.supervisor.notify_stopping(self.shutdown_timeout());
        self.stop_forwarding(progress);
    }

    /// Ends the input of forwarded clients. Their replies need this node's acknowledgements.
    fn stop_forwarding(&mut self, progress: &mut ShutdownProgress) {
        self.discovery.iter().for_each(DiscoveryServer::stop_forwarding);
        let deadline = Some(Instant::now() + self.shutdown_timeout().max(DRAIN_MIN));
        *progress =
            ShutdownProgress { deadline, awaits_forwarded: true, ..ShutdownProgress::default() };
        self.wait_for_forwarded(progress);
    }

    /// Ends the link to the primary once forwarded clients have their replies.
    fn wait_for_forwarded(&mut self, progress: &mut ShutdownProgress) {
        if self.discovery.iter().any(DiscoveryServer::is_forwarding) && !progress.is_overdue() {
            return;
        }
        let deadline = Some(Instant::now() + self.shutdown_timeout().max(DRAIN_MIN));
        let link_closed = Some(self.job_context.replica_controller.shut_down());
        *progress = ShutdownProgress { deadline, link_closed, ..ShutdownProgress::default() };
    }

    /// Continues the shutdown once everything received from the primary is applied.
    fn wait_for_link(&mut self, progress: &mut ShutdownProgress) {
        let Some(link) = &progress.link_closed else { return };
        let ended = link.recv_timeout(POLL_INTERVAL);
        if ended.is_ok() || progress.is_overdue() {
            self.drain_cores(progress);
            progress.is_link_drained = ended.is_ok();
        }
    }

    /// Lets the cores serve the received requests and exit.
    fn drain_cores(&mut self, progress: &mut ShutdownProgress) {
        let timeout = self.shutdown_timeout().max(DRAIN_MIN);
        let now = Instant::now();
        let deadline = Some(now + timeout);
        *progress =
            ShutdownProgress { deadline, draining_since: Some(now), ..ShutdownProgress::default() };
        self.cancel_snapshot();
        self.job_context.loopback.close();
        self.handles.shutdown.draining.store(true, Ordering::Release);
        self.waker.wake_all();
        if let Some(cluster) = &self.job_context.cluster {
            cluster.shut_down();
        }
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
