//! Who may join, leave or change a failover group: by its password, and by `cluster-secret`.

use std::{fs, sync::Arc, thread};

use eagle_node::acl::password::PasswordHash;
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    is_long,
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tempfile::TempDir;

use super::fixture::{LONG_TIMEOUT, TestGroup, words};
use crate::group_network::info_field;

/// A group without a secret, whose nodes have these options.
fn form(options: &str, login: &'static str) -> TestGroup {
    let options = Vec::from_iter(LONG_TIMEOUT.into_iter().chain(options.split(' ')));
    let mut group = TestGroup::new(&options, None);
    (group.secret, group.network.login) = ("", Some(login));
    (0..3).for_each(|node| group.start(node));
    group.wait_for_replicas(2);
    group.wait_for_voters();
    group
}

/// Starts a witness that tries to join through a node.
fn start_witness(group: &TestGroup, seed: usize, options: &str) -> ServerProcess {
    let (seed, dir) = (group.network.nodes[seed], Arc::new(TempDir::new().expect("a directory")));
    let line = format!(
        "--shards 1 --failover-group main --cluster-witness yes --cluster-join {seed} {options}"
    );
    let args = Vec::from_iter(line.split_whitespace());
    ServerProcess::spawn_at(&eagledb_path(), &dir, free_port(), &[], &args)
}

#[track_caller]
fn assert_refused(group: &TestGroup, seed: usize, options: &str, reason: &str) {
    let node = start_witness(group, seed, options);
    assert!(node.wait_for_log(&format!("has failed: the node there {reason}")), "{}", node.log());
    assert!(!group.status(seed).contains(&format!(":{}", node.port())));
}

#[track_caller]
fn assert_joins(group: &TestGroup, seed: usize, options: &str) -> ServerProcess {
    let node = start_witness(group, seed, options);
    let address = format!(":{}", node.port());
    group.wait_for("the join", || group.status(seed).contains(&address).then_some(()));
    node
}

/// Runs `eagle-node cluster` for the node with this client port.
fn run_tool(action: &str, port: u16, options: &str) -> (i32, String) {
    let line = format!("cluster {action} --port {port} {options}");
    run_eagledb(&Vec::from_iter(line.split_whitespace()))
}

const NEEDS_PASSWORD: &str = "has no cluster-secret, and needs the current password";

#[test]
fn only_the_password_of_an_admin_admits_a_node_or_a_subcommand() {
    // A hash, or the password of another user, does not. The audit trail has each attempt.
    let group = form("--requirepass pw --user app on >app ~* +@all -@admin", "AUTH default pw");
    let hash = PasswordHash::from_password(b"pw");
    for options in [
        "",
        "--requirepass other",
        "--user own on >own ~* +@all",
        "--masteruser app --masterauth app",
        "--cluster-secret pw",
        &format!("--user default on #{hash} ~* +@all"),
        &format!("--requirepass {hash}"),
    ] {
        assert_refused(&group, 0, options, NEEDS_PASSWORD);
    }
    let witness = assert_joins(&group, 0, "--masterauth pw");
    group.wait_for("its users", || (run_tool("status", witness.port(), "").0 == 2).then_some(()));
    for options in ["", "-a other", "--user app -a app"] {
        let (code, text) = run_tool("leave", witness.port(), options);
        assert!(code == 2 && text.contains(NEEDS_PASSWORD), "{text}");
    }
    group.wait_for("the leave", || {
        (run_tool("leave", witness.port(), "-a pw").0 == 0).then_some(())
    });

    let is_logged = |log: String, user: &str, rest: &str| {
        log.lines().any(|line| line.contains(&format!("audit user={user} ")) && line.contains(rest))
    };
    group.wait_for("the audit lines", || {
        let by_port = "via=cluster-port outcome=ok action=";
        (is_logged(group.log(0), "(none)", "via=cluster-port outcome=denied error=WRONGPASS")
            && is_logged(group.log(0), "default", &format!("{by_port}\"JOIN "))
            && is_logged(witness.log(), "default", &format!("{by_port}\"LEAVE\"")))
        .then_some(())
    });
}

