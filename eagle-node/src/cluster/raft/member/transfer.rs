//! Transfers of the Raft leadership: on request, and away from a slow disk.
//!
//! A leader grants no lease while it waits for its disk, so a slow one would stop all primaries.
//! After two slow writes in a row, it *offers* the leadership to a voter. That voter has written
//! the same entries, and declines if its own disk was slow too. So the leadership stays where it is
//! if all disks are slow.
//!
//! An offer is a `MsgTimeoutNow` with a context. 0.3.0 ignores the context, and always accepts.

use raft::eraftpb::{Message, MessageType};

use super::RaftMember;

/// A write is slow if it takes a tenth of a lease, and at least this long. A new leader delays
/// failovers, so the ordinary jitter of a disk must not cause one.
const SLOW_WRITE_MS_MIN: u64 = 200;
/// For this many ticks after an offer, a member neither repeats it nor accepts one. The leader
/// drops proposals while it waits for a voter that declines.
const HOLD_DOWN_TICKS: u64 = 600;
const OFFER_CONTEXT: &[u8] = b"slow disk";

/// The speed of a member's disk, and the offers that it has caused.
#[derive(Debug, Default)]
pub(super) struct SlowDiskState {
    /// The number of consecutive slow writes.
    slow_writes: u64,
    is_offer_due: bool,
    /// The transfer in progress is an offer.
    is_offering: bool,
    /// The voters that have got an offer during the hold-down, and the tick at which that ends.
    offered_to: Vec<u64>,
    hold_down_until: u64,
}

impl RaftMember {
    /// Transfers leadership if this member is the leader. With `None`, picks the voter with the
    /// longest log. Returns false if no other voter could lead.
    pub fn transfer_leadership(&mut self, to: Option<u64>) -> bool {
        let to = to.or_else(|| self.best_successor(&[]));
        if let Some(to) = to
            && self.is_leader()
        {
            if std::mem::take(&mut self.disk.is_offering) {
                self.raft.raft.abort_leader_transfer();
            }
            self.raft.transfer_leader(to);
        }
        to.is_some()
    }

    fn best_successor(&self, excluded: &[u64]) -> Option<u64> {
        let voters = self.conf_state().voters.iter().copied();
        voters
            .filter(|id| *id != self.id() && self.is_reachable(*id) && !excluded.contains(id))
            .max_by_key(|id| self.matched_index(*id))
    }

    /// Records how long a write of the member's state has taken.
    pub(crate) fn record_write_time(&mut self, elapsed_ms: u64) {
        let is_slow = elapsed_ms > SLOW_WRITE_MS_MIN.max(self.grants.lease_ms_max / 10);
        self.disk.slow_writes = if is_slow { self.disk.slow_writes + 1 } else { 0 };
        self.disk.is_offer_due = self.disk.slow_writes >= 2;
    }

    /// Offers the leadership to the next voter, if the last write calls for that.
    pub(super) fn offer_leadership_if_slow(&mut self) {
        if !std::mem::take(&mut self.disk.is_offer_due)
            || !self.is_leader()
            || self.raft.raft.lead_transferee.is_some()
        {
            return;
        }
        if self.now_tick >= self.disk.hold_down_until {
            self.disk.offered_to.clear();
        }
        let Some(to) = self.best_successor(&self.disk.offered_to) else { return };
        tracing::warn!("The disk of this node is slow. It offers the leadership to {to:016x}");
        self.disk.offered_to.push(to);
        self.disk.hold_down_until = self.now_tick + HOLD_DOWN_TICKS;
        self.disk.is_offering = true;
        self.raft.transfer_leader(to);
    }

    /// Marks an outgoing message if it is an offer.
    pub(super) fn mark_offer(&self, message: &mut Message) {
        if self.disk.is_offering && message.get_msg_type() == MessageType::MsgTimeoutNow {
            message.context = OFFER_CONTEXT.to_vec().into();
        }
    }

    /// Whether a `MsgTimeoutNow` is an offer that this member declines.
    pub(super) fn declines_offer(&self, message: &Message) -> bool {
        message.get_context() == OFFER_CONTEXT
            && (self.disk.slow_writes > 0 || self.now_tick < self.disk.hold_down_until)
    }
}
