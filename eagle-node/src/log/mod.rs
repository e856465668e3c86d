//! Logging: text or JSON lines on standard output or in a file, with a level that can be changed at
//! run time.
//!
//! ```text
//!  a core ─▶ formats its line ─▶ a bounded queue ─▶ a thread checks for rotation, and writes
//! ```
//!
//! The levels have Redis' names; `notice` is meant for operators. The level is process-wide, like
//! standard output, and does not apply to audit lines. No password is logged, and a message wraps
//! any key name, value or argument in [`eagle_shard::user_data::UserData`].
//!
//! No core (a thread that serves a shard) waits for the log's reader: lines that do not fit in the
//! `queue` are dropped, and a later line counts them ([`report_losses`]). The queue is flushed at
//! exit ([`flush_at_exit`]). A file that was moved or removed is recreated for the next line, so it
//! can be rotated at any time. As in Redis, a bare file name is relative to `dir`, and stays in
//! that directory when `CONFIG SET` changes `dir`.
//!
//! The first lines identify the version, process and configuration ([`log_banner`]).
//!
//! Lines about a connection carry its ID and address (`connection{id=3 addr=...}`,
//! [`connection_span`]). At `debug`, each request also carries its sequence number and command
//! name.

mod queue;

use std::{
    ffi::CString,
    fmt,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use eagle_shard::user_data;
use tracing::{Level, span::EnteredSpan};
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::{
    Registry,
    filter::{LevelFilter, Targets},
    prelude::*,
    reload,
};

pub(crate) use self::queue::wait_until_written;
use self::queue::{LineKind, LineQueue, lost_lines};
use crate::{
    config::{Config, LogLevel},
    file_ops,
};

/// The target of audit lines.
pub(crate) const AUDIT_TARGET: &str = "eagle_audit";
/// The target of the lines that count lost ones.
const LOSS_TARGET: &str = "eagle_log_loss";

/// The logging state of this process.
struct LoggerState {
    filter: reload::Handle<Targets, Registry>,
    /// The lost lines of all kinds at the last [`report_losses`].
    reported_losses: AtomicUsize,
    /// Keeps the writer thread running. Dropped at exit, which flushes the queue.
    guard: Mutex<Option<WorkerGuard>>,
    destination: LogDestination,
    logs_crashes: AtomicBool,
}

/// Where and how lines are written, for the crash reporter, which bypasses the queue.
pub(crate) struct LogDestination {
    /// The absolute path. `None` for standard output.
    pub(crate) file: Option<CString>,
    pub(crate) is_json: bool,
}

/// Set once, by [`start`].
static LOG: OnceLock<LoggerState> = OnceLock::new();

/// Why logging could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The file at this path cannot be opened for appending.
    #[error("cannot write the log file '{0}': {1}; see directive logfile")]
    File(String, io::Error),
    /// The log's directory does not exist.
    #[error("cannot write the log in '{0}': {1}; make the folder, or correct --dir")]
    Directory(String, io::Error),
    /// Logging was already started in this process.
    #[error("the log was started before")]
    AlreadyStarted,
}

impl LogError {
    /// The directive whose value caused the error.
    #[must_use]
    pub fn directive(&self) -> &'static str {
        if matches!(self, Self::Directory(..)) { "dir" } else { "logfile" }
    }
}

