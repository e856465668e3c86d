//! The FIFO queues of clients that are blocked on a shard's keys (`BLPOP`). [`super::serving`]
//! serves them.
//!
//! ```text
//!  the shard reports a change ─▶ a client is blocked on the key ─▶ ready ─▶ served
//!                                                                   ▲          │ a command has locked the key
//!                                                                   └─ locked ◀┘
//! ```
//!
//! A key becomes *ready* when it is created or when a stream gets an entry. For `BLMOVEM` it also
//! becomes ready when it changes, and for `XREADGROUP` when the stream or group is deleted. With
//! `CLAIM`, any change to the stream may yield an entry, and so may the passage of time. Redis
//! tries to serve clients at the same points. A key is in the ready queue at most once.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use ahash::AHashMap;
use eagle_resp::OwnedArgs;
use eagle_shard::{
    call::DbId,
    command::{list::lmove::moves_one_item, stream::wait},
    keyspace::change::{KeyChange, KeyEvent},
    spec::{CommandGroup, CommandRoute, MultiKeyPlan},
};
use smallvec::SmallVec;

use crate::{
    engine::{
        locks::KeyHashes,
        request::{PeerRequest, RequestId, RequestKind},
    },
    origin::{ConnId, CoreId},
    shared::holds::waiters::{DelayedShards, WaiterClaim},
};

/// Types of keys that clients wait for, as `TYPE` prints them.
const BLOCKING_TYPES: [&str; 3] = ["list", "zset", "stream"];

/// How many clients a sweep checks per tick, on average.
const SWEEP_CLIENTS: usize = 256;

/// A database and a key.
pub(crate) type DbKey = (DbId, Box<[u8]>);

/// A blocked client.
#[derive(Debug)]
pub(crate) struct BlockedClient {
    pub(crate) client_core: CoreId,
    pub(crate) request: PeerRequest,
    pub(crate) args: OwnedArgs,
    /// Its deadline, in monotonic microseconds.
    pub(crate) deadline_us: u64,
    /// Set if it also waits on other shards, and one of them may serve it without locks.
    pub(crate) claim: Option<Arc<WaiterClaim>>,
    /// The argument indices of its keys on this shard, and their hashes.
    pub(crate) key_indices: SmallVec<usize, 4>,
    pub(crate) key_hashes: KeyHashes,
}

impl BlockedClient {
    /// The keys that it is blocked on. A command that moves an item only waits for the source.
    fn blocked_keys(&self) -> impl Iterator<Item = (DbId, &[u8])> {
        let (meta, args) = (self.request.meta, self.args.as_args());
        let moves = meta.spec.route == CommandRoute::Keys(MultiKeyPlan::BlockingMove);
        let keys = self.key_indices.iter().filter_map(move |index| args.get(*index));
        keys.take(if moves { 1 } else { usize::MAX }).map(move |key| (meta.db, key))
    }

    /// The hashes of its keys on this shard, if there are several.
    pub(super) fn coupled_keys(&self) -> &[u64] {
        if self.key_hashes.len() > 1 { &self.key_hashes } else { &[] }
    }

    /// The type that its keys must have.
    fn expected_type(&self) -> &'static str {
        match self.request.meta.spec.group {
            CommandGroup::SortedSet => "zset",
            CommandGroup::Stream => "stream",
            _ => "list",
        }
    }

    /// Whether a shard has won its claim.
    pub(super) fn is_served(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.winner().is_some())
    }

    /// Whether it reads streams.
    pub(crate) fn reads_stream(&self) -> bool {
        self.request.meta.spec.group == CommandGroup::Stream
    }

    /// Whether it may wait for several list items (`BLMOVEM`, a `BLMOVE` with a count).
    pub(crate) fn waits_for_many_items(&self) -> bool {
        let spec = self.request.meta.spec;
        spec.route == CommandRoute::Keys(MultiKeyPlan::BlockingMove) && !moves_one_item(spec)
    }

    /// Whether it also waits to claim idle pending entries (`CLAIM`).
    pub(crate) fn uses_claim(&self) -> bool {
        self.reads_stream() && wait::has_claim(self.args.as_args())
    }

    /// Whether it reads as a consumer group. It then gets an error when the stream or group is
    /// deleted.
    fn reads_for_group(&self) -> bool {
        self.reads_stream() && self.request.meta.spec.writes()
    }
}

