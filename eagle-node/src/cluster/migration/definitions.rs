//! Function libraries and search index definitions in a slot migration: the target needs them as
//! well as the keys.
//!
//! As in Redis, each primary has its own libraries, so the source sends them to the target. Index
//! definitions are the same on all nodes, because they are in the topology (the cluster's nodes,
//! slots and roles, replicated by Raft).

use std::sync::Arc;

use eagle_resp::RespValue;

use super::{SlotMigrator, error::MigrationError};
use crate::{
    client::connection::ServerConnection,
    script::library::LibrarySet,
    shared::cluster::ClusterView,
    topology::{IndexDefinitions, NodeId, TopologyEntry},
};

impl SlotMigrator {
    /// Sends this node's libraries to a migration target, unless they equal those `sent` before.
    ///
    /// # Errors
    /// The target does not respond, or has another version of a library.
    pub(crate) fn send_libraries(
        &self,
        to: NodeId,
        sent: &mut Arc<LibrarySet>,
    ) -> Result<(), MigrationError> {
        let libraries = self.shared.libraries.load().clone();
        if libraries.iter().eq(sent.iter()) {
            return Ok(());
        }
        let view = self.shared.cluster.view().ok_or(MigrationError::NoCluster)?;
        let (mut target, _) = self.connect_to(&view, to)?;
        load_libraries(&mut target, &libraries, sent)?;
        *sent = libraries;
        Ok(())
    }

    /// Proposes this node's index definitions to a cluster that never had any. They come from an
    /// import, from its time as a standalone server, or from its previous cluster.
    pub(super) fn propose_definitions(&self, view: &ClusterView) {
        if view.topology.definitions().version() > 0
            || view.raft.leader.is_none()
            || self.shared.loading.is_importing_files()
        {
            return;
        }
        let commands =
            IndexDefinitions::encode_commands(&self.shared.index_definitions.load().commands());
        // After a failure, the caller retries.
        if !commands.is_empty()
            && (self.propose)(TopologyEntry::SetDefinitions { base_version: 0, commands }).is_ok()
        {
            tracing::info!("The search indexes of this node are now those of its cluster");
        }
    }
}

/// Loads the libraries that the target lacks. It replaces only versions that were `sent` to it.
fn load_libraries(
    target: &mut ServerConnection,
    libraries: &LibrarySet,
    sent: &LibrarySet,
) -> Result<(), MigrationError> {
    let listed = target.call(&[b"FUNCTION", b"LIST", b"WITHCODE"])?;
    for library in libraries.iter() {
        let name = &library.name;
        match source_of(&listed, name) {
            Some(source) if source == library.source => continue,
            Some(source) if !sent.iter().any(|it| source == it.source) => {
                return Err(MigrationError::LibraryDiffers { name: name.to_string() });
            }
            _ => {}
        }
        let reply = target.call(&[b"FUNCTION", b"LOAD", b"REPLACE", &library.source])?;
        let RespValue::Error(line) = reply else { continue };
        let line = String::from_utf8_lossy(&line);
        if !["ERR", "NOPERM", "NOAUTH"].iter().any(|code| line.starts_with(code)) {
            return Err(MigrationError::LibraryRejected { reply: line.into_owned() });
        }
        // A retry would not help: a function name is taken, or the user may not load functions.
        tracing::warn!("The target of a migration refuses the library '{name}': {line}");
    }
    Ok(())
}

/// The code of a library in a reply of `FUNCTION LIST WITHCODE`.
fn source_of<'r>(listed: &'r RespValue, name: &str) -> Option<&'r [u8]> {
    let RespValue::Array(libraries) = listed else { return None };
    libraries.iter().find_map(|library| {
        let RespValue::Array(fields) = library else { return None };
        let [_, RespValue::Bulk(known), .., RespValue::Bulk(source)] = &fields[..] else {
            return None;
        };
        (known == name.as_bytes()).then_some(&source[..])
    })
}
