//! Keyspace events: a shard records which keys it changed, and how.
//!
//! ```text
//!  command, expiry, eviction, flush ─▶ Shard::notify ──▶ is this class wanted? ─▶ ChangeList
//!                                                                                    │
//!  Shard::take_changes ◀─────────────────────────────────────────────────────────────┘
//! ```
//!
//! Without a subscriber, recording costs one flag test. Otherwise changes accumulate in order until
//! the owner of the shard (the thread that serves it) takes them.
//!
//! Names and classes are those of Redis 8. Some changes have no name there: a flush, and changes
//! within a value for which Redis emits no event.

use std::ops::Range;

use crate::{
    call::{DbId, KeyRef},
    dash::HashedKey,
    keyspace::FoundKey,
    search::DirtyKeys,
    shard::Shard,
};

bitflags::bitflags! {
    /// The class of an event. Most have a letter in `notify-keyspace-events`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct EventClass: u32 {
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
        const INTERNAL = 1 << 13;
        /// A hash field expired. The change's key is the field; an [`KeyEvent::HEXPIRED`] for the
        /// hash follows.
        const FIELD = 1 << 14;
        /// `o`: the whole value was replaced. The command's own event is emitted too.
        const OVERWRITTEN = 1 << 15;
        /// `c`: the new value has a different type.
        const TYPE_CHANGED = 1 << 16;
        /// `S`, `T`, `I`, `V`: the affected fields of a hash whose event was emitted.
        /// [`ChangedFields`] parses the change's key.
        const SUBKEYS = 1 << 17;
        /// No event has this class. It means that search indexes track the changes.
        const INDEXED = 1 << 18;
        /// Nor this one. It means that a change resets the key's idle time (the LRM policies).
        const RESETS_IDLE_TIME = 1 << 19;
        /// A class for each [`crate::spec::NativeType`].
        const NATIVE_TYPES = 0xff << 24;
    }
}

