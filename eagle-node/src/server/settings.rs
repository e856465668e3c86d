//! `CONFIG SET` of process-wide settings, which the main thread applies: `port`, `bind`,
//! `tcp-keepalive`, `tls-*`, `maxclients`, `dir` and `oom-score-adj`.
//!
//! ```text
//!   core: CONFIG SET ─▶ a job ─▶ main thread: chdir, listen, publish, close the old ports
//!         all cores reload and update their listeners ◀─┘
//!         +OK
//! ```
//!
//! This keeps cores (the threads that serve clients) from blocking on DNS and the file system, and
//! serializes the changes of different clients. One `CONFIG SET` applies all of its pairs or none.
//! If several are invalid, the error is the one that Redis 7.2 reports: values are set in order,
//! `dir` is entered when it is set, and listening comes last.

use std::{
    env,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::preflight;
use crate::{
    config::{
        Config,
        set::{ConfigSetError, SetFailure},
        table,
    },
    core::jobs::ConfigSetArgs,
    file_ops,
    os::{
        host::oom,
        listener::ListenConfig,
        ring_mesh::CoreWaker,
        tls::{certificates, loaded::LoadedTls},
    },
    runtime::handles::NodeHandles,
};

/// Applies process-wide settings.
pub(super) struct ProcessSettings<'a> {
    pub(super) handles: &'a NodeHandles,
    pub(super) waker: &'a CoreWaker,
}

impl ProcessSettings<'_> {
    /// Applies all directives of a `CONFIG SET`, or none.
    pub(super) fn apply(&self, args: &ConfigSetArgs) -> Result<(), ConfigSetError> {
        let pairs = args.pairs();
        let before = env::current_dir();
        let directory = self.enter_directory(args, &pairs)?;
        let result = self.update_listeners(args, &pairs, directory.as_deref());
        if let (Err(_), Some(_)) = (&result, directory)
            && let Err(error) = before.and_then(env::set_current_dir)
        {
            tracing::error!(%error, "could not return to the working directory");
        }
        result
    }

    /// Enters `dir` if it is among the pairs and no earlier pair is invalid. Returns the new
    /// working directory.
    fn enter_directory(
        &self,
        args: &ConfigSetArgs,
        pairs: &[(&[u8], &[u8])],
    ) -> Result<Option<PathBuf>, ConfigSetError> {
        let (_, config) = self.handles.shared.config();
        if let Err(error) = config.with_changes(pairs, args.is_local)
            && !matches!(error, ConfigSetError::Rejected(_, SetFailure::InvalidValue(_)))
        {
            return Err(error);
        }
        let is_dir = |(name, _): &(&[u8], &[u8])| {
            table::find(name).is_some_and(|directive| directive.name == "dir")
        };
        let Some(at) = pairs.iter().position(is_dir) else { return Ok(None) };
        config.with_changes(&pairs[..at], args.is_local)?;
        let path = Path::new(OsStr::from_bytes(pairs[at].1));
        let entered = env::set_current_dir(path).and_then(|()| env::current_dir());
        entered.map(Some).map_err(|error| set_error("dir", SetFailure::System(errno_of(&error))))
    }

    /// Follows a `maxclients` that the node has got from its failover group since it was `known`.
    pub(super) fn follow_maxclients(&self, known: &mut u32) {
        let (_, config) = self.handles.shared.config();
        if std::mem::replace(known, config.maxclients) < config.maxclients
            && config.cluster.is_failover_group()
            && let Err(error) = self.raise_open_files(&config)
        {
            tracing::warn!("This node cannot have the 'maxclients' of its group: {error}");
        }
    }

    /// Raises the limit of open files for this configuration's clients.
    fn raise_open_files(&self, next: &Config) -> Result<(), ConfigSetError> {
        // Each core may listen on a TCP and a TLS port per address, and on the Unix socket.
        let possible = preflight::max_possible_clients(
            next.maxclients,
            self.handles.cores,
            2 * next.bind.len() + 1,
        )
        .unwrap_or(0);
        self.handles.shared.client_permits.set_files_max(preflight::connection_files_max(next));
        let is_enough = possible == next.maxclients;
        if is_enough {
            Ok(())
        } else {
            Err(set_error("maxclients", SetFailure::MaxClients(possible)))
        }
    }

    /// Opens the new listeners, publishes the configuration, and closes the old listeners.
    fn update_listeners(
        &self,
        args: &ConfigSetArgs,
        pairs: &[(&[u8], &[u8])],
        directory: Option<&Path>,
    ) -> Result<(), ConfigSetError> {
        let changed = |current: &Config| {
            let mut changed = args.apply_to(current)?;
            if let Some(directory) = directory {
                changed.working_dir = directory.display().to_string();
                // A data directory that was renamed gets its new path this way.
                if let Some(data_dir) = &mut changed.launch.data_dir
                    && matches!(file_ops::exists(current.data_dir()), Ok(false))
                {
                    data_dir.clone_from(&changed.working_dir);
                }
            }
            Ok::<_, ConfigSetError>(changed)
        };
        let (_, current) = self.handles.shared.config();
        let next = changed(&current)?;
        if next.maxclients > current.maxclients {
            self.raise_open_files(&next)?;
        }
        let old = self.handles.listeners.load().clone();
        let new_listeners = match needs_rebind(pairs, &current, &next) {
            None => Ok((*old).clone()),
            Some(rejection) => {
                old.rebind(&ListenConfig::from(&next), self.handles.cores).map_err(|error| {
                    tracing::warn!("could not listen: {error}. The old ports and addresses stay");
                    rejection
                })
            }
        };
        let new_listeners = new_listeners?;
        let tls = first_tls_directive(pairs).map(|name| load_tls(name, &next)).transpose();
        // Closes the listeners that were opened for this change.
        let tls = tls.inspect_err(|_| new_listeners.close_removed(&old))?;
        if next.oom_score_adj != current.oom_score_adj
            || next.oom_score_adj_values != current.oom_score_adj_values
        {
            oom::adjust(&next).map_err(|error| {
                tracing::warn!("Unable to write oom_score_adj: {error}");
                new_listeners.close_removed(&old);
                set_error("oom-score-adj", SetFailure::OomScore)
            })?;
        }
        if let Some(tls) = tls {
            tls.publish(&self.handles.shared);
        }
        let new = Arc::new(new_listeners);
        new.set_keepalive_time(next.tcp_keepalive_s);
        self.handles.listeners.update(|_| Ok::<_, ConfigSetError>(new.clone()))?;
        // The change was validated, so it also applies to whatever another client has set
        // meanwhile.
        self.handles.shared.change_config(changed)?;
        old.close_removed(&new);
        Ok(())
    }
}

