//! What a client can change through a node that may have missed the revocation of its login.

use eagle_node::table;
use eagle_shard::spec::CommandFlags;

use super::fixture::{Connection, LONG_TIMEOUT, SHORT_TIMEOUT, TestGroup, show, words};
use crate::group_network::info_field;

/// The administrative commands that a node runs without confirmed users.
const EXEMPT: &str = "acl|dryrun acl|getuser acl|list acl|log acl|users bgsave client|kill \
    client|list client|no-evict client|unblock client|unpause cluster|count-failure-reports \
    cluster|getslotmigrations cluster|replicas cluster|slaves commandlog|get commandlog|len \
    config|get ft._list ft.config|get hotkeys|get lastsave latency|doctor latency|graph \
    latency|histogram latency|history latency|latest module|list monitor pfselftest psync replconf \
    role save shutdown slowlog|get slowlog|len sync";

/// A request for each other administrative command of the table, and some with real arguments.
fn changes() -> Vec<String> {
    let specs = table::all_rows().filter(|row| row.subcommands.is_empty()).map(|row| row.spec);
    let specs = specs.filter(|spec| spec.flags.contains(CommandFlags::ADMIN) && !spec.writes());
    let requests = specs.filter(|spec| !EXEMPT.split(' ').any(|it| it == spec.name)).map(|spec| {
        let mut args = Vec::from_iter(spec.name.split('|'));
        while !spec.accepts_argc(args.len()) {
            args.push("1");
        }
        args.join(" ")
    });
    let real = [
        "CONFIG SET maxmemory-policy allkeys-random maxmemory 1",
        "CONFIG SET loglevel notice cluster-announce-port 1",
        "CONFIG SET requirepass own maxclients 999",
        "CONFIG SET cluster-node-timeout 86400000",
        "CLUSTER FAILOVER TAKEOVER",
        "SCRIPT FLUSH",
        "PUBLISH news text",
    ];
    requests.chain(real.map(str::to_owned)).collect()
}

fn send(group: &TestGroup, node: usize, request: &str) -> Connection {
    let mut client = group.connect(node);
    client.send(&[words(request)]).expect("it reads");
    client
}

fn assert_refused(group: &TestGroup, node: usize, requests: &[String]) {
    let clients = Vec::from_iter(requests.iter().map(|request| send(group, node, request)));
    let results = requests.iter().zip(clients);
    let replies =
        results.map(|(request, mut client)| (request, client.reply().map(|it| show(&it))));
    let is_refusal = |reply: &String| reply.ends_with("has not caught up with the shared users");
    let accepted =
        Vec::from_iter(replies.filter(|(_, reply)| !reply.as_ref().is_some_and(is_refusal)));
    assert!(accepted.is_empty(), "{accepted:?}");
}

#[test]
fn a_node_without_confirmed_users_changes_nothing() {
    // The others may have deleted the client's user.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    let (primary, _) = group.on_primary("SET key value");
    let [replica, other] = [1, 2].map(|distance| (primary + distance) % 3);
    group.wait_for_reply(replica, "GET key", "value");
    let signal = |group: &TestGroup, name| [primary, other].map(|node| group.signal(node, name));
    signal(&group, "STOP");
    // A transaction does not wait.
    group.wait_for("unconfirmed users", || {
        let requests = ["MULTI", "CONFIG SET timeout 0", "EXEC"].map(words);
        let reply = group.connect(replica).pipeline(&requests)?;
        show(&reply).contains("has not caught up").then_some(())
    });
    let mut requests = changes();
    assert_refused(&group, replica, &requests);
    assert_eq!(group.call(replica, "GET key"), "value");

    // After a restart, an operator may have to remove a lost node.
    group.stop(replica, "KILL");
    group.start(replica);
    group.wait_for_reply(replica, "PING", "PONG");
    requests.retain(|it| !it.starts_with("cluster forget") && !it.starts_with("PUBLISH"));
    assert_refused(&group, replica, &requests);
    assert_eq!(group.call(replica, "CONFIG GET maxmemory"), "maxmemory 0");
    signal(&group, "CONT");
    group.wait_for_reply(replica, "CONFIG SET masterauth own", "OK");
}

