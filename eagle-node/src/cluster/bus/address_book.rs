//! Maps each node's announced address to the address where it actually listens.
//!
//! Clients may be able to reach an announced address that other nodes cannot. A node is then
//! contacted at the source address of its own connections.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use crate::cluster::NodeAddress;

/// Maximum number of entries. A node that changes its address leaves one behind.
const PLACES_MAX: usize = 4096;

/// Actual addresses by announced address. See the [module](self).
#[derive(Clone, Debug, Default)]
pub(crate) struct Places(Arc<Mutex<BTreeMap<NodeAddress, NodeAddress>>>);

impl Places {
    /// Records that a node with this announced address has connected from `from`, and listens on
    /// `port`.
    pub(crate) fn note(&self, announced: NodeAddress, from: IpAddr, port: u16) {
        let own = NodeAddress { host: from.to_canonical().to_string(), port };
        if port == 0 || announced.host.is_empty() {
            return;
        }
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if places.len() >= PLACES_MAX {
            places.clear();
        }
        places.insert(announced, own);
    }

    /// The actual address of the node that announces this one, if they differ.
    pub(crate) fn behind(&self, announced: &NodeAddress) -> Option<NodeAddress> {
        let places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        places.get(announced).filter(|own| *own != announced).cloned()
    }
}