/// Returns `Some` if the listeners must change, with the error to report if that fails: that of the
/// first directive that needs it.
fn needs_rebind(
    pairs: &[(&[u8], &[u8])],
    current: &Config,
    next: &Config,
) -> Option<ConfigSetError> {
    let named = pairs.iter().filter_map(|(name, _)| table::find(name));
    let mut rejections = named.filter_map(|directive| match directive.name {
        "port" if next.port != current.port => Some(set_error("port", SetFailure::Port)),
        "tls-port" if next.tls.port != current.tls.port => {
            Some(set_error("tls-port", SetFailure::Port))
        }
        "bind" => Some(set_error("bind", SetFailure::Bind)),
        _ => None,
    });
    rejections.next()
}

/// The first TLS directive, if any. Certificates are then reloaded, even if nothing has changed.
fn first_tls_directive(pairs: &[(&[u8], &[u8])]) -> Option<&'static str> {
    pairs
        .iter()
        .filter_map(|(name, _)| table::find(name))
        .map(|spec| spec.name)
        .find(|name| name.starts_with("tls-"))
}

/// Loads the TLS files for a change of the named directive.
fn load_tls(name: &str, next: &Config) -> Result<LoadedTls, ConfigSetError> {
    let reject = |cause| {
        tracing::warn!("The old TLS settings stay: {cause}");
        set_error(name, SetFailure::Tls)
    };
    if let Err(cause) = certificates::validate_outgoing(next) {
        // A fault that also concerns clients gets the error of Redis.
        certificates::tls_port_config(next).map_err(reject)?;
        return Err(set_error(cause.directive, SetFailure::OutgoingTls(cause.message)));
    }
    LoadedTls::load(next).map_err(reject)
}

fn set_error(name: &str, rejection: SetFailure) -> ConfigSetError {
    ConfigSetError::Rejected(name.as_bytes().to_vec(), rejection)
}

/// The errno of an error. EINVAL for a path with a NUL byte, which never reaches the system.
fn errno_of(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EINVAL)
}
