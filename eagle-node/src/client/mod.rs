//! The node as a RESP client, of other servers and of its own cores. These connections block, so
//! they are never used on a core's thread.
//!
//! | module | contents |
//! | --- | --- |
//! | `connection` | a connection to a server: connects, logs in, sends requests and reads replies |
//! | `pipeline` | a stream of commands whose replies are only checked for errors |
//! | `sharded_loader` | one pipeline per core, for imports, full syncs and slot migrations |
//! | `loopback_listeners` | connections to this node's own cores |
//! | `request_parser` | splits an AOF or a replication stream into commands |
//! | `tls_proxy` | a thread that adds TLS to a connection |
//!
//! - A busy core stops reading from its pipeline, which blocks the sending thread.
//! - A core treats loopback connections as internal (`Session::is_internal`), and never rejects
//!   their commands.
//! - An error reply in a pipeline aborts the load: nothing is skipped silently.

pub(crate) mod connection;
mod loopback_listeners;
pub(crate) mod pipeline;
pub(crate) mod request_parser;
pub(crate) mod sharded_loader;
pub(crate) mod tls_proxy;

use std::{io, net::TcpStream, os::unix::net::UnixStream};

pub(crate) use self::loopback_listeners::AdoptedTls;
pub use self::loopback_listeners::{LoopbackConnection, LoopbackListener, LoopbackListeners};

use crate::config::Config;

/// The purpose of a connection to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPurpose {
    /// Replicating the other server.
    Replicate,
    /// Migrating keys to it.
    Migrate,
    /// Running a subcommand on it.
    Tool,
}

/// Starts TLS on a connection to the named server. Returns the plaintext end.
pub type TlsConnectFn = fn(&Config, ConnectionPurpose, TcpStream, &str) -> io::Result<UnixStream>;
