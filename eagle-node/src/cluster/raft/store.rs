//! The cluster state file: the node's identity and its Raft log. It is a redb database, and each
//! change is one transaction.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `facts` | `format`, `identity` | JSON |
//! | `facts` | `hard state`, `snapshot` | protobuf, as raft-rs defines it |
//! | `log` | index of an entry | protobuf |

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use protobuf::Message;
use redb::{Database, DatabaseError, ReadableDatabase as _, ReadableTable as _, TableDefinition};

use super::store_file::Medium;
use crate::cluster::{Identity, Kept, Write};

const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The format version of this file.
const FORMAT: &[u8] = b"1";
/// The page cache size. The file is small, and is only read at startup.
const CACHE_BYTES: usize = 256 << 10;

/// The cluster state file. See the [module](self).
#[derive(Debug)]
pub(crate) struct Store {
    path: PathBuf,
    /// `None` after an error, because redb must then reopen the file.
    database: Option<Database>,
    /// A sync has failed.
    has_failed: Arc<AtomicBool>,
}

/// The reason why a write failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It can be retried. The disk may be full, for example.
    Once(String),
    /// The state on disk is unknown until the node restarts.
    ForGood(String),
}

impl Refusal {
    /// The reason.
    pub(crate) fn why(self) -> String {
        match self {
            Self::Once(why) | Self::ForGood(why) => why,
        }
    }
}

fn open(path: &Path, has_failed: &Arc<AtomicBool>) -> Result<Database, String> {
    let name = path.display();
    let medium = Medium::open(path, has_failed)
        .map_err(|error| format!("'{name}' cannot be opened: {error}"))?;
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).create_with_backend(medium).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => {
            format!("'{name}' is in use by another node: give each node a folder of its own")
        }
        error => format!("'{name}' cannot be opened: {error}"),
    })
}

impl Store {
    /// Opens the file. Returns the stored state, if there is any.
    pub(crate) fn open(path: &Path) -> Result<(Self, Option<(Identity, Kept)>), String> {
        let has_failed = Arc::default();
        let database = Some(open(path, &has_failed)?);
        let store = Self { path: path.to_path_buf(), database, has_failed };
        let kept =
            store.read().map_err(|why| format!("'{}' cannot be read: {why}", path.display()))?;
        Ok((store, kept))
    }

    fn read(&self) -> Result<Option<(Identity, Kept)>, Box<dyn std::error::Error>> {
        let database = self.database.as_ref().expect("it was just opened");
        let transaction = database.begin_read()?;
        let facts = match transaction.open_table(FACTS) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            facts => facts?,
        };
        if facts.get("format")?.is_none_or(|format| format.value() != FORMAT) {
            return Err("it is of a newer release".into());
        }
        let Some(identity) = facts.get("identity")? else { return Ok(None) };
        let identity: Identity = serde_json::from_slice(identity.value())?;
        let mut kept = Kept::default();
        if let Some(hard) = facts.get("hard state")? {
            kept.hard.merge_from_bytes(hard.value())?;
        }
        if let Some(snapshot) = facts.get("snapshot")? {
            kept.snapshot.merge_from_bytes(snapshot.value())?;
        }
        for entry in transaction.open_table(LOG)?.iter()? {
            let mut read = raft::eraftpb::Entry::default();
            read.merge_from_bytes(entry?.1.value())?;
            kept.entries.push(read);
        }
        Ok(Some((identity, kept)))
    }

    /// Writes a change durably. After an error it may or may not be on disk.
    pub(crate) fn write(&mut self, write: &Write) -> Result<(), Refusal> {
        if *write == Write::default() {
            return Ok(());
        }
        let name = self.path.display();
        if self.has_failed.load(Ordering::Acquire) {
            return Err(Refusal::ForGood(format!("'{name}' could not be synced")));
        }
        let database = match self.database.take() {
            Some(database) => Ok(database),
            None => open(&self.path, &self.has_failed),
        };
        let written = database.and_then(|database| {
            let changed = change(&database, write);
            if changed.is_ok() || self.has_failed.load(Ordering::Acquire) {
                // Its lock keeps other processes out.
                self.database = Some(database);
            }
            changed.map_err(|error| format!("'{name}' cannot be written: {error}"))
        });
        written.map_err(|why| match self.has_failed.load(Ordering::Acquire) {
            true => Refusal::ForGood(format!("{why}. Start the node again")),
            false => Refusal::Once(why),
        })
    }
}

