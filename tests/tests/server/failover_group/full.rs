//! A group whose nodes are all full can be emptied.

use super::fixture::{LONG_TIMEOUT, TestGroup};

/// Adds strings and members until that is refused. Returns how many of each there are.
fn fill(group: &TestGroup, primary: usize, tag: &str) -> usize {
    let (mut conn, value) = (group.connect(primary), "v".repeat(20_000));
    let script = "redis.call('set',KEYS[1],ARGV[1])return(redis.call('zadd',KEYS[2],1,KEYS[1]))";
    let is_refused = |nth: &usize| {
        let reply = conn.text(&format!("EVAL {script} 2 {tag}{nth} names {value}"));
        assert!(reply == "1" || reply.starts_with("OOM"), "{reply}");
        reply != "1"
    };
    (0..10_000).find(is_refused).expect("it fills up")
}

#[test]
#[ignore = "slow"]
fn a_full_group_is_emptied_without_a_restart_or_a_full_sync() {
    // One shard has all strings. Clients keep writing after the first OOM, and after a failover.
    let limits = ["--pool-size-max", "3mb", "--enable-debug-command", "yes"];
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &limits].concat());
    // The new values are longer, so they cannot all fit, however the log is laid out.
    let (count, value) = (fill(&group, 0, "{a}"), "w".repeat(22_000));
    assert!(count > 140, "{count}");
    for primary in [0, 1] {
        let (mut conn, mut refused) = (group.connect(primary), 0);
        for nth in (0..count).map(|nth| nth * 7 % count) {
            assert!(conn.text(&format!("DEL {{a}}{nth} lock")).parse::<u8>().is_ok());
            for key in [&format!("{{a}}{nth}"), "lock"] {
                refused += usize::from(conn.text(&format!("SET {key} {value}")).starts_with("OOM"));
            }
        }
        assert!(refused > 0);
        assert_eq!(conn.text("WAIT 2 60000"), "2");
        if primary == 0 {
            assert!(conn.text("INFO stats").contains("sync_full:2\r"), "{}", group.logs());
            group.fail_over([0, 1], "PING");
            assert_eq!(group.wait_for_replicas(2), 1);
        }
    }
    let mut conn = group.connect(1);
    assert_eq!(conn.text("ZREMRANGEBYRANK names 1 -1"), (count - 1).to_string());
    for nth in 0..count {
        assert!(conn.text(&format!("DEL {{a}}{nth} names lock")).parse::<u8>().is_ok());
    }
    (0..3).for_each(|node| {
        group.wait_for("no keys", || (group.call(node, "DBSIZE") == "0").then_some(()));
    });
    assert!(fill(&group, 1, "{b}") > count / 10 * 9);
    let digest = conn.text("DEBUG DIGEST");
    (0..3).for_each(|node| group.wait_for_reply(node, "DEBUG DIGEST", &digest));
    assert!(conn.text("INFO stats").contains("sync_full:0\r"), "{}", group.logs());
}
