//! The errors of slot migration, and of the `MIGRATE` command.
//!
//! A *loopback* connection is an in-process client connection to one of this node's own cores.

use std::{fmt, io, sync::Arc};

use eagle_resp::RespValue;

use crate::{
    client::{
        connection::ConnectionError, pipeline::PipelineError, request_parser::InvalidRequest,
    },
    cluster::ClusterChangeError,
    import::error::ImportError,
};

/// Why a step of a slot migration has failed. Texts that start with `ERR` are error replies from
/// the target to the source.
#[derive(Debug)]
pub(crate) enum MigrationError {
    NoCluster,
    /// This node is no longer the source's primary.
    SourceNotPrimary,
    UnknownTarget,
    /// The target rejected a `CLUSTER SYNCSLOTS` subcommand.
    TargetRejected {
        reply: String,
    },
    LibraryRejected {
        reply: String,
    },
    /// A loopback connection, or what reads from it, cannot be set up or has failed.
    Loopback(io::Error),
    /// This node rejected the request for a snapshot.
    SnapshotRejected {
        reply: String,
    },
    /// The file of the snapshot is no longer available.
    SnapshotGone,
    /// The snapshot was not sent.
    Snapshot(ImportError),
    /// This node's replication stream has ended.
    StreamClosed,
    /// The thread that records the stream has failed.
    Recorder(Arc<MigrationError>),
    InvalidStream(InvalidRequest),
    /// The stream has a command that cannot be migrated, for this reason.
    StreamRejected(String),
    UnknownCommand {
        name: String,
    },
    /// A command has keys both in and outside the migrating slots.
    CrossSlotCommand {
        name: String,
    },
    /// A client has flushed all keys during the migration.
    Flushed,
    UnknownMigration,
    TargetNotPrimary,
    NotTarget,
    /// The target has not learned the result in time.
    NotEnded,
    /// A command got this error reply.
    ErrorReply(String),
    /// A command got this error reply, because this node lacks a password or a permission.
    AccessDenied(String),
    UnexpectedReply(RespValue),
    /// The connections of earlier, failed `MIGRATE` commands were not *fenced*: the target was not
    /// told to reject them.
    Fence(MigrateCommandError),
    Proposal(ClusterChangeError),
    Connection(ConnectionError),
    Pipeline(PipelineError),
    Io(io::Error),
    ShuttingDown,
}

impl fmt::Display for MigrationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCluster => f.write_str("the node is in no cluster"),
            Self::SourceNotPrimary => f.write_str("this node leads no more"),
            Self::UnknownTarget => f.write_str("the target is none of the cluster"),
            Self::TargetRejected { reply } => {
                write!(f, "the target says '{}'", reply.trim_start_matches("-ERR "))
            }
            Self::LibraryRejected { reply } => write!(f, "the target says '{reply}' to a library"),
            Self::Loopback(error) => write!(f, "this node does not answer itself: {error}"),
            Self::SnapshotRejected { reply } => write!(f, "this node says '{reply}' to itself"),
            Self::SnapshotGone => f.write_str("the copy is gone"),
            Self::Snapshot(error) => error.fmt(f),
            Self::StreamClosed => f.write_str("this node tells its changes no more"),
            Self::Recorder(error) => error.fmt(f),
            Self::InvalidStream(error) => error.fmt(f),
            Self::StreamRejected(reason) => f.write_str(reason),
            Self::UnknownCommand { name } => write!(f, "'{name}' is no command"),
            Self::CrossSlotCommand { name } => write!(f, "a {name} is about several slots"),
            Self::Flushed => f.write_str("all keys were removed"),
            Self::UnknownMigration => f.write_str("ERR This node does not know this move of slots"),
            Self::TargetNotPrimary => f.write_str("ERR This node is the primary of no group"),
            Self::NotTarget => f.write_str("ERR These slots move to another node"),
            Self::NotEnded => f.write_str("ERR This move of slots has not ended"),
            Self::ErrorReply(reply) => f.write_str(reply),
            Self::AccessDenied(reply) => f.write_str(reply),
            Self::UnexpectedReply(reply) => write!(f, "{reply:?}"),
            Self::Fence(error) => error.fmt(f),
            Self::Proposal(error) => error.fmt(f),
            Self::Connection(error) => error.fmt(f),
            Self::Pipeline(error) => error.fmt(f),
            Self::Io(error) => error.fmt(f),
            Self::ShuttingDown => f.write_str("the node ends"),
        }
    }
}