fn change(database: &Database, write: &Write) -> Result<(), redb::Error> {
    let bytes = |message: &dyn Message| message.write_to_bytes().expect("a whole message");
    let transaction = database.begin_write()?;
    {
        let mut facts = transaction.open_table(FACTS)?;
        let mut log = transaction.open_table(LOG)?;
        facts.insert("format", FORMAT)?;
        if let Some(identity) = &write.identity {
            facts.insert("identity", &*serde_json::to_vec(identity).expect("plain data"))?;
        }
        if let Some(kept) = &write.begins {
            log.retain(|_, _| false)?;
            facts.insert("hard state", &*bytes(&kept.hard))?;
            facts.insert("snapshot", &*bytes(&kept.snapshot))?;
            for entry in &kept.entries {
                log.insert(entry.index, &*bytes(entry))?;
            }
        }
        let change = &write.log;
        if let Some(snapshot) = &change.snapshot {
            let index = snapshot.get_metadata().index;
            log.retain(|entry, _| !change.is_received && entry > index)?;
            facts.insert("snapshot", &*bytes(snapshot))?;
        }
        if let Some(first) = change.entries.first() {
            log.retain_in(first.index.., |_, _| false)?;
        }
        for entry in &change.entries {
            log.insert(entry.index, &*bytes(entry))?;
        }
        if let Some(hard) = &change.hard {
            facts.insert("hard state", &*bytes(hard))?;
        }
    }
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;
    use crate::cluster::{Home, LogWrite, found};

    fn entries(indexes: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
        indexes
            .map(|index| Entry { index, term, data: vec![1].into(), ..Entry::default() })
            .collect()
    }

    #[test]
    fn the_file_holds_what_memory_holds() {
        // After each change, a restarted node finds the same state as the member's in-memory copy.
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("nodes.conf");
        let (mut store, found_nothing) = Store::open(&path).expect("a new file");
        assert_eq!(found_nothing, None);
        let (identity, mut kept) = found(None, &Home::default(), &mut fastrand::Rng::with_seed(1));
        let begins = Write {
            identity: Some(identity.clone()),
            begins: Some(kept.clone()),
            ..Write::default()
        };
        store.write(&begins).expect("written");
        let hard = Some(HardState { term: 3, vote: 7, commit: 4, ..HardState::default() });
        let mut snapshot = kept.snapshot.clone();
        snapshot.mut_metadata().index = 3;
        let changes = [
            LogWrite { entries: entries(2..9, 1), ..LogWrite::default() },
            LogWrite { entries: entries(5..7, 2), hard, ..LogWrite::default() },
            LogWrite { snapshot: Some(snapshot.clone()), ..LogWrite::default() },
            LogWrite { snapshot: Some(snapshot), is_received: true, ..LogWrite::default() },
        ];
        for log in changes {
            kept.write(&log);
            store.write(&Write { log, ..Write::default() }).expect("written");
            drop(store);
            let (again, found) = Store::open(&path).expect("the same file");
            assert_eq!(found, Some((identity.clone(), kept.clone())));
            store = again;
        }
        assert_eq!(kept.entries, []);
        let taken = Store::open(&path).map(|_| ()).expect_err("one node a file");
        assert!(taken.contains("in use by another node"), "{taken}");
    }

    #[test]
    fn a_failed_sync_is_final() {
        // A later sync proves nothing. After a restart, writes work again.
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("nodes.conf");
        let (mut store, _) = Store::open(&path).expect("a new file");
        let (identity, kept) = found(None, &Home::default(), &mut fastrand::Rng::with_seed(1));
        let write = Write { identity: Some(identity), begins: Some(kept), ..Write::default() };
        assert_eq!(store.write(&write), Ok(()));
        store.has_failed.store(true, Ordering::Release);
        assert!(matches!(store.write(&write), Err(Refusal::ForGood(_))));
        assert!(Store::open(&path).is_err(), "others stay away");
        drop(store);
        let (mut store, kept) = Store::open(&path).expect("the same file");
        assert!(kept.is_some() && store.write(&write).is_ok());
    }

    #[test]
    fn a_file_of_redis_is_refused() {
        // Redis stores text in a file of the same name.
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("nodes.conf");
        std::fs::write(&path, "vars currentEpoch 0 lastVoteEpoch 0\n".repeat(200)).expect("a file");
        assert!(Store::open(&path).is_err());
        assert!(
            std::fs::read_to_string(&path).expect("text").starts_with("vars"),
            "and it is left alone"
        );
    }
}
