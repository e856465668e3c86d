//! The cluster state file: the node's identity and its Raft log. It is a redb database, and each
//! change is one transaction.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `facts` | `format`, `identity` | JSON |
//! | `facts` | `hard state`, `snapshot` | protobuf, as raft-rs defines it |
//! | `facts` | `node key` | the 32 bytes of the private key |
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

use super::store_file::StoreBackend;
use crate::{
    cluster::{NodeIdentity, PersistedLog, StateWrite, StoreError},
    file_ops,
    release::FeatureVersion,
    topology::NodeKey,
};

const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The page cache size. The file is small, and is only read at startup.
const CACHE_BYTES: usize = 256 << 10;

/// The cluster state file. See the [module](self).
#[derive(Debug)]
pub(crate) struct ClusterStore {
    path: PathBuf,
    /// `None` after an error, because redb must then reopen the file.
    database: Option<Database>,
    /// A sync has failed.
    has_sync_failed: Arc<AtomicBool>,
    /// The format version in the file, and the one that the next write stores.
    stored_format: u32,
    format: u32,
    /// A file without a key gets a new one with its next write, and so before it is announced.
    pub(crate) node_key: Arc<NodeKey>,
}

fn open(path: &Path, has_sync_failed: &Arc<AtomicBool>) -> Result<Database, StoreError> {
    // A plain file that sets `has_sync_failed` when a sync fails.
    let backend = StoreBackend::open(path, has_sync_failed)
        .map_err(|error| StoreError::Open(path.to_path_buf(), error))?;
    let mut builder = Database::builder();
    // Otherwise redb verifies its checksums only after a crash.
    builder.set_check_integrity_on_open(true);
    builder.set_cache_size(CACHE_BYTES).create_with_backend(backend).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse(path.to_path_buf()),
        _ if has_redis_format(path) => StoreError::RedisFormat(path.to_path_buf()),
        error => StoreError::OpenDatabase(path.to_path_buf(), Box::new(error)),
    })
}

/// Recognizes Redis' text, so that nobody is told to remove a damaged file with a node's votes.
fn has_redis_format(path: &Path) -> bool {
    matches!(file_ops::is_file(path), Ok(true))
        && std::fs::read_to_string(path).is_ok_and(|text| text.contains("vars currentEpoch "))
}

/// Checks that a node could open this file. That writes to it, so a copy is opened.
pub(crate) fn verify_state_file(path: &Path) -> std::io::Result<()> {
    let mut copy = tempfile::NamedTempFile::new()?;
    std::io::copy(&mut std::fs::File::open(path)?, &mut copy)?;
    let opened = ClusterStore::open(copy.path());
    opened.map(drop).map_err(|error| std::io::Error::other(format!("its copy: {error}")))
}

impl ClusterStore {
    /// Opens the file. Returns the stored state, if there is any.
    pub(crate) fn open(
        path: &Path,
    ) -> Result<(Self, Option<(NodeIdentity, PersistedLog)>), StoreError> {
        let has_sync_failed = Arc::<AtomicBool>::default();
        let database = Some(match open(path, &has_sync_failed) {
            // Damage makes a member set its pools aside, so one failed read must not count as that.
            Err(error) if error.is_damage() && !has_sync_failed.load(Ordering::Acquire) => {
                open(path, &has_sync_failed)?
            }
            Err(error) if error.is_damage() => return Err(StoreError::SyncFailed(Box::new(error))),
            opened => opened?,
        });
        let format = FeatureVersion::FIRST.formats().cluster;
        let failed = |error| StoreError::Open(path.to_path_buf(), error);
        let mut store = Self {
            // `CONFIG SET dir` may change the working directory before the file is reopened.
            path: std::path::absolute(path).map_err(failed)?,
            database,
            has_sync_failed,
            stored_format: format,
            format,
            node_key: NodeKey::generate().map_err(failed)?.into(),
        };
        let persisted =
            store.read().map_err(|error| StoreError::Read(path.to_path_buf(), error))?;
        Ok((store, persisted))
    }

