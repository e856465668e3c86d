//! The state of replication that cores, commands and the replication threads share.

pub mod acks;
pub mod backup;
pub mod data_set;
pub mod failover;
pub mod key_journal;
pub mod key_list;
pub mod primary_link;
pub mod replicas;
pub mod replication_id;
