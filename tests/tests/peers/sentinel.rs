//! Tests Redis Sentinel with EagleDB servers: it promotes a replica when the primary fails, and
//! clients continue.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    wait::{TIMEOUT, wait_for, wait_until},
};
use tempfile::TempDir;

/// `down-after-milliseconds` while no fault is injected, so that a stall causes no failover.
const NEVER_DOWN_MS: &str = "3600000";

/// A server's reply, if it gives one. Sentinel closes the connections of a server whose role it
/// changes.
fn reply(server: &ServerProcess, args: &[&[u8]]) -> Option<RespValue> {
    let mut conn = RawClient::connect(server.address());
    conn.write(&encode(args)).and_then(|()| conn.reply()).ok()
}

/// A field of `INFO`. Empty if the server does not reply.
fn field(server: &ServerProcess, name: &str) -> String {
    let info = reply(server, &[b"INFO"]).map_or_else(String::new, |info| text(&info));
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().to_owned()
}

fn full_syncs_of(server: &ServerProcess) -> u64 {
    wait_for(|| field(server, "sync_full").parse().map_err(|_| "INFO is answered".to_owned()))
}

/// Starts a server with a configuration file that initially holds `role`. Sentinel has it
/// rewritten.
fn start(role: &str) -> ServerProcess {
    let dir = Arc::new(TempDir::new().expect("a directory"));
    fs::write(dir.path().join("eagle.conf"), format!("{role}\n")).expect("a file");
    let file = dir.path().join("eagle.conf");
    ServerProcess::start_in(
        &eagledb_path(),
        &dir,
        &[file.to_str().expect("text"), "--shards", "2", DEBUG[0], DEBUG[1]],
    )
}

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

fn start_again(server: &mut ServerProcess, more: &[&str]) {
    server.wait(TIMEOUT).expect("it ends");
    let (dir, port) = (server.dir_handle(), server.port());
    let file = dir.path().join("eagle.conf");
    let args = [&[file.to_str().expect("text"), "--shards", "2"], &DEBUG[..], more].concat();
    *server = ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &args).expect("it starts");
}

fn sentinel(primary: u16) -> ServerProcess {
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let file = dir.path().join("sentinel.conf");
    let lines = format!(
        "sentinel monitor main 127.0.0.1 {primary} 2\n\
         sentinel down-after-milliseconds main {NEVER_DOWN_MS}\n\
         sentinel failover-timeout main 4000\nsentinel parallel-syncs main 2\n"
    );
    fs::write(&file, lines).expect("a file");
    ServerProcess::start_in(&oracles::redis7(), &dir, &[file.to_str().expect("text"), "--sentinel"])
}

/// Waits until each Sentinel could lead a failover: all name one primary, and know each other and
/// two replicas that are linked to it. Returns its port.
fn await_healthy_group(sentinels: &[ServerProcess]) -> u16 {
    let view = |sentinel: &ServerProcess| {
        let mut conn = RawClient::connect(sentinel.address());
        let primary = fields(&conn.call(&["SENTINEL", "MASTER", "main"]));
        let RespValue::Array(replicas) = conn.call(&["SENTINEL", "REPLICAS", "main"]) else {
            panic!("a list")
        };
        let replicas: Vec<_> = replicas.iter().map(fields).collect();
        let is_linked = |replica: &&BTreeMap<String, String>| {
            replica["flags"] == "slave"
                && replica["master-link-status"] == "ok"
                && replica["master-port"] == primary["port"]
        };
        let is_healthy = primary["flags"] == "master"
            && primary["num-other-sentinels"] == "2"
            && replicas.iter().filter(is_linked).count() == 2;
        if is_healthy {
            Ok(primary["port"].clone())
        } else {
            Err(format!("{primary:?} {replicas:?}"))
        }
    };
    wait_for(|| match &sentinels.iter().map(view).collect::<Result<Vec<_>, _>>()?[..] {
        ports if ports.iter().all(|port| *port == ports[0]) => {
            Ok(ports[0].parse().expect("a port"))
        }
        ports => Err(format!("the primaries are {ports:?}")),
    })
}

