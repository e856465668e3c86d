//! `eagle-node doctor [--json] [FILE] [--DIRECTIVE VALUE...]...`: checks whether this machine and
//! user can run a node with these options, and recommends changes.
//!
//! | code | result |
//! | --- | --- |
//! | 0 | nothing to change |
//! | 1 | something makes a node slower, smaller or less durable than it could be |
//! | 2 | something keeps a node from starting |
//!
//! It runs the checks of a start ([`crate::server::preflight`], `start`), and looks for problems
//! that a start tolerates (`machine`, `storage`, `file_system`). It leaves no change behind.
//! Limits are those of whoever runs it: for the packaged service, run it as the service's user
//! under the service's limits (`deploy/manual/install.md`).
//!
//! A *pool* is a shard's log file, and its *superblock* is its header. A `ResourcePlan` is the I/O
//! backend and the number of shards that fit the system's limits.

mod file_system;
mod machine;
mod start;
mod storage;

use std::{fmt::Write as _, fs};

use serde::Serialize;

use super::arguments::DirectiveArgs;
use crate::{
    config::{Config, PoolMode},
    datadir::pools,
    os::{
        address_space,
        cpus::{self, CpuPlacement},
        start_error::StartError,
    },
    runtime::ring::IoBackend,
    server::{
        preflight,
        resource_plan::{DefaultShards, ResourcePlan, WantedShards},
    },
};

/// The severity of a finding. The value is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum FindingSeverity {
    /// Nothing to change.
    Good = 0,
    /// A node would run, but could do better.
    Advice = 1,
    /// A node would not start.
    Failure = 2,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct DoctorFinding {
    check: &'static str,
    verdict: FindingSeverity,
    found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    remedy: Option<String>,
}

impl DoctorFinding {
    fn good(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, verdict: FindingSeverity::Good, found: found.into(), remedy: None }
    }

    fn advice(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            check,
            verdict: FindingSeverity::Advice,
            found: found.into(),
            remedy: Some(remedy.into()),
        }
    }

    fn failure(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            check,
            verdict: FindingSeverity::Failure,
            found: found.into(),
            remedy: Some(remedy.into()),
        }
    }

    /// Converts a startup error, whose remedy follows the last colon.
    fn from_start_error(check: &'static str, error: &StartError) -> Self {
        let (found, remedy) = error.problem_and_remedy();
        Self::failure(check, found, remedy.as_deref().unwrap_or("see the words of the system"))
    }
}

/// All findings.
#[derive(Debug, Serialize)]
struct DoctorReport {
    verdict: FindingSeverity,
    findings: Vec<DoctorFinding>,
}

#[derive(clap::Args)]
pub(super) struct DoctorArgs {
    /// Prints JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    directives: DirectiveArgs,
}

/// Returns the report and the exit code.
pub(super) fn run(args: &DoctorArgs) -> (String, u8) {
    let findings = match args.directives.load() {
        Ok(startup) => run_checks(startup.config),
        Err(error) => {
            let mut findings = vec![DoctorFinding::failure(
                "configuration",
                error.to_string(),
                "correct it as it says",
            )];
            findings.extend(run_checks(Config::default()));
            findings
        }
    };
    let verdict =
        findings.iter().map(|finding| finding.verdict).max().unwrap_or(FindingSeverity::Good);
    let report = DoctorReport { verdict, findings };
    (if args.json { to_json(&report) } else { to_text(&report) }, verdict as u8)
}

fn to_json(report: &DoctorReport) -> String {
    let text = serde_json::to_string_pretty(report).expect("strings are JSON");
    text + "\n"
}

