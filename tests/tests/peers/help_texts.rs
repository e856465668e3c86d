//! Checks that `COMMAND DOCS` and the `HELP` replies have Redis' structure, but EagleDB's own
//! descriptions.

use std::collections::BTreeSet;

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

/// Shorter descriptions can be equal by chance.
const WORDS_MIN: usize = 6;

fn start_node() -> ServerProcess {
    ServerProcess::eagledb(&["--shards", "1", "--pool", "none", "--enable-debug-command", "yes"])
}

/// All strings in a RESP2 reply, in order.
fn strings(reply: &RespValue) -> Vec<String> {
    match reply {
        RespValue::Simple(text) | RespValue::Bulk(text) => {
            vec![String::from_utf8_lossy(text).into_owned()]
        }
        RespValue::Array(items) => items.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

/// Whether a line of a `HELP` reply is a description, and not syntax.
fn is_description(line: &str) -> bool {
    line.starts_with(' ') && !line.trim_start().starts_with('[')
}

/// The words of each description that a server has, without case and punctuation.
fn descriptions(server: &ServerProcess) -> BTreeSet<String> {
    let mut client = RawClient::connect(server.address());
    let mut texts = strings(&client.call(&["COMMAND", "DOCS"]));
    texts.extend(strings(&client.call(&["COMMAND"])));
    let names = strings(&client.call(&["COMMAND", "LIST"]));
    for container in names.iter().filter_map(|name| name.strip_suffix("|help")).chain(["debug"]) {
        let lines = strings(&client.call(&[container, "HELP"]));
        texts.extend(lines.into_iter().filter(|line| is_description(line)));
    }
    let normalize = |text: &String| {
        let letters = text.replace(|c: char| !c.is_alphabetic() && c != ' ', "").to_lowercase();
        let words: Vec<&str> = letters.split_whitespace().collect();
        (words.len() >= WORDS_MIN).then(|| words.join(" "))
    };
    texts.iter().filter_map(normalize).collect()
}

#[test]
#[ignore = "needs Redis"]
fn no_description_equals_one_of_redis_or_valkey() {
    // Covers summaries, complexities, history, deprecations, notes on keys and lines of HELP.
    let ours = descriptions(&start_node());
    let oracles = [ServerProcess::redis(), ServerProcess::redis8(), ServerProcess::valkey()];
    for theirs in oracles.iter().map(descriptions) {
        assert!(ours.len() > 300 && theirs.len() > 300, "{} and {}", ours.len(), theirs.len());
        let equal: Vec<_> = ours.intersection(&theirs).collect();
        assert!(equal.is_empty(), "{equal:#?}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn help_shows_the_same_syntax_as_redis() {
    // These commands have exactly the subcommands of Redis 7.0.
    let servers = [start_node(), ServerProcess::redis()];
    for container in ["ACL", "FUNCTION", "LATENCY", "MEMORY", "SLOWLOG"] {
        let [ours, theirs] = servers.each_ref().map(|server| {
            let mut lines =
                strings(&RawClient::connect(server.address()).call(&[container, "HELP"]));
            lines.retain(|line| !is_description(line));
            lines
        });
        assert!(ours.len() > 2, "{container}: {ours:?}");
        assert_eq!(ours, theirs);
    }
}

#[test]
#[ignore = "needs Redis"]
fn command_docs_has_the_same_structure_as_in_redis() {
    // The reply for GET differs only in the value of its first field, the summary.
    let redis = ServerProcess::redis8();
    let [ours, theirs] = [start_node(), redis].map(|server| {
        let reply = RawClient::connect(server.address()).call(&["COMMAND", "DOCS", "get"]);
        let RespValue::Array(mut pair) = reply else { panic!("{reply:?}") };
        let RespValue::Array(fields) = &mut pair[1] else { panic!("fields follow the name") };
        assert!(matches!(fields.remove(1), RespValue::Bulk(_)));
        pair
    });
    assert_eq!(ours, theirs);
}
