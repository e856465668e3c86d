//! CPU placement: assigns each *core* of the node (the thread that serves one shard) a CPU within
//! the process's affinity mask. Physical cores come first and their siblings (hyper-threads) last.
//! NUMA nodes alternate, so that even a few shards use the memory of all nodes. More shards than
//! CPUs are allowed, and then share CPUs round-robin.
//!
//! A core is pinned to its CPU only if the node fills its CPUs, or the operator has named them.
//! Otherwise all servers of a host would run on its first CPUs. An unpinned core may run anywhere
//! on the NUMA node of its CPU.
//!
//! Memory is first touched by its core's thread, so the kernel allocates it on that thread's
//! NUMA node. The thread also sets that as its policy ([`CpuPlacement::bind_memory`]), because
//! `numactl --interleave` or a container's policy would override it. It prefers its node, but falls
//! back to another rather than fail.
//!
//! A sandbox may hide the topology, or forbid pinning. Then each CPU counts as a physical core, and
//! the scheduler places the threads.

use std::{fs, io, path::Path, sync::Arc, thread};

use eagle_shard::compact_sort::CompactSort;
use hwlocality::{
    Topology,
    cpu::{binding::CpuBindingFlags, cpuset::CpuSet},
    memory::{
        binding::{MemoryBindingFlags, MemoryBindingPolicy},
        nodeset::NodeSet,
    },
    object::types::ObjectType,
};
use rustix::{
    io::Errno,
    process::getpid,
    thread::{CpuSet as AffinityMask, sched_getaffinity, sched_setaffinity},
};

use super::device::BlockDevice;
use crate::config::Config;

/// A CPU number, as the system assigns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuNumber(pub usize);

/// The CPUs that the process may use, in the order in which they are assigned to cores.
#[derive(Clone, Debug)]
pub struct CpuPlacement {
    order: Vec<CpuNumber>,
    /// The NUMA node of each, if it has one.
    numa_nodes: Vec<Option<usize>>,
    /// How many of them, at the front, are on distinct physical cores.
    physical_cores: usize,
    /// Whether `server-cpulist` has selected them.
    is_from_list: bool,
    is_pinned: bool,
    /// The hwloc topology, for binding memory.
    topology: Option<Arc<Topology>>,
}

/// The CPUs of a physical core, and its NUMA node.
type PhysicalCore = (Option<usize>, Vec<CpuNumber>);

/// Why a thread's memory was not bound to a NUMA node.
#[derive(Debug, thiserror::Error)]
pub enum BindMemoryError {
    /// The node number is out of range.
    #[error("there is no node {0}")]
    NoSuchNode(usize),
    /// hwloc's error.
    #[error("{0}")]
    Refused(Box<dyn std::error::Error>),
}

impl CpuPlacement {
    /// Reads the machine's topology from hwloc, and this thread's affinity mask. Takes only the
    /// CPUs of `server-cpulist`, unless that names none of them.
    #[must_use]
    pub fn of_this_process(config: &Config) -> Self {
        let (cores, topology) = Self::from_hwloc().unzip();
        let mut cores = cores.unwrap_or_else(Self::without_topology);
        let is_listed = |cpu: &CpuNumber| list_contains(&config.server_cpulist, *cpu);
        let is_from_list = cores.iter().flat_map(|(_, cpus)| cpus).any(is_listed);
        if is_from_list {
            cores.iter_mut().for_each(|(_, cpus)| cpus.retain(is_listed));
        }
        Self { is_from_list, topology, ..Self::from_physical_cores(cores) }
    }

