//! The errors of slot migration, and of the `MIGRATE` command.
//!
//! A *loopback* connection is an in-process client connection to one of this node's own cores.

use std::{io, sync::Arc};

use eagle_resp::RespValue;
use eagle_shard::user_data::UserData;

use crate::{
    client::{
        connection::ConnectionError, pipeline::PipelineError, request_parser::InvalidRequest,
    },
    cluster::ClusterChangeError,
    import::error::ImportError,
};

/// Why a step of a slot migration has failed. Texts that start with `ERR` are error replies from
/// the target to the source.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrationError {
    #[error("the node is in no cluster")]
    NoCluster,
    /// This node is no longer the source's primary.
    #[error("this node leads no more")]
    SourceNotPrimary,
    #[error("the target is none of the cluster")]
    UnknownTarget,
    /// The target rejected a `CLUSTER SYNCSLOTS` subcommand.
    #[error("the target says '{}'", .reply.trim_start_matches("-ERR "))]
    TargetRejected { reply: String },
    #[error("the target says '{reply}' to a library")]
    LibraryRejected { reply: String },
    #[error("the target has another library '{name}'. Load the same one on all primaries")]
    LibraryDiffers { name: String },
    #[error("'{}' cannot be written: {error}", .path.display())]
    SetAside { path: std::path::PathBuf, error: io::Error },
    /// A loopback connection, or what reads from it, cannot be set up or has failed.
    #[error("this node does not answer itself: {0}")]
    Loopback(io::Error),
    /// This node rejected the request for a snapshot.
    #[error("this node says '{reply}' to itself")]
    SnapshotRejected { reply: String },
    /// The file of the snapshot is no longer available.
    #[error("the copy is gone")]
    SnapshotGone,
    /// The snapshot was not sent.
    #[error("{0}")]
    Snapshot(ImportError),
    /// This node's replication stream has ended.
    #[error("this node tells its changes no more")]
    StreamClosed,
    /// The thread that records the stream has failed.
    #[error("{0}")]
    Recorder(Arc<MigrationError>),
    #[error("{0}")]
    InvalidStream(#[from] InvalidRequest),
    /// The stream has a command that cannot be migrated, for this reason.
    #[error("{0}")]
    StreamRejected(String),
    #[error("'{name}' is no command")]
    UnknownCommand { name: String },
    /// A command has keys both in and outside the migrating slots.
    #[error("a {name} is about several slots")]
    CrossSlotCommand { name: String },
    /// A client has flushed all keys during the migration.
    #[error("all keys were removed")]
    Flushed,
    #[error("ERR This node does not know this move of slots")]
    UnknownMigration,
    #[error("ERR This node is the primary of no group")]
    TargetNotPrimary,
    #[error("ERR These slots move to another node")]
    NotTarget,
    /// The target has not learned the result in time.
    #[error("ERR This move of slots has not ended")]
    NotEnded,
    /// A command got this error reply.
    #[error("{0}")]
    ErrorReply(String),
    /// A command got this error reply, because this node lacks a password or a permission.
    #[error("{0}")]
    AccessDenied(String),
    #[error("{}", UserData(format!("{:?}", .0)))]
    UnexpectedReply(RespValue),
    /// The connections of earlier, failed `MIGRATE` commands were not *fenced*: the target was not
    /// told to reject them.
    #[error("{0}")]
    Fence(MigrateCommandError),
    #[error("{0}")]
    Proposal(#[from] ClusterChangeError),
    #[error("{0}")]
    Connection(ConnectionError),
    #[error("{0}")]
    Pipeline(#[from] PipelineError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the node ends")]
    ShuttingDown,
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
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateCommandError {
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR value is not an integer or out of range")]
    InvalidInteger,
    #[error("ERR When using MIGRATE KEYS option, the key argument must be set to the empty string")]
    KeyWithKeysOption,
    /// The keys were not dumped.
    #[error("ERR this node does not answer itself: {0}")]
    Loopback(io::Error),
    #[error("IOERR error or timeout connecting to the client")]
    Connect,
    #[error("IOERR error or timeout reading from target instance")]
    Read,
    #[error("IOERR error or timeout writing to target instance")]
    Write,
    /// The target sent this error reply.
    #[error("ERR Target instance replied with error: {}", String::from_utf8_lossy(.0))]
    Rejected(Vec<u8>),
    /// The target cannot store hashes with expiring fields.
    #[error(
        "ERR Target instance does not know hash fields that expire. Redis 7.4, Valkey 9 and later \
         versions do"
    )]
    NoFieldExpiry,
    #[error(
        "ERR The encoding of a stream depends on the version of the target instance, which \
         refuses INFO. Set 'rdb-target'"
    )]
    UnknownVersion,
}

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
#[derive(Debug, thiserror::Error)]
pub(crate) enum EmptyCheckError {
    /// There are keys, or the count was refused. This is the reply.
    #[error("{reply}")]
    NotEmpty { reply: String },
    #[error("ERR this node does not answer itself: {0}")]
    Loopback(io::Error),
    #[error("ERR this node does not count its keys: {0:?}")]
    UnexpectedReply(RespValue),
    #[error("{0}")]
    Proposal(#[from] ClusterChangeError),
}
