//! Pub/sub: a core's subscription tables, and message delivery to its clients.
//!
//! Each core has tables for its own clients. A message is sent once to each other core with
//! subscribers, however many there are. A client may send further requests while its message is in
//! flight. Messages between two cores stay in order, so a client's messages do too.
//!
//! A client that does not read is closed at its limit (`client-output-buffer-limit pubsub`).

use std::sync::Arc;

use ahash::{AHashMap, AHashSet};
use eagle_resp::{Protocol, Reply};
use eagle_shard::{glob, slot::SlotId};
use smallvec::SmallVec;

use crate::{
    core::{Core, connection::Session},
    origin::{ConnId, CoreId},
    shared::watchers::Seen,
};

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// A channel, by exact name.
    Channel,
    /// All channels that match a pattern.
    Pattern,
    /// A shard channel in a cluster (`SSUBSCRIBE`).
    Shard,
}

impl Family {
    /// All kinds.
    pub(crate) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Shard];
}

/// A channel or pattern, shared by the client's table and the core's.
type Name = Arc<[u8]>;

/// The overhead of a subscription in both tables, in bytes.
const SUBSCRIPTION_BYTES: usize = 100;

/// The subscriptions of one client, by kind.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    names: [AHashSet<Name>; 3],
    bytes: usize,
}

impl Subscriptions {
    /// The subscribed names of one kind.
    pub(crate) fn names(&self, family: Family) -> impl Iterator<Item = &Name> {
        self.names[family as usize].iter()
    }

    fn is_empty(&self) -> bool {
        self.names.iter().all(|names| names.is_empty())
    }

    fn has(&self, family: Family, name: &[u8]) -> bool {
        self.names[family as usize].contains(name)
    }

    fn add(&mut self, family: Family, name: Name) {
        self.bytes += name.len() + SUBSCRIPTION_BYTES;
        self.names[family as usize].insert(name);
    }

    /// Returns whether the subscription existed.
    fn remove(&mut self, family: Family, name: &[u8]) -> bool {
        let was_there = self.names[family as usize].remove(name);
        if was_there {
            self.bytes -= name.len() + SUBSCRIPTION_BYTES;
        }
        was_there
    }

    /// Memory in bytes, as if no other client had subscribed to the same names.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The subscribers of a core, by channel and pattern.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    tables: [AHashMap<Name, SmallVec<[ConnId; 2]>>; 3],
    /// Clients with subscriptions.
    pub(crate) clients: u64,
    /// How many subscriptions may match keyspace events.
    key_listeners: u64,
    /// The cores with subscribers.
    seen: Seen,
}

impl Channels {
    /// The names of one kind that have subscribers.
    pub(crate) fn names(&self, family: Family) -> impl Iterator<Item = &Name> {
        self.tables[family as usize].keys()
    }

    /// How many clients have subscribed to a name.
    pub(crate) fn count(&self, family: Family, name: &[u8]) -> u64 {
        self.tables[family as usize].get(name).map_or(0, |clients| clients.len() as u64)
    }

    /// Removes a subscription. Returns whether it was the last to that name.
    fn remove(&mut self, family: Family, name: &[u8], conn: ConnId) -> bool {
        let table = &mut self.tables[family as usize];
        let Some(clients) = table.get_mut(name) else { return false };
        clients.retain(|client| *client != conn);
        let is_last = clients.is_empty();
        if is_last {
            table.remove(name);
        }
        is_last
    }
}

/// Whether keyspace events may be published on a channel, or on one that the pattern matches.
fn gets_keyspace_events(family: Family, name: &[u8]) -> bool {
    const BEGINS: [&[u8]; 2] = [b"__key", b"__subkey"];
    match family {
        Family::Channel => BEGINS.iter().any(|begin| name.starts_with(begin)),
        Family::Pattern => {
            let plain = name.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(name.len());
            BEGINS.iter().any(|begin| begin.starts_with(&name[..plain]) || name.starts_with(begin))
        }
        Family::Shard => false,
    }
}