    /// Decides whether this many cores are pinned. Unpinned ones begin at the NUMA node of the
    /// data folder's device, or else at the one that the kernel has chosen for this process.
    pub fn place_cores(&mut self, config: &Config, cores: u16) {
        let fills_cpus = (self.physical_cores..=self.count()).contains(&usize::from(cores));
        self.is_pinned = config.pins_cores().unwrap_or(self.is_from_list || fills_cpus);
        // Pools in several folders stay with the nodes for which they were created.
        if !self.is_pinned && config.pool_dirs.is_empty() && self.numa_node_count() > 1 {
            let device = BlockDevice::of(config.data_dir()).numa_node;
            let first = self.numa_nodes.iter().position(|node| *node == device);
            // `rustix` would look for the vDSO, which crashes under Valgrind.
            // SAFETY: sched_getcpu has no preconditions.
            let current = CpuNumber(usize::try_from(unsafe { libc::sched_getcpu() }).unwrap_or(0));
            let first = first.or(self.order.iter().position(|cpu| *cpu == current)).unwrap_or(0);
            self.order.rotate_left(first);
            self.numa_nodes.rotate_left(first);
        }
    }

    /// Whether `server-cpulist` applies.
    #[must_use]
    pub const fn is_from_list(&self) -> bool {
        self.is_from_list
    }

    fn from_hwloc() -> Option<(Vec<PhysicalCore>, Arc<Topology>)> {
        // hwloc would retry forever with ever larger masks. EINVAL does mean a mask too small.
        if sched_getaffinity(None).is_err_and(|error| error != Errno::INVAL) {
            return None;
        }
        let topology = Topology::new().ok()?;
        let mask = topology.cpu_binding(CpuBindingFlags::THREAD).ok()?;
        let cores = topology.objects_with_type(ObjectType::Core).filter_map(|core| {
            let usable: CpuSet = core.cpuset()? & &mask;
            let node = core.nodeset().and_then(|nodes| nodes.iter_set().next()).map(usize::from);
            Some((node, usable.iter_set().map(|cpu| CpuNumber(usize::from(cpu))).collect()))
        });
        let cores: Vec<PhysicalCore> = cores.collect();
        cores.iter().any(|(_, cpus)| !cpus.is_empty()).then(|| (cores, Arc::new(topology)))
    }

    /// Takes each CPU of the affinity mask for a physical core.
    fn without_topology() -> Vec<PhysicalCore> {
        let cpus: Vec<usize> = match sched_getaffinity(None) {
            Ok(mask) => (0..AffinityMask::MAX_CPU).filter(|&cpu| mask.is_set(cpu)).collect(),
            Err(_) => (0..thread::available_parallelism().map_or(1, usize::from)).collect(),
        };
        cpus.into_iter().map(|cpu| (None, vec![CpuNumber(cpu)])).collect()
    }

    /// The CPUs on which a core may run.
    fn cpus_of_core(&self, core: u16) -> Vec<CpuNumber> {
        let (pinned, own_node) = (self.pinned_cpu(core), self.numa_node_of_core(core));
        let near = self.order.iter().zip(&self.numa_nodes).filter(|(_, node)| **node == own_node);
        pinned.map_or_else(|| near.map(|(cpu, _)| *cpu).collect(), |cpu| vec![cpu])
    }

    /// Confines this thread to a core's CPU or NUMA node.
    ///
    /// # Errors
    /// The system refuses.
    pub fn confine_this_thread(&self, core: u16) -> io::Result<()> {
        if !self.is_pinned && !self.is_from_list && self.numa_node_count() == 1 {
            return Ok(());
        }
        let mut mask = AffinityMask::new();
        let cpus = self.cpus_of_core(core).into_iter().map(|cpu| cpu.0);
        cpus.filter(|cpu| *cpu < AffinityMask::MAX_CPU).for_each(|cpu| mask.set(cpu));
        Ok(sched_setaffinity(None, &mask)?)
    }

