//! Setup before a node's cores start: its directory and size, its listeners, its pools, and the
//! cores' shared state.

use std::{io, sync::Arc};

use eagle_pmem::SlotMap;

use super::{core_config, extent_bytes, preflight};
use crate::{
    client::{Doors, tls_proxy},
    cluster::{driver::Control, failover::position_file::PositionRecorder, migration::Mover},
    config::Config,
    core::jobs::ClusterChange,
    datadir::{
        functions, index_definitions,
        pools::{Fresh, Pool, Pools},
        snapshot,
    },
    import::files::Plan,
    origin::{CoreId, Now},
    os::{
        cpus::{self, Cpus},
        entropy::entropy,
        host,
        listen_addresses::Listening,
        listener::ListenConfig,
        oom,
        start_error::StartError,
        supervisor::Supervisor,
        tls::certificates,
    },
    replication::{
        primary::{self, Told},
        replica::{Follower, WritePause, relay::Relay},
    },
    shared::{
        Host, Shared, cluster::pool_positions::PoolPositions, epochs::Epochs, heartbeat::Heartbeat,
        loading::Loading, replication::replicas::Replicas, shutdown::Ending, together::Together,
    },
};

/// Enters the node's directory, and sets the OOM score.
pub(super) fn enter_directory(config: &mut Config) -> Result<(), StartError> {
    preflight::enter_directory(&config.dir)?;
    if let Ok(path) = std::env::current_dir() {
        config.dir = path.display().to_string();
    }
    if let Err(error) = oom::adjust(config) {
        tracing::warn!("Unable to write oom_score_adj: {error}");
    }
    Ok(())
}

/// Decides the number of shards and clients, within what the configuration and the machine allow.
pub(super) fn decide_size(
    config: &mut Config,
    folders: Option<&Pools>,
    cpus: &Cpus,
) -> Result<(), StartError> {
    if let Some(folders) = folders
        && let Some(shards) = folders.shards(config.shards)?
    {
        config.decide("shards", shards);
    }
    if config.shards == 0 {
        config.decide("shards", cpus.default_shards(cpus::cpu_quota()));
    }
    preflight::rings(config.shards)?;
    let listeners = 2 * config.bind.len() + 1;
    let clients = preflight::clients_at_start(config.maxclients, config.shards, listeners)?;
    config.decide("maxclients", clients);
    Ok(())
}

/// Starts listening for clients.
pub(super) fn listen(config: &Config) -> Result<Listening, StartError> {
    let acceptor = certificates::read(config).map_err(StartError::Tls)?;
    if config.replica.speaks_tls {
        certificates::check_out(config).map_err(StartError::Tls)?;
    }
    Listening::new(&ListenConfig::from(config), acceptor, config.shards)
}

/// A node's data, before its cores load it.
pub(super) struct Data {
    /// The parameters of new pools.
    pub(super) fresh: Fresh,
    /// Indexed by core.
    pub(super) pools: Vec<Option<Pool>>,
    /// The pending import, if any.
    pub(super) plan: Option<Plan>,
    /// The progress of loading.
    pub(super) loading: Loading,
}

/// Opens or creates the pools of all cores.
pub(super) fn open_pools(
    config: &Config,
    folders: &mut Option<Pools>,
    cpus: &Cpus,
    now: Now,
) -> Result<Data, StartError> {
    let cores = config.shards;
    // Per-shard ports can only be announced for contiguous slots.
    let slot_map = if config.cluster.shard_ports > 0 { SlotMap::Blocks } else { SlotMap::Modulo };
    let extent_bytes = extent_bytes(config.maxmemory, cores)
        .min(pool_extent_bytes_max(config.pool_size_max, cores));
    let together = Together::new(&config.together, slot_map, cores).digest();
    let (hash_seed, pool_id) = (entropy(), entropy());
    let fresh = Fresh { hash_seed, pool_id, extent_bytes, slot_map, together };
    let nodes: Vec<Option<usize>> = (0..cores).map(|core| cpus.node_of_core(core)).collect();
    if let Some(folders) = folders {
        let shard = core_config(CoreId(0), config, fresh, None).shard;
        folders.deal_out(&nodes, (fresh, &config.together), &shard, config.accept_damage)?;
    }
    let has_data = folders.as_ref().is_some_and(Pools::have_data);
    let plan = Plan::find(config, has_data, folders.is_some()).map_err(StartError::Import)?;
    let loading = Loading::begin(&vec![folders.is_some(); usize::from(cores)], now.unix.0);
    if let Some(plan) = &plan {
        plan.begin(config, &loading).map_err(StartError::Import)?;
    }
    let pools = match folders {
        Some(folders) => folders.open(&nodes, fresh)?.into_iter().map(Some).collect(),
        None => (0..cores).map(|_| None).collect(),
    };
    Ok(Data { fresh, pools, plan, loading })
}

