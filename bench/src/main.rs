//! The `eagle-bench` program compares EagleDB with Redis and Valkey. `bench/README.md` has the
//! results, and says how to run it.
//!
//! It treats servers as black boxes: it starts them, sends requests, and reads their CPU time and
//! memory from the kernel. The server runs on one core and the load on another, so that the load
//! does not slow the server.
//!
//! ```text
//! compare  memory  replicas  large  failover  eviction  moves  restart    ...
//!    └────────┴───────┴───────┴──────┬─┴─────────┴────────┴────────┘      one benchmark each
//!    setup ─▶ server ─▶ process     start, pin, CPU time, memory   (peers: where their binaries are)
//!    requests ─▶ generator, paced ─▶ replies                       the load
//!    measure ─▶ report                                             the results
//! ```
//!
//! `report` runs the main benchmarks in sequence and renders them as a page ([`summary`]).

#![deny(unsafe_code)]
#![allow(clippy::print_stdout, reason = "the report is this program's output")]
#![allow(clippy::print_stderr, reason = "progress goes beside the report")]

mod client;
mod compare;
mod cores;
mod deadlines;
mod documents;
mod durable;
mod eviction;
mod footprint;
mod generator;
mod handover;
mod host;
mod hostile;
mod large;
mod measure;
mod memory;
mod moves;
mod paced;
mod peers;
mod pinger;
mod process;
mod reader;
mod redis_benchmark;
mod regressions;
mod replicas;
mod replies;
mod report;
mod requests;
mod restart;
mod search;
mod security;
mod server;
mod setup;
mod steady;
mod summary;
mod tiering;
mod workloads;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

/// Black-box benchmarks of EagleDB, compared with Redis and Valkey.
#[derive(Parser)]
#[command(version)]
struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(clap::Subcommand)]
enum BenchCommand {
    /// Throughput and CPU time per request, compared with Redis and Valkey
    Compare(compare::CompareArgs),
    /// Bytes of memory per key
    Memory(memory::MemoryArgs),
    /// Memory, disk writes and CPU time once the data has been overwritten, compared with Valkey
    Steady(steady::SteadyArgs),
    /// Commands on very large values, and how long other clients wait
    Large(large::LargeArgs),
    /// Long values, with and without TLS: CPU time per request
    Transfer(large::transfer::TransferArgs),
    /// JSON documents: reading and setting fields, appending to arrays, and memory
    Documents(documents::DocumentsArgs),
    /// CPU time and written bytes of many commands and sizes, compared with Redis and Valkey
    Workloads(workloads::WorkloadsArgs),
    /// Each command and the steady state beside the previous release; fails if one is much worse
    Regressions(regressions::RegressionsArgs),
    /// Throughput with 4, 16 and 64 CPUs: real ones if the host has them, or else simulated
    Cores(cores::CoresArgs),
    /// Memory and hit ratio of a cache at its limit
    Eviction(eviction::EvictionArgs),
    /// Memory, disk space, CPU time and disk traffic of an empty, idle or lightly used server
    Footprint(footprint::FootprintArgs),
    /// Wake-ups, timeouts and elections, each against its time limit
    Deadlines(setup::SetupArgs),
    /// Misbehaving clients, and their effect on other clients
    Hostile(hostile::HostileArgs),
    /// The cost of durability: throughput, latency and CPU time in each mode
    Durable(durable::DurableArgs),
    /// Persistent memory, real or emulated, compared with file pools and Valkey's synced log
    Pmem(durable::pmem::PmemArgs),
    /// How long a server takes to stop, and to start again with its keys
    Restart(restart::RestartArgs),
    /// Data larger than memory: GET, SET, PING and a restart, compared with Kvrocks
    Tiering(tiering::TieringArgs),
    /// Vector search: recall, searches per second, and the latency of other clients during indexing
    Search(search::SearchArgs),
    /// Vector sets: CPU time, memory and recall, compared with Redis 8
    VectorSets(search::vector_sets::VectorSetArgs),
    /// Full-text search: CPU time per query and the size of the index, compared with tantivy
    Text(search::text::TextArgs),
    /// The cost of replication for writers, compared with Valkey with and without WAIT
    Replicas(replicas::ReplicasArgs),
    /// How long a failover group accepts no writes after its primary stops or is killed
    Failover(handover::group::FailoverArgs),
    /// Slot migration: megabytes per second and client latency, compared with Valkey
    Moves(moves::MovesArgs),
    /// The cost of access control and TLS: CPU time per request
    Security(security::SecurityArgs),
    /// The main comparisons in less than ten minutes, as a page with charts
    Report(summary::SummaryArgs),
    /// Fetches Valkey 9.1.0 and Redis 8.8.0 with micromamba
    Peers {
        /// The directory to fetch into [default: peers in cargo's target directory]
        #[arg(long, value_name = "DIR")]
        peers_dir: Option<PathBuf>,
        /// Fetches Kvrocks 2.14.0 instead, from conda-forge with micromamba (900 MB)
        #[arg(long)]
        kvrocks: bool,
    },
}

fn main() -> Result<()> {
    match BenchArgs::parse().command {
        BenchCommand::Compare(arguments) => compare::run(&arguments),
        BenchCommand::Memory(arguments) => memory::run(&arguments),
        BenchCommand::Steady(arguments) => steady::run(&arguments),
        BenchCommand::Large(arguments) => large::run(&arguments),
        BenchCommand::Transfer(arguments) => large::transfer::run(&arguments),
        BenchCommand::Documents(arguments) => documents::run(&arguments),
        BenchCommand::Workloads(arguments) => workloads::run(&arguments),
        BenchCommand::Regressions(arguments) => regressions::run(&arguments),
        BenchCommand::Cores(arguments) => cores::run(&arguments),
        BenchCommand::Eviction(arguments) => eviction::run(&arguments),
        BenchCommand::Footprint(arguments) => footprint::run(&arguments),
        BenchCommand::Deadlines(setup) => deadlines::run(&setup),
        BenchCommand::Hostile(arguments) => hostile::run(&arguments),
        BenchCommand::Durable(arguments) => durable::run(&arguments),
        BenchCommand::Pmem(arguments) => durable::pmem::run(&arguments),
        BenchCommand::Restart(arguments) => restart::run(&arguments),
        BenchCommand::Tiering(arguments) => tiering::run(&arguments),
        BenchCommand::Search(arguments) => search::run(&arguments),
        BenchCommand::VectorSets(arguments) => search::vector_sets::run(&arguments),
        BenchCommand::Text(arguments) => search::text::run(&arguments),
        BenchCommand::Replicas(arguments) => replicas::run(&arguments),
        BenchCommand::Failover(arguments) => handover::group::run(&arguments),
        BenchCommand::Moves(arguments) => moves::run(&arguments),
        BenchCommand::Security(arguments) => security::run(&arguments),
        BenchCommand::Report(arguments) => summary::run(&arguments),
        BenchCommand::Peers { peers_dir, kvrocks } => {
            let dir = setup::peers_dir(peers_dir.as_deref())?;
            if kvrocks {
                peers::fetch_peer(peers::PeerServer::Kvrocks, &dir)
            } else {
                peers::fetch(&dir)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        // clap's own checks: no flag twice, defaults that parse.
        BenchArgs::command().debug_assert();
    }
}
