//! The core's part in atomic slot migration: at the source it pauses commands on slots that are
//! *frozen* for the change of owner, and at the target it accepts migrated keys.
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
    dash::HashedKey,
    error::Error,
    slot::{SlotBits, SlotId},
    spec::{CommandGroup, CommandRoute, CommandSpec},
};

use crate::{
    core::{Core, call::NodeHandler, connection::Session, search::consistency::DataPlacement},
    engine::request::SlotCheck,
    shared::cluster::migration::{IncomingMigration, SlotMigrations},
    table::CommandRow,
    topology::SlotSet,
};

/// A core's cached view of the slot migrations.
#[derive(Debug, Default)]
pub(crate) struct MigrationView {
    frozen_slots: Option<Arc<SlotBits>>,
    incoming_migrations: Arc<[Arc<IncomingMigration>]>,
    /// Slots that other replication groups own, but whose keys are still stored here.
    foreign_slots: SlotSet,
    /// The nodes that a search reads.
    pub(crate) placement: DataPlacement,
}

impl MigrationView {
    /// Reloads the migration state. Returns whether the frozen slots were released.
    pub(crate) fn refresh(&mut self, migrations: &SlotMigrations) -> bool {
        self.incoming_migrations = migrations.incoming();
        let before = std::mem::replace(&mut self.frozen_slots, migrations.frozen_slots());
        before.is_some() && self.frozen_slots.is_none()
    }

    /// Adopts slots that were frozen since [`Self::refresh`], for the view that was read meanwhile.
    pub(crate) fn refresh_freeze(&mut self, migrations: &SlotMigrations) {
        if self.frozen_slots.is_none() {
            self.frozen_slots = migrations.frozen_slots();
        }
    }
}

/// Whether any slot is frozen.
#[inline]
pub(crate) fn has_frozen_slots(core: &Core) -> bool {
    core.slot_view.as_ref().is_some_and(|slots| slots.migrations.frozen_slots.is_some())
}

impl Core {
    /// Makes the shard hide the keys of slots that its replication group (a primary and its
    /// replicas) no longer owns, and tells it which slots migrate key by key.
    pub(crate) fn hide_foreign_keys(&mut self) {
        let Some(slots) = &mut self.slot_view else { return };
        if let Some(view) = slots.view().cloned() {
            slots.migrations.placement.refresh(&view);
            let open = view.topology.key_migrations().map(|(slot, _)| slot);
            self.engine.shard.set_open_slots(open.collect());
        }
        let view = slots.view();
        let foreign = view
            .and_then(|view| view.topology.leftover_slots_of(view.me))
            .map(|(foreign, _)| foreign);
        let foreign = foreign.cloned().unwrap_or_default();
        if foreign != slots.migrations.foreign_slots {
            let bits = (!foreign.is_empty()).then(|| Arc::new(foreign.iter().collect()));
            let before = std::mem::replace(&mut slots.migrations.foreign_slots, foreign);
            let lost = slots.migrations.foreign_slots.without(&before);
            // A cluster-wide search that is in progress must be repeated.
            self.shared.cluster.migrations.key_moves.record();
            self.engine.shard.set_foreign_slots(bits);
            if !lost.is_empty() {
                let lost: SlotBits = lost.iter().collect();
                self.engine.watched_keys.touch_slots(&lost);
                self.ongoing.tracking.mark_slots_lost(&lost);
            }
        }
    }

    /// Whether a command must wait until the owner of its slot is decided. If so, stops its
    /// session.
    #[inline]
    pub(crate) fn waits_for_frozen_slots(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        key: Option<HashedKey>,
    ) -> bool {
        if !has_frozen_slots(self)
            || session.slot_check == SlotCheck::Unchecked
            || !self.uses_frozen_slot(session, row, key)
        {
            return false;
        }
        eagle_pmem::reached!("command_awaits_frozen_slot");
        self.pause_session(session, row.spec);
        true
    }

    #[cold]
    fn uses_frozen_slot(
        &self,
        session: &Session,
        row: &'static CommandRow,
        key: Option<HashedKey>,
    ) -> bool {
        if matches!(self.handler_of(row), Some(NodeHandler::Transaction)) {
            let keys = session.queued_keys().into_iter().flat_map(|keys| keys.iter());
            let mut keys = keys.chain(session.watched_keys.names());
            return session.may_flush() || keys.any(|key| self.is_slot_frozen(SlotId::of(key)));
        }
        match key {
            Some(key) => self.is_slot_frozen(key.slot),
            // A flush or a script may use any key.
            None => is_flush(row.spec) || row.spec.group == CommandGroup::Scripting,
        }
    }

    /// The error if a client may not flush now. Incoming keys may already belong to this node, and
    /// outgoing keys to another.
    pub(crate) fn flush_during_migration_error(
        &self,
        session: &Session,
        spec: &CommandSpec,
    ) -> Option<Error> {
        const MIGRATING: Error =
            Error::Message("TRYAGAIN Slots are about to move. Try again in a moment");
        let slots = self.slot_view.as_ref().filter(|_| is_flush(spec) && !session.is_internal())?;
        let view = slots.view()?;
        let group = view.topology.group_of(view.me)?.id;
        // Marks the imported keys as flushed, unless this node may already own them.
        let may_flush = |incoming: &Arc<IncomingMigration>| incoming.try_flush();
        let is_importing = view.topology.migrations().any(|migration| {
            let is_match = |incoming: &&Arc<IncomingMigration>| {
                incoming.id == migration.id
                    && migration.attempt.is_some_and(|attempt| attempt.number == incoming.attempt)
            };
            migration.target == group
                && migration.attempt.is_some()
                && !slots
                    .migrations
                    .incoming_migrations
                    .iter()
                    .find(is_match)
                    .is_some_and(may_flush)
        });
        (is_importing || slots.migrations.frozen_slots.is_some()).then_some(MIGRATING)
    }

    /// Whether a slot is frozen, so that its clients wait.
    pub(crate) fn is_slot_frozen(&self, slot: SlotId) -> bool {
        let frozen = self.slot_view.as_ref().and_then(|it| it.migrations.frozen_slots.as_ref());
        frozen.is_some_and(|frozen| frozen.contains(slot))
    }

    /// Whether this node owns a slot and it is not migrating, even if the node is not serving.
    pub(crate) fn owns_stable_slot(&self, slot: SlotId) -> bool {
        let view = self.slot_view.as_ref().and_then(|slots| slots.view());
        !self.is_slot_frozen(slot)
            && view.is_some_and(|view| {
                view.topology.owner(slot) == Some(view.me)
                    && view.topology.key_migration(slot).is_none()
            })
    }

    /// The incoming slot migrations.
    pub(crate) fn incoming_migrations(&self) -> &[Arc<IncomingMigration>] {
        self.slot_view.as_ref().map_or(&[], |slots| &slots.migrations.incoming_migrations)
    }
}

/// Whether a command removes the keys of all slots.
pub(crate) fn is_flush(spec: &CommandSpec) -> bool {
    matches!(spec.route, CommandRoute::Broadcast(_)) && spec.writes()
}
