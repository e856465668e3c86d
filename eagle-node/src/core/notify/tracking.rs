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
//! The tick removes the entries of closed clients.
//!
//! With `BCAST`, no keys are recorded. Cores with such clients receive the changed keys that pass
//! the node's prefix filter. Once per *turn* (event loop iteration) they encode one message for
//! each prefix with changes, and send it to the clients of that prefix.
//!
//! The messages match those of Redis 7.2. As there, keys are tracked regardless of their database.

use std::{collections::BTreeMap, sync::Arc};

use eagle_resp::{Protocol, Reply, encode_into};
use eagle_shard::{
    call::DbId,
    compact_sort::CompactSort,
    keyspace::change::{EventClass, KeyChange, KeyEvent},
    slot::SlotId,
    spec::{CommandFlags, CommandSpec, CommandTraits},
};

use crate::{
    core::{
        Core,
        connection::{Session, table::SessionTable},
        moves::pins,
        notify::tables::{ClientTracking, PREFIX_KIND, TrackingMode},
        rpc::events::PeerEvent,
    },
    engine::request::RequestContext,
    origin::{ClientId, ConnId},
};

/// The channel on which RESP2 clients get invalidations.
const INVALIDATION_CHANNEL: &[u8] = b"__redis__:invalidate";

/// The overhead per key in the tracking table, in bytes.
const KEY_OVERHEAD_BYTES: usize = 80;

/// The overhead per prefix of a client in bytes, besides its name, which is stored twice.
const PREFIX_OVERHEAD_BYTES: usize = 200;

/// The maximum keys that one command evicts from an overfull tracking table.
const EVICTED_MAX: usize = 100;

/// The maximum entries checked for lost slots or closed clients in a turn: about a millisecond.
const CHECKS_MAX: usize = 10_000;

impl Session {
    /// The ID of the client to which invalidations are redirected: 0 if there is none, and -1 if
    /// this client tracks no keys.
    pub(crate) fn tracking_redirect_id(&self) -> i64 {
        self.tracking
            .as_ref()
            .map_or(-1, |tracking| tracking.redirect.map_or(0, |(id, _)| id as i64))
    }

    /// Whether the client will cache the keys that this command reads.
    #[inline]
    pub(crate) fn tracks_reads(&self, spec: &CommandSpec) -> bool {
        self.tracking.as_ref().is_some_and(|tracking| {
            let tracks_reads = match tracking.mode {
                TrackingMode::Read => true,
                TrackingMode::OptIn => tracking.has_caching_flag,
                TrackingMode::OptOut => !tracking.has_caching_flag,
                TrackingMode::Broadcast => false,
            };
            tracks_reads && spec.flags.contains(CommandFlags::READONLY)
        })
    }

    /// Clears `CLIENT CACHING` after a command. It applies to that command, or to the whole
    /// transaction.
    #[inline]
    pub(crate) fn clear_caching_flag(&mut self, spec: Option<&CommandSpec>) {
        if let Some(tracking) = &mut self.tracking
            && self.transaction.is_none()
            && spec.is_none_or(|spec| !spec.traits.contains(CommandTraits::KEEPS_CACHING))
        {
            tracking.has_caching_flag = false;
        }
    }
}

impl SessionTable {
    /// Handles the disconnection of this client's redirect target.
    pub(crate) fn mark_redirect_broken(&mut self, conn: ConnId) {
        let Some(session) = self.get_mut(conn) else { return };
        let protocol = session.client_protocol();
        let Some(tracking) = &mut session.tracking else { return };
        let Some((id, _)) = tracking.redirect else { return };
        tracking.is_redirect_broken = true;
        if protocol == Protocol::Resp3 {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, protocol);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.integer(id as i64);
            session.send_push(&bytes);
            self.mark_for_flush(conn);
        }
    }
}

impl Core {
    /// Enables tracking for a client, or changes its settings. A `BCAST` client must already have
    /// been announced. See `announce_bcast_client`.
    pub(crate) fn enable_tracking(&mut self, session: &mut Session, mut tracking: ClientTracking) {
        let before = session.tracking.take().unwrap_or_default();
        let mut prefixes = before.prefixes;
        for prefix in std::mem::take(&mut tracking.prefixes) {
            if self.ongoing.tracking.prefixes.add(&prefix, session.conn) {
                self.report_name_use(PREFIX_KIND, &prefix, true);
            }
            prefixes.push(prefix);
        }
        prefixes.compact_sort();
        prefixes.dedup();
        tracking.prefix_bytes =
            prefixes.iter().map(|prefix| PREFIX_OVERHEAD_BYTES + 2 * prefix.len()).sum();
        // The previous registration ends only after this one has begun.
        tracking.registration = (!prefixes.is_empty())
            .then(|| Arc::new(self.shared.bcast_prefixes.register(&prefixes)));
        tracking.prefixes = prefixes;
        session.tracking = Some(Box::new(tracking));
        // The change filter makes the shard report key changes only while a client needs them.
        self.ongoing.tracking.clients.insert(session.conn);
        self.update_change_filter();
    }

