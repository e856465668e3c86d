//! Gives each published message its place in the [one order](super::keyspace_events), and delivers
//! it there.
//!
//! The messages of a transaction share a number, so that no other comes between them. A receiver
//! delivers them together, once the transaction's [gate](crate::engine::publication_gates) is
//! settled. A message gets a number of its own if keyspace events may precede it.

use std::sync::Arc;

use eagle_resp::{Args, pieces::SharedBytes};
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::Session,
        moves::pins,
        notify::tables::{PendingMessage, PendingRun},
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
        let may_join = !self.publishes_events();
        let level = (self.engine.gates_publications())
            .then(|| self.engine.durability_level(session.options.durability));
        let gate = self.engine.publication_gates.open(GateOwner::Transaction(session.conn), level);
        let numbers = self.shared.publication_numbers(self.cores);
        let places = gate.add_message(&receivers, may_join, |all| numbers.take(all));
        if is_broadcast {
            encode_message(&mut gate.last_run_of(OTHER_NODES).commands, args);
        }
        places
    }

    /// Publishes a message that no other core needs. Returns the number of its receivers.
    pub(crate) fn publish_locally(
        &mut self,
        session: &Session,
        (kind, args): (SubscriptionKind, Args<'_>),
        cores: &[CoreId],
    ) -> u64 {
        let places = self.place_message(session, (kind, args), cores);
        if cores.is_empty() { 0 } else { self.publish_at(places[0], kind, args) }
    }

    /// Publishes the message of a client of this core here. Returns the number of its receivers.
    pub(crate) fn publish_at(
        &mut self,
        place: MessagePlace,
        kind: SubscriptionKind,
        args: Args<'_>,
    ) -> u64 {
        if self.ongoing.keyspace_events.advance_to(place) {
            return self.deliver_message(place.number, (kind, &args[1]), &args[2], None);
        }
        pins::pin_listeners(self);
        let message = PendingMessage::new(kind, args, None, None);
        self.ongoing.keyspace_events.add_message(place, message);
        self.count_receivers(place.number, (kind, &args[1]))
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

    /// Delivers the messages of a transaction, or passes them on to their later number.
    pub(super) fn publish_run(&mut self, pending: PendingRun) {
        let PendingRun { moved: mut all, messages, settled } = pending;
        let (run, is_lost) = settled.expect("it is due");
        all.extend(messages);
        match run.moved_to {
            Some(number) => self.ongoing.keyspace_events.run(number.get()).moved = all,
            None => all.into_iter().for_each(|it| self.publish_pending(run.number, it, is_lost)),
        }
    }

    /// Delivers a message that has waited. The write of a lost one may or may not survive, so its
    /// receivers are closed instead.
    pub(super) fn publish_pending(&mut self, number: u64, pending: PendingMessage, is_lost: bool) {
        let PendingMessage { kind, args, shared, request } = pending;
        let (channel, own) = (&args.as_args()[1], &args.as_args()[2]);
        if is_lost {
            return self
                .receivers(number, (kind, channel))
                .clients()
                .for_each(|conn| self.kill_client(conn, false));
        }
        let message = shared.as_ref().map_or(own, |shared| shared.bytes());
        let count = self.deliver_message(number, (kind, channel), message, shared.clone());
        if let Some(request) = request {
            self.send_report(request, ReportPayload::Counts(vec![count]));
        }
    }
}