impl EventClass {
    /// The class of the `nth` [`crate::spec::NativeType`].
    pub(crate) const fn of_native_type(nth: u32) -> Self {
        Self::from_bits_retain(1 << (Self::NATIVE_TYPES.bits().trailing_zeros() + nth))
    }
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEvent {
    /// Its name in Redis; empty if it has none.
    pub name: &'static str,
    /// Its class.
    pub class: EventClass,
}

macro_rules! events {
    ($($class:ident $effect:ident: $($constant:ident $name:literal),+;)+) => {
        impl KeyEvent {
            $($(
                #[doc = concat!("`", $name, "`")]
                pub const $constant: Self = Self { name: $name,
                    class: EventClass::$class.union(EventClass::$effect) };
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
    STREAM INTERNAL: XSETID "xsetid", XGROUP_CREATE "xgroup-create",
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

impl KeyEvent {
    /// `new`: precedes the event of the command that created the key.
    pub const NEW: Self = Self { name: "new", class: EventClass::NEW };
    /// `overwritten`
    pub const OVERWRITTEN: Self = Self { name: "overwritten", class: EventClass::OVERWRITTEN };
    /// `type_changed`
    pub const TYPE_CHANGED: Self = Self { name: "type_changed", class: EventClass::TYPE_CHANGED };
    /// `keymiss`
    pub const MISS: Self = Self { name: "keymiss", class: EventClass::MISS };
    /// `xgroup-create` that also created the stream.
    pub const XGROUP_CREATE_STREAM: Self =
        Self { name: "xgroup-create", class: EventClass::STREAM.union(EventClass::CHANGE) };
    /// The key has changed, and Redis has no name for it.
    pub const MODIFIED: Self = Self { name: "", class: EventClass::CHANGE };
    /// An internal change of the value, for which Redis emits no event.
    pub const INTERNAL: Self = Self { name: "", class: EventClass::INTERNAL };
    /// A field of a hash has expired.
    pub const FIELD: Self = Self { name: "", class: EventClass::FIELD };
    /// The instant at which a snapshot is taken. Always recorded.
    pub const SNAPSHOT_POINT: Self = Self { name: "", class: EventClass::empty() };
    /// The database was flushed. The change's key is empty.
    pub const FLUSHED: Self = Self { name: "flushed", class: EventClass::CHANGE };
    /// The database was swapped with another. The change's key is empty.
    pub const SWAPPED: Self = Self { name: "swapped", class: EventClass::CHANGE };
}

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyChange<'a> {
    /// The database.
    pub db: DbId,
    /// The key.
    pub key: &'a [u8],
    /// What happened to it.
    pub event: KeyEvent,
}

/// Changes in the order in which they happened.
#[derive(Debug, Default)]
pub struct ChangeList {
    wanted_classes: EventClass,
    /// Keys that the shard's search indexes must read again. Not passed to the owner.
    pub(crate) dirty_keys: DirtyKeys,
    /// Database, event, and the key's range in `keys`.
    list: Vec<(DbId, KeyEvent, Range<usize>)>,
    keys: Vec<u8>,
    /// The encoded commands that a handler has recorded for replicas, and their number.
    pub(crate) recorded_effect: Option<(Vec<u8>, u32)>,
}

/// Capacity of the key buffer that is retained when it is cleared, in bytes.
const RETAINED_BYTES_MAX: usize = 16 << 10;

impl ChangeList {
    /// Whether there are none.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Iterates over the changes.
    pub fn iter(&self) -> impl Iterator<Item = KeyChange<'_>> {
        self.list.iter().map(|(db, event, key)| KeyChange {
            db: *db,
            key: &self.keys[key.clone()],
            event: *event,
        })
    }

    /// Whether the last change marks the instant at which a snapshot is taken.
    #[must_use]
    pub fn ends_at_snapshot_point(&self) -> bool {
        self.list.last().is_some_and(|(_, event, _)| *event == KeyEvent::SNAPSHOT_POINT)
    }

    pub(crate) fn record_snapshot_point(&mut self) {
        self.list.push((DbId(0), KeyEvent::SNAPSHOT_POINT, 0..0));
    }

    /// The keys and fields that expired or were evicted.
    pub fn expirations_and_evictions(&self) -> AutoRemovals<'_> {
        AutoRemovals { changes: self, at: 0 }
    }

    /// The keys modified by commands, once for each event.
    pub fn modified(&self) -> impl Iterator<Item = KeyChange<'_>> {
        let is_by_command = |change: &KeyChange<'_>| {
            let class = change.event.class;
            class.intersects(EventClass::CHANGE.union(EventClass::INTERNAL))
                && !class.intersects(EventClass::EXPIRED.union(EventClass::EVICTED))
                && change.event != KeyEvent::HEXPIRED
        };
        // A hash is deleted with its last field.
        let mut before = None;
        self.iter().filter(move |change| {
            let before = before.replace((change.event, change.key));
            is_by_command(change)
                && !(change.event == KeyEvent::DEL
                    && before == Some((KeyEvent::HEXPIRED, change.key)))
        })
    }

    /// Keeps only the first changes.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.list.truncate(len);
    }

    /// Hides the changes from this index on from clients.
    pub(crate) fn make_internal(&mut self, first: usize) {
        self.list[first..].iter_mut().for_each(|(_, event, _)| *event = KeyEvent::INTERNAL);
    }

    /// Removes all changes.
    pub fn clear(&mut self) {
        self.list.clear();
        self.keys.clear();
        self.list.shrink_to(RETAINED_BYTES_MAX / 16);
        self.keys.shrink_to(RETAINED_BYTES_MAX);
    }

    /// Records the affected fields of a hash, if there are any.
    #[cold]
    fn push_fields<'f>(
        &mut self,
        db: DbId,
        key: &[u8],
        event: KeyEvent,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        let mut fields = fields.peekable();
        if !self.wanted_classes.contains(EventClass::SUBKEYS) || fields.peek().is_none() {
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
        let event = KeyEvent { class: EventClass::SUBKEYS, ..event };
        self.list.push((db, event, start..self.keys.len()));
    }

    /// Sets whether the shard's search indexes track the changes.
    pub(crate) fn set_indexed(&mut self, is_indexed: bool) {
        self.wanted_classes.set(EventClass::INDEXED, is_indexed);
    }

    /// Sets whether a change resets the idle time of its key.
    pub(crate) fn set_resets_idle_time(&mut self, resets: bool) {
        self.wanted_classes.set(EventClass::RESETS_IDLE_TIME, resets);
    }