/// Starts logging to the destination in `config`.
///
/// # Errors
///
/// The file cannot be opened, or this is not the first call.
pub fn start(config: &Config) -> Result<(), LogError> {
    let mut destination = LogDestination { file: None, is_json: config.log_json };
    let sink: Box<dyn Write + Send> = match config.logfile.as_str() {
        "" => Box::new(io::stdout()),
        name => {
            let path = path(config)
                .map_err(|error| LogError::Directory(config.working_dir.clone(), error))?;
            destination.file = CString::new(path.as_os_str().as_encoded_bytes()).ok();
            Box::new(LogFile::open(&path).map_err(|error| LogError::File(name.to_owned(), error))?)
        }
    };
    let (queue, guard) = LineQueue::start(sink, config.log_json);
    let (layer, filter) = reload::Layer::new(filter(config.loglevel));
    let lines =
        tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).with_writer(queue);
    let lines = if config.log_json { lines.json().boxed() } else { lines.boxed() };
    let subscriber = tracing_subscriber::registry().with(layer).with(lines);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogError::AlreadyStarted)?;
    let (guard, logs_crashes) = (Mutex::new(Some(guard)), config.crash_log_enabled.into());
    user_data::set_hidden(config.hides_user_data);
    LOG.set(LoggerState { filter, reported_losses: 0.into(), guard, destination, logs_crashes })
        .map_err(|_| LogError::AlreadyStarted)
}

/// The absolute path of the log file, independent of later changes of the working directory.
///
/// # Errors
/// The path is relative, and `dir` does not exist.
pub fn path(config: &Config) -> io::Result<PathBuf> {
    let path = Path::new(&config.logfile);
    if path.is_absolute() {
        Ok(path.to_owned())
    } else {
        Ok(fs::canonicalize(config.working_dir())?.join(path))
    }
}

/// Logs the startup banner, which is the first thing to read when something is wrong.
pub fn log_banner(config: &Config) {
    let (version, redis, pid) = (crate::VERSION, &config.redis_version, std::process::id());
    tracing::info!("EagleDB version={version} (as Redis {redis}), pid={pid}, just started");
    match config.config_file.as_str() {
        "" => tracing::info!(
            "No configuration file was named: directives that are not set have \
                              their defaults"
        ),
        path => tracing::info!("Configuration loaded from {path}"),
    }
}

/// Applies the settings that can change at run time. Has no effect before [`start`], as in a
/// simulation.
pub fn reconfigure(config: &Config) {
    let Some(log) = LOG.get() else { return };
    log.logs_crashes.store(config.crash_log_enabled, Ordering::Relaxed);
    user_data::set_hidden(config.hides_user_data);
    // Setting the level visits every place that logs.
    let wanted = filter(config.loglevel);
    if log.filter.with_current(|current| *current != wanted).unwrap_or(false) {
        // Fails only if the subscriber is gone, and then nothing is logged at all.
        let _ = log.filter.reload(wanted);
    }
}

/// `None` before [`start`].
pub(crate) fn destination() -> Option<&'static LogDestination> {
    LOG.get().map(|log| &log.destination)
}

/// Whether a crash is reported.
pub(crate) fn logs_crashes() -> bool {
    LOG.get().is_none_or(|log| log.logs_crashes.load(Ordering::Relaxed))
}

/// Lines that were lost because the log was slow, or could not be written.
#[must_use]
pub fn dropped_lines() -> usize {
    lost_lines(LineKind::Ordinary) + lost_lines(LineKind::Audit)
}

/// Logs how many lines were lost, if more were since the last call. If that line is lost too, the
/// next call repeats it.
pub fn report_losses() {
    let Some(log) = LOG.get() else { return };
    let all = dropped_lines() + lost_lines(LineKind::LossReport);
    if log.reported_losses.swap(all, Ordering::Relaxed) != all {
        let (lost_lines, lost_audit_lines) = (dropped_lines(), lost_lines(LineKind::Audit));
        tracing::warn!(target: LOSS_TARGET, parent: None, lost_lines, lost_audit_lines, "audit");
    }
}

/// Flushes the queue, for at most a second, before the process exits. Later lines are lost.
pub fn flush_at_exit() {
    report_losses();
    if let Some(log) = LOG.get() {
        drop(log.guard.lock().unwrap_or_else(PoisonError::into_inner).take());
    }
}

/// Enters a span for this connection, until it is dropped.
pub fn connection_span(id: u64, address: &str) -> EnteredSpan {
    tracing::error_span!("connection", id, addr = address).entered()
}

