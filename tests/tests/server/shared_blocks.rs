//! Tests full disks on copy-on-write file systems, where overwrites need new space: always on
//! btrfs, and on XFS for reflinked files.
//!
//! Each test creates a small file system in an image file. If that is not permitted or its tools
//! are missing, it prints a skip message and passes.

#![allow(clippy::print_stderr, reason = "a skipped test prints the reason")]

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A loop-mounted file system.
struct LoopDisk {
    dir: TempDir,
}

impl LoopDisk {
    /// Prints the reason and returns `None` if it cannot be created.
    fn new(make: &[&str]) -> Option<Self> {
        let dir = TempDir::new().expect("a temporary directory");
        let image = dir.path().join("image");
        File::create(&image).and_then(|file| file.set_len(400 << 20)).expect("a file of nothing");
        let disk = dir.path().join("disk");
        fs::create_dir(&disk).expect("a directory");
        let made = run(Command::new(make[0]).args(&make[1..]).arg(&image))
            .and_then(|()| run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&disk)));
        match made {
            Ok(()) => Some(Self { dir }),
            Err(error) => {
                eprintln!("SKIPPED: no {}: {error}", make[0]);
                None
            }
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    /// Fills all free space with another file.
    fn fill(&self) {
        let mut file = File::create(self.path().join("other")).expect("a file");
        for len in [1 << 20, 4096] {
            while file.write_all(&vec![1; len]).is_ok() {}
        }
        // Force delayed allocations to happen now.
        let _ = file.sync_all();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    fn free_space(&self) {
        fs::remove_file(self.path().join("other")).expect("it is ours");
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let unmounted = run(Command::new("umount").arg("-l").arg(self.path()));
        assert!(unmounted.is_ok(), "umount succeeds");
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }
}

fn start(pools: &Path) -> (ServerProcess, RawClient) {
    let dir = pools.to_str().expect("text");
    let node = ServerProcess::eagledb(&["--pool", "file", "--shards", "1", "--dir", dir]);
    let conn = RawClient::connect(node.address());
    (node, conn)
}

/// A node's directory is reflink-copied and its disk then fills up. Writes are rejected, reads are
/// served, and everything resumes once there is space. All acknowledged writes survive kill -9.
fn outlives_a_full_disk(make: &[&str]) {
    let Some(disk) = LoopDisk::new(make) else { return };
    let pools = disk.path().join("pools");
    fs::create_dir(&pools).expect("a directory");
    let (mut node, mut conn) = start(&pools);
    let value = "v".repeat(1000);
    for key in 0..1000 {
        assert_eq!(
            conn.call(&["SET", &format!("key{key}"), &value]),
            RespValue::Simple(b"OK".to_vec())
        );
    }
    let copied = run(Command::new("cp")
        .args(["-r", "--reflink=always"])
        .arg(&pools)
        .arg(disk.path().join("copy")));
    assert_eq!(copied, Ok(()));
    disk.fill();
    // Its last reply waits for free space.
    let mut writer = RawClient::connect(node.address());
    let writer = thread::spawn(move || {
        let replies =
            (0..100_000).map(|number| writer.call(&["SET", "counter", &number.to_string()]));
        replies.take_while(|reply| *reply == RespValue::Simple(b"OK".to_vec())).count()
    });
    let is_refused =
        |conn: &mut RawClient| matches!(conn.call(&["SET", "probe", "v"]), RespValue::Error(_));
    let mut prober = RawClient::connect(node.address());
    let probing = thread::spawn(move || {
        (0..600).any(|_| {
            is_refused(&mut prober) || {
                thread::sleep(Duration::from_millis(50));
                false
            }
        })
    });
    for key in 0..1000 {
        assert_eq!(
            conn.call(&["GET", &format!("key{key}")]),
            RespValue::Bulk(value.clone().into_bytes()),
            "{}",
            node.log()
        );
    }
    thread::sleep(Duration::from_secs(2));
    disk.free_space();
    let written = writer.join().expect("the writer has its replies");
    probing.join().expect("the prober has its replies");
    let has_resumed = (0..600).any(|_| {
        thread::sleep(Duration::from_millis(100));
        conn.call(&["SET", "after", "v"]) == RespValue::Simple(b"OK".to_vec())
    });
    assert!(has_resumed, "there is space again: {}", node.log());
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let (_node, mut conn) = start(&pools);
    let RespValue::Bulk(counter) = conn.call(&["GET", "counter"]) else {
        panic!("{written} were acknowledged")
    };
    let counter: usize = String::from_utf8_lossy(&counter).parse().expect("a number");
    assert!(counter + 1 >= written, "{written} were acknowledged, the last one kept is {counter}");
    assert_eq!(conn.call(&["GET", "after"]), RespValue::Bulk(b"v".to_vec()));
    assert_eq!(conn.call(&["GET", "key999"]), RespValue::Bulk(value.into_bytes()));
}

#[test]
fn a_full_btrfs_does_not_end_a_node() {
    outlives_a_full_disk(&["mkfs.btrfs", "-q", "-M", "-m", "single"]);
}

#[test]
fn a_full_xfs_does_not_stop_a_node_whose_directory_was_copied() {
    outlives_a_full_disk(&["mkfs.xfs", "-q", "-m", "reflink=1"]);
}
