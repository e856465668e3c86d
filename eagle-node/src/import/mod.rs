//! Loads the files of Redis or Valkey: snapshots (RDB) and append-only files (AOF).
//!
//! Threads other than the cores read them, and send the data to the cores as commands
//! ([`crate::client`]).

mod aof;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod rdb;
pub(crate) mod rdb_reader;

/// The prefix of the import marker's text during a full sync.
pub(crate) const FULL_SYNC_MARKER: &str = "a copy of ";
