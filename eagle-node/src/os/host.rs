//! Information about the host machine and the process's resource usage, for `INFO`.
//!
//! The main thread reads the static part at startup, and refreshes the rest periodically.

pub(crate) mod memory_monitor;
pub(crate) mod oom;
pub(crate) mod open_files;

use std::{ffi::CStr, fs, mem::MaybeUninit, sync::atomic::Ordering};

use super::cpus;
use crate::shared::{HostInfo, SharedState};

/// Reads the static information.
pub(crate) fn read() -> HostInfo {
    let executable = std::env::current_exe();
    HostInfo {
        os: os_description(),
        executable: executable.map_or_else(|_| String::new(), |path| path.display().to_string()),
        memory_bytes: total_memory().unwrap_or(0),
        usable_bytes: total_memory().into_iter().chain(cpus::memory_limit()).min().unwrap_or(0),
        ..HostInfo::default()
    }
}

/// Refreshes the number of mappings, the resident memory and the CPU time.
pub(crate) fn refresh(shared: &SharedState) {
    eagle_pmem::PROCESS_MAPPINGS.refresh();
    if let Some(resident) = resident() {
        shared.rss_bytes.store(resident.all, Ordering::Relaxed);
    }
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: `usage` is valid for writing. Its fields are integers, for which zero is valid.
    let usage = unsafe {
        libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr());
        usage.assume_init()
    };
    let micros = |time: libc::timeval| time.tv_sec as u64 * 1_000_000 + time.tv_usec as u64;
    shared.cpu_user_us.store(micros(usage.ru_utime), Ordering::Relaxed);
    shared.cpu_system_us.store(micros(usage.ru_stime), Ordering::Relaxed);
}

/// The system, its version and the architecture: `Linux 6.1.0 x86_64`.
fn os_description() -> String {
    let mut names = MaybeUninit::<libc::utsname>::zeroed();
    // SAFETY: `names` is valid for writing. Its fields are byte arrays, for which zeros are valid.
    let names = unsafe {
        libc::uname(names.as_mut_ptr());
        names.assume_init()
    };
    let text = |name: &[libc::c_char]| {
        let bytes: Vec<u8> = name.iter().map(|byte| byte.to_ne_bytes()[0]).collect();
        CStr::from_bytes_until_nul(&bytes)
            .map_or_else(|_| String::new(), |name| name.to_string_lossy().into_owned())
    };
    format!("{} {} {}", text(&names.sysname), text(&names.release), text(&names.machine))
}

/// The most memory that the server may use: `maxmemory`, or what the host provides.
pub(crate) fn usable_memory(maxmemory: u64) -> u64 {
    let limits = [maxmemory, cpus::memory_limit().unwrap_or(0), total_memory().unwrap_or(0)];
    limits.into_iter().filter(|bytes| *bytes > 0).min().unwrap_or(0)
}

/// The machine's memory in bytes.
fn total_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

/// The process's resident set size, in bytes.
struct ResidentBytes {
    all: u64,
    /// Without the pages of files, which the kernel can reclaim.
    anonymous: u64,
}

fn resident() -> Option<ResidentBytes> {
    let text = fs::read_to_string("/proc/self/statm").ok()?;
    let bytes = |nth| Some(text.split(' ').nth(nth)?.parse::<u64>().ok()? * page_bytes() as u64);
    let all = bytes(1)?;
    Some(ResidentBytes { all, anonymous: all.saturating_sub(bytes(2)?) })
}

/// The size of a page of memory. `rustix` would read the kernel's auxiliary vector, which crashes
/// under Valgrind.
pub(crate) fn page_bytes() -> usize {
    // SAFETY: sysconf has no preconditions.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).expect("there is a page size")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn host_info_and_resource_usage_are_plausible() {
        // The values for this process are plausible: it has used CPU time and memory.
        let host = read();
        assert!(host.os.starts_with("Linux ") && host.os.split(' ').count() == 3, "{host:?}");
        assert!(host.executable.starts_with('/') && host.memory_bytes > 1 << 26, "{host:?}");
        let shared = SharedState::new(Config::default(), 1, 0, 0);
        let mut sum = 0u64;
        while shared.cpu_user_us.load(Ordering::Relaxed)
            + shared.cpu_system_us.load(Ordering::Relaxed)
            == 0
        {
            sum = std::hint::black_box((0..100_000).fold(sum, u64::wrapping_add));
            refresh(&shared);
        }
        let rss = shared.rss_bytes.load(Ordering::Relaxed);
        assert!(rss > 1 << 16 && rss < host.memory_bytes, "{rss}");
    }
}
