//! The file `eagle.place`: an orderly end writes where the data is in its history, and the next
//! start removes the file before it changes any data. So it is there only if the data is just what
//! it says.
//!
//! A release that does not know the file leaves it where it is. So the file also has the times at
//! which the pools were changed last.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use crate::{config::rewrite::replace, replication::primary::Rest};

const NAME: &str = "eagle.place";

/// When each of these pools was changed last, as a line.
fn times(pools: &[(u16, PathBuf)]) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    for (_, path) in pools {
        let changed = fs::metadata(path)?.modified()?;
        let since = changed.duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
        line.extend_from_slice(format!("{} ", since.as_nanos()).as_bytes());
    }
    line.push(b'\n');
    Ok(line)
}

/// Takes what the last process has left in this folder, if the pools are as it left them.
pub(super) fn take(dir: &Path, pools: &[(u16, PathBuf)]) -> Option<Rest> {
    let path = dir.join(NAME);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        text => text,
    };
    let removed = fs::remove_file(&path)
        .and_then(|()| fs::File::open(dir)?.sync_all())
        .and_then(|()| Ok((text?, times(pools)?)));
    match removed {
        Ok((text, times)) => text.strip_prefix(&times[..]).and_then(Rest::decode),
        Err(error) => {
            tracing::warn!("{}: {error}. Replicas need a new copy", path.display());
            None
        }
    }
}

/// Keeps what is left of the stream, beside pools that nobody changes any more.
pub(super) fn keep(dir: &Path, pools: &[(u16, PathBuf)], rest: &Rest) {
    let path = dir.join(NAME);
    let written = times(pools).and_then(|times| replace(&path, &[times, rest.encode()].concat()));
    if let Err(error) = written {
        tracing::warn!("{} cannot be written: {error}. Replicas need a new copy", path.display());
    }
}
