//! Users and scripts that belong to a whole cluster or failover group (`cluster-share-users`,
//! `cluster-share-scripts`). They are stored in the *topology*, the state that Raft replicates.
//!
//! ```text
//!   ACL SETUSER, on any node ─▶ a job ─▶ Raft ─▶ each node's cluster thread ─▶ its configuration
//!   SCRIPT LOAD, on any node ─▶ a job ─▶ Raft ─▶ each node's cores ─▶ their script caches
//! ```
//!
//! A user that a command has changed or deleted is the same on all nodes, whatever their
//! configuration says. The users in a primary's configuration are shared too, but only with nodes
//! whose configuration does not define them.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError, mpsc},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::OwnedArgs;

use super::{ClusterChangeError, driver::ClusterHandle};
use crate::{
    acl::{Acl, AclUser, DEFAULT_USER, SetUserError},
    config::{Config, group::is_of_group, set::ConfigSetError, users},
    core::{
        jobs::{ClusterChange, ConfigSetArgs, NodeRequests, SharedChange},
        users::CONFIRMATION_WAIT_US,
    },
    shared::{SharedState, cluster::ClusterView},
    topology::{
        NodeId, SharedUser, SharedUsers, Topology, TopologyEntry, TopologyError, TopologyProposal,
        decode_bytes, encode_bytes,
    },
};

/// How often a change is attempted if other nodes change users concurrently.
const ATTEMPTS_MAX: usize = 20;

/// How long other nodes may take to learn a change, in milliseconds. They rely on it: no change of
/// users is acknowledged sooner without them.
pub(super) const PROPAGATION_TIMEOUT_MS: u64 = 1_000;

/// How long a change waits for a failover group to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Why users or scripts were not changed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SharingError {
    #[error("{}", String::from_utf8_lossy(&.0.error_line()))]
    Rule(SetUserError),
    /// The ACL file cannot be loaded, with the message from the `config` module.
    #[error("ERR {0}")]
    File(String),
    #[error("ERR {0}")]
    Directive(ConfigSetError),
    /// This node may run a release that cannot read the change.
    #[error("ERR Node {0} does not share users. Start all nodes with cluster-share-users yes")]
    NodeDoesNotShare(NodeId),
    #[error("MASTERDOWN The failover group has not formed yet")]
    NotFormed,
    #[error("MASTERDOWN This node has not caught up with the shared users")]
    NotCaughtUp,
    #[error("{}", crate::audit::UNCONFIRMED)]
    Unconfirmed,
    #[error("{0}")]
    Proposal(ClusterChangeError),
}

/// Applies a client's change through Raft. All reachable nodes know it afterwards. Returns the
/// number of users that it has deleted.
pub(crate) fn share(
    shared: &SharedState,
    cluster: &ClusterHandle,
    change: &SharedChange,
) -> Result<i64, SharingError> {
    /// Changes of users from one node would only make each other retry.
    static USERS: Mutex<()> = Mutex::new(());
    if let SharedChange::SetDirectives(args) = change {
        return share_directives(shared, cluster, args);
    }
    let is_script = matches!(change, SharedChange::LoadScript(_) | SharedChange::FlushScripts);
    let guard = (!is_script).then(|| USERS.lock().unwrap_or_else(PoisonError::into_inner));
    let outdated = TopologyError::Outdated.to_string();
    for _ in 0..ATTEMPTS_MAX {
        // The configuration has the users of this view, or newer ones.
        let view = wait_for_formation(shared)?;
        if let Some(node) = view.topology.node_without_sharing() {
            // Clients load a missing script again, so it may stay on this node.
            return if is_script { Ok(0) } else { Err(SharingError::NodeDoesNotShare(node)) };
        }
        let (_, config) = shared.config();
        let (entry, deleted) = entry_for(change, &view.topology, &config)?;
        // An entry that is too large must not even enter the log.
        let proposal = TopologyProposal { request_id: fastrand::u128(..), entry };
        let result = Topology::clone(&view.topology).apply(&proposal).map_err(Into::into);
        match result.and_then(|()| cluster.submit_change(ClusterChange::Propose(proposal.entry))) {
            Err(ClusterChangeError::Refused(reply)) if reply == outdated => continue,
            result => result.map_err(SharingError::Proposal)?,
        }
        if let SharedChange::SetPassword(args) = change {
            // If the main thread is needed, it has applied the other directives.
            let [password, _] = args.split_password();
            let args = if Config::needs_runtime(&args.pairs()) { &password } else { args };
            let set = |config: &Config| config.with_changes(&args.pairs(), args.is_local);
            shared.change_config(set).map_err(SharingError::Directive)?;
        }
        drop(guard);
        let has_waited = wait_for_other_nodes(shared, cluster, is_script);
        return if has_waited || is_script { Ok(deleted) } else { Err(SharingError::Unconfirmed) };
    }
    Err(SharingError::Proposal(TopologyError::Outdated.into()))
}

