//! What operators do, as the manual describes it.

use std::fs;

use eagle_resp::RespValue;
use eagle_tests::cluster::text;

use crate::{
    RuleResult,
    cell::TAGS,
    commands::CommandMix,
    connection::{NodeConnection, PASSWORD, wait_for},
    deployment::WorldServers,
    events::faults::{self, EventOverlap, RoundEvent, during_burst, event},
    operation::{CommandWords, encode_all, now, words},
    oracle::{
        replies::{
            self,
            PermittedFailure::{Handover, Outage, Redirect, StaleRead},
        },
        settings,
    },
    recipe::{ALL, CLUSTER, CLUSTERS, GROUP, REPLICAS, UNSHARDED, WITH_FAILOVER},
};

/// The number of documents, and of their tags.
const DOCUMENTS: usize = 2400;
pub(crate) const DOCUMENT_TAGS: u8 = 4;

pub(crate) const OPERATORS: &[RoundEvent] = &[
    event("restart", ALL, EventOverlap::Any, &[Outage], |it| restart(it, |_, _| {})),
    event("rolling-restart", WITH_FAILOVER, EventOverlap::Alone, &[Outage], |it| {
        roll(it, |_, _| {})
    }),
    event("rolling-replacement", WITH_FAILOVER, EventOverlap::Alone, &[Outage], |it| {
        roll(it, |it, index| it.node(index).wipe())
    }),
    event("config-set", ALL, EventOverlap::Any, &[], set_directives),
    event("config-rewrite", ALL, EventOverlap::Any, &[Outage], rewrite_config),
    event("inspection", ALL, EventOverlap::Any, &[], inspect),
    event("ballast", ALL, EventOverlap::Any, &[], write_ballast),
    event("background-save", ALL, EventOverlap::Any, &[], |it| {
        during_burst(it, &["BGSAVE", "PING"])
    }),
    event("compaction", ALL, EventOverlap::Any, &[], |it| {
        during_burst(it, &["BGREWRITEAOF", "PING"])
    }),
    event("reload", ALL, EventOverlap::Any, &[Outage], |it| during_burst(it, &["DEBUG RELOAD"])),
    event("cold-records", ALL, EventOverlap::Any, &[], |it| {
        let mode = ["DEBUG COLD NOW", "DEBUG COLD ALL", "DEBUG COLD ALL", "DEBUG COLD OFF"];
        let mode = mode[it.rng.usize(..mode.len())];
        during_burst(it, &["WAITAOF 1 0 100", mode, "PING"])
    }),
    event("client-pause", ALL, EventOverlap::Any, &[], pause_writes),
    event("snapshot", UNSHARDED, EventOverlap::Alone, &[], |it| {
        it.snapshot = save(it);
        it.snapshot.map_or_else(|| it.excuse("SAVE"), |_| Ok(()))
    }),
    event("documents", UNSHARDED, EventOverlap::Any, &[], write_documents),
    event("previous-release", ALL, EventOverlap::Any, &[Outage], |it| {
        restart(it, |it, index| it.hosts[index].is_old ^= true)
    }),
    event("failover", WITH_FAILOVER, EventOverlap::Any, &[Outage], fail_over),
    event("handover", GROUP, EventOverlap::Alone, &[Handover], hand_over),
    event("role-swap", REPLICAS, EventOverlap::Alone, &[Outage, StaleRead], swap_roles),
    event("detached-replica", REPLICAS, EventOverlap::Alone, &[], detach_replica),
    event("slot-migration", CLUSTERS, EventOverlap::Any, &[], migrate_slots),
    event("key-migration", CLUSTERS, EventOverlap::Alone, &[], migrate_keys),
];

