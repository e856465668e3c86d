//! A shard's part of a fetch: loads the documents that references name.
//!
//! In the response, the byte 1 precedes the key, payload and fields of each document. The byte 0
//! follows, and the size of the references that are left for the next request. Then come the key
//! and sort key of each document that has changed since the ranking. Earlier releases ignore those.

use eagle_pmem::test_hooks::sizes;

use super::{DocumentReference, DocumentRequest};
use crate::{
    search::{
        error::{ExecutionError, SearchError},
        exec::{
            encoding::{WireReader, WireWriter},
            match_scan::ScanContext,
            result_fields::ResultLoader,
            shard_search::{DOC_READ_WORK, work_per_slice},
        },
        index::{DocumentIndex, shard_indexes::LocalIndex},
        query::{matcher::QueryMatcher, request::SearchRequest, term_expansion::TermExpansion},
    },
    shard::Shard,
};

/// The cost of compiling a query, as a multiple of that of testing a document.
const COMPILE_WORK_FACTOR: usize = 50;

impl DocumentRequest {
    /// The keys of the documents that the shard's response may load, for tiering to read them.
    pub(crate) fn awaited_keys<'a>(&'a self, shard: &'a Shard) -> impl Iterator<Item = &'a [u8]> {
        let index = self.local_index(shard).map(|local| &local.index);
        let mut wire = WireReader(self.references());
        std::iter::from_fn(move || Some(DocumentReference::read(&mut wire)?.key))
            .filter(move |key| index.is_some_and(|index| own_doc_id(shard, index, key).is_some()))
            .take(work_per_slice() / DOC_READ_WORK)
    }

    /// Loads documents until the budget of a slice is used up, or one is on the disk.
    pub(crate) fn respond(&self, shard: &Shard) -> Result<WireWriter, SearchError> {
        let index = &self.local_index(shard).ok_or(ExecutionError::IndexDropped)?.index;
        let request = self.search.request_for(shard.catalog())?;
        let bytes_max = shard.search.memory.limit;
        let loader = ResultLoader::new(&request, (shard, index), bytes_max);
        let (mut response, mut work) = (WireWriter::with_tag(b'd'), 0);
        let (mut rest, mut sort_keys) = (WireReader(self.references()), WireWriter::default());
        while !rest.0.is_empty()
            && work < work_per_slice()
            && response.0.len() < sizes::SEARCH_RESPONSE_BYTES_MAX.get()
        {
            let before = rest;
            let DocumentReference { key, fingerprint, computed } =
                DocumentReference::read(&mut rest).ok_or(ExecutionError::MalformedResponse)?;
            let Some(doc_id) = own_doc_id(shard, index, key) else { continue };
            if shard.is_document_cold(index, doc_id) {
                rest = before;
                break;
            }
            work += DOC_READ_WORK;
            if index.doc_fingerprint(doc_id) != fingerprint {
                if !still_matches(&request, (shard, index), doc_id, &mut work) {
                    continue;
                }
                let context = ScanContext { request: &request, shard, index };
                if let Some(sort_key) = context.current_sort_key(doc_id, &mut work) {
                    sort_keys.text(key).value(&sort_key);
                }
            }
            let Some((payload, fields)) = loader.load(doc_id, computed) else { continue };
            // The loader has cut such a result short.
            if fields.content_bytes() > bytes_max {
                return Err(ExecutionError::OutOfMemory.into());
            }
            fields.write(response.byte(1).text(key).value(&payload));
        }
        response.byte(0).number(rest.0.len() as u64).0.append(&mut sort_keys.0);
        Ok(response)
    }

    /// Whether its own index is complete, whichever others are being built.
    pub(crate) fn is_index_built(&self, shard: &Shard) -> bool {
        self.local_index(shard).is_none_or(|local| local.build.is_none())
    }

    fn local_index<'a>(&self, shard: &'a Shard) -> Option<&'a LocalIndex> {
        let definition = shard.catalog().find(&self.search.request.definition.name)?;
        Some(&shard.search.indexes[shard.search.position(definition.id)?])
    }
}

/// The doc ID of a key that is indexed, and in a slot that the shard owns.
fn own_doc_id(shard: &Shard, index: &DocumentIndex, key: &[u8]) -> Option<u32> {
    index.doc_id(key).filter(|_| !shard.is_foreign_key(key))
}

/// Tests a document that has changed since the ranking. It must be in memory.
fn still_matches(
    request: &SearchRequest,
    (shard, index): (&Shard, &DocumentIndex),
    doc_id: u32,
    work: &mut usize,
) -> bool {
    let expansion = TermExpansion::for_document(&request.query, index, doc_id, work);
    let matcher = QueryMatcher::new(request, index, None, &expansion);
    *work += COMPILE_WORK_FACTOR * matcher.cost(index, doc_id);
    let mut knn = request.query.knn.iter();
    knn.all(|knn| index.fields[knn.attribute].docs_with_field.contains(doc_id))
        && matcher.load_distances((shard, index), doc_id, false).is_ok()
        && matcher.matches(index, doc_id)
}