/// The names and values in a reply of Sentinel.
fn fields(reply: &RespValue) -> BTreeMap<String, String> {
    let RespValue::Array(items) = reply else { panic!("{}", text(reply)) };
    items.as_chunks::<2>().0.iter().map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

/// Shortens the periods of a Sentinel. By default it does nothing for 30 s after a stall of 2 s.
pub(crate) fn hurry(sentinel: &ServerProcess) {
    let periods = ["INFO-PERIOD", "1000", "PUBLISH-PERIOD", "500", "TILT-TRIGGER", "3600000"];
    let reply = RawClient::connect(sentinel.address())
        .call(&[&["SENTINEL", "DEBUG"], &periods[..]].concat());
    assert_eq!(text(&reply), "OK");
}

fn set_down_after(sentinels: &[ServerProcess], ms: &str) {
    for sentinel in sentinels {
        let request = ["SENTINEL", "SET", "main", "down-after-milliseconds", ms];
        assert_eq!(text(&RawClient::connect(sentinel.address()).call(&request)), "OK");
    }
}

/// A client that writes, and how many of its writes were acknowledged.
struct SentinelClient {
    script: PathBuf,
    child: Child,
    written: Arc<AtomicU64>,
}

impl SentinelClient {
    fn start(mut command: Command, script: &str, ports: &[String]) -> Self {
        let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("clients").join(script);
        command.arg(&script).args(ports).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("it runs");
        let (lines, written) = (child.stdout.take().expect("a pipe"), Arc::new(AtomicU64::new(0)));
        let count = written.clone();
        thread::spawn(move || {
            for line in BufReader::new(lines).lines().map_while(Result::ok) {
                count.store(line.parse().expect("a number"), Ordering::Relaxed);
            }
        });
        Self { script, child, written }
    }

    fn assert_progress(&self) {
        let before = self.written.load(Ordering::Relaxed);
        wait_until(&format!("{} makes progress", self.script.display()), || {
            self.written.load(Ordering::Relaxed) > before + 20
        });
    }
}

impl Drop for SentinelClient {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "needs Redis"]
fn sentinels_fail_over_to_a_replica() {
    // The primary is killed, suspended and restarted while redis-py and ioredis write. Its replicas
    // continue without a full sync, and all end up with the same data.
    let first = start("");
    let role = format!("replicaof 127.0.0.1 {}", first.port());
    let mut servers = [first, start(&role), start(&role)];
    let sentinels = [(); 3].map(|()| sentinel(servers[0].port()));
    sentinels.iter().for_each(hurry);
    let ports: Vec<String> = sentinels.iter().map(|one| one.port().to_string()).collect();
    let send_command = |args: &[&str]| RawClient::connect(sentinels[0].address()).call(args);
    let primary = || {
        let RespValue::Array(found) =
            send_command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"])
        else {
            panic!("an address")
        };
        text(&found[1]).parse::<u16>().expect("a port")
    };
    await_healthy_group(&sentinels);
    let clients = [
        SentinelClient::start(oracles::python(), "sentinel.py", &ports),
        SentinelClient::start(oracles::node(), "sentinel.js", &ports),
    ];
    clients.iter().for_each(SentinelClient::assert_progress);
    let at = |servers: &[ServerProcess; 3], port| {
        servers.iter().position(|server| server.port() == port).expect("one of them")
    };
    for signal in ["KILL", "STOP"] {
        let old = at(&servers, await_healthy_group(&sentinels));
        let full_syncs = servers.each_ref().map(full_syncs_of);
        servers[old].signal(signal);
        set_down_after(&sentinels, "2000");
        wait_until("there is a new primary", || primary() != servers[old].port());
        set_down_after(&sentinels, NEVER_DOWN_MS);
        let new = at(&servers, primary());
        let other = &servers[3 - old - new];
        wait_until("the other replicates it", || {
            field(other, "master_port") == servers[new].port().to_string()
                && field(other, "master_link_status") == "up"
        });
        assert_eq!(full_syncs_of(&servers[new]), full_syncs[new]);
        clients.iter().for_each(SentinelClient::assert_progress);
        if signal == "KILL" {
            let of = format!("127.0.0.1 {}", servers[new].port());
            start_again(&mut servers[old], &["--replicaof", &of]);
            wait_until("it replicates", || field(&servers[old], "master_link_status") == "up");
        } else {
            servers[old].signal("CONT");
        }
    }
    let last = at(&servers, await_healthy_group(&sentinels));
    servers[last].signal("TERM");
    start_again(&mut servers[last], &[]);
    clients.iter().for_each(SentinelClient::assert_progress);
    wait_until("two replicate the third", || {
        let up = |server: &&ServerProcess| field(server, "master_link_status") == "up";
        servers.iter().filter(up).count() == 2
    });
    drop(clients);
    wait_until("all have the same", || {
        let all = servers.each_ref().map(|server| reply(server, &[b"DEBUG", b"DIGEST"]));
        all[0].is_some() && all[0] == all[1] && all[1] == all[2]
    });
}
