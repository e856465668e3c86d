//! Full-text and vector search (`FT.*`): secondary indexes over hashes and JSON documents.
//!
//! ```text
//!  HSET ─▶ DirtyKeys ─▶ LocalIndexes ─▶ DocumentIndex             on each shard, in the same turn
//!  FT.SEARCH ─▶ SearchCoordinator ─▶ all shards ─▶ merged reply   on the client's core
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `schema` | the definitions of indexes, the same on all shards |
//! | `text` | tokens, phonetic codes and highlighting |
//! | `vector` | distances, quantization, and the HNSW graph |
//! | `index` | the indexes of a shard: field indexes and inverted indexes |
//! | `persistence` | the file in which a shard saves its indexes |
//! | `query` | requests, the query language, matching and scores |
//! | `aggregate` | `FT.AGGREGATE` and its cursors |
//! | `exec` | the coordinator on the client's core, and each shard's part of a search |
//! | `cold` | searches and indexing that wait for documents on the disk |
//! | `error` | the errors of all these, and their reply texts |
//!
//! Invariants: a search sees every write that was acknowledged, and indexes keep no second copy of
//! the documents.
//!
//! The commands and the query language are those in RediSearch's manual.
//!
//! A *core* is a thread that serves clients and owns one shard. A *turn* is one iteration of its
//! event loop.

mod aggregate;
mod cold;
mod error;
pub(crate) mod exec;
mod index;
mod persistence;
mod query;
mod schema;
mod searched_data;
mod text;
mod vector;

#[cfg(test)]
mod tests;

pub use error::SEARCH_OUT_OF_MEMORY;
pub use exec::coordinator::{SearchCoordinator, SearchStep};
pub use exec::label_search::LabelRequest;
pub use exec::memory::SearchMemory;
pub use exec::participants::{ReceivedResponse, SearchTargets, ShardAddress};
pub(crate) use exec::shard_commands::search_single_shard;
pub use exec::shard_request::{ParsedSearch, SearchRound, ShardRequest};
pub(crate) use index::shard_indexes::{DirtyKeys, LocalIndexes};
pub use index::summary::IndexSummary;
pub(crate) use index::varint;
pub use persistence::{file::verify_index_file, restore::IndexLoader, save::UnsavedIndexes};
pub use schema::catalog::IndexCatalog;
pub use schema::key_access::IndexKeyAccess;
pub use searched_data::SearchedData;
pub(crate) use vector::{
    distance::dot_bytes,
    element_graph::{ElementGraph, GraphParams, GraphView},
};
