//! Bodies of the fuzz targets: each takes any bytes and panics if what must hold does not.
//!
//! They live here and not in the targets (`tests/fuzz`), so that an ordinary test replays every
//! input that was ever worth keeping (`tests/corpus.rs`), on any toolchain. To hunt for new ones:
//! `cd tests && cargo fuzz run -s none decode`, and the same with `command`, `open` and `snapshot`.
//!
//! The targets `query`, `expression`, `definition`, `path`, `shape`, `module` and `cluster` take
//! their bytes as choices in a grammar. They have no corpus: `tests/model/parsers.rs` runs them
//! with seeded inputs.

mod cluster;
mod command;
mod decode;
mod generator;
mod languages;
mod module;
mod open;
mod rules;
mod snapshot;

pub use cluster::cluster;
pub use command::command;
pub use decode::decode;
pub use generator::Tally;
pub use languages::{definition, expression, path, query, shape};
pub use module::module;
pub use open::open;
pub use snapshot::snapshot;
