//! Tests of Redis 8 and Valkey 9 features that need several clients or cores. No reference server
//! was available to compare with.

use super::test_node::TestNode;
use crate::config::Config;

/// The client's pending output, as one line.
fn read(fixture: &mut TestNode, client: super::test_node::TestClient) -> String {
    fixture.read(client).replace("\r\n", " ")
}

#[test]
fn blmovem_blocks_until_its_batch_is_available() {
    // With both keys on one core or on two: EXACTLY blocks until all items exist, while COUNT takes
    // those available.
    for cores in [1, 2] {
        for to in ["b", "c", "d"] {
            let mut fixture = TestNode::new(cores, Config::default());
            let (one, other) = (fixture.connect(0), fixture.connect(0));
            let blocking = format!("BLMOVEM a {to} LEFT RIGHT 0 EXACTLY 2 BULK");
            assert_eq!(fixture.call(one, &blocking), "");
            fixture.call(other, "RPUSH a x");
            assert_eq!(read(&mut fixture, one), "", "{to} on {cores}");
            fixture.call(other, "RPUSH a y");
            assert_eq!(read(&mut fixture, one), "*2 $1 x $1 y ", "{to} on {cores}");
            assert_eq!(fixture.call(other, &format!("LLEN {to}")), ":2\r\n");
            assert_eq!(fixture.call(one, &format!("BLMOVEM a {to} LEFT RIGHT 0 COUNT 5 BULK")), "");
            fixture.call(other, "RPUSH a z");
            assert_eq!(read(&mut fixture, one), "*1 $1 z ", "{to} on {cores}");
        }
    }
}

#[test]
fn xread_maxcount_applies_across_cores() {
    // Streams are read in the order of the arguments.
    for cores in [1, 2, 3] {
        let mut fixture = TestNode::new(cores, Config::default());
        let client = fixture.connect(0);
        for key in ["a", "b", "c"] {
            fixture.call(client, &format!("XADD {key} 1-1 f v"));
            fixture.call(client, &format!("XADD {key} 1-2 f v"));
        }
        let found = fixture.call(client, "XREAD MAXCOUNT 3 STREAMS a b c 0 0 0");
        assert_eq!(found.matches("$3\r\n1-").count(), 3, "{cores}: {found}");
        assert!(found.starts_with("*2\r\n*2\r\n$1\r\na\r\n"), "{cores}: {found}");
    }
}

#[test]
fn subscribers_are_notified_of_changed_hash_fields() {
    // Covers all four channel kinds, with keys of both cores. Without K and E, no other
    // notifications are sent.
    let mut fixture = TestNode::new(2, Config::default());
    let (one, other) = (fixture.connect(0), fixture.connect(1));
    assert_eq!(fixture.call(one, "CONFIG SET notify-keyspace-events hSTIV"), "+OK\r\n");
    assert_eq!(
        fixture.call(one, "CONFIG GET notify-keyspace-events").lines().last(),
        Some("hSTIV")
    );
    fixture.call(other, "PSUBSCRIBE __*");
    let notifications = |fixture: &mut TestNode, request: &str| {
        fixture.call(one, request);
        (0..4).for_each(|_| fixture.tick());
        let output = fixture.read(other);
        let parts = output.split("\r\n").filter(|part| !part.starts_with(['*', '$', ':']));
        let parts: Vec<&str> = parts.filter(|part| *part != "pmessage" && *part != "__*").collect();
        parts.join(" ").trim().to_owned()
    };
    for key in ["a", "b"] {
        assert_eq!(
            notifications(&mut fixture, &format!("HSET {key} f 1 gg 2")),
            format!(
                "__subkeyspace@0__:{key} hset|1:f,2:gg __subkeyevent@0__:hset 1:{key}|1:f,2:gg \
                 __subkeyspaceitem@0__:{key}\nf hset __subkeyspaceitem@0__:{key}\ngg hset \
                 __subkeyspaceevent@0__:hset|{key} 1:f,2:gg"
            )
        );
    }
    fixture.call(one, "CONFIG SET notify-keyspace-events hS");
    for (request, event) in [
        ("HDEL a x f f", "hdel|1:f"),
        ("HDEL a x", ""),
        ("HINCRBY a n 5", "hincrby|1:n"),
        ("HINCRBYFLOAT a n 0.5", "hincrbyfloat|1:n"),
        ("HSETNX a n 5", ""),
        ("HSETNX a m 5", "hset|1:m"),
        ("HEXPIRE a 100 FIELDS 2 n x", "hexpire|1:n"),
        ("HPERSIST a FIELDS 1 n", "hpersist|1:n"),
        ("HGETDEL a FIELDS 2 n x", "hdel|1:n"),
        ("SET s 1", ""),
    ] {
        let expected = if event.is_empty() { "" } else { "__subkeyspace@0__:a " };
        assert_eq!(notifications(&mut fixture, request), format!("{expected}{event}"), "{request}");
    }
    fixture.call(one, "HSETEX a PX 50 FIELDS 1 short 1");
    fixture.read(other);
    fixture.advance(60);
    assert_eq!(notifications(&mut fixture, "HSET a short 2"), {
        "__subkeyspace@0__:a hexpired|5:short __subkeyspace@0__:a hset|5:short"
    });
}

