//! REPLCONF, SYNC and PSYNC: the primary's side of the replication handshake.
//!
//! Reference: `syncCommand` and `replconfCommand` of Redis 7.2.

use eagle_resp::{Args, Reply, number, words};
use eagle_shard::{command::args::is, error::Error};

use crate::core::{
    Core,
    call::{Begin, CoreReport, MergeCall, NodeCall, NodeRun, follow, refuse},
    jobs::Task,
    replication::session::Introduced,
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("psync", NodeRun::Every { begin: psync, each: follow, merge: join_after_promotion }),
    ("replconf", NodeRun::AtOnce(replconf)),
    ("sync", NodeRun::Here(|core, call| join(core, call, None))),
];

fn psync(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.args.get(3).is_some_and(|word| is(word, "FAILOVER")) && !call.session.is_replica() {
        return promote(core, call.args);
    }
    join(core, call, Some(requested_place(call.args)?)).map(|()| Begin::Replied)
}

/// The replication ID and the offset of `PSYNC`.
fn requested_place(args: Args<'_>) -> Result<(String, i64), Error> {
    let offset = number::parse_i64(&args[2]).ok_or(Error::NotInteger)?;
    Ok((String::from_utf8_lossy(&args[1]).into_owned(), offset))
}

/// `PSYNC ... FAILOVER`: the primary has become a replica of this server, which takes over its
/// role.
fn promote(core: &Core, args: Args<'_>) -> Result<Begin, Error> {
    let (shared, id) = (core.shared(), String::from_utf8_lossy(&args[1]));
    let line = if core.config().cluster.is_enabled {
        "ERR PSYNC FAILOVER not allowed in cluster mode."
    } else if core.config().replica.of.is_empty() {
        "ERR PSYNC FAILOVER can't be sent to a master."
    } else if *shared.history.get().id != *id && !shared.following.replicates(&id) {
        "ERR PSYNC FAILOVER replid must match my replid."
    } else {
        requested_place(args)?;
        let task = Task::Follow { of: String::new(), is_later: false };
        return Ok(Begin::BackgroundJob(task, |_, _| {
            tracing::info!("promoted to primary by FAILOVER");
        }));
    };
    Err(Error::Line(line))
}

/// Runs once all cores accept writes. The thread that serves replicas sends the reply.
fn join_after_promotion(
    core: &mut Core,
    call: &MergeCall<'_>,
    _: Vec<CoreReport>,
    _: &mut Reply<'_>,
) {
    core.join_as_replica(call.conn, requested_place(call.args).ok());
}

/// If the replica is a cluster node, checks that the topology has this node as its primary.
fn is_led_here(core: &mut Core, call: &mut NodeCall<'_>) -> bool {
    let Introduced { node, since, .. } = call.session.introduced().clone();
    let Some(node) = node else { return true };
    core.follow_cluster(call.now);
    core.cluster().is_some_and(|(view, _)| {
        let group = view.topology.group_of(view.me);
        group.is_some_and(|group| {
            group.primary == view.me && group.since == since && group.has(node)
        })
    })
}

fn join(
    core: &mut Core,
    call: &mut NodeCall<'_>,
    place: Option<(String, i64)>,
) -> Result<(), Error> {
    if call.session.is_replica() {
        return Ok(());
    }
    if !core.config().replica.of.is_empty() && !core.shared().following.is_up() {
        return Err(Error::Line("NOMASTERLINK Can't SYNC while not connected with my master"));
    }
    if !is_led_here(core, call) {
        return Err(Error::Line("NOMASTERLINK This node is not the present primary of the group"));
    }
    let joining = call.session.join(place);
    core.let_join(joining);
    Ok(())
}

fn replconf(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let words: Vec<&[u8]> = call.args.iter().skip(1).collect();
    if words.len() % 2 == 1 {
        return Err(Error::Syntax);
    }
    for (at, pair) in words.chunks(2).enumerate() {
        let (name, value) = (pair[0], pair[1]);
        let introduced = call.session.introduced();
        match name {
            name if is(name, "listening-port") => {
                let port = number::parse_i64(value).and_then(|port| u16::try_from(port).ok());
                introduced.port = port.ok_or(Error::NotInteger)?;
                introduced.has_said_port = true;
            }
            name if is(name, "ip-address") && value.len() > 255 => {
                let line = format!(
                    "ERR REPLCONF ip-address provided by replica instance is too long: {} bytes",
                    value.len()
                );
                return refuse_with(core, call, line.as_bytes());
            }
            name if is(name, "ip-address") => {
                introduced.ip = String::from_utf8_lossy(value).into_owned();
            }
            name if is(name, "capa") => {
                introduced.knows_names |= is(value, "psync2");
                introduced.is_eagledb |= is(value, "eagledb");
                introduced.is_redis_8 |= is(value, "rdb-channel-repl");
            }
            name if is(name, "rdb-only") => {
                introduced.wants_copy_only = number::parse_i64(value) == Some(1);
            }
            name if is(name, "rdb-filter-only") => match parts(value) {
                Ok(functions) => introduced.functions = Some(functions),
                Err(line) => return refuse_with(core, call, &line),
            },
            name if is(name, "version") => {
                let first = value.split(|byte| *byte == b'.').next();
                introduced.version = first.and_then(number::parse_u64);
            }
            name if is(name, "eagle-node") => {
                let (id, since) = value.split_at(value.len().min(40));
                introduced.node = read(id);
                introduced.since = number::parse_u64(since.trim_ascii()).unwrap_or_default();
            }
            name if is(name, "eagle-slots") => {
                introduced.slots = read(value).ok_or(Error::Syntax)?;
                call.session.introduced().fetches_copy = call.session.is_of_node();
            }
            name if is(name, "ack") => {
                if call.session.is_replica() {
                    hear(core, call.session.id, value, &words[2 * at + 2..]);
                }
                // No reply: the replica expects none.
                return Ok(());
            }
            name if is(name, "eagle-leaves") => return leave(core, call),
            // Only a primary sends GETACK.
            name if is(name, "getack") => return Ok(()),
            name => {
                let line = [b"ERR Unrecognized REPLCONF option: ", name].concat();
                return refuse_with(core, call, &line);
            }
        }
    }
    if !call.session.is_replica() {
        call.reply.ok();
    }
    Ok(())
}

/// The replica is shutting down and reads no reply.
fn leave(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.session.is_replica() {
        core.let_replica_leave(call.session.id);
    }
    Ok(())
}

/// Handles `REPLCONF ACK`: the replica's offset and, optionally, the offset that it has synced to
/// disk.
fn hear(core: &mut Core, replica: u64, done: &[u8], rest: &[&[u8]]) {
    let synced = rest.first_chunk().filter(|[name, _]| is(name, "fack"));
    let synced = synced.and_then(|[_, value]| number::parse_u64(value));
    if let Some(done) = number::parse_u64(done) {
        core.hear_replica(replica, done, synced);
    }
}

fn read<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

fn refuse_with(core: &mut Core, call: &mut NodeCall<'_>, line: &[u8]) -> Result<(), Error> {
    refuse(core, call, line);
    Ok(())
}

/// Parses `rdb-filter-only`. Returns whether the full sync includes functions, the only supported
/// filter.
fn parts(value: &[u8]) -> Result<bool, Vec<u8>> {
    let words = words::split(value).ok_or("ERR Missing rdb-filter-only values")?;
    match words.iter().find(|word| !is(word, "functions")) {
        Some(word) => Err([b"ERR Unsupported rdb-filter-only option: ", &word[..]].concat()),
        None => Ok(!words.is_empty()),
    }
}
