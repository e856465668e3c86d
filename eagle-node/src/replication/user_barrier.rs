//! Keeps a replica from showing new data to a revoked login.
//!
//! The shared users reach a replica through Raft, and the data through the stream. The first can be
//! stuck, by a full disk or a closed cluster port, while the second flows. So a primary puts a
//! *barrier* before the first write after a change of users, and a replica applies nothing after
//! that until it has the change. Meanwhile it is like any stalled replica.

use std::time::Duration;

use eagle_resp::{encode, number};

use crate::{
    client::connection::STOP_POLL_INTERVAL,
    shared::cluster::{ClusterState, USER_CONFIRMATION_US},
};

/// The barrier for a version of the users. Other servers take it for a plain `REPLCONF GETACK *`.
pub(super) fn encode_barrier(version: u64) -> Vec<u8> {
    encode(&[b"REPLCONF", b"GETACK", version.to_string().as_bytes()])
}

/// The version, if this request is a barrier.
#[inline]
pub(super) fn decode_barrier(request: &[u8]) -> Option<u64> {
    let rest = request.strip_prefix(b"*3\r\n$8\r\nREPLCONF\r\n$6\r\nGETACK\r\n")?;
    number::parse_u64(rest.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?)
}

/// A replica's wait for the users. The times are in monotonic microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct UserWait {
    /// `None` before a full sync, whose snapshot replaces the barriers before it.
    pub(super) version: Option<u64>,
    pub(super) start_us: u64,
}

impl UserWait {
    /// After this time the link is closed, so that the replica does not pass for a current one.
    pub(super) const LINK_TIMEOUT_US: u64 = 2_000_000;

    /// When to ask again. `None` once the node has the version, or all changes that were committed
    /// at the start. Only the latter ends the wait for a version from before `cluster recover`.
    pub(super) fn poll(self, cluster: &ClusterState, now_us: u64) -> Option<Duration> {
        let is_over = self.version.is_some_and(|version| cluster.users_version() >= version)
            || cluster.are_users_confirmed(self.start_us + USER_CONFIRMATION_US);
        let pause = Duration::from_micros(now_us - self.start_us) / 8;
        (!is_over).then(|| pause.clamp(Duration::from_millis(1), STOP_POLL_INTERVAL))
    }
}
