//! Fits a node to what the system allows: chooses its I/O backend and its default number of
//! shards. Startup, `eagle-node doctor` and `eagle-node topology` share this, so they agree.
//!
//! With `io-backend auto`, the node gives up io_uring first, then the parallelism of its file
//! operations, then shards, and finally the spare threads for replication and background jobs.
//!
//! A *core* is the thread that serves one shard, and a *pool* is a shard's log file. glommio is the
//! executor that runs a core with io_uring.

use std::{collections::BTreeMap, os::unix::fs::MetadataExt};

use super::preflight;
use crate::{
    config::{Config, IoBackendChoice, PoolMode},
    datadir::pool_dirs,
    os::{
        cpus::{self, CpuPlacement},
        host,
        start_error::StartError,
        threads,
    },
    runtime::ring::IoBackend,
    shared::holds::CoreSet,
};

/// Threads besides the cores' that start after the plan is made: `replicas`, `snapshot`, `role`.
const SERVICE_THREADS: usize = 3;
/// Further ones in a cluster: `cluster`, `position`, `migration`, `slot-cleanup`, `interrupted`.
const CLUSTER_THREADS: usize = 5;
/// Threads left for those that start on demand, enough for an import or a full sync. These also
/// need one per shard, which reads its replies.
const SPARE_THREADS: usize = 4;
/// A core's threads for file operations with epoll: one for each kind that can be in flight, and a
/// few for the ranges of a direct write and for cold reads.
const FILE_THREADS_MAX: usize = 10;

/// The memory for each default shard. Its buffers under load fit into the fifth that `doctor`
/// leaves beside `maxmemory`.
const MEMORY_BYTES_PER_SHARD: u64 = 64 << 20;
/// The disk space for each default shard. Its stage and free extents take an eighth of that.
const DISK_BYTES_PER_SHARD: u64 = 128 << 20;

/// The number of shards for a new data folder, if none is configured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DefaultShards {
    pub(crate) count: u16,
    /// What limits it.
    pub(crate) reason: &'static str,
}

impl DefaultShards {
    pub(crate) fn for_this_system(config: &Config, cpus: &CpuPlacement) -> Self {
        let memory = Some(host::usable_memory(config.maxmemory)).filter(|bytes| *bytes > 0);
        Self::within(
            (cpus.count(), cpus.physical_cores()),
            cpus::cpu_quota(),
            memory,
            pool_capacity(config),
        )
    }

    fn within(
        (count, physical): (usize, usize),
        quota: Option<f64>,
        memory: Option<u64>,
        disk: Option<u64>,
    ) -> Self {
        let cores = cpus::useful_cpus(count, physical);
        let each = if cores > physical { "one for each CPU" } else { "one for each physical core" };
        let limits = [
            (Some(cores as u64), each),
            // Above the quota, the kernel suspends threads, and their shards serve no requests.
            (quota.map(|cpus| cpus as u64), "as many as the CPU quota allows"),
            (memory.map(|bytes| bytes / MEMORY_BYTES_PER_SHARD), "as many as suit the memory"),
            (disk.map(|bytes| bytes / DISK_BYTES_PER_SHARD), "as many as suit the disk space"),
            (Some(CoreSet::CORES_MAX.into()), "as many as a transaction can hold"),
        ];
        let limits = limits.into_iter().filter_map(|(count, reason)| Some((count?, reason)));
        match limits.min_by_key(|(count, _)| *count).expect("the cores are a limit") {
            // Half of all commands would cross to the other core.
            (2, _) => Self {
                count: 1,
                reason: "because two would be no faster, and three need more CPUs, memory or disk",
            },
            (count, reason) => Self { count: count.clamp(1, u16::MAX.into()) as u16, reason },
        }
    }
}

/// How large the pools can become: the size of their volumes, or `pool-size-max`. Free space is not
/// used, because it would give the nodes of a group different numbers of shards.
fn pool_capacity(config: &Config) -> Option<u64> {
    let dirs = pool_dirs::configured(config).into_iter().filter(|_| config.pool != PoolMode::None);
    let volumes: BTreeMap<u64, u64> = dirs
        .filter_map(|directory| {
            let volume = rustix::fs::statvfs(&directory.dir).ok()?;
            let bytes = volume.f_blocks.saturating_mul(volume.f_frsize);
            Some((directory.dir.metadata().ok()?.dev(), bytes))
        })
        .collect();
    let total = volumes.into_values().fold(0, u64::saturating_add);
    [total, config.pool_size_max].into_iter().filter(|bytes| *bytes > 0).min()
}