/// The clients that are blocked on a key.
#[derive(Debug, Default)]
struct KeyQueue {
    /// The types that clients with a claim have waited for.
    claimed_types: SmallVec<&'static str, 2>,
    waiter_ids: BTreeSet<u64>,
    /// How many of them are in `XREADGROUP`.
    group_readers: usize,
    /// How many of them any change may serve: they wait for several items, or use `CLAIM`.
    change_waiters: usize,
    /// The key is in the ready queue or the locked list.
    is_ready: bool,
    /// A client that was woken for it has yet to run.
    has_woken_client: bool,
}

/// The clients that are blocked on keys of a shard.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// Keyed by an increasing waiter ID.
    waiters: BTreeMap<u64, Arc<BlockedClient>>,
    /// How many of them use `CLAIM`.
    claimers: usize,
    queues: AHashMap<DbId, AHashMap<Box<[u8]>, KeyQueue>>,
    /// Deadlines and waiter IDs.
    by_deadline: BTreeSet<(u64, u64)>,
    /// By waiter ID: when a pending entry becomes claimable, in monotonic microseconds.
    claimable_us: BTreeMap<u64, u64>,
    by_client: AHashMap<(CoreId, ConnId), u64>,
    next_id: u64,
    /// By core and index of a connection: the ID of its last wait for keys of several shards.
    last_ids: AHashMap<(CoreId, u32), u64>,
    /// How many clients the next sweep may check. It grows faster than their number.
    sweep_budget: usize,
    ready: VecDeque<DbKey>,
    /// Ready keys that are deferred because they are locked.
    ready_but_locked: Vec<DbKey>,
    /// The key for which each client was woken, until its command has run on all its shards.
    pub(super) woken_for: BTreeMap<(CoreId, ConnId), (DbKey, RequestId)>,
    /// The shard is one of the [`DelayedShards`].
    pub(crate) is_delayed: bool,
}

