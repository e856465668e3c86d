//! Checks the files in `deploy/`: generated files are up to date, queries use existing metrics,
//! alerts fire, and the systemd unit and seccomp profile allow what the node does.
//!
//! | module | contents |
//! | --- | --- |
//! | `container` | runs the commands of the image without a container engine |
//! | `failover_group` | the compose file and the script that start a failover group |
//! | `image` | the image's entry point, variables and health checks |
//! | `kubernetes` | the Helm chart and the manifests |
//! | `release` | the tarball, the workflow, the qualification and `compose.yaml` |
//! | `services` | the image in place of that of Redis: volumes, users and capabilities |

mod container;
mod failover_group;
mod image;
mod kubernetes;
mod release;
mod services;

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterClient, LONG_TIMEOUT, text as reply},
    http, oracles,
    ports::{free_port, free_ports},
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
};
use serde_json::Value as Json;

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above").join("deploy")
}

fn read_deploy_file(path: &str) -> String {
    let path = deploy().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs a command that must succeed, and returns its standard output.
fn stdout_of(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?}: {}", output_text(&output));
    String::from_utf8(output.stdout).expect("text")
}

/// The command that runs a Python script of `tests/container`.
fn container_script(name: &str) -> Command {
    let mut command = oracles::python();
    command.arg(deploy().join("../tests/container").join(name));
    command
}

/// A node with an admin port.
struct MonitoredNode {
    node: ServerProcess,
    port: u16,
}

impl MonitoredNode {
    fn start(arguments: &[&str]) -> Self {
        let port = free_port();
        let own = port.to_string();
        let node = ServerProcess::eagledb(&[&["--admin-port", &own][..], arguments].concat());
        Self { node, port }
    }

    /// Waits for the sample `wanted`, then returns the names of all samples.
    fn samples(&self, wanted: &str) -> BTreeSet<String> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let address = SocketAddr::from(([127, 0, 0, 1], self.port));
            // There may be no response while the node starts.
            let body =
                http::get(address, "/metrics").map_or_else(|_| String::new(), |got| got.body);
            let samples = body.lines().filter(|line| !line.starts_with('#'));
            let names = samples.filter_map(|line| line.split(['{', ' ']).next());
            let names: BTreeSet<String> = names.map(str::to_owned).collect();
            if names.contains(wanted) {
                return names;
            }
            assert!(Instant::now() < deadline, "no {wanted} in {body}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// The sample names of four nodes: a standalone primary and its replica, and a cluster primary and
/// its replica.
fn metrics() -> BTreeSet<String> {
    let first = MonitoredNode::start(&["--shards", "2"]);
    let mut conn = RawClient::connect(first.node.address());
    for args in [&["SET", "key", "value"][..], &["GET", "key"], &["INCR", "key"], &["GET"]] {
        conn.call(args);
    }
    let port = first.node.address().port().to_string();
    let second = MonitoredNode::start(&["--shards", "1", "--replicaof", "127.0.0.1", &port]);
    let (bus, other) = (free_port(), free_port());
    let of_cluster = |port: u16| {
        let (port, join) = (port.to_string(), format!("127.0.0.1:1@{bus}"));
        let args = ["--pool", "none", "--shards", "1", "--cluster-enabled", "yes"];
        let cluster_args = ["--cluster-port", &port, "--cluster-join", &join];
        MonitoredNode::start(&[&args[..], &cluster_args].concat())
    };
    let (third, fourth) = (of_cluster(bus), of_cluster(other));
    let id = reply(&RawClient::connect(third.node.address()).call(&["CLUSTER", "MYID"]));
    let mut conn = RawClient::connect(fourth.node.address());
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    // The ID is unknown until the nodes have met.
    while reply(&conn.call(&["CLUSTER", "REPLICATE", &id])) != "OK" {
        assert!(Instant::now() < deadline, "{}", fourth.node.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    let mut all = first.samples("redis_connected_slave_offset_bytes");
    all.extend(second.samples("redis_master_link_up"));
    all.extend(third.samples("eagle_cluster_replicas_in_sync"));
    all.extend(third.samples("eagle_cluster_link_up"));
    all
}

/// The EagleDB metric names in a query.
fn metric_names(query: &str) -> impl Iterator<Item = &str> {
    let args = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    args.filter(|word| word.starts_with("eagle_") || word.starts_with("redis_"))
}

/// Collects every string stored under this key, at any depth.
fn collect_strings<'a>(json: &'a Json, key: &str, found: &mut Vec<&'a str>) {
    match json {
        Json::Array(items) => items.iter().for_each(|item| collect_strings(item, key, found)),
        Json::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Json::String(string) if name == key => found.push(string),
                    other => collect_strings(other, key, found),
                }
            }
        }
        _ => {}
    }
}

