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
const ENTRIES_MAX: usize = 4096;

/// Actual addresses by announced address. See the [module](self).
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook(Arc<Mutex<BTreeMap<NodeAddress, NodeAddress>>>);

impl AddressBook {
    /// Records that a node with this announced address has connected from `from`, and listens on
    /// `port`.
    pub(crate) fn record(&self, announced: NodeAddress, from: IpAddr, port: u16) {
        let actual = NodeAddress { host: from.to_canonical().to_string(), port };
        if port == 0 || announced.host.is_empty() {
            return;
        }
        let mut addresses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if addresses.len() >= ENTRIES_MAX {
            addresses.clear();
        }
        addresses.insert(announced, actual);
    }

    /// The actual address of the node that announces this one, if they differ.
    pub(crate) fn actual_address(&self, announced: &NodeAddress) -> Option<NodeAddress> {
        let addresses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        addresses.get(announced).filter(|actual| *actual != announced).cloned()
    }
}