/// Changes the group's directives of a `CONFIG SET` on all nodes, and then its others on this one.
fn share_directives(
    shared: &SharedState,
    cluster: &ClusterHandle,
    args: &ConfigSetArgs,
) -> Result<i64, SharingError> {
    let (config, pairs) = (shared.config().1, args.pairs());
    let changed = config.with_changes(&pairs, args.is_local).map_err(SharingError::Directive)?;
    let (values, current) = (changed.named_group_values(&pairs), changed.current_group_values());
    let defaults = values.keys().filter(|name| !current.contains_key(*name)).cloned().collect();
    let entry =
        TopologyEntry::SetDirectives { values, defaults, configured: changed.launch.configured };
    cluster.submit_change(ClusterChange::Propose(entry)).map_err(SharingError::Proposal)?;
    let mut own = args.only(|name| !is_of_group(name));
    if Config::needs_runtime(&pairs) {
        // The main thread has applied the others.
        [own, _] = own.split_password();
    }
    if config.shared_password(&pairs).is_some() {
        return share(shared, cluster, &SharedChange::SetPassword(own));
    }
    shared.change_config(|config| own.apply_to(config)).map_err(SharingError::Directive)?;
    wait_for_other_nodes(shared, cluster, true);
    Ok(0)
}

/// Waits until the node has each change of the users that was acknowledged by this monotonic time.
pub(crate) fn wait_for_confirmation(shared: &SharedState, at_us: u64) -> Result<(), SharingError> {
    const TIMEOUT: Duration = Duration::from_micros(CONFIRMATION_WAIT_US);
    let deadline = Instant::now() + TIMEOUT;
    while !shared.cluster.are_users_confirmed(at_us) {
        if Instant::now() > deadline {
            return Err(SharingError::NotCaughtUp);
        }
        thread::sleep(TIMEOUT / 400);
    }
    Ok(())
}

/// The current view. A node that has no failover group yet would lose the change when it joins one.
fn wait_for_formation(shared: &SharedState) -> Result<Arc<ClusterView>, SharingError> {
    let (deadline, config) = (Instant::now() + FORMATION_TIMEOUT, shared.config().1);
    let is_formed = |view: &Arc<ClusterView>| {
        !config.cluster.is_failover_group() || view.topology.failover_group().is_some()
    };
    loop {
        match shared.cluster.view().filter(is_formed) {
            Some(view) => return Ok(view),
            None if Instant::now() >= deadline => return Err(SharingError::NotFormed),
            None => thread::sleep(FORMATION_TIMEOUT / 100),
        }
    }
}

