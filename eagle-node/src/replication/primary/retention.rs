//! How much of the stream the backlog retains.
//!
//! After a clean restart a node can do a partial resync if the backlog has everything written
//! meanwhile. Under load that is far more than the default `repl-backlog-size`. So a cluster node's
//! backlog grows while a member of its group (a primary with its replicas) is out of sync, and
//! shrinks when all are back. Replicas do the same, because one of them may be the primary by then.

use super::{ReplicaState, ReplicationSource};
use crate::config::Config;

/// The default `repl-backlog-size`. Any other size is used unchanged.
const DEFAULT_BACKLOG_BYTES: u64 = 1 << 20;
/// The size to which the backlog grows.
const EXTENDED_BACKLOG_BYTES: u64 = 256 << 20;
/// It takes at most this fraction of `maxmemory`, and of the memory that the process may use.
const MEMORY_DIVISOR: u64 = 10;

impl ReplicationSource {
    /// The current backlog size limit.
    pub(super) fn backlog_limit_bytes(&self, config: &Config) -> u64 {
        let is_member_absent = self.shared.cluster.view().is_some_and(|view| {
            let group = view.topology.group_of(view.me);
            group.is_some_and(|group| group.members().any(|node| !group.in_sync.contains(&node)))
        });
        if is_member_absent {
            self.extended_limit_bytes(config)
        } else {
            config.replica.backlog_bytes
        }
    }

    /// The first offset that a replica of the group has not acknowledged. What was sent after that
    /// is lost if the replica closes its link.
    pub(super) fn first_unacknowledged(&self, config: &Config) -> Option<u64> {
        let members = self.links.iter().filter(|link| {
            link.sync_request.handshake.node.is_some() && matches!(link.state, ReplicaState::Online)
        });
        // Index 0 is the applied offset, and 1 the offset synced to disk.
        let first = members.filter_map(|link| link.acked_offsets[0]).min()?;
        Some(first.max(self.backlog.end().saturating_sub(self.extended_limit_bytes(config))))
    }

    fn extended_limit_bytes(&self, config: &Config) -> u64 {
        if config.replica.backlog_bytes != DEFAULT_BACKLOG_BYTES {
            return config.replica.backlog_bytes;
        }
        let limits = [config.maxmemory, self.shared.host.usable_bytes];
        let limits = limits.into_iter().filter(|bytes| *bytes > 0);
        limits
            .map(|bytes| bytes / MEMORY_DIVISOR)
            .fold(EXTENDED_BACKLOG_BYTES, u64::min)
            .max(DEFAULT_BACKLOG_BYTES)
    }
}
