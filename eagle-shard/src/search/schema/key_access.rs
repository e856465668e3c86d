//! The keys that a request accesses through search indexes. No argument names them, so ACL checks
//! use the prefixes of the indexes.

use eagle_resp::Args;

use super::{IndexDefinition, catalog::IndexCatalog};
use crate::{call::is_keyword, spec::IndexAccess};

/// The keys that a request accesses through indexes. All are in database 0.
#[derive(Debug, Default)]
pub struct IndexKeyAccess {
    /// It may read all keys with one of these prefixes.
    pub prefixes: Vec<Vec<u8>>,
    /// It may delete them, too.
    pub deletes: bool,
}

impl IndexKeyAccess {
    fn add(&mut self, definition: &IndexDefinition) {
        if definition.prefixes.is_empty() {
            self.prefixes.push(Vec::new());
        }
        self.prefixes.extend_from_slice(&definition.prefixes);
    }
}

impl IndexCatalog {
    /// The keys that a request may access. An unknown index or an invalid definition gives none,
    /// because the command then fails.
    #[must_use]
    pub fn key_access(&self, indexes: IndexAccess, args: Args<'_>) -> IndexKeyAccess {
        let mut key_access = IndexKeyAccess::default();
        // The positions of the arguments that name an index. `Dropped` is `FT.DROPINDEX`, whose
        // `DD` deletes the documents, and `Created` is `FT.CREATE`.
        let positions = match indexes {
            IndexAccess::None => &[],
            IndexAccess::Named(positions) => positions,
            IndexAccess::Dropped => {
                key_access.deletes = args.get(2).is_some_and(|arg| is_keyword(arg, "DD"));
                &[1][..]
            }
            IndexAccess::Created => {
                // `FT._CREATEIFNX` runs this parser, which accepts all that `FT.CREATE` does.
                if let Ok(definition) = IndexDefinition::parse_stored(args, 0) {
                    // A temporary index deletes its documents when it expires.
                    key_access.deletes = definition.idle_seconds_max.is_some();
                    key_access.add(&definition);
                }
                &[]
            }
        };
        for definition in positions.iter().filter_map(|at| self.find(args.get(*at)?)) {
            key_access.add(definition);
        }
        key_access
    }
}