    /// Orders the first CPUs of all physical cores, then the second ones, and so on, alternating
    /// between NUMA nodes.
    fn from_physical_cores(cores: Vec<PhysicalCore>) -> Self {
        let mut cores_per_node: Vec<(Option<usize>, usize)> = Vec::new();
        let mut interleaved: Vec<(usize, PhysicalCore)> = Vec::new();
        for core in cores.into_iter().filter(|(_, cpus)| !cpus.is_empty()) {
            let nth = match cores_per_node.iter_mut().find(|(node, _)| *node == core.0) {
                Some((_, count)) => {
                    *count += 1;
                    *count
                }
                None => {
                    cores_per_node.push((core.0, 0));
                    0
                }
            };
            interleaved.push((nth, core));
        }
        interleaved.compact_sort_by_key(|(nth, _)| *nth);
        let threads_max = interleaved.iter().map(|(_, (_, cpus))| cpus.len()).max().unwrap_or(0);
        let nth_of_all = |nth: usize| {
            interleaved
                .iter()
                .filter_map(move |(_, (node, cpus))| cpus.get(nth).map(|cpu| (*cpu, *node)))
        };
        let (order, numa_nodes) = (0..threads_max).flat_map(nth_of_all).unzip();
        Self {
            order,
            numa_nodes,
            physical_cores: interleaved.len(),
            is_from_list: false,
            is_pinned: false,
            topology: None,
        }
    }

    /// Binds this thread's allocations to a core's NUMA node, if there is more than one node.
    ///
    /// # Errors
    /// The node does not exist, or the system refuses.
    pub fn bind_memory(&self, core: u16) -> Result<(), BindMemoryError> {
        let (Some(topology), Some(node)) = (&self.topology, self.numa_node_of_core(core)) else {
            return Ok(());
        };
        if self.numa_node_count() < 2 {
            return Ok(());
        }
        let nodes = NodeSet::from(
            hwlocality::bitmap::BitmapIndex::try_from(node)
                .map_err(|_| BindMemoryError::NoSuchNode(node))?,
        );
        topology
            .bind_memory(&nodes, MemoryBindingPolicy::Bind, MemoryBindingFlags::THREAD)
            .map_err(|error| BindMemoryError::Refused(Box::new(error)))
    }

    /// The NUMA node of a core.
    #[must_use]
    pub fn numa_node_of_core(&self, core: u16) -> Option<usize> {
        self.numa_nodes[usize::from(core) % self.numa_nodes.len()]
    }

    /// The number of NUMA nodes with usable CPUs.
    #[must_use]
    pub fn numa_node_count(&self) -> usize {
        let mut nodes = self.numa_nodes.clone();
        nodes.compact_sort();
        nodes.dedup();
        nodes.len()
    }

    /// The number of physical cores with usable CPUs.
    #[must_use]
    pub const fn physical_cores(&self) -> usize {
        self.physical_cores
    }

    /// The CPU to which a core is pinned, if cores are pinned.
    #[must_use]
    pub fn pinned_cpu(&self, core: u16) -> Option<CpuNumber> {
        self.is_pinned.then(|| self.order[usize::from(core) % self.order.len()])
    }

    /// The number of usable CPUs.
    #[must_use]
    pub fn count(&self) -> usize {
        self.order.len()
    }
}

/// Whether a list such as `0,4-7,8-15:2` has this CPU. Malformed parts have none.
fn list_contains(list: &str, CpuNumber(cpu): CpuNumber) -> bool {
    list.split(',').any(|part| {
        let (range, step) = part.split_once(':').unwrap_or((part, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let numbers = [first, last, step].map(|number| number.trim().parse::<usize>());
        let [Ok(first), Ok(last), Ok(step)] = numbers else { return false };
        (first..=last).contains(&cpu) && (cpu - first).is_multiple_of(step)
    })
}

/// How many of these CPUs are worth a shard: one on each physical core. Two shards gain nothing,
/// so two physical cores get four if they have hyperthreads. That assumes that both threads of a
/// core together do a quarter more work than one; deploy/manual/sizing.md has the result.
pub(crate) fn useful_cpus(count: usize, physical_cores: usize) -> usize {
    if physical_cores == 2 && count >= 4 { 4 } else { physical_cores }
}

/// Checks that threads may be pinned, without changing anything.
///
/// # Errors
/// The system refuses.
pub fn check_pinning() -> io::Result<()> {
    Ok(sched_setaffinity(None, &sched_getaffinity(None)?)?)
}

/// Lets this thread run on the same CPUs as the main thread, if the system allows it.
pub(crate) fn unpin_this_thread() {
    let _ = sched_getaffinity(Some(getpid())).and_then(|mask| sched_setaffinity(None, &mask));
}

/// Whether `/sys` describes the CPUs. Without it, NUMA nodes and cgroup limits are unknown.
#[must_use]
pub fn has_sysfs() -> bool {
    fs::metadata("/sys/devices/system/cpu/online").is_ok()
}

/// The cgroup CPU quota of this process in CPUs, if it has one.
#[must_use]
pub fn cpu_quota() -> Option<f64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    quota_of(&read(Path::new("/proc/self/cgroup"))?, read)
}

/// The cgroup memory limit of this process in bytes, if it has one. `memory.high` is one too: above
/// it, a kernel without swap all but stops the process.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    memory_limit_of(&read(Path::new("/proc/self/cgroup"))?, read)
}

