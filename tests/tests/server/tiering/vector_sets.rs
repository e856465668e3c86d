//! The graph of a vector set through compaction, tiering and restarts.

use std::ops::Range;

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, wait::wait_until};
use fastrand::Rng;

use super::{TieredServer, assert_no_stalls, write_all};

fn vector(rng: &mut Rng) -> String {
    (0..6).fold("VALUES 6".into(), |all, _| format!("{all} {}", rng.i8(..)))
}

/// A tenth of the elements have the same vector.
fn add(server: &mut TieredServer, names: Range<u32>, rng: &mut Rng) {
    let add = |name| {
        let vector = if name % 10 == 0 { vector(&mut Rng::with_seed(0)) } else { vector(rng) };
        format!("VADD set {vector} {name} M 8 EF 30 SETATTR {{\"n\":{name},\"x\":\"{name:0600}\"}}")
    };
    write_all(&mut server.conn, names.map(add));
}

fn items(server: &mut TieredServer, line: &str) -> Vec<RespValue> {
    match server.call(line) {
        RespValue::Array(items) => items,
        other => panic!("{line}: {}", text(&other)),
    }
}

fn await_graph(server: &mut TieredServer) {
    let max_level = |server: &mut TieredServer| items(server, "VINFO set").swap_remove(11);
    wait_until("the set has its graph", || max_level(server) != RespValue::Integer(0));
}

/// The graph has exactly the elements of the set, and finds nearly all of the nearest.
fn check(server: &mut TieredServer, what: &str) {
    await_graph(server);
    let mut all = items(server, "VSIM set ELE 1999 COUNT 9999 TRUTH");
    all.sort_by_key(text);
    assert!(all == items(server, "VRANGE set - +"), "{what}");
    let mut found = 0;
    for (seed, filter) in (0..10).zip(["", " FILTER .n%3==0"].repeat(5)) {
        let search = format!("VSIM set {} EF 50{filter}", vector(&mut Rng::with_seed(seed)));
        let exact = items(server, &format!("{search} TRUTH"));
        found += items(server, &search).iter().filter(|name| exact.contains(name)).count();
    }
    assert!(found > 90, "{what}: {found} of 100");
    assert_no_stalls(&mut server.conn);
}

#[test]
fn a_graph_follows_its_elements_and_is_saved() {
    // The file of the first shutdown is outdated at the second start, and has removed elements.
    for tiering in ["no", "yes"] {
        let options =
            format!("--shards 1 --tiering {tiering} --checkpoint-bytes 0 --shutdown-timeout 3600");
        let (mut server, mut rng) = (TieredServer::start(&options), Rng::with_seed(1));
        add(&mut server, 0..2100, &mut rng);
        let links = |server: &mut TieredServer| {
            [1, 777, 2099].map(|name| items(server, &format!("VLINKS set {name}")))
        };
        let before = links(&mut server);
        server.restart("TERM");
        check(&mut server, "a restart");
        assert_eq!(links(&mut server), before);

        write_all(&mut server.conn, (0..400).map(|name| format!("VREM set {name}")));
        add(&mut server, 300..600, &mut rng);
        write_all(
            &mut server.conn,
            (600..1900).map(|name| format!("VSETATTR set {name} {{\"n\":{name}}}")),
        );
        check(&mut server, "changes");
        server.restart("KILL");
        server.expect_ok("CONFIG SET tiering yes");
        server.expect_ok("DEBUG COLD ALL");
        add(&mut server, 2000..2200, &mut rng);
        check(&mut server, "a crash");
    }
}
