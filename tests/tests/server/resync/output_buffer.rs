//! Tests that the writes during a full sync wait on disk, beyond the output buffer limit.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    ops::Range,
};

use eagle_tests::{
    cluster::text,
    mount::TmpfsMount,
    process::ServerProcess,
    raw_client::{RawClient, encode},
};

use super::{TIMEOUT, call, number, wait_until};

/// Starts a primary that closes replicas at 64 MiB.
fn start_primary(options: &[&str]) -> ServerProcess {
    let quiet =
        "--shards 2 --rdbcompression no --repl-timeout 3600 --repl-ping-replica-period 3600";
    let limit = ["--client-output-buffer-limit", "replica 64mb 0 0"];
    ServerProcess::eagledb(&[&Vec::from_iter(quiet.split(' ')), &limit[..], options].concat())
}

/// A command of 1 MiB.
fn nth_write(nth: u8) -> Vec<u8> {
    encode(&[b"SET", &[nth % 24], &vec![nth; 1 << 20]])
}

fn write(primary: &ServerProcess, range: Range<u8>) {
    let mut conn = RawClient::connect(primary.address());
    conn.call_when_ready(&["DBSIZE"]);
    for nth in range {
        conn.write(&nth_write(nth)).expect("it is sent");
        assert_eq!(text(&conn.reply().expect("a reply")), "OK");
    }
}

/// A replica that reads and acknowledges only when it is told to.
struct ManualReplica(BufReader<TcpStream>);

impl ManualReplica {
    fn connect(primary: &ServerProcess, request: &str) -> Self {
        let mut socket = TcpStream::connect(primary.address()).expect("it listens");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        socket.write_all(format!("{request}\r\n").as_bytes()).expect("it is sent");
        Self(BufReader::new(socket))
    }

    /// The number that ends the next line, after any keepalives.
    fn read_number(&mut self) -> u64 {
        let mut lines = (&mut self.0).lines().map(|line| line.expect("a line"));
        let line = lines.find(|line| !line.is_empty()).expect("the link is open");
        line.rsplit([' ', '$']).next().and_then(|word| word.parse().ok()).expect(&line)
    }

    /// Returns the offset of the snapshot.
    fn read_snapshot(&mut self) -> u64 {
        let (offset, len) = (self.read_number(), self.read_number());
        assert_eq!(io::copy(&mut (&mut self.0).take(len), &mut io::sink()).ok(), Some(len));
        offset
    }

    /// Afterwards the primary's stats include all earlier writes.
    fn acknowledge(&mut self, primary: &ServerProcess, offset: u64) {
        let request = format!("REPLCONF ACK {offset}\r\n");
        self.0.get_mut().write_all(request.as_bytes()).expect("it is sent");
        wait_until(primary, "the acknowledgement", || {
            assert!(!primary.log().contains("Closed replica"), "{}", primary.log());
            call(primary, "INFO replication").contains(&format!("online,offset={offset},"))
        });
    }
}

fn largest_output_buffer(primary: &ServerProcess) -> u64 {
    let clients = call(primary, "CLIENT LIST TYPE replica");
    let sizes = clients.split(' ').filter_map(|word| word.strip_prefix("omem=")?.parse().ok());
    sizes.max().expect("a replica")
}

#[test]
fn a_full_sync_outlasts_more_writes_than_the_output_buffer_limit() {
    // One replica has not read its snapshot, and the other has applied almost nothing after it.
    let primary = start_primary(&[]);
    write(&primary, 0..24);
    let mut replica = ManualReplica::connect(&primary, "PSYNC ? -1");
    let offset = replica.read_snapshot();
    let mut download = ManualReplica::connect(&primary, "SYNC");
    download.read_number();
    for step in 0..12 {
        write(&primary, 8 * step..8 * (step + 1));
        // From 32 MiB on, this is too little to have caught up.
        if step >= 4 {
            replica.acknowledge(&primary, offset + u64::from(step));
            wait_until(&primary, "the disk", || largest_output_buffer(&primary) < 33 << 20);
        }
    }
    assert_eq!(number(&primary, "connected_slaves"), 2, "{}", primary.log());
    drop(download);

    let select = encode(&[b"SELECT", b"0"]);
    for expected in [select].into_iter().chain((0..96).map(nth_write)) {
        let mut received = vec![0; expected.len()];
        replica.0.read_exact(&mut received).expect("the link is open");
        assert!(received.eq_ignore_ascii_case(&expected), "{:?}", &received[..20]);
    }

    // Once it has caught up, the limit applies again.
    replica.acknowledge(&primary, number(&primary, "master_repl_offset"));
    write(&primary, 0..100);
    assert!(primary.wait_for_log("client-output-buffer-limit"), "{}", primary.log());
}

#[test]
#[ignore = "long: mounts a file system"]
fn a_full_sync_that_exceeds_its_part_of_the_disk_is_closed_at_the_limit() {
    // The disk takes 30 MiB of the writes, so the rest alone is below the limit.
    let disk = TmpfsMount::new(300);
    let primary = start_primary(&["--pool", "none", "--dir", &disk.path().to_string_lossy()]);
    write(&primary, 0..0);
    let mut replica = ManualReplica::connect(&primary, "PSYNC ? -1");
    replica.read_snapshot();
    write(&primary, 0..90);
    assert!(primary.wait_for_log("client-output-buffer-limit"), "{}", primary.log());
}

#[test]
#[ignore = "long: mounts a file system"]
fn a_large_backlog_and_the_limit_do_not_add_up_on_a_full_disk() {
    // The backlog's size is the limit, so the replica must be closed well before twice that.
    let disk = TmpfsMount::new(40);
    let dir = disk.path().to_string_lossy();
    let primary = start_primary(&["--pool", "none", "--dir", &dir, "--repl-backlog-size", "100mb"]);
    write(&primary, 0..0);
    let mut replica = ManualReplica::connect(&primary, "PSYNC ? -1");
    replica.read_snapshot();
    wait_until(&primary, "the snapshot is deleted", || {
        call(&primary, "INFO replication").contains("state=online")
    });
    fs::write(disk.path().join("other"), vec![0; 41 << 20]).expect_err("the disk is full");
    write(&primary, 0..170);
    assert!(primary.wait_for_log("client-output-buffer-limit"), "{}", primary.log());
}
