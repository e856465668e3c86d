//! RPC between the cores of a node, batched into at most one message per core and event loop turn.
//!
//! A core [sends](send) a request through the [`outbox`] for another core. That core
//! [serves](serve) it, and its response carries the request's ID. [`events`] travel in the same
//! messages and have no response.

pub mod events;
pub mod gated;
pub mod link;
pub(crate) mod merge;
pub mod message;
pub(crate) mod moved_input;
pub mod outbox;
pub mod report;
pub mod send;
pub mod serve;
