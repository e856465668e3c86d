//! What the primary of a group does while only its own disk would have a write.

use super::fixture::{LONG_TIMEOUT, TestGroup};
use crate::group_network::{show, words};

#[test]
fn a_group_of_three_refuses_writes_without_a_replica() {
    // The replicas are full, and still vote. The error names the directive that allows it.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    for node in [1, 2] {
        assert_eq!(group.call(node, "CONFIG SET pool-size-max 1mb"), "OK");
    }
    let value = "v".repeat(100_000);
    assert_eq!(group.call(0, "CONFIG SET notify-keyspace-events E$"), "OK");
    let mut subscriber = group.connect(0);
    subscriber.call("SUBSCRIBE __keyevent@0__:set");
    let mut replies = Vec::new();
    let refusal = group.wait_for("a refusal", || {
        // A client that has blocked since gets no reply to its write either.
        let (mut client, key) = (group.connect(0), format!("key:{}", replies.len()));
        client.send(&[["SET", &key, &value], ["BLPOP", "none", "0"]]);
        replies.push(client.reply().map(|reply| show(&reply)));
        replies.pop_if(|it| it.as_ref().is_some_and(|it| it.starts_with("NOREPLICAS")))?
    });
    assert_eq!(replies.last(), Some(&None), "the last write has waited in vain");
    // The subscriber is closed too, and has heard only of acknowledged writes.
    let heard = std::iter::from_fn(|| subscriber.reply()).count();
    assert!(heard < replies.len(), "{heard} events of {replies:?}");
    assert!(refusal.contains("single-copy-writes yes"), "{refusal}");
    // Neither reads nor the snapshot for a replica may wait for the last writes.
    group.wait_for("a read", || group.call(0, "DBSIZE").parse::<u32>().ok());
    group.wait_for_reply(0, "EXISTS other", "0");
    assert_eq!(group.call(0, "CONFIG SET single-copy-writes yes"), "OK");
    group.wait_for_reply(0, "SET other 1", "OK");
}

#[test]
fn a_primary_without_its_only_replica_syncs_each_write() {
    // So a sync that fails keeps the reply back, although `sync no` would never ask for one.
    let options = ["--pool", "file", "--sync", "no", "--enable-debug-command", "yes"];
    let mut group = TestGroup::new(&[&LONG_TIMEOUT[..], &options].concat(), None);
    group.options[2].extend(words("--cluster-witness yes"));
    (0..3).for_each(|node| group.start(node));
    group.wait_for_replicas(1);
    group.wait_for_voters();
    group.stop(1, "KILL");
    assert_eq!(group.call(0, "SET k before"), "OK");
    assert_eq!(group.call(0, "DEBUG STORAGE FAIL-SYNC 5"), "OK");
    assert_ne!(group.call(0, "SET k after"), "OK");
}
