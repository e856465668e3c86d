//! What a lookup does with an expired key: a write removes it, and **a read removes nothing.**
//!
//! A read hides the key and lists it. The shard's owner removes the listed keys in a step of its
//! own, and active expiry takes those that the list has no room for.

use crate::{
    call::{Call, DbId, KeyRef},
    dash::HashedKey,
    memory::write_size::TOMBSTONE_BYTES_MAX,
    shard::Shard,
    spec::{KeyFlags, KeySpec},
};

/// The most keys, and the longest key, that are listed.
const HIDDEN_KEYS_MAX: usize = 1024;
const HIDDEN_KEY_BYTES_MAX: usize = 1024;

/// The expired keys that commands must leave.
#[derive(Debug, Default)]
pub(crate) struct ExpiredKeys {
    hidden: Vec<(DbId, Box<[u8]>)>,
    /// On a replica, for a write that has sources: its database, and the keys that it writes there.
    written: Option<(DbId, Vec<HashedKey>)>,
}

impl Shard {
    /// Whether the current command removes an expired key that it has found. If not, it is listed.
    #[cold]
    pub(crate) fn removes_or_hides(&mut self, db: DbId, key: KeyRef<'_>) -> bool {
        let ExpiredKeys { hidden, written } = &mut self.expired_keys;
        let is_source = |(own, keys): &(DbId, Vec<_>)| *own == db && !keys.contains(&key.hashed);
        if self.exec_options.removes_expired {
            return !(self.is_replica && written.as_ref().is_some_and(is_source));
        }
        if hidden.len() < HIDDEN_KEYS_MAX && key.bytes.len() <= HIDDEN_KEY_BYTES_MAX {
            hidden.push((db, key.bytes.into()));
        }
        false
    }

    /// Keeps a write on a replica from removing its sources, whose TTL the primary may have
    /// extended.
    #[inline]
    pub(crate) fn protect_sources(&mut self, Call { spec, args, db, .. }: &Call<'_>) {
        if self.is_replica {
            let is_source = |keys: &KeySpec| keys.access.contains(KeyFlags::RO);
            let written = spec.keys.iter().filter(|keys| !is_source(keys));
            let written = written.flat_map(|keys| keys.indices(*args));
            // `COPY` is a source and a destination. With one name, that is in another database.
            let is_copy = matches!(spec.keys, [source, _] if is_source(source));
            let written = written.filter(|at| !(is_copy && args.get(*at) == args.get(1)));
            let written = written.filter_map(|at| Some(self.key(args.get(at)?).hashed));
            self.expired_keys.written =
                spec.keys.iter().any(is_source).then(|| (*db, written.collect()));
        }
    }

    /// Whether reads have listed any keys.
    #[inline]
    #[must_use]
    pub fn has_hidden_keys(&self) -> bool {
        !self.expired_keys.hidden.is_empty()
    }

    /// Empties the list, and removes the keys that are still expired and whose hashes are accepted.
    /// Their events precede the pending ones, as `expired` precedes `keymiss` in Redis.
    #[cold]
    pub fn remove_hidden_keys(&mut self, may_remove: impl Fn(u64) -> bool) {
        let (earlier, checked) = (self.changes_len(), self.log.set_checks_reads(true));
        let options = std::mem::take(&mut self.exec_options);
        for (db, name) in std::mem::take(&mut self.expired_keys.hidden) {
            let key = self.key(&name);
            if may_remove(key.hashed.hash.raw())
                && (!self.has_cold_data() || self.plan_lookahead(|it| _ = it.fetch_key(db, key)))
                && (self.config.is_memory_only
                    || self.log.reserve_for_removal(name.len() + 2 * TOMBSTONE_BYTES_MAX).is_ok())
                && let Some(found) = self.find(db, key, self.now)
                && Self::is_expiring_hash(found)
            {
                self.remove_if_all_expired(db, key, found);
            }
        }
        self.exec_options = options;
        self.log.set_checks_reads(checked);
        self.move_changes_to_end(0..earlier);
    }

    /// A number that grows with each expiry. With several shards, it does so with each change.
    #[inline]
    #[must_use]
    pub fn change_mark(&self) -> u64 {
        self.stats.expired + self.stats.expired_fields + u64::from(self.change_counter.count())
    }
}
