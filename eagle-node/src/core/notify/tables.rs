//! The state of notifications: subscriptions, tracked keys and unpublished events.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use ahash::{AHashMap, AHashSet, RandomState};
use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    call::DbId,
    keyspace::change::KeyEvent,
    slot::{SLOT_COUNT, SlotBits, SlotId},
};
use indexmap::IndexMap;
use smallvec::SmallVec;

use crate::{
    config::NotifyFlags,
    core::{
        notify::lagging::{OwnChanges, SubscriptionChanges},
        rpc::{events::PeerEvents, link::ReportRequest, report::SubscriptionKind},
    },
    engine::publication_gates::MessagePlace,
    origin::{ClientId, ConnId, CoreId},
    shared::{
        client_memory::SharedCopy,
        subscribers::{SubscriberCores, tracking::PrefixRegistration},
    },
};

/// A channel or pattern, shared by the client's table and the core's.
pub(super) type ChannelName = Arc<[u8]>;

/// One subscription of a client.
pub(crate) type Subscription = (SubscriptionKind, ChannelName);

/// The overhead of a subscription in both tables, in bytes.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 100;

/// The subscriptions of one client, by kind.
#[derive(Debug, Default)]
pub(crate) struct ClientSubscriptions {
    pub(super) names: [AHashSet<ChannelName>; 3],
    pub(super) bytes: usize,
}

impl ClientSubscriptions {
    /// The subscribed names of one kind.
    pub(crate) fn names(&self, kind: SubscriptionKind) -> impl Iterator<Item = &ChannelName> {
        self.names[kind as usize].iter()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.iter().all(|names| names.is_empty())
    }

    pub(super) fn has(&self, kind: SubscriptionKind, name: &[u8]) -> bool {
        self.names[kind as usize].contains(name)
    }

    pub(super) fn add(&mut self, kind: SubscriptionKind, name: ChannelName) {
        self.bytes += name.len() + SUBSCRIPTION_OVERHEAD_BYTES;
        self.names[kind as usize].insert(name);
    }

    pub(super) fn remove(&mut self, kind: SubscriptionKind, name: &[u8]) {
        self.names[kind as usize].remove(name);
        self.bytes -= name.len() + SUBSCRIPTION_OVERHEAD_BYTES;
    }

    /// Memory in bytes, as if no other client had subscribed to the same names.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The subscribers of a core, by channel and pattern.
#[derive(Debug, Default)]
pub(crate) struct ChannelTable {
    pub(super) tables: [AHashMap<ChannelName, SmallVec<ConnId, 2>>; 3],
    /// Clients with subscriptions.
    pub(crate) subscriber_count: u64,
    /// How many subscriptions may match keyspace events.
    pub(super) keyspace_subscriptions: u64,
    /// The cores with subscribers, and those among them that need all messages.
    pub(super) subscriber_cores: SubscriberCores,
    pub(super) wildcard_cores: SubscriberCores,
    /// The number of this core's channels in each bucket of the node's channel filter.
    pub(super) bucket_counts: AHashMap<usize, u32>,
    /// A buffer for the arguments of a message to other cores.
    pub(crate) spare_args: OwnedArgs,
}

impl ChannelTable {
    /// The names of one kind that have subscribers.
    pub(crate) fn names(&self, kind: SubscriptionKind) -> impl Iterator<Item = &ChannelName> {
        self.tables[kind as usize].keys()
    }

    /// How many clients have subscribed to a name.
    pub(crate) fn count(&self, kind: SubscriptionKind, name: &[u8]) -> u64 {
        self.tables[kind as usize].get(name).map_or(0, |clients| clients.len() as u64)
    }

    /// Removes a subscription. Returns whether it was the last to that name.
    pub(super) fn remove(&mut self, kind: SubscriptionKind, name: &[u8], conn: ConnId) -> bool {
        let table = &mut self.tables[kind as usize];
        let Some(clients) = table.get_mut(name) else { return false };
        clients.retain(|client| *client != conn);
        let is_last = clients.is_empty();
        if is_last {
            table.remove(name);
        }
        is_last
    }
}

/// Which keys a client caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TrackingMode {
    /// All that it reads.
    #[default]
    Read,
    /// Those that it reads after `CLIENT CACHING YES`.
    OptIn,
    /// All that it reads, except after `CLIENT CACHING NO`.
    OptOut,
    /// Any key that matches its prefixes (`BCAST`).
    Broadcast,
}

