//! Gives each published message its place in the [one order](super::keyspace_events), and delivers
//! it there.
//!
//! The messages of a transaction share a number, so that no other comes between them. A receiver
//! delivers them together, once the transaction's [gate](crate::engine::publication_gates) is
//! settled. Numbers that were taken at different times could order them differently on each core.
//! So the first message takes one for each core with any subscriber, unless it is the only message.
//! A client on a further core has subscribed after the transaction, and gets none.
//!
//! A message gets a number of its own if keyspace events may precede it.

use std::sync::Arc;

use eagle_resp::{Args, pieces::SharedBytes};
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::{CloseState, Session},
        moves::pins,
        notify::tables::PendingMessage,
        rpc::{
            events::EVENTS_BYTES_MAX,
            link::ReportRequest,
            report::{ReportPayload, SubscriptionKind},
        },
    },
    engine::publication_gates::{GateOwner, MessagePlace},
    origin::CoreId,
    shared::{
        client_memory::SharedCopy, cluster::broadcast::encode_message,
        subscribers::numbers::OTHER_NODES,
    },
};

impl Core {
    /// The cores to which a session's message goes.
    pub(crate) fn message_cores(&mut self, session: &Session, channel: &[u8]) -> Vec<CoreId> {
        let mut cores = self.subscriber_cores(channel);
        if session.keys_are_locked()
            && !self.publishes_events()
            && let Some(gate) = self.engine.publication_gates.of_transaction(session.conn)
            && gate.has_all_subscribers
        {
            cores.retain(|core| gate.run_of(*core).is_some());
        }
        cores
    }

