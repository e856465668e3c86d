//! The CLUSTER command, and the cluster flags of a connection (ASKING, READONLY, READWRITE).
//!
//! `show` replies from the topology (the cluster's nodes, slots and roles, replicated by Raft),
//! `change` proposes changes to it, and `migration` starts and cancels slot migrations. `keys` and
//! `scan` inspect the keys of slots. Without `cluster-enabled` all are rejected, as in a standalone
//! Redis: tools rely on that error to proceed.

mod change;
mod error;
mod keys;
mod migration;
#[cfg(test)]
mod migration_tests;
mod scan;
mod show;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use eagle_shard::{
    error::Error,
    slot::{SLOT_COUNT, SlotId},
};

use crate::{
    core::{
        Core,
        call::{NodeCall, NodeHandler, reply_help},
    },
    shared::cluster::ClusterView,
    topology::NodeId,
};

pub(crate) use self::show::info_text;

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    // `Local` runs on the client's core. `LocalUnqueued` does too, and is not queued by `MULTI`.
    ("asking", NodeHandler::LocalUnqueued(asking)),
    ("cluster|addslots", change::ADD_SLOTS),
    ("cluster|addslotsrange", change::ADD_SLOTS),
    ("cluster|bumpepoch", change::BUMP_EPOCH),
    ("cluster|cancelslotmigrations", migration::CANCEL),
    ("cluster|count-failure-reports", NodeHandler::Local(show::failure_reports)),
    ("cluster|countkeysinslot", keys::COUNT),
    ("cluster|delslots", change::DELETE_SLOTS),
    ("cluster|delslotsrange", change::DELETE_SLOTS),
    ("cluster|failover", change::FAILOVER),
    ("cluster|flushslots", change::FLUSH_SLOTS),
    ("cluster|forget", change::FORGET),
    ("cluster|getkeysinslot", keys::GET),
    ("cluster|getslotmigrations", NodeHandler::Local(migration::get_slot_migrations)),
    ("cluster|help", NodeHandler::Local(print_help)),
    ("cluster|info", NodeHandler::Local(show::info)),
    ("cluster|keyslot", NodeHandler::Local(keys::keyslot)),
    ("cluster|links", NodeHandler::Local(show::links)),
    ("cluster|meet", change::MEET),
    ("cluster|migrateslots", migration::MIGRATE),
    ("cluster|migration", migration::MIGRATION),
    ("cluster|myid", NodeHandler::Local(show::my_id)),
    ("cluster|myshardid", NodeHandler::Local(show::my_shard_id)),
    ("cluster|nodes", NodeHandler::Local(show::nodes)),
    ("cluster|replicas", NodeHandler::Local(show::replicas)),
    ("cluster|replicate", change::REPLICATE),
    ("cluster|reset", change::RESET),
    ("cluster|saveconfig", NodeHandler::Local(change::save)),
    ("cluster|set-config-epoch", change::SET_EPOCH),
    ("cluster|setslot", change::SET_SLOT),
    ("cluster|shards", NodeHandler::Local(show::shards)),
    ("cluster|slaves", NodeHandler::Local(show::replicas)),
    ("cluster|slot-stats", keys::STATS),
    ("cluster|slots", NodeHandler::Local(show::slots)),
    ("cluster|syncslots", migration::SYNC),
    ("clusterscan", scan::SCAN),
    ("readonly", NodeHandler::Local(read_only)),
    ("readwrite", NodeHandler::Local(read_write)),
];

const CLUSTER_DISABLED: Error = Error::Message("ERR This instance has cluster support disabled");
const TARGET_IS_REPLACING: &str = "ERR Target node is about to replace a lost replica";
const NOT_JOINED: Error = Error::Message("CLUSTERDOWN This node does not know its cluster yet");
const INVALID_SLOT: Error = Error::Message("ERR Invalid or out of range slot");

/// This core's view of the cluster, and whether the cluster serves keys. Fails if cluster mode is
/// off or the node has not joined yet.
fn require_cluster_view(core: &Core) -> Result<(Arc<ClusterView>, bool), Error> {
    if !core.config().cluster.is_enabled {
        return Err(CLUSTER_DISABLED);
    }
    let (cluster_view, is_up) = core.cluster().ok_or(NOT_JOINED)?;
    Ok((Arc::clone(cluster_view), is_up))
}

/// The same for the subcommands that a failover group has too.
fn require_control_plane(core: &Core) -> Result<Arc<ClusterView>, Error> {
    match core.config().cluster.is_failover_group() {
        true => core.shared().cluster.view().ok_or(NOT_JOINED),
        false => Ok(require_cluster_view(core)?.0),
    }
}

/// The same for the subcommands that change slots or members, with an error that explains why a
/// failover group refuses them.
fn require_slots(core: &Core) -> Result<(Arc<ClusterView>, bool), Error> {
    if core.config().cluster.is_failover_group() {
        return Err(Error::Message(
            "ERR This instance has cluster support disabled: a failover group has no slots, and \
             finds its nodes by cluster-join",
        ));
    }
    require_cluster_view(core)
}

