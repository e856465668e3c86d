//! The reasons why a node cannot start, each with a message that says how to fix it.
//!
//! A *core* is a thread that serves one shard, and a *ring* is its io_uring.

use std::{fmt, io, net::SocketAddr, path::PathBuf};

use super::tls::certificates::TlsError;

/// The reason why a node cannot start, and the remedy.
#[derive(Debug)]
pub enum StartError {
    /// The working directory cannot be entered.
    NoDirectory {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The working directory is not writable.
    NotWritable {
        /// The directory.
        dir: PathBuf,
    },
    /// `kernel.io_uring_disabled` has this value.
    IoUringDisabled(u8),
    /// A security profile forbids io_uring.
    IoUringForbidden,
    /// This kernel lacks io_uring, or features of it that the server needs.
    KernelTooOld {
        /// Its release.
        release: String,
    },
    /// The rings exceed the limit of locked memory.
    LockedMemory {
        /// The bytes that all cores need.
        needed_bytes: u64,
        /// The limit, in bytes.
        limit_bytes: u64,
    },
    /// The limit of open files is too low even for a single client.
    OpenFiles {
        /// The number needed.
        needed: u64,
        /// The limit.
        limit: u64,
    },
    /// Too few threads are allowed.
    Threads {
        /// How many more are needed at least.
        missing: usize,
    },
    /// Too few threads are allowed for io_uring, which needs more than epoll.
    ThreadsForIoUring,
    /// This kernel was built without io_uring.
    KernelWithoutIoUring {
        /// Its release.
        release: String,
    },
    /// Another process listens on this address.
    PortTaken(SocketAddr),
    /// Another process listens on this Unix socket.
    SocketTaken(PathBuf),
    /// Another process listens on the admin port.
    AdminPortTaken(SocketAddr),
    /// The admin port cannot be listened on.
    AdminListen {
        /// The address.
        address: String,
        /// The cause.
        error: io::Error,
    },
    /// No address in `bind` belongs to this machine.
    NoAddress {
        /// The port.
        port: u16,
    },
    /// An address cannot be listened on.
    Listen {
        /// The address.
        address: String,
        /// The cause.
        error: io::Error,
    },
    /// Another process has locked the directory.
    Locked {
        /// The directory.
        dir: PathBuf,
        /// Its pid, if known.
        pid: Option<u32>,
    },
    /// The ACL file is unusable, for this reason.
    Users(String),
    /// A directive of the backup is invalid, or its restore has failed, for this reason.
    Backup(&'static str, String),
    /// The TLS configuration is invalid.
    Tls(TlsError),
    /// The pools (the shards' log files) are unusable, with a one-sentence message.
    Pools(String),
    /// Another server's files cannot be imported. The message has the problem and the remedy.
    Import(String),
    /// Cluster mode cannot start: the directive to correct, and a message.
    Cluster(&'static str, String),
    /// `pool-size-max` leaves a core less than it needs.
    PoolSize {
        /// The minimum for all cores, in bytes.
        needed_bytes: u64,
    },
    /// A core could not start.
    Core {
        /// The core's index.
        core: u16,
        /// The cause.
        reason: String,
    },
    /// The system refused a thread, an eventfd or a ring.
    System {
        /// The attempted operation.
        operation: &'static str,
        /// The cause.
        error: io::Error,
    },
}

impl std::error::Error for StartError {}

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

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoDirectory { dir, error } => {
                write!(
                    f,
                    "Can't chdir to '{}': {error}: create the directory or set --dir to one \
                           that exists.",
                    dir.display()
                )
            }
            Self::NotWritable { dir } => write!(
                f,
                "The directory '{}' is not writable for this user: change its owner or set --dir \
                 to one that is.",
                dir.display()
            ),
            Self::IoUringDisabled(1) => f.write_str(
                "io_uring is only for a group here (kernel.io_uring_disabled = 1): add this user \
                 to the group of kernel.io_uring_group, or run `sysctl kernel.io_uring_disabled=0` \
                 as root.",
            ),
            Self::IoUringDisabled(value) => write!(
                f,
                "io_uring is switched off on this machine (kernel.io_uring_disabled = {value}): \
                 run `sysctl kernel.io_uring_disabled=0` as root."
            ),
            Self::IoUringForbidden => f.write_str(
                "io_uring is forbidden here, most likely by a seccomp profile as the default ones \
                 of Docker and Podman: allow io_uring_setup, io_uring_enter and io_uring_register \
                 in it, as EagleDB's seccomp.json does.",
            ),
            Self::KernelWithoutIoUring { release } => {
                write!(
                    f,
                    "This kernel, {release}, was built without io_uring: use one with \
                           CONFIG_IO_URING=y."
                )
            }
            Self::KernelTooOld { release } => {
                write!(
                    f,
                    "Linux 6.1 or newer is needed for its io_uring, and this is {release}: \
                           use a newer kernel."
                )
            }
            Self::LockedMemory { needed_bytes, limit_bytes } => write!(
                f,
                "io_uring needs {} KiB of locked memory, and all processes of this user share a \
                 limit of {} KiB: run `ulimit -l unlimited`, set LimitMEMLOCK=infinity in the \
                 unit, or use fewer --shards.",
                needed_bytes.div_ceil(1024),
                limit_bytes / 1024
            ),
            Self::Threads { missing } => write!(
                f,
                "Too few threads are allowed, at least {missing} more must be: {}, or use fewer \
                 --shards.",
                Self::MORE_THREADS
            ),
            Self::ThreadsForIoUring => {
                write!(f, "io_uring needs more threads than are allowed: {}.", Self::MORE_THREADS)
            }
            Self::OpenFiles { needed, limit } => write!(
                f,
                "{needed} open files are needed even for a single client and the limit is {limit}: \
                 raise `ulimit -n`, or LimitNOFILE= in the unit."
            ),
            Self::PortTaken(address) => {
                write!(
                    f,
                    "Somebody already listens on {address}: stop that server or choose \
                           another --port."
                )
            }
            Self::SocketTaken(path) => {
                let path = path.display();
                write!(
                    f,
                    "Somebody already listens on '{path}': stop that server or choose \
                           another --unixsocket."
                )
            }
            Self::AdminPortTaken(address) => write!(
                f,
                "Somebody already listens on {address}, where metrics and health are to be: give \
                 each node of a host its own --admin-port, or --admin-port 0 for none."
            ),
            Self::AdminListen { address, error } => {
                write!(
                    f,
                    "Can't listen on {address}: {error}: correct --admin-bind or \
                           --admin-port."
                )
            }
            Self::NoAddress { port } => {
                write!(
                    f,
                    "None of the addresses of --bind is of this machine, so nobody could \
                           reach port {port}: correct --bind."
                )
            }
            Self::Listen { address, error } => {
                write!(
                    f,
                    "Can't listen on {address}: {error}: correct --bind, --port or \
                           --unixsocket."
                )
            }
            Self::Locked { dir, pid } => {
                let owner =
                    pid.map_or("another process".to_owned(), |pid| format!("process {pid}"));
                write!(
                    f,
                    "The pools in '{}' are in use by {owner}: stop it or choose another --dir.",
                    dir.display()
                )
            }
            Self::Users(problem) => write!(
                f,
                "Aborting startup because of ACL errors: \
                                                 {problem}"
            ),
            Self::Tls(error) => f.write_str(&error.message),
            Self::Cluster(_, message) => f.write_str(message),
            Self::PoolSize { needed_bytes } => write!(
                f,
                "The pools of all cores need {} MiB at least: raise it, set it to 0 for no bound, \
                 or use fewer --shards.",
                needed_bytes.div_ceil(1 << 20)
            ),
            Self::Backup(_, reason) => f.write_str(reason),
            Self::Pools(message) => f.write_str(message),
            Self::Import(message) => write!(
                f,
                "Nothing was imported, and this node does not \
                                                 start: {message}"
            ),
            Self::Core { core, reason } => write!(f, "Core {core} can't start: {reason}."),
            Self::System { operation, error } => write!(
                f,
                "Can't {operation}: {error}: check this user's \
                                                       limits (`ulimit -a`)."
            ),
        }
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