    /// The places of a session's message on these cores. Also passes it on to the other nodes.
    pub(crate) fn place_message(
        &mut self,
        session: &Session,
        (kind, args): (SubscriptionKind, Args<'_>),
        cores: &[CoreId],
    ) -> SmallVec<MessagePlace, 8> {
        let mut receivers = SmallVec::<_, 8>::from(cores);
        let is_broadcast = kind == SubscriptionKind::Channel && self.broadcasts_for(session);
        receivers.extend(is_broadcast.then_some(OTHER_NODES));
        if receivers.is_empty() {
            return SmallVec::new();
        }
        if !session.keys_are_locked() {
            let numbers = self.shared.publication_numbers(self.cores).take(&receivers);
            if is_broadcast {
                self.ongoing
                    .cluster_broadcast
                    .add(numbers[cores.len()], |to| encode_message(to, args));
            }
            return numbers.iter().map(|number| MessagePlace::single(*number)).collect();
        }
        let may_join = !self.publishes_events() && !session.publishes_once();
        let mut reserved = SmallVec::<_, 8>::new();
        if may_join {
            pins::pin_listeners(self);
            self.ongoing.channels.subscriber_cores.refresh(&self.shared.subscribers);
            reserved.extend(self.broadcasts_for(session).then_some(OTHER_NODES));
            reserved.extend(self.ongoing.channels.subscriber_cores.cores().iter().copied());
            // The transaction may subscribe.
            reserved.extend((!reserved.contains(&self.id)).then_some(self.id));
        }
        let level = (self.engine.gates_publications())
            .then(|| self.engine.durability_level(session.options.durability));
        let gate = self.engine.publication_gates.open(GateOwner::Transaction(session.conn), level);
        if self.engine.refusal > 0
            && matches!(session.close_state, CloseState::Immediate | CloseState::Closed)
        {
            // Its client was closed for lack of a replica. Its writes may all be on other shards.
            gate.lose();
        }
        if !may_join || receivers.iter().any(|receiver| gate.run_of(*receiver).is_none()) {
            gate.has_all_subscribers = may_join;
            gate.pin.clone_from(&self.sessions.moves.turn_pin);
            reserved.retain(|core| !receivers.contains(core));
            reserved.extend(receivers.iter().copied());
            gate.begin_runs(
                &reserved,
                &self.shared.publication_numbers(self.cores).take(&reserved),
            );
        }
        let place = |receiver: CoreId| {
            let run = gate.run_of(receiver).expect("each receiver has one");
            run.len += 1;
            if receiver == OTHER_NODES {
                encode_message(&mut run.commands, args);
            }
            MessagePlace { number: run.number, is_in_run: true }
        };
        receivers.into_iter().map(place).collect()
    }

    /// Publishes a message that no other core needs. Returns the number of its receivers.
    pub(crate) fn publish_locally(
        &mut self,
        session: &Session,
        (kind, args): (SubscriptionKind, Args<'_>),
        cores: &[CoreId],
    ) -> u64 {
        let places = self.place_message(session, (kind, args), cores);
        if cores.is_empty() { 0 } else { self.publish_at(session, places[0], kind, args) }
    }

    /// Publishes the message of a client of this core here. Returns the number of its receivers.
    pub(crate) fn publish_at(
        &mut self,
        session: &Session,
        place: MessagePlace,
        kind: SubscriptionKind,
        args: Args<'_>,
    ) -> u64 {
        if self.ongoing.keyspace_events.advance_to(place) {
            return self.deliver_message(place.number, (kind, &args[1]), &args[2], None);
        }
        pins::pin_listeners(self);
        let (to, events) = ((kind, &args[1]), &mut self.ongoing.keyspace_events);
        let changes = events.subscription_changes.own_changes(
            session.conn,
            |kind, name| session.has_subscription(kind, name),
            to,
        );
        let added: i64 = changes.iter().map(|(_, is_added)| if *is_added { 1 } else { -1 }).sum();
        let own = (!changes.is_empty()).then_some((session.conn, changes));
        events.add_message(
            place,
            PendingMessage { own, ..PendingMessage::new(kind, args, None, None) },
        );
        self.count_receivers(place.number, to).saturating_add_signed(added)
    }

    /// Serves this core's part of `PUBLISH`. The fourth argument has its place.
    pub(crate) fn publish_in_order(
        &mut self,
        kind: SubscriptionKind,
        (args, shared): (Args<'_>, Option<Arc<SharedCopy>>),
        request: ReportRequest,
    ) {
        let place = MessagePlace::decode(&args[3]);
        let message = shared.as_ref().map_or(&args[2], |shared| shared.bytes());
        // A shared message has taken credit, as if it were in the request.
        let request_bytes = request.request_bytes + message.len() - args[2].len();
        let request = ReportRequest { request_bytes, ..request };
        let events = &mut self.ongoing.keyspace_events;
        if events.advance_to(place) {
            let count =
                self.deliver_message(place.number, (kind, &args[1]), message, shared.clone());
            return self.send_report(request, ReportPayload::Counts(vec![count]));
        }
        // A transaction cannot end without the count. Other requests return their credit, which
        // reads need too, until that would let the waiting messages grow without bounds.
        events.waiting_bytes += request_bytes + size_of::<PendingMessage>();
        let is_answered = place.is_in_run || events.waiting_bytes <= EVENTS_BYTES_MAX;
        let mut request = Some(request);
        if let Some(request) = request.take_if(|_| is_answered) {
            pins::pin_listeners(self);
            let count = self.count_receivers(place.number, (kind, &args[1]));
            self.send_report(request, ReportPayload::Counts(vec![count]));
        }
        let message = PendingMessage::new(kind, args, shared, request);
        self.ongoing.keyspace_events.add_message(place, message);
    }

    /// Delivers a message that has waited. The write of a lost one may or may not survive, so its
    /// receivers are closed instead.
    pub(super) fn publish_pending(&mut self, number: u64, pending: PendingMessage, is_lost: bool) {
        let PendingMessage { kind, args, shared, request, own } = pending;
        let args = args.as_args();
        let to = (kind, &args[1]);
        let mut receivers = self.receivers(number, to);
        own.into_iter().for_each(|own| receivers.apply(own));
        if is_lost {
            return receivers.clients().for_each(|conn| self.kill_client(conn, false));
        }
        let message = shared.as_ref().map_or(&args[2], |shared| shared.bytes());
        let count = self.deliver_to(&receivers, to, message, shared.clone());
        if let Some(request) = request {
            self.send_report(request, ReportPayload::Counts(vec![count]));
        }
    }
}