/// Stops a node, lets `change` work on its folder, and starts it.
pub(crate) fn restart(
    it: &mut WorldServers<'_>,
    change: fn(&mut WorldServers<'_>, usize),
) -> RuleResult {
    let victim = it.victim();
    it.await_burst();
    it.stop(victim)?;
    change(it, victim);
    it.start(victim);
    Ok(())
}

/// No write takes effect during the pause. One of all clients would include its own end.
fn pause_writes(it: &mut WorldServers<'_>) -> RuleResult {
    let (victim, pause) = (it.victim(), "CLIENT PAUSE 600000 WRITE");
    let value = it.rng.u32(..).to_string();
    let connections = [(); 2].map(|()| it.connect(victim, 2));
    let [Some(mut writer), Some(mut reader)] = connections else { return Ok(()) };
    it.undo.push("CLIENT UNPAUSE".into());
    it.await_burst();
    if faults::ask_with_locks(it, victim, words(pause))? || it.succeeds(victim, pause) {
        writer.exchange(&encode_all(&[words(&format!("SET {{b}}paused {value}"))]), 0);
        it.await_burst();
        it.ask(victim, "WAIT 1 5");
        // The primary may be another node by now, and an old read may wait for it.
        if !it.has_short_timeout
            && reader.call("GET {b}paused").is_some_and(|it| text(&it) == value)
        {
            return Err(format!("a write during a pause: on n{victim}"));
        }
    }
    it.ask(victim, "CLIENT UNPAUSE");
    Ok(())
}

/// Restarts all nodes in a random order, and waits only until the last one is ready.
fn roll(it: &mut WorldServers<'_>, change: fn(&mut WorldServers<'_>, usize)) -> RuleResult {
    let mut order = Vec::from_iter(it.all());
    it.rng.shuffle(&mut order);
    for index in order {
        it.await_burst();
        it.stop(index)?;
        change(it, index);
        it.keeps_shards = true;
        it.start(index);
        it.wait_until("a restarted node does not become ready", |it| {
            it.node(index).probe("/ready")
        })?;
    }
    Ok(())
}

/// A replica takes writes of its own for a while, which it must lose again.
fn detach_replica(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.all().rfind(|index| it.hosts[*index].follows.is_some()).expect("a replica");
    let port = it.node(it.hosts[victim].follows.expect("a primary")).port;
    let keys = it.live_keys.join(" ");
    let write = [format!("DEL own {keys}"), "FLUSHALL".into(), "SET own 1".into()];
    let lines = [
        "ACL SETUSER app off",
        "REPLICAOF NO ONE",
        &write[it.rng.usize(..write.len())],
        &format!("REPLICAOF 127.0.0.1 {port}"),
        "ACL SETUSER app on",
    ];
    lines.into_iter().try_for_each(|line| {
        it.await_burst();
        it.insist(victim, line)
    })
}

/// Changes some or most of the documents of an index that is large enough to be saved.
fn write_documents(it: &mut WorldServers<'_>) -> RuleResult {
    let (primary, count) = (it.primary(), [30, 2 * DOCUMENTS][it.rng.usize(..2)]);
    let Some(mut connection) = it.connect(primary, 2) else { return Ok(()) };
    // Only the step of a clock outlasts the first index. The second ends with its documents.
    let is_temporary = it.recipe.has("temporary-indexes");
    let life = if is_temporary { " TEMPORARY 1800" } else { "" };
    it.has_index |=
        it.succeeds(primary, &format!("FT.CREATE docs PREFIX 1 doc:{life} SCHEMA t TAG"));
    if is_temporary {
        it.ask(primary, "FT.CREATE brief PREFIX 1 doc:1 TEMPORARY 1 SCHEMA t TAG");
    }
    let mut requests = Vec::new();
    for _ in 0..count {
        let [key, other] = [(); 2].map(|()| format!("doc:{}", it.rng.usize(..DOCUMENTS)));
        requests.push(words(&match it.rng.u8(..20) {
            0 => format!("DEL {key}"),
            1 => format!("PEXPIRE {key} 500"),
            2 => format!("RENAME {key} {other}"),
            tag => format!("HSET {key} t t{}", tag % DOCUMENT_TAGS),
        }));
    }
    it.await_burst();
    // Writes wait for a disk that has failed.
    connection.set_timeout(std::time::Duration::from_secs(2));
    for chunk in requests.chunks(200) {
        if connection.exchange(&encode_all(chunk), chunk.len()).is_none() {
            break;
        }
    }
    Ok(())
}

