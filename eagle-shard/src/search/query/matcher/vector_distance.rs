//! The exact distances of `KNN` and `VECTOR_RANGE`.
//!
//! An index may have only the *codes* of its vectors, their quantized forms. Then a distance comes
//! from the document, unless its code shows that it is too far to matter.

use std::cell::Cell;

use super::{MatchKind, MatchNode};
use crate::{
    search::{
        index::DocumentIndex,
        vector::{distance::FloatVector, vector_index::TargetCode},
    },
    shard::Shard,
};

/// The document must come from the disk first.
pub(crate) struct ColdDocument;

/// A compiled `VECTOR_RANGE`.
#[derive(Debug, Default)]
pub(super) struct RangeClause {
    pub(super) radius: f64,
    pub(super) vector: FloatVector,
    /// The name under which it yields its distance.
    pub(super) name: Option<Vec<u8>>,
    pub(super) code: TargetCode,
    /// The document that was loaded last, and its distance.
    pub(super) loaded: Cell<(u32, Option<f64>)>,
    /// The document change count of the index at that time.
    pub(super) loaded_at: Cell<u64>,
}

impl RangeClause {
    pub(super) fn distance(&self, index: &DocumentIndex, at: usize, doc_id: u32) -> Option<f64> {
        let vectors = index.fields[at].vectors()?;
        if !vectors.reads_documents() {
            return vectors.distance(doc_id, &self.vector);
        }
        let (loaded, distance) = self.loaded.get();
        debug_assert_eq!(loaded, doc_id, "distances are loaded first");
        distance
    }
}

impl MatchKind {
    pub(super) fn reads_documents(&self, index: &DocumentIndex) -> bool {
        match self {
            Self::VectorRange(at, _) => {
                index.fields[*at].vectors().is_some_and(|vectors| vectors.reads_documents())
            }
            kind => kind.children().iter().any(|node| node.reads_documents),
        }
    }
}

impl MatchNode {
    pub(super) fn load_distances(
        &self,
        source: (&Shard, &DocumentIndex),
        doc_id: u32,
        is_result: bool,
    ) -> Result<usize, ColdDocument> {
        match &self.kind {
            _ if !self.reads_documents => Ok(0),
            MatchKind::VectorRange(at, range) => {
                let ((loaded, distance), now) = (range.loaded.get(), source.1.doc_change_count());
                if loaded == doc_id && distance.is_some() && range.loaded_at.get() == now {
                    return Ok(0);
                }
                let limit = if is_result { f64::INFINITY } else { range.radius };
                let target = (&range.vector, &range.code);
                let distance = exact_distance(source, *at, doc_id, target, limit)?;
                range.loaded.set((doc_id, distance));
                range.loaded_at.set(now);
                Ok(distance.is_some().into())
            }
            kind => {
                let children = kind.children().iter();
                children.map(|node| node.load_distances(source, doc_id, is_result)).sum()
            }
        }
    }
}

/// The least distance between `target` and a document's vectors in the field `at`. `None` if it has
/// none, and perhaps if it is farther than `limit`.
pub(crate) fn exact_distance(
    (shard, index): (&Shard, &DocumentIndex),
    at: usize,
    doc_id: u32,
    target: (&FloatVector, &TargetCode),
    limit: f64,
) -> Result<Option<f64>, ColdDocument> {
    let Some(vectors) = index.fields[at].vectors() else { return Ok(None) };
    if !vectors.reads_documents() {
        return Ok(vectors.distance(doc_id, target.0));
    } else if !vectors.may_be_within(doc_id, target, limit) {
        return Ok(None);
    } else if let Some(distance) = vectors.distance(doc_id, target.0) {
        return Ok(Some(distance));
    } else if shard.is_document_cold(index, doc_id) {
        return Err(ColdDocument);
    }
    let source = index.key(doc_id).and_then(|key| shard.document_source(key));
    let path = &index.definition.attributes[at].path;
    Ok(source.and_then(|source| vectors.value_distance(&source.field(path)?, target.0)))
}
