//! Copies of a group's folders, and new nodes at its addresses, leave it alone.

use eagle_tests::process::run_eagledb;

use super::fixture::{LONG_TIMEOUT, TestGroup};
use crate::backup::fixture::copy_dir;

/// A stopped group with one key, and copies of its folders for other addresses.
fn copy_group(names: [&str; 2]) -> [TestGroup; 2] {
    let [own, other] = names.map(|name| [LONG_TIMEOUT, ["--deployment-name", name]].concat());
    let (mut live, copy) = (TestGroup::formed(&own), TestGroup::new(&other, None));
    assert_eq!(live.on_primary("SET kept 1").1, "OK");
    live.kill_all();
    (0..3).for_each(|node| copy_dir(live.dirs[node].path(), copy.dirs[node].path()));
    [live, copy]
}

/// Checks that the group has its own nodes, and its key.
fn assert_unharmed(live: &TestGroup) {
    let status = live.status(live.wait_for_replicas(2));
    for (node, address) in live.network.nodes.iter().enumerate() {
        assert!(status.contains(&address.to_string()), "{status}");
        assert!(live.call(node, "INFO keyspace").contains("keys=1,"));
    }
}

#[test]
fn copies_without_a_name_are_refused_until_one_is_detached() {
    // That one was a replica. The others join it with empty folders.
    let [mut live, mut copy] = copy_group(["", ""]);
    live.start_all();
    live.wait_for_replicas(2);
    live.wait_for_voters();
    copy.start_all();
    for node in 0..3 {
        copy.wait_for("a refusal", || copy.log(node).contains("the same node ID").then_some(()));
    }
    let dir = copy.dirs[1].path().display().to_string();
    assert_eq!(run_eagledb(&["cluster", "detach", "--dir", &dir]).0, 2, "it is running");
    copy.kill_all();
    assert_eq!(run_eagledb(&["cluster", "detach", "--dir", &dir]).0, 0);
    [0, 2].into_iter().for_each(|node| copy.lose_disk(node));
    copy.start_all();
    copy.wait_for_replicas(2);
    assert_eq!(copy.on_primary("GET kept").1, "1");
    assert_eq!(copy.on_primary("FLUSHALL").1, "OK");
    assert_unharmed(&live);
}

#[test]
fn a_copy_with_another_name_does_not_replace_a_node_that_is_down() {
    // Without names it would pass for that node at a new address.
    let [mut live, mut copy] = copy_group(["shop", "staging"]);
    (0..2).for_each(|node| live.start(node));
    copy.start(2);
    copy.wait_for("a refusal", || copy.log(2).contains("another deployment-name").then_some(()));
    assert!(live.call(0, "REPLCONF eagle-data-set staging").contains("another deployment-name"));
    live.start(2);
    assert_unharmed(&live);
}

#[test]
fn a_new_group_ignores_heartbeats_for_an_earlier_node_at_its_address() {
    // Its new replicas also report no flush.
    let (mut old, mut new) =
        (TestGroup::formed(&LONG_TIMEOUT), TestGroup::new(&LONG_TIMEOUT, None));
    assert_eq!(old.on_primary("SET job 1"), (0, "OK".to_owned()));
    old.stop(2, "TERM");
    new.network.nodes[0] = old.network.nodes[2];
    new.start(0);
    new.wait_for("its seeds", || new.log(0).contains("does not form without").then_some(()));
    (1..3).for_each(|node| new.start(node));
    new.wait_for_replicas(2);
    for node in 0..3 {
        let report = new.call(node, "INFO keyspace commandstats") + &new.log(node).to_lowercase();
        assert!(!report.contains("db0:") && !report.contains("flushall"), "{report}");
    }
}
