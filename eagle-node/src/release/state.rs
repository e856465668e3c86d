//! The feature version that is in effect on a node, and `eagle.features`, the file that keeps it
//! with the data. Data without that file is from 0.1.0 or earlier.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
};

use eagle_shard::FormatLimit;

use super::FeatureVersion;
use crate::config::rewrite::replace_file;

pub(crate) const FILE_NAME: &str = "eagle.features";

/// See the [module](self). Cores only read it.
#[derive(Debug)]
pub struct FeatureState {
    version: AtomicU32,
    /// The pool format of that version, for the shards.
    pub(crate) pool_format: FormatLimit,
    /// `None` if the node keeps no data on disk. The lock serializes changes.
    file: Mutex<Option<PathBuf>>,
}

/// Reads the feature version of a data directory. `None` if it has no such file.
///
/// # Errors
/// The file is damaged, or this release does not support its version.
pub(crate) fn read_file(path: &Path) -> io::Result<Option<FeatureVersion>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    match String::from_utf8_lossy(&bytes).trim().parse() {
        Ok(version) if version <= FeatureVersion::NEWEST => Ok(Some(version)),
        Ok(version) => Err(io::Error::other(format!(
            "the data has feature version {version}, and EagleDB {} supports up to {}: start a \
             newer release",
            crate::VERSION,
            FeatureVersion::NEWEST
        ))),
        Err(_) => Err(io::Error::other(
            "it holds no feature version: remove it, and finalize the last upgrade again",
        )),
    }
}

impl Default for FeatureState {
    /// The state of a new node that keeps nothing on disk.
    fn default() -> Self {
        Self::new(FeatureVersion::NEWEST, None)
    }
}

impl FeatureState {
    fn new(version: FeatureVersion, file: Option<PathBuf>) -> Self {
        let pool_format = FormatLimit::new(version.formats().pool);
        Self { version: version.0.into(), pool_format, file: Mutex::new(file) }
    }

    /// The state for a directory whose data has the `stored` version. `None` is a new deployment.
    pub(crate) fn in_dir(dir: &Path, stored: Option<FeatureVersion>) -> Self {
        let state = Self::new(stored.unwrap_or(FeatureVersion::NEWEST), Some(dir.join(FILE_NAME)));
        if stored.is_none() {
            state.set_or_warn(FeatureVersion::NEWEST);
        }
        state
    }

    /// The version in effect.
    #[must_use]
    pub fn version(&self) -> FeatureVersion {
        FeatureVersion(self.version.load(Ordering::Acquire))
    }

    /// Stores a version, and then puts it into effect.
    pub(crate) fn set(&self, version: FeatureVersion) -> io::Result<()> {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(path) = &*file {
            replace_file(path, format!("{version}\n").as_bytes())?;
        }
        self.apply(version);
        Ok(())
    }

    /// Takes the version of the node's primary or cluster. That may be a lower one, such as on an
    /// empty node that replaces a lost one during an upgrade.
    pub(crate) fn adopt(&self, version: FeatureVersion) {
        if version != self.version() {
            tracing::info!("The feature version is {version} now");
            self.set_or_warn(version);
        }
    }

    fn apply(&self, version: FeatureVersion) {
        self.pool_format.set(version.formats().pool);
        self.version.store(version.0, Ordering::Release);
    }

    /// A full disk must stop neither a start nor replication.
    fn set_or_warn(&self, version: FeatureVersion) {
        if let Err(error) = self.set(version) {
            tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
            self.apply(version);
        }
    }
}