/// Whether each request is logged.
#[inline]
#[must_use]
pub fn logs_requests() -> bool {
    tracing::enabled!(Level::TRACE)
}

/// Enters a span for this request of a connection, until it is dropped.
pub fn request_span(number: u64, command: &str) -> EnteredSpan {
    tracing::trace_span!("request", number, command).entered()
}

/// An append-only log file.
struct LogFile {
    path: PathBuf,
    file: File,
    /// Its device and inode.
    identity: (u64, u64),
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let is_new = !file_ops::exists(path)?;
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        if is_new && let Some(mode) = crate::config::file_modes::under_original_umask(0o666) {
            // Some file systems have no permissions.
            let _ = file.set_permissions(mode);
        }
        let metadata = file.metadata()?;
        Ok(Self { path: path.to_owned(), file, identity: (metadata.dev(), metadata.ino()) })
    }

    /// Reopens the path if the file was replaced or removed. If that fails, the old file stays in
    /// use.
    fn reopen_if_rotated(&mut self) {
        let current =
            std::fs::metadata(&self.path).map(|metadata| (metadata.dev(), metadata.ino()));
        if current.ok() != Some(self.identity)
            && let Ok(file) = Self::open(&self.path)
        {
            *self = file;
        }
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.reopen_if_rotated();
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn filter(level: LogLevel) -> Targets {
    let level = match level {
        LogLevel::Debug => LevelFilter::TRACE,
        LogLevel::Verbose => LevelFilter::DEBUG,
        LogLevel::Notice => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Nothing => LevelFilter::OFF,
    };
    // The backup's HTTP client would log responses, which can repeat credentials.
    let never = ["object_store", "reqwest", "hyper_util::client"].map(|it| (it, LevelFilter::OFF));
    let always = [AUDIT_TARGET, LOSS_TARGET].map(|it| (it, LevelFilter::INFO));
    Targets::new().with_default(level).with_targets(never).with_targets(always)
}

/// A number and a noun with a regular plural: "1 shard", "2 shards".
pub(crate) fn pluralize(count: impl fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_path_is_in_dir_and_a_bad_one_is_refused() {
        // No test starts the log: it would hide user data from all others in this process.
        let bare = Config {
            logfile: "eagle.log".to_owned(),
            working_dir: "/tmp/".to_owned(),
            ..Config::default()
        };
        assert_eq!(
            super::path(&bare).unwrap(),
            fs::canonicalize("/tmp").unwrap().join("eagle.log")
        );
        let nowhere = start(&Config { working_dir: "/nowhere".to_owned(), ..bare }).unwrap_err();
        assert!(
            nowhere.directive() == "dir" && nowhere.to_string().contains("'/nowhere'"),
            "{nowhere}"
        );
        let nowhere = Config { logfile: "/nowhere/eagle.log".to_owned(), ..Config::default() };
        assert!(
            start(&nowhere)
                .unwrap_err()
                .to_string()
                .starts_with("cannot write the log file '/nowhere/eagle.log'")
        );
    }

    #[test]
    fn rotated_log_file_is_recreated() {
        // Covers a silent move, as logrotate does it, and a removal.
        let path = std::env::temp_dir().join(format!("eagle-rotated-{}", std::process::id()));
        let moved = path.with_extension("1");
        let mut file = LogFile::open(&path).unwrap();
        file.write_all(b"one\n").unwrap();
        std::fs::rename(&path, &moved).unwrap();
        file.write_all(b"two\n").unwrap();
        assert_eq!(std::fs::read_to_string(&moved).unwrap(), "one\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "two\n");
        std::fs::remove_file(&path).unwrap();
        file.write_all(b"three\n").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three\n");
        std::fs::remove_file(&path).unwrap();
        std::fs::remove_file(&moved).unwrap();
    }
}
