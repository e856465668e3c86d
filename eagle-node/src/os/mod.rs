//! Operating system services: clocks, signals, CPUs, threads, devices, listening sockets, TLS, the
//! service supervisor, crash reports, and the queues and eventfds between threads.

pub(crate) mod address_space;
pub(crate) mod allocator;
pub mod clock;
pub mod cpus;
pub mod crash;
pub mod device;
pub(crate) mod entropy;
pub(crate) mod host;
pub(crate) mod listen_addresses;
pub(crate) mod listener;
pub(crate) mod mapped_words;
pub(crate) mod poll;
pub(crate) mod process;
pub mod ring_mesh;
pub mod signal;
pub mod start_error;
pub(crate) mod supervisor;
pub(crate) mod tcp_liveness;
pub(crate) mod temp_file;
pub(crate) mod threads;
pub(crate) mod tls;
