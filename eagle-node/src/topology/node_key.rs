//! The Ed25519 key pair by which a member proves its identity to the others.
//!
//! The private key stays in the node's `nodes.conf`, and the topology has the public key. So
//! members share no secret: a new password or `cluster-secret` does not affect them, and a removed
//! node keeps nothing with which it could pass for another.

use std::{fmt, io};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use super::{NodeId, Topology, TopologyNode};

/// How many removed nodes are remembered.
const FORMER_MEMBERS_MAX: usize = 64;

/// A node's private key.
pub struct NodeKey {
    seed: [u8; 32],
    pair: Ed25519KeyPair,
}

/// A node's public key, in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePublicKey(String);

impl NodeKey {
    /// A new random key.
    pub(crate) fn generate() -> io::Result<Self> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self::from_seed(seed))
    }

    pub(crate) fn from_seed(seed: [u8; 32]) -> Self {
        Self { seed, pair: Ed25519KeyPair::from_seed_unchecked(&seed).expect("32 bytes") }
    }

    /// The form in which it is stored.
    pub(crate) fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    pub(crate) fn public_key(&self) -> NodePublicKey {
        NodePublicKey(BASE64_STANDARD.encode(self.pair.public_key()))
    }

    /// The signature of a message, in base64.
    pub(crate) fn sign(&self, message: &[u8]) -> String {
        BASE64_STANDARD.encode(self.pair.sign(message))
    }

    /// The password with which the node `me` logs in to the client port of `target`, as
    /// [`crate::acl::NODE_USER`]. No other node accepts it.
    pub(crate) fn login_password(&self, me: NodeId, target: NodeId) -> String {
        format!("{me}:{}", self.sign(&login_message(target)))
    }

    /// Whether this is the [`Self::login_password`] of a node with a known key, for `target`.
    pub(crate) fn is_login_password<'k>(
        password: &[u8],
        target: NodeId,
        key_of: impl FnOnce(NodeId) -> Option<&'k NodePublicKey>,
    ) -> bool {
        let parts = str::from_utf8(password).ok().and_then(|text| text.split_once(':'));
        parts.is_some_and(|(node, signature)| {
            let key = node.parse().ok().and_then(key_of);
            key.is_some_and(|key| key.has_signed(&login_message(target), signature))
        })
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("secret")
    }
}

impl NodePublicKey {
    /// Whether this is the result of [`NodeKey::sign`] for the message.
    pub(crate) fn has_signed(&self, message: &[u8], signature: &str) -> bool {
        let [key, signature] = [&*self.0, signature].map(|text| BASE64_STANDARD.decode(text).ok());
        key.zip(signature).is_some_and(|(key, signature)| {
            UnparsedPublicKey::new(&ED25519, key).verify(message, &signature).is_ok()
        })
    }
}

fn login_message(target: NodeId) -> Vec<u8> {
    [&b"logs in to"[..], &target.bytes()].concat()
}

impl Topology {
    /// The public key of a member. It has none until the upgrade to 0.5.0 is finalized.
    #[must_use]
    pub fn public_key_of(&self, node: NodeId) -> Option<&NodePublicKey> {
        self.node(node)?.addresses.public_key.as_ref()
    }

    /// Whether all members have announced their keys.
    #[must_use]
    pub fn has_all_public_keys(&self) -> bool {
        self.nodes().all(|node| node.addresses.public_key.is_some())
    }

    /// Whether a node was removed recently, and has not joined again.
    pub(crate) fn was_removed(&self, node: NodeId) -> bool {
        self.node(node).is_none() && self.former_members.iter().any(|(id, _)| *id == node)
    }

    /// Whether a node with this key was removed recently.
    pub(crate) fn is_former_member(&self, node: NodeId, key: &NodePublicKey) -> bool {
        self.former_members.iter().any(|(id, known)| (*id, known) == (node, key))
    }

    /// Remembers the key of a node that is being removed. It may still have to vote, and must be
    /// able to find out about its removal.
    pub(crate) fn remember_former_member(&mut self, node: &TopologyNode) {
        let Some(key) = node.addresses.public_key.clone() else { return };
        if self.former_members.len() == FORMER_MEMBERS_MAX {
            self.former_members.remove(0);
        }
        self.former_members.push((node.id, key));
    }
}