/// The number of shards before it is fitted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WantedShards {
    pub(crate) count: u16,
    /// Neither the configuration nor existing pools determine it, so it may be lowered.
    pub(crate) is_default: bool,
}

/// The backend and the number of shards with which a node runs.
#[derive(Debug)]
pub(crate) struct ResourcePlan {
    pub(crate) shards: u16,
    pub(crate) backend: IoBackend,
    /// Why `io-backend auto` does not use io_uring.
    pub(crate) fallback_cause: Option<StartError>,
    /// What else the node gives up for lack of threads.
    pub(crate) thread_shortage: Option<String>,
}

/// What a node needs, as far as the plan depends on it.
#[derive(Clone, Copy)]
struct NodeDemand {
    choice: IoBackendChoice,
    shards: WantedShards,
    has_pools: bool,
    /// Threads that have yet to start, besides those of the cores.
    other_threads: usize,
}

impl ResourcePlan {
    /// Examines the system. `unstarted_threads` is how many of the threads that a node starts
    /// before this point are not running in this process.
    ///
    /// # Errors
    /// The configuration demands an io_uring that is unusable, or too few threads are allowed.
    pub(crate) fn for_this_system(
        config: &Config,
        shards: WantedShards,
        unstarted_threads: usize,
    ) -> Result<Self, StartError> {
        let status_threads = usize::from(config.admin_port != 0);
        let cluster_threads = if config.cluster.has_control_plane() { CLUSTER_THREADS } else { 0 };
        let demand = NodeDemand {
            choice: config.io_backend,
            shards,
            has_pools: config.pool != PoolMode::None,
            other_threads: unstarted_threads + SERVICE_THREADS + cluster_threads + status_threads,
        };
        let available = threads::count_available(demand.ample_threads());
        demand.fit(available, preflight::check_io_uring)
    }

    /// Logs the backend, and whatever the node gives up.
    pub(super) fn log(&self) {
        let name = self.backend.name();
        match &self.fallback_cause {
            Some(cause) => tracing::info!("I/O backend: {name} ({})", cause.problem_and_remedy().0),
            None => tracing::info!("I/O backend: {name}"),
        }
        if let Some(shortage) = &self.thread_shortage {
            tracing::warn!("Few threads are allowed, so {shortage}: {}.", StartError::MORE_THREADS);
        }
    }
}

impl NodeDemand {
    /// The least threads per core. With io_uring these are its own, glommio's helper, and two of
    /// the kernel's for files.
    fn threads_per_core(self, uses_io_uring: bool) -> usize {
        (1 + usize::from(self.has_pools)) * if uses_io_uring { 2 } else { 1 }
    }

    /// The number of threads that counts as no limit.
    fn ample_threads(self) -> usize {
        let cores = usize::from(self.shards.count) * (self.threads_per_core(true) + 1);
        self.other_threads + cores + SPARE_THREADS
    }

    fn fit(
        self,
        available: usize,
        check_io_uring: impl FnOnce(u16) -> Result<(), StartError>,
    ) -> Result<ResourcePlan, StartError> {
        let is_ample = available >= self.ample_threads();
        let must_use_io_uring = self.choice == IoBackendChoice::IoUring;
        let per_core = self.threads_per_core(must_use_io_uring);
        let for_cores = available.saturating_sub(self.other_threads + SPARE_THREADS);
        let mut shards = self.shards.count;
        if self.shards.is_default {
            shards = usize::from(shards).min(for_cores / (per_core + 1)).max(1) as u16;
        }
        let needed = self.other_threads + usize::from(shards) * per_core;
        if available < needed {
            return Err(StartError::Threads { missing: needed - available });
        }
        let fallback_cause = match self.choice {
            IoBackendChoice::IoUring => check_io_uring(shards).map(|()| None)?,
            IoBackendChoice::Epoll => None,
            IoBackendChoice::Auto if is_ample => check_io_uring(shards).err(),
            IoBackendChoice::Auto => Some(StartError::ThreadsForIoUring),
        };
        let file_threads = match (self.has_pools, is_ample) {
            (false, _) => 0,
            (true, true) => FILE_THREADS_MAX,
            (true, false) => (for_cores / usize::from(shards)).saturating_sub(2).max(1),
        };
        let uses_epoll = self.choice == IoBackendChoice::Epoll || fallback_cause.is_some();
        let backend =
            if uses_epoll { IoBackend::Epoll { file_threads } } else { IoBackend::IoUring };
        let thread_shortage = self.describe_shortage(shards, available - needed);
        Ok(ResourcePlan { shards, backend, fallback_cause, thread_shortage })
    }

