//! `eagle.shutdowns`: the unsafe shutdown count of the persistent memory under each directory of
//! pools, as the last start found it.
//!
//! A module raises its count when it may have lost flushed stores at a power failure or a reset.
//! That can also follow a clean shutdown of the server.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::pools::on_file;
use crate::{file_ops, os::start_error::StartError};

const FILE_NAME: &str = "eagle.shutdowns";

/// The counts by directory. Those without a count are left out.
#[derive(Debug)]
pub(crate) struct ShutdownCounts {
    path: PathBuf,
    current: BTreeMap<String, u64>,
    recorded: BTreeMap<String, u64>,
}

impl ShutdownCounts {
    /// Reads the counts of `dirs`, and the file in the node's directory.
    pub(crate) fn read(dir: &Path, dirs: &[PathBuf]) -> Result<Self, StartError> {
        let count = |dir: &PathBuf| {
            Some((dir.display().to_string(), eagle_pmem::unsafe_shutdown_count(dir)?))
        };
        let path = dir.join(FILE_NAME);
        let recorded =
            on_file(&path, file_ops::read)?.and_then(|text| serde_json::from_slice(&text).ok());
        let current = dirs.iter().filter_map(count).collect();
        Ok(Self { path, current, recorded: recorded.unwrap_or_default() })
    }

    /// The highest count. Directories may share their modules.
    pub(crate) fn highest(&self) -> Option<u64> {
        self.current.values().copied().max()
    }

    /// Describes an unsafe shutdown since the last start, if there was one.
    pub(crate) fn unsafe_shutdown(&self) -> Option<String> {
        self.current.iter().find_map(|(dir, count)| {
            let before = self.recorded.get(dir).filter(|before| *before != count)?;
            Some(format!(
                "'{dir}': the unsafe shutdown count of its persistent memory has changed from \
                 {before} to {count}, so acknowledged writes may be lost"
            ))
        })
    }

    /// Stores the counts. Call it once the consequences of a change are durable.
    pub(crate) fn store(&self) {
        let text = serde_json::to_vec(&self.current).expect("plain data");
        if self.current != self.recorded
            && let Err(error) = file_ops::retry(|| file_ops::replace(&self.path, &text))
        {
            tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
        }
    }
}
