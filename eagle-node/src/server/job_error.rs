//! The errors of background jobs.

use std::io;

use super::{following::FollowingError, upgrade::FinalizeError};
use crate::{
    acl::AuthorChanged,
    cluster::{
        ClusterChangeError,
        bus::search::NodeQueryError,
        migration::error::{EmptyCheckError, MigrateCommandError, MigrationError},
        sharing::SharingError,
    },
    config::set::ConfigSetError,
    datadir::{functions::LibraryChangeError, index_definitions::DefinitionChangeError},
    replication::replica::RoleChangeError,
};

/// Why a background job has failed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error("ERR {0}")]
    ConfigSet(ConfigSetError),
    /// `CONFIG REWRITE` failed, with the message from the `config` module.
    #[error("ERR Rewriting config file: {0}")]
    RewriteConfig(String),
    /// `ACL LOAD` failed, with the message from the `config` module.
    #[error("ERR {0}")]
    LoadUsers(String),
    #[error("MISCONF The writes before this change could not be synced")]
    NotSynced,
    #[error("ERR the server is shutting down")]
    ShuttingDown,
    #[error(
        "ERR There was an error trying to save the ACLs. Please check the server logs for more \
         information"
    )]
    SaveUsers,
    #[error("{}", .0.error_line())]
    AuthorChanged(#[from] AuthorChanged),
    #[error("ERR no cluster")]
    NoCluster,
    #[error("ERR no thread for it: {0}")]
    NoThread(io::Error),
    #[error("{0}")]
    ClusterChange(#[from] ClusterChangeError),
    #[error("{0}")]
    EmptyCheck(#[from] EmptyCheckError),
    #[error("{0}")]
    NodeQuery(#[from] NodeQueryError),
    #[error("{0}")]
    Migration(#[from] MigrationError),
    #[error("{0}")]
    MigrateCommand(#[from] MigrateCommandError),
    #[error("{0}")]
    RoleChange(#[from] RoleChangeError),
    #[error("{0}")]
    Libraries(#[from] LibraryChangeError),
    #[error("{0}")]
    Definitions(#[from] DefinitionChangeError),
    #[error("{0}")]
    Sharing(SharingError),
    #[error("{0}")]
    Finalize(FinalizeError),
    #[error("{0}")]
    Following(#[from] FollowingError),
}
