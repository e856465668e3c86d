//! Client-side caching (`CLIENT TRACKING`): clients cache keys, and get an invalidation when a key
//! changes.
//!
//! ```text
//!  GET by a tracking client    ─▶ the key's core records that this client caches the key
//!  a change of the key         ─▶ PeerEvents ─▶ the client's core ─▶ `invalidate`, to the client or to its redirect
//! ```
//!
//! The key is recorded as the command reads it, so no change can slip in between. The invalidation
//! is queued after the client's pending replies, so it never arrives before the stale value.
//!
//! With `BCAST`, no keys are recorded. Cores with such clients receive all changed keys, and once
//! per turn send each client those that match its prefixes.
//!
//! Based on `tracking.c` of Redis 7.2. As there, keys are tracked regardless of their database.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::Bound,
};

use ahash::{AHashSet, RandomState};
use eagle_resp::{Protocol, Reply};
use eagle_shard::{
    call::DbId,
    keyspace::change::{Change, Class, Event},
    slot::{SLOT_COUNT, SlotBits, SlotId},
    spec::{Flags, Spec, Traits},
};
use indexmap::IndexMap;
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::RequestContext,
        notify::keyspace_events::PREFIXES,
        rpc::events::{ClientId, PeerEvent},
    },
    origin::ConnId,
};

/// The channel on which RESP2 clients get invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The overhead per key in the tracking table, in bytes.
const TRACKED_BYTES: usize = 80;

/// The maximum keys that one command evicts from an overfull tracking table.
const FORGOTTEN_MAX: usize = 100;

/// The maximum tracked keys checked against lost slots per turn: about a millisecond of work.
const COMPARED_MAX: usize = 10_000;

/// Which keys a client caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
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
pub(crate) struct Tracking {
    pub(crate) mode: Mode,
    /// It gets no invalidations for its own changes (`NOLOOP`).
    pub(crate) skips_own: bool,
    /// The client that receives the invalidations instead (`REDIRECT`): its ID, core and
    /// connection.
    pub(crate) redirect: Option<(u64, ClientId)>,
    /// That client has disconnected.
    pub(crate) is_lost: bool,
    pub(crate) prefixes: Vec<Box<[u8]>>,
    /// Memory of the prefixes.
    pub(crate) prefix_bytes: usize,
    /// `CLIENT CACHING` was sent for the next command.
    pub(crate) is_said: bool,
}

/// A shard's tracking table, and the tracking clients of its core.
#[derive(Debug, Default)]
pub(crate) struct Tracked {
    /// Keys of this core's shard, with the clients of any core that cache them.
    keys: IndexMap<Box<[u8]>, SmallVec<[ClientId; 2]>, RandomState>,
    /// The total number of (key, client) pairs.
    items: u64,
    /// Memory of the table.
    bytes: usize,
    /// Clients of this core that track keys.
    pub(crate) clients: AHashSet<ConnId>,
    /// For `BCAST` clients: the keys changed in this turn, with the first client that changed each.
    changed: BTreeMap<Box<[u8]>, Option<ClientId>>,
    /// Everything that this core's clients cache is stale.
    pub(crate) is_flushed: bool,
    /// Slots that have moved to another node, and how many keys remain to be checked against them.
    lost: Option<(SlotBits, usize)>,
}

impl Tracked {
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
    pub(crate) fn lose(&mut self, slots: &SlotBits) {
        let before = self.lost.take();
        let is_lost = |slot: &SlotId| {
            slots.has(*slot) || before.as_ref().is_some_and(|(before, _)| before.has(*slot))
        };
        let all = (0..SLOT_COUNT as u16).filter_map(SlotId::new).filter(is_lost).collect();
        self.lost = (!self.keys.is_empty()).then_some((all, self.keys.len()));
    }

    /// Whether some keys remain to be checked against lost slots.
    pub(crate) fn has_lost(&self) -> bool {
        self.lost.is_some()
    }

