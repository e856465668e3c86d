//! Two nodes show each other that they know the secret of the cluster, and neither sends it.
//!
//! ```text
//!  the node that connects                    the node that accepts
//!    greeting: magic, its name, chance ─────▶
//!                               ◀───────────── chance
//!    proof ────────────────────────────────▶  wrong? no, and the end
//!                               ◀───────────── yes, and its own proof
//! ```
//!
//! A proof is the HMAC-SHA-256 of the side's name, the greeting and the other's chance, with the
//! secret as the key. The node that connects gives its proof first. So a stranger who connects gets
//! nothing on which to try passwords. An empty secret is a secret like any other: both must have
//! it.

use hmac::{Hmac, Mac};
use sha2::Sha256;

use crate::topology::NodeId;

/// Begins each connection between nodes. The last byte is the version.
const MAGIC: [u8; 8] = *b"EAGLECL\x01";
/// Bytes of chance of each side.
pub const CHANCE_BYTES: usize = 32;
/// Bytes of a greeting.
pub const GREETING_BYTES: usize = 8 + 20 + CHANCE_BYTES;
/// Bytes of a proof.
pub const PROOF_BYTES: usize = 32;

/// A side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node that connects.
    Opens,
    /// The node that accepts.
    Accepts,
}

/// What the node that connects says first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting([u8; GREETING_BYTES]);

impl Greeting {
    /// The greeting of a node. `eagle-node cluster` is none, and greets without a name.
    #[must_use]
    pub fn new(node: Option<NodeId>, chance: [u8; CHANCE_BYTES]) -> Self {
        let mut bytes = [0; GREETING_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..28].copy_from_slice(&node.map_or([0; 20], NodeId::bytes));
        bytes[28..].copy_from_slice(&chance);
        Self(bytes)
    }

    /// Reads a greeting. `None`: it is something else, for instance a client's command.
    #[must_use]
    pub fn read(bytes: [u8; GREETING_BYTES]) -> Option<Self> {
        bytes.starts_with(&MAGIC).then_some(Self(bytes))
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8; GREETING_BYTES] {
        &self.0
    }

    /// The node that greets, if it is one.
    ///
    /// # Panics
    /// Never.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        let name: [u8; 20] = self.0[8..28].try_into().expect("20 bytes");
        (name != [0; 20]).then(|| NodeId::new(name))
    }

    /// The proof of a side.
    #[must_use]
    pub fn prove(
        &self,
        side: Side,
        secret: &[u8],
        chance: &[u8; CHANCE_BYTES],
    ) -> [u8; PROOF_BYTES] {
        self.mac(side, secret, chance).finalize().into_bytes().into()
    }

    /// Whether the proof of a side is right. It takes the same time for all wrong ones.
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
        // A proof cannot be sent back, nor used again for another connection.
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
