//! The settings of a failover group: the directives that `CONFIG SET` has changed on a primary, and
//! the server that the group follows.
//!
//! Such a change *replaces* the value that each node's configuration had at that time, until the
//! node announces another one: an operator has then changed its file. A node that joins later takes
//! the change if it has one of the replaced values.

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

/// Values of one directive in the configurations of nodes. `None` is the default.
type ConfiguredValues = BTreeSet<Option<String>>;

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
    /// Nodes announce that as no value.
    is_default: bool,
    /// The version of the topology before the change. A repetition of a value has another.
    pub version: u64,
    /// The values that it has replaced on any node.
    replaced: ConfiguredValues,
    /// The nodes on which it counts, while they have one of these values.
    pub nodes: BTreeMap<NodeId, ConfiguredValues>,
}

/// What holds for all nodes of a failover group.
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

    /// Changes directives for all nodes. `configured` is the primary's, which it may not have
    /// announced yet.
    pub(super) fn set_directives(
        &mut self,
        values: &DirectiveValues,
        defaults: &[String],
        configured: &DirectiveValues,
    ) -> Result<(), TopologyError> {
        if values.values().any(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(TopologyError::ValueTooLong);
        }
        let primary = self.failover_group().map(|group| group.primary);
        for (name, value) in values {
            let of = |values: &DirectiveValues| values.get(name).cloned();
            let earlier = self.settings.directives.get(name);
            let mut replaced = earlier.map(|it| it.replaced.clone()).unwrap_or_default();
            replaced.extend(self.node_settings().map(|(_, own)| of(&own.configured)));
            replaced.insert(of(configured));
            let possible_values = |node: &TopologyNode| match &node.addresses.settings {
                _ if Some(node.id) == primary => [of(configured)].into(),
                // It may not have announced a `CONFIG REWRITE` yet.
                Some(own) => [of(&own.configured), of(&own.current)].into(),
                None => replaced.clone(),
            };
            let nodes = self.nodes().map(|node| (node.id, possible_values(node))).collect();
            let (value, version) = (value.clone(), self.version);
            let setting = SharedSetting {
                value,
                is_default: defaults.contains(name),
                version,
                replaced,
                nodes,
            };
            Arc::make_mut(&mut self.settings).directives.insert(name.clone(), setting);
        }
        Ok(())
    }

    pub(super) fn set_source(&mut self, source: &str) -> Result<(), TopologyError> {
        if source.len() > VALUE_BYTES_MAX {
            return Err(TopologyError::ValueTooLong);
        }
        source.clone_into(&mut Arc::make_mut(&mut self.settings).source);
        Ok(())
    }

    /// Decides which settings count on a node that has just joined or announced itself. One that
    /// counts on no node ends.
    pub(super) fn review_settings(&mut self, id: NodeId, is_new: bool) {
        if self.settings.directives.is_empty() {
            return;
        }
        let own = self.nodes[&id].addresses.settings.as_deref();
        Arc::make_mut(&mut self.settings).directives.retain(|name, setting| {
            if is_new {
                setting.nodes.insert(id, setting.replaced.clone());
            }
            if let Some(value) = own.map(|own| own.configured.get(name).cloned())
                && let Some(possible) = setting.nodes.remove(&id)
                && (possible.contains(&value)
                    || value.as_ref().map_or(setting.is_default, |it| *it == setting.value))
            {
                setting.nodes.insert(id, [value].into());
            }
            setting.nodes.retain(|node, _| self.nodes.contains_key(node));
            !setting.nodes.is_empty()
        });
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
    fn a_setting_ends_on_each_node_whose_configuration_changes() {
        // That holds for a value that another node has too. The setting ends with the last node.
        let mut topology = two_nodes([20, 20]);
        let values = [("maxmemory".to_owned(), "80".to_owned())].into();
        let change =
            TopologyEntry::SetDirectives { values, defaults: vec![], configured: limit(20) };
        apply(&mut topology, [change, announces(1, 80, 80), announces(2, 20, 80)]);
        assert_eq!(topology.settings().directives["maxmemory"].nodes.len(), 2, "it has rewritten");
        apply(&mut topology, [announces(1, 20, 20)]);
        let nodes = &topology.settings().directives["maxmemory"].nodes;
        assert_eq!(Vec::from_iter(nodes.keys()), [&id(2)]);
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
