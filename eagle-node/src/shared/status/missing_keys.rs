//! The keys that a loaded snapshot has named as damaged, and the file `eagle.damaged`, which keeps
//! them across restarts. Each core adopts those of its shard, and publishes their removal.
//!
//! New keys are stored before their load counts as complete. A removal is stored within about a
//! second, so after a crash a deleted key may have to be deleted again.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use eagle_shard::MissingKey;

use crate::file_ops;

pub(crate) const FILE_NAME: &str = "eagle.damaged";

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct MissingKeys {
    keys: Mutex<BTreeSet<MissingKey>>,
    /// Grows when keys are added.
    generation: AtomicU64,
    /// The file with its contents. `None` without pools.
    file: Mutex<Option<(PathBuf, BTreeSet<MissingKey>)>>,
}

impl MissingKeys {
    /// Reads the file in this directory, if there is one.
    pub(crate) fn open(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE_NAME);
        let stored: BTreeSet<MissingKey> = match file_ops::retry(|| file_ops::read(&path))? {
            None => BTreeSet::new(),
            Some(bytes) => serde_json::from_slice(&bytes)?,
        };
        self.add(&stored);
        *self.file.lock().unwrap_or_else(PoisonError::into_inner) = Some((path, stored));
        Ok(())
    }

    /// Adds keys, which each core adopts in its next turn.
    pub(crate) fn add(&self, keys: &BTreeSet<MissingKey>) {
        self.lock().extend(keys.iter().cloned());
        self.generation.fetch_add(u64::from(!keys.is_empty()), Ordering::Release);
    }

    #[inline]
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The keys. Nobody does I/O while they are locked.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeSet<MissingKey>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the file, if the keys have changed.
    pub(crate) fn save(&self) -> io::Result<()> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let keys = self.lock().clone();
        if let Some((path, stored)) = file.as_mut().filter(|(_, stored)| *stored != keys) {
            file_ops::replace(path, &serde_json::to_vec(&keys)?)?;
            *stored = keys;
        }
        Ok(())
    }
}
