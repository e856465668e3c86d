//! Routes key changes from the shards to the clients that need them.
//!
//! ```text
//!  a key changes  ─▶ notification ─┬─▶ transactions that watch the key        (watch)
//!   (the key's core)               ├─▶ clients that are blocked on the key    (blocked)
//!                                  ├─▶ clients that cache the key             (tracking)
//!                                  └─▶ PeerEvents ─▶ cores with subscribers ─▶ publish_events ─▶ channels
//! ```
//!
//! **Order.** All subscribers get the events and the messages of `PUBLISH` in one order, that of
//! execution. Each gets a [number](crate::shared::subscribers::numbers) for each core with
//! subscribers when its command runs, and that core delivers them by their numbers. What a write
//! or a transaction publishes also waits for its [gate](crate::engine::publication_gates).
//!
//! Nothing here waits for a client. While no client needs changes, the shards report none.

use eagle_shard::{
    call::{DbId, UnixMs},
    keyspace::change::{ChangedFields, EventClass, KeyChange, KeyEvent},
    shard::Shard,
    spec::{CommandGroup, CommandSpec},
};
use smallvec::SmallVec;

use crate::{
    config::NotifyFlags,
    core::{
        Core,
        call::NodeHandler,
        connection::{Session, StopReason},
        moves::pins,
        notify::{subscription_changes::ChangePlace, tables::PendingPublication},
        rpc::{
            events::{PeerEvent, PeerEvents},
            report::SubscriptionKind,
        },
    },
    engine::{
        durability::commit_gate::DurabilityLevel, publication_gates::GateOwner,
        request::RequestMeta,
    },
    origin::{ClientId, CoreId},
    table::CommandRow,
};

