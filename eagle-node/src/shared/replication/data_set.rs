//! The ID of a node's *data set*, and the file `eagle.backup`, which keeps it with the data.
//!
//! A server that starts empty gets a random ID. Replicas, restores and copies of the folder inherit
//! it. Only a server with the ID of a backup may continue it ([`crate::backup`]).
//!
//! ```text
//!   {"id":...,"last_claim":...}     0.1.0 ignores this line
//!   s3://bucket/shop                the URLs that the data owns by the rules of 0.1.0
//! ```

use std::{
    fmt, fs, io,
    num::ParseIntError,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use serde::{Deserialize, Serialize};

use crate::file_ops;

pub(crate) const FILE_NAME: &str = "eagle.backup";

/// Identifies a data set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSetId(u64);

impl DataSetId {
    /// That of data from 0.1.0, until its server claims the backup.
    pub(crate) const UNKNOWN: Self = Self(0);

    pub(crate) fn random() -> Self {
        Self::from_nonce(getrandom::u64().unwrap_or_else(|_| fastrand::u64(..)))
    }

    pub(crate) fn from_nonce(nonce: u64) -> Self {
        Self(nonce.max(1))
    }
}

impl fmt::Display for DataSetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for DataSetId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// Whether two values of `deployment-name` are those of different deployments.
pub(crate) fn are_different_deployments(own: &str, other: &str) -> bool {
    !own.is_empty() && !other.is_empty() && own != other
}

/// A claim on a backup that this node has made, or was about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnClaim {
    pub(crate) url: String,
    pub(crate) number: u64,
    pub(crate) nonce: u64,
}

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataSetRecord {
    pub(crate) id: DataSetId,
    /// `None` if the data has come from a primary or a restore since.
    pub(crate) last_claim: Option<OwnClaim>,
    /// The nonce of the folder's last claim for the data that this data has replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) former_claim: Option<u64>,
    /// The `backup-url` of the primary that the data has come from, if this node has the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) primary_url: Option<String>,
    /// The checksum of a snapshot that has all writes of a stopped server without pools, or else 0.
    /// `None` in the files of restores and of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) final_snapshot: Option<u32>,
    #[serde(skip)]
    pub(crate) urls: Vec<String>,
}

impl DataSetRecord {
    /// That of a new data set.
    pub(crate) fn random() -> Self {
        Self { id: DataSetId::random(), ..Self::default() }
    }

    /// That of data from a primary or a backup. Without an ID, it owns this URL.
    pub(crate) fn inherited(id: DataSetId, url: &str) -> Self {
        match (id, url) {
            (DataSetId::UNKNOWN, "") => Self::random(),
            (DataSetId::UNKNOWN, url) => Self { urls: vec![url.to_owned()], ..Self::default() },
            _ => Self { id, ..Self::default() },
        }
    }

    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        let Some(Ok(text)) = file_ops::read(path)?.map(String::from_utf8) else { return Ok(None) };
        let record = text.lines().find_map(|line| serde_json::from_str(line).ok());
        let urls = text.lines().filter(|line| !line.starts_with('{')).map(str::to_owned).collect();
        Ok(Some(Self { urls, ..record.unwrap_or_default() }))
    }

    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let lines = [&[serde_json::to_string(self)?], &self.urls[..]].concat();
        file_ops::replace(path, (lines.join("\n") + "\n").as_bytes())
    }
}

/// The data set of a running node. Cores only read its ID.
#[derive(Debug, Default)]
pub struct DataSetState {
    id: AtomicU64,
    /// `None` if the node keeps no such file.
    path: Option<PathBuf>,
    record: Mutex<DataSetRecord>,
    /// The last write of the file has failed.
    is_unsaved: AtomicBool,
}

impl DataSetState {
    /// `file` is the path and the present contents.
    pub(crate) fn new(file: Option<(PathBuf, DataSetRecord)>, record: DataSetRecord) -> Self {
        let (path, stored) = file.unzip();
        let state =
            Self { path, record: Mutex::new(stored.unwrap_or_default()), ..Self::default() };
        state.replace(record);
        state
    }

    pub(crate) fn id(&self) -> DataSetId {
        DataSetId(self.id.load(Ordering::Acquire))
    }

    pub(crate) fn record(&self) -> DataSetRecord {
        self.record.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the record. The change applies to this process even if it cannot be stored.
    pub(crate) fn update(&self, change: impl FnOnce(&mut DataSetRecord)) -> io::Result<()> {
        let mut record = self.record.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut record);
        record.final_snapshot.get_or_insert(0);
        self.id.store(record.id.0, Ordering::Release);
        file_ops::retry(|| self.save(&record))
    }

    /// Stores the record, if that has failed before.
    pub(crate) fn save_if_unsaved(&self) {
        if self.is_unsaved.load(Ordering::Acquire)
            && let Ok(record) = self.record.try_lock()
        {
            // The first failure was reported, and the next call tries again.
            drop(self.save(&record));
        }
    }

    fn save(&self, record: &DataSetRecord) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let is_current = DataSetRecord::read(path).is_ok_and(|it| it.as_ref() == Some(record));
        let saved = if is_current { Ok(()) } else { record.write(path) };
        self.is_unsaved.store(saved.is_err(), Ordering::Release);
        saved
    }

    /// A full disk must stop neither a start nor replication. The old ID must not outlive its data.
    pub(crate) fn replace(&self, mut new: DataSetRecord) {
        let old = self.record();
        let is_other = new.id != old.id;
        let is_dropped = is_other || new.last_claim.is_none();
        let replaced_claim = old.last_claim.filter(|_| is_dropped).map(|claim| claim.nonce);
        new.former_claim = replaced_claim.or(old.former_claim);
        new.final_snapshot = Some(0);
        if let Err(error) = self.update(|record| *record = new) {
            tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
            let _record = self.record.lock().unwrap_or_else(PoisonError::into_inner);
            let is_stale = is_other && self.is_unsaved.load(Ordering::Acquire);
            drop(self.path.as_ref().filter(|_| is_stale).map(fs::remove_file));
        }
    }
}