#[test]
fn a_primary_with_its_lease_publishes_without_confirmed_users() {
    // An election must not stop messages, or end a script halfway. The lease outlasts the test.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    let primary = group.wait_for_replicas(2);
    let others = [1, 2].map(|distance| (primary + distance) % 3);
    others.into_iter().for_each(|node| group.signal(node, "STOP"));
    group.wait_for("unconfirmed users", || {
        let requests = ["MULTI", "CONFIG SET timeout 0", "EXEC"].map(words);
        show(&group.connect(primary).pipeline(&requests)?).contains("not caught up").then_some(())
    });
    let script = "EVAL redis.call('PUBLISH','news',1);redis.call('PUBLISH','news',2) 0";
    let clients = ["PUBLISH news 0", script].map(|request| send(&group, primary, request));
    group.wait_for_reply(primary, "INFO commandstats", "cmdstat_publish:calls=3,");
    others.into_iter().for_each(|node| group.signal(node, "CONT"));
    for mut client in clients {
        assert!(!show(&client.reply().expect("a reply")).contains("MASTERDOWN"));
    }
}

#[test]
fn a_primary_that_serves_only_reads_lets_no_script_write() {
    // Its lease has ended, so a revocation no longer waits for it.
    let reads = ["--cluster-allow-reads-when-down", "yes"];
    let group = TestGroup::formed(&[&SHORT_TIMEOUT[..], &reads].concat());
    let (primary, _) = group.on_primary("SET key value");
    [1, 2].into_iter().for_each(|distance| group.signal((primary + distance) % 3, "STOP"));
    group.wait_for_reply(primary, "PUBLISH news text", "READONLY");
    for call in ["'SET',KEYS[1],1", "'FLUSHALL'"] {
        let reply = group.call(primary, &format!("EVAL return(redis.call({call})) 1 key"));
        // The core of a shipped script only knows that it may not write.
        let reasons = ["down and readonly", "from read-only scripts"];
        assert!(reasons.iter().any(|it| reply.contains(it)), "{call}: {reply}");
    }
    assert_eq!(group.call(primary, "EVAL return(redis.call('GET',KEYS[1])) 1 key"), "value");
}

#[test]
fn a_write_that_waits_for_locks_does_not_outlast_the_lease() {
    // A revocation may have replied meanwhile. A reader has the locks until another client's ECHO.
    const READER: &str =
        "EVAL_RO repeat\tuntil(redis.call('INFO','commandstats'):find('cmdstat_echo')) 3 a b c";
    let options = ["--cluster-allow-reads-when-down", "yes", "--busy-reply-threshold", "3600000"];
    let group = TestGroup::formed(&[&SHORT_TIMEOUT[..], &options].concat());
    let (primary, _) = group.on_primary("SET a old");
    let changes =
        || info_field(&group.call(primary, "INFO"), "rdb_changes_since_last_save").to_owned();
    let (before, _reader) = (changes(), send(&group, primary, READER));
    group.wait_for_reply(primary, "INFO commandstats", "cmdstat_eval_ro:");
    let writes = ["SET a 1", "MSET a 2 b 2 c 2", "RENAME a b", "EVAL redis.call('DEL','a') 1 a"];
    let _writers = writes.map(|write| send(&group, primary, write));
    [1, 2].into_iter().for_each(|distance| group.signal((primary + distance) % 3, "STOP"));
    group.wait_for_reply(primary, "PUBLISH news text", "READONLY");
    assert_refused(&group, primary, &["CONFIG SET timeout 0".into()]);
    assert_eq!(group.call(primary, "ECHO end"), "end");
    // This read runs after the writes. Its reply may wait for the replicas.
    let _last = send(&group, primary, "GET a");
    group.wait_for("the read", || {
        let stats = group.call(primary, "INFO stats");
        (!stats.contains("keyspace_hits:0") || changes() != before).then_some(())
    });
    assert_eq!(changes(), before);
}