impl BlockedClients {
    /// Whether no client is blocked: the usual case.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether there are ready keys, not counting those deferred for a lock.
    #[inline]
    pub(crate) fn has_ready_keys(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Tells the other shards whether ready keys remain that cannot be served now.
    pub(crate) fn publish_delay(&mut self, shards: &DelayedShards) {
        let is_delayed = self.has_ready_keys() || !self.ready_but_locked.is_empty();
        shards.set(&mut self.is_delayed, is_delayed);
    }

    /// The earliest deadline, in monotonic microseconds.
    pub(crate) fn next_deadline_us(&self) -> Option<u64> {
        let first_timeout_us = self.by_deadline.first().map(|(deadline_us, _)| *deadline_us);
        first_timeout_us
            .into_iter()
            .chain(self.claimable_us.values().copied())
            .min()
            .filter(|deadline_us| *deadline_us < u64::MAX)
    }

    /// Whether any client uses `CLAIM`.
    pub(crate) fn has_claimers(&self) -> bool {
        self.claimers > 0
    }

    /// Schedules a recheck of a client, in monotonic microseconds. `None`: only after a change.
    pub(crate) fn schedule_recheck(&mut self, waiter_id: u64, due_us: Option<u64>) {
        match due_us {
            Some(due_us) => self.claimable_us.insert(waiter_id, due_us),
            None => self.claimable_us.remove(&waiter_id),
        };
    }

    /// Marks keys as ready for the clients that can now claim an idle entry.
    #[inline]
    pub(crate) fn signal_claimable(&mut self, mono_us: u64) {
        if self.claimable_us.is_empty() {
            return;
        }
        let due = self.claimable_us.iter().filter(|(_, due_us)| **due_us <= mono_us);
        for waiter_id in due.map(|(waiter_id, _)| *waiter_id).collect::<Vec<_>>() {
            self.claimable_us.remove(&waiter_id);
            self.signal_keys_of(waiter_id);
        }
    }

    /// The first client whose deadline has passed.
    pub(crate) fn first_timed_out(&self, mono_us: u64) -> Option<u64> {
        self.by_deadline
            .first()
            .filter(|(deadline_us, _)| *deadline_us <= mono_us)
            .map(|(_, waiter_id)| *waiter_id)
    }

    /// The waiter ID of a client.
    pub(crate) fn waiter_id_of(&self, client: (CoreId, ConnId)) -> Option<u64> {
        self.by_client.get(&client).copied()
    }

    /// The same, if a shard has won its claim.
    pub(crate) fn served_waiter_of(&self, client: (CoreId, ConnId)) -> Option<u64> {
        self.waiter_id_of(client).filter(|waiter_id| self.waiters[waiter_id].is_served())
    }

    /// The clients whose claims a shard has won, if a sweep is due.
    pub(crate) fn sweep(&mut self) -> Vec<u64> {
        self.sweep_budget += SWEEP_CLIENTS;
        if self.sweep_budget < self.waiters.len() {
            return Vec::new();
        }
        self.sweep_budget = 0;
        self.waiters.iter().filter(|(_, waiter)| waiter.is_served()).map(|(id, _)| *id).collect()
    }

    /// All clients, in order.
    pub(crate) fn all(&self) -> Vec<(u64, Arc<BlockedClient>)> {
        self.waiters.iter().map(|(waiter_id, waiter)| (*waiter_id, Arc::clone(waiter))).collect()
    }

    /// A client that blocks again, because another has taken its item, keeps its place.
    fn assign_id(&mut self, BlockedClient { client_core, request, .. }: &BlockedClient) -> u64 {
        let new_id = self.next_id;
        self.next_id += 1;
        if request.kind == RequestKind::RunBlocking {
            return new_id;
        }
        let id = self.last_ids.entry((*client_core, request.conn.index)).or_insert(new_id);
        if !request.meta.blocks_again || self.waiters.contains_key(id) {
            *id = new_id;
        }
        *id
    }

    /// Returns its waiter ID.
    pub(crate) fn add(&mut self, waiter: BlockedClient) -> u64 {
        let waiter_id = self.assign_id(&waiter);
        self.sweep_budget += 2;
        let claims = waiter.uses_claim();
        self.claimers += usize::from(claims);
        for (db, key) in waiter.blocked_keys() {
            let queues = self.queues.entry(db).or_default();
            let key_queue = match queues.get_mut(key) {
                Some(key_queue) => key_queue,
                None => queues.entry(key.into()).or_default(),
            };
            if key_queue.waiter_ids.insert(waiter_id) {
                key_queue.group_readers += usize::from(waiter.reads_for_group());
                key_queue.change_waiters += usize::from(claims || waiter.waits_for_many_items());
                if waiter.claim.is_some()
                    && !key_queue.claimed_types.contains(&waiter.expected_type())
                {
                    key_queue.claimed_types.push(waiter.expected_type());
                }
            }
        }
        self.by_deadline.insert((waiter.deadline_us, waiter_id));
        self.by_client.insert((waiter.client_core, waiter.request.conn), waiter_id);
        self.waiters.insert(waiter_id, Arc::new(waiter));
        waiter_id
    }

    pub(crate) fn remove(&mut self, waiter_id: u64) -> Option<Arc<BlockedClient>> {
        let waiter = self.waiters.remove(&waiter_id)?;
        let claims = waiter.uses_claim();
        self.claimers -= usize::from(claims);
        self.claimable_us.remove(&waiter_id);
        for (db, key) in waiter.blocked_keys() {
            let Some(queues) = self.queues.get_mut(&db) else { continue };
            let Some(key_queue) = queues.get_mut(key) else { continue };
            if key_queue.waiter_ids.remove(&waiter_id) {
                key_queue.group_readers -= usize::from(waiter.reads_for_group());
                key_queue.change_waiters -= usize::from(claims || waiter.waits_for_many_items());
            }
            if key_queue.waiter_ids.is_empty() {
                queues.remove(key);
            }
        }
        self.by_deadline.remove(&(waiter.deadline_us, waiter_id));
        let client = (waiter.client_core, waiter.request.conn);
        if self.waiter_id_of(client) == Some(waiter_id) {
            self.by_client.remove(&client);
        }
        Some(waiter)
    }

    /// Handles a change to a key that clients may be blocked on. `kind` returns a key's current
    /// type.
    pub(crate) fn signal_change(
        &mut self,
        change: KeyChange<'_>,
        kind: impl FnOnce(DbId, &[u8]) -> Option<&'static str>,
    ) {
        let KeyChange { db, key, event } = change;
        let Some(queues) = self.queues.get_mut(&db) else { return };
        // A value of the wrong type fails a client's command, so no other shard may serve it alone.
        let revoke_claim =
            |waiter: &Arc<BlockedClient>| _ = waiter.claim.as_ref().map(|it| it.decide(None));
        if event == KeyEvent::FLUSHED || event == KeyEvent::SWAPPED {
            self.waiters.values().for_each(revoke_claim);
            queues
                .iter_mut()
                .for_each(|(key, key_queue)| key_queue.mark_ready(&mut self.ready, db, key));
            return;
        }
        let Some(key_queue) = queues.get_mut(key) else { return };
        let kind = kind(db, key);
        if kind.is_some_and(|kind| key_queue.claimed_types.iter().any(|other| *other != kind)) {
            key_queue.claimed_types.clear();
            key_queue.waiter_ids.iter().map(|id| &self.waiters[id]).for_each(revoke_claim);
        }
        let any_change_counts = key_queue.change_waiters > 0;
        let appears = (event == KeyEvent::NEW || event == KeyEvent::XADD || any_change_counts)
            && is_blocking_type(kind);
        let disappears = kind != Some("stream") || event == KeyEvent::XGROUP_DESTROY;
        if appears || key_queue.group_readers > 0 && disappears {
            key_queue.mark_ready(&mut self.ready, db, key);
        }
    }

    /// Marks the keys of a client as ready.
    pub(crate) fn signal_keys_of(&mut self, waiter_id: u64) {
        let Some(waiter) = self.waiters.get(&waiter_id) else { return };
        for (db, key) in waiter.blocked_keys() {
            if let Some(key_queue) = self.queues.get_mut(&db).and_then(|queues| queues.get_mut(key))
            {
                key_queue.mark_ready(&mut self.ready, db, key);
            }
        }
    }

    /// Pops the next ready key.
    pub(crate) fn pop_ready_key(&mut self) -> Option<DbKey> {
        let name = self.ready.pop_front()?;
        if let Some(key_queue) = self.key_queue(&name) {
            key_queue.is_ready = false;
        }
        Some(name)
    }

    /// Defers a ready key because it is locked.
    pub(crate) fn defer_locked(&mut self, name: DbKey) {
        if let Some(key_queue) = self.key_queue(&name) {
            eagle_pmem::reached!("ready_key_deferred");
            key_queue.is_ready = true;
            self.ready_but_locked.push(name);
        }
    }

    /// Requeues all deferred keys after an unlock.
    pub(crate) fn requeue_deferred(&mut self) {
        self.ready.extend(self.ready_but_locked.drain(..));
    }

    /// Keeps a key from waking other clients until this one has run. It may have to unlock the key
    /// meanwhile, to lock its shards in order. Those that were woken then would find the same locks
    /// taken, and so wake all others.
    pub(crate) fn begin_wakeup(&mut self, client: (CoreId, ConnId), id: RequestId, name: &DbKey) {
        self.end_wakeup(client);
        self.key_queue(name).into_iter().for_each(|key_queue| key_queue.has_woken_client = true);
        self.woken_for.insert(client, (name.clone(), id));
    }

    /// Ends that, and returns whether the client was woken here.
    pub(crate) fn end_wakeup(&mut self, client: (CoreId, ConnId)) -> bool {
        let name = self.woken_for.remove(&client);
        if let Some(key_queue) = name.as_ref().and_then(|(name, _)| self.key_queue(name)) {
            key_queue.has_woken_client = false;
        }
        name.is_some()
    }

    /// Whether a client that was woken for a key has yet to run.
    pub(crate) fn has_woken_client(&mut self, name: &DbKey) -> bool {
        !self.woken_for.is_empty()
            && self.key_queue(name).is_some_and(|queue| queue.has_woken_client)
    }

    fn key_queue(&mut self, (db, key): &DbKey) -> Option<&mut KeyQueue> {
        self.queues.get_mut(db)?.get_mut(key)
    }

    /// The first client with an ID above `above` that a key of this type can serve.
    pub(crate) fn next_waiter(
        &self,
        (db, key): &DbKey,
        above: Option<u64>,
        kind: Option<&str>,
    ) -> Option<(u64, Arc<BlockedClient>)> {
        let key_queue = self.queues.get(db)?.get(key)?;
        if !is_blocking_type(kind) && key_queue.group_readers == 0 {
            return None;
        }
        let waiter_ids = key_queue.waiter_ids.range(above.map_or(0, |waiter_id| waiter_id + 1)..);
        let mut waiters = waiter_ids.map(|waiter_id| (*waiter_id, &self.waiters[waiter_id]));
        let can_serve = |waiter: &BlockedClient| {
            kind == Some(waiter.expected_type()) || waiter.reads_for_group()
        };
        let (waiter_id, waiter) = waiters.find(|(_, waiter)| can_serve(waiter))?;
        Some((waiter_id, Arc::clone(waiter)))
    }
}

impl KeyQueue {
    /// Adds this queue's key to the ready queue, unless it is already there.
    fn mark_ready(&mut self, ready: &mut VecDeque<DbKey>, db: DbId, key: &[u8]) {
        if !std::mem::replace(&mut self.is_ready, true) {
            ready.push_back((db, key.into()));
        }
    }
}

fn is_blocking_type(kind: Option<&str>) -> bool {
    kind.is_some_and(|kind| BLOCKING_TYPES.contains(&kind))
}

#[cfg(test)]
mod tests {
    use eagle_resp::Protocol;

