//! The rules that each world must keep.
//!
//! | module | job |
//! | --- | --- |
//! | `history`, `replies` | what the clients have seen, and what of it is compared |
//! | `search`, `model` | finds a serial order for each cell |
//! | `copies`, `backups`, `subscribers` | the rules for replicas, snapshots, backups and listeners |
//! | `sequences` | the order of writes across shards, as replicas and searches see it too |
//! | `keyspaces`, `settings` | the rules for keys outside the cells, and for changed directives |

pub(crate) mod backups;
pub(crate) mod copies;
pub(crate) mod history;
pub(crate) mod keyspaces;
pub(crate) mod model;
pub(crate) mod replies;
pub(crate) mod search;
pub(crate) mod sequences;
pub(crate) mod settings;
pub(crate) mod subscribers;
