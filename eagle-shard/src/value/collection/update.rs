//! Crash-atomic changes that both set and remove entries, for unordered types whose values are
//! never empty. They keep the key's expiry.

use std::collections::BTreeMap;

use super::{EntryRef, RecordSizes, RewriteBase};
use crate::{
    call::{DbId, KeyRef},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    value::{CollectionType, elements::element_bytes_max, large_collection_id},
};

impl Shard {
    /// Like [`Self::put_entries`], but an empty value removes its entry. One entry must remain.
    pub(crate) fn update_entries<'p>(
        &mut self,
        type_info: &'static CollectionType,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<(), Error> {
        let Some(found) = old else {
            return self.overwrite_entries(type_info, (db, key), old, entries);
        };
        let view = self.entries(type_info, found)?;
        let Some(id) = large_collection_id(self.record(found)) else {
            if entries.clone().all(|(_, value)| !value.is_empty()) {
                return self.put_entries(type_info, db, key, old, entries).map(drop);
            }
            let owned = |(item, value): EntryRef<'_>| (item.to_vec(), value.to_vec());
            let mut all: BTreeMap<_, _> = view.packed_entries().map(owned).collect();
            all.extend(entries.map(owned));
            let all = all.iter().map(|(item, value)| (&item[..], &value[..]));
            return self.overwrite_entries(type_info, (db, key), Some(found), all);
        };
        // The caller has read the old entries, so nothing is prefetched.
        let sizes = entries.clone().map(|(item, value)| element_bytes_max(item, value));
        let sizes: RecordSizes = sizes.collect();
        self.reserve_records(sizes)?;
        let log = &mut self.log;
        log.begin_merged_group(sizes.bytes);
        self.collections.change(id, |elements| {
            for entry in entries {
                match entry {
                    (item, []) => elements.remove(log, item),
                    _ => elements.put_with(None, log, entry),
                };
            }
        });
        log.end_group();
        Ok(())
    }

    /// Replaces all entries with those of `entries` that have a value.
    pub(crate) fn overwrite_entries<'p>(
        &mut self,
        type_info: &'static CollectionType,
        key: (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<(), Error> {
        let base = (RewriteBase::Empty, old.and_then(|found| self.expiry(found)));
        let entries = entries.filter(|(_, value)| !value.is_empty());
        self.rewrite_with_entries(type_info, key, old, base, entries).map(drop)
    }
}