fn set_directives(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    set_directives_of(it, victim)
}

fn set_directives_of(it: &mut WorldServers<'_>, victim: usize) -> RuleResult {
    let mut lines = it.draw_directives(victim);
    it.rng.shuffle(&mut lines);
    for line in lines.iter().take(6) {
        let (name, value) = line.split_once(' ').expect("a value");
        it.await_burst();
        settings::set(it, victim, name, value)?;
    }
    Ok(())
}

/// A node must start with the file that it has written.
fn rewrite_config(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    set_directives_of(it, victim)?;
    // `CONFIG SET` takes a limit that is too low for a start.
    it.hosts[victim].config = None;
    if it.overrides.is_empty() && it.succeeds(victim, "CONFIG REWRITE") {
        // If the file had a replica's own value already, the group's returns at the start.
        let host = &mut it.hosts[victim];
        host.settings.retain(|name, value| {
            value.is_none()
                || host.group_settings.contains(name)
                || !host.once_shared.contains(name)
        });
        it.stop(victim)?;
        it.start_as_configured(victim);
    }
    Ok(())
}

/// Commands that random arguments would not make succeed. They use no cell. `$last` is the number
/// at the end of the last reply.
const INSPECTIONS: &str = "\
    FT.CREATE i PREFIX 1 {b}i SCHEMA t TAG w TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 \
    DISTANCE_METRIC L2; HSET {b}i1 t a; HSET {b}i2 t b; HSET {b}i3 t b; FT.INFO i; \
    FT.AGGREGATE i * LOAD 1 t WITHCURSOR COUNT 1; FT.CURSOR READ i $last; FT.CURSOR DEL i $last; \
    FT.PROFILE i SEARCH QUERY *; FT.EXPLAIN i a; FT.EXPLAINCLI i a; FT.ALIASLIST i; FT.TAGVALS i \
    t; FT.SPELLCHECK i a; FT.SYNUPDATE i a b; FT.SYNDUMP i; FT.CONFIG SET TIMEOUT 0; \
    FT.HYBRID i SEARCH a VSIM @v $v PARAMS 2 v aaaa; TS.MGET FILTER a=b; TS.QUERYINDEX a=b; \
    TS.MRANGE - + FILTER a=b; TS.MREVRANGE - + FILTER a=b; ACL DRYRUN app PING; AUTH default \
    swarm-password; CLIENT TRACKING ON OPTIN; CLIENT CACHING YES; MULTI; DISCARD; COMMAND GETKEYS \
    GET a; COMMAND GETKEYSANDFLAGS GET a; CONFIG RESETSTAT; SCRIPT LOAD return(1); EVALSHA $sha 0; \
    EVALSHA_RO $sha 0; SCRIPT SHOW $sha; SCRIPT FLUSH; HOTKEYS START METRICS 1 CPU; \
    FUNCTION LOAD REPLACE #!lua\tname=i\nredis.register_function{function_name='i',\
    callback=function()end,flags={'no-writes'}}; FCALL_RO i 0; \
    CONFIG SET latency-monitor-threshold 1; DEBUG SLEEP 0.002; LATENCY GRAPH command; \
    CLUSTER REPLICAS $id; CLUSTER SLAVES $id; CLUSTER COUNT-FAILURE-REPORTS $id; CLUSTERSCAN 0; \
    CLUSTER SLOT-STATS SLOTSRANGE 0 1; CLUSTER COUNTKEYSINSLOT 0; CLUSTER KEYSLOT a; PUBLISH i 1; \
    TS.CREATE {b}t1; TS.CREATE {b}t2; TS.CREATERULE {b}t1 {b}t2 AGGREGATION sum 10; \
    TS.DELETERULE {b}t1 {b}t2; EVAL return(redis.call('TYPE',ARGV[1])) 1 {b}a {c}a; \
    UPGRADE FINALIZE";

