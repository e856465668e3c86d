//! The doctor's machine checks: kernel version, CPUs, memory, huge pages, NUMA, clock and network.
//! Each check reads `/proc` and `/sys` through a function, so that tests can fake a machine.

use std::io;

use super::{DoctorFinding, preflight::parse_kernel_version};
use crate::log::pluralize;

/// Reads a file of `/proc` or `/sys`.
pub(super) type ReadFileFn<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The oldest Linux version for which every system call has a fallback.
const KERNEL_MIN: (u32, u32) = (4, 18);
/// Clock sources that need a system call or a slow device to be read.
const SLOW_CLOCKS: [&str; 5] = ["hpet", "acpi_pm", "xen", "jiffies", "pit"];

fn line(read: ReadFileFn<'_>, path: &str) -> String {
    read(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

pub(super) fn kernel(release: &str) -> DoctorFinding {
    let (major, minor) = KERNEL_MIN;
    if parse_kernel_version(release) >= KERNEL_MIN {
        return DoctorFinding::good("kernel", release);
    }
    // gVisor reports 4.4, but has the system calls of later versions.
    let found = format!("{release}: older than the server is made for");
    let remedy = format!("use Linux {major}.{minor} or newer; nothing, if this is gVisor");
    DoctorFinding::advice("kernel", found, remedy)
}

/// Findings if a sandbox forbids pinning the shards' threads to CPUs, or hides `/sys`.
pub(super) fn sandbox(pinning_error: Option<io::Error>, has_sysfs: bool) -> Vec<DoctorFinding> {
    let pinning = pinning_error.map(|error| {
        let found = format!("threads may not be pinned, so the shards run unpinned: {error}");
        DoctorFinding::advice("pinning", found, "allow sched_setaffinity in the seccomp profile")
    });
    let sysfs = (!has_sysfs).then(|| {
        let found = "not mounted, so NUMA nodes and cgroup limits are unknown";
        DoctorFinding::advice("/sys", found, "mount /sys, or set --shards and --maxmemory")
    });
    pinning.into_iter().chain(sysfs).collect()
}

pub(super) fn cpus(
    shards: u16,
    count: usize,
    physical: usize,
    quota: Option<f64>,
) -> DoctorFinding {
    let found = format!(
        "{}, {} on {}",
        pluralize(shards, "shard"),
        pluralize(count, "CPU"),
        pluralize(physical, "physical core")
    );
    let wanted = usize::from(shards);
    match quota {
        Some(quota) if f64::from(shards) > quota.max(1.0) => DoctorFinding::advice(
            "cpus",
            format!(
                "{found}, and the control group allows the time of {quota:.1} CPUs: a throttled \
                 shard delays all others"
            ),
            "raise the CPU limit to whole CPUs, as many as shards, or lower --shards",
        ),
        _ if wanted > count => DoctorFinding::advice(
            "cpus",
            format!("{found}: shards share CPUs"),
            "lower --shards, or grant more CPUs",
        ),
        _ if wanted > crate::os::cpus::useful_cpus(count, physical) => DoctorFinding::advice(
            "cpus",
            format!("{found}: some shards share a physical core"),
            "lower --shards to the number of physical cores, unless measurements say otherwise",
        ),
        _ => DoctorFinding::good("cpus", found),
    }
}

/// `limit` is the cgroup memory limit, and `pmem` the persistent memory for the pools, in bytes.
pub(super) fn memory(
    maxmemory: u64,
    limit: Option<u64>,
    pmem: Option<u64>,
    read: ReadFileFn<'_>,
) -> DoctorFinding {
    const MIB: u64 = 1 << 20;
    let info = read("/proc/meminfo").unwrap_or_default();
    let total = info.lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    let total = total.map(|kib| kib * 1024);
    let (available, source) = match (limit, total) {
        (Some(limit), total) if total.is_none_or(|total| limit < total) => {
            (limit, "the control group's limit")
        }
        (_, Some(total)) => (total, "this machine's memory"),
        _ => {
            return DoctorFinding::advice(
                "memory",
                "not known: /proc/meminfo cannot be read",
                "mount /proc",
            );
        }
    };
    // Connections, writes on their way to disk and the program must fit alongside the data.
    let max = available / 10 * 8;
    let suggestion = format!(
        "set --maxmemory {}mb, which leaves a fifth for connections and commits",
        max / MIB
    );
    let found = format!("{} MiB ({source})", available / MIB);
    if line(read, "/proc/sys/vm/overcommit_memory") == "2" {
        return DoctorFinding::advice(
            "memory",
            format!(
                "{found}; the kernel limits address space (vm.overcommit_memory = 2), and pools \
                 reserve much of it"
            ),
            "sysctl vm.overcommit_memory=0",
        );
    }
    let when_full = match limit == Some(available) {
        true => "a full server refuses writes (cgroup-oom-guard)",
        false => "the kernel kills a server that takes more",
    };
    if let Some(capacity) = pmem {
        return persistent_memory(maxmemory, capacity, &found, when_full);
    }
    match maxmemory {
        0 => DoctorFinding::advice(
            "memory",
            format!("{found}, and maxmemory is not set: {when_full}"),
            suggestion,
        ),
        configured if configured > max => DoctorFinding::advice(
            "memory",
            format!("{found}, and maxmemory is {} MiB", configured / MIB),
            suggestion,
        ),
        configured => DoctorFinding::good(
            "memory",
            format!("{found}, and maxmemory is {} MiB", configured / MIB),
        ),
    }
}

/// On persistent memory, `maxmemory` is a limit for the pools, and DRAM one for the index.
fn persistent_memory(maxmemory: u64, capacity: u64, dram: &str, when_full: &str) -> DoctorFinding {
    let max = capacity / 10 * 8;
    let found = format!(
        "{} MiB of persistent memory for the data, and {dram} for the index. If the index fills \
         the DRAM, a cache evicts, and otherwise {when_full}",
        capacity >> 20
    );
    if (1..=max).contains(&maxmemory) {
        return DoctorFinding::good("memory", found);
    }
    let remedy = format!(
        "set --maxmemory {}mb, which leaves a fifth of the persistent memory for dead space",
        max >> 20
    );
    DoctorFinding::advice("memory", found, remedy)
}

pub(super) fn huge_pages(disable_thp: bool, read: ReadFileFn<'_>) -> DoctorFinding {
    let chosen = |path: &str| {
        let text = line(read, path);
        text.split_once('[')
            .and_then(|(_, rest)| rest.split_once(']'))
            .map(|(word, _)| word.to_owned())
            .unwrap_or_default()
    };
    let enabled = chosen("/sys/kernel/mm/transparent_hugepage/enabled");
    let defrag = chosen("/sys/kernel/mm/transparent_hugepage/defrag");
    let shown = if enabled.is_empty() { "not in this kernel" } else { &enabled };
    let found = format!("transparent huge pages: {shown}");
    if disable_thp {
        return DoctorFinding::good(
            "huge pages",
            format!("{found}; records are kept out of them (disable-thp yes)"),
        );
    }
    match (enabled.as_str(), defrag.as_str()) {
        ("always" | "madvise", "always") => DoctorFinding::advice(
            "huge pages",
            format!("{found}, and writers wait for them (defrag: always): pauses of milliseconds"),
            "echo defer+madvise > /sys/kernel/mm/transparent_hugepage/defrag, or --disable-thp yes",
        ),
        ("always" | "madvise", _) => DoctorFinding::good("huge pages", found),
        _ => DoctorFinding::advice(
            "huge pages",
            format!("{found}, although disable-thp is 'no'"),
            "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled, or --disable-thp yes",
        ),
    }
}

pub(super) fn numa(read: ReadFileFn<'_>) -> DoctorFinding {
    let online = line(read, "/sys/devices/system/node/online");
    if !online.contains(['-', ',']) {
        return DoctorFinding::good("numa", "one node");
    }
    let found = format!("nodes {online}");
    if line(read, "/proc/sys/kernel/numa_balancing")
        .parse::<u32>()
        .is_ok_and(|value| value & 1 == 1)
    {
        return DoctorFinding::advice(
            "numa",
            format!(
                "{found}; the kernel moves memory to its threads (numa_balancing). Shards stay on \
                 their nodes, so that only costs time"
            ),
            "sysctl kernel.numa_balancing=0",
        );
    }
    if line(read, "/proc/sys/vm/zone_reclaim_mode").parse::<u32>().is_ok_and(|value| value != 0) {
        return DoctorFinding::advice(
            "numa",
            format!(
                "{found}; a full node frees its own pages before it takes another's \
                 (zone_reclaim_mode): pauses"
            ),
            "sysctl vm.zone_reclaim_mode=0",
        );
    }
    DoctorFinding::good("numa", found)
}

pub(super) fn clock(read: ReadFileFn<'_>) -> DoctorFinding {
    let source = line(read, "/sys/devices/system/clocksource/clocksource0/current_clocksource");
    if SLOW_CLOCKS.contains(&source.as_str()) {
        let found = format!("{source}: reading the time is slow");
        return DoctorFinding::advice(
            "clock",
            found,
            "echo tsc > /sys/devices/system/clocksource/clocksource0/current_clocksource",
        );
    }
    DoctorFinding::good("clock", if source.is_empty() { "not known".to_owned() } else { source })
}

pub(super) fn backlog(wanted: u32, read: ReadFileFn<'_>) -> DoctorFinding {
    let somaxconn = line(read, "/proc/sys/net/core/somaxconn");
    match somaxconn.parse::<u32>() {
        Ok(max) if max < wanted => DoctorFinding::advice(
            "backlog",
            format!(
                "{max} connections may wait to be accepted (somaxconn), not the {wanted} of \
                 tcp-backlog"
            ),
            format!("sysctl net.core.somaxconn={wanted}"),
        ),
        _ => {
            DoctorFinding::good("backlog", format!("{wanted} connections may wait to be accepted"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tool::doctor::FindingSeverity;

    /// A fake machine with these files.
    fn machine<'a>(files: &'a [(&'a str, &'a str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
    }

    #[test]
    fn kernels_before_4_18_get_advice() {
        // Versions are compared numerically. An unreadable version is too old.
        let verdict = |release| kernel(release).verdict;
        let good = ["Linux 4.18.0-553.el8", "Linux 6.0.19", "Linux 10.0"];
        assert_eq!(good.map(verdict), [FindingSeverity::Good; 3]);
        assert_eq!(["Linux 4.4.0", "Linux 3.19", ""].map(verdict), [FindingSeverity::Advice; 3]);
    }

    #[test]
    fn shards_fit_cores_and_quota() {
        // More shards than CPUs, than physical cores, and than the quota allows.
        let verdict = |shards, quota| cpus(shards, 8, 4, quota).verdict;
        assert_eq!(
            [verdict(4, None), verdict(4, Some(4.0)), verdict(1, Some(0.5))],
            [FindingSeverity::Good; 3]
        );
        assert_eq!(
            [verdict(5, None), verdict(9, None), verdict(4, Some(3.5))],
            [FindingSeverity::Advice; 3]
        );
    }

    #[test]
    fn maxmemory_is_checked_against_available_memory() {
        // Unset, too high and right, on a machine and in a smaller cgroup. Strict overcommit is
        // reported.
        let files = [("/proc/meminfo", "MemTotal:        8388608 kB\nMemFree: 1 kB\n")];
        let read = machine(&files);
        let found = |maxmemory: u64, limit| memory(maxmemory, limit, None, &read);
        assert!(found(0, None).remedy.unwrap().contains("--maxmemory 6553mb"));
        assert_eq!(found(6 << 30, None).verdict, FindingSeverity::Good);
        assert_eq!(found(7 << 30, None).verdict, FindingSeverity::Advice);
        let bounded = found(6 << 30, Some(4 << 30));
        assert!(
            bounded.verdict == FindingSeverity::Advice
                && bounded.found.contains("4096 MiB (the control group's limit)")
        );
        assert!(found(6 << 30, Some(64 << 30)).found.contains("this machine's"));
        let on_pmem = |maxmemory| memory(maxmemory, None, Some(100 << 30), &read);
        assert_eq!(on_pmem(80 << 30).verdict, FindingSeverity::Good);
        assert!(on_pmem(90 << 30).remedy.unwrap().contains("--maxmemory 81920mb"));
        let strict = [files[0], ("/proc/sys/vm/overcommit_memory", "2\n")];
        assert!(
            memory(1 << 30, None, None, &machine(&strict))
                .remedy
                .unwrap()
                .contains("overcommit_memory=0")
        );
    }

    #[test]
    fn huge_pages_are_checked_against_the_directive() {
        // Disabled, enabled and available, enabled and unavailable, and enabled with pauses.
        let enabled = "/sys/kernel/mm/transparent_hugepage/enabled";
        let defrag = "/sys/kernel/mm/transparent_hugepage/defrag";
        let found = |disable, on, how| {
            huge_pages(disable, &machine(&[(enabled, on), (defrag, how)])).verdict
        };
        assert_eq!(found(true, "[always] madvise never", "[always] never"), FindingSeverity::Good);
        assert_eq!(
            found(false, "always [madvise] never", "always [defer+madvise]"),
            FindingSeverity::Good
        );
        assert_eq!(found(false, "always madvise [never]", "[defer]"), FindingSeverity::Advice);
        assert_eq!(
            found(false, "[always] madvise never", "[always] defer"),
            FindingSeverity::Advice
        );
    }

    #[test]
    fn numa_clock_and_backlog_are_checked() {
        // Several NUMA nodes with balancing or reclaim, slow clocks, a short listen backlog, and
        // the good case of each.
        let online = ("/sys/devices/system/node/online", "0-1\n");
        let balancing = "/proc/sys/kernel/numa_balancing";
        let reclaim = "/proc/sys/vm/zone_reclaim_mode";
        assert_eq!(
            numa(&machine(&[(online.0, "0\n"), (balancing, "1")])).verdict,
            FindingSeverity::Good
        );
        assert_eq!(numa(&machine(&[online, (balancing, "1\n")])).verdict, FindingSeverity::Advice);
        assert_eq!(
            numa(&machine(&[online, (balancing, "0"), (reclaim, "1")])).verdict,
            FindingSeverity::Advice
        );
        assert_eq!(
            numa(&machine(&[online, (balancing, "0"), (reclaim, "0")])).verdict,
            FindingSeverity::Good
        );
        let source = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
        let clock = |name| clock(&machine(&[(source, name)])).verdict;
        assert_eq!(
            [clock("tsc\n"), clock("kvm-clock"), clock("hpet\n")],
            [FindingSeverity::Good, FindingSeverity::Good, FindingSeverity::Advice]
        );
        let queue = |max| backlog(511, &machine(&[("/proc/sys/net/core/somaxconn", max)])).verdict;
        assert_eq!(
            [queue("4096\n"), queue("511"), queue("128\n")],
            [FindingSeverity::Good, FindingSeverity::Good, FindingSeverity::Advice]
        );
    }
}
