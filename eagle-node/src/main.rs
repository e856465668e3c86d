//! The `eagle-node` binary: runs a subcommand, or builds the configuration from its arguments and
//! starts a node.
//!
//! A startup error is printed as one sentence on standard error, with exit code 1.

use std::process::ExitCode;

use eagle_node::{
    config::{Config, StartupAction, args::DirectiveSources},
    log, server,
    tool::{check, cluster, doctor, generate, snapshot},
};

#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "startup output goes to the terminal"
)]
fn main() -> ExitCode {
    abort_on_panic();
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    let environment: Vec<(String, String)> = std::env::vars_os()
        .map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        })
        .collect();
    if let Some((first, rest)) = arguments.split_first()
        && let Some((text, code)) = match first.as_str() {
            "check" => Some(check::run(rest)),
            "cluster" => Some(cluster::run(rest, &environment)),
            "doctor" => Some(doctor::run(rest, &environment)),
            "generate" => Some(generate::run(rest)),
            "snapshot" => Some(snapshot::run(rest)),
            _ => None,
        }
    {
        print!("{text}");
        return ExitCode::from(code);
    }
    match Config::from_args(&arguments, &environment) {
        Ok(StartupAction::Print(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Ok(StartupAction::Topology(config)) => {
            match eagle_node::tool::topology::describe(&config) {
                Ok(text) => {
                    print!("{text}");
                    ExitCode::SUCCESS
                }
                Err(error) => {
                    eprintln!("{error}");
                    ExitCode::FAILURE
                }
            }
        }
        Ok(StartupAction::Serve { config, notes, sources }) => {
            match serve(*config, &notes, &sources) {
                Ok(()) => ExitCode::SUCCESS,
                Err(message) => {
                    eprintln!("{message}");
                    ExitCode::FAILURE
                }
            }
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Makes a panic abort the process, even in builds that unwind. Recovery is well tested, and a node
/// that is missing a thread is worse than none.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::abort();
    }));
}

fn serve(config: Config, notes: &[String], sources: &DirectiveSources) -> Result<(), String> {
    // This must happen before the log thread is spawned.
    server::hold_signals_back();
    log::start(&config)
        .map_err(|error| with_directive_source(Some(error.directive()), &error, sources))?;
    log::log_banner(&config);
    for note in notes {
        tracing::warn!("{note}");
    }
    let has_file = !config.logfile.is_empty();
    let result = server::run(config)
        .map_err(|error| with_directive_source(error.directive(), &error, sources));
    if let (Err(message), true) = (&result, has_file) {
        // Also write it to the log file, where an operator may look.
        tracing::error!("{message}");
    }
    log::flush_at_exit();
    result
}

/// Formats an error, prefixed with the directive that it concerns and where that was set.
fn with_directive_source(
    directive: Option<&'static str>,
    error: &dyn std::error::Error,
    sources: &DirectiveSources,
) -> String {
    match directive.map(|name| (name, sources.get(name))) {
        Some((name, Some(source))) => format!("{source}: '{name}': {error}"),
        Some((name, None)) => format!("by default: '{name}': {error}"),
        None => error.to_string(),
    }
}
