//! What fits a limit on memory or disk space is accepted, and what does not is refused without a
//! restart.

use eagle_tests::{mount::TmpfsMount, process::ServerProcess, wait::wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::group_network::{Connection, PATIENCE, info_field, show, words};

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

/// The reply to the last of these lines.
fn run_lines(client: &mut Connection, lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = lines.collect();
    let requests: Vec<_> = lines.iter().map(|line| words(line)).collect();
    show(
        &client
            .pipeline(&requests)
            .unwrap_or_else(|| panic!("a restart at {:.60}", lines.join(";"))),
    )
}

fn run_transaction(client: &mut Connection, lines: &str) -> String {
    run_lines(client, format!("MULTI;{lines};EXEC").split(';').map(str::to_owned))
}

#[test]
fn renewed_sessions_take_no_more_of_a_limit() {
    // That holds on the replica too, and while most of the limit is free for later sessions.
    const SESSIONS: usize = 5000;
    for limit in ["--maxmemory", "--pool-size-max"] {
        let servers = [0; 2].map(|_| ServerProcess::eagledb(&["--shards", "1", limit, "4mb"]));
        let [mut primary, mut replica] = servers.each_ref().map(connect);
        assert_eq!(replica.text(&format!("REPLICAOF 127.0.0.1 {}", servers[0].port())), "OK");
        wait_until("the link", || replica.text("INFO").contains("master_link_status:up"));
        let [before, after] = [format!("SET # {:0150} EX 3600", 0), "EXPIRE # 7200".to_owned()]
            .map(|line| {
                let lines = (0..SESSIONS).map(|nth| line.replace('#', &nth.to_string()));
                assert_eq!(run_lines(&mut primary, lines.chain(["WAIT 1 0".to_owned()])), "1");
                [&mut primary, &mut replica].map(|client| {
                    let info = client.text("INFO everything");
                    info_field(&info, "log_data_bytes").parse::<u64>().expect("a number")
                })
            });
        let is_same = |nth: usize| after[nth] <= before[nth] + before[nth] / 100;
        assert!(is_same(0) && is_same(1), "{limit}: from {before:?} to {after:?}");
    }
}

#[test]
fn a_write_of_known_size_is_refused_without_a_restart() {
    // The limit on file sizes stands in for the disk. A `#` becomes the number of the write.
    let pairs = |count: usize, key_len: usize, len: usize| -> String {
        let (key, value) = ("k".repeat(key_len), "v".repeat(len));
        Vec::from_iter((0..count).map(|nth| format!("{key}#:{nth} {value}"))).join(" ")
    };
    for line in [
        format!("SET {}", pairs(1, 1, 3_000_000)),
        format!("APPEND {}", pairs(1, 1, 3_000_000)),
        format!("MSET {}", pairs(60, 1, 66_000)),
        format!("MSET {}", pairs(4000, 1000, 1)),
        format!("MSET {}", pairs(1, 1_100_000, 1_000_000)),
        format!("JSON.MSET # $ [{}1]", format!("\"{:0999}\",", 0).repeat(2000)),
    ] {
        let server = ServerProcess::eagledb(&["--shards", "1"]);
        let limit = Rlimit { current: Some(30 << 20), maximum: Some(30 << 20) };
        prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
        let mut client = connect(&server);
        let accepted = (0..30).position(|nth| {
            run_transaction(&mut client, &line.replace('#', &nth.to_string())).contains("OOM")
        });
        assert!(accepted >= Some(2), "{line:.20}: {accepted:?}");
    }
}

#[test]
#[ignore = "long: needs the right to mount a tmpfs"]
fn only_certain_copies_make_a_transaction_too_large() {
    // The disk cannot hold 100 copies of `all`. A `#` becomes the number of the repetition.
    let volume = TmpfsMount::new(60);
    let dir = volume.path().to_str().expect("text");
    let server = ServerProcess::eagledb(&["--shards", "2", "--dir", dir]);
    let mut client = connect(&server);
    run_lines(&mut client, (0..10_000).map(|nth| format!("ZADD all {nth} {nth:0100}")));
    assert_eq!(client.text(&format!("ZADD one 1 {:0100}", 1)), "1");
    for (lines, fits) in [
        ("COPY all #", false),
        ("ZUNIONSTORE # 2 one all", false),
        ("ZPOPMIN all;COPY all #", false),
        ("COPY all one", true),
        ("ZINTERSTORE # 2 all one", true),
        ("ZDIFFSTORE # 2 one all", true),
        ("ZRANGESTORE top all 0 9;COPY top # REPLACE", true),
        ("SORT all BY nosort LIMIT 0 9 STORE #", true),
        ("ZREMRANGEBYRANK all 9 -1;COPY all # REPLACE", true),
    ] {
        let all = Vec::from_iter((0..100).map(|nth| lines.replace('#', &nth.to_string())));
        let reply = run_transaction(&mut client, &all.join(";"));
        assert_eq!(!reply.contains("OOM"), fits, "{lines}: {reply}");
    }
}
