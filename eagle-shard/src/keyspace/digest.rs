//! Dataset digests for `DEBUG DIGEST` and `DEBUG DIGEST-VALUE`: 20 bytes that depend only on the
//! data, not on write order or encoding.
//!
//! Ordered data is mixed (the running digest is hashed again), and unordered data is combined by
//! XOR. The hashed bytes and their order match those of Redis, so a Redis with the same keys has
//! the same digest. Expired keys are excluded. Servers differ in the text of scores and in
//! expiring fields, so those follow `rdb-target`.

mod rounds;

use std::{fmt, ops::ControlFlow};

use eagle_resp::number::{F64_TEXT_MAX, format_f64_shortest};
use sha1::{Digest as _, Sha1};

pub(crate) use self::rounds::PendingDigests;
use crate::{
    call::{DbId, UnixMs},
    keyspace::FoundKey,
    rdb::RdbTarget,
    shard::Shard,
    spec::DataType,
    value::{
        self, CollectionType, CollectionView, EntryRef, decode_score,
        order::{ElementOrder, format_17g},
        packed::PackedItems,
        stream::StreamId,
    },
};

/// Redis' type number for strings.
const STRING: u32 = 0;

/// A digest of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataDigest([u8; 20]);

impl DataDigest {
    /// Adds an item whose order does not matter.
    pub fn combine(&mut self, bytes: &[u8]) {
        self.merge(Self(Sha1::digest(bytes).into()));
    }

    /// Adds a digest that was computed separately.
    pub fn merge(&mut self, other: Self) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own ^= other;
        }
    }

    /// Adds the next item of a sequence.
    pub fn mix(&mut self, bytes: &[u8]) {
        self.mix_hashed(Self(Sha1::digest(bytes).into()));
    }

    /// The same with the item's hash.
    fn mix_hashed(&mut self, hash: Self) {
        self.merge(hash);
        self.0 = Sha1::digest(self.0).into();
    }

    /// This digest with the type of a key's value mixed in.
    fn with_type_of(mut self, found: FoundKey) -> Self {
        let type_info = found.value_type().collection_type();
        self.mix(&type_info.map_or(STRING, |type_info| type_info.redis_type).to_be_bytes());
        self
    }

    /// Combines the digests of the non-empty databases, given in ascending order.
    #[must_use]
    pub fn from_databases(databases: impl IntoIterator<Item = (DbId, Self)>) -> Self {
        let mut all = Self::default();
        for (db, digest) in databases {
            all.mix(&u32::from(db.0).to_be_bytes());
            all.merge(digest);
        }
        all
    }
}

impl fmt::Display for DataDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Shard {
    /// The digest of a database. Reads all of its keys.
    #[must_use]
    pub fn digest(&self, db: DbId, now: UnixMs) -> DataDigest {
        if let Some(digest) = self.pending_scans().digests.take_database(db) {
            return digest;
        }
        let mut all = DataDigest::default();
        for (pos, entry) in self.databases[usize::from(db.0)].key_index.iter() {
            let found = FoundKey::new(&self.log, pos, entry);
            if let Some(mut digest) = self.start_key_digest(found, now) {
                self.digest_value(found, now, &mut digest);
                all.combine(&digest.0);
            }
        }
        all
    }

    /// The digest of a key's name. `None` if the key or all of its fields have expired.
    fn start_key_digest(&self, found: FoundKey, now: UnixMs) -> Option<DataDigest> {
        if self.has_expired(found, now)
            || self.hash_at(found, now).is_some_and(|hash| hash.len() == 0)
        {
            return None;
        }
        let mut digest = DataDigest::default();
        digest.mix(self.record(found).key());
        Some(digest)
    }

    /// The digest of a key's value and of whether it has an expiry.
    #[must_use]
    pub fn value_digest(&self, found: FoundKey) -> DataDigest {
        let mut digest = DataDigest::default();
        self.digest_value(found, self.now, &mut digest);
        digest
    }

