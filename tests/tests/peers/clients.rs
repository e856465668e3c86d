//! Tests common clients against the binary: redis-py, ioredis, the `redis` crate, redis-cli and
//! redis-benchmark.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    process::{Command, Output, Stdio},
};

use eagle_tests::{oracles, process::ServerProcess};
use redis::{Commands, ConnectionLike};

/// A node with one shard, and a node with two.
fn nodes() -> [ServerProcess; 2] {
    ["1", "2"].map(|shards| ServerProcess::eagledb(&["--shards", shards]))
}

/// Runs a command and returns its stdout. Panics with all output if it fails.
fn run(command: &mut Command) -> String {
    let Output { status, stdout, stderr } =
        command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{command:?}: {status}\n{stdout}\n{stderr}");
    assert!(stderr.is_empty(), "{command:?} complains: {stderr}");
    stdout.into_owned()
}

#[test]
#[ignore = "needs Python"]
fn redis_py_works_unmodified() {
    // Strings, keys, pipelines, errors and the server's own commands, on RESP2 and RESP3.
    for node in nodes() {
        run(oracles::client_script("basic.py").arg(node.port().to_string()));
    }
}

#[test]
#[ignore = "needs Node.js"]
fn ioredis_works_without_changes() {
    // The same, with scan streams and automatic pipelines.
    for node in nodes() {
        run(oracles::client_script("basic.js").arg(node.port().to_string()));
    }
}

