//! Injects overlapping faults while a slot migrates, key by key or atomically, between two
//! primaries with a replica each. No acknowledged write is lost, no deleted key reappears, no
//! extended key expires, and the cluster heals by itself.

use eagle_shard::slot::SlotId;
use eagle_tests::cluster::CLUSTER_TIMEOUT;

use super::{
    load::{CheckingClient, TAGS},
    *,
};
use crate::faults::network::{Connection, GroupNetwork};

/// The nodes `group` and `group + GROUPS` are a group.
const GROUPS: usize = 2;
const NODES: usize = 2 * GROUPS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    Kill,
    Pause,
    Failover,
    Link(LinkFault),
    /// The node restarts with an empty directory.
    EmptyDir,
    /// The node restarts with its directory from the previous round.
    OldDir,
}

/// The first fault of each round. Data is destroyed only then, while another node has it.
const FIRST_FAULTS: [NodeFault; 4] =
    [NodeFault::Kill, NodeFault::OldDir, NodeFault::EmptyDir, NodeFault::Pause];
/// Faults that may overlap with the first.
const EXTRA_FAULTS: [NodeFault; 3] = [NodeFault::Kill, NodeFault::Pause, NodeFault::Failover];
const LINK_FAULTS: [LinkFault; 5] = {
    use LinkFault::{CutAll, DropInbound, DropLargeInbound, DropOutbound, SlowInbound};
    [CutAll, DropOutbound, DropInbound, SlowInbound, DropLargeInbound]
};

/// Connects to the node of a group that reports being the primary. Also returns its address and ID.
fn connect_to_primary(
    network: &GroupNetwork,
    group: usize,
) -> Option<(Connection, SocketAddr, String)> {
    [group, group + GROUPS].into_iter().find_map(|node| {
        let address = network.nodes[node];
        let info = text(&request(address, &[&["INFO", "replication"]])?);
        if !info.contains("role:master") || !info.contains("eagle_replicas_in_sync") {
            return None;
        }
        let mut connection = Connection::open(address, Duration::from_secs(3))?;
        let id = text(&connection.request(&["CLUSTER", "MYID"])?);
        Some((connection, address, id))
    })
}

/// Tries to migrate the slot of a tag to a group, key by key or atomically. Returns `Some` once it
/// is there.
fn try_to_migrate(network: &GroupNetwork, tag: &str, into: usize, is_by_key: bool) -> Option<()> {
    let slot = SlotId::of(tag.as_bytes()).get().to_string();
    let (mut target, address, target_id) = connect_to_primary(network, into)?;
    if matches!(target.request(&["EXISTS", tag])?, RespValue::Integer(_)) {
        return Some(());
    }
    let (mut source, _, source_id) = connect_to_primary(network, 1 - into)?;
    if !is_by_key {
        source.request(&[
            "CLUSTER",
            "MIGRATESLOTS",
            "SLOTSRANGE",
            &slot,
            &slot,
            "NODE",
            &target_id,
        ]);
        return None;
    }
    let ok = |reply: RespValue| matches!(reply, RespValue::Simple(_)).then_some(());
    ok(target.request(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source_id])?)?;
    ok(source.request(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id])?)?;
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    loop {
        let listed = source.request(&["CLUSTER", "GETKEYSINSLOT", &slot, "1"])?;
        let RespValue::Array(keys) = listed else { return None };
        let Some(key) = keys.first().map(text) else { break };
        ok(source.request(&["MIGRATE", &host, &port, &key, "0", "1000", "REPLACE"])?)?;
        // Slow down, so that faults hit mid-migration.
        thread::sleep(Duration::from_millis(10));
    }
    target.request(&["CLUSTER", "SETSLOT", &slot, "NODE", &target_id]);
    None
}

