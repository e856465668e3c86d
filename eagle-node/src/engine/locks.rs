//! The lock table of a shard. A lock protects a key while a multi-shard command, an `EXEC` or a
//! script works on it.
//!
//! ```text
//!  locked   key ─▶ a writer, or a number of readers
//!  waiting  ticket ─▶ request      each key and each connection has a FIFO queue of tickets
//! ```
//!
//! - Locks are shared or exclusive. Read-only commands share a key; a writer waits.
//! - A command can lock all keys (`FLUSHALL`, scripts). It starts once no key is locked. Later lock
//!   requests queue after it, unless it waits for a sliced write. Other commands continue until it
//!   has the lock.
//! - A single-shard command that may access any key (`SCAN`, `SORT ... BY`) waits in the same way,
//!   but locks nothing.
//! - A request that finds a key locked waits here, or is refused if it is a try-lock
//!   (`core::locks`). Later requests from its connection to this shard queue after it.
//! - The keys of blocked clients that name several keys of the shard are *coupled*: they are locked
//!   together, as if they had one hash. So a push waits until the clients that it wakes, and those
//!   that these wake, can run at once. Tracing which keys depend on each other would cost a request
//!   time for each worker of its queue.
//!
//! `engine::isolation` lists all that uses keys besides requests.
//!
//! Keys are locked by hash, across all databases. A hash collision only causes needless waiting.
//! While nothing is locked, the check costs one flag read, and otherwise one table lookup.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{BuildHasherDefault, Hasher},
    sync::Arc,
};

use LockRange::Shard;
use RequestKind::{Lock, ScriptBusy, TryLock, Unlock};
use ahash::{AHashMap, AHashSet};
use eagle_resp::OwnedArgs;
use eagle_shard::dash::KeyHash;
use smallvec::SmallVec;

use crate::{
    engine::{
        ShardEngine,
        request::{LockRange, PeerRequest, RequestContext, RequestKind, RequestMeta},
    },
    origin::{ClientId, ConnId, CoreId},
    shared::holds::sliced_writes::{SlicedWrites, YIELDS_MAX},
};

/// Hashes of keys.
pub(crate) type KeyHashes = SmallVec<u64, 8>;

/// Takes the hash of a key as it is, which is seeded and well distributed.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = u64::from_ne_bytes(bytes.try_into().expect("a key's hash"));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The ticket of a request that is already running, and precedes all waiting ones.
const RUNNING_TICKET: u64 = 0;

/// The reader count that marks an exclusive lock.
const EXCLUSIVE: u32 = u32::MAX;

/// Stands for all coupled keys in the queues of requests.
const COUPLED_KEYS: u64 = u64::MAX;

/// The lock of one key.
#[derive(Clone, Copy, Debug)]
struct KeyLock {
    /// The number of readers, or `EXCLUSIVE`.
    readers: u32,
    /// `None` once several clients have shared it.
    holder: Option<ClientId>,
    /// Its key has been coupled while it was held.
    is_coupled: bool,
}

impl KeyLock {
    /// Whether it makes a writer wait, or a reader.
    fn blocks(&self, writes: bool) -> bool {
        writes || self.readers == EXCLUSIVE
    }
}

/// A request that waits for locks.
#[derive(Debug)]
pub struct LockWaiter {
    /// The requesting core.
    pub from: CoreId,
    /// The request. `first_arg` is 0, because the arguments are stored separately.
    pub request: PeerRequest,
    /// Its arguments.
    pub args: OwnedArgs,
    /// The hashes of its keys.
    pub(crate) keys: KeyHashes,
}

impl LockWaiter {
    fn client(&self) -> (CoreId, ConnId) {
        (self.from, self.request.conn)
    }
}

/// A request that is being served, and may have to wait again.
#[derive(Clone, Copy, Debug)]
struct DequeuedRequest {
    ticket: u64,
    client: ClientId,
    is_not_overtaken: bool,
    /// Any other request may have waited for it. They are woken only if it is not queued again, or
    /// else it would wake itself forever.
    wakes_all: bool,
}

