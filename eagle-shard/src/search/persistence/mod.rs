//! Saves the search indexes of a shard, so that a restart need not build them again.
//!
//! ```text
//!  save     mark the log ─▶ write chunks while documents change ─▶ the log is synced ─▶ rename
//!  restart  a thread loads the file ─┬▶ reindex the keys that were written after the mark
//!                                    └▶ if the log cannot tell them: compare every document
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `codec` | how a structure is written in chunks |
//! | `file` | the file's layout and checksums |
//! | `save` | writing the indexes, and how much of them is unsaved |
//! | `restore` | loading them, and bringing them up to date |
//! | `graphs` | the graphs of collections, which share the file |
//! | `tail` | finding the keys that were written after the save |
//!
//! Invariant: the file is only a cache. Whether it is missing, damaged, outdated or of another
//! pool, the indexes end up equal to the keys.
//!
//! A *mark* is a point in the shard's log, and the *tail* is the records after it. A *chunk* is a
//! piece of an index of bounded size. A *pool* is a shard's log file.

pub(super) mod codec;
pub(super) mod file;
pub(super) mod graphs;
pub(super) mod restore;
pub(super) mod save;
mod tail;
#[cfg(test)]
mod tests;
