//! A core's part in a cluster: the slot check with its redirects, and migrations. In a failover
//! group, a check of the node's role takes their place.

pub(crate) mod failover_group;
pub mod key_migration;
pub mod redirect;
pub(crate) mod shared_scripts;
pub(crate) mod slot_migration;