#[test]
fn a_password_in_the_acl_file_forms_and_protects_a_group() {
    // The default user is open, but may only ping.
    let dir = TempDir::new().expect("a directory");
    let path = dir.path().join("users.acl");
    let users = "user default on nopass +ping\r\nuser ops on >pw ~* &* +@all\r\n";
    fs::write(&path, users).expect("a file");
    let group = form(&format!("--aclfile {}", path.display()), "AUTH ops pw");
    assert_refused(&group, 0, "", NEEDS_PASSWORD);
    let options = format!("--failover-group main --aclfile {}", path.display());
    assert_eq!(run_tool("status", group.network.nodes[0].port(), &options).0, 0);
}

#[test]
fn members_need_no_password_and_an_old_one_admits_nobody() {
    // All passwords change, and no configuration has the new ones.
    let mut group = form("--requirepass old --user ops on >pw ~* &* +@all", "AUTH ops pw");
    let primary = group.wait_for_replicas(2);
    let [next, absent] = [1, 2].map(|distance| (primary + distance) % 3);
    // It misses the change, and has no valid password when it returns.
    group.stop(absent, "KILL");
    for change in ["CONFIG SET requirepass new", "ACL SETUSER ops resetpass >pw2"] {
        assert_eq!(group.call(primary, change), "OK");
    }
    group.network.login = Some("AUTH ops pw2");
    group.start(absent);
    group.wait_for_replicas(2);
    group.fail_over([primary, next], "AUTH ops pw2");
    group.wait_for_replicas(2);
    assert_eq!(group.on_primary("SET key value"), (next, "OK".to_owned()));
    group.wait_for_reply(absent, "GET key", "value");
    assert_refused(&group, absent, "--requirepass old", NEEDS_PASSWORD);
    assert_joins(&group, absent, "--requirepass new");
}

#[test]
fn a_node_that_is_behind_takes_no_change_for_a_password_that_may_be_old() {
    // It has missed the change, and has no majority to learn of it. Its status has no users.
    let mut group = form("--requirepass old", "AUTH default old");
    let primary = group.wait_for_replicas(2);
    let [other, stale] = [1, 2].map(|distance| (primary + distance) % 3);
    group.stop(stale, "KILL");
    assert_eq!(group.call(primary, "CONFIG SET requirepass new"), "OK");
    [primary, other].into_iter().for_each(|node| group.stop(node, "KILL"));
    group.start(stale);
    let port = group.network.nodes[stale].port();
    let (code, text) = run_tool("leave", port, "-a old");
    assert!(code == 1 && text.contains("has not caught up"), "{text}");
    let hash = PasswordHash::from_password(b"old").to_string();
    let status = run_tool("status --json", port, "-a old").1;
    assert!(status.contains("\"topology\"") && !status.contains(&hash), "{status}");
}

#[test]
fn a_replica_without_a_change_of_users_gets_no_later_write() {
    // It cannot write its state file, and so keeps the old password. Its link has no fault.
    let mut group = form("--requirepass old --pool none", "AUTH default old");
    let primary = group.wait_for_replicas(2);
    let [other, stale] = [1, 2].map(|distance| (primary + distance) % 3);
    let pid = Pid::from_raw(group.pid(stale) as i32);
    let limit_files = |current| {
        prlimit(pid, Resource::Fsize, Rlimit { current, maximum: None }).expect("it is ours");
    };
    group.call(primary, "ACL SETUSER probe on nopass +ping");
    let [mut with_old_password, mut tracker, mut early, mut delayed] =
        [(); 4].map(|()| group.connect(stale));
    // Both have logged in before the change, but only one has also subscribed by then.
    assert_eq!(early.text("SUBSCRIBE news"), "subscribe news 1");
    let full_syncs = info_field(&group.call(primary, "INFO stats"), "sync_full").to_owned();
    limit_files(Some(1));
    assert_eq!(group.call(primary, "CONFIG SET requirepass new"), "OK");
    group.network.login = Some("AUTH default new");
    thread::scope(|scope| {
        let write = scope.spawn(|| group.call(primary, "SET later secret"));
        group.wait_for_reply(other, "GET later", "secret");
        let lines = ["AUTH old", "GET later", "SYNC"];
        let replies = lines.map(|line| with_old_password.text(line));
        // It hides behind another user.
        let started = ["AUTH old", "CLIENT TRACKING ON BCAST", "AUTH probe any"]
            .map(|line| tracker.text(line));
        assert_eq!(delayed.text("SUBSCRIBE news"), "subscribe news 1");
        limit_files(None);
        assert_eq!(started, ["OK"; 3]);
        assert!(replies[0] == "OK" && replies[1] != "secret", "{replies:?}");
        assert!(replies[2].starts_with("NOMASTERLINK"), "{replies:?}");
        assert_eq!(write.join().expect("a reply"), "OK");
    });
    assert_eq!(group.call(stale, "GET later"), "secret");
    assert!([with_old_password, tracker, delayed].iter_mut().all(|it| it.call("PING").is_none()));
    assert_eq!(early.text("PING"), "pong ");
    assert_eq!(info_field(&group.call(primary, "INFO stats"), "sync_full"), full_syncs);
}