fn to_text(report: &DoctorReport) -> String {
    let mut text = String::new();
    for finding in &report.findings {
        let verdict = match finding.verdict {
            FindingSeverity::Good => "good   ",
            FindingSeverity::Advice => "advice ",
            FindingSeverity::Failure => "FAILURE",
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{verdict}  {:<13}  {}", finding.check, finding.found);
        if let Some(remedy) = &finding.remedy {
            let _ = writeln!(text, "{:24}-> {remedy}", "");
        }
    }
    let count =
        |verdict| report.findings.iter().filter(|finding| finding.verdict == verdict).count();
    let (advice, failures) = (count(FindingSeverity::Advice), count(FindingSeverity::Failure));
    text + &match (advice, failures) {
        (0, 0) => "Nothing to change.\n".to_owned(),
        (advice, 0) => format!("This host can serve; {advice} to improve.\n"),
        (advice, failures) => {
            format!("This host cannot serve: {failures} to correct, {advice} to improve.\n")
        }
    }
}

fn run_checks(mut config: Config) -> Vec<DoctorFinding> {
    preflight::drop_unwanted_pools(&mut config);
    let config = &config;
    let read = |path: &str| fs::read_to_string(path).ok();
    let mut findings = vec![machine::kernel(&preflight::kernel_release())];
    let (mut cpus, quota) = (CpuPlacement::of_this_process(config), cpus::cpu_quota());
    let default = DefaultShards::for_this_system(config, &cpus);
    let wanted = wanted_shards(config, default);
    // A node has started `log`, `signals` and `admin` by the time it makes its plan.
    let plan =
        ResourcePlan::for_this_system(config, wanted, 2 + usize::from(config.admin_port != 0));
    let shards = plan.as_ref().map_or(wanted.count, |plan| plan.shards);
    cpus.place_cores(config, shards);
    findings.extend(check_plan(&plan));
    findings.push(machine::cpus(shards, cpus.count(), cpus.physical_cores(), quota));
    findings.extend(check_folder_shards(wanted.count, default).filter(|_| config.shards == 0));
    findings.extend(machine::sandbox(cpus::check_pinning().err(), cpus::has_sysfs()));
    findings.push(check_open_files(config, shards));
    let pmem = storage::pmem_capacity(config);
    findings.push(machine::memory(config.maxmemory, cpus::memory_limit(), pmem, &read));
    findings.extend(check_address_space(config, shards));
    findings.push(machine::huge_pages(config.disable_thp, &read));
    findings.push(machine::numa(&read));
    findings.push(machine::clock(&read));
    findings.push(machine::backlog(config.tcp_backlog, &read));
    if config.pool != PoolMode::None {
        findings.extend(storage::check_directories(config, &cpus, shards));
        findings.extend(storage::check_data(config));
    }
    findings.extend(start::run_checks(config));
    findings
}

/// A finding if a start would lower `pool-size-max`.
fn check_address_space(config: &Config, shards: u16) -> Option<DoctorFinding> {
    let bytes = address_space::pool_size_limit(config.pool_size_max, shards)?;
    Some(DoctorFinding::advice(
        "address space",
        format!("it limits the data to about {} MiB", bytes >> 20),
        "raise ulimit -v or set vm.overcommit_memory=0, if the data needs more",
    ))
}

/// A finding if the data folder has at most a third of the shards that a new one would get.
fn check_folder_shards(
    shards: u16,
    DefaultShards { count, .. }: DefaultShards,
) -> Option<DoctorFinding> {
    (shards <= count / 3).then(|| {
        DoctorFinding::advice(
            "shards",
            format!("the data folder has {shards}, and this machine could use {count}"),
            format!(
                "if CPU is the limit, set --shards {count}; else --shards {shards} confirms it"
            ),
        )
    })
}

/// The number of shards that a start would ask for.
fn wanted_shards(config: &Config, default: DefaultShards) -> WantedShards {
    let in_pools = || {
        let found = pools::find(config).ok()?;
        let file = eagle_pmem::PoolFile::open(&found.first()?.1).ok()?;
        Some(file.superblock().shards)
    };
    let fixed = match config.shards {
        0 if config.pool != PoolMode::None => in_pools(),
        0 => None,
        configured => Some(configured),
    };
    let count = fixed.unwrap_or(default.count);
    WantedShards { count, is_default: fixed.is_none() }
}

/// The findings on the I/O backend and, if they are scarce, on threads.
fn check_plan(plan: &Result<ResourcePlan, StartError>) -> Vec<DoctorFinding> {
    const CHECK: &str = "io_uring";
    let plan = match plan {
        Ok(plan) => plan,
        Err(error) => {
            let check = if matches!(error, StartError::Threads { .. }) { "threads" } else { CHECK };
            return vec![DoctorFinding::from_start_error(check, error)];
        }
    };
    let backend = match (plan.backend, &plan.fallback_cause) {
        (IoBackend::IoUring, _) => {
            let found = match preflight::locked_memory_bytes(plan.shards).div_ceil(1024) {
                0 => "allowed".to_owned(),
                need_kib => format!("allowed, and so are the {need_kib} KiB that its rings lock"),
            };
            DoctorFinding::good(CHECK, found)
        }
        (IoBackend::Epoll { .. }, None) => DoctorFinding::good(CHECK, "not used: io-backend epoll"),
        (IoBackend::Epoll { .. }, Some(cause)) => {
            let (problem, remedy) = cause.problem_and_remedy();
            let remedy =
                remedy.map_or_else(String::new, |remedy| format!(" For io_uring, {remedy}"));
            DoctorFinding::advice(
                CHECK,
                format!("{problem}: the server uses epoll"),
                format!("nothing, or set --io-backend epoll to confirm it.{remedy}"),
            )
        }
    };
    let threads = plan.thread_shortage.as_ref().map(|shortage| {
        let found = format!("few are allowed, so {shortage}");
        DoctorFinding::advice("threads", found, StartError::MORE_THREADS)
    });
    std::iter::once(backend).chain(threads).collect()
}

fn check_open_files(config: &Config, shards: u16) -> DoctorFinding {
    // Each shard's thread may listen on a TCP and a TLS port per address, and on the Unix socket.
    match preflight::max_possible_clients(config.maxclients, shards, 2 * config.bind.len() + 1) {
        Ok(clients) if clients == config.maxclients => {
            DoctorFinding::good("open files", format!("enough for {clients} clients"))
        }
        Ok(clients) => DoctorFinding::advice(
            "open files",
            format!(
                "enough for {clients} clients, not for the {} of maxclients",
                config.maxclients
            ),
            "raise `ulimit -n`, set LimitNOFILE= in the unit, or lower --maxclients",
        ),
        Err(error) => DoctorFinding::from_start_error("open files", &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_lists_remedies_and_counts_findings() {
        // As text and as JSON. A startup error is split into the finding and the remedy.
        let findings = vec![
            DoctorFinding::good("kernel", "Linux 6.18"),
            DoctorFinding::advice("numa", "balancing is on", "switch it off"),
            DoctorFinding::from_start_error("io_uring", &StartError::IoUringDisabled(2)),
        ];
        let report = DoctorReport { verdict: FindingSeverity::Failure, findings };
        let text = to_text(&report);
        assert!(text.contains("FAILURE  io_uring       io_uring is switched off"), "{text}");
        assert!(text.contains("-> run `sysctl kernel.io_uring_disabled=0` as root."), "{text}");
        assert!(text.ends_with("This host cannot serve: 1 to correct, 1 to improve.\n"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&to_json(&report)).unwrap();
        assert_eq!(
            (&json["verdict"], &json["findings"][1]["remedy"]),
            (&"failure".into(), &"switch it off".into())
        );
        assert!(json["findings"][0].get("remedy").is_none());
    }

    #[test]
    fn this_machine_is_examined_and_a_wrong_configuration_is_a_failure() {
        // Each check runs once, each finding that is not good has a remedy, and the exit code is
        // the worst of all.
        let run = |args: &[&str]| {
            let words: Vec<_> = ["doctor"].iter().chain(args).map(|&arg| arg.to_owned()).collect();
            crate::tool::execute(&words).unwrap()
        };
        let dir = std::env::temp_dir().join(format!("eagle-doctor-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let (text, code) = run(&["--json", "--shards", "1", "--dir", dir.to_str().unwrap()]);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        let findings = json["findings"].as_array().unwrap();
        let checks: Vec<&str> = findings.iter().map(|one| one["check"].as_str().unwrap()).collect();
        for check in [
            "kernel",
            "io_uring",
            "cpus",
            "open files",
            "memory",
            "huge pages",
            "numa",
            "clock",
            "backlog",
            "folder",
            "addresses",
        ] {
            assert_eq!(checks.iter().filter(|one| **one == check).count(), 1, "{check}: {text}");
        }
        for one in findings {
            assert_eq!(one["verdict"] == "good", one.get("remedy").is_none(), "{one}");
        }
        assert!(code < 2, "tests run where a node starts: {text}");
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "nothing is left there");
        let running_node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = running_node.local_addr().unwrap().port().to_string();
        let common = ["--dir", dir.to_str().unwrap(), "--port", &port];
        for wrong in [
            ["--aclfile", "/nowhere/users"],
            ["--logfile", "/nowhere/log"],
            ["--unixsocket", "/nowhere/socket"],
            ["--tls-port", "6380"],
            ["--bind", "192.0.2.1"],
            ["--admin-bind", "no-such-host.invalid"],
        ] {
            let (text, code) = run(&[&wrong[..], &common].concat());
            assert!(code == 2 && text.contains("cannot serve: 1 to correct"), "{wrong:?}: {text}");
        }
        let (text, code) = run(&["--port", "x"]);
        assert!(code == 2 && text.contains("'port'"), "{text}");
        let (text, code) = run(&["--dir", "/nowhere/at/all"]);
        assert!(code == 2 && text.contains("/nowhere/at/all"), "{text}");
        std::fs::remove_dir(&dir).unwrap();
    }
}
