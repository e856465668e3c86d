//! Users and scripts belong to the whole group, and on request to a whole cluster.

use std::{env, fs, path::Path};

use eagle_tests::{
    cluster::{ClusterNode, TestCluster},
    ports::free_port,
    process::eagledb_path,
    wait::wait_until,
};

use super::fixture::{Connection, LONG_TIMEOUT, PATIENCE, TestGroup, show, words};

/// The SHA-1 of the script `return(1)`.
const SHA: &str = "930269f31393d0be681588b6ab08dccee7d6bb67";

/// A node's reply to a command from a client that has tried to log in.
fn call_as(group: &TestGroup, node: usize, login: &str, command: &str) -> String {
    let mut client = group.connect(node);
    client.text(&format!("AUTH {login}"));
    client.text(command)
}

fn wait_as(group: &TestGroup, node: usize, login: &str, command: &str, expected: &str) {
    group.wait_for(&format!("'{expected}' for {command} as {login} at node {node}"), || {
        call_as(group, node, login, command).contains(expected).then_some(())
    });
}

#[test]
fn users_and_scripts_survive_a_failover_a_restart_and_a_lost_disk() {
    // The default user is switched off, which must not lock the replicas out either.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    assert_eq!(group.call(0, "ACL SETUSER app on >secret ~app:* +@all"), "OK");
    assert_eq!(group.call(1, "ACL SETUSER app ~jobs:* (~log:* +get)"), "OK");
    assert_eq!(group.call(2, "ACL SETUSER gone on nopass +@all"), "OK");
    assert!(group.call(0, "ACL SETUSER app +nonsense").starts_with("ERR Error in ACL SETUSER"));
    assert_eq!(group.call(0, "SCRIPT LOAD return(1)"), SHA);
    let mut client = group.connect(2);
    assert_eq!(client.text("AUTH gone any"), "OK");
    assert_eq!(group.call(2, "ACL DELUSER gone unknown"), "1");
    assert!(client.is_closed_by_server());
    assert_eq!(group.call(0, "ACL SETUSER default off"), "OK");

    let app = "app secret";
    group.fail_over([0, 1], "AUTH app secret");
    wait_as(&group, 1, app, "SET jobs:1 job-1", "OK");
    assert_eq!(call_as(&group, 1, app, &format!("EVALSHA {SHA} 0")), "1");
    group.stop(2, "KILL");
    group.lose_disk(2);
    group.start(2);
    wait_as(&group, 2, app, "GET jobs:1", "job-1");
    group.stop(0, "KILL");
    group.start(0);
    let users = call_as(&group, 1, app, "ACL LIST");
    assert!(
        users.contains("~app:* ~jobs:*") && users.contains("(~log:*") && !users.contains("gone")
    );
    for node in [0, 2] {
        wait_as(&group, node, app, "ACL LIST", &users);
        assert!(group.call(node, "PING").starts_with("NOAUTH"));
        wait_as(&group, node, app, &format!("SCRIPT EXISTS {SHA}"), "1");
    }
    wait_as(&group, 1, app, "SCRIPT FLUSH", "OK");
    (0..3).for_each(|node| wait_as(&group, node, app, &format!("SCRIPT EXISTS {SHA}"), "0"));
}

#[test]
fn a_replica_replies_to_commands_that_lock_its_keys() {
    // They count as possible writes. A monitor makes a script lock its keys.
    let group = TestGroup::formed(&[]);
    let replica = (group.wait_for_replicas(2) + 1) % 3;
    assert_eq!(group.call(replica, "SCRIPT FLUSH"), "OK");
    let mut monitor = group.connect(replica);
    assert_eq!(monitor.text("MONITOR"), "OK");
    assert_eq!(group.call(replica, "EVAL return(redis.call('ECHO','a')) 0"), "a");
}

