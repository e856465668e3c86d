//! Routes key changes from the shards to the clients that need them.
//!
//! ```text
//!  Shard::changed ─▶ notification ─┬─▶ transactions that watch the key        (watch)
//!   (the key's core)               ├─▶ clients that are blocked on the key    (blocked)
//!                                  ├─▶ clients that cache the key             (tracking)
//!                                  └─▶ PeerEvents ─▶ cores with subscribers ─▶ publish_events ─▶ channels
//! ```
//!
//! **Order.** If a client writes a key, gets its reply and writes another key, subscribers receive
//! the two events in that order, even if the keys are on different cores. Events get sequence
//! numbers from one shared counter. A core that receives an event reads the counter, waits one turn
//! for the events of all other cores, and then publishes those with lower numbers.
//!
//! Nothing here waits for a client. While no client needs changes, the shards report none.

use ahash::AHashMap;
use eagle_shard::{
    call::DbId,
    keyspace::change::{Change, Changes, Class, Event, Named},
};

use crate::{
    config::Notices,
    core::{
        Core,
        notify::pubsub::Family,
        rpc::events::{ClientId, PeerEvent, PeerEvents},
    },
    origin::CoreId,
    shared::watchers::Seen,
};

/// The kinds of names that are counted once across all cores: one for each [`Family`], and
/// [`PREFIXES`].
const KINDS_OF_NAMES: usize = 4;
/// The kind for tracking prefixes (`BCAST`).
pub(crate) const PREFIXES: u8 = 3;

/// An event that is not yet published.
#[derive(Debug)]
struct Waiting {
    number: u64,
    event: &'static str,
    db: DbId,
    key: Box<[u8]>,
    /// It is about fields of a hash.
    is_of_fields: bool,
}

/// A core's state for distributing key changes.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceEvents {
    /// The client whose command is running.
    pub(crate) by: Option<ClientId>,
    /// Which events are published (`notify-keyspace-events`).
    pub(crate) notices: Notices,
    /// The cores with subscribers to keyspace events.
    key_listeners: Seen,
    /// The cores with clients that track keys by prefix.
    pub(crate) trackers: Seen,
    /// The events that this core sends to itself.
    own: PeerEvents,
    waiting: Vec<Waiting>,
    /// All events with lower sequence numbers had arrived before the last turn.
    horizon: u64,
    /// A reusable buffer for the shard's changes.
    changes: Changes,
    /// The channels, patterns and prefixes that this core counts, each with the number of cores
    /// that use it.
    names: AHashMap<(u8, Box<[u8]>), u32>,
    counts: [u64; KINDS_OF_NAMES],
}

impl KeyspaceEvents {
    /// Whether events wait for the next turn.
    pub(crate) fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The distinct names of each kind in use on any core, among those that this core counts.
    pub(crate) fn counts(&self) -> [u64; KINDS_OF_NAMES] {
        self.counts
    }
}

impl Core {
    /// The outgoing events for a core.
    pub(crate) fn events_for(&mut self, core: CoreId) -> &mut PeerEvents {
        if core == self.id {
            &mut self.ongoing.keyspace_events.own
        } else {
            self.peers.links[core.index()].outbox.events()
        }
    }

    /// Tells the shard to report only the classes of changes that are needed now.
    pub(crate) fn select_changes(&mut self) {
        let keyspace_events = &self.ongoing.keyspace_events;
        let mut wanted = keyspace_events.notices.classes();
        if !self.ongoing.watched.is_empty()
            || !self.ongoing.tracked.is_empty()
            || !keyspace_events.trackers.cores().is_empty()
            || !self.ongoing.tracked.clients.is_empty()
        {
            wanted |= Class::CHANGE;
        }
        if self.ongoing.stream.is_on() {
            wanted |= Class::CHANGE | Class::WITHIN | Class::FIELD;
        }
        if self.is_writable_replica() {
            wanted |= Class::CHANGE;
        }
        if !self.ongoing.blocked.is_empty() {
            wanted |= Class::CHANGE | Class::NEW | Class::STREAM;
        }
        if self.ongoing.blocked.have_claimers() {
            wanted |= Class::WITHIN;
        }
        self.shard.select_changes(wanted);
    }

