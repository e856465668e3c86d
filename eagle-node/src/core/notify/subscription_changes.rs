//! Gives each change of a subscription its place in the [one order](super::keyspace_events).
//!
//! The tables of a core change at once, although earlier publications may still be on their way, or
//! wait for their writes. Until those are delivered, the name has a second list of subscribers,
//! which lags behind. So **a publication is counted for, and goes to, the clients that were
//! subscribed at its number.**
//!
//! The confirmation of a change takes a number too. The changes of a transaction are in its reply
//! instead, and take effect together at its end. Only its own messages see them earlier.
//! Keyspace events have no transaction's number, so a change that concerns them applies at once.

use std::collections::VecDeque;

use crate::{
    core::{
        Core,
        connection::Session,
        notify::{
            lagging::{ByName, LaggingSubscribers},
            pubsub::matches_keyspace_events,
            tables::{ChannelName, PendingPublication},
        },
        rpc::report::SubscriptionKind,
    },
    origin::ConnId,
};

/// Where subscriptions change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangePlace {
    /// The client needs none of the publications that are not delivered yet.
    Now,
    /// At the end of the client's transaction.
    InTransaction,
    /// At this number, which belongs to the confirmation.
    Numbered(u64),
}

impl Core {
    /// Places a command that changes subscriptions. One that is [`ChangePlace::Numbered`] must end
    /// with [`Self::confirm_at`].
    pub(crate) fn place_change(&mut self, session: &Session) -> ChangePlace {
        if session.is_in_transaction() {
            ChangePlace::InTransaction
        } else if self.has_delivered_all() {
            ChangePlace::Now
        } else {
            ChangePlace::Numbered(self.shared.publication_numbers(self.cores).take(&[self.id])[0])
        }
    }

    /// Sends a confirmation when its number is next. The client's further commands wait for that.
    pub(crate) fn confirm_at(&mut self, session: &mut Session, number: u64, bytes: Vec<u8>) {
        let confirmation = PendingPublication::Confirmation(session.conn, bytes);
        *self.ongoing.keyspace_events.entry(number) = Some(confirmation);
        session.order.publications_end = number + 1;
        self.stop_for_publications(session);
    }

    /// Records a change, before the tables get it.
    pub(super) fn record_change(
        &mut self,
        conn: ConnId,
        (kind, name): (SubscriptionKind, &[u8]),
        is_added: bool,
        place: ChangePlace,
    ) {
        let changes = &self.ongoing.keyspace_events.subscription_changes;
        let known = changes.lagging[kind as usize].get_key_value(name).map(|it| it.0.clone());
        let name = match known {
            Some(name) => name,
            None if place == ChangePlace::Now => return,
            None => self.begin_lag(kind, name.into()),
        };
        let concerns_events = matches_keyspace_events(kind, &name)
            && !self.ongoing.keyspace_events.notify_flags.classes().is_empty();
        let changes = &mut self.ongoing.keyspace_events.subscription_changes;
        let first = match place {
            ChangePlace::Now => changes.order.back().map_or(0, |(last, _)| *last),
            ChangePlace::Numbered(number) => number,
            ChangePlace::InTransaction => {
                let own = &mut changes.of_transactions.entry(conn).or_default()[kind as usize];
                if concerns_events && !own.contains_key(&name) {
                    self.shared.publication_numbers(self.cores).count(self.id)
                } else {
                    let lagging = changes.lagging[kind as usize].get_mut(&name).expect("it lags");
                    lagging.transactions += usize::from(!own.contains_key(&name));
                    own.entry(name).or_insert(!is_added);
                    return;
                }
            }
        };
        changes.add(first, (kind, name), conn, is_added);
    }

    /// Gives the changes of a client's transaction their place, after its own messages.
    #[inline]
    pub(crate) fn end_subscription_changes(&mut self, session: &mut Session) {
        if !self.ongoing.keyspace_events.subscription_changes.of_transactions.is_empty() {
            self.place_transaction_changes(session);
        }
    }

    #[cold]
    fn place_transaction_changes(&mut self, session: &mut Session) {
        let changes = &mut self.ongoing.keyspace_events.subscription_changes;
        let Some(own) = changes.of_transactions.remove(&session.conn) else { return };
        let first = self.shared.publication_numbers(self.cores).count(self.id);
        for (kind, names) in SubscriptionKind::ALL.into_iter().zip(own) {
            for (name, was_subscribed) in names {
                let changes = &mut self.ongoing.keyspace_events.subscription_changes;
                changes.lagging[kind as usize].get_mut(&name).expect("it lags").transactions -= 1;
                if session.has_subscription(kind, &name) != was_subscribed {
                    changes.add(first, (kind, name.clone()), session.conn, !was_subscribed);
                }
                self.end_lag_if_settled(kind, &name);
            }
        }
        session.order.publications_end = first;
        self.stop_for_publications(session);
        self.apply_changes(self.ongoing.keyspace_events.delivered);
    }

    /// Applies the changes that concern the publication with this number, which is the next.
    #[inline]
    pub(super) fn apply_changes(&mut self, number: u64) {
        while let changes = &mut self.ongoing.keyspace_events.subscription_changes
            && let Some((_, (kind, name))) = changes.order.pop_front_if(|it| it.0 <= number)
        {
            let lagging = changes.lagging[kind as usize].get_mut(&name).expect("it has a change");
            let change = lagging.changes.pop_front().expect("each change is in both");
            match change.is_added {
                true => lagging.clients.push(change.conn),
                false => lagging.clients.retain(|conn| *conn != change.conn),
            }
            self.end_lag_if_settled(kind, &name);
        }
    }

    fn begin_lag(&mut self, kind: SubscriptionKind, name: ChannelName) -> ChannelName {
        self.announce_lag(kind, &name, true);
        let present = self.ongoing.channels.tables[kind as usize].get(&name);
        let clients = present.cloned().unwrap_or_default();
        let (final_len, changes) = (clients.len(), VecDeque::new());
        let lagging = LaggingSubscribers { clients, changes, final_len, transactions: 0 };
        let all = &mut self.ongoing.keyspace_events.subscription_changes.lagging;
        all[kind as usize].insert(name.clone(), lagging);
        name
    }

    fn end_lag_if_settled(&mut self, kind: SubscriptionKind, name: &[u8]) {
        let changes = &mut self.ongoing.keyspace_events.subscription_changes;
        let names = &mut changes.lagging[kind as usize];
        if names.get(name).is_some_and(|it| it.changes.is_empty() && it.transactions == 0) {
            names.remove(name);
            if changes.is_empty() {
                // A burst leaves no memory behind.
                changes.lagging = ByName::default();
                changes.order = VecDeque::new();
            }
            self.announce_lag(kind, name, false);
        }
    }

    /// Publishers send the messages of a name here while it lags. Called before and after that.
    fn announce_lag(&mut self, kind: SubscriptionKind, name: &[u8], has_begun: bool) {
        let change = |count: u32| if has_begun { count + 1 } else { count - 1 };
        if self.ongoing.keyspace_events.subscription_changes.is_empty() {
            self.shared.subscribers.update(self.id, change);
        }
        if matches_keyspace_events(kind, name) {
            self.shared.keyspace_subscribers.update(self.id, change);
        }
        match kind {
            SubscriptionKind::Pattern => self.shared.wildcard_subscribers.update(self.id, change),
            _ => self.update_channel_filter(kind, name, has_begun),
        }
    }
}
