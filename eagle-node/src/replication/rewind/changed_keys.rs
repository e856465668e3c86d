//! The successor's part of a rewind: finds all keys in which the former primary may differ from a
//! snapshot. The snapshot thread runs this, and reads the backlog piece by piece from the
//! replication thread, which must not be delayed.

use std::{
    ops::Range,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use ahash::AHashSet;
use eagle_resp::{Args, OwnedArgs, number::parse_u64};
use eagle_shard::{call::DbId, command::args::is_keyword, search::IndexCatalog};

use super::RewindRequest;
use crate::{
    client::request_parser::{RequestParser, iter_args},
    replication::primary::ReplEvent,
    shared::replication::key_list::decode_keys,
    table,
};

/// The memory that a key takes in the set, besides its bytes.
const KEY_OVERHEAD_BYTES: u64 = 80;

/// How long to wait for a part of the backlog that is being written to disk.
const SPILL_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Commands without keys that change none. All function libraries are part of the snapshot.
const KEYLESS_COMMANDS: [&str; 7] =
    ["MULTI", "EXEC", "PING", "REPLCONF", "PUBLISH", "SPUBLISH", "FUNCTION"];

/// A rewind that waits for a snapshot.
#[derive(Debug)]
pub struct RewindJob {
    /// The former primary's encoded request.
    pub(crate) request: Arc<[u8]>,
    /// The stream from the branch to the snapshot.
    pub(crate) stream: Range<u64>,
    /// The most memory for the keys, in bytes.
    pub(crate) memory_max: u64,
}

/// Why a former primary needs a full sync.
#[derive(Debug, thiserror::Error)]
pub enum RewindError {
    /// Its request is malformed.
    #[error("its request is invalid")]
    InvalidRequest,
    /// Its search indexes differ from the snapshot's.
    #[error("it has other search indexes")]
    OtherIndexes,
    /// The stream since the branch is not available.
    #[error("the backlog does not reach back to the failover")]
    BacklogLost,
    /// The keys would take too much memory.
    #[error("too many keys have changed since the failover")]
    TooManyKeys,
    /// The stream has this command, which may change any key.
    #[error("{0} has run since the failover")]
    KeylessCommand(String),
}

/// A set of keys with their databases.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    keys: AHashSet<(DbId, Box<[u8]>)>,
    memory_bytes: u64,
}

impl ChangedKeys {
    /// Finds the keys of the rewind that waits for this snapshot, which has these indexes.
    /// `send` passes a message to the replication thread.
    ///
    /// # Errors
    /// The former primary needs a full sync.
    pub fn collect(
        mut send: impl FnMut(ReplEvent),
        snapshot_id: u64,
        catalog: &IndexCatalog,
    ) -> Result<Self, RewindError> {
        let (sender, receiver) = mpsc::channel();
        send(ReplEvent::RewindJob(snapshot_id, sender));
        let job = receiver.recv().map_err(|_| RewindError::BacklogLost)?;
        let request = RewindRequest::decode(&job.request).ok_or(RewindError::InvalidRequest)?;
        if request.definitions != catalog.dump() {
            return Err(RewindError::OtherIndexes);
        }
        let mut all = Self::default();
        decode_keys(request.keys).ok_or(RewindError::InvalidRequest)?.for_each(|key| all.add(key));
        // The stream of a new primary selects a database before its first write.
        let (mut parser, mut args, mut db) = (RequestParser::default(), OwnedArgs::new(), DbId(0));
        let mut left = job.stream;
        while !left.is_empty() {
            let (sender, receiver) = mpsc::channel();
            send(ReplEvent::ReadBacklog(snapshot_id, left.clone(), sender));
            let bytes = receiver.recv().map_err(|_| RewindError::BacklogLost)?;
            if bytes.is_empty() {
                thread::sleep(SPILL_POLL_INTERVAL);
            }
            left.start += bytes.len() as u64;
            parser.extend(&bytes);
            while let Some(command) = parser.next().map_err(|_| RewindError::BacklogLost)? {
                args.clear();
                args.extend(iter_args(command));
                all.add_command(args.as_args(), &mut db)?;
            }
            if all.memory_bytes > job.memory_max {
                return Err(RewindError::TooManyKeys);
            }
        }
        Ok(all)
    }

    fn add(&mut self, (db, key): (DbId, &[u8])) {
        if self.keys.insert((db, key.into())) {
            self.memory_bytes += KEY_OVERHEAD_BYTES + 2 * key.len() as u64;
        }
    }

    /// Adds the keys that a command of the stream names, also those that it only reads.
    fn add_command(&mut self, args: Args<'_>, db: &mut DbId) -> Result<(), RewindError> {
        let name = args.get(0).unwrap_or_default();
        let unknown = || RewindError::KeylessCommand(name.escape_ascii().to_string());
        let db_at = |at: usize| {
            let number = args.get(at).and_then(parse_u64).and_then(|db| u16::try_from(db).ok());
            number.map(DbId).ok_or_else(unknown)
        };
        if is_keyword(name, "SELECT") {
            *db = db_at(1)?;
        } else if !KEYLESS_COMMANDS.iter().any(|keyless| is_keyword(name, keyless)) {
            let spec = table::find_by_name(name, args.get(1)).ok_or_else(unknown)?.spec;
            let mut keys = spec.key_indices(args).peekable();
            keys.peek().ok_or_else(unknown)?;
            keys.for_each(|at| self.add((*db, &args[at])));
            if is_keyword(name, "MOVE") {
                self.add((db_at(2)?, &args[1]));
            } else if is_keyword(name, "COPY") {
                for at in (3..args.len()).filter(|at| is_keyword(&args[*at], "DB")) {
                    self.add((db_at(at + 1)?, &args[2]));
                }
            }
        }
        Ok(())
    }

    /// The keys, ordered by database.
    pub(crate) fn sorted(&self) -> Vec<(DbId, &[u8])> {
        let mut keys: Vec<_> = self.keys.iter().map(|(db, key)| (*db, &key[..])).collect();
        keys.sort_unstable_by_key(|(db, _)| *db);
        keys
    }
}
