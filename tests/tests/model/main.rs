//! In-process tests of shards, pools, simulated nodes and the repository itself.
//!
//! They share one binary, because linking one per file took longer than running them.

mod agreement;
mod atomic;
mod corpus;
mod crash;
mod damage;
mod documents;
mod durability;
mod effects;
mod failover;
mod linearizability;
mod pairs;
mod parsers;
mod planted;
mod pool_file;
mod simulation;
mod stream;
mod tidy;
mod transactions;
mod users;
