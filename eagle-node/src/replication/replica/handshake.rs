//! The requests with which a replica introduces itself to its primary, before `PSYNC`.

use eagle_shard::types::TYPES;

use super::{error::LinkError, link_machine::PrimaryHandshake, role::LinkContext};
use crate::{
    client::connection::{ConnectionError, ServerConnection},
    config::{Config, PoolMode},
    core::replication::TYPE_CAPABILITY,
    release::FeatureVersion,
    replication::rewind::RewindRequest,
    shared::{
        SharedState,
        cluster::ClusterView,
        replication::data_set::{DataSetId, DataSetRecord},
    },
    topology::NodeId,
};

/// The version that the node reports, since it reads everything that Valkey 9.0 writes. Valkey only
/// sends expiring hash fields to replicas that report 9 or later.
const REPORTED_VERSION: &[u8] = b"9.0.0";

/// Authenticates and announces this replica's capabilities. Returns the primary's data set, if it
/// is an EagleDB.
pub(super) fn introduce(
    connection: &mut ServerConnection,
    config: &Config,
    context: &LinkContext,
    primary: &str,
) -> Result<Option<DataSetRecord>, LinkError> {
    let shared = &context.shared;
    let target = shared.cluster.view().and_then(|view| member_at(&view, primary));
    connection.authenticate(config, target.and_then(|node| shared.cluster.login_password(node)))?;
    let uses_tls = config.replica.uses_tls && config.tls.port != 0;
    let port = match config.replica.announced_port {
        0 if uses_tls => config.tls.port,
        0 => config.port,
        announced => announced,
    };
    // Errors are ignored, because servers may not know these options.
    connection.call_for_line(&[b"REPLCONF", b"listening-port", port.to_string().as_bytes()])?;
    if !config.replica.announced_ip.is_empty() {
        let ip = config.replica.announced_ip.as_bytes();
        let reply = connection.call_for_line(&[b"REPLCONF", b"ip-address", ip])?;
        if !reply.starts_with('+') {
            tracing::warn!("{primary} replied '{reply}' to replica-announce-ip");
        }
    }
    let types: Vec<_> = TYPES.iter().map(|it| format!("{TYPE_CAPABILITY}{}", it.name())).collect();
    let mut request: Vec<&[u8]> = vec![b"REPLCONF"];
    for name in ["eof", "psync2", "eagledb"].into_iter().chain(types.iter().map(String::as_str)) {
        request.extend([b"capa", name.as_bytes()]);
    }
    connection.call_for_line(&request)?;
    if config.cluster.has_control_plane() && config.pool != PoolMode::None && !context.is_for_source
    {
        connection.call_for_line(&[b"REPLCONF", b"capa", b"eagle-fsync"])?;
    }
    connection.call_for_line(&[b"REPLCONF", b"version", REPORTED_VERSION])?;
    let version = request_feature_version(connection)?;
    if context.is_for_source {
        return Ok(None);
    }
    if let Some(version) = version.filter(|_| !config.cluster.has_control_plane()) {
        // The primary withholds the data types that an older replica lacks.
        shared.features.adopt(version.min(FeatureVersion::NEWEST));
    }
    if let Some(view) = shared.cluster.view()
        && let Some(group) = view.topology.group_of(view.me)
    {
        let member = format!("{} {}", view.me, group.primary_epoch);
        let reply = connection.call_for_line(&[b"REPLCONF", b"eagle-node", member.as_bytes()])?;
        // Another server may have the primary's address now. One that ignores this option would
        // replace the group's data with its own.
        if !reply.starts_with('+') {
            return Err(ConnectionError::UnexpectedReply { reply }.into());
        }
    }
    version.map(|_| request_data_set(connection, config)).transpose()
}

/// A member replicates only its own deployment, because its topology may be a copy.
fn request_data_set(
    connection: &mut ServerConnection,
    config: &Config,
) -> Result<DataSetRecord, LinkError> {
    let name =
        if config.cluster.has_control_plane() { &config.cluster.deployment_name } else { "" };
    let reply = connection.call_for_line(&[b"REPLCONF", b"eagle-data-set", name.as_bytes()])?;
    if reply.starts_with("-NOMASTERLINK") {
        return Err(ConnectionError::UnexpectedReply { reply }.into());
    }
    let id = reply.strip_prefix('+').and_then(|id| id.parse().ok()).unwrap_or(DataSetId::UNKNOWN);
    let url = &config.backup.url;
    // Earlier releases reply with an error.
    let has_same_url = !url.is_empty()
        && connection.call_for_line(&[b"REPLCONF", b"eagle-backup", url.as_bytes()])? == ":1";
    Ok(DataSetRecord {
        primary_url: has_same_url.then(|| url.clone()),
        ..DataSetRecord::inherited(id, url)
    })
}

/// Returns the primary's feature version, if it is an EagleDB.
fn request_feature_version(
    connection: &mut ServerConnection,
) -> Result<Option<FeatureVersion>, LinkError> {
    let newest = FeatureVersion::NEWEST.to_string();
    let reply = connection.call_for_line(&[b"REPLCONF", b"eagle-features", newest.as_bytes()])?;
    if let Some(version) = reply.strip_prefix(':') {
        return Ok(version.parse().ok());
    }
    // This has no effect, and 0.1.0 accepts it, unlike Redis. The user may not be allowed `INFO`.
    let reply = connection.call_for_line(&[b"REPLCONF", b"eagle-node", b""])?;
    Ok(reply.starts_with('+').then_some(FeatureVersion::FIRST))
}

/// Asks where the primary's history has branched, or will branch if it `is_promoted` next. With
/// `must_be_primary`, a server that is still a replica is an error.
pub(super) fn request_history(
    connection: &mut ServerConnection,
    is_promoted: bool,
    must_be_primary: bool,
) -> Result<PrimaryHandshake, LinkError> {
    let info = connection.request_info("replication")?;
    if must_be_primary && info.value("role") == Some("slave") {
        return Err(LinkError::NotPromoted);
    }
    let previous_end = info.number("second_repl_offset").and_then(|next| next.checked_sub(1));
    Ok(PrimaryHandshake {
        previous_id: info.value("master_replid2").map(Into::into).zip(previous_end),
        promotion_offset: is_promoted.then(|| info.number("slave_repl_offset").unwrap_or(0)),
        ..PrimaryHandshake::default()
    })
}

/// Offers a rewind, if the primary has taken over from this node. Returns whether it was accepted.
/// The primary still prefers a partial resync.
pub(super) fn offer_rewind(
    connection: &mut ServerConnection,
    shared: &SharedState,
    primary: &PrimaryHandshake,
) -> Result<bool, LinkError> {
    let branch = primary.previous_id.as_ref().map(|(id, offset)| (&**id, *offset));
    let Some(request) = branch.and_then(|branch| RewindRequest::encode_own(shared, branch)) else {
        return Ok(false);
    };
    Ok(connection.call_for_line(&[b"REPLCONF", b"eagle-rewind", &request])?.starts_with('+'))
}

/// The member with this host and port, which need not be the primary any more. That comes first,
/// because a lost member may have the same address.
fn member_at(view: &ClusterView, address: &str) -> Option<NodeId> {
    let group = view.topology.group_of(view.me)?;
    std::iter::once(group.primary).chain(group.members()).find(|node| {
        view.topology.node(*node).map(|node| &node.addresses).is_some_and(|at| {
            [at.port, at.tls_port].iter().any(|port| address == format!("{} {port}", at.host))
        })
    })
}
