//! Tests transactions on several shards.

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient};

/// Pipelines a transaction, reads all its replies and returns that of `EXEC`.
fn transact(conn: &mut RawClient, requests: &[Vec<String>]) -> RespValue {
    send(conn, requests);
    (0..=requests.len()).for_each(|_| drop(conn.reply().expect("a reply")));
    conn.reply().expect("the reply of EXEC")
}

fn send(conn: &mut RawClient, requests: &[Vec<String>]) {
    let multi = [vec!["MULTI".to_owned()]];
    let exec = [vec!["EXEC".to_owned()]];
    for args in multi.iter().chain(requests).chain(&exec) {
        conn.send(&args.iter().map(String::as_bytes).collect::<Vec<_>>());
    }
}

#[test]
fn a_script_runs_after_any_number_of_commands_in_a_transaction() {
    // The script waits for the replies of other shards, which queue up behind that of EXEC.
    let node = ServerProcess::eagledb(&["--shards", "3", "--lend-cores", "no"]);
    let mut conn = RawClient::connect(node.address());
    for count in [100, 2100, 5000] {
        let mut requests: Vec<Vec<String>> =
            (0..count).map(|number| vec!["INCR".into(), format!("key{}", number % 12)]).collect();
        requests.push(vec!["EVAL".into(), "return 7".into(), "0".into()]);
        let RespValue::Array(replies) = transact(&mut conn, &requests) else { panic!("replies") };
        assert_eq!((replies.len(), replies.last()), (count + 1, Some(&RespValue::Integer(7))));
    }
    let get = |number| text(&conn.call(&["GET", &format!("key{number}")])).parse::<u32>();
    assert_eq!((0..12).flat_map(get).sum::<u32>(), 7200);
}

#[test]
fn a_transaction_ends_if_the_reply_that_its_script_awaits_is_too_long() {
    // The client is disconnected, and the keys must be unlocked all the same. The two keys have
    // different shards, so one of the replies comes from another core.
    let node = ServerProcess::eagledb(&["--shards", "2", "--lend-cores", "no", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    conn.call(&["CONFIG", "SET", "client-output-buffer-limit", "normal 1mb 0 0"]);
    for (ended, key) in (1..).zip(["a", "b"]) {
        // Within a transaction, a shard sends up to 128 MB whatever the limit.
        conn.call(&["SETRANGE", key, "140000000", "x"]);
        let mut other = RawClient::connect(node.address());
        let read = ["GETRANGE", key, "0", "-1"].map(str::to_owned).to_vec();
        let script = ["EVAL", "redis.call('INCR', 'ended')", "0"].map(str::to_owned).to_vec();
        send(&mut other, &[read, script]);
        while other.reply().is_ok() {}
        assert_eq!(conn.call(&["INCRBY", "ended", "0"]), RespValue::Integer(ended));
    }
}

#[test]
fn a_skipped_reply_stays_skipped_while_its_command_takes_locks() {
    // The second script starts again, because it uses a key that it has not declared.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut conn = RawClient::connect(server.address());
    for line in [
        "EVAL|return redis.call('MSET', KEYS[1], 1, KEYS[2], 2)|2|a|b",
        "EVAL|return redis.call('GET', KEYS[1] .. 'x')|1|a",
        "FUNCTION|FLUSH",
    ] {
        for request in ["CLIENT|REPLY|SKIP", line, "ECHO|end"] {
            conn.send(&request.split('|').map(str::as_bytes).collect::<Vec<_>>());
        }
        assert_eq!(conn.reply().expect("a reply"), RespValue::Bulk(b"end".to_vec()), "{line}");
    }
}

#[test]
fn a_script_is_not_committed_by_the_unlock_of_the_transaction_before_it() {
    // The `EXEC` waits for the disk, and so unlocks the shard of its watched key, without any key.
    const SCRIPT: &str =
        "redis.call('SET', KEYS[1], 1) for i = 1, 1e6 do end return redis.call('INCR', KEYS[1])";
    let options = "--shards 2 --scheduler-cpus 16 --enable-debug-command yes";
    let server = ServerProcess::eagledb(&Vec::from_iter(options.split(' ')));
    let mut client = RawClient::connect(server.address());
    client.call(&["DEBUG", "COLD", "ALL"]);
    let (mut rng, keys) = (fastrand::Rng::with_seed(1), ["a", "b", "c", "d", "e", "f"]);
    for _ in 0..80 {
        let [watched, written, own] = [(); 3].map(|()| keys[rng.usize(..keys.len())]);
        let transaction = format!("WATCH {watched}\r\nMULTI\r\nAPPEND {written} x\r\nEXEC\r\n");
        let requests = format!("{transaction}EVAL \"{SCRIPT}\" 1 {own}\r\n");
        client.write(requests.as_bytes()).expect("it is open");
        let replies = [(); 5].map(|()| client.reply().expect("a reply"));
        assert_eq!(replies[4], RespValue::Integer(2));
    }
}

#[test]
fn no_other_client_changes_an_index_within_a_transaction_that_does() {
    // Each change waits for its file. The other client deletes the alias that the first has added.
    let server = ServerProcess::eagledb(&[]);
    let [mut first, mut second] = [(); 2].map(|()| RawClient::connect(server.address()));
    first.run_pipeline(["FT.CREATE i SCHEMA t TEXT"]);
    let requests = ["FT.ALIASADD a i", "FT.DICTADD d word", "FT.ALIASDEL a"]
        .map(|line| Vec::from_iter(line.split(' ').map(String::from)));
    for _ in 0..50 {
        send(&mut first, &requests);
        let other = text(&second.call(&["FT.ALIASDEL", "a"]));
        (0..=requests.len() + 1).for_each(|_| drop(first.reply().expect("a reply")));
        assert_ne!(other, "OK");
    }
}

#[test]
fn each_script_has_a_time_of_its_own() {
    // Rate limiters store it as the member of a sorted set. One turn runs many of these scripts.
    const SCRIPT: &str = "local first = table.concat(redis.call('TIME'), '.') \
        redis.call('ZADD', KEYS[1], 0, first) \
        if ARGV[1] then local start = os.clock() repeat until os.clock() - start > 0.01 end \
        return first == table.concat(redis.call('TIME'), '.')";
    let node = ServerProcess::eagledb(&["--shards", "4"]);
    let mut conn = RawClient::connect(node.address());
    let request = format!("EVAL \"{SCRIPT}\" 1 times\r\n");
    conn.write(request.repeat(100).as_bytes()).expect("it reads");
    (0..100).for_each(|_| assert_eq!(conn.reply().expect("a reply"), RespValue::Integer(1)));
    assert_eq!(conn.call(&["ZCARD", "times"]), RespValue::Integer(100));
    assert_eq!(conn.call(&["EVAL", SCRIPT, "1", "times", "several turns"]), RespValue::Integer(1));
}

#[test]
fn a_script_gets_the_members_of_an_unsorted_set_in_byte_order() {
    // So equal sets give equal pages. With GET, the command has steps on several shards.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut client = RawClient::connect(server.address());
    client.call(&["SADD", "set", "pear", "apple", "quince", "date"]);
    client.call(&["MSET", "n:apple", "apple", "n:date", "date"]);
    let expected = RespValue::Array(["apple", "date"].map(|it| RespValue::Bulk(it.into())).into());
    for get in ["'#'", "'n:*'"] {
        let script = format!("return redis.call('SORT','set','BY','no','LIMIT',0,2,'GET',{get})");
        assert_eq!(client.call(&["EVAL", &script, "0"]), expected, "{get}");
    }
}
