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
//!   requests queue after it; other commands continue until it has the lock.
//! - A single-shard command that may access any key (`SCAN`, `SORT ... BY`) waits in the same way,
//!   but locks nothing.
//! - A request that finds a key locked waits here, or is refused if it is a try-lock
//!   (`locks::acquire`). Later requests from its connection to this shard queue after it.
//!
//! Keys are locked by hash, across all databases. A hash collision only causes needless waiting.
//! While nothing is locked, the check costs one flag read, and otherwise one table lookup.

use std::collections::{BTreeMap, BTreeSet};

use ahash::AHashMap;
use eagle_resp::OwnedArgs;
use smallvec::SmallVec;

use crate::{
    core::{
        rpc::message::{PeerRequest, RequestKind},
        transaction::busy_script::BusyKeys,
    },
    origin::{ConnId, CoreId},
};

/// Hashes of keys.
pub(crate) type Hashes = SmallVec<[u64; 4]>;

/// The ticket of a request that is already running, and precedes all waiting ones.
const CARRIED_OUT: u64 = 0;

/// The reader count that marks an exclusive lock.
const WRITER: u32 = u32::MAX;

/// A request that waits for locks.
#[derive(Debug)]
pub struct Waiting {
    /// The requesting core.
    pub from: CoreId,
    /// The request. `first_arg` is 0, because the arguments are stored separately.
    pub request: PeerRequest,
    /// Its arguments.
    pub args: OwnedArgs,
    /// The hashes of its keys.
    pub(crate) keys: Hashes,
}

impl Waiting {
    fn client(&self) -> (CoreId, ConnId) {
        (self.from, self.request.conn)
    }
}

/// The locks of one shard, and the requests that wait for them.
#[derive(Debug, Default)]
pub struct LockTable {
    /// Whether any key is locked, or any request waits.
    is_busy: bool,
    locked: AHashMap<u64, u32>,
    /// How many keys have an exclusive lock.
    written: usize,
    /// One command has an exclusive lock on all keys.
    has_all: bool,
    /// How many commands share a lock on all keys.
    readers: u32,
    /// Keyed by increasing ticket, so in arrival order.
    waiting: BTreeMap<u64, Waiting>,
    /// The last ticket issued.
    next: u64,
    /// The ticket and client of the request that [`Self::next_free`] has just returned.
    served: Option<(u64, (CoreId, ConnId))>,
    by_key: AHashMap<u64, BTreeSet<u64>>,
    by_client: AHashMap<(CoreId, ConnId), BTreeSet<u64>>,
    /// Requests that wait for a lock on all keys.
    want_everything: BTreeSet<u64>,
    /// The tickets to recheck after an unlock, and the ticket from which all must be rechecked.
    woken: BTreeSet<u64>,
    woken_from: Option<u64>,
}

