//! Why an operation on a backup has failed. No message contains a credential.

use std::{fmt, io};

use super::name::ObjectName;

/// An error of the backup or of its tool.
#[derive(Debug)]
pub(crate) enum BackupError {
    /// The store refuses a request, or its folder is missing.
    Store(String),
    /// The store cannot be reached or is overloaded, which may pass.
    Unavailable(String),
    /// An object has wrong contents.
    Damaged(ObjectName, String),
    /// The backup lacks what was asked for.
    NotCovered(String),
    /// The live server of a restore cannot be used.
    Target(String),
    /// A local file cannot be read or written.
    Local(io::Error),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        Self::Local(error)
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(reason) | Self::Unavailable(reason) => {
                write!(f, "The store cannot be used: {reason}")
            }
            Self::Damaged(name, reason) => write!(f, "{name} is damaged: {reason}"),
            Self::NotCovered(reason) => f.write_str(reason),
            Self::Target(reason) => write!(f, "The server of --into cannot be used: {reason}"),
            Self::Local(error) => write!(f, "A local file cannot be used: {error}"),
        }
    }
}

impl std::error::Error for BackupError {}
