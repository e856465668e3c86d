//! Routes key changes from the shards to the clients that need them.
//!
//! ```text
//!  a key changes  ─▶ notification ─┬─▶ transactions that watch the key        (watch)
//!   (the key's core)               ├─▶ clients that are blocked on the key    (blocked)
//!                                  ├─▶ clients that cache the key             (tracking)
//!                                  └─▶ PeerEvents ─▶ cores with subscribers ─▶ publish_events ─▶ channels
//! ```
//!
//! **Order.** If a client writes a key, gets its reply and writes another key, subscribers receive
//! the two events in that order, even if the keys are on different cores. Events get sequence
//! numbers from one shared counter. A core that receives an event reads the counter, waits one
//! *turn* (event loop iteration) for the events of all other cores, and then publishes those with
//! lower numbers.
//!
//! Nothing here waits for a client. While no client needs changes, the shards report none.

use ahash::AHashMap;
use eagle_shard::{
    call::DbId,
    keyspace::change::{ChangedFields, EventClass, KeyChange, KeyEvent},
    shard::Shard,
};

use crate::{
    config::NotifyFlags,
    core::{
        Core,
        moves::pins,
        notify::pubsub::SubscriptionKind,
        rpc::events::{PeerEvent, PeerEvents},
    },
    origin::{ClientId, CoreId},
    shared::subscribers::SubscriberCores,
};

/// The kinds of names that are counted once across all cores: one for each [`SubscriptionKind`],
/// and [`PREFIX_KIND`].
const NAME_KIND_COUNT: usize = 4;
/// The kind for tracking prefixes (`BCAST`).
pub(crate) const PREFIX_KIND: u8 = 3;

/// An event that is not yet published.
#[derive(Debug)]
struct PendingEvent {
    sequence: u64,
    event: &'static str,
    db: DbId,
    key: Box<[u8]>,
    /// It is about fields of a hash.
    is_field_event: bool,
}

/// A core's state for distributing key changes.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceEvents {
    /// The client whose command is running.
    pub(crate) current_client: Option<ClientId>,
    /// Which events are published (`notify-keyspace-events`).
    pub(crate) notify_flags: NotifyFlags,
    /// The cores with subscribers to keyspace events.
    subscriber_cores: SubscriberCores,
    /// The cores with clients that track keys by prefix.
    pub(crate) bcast_cores: SubscriberCores,
    /// The events that this core sends to itself.
    pub(crate) local_events: PeerEvents,
    pending: Vec<PendingEvent>,
    /// All events with lower sequence numbers had arrived before the last turn.
    complete_below_sequence: u64,
    /// The channels, patterns and prefixes that this core counts, each with the number of cores
    /// that use it.
    name_use_counts: AHashMap<(u8, Box<[u8]>), u32>,
    counts: [u64; NAME_KIND_COUNT],
}

impl KeyspaceEvents {
    /// Whether events wait for the next turn.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The distinct names of each kind in use on any core, among those that this core counts.
    pub(crate) fn counts(&self) -> [u64; NAME_KIND_COUNT] {
        self.counts
    }

