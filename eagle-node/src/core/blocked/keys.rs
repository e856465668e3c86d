//! The clients of a shard that are blocked until a key has something to take (`BLPOP`): first come,
//! first served. [`super::serving`] serves them.
//!
//! ```text
//!  the shard reports a change ─▶ a client is blocked on the key ─▶ ready ─▶ served
//!                                                                   ▲          │ a command has locked the key
//!                                                                   └─ locked ◀┘
//! ```
//!
//! A key is *ready* when it was created, or a stream got an entry. For clients in `BLMOVEM` it is
//! also ready when it has changed, and for those in `XREADGROUP` when the stream or the group is
//! deleted. With `CLAIM`, any change of the stream may bring an entry, and so may time alone. That
//! is when Redis tries to serve clients (`signalKeyAsReady`). Each ready key is in the queue once.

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

/// A key of a database.
pub(crate) type Name = (DbId, Box<[u8]>);

/// A blocked client.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) from: CoreId,
    pub(crate) request: PeerRequest,
    pub(crate) args: OwnedArgs,
    /// When its timeout is over, monotonic microseconds.
    pub(crate) until_us: u64,
}

impl Waiter {
    /// The keys on which it is blocked. A command that moves an item waits for the source alone.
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

    /// Whether it may wait for several items of a list.
    pub(crate) fn collects(&self) -> bool {
        let spec = self.request.terms.spec;
        spec.route == Route::Keys(Steps::AwaitPass) && !shows_one(spec)
    }

    /// Whether it also waits for entries that others do not acknowledge.
    pub(crate) fn claims(&self) -> bool {
        self.reads() && wait::claims(self.args.as_args())
    }

    /// Whether it reads for a group. Then it gets an error when the stream or the group is deleted.
    fn reads_for_group(&self) -> bool {
        self.reads() && self.request.terms.spec.writes()
    }
}

/// The clients that are blocked on a key.
#[derive(Debug, Default)]
struct KeyQueue {
    numbers: BTreeSet<u64>,
    /// How many of them read for groups.
    readers: usize,
    /// How many of them may wait for several items.
    collectors: usize,
    /// How many of them wait for entries that others do not acknowledge.
    claimers: usize,
    /// The key is in the queue of ready keys, or among the locked ones.
    is_ready: bool,
}

/// The clients that are blocked on keys of a shard.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// By numbers that grow.
    waiters: BTreeMap<u64, Arc<Waiter>>,
    /// How many of them wait for entries that others do not acknowledge.
    claimers: usize,
    queues: AHashMap<DbId, AHashMap<Box<[u8]>, KeyQueue>>,
    by_time: BTreeSet<(u64, u64)>,
    /// When an entry is idle for a client, monotonic microseconds, by its number.
    idle_us: BTreeMap<u64, u64>,
    by_client: AHashMap<(CoreId, ConnId), u64>,
    next: u64,
    ready: VecDeque<Name>,
    /// Ready keys that commands have locked.
    locked: Vec<Name>,
    /// The version of the configuration that last changed users. Permissions of clients that were
    /// blocked before are checked again.
    users_since: u32,
    /// They may belong to the next version: a core can see a configuration before its version.
    may_be_newer: bool,
}

impl BlockedClients {
    /// Whether no client is blocked: the usual case.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether there are ready keys that no command was seen to lock.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Takes note of the configuration's version, and of whether users have changed.
    pub(crate) fn follow_users(&mut self, version: u32, have_changed: bool) {
        if have_changed || self.may_be_newer && version > self.users_since {
            (self.users_since, self.may_be_newer) = (version, have_changed);
        }
    }

    /// Whether the present users allow the client its command.
    pub(crate) fn is_allowed(&self, waiter: &Waiter) -> bool {
        waiter.request.terms.allowed_in >= self.users_since
    }

    /// When the first timeout is over, monotonic microseconds.
    pub(crate) fn due_us(&self) -> Option<u64> {
        let over = self.by_time.first().map(|(until_us, _)| *until_us);
        over.into_iter()
            .chain(self.idle_us.values().copied())
            .min()
            .filter(|until_us| *until_us < u64::MAX)
    }

    /// Whether some client waits for entries that others do not acknowledge.
    pub(crate) fn have_claimers(&self) -> bool {
        self.claimers > 0
    }

    /// A client is looked at again at a time, monotonic microseconds, or only after a change.
    pub(crate) fn look_again(&mut self, number: u64, due_us: Option<u64>) {
        match due_us {
            Some(due_us) => self.idle_us.insert(number, due_us),
            None => self.idle_us.remove(&number),
        };
    }

    /// Notes that the keys of clients are ready for whom entries are idle by now.
    pub(crate) fn note_idle(&mut self, mono_us: u64) {
        let due = self.idle_us.iter().filter(|(_, due_us)| **due_us <= mono_us);
        for number in due.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.idle_us.remove(&number);
            self.note_keys_of(number);
        }
    }

    /// The first client whose timeout is over by now.
    pub(crate) fn due(&self, mono_us: u64) -> Option<u64> {
        self.by_time.first().filter(|(until_us, _)| *until_us <= mono_us).map(|(_, number)| *number)
    }

    /// The number of a client.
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

    /// Notes a change of a key on which clients may be blocked. `kind` returns the present type of
    /// a key.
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

    /// Notes that the keys of the client that was blocked last may be ready already.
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

    /// The next key that is ready.
    pub(crate) fn next_ready(&mut self) -> Option<Name> {
        let name = self.ready.pop_front()?;
        if let Some(line) = self.line(&name) {
            line.is_ready = false;
        }
        Some(name)
    }

    /// Puts off a ready key, because a command has locked it.
    pub(crate) fn put_off(&mut self, name: Name) {
        if let Some(line) = self.line(&name) {
            line.is_ready = true;
            self.locked.push(name);
        }
    }

    /// Keys were unlocked: all that were put off are ready again.
    pub(crate) fn take_up(&mut self) {
        self.ready.extend(self.locked.drain(..));
    }

    fn line(&mut self, (db, key): &Name) -> Option<&mut KeyQueue> {
        self.queues.get_mut(db)?.get_mut(key)
    }

    /// The first client above a number that is to be served from a key of this type.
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
    /// Puts the key of this line into the queue of ready keys.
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

    /// The keys that are ready after a change, by their names.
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
        // Not when it has a type that no command waits for, nor when an existing key changes. A
        // stream is with each entry, and for readers of a group also when it goes.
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
        // However often it changes meanwhile. When the last client has gone, nothing is left of it.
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
        assert!(!queue.has_ready(), "it is put off");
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
        // Clients that wait for a list and for a sorted set of one name do not stand in each
        // other's way.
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
