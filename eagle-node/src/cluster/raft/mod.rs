//! The Raft group of a cluster: its members, their messages, the log, and its store on disk.

pub(super) mod log;
pub(super) mod member;
pub(super) mod message;
pub(super) mod routing;
pub(super) mod store;
pub(super) mod store_file;
mod voters;