/// A client's tracking settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientTracking {
    pub(crate) mode: TrackingMode,
    /// It gets no invalidations for its own changes (`NOLOOP`).
    pub(crate) skips_own_changes: bool,
    /// The client that receives the invalidations instead (`REDIRECT`): its ID, and its first
    /// address (`moves::pins`).
    pub(crate) redirect: Option<(u64, ClientId)>,
    /// That client has disconnected.
    pub(crate) is_redirect_broken: bool,
    pub(crate) prefixes: Vec<Box<[u8]>>,
    /// Makes all cores report changes under the prefixes, also while the client moves.
    pub(crate) registration: Option<Arc<PrefixRegistration>>,
    /// Memory of the prefixes.
    pub(crate) prefix_bytes: usize,
    /// `CLIENT CACHING` was sent for the next command.
    pub(crate) has_caching_flag: bool,
}

/// The `BCAST` clients of a core, by prefix.
#[derive(Debug, Default)]
pub(super) struct PrefixTable {
    /// Grouped by the length of the prefix, so that a key needs one lookup for each length.
    by_length: BTreeMap<usize, ClientsByPrefix>,
}

type ClientsByPrefix = AHashMap<Box<[u8]>, BTreeSet<ConnId>>;

impl PrefixTable {
    /// Returns whether it is the first client with this prefix.
    pub(super) fn add(&mut self, prefix: &[u8], conn: ConnId) -> bool {
        let clients =
            self.by_length.entry(prefix.len()).or_default().entry(prefix.into()).or_default();
        clients.insert(conn) && clients.len() == 1
    }

    /// Returns whether it was the last client with this prefix.
    pub(super) fn remove(&mut self, prefix: &[u8], conn: ConnId) -> bool {
        let Some(group) = self.by_length.get_mut(&prefix.len()) else { return false };
        let is_last = group.get_mut(prefix).is_some_and(|all| all.remove(&conn) && all.is_empty());
        if is_last {
            group.remove(prefix);
        }
        if group.is_empty() {
            self.by_length.remove(&prefix.len());
        }
        is_last
    }

    /// The prefixes of a key that have clients.
    pub(super) fn matches<'k>(&self, key: &'k [u8]) -> impl Iterator<Item = &'k [u8]> {
        let groups = self.by_length.range(..=key.len());
        groups.filter_map(|(length, group)| key.get(..*length).filter(|it| group.contains_key(*it)))
    }

    pub(super) fn clients(&self, prefix: &[u8]) -> Vec<ConnId> {
        let clients = self.by_length.get(&prefix.len()).and_then(|group| group.get(prefix));
        clients.into_iter().flatten().copied().collect()
    }
}

/// A shard's tracking table, and the tracking clients of its core.
#[derive(Debug, Default)]
pub(crate) struct TrackingTable {
    /// Keys of this core's shard, with the clients of any core that cache them, sorted.
    pub(super) keys: IndexMap<Box<[u8]>, SmallVec<ClientId, 2>, RandomState>,
    /// The total number of (key, client) pairs.
    pub(super) items: u64,
    /// Memory of the table.
    pub(super) bytes: usize,
    /// Clients of this core that track keys.
    pub(crate) clients: AHashSet<ConnId>,
    /// Those that use `BCAST`.
    pub(super) prefixes: PrefixTable,
    /// For `BCAST` clients: the keys changed in this turn, each with its writer if it has only one.
    pub(super) changed: BTreeMap<Box<[u8]>, Option<ClientId>>,
    /// Everything that this core's clients cache is stale.
    pub(crate) invalidates_all: bool,
    /// Slots that have moved to another node, and how many keys remain to be checked against them.
    pub(super) lost_slots: Option<(SlotBits, usize)>,
    /// How many keys remain to be checked for closed clients.
    pub(super) unswept_keys: usize,
    /// How many tracking clients had closed when that sweep began.
    pub(super) swept_clients: u64,
}

impl TrackingTable {
    /// Whether no client caches a key of this shard.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The number of tracked keys, of (key, client) pairs, and of this core's tracking clients.
    pub(crate) fn counts(&self) -> [u64; 3] {
        [self.keys.len() as u64, self.items, self.clients.len() as u64]
    }

    /// Memory of the tracked keys.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that these slots have moved to another node, which may change their keys.
    pub(crate) fn mark_slots_lost(&mut self, slots: &SlotBits) {
        let before = self.lost_slots.take();
        let is_lost = |slot: &SlotId| {
            slots.contains(*slot)
                || before.as_ref().is_some_and(|(before, _)| before.contains(*slot))
        };
        let all = (0..SLOT_COUNT as u16).filter_map(SlotId::new).filter(is_lost).collect();
        self.lost_slots = (!self.keys.is_empty()).then_some((all, self.keys.len()));
    }

