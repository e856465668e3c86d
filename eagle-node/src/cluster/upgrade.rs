//! Asks the members of a cluster or failover group which release they run.
//!
//! The topology cannot hold that. A node that goes back to 0.1.0 would not correct its entry,
//! because it ignores the fields that it does not know.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use super::{
    ClusterRequest, ClusterResponse, RpcError, bus::connection::BusOptions,
    control_plane::bus_address_of,
};
use crate::{
    release::NodeRelease,
    topology::{NodeId, TopologyNode},
};

/// Requests the release of all these nodes at once.
pub(crate) async fn request_releases(
    bus: &BusOptions,
    nodes: &[TopologyNode],
) -> BTreeMap<NodeId, Result<NodeRelease, RpcError>> {
    let request = async |member: &TopologyNode| {
        let address = bus_address_of(member);
        match bus.call(&address, ClusterRequest::Identify).await?.0 {
            ClusterResponse::Identity { node, release, .. } if node == member.id => Ok(release),
            _ => Err(RpcError {
                may_have_arrived: true,
                is_denied: false,
                reason: format!("Node {address}: another node has its address"),
            }),
        }
    };
    let releases = join_all(nodes.iter().map(request)).await;
    nodes.iter().map(|node| node.id).zip(releases).collect()
}