#[test]
fn a_node_that_has_not_caught_up_serves_operators_but_no_data_or_users() {
    // Node 2 misses a change and restarts without a majority. Only the valid login outlasts that.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    for user in ["former", "operator"] {
        assert_eq!(group.call(2, &format!("ACL SETUSER {user} on >pw ~* +@all")), "OK");
    }
    group.stop(2, "KILL");
    group.wait_for_reply(0, "ACL SETUSER former off", "OK");
    wait_as(&group, 1, "operator pw", "CONFIG SET requirepass new timeout 77", "OK");
    assert_eq!(call_as(&group, 1, "new", "CONFIG GET timeout"), "timeout 77");
    (0..2).for_each(|node| group.signal(node, "STOP"));
    group.start(2);
    let [mut anonymous, mut former, mut operator] = [(); 3].map(|()| group.connect(2));
    assert_eq!(anonymous.text("PING"), "PONG");
    assert_eq!([former.text("AUTH former pw"), operator.text("AUTH operator pw")], ["OK"; 2]);
    assert!(operator.text("INFO replication").contains("role:"));
    assert_eq!(former.text("CONFIG GET cluster-secr* requirepass databases"), "databases 16");
    assert_eq!(operator.text("CONFIG SET loglevel notice"), "OK");
    for command in ["ACL SETUSER former on", "ACL LIST", "SYNC"] {
        let reply = former.text(command);
        assert!(reply.starts_with("MASTERDOWN"), "{command}: {reply}");
    }
    (0..2).for_each(|node| group.signal(node, "CONT"));
    assert!(anonymous.is_closed_by_server() && former.is_closed_by_server());
    let has_users = || operator.text("ACL LIST").contains("user former off").then_some(());
    group.wait_for("the operator's connection to serve", has_users);
}

#[test]
#[ignore = "slow"]
fn a_replica_without_a_majority_proposes_no_failover() {
    // It would commit when the majority is back, although the client's user may have been deleted.
    let (mut group, port) = (TestGroup::new(&LONG_TIMEOUT, None), free_port());
    group.options[2].extend(words(&format!("--sentinel-port {port}")));
    (0..3).for_each(|node| group.start(node));
    group.wait_for_voters();
    group.fail_over([group.wait_for_replicas(2), 0], "PING");
    group.wait_for_reply(2, "ROLE", "connected");
    let connect = || Connection::open(([127, 0, 0, 1], port).into(), PATIENCE).expect("it listens");
    let mut sentinel = group.wait_for("a replica in sync", || {
        let mut client = connect();
        let replicas = client.text("SENTINEL REPLICAS main");
        (replicas.matches("master-link-status ok").count() == 2).then_some(client)
    });
    (0..2).for_each(|node| group.signal(node, "STOP"));
    group.wait_for_reply(2, "CONFIG SET masterauth own", "has not caught up");
    let clients = ["", " FORCE", " TAKEOVER"].map(|mode| {
        let mut client = group.connect(2);
        client.send(&[words(&format!("CLUSTER FAILOVER{mode}"))]).expect("it reads");
        client
    });
    let reply = sentinel.text("SENTINEL FAILOVER main");
    assert!(reply.ends_with("has not caught up with the shared users"), "{reply}");
    for mut client in clients {
        let reply = show(&client.reply().expect("a reply"));
        assert!(reply.ends_with("has not caught up with the shared users"), "{reply}");
    }
    (0..2).for_each(|node| group.signal(node, "CONT"));
    group.wait_for_reply(2, "CLUSTER FAILOVER", "OK");
}

#[test]
fn the_configured_users_of_the_primary_reach_nodes_that_lack_them() {
    // A node keeps its own definition of a user, until a command changes it for all.
    let mut group = TestGroup::new(&LONG_TIMEOUT, None);
    let file = group.dirs[0].path().join("users.acl");
    fs::write(&file, "user app on >first ~* +@all\nuser old on nopass +ping\n").expect("a file");
    group.options[0].extend(["--aclfile".to_owned(), file.display().to_string()]);
    group.options[2].extend(words("--user app on >own ~* +@all --user local on nopass"));
    (0..3).for_each(|node| group.start(node));
    wait_as(&group, 1, "app first", "ACL WHOAMI", "app");
    group.wait_for_reply(2, "ACL USERS", "old");
    assert_eq!(call_as(&group, 2, "app own", "ACL WHOAMI"), "app");

    fs::write(&file, "user app on >second ~* +@all\n").expect("a file");
    group.wait_for_reply(0, "ACL DELUSER local", "0");
    group.wait_for_reply(0, "ACL LOAD", "OK");
    for node in 0..3 {
        wait_as(&group, node, "app second", "ACL WHOAMI", "app");
        assert_eq!(group.call(node, "ACL USERS"), "app default");
    }
}

#[test]
fn a_change_of_users_waits_for_a_primary_that_refuses_connections() {
    // It may only be partitioned, and still take writes. Other changes take effect meanwhile.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    group.stop(0, "KILL");
    group.wait_for_reply(1, "SCRIPT LOAD return(1)", SHA);
    let changes = ["first", "second"].map(|user| {
        let mut client = group.connect(1);
        let change = std::thread::spawn(move || client.text(&format!("ACL SETUSER {user}")));
        group.wait_for_reply(2, "ACL USERS", user);
        change
    });
    assert!(changes.iter().all(|change| !change.is_finished()));
    group.start(0);
    assert_eq!(changes.map(|change| change.join().expect("a reply")), ["OK"; 2]);
}

