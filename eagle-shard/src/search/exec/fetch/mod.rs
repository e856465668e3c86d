//! The *fetch*: loads documents once they are known to be in a reply.
//!
//! ```text
//!  shards rank ─▶ references ─▶ the coordinator cuts the page ─▶ shards load its documents
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `page` | the coordinator's part for `FT.SEARCH` |
//! | `rows` | the coordinator's part for `FT.AGGREGATE` and its cursors |
//! | `shard` | a shard's part |
//!
//! A *reference* names a document by its key, so a shard keeps no state between the ranking and the
//! fetch, and the document may move to another node. One that was deleted meanwhile, or no longer
//! matches, is left out. No timeout applies to the fetch.

pub(super) mod page;
pub(super) mod rows;
mod shard;

use std::{collections::BTreeMap, sync::Arc};

use super::{
    encoding::{WireReader, WireWriter},
    shard_request::ParsedSearch,
};
use crate::search::aggregate::{pipeline::ResultRow, row_value::RowValue};

/// A ranked document whose fields are not loaded.
struct DocumentReference<'a> {
    key: &'a [u8],
    /// The fingerprint of its indexed fields when it matched the query.
    fingerprint: u64,
    /// The distances and the score that the query has yielded.
    computed: ResultRow,
}

/// Asks a shard for those of some documents that it has.
#[derive(Clone, Debug)]
pub struct DocumentRequest {
    pub(super) search: Arc<ParsedSearch>,
    /// Encoded references, of which those before the byte `start` are done.
    references: Arc<[u8]>,
    start: usize,
}

/// The payloads and fields that the shards have sent for a batch of references, by key.
#[derive(Debug, Default)]
pub(super) struct FetchedDocuments {
    by_key: BTreeMap<Vec<u8>, (RowValue, ResultRow)>,
    /// The sort keys of those that have changed since the ranking.
    sort_keys: BTreeMap<Vec<u8>, RowValue>,
    /// Their approximate memory.
    pub(super) bytes: usize,
}

impl<'a> DocumentReference<'a> {
    fn write(&self, wire: &mut WireWriter) {
        self.computed.write(wire.text(self.key).number(self.fingerprint));
    }

    fn read(wire: &mut WireReader<'a>) -> Option<Self> {
        let (key, fingerprint) = (wire.text()?, wire.number()?);
        Some(Self { key, fingerprint, computed: ResultRow::read(wire)? })
    }
}

impl DocumentRequest {
    pub(super) fn new(search: &Arc<ParsedSearch>, references: &[u8]) -> Self {
        Self { search: Arc::clone(search), references: references.into(), start: 0 }
    }

    /// The encoded references that are not done.
    pub(super) fn references(&self) -> &[u8] {
        &self.references[self.start..]
    }
}

impl FetchedDocuments {
    /// Adds a shard's response. Returns the request for the references that it has not reached.
    pub(super) fn merge_response(
        &mut self,
        request: &DocumentRequest,
        mut wire: WireReader<'_>,
    ) -> Option<DocumentRequest> {
        while wire.byte()? == 1 {
            let (key, payload, fields) = (wire.text()?, wire.value()?, ResultRow::read(&mut wire)?);
            self.bytes += key.len() + payload.memory_bytes() + fields.memory_bytes();
            self.by_key.insert(key.to_vec(), (payload, fields));
        }
        let remaining_bytes = wire.number().filter(|bytes| *bytes > 0);
        while let Some((key, sort_key)) = wire.text().zip(wire.value()) {
            self.bytes += key.len() + sort_key.memory_bytes();
            self.sort_keys.insert(key.to_vec(), sort_key);
        }
        let start = request.references.len().checked_sub(remaining_bytes? as usize)?;
        Some(DocumentRequest { start, ..request.clone() })
    }
}
