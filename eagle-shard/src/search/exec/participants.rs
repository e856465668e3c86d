//! The shards that a search coordinator queries, on this node and on others.
//!
//! The *coordinator* runs a search for a client, and merges the shards' responses. A *core* is a
//! thread that owns one shard. A *round* is one set of requests with their responses.

use super::shard_request::{SearchRound, ShardRequest};
use crate::call::DbId;

/// The address of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardAddress {
    /// A node of the cluster. 0 is the client's node.
    pub node: u16,
    /// A core of that node.
    pub core: u16,
}

/// Stands for all cores of a node.
const ALL_CORES: u16 = u16::MAX;

impl ShardAddress {
    /// A shard of the client's node.
    #[must_use]
    pub fn local(core: u16) -> Self {
        Self { node: 0, core }
    }

    /// All shards of another node.
    #[must_use]
    pub fn all_of_node(node: u16) -> Self {
        Self { node, core: ALL_CORES }
    }

    /// Whether it is on the client's node.
    #[must_use]
    pub fn is_local(self) -> bool {
        self.node == 0
    }
}

/// The shards that a coordinator sends its requests to.
#[derive(Clone, Debug)]
pub struct SearchTargets {
    /// All shards.
    pub shards: Vec<ShardAddress>,
    /// The number of cores of the client's node.
    pub cores: u16,
    /// The client's core.
    pub own_core: u16,
    /// The client's database. Search indexes ignore it.
    pub db: DbId,
    /// Whether all nodes that a key may move to can fetch documents by reference.
    pub all_can_fetch: bool,
}

impl SearchTargets {
    /// The shards of a standalone node, for a client of its first core.
    pub(crate) fn standalone(cores: u16, db: DbId) -> Self {
        let shards = (0..cores).map(ShardAddress::local).collect();
        Self { shards, cores, own_core: 0, db, all_can_fetch: true }
    }

    /// Addresses the same request to all shards.
    pub(super) fn broadcast(&self, request: &ShardRequest) -> SearchRound {
        self.shards.iter().map(|address| (*address, request.clone())).collect()
    }

    /// Whether there are several shards.
    pub(crate) fn is_multi_shard(&self) -> bool {
        self.shards.len() > 1 || self.has_remote_nodes()
    }

    /// Whether any shard is on another node.
    pub(crate) fn has_remote_nodes(&self) -> bool {
        self.shards.iter().any(|shard| !shard.is_local())
    }
}

/// A response from a shard.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedResponse<'a> {
    /// The index of its request in the last round.
    pub request: usize,
    /// The shard that responded.
    pub shard: ShardAddress,
    /// The encoded response.
    pub response: &'a [u8],
}
