//! An empty or idle server takes little disk space, memory and CPU time.

use std::{fs, os::unix::fs::MetadataExt, thread, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    mount::TmpfsMount,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

/// The number after a name in lines such as those of `INFO`.
fn field(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.trim().parse().ok()).unwrap_or_else(|| panic!("{name} in {text}"))
}

fn info(client: &mut RawClient, name: &str) -> u64 {
    let RespValue::Bulk(text) = client.call(&["INFO"]) else { panic!("no text") };
    field(&String::from_utf8_lossy(&text), name)
}

/// How often the threads of the cores have gone to sleep.
fn sleeps(server: &ServerProcess) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("its threads");
    let statuses = tasks.flatten().flat_map(|task| fs::read_to_string(task.path().join("status")));
    let cores = statuses.filter(|status| status.starts_with("Name:\tcore-"));
    cores.map(|status| field(&status, "voluntary_ctxt_switches")).sum()
}

#[test]
fn files_grow_with_use_and_dead_space_goes_in_a_pause() {
    // Also with `sync no`, where no periodic sync helps. The data survives kill -9 after the stage
    // has grown, and after the open extents were compacted.
    let options = ["--pool", "file", "--shards", "1", "--sync", "no"];
    let mut server = ServerProcess::eagledb(&options);
    let (dir, value) = (server.dir_handle(), |round: u32| round.to_string().repeat(1000));
    let bytes = |name| fs::metadata(dir.path().join(name)).map_or(0, |file| file.blocks() * 512);
    let stage_bytes = bytes("shard-00.stage");
    assert!(bytes("shard-00.pool") + stage_bytes < 2 << 20);
    for last_round in [9, 8] {
        let mut client = RawClient::connect(server.address());
        for round in 0..=last_round {
            client.run_pipeline((0..200).map(|key| format!("SET {key} {}", value(round))));
        }
        // Some file systems have no stage.
        wait_until("the stage grows", || bytes("shard-00.stage") >= 2 * stage_bytes);
        if last_round == 8 {
            wait_until("compaction", || info(&mut client, "log_dead_bytes") < 100_000);
        }
        ServerProcess::kill_all([&mut server]);
        server = ServerProcess::start_in(&eagledb_path(), &dir, &options);
        let mut client = RawClient::connect(server.address());
        for key in 0..200 {
            let reply = client.call_when_ready(&["GET", &key.to_string()]);
            assert_eq!(reply, RespValue::Bulk(value(last_round).into_bytes()));
        }
    }
}

#[test]
#[ignore = "long: needs root, to mount a file system"]
fn unused_pools_on_a_full_disk_refuse_only_writes() {
    // Another program fills the disk at once while one of four pools has a key. The others have no
    // reserve for deletes yet, so they take no data.
    let mount = TmpfsMount::new(300);
    let (dir, filler) = (mount.path().to_str().expect("text"), mount.path().join("filler"));
    let server = ServerProcess::eagledb(&["--pool", "file", "--shards", "4", "--dir", dir]);
    let (mut client, ok) =
        (RawClient::connect(server.address()), RespValue::Simple(b"OK".to_vec()));
    assert_eq!(client.call(&["SET", "a", "1"]), ok);
    wait_until("its pool grows", || info(&mut client, "eagle_pool_allocated_bytes") > 8 << 20);
    server.signal("STOP");
    assert!(fs::write(&filler, vec![0; 300 << 20]).is_err());
    server.signal("CONT");
    assert!(matches!(client.call(&["SET", "b", "1"]), RespValue::Error(_)));
    assert_eq!(client.call(&["DEL", "a", "b", "c", "d"]), RespValue::Integer(1));
    assert_eq!(client.call(&["FLUSHALL"]), ok);
    fs::remove_file(filler).expect("it exists");
    wait_until("writes resume", || client.call(&["SET", "b", "1"]) == ok);
}

#[test]
#[ignore = "long: needs root, to mount a file system"]
fn unused_pools_get_their_reserve_when_the_disk_begins_to_fill() {
    // No client writes.
    let mount = TmpfsMount::new(300);
    let dir = mount.path().to_str().expect("text");
    let server = ServerProcess::eagledb(&["--pool", "file", "--shards", "4", "--dir", dir]);
    let mut client = RawClient::connect(server.address());
    assert!(info(&mut client, "eagle_pool_allocated_bytes") < 5 << 20);
    fs::write(mount.path().join("filler"), vec![0; 100 << 20]).expect("space");
    wait_until("all pools grow", || info(&mut client, "eagle_pool_allocated_bytes") > 16 << 20);
}

#[test]
fn idle_cores_skip_ticks_and_serve_afterwards() {
    // With all ticks, four cores would wake 40 times a second. Keys that expire much later do not
    // keep them awake. They have released their input buffers by then.
    let server = ServerProcess::eagledb(&["--pool", "none", "--shards", "4"]);
    let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(1000));
    client.run_pipeline((0..1000).map(|key| format!("SET {key} {value} EX 86400")));
    wait_until("the cores are idle", || {
        let before = sleeps(&server);
        thread::sleep(Duration::from_secs(1));
        sleeps(&server) - before <= 10
    });
    for key in 0..1000 {
        let reply = client.call(&["GETEX", &key.to_string(), "PX", "50"]);
        assert_eq!(reply, RespValue::Bulk(value.clone().into_bytes()));
    }
    wait_until("the keys expire", || info(&mut client, "expired_keys") == 1000);
}
