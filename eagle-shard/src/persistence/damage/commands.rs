//! Commands on damaged keys. One that needs a damaged record fails before it changes anything. One
//! that *replaces* its keys, whatever their values were, runs as if such a key did not exist, and
//! the key's old entry is dropped.
//!
//! The index has only 22 bits of a key's hash besides its position. That identifies the entry if
//! the name cannot be recovered from the record.

use eagle_pmem::{PoolOffset, RecordKind, RecordParts};
use eagle_resp::Args;

use crate::{
    call::{Call, DbId, KeyRef},
    dash::{HashedKey, IndexEntry},
    error::Error,
    keyspace::{change::KeyEvent, flush::LazyFreeItem, offset_of},
    shard::Shard,
    spec::{CommandSpec, CommandTraits},
    tiering::READ_FAILED,
    value::ValueType,
};

/// Whether a command replaces its keys.
pub(crate) fn replaces_keys(spec: &CommandSpec, args: Args<'_>) -> bool {
    let is = |index: usize, option: &str| args[index].eq_ignore_ascii_case(option.as_bytes());
    let mut options = usize::from(spec.arity.unsigned_abs())..args.len();
    if spec.traits.contains(CommandTraits::REPLACES_BY_DEFAULT) {
        options.step_by(2).all(|at| ["ex", "px", "exat", "pxat"].iter().any(|name| is(at, name)))
    } else if spec.traits.contains(CommandTraits::REPLACES_ON_REQUEST) {
        options.any(|at| is(at, "replace"))
    } else {
        spec.traits.contains(CommandTraits::REPLACES_KEYS)
    }
}

impl Shard {
    /// Runs a handler while some records are cold or unverified. A handler cannot fail at a read,
    /// so its records are verified first, also on the paths that do not fetch them.
    #[cold]
    pub(crate) fn run_verified(
        &mut self,
        call: &mut Call<'_>,
        run: impl FnOnce(&mut Self, &mut Call<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (spec, args, db, now) = (call.spec, call.args, call.db, call.now);
        if !self.log.take_blocking_reads() && !self.log.has_unverified_data() {
            return run(self, call);
        }
        if self.skips_replayed_write(call) {
            call.reply.ok();
            return Ok(());
        }
        self.log.set_checks_reads(false);
        if !self.log.verify_plan(|| self.fetch_for_command(spec, args, db, now)) {
            return Err(Error::Message(READ_FAILED));
        }
        let may_change_damage = (self.log.has_damage() || self.has_missing_keys()) && spec.writes();
        let replaces = may_change_damage && replaces_keys(spec, args);
        let keys =
            spec.key_indices(args).filter(|_| may_change_damage).map(|at| self.key(&args[at]));
        let keys: Vec<_> = keys.map(|key| (key, self.damaged_record_of(db, key))).collect();
        self.log.set_checks_reads(!replaces);
        run(self, call)?;
        for (key, damaged) in keys {
            if replaces {
                self.forget_missing_key(db, key.bytes);
            }
            match (self.intact_record_of(db, key), damaged.filter(|_| replaces)) {
                (Some(_), Some(record)) => self.drop_damaged_key(db, key, record),
                // Its new expiry has already passed.
                (None, Some(_)) => _ = self.delete_damaged_key(db, key)?,
                // A value with a damaged part may have been renamed.
                (Some(head), None) => self.list_if_part_is_damaged(self.log.read(head), false),
                (None, None) => {}
            }
        }
        Ok(())
    }

    /// Whether a record is damaged. It is verified now if it is in memory.
    pub(crate) fn is_record_lost(&self, offset: PoolOffset) -> bool {
        self.log.has_unverified_data()
            && self.log.try_read(offset).is_none()
            && self.log.is_damaged(offset)
    }

    /// The record of a key, if it is intact and in memory.
    fn intact_record_of(&self, db: DbId, key: KeyRef<'_>) -> Option<PoolOffset> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let has_key =
            |entry| self.log.try_read(offset_of(entry)).is_some_and(|it| it.key() == key.bytes);
        key_index.find(key.hashed, has_key).map(|pos| offset_of(key_index.entry(pos)))
    }

    /// The record of a key, if it is damaged.
    #[cold]
    pub(crate) fn damaged_record_of(&self, db: DbId, key: KeyRef<'_>) -> Option<PoolOffset> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let may_have_key = |record| {
            self.is_record_lost(record)
                && self.recover_name(key_index, record).is_none_or(|name| name == key.bytes)
        };
        let pos = key_index.find(key.hashed, |entry| may_have_key(offset_of(entry)))?;
        self.intact_record_of(db, key).is_none().then(|| offset_of(key_index.entry(pos)))
    }