impl std::error::Error for MigrationError {}

impl From<InvalidRequest> for MigrationError {
    fn from(error: InvalidRequest) -> Self {
        Self::InvalidStream(error)
    }
}

impl From<ClusterChangeError> for MigrationError {
    fn from(error: ClusterChangeError) -> Self {
        Self::Proposal(error)
    }
}

impl From<PipelineError> for MigrationError {
    fn from(error: PipelineError) -> Self {
        Self::Pipeline(error)
    }
}

impl From<io::Error> for MigrationError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<ConnectionError> for MigrationError {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::Stopped => Self::ShuttingDown,
            error => Self::Connection(error),
        }
    }
}

/// Why `MIGRATE` has failed. The text is the error reply for the client.
#[derive(Debug)]
pub(crate) enum MigrateCommandError {
    Syntax,
    InvalidInteger,
    KeyWithKeysOption,
    /// The keys were not dumped.
    Loopback(io::Error),
    Connect,
    Read,
    Write,
    /// The target sent this error reply.
    Rejected(Vec<u8>),
    /// The target cannot store hashes with expiring fields.
    NoFieldExpiry,
}

impl fmt::Display for MigrateCommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str("ERR syntax error"),
            Self::InvalidInteger => f.write_str("ERR value is not an integer or out of range"),
            Self::KeyWithKeysOption => f.write_str(
                "ERR When using MIGRATE KEYS option, the key argument must be set to the empty \
                 string",
            ),
            Self::Loopback(error) => write!(f, "ERR this node does not answer itself: {error}"),
            Self::Connect => f.write_str("IOERR error or timeout connecting to the client"),
            Self::Read => f.write_str("IOERR error or timeout reading from target instance"),
            Self::Write => f.write_str("IOERR error or timeout writing to target instance"),
            Self::Rejected(reply) => write!(
                f,
                "ERR Target instance replied with error: {}",
                String::from_utf8_lossy(reply)
            ),
            Self::NoFieldExpiry => f.write_str(
                "ERR Target instance does not know hash fields that expire. Redis 7.4, Valkey 9 \
                 and later versions do",
            ),
        }
    }
}

impl std::error::Error for MigrateCommandError {}

impl MigrateCommandError {
    /// The error for a broken connection to the target.
    pub(super) fn from_io(error: &io::Error) -> Self {
        use io::ErrorKind::{TimedOut, UnexpectedEof, WouldBlock};
        match error.kind() {
            WouldBlock | TimedOut | UnexpectedEof => Self::Read,
            _ => Self::Write,
        }
    }
}

/// Why a change that needs an empty slot or node has failed. The text is the error reply for the
/// client.
#[derive(Debug)]
pub(crate) enum EmptyCheckError {
    /// There are keys. The caller has chosen the reply.
    NotEmpty {
        reply: String,
    },
    Loopback(io::Error),
    UnexpectedReply(RespValue),
    Proposal(ClusterChangeError),
}

impl fmt::Display for EmptyCheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotEmpty { reply } => f.write_str(reply),
            Self::Loopback(error) => write!(f, "ERR this node does not answer itself: {error}"),
            Self::UnexpectedReply(reply) => {
                write!(f, "ERR this node does not count its keys: {reply:?}")
            }
            Self::Proposal(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for EmptyCheckError {}

impl From<ClusterChangeError> for EmptyCheckError {
    fn from(error: ClusterChangeError) -> Self {
        Self::Proposal(error)
    }
}
