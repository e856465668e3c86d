//! In-process tests of shards, pools, simulated nodes and the repository itself.
//!
//! They share one binary, because linking one per file took longer than running them.

mod atomic;
mod consensus;
mod corpus;
mod corruption;
mod crash;
mod demotion;
mod documents;
mod durability;
mod effects;
mod failover;
mod formation;
mod holds;
mod linearizability;
mod migration;
mod moves;
mod pairs;
mod parsers;
mod paths;
mod planted;
mod pool_file;
mod replica_link;
mod replication_stream;
mod revocation;
mod rewind;
mod shortcuts;
mod simulation;
mod small_changes;
mod socket_bytes;
mod tidy;
mod tiering;
mod transactions;
mod type_payloads;
mod users;
mod write_costs;
mod zones;
