//! Tests real servers whose data is *cold*: on the disk and not in memory. Each test demands that
//! no core has blocked on the disk, which `INFO` counts as a *stall*.
//!
//! | module | tests |
//! | --- | --- |
//! | `capacity` | ten times `maxmemory` through a crash, expiry, a snapshot and a new replica |
//! | `damage` | a record that is damaged in the file |
//! | `large_values` | snapshots and removals of more than fits in memory |
//! | `migration` | slots that move to another node |
//! | `readers` | snapshots, full syncs, backups and offloaded commands, while extents are reused |
//! | `search` | queries and indexing |
//! | `transactions` | scripts and transactions over several shards |
//! | `vector_sets` | the graph of a vector set |

mod capacity;
mod damage;
mod large_values;
mod migration;
mod readers;
mod search;
mod transactions;
mod vector_sets;

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};

const TIERING_OPTIONS: &str =
    "--pool file --tiering yes --enable-debug-command yes --search-timeout 0";

/// A server with `tiering yes`, whose directory outlives its restarts.
struct TieredServer {
    process: ServerProcess,
    conn: RawClient,
    options: String,
}

impl TieredServer {
    /// `options` must have `--shards`.
    fn start(options: &str) -> Self {
        let options = format!("{TIERING_OPTIONS} {options}");
        let process = ServerProcess::eagledb(&split(&options));
        Self { conn: RawClient::connect(process.address()), process, options }
    }

    /// Checks that it had no stall, stops it with a signal, and starts it again.
    fn restart(&mut self, signal: &str) {
        assert_no_stalls(&mut self.conn);
        self.process.signal(signal);
        self.start_again();
    }

    /// Starts it once it has ended.
    fn start_again(&mut self) {
        self.process.wait(TIMEOUT).expect("it ends");
        let dir = self.process.dir_handle();
        self.process = ServerProcess::start_in(&eagledb_path(), &dir, &split(&self.options));
        self.conn = RawClient::connect(self.process.address());
        wait_until("it has loaded its keys", || self.info("loading") == 0);
    }

    fn call(&mut self, line: &str) -> RespValue {
        call(&mut self.conn, line)
    }

    #[track_caller]
    fn expect_ok(&mut self, line: &str) {
        assert_eq!(text(&self.call(line)), "OK", "{line}");
    }

    #[track_caller]
    fn info(&mut self, name: &str) -> u64 {
        info_number(&mut self.conn, name)
    }
}

fn split(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Sends a command, in which `^` stands for a space within an argument.
fn send(conn: &mut RawClient, line: &str) {
    let words: Vec<String> = line.split(' ').map(|word| word.replace('^', " ")).collect();
    conn.send(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
}

fn call(conn: &mut RawClient, line: &str) -> RespValue {
    send(conn, line);
    conn.reply().expect("a reply")
}

/// Sends commands in pipelines of 16, and returns their replies.
fn call_all(conn: &mut RawClient, lines: impl IntoIterator<Item = String>) -> Vec<RespValue> {
    let (mut lines, mut replies) = (lines.into_iter().peekable(), Vec::new());
    while lines.peek().is_some() {
        let count = lines.by_ref().take(16).map(|line| send(conn, &line)).count();
        replies.extend((0..count).map(|_| conn.reply().expect("a reply")));
    }
    replies
}

/// The same for writes that must succeed.
#[track_caller]
fn write_all(conn: &mut RawClient, lines: impl IntoIterator<Item = String>) {
    for reply in call_all(conn, lines) {
        assert!(!matches!(reply, RespValue::Error(_)), "{}", text(&reply));
    }
}

#[track_caller]
fn info_field(conn: &mut RawClient, name: &str) -> String {
    let info = text(&conn.call(&["INFO"]));
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {name} in {info}")).to_owned()
}

#[track_caller]
fn info_number(conn: &mut RawClient, name: &str) -> u64 {
    info_field(conn, name).parse().expect("a number")
}

#[track_caller]
fn assert_no_stalls(conn: &mut RawClient) {
    assert_eq!(info_number(conn, "eagle_disk_stalls"), 0, "a core has waited for the disk");
}