/// The entry for a change, and the number of users that it deletes.
fn entry_for(
    change: &SharedChange,
    topology: &Topology,
    config: &Config,
) -> Result<(TopologyEntry, i64), SharingError> {
    let list_id = fastrand::u64(1..);
    let (acl, names): (Arc<Acl>, BTreeSet<Vec<u8>>) = match change {
        SharedChange::LoadScript(source) => {
            let source = encode_bytes(source);
            return Ok((TopologyEntry::LoadScript { source, list_id }, 0));
        }
        SharedChange::FlushScripts => {
            return Ok((TopologyEntry::FlushScripts { list_id }, 0));
        }
        SharedChange::SetUser(args) => {
            let args: Vec<&[u8]> = args.as_args().iter().collect();
            let acl = config.acl.with_user(args[0], &args[1..], config.default_channel_access());
            (acl.map_err(SharingError::Rule)?.into(), [args[0].to_vec()].into())
        }
        SharedChange::DeleteUsers(names) => {
            let names: Vec<&[u8]> = names.as_args().iter().collect();
            // Another node's configuration may define a user that this one does not know.
            let all = names.iter().map(|name| name.to_vec()).collect();
            (config.acl.without_users(&names).0.into(), all)
        }
        SharedChange::SetPassword(args) => {
            let changed = config.with_changes(&args.pairs(), args.is_local);
            let password = changed.map_err(SharingError::Directive)?.requirepass;
            (config.acl.with_password(&password.0).into(), [DEFAULT_USER.to_vec()].into())
        }
        SharedChange::SetDirectives(_) => unreachable!("they change no user"),
        SharedChange::LoadUsers => {
            let acl = users::load(config).map_err(SharingError::File)?.acl;
            let names = acl.users().chain(config.acl.users()).map(|user| user.name().to_vec());
            (Arc::clone(&acl), names.collect())
        }
    };
    let line = |name| acl.user(name).map(|user| encode_bytes(&user.config_line()));
    let users: Vec<_> = names.iter().map(|name| (encode_bytes(name), line(name))).collect();
    let deleted = names
        .iter()
        .filter(|name| acl.user(name).is_none() && config.acl.user(name).is_some())
        .count() as i64;
    let base_version = topology.shared_users().version;
    let entry = TopologyEntry::SetUsers { base_version, users, is_configured: false };
    Ok((entry, deleted))
}

/// Waits until the reachable nodes know this node's topology, so that a client can use its change
/// there at once. A node that takes longer still has it before it is elected. Returns false if a
/// shutdown has ended the wait. One that `is_brief` revokes nothing, so it waits for no lease.
fn wait_for_other_nodes(shared: &SharedState, cluster: &ClusterHandle, is_brief: bool) -> bool {
    let Some(view) = shared.cluster.view() else { return true };
    // A node that has just returned may serve before the view shows its link as up.
    let reachable = view.links.iter().filter(|(_, link)| link.is_up || !is_brief);
    let (version, start) = (view.topology.version(), Instant::now());
    let mut nodes = Vec::from_iter(reachable.map(|(node, _)| *node));
    let own_timeout_ms = shared.config().1.failover_timeout_ms();
    loop {
        let Some(unconfirmed) = unconfirmed_nodes(cluster, &nodes, version) else { return false };
        nodes = unconfirmed;
        let Some(view) = shared.cluster.view() else { return true };
        // A stalled or partitioned primary accepts writes with the old users, until its lease ends.
        // Its earlier silence does not count, because it may have reached the leader meanwhile.
        // A node that refuses the connection may still be running.
        nodes.retain(|node| {
            let announced_ms = view.topology.announced_timeout_ms(*node);
            let timeout_ms = own_timeout_ms.max(announced_ms.unwrap_or_default());
            let lease_ms = if view.topology.may_serve_keys(*node) { timeout_ms } else { 0 };
            start.elapsed() < Duration::from_millis(lease_ms.max(PROPAGATION_TIMEOUT_MS))
        });
        if nodes.is_empty() || is_brief {
            return true;
        }
        thread::sleep(Duration::from_millis(PROPAGATION_TIMEOUT_MS / 10));
    }
}

/// Those of the nodes that do not confirm a version of the topology in time. `None` at a shutdown.
fn unconfirmed_nodes(
    cluster: &ClusterHandle,
    nodes: &[NodeId],
    topology_version: u64,
) -> Option<Vec<NodeId>> {
    let (sender, receiver) = mpsc::channel();
    for &node in nodes {
        let (requests, timeout_ms) = (vec![(node, OwnedArgs::default())], PROPAGATION_TIMEOUT_MS);
        let query =
            NodeRequests { requests, topology_version, timeout_ms, replies: Arc::default() };
        let (replies, sender) = (Arc::clone(&query.replies), sender.clone());
        // There are no replies at a shutdown, which must not wait.
        let on_result = move |_| {
            if let Some(all) = replies.get() {
                let is_confirmed = all.iter().any(|reply| reply.starts_with(b"+"));
                let _ = sender.send((!is_confirmed).then_some(node));
            }
        };
        cluster.send_searches(query, Box::new(on_result));
    }
    drop(sender);
    let results = Vec::from_iter(receiver);
    (results.len() == nodes.len()).then(|| results.into_iter().flatten().collect())
}

