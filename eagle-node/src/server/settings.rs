//! `CONFIG SET` of process-wide settings, which the main thread applies: `port`, `bind`,
//! `tcp-keepalive`, `tls-*`, `maxclients`, `dir` and `oom-score-adj`.
//!
//! ```text
//!   core: CONFIG SET ─▶ a job ─▶ main thread: chdir, listen, publish, close the old ports
//!         all cores reload and update their listeners ◀─┘
//!        +OK
//! ```
//!
//! This keeps cores from blocking on DNS and the file system, and serializes the changes of
//! different clients. One `CONFIG SET` applies all of its pairs or none. If several are invalid,
//! the error is the one that Redis 7.2 reports (`src/config.c: configSetCommand`): values are set
//! in order, `dir` is entered when it is set, and listening comes last.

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
        set::{Refusal, SetError},
        table,
    },
    core::jobs::Configure,
    os::{listener::ListenConfig, oom, ring_mesh::Alarm, tls::certificates},
    runtime::handles::Handles,
};

/// Applies process-wide settings.
pub(super) struct Settings<'a> {
    pub(super) handles: &'a Handles,
    pub(super) alarm: &'a Alarm,
}

impl Settings<'_> {
    /// Applies all directives of a `CONFIG SET`, or none.
    pub(super) fn change(&self, configure: &Configure) -> Result<(), SetError> {
        let pairs = configure.pairs();
        let before = env::current_dir();
        let folder = self.enter(configure, &pairs)?;
        let listened = self.listen(configure, &pairs, folder.as_deref());
        if let (Err(_), Some(_)) = (&listened, folder)
            && let Err(error) = before.and_then(env::set_current_dir)
        {
            tracing::error!(%error, "could not return to the working directory");
        }
        listened
    }

    /// Enters `dir` if it is among the pairs and no earlier pair is invalid. Returns the new
    /// working directory.
    fn enter(
        &self,
        configure: &Configure,
        pairs: &[(&[u8], &[u8])],
    ) -> Result<Option<PathBuf>, SetError> {
        let (_, config) = self.handles.shared.config();
        if let Err(error) = config.with(pairs, configure.is_local)
            && !matches!(error, SetError::Refused(_, Refusal::Wrong(_)))
        {
            return Err(error);
        }
        let is_dir =
            |(name, _): &(&[u8], &[u8])| table::find(name).is_some_and(|row| row.name == "dir");
        let Some(at) = pairs.iter().position(is_dir) else { return Ok(None) };
        config.with(&pairs[..at], configure.is_local)?;
        let path = Path::new(OsStr::from_bytes(pairs[at].1));
        let entered = env::set_current_dir(path).and_then(|()| env::current_dir());
        entered.map(Some).map_err(|error| refused("dir", Refusal::System(code(&error))))
    }

    /// Raises the limit of open files for this configuration's clients.
    fn raise_open_files(&self, next: &Config) -> Result<(), SetError> {
        let possible = preflight::clients_possible(
            next.maxclients,
            self.handles.cores,
            2 * next.bind.len() + 1,
        )
        .unwrap_or(0);
        let is_enough = possible == next.maxclients;
        if is_enough { Ok(()) } else { Err(refused("maxclients", Refusal::Clients(possible))) }
    }

    /// Opens the new listeners, publishes the configuration, and closes the old listeners.
    fn listen(
        &self,
        configure: &Configure,
        pairs: &[(&[u8], &[u8])],
        folder: Option<&Path>,
    ) -> Result<(), SetError> {
        let changed = |present: &Config| {
            let mut changed = present.with(pairs, configure.is_local)?;
            if let Some(folder) = folder {
                changed.dir = folder.display().to_string();
            }
            Ok(changed)
        };
        let (_, present) = self.handles.shared.config();
        let next = changed(&present)?;
        if next.maxclients > present.maxclients {
            self.raise_open_files(&next)?;
        }
        let old = self.handles.listening.load().clone();
        let listened = match to_listen(pairs, &present, &next) {
            None => Ok((*old).clone()),
            Some(refusal) => {
                old.change(&ListenConfig::from(&next), self.handles.cores).map_err(|error| {
                    tracing::warn!("could not listen: {error}. The old ports and addresses stay");
                    refusal
                })
            }
        };
        let mut listened = listened?;
        if let Some(name) = speaks_anew(pairs) {
            let acceptor = certificates::read(&next).map_err(|why| {
                tracing::warn!("The old TLS settings stay: {why}");
                refused(name, Refusal::Tls)
            });
            match acceptor {
                Ok(acceptor) => listened = listened.accepting(acceptor),
                Err(refusal) => {
                    // Closes the listeners that were opened for this change.
                    listened.leave(&old);
                    return Err(refusal);
                }
            }
            if let Err(why) = certificates::check_out(&next) {
                listened.leave(&old);
                return Err(refused(why.directive, Refusal::TlsOut(why.sentence)));
            }
        }
        if next.oom_score_adj != present.oom_score_adj
            || next.oom_score_adj_values != present.oom_score_adj_values
        {
            oom::adjust(&next).map_err(|error| {
                tracing::warn!("Unable to write oom_score_adj: {error}");
                listened.leave(&old);
                refused("oom-score-adj", Refusal::OomScore)
            })?;
        }
        let new = Arc::new(listened);
        new.keep_alive(next.tcp_keepalive_s);
        self.handles.listening.update(|_| Ok::<_, SetError>(new.clone()))?;
        // The change was validated, so it also applies to whatever another client has set
        // meanwhile.
        self.handles.shared.change_config(changed)?;
        old.leave(&new);
        Ok(())
    }
}

/// Returns `Some` if the listeners must change, with the error to report if that fails: that of the
/// first directive that needs it.
fn to_listen(pairs: &[(&[u8], &[u8])], present: &Config, next: &Config) -> Option<SetError> {
    let named = pairs.iter().filter_map(|(name, _)| table::find(name));
    let mut refusals = named.filter_map(|row| match row.name {
        "port" if next.port != present.port => Some(refused("port", Refusal::Port)),
        "tls-port" if next.tls.port != present.tls.port => Some(refused("tls-port", Refusal::Port)),
        "bind" => Some(refused("bind", Refusal::Bind)),
        _ => None,
    });
    refusals.next()
}

/// The first TLS directive, if any. Certificates are then reloaded, even if nothing has changed.
fn speaks_anew(pairs: &[(&[u8], &[u8])]) -> Option<&'static str> {
    pairs
        .iter()
        .filter_map(|(name, _)| table::find(name))
        .map(|row| row.name)
        .find(|name| name.starts_with("tls-"))
}

fn refused(name: &str, refusal: Refusal) -> SetError {
    SetError::Refused(name.as_bytes().to_vec(), refusal)
}

/// The errno of an error. EINVAL for a path with a NUL byte, which never reaches the system.
fn code(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EINVAL)
}
