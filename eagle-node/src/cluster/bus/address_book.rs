//! Places remember where nodes listen, by the places that these announce.
//!
//! An announced address may be one that clients reach and other nodes do not. Then a node is found
//! where its own connections come from.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use crate::cluster::NodeAddress;

/// Places at most. A node that changes its place leaves one behind.
const PLACES_MAX: usize = 4096;

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(crate) struct Places(Arc<Mutex<BTreeMap<NodeAddress, NodeAddress>>>);

impl Places {
    /// A node that announces a place has connected from this address, and listens on this port.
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

    /// Where the node that announces a place listens, if that is another.
    pub(crate) fn behind(&self, announced: &NodeAddress) -> Option<NodeAddress> {
        let places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        places.get(announced).filter(|own| *own != announced).cloned()
    }
}
