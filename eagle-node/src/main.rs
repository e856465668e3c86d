//! The `eagle-node` binary: runs a subcommand, or builds the configuration from its arguments and
//! starts a node.
//!
//! A startup error is printed as one sentence on standard error, with exit code 1.

use std::process::ExitCode;

use eagle_node::{
    config::{Config, Start, args::Sources},
    log, server,
    tool::{check, cluster, doctor, generate, snapshot},
};

#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "startup output goes to the terminal"
)]
fn main() -> ExitCode {
    end_at_panics();
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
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
        Ok(Start::Print(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Ok(Start::Topology(config)) => match eagle_node::tool::topology::describe(&config) {
            Ok(text) => {
                print!("{text}");
                ExitCode::SUCCESS
            }
            Err(error) => {
                eprintln!("{error}");
                ExitCode::FAILURE
            }
        },
        Ok(Start::Serve { config, notes, sources }) => match serve(*config, &notes, &sources) {
            Ok(()) => ExitCode::SUCCESS,
            Err(sentence) => {
                eprintln!("{sentence}");
                ExitCode::FAILURE
            }
        },
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Makes a panic abort the process, even in builds that unwind. Recovery is well tested, and a node
/// that is missing a thread is worse than none.
fn end_at_panics() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        std::process::abort();
    }));
}

fn serve(config: Config, notes: &[String], sources: &Sources) -> Result<(), String> {
    // This must happen before the log thread is spawned.
    server::hold_signals_back();
    log::start(&config).map_err(|error| blamed(Some(error.directive()), &error, sources))?;
    log::greet(&config);
    for note in notes {
        tracing::warn!("{note}");
    }
    let has_file = !config.logfile.is_empty();
    let ran = server::run(config).map_err(|error| blamed(error.directive(), &error, sources));
    if let (Err(sentence), true) = (&ran, has_file) {
        // Also write it to the log file, where an operator may look.
        tracing::error!("{sentence}");
    }
    log::end();
    ran
}

/// Formats an error, prefixed with the directive that it concerns and where that was set.
fn blamed(
    directive: Option<&'static str>,
    error: &dyn std::error::Error,
    sources: &Sources,
) -> String {
    match directive.map(|name| (name, sources.get(name))) {
        Some((name, Some(source))) => format!("{source}: '{name}': {error}"),
        Some((name, None)) => format!("by default: '{name}': {error}"),
        None => error.to_string(),
    }
}
