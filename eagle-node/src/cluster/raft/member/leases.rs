//! A member's lease requests, and their confirmation by the leader.
//!
//! A request is a Raft ReadIndex. raft-rs would send a heartbeat to every member for each one,
//! although only the voters' responses count. So the leader only adds a request to the queue of
//! raft-rs, and sends each voter one heartbeat per ready batch, with the last request's context.
//!
//! Invariant: a request is granted only after a majority of the voters has responded to a heartbeat
//! that was sent after the request arrived. raft-rs counts the responses, and then releases the
//! queue up to that context. The heartbeat of each tick repeats it.

use raft::eraftpb::{Entry, Message, MessageType};

use super::RaftMember;
use crate::cluster::failover::lease::LeaseRequest;

impl RaftMember {
    /// Sends a ReadIndex request. The leader responds with its commit index once a majority has
    /// confirmed its leadership.
    pub(crate) fn request_lease(&mut self) {
        // A response meant for an earlier start would be stale.
        self.lease_requests += 1;
        let request = LeaseRequest {
            start_id: self.start_id,
            tick: self.now_tick,
            serial: self.lease_requests,
        };
        let mut message = Message { from: self.id(), ..Message::default() };
        message.set_msg_type(MessageType::MsgReadIndex);
        message.entries.push(Entry { data: request.encode().into(), ..Entry::default() });
        self.step_lease_request(message);
    }

    /// Whether this tick needs a request. A new leader has dropped those of the old one.
    pub(super) fn is_renewal_due(&self) -> bool {
        self.renewal_interval.is_some_and(|interval| {
            self.now_tick.is_multiple_of(interval) || self.lease_term != self.term()
        })
    }

    /// Handles a request of this member or another. The leader drops a duplicate.
    pub(super) fn step_lease_request(&mut self, mut message: Message) {
        if self.is_leader() {
            let node = self.topology().node_by_raft_id(message.from);
            let bound_ms = node.map_or(0, |node| node.addresses.node_timeout_ms / 2);
            let context = self.grants.grant(message.from, &message.entries[0].data, bound_ms);
            let Some(context) = context else { return };
            message.entries[0].data = context.into();
        }
        let (index, me) = (self.committed(), self.id());
        if self.is_leader() && self.raft.raft.commit_to_current_term() && !self.is_sole_voter() {
            self.raft.raft.read_only.add_request(index, message, me);
            self.has_new_lease_requests = true;
        } else {
            // A follower forwards it, a sole voter grants it, and a new leader drops it.
            let _ = self.raft.raft.step(message);
        }
    }

    /// Asks the voters to confirm all queued requests.
    pub(super) fn confirm_lease_requests(&mut self) {
        if !std::mem::take(&mut self.has_new_lease_requests) {
            return;
        }
        // The queue is emptied when the leadership ends.
        let Some(context) = self.raft.raft.read_only.last_pending_request_ctx() else { return };
        let (from, term, committed) = (self.id(), self.term(), self.committed());
        let voters: Vec<u64> = self.voters().filter(|voter| *voter != from).collect();
        for to in voters {
            let (commit, context) = (committed.min(self.matched_index(to)), context.clone().into());
            let mut heartbeat = Message { from, to, term, commit, context, ..Message::default() };
            heartbeat.set_msg_type(MessageType::MsgHeartbeat);
            self.raft.raft.msgs.push(heartbeat);
        }
    }

    /// Sets the longest lease that this member grants as the leader.
    pub(crate) fn set_lease_ms_max(&mut self, longest_ms: u64) {
        self.grants.lease_ms_max = longest_ms;
    }

    /// The lease duration that came with [`Self::last_lease_tick`], if the leader specified one.
    pub(crate) fn granted_lease_ms(&self) -> Option<u64> {
        let known =
            self.lease_responses.iter().filter(|(_, index, _)| *index <= self.applied_index());
        known.max_by_key(|(request_tick, ..)| *request_tick)?.2
    }

    /// Sets the interval between lease requests, in ticks. `None` turns them off.
    pub fn set_renewal_interval(&mut self, interval: Option<u64>) {
        self.renewal_interval = interval;
    }

    /// The tick of the last answered lease request whose commit index has been applied.
    pub fn last_lease_tick(&mut self) -> Option<u64> {
        let applied = self.applied_index();
        let known = self.lease_responses.iter().filter(|(_, index, _)| *index <= applied);
        let last = known.map(|(request_tick, ..)| *request_tick).max();
        self.lease_responses
            .retain(|(request_tick, ..)| last.is_none_or(|last| *request_tick >= last));
        last
    }

    /// Ignores lease requests from these members from now on.
    pub(crate) fn deny_leases(&mut self, member_ids: Vec<u64>) {
        self.denied_members = member_ids;
    }
}