fn memory_limit_of(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    // cgroup v1 reports no limit as the largest possible number of pages.
    const UNLIMITED: u64 = 1 << 62;
    let number = |text: &str| text.trim().parse::<u64>().ok().filter(|&bytes| bytes < UNLIMITED);
    let at = |group: &Path| {
        let files = ["memory.max", "memory.high", "memory.limit_in_bytes"].into_iter();
        // In cgroup v1, this has the limits of the parents that a container cannot see.
        let stat = read(&group.join("memory.stat")).unwrap_or_default();
        let inherited =
            stat.lines().find_map(|line| number(line.strip_prefix("hierarchical_memory_limit ")?));
        files.filter_map(|file| number(&read(&group.join(file))?)).chain(inherited).min()
    };
    min_over_cgroups(groups, "memory", &["/sys/fs/cgroup/memory"], u64::min, at)
}

/// The lowest quota of the process's cgroups and their ancestors, for both cgroup versions.
fn quota_of(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<f64> {
    min_over_cgroups(
        groups,
        "cpu",
        &["/sys/fs/cgroup/cpu", "/sys/fs/cgroup/cpu,cpuacct"],
        f64::min,
        |group| quota_at(group, &read),
    )
}

/// The lowest value in any of the cgroups or their ancestors. `v1_mounts` is where cgroup v1 mounts
/// the controller.
fn min_over_cgroups<T>(
    groups: &str,
    controller: &str,
    v1_mounts: &[&str],
    min_fn: fn(T, T) -> T,
    at: impl Fn(&Path) -> Option<T>,
) -> Option<T> {
    let mut lowest = None;
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or("/"));
        let mounts: &[&str] = match controllers {
            "" => &["/sys/fs/cgroup", "/sys/fs/cgroup/unified"],
            names if names.split(',').any(|name| name == controller) => v1_mounts,
            _ => &[],
        };
        // A container sees its own cgroup at the root, although the path is the host's, so all
        // ancestors are tried.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            let found = mounts.iter().filter_map(|mount| at(&Path::new(mount).join(group)));
            lowest = found.chain(lowest).reduce(min_fn);
        }
    }
    lowest
}

