//! The errors of a replica's link, and of role changes.

use std::{fmt, io};

use eagle_shard::rdb::{RefusedKey, snapshot::RdbError};

use super::link_machine::ProtocolError;
use crate::{
    client::{connection::ConnectionError, pipeline::PipelineError},
    import::{error::ImportError, refused::RefusedData},
};

/// Why the link to the primary has ended. The texts call the primary "it".
#[derive(Debug)]
pub(crate) enum LinkError {
    Connection(ConnectionError),
    /// A client closed the link with `CLIENT KILL`.
    Killed,
    /// A key here is damaged, and a full sync is to replace it.
    Damaged,
    Protocol(ProtocolError),
    FailoverRejected {
        reply: String,
    },
    /// The primary sent this line in place of the length of an RDB.
    InvalidRdbHeader {
        line: String,
    },
    TruncatedRdb,
    InvalidRdb(RdbError),
    /// The list of keys of a rewind is damaged.
    InvalidKeyList,
    /// This node may have changed keys since it requested a rewind.
    ChangedDuringRewind,
    /// The primary of this node's group has not taken over its role yet.
    NotPromoted,
    /// The RDB has keys in a database that this node lacks.
    MissingDatabase {
        number: u64,
    },
    /// The RDB has data that cannot be loaded.
    Refused(RefusedData),
    /// It has a value that needs a later feature version.
    Oversized(RefusedKey),
    /// The RDB has a function library that fails to load here.
    InvalidLibrary {
        reason: String,
    },
    /// The data of the RDB needs more bytes than a limit allows.
    NoSpace {
        needed: u64,
        available: u64,
        limit: &'static str,
    },
    /// The RDB was not loaded.
    Import(ImportError),
    /// The thread that buffers the stream on disk during a full sync has failed.
    SpoolLost,
    /// A command was not applied here.
    Pipeline(PipelineError),
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connection(error) => error.fmt(f),
            Self::Damaged => f.write_str("a key here is damaged, and needs a full sync"),
            Self::Killed => f.write_str("a client killed the connection"),
            Self::Protocol(error) => error.fmt(f),
            Self::FailoverRejected { reply } => write!(f, "it says '{reply}' to PSYNC FAILOVER"),
            Self::InvalidRdbHeader { line } => write!(f, "it says '{line}' in place of a copy"),
            Self::TruncatedRdb => f.write_str("it closed the connection in the midst of the copy"),
            Self::InvalidRdb(error) => write!(f, "its copy is refused: {error}"),
            Self::InvalidKeyList => f.write_str("its list of changed keys is damaged"),
            Self::ChangedDuringRewind => f.write_str("the data here may have changed meanwhile"),
            Self::NotPromoted => f.write_str("it is not the primary yet"),
            Self::MissingDatabase { number } => write!(
                f,
                "it has keys in database {number}: start this node with '--databases {}'",
                number + 1
            ),
            Self::Refused(data) => data.fmt(f),
            Self::Oversized(key) => write!(f, "cannot load {key}"),
            Self::InvalidLibrary { reason } => write!(f, "its functions are refused: {reason}"),
            Self::NoSpace { needed, available, limit } => write!(
                f,
                "its data needs about {} MB, and {limit} has room for {} MB. The data here is kept",
                needed.div_ceil(1 << 20),
                available >> 20
            ),
            Self::Import(error) => error.fmt(f),
            Self::SpoolLost => f.write_str("its commands were not kept"),
            Self::Pipeline(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for LinkError {}

impl From<ConnectionError> for LinkError {
    fn from(error: ConnectionError) -> Self {
        Self::Connection(error)
    }
}

impl From<ProtocolError> for LinkError {
    fn from(error: ProtocolError) -> Self {
        Self::Protocol(error)
    }
}

impl From<RdbError> for LinkError {
    fn from(error: RdbError) -> Self {
        Self::InvalidRdb(error)
    }
}

impl From<ImportError> for LinkError {
    fn from(error: ImportError) -> Self {
        Self::Import(error)
    }
}

impl From<PipelineError> for LinkError {
    fn from(error: PipelineError) -> Self {
        Self::Pipeline(error)
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        Self::Connection(error.into())
    }
}

/// Why a role change has failed. The text is the error reply for the client.
#[derive(Debug)]
pub enum RoleChangeError {
    /// `REPLICAOF` during a failover.
    FailingOver,
    /// `FAILOVER` during a failover.
    FailoverInProgress,
    /// `FAILOVER` on a replica.
    NotPrimary,
    /// `FAILOVER ABORT` without a failover.
    NoFailover,
    /// The link thread cannot be spawned.
    NoThread(io::Error),
    /// The role thread has exited.
    ShuttingDown,
}

impl fmt::Display for RoleChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FailingOver => f.write_str("ERR REPLICAOF not allowed while failing over."),
            Self::FailoverInProgress => f.write_str("ERR FAILOVER already in progress."),
            Self::NotPrimary => f.write_str("ERR FAILOVER is not valid when server is a replica."),
            Self::NoFailover => f.write_str("ERR No failover in progress."),
            Self::NoThread(error) => write!(f, "ERR no thread for it: {error}"),
            Self::ShuttingDown => f.write_str("ERR the server is shutting down"),
        }
    }
}

impl std::error::Error for RoleChangeError {}
