//! Prefetching of collection elements before the commands that use them, so that their cache misses
//! overlap.
//!
//! ```text
//!  located: the table's fingerprints ─▶ the words that match ─▶ their records
//! ```
//!
//! Prefetching changes nothing, and a useless prefetch is harmless.

use eagle_pmem::Log;
use smallvec::SmallVec;

use super::{Elements, Form, PREFETCHED, offset_of};
use crate::{
    call::DbId,
    dash::{Dash, Hashed, Located},
    shard::Shard,
};

impl Elements {
    /// Prefetches the next [`PREFETCHED`] of these fields, if there are at least two.
    pub(crate) fn prefetch<'f>(&self, log: &Log, fields: &mut impl Iterator<Item = &'f [u8]>) {
        let (Some(first), Some(second)) = (fields.next(), fields.next()) else {
            return;
        };
        let next = [first, second].into_iter().chain(fields.take(PREFETCHED - 2));
        let located: SmallVec<[_; PREFETCHED]> =
            next.map(|field| self.locate_field(field)).collect();
        ask_for(log, &located);
    }

    fn locate_field(&self, field: &[u8]) -> (&Dash, Located) {
        (&self.dash, self.dash.locate(self.hashed(field)))
    }
}

/// The second and third stages: prefetches the words, then the records.
fn ask_for(log: &Log, located: &[(&Dash, Located)]) {
    for (dash, at) in located {
        dash.prefetch_words(*at);
    }
    for word in located.iter().filter_map(|(dash, at)| dash.candidate(*at)) {
        log.prefetch(offset_of(word));
    }
}

impl Shard {
    /// Prefetches the elements that the commands of a batch name, each given with its key. The
    /// keys' records were prefetched before.
    pub fn prefetch_elements<'a>(&self, db: DbId, named: impl Iterator<Item = (Hashed, &'a [u8])>) {
        // Most batches use a single collection.
        let mut last: Option<(Hashed, Option<&Elements>)> = None;
        let mut located: SmallVec<[_; 2 * PREFETCHED]> = SmallVec::new();
        for (key, element) in named {
            let elements = match last {
                Some((known, elements)) if known == key => elements,
                _ => self.elements_ahead(db, key),
            };
            last = Some((key, elements));
            located.extend(elements.map(|elements| elements.locate_field(element)));
        }
        ask_for(&self.log, &located);
    }

    /// The elements of the most likely match for a key, if that is a large collection.
    fn elements_ahead(&self, db: DbId, key: Hashed) -> Option<&Elements> {
        let dash = &self.databases[usize::from(db.0)].dash;
        let word = dash.candidate(dash.locate(key))?;
        match Form::of_number(word.tag()) {
            Form::Collection(_) => self.collections.find(self.log.read(offset_of(word)).id()?),
            Form::String | Form::LargeString => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{shard::ShardConfig, value::HASH};

    #[test]
    fn only_large_collections_have_elements_ahead() {
        // A hash of a thousand fields, a packed one, and a key that is not there.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let field = |nth: usize| format!("field:{nth}").into_bytes();
        for (name, count) in [("large", 1000), ("packed", 3)] {
            let fields: Vec<Vec<u8>> = (0..count).map(field).collect();
            let entries = fields.iter().map(|field| (&field[..], &b"value"[..]));
            let key = shard.key(name.as_bytes());
            shard.put_entries(&HASH, DbId(0), key, None, entries).expect("room");
        }
        let ahead = |name: &str| shard.elements_ahead(DbId(0), shard.key(name.as_bytes()).hashed);
        assert_eq!(ahead("large").map(Elements::len), Some(1000));
        assert!(ahead("packed").is_none() && ahead("none").is_none());
        let names = ["large", "packed", "none"].map(|name| shard.key(name.as_bytes()).hashed);
        shard.prefetch_elements(DbId(0), names.into_iter().zip([&b"field:7"[..], b"x", b""]));
    }
}