    /// Refreshes the set of cores with clients that track keys by prefix.
    pub(crate) fn look_for_trackers(&mut self) {
        if self.ongoing.keyspace_events.trackers.look(&self.shared.trackers) {
            self.select_changes();
        }
    }

    /// Distributes the changes that the shard has reported.
    #[cold]
    pub(crate) fn pass_changes_on(&mut self) {
        let mut changes = std::mem::take(&mut self.ongoing.keyspace_events.changes);
        self.shard.take_changes(&mut changes);
        self.look_for_trackers();
        self.ongoing.keyspace_events.key_listeners.look(&self.shared.key_listeners);
        let published = self.ongoing.keyspace_events.notices.classes();
        for change in changes.iter() {
            if !self.ongoing.blocked.is_empty() && change.event.class != Class::NAMED {
                self.note_ready(change);
            }
            if change.event.class.contains(Class::CHANGE) {
                self.mark_watched(change);
                self.invalidate_key(change);
            }
            if published.intersects(change.event.class)
                && !change.event.name.is_empty()
                && !self.is_elsewhere(&change)
            {
                self.tell_listeners(change);
            }
        }
        changes.clear();
        self.ongoing.keyspace_events.changes = changes;
    }

    /// Whether another node owns the changed key's slot, and therefore publishes its events. The
    /// key is being imported from there, or is deleted after migrating there.
    fn is_elsewhere(&self, change: &Change<'_>) -> bool {
        let named = (change.event.class == Class::NAMED).then(|| Named::of(change.key)).flatten();
        self.shard.is_away(named.map_or(change.key, |named| named.key))
    }

    fn tell_listeners(&mut self, change: Change<'_>) {
        let Event { name: event, class } = change.event;
        let count = self.ongoing.keyspace_events.key_listeners.cores().len();
        let number = if count > 0 { self.shared.next_event() } else { 0 };
        for at in 0..count {
            let core = self.ongoing.keyspace_events.key_listeners.cores()[at];
            let event = match class {
                Class::NAMED => PeerEvent::Fields { number, event },
                _ => PeerEvent::Event { number, event },
            };
            self.events_for(core).add(event, change.db, change.key);
        }
    }

    /// Handles events from another core or from this one.
    pub(crate) fn take_events(&mut self, from: CoreId, events: &PeerEvents) {
        for (event, db, key) in events.iter() {
            match event {
                PeerEvent::Event { number, event: name }
                | PeerEvent::Fields { number, event: name } => {
                    let is_of_fields = matches!(event, PeerEvent::Fields { .. });
                    let waiting =
                        Waiting { number, event: name, db, key: key.into(), is_of_fields };
                    self.ongoing.keyspace_events.waiting.push(waiting);
                }
                PeerEvent::Name { kind, begins } => self.count_name(kind, key, begins),
                PeerEvent::Stale(conn, by) => self.tell_stale(conn, by, key),
                PeerEvent::Changed(by) => self.ongoing.tracked.note_changed(key, by),
                PeerEvent::Redirected(to, tracker) => {
                    self.tell_redirected(to, (from, tracker), key);
                }
                PeerEvent::Lost(tracker) => self.lose_redirection(tracker),
            }
        }
        if events.is_cut {
            self.close_key_listeners();
            self.ongoing.tracked.is_flushed = true;
        }
    }

    /// Distributes the changes that no command caused: expirations and evictions.
    pub(crate) fn pass_losses_on(&mut self) {
        if self.shard.has_changes() {
            self.ongoing.keyspace_events.by = None;
            self.propagate(None, None);
            self.pass_changes_on();
        }
    }