#[test]
fn the_redis_crate_works_unmodified() -> redis::RedisResult<()> {
    // Typed replies, pipelines, scans and errors, on both protocols.
    for node in nodes() {
        for protocol in ["resp2", "resp3"] {
            let client = redis::Client::open(format!(
                "redis://127.0.0.1:{}/?protocol={protocol}",
                node.port()
            ))?;
            let mut connection = client.get_connection()?;
            let () = redis::cmd("FLUSHALL").query(&mut connection)?;
            let () = connection.set_ex("greeting", "hello", 100)?;
            assert_eq!(connection.get::<_, String>("greeting")?, "hello");
            assert_eq!(connection.get::<_, Option<String>>("none")?, None);
            assert!((1..=100).contains(&connection.ttl::<_, i64>("greeting")?));
            assert_eq!(connection.incr::<_, _, i64>("counter", 42)?, 42);
            let error = connection.incr::<_, _, i64>("greeting", 1).expect_err("no number");
            assert_eq!(error.detail(), Some("value is not an integer or out of range"));
            let mut pipe = redis::pipe();
            for i in 0..100 {
                pipe.set(format!("p:{i}"), i).ignore().get(format!("p:{i}"));
            }
            assert_eq!(pipe.query::<Vec<i64>>(&mut connection)?, (0..100).collect::<Vec<_>>());
            let mut seen: Vec<String> =
                connection.scan_match("p:*")?.collect::<redis::RedisResult<_>>()?;
            seen.sort();
            seen.dedup();
            assert_eq!(seen.len(), 100);
            assert_eq!(connection.del::<_, i64>(seen)?, 100);
            let () = connection.hset_multiple("user", &[("name", "Ada"), ("born", "1815")])?;
            assert_eq!(connection.hincr::<_, _, _, i64>("user", "visits", 3)?, 3);
            let user: BTreeMap<String, String> = connection.hgetall("user")?;
            assert_eq!(user.into_values().collect::<Vec<_>>(), ["1815", "Ada", "3"]);
            let fields: Vec<(String, String)> =
                connection.hscan("user")?.collect::<redis::RedisResult<_>>()?;
            assert_eq!(fields.len(), 3);
            assert!(connection.check_connection());
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_works_unmodified() {
    // Covers plain mode, stdin as the last argument, scanning and key statistics.
    for node in nodes() {
        let port = node.port().to_string();
        let cli = |args: &[&str]| run(Command::new("redis-cli").args(["-p", &port]).args(args));
        assert_eq!(cli(&["set", "greeting", "hello"]), "OK\n");
        assert_eq!(cli(&["--no-raw", "get", "greeting"]), "\"hello\"\n");
        assert_eq!(cli(&["-3", "--no-raw", "get", "none"]), "(nil)\n");
        assert_eq!(cli(&["incr", "greeting"]), "ERR value is not an integer or out of range\n\n");
        for key in 0..30 {
            cli(&["set", &format!("key:{key}"), "v"]);
        }
        assert_eq!(cli(&["--scan", "--pattern", "key:*"]).lines().count(), 30);
        cli(&["hset", "user", "name", "Ada", "born", "1815"]);
        cli(&["rpush", "list", "a", "b", "c"]);
        cli(&["sadd", "set", "a", "b", "c", "d"]);
        cli(&["zadd", "board", "1", "a", "2", "b", "3", "c", "4", "d", "5", "e"]);
        cli(&["xadd", "stream", "*", "field", "value"]);
        let (sizes, memory) = (cli(&["--bigkeys"]), cli(&["--memkeys"]));
        assert!(sizes.contains("Sampled 36 keys in the keyspace!"), "{sizes}");
        for (kind, size) in [
            ("1 lists with ", "3 items"),
            ("1 sets with ", "4 members"),
            ("1 hashs with ", "2 fields"),
            ("1 zsets with ", "5 members"),
            ("1 streams with ", "1 entries"),
            ("31 strings with ", "35 bytes"),
        ] {
            assert!(sizes.contains(&format!("{kind}{size}")), "{kind}{size}: {sizes}");
            let line = memory
                .lines()
                .find(|line| line.starts_with(kind))
                .unwrap_or_else(|| panic!("{kind}: {memory}"));
            assert!(line.contains(" bytes"), "{line}");
        }
        cli(&["config", "set", "maxmemory-policy", "allkeys-lfu"]);
        for _ in 0..20 {
            cli(&["get", "greeting"]);
        }
        assert!(cli(&["--hotkeys"]).contains("keyname: \"greeting\""));
        // The minimum, maximum and mean latency and the sample count, over one second.
        let line = cli(&["--latency"]);
        assert_eq!(
            line.split_whitespace().filter(|word| word.parse::<f64>().is_ok()).count(),
            4,
            "{line}"
        );
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_continuous_modes_work() {
    // Covers the continuous modes: statistics, latency history and MONITOR.
    for node in nodes() {
        let mut stat = RunningCli::spawn(&node, &["--stat", "-i", "0.01"]);
        assert!(stat.next_line().starts_with("------- data ------ "));
        assert!(stat.next_line().starts_with("keys       mem      clients"));
        let numbers = stat.next_line();
        assert!(
            numbers.split_whitespace().next().is_some_and(|keys| keys.parse::<u64>().is_ok()),
            "{numbers}"
        );
        let mut history = RunningCli::spawn(&node, &["--latency-history", "-i", "0.05"]);
        while !history.next_line().contains("seconds range") {}
        let mut monitor = RunningCli::spawn(&node, &["monitor"]);
        assert_eq!(monitor.next_line(), "OK");
        run(Command::new("redis-cli").args([
            "-p",
            &node.port().to_string(),
            "set",
            "a key",
            "v\n",
        ]));
        loop {
            // Skip the commands of the statistics mode.
            let line = monitor.next_line();
            if line.contains("\"set\"") {
                assert!(line.ends_with("] \"set\" \"a key\" \"v\\n\""), "{line}");
                break;
            }
        }
    }
}

/// The output of a continuously running redis-cli, which is killed on drop.
struct RunningCli {
    process: std::process::Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl RunningCli {
    fn spawn(node: &ServerProcess, args: &[&str]) -> Self {
        let mut command = Command::new("redis-cli");
        command
            .args(["-p", &node.port().to_string()])
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = command.spawn().expect("redis-cli");
        let lines = BufReader::new(process.stdout.take().expect("piped")).lines();
        Self { process, lines }
    }

    fn next_line(&mut self) -> String {
        self.lines.next().expect("it keeps running").expect("text")
    }
}

impl Drop for RunningCli {
    fn drop(&mut self) {
        self.process.kill().expect("it runs");
        self.process.wait().expect("a child");
    }
}

#[test]
#[ignore = "needs Python"]
fn redis_cli_shows_hints() {
    // In a terminal, it hints the missing arguments, using the server's command docs.
    for node in nodes() {
        let port = node.port().to_string();
        run(oracles::client_script("hints.py").arg(&port));
        let stats = run(Command::new("redis-cli").args(["-p", &port, "info", "commandstats"]));
        assert!(stats.contains("cmdstat_command|docs:calls=1,"), "{stats}");
    }
}

/// The requests per second that redis-benchmark reports for each test.
fn rates(csv: &str) -> Vec<(String, f64)> {
    let field =
        |line: &str, nth: usize| line.split("\",\"").nth(nth).map(|text| text.replace('"', ""));
    csv.lines()
        .filter(|line| !line.contains("rps"))
        .map(|line| {
            let rate = field(line, 1).and_then(|text| text.parse().ok());
            (
                field(line, 0).unwrap_or_default(),
                rate.unwrap_or_else(|| panic!("no rate in {line}")),
            )
        })
        .collect()
}

#[test]
#[ignore = "needs redis-benchmark"]
fn redis_benchmark_runs_all_tests() {
    // Every listed test completes, with and without pipelining, and prints nothing to stderr.
    let requests = if eagle_tests::is_long() { "20000" } else { "2400" };
    for node in nodes() {
        for pipeline in ["1", "16"] {
            let port = node.port().to_string();
            let csv = run(Command::new("redis-benchmark")
                .args(["-p", &port, "-t", "ping,set,get,incr,hset,mset", "-P", pipeline])
                .args(["-c", "50", "-n", requests, "-r", "1000", "--csv"]));
            let rates = rates(&csv);
            let names: Vec<&str> = rates.iter().map(|(name, _)| name.as_str()).collect();
            assert_eq!(
                names,
                ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "HSET", "MSET (10 keys)"]
            );
            assert!(rates.iter().all(|(_, rate)| *rate > 0.0), "{csv}");
        }
    }
}
