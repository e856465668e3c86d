//! Checks the manual's references of directives and metrics, or writes them with `EAGLE_BLESS`.
//!
//! The metrics come from scrapes of real servers, because only a sample shows a metric's labels.

use std::{collections::BTreeMap, env, fs, net::SocketAddr};

use eagle_node::config::table::groups::GROUPS;
use eagle_tests::{
    cluster::text,
    http,
    ports::free_port,
    process::ServerProcess,
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

use super::examples::repository;

/// The line of a page after which all is generated.
const MARK: &str = "<!-- The rest of this page is written by deploy/generate.sh. -->\n";

/// Headings, each with the prefixes of its metrics after `eagle_`. The first match applies.
const METRIC_GROUPS: [(&str, &str); 10] = [
    ("Server", "build feature state condition shards tls command traffic"),
    ("Keys and memory", "keys expir evicted memory index tables"),
    ("Threads", "core lent direct pipeline search moved shipped"),
    ("Persistence", "extent log compacted pool commit sync disk_free disk_size"),
    ("Startup and damage", "load recovery scrub damaged"),
    ("Tiering", "cold cache disk"),
    ("Snapshots and backup", "snapshot backup"),
    ("Replication", "link replica"),
    ("Cluster and failover group", "cluster"),
    ("Names of redis_exporter", "redis_"),
];

fn assert_page_ends_with(name: &str, generated: &str) {
    let path = repository().join("deploy/manual").join(name);
    let page = fs::read_to_string(&path).expect("a page");
    let (introduction, stored) = page.split_once(MARK).expect("the mark");
    if env::var_os("EAGLE_BLESS").is_some() {
        fs::write(path, [introduction, MARK, generated].concat()).expect("the page is written");
    } else {
        let difference = stored.lines().zip(generated.lines()).find(|(old, new)| old != new);
        assert!(stored == generated, "{name}: run deploy/generate.sh: {difference:?}");
    }
}

/// Escapes the characters that Markdown would interpret in a table.
fn escape(text: &str) -> String {
    ['|', '*', '~', '<'].iter().fold(text.to_owned(), |text, c| text.replace(*c, &format!("\\{c}")))
}

#[test]
fn the_reference_has_all_directives() {
    // It has the groups and the full texts of `eagledb.conf`.
    let mut text = String::new();
    for group in GROUPS {
        let page = fs::read_to_string(repository().join("deploy/manual").join(group.page));
        let page = page.expect("the page of the group");
        let title = page.lines().next().expect("a title").trim_start_matches("# ");
        text += &format!("\n## {}\n\nSee [{title}]({}).\n\n", group.title, group.page);
        text += "| directive | default | values | meaning |\n| --- | --- | --- | --- |\n";
        for row in group.rows() {
            let alias = row.alias.map(|alias| format!(", `{alias}`")).unwrap_or_default();
            let default = if row.default.is_empty() { "\"\"" } else { row.default };
            let values = row.format.describe().replace('|', ", ");
            let when = match (row.is_mutable, row.is_of_group()) {
                (false, _) => " *Only at start.*",
                (true, false) => " *Per node.*",
                (true, true) => "",
            };
            let (name, meaning) = (row.name, escape(row.long_doc));
            text += &format!("| `{name}`{alias} | `{default}` | {values} | {meaning}{when} |\n");
        }
    }
    assert_page_ends_with("directives.md", &text);
}

/// The name of each metric of a scrape, with its row in the reference.
fn metric_rows(scrape: &str) -> impl Iterator<Item = (String, String)> {
    scrape.split("# HELP ").filter_map(|family| {
        let mut lines = family.lines();
        let (name, help) = lines.next()?.split_once(' ')?;
        let kind = lines.next()?.rsplit(' ').next()?;
        let unquoted = lines.next()?.split('"').step_by(2);
        let labels = unquoted.filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next());
        let labels: Vec<_> = labels.filter(|it| *it != "le").map(|it| format!("`{it}`")).collect();
        let row = format!("| `{name}` | {kind} | {} | {} |\n", labels.join(", "), escape(help));
        // These fields depend on the messages that a node has sent. The introduction covers them.
        (!help.ends_with("of CLUSTER INFO.")).then(|| (name.to_owned(), row))
    })
}

/// The metrics that the admin module names itself. Many of them appear only in some states.
fn metrics_in_source() -> Vec<String> {
    let entries = fs::read_dir(repository().join("eagle-node/src/admin")).expect("the module");
    let is_metric = |text: &&str| {
        (text.starts_with("eagle_") || text.starts_with("redis_"))
            && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            && !["redis_version", "redis_build_id", "redis_mode"].contains(text)
    };
    let mut names = Vec::new();
    for source in entries.flatten().flat_map(|entry| fs::read_to_string(entry.path())) {
        let product = source.split("#[cfg(test)]").next().unwrap_or_default();
        names.extend(product.split('"').filter(is_metric).map(str::to_owned));
    }
    names
}

fn call(client: &mut RawClient, line: &str) -> String {
    text(&client.call(&line.split(' ').collect::<Vec<_>>()))
}

/// Starts a node of a cluster, and returns it with its admin address.
fn start_node() -> (ServerProcess, SocketAddr) {
    let port = free_port();
    let options = format!(
        "--admin-port {port} --cluster-enabled yes --cluster-node-timeout 3600000 \
         --enable-debug-command yes --latency-monitor-threshold 1"
    );
    let server = ServerProcess::eagledb(&options.split(' ').collect::<Vec<_>>());
    (server, SocketAddr::from(([127, 0, 0, 1], port)))
}

#[test]
fn the_reference_has_all_metrics() {
    // A primary and its replica together have each metric, after an error and a slow command.
    let nodes = [start_node(), start_node()];
    let [mut primary, mut replica] = nodes.each_ref().map(|it| RawClient::connect(it.0.address()));
    assert_eq!(call(&mut primary, "CLUSTER ADDSLOTSRANGE 0 16383"), "OK");
    assert_eq!(call(&mut primary, &format!("CLUSTER MEET 127.0.0.1 {}", nodes[1].0.port())), "OK");
    let replicate = format!("CLUSTER REPLICATE {}", call(&mut primary, "CLUSTER MYID"));
    wait_until("the node is a replica", || call(&mut replica, &replicate) == "OK");
    wait_until("the primary serves", || call(&mut primary, "SET key text EX 3600") == "OK");
    primary.call(&["INCR", "key"]);
    primary.call(&["DEBUG", "SLEEP", "0.01"]);

    let (expected, mut rows) = (metrics_in_source(), BTreeMap::new());
    wait_for(|| {
        rows.clear();
        for (_, admin) in &nodes {
            rows.extend(metric_rows(&http::get(*admin, "/metrics").expect("a response").body));
        }
        let missing = expected.iter().find(|name| !rows.contains_key(*name));
        missing.map_or(Ok(()), |name| Err(format!("no node has the metric {name}")))
    });
    let mut text = String::new();
    for (title, prefixes) in METRIC_GROUPS {
        text += &format!("\n## {title}\n\n");
        text += "| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n";
        let (listed, rest): (BTreeMap<_, _>, _) = rows.into_iter().partition(|(name, _)| {
            prefixes.split(' ').any(|prefix| name.trim_start_matches("eagle_").starts_with(prefix))
        });
        text.extend(listed.into_values());
        rows = rest;
    }
    assert!(rows.is_empty(), "metrics without a group: {:?}", rows.keys());
    assert_page_ends_with("metrics.md", &text);
}
