//! The cluster bus: authenticated connections between nodes, which carry Raft messages, requests,
//! pub/sub, searches and forwarded clients.

pub(super) mod address_book;
pub mod challenge;
pub(super) mod connection;
pub(super) mod forwarding;
pub mod frame;
pub(super) mod identity;
pub(super) mod links;
pub(super) mod listener;
pub(super) mod relay;
pub(crate) mod search;
mod socket;
