//! Who may use the cluster port. [`super::proofs`] establishes what a peer knows, and this module
//! decides what that is worth. It does so again for each frame, so a removed member or an old
//! password keeps no connection.
//!
//! | the peer proves | its access |
//! | --- | --- |
//! | the key of a member | full, except that it cannot join again |
//! | `cluster-secret`, if this node has one | full |
//! | otherwise, the password of a cluster admin (`acl::cluster_admin`) | full, once the node's shared users are confirmed |
//! | nothing, if the node has neither | the same, unless protected mode refuses its host |
//! | the key of a removed member | it may read the status |
//!
//! A node whose users are not confirmed may know none of the running members, and can only catch up
//! through them. So it takes Raft messages for a password, if they have the cluster's random ID.
//!
//! Until the upgrade from 0.4.0 is finalized, the topology has no keys, and a member may go back to
//! a release that cannot prove a password. Without a secret, such a member is known by its random
//! ID alone. While it uses a key, no peer without that key can claim its ID. Any node of 0.4.0 may
//! ask whether this one has a group, because it would take a refusal for a dead node.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use super::proofs::{OwnCredentials, PeerCredentials, SealedLogin};
use crate::{
    acl::{DEFAULT_USER, password::PasswordHash},
    cluster::{NodeIdentity, RaftMember},
    config::{Config, logins::PlainLogin},
    origin::PeerAddr,
    os::entropy::entropy,
    shared::logins::LoginLimiter,
    topology::{NodeId, NodeKey, NodePublicKey, Topology, encode_bytes},
};

/// A running member sends a heartbeat to each other one every two seconds.
const KEY_IN_USE_PERIOD: Duration = Duration::from_secs(3);

/// What a peer may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerAccess {
    Full,
    /// Its password may have been revoked while this node was away. It may read the status, and
    /// send the frames that have the cluster's ID.
    Unconfirmed,
    /// It may read the status, to learn of its removal.
    FormerMember,
    /// It runs 0.4.0, and has proven nothing. It may only ask for this node's state.
    OlderStranger,
}

/// Why a peer is refused. The text is for the log of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PeerRefusal {
    #[error("it has another cluster-secret")]
    Secret,
    #[error("the two nodes have no current password in common")]
    Password,
    #[error(
        "it is on another host, and this node has no password. Give all nodes the same requirepass \
         or cluster-secret, or set 'protected-mode no' if only they reach the cluster port"
    )]
    ProtectedMode,
}

impl PeerRefusal {
    /// The text for the refused peer.
    pub(super) fn advice(self) -> &'static str {
        match self {
            Self::Secret => "the node there has another cluster-secret",
            Self::Password => {
                "the node there has no cluster-secret, and needs the current password of a user \
                 who may run ACL SETUSER. A node takes it from requirepass, or from masteruser and \
                 masterauth; a subcommand also from -a or REDISCLI_AUTH"
            }
            Self::ProtectedMode => {
                "the node there has no password, so its protected mode refuses other hosts"
            }
        }
    }
}

/// What a node knows of its cluster.
#[derive(Debug)]
pub(crate) struct KnownMembers {
    me: NodeId,
    cluster: u64,
    key: Arc<NodeKey>,
    public_key: NodePublicKey,
    topology: Arc<Topology>,
    /// The Raft IDs of the Raft group. A forgotten node stays in it for a moment.
    raft_ids: Vec<u64>,
}

impl KnownMembers {
    pub(crate) fn new(identity: &NodeIdentity, key: Arc<NodeKey>, member: &RaftMember) -> Self {
        let conf = member.conf_state();
        let raft_ids = [&*conf.voters, &conf.learners, &conf.voters_outgoing].concat();
        let (public_key, topology) = (key.public_key(), Arc::clone(member.topology()));
        let (me, cluster) = (identity.id, identity.cluster);
        Self { me, cluster, key, public_key, topology, raft_ids }
    }

    fn is_alone(&self) -> bool {
        self.raft_ids.len() <= 1 && self.topology.nodes().count() <= 1
    }

    fn access_by_key(&self, node: NodeId, key: &NodePublicKey) -> Option<PeerAccess> {
        let known = if node == self.me {
            Some(&self.public_key)
        } else {
            self.topology.public_key_of(node)
        };
        if known == Some(key) {
            return Some(PeerAccess::Full);
        }
        let is_leaving = self.topology.node(node).is_none() && self.is_in_raft_group(node);
        let access = if is_leaving { PeerAccess::Full } else { PeerAccess::FormerMember };
        self.topology.is_former_member(node, key).then_some(access)
    }

