//! Loads the files of Redis or Valkey: snapshots (RDB) and append-only files (AOF).
//!
//! Threads other than the cores read them, and send the data to the cores as commands
//! ([`crate::client`]).

mod aof;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod known_files;
pub(crate) mod rdb;
pub(crate) mod rdb_reader;
pub(crate) mod refused;
mod replayer;
pub(crate) mod source;
pub(crate) mod sync_files;

/// The prefix of the text in the file `eagle.importing` while a full sync is being loaded.
pub(crate) const FULL_SYNC_MARKER: &str = "a copy of ";
