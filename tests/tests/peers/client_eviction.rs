//! Compares `maxmemory-clients` with a real Redis: the same clients are evicted.

use std::{io::Read, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    process::ServerProcess,
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

/// A client with an incomplete request of `mb` MiB.
fn heavy_client(process: &ServerProcess, mb: usize, no_evict: bool) -> RawClient {
    let mut conn = RawClient::connect(process.address());
    if no_evict {
        assert_eq!(conn.call(&["CLIENT", "NO-EVICT", "ON"]), ok());
    }
    let bytes = mb << 20;
    conn.write(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n").as_bytes()).expect("written");
    conn.write(&vec![b'x'; bytes - 1]).expect("written");
    conn
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

/// The memory of all other clients, from `CLIENT LIST`.
fn clients_memory(operator: &mut RawClient) -> usize {
    let RespValue::Bulk(list) = operator.call(&["CLIENT", "LIST"]) else { panic!("a list") };
    let list = String::from_utf8(list).expect("text");
    let others = list.lines().filter(|line| !line.contains("cmd=client|list"));
    let memory = others.map(|line| {
        let field = line.split(' ').find_map(|field| field.strip_prefix("tot-mem="));
        field.expect("a field").parse::<usize>().expect("a number")
    });
    memory.sum()
}

fn evicted(operator: &mut RawClient) -> String {
    let RespValue::Bulk(info) = operator.call(&["INFO", "stats"]) else { panic!("a text") };
    let info = String::from_utf8(info).expect("text");
    info.lines().find_map(|line| line.strip_prefix("evicted_clients:")).expect("a field").to_owned()
}

/// Whether the server closes a connection within the timeout.
fn is_closed(conn: &RawClient, timeout: Duration) -> bool {
    let mut stream = conn.stream().try_clone().expect("a socket can be shared");
    stream.set_read_timeout(Some(timeout)).expect("a timeout");
    match stream.read(&mut [0]) {
        Ok(0) => true,
        Ok(_) => panic!("nobody replies to half a request"),
        Err(error) => {
            !matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
        }
    }
}

/// For each limit, which clients were evicted, and the value of `evicted_clients`.
fn run_scenario(process: &ServerProcess) -> Vec<(Vec<bool>, String)> {
    let mut operator = RawClient::connect(process.address());
    assert_eq!(operator.call(&["CLIENT", "NO-EVICT", "ON"]), ok());
    let sizes = [(1, false), (4, false), (16, false), (1, false), (8, true)];
    let clients: Vec<RawClient> =
        sizes.into_iter().map(|(mb, no_evict)| heavy_client(process, mb, no_evict)).collect();
    wait_until("all requests have arrived", || clients_memory(&mut operator) >= 30 << 20);
    let mut seen = Vec::new();
    for (limit, expected) in
        [("0", 0), ("1gb", 0), ("30%", 0), ("less", 1), ("less", 2), ("1mb", 4)]
    {
        // Memory use per request differs between servers, so set the limit below the current total,
        // by more than the buffers of idle clients can shrink.
        let less = (clients_memory(&mut operator) - (1 << 20)).to_string();
        let set =
            ["CONFIG", "SET", "maxmemory-clients", if limit == "less" { &less } else { limit }];
        assert_eq!(operator.call(&set), ok());
        wait_until(&format!("{limit}: {expected} are evicted"), || {
            evicted(&mut operator) == expected.to_string()
        });
        // A client is counted before its connection is closed.
        let gone = wait_for(|| {
            let gone: Vec<bool> =
                clients.iter().map(|client| is_closed(client, Duration::from_millis(1))).collect();
            let count = gone.iter().filter(|is_gone| **is_gone).count();
            if count == expected { Ok(gone) } else { Err(format!("{limit}: {gone:?}")) }
        });
        seen.push((gone, evicted(&mut operator)));
    }
    seen
}

#[test]
#[ignore = "needs Redis"]
fn the_largest_clients_are_evicted_first() {
    // Clients have incomplete arguments of 16, 4, 1 and 1 MB, and one with NO-EVICT has 8 MB. The
    // largest is evicted first, then the next, then all but the protected one, although it alone
    // exceeds the limit. A percentage without maxmemory is no limit.
    let redis =
        run_scenario(&ServerProcess::start(&eagle_tests::oracles::redis7(), &["--save", ""]));
    let [no, yes] = [false, true];
    assert_eq!(redis[3].0, [no, no, yes, no, no]);
    assert_eq!(redis[4].0, [no, yes, yes, no, no]);
    assert_eq!(redis[5].0, [yes, yes, yes, yes, no]);
    for shards in ["1", "2"] {
        let ours = run_scenario(&ServerProcess::eagledb(&["--shards", shards, "--pool", "none"]));
        assert_eq!(ours, redis, "{shards} shards");
    }
}
