//! Gives each change of a subscription its place in the [one order](super::keyspace_events).
//!
//! The tables of a core change at once, although earlier publications may still be on their way, or
//! wait for their writes. So the change is remembered until those are delivered, and **a
//! publication is counted for, and goes to, the clients that were subscribed at its number.**
//!
//! The confirmation takes a number too. Only that of a transaction cannot, because it is part of
//! the reply. As in Redis, the transaction's messages then follow that reply.

use std::collections::VecDeque;

use ahash::AHashMap;
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::Session,
        notify::tables::{ChannelName, PendingPublication},
        rpc::report::SubscriptionKind,
    },
    origin::ConnId,
};

/// Where a command changes subscriptions.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangePlace {
    /// All earlier publications are delivered.
    Now,
    /// Before the publication with this number. The confirmation is in the transaction's reply.
    InTransaction(u64),
    /// At this number, which belongs to the confirmation.
    Numbered(u64),
}

/// One change of one subscription.
#[derive(Clone, Copy, Debug)]
struct SubscriptionChange {
    /// The number of the first publication that it concerns.
    first: u64,
    was_subscribed: bool,
}

/// The changes of the subscriptions to one name. Those of each client are in ascending order.
#[derive(Debug, Default)]
pub(super) struct NameChanges(AHashMap<ConnId, VecDeque<SubscriptionChange>>);

impl NameChanges {
    /// Turns the present subscribers into those that get the publication with this number.
    pub(super) fn undo_after(&self, number: u64, clients: &mut SmallVec<ConnId, 2>) {
        let was_subscribed = |all: &VecDeque<SubscriptionChange>| {
            all.get(all.partition_point(|it| it.first <= number)).map(|it| it.was_subscribed)
        };
        clients.retain(|conn| self.0.get(conn).and_then(was_subscribed).is_none());
        let earlier = self.0.iter().filter(|(_, all)| was_subscribed(all) == Some(true));
        clients.extend(earlier.map(|(conn, _)| *conn));
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = ConnId> {
        self.0.keys().copied()
    }
}

/// The changes on a core that follow a publication which is not delivered yet.
#[derive(Debug, Default)]
pub(super) struct SubscriptionChanges {
    /// For each kind of subscription.
    pub(super) by_name: [AHashMap<ChannelName, NameChanges>; 3],
    /// In ascending order.
    order: VecDeque<(u64, SubscriptionKind, ChannelName, ConnId)>,
}

impl SubscriptionChanges {
    /// Forgets those that concern all publications from this number on.
    pub(super) fn forget_until(&mut self, number: u64) {
        if self.order.is_empty() {
            return;
        }
        while let Some((_, kind, name, conn)) = self.order.pop_front_if(|it| it.0 <= number) {
            let names = &mut self.by_name[kind as usize];
            let NameChanges(clients) = names.get_mut(&name).expect("each change is in both");
            let changes = clients.get_mut(&conn).expect("each change is in both");
            changes.pop_front();
            if changes.is_empty() {
                clients.remove(&conn);
            }
            if clients.is_empty() {
                names.remove(&name);
            }
        }
        if self.order.is_empty() {
            *self = Self::default();
        }
    }
}

impl Core {
    /// Places a command that changes subscriptions. One that is [`ChangePlace::Numbered`] must end
    /// with [`Self::confirm_at`].
    pub(crate) fn place_change(&mut self, session: &mut Session) -> ChangePlace {
        if self.has_delivered_all() {
            return ChangePlace::Now;
        }
        let numbers = self.shared.publication_numbers(self.cores);
        if !session.is_in_transaction() {
            return ChangePlace::Numbered(numbers.take(&[self.id])[0]);
        }
        session.order.publications_end = numbers.count(self.id);
        self.engine.publication_gates.end_runs(session.conn);
        ChangePlace::InTransaction(session.order.publications_end)
    }

    /// Adds or removes a subscription there.
    pub(crate) fn change_subscription(
        &mut self,
        session: &mut Session,
        (kind, name): (SubscriptionKind, &[u8]),
        is_subscribed: bool,
        place: ChangePlace,
    ) {
        let was_subscribed = session.subscriptions.as_ref().is_some_and(|it| it.has(kind, name));
        match (was_subscribed, is_subscribed) {
            (false, true) => self.subscribe(session, kind, name),
            (true, false) => self.unsubscribe(session, kind, name),
            _ => return,
        }
        if let ChangePlace::InTransaction(first) | ChangePlace::Numbered(first) = place {
            let (changes, name) =
                (&mut self.ongoing.keyspace_events.subscription_changes, ChannelName::from(name));
            let NameChanges(clients) =
                changes.by_name[kind as usize].entry(name.clone()).or_default();
            let change = SubscriptionChange { first, was_subscribed };
            clients.entry(session.conn).or_default().push_back(change);
            changes.order.push_back((first, kind, name, session.conn));
        }
    }

    /// Sends a confirmation when its number is next. The client's further commands wait for that.
    pub(crate) fn confirm_at(&mut self, session: &mut Session, number: u64, bytes: Vec<u8>) {
        let confirmation = PendingPublication::Confirmation(session.conn, bytes);
        *self.ongoing.keyspace_events.entry(number) = Some(confirmation);
        session.order.publications_end = number + 1;
        self.stop_for_publications(session);
    }
}
