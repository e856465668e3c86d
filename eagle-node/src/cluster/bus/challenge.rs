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
pub const CHANCE_BYTES: usize = 32;
/// Size of a greeting.
pub const GREETING_BYTES: usize = 8 + 20 + CHANCE_BYTES;
/// Size of a proof.
pub const PROOF_BYTES: usize = 32;

/// A side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The connecting node.
    Opens,
    /// The accepting node.
    Accepts,
}

/// The connecting node's first message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting([u8; GREETING_BYTES]);

impl Greeting {
    /// Creates a node's greeting. `eagle-node cluster` is not a node and sends no node ID.
    #[must_use]
    pub fn new(node: Option<NodeId>, chance: [u8; CHANCE_BYTES]) -> Self {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..28].copy_from_slice(&node.map_or([0; 20], NodeId::bytes));
        bytes[28..].copy_from_slice(&chance);
        Self(bytes)
    }

    /// Parses a greeting. Returns `None` for anything else, such as a client's command.
    #[must_use]
    pub fn read(bytes: [u8; GREETING_BYTES]) -> Option<Self> {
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

    /// Computes the proof of one side.
    #[must_use]
    pub fn prove(
        &self,
        side: Side,
        secret: &[u8],
        chance: &[u8; CHANCE_BYTES],
    ) -> [u8; PROOF_BYTES] {
        self.mac(side, secret, chance).finalize().into_bytes().into()
    }

    /// Verifies the proof of one side in constant time.
    #[must_use]
    pub fn is_proof(
        &self,
        side: Side,
        secret: &[u8],
        chance: &[u8; CHANCE_BYTES],
        proof: &[u8; PROOF_BYTES],
    ) -> bool {
        self.mac(side, secret, chance).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: Side, secret: &[u8], chance: &[u8; CHANCE_BYTES]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("a key of any length");
        mac.update(match side {
            Side::Opens => b"opens",
            Side::Accepts => b"accepts",
        });
        mac.update(&self.0);
        mac.update(chance);
        mac
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_good_for_its_side_its_secret_and_its_connection() {
        // A proof cannot be reflected, nor replayed on another connection.
        let node = NodeId::new([7; 20]);
        let greeting = Greeting::new(Some(node), [1; CHANCE_BYTES]);
        assert_eq!(Greeting::read(*greeting.bytes()), Some(greeting.clone()));
        assert_eq!(greeting.node(), Some(node));
        assert_eq!(Greeting::read([b'*'; GREETING_BYTES]), None);
        let chance = [2; CHANCE_BYTES];
        let proof = greeting.prove(Side::Opens, b"secret", &chance);
        assert!(greeting.is_proof(Side::Opens, b"secret", &chance, &proof));
        assert!(!greeting.is_proof(Side::Accepts, b"secret", &chance, &proof));
        assert!(!greeting.is_proof(Side::Opens, b"", &chance, &proof));
        assert!(!greeting.is_proof(Side::Opens, b"secret", &[3; CHANCE_BYTES], &proof));
        let other = Greeting::new(Some(node), [4; CHANCE_BYTES]);
        assert!(!other.is_proof(Side::Opens, b"secret", &chance, &proof));
    }
}
