//! Mutual challenge-response authentication: two nodes prove that they know the cluster secret
//! without sending it.
//!
//! ```text
//!   the connecting node                       the accepting node
//!     greeting: magic, node ID, nonce ───────▶
//!                                ◀───────────── nonce
//!     proof ────────────────────────────────▶  if wrong: rejects and closes
//!                                ◀───────────── accepts, with its own proof
//! ```
//!
//! A proof is the HMAC-SHA-256 of the side's label, the greeting and the other nonce, keyed with
//! the secret. The connecting node sends its proof first, so an unauthenticated peer gets nothing
//! to guess passwords against. An empty secret is not special: both nodes must have it.

use hmac::{Hmac, Mac};
use sha2::Sha256;

use crate::topology::NodeId;

/// The first bytes of each connection between nodes. The last byte is the version.
const MAGIC: [u8; 8] = *b"EAGLECL\x01";
/// Size of each side's nonce.
pub const NONCE_BYTES: usize = 32;
/// Size of a greeting.
pub const GREETING_BYTES: usize = 8 + 20 + NONCE_BYTES;
/// Size of a proof.
pub const PROOF_BYTES: usize = 32;

/// A side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeSide {
    /// The connecting node.
    Initiator,
    /// The accepting node.
    Acceptor,
    /// The accepting node, if another process has the ID in the greeting.
    Refuser,
}

/// The connecting node's first message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeGreeting([u8; GREETING_BYTES]);

impl HandshakeGreeting {
    /// Creates a node's greeting. `eagle-node cluster` is not a node and sends no node ID.
    #[must_use]
    pub fn new(node: Option<NodeId>, nonce: [u8; NONCE_BYTES]) -> Self {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..28].copy_from_slice(&node.map_or([0; 20], NodeId::bytes));
        bytes[28..].copy_from_slice(&nonce);
        Self(bytes)
    }

    /// Parses a greeting. Returns `None` for anything else, such as a client's command.
    #[must_use]
    pub fn parse(bytes: [u8; GREETING_BYTES]) -> Option<Self> {
        bytes.starts_with(&MAGIC).then_some(Self(bytes))
    }

    /// The encoded greeting.
    #[must_use]
    pub fn bytes(&self) -> &[u8; GREETING_BYTES] {
        &self.0
    }

    /// The sender's ID, if the sender is a node.
    ///
    /// # Panics
    /// Never.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        let name: [u8; 20] = self.0[8..28].try_into().expect("20 bytes");
        (name != [0; 20]).then(|| NodeId::new(name))
    }

    pub(super) fn nonce(&self) -> &[u8] {
        &self.0[28..]
    }

    /// Computes the proof of one side.
    #[must_use]
    pub fn prove(
        &self,
        side: HandshakeSide,
        secret: &[u8],
        nonce: &[u8; NONCE_BYTES],
    ) -> [u8; PROOF_BYTES] {
        self.mac(side, secret, nonce).finalize().into_bytes().into()
    }

    /// Verifies the proof of one side in constant time.
    #[must_use]
    pub fn is_valid_proof(
        &self,
        side: HandshakeSide,
        secret: &[u8],
        nonce: &[u8; NONCE_BYTES],
        proof: &[u8; PROOF_BYTES],
    ) -> bool {
        self.mac(side, secret, nonce).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: HandshakeSide, secret: &[u8], nonce: &[u8; NONCE_BYTES]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("a key of any length");
        mac.update(match side {
            HandshakeSide::Initiator => b"opens",
            HandshakeSide::Acceptor => b"accepts",
            HandshakeSide::Refuser => b"refuses",
        });
        mac.update(&self.0);
        mac.update(nonce);
        mac
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_bound_to_its_side_secret_and_connection() {
        // A proof cannot be reflected, nor replayed on another connection.
        let node = NodeId::new([7; 20]);
        let greeting = HandshakeGreeting::new(Some(node), [1; NONCE_BYTES]);
        assert_eq!(HandshakeGreeting::parse(*greeting.bytes()), Some(greeting.clone()));
        assert_eq!(greeting.node(), Some(node));
        assert_eq!(HandshakeGreeting::parse([b'*'; GREETING_BYTES]), None);
        let nonce = [2; NONCE_BYTES];
        let proof = greeting.prove(HandshakeSide::Initiator, b"secret", &nonce);
        assert!(greeting.is_valid_proof(HandshakeSide::Initiator, b"secret", &nonce, &proof));
        assert!(!greeting.is_valid_proof(HandshakeSide::Acceptor, b"secret", &nonce, &proof));
        assert!(!greeting.is_valid_proof(HandshakeSide::Initiator, b"", &nonce, &proof));
        assert!(!greeting.is_valid_proof(
            HandshakeSide::Initiator,
            b"secret",
            &[3; NONCE_BYTES],
            &proof
        ));
        let other = HandshakeGreeting::new(Some(node), [4; NONCE_BYTES]);
        assert!(!other.is_valid_proof(HandshakeSide::Initiator, b"secret", &nonce, &proof));
    }
}