#[test]
fn a_user_stays_in_its_databases() {
    // Any command that names another database is denied: standalone, in a transaction or in a
    // script. AUTH works in any database.
    let mut fixture = TestNode::new(2, Config::default());
    let (admin, user) = (fixture.connect(0), fixture.connect(1));
    fixture.call(admin, "ACL SETUSER u on nopass +@all ~* &* db=1,2");
    let denied = "-NOPERM No permissions to access a database\r\n";
    for (request, reply) in [
        ("AUTH u x", "+OK\r\n"),
        ("GET k", denied),
        ("SELECT 3", denied),
        ("SELECT 1", "+OK\r\n"),
        ("SET k v", "+OK\r\n"),
        ("MOVE k 0", denied),
        ("COPY k k DB 2", ":1\r\n"),
        ("SWAPDB 1 3", denied),
        ("FLUSHALL", denied),
        ("MULTI", "+OK\r\n"),
        ("SELECT 2", "+QUEUED\r\n"),
        ("GET k", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n+OK\r\n$1\r\nv\r\n"),
        ("MULTI", "+OK\r\n"),
        ("SELECT 0", denied),
        ("DBSIZE", "+QUEUED\r\n"),
        ("EXEC", "-EXECABORT Transaction discarded because of previous errors.\r\n"),
    ] {
        assert_eq!(fixture.call(user, request), reply, "{request}");
    }
    let log = fixture.call(admin, "ACL LOG 1");
    assert!(log.contains("$8\r\ndatabase\r\n") && log.contains("$1\r\n0\r\n"), "{log}");
    assert!(fixture.call(admin, "ACL LIST").contains(" ~* &* db=1,2 +@all\r\n"));
    let description = fixture.call(admin, "ACL GETUSER u");
    assert!(description.contains("$9\r\ndatabases\r\n$3\r\n1,2\r\n"), "{description}");
    assert!(!fixture.call(admin, "ACL GETUSER default").contains("databases"));
    for (request, reply) in [
        ("ACL DRYRUN u SELECT 1", "+OK\r\n"),
        ("ACL DRYRUN u SELECT 0", "$48\r\nUser u has no permissions to access database 0\r\n"),
    ] {
        let output = fixture.call(admin, request);
        assert_eq!(output.split_once('\n').map(|(_, text)| text), {
            reply.split_once('\n').map(|(_, text)| text)
        });
    }
    fixture.call(admin, "ACL SETUSER u alldbs");
    assert_eq!(fixture.call(user, "SELECT 0"), "+OK\r\n");
}

#[test]
fn an_import_source_sees_expired_keys() {
    // Tested on both cores. Other clients neither see nor delete those keys.
    let mut fixture = TestNode::new(2, Config::default());
    let (one, other) = (fixture.connect(0), fixture.connect(1));
    let refused = "-ERR Server is not in import mode\r\n";
    assert_eq!(fixture.call(one, "CLIENT IMPORT-SOURCE ON"), refused);
    fixture.call(one, "CONFIG SET import-mode yes");
    assert_eq!(fixture.call(one, "CLIENT IMPORT-SOURCE ON"), "+OK\r\n");
    for key in ["a", "b", "c"] {
        fixture.call(one, &format!("SET {key} 1 PX 50"));
    }
    fixture.advance(60);
    (0..20).for_each(|_| fixture.tick());
    for key in ["a", "b", "c"] {
        assert_eq!(fixture.call(other, &format!("GET {key}")), "$-1\r\n");
        assert_eq!(fixture.call(one, &format!("INCR {key}")), ":2\r\n");
    }
    fixture.call(other, "CONFIG SET import-mode no");
    assert_eq!(fixture.call(one, "GET a"), "$-1\r\n");
}