    use super::*;
    use crate::{engine::request::RequestMeta, table};

    fn waiter(index: u32, request: &str) -> BlockedClient {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let spec = table::spec_by_name(&request.split(' ').next().unwrap().to_lowercase());
        let conn = ConnId { index, generation: 0 };
        let request = PeerRequest {
            request_id: RequestId::FanOut { fan_out: index, part: 0 },
            conn,
            kind: RequestKind::RunBlocking,
            meta: RequestMeta::plain(spec, DbId(0), Protocol::Resp2),
            first_arg: 0,
            argc: args.as_args().len() as u32,
            moved_input: None,
            search: None,
            shipped: None,
            views: None,
            published: None,
        };
        BlockedClient {
            client_core: CoreId(0),
            request,
            key_indices: spec.key_indices(args.as_args()).collect(),
            args,
            deadline_us: u64::MAX,
            claim: None,
            key_hashes: KeyHashes::new(),
        }
    }

    /// Applies a change and returns the keys that became ready.
    fn ready(
        queue: &mut BlockedClients,
        key: &[u8],
        event: KeyEvent,
        kind: Option<&'static str>,
    ) -> Vec<String> {
        queue.signal_change(KeyChange { db: DbId(0), key, event }, |_, _| kind);
        std::iter::from_fn(|| queue.pop_ready_key())
            .map(|(_, key)| String::from_utf8_lossy(&key).into_owned())
            .collect()
    }

