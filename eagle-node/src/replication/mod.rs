//! Replication, with Redis' `PSYNC` protocol.
//!
//! | module | contents |
//! | --- | --- |
//! | [`primary`] | the backlog, full syncs, and the thread that serves replicas |
//! | [`replica`] | the link to the primary, the replay of its stream, and changes of role |
//! | [`rewind`] | how a former primary rejoins without a full sync |
//!
//! A core's part is in [`crate::engine::replication`], and the state that threads share in
//! [`crate::shared::replication`].

pub mod primary;
pub mod replica;
pub mod rewind;
mod user_barrier;
