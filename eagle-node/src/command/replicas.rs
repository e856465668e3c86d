//! REPLCONF, SYNC and PSYNC: the primary's side of the replication handshake.
//!
//! The protocol and the errors are those of Redis 7.2.

use eagle_resp::{Args, Reply, number, words};
use eagle_shard::{command::args::is_keyword, error::Error};

use crate::{
    core::{
        Core,
        call::{MergeCall, NodeCall, NodeHandler, StartOutcome, reload_config_on_core},
        cluster::failover_group,
        jobs::JobTask,
        replication::ReplicaHandshake,
        rpc::report::CoreReport,
        users,
    },
    engine::replication::StreamEvent,
    shared::cluster::failover_group::GroupService,
    shared::replication::data_set::{DataSetId, are_different_deployments},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    (
        "psync",
        NodeHandler::AllCores {
            begin: psync,
            per_core: reload_config_on_core,
            merge: attach_after_promotion,
        },
    ),
    // `LocalUnqueued` runs at once between `MULTI` and `EXEC`, instead of being queued.
    ("replconf", NodeHandler::LocalUnqueued(replconf)),
    ("sync", NodeHandler::Local(|core, call| attach_replica(core, call, None))),
];

fn psync(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.get(3).is_some_and(|arg| is_keyword(arg, "FAILOVER")) && !call.session.is_replica()
    {
        call.session.handshake().is_former_primary = true;
        return promote(core, call.args);
    }
    attach_replica(core, call, Some(parse_psync_position(call.args)?))
        .map(|()| StartOutcome::Replied)
}

/// The replication ID and the offset of `PSYNC`.
fn parse_psync_position(args: Args<'_>) -> Result<(String, i64), Error> {
    let offset = number::parse_i64(&args[2]).ok_or(Error::NotInteger)?;
    Ok((String::from_utf8_lossy(&args[1]).into_owned(), offset))
}

/// `PSYNC ... FAILOVER`: the primary has become a replica of this server, which takes over its
/// role.
fn promote(core: &Core, args: Args<'_>) -> Result<StartOutcome, Error> {
    let (shared, id) = (core.shared(), String::from_utf8_lossy(&args[1]));
    let line = if core.config().cluster.is_enabled {
        "ERR PSYNC FAILOVER not allowed in cluster mode."
    } else if core.config().cluster.is_failover_group() {
        "ERR PSYNC FAILOVER not allowed in a failover group."
    } else if core.config().replica.primary.is_empty() {
        "ERR PSYNC FAILOVER can't be sent to a master."
    } else if *shared.replication_id.get().id != *id && !shared.primary_link.replicates(&id) {
        "ERR PSYNC FAILOVER replid must match my replid."
    } else {
        parse_psync_position(args)?;
        // As `REPLICAOF NO ONE`, and the job waits until that is in effect.
        let task = JobTask::ReplicaOf { primary: String::new(), is_deferred: false };
        return Ok(StartOutcome::BackgroundJob(task));
    };
    Err(Error::Message(line))
}

/// Runs once all cores accept writes. The thread that serves replicas sends the reply.
fn attach_after_promotion(
    core: &mut Core,
    call: &MergeCall<'_>,
    _: Vec<CoreReport>,
    _: &mut Reply<'_>,
) {
    let position = parse_psync_position(call.args).ok();
    core.update_session(call.conn, |core, session| core.attach_replica(session, position));
}

/// If the replica is a cluster node, checks that this node is the primary of its group (a primary
/// with its replicas), elected at the config epoch that the replica has sent.
fn is_primary_of_caller(core: &mut Core, call: &mut NodeCall<'_>) -> bool {
    let ReplicaHandshake { node, primary_epoch, .. } = call.session.handshake().clone();
    let Some(node) = node else {
        // Another server must not copy a witness, or an empty node that has no group yet.
        let service = failover_group::service(core);
        return !matches!(service, GroupService::AwaitingRole | GroupService::Unavailable);
    };
    core.update_cluster_view(call.now);
    core.shared().cluster.view().is_some_and(|view| {
        let group = view.topology.group_of(view.me);
        group.is_some_and(|group| {
            group.primary == view.me && group.primary_epoch == primary_epoch && group.contains(node)
        })
    })
}

