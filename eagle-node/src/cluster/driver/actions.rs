//! Performs the actions that the control plane (the cluster's I/O-free state machine) asks for:
//! requests to other nodes, and responses.

use super::{ClusterThread, ControlEvent};
use crate::{
    cluster::{
        ClusterChangeError, ClusterResponse, ControlAction, failover::handover::HandoverRequest,
    },
    os::threads::spawn_named,
};

impl ClusterThread {
    pub(super) fn perform_action(&mut self, action: ControlAction) {
        match action {
            // Another member's Raft message, which may not reach its receiver directly.
            ControlAction::Forward(to, message) => self.send_raft_messages(vec![(to, message)]),
            ControlAction::SendRequest { request_id, address, request } => {
                let (mut bus, events) = (self.bus.clone(), self.events.clone());
                bus.is_for_meet = self.control_plane.is_for_meet(request_id);
                tokio::spawn(async move {
                    let result = bus.call(&address, request).await;
                    if let Ok((_, here)) = &result {
                        let _ = events.send(ControlEvent::LocalAddress(here.ip())).await;
                    }
                    let result = result.map(|(response, _)| response);
                    // The receiver is only gone at shutdown.
                    let _ = events.send(ControlEvent::Response { request_id, result }).await;
                });
            }
            ControlAction::Respond(waiter_id, mut response) => {
                if let ClusterResponse::Status(status) = &mut response {
                    status.unreachable = self.unreachable_nodes();
                }
                if let Some(reply) = self.pending_requests.remove(&waiter_id) {
                    // The other node may have given up.
                    let _ = reply.send(response);
                }
            }
            ControlAction::HandOver(waiter_id, to) => {
                let (handover, reply) =
                    (self.handover.clone(), self.pending_requests.remove(&waiter_id));
                let work = move || {
                    let result = handover.run(HandoverRequest::to(Some(to)));
                    let response = result.map_or_else(
                        |error| ClusterResponse::Rejected(error.to_string()),
                        |()| ClusterResponse::Done,
                    );
                    if let Some(reply) = reply {
                        // The other node may have given up.
                        let _ = reply.send(response);
                    }
                };
                // Without a thread the other node gets no response, and proposes the failover
                // itself.
                let _ = spawn_named("handover", work);
            }
            ControlAction::ReplyToClient(waiter_id, result) => {
                if let Some(on_result) = self.pending_changes.remove(&waiter_id) {
                    on_result(result.map_err(ClusterChangeError::Refused));
                }
            }
        }
    }
}