    fn read(&mut self) -> Result<Option<(NodeIdentity, PersistedLog)>, Box<dyn std::error::Error>> {
        let database = self.database.as_ref().expect("it was just opened");
        let transaction = database.begin_read()?;
        let metadata = match transaction.open_table(METADATA) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            metadata => metadata?,
        };
        self.format = metadata
            .get("format")?
            .and_then(|format| str::from_utf8(format.value()).ok()?.parse().ok())
            .filter(|format| *format <= FeatureVersion::NEWEST.formats().cluster)
            .ok_or("it is of a newer release")?;
        self.stored_format = self.format;
        if let Some(seed) = metadata.get("node key")? {
            self.node_key = NodeKey::from_seed(seed.value().try_into()?).into();
        }
        let Some(identity) = metadata.get("identity")? else { return Ok(None) };
        let identity: NodeIdentity = serde_json::from_slice(identity.value())?;
        let mut persisted = PersistedLog::default();
        if let Some(hard_state) = metadata.get("hard state")? {
            persisted.hard_state.merge_from_bytes(hard_state.value())?;
        }
        if let Some(snapshot) = metadata.get("snapshot")? {
            persisted.snapshot.merge_from_bytes(snapshot.value())?;
        }
        for entry in transaction.open_table(LOG)?.iter()? {
            let mut read = raft::eraftpb::Entry::default();
            read.merge_from_bytes(entry?.1.value())?;
            persisted.entries.push(read);
        }
        Ok(Some((identity, persisted)))
    }

    /// After the next write, releases that cannot read this version's entries refuse the file.
    pub(crate) fn set_feature_version(&mut self, version: FeatureVersion) {
        self.format = version.formats().cluster;
    }

    /// Writes a change durably. After an error it may or may not be on disk.
    pub(crate) fn write(&mut self, write: &StateWrite) -> Result<(), StoreError> {
        if *write == StateWrite::default() && self.format == self.stored_format {
            return Ok(());
        }

        if self.has_sync_failed.load(Ordering::Acquire) {
            return Err(StoreError::NotSynced(self.path.clone()));
        }
        let database = match self.database.take() {
            Some(database) => Ok(database),
            None => open(&self.path, &self.has_sync_failed),
        };
        let written = database.and_then(|database| {
            let changed = apply_write(&database, write, self.format, &self.node_key);
            if changed.is_ok() {
                self.stored_format = self.format;
            }
            if changed.is_ok() || self.has_sync_failed.load(Ordering::Acquire) {
                // Its lock keeps other processes out.
                self.database = Some(database);
            }
            changed.map_err(|error| StoreError::Write(self.path.clone(), Box::new(error)))
        });
        written.map_err(|error| match self.has_sync_failed.load(Ordering::Acquire) {
            true => StoreError::SyncFailed(Box::new(error)),
            false => error,
        })
    }
}