    #[cold]
    fn push(&mut self, db: DbId, key: &[u8], event: KeyEvent) {
        if self.wanted_classes.contains(EventClass::INDEXED) {
            self.dirty_keys.record_change(db, key, event);
        }
        if self.wanted_classes.intersects(event.class) {
            let start = self.keys.len();
            self.keys.extend_from_slice(key);
            self.list.push((db, event, start..self.keys.len()));
        }
    }
}

/// The fields of a hash that an event affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedFields<'a> {
    /// The key of the hash.
    pub key: &'a [u8],
    /// The fields as `length:field`, separated by commas.
    pub fields: &'a [u8],
}

impl<'a> ChangedFields<'a> {
    /// Parses the key of a change of the class [`EventClass::SUBKEYS`].
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (key, fields) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        Some(Self { key, fields })
    }

    /// Iterates over the fields.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.fields;
        std::iter::from_fn(move || {
            let colon = rest.iter().position(|byte| *byte == b':')?;
            let len = eagle_resp::number::parse_i64(&rest[..colon])?;
            let (field, tail) = rest[colon + 1..].split_at_checked(usize::try_from(len).ok()?)?;
            rest = tail.get(1..).unwrap_or_default();
            Some(field)
        })
    }
}

/// A key, or fields of a hash, removed by expiry or eviction.
#[derive(Debug, PartialEq, Eq)]
pub struct AutoRemoval<'a> {
    /// The database.
    pub db: DbId,
    /// The key.
    pub key: &'a [u8],
    /// The removed fields. Empty if the whole key was removed.
    pub fields: Vec<&'a [u8]>,
}

/// Iterator over the expirations and evictions in a list of changes, in order.
#[derive(Debug)]
pub struct AutoRemovals<'a> {
    changes: &'a ChangeList,
    at: usize,
}

impl<'a> Iterator for AutoRemovals<'a> {
    type Item = AutoRemoval<'a>;

    fn next(&mut self) -> Option<AutoRemoval<'a>> {
        let mut fields = Vec::new();
        while let Some((db, event, key)) = self.changes.list.get(self.at) {
            self.at += 1;
            let (db, key) = (*db, &self.changes.keys[key.clone()]);
            if event.class == EventClass::FIELD {
                fields.push(key);
            } else if *event == KeyEvent::HEXPIRED {
                return Some(AutoRemoval { db, key, fields });
            } else if event.class.intersects(EventClass::EXPIRED.union(EventClass::EVICTED)) {
                return Some(AutoRemoval { db, key, fields: Vec::new() });
            }
        }
        None
    }
}

impl Shard {
    /// The changes since they were last taken.
    #[must_use]
    pub fn changes(&self) -> &ChangeList {
        &self.changes
    }

