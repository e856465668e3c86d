//! Graceful failover: a group's primary hands over to a replica. No client loses its connection.
//!
//! ```text
//!   pause writes ─▶ in-sync replicas catch up ─▶ Raft entry ─▶ replicate the new primary ─▶ MOVED
//!       ▲                     │
//!        └─ resume writes ◀────┴─ timeout
//! ```
//!
//! It is triggered by `CLUSTER FAILOVER`, and by shutdown.

use std::{
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::mpsc::Sender;

use crate::{
    cluster::driver::Event,
    core::jobs::ClusterChange,
    os::ring_mesh::Alarm,
    shared::{Shared, cluster::View, shutdown::Ending},
    topology::{Entry, Group, NodeId},
};

/// How long paused writes wait for writes in progress.
const STILL_MAX: Duration = Duration::from_secs(2);
/// How long the replica has to get elected and start serving.
const LEAD_MAX: Duration = Duration::from_secs(3);
/// How long shutdown waits for some replica to be in sync.
const SYNC_MAX: Duration = Duration::from_secs(10);
/// How long writes wait for the new primary's first command, once the link to it is up.
const WORD_MAX: Duration = Duration::from_millis(200);
/// The polling interval.
const NAP: Duration = Duration::from_millis(1);

/// Performs graceful failovers. See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct Succession {
    shared: Arc<Shared>,
    ending: Arc<Ending>,
    alarm: Alarm,
    events: Sender<Event>,
    /// Locked during a failover.
    is_under_way: Arc<Mutex<()>>,
}

/// Pauses writes until it is dropped.
struct Held<'s>(&'s Succession);

impl<'s> Held<'s> {
    fn begin(succession: &'s Succession) -> Self {
        succession.ending.for_heir.turn(true);
        succession.alarm.ring();
        Self(succession)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.ending.for_heir.turn(false);
        self.0.alarm.ring();
    }
}

/// The group of which this node is the primary, if the cluster can elect another.
fn led(view: &View) -> Option<&Group> {
    let group = view.topology.group_of(view.me)?;
    (group.primary == view.me && view.raft.leader.is_some()).then_some(group)
}

/// Whether another node is alive and may become the primary without an operator's command.
fn is_candidate(view: &View, node: NodeId) -> bool {
    view.links.get(&node).is_some_and(|link| link.is_up && !link.no_failover)
}

/// The in-sync replica that takes over at shutdown, preferably a healthy one.
fn choose_candidate(view: &View) -> Option<NodeId> {
    let in_sync = led(view)?.in_sync.iter().copied();
    in_sync
        .filter(|node| is_candidate(view, *node))
        .min_by_key(|node| view.links[node].is_unhealthy)
}

impl Succession {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        (ending, alarm): (&Arc<Ending>, &Alarm),
        events: &Sender<Event>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            ending: Arc::clone(ending),
            alarm: alarm.clone(),
            events: events.clone(),
            is_under_way: Arc::default(),
        }
    }

    pub(crate) fn wake_cores(&self) {
        self.alarm.ring();
    }

    /// Hands over to an in-sync replica: the given one, or any. If a write does not finish in time,
    /// the node continues with `insists`, and otherwise aborts.
    pub(crate) fn hand_over(&self, to: Option<NodeId>, insists: bool) -> Result<(), String> {
        let Ok(_turn) = self.is_under_way.try_lock() else {
            return Err("ERR Another failover is under way".to_owned());
        };
        let _held = Held::begin(self);
        let begun = Instant::now();
        while !self.ending.for_heir.are_still(self.shared.replicas.cores()) {
            if begun.elapsed() >= STILL_MAX && insists {
                break;
            }
            if begun.elapsed() >= STILL_MAX {
                return Err("ERR Some writes take too long. Try again, or add FORCE".to_owned());
            }
            thread::sleep(NAP);
        }
        if !self.shared.config().1.cluster.waits_for_replicas {
            // No reply has waited for the replicas, so they may still lack acknowledged writes.
            while !self.shared.replicas.are_in_step() && begun.elapsed() < STILL_MAX {
                thread::sleep(NAP);
            }
        }
        let view = self.shared.cluster.view();
        let heir = view
            .as_deref()
            .and_then(|view| Some((to.or_else(|| choose_candidate(view))?, led(view)?.since)));
        let Some((node, since)) = heir else {
            return Err("ERR No replica is in sync".to_owned());
        };
        self.elect(Entry::Lead { node, since, is_forced: false, has_ended: false })
    }

    /// Waits until the entry is applied, and until this node replicates the new primary.
    fn elect(&self, entry: Entry) -> Result<(), String> {
        let (until, end) = (Instant::now() + LEAD_MAX, self.shared.replicas.offset());
        let (tell, told) = mpsc::channel();
        // The receiver is gone if the result comes too late.
        let tell = Box::new(move |result| drop(tell.send(result)));
        let change = Event::ClusterChange(ClusterChange::Change(entry), tell);
        self.events.blocking_send(change).map_err(|_| "ERR The node ends".to_owned())?;
        told.recv_timeout(LEAD_MAX).unwrap_or_else(|_| {
            Err("ERR The cluster has not decided in time. The change may still come".to_owned())
        })?;
        while !self.shared.following.is_up() && Instant::now() < until {
            thread::sleep(NAP);
        }
        // The new primary is serving once it continues the stream.
        let until = until.min(Instant::now() + WORD_MAX);
        while self.shared.following.link().received <= end && Instant::now() < until {
            thread::sleep(NAP);
        }
        Ok(())
    }

    /// Whether the node is the primary of a group with a live replica that may take over.
    fn may_have_heir(&self) -> bool {
        let view = self.shared.cluster.view();
        view.as_deref().is_some_and(|view| {
            led(view)
                .is_some_and(|group| group.replicas.keys().any(|node| is_candidate(view, *node)))
        })
    }

    /// Hands over to a replica before shutdown. If none is in sync it waits, because one may have
    /// just started. The receiver gets whether one has taken over. Returns `None` if there is no
    /// candidate.
    pub(crate) fn seek_heir(&self, most: Duration) -> Option<Receiver<bool>> {
        if !self.may_have_heir() {
            return None;
        }
        let (tell, told) = mpsc::channel();
        let succession = self.clone();
        let work = move || {
            let until = Instant::now() + most.min(SYNC_MAX);
            let shared = &succession.shared;
            let is_ready = || {
                let candidate = shared.cluster.view().and_then(|view| choose_candidate(&view));
                shared.replicas.in_sync() > 0 && candidate.is_some()
            };
            while !is_ready() && succession.may_have_heir() && Instant::now() < until {
                thread::sleep(NAP);
            }
            if let Err(why) = succession.hand_over(None, true) {
                tracing::warn!("No replica takes over: {why}");
            }
            // The node may have exited meanwhile.
            let _ = tell.send(succession.shared.following.is_up());
        };
        thread::Builder::new().name("heir".to_owned()).spawn(work).ok()?;
        Some(told)
    }
}