/// The locks of one shard, and the requests that wait for them.
#[derive(Debug, Default)]
pub struct LockTable {
    /// Whether any key is locked, or any request waits.
    is_in_use: bool,
    /// By key hash.
    locked: HashMap<u64, KeyLock, BuildHasherDefault<IdentityHasher>>,
    /// By key hash: how many blocked clients have coupled the key.
    coupled: HashMap<u64, u32, BuildHasherDefault<IdentityHasher>>,
    /// How many coupled locks are shared, and how many are exclusive.
    coupled_locks: [usize; 2],
    /// How many keys have an exclusive lock.
    exclusive_count: usize,
    /// One command has an exclusive lock on all keys.
    is_all_exclusive: bool,
    /// How many commands share a lock on all keys.
    all_keys_readers: u32,
    /// The holders of the locks on all keys. The lock of a write stall has none.
    all_keys_holders: Vec<ClientId>,
    /// Keyed by increasing ticket, so in arrival order.
    waiting: BTreeMap<u64, LockWaiter>,
    /// The last ticket issued.
    last_ticket: u64,
    /// The request that `pop_runnable_if` has just returned, unless it was queued again.
    just_dequeued: Option<DequeuedRequest>,
    by_key: AHashMap<u64, BTreeSet<u64>>,
    by_client: AHashMap<(CoreId, ConnId), BTreeSet<u64>>,
    /// Requests that wait for a lock on all keys, each with the sliced writes that had started.
    all_keys_waiters: BTreeMap<u64, u64>,
    sliced_writes: Arc<SlicedWrites>,
    /// Requests that no later lock on all keys overtakes, because its holder relies on all earlier
    /// writes being done: those that only wait for the disk, and see [`Self::prioritize_writers`].
    not_overtaken: BTreeSet<u64>,
    /// The tickets to recheck after an unlock, and the ticket from which all must be rechecked.
    woken: BTreeSet<u64>,
    woken_from: Option<u64>,
}

impl LockTable {
    pub(crate) fn new(sliced_writes: Arc<SlicedWrites>) -> Self {
        Self { sliced_writes, ..Self::default() }
    }