    /// Records that hash fields expired, and the deletion of the key if none remain.
    pub(crate) fn notify_fields_expired<'f>(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        fields: impl Iterator<Item = &'f [u8]> + Clone,
    ) {
        self.change_counter.record(key.hashed.hash.raw());
        self.stats.expired_fields += fields.clone().count() as u64;
        if !self.changes.wanted_classes.is_empty() {
            fields.clone().for_each(|field| self.changes.push(db, field, KeyEvent::FIELD));
            self.notify_fields_removed(db, key, KeyEvent::HEXPIRED, fields);
        }
    }

    /// Records an event for fields of a hash that still exists.
    #[inline]
    pub(crate) fn notify_fields<'f>(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        event: KeyEvent,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        self.change_counter.record(key.hashed.hash.raw());
        if !self.changes.wanted_classes.is_empty() {
            self.push_change(db, key, event);
            self.changes.push_fields(db, key.bytes, event, fields);
        }
    }

    /// Records that hash fields were removed, and the deletion of the key if none remain.
    #[inline]
    pub(crate) fn notify_fields_removed<'f>(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        event: KeyEvent,
        fields: impl Iterator<Item = &'f [u8]>,
    ) {
        self.change_counter.record(key.hashed.hash.raw());
        if !self.changes.wanted_classes.is_empty() {
            self.push_change(db, key, event);
            self.changes.push_fields(db, key.bytes, event, fields);
            if self.find_even_if_expired(db, key).is_none() {
                self.changes.push(db, key.bytes, KeyEvent::DEL);
            }
        }
    }

    /// Whether the changes may be propagated.
    pub(crate) fn wants_effects(&self) -> bool {
        self.changes.wanted_classes.contains(EventClass::INTERNAL)
    }

    /// Whether field-level events are enabled.
    pub(crate) fn wants_field_events(&self) -> bool {
        self.changes.wanted_classes.contains(EventClass::SUBKEYS)
    }

    /// Records an event for a key.
    #[inline]
    pub fn notify(&mut self, db: DbId, key: KeyRef<'_>, event: KeyEvent) {
        if event.class.intersects(EventClass::CHANGE.union(EventClass::INTERNAL)) {
            self.change_counter.record(key.hashed.hash.raw());
        }
        if !self.changes.wanted_classes.is_empty() {
            self.push_change(db, key, event);
        }
    }

    #[cold]
    fn push_change(&mut self, db: DbId, key: KeyRef<'_>, event: KeyEvent) {
        self.changes.push(db, key.bytes, event);
        if self.changes.wanted_classes.contains(EventClass::RESETS_IDLE_TIME)
            && event.class.intersects(EventClass::CHANGE.union(EventClass::INTERNAL))
            && event != KeyEvent::HEXPIRED
        {
            self.record_modification(db, key);
        }
    }

    /// Records that a new value replaced `old`, and whether the type changed.
    #[inline(always)]
    pub(crate) fn notify_overwrite(&mut self, db: DbId, key: KeyRef<'_>, old: Option<FoundKey>) {
        if let Some(old) = old
            && self
                .changes
                .wanted_classes
                .intersects(EventClass::OVERWRITTEN.union(EventClass::TYPE_CHANGED))
        {
            self.changes.push(db, key.bytes, KeyEvent::OVERWRITTEN);
            if self.find_even_if_expired(db, key).map(|found| self.type_name(found))
                != Some(self.type_name(old))
            {
                self.changes.push(db, key.bytes, KeyEvent::TYPE_CHANGED);
            }
        }
    }

    /// Records a removal from a value, and the deletion of the key if it is now empty.
    #[inline]
    pub(crate) fn notify_removal(&mut self, db: DbId, key: KeyRef<'_>, event: KeyEvent) {
        self.change_counter.record(key.hashed.hash.raw());
        if !self.changes.wanted_classes.is_empty() {
            self.push_change(db, key, event);
            if self.find_even_if_expired(db, key).is_none() {
                self.changes.push(db, key.bytes, KeyEvent::DEL);
            }
        }
    }

    /// Records an event for a key that is still in the index.
    #[inline]
    pub(crate) fn notify_found(
        &mut self,
        db: DbId,
        hashed: HashedKey,
        found: FoundKey,
        event: KeyEvent,
    ) {
        self.change_counter.record(hashed.hash.raw());
        if !self.changes.wanted_classes.is_empty() {
            self.changes.push(db, self.log.read_prefix(found.offset()).key(), event);
        }
    }

    /// Records an event for all keys of a database.
    pub(crate) fn notify_database(&mut self, db: DbId, event: KeyEvent) {
        self.change_counter.record_all();
        if !self.changes.wanted_classes.is_empty() {
            self.changes.push(db, b"", event);
        }
    }

    /// The number of pending changes.
    pub(crate) fn changes_len(&self) -> usize {
        self.changes.list.len()
    }

    /// Moves a range of changes to the end, to match the order of Redis' events.
    pub(crate) fn move_changes_to_end(&mut self, changes: Range<usize>) {
        self.changes.list[changes.start..].rotate_left(changes.len());
    }

    /// From now on, records only changes of these classes.
    pub fn set_recorded_events(&mut self, wanted: EventClass) {
        let own = EventClass::INDEXED | EventClass::RESETS_IDLE_TIME;
        self.changes.wanted_classes = (wanted - own) | (self.changes.wanted_classes & own);
    }

    /// Whether any changes are pending.
    #[inline]
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Moves the pending changes to the end of a list. Swaps the buffers if that is empty.
    pub fn take_changes(&mut self, into: &mut ChangeList) {
        self.changes.recorded_effect = None;
        if !into.is_empty() {
            let (start, list) = (into.keys.len(), self.changes.list.drain(..));
            into.list
                .extend(list.map(|(db, it, key)| (db, it, start + key.start..start + key.end)));
            return into.keys.append(&mut self.changes.keys);
        }
        into.wanted_classes = self.changes.wanted_classes;
        std::mem::swap(&mut self.changes, into);
        std::mem::swap(&mut self.changes.dirty_keys, &mut into.dirty_keys);
    }
}
