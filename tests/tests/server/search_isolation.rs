//! Searches beside transactions, of which they must see all or nothing.

use std::{sync::mpsc, thread};

use eagle_tests::process::ServerProcess;

use crate::group_network::{Connection, PATIENCE, info_field, show, words};

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

/// Repeats a query while another client sends the pipelines of `write`. Returns its replies.
fn query_beside(
    (primary, server): (&ServerProcess, &ServerProcess),
    (query, count): (&str, usize),
    write: impl Fn(usize) -> String + Sync,
) -> Vec<String> {
    let (running, ended) = mpsc::channel::<()>();
    let (write, mut writer) = (&write, connect(primary));
    thread::scope(|scope| {
        scope.spawn(move || {
            let is_running = |_: &usize| ended.try_recv() == Err(mpsc::TryRecvError::Empty);
            for nth in (1..).take_while(is_running) {
                let requests = Vec::from_iter(write(nth).split(';').map(words));
                let reply = show(&writer.pipeline(&requests).expect("a reply"));
                assert!(!reply.contains("ERR"), "{reply}");
            }
        });
        let (_running, mut reader) = (running, connect(server));
        Vec::from_iter((0..count).map(|_| reader.text(query)))
    })
}

#[test]
fn an_aggregation_sees_whole_transactions() {
    // A long one takes several steps on a single shard too. Each is counted once.
    const QUERY: &str = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum";
    for (shards, accounts, count) in [("4", 16, 400), ("1", 20_000, 20), ("3", 20_000, 20)] {
        let server = ServerProcess::eagledb(&["--shards", shards]);
        let mut client = connect(&server);
        assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
        client
            .text(&format!("EVAL for\ti=1,{accounts}\tdo\tredis.call('HSET','a:'..i,'n',1)end 0"));
        let replies = query_beside((&server, &server), (QUERY, count), |nth| {
            let (from, to) = (1 + nth % accounts, 1 + nth * 7919 % accounts);
            match nth % 3 {
                0 => format!("RENAME a:{from} a:moved;RENAME a:moved a:{from}"),
                _ => format!("MULTI;HINCRBY a:{from} n -7;HINCRBY a:{to} n 7;EXEC"),
            }
        });
        let wrong = replies.iter().find(|reply| !reply.ends_with(&format!("sum {accounts}")));
        assert_eq!(wrong, None, "on {shards} shards");
        let calls = format!("cmdstat_ft.aggregate:calls={count},");
        assert!(client.text("INFO commandstats").to_lowercase().contains(&calls));
    }
}

#[test]
fn a_query_by_labels_sees_a_whole_write_to_several_series() {
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let (mut client, keys) = (connect(&server), ["a", "b", "c", "d", "e", "f"]);
    for key in keys {
        assert_eq!(client.text(&format!("TS.ADD {key} 0 0 LABELS kind test")), "0");
    }
    let replies = query_beside((&server, &server), ("TS.MGET FILTER kind=test", 400), |nth| {
        format!("TS.MADD {}", keys.map(|key| format!("{key} {nth} {nth}")).join(" "))
    });
    for reply in replies {
        let numbers = Vec::from_iter(reply.split(' ').filter_map(|it| it.parse::<u64>().ok()));
        assert!(numbers.len() == 12 && numbers.iter().all(|it| *it == numbers[0]), "{reply}");
    }
}

#[test]
fn a_search_beside_other_writes_locks_nothing() {
    // Its documents change one at a time, and the transactions change other keys.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut client = connect(&server);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    query_beside((&server, &server), ("FT.SEARCH i *", 200), |nth| {
        format!("HSET a:{} n 1;DEL a:{};MULTI;INCR b;INCR c;EXEC", nth % 9, nth % 7)
    });
    assert_eq!(info_field(&client.text("INFO stats"), "locked_searches"), "0");
}

#[test]
fn a_search_on_a_replica_locks_only_beside_the_transactions_of_its_primary() {
    // A replica runs each batch of separate writes as a transaction too.
    const QUERY: &str = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum";
    let primary = ServerProcess::eagledb(&["--shards", "4"]);
    let source = format!("127.0.0.1 {}", primary.address().port());
    let replica = ServerProcess::eagledb(&["--shards", "3", "--replicaof", &source]);
    let mut client = connect(&primary);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    client.text("EVAL for\ti=0,4999\tdo\tredis.call('HSET','a:'..i,'n',1)end 0");
    assert_eq!(client.text("WAIT 1 0"), "1");
    query_beside((&primary, &replica), (QUERY, 20), |nth| format!("HSET a:{} n 1", nth % 5000));
    assert_eq!(info_field(&connect(&replica).text("INFO stats"), "locked_searches"), "0");

    let replies = query_beside((&primary, &replica), (QUERY, 40), |nth| {
        let (from, to) = (nth % 5000, nth * 7919 % 5000);
        format!("MULTI;HINCRBY a:{from} n -7;HINCRBY a:{to} n 7;EXEC;HSET b n 1")
    });
    assert_eq!(replies.iter().find(|reply| !reply.ends_with("sum 5000")), None);
}

#[test]
fn a_search_on_a_replica_sees_a_whole_swap_of_databases() {
    // The swap follows a batch of separate writes, but is no part of it.
    const QUERY: &str = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum";
    let primary = ServerProcess::eagledb(&["--shards", "4"]);
    let source = format!("127.0.0.1 {}", primary.address().port());
    let replica = ServerProcess::eagledb(&["--shards", "4", "--replicaof", &source]);
    let mut client = connect(&primary);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    for n in [1, 1000] {
        client.text(&format!("EVAL for\ti=1,50\tdo\tredis.call('HSET','a:'..i,'n',{n})end 0"));
        assert_eq!(client.text("SWAPDB 0 1"), "OK");
    }
    assert_eq!(client.text("WAIT 1 0"), "1");
    let swap = |_| "SET x 1;SWAPDB 0 1;WAIT 1 0".to_owned();
    let replies = query_beside((&primary, &replica), (QUERY, 1000), swap);
    let is_whole = |reply: &&String| reply.ends_with("sum 50") || reply.ends_with("sum 50000");
    assert_eq!(replies.iter().find(|reply| !is_whole(reply)), None);
}
