//! A core's part in a cluster: the slot check with its redirects, and migrations.

pub mod key_migration;
pub mod redirect;
pub(crate) mod slot_migration;
