//! `eagle-node cluster status | rebalance | drain | leave | transfer`: manages the cluster through
//! the cluster port of the node with these options. `eagle-node cluster recover` and `detach`
//! rewrite the files of a stopped node.
//!
//! The nodes form a Raft group, whose *leader* decides members and slots. A node either *votes* or
//! only *learns* the log. The *bus* is the protocol of the cluster port.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    io,
    path::{self, Path},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use tokio::runtime::Runtime;

use super::{
    ToolError, ToolResult,
    arguments::DirectiveArgs,
    print_diagnostic,
    rebalance::BalanceMetric,
    target::{ServerArgs, TargetServer, config_value, local_host},
};
use crate::{
    backup::BackupService,
    cluster::{
        ClusterRequest, ClusterResponse, ClusterStatus, NodeAddress,
        driver::{self, BusOptions, bus_options, bus_port_of},
        upgrade::request_releases,
    },
    config::{Config, file::SettingSource, logins::PlainLogin, users},
    datadir::pools,
    release::{FeatureVersion, NodeRelease},
    topology::{NodeId, TopologyNode},
};

/// How long a transfer of leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const RESUME_NOTE: &str = "Slots keep moving if you interrupt it. Repeat it to finish the work.";

#[derive(clap::Args)]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    action: ClusterAction,
    /// Makes 'status' print JSON.
    #[arg(long, global = true, display_order = 100)]
    json: bool,
}

