//! Execution of a search: the coordinator on the client's core, the work of each shard, and the
//! replies.

pub(super) mod coordinator;
pub(crate) mod encoding;
mod fetch;
mod hybrid;
mod hybrid_options;
mod info;
pub(super) mod label_search;
mod match_scan;
pub(super) mod memory;
pub(super) mod participants;
mod profile;
mod replies;
mod result_fields;
mod search_state;
pub(crate) mod shard_commands;
pub(super) mod shard_request;
mod shard_response;
pub(super) mod shard_search;
mod spellcheck;
mod top_hits;
