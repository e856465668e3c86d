//! `eagle-node cluster status | rebalance | drain | leave | transfer`: manages the cluster through
//! the cluster port of the node with these options. `eagle-node cluster recover` and `detach`
//! rewrite the files of a stopped node.
//!
//! | code | meaning |
//! | --- | --- |
//! | 0 | success |
//! | 1 | the node rejects the request, or the cluster has no leader |
//! | 2 | the node does not respond, or the arguments are invalid |
//!
//! The nodes form a Raft group, whose *leader* decides members and slots. A node either *votes* or
//! only *learns* the log. The *bus* is the protocol of the cluster port.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use super::rebalance::{BalanceMetric, take_metric};
use crate::{
    backup::BackupService,
    cluster::{
        ClusterRecoveryError, ClusterRequest, ClusterResponse, ClusterStatus, NodeAddress,
        RpcError,
        driver::{BusOptions, BusPortOverflow, bus_options, bus_port_of, detach, recover},
        upgrade::request_releases,
    },
    config::{Config, ConfigError, StartupAction},
    datadir::pools,
    os::start_error::StartError,
    release::{FeatureVersion, NodeRelease},
    topology::{NodeId, TopologyNode},
};

const USAGE: &str = "\
Usage: eagle-node cluster status [--json] [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster rebalance [--by keys | --by memory] [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster drain NODE [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster leave [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster transfer [NODE] [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster recover [FILE] [--DIRECTIVE VALUE]...
       eagle-node cluster detach [FILE] [--DIRECTIVE VALUE]...

  status    Shows the leader, the nodes with their slots and releases, and unreachable nodes.
  rebalance Spreads the slots evenly over all primaries, or their keys or memory.
  drain     Moves all slots of the primary NODE to the others.
  leave     Takes the node out of its cluster. Move its slots to other nodes first.
  transfer  Lets NODE lead, or any other node.
  recover   Makes a stopped node a cluster of its own, with its keys and slots.
            Use it only if a majority of the nodes is lost for good.
  detach    Makes a copy of any server's folder a deployment of its own, which can neither
            join the original nor continue its backup.

FILE and the directives are those with which the node was started. Slots keep moving if
'rebalance' or 'drain' is interrupted. The same command shows how far they are, and ends the work.
";
/// How long a transfer of leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the subcommand has failed.
#[derive(Debug)]
pub(super) enum ClusterToolError {
    Config(ConfigError),
    /// The options ask for this text, such as the help, in place of naming a node.
    PrintRequested(String),
    BusOptions(StartError),
    BusPort(BusPortOverflow),
    /// The async runtime cannot be created.
    Runtime(io::Error),
    NoResponse(RpcError),
    NoStatus(NodeAddress),
    UnexpectedMoveResponse,
    NoSlotStats {
        address: String,
        error: io::Error,
    },
    Recovery(ClusterRecoveryError),
    Folder(StartError),
}

