//! Tests failover without a cluster: a server changes its role, and others resume replication from
//! it.

use std::{
    fs,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    process::{Process, eagledb_path},
    wire::{Wire, encode},
};
use tempfile::TempDir;

fn ask(wire: &mut Wire, line: &str) -> Value {
    wire.text(&line.split(' ').collect::<Vec<_>>())
}

/// The timeout for conditions that normally hold quickly.
const WAIT: Duration = Duration::from_secs(60);

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        thread::sleep(Duration::from_millis(10));
    }
}

/// A field of `INFO`.
fn field(server: &Process, name: &str) -> String {
    let mut wire = Wire::connect(server.address());
    let (Value::Bulk(text) | Value::Verbatim { text, .. }) = ask(&mut wire, "INFO") else {
        panic!("a text")
    };
    let text = String::from_utf8(text).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().to_owned()
}

fn number(server: &Process, name: &str) -> u64 {
    field(server, name).parse().expect("a number")
}

fn server() -> Process {
    Process::eagledb(&["--pool", "none", "--enable-debug-command", "yes"])
}

fn follow(server: &Process, of: Option<&Process>) {
    let of = of.map_or("NO ONE".to_owned(), |of| format!("127.0.0.1 {}", of.port()));
    let reply = ask(&mut Wire::connect(server.address()), &format!("REPLICAOF {of}"));
    assert_eq!(reply, Value::Simple(b"OK".to_vec()));
}

fn is_up(server: &Process) -> bool {
    field(server, "master_link_status") == "up"
}

fn have_the_same(servers: &[&Process]) -> bool {
    let digest = |server: &&Process| ask(&mut Wire::connect(server.address()), "DEBUG DIGEST");
    let all: Vec<Value> = servers.iter().map(digest).collect();
    all.windows(2).all(|pair| pair[0] == pair[1])
}

/// Writes until the server is gone: commands, and transactions over both shards in two databases.
fn write(server: SocketAddr, name: &str) {
    let mut wire = Wire::connect(server);
    for round in 0.. {
        for line in [
            "SET %:# #",
            "SELECT 3",
            "MULTI",
            "INCR %:a",
            "INCR %:b",
            "SELECT 0",
            "RPUSH %:list #",
            "EXEC",
            "INCR %:count",
        ] {
            let line = line.replace('%', name).replace('#', &round.to_string());
            let request = line.split(' ').map(str::as_bytes).collect::<Vec<_>>();
            if wire.write(&encode(&request)).is_err() || wire.reply().is_err() {
                return;
            }
        }
    }
}

#[test]
fn replicas_continue_from_the_new_primary() {
    // After the old primary is killed under load, no full sync is needed. The same holds for a
    // primary that was suspended, if it took no writes.
    let mut old = server();
    let replicas = [server(), server()];
    for replica in &replicas {
        follow(replica, Some(&old));
        until("its full sync is done", || is_up(replica));
    }
    thread::scope(|scope| {
        let old = &old;
        for name in ["one", "two"] {
            scope.spawn(move || write(old.address(), name));
        }
        thread::sleep(Duration::from_millis(500));
        old.signal("KILL");
    });
    old.wait(WAIT).expect("it is killed");
    for replica in &replicas {
        until("it notices", || !is_up(replica));
    }
    let [one, two] = &replicas;
    let is_first = number(one, "slave_repl_offset") >= number(two, "slave_repl_offset");
    let (new, other) = if is_first { (one, two) } else { (two, one) };
    let (id, offset) = (field(new, "master_replid"), number(new, "slave_repl_offset"));
    assert_eq!(field(other, "master_replid"), id);
    follow(new, None);
    assert_eq!(field(new, "master_replid2"), id);
    assert!(number(new, "second_repl_offset") > offset);
    ask(&mut Wire::connect(new.address()), "SET after 1");
    follow(other, Some(new));
    until("it continues", || is_up(other) && have_the_same(&[new, other]));
    assert_eq!((number(other, "eagle_link_copies"), number(new, "sync_full")), (1, 0));
    assert_eq!(field(other, "master_replid"), field(new, "master_replid"));

    let third = server();
    follow(&third, Some(new));
    until("its full sync is done", || is_up(&third));
    new.signal("STOP");
    follow(other, None);
    ask(&mut Wire::connect(other.address()), "SET later 1");
    follow(&third, Some(other));
    until("it continues", || is_up(&third));
    new.signal("CONT");
    follow(new, Some(other));
    until("it continues", || is_up(new) && have_the_same(&[new, other, &third]));
    assert_eq!(number(other, "sync_full"), 0, "{}{}", other.log(), new.log());
}

