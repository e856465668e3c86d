//! `eagle-bench hostile`: malicious or badly behaved clients, and their effect on other clients.
//!
//! Each check runs on a fresh server and produces one row: the observations, and whether they are
//! within bounds. A failure does not stop the run, so one run shows everything. If this process is
//! allowed to, it puts the clients on another host than the server: see [`crate::host`].

mod checks;
mod idlers;

use std::fmt;

use anyhow::Result;

use crate::host::ServerHost;
use crate::report::{BenchReport, ReportTable};
use crate::server::BenchServer;
use crate::setup::SetupArgs;

/// Arguments of `hostile`.
#[derive(clap::Args)]
pub(crate) struct HostileArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Checks to run [default: all]
    #[arg(long, value_delimiter = ',')]
    checks: Option<Vec<HostileCheck>>,
}

/// One kind of misbehaviour.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum HostileCheck {
    /// Two thousand clients that start a request and send it one byte at a time, slowly
    Slowloris,
    /// Clients that declare the largest allowed requests and send none of their data
    Declared,
    /// Clients that never read their replies are cut off at the output limit
    SlowReader,
    /// A million GETs written before any reply is read
    WriteFirst,
    /// A pinger during a pipeline of 100 MB
    Pipeline,
    /// A client that sends byte by byte
    ByteWise,
    /// SET and GET of a 512 MB value
    HugeValue,
}

impl HostileCheck {
    const ALL: [HostileCheck; 7] = [
        HostileCheck::Slowloris,
        HostileCheck::Declared,
        HostileCheck::SlowReader,
        HostileCheck::WriteFirst,
        HostileCheck::Pipeline,
        HostileCheck::ByteWise,
        HostileCheck::HugeValue,
    ];

    fn name(self) -> &'static str {
        match self {
            HostileCheck::Slowloris => "2000 clients that never end a request",
            HostileCheck::Declared => "huge declared lengths",
            HostileCheck::SlowReader => "slow readers are cut, nobody else is slowed",
            HostileCheck::WriteFirst => "1 M GETs written before a reply is read",
            HostileCheck::Pipeline => "pinger beside a 100 MB pipeline",
            HostileCheck::ByteWise => "client that sends byte by byte",
            HostileCheck::HugeValue => "value of 512 MB, there and back",
        }
    }

    fn run(self, server: &BenchServer) -> Result<CheckResult> {
        match self {
            HostileCheck::Slowloris => idlers::slowloris(server),
            HostileCheck::Declared => idlers::declared(server),
            HostileCheck::SlowReader => checks::slow_reader(server),
            HostileCheck::WriteFirst => checks::write_first(server),
            HostileCheck::Pipeline => checks::pipeline(server),
            HostileCheck::ByteWise => checks::byte_wise(server),
            HostileCheck::HugeValue => checks::huge_value(server),
        }
    }
}

/// The result of a check.
struct CheckResult {
    details: String,
    within_bounds: bool,
}

impl CheckResult {
    fn new(within_bounds: bool, details: impl fmt::Display) -> Self {
        Self { details: details.to_string(), within_bounds }
    }
}

/// Runs the checks on all servers.
pub(crate) fn run(arguments: &HostileArgs) -> Result<()> {
    let mut report = BenchReport::new("Hostile clients", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let mut programs = arguments.setup.programs()?;
    report.print_paragraph(&arguments.setup.describe(&programs));
    match ServerHost::separate(arguments.setup.server_core, arguments.setup.generator_core) {
        Ok(host) => {
            report.print_paragraph(
                "Servers and load have a network namespace each, as if on two hosts.",
            );
            programs.iter_mut().for_each(|program| program.host = host.clone());
        }
        Err(error) => report.print_paragraph(&format!(
            "All over loopback, where the kernel does part of the clients' work on the servers' \
             core: {error:#}"
        )),
    }
    let mut table = ReportTable::new(&["check", "server", "seen", "verdict"]);
    for check in arguments.checks.as_deref().unwrap_or(&HostileCheck::ALL) {
        for program in &programs {
            eprintln!("{}: {}", program.name, check.name());
            let server = arguments.setup.start(program)?;
            let outcome = check
                .run(&server)
                .unwrap_or_else(|error| CheckResult::new(false, format!("{error:#}")));
            let verdict = if outcome.within_bounds { "PASS" } else { "FAIL" };
            table.row(vec![
                check.name().into(),
                program.name.clone(),
                outcome.details,
                verdict.into(),
            ]);
        }
    }
    report.table("checks", &table);
    report.finish()
}
