//! A server restarts itself where only a start helps, so that no operator has to
//! ([`RestartReason`]). To its data and its peers that is a crash.
//!
//! The process keeps its ID, and what `CONFIG SET` and `ACL SETUSER` have changed: a password must
//! not vanish unnoticed. The new program reads that from the first line of its standard input.
//!
//! Otherwise it behaves like a first start. The umask, the OOM score and the supervisor's state
//! outlast `exec`, so the new program also learns how the old one has changed them.

use std::{
    env,
    fs::{self, File},
    io::{self, Seek, Write},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use crate::{
    acl,
    config::{Config, args::STDIN_TEXT, file_modes, table},
    datadir::pools,
    file_ops,
    import::files::unix_ms,
    log,
    os::{host::oom, process, start_error::StartError, supervisor::ServiceNotifier},
    shared::{
        SharedState,
        shutdown::RestartReason,
        status::oversized::{OversizedTransaction, OversizedTransactions},
    },
};

/// Is set if standard input begins with a [`RestartState`].
const VARIABLE: &str = "EAGLE_RESTARTED";
/// How long a restart waits for the signature of the transaction that it drops.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(5);

static INHERITED: OnceLock<RestartState> = OnceLock::new();

/// What a server passes on.
#[derive(Debug, Serialize, Deserialize)]
struct RestartState {
    reason: RestartReason,
    /// Each with its [configured](table::DirectiveSpec::configured) value.
    directives: Vec<(String, Option<Vec<u8>>)>,
    /// As in an ACL file. `None` if they come from the other nodes, or were not loaded yet.
    users: Option<Vec<u8>>,
    oversized: Vec<OversizedTransaction>,
    /// The supervisor has been told that the server is ready.
    was_ready: bool,
    original_umask: Option<u32>,
    original_oom_score: Option<i32>,
}

impl RestartState {
    /// The state of a server that has had no clients since its start.
    fn new(reason: RestartReason, config: &Config) -> Self {
        // The restart must open the same pools, whatever the configuration file says by now. They
        // stay in the first folder, and the role has a file there.
        let locations = ["pool", "pool-dirs", "cluster-config-file"];
        let dir = config.launch.data_dir.clone();
        let dir = dir.map(|dir| ("dir".to_owned(), Some(dir.into_bytes())));
        let rows =
            table::TABLE.iter().filter(|row| row.is_mutable || locations.contains(&row.name));
        let kept = rows.filter(|row| !["dir", "replicaof"].contains(&row.name));
        let earlier = INHERITED.get();
        Self {
            reason,
            directives: kept
                .map(|row| (row.name.to_owned(), row.configured(config)))
                .chain(dir)
                .collect(),
            users: earlier.and_then(|state| state.users.clone()),
            oversized: earlier.map(|state| state.oversized.clone()).unwrap_or_default(),
            was_ready: earlier.is_some_and(|state| state.was_ready),
            original_umask: file_modes::original_umask(),
            original_oom_score: oom::original_score(),
        }
    }
}

/// Restarts a running server. Returns only if that fails.
pub(super) fn restart_running(
    reason: RestartReason,
    shared: &SharedState,
    is_ready: bool,
) -> StartError {
    let (oversized, since) = (&shared.oversized, Instant::now());
    while reason == RestartReason::Transaction
        && oversized.aborted_signature.get().is_none()
        && since.elapsed() < SIGNATURE_TIMEOUT
    {
        thread::sleep(Duration::from_millis(10));
    }
    let config = shared.config().1;
    let mut state = RestartState::new(reason, &config);
    state.users = (!config.cluster.shares_users()).then(|| config.acl.config_lines().join(&b'\n'));
    state.oversized = oversized.for_restart(unix_ms());
    state.was_ready |= is_ready;
    restart(&state, &config)
}

/// The same for a server whose start has failed.
pub(super) fn restart_starting(reason: RestartReason, config: &Config) -> StartError {
    restart(&RestartState::new(reason, config), config)
}

/// Whether a restart can replace damaged pools. It is tried once.
pub(super) fn may_heal(config: &Config) -> bool {
    config.cluster.has_control_plane() && !matches!(reason(), Some(RestartReason::Damage(_)))
}

fn restart(state: &RestartState, config: &Config) -> StartError {
    if let RestartReason::Damage(message) = &state.reason {
        tracing::error!("{message}");
    }
    tracing::warn!("The server restarts itself");
    let error = match write_state(state, config) {
        Ok(input) => {
            log::flush_at_exit();
            // The new program would not know that a launcher is waiting.
            super::launch::detach();
            process::exec_again(VARIABLE, input)
        }
        Err(error) => error,
    };
    StartError::Restart(error)
}

/// Fails if a restart could not read the configuration.
pub(super) fn check_config_file(config: &Config) -> io::Result<()> {
    if !config.config_file.is_empty() && !file_ops::is_file(Path::new(&config.config_file))? {
        return Err(io::Error::other("its configuration file cannot be read again"));
    }
    Ok(())
}

fn write_state(state: &RestartState, config: &Config) -> io::Result<File> {
    check_config_file(config)?;
    let mut bytes = serde_json::to_vec(state)?;
    bytes.push(b'\n');
    bytes.extend(STDIN_TEXT.get().into_iter().flatten());
    // The disk may be full.
    let mut file = File::from(memfd_create("restart", MemfdFlags::CLOEXEC)?);
    file.write_all(&bytes)?;
    file.rewind()?;
    Ok(file)
}

/// Reads what the server has passed on, if it has restarted. This precedes the configuration.
pub(crate) fn read_state() -> io::Result<()> {
    if env::var_os(VARIABLE).is_some() {
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        let state = serde_json::from_str(&line)?;
        let state = INHERITED.get_or_init(|| state);
        state.original_umask.into_iter().for_each(file_modes::inherit_original_umask);
        oom::inherit_original_score(state.original_oom_score);
    }
    Ok(())
}

/// Why the server has restarted, if it has.
pub(super) fn reason() -> Option<&'static RestartReason> {
    INHERITED.get().map(|state| &state.reason)
}