    /// Whether any client of this core tracks keys.
    #[inline]
    #[must_use]
    pub fn has_invalidation_receivers(&self) -> bool {
        !self.ongoing.tracking.clients.is_empty()
    }

    /// Queues the invalidations that would otherwise wait for the end of the turn.
    pub fn deliver_invalidations(&mut self) {
        self.handle_local_events();
        self.flush_invalidations();
        self.handle_local_events();
    }

    /// Disables tracking for a client.
    pub(crate) fn disable_tracking(&mut self, session: &mut Session) {
        let Some(tracking) = session.tracking.take() else { return };
        self.ongoing.tracking.clients.remove(&session.conn);
        for prefix in &tracking.prefixes {
            if self.ongoing.tracking.prefixes.remove(prefix, session.conn) {
                self.report_name_use(PREFIX_KIND, prefix, false);
            }
        }
        if tracking.mode == TrackingMode::Broadcast {
            self.announce_bcast_client(false);
        }
        self.update_change_filter();
    }

    /// Announces to all cores that this one has gained or lost a `BCAST` client.
    pub(crate) fn announce_bcast_client(&mut self, is_added: bool) {
        self.shared
            .bcast_clients
            .update(self.id, |count| if is_added { count + 1 } else { count - 1 });
    }

    /// Records that the command's client caches the keys that it has read.
    #[cold]
    pub(crate) fn track_read_keys(&mut self, context: &RequestContext<'_>) {
        let Some(client) = self.ongoing.keyspace_events.current_client else { return };
        if !context.meta.spec.flags.contains(CommandFlags::READONLY) {
            return;
        }
        let client = pins::first_address(self, client);
        let was_empty = self.ongoing.tracking.is_empty();
        let tracked = &mut self.ongoing.tracking;
        for index in context.meta.spec.key_indices(context.args) {
            let Some(key) = context.args.get(index) else { continue };
            let clients = match tracked.keys.get_mut(key) {
                Some(clients) => clients,
                None => {
                    tracked.bytes += key.len() + KEY_OVERHEAD_BYTES;
                    tracked.keys.entry(key.into()).or_default()
                }
            };
            if let Err(at) = clients.binary_search(&client) {
                clients.insert(at, client);
                tracked.items += 1;
                tracked.bytes += size_of::<ClientId>();
            }
        }
        if was_empty {
            self.update_change_filter();
        }
        self.trim_tracking_table();
    }

    /// Evicts some tracked keys if the table is over its count or size limit. Their clients get
    /// invalidations.
    pub(crate) fn trim_tracking_table(&mut self) {
        let keys_max = self.config.tracking_table_max_keys.div_ceil(u64::from(self.cores));
        for _ in 0..EVICTED_MAX {
            let len = self.ongoing.tracking.keys.len();
            let fits = self.ongoing.tracking.bytes <= self.table_bytes_max();
            if fits && (keys_max == 0 || len as u64 <= keys_max) {
                return;
            }
            let at = self.rng.usize(..len);
            if let Some((key, clients)) = self.ongoing.tracking.keys.swap_remove_index(at) {
                self.invalidate_for_clients(&key, &clients, None);
            }
        }
    }

    /// Drops the tracked keys of lost slots, scanning from the end of the table. Their clients get
    /// invalidations.
    pub(crate) fn invalidate_lost_slots(&mut self) {
        let Some((slots, end)) = self.ongoing.tracking.lost_slots.take() else { return };
        let end = end.min(self.ongoing.tracking.keys.len());
        let begin = end.saturating_sub(CHECKS_MAX);
        for at in (begin..end).rev() {
            let keys = &mut self.ongoing.tracking.keys;
            let is_lost =
                keys.get_index(at).is_some_and(|(key, _)| slots.contains(SlotId::of(key)));
            if is_lost && let Some((key, clients)) = keys.swap_remove_index(at) {
                self.invalidate_for_clients(&key, &clients, None);
            }
        }
        self.ongoing.tracking.lost_slots = (begin > 0).then_some((slots, begin));
    }

