//! The reasons why a node cannot start, each with a message that says how to fix it.
//!
//! A *core* is a thread that serves one shard, and a *ring* is its io_uring.

use std::{io, net::SocketAddr, path::PathBuf};

use super::tls::certificates::TlsError;

/// The reason why a node cannot start, and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The working directory cannot be entered.
    #[error(
        "Can't chdir to '{dir}': {error}: create the directory or set --dir to one that exists."
    )]
    NoDirectory {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The working directory is not writable.
    #[error(
        "The directory '{dir}' is not writable for this user: change its owner or set --dir to one \
         that is."
    )]
    NotWritable {
        /// The directory.
        dir: PathBuf,
    },
    /// `kernel.io_uring_disabled` has this value.
    #[error("{}", io_uring_disabled_text(*.0))]
    IoUringDisabled(u8),
    /// A security profile forbids io_uring.
    #[error(
        "io_uring is forbidden here, most likely by a seccomp profile as the default ones of \
         Docker and Podman: allow io_uring_setup, io_uring_enter and io_uring_register in it, as \
         EagleDB's seccomp.json does."
    )]
    IoUringForbidden,
    /// This kernel lacks io_uring, or features of it that the server needs.
    #[error(
        "Linux 6.1 or newer is needed for its io_uring, and this is {release}: use a newer kernel."
    )]
    KernelTooOld {
        /// Its release.
        release: String,
    },
    /// The rings exceed the limit of locked memory.
    #[error(
        "io_uring needs {} KiB of locked memory, and all processes of this user share a limit of \
         {} KiB: run `ulimit -l unlimited`, set LimitMEMLOCK=infinity in the unit, or use fewer \
         --shards.",
        .needed_bytes.div_ceil(1024),
        .limit_bytes / 1024
    )]
    LockedMemory {
        /// The bytes that all cores need.
        needed_bytes: u64,
        /// The limit, in bytes.
        limit_bytes: u64,
    },
    /// The limit of open files is too low even for a single client.
    #[error(
        "{needed} open files are needed even for a single client and the limit is {limit}: raise \
         `ulimit -n`, or LimitNOFILE= in the unit."
    )]
    OpenFiles {
        /// The number needed.
        needed: u64,
        /// The limit.
        limit: u64,
    },
    /// Too few threads are allowed.
    #[error(
        "Too few threads are allowed, at least {missing} more must be: {}, or use fewer --shards.",
        Self::MORE_THREADS
    )]
    Threads {
        /// How many more are needed at least.
        missing: usize,
    },
    /// Too few threads are allowed for io_uring, which needs more than epoll.
    #[error("io_uring needs more threads than are allowed: {}.", Self::MORE_THREADS)]
    ThreadsForIoUring,
    /// This kernel was built without io_uring.
    #[error("This kernel, {release}, was built without io_uring: use one with CONFIG_IO_URING=y.")]
    KernelWithoutIoUring {
        /// Its release.
        release: String,
    },
    /// Another process listens on this address.
    #[error("Somebody already listens on {0}: stop that server or choose another --port.")]
    PortTaken(SocketAddr),
    /// Another process listens on this Unix socket.
    #[error("Somebody already listens on '{0}': stop that server or choose another --unixsocket.")]
    SocketTaken(PathBuf),
    /// Another process listens on the admin port.
    #[error(
        "Somebody already listens on {0}, where metrics and health are to be: give each node of a \
         host its own --admin-port, or --admin-port 0 for none."
    )]
    AdminPortTaken(SocketAddr),
    /// The admin port cannot be listened on.
    #[error("Can't listen on {address}: {error}: correct --admin-bind or --admin-port.")]
    AdminListen {
        /// The address.
        address: String,
        /// The cause.
        error: io::Error,
    },
    /// No address in `bind` belongs to this machine.
    #[error(
        "None of the addresses of --bind is of this machine, so nobody could reach port {port}: \
         correct --bind."
    )]
    NoAddress {
        /// The port.
        port: u16,
    },
    /// An address cannot be listened on.
    #[error("Can't listen on {address}: {error}: correct --bind, --port or --unixsocket.")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        error: io::Error,
    },
    /// Another process has locked the directory.
    #[error(
        "The pools in '{dir}' are in use by {}: stop it or choose another --dir.",
        .pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// Its pid, if known.
        pid: Option<u32>,
    },
    /// The ACL file is unusable, for this reason.
    #[error("Aborting startup because of ACL errors: {0}")]
    Users(String),
    /// A directive of the backup is invalid, or its restore has failed, for this reason.
    #[error("{1}")]
    Backup(&'static str, String),
    /// The TLS configuration is invalid.
    #[error("{}", .0.message)]
    Tls(TlsError),
    /// The pools (the shards' log files) are unusable, with a one-sentence message.
    #[error("{0}")]
    Pools(String),
    /// The same because they are damaged.
    #[error("{0}")]
    Damaged(String),
    /// An operation on a file of the data directory has failed.
    #[error("The data folder cannot be used: {0}.")]
    File(io::Error),
    /// A pool has failed before the node was ready, or before it stopped.
    #[error("A write or sync of a pool has failed: check the disk, then start the server again.")]
    StorageFailed,
    /// The server has tried to restart itself.
    #[error("The server cannot restart itself: {0}: start it again.")]
    Restart(io::Error),
    /// Another server's files cannot be imported. The message has the problem and the remedy.
    #[error("Nothing was imported, and this node does not start: {0}")]
    Import(String),
    /// Cluster mode cannot start: the directive to correct, and a message.
    #[error("{1}")]
    Cluster(&'static str, String),
    /// `pool-size-max` leaves a core less than it needs.
    #[error(
        "The pools of all shards need {} MiB at least: raise it, set it to 0 for no bound, or use \
         fewer --shards.",
        .needed_bytes.div_ceil(1 << 20)
    )]
    PoolSize {
        /// The minimum for all cores, in bytes.
        needed_bytes: u64,
    },
    /// A core could not start.
    #[error("Shard {core} can't start: {reason}.")]
    Core {
        /// The core's index.
        core: u16,
        /// The cause.
        reason: String,
    },
    /// The system refused a thread, an eventfd or a ring.
    #[error("Can't {operation}: {error}: check this user's limits (`ulimit -a`).")]
    System {
        /// The attempted operation.
        operation: &'static str,
        /// The cause.
        error: io::Error,
    },
}