/// Keeps a node's configured users in step with the shared ones. The cluster thread owns it.
#[derive(Debug, Default)]
pub(super) struct UserSharing {
    /// The shared users that are in the configuration.
    adopted: Arc<SharedUsers>,
    /// The users that this node has from another node's configuration.
    inherited: BTreeSet<String>,
}

/// Whether a node's configuration defines a user. The default user always exists.
fn is_defined(user: &AclUser) -> bool {
    user.name() != DEFAULT_USER
        || user.config_line() != AclUser::unrestricted(DEFAULT_USER, 0).config_line()
}

impl UserSharing {
    /// Copies the users that have changed in the topology into the configuration.
    pub(super) fn adopt(
        &mut self,
        shared: &SharedState,
        topology: &Topology,
        outdated_since_us: Option<u64>,
    ) {
        let (agreed, (_, config)) = (topology.shared_users(), shared.config());
        if Arc::ptr_eq(agreed, &self.adopted) {
            return;
        }
        let before = std::mem::replace(&mut self.adopted, Arc::clone(agreed));
        let mut changed: Vec<(&String, &SharedUser)> = Vec::new();
        for (name, user) in
            agreed.users.iter().filter(|(name, user)| before.users.get(*name) != Some(user))
        {
            let own = config.acl.user(&decode_bytes(name));
            let own = own.filter(|own| is_defined(own) && !self.inherited.contains(name));
            if user.is_configured && own.is_some() {
                continue;
            }
            if user.is_configured {
                self.inherited.insert(name.clone());
            }
            let own_line = own.map(|own| encode_bytes(&own.config_line()));
            if before.version == 0 && own_line.is_some() && own_line != user.line {
                tracing::warn!(
                    "A command has changed the user '{name}' for all nodes. That overrides this \
                     node's configuration"
                );
            }
            changed.push((name, user));
        }
        // A user that was recreated since gets a new ID, which closes its old connections.
        let deleted = changed
            .iter()
            .filter(|(_, user)| user.line.is_none() || user.deleted_version > before.version);
        let deleted: Vec<_> = deleted.map(|(name, _)| decode_bytes(name)).collect();
        let deleted: Vec<_> = deleted.iter().map(Vec::as_slice).collect();
        let Ok(()) = shared.change_config(|config| {
            let (mut acl, _) = config.acl.without_users(&deleted);
            for (name, user) in &changed {
                let Some(line) = user.line.as_deref().map(decode_bytes) else { continue };
                if let Err(error) = acl.replace_user(&decode_bytes(name), &line, outdated_since_us)
                {
                    tracing::error!("This release cannot read the shared user '{name}': {error}");
                }
            }
            acl.record_update(outdated_since_us.filter(|_| !changed.is_empty()));
            acl.set_provisional(config.acl.default_user().is_provisional);
            Ok::<_, Infallible>(Config { acl: acl.into(), ..config.clone() })
        });
    }

    /// The entry that shares the users of this node's configuration, if one is needed. Only the
    /// primary of the first slot makes it, because nodes may have different configurations.
    pub(super) fn entry_for_configured(
        &self,
        view: &ClusterView,
        config: &Config,
    ) -> Option<TopologyEntry> {
        let topology = &view.topology;
        if !config.cluster.shares_users()
            || topology.failover_group()?.primary != view.me
            || view.raft.leader.is_none()
            || topology.node_without_sharing().is_some()
        {
            return None;
        }
        let new_line = |user: &Arc<AclUser>| {
            let (name, line) = (encode_bytes(user.name()), Some(encode_bytes(&user.config_line())));
            let is_new = match self.adopted.users.get(&name) {
                Some(known) => known.is_configured && known.line != line,
                None => is_defined(user),
            };
            is_new.then_some((name, line))
        };
        let users: Vec<_> = config.acl.users().filter_map(new_line).collect();
        let base_version = self.adopted.version;
        (!users.is_empty()).then_some(TopologyEntry::SetUsers {
            base_version,
            users,
            is_configured: true,
        })
    }
}
