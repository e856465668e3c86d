//! The file `eagle.resume` of a replica: the position from which the marks in its pools (the
//! shards' log files) continue ([`super::position_mark`]). With it, the replica needs no full sync
//! after a crash of its process.
//!
//! The file is never synced, because it is only trusted until the machine restarts. A start also
//! ignores it:
//!
//! - if the node is not a replica;
//! - if another process has used the directory since, such as an older release;
//! - if the pools are other files, are damaged, or end before a point that they had reached.
//!
//! The format is a CRC-32 followed by a line of JSON. An empty line means no position.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use eagle_pmem::LogTail;
use serde::{Deserialize, Serialize};

use super::{position_mark::SavedPosition, relay::ReplPosition};
use crate::shared::cluster::pool_positions::{PoolPosition, PoolPositions};

const FILE_NAME: &str = "eagle.resume";

/// Identifies a process's use of a set of pools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolSession {
    /// The kernel's boot ID; zeros if it is unknown.
    pub(crate) boot_id: [u8; 16],
    /// The ctime of the directory's lock file, which every start changes and no copy preserves.
    pub(crate) locked_at: (i64, i64),
    /// The ID and the inode number of each pool.
    pub(crate) pools: Vec<(u64, u64)>,
}

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ResumeRecord {
    session: PoolSession,
    token: u64,
    replication_id: String,
    last_write: u64,
    end: u64,
    db: u64,
    /// For each pool, the extent sequence and the version of a record that was written.
    tails: Vec<(u64, u64)>,
}

impl ResumeRecord {
    fn encode(&self) -> String {
        let json = serde_json::to_string(self).expect("plain data");
        format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()))
    }

    /// Leftovers of a longer record may follow the line.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let line = bytes.split(|byte| *byte == b'\n').next()?;
        let (checksum, json) = std::str::from_utf8(line).ok()?.split_once(' ')?;
        let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32fast::hash(json.as_bytes()));
        serde_json::from_str(json).ok().filter(|_| is_intact)
    }
}

#[derive(Debug, Default)]
struct FileState {
    file: Option<File>,
    /// The record in the file.
    record: Option<ResumeRecord>,
    /// That record is from the last process, and has not been compared with the pools.
    is_inherited: bool,
}

/// The file, shared by the role thread and the link thread.
#[derive(Debug)]
pub(crate) struct ResumeFile {
    path: PathBuf,
    session: PoolSession,
    state: Mutex<FileState>,
}

impl ResumeFile {
    /// Opens the file before any data is changed. It keeps a position that `previous` has stored.
    pub(crate) fn open(dir: &Path, session: PoolSession, previous: Option<&PoolSession>) -> Self {
        let path = dir.join(FILE_NAME);
        let stored = fs::read(&path).ok().and_then(|bytes| ResumeRecord::decode(&bytes));
        let record = stored.filter(|record| {
            Some(&record.session) == previous && record.session.boot_id != [0; 16]
        });
        let file = Self { path, session, state: Mutex::default() };
        // A record that is not taken over names an earlier session, and so stays invalid.
        if let Some(record) = record {
            let mut state = file.lock();
            file.store(&mut state, Some(ResumeRecord { session: file.session.clone(), ..record }));
            state.is_inherited = true;
        }
        file
    }

    fn lock(&self) -> MutexGuard<'_, FileState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The position of the recovered data, if it is known. Only the first call after the pools have
    /// loaded returns it.
    pub(super) fn take_recovered(&self, pools: &PoolPositions) -> Option<ReplPosition> {
        let mut state = self.lock();
        let record = state.record.clone().filter(|_| std::mem::take(&mut state.is_inherited))?;
        let pools = pools.read()?;
        let lacks_records = |(pool, &(sequence, version)): (&PoolPosition, &(u64, u64))| {
            pool.recovered.is_before(LogTail { sequence, version })
        };
        if pools.iter().any(|pool| pool.was_damaged)
            || pools.iter().zip(&record.tails).any(lacks_records)
        {
            tracing::warn!("A pool lacks writes that it once had, so a full sync is needed");
            self.store(&mut state, None);
            return None;
        }
        let ResumeRecord { token, replication_id, last_write, end, db, .. } = record;
        let position = ReplPosition { id: replication_id.into(), last_write, end, db };
        let marks = pools.iter().filter_map(|pool| pool.recovered_mark.as_ref());
        let recovered = SavedPosition { token, position }.advanced_by(marks.map(|mark| &mark[..]));
        if recovered.is_none() {
            tracing::warn!("A command of the primary has failed here, so a full sync is needed");
        }
        recovered
    }

    /// Stores a position, or forgets the stored one.
    pub(super) fn save(&self, saved: Option<SavedPosition>) {
        let mut state = self.lock();
        let tails = state.record.as_ref().filter(|_| !state.is_inherited);
        let tails = tails.map(|record| record.tails.clone()).unwrap_or_default();
        let record = saved.map(|SavedPosition { token, position }| {
            let ReplPosition { id, last_write, end, db } = position;
            let (session, replication_id) = (self.session.clone(), id.to_string());
            ResumeRecord { session, token, replication_id, last_write, end, db, tails }
        });
        state.is_inherited = false;
        self.store(&mut state, record);
    }

    /// Records how far the pools are written.
    pub(super) fn update_tails(&self, pools: &PoolPositions) {
        let mut state = self.lock();
        let record = state.record.clone().filter(|_| !state.is_inherited);
        if let Some((record, pools)) = record.zip(pools.read()) {
            let tails = pools.iter().map(|pool| pool.written.unwrap_or_default());
            let tails = tails.map(|tail| (tail.sequence, tail.version)).collect();
            self.store(&mut state, Some(ResumeRecord { tails, ..record }));
        }
    }

    fn store(&self, state: &mut FileState, record: Option<ResumeRecord>) {
        if record == state.record {
            return;
        }
        let line = record.as_ref().map_or_else(|| "\n".to_owned(), ResumeRecord::encode);
        state.record = record;
        let Err(error) = self.write(state, &line) else { return };
        // The old position must not outlive the data that it describes. Neither step needs space.
        let emptied = state.file.take().map_or(Ok(()), |file| file.set_len(0));
        let is_gone = fs::remove_file(&self.path).is_ok() || emptied.is_ok();
        state.record = None;
        let outcome = if is_gone { "A crash costs a full sync" } else { "Remove it" };
        tracing::warn!("{} cannot be written: {error}. {outcome}", self.path.display());
    }

    fn write(&self, state: &mut FileState, line: &str) -> io::Result<()> {
        let file = match &mut state.file {
            Some(file) => file,
            none => none
                .insert(File::options().write(true).create(true).truncate(false).open(&self.path)?),
        };
        file.write_all_at(line.as_bytes(), 0)
    }
}
