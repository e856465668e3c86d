//! The file `eagle.role` stores the role set by `REPLICAOF` or `FAILOVER`, so that a restart does
//! not undo a failover when `CONFIG REWRITE` cannot write.
//!
//! The file also records the configured `replicaof` at that time. If that has changed since, the
//! operator's change is newer: the configuration wins and the file is removed. There is no file
//! while the role is the configured one, and none in a cluster.

use std::{
    convert::Infallible,
    io,
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};

use super::error::RoleChangeError;
use crate::{
    config::{Config, PoolMode},
    file_ops,
    shared::SharedState,
};

const FILE_NAME: &str = "eagle.role";

/// `CONFIG REWRITE` and a role change may run concurrently.
static WRITER: Mutex<()> = Mutex::new(());

#[derive(Debug, Serialize, Deserialize)]
struct SavedRole {
    /// The host and port of the primary; empty if this server is one.
    replicaof: String,
    /// The configured `replicaof` at that time.
    configured: String,
    /// Identifies the file's owner: servers without persistence do not lock their directory, and
    /// may share it.
    port: u16,
}

impl SavedRole {
    fn applies_to(&self, config: &Config) -> bool {
        !config.cluster.has_control_plane() && self.configured == config.replica.primary
    }
}

/// The role file cannot be read or removed.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}. Remove the file to start in the role that 'replicaof' names")]
pub(crate) struct RoleFileError {
    path: PathBuf,
    error: io::Error,
}

fn path_in(config: &Config) -> PathBuf {
    config.data_dir().join(FILE_NAME)
}

fn describe(replicaof: &str) -> String {
    if replicaof.is_empty() { "a primary".to_owned() } else { format!("a replica of {replicaof}") }
}

/// Restores the server's last role at startup.
///
/// # Errors
/// The file cannot be read. Guessing the role could overwrite a primary's data.
pub(crate) fn restore_role(config: &mut Config) -> Result<(), RoleFileError> {
    config.replica.configured_primary.clone_from(&config.replica.primary);
    let path = path_in(config);
    let failed = |error| RoleFileError { path: path.clone(), error };
    let Some(saved) = read(config).map_err(failed)? else { return Ok(()) };
    if !saved.applies_to(config) {
        tracing::info!("The configuration has changed, and replaces the role in {FILE_NAME}");
        return file_ops::remove(&path).map_err(failed);
    }
    tracing::warn!(
        "This server starts as {}, as it was last, and not as {}, as is configured. To change \
         that, send REPLICAOF, or remove {} before a start",
        describe(&saved.replicaof),
        describe(&saved.configured),
        path.display()
    );
    config.replica.primary = saved.replicaof;
    Ok(())
}

/// Like [`restore_role`], but it neither logs nor removes the file.
pub(crate) fn preview_role(config: &mut Config) -> Result<(), RoleFileError> {
    let saved = read(config).map_err(|error| RoleFileError { path: path_in(config), error })?;
    if let Some(saved) = saved.filter(|saved| saved.applies_to(config)) {
        config.replica.primary = saved.replicaof;
    }
    Ok(())
}

/// The saved role of this server, if there is one.
fn read(config: &Config) -> io::Result<Option<SavedRole>> {
    let Some(text) = file_ops::read(&path_in(config))? else { return Ok(None) };
    let saved: SavedRole = serde_json::from_slice(&text)?;
    // `PoolMode::None` means no persistence.
    Ok((config.pool != PoolMode::None || saved.port == config.port).then_some(saved))
}

/// Stores an upcoming role, and then makes it the `pending_primary`. So a restart cannot make a
/// replica of a server that has accepted writes. A role that is pending already was requested
/// later, and stays unless this one `is_newest`.
pub(super) fn request_role(
    shared: &SharedState,
    primary: &str,
    is_newest: bool,
) -> Result<(), RoleChangeError> {
    let _one_at_a_time = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
    let config = shared.config().1;
    if config.replica.pending_primary.is_some() && !is_newest {
        return Ok(());
    }
    match write(&config, primary) {
        Ok(()) => {}
        // It can keep nothing in a folder that is read-only or gone.
        Err(error)
            if config.pool == PoolMode::None
                && (file_ops::is_read_only(&error) || file_ops::is_absent(&error)) =>
        {
            log_unsaved(&config, &error);
        }
        Err(error) => {
            tracing::error!("{}: {error}. The role is not changed", path_in(&config).display());
            return Err(RoleChangeError::NotStored(error));
        }
    }
    let change = |config: &Config| {
        let mut config = config.clone();
        config.replica.pending_primary = Some(primary.to_owned());
        Ok::<_, Infallible>(config)
    };
    let Ok(()) = shared.change_config(change);
    Ok(())
}

/// Updates the file after a change of the configured or the pending role.
pub(super) fn save_role(shared: &SharedState) {
    let _one_at_a_time = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
    let config = shared.config().1;
    let primary = config.replica.pending_primary.as_ref().unwrap_or(&config.replica.primary);
    if let Err(error) = file_ops::retry(|| write(&config, primary)) {
        log_unsaved(&config, &error);
    }
}

fn log_unsaved(config: &Config, error: &io::Error) {
    let path = path_in(config);
    tracing::error!("{}: {error}. A restart may undo the change of role", path.display());
}

fn write(config: &Config, primary: &str) -> io::Result<()> {
    if config.cluster.has_control_plane() {
        return Ok(());
    }
    let (replica, path) = (&config.replica, path_in(config));
    if primary == replica.configured_primary {
        return match read(config) {
            Ok(None) => Ok(()),
            // It may be the file of another server.
            Err(error) if config.pool == PoolMode::None => Err(error),
            _ => file_ops::remove(&path),
        };
    }
    let saved = SavedRole {
        replicaof: primary.to_owned(),
        configured: replica.configured_primary.clone(),
        port: config.port,
    };
    file_ops::replace(&path, format!("{}\n", serde_json::to_string(&saved)?).as_bytes())
}

/// Called when `CONFIG REWRITE` has written this `replicaof`. The next start reads it, unless a
/// flag or an environment variable overrides the file.
pub(crate) fn record_rewritten_role(shared: &SharedState, replicaof: &str) {
    let current = shared.config().1;
    if current.replica.is_set_outside_file || current.replica.configured_primary == replicaof {
        return;
    }
    let change = |config: &Config| {
        let mut config = config.clone();
        replicaof.clone_into(&mut config.replica.configured_primary);
        Ok::<_, Infallible>(config)
    };
    let Ok(()) = shared.change_config(change);
    save_role(shared);
}
