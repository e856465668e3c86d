//! Tests full disks on copy-on-write file systems, where overwrites need new space: always on
//! btrfs, and on XFS for reflinked files.
//!
//! Each test creates a small file system in an image file.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    process::ServerProcess,
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;

/// More writes of 1 KB than fit into the space that a new pool has allocated.
const WRITES_MAX: usize = 50_000;

/// A loop-mounted file system.
struct LoopDisk {
    dir: TempDir,
}

impl LoopDisk {
    fn new(make: &[&str]) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let image = dir.path().join("image");
        File::create(&image).and_then(|file| file.set_len(400 << 20)).expect("a file of nothing");
        let disk = dir.path().join("disk");
        fs::create_dir(&disk).expect("a directory");
        let made = run(Command::new(make[0]).args(&make[1..]).arg(&image))
            .and_then(|()| run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&disk)));
        made.unwrap_or_else(|error| panic!("this test needs root and {}: {error}", make[0]));
        Self { dir }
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

fn is_ok(reply: &RespValue) -> bool {
    *reply == RespValue::Simple(b"OK".to_vec())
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
    let disk = LoopDisk::new(make);
    let pools = disk.path().join("pools");
    fs::create_dir(&pools).expect("a directory");
    let (mut node, mut conn) = start(&pools);
    // With more data, the reserve for a disk stall could make the pool grow on the full disk. Then
    // the first write would be refused before it overwrites a shared block.
    let value = "v".repeat(100);
    for key in 0..1000 {
        assert_eq!(
            conn.call(&["SET", &format!("key{key}"), &value]),
            RespValue::Simple(b"OK".to_vec())
        );
    }
    assert!(pools.join("shard-00.stage").exists(), "{}", node.log());
    // The disk may be found full before any later write is acknowledged.
    assert!(is_ok(&conn.call(&["SET", "counter", "0"])));
    let copied = run(Command::new("cp")
        .args(["-r", "--reflink=always"])
        .arg(&pools)
        .arg(disk.path().join("copy")));
    assert_eq!(copied, Ok(()));
    disk.fill();
    // It writes until it is refused. Its last reply may wait for free space.
    let mut writer = RawClient::connect(node.address());
    let writer = thread::spawn(move || {
        let padding = " ".repeat(1000);
        let replies =
            (1..).map(|number| writer.call(&["SET", "counter", &format!("{number}{padding}")]));
        replies.take(WRITES_MAX).take_while(is_ok).count()
    });
    assert!(node.wait_for_log("There is no space for a write"));
    for key in 0..1000 {
        assert_eq!(
            conn.call(&["GET", &format!("key{key}")]),
            RespValue::Bulk(value.clone().into_bytes()),
            "{}",
            node.log()
        );
    }
    disk.free_space();
    let written = writer.join().expect("the writer has its replies");
    wait_until("writes resume", || is_ok(&conn.call(&["SET", "after", "v"])));
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let (_node, mut conn) = start(&pools);
    assert_eq!(text(&conn.call(&["GET", "counter"])).trim_end(), written.to_string());
    assert_eq!(conn.call(&["GET", "after"]), RespValue::Bulk(b"v".to_vec()));
    assert_eq!(conn.call(&["GET", "key999"]), RespValue::Bulk(value.into_bytes()));
}

#[test]
#[ignore = "long: needs a loop device and btrfs"]
fn a_full_btrfs_does_not_end_a_node() {
    outlives_a_full_disk(&["mkfs.btrfs", "-q", "-M", "-m", "single"]);
}

#[test]
#[ignore = "long: needs a loop device and XFS"]
fn a_full_xfs_does_not_stop_a_node_whose_directory_was_copied() {
    outlives_a_full_disk(&["mkfs.xfs", "-q", "-m", "reflink=1"]);
}