#[test]
fn a_node_that_joins_with_slots_keeps_its_changes_of_users() {
    // Its configuration would bring the deleted user back at a restart.
    join_with_changed_users("*", "default new");
}

#[test]
#[ignore = "slow"]
fn a_node_whose_users_do_not_fit_keeps_its_deletions() {
    // Each node has a user that takes more than half of the space, with its escapes.
    join_with_changed_users(&"\x01".repeat(400_000), "default");
}

/// Each of two nodes gives a user this key pattern. After they have met, they must have `users`
/// and the other node's user.
fn join_with_changed_users(pattern: &str, users: &str) {
    let options = ["--cluster-share-users", "yes", "--user", "old", "on", "nopass"];
    let mut cluster = TestCluster::start(2, &options);
    let wait = |node: &ClusterNode, command: &str, expected: &str| {
        let mut client = Connection::open(node.process.address(), PATIENCE).expect("it listens");
        let deadline = std::time::Instant::now() + PATIENCE;
        while client.text(command) != expected {
            assert!(std::time::Instant::now() < deadline, "{}", client.text(command));
            std::thread::sleep(std::time::Duration::from_millis(25));
        }
    };
    wait(&cluster.nodes[0], "CLUSTER ADDSLOTSRANGE 0 16383", "OK");
    wait(&cluster.nodes[0], &format!("ACL SETUSER new on resetkeys ~{pattern}"), "OK");
    wait(&cluster.nodes[0], "ACL DELUSER old", "1");
    wait(&cluster.nodes[0], "ACL SETUSER gone on nopass", "OK");
    wait(&cluster.nodes[1], "ACL DELUSER gone", "0");
    wait(&cluster.nodes[1], &format!("ACL SETUSER other resetkeys ~{pattern}"), "OK");
    cluster.meet(0, 1);
    cluster.nodes[0].restart("KILL");
    cluster.nodes.iter().for_each(|node| wait(node, "ACL USERS", &format!("{users} other")));
}

#[test]
fn a_cluster_shares_only_when_all_its_nodes_can() {
    // A node of the previous release would stop at an entry that it cannot read.
    let sharing = ["--cluster-share-users", "yes", "--cluster-share-scripts", "yes"];
    // That release cannot emulate persistent memory.
    let has_files = env::var_os(eagle_tests::process::POOL_MODE).is_none();
    let previous = env::var_os("EAGLE_PREVIOUS_BIN")
        .filter(|_| has_files)
        .map_or_else(eagledb_path, Into::into);
    let (first, second) = (ClusterNode::start(&sharing), ClusterNode::start(&sharing));
    let old = ClusterNode::start_binary(Path::new(&previous), &["--shards", "2"]);
    let cluster = TestCluster { nodes: vec![first, second, old] };
    let call = |node: usize, command: &str| {
        let address = cluster.nodes[node].process.address();
        Connection::open(address, PATIENCE).expect("it listens").text(command)
    };
    let wait = |node, command: &str, expected: &str| {
        let deadline = std::time::Instant::now() + PATIENCE;
        while !call(node, command).contains(expected) {
            assert!(std::time::Instant::now() < deadline, "{command}: {}", call(node, command));
            std::thread::sleep(std::time::Duration::from_millis(25));
        }
    };
    let meet = |at: usize| {
        format!("CLUSTER MEET 127.0.0.1 {} {}", cluster.port(at), cluster.nodes[at].bus_port)
    };
    // The previous release cannot join a cluster that this one has founded.
    [1, 0].into_iter().for_each(|node| wait(node, &meet(2), "OK"));
    assert!(call(0, "ACL SETUSER app on").contains("does not share users"));
    assert_eq!(call(0, "SCRIPT LOAD return(1)"), SHA);
    assert_eq!(call(2, "ACL SETUSER local on"), "OK");

    wait(2, "CLUSTER RESET", "OK");
    wait(0, "ACL SETUSER app on", "OK");
    assert_eq!(call(0, "SCRIPT LOAD return(1)"), SHA);
    wait(1, &format!("SCRIPT EXISTS {SHA}"), "1");
    assert_eq!(call(1, "ACL USERS"), "app default");
    wait(2, &meet(0), "This cluster shares users or scripts");
}

