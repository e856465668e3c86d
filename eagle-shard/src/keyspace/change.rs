//! Keyspace events: a shard records which keys it changed, and how.
//!
//! ```text
//!  command, expiry, eviction, flush ─▶ Shard::changed ─▶ is this class wanted? ─▶ Changes
//!                                                                                    │
//!  Shard::take_changes ◀─────────────────────────────────────────────────────────────┘
//! ```
//!
//! Without a subscriber, recording costs one flag test. Otherwise changes accumulate in order until
//! the owner of the shard takes them.
//!
//! Names and classes are those of Redis 7.2 (`notifyKeyspaceEvent`). Some changes have no name
//! there: a flush, and changes within a value for which Redis emits no event.

use std::ops::Range;

use crate::{
    call::{DbId, Key},
    keyspace::Found,
    search::Touched,
    shard::Shard,
};

bitflags::bitflags! {
    /// The class of an event. Most have a letter in `notify-keyspace-events`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Class: u32 {
        /// `g`: of any type.
        const GENERIC = 1;
        /// `$`
        const STRING = 1 << 1;
        /// `l`
        const LIST = 1 << 2;
        /// `s`
        const SET = 1 << 3;
        /// `h`
        const HASH = 1 << 4;
        /// `z`
        const SORTED_SET = 1 << 5;
        /// `x`: a key expired.
        const EXPIRED = 1 << 6;
        /// `e`: a key was evicted.
        const EVICTED = 1 << 7;
        /// `t`
        const STREAM = 1 << 8;
        /// `m`: a key miss. Nothing has changed.
        const MISS = 1 << 9;
        /// `d`: of modules, such as JSON documents.
        const MODULE = 1 << 10;
        /// `n`: a key was created. The creating command's event is emitted too.
        const NEW = 1 << 11;
        /// The key was modified, as clients see it. Triggers `WATCH` and client-side caching.
        const CHANGE = 1 << 12;
        /// An internal change for which Redis signals no modification, such as to a stream's
        /// pending entries.
        const WITHIN = 1 << 13;
        /// A hash field expired. The change's key is the field; an [`Event::HEXPIRED`] for the hash
        /// follows.
        const FIELD = 1 << 14;
        /// `o`: the whole value was replaced. The command's own event is emitted too.
        const OVERWRITTEN = 1 << 15;
        /// `c`: the new value has a different type.
        const TYPE_CHANGED = 1 << 16;
        /// `S`, `T`, `I`, `V`: the affected fields of a hash whose event was emitted. [`Named`]
        /// parses the change's key.
        const NAMED = 1 << 17;
        /// No event has this class. It means that search indexes track the changes.
        const INDEXED = 1 << 18;
    }
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its name in Redis; empty if it has none.
    pub name: &'static str,
    /// Its class.
    pub class: Class,
}

macro_rules! events {
    ($($class:ident $effect:ident: $($constant:ident $name:literal),+;)+) => {
        impl Event {
            $($(
                #[doc = concat!("`", $name, "`")]
                pub const $constant: Self = Self { name: $name,
                    class: Class::$class.union(Class::$effect) };
            )+)+

            /// All named events that modify something.
            pub const ALL: &[Self] = &[$($(Self::$constant),+),+];
        }
    };
}

