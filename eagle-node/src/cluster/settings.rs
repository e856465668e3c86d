//! The [settings of a failover group](crate::topology::GroupSettings), which take the same way as
//! its [users](super::sharing).
//!
//! ```text
//!   CONFIG SET, on the primary ─▶ a job ─▶ Raft ─▶ each node's cluster thread ─▶ its configuration
//! ```
//!
//! A node adopts them before it learns of its election, and at a start before it loads its data.

use std::{convert::Infallible, sync::Arc};

use crate::{
    config::{Config, group::is_of_group},
    shared::SharedState,
    topology::{GroupSettings, NodeId, Topology},
};

/// Keeps a node's configuration in step with the group's settings. The cluster thread owns it.
#[derive(Debug, Default)]
pub(super) struct SettingsSync {
    adopted: Arc<GroupSettings>,
}

impl SettingsSync {
    /// Copies the settings that have changed in the topology into the configuration.
    pub(super) fn adopt(&mut self, shared: &SharedState, topology: &Topology, me: NodeId) {
        let agreed = topology.settings();
        if Arc::ptr_eq(agreed, &self.adopted) {
            return;
        }
        let before = std::mem::replace(&mut self.adopted, Arc::clone(agreed));
        if before == *agreed {
            return;
        }
        let (config, mut pairs) = (shared.config().1, Vec::new());
        for (name, setting) in &agreed.directives {
            let known = before.directives.get(name).filter(|it| it.nodes.contains_key(&me));
            let Some(replaced) = setting.nodes.get(&me) else { continue };
            if known.is_some_and(|known| known.version == setting.version) {
                continue;
            }
            if !replaced.contains(&config.launch.configured.get(name).cloned()) {
                tracing::info!(
                    "This node's configuration has changed '{name}', so that counts here"
                );
            } else if name == "tiering" && shared.sync_positions.is_any_on_pmem() {
                tracing::warn!("The group's 'tiering' has no effect on persistent memory");
            } else if is_of_group(name.as_bytes()) {
                pairs.push((name.as_bytes(), setting.value.as_bytes()));
            }
        }
        let Ok(()) = shared.change_config(|current| {
            let mut changed = with_valid_changes(current, &pairs);
            changed.replica.source.clone_from(&agreed.source);
            Ok::<_, Infallible>(changed)
        });
    }
}

/// Some values are only valid together, and others not on this node.
fn with_valid_changes(config: &Config, pairs: &[(&[u8], &[u8])]) -> Config {
    config.with_changes(pairs, true).unwrap_or_else(|_| {
        pairs.iter().fold(config.clone(), |config, pair| {
            config.with_changes(&[*pair], true).unwrap_or_else(|error| {
                tracing::warn!("A setting of the group is not applied on this node: {error}");
                config
            })
        })
    })
}
