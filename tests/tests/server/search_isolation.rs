//! Searches beside writes. They must see a state that has existed.

use std::{sync::mpsc, thread};

use eagle_tests::{process::ServerProcess, wait::wait_until};

use crate::group_network::{Connection, PATIENCE, info_field, show, words};

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

fn write_waits(server: &ServerProcess) -> String {
    info_field(&connect(server).text("INFO stats"), "search_write_waits").to_owned()
}

/// The words of a reply that are numbers.
fn numbers(reply: &str) -> Vec<u64> {
    reply.split(' ').filter_map(|word| word.parse().ok()).collect()
}

/// Repeats a query while another client sends the pipelines of `write`. Returns its replies.
fn query_beside(
    servers: (&ServerProcess, &ServerProcess),
    (query, count): (&str, usize),
    write: impl Fn(usize) -> String + Sync,
) -> Vec<String> {
    read_beside(servers, (|reader| reader.text(query), count), write)
}

/// The same for a function that reads.
fn read_beside(
    (primary, server): (&ServerProcess, &ServerProcess),
    (read, count): (impl Fn(&mut Connection) -> String, usize),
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
        Vec::from_iter((0..count).map(|_| read(&mut reader)))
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
        let numbers = numbers(&reply);
        assert!(numbers.len() == 12 && numbers.iter().all(|it| *it == numbers[0]), "{reply}");
    }
}

#[test]
fn a_query_sees_no_write_without_the_earlier_ones() {
    // Each pipeline raises the keys by one, in the order of their names.
    let keys = ["a", "b", "c", "d", "e", "f"];
    for (query, create, write) in [
        ("FT.SEARCH i * SORTBY t RETURN 1 n", "HSET @ t @ n 0", "HSET @ n #"),
        ("TS.MGET FILTER kind=test", "TS.ADD @ 0 0 LABELS kind test", "TS.ADD @ # #"),
    ] {
        let server = ServerProcess::eagledb(&["--shards", "4", "--pipeline-order", "strict"]);
        let mut client = connect(&server);
        assert_eq!(client.text("FT.CREATE i SCHEMA t TAG SORTABLE n NUMERIC"), "OK");
        keys.iter().for_each(|key| _ = client.text(&create.replace('@', key)));
        let replies = query_beside((&server, &server), (query, 1000), |nth| {
            keys.map(|key| write.replace('@', key).replace('#', &nth.to_string())).join(";")
        });
        for reply in replies {
            let values = &numbers(&reply)[usize::from(query.starts_with("FT"))..];
            let has_existed = values.len() >= keys.len()
                && values.is_sorted_by(|a, b| a >= b)
                && values[0] <= values[values.len() - 1] + 1;
            assert!(has_existed, "{reply}");
        }
    }
}

#[test]
fn a_read_of_a_cursor_sees_whole_transactions() {
    // Each gives all documents the same number. The read returns the second half of them.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut client = connect(&server);
    assert_eq!(client.text("FT.CREATE i SCHEMA t TAG"), "OK");
    let write = |nth| format!("EVAL for\ti=1,16\tdo\tredis.call('HSET',i,'n',ARGV[1])end 0 {nth}");
    client.text(&write(0));
    let read = |reader: &mut Connection| {
        let first = reader.text("FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 8");
        reader.text(&format!("FT.CURSOR READ i {}", numbers(&first).pop().expect("a cursor")))
    };
    for reply in read_beside((&server, &server), (read, 400), write) {
        let values = &numbers(&reply)[1..9];
        assert!(values.iter().all(|value| *value == values[0]), "{reply}");
    }
}

#[test]
fn writes_to_other_data_wait_for_no_search() {
    // They change the documents of another index, series, and keys of other types.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut client = connect(&server);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    assert_eq!(client.text("FT.CREATE j PREFIX 1 b: SCHEMA n NUMERIC"), "OK");
    query_beside((&server, &server), ("FT.SEARCH i *", 400), |nth| {
        format!("HSET b:1 n 1;DEL b:1;TS.ADD t {nth} 1;INCR a:n;MULTI;INCR b;INCR c;EXEC")
    });
    assert_eq!(write_waits(&server), "0");
}

#[test]
fn a_search_whose_client_has_left_stops_no_writer() {
    // Its client is killed, or closes the connection.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut client = connect(&server);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    client.text("EVAL for\ti=1,20000\tdo\tredis.call('HSET','a:'..i,'n',i)end 0");
    for is_killed in [true, false].repeat(5) {
        let mut reader = connect(&server);
        let id = reader.text("CLIENT ID");
        reader.send(&[words("FT.AGGREGATE i * LOAD * GROUPBY 1 @n REDUCE COUNT 0 TIMEOUT 0")]);
        if is_killed {
            assert_eq!(client.text(&format!("CLIENT KILL ID {id}")), "1");
        }
        drop(reader);
        assert_eq!(client.text("HSET a:1 n 1"), "0");
    }
    wait_until("a write that does not wait", || {
        let before = write_waits(&server);
        client.text("HSET a:1 n 1") == "0" && write_waits(&server) == before
    });
}

#[test]
fn a_search_on_a_replica_delays_only_the_writes_to_its_documents() {
    // A replica runs each batch of its primary's writes as a transaction.
    const QUERY: &str = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum";
    let primary = ServerProcess::eagledb(&["--shards", "4"]);
    let source = format!("127.0.0.1 {}", primary.address().port());
    let replica = ServerProcess::eagledb(&["--shards", "3", "--replicaof", &source]);
    let mut client = connect(&primary);
    assert_eq!(client.text("FT.CREATE i PREFIX 1 a: SCHEMA n NUMERIC"), "OK");
    client.text("EVAL for\ti=0,4999\tdo\tredis.call('HSET','a:'..i,'n',1)end 0");
    assert_eq!(client.text("WAIT 1 0"), "1");
    query_beside((&primary, &replica), (QUERY, 20), |nth| format!("HSET b:{} n 1", nth % 5000));
    assert_eq!(write_waits(&replica), "0");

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