    /// Whether no key is locked and no request waits: the usual case.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_in_use
    }

    /// Whether some requests may have to wait. Shared locks alone stop no reader.
    #[inline]
    pub(crate) fn may_block(&self, writes: bool) -> bool {
        self.is_in_use
            && (writes
                || self.is_all_exclusive
                || self.blocks_some_key(false)
                || !self.by_client.is_empty())
    }

    fn update_in_use(&mut self) {
        let is_locked =
            !self.locked.is_empty() || self.is_all_exclusive || self.all_keys_readers > 0;
        self.is_in_use = is_locked || !self.waiting.is_empty();
    }

    /// Whether a new request must wait. `writes`: its command may write.
    #[must_use]
    pub fn must_wait(
        &self,
        kind: RequestKind,
        writes: bool,
        client: (CoreId, ConnId),
        keys: impl IntoIterator<Item = u64>,
    ) -> bool {
        let is_client_queued = !self.by_client.is_empty() && self.by_client.contains_key(&client);
        is_client_queued
            || self.blocks_all_keys(kind, writes, None)
            || keys.into_iter().any(|key| self.blocks_key(kind, writes, key))
    }

    /// Whether a request waits for one of these keys, or for all keys.
    pub(crate) fn has_waiters(&self, mut keys: impl Iterator<Item = u64>) -> bool {
        !self.all_keys_waiters.is_empty()
            || keys.any(|key| {
                self.by_key.contains_key(&key)
                    || self.coupled.contains_key(&key) && self.by_key.contains_key(&COUPLED_KEYS)
            })
    }

    /// Whether a key is locked, so that a writer has to wait.
    #[must_use]
    pub(crate) fn is_locked(&self, key: u64) -> bool {
        self.is_all_exclusive || self.all_keys_readers > 0 || self.locked.contains_key(&key)
    }

    /// Whether the lock of another than this client forbids it to change a key, or to read it.
    pub(super) fn excludes(&self, client: Option<ClientId>, writes: bool, key: u64) -> bool {
        let is_own = |lock: &KeyLock| client.is_some() && lock.holder == client;
        (writes || self.is_all_exclusive)
            && self.all_keys_holders.iter().any(|holder| Some(*holder) != client)
            || self.locked.get(&key).is_some_and(|lock| lock.blocks(writes) && !is_own(lock))
    }

    /// Whether a key is locked exclusively.
    #[must_use]
    pub(crate) fn is_write_locked(&self, key: u64) -> bool {
        self.is_all_exclusive || self.locked.get(&key).is_some_and(|lock| lock.blocks(false))
    }

    /// Whether the lock of some single key excludes a writer, or a reader.
    #[inline]
    pub(crate) fn blocks_some_key(&self, writes: bool) -> bool {
        if writes { !self.locked.is_empty() } else { self.exclusive_count > 0 }
    }

    /// Whether a request must wait regardless of its keys.
    fn blocks_all_keys(&self, kind: RequestKind, writes: bool, ticket: Option<u64>) -> bool {
        let is_locked = self.is_all_exclusive || writes && self.all_keys_readers > 0;
        let is_queued = kind.takes_locks()
            && self.follows_all_keys_waiter(ticket)
            && (kind.locks_all() || !self.all_keys_waiters_yield());
        let is_taken = kind.needs_all_keys() && self.blocks_some_key(writes);
        let earlier = self.not_overtaken.first().filter(|_| kind.locks_all());
        let follows = earlier.is_some_and(|first| ticket.is_none_or(|own| *first < own));
        is_locked || is_queued || is_taken || follows
    }

    fn follows_all_keys_waiter(&self, ticket: Option<u64>) -> bool {
        let first = self.all_keys_waiters.keys().next();
        first.is_some_and(|first| ticket.is_none_or(|ticket| *first < ticket))
    }

    /// Whether locks on single keys may overtake those waiters, which cannot proceed anyway.
    fn all_keys_waiters_yield(&self) -> bool {
        let is_recent = |before: &u64| self.sliced_writes.started() - before < YIELDS_MAX.into();
        self.sliced_writes.is_running()
            && self.all_keys_waiters.values().next().is_some_and(is_recent)
    }

    /// Makes later locks on all keys wait for the writers that are queued now. A shared one would
    /// otherwise overtake those that wait for another shared lock.
    pub(crate) fn prioritize_writers(&mut self) {
        let writers = self.waiting.iter().filter(|(_, waiter)| waiter.request.meta.spec.writes());
        self.not_overtaken.extend(writers.map(|(ticket, _)| *ticket));
    }

    /// Whether a new request must wait for a key.
    fn blocks_key(&self, kind: RequestKind, writes: bool, key: u64) -> bool {
        let is_locked = self.is_taken(writes, key);
        // A lock request never overtakes another, so none starves.
        is_locked
            || kind.takes_locks() && self.by_key.contains_key(&key)
            || key != COUPLED_KEYS
                && self.coupled.contains_key(&key)
                && self.blocks_key(kind, writes, COUPLED_KEYS)
    }

    /// Whether a key's own lock makes a writer wait, or a reader.
    fn is_taken(&self, writes: bool, key: u64) -> bool {
        let [shared, exclusive] = self.coupled_locks;
        self.locked.get(&key).is_some_and(|lock| lock.blocks(writes))
            || key == COUPLED_KEYS && (exclusive > 0 || writes && shared > 0)
    }

    /// Couples the keys of a client that blocks.
    pub(crate) fn couple(&mut self, keys: &[u64]) {
        for key in keys {
            *self.coupled.entry(*key).or_default() += 1;
            if self.is_in_use && self.coupled[key] == 1 {
                self.couple_lock(*key);
                for ticket in self.by_key.get(key).cloned().unwrap_or_default() {
                    self.couple_waiter(ticket);
                }
            }
        }
    }

    /// Undoes that. Locks and waiting requests stay coupled, so only an unlock ends a wait.
    pub(crate) fn uncouple(&mut self, keys: &[u64]) {
        for key in keys {
            match self.coupled.get_mut(key).expect("it was coupled") {
                1 => _ = self.coupled.remove(key),
                count => *count -= 1,
            }
        }
    }

    fn couple_lock(&mut self, key: u64) {
        if let Some(lock) = self.locked.get_mut(&key).filter(|lock| !lock.is_coupled) {
            lock.is_coupled = true;
            self.coupled_locks[usize::from(lock.blocks(false))] += 1;
        }
    }

    fn couple_waiter(&mut self, ticket: u64) {
        if self.by_key.entry(COUPLED_KEYS).or_default().insert(ticket) {
            self.waiting.get_mut(&ticket).expect("it waits").keys.push(COUPLED_KEYS);
        }
    }

    /// Returns whether a client has locked all keys, and the hashes of the locked keys.
    pub(crate) fn locked(&self) -> (bool, impl Iterator<Item = u64>) {
        (!self.all_keys_holders.is_empty(), self.locked.keys().copied())
    }

    /// The requests that wait.
    pub(crate) fn waiting(&self) -> impl ExactSizeIterator<Item = &PeerRequest> {
        self.waiting.values().map(|waiting| &waiting.request)
    }

    /// Queues a request. One that was just dequeued but found no space in the shard's log retains
    /// its ticket, so that its client's later requests do not overtake it.
    pub fn enqueue(&mut self, waiting: LockWaiter) {
        self.last_ticket += 1;
        let requeued = self.just_dequeued.take_if(|it| it.client == waiting.client());
        let ticket = requeued.map_or(self.last_ticket, |it| it.ticket);
        if requeued.is_some_and(|it| it.is_not_overtaken) {
            self.not_overtaken.insert(ticket);
        }
        self.by_client.entry(waiting.client()).or_default().insert(ticket);
        for key in &waiting.keys {
            self.by_key.entry(*key).or_default().insert(ticket);
        }
        if waiting.request.kind.needs_all_keys() {
            self.all_keys_waiters.insert(ticket, self.sliced_writes.started());
        }
        let is_coupled = waiting.keys.iter().any(|key| self.coupled.contains_key(key));
        self.waiting.insert(ticket, waiting);
        if is_coupled {
            self.couple_waiter(ticket);
        }
        self.update_in_use();
    }

    /// Blocks a client's other requests until [`Self::unblock_client`], because a running request
    /// that holds its locks must finish first.
    pub(crate) fn block_client(&mut self, client: (CoreId, ConnId)) {
        self.by_client.entry(client).or_default().insert(RUNNING_TICKET);
    }

    /// Unblocks a client's requests after its running request has finished.
    pub(crate) fn unblock_client(&mut self, client: (CoreId, ConnId)) {
        self.woken.extend(remove_from_queue(&mut self.by_client, &client, RUNNING_TICKET));
    }

    /// Locks keys, which must be available.
    pub(crate) fn lock(&mut self, client: ClientId, writes: bool, keys: &[u64]) {
        for key in keys {
            let new = KeyLock { readers: 0, holder: Some(client), is_coupled: false };
            let KeyLock { readers, holder, .. } = self.locked.entry(*key).or_insert(new);
            holder.take_if(|holder| *holder != client);
            if !writes {
                assert!(*readers < EXCLUSIVE - 1, "a shared lock excludes writers");
                *readers += 1;
            } else if *readers != EXCLUSIVE {
                // Two keys of a command may have the same hash.
                assert!(*readers == 0, "an exclusive lock excludes readers");
                *readers = EXCLUSIVE;
                self.exclusive_count += 1;
            }
            if self.coupled.contains_key(key) {
                self.couple_lock(*key);
            }
        }
        self.update_in_use();
    }

    /// Locks all keys, which must be available.
    pub(crate) fn lock_all_keys(&mut self, holder: Option<ClientId>, writes: bool) {
        self.all_keys_holders.extend(holder);
        if writes {
            let is_available =
                !self.is_all_exclusive && self.locked.is_empty() && self.all_keys_readers == 0;
            assert!(is_available, "no key is locked");
            self.is_all_exclusive = true;
        } else {
            self.all_keys_readers += 1;
        }
        self.update_in_use();
    }

    /// Releases a lock on all keys. `pop_runnable_if` then returns the requests that can
    /// proceed.
    pub(crate) fn unlock_all_keys(&mut self, holder: Option<ClientId>, writes: bool) {
        if let Some(holder) = holder {
            let at = self.all_keys_holders.iter().position(|other| *other == holder);
            self.all_keys_holders.swap_remove(at.expect("only its holder releases a lock"));
        }
        if writes {
            assert!(self.is_all_exclusive, "only a held lock is released");
            self.is_all_exclusive = false;
        } else {
            self.all_keys_readers =
                self.all_keys_readers.checked_sub(1).expect("only a held lock is released");
        }
        self.wake_all();
        self.update_in_use();
    }

    /// Unlocks keys. `pop_runnable_if` then returns the requests that can proceed.
    pub(crate) fn unlock(&mut self, keys: &[u64]) {
        for (index, key) in keys.iter().enumerate() {
            match self.locked.remove(key) {
                Some(lock) if (2..EXCLUSIVE).contains(&lock.readers) => {
                    self.locked.insert(*key, KeyLock { readers: lock.readers - 1, ..lock });
                }
                Some(lock) => {
                    self.exclusive_count -= usize::from(lock.readers == EXCLUSIVE);
                    if lock.is_coupled {
                        self.coupled_locks[usize::from(lock.blocks(false))] -= 1;
                        self.woken.extend(self.by_key.get(&COUPLED_KEYS).and_then(BTreeSet::first));
                    }
                }
                None => assert!(keys[..index].contains(key), "only a held key is released"),
            }
            self.woken.extend(self.by_key.get(key).and_then(BTreeSet::first));
        }
        if self.locked.is_empty() || self.exclusive_count == 0 {
            self.woken.extend(self.all_keys_waiters.keys().next());
        }
        self.update_in_use();
    }

    /// Removes a connection's blocking commands that are still waiting for locks.
    pub fn cancel_blocking_waiters(&mut self, from: CoreId, conn: ConnId) -> Vec<LockWaiter> {
        let tickets = self.by_client.get(&(from, conn)).into_iter().flatten().rev();
        let is_cancelled = |ticket: &&u64| {
            let waiting = self.waiting.get(ticket);
            waiting.is_some_and(|waiting| waiting.request.kind == RequestKind::RunBlocking)
        };
        let cancelled: Vec<u64> = tickets.filter(is_cancelled).copied().collect();
        cancelled.into_iter().map(|ticket| self.remove_waiter(ticket)).collect()
    }

    /// Removes the requests that wait for keys of scripts that have exceeded
    /// `busy-reply-threshold`.
    pub(crate) fn cancel_busy_waiters(&mut self, busy: &BusyKeys) -> Vec<LockWaiter> {
        let is_blocked = |LockWaiter { request, keys, .. }: &LockWaiter| {
            busy.would_block(self, request.kind, &request.meta, keys)
        };
        let stopped = self.waiting.iter().filter(|(_, waiting)| is_blocked(waiting));
        let cancelled: Vec<u64> = stopped.map(|(ticket, _)| *ticket).collect();
        cancelled.into_iter().map(|ticket| self.remove_waiter(ticket)).collect()
    }

    /// Dequeues the first request that can proceed: its keys are free, and no earlier request waits
    /// for any of them or comes from its connection. Those that `is_ready` rejects stay until
    /// [`Self::wake_all`].
    pub(crate) fn pop_runnable_if(
        &mut self,
        mut is_ready: impl FnMut(&LockWaiter) -> bool,
    ) -> Option<LockWaiter> {
        if self.just_dequeued.take().is_some_and(|it| it.wakes_all) {
            self.wake_all();
        }
        loop {
            if self.is_all_exclusive {
                // The unlock wakes all requests.
                return None;
            }
            let after = self
                .woken_from
                .and_then(|from| self.waiting.range(from..).next())
                .map(|(ticket, _)| *ticket);
            let Some(ticket) = self.woken.first().copied().into_iter().chain(after).min() else {
                self.woken_from = None;
                return None;
            };
            self.woken.remove(&ticket);
            if after == Some(ticket) {
                self.woken_from = Some(ticket + 1);
            }
            let waiting = self.waiting.get(&ticket);
            if let Some(waiting) = waiting.filter(|waiting| self.is_runnable(ticket, waiting)) {
                if !is_ready(waiting) {
                    self.not_overtaken.insert(ticket);
                    continue;
                }
                eagle_pmem::reached!("lock_waiter_woken");
                let is_not_overtaken = self.not_overtaken.contains(&ticket);
                let (waiting, wakes_all) = self.take_waiter(ticket);
                let client = waiting.client();
                self.just_dequeued =
                    Some(DequeuedRequest { ticket, client, is_not_overtaken, wakes_all });
                return Some(waiting);
            }
        }
    }

    fn is_runnable(&self, ticket: u64, waiting: &LockWaiter) -> bool {
        let (kind, writes) = (waiting.request.kind, waiting.request.meta.spec.writes());
        let will_lock = waiting.request.meta.will_lock;
        if will_lock && self.follows_all_keys_waiter(Some(ticket)) {
            return false;
        }
        let kind = if will_lock { Lock(LockRange::Keys) } else { kind };
        let is_first = |tickets: &BTreeSet<u64>| tickets.first() == Some(&ticket);
        let is_locked = |key: &u64| self.is_taken(writes, *key);
        is_first(&self.by_client[&waiting.client()])
            && !self.blocks_all_keys(kind, writes, Some(ticket))
            && waiting.keys.iter().all(|key| !is_locked(key) && is_first(&self.by_key[key]))
    }

    /// Removes a request, and wakes those queued after it.
    fn remove_waiter(&mut self, ticket: u64) -> LockWaiter {
        let (waiting, wakes_all) = self.take_waiter(ticket);
        if wakes_all {
            self.wake_all();
        }
        waiting
    }

    /// Only wakes those in its own queues. Also returns whether others may have waited for it.
    fn take_waiter(&mut self, ticket: u64) -> (LockWaiter, bool) {
        let waiting = self.waiting.remove(&ticket).expect("it waits");
        let client = waiting.client();
        self.woken.extend(remove_from_queue(&mut self.by_client, &client, ticket));
        for key in &waiting.keys {
            self.woken.extend(remove_from_queue(&mut self.by_key, key, ticket));
        }
        self.update_in_use();
        let needs_all_keys = self.all_keys_waiters.remove(&ticket).is_some();
        (waiting, needs_all_keys | self.not_overtaken.remove(&ticket))
    }

    /// Makes `pop_runnable_if` check every request again.
    pub(crate) fn wake_all(&mut self) {
        self.woken_from = Some(0);
    }
}

