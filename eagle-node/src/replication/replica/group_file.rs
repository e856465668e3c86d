//! The file `eagle.group`, in which a cluster replica records the group (a primary with its
//! replicas) whose data it holds. If it is no longer in that group at startup, the data is deleted.

use std::{io, path::Path};

use crate::{file_ops, topology::GroupId};

const FILE_NAME: &str = "eagle.group";

/// The group whose data the last process replicated into this directory. `None` if the data is the
/// node's own.
///
/// # Errors
/// The file cannot be read.
pub fn read_synced_group(dir: &Path) -> io::Result<Option<GroupId>> {
    let path = dir.join(FILE_NAME);
    let text =
        file_ops::read_text(&path).map_err(|error| file_ops::with_path(&error, "read", &path))?;
    Ok(text.and_then(|text| text.trim_end().parse().ok()))
}

/// Durably records the group.
pub(crate) fn write_synced_group(dir: &Path, group: Option<GroupId>) -> io::Result<()> {
    if read_synced_group(dir).is_ok_and(|stored| stored == group) {
        return Ok(());
    }
    match group {
        Some(group) => file_ops::replace(&dir.join(FILE_NAME), format!("{group}\n").as_bytes()),
        None => file_ops::remove(&dir.join(FILE_NAME)),
    }
}
