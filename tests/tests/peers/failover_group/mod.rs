//! Tests how applications find the primary of a failover group.
//!
//! | module | contents |
//! | --- | --- |
//! | `applications` | BullMQ, Celery, and clients for Python, Go and Ruby across failovers |
//! | `faults` | the faults of these runs, for a group and for Redis with Sentinels |
//! | `sentinel_replies` | the replies of `sentinel-port`, compared with those of a real Sentinel |

mod applications;
mod faults;
mod sentinel_replies;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    group_ports::{GROUP_NAME, call_once},
    process::ServerProcess,
};
use tempfile::TempDir;

/// The configuration file in a Redis' directory.
const REDIS_CONFIG: &str = "redis.conf";

/// A Redis primary with two replicas, and three Sentinels that monitor it.
struct RedisWithSentinels {
    program: PathBuf,
    servers: [ServerProcess; 3],
    sentinels: [ServerProcess; 3],
}

impl RedisWithSentinels {
    /// Starts them, and waits until each Sentinel knows all others.
    fn start(redis: &Path) -> Self {
        // A server has a configuration file, so that it keeps its role across a restart. Its AOF is
        // as durable as EagleDB's default.
        let start = |role: &str| {
            let dir = Arc::new(TempDir::new().expect("a directory"));
            let file = dir.path().join(REDIS_CONFIG);
            let lines = format!("save ''\nappendonly yes\nrepl-diskless-sync-delay 0\n{role}\n");
            fs::write(&file, lines).expect("a file");
            ServerProcess::start_in(redis, &dir, &[file.to_str().expect("text")])
        };
        let primary = start("");
        let port = primary.port();
        let replica = || start(&format!("replicaof 127.0.0.1 {port}"));
        let servers = [primary, replica(), replica()];
        // A Sentinel asks for the replicas when it starts, and then only every ten seconds.
        wait_for_info(&servers[0], "connected_slaves:2");
        let sentinels = [(); 3].map(|()| {
            let dir = Arc::new(TempDir::new().expect("a directory"));
            let file = dir.path().join("sentinel.conf");
            let lines = format!("sentinel monitor {GROUP_NAME} 127.0.0.1 {port} 2\n");
            fs::write(&file, lines).expect("a file");
            ServerProcess::start_in(redis, &dir, &[file.to_str().expect("text"), "--sentinel"])
        });
        sentinels.iter().for_each(crate::sentinel::hurry);
        sentinels.iter().for_each(|sentinel| wait_for_info(sentinel, "slaves=2,sentinels=3"));
        Self { program: redis.to_owned(), servers, sentinels }
    }
}

/// Waits until a server's `INFO` has this text.
fn wait_for_info(server: &ServerProcess, wanted: &str) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !call_once(server.address(), &["INFO"]).is_ok_and(|info| text(&info).contains(wanted)) {
        assert!(Instant::now() < deadline, "no {wanted}: {}", server.log());
        thread::sleep(Duration::from_millis(50));
    }
}
