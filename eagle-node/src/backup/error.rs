//! Why an operation on a backup has failed. No message contains a credential.

use std::{fmt, io};

use super::name::ObjectName;

/// An error of the backup or of its tool.
#[derive(Debug)]
pub(crate) enum BackupError {
    /// The store cannot be reached, or refuses a request.
    Store(String),
    /// The store has the backup of another server.
    Foreign,
    /// An object has wrong contents.
    Damaged(ObjectName, String),
    /// The backup lacks what was asked for.
    NotCovered(String),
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
            Self::Store(reason) => write!(f, "The store cannot be used: {reason}"),
            Self::Foreign => f.write_str(
                "backup-url has the backup of another server, so nothing is written or deleted \
                 there: choose a new URL",
            ),
            Self::Damaged(name, reason) => write!(f, "{name} is damaged: {reason}"),
            Self::NotCovered(reason) => f.write_str(reason),
            Self::Local(error) => write!(f, "A local file cannot be used: {error}"),
        }
    }
}

impl std::error::Error for BackupError {}
