//! Atomic slot migration: whole slots move to another node while clients keep writing.
//!
//! ```text
//!   source: attempt ─▶ snapshot ─▶ stream of writes ─▶ pause slots, send the rest ─▶ commit ─▶ MOVED
//!                        │              │                       │                     │
//!   target: deletes ─▶ pipelines of ordinary commands ──────▶ has all data ───▶ serves the slots
//!           old keys
//! ```
//!
//! Migrations are recorded in the topology ([`crate::topology::SlotMove`]), so any node can request
//! one, and it resumes after a failure of either side.
//!
//! - The target acknowledges a command as it does for clients: once it is as durable as configured
//!   and its in-sync replicas have it.
//! - While the slots are paused, the source serves nothing from them. It continues only once their
//!   owner is decided. A new attempt invalidates the commit of the current one.
//! - Neither side deletes keys of a slot that it may still get.

mod cleanup;
mod definitions;
pub(crate) mod empty_check;
mod interrupted;
pub(crate) mod migrate_command;
mod rebalance;
mod slot_stream;
mod source;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use crate::{
    client::{Doors, Secure, connection::Broken},
    import::files::unix_ms,
    replication::replica::relay::Relay,
    shared::{
        Shared,
        cluster::{
            View,
            migration::{MoveState, MoveStatus},
        },
    },
    topology::{Entry, MoveId, SlotMove},
};

/// How often the threads check for work.
const LOOK: Duration = Duration::from_millis(50);
/// The delay before a failed attempt is retried.
const AGAIN: Duration = Duration::from_secs(1);
/// A migration is aborted if its attempts fail for this long, plus the time that a failover takes.
const GIVE_UP: Duration = Duration::from_secs(60);

/// Proposes a topology change, and waits until it is applied here.
pub type Propose = Box<dyn Fn(Entry) -> Result<(), String> + Send + Sync>;

/// Migrates slots from this node to others, and from others to this node.
pub struct Mover {
    doors: Arc<Doors>,
    shared: Arc<Shared>,
    secure: Secure,
    relay: Relay,
    change: Propose,
    /// Lowers the priority of the calling thread.
    make_way: fn(),
    /// Held while keys are deleted, until new keys may arrive in their place.
    cleaning: Mutex<()>,
}

/// A migration's run of consecutive failed attempts.
struct Failures {
    since: Instant,
    again: Instant,
}

impl Mover {
    /// Starts the migration threads.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start(
        doors: Arc<Doors>,
        shared: Arc<Shared>,
        secure: Secure,
        relay: Relay,
        change: Propose,
        make_way: fn(),
    ) -> io::Result<Arc<Self>> {
        let cleaning = Mutex::new(());
        let mover = Arc::new(Self { doors, shared, secure, relay, change, make_way, cleaning });
        let give_slots: fn(&Self) = Self::give_slots;
        for (name, work) in [
            ("moves", give_slots),
            ("leftovers", Self::clean_up),
            ("interrupted", Self::recover_slots),
        ] {
            let mover = Arc::clone(&mover);
            thread::Builder::new().name(name.to_owned()).spawn(move || work(&mover))?;
        }
        Ok(mover)
    }

    /// The current view, if this node is the primary of its group.
    fn leading_view(&self) -> Option<Arc<View>> {
        let view = self.shared.cluster.view().filter(|view| view.raft.leader.is_some())?;
        let group = view.topology.group_of(view.me)?;
        let leads = group.primary == view.me && self.shared.config().1.replica.of.is_empty();
        (leads && !self.shared.loading.is_on()).then_some(view)
    }

    /// Runs outgoing migrations, one at a time.
    fn give_slots(&self) {
        let mut failures: BTreeMap<MoveId, Failures> = BTreeMap::new();
        while !self.doors.are_shut() {
            thread::sleep(LOOK);
            let Some(view) = self.leading_view() else { continue };
            let now = Instant::now();
            failures.retain(|id, _| view.topology.moves().any(|of| of.id == *id));
            let is_due = |of: &&SlotMove| {
                view.topology.primary_of(of.from) == Some(view.me)
                    && failures.get(&of.id).is_none_or(|failures| failures.again <= now)
            };
            let Some(next) = view.topology.moves().find(is_due).cloned() else { continue };
            self.shared.cluster.moves.follow(&view, unix_ms());
            let Err(why) = self.give(&next) else { continue };
            let is_over = |view: Arc<View>| !view.topology.moves().any(|of| of.id == next.id);
            if self.doors.are_shut() || self.shared.cluster.view().is_some_and(is_over) {
                continue;
            }
            tracing::warn!("The slots {} do not move yet: {why}", next.slots);
            let failures =
                failures.entry(next.id).or_insert(Failures { since: now, again: Instant::now() });
            failures.again = Instant::now() + AGAIN;
            self.note(next.id, |status| {
                (status.state, status.retries) = (MoveState::Waiting, status.retries + 1);
                status.message.clone_from(&why);
            });
            let timeout_ms = self.shared.config().1.cluster.node_timeout_ms;
            if failures.since.elapsed() > GIVE_UP + 2 * Duration::from_millis(timeout_ms)
                && (self.change)(Entry::MoveStop { id: next.id }).is_ok()
            {
                tracing::error!("The migration of slots {} is aborted: {why}", next.slots);
                self.note(next.id, |status| {
                    (status.state, status.ended_ms) = (MoveState::Failed, unix_ms());
                });
            }
        }
    }

    fn note(&self, id: MoveId, change: impl Fn(&mut MoveStatus)) {
        self.shared.cluster.moves.note(id, |status| {
            status.updated_ms = unix_ms();
            change(status);
        });
    }
}

impl std::fmt::Debug for Mover {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Mover").finish_non_exhaustive()
    }
}

/// Describes why a connection has ended.
fn said(broken: Broken) -> String {
    match broken {
        Broken::Again(why) | Broken::ForGood(why) => why,
        Broken::Stopped => "the node ends".to_owned(),
    }
}