/// The quota in one cgroup's directory.
fn quota_at(group: &Path, read: &impl Fn(&Path) -> Option<String>) -> Option<f64> {
    let number = |text: &str| text.trim().parse::<f64>().ok().filter(|&number| number > 0.0);
    if let Some(both) = read(&group.join("cpu.max")) {
        let (quota, period) = both.trim().split_once(' ')?;
        return Some(number(quota)? / number(period)?);
    }
    Some(
        number(&read(&group.join("cpu.cfs_quota_us"))?)?
            / number(&read(&group.join("cpu.cfs_period_us"))?)?,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus(numbers: &[usize]) -> Vec<CpuNumber> {
        numbers.iter().copied().map(CpuNumber).collect()
    }

    #[test]
    fn siblings_come_last_and_more_shards_than_cpus_share() {
        // The order on physical cores with two threads each, where some CPUs are not in the mask.
        let one_node =
            [cpus(&[0, 4]), cpus(&[1, 5]), cpus(&[]), cpus(&[3])].map(|cpus| (Some(0), cpus));
        let found = CpuPlacement {
            is_pinned: true,
            ..CpuPlacement::from_physical_cores(one_node.to_vec())
        };
        assert_eq!(found.order, cpus(&[0, 1, 3, 4, 5]));
        assert_eq!(found.physical_cores(), 3);
        assert_eq!((found.cpus_of_core(4), found.cpus_of_core(5)), (cpus(&[5]), cpus(&[0])));
    }

    #[test]
    fn cores_alternate_between_numa_nodes() {
        // The order when node 0 has two cores with two threads each, and node 1 three cores with
        // one each.
        let cores = [(0, &[0, 1][..]), (0, &[2, 3]), (1, &[4]), (1, &[5]), (1, &[6])];
        let found = CpuPlacement::from_physical_cores(
            cores.iter().map(|(node, numbers)| (Some(*node), cpus(numbers))).collect(),
        );
        assert_eq!(found.order, cpus(&[0, 4, 2, 5, 6, 1, 3]));
        let nodes: Vec<usize> = (0..8).filter_map(|core| found.numa_node_of_core(core)).collect();
        assert_eq!(
            (nodes, found.numa_node_count(), found.physical_cores()),
            (vec![0, 1, 0, 1, 1, 0, 0, 0], 2, 5)
        );
        assert_eq!(found.cpus_of_core(1), cpus(&[4, 5, 6]), "unpinned, within its node");
    }

    #[test]
    fn this_machine_has_the_cpus_of_the_mask() {
        // hwloc and the affinity mask are read: each CPU appears once, and all are usable.
        let found = CpuPlacement::of_this_process(&Config::default());
        let usable = std::thread::available_parallelism().expect("known").get();
        assert!(found.count() >= usable, "{found:?}");
        assert_eq!(CpuPlacement::without_topology().len(), found.count());
        let mut numbers: Vec<usize> = found.order.iter().map(|cpu| cpu.0).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), found.count());
        assert!((1..=found.count()).contains(&found.physical_cores()));
        assert!(
            (0..4).all(|core| found.bind_memory(core).is_ok()),
            "this thread may bind its memory"
        );
    }

    #[test]
    fn the_lowest_memory_limit_applies_in_both_cgroup_versions() {
        // The parent's limit, cgroup v1 with its huge number for no limit, and no limit at all.
        let files = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                "/sys/fs/cgroup/a/high/memory.high" => "2147483648\n",
                "/sys/fs/cgroup/memory/task/memory.stat" => {
                    "rss 1\nhierarchical_memory_limit 4096\n"
                }
                "/sys/fs/cgroup/a/memory.max" => "4294967296\n",
                "/sys/fs/cgroup/memory/old/memory.limit_in_bytes" => "1073741824\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "9223372036854771712\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(memory_limit_of("0::/a/b\n", files), Some(4 << 30));
        assert_eq!(memory_limit_of("5:memory:/old\n3:cpu:/a\n", files), Some(1 << 30));
        assert_eq!(memory_limit_of("0::/a/high/b\n", files), Some(2 << 30));
        assert_eq!(memory_limit_of("5:memory:/task\n", files), Some(4096));
        assert_eq!(memory_limit_of("5:memory:/\n0::/c\n", files), None);
    }

    #[test]
    fn quotas_of_both_versions_are_found_and_the_least_counts() {
        // cgroup v2 (own and parent group), cgroup v1, a container's view, and no limit at all.
        let files = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/a/b/cpu.max" => "max 100000\n",
                "/sys/fs/cgroup/a/cpu.max" => "150000 100000\n",
                "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us" => "50000\n",
                "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us" => "100000\n",
                "/sys/fs/cgroup/cpu/free/cpu.cfs_quota_us" => "-1\n",
                "/sys/fs/cgroup/cpu/free/cpu.cfs_period_us" => "100000\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(quota_of("0::/a/b\n", files), Some(1.5));
        assert_eq!(quota_of("4:cpu,cpuacct:/docker/c0ffee\n0::/\n", files), Some(0.5));
        assert_eq!(
            quota_of("1:cpu:/free\n5:memory:/a\n", |path| files(path)
                .filter(|_| path.starts_with("/sys/fs/cgroup/cpu/"))),
            None
        );
        assert_eq!(quota_of("0::/\n", files), None);
    }
}
