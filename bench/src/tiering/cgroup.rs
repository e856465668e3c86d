//! A memory cgroup for one server, which limits its own memory and its page cache together.
//!
//! It is a child of the cgroup of this process, unless the user names another parent, so the limits
//! of this process apply too. Versions 1 and 2 of cgroups differ here only in the names of files.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const CGROUP_MOUNT: &str = "/sys/fs/cgroup";

/// A cgroup with a memory limit. Dropping it removes it, for which its processes must have exited.
pub(super) struct MemoryCgroup {
    dir: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup whose processes may use `limit_bytes`, and do not swap.
    ///
    /// # Errors
    /// This process may not create a cgroup there, or the cgroup has no memory controller.
    pub(super) fn create(parent: Option<&Path>, limit_bytes: u64) -> Result<Self> {
        let parent = match parent {
            Some(parent) => parent.to_owned(),
            None => own_cgroup_dir(&fs::read_to_string("/proc/self/cgroup")?)
                .context("this process is in no cgroup")?,
        };
        let dir = parent.join(format!("eagle-bench-{}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let cgroup = Self { dir };
        let (limit, swap) =
            [("memory.max", "memory.swap.max"), ("memory.limit_in_bytes", "memory.swappiness")]
                .into_iter()
                .find(|(limit, _)| cgroup.dir.join(limit).exists())
                .with_context(|| {
                    format!("the children of {} have no memory controller", parent.display())
                })?;
        cgroup.write(limit, limit_bytes)?;
        // A kernel without swap lacks the file.
        if cgroup.dir.join(swap).exists() {
            cgroup.write(swap, 0)?;
        }
        Ok(cgroup)
    }

    /// Moves a process into the cgroup. What it has allocated so far does not count.
    pub(super) fn add_process(&self, pid: u32) -> Result<()> {
        self.write("cgroup.procs", pid.into())
    }

    /// Whether the kernel has killed a process for exceeding the limit.
    pub(super) fn has_killed(&self) -> bool {
        let files = ["memory.events", "memory.oom_control"].into_iter();
        let text: String =
            files.filter_map(|name| fs::read_to_string(self.dir.join(name)).ok()).collect();
        text.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"))
    }

    fn write(&self, name: &str, value: u64) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, value.to_string())
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.dir) {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
    }
}

/// The directory of a process's memory cgroup, from its `/proc/PID/cgroup`. On a system with both
/// versions, the memory controller belongs to version 1 if that lists it.
fn own_cgroup_dir(membership: &str) -> Option<PathBuf> {
    let path_of = |controller: &str| {
        membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (controllers == controller).then_some(path)
        })
    };
    let version_1 = path_of("memory").map(|path| format!("{CGROUP_MOUNT}/memory{path}"));
    version_1.or_else(|| Some(format!("{CGROUP_MOUNT}{}", path_of("")?))).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_cgroup_is_found_in_both_versions() {
        let dir = |membership| own_cgroup_dir(membership).unwrap();
        assert_eq!(dir("5:pids:/\n4:memory:/a/b\n0::/\n"), Path::new("/sys/fs/cgroup/memory/a/b"));
        assert_eq!(dir("0::/user.slice\n"), Path::new("/sys/fs/cgroup/user.slice"));
        assert_eq!(own_cgroup_dir("5:pids:/\n"), None);
    }

    #[test]
    fn a_parent_without_the_memory_controller_is_refused_and_left_unchanged() {
        let parent = tempfile::tempdir().unwrap();
        let error = MemoryCgroup::create(Some(parent.path()), 1 << 30).err().unwrap();
        assert!(error.to_string().contains("no memory controller"), "{error}");
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