impl LockTable {
    /// Whether no key is locked and no request waits: the usual case.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_busy
    }

    fn note(&mut self) {
        let is_locked = !self.locked.is_empty() || self.has_all || self.readers > 0;
        self.is_busy = is_locked || !self.waiting.is_empty();
    }

    /// Whether a new request must wait. `writes`: its command may write.
    #[must_use]
    pub fn stops(
        &self,
        kind: RequestKind,
        writes: bool,
        client: (CoreId, ConnId),
        keys: impl IntoIterator<Item = u64>,
    ) -> bool {
        let is_behind = !self.by_client.is_empty() && self.by_client.contains_key(&client);
        is_behind
            || self.stops_all(kind, writes, None)
            || keys.into_iter().any(|key| self.stops_key(kind, writes, key))
    }

    /// Whether a key is locked, so that a writer has to wait.
    #[must_use]
    pub(crate) fn has(&self, key: u64) -> bool {
        self.has_all || self.readers > 0 || self.locked.contains_key(&key)
    }

    /// Whether a key is locked exclusively.
    #[must_use]
    pub(crate) fn is_written(&self, key: u64) -> bool {
        self.has_all || self.locked.get(&key) == Some(&WRITER)
    }

    /// Whether a request must wait regardless of its keys.
    fn stops_all(&self, kind: RequestKind, writes: bool, number: Option<u64>) -> bool {
        let is_locked = self.has_all || writes && self.readers > 0;
        let first = self.want_everything.first().filter(|_| kind.locks());
        let is_queued = first.is_some_and(|first| number.is_none_or(|number| *first < number));
        let is_taken =
            kind.needs_all() && if writes { !self.locked.is_empty() } else { self.written > 0 };
        is_locked || is_queued || is_taken
    }

    /// Whether a new request must wait for a key.
    fn stops_key(&self, kind: RequestKind, writes: bool, key: u64) -> bool {
        let is_locked = self.locked.get(&key).is_some_and(|readers| writes || *readers == WRITER);
        // A lock request never overtakes another, so none starves.
        is_locked || kind.locks() && self.by_key.contains_key(&key)
    }

    /// Returns whether all keys are locked, and the hashes of the locked keys. Ignores `uncounted`
    /// shared locks on all keys.
    pub(crate) fn locked(&self, uncounted: u32) -> (bool, impl Iterator<Item = u64>) {
        (self.has_all || self.readers > uncounted, self.locked.keys().copied())
    }

    /// The requests that wait.
    pub(crate) fn waiting(&self) -> impl ExactSizeIterator<Item = &PeerRequest> {
        self.waiting.values().map(|waiting| &waiting.request)
    }

    /// Queues a request. One that was just dequeued but found no space retains its ticket, so that
    /// its client's later requests do not overtake it.
    pub fn wait(&mut self, waiting: Waiting) {
        self.next += 1;
        let again = self.served.take_if(|(_, client)| *client == waiting.client());
        let number = again.map_or(self.next, |(number, _)| number);
        self.by_client.entry(waiting.client()).or_default().insert(number);
        for key in &waiting.keys {
            self.by_key.entry(*key).or_default().insert(number);
        }
        if waiting.request.kind.needs_all() {
            self.want_everything.insert(number);
        }
        self.waiting.insert(number, waiting);
        self.note();
    }

    /// Blocks a client's other requests until [`Self::let_pass`], because a running request that
    /// holds its locks must finish first.
    pub(crate) fn hold_back(&mut self, client: (CoreId, ConnId)) {
        self.by_client.entry(client).or_default().insert(CARRIED_OUT);
    }

    /// Unblocks a client's requests after its running request has finished.
    pub(crate) fn let_pass(&mut self, client: (CoreId, ConnId)) {
        self.woken.extend(leave(&mut self.by_client, &client, CARRIED_OUT));
    }

    /// Locks keys, which must be available.
    pub(crate) fn lock(&mut self, writes: bool, keys: &[u64]) {
        for key in keys {
            let readers = self.locked.entry(*key).or_insert(0);
            if !writes {
                assert!(*readers < WRITER - 1, "a shared lock excludes writers");
                *readers += 1;
            } else if *readers != WRITER {
                // Two keys of a command may have the same hash.
                assert!(*readers == 0, "an exclusive lock excludes readers");
                *readers = WRITER;
                self.written += 1;
            }
        }
        self.note();
    }

    /// Locks all keys, which must be available.
    pub fn lock_everything(&mut self, writes: bool) {
        if writes {
            let is_free = !self.has_all && self.locked.is_empty() && self.readers == 0;
            assert!(is_free, "no key is locked");
            self.has_all = true;
        } else {
            self.readers += 1;
        }
        self.note();
    }

    /// Releases a lock on all keys. [`Self::next_free`] then returns the requests that can proceed.
    pub fn unlock_everything(&mut self, writes: bool) {
        if writes {
            assert!(self.has_all, "only a held lock is released");
            self.has_all = false;
        } else {
            self.readers = self.readers.checked_sub(1).expect("only a held lock is released");
        }
        self.wake_all();
        self.note();
    }

    /// Unlocks keys. [`Self::next_free`] then returns the requests that can proceed.
    pub(crate) fn unlock(&mut self, keys: &[u64]) {
        for (place, key) in keys.iter().enumerate() {
            match self.locked.get(key).copied() {
                Some(readers) if (2..WRITER).contains(&readers) => {
                    self.locked.insert(*key, readers - 1);
                }
                Some(readers) => {
                    self.written -= usize::from(readers == WRITER);
                    self.locked.remove(key);
                }
                None => assert!(keys[..place].contains(key), "only a held key is released"),
            }
            self.woken.extend(self.by_key.get(key).and_then(BTreeSet::first));
        }
        if self.locked.is_empty() || self.written == 0 {
            self.woken.extend(self.want_everything.first());
        }
        self.note();
    }

    /// Removes a connection's blocking commands that are still waiting for locks.
    pub fn forget_waits(&mut self, from: CoreId, conn: ConnId) -> Vec<Waiting> {
        let numbers = self.by_client.get(&(from, conn)).into_iter().flatten().rev();
        let is_forgotten = |number: &&u64| {
            let waiting = self.waiting.get(number);
            waiting.is_some_and(|waiting| waiting.request.kind == RequestKind::Await)
        };
        let forgotten: Vec<u64> = numbers.filter(is_forgotten).copied().collect();
        forgotten.into_iter().map(|number| self.take(number)).collect()
    }

    /// Removes the requests that wait for keys of busy scripts.
    pub(crate) fn forget_stopped(&mut self, busy: &BusyKeys) -> Vec<Waiting> {
        let is_stopped = |waiting: &Waiting| {
            busy.stop(waiting.request.kind, waiting.request.terms.spec.writes(), &waiting.keys)
        };
        let stopped = self.waiting.iter().filter(|(_, waiting)| is_stopped(waiting));
        let forgotten: Vec<u64> = stopped.map(|(number, _)| *number).collect();
        forgotten.into_iter().map(|number| self.take(number)).collect()
    }

    /// Dequeues the first request that can proceed: its keys are free, and no earlier request waits
    /// for any of them or comes from its connection.
    pub fn next_free(&mut self) -> Option<Waiting> {
        self.served = None;
        loop {
            if self.has_all {
                // The unlock wakes all requests.
                return None;
            }
            let after = self
                .woken_from
                .and_then(|from| self.waiting.range(from..).next())
                .map(|(number, _)| *number);
            let number = match (self.woken.first().copied(), after) {
                (Some(woken), Some(after)) => woken.min(after),
                (Some(number), None) | (None, Some(number)) => number,
                (None, None) => {
                    self.woken_from = None;
                    return None;
                }
            };
            self.woken.remove(&number);
            if after == Some(number) {
                self.woken_from = Some(number + 1);
            }
            if self.waiting.get(&number).is_some_and(|waiting| self.is_free(number, waiting)) {
                let waiting = self.take(number);
                self.served = Some((number, waiting.client()));
                return Some(waiting);
            }
        }
    }

    fn is_free(&self, number: u64, waiting: &Waiting) -> bool {
        let (kind, writes) = (waiting.request.kind, waiting.request.terms.spec.writes());
        let is_first = |numbers: &BTreeSet<u64>| numbers.first() == Some(&number);
        let is_locked =
            |key| self.locked.get(key).is_some_and(|readers| writes || *readers == WRITER);
        is_first(&self.by_client[&waiting.client()])
            && !self.stops_all(kind, writes, Some(number))
            && waiting.keys.iter().all(|key| !is_locked(key) && is_first(&self.by_key[key]))
    }

    /// Removes a request, and wakes those queued after it.
    fn take(&mut self, number: u64) -> Waiting {
        let waiting = self.waiting.remove(&number).expect("it waits");
        let client = waiting.client();
        self.woken.extend(leave(&mut self.by_client, &client, number));
        for key in &waiting.keys {
            self.woken.extend(leave(&mut self.by_key, key, number));
        }
        if self.want_everything.remove(&number) {
            self.wake_all();
        }
        self.note();
        waiting
    }

    fn wake_all(&mut self) {
        self.woken_from = Some(0);
    }
}

/// Removes a ticket from a queue. Returns the queue's new head.
fn leave<K: std::hash::Hash + Eq>(
    lines: &mut AHashMap<K, BTreeSet<u64>>,
    name: &K,
    number: u64,
) -> Option<u64> {
    let line = lines.get_mut(name)?;
    line.remove(&number);
    let first = line.first().copied();
    if first.is_none() {
        lines.remove(name);
    }
    first
}