#[test]
fn a_script_that_has_begun_on_a_replica_does_not_write_after_a_promotion() {
    // That replica may have missed the revocation of its user.
    const SCRIPT: &str = "EVAL redis.call('PUBLISH','begun',1)repeat\t\
        until(redis.call('INFO','replication'):find('role:master'))\
        return(redis.call('SET',KEYS[1],1)) 1 key";
    let patient = ["--busy-reply-threshold", "3600000"];
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &patient].concat());
    let replica = (group.wait_for_replicas(2) + 1) % 3;
    let mut client = send(&group, replica, SCRIPT);
    group.wait_for_reply(replica, "INFO commandstats", "cmdstat_publish:");
    group.wait_for_reply(replica, "CLUSTER FAILOVER", "OK");
    let reply = client.reply().map(|reply| show(&reply));
    assert!(reply.as_ref().is_some_and(|it| it.starts_with("READONLY")), "{reply:?}");
}

#[test]
fn a_shipped_script_does_not_write_after_a_promotion_either() {
    // A synced script runs on the core of its key. Each of these tries to write again and again.
    const SCRIPT: &str = "EVAL repeat\tuntil(redis.pcall('SET',KEYS[1],1).ok) 1";
    const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let hasty = ["--busy-reply-threshold", "50"];
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &hasty].concat());
    let replica = (group.wait_for_replicas(2) + 1) % 3;
    let _clients = KEYS.map(|key| {
        let mut client = group.connect(replica);
        assert_eq!(client.text("CLIENT DURABILITY always"), "OK");
        client.send(&[words(&format!("{SCRIPT} {key}"))]).expect("it reads");
        client
    });
    for key in KEYS {
        group.wait_for_reply(replica, &format!("EXISTS {key}"), "BUSY");
    }
    group.wait_for_reply(replica, "CLUSTER FAILOVER", "OK");
    group.wait_for_reply(replica, "SET other 1", "OK");
    let keyspace = group.call(replica, "INFO keyspace");
    assert!(keyspace.contains("db0:keys=1,"), "{keyspace}");
}

#[test]
fn a_proposal_is_checked_again_if_the_users_have_changed() {
    // A node misses the change. It proposes `CLUSTER FORGET` without confirmed users.
    for (change, is_permitted) in [("ACL DELUSER ops", false), ("ACL SETUSER ops ~more", true)] {
        let mut group = TestGroup::formed(&LONG_TIMEOUT);
        assert_eq!(group.call(2, "ACL SETUSER ops on >pw +@all"), "OK");
        let primary = group.wait_for_replicas(2);
        let [behind, other] = [1, 2].map(|distance| (primary + distance) % 3);
        let id = group.call(other, "CLUSTER MYID");
        group.stop(behind, "KILL");
        group.call(primary, change);
        [primary, other].into_iter().for_each(|node| group.signal(node, "STOP"));
        group.start(behind);
        group.wait_for_reply(behind, "PING", "PONG");
        let mut client = group.connect(behind);
        assert_eq!(client.text("AUTH ops pw"), "OK");
        client.send(&[words(&format!("CLUSTER FORGET {id}"))]).expect("it reads");
        group.wait_for_reply(behind, "CLIENT LIST", "cmd=cluster|forget");
        [primary, other].into_iter().for_each(|node| group.signal(node, "CONT"));
        let reply = client.reply().map(|reply| show(&reply));
        // This proposal follows the first one.
        group.wait_for_reply(behind, "ACL SETUSER later", "OK");
        let is_forgotten = !group.status(behind).contains(&id[..8]);
        // On a busy machine, a permitted proposal may time out.
        let is_denied = reply.as_ref().is_none_or(|reply| reply.starts_with("NOPERM"));
        assert!(is_permitted || !is_forgotten, "{reply:?}");
        assert!(!is_permitted || !is_denied, "{reply:?}");
        assert!(reply.as_deref() != Some("OK") || is_forgotten);
    }
}

#[test]
fn a_password_that_was_not_shared_is_not_set() {
    // The users are still confirmed, so the main thread applies `maxclients` first.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    let mut client = group.connect(2);
    // It keeps its login when the password changes.
    assert_eq!(client.text("ACL SETUSER ops on nopass +@all"), "OK");
    assert_eq!(client.text("AUTH ops any"), "OK");
    assert_eq!(client.text("CONFIG SET requirepass first maxclients 998"), "OK");
    (0..2).for_each(|node| group.signal(node, "STOP"));
    assert_ne!(client.text("CONFIG SET requirepass second maxclients 999"), "OK");
    assert_eq!(client.text("CONFIG GET requirepass"), "requirepass first");
}