/// The maximum extent size that gives a small pool enough extents, because some are open or
/// reserved for deletes.
fn pool_extent_bytes_max(pool_size_max: u64, shards: u16) -> usize {
    const EXTENTS_MIN: u64 = 32;
    // A smaller extent holds only one chunk of a long string, and is half empty then.
    const BYTES_MIN: u64 = 256 << 10;
    match pool_size_max {
        0 => usize::MAX,
        bytes => 1 << (bytes / u64::from(shards) / EXTENTS_MIN).max(BYTES_MIN).ilog2(),
    }
}

/// Creates the state that all cores share.
pub(super) fn share(
    config: Config,
    folders: Option<&Pools>,
    loading: Loading,
    supervisor: &Supervisor,
    now: Now,
) -> Result<Arc<Shared>, StartError> {
    let cores = config.shards;
    let mut shared = Shared::new(config, entropy(), now.unix.0, now.mono_us);
    shared.host = Host { supervisor: supervisor.name(), ..host::read() };
    shared.pulse = Heartbeat::of(cores);
    shared.replicas = Replicas::of(cores);
    // This also applies to a new pool, which takes a moment to get ready.
    shared.loading = loading;
    shared.epochs = Epochs::new(cores.into());
    if folders.is_some() && shared.config().1.cluster.is_enabled {
        shared.pool_positions = PoolPositions::of(cores);
    }
    if let Some(folders) = folders {
        functions::open(&mut shared, folders.dir())?;
        index_definitions::open(&mut shared, folders.dir())?;
    }
    Ok(Arc::new(shared))
}

/// Starts recording the pools' positions, if this is a cluster node with pools.
pub(super) fn record_positions(
    shared: &Arc<Shared>,
    folders: Option<&Pools>,
    pools: &[Option<Pool>],
) -> Result<Option<Arc<PositionRecorder>>, StartError> {
    let Some(folders) = folders.filter(|_| shared.pool_positions.are_wanted()) else {
        return Ok(None);
    };
    let files: Vec<_> = pools.iter().flatten().map(|pool| &pool.file).collect();
    PositionRecorder::start(shared, folders.dir(), folders.before.as_ref(), &files)
        .map(Some)
        .map_err(|error| StartError::System { what: "record the positions of the pools", error })
}

/// Starts the replication thread. `bell` wakes all cores.
pub(super) fn replicas(
    shared: &Arc<Shared>,
    bell: impl Fn() + Send + 'static,
    rest: Option<primary::Rest>,
) -> io::Result<primary::Sink> {
    primary::start(shared.clone(), Box::new(bell), rest, tls_proxy::open)
}

/// The pause of writes during `FAILOVER`.
struct FailoverPause(Arc<Ending>);

impl WritePause for FailoverPause {
    fn set_paused(&self, is_paused: bool) {
        self.0.for_failover.turn(is_paused);
    }

    fn has_paused(&self, cores: usize) -> bool {
        self.0.for_failover.are_still(cores)
    }
}

/// Starts the replica controller. The stream that it relays goes to the node's own replicas.
pub(super) fn follower(
    doors: &Arc<Doors>,
    shared: &Arc<Shared>,
    replicas: &primary::Sink,
    ending: &Arc<Ending>,
) -> io::Result<Follower> {
    let pause = Box::new(FailoverPause(ending.clone()));
    Follower::start(doors.clone(), shared.clone(), tls_proxy::open, relay(replicas), pause)
}

fn relay(replicas: &primary::Sink) -> Relay {
    let teller = replicas.clone();
    // The thread only exits with the process.
    Arc::new(move |relayed| drop(teller.send(Told::Relayed(relayed))))
}

/// Starts the slot migration threads, in a cluster.
pub(super) fn mover(
    doors: &Arc<Doors>,
    shared: &Arc<Shared>,
    replicas: &primary::Sink,
    control: Option<&Arc<Control>>,
) -> io::Result<Option<Arc<Mover>>> {
    let Some(control) = control.cloned() else { return Ok(None) };
    let change = Box::new(move |entry| control.grant(ClusterChange::Change(entry)));
    let (doors, shared) = (doors.clone(), shared.clone());
    Mover::start(
        doors,
        shared,
        tls_proxy::open,
        relay(replicas),
        change,
        snapshot::make_way_for_cores,
    )
    .map(Some)
}