#[derive(clap::Subcommand)]
enum ClusterAction {
    /// Shows the leader, the nodes with their slots and releases, and unreachable nodes.
    Status(ServerArgs),
    /// Spreads the slots over all primaries, and replicas and primaries over zones and hosts.
    #[command(after_help = RESUME_NOTE)]
    Rebalance {
        /// What to balance.
        #[arg(long, default_value = "slots")]
        by: BalanceMetric,
        /// Moves no replica, and changes no primary.
        #[arg(long)]
        keep_roles: bool,
        /// Exchanges even the only replica of a primary that has keys.
        #[arg(long, conflicts_with = "keep_roles")]
        allow_single_copy: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Moves all slots of a primary to the others.
    #[command(after_help = RESUME_NOTE)]
    Drain {
        /// The ID of that primary.
        node: NodeId,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Takes the node out of its cluster. Move its slots to other nodes first.
    Leave(ServerArgs),
    /// Lets the node with the ID NODE lead, or any other node.
    #[command(override_usage = "eagle-node cluster transfer [OPTIONS] [NODE] [CONFIG]...")]
    Transfer(ServerArgs),
    /// Makes a stopped node a cluster of its own, with its keys and slots.
    #[command(after_help = "Use it only if a majority of the nodes is lost for good.")]
    Recover(DirectiveArgs),
    /// Makes a copy of any server's folder a deployment of its own.
    #[command(after_help = "The copy can neither join the original nor continue its backup.")]
    Detach(DirectiveArgs),
}

/// A client for a node's cluster port.
pub(super) struct NodeClient {
    bus: BusOptions,
    pub(super) address: NodeAddress,
    /// The node's client port, and the login for all nodes.
    pub(super) server: TargetServer,
    runtime: Runtime,
}

pub(super) fn run(ClusterArgs { action, json }: ClusterArgs) -> ToolResult {
    match action {
        ClusterAction::Status(server) => {
            let (client, status) = NodeClient::connect(&server)?;
            Ok(format_status(&status, &client.releases(&status), json))
        }
        ClusterAction::Rebalance { by, keep_roles, allow_single_copy, server } => {
            let client = NodeClient::for_change(&server)?;
            client.rebalance(by, None)?;
            if !keep_roles {
                client.improve_placement(allow_single_copy)?;
            }
            client.slot_counts()
        }
        ClusterAction::Drain { node, server } => {
            let client = NodeClient::for_change(&server)?;
            client.rebalance(BalanceMetric::Slots, Some(node))?;
            client.slot_counts()
        }
        ClusterAction::Leave(server) => NodeClient::for_change(&server)?.leave(),
        ClusterAction::Transfer(mut server) => {
            // Only its form distinguishes the optional ID from a configuration file.
            let words = &mut server.directives.words;
            let to: Option<NodeId> = words.first().and_then(|word| word.parse().ok());
            words.drain(..usize::from(to.is_some()));
            NodeClient::for_change(&server)?.transfer(to)
        }
        ClusterAction::Recover(directives) => recover(&directives.load()?.config),
        ClusterAction::Detach(directives) => detach(&directives.load()?.config),
    }
}

impl NodeClient {
    fn connect(args: &ServerArgs) -> Result<(Self, ClusterStatus), ToolError> {
        let mut server = args.resolve()?;
        // The node is in a cluster, even if these options do not say so.
        server.config.cluster.is_enabled = true;
        let named = server.has_address_option().then(|| discover_bus(&mut server)).transpose();
        let named = named.map_err(|error| server.error(error))?.flatten();
        let bus = subcommand_bus_options(&server.config, server.login())?;
        let port = bus_port_of(&server.config)?;
        let address = NodeAddress { host: server.address.host.clone(), port };
        let client = Self { bus, address, server, runtime: new_runtime()? };
        let status = client.status(&client.address)?;
        if named.is_some_and(|node| node != status.node) {
            let reason = format!("{port} is another node's cluster port. Give its --cluster-port.");
            return Err(client.server.error(reason));
        }
        Ok((client, status))
    }

    /// Also checks that the node is the one that was named, and prints it.
    fn for_change(args: &ServerArgs) -> Result<Self, ToolError> {
        let (mut client, status) = Self::connect(args)?;
        // The cluster port has selected the node, so `port` may be that of another server.
        let announced = &client.server.config.cluster.announced;
        if let Some(node) = status.topology.node(status.node)
            && !client.server.has_address_option()
            && (announced.port, announced.tls_port) == (0, 0)
        {
            (client.server.address.port, client.server.uses_tls) = client.client_port(node);
        }
        client.server.verify()?;
        print_diagnostic(&format!("Server: {}", client.server));
        Ok(client)
    }

    /// The port at which this tool reaches a node as a client, and whether that needs TLS.
    pub(super) fn client_port(&self, TopologyNode { addresses, .. }: &TopologyNode) -> (u16, bool) {
        let uses_tls = self.server.uses_tls || addresses.port == 0;
        (if uses_tls { addresses.tls_port } else { addresses.port }, uses_tls)
    }

    pub(super) fn call(
        &self,
        at: &NodeAddress,
        request: ClusterRequest,
    ) -> Result<ClusterResponse, ToolError> {
        Ok(self.runtime.block_on(self.bus.call(at, request)).map_err(|error| error.reason)?.0)
    }

    pub(super) fn status(&self, at: &NodeAddress) -> Result<ClusterStatus, ToolError> {
        match self.call(at, ClusterRequest::Status)? {
            ClusterResponse::Status(status) => Ok(status),
            _ => Err(format!("Node {at} did not report its status").into()),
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

    fn leave(&self) -> ToolResult {
        let status = self.status(&self.address)?;
        let slots = status.topology.slots_of(status.node);
        if status.topology.nodes().count() == 1 {
            return Ok(("The node is alone already.\n".to_owned(), 0));
        }
        let own = status.topology.node(status.node).map(|node| &node.addresses);
        if !slots.is_empty() && own.is_some_and(|own| !own.failover_group.is_empty()) {
            return Err(ToolError::refused("The node is the primary: send FAILOVER to it first."));
        }
        if !slots.is_empty() {
            let reason =
                format!("The node owns the slots {slots}: move them to other nodes first.");
            return Err(ToolError::refused(reason));
        }
        match self.call(&self.address, ClusterRequest::Leave)? {
            ClusterResponse::Done => Ok(("The node is alone now.\n".to_owned(), 0)),
            ClusterResponse::Rejected(reason) => Err(ToolError::refused(reason)),
            _ => Err(ToolError::refused(
                "The node is busy with joining or leaving a cluster: try again.",
            )),
        }
    }

    /// Asks the leader to transfer leadership, and waits until it has.
    fn transfer(&self, to: Option<NodeId>) -> ToolResult {
        let status = self.status(&self.address)?;
        let Some(leader) = status.leader.and_then(|leader| status.topology.node(leader)) else {
            return Err(ToolError::refused("The cluster has no leader."));
        };
        if to.is_some_and(|to| !status.voters.contains(&to)) {
            return Err(ToolError::refused("That node does not vote, so it cannot lead."));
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
        let reason = format!("Node {} still leads: no other voter has the whole log.", leader.id);
        Err(ToolError::refused(reason))
    }
}

/// Asks a server that was named by its client address how to reach its cluster port. Returns its
/// ID, which only a node in cluster mode reveals.
fn discover_bus(server: &mut TargetServer) -> io::Result<Option<NodeId>> {
    let mut connection = server.connect()?;
    let names = ["port", "tls-port", "cluster-port"];
    let [port, tls_port, bus_port] =
        names.map(|name| config_value(&mut connection, name)?.parse::<u16>().ok());
    // Behind a port mapping, the server's own numbers may lead to another node.
    let is_direct =
        server.socket.is_some() || [port, tls_port].contains(&Some(server.address.port));
    if server.source("cluster-port") != Some(&SettingSource::Flag) {
        let (Some(port), Some(tls_port), Some(bus_port), true) =
            (port, tls_port, bus_port, is_direct)
        else {
            return Err(io::Error::other("its cluster port is unknown. Give its --cluster-port."));
        };
        let config = &mut server.config;
        (config.port, config.tls.port, config.cluster.port) = (port, tls_port, bus_port);
    }
    let uses_tls = config_value(&mut connection, "tls-cluster").is_some_and(|it| it == "yes");
    server.config.cluster.uses_tls |= uses_tls;
    if server.socket.is_some()
        && let Some(bind) = config_value(&mut connection, "bind")
    {
        let bind: Vec<String> = bind.split_whitespace().map(str::to_owned).collect();
        local_host(&bind).clone_into(&mut server.address.host);
    }
    let RespValue::Bulk(id) = connection.call(&[b"CLUSTER", b"MYID"])? else { return Ok(None) };
    Ok(String::from_utf8_lossy(&id).parse().ok())
}

/// Offers this login and those of the configuration, and asks a node to prove only the secret.
fn subcommand_bus_options(
    config: &Config,
    login: Option<PlainLogin>,
) -> Result<BusOptions, ToolError> {
    // Without the ACL file, the other logins may still do.
    let with_file = (!config.aclfile.is_empty()).then(|| users::load(config).ok()).flatten();
    let mut config = with_file.unwrap_or_else(|| config.clone());
    config.cluster.admin_logins.splice(..0, login);
    Ok(bus_options(&Config { acl: Arc::default(), protected_mode: false, ..config })?)
}

fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn recover(config: &Config) -> ToolResult {
    let (dir, bus) = (config.data_dir(), subcommand_bus_options(config, None)?);
    print_diagnostic(&format!("Folder: {}", path::absolute(dir)?.display()));
    let slots = match new_runtime()?
        .block_on(driver::recover(&dir.join(&config.cluster.file), &bus))?
    {
        Ok(slots) if slots.is_empty() => "without slots".to_owned(),
        Ok(slots) => format!("with the slots {slots}"),
        Err(alive) => {
            let alive: String = alive.iter().map(|node| format!(" {node}")).collect();
            return Err(ToolError::refused(format!(
                "The cluster has a majority as soon as this node is started, with the nodes that \
                 answer:{alive}"
            )));
        }
    };
    Ok((format!("The node is a cluster of its own now, {slots}.\n"), 0))
}

fn detach(config: &Config) -> ToolResult {
    let dir = config.data_dir();
    let (_lock, file) = (pools::lock_shared(dir)?, dir.join(&config.cluster.file));
    if pools::on_file(&file, Path::try_exists)? {
        driver::detach(&file)?;
    }
    BackupService::detach(config).map_err(|error| pools::file_error(dir, &error))?;
    Ok((format!("'{}' is a deployment of its own now.\n", dir.display()), 0))
}

/// The output of `status --json`.
#[derive(serde::Serialize)]
struct StatusReport<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    feature_version: FeatureVersion,
    releases: &'a BTreeMap<NodeId, NodeRelease>,
    is_fault_tolerant: bool,
    warnings: Vec<String>,
}

/// Formats the status as text or JSON. The exit code is 1 without a leader.
fn format_status(
    status: &ClusterStatus,
    releases: &BTreeMap<NodeId, NodeRelease>,
    is_json: bool,
) -> (String, u8) {
    let code = u8::from(status.leader.is_none());
    let feature_version = status.topology.feature_version();
    let is_up = |node| !status.unreachable.contains_key(&node);
    let is_fault_tolerant = status.topology.is_fault_tolerant(&status.voters, &is_up);
    let mut warnings = status.topology.placement_warnings(&status.voters);
    warnings.extend(status.topology.setting_warnings());
    if is_json {
        let report =
            StatusReport { status, feature_version, releases, is_fault_tolerant, warnings };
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
    if let Some((host, port)) = status.topology.settings().source.split_once(' ') {
        let _ = writeln!(text, "follows  {host}:{port}");
    }
    let _ = writeln!(text, "features version {feature_version}");
    text += &format_releases(status, releases);
    if let Some(reason) = &status.stop_reason {
        let _ = writeln!(text, "halted   {reason}");
    }
    if let Some(reason) = &status.stale_reason {
        let _ = writeln!(text, "stale    {reason}");
    }
    let verdict = if is_fault_tolerant { "yes" } else { "no" };
    let _ = writeln!(text, "survives the loss of any one zone or host: {verdict}");
    for warning in warnings {
        let _ = writeln!(text, "warning  {warning}");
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
        Some(_) if node.addresses.is_async => "asynchronous replica",
        Some(_) => "replica out of sync",
        None if node.addresses.is_witness => "witness",
        None => "without a role",
    }
    .to_owned()
}
