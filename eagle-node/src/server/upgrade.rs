//! The job of `UPGRADE FINALIZE`: raises the feature version, once no node is older.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use crate::{
    cluster::{ClusterChangeError, RpcError, driver::ClusterHandle, upgrade::request_releases},
    core::jobs::ClusterChange,
    release::FeatureVersion,
    shared::SharedState,
    topology::{NodeEndpoints, TopologyEntry},
};

/// Why the feature version was not raised. The text is the error reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum FinalizeError {
    #[error("ERR A replica has its primary's feature version: finalize there")]
    IsReplica,
    /// The addresses of the nodes that run an older release.
    #[error("ERR An older release runs on {}: upgrade it first", .0.join(", "))]
    OlderNodes(Vec<String>),
    #[error("ERR {}. Its release is unknown: start it, or remove it first", .0.reason)]
    Unreachable(RpcError),
    #[error("{0}")]
    Cluster(ClusterChangeError),
    #[error("ERR The upgrade was not finalized: {0}")]
    Io(io::Error),
}

/// Puts the newest feature version into effect, for the whole deployment.
pub(super) fn finalize(
    shared: &SharedState,
    cluster: Option<&ClusterHandle>,
) -> Result<(), FinalizeError> {
    let newest = FeatureVersion::NEWEST;
    if shared.features.version() == newest {
        return Ok(());
    }
    let mut older = Vec::new();
    for replica in &shared.replicas.status().1 {
        if replica.feature_version_max.is_some_and(|version| version < newest) {
            older.push(format!("{}:{}", replica.ip, replica.port));
        }
    }
    let Some((cluster, view)) = cluster.zip(shared.cluster.view()) else {
        if !shared.config().1.replica.primary.is_empty() {
            return Err(FinalizeError::IsReplica);
        }
        refuse_older(older)?;
        return shared.features.set(newest).map_err(FinalizeError::Io);
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(FinalizeError::Io)?;
    let others: Vec<_> = view.topology.nodes().filter(|node| node.id != view.me).cloned().collect();
    let releases = runtime.block_on(request_releases(&cluster.bus, &others));
    // A DNS lookup may hang.
    runtime.shutdown_background();
    for node in others {
        let release = releases[&node.id].clone().map_err(FinalizeError::Unreachable)?;
        if release.feature_version_max < newest {
            let NodeEndpoints { host, port, .. } = &node.addresses;
            older.push(format!("{host}:{port}"));
        }
    }
    refuse_older(older)?;
    let nodes = view.topology.nodes().map(|node| node.id).collect();
    let entry = TopologyEntry::FinalizeUpgrade { feature_version: newest, nodes };
    cluster.submit_change(ClusterChange::Propose(entry)).map_err(FinalizeError::Cluster)?;
    await_public_keys(shared);
    Ok(())
}

/// Lets the members announce their keys, so that the operator can go on to change a password or the
/// secret. The upgrade is finalized even if one is late.
fn await_public_keys(shared: &SharedState) {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let start = Instant::now();
    while start.elapsed() < TIMEOUT
        && shared.cluster.view().is_some_and(|view| !view.topology.has_all_public_keys())
    {
        thread::sleep(TIMEOUT / 100);
    }
}

fn refuse_older(mut addresses: Vec<String>) -> Result<(), FinalizeError> {
    // A member may also be a replica of this node.
    addresses.sort();
    addresses.dedup();
    if addresses.is_empty() { Ok(()) } else { Err(FinalizeError::OlderNodes(addresses)) }
}
