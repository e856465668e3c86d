//! Tests process settings that change at run time. The same `CONFIG SET` must give the same replies
//! from EagleDB and a real Redis, and leave the same ports open.

use std::{
    fs,
    net::{TcpListener, TcpStream},
};

use eagle_resp::RespValue;
use eagle_tests::{
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_for,
};

/// A server, and a connection to it that survives port changes.
struct ConfiguredServer {
    process: ServerProcess,
    conn: RawClient,
}

impl ConfiguredServer {
    fn new(process: ServerProcess) -> Self {
        let conn = RawClient::connect(process.address());
        Self { process, conn }
    }

    fn all() -> Vec<Self> {
        let protected = ["--enable-protected-configs", "yes"];
        let ours = ["1", "2"].map(|shards| {
            ServerProcess::eagledb(&[&["--shards", shards][..], &protected].concat())
        });
        let redis = ServerProcess::start(
            &eagle_tests::oracles::redis7(),
            &[&["--save", ""][..], &protected].concat(),
        );
        [redis].into_iter().chain(ours).map(Self::new).collect()
    }

    fn set(&mut self, args: &[&str]) -> String {
        let args: Vec<&str> = ["CONFIG", "SET"].iter().chain(args).copied().collect();
        format_reply(&self.conn.call(&args))
    }

    fn get(&mut self, name: &str) -> String {
        match self.conn.call(&["CONFIG", "GET", name]) {
            RespValue::Array(items) => format_reply(&items[1]),
            other => panic!("{other:?} of CONFIG GET {name}"),
        }
    }
}

