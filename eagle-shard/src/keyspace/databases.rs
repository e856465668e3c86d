//! The databases of a shard. Clients may select thousands, but only those up to the highest one
//! ever written are allocated.
//!
//! Each *commit* (the end of a batch of writes) reports the size of the indexes. To keep that cheap
//! with many databases, it measures the first ones and samples the others in rotation.

use std::ops::{Deref, DerefMut, Index, IndexMut};

use crate::keyspace::Database;

/// Databases that are allocated from the start: Redis' default number.
const PREALLOCATED_DBS: usize = 16;

/// All selectable databases. Dereferences to the slice of allocated ones.
pub(crate) struct DatabaseList {
    list: Vec<Database>,
    /// The number of selectable databases.
    count: usize,
    /// Stands in for databases that are not allocated yet.
    empty: Database,
    /// The next database to sample, after the first ones.
    next: usize,
    /// Index memory of the databases after the first ones, as last sampled.
    other_bytes: usize,
    /// The largest of the databases after the first ones, as last sampled.
    other_largest: usize,
}

impl DatabaseList {
    pub(crate) fn new(count: u16) -> Self {
        let count = usize::from(count);
        let mut databases = Self {
            list: Vec::new(),
            count,
            empty: Database::new(0),
            next: PREALLOCATED_DBS,
            other_bytes: 0,
            other_largest: PREALLOCATED_DBS,
        };
        databases.ensure_allocated(PREALLOCATED_DBS.min(count));
        databases
    }

    /// Samples some of the databases after the first ones. Call it before each commit.
    #[inline]
    pub(crate) fn sample_sizes(&mut self) {
        if self.list.len() > PREALLOCATED_DBS {
            self.sample_next(PREALLOCATED_DBS.min(self.list.len() - PREALLOCATED_DBS));
        }
    }

    fn sample_next(&mut self, databases: usize) {
        for _ in 0..databases {
            let keys = self[self.other_largest].key_index.len();
            let database = &mut self.list[self.next];
            let bytes = database.key_index.bytes();
            self.other_bytes += bytes;
            self.other_bytes -= std::mem::replace(&mut database.sampled_index_bytes, bytes);
            if database.key_index.len() > keys {
                self.other_largest = self.next;
            }
            self.next =
                if self.next + 1 == self.list.len() { PREALLOCATED_DBS } else { self.next + 1 };
        }
    }

    /// Memory of all indexes in bytes.
    pub(crate) fn index_bytes(&self) -> usize {
        let first =
            self.list.iter().take(PREALLOCATED_DBS).map(|database| database.key_index.bytes());
        first.sum::<usize>() + self.other_bytes
    }

    /// The database with most keys.
    pub(crate) fn largest(&self) -> Option<&Database> {
        let first = self.list.iter().take(PREALLOCATED_DBS);
        first
            .chain(self.list.get(self.other_largest))
            .max_by_key(|database| database.key_index.len())
    }

    /// Swaps two databases.
    pub(crate) fn swap_databases(&mut self, one: usize, other: usize) {
        self.ensure_allocated(one.max(other) + 1);
        self.list.swap(one, other);
        self.other_bytes = 0;
        self.list.iter_mut().for_each(|database| database.sampled_index_bytes = 0);
        self.sample_next(self.list.len().saturating_sub(PREALLOCATED_DBS));
    }

    /// Ensures that the first `len` databases are allocated.
    #[cold]
    pub(crate) fn ensure_allocated(&mut self, len: usize) {
        assert!(len <= self.count, "clients may not select database {}", len - 1);
        let stored_dbs = self.list.len()..len;
        self.list.extend(stored_dbs.map(|stored_db| Database::new(stored_db as u16)));
    }

    /// The database number stored in the records of a database. It differs from its index after
    /// `SWAPDB`.
    #[inline]
    pub(crate) fn stored_db(&self, db: usize) -> u16 {
        self.list.get(db).map_or(db as u16, |database| database.stored_db)
    }

    /// The index of the database whose records carry this stored number.
    #[inline]
    pub(crate) fn index_of_stored_db(&self, stored_db: u16) -> Option<usize> {
        let own = usize::from(stored_db);
        match self.list.get(own) {
            Some(database) if database.stored_db == stored_db => Some(own),
            Some(_) => self.list.iter().position(|database| database.stored_db == stored_db),
            None => (own < self.count).then_some(own),
        }
    }
}

impl Index<usize> for DatabaseList {
    type Output = Database;

    #[inline]
    fn index(&self, db: usize) -> &Database {
        self.list.get(db).unwrap_or(&self.empty)
    }
}

impl IndexMut<usize> for DatabaseList {
    #[inline]
    fn index_mut(&mut self, db: usize) -> &mut Database {
        if db >= self.list.len() {
            self.ensure_allocated(db + 1);
        }
        &mut self.list[db]
    }
}

impl Deref for DatabaseList {
    type Target = [Database];

    #[inline]
    fn deref(&self) -> &[Database] {
        &self.list
    }
}

impl DerefMut for DatabaseList {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Database] {
        &mut self.list
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dash::{HashedKey, IndexEntry};

    #[test]
    fn only_used_databases_are_allocated() {
        // A thousand databases take no more memory than sixteen until one is written. Each has its
        // own space, allocated or not.
        let mut databases = DatabaseList::new(1000);
        assert!(databases.len() == PREALLOCATED_DBS && databases[999].key_index.is_empty());
        assert_eq!([3, 999].map(|db| databases.stored_db(db)), [3, 999]);
        assert_eq!(
            [3, 999, 1000].map(|stored_db| databases.index_of_stored_db(stored_db)),
            [Some(3), Some(999), None]
        );
        databases[500].expiring_keys = 1;
        assert_eq!(
            (databases.len(), databases[500].expiring_keys, databases[501].expiring_keys),
            (501, 1, 0)
        );
        databases.swap_databases(500, 3);
        assert_eq!(
            [3, 500].map(|stored_db| databases.index_of_stored_db(stored_db)),
            [Some(500), Some(3)]
        );
        assert_eq!(DatabaseList::new(4).len(), 4);
    }

    #[test]
    fn sampling_eventually_finds_the_largest_database() {
        // Each call samples sixteen of a thousand databases. After enough calls, the largest one
        // and the total memory are known, and swapped databases are counted once.
        let mut databases = DatabaseList::new(1000);
        let insert = |databases: &mut DatabaseList, db: usize, keys: u64| {
            for number in 0..keys {
                let hashed = HashedKey::of_key(1, &number.to_le_bytes());
                databases[db].key_index.insert(hashed, IndexEntry::new(number + 1, 0), |_| None);
            }
        };
        insert(&mut databases, 3, 10);
        insert(&mut databases, 999, 100);
        let all = |databases: &DatabaseList| {
            databases.iter().map(|one| one.key_index.bytes()).sum::<usize>()
        };
        assert_eq!(databases.largest().map(|largest| largest.stored_db), Some(3));
        (0..1000 / PREALLOCATED_DBS).for_each(|_| databases.sample_sizes());
        assert_eq!(databases.largest().map(|largest| largest.stored_db), Some(999));
        assert_eq!(databases.index_bytes(), all(&databases));
        databases.swap_databases(3, 999);
        assert_eq!(databases.largest().map(|largest| largest.stored_db), Some(999));
        assert_eq!(databases.index_bytes(), all(&databases));
    }
}
