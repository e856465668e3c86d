//! `eagle-node` without a subcommand: starts the log and the server. An error is one sentence on
//! standard error, with exit code 1.

use std::fmt::Display;

use super::{ToolError, ToolResult, arguments::DirectiveArgs, subcommand_names};
use crate::{
    config::{StartupConfig, args::redact_secrets, file::SettingSource, hints},
    log,
    os::process,
    server::{
        self,
        launch::{self, DaemonRole},
        restart,
    },
};

pub(super) fn run(directives: &DirectiveArgs) -> ToolResult {
    let redacted = process::save_and_redact_arguments(redact_secrets);
    restart::read_state().map_err(ToolError::refused)?;
    let StartupConfig { mut config, mut startup_messages, sources } = load(directives)?;
    startup_messages.extend(restart::restore_directives(&mut config));
    if let Err(error) = redacted {
        startup_messages.push(format!("Passwords in flags stay visible to other users: {error}"));
    }
    // Adds the directive that an error concerns, and where that was set.
    let explain = |directive: Option<&str>, error: &dyn Display| {
        ToolError::refused(match directive.map(|name| (name, sources.get(name))) {
            Some((name, Some(source))) => format!("{source}: '{name}': {error}"),
            Some((name, None)) => format!("by default: '{name}': {error}"),
            None => error.to_string(),
        })
    };
    if config.launch.daemonize {
        let is_flag = matches!(sources.get("daemonize"), Some(SettingSource::Flag));
        match launch::daemonize(&config, is_flag).map_err(|it| explain(Some("daemonize"), &it))? {
            DaemonRole::Launcher(code) => return Ok((String::new(), code)),
            DaemonRole::Foreground(reason) => startup_messages
                .push(format!("'daemonize': the server stays in the foreground, because {reason}")),
            DaemonRole::Server => {}
        }
    }
    // This must happen before the log thread is spawned.
    server::block_shutdown_signals();
    server::preflight::check_first_thread().map_err(ToolError::refused)?;
    log::start(&config).map_err(|error| explain(Some(error.directive()), &error))?;
    log::log_banner(&config);
    for message in startup_messages {
        tracing::warn!("{message}");
    }
    let has_file = !config.logfile.is_empty();
    let result = server::run(config).map_err(|error| explain(error.directive(), &error));
    if let (Err(error), true) = (&result, has_file) {
        // Also write it to the log file, where an operator may look.
        tracing::error!("{}", error.message);
    }
    launch::remove_pid_file();
    log::flush_at_exit();
    result.map(|()| (String::new(), 0))
}

/// A file that cannot be read may be a mistyped subcommand.
fn load(directives: &DirectiveArgs) -> Result<StartupConfig, ToolError> {
    directives.load().map_err(|mut error| {
        if let (None, Some(word)) = (&error.source, directives.words.first())
            && let Some(name) = hints::closest(word, subcommand_names().iter().map(String::as_str))
        {
            error.reason += &format!(", or did you mean 'eagle-node {name}'?");
        }
        ToolError::refused(error)
    })
}
