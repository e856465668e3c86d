//! A change is what a shard says of a key that it has changed: which key, and what happened to it.
//!
//! ```text
//!  command, expiry, eviction, flush ─▶ Shard::changed ─▶ is this class wanted? ─▶ Changes
//!                                                                                    │
//!  Shard::take_changes ◀─────────────────────────────────────────────────────────────┘
//! ```
//!
//! While nobody wants to know, a report costs one test of a flag. Otherwise the changes collect in
//! the order in which they happened, until the owner of the shard takes them.
//!
//! Names and classes are those of Redis 7.2 (`notifyKeyspaceEvent`). Some changes have no name
//! there: a flush, and what Redis changes within a value without telling anybody.

use std::ops::Range;

use crate::{
    call::{DbId, Key},
    keyspace::Found,
    search::Touched,
    shard::Shard,
};

bitflags::bitflags! {
    /// What kind of change it is. Most have a letter in `notify-keyspace-events`.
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
        /// `x`: the time of a key has come.
        const EXPIRED = 1 << 6;
        /// `e`: a key made room for others.
        const EVICTED = 1 << 7;
        /// `t`
        const STREAM = 1 << 8;
        /// `m`: a command looked for a key that is not there. Nothing has changed.
        const MISS = 1 << 9;
        /// `d`: of modules, such as JSON documents.
        const MODULE = 1 << 10;
        /// `n`: a key is new. What made it is reported too.
        const NEW = 1 << 11;
        /// The key is another now, as clients see it. `WATCH` and caches of clients go by it.
        const CHANGE = 1 << 12;
        /// Something within the value has changed of which Redis tells nobody, such as what is
        /// pending in a stream.
        const WITHIN = 1 << 13;
        /// The time of a field has come. The key of the change is the field; the hash follows, with
        /// [`Event::HEXPIRED`].
        const FIELD = 1 << 14;
        /// `o`: a key has another value as a whole. What gave it is reported too.
        const OVERWRITTEN = 1 << 15;
        /// `c`: that value is of another type.
        const TYPE_CHANGED = 1 << 16;
        /// `S`, `T`, `I`, `V`: fields of a hash, which has been reported. The key of the change is
        /// what [`Named`] reads.
        const NAMED = 1 << 17;
        /// No event is of this class. It says that indexes follow the changes.
        const INDEXED = 1 << 18;
    }
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its name in Redis; empty if it has none.
    pub name: &'static str,
    /// Its kind.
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

            /// All that have a name and change something.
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
    /// `new`: comes before the event of what made the key.
    pub const NEW: Self = Self { name: "new", class: Class::NEW };
    /// `overwritten`
    pub const OVERWRITTEN: Self = Self { name: "overwritten", class: Class::OVERWRITTEN };
    /// `type_changed`
    pub const TYPE_CHANGED: Self = Self { name: "type_changed", class: Class::TYPE_CHANGED };
    /// `keymiss`
    pub const MISS: Self = Self { name: "keymiss", class: Class::MISS };
    /// `xgroup-create`, which has made the stream, too.
    pub const XGROUP_CREATE_STREAM: Self =
        Self { name: "xgroup-create", class: Class::STREAM.union(Class::CHANGE) };
    /// The key has changed, and Redis has no name for it.
    pub const TOUCHED: Self = Self { name: "", class: Class::CHANGE };
    /// Something within the value has changed of which Redis tells nobody.
    pub const WITHIN: Self = Self { name: "", class: Class::WITHIN };
    /// A field of a hash has expired.
    pub const FIELD: Self = Self { name: "", class: Class::FIELD };
    /// The shard was cut for a snapshot. This is reported always.
    pub const CUT: Self = Self { name: "", class: Class::empty() };
    /// All keys of the database have gone. The key of the change is empty.
    pub const FLUSHED: Self = Self { name: "flushed", class: Class::CHANGE };
    /// The database has the keys of another now. The key of the change is empty.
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
    /// What the indexes of the shard have to read again. The owner does not get it.
    pub(crate) touched: Touched,
    /// Database, event, and where its key is in `keys`.
    list: Vec<(DbId, Event, Range<usize>)>,
    keys: Vec<u8>,
}

/// Bytes of keys for which the room is kept.
const KEPT_MAX: usize = 16 << 10;