impl fmt::Display for ClusterToolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => error.fmt(f),
            Self::PrintRequested(text) => f.write_str(text),
            Self::BusOptions(error) | Self::Folder(error) => error.fmt(f),
            Self::BusPort(error) => error.fmt(f),
            Self::Runtime(error) => error.fmt(f),
            Self::NoResponse(error) => f.write_str(&error.reason),
            Self::NoStatus(at) => write!(f, "Node {at} did not report its status"),
            Self::UnexpectedMoveResponse => f.write_str("The node does not say whether slots move"),
            Self::NoSlotStats { address, error } => {
                write!(f, "{address} did not report its key counts: {error}")
            }
            Self::Recovery(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ClusterToolError {}

/// A client for a node's cluster port.
pub(super) struct NodeClient {
    bus: BusOptions,
    pub(super) address: NodeAddress,
    /// The node's cluster state file.
    file: PathBuf,
    config: Box<Config>,
    /// The user name and password that nodes use with each other.
    pub(super) credentials: [Vec<u8>; 2],
    runtime: tokio::runtime::Runtime,
}

/// Runs the subcommand with the arguments after its name. Returns the output and the exit code.
#[must_use]
pub fn run(args: &[String], environment: &[(String, String)]) -> (String, u8) {
    let Some((action, rest)) = args.split_first() else { return (USAGE.to_owned(), 2) };
    let (json, mut rest): (Vec<String>, Vec<String>) =
        rest.iter().cloned().partition(|arg| arg == "--json");
    let takes_node_arg = ["transfer", "drain"].contains(&&**action);
    let to: Option<NodeId> =
        rest.first().filter(|_| takes_node_arg).and_then(|arg| arg.parse().ok());
    if to.is_some() {
        rest.remove(0);
    }
    let metric = match take_metric(&mut rest) {
        Some(metric) if action == "rebalance" || metric == BalanceMetric::Slots => metric,
        _ => return (USAGE.to_owned(), 2),
    };
    let result = match action.as_str() {
        "drain" if to.is_none() => return (USAGE.to_owned(), 2),
        "status" | "leave" | "transfer" | "recover" | "detach" | "rebalance" | "drain" => {
            NodeClient::new(&rest, environment)
        }
        "-h" | "--help" => return (USAGE.to_owned(), 0),
        _ => return (USAGE.to_owned(), 2),
    };
    let result = result.and_then(|client| match action.as_str() {
        "status" => {
            let status = client.status(&client.address)?;
            Ok(format_status(&status, &client.releases(&status), !json.is_empty()))
        }
        "leave" => client.leave(),
        "rebalance" | "drain" => client.rebalance(metric, to),
        "recover" => client.recover(),
        "detach" => client.detach(),
        _ => client.transfer(to),
    });
    result
        .unwrap_or_else(|error| (format!("{}\n", error.to_string().trim_start_matches("ERR ")), 2))
}

/// The host at which a tool reaches the server of this machine.
pub(super) fn local_host(config: &Config) -> &str {
    let mut hosts = config.bind.iter().map(|arg| arg.trim_start_matches('-'));
    hosts.find(|arg| !matches!(*arg, "*" | "0.0.0.0" | "::" | "::*")).unwrap_or("127.0.0.1")
}

impl NodeClient {
    fn new(options: &[String], environment: &[(String, String)]) -> Result<Self, ClusterToolError> {
        let mut config = match Config::from_args(options, environment) {
            Ok(StartupAction::Serve { config, .. } | StartupAction::Topology(config)) => config,
            Ok(StartupAction::Print(text)) => return Err(ClusterToolError::PrintRequested(text)),
            Err(error) => return Err(ClusterToolError::Config(error)),
        };
        let host = local_host(&config).to_owned();
        let bus = bus_options(&config, None).map_err(ClusterToolError::BusOptions)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(ClusterToolError::Runtime)?;
        let file = Path::new(&config.dir).join(&config.cluster.file);
        // The node is in a cluster, even if these options do not say so.
        config.cluster.is_enabled = true;
        let credentials = config.node_credentials().map(<[u8]>::to_vec);
        let port = bus_port_of(&config).map_err(ClusterToolError::BusPort)?;
        let address = NodeAddress { host, port };
        Ok(Self { bus, address, file, config, credentials, runtime })
    }

    pub(super) fn call(
        &self,
        at: &NodeAddress,
        request: ClusterRequest,
    ) -> Result<ClusterResponse, ClusterToolError> {
        let response = self.runtime.block_on(self.bus.call(at, request));
        response.map(|(response, _)| response).map_err(ClusterToolError::NoResponse)
    }

    pub(super) fn status(&self, at: &NodeAddress) -> Result<ClusterStatus, ClusterToolError> {
        match self.call(at, ClusterRequest::Status)? {
            ClusterResponse::Status(status) => Ok(status),
            _ => Err(ClusterToolError::NoStatus(at.clone())),
        }
    }

    /// The release of each node that responds.
    fn releases(&self, status: &ClusterStatus) -> BTreeMap<NodeId, NodeRelease> {
        let mut nodes: Vec<TopologyNode> = status.topology.nodes().cloned().collect();
        nodes.retain(|node| !status.unreachable.contains_key(&node.id));
        // A node that is alone does not know its address.
        if let Some(own) = nodes.iter_mut().find(|node| node.id == status.node) {
            own.addresses.host.clone_from(&self.address.host);
            own.addresses.bus_port = self.address.port;
        }
        let releases = self.runtime.block_on(request_releases(&self.bus, &nodes));
        releases.into_iter().filter_map(|(node, release)| Some((node, release.ok()?))).collect()
    }

    fn leave(&self) -> Result<(String, u8), ClusterToolError> {
        let status = self.status(&self.address)?;
        let slots = status.topology.slots_of(status.node);
        if status.topology.nodes().count() == 1 {
            return Ok(("The node is alone already.\n".to_owned(), 0));
        }
        let own = status.topology.node(status.node).map(|node| &node.addresses);
        if !slots.is_empty() && own.is_some_and(|own| !own.failover_group.is_empty()) {
            return Ok(("The node is the primary: send FAILOVER to it first.\n".to_owned(), 1));
        }
        if !slots.is_empty() {
            return Ok((
                format!("The node owns the slots {slots}: move them to other nodes first.\n"),
                1,
            ));
        }
        Ok(match self.call(&self.address, ClusterRequest::Leave)? {
            ClusterResponse::Done => ("The node is alone now.\n".to_owned(), 0),
            ClusterResponse::Rejected(reason) => {
                (format!("{}\n", reason.trim_start_matches("ERR ")), 1)
            }
            _ => ("The node is busy with joining or leaving a cluster: try again.\n".to_owned(), 1),
        })
    }

    fn recover(&self) -> Result<(String, u8), ClusterToolError> {
        let recovered = self.runtime.block_on(recover(&self.file, &self.bus));
        // The inner error lists the voters that still respond, if they are a majority with this
        // node.
        Ok(match recovered.map_err(ClusterToolError::Recovery)? {
            Ok(slots) if slots.is_empty() => {
                ("The node is a cluster of its own now, without slots.\n".to_owned(), 0)
            }
            Ok(slots) => {
                (format!("The node is a cluster of its own now, with the slots {slots}.\n"), 0)
            }
            Err(alive) => {
                let alive: String = alive.iter().map(|node| format!(" {node}")).collect();
                let text = "The cluster has a majority as soon as this node is started, with the \
                            nodes that answer:";
                (format!("{text}{alive}\n"), 1)
            }
        })
    }

    fn detach(&self) -> Result<(String, u8), ClusterToolError> {
        let dir = Path::new(&self.config.dir);
        let _lock = pools::lock_shared(dir).map_err(ClusterToolError::Folder)?;
        if self.file.exists() {
            detach(&self.file).map_err(ClusterToolError::Recovery)?;
        }
        BackupService::detach(&self.config)
            .map_err(|error| ClusterToolError::Folder(pools::file_error(dir, &error)))?;
        Ok((format!("'{}' is a deployment of its own now.\n", dir.display()), 0))
    }

    /// Asks the leader to transfer leadership, and waits until it has.
    fn transfer(&self, to: Option<NodeId>) -> Result<(String, u8), ClusterToolError> {
        let status = self.status(&self.address)?;
        let Some(leader) = status.leader.and_then(|leader| status.topology.node(leader)) else {
            return Ok(("The cluster has no leader.\n".to_owned(), 1));
        };
        if to.is_some_and(|to| !status.voters.contains(&to)) {
            return Ok(("That node does not vote, so it cannot lead.\n".to_owned(), 1));
        }
        let at = match leader.id == status.node {
            true => self.address.clone(),
            false => {
                NodeAddress { host: leader.addresses.host.clone(), port: leader.addresses.bus_port }
            }
        };
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        while Instant::now() < deadline {
            let current_leader = self.status(&self.address)?.leader;
            if current_leader.is_some_and(|current_leader| {
                to.map_or(current_leader != leader.id, |to| current_leader == to)
            }) {
                return Ok((format!("Node {} leads now.\n", current_leader.expect("checked")), 0));
            }
            self.call(&at, ClusterRequest::TransferLeadership { to })?;
            thread::sleep(Duration::from_millis(200));
        }
        Ok((format!("Node {} still leads: no other voter has the whole log.\n", leader.id), 1))
    }
}

/// The output of `status --json`.
#[derive(serde::Serialize)]
struct StatusReport<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    feature_version: FeatureVersion,
    releases: &'a BTreeMap<NodeId, NodeRelease>,
}

