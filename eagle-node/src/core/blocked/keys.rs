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
//! tries to serve clients at the same points (`signalKeyAsReady`). A key is in the ready queue at
//! most once.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use ahash::AHashMap;
use eagle_resp::OwnedArgs;
use eagle_shard::{
    call::DbId,
    command::{list::pass::shows_one, stream::wait},
    keyspace::change::{Change, Event},
    spec::{Group, Route, Steps},
};

use crate::{
    core::rpc::message::PeerRequest,
    origin::{ConnId, CoreId},
};

/// Types of keys that clients wait for, as `TYPE` prints them.
const TYPES: [&str; 3] = ["list", "zset", "stream"];

/// A database and a key.
pub(crate) type Name = (DbId, Box<[u8]>);

/// A blocked client.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) from: CoreId,
    pub(crate) request: PeerRequest,
    pub(crate) args: OwnedArgs,
    /// Its deadline, in monotonic microseconds.
    pub(crate) until_us: u64,
}

impl Waiter {
    /// The keys that it is blocked on. A command that moves an item only waits for the source.
    fn names(&self) -> impl Iterator<Item = (DbId, &[u8])> {
        let (terms, args) = (self.request.terms, self.args.as_args());
        let moves = terms.spec.route == Route::Keys(Steps::AwaitPass);
        let keys = terms.spec.key_indices(args).filter_map(move |index| args.get(index));
        keys.take(if moves { 1 } else { usize::MAX }).map(move |key| (terms.db, key))
    }

    /// The type that its keys must have.
    fn wants(&self) -> &'static str {
        match self.request.terms.spec.group {
            Group::SortedSet => "zset",
            Group::Stream => "stream",
            _ => "list",
        }
    }

    /// Whether it reads streams.
    pub(crate) fn reads(&self) -> bool {
        self.request.terms.spec.group == Group::Stream
    }

    /// Whether it may wait for several list items (`BLMOVEM`).
    pub(crate) fn collects(&self) -> bool {
        let spec = self.request.terms.spec;
        spec.route == Route::Keys(Steps::AwaitPass) && !shows_one(spec)
    }

    /// Whether it also waits to claim idle pending entries (`CLAIM`).
    pub(crate) fn claims(&self) -> bool {
        self.reads() && wait::claims(self.args.as_args())
    }

    /// Whether it reads as a consumer group. It then gets an error when the stream or group is
    /// deleted.
    fn reads_for_group(&self) -> bool {
        self.reads() && self.request.terms.spec.writes()
    }
}

/// The clients that are blocked on a key.
#[derive(Debug, Default)]
struct KeyQueue {
    numbers: BTreeSet<u64>,
    /// How many of them are in `XREADGROUP`.
    readers: usize,
    /// How many of them may wait for several items.
    collectors: usize,
    /// How many of them use `CLAIM`.
    claimers: usize,
    /// The key is in the ready queue or the locked list.
    is_ready: bool,
}

/// The clients that are blocked on keys of a shard.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// Keyed by an increasing waiter ID.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// How many of them use `CLAIM`.
    claimers: usize,
    queues: AHashMap<DbId, AHashMap<Box<[u8]>, KeyQueue>>,
    by_time: BTreeSet<(u64, u64)>,
    /// By waiter ID: when a pending entry becomes claimable, in monotonic microseconds.
    idle_us: BTreeMap<u64, u64>,
    by_client: AHashMap<(CoreId, ConnId), u64>,
    next: u64,
    ready: VecDeque<Name>,
    /// Ready keys that are deferred because they are locked.
    locked: Vec<Name>,
    /// The configuration version that last changed the ACL. Clients that blocked earlier have their
    /// permissions checked again.
    users_since: u32,
    /// The ACL change may belong to the next version: a core can see a configuration before its
    /// version number.
    may_be_newer: bool,
}

impl BlockedClients {
    /// Whether no client is blocked: the usual case.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether there are ready keys, not counting those deferred for a lock.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Records the configuration version, and whether the ACL has changed.
    pub(crate) fn follow_users(&mut self, version: u32, have_changed: bool) {
        if have_changed || self.may_be_newer && version > self.users_since {
            (self.users_since, self.may_be_newer) = (version, have_changed);
        }
    }

