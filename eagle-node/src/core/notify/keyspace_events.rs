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
//! lower numbers. While events have subscribers, the messages of `PUBLISH` take part in this order.
//!
//! Nothing here waits for a client. While no client needs changes, the shards report none.

use std::sync::Arc;

use eagle_resp::{Args, pieces::SharedBytes};
use eagle_shard::{
    call::{DbId, UnixMs},
    keyspace::change::{ChangedFields, EventClass, KeyChange, KeyEvent},
    shard::Shard,
};

use crate::{
    core::{
        Core,
        moves::pins,
        notify::tables::PendingPublication,
        rpc::{
            events::{PeerEvent, PeerEvents},
            link::ReportRequest,
            report::{ReportPayload, SubscriptionKind},
        },
    },
    origin::CoreId,
    shared::client_memory::SharedCopy,
};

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
                // At time 0, no key counts as expired.
                let shard = &self.engine.shard;
                let kind = |db, key: &[u8]| shard.type_of(db, shard.key(key), UnixMs(0));
                self.ongoing.blocked_clients.signal_change(change, kind);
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
        let Some(sequence) = self.next_event_sequence() else { return };
        for at in 0..self.ongoing.keyspace_events.subscriber_cores.cores().len() {
            let core = self.ongoing.keyspace_events.subscriber_cores.cores()[at];
            let event = PeerEvent::Keyspace(sequence, change.event);
            self.events_for(core).add(event, change.db, change.key);
        }
    }

    fn next_event_sequence(&self) -> Option<u64> {
        self.ongoing.keyspace_events.has_subscribers().then(|| self.shared.next_event_sequence())
    }

    /// The sequence number of a message that a client publishes now, if it needs one.
    pub(crate) fn next_message_sequence(&mut self) -> Option<u64> {
        refresh_listener_cores(self);
        self.next_event_sequence()
    }

    /// Serves this core's part of `PUBLISH`. A fourth argument is its sequence number.
    pub(crate) fn publish_in_order(
        &mut self,
        kind: SubscriptionKind,
        (args, shared): (Args<'_>, Option<Arc<SharedCopy>>),
        request: ReportRequest,
    ) {
        let pending = &mut self.ongoing.keyspace_events.pending;
        let given = args.get(3).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
        // Without one, it must still follow the earlier messages from its core.
        let is_earlier = |(_, earlier): &&(u64, PendingPublication)| match earlier {
            PendingPublication::Message(.., other) => other.from == request.from,
            PendingPublication::Event(..) => false,
        };
        match given.or_else(|| Some(pending.iter().rfind(is_earlier)?.0)) {
            Some(at) => {
                pending.push((at, PendingPublication::Message(kind, args.into(), shared, request)));
            }
            None => self.publish_message(kind, (args, shared.as_ref()), request),
        }
    }

    fn publish_message(
        &mut self,
        kind: SubscriptionKind,
        (args, shared): (Args<'_>, Option<&Arc<SharedCopy>>),
        mut request: ReportRequest,
    ) {
        let message = shared.map_or(&args[2], |shared| shared.bytes());
        // A shared message has taken credit, as if it were in the request.
        request.request_bytes += message.len() - args[2].len();
        let count = self.deliver_message(kind, &args[1], message, shared.cloned());
        self.send_report(request, ReportPayload::Counts(vec![count]));
    }

    /// Handles events from another core or from this one.
    pub(crate) fn handle_peer_events(&mut self, from: CoreId, events: &PeerEvents) {
        if events.pin.is_some() {
            // Some are only delivered at the end of a turn.
            pins::pin_listeners(self);
        }
        if events.has_lost_monitor_lines {
            self.close_lagging_clients(self.metrics.monitor.clients.clone());
        }
        for (event, db, key) in events.iter() {
            match event {
                PeerEvent::Keyspace(sequence, event) => {
                    let event = PendingPublication::Event(event, db, key.into());
                    self.ongoing.keyspace_events.pending.push((sequence, event));
                }
                PeerEvent::MonitorLines => self.deliver_monitor_lines(key),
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
        self.engine.collect_changes();
        if !self.engine.changes.is_empty() {
            self.ongoing.keyspace_events.current_client = None;
            self.notify_changes();
        }
    }

    /// After a transaction, removes the expired keys that it has read.
    #[inline]
    pub(crate) fn remove_hidden_keys(&mut self) {
        if self.engine.shard.has_hidden_keys() {
            self.engine.remove_hidden_keys();
            self.notify_auto_removals();
        }
    }

    /// Publishes events and sends invalidations at the end of a turn.
    pub(crate) fn flush_notifications(&mut self) {
        self.notify_auto_removals();
        if self.ongoing.tracking.has_lost_slots() {
            self.invalidate_lost_slots();
        }
        self.handle_local_events();
        // A borrowed turn has taken no messages, among which an earlier event may be.
        if self.ongoing.keyspace_events.has_pending() && !self.is_on_borrower_thread {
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

    /// Publishes the events and messages that no earlier one can precede any more.
    fn publish_events(&mut self) {
        let events = &mut self.ongoing.keyspace_events;
        let mut pending = std::mem::take(&mut events.pending);
        pending.sort_by_key(|(sequence, _)| *sequence);
        let horizon = if self.cores == 1 { u64::MAX } else { events.complete_below_sequence };
        let due = pending.partition_point(|(sequence, _)| *sequence < horizon);
        for (_, publication) in pending.drain(..due) {
            match publication {
                PendingPublication::Event(event, db, key) => self.publish_event(event, db, &key),
                PendingPublication::Message(kind, args, shared, request) => {
                    self.publish_message(kind, (args.as_args(), shared.as_ref()), request);
                }
            }
        }
        self.ongoing.keyspace_events.pending = pending;
        self.ongoing.keyspace_events.complete_below_sequence = self.shared.event_sequence();
    }

    /// Publishes an event on each kind of channel that is enabled.
    fn publish_event(&mut self, event: KeyEvent, DbId(db): DbId, key: &[u8]) {
        let (flags, name) = (self.ongoing.keyspace_events.notify_flags, event.name.as_bytes());
        let mut publish = |is_enabled: bool, kind: &str, subject: &[&[u8]], message: &[&[u8]]| {
            if is_enabled {
                let mut channel = format!("__{kind}@{db}__:").into_bytes();
                subject.iter().for_each(|part| channel.extend_from_slice(part));
                self.deliver_message(SubscriptionKind::Channel, &channel, &message.concat(), None);
            }
        };
        if event.class != EventClass::SUBKEYS {
            publish(flags.by_key, "keyspace", &[key], &[name]);
            return publish(flags.by_event, "keyevent", &[name], &[key]);
        }
        let Some(changed) = ChangedFields::parse(key) else { return };
        let (key, fields, key_len) = (changed.key, changed.fields, changed.key.len().to_string());
        let [by_key, by_event, by_field, by_both] = flags.field_channels;
        publish(by_key, "subkeyspace", &[key], &[name, b"|", fields]);
        publish(by_event, "subkeyevent", &[name], &[key_len.as_bytes(), b":", key, b"|", fields]);
        // A newline separates key and field, so a key that contains one would be ambiguous.
        let by_field = by_field && !key.contains(&b'\n');
        for field in changed.iter() {
            publish(by_field, "subkeyspaceitem", &[key, b"\n", field], &[name]);
        }
        publish(by_both, "subkeyspaceevent", &[name, b"|", key], &[fields]);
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
    !events.bcast_cores.cores().is_empty() || events.has_subscribers()
}

/// Whether another node owns the changed key's slot, and therefore publishes its events. The
/// key is being imported from there, or is deleted after migrating there.
fn is_foreign_change(shard: &Shard, change: &KeyChange<'_>) -> bool {
    let changed_fields = (change.event.class == EventClass::SUBKEYS)
        .then(|| ChangedFields::parse(change.key))
        .flatten();
    shard.is_foreign_key(changed_fields.map_or(change.key, |changed_fields| changed_fields.key))
}
