//! The files in the data directory: pools (one log file per shard), snapshots, function libraries,
//! index definitions, saved search indexes and the saved replication backlog.
//!
//! The files that record a node's role and its membership in a cluster belong to
//! [`crate::replication`] and [`crate::cluster`].

pub(crate) mod backlog_file;
pub(crate) mod checkpoint_file;
pub(crate) mod contents;
pub(crate) mod found_folder;
pub(crate) mod functions;
pub(crate) mod index_definitions;
pub(crate) mod pool_dirs;
pub(crate) mod pool_names;
pub(crate) mod pools;
mod reshard;
pub(crate) mod run_record;
pub(crate) mod scrub_file;
pub(crate) mod search_indexes;
pub(crate) mod set_aside;
mod set_version;
pub(crate) mod shutdown_counts;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod transactions;