    /// Whether the client's permissions were checked against the current ACL.
    pub(crate) fn is_allowed(&self, waiter: &Waiter) -> bool {
        waiter.request.terms.allowed_in >= self.users_since
    }

    /// The earliest deadline, in monotonic microseconds.
    pub(crate) fn due_us(&self) -> Option<u64> {
        let over = self.by_time.first().map(|(until_us, _)| *until_us);
        over.into_iter()
            .chain(self.idle_us.values().copied())
            .min()
            .filter(|until_us| *until_us < u64::MAX)
    }

    /// Whether any client uses `CLAIM`.
    pub(crate) fn have_claimers(&self) -> bool {
        self.claimers > 0
    }

    /// Schedules a recheck of a client, in monotonic microseconds. `None`: only after a change.
    pub(crate) fn look_again(&mut self, number: u64, due_us: Option<u64>) {
        match due_us {
            Some(due_us) => self.idle_us.insert(number, due_us),
            None => self.idle_us.remove(&number),
        };
    }

    /// Marks keys as ready for the clients that can now claim an idle entry.
    pub(crate) fn note_idle(&mut self, mono_us: u64) {
        let due = self.idle_us.iter().filter(|(_, due_us)| **due_us <= mono_us);
        for number in due.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.idle_us.remove(&number);
            self.note_keys_of(number);
        }
    }

    /// The first client whose deadline has passed.
    pub(crate) fn due(&self, mono_us: u64) -> Option<u64> {
        self.by_time.first().filter(|(until_us, _)| *until_us <= mono_us).map(|(_, number)| *number)
    }

    /// The waiter ID of a client.
    pub(crate) fn number_of(&self, client: (CoreId, ConnId)) -> Option<u64> {
        self.by_client.get(&client).copied()
    }

    /// All clients, in order.
    pub(crate) fn all(&self) -> Vec<(u64, Arc<Waiter>)> {
        self.waiters.iter().map(|(number, waiter)| (*number, Arc::clone(waiter))).collect()
    }

    pub(crate) fn add(&mut self, waiter: Waiter) {
        let number = self.next;
        self.next += 1;
        let claims = waiter.claims();
        self.claimers += usize::from(claims);
        for (db, key) in waiter.names() {
            let line = self.queues.entry(db).or_default().entry(key.into()).or_default();
            if line.numbers.insert(number) {
                line.readers += usize::from(waiter.reads_for_group());
                line.collectors += usize::from(waiter.collects());
                line.claimers += usize::from(claims);
            }
        }
        self.by_time.insert((waiter.until_us, number));
        self.by_client.insert((waiter.from, waiter.request.conn), number);
        self.waiters.insert(number, Arc::new(waiter));
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Arc<Waiter>> {
        let waiter = self.waiters.remove(&number)?;
        let claims = waiter.claims();
        self.claimers -= usize::from(claims);
        self.idle_us.remove(&number);
        for (db, key) in waiter.names() {
            let Some(queues) = self.queues.get_mut(&db) else { continue };
            let Some(line) = queues.get_mut(key) else { continue };
            if line.numbers.remove(&number) {
                line.readers -= usize::from(waiter.reads_for_group());
                line.collectors -= usize::from(waiter.collects());
                line.claimers -= usize::from(claims);
            }
            if line.numbers.is_empty() {
                queues.remove(key);
            }
        }
        self.by_time.remove(&(waiter.until_us, number));
        self.by_client.remove(&(waiter.from, waiter.request.conn));
        Some(waiter)
    }

    /// Handles a change to a key that clients may be blocked on. `kind` returns a key's current
    /// type.
    pub(crate) fn note(
        &mut self,
        change: Change<'_>,
        kind: impl FnOnce(DbId, &[u8]) -> Option<&'static str>,
    ) {
        let Change { db, key, event } = change;
        let Some(queues) = self.queues.get_mut(&db) else { return };
        if event == Event::FLUSHED || event == Event::SWAPPED {
            queues.iter_mut().for_each(|(key, line)| line.is_ready_in(&mut self.ready, db, key));
            return;
        }
        let Some(line) = queues.get_mut(key) else { return };
        let kind = kind(db, key);
        let is_any = line.collectors + line.claimers > 0;
        let comes = (event == Event::NEW || event == Event::XADD || is_any) && is_waited_for(kind);
        let goes = kind != Some("stream") || event == Event::XGROUP_DESTROY;
        if comes || line.readers > 0 && goes {
            line.is_ready_in(&mut self.ready, db, key);
        }
    }

    /// Marks the keys of the most recently blocked client as ready.
    pub(crate) fn note_last(&mut self) {
        if let Some((number, _)) = self.waiters.last_key_value() {
            self.note_keys_of(*number);
        }
    }

    fn note_keys_of(&mut self, number: u64) {
        let Some(waiter) = self.waiters.get(&number) else { return };
        for (db, key) in waiter.names() {
            if let Some(line) = self.queues.get_mut(&db).and_then(|queues| queues.get_mut(key)) {
                line.is_ready_in(&mut self.ready, db, key);
            }
        }
    }

    /// Pops the next ready key.
    pub(crate) fn next_ready(&mut self) -> Option<Name> {
        let name = self.ready.pop_front()?;
        if let Some(line) = self.line(&name) {
            line.is_ready = false;
        }
        Some(name)
    }

    /// Defers a ready key because it is locked.
    pub(crate) fn put_off(&mut self, name: Name) {
        if let Some(line) = self.line(&name) {
            line.is_ready = true;
            self.locked.push(name);
        }
    }

    /// Requeues all deferred keys after an unlock.
    pub(crate) fn take_up(&mut self) {
        self.ready.extend(self.locked.drain(..));
    }

    fn line(&mut self, (db, key): &Name) -> Option<&mut KeyQueue> {
        self.queues.get_mut(db)?.get_mut(key)
    }

    /// The first client with an ID above `above` that a key of this type can serve.
    pub(crate) fn next_for(
        &self,
        (db, key): &Name,
        above: Option<u64>,
        kind: Option<&str>,
    ) -> Option<(u64, Arc<Waiter>)> {
        let line = self.queues.get(db)?.get(key)?;
        if !is_waited_for(kind) && line.readers == 0 {
            return None;
        }
        let numbers = line.numbers.range(above.map_or(0, |number| number + 1)..);
        let mut waiters = numbers.map(|number| (*number, &self.waiters[number]));
        let is_for = |waiter: &Waiter| kind == Some(waiter.wants()) || waiter.reads_for_group();
        let (number, waiter) = waiters.find(|(_, waiter)| is_for(waiter))?;
        Some((number, Arc::clone(waiter)))
    }
}