fn attach_replica(
    core: &mut Core,
    call: &mut NodeCall<'_>,
    position: Option<(String, i64)>,
) -> Result<(), Error> {
    if call.session.is_replica() {
        return Ok(());
    }
    if !core.config().replica.primary.is_empty() && !core.shared().primary_link.is_up() {
        return Err(Error::Message("NOMASTERLINK Can't SYNC while not connected with my master"));
    }

    if !is_primary_of_caller(core, call) {
        return Err(Error::Message(
            "NOMASTERLINK This node is not the present primary of the group",
        ));
    }
    // Until an upgrade is finalized, a member has no key, and logs in as a user.
    let (node, view) = (call.session.handshake().node, core.shared().cluster.view());
    let is_member = call.session.is_of_node()
        || node.zip(view).is_some_and(|(node, view)| view.public_key_of(node).is_none());
    if !is_member && core.may_have_revoked(call.session, call.now.mono_us) {
        return Err(Error::Message(
            "NOMASTERLINK This node has not caught up with the shared users",
        ));
    }
    users::start_feed(core, call);
    core.attach_replica(call.session, position);
    Ok(())
}

/// Besides Redis' options: `eagle-node` gives a cluster node's ID and the config epoch at which its
/// primary was elected, `eagle-slots` limits the snapshot to the slots of a migration,
/// `eagle-rewind` names the keys in which a former primary may differ, `eagle-features` exchanges
/// feature versions, and `eagle-data-set` asks whose data this is.
fn replconf(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let args: Vec<&[u8]> = call.args.iter().skip(1).collect();
    if args.len() % 2 == 1 {
        return Err(Error::Syntax);
    }
    for (at, pair) in args.chunks(2).enumerate() {
        let (name, value) = (pair[0], pair[1]);
        let handshake = call.session.handshake();
        match name {
            name if is_keyword(name, "listening-port") => {
                let port = number::parse_i64(value).and_then(|port| u16::try_from(port).ok());
                handshake.port = port.ok_or(Error::NotInteger)?;
                handshake.has_sent_port = true;
            }
            name if is_keyword(name, "ip-address") && value.len() > 255 => {
                let line = format!(
                    "ERR REPLCONF ip-address provided by replica instance is too long: {} bytes",
                    value.len()
                );
                return reject(call, line.as_bytes());
            }
            name if is_keyword(name, "ip-address") => {
                handshake.ip = String::from_utf8_lossy(value).into_owned();
            }
            name if is_keyword(name, "capa") => add_capability(handshake, value),
            name if is_keyword(name, "rdb-only") => {
                handshake.wants_snapshot_only = number::parse_i64(value) == Some(1);
            }
            name if is_keyword(name, "rdb-filter-only") => match parse_rdb_filter(value) {
                Ok(functions) => handshake.functions_only_filter = Some(functions),
                Err(line) => return reject(call, &line),
            },
            name if is_keyword(name, "version") => {
                let first = value.split(|byte| *byte == b'.').next();
                handshake.version = first.and_then(number::parse_u64);
            }
            name if is_keyword(name, "eagle-node") => {
                let (id, since) = value.split_at(value.len().min(40));
                handshake.node = parse_arg(id);
                handshake.primary_epoch = number::parse_u64(since.trim_ascii()).unwrap_or_default();
            }
            name if is_keyword(name, "eagle-slots") => {
                handshake.slots = parse_arg(value).ok_or(Error::Syntax)?;
                call.session.handshake().reads_snapshot_file = call.session.is_internal();
            }
            name if is_keyword(name, "ack") => {
                if call.session.is_replica() {
                    handle_ack(core, call.session.id, value, &args[2 * at + 2..]);
                }
                // No reply: the replica expects none.
                return Ok(());
            }
            name if is_keyword(name, "eagle-rewind") => handshake.request_rewind(value),
            name if is_keyword(name, "eagle-features") => return send_features(core, call, value),
            name if is_keyword(name, "eagle-data-set") => return send_data_set(core, call, value),
            name if is_keyword(name, "eagle-backup") => return compare_backup(core, call, value),
            name if is_keyword(name, "eagle-leaves") => return detach_replica(core, call),
            // Only a primary sends GETACK.
            name if is_keyword(name, "getack") => return Ok(()),
            name => {
                let line = [b"ERR Unrecognized REPLCONF option: ", name].concat();
                return reject(call, &line);
            }
        }
    }
    if !call.session.is_replica() {
        call.reply.ok();
    }
    Ok(())
}