#[test]
fn the_shipped_configuration_is_current_and_starts_a_node() {
    // The node also reads it as its configuration file.
    let (code, generated) = run_eagledb(&["generate", "config"]);
    assert_eq!(code, 0);
    assert!(read_deploy_file("eagledb.conf") == generated, "run deploy/generate.sh");
    let path = deploy().join("eagledb.conf");
    let node =
        ServerProcess::eagledb(&[path.to_str().expect("text"), "--pool", "none", "--shards", "1"]);
    assert!(!node.log().contains("WARN"), "{}", node.log());
}

#[test]
#[ignore = "needs groff, zsh and fish"]
fn the_man_page_is_clean_and_shells_take_the_completions() {
    // groff has no warnings, bash completes a value, and zsh and fish parse their scripts.
    let dir = tempfile::tempdir().expect("a directory");
    for what in ["man", "bash", "zsh", "fish"] {
        fs::write(dir.path().join(what), run_eagledb(&["generate", what]).1).expect("written");
    }
    let file = |what: &str| dir.path().join(what).display().to_string();
    let output = Command::new("groff")
        .args(["-man", "-Tutf8", "-ww", "-z", &file("man")])
        .output()
        .expect("groff runs");
    assert_eq!(output_text(&output), "");
    let script = format!(
        "source {}; COMP_WORDS=(eagle-node --maxmemory-policy allkeys-l); COMP_CWORD=2; \
         _eagle__node eagle-node allkeys-l --maxmemory-policy; echo \"${{COMPREPLY[*]}}\"",
        file("bash")
    );
    let output = Command::new("bash").args(["-c", &script]).output().expect("bash runs");
    assert_eq!(output_text(&output).trim(), "allkeys-lru allkeys-lfu allkeys-lrm");
    let script = format!(
        "source {}; COMP_WORDS=(eagle-node backup restore --dr); COMP_CWORD=3; \
         _eagle__node eagle-node --dr restore; echo \"${{COMPREPLY[*]}}\"",
        file("bash")
    );
    let output = Command::new("bash").args(["-c", &script]).output().expect("bash runs");
    assert_eq!(output_text(&output).trim(), "--dry-run");
    for shell in ["zsh", "fish"] {
        let output = Command::new(shell).args(["-n", &file(shell)]).output().expect("it runs");
        assert!(output.status.success(), "{shell}: {}", output_text(&output));
    }
}

#[test]
fn dashboard_and_alerts_use_existing_metrics() {
    // Every metric in a query exists, each panel has a query, and each alert has an action.
    let metrics = metrics();
    let dashboard: Json =
        serde_json::from_str(&read_deploy_file("monitoring/dashboard.json")).expect("JSON");
    let mut queries = Vec::new();
    collect_strings(&dashboard, "expr", &mut queries);
    collect_strings(&dashboard, "query", &mut queries);
    assert!(queries.len() > 30, "{}", queries.len());
    let alerts = read_deploy_file("monitoring/alerts.yml");
    let count = |word: &str| alerts.matches(word).count();
    assert!(count("- alert:") > 10);
    assert_eq!(
        (count("summary:"), count("action:"), count("severity:")),
        (count("- alert:"), count("- alert:"), count("- alert:") + 1)
    );
    // An expression may span several lines, up to the next key.
    let expressions = alerts.split("expr:").skip(1);
    queries.extend(expressions.filter_map(|rest| rest.split("labels:").next()));
    for query in queries {
        for name in metric_names(query) {
            assert!(metrics.contains(name), "{name} of {query}");
        }
    }
    let panels = dashboard["panels"].as_array().expect("panels");
    let is_empty = |panel: &&Json| {
        panel["type"] != "row" && panel["targets"].as_array().is_none_or(Vec::is_empty)
    };
    assert_eq!(panels.iter().filter(is_empty).count(), 0);
}