impl Session {
    /// Whether it has any subscription.
    #[must_use]
    pub fn listens(&self) -> bool {
        self.subscriptions.is_some()
    }

    /// Whether earlier requests of the client have no reply yet.
    pub(crate) fn awaits_replies(&self) -> bool {
        self.replies.awaits()
    }

    /// Whether the reply to the current request is suppressed (`CLIENT REPLY`).
    pub(crate) fn wants_no_reply(&self) -> bool {
        self.replies.is_muted()
    }

    /// Whether its user may still use all channels to which it has subscribed.
    pub(crate) fn may_listen(&self) -> bool {
        self.subscriptions.as_ref().is_none_or(|subscriptions| {
            Family::ALL.into_iter().all(|family| {
                let is_pattern = family == Family::Pattern;
                subscriptions.names(family).all(|name| self.user.may_use_channel(name, is_pattern))
            })
        })
    }

    /// How many subscriptions of one kind it has.
    pub(crate) fn subscribed(&self, family: Family) -> usize {
        self.subscriptions
            .as_ref()
            .map_or(0, |subscriptions| subscriptions.names[family as usize].len())
    }
}

impl Core {
    /// The subscriptions of this core's clients.
    pub(crate) fn channels(&self) -> &Channels {
        &self.ongoing.channels
    }

    /// Subscribes a client to a channel or pattern.
    pub(crate) fn subscribe(&mut self, session: &mut Session, family: Family, name: &[u8]) {
        let channels = &mut self.ongoing.channels;
        if session.subscriptions.is_none() {
            channels.clients += 1;
            if channels.clients == 1 {
                self.shared.listeners.change(self.id, |count| count + 1);
            }
        }
        let subscriptions = session.subscriptions.get_or_insert_default();
        if subscriptions.has(family, name) {
            return;
        }
        let table = &mut channels.tables[family as usize];
        let name =
            table.get_key_value(name).map_or_else(|| Name::from(name), |(name, _)| name.clone());
        subscriptions.add(family, name.clone());
        let clients = table.entry(name.clone()).or_default();
        clients.push(session.conn);
        let is_first = clients.len() == 1;
        if gets_keyspace_events(family, &name) {
            channels.key_listeners += 1;
            if channels.key_listeners == 1 {
                self.shared.key_listeners.change(self.id, |count| count + 1);
            }
        }
        if is_first {
            self.tell_name(family as u8, &name, true);
        }
    }

    /// Removes a subscription of a client.
    pub(crate) fn unsubscribe(&mut self, session: &mut Session, family: Family, name: &[u8]) {
        let Some(subscriptions) = &mut session.subscriptions else { return };
        let was_one = subscriptions.remove(family, name);
        let is_over = subscriptions.is_empty();
        if was_one {
            self.forget_name(family, name, session.conn);
        }
        if is_over {
            session.subscriptions = None;
            self.forget_listener();
        }
    }

    fn forget_name(&mut self, family: Family, name: &[u8], conn: ConnId) {
        let channels = &mut self.ongoing.channels;
        let is_last = channels.remove(family, name, conn);
        if gets_keyspace_events(family, name) {
            channels.key_listeners -= 1;
            if channels.key_listeners == 0 {
                self.shared.key_listeners.change(self.id, |count| count - 1);
            }
        }
        if is_last {
            self.tell_name(family as u8, name, false);
        }
    }

    fn forget_listener(&mut self) {
        self.ongoing.channels.clients -= 1;
        if self.ongoing.channels.clients == 0 {
            self.shared.listeners.change(self.id, |count| count - 1);
        }
    }

    /// The cores with subscribers.
    pub(crate) fn listening_cores(&mut self) -> &[CoreId] {
        self.ongoing.channels.seen.look(&self.shared.listeners);
        self.ongoing.channels.seen.cores()
    }

