//! The permissions of new files. They are private, because they hold keys, values or passwords.
//! Only the log and the Unix socket, which are meant for other programs, follow the original umask.

use std::{fs::Permissions, os::unix::fs::PermissionsExt, sync::OnceLock};

use rustix::{fs::Mode, process::umask};

static ORIGINAL_UMASK: OnceLock<Mode> = OnceLock::new();
/// The original umask from before a restart, after which the process starts with the private one.
static INHERITED_UMASK: OnceLock<u32> = OnceLock::new();

/// Makes all files that this process creates private to its user. A umask that already excludes
/// other users stays, so that an operator can admit the group.
pub fn make_new_files_private() {
    let original = *ORIGINAL_UMASK.get_or_init(|| umask(Mode::RWXG | Mode::RWXO));
    if original.contains(Mode::RWXO) {
        umask(original);
    }
}

/// What the original umask leaves of `mode`. `None` if the umask was not replaced.
pub(crate) fn under_original_umask(mode: u32) -> Option<Permissions> {
    original_umask().map(|original| Permissions::from_mode(mode & !original))
}

pub(crate) fn original_umask() -> Option<u32> {
    INHERITED_UMASK.get().copied().or(ORIGINAL_UMASK.get().map(Mode::bits))
}

pub(crate) fn inherit_original_umask(original: u32) {
    INHERITED_UMASK.get_or_init(|| original);
}
