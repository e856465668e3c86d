//! The `SENTINEL` command. It has the subcommands that clients use, under the names of Redis and
//! of Valkey. Those that configure a Sentinel are refused, because directives configure the group.

use eagle_resp::{OwnedArgs, Reply};
use eagle_shard::call::DbId;

use super::{
    instances::{GroupDescription, InstanceFields},
    session::{ErrorLine, NO_AUTH, NextStep, SentinelCall, SentinelSession, write_help},
};
use crate::{shared::SharedState, table};

#[derive(Clone, Copy, PartialEq, Eq)]
enum SentinelSubcommand {
    CheckQuorum,
    Failover,
    Help,
    MyId,
    Primaries,
    Primary,
    PrimaryAddress,
    Replicas,
    Sentinels,
}

/// The subcommands by name.
const SUBCOMMANDS: [(&str, SentinelSubcommand); 13] = [
    ("ckquorum", SentinelSubcommand::CheckQuorum),
    ("failover", SentinelSubcommand::Failover),
    ("get-master-addr-by-name", SentinelSubcommand::PrimaryAddress),
    ("get-primary-addr-by-name", SentinelSubcommand::PrimaryAddress),
    ("help", SentinelSubcommand::Help),
    ("master", SentinelSubcommand::Primary),
    ("masters", SentinelSubcommand::Primaries),
    ("myid", SentinelSubcommand::MyId),
    ("primaries", SentinelSubcommand::Primaries),
    ("primary", SentinelSubcommand::Primary),
    ("replicas", SentinelSubcommand::Replicas),
    ("sentinels", SentinelSubcommand::Sentinels),
    ("slaves", SentinelSubcommand::Replicas),
];

/// The subcommands with which Sentinels are configured, inspected, or talk to each other.
const UNSUPPORTED: [&str; 12] = [
    "config",
    "debug",
    "flushconfig",
    "info-cache",
    "is-master-down-by-addr",
    "is-primary-down-by-addr",
    "monitor",
    "pending-scripts",
    "remove",
    "reset",
    "set",
    "simulate-failure",
];

impl SentinelSubcommand {
    /// Whether it takes the group's name as its only argument. The others take none.
    fn takes_name(self) -> bool {
        !matches!(self, Self::Help | Self::MyId | Self::Primaries)
    }
}

/// Executes a `SENTINEL` request that has a subcommand.
pub(super) fn execute(
    session: &SentinelSession,
    call: &mut SentinelCall<'_>,
) -> Result<NextStep, ErrorLine> {
    let subcommand = parse(call)?;
    let snapshot = call.context.group.snapshot();
    let group = session.describe(&snapshot, call.config);
    let is_known = call.args.get(2).is_none_or(|name| name == snapshot.status.name.as_bytes());
    let reply = &mut call.reply;
    match subcommand {
        SentinelSubcommand::PrimaryAddress => match snapshot.primary().filter(|_| is_known) {
            Some(primary) => {
                let (host, port) = group.address(primary);
                reply.array(2);
                reply.bulk(host.as_bytes());
                reply.bulk_integer(port.into());
            }
            None => reply.null_array(),
        },
        _ if !is_known => return Err("ERR No such master with that name".into()),
        SentinelSubcommand::Primary => {
            let fields = group.primary_fields().ok_or("ERR No such master with that name")?;
            write_instance(&fields, reply);
        }
        SentinelSubcommand::Primaries => write_instances(group.primary_fields().as_slice(), reply),
        SentinelSubcommand::Replicas => write_instances(&group.replica_fields(), reply),
        SentinelSubcommand::Sentinels => write_instances(&group.sentinel_fields(), reply),
        SentinelSubcommand::MyId => reply.bulk(snapshot.status.me.to_string().as_bytes()),
        SentinelSubcommand::CheckQuorum => reply.simple(&check_quorum(&group)?),
        SentinelSubcommand::Help => {
            let usage = SUBCOMMANDS.map(|(name, subcommand)| {
                let argument = if subcommand.takes_name() { " <master-name>" } else { "" };
                name.to_ascii_uppercase() + argument
            });
            write_help("SENTINEL", &usage.each_ref().map(String::as_str), reply);
        }
        SentinelSubcommand::Failover => {
            check_may_fail_over(session, &call.context.node.shared)?;
            if !snapshot.status.replicas().any(|replica| replica.is_up && replica.is_in_sync) {
                return Err("NOGOODSLAVE No suitable replica to promote".into());
            }
            return Ok(NextStep::FailOver);
        }
    }
    Ok(NextStep::Continue)
}

fn parse(call: &SentinelCall<'_>) -> Result<SentinelSubcommand, ErrorLine> {
    let is_called = |name: &str| call.args[1].eq_ignore_ascii_case(name.as_bytes());
    if let Some(name) = UNSUPPORTED.into_iter().find(|name| is_called(name)) {
        return Err(format!(
            "ERR SENTINEL {} is not supported: the nodes of a failover group monitor each other, \
             and are configured by their own directives",
            name.to_ascii_uppercase()
        )
        .into());
    }
    let (name, subcommand) = SUBCOMMANDS
        .into_iter()
        .find(|(name, _)| is_called(name))
        .ok_or_else(|| ErrorLine::unknown_subcommand("SENTINEL", &call.args[1]))?;
    if call.args.len() != 2 + usize::from(subcommand.takes_name()) {
        return Err(ErrorLine::wrong_arity(&format!("sentinel|{name}")));
    }
    Ok(subcommand)
}

/// Checks that the client's user may run `FAILOVER`, which has the same effect.
pub(super) fn check_may_fail_over(
    session: &SentinelSession,
    shared: &SharedState,
) -> Result<(), ErrorLine> {
    let user = session.user.as_ref().ok_or(NO_AUTH)?;
    let row = table::find_named(b"failover").expect("FAILOVER is a command");
    let mut request = OwnedArgs::new();
    request.push(b"failover");
    let indexes = shared.index_definitions.load();
    user.check(row, request.as_args(), DbId(0), &indexes).map_err(|_| {
        let rest = b" has no permissions to run the 'sentinel|failover' command";
        [b"NOPERM User ", user.name(), rest].concat().into()
    })
}

/// The reply to `SENTINEL CKQUORUM`: whether a majority of the voters could elect a primary.
fn check_quorum(group: &GroupDescription<'_>) -> Result<String, ErrorLine> {
    let status = &group.group.status;
    let usable = status.members.iter().filter(|member| member.is_voter && member.is_up).count();
    if status.has_quorum && usable >= group.quorum() {
        return Ok(format!(
            "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
        ));
    }
    Err(format!(
        "NOQUORUM {usable} usable Sentinels. Not enough available Sentinels to reach the majority \
         and authorize a failover"
    )
    .into())
}

fn write_instances(instances: &[InstanceFields], reply: &mut Reply<'_>) {
    reply.array(instances.len());
    instances.iter().for_each(|fields| write_instance(fields, reply));
}

fn write_instance(fields: &InstanceFields, reply: &mut Reply<'_>) {
    reply.map(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
}