    /// Closes the subscribers to keyspace events, because they have missed some.
    pub(crate) fn close_key_listeners(&mut self) {
        let tables = [Family::Channel, Family::Pattern]
            .map(|family| (family, &self.ongoing.channels.tables[family as usize]));
        let names = tables
            .into_iter()
            .flat_map(|(family, table)| table.iter().map(move |entry| (family, entry)));
        let clients = names.filter(|(family, (name, _))| gets_keyspace_events(*family, name));
        let clients: AHashSet<ConnId> =
            clients.flat_map(|(_, (_, clients))| clients.iter().copied()).collect();
        for conn in clients {
            self.metrics.stats.closed_by_output += 1;
            self.kill(conn, false);
        }
    }

    /// Ends the subscriptions to shard channels whose slots have moved to another node, and
    /// notifies the clients.
    pub(crate) fn end_foreign_channels(&mut self) {
        let all = self.ongoing.channels.tables[Family::Shard as usize].iter();
        let foreign = all.filter(|(name, _)| !self.has_slot(SlotId::of(name)));
        let foreign: Vec<_> =
            foreign.map(|(name, clients)| (name.clone(), clients.clone())).collect();
        for (name, clients) in foreign {
            for conn in clients {
                self.change_session(conn, |core, session| {
                    core.unsubscribe(session, Family::Shard, &name);
                    let mut bytes = Vec::new();
                    let mut reply = Reply::new(&mut bytes, session.protocol_of_client());
                    reply.push(3);
                    reply.bulk(b"sunsubscribe");
                    reply.bulk(&name);
                    reply.integer(session.subscribed(Family::Shard) as i64);
                    session.tell(&bytes);
                });
                self.sessions.list(conn);
            }
        }
    }

    /// Removes all subscriptions of a client.
    pub(crate) fn forget_subscriptions(&mut self, session: &mut Session) {
        let Some(subscriptions) = session.subscriptions.take() else { return };
        for family in Family::ALL {
            for name in subscriptions.names(family) {
                self.forget_name(family, name, session.conn);
            }
        }
        self.forget_listener();
    }

    /// Sends a message to the subscribers on this core. Returns how many times it was sent.
    pub(crate) fn deliver(&mut self, family: Family, channel: &[u8], message: &[u8]) -> u64 {
        let kind: &[u8] = if family == Family::Shard { b"smessage" } else { b"message" };
        let mut count = 0;
        if let Some(clients) = self.ongoing.channels.tables[family as usize].get(channel).cloned() {
            count += self.push_to(&clients, &[kind, channel, message]);
        }
        if family == Family::Channel
            && !self.ongoing.channels.tables[Family::Pattern as usize].is_empty()
        {
            let patterns = self.ongoing.channels.tables[Family::Pattern as usize].iter();
            let matching = patterns
                .filter(|(pattern, _)| glob::matches(pattern, channel, glob::Case::Sensitive));
            let matching: Vec<_> =
                matching.map(|(pattern, clients)| (pattern.clone(), clients.clone())).collect();
            for (pattern, clients) in matching {
                count += self.push_to(&clients, &[b"pmessage", &pattern, channel, message]);
            }
        }
        count
    }

    fn push_to(&mut self, clients: &[ConnId], parts: &[&[u8]]) -> u64 {
        let mut written: [Option<Vec<u8>>; 2] = [None, None];
        for conn in clients {
            let Some(session) = self.sessions.get_mut(*conn) else { continue };
            let protocol = session.protocol_of_client();
            let bytes =
                written[usize::from(protocol == Protocol::Resp3)].get_or_insert_with(|| {
                    let mut bytes = Vec::new();
                    let mut reply = Reply::new(&mut bytes, protocol);
                    reply.push(parts.len());
                    parts.iter().for_each(|part| reply.bulk(part));
                    bytes
                });
            session.tell(bytes);
            let unsent = session.unsent_bytes();
            self.sessions.list(*conn);
            self.note_client_growth(*conn, unsent);
        }
        clients.len() as u64
    }
}
