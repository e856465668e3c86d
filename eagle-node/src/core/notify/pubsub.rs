//! Pub/sub: a core's subscription tables, and message delivery to its clients.
//!
//! Each core has tables for its own clients. A message is sent once to each other core with
//! subscribers to its channel or to any pattern. A client may send further requests while its
//! message is in flight. All cores deliver in [one order](super::keyspace_events).
//!
//! All subscribers on all cores share one copy of a long message.
//!
//! A client that does not read is closed at its limit (`client-output-buffer-limit pubsub`).

use std::sync::Arc;

use ahash::AHashSet;
use eagle_resp::{Protocol, Reply, ReplyReferences, pieces::SHARED_LEN_MIN};
use eagle_shard::{glob, slot::SlotId};

use crate::{
    acl::AclUser,
    core::{
        Core,
        connection::Session,
        moves::pins,
        notify::{
            subscription_changes::ChangePlace,
            tables::{ChannelName, ChannelTable, MessageReceivers, Subscription},
        },
        rpc::report::SubscriptionKind,
    },
    origin::{ConnId, CoreId},
    shared::{client_memory::SharedCopy, holds::CoreSet, subscribers::ChannelFilter},
};

/// Whether keyspace events may be published on a channel, or on one that the pattern matches.
pub(super) fn matches_keyspace_events(kind: SubscriptionKind, name: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 2] = [b"__key", b"__subkey"];
    match kind {
        SubscriptionKind::Channel => PREFIXES.iter().any(|prefix| name.starts_with(prefix)),
        SubscriptionKind::Pattern => {
            let literal_len =
                name.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(name.len());
            PREFIXES
                .iter()
                .any(|prefix| prefix.starts_with(&name[..literal_len]) || name.starts_with(prefix))
        }
        SubscriptionKind::Shard => false,
    }
}

/// Whether a subscription may get an event with one of these names.
fn may_match_events(kind: SubscriptionKind, name: &[u8], events: &[&str]) -> bool {
    if !name.starts_with(b"__keyevent@") {
        return matches_keyspace_events(kind, name);
    }
    let suffix = name.rsplit(|byte| b":*?]\\".contains(byte)).next().unwrap_or_default();
    let is_match = |event: &&str| event.as_bytes().ends_with(suffix);
    kind != SubscriptionKind::Shard && events.iter().any(is_match)
}

impl Session {
    /// Whether it has any subscription.
    #[must_use]
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions.is_some()
    }

    /// Whether earlier requests of the client have no reply yet.
    pub(crate) fn awaits_replies(&self) -> bool {
        self.replies.has_pending()
    }

    /// Whether the reply to the current request is suppressed (`CLIENT REPLY`).
    pub(crate) fn wants_no_reply(&self) -> bool {
        self.replies.is_muted()
    }

    /// Whether this user may use all channels to which it has subscribed.
    pub(crate) fn has_only_channels_of(&self, user: &AclUser) -> bool {
        self.all_subscriptions()
            .all(|(kind, name)| user.may_use_channel(&name, kind == SubscriptionKind::Pattern))
    }

    fn all_subscriptions(&self) -> impl Iterator<Item = Subscription> {
        let sets = self.subscriptions.iter().flat_map(|own| &own.names).zip(SubscriptionKind::ALL);
        sets.flat_map(|(names, kind)| names.iter().map(move |name| (kind, name.clone())))
    }

    pub(super) fn has_subscription(&self, kind: SubscriptionKind, name: &[u8]) -> bool {
        self.subscriptions.as_ref().is_some_and(|own| own.has(kind, name))
    }

    /// How many subscriptions of one kind it has.
    pub(crate) fn subscription_count(&self, kind: SubscriptionKind) -> usize {
        self.subscriptions
            .as_ref()
            .map_or(0, |subscriptions| subscriptions.names[kind as usize].len())
    }
}

impl Core {
    /// The subscriptions of this core's clients.
    pub(crate) fn channels(&self) -> &ChannelTable {
        &self.ongoing.channels
    }

