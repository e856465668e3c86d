//! What can go wrong. Each fault says what it permits. This table mirrors
//! `deploy/manual/failures.md`: no fault may lose an acknowledged write, unless it records a
//! [`PermittedLoss`].

use std::{fs, sync::Arc, time::Duration};

use eagle_pmem::test_hooks::{MARKS, MarkAction, MarkFile};
use eagle_resp::RespValue;
use eagle_tests::failing_call::CallFault;

use crate::{
    RuleResult,
    connection::wait_for,
    deployment::{NODE_TIMEOUT_MS, WorldServers},
    events::{folders, operators},
    operation::{CommandWords, encode_all, now, words},
    oracle::{
        history::PermittedLoss,
        replies::{
            self,
            PermittedFailure::{self, Busy, Disconnect, DiskError, Exit, NoMemory, Outage},
        },
    },
    recipe::{ALL, CLUSTERS, GROUP, REPLICAS, SINGLE, ShapeSet, UNSHARDED, WITH_FAILOVER},
};

/// Which other events may happen in the same round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventOverlap {
    Any,
    /// It needs all nodes to be ready. Others may follow.
    First,
    Alone,
}

/// A fault, or something that an operator does.
pub(crate) struct RoundEvent {
    pub name: &'static str,
    pub shapes: ShapeSet,
    pub overlap: EventOverlap,
    pub permits: &'static [PermittedFailure],
    pub run: fn(&mut WorldServers<'_>) -> RuleResult,
}

impl RoundEvent {
    /// Whether the server may find its damage, or restart itself, at any later time.
    pub(crate) fn is_lasting(&self) -> bool {
        [DiskError, Exit].iter().all(|permit| self.permits.contains(permit))
    }
}

pub(crate) const fn event(
    name: &'static str,
    shapes: ShapeSet,
    overlap: EventOverlap,
    permits: &'static [PermittedFailure],
    run: fn(&mut WorldServers<'_>) -> RuleResult,
) -> RoundEvent {
    RoundEvent { name, shapes, overlap, permits, run }
}

/// Their replies exceed the buffers of a socket.
const STALLED_READS: usize = 8;
/// How long writers continue on a hung disk.
const UNSYNCED_MAX: Duration = Duration::from_secs(5);
/// How long a thread sleeps at a mark.
pub(crate) const MARK_DELAY: Duration = Duration::from_millis(20);
const FAILING_DISK: &[PermittedFailure] = &[Outage, Exit, DiskError, NoMemory];

const DAMAGED_DISK: &[PermittedFailure] =
    &[Outage, Exit, DiskError, NoMemory, PermittedFailure::Damage];

/// It also ends each world.
pub(crate) const KILL_ALL: RoundEvent =
    event("kill-all", ALL, EventOverlap::Any, &[Outage], kill_all);

pub(crate) const FAULTS: &[RoundEvent] = &[
    KILL_ALL,
    event("kill", ALL, EventOverlap::Any, &[Outage], kill),
    event("kill-during-start", ALL, EventOverlap::Any, &[Outage], kill_during_start),
    event("kill-at-mark", ALL, EventOverlap::Any, &[Outage, Exit], kill_at_mark),
    event("killed-starts", ALL, EventOverlap::Any, &[Outage, Exit], kill_starts),
    event("kill-at-call", ALL, EventOverlap::Any, &[Outage, Exit], |it| arm_call(it, true)),
    event("failing-call", ALL, EventOverlap::Any, DAMAGED_DISK, |it| arm_call(it, false)),
    event("failing-reads", ALL, EventOverlap::Any, DAMAGED_DISK, fail_reads),
    event("clock-step", ALL & !SINGLE, EventOverlap::Any, &[], step_clock),
    event("store-outage", ALL, EventOverlap::Any, &[], |it| {
        it.link_store("missing");
        it.await_burst();
        it.sleep(&[0, 300, 1200]);
        Ok(())
    }),
    event("pause", ALL, EventOverlap::Any, &[Outage], pause),
    event("cut-link", ALL & !SINGLE, EventOverlap::Any, &[Outage], cut_link),
    event("lasting-cut", GROUP | CLUSTERS, EventOverlap::Any, &[Outage], |it| {
        cut_off(it);
        Ok(())
    }),
    event("node-loss", WITH_FAILOVER, EventOverlap::First, &[Outage], lose_node),
    event("disk-loss", REPLICAS | WITH_FAILOVER, EventOverlap::First, &[Outage], lose_disk),
    // Its worlds have `sync always`, or clients that ask for it.
    event("power-loss", ALL, EventOverlap::Any, &[Outage], |it| {
        let nodes = if it.rng.bool() { it.all().collect() } else { vec![it.victim()] };
        lose_power(it, &nodes).map(drop)
    }),
    event("host-power-loss", WITH_FAILOVER, EventOverlap::First, &[Outage], lose_host_power),
    event("unsynced-power-loss", ALL, EventOverlap::Alone, &[Outage], lose_unsynced_writes),
    event("disk-error", ALL, EventOverlap::Any, FAILING_DISK, |it| {
        let faults =
            ["FAIL-WRITE 5", "FAIL-WRITE 28", "FAIL-WRITE 122", "FAIL-SYNC 5", "SHORT-WRITE"];
        let fault = faults[it.rng.usize(..faults.len())];
        storage_fault(it, fault, &[0, 50, 1200])
    }),
    event(
        "lasting-disk-error",
        SINGLE | REPLICAS,
        EventOverlap::First,
        FAILING_DISK,
        fail_disk_visibly,
    ),
    event("slow-disk", ALL, EventOverlap::Any, &[], |it| {
        storage_fault(it, "DELAY-SYNC 20", &[0, 50])
    }),
    event("full-disk", ALL, EventOverlap::Any, FAILING_DISK, |it| {
        storage_fault(it, "ENOSPC-GROWTH", &[0])?;
        fill_pools(it);
        operators::write_ballast(it)
    }),
    event("bad-sector", GROUP, EventOverlap::First, DAMAGED_DISK, damage_sector),
    event("memory-limit", ALL, EventOverlap::Any, &[NoMemory], |it| {
        limit(it, "maxmemory", "used_memory")
    }),
    event("pool-limit", ALL, EventOverlap::Any, &[NoMemory], |it| {
        limit(it, "pool-size-max", "log_data_bytes")
    }),
    // The cells of its worlds have no expiry times, so only the ballast may be evicted.
    event("eviction", ALL, EventOverlap::Any, &[NoMemory], |it| {
        let policy = ["lru", "lfu", "random", "ttl"][it.rng.usize(..4)];
        set_for_round(it, "maxmemory-policy", &format!("volatile-{policy}"), "noeviction");
        limit(it, "maxmemory", "used_memory")
    }),
    event("client-kill", ALL, EventOverlap::Any, &[Disconnect], |it| {
        during_burst(it, &["CLIENT KILL USER app"])
    }),
    event("client-eviction", ALL, EventOverlap::Any, &[Disconnect], |it| {
        set_for_round(it, "maxmemory-clients", "64kb", "0");
        it.await_burst();
        let victim = it.victim();
        it.ask(victim, &format!("ECHO {}", "e".repeat(1 << 20)));
        Ok(())
    }),
    event("lock-holder", ALL, EventOverlap::Any, &[], |it| {
        hold_locks(it);
        Ok(())
    }),
    event("stalled-reader", UNSHARDED, EventOverlap::Any, &[], stall_reader),
    event("script-kill", UNSHARDED, EventOverlap::Any, &[Busy], kill_scripts),
    event("replica-kill", REPLICAS | WITH_FAILOVER, EventOverlap::Any, &[Outage], |it| {
        let lines = ["DEBUG CHANGE-REPL-ID", "CLIENT KILL TYPE replica"];
        let first = it.rng.usize(..2);
        during_burst(it, &lines[first..])
    }),
];

/// Sends commands to one node, each while the clients are active. The first may be part of a
/// transaction that locks keys.
pub(crate) fn during_burst(it: &mut WorldServers<'_>, lines: &[&str]) -> RuleResult {
    let victim = it.victim();
    for (nth, line) in lines.iter().enumerate() {
        it.await_burst();
        if nth > 0 || !ask_with_locks(it, victim, words(line))? {
            it.ask(victim, line);
        }
    }
    Ok(())
}

/// A script that locks the keys of a cell for so many iterations.
pub(crate) fn locking_script(it: &WorldServers<'_>, iterations: u32) -> CommandWords {
    let keys = String::from_iter(it.live_keys.iter().map(|key| format!(" {key}")));
    words(&format!("EVAL for\ti=1,{iterations}\tdo\tend {}{keys}", it.live_keys.len()))
}

/// With `admin-transactions`, sometimes sends a command in an `EXEC` that locks the keys of a cell.
/// Returns whether that has run.
pub(crate) fn ask_with_locks(
    it: &mut WorldServers<'_>,
    index: usize,
    args: CommandWords,
) -> RuleResult<bool> {
    let is_drawn = it.recipe.has("admin-transactions") && it.rng.bool();
    let connect = || it.connect(index, 2);
    let Some(mut connection) = is_drawn.then(connect).flatten() else { return Ok(false) };
    let shown = replies::show_bytes(&args.join(&b' '));
    let requests = [words("MULTI"), locking_script(it, 100_000), args, words("EXEC")];
    let reply = connection.exchange(&encode_all(&requests), 4).and_then(|mut all| all.pop());
    it.trace(format!("n{index}: in EXEC {shown} => {:.200?}", reply.as_ref().map(replies::show)));
    match reply {
        None if !it.round.may_disconnect() => Err(format!("no reply: in EXEC {shown}")),
        // A transaction does not wait for confirmed users.
        Some(RespValue::Array(items)) => {
            Ok(!items.iter().any(|it| replies::show(it).contains("has not caught up")))
        }
        _ => Ok(false),
    }
}

/// Locks the keys of a cell for some milliseconds. The next event does not wait for that.
pub(crate) fn hold_locks(it: &mut WorldServers<'_>) {
    let iterations = [1, 3, 9][it.rng.usize(..3)] * 1_000_000;
    let mut request = locking_script(it, iterations);
    if it.rng.u8(..4) == 0 {
        request[0] = "EVAL_RO".into();
    }
    for index in it.all().filter(|index| it.is_primary(*index)).collect::<Vec<_>>() {
        let Some(mut holder) = it.connect(index, 2) else { continue };
        holder.exchange(&encode_all(std::slice::from_ref(&request)), 0);
        it.lock_holders.push(holder);
    }
    it.await_burst();
}

/// Kills whatever script runs. One of its own takes long enough for that.
fn kill_scripts(it: &mut WorldServers<'_>) -> RuleResult {
    const LOOP: &str = "for\ti=1,2e7\tdo\tend";
    let victim = it.victim();
    let Some(mut slow) = it.connect(victim, 2) else { return Ok(()) };
    let library =
        format!("#!lua\tname=slow\nredis.register_function('slow',function(){LOOP}\tend)");
    let (request, kill) =
        match it.rng.bool() && it.succeeds(victim, &format!("FUNCTION LOAD REPLACE {library}")) {
            true => ("FCALL slow 0".to_owned(), "FUNCTION KILL"),
            false => (format!("EVAL {LOOP} 0"), "SCRIPT KILL"),
        };
    slow.exchange(&encode_all(&[words(&request)]), 0);
    for _ in 0..4 {
        it.await_burst();
        it.ask(victim, kill);
    }
    slow.read();
    Ok(())
}

fn kill(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    it.kill(victim)?;
    it.sleep(&[0, 0, 20, 2 * NODE_TIMEOUT_MS * u64::from(it.hosts.len() > 2)]);
    it.start(victim);
    Ok(())
}

fn kill_all(it: &mut WorldServers<'_>) -> RuleResult {
    it.await_burst();
    it.hosts.iter().for_each(|host| host.node.signal("KILL"));
    it.all().try_for_each(|index| it.kill(index))?;
    let mut order = Vec::from_iter(it.all());
    it.rng.shuffle(&mut order);
    for index in order {
        it.start(index);
        it.sleep(&[0, 0, 100]);
    }
    Ok(())
}

fn kill_during_start(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    for _ in 0..it.rng.u8(2..5) {
        it.kill(victim)?;
        it.start(victim);
        it.sleep(&[10, 20, 30, 50, 80, 150]);
    }
    Ok(())
}

/// The kill happens later in the round. The marks that this node has not reached yet are preferred,
/// because a frequent one would always come first.
fn kill_at_mark(it: &mut WorldServers<'_>) -> RuleResult {
    let (victim, frequent_percent) = (it.victim(), [0, 0, 20][it.rng.usize(..3)]);
    for (mark, name) in MARKS.iter().enumerate() {
        let percent = if it.hosts[victim].marks.count(mark) > 0 { frequent_percent } else { 50 };
        if it.rng.u8(..100) < percent {
            it.hosts[victim].marks.set_action(mark, MarkAction::Kill);
            it.trace(format!("n{victim}: to be killed at {name}"));
        }
    }
    maybe_restart(it, victim)
}

/// A node is killed at most of the marks that its starts reach, one after the other.
fn kill_starts(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    if it.rng.bool() { it.kill(victim) } else { it.stop(victim) }?;
    for mark in (0..MARKS.len()).filter(|_| it.rng.u8(..3) > 0) {
        it.hosts[victim].marks.set_action(mark, MarkAction::Kill);
    }
    loop {
        it.start(victim);
        let node = &mut it.hosts[victim].node;
        let status = wait_for(|| {
            let status = node.take_exit();
            let is_over = status.is_some() || node.probe("/started");
            Ok(is_over.then_some(status).ok_or("a node does not start".into()))
        })?;
        let Some(status) = status else { break };
        it.judge_exit(victim, status)?;
        // The supervisor handles a start that fails for another reason.
        if status.code().is_some() {
            it.start(victim);
            break;
        }
    }
    it.disarm_marks(victim);
    Ok(())
}

/// Makes each node sleep once in this round at some marks, and returns those.
pub(crate) fn delay_marks(it: &mut WorldServers<'_>) -> Vec<(Arc<MarkFile>, usize)> {
    let hosts = it.hosts.iter().filter(|_| it.recipe.has("slow-marks"));
    let all = hosts.flat_map(|host| (0..MARKS.len()).map(|mark| (host.marks.clone(), mark)));
    let drawn = Vec::from_iter(all.filter(|_| it.rng.bool()));
    drawn
        .iter()
        .for_each(|(marks, mark)| _ = marks.set_action(*mark, MarkAction::Sleep(MARK_DELAY)));
    drawn
}

/// Lets some reads of the pools fail, each only once.
fn fail_reads(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    for _ in 0..it.rng.u8(1..8) {
        let (call, nth) = ("read*".into(), it.rng.u32(1..6));
        it.hosts[victim].calls.arm(&CallFault { call, nth, kills: false });
        it.await_burst();
        it.sleep(&[5]);
    }
    Ok(())
}

/// A clock is an hour wrong until the round ends. That of a primary would change what expires.
fn step_clock(it: &mut WorldServers<'_>) -> RuleResult {
    let may_step = |index: &usize| {
        it.hosts[*index].follows.is_some()
            || it.recipe.has("clock-skew") && !it.recipe.has("backup")
    };
    if let Some(victim) = it.rng.fork().choice(Vec::from_iter(it.all().filter(may_step))) {
        it.round.last_victim = Some(victim);
        it.trace(format!("n{victim}: its clock is ahead"));
        it.hosts[victim].clock.advance(Duration::from_secs(3600));
        it.await_burst();
        it.sleep(&[0, 150]);
    }
    Ok(())
}

/// The fault happens later in the round: while the node serves, stops or starts.
fn arm_call(it: &mut WorldServers<'_>, kills: bool) -> RuleResult {
    let verbs = ["", "", "", "write", "sync", "open", "read", "stat", "rename", "remove", "create"];
    let (victim, call) = (it.victim(), format!("{}*", verbs[it.rng.usize(..verbs.len())]));
    let most = if call.len() == 1 { 300 } else { 20 };
    let fault = CallFault { call, nth: it.rng.u32(1..most), kills };
    it.trace(format!("n{victim}: {fault}"));
    it.hosts[victim].calls.arm(&fault);
    maybe_restart(it, victim)
}

/// Lets an armed fault hit a stop or a start too.
fn maybe_restart(it: &mut WorldServers<'_>, victim: usize) -> RuleResult {
    it.await_burst();
    match it.rng.u8(..3) {
        0 => it.kill(victim)?,
        1 => it.stop(victim)?,
        _ => return Ok(()),
    }
    it.start(victim);
    it.wait_until("a node does not start", |it| it.node(victim).probe("/started"))
}

/// Sleeps for less or more than the node timeout, while the clients keep sending.
fn outlast(it: &mut WorldServers<'_>) {
    let total_ms =
        [30, 300, 5 * NODE_TIMEOUT_MS / 2][it.rng.usize(..if it.hosts.len() > 1 { 3 } else { 1 })];
    for _ in 0..5 {
        it.sleep(&[total_ms / 5]);
        it.await_burst();
    }
}

fn pause(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    it.trace(format!("n{victim}: paused"));
    it.node(victim).signal("STOP");
    outlast(it);
    it.node(victim).signal("CONT");
    Ok(())
}

/// Cuts a node off until the round ends: from one other or all, in one direction or both, and on
/// one port or all. Returns that node.
pub(crate) fn cut_off(it: &mut WorldServers<'_>) -> usize {
    let (victim, only, directions) = (it.victim(), it.rng.usize(..8), it.rng.u8(..4));
    let ports = [&[true][..], &[false], &[true, false], &[true, false]][it.rng.usize(..4)];
    let others =
        it.all().filter(|other| *other != victim && (only >= it.hosts.len() || *other == only));
    let pairs = others.flat_map(|other| [(victim, other), (other, victim)]);
    let pairs = pairs.filter(|pair| directions > 1 || (pair.0 == victim) == (directions == 0));
    let links = Vec::from_iter(
        pairs.flat_map(|(from, to)| ports.iter().map(move |is_bus| (from, to, *is_bus))),
    );
    it.await_burst();
    it.trace(format!("cut {links:?}"));
    it.links.cut(links);
    victim
}

fn cut_link(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = cut_off(it);
    outlast(it);
    if it.rng.bool() {
        // The primary may die with writes that no replica has.
        it.kill(victim)?;
        it.start(victim);
    }
    it.links.cut([]);
    Ok(())
}

/// The others must serve without it.
fn lose_node(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    it.kill(victim)?;
    it.wait_until("the loss of one node is not survived", |it| it.accepts_writes())?;
    it.await_burst();
    it.start(victim);
    Ok(())
}

fn lose_disk(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = match it.recipe.shape() {
        REPLICAS => it.all().rfind(|index| it.hosts[*index].follows.is_some()).expect("a replica"),
        _ => it.victim(),
    };
    it.await_burst();
    it.kill(victim)?;
    it.node(victim).wipe();
    it.keeps_shards = true;
    it.sleep(&[0, 0, 2 * NODE_TIMEOUT_MS]);
    it.start(victim);
    Ok(())
}

/// The node may return with `sync always`, which says nothing of its earlier writes.
fn lose_host_power(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    it.overrides.extend(it.rng.bool().then(|| "sync always".into()));
    it.await_burst();
    lose_power(it, &[victim]).map(drop)
}

/// Returns a time at which none of the nodes was running.
fn lose_power(it: &mut WorldServers<'_>, nodes: &[usize]) -> RuleResult<u64> {
    it.await_burst();
    nodes.iter().for_each(|index| it.node(*index).signal("KILL"));
    for index in nodes.iter().copied() {
        it.kill(index)?;
        it.trace(format!("n{index}: has lost power"));
        it.hosts[index].machine.lose_power(&it.hosts[index].node.dir, &mut it.rng);
    }
    let at = now();
    nodes.iter().for_each(|index| it.start(*index));
    Ok(at)
}

/// All writes before a `WAITAOF` or a `SAVE` are kept. So are those that are three seconds old with
/// `sync everysec`, and all with `sync always`.
fn lose_unsynced_writes(it: &mut WorldServers<'_>) -> RuleResult {
    it.await_burst();
    let kept_before = now();
    let primaries = Vec::from_iter(it.all().filter(|index| it.is_primary(*index)));
    let line = if it.recipe.has("save-before-power-loss") { "SAVE" } else { "WAITAOF 1 0 0" };
    let is_synced = |reply: RespValue| {
        matches!(replies::parts(&reply)[0], RespValue::Integer(1) | RespValue::Simple(_))
    };
    let expected = if it.recipe.is_cluster() { 6 - it.hosts.len() } else { 1 };
    let syncs_each_second =
        !it.recipe.has_any("sync client-durability") && !it.round.permits.contains(&DiskError);
    if syncs_each_second && it.rng.bool() {
        it.sleep(&[3000]);
    } else if primaries.len() != expected
        || !primaries
            .iter()
            .all(|index| ask_between_snapshots(it, *index, line).is_some_and(is_synced))
    {
        return it.excuse(line);
    }
    if it.recipe.has("hung-disk") && syncs_each_second && it.rng.bool() {
        hang_disk(it)?;
    }
    for _ in 0..it.rng.u8(..4) {
        it.await_burst();
        it.sleep(&[0, 5, 20]);
    }
    let at = lose_power(it, &Vec::from_iter(it.all()))?;
    if !it.recipe.has_any("sync-always power-loss") || it.recipe.has("client-durability") {
        it.round.losses.push(PermittedLoss { kept_before, lost_after: at, at });
    }
    Ok(())
}

/// Repeats a command while another snapshot is in its way.
fn ask_between_snapshots(it: &mut WorldServers<'_>, index: usize, line: &str) -> Option<RespValue> {
    let mut reply = None;
    let ended = it.wait_until("a snapshot does not end", |it| {
        reply = it.ask(index, line);
        !matches!(&reply, Some(RespValue::Error(error)) if error.ends_with(b"already in progress"))
    });
    ended.ok().and(reply)
}

/// Lets no sync of the only node end, and waits until its writers wait.
fn hang_disk(it: &mut WorldServers<'_>) -> RuleResult {
    const FAILURE: &str = "a hung disk does not stop writers";
    let stalls = |it: &WorldServers<'_>| it.info(0, "persistence", "eagle_sync_stalls");
    let (before, Some(mut first), Some(mut last)) =
        (stalls(it), it.connect(0, 2), it.connect(0, 2))
    else {
        return Ok(());
    };
    if !it.succeeds(0, "DEBUG STORAGE DELAY-SYNC 3600000") {
        return Ok(());
    }
    first.exchange(b"SET probe 1\r\n", 0);
    it.await_burst();
    it.wait_at_most(UNSYNCED_MAX + Duration::from_secs(3), FAILURE, |it| {
        stalls(it).is_some_and(|count| Some(count) != before)
    })?;
    last.set_timeout(Duration::from_millis(200));
    let is_acknowledged = last.call("SET probe 2") == Some(RespValue::Simple("OK".into()));
    if is_acknowledged { Err(FAILURE.into()) } else { Ok(()) }
}

/// The fault lasts until the round ends, or for one of these times.
fn storage_fault(it: &mut WorldServers<'_>, fault: &str, times_ms: &[u64]) -> RuleResult {
    let (victim, core) = (it.victim(), if it.rng.bool() { " 0" } else { "" });
    it.await_burst();
    if it.succeeds(victim, &format!("DEBUG STORAGE {fault}{core}")) {
        it.undo.push("DEBUG STORAGE OFF".into());
        it.await_burst();
        it.sleep(times_ms);
    }
    Ok(())
}

/// Writes to one shard until that is refused, or 9 MB. The values expire after the round.
fn fill_pools(it: &mut WorldServers<'_>) {
    let (primary, value, mut refusals) = (it.primary(), "f".repeat(100_000), 0);
    let Some(mut connection) = it.connect(primary, 2) else { return };
    connection.set_timeout(Duration::from_secs(2));
    for nth in 0..90 {
        let Some(reply) = connection.call(&format!("SET {{b}}filler{nth} {value} PX 100")) else {
            return;
        };
        refusals += usize::from(
            replies::refusal(&reply).is_some_and(|it| it != PermittedFailure::Redirect),
        );
        if refusals > 20 {
            return;
        }
    }
}

/// A client leaves long replies unread, while their value is replaced and its space is reused.
fn stall_reader(it: &mut WorldServers<'_>) -> RuleResult {
    let (primary, value) = (it.primary(), format!("{:09},", it.rng.u32(..1 << 29)).repeat(120_000));
    let Some(mut reader) = it.connect(primary, 2) else { return Ok(()) };
    reader.set_timeout(Duration::from_secs(2));
    if reader.call(&format!("SET stalled {value} PX 100")) != Some(RespValue::Simple("OK".into())) {
        return Ok(());
    }
    reader.exchange(&b"GET stalled\r\n".repeat(STALLED_READS), 0);
    it.await_burst();
    it.ask(primary, "UNLINK stalled");
    (0..2).try_for_each(|_| operators::write_ballast(it))?;
    for _ in 0..STALLED_READS {
        match reader.read() {
            Some(RespValue::Bulk(read)) if read != value.as_bytes() => {
                return Err(format!("a wrong value: stalled has {}", replies::show_bytes(&read)));
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(())
}

pub(crate) fn fail_disk_visibly(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.primary();
    if !it.succeeds(victim, "DEBUG STORAGE FAIL-SYNC 5") {
        return Ok(());
    }
    it.undo.push("DEBUG STORAGE OFF".into());
    it.ask(victim, "SET probe 1");
    it.ask(victim, "WAITAOF 1 0 100");
    it.wait_until("a node is ready although its disk fails", |it| !it.node(victim).probe("/ready"))
}

/// Overwrites a sector of a pool that is in use. A world has only one, so a sound copy remains.
fn damage_sector(it: &mut WorldServers<'_>) -> RuleResult {
    let (victim, marker) = (it.victim(), it.top.join("damaged"));
    if fs::File::create_new(marker).is_err() {
        return Ok(());
    }
    if it.rng.bool() { it.kill(victim) } else { it.stop(victim) }?;
    let dir = it.node(victim).dir.clone();
    folders::damage_pool(it, &dir, 512);
    it.start(victim);
    Ok(())
}

/// Sets a directive on all nodes until the round ends.
fn set_for_round(it: &mut WorldServers<'_>, name: &str, value: &str, usual: &str) {
    it.undo.push(format!("CONFIG SET {name} {usual}"));
    it.hosts.iter_mut().for_each(|host| _ = host.settings.insert(name.into(), None));
    it.all().for_each(|index| drop(it.ask(index, &format!("CONFIG SET {name} {value}"))));
}

/// Sets a limit near a figure of `INFO`, and writes beyond it.
fn limit(it: &mut WorldServers<'_>, name: &str, figure: &str) -> RuleResult {
    operators::write_ballast(it)?;
    let primary = it.primary();
    let Some(used) = it.info(primary, "everything", figure).and_then(|it| it.parse::<u64>().ok())
    else {
        return Ok(());
    };
    let value = used * [80, 100, 110][it.rng.usize(..3)] / 100 + 1;
    let usual = if name == "maxmemory" && it.recipe.has("tiering") { "64mb" } else { "0" };
    set_for_round(it, name, &value.to_string(), usual);
    // A start refuses a limit below the size of empty pools.
    it.overrides.push(format!("{name} {}", value.max(6 << 20)));
    operators::write_ballast(it)
}