/// Detects the supervisor, which does not notice a restart by itself.
pub(super) fn attach_supervisor(config: &Config) -> ServiceNotifier {
    let mut supervisor = ServiceNotifier::detect(config.supervised);
    if INHERITED.get().is_some_and(|state| state.was_ready) {
        supervisor.notify_restarted();
    }
    supervisor
}

/// The transactions that earlier restarts have dropped.
pub(super) fn oversized_transactions() -> OversizedTransactions {
    OversizedTransactions::new(INHERITED.get().map(|it| it.oversized.clone()).unwrap_or_default())
}

/// Lets those run again that may fit now. Call it periodically.
pub(super) fn review_oversized(shared: &SharedState) {
    if !shared.oversized.refuses_any() || shared.loading.is_loading() {
        return;
    }
    let pools = pools::find(&shared.config().1).unwrap_or_default();
    let free_bytes = || {
        let disks = pools.iter().flat_map(|(_, path)| rustix::fs::statvfs(path));
        disks.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)).min().unwrap_or(0)
    };
    let (free, files) = (free_bytes(), pools.iter().flat_map(|(_, path)| fs::metadata(path)));
    let allocated: u64 = files.map(|file| file.blocks() * 512).sum();
    // A pool may have returned or taken space in between.
    if free.abs_diff(free_bytes()) < 1 << 20 {
        shared.oversized.review(free + allocated, unix_ms());
    }
}

/// Sets the directives as they were before the restart. Returns a warning for each that fails.
pub(crate) fn restore_directives(config: &mut Config) -> Vec<String> {
    let restore = |(name, value): &(String, Option<Vec<u8>>)| {
        let row = table::find(name.as_bytes()).filter(|row| row.configured(config) != *value)?;
        row.unset(config);
        row.set(config, value.as_ref()?).err().map(|_| format!("The restart has reset '{name}'"))
    };
    INHERITED.get().into_iter().flat_map(|state| &state.directives).filter_map(restore).collect()
}

/// The same for the users.
pub(super) fn restore_users(config: &mut Config) -> Result<(), StartError> {
    if let Some(text) = INHERITED.get().and_then(|state| state.users.as_ref()) {
        let users = acl::file::parse(text, "restart", config.default_channel_access())
            .map_err(|error| StartError::Users(error.to_string()))?;
        config.acl = users.inherit_user_ids(&config.acl).into();
    }
    Ok(())
}