    pub(crate) fn note_changed(&mut self, key: &[u8], by: Option<ClientId>) {
        if let Entry::Vacant(place) = self.changed.entry(key.into()) {
            place.insert(by);
        }
    }
}

impl Session {
    /// The ID of the client to which invalidations are redirected: 0 if there is none, and -1 if
    /// this client tracks no keys.
    pub(crate) fn redirected_to(&self) -> i64 {
        self.tracking
            .as_ref()
            .map_or(-1, |tracking| tracking.redirect.map_or(0, |(id, _)| id as i64))
    }

    /// Whether the client will cache the keys that this command reads.
    #[inline]
    pub(crate) fn remembers(&self, spec: &Spec) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| {
            let remembers = match tracking.mode {
                Mode::Read => true,
                Mode::OptIn => tracking.is_said,
                Mode::OptOut => !tracking.is_said,
                Mode::Broadcast => false,
            };
            remembers && spec.flags.contains(Flags::READONLY)
        })
    }

    /// Clears `CLIENT CACHING` after a command. It applies to that command, or to the whole
    /// transaction.
    #[inline]
    pub(crate) fn forget_caching(&mut self, spec: Option<&Spec>) {
        if let Some(tracking) = &mut self.tracking
            && self.transaction.is_none()
            && spec.is_none_or(|spec| !spec.traits.contains(Traits::KEEPS_CACHING))
        {
            tracking.is_said = false;
        }
    }
}

impl Core {
    /// Enables tracking for a client, or changes its settings. A `BCAST` client must already have
    /// been announced.
    pub(crate) fn track(&mut self, session: &mut Session, mut tracking: Tracking) {
        let before = session.tracking.take().unwrap_or_default();
        let mut prefixes = before.prefixes;
        for prefix in std::mem::take(&mut tracking.prefixes) {
            if !prefixes.contains(&prefix) {
                self.tell_name(PREFIXES, &prefix, true);
                prefixes.push(prefix);
            }
        }
        prefixes.sort_unstable();
        tracking.prefix_bytes =
            prefixes.iter().map(|prefix| size_of_val(prefix) + prefix.len()).sum();
        tracking.prefixes = prefixes;
        session.tracking = Some(Box::new(tracking));
        self.ongoing.tracked.clients.insert(session.conn);
        self.select_changes();
    }

    /// Whether any client of this core tracks keys.
    #[inline]
    #[must_use]
    pub fn has_invalidation_receivers(&self) -> bool {
        !self.ongoing.tracked.clients.is_empty()
    }

    /// Queues the invalidations that would otherwise wait for the end of the turn.
    pub fn deliver_invalidations(&mut self) {
        self.tell_trackers();
    }

    /// Disables tracking for a client.
    pub(crate) fn untrack(&mut self, session: &mut Session) {
        let Some(tracking) = session.tracking.take() else { return };
        self.ongoing.tracked.clients.remove(&session.conn);
        tracking.prefixes.iter().for_each(|prefix| self.tell_name(PREFIXES, prefix, false));
        if tracking.mode == Mode::Broadcast {
            self.announce_tracker(false);
        }
        self.select_changes();
    }

    /// Announces to all cores that this one has gained or lost a `BCAST` client.
    pub(crate) fn announce_tracker(&mut self, comes: bool) {
        self.shared.trackers.change(self.id, |count| if comes { count + 1 } else { count - 1 });
    }

    /// Records that the command's client caches the keys that it has read.
    #[cold]
    pub(crate) fn note_copies(&mut self, context: &RequestContext<'_>) {
        let Some(client) = self.ongoing.keyspace_events.by else { return };
        if !context.terms.spec.flags.contains(Flags::READONLY) {
            return;
        }
        let was_empty = self.ongoing.tracked.is_empty();
        let tracked = &mut self.ongoing.tracked;
        for index in context.terms.spec.key_indices(context.args) {
            let Some(key) = context.args.get(index) else { continue };
            let clients = match tracked.keys.get_mut(key) {
                Some(clients) => clients,
                None => {
                    tracked.bytes += key.len() + TRACKED_BYTES;
                    tracked.keys.entry(key.into()).or_default()
                }
            };
            if !clients.contains(&client) {
                clients.push(client);
                tracked.items += 1;
                tracked.bytes += size_of::<ClientId>();
            }
        }
        if was_empty {
            self.select_changes();
        }
        self.limit_copies();
    }

