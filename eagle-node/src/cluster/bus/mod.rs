//! The cluster bus: authenticated connections between nodes, which carry Raft messages, requests,
//! pub/sub, searches and forwarded clients.

pub(super) mod address_book;
pub(super) mod admission;
pub(super) mod connection;
pub(super) mod forwarding;
pub mod frame;
mod handshake;
pub(super) mod identity;
pub(super) mod links;
pub(super) mod listener;
mod message_link;
mod proofs;
pub(super) mod relay;
mod requests;
pub(crate) mod search;
mod socket;
