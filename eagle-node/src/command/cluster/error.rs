//! The errors of CLUSTER subcommands that name slots.

use std::fmt;

use eagle_shard::error::Error;

/// Why a request that names slots is rejected. It is displayed as the error line for the client.
#[derive(Debug)]
pub(super) enum SlotRequestError {
    /// An error with a fixed text.
    Fixed(Error),
    /// The first slot of a range to add or delete is above the last.
    ReversedRange(u16, u16),
    /// The same in a range to migrate, for which the wording differs.
    ReversedMigrationRange(u16, u16),
    /// The request names this slot twice.
    DuplicateSlot(u16),
    /// This slot to export has no owner.
    UnassignedExport(u16),
    /// This slot to import has no owner.
    UnassignedImport(u16),
    /// This slot to export is part of another migration.
    OverlappingExport(u16),
    /// This slot to import is part of another migration.
    OverlappingImport(u16),
    /// No node has this name.
    UnknownTarget(Vec<u8>),
}

impl From<Error> for SlotRequestError {
    fn from(error: Error) -> Self {
        Self::Fixed(error)
    }
}

impl From<&'static str> for SlotRequestError {
    fn from(line: &'static str) -> Self {
        Self::Fixed(Error::Message(line))
    }
}

impl fmt::Display for SlotRequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(error) => {
                let mut line = String::new();
                error.write(&mut line);
                f.write_str(&line)
            }
            Self::ReversedRange(first, last) => {
                write!(f, "ERR start slot number {first} is greater than end slot number {last}")
            }
            Self::ReversedMigrationRange(first, last) => {
                write!(f, "ERR Start slot number {first} is greater than end slot number {last}.")
            }
            Self::DuplicateSlot(slot) => write!(f, "ERR Slot {slot} specified multiple times"),
            Self::UnassignedExport(slot) => write!(f, "ERR Slot {slot} has no node served."),
            Self::UnassignedImport(slot) => write!(f, "ERR slot has no owner: {slot}"),
            Self::OverlappingExport(slot) => write!(f, "ERR I am already migrating slot {slot}."),
            Self::OverlappingImport(slot) => {
                write!(f, "ERR overlapping import exists for slot range: {slot}-{slot}")
            }
            Self::UnknownTarget(name) => {
                write!(f, "ERR Unknown node name: {}", String::from_utf8_lossy(name))
            }
        }
    }
}
