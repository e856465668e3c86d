//! Blocked clients. They wait for keys (`keys`, `serving`), for a timeout or replicas (`timers`),
//! for storage space (`space`), or for the end of a pause ([`pause`]). `table` holds those that are
//! parked on their own core. [`unblock`] unblocks clients early.

pub(crate) mod keys;
pub mod pause;
pub mod pause_state;
pub(crate) mod serving;
pub(crate) mod table;
pub(crate) mod timers;
pub mod unblock;
