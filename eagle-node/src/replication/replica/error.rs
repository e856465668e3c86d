//! The errors of a replica's link, and of role changes.

use std::io;

use eagle_shard::rdb::{RefusedKey, snapshot::RdbError};

use super::link_machine::ProtocolError;
use crate::{
    client::{connection::ConnectionError, pipeline::PipelineError},
    import::{error::ImportError, refused::RefusedData},
};

/// Why the link to the primary has ended. The texts call the primary "it".
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("{0}")]
    Connection(#[from] ConnectionError),
    /// A client closed the link with `CLIENT KILL`.
    #[error("a client killed the connection")]
    Killed,
    #[error("this node has not caught up with the shared users")]
    UsersBehind,
    /// A key here is damaged, and a full sync is to replace it.
    #[error("a key here is damaged, and needs a full sync")]
    Damaged,
    #[error("{0}")]
    Protocol(#[from] ProtocolError),
    #[error("it says '{reply}' to PSYNC FAILOVER")]
    FailoverRejected { reply: String },
    /// The primary sent this line in place of the length of an RDB.
    #[error("it says '{line}' in place of a copy")]
    InvalidRdbHeader { line: String },
    #[error("it closed the connection in the midst of the copy")]
    TruncatedRdb,
    #[error("its copy is refused: {0}")]
    InvalidRdb(#[from] RdbError),
    /// The list of keys of a rewind is damaged.
    #[error("its list of changed keys is damaged")]
    InvalidKeyList,
    /// This node may have changed keys since it requested a rewind.
    #[error("the data here may have changed meanwhile")]
    ChangedDuringRewind,
    /// The primary of this node's group has not taken over its role yet.
    #[error("it is not the primary yet")]
    NotPromoted,
    /// The RDB has keys in a database that this node lacks.
    #[error("it has keys in database {number}: start this node with '--databases {}'", .number + 1)]
    MissingDatabase { number: u64 },
    /// The RDB has data that cannot be loaded.
    #[error("{0}")]
    Refused(RefusedData),
    /// It has a value that needs a later feature version.
    #[error("cannot load {0}")]
    Oversized(RefusedKey),
    /// The RDB has a function library that fails to load here.
    #[error("its functions are refused: {reason}")]
    InvalidLibrary { reason: String },
    /// The data of the RDB needs more bytes than a limit allows.
    #[error(
        "its data needs about {} MB, and {limit} has room for {} MB. The data here is kept",
        .needed.div_ceil(1 << 20),
        .available >> 20
    )]
    NoSpace { needed: u64, available: u64, limit: &'static str },
    #[error("it has damaged keys, and their earlier values here could not be saved")]
    EarlierValuesNotKept,
    /// The RDB was not loaded.
    #[error("{0}")]
    Import(#[from] ImportError),
    /// The thread that buffers the stream on disk during a full sync has failed.
    #[error("its commands were not kept")]
    SpoolLost,
    /// A command was not applied here.
    #[error("{0}")]
    Pipeline(#[from] PipelineError),
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        Self::Connection(error.into())
    }
}

/// Why a role change has failed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub enum RoleChangeError {
    /// `REPLICAOF` during a failover.
    #[error("ERR REPLICAOF not allowed while failing over.")]
    FailingOver,
    /// `FAILOVER` during a failover.
    #[error("ERR FAILOVER already in progress.")]
    FailoverInProgress,
    /// `FAILOVER` on a replica.
    #[error("ERR FAILOVER is not valid when server is a replica.")]
    NotPrimary,
    /// `FAILOVER ABORT` without a failover.
    #[error("ERR No failover in progress.")]
    NoFailover,
    /// The new role cannot be stored.
    #[error("MISCONF The role is not changed, because 'eagle.role' cannot be written: {0}")]
    NotStored(io::Error),
    /// The role thread has exited.
    #[error("ERR the server is shutting down")]
    ShuttingDown,
}