/// They must not change their key, on a replica either.
const KEY_INSPECTIONS: [&str; 3] = ["DEBUG OBJECT", "DEBUG DIGEST-VALUE", "MEMORY USAGE"];

/// Sends commands that concern no cell. They must get a reply, and disturb nobody.
fn inspect(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    for host in &mut it.hosts {
        host.settings.insert("latency-monitor-threshold".into(), None);
    }
    let fixed = INSPECTIONS.replace("$sha", "930269f31393d0be681588b6ab08dccee7d6bb67");
    let id = if it.recipe.is_cluster() { it.id(victim) } else { "none".into() };
    let fixed = fixed.replace("$id", &id);
    let of_key = |key| KEY_INSPECTIONS.map(|line| words(&format!("{line} {key}")));
    let of_keys = it.live_keys.iter().flat_map(of_key).collect();
    let drawn = (0..60).map(|_| vec![CommandMix::inspection(&it.vocabulary.commands, &mut it.rng)]);
    let sessions = [of_keys].into_iter().chain(drawn);
    let sessions = Vec::from_iter(sessions.chain([fixed.split("; ").map(words).collect()]));
    for (nth, requests) in sessions.into_iter().enumerate() {
        if nth % 10 == 0 {
            it.await_burst();
        }
        // These would end the transaction, or open another.
        let is_plain = |args: &CommandWords| {
            !replies::lists("multi exec discard reset", &replies::show_bytes(&args[0]))
        };
        if let [args] = &requests[..]
            && is_plain(args)
            && faults::ask_with_locks(it, victim, args.clone())?
        {
            continue;
        }
        let mut connection = it.connect(victim, it.recipe.protocol());
        let mut last = Vec::new();
        for mut args in requests {
            args.iter_mut().filter(|arg| *arg == b"$last").for_each(|arg| arg.clone_from(&last));
            let shown = Vec::from_iter(args.iter().map(|arg| replies::show_bytes(arg))).join(" ");
            it.trace(format!("n{victim}: {shown}"));
            match connection.as_mut().and_then(|it| it.call_words(args)) {
                None if !it.round.may_disconnect() => {
                    return Err(format!("no reply: {shown}"));
                }
                // The replica of a group closes the connection after a write.
                Some(reply) if replies::refusal(&reply) != Some(Outage) => {
                    if let Some(RespValue::Integer(number)) = replies::parts(&reply).last() {
                        last = number.to_string().into();
                    }
                }
                None => return Ok(()),
                _ => break,
            }
        }
    }
    Ok(())
}

