//! Keeps a copy of a node away from the original's cluster. A copy has the same node ID, cluster ID
//! and key, so the handshake also compares two things that are not in the data directory:
//!
//! ```text
//!   nonce   "EGID" │ hash of deployment-name, or 0: [6] │ process ID: [6] │ "KEYS" │ random: [12]
//! ```
//!
//! The proofs cover the nonces. Up to 0.4.0, "KEYS" is random too. 0.1.0 sends only random bytes,
//! and is never taken for a copy.
//!
//! A second process with the ID of a living node is refused. If it has just started, it then
//! ignores all nodes, so that several copies cannot form a majority. That ends when the refusing
//! node accepts it or stops refusing, as after a quick reboot. If the refusals go on, it lasts
//! until a restart.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant},
};

use sha2::{Digest, Sha256};

use crate::{cluster::NodeAddress, os::entropy::entropy, topology::NodeId};

/// Size of each side's nonce.
pub(super) const NONCE_BYTES: usize = 32;
const MAGIC: &[u8] = b"EGID";
const TAG_BYTES: usize = 6;
/// Marks the nonce of a release that exchanges [proofs](super::proofs).
const PROOFS_MARK: &[u8] = b"KEYS";
/// A living node sends a heartbeat to each voter every second, and to the others every two. A
/// refused one retries as often.
const SILENCE_MAX: Duration = Duration::from_millis(2500);
/// A process that is refused for this long is a copy.
const REFUSAL_MAX: Duration = Duration::from_secs(10);
/// An older process is the original, and a node that refuses it belongs to a copy.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);

pub(super) const DUPLICATE_MESSAGE: &str = "another running process has the same node ID";

type IdentityTag = [u8; TAG_BYTES];

/// The process of another node. Its incoming connections keep it alive.
#[derive(Debug)]
pub(crate) struct PeerProcess {
    id: IdentityTag,
    /// `None` once another process has replaced it.
    last_heard: Mutex<Option<Instant>>,
}

impl PeerProcess {
    /// Records a frame. Returns false if the process has been replaced.
    pub(super) fn record_frame(&self, now: Instant) -> bool {
        lock(&self.last_heard).as_mut().map(|at| *at = now).is_some()
    }
}

/// This process, and those that it has accepted. See the [module](self).
#[derive(Debug)]
pub(crate) struct ProcessIdentity {
    deployment: IdentityTag,
    pub(super) id: IdentityTag,
    started: Instant,
    peers: Mutex<BTreeMap<NodeId, Weak<PeerProcess>>>,
    /// The times of each node's first and last consecutive refusal.
    refusals: Mutex<BTreeMap<NodeAddress, (Instant, Instant)>>,
}

impl ProcessIdentity {
    pub(crate) fn new(deployment_name: &str) -> Self {
        let hash = |bytes: &[u8]| *Sha256::digest(bytes).first_chunk().expect("32 bytes");
        let name = Some(deployment_name.as_bytes()).filter(|name| !name.is_empty());
        Self {
            deployment: name.map(hash).unwrap_or_default(),
            id: hash(&entropy().to_le_bytes()),
            started: Instant::now(),
            peers: Mutex::default(),
            refusals: Mutex::default(),
        }
    }

    /// The nonce for a new connection. A copy makes none.
    pub(super) fn new_nonce(&self) -> io::Result<[u8; NONCE_BYTES]> {
        if self.is_copy() {
            return Err(io::Error::other(DUPLICATE_MESSAGE));
        }
        let (mut nonce, prefix) =
            ([0; NONCE_BYTES], [MAGIC, &self.deployment, &self.id, PROOFS_MARK].concat());
        getrandom::fill(&mut nonce).map_err(|error| io::Error::other(error.to_string()))?;
        nonce[..prefix.len()].copy_from_slice(&prefix);
        Ok(nonce)
    }

    /// Checks the deployment in a peer's nonce. Returns the ID of its process, if it sends one.
    pub(super) fn check_nonce(&self, nonce: &[u8]) -> io::Result<Option<IdentityTag>> {
        let Some(([deployment, id, ..], _)) = nonce.strip_prefix(MAGIC).map(<[u8]>::as_chunks)
        else {
            return Ok(None);
        };
        let names = [*deployment, self.deployment];
        if names[0] != names[1] && !names.contains(&IdentityTag::default()) {
            return Err(io::Error::other("it has another deployment-name"));
        }
        Ok(Some(*id))
    }

