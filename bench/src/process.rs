//! Process statistics and settings from the kernel: CPU time, resident memory and CPU affinity.
//!
//! `/proc/PID/stat` covers the whole process, including its io_uring worker threads. Memory comes
//! from `smaps_rollup`, which is exact, whereas the counters of `statm` lag by some pages per core.

use std::fs;

use anyhow::{Context, Result, bail};
use rustix::thread::CpuSet;

/// A CPU number, as the kernel uses it.
pub(crate) type CpuId = usize;

/// Pins the calling thread, and everything that it starts from now on, to these cores.
pub(crate) fn pin_this_thread(cores: &[CpuId]) -> Result<()> {
    let mut set = CpuSet::new();
    for core in cores {
        set.set(*core);
    }
    rustix::thread::sched_setaffinity(None, &set)
        .with_context(|| format!("cannot run on core {cores:?}"))
}

/// The user and system time of the process, including exited threads, in seconds. The resolution is
/// one kernel tick (10 ms).
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    Ok(cpu_times(&format!("/proc/{pid}/stat"))?.own)
}

/// Like [`cpu_seconds`], with nanosecond resolution.
pub(crate) fn exact_cpu_seconds(pid: u32) -> Result<f64> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?))?;
    Ok(std::time::Duration::from(clock.now()?).as_secs_f64())
}

/// The user and system time of the live threads of the process, in seconds, with nanosecond
/// resolution.
pub(crate) fn run_seconds(pid: u32) -> Result<f64> {
    let mut nanoseconds = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let path = thread?.path().join("schedstat");
        let text =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let run = text.split_ascii_whitespace().next().and_then(|run| run.parse::<u64>().ok());
        nanoseconds += run.with_context(|| format!("{} reads: {text}", path.display()))?;
    }
    Ok(nanoseconds as f64 / 1e9)
}

/// Whether a thread of the process runs, or waits for a CPU.
pub(crate) fn has_runnable_thread(pid: u32) -> Result<bool> {
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited.
        let stat = fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
        if stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R')) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// User and system time of this process, with the children that it has waited for, in seconds.
pub(crate) fn own_cpu_seconds() -> Result<f64> {
    cpu_seconds_with_children(std::process::id())
}

/// The same for another process.
pub(crate) fn cpu_seconds_with_children(pid: u32) -> Result<f64> {
    let times = cpu_times(&format!("/proc/{pid}/stat"))?;
    Ok(times.own + times.children)
}

/// CPU time in seconds, user and system together.
#[derive(Debug, PartialEq)]
struct CpuTimes {
    /// The process with all its threads.
    own: f64,
    /// Its children that have exited and were waited for.
    children: f64,
}

fn cpu_times(path: &str) -> Result<CpuTimes> {
    let stat = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    parse_cpu_times(&stat, rustix::param::clock_ticks_per_second())
        .with_context(|| format!("{path} reads: {stat}"))
}

/// Parses utime, stime, cutime and cstime: fields 14 to 17. The name in field 2 may contain spaces
/// and parentheses.
fn parse_cpu_times(stat: &str, ticks_per_second: u64) -> Option<CpuTimes> {
    let after_name = &stat[stat.rfind(')')? + 1..];
    let mut fields = after_name.split_ascii_whitespace().skip(14 - 3);
    let mut seconds = || Some(fields.next()?.parse::<u64>().ok()? as f64 / ticks_per_second as f64);
    let (user, system, user_children, system_children) =
        (seconds()?, seconds()?, seconds()?, seconds()?);
    Some(CpuTimes { own: user + system, children: user_children + system_children })
}

/// The resident memory of the process in bytes.
pub(crate) fn resident_bytes(pid: u32) -> Result<u64> {
    kilobytes_field(&format!("/proc/{pid}/smaps_rollup"), "Rss:")
}

/// The resident memory in bytes, to within a few hundred KiB, from counters. [`resident_bytes`]
/// visits all pages, which takes 14 ms per GB; meanwhile the process cannot map memory, and this
/// one cannot poll its sockets.
pub(crate) fn resident_bytes_roughly(pid: u32) -> Result<u64> {
    kilobytes_field(&format!("/proc/{pid}/status"), "VmRSS:")
}

/// The resident memory that the kernel cannot reclaim without swap, in bytes.
pub(crate) fn anonymous_bytes(pid: u32) -> Result<u64> {
    kilobytes_field(&format!("/proc/{pid}/status"), "RssAnon:")
}

/// The peak resident memory of the process in bytes.
pub(crate) fn peak_resident_bytes(pid: u32) -> Result<u64> {
    kilobytes_field(&format!("/proc/{pid}/status"), "VmHWM:")
}

/// Lowers the peak resident memory of the process to the current one, and returns that.
pub(crate) fn reset_peak_resident(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/clear_refs");
    fs::write(&path, "5").with_context(|| format!("cannot write {path}"))?;
    peak_resident_bytes(pid)
}

/// A `Name:   123 kB` line of a file of `/proc`, in bytes.
fn kilobytes_field(path: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let Some(bytes) = parse_kilobytes(&text, name) else { bail!("{path} has no line {name}") };
    Ok(bytes)
}

fn parse_kilobytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

/// The bytes that a process has read from disks, and written or left for the kernel to write.
pub(crate) struct DiskBytes {
    pub(crate) read: u64,
    pub(crate) written: u64,
}

/// The disk traffic of all threads of the process since its start.
pub(crate) fn disk_bytes(pid: u32) -> Result<DiskBytes> {
    let path = format!("/proc/{pid}/io");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let field = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.with_context(|| format!("{path} has no line {name}"))
    };
    Ok(DiskBytes { read: field("read_bytes:")?, written: field("write_bytes:")? })
}

/// Raises the open files limit of this process and its children to the hard limit, and returns it.
pub(crate) fn raise_open_files_limit() -> Result<u64> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .context("cannot raise the limit of open files")?;
    Ok(maximum.unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_a_name_with_spaces_and_parentheses() {
        // The name of a process may look like the end of its field.
        let stat =
            "42 (a) b (c) S 1 42 42 0 -1 4194560 200 0 0 0 11 22 3 4 20 0 5 0 100 1000 10 184467";
        let expected = CpuTimes { own: 0.33, children: 0.07 };
        assert_eq!(parse_cpu_times(stat, 100), Some(expected));
        assert_eq!(parse_cpu_times("42 (cut off", 100), None);
    }

    #[test]
    fn this_process_uses_cpu_and_memory() {
        // Shows that the files parse as this kernel writes them.
        let pid = std::process::id();
        let before = cpu_seconds(pid).unwrap();
        let mut sum = 0_u64;
        while cpu_seconds(pid).unwrap() < before + 0.02 {
            sum = (0..100_000_u64).fold(sum, |sum, n| std::hint::black_box(sum ^ n));
        }
        assert!(run_seconds(pid).unwrap() >= 0.02);
        assert!(has_runnable_thread(pid).unwrap());
        assert!(resident_bytes(pid).unwrap() > 100_000);
        assert!(peak_resident_bytes(pid).unwrap() >= 100_000);
    }

    #[test]
    fn kilobytes_are_read_by_the_name_of_their_line() {
        let text = "VmHWM:\t  3 kB\nVmRSS:\t    2048 kB\n";
        assert_eq!(parse_kilobytes(text, "VmRSS:"), Some(2 << 20));
        assert_eq!(parse_kilobytes(text, "Rss:"), None);
    }
}
