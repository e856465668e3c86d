//! The loop of the main thread: it handles the events of the other threads, does the periodic work
//! of the process, and drives a [shutdown](super::shutdown).

use std::{
    sync::{atomic::Ordering, mpsc::RecvTimeoutError},
    time::{Duration, Instant},
};

use super::{
    MainEvent, PROBE_INTERVAL, REFRESH_INTERVAL, ServerNode, restart, settings::ProcessSettings,
    shutdown::ShutdownProgress,
};
use crate::{
    audit::AuditTimer,
    core::{event::ShutdownRequest, idle::IDLE_TICK_US},
    datadir::{pool_names, scrub_file::ScrubFileWriter},
    log,
    os::{
        allocator::HeapTrimmer,
        host::{self, memory_monitor::MemoryMonitor},
        start_error::StartError,
        tls::loaded::TlsReloader,
    },
    shared::shutdown::RestartReason,
};

impl ServerNode {
    /// Waits until a shutdown is requested and has completed. That takes at most `shutdown-timeout`
    /// for replicas, and as long again for clients and for the backup.
    ///
    /// # Errors
    /// A core has failed, or a write or sync of a pool.
    pub(super) fn wait(mut self) -> Result<(), StartError> {
        let mut shutdown = ShutdownProgress::default();
        let (mut exited_cores, mut last_refresh) = (0, Instant::now());
        let mut scrub_file = self.pools.as_ref().map(|pools| ScrubFileWriter::new(pools.dir()));
        let (mut trimmer, mut monitor) = (HeapTrimmer::default(), MemoryMonitor::new(last_refresh));
        let mut tls_reloader = TlsReloader::new(last_refresh);
        let mut audit_timer = AuditTimer::new(last_refresh);
        let mut maxclients = 0;
        while exited_cores < self.cores {
            let limit = PROBE_INTERVAL.min(self.supervisor.ping_interval());
            match self.next_event(limit.min(shutdown.wait_limit()), &mut monitor) {
                Ok(MainEvent::Signal) => self.on_request(ShutdownRequest::signal(), &mut shutdown),
                Ok(MainEvent::Shutdown(request)) => self.on_request(request, &mut shutdown),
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
                host::refresh(&self.handles.shared);
                self.report_progress();
                let settings = ProcessSettings { handles: &self.handles, waker: &self.waker };
                settings.follow_maxclients(&mut maxclients);
                self.check_pool_names();
                self.extend_stop_timeout(&shutdown);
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
            self.restart_if_requested(&shutdown)?;
            if !self.has_announced_ready {
                // Its loading would never end.
                self.check_storage()?;
            }
            if exited_cores < self.cores && !self.advance_shutdown(&mut shutdown) {
                break;
            }
        }
        self.save_small_files();
        self.finish_shutdown(&shutdown);
        self.check_storage()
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
    fn restart_if_requested(&self, shutdown: &ShutdownProgress) -> Result<(), StartError> {
        let shared = &self.handles.shared;
        match shared.restart.get() {
            Some(reason) if !shutdown.is_in_progress() => {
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

    pub(super) fn check_pool_names(&self) {
        let shared = &self.handles.shared;
        if self.pools.iter().any(|pools| pool_names::check(&pools.names, pools.dir(), shared)) {
            self.waker.wake_all();
        }
    }
}