    /// Publishes events and sends invalidations at the end of a turn.
    pub(crate) fn hand_out_events(&mut self) {
        self.pass_losses_on();
        if self.ongoing.tracked.has_lost() {
            self.forget_lost_copies();
        }
        self.take_own_events();
        if self.ongoing.keyspace_events.are_waiting() {
            self.publish_events();
        }
        self.tell_trackers();
        self.take_own_events();
    }

    fn take_own_events(&mut self) {
        while !self.ongoing.keyspace_events.own.is_empty() {
            let own = std::mem::take(&mut self.ongoing.keyspace_events.own);
            self.take_events(self.id, &own);
        }
    }

    /// Publishes the events that no earlier event can precede any more.
    fn publish_events(&mut self) {
        let mut waiting = std::mem::take(&mut self.ongoing.keyspace_events.waiting);
        waiting.sort_by_key(|event| event.number);
        let horizon = if self.cores == 1 { u64::MAX } else { self.ongoing.keyspace_events.horizon };
        let due = waiting.partition_point(|event| event.number < horizon);
        let notices = self.ongoing.keyspace_events.notices;
        for Waiting { event, db, key, is_of_fields, .. } in waiting.drain(..due) {
            if is_of_fields {
                self.publish_fields(event, db, &key);
                continue;
            }
            if notices.by_key {
                let channel = [format!("__keyspace@{}__:", db.0).as_bytes(), &key].concat();
                self.deliver(Family::Channel, &channel, event.as_bytes());
            }
            if notices.by_event {
                let channel = format!("__keyevent@{}__:{event}", db.0);
                self.deliver(Family::Channel, channel.as_bytes(), &key);
            }
        }
        self.ongoing.keyspace_events.waiting = waiting;
        self.ongoing.keyspace_events.horizon = self.shared.events();
    }

    /// Publishes an event about fields of a hash, on up to four kinds of channels.
    fn publish_fields(&mut self, event: &str, DbId(db): DbId, named: &[u8]) {
        let Some(named) = Named::of(named) else { return };
        let (key, fields) = (named.key, named.fields);
        let [by_key, by_event, by_field, by_both] = self.ongoing.keyspace_events.notices.of_fields;
        if by_key {
            let channel = [format!("__subkeyspace@{db}__:").as_bytes(), key].concat();
            self.deliver(Family::Channel, &channel, &[event.as_bytes(), b"|", fields].concat());
        }
        if by_event {
            let channel = format!("__subkeyevent@{db}__:{event}");
            let message = [format!("{}:", key.len()).as_bytes(), key, b"|", fields].concat();
            self.deliver(Family::Channel, channel.as_bytes(), &message);
        }
        // A newline separates key and field, so a key that contains one would be ambiguous.
        if by_field && !key.contains(&b'\n') {
            for field in named.each() {
                let channel = format!("__subkeyspaceitem@{db}__:");
                let channel = [channel.as_bytes(), key, b"\n", field].concat();
                self.deliver(Family::Channel, &channel, event.as_bytes());
            }
        }
        if by_both {
            let channel = [format!("__subkeyspaceevent@{db}__:{event}|").as_bytes(), key].concat();
            self.deliver(Family::Channel, &channel, fields);
        }
    }

    /// Reports that this core's clients started or stopped using a name. The core that owns the
    /// name counts it, so that it is counted only once.
    pub(crate) fn tell_name(&mut self, kind: u8, name: &[u8], begins: bool) {
        let owner = self.owner(&self.key(name));
        self.events_for(owner).add(PeerEvent::Name { kind, begins }, DbId(0), name);
    }

    fn count_name(&mut self, kind: u8, name: &[u8], begins: bool) {
        let keyspace_events = &mut self.ongoing.keyspace_events;
        let cores = keyspace_events.names.entry((kind, name.into())).or_default();
        let before = *cores > 0;
        *cores = if begins { *cores + 1 } else { cores.saturating_sub(1) };
        let after = *cores > 0;
        if !after {
            keyspace_events.names.remove(&(kind, name.into()));
        }
        let count = &mut keyspace_events.counts[usize::from(kind)];
        *count = *count + u64::from(after) - u64::from(before);
    }
}
