//! Injects overlapping faults while a slot migrates, key by key or atomically, between two
//! primaries with a replica each. No acknowledged write is lost, no deleted key reappears, no
//! extended key expires, and the cluster heals by itself.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use eagle_shard::slot::SlotId;
use eagle_tests::cluster::PATIENCE;

use super::{
    ground::Places,
    load::{CheckingClient, Connection, TAGS},
    *,
};

/// The nodes `group` and `group + GROUPS` are a group.
const GROUPS: usize = 2;
const NODES: usize = 2 * GROUPS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    Failover,
    Cut,
    /// The node restarts with an empty directory.
    EmptyFolder,
    /// The node restarts with its directory from the previous round.
    OldFolder,
}

/// The first fault of each round. Data is destroyed only then, while another node has it.
const FIRST: [Fault; 4] = [Fault::Kill, Fault::OldFolder, Fault::EmptyFolder, Fault::Pause];
/// Faults that may overlap with the first.
const FURTHER: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Failover, Fault::Cut];

/// Connects to the node of a group that reports being the primary. Also returns its address and ID.
fn connect_to_primary(places: &Places, group: usize) -> Option<(Connection, SocketAddr, String)> {
    [group, group + GROUPS].into_iter().find_map(|node| {
        let address = places.nodes[node];
        let info = text(&ask(address, &[&["INFO", "replication"]])?);
        if !info.contains("role:master") || !info.contains("eagle_replicas_in_sync") {
            return None;
        }
        let mut connection = Connection::open(address, Duration::from_secs(3))?;
        let id = text(&connection.ask(&["CLUSTER", "MYID"])?);
        Some((connection, address, id))
    })
}

/// Tries to migrate the slot of a tag to a group, key by key or atomically. Returns `Some` once it
/// is there.
fn try_to_migrate(places: &Places, tag: &str, into: usize, is_by_key: bool) -> Option<()> {
    let slot = SlotId::of(tag.as_bytes()).get().to_string();
    let (mut target, address, target_id) = connect_to_primary(places, into)?;
    if matches!(target.ask(&["EXISTS", tag])?, Value::Integer(_)) {
        return Some(());
    }
    let (mut source, _, source_id) = connect_to_primary(places, 1 - into)?;
    if !is_by_key {
        source.ask(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &target_id]);
        return None;
    }
    let ok = |reply: Value| matches!(reply, Value::Simple(_)).then_some(());
    ok(target.ask(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source_id])?)?;
    ok(source.ask(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id])?)?;
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    loop {
        let listed = source.ask(&["CLUSTER", "GETKEYSINSLOT", &slot, "1"])?;
        let Value::Array(keys) = listed else { return None };
        let Some(key) = keys.first().map(text) else { break };
        ok(source.ask(&["MIGRATE", &host, &port, &key, "0", "1000", "REPLACE"])?)?;
        // Slow down, so that faults hit mid-migration.
        thread::sleep(Duration::from_millis(10));
    }
    target.ask(&["CLUSTER", "SETSLOT", &slot, "NODE", &target_id]);
    None
}

/// The primary of a group, if its replica is in sync.
fn healthy_primary(ground: &Ground, group: usize) -> Option<usize> {
    [group, group + GROUPS].into_iter().find(|node| {
        let info = ground.ask(*node, &["INFO", "replication"]).map(|reply| text(&reply));
        info.is_some_and(|info| info.contains("eagle_replicas_in_sync:1"))
    })
}

/// Waits until all nodes are in sync. Returns the primaries.
fn await_health(ground: &Ground) -> [usize; GROUPS] {
    let mut primaries = [None; GROUPS];
    ground.wait_until("the cluster does not heal", || {
        primaries = [0, 1].map(|group| healthy_primary(ground, group));
        let is_up = |node| {
            let info = ground.ask(node, &["CLUSTER", "INFO"]).map(|reply| text(&reply));
            info.is_some_and(|info| info.contains("cluster_state:ok"))
        };
        primaries.iter().all(Option::is_some) && (0..NODES).all(is_up)
    });
    primaries.map(|primary| primary.expect("just found"))
}

fn inject(ground: &mut Ground, fault: Fault, node: usize) {
    println!("{fault:?} at node {node}");
    match fault {
        Fault::Kill | Fault::EmptyFolder | Fault::OldFolder => ground.signal(node, "KILL"),
        Fault::Pause => ground.signal(node, "STOP"),
        Fault::Failover => drop(ground.ask(node, &["CLUSTER", "FAILOVER"])),
        Fault::Cut => ground.cut(node, [true; 2], false),
    }
    if matches!(fault, Fault::EmptyFolder | Fault::OldFolder) {
        ground.replace_folder(node, fault == Fault::OldFolder);
    }
}

fn repair(ground: &mut Ground, fault: Fault, node: usize) {
    match fault {
        Fault::Kill | Fault::EmptyFolder | Fault::OldFolder => ground.begin_again(node),
        Fault::Pause => ground.signal(node, "CONT"),
        Fault::Failover => {}
        Fault::Cut => ground.cut(node, [true; 2], true),
    }
}