    /// Sends invalidations for the expired keys that a read has found, and that stay while they
    /// are locked. Overlapping readers may hold a shared lock for long.
    #[cold]
    pub(crate) fn invalidate_expired_keys(&mut self, context: &RequestContext<'_>) {
        let RequestContext { meta, args, now, .. } = *context;
        let has_caches = !self.ongoing.tracking.keys.is_empty()
            || !self.ongoing.keyspace_events.bcast_cores.cores().is_empty();
        if !has_caches || meta.spec.writes() {
            return;
        }
        for key in meta.spec.key_indices(args).filter_map(|index| args.get(index)) {
            let expiry = self.engine.shard.expiry_of(meta.db, self.hash_key(key));
            if expiry.is_some_and(|expiry| expiry <= now.unix) {
                self.invalidate_key(KeyChange { db: meta.db, key, event: KeyEvent::EXPIRED });
            }
        }
    }

    /// Sends invalidations for a changed key to the clients that cache it, on all cores.
    pub(crate) fn invalidate_key(&mut self, change: KeyChange<'_>) {
        if change.event == KeyEvent::FLUSHED {
            self.ongoing.tracking.invalidates_all = true;
            (self.ongoing.tracking.items, self.ongoing.tracking.bytes) = (0, 0);
            self.ongoing.tracking.keys.clear();
            return;
        }
        if change.event == KeyEvent::SWAPPED {
            return;
        }
        let is_removal = change.event.class.intersects(EventClass::EXPIRED | EventClass::EVICTED)
            || change.event == KeyEvent::HEXPIRED;
        let writer = if is_removal { None } else { self.ongoing.keyspace_events.current_client };
        if let Some(clients) = self.ongoing.tracking.keys.swap_remove(change.key) {
            self.invalidate_for_clients(change.key, &clients, writer);
        }
        if self.ongoing.keyspace_events.bcast_cores.cores().is_empty()
            || !self.shared.bcast_prefixes.may_match(change.key)
        {
            return;
        }
        for at in 0..self.ongoing.keyspace_events.bcast_cores.cores().len() {
            let core = self.ongoing.keyspace_events.bcast_cores.cores()[at];
            self.events_for(core).add(PeerEvent::BcastChange(writer), change.db, change.key);
        }
    }

    fn invalidate_for_clients(
        &mut self,
        key: &[u8],
        clients: &[ClientId],
        writer: Option<ClientId>,
    ) {
        self.ongoing.tracking.items -= clients.len() as u64;
        self.ongoing.tracking.bytes -= key.len() + KEY_OVERHEAD_BYTES + size_of_val(clients);
        for client in clients {
            let (core, conn) = pins::locate(self, *client);
            self.events_for(core).add(PeerEvent::Invalidate(conn, writer), DbId(0), key);
        }
    }

    /// Sends a client the invalidation for a key that it caches.
    pub(crate) fn deliver_invalidation(
        &mut self,
        conn: ConnId,
        writer: Option<ClientId>,
        key: &[u8],
    ) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        let skips = session
            .tracking
            .as_ref()
            .is_none_or(|tracking| tracking.skips_own_changes && writer == Some((self.id, conn)));
        if !skips {
            self.send_invalidation(conn, &Invalidation::new(&[key]));
        }
    }

    /// Sends a client an invalidation.
    fn send_invalidation(&mut self, conn: ConnId, invalidation: &Invalidation) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        match session.tracking.as_ref().map(|tracking| tracking.redirect) {
            None => {}
            Some(Some((_, target))) => {
                let (core, to) = pins::locate(self, target);
                let event = PeerEvent::RedirectedInvalidation(to, conn);
                self.events_for(core).add(event, DbId(0), &invalidation.keys);
            }
            Some(None) if session.client_protocol() == Protocol::Resp3 => {
                session.send_push(&invalidation.push);
                self.sessions.mark_for_flush(conn);
            }
            // A RESP2 client could not distinguish an invalidation from a reply.
            Some(None) => {}
        }
    }

    /// Sends a client of this core the redirected invalidations of another.
    pub(crate) fn deliver_redirected_invalidation(
        &mut self,
        to: ConnId,
        (core, tracker): ClientId,
        keys: &[u8],
    ) {
        if !self.sessions.is_open(to) {
            return self.events_for(core).add(PeerEvent::RedirectBroken(tracker), DbId(0), b"");
        }
        let Some(session) = self.sessions.get_mut(to) else { return };
        let protocol = session.client_protocol();
        if protocol == Protocol::Resp3 || session.is_subscriber() {
            session.send_push(&invalidation_message(protocol, keys));
            self.sessions.mark_for_flush(to);
        }
    }

    /// At the end of a turn, invalidates all keys after a flush, and sends the changed keys to
    /// `BCAST` clients.
    #[inline]
    pub(crate) fn flush_invalidations(&mut self) {
        if self.ongoing.tracking.invalidates_all || !self.ongoing.tracking.changed.is_empty() {
            self.send_turn_invalidations();
        }
    }

    fn send_turn_invalidations(&mut self) {
        let changed = std::mem::take(&mut self.ongoing.tracking.changed);
        if std::mem::take(&mut self.ongoing.tracking.invalidates_all) {
            let mut clients: Vec<ConnId> = self.ongoing.tracking.clients.iter().copied().collect();
            clients.compact_sort_by_key(|conn| conn.index);
            let all = Invalidation::new(&[]);
            clients.into_iter().for_each(|conn| self.send_invalidation(conn, &all));
        }
        let mut by_prefix = BTreeMap::<&[u8], Vec<ChangedKey<'_>>>::new();
        for (key, writer) in &changed {
            for prefix in self.ongoing.tracking.prefixes.matches(key) {
                by_prefix.entry(prefix).or_default().push((key, *writer));
            }
        }
        by_prefix.iter().for_each(|(prefix, changed)| invalidate_prefix(self, prefix, changed));
    }
}

