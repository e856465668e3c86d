//! Types for the origin of a command: its core, connection, peer and time.

use std::net::SocketAddr;

use eagle_shard::call::UnixMs;

/// A core (a pinned thread with its event loop) of this node, `0..cores`; core k owns shard k.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// The ID as an index.
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// A connection on one core: a generational index into its table, so that a late event for a closed
/// connection matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId {
    /// The index in the core's table. Indexes are reused.
    pub index: u32,
    /// How often the index was used before.
    pub generation: u32,
}

/// The current time, read once per turn (iteration) of the event loop.
#[derive(Clone, Copy, Debug, Default)]
pub struct TurnTime {
    /// Wall clock, for expiry.
    pub unix: UnixMs,
    /// The sub-millisecond part of the wall clock in microseconds (below 1000), for `TIME`.
    pub unix_sub_us: u16,
    /// Monotonic clock in microseconds, for idle times and intervals.
    pub mono_us: u64,
}

impl TurnTime {
    /// The monotonic time in microseconds at which a client's timeout ends. One of 0 never does.
    pub(crate) fn deadline_us(self, ms: u64) -> u64 {
        if ms == 0 { u64::MAX } else { self.mono_us.saturating_add(ms.saturating_mul(1000)) }
    }

    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn unix_us(&self) -> u64 {
        self.unix.0 * 1000 + u64::from(self.unix_sub_us)
    }
}

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAddr {
    /// TCP: the client's address and ours.
    Tcp {
        /// The client's address.
        remote: SocketAddr,
        /// The address that it connected to.
        local: SocketAddr,
    },
    /// A Unix socket at this path.
    Unix {
        /// The socket's path.
        path: String,
    },
    /// An internal thread that loads data, replicates another server or migrates keys.
    Internal {
        /// What sets it apart.
        role: InternalRole,
    },
}

/// The kind of an internal session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InternalRole {
    /// Any other.
    Plain,
    /// It acts for a command that holds its keys' locks, so it does not wait for them.
    LockHolder,
    /// It applies the data of the server that the failover group follows.
    SourceLink,
}

impl PeerAddr {
    /// An internal thread without a special role.
    pub const INTERNAL: Self = Self::Internal { role: InternalRole::Plain };
    /// See [`InternalRole::LockHolder`].
    pub const LOCK_HOLDER: Self = Self::Internal { role: InternalRole::LockHolder };
    /// See [`InternalRole::SourceLink`].
    pub const SOURCE_LINK: Self = Self::Internal { role: InternalRole::SourceLink };

    /// Whether it is on this host: a Unix socket or the loopback interface.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp { remote, .. } => remote.ip().to_canonical().is_loopback(),
            Self::Unix { .. } | Self::Internal { .. } => true,
        }
    }
}

/// The client's address, in Redis' format.
pub(crate) fn remote_address(peer: &PeerAddr) -> String {
    match peer {
        PeerAddr::Tcp { remote, .. } => format_address(*remote),
        PeerAddr::Unix { path } => format!("{path}:0"),
        PeerAddr::Internal { .. } => "node:0".to_owned(),
    }
}

/// The address that the client connected to.
pub(crate) fn local_address(peer: &PeerAddr) -> String {
    match peer {
        PeerAddr::Tcp { local, .. } => format_address(*local),
        PeerAddr::Unix { path } => format!("{path}:0"),
        PeerAddr::Internal { .. } => "node:0".to_owned(),
    }
}

/// Formats an address. An IPv4 client of a dual-stack socket is shown with its IPv4 address.
pub(crate) fn format_address(socket: SocketAddr) -> String {
    SocketAddr::new(socket.ip().to_canonical(), socket.port()).to_string()
}

/// Whole seconds between two readings of the monotonic clock in microseconds.
#[must_use]
pub fn seconds_since(then_us: u64, now: TurnTime) -> u64 {
    now.mono_us.saturating_sub(then_us) / 1_000_000
}

/// A client of any core.
pub(crate) type ClientId = (CoreId, ConnId);

/// The placeholder connection for work that no client has requested. No real connection has this
/// ID.
pub(crate) const NO_CLIENT: ConnId = ConnId { index: u32::MAX, generation: u32::MAX };