    /// Whether some keys remain to be checked against lost slots.
    pub(crate) fn has_lost_slots(&self) -> bool {
        self.lost_slots.is_some()
    }

    pub(crate) fn record_change(&mut self, key: &[u8], writer: Option<ClientId>) {
        self.changed.entry(key.into()).or_insert(writer).take_if(|first| Some(*first) != writer);
    }
}

/// The kinds of names that are counted once across all cores: one for each [`SubscriptionKind`],
/// and [`PREFIX_KIND`].
const NAME_KIND_COUNT: usize = 4;

/// The kind for tracking prefixes (`BCAST`).
pub(crate) const PREFIX_KIND: u8 = 3;

/// An event or a message that waits for those with lower numbers.
#[derive(Debug)]
pub(super) enum PendingPublication {
    /// With the channels that were enabled when it happened.
    Event(GateId, (KeyEvent, NotifyFlags), DbId, Box<[u8]>),
    Message(Box<PendingMessage>),
    Run(PendingRun),
    /// The reply to a `SUBSCRIBE` or `UNSUBSCRIBE`.
    Confirmation(ConnId, Vec<u8>),
    /// An event whose write was not acknowledged.
    Dropped,
}

/// The messages of a transaction that share a number, as far as they have arrived.
#[derive(Debug, Default)]
pub(super) struct PendingRun {
    pub(super) messages: Vec<PendingMessage>,
    /// How many there are, once their gate is settled.
    pub(super) len: Option<u64>,
    pub(super) is_lost: bool,
}

/// A `PUBLISH` that waits.
#[derive(Debug)]
pub(super) struct PendingMessage {
    pub(super) kind: SubscriptionKind,
    pub(super) args: OwnedArgs,
    pub(super) shared: Option<Arc<SharedCopy>>,
    /// Gets the number of receivers, unless that was counted when it arrived.
    pub(super) request: Option<ReportRequest>,
    /// Its publisher, if that is on this core, and has changed subscriptions in its transaction.
    pub(super) own: Option<(ConnId, OwnChanges)>,
}

impl PendingMessage {
    pub(super) fn new(
        kind: SubscriptionKind,
        args: Args<'_>,
        shared: Option<Arc<SharedCopy>>,
        request: Option<ReportRequest>,
    ) -> Self {
        Self { kind, args: args.into(), shared, request, own: None }
    }
}

/// The clients of a core that get a message.
#[derive(Debug)]
pub(super) struct MessageReceivers {
    pub(super) by_channel: SmallVec<ConnId, 2>,
    pub(super) by_pattern: Vec<(ChannelName, SmallVec<ConnId, 2>)>,
}

impl MessageReceivers {
    /// Applies the changes that the publisher's transaction had made before the message.
    pub(super) fn apply(&mut self, (conn, changes): (ConnId, OwnChanges)) {
        for ((kind, name), is_added) in changes {
            let clients = if kind == SubscriptionKind::Pattern {
                let at = self.by_pattern.iter().position(|(pattern, _)| *pattern == name);
                let at = at.unwrap_or_else(|| {
                    self.by_pattern.push((name, SmallVec::new()));
                    self.by_pattern.len() - 1
                });
                &mut self.by_pattern[at].1
            } else {
                &mut self.by_channel
            };
            clients.retain(|client| *client != conn);
            clients.extend(is_added.then_some(conn));
        }
    }

    /// Each client, once for each of its subscriptions.
    pub(super) fn clients(&self) -> impl Iterator<Item = ConnId> {
        let by_pattern = self.by_pattern.iter().flat_map(|(_, clients)| clients);
        self.by_channel.iter().chain(by_pattern).copied()
    }
}

/// The core and the number of the gate that holds an event. That number is 0 if none does.
pub(super) type GateId = (CoreId, u64);