/// A key, and its writer if it has only one.
type ChangedKey<'a> = (&'a [u8], Option<ClientId>);

/// Sends the changed keys of a prefix to its clients.
fn invalidate_prefix(core: &mut Core, prefix: &[u8], changed: &[ChangedKey<'_>]) {
    let common = Invalidation::new(&Vec::from_iter(changed.iter().map(|(key, _)| *key)));
    for conn in core.ongoing.tracking.prefixes.clients(prefix) {
        let own = Some((core.id, conn));
        let tracking = core.sessions.get(conn).and_then(|session| session.tracking.as_ref());
        let skips_own = tracking.is_some_and(|tracking| tracking.skips_own_changes);
        if skips_own && changed.iter().any(|(_, writer)| *writer == own) {
            let others = changed.iter().filter(|(_, writer)| *writer != own);
            let keys = Vec::from_iter(others.map(|(key, _)| *key));
            if !keys.is_empty() {
                core.send_invalidation(conn, &Invalidation::new(&keys));
            }
        } else {
            core.send_invalidation(conn, &common);
        }
    }
}

/// Protects a client's entries from [`sweep_closed_clients`]. Call this before its first read.
pub(crate) fn register_reader(core: &mut Core, session: &mut Session) {
    let address = pins::first_address(core, (core.id, session.conn));
    let registration = &mut session.identity.tracked_reader;
    // A client that moves while its tracking is off gets a new first address.
    if registration.as_ref().is_none_or(|old| old.address != address) {
        *registration = Some(Box::new(core.shared.tracked_readers.register(address)));
    }
}

/// Removes closed clients from a part of the tracking table. It scans from the end, because a
/// removal moves the last key forward.
pub(crate) fn sweep_closed_clients(core: &mut Core) {
    let (table, readers) = (&mut core.ongoing.tracking, &core.shared.tracked_readers);
    table.unswept_keys = table.unswept_keys.min(table.keys.len());
    if table.unswept_keys == 0 {
        let closed = readers.removed_count();
        if std::mem::replace(&mut table.swept_clients, closed) == closed {
            return;
        }
        table.unswept_keys = table.keys.len();
    }
    let (connected, mut checked) = (readers.connected(), 0);
    while table.unswept_keys > 0 && checked < CHECKS_MAX {
        table.unswept_keys -= 1;
        let clients = &mut table.keys[table.unswept_keys];
        let before = clients.len();
        checked += before;
        clients.retain(|client| connected.contains(client));
        table.items -= (before - clients.len()) as u64;
        table.bytes -= (before - clients.len()) * size_of::<ClientId>();
        if clients.len() < clients.capacity() / 2 {
            clients.shrink_to_fit();
        }
        if clients.is_empty()
            && let Some((key, _)) = table.keys.swap_remove_index(table.unswept_keys)
        {
            table.bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
    }
    if table.is_empty() {
        table.keys.shrink_to_fit();
        core.update_change_filter();
    }
}

/// An encoded invalidation, for any number of clients.
struct Invalidation {
    /// The array of keys, or empty for all keys.
    keys: Vec<u8>,
    /// The whole message in RESP3.
    push: Vec<u8>,
}

impl Invalidation {
    /// Without names, it invalidates all keys.
    fn new(names: &[&[u8]]) -> Self {
        let mut keys = Vec::new();
        if !names.is_empty() {
            encode_into(&mut keys, names.iter().copied());
        }
        Self { push: invalidation_message(Protocol::Resp3, &keys), keys }
    }
}

/// Encodes an invalidation message.
fn invalidation_message(protocol: Protocol, keys: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, protocol);
    if protocol == Protocol::Resp3 {
        reply.push(2);
        reply.bulk(b"invalidate");
    } else {
        reply.push(3);
        reply.bulk(b"message");
        reply.bulk(INVALIDATION_CHANNEL);
    }
    match keys {
        [] => reply.null(),
        keys => bytes.extend_from_slice(keys),
    }
    bytes
}