    /// Subscribes a client to a channel or pattern, or removes that subscription.
    pub(crate) fn change_subscription(
        &mut self,
        session: &mut Session,
        (kind, name): (SubscriptionKind, &[u8]),
        is_added: bool,
        place: ChangePlace,
    ) {
        if session.has_subscription(kind, name) == is_added {
            return;
        }
        self.record_change(session.conn, (kind, name), is_added, place);
        match is_added {
            true => self.subscribe(session, kind, name),
            false => self.unsubscribe(session, kind, name),
        }
        if place == ChangePlace::Now {
            self.apply_changes(self.ongoing.keyspace_events.delivered);
        }
    }

    fn subscribe(&mut self, session: &mut Session, kind: SubscriptionKind, name: &[u8]) {
        let channels = &mut self.ongoing.channels;
        if session.subscriptions.is_none() {
            channels.subscriber_count += 1;
            if channels.subscriber_count == 1 {
                self.shared.subscribers.update(self.id, |count| count + 1);
            }
        }
        let subscriptions = session.subscriptions.get_or_insert_default();
        let table = &mut channels.tables[kind as usize];
        let name = table
            .get_key_value(name)
            .map_or_else(|| ChannelName::from(name), |(name, _)| name.clone());
        subscriptions.add(kind, name.clone());
        let clients = table.entry(name.clone()).or_default();
        clients.push(session.conn);
        let is_first = clients.len() == 1;
        if matches_keyspace_events(kind, &name) {
            channels.keyspace_subscriptions += 1;
            if channels.keyspace_subscriptions == 1 {
                self.shared.keyspace_subscribers.update(self.id, |count| count + 1);
            }
        }
        // The core that the name hashes to counts the distinct names of all cores.
        if is_first {
            self.report_name_use(kind as u8, &name, true);
            self.update_channel_filter(kind, &name, true);
        }
    }

    fn unsubscribe(&mut self, session: &mut Session, kind: SubscriptionKind, name: &[u8]) {
        let subscriptions = session.subscriptions.as_mut().expect("it is subscribed");
        subscriptions.remove(kind, name);
        let channels = &mut self.ongoing.channels;
        if subscriptions.is_empty() {
            session.subscriptions = None;
            channels.subscriber_count -= 1;
            if channels.subscriber_count == 0 {
                self.shared.subscribers.update(self.id, |count| count - 1);
            }
        }
        if matches_keyspace_events(kind, name) {
            channels.keyspace_subscriptions -= 1;
            if channels.keyspace_subscriptions == 0 {
                self.shared.keyspace_subscribers.update(self.id, |count| count - 1);
            }
        }
        if channels.remove(kind, name, session.conn) {
            self.report_name_use(kind as u8, name, false);
            self.update_channel_filter(kind, name, false);
        }
    }

