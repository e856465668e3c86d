//! The proofs that two nodes exchange in their [handshake](super::handshake): of a node's key, of
//! `cluster-secret`, and of a password. Each covers the *transcript*, which is the prover's side,
//! the greeting and the other nonce. So none can be replayed or reflected.
//!
//! A node stores only the SHA-256 of a password, which `ACL LIST` shows and backups contain.
//! Knowing it must not be enough. So the password itself is sent, encrypted with a key that is
//! derived from that hash, as SCRAM (RFC 5802) sends its client key.

use std::sync::Arc;

use hmac::{Hmac, KeyInit, Mac};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::{
    acl::password::PasswordHash,
    config::{logins::PlainLogin, value::SecretBytes},
    topology::{NodeId, NodeKey, NodePublicKey},
};

/// The maximum number of logins in a handshake.
pub(super) const LOGINS_MAX: usize = 4;

/// What this node proves.
#[derive(Debug, Default)]
pub(super) struct OwnCredentials {
    pub(super) node: Option<(NodeId, Arc<NodeKey>)>,
    /// Empty for none.
    pub(super) secret: SecretBytes,
    pub(super) logins: Vec<PlainLogin>,
}

/// What a peer has proven.
#[derive(Debug, Default)]
pub(super) struct PeerCredentials {
    /// The ID that it claims.
    pub(super) node: Option<NodeId>,
    pub(super) key: Option<NodePublicKey>,
    /// Empty for none.
    pub(super) secret: SecretBytes,
    pub(super) login: Option<PlainLogin>,
    /// It is on this host.
    pub(super) is_local: bool,
    /// It has connected with the handshake of 0.4.0.
    pub(super) is_older: bool,
}

/// The proofs of one side.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandshakeProofs {
    /// The node's ID and key, with its signature of the transcript.
    node: Option<(NodeId, NodePublicKey, String)>,
    /// The HMAC of the transcript, keyed with the secret.
    secret: Option<[u8; 32]>,
    pub(super) logins: Vec<SealedLogin>,
}

/// A password that only a node with its hash can read.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SealedLogin {
    pub(super) user: Vec<u8>,
    /// The same for each attempt with this password at one process, so that it counts as one guess.
    pub(super) guess_id: [u8; 32],
    ciphertext: Vec<u8>,
}

/// What the proofs of one side of a connection cover.
pub(super) struct HandshakeTranscript {
    pub(super) bytes: Vec<u8>,
    /// The part that is the same for all connections to the accepting process.
    pub(super) acceptor: Vec<u8>,
}

fn hmac(key: &[u8], message: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("a key of any length").chain_update(message)
}

impl HandshakeTranscript {
    pub(super) fn prove(&self, own: &OwnCredentials) -> HandshakeProofs {
        HandshakeProofs {
            node: own.node.as_ref().map(|(id, key)| (*id, key.public_key(), key.sign(&self.bytes))),
            secret: (!own.secret.is_empty()).then(|| self.prove_secret(&own.secret)),
            logins: own.logins.iter().take(LOGINS_MAX).map(|login| self.seal(login)).collect(),
        }
    }

    /// The peer's key and secret, as far as it has proven them. `secret` is that of this node.
    pub(super) fn verify(&self, proofs: &HandshakeProofs, secret: &SecretBytes) -> PeerCredentials {
        let node = proofs.node.as_ref();
        let node = node.filter(|(_, key, signature)| key.has_signed(&self.bytes, signature));
        let has_secret = proofs.secret.is_some_and(|proof| self.proves_secret(&proof, secret));
        PeerCredentials {
            node: node.map(|(id, ..)| *id),
            key: node.map(|(_, key, _)| key.clone()),
            secret: if has_secret { secret.clone() } else { SecretBytes::default() },
            ..PeerCredentials::default()
        }
    }

    pub(super) fn prove_secret(&self, secret: &SecretBytes) -> [u8; 32] {
        hmac(&secret.0, &self.bytes).finalize().into_bytes().into()
    }

