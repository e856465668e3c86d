//! Decides what `restore --into --until POSITION` brings back: **a key that the mistake has
//! changed, and that no other write has named since the position.** Otherwise an undo would revive
//! sessions that have ended, and jobs that are done.
//!
//! The *mistake* is the transaction at the position. With `--through`, it also has each deletion
//! and flush up to that point.

use std::{cmp::Ordering, collections::BTreeSet};

use ahash::AHashSet;
use eagle_resp::number::parse_u64;

use super::{ToolOutput, scan_writes};
use crate::{
    backup::{
        catalog::{BackupCatalog, RestoreTarget},
        error::BackupError,
        name::StreamPosition,
        reader::{BackupReader, RecordedWrite},
    },
    client::request_parser::iter_args,
};

const DELETIONS: [&str; 4] = ["DEL", "UNLINK", "FLUSHDB", "FLUSHALL"];

/// What some writes have named.
#[derive(Debug, Default)]
struct WrittenData {
    keys: AHashSet<(u64, Vec<u8>)>,
    databases: BTreeSet<u64>,
    has_all_databases: bool,
    has_indexes: bool,
    has_functions: bool,
}

impl WrittenData {
    fn add(&mut self, write: &RecordedWrite<'_>) {
        let mut args = iter_args(write.request);
        let name = args.next().unwrap_or_default().to_ascii_uppercase();
        match &name[..] {
            b"FLUSHALL" => self.has_all_databases = true,
            b"FLUSHDB" => drop(self.databases.insert(write.db)),
            b"SWAPDB" => self.databases.extend(args.filter_map(parse_u64)),
            b"FUNCTION" => self.has_functions = true,
            _ => self.keys.extend(write.keys().into_iter().map(|key| (write.db, key.to_vec()))),
        }
        self.has_indexes |= name.starts_with(b"FT.") || name.starts_with(b"FLUSH");
    }

    fn has(&self, key: &(u64, Vec<u8>)) -> bool {
        self.has_all_databases || self.databases.contains(&key.0) || self.keys.contains(key)
    }
}

/// What an undo does with a key that existed before the mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyVerdict {
    /// The mistake has not changed it.
    Unaffected,
    Restores,
    /// It has been written or deleted since, which only `--replace` overrides.
    WrittenSince,
    /// Only a later write has deleted it. That may have been part of the mistake.
    DeletedLater,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct UndoScope {
    mistake: WrittenData,
    later: WrittenData,
    later_deletions: WrittenData,
}

impl UndoScope {
    /// Reads the writes from a position on. `since_ms` is its time.
    pub(super) fn read(
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        (start, since_ms): (StreamPosition, u64),
        through: Option<RestoreTarget>,
        terminal: &ToolOutput,
    ) -> Result<Self, BackupError> {
        let of_group = catalog.timelines.iter().filter(|it| it.id.group == start.timeline.group);
        let timelines = Vec::from_iter(of_group.skip_while(|it| it.id != start.timeline));
        let rank = |at: StreamPosition| {
            (timelines.iter().position(|it| it.id == at.timeline), at.sequence, at.index)
        };
        let is_early = match through {
            Some(RestoreTarget::Position(end)) => rank(end) < rank(start),
            Some(RestoreTarget::Time(end_ms)) => end_ms < since_ms,
            _ => false,
        };
        if is_early {
            return Err(BackupError::NotCovered("--through must not precede --until".to_owned()));
        }
        let mut scope = Self::default();
        scan_writes(reader, catalog, &timelines, since_ms, terminal, |unix_ms, write| {
            let is_covered = match through {
                Some(RestoreTarget::Position(end)) => rank(write.position) <= rank(end),
                Some(RestoreTarget::Time(end_ms)) => unix_ms <= end_ms,
                _ => false,
            };
            let is_deletion = DELETIONS.iter().any(|name| write.has_name(name));
            match rank(write.position).cmp(&rank(start)) {
                Ordering::Less => {}
                Ordering::Equal => scope.mistake.add(write),
                Ordering::Greater if is_deletion && is_covered => scope.mistake.add(write),
                Ordering::Greater if is_deletion => scope.later_deletions.add(write),
                Ordering::Greater => scope.later.add(write),
            }
            Ok(())
        })?;
        Ok(scope)
    }

    pub(super) fn judge(&self, db: u64, key: &[u8]) -> KeyVerdict {
        let key = (db, key.to_vec());
        let is_deleted = self.later_deletions.has(&key);
        match self.mistake.has(&key) {
            true if is_deleted || self.later.has(&key) => KeyVerdict::WrittenSince,
            true => KeyVerdict::Restores,
            false if is_deleted => KeyVerdict::DeletedLater,
            false => KeyVerdict::Unaffected,
        }
    }

    /// Whether the mistake may have dropped indexes, and no later command has changed any.
    pub(super) fn restores_indexes(&self, replaces: bool) -> bool {
        let is_changed = self.later.has_indexes || self.later_deletions.has_indexes;
        self.mistake.has_indexes && (replaces || !is_changed)
    }

    /// The same for function libraries.
    pub(super) fn restores_functions(&self, replaces: bool) -> bool {
        self.mistake.has_functions && (replaces || !self.later.has_functions)
    }
}
