//! The feature version that is in effect on a node, and `eagle.features`, the file that keeps it
//! with the data. Data without that file is from 0.1.0 or earlier.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use eagle_shard::FormatLimit;

use super::FeatureVersion;
use crate::file_ops;

pub(crate) const FILE_NAME: &str = "eagle.features";

/// See the [module](self). Cores only read it.
#[derive(Debug)]
pub struct FeatureState {
    version: AtomicU32,
    /// The pool and stream formats of that version, for the shards.
    pub(crate) pool_format: FormatLimit,
    /// `None` if the node keeps no data on disk. The lock serializes changes.
    file: Mutex<Option<PathBuf>>,
    /// The file lacks the version in effect.
    is_unsaved: AtomicBool,
}

/// Reads the feature version of a data directory. `None` if it has no such file.
///
/// # Errors
/// The file is damaged, or this release does not support its version.
pub(crate) fn read_file(path: &Path) -> io::Result<Option<FeatureVersion>> {
    let Some(text) = file_ops::read_text(path)? else { return Ok(None) };
    match text.trim().parse() {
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

fn write_file(path: Option<&Path>, version: FeatureVersion) -> io::Result<()> {
    path.map_or(Ok(()), |path| file_ops::replace(path, format!("{version}\n").as_bytes()))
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
        pool_format.set_stream(version.formats().stream);
        Self {
            version: version.0.into(),
            pool_format,
            file: Mutex::new(file),
            is_unsaved: false.into(),
        }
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
        write_file(file.as_deref(), version)?;
        self.apply(version);
        Ok(())
    }

    /// Stores the version in effect, if that has failed before.
    pub(crate) fn save_if_unsaved(&self) {
        if self.is_unsaved.load(Ordering::Acquire)
            && let Ok(file) = self.file.try_lock()
            && write_file(file.as_deref(), self.version()).is_ok()
        {
            self.is_unsaved.store(false, Ordering::Release);
        }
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
        self.pool_format.set_stream(version.formats().stream);
        self.version.store(version.0, Ordering::Release);
    }

    /// A full disk must stop neither a start nor replication.
    fn set_or_warn(&self, version: FeatureVersion) {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = file_ops::retry(|| write_file(file.as_deref(), version)) {
            tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
            self.is_unsaved.store(!file_ops::is_read_only(&error), Ordering::Release);
        }
        self.apply(version);
    }
}
