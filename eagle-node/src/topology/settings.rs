//! The settings of a failover group: the directives that `CONFIG SET` has changed on a primary, and
//! the server that the group follows.
//!
//! Such a change *replaces* the values that the nodes' configurations had at that time. A node
//! whose configuration has any other value keeps that, because an operator has changed it since. So
//! a node needs no record of its earlier files, and one with an empty folder decides as its
//! predecessor did.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{NodeId, Topology, TopologyError, TopologyNode};

/// The longest value of a shared directive, in bytes.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// The values of the group's directives by name, except those that have their defaults.
pub type DirectiveValues = BTreeMap<String, String>;

/// What a node announces of the group's directives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    /// What its file, variables and flags would set at a start.
    pub configured: DirectiveValues,
    /// What is in effect.
    pub current: DirectiveValues,
}

/// A directive that was changed for the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSetting {
    /// Its value.
    pub value: String,
    /// The version of the topology before the change. A repetition of a value has another.
    pub version: u64,
    /// The configured values that it replaces. `None` is the default.
    pub replaced: BTreeSet<Option<String>>,
}

/// See the [module](self).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSettings {
    /// By the name of the directive.
    pub directives: BTreeMap<String, SharedSetting>,
    /// The host and the port of the server that the group follows, or empty.
    pub source: String,
}

impl GroupSettings {
    pub(super) fn are_empty(&self) -> bool {
        self.directives.is_empty() && self.source.is_empty()
    }
}

impl NodeSettings {
    /// The size beyond which it evicts keys as a primary, if it ever does.
    fn eviction_limit(&self) -> Option<u64> {
        // By default there is no limit, and no policy. With tiering, keys move to the disk instead.
        let values = &self.current;
        let evicts = values.contains_key("maxmemory-policy") && !values.contains_key("tiering");
        values.get("maxmemory").filter(|_| evicts)?.parse().ok()
    }
}

impl Topology {
    /// The settings of the failover group.
    #[must_use]
    pub fn settings(&self) -> &Arc<GroupSettings> {
        &self.settings
    }

    fn node_settings(&self) -> impl Iterator<Item = (NodeId, &NodeSettings)> {
        self.nodes().filter_map(|node| Some((node.id, node.addresses.settings.as_deref()?)))
    }

    fn configured_values(&self, name: &str) -> BTreeSet<Option<String>> {
        self.node_settings().map(|(_, own)| own.configured.get(name).cloned()).collect()
    }

    /// Changes directives for all nodes. `configured` is the proposer's, which it may not have
    /// announced yet.
    pub(super) fn set_directives(
        &mut self,
        values: &DirectiveValues,
        configured: &DirectiveValues,
    ) -> Result<(), TopologyError> {
        if values.values().any(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(TopologyError::ValueTooLong);
        }
        for (name, value) in values {
            let mut replaced = self.configured_values(name);
            replaced.insert(configured.get(name).cloned());
            let setting = SharedSetting { value: value.clone(), version: self.version, replaced };
            Arc::make_mut(&mut self.settings).directives.insert(name.clone(), setting);
        }
        Ok(())
    }

    pub(super) fn set_source(&mut self, source: &str) {
        source.clone_into(&mut Arc::make_mut(&mut self.settings).source);
    }

    /// Forgets the replaced values that this earlier record of a node was the last to have. If an
    /// operator configures one of them again, that is a change too.
    pub(super) fn forget_replaced_values(&mut self, earlier: &TopologyNode) {
        let Some(earlier) = &earlier.addresses.settings else { return };
        for name in Vec::from_iter(self.settings.directives.keys().cloned()) {
            let value = earlier.configured.get(&name).cloned();
            if self.configured_values(&name).contains(&value) {
                continue;
            }
            let directives = &mut Arc::make_mut(&mut self.settings).directives;
            let replaced = &mut directives.get_mut(&name).expect("it was listed").replaced;
            replaced.remove(&value);
            if replaced.is_empty() {
                directives.remove(&name);
            }
        }
    }

