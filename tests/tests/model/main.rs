//! What is tested within one process: shards, pools, whole nodes in the simulator, and the
//! repository itself.
//!
//! One program for all of them: linking one for each took longer than running them.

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
