//! Tests a replica's link to its primary: what it announces, how clients see it, and how it
//! recovers.

use super::{
    await_field, await_link, connect, eagledb, field, replicaof, replicate, request, send_command,
    silent_port, wait_until,
};

#[test]
fn a_replica_announces_its_address() {
    // Sentinel reads the address from the primary's INFO, and whether to list the replica from the
    // replica's.
    let ((_listener, port), primary) = (silent_port(), eagledb(&[]));
    let replica = eagledb(&["--replica-announce-ip", "localhost", "--replica-announced", "no"]);
    request(&replica, &format!("CONFIG SET replica-announce-port {port}"));
    replicaof(&replica, primary.port());
    let expected = format!("ip=localhost,port={port},state=online");
    wait_until("it is announced", || field(&primary, "slave0").starts_with(&expected));
    assert_eq!(field(&replica, "replica_announced"), "0");
}

#[test]
fn clients_see_and_kill_the_link_to_the_primary() {
    // The filters that Sentinel uses leave it alone. After a kill it continues where it was.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    let mut conn = connect(&replica);
    let line = send_command(&mut conn, "CLIENT LIST TYPE master");
    assert_eq!(line.lines().count(), 1, "{line}");
    assert!(line.contains(&format!(" addr={} ", primary.address())) && line.contains(" flags=M "));
    assert!(!send_command(&mut conn, "CLIENT LIST TYPE normal").contains("flags=M"));
    send_command(&mut conn, "CLIENT KILL TYPE normal");
    send_command(&mut conn, "CLIENT KILL USER default");
    let id = line.split(' ').next().expect("an ID");
    assert!(
        send_command(&mut conn, "CLIENT LIST")
            .lines()
            .any(|line| line.split(' ').next() == Some(id))
    );
    for (resyncs, filter) in [("1", "TYPE master"), ("2", &format!("ADDR {}", primary.address()))] {
        assert_eq!(send_command(&mut conn, &format!("CLIENT KILL {filter}")), "1");
        await_field(&replica, "eagle_link_resumptions", resyncs);
    }
    assert_eq!(field(&primary, "sync_full"), "1");
    assert_eq!(request(&primary, "CLIENT KILL TYPE master"), "0");
}

#[test]
fn a_replica_that_diverges_syncs_again() {
    // A client has given a key another type on the replica. That is detected without any further
    // command.
    let primary = eagledb(&["--repl-ping-replica-period", "3600"]);
    let replica = eagledb(&["--replica-read-only", "no"]);
    replicate(&replica, &primary);
    assert_eq!(request(&replica, "SET key text"), "OK");
    assert_eq!(request(&primary, "RPUSH key item"), "1");
    wait_until("it has the list", || request(&replica, "LRANGE key 0 -1") == "[item]");
    await_link(&replica, &primary);
    assert_eq!(field(&replica, "eagle_link_divergences"), "1");
    assert_eq!(field(&replica, "eagle_link_failed_full_syncs"), "0");
}

#[test]
fn a_replica_backs_off_while_full_syncs_fail() {
    // It lacks a database. REPLICAOF ends the back-off.
    let (primary, replica) = (eagledb(&[]), eagledb(&["--databases", "2"]));
    let mut conn = connect(&primary);
    send_command(&mut conn, "SELECT 5");
    send_command(&mut conn, "SET key value");
    replicaof(&replica, primary.port());
    // INFO reads its clock first, so it may report more than the whole delay.
    for seconds in [1, 2, 4] {
        let line = format!("syncs again in {seconds} s");
        wait_until(&line, || replica.log().contains(&line));
    }
    wait_until("the back-off has grown", || {
        field(&replica, "eagle_link_backoff_ms").parse::<u64>().expect("a number") > 2000
    });
    let failed: u64 = field(&replica, "eagle_link_failed_full_syncs").parse().expect("a number");
    assert!(failed >= 3, "{}", replica.log());
    send_command(&mut conn, "FLUSHDB");
    assert!(
        request(&replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port())).starts_with("OK")
    );
    await_link(&replica, &primary);
    await_field(&replica, "eagle_link_backoff_ms", "0");
}

#[test]
fn the_output_buffer_of_a_stalled_replica_is_reported() {
    // Alerts for Redis read these fields. They return to 0 once the replica reads again.
    let [primary, replica] =
        [(); 2].map(|()| eagledb(&["--pool", "none", "--repl-timeout", "3600"]));
    replicate(&replica, &primary);
    let reported = || {
        let line = request(&primary, "CLIENT LIST TYPE replica");
        let omem = line.split(' ').find_map(|word| word.strip_prefix("omem=")).expect("a replica");
        [omem, &field(&primary, "mem_clients_slaves")]
            .map(|it| it.parse::<u64>().expect("a number"))
    };
    replica.signal("STOP");
    // More than the sockets take.
    let write = format!("SET key {}", "x".repeat(1 << 20));
    (0..48).for_each(|_| assert_eq!(request(&primary, &write), "OK"));
    wait_until("the buffer is reported", || reported().iter().all(|bytes| *bytes > 1 << 20));
    replica.signal("CONT");
    wait_until("the buffer is empty", || reported() == [0, 0]);
}