/// The primary of a group, if its replica is in sync.
fn healthy_primary(cluster: &FaultCluster, group: usize) -> Option<usize> {
    [group, group + GROUPS].into_iter().find(|node| {
        let info = cluster.request(*node, &["INFO", "replication"]).map(|reply| text(&reply));
        info.is_some_and(|info| info.contains("eagle_replicas_in_sync:1"))
    })
}

/// Waits until all nodes are in sync. Returns the primaries.
fn await_health(cluster: &FaultCluster) -> [usize; GROUPS] {
    let mut primaries = [None; GROUPS];
    cluster.wait_until("the cluster does not heal", || {
        primaries = [0, 1].map(|group| healthy_primary(cluster, group));
        let is_up = |node| {
            let info = cluster.request(node, &["CLUSTER", "INFO"]).map(|reply| text(&reply));
            info.is_some_and(|info| info.contains("cluster_state:ok"))
        };
        primaries.iter().all(Option::is_some) && (0..NODES).all(is_up)
    });
    primaries.map(|primary| primary.expect("just found"))
}

fn inject(cluster: &mut FaultCluster, fault: NodeFault, node: usize) {
    match fault {
        NodeFault::Kill | NodeFault::EmptyDir | NodeFault::OldDir => cluster.signal(node, "KILL"),
        NodeFault::Pause => cluster.signal(node, "STOP"),
        NodeFault::Failover => drop(cluster.request(node, &["CLUSTER", "FAILOVER"])),
        NodeFault::Link(fault) => cluster.network.set_fault(node, fault, true),
    }
    match fault {
        NodeFault::EmptyDir => cluster.volumes[node].delete("*"),
        NodeFault::OldDir => cluster.volumes[node].roll_back(),
        _ => {}
    }
}

fn repair(cluster: &mut FaultCluster, fault: NodeFault, node: usize) {
    match fault {
        NodeFault::Kill | NodeFault::EmptyDir | NodeFault::OldDir => cluster.start_again(node),
        NodeFault::Pause => cluster.signal(node, "CONT"),
        NodeFault::Failover => {}
        NodeFault::Link(fault) => cluster.network.set_fault(node, fault, false),
    }
}

/// Lets two or three faults overlap, the first at this node, and repairs them in a random order.
fn overlap_faults(
    run: &FaultRun,
    cluster: &mut FaultCluster,
    rng: &mut fastrand::Rng,
    first: (NodeFault, usize),
) {
    let mut others: Vec<usize> = (0..NODES).filter(|node| *node != first.1).collect();
    rng.shuffle(&mut others);
    let mut kinds = EXTRA_FAULTS.to_vec();
    if cluster.can_partition() {
        kinds.extend(rng.choose_multiple(LINK_FAULTS.map(NodeFault::Link), 2));
    }
    let mut faults = vec![first];
    let count = rng.usize(1..=2);
    faults.extend(others[..count].iter().map(|node| (kinds[rng.usize(..kinds.len())], *node)));
    for (fault, node) in &faults {
        run.log_fault(fault, *node);
        inject(cluster, *fault, *node);
        thread::sleep(Duration::from_millis(rng.u64(..300)));
    }
    rng.shuffle(&mut faults);
    for (fault, node) in faults {
        thread::sleep(Duration::from_millis(rng.u64(..2000)));
        repair(cluster, fault, node);
    }
}