    fn is_keyless_member(&self, node: NodeId) -> bool {
        node != self.me
            && match self.topology.node(node) {
                Some(member) => member.addresses.public_key.is_none(),
                None => !self.has_node_keys() && self.is_in_raft_group(node),
            }
    }

    fn is_in_raft_group(&self, node: NodeId) -> bool {
        self.raft_ids.contains(&node.raft_id())
    }

    fn has_node_keys(&self) -> bool {
        self.topology.feature_version().allows_node_keys()
    }
}

/// See the [module](self).
pub(crate) struct BusAdmission {
    config: Box<dyn Fn() -> Arc<Config> + Send + Sync>,
    are_users_confirmed: Box<dyn Fn() -> bool + Send + Sync>,
    /// `None` in a subcommand, and before a node has opened its state file.
    members: Mutex<Option<Arc<KnownMembers>>>,
    /// The key that each member has last used, and when, if the topology lacks it.
    keys_in_use: Mutex<BTreeMap<NodeId, (NodePublicKey, Instant)>>,
    /// It is separate from that of the client port, so that a node cannot lock clients out.
    limiter: LoginLimiter,
    started: Instant,
}

impl BusAdmission {
    /// `config` returns the current configuration, and `are_users_confirmed` whether it has each
    /// acknowledged change of the shared users.
    pub(crate) fn new(
        config: impl Fn() -> Arc<Config> + Send + Sync + 'static,
        are_users_confirmed: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            config: Box::new(config),
            are_users_confirmed: Box::new(are_users_confirmed),
            members: Mutex::default(),
            keys_in_use: Mutex::default(),
            limiter: LoginLimiter::new(entropy()),
            started: Instant::now(),
        }
    }

    fn members(&self) -> Option<Arc<KnownMembers>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_members(&self, members: KnownMembers) {
        *self.members.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(members));
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.members().is_some_and(|members| members.topology.node(node).is_some())
    }

    /// Whether a peer may send a frame for this cluster, other than a request.
    pub(super) fn takes_frame(&self, access: PeerAccess, cluster: u64) -> bool {
        access == PeerAccess::Full
            || access == PeerAccess::Unconfirmed
                && self.members().is_some_and(|members| members.cluster == cluster)
    }

    /// All that this node can prove. Revoked logins come last, because an acceptor proves only the
    /// first one that it knows.
    pub(super) fn own_credentials(&self) -> OwnCredentials {
        let config = (self.config)();
        let secret = config.cluster.secret.clone();
        let logins = if secret.is_empty() { config.join_logins() } else { Vec::new() };
        let (revoked, mut logins): (Vec<_>, Vec<_>) =
            logins.into_iter().partition(|login| self.is_revoked(login));
        logins.extend(revoked);
        let node = self.members().map(|members| (members.me, Arc::clone(&members.key)));
        OwnCredentials { node, secret, logins }
    }

    /// The first login that `open` recovers with a password hash of a cluster admin. The others
    /// count towards `auth-failures-per-minute`.
    pub(super) fn find_login(
        &self,
        offered: &[SealedLogin],
        (local, remote): (SocketAddr, SocketAddr),
        open: impl Fn(&SealedLogin, &PasswordHash) -> Option<PlainLogin>,
    ) -> Option<PlainLogin> {
        let (config, peer) = ((self.config)(), PeerAddr::Tcp { remote, local });
        let (limit, now_us) =
            (config.auth_failures_per_minute, self.started.elapsed().as_micros() as u64);
        // If this node demands no password, its configuration may still have the peer's password.
        let is_open = config.acl.has_anonymous_cluster_admin();
        let own_logins = if is_open { config.join_logins() } else { Vec::new() };
        offered.iter().find_map(|sealed| {
            if self.limiter.is_locked_out(&peer, &sealed.user, limit, now_us) {
                return None;
            }
            let admin = config.acl.cluster_admin(&sealed.user);
            let own = own_logins.iter().filter(|login| login.user == sealed.user);
            let own = own.map(|login| PasswordHash::from_password(&login.password.0));
            let mut hashes = admin.iter().flat_map(|user| user.passwords()).copied().chain(own);
            let login = hashes.find_map(|hash| open(sealed, &hash));
            if login.is_none() {
                self.limiter.record_failure(&peer, [&sealed.user, &sealed.guess_id], limit, now_us);
            }
            login
        })
    }

    /// What a peer may do now.
    pub(super) fn access_of(
        &self,
        peer: &PeerCredentials,
        now: Instant,
    ) -> Result<PeerAccess, PeerRefusal> {
        let members = self.members();
        let by_key = members.as_ref().zip(peer.node).zip(peer.key.as_ref());
        let by_key = by_key.and_then(|((members, node), key)| members.access_by_key(node, key));
        if by_key == Some(PeerAccess::Full) {
            return Ok(PeerAccess::Full);
        }
        let fallback = by_key.or(peer.is_older.then_some(PeerAccess::OlderStranger));
        self.access_without_key(members.as_deref(), peer, now)
            .or_else(|refusal| fallback.ok_or(refusal))
    }

    /// Whether a peer would have full access if its key were unknown.
    pub(super) fn admits_without_key(&self, peer: &PeerCredentials) -> bool {
        let access = self.access_without_key(self.members().as_deref(), peer, Instant::now());
        access == Ok(PeerAccess::Full)
    }

    /// The user whose password, or lack of one, would admit a peer now, with its shared version.
    /// `None` with a secret, and during the upgrade from 0.4.0, which would ignore it in a join,
    /// and so compute another topology.
    pub(super) fn admitting_user(&self, peer: &PeerCredentials) -> Option<(String, u64)> {
        let members = self.members().filter(|members| members.has_node_keys())?;
        let config = (self.config)();
        let login = peer.login.as_ref();
        let login = login.filter(|it| config.acl.accepts_cluster_admin(&it.user, &it.password.0));
        let name = encode_bytes(login.map_or(DEFAULT_USER, |login| &login.user));
        let version = members.topology.shared_users().version_of(&name);
        config.cluster.secret.is_empty().then_some((name, version))
    }

    fn has_current_users(&self, members: &KnownMembers) -> bool {
        members.is_alone() || (self.are_users_confirmed)()
    }

    /// Whether a command has revoked a login for the nodes of a cluster that has slots. The
    /// configuration may still have it, and so this node still offers it.
    fn is_revoked(&self, login: &PlainLogin) -> bool {
        let Some(members) = self.members() else { return false };
        let user = members.topology.shared_users().users.get(&encode_bytes(&login.user));
        user.is_some_and(|user| !user.is_configured)
            && members.topology.assigned_slot_count() > 0
            && self.has_current_users(&members)
            && !(self.config)().acl.accepts_cluster_admin(&login.user, &login.password.0)
    }

    /// Whether the upgrade from 0.4.0 is not finalized.
    pub(super) fn is_upgrading(&self) -> bool {
        self.members().is_some_and(|members| !members.has_node_keys())
    }

    fn access_without_key(
        &self,
        members: Option<&KnownMembers>,
        peer: &PeerCredentials,
        now: Instant,
    ) -> Result<PeerAccess, PeerRefusal> {
        let config = (self.config)();
        if !config.cluster.secret.is_empty() {
            let is_proven = peer.secret == config.cluster.secret;
            return is_proven.then_some(PeerAccess::Full).ok_or(PeerRefusal::Secret);
        }
        if let Some((members, node)) = members.zip(peer.node)
            && members.is_keyless_member(node)
            && self.claim_id(node, peer.key.as_ref(), now)
        {
            return Ok(PeerAccess::Full);
        }
        // An open default user accepts any password, which then proves nothing.
        let is_valid = |login: &PlainLogin| {
            config.acl.accepts_cluster_admin(&login.user, &login.password.0)
                && !(login.user == DEFAULT_USER && config.acl.has_anonymous_cluster_admin())
        };
        if !peer.login.as_ref().is_some_and(is_valid) {
            if !config.acl.has_anonymous_cluster_admin() {
                return Err(PeerRefusal::Password);
            }
            if config.protected_mode && !peer.is_local {
                return Err(PeerRefusal::ProtectedMode);
            }
        }
        if members.is_some_and(|members| !self.has_current_users(members)) {
            return Ok(PeerAccess::Unconfirmed);
        }
        // A member whose state file is from before the upgrade has a new key, and must be reached.
        if let Some((node, key)) = peer.node.zip(peer.key.clone())
            && members.is_some_and(|members| members.topology.node(node).is_some())
        {
            self.keys_in_use
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(node, (key, now));
        }
        Ok(PeerAccess::Full)
    }

    /// The key that a member is using, if the topology lacks it.
    pub(crate) fn key_in_use(&self, node: NodeId, now: Instant) -> Option<NodePublicKey> {
        let keys = self.keys_in_use.lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(&node)
            .filter(|(_, used)| now - *used < KEY_IN_USE_PERIOD)
            .map(|(key, _)| key.clone())
    }

    /// Records that a peer acts as a keyless member. Returns false if another one does.
    fn claim_id(&self, node: NodeId, key: Option<&NodePublicKey>, now: Instant) -> bool {
        let mut keys = self.keys_in_use.lock().unwrap_or_else(PoisonError::into_inner);
        keys.retain(|_, (_, used)| now - *used < KEY_IN_USE_PERIOD);
        if keys.get(&node).is_some_and(|(known, _)| Some(known) != key) {
            return false;
        }
        keys.extend(key.map(|key| (node, (key.clone(), now))));
        true
    }

    /// Checks a node that has accepted this one's connection. It need not be a cluster admin here,
    /// if it knows a password that this node has offered and that is not revoked. For
    /// `CLUSTER MEET` any offered one counts: the operator has named the node, and this one may
    /// have been recovered with older users than the password in its configuration.
    pub(super) fn check_acceptor(
        &self,
        peer: &PeerCredentials,
        is_for_meet: bool,
    ) -> Result<(), PeerRefusal> {
        let now = Instant::now();
        let has_key_in_use = peer
            .node
            .and_then(|node| self.key_in_use(node, now))
            .is_some_and(|key| peer.key == Some(key));
        // Such a node joins no other, and only asks its seeds whether they are rivals.
        let is_lone_primary = (self.config)().cluster.is_failover_group()
            && self
                .members()
                .is_some_and(|it| it.is_alone() && it.topology.failover_group().is_some());
        let has_login = peer
            .login
            .as_ref()
            .is_some_and(|it| is_for_meet || is_lone_primary || !self.is_revoked(it));
        match self.access_of(peer, now) {
            _ if has_login || has_key_in_use => Ok(()),
            // A recovered node must notice that the others run again.
            Ok(PeerAccess::FormerMember) if !is_lone_primary => Err(PeerRefusal::Password),
            access => access.map(drop),
        }
    }

    /// The same for 0.4.0, which proves neither its ID nor a password. A node without slots trusts
    /// the address that it was given, so that it can replace a lost member during an upgrade.
    pub(super) fn check_older_acceptor(&self, peer: &PeerCredentials) -> Result<(), PeerRefusal> {
        let Err(refusal) = self.check_acceptor(peer, false) else { return Ok(()) };
        let (members, is_upgrading) = (self.members(), self.is_upgrading());
        let is_alone = members.as_ref().is_none_or(|members| members.is_alone());
        let has_slots = members.is_some_and(|members| members.topology.assigned_slot_count() > 0);
        match refusal {
            PeerRefusal::Password if is_upgrading || is_alone && !has_slots => Ok(()),
            PeerRefusal::ProtectedMode if is_upgrading && !is_alone => Ok(()),
            refusal => Err(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::value::SecretBytes,
        release::FeatureVersion,
        topology::{
            GroupId, NodeEndpoints, SlotSet, TopologyEntry, TopologyNode, TopologyProposal,
        },
    };

    fn id(node: u8) -> NodeId {
        NodeId::new([node; 20])
    }

    fn key(seed: u8) -> NodeKey {
        NodeKey::from_seed([seed; 32])
    }

    /// Node 1 with a password, in a cluster with the nodes 2 and 3 that has forgotten node 4.
    fn admission(version: FeatureVersion, raft_nodes: &[u8]) -> BusAdmission {
        let join = |node| {
            let public_key = Some(key(node).public_key());
            let addresses = NodeEndpoints { public_key, ..NodeEndpoints::default() };
            let member = TopologyNode { id: id(node), incarnation: 0, addresses };
            TopologyEntry::node_join(member, GroupId::new([node; 20]), SlotSet::default())
        };
        let (mut topology, forget) =
            (Topology::new(version), TopologyEntry::NodeForget { node: id(4) });
        for (request_id, entry) in (0..).zip((1..=4).map(join).chain([forget])) {
            topology.apply(&TopologyProposal { request_id, entry }).unwrap();
        }
        let config =
            Arc::new(Config::default().with_changes(&[(b"requirepass", b"pw")], true).unwrap());
        let admission = BusAdmission::new(move || Arc::clone(&config), || true);
        admission.set_members(KnownMembers {
            me: id(1),
            cluster: 1,
            key: key(1).into(),
            public_key: key(1).public_key(),
            topology: topology.into(),
            raft_ids: raft_nodes.iter().map(|node| id(*node).raft_id()).collect(),
        });
        admission
    }

    fn peer(node: u8, seed: Option<u8>) -> PeerCredentials {
        let key = seed.map(|seed| key(seed).public_key());
        PeerCredentials { node: Some(id(node)), key, ..PeerCredentials::default() }
    }

    #[test]
    fn an_open_default_user_admits_no_other_host_for_any_password() {
        // The members may still have an earlier password in their configuration.
        let admission = BusAdmission::new(|| Arc::new(Config::default()), || true);
        let login =
            PlainLogin { user: DEFAULT_USER.to_vec(), password: SecretBytes(b"old".to_vec()) };
        let peer = PeerCredentials { login: Some(login), ..PeerCredentials::default() };
        assert!(matches!(
            admission.access_of(&peer, Instant::now()),
            Err(PeerRefusal::ProtectedMode)
        ));
    }

    #[test]
    fn a_member_needs_its_own_key_which_counts_until_it_has_left_the_raft_group() {
        // Node 4 is forgotten. Afterwards it may only read the status.
        for (raft_nodes, former) in
            [(&[1, 2, 3, 4][..], PeerAccess::Full), (&[1, 2, 3], PeerAccess::FormerMember)]
        {
            let admission = admission(FeatureVersion::NEWEST, raft_nodes);
            let access = |node, seed| admission.access_of(&peer(node, seed), Instant::now()).ok();
            assert_eq!(
                [access(2, Some(2)), access(4, Some(4))],
                [PeerAccess::Full, former].map(Some)
            );
            assert_eq!(
                admission.check_acceptor(&peer(4, Some(4)), false).is_ok(),
                former == PeerAccess::Full
            );
            // A node that has missed its removal would let it join again.
            assert!(!admission.admits_without_key(&peer(2, Some(2))));
            for (node, seed) in
                [(2, None), (2, Some(4)), (4, None), (1, Some(4)), (9, Some(1)), (9, Some(9))]
            {
                assert_eq!(access(node, seed), None, "{node} {seed:?}");
            }
        }
    }

    /// The same after these entries, and with these settings.
    fn changed(
        raft_nodes: &[u8],
        entries: Vec<TopologyEntry>,
        settings: impl FnOnce(&mut Config),
    ) -> BusAdmission {
        let admission = admission(FeatureVersion::NEWEST, raft_nodes);
        let mut members =
            Arc::into_inner(admission.members.lock().unwrap().take().unwrap()).unwrap();
        for (request_id, entry) in (100..).zip(entries) {
            let proposal = TopologyProposal { request_id, entry };
            Arc::make_mut(&mut members.topology).apply(&proposal).unwrap();
        }
        admission.set_members(members);
        let mut config = Config::clone(&(admission.config)());
        settings(&mut config);
        BusAdmission { config: Box::new(move || config.clone().into()), ..admission }
    }

    /// The entries that give node 1 all slots, and record that a command has set its password.
    fn slots_and_password() -> Vec<TopologyEntry> {
        let slots = (0..).map_while(eagle_shard::slot::SlotId::new).collect();
        let users = vec![("default".to_owned(), Some("user default on >pw".to_owned()))];
        vec![
            TopologyEntry::SlotAssign { slots, from: None, to: Some(id(1)) },
            TopologyEntry::SetUsers { base_version: 0, users, is_configured: false },
        ]
    }

    fn forget_others() -> Vec<TopologyEntry> {
        [2, 3].map(|node| TopologyEntry::NodeForget { node: id(node) }).into()
    }

    fn stranger(user: &str, password: &str) -> PeerCredentials {
        let login = Some(PlainLogin::new(user.as_bytes(), password.as_bytes()));
        PeerCredentials { login, ..peer(9, Some(9)) }
    }

    #[test]
    fn a_lone_node_trusts_a_removed_one_or_a_revoked_password_only_as_a_rival() {
        // In a cluster, it would join that node if its seeds still name it. The primary of a
        // failover group joins nobody, and must notice that the others run again.
        let entries = [forget_others(), slots_and_password()].concat();
        let in_cluster = changed(&[1], entries.clone(), |_| ());
        let in_group = changed(&[1], entries, |it| it.cluster.failover_group = "main".into());
        for acceptor in [peer(2, Some(2)), stranger("default", "old")] {
            assert_eq!(in_cluster.check_acceptor(&acceptor, false), Err(PeerRefusal::Password));
            assert_eq!(in_group.check_acceptor(&acceptor, false), Ok(()));
        }
        // No command has changed the user that `masteruser` names.
        for acceptor in [stranger("default", "pw"), stranger("other", "old")] {
            assert_eq!(in_cluster.check_acceptor(&acceptor, false), Ok(()));
        }
    }

    #[test]
    fn cluster_meet_trusts_any_password_that_the_node_has_offered() {
        // A recovered node may have missed the command that has set it.
        let recovered = changed(&[1], [forget_others(), slots_and_password()].concat(), |_| ());
        assert_eq!(recovered.check_acceptor(&stranger("default", "newer"), true), Ok(()));
        assert_eq!(recovered.check_acceptor(&peer(9, Some(9)), true), Err(PeerRefusal::Password));
    }

    #[test]
    fn a_revoked_login_is_offered_last() {
        // Otherwise `masterauth` comes before `requirepass`.
        let admission = changed(&[1, 2, 3], slots_and_password(), |config| {
            config.replica.password = "old".into();
        });
        let logins = ["pw", "old"].map(|password| PlainLogin::new(b"", password.as_bytes()));
        assert_eq!(admission.own_credentials().logins, logins);
    }

    #[test]
    fn unconfirmed_users_neither_admit_a_node_nor_revoke_a_password() {
        // The password in the configuration may be newer than the stored users.
        let confirmed = changed(&[1, 2, 3], slots_and_password(), |_| ());
        let (known, other) = (stranger("default", "pw"), stranger("default", "other"));
        assert!(
            confirmed.admits_without_key(&known)
                && confirmed.check_acceptor(&other, false).is_err()
        );
        let behind = BusAdmission { are_users_confirmed: Box::new(|| false), ..confirmed };
        assert!(!behind.admits_without_key(&known) && behind.check_acceptor(&other, false).is_ok());
    }

    #[test]
    fn a_join_depends_on_a_user_only_if_that_has_admitted_it() {
        // A secret does not depend on users, and 0.4.0 would not check them.
        let peer = stranger("default", "pw");
        let by_password = changed(&[1], slots_and_password(), |_| ());
        assert_eq!(by_password.admitting_user(&peer), Some(("default".to_owned(), 1)));
        let by_secret = changed(&[1], slots_and_password(), |it| {
            it.cluster.secret = SecretBytes(b"s".to_vec());
        });
        assert_eq!(by_secret.admitting_user(&peer), None);
        assert_eq!(admission("3".parse().unwrap(), &[1]).admitting_user(&peer), None);
    }

    #[test]
    fn before_the_finalization_an_id_admits_only_while_its_member_is_silent() {
        // Node 2 uses a key, and node 3 runs 0.4.0. Nobody gets in as this node or an unknown one.
        let (admission, now) = (admission("3".parse().unwrap(), &[1, 2, 3]), Instant::now());
        let admits = |node, seed, at| admission.access_of(&peer(node, seed), at).is_ok();
        assert!(admits(2, Some(2), now) && admits(3, None, now));
        assert!(!admits(2, None, now) && !admits(2, Some(9), now));
        assert!(!admits(1, None, now) && !admits(4, None, now) && !admits(9, Some(9), now));
        // It has gone back to 0.4.0.
        assert!(admits(2, None, now + KEY_IN_USE_PERIOD));
    }

    #[test]
    fn a_login_password_holds_only_for_its_target_and_while_its_node_is_a_member() {
        // A removed primary cannot use the logins that it has received.
        let topology =
            Arc::clone(&admission(FeatureVersion::NEWEST, &[]).members().unwrap().topology);
        let accepts = |seed, from, to| {
            let password = key(seed).login_password(id(from), id(to));
            NodeKey::is_login_password(password.as_bytes(), id(1), |node| {
                topology.public_key_of(node)
            })
        };
        assert!(accepts(2, 2, 1) && !accepts(2, 2, 3) && !accepts(4, 4, 1) && !accepts(4, 2, 1));
    }
}
