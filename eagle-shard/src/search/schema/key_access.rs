//! The keys that a request accesses through search indexes. No argument names them, so ACL checks
//! use the prefixes of the indexes.

use eagle_resp::Args;

use super::{Definition, catalog::Catalog};
use crate::{call::is, spec::Indexes};

/// The keys that a request accesses through indexes. All are in database 0.
#[derive(Debug, Default)]
pub struct IndexReach {
    /// It may read all keys with one of these prefixes.
    pub prefixes: Vec<Vec<u8>>,
    /// It may delete them, too.
    pub deletes: bool,
}

impl IndexReach {
    fn add(&mut self, definition: &Definition) {
        if definition.prefixes.is_empty() {
            self.prefixes.push(Vec::new());
        }
        self.prefixes.extend_from_slice(&definition.prefixes);
    }
}

impl Catalog {
    /// The keys that a request may access. An unknown index or an invalid definition gives none.
    #[must_use]
    pub fn reach(&self, indexes: Indexes, args: Args<'_>) -> IndexReach {
        let mut reach = IndexReach::default();
        let places = match indexes {
            Indexes::None => &[],
            Indexes::Named(places) => places,
            Indexes::Dropped => {
                reach.deletes = args.get(2).is_some_and(|word| is(word, "DD"));
                &[1][..]
            }
            Indexes::Created => {
                if let Ok(definition) = Definition::parse(args, 0) {
                    // A temporary index deletes its documents when it expires.
                    reach.deletes = definition.idle_seconds_max.is_some();
                    reach.add(&definition);
                }
                &[]
            }
        };
        for definition in places.iter().filter_map(|at| self.find(args.get(*at)?)) {
            reach.add(definition);
        }
        reach
    }
}
