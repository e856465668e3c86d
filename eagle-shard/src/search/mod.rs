//! Search: indexes over hashes and JSON documents, for the commands that begin with `FT.`.
//!
//! ```text
//!  HSET ─▶ Shard::changed ─▶ local ─▶ index ─▶ columns, words       on each shard, in the same turn
//!  FT.SEARCH ─▶ conversation ─▶ shares of all shards ─▶ reply       on the client's core
//! ```
//!
//! | module | what it has |
//! | --- | --- |
//! | `catalog`, `schema`, `trial` | the definitions of indexes, the same on all shards |
//! | `reach` | the keys that a request uses by way of indexes, for the check of rights |
//! | `index`, `column`, `dictionary` | one index over documents |
//! | `words`, `phonetics`, `geometry` | what texts and shapes are made of |
//! | `vector`, `codes`, `vectors`, `graph` | distances, and a graph by which the nearest vectors are found |
//! | `local`, `source`, `run`, `shares` | the indexes of a shard, and its part of a search |
//! | `inquiry`, `parser`, `question` | requests, and the query language |
//! | `expansion`, `matcher` | the terms of a query, matching and scores |
//! | `expression`, `function`, `calendar`, `pipeline`, `reducer` | `FT.AGGREGATE` |
//! | `rows`, `memory` | cursors, and the limits on the memory of searches |
//! | `conversation`, `audience`, `hybrid`, `replies`, `info`, `spelling` | what the client's core does |
//!
//! What always holds: a search sees each change whose reply has left, and no other copy of the
//! documents exists.
//!
//! From: the command pages and the query language of Redis Search, dialect 2.

mod arguments;
mod audience;
mod calendar;
mod catalog;
mod codes;
mod column;
mod conversation;
mod datum;
mod dictionary;
mod expansion;
mod expression;
mod extract;
pub(crate) mod facts;
mod function;
mod geometry;
mod graph;
mod hybrid;
mod index;
mod info;
mod inquiry;
mod local;
mod matcher;
mod memory;
mod parser;
mod phonetics;
mod pipeline;
mod question;
mod reach;
mod reducer;
mod replies;
mod rows;
mod run;
mod schema;
mod shares;
mod source;
mod spelling;
mod trial;
mod vector;
mod vectors;
mod wire;
mod words;

#[cfg(test)]
mod tests;

pub use audience::{Answered, Audience, ShardPlace};
pub use catalog::Catalog;
pub(crate) use conversation::converse;
pub use conversation::{Conversation, SearchStep};
pub(crate) use local::{LocalIndexes, Touched};
pub use memory::{SEARCH_OUT_OF_MEMORY, SearchMemory};
pub use reach::IndexReach;
