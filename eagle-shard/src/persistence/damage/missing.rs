//! A key is *missing* if a snapshot has named it as damaged, in place of its value. It has no
//! record here, but to clients it is damaged too, so that nobody takes it for deleted.
//!
//! The pool does not have the list. The node stores it, and sets it again after a start.

use std::collections::BTreeSet;

use super::{DamagedKey, replaces_keys};
use crate::{
    call::{Call, DbId},
    shard::Shard,
};

/// The database of a missing key, and its name unless the damage has destroyed that.
pub type MissingKey = (u16, Option<Vec<u8>>);

/// The missing keys of a shard.
#[derive(Default)]
pub(super) struct MissingKeyList {
    /// Their databases have their stored numbers, which `SWAPDB` does not change.
    pub(super) keys: BTreeSet<MissingKey>,
    has_changed: bool,
}

impl Shard {
    /// Replaces the missing keys. Those that have a value by now are left out.
    pub fn set_missing_keys(&mut self, keys: Vec<MissingKey>) {
        let keys = keys.into_iter().filter(|(db, name)| {
            name.as_ref().is_none_or(|name| !self.has_index_entry(DbId(*db), name))
        });
        let keys = keys.map(|(db, name)| (self.databases.stored_db(db.into()), name));
        self.damage.missing.keys = keys.collect();
        self.note_missing_change();
    }

    /// The missing keys.
    pub fn missing_keys(&self) -> impl Iterator<Item = DamagedKey> {
        self.damage.missing.keys.iter().filter_map(|(stored_db, name)| {
            let db = DbId(self.database_index(*stored_db)? as u16);
            Some(DamagedKey { db, name: name.clone(), record: None })
        })
    }

    /// Whether they have changed since the last call.
    #[inline]
    pub fn take_missing_change(&mut self) -> bool {
        std::mem::take(&mut self.damage.missing.has_changed)
    }

    pub(crate) fn note_missing_change(&mut self) {
        self.damage.missing.has_changed = true;
        self.log.require_fetches(self.has_missing_keys());
    }

    #[inline]
    pub(crate) fn has_missing_keys(&self) -> bool {
        !self.damage.missing.keys.is_empty()
    }

    #[inline]
    pub(crate) fn is_key_missing(&self, db: DbId, name: &[u8]) -> bool {
        self.has_missing_keys()
            && self.damage.missing.keys.contains(&self.missing_entry(db, name))
            && !self.has_index_entry(db, name)
    }

    /// Forgets a key that is deleted or overwritten. Returns whether it was missing.
    pub(super) fn forget_missing_key(&mut self, db: DbId, name: &[u8]) -> bool {
        let entry = self.missing_entry(db, name);
        let was_missing = self.damage.missing.keys.remove(&entry);
        if was_missing {
            self.note_missing_change();
        }
        was_missing
    }

    /// Forgets the keys of a flushed database, or of all.
    pub(crate) fn flush_missing_keys(&mut self, db: Option<DbId>) {
        if self.has_missing_keys() {
            let flushed = db.map(|db| self.databases.stored_db(db.0.into()));
            self.damage.missing.keys.retain(|(db, _)| flushed.is_some_and(|it| it != *db));
            self.note_missing_change();
        }
    }

    /// Whether a primary's write has changed nothing but the intact part of a missing key. A
    /// replica skips it. Any other that needs the key fails, and so leads to a full sync.
    pub(super) fn skips_replayed_write(&self, call: &Call<'_>) -> bool {
        let (spec, args) = (call.spec, call.args);
        // The steps of a command on several shards count no lookups, or are in no Redis version.
        let is_whole = self.exec_options.counts_lookups && !spec.since.is_empty();
        self.has_missing_keys()
            && self.exec_options.ignores_limits
            && is_whole
            && spec.writes()
            && spec.keyspace_planner.is_none()
            && !spec.keys.is_empty()
            && !replaces_keys(spec, args)
            && spec.key_indices(args).all(|at| self.is_key_missing(call.db, &args[at]))
    }

    fn missing_entry(&self, db: DbId, name: &[u8]) -> MissingKey {
        (self.databases.stored_db(db.0.into()), Some(name.to_vec()))
    }

    /// Whether the index has a key's hash. This reads no record.
    fn has_index_entry(&self, db: DbId, name: &[u8]) -> bool {
        self.databases[usize::from(db.0)].key_index.find(self.key(name).hashed, |_| true).is_some()
    }
}

impl DamagedKey {
    /// The text of its [`AUX_MISSING`](crate::rdb::format::AUX_MISSING).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let name = self.name.iter().flat_map(|name| b" ".iter().chain(name));
        self.db.0.to_string().bytes().chain(name.copied()).collect()
    }

    /// Parses such a text.
    #[must_use]
    pub fn decode(text: &[u8]) -> Option<MissingKey> {
        let mut fields = text.splitn(2, |byte| *byte == b' ');
        let db = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        Some((db, fields.next().map(<[u8]>::to_vec)))
    }
}