    /// Evicts some tracked keys if the table is over its count or size limit. Their clients get
    /// invalidations.
    pub(crate) fn limit_copies(&mut self) {
        let keys_max = self.config.tracking_table_max_keys.div_ceil(u64::from(self.cores));
        for _ in 0..FORGOTTEN_MAX {
            let len = self.ongoing.tracked.keys.len();
            let fits = self.ongoing.tracked.bytes <= self.table_bytes_max();
            if fits && (keys_max == 0 || len as u64 <= keys_max) {
                return;
            }
            let at = self.rng.usize(..len);
            if let Some((key, clients)) = self.ongoing.tracked.keys.swap_remove_index(at) {
                self.tell_owners(&key, &clients, None);
            }
        }
    }

    /// Drops the tracked keys of lost slots, scanning from the end of the table. Their clients get
    /// invalidations.
    pub(crate) fn forget_lost_copies(&mut self) {
        let Some((slots, end)) = self.ongoing.tracked.lost.take() else { return };
        let end = end.min(self.ongoing.tracked.keys.len());
        let begin = end.saturating_sub(COMPARED_MAX);
        for at in (begin..end).rev() {
            let keys = &mut self.ongoing.tracked.keys;
            let is_lost = keys.get_index(at).is_some_and(|(key, _)| slots.has(SlotId::of(key)));
            if is_lost && let Some((key, clients)) = keys.swap_remove_index(at) {
                self.tell_owners(&key, &clients, None);
            }
        }
        self.ongoing.tracked.lost = (begin > 0).then_some((slots, begin));
    }

    /// Sends invalidations for a changed key to the clients that cache it, on all cores.
    pub(crate) fn invalidate_key(&mut self, change: Change<'_>) {
        if change.event == Event::FLUSHED {
            self.ongoing.tracked.is_flushed = true;
            (self.ongoing.tracked.items, self.ongoing.tracked.bytes) = (0, 0);
            self.ongoing.tracked.keys.clear();
            return;
        }
        if change.event == Event::SWAPPED {
            return;
        }
        let is_own = change.event.class.intersects(Class::EXPIRED | Class::EVICTED);
        let by = if is_own { None } else { self.ongoing.keyspace_events.by };
        if let Some(clients) = self.ongoing.tracked.keys.swap_remove(change.key) {
            self.tell_owners(change.key, &clients, by);
        }
        for at in 0..self.ongoing.keyspace_events.trackers.cores().len() {
            let core = self.ongoing.keyspace_events.trackers.cores()[at];
            self.events_for(core).add(PeerEvent::Changed(by), change.db, change.key);
        }
    }

    fn tell_owners(&mut self, key: &[u8], clients: &[ClientId], by: Option<ClientId>) {
        self.ongoing.tracked.items -= clients.len() as u64;
        self.ongoing.tracked.bytes -= key.len() + TRACKED_BYTES + size_of_val(clients);
        for (core, conn) in clients {
            self.events_for(*core).add(PeerEvent::Stale(*conn, by), DbId(0), key);
        }
    }

