//! The data volume of a node, which a test can wipe, roll back, or cut off from power.
//!
//! In a long run it is an ext4 file system on a loop device, in a mount namespace with its own boot
//! ID. Its image file has only what has reached the device, so a copy of that file is what a power
//! loss leaves. The namespace is anonymous: the kernel removes it when its last user exits.
//! Otherwise the volume is a plain folder.

use std::{
    env,
    fs::{self, File},
    io,
    path::PathBuf,
    process::Command,
};

use nix::sched::{CloneFlags, setns, unshare};
use tempfile::TempDir;

use crate::hosts::run_on_new_thread;

const FORMAT: &str =
    "truncate -s 1G image && mkfs.ext4 -q -E lazy_itable_init,lazy_journal_init image";
/// With these options the image stays sparse, and so is quick to copy.
const BOOT: &str = "mount --make-rprivate / && mount -o loop,discard,noinit_itable image root \
    && mkdir -p root/data && sync -f root \
    && cat /proc/sys/kernel/random/uuid >boot_id \
    && mount --bind boot_id /proc/sys/kernel/random/boot_id";
/// Pools without a staging file are closed, or emulate persistent memory, which keeps their stores.
const SAVE_PMEM: &str = "for pool in root/data/*.pool; do \
    [ ! -e $pool ] || [ -e ${pool%pool}stage ] || sync $pool; done";

/// A node's volume. See the [module](self). All methods panic if a file operation fails.
#[derive(Debug)]
pub struct TestVolume {
    namespace: Option<File>,
    dir: TempDir,
}

impl Default for TestVolume {
    fn default() -> Self {
        let mut volume = Self { namespace: None, dir: TempDir::new().expect("a directory") };
        fs::create_dir_all(volume.data_dir()).expect("a directory");
        if crate::is_long() {
            volume.shell(FORMAT).and_then(|()| volume.boot()).expect("the right to mount");
        }
        volume
    }
}

impl TestVolume {
    /// The node's `dir`, which is valid within [`Self::run`].
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("root/data")
    }

    /// Runs `task` where the volume is mounted. Processes that it starts see the volume too.
    pub fn run<T: Send>(&self, task: impl FnOnce() -> T + Send) -> T {
        let Some(namespace) = &self.namespace else { return task() };
        let enter_and_run = || {
            let working_dir = env::current_dir()?;
            unshare(CloneFlags::CLONE_FS)?;
            setns(namespace, CloneFlags::CLONE_NEWNS)?;
            env::set_current_dir(working_dir)?;
            Ok(task())
        };
        run_on_new_thread(enter_and_run).expect("the namespace exists")
    }

    /// Whether [`Self::cut_power`] works.
    #[must_use]
    pub fn can_lose_power(&self) -> bool {
        self.namespace.is_some()
    }

    /// Discards what a killed node has left in the page cache, and changes the boot ID.
    pub fn cut_power(&mut self) {
        self.copy_image("synced");
        self.boot_from("synced");
    }

    /// Takes a snapshot. The node must be suspended or stopped.
    pub fn take_snapshot(&self) {
        if self.can_lose_power() {
            self.copy_image("snapshot");
        } else {
            self.shell("rm -rf snapshot && cp -a root/data snapshot").expect("a snapshot");
        }
    }

    /// Restores the snapshot, once. The node must be stopped.
    pub fn roll_back(&mut self) {
        if self.can_lose_power() {
            self.boot_from("snapshot");
        } else {
            self.shell("rm -r root/data && mv snapshot root/data").expect("a snapshot");
        }
    }

    /// Deletes the files of a stopped node that match a shell pattern.
    pub fn delete(&self, pattern: &str) {
        let script = format!("rm -r root/data/{pattern} && sync root/data");
        self.run(|| self.shell(&script)).expect("the files exist");
    }

    fn copy_image(&self, name: &str) {
        self.run(|| self.shell(SAVE_PMEM)).expect("a sync");
        let image = self.dir.path().join("image");
        let modified = || image.metadata().and_then(|file| file.modified()).expect("an image");
        // The copy is of one moment only if the kernel has written nothing back meanwhile.
        loop {
            let before = modified();
            self.shell(&format!("cp --sparse=always image {name}")).expect("a copy");
            if modified() == before {
                return;
            }
        }
    }

    fn boot_from(&mut self, image: &str) {
        self.shell(&format!("mv {image} image")).and_then(|()| self.boot()).expect("it mounts");
    }

    fn boot(&mut self) -> io::Result<()> {
        self.namespace = Some(run_on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNS)?;
            self.shell(BOOT)?;
            File::open("/proc/thread-self/ns/mnt")
        })?);
        Ok(())
    }

    fn shell(&self, script: &str) -> io::Result<()> {
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.dir).output()?;
        let error = || io::Error::other(String::from_utf8_lossy(&output.stderr));
        output.status.success().then_some(()).ok_or_else(error)
    }
}