#[test]
fn each_condition_has_an_alert_and_a_remedy() {
    // The row in the manual names the alert too.
    let alerts = read_deploy_file("monitoring/alerts.yml");
    let manual = read_deploy_file("manual/troubleshooting.md");
    for eagle_node::admin::Condition { name, alert, .. } in &eagle_node::admin::CONDITIONS {
        assert!(alerts.contains(&format!("- alert: {alert}\n")), "{name} lacks {alert}");
        let row = manual.lines().find(|line| line.starts_with(&format!("| `{name}` |")));
        assert!(row.is_some_and(|row| row.contains(alert)), "the manual lacks {name} or {alert}");
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn alerts_fire_when_they_should() {
    // promtool replays series for each kind of problem, before and after the alert's delay. Every
    // alert has a test case.
    let (alerts, cases) =
        (read_deploy_file("monitoring/alerts.yml"), read_deploy_file("monitoring/alerts.test.yml"));
    for name in alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(cases.contains(&format!("alertname: {name}\n")), "{name} has no case");
    }
    let data_dir = oracles::installed_path("EAGLE_PROMETHEUS");
    for args in [&["check", "config", "prometheus.yml"][..], &["test", "rules", "alerts.test.yml"]]
    {
        let mut command = Command::new(data_dir.join("promtool"));
        let output = command
            .args(args)
            .current_dir(deploy().join("monitoring"))
            .output()
            .expect("promtool runs");
        assert!(output.status.success(), "{args:?}: {}", output_text(&output));
    }
}

/// A running script, which is stopped gracefully on drop.
struct ScriptGuard(std::process::Child);

impl Drop for ScriptGuard {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            eagle_tests::process::send_signal(self.0.id(), "TERM");
            let _ = self.0.wait();
        }
    }
}

#[test]
fn the_script_serves_a_cluster_with_replicas() {
    // A second start keeps the roles and the data of the first.
    let dir = tempfile::tempdir().expect("a directory");
    let port = free_ports(6);
    for round in 0..2 {
        let log = fs::File::create(dir.path().join("said")).expect("a file");
        let script = Command::new(deploy().join("cluster.sh"))
            .args(["--shards", "1"])
            .args(LONG_TIMEOUT)
            .env("EAGLE_NODE_BIN", eagledb_path())
            .env("EAGLE_CLUSTER_DIR", dir.path())
            .env("EAGLE_CLUSTER_PORT", port.to_string())
            .stderr(log)
            .spawn();
        let mut script = ScriptGuard(script.expect("it runs"));
        let read_log = || fs::read_to_string(dir.path().join("said")).expect("text");
        let deadline = Instant::now() + 2 * CLUSTER_TIMEOUT;
        while !read_log().contains("the cluster serves") {
            let has_ended = script.0.try_wait().expect("a child").is_some();
            assert!(!has_ended && Instant::now() < deadline, "{}", read_log());
            std::thread::sleep(Duration::from_millis(100));
        }
        let mut client = ClusterClient::new(port);
        if round == 0 {
            assert_eq!(reply(&client.request(&["SET", "key", "value"])), "OK");
        }
        assert_eq!(reply(&client.request(&["GET", "key"])), "value");
    }
}

#[test]
#[ignore = "needs systemd-analyze"]
fn the_unit_is_sound_and_its_sandbox_tight() {
    // systemd-analyze finds nothing wrong with it, and an exposure of at most 2.0 of 10.
    let dir = tempfile::tempdir().expect("a directory");
    let unit = dir.path().join("eagledb.service");
    // The binary is not installed, so adjust its path.
    let here = eagledb_path().display().to_string();
    fs::write(
        &unit,
        read_deploy_file("systemd/eagledb.service").replace("/usr/bin/eagle-node", &here),
    )
    .expect("written");
    let output = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .arg(&unit)
        .output()
        .expect("it runs");
    assert!(output.status.success() && output_text(&output).is_empty(), "{}", output_text(&output));
    let security = ["security", "--offline=true", "--threshold=20", "--no-pager"];
    let output =
        Command::new("systemd-analyze").args(security).arg(&unit).output().expect("it runs");
    assert!(output.status.success(), "{}", output_text(&output));
}