impl KeyQueue {
    /// Adds this queue's key to the ready queue, unless it is already there.
    fn is_ready_in(&mut self, ready: &mut VecDeque<Name>, db: DbId, key: &[u8]) {
        if !std::mem::replace(&mut self.is_ready, true) {
            ready.push_back((db, key.into()));
        }
    }
}

fn is_waited_for(kind: Option<&str>) -> bool {
    kind.is_some_and(|kind| TYPES.contains(&kind))
}

#[cfg(test)]
mod tests {
    use eagle_resp::Protocol;

    use super::*;
    use crate::{
        core::{
            dispatch::context::Terms,
            rpc::message::{RequestId, RequestKind},
        },
        table,
    };

    fn waiter(index: u32, request: &str) -> Waiter {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let spec = table::named(&request.split(' ').next().unwrap().to_lowercase());
        let conn = ConnId { index, generation: 0 };
        let request = PeerRequest {
            request_id: RequestId::FanOut { fan_out: index, part: 0 },
            conn,
            kind: RequestKind::Await,
            terms: Terms::plain(spec, DbId(0), Protocol::Resp2),
            first_arg: 0,
            argc: args.as_args().len() as u32,
        };
        Waiter { from: CoreId(0), request, args, until_us: u64::MAX }
    }

    /// Applies a change and returns the keys that became ready.
    fn ready(
        queue: &mut BlockedClients,
        key: &[u8],
        event: Event,
        kind: Option<&'static str>,
    ) -> Vec<String> {
        queue.note(Change { db: DbId(0), key, event }, |_, _| kind);
        std::iter::from_fn(|| queue.next_ready())
            .map(|(_, key)| String::from_utf8_lossy(&key).into_owned())
            .collect()
    }

