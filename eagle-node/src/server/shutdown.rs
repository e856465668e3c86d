//! Graceful shutdown, driven by the main thread.
//!
//! ```text
//!   SIGTERM, SHUTDOWN ─▶ a final snapshot, if there are save points
//!     ├─▶ writes are paused until all replicas have caught up ───────────┐
//!     │     └─▶ SHUTDOWN ABORT: the node resumes                         │
//!    └─▶ no replica, SHUTDOWN NOW, shutdown-timeout 0 ──────────────────┴─▶ the cores drain ─▶ exit
//! ```
//!
//! The primary of a cluster group first hands over to a replica ([`crate::cluster::driver`]).
//!
//! Before the cores drain, the link to the primary ends and everything received is applied. Finally
//! the replication ID and offset are saved to a file ([`crate::datadir::backlog_file`]), from which
//! the next start resumes.
//!
//! A snapshot in progress is cancelled when the cores drain, and its file is removed. Replicas get
//! `shutdown-timeout`, and then slow clients get it too.
//!
//! From: `prepareForShutdown` and `finishShutdown` of Redis 7.2 (`src/server.c`).

use std::{
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use super::{LOOK, Node, Notice, PROBE};
use crate::{
    config::PoolMode,
    core::event::End,
    datadir::snapshot,
    os::{host, start_error::StartError},
    replication::primary::Told,
    shared::{replication::acks::Acks, snapshots::Snapshots},
};

/// How often the replicas are asked for their offsets.
const ASK: Duration = Duration::from_millis(50);
/// How often the thread checks whether others are done.
const NAP: Duration = Duration::from_millis(5);
/// The minimum time that the cores get to answer received requests and to sync.
const DRAIN_MIN: Duration = Duration::from_secs(1);
/// The time that they get if a busy script is running. It has written, or it would have been
/// stopped. But no client has seen those writes, and a crash would undo them too.
const DRAIN_BUSY: Duration = Duration::from_millis(200);
/// The extension that is repeatedly requested from the supervisor while the final snapshot is
/// written.
const SAVING: Duration = Duration::from_secs(30);
/// How long the node waits for the replication thread to return its backlog.
const REST_MAX: Duration = Duration::from_secs(5);
/// How long the node waits for the snapshot thread to remove its file.
const REMOVE_MAX: Duration = Duration::from_secs(1);

/// The progress of a shutdown.
#[derive(Debug, Default)]
struct Farewell {
    /// The deadline of the current step. `None` if no shutdown is in progress.
    deadline: Option<Instant>,
    /// While waiting for a handover: receives whether a replica has taken over.
    heir: Option<Receiver<bool>>,
    /// While waiting for replicas: the last request for their offsets.
    acks: Option<Arc<Acks>>,
    /// While waiting for the link to the primary: is notified when it has ended.
    link: Option<Receiver<()>>,
    /// Everything received over the link was applied.
    has_all: bool,
    /// When the cores started draining.
    drains_since: Option<Instant>,
}

impl Farewell {
    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Whether the cores have had time for everything but a busy script.
    fn is_late_for_busy(&self) -> bool {
        self.drains_since.is_some_and(|since| since.elapsed() >= DRAIN_BUSY)
    }

    /// How long the main thread may block.
    fn patience(&self) -> Duration {
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        let left = self.deadline.map_or(Duration::MAX, left);
        if self.link.is_some() || self.heir.is_some() {
            left.min(NAP)
        } else if self.acks.is_some() || self.drains_since.is_some() {
            left.min(ASK)
        } else {
            left
        }
    }
}

impl Node {
    /// Waits until a shutdown is requested and has completed. That takes at most `shutdown-timeout`
    /// for replicas, and as long again for clients.
    ///
    /// # Errors
    /// A core has failed.
    pub fn wait(mut self) -> Result<(), StartError> {
        let mut end = Farewell::default();
        let (mut ended, mut looked, mut leaves) = (0, Instant::now(), false);
        while ended < self.cores {
            let look = PROBE.min(self.supervisor.patience()).min(end.patience());
            match self.told.recv_timeout(look) {
                Ok(Notice::Signal | Notice::End(End::Orderly))
                    if end.deadline.is_none() && self.handles.shared.snapshots.awaits_last() =>
                {
                    tracing::info!(
                        "The last snapshot is being written. The server stops after it."
                    );
                }
                Ok(Notice::Signal) if self.save_last(&end) => {}
                Ok(Notice::Signal) => self.begin_end(End::Orderly, &mut end),
                Ok(Notice::End(how)) => self.begin_end(how, &mut end),
                Ok(Notice::BackgroundJob(sent)) => self.run(sent),
                Ok(Notice::Serving(..)) => {}
                Ok(Notice::Loaded) => self.tell_ready(),
                Ok(Notice::Ended(Ok(()))) => ended += 1,
                Ok(Notice::Ended(Err(error))) => return Err(error),
                Err(RecvTimeoutError::Timeout) => self.alarm.probe(self.handles.clock.mono_us()),
                Err(RecvTimeoutError::Disconnected) => unreachable!("this thread has a sender"),
            }
            if looked.elapsed() >= LOOK {
                looked = Instant::now();
                host::refresh(&self.handles.shared);
                self.tell_progress();
                let was_leaving = std::mem::replace(&mut leaves, self.is_saving_last(&end));
                if leaves {
                    // The final snapshot may take any amount of time.
                    self.supervisor.stopping(SAVING);
                } else if was_leaving && end.deadline.is_none() {
                    self.supervisor.goes_on();
                }
            }
            self.supervisor.ping(&self.handles.shared.pulse);
            // Cores exit one by one, and then stop ticking.
            if !self.handles.ending.draining.load(Ordering::Acquire) {
                self.vigil.look(&self.handles.shared.pulse, &self.handles.ending.rescues);
            }
            if end.heir.is_some() {
                self.wait_for_heir(&mut end);
            } else if end.link.is_some() {
                self.wait_for_link(&mut end);
            } else if end.acks.is_some() {
                self.wait_for_replicas(&mut end);
            } else if end.is_late_for_busy() && self.handles.shared.count_busy_scripts() > 0 {
                tracing::warn!("A script is still running. What it has written is not kept.");
                break;
            } else if end.is_late() && ended < self.cores {
                tracing::warn!(
                    "Not all requests were answered within shutdown-timeout, exiting anyway"
                );
                break;
            }
        }
        // Later writes are sent within the rest of shutdown-timeout.
        while !self.handles.shared.replicas.have_all() && !end.is_late() {
            thread::sleep(NAP);
        }
        if end.has_all {
            self.keep_place();
        }
        self.remove_unfinished_snapshot();
        self.handles.listening.load().remove_unix_socket();
        tracing::warn!("EagleDB is now ready to exit, bye bye...");
        Ok(())
    }

    fn is_saving_last(&self, end: &Farewell) -> bool {
        end.deadline.is_none() && self.handles.shared.snapshots.is_leaving()
    }

    /// Schedules a final snapshot if there are save points, as Redis does. The node shuts down
    /// after it, or at once on a later SIGINT.
    fn save_last(&self, end: &Farewell) -> bool {
        let is_wanted = end.deadline.is_none()
            && !self.handles.shared.snapshots.is_leaving()
            && !self.handles.shared.config().1.save.is_empty()
            && !self.handles.shared.loading.is_on();
        if is_wanted {
            self.give_up_snapshot();
            tracing::warn!("Saving the final RDB snapshot before exiting.");
            if self.handles.shared.config().1.pool == PoolMode::None {
                self.handles.shared.snapshots.hold_writes(Snapshots::NODE);
            }
            self.handles.shared.snapshots.schedule_last();
            self.alarm.ring();
        }
        is_wanted
    }

    fn begin_end(&mut self, how: End, end: &mut Farewell) {
        let most = self.shutdown_timeout();
        match how {
            End::Abort if end.acks.is_some() => {
                tracing::warn!("Shutdown manually aborted.");
                *end = Farewell::default();
                self.handles.shared.snapshots.stay();
                self.hold_writes(false);
                self.supervisor.goes_on();
            }
            End::Now if end.acks.is_some() || end.heir.is_some() => self.drain(end),
            End::Abort => {}
            _ if end.deadline.is_some() => {}
            End::Orderly | End::Now => {
                tracing::warn!("User requested shutdown...");
                self.supervisor.stopping(most);
                let control = self.intake.control.as_ref();
                if how == End::Now || most.is_zero() {
                    self.drain(end);
                } else if let Some(heir) = control.and_then(|control| control.seek_heir(most)) {
                    tracing::info!("A replica takes over before this node stops");
                    *end = Farewell { heir: Some(heir), ..Farewell::default() };
                    end.deadline = Some(Instant::now() + 2 * most);
                } else {
                    self.leave_replicas(end);
                }
            }
        }
    }

    /// Continues the shutdown once a replica has taken over. This node has replicated it since, so
    /// that replica has all writes.
    fn wait_for_heir(&mut self, end: &mut Farewell) {
        let Some(heir) = &end.heir else { return };
        match heir.recv_timeout(NAP) {
            Ok(true) => self.drain(end),
            Err(RecvTimeoutError::Timeout) if !end.is_late() => {}
            _ => self.leave_replicas(end),
        }
    }

    /// Waits for the replicas to catch up, if there are any.
    fn leave_replicas(&mut self, end: &mut Farewell) {
        if self.handles.shared.replicas.followers() == 0 {
            return self.drain(end);
        }
        tracing::info!("Waiting for replicas before shutting down.");
        self.hold_writes(true);
        let deadline = Some(Instant::now() + self.shutdown_timeout());
        *end = Farewell { deadline, acks: Some(self.ask_replicas()), ..Farewell::default() };
    }

    fn shutdown_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.handles.shared.config().1.shutdown_timeout_s))
    }

    fn hold_writes(&self, holds: bool) {
        self.handles.ending.for_end.turn(holds);
        self.alarm.ring();
    }

    /// Requests the replicas' offsets. The required count can never be reached.
    fn ask_replicas(&self) -> Arc<Acks> {
        let acks = Acks::new(usize::MAX, false);
        // The thread only exits with the process.
        let _ = self.handles.replicas.send(Told::Acks(acks.clone()));
        acks
    }

    /// Continues the shutdown once the replicas have caught up or timed out.
    fn wait_for_replicas(&mut self, end: &mut Farewell) {
        let replicas = &self.handles.shared.replicas;
        let hold = self.handles.ending.for_end.are_still(self.cores);
        if !(hold && replicas.are_in_step() || end.is_late()) {
            end.acks = Some(self.ask_replicas());
            return;
        }
        let (all, in_step) = (replicas.followers(), replicas.in_step());
        tracing::info!("{in_step} of {all} replicas are in sync when shutting down.");
        self.supervisor.stopping(self.shutdown_timeout());
        self.drain(end);
    }

    /// Ends the link to the primary, and then stops the cores.
    fn drain(&mut self, end: &mut Farewell) {
        let deadline = Some(Instant::now() + self.shutdown_timeout().max(DRAIN_MIN));
        let link = Some(self.intake.follower.leave());
        *end = Farewell { deadline, link, ..Farewell::default() };
    }

    /// Continues the shutdown once everything received from the primary is applied.
    fn wait_for_link(&mut self, end: &mut Farewell) {
        let Some(link) = &end.link else { return };
        let ended = link.recv_timeout(NAP);
        if ended.is_ok() || end.is_late() {
            self.drain_cores(end);
            end.has_all = ended.is_ok();
        }
    }

    /// Lets the cores serve the received requests and exit.
    fn drain_cores(&mut self, end: &mut Farewell) {
        let most = self.shutdown_timeout().max(DRAIN_MIN);
        let now = Instant::now();
        let deadline = Some(now + most);
        *end = Farewell { deadline, drains_since: Some(now), ..Farewell::default() };
        self.give_up_snapshot();
        self.intake.doors.shut();
        self.handles.ending.draining.store(true, Ordering::Release);
        self.alarm.ring();
        if let Some(control) = &self.intake.control {
            control.end();
        }
    }

    /// Saves the replication ID and offset, if all data is synced.
    fn keep_place(&self) {
        let Some(pools) = &self.pools else { return };
        if self.handles.ending.kept.load(Ordering::Acquire) == self.cores
            && let Some(positions) =
                self.intake.control.as_ref().and_then(|of| of.positions.as_ref())
        {
            positions.close();
        }
        let (answer, told) = mpsc::channel();
        if self.handles.ending.kept.load(Ordering::Acquire) == self.cores
            && self.handles.replicas.send(Told::Ends(answer)).is_ok()
            && let Ok(Some(rest)) = told.recv_timeout(REST_MAX)
        {
            pools.keep(&rest);
        }
    }

    /// Cancels the snapshot in progress. The previous snapshot is kept.
    fn give_up_snapshot(&self) {
        if let Some(number) = self.handles.shared.snapshots.under_way() {
            tracing::warn!(
                "A snapshot was being written. It is cancelled, and the one before it stays."
            );
            self.handles.shared.snapshots.give_up(number);
        }
    }

    /// The snapshot thread removes the file itself, unless its disk hangs.
    fn remove_unfinished_snapshot(&self) {
        let until = Instant::now() + REMOVE_MAX;
        while let Some(number) = self.handles.shared.snapshots.under_way()
            && Instant::now() < until
        {
            self.handles.shared.snapshots.give_up(number);
            thread::sleep(NAP);
        }
        snapshot::remove_unfinished(&self.handles.shared.config().1);
    }
}