impl Changes {
    /// Whether there are none.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.list.iter().map(|(db, event, key)| Change {
            db: *db,
            key: &self.keys[key.clone()],
            event: *event,
        })
    }

    /// Whether the shard was cut for a snapshot, as the last of all.
    #[must_use]
    pub fn has_cut(&self) -> bool {
        self.list.last().is_some_and(|(_, event, _)| *event == Event::CUT)
    }

    pub(crate) fn note_cut(&mut self) {
        self.list.push((DbId(0), Event::CUT, 0..0));
    }

    /// What has gone by itself.
    pub fn losses(&self) -> Losses<'_> {
        Losses { changes: self, at: 0 }
    }

    /// The keys that were changed otherwise, each as often as it was reported.
    pub fn changed(&self) -> impl Iterator<Item = Change<'_>> {
        let is_own = |change: &Change<'_>| {
            let class = change.event.class;
            class.intersects(Class::CHANGE.union(Class::WITHIN))
                && !class.intersects(Class::EXPIRED.union(Class::EVICTED))
                && change.event != Event::HEXPIRED
        };
        // A hash goes with the last of its fields.
        let mut before = None;
        self.iter().filter(move |change| {
            let before = before.replace((change.event, change.key));
            is_own(change)
                && !(change.event == Event::DEL && before == Some((Event::HEXPIRED, change.key)))
        })
    }

    /// Forgets them.
    pub fn clear(&mut self) {
        self.list.clear();
        self.keys.clear();
        self.list.shrink_to(KEPT_MAX / 16);
        self.keys.shrink_to(KEPT_MAX);
    }

    /// Adds the fields of a hash to which something has happened, if there are any.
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

    /// Lets the indexes of the shard follow the changes, or no longer.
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

/// Fields of a hash to which something has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Named<'a> {
    /// The hash.
    pub key: &'a [u8],
    /// The fields, each behind its length and a colon, with commas between them.
    pub fields: &'a [u8],
}

impl<'a> Named<'a> {
    /// Reads the key of a change of the class [`Class::NAMED`].
    #[must_use]
    pub fn of(bytes: &'a [u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (key, fields) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        Some(Self { key, fields })
    }

    /// The fields one by one.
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

/// What has gone by itself: its time had come, or it made room for others.
#[derive(Debug, PartialEq, Eq)]
pub struct Loss<'a> {
    /// The database.
    pub db: DbId,
    /// The key.
    pub key: &'a [u8],
    /// The fields that have gone. None: the whole key has.
    pub fields: Vec<&'a [u8]>,
}

/// All losses among changes, in order.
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
    /// What has happened since the changes were taken last.
    #[must_use]
    pub fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Says that fields of a hash have expired, and that the key has gone with the last of them.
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

    /// Says that something happened to fields of a hash, which is still there.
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

    /// Says that fields were taken out of a hash, and that the key has gone with the last of them.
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

    /// Whether somebody wants to know which fields of hashes have changed.
    pub(crate) fn names_fields(&self) -> bool {
        self.changes.wanted.contains(Class::NAMED)
    }

    /// Says that something happened to a key.
    #[inline]
    pub fn changed(&mut self, db: DbId, key: Key<'_>, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, key.bytes, event);
        }
    }

    /// Says that a key has another value in place of `old`, and whether that is of another type.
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

    /// Says that something was taken out of a value, and that the key has gone with the last of it.
    #[inline]
    pub(crate) fn changed_or_gone(&mut self, db: DbId, key: Key<'_>, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, key.bytes, event);
            if self.peek(db, key).is_none() {
                self.changes.push(db, key.bytes, Event::DEL);
            }
        }
    }

    /// Says that something happened to a key that is still in the index.
    #[inline]
    pub(crate) fn changed_found(&mut self, db: DbId, found: Found, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, self.log.read(found.offset()).key(), event);
        }
    }

    /// Says that something happened to all keys of a database.
    pub(crate) fn changed_all(&mut self, db: DbId, event: Event) {
        if !self.changes.wanted.is_empty() {
            self.changes.push(db, b"", event);
        }
    }

    /// How many changes wait to be taken.
    pub(crate) fn changes_len(&self) -> usize {
        self.changes.list.len()
    }

    /// Lets the changes from one number to another come last: Redis tells them in that order.
    pub(crate) fn tell_last(&mut self, changes: Range<usize>) {
        self.changes.list[changes.start..].rotate_left(changes.len());
    }

    /// From now on collects changes of these classes only.
    pub fn select_changes(&mut self, wanted: Class) {
        let is_indexed = self.changes.wanted.contains(Class::INDEXED);
        self.changes.wanted = wanted;
        self.changes.index(is_indexed);
    }

    /// Whether there are changes to be taken.
    #[inline]
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Takes the changes since the last time, into an empty list. The shard goes on with the room
    /// of that.
    pub fn take_changes(&mut self, into: &mut Changes) {
        into.wanted = self.changes.wanted;
        std::mem::swap(&mut self.changes, into);
        std::mem::swap(&mut self.changes.touched, &mut into.touched);
    }
}
