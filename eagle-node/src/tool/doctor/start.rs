//! The doctor's startup checks: the log file, users, certificates and listen addresses. They call
//! the same functions as a real start.

use std::{env, fs::OpenOptions, io, path::Path};

use super::{
    DoctorFinding,
    preflight::{READ_ONLY_DIRECTORY, is_writable, needs_writable_directory},
};
use crate::{
    backup::BackupService,
    config::{Config, PoolMode},
    log,
    os::{
        listen_addresses::ListenerSet,
        listener::{self, ListenConfig},
        start_error::StartError,
        tls::certificates,
    },
};

/// One finding for each of these that is configured.
pub(super) fn run_checks(config: &Config) -> Vec<DoctorFinding> {
    let log = log::path(config)
        .ok()
        .filter(|_| !config.logfile.is_empty())
        .map(|path| check_log_file(&path));
    // The other paths are relative to it. A problem with the directory is a separate finding.
    let entered = env::set_current_dir(config.data_dir());
    let has_directory = entered.is_ok();
    // With persistence, the storage checks have already covered the directory.
    let directory = check_directory(config, entered).filter(|_| config.pool == PoolMode::None);
    let users = (has_directory && !config.aclfile.is_empty()).then(|| users(config));
    let uses_tls = config.tls.port != 0 || config.replica.uses_tls;
    let tls = if has_directory && uses_tls { tls(config) } else { Vec::new() };
    [directory, log, users]
        .into_iter()
        .flatten()
        .chain(tls)
        .chain(backup(config))
        .chain(addresses(config))
        .collect()
}

/// A finding if the working directory could not be entered, or is not writable.
fn check_directory(config: &Config, entered: io::Result<()>) -> Option<DoctorFinding> {
    const CHECK: &str = "folder";
    let dir = config.data_dir().to_owned();
    let error = match entered {
        Err(error) => StartError::NoDirectory { dir, error },
        Ok(()) if is_writable(Path::new(".")) => return None,
        Ok(()) if needs_writable_directory(config) => StartError::NotWritable { dir },
        Ok(()) => {
            let found = format!("'{}' is not writable: {READ_ONLY_DIRECTORY}", dir.display());
            return Some(DoctorFinding::advice(CHECK, found, "nothing, if this is only a cache"));
        }
    };
    Some(DoctorFinding::from_start_error(CHECK, &error))
}

fn check_log_file(path: &Path) -> DoctorFinding {
    let (directory, shown) = (path.parent().unwrap_or(Path::new("/")), path.display());
    let can_write = if !matches!(path.try_exists(), Ok(false)) {
        OpenOptions::new().append(true).open(path).is_ok()
    } else {
        is_writable(directory)
    };
    if can_write {
        DoctorFinding::good("log", format!("'{shown}' can be written"))
    } else {
        DoctorFinding::failure(
            "log",
            format!("'{shown}' cannot be written"),
            "create its directory, change the owner, or correct --logfile",
        )
    }
}

fn users(config: &Config) -> DoctorFinding {
    match crate::config::users::load(config) {
        Ok(_) => DoctorFinding::good("users", format!("'{}' is as it should be", config.aclfile)),
        Err(reason) => DoctorFinding::failure("users", reason, "correct the file, or --aclfile"),
    }
}

/// Checks the directives of the backup. This does not access the store.
fn backup(config: &Config) -> Option<DoctorFinding> {
    if let Err(error) = BackupService::check_settings(config) {
        let remedy = format!("correct --{}", error.directive()?);
        return Some(DoctorFinding::failure("backup", error.to_string(), remedy));
    }
    Some(DoctorFinding::advice("backup", config.backup.retention_warning()?, "write 7d for a week"))
}

fn tls(config: &Config) -> Vec<DoctorFinding> {
    const CHECK: &str = "certificates";
    // A start also reads the files for links to other servers.
    let loaded =
        certificates::tls_port_config(config).and_then(|_| match config.replica.uses_tls {
            true => certificates::validate_outgoing(config),
            false => Ok(()),
        });
    if let Err(error) = loaded {
        return vec![DoctorFinding::from_start_error(CHECK, &StartError::Tls(error))];
    }
    let problems = certificates::find_problems(config);
    if problems.is_empty() {
        return vec![DoctorFinding::good(CHECK, "there, and they fit")];
    }
    problems.into_iter().map(|it| DoctorFinding::advice(CHECK, it.problem, it.remedy)).collect()
}

fn addresses(config: &Config) -> Vec<DoctorFinding> {
    const CHECK: &str = "addresses";
    let listen_config = ListenConfig::from(config);
    // Tries free ports, because the node itself may be using the configured ones.
    let free = |port: Option<u16>| port.map(|_| 0);
    let probe_config = ListenConfig {
        port: free(listen_config.port),
        tls_port: free(listen_config.tls_port),
        unix: "",
        ..listen_config.clone()
    };
    // Without a TLS configuration, and with the sockets of one shard.
    if let Err(error) = ListenerSet::new(&probe_config, 1) {
        return vec![DoctorFinding::from_start_error(CHECK, &error)];
    }
    let admin = ListenConfig { bind: &config.admin_bind, ..listen_config.clone() };
    let ports = [
        (&listen_config, listen_config.port),
        (&listen_config, listen_config.tls_port),
        // The server picks another port unless this one was set explicitly.
        (&admin, chosen_admin_port(config)),
    ];
    let errors = ports.into_iter().filter_map(|(listen_config, port)| {
        listen_config.addresses(port).and_then(|all| listener::check_bindable(&all)).err()
    });
    // The ports of a running node must not hide a wrong address.
    let ports_finding = match errors.min_by_key(|it| matches!(it, StartError::PortTaken(_))) {
        None => DoctorFinding::good(CHECK, "of this machine, and free"),
        Some(StartError::PortTaken(address)) => DoctorFinding::advice(
            CHECK,
            format!("somebody listens on {address}"),
            "nothing, if that is this node; else stop that server, or choose another --port or \
             --admin-port",
        ),
        Some(error) => DoctorFinding::from_start_error(CHECK, &error),
    };
    [Some(ports_finding), unix(listen_config.unix)].into_iter().flatten().collect()
}

/// The admin port, if there is one. 0 if any free port will do.
fn chosen_admin_port(config: &Config) -> Option<u16> {
    let port = Some(config.admin_port).filter(|port| *port != 0)?;
    Some(if config.admin_port_is_explicit { port } else { 0 })
}

/// Checks the Unix socket's path and directory.
fn unix(path: &str) -> Option<DoctorFinding> {
    const CHECK: &str = "unix socket";
    if !path.is_empty() && listener::accepts_connections(Path::new(path)) {
        let found = format!("somebody listens on '{path}'");
        let remedy =
            "nothing, if that is this node; else stop that server, or choose another --unixsocket";
        return Some(DoctorFinding::advice(CHECK, found, remedy));
    }
    let directory = Path::new(path)
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty() && !is_writable(directory))?;
    let found = format!("no socket can be made in '{}'", directory.display());
    // systemd creates it when the service starts, and removes it when it stops.
    let is_made_at_start =
        directory.starts_with("/run") && matches!(directory.try_exists(), Ok(false));
    Some(if is_made_at_start {
        DoctorFinding::advice(
            CHECK,
            found,
            "nothing, if the unit makes it (RuntimeDirectory=); else make it",
        )
    } else {
        DoctorFinding::failure(
            CHECK,
            found,
            "make the folder, change its owner, or correct --unixsocket",
        )
    })
}