/// Removes a ticket from a queue. Returns the queue's new head.
fn remove_from_queue<K: std::hash::Hash + Eq>(
    queues: &mut AHashMap<K, BTreeSet<u64>>,
    queue_key: &K,
    ticket: u64,
) -> Option<u64> {
    let queue = queues.get_mut(queue_key)?;
    queue.remove(&ticket);
    let first = queue.first().copied();
    if first.is_none() {
        queues.remove(queue_key);
    }
    first
}

/// The keys of a shard that busy scripts have locked.
#[derive(Debug, Default)]
pub(crate) struct BusyKeys(Vec<BusyLock>);

#[derive(Debug)]
struct BusyLock {
    client: (CoreId, ConnId),
    /// Whether the lock is exclusive.
    writes: bool,
    /// The key hashes. `None`: all keys.
    keys: Option<AHashSet<u64>>,
}

impl BusyKeys {
    /// Whether a request is refused, because it would wait for a busy script.
    pub(crate) fn would_block(
        &self,
        table: &LockTable,
        kind: RequestKind,
        meta: &RequestMeta,
        keys: &[u64],
    ) -> bool {
        let is_coupled =
            keys.iter().any(|key| *key == COUPLED_KEYS || table.coupled.contains_key(key));
        let has_coupled_lock =
            |key: &u64| table.locked.get(key).is_some_and(|lock| lock.is_coupled);
        let blocks = |lock: &BusyLock| {
            let overlaps = |locked: &AHashSet<u64>| {
                keys.iter().any(|key| locked.contains(key))
                    || is_coupled && locked.iter().any(has_coupled_lock)
            };
            (meta.spec.writes() || lock.writes)
                && (kind.needs_all_keys() || lock.keys.as_ref().is_none_or(overlaps))
        };
        // A replayed write waits instead.
        !(meta.source.is_replayed() && meta.spec.writes()) && self.0.iter().any(blocks)
    }