    #[test]
    fn a_key_is_ready_when_it_comes() {
        // Not if no command waits for its type, nor when an existing key changes. A stream becomes
        // ready with each entry, and for group readers also when it is deleted.
        let mut queue = BlockedClients::default();
        queue.add(waiter(1, "BLPOP a b 0"));
        queue.add(waiter(2, "BLMOVE source target LEFT LEFT 0"));
        queue.add(waiter(3, "XREAD BLOCK 0 STREAMS s 0"));
        queue.add(waiter(4, "XREADGROUP GROUP g c BLOCK 0 STREAMS t >"));
        queue.add(waiter(5, "BLMOVEM many target LEFT LEFT 0 EXACTLY 3 BULK"));
        for (key, event, kind, expected) in [
            (&b"a"[..], Event::NEW, Some("list"), &["a"][..]),
            (b"a", Event::NEW, Some("string"), &[]),
            (b"a", Event::NEW, Some("zset"), &["a"]),
            (b"a", Event::RPUSH, Some("list"), &[]),
            (b"other", Event::NEW, Some("list"), &[]),
            (b"source", Event::NEW, Some("list"), &["source"]),
            (b"target", Event::NEW, Some("list"), &[]),
            (b"s", Event::XADD, Some("stream"), &["s"]),
            (b"s", Event::DEL, None, &[]),
            (b"t", Event::DEL, None, &["t"]),
            (b"t", Event::STORED, Some("string"), &["t"]),
            (b"t", Event::XGROUP_SETID, Some("stream"), &[]),
            (b"t", Event::XGROUP_DESTROY, Some("stream"), &["t"]),
            (b"many", Event::RPUSH, Some("list"), &["many"]),
        ] {
            let name = String::from_utf8_lossy(key).into_owned();
            assert_eq!(ready(&mut queue, key, event, kind), expected, "{name} {event:?} {kind:?}");
        }
        queue.note(Change { db: DbId(1), key: b"a", event: Event::NEW }, |_, _| Some("list"));
        assert!(!queue.has_ready(), "it is in another database");
        assert_eq!(ready(&mut queue, b"", Event::SWAPPED, None).len(), 6);
    }

    #[test]
    fn a_key_is_ready_once_and_stays_so_while_it_is_locked() {
        // No matter how often it changes meanwhile. Its state is removed with the last waiter.
        let mut queue = BlockedClients::default();
        queue.add(waiter(1, "BLPOP a 0"));
        let comes = |queue: &mut BlockedClients| {
            queue.note(Change { db: DbId(0), key: b"a", event: Event::NEW }, |_, _| Some("list"));
        };
        (0..3).for_each(|_| comes(&mut queue));
        let name = queue.next_ready().expect("it is ready");
        assert!(!queue.has_ready());
        queue.put_off(name);
        comes(&mut queue);
        assert!(!queue.has_ready(), "it is deferred");
        queue.take_up();
        let name = queue.next_ready().expect("it is ready again");
        assert!(queue.next_ready().is_none());
        assert!(queue.remove(0).is_some() && queue.is_empty());
        queue.put_off(name);
        queue.take_up();
        assert!(!queue.has_ready() && queue.queues[&DbId(0)].is_empty());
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
                last = queue.next_for(&name, last, kind).map(|(number, _)| number);
                last
            })
            .collect::<Vec<_>>()
        };
        assert_eq!(all(Some("list")), [1, 2]);
        assert_eq!(all(Some("zset")), [0]);
        assert!(all(Some("string")).is_empty() && all(None).is_empty());
    }
}
