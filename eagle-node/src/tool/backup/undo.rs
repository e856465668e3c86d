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

/// What some writes have named.
#[derive(Debug, Default)]
struct WrittenData {
    keys: AHashSet<(u64, Vec<u8>)>,
    databases: BTreeSet<u64>,
    has_all_databases: bool,
    has_indexes: bool,
    has_functions: bool,
    /// The databases to which they have moved keys.
    destinations: BTreeSet<u64>,
}

impl WrittenData {
    fn add(&mut self, write: &RecordedWrite<'_>) {
        let argv = Vec::from_iter(iter_args(write.request));
        let (name, mut db) = (argv[0].to_ascii_uppercase(), write.db);
        let databases = |from: usize| argv.iter().skip(from).filter_map(|arg| parse_u64(arg));
        match &name[..] {
            b"FLUSHALL" => self.has_all_databases = true,
            b"FLUSHDB" => drop(self.databases.insert(db)),
            b"SWAPDB" => {
                self.databases.extend(databases(1));
                self.destinations.extend(databases(1));
            }
            b"MOVE" => self.destinations.extend(databases(2)),
            b"COPY" => db = databases(3).next_back().unwrap_or(db),
            b"FUNCTION" => self.has_functions = true,
            _ => {}
        }
        let keys = write.written_keys();
        // Indexes are in database 0.
        self.has_indexes |= name.starts_with(b"FT.") && keys.is_empty()
            || name == b"FLUSHALL"
            || name == b"FLUSHDB" && db == 0;
        self.keys.extend(keys.into_iter().map(|key| (db, key.to_vec())));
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
    /// It has been written since, which only `--replace` overrides.
    WrittenSince,
    /// A later write has deleted it. That may have been part of the mistake.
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
        let mut visit = |write: &RecordedWrite<'_>| {
            let is_covered = match through {
                Some(RestoreTarget::Position(end)) => rank(write.position) <= rank(end),
                Some(RestoreTarget::Time(end_ms)) => write.unix_ms <= end_ms,
                _ => false,
            };
            let is_deletion = write.is_deletion();
            match rank(write.position).cmp(&rank(start)) {
                Ordering::Less => {}
                Ordering::Equal => scope.mistake.add(write),
                Ordering::Greater if is_deletion && is_covered => scope.mistake.add(write),
                Ordering::Greater if is_deletion => scope.later_deletions.add(write),
                Ordering::Greater => scope.later.add(write),
            }
            Ok(())
        };
        // A later timeline may have another clock.
        let (own, later) = timelines.split_at(1);
        scan_writes(reader, catalog, own, since_ms, terminal, &mut visit)?;
        scan_writes(reader, catalog, later, 0, terminal, &mut visit)?;
        for timeline in later.iter().filter(|it| it.parent.is_none()) {
            terminal.warn(&format!(
                "The backup may lack the writes before the timeline {}, so keys that those have \
                 deleted return too",
                timeline.id
            ));
        }
        // A slot may have moved since. The flush of another group concerns only its own keys.
        let others = catalog.timelines.iter().filter(|it| it.id.group != start.timeline.group);
        let others =
            Vec::from_iter(others.filter(|it| it.id.group.and(start.timeline.group).is_some()));
        scan_writes(reader, catalog, &others, since_ms, terminal, |write| {
            scope
                .later
                .keys
                .extend(write.written_keys().iter().map(|key| (write.db, key.to_vec())));
            Ok(())
        })?;
        Ok(scope)
    }

    pub(super) fn judge(&self, db: u64, key: &[u8]) -> KeyVerdict {
        let is_in = |data: &WrittenData, db: &u64| data.has(&(*db, key.to_vec()));
        let is_affected = is_in(&self.mistake, &db);
        // The mistake may have moved it to another database. A swap has also taken it out of this.
        let mut places =
            if is_affected { self.mistake.destinations.clone() } else { BTreeSet::new() };
        if !places.remove(&db) {
            places.insert(db);
        }
        let has = |data| places.iter().any(|db| is_in(data, db));
        match is_affected {
            _ if has(&self.later_deletions) && !is_in(&self.later, &db) => KeyVerdict::DeletedLater,
            true if has(&self.later) => KeyVerdict::WrittenSince,
            true => KeyVerdict::Restores,
            false => KeyVerdict::Unaffected,
        }
    }

    /// Says which definitions it leaves alone, although the mistake may have removed some.
    pub(super) fn warn_of_definitions(&self, replaces: bool, terminal: &ToolOutput) {
        for (kind, is_left) in [
            ("indexes", self.mistake.has_indexes && !self.restores_indexes(replaces)),
            ("functions", self.mistake.has_functions && !self.restores_functions(replaces)),
        ] {
            if is_left {
                terminal.warn(&format!("Left the {kind}, which a later command has changed"));
            }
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