    /// Lists a key of a command that has failed, if it is the damaged one.
    #[cold]
    pub(crate) fn list_if_damaged(&self, db: DbId, key: KeyRef<'_>) {
        if let Some(head) = self.intact_record_of(db, key) {
            self.list_if_part_is_damaged(self.log.read(head), true);
        } else if let Some(record) = self.damaged_record_of(db, key) {
            self.list_damaged_entry(&self.databases[usize::from(db.0)], record, Some(key.bytes));
        }
    }

    /// Deletes a key if its own record is damaged or missing, and returns whether it is.
    #[cold]
    pub(crate) fn delete_damaged_key(&mut self, db: DbId, key: KeyRef<'_>) -> Result<bool, Error> {
        if self.forget_missing_key(db, key.bytes) {
            self.notify(db, key, KeyEvent::DEL);
            return Ok(true);
        }
        let Some(record) = self.damaged_record_of(db, key) else { return Ok(false) };
        // Replay treats the tombstones of all kinds of keys alike.
        let tombstone = RecordParts {
            db: self.databases.stored_db(db.0.into()),
            tag: RecordKind::String as u8,
            ..RecordParts::new(RecordKind::Tombstone, key.bytes, &[])
        };
        self.log.reserve_for_removal(tombstone.bytes()).map_err(|_| Error::Message(READ_FAILED))?;
        self.log.append_custom_tombstone(&tombstone);
        self.drop_damaged_key(db, key, record);
        self.notify(db, key, KeyEvent::DEL);
        Ok(true)
    }

    /// Drops the old entry of a key, and what was derived from its value.
    fn drop_damaged_key(&mut self, db: DbId, key: KeyRef<'_>, record: PoolOffset) {
        self.drop_damaged_entry(db.0.into(), key.hashed, record);
        self.relations.labels.remove(self.databases.stored_db(db.0.into()), key.bytes);
        self.index_relations(db, key);
    }

    /// Removes the entry of a damaged record that a newer one supersedes. Returns whether a lookup
    /// of this hash finds such an entry.
    pub(crate) fn drop_damaged_entry(
        &mut self,
        db: usize,
        hashed: HashedKey,
        record: PoolOffset,
    ) -> bool {
        let key_index = &mut self.databases[db].key_index;
        let pos = key_index.find(hashed, |entry| offset_of(entry) == record);
        let entry = pos.map(|pos| key_index.remove(pos, hashed));
        entry.inspect(|entry| self.discard_damaged_record(db, *entry)).is_some()
    }

    /// Accounts for the damaged record of an entry that was removed from the index.
    pub(crate) fn discard_damaged_record(&mut self, db: usize, entry: IndexEntry) {
        self.databases[db].expiring_keys -= usize::from(entry.has_expiry());
        self.damage.keys.get_mut().remove(&offset_of(entry));
        self.log.note_damaged_death(offset_of(entry));
        self.lazy_free.push(LazyFreeItem::RecordOffsets(vec![entry.offset()]));
        if entry.tag() != ValueType::String.tag() {
            self.request_orphan_search();
        }
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    #[test]
    fn each_form_of_restore_replaces_its_key_on_request() {
        // `MIGRATE` sends `RESTORE-ASKING` in a cluster.
        for name in ["restore", "restore-asking"] {
            let spec = crate::command::all_commands().find(|spec| spec.name == name).unwrap();
            let replaces = ["REPLACE", "ABSTTL"].map(|option| {
                let args: OwnedArgs =
                    [name, "key", "0", "payload", option].into_iter().map(str::as_bytes).collect();
                replaces_keys(spec, args.as_args())
            });
            assert_eq!(replaces, [true, false], "{name}");
        }
    }
}
