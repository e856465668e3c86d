//! Requests at the cluster port: which of them a peer may make, and their lines in the audit trail.

use std::{io, net::SocketAddr, sync::Arc};

use tokio::sync::{mpsc::Sender, oneshot};

use super::{
    admission::PeerAccess,
    connection::{BusConnection, BusOptions},
};
use crate::{
    acl::NODE_USER,
    audit::{self, AuditActor, AuditOutcome},
    cluster::{ClusterRequest, ClusterResponse, driver::ControlEvent, messages::HIDDEN_CLUSTER},
    topology::{NodeId, Topology, TopologyEntry},
};

const REMOVED: &str = "NOAUTH A removed node needs the current cluster-secret or password";
const OLDER: &str = "NOAUTH This needs the password, which only 0.5.0 and later can prove";
const UNCONFIRMED: &str = "CLUSTERDOWN The node has no leader, or has not caught up with it";

/// Has the control plane respond to a request, if the peer may make it.
pub(super) async fn respond(
    bus: &BusOptions,
    connection: &mut BusConnection,
    mut request: ClusterRequest,
    mut access: PeerAccess,
    events: &Sender<ControlEvent>,
) -> io::Result<ClusterResponse> {
    let (action, remote) = (describe_change(&request), connection.endpoints.1);
    let is_member = connection.node.is_some_and(|node| bus.admission.is_member(node));
    // This node may have missed the removal of a member, whose key must not bring it back.
    if access == PeerAccess::Full
        && matches!(request, ClusterRequest::Join(_))
        && !bus.admission.admits_without_key(&connection.credentials)
    {
        access = PeerAccess::Unconfirmed;
    }
    if let ClusterRequest::Join(proposal) = &mut request
        && let TopologyEntry::NodeJoin { admitted_by, .. } = &mut proposal.entry
    {
        *admitted_by = bus.admission.admitting_user(&connection.credentials);
    }
    let mut response = match (access, &request) {
        (PeerAccess::Full, _) | (_, ClusterRequest::Identify) => {
            submit(request, remote, events).await?
        }
        (PeerAccess::OlderStranger, _) => ClusterResponse::Rejected(OLDER.to_owned()),
        // A member may adopt the topology of a status, so it must not get one without the users.
        (_, ClusterRequest::Status) if is_member => ClusterResponse::Busy,
        (_, ClusterRequest::Status | ClusterRequest::IsMember { .. }) => {
            submit(request, remote, events).await?
        }
        (PeerAccess::FormerMember, _) => ClusterResponse::Rejected(REMOVED.to_owned()),
        // Nodes repeat these.
        (_, ClusterRequest::Join(_) | ClusterRequest::ForwardClient(_)) => ClusterResponse::Busy,
        _ => ClusterResponse::Rejected(UNCONFIRMED.to_owned()),
    };
    hide_details(&mut response, access, bus.admission.is_upgrading());
    let outcome = match &response {
        ClusterResponse::Busy => None,
        ClusterResponse::TimedOut => Some(AuditOutcome::Unknown),
        ClusterResponse::Rejected(line) => Some(AuditOutcome::from_error(Some(line.as_bytes()))),
        _ => Some(AuditOutcome::Ok),
    };
    if let Some((action, outcome)) = action.zip(outcome) {
        let login = connection.credentials.login.as_ref().filter(|_| !is_member);
        let actor = match access {
            PeerAccess::OlderStranger => actor_at(remote),
            _ => actor_at(remote).with_user(login.map_or(NODE_USER, |login| &login.user)),
        };
        audit::record(&actor, &action, outcome);
    }
    Ok(response)
}

/// Removes the shared users and scripts, and the ID that would give this peer more access.
fn hide_details(response: &mut ClusterResponse, access: PeerAccess, is_upgrading: bool) {
    match (response, access) {
        (_, PeerAccess::Full) => {}
        (ClusterResponse::Status(status), _) => {
            Arc::make_mut(&mut status.topology).copy_shared_state(&Topology::default());
        }
        (ClusterResponse::Identity { node, cluster, .. }, PeerAccess::OlderStranger) => {
            *node = NodeId::new([0; 20]);
            // `cluster recover` of 0.4.0 recognizes a running voter by it.
            if !is_upgrading {
                *cluster = HIDDEN_CLUSTER;
            }
        }
        (ClusterResponse::Identity { cluster, .. }, _) => *cluster = HIDDEN_CLUSTER,
        _ => {}
    }
}

/// A peer of the cluster port, for the audit trail.
pub(super) fn actor_at(remote: SocketAddr) -> AuditActor {
    AuditActor::at(remote).via("cluster-port")
}

async fn submit(
    request: ClusterRequest,
    remote: SocketAddr,
    events: &Sender<ControlEvent>,
) -> io::Result<ClusterResponse> {
    let (reply, response) = oneshot::channel();
    let event = ControlEvent::Request { request, from: remote.ip(), reply };
    events.send(event).await.map_err(|_| io::ErrorKind::UnexpectedEof)?;
    Ok(response.await.unwrap_or(ClusterResponse::Busy))
}

/// The action of a request that changes the cluster.
fn describe_change(request: &ClusterRequest) -> Option<String> {
    Some(match request {
        ClusterRequest::Join(proposal) => match &proposal.entry {
            TopologyEntry::NodeJoin { node, .. } => format!("JOIN {}", node.id),
            _ => "JOIN".to_owned(),
        },
        ClusterRequest::Invite(at) => format!("INVITE {}", audit::quote(at.to_string().as_bytes())),
        ClusterRequest::Leave => "LEAVE".to_owned(),
        ClusterRequest::MigrateSlots(migrations) => {
            let slots = migrations.iter().map(|migration| migration.slots.to_string());
            format!("MIGRATESLOTS {}", audit::quote(Vec::from_iter(slots).join(" ").as_bytes()))
        }
        ClusterRequest::TransferLeadership { to: Some(node) } => format!("TRANSFER {node}"),
        ClusterRequest::TransferLeadership { to: None } => "TRANSFER".to_owned(),
        ClusterRequest::HandOverPrimary { node, .. } => format!("FAILOVER {node}"),
        ClusterRequest::Identify
        | ClusterRequest::IsMember { .. }
        | ClusterRequest::Status
        | ClusterRequest::ForwardClient(_) => return None,
    })
}