impl StartError {
    /// The remedy for a lack of threads.
    pub(crate) const MORE_THREADS: &str =
        "raise `ulimit -u`, TasksMax= in the unit, or the container's limit of pids";

    /// The message, split at its last colon.
    pub(crate) fn problem_and_remedy(&self) -> (String, Option<String>) {
        let text = self.to_string();
        match text.rsplit_once(": ") {
            Some((problem, remedy)) => (problem.to_owned(), Some(remedy.to_owned())),
            None => (text, None),
        }
    }

    /// The directive whose value caused the error, if there is one.
    #[must_use]
    pub fn directive(&self) -> Option<&'static str> {
        match self {
            Self::NoDirectory { .. } | Self::NotWritable { .. } | Self::Locked { .. } => {
                Some("dir")
            }
            Self::PortTaken(_) => Some("port"),
            Self::NoAddress { .. } => Some("bind"),
            Self::SocketTaken(_) => Some("unixsocket"),
            Self::Listen { address, .. } if address.contains('/') => Some("unixsocket"),
            Self::Listen { .. } => Some("bind"),
            Self::Backup(directive, _) => Some(directive),
            Self::Users(_) => Some("aclfile"),
            Self::AdminPortTaken(_) => Some("admin-port"),
            Self::AdminListen { .. } => Some("admin-bind"),
            Self::IoUringDisabled(_)
            | Self::IoUringForbidden
            | Self::KernelTooOld { .. }
            | Self::KernelWithoutIoUring { .. }
            | Self::LockedMemory { .. } => Some("io-backend"),
            Self::Tls(error) => Some(error.directive),
            Self::Cluster(directive, _) => Some(directive),
            Self::PoolSize { .. } => Some("pool-size-max"),
            _ => None,
        }
    }
}

/// Explains a value of `kernel.io_uring_disabled`.
fn io_uring_disabled_text(value: u8) -> String {
    match value {
        1 => "io_uring is only for a group here (kernel.io_uring_disabled = 1): add this user to \
              the group of kernel.io_uring_group, or run `sysctl kernel.io_uring_disabled=0` as \
              root."
            .to_owned(),
        _ => format!(
            "io_uring is switched off on this machine (kernel.io_uring_disabled = {value}): run \
             `sysctl kernel.io_uring_disabled=0` as root."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_error_is_one_sentence_with_a_remedy() {
        // Each startup error is a single line with a remedy.
        let error = || io::Error::from_raw_os_error(libc::EACCES);
        let all = [
            StartError::NoDirectory { dir: "/d".into(), error: error() },
            StartError::NotWritable { dir: "/d".into() },
            StartError::IoUringDisabled(1),
            StartError::IoUringDisabled(2),
            StartError::IoUringForbidden,
            StartError::KernelTooOld { release: "Linux 5.10".to_owned() },
            StartError::KernelWithoutIoUring { release: "Linux 6.6".to_owned() },
            StartError::LockedMemory { needed_bytes: 1 << 20, limit_bytes: 64 << 10 },
            StartError::OpenFiles { needed: 80, limit: 64 },
            StartError::PortTaken("127.0.0.1:6379".parse().expect("an address")),
            StartError::SocketTaken("/run/s".into()),
            StartError::NoAddress { port: 6379 },
            StartError::Listen { address: "192.0.2.1".to_owned(), error: error() },
            StartError::Threads { missing: 2 },
            StartError::System { operation: "make an io_uring", error: error() },
        ];
        let hints = [
            "create",
            "owner",
            "group",
            "sysctl",
            "seccomp",
            "newer",
            "CONFIG_IO_URING",
            "ulimit -l",
            "ulimit -n",
            "--port",
            "--unixsocket",
            "--bind",
            "--bind",
            "ulimit -u",
            "ulimit -a",
        ];
        for (start_error, hint) in all.iter().zip(hints) {
            let line = start_error.to_string();
            assert!(line.contains(hint) && line.ends_with('.') && !line.contains('\n'), "{line}");
        }
    }
}