    fn count_name(&mut self, kind: u8, name: &[u8], is_added: bool) {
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

impl Core {
    /// The outgoing events for a core.
    pub(crate) fn events_for(&mut self, core: CoreId) -> &mut PeerEvents {
        let events = if core == self.id {
            &mut self.ongoing.keyspace_events.local_events
        } else {
            self.peers.links[core.index()].outbox.events()
        };
        if events.pin.is_none() {
            events.pin.clone_from(&self.sessions.moves.turn_pin);
        }
        events
    }

    /// Tells the engine which classes of changes clients need now.
    pub(crate) fn update_change_filter(&mut self) {
        let keyspace_events = &self.ongoing.keyspace_events;
        let mut wanted = keyspace_events.notify_flags.classes();
        if !self.ongoing.tracking.is_empty()
            || !keyspace_events.bcast_cores.cores().is_empty()
            || !self.ongoing.tracking.clients.is_empty()
        {
            wanted |= EventClass::CHANGE;
        }
        if !self.ongoing.blocked_clients.is_empty() {
            wanted |= EventClass::CHANGE | EventClass::NEW | EventClass::STREAM;
        }
        if self.ongoing.blocked_clients.has_claimers() {
            wanted |= EventClass::INTERNAL;
        }
        self.engine.client_events = wanted;
        self.engine.update_change_filter();
    }

    /// Refreshes the set of cores with clients that track keys by prefix.
    pub(crate) fn refresh_bcast_cores(&mut self) {
        if self.ongoing.keyspace_events.bcast_cores.refresh(&self.shared.bcast_clients) {
            self.update_change_filter();
        }
    }

    /// Distributes the changes that the engine has collected.
    #[cold]
    pub(crate) fn notify_changes(&mut self) {
        let mut changes = std::mem::take(&mut self.engine.changes);
        let published = self.ongoing.keyspace_events.notify_flags.classes();
        if refresh_listener_cores(self) {
            // A listener may have moved just before the pin.
            pins::pin_listeners(self);
            refresh_listener_cores(self);
        }
        for change in changes.iter() {
            if !self.ongoing.blocked_clients.is_empty() && change.event.class != EventClass::SUBKEYS
            {
                self.ongoing.blocked_clients.signal_key_change(&self.engine.shard, change);
            }
            if change.event.class.contains(EventClass::CHANGE) {
                self.invalidate_key(change);
            }
            if published.intersects(change.event.class)
                && !change.event.name.is_empty()
                && !is_foreign_change(&self.engine.shard, &change)
            {
                self.send_keyspace_event(change);
            }
        }
        if !self.can_serve_blocked() || !self.engine.locks.is_empty() {
            self.ongoing.blocked_clients.publish_delay(&self.shared.delayed_shards);
        }
        changes.clear();
        self.engine.changes = changes;
    }

    fn send_keyspace_event(&mut self, change: KeyChange<'_>) {
        let KeyEvent { name: event, class } = change.event;
        let count = self.ongoing.keyspace_events.subscriber_cores.cores().len();
        let sequence = if count > 0 { self.shared.next_event_sequence() } else { 0 };
        for at in 0..count {
            let core = self.ongoing.keyspace_events.subscriber_cores.cores()[at];
            let event = match class {
                EventClass::SUBKEYS => PeerEvent::HashFields { sequence, event },
                _ => PeerEvent::Keyspace { sequence, event },
            };
            self.events_for(core).add(event, change.db, change.key);
        }
    }

    /// Handles events from another core or from this one.
    pub(crate) fn handle_peer_events(&mut self, from: CoreId, events: &PeerEvents) {
        if events.pin.is_some() {
            // Some are only delivered at the end of a turn.
            pins::pin_listeners(self);
        }
        for (event, db, key) in events.iter() {
            match event {
                PeerEvent::Keyspace { sequence, event: name }
                | PeerEvent::HashFields { sequence, event: name } => {
                    let is_field_event = matches!(event, PeerEvent::HashFields { .. });
                    let waiting =
                        PendingEvent { sequence, event: name, db, key: key.into(), is_field_event };
                    self.ongoing.keyspace_events.pending.push(waiting);
                }
                PeerEvent::NameUse { kind, is_added } => {
                    self.ongoing.keyspace_events.count_name(kind, key, is_added);
                }
                PeerEvent::Invalidate(conn, writer) => self.deliver_invalidation(conn, writer, key),
                PeerEvent::BcastChange(writer) => self.ongoing.tracking.record_change(key, writer),
                PeerEvent::RedirectedInvalidation(to, tracker) => {
                    self.deliver_redirected_invalidation(to, (from, tracker), key);
                }
                PeerEvent::RedirectBroken(tracker) => self.sessions.mark_redirect_broken(tracker),
            }
        }
        if events.has_overflowed {
            self.close_keyspace_subscribers();
            self.ongoing.tracking.invalidates_all = true;
        }
    }

    /// Distributes the changes that no command caused: expirations and evictions.
    pub(crate) fn notify_auto_removals(&mut self) {
        if self.engine.shard.has_changes() {
            self.ongoing.keyspace_events.current_client = None;
            self.engine.collect_changes(None, None);
            self.notify_changes();
        }
    }

    /// Publishes events and sends invalidations at the end of a turn.
    pub(crate) fn flush_notifications(&mut self) {
        self.notify_auto_removals();
        if self.ongoing.tracking.has_lost_slots() {
            self.invalidate_lost_slots();
        }
        self.handle_local_events();
        if self.ongoing.keyspace_events.has_pending() {
            self.publish_events();
        }
        self.flush_invalidations();
        self.handle_local_events();
    }

    pub(super) fn handle_local_events(&mut self) {
        while !self.ongoing.keyspace_events.local_events.is_empty() {
            let own = std::mem::take(&mut self.ongoing.keyspace_events.local_events);
            self.handle_peer_events(self.id, &own);
        }
    }

    /// Publishes the events that no earlier event can precede any more.
    fn publish_events(&mut self) {
        let mut waiting = std::mem::take(&mut self.ongoing.keyspace_events.pending);
        waiting.sort_by_key(|event| event.sequence);
        let horizon = if self.cores == 1 {
            u64::MAX
        } else {
            self.ongoing.keyspace_events.complete_below_sequence
        };
        let due = waiting.partition_point(|event| event.sequence < horizon);
        let notify_flags = self.ongoing.keyspace_events.notify_flags;
        for PendingEvent { event, db, key, is_field_event, .. } in waiting.drain(..due) {
            if is_field_event {
                self.publish_fields(event, db, &key);
                continue;
            }
            if notify_flags.by_key {
                let channel = [format!("__keyspace@{}__:", db.0).as_bytes(), &key].concat();
                self.deliver_message(SubscriptionKind::Channel, &channel, event.as_bytes());
            }
            if notify_flags.by_event {
                let channel = format!("__keyevent@{}__:{event}", db.0);
                self.deliver_message(SubscriptionKind::Channel, channel.as_bytes(), &key);
            }
        }
        self.ongoing.keyspace_events.pending = waiting;
        self.ongoing.keyspace_events.complete_below_sequence = self.shared.event_sequence();
    }

    /// Publishes an event about fields of a hash, on up to four kinds of channels.
    fn publish_fields(&mut self, event: &str, DbId(db): DbId, changed_fields: &[u8]) {
        let Some(changed_fields) = ChangedFields::parse(changed_fields) else { return };
        let (key, fields) = (changed_fields.key, changed_fields.fields);
        let [by_key, by_event, by_field, by_both] =
            self.ongoing.keyspace_events.notify_flags.field_channels;
        if by_key {
            let channel = [format!("__subkeyspace@{db}__:").as_bytes(), key].concat();
            self.deliver_message(
                SubscriptionKind::Channel,
                &channel,
                &[event.as_bytes(), b"|", fields].concat(),
            );
        }
        if by_event {
            let channel = format!("__subkeyevent@{db}__:{event}");
            let message = [format!("{}:", key.len()).as_bytes(), key, b"|", fields].concat();
            self.deliver_message(SubscriptionKind::Channel, channel.as_bytes(), &message);
        }
        // A newline separates key and field, so a key that contains one would be ambiguous.
        if by_field && !key.contains(&b'\n') {
            for field in changed_fields.iter() {
                let channel = format!("__subkeyspaceitem@{db}__:");
                let channel = [channel.as_bytes(), key, b"\n", field].concat();
                self.deliver_message(SubscriptionKind::Channel, &channel, event.as_bytes());
            }
        }
        if by_both {
            let channel = [format!("__subkeyspaceevent@{db}__:{event}|").as_bytes(), key].concat();
            self.deliver_message(SubscriptionKind::Channel, &channel, fields);
        }
    }

    /// Reports that this core's clients started or stopped using a name. The core that owns the
    /// name counts it, so that it is counted only once.
    pub(crate) fn report_name_use(&mut self, kind: u8, name: &[u8], is_added: bool) {
        let owner = self.owning_core(&self.hash_key(name));
        self.events_for(owner).add(PeerEvent::NameUse { kind, is_added }, DbId(0), name);
    }
}

/// Refreshes the sets of cores that receive key changes. Returns whether there are any.
fn refresh_listener_cores(core: &mut Core) -> bool {
    core.refresh_bcast_cores();
    let events = &mut core.ongoing.keyspace_events;
    events.subscriber_cores.refresh(&core.shared.keyspace_subscribers);
    !events.bcast_cores.cores().is_empty()
        || !events.subscriber_cores.cores().is_empty() && !events.notify_flags.classes().is_empty()
}

/// Whether another node owns the changed key's slot, and therefore publishes its events. The
/// key is being imported from there, or is deleted after migrating there.
fn is_foreign_change(shard: &Shard, change: &KeyChange<'_>) -> bool {
    let changed_fields = (change.event.class == EventClass::SUBKEYS)
        .then(|| ChangedFields::parse(change.key))
        .flatten();
    shard.is_foreign_key(changed_fields.map_or(change.key, |changed_fields| changed_fields.key))
}
