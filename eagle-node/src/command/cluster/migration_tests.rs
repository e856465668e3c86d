//! Tests of work that is in progress during an atomic slot migration.

use eagle_shard::slot::SlotId;

use super::super::test_node::TestNode;
use crate::config::Config;

#[test]
fn an_index_build_includes_incoming_keys() {
    // Searches find them as soon as the node owns their slot.
    let mut fixture = TestNode::new(2, Config::default());
    let client = fixture.connect(0);
    fixture.hide_slot(Some(SlotId::of(b"b")));
    assert_eq!(fixture.call(client, "HSET b t x"), ":1\r\n");
    assert_eq!(fixture.call(client, "FT.CREATE i SCHEMA t TAG"), "+OK\r\n");
    (0..100).for_each(|_| fixture.tick());
    assert_eq!(fixture.call(client, "FT.SEARCH i * LIMIT 0 0"), "*1\r\n:0\r\n");
    fixture.hide_slot(None);
    assert_eq!(fixture.call(client, "FT.SEARCH i * LIMIT 0 0"), "*1\r\n:1\r\n");
}

#[test]
fn a_freeze_does_not_stop_a_script_halfway() {
    // The script requests its locks before the freeze, and runs during it. One that starts later
    // for another slot cannot write to the frozen one.
    const EVAL: &str = "EVAL redis.call('incr',KEYS[1])return(redis.call('incr','{b}2')) 1";
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, &format!("{EVAL} b")), ":1\r\n");
        fixture.call_nowait(client, &format!("{EVAL} b"));
        fixture.freeze_slot(Some(SlotId::of(b"b")));
        assert_eq!(fixture.read(client), ":2\r\n");
        assert!(fixture.call(client, &format!("{EVAL} f")).contains("non local key"));
    }
}
