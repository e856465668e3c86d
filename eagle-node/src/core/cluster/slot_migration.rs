//! The core's part in atomic slot migration: pauses commands on frozen slots at the source, and
//! accepts migrated keys at the target.
//!
//! ```text
//!  source: a slot is frozen ─▶ commands on it stop before they start ─▶ owner decided ─▶ MOVED, or they run
//!  target: a connection delivers migrated keys ─▶ no slot check, and the keys do not expire by themselves
//! ```
//!
//! Commands that have already started run to completion. The thread that freezes the slots waits
//! for them (`cluster::migration`).

use std::sync::Arc;

use eagle_shard::{
    dash::Hashed,
    error::Error,
    slot::{SlotBits, SlotId},
    spec::{Group, Route, Spec},
};

use super::redirect::SlotCheck;
use crate::{
    core::{
        Core,
        blocked::table::Until,
        call::NodeRun,
        connection::{Halt, Session},
    },
    shared::cluster::migration::{Moves, Take},
    table::Row,
    topology::SlotSet,
};

/// A core's cached view of the slot migrations.
#[derive(Debug, Default)]
pub(crate) struct SeenMoves {
    held: Option<Arc<SlotBits>>,
    takes: Arc<[Arc<Take>]>,
    /// Slots that other groups own, but whose keys are still stored here.
    left: SlotSet,
}

impl SeenMoves {
    /// Reloads the migration state. Returns whether the frozen slots were released.
    pub(crate) fn look(&mut self, moves: &Moves) -> bool {
        self.takes = moves.takes();
        let before = std::mem::replace(&mut self.held, moves.held());
        before.is_some() && self.held.is_none()
    }

    /// Whether a slot is frozen, so that its clients wait.
    pub(crate) fn holds(&self, slot: SlotId) -> bool {
        self.held.as_ref().is_some_and(|held| held.has(slot))
    }
}

impl Core {
    /// Makes the shard hide the keys of slots that its group no longer owns.
    pub(crate) fn leave_out_foreign_keys(&mut self) {
        let Some(slots) = &mut self.slots else { return };
        let view = slots.view();
        let left = view.and_then(|view| view.topology.left_of(view.me)).map(|(left, _)| left);
        let left = left.cloned().unwrap_or_default();
        if left != slots.moves.left {
            let bits = (!left.is_empty()).then(|| Arc::new(left.iter().collect()));
            let before = std::mem::replace(&mut slots.moves.left, left);
            let lost = slots.moves.left.without(&before);
            self.shard.set_away(bits);
            if !lost.is_empty() {
                let lost: SlotBits = lost.iter().collect();
                self.lose_watched(&lost);
                self.ongoing.tracked.lose(&lost);
            }
        }
    }

    /// Whether a command must wait until the owner of its slot is decided. If so, stops its
    /// session.
    #[inline]
    pub(crate) fn waits_for_slots(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        key: Option<Hashed>,
    ) -> bool {
        let is_held = self.slots.as_ref().is_some_and(|slots| slots.moves.held.is_some());
        if !is_held || session.slot_check == SlotCheck::Free || !self.uses_held(session, row, key) {
            return false;
        }
        self.halt_for_slots(session, row.spec);
        true
    }

    #[cold]
    fn uses_held(&self, session: &Session, row: &'static Row, key: Option<Hashed>) -> bool {
        if matches!(self.run_of(row), Some(NodeRun::Transaction)) {
            let keys = session.queued_keys().into_iter().flat_map(|keys| keys.iter());
            let mut keys = keys.chain(session.watched.names());
            return session.may_flush() || keys.any(|key| self.holds_slot(SlotId::of(key)));
        }
        match key {
            Some(key) => self.holds_slot(key.slot),
            // It may use any key.
            None => is_flush(row.spec) || row.spec.group == Group::Scripting,
        }
    }

    /// The error if a client may not flush now. Incoming keys may already belong to this node, and
    /// outgoing keys to another.
    pub(crate) fn why_not_flushed(&self, session: &Session, spec: &Spec) -> Option<Error> {
        const MOVES: Error = Error::Line("TRYAGAIN Slots are about to move. Try again in a moment");
        let slots = self.slots.as_ref().filter(|_| is_flush(spec) && !session.is_of_node())?;
        let view = slots.view()?;
        let group = view.topology.group_of(view.me)?.id;
        let may_flush = |take: &Arc<Take>| take.flush();
        let comes = view.topology.moves().any(|of| {
            let is_it = |take: &&Arc<Take>| {
                take.id == of.id && of.attempt.is_some_and(|attempt| attempt.number == take.attempt)
            };
            of.into == group
                && of.attempt.is_some()
                && !slots.moves.takes.iter().find(is_it).is_some_and(may_flush)
        });
        (comes || slots.moves.held.is_some()).then_some(MOVES)
    }

    /// Whether a slot is frozen, so that its clients wait.
    pub(crate) fn holds_slot(&self, slot: SlotId) -> bool {
        self.slots.as_ref().is_some_and(|slots| slots.moves.holds(slot))
    }

    /// Whether this node owns a slot and it is not migrating, even if the node is not serving.
    pub(crate) fn owns_slot(&self, slot: SlotId) -> bool {
        let view = self.slots.as_ref().and_then(|slots| slots.view());
        !self.holds_slot(slot)
            && view.is_some_and(|view| {
                view.topology.owner(slot) == Some(view.me) && view.topology.moving(slot).is_none()
            })
    }

    /// The incoming slot migrations.
    pub(crate) fn takes(&self) -> &[Arc<Take>] {
        self.slots.as_ref().map_or(&[], |slots| &slots.moves.takes)
    }

    /// Parks a command before it starts, until this node knows whether it serves the keys.
    pub(crate) fn halt_for_slots(&mut self, session: &mut Session, spec: &'static Spec) {
        session.halt = Halt::Paused;
        session.last = Some(spec);
        self.sessions.blocked += 1;
        self.ongoing.parked.add_client(Until::PauseEnds, session);
    }
}

/// Whether a command removes the keys of all slots.
pub(crate) fn is_flush(spec: &Spec) -> bool {
    matches!(spec.route, Route::Every(_)) && spec.writes()
}
