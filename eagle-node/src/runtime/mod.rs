//! The reactor: the event loop that drives one core on one thread. It turns completions of the
//! thread's ring into events for the core, and performs the core's actions on sockets and files.
//!
//! | module | contents |
//! | --- | --- |
//! | `core_loop` | the event loop |
//! | `ring` | the queues of I/O operations and completions, on io_uring or epoll |
//! | `connection`, `socket_io` | client sockets, and a core's direct access to them |
//! | `storage` | writes, syncs and growth of the core's pool |
//! | `checkpoint` | writes the core's checkpoint file |
//! | `lending` | lets another thread hold a core, or borrow a sleeping one |
//! | `core_lock` | the locks that decide which thread runs a core |
//! | `handles` | the node-wide handles that each core's thread gets |
//! | `stats_request` | requests for a core's statistics |
//!
//! The *pool* is the shard's log file, and a *checkpoint* is a copy of its index, which shortens
//! recovery.

pub(crate) mod checkpoint;
mod connection;
mod core_lock;
pub(crate) mod core_loop;
pub(crate) mod handles;
pub(crate) mod lending;
pub(crate) mod ring;
mod socket_io;
pub(crate) mod stats_request;
mod storage;