    fn describe_shortage(self, shards: u16, spare_threads: usize) -> Option<String> {
        let wanted = self.shards.count;
        let losses = [
            (shards < wanted).then(|| format!("the number of shards is {shards}, not {wanted}")),
            (spare_threads < SPARE_THREADS + usize::from(shards))
                .then(|| "imports, replication and jobs may fail".to_owned()),
        ];
        losses.into_iter().flatten().reduce(|first, second| format!("{first}, and {second}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(choice: IoBackendChoice, count: u16, is_default: bool) -> NodeDemand {
        let shards = WantedShards { count, is_default };
        NodeDemand { choice, shards, has_pools: true, other_threads: SERVICE_THREADS }
    }

    #[test]
    fn the_default_stays_within_the_quota() {
        // The quota is rounded down, there is always at least one shard, and there are never two.
        let shards = [None, Some(0.5), Some(1.9), Some(2.0), Some(3.0), Some(64.0)]
            .map(|quota| DefaultShards::within((8, 8), quota, None, None).count);
        assert_eq!(shards, [8, 1, 1, 1, 3, 8]);
    }

    #[test]
    fn only_two_physical_cores_use_their_hyperthreads() {
        // Each pair has the CPUs and their physical cores.
        let shards = [(2, 1), (2, 2), (4, 2), (4, 4), (8, 4)]
            .map(|cpus| DefaultShards::within(cpus, None, None, None).count);
        assert_eq!(shards, [1, 1, 4, 4, 4]);
    }

    #[test]
    fn only_auto_falls_back_to_epoll() {
        // An explicit `epoll` does not even try io_uring, which a seccomp profile may punish.
        let fit = |choice, check: fn(u16) -> _| demand(choice, 16, true).fit(1000, check);
        let (allowed, forbidden) = (|_| Ok(()), |_| Err(StartError::IoUringForbidden));
        let epoll = IoBackend::Epoll { file_threads: FILE_THREADS_MAX };
        assert_eq!(fit(IoBackendChoice::Auto, allowed).unwrap().backend, IoBackend::IoUring);
        let plan = fit(IoBackendChoice::Auto, forbidden).unwrap();
        assert!(plan.backend == epoll && plan.shards == 16 && plan.fallback_cause.is_some());
        assert!(fit(IoBackendChoice::IoUring, forbidden).is_err());
        let plan = fit(IoBackendChoice::Epoll, |_| panic!("io_uring was tried")).unwrap();
        assert!(plan.backend == epoll && plan.fallback_cause.is_none());
    }

    #[test]
    fn scarce_threads_cost_io_uring_then_shards_then_spares() {
        // Four shards by default, with ever fewer threads.
        let fit = |available| {
            let plan = demand(IoBackendChoice::Auto, 4, true).fit(available, |_| Ok(())).ok()?;
            Some((plan.backend, plan.shards, plan.thread_shortage.is_some()))
        };
        let epoll = |file_threads| IoBackend::Epoll { file_threads };
        assert_eq!(fit(27), Some((IoBackend::IoUring, 4, false)));
        assert_eq!(fit(26), Some((epoll(2), 4, false)));
        assert_eq!(fit(19), Some((epoll(1), 4, false)));
        assert_eq!(fit(18), Some((epoll(1), 3, true)));
        assert_eq!(fit(5), Some((epoll(1), 1, true)));
        assert_eq!(fit(4), None);
    }

    #[test]
    fn a_chosen_number_of_shards_is_never_lowered() {
        // The error says how many threads are missing.
        let fit = |available| demand(IoBackendChoice::Auto, 4, false).fit(available, |_| Ok(()));
        assert_eq!(fit(11).unwrap().shards, 4);
        assert!(matches!(fit(9), Err(StartError::Threads { missing: 2 })));
    }
}
