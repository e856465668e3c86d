//! Intake is how data of other servers comes in: from the files of a Redis or Valkey, and over the
//! network. All of it is done by threads that are no cores, and none makes a core wait.
//!
//! ```text
//!  snapshot, log ─▶ import ─┐                    ┌─▶ core 0     each lane is a connection to a core,
//!                           ├─▶ Feed: lanes ─────┼─▶ core 1     with commands as clients send them
//!  another server ─▶ follow ┘                    └─▶ ...
//! ```
//!
//! - A core that has enough to do reads no further from its lane. Then the thread waits.
//! - The commands are not refused
//!   ([`Session::is_of_node`](crate::core::connection::Session::is_of_node)).
//! - An error in reply to any of them ends the intake: nothing is left out in silence.
//! - Slots that move to another node go the same way (`cluster::migration`): its lanes lead there.

pub(crate) mod connection;
mod loopback_listeners;
pub(crate) mod pipeline;
pub(crate) mod request_parser;
pub(crate) mod sharded_loader;
pub(crate) mod tls_proxy;

use std::{io, net::TcpStream, os::unix::net::UnixStream};

pub use self::loopback_listeners::{Door, Doors};

use crate::config::Config;

/// What a connection to another server is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The other server is followed.
    Follow,
    /// Keys move there.
    Migrate,
}

/// Speaks TLS over a connection to the server of this name. Returns the end for plain bytes.
pub type Secure = fn(&Config, Purpose, TcpStream, &str) -> io::Result<UnixStream>;
