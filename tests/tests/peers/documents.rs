//! Tests JSON documents through the JSON client of redis-py.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    sync::Arc,
};

use eagle_tests::{
    oracles,
    process::{ServerProcess, eagledb_path},
};
use tempfile::TempDir;

/// The number of changes before each kill.
const CHANGES: usize = 60;

#[test]
#[ignore = "needs Python"]
fn the_json_client_of_redis_py_works_unchanged() {
    // Each of its calls, with both protocols, on one shard and on two.
    for shards in ["1", "2"] {
        let mut command = oracles::client_script("documents.py");
        let node = ServerProcess::eagledb(&["--shards", shards]);
        let output = command.arg(node.port().to_string()).output().expect("Python");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
#[ignore = "needs Python"]
fn redis_py_uses_sketches() {
    // The script also checks the accuracy of estimates, and that `RESTORE` keeps all state.
    let mut command = oracles::client_script("sketches.py");
    let node = ServerProcess::eagledb(&["--shards", "2", "--enable-debug-command", "yes"]);
    let output = command.arg(node.port().to_string()).output().expect("Python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs Python"]
fn redis_py_uses_time_series() {
    // The client parses the replies of both protocols.
    let mut command = oracles::client_script("time_series.py");
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let output = command.arg(node.port().to_string()).output().expect("Python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs Python"]
fn redis_py_uses_arrays() {
    // Each command, with both protocols.
    let mut command = oracles::client_script("arrays.py");
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let output = command.arg(node.port().to_string()).output().expect("Python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs Python"]
fn documents_survive_a_killed_server() {
    // An application updates documents while the server is killed. Every acknowledged change
    // survives, and the last one is atomic, even across two keys.
    let kills = eagle_tests::rounds(2, 3);
    for shards in ["1", "2"] {
        let dir = Arc::new(TempDir::new().expect("a directory"));
        let account = dir.path().join("account.json");
        for round in 0..=kills {
            let node = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", shards]);
            let mut command = oracles::client_script("documents_kept.py");
            // In the last round the application finishes normally.
            let count = if round == kills { CHANGES } else { 1_000_000 };
            command.arg(node.port().to_string()).arg(&account).arg(count.to_string());
            let mut client = command.stdout(Stdio::piped()).spawn().expect("Python");
            let lines = BufReader::new(client.stdout.take().expect("piped")).lines();
            let mut changes = lines.map_while(Result::ok);
            assert_eq!(changes.by_ref().take(CHANGES).count(), CHANGES, "{shards} shards");
            if round < kills {
                node.signal("KILL");
            }
            changes.for_each(drop);
            assert!(client.wait().expect("a child").success(), "{shards} shards, round {round}");
        }
    }
}

#[test]
#[ignore = "needs Python"]
fn redis_py_uses_vector_sets() {
    // Each command that it has, with both protocols.
    let mut command = oracles::client_script("vector_sets.py");
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let output = command.arg(node.port().to_string()).output().expect("Python");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