events! {
    GENERIC CHANGE: DEL "del", EXPIRE "expire", PERSIST "persist", RENAME_FROM "rename_from",
        RENAME_TO "rename_to",
        MOVE_FROM "move_from", MOVE_TO "move_to", COPY_TO "copy_to", RESTORE "restore";
    STRING CHANGE: STORED "set", APPEND "append", SETRANGE "setrange", SETBIT "setbit",
        INCRBY "incrby", INCRBYFLOAT "incrbyfloat", PFADD "pfadd";
    LIST CHANGE: LPUSH "lpush", RPUSH "rpush", LPOP "lpop", RPOP "rpop", LINSERT "linsert",
        LSET "lset", LREM "lrem", LTRIM "ltrim", SORTSTORE "sortstore";
    SET CHANGE: SADD "sadd", SREM "srem", SPOP "spop", SINTERSTORE "sinterstore",
        SUNIONSTORE "sunionstore",
        SDIFFSTORE "sdiffstore";
    HASH CHANGE: HSET "hset", HDEL "hdel", HINCRBY "hincrby", HINCRBYFLOAT "hincrbyfloat",
        HEXPIRE "hexpire", HPERSIST "hpersist", HEXPIRED "hexpired";
    SORTED_SET CHANGE: ZADD "zadd", ZINCR "zincr", ZREM "zrem", ZREMRANGEBYSCORE "zremrangebyscore",
        ZREMRANGEBYRANK "zremrangebyrank", ZREMRANGEBYLEX "zremrangebylex", ZPOPMIN "zpopmin",
        ZPOPMAX "zpopmax",
        ZUNIONSTORE "zunionstore", ZINTERSTORE "zinterstore", ZDIFFSTORE "zdiffstore",
        ZRANGESTORE "zrangestore",
        GEORADIUSSTORE "georadiusstore", GEOSEARCHSTORE "geosearchstore";
    STREAM CHANGE: XADD "xadd", XTRIM "xtrim", XDEL "xdel";
    STREAM WITHIN: XSETID "xsetid", XGROUP_CREATE "xgroup-create",
        XGROUP_SETID "xgroup-setid", XGROUP_DESTROY "xgroup-destroy",
        XGROUP_CREATECONSUMER "xgroup-createconsumer",
        XGROUP_DELCONSUMER "xgroup-delconsumer";
    MODULE CHANGE: JSON_SET "json.set", JSON_MSET "json.mset", JSON_MERGE "json.merge",
        JSON_DEL "json.del", JSON_CLEAR "json.clear", JSON_ARRAPPEND "json.arrappend",
        JSON_ARRINSERT "json.arrinsert", JSON_ARRPOP "json.arrpop", JSON_ARRTRIM "json.arrtrim",
        JSON_NUMINCRBY "json.numincrby", JSON_NUMMULTBY "json.nummultby",
        JSON_NUMPOWBY "json.numpowby", JSON_STRAPPEND "json.strappend",
        JSON_TOGGLE "json.toggle";
    EXPIRED CHANGE: EXPIRED "expired";
    EVICTED CHANGE: EVICTED "evicted";
}

impl Event {
    /// `new`: precedes the event of the command that created the key.
    pub const NEW: Self = Self { name: "new", class: Class::NEW };
    /// `overwritten`
    pub const OVERWRITTEN: Self = Self { name: "overwritten", class: Class::OVERWRITTEN };
    /// `type_changed`
    pub const TYPE_CHANGED: Self = Self { name: "type_changed", class: Class::TYPE_CHANGED };
    /// `keymiss`
    pub const MISS: Self = Self { name: "keymiss", class: Class::MISS };
    /// `xgroup-create` that also created the stream.
    pub const XGROUP_CREATE_STREAM: Self =
        Self { name: "xgroup-create", class: Class::STREAM.union(Class::CHANGE) };
    /// The key has changed, and Redis has no name for it.
    pub const TOUCHED: Self = Self { name: "", class: Class::CHANGE };
    /// An internal change of the value, for which Redis emits no event.
    pub const WITHIN: Self = Self { name: "", class: Class::WITHIN };
    /// A field of a hash has expired.
    pub const FIELD: Self = Self { name: "", class: Class::FIELD };
    /// The cut point of a snapshot. Always recorded.
    pub const CUT: Self = Self { name: "", class: Class::empty() };
    /// The database was flushed. The change's key is empty.
    pub const FLUSHED: Self = Self { name: "flushed", class: Class::CHANGE };
    /// The database was swapped with another. The change's key is empty.
    pub const SWAPPED: Self = Self { name: "swapped", class: Class::CHANGE };
}

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The database.
    pub db: DbId,
    /// The key.
    pub key: &'a [u8],
    /// What happened to it.
    pub event: Event,
}

/// Changes in the order in which they happened.
#[derive(Debug, Default)]
pub struct Changes {
    wanted: Class,
    /// Keys that the shard's search indexes must read again. Not passed to the owner.
    pub(crate) touched: Touched,
    /// Database, event, and the key's range in `keys`.
    list: Vec<(DbId, Event, Range<usize>)>,
    keys: Vec<u8>,
}

/// Capacity of the key buffer that is retained when it is cleared, in bytes.
const KEPT_MAX: usize = 16 << 10;