/// A core's state for distributing key changes.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceEvents {
    /// The client whose command is running.
    pub(crate) current_client: Option<ClientId>,
    /// Which events are published (`notify-keyspace-events`).
    pub(crate) notify_flags: NotifyFlags,
    /// The cores with subscribers to keyspace events.
    pub(super) subscriber_cores: SubscriberCores,
    /// The cores with clients that track keys by prefix.
    pub(crate) bcast_cores: SubscriberCores,
    /// The events that this core sends to itself.
    pub(crate) local_events: PeerEvents,
    /// How many events and messages this core has delivered, which is the number of the next.
    pub(super) delivered: u64,
    /// That one and the later ones, as far as they have arrived.
    pub(super) pending: VecDeque<Option<PendingPublication>>,
    /// The bytes of the messages that have had to wait, since none was pending.
    pub(super) waiting_bytes: usize,
    pub(super) subscription_changes: SubscriptionChanges,
    /// The last gate that each core has settled.
    settled: Vec<u64>,
    /// The clients whose next command waits until so many are delivered.
    pub(super) waiters: BTreeSet<(u64, ConnId)>,
    /// The channels, patterns and prefixes that this core counts, each with the number of cores
    /// that use it.
    pub(super) name_use_counts: AHashMap<(u8, Box<[u8]>), u32>,
    pub(super) counts: [u64; NAME_KIND_COUNT],
}

impl KeyspaceEvents {
    /// Where the publication with this number waits until it is the next.
    pub(super) fn entry(&mut self, number: u64) -> &mut Option<PendingPublication> {
        let at = number.checked_sub(self.delivered).expect("each number arrives once") as usize;
        self.pending.resize_with(self.pending.len().max(at + 1), || None);
        &mut self.pending[at]
    }

    /// The messages of a transaction with this number.
    pub(super) fn run(&mut self, number: u64) -> &mut PendingRun {
        match self.entry(number).get_or_insert_with(|| PendingPublication::Run(<_>::default())) {
            PendingPublication::Run(run) => run,
            other => unreachable!("the number of a transaction's messages has {other:?}"),
        }
    }

    pub(super) fn add_message(&mut self, place: MessagePlace, message: PendingMessage) {
        if place.is_in_run {
            self.run(place.number).messages.push(message);
        } else {
            *self.entry(place.number) = Some(PendingPublication::Message(message.into()));
        }
    }

    /// Counts a message as delivered if it need not wait, and returns whether it did.
    pub(super) fn advance_to(&mut self, place: MessagePlace) -> bool {
        let is_next = !place.is_in_run && place.number == self.delivered;
        if is_next {
            self.advance();
        }
        is_next
    }

    /// Records that the gates of a core are settled up to this one.
    pub(super) fn settle(&mut self, (core, number): GateId) {
        self.settled.resize(self.settled.len().max(core.index() + 1), 0);
        self.settled[core.index()] = number;
    }

    /// Counts the next one as delivered, and returns it if it was pending.
    pub(super) fn advance(&mut self) -> Option<PendingPublication> {
        self.delivered += 1;
        self.pending.pop_front().flatten()
    }

    /// Whether the next one has arrived, and may be delivered.
    #[inline]
    pub(crate) fn has_due(&self) -> bool {
        self.pending.front().and_then(Option::as_ref).is_some_and(|next| match next {
            PendingPublication::Event((core, gate), ..) => {
                *gate <= self.settled.get(core.index()).copied().unwrap_or(0)
            }
            PendingPublication::Run(run) => run.len == Some(run.messages.len() as u64),
            PendingPublication::Message(_)
            | PendingPublication::Confirmation(..)
            | PendingPublication::Dropped => true,
        })
    }

    /// Resumes a client once so many are delivered. Returns false if they are already.
    pub(crate) fn add_waiter(&mut self, count: u64, conn: ConnId) -> bool {
        self.waiters.extend((count > self.delivered).then_some((count, conn)));
        count > self.delivered
    }

    /// Whether any has arrived that is not delivered yet.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The distinct names of each kind in use on any core, among those that this core counts.
    pub(crate) fn counts(&self) -> [u64; NAME_KIND_COUNT] {
        self.counts
    }

    pub(super) fn has_subscribers(&self) -> bool {
        !self.subscriber_cores.cores().is_empty() && !self.notify_flags.classes().is_empty()
    }

    pub(super) fn count_name(&mut self, kind: u8, name: &[u8], is_added: bool) {
        let cores = self.name_use_counts.entry((kind, name.into())).or_default();
        let before = *cores > 0;
        *cores = if is_added { *cores + 1 } else { cores.saturating_sub(1) };
        let after = *cores > 0;
        if !after {
            self.name_use_counts.remove(&(kind, name.into()));
        }
        let count = &mut self.counts[usize::from(kind)];
        *count = *count + u64::from(after) - u64::from(before);
    }
}
