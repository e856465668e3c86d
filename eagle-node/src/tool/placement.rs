//! The second part of `eagle-node cluster rebalance`: moves replicas and promotes them, until they
//! and the primaries are spread over zones and hosts.
//!
//! It takes one step at a time, and only while all members are reachable and in sync. Each step
//! follows from the topology alone, so another run continues an interrupted one.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;

use super::{ToolError, cluster::NodeClient, print_diagnostic};
use crate::{
    cluster::{ClusterStatus, NodeAddress},
    topology::{NodeId, PlacementStep, Topology},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a step may take to appear in the topology, and a link to come up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long members may take to get in sync before the first step.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(60);

impl NodeClient {
    /// Takes all steps, and prints the warnings that remain.
    pub(super) fn improve_placement(&self, allows_single_copy: bool) -> Result<(), ToolError> {
        let mut has_begun = false;
        match self.take_steps(allows_single_copy, &mut has_begun) {
            // A script that balances slots needs neither a client login nor all replicas.
            Err(error) if !has_begun => print_diagnostic(&error.message),
            result => result?,
        }
        let status = self.status(&self.address)?;
        for warning in status.topology.placement_warnings(&status.voters) {
            print_diagnostic(&warning);
        }
        Ok(())
    }

    fn take_steps(&self, allows_single_copy: bool, has_begun: &mut bool) -> Result<(), ToolError> {
        if self.next_step(&self.status(&self.address)?)?.is_none() {
            return Ok(());
        }
        let mut status = self.await_members(FIRST_SYNC_TIMEOUT)?;
        while let Some(step) = self.next_step(&status)? {
            if !allows_single_copy && self.leaves_single_copy(&status.topology, step)? {
                print_diagnostic(
                    "The placement stays, because a primary would have the only copy of its keys \
                     during an exchange. Add replicas, or use --allow-single-copy.",
                );
                break;
            }
            self.take_step(&status.topology, step)?;
            *has_begun = true;
            // A full sync may take any time.
            status = self.await_members(Duration::MAX)?;
        }
        Ok(())
    }

    fn next_step(&self, status: &ClusterStatus) -> Result<Option<PlacementStep>, ToolError> {
        // A cluster that needs no step needs no login either.
        if status.topology.plan_placement(&|_| false).is_none() {
            return Ok(None);
        }
        let nodes = self.command(&status.topology, status.node, &["CLUSTER", "NODES"])?;
        let pinned = nodes.lines().filter(|line| line.contains(",nofailover"));
        let pinned: Vec<NodeId> =
            pinned.filter_map(|line| line.split(' ').next()?.parse().ok()).collect();
        Ok(status.topology.plan_placement(&|node| pinned.contains(&node)))
    }

    /// Waits until all members are reachable and in sync.
    fn await_members(&self, timeout: Duration) -> Result<ClusterStatus, ToolError> {
        let start = Instant::now();
        let (mut reached_at, mut reported) = (Instant::now(), None);
        loop {
            let status = self.status(&self.address)?;
            let topology = &status.topology;
            let unreachable = topology
                .groups_with_slots()
                .flat_map(|group| topology.sync_replicas(group).chain([group.primary]))
                .find(|node| status.unreachable.contains_key(node));
            match (unreachable, topology.member_out_of_sync()) {
                (None, None) => return Ok(status),
                (None, Some(node)) if start.elapsed() > timeout => {
                    return Err(ToolError::refused(format!(
                        "The slots are balanced, but no role changes while {node} is not in sync."
                    )));
                }
                (None, Some(node)) => {
                    reached_at = Instant::now();
                    if reported.replace(node) != Some(node) {
                        print_diagnostic(&format!("Waiting until {node} is in sync"));
                    }
                }
                (Some(node), _) if reached_at.elapsed() > SETTLE_TIMEOUT => {
                    return Err(ToolError::refused(format!(
                        "The slots are balanced, but no role changes while {node} is unreachable."
                    )));
                }
                (Some(_), _) => {}
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Takes a step, and waits until this node's topology shows it.
    fn take_step(&self, topology: &Topology, step: PlacementStep) -> Result<(), ToolError> {
        let (node, primary) = match step {
            PlacementStep::Move { node, primary } => {
                self.check_may_leave(topology, node)?;
                print_diagnostic(&format!("{node} becomes a replica of {primary}"));
                self.command(topology, node, &["CLUSTER", "REPLICATE", &primary.to_string()])?;
                (node, primary)
            }
            PlacementStep::Promote(node) => {
                print_diagnostic(&format!("{node} becomes a primary"));
                self.command(topology, node, &["CLUSTER", "FAILOVER"])?;
                (node, node)
            }
        };
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while self
            .status(&self.address)?
            .topology
            .group_of(node)
            .is_none_or(|of| of.primary != primary)
        {
            if Instant::now() > deadline {
                return Err(ToolError::refused("The roles have changed meanwhile: try again."));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether a step takes the last replica from a primary that has keys.
    fn leaves_single_copy(
        &self,
        topology: &Topology,
        step: PlacementStep,
    ) -> Result<bool, ToolError> {
        let PlacementStep::Move { node, .. } = step else { return Ok(false) };
        let group = topology.group_of(node).expect("each node has a group");
        Ok(topology.sync_replicas(group).count() == 1
            && self.command(topology, group.primary, &["INFO", "keyspace"])?.contains("keys="))
    }

    /// Checks that a replica's primary responds, and accepts writes without that replica.
    fn check_may_leave(&self, topology: &Topology, node: NodeId) -> Result<(), ToolError> {
        let group = topology.group_of(node).expect("each node has a group");
        let (primary, left) = (group.primary, topology.sync_replicas(group).count() - 1);
        let needed =
            self.command(topology, primary, &["CONFIG", "GET", "min-replicas-to-write"])?;
        if needed.parse().is_ok_and(|needed: usize| left >= needed) {
            return Ok(());
        }
        Err(ToolError::refused(format!(
            "The slots are balanced, but {primary} would refuse writes while its replica is \
             exchanged. Lower its min-replicas-to-write, or use --keep-roles."
        )))
    }

    /// Sends a command to a node. Returns the reply's text, or that of its last element.
    fn command(&self, topology: &Topology, id: NodeId, args: &[&str]) -> Result<String, ToolError> {
        let node = topology.node(id).ok_or("The node has left its cluster")?;
        let (port, uses_tls) = self.client_port(node);
        let address = NodeAddress { host: node.addresses.host.clone(), port };
        let bytes: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let connection = self.server.connect_to(&address, uses_tls);
        let text = connection.and_then(|mut connection| text_of(&connection.call(&bytes)?));
        Ok(text.map_err(|error| format!("{} failed at {address}: {error}", args.join(" ")))?)
    }
}

fn text_of(reply: &RespValue) -> io::Result<String> {
    match reply {
        RespValue::Simple(text) | RespValue::Bulk(text) => Ok(String::from_utf8_lossy(text).into()),
        RespValue::Array(items) if !items.is_empty() => text_of(&items[items.len() - 1]),
        RespValue::Error(text) => Err(io::Error::other(String::from_utf8_lossy(text))),
        _ => Err(io::Error::other("unexpected reply")),
    }
}
