//! End-to-end tests of real server processes: what clients and operators see, and what survives a
//! crash.
//!
//! They share one binary, because linking one per file took longer than running them.

mod admin;
mod blocking;
mod cache;
mod client_memory;
mod client_order;
mod cluster;
mod cluster_channels;
mod cluster_faults;
mod cluster_healing;
mod cluster_operation;
mod cluster_restore;
mod command_stats;
mod convergence;
mod deployment;
mod failover;
mod fields;
mod functions;
mod kill;
mod large;
mod lending;
mod logs;
mod lua_safety;
mod manual;
mod migration;
mod operation;
mod partitions;
mod process;
mod released;
mod replicas;
mod runtime;
mod safety;
mod sandbox;
mod scrub;
mod search;
mod search_limits;
mod shared_blocks;
mod shutdown;
mod storage;
mod supervision;
mod tls;
mod transactions;
mod transfers;
mod vm;