fn add_capability(handshake: &mut ReplicaHandshake, name: &[u8]) {
    handshake.supports_psync2 |= is_keyword(name, "psync2");
    handshake.is_eagledb |= is_keyword(name, "eagledb");
    handshake.syncs_on_request |= is_keyword(name, "eagle-fsync");
    handshake.lists_damaged_keys |= is_keyword(name, "eagle-damaged");
    handshake.is_redis_8 |= is_keyword(name, "rdb-channel-repl");
    handshake.announce_type(name);
}

/// Records the newest feature version that the replica supports, and replies with this node's.
fn send_features(core: &Core, call: &mut NodeCall<'_>, supported: &[u8]) -> Result<(), Error> {
    let (handshake, version) = (call.session.handshake(), core.shared().features.version());
    handshake.feature_version_max = parse_arg(supported).ok_or(Error::NotInteger)?;
    handshake.sent_feature_version = Some(version);
    call.reply.integer(version.get().into());
    Ok(())
}

/// Replies with the ID of the data set, unless the replica names another deployment.
fn send_data_set(core: &Core, call: &mut NodeCall<'_>, deployment: &[u8]) -> Result<(), Error> {
    let (id, config) = (core.shared().data_set.id(), core.shared().config().1);
    let deployment = String::from_utf8_lossy(deployment);
    if are_different_deployments(&config.cluster.deployment_name, &deployment) {
        return reject(call, b"NOMASTERLINK This node has another deployment-name");
    }
    call.session.handshake().sent_data_set = Some(id).filter(|id| *id != DataSetId::UNKNOWN);
    call.reply.simple(&id.to_string());
    Ok(())
}

/// Replies whether this node has the replica's `backup-url`.
#[expect(clippy::unnecessary_wraps, reason = "it ends the handler, like the other options")]
fn compare_backup(core: &Core, call: &mut NodeCall<'_>, url: &[u8]) -> Result<(), Error> {
    call.reply.integer((core.config().backup.url.as_bytes() == url).into());
    Ok(())
}

/// The replica is shutting down and reads no reply.
fn detach_replica(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.session.is_replica() {
        core.engine.replication.add(StreamEvent::ReplicaShuttingDown(call.session.id));
    }
    Ok(())
}

/// Handles `REPLCONF ACK`: the replica's offset and, optionally, the offset that it has synced to
/// disk.
fn handle_ack(core: &mut Core, replica: u64, offset: &[u8], rest: &[&[u8]]) {
    let synced = rest.first_chunk().filter(|[name, _]| is_keyword(name, "fack"));
    let synced = synced.and_then(|[_, value]| number::parse_u64(value));
    if let Some(offset) = number::parse_u64(offset) {
        core.engine.replication.add(StreamEvent::ReplicaAck {
            client: replica,
            applied: offset,
            synced,
        });
    }
}

fn parse_arg<T: std::str::FromStr>(arg: &[u8]) -> Option<T> {
    std::str::from_utf8(arg).ok()?.parse().ok()
}

fn reject(call: &mut NodeCall<'_>, line: &[u8]) -> Result<(), Error> {
    call.reply.error_bytes(line);
    Ok(())
}

/// Parses `rdb-filter-only`. Returns whether the full sync includes functions, the only supported
/// filter.
fn parse_rdb_filter(value: &[u8]) -> Result<bool, Vec<u8>> {
    let args = words::split(value).ok_or("ERR Missing rdb-filter-only values")?;
    match args.iter().find(|arg| !is_keyword(arg, "functions")) {
        Some(arg) => Err([b"ERR Unsupported rdb-filter-only option: ", &arg[..]].concat()),
        None => Ok(!args.is_empty()),
    }
}
