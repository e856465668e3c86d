//! The file `eagle.group`: a replica of a cluster notes of which group it copies the data. If it
//! has left the group when it starts, that data is removed.

use std::{fs, io, path::Path};

use crate::{config::rewrite::replace, topology::GroupId};

const NAME: &str = "eagle.group";

/// The group whose data the last process has copied into this folder. `None`: the data is its own.
#[must_use]
pub fn copied_group(dir: &Path) -> Option<GroupId> {
    fs::read_to_string(dir.join(NAME)).ok()?.trim_end().parse().ok()
}

/// Notes it durably.
pub(crate) fn note_group(dir: &Path, group: Option<GroupId>) -> io::Result<()> {
    if copied_group(dir) == group {
        return Ok(());
    }
    match group {
        Some(group) => replace(&dir.join(NAME), format!("{group}\n").as_bytes()),
        None => {
            fs::remove_file(dir.join(NAME))?;
            fs::File::open(dir)?.sync_all()
        }
    }
}