    #[test]
    fn key_becomes_ready_when_it_is_created() {
        // Not if no command waits for its type, nor when an existing key changes. A stream becomes
        // ready with each entry, and for group readers also when it is deleted.
        let mut queue = BlockedClients::default();
        queue.add(waiter(1, "BLPOP a b 0"));
        queue.add(waiter(2, "BLMOVE source target LEFT LEFT 0"));
        queue.add(waiter(3, "XREAD BLOCK 0 STREAMS s 0"));
        queue.add(waiter(4, "XREADGROUP GROUP g c BLOCK 0 STREAMS t >"));
        queue.add(waiter(5, "BLMOVEM many target LEFT LEFT 0 EXACTLY 3 BULK"));
        for (key, event, kind, expected) in [
            (&b"a"[..], KeyEvent::NEW, Some("list"), &["a"][..]),
            (b"a", KeyEvent::NEW, Some("string"), &[]),
            (b"a", KeyEvent::NEW, Some("zset"), &["a"]),
            (b"a", KeyEvent::RPUSH, Some("list"), &[]),
            (b"other", KeyEvent::NEW, Some("list"), &[]),
            (b"source", KeyEvent::NEW, Some("list"), &["source"]),
            (b"target", KeyEvent::NEW, Some("list"), &[]),
            (b"s", KeyEvent::XADD, Some("stream"), &["s"]),
            (b"s", KeyEvent::DEL, None, &[]),
            (b"t", KeyEvent::DEL, None, &["t"]),
            (b"t", KeyEvent::STORED, Some("string"), &["t"]),
            (b"t", KeyEvent::XGROUP_SETID, Some("stream"), &[]),
            (b"t", KeyEvent::XGROUP_DESTROY, Some("stream"), &["t"]),
            (b"many", KeyEvent::RPUSH, Some("list"), &["many"]),
        ] {
            let name = String::from_utf8_lossy(key).into_owned();
            assert_eq!(ready(&mut queue, key, event, kind), expected, "{name} {event:?} {kind:?}");
        }
        queue.signal_change(KeyChange { db: DbId(1), key: b"a", event: KeyEvent::NEW }, |_, _| {
            Some("list")
        });
        assert!(!queue.has_ready_keys(), "it is in another database");
        assert_eq!(ready(&mut queue, b"", KeyEvent::SWAPPED, None).len(), 6);
    }