    /// Records the lock of a busy script.
    pub(crate) fn add(&mut self, client: ClientId, writes: bool, keys: Option<AHashSet<u64>>) {
        self.0.push(BusyLock { client, writes, keys });
    }

    /// Removes a client's entry when its keys are unlocked.
    pub(crate) fn remove_client(&mut self, client: (CoreId, ConnId)) {
        self.0.retain(|lock| lock.client != client);
    }
}

impl ShardEngine {
    /// The key hashes of a request: all arguments of a lock request, or else the command's keys.
    pub(crate) fn request_key_hashes(
        &self,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) -> KeyHashes {
        let mut hashes = KeyHashes::new();
        let add = |hash| hashes.push(hash);
        match kind {
            Lock(Shard) | TryLock(Shard) | ScriptBusy(Shard) | Unlock(Shard) => {}
            Unlock(_) => {
                context.args[0]
                    .as_chunks()
                    .0
                    .iter()
                    .map(|it| u64::from_ne_bytes(*it))
                    .for_each(add);
            }
            Lock(_) | TryLock(_) | ScriptBusy(_) => {
                context.args.iter().map(|key| KeyHash::of(self.hash_seed, key).raw()).for_each(add);
            }
            _ => context.key_hashes(self.hash_seed).for_each(add),
        }
        hashes
    }