/// Parses a node ID argument. `None` if the cluster has no such node.
fn node(cluster_view: &ClusterView, name: &[u8]) -> Option<NodeId> {
    let id = std::str::from_utf8(name).ok()?.parse().ok()?;
    cluster_view.topology.node(id).map(|node| node.id)
}

/// The error line for a node that is not in the cluster.
fn unknown_node(name: &[u8]) -> String {
    format!("ERR Unknown node {}", String::from_utf8_lossy(name))
}

fn parse_slot(arg: &[u8]) -> Result<SlotId, Error> {
    let number = eagle_resp::number::parse_i64(arg).and_then(|number| u16::try_from(number).ok());
    number
        .filter(|number| usize::from(*number) < SLOT_COUNT)
        .and_then(SlotId::new)
        .ok_or(INVALID_SLOT)
}

fn asking(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if !core.config().cluster.is_enabled {
        return Err(CLUSTER_DISABLED);
    }
    call.session.set_asking();
    call.reply.ok();
    Ok(())
}

fn read_only(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    set_replica_reads(core, call, true)
}

fn read_write(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    set_replica_reads(core, call, false)
}

fn set_replica_reads(
    core: &mut Core,
    call: &mut NodeCall<'_>,
    is_enabled: bool,
) -> Result<(), Error> {
    // Outside a cluster they are allowed after `CLIENT CAPA redirect`.
    if !core.config().cluster.is_enabled && !call.session.accepts_redirects() {
        return Err(CLUSTER_DISABLED);
    }
    call.session.options.reads_replicas = is_enabled;
    call.reply.ok();
    Ok(())
}

fn print_help(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if !core.config().cluster.is_enabled {
        return Err(CLUSTER_DISABLED);
    }
    reply_help("CLUSTER", HELP, &mut call.reply);
    Ok(())
}

const HELP: &[&str] = &[
    "ADDSLOTS <slot> [<slot> ...]",
    "    Makes this node the owner of unassigned slots.",
    "ADDSLOTSRANGE <start slot> <end slot> [<start slot> <end slot> ...]",
    "    Makes this node the owner of ranges of unassigned slots.",
    "BUMPEPOCH",
    "    Gives this node the highest config epoch, unless it has it.",
    "CANCELSLOTMIGRATIONS",
    "    Stops moving slots away from this node.",
    "COUNT-FAILURE-REPORTS <node-id>",
    "    Counts the reports that a node is unreachable.",
    "COUNTKEYSINSLOT <slot>",
    "    Counts this node's keys in a slot.",
    "DELSLOTS <slot> [<slot> ...]",
    "    Leaves slots without an owner.",
    "DELSLOTSRANGE <start slot> <end slot> [<start slot> <end slot> ...]",
    "    Leaves ranges of slots without an owner.",
    "FAILOVER [FORCE|TAKEOVER]",
    "    Makes this replica the primary of its group.",
    "FORGET <node-id>",
    "    Ends a node's membership in the cluster.",
    "GETKEYSINSLOT <slot> <count>",
    "    Lists keys that this node stores in a slot.",
    "GETSLOTMIGRATIONS",
    "    Lists this node's running and recent slot migrations.",
    "FLUSHSLOTS",
    "    Gives up all slots of this node.",
    "INFO",
    "    Reports the cluster's health and size, as this node sees them.",
    "KEYSLOT <key>",
    "    Computes which slot a key belongs to.",
    "MEET <ip> <port> [<bus-port>]",
    "    Joins this node and the one at an address into one cluster.",
    "MIGRATESLOTS SLOTSRANGE <start> <end> [<start> <end> ...] NODE <node-id> [SLOTSRANGE ...]",
    "    Moves slots with their keys to other nodes.",
    "MIGRATION IMPORT <start> <end> [<start> <end> ...] | STATUS <ID id | ALL> | CANCEL <ID id | \
     ALL>",
    "    Moves slots to this node, or shows or cancels such migrations.",
    "MYID",
    "    Returns this node's ID.",
    "MYSHARDID",
    "    Returns the ID that a primary shares with its replicas.",
    "NODES",
    "    Describes each node's address, role and slots, one per line.",
    "REPLICATE <node-id>",
    "    Makes this node replicate the given primary.",
    "RESET [HARD|SOFT]",
    "    Makes this node leave its cluster and give up its slots. HARD also changes its ID.",
    "SET-CONFIG-EPOCH <epoch>",
    "    Accepts an initial config epoch, before this node joins a cluster.",
    "SETSLOT <slot> (IMPORTING <node-id>|MIGRATING <node-id>|STABLE|NODE <node-id>)",
    "    Starts, completes or cancels the key-by-key migration of a slot.",
    "REPLICAS <node-id>",
    "    Returns the CLUSTER NODES lines of a primary's replicas.",
    "SAVECONFIG",
    "    Has no effect: each change to the cluster is already on disk.",
    "SLOTS",
    "    Lists the slot ranges, each with the nodes that serve it.",
    "SLOT-STATS SLOTSRANGE <start> <end> | ORDERBY <metric> [LIMIT <limit>] [ASC|DESC]",
    "    Reports per-slot statistics of this node.",
    "SHARDS",
    "    Lists each primary with its replicas and slot ranges.",
    "LINKS",
    "    Describes this node's cluster bus connections.",
];