#[test]
#[ignore = "needs redis-cli"]
fn a_change_of_users_outlasts_the_longer_timeout_of_a_silent_primary() {
    // That primary's lease lasts for its own timeout.
    let cluster = TestCluster::start(3, &["--cluster-share-users", "yes"]);
    cluster.nodes[2].set_node_timeout(600_000);
    cluster.create(3);
    cluster.await_voters(3);
    cluster.nodes[0].set_node_timeout(1_000);
    let address = cluster.nodes[0].process.address();
    let mut client = Connection::open(address, PATIENCE).expect("it listens");
    cluster.nodes[2].process.signal("STOP");
    let change = std::thread::spawn(move || client.text("ACL SETUSER app off"));
    std::thread::sleep(std::time::Duration::from_secs(4));
    let is_early = change.is_finished();
    cluster.nodes[2].process.signal("CONT");
    let reply = change.join().expect("a reply");
    assert!(!is_early || reply != "OK");
}

#[test]
#[ignore = "needs redis-cli"]
fn a_change_of_users_waits_for_a_primary_that_was_silent_before() {
    // A node cannot tell whether that primary has renewed its lease with another meanwhile.
    let cluster = TestCluster::start(3, &["--cluster-share-users", "yes"]);
    cluster.create(3);
    cluster.await_voters(3);
    cluster.set_node_timeout(2_000);
    let address = cluster.nodes[1].process.address();
    let mut client = Connection::open(address, PATIENCE).expect("it listens");
    cluster.nodes[2].process.signal("STOP");
    std::thread::sleep(std::time::Duration::from_secs(4));
    let start = std::time::Instant::now();
    let reply = client.text("ACL SETUSER app off");
    let is_early = start.elapsed().as_secs() < 2;
    cluster.nodes[2].process.signal("CONT");
    assert!(!is_early || reply != "OK");
}

#[test]
#[ignore = "needs redis-cli"]
fn an_importing_node_without_a_leader_refuses_flushes_searches_and_proposals() {
    // It owns no slot. A change of the users waits for it only as long as its lease lasts.
    let cluster = TestCluster::start(4, &["--cluster-share-users", "yes"]);
    cluster.create(3);
    cluster.meet(3, 0);
    cluster.await_voters(3);
    let call = |node: &ClusterNode, line: &str| {
        Connection::open(node.process.address(), PATIENCE).expect("it listens").text(line)
    };
    let (source, target) = (&cluster.nodes[0], &cluster.nodes[3]);
    assert_eq!(call(source, "FT.CREATE i SCHEMA t TEXT"), "OK");
    let import = format!("CLUSTER SETSLOT 0 IMPORTING {}", call(source, "CLUSTER MYID"));
    let await_reply = |line: &str, expected: &str| {
        let deadline = std::time::Instant::now() + PATIENCE;
        while !call(target, line).starts_with(expected) {
            assert!(std::time::Instant::now() < deadline, "{line}: {}", call(target, line));
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    };
    await_reply(&import, "OK");
    await_reply("FT.SEARCH i *", "0");
    target.set_node_timeout(1_000);
    cluster.nodes[..3].iter().for_each(|node| node.process.signal("STOP"));
    await_reply("FLUSHALL", "CLUSTERDOWN");
    assert!(call(target, "FT.SEARCH i *").starts_with("CLUSTERDOWN"));
    // It is not proposed, so it cannot commit later.
    assert!(
        call(target, "CLUSTER SETSLOT 0 STABLE")
            .ends_with("has not caught up with the shared users")
    );
}

#[test]
#[ignore = "needs redis-cli"]
fn a_node_without_slots_or_a_leader_loads_no_function_in_a_transaction() {
    // It needs no lease to begin one, and would run the function on the slots that it gets later.
    let cluster = TestCluster::start(4, &["--cluster-share-users", "yes"]);
    cluster.create(3);
    cluster.meet(3, 0);
    cluster.await_voters(3);
    let connect = || Connection::open(cluster.nodes[3].process.address(), PATIENCE).expect("up");
    let exec = |request: Vec<String>| {
        show(&connect().pipeline(&[words("MULTI"), request, words("EXEC")]).expect("a reply"))
    };
    wait_until("confirmed users", || exec(words("CONFIG SET timeout 0")) == "OK");
    cluster.nodes[..3].iter().for_each(|node| node.process.signal("STOP"));
    wait_until("unconfirmed users", || exec(words("CONFIG SET timeout 0")).contains("caught up"));
    let code = "#!lua name=planted\nredis.register_function('f', function() end)";
    let reply = exec([words("FUNCTION LOAD"), vec![code.into()]].concat());
    assert!(reply.contains("has not caught up"), "{reply}");
    assert_eq!(connect().text("FUNCTION LIST"), "");
}