impl Changes {
    /// Whether there are none.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Iterates over the changes.
    pub fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.list.iter().map(|(db, event, key)| Change {
            db: *db,
            key: &self.keys[key.clone()],
            event: *event,
        })
    }

    /// Whether the last change is the cut point of a snapshot.
    #[must_use]
    pub fn has_cut(&self) -> bool {
        self.list.last().is_some_and(|(_, event, _)| *event == Event::CUT)
    }

    pub(crate) fn note_cut(&mut self) {
        self.list.push((DbId(0), Event::CUT, 0..0));
    }

    /// The keys and fields that expired or were evicted.
    pub fn losses(&self) -> Losses<'_> {
        Losses { changes: self, at: 0 }
    }

    /// The keys modified by commands, once for each event.
    pub fn changed(&self) -> impl Iterator<Item = Change<'_>> {
        let is_own = |change: &Change<'_>| {
            let class = change.event.class;
            class.intersects(Class::CHANGE.union(Class::WITHIN))
                && !class.intersects(Class::EXPIRED.union(Class::EVICTED))
                && change.event != Event::HEXPIRED
        };
        // A hash is deleted with its last field.
        let mut before = None;
        self.iter().filter(move |change| {
            let before = before.replace((change.event, change.key));
            is_own(change)
                && !(change.event == Event::DEL && before == Some((Event::HEXPIRED, change.key)))
        })
    }

    /// Removes all changes.
    pub fn clear(&mut self) {
        self.list.clear();
        self.keys.clear();
        self.list.shrink_to(KEPT_MAX / 16);
        self.keys.shrink_to(KEPT_MAX);
    }

    /// Records the affected fields of a hash, if there are any.
    #[cold]
    fn name<'f>(
        &mut self,
        db: DbId,
        key: &[u8],
        event: Event,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        let mut fields = fields.peekable();
        if !self.wanted.contains(Class::NAMED) || fields.peek().is_none() {
            return;
        }
        let start = self.keys.len();
        self.keys.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.keys.extend_from_slice(key);
        for (nth, field) in fields.enumerate() {
            if nth > 0 {
                self.keys.push(b',');
            }
            self.keys.extend_from_slice(itoa::Buffer::new().format(field.len()).as_bytes());
            self.keys.push(b':');
            self.keys.extend_from_slice(field);
        }
        let event = Event { class: Class::NAMED, ..event };
        self.list.push((db, event, start..self.keys.len()));
    }

    /// Sets whether the shard's search indexes track the changes.
    pub(crate) fn index(&mut self, is_indexed: bool) {
        self.wanted.set(Class::INDEXED, is_indexed);
    }

    #[cold]
    fn push(&mut self, db: DbId, key: &[u8], event: Event) {
        if self.wanted.contains(Class::INDEXED) {
            self.touched.note(db, key, event);
        }
        if self.wanted.intersects(event.class) {
            let start = self.keys.len();
            self.keys.extend_from_slice(key);
            self.list.push((db, event, start..self.keys.len()));
        }
    }
}

/// The fields of a hash that an event affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Named<'a> {
    /// The key of the hash.
    pub key: &'a [u8],
    /// The fields as `length:field`, separated by commas.
    pub fields: &'a [u8],
}

impl<'a> Named<'a> {
    /// Parses the key of a change of the class [`Class::NAMED`].
    #[must_use]
    pub fn of(bytes: &'a [u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (key, fields) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        Some(Self { key, fields })
    }

    /// Iterates over the fields.
    pub fn each(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.fields;
        std::iter::from_fn(move || {
            let colon = rest.iter().position(|byte| *byte == b':')?;
            let len = eagle_resp::number::parse_i64(&rest[..colon])?;
            let (field, behind) = rest[colon + 1..].split_at_checked(usize::try_from(len).ok()?)?;
            rest = behind.get(1..).unwrap_or_default();
            Some(field)
        })
    }
}

/// A key, or fields of a hash, removed by expiry or eviction.
#[derive(Debug, PartialEq, Eq)]
pub struct Loss<'a> {
    /// The database.
    pub db: DbId,
    /// The key.
    pub key: &'a [u8],
    /// The removed fields. Empty if the whole key was removed.
    pub fields: Vec<&'a [u8]>,
}

/// Iterator over the expirations and evictions in a list of changes, in order.
#[derive(Debug)]
pub struct Losses<'a> {
    changes: &'a Changes,
    at: usize,
}