    /// Queues another core's request until its keys are unlocked.
    pub(crate) fn wait_for_locks(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        eagle_pmem::reached!("request_awaits_lock");
        let keys = self.request_key_hashes(request.kind, context);
        let request = PeerRequest { first_arg: 0, ..request.clone() };
        self.locks.enqueue(LockWaiter { from, request, args: context.args.into(), keys });
    }

    /// Grants the locks of a lock request.
    pub(crate) fn grant_locks(
        &mut self,
        client: ClientId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let writes = context.meta.spec.writes();
        if kind.locks_all() {
            self.locks.lock_all_keys(Some(client), writes);
        } else {
            let keys = self.request_key_hashes(kind, context);
            self.locks.lock(client, writes, &keys);
        }
    }

    /// Serves an unlock request, which commits this shard's part of the transaction.
    pub(crate) fn unlock(
        &mut self,
        client: ClientId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let keys = self.request_key_hashes(kind, context);
        let (is_all_keys, writes) =
            (kind == RequestKind::Unlock(LockRange::Shard), context.meta.spec.writes());
        self.busy_script_keys.remove_client(client);
        if writes {
            self.finish(client, &keys, is_all_keys);
        }
        if is_all_keys {
            self.locks.unlock_all_keys(Some(client), writes);
        } else {
            self.locks.unlock(&keys);
        }
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::Protocol;
    use eagle_shard::call::DbId;

    use super::*;
    use crate::{
        engine::request::{RequestId, RequestMeta},
        table,
    };

    fn waiter(index: u32, kind: RequestKind, name: &str, keys: &[u64]) -> LockWaiter {
        let conn = ConnId { index, generation: 0 };
        let request = PeerRequest {
            request_id: RequestId::Reply { conn, request: 0 },
            conn,
            kind,
            meta: RequestMeta::plain(table::spec_by_name(name), DbId(0), Protocol::Resp2),
            first_arg: 0,
            argc: 0,
            moved_input: None,
            search: None,
            shipped: None,
            views: None,
            published: None,
        };
        LockWaiter { from: CoreId(0), request, args: OwnedArgs::default(), keys: keys.into() }
    }

    #[test]
    fn overlapping_sliced_writes_do_not_starve_a_command_on_all_keys() {
        // Locks on other keys overtake it only during the first few.
        let (mut locks, client) = (LockTable::default(), (CoreId(1), crate::origin::NO_CLIENT));
        let overtakes =
            |locks: &LockTable| !locks.must_wait(Lock(LockRange::Keys), true, client, [8]);
        locks.lock(client, true, &[7]);
        locks.enqueue(waiter(1, Lock(LockRange::Shard), "dbsize", &[]));
        assert!(!overtakes(&locks));
        for count in 1..=YIELDS_MAX {
            let _write = locks.sliced_writes.start();
            assert_eq!(overtakes(&locks), count < YIELDS_MAX);
        }
    }

    #[test]
    fn a_request_that_is_queued_again_does_not_wake_itself() {
        // It has waited for the disk, and then for the memory of scripts. A flush waits for it.
        let mut locks = LockTable::default();
        locks.enqueue(waiter(1, RequestKind::Run, "set", &[7]));
        locks.enqueue(waiter(2, Lock(LockRange::Shard), "flushall", &[]));
        locks.wake_all();
        assert!(locks.pop_runnable_if(|_| false).is_none());
        locks.wake_all();
        let script = locks.pop_runnable_if(|_| true).expect("its records have arrived");
        locks.enqueue(script);
        assert!(locks.pop_runnable_if(|_| true).is_none());
        locks.wake_all();
        let served =
            std::iter::from_fn(|| Some(locks.pop_runnable_if(|_| true)?.request.conn.index));
        assert_eq!(Vec::from_iter(served), [1, 2]);
    }

    #[test]
    fn a_write_barrier_follows_a_write_that_waits_for_another_barrier() {
        // Each core sends a barrier, and the write arrives between two of them.
        let mut locks = LockTable::default();
        locks.lock_all_keys(None, false);
        locks.enqueue(waiter(1, RequestKind::Run, "set", &[7]));
        let barrier = waiter(2, RequestKind::Lock(LockRange::Shard), "dbsize", &[]);
        let must_wait =
            |locks: &LockTable, kind| locks.must_wait(kind, false, barrier.client(), []);
        assert!(
            !must_wait(&locks, RequestKind::Lock(LockRange::Shard)),
            "ordinary readers share the lock"
        );
        locks.prioritize_writers();
        assert!(must_wait(&locks, RequestKind::TryLock(LockRange::Shard)));
        assert!(must_wait(&locks, RequestKind::Lock(LockRange::Shard)));
        locks.enqueue(barrier);
        locks.unlock_all_keys(None, false);
        // The write finds no space in the log at first, which stalls all writers by a shared lock.
        let write = locks.pop_runnable_if(|_| true).expect("the write");
        locks.lock_all_keys(None, false);
        locks.enqueue(write);
        assert!(locks.pop_runnable_if(|_| true).is_none());
        locks.unlock_all_keys(None, false);
        let order =
            std::iter::from_fn(|| Some(locks.pop_runnable_if(|_| true)?.request.conn.index));
        assert_eq!(order.collect::<Vec<_>>(), [1, 2]);
    }
}