    /// The nodes that would evict keys which the primary keeps, if they took over this many bytes.
    #[must_use]
    pub fn nodes_that_would_evict(&self, primary: NodeId, used_bytes: u64) -> Vec<NodeId> {
        let own = self.node_settings().find(|(node, _)| *node == primary);
        let own_limit = own.and_then(|(_, own)| own.eviction_limit()).unwrap_or(u64::MAX);
        let is_lower = |limit| limit < used_bytes.min(own_limit);
        let evicting =
            self.node_settings().filter(|it| it.1.eviction_limit().is_some_and(is_lower));
        evicting.map(|(node, _)| node).collect()
    }

    /// A sentence for each directive of the group whose value differs between nodes with data.
    #[must_use]
    pub fn setting_warnings(&self) -> Vec<String> {
        let has_data = |node| self.node(node).is_some_and(|node| !node.addresses.is_witness);
        let nodes = Vec::from_iter(self.node_settings().filter(|(node, _)| has_data(*node)));
        let names = BTreeSet::from_iter(nodes.iter().flat_map(|(_, own)| own.current.keys()));
        let warning = |name: &String| {
            let mut by_value: BTreeMap<Option<&String>, String> = BTreeMap::new();
            for (node, own) in &nodes {
                let ids = by_value.entry(own.current.get(name)).or_default();
                *ids += &format!(" {:.8}", node.to_string());
            }
            let parts = Vec::from_iter(by_value.iter().map(|(value, ids)| match value {
                Some(value) => format!("'{value}' on{ids}"),
                None => format!("the default on{ids}"),
            }));
            (parts.len() > 1).then(|| {
                format!("'{name}' is {}. Set it on the primary for all nodes", parts.join(", and "))
            })
        };
        names.into_iter().filter_map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        release::FeatureVersion,
        topology::{
            NodeEndpoints, SlotSet, TopologyEntry,
            tests::{apply, id, joins},
        },
    };

    fn limit(bytes: u64) -> DirectiveValues {
        let policy = ("maxmemory-policy".to_owned(), "allkeys-lru".to_owned());
        [("maxmemory".to_owned(), bytes.to_string()), policy].into()
    }

    fn announces(number: u8, configured: u64, current: u64) -> TopologyEntry {
        let own = NodeSettings { configured: limit(configured), current: limit(current) };
        let addresses = NodeEndpoints { settings: Some(own.into()), ..NodeEndpoints::default() };
        let node = TopologyNode { id: id(number), incarnation: 1, addresses };
        TopologyEntry::NodeAddress { node }
    }

    fn two_nodes(limits: [u64; 2]) -> Topology {
        let mut topology = Topology::new(FeatureVersion::NEWEST);
        apply(&mut topology, [1, 2].map(|number| joins(number, SlotSet::default())));
        apply(&mut topology, [announces(1, 20, limits[0]), announces(2, 20, limits[1])]);
        topology
    }

    #[test]
    fn a_setting_ends_when_no_configuration_has_the_value_that_it_replaces() {
        // The files change from 20 to 100, one after the other. A return to 20 must not revive 80.
        let mut topology = two_nodes([20, 20]);
        let values = [("maxmemory".to_owned(), "80".to_owned())].into();
        let change = TopologyEntry::SetDirectives { values, configured: limit(20) };
        apply(&mut topology, [change, announces(1, 100, 100)]);
        let replaced = &topology.settings().directives["maxmemory"].replaced;
        assert_eq!(*replaced, [Some("20".to_owned())].into());
        apply(&mut topology, [announces(2, 100, 100)]);
        assert!(topology.settings().are_empty());
    }

    #[test]
    fn only_a_lower_limit_that_the_data_exceeds_prevents_a_handover() {
        // A full cache may hand over to a node with the same limit.
        for (limits, used, evicts) in
            [([80, 20], 50, true), ([80, 20], 10, false), ([20, 20], 21, false)]
        {
            let topology = two_nodes(limits);
            let expected = Vec::from_iter(evicts.then_some(id(2)));
            assert_eq!(topology.nodes_that_would_evict(id(1), used), expected);
            assert_eq!(topology.setting_warnings().len(), usize::from(limits[0] != limits[1]));
        }
    }
}
