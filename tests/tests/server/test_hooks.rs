//! The small sizes and the marks of test builds, in a real process.
#![cfg(debug_assertions)]

use std::{os::unix::process::ExitStatusExt, process::Command, sync::Arc, time::Duration};

use eagle_pmem::test_hooks::{
    MARKS_VARIABLE, MarkAction, MarkFile, SIZES, SIZES_VARIABLE, mark_index,
};
use eagle_tests::{
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};
use fastrand::Rng;
use tempfile::TempDir;

const OPTIONS: [&str; 8] = [
    "--shards",
    "3",
    "--enable-debug-command",
    "yes",
    "--checkpoint-bytes",
    "64kb",
    "--pool",
    "file",
];

/// A command on values of some kilobytes, whose reply depends only on the data.
fn draw_command(rng: &mut Rng) -> String {
    let (key, other, text) = (rng.u8(..6), rng.u8(..6), "v".repeat(rng.usize(1..3000)));
    let pairs: String = (0..rng.u8(1..80)).map(|_| format!(" {0} m{0}", rng.u16(..500))).collect();
    match rng.u8(..14) {
        0 => format!("MSET string{key} {text} string{other} {text}"),
        1 => format!("APPEND string{key} {text}"),
        2 => format!("MGET string{key} string{other}"),
        3 => format!("HSET hash{key}{pairs}"),
        4 => format!("COPY zset{key} {{zset{key}}}copy REPLACE"),
        5 => format!("RPUSH list{key}{pairs}"),
        6 => format!("LRANGE list{key} 0 -1"),
        7 | 8 => format!("ZADD zset{key}{pairs}"),
        9 => format!("ZUNIONSTORE union{key} 2 zset{key} zset{other}"),
        10 => format!("ZREMRANGEBYRANK zset{key} 5 40"),
        11 => format!("ZRANGE union{key} 0 -1 WITHSCORES"),
        12 => format!("JSON.SET json{key} $ '[\"{text}\",[1,2,3]]'"),
        _ => format!("JSON.GET json{key} $[1]"),
    }
}

/// Sends one pipeline to both servers, and compares their replies.
fn compare_replies(commands: &[String], mut clients: [&mut RawClient; 2]) {
    let requests = commands.join("\r\n") + "\r\n";
    for client in &mut clients {
        client.write(requests.as_bytes()).expect("the server reads");
    }
    for command in commands {
        let [small, usual] = clients.each_mut().map(|client| client.reply().expect("a reply"));
        assert_eq!(small, usual, "{command}");
    }
}

#[test]
fn the_smallest_sizes_change_no_reply_and_a_mark_kills() {
    // A server with the usual sizes gives the expected replies. The other one is killed at a mark
    // after each round. It has the smallest sizes, except at its third start.
    let (dir, mut rng) = (Arc::new(TempDir::new().expect("a folder")), Rng::with_seed(1));
    let marks_dir = TempDir::new().expect("a folder");
    let path = marks_dir.path().join("marks");
    let marks = MarkFile::create(&path).expect("a file");
    let smallest: String =
        SIZES.iter().map(|size| format!("{}={} ", size.name, size.smallest)).collect();
    let usual_server = ServerProcess::eagledb_with(&[(SIZES_VARIABLE, "")], &OPTIONS);
    let mut usual = RawClient::connect(usual_server.address());
    for sizes in [&smallest, &smallest, "", &smallest] {
        let variables = [(SIZES_VARIABLE, sizes), (MARKS_VARIABLE, path.to_str().expect("text"))];
        let server =
            ServerProcess::start_at(&eagledb_path(), &dir, free_port(), &variables, &OPTIONS);
        let mut server = server.expect("it starts");
        let mut client = RawClient::connect(server.address());
        let digest = ["DEBUG", "DIGEST"];
        assert_eq!(client.call_when_ready(&digest), usual.call_when_ready(&digest));
        for _ in 0..10 {
            let commands: Vec<_> = (0..30).map(|_| draw_command(&mut rng)).collect();
            compare_replies(&commands, [&mut client, &mut usual]);
        }
        wait_until("a checkpoint", || marks.count(mark_index("checkpoint_installed")) > 0);

        let mark = mark_index("snapshot_written");
        marks.set_action(mark, MarkAction::Kill);
        client.send(&[b"SAVE"]);
        let status = server.wait(Duration::from_secs(60)).expect("it ends");
        assert_eq!((status.signal(), marks.action(mark)), (Some(9), MarkAction::None));
    }
    let count = |name| marks.count(mark_index(name));
    assert_eq!(["pools_opened", "snapshot_written", "snapshot_renamed"].map(count), [4, 4, 0]);
    // With the usual sizes, these need megabytes.
    for name in ["offloaded_command_runs", "sliced_removal_commits", "copy_continues"] {
        assert!(count(name) > 0, "{name}");
    }
}

#[test]
fn an_invalid_variable_ends_the_process() {
    // Otherwise a test would run without the hooks that it relies on.
    let (size, dir) = (SIZES[0], TempDir::new().expect("a folder"));
    let empty_file = dir.path().join("marks");
    std::fs::write(&empty_file, "").expect("a file");
    for (variable, value, message) in [
        (SIZES_VARIABLE, "NONE=1".to_owned(), "no size is named 'NONE'"),
        (SIZES_VARIABLE, format!("{}={}", size.name, size.smallest - 1), "must be from"),
        (SIZES_VARIABLE, format!("{}={}", size.name, size.default + 1), "must be from"),
        (MARKS_VARIABLE, empty_file.display().to_string(), "the file must have"),
    ] {
        let output = Command::new(eagledb_path()).arg("--version").env(variable, value).output();
        let output = output.expect("it runs");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && text.contains(message), "{text}");
    }
}
