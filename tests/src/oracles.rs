//! The reference servers that tests compare EagleDB with, in addition to Debian's `redis-server` on
//! the `PATH`, and the programs that check deployment files.
//!
//! `deploy/peers.sh` installs them from conda-forge and exports their paths. A test whose oracle is
//! missing prints a line that starts with `skipped:`.

use std::path::PathBuf;

/// Redis 8.8: the oracle for everything that is newer than Redis 7.0.
pub fn redis8() -> Option<PathBuf> {
    find_program("EAGLE_REDIS8_BIN", "Redis 8.8")
}

/// Valkey 9.1: the oracle for Valkey-only features.
pub fn valkey9() -> Option<PathBuf> {
    find_program("EAGLE_VALKEY9_BIN", "Valkey 9.1")
}

/// SeaweedFS, an S3 server for backups.
pub fn seaweedfs() -> Option<PathBuf> {
    find_program("EAGLE_SEAWEEDFS", "SeaweedFS")
}

/// actionlint, which checks GitHub workflows.
pub fn actionlint() -> Option<PathBuf> {
    find_program("EAGLE_ACTIONLINT", "actionlint")
}

/// Docker Compose, which checks a file without a container engine.
pub fn docker_compose() -> Option<PathBuf> {
    find_program("EAGLE_COMPOSE", "docker-compose")
}

/// Helm, which renders the chart.
pub fn helm() -> Option<PathBuf> {
    find_program("EAGLE_HELM", "helm")
}

/// etcd, the API server of Kubernetes, and kubectl.
pub fn kubernetes_api() -> Option<[PathBuf; 3]> {
    Some([
        find_program("EAGLE_ETCD", "etcd")?,
        find_program("EAGLE_KUBE_APISERVER", "kube-apiserver")?,
        find_program("EAGLE_KUBECTL", "kubectl")?,
    ])
}

#[expect(clippy::print_stderr, reason = "a skipped test prints the reason")]
fn find_program(variable: &str, name: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    if path.is_none() {
        eprintln!(
            "skipped: tests that need {name}, because {variable} is not set (deploy/peers.sh)"
        );
    }
    path
}
