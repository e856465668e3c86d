//! The bodies of the fuzz targets. Each takes arbitrary bytes and panics if an invariant is
//! violated.
//!
//! They are here rather than in `tests/fuzz` so that an ordinary test (`tests/model/corpus.rs`) can
//! replay the saved corpus on any toolchain. To find new inputs, run `cd tests && cargo fuzz run -s
//! none decode`, or likewise `command`, `open` or `snapshot`.
//!
//! The targets `query`, `expression`, `definition`, `path`, `shape`, `module`, `search_data` and
//! `cluster` take their bytes as choices in a grammar. They have no corpus:
//! `tests/model/parsers.rs` runs them with seeded inputs.

mod cluster;
mod command;
mod decode;
mod generator;
mod languages;
mod module;
mod open;
mod rules;
mod search_data;
mod snapshot;

pub use cluster::cluster;
pub use command::command;
pub use decode::decode;
pub use generator::ParseCounts;
pub use languages::{definition, execute, expression, path, query, shape};
pub use module::{crc64, module};
pub use open::open;
pub use search_data::search_data;
pub use snapshot::snapshot;
