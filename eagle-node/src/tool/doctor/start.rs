//! The doctor's startup checks: the log file, users, certificates and listen addresses. They call
//! the same functions as a real start.

use std::{env, fs::OpenOptions, path::Path};

use super::{Finding, preflight::is_writable};
use crate::{
    config::{Config, PoolMode},
    log,
    os::{
        listen_addresses::Listening,
        listener::{self, ListenConfig},
        start_error::StartError,
        tls::certificates,
    },
};

/// One finding for each of these that is configured.
pub(super) fn examine(config: &Config) -> Vec<Finding> {
    let log =
        log::path(config).ok().filter(|_| !config.logfile.is_empty()).map(|path| log_file(&path));
    // The other paths are relative to it. A problem with the directory is a separate finding.
    let entered = env::set_current_dir(&config.dir);
    let is_there = entered.is_ok();
    // With pools, their directories were already checked.
    let folder = entered.err().filter(|_| config.pool == PoolMode::None).map(|error| {
        Finding::refusal(
            "folder",
            &StartError::NoDirectory { dir: config.dir.clone().into(), error },
        )
    });
    let users = (is_there && !config.aclfile.is_empty()).then(|| users(config));
    let tls = (is_there && config.tls.port != 0).then(|| tls(config));
    [folder, log, users, tls].into_iter().flatten().chain(addresses(config)).collect()
}

fn log_file(path: &Path) -> Finding {
    let (folder, shown) = (path.parent().unwrap_or(Path::new("/")), path.display());
    let can = if path.exists() {
        OpenOptions::new().append(true).open(path).is_ok()
    } else {
        is_writable(folder)
    };
    if can {
        Finding::good("log", format!("'{shown}' can be written"))
    } else {
        Finding::failure(
            "log",
            format!("'{shown}' cannot be written"),
            "create its directory, change the owner, or correct --logfile",
        )
    }
}

fn users(config: &Config) -> Finding {
    match crate::config::users::load(config) {
        Ok(_) => Finding::good("users", format!("'{}' is as it should be", config.aclfile)),
        Err(why) => Finding::failure("users", why, "correct the file, or --aclfile"),
    }
}

fn tls(config: &Config) -> Finding {
    match certificates::read(config) {
        Ok(_) => Finding::good("certificates", "there, and they fit"),
        Err(error) => Finding::refusal("certificates", &StartError::Tls(error)),
    }
}

fn addresses(config: &Config) -> Vec<Finding> {
    const CHECK: &str = "addresses";
    let wanted = ListenConfig::from(config);
    // Tries free ports, because the node itself may be using the configured ones.
    let free = |port: Option<u16>| port.map(|_| 0);
    let trial = ListenConfig {
        port: free(wanted.port),
        tls_port: free(wanted.tls_port),
        unix: "",
        ..wanted.clone()
    };
    if let Err(error) = Listening::new(&trial, None, 1) {
        return vec![Finding::refusal(CHECK, &error)];
    }
    let admin = ListenConfig { bind: &config.admin_bind, ..wanted.clone() };
    let ports = [
        (&wanted, wanted.port),
        (&wanted, wanted.tls_port),
        // The server picks another port unless this one was set explicitly.
        (&admin, chosen_admin_port(config)),
    ];
    let tried = ports
        .into_iter()
        .try_for_each(|(wanted, port)| listener::try_all(&wanted.addresses(port)?));
    let of_ports = match tried {
        Ok(()) => Finding::good(CHECK, "of this machine, and free"),
        Err(StartError::PortTaken(address)) => Finding::advice(
            CHECK,
            format!("somebody listens on {address}"),
            "nothing, if that is this node; else stop that server, or choose another --port or \
             --admin-port",
        ),
        Err(error) => Finding::refusal(CHECK, &error),
    };
    [Some(of_ports), unix(wanted.unix)].into_iter().flatten().collect()
}

/// The admin port, if there is one. 0 if any free port will do.
fn chosen_admin_port(config: &Config) -> Option<u16> {
    let port = Some(config.admin_port).filter(|port| *port != 0)?;
    Some(if config.admin_port_is_chosen { port } else { 0 })
}

/// Checks the Unix socket's path and directory.
fn unix(path: &str) -> Option<Finding> {
    const CHECK: &str = "unix socket";
    if !path.is_empty() && listener::accepts(Path::new(path)) {
        let found = format!("somebody listens on '{path}'");
        let remedy =
            "nothing, if that is this node; else stop that server, or choose another --unixsocket";
        return Some(Finding::advice(CHECK, found, remedy));
    }
    let folder = Path::new(path)
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty() && !is_writable(folder))?;
    let found = format!("no socket can be made in '{}'", folder.display());
    // systemd creates it when the service starts, and removes it when it stops.
    let is_made_at_start = folder.starts_with("/run") && !folder.exists();
    Some(if is_made_at_start {
        Finding::advice(
            CHECK,
            found,
            "nothing, if the unit makes it (RuntimeDirectory=); else make it",
        )
    } else {
        Finding::failure(CHECK, found, "make the folder, change its owner, or correct --unixsocket")
    })
}