impl<'a> Iterator for Losses<'a> {
    type Item = Loss<'a>;

    fn next(&mut self) -> Option<Loss<'a>> {
        let mut fields = Vec::new();
        while let Some((db, event, key)) = self.changes.list.get(self.at) {
            self.at += 1;
            let (db, key) = (*db, &self.changes.keys[key.clone()]);
            if event.class == Class::FIELD {
                fields.push(key);
            } else if *event == Event::HEXPIRED {
                return Some(Loss { db, key, fields });
            } else if event.class.intersects(Class::EXPIRED.union(Class::EVICTED)) {
                return Some(Loss { db, key, fields: Vec::new() });
            }
        }
        None
    }
}

impl Shard {
    /// The changes since they were last taken.
    #[must_use]
    pub fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Records that hash fields expired, and the deletion of the key if none remain.
    pub(crate) fn changed_fields<'f>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
    ) {
        self.stats.expired_fields += fields.clone().count() as u64;
        if !self.changes.wanted.is_empty() {
            fields.clone().for_each(|field| self.changes.push(db, field, Event::FIELD));
            self.taken_from(db, key, Event::HEXPIRED, fields);
        }
    }

    /// Records an event for fields of a hash that still exists.
    #[inline]
    pub(crate) fn changed_in<'f>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        event: Event,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, key.bytes, event);
            self.changes.name(db, key.bytes, event, fields);
        }
    }

    /// Records that hash fields were removed, and the deletion of the key if none remain.
    #[inline]
    pub(crate) fn taken_from<'f>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        event: Event,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        if !self.changes.wanted.is_empty() {
            self.changed_or_gone(db, key, event);
            self.changes.name(db, key.bytes, event, fields);
        }
    }

    /// Whether field-level events are enabled.
    pub(crate) fn names_fields(&self) -> bool {
        self.changes.wanted.contains(Class::NAMED)
    }

    /// Records an event for a key.
    #[inline]
    pub fn changed(&mut self, db: DbId, key: Key<'_>, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, key.bytes, event);
        }
    }

    /// Records that a new value replaced `old`, and whether the type changed.
    #[inline]
    pub(crate) fn overwrote(&mut self, db: DbId, key: Key<'_>, old: Option<Found>) {
        if let Some(old) = old
            && self.changes.wanted.intersects(Class::OVERWRITTEN.union(Class::TYPE_CHANGED))
        {
            self.changes.push(db, key.bytes, Event::OVERWRITTEN);
            if self.peek(db, key).map(|found| self.type_name(found)) != Some(self.type_name(old)) {
                self.changes.push(db, key.bytes, Event::TYPE_CHANGED);
            }
        }
    }

    /// Records a removal from a value, and the deletion of the key if it is now empty.
    #[inline]
    pub(crate) fn changed_or_gone(&mut self, db: DbId, key: Key<'_>, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, key.bytes, event);
            if self.peek(db, key).is_none() {
                self.changes.push(db, key.bytes, Event::DEL);
            }
        }
    }

    /// Records an event for a key that is still in the index.
    #[inline]
    pub(crate) fn changed_found(&mut self, db: DbId, found: Found, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, self.log.read(found.offset()).key(), event);
        }
    }

    /// Records an event for all keys of a database.
    pub(crate) fn changed_all(&mut self, db: DbId, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, b"", event);
        }
    }

    /// The number of pending changes.
    pub(crate) fn changes_len(&self) -> usize {
        self.changes.list.len()
    }

    /// Moves a range of changes to the end, to match the order of Redis' events.
    pub(crate) fn tell_last(&mut self, changes: Range<usize>) {
        self.changes.list[changes.start..].rotate_left(changes.len());
    }

    /// From now on, records only changes of these classes.
    pub fn select_changes(&mut self, wanted: Class) {
        let is_indexed = self.changes.wanted.contains(Class::INDEXED);
        self.changes.wanted = wanted;
        self.changes.index(is_indexed);
    }

    /// Whether any changes are pending.
    #[inline]
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Moves the pending changes into an empty list. Swaps the buffers to reuse the allocation.
    pub fn take_changes(&mut self, into: &mut Changes) {
        into.wanted = self.changes.wanted;
        std::mem::swap(&mut self.changes, into);
        std::mem::swap(&mut self.changes.touched, &mut into.touched);
    }
}
