//! Compares `sentinel-port` with the Sentinel of Redis 8, in RESP2 and RESP3. Each has a primary,
//! two replicas and two other Sentinels.

use eagle_tests::{group_ports::GroupWithPorts, oracles, raw_client::RawClient};

use super::RedisWithSentinels;

/// Requests whose replies are the same bytes, in order on one connection. Among them are those
/// that client libraries send when they connect.
const IDENTICAL: &str = "PING; PING a; PING a b; ROLE; ROLE x; SELECT 0; GET a b; WATCH a; \
    AUTH x; AUTH default x; AUTH a b; AUTH a b c; AUTH; HELLO 4; HELLO x; HELLO 3 foo; \
    CLIENT; CLIENT foo; CLIENT GETNAME; CLIENT SETNAME a; CLIENT GETNAME; CLIENT SETNAME \u{e4}; \
    CLIENT SETNAME; CLIENT SETINFO LIB-NAME go-redis(,go1.24); CLIENT SETINFO lib-ver 9.1; \
    CLIENT SETINFO lib-ver \u{e4}; CLIENT SETINFO foo x; CLIENT MAINT_NOTIFICATIONS ON; \
    INFO foo; SENTINEL; SENTINEL foo; SENTINEL MASTER; SENTINEL MASTERS x; SENTINEL MASTER x; \
    SENTINEL MASTER MAIN; SENTINEL REPLICAS x; SENTINEL SLAVES; SENTINEL SENTINELS x; \
    SENTINEL CKQUORUM x; SENTINEL FAILOVER x; SENTINEL FAILOVER; sentinel ckquorum main; \
    SENTINEL GET-MASTER-ADDR-BY-NAME x; SENTINEL GET-MASTER-ADDR-BY-NAME; \
    UNSUBSCRIBE; PUNSUBSCRIBE a; SUBSCRIBE; SUBSCRIBE +switch-master; SUBSCRIBE +switch-master; \
    PING; PING a; ROLE; PSUBSCRIBE nothing*; UNSUBSCRIBE b; UNSUBSCRIBE; PUNSUBSCRIBE; PING";

/// Requests whose replies differ only in IDs, addresses, times and versions.
const SAME_SHAPE: &str = "HELLO; CLIENT ID; SENTINEL MYID; SENTINEL GET-MASTER-ADDR-BY-NAME main; \
    SENTINEL MASTER main; SENTINEL MASTERS; SENTINEL REPLICAS main; SENTINEL SLAVES main; \
    SENTINEL SENTINELS main; INFO sentinel";

/// The fields whose values are compared even if they are numbers.
const EXACT_FIELDS: [&str; 6] =
    ["num-slaves", "num-other-sentinels", "quorum", "slave-priority", "replica-announced", "proto"];

fn call(client: &mut RawClient, request: &str) -> String {
    let args: Vec<&[u8]> = request.split_whitespace().map(str::as_bytes).collect();
    String::from_utf8(client.call_raw(&args)).expect("text")
}

/// The lines of a reply, without the lengths of strings, and with `#` for IDs and numbers.
fn shape(reply: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in reply.lines() {
        let is_exact = lines
            .iter()
            .nth_back(usize::from(!line.starts_with(':')))
            .is_some_and(|name| EXACT_FIELDS.contains(&name.as_str()));
        lines.push(if is_exact || line.starts_with(['*', '%']) {
            line.to_owned()
        } else if line.len() == 40 && line.chars().all(|letter| letter.is_ascii_hexdigit()) {
            "#".to_owned()
        } else {
            let mut letters: Vec<char> = line
                .chars()
                .map(|letter| if letter.is_ascii_digit() { '#' } else { letter })
                .collect();
            letters.dedup_by(|a, b| (*a, *b) == ('#', '#'));
            letters.into_iter().collect()
        });
    }
    lines
}

#[test]
#[ignore = "needs Redis"]
fn replies_are_those_of_a_real_sentinel() {
    // On a busy machine either side may briefly report a node as down, so they are asked again.
    let redis = oracles::redis8();
    let (theirs, ours) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| RedisWithSentinels::start(&redis));
        let ours = GroupWithPorts::start(&["--shards", "1"]);
        (theirs.join().expect("they start"), ours)
    });
    for protocol in ["HELLO 2", "HELLO 3"] {
        let mut clients =
            [ours.nodes[1].sentinel, theirs.sentinels[0].address()].map(RawClient::connect);
        let requests =
            [protocol].into_iter().chain(SAME_SHAPE.split(';')).map(|text| (text, false));
        for (request, is_identical) in requests.chain(IDENTICAL.split(';').map(|text| (text, true)))
        {
            let deadline = std::time::Instant::now() + eagle_tests::cluster::CLUSTER_TIMEOUT;
            loop {
                let replies = clients.each_mut().map(|client| call(client, request));
                let [our, their] =
                    replies.map(|reply| if is_identical { vec![reply] } else { shape(&reply) });
                if our == their {
                    break;
                }
                let may_settle = request.ends_with("main") || !is_identical;
                if !may_settle || std::time::Instant::now() > deadline {
                    assert_eq!(our, their, "{request} after {protocol}");
                }
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
        }
    }
}
