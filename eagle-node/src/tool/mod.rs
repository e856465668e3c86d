//! The subcommands that do not serve. Each may use everything; nothing but `main` uses them.

pub mod check;
pub mod cluster;
pub mod doctor;
pub mod generate;
mod rebalance;
mod slot_weights;
pub mod snapshot;
pub mod topology;
