//! Preflight checks: find out what is missing before anything starts, and explain the remedy in one
//! sentence.
//!
//! The checks cover the directory, open files, and io_uring: an old kernel, a sysctl or seccomp
//! profile that forbids it, and locked memory, against which rings count without CAP_IPC_LOCK.
//! Limits are raised as far as the system allows. After that `maxclients` is lowered with a
//! warning, as in Redis, and the cores use epoll (`resource_plan`).
//!
//! A *core* is a thread that serves one shard, and its *ring* is its io_uring. glommio is the
//! executor that runs it, and has rings of its own.

use std::{ffi::CString, fs, io, os::unix::ffi::OsStrExt, path::Path};

use crate::{
    config::{Config, PoolMode},
    datadir::{pools, run_record},
    file_ops,
    os::{start_error::StartError, threads},
    runtime::{core_loop::LINGERING_MAX, ring},
    shared::client_permits::reserve_files,
};

/// File descriptors per core besides its clients: four rings, five eventfds, timers, a margin, and
/// connections that linger after they were closed.
const FILES_PER_CORE: u64 = 16 + LINGERING_MAX as u64;
/// File descriptors reserved for the rest of the process, as in Redis.
const FILES_RESERVED: u64 = 32;
/// The first Linux version whose io_uring has everything that a core's ring needs.
pub(crate) const KERNEL_MIN: (u32, u32) = (6, 1);
/// The first Linux version since 5.12 that counts ring queues as locked memory. Before it only
/// registered buffers count, which glommio does without if they do not fit.
const KERNEL_LOCKS_RINGS: (u32, u32) = (6, 14);
/// The locked memory of a core's three glommio rings and registered buffers, measured on Linux 6.18
/// and rounded up.
const EXECUTOR_LOCKED_BYTES: u64 = 256 << 10;
/// The limit of locked memory below which glommio creates no executor, for any user.
const EXECUTOR_LIMIT_MIN: u64 = 512 << 10;
/// The locked memory of the ring that probes io_uring, with the largest pages.
const PROBE_LOCKED_BYTES: u64 = 128 << 10;

const MAKE_RING: &str = "make an io_uring";

/// What a server gives up in a directory that it cannot write.
pub(crate) const READ_ONLY_DIRECTORY: &str = "snapshots and changes of role cannot be saved there";

/// Whether the server cannot run without writing to its directory.
pub(crate) fn needs_writable_directory(config: &Config) -> bool {
    config.pool != PoolMode::None || config.cluster.has_control_plane()
}

/// Sets `pool none` for a server that was told to keep nothing, unless its folder has had pools, or
/// other settings ask for them.
pub(crate) fn drop_unwanted_pools(config: &mut Config) {
    let record = config.data_dir().join(run_record::FILE_NAME);
    if config.declines_persistence
        && config.pool == PoolMode::Auto
        && config.pool_dirs.is_empty()
        && !config.tiering
        && pools::find(config).is_ok_and(|found| found.is_empty())
        && matches!(file_ops::exists(&record), Ok(false))
    {
        config.set_auto_value("pool", "none");
    }
}

/// Enters the working directory, and checks that it is writable.
///
/// # Errors
/// It does not exist, or is not writable and has to be.
pub(crate) fn enter_directory(config: &Config) -> Result<(), StartError> {
    let path = config.data_dir().to_owned();
    std::env::set_current_dir(&path)
        .map_err(|error| StartError::NoDirectory { dir: path.clone(), error })?;
    if !is_writable(Path::new(".")) {
        if needs_writable_directory(config) {
            return Err(StartError::NotWritable { dir: path });
        }
        tracing::warn!("The directory '{}' is not writable: {READ_ONLY_DIRECTORY}", path.display());
    }
    Ok(())
}

/// Whether this user may create files in a directory.
pub(crate) fn is_writable(dir: &Path) -> bool {
    let Ok(dir) = CString::new(dir.as_os_str().as_bytes()) else { return false };
    // SAFETY: the string is NUL-terminated.
    unsafe { libc::access(dir.as_ptr(), libc::W_OK | libc::X_OK) == 0 }
}

/// Checks that this process may start a thread, before the log does so and panics otherwise.
///
/// # Errors
/// It may not.
pub fn check_first_thread() -> Result<(), StartError> {
    if threads::count_available(1) == 1 { Ok(()) } else { Err(StartError::Threads { missing: 1 }) }
}

