//! Tests the status page in a real browser: it shows the node's state, and nothing overflows.

use std::{
    fs,
    net::SocketAddr,
    os::unix::process::ExitStatusExt,
    path::Path,
    process::{Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use eagle_tests::{
    cluster::LONG_TIMEOUT, group_ports::GroupWithPorts, is_long, oracles, process::ServerProcess,
    raw_client::RawClient, wait::wait_for,
};
use serde_json::Value;

use super::{devtools::BrowserTab, get, node, send_traffic, wait_until};

/// The DOM of a URL after a few seconds, from a fresh browser.
fn browse(browser: &Path, url: &str) -> String {
    let mut output = run_browser(browser, url);
    // Chromium's main process crashes in rare runs. The page itself runs in another process.
    if output.status.signal().is_some() {
        output = run_browser(browser, url);
    }
    assert!(!output.stdout.is_empty(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn run_browser(browser: &Path, url: &str) -> Output {
    let profile = tempfile::tempdir().expect("a directory");
    Command::new(browser)
        .args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--no-first-run",
        ])
        .args(["--disable-sync", "--virtual-time-budget=5000", "--dump-dom"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .arg(url)
        .stdin(Stdio::null())
        .output()
        .expect("the browser runs")
}

/// Waits until the page shows a ready node with such a command rate, after some refreshes. The rate
/// lags behind the clients, and drops to 0 while they are stalled.
fn wait_for_page(browser: &Path, admin: SocketAddr, has_rate: fn(&str) -> bool) -> String {
    wait_for(|| {
        let page = browse(browser, &format!("http://{admin}/"));
        let is_ready = element_text(&page, "state") == "ready";
        if is_ready && has_rate(element_text(&page, "ops")) { Ok(page) } else { Err(page) }
    })
}

/// The text of the element with this id.
fn element_text<'a>(page: &'a str, id: &str) -> &'a str {
    let begin = page.find(&format!("id=\"{id}\"")).unwrap_or_else(|| panic!("{id}: {page}"));
    let begin = begin + page[begin..].find('>').expect("a tag ends") + 1;
    &page[begin..begin + page[begin..].find('<').expect("the text ends")]
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_the_node_in_a_browser() {
    // First idle, then under load: the page refreshes itself and shows the node's current state.
    let browser = oracles::installed_path("EAGLE_CHROMIUM");
    let (node, admin) = node(&["--shards", "2"]);
    // The readiness PING affects the rate for a while.
    let health = || serde_json::from_str::<Value>(&get(admin, "/health").body).expect("JSON");
    wait_until("it is idle", || health()["throughput"]["commands_per_s"] == 0.0);
    let idle = wait_for_page(&browser, admin, |rate| rate == "0");
    let refreshes = |page: &str| -> u32 {
        let (_, rest) = page.split_once("data-refreshes=\"").expect("the page counts");
        rest.split('"').next().and_then(|count| count.parse().ok()).expect("a count")
    };
    assert!(refreshes(&idle) >= 3, "{idle}");
    assert_eq!(element_text(&idle, "keys"), "0");
    assert!(idle.contains("<b>primary</b>"), "{idle}");
    let stop = Arc::new(AtomicBool::new(false));
    let load = thread::spawn({
        let (stop, address) = (Arc::clone(&stop), node.address());
        move || {
            let mut conn = RawClient::connect(address);
            while !stop.load(Ordering::Relaxed) {
                send_traffic(&mut conn);
                thread::sleep(Duration::from_millis(50));
            }
        }
    });
    // Wait until the node itself reports the load.
    wait_until("there is load", || get(admin, "/health").body.contains("\"keys\": 50,"));
    // Charts have no line before the first sample, which a fast browser could miss.
    let history = || serde_json::from_str::<Value>(&get(admin, "/history").body).expect("JSON");
    wait_until("the history begins", || history()["unix_ms"] != serde_json::json!([]));
    let busy = wait_for_page(&browser, admin, |rate| rate != "0");
    stop.store(true, Ordering::Relaxed);
    load.join().expect("the load");
    assert!(refreshes(&busy) >= 3, "{busy}");
    assert_eq!(["keys", "clients"].map(|id| element_text(&busy, id)), ["50", "1"]);
    assert!(
        element_text(&busy, "p99").ends_with("s")
            && busy.contains(">set</td>")
            && busy.contains("<path class=\"line\""),
        "{busy}"
    );
}

#[test]
#[ignore = "needs Chromium"]
fn each_replica_is_listed_once() {
    // The members announce a host name, but connect from an IP address. One replica is no member.
    let browser = oracles::installed_path("EAGLE_CHROMIUM");
    let arguments = [LONG_TIMEOUT, ["--cluster-announce-ip", "localhost"]].concat();
    let group = GroupWithPorts::start(&arguments);
    let primary = &group.nodes[group.wait_until_in_sync()];
    let outside = ServerProcess::eagledb(&["--pool", "none"]);
    let port = primary.process.port().to_string();
    RawClient::connect(outside.address()).call(&["REPLICAOF", "127.0.0.1", &port]);
    wait_until("all replicas are connected", || {
        let health: Value =
            serde_json::from_str(&get(primary.admin, "/health").body).expect("JSON");
        health["replicas"][2].is_object()
    });
    let page = wait_for_page(&browser, primary.admin, |_| true);
    let table = |id: &str| {
        let (_, rest) = page.split_once(&format!("<table id=\"{id}\"")).expect("a table");
        rest.split_once("</table>").expect("its end").0.to_owned()
    };
    let (nodes, replicas) = (table("nodes"), table("replicas"));
    assert_eq!(nodes.matches(">localhost:").count(), 3, "{nodes}");
    assert_eq!(replicas.matches("data-name=\"replica\"").count(), 1, "{replicas}");
    assert!(replicas.contains(&format!(":{}<", outside.port())), "{replicas}");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_keys_only_after_a_login() {
    // A wrong password is reported and forgotten. The right one has a colon, and is not ASCII.
    let (node, admin) = node(&["--shards", "1", "--requirepass", "sé:same"]);
    let mut conn = RawClient::connect(node.address());
    conn.run_pipeline(["AUTH sé:same", "SET token:1 v"]);
    let mut tab = BrowserTab::open(&format!("http://{admin}/"));
    tab.wait_for_text("Log in as a user with admin rights");
    tab.evaluate("document.getElementById('measure').open = true");
    tab.submit("password", "wrong");
    let refused = tab.wait_for_text("the password is wrong");
    assert!(!refused.contains("token:") && !refused.contains("Log out"), "{refused}");
    tab.submit("password", "sé:same");
    assert!(!tab.wait_for_text("token:").contains("Log in"));
    tab.evaluate("document.getElementById('logout').click()");
    assert!(!tab.wait_for_text("Log in as a user with admin rights").contains("token:"));
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_names_the_source_of_short_connections() {
    // Each connection is closed before the page could list it.
    let (node, admin) = node(&["--shards", "2"]);
    RawClient::connect(node.address()).run_pipeline(["ACL SETUSER cron on >secret +@all ~*"]);
    let mut tab = BrowserTab::open(&format!("http://{admin}/"));
    wait_until("the page has both names", || {
        for _ in 0..20 {
            let requests = ["HELLO 2 AUTH cron secret SETNAME report-job", "GET a"];
            RawClient::connect(node.address()).run_pipeline(requests);
        }
        let table = tab.evaluate("document.getElementById('traffic').innerText").to_string();
        ["user cron", "name report-job", "address 127.0.0.1"].iter().all(|it| table.contains(it))
    });
}

/// Shows the page in a frame of a given width with canned responses, and lists each element that
/// overflows itself or its card.
const FRAME: &str = include_str!("frame.html");

/// Sets the stats to the values of the largest machines.
fn enlarge(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(enlarge),
        Value::Object(members) => {
            for (name, value) in members {
                let is_time = name.starts_with("p50") || name.starts_with("p99") || name == "max";
                let is_size = ["bytes", "per_s", "keys", "calls", "commands", "failed", "rejected"]
                    .iter()
                    .any(|end| name.ends_with(end));
                match value {
                    Value::Number(_) if is_time => *value = 987_654.3.into(),
                    Value::Number(_) if is_size => *value = 987_654_321_987_u64.into(),
                    _ => enlarge(value),
                }
            }
        }
        _ => {}
    }
}

#[test]
#[ignore = "needs Chromium"]
fn everything_fits_into_its_card() {
    // At laptop and phone widths, with the largest stats, and in a long run also with this node's.
    let browser = oracles::installed_path("EAGLE_CHROMIUM");
    let (node, admin) = node(&["--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    send_traffic(&mut conn);
    conn.call(&[
        "FT.CREATE",
        &"long:name".repeat(30),
        "PREFIX",
        "1",
        "doc",
        "SCHEMA",
        "n",
        "NUMERIC",
    ]);
    conn.call(&["HSET", "doc1", "n", "1"]);
    conn.call(&["HSET", "doc2", "n", "none"]);
    let json = |path: &str| serde_json::from_str::<Value>(&get(admin, path).body).expect("JSON");
    wait_until("the history begins", || json("/history")["unix_ms"] != serde_json::json!([]));
    wait_until("the index is listed", || {
        let index = &json("/health")["indexes"][0];
        index["documents"] == 1 && index["failed"] != 0 && index["built_percent"] == 100.0
    });
    conn.call(&["SET", &format!("<b>{}:1", "W".repeat(60)), "v"]);
    wait_until("the prefix is listed", || json("/keys")["prefixes"].to_string().contains("<b>"));
    let keys = json("/keys");
    let (health, history) = (json("/health"), json("/history"));
    let (mut large, mut busy) = (health.clone(), history.clone());
    enlarge(&mut large);
    large["commands"][0]["name"] = "cluster|countkeysinslot".into();
    large["memory"]["max_bytes"] = 987_654_321_987_u64.into();
    for (name, column) in busy.as_object_mut().expect("an object") {
        for value in column.as_array_mut().into_iter().flatten().filter(|_| name != "unix_ms") {
            *value = 987_654_321_987_u64.into();
        }
    }
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("frame.html");
    let stats = [(&large, &busy), (&health, &history)];
    for width in ["1280", "400"] {
        for (health, history) in &stats[..if is_long() { 2 } else { 1 }] {
            // A script ends at its first end tag, even inside a string.
            let script = |value: &Value| value.to_string().replace("</", "<\\/");
            let frame = FRAME
                .replace("WIDTH", width)
                .replace("KEYS", &script(&keys))
                .replace("HEALTH", &script(health))
                .replace("HISTORY", &script(history))
                .replace("PAGE", &script(&get(admin, "/").body.into()));
            fs::write(&file, frame).expect("written");
            let dom = browse(&browser, &format!("file://{}", file.display()));
            assert_eq!(self::element_text(&dom, "found"), "", "{width} pixels");
        }
    }
}
