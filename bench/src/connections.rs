//! `eagle-bench connections`: holds many connections open, checks that each is served, and measures
//! the memory of an idle one.
//!
//! Kernel socket buffers are not counted, because they belong to no process.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::client::{BlockingClient, Reply};
use crate::process;
use crate::report::{BenchReport, ReportTable};
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

/// A generous allowance for this process's files other than connections.
const OTHER_FILES: u64 = 64;

/// Arguments of `connections`.
#[derive(clap::Args)]
pub(crate) struct ConnectionsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Connections to open; the default is the server's default limit
    #[arg(long, default_value_t = 10_000)]
    count: usize,
    /// Seconds that connections stay idle before memory is read; Redis frees buffers after two
    #[arg(long, default_value_t = 5.0)]
    settle: f64,
    /// Maximum bytes per idle connection
    #[arg(long, default_value_t = 4096)]
    bytes_max: u64,
}

/// Measures all servers.
pub(crate) fn run(arguments: &ConnectionsArgs) -> Result<()> {
    let mut report = BenchReport::new("Idle connections", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let files = process::raise_open_files_limit()?;
    ensure!(
        files > arguments.count as u64 + OTHER_FILES,
        "only {files} files may be open: raise the limit (ulimit -Hn)"
    );
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&arguments.setup.describe(&programs));
    let mut table =
        ReportTable::new(&["server", "open", "served twice", "bytes each", "one more", "verdict"]);
    for program in &programs {
        table.row(hold_open(arguments, program)?);
    }
    report.table("connections", &table);
    report.finish()
}

fn hold_open(arguments: &ConnectionsArgs, program: &ServerProgram) -> Result<Vec<String>> {
    let server = arguments.setup.start(program)?;
    // One-time allocations on the first connections are not a cost of an idle one.
    let mut clients = vec![check_served(BlockingClient::connect(server.address)?)?];
    let before = server.resident_bytes()?;
    while clients.len() < arguments.count {
        clients.push(check_served(BlockingClient::connect(server.address)?)?);
    }
    let clients = clients.into_iter().map(check_served).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(Duration::from_secs_f64(arguments.settle));
    let bytes_each = server.resident_bytes()?.saturating_sub(before) / clients.len() as u64;
    let verdict = if bytes_each <= arguments.bytes_max { "PASS" } else { "FAIL" };
    let count = clients.len().to_string();
    Ok(vec![
        server.name.clone(),
        count.clone(),
        count,
        bytes_each.to_string(),
        try_extra_connection(server.address),
        verdict.into(),
    ])
}

/// Checks that the client gets a reply to PING, and returns it.
fn check_served(mut client: BlockingClient) -> Result<BlockingClient> {
    let reply = client.call(&["PING"])?;
    ensure!(reply == Reply::Simple("PONG".into()), "a connection got {reply:?} to its PING");
    Ok(client)
}

/// The outcome of opening one more connection.
fn try_extra_connection(address: SocketAddr) -> String {
    match BlockingClient::connect(address).and_then(|mut client| client.call(&["PING"])) {
        Ok(Reply::Error(line)) => line,
        Ok(_) => "served".into(),
        Err(error) => format!("{error:#}"),
    }
}
