//! The file `eagle.role` stores the role set by `REPLICAOF` or `FAILOVER`, so that a restart does
//! not undo a failover when `CONFIG REWRITE` cannot write.
//!
//! The file also records the configured `replicaof` at that time. If that has changed since, the
//! operator's change is newer: the configuration wins and the file is removed. There is no file
//! while the role is the configured one, and none in a cluster.

use std::{
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};

use crate::{
    config::{Config, PoolMode, rewrite::replace_file},
    shared::SharedState,
};

const FILE_NAME: &str = "eagle.role";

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
    Path::new(&config.dir).join(FILE_NAME)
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
        return remove(&path).map_err(failed);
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
    let saved: SavedRole = match fs::read(path_in(config)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => serde_json::from_slice(&text?)?,
    };
    // `PoolMode::None` means no persistence.
    Ok((config.pool != PoolMode::None || saved.port == config.port).then_some(saved))
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    path.parent().map_or(Ok(()), |dir| fs::File::open(dir)?.sync_all())
}

/// Saves the server's current or upcoming role. A failover continues even if this fails.
pub(crate) fn save_role(shared: &SharedState) {
    /// `CONFIG REWRITE` and a role change may run concurrently.
    static WRITER: Mutex<()> = Mutex::new(());
    let _one_at_a_time = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
    let config = shared.config().1;
    if !config.cluster.has_control_plane()
        && let Err(error) = write(&config)
    {
        let path = path_in(&config);
        tracing::error!("{}: {error}. A restart may undo the change of role", path.display());
    }
}

fn write(config: &Config) -> io::Result<()> {
    let (replica, path) = (&config.replica, path_in(config));
    // `pending_primary` is a change of role that is requested and not yet in effect.
    let replicaof = replica.pending_primary.as_ref().unwrap_or(&replica.primary).clone();
    if replicaof == replica.configured_primary {
        return if matches!(read(config), Ok(None)) { Ok(()) } else { remove(&path) };
    }
    let saved =
        SavedRole { replicaof, configured: replica.configured_primary.clone(), port: config.port };
    replace_file(&path, format!("{}\n", serde_json::to_string(&saved)?).as_bytes())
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