/// Raises the limit of open files to what `maxclients` needs, and returns the possible number of
/// clients.
///
/// # Errors
/// Not even one client is possible.
pub(crate) fn max_possible_clients(
    maxclients: u32,
    cores: u16,
    listeners: usize,
) -> Result<u32, StartError> {
    let (reserve, overflow) = (own_files(cores, listeners), reserve_files(cores) as u64);
    let needed = u64::from(maxclients) + reserve + overflow;
    let limit = raise_limit(libc::RLIMIT_NOFILE, needed)
        .map_err(|error| StartError::System { operation: "read RLIMIT_NOFILE", error })?;
    let available = limit.saturating_sub(reserve);
    // Most of a low limit is left to clients.
    let for_clients = available - overflow.min(available / 8);
    let possible = maxclients.min(u32::try_from(for_clients).unwrap_or(u32::MAX));
    if possible == 0 {
        return Err(StartError::OpenFiles { needed: reserve + 1, limit });
    }
    Ok(possible)
}

/// The descriptors that the node needs besides those of its connections.
fn own_files(cores: u16, listeners: usize) -> u64 {
    FILES_RESERVED + u64::from(cores) * (FILES_PER_CORE + listeners as u64)
}

/// The descriptors that the current limit leaves for connections.
pub(super) fn connection_files_max(config: &Config) -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let own = own_files(config.shards, 2 * config.bind.len() + 1);
    limit.unwrap_or(u64::MAX).saturating_sub(own) as usize
}

/// Like [`max_possible_clients`], but logs a warning if that is fewer than requested.
///
/// # Errors
/// As for that function.
pub(crate) fn effective_maxclients(
    maxclients: u32,
    cores: u16,
    listeners: usize,
) -> Result<u32, StartError> {
    let possible = max_possible_clients(maxclients, cores, listeners)?;
    if possible < maxclients {
        tracing::warn!(
            "The limit of open files allows only {possible} clients, so maxclients is lowered \
             from {maxclients}. Raise the limit with 'ulimit -n' or LimitNOFILE."
        );
    }
    Ok(possible)
}

/// Bytes that the rings of all cores lock on this kernel.
pub(crate) fn locked_memory_bytes(cores: u16) -> u64 {
    locked_bytes_on(parse_kernel_version(&kernel_release()), cores)
}

fn locked_bytes_on(kernel: (u32, u32), cores: u16) -> u64 {
    let per_core = if kernel >= KERNEL_LOCKS_RINGS {
        ring::LOCKED_MEMORY_BYTES + EXECUTOR_LOCKED_BYTES + page_rounding_bytes()
    } else {
        0
    };
    u64::from(cores) * per_core
}

/// What a core locks in addition with pages above 4 KiB, to which each of its mappings is rounded.
fn page_rounding_bytes() -> u64 {
    const MAPPINGS: u64 = 12;
    MAPPINGS * (crate::os::host::page_bytes() as u64 - 4096)
}

/// Checks that this process may use io_uring, and that all cores' rings fit into the limit of
/// locked memory.
///
/// # Errors
/// io_uring is unavailable, or the rings do not fit.
pub(crate) fn check_io_uring(cores: u16) -> Result<(), StartError> {
    let release = kernel_release();
    if parse_kernel_version(&release) < KERNEL_MIN {
        return Err(StartError::KernelTooOld { release });
    }
    let needed_bytes = locked_memory_bytes(cores).max(EXECUTOR_LIMIT_MIN);
    let limit_bytes = raise_limit(libc::RLIMIT_MEMLOCK, needed_bytes + PROBE_LOCKED_BYTES)
        .map_err(|error| StartError::System { operation: "read RLIMIT_MEMLOCK", error })?;
    let per_core = if limit_bytes == libc::RLIM_INFINITY { 0 } else { locked_memory_bytes(1) };
    let probed = ring::probe_io_uring(cores, per_core as usize);
    match probed.map_err(|error| (error.raw_os_error(), error)) {
        Ok(()) if limit_bytes >= EXECUTOR_LIMIT_MIN => Ok(()),
        Ok(()) | Err((Some(libc::ENOMEM), _)) => {
            Err(StartError::LockedMemory { needed_bytes, limit_bytes })
        }
        Err((Some(libc::EPERM | libc::EACCES), _)) => Err(diagnose_forbidden(io_uring_disabled())),
        Err((Some(code @ (libc::ENOSYS | libc::EINVAL)), error)) => {
            Err(diagnose_unsupported(code, &release, is_filtered())
                .unwrap_or(StartError::System { operation: MAKE_RING, error }))
        }
        Err((_, error)) => Err(StartError::System { operation: MAKE_RING, error }),
    }
}

/// Explains why the kernel responds as if it lacked io_uring or these options. Seccomp profiles
/// such as Podman's cause the same errors.
fn diagnose_unsupported(code: i32, release: &str, is_filtered: bool) -> Option<StartError> {
    let release = release.to_owned();
    match code {
        _ if is_filtered => Some(StartError::IoUringForbidden),
        libc::ENOSYS => Some(StartError::KernelWithoutIoUring { release }),
        _ => None,
    }
}

