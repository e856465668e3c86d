//! Drives a handover ([`crate::cluster::failover::handover`]), the planned failover of a primary.
//! It runs on a thread of its own, so that it ends in time even if the cluster thread hangs.

use std::{
    sync::{
        Arc, Mutex,
        atomic::Ordering,
        mpsc::{self, Receiver},
    },
    time::{Duration, Instant},
};

use tokio::sync::mpsc::Sender;

use super::ControlEvent;
use crate::{
    cluster::{
        ClusterChangeError,
        failover::handover::{
            HandoverAction, HandoverError, HandoverEvent, HandoverInput, HandoverMachine,
            HandoverRequest, find_target,
        },
    },
    core::jobs::ClusterChange,
    os::{ring_mesh::CoreWaker, threads::spawn_named},
    shared::{SharedState, replication::failover::FailoverRequest, shutdown::ShutdownState},
    topology::{NodeId, TopologyEntry},
};

/// How often the machine sees the state of the cores and of replication.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Runs handovers. See the [module](self).
#[derive(Clone, Debug)]
pub(super) struct HandoverDriver {
    shared: Arc<SharedState>,
    shutdown: Arc<ShutdownState>,
    waker: CoreWaker,
    /// The queue of the cluster thread, which proposes changes through Raft.
    events: Sender<ControlEvent>,
    /// Locked while a handover pauses writes.
    in_progress: Arc<Mutex<()>>,
}

fn as_ms(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

impl HandoverDriver {
    pub(super) fn new(
        shared: &Arc<SharedState>,
        (shutdown, waker): (&Arc<ShutdownState>, &CoreWaker),
        events: &Sender<ControlEvent>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            shutdown: Arc::clone(shutdown),
            waker: waker.clone(),
            events: events.clone(),
            in_progress: Arc::default(),
        }
    }

    pub(super) fn wake_cores(&self) {
        self.waker.wake_all();
    }

    /// Runs a handover to its end, on the calling thread.
    pub(super) fn run(&self, request: HandoverRequest) -> Result<(), HandoverError> {
        let (started, mut machine) = (Instant::now(), HandoverMachine::new(request, 0));
        let (sender, receiver) = mpsc::channel();
        let mut _guard = None;
        loop {
            let cores = self.shared.replicas.cores();
            let is_quiescent = self.shutdown.for_handover.are_all_quiescent(cores);
            let view = self.shared.cluster.view().expect("a cluster node has a view");
            let input = HandoverInput::read(&self.shared, &view, is_quiescent);
            machine.poll(&input, as_ms(started.elapsed()));
            while let Some(action) = machine.next_action() {
                match action {
                    HandoverAction::PauseWrites => {
                        let guard = self.in_progress.try_lock();
                        _guard = Some(guard.map_err(|_| HandoverError::InProgress)?);
                        self.set_paused(true);
                        eagle_pmem::reached!("handover_paused");
                    }
                    HandoverAction::Propose(entry) => self.propose(*entry, &sender),
                    HandoverAction::ResumeWrites => self.set_paused(false),
                    HandoverAction::Finish(result) => return result,
                }
            }
            if let Ok(event) = receiver.recv_timeout(POLL_INTERVAL) {
                machine.handle(event);
            }
        }
    }

    fn set_paused(&self, is_paused: bool) {
        self.shutdown.for_handover.set(is_paused);
        self.wake_cores();
    }

    /// Passes an entry to the cluster thread, which sends the result as an event.
    fn propose(&self, entry: TopologyEntry, results: &mpsc::Sender<HandoverEvent>) {
        let sender = results.clone();
        // The receiver is gone if the result comes too late.
        let on_result = Box::new(move |result| drop(sender.send(HandoverEvent::Decided(result))));
        let change = ControlEvent::ClusterChange(ClusterChange::Propose(entry), None, on_result);
        if self.events.blocking_send(change).is_err() {
            let _ = results.send(HandoverEvent::Decided(Err(ClusterChangeError::ShuttingDown)));
        }
    }

    /// Carries out a client's `FAILOVER` on the primary of a failover group.
    pub(super) fn fail_over(&self, request: &FailoverRequest) -> Result<(), HandoverError> {
        let view = self.shared.cluster.view().ok_or(HandoverError::NoReplica)?;
        let default = HandoverRequest::to(find_target(&view, request.target.as_ref())?);
        let drain_timeout_ms = request.timeout.map_or(default.drain_timeout_ms, as_ms);
        let is_forced = request.is_forced;
        self.run(HandoverRequest { drain_timeout_ms, is_forced, may_evict: is_forced, ..default })
    }

    /// Starts a handover to a replica, because this node has a damaged key.
    pub(super) fn start_for_damage(&self, target: NodeId) {
        tracing::warn!("This primary has a damaged key, and hands over to {target}");
        let (driver, mut request) = (self.clone(), HandoverRequest::to(Some(target)));
        if self.shared.integrity.protects_replica.load(Ordering::Relaxed) {
            // No write can finish, because that replica acknowledges nothing.
            (request.is_forced, request.may_evict, request.drain_timeout_ms) = (true, true, 0);
        }
        let work = move || {
            if let Err(reason) = driver.run(request) {
                tracing::warn!("No replica takes over: {reason}");
            }
        };
        // Without a thread, the next attempt follows as after any failure.
        let _ = spawn_named("handover", work);
    }

    /// Starts a handover before a shutdown. The receiver gets whether a replica has taken over.
    /// Returns `None` if no live replica may.
    pub(super) fn start_for_shutdown(&self, timeout: Duration) -> Option<Receiver<bool>> {
        let request = HandoverRequest::for_shutdown(&*self.shared.cluster.view()?, as_ms(timeout))?;
        let ((sender, receiver), driver) = (mpsc::channel(), self.clone());
        let work = move || {
            if let Err(reason) = driver.run(request) {
                tracing::warn!("No replica takes over: {reason}");
            }
            // The node may have exited meanwhile.
            let _ = sender.send(driver.shared.primary_link.is_up());
        };
        spawn_named("handover", work).ok()?;
        Some(receiver)
    }
}