    /// Sends a client the invalidation for a key that it caches.
    pub(crate) fn tell_stale(&mut self, conn: ConnId, by: Option<ClientId>, key: &[u8]) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        let skips = session
            .tracking
            .as_ref()
            .is_none_or(|tracking| tracking.skips_own && by == Some((self.id, conn)));
        if !skips {
            let mut keys = Vec::new();
            let mut reply = Reply::new(&mut keys, Protocol::Resp2);
            reply.array(1);
            reply.bulk(key);
            self.invalidate(conn, &keys);
        }
    }

    /// Sends a client an invalidation. `keys` is an encoded array, or empty for all keys.
    fn invalidate(&mut self, conn: ConnId, keys: &[u8]) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        match session.tracking.as_ref().map(|tracking| tracking.redirect) {
            None => {}
            Some(Some((_, (core, to)))) => {
                self.events_for(core).add(PeerEvent::Redirected(to, conn), DbId(0), keys);
            }
            Some(None) if session.protocol_of_client() == Protocol::Resp3 => {
                session.tell(&message(Protocol::Resp3, keys));
                self.sessions.list(conn);
            }
            // A RESP2 client could not distinguish an invalidation from a reply.
            Some(None) => {}
        }
    }

    /// Sends a client of this core the redirected invalidations of another.
    pub(crate) fn tell_redirected(&mut self, to: ConnId, (core, tracker): ClientId, keys: &[u8]) {
        if !self.sessions.is_open(to) {
            return self.events_for(core).add(PeerEvent::Lost(tracker), DbId(0), b"");
        }
        let Some(session) = self.sessions.get_mut(to) else { return };
        let protocol = session.protocol_of_client();
        if protocol == Protocol::Resp3 || session.listens() {
            session.tell(&message(protocol, keys));
            self.sessions.list(to);
        }
    }

    /// Handles the disconnection of this client's redirect target.
    pub(crate) fn lose_redirection(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        let protocol = session.protocol_of_client();
        let Some(tracking) = &mut session.tracking else { return };
        let Some((id, _)) = tracking.redirect else { return };
        tracking.is_lost = true;
        if protocol == Protocol::Resp3 {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, protocol);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.integer(id as i64);
            session.tell(&bytes);
            self.sessions.list(conn);
        }
    }

    /// At the end of a turn, invalidates all keys after a flush, and sends the changed keys to
    /// `BCAST` clients.
    pub(crate) fn tell_trackers(&mut self) {
        let changed = std::mem::take(&mut self.ongoing.tracked.changed);
        let is_flushed = std::mem::take(&mut self.ongoing.tracked.is_flushed);
        if changed.is_empty() && !is_flushed {
            return;
        }
        let mut clients: Vec<ConnId> = self.ongoing.tracked.clients.iter().copied().collect();
        clients.sort_unstable_by_key(|conn| conn.index);
        for conn in clients {
            if is_flushed {
                self.invalidate(conn, b"");
            }
            let Some(session) = self.sessions.get_mut(conn) else { continue };
            let Some(tracking) = &session.tracking else { continue };
            let own = tracking.skips_own.then_some((self.id, conn));
            let of_prefix = |prefix: &[u8]| {
                let behind = (Bound::Included(prefix), Bound::Unbounded);
                let keys =
                    changed.range::<[u8], _>(behind).take_while(|(key, _)| key.starts_with(prefix));
                let keys: Vec<&[u8]> = keys
                    .filter(|(_, by)| by.is_none() || **by != own)
                    .map(|(key, _)| &**key)
                    .collect();
                let mut array = Vec::new();
                if !keys.is_empty() {
                    let mut reply = Reply::new(&mut array, Protocol::Resp2);
                    reply.array(keys.len());
                    keys.iter().for_each(|key| reply.bulk(key));
                }
                array
            };
            let stale: Vec<Vec<u8>> =
                tracking.prefixes.iter().map(|prefix| of_prefix(prefix)).collect();
            stale
                .iter()
                .filter(|keys| !keys.is_empty())
                .for_each(|keys| self.invalidate(conn, keys));
        }
    }
}

/// Encodes an invalidation message.
fn message(protocol: Protocol, keys: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, protocol);
    if protocol == Protocol::Resp3 {
        reply.push(2);
        reply.bulk(b"invalidate");
    } else {
        reply.push(3);
        reply.bulk(b"message");
        reply.bulk(CHANNEL);
    }
    match keys {
        [] => reply.null(),
        keys => bytes.extend_from_slice(keys),
    }
    bytes
}
