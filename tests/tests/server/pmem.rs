//! Servers on emulated persistent memory. `deploy/test.sh` also runs other process tests in that
//! mode, and `vm` has real DAX.

use std::{fs, os::unix::fs::MetadataExt as _, process::Command};

use eagle_tests::{
    bad_block::BadBlock,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::{
    group_network::{Connection, PATIENCE, info_field},
    sandbox::RestrictedServer,
};

const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// Begins the setup of a server in its own mount namespace.
const UNSHARE: &str = r#"[ -n "$HIDDEN" ] || HIDDEN=1 exec unshare -rm "$0" "$@""#;

fn options(line: &str) -> Vec<&str> {
    "--pool dax-emulated --enable-debug-command yes".split(' ').chain(line.split(' ')).collect()
}

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

fn info(server: &ServerProcess, name: &str) -> u64 {
    info_field(&connect(server).text("INFO"), name).parse().expect("a number")
}

/// Writes about this many megabytes.
fn fill(server: &ServerProcess, megabytes: usize) {
    let value = "v".repeat(20_000);
    let commands = (0..50 * megabytes).map(|key| format!("SET {key} {key}{value}"));
    RawClient::connect(server.address()).run_pipeline(commands);
}

/// Kills a server, and starts one with these options, which must have the same data.
fn restart(mut server: ServerProcess, line: &str) -> ServerProcess {
    let digest = connect(&server).text("DEBUG DIGEST");
    ServerProcess::kill_all([&mut server]);
    let next = ServerProcess::start_in(&eagledb_path(), &server.dir_handle(), &options(line));
    assert_eq!(connect(&next).text("DEBUG DIGEST"), digest, "{line}");
    next
}

#[test]
fn the_emulation_says_that_it_is_not_durable() {
    // In the log, in INFO and in the doctor's report, which also names both limits on memory.
    const WARNING: &str = "does not survive a power failure";
    let server = ServerProcess::eagledb(&options("--shards 1"));
    assert!(server.wait_for_log(WARNING));
    assert_eq!(info_field(&connect(&server).text("INFO"), "eagle_pool_mode"), "dax-emulated");
    assert_eq!(info(&server, "eagle_pmem_survives_power_failure"), 0);
    let dir = server.dir().to_str().expect("text");
    let (_, report) = run_eagledb(&["doctor", "--pool", "dax-emulated", "--dir", dir]);
    assert!(
        report.contains(WARNING) && report.contains("persistent memory for the data"),
        "{report}"
    );
}

#[test]
fn a_pool_is_aligned_to_huge_pages_and_returns_its_space() {
    // Its holes stay through a restart, and are filled again. It also opens as an ordinary file.
    let mut server = ServerProcess::eagledb(&options("--shards 1"));
    fill(&server, 40);
    let path = server.dir().join("shard-00.pool");
    let maps = fs::read_to_string(format!("/proc/{}/maps", server.pid())).expect("it runs");
    let first = maps.lines().find(|line| line.ends_with(".pool")).and_then(|it| it.split_once('-'));
    let address = u64::from_str_radix(first.expect("a mapping").0, 16).expect("an address");
    let file = || path.metadata().expect("a pool");
    assert_eq!(address % HUGE_PAGE_BYTES, 0);
    wait_until("an aligned end", || file().len() % HUGE_PAGE_BYTES == 0);
    connect(&server).text("FLUSHALL");
    wait_until("the space is returned", || file().blocks() * 512 < 20 << 20);
    server = restart(server, "--shards 1");
    assert!(file().blocks() * 512 < 26 << 20);
    for (megabytes, next) in [(30, "--pool file"), (45, "--shards 1"), (5, "--shards 3")] {
        fill(&server, megabytes);
        server = restart(server, next);
    }
}

#[test]
fn a_pool_on_a_disk_rolls_back_no_write_on_pmem() {
    // One of two pools has DAX. The loss of the other's stage stands in for a power failure.
    let mut server = ServerProcess::eagledb(&options("--shards 2"));
    ServerProcess::kill_all([&mut server]);
    let (dir, pool) = (server.dir_handle(), server.dir().join("shard-01.pool"));
    let block = BadBlock::new(&pool, 0);
    block.set_failing(false);
    let mut variables = block.variables().to_vec();
    variables.push(("BAD_BLOCK_ON_DISK", "1"));
    let (port, mixed) = (eagle_tests::ports::free_port(), options("--pool auto --sync no"));
    server = ServerProcess::start_at(&eagledb_path(), &dir, port, &variables, &mixed)
        .expect("it starts");
    let mut client = connect(&server);
    assert_eq!(info_field(&client.text("INFO"), "eagle_pool_mode"), "file");
    assert_eq!(info(&server, "eagle_pmem_survives_power_failure"), 0);
    // Tiering is refused on the core with the ordinary file too.
    let mut others: Vec<_> = (0..8).map(|_| connect(&server)).collect();
    for other in &mut others {
        assert!(other.text("CONFIG SET tiering yes").contains("CONFIG SET failed"));
    }
    for command in ["MSET a 1 b 1 c 1 d 1 e 1", "MSET f 1 g 1 h 1 i 1 j 1"] {
        assert_eq!(client.text(command), "OK");
    }
    ServerProcess::kill_all([&mut server]);
    fs::remove_file(pool.with_extension("stage")).expect("a stage");
    server = ServerProcess::start_in(&eagledb_path(), &dir, &options("--shards 2"));
    assert_eq!(connect(&server).text("DBSIZE"), "10");
}

#[test]
fn a_new_mount_point_hides_no_unsafe_shutdown() {
    // No folder has the count that was recorded for the old path.
    let server = ServerProcess::eagledb(&options("--shards 1"));
    fs::write(server.dir().join("eagle.shutdowns"), r#"{"/old":4}"#).expect("a file");
    let server = restart(server, "--shards 1");
    assert!(server.wait_for_log("'/old' is no longer used"));
}

#[test]
fn a_key_that_has_lost_a_part_stays_removed() {
    // `accept-damage` drops the long string. The next start needs no such option, and loses no key.
    let mut server = ServerProcess::eagledb(&options("--shards 1"));
    let value = "v".repeat(150_000) + "middle" + &"v".repeat(150_000);
    connect(&server).request(&["SET", "long", &value]);
    (0..3).for_each(|_| fill(&server, 1));
    assert!(info(&server, "eagle_commits") >= 4);
    ServerProcess::kill_all([&mut server]);
    let path = server.dir().join("shard-00.pool");
    let mut bytes = fs::read(&path).expect("a pool");
    for at in 0..bytes.len() {
        bytes[at] ^= u8::from(bytes[at..].starts_with(b"middle"));
    }
    fs::write(&path, bytes).expect("a pool");
    let accepts = options("--accept-damage yes");
    server = ServerProcess::start_in(&eagledb_path(), &server.dir_handle(), &accepts);
    assert_eq!(info(&server, "eagle_recovery_keys_lost"), 1);
    server = restart(server, "--shards 1");
    assert_eq!(info(&server, "eagle_recovery_keys_lost"), 0);
}

#[test]
fn a_transaction_that_outgrows_the_volume_is_dropped_on_all_shards() {
    // The limit on file sizes stands in for the volume. With locks, and with held cores.
    const SCRIPT: &str = "local value = ('v'):rep(1000):rep(1000) \
        for nth = 1, 9 do redis.call('incr', 'count' .. nth) end \
        for nth = 1, 60 do redis.pcall('set', '{a}' .. nth, value) end redis.pcall('incr', 'last')";
    for line in ["--shards 1", "--shards 3", "--shards 3 --lend-cores no"] {
        let server = ServerProcess::eagledb(&options(line));
        let limit = Rlimit { current: Some(30 << 20), maximum: Some(30 << 20) };
        prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
        let mut client = connect(&server);
        assert_eq!(client.text("SET count1 0"), "OK");
        let reply = client.request(&["EVAL", SCRIPT, "0"]);
        assert!(matches!(reply, None | Some(eagle_resp::RespValue::Error(_))), "{line}: {reply:?}");
        wait_until("a write", || {
            let next = Connection::open(server.address(), PATIENCE);
            next.is_some_and(|mut next| next.text("SET {a} 1") == "OK")
        });
        let found = ["GET count1", "DBSIZE"].map(|command| connect(&server).text(command));
        assert_eq!(found, ["0", "2"], "{line}");
    }
}

#[test]
#[ignore = "long: needs a mount namespace"]
fn a_cache_on_pmem_evicts_when_its_index_fills_the_dram() {
    // The cgroup of 16 MiB is only shown. Half of it is for the index, with any `maxmemory`.
    let restricted = RestrictedServer::new(&format!(
        "{UNSHARE}\nmount -t tmpfs none /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory || exit 1
        echo 16777216 | tee /sys/fs/cgroup/memory.max >/sys/fs/cgroup/memory/memory.limit_in_bytes"
    ));
    let members: String = (0..1000).map(|nth| format!(" {nth} player:{nth}")).collect();
    for maxmemory in ["0", "400mb"] {
        let line = format!("--shards 2 --maxmemory {maxmemory} --maxmemory-policy allkeys-lru");
        let server = ServerProcess::start(&restricted.path(), &options(&line));
        let mut client = connect(&server);
        (0..400).for_each(|key| assert_eq!(client.text(&format!("ZADD {key}{members}")), "1000"));
        let evicted = info(&server, "evicted_keys");
        assert!((100..330).contains(&evicted), "{evicted} keys are evicted");
    }
}

#[test]
#[ignore = "long: needs a mount namespace"]
fn an_unsafe_shutdown_is_reported_once_and_changes_the_incarnation() {
    // The server is shown a made-up region under its folder. It has always stopped cleanly.
    let (bus, dir) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("one"));
    let setup = "mkdir -p block region0/pmem0 nmem0/nfit && echo nmem0,0,64,0 >region0/mapping0 \
        && ln -s $PWD/region0/pmem0 block/$(stat -c %Hd:%Ld .)";
    assert!(
        Command::new("sh")
            .args(["-c", setup])
            .current_dir(&bus)
            .status()
            .is_ok_and(|it| it.success())
    );
    let restricted = RestrictedServer::new(&format!(
        "{UNSHARE}\nmount --bind {}/block /sys/dev/block",
        bus.path().display()
    ));
    let port = eagle_tests::ports::free_port();
    let line = format!("--shards 1 --sync always --cluster-enabled yes --cluster-port {port}");
    let (dir, mut last_record) = (dir.into(), None);
    for (count, is_unsafe) in [(4, false), (4, false), (5, true), (5, false)] {
        fs::write(bus.path().join("nmem0/nfit/dirty_shutdown"), count.to_string()).expect("a file");
        let mut server = ServerProcess::start_in(&restricted.path(), &dir, &options(&line));
        assert_eq!(info(&server, "eagle_pmem_unsafe_shutdowns"), count);
        assert_eq!(info(&server, "eagle_pmem_last_shutdown_unsafe"), u64::from(is_unsafe));
        assert!(!is_unsafe || server.wait_for_log("has changed from 4 to 5"));
        server.signal("TERM");
        server.wait(PATIENCE).expect("it ends");
        let record = fs::read(server.dir().join("eagle.boot")).expect("the incarnation");
        assert_eq!(
            last_record.replace(record.clone()).is_some_and(|last| last != record),
            is_unsafe
        );
    }
}