/// Stops a server with a signal, and restarts it with the same directory and port.
fn restart(mut server: Process, signal: &str, arguments: &[&str]) -> Process {
    server.signal(signal);
    server.wait(WAIT).expect("it ends");
    let arguments = [&["--enable-debug-command", "yes"], arguments].concat();
    Process::start_at(&eagledb_path(), &server.folder(), server.port(), &[], &arguments)
        .expect("it starts again")
}

#[test]
fn an_orderly_restart_needs_no_copy() {
    // This holds for a replica and for a primary under load. After a crash the replica needs a full
    // sync.
    let [mut primary, mut replica] =
        [(); 2].map(|()| Process::eagledb(&["--enable-debug-command", "yes"]));
    let place = replica.dir().join("eagle.place");
    follow(&replica, Some(&primary));
    until("its full sync is done", || is_up(&replica));
    let of = format!("127.0.0.1 {}", primary.port());
    for (signal, copies) in [("TERM", 0), ("KILL", 1), ("TERM", 0)] {
        ask(&mut Wire::connect(primary.address()), &format!("SET before:{copies} {signal}"));
        replica = restart(replica, signal, &["--replicaof", &of]);
        assert!(!place.exists(), "it is of no use any more");
        until("it replicates", || is_up(&replica) && have_the_same(&[&primary, &replica]));
        assert_eq!(number(&replica, "eagle_link_copies"), copies, "{}", replica.log());
    }
    for round in ["one", "two"] {
        primary = thread::scope(|scope| {
            let address = primary.address();
            scope.spawn(move || write(address, round));
            thread::sleep(Duration::from_millis(300));
            restart(primary, "TERM", &[])
        });
        until("it continues", || is_up(&replica) && have_the_same(&[&primary, &replica]));
        assert_eq!(number(&primary, "sync_full"), 0, "{}", primary.log());
    }
    assert_eq!(number(&replica, "eagle_link_copies"), 0, "{}", replica.log());
}

#[test]
fn a_transaction_changes_the_role() {
    // As Sentinel does it: the file has the new role when EXEC replies, even if the transaction has
    // locked a key that the link is waiting for.
    let primary = Process::eagledb(&["--pool", "none"]);
    let folder = TempDir::new().expect("a directory");
    let file = folder.path().join("eagle.conf");
    fs::write(&file, "# mine\n").expect("a file");
    let path = file.to_str().expect("text");
    let server = Process::start(&eagledb_path(), &[path, "--shards", "2", "--pool", "none"]);
    let mut wire = Wire::connect(server.address());
    let follow = format!("REPLICAOF 127.0.0.1 {}", primary.port());
    for (role, more) in [
        (&*follow, "PING"),
        ("SLAVEOF NO ONE", "PING"),
        (&follow, "GET a"),
        ("REPLICAOF NO ONE", "GET a"),
    ] {
        for line in ["MULTI", more, role, "CONFIG REWRITE", "CLIENT KILL TYPE normal"] {
            ask(&mut wire, line);
        }
        let Value::Array(replies) = ask(&mut wire, "EXEC") else { panic!("it runs") };
        let ok = Value::Simple(b"OK".to_vec());
        assert_eq!(replies[1..3], [ok.clone(), ok], "{role}: {replies:?}");
        let text = fs::read_to_string(&file).expect("a file");
        let expected = format!("replicaof 127.0.0.1 {}", primary.port());
        assert_eq!(text.contains(&expected), role == follow, "{role}: {text}");
        let first = if role == follow { &b"slave"[..] } else { b"master" };
        let is_first = |found: &[Value]| found[0] == Value::Bulk(first.to_vec());
        until(
            "it has its role",
            || matches!(ask(&mut wire, "ROLE"), Value::Array(found) if is_first(&found)),
        );
        if role == follow {
            until("its full sync is done", || is_up(&server));
        }
    }
}
