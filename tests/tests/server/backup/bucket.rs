//! The backup to a real S3 server, SeaweedFS. Each server and tool gets keys and an endpoint on
//! loopback, because it would otherwise ask a cloud's metadata service.

use std::{
    env,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
};

use eagle_tests::{oracles, ports::free_ports, process::ServerProcess, wait::wait_until};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::fixture::{
    TestStore, await_state, await_upload, backup_info, call, has_spooled, new_dir, next_ms,
    note_digest, run, stop, take_snapshot, write_megabytes,
};

const KEY: &str = "test-key";
const SECRET: &str = "test-secret";

/// SeaweedFS on eight consecutive ports, of which the first serves S3.
struct SeaweedServer(Child);

impl SeaweedServer {
    fn start(program: &Path, dir: &Path, port: u16) -> Self {
        let options = "-ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none \
                       -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 \
                       -s3 -s3.port.iceberg=0";
        let services = ["s3", "master", "volume", "filer"].into_iter().zip((port..).step_by(2));
        let ports = services.flat_map(|(name, port)| {
            [format!("-{name}.port={port}"), format!("-{name}.port.grpc={}", port + 1)]
        });
        let child = Command::new(program)
            .env_clear()
            .envs([("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", SECRET)])
            .current_dir(dir)
            .args(["-logdir=.", "server", "-dir=."])
            .args(options.split_whitespace())
            .args(ports)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let server = Self(child.expect("it starts"));
        wait_until("the bucket", || {
            let options = "--silent --noproxy * --max-time 20 --request PUT --aws-sigv4 aws:amz:us-east-1:s3 \
                           --output /dev/null --write-out %{http_code} --user";
            let target = [format!("{KEY}:{SECRET}"), format!("http://127.0.0.1:{port}/backup")];
            thread::sleep(std::time::Duration::from_millis(200));
            let output =
                Command::new("curl").args(options.split_whitespace()).args(target).output();
            matches!(&output.expect("curl runs").stdout[..], b"200" | b"409")
        });
        server
    }
}

impl Drop for SeaweedServer {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("it ends");
    }
}

/// A bucket at this port. `changes` override its variables.
pub(super) fn bucket_at(port: u16, changes: &[(&str, &str)]) -> TestStore {
    let (mut store, endpoint) = (TestStore::new(), format!("http://127.0.0.1:{port}"));
    "s3://backup/shop/eu".clone_into(&mut store.url);
    let inherited = env::vars()
        .filter(|(name, _)| name.starts_with("AWS_") || name.to_lowercase().ends_with("_proxy"));
    store.variables = inherited.map(|(name, _)| (name, String::new())).collect();
    let own = [
        ("AWS_ACCESS_KEY_ID", KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_ENDPOINT_URL", &endpoint),
    ];
    store
        .variables
        .extend(own.iter().chain(changes).map(|&(name, value)| (name.into(), value.into())));
    store
}

#[test]
#[ignore = "long: starts SeaweedFS twice"]
fn a_bucket_loses_nothing_through_a_hang_and_crashes() {
    // The store hangs during an upload, and is then killed, as is the server. The next snapshot
    // takes several parts. Then come a clean restart, other servers, and retention.
    let program = oracles::seaweedfs();
    let (volume, port) = (new_dir(), free_ports(8));
    let seaweed = SeaweedServer::start(&program, volume.path(), port);
    let store = bucket_at(port, &[]);
    let server = store.start(&new_dir(), "--rdbcompression no", "ok");
    run(server.address(), "SET a 1");
    let mut points = vec![note_digest(server.address())];
    await_upload(server.address());

    kill(Pid::from_raw(seaweed.0.id().cast_signed()), Signal::SIGSTOP).unwrap();
    write_megabytes(server.address(), 0..9);
    points.push(note_digest(server.address()));
    let noted_ms = next_ms();
    run(server.address(), "INCR a");
    wait_until("a segment", || has_spooled(server.dir(), noted_ms));
    drop(seaweed);
    await_state(server.address(), "failing");
    assert_eq!(store.tool("list", &[]).0, 2);
    let server = store.start(&stop(server, "KILL"), "--rdbcompression no", "failing");
    let _seaweed = SeaweedServer::start(&program, volume.path(), port);
    await_state(server.address(), "ok");

    let server = store.start(&stop(server, "TERM"), "--backup-retention 1", "ok");
    run(server.address(), "INCR a");
    points.push(note_digest(server.address()));
    run(server.address(), "FLUSHALL");
    await_upload(server.address());
    assert_eq!(store.lines("list", &[]).len(), 2);
    points.iter().for_each(|point| store.assert_restores(point));

    store.start(&new_dir(), "--restore-if-empty no", "foreign");
    let refused =
        bucket_at(port, &[("AWS_SECRET_ACCESS_KEY", "wrong")]).start(&new_dir(), "", "failing");
    assert!(backup_info(refused.address(), "last_error").contains("SignatureDoesNotMatch"));

    take_snapshot(server.address());
    take_snapshot(server.address());
    wait_until("the retention", || store.tool("list", &[]).1.lines().count() == 1);
    stop(server, "TERM");
    store.lines("verify", &[]);
}

#[test]
fn credentials_appear_in_no_log_and_no_reply() {
    // Like S3, this store repeats the request in its error. A malformed variable must not end the
    // server either.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = format!("<Error><Code>SlowDown</Code><Request>{request}</Request></Error>");
            // The client may have exited.
            let _ = write!(stream, "HTTP/1.1 503 Busy\r\nConnection: close\r\n\r\n{body}");
        }
    });
    let with_password = format!("http://user:test-token@127.0.0.1:{port}");
    for (change, reason) in [
        (("AWS_SESSION_TOKEN", "test-token"), "SlowDown"),
        (("AWS_SESSION_TOKEN", "test-token\n"), "AWS_SESSION_TOKEN is malformed"),
        (("AWS_ENDPOINT_URL", &with_password), "AWS_ENDPOINT_URL is malformed"),
    ] {
        let store = bucket_at(port, &[change]);
        let refused = new_dir();
        assert!(store.launch(&refused, "", ServerProcess::start_at).is_none());
        let refusal = std::fs::read_to_string(refused.path().join("log")).expect("a log");
        let server = store.start(&new_dir(), "--loglevel debug --restore-if-empty no", "failing");
        assert!(server.wait_for_log(reason));
        for shown in
            [refusal, server.log(), call(server.address(), "INFO"), store.tool("verify", &[]).1]
        {
            let has_secret =
                [KEY, SECRET, "test-token"].iter().any(|secret| shown.contains(secret));
            assert!(shown.contains(reason) && !has_secret, "{shown}");
        }
    }
}
