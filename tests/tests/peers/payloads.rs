//! Transfers values between EagleDB and real servers with DUMP and RESTORE, in both directions:
//! small ones, which Redis packs, and large ones.

use eagle_resp::RespValue;
use eagle_tests::{
    process::ServerProcess,
    raw_client::{RawClient, encode},
};

/// Requests that create a key of each type and size.
fn requests() -> Vec<Vec<String>> {
    let args = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<String>>();
    let mut all: Vec<Vec<String>> = [
        "SET string text",
        "SET integer -1234567",
        "SET empty -",
        "RPUSH list 1 -1 127 128 -4096 4096 70000 -8388608 3000000000 -9223372036854775808 text \
         007",
        "SADD integers 1 -5 70000",
        "SADD wide-integers 1 3000000000",
        "SADD words a b 3",
        "HSET hash a 1 b text 3 -7",
        "ZADD board 1 a 2.5 b -inf c inf d 700 e",
        "XADD stream 1-1 a 1 b 2",
        "XADD stream 1-2 a 3 b 4",
        "XADD stream 5-0 other 1",
        "XADD stream 5-7 a 5 b 6",
        "XDEL stream 1-2",
        "XGROUP CREATE stream readers 0",
        "XGROUP CREATE stream idle $",
        "XREADGROUP GROUP readers one COUNT 2 STREAMS stream >",
        "XREADGROUP GROUP readers two STREAMS stream >",
        "XACK stream readers 1-1",
        "XGROUP CREATE only-groups group $ MKSTREAM",
    ]
    .map(args)
    .to_vec();
    all.push(vec!["SET".into(), "long".into(), "abcabcabc ".repeat(20_000)]);
    all.push(vec![
        "RPUSH".into(),
        "long-items".into(),
        "x".repeat(70),
        "y".repeat(5000),
        "z".repeat(100_000),
    ]);
    for number in 0..3000 {
        let text = format!("item:{number}");
        all.push(vec!["RPUSH".into(), "many-items".into(), text.clone()]);
        all.push(vec!["SADD".into(), "many-members".into(), text.clone()]);
        all.push(vec!["HSET".into(), "many-fields".into(), text.clone(), number.to_string()]);
        all.push(vec![
            "ZADD".into(),
            "many-scores".into(),
            (number % 70).to_string(),
            text.clone(),
        ]);
        all.push(vec![
            "XADD".into(),
            "many-entries".into(),
            format!("7-{}", number + 1),
            "field".into(),
            text,
        ]);
    }
    all
}

fn names(conn: &mut RawClient) -> Vec<String> {
    let RespValue::Array(names) = conn.call(&["KEYS", "*"]) else { panic!("names") };
    let text = |name: RespValue| match name {
        RespValue::Bulk(bytes) => String::from_utf8(bytes).expect("text"),
        other => panic!("a name, not {other:?}"),
    };
    names.into_iter().map(text).collect()
}

/// Describes a key: a digest of its value and, for a stream, its last ID and its groups without
/// timestamps.
fn describe_key(conn: &mut RawClient, key: &str) -> String {
    let digest = conn.call(&["DEBUG", "DIGEST-VALUE", key]);
    let mut description = format!("{digest:?}");
    if conn.call(&["TYPE", key]) == RespValue::Simple(b"stream".to_vec()) {
        for request in [
            &["XINFO", "GROUPS", key][..],
            &["XPENDING", key, "readers"],
            &["XADD", key, "5-7", "a", "b"],
        ] {
            description += &format!(" {:?}", conn.call(request));
        }
    }
    description
}

fn transfer_all(from: &ServerProcess, to: &ServerProcess) {
    let (mut a, mut b) = (RawClient::connect(from.address()), RawClient::connect(to.address()));
    for conn in [&mut a, &mut b] {
        conn.call(&["FLUSHALL"]);
    }
    let requests = requests();
    let encoded =
        |request: &Vec<String>| encode(&request.iter().map(String::as_bytes).collect::<Vec<_>>());
    a.write(&requests.iter().flat_map(encoded).collect::<Vec<u8>>()).expect("the server reads");
    for request in requests {
        let reply = a.reply().expect("a reply");
        assert!(!matches!(reply, RespValue::Error(_)), "{request:?}: {reply:?}");
    }
    let names = names(&mut a);
    assert_eq!(names.len(), 18);
    for name in names {
        let RespValue::Bulk(payload) = a.call(&["DUMP", &name]) else { panic!("{name} is there") };
        b.send(&[b"RESTORE", name.as_bytes(), b"0", &payload]);
        assert_eq!(b.reply().expect("a reply"), RespValue::Simple(b"OK".to_vec()), "{name}");
        assert_eq!(describe_key(&mut b, &name), describe_key(&mut a, &name), "{name}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn dump_payloads_restore_in_both_directions() {
    // With Redis 7.0, and with newer servers, which pack sets too.
    let ours = ServerProcess::eagledb(&["--shards", "2", "--enable-debug-command", "yes"]);
    for theirs in [ServerProcess::redis(), ServerProcess::redis8(), ServerProcess::valkey()] {
        transfer_all(&theirs, &ours);
        transfer_all(&ours, &theirs);
    }
}
