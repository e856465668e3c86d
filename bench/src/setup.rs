//! The options that all subcommands share: which servers to run, on which cores, and where the
//! results go.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::host::ServerHost;
use crate::peers::PeerServer;
use crate::process::{self, CpuId};
use crate::server::{BenchServer, FlagDialect, ServerProgram};

/// Arguments that all subcommands share.
#[derive(Clone, clap::Args)]
pub(crate) struct SetupArgs {
    /// The EagleDB binary [default: release/eagle-node in cargo's target directory]. A redis-server
    /// or valkey-server may be given instead
    #[arg(long, value_name = "PATH")]
    eagledb: Option<PathBuf>,

    /// An extra argument for EagleDB; can be repeated
    #[arg(long = "eagledb-arg", value_name = "ARG", allow_hyphen_values = true)]
    eagledb_args: Vec<String>,

    /// The servers to compare with [default: those of redis,valkey,redis8 that are installed;
    /// for `workloads`, redis8,valkey; for `cores` and `steady`, valkey; for `tiering`, kvrocks]
    #[arg(long = "peer", value_name = "PEERS", value_delimiter = ',')]
    peers: Option<Vec<PeerServer>>,

    /// The directory that `eagle-bench peers` fetches into [default: peers in cargo's target
    /// directory]
    #[arg(long, value_name = "DIR")]
    peers_dir: Option<PathBuf>,

    /// The core that servers run on
    #[arg(long, default_value_t = 0)]
    pub(crate) server_core: CpuId,

    /// The core that the load generator runs on
    #[arg(long, default_value_t = 1)]
    pub(crate) generator_core: CpuId,

    /// Also writes the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

impl SetupArgs {
    /// EagleDB with one shard, followed by the peers.
    pub(crate) fn programs(&self) -> Result<Vec<ServerProgram>> {
        self.programs_with_default_peers(&PeerServer::DEFAULT)
    }

    /// Like [`Self::programs`], for a benchmark that has its own default peers.
    pub(crate) fn programs_with_default_peers(
        &self,
        default: &[PeerServer],
    ) -> Result<Vec<ServerProgram>> {
        let mut programs = vec![self.eagledb(1)?];
        let dir = peers_dir(self.peers_dir.as_deref())?;
        for peer in self
            .peers
            .as_deref()
            .unwrap_or(default)
            .iter()
            .filter(|peer| **peer != PeerServer::None)
        {
            match peer.program(&dir) {
                Ok(program) => programs.push(program),
                Err(error) if self.peers.is_none() => eprintln!("left out: {error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(programs)
    }

    /// The peers directory, if one was given.
    pub(crate) fn peers_dir(&self) -> Option<&Path> {
        self.peers_dir.as_deref()
    }

    /// EagleDB alone, with this many shards.
    pub(crate) fn eagledb(&self, shards: usize) -> Result<ServerProgram> {
        let path = match &self.eagledb {
            Some(path) => path.clone(),
            None => target_dir()?.join("release/eagle-node"),
        };
        let built = "cargo build --release -p eagle-node";
        ensure!(
            path.is_file(),
            "there is no {}: build it ({built}) or name it with --eagledb",
            path.display()
        );
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let stands_in = file.starts_with("redis") || file.starts_with("valkey");
        Ok(ServerProgram {
            name: if stands_in { format!("{file} as EagleDB") } else { "EagleDB".into() },
            note: String::new(),
            path,
            dialect: if stands_in { FlagDialect::Redis } else { FlagDialect::Eagle { shards } },
            preload: None,
            environment: Vec::new(),
            arguments: self.eagledb_args.clone(),
            host: ServerHost::SAME,
        })
    }

    /// EagleDB with its pool, for each of these numbers of shards and named after it.
    pub(crate) fn eagledb_with_pools(&self, shards: &[usize]) -> Result<Vec<ServerProgram>> {
        let program = |shards: &usize| {
            let mut program = self.eagledb(*shards)?;
            program.name = if *shards == 1 { "1 shard".into() } else { format!("{shards} shards") };
            program.arguments.splice(..0, ["--pool", "auto"].map(String::from));
            Ok(program)
        };
        shards.iter().map(program).collect()
    }

    /// Moves this thread to the generator's core. Call before the load begins.
    pub(crate) fn pin_generator(&self) -> Result<()> {
        process::pin_this_thread(&[self.generator_core])
    }

    /// Starts a server on the servers' core.
    pub(crate) fn start(&self, program: &ServerProgram) -> Result<BenchServer> {
        BenchServer::start(program, &[self.server_core])
    }

    /// Both cores, for measurements that use two.
    pub(crate) fn both_cores(&self) -> [CpuId; 2] {
        [self.server_core, self.generator_core]
    }

    /// One line that describes the machine, the servers, and their cores.
    pub(crate) fn describe(&self, programs: &[ServerProgram]) -> String {
        let uname = rustix::system::uname();
        let servers = programs.iter().map(|program| match program.note.as_str() {
            "" => program.name.clone(),
            note => format!("{} ({note})", program.name),
        });
        format!(
            "Linux {} on {}; servers on core {}, load from core {}: {}.",
            uname.release().to_string_lossy(),
            uname.machine().to_string_lossy(),
            self.server_core,
            self.generator_core,
            servers.collect::<Vec<_>>().join(", ")
        )
    }
}

/// The peers directory: the given one, or `peers` in cargo's target directory.
pub(crate) fn peers_dir(named: Option<&Path>) -> Result<PathBuf> {
    match named {
        Some(dir) => Ok(dir.to_owned()),
        None => Ok(target_dir()?.join("peers")),
    }
}

/// Cargo's target directory, derived from the path of this binary.
pub(crate) fn target_dir() -> Result<PathBuf> {
    let binary = std::env::current_exe()?;
    let dir =
        binary.ancestors().nth(2).context("this binary is not in a cargo target directory")?;
    Ok(dir.to_owned())
}