/// Whether a seccomp filter applies to this process.
fn is_filtered() -> bool {
    const FILTER: &str = "2";
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .any(|line| line.strip_prefix("Seccomp:").is_some_and(|mode| mode.trim() == FILTER))
}

fn diagnose_forbidden(disabled: u8) -> StartError {
    if disabled == 0 { StartError::IoUringForbidden } else { StartError::IoUringDisabled(disabled) }
}

fn io_uring_disabled() -> u8 {
    let text = fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

/// The system and its release: `Linux 6.1.0-13-amd64`.
pub(crate) fn kernel_release() -> String {
    format!("Linux {}", rustix::system::uname().release().to_string_lossy())
}

/// The first two numbers of a kernel release, or zeros if they are missing.
pub(crate) fn parse_kernel_version(release: &str) -> (u32, u32) {
    let release = release.trim_start_matches(|c: char| !c.is_ascii_digit());
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Raises a limit to `needed`, including the hard limit if permitted. Returns the new limit.
fn raise_limit(resource: libc::__rlimit_resource_t, needed: u64) -> io::Result<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: points to a live rlimit.
    if unsafe { libc::getrlimit(resource, &raw mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    if limit.rlim_cur >= needed {
        return Ok(limit.rlim_cur);
    }
    let attempts = [(needed, limit.rlim_max.max(needed)), (limit.rlim_max, limit.rlim_max)];
    for (rlim_cur, rlim_max) in attempts {
        // SAFETY: points to a live rlimit.
        if unsafe { libc::setrlimit(resource, &libc::rlimit { rlim_cur, rlim_max }) } == 0 {
            return Ok(rlim_cur);
        }
    }
    Ok(limit.rlim_cur)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_can_start_a_core() {
        // The checks pass where the tests run. On failure the message explains what this machine
        // lacks.
        if let Err(start_error) = check_io_uring(1) {
            panic!("{start_error}");
        }
    }

    #[test]
    fn a_forbidding_sysctl_is_named_before_seccomp_is_blamed() {
        // The two reasons for EPERM.
        assert!(matches!(diagnose_forbidden(0), StartError::IoUringForbidden));
        assert!(matches!(diagnose_forbidden(2), StartError::IoUringDisabled(2)));
    }

    #[test]
    fn a_filter_is_not_taken_for_a_kernel_without_io_uring() {
        // Podman's profile returns ENOSYS on a kernel that has io_uring. One built without it
        // is told apart.
        let diagnose =
            |code, release, is_filtered| diagnose_unsupported(code, release, is_filtered);
        assert!(matches!(
            diagnose(libc::ENOSYS, "Linux 6.6.1-podman", true),
            Some(StartError::IoUringForbidden)
        ));
        assert!(matches!(
            diagnose(libc::ENOSYS, "Linux 6.6.1", false),
            Some(StartError::KernelWithoutIoUring { .. })
        ));
        assert!(diagnose(libc::EINVAL, "Linux 6.6.1", false).is_none(), "the system's own error");
    }

    #[test]
    fn rings_are_locked_memory_since_linux_6_14() {
        // Before it, a limit of 8 MiB is enough for any number of cores.
        assert_eq!(
            ["Linux 6.1.0-13-amd64", "6.13.9", "10.0", ""].map(parse_kernel_version),
            [(6, 1), (6, 13), (10, 0), (0, 0)]
        );
        assert_eq!([(6, 1), (6, 13)].map(|kernel| locked_bytes_on(kernel, 128)), [0; 2]);
        assert_eq!(
            locked_bytes_on((6, 14), 16),
            16 * (ring::LOCKED_MEMORY_BYTES + EXECUTOR_LOCKED_BYTES + page_rounding_bytes())
        );
    }

    #[test]
    fn maxclients_is_lowered_to_the_open_file_limit() {
        // A hard limit lowers maxclients instead of failing, but zero clients is an error.
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: points to a live rlimit.
        assert_eq!(
            // SAFETY: writes to `limit` alone.
            unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) },
            0
        );
        assert_eq!(max_possible_clients(10, 1, 1).expect("room for ten"), 10);
        // 1 G is the most that Linux allows by default (fs.nr_open); beyond it even root is
        // refused.
        let possible = max_possible_clients(u32::MAX, 1, 1).expect("room for some");
        assert!(possible < u32::MAX && u64::from(possible) + 500 > limit.rlim_cur, "{possible}");
        let none = max_possible_clients(u32::MAX, u16::MAX, 1 << 20);
        assert!(matches!(none, Err(StartError::OpenFiles { .. })), "{none:?}");
    }
}