    /// A hash with expiring fields, as clients see it at `now`.
    fn hash_at(&self, found: FoundKey, now: UnixMs) -> Option<CollectionView<'_>> {
        self.entries(&value::EXPIRING_HASH, found).ok().map(|hash| hash.visible_at(now))
    }

    fn digest_value(&self, found: FoundKey, now: UnixMs, digest: &mut DataDigest) {
        let id = self.record(found).id();
        let planned = id.and_then(|id| self.pending_scans().digests.take_value(id, *digest));
        *digest = planned.unwrap_or_else(|| self.digest_content(found, now, *digest));
        if self.expiry(found).is_some() {
            digest.combine(b"!!expire!!");
        }
    }

    /// A digest with the type and the content of a value added.
    fn digest_content(&self, found: FoundKey, now: UnixMs, start: DataDigest) -> DataDigest {
        let mut digest = start.with_type_of(found);
        let target = self.value_defaults.rdb_target;
        if let Ok(string) = self.string(found) {
            digest.mix(&string.to_vec());
        } else if let Ok(stream) = self.stream(Some(found)) {
            // All entries, forwards.
            stream.range(StreamId::ZERO, StreamId::MAX, false, |id, fields| {
                digest_stream_entry(id, fields.iter(), &mut digest);
                ControlFlow::Continue(())
            });
        } else if let Some(hash) = self.hash_at(found, now) {
            hash.for_each_with_expiry(|entry, time| {
                digest_entry(&value::HASH, entry, time.is_some(), target, &mut digest);
            });
        } else if let Some(type_info) = found.value_type().collection_type()
            && let Ok(entries) = self.entries(type_info, found)
        {
            // The entry of a list in one record is only the item.
            let is_item = type_info.items_per_entry == 1 && !entries.is_multi_record();
            let mut state = 0;
            entries.for_each(|(item, value)| {
                let entry = (item, if is_item { item } else { value });
                digest_next_entry(type_info, entry, target, &mut state, &mut digest);
            });
        }
        digest
    }
}

fn digest_stream_entry<'f>(
    id: StreamId,
    fields: impl Iterator<Item = &'f [u8]>,
    digest: &mut DataDigest,
) {
    digest.mix(format!("{}.{}", id.ms, id.seq).as_bytes());
    fields.for_each(|item| digest.mix(item));
}

/// Adds the next entry of a collection without expiring fields. `state` is that of a native type.
fn digest_next_entry(
    type_info: &CollectionType,
    entry: EntryRef<'_>,
    target: Option<RdbTarget>,
    state: &mut u64,
    digest: &mut DataDigest,
) {
    match DataType::of_value(type_info.value_type).and_then(DataType::native) {
        Some(native) => (native.digest)(entry, state, digest),
        None => digest_entry(type_info, entry, false, target, digest),
    }
}

/// Adds an entry of a collection. That of a list is a position and the item.
fn digest_entry(
    type_info: &CollectionType,
    (item, value): EntryRef<'_>,
    has_expiry: bool,
    target: Option<RdbTarget>,
    digest: &mut DataDigest,
) {
    match (type_info.element_order, type_info.items_per_entry) {
        // The order of its items is part of a list or stream.
        (ElementOrder::Position, 1) => return digest.mix(value),
        _ if type_info.value_type == value::STREAM.value_type => {
            return digest_stream_entry(
                StreamId::from_bytes(item),
                PackedItems::from(value, 0),
                digest,
            );
        }
        (_, 1) => return digest.combine(item),
        _ => {}
    }
    let mut pair = DataDigest::default();
    pair.mix(item);
    match type_info.element_order {
        ElementOrder::Score if target.is_some_and(RdbTarget::prints_17_digits) => {
            pair.mix(format_17g(decode_score(value)).as_bytes());
        }
        ElementOrder::Score => {
            pair.mix(format_f64_shortest(decode_score(value), &mut [0; F64_TEXT_MAX]).as_bytes());
        }
        _ => pair.mix(value),
    }
    if has_expiry && !target.is_some_and(|target| target.is_valkey) {
        pair.combine(b"!!hexpire!!");
    }
    digest.combine(&pair.0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{shard::ShardConfig, value::StringEncoding};

    #[test]
    fn digests_are_those_of_redis() {
        // Recorded from redis-server 7.0.15: SET k hello, SET n 12, SET e x EX 1000 in database 0,
        // SET k other in 3.
        let mut shard = Shard::new(ShardConfig::default()).unwrap();
        let now = UnixMs(1_700_000_000_000);
        let mut set = |db: u16, key: &[u8], value: &[u8], expiry: Option<UnixMs>| {
            let key = shard.key(key);
            shard.put_string(DbId(db), key, None, value, expiry, StringEncoding::Auto).unwrap();
        };
        set(0, b"k", b"hello", None);
        set(0, b"n", b"12", None);
        set(0, b"e", b"x", Some(UnixMs(now.0 + 1_000_000)));
        set(3, b"k", b"other", None);
        let digest =
            DataDigest::from_databases([0, 3].map(|db| (DbId(db), shard.digest(DbId(db), now))));
        assert_eq!(digest.to_string(), "fb8f0f67cdfcf9c257398bd6e9eda4183e0ca28f");
        let found = shard.find(DbId(0), shard.key(b"k"), now).unwrap();
        assert_eq!(
            shard.value_digest(found).to_string(),
            "36b23a1456b2dce2c3ed252c456761301dba8060"
        );
        let late = UnixMs(now.0 + 2_000_000);
        assert_ne!(
            shard.digest(DbId(0), now),
            shard.digest(DbId(0), late),
            "expired keys are excluded"
        );
    }
}
