//! The handshake of the cluster bus, in which both ends authenticate.
//!
//! ```text
//!   the connecting node                       the accepting node
//!     greeting: magic, node ID, nonce ───────▶
//!                                ◀───────────── nonce
//!     its proofs ───────────────────────────▶
//!                                ◀───────────── its own proofs, or why it refuses
//! ```
//!
//! The last two messages are JSON, after their length in two little-endian bytes. The connecting
//! node proves first, and the accepting one proves only a secret or password that it has received.
//! So an unauthenticated peer gets nothing to guess passwords against.
//!
//! 0.4.0 and earlier have other nonces ([`super::identity`]). Each of their proofs is the HMAC of
//! the secret, which may be empty, and they refuse by closing the connection.

use std::{io, net::SocketAddr, sync::Arc, time::Instant};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    admission::{PeerAccess, PeerRefusal},
    connection::{BusOptions, BusSocket, read_array},
    identity::{self, DUPLICATE_MESSAGE, NONCE_BYTES, PeerProcess},
    proofs::{HandshakeProofs, HandshakeTranscript, LOGINS_MAX, OwnCredentials, PeerCredentials},
};
use crate::{acl::password::PasswordHash, cluster::NodeAddress, topology::NodeId};

/// The first bytes of each connection between nodes. The last byte is the version.
const MAGIC: [u8; 8] = *b"EAGLECL\x01";
/// Size of a greeting.
const GREETING_BYTES: usize = MAGIC.len() + 20 + NONCE_BYTES;

/// The labels of the transcripts. The last is that of an accepting node, if another process has the
/// ID in the greeting.
const INITIATOR: &[u8] = b"opens";
const ACCEPTOR: &[u8] = b"accepts";
const REFUSER: &[u8] = b"refuses";

/// The last message.
#[derive(Debug, Serialize, Deserialize)]
enum HandshakeReply {
    Accepted(HandshakeProofs),
    /// Another process has the ID in the greeting.
    Duplicate(HandshakeProofs),
    Refused(String),
}

/// The result of a handshake, for the accepting node.
pub(super) struct AcceptedPeer {
    /// Its process, unless it runs 0.1.0.
    pub(super) process: Option<Arc<PeerProcess>>,
    pub(super) credentials: PeerCredentials,
}

/// A connection after the exchange of its nonces.
struct Handshake<'a> {
    bus: &'a BusOptions,
    socket: &'a mut dyn BusSocket,
    /// The local and the remote address.
    endpoints: (SocketAddr, SocketAddr),
    greeting: [u8; GREETING_BYTES],
    /// The nonce of the accepting node.
    nonce: [u8; NONCE_BYTES],
    own: OwnCredentials,
}

/// Authenticates a connection to the node at an address.
pub(super) async fn initiate(
    bus: &BusOptions,
    socket: &mut dyn BusSocket,
    endpoints: (SocketAddr, SocketAddr),
    at: &NodeAddress,
) -> io::Result<()> {
    let node = bus.node_id.get().map_or([0; 20], NodeId::bytes);
    let greeting = [&MAGIC[..], &node, &bus.identity.new_nonce()?].concat();
    send(socket, &greeting).await?;
    let (greeting, nonce) = (greeting.try_into().expect("its size"), read_array(socket).await?);
    bus.identity.check_nonce(&nonce)?;
    let own = bus.admission.own_credentials();
    let mut handshake = Handshake { bus, socket, endpoints, greeting, nonce, own };
    let is_duplicate = match identity::has_proofs(&nonce) {
        true => handshake.prove_to_acceptor().await?,
        false => handshake.prove_to_older_acceptor().await?,
    };
    bus.identity.record_handshake(at, is_duplicate, Instant::now());
    if is_duplicate { Err(io::Error::other(DUPLICATE_MESSAGE)) } else { Ok(()) }
}

/// Authenticates a connection from another node, whose ID `claimed` gets. A subcommand has none.
pub(super) async fn accept(
    bus: &BusOptions,
    socket: &mut dyn BusSocket,
    endpoints: (SocketAddr, SocketAddr),
    claimed: &mut Option<NodeId>,
) -> io::Result<AcceptedPeer> {
    let greeting: [u8; GREETING_BYTES] = read_array(socket).await?;
    let Some((node, peer_nonce)) =
        greeting.strip_prefix(&MAGIC).and_then(<[u8]>::split_first_chunk)
    else {
        return Err(io::Error::other("it is no node of EagleDB"));
    };
    let (node, nonce) = ((*node != [0; 20]).then(|| NodeId::new(*node)), bus.identity.new_nonce()?);
    *claimed = node;
    send(socket, &nonce).await?;
    let (has_proofs, own) = (identity::has_proofs(peer_nonce), bus.admission.own_credentials());
    let mut handshake = Handshake { bus, socket, endpoints, greeting, nonce, own };
    let credentials = match has_proofs {
        true => handshake.admit_initiator().await?,
        false => handshake.admit_older_initiator(node).await?,
    };
    let (identity, now) = (&bus.identity, Instant::now());
    // A stranger must not displace the process whose ID it claims.
    let is_stranger = bus.admission.access_of(&credentials, now) == Ok(PeerAccess::OlderStranger);
    let peer = node.zip(identity.check_nonce(peer_nonce)?).filter(|_| !is_stranger);
    // An isolated process may be a copy, so it must not refuse the original.
    let peer = peer.filter(|(_, id)| *id != identity.id && !identity.is_isolated(now));
    let other = peer.filter(|_| node != bus.node_id.get());
    let process = other.and_then(|(node, id)| identity.admit(node, id, now));
    let is_duplicate = peer.is_some() && process.is_none();
    let transcript = handshake.transcript(if is_duplicate { REFUSER } else { ACCEPTOR });
    if has_proofs {
        let (secret, logins) =
            (credentials.secret.clone(), Vec::from_iter(credentials.login.clone()));
        let proofs = transcript.prove(&OwnCredentials { secret, logins, ..handshake.own });
        let reply = if is_duplicate { HandshakeReply::Duplicate } else { HandshakeReply::Accepted };
        send_json(handshake.socket, &reply(proofs)).await?;
    } else {
        send(handshake.socket, &transcript.prove_secret(&handshake.own.secret)).await?;
    }
    match is_duplicate {
        true => Err(io::Error::other(DUPLICATE_MESSAGE)),
        false => Ok(AcceptedPeer { process, credentials }),
    }
}