fn format_reply(value: &RespValue) -> String {
    match value {
        RespValue::Simple(text) | RespValue::Error(text) | RespValue::Bulk(text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        other => format!("{other:?}"),
    }
}

/// Whether a server replies on this port.
fn is_serving(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok_and(|stream| {
        drop(stream);
        RawClient::connect(([127, 0, 0, 1], port).into()).call(&["PING"])
            == RespValue::Simple(b"PONG".to_vec())
    })
}

#[test]
#[ignore = "needs Redis"]
fn ports_and_addresses_change_while_serving() {
    // Tries a used port, foreign addresses, an invalid name and too many addresses, then another
    // port, no port, all addresses and none. Replies and open ports match Redis, a multi-pair SET
    // is atomic, and existing connections survive.
    const FAILING: [&[&str]; 11] = [
        &["PORT", "{taken}", "timeout", "7"],
        &["timeout", "7", "bind", "127.0.0.1", "port", "{taken}"],
        &["port", "{taken}", "bind", "127.0.0.1"],
        &["bind", "192.0.2.1"],
        &["port", "{old}", "bind", "192.0.2.1"],
        &["bind", "127.0.0.1 192.0.2.1"],
        &["bind", "127.0.0.1 127.0.0.1"],
        &["bind", "nohost.invalid"],
        &["bind", "1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17"],
        &["port", "65536"],
        &["port", "{new}", "timeout", "x"],
    ];
    let blocker = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = blocker.local_addr().expect("bound").port().to_string();
    let mut transcripts = Vec::new();
    for mut server in ConfiguredServer::all() {
        let mut transcript = Vec::new();
        let (old, new) = (server.process.port(), free_port());
        server.set(&["timeout", "300"]);
        let number = |word: &&str| {
            let word = word.replace("{taken}", &taken);
            word.replace("{new}", &new.to_string()).replace("{old}", &old.to_string())
        };
        for args in FAILING {
            let args: Vec<String> = args.iter().map(number).collect();
            let reply = server.set(&args.iter().map(String::as_str).collect::<Vec<_>>());
            assert!(reply.starts_with("ERR CONFIG SET failed"), "{args:?}: {reply}");
            assert!(is_serving(old) && !is_serving(new), "{args:?}");
            assert_eq!(
                [server.get("port"), server.get("bind"), server.get("timeout")],
                [old.to_string(), "127.0.0.1".to_owned(), "300".to_owned()]
            );
            transcript.push(reply);
        }
        let mut step = |args: &[&str]| {
            let reply = server.set(args);
            transcript.push(
                format!("{args:?}: {reply}: {} {}", is_serving(old), is_serving(new))
                    .replace(&new.to_string(), "new"),
            );
        };
        step(&["port", &new.to_string()]);
        step(&["bind", "*"]);
        step(&["bind", "* -::*"]);
        step(&["bind", ""]);
        step(&["bind", "127.0.0.1 -192.0.2.1"]);
        step(&["port", "0"]);
        step(&["port", &new.to_string(), "timeout", "8"]);
        step(&["port", &new.to_string()]);
        assert_eq!(
            [server.get("port"), server.get("bind"), server.get("timeout")],
            [new.to_string(), "127.0.0.1 -192.0.2.1".to_owned(), "8".to_owned()]
        );
        transcripts.push(transcript);
    }
    for ours in &transcripts[1..] {
        assert_eq!(*ours, transcripts[0]);
    }
    assert!(transcripts[0][11].ends_with("OK: false true"), "{:?}", transcripts[0]);
}

#[test]
fn every_core_accepts_on_a_new_port() {
    // After each port change, both cores get some of 64 new connections.
    let mut server = ConfiguredServer::new(ServerProcess::eagledb(&["--shards", "2"]));
    for _ in 0..3 {
        let port = free_port();
        assert_eq!(server.set(&["port", &port.to_string()]), "OK");
        let mut clients: Vec<RawClient> =
            (0..64).map(|_| RawClient::connect(([127, 0, 0, 1], port).into())).collect();
        for client in &mut clients {
            assert_eq!(client.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
        }
        let list = format_reply(&server.conn.call(&["CLIENT", "LIST"]));
        let local = format!("laddr=127.0.0.1:{port} ");
        for core in ["core=0", "core=1"] {
            let count =
                list.lines().filter(|line| line.contains(&local) && line.contains(core)).count();
            assert!(count > 0, "{core} of {list}");
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn the_working_directory_changes_while_serving() {
    // CONFIG GET and the kernel agree. An invalid directory, or another invalid pair in the same
    // command, changes nothing.
    let elsewhere = tempfile::tempdir().expect("a folder");
    let elsewhere = elsewhere.path().canonicalize().expect("it is there");
    let elsewhere = elsewhere.to_str().expect("text");
    let mut transcripts = Vec::new();
    for mut server in ConfiguredServer::all() {
        let cwd = |server: &mut ConfiguredServer| {
            let link = fs::read_link(format!("/proc/{}/cwd", server.process.pid()))
                .expect("a process has a working directory");
            let link = link.to_str().expect("text").to_owned();
            assert_eq!(server.get("dir"), link);
            link
        };
        let before = cwd(&mut server);
        let mut transcript = Vec::new();
        for args in [
            &["dir", "/nowhere"][..],
            &["DIR", "/nowhere", "timeout", "x"],
            &["timeout", "x", "dir", "/nowhere"],
            &["dir", ""],
            &["dir", "/etc/passwd"],
            &["dir", elsewhere, "TIMEOUT", "x"],
            &["dir", elsewhere, "bind", "192.0.2.1"],
            &["dir", elsewhere, "bogus", "1"],
            &["dir", elsewhere, "dir", "/"],
        ] {
            transcript.push(server.set(args));
            assert_eq!(cwd(&mut server), before, "{args:?}");
        }
        transcript.push(server.set(&["dir", elsewhere]));
        assert_eq!(cwd(&mut server), elsewhere);
        transcripts.push(transcript);
    }
    for ours in &transcripts[1..] {
        assert_eq!(*ours, transcripts[0]);
    }
    let mut guarded = ConfiguredServer::new(ServerProcess::eagledb(&[]));
    let refused =
        "ERR CONFIG SET failed (possibly related to argument 'dir') - can't set protected config";
    assert_eq!(guarded.set(&["dir", elsewhere]), refused);
}

/// Whether the kernel's keepalive timer runs on the server's end of a connection.
fn is_kept_alive(client: &RawClient) -> bool {
    const NONE: &str = "00";
    const KEEPALIVE: &str = "02";
    let stream = client.stream();
    let hex = |address: std::net::SocketAddr| format!("0100007F:{:04X}", address.port());
    let ours = hex(stream.local_addr().expect("bound"));
    let theirs = hex(stream.peer_addr().expect("connected"));
    // A row can be missed while other connections come and go. The retransmission timer hides the
    // other timers until the last reply is acknowledged.
    wait_for(|| {
        let table = fs::read_to_string("/proc/net/tcp").expect("the kernel's table");
        let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows.find(|row| row.len() > 5 && row[1] == theirs && row[2] == ours);
        match row.as_ref().and_then(|row| row[5].split(':').next()) {
            Some(timer @ (NONE | KEEPALIVE)) => Ok(timer == KEEPALIVE),
            _ => Err(format!("an idle connection: {row:?}")),
        }
    })
}

#[test]
#[ignore = "needs Redis"]
fn keepalive_applies_to_new_connections() {
    // Off, on, and above the Linux maximum. A change applies only to new connections.
    for mut server in ConfiguredServer::all().into_iter().skip(1) {
        let address = server.process.address();
        let mut seen = Vec::new();
        for seconds in ["300", "0", "60", "1000000"] {
            assert_eq!(server.set(&["tcp-keepalive", seconds]), "OK");
            let mut client = RawClient::connect(address);
            client.call(&["PING"]);
            seen.push(client);
        }
        assert_eq!(seen.iter().map(is_kept_alive).collect::<Vec<_>>(), [true, false, true, true]);
    }
}

/// Runs its arguments with a low limit of open files, which even root cannot raise.
const LIMIT_FILES: &str = r#"ulimit -n 1024
restrict="setpriv --bounding-set -sys_resource --inh-caps -sys_resource"
$restrict true 2>/dev/null || restrict=
exec $restrict "$@""#;

#[test]
#[ignore = "needs Redis"]
fn more_clients_than_files_are_refused() {
    // The error matches Redis and suggests a number that works. The rejected command changes
    // nothing.
    let eagledb = eagledb_path().display().to_string();
    for program in
        [&["redis-server"][..], &[&eagledb, "--shards", "1"], &[&eagledb, "--shards", "2"]]
    {
        let arguments = [&["-c", LIMIT_FILES, "sh"], program].concat();
        let mut server = ConfiguredServer::new(ServerProcess::start("sh".as_ref(), &arguments));
        let before = server.get("maxclients");
        let reply = server.set(&["timeout", "9", "maxclients", "20000"]);
        let text = "ERR CONFIG SET failed (possibly related to argument 'maxclients') - The \
                    operating system is not able to handle the specified number of clients, try \
                    with ";
        let possible = reply.strip_prefix(text).unwrap_or_else(|| panic!("{reply}"));
        assert_eq!(server.get("maxclients"), before);
        assert_ne!(server.get("timeout"), "9");
        assert_eq!(server.set(&["maxclients", possible]), "OK");
        assert_eq!(server.get("maxclients"), possible);
    }
}