/// For how many pending events a core keeps space after a burst.
const RETAINED_PENDING_MAX: usize = 256;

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

    /// Distributes the changes that the engine has collected, which a client's `command` may have
    /// caused.
    #[cold]
    pub(crate) fn notify_changes(&mut self, command: Option<(ClientId, &RequestMeta)>) {
        let write = command.filter(|(_, meta)| meta.spec.writes());
        let gate = write.filter(|_| self.engine.gates_publications()).map(|(client, meta)| {
            let is_part = meta.scope.is_locked();
            (if is_part { GateOwner::Part(client) } else { GateOwner::Turn }, meta.durability)
        });
        let mut changes = std::mem::take(&mut self.engine.changes);
        let mut published = self.ongoing.keyspace_events.notify_flags.classes();
        if !published.is_empty() && self.shared.loading.is_loading() {
            // No client has written the keys of a full sync or an import.
            published = EventClass::empty();
        }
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
                self.send_keyspace_event(change, gate);
            }
        }
        if !self.can_serve_blocked() || !self.engine.locks.is_empty() {
            self.ongoing.blocked_clients.publish_delay(&self.shared.delayed_shards);
        }
        changes.clear();
        self.engine.changes = changes;
    }

    fn send_keyspace_event(
        &mut self,
        change: KeyChange<'_>,
        gate: Option<(GateOwner, DurabilityLevel)>,
    ) {
        let mut cores =
            SmallVec::<_, 8>::from(self.ongoing.keyspace_events.subscriber_cores.cores());
        // A dropped event gets no number, for which its core would wait.
        cores.retain(|core| self.events_for(*core).accepts(change.event, change.key));
        let numbers = self.shared.publication_numbers(self.cores).take(&cores);
        let gate = gate.filter(|_| !cores.is_empty()).map_or(0, |(owner, level)| {
            let gate = self.engine.publication_gates.open(owner, Some(level));
            gate.add_receivers(&cores);
            gate.number
        });
        for (core, number) in cores.into_iter().zip(numbers) {
            let flags = self.ongoing.keyspace_events.notify_flags;
            let event = PeerEvent::Keyspace(number, (change.event, flags), gate);
            self.events_for(core).add(event, change.db, change.key);
        }
    }

    /// Whether this core's subscribers have got all events and messages so far.
    pub(crate) fn has_delivered_all(&self) -> bool {
        let count = self.shared.publication_numbers(self.cores).count(self.id);
        self.ongoing.keyspace_events.delivered == count
    }

    /// Whether a command must wait for the events and messages from before it, because it marks a
    /// place among the client's messages. If so, stops the session.
    pub(crate) fn waits_for_publications(&mut self, session: &mut Session) -> bool {
        session.order.publications_end = self.shared.publication_numbers(self.cores).count(self.id);
        self.stop_for_publications(session)
    }

    /// The same for `PING`, `QUIT` and `RESET` of a subscriber, which wait once. The last two first
    /// end its subscriptions, so that no further message is counted for it.
    #[cold]
    pub(crate) fn waits_as_subscriber(&mut self, session: &mut Session, row: &CommandRow) -> bool {
        if matches!(self.handler_of(row), Some(NodeHandler::LocalUnqueued(_))) {
            let ChangePlace::Numbered(number) = self.place_change(session) else { return false };
            self.unsubscribe_all(session, ChangePlace::Numbered(number));
            self.confirm_at(session, number, Vec::new());
            return true;
        }
        let has_waited = session.order.has_awaited_publications;
        session.order.has_awaited_publications =
            !has_waited && self.waits_for_publications(session);
        session.order.has_awaited_publications
    }

    /// Whether some publications must still precede a client's next reply.
    #[inline]
    pub(crate) fn owes_publications(&self, session: &Session) -> bool {
        session.order.publications_end > self.ongoing.keyspace_events.delivered
    }

    /// Stops a session while that is so, unless it waits for something else. Returns whether it is.
    #[inline]
    pub(crate) fn stop_for_publications(&mut self, session: &mut Session) -> bool {
        let is_owed = self.owes_publications(session);
        if is_owed
            && matches!(session.stop_reason, StopReason::None | StopReason::AwaitsPublications)
        {
            session.stop_reason = StopReason::AwaitsPublications;
            self.ongoing.keyspace_events.add_waiter(session.order.publications_end, session.conn);
        }
        is_owed
    }

    /// Whether a command of an `EXEC` must wait for the earlier ones, so that their events are in
    /// order although they run on several shards. If so, stops the session.
    #[inline]
    pub(crate) fn waits_for_event_order(&mut self, session: &mut Session) -> bool {
        let waits = self.may_precede_events(session) && self.publishes_events();
        if waits {
            session.stop_reason = StopReason::AwaitsReplies;
        }
        waits
    }

    /// The same for a change of subscriptions, which may add the first subscriber.
    pub(crate) fn waits_to_subscribe(&self, session: &mut Session, spec: &CommandSpec) -> bool {
        let waits = spec.group == CommandGroup::PubSub
            && spec.allowed_when_subscribed
            && self.may_precede_events(session);
        if waits {
            session.stop_reason = StopReason::AwaitsReplies;
        }
        waits
    }

    /// Whether the earlier commands of a session's `EXEC` may still cause events.
    #[inline]
    fn may_precede_events(&self, session: &Session) -> bool {
        let classes = || self.ongoing.keyspace_events.notify_flags.classes();
        session.transaction.as_ref().is_some_and(|it| it.is_exec())
            && session.replies.has_pending_effects()
            && !(classes() - EventClass::EXPIRED - EventClass::EVICTED).is_empty()
    }

    /// Whether a client may get keyspace events.
    pub(super) fn publishes_events(&mut self) -> bool {
        let events = &mut self.ongoing.keyspace_events;
        events.subscriber_cores.refresh(&self.shared.keyspace_subscribers);
        events.has_subscribers()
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
                PeerEvent::GateSettled { number, is_lost } => {
                    self.on_settled((from, number), is_lost);
                }
                PeerEvent::Keyspace(number, event, gate) => {
                    let event = PendingPublication::Event((from, gate), event, db, key.into());
                    *self.ongoing.keyspace_events.entry(number) = Some(event);
                }
                PeerEvent::MessagesSettled { number, len, is_lost } => {
                    let run = self.ongoing.keyspace_events.run(number);
                    (run.len, run.is_lost) = (Some(len), is_lost);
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
        if !events.lost_names.is_empty() {
            self.close_keyspace_subscribers(&events.lost_names);
        }
        self.ongoing.tracking.invalidates_all |= events.has_lost_invalidations;
    }

    /// Distributes the changes that no command caused: expirations and evictions.
    pub(crate) fn notify_auto_removals(&mut self) {
        self.engine.collect_changes();
        if !self.engine.changes.is_empty() {
            self.ongoing.keyspace_events.current_client = None;
            self.notify_changes(None);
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
        if !self.engine.publication_gates.is_empty() {
            self.settle_gates();
        }
        self.handle_local_events();
        let events = &self.ongoing.keyspace_events;
        if events.has_due() || !events.waiters.is_empty() {
            self.publish_events();
        }
        self.flush_invalidations();
        self.handle_local_events();
    }

    #[inline]
    pub(super) fn handle_local_events(&mut self) {
        while !self.ongoing.keyspace_events.local_events.is_empty() {
            self.take_local_events();
        }
    }

    #[inline(never)]
    fn take_local_events(&mut self) {
        let own = std::mem::take(&mut self.ongoing.keyspace_events.local_events);
        self.handle_peer_events(self.id, &own);
    }

    /// Publishes the events and messages that are next, and resumes the clients that await them.
    fn publish_events(&mut self) {
        while self.ongoing.keyspace_events.has_due() {
            let number = self.ongoing.keyspace_events.delivered;
            match self.ongoing.keyspace_events.advance().expect("it is due") {
                PendingPublication::Event(_, event, db, key) => {
                    self.publish_event(number, event, db, &key);
                }
                PendingPublication::Message(it) => self.publish_pending(number, *it, false),
                PendingPublication::Run(run) => {
                    for message in run.messages {
                        self.publish_pending(number, message, run.is_lost);
                    }
                }
                PendingPublication::Confirmation(conn, bytes) => {
                    if self.update_session(conn, |_, session| session.send_push(&bytes)) {
                        self.sessions.mark_for_flush(conn);
                    }
                }
                PendingPublication::Dropped => {}
            }
        }
        while let Some(&(count, conn)) = self.ongoing.keyspace_events.waiters.first()
            && count <= self.ongoing.keyspace_events.delivered
        {
            self.ongoing.keyspace_events.waiters.pop_first();
            if self.sessions.get(conn).is_some_and(|session| !self.owes_publications(session)) {
                self.sessions.resume_session(conn, StopReason::AwaitsPublications);
            }
        }
        self.apply_changes(self.ongoing.keyspace_events.delivered);
        let pending = &mut self.ongoing.keyspace_events.pending;
        if pending.is_empty() {
            pending.shrink_to(RETAINED_PENDING_MAX);
            self.ongoing.keyspace_events.waiting_bytes = 0;
        }
    }

    /// Publishes an event on each kind of channel that is enabled.
    fn publish_event(
        &mut self,
        number: u64,
        (event, flags): (KeyEvent, NotifyFlags),
        DbId(db): DbId,
        key: &[u8],
    ) {
        let name = event.name.as_bytes();
        let mut publish = |is_enabled: bool, kind: &str, subject: &[&[u8]], message: &[&[u8]]| {
            if is_enabled {
                let mut channel = format!("__{kind}@{db}__:").into_bytes();
                subject.iter().for_each(|part| channel.extend_from_slice(part));
                let to = (SubscriptionKind::Channel, &channel[..]);
                self.deliver_message(number, to, &message.concat(), None);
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