    #[test]
    fn ready_key_is_queued_once_and_deferred_while_locked() {
        // No matter how often it changes meanwhile. Its state is removed with the last waiter.
        let mut queue = BlockedClients::default();
        queue.add(waiter(1, "BLPOP a 0"));
        let appears = |queue: &mut BlockedClients| {
            queue.signal_change(
                KeyChange { db: DbId(0), key: b"a", event: KeyEvent::NEW },
                |_, _| Some("list"),
            );
        };
        (0..3).for_each(|_| appears(&mut queue));
        let name = queue.pop_ready_key().expect("it is ready");
        assert!(!queue.has_ready_keys());
        queue.defer_locked(name);
        appears(&mut queue);
        assert!(!queue.has_ready_keys(), "it is deferred");
        queue.requeue_deferred();
        let name = queue.pop_ready_key().expect("it is ready again");
        assert!(queue.pop_ready_key().is_none());
        assert!(queue.remove(0).is_some() && queue.is_empty());
        queue.defer_locked(name);
        queue.requeue_deferred();
        assert!(!queue.has_ready_keys() && queue.queues[&DbId(0)].is_empty());
    }

    #[test]
    fn clients_are_served_by_type_and_in_order() {
        // Clients that wait for a list and for a sorted set under the same key do not block each
        // other.
        let mut queue = BlockedClients::default();
        for (index, request) in ["BZPOPMIN a 0", "BLPOP a a 0", "BRPOP b a 0"].iter().enumerate() {
            queue.add(waiter(index as u32, request));
        }
        let name = (DbId(0), Box::from(&b"a"[..]));
        let all = |kind| {
            let mut last = None;
            std::iter::from_fn(|| {
                last = queue.next_waiter(&name, last, kind).map(|(waiter_id, _)| waiter_id);
                last
            })
            .collect::<Vec<_>>()
        };
        assert_eq!(all(Some("list")), [1, 2]);
        assert_eq!(all(Some("zset")), [0]);
        assert!(all(Some("string")).is_empty() && all(None).is_empty());
    }
}