/// Overwrites about a megabyte in keys of no cell, so that pools grow and are compacted. A value
/// repeats its key, and must be whole if it exists.
pub(crate) fn write_ballast(it: &mut WorldServers<'_>) -> RuleResult {
    let (primary, len) = (it.primary(), [300, 3000, 30_000][it.rng.usize(..3)]);
    let Some(mut connection) = it.connect(primary, 2) else { return Ok(()) };
    // Writes wait for a disk that has failed.
    connection.set_timeout(std::time::Duration::from_secs(2));
    for nth in 0..(1 << 20) / len.max(3000) {
        if nth % 32 == 0 {
            it.await_burst();
        }
        let key = format!("{}ballast{}", TAGS[it.rng.usize(..3)].0, it.rng.u8(..100));
        let line = format!("SET {key} {} GET EX 100000", key.repeat(len / key.len()));
        match connection.call(&line) {
            Some(RespValue::Bulk(old)) if old != key.repeat(old.len() / key.len()).as_bytes() => {
                return Err(format!("a wrong value: {key} has {}", replies::show_bytes(&old)));
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(())
}

/// Copies a new snapshot of the primary. Returns the times between which it was taken.
pub(crate) fn save(it: &mut WorldServers<'_>) -> Option<(u64, u64)> {
    let primary = it.primary();
    let mut connection = it.connect(primary, 2)?;
    // A group closes this connection if the role changes.
    let is_primary = |connection: &mut NodeConnection| {
        connection.info("replication", "role").is_some_and(|it| it == "master")
    };
    it.await_burst();
    let was_primary = is_primary(&mut connection);
    // A save point may have begun another.
    let attempt = || match (now(), connection.call("SAVE").as_ref().map(text)) {
        (_, Some(reply)) if reply.contains("already in progress") => Ok(Err(reply)),
        (sent, reply) => Ok(Ok((sent, reply))),
    };
    let (sent, reply) = wait_for(attempt).ok()?;
    let is_saved = was_primary && reply? == "OK";
    let dir = text(replies::parts(&connection.call("CONFIG GET dir")?).last()?);
    let copy = || fs::copy(dir + "/dump.rdb", it.top.join("dump.rdb")).is_ok();
    (is_saved && copy() && is_primary(&mut connection)).then(|| (sent, now()))
}

fn fail_over(it: &mut WorldServers<'_>) -> RuleResult {
    let replicas = Vec::from_iter(it.all().filter(|index| !it.is_primary(*index)));
    let (index, line) = match (it.rng.u8(..3), it.rng.choice(replicas)) {
        (0, _) if it.recipe.shape() == GROUP => (it.primary(), "FAILOVER"),
        (1, Some(replica)) if it.recipe.has("forced-failover") => {
            (replica, "CLUSTER FAILOVER FORCE")
        }
        (_, Some(replica)) => (replica, "CLUSTER FAILOVER"),
        (_, None) => return Ok(()),
    };
    it.await_burst();
    it.ask(index, line);
    for _ in 0..5 {
        it.await_burst();
        it.sleep(&[0, 5, 50]);
    }
    Ok(())
}

/// A planned failover that nothing disturbs.
fn hand_over(it: &mut WorldServers<'_>) -> RuleResult {
    let old = it.primary();
    it.await_burst();
    let has_begun = it.succeeds(old, "FAILOVER");
    it.wait_until("a FAILOVER does not end", |it| {
        it.await_burst();
        it.info(old, "replication", "master_failover_state").is_some_and(|it| it == "no-failover")
    })?;
    match has_begun && it.round.permits.contains(&Handover) && it.is_primary(old) {
        true => Err(format!("a FAILOVER has no effect: on n{old}")),
        false => Ok(()),
    }
}

/// A planned failover between plain servers.
fn swap_roles(it: &mut WorldServers<'_>) -> RuleResult {
    let old = it.all().find(|index| it.hosts[*index].follows.is_none()).expect("a primary");
    let new = it.all().find(|index| it.hosts[*index].follows == Some(old)).expect("a replica");
    it.await_burst();
    if !it.succeeds(old, &format!("FAILOVER TO 127.0.0.1 {}", it.node(new).port)) {
        return Ok(());
    }
    it.wait_until("a FAILOVER does not end", |it| {
        it.info(old, "replication", "master_failover_state").is_some_and(|it| it == "no-failover")
    })?;
    if it.is_primary(new) {
        (it.hosts[old].follows, it.hosts[new].follows) = (Some(new), None);
        for other in it.all().filter(|index| ![old, new].contains(index)) {
            it.hosts[other].follows = Some(new);
            it.insist(other, &format!("REPLICAOF 127.0.0.1 {}", it.node(new).port))?;
        }
    }
    Ok(())
}

/// The node that serves one of the slots of [`TAGS`].
pub(crate) fn owner(it: &WorldServers<'_>, slot: u16) -> Option<usize> {
    let (tag, _) = TAGS.iter().find(|row| row.1 == slot)?;
    let line = format!("EXISTS {tag}");
    it.all().find(|index| matches!(it.node(*index).ask(&line), Some(RespValue::Integer(_))))
}

/// The slot of some cells, its owner, and another primary.
pub(crate) fn draw_move(it: &mut WorldServers<'_>) -> Option<(u16, usize, usize)> {
    let of_live = TAGS.iter().find(|(tag, _)| it.live_keys.iter().any(|key| key.starts_with(tag)));
    let slot = of_live.filter(|_| it.rng.bool()).unwrap_or(&TAGS[it.rng.usize(..TAGS.len())]).1;
    let source = owner(it, slot)?;
    let others = Vec::from_iter(it.all().filter(|index| *index != source && it.is_primary(*index)));
    Some((slot, source, it.rng.choice(others)?))
}

fn migrate_slots(it: &mut WorldServers<'_>) -> RuleResult {
    let Some((slot, source, target)) = draw_move(it) else { return Ok(()) };
    let (index, line) = match it.rng.bool() {
        true => (
            source,
            format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", it.id(target)),
        ),
        false => (target, format!("CLUSTER MIGRATION IMPORT {slot} {slot}")),
    };
    it.await_burst();
    let has_started = it.succeeds(index, &line);
    // Nothing else that this round permits may stop it.
    if has_started && it.round.permits.iter().all(|it| *it == Redirect) && it.rng.bool() {
        return it.wait_until("a migration does not end", |it| {
            it.await_burst();
            owner(it, slot) == Some(target)
        });
    }
    for _ in 0..it.rng.u8(..12) {
        it.await_burst();
    }
    if it.rng.u8(..5) == 0 {
        it.ask(source, "CLUSTER CANCELSLOTMIGRATIONS");
    }
    Ok(())
}

/// Moves a slot key by key, as `redis-cli --cluster reshard` does.
fn migrate_keys(it: &mut WorldServers<'_>) -> RuleResult {
    let is_possible = can_move_keys(it);
    let drawn = draw_move(it).filter(|_| is_possible);
    drawn.map_or(Ok(()), |drawn| move_keys(it, drawn, &mut |it| it.await_burst()))
}

pub(crate) fn can_move_keys(it: &WorldServers<'_>) -> bool {
    let is_idle = |it: &WorldServers<'_>, index| {
        let moves = it.node(index).ask("CLUSTER GETSLOTMIGRATIONS").as_ref().map(replies::show);
        let ended = |moves: &str| {
            ["success", "cancelled", "failed"]
                .map(|it| moves.matches(&format!("state {it}")).count())
        };
        moves.is_some_and(|it| it.matches(" state ").count() == ended(&it).iter().sum::<usize>())
    };
    // A failover would leave the tool with a former primary.
    (it.recipe.shape() == CLUSTER || !it.has_short_timeout)
        && it.all().all(|index| is_idle(it, index))
}

/// Calls `before_batch` before each `MIGRATE`.
pub(crate) fn move_keys(
    it: &mut WorldServers<'_>,
    (slot, source, target): (u16, usize, usize),
    before_batch: &mut dyn FnMut(&mut WorldServers<'_>),
) -> RuleResult {
    let (source_id, target_id, port) = (it.id(source), it.id(target), it.node(target).port);
    // MIGRATE leaves an expired key to the active expiry, which some worlds turn off.
    it.insist(source, "DEBUG SET-ACTIVE-EXPIRE 1")?;
    it.insist(target, &format!("CLUSTER SETSLOT {slot} IMPORTING {source_id}"))?;
    it.insist(source, &format!("CLUSTER SETSLOT {slot} MIGRATING {target_id}"))?;
    it.wait_until("a slot does not become empty", |it| {
        before_batch(it);
        let count = it.rng.u8(1..20);
        let Some(RespValue::Array(keys)) =
            it.ask(source, &format!("CLUSTER GETKEYSINSLOT {slot} {count}"))
        else {
            return false;
        };
        let names = Vec::from_iter(keys.iter().map(text)).join(" ");
        let line = format!(
            "MIGRATE 127.0.0.1 {port}  0 60000 REPLACE AUTH2 default {PASSWORD} KEYS {names}"
        );
        if !keys.is_empty() {
            it.ask(source, &line);
        }
        keys.is_empty()
    })?;
    [target, source]
        .into_iter()
        .try_for_each(|index| it.insist(index, &format!("CLUSTER SETSLOT {slot} NODE {target_id}")))
}
