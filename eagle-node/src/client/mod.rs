//! Loads data from other servers: from Redis or Valkey files, and over the network. The work runs
//! on threads other than the cores, and never blocks a core.
//!
//! ```text
//!   RDB, AOF ─▶ import ──────┐                    ┌─▶ core 0     each pipeline is a connection to a
//!                            ├─▶ sharded loader ──┼─▶ core 1     core that carries ordinary commands
//!   a primary ─▶ replica ────┘                    └─▶ ...
//! ```
//!
//! - A busy core stops reading from its pipeline, which blocks the loading thread.
//! - The commands are never rejected
//!   ([`Session::is_internal`](crate::core::connection::Session::is_internal)).
//! - An error reply to any of them aborts the load: nothing is skipped silently.
//! - Slots that move to another node go the same way (`cluster::migration`): its lanes lead there.

pub(crate) mod connection;
mod loopback_listeners;
pub(crate) mod pipeline;
pub(crate) mod request_parser;
pub(crate) mod sharded_loader;
pub(crate) mod tls_proxy;

use std::{io, net::TcpStream, os::unix::net::UnixStream};

pub use self::loopback_listeners::{LoopbackListener, LoopbackListeners};

use crate::config::Config;

/// The purpose of a connection to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPurpose {
    /// Replicating the other server.
    Replicate,
    /// Migrating keys to it.
    Migrate,
}

/// Starts TLS on a connection to the named server. Returns the plaintext end.
pub type TlsConnectFn = fn(&Config, ConnectionPurpose, TcpStream, &str) -> io::Result<UnixStream>;
