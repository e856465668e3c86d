//! The core's part in the [gates of publications](crate::engine::publication_gates): it reports the
//! settled ones, and drops the keyspace events that a lost one holds.

use eagle_shard::{call::DbId, spec::CommandFlags};

use crate::{
    core::{
        Core,
        connection::Session,
        notify::tables::{GateId, PendingPublication},
        rpc::events::PeerEvent,
    },
    engine::publication_gates::{GateOwner, MessageRun},
    shared::subscribers::numbers::OTHER_NODES,
};

impl Core {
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
            for MessageRun { receiver, number, len, commands } in gate.runs {
                if receiver == OTHER_NODES {
                    // They could not tell that a message is missing, so they get it in any case.
                    self.ongoing.cluster_broadcast.add(number, |to| to.extend(commands));
                } else {
                    let event = PeerEvent::MessagesSettled { number, len, is_lost };
                    self.events_for(receiver).add(event, DbId(0), &[]);
                }
            }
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
        let mut names = Vec::new();
        for publication in events.pending.iter_mut().flatten() {
            if let PendingPublication::Event(own, (event, _), ..) = *publication
                && own == gate
            {
                names.extend((!names.contains(&event.name)).then_some(event.name));
                *publication = PendingPublication::Dropped;
            }
        }
        if !names.is_empty() {
            self.close_keyspace_subscribers(&names);
        }
    }
}