    /// Tells publishers that a name was added to this core's tables, or removed.
    pub(super) fn update_channel_filter(
        &mut self,
        kind: SubscriptionKind,
        name: &[u8],
        is_added: bool,
    ) {
        let (channels, change) = (&mut self.ongoing.channels, if is_added { 1 } else { -1 });
        if kind == SubscriptionKind::Pattern {
            if channels.tables[kind as usize].len() == usize::from(is_added) {
                self.shared
                    .wildcard_subscribers
                    .update(self.id, |count| count.saturating_add_signed(change));
            }
            return;
        }
        let bucket = ChannelFilter::bucket_of(name);
        let count =
            channels.bucket_counts.remove(&bucket).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            channels.bucket_counts.insert(bucket, count);
        }
        self.shared.channel_filter.set(bucket, self.id, count > 0);
    }

    /// The cores that may have subscribers to a channel, which stay there until the turn ends.
    pub(crate) fn subscriber_cores(&mut self, channel: &[u8]) -> Vec<CoreId> {
        self.ongoing.channels.subscriber_cores.refresh(&self.shared.subscribers);
        if self.cores == 1 || self.ongoing.channels.subscriber_cores.cores().is_empty() {
            return self.ongoing.channels.subscriber_cores.cores().to_vec();
        }
        // A subscriber may have moved just before the pin.
        pins::pin_listeners(self);
        let channels = &mut self.ongoing.channels;
        if self.cores > CoreSet::CORES_MAX {
            channels.subscriber_cores.refresh(&self.shared.subscribers);
            return channels.subscriber_cores.cores().to_vec();
        }
        // The filter is read last: an arriving subscriber enters it before its wildcard ends.
        channels.wildcard_cores.refresh(&self.shared.wildcard_subscribers);
        let wildcards = channels.wildcard_cores.cores().iter().copied().collect();
        self.shared.channel_filter.cores(channel).union(wildcards).iter().collect()
    }

    /// Closes the subscribers that may have missed keyspace events with these names.
    pub(crate) fn close_keyspace_subscribers(&mut self, lost: &[&str]) {
        let mut clients = AHashSet::<ConnId>::new();
        for (kind, table) in SubscriptionKind::ALL.into_iter().zip(&self.ongoing.channels.tables) {
            let matching = table.iter().filter(|(name, _)| may_match_events(kind, name, lost));
            clients.extend(matching.flat_map(|(_, clients)| clients));
            let lagging = &self.ongoing.keyspace_events.subscription_changes.lagging[kind as usize];
            let matching = lagging.iter().filter(|(name, _)| may_match_events(kind, name, lost));
            clients.extend(matching.flat_map(|(_, lagging)| &lagging.clients));
        }
        self.close_lagging_clients(clients);
    }

    /// Closes the subscribers to shard channels, because a cluster's replica gets their messages in
    /// its primary's stream, of which a full sync skips a part.
    pub(crate) fn close_shard_subscribers(&mut self) {
        let table = &self.ongoing.channels.tables[SubscriptionKind::Shard as usize];
        let clients: AHashSet<_> = table.values().flatten().copied().collect();
        clients.into_iter().for_each(|conn| self.kill_client(conn, false));
    }

    /// Closes clients whose push messages were dropped, so that none sees a gap.
    pub(super) fn close_lagging_clients(&mut self, clients: impl IntoIterator<Item = ConnId>) {
        for conn in clients {
            self.metrics.stats.closed_by_output_limit += 1;
            // `false`: at once, without its unsent replies.
            self.kill_client(conn, false);
        }
    }

    /// Ends the subscriptions to shard channels whose slots have moved to another group, and
    /// notifies the clients.
    pub(crate) fn unsubscribe_foreign_channels(&mut self) {
        let all = self.ongoing.channels.tables[SubscriptionKind::Shard as usize].iter();
        let foreign = all.filter(|(name, _)| !self.has_slot(SlotId::of(name)));
        let foreign: Vec<_> =
            foreign.map(|(name, clients)| (name.clone(), clients.clone())).collect();
        for (name, clients) in foreign {
            for conn in clients {
                self.update_session(conn, |core, session| {
                    let place = core.place_change(session);
                    let subscription = (SubscriptionKind::Shard, &*name);
                    core.change_subscription(session, subscription, false, place);
                    let mut bytes = Vec::new();
                    let mut reply = Reply::new(&mut bytes, session.client_protocol());
                    reply.push(3);
                    reply.bulk(b"sunsubscribe");
                    reply.bulk(&name);
                    reply.integer(session.subscription_count(SubscriptionKind::Shard) as i64);
                    match place {
                        ChangePlace::Numbered(number) => core.confirm_at(session, number, bytes),
                        _ => session.send_push(&bytes),
                    }
                });
            }
        }
    }

    /// Removes all subscriptions of a client, and returns them.
    pub(crate) fn unsubscribe_all(
        &mut self,
        session: &mut Session,
        place: ChangePlace,
    ) -> Vec<Subscription> {
        let all: Vec<_> = session.all_subscriptions().collect();
        for (kind, name) in &all {
            self.change_subscription(session, (*kind, name), false, place);
        }
        all
    }

    /// The patterns that match a channel, and that have subscribers or lag.
    fn matching_patterns(
        &self,
        (kind, channel): (SubscriptionKind, &[u8]),
    ) -> impl Iterator<Item = &ChannelName> {
        const PATTERNS: usize = SubscriptionKind::Pattern as usize;
        let present = &self.ongoing.channels.tables[PATTERNS];
        let lagging = self.ongoing.keyspace_events.subscription_changes.lagging[PATTERNS].keys();
        present.keys().chain(lagging.filter(|it| !present.contains_key(*it))).filter(
            move |pattern| {
                kind != SubscriptionKind::Shard
                    && glob::matches(pattern, channel, glob::MatchCase::Sensitive)
            },
        )
    }

    /// The clients of this core that get the message with this number, which is the next.
    pub(super) fn receivers(
        &mut self,
        number: u64,
        to: (SubscriptionKind, &[u8]),
    ) -> MessageReceivers {
        self.apply_changes(number);
        let subscribers = |kind: SubscriptionKind, name: &[u8]| {
            let lagging = &self.ongoing.keyspace_events.subscription_changes.lagging[kind as usize];
            let clients = lagging.get(name).map(|it| &it.clients);
            clients
                .or_else(|| self.ongoing.channels.tables[kind as usize].get(name))
                .cloned()
                .unwrap_or_default()
        };
        let of_pattern =
            |name: &ChannelName| (name.clone(), subscribers(SubscriptionKind::Pattern, name));
        let by_pattern = self.matching_patterns(to).map(of_pattern).collect();
        MessageReceivers { by_channel: subscribers(to.0, to.1), by_pattern }
    }

    /// How many will get the message with this number.
    pub(super) fn count_receivers(&self, number: u64, to: (SubscriptionKind, &[u8])) -> u64 {
        let count = |kind: SubscriptionKind, name: &[u8]| {
            let lagging = &self.ongoing.keyspace_events.subscription_changes.lagging[kind as usize];
            lagging
                .get(name)
                .map_or_else(|| self.channels().count(kind, name), |it| it.len_at(number) as u64)
        };
        let by_pattern = self.matching_patterns(to).map(|it| count(SubscriptionKind::Pattern, it));
        count(to.0, to.1) + by_pattern.sum::<u64>()
    }

    /// Sends the next message to the subscribers on this core. Returns how many times it was sent.
    /// `shared` is a copy of it, if one exists.
    pub(super) fn deliver_message(
        &mut self,
        number: u64,
        to: (SubscriptionKind, &[u8]),
        message: &[u8],
        shared: Option<Arc<SharedCopy>>,
    ) -> u64 {
        let receivers = self.receivers(number, to);
        self.deliver_to(&receivers, to, message, shared)
    }

    pub(super) fn deliver_to(
        &mut self,
        receivers: &MessageReceivers,
        (kind, channel): (SubscriptionKind, &[u8]),
        message: &[u8],
        mut shared: Option<Arc<SharedCopy>>,
    ) -> u64 {
        let name: &[u8] = if kind == SubscriptionKind::Shard { b"smessage" } else { b"message" };
        let mut count =
            self.push_to_clients(&receivers.by_channel, &[name, channel], message, &mut shared);
        for (pattern, clients) in &receivers.by_pattern {
            let head = [b"pmessage", &**pattern, channel];
            count += self.push_to_clients(clients, &head, message, &mut shared);
        }
        count
    }

    fn push_to_clients(
        &mut self,
        clients: &[ConnId],
        head: &[&[u8]],
        message: &[u8],
        shared: &mut Option<Arc<SharedCopy>>,
    ) -> u64 {
        if shared.is_none() && message.len() >= SHARED_LEN_MIN && !clients.is_empty() {
            *shared = Some(self.shared.client_memory.share(message));
        }
        let encode = |protocol| {
            let (mut bytes, mut references) = (Vec::new(), ReplyReferences::default());
            let mut reply = Reply::new(&mut bytes, protocol);
            reply.references = Some(&mut references);
            reply.push(head.len() + 1);
            head.iter().for_each(|part| reply.bulk(part));
            reply.bulk_shared(message.len(), [message], |_| Some(shared.clone()?));
            let pieces = shared.is_some().then(|| references.into_pieces(&bytes, 0));
            (bytes, pieces)
        };
        let mut encoded = [None, None];
        for conn in clients {
            let Some(session) = self.sessions.get_mut(*conn) else { continue };
            let (protocol, is_blocked) = (session.client_protocol(), session.is_command_blocked);
            let cached = &mut encoded[usize::from(protocol == Protocol::Resp3)];
            match cached.get_or_insert_with(|| encode(protocol)) {
                (bytes, None) => session.send_push(bytes),
                _ if !session.accepts_pushes() => {}
                (_, Some(pieces)) => {
                    session.client_replies().push_pieces(pieces.clone(), is_blocked);
                }
            }
            let unsent = session.unsent_bytes();
            self.sessions.mark_for_flush(*conn);
            self.enforce_client_memory_limit(*conn, unsent);
        }
        clients.len() as u64
    }
}