impl Handshake<'_> {
    /// Returns whether the other node knows another process with this node's ID.
    async fn prove_to_acceptor(&mut self) -> io::Result<bool> {
        let proofs = self.transcript(INITIATOR).prove(&self.own);
        send_json(self.socket, &proofs).await?;
        let (label, proofs) = match read_json(self.socket).await? {
            HandshakeReply::Accepted(proofs) => (ACCEPTOR, proofs),
            HandshakeReply::Duplicate(proofs) => (REFUSER, proofs),
            HandshakeReply::Refused(reason) => return Err(denied(reason)),
        };
        let transcript = self.transcript(label);
        let login = self.own.logins.iter().find_map(|offered| {
            let hash = PasswordHash::from_password(&offered.password.0);
            transcript.open(proofs.logins.first()?, &hash)
        });
        let peer = PeerCredentials { login, ..self.verify(&transcript, &proofs) };
        self.bus.admission.check_acceptor(&peer, self.bus.is_for_meet).map_err(denied)?;
        Ok(label == REFUSER)
    }

    async fn prove_to_older_acceptor(&mut self) -> io::Result<bool> {
        let proof = self.transcript(INITIATOR).prove_secret(&self.own.secret);
        send(self.socket, &proof).await?;
        let proof = read_array(self.socket).await.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => denied(PeerRefusal::Secret.advice()),
            _ => error,
        })?;
        let is_proven =
            |label: &&[u8]| self.transcript(label).proves_secret(&proof, &self.own.secret);
        let label = [ACCEPTOR, REFUSER].into_iter().find(is_proven);
        let label = label.ok_or_else(|| denied(PeerRefusal::Secret))?;
        self.bus.admission.check_older_acceptor(&self.older_peer(None)).map_err(denied)?;
        Ok(label == REFUSER)
    }

    async fn admit_initiator(&mut self) -> io::Result<PeerCredentials> {
        let mut proofs: HandshakeProofs = read_json(self.socket).await?;
        proofs.logins.truncate(LOGINS_MAX);
        let (transcript, admission) = (self.transcript(INITIATOR), &self.bus.admission);
        let open = |sealed: &_, hash: &_| transcript.open(sealed, hash);
        let login = admission.find_login(&proofs.logins, self.endpoints, open);
        let peer = PeerCredentials { login, ..self.verify(&transcript, &proofs) };
        if let Err(refusal) = admission.access_of(&peer, Instant::now()) {
            // The refusal is logged even if the peer has not waited for it.
            let reply = HandshakeReply::Refused(refusal.advice().to_owned());
            let _ = send_json(self.socket, &reply).await;
            return Err(denied(refusal));
        }
        Ok(peer)
    }

    async fn admit_older_initiator(&mut self, node: Option<NodeId>) -> io::Result<PeerCredentials> {
        let proof = read_array(self.socket).await?;
        if !self.transcript(INITIATOR).proves_secret(&proof, &self.own.secret) {
            return Err(denied(PeerRefusal::Secret));
        }
        let peer = PeerCredentials { is_older: true, ..self.older_peer(node) };
        self.bus.admission.access_of(&peer, Instant::now()).map_err(denied)?;
        Ok(peer)
    }

    fn transcript(&self, label: &[u8]) -> HandshakeTranscript {
        HandshakeTranscript {
            bytes: [label, &self.greeting, &self.nonce].concat(),
            acceptor: identity::constant_part(&self.nonce).to_vec(),
        }
    }

    fn verify(&self, transcript: &HandshakeTranscript, of: &HandshakeProofs) -> PeerCredentials {
        PeerCredentials { is_local: self.is_local(), ..transcript.verify(of, &self.own.secret) }
    }

    /// A node of an older release, which has proven the secret.
    fn older_peer(&self, node: Option<NodeId>) -> PeerCredentials {
        let (secret, is_local) = (self.own.secret.clone(), self.is_local());
        PeerCredentials { node, secret, is_local, ..PeerCredentials::default() }
    }

    fn is_local(&self) -> bool {
        self.endpoints.1.ip().to_canonical().is_loopback()
    }
}

/// The error of a failed authentication.
pub(super) fn denied(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

async fn send(socket: &mut dyn BusSocket, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

async fn send_json(
    socket: &mut dyn BusSocket,
    message: &(impl Serialize + Sync),
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u16::try_from(json.len());
    let length = length.map_err(|_| denied("the passwords are too long: set cluster-secret"))?;
    send(socket, &[&length.to_le_bytes()[..], &json].concat()).await
}

async fn read_json<T: DeserializeOwned>(socket: &mut dyn BusSocket) -> io::Result<T> {
    let mut json = vec![0; usize::from(socket.read_u16_le().await?)];
    socket.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
