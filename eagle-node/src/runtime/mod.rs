//! The reactor: the event loop that drives one core on one thread. It turns completions of the
//! thread's io_uring into events for the core, and carries out the core's actions on sockets and
//! files.

pub(crate) mod checkpoint;
mod connection;
pub(crate) mod core_loop;
pub(crate) mod handles;
pub(crate) mod lending;
pub(crate) mod ring;
mod socket_io;
pub(crate) mod stats_request;
mod storage;