fn apply_write(
    database: &Database,
    write: &StateWrite,
    format: u32,
    node_key: &NodeKey,
) -> Result<(), redb::Error> {
    let bytes = |message: &dyn Message| message.write_to_bytes().expect("a whole message");
    let transaction = database.begin_write()?;
    {
        let mut metadata = transaction.open_table(METADATA)?;
        let mut log = transaction.open_table(LOG)?;
        metadata.insert("format", format.to_string().as_bytes())?;
        metadata.insert("node key", &node_key.seed()[..])?;
        if let Some(identity) = &write.identity {
            metadata.insert("identity", &*serde_json::to_vec(identity).expect("plain data"))?;
        }
        if let Some(persisted) = &write.new_log {
            log.retain(|_, _| false)?;
            metadata.insert("hard state", &*bytes(&persisted.hard_state))?;
            metadata.insert("snapshot", &*bytes(&persisted.snapshot))?;
            for entry in &persisted.entries {
                log.insert(entry.index, &*bytes(entry))?;
            }
        }
        let log_write = &write.log;
        if let Some(snapshot) = &log_write.snapshot {
            let index = snapshot.get_metadata().index;
            log.retain(|entry, _| !log_write.is_leader_snapshot && entry > index)?;
            metadata.insert("snapshot", &*bytes(snapshot))?;
        }
        if let Some(first) = log_write.entries.first() {
            log.retain_in(first.index.., |_, _| false)?;
        }
        for entry in &log_write.entries {
            log.insert(entry.index, &*bytes(entry))?;
        }
        if let Some(hard_state) = &log_write.hard_state {
            metadata.insert("hard state", &*bytes(hard_state))?;
        }
    }
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;
    use crate::cluster::{LocalNode, LogWrite, bootstrap};

    fn entries(indexes: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
        indexes
            .map(|index| Entry { index, term, data: vec![1].into(), ..Entry::default() })
            .collect()
    }

    #[test]
    fn the_file_holds_what_memory_holds() {
        // After each change, a restarted node finds the same state as the member's in-memory copy.
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("nodes.conf");
        let (mut store, empty) = ClusterStore::open(&path).expect("a new file");
        assert_eq!(empty, None);
        let (identity, mut persisted) =
            bootstrap(None, &LocalNode::default(), &mut fastrand::Rng::with_seed(1));
        let initial = StateWrite {
            identity: Some(identity.clone()),
            new_log: Some(persisted.clone()),
            ..StateWrite::default()
        };
        store.write(&initial).expect("written");
        let hard_state = Some(HardState { term: 3, vote: 7, commit: 4, ..HardState::default() });
        let mut snapshot = persisted.snapshot.clone();
        snapshot.mut_metadata().index = 3;
        let changes = [
            LogWrite { entries: entries(2..9, 1), ..LogWrite::default() },
            LogWrite { entries: entries(5..7, 2), hard_state, ..LogWrite::default() },
            LogWrite { snapshot: Some(snapshot.clone()), ..LogWrite::default() },
            LogWrite { snapshot: Some(snapshot), is_leader_snapshot: true, ..LogWrite::default() },
        ];
        for log in changes {
            persisted.apply_write(&log);
            store.write(&StateWrite { log, ..StateWrite::default() }).expect("written");
            drop(store);
            let (reopened, stored) = ClusterStore::open(&path).expect("the same file");
            assert_eq!(stored, Some((identity.clone(), persisted.clone())));
            store = reopened;
        }
        assert_eq!(persisted.entries, []);
        let taken = ClusterStore::open(&path).map(|_| ()).expect_err("one node a file");
        assert!(taken.to_string().contains("in use by another node"), "{taken}");
    }

    #[test]
    fn a_failed_sync_is_final() {
        // A later sync proves nothing. After a restart, writes work again.
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("nodes.conf");
        let (mut store, _) = ClusterStore::open(&path).expect("a new file");
        let (identity, persisted) =
            bootstrap(None, &LocalNode::default(), &mut fastrand::Rng::with_seed(1));
        let write = StateWrite {
            identity: Some(identity),
            new_log: Some(persisted),
            ..StateWrite::default()
        };
        store.write(&write).expect("written");
        store.has_sync_failed.store(true, Ordering::Release);
        assert!(store.write(&write).is_err_and(|error| error.is_permanent()));
        assert!(ClusterStore::open(&path).is_err(), "others stay away");
        drop(store);
        let (mut store, persisted) = ClusterStore::open(&path).expect("the same file");
        assert!(persisted.is_some() && store.write(&write).is_ok());
    }

    #[test]
    fn a_file_of_redis_is_refused() {
        // Redis stores text in a file of the same name.
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("nodes.conf");
        std::fs::write(&path, "vars currentEpoch 0 lastVoteEpoch 0\n".repeat(200)).expect("a file");
        let refusal = || ClusterStore::open(&path).map(drop).expect_err("refused").to_string();
        assert!(refusal().contains("Move it away"));
        assert!(
            std::fs::read_to_string(&path).expect("text").starts_with("vars"),
            "and it is left alone"
        );
        std::fs::write(&path, "damaged").expect("a file");
        assert!(refusal().contains("cannot be opened"));
    }
}
