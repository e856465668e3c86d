//! Other programs that tests need: reference servers, clients, and checkers of deployment files.
//!
//! `deploy/peers.sh` installs them and exports their paths. A test that needs one is marked
//! `#[ignore = "needs ..."]`. Each function here panics if its program is missing, so that such a
//! test cannot pass without it.

use std::{path::PathBuf, process::Command};

/// Debian's Redis: the oracle for everything in Redis 7.0.
pub fn redis7() -> PathBuf {
    with_version("redis-server".into(), "7.0")
}

/// Redis 8.8: the oracle for everything that is newer than Redis 7.0.
pub fn redis8() -> PathBuf {
    with_version(installed_path("EAGLE_REDIS8_BIN"), "8.8")
}

/// Valkey 9.1: the oracle for Valkey-only features.
pub fn valkey9() -> PathBuf {
    with_version(installed_path("EAGLE_VALKEY9_BIN"), "9.1")
}

/// The three reference servers.
pub fn servers() -> [PathBuf; 3] {
    [redis7(), redis8(), valkey9()]
}

/// Older releases, whose encodings differ: Redis 6.2 and 8.6, and Valkey 9.0.
pub fn older_servers() -> [PathBuf; 3] {
    [("EAGLE_REDIS6_BIN", "6.2"), ("EAGLE_REDIS86_BIN", "8.6"), ("EAGLE_VALKEY90_BIN", "9.0")]
        .map(|(variable, version)| with_version(installed_path(variable), version))
}

/// Python, with redis-py and the applications that use it.
pub fn python() -> Command {
    Command::new(installed_path("EAGLE_PYTHON"))
}

/// Node.js, with ioredis, node-redis and the applications that use them.
pub fn node() -> Command {
    let mut command = Command::new("node");
    command.env("NODE_PATH", installed_path("EAGLE_NODE_MODULES"));
    command
}

/// The command that runs a script of `tests/clients`.
pub fn client_script(name: &str) -> Command {
    let mut command = if name.ends_with(".py") { python() } else { node() };
    command.arg(format!("{}/clients/{name}", env!("CARGO_MANIFEST_DIR")));
    command
}

/// SeaweedFS, an S3 server for backups.
pub fn seaweedfs() -> PathBuf {
    installed_path("EAGLE_SEAWEEDFS")
}

/// actionlint, which checks GitHub workflows.
pub fn actionlint() -> PathBuf {
    installed_path("EAGLE_ACTIONLINT")
}

/// Docker Compose, which checks a file without a container engine.
pub fn docker_compose() -> PathBuf {
    installed_path("EAGLE_COMPOSE")
}

/// Helm, which renders the chart.
pub fn helm() -> PathBuf {
    installed_path("EAGLE_HELM")
}

/// etcd, the API server of Kubernetes, and kubectl.
pub fn kubernetes_api() -> [PathBuf; 3] {
    ["EAGLE_ETCD", "EAGLE_KUBE_APISERVER", "EAGLE_KUBECTL"].map(installed_path)
}

/// The path in a variable that `deploy/peers.sh` exports.
pub fn installed_path(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable).map(PathBuf::from);
    path.unwrap_or_else(|| panic!("{variable} is not set: {ADVICE}"))
}

const ADVICE: &str = "run this test with deploy/test.sh --all, or --long if its mark says so";

/// Another version replies differently, which would look like a bug of ours.
fn with_version(server: PathBuf, version: &str) -> PathBuf {
    let output = Command::new(&server).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("{}: {error}: {ADVICE}", server.display()));
    let found = String::from_utf8_lossy(&output.stdout);
    assert!(found.contains(&format!(" v={version}.")), "the tests need {version}, not {found}");
    server
}