#[test]
#[ignore = "needs strace"]
fn profiles_allow_every_system_call_of_a_node() {
    // Under strace, a node loads, serves, commits, scrubs, checkpoints and shuts down. All its
    // system calls are in the container's profile.
    let profile: Json =
        serde_json::from_str(&read_deploy_file("docker/seccomp.json")).expect("JSON");
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let allowed: BTreeSet<&str> = profile["syscalls"]
        .as_array()
        .expect("rules")
        .iter()
        .filter(|rule| rule["action"] == "SCMP_ACT_ALLOW")
        .flat_map(|rule| rule["names"].as_array().expect("names"))
        .map(|name| name.as_str().expect("a name"))
        .collect();
    for needed in ["io_uring_setup", "io_uring_enter", "io_uring_register", "mbind"] {
        assert!(allowed.contains(needed), "{needed}");
    }
    for forbidden in [
        "ptrace",
        "mount",
        "bpf",
        "keyctl",
        "setns",
        "unshare",
        "init_module",
        "kexec_load",
        "reboot",
    ] {
        assert!(!allowed.contains(forbidden), "{forbidden}");
    }
    for called in traced_syscalls() {
        assert!(allowed.contains(called.as_str()), "{called} is not in docker/seccomp.json");
    }
}

/// The system calls of a node from start to shutdown, over two runs so that the second loads data.
/// Each run has another I/O backend.
fn traced_syscalls() -> BTreeSet<String> {
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("socket");
    let mut called = BTreeSet::new();
    let admin = free_port();
    for backend in ["io_uring", "epoll"] {
        let trace = dir.path().join(format!("trace-{backend}"));
        let mut child = Command::new("strace")
            .args(["-f", "-qq", "-o"])
            .arg(&trace)
            .arg(eagledb_path())
            .args([
                "--port",
                "0",
                "--shards",
                "2",
                "--sync",
                "always",
                "--admin-port",
                &admin.to_string(),
                "--unixsocket",
            ])
            .arg(&socket)
            .args(["--io-backend", backend, "--dir"])
            .arg(dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("strace runs");
        let mut client = connect(&socket);
        let value = "v".repeat(5000);
        for key in 0..200 {
            assert_eq!(send_line(&mut client, &format!("SET key{key} {value}")), "+OK");
        }
        assert!(
            http::get(SocketAddr::from(([127, 0, 0, 1], admin)), "/metrics")
                .is_ok_and(|response| response.status == 200)
        );
        assert!(send_line(&mut client, "CONFIG SET maxclients 5000").starts_with("+OK"));
        std::io::Write::write_all(&mut client, b"SHUTDOWN\r\n").expect("written");
        assert!(child.wait().expect("it ends").success());
        let lines = fs::read_to_string(&trace).expect("a trace");
        // `123 write(1, ...`, but not `123 <... read resumed>`, `123 +++ exited` or `123 ---
        // SIGTERM`.
        let names = lines
            .lines()
            .filter_map(|line| Some(line.split_once(' ')?.1.trim_start().split_once('(')?.0));
        called.extend(
            names
                .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
                .map(str::to_owned),
        );
    }
    assert!(called.len() > 20 && called.contains("io_uring_enter"), "{called:?}");
    called
}

fn connect(path: &Path) -> std::os::unix::net::UnixStream {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match std::os::unix::net::UnixStream::connect(path) {
            Ok(stream) => return stream,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a request and returns its one-line reply. Retries while the node is loading.
fn send_line(stream: &mut std::os::unix::net::UnixStream, request: &str) -> String {
    loop {
        std::io::Write::write_all(stream, format!("{request}\r\n").as_bytes()).expect("written");
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let mut byte = [0];
            std::io::Read::read_exact(stream, &mut byte).expect("a reply");
            line.push(byte[0]);
        }
        let line = String::from_utf8_lossy(&line).trim().to_owned();
        if !line.starts_with("-LOADING") {
            return line;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}
