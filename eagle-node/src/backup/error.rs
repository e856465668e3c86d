//! Why an operation on a backup has failed. No message contains a credential.

use std::io;

use super::name::ObjectName;

/// An error of the backup or of its tool.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    /// The store refuses a request, or its folder is missing.
    #[error("The store cannot be used: {0}")]
    Store(String),
    /// The store cannot be reached or is overloaded, which may pass.
    #[error("The store cannot be used: {0}")]
    Unavailable(String),
    /// An object has wrong contents.
    #[error("{0} is damaged: {1}")]
    Damaged(ObjectName, String),
    /// The backup lacks what was asked for.
    #[error("{0}")]
    NotCovered(String),
    /// The live server of a restore cannot be used.
    #[error("The target server cannot be used: {0}")]
    Target(String),
    /// A local file cannot be read or written.
    #[error("A local file cannot be used: {0}")]
    Local(#[from] io::Error),
}
