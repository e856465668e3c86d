//! Keeps a replica from showing new data to a revoked login.
//!
//! The shared users reach a replica through Raft, and the data through the stream. The first can be
//! stuck, by a full disk or a closed cluster port, while the second flows. So a primary puts a
//! *barrier* before the first write after a change of users, and a replica applies nothing after
//! that until it has the change. Meanwhile it is like any stalled replica.

use std::{thread, time::Duration};

use eagle_resp::{encode, number};

use crate::{
    client::connection::STOP_POLL_INTERVAL,
    os::clock::NodeClock,
    shared::{SharedState, cluster::USER_CONFIRMATION_US},
};

/// The barrier for a version of the users. Other servers take it for a plain `REPLCONF GETACK *`.
pub(super) fn encode_barrier(version: u64) -> Vec<u8> {
    encode(&[b"REPLCONF", b"GETACK", version.to_string().as_bytes()])
}

/// The version, if these arguments of `REPLCONF` are a barrier.
pub(super) fn decode_barrier(option: Option<&[u8]>, value: Option<&[u8]>) -> Option<u64> {
    value.filter(|_| option == Some(b"GETACK")).and_then(number::parse_u64)
}

/// Waits until the node has this version of the users, or all changes that are committed now. Only
/// the latter ends the wait for a full sync, or for a version from before `cluster recover`.
/// Returns false if `is_stopped` has ended it.
pub(super) fn wait_for_users(
    shared: &SharedState,
    clock: NodeClock,
    version: Option<u64>,
    is_stopped: impl Fn() -> bool,
) -> bool {
    let (cluster, start_us, mut has_warned) = (&shared.cluster, clock.mono_us(), false);
    while version.is_none_or(|version| cluster.users_version() < version)
        && !cluster.are_users_confirmed(start_us + USER_CONFIRMATION_US)
    {
        if is_stopped() {
            return false;
        }
        let waited = Duration::from_micros(clock.mono_us() - start_us);
        if waited.as_secs() >= 2 && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("Replication waits until this node has caught up with the shared users");
        }
        thread::park_timeout((waited / 8).min(STOP_POLL_INTERVAL) + Duration::from_micros(200));
    }
    true
}
