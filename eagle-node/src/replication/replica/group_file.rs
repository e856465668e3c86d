//! The file `eagle.group`, in which a cluster replica records the group (a primary with its
//! replicas) whose data it holds. If it is no longer in that group at startup, the data is deleted.

use std::{fs, io, path::Path};

use crate::{config::rewrite::replace_file, topology::GroupId};

const FILE_NAME: &str = "eagle.group";

/// The group whose data the last process replicated into this directory. `None` if the data is the
/// node's own.
#[must_use]
pub fn read_synced_group(dir: &Path) -> Option<GroupId> {
    fs::read_to_string(dir.join(FILE_NAME)).ok()?.trim_end().parse().ok()
}

/// Durably records the group.
pub(crate) fn write_synced_group(dir: &Path, group: Option<GroupId>) -> io::Result<()> {
    if read_synced_group(dir) == group {
        return Ok(());
    }
    match group {
        Some(group) => replace_file(&dir.join(FILE_NAME), format!("{group}\n").as_bytes()),
        None => {
            fs::remove_file(dir.join(FILE_NAME))?;
            fs::File::open(dir)?.sync_all()
        }
    }
}