#[test]
fn a_primary_whose_users_may_be_outdated_takes_no_new_replica() {
    // Its lease outlasts the confirmation of its users.
    let group = form("--requirepass old", "AUTH default old");
    let primary = group.wait_for_replicas(2);
    let others = [1, 2].map(|distance| (primary + distance) % 3);
    others.into_iter().for_each(|node| group.signal(node, "STOP"));
    group.wait_for_reply(primary, "CONFIG SET masterauth own", "has not caught up");
    let reply = group.call(primary, "PSYNC ? -1");
    others.into_iter().for_each(|node| group.signal(node, "CONT"));
    assert!(reply.starts_with("NOMASTERLINK"), "{reply}");
}

#[test]
fn a_deleted_user_hears_nothing_while_its_script_runs() {
    // The script locks only its own key, so that others are served.
    let server = ServerProcess::eagledb(&["--shards", "4", "--busy-reply-threshold", "1"]);
    let [mut admin, mut app] = [(); 2].map(|()| RawClient::connect(server.address()));
    admin.call(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all"]);
    app.call(&["HELLO", "3", "AUTH", "app", "pw"]);
    app.call(&["SUBSCRIBE", "news"]);
    app.send(&[b"EVAL_RO", b"while true do end", b"1", b"unused"]);
    wait_until("the script runs", || {
        text(&admin.call(&["CLIENT", "LIST"])).contains("cmd=eval_ro")
    });
    assert_eq!(admin.call(&["ACL", "DELUSER", "app"]), RespValue::Integer(1));
    assert_eq!(admin.call(&["PUBLISH", "news", "secret"]), RespValue::Integer(1));
    wait_until("the script is killed", || text(&admin.call(&["SCRIPT", "KILL"])) == "OK");
    assert!(text(&app.reply().expect("a reply")).contains("killed") && app.reply().is_err());
}

#[test]
fn the_secret_is_added_and_changed_node_by_node() {
    let mut group = form("--requirepass pw", "AUTH default pw");
    for node in 0..3 {
        group.wait_for_reply(node, "CONFIG SET cluster-secret first", "OK");
        assert_eq!(group.on_primary(&format!("SET added {node}")).1, "OK");
    }
    group.secret = "first";
    assert_refused(&group, 0, "--requirepass pw", "has another cluster-secret");
    // In a rolling restart, the nodes have different secrets.
    group.secret = "second";
    for node in 0..3 {
        group.stop(node, "TERM");
        group.start(node);
        group.wait_for_replicas(2);
    }
    assert_eq!(group.on_primary("GET added").1, "2");
    assert_refused(&group, 0, "--cluster-secret first", "has another cluster-secret");
    assert_joins(&group, 0, "--cluster-secret second");
}

#[test]
fn a_removed_node_learns_of_it_without_the_password() {
    // It is forgotten while it is down, and the password changes.
    let group = form("--requirepass old --user ops on >pw ~* &* +@all", "AUTH ops pw");
    let mut witness = assert_joins(&group, 0, "--requirepass old");
    assert!(witness.wait_for_log("is now in a cluster of 4 nodes"));
    let (dir, port) = (witness.dir_handle(), witness.port());
    let status = run_tool("status --json", port, "-a old").1;
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    ServerProcess::kill_all([&mut witness]);
    let forget = format!("CLUSTER FORGET {}", status["node"].as_str().expect("an ID"));
    for change in [&forget, "CONFIG SET requirepass new"] {
        group.wait_for_reply(0, change, "OK");
    }
    let args = "--shards 1 --failover-group main --cluster-witness yes --requirepass old";
    let args = Vec::from_iter(args.split(' '));
    let witness = ServerProcess::spawn_at(&eagledb_path(), &dir, port, &[], &args);
    assert!(witness.wait_for_log("is now in a cluster of 1 nodes"), "{}", witness.log());
}

#[test]
fn no_node_founds_a_group_beside_one_with_which_it_cannot_authenticate() {
    // A member returns with its data, but without `nodes.conf` and the password. First its seed
    // refuses it. Then it is empty and its own seed, and refuses the members' heartbeats.
    const DENIAL: &str = "founds no failover group, because it cannot authenticate";
    let mut group = form("--requirepass pw", "AUTH default pw");
    let primary = group.wait_for_replicas(2);
    let lost = (primary + 1) % 3;
    assert_eq!(group.call(primary, "SET key value"), "OK");
    for seed in [primary, lost] {
        group.stop(lost, "KILL");
        match seed == lost {
            true => group.lose_disk(lost),
            false => fs::remove_file(group.dirs[lost].path().join("nodes.conf")).expect("a file"),
        }
        let (seed, before) = (group.network.nodes[seed], group.log(lost).len());
        let options =
            format!("--shards 2 --failover-group main --requirepass other --cluster-join {seed}");
        assert!(group.try_start(lost, &words(&options)));
        let log = || group.log(lost).split_off(before);
        group.wait_for("the denial", || log().contains(DENIAL).then_some(()));
        // It remembers that while the others are silent, for longer than a request may take.
        let others = [1, 2].map(|distance| (lost + distance) % 3);
        others.iter().for_each(|node| group.signal(*node, "STOP"));
        std::thread::sleep(std::time::Duration::from_secs(if is_long() { 8 } else { 3 }));
        others.iter().for_each(|node| group.signal(*node, "CONT"));
        assert!(!log().contains("founds the failover group"), "{}", log());
    }
}

#[test]
fn a_node_catches_up_through_members_that_it_does_not_know() {
    // Two nodes join while it is down. They need its vote once all that it knows have failed.
    let mut group = form("--requirepass pw", "AUTH default pw");
    let primary = group.wait_for_replicas(2);
    let [other, absent] = [1, 2].map(|distance| (primary + distance) % 3);
    group.stop(absent, "KILL");
    let witnesses = [(); 2].map(|()| assert_joins(&group, primary, "--requirepass pw"));
    let status = |node: &ServerProcess| run_tool("status", node.port(), "-a pw").1;
    let all_vote = |node: &ServerProcess| status(node).matches(" votes ").count() == 5;
    group.wait_for("five voters", || witnesses.iter().all(all_vote).then_some(()));
    // The change of voters has two steps. A later entry commits only after both.
    group.wait_for_reply(primary, "ACL SETUSER late on >late +ping", "OK");
    [primary, other].into_iter().for_each(|node| group.stop(node, "KILL"));
    group.start(absent);
    group.wait_for_reply(absent, "ACL USERS", "late");
}

#[test]
fn a_node_with_data_founds_a_group_with_nodes_that_have_only_masterauth() {
    // They can prove that they know its password, although they demand none themselves.
    let mut group = TestGroup::new(&[&LONG_TIMEOUT[..], &["--masterauth", "pw"]].concat(), None);
    (group.secret, group.network.login) = ("", Some("AUTH default pw"));
    assert!(group.try_start(0, &words("--shards 2 --requirepass pw")));
    group.wait_for_reply(0, "SET key value", "OK");
    group.stop(0, "TERM");
    group.options[0].extend(words("--requirepass pw"));
    [1, 2, 0].into_iter().for_each(|node| group.start(node));
    assert_eq!(group.wait_for_replicas(2), 0);
}

#[test]
fn a_forgotten_replica_gets_no_more_writes() {
    // It is stopped, so it does not leave by itself.
    let group = form("--requirepass pw", "AUTH default pw");
    let primary = group.wait_for_replicas(2);
    let replica = (primary + 1) % 3;
    let status = run_tool("status --json", group.network.nodes[replica].port(), "-a pw").1;
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    group.signal(replica, "STOP");
    let forget = format!("CLUSTER FORGET {}", status["node"].as_str().expect("an ID"));
    group.wait_for_reply(primary, &forget, "OK");
    group.wait_for_reply(primary, "INFO replication", "connected_slaves:1");
}