/// Lets two or three faults overlap, the first at this node, and repairs them in a random order.
fn overlap_faults(ground: &mut Ground, rng: &mut fastrand::Rng, first: (Fault, usize)) {
    let mut others: Vec<usize> = (0..NODES).filter(|node| *node != first.1).collect();
    rng.shuffle(&mut others);
    let kinds = FURTHER.len() - usize::from(!ground.has_links());
    let mut faults = vec![first];
    let count = rng.usize(1..=2);
    faults.extend(others[..count].iter().map(|node| (FURTHER[rng.usize(..kinds)], *node)));
    for (fault, node) in &faults {
        inject(ground, *fault, *node);
        thread::sleep(Duration::from_millis(rng.u64(..300)));
    }
    rng.shuffle(&mut faults);
    for (fault, node) in faults {
        thread::sleep(Duration::from_millis(rng.u64(..2000)));
        repair(ground, fault, node);
    }
}

/// A slot migrates to the other group while faults happen. `owners` are the groups of the tags.
fn run_round(ground: &mut Ground, rng: &mut fastrand::Rng, round: usize, owners: &mut [usize; 2]) {
    let (tag, is_by_key) = (rng.usize(..TAGS.len()), round % 3 != 2);
    let (into, places) = (1 - owners[tag], ground.places.clone());
    if FIRST[(round + 1) % FIRST.len()] == Fault::OldFolder {
        // A wiped node gets a new ID, so an older backup would be of a node that has left.
        await_health(ground);
        (0..NODES).for_each(|node| ground.back_up(node));
    }
    let primaries = await_health(ground);
    let victim = match rng.u8(..4) {
        0 => rng.usize(..NODES),
        1 => primaries[into],
        _ => primaries[1 - into],
    };
    println!("round {round}: {} moves to group {into}, key by key: {is_by_key}", TAGS[tag]);
    let migrate = || {
        let until = Instant::now() + 2 * PATIENCE;
        while try_to_migrate(&places, TAGS[tag], into, is_by_key).is_none() {
            assert!(Instant::now() < until, "the slot does not move");
            thread::sleep(Duration::from_millis(100));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| places.as_client(migrate));
        thread::sleep(Duration::from_millis(rng.u64(..400)));
        // A busy machine may have taken a node out of sync meanwhile.
        await_health(ground);
        overlap_faults(ground, rng, (FIRST[round % FIRST.len()], victim));
    });
    owners[tag] = into;
}

/// Waits until each replica has the data of its primary.
fn compare_replicas(ground: &Ground) {
    ground.wait_until("a replica differs from its primary", || {
        let digest = |node| ground.ask(node, &["DEBUG", "DIGEST"]);
        (0..GROUPS).all(|group| {
            let first = digest(group);
            matches!(first, Some(Value::Simple(_))) && first == digest(group + GROUPS)
        })
    });
}

#[test]
fn overlapping_faults_lose_nothing_while_slots_migrate() {
    // A crash, an old folder and an empty one; 60 rounds with EAGLE_LONG=1.
    let is_long = env::var("EAGLE_LONG").is_ok_and(|long| long == "1");
    let rounds = number("EAGLE_ROUNDS").unwrap_or(if is_long { 60 } else { 3 });
    let seed = number("EAGLE_SEED").unwrap_or_else(|| fastrand::usize(..)) as u64;
    println!("EAGLE_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut ground = Ground::two_groups();
    await_health(&ground);
    let (is_over, places) = (&AtomicBool::new(false), &ground.places.clone());
    let outcome = thread::scope(|scope| {
        let run = |name: usize| {
            let mut client =
                CheckingClient::new(&places.nodes, name, seed.wrapping_add(name as u64));
            client.run(is_over);
            client.check_all();
            client.acknowledged
        };
        let spawn = |name| scope.spawn(move || places.as_client(move || run(name)));
        let clients: Vec<_> = (0..3).map(spawn).collect();
        let faults = catch_unwind(AssertUnwindSafe(|| {
            let mut owners = [0, 1];
            for round in (0..rounds).take_while(|_| !clients.iter().any(|one| one.is_finished())) {
                run_round(&mut ground, &mut rng, round, &mut owners);
            }
            await_health(&ground);
        }));
        is_over.store(true, Ordering::Release);
        let counts: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        faults.and(counts.into_iter().sum::<thread::Result<usize>>())
    });
    let acknowledged = outcome.unwrap_or_else(|panic| {
        // Before the logs, because a long output may be cut.
        println!("{}", panic.downcast_ref::<String>().map_or("", String::as_str));
        println!("{}", ground.logs());
        resume_unwind(panic)
    });
    println!("{rounds} rounds, {acknowledged} acknowledged writes");
    assert!(acknowledged > 0);
    compare_replicas(&ground);
}