    /// Accepts a process as a node, unless another one is alive.
    pub(super) fn admit(
        &self,
        node: NodeId,
        id: IdentityTag,
        now: Instant,
    ) -> Option<Arc<PeerProcess>> {
        let mut peers = lock(&self.peers);
        if let Some(known) = peers.get(&node).and_then(Weak::upgrade) {
            if known.id == id {
                return Some(known);
            }
            lock(&known.last_heard).take_if(|at| now - *at > SILENCE_MAX)?;
        }
        let process = Arc::new(PeerProcess { id, last_heard: Mutex::new(Some(now)) });
        peers.retain(|_, process| process.strong_count() > 0);
        peers.insert(node, Arc::downgrade(&process));
        Some(process)
    }

    /// Records whether the node at an address has refused this process.
    pub(super) fn record_handshake(&self, at: &NodeAddress, is_refused: bool, now: Instant) {
        if self.is_copy() {
            return;
        }
        let mut refusals = lock(&self.refusals);
        let earlier = refusals.remove(at).filter(|(_, last)| now - *last <= SILENCE_MAX);
        let first = earlier.map_or(now, |(first, _)| first);
        if is_refused && first - self.started < STARTUP_PERIOD {
            refusals.insert(at.clone(), (first, now));
            if now - first >= REFUSAL_MAX {
                tracing::error!(
                    "This node is a copy of a running node, and takes no part in its cluster. To \
                     use its data, stop it and run 'eagle-node cluster detach'"
                );
            }
        }
    }

    /// Whether this process must ignore other nodes.
    pub(super) fn is_isolated(&self, now: Instant) -> bool {
        self.is_copy() || lock(&self.refusals).values().any(|(_, last)| now - *last <= SILENCE_MAX)
    }

    fn is_copy(&self) -> bool {
        lock(&self.refusals).values().any(|(first, last)| *last - *first >= REFUSAL_MAX)
    }
}

/// The part of a nonce that is the same for all connections of a process.
pub(super) fn constant_part(nonce: &[u8]) -> &[u8] {
    &nonce[..MAGIC.len() + 2 * TAG_BYTES + PROOFS_MARK.len()]
}

/// Whether the sender of a nonce exchanges [proofs](super::proofs).
pub(super) fn has_proofs(nonce: &[u8]) -> bool {
    constant_part(nonce).ends_with(PROOFS_MARK)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_names_are_refused() {
        // So a name can be added node by node, also beside 0.1.0.
        let [a, b, unnamed] = ["a", "b", ""].map(ProcessIdentity::new);
        let pairs = [(&a, &a), (&a, &unnamed), (&unnamed, &a), (&a, &b)];
        let accepted = pairs.map(|(own, peer)| own.check_nonce(&peer.new_nonce().unwrap()).is_ok());
        assert_eq!(accepted, [true, true, true, false]);
        assert_eq!(a.check_nonce(&[7; NONCE_BYTES]).unwrap(), None);
    }

    #[test]
    fn a_process_is_replaced_once_it_is_silent_or_disconnected() {
        // After a power loss its connections stay open.
        let (own, node, now) = (ProcessIdentity::new(""), NodeId::new([1; 20]), Instant::now());
        let (first, later) = (own.admit(node, [1; 6], now).unwrap(), now + 2 * SILENCE_MAX);
        assert!(own.admit(node, [2; 6], now).is_none() && first.record_frame(now));
        assert!(own.admit(node, [2; 6], later).is_some() && !first.record_frame(later));
        assert!(own.admit(node, [3; 6], later).is_some());
    }

    #[test]
    fn only_lasting_refusals_after_a_start_isolate_for_good() {
        // The ranges are the seconds in which the process is refused.
        for (seconds, is_copy) in [(0..3, false), (0..12, true), (40..60, false)] {
            let (own, at) = (ProcessIdentity::new(""), NodeAddress::default());
            let time = |second| own.started + Duration::from_secs(second);
            seconds.clone().for_each(|second| own.record_handshake(&at, true, time(second)));
            assert_eq!(own.is_isolated(time(seconds.end)), seconds.start == 0);
            own.record_handshake(&at, false, time(seconds.end));
            assert_eq!(own.is_isolated(time(seconds.end)), is_copy);
        }
    }
}
