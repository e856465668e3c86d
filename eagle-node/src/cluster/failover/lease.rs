//! Primary leases. A primary asks the Raft leader whether it is still the primary of its group (a
//! primary with its replicas), and may serve for the granted duration, counted from when it sent
//! the request.
//!
//! The request is a Raft ReadIndex, whose context comes back with the response:
//!
//! ```text
//!  the primary writes:  start | tick | serial       the leader appends:  milliseconds | its serial
//! ```
//!
//! The leader grants half of its `cluster-node-timeout`, and at most half of the timeout that the
//! primary has announced in the topology (the state that Raft replicates), so a later leader knows
//! how long it must wait. Older releases write no serial and append nothing.

use std::collections::{BTreeMap, VecDeque};

/// Minimum duration of a tick.
pub(crate) const TICK_MS: u64 = 100;
/// Number of ticks whose timestamps are remembered.
const REQUEST_TIMES_MAX: usize = 600;

/// Ticks after which a lease has certainly ended, with a margin for clock drift.
pub(crate) fn ticks_to_outlast(lease_ms: u64) -> u64 {
    (lease_ms + lease_ms / 4).div_ceil(TICK_MS)
}

/// A lease request, as encoded in the ReadIndex context.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseRequest {
    /// Distinguishes this start of the Raft member (a node's process) from others.
    pub(crate) start_id: u64,
    pub(crate) tick: u64,
    /// Distinguishes requests within one tick.
    pub(crate) serial: u64,
}

impl LeaseRequest {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.start_id, self.tick, self.serial].map(u64::to_le_bytes).concat()
    }

    /// Also returns the duration that the leader has granted, in milliseconds.
    pub(crate) fn decode(context: &[u8]) -> Option<(Self, Option<u64>)> {
        let number = |at: usize| context.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
        let (start_id, tick, serial) = (number(0)?, number(1)?, number(2).unwrap_or_default());
        Some((Self { start_id, tick, serial }, number(3).filter(|ms| *ms > 0)))
    }
}

/// The leader's side of leases.
#[derive(Debug, Default)]
pub(crate) struct LeaseGrants {
    /// The longest lease that this member grants. 0 if unspecified.
    pub(crate) lease_ms_max: u64,
    /// The last request of each member.
    last_requests: BTreeMap<u64, LeaseRequest>,
    serial: u64,
}

impl LeaseGrants {
    /// Returns the context with which the leader confirms a request, or `None` if the request is
    /// not newer than the last one. `bound_ms` is the longest lease that the member has announced,
    /// or 0.
    ///
    /// Raft matches confirmations to requests by their context alone. If a context came twice, late
    /// confirmations of the first would release the second, and all requests before it, although
    /// the leader may have been deposed since.
    pub(crate) fn grant(&mut self, member: u64, context: &[u8], bound_ms: u64) -> Option<Vec<u8>> {
        let (request, _) = LeaseRequest::decode(context)?;
        let is_duplicate = self.last_requests.get(&member).is_some_and(|last| {
            last.start_id == request.start_id
                && (request.tick, request.serial) <= (last.tick, last.serial)
        });
        if is_duplicate {
            return None;
        }
        self.last_requests.insert(member, request);
        self.serial += 1;
        let lease_ms =
            if bound_ms > 0 { self.lease_ms_max.min(bound_ms) } else { self.lease_ms_max };
        Some([request.encode(), [lease_ms, self.serial].map(u64::to_le_bytes).concat()].concat())
    }
}

/// The lease of a primary.
#[derive(Debug, Default)]
pub struct PrimaryLease {
    /// Each tick with a timestamp from before its request was sent, in monotonic microseconds.
    request_times: VecDeque<(u64, u64)>,
    lease_start_us: u64,
}

impl PrimaryLease {
    /// Records that this tick's request, if any, is sent no earlier than `now_us`.
    pub fn record_request_time(&mut self, tick: u64, now_us: u64) {
        // A node that joins another cluster restarts its tick count.
        if self.request_times.back().is_some_and(|(last, _)| *last > tick) {
            self.request_times.clear();
        }
        self.request_times.push_back((tick, now_us));
        if self.request_times.len() > REQUEST_TIMES_MAX {
            self.request_times.pop_front();
        }
    }

    /// Renews the lease, given the tick of the last answered request. Returns the start of the
    /// lease, or 0 if no request was answered.
    pub fn renew(&mut self, answered_tick: Option<u64>) -> u64 {
        let request_time_us = answered_tick.and_then(|tick| self.request_time_us(tick));
        self.lease_start_us = request_time_us.unwrap_or(self.lease_start_us);
        self.lease_start_us
    }

    /// The time recorded for a tick, unless that is long ago.
    pub(crate) fn request_time_us(&self, tick: u64) -> Option<u64> {
        self.request_times.iter().find(|(known, _)| *known == tick).map(|(_, us)| *us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_granted_once_and_within_the_bound_of_its_member() {
        // A request from an older release has no serial.
        let mut grants = LeaseGrants { lease_ms_max: 2_500, ..LeaseGrants::default() };
        let mut grant = |context: &[u8], bound_ms| {
            LeaseRequest::decode(&grants.grant(1, context, bound_ms)?).map(|(_, ms)| ms)
        };
        let request = |tick, serial| LeaseRequest { start_id: 9, tick, serial }.encode();
        assert_eq!(grant(&request(5, 1), 7_500), Some(Some(2_500)));
        assert_eq!([grant(&request(5, 1), 0), grant(&request(4, 0), 0)], [None, None]);
        assert_eq!(grant(&request(5, 2), 500), Some(Some(500)));
        assert_eq!(grant(&request(6, 0)[..16], 0), Some(Some(2_500)));
    }

    #[test]
    fn a_lease_starts_at_its_request_and_ignores_requests_before_a_join() {
        // Both clusters have used the same tick for a request.
        let mut lease = PrimaryLease::default();
        (1..=30).for_each(|tick| lease.record_request_time(tick, tick * 1_000));
        assert_eq!(lease.renew(Some(20)), 20_000);
        (1..=3).for_each(|tick| lease.record_request_time(tick, 50_000 + tick * 1_000));
        assert_eq!(lease.renew(Some(2)), 52_000);
        assert_eq!(lease.renew(None), 52_000, "no later answer");
    }
}