/// A slot migrates to the other group while faults happen. `owners` are the groups of the tags.
fn run_round(
    run: &FaultRun,
    cluster: &mut FaultCluster,
    rng: &mut fastrand::Rng,
    round: usize,
    owners: &mut [usize; 2],
) {
    let (tag, is_by_key) = (rng.usize(..TAGS.len()), round % 3 != 2);
    let (into, network) = (1 - owners[tag], cluster.network.clone());
    if FIRST_FAULTS[(round + 1) % FIRST_FAULTS.len()] == NodeFault::OldDir {
        // A wiped node gets a new ID, so an older backup would be of a node that has left.
        await_health(cluster);
        (0..NODES).for_each(|node| cluster.back_up(node));
    }
    let primaries = await_health(cluster);
    let victim = match rng.u8(..4) {
        0 => rng.usize(..NODES),
        1 => primaries[into],
        _ => primaries[1 - into],
    };
    run.log(&format!("{} moves to group {into}, key by key: {is_by_key}", TAGS[tag]));
    let migrate = || {
        let deadline = Instant::now() + 2 * CLUSTER_TIMEOUT;
        while try_to_migrate(&network, TAGS[tag], into, is_by_key).is_none() {
            assert!(Instant::now() < deadline, "the slot does not move");
            thread::sleep(Duration::from_millis(100));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| network.as_client(migrate));
        thread::sleep(Duration::from_millis(rng.u64(..400)));
        // A busy machine may have taken a node out of sync meanwhile.
        await_health(cluster);
        // The clients expect all acknowledged writes to survive.
        if run.config.sync == ["always"; NODES] && cluster.can_lose_power() && rng.bool() {
            run.log_fault(ClusterFault::PowerLossOfAll, victim);
            cluster.cut_power(rng).into_iter().for_each(|node| cluster.start_again(node));
        } else {
            overlap_faults(run, cluster, rng, (FIRST_FAULTS[round % FIRST_FAULTS.len()], victim));
        }
    });
    owners[tag] = into;
}

/// A checker of a group. Its keys are in slots that do not migrate.
fn group_checker<'r>(run: &'r FaultRun, network: &GroupNetwork, group: usize) -> GroupChecker<'r> {
    let nodes = vec![network.nodes[group], network.nodes[group + GROUPS]];
    let migrating = TAGS.map(|tag| SlotId::of(tag.as_bytes()));
    let is_own =
        |slot: SlotId| usize::from(slot.get() / 8192) == group && !migrating.contains(&slot);
    GroupChecker::new(run, GroupNetwork { nodes, ..network.clone() }, 0, is_own)
}

fn run_two_groups(run: &FaultRun) {
    let mut rng = fastrand::Rng::with_seed(run.seed);
    let mut cluster = FaultCluster::two_groups(run);
    await_health(&cluster);
    let (stop, network) = (&AtomicBool::new(false), &cluster.network.clone());
    let mut checkers = [0, 1].map(|group| group_checker(run, network, group));
    let outcome = thread::scope(|scope| {
        let run_client = |name: usize| {
            let mut client = CheckingClient::new(&network.nodes, name, run);
            client.run(stop);
            client.check_all();
            client.acknowledged
        };
        let spawn = |name| scope.spawn(move || network.as_client(move || run_client(name)));
        let clients: Vec<_> = (0..3).map(spawn).collect();
        let faults = catch_unwind(AssertUnwindSafe(|| {
            let mut owners = [0, 1];
            let has_failed = || clients.iter().any(|client| client.is_finished());
            for round in (0..run.rounds).take_while(|_| !has_failed()) {
                // A full target would refuse the slot. A cache stays at its limit.
                if round == 0 || is_long() {
                    checkers[round % GROUPS].reach_limit();
                    checkers[round % GROUPS].make_room();
                }
                run_round(run, &mut cluster, &mut rng, round, &mut owners);
            }
            await_health(&cluster);
        }));
        stop.store(true, Ordering::Release);
        let counts: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        faults.and(counts.into_iter().sum::<thread::Result<usize>>())
    });
    let acknowledged = outcome.unwrap_or_else(|panic| resume_unwind(panic));
    assert!(acknowledged > 0);
    run.count("writes acknowledged: clients", acknowledged);
    checkers.iter_mut().for_each(GroupChecker::compare_data);
}

#[test]
#[ignore = "slow"]
fn overlapping_faults_lose_nothing_while_slots_migrate() {
    // A crash, an old folder and an empty one. The first seed reaches `maxmemory`.
    run_seeds(5, [3, 4], run_two_groups);
}
