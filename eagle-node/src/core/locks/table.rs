//! The lock table of a shard. A lock keeps a key as it is while a command, an `EXEC` or a script
//! over several shards works on it.
//!
//! ```text
//!  locked   key ─▶ a writer, or a number of readers
//!  waiting  number ─▶ request      each key and each connection has its waiting requests in order
//! ```
//!
//! - Locks are shared or exclusive. Commands that only read share a key; a command that writes
//!   waits.
//! - A command can lock all keys (`FLUSHALL`, scripts). It begins when no key is locked any more.
//!   Commands that lock keys queue behind it; others go on until it has its lock.
//! - A command on one shard that may use any key (`SCAN`, `SORT ... BY`) waits like that, and locks
//!   nothing.
//! - A request that finds a key locked waits here, or is refused if it must not wait
//!   (`locks::acquire`). Later requests of its connection to this shard wait behind it.
//!
//! Keys are locked by their hashes, in all databases at once. Two keys with the same hash only wait
//! for each other. While nothing is locked, a command reads one word, otherwise one entry of a
//! table.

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

/// In place of a number: the request does not wait, and comes before those that do.
const CARRIED_OUT: u64 = 0;

/// In place of a number of readers: the lock is exclusive.
const WRITER: u32 = u32::MAX;

/// A request that waits for locks.
#[derive(Debug)]
pub struct Waiting {
    /// The core that has sent it.
    pub from: CoreId,
    /// The request; `first_arg` is 0, as the arguments are its own.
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
    /// By numbers that grow, so in the order of arrival.
    waiting: BTreeMap<u64, Waiting>,
    /// The last of these numbers.
    next: u64,
    /// The number and the client of the request that [`Self::next_free`] has just returned.
    served: Option<(u64, (CoreId, ConnId))>,
    by_key: AHashMap<u64, BTreeSet<u64>>,
    by_client: AHashMap<(CoreId, ConnId), BTreeSet<u64>>,
    /// Requests that wait for a lock on all keys.
    want_everything: BTreeSet<u64>,
    /// Requests to look at again since an unlock, and the number from which on to look at all.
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

    /// Whether a request that comes now must wait. `writes` says whether its command may write.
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

    /// Whether a command that writes has to wait for a key.
    #[must_use]
    pub(crate) fn has(&self, key: u64) -> bool {
        self.has_all || self.readers > 0 || self.locked.contains_key(&key)
    }

    /// Whether a command has locked a key to write it.
    #[must_use]
    pub(crate) fn is_written(&self, key: u64) -> bool {
        self.has_all || self.locked.get(&key) == Some(&WRITER)
    }

    /// Whether a request must wait whatever its keys are.
    fn stops_all(&self, kind: RequestKind, writes: bool, number: Option<u64>) -> bool {
        let is_locked = self.has_all || writes && self.readers > 0;
        let first = self.want_everything.first().filter(|_| kind.locks());
        let is_queued = first.is_some_and(|first| number.is_none_or(|number| *first < number));
        let is_taken =
            kind.needs_all() && if writes { !self.locked.is_empty() } else { self.written > 0 };
        is_locked || is_queued || is_taken
    }

    /// Whether a request that comes now must wait for a key.
    fn stops_key(&self, kind: RequestKind, writes: bool, key: u64) -> bool {
        let is_locked = self.locked.get(&key).is_some_and(|readers| writes || *readers == WRITER);
        // A request for locks does not overtake another, so none starves.
        is_locked || kind.locks() && self.by_key.contains_key(&key)
    }

    /// The locks: whether all keys are locked, and the hashes of locked keys. `uncounted` shared
    /// locks on all keys do not count.
    pub(crate) fn locked(&self, uncounted: u32) -> (bool, impl Iterator<Item = u64>) {
        (self.has_all || self.readers > uncounted, self.locked.keys().copied())
    }

    /// The requests that wait.
    pub(crate) fn waiting(&self) -> impl ExactSizeIterator<Item = &PeerRequest> {
        self.waiting.values().map(|waiting| &waiting.request)
    }

    /// Lets a request wait. One that is being served and finds no room keeps its number, so that
    /// later requests of its client do not overtake it.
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

    /// Lets all other requests of a client wait until [`Self::let_pass`]: one that is being carried
    /// out, and has locked its keys, comes first.
    pub(crate) fn hold_back(&mut self, client: (CoreId, ConnId)) {
        self.by_client.entry(client).or_default().insert(CARRIED_OUT);
    }

    /// That request is done.
    pub(crate) fn let_pass(&mut self, client: (CoreId, ConnId)) {
        self.woken.extend(leave(&mut self.by_client, &client, CARRIED_OUT));
    }

    /// Locks keys, which are free for it.
    pub(crate) fn lock(&mut self, writes: bool, keys: &[u64]) {
        for key in keys {
            let readers = self.locked.entry(*key).or_insert(0);
            if !writes {
                assert!(*readers < WRITER - 1, "no writer holds what is read");
                *readers += 1;
            } else if *readers != WRITER {
                // Two keys of a command may have the same hash.
                assert!(*readers == 0, "nobody reads what is held to write");
                *readers = WRITER;
                self.written += 1;
            }
        }
        self.note();
    }

    /// Locks all keys, which are free for it.
    pub fn lock_everything(&mut self, writes: bool) {
        if writes {
            let is_free = !self.has_all && self.locked.is_empty() && self.readers == 0;
            assert!(is_free, "nobody holds any part");
            self.has_all = true;
        } else {
            self.readers += 1;
        }
        self.note();
    }

    /// Gives back a lock on all keys. Then [`Self::next_free`] returns the requests that may go on.
    pub fn unlock_everything(&mut self, writes: bool) {
        if writes {
            assert!(self.has_all, "only what is held is released");
            self.has_all = false;
        } else {
            self.readers = self.readers.checked_sub(1).expect("only what is held is released");
        }
        self.wake_all();
        self.note();
    }

    /// Unlocks keys. Then [`Self::next_free`] returns the requests that may go on.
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

    /// Takes out the blocking commands of a connection that still wait for locks.
    pub fn forget_waits(&mut self, from: CoreId, conn: ConnId) -> Vec<Waiting> {
        let numbers = self.by_client.get(&(from, conn)).into_iter().flatten().rev();
        let is_forgotten = |number: &&u64| {
            let waiting = self.waiting.get(number);
            waiting.is_some_and(|waiting| waiting.request.kind == RequestKind::Await)
        };
        let forgotten: Vec<u64> = numbers.filter(is_forgotten).copied().collect();
        forgotten.into_iter().map(|number| self.take(number)).collect()
    }

    /// Takes out the requests that wait for busy scripts.
    pub(crate) fn forget_stopped(&mut self, busy: &BusyKeys) -> Vec<Waiting> {
        let is_stopped = |waiting: &Waiting| {
            busy.stop(waiting.request.kind, waiting.request.terms.spec.writes(), &waiting.keys)
        };
        let stopped = self.waiting.iter().filter(|(_, waiting)| is_stopped(waiting));
        let forgotten: Vec<u64> = stopped.map(|(number, _)| *number).collect();
        forgotten.into_iter().map(|number| self.take(number)).collect()
    }

    /// Takes out the first request that need not wait any longer: its keys are free, and no earlier
    /// request waits for any of them or comes from its connection.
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

    /// Takes out a request. Those behind it may be free now.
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

/// Takes a request out of a queue. Returns the first of those that are left.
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