/// Formats the status as text or JSON. The exit code is 1 without a leader.
fn format_status(
    status: &ClusterStatus,
    releases: &BTreeMap<NodeId, NodeRelease>,
    is_json: bool,
) -> (String, u8) {
    let code = u8::from(status.leader.is_none());
    let feature_version = status.topology.feature_version();
    if is_json {
        let report = StatusReport { status, feature_version, releases };
        return (serde_json::to_string_pretty(&report).expect("plain data") + "\n", code);
    }
    let mut text = String::new();
    let none = "none: a majority of the nodes must run and reach each other";
    let leader = status.leader.map_or_else(|| none.to_owned(), |leader| leader.to_string());
    // Writing to a string cannot fail.
    let _ = writeln!(text, "leader   {leader}");
    let _ = writeln!(text, "term     {}", status.term);
    let _ =
        writeln!(text, "log      {} committed, {} applied here", status.committed, status.applied);
    let _ = match status.topology.node(status.node).map(|node| &*node.addresses.failover_group) {
        None | Some("") => {
            let assigned = status.topology.assigned_slot_count();
            writeln!(text, "slots    {assigned} of 16384 have an owner")
        }
        Some(name) => writeln!(text, "group    {name}"),
    };
    let _ = writeln!(text, "features version {feature_version}");
    text += &format_releases(status, releases);
    if let Some(reason) = &status.stop_reason {
        let _ = writeln!(text, "halted   {reason}");
    }
    if let Some(reason) = &status.stale_reason {
        let _ = writeln!(text, "stale    {reason}");
    }
    if let Some(concentration) = status.topology.voter_concentration(&status.voters) {
        let _ = writeln!(text, "warning  {concentration}");
    }
    for node in status.topology.nodes() {
        let TopologyNode { id, addresses, .. } = node;
        let votes = if status.voters.contains(id) { "votes " } else { "learns" };
        let me = if *id == status.node { " (this node)" } else { "" };
        let (host, port, slots) = (&addresses.host, addresses.port, slots_or_role(status, node));
        let reached = match status.unreachable.get(id) {
            None => String::new(),
            Some(None) => " not reached since this node started".to_owned(),
            Some(Some(silence_s)) => format!(" not reached for {silence_s} s"),
        };
        let name = match &*addresses.nodename {
            "" => String::new(),
            name => format!(" {name}"),
        };
        let zone = match &*addresses.zone {
            "" => String::new(),
            zone => format!(" in {zone}"),
        };
        let _ = writeln!(text, "{id}{name} {votes} {host}:{port}{zone}{me} {slots}{reached}");
    }
    (text, code)
}

/// A line for each release, with the start of the IDs of its nodes.
fn format_releases(status: &ClusterStatus, releases: &BTreeMap<NodeId, NodeRelease>) -> String {
    let mut nodes: BTreeMap<&str, String> = BTreeMap::new();
    for TopologyNode { id, .. } in status.topology.nodes() {
        let version = releases.get(id).map_or("unknown", |release| &release.version);
        *nodes.entry(version).or_default() += &format!(" {:.8}", id.to_string());
    }
    nodes.iter().map(|(version, ids)| format!("release  {version} on{ids}\n")).collect()
}

/// A node's slots, or its role in a failover group.
fn slots_or_role(status: &ClusterStatus, node: &TopologyNode) -> String {
    if node.addresses.failover_group.is_empty() {
        return status.topology.slots_of(node.id).to_string();
    }
    match status.topology.failover_group().filter(|group| group.contains(node.id)) {
        Some(group) if group.primary == node.id => "primary",
        Some(group) if group.in_sync.contains(&node.id) => "replica in sync",
        Some(_) => "replica out of sync",
        None if node.addresses.is_witness => "witness",
        None => "without a role",
    }
    .to_owned()
}
