//! The directives for the scripts that start a server: `daemonize`, `pidfile`, `unixsocketgroup`.
//!
//! Releases up to 0.3 ignored them, and many configuration files of Redis have them. So a pid file
//! or a group that cannot be set is only a warning, and a file never makes the server detach.
//!
//! ```text
//!   the launched process ─┬─ waits ───────────────────────▶ exits with 0, or with the child's code
//!                         └─ fork ─▶ the server starts ─▶ detaches ─▶ serves
//! ```
//!
//! Until it detaches, the server has the terminal, so its errors and Ctrl-C work as usual.

use std::{
    env,
    fs::{self, File},
    io::{self, PipeWriter, Read as _, Write as _},
    os::unix::process::parent_id,
    path::{Path, PathBuf},
    process,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustix::process::{WaitOptions, waitpid};

use super::restart;
use crate::{
    config::{Config, SupervisorMode, file_modes},
    file_ops,
    os::process::daemon,
};

/// The programs that take the exit of their child for the end of the service or container.
const SUPERVISORS: [&str; 10] = [
    "catatonit",
    "docker-init",
    "dumb-init",
    "podman-init",
    "runsv",
    "s6-supervise",
    "supervise",
    "supervisord",
    "systemd",
    "tini",
];
/// How long the launched process waits for the data. The script's next command may not expect
/// `LOADING`, but the script may have a timeout too.
const LOADING_WAIT_MAX: Duration = Duration::from_secs(10);

static LAUNCHER: Mutex<Option<WaitingLauncher>> = Mutex::new(None);

/// The launched process, while it waits.
struct WaitingLauncher {
    pipe: PipeWriter,
    null_device: File,
    since: Instant,
}

/// The result of `daemonize yes`.
pub(crate) enum DaemonRole {
    /// This process is the server.
    Server,
    /// The same, but it does not detach, for this reason.
    Foreground(&'static str),
    /// This process exits with this code.
    Launcher(u8),
}

/// Forks, if that is allowed. Call it before any thread starts.
pub(crate) fn daemonize(config: &Config, is_flag: bool) -> io::Result<DaemonRole> {
    if restart::reason().is_some() {
        return Ok(DaemonRole::Server);
    } else if !is_flag {
        return Ok(DaemonRole::Foreground("only the flag --daemonize yes detaches"));
    } else if process::id() == 1 || is_supervised(config.supervised) {
        return Ok(DaemonRole::Foreground("it is process 1, or has a supervisor"));
    }
    let null_device = File::options().read(true).write(true).open("/dev/null")?;
    let (mut reader, pipe) = io::pipe()?;
    let Some(child) = daemon::fork()? else {
        let launcher = WaitingLauncher { pipe, null_device, since: Instant::now() };
        *LAUNCHER.lock().unwrap_or_else(PoisonError::into_inner) = Some(launcher);
        return Ok(DaemonRole::Server);
    };
    drop(pipe);
    if reader.read_exact(&mut [0]).is_ok() {
        return Ok(DaemonRole::Launcher(0));
    }
    let code =
        waitpid(Some(child), WaitOptions::empty())?.and_then(|(_, status)| status.exit_status());
    // Even a clean exit means that no server is running.
    Ok(DaemonRole::Launcher(code.map_or(1, |code| (code as u8).max(1))))
}

/// All descendants inherit a supervisor's variables, so they count only with `supervised auto`.
fn is_supervised(mode: SupervisorMode) -> bool {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    let parent = fs::read_to_string(format!("/proc/{}/comm", parent_id())).unwrap_or_default();
    matches!(mode, SupervisorMode::Systemd | SupervisorMode::Upstart)
        || mode == SupervisorMode::Auto && ["NOTIFY_SOCKET", "UPSTART_JOB"].into_iter().any(is_set)
        || env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid.parse() == Ok(process::id()))
        || SUPERVISORS.contains(&parent.trim_end())
}

/// Leaves the terminal, and lets the launched process exit, if one is waiting.
pub(super) fn detach() {
    detach_after(Duration::ZERO);
}

/// The same for a server that listens, but takes long to load.
pub(super) fn detach_if_overdue() {
    detach_after(LOADING_WAIT_MAX);
}

fn detach_after(wait: Duration) {
    let mut waiting = LAUNCHER.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(mut launcher) = waiting.take_if(|it| it.since.elapsed() >= wait) else { return };
    daemon::leave_terminal(&launcher.null_device);
    // The launched process may have been killed.
    let _ = launcher.pipe.write_all(&[0]);
}

fn pid_file_path(config: &Config) -> Option<PathBuf> {
    let name = &config.launch.pid_file;
    (!name.is_empty()).then(|| config.working_dir().join(name))
}

fn read_pid(path: &Path) -> io::Result<Option<u32>> {
    let text = if file_ops::is_file(path)? { file_ops::read_text(path)? } else { None };
    Ok(text.and_then(|text| text.trim().parse().ok()))
}

/// The path of the pid file, once this process has written it.
static PID_FILE: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Call this once the node has its folder and ports, so that a second start changes nothing.
pub(super) fn write_pid_file(config: &Config) {
    let Some(path) = pid_file_path(config) else { return };
    let write = || {
        // A trial may use the configuration file of a Redis that is still running.
        if let Some(pid) = read_pid(&path)?.filter(|pid| is_other_server(*pid)) {
            return Err(io::Error::other(format!("it names the running server {pid}")));
        }
        let is_new = !file_ops::exists(&path)?;
        // In place, because an init script may provide the file in a folder of root.
        let mut file = File::create(&path)?;
        if is_new && let Some(mode) = file_modes::under_original_umask(0o644) {
            // Some file systems have no permissions.
            let _ = file.set_permissions(mode);
        }
        file.write_all(format!("{}\n", process::id()).as_bytes())
    };
    match write() {
        Ok(()) => *PID_FILE.lock().unwrap_or_else(PoisonError::into_inner) = Some(path),
        Err(error) => tracing::warn!("The pidfile '{}' is not written: {error}", path.display()),
    }
}

fn is_other_server(pid: u32) -> bool {
    // The command line of a process that has exited is empty.
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let program = line.split(|byte| b" \0".contains(byte)).next().unwrap_or_default();
    let program = String::from_utf8_lossy(program);
    // In a restarted container, the old ID may now be that of one of this server's threads.
    let is_own = pid == parent_id() || fs::metadata(format!("/proc/self/task/{pid}")).is_ok();
    !is_own && ["redis-server", "valkey-server", "eagle-node"].iter().any(|it| program.contains(it))
}

/// Removes the pid file, unless another process has written it since.
pub(crate) fn remove_pid_file() {
    let Some(path) = PID_FILE.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
    let remove = |pid| if pid == Some(process::id()) { file_ops::unlink(&path) } else { Ok(()) };
    if let Err(error) = read_pid(&path).and_then(remove) {
        tracing::warn!("The pidfile '{}' cannot be removed: {error}", path.display());
    }
}

/// Gives the Unix socket its group.
pub(super) fn set_socket_group(config: &Config) {
    let (socket, group) = (&config.unixsocket, &config.launch.socket_group);
    if !socket.is_empty()
        && !group.is_empty()
        && let Err(error) =
            daemon::group_id(group).and_then(|id| std::os::unix::fs::lchown(socket, None, Some(id)))
    {
        tracing::warn!("unixsocketgroup: '{socket}' does not get the group '{group}': {error}");
    }
}
