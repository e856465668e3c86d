//! The servers that EagleDB is compared with, and where their binaries come from.
//!
//! Redis 7.0.15 is Debian's package `redis-server`. `eagle-bench peers` installs each of the others
//! from conda-forge with micromamba, into its own subdirectory of the peers directory. Kvrocks
//! takes 900 MB, so it is only fetched on request.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::host::ServerHost;
use crate::server::{FlagDialect, ServerProgram};

const KVROCKS_VERSION: &str = "2.14.0";

/// A server to compare with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PeerServer {
    /// Redis from the PATH: Debian's 7.0.15
    Redis,
    /// Valkey 9.1.0
    Valkey,
    /// Redis 8.8.0
    Redis8,
    /// Kvrocks 2.14.0, for `tiering`
    Kvrocks,
    /// No peer: EagleDB alone
    None,
}

impl PeerServer {
    /// The default peers.
    pub(crate) const DEFAULT: [PeerServer; 3] =
        [PeerServer::Redis, PeerServer::Valkey, PeerServer::Redis8];

    fn name(self) -> &'static str {
        match self {
            PeerServer::Redis => "Redis",
            PeerServer::Valkey => "Valkey 9.1.0",
            PeerServer::Redis8 => "Redis 8.8.0",
            PeerServer::Kvrocks => "Kvrocks",
            PeerServer::None => "none",
        }
    }

    /// Its package of conda-forge, which is named after its binary, and that package's version.
    fn conda_package(self) -> Option<(&'static str, &'static str)> {
        match self {
            PeerServer::Valkey => Some(("valkey-server", "9.1.0")),
            PeerServer::Redis8 => Some(("redis-server", "8.8.0")),
            PeerServer::Kvrocks => Some(("kvrocks", KVROCKS_VERSION)),
            _ => None,
        }
    }

    /// How to start the peer. Fails if its binary is missing.
    pub(crate) fn program(self, peers_dir: &Path) -> Result<ServerProgram> {
        if self == PeerServer::Kvrocks {
            return kvrocks_program(peers_dir);
        }
        let Some((name, _)) = self.conda_package() else { return system_redis() };
        let path = peers_dir.join(name).join("bin").join(name);
        ensure!(
            path.is_file(),
            "{} is not under {}: `eagle-bench peers` fetches it",
            self.name(),
            peers_dir.display()
        );
        program(path)
    }
}

fn system_redis() -> Result<ServerProgram> {
    let path = find_on_path("redis-server")
        .context("no redis-server on the PATH: apt-get install redis-server")?;
    program(path)
}

/// The Redis from the PATH, with the RedisJSON module in this file.
pub(crate) fn redis_with_json(module: &Path) -> Result<ServerProgram> {
    let path =
        fs::canonicalize(module).with_context(|| format!("cannot find {}", module.display()))?;
    let redis = system_redis()?;
    let arguments = vec!["--loadmodule".to_owned(), path.to_string_lossy().into_owned()];
    Ok(ServerProgram { name: format!("{} with RedisJSON", redis.name), arguments, ..redis })
}

/// The Redis or Valkey at this path, with the name and version that it reports.
///
/// Both are released with jemalloc. A build without it gets Debian's preloaded, or the memory
/// results would be unfair.
fn program(path: PathBuf) -> Result<ServerProgram> {
    let output = Command::new(&path)
        .arg("--version")
        .output()
        .with_context(|| format!("cannot run {}", path.display()))?;
    let version = String::from_utf8_lossy(&output.stdout);
    let (name, allocator) = identify(&version)
        .with_context(|| format!("{} --version prints {version:?}", path.display()))?;
    let preload = if allocator == "libc" { jemalloc() } else { None };
    let note = match preload {
        Some(_) => "jemalloc, preloaded".into(),
        None => allocator,
    };
    Ok(ServerProgram {
        name,
        note,
        path,
        dialect: FlagDialect::Redis,
        preload,
        environment: Vec::new(),
        arguments: Vec::new(),
        host: ServerHost::SAME,
    })
}

fn kvrocks_program(peers_dir: &Path) -> Result<ServerProgram> {
    let path = peers_dir.join("kvrocks/bin/kvrocks");
    ensure!(
        path.is_file(),
        "Kvrocks is not under {}: `eagle-bench peers --kvrocks` fetches it",
        peers_dir.display()
    );
    Ok(ServerProgram {
        name: format!("Kvrocks {KVROCKS_VERSION}"),
        note: String::new(),
        path,
        dialect: FlagDialect::Kvrocks,
        preload: None,
        environment: Vec::new(),
        arguments: Vec::new(),
        host: ServerHost::SAME,
    })
}

/// Parses the name with version, and the allocator, from `Valkey server v=9.1.2 sha=00000000:1
/// malloc=libc bits=64`.
fn identify(version: &str) -> Option<(String, String)> {
    let field =
        |name: &str| version.split_ascii_whitespace().find_map(|word| word.strip_prefix(name));
    let name = version.split_ascii_whitespace().next()?;
    Some((format!("{name} {}", field("v=")?), field("malloc=")?.to_owned()))
}

/// Downloads and unpacks the missing peers.
pub(crate) fn fetch(peers_dir: &Path) -> Result<()> {
    fs::create_dir_all(peers_dir)
        .with_context(|| format!("cannot make {}", peers_dir.display()))?;
    for peer in [PeerServer::Valkey, PeerServer::Redis8] {
        fetch_peer(peer, peers_dir)?;
    }
    if jemalloc().is_none() {
        println!(
            "libjemalloc.so.2 is missing, without which the memory results of these are unfair: \
             apt-get install libjemalloc2"
        );
    }
    Ok(())
}

/// Installs a peer if it is missing.
pub(crate) fn fetch_peer(peer: PeerServer, peers_dir: &Path) -> Result<()> {
    if peer.program(peers_dir).is_err()
        && let Some((name, version)) = peer.conda_package()
    {
        let mut micromamba = Command::new("micromamba");
        micromamba.args(["create", "--quiet", "--yes", "--override-channels"]);
        micromamba.args(["--channel", "conda-forge", &format!("{name}={version}")]);
        run(micromamba.arg("--prefix").arg(std::path::absolute(peers_dir.join(name))?))?;
    }
    println!("{}: {}", peer.name(), peer.program(peers_dir)?.path.display());
    Ok(())
}

fn run(command: &mut Command) -> Result<()> {
    let status =
        command.status().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    ensure!(status.success(), "{command:?} failed: {status}");
    Ok(())
}

/// Where a shell would find the program.
fn find_on_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// The allocator that Redis and Valkey are released with; some builds lack it.
fn jemalloc() -> Option<PathBuf> {
    let dirs =
        ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    dirs.iter().map(|dir| Path::new(dir).join("libjemalloc.so.2")).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_peer_error_explains_how_to_fetch_it() {
        let empty = tempfile::tempdir().unwrap();
        let error = PeerServer::Valkey.program(empty.path()).unwrap_err().to_string();
        assert!(error.contains("Valkey 9.1.0") && error.contains("eagle-bench peers"), "{error}");
    }

    #[test]
    fn the_version_line_gives_name_and_allocator() {
        // The output of --version gives the name in the tables.
        let identity = identify(
            "Valkey server v=9.1.2 sha=00000000:1 malloc=libc bits=64 build=1536df31c0395150\n",
        );
        assert_eq!(identity, Some(("Valkey 9.1.2".into(), "libc".into())));
        assert_eq!(identify("usage: ls"), None);
    }
}