    /// Verifies in constant time.
    pub(super) fn proves_secret(&self, proof: &[u8; 32], secret: &SecretBytes) -> bool {
        hmac(&secret.0, &self.bytes).verify_slice(proof).is_ok()
    }

    fn seal(&self, login: &PlainLogin) -> SealedLogin {
        let hash = PasswordHash::from_password(&login.password.0);
        let ((key, nonce), mut ciphertext) = (self.cipher(&hash), login.password.0.clone());
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut ciphertext).expect("a short text");
        let guess_id = hmac(hash.bytes(), &self.acceptor).finalize().into_bytes().into();
        SealedLogin { user: login.user.clone(), guess_id, ciphertext }
    }

    /// The login, if its password has this hash.
    pub(super) fn open(&self, sealed: &SealedLogin, hash: &PasswordHash) -> Option<PlainLogin> {
        hmac(hash.bytes(), &self.acceptor).verify_slice(&sealed.guess_id).ok()?;
        let ((key, nonce), mut text) = (self.cipher(hash), sealed.ciphertext.clone());
        let password = key.open_in_place(nonce, Aad::empty(), &mut text).ok()?;
        let is_valid = PasswordHash::from_password(password).matches(hash);
        is_valid.then(|| PlainLogin::new(&sealed.user, password))
    }

    /// Each key encrypts only one text, so the nonce can be constant.
    fn cipher(&self, hash: &PasswordHash) -> (LessSafeKey, Nonce) {
        let key = hmac(hash.bytes(), &self.bytes).finalize().into_bytes();
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("32 bytes");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transcript(bytes: &[u8]) -> HandshakeTranscript {
        HandshakeTranscript { bytes: bytes.to_vec(), acceptor: b"process".to_vec() }
    }

    #[test]
    fn proofs_hold_only_for_their_transcript() {
        // None can be replayed, but a repeated password is recognized as the same guess.
        let (id, key) = (NodeId::new([7; 20]), Arc::new(NodeKey::from_seed([1; 32])));
        let (secret, login) = (SecretBytes(b"secret".to_vec()), PlainLogin::new(b"ops", b"pw"));
        let own = OwnCredentials {
            node: Some((id, Arc::clone(&key))),
            secret: secret.clone(),
            logins: vec![login.clone()],
        };
        let (first, second) = (transcript(b"first"), transcript(b"second"));
        let (proofs, hash) = (first.prove(&own), PasswordHash::from_password(b"pw"));
        let peer = first.verify(&proofs, &secret);
        assert_eq!(
            (peer.node, peer.key, &peer.secret),
            (Some(id), Some(key.public_key()), &secret)
        );
        assert_eq!(first.open(&proofs.logins[0], &hash), Some(login));
        assert!(first.verify(&proofs, &SecretBytes(b"other".to_vec())).secret.is_empty());
        assert_eq!(first.open(&proofs.logins[0], &PasswordHash::from_password(b"other")), None);

        let replayed = second.verify(&proofs, &secret);
        assert!(replayed.node.is_none() && replayed.key.is_none() && replayed.secret.is_empty());
        assert_eq!(second.open(&proofs.logins[0], &hash), None);
        assert_eq!(second.prove(&own).logins[0].guess_id, proofs.logins[0].guess_id);
    }

    #[test]
    fn the_hash_of_a_password_is_no_proof() {
        // Its owner can encrypt for the acceptor, but does not know what to encrypt.
        let (transcript, hash) = (transcript(b"first"), PasswordHash::from_password(b"pw"));
        let mut forged = transcript.seal(&PlainLogin::new(b"ops", b"pw"));
        let (key, nonce) = transcript.cipher(&hash);
        forged.ciphertext = hash.to_string().into_bytes();
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut forged.ciphertext).unwrap();
        assert_eq!(transcript.open(&forged, &hash), None);
    }
}
