//! The core's part in the [gates of publications](crate::engine::publication_gates): it opens those
//! of messages, reports the settled ones, and drops what a lost one holds.

use eagle_resp::Args;
use eagle_shard::{call::DbId, spec::CommandFlags};

use crate::{
    core::{
        Core,
        connection::Session,
        moves::pins,
        notify::tables::{GateId, PendingPublication},
        rpc::{events::PeerEvent, report::SubscriptionKind},
    },
    engine::publication_gates::GateOwner,
    origin::CoreId,
};

impl Core {
    /// The gate of a session's message to these cores, if it is published in a transaction.
    pub(crate) fn message_gate(&mut self, session: &Session, cores: &[CoreId]) -> Option<u64> {
        (session.keys_are_locked() && self.engine.gates_publications()).then(|| {
            let level = self.engine.durability_level(session.options.durability);
            let owner = GateOwner::Transaction(session.conn);
            let gate = self.engine.publication_gates.open(owner, level);
            gate.add_receivers(cores);
            gate.number
        })
    }

    /// Publishes such a message on this core alone. Returns the number of its receivers.
    pub(crate) fn publish_gated(
        &mut self,
        kind: SubscriptionKind,
        args: Args<'_>,
        gate: u64,
    ) -> u64 {
        pins::pin_listeners(self);
        let number = self.shared.publication_numbers(self.cores).take(&[self.id])[0];
        let message = PendingPublication::Message(kind, args.into(), None, None);
        self.ongoing.keyspace_events.add_pending(number, (self.id, gate), message);
        self.count_receivers(kind, &args[1])
    }

    /// Tells the receivers of the gates that are settled. Called after the turn's commit.
    pub(super) fn settle_gates(&mut self) {
        let is_busy = |it: &Session| it.script.as_ref().is_some_and(|run| run.busy_guard.is_some());
        for owner in self.engine.publication_gates.open_owners() {
            // Only a transaction with locks lasts beyond a turn. Its unlock ends the owner.
            let lasts = match owner {
                // As in Redis, the messages of a busy script are sent. It may never end.
                GateOwner::Transaction(conn) if self.sessions.get(conn).is_some_and(is_busy) => {
                    false
                }
                GateOwner::Turn => false,
                GateOwner::Part(_) => !self.engine.has_finished_transactions(),
                GateOwner::Transaction(conn) => {
                    self.sessions.get(conn).is_some_and(Session::keys_are_locked)
                        || self.engine.transaction_id(conn).is_some()
                }
            };
            if !lasts {
                self.engine.publication_gates.end(owner);
            }
        }
        let accepts_writes = self.server_state_error_for(CommandFlags::WRITE).is_none();
        self.engine.seal_publication_gates(accepts_writes);
        while let Some(gate) = self.engine.take_settled_gate() {
            let is_lost = gate.is_lost();
            for core in gate.receivers {
                let event = PeerEvent::GateSettled { number: gate.number, is_lost };
                self.events_for(core).add(event, DbId(0), &[]);
            }
            // Other nodes could not tell that a message is missing, so they get it in any case.
            self.ongoing.cluster_broadcast.extend(gate.broadcast);
        }
    }

    /// Handles such a report. The write of a lost gate may or may not survive, so the subscribers
    /// that would have heard of it are closed.
    pub(super) fn on_settled(&mut self, gate: GateId, is_lost: bool) {
        let events = &mut self.ongoing.keyspace_events;
        events.settle(gate);
        if !is_lost {
            return;
        }
        let held = events.pending.iter_mut().flatten().filter(|(id, _)| *id == gate);
        let take = |(_, it): &mut (_, _)| std::mem::replace(it, PendingPublication::Dropped);
        let mut names = Vec::new();
        for publication in Vec::from_iter(held.map(take)) {
            match publication {
                PendingPublication::Event(event, ..) if !names.contains(&event.name) => {
                    names.push(event.name);
                }
                PendingPublication::Message(kind, args, ..) => {
                    let receivers = Vec::from_iter(self.receivers(kind, &args.as_args()[1]));
                    receivers.into_iter().for_each(|conn| self.kill_client(conn, false));
                }
                _ => {}
            }
        }
        if !names.is_empty() {
            self.close_keyspace_subscribers(&names);
        }
    }
}
