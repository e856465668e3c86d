//! A dry run of a new or changed index definition.
//!
//! A definition is stored, and sent to replicas and cluster nodes. If it could crash a node, it
//! would crash all of them, and again at each start. So the node that gets the command first does
//! everything that the others will do with it.

use std::{borrow::Cow, sync::Arc};

use super::{FieldSchema, FieldType, IndexDefinition};
use crate::{
    call::UnixMs,
    search::{
        error::{SchemaError, SearchError},
        index::DocumentIndex,
    },
    value::document::path::JsonPath,
};

/// The key of the sample documents.
const KEY: &[u8] = b"sample";

/// Reads the definition back from its stored form, and indexes sample documents with it.
pub(super) fn dry_run_definition(definition: &IndexDefinition) -> Result<(), SearchError> {
    let is_bad =
        |known: &&FieldSchema| definition.is_json && JsonPath::parse_accepted(&known.path).is_err();
    if let Some(attribute) = definition.attributes.iter().find(is_bad) {
        return Err(SchemaError::InvalidJsonPath { path: attribute.path.clone() }.into());
    }
    let stored = definition.reparse().ok_or(SchemaError::NotStorable)?;
    // The filter may reject the samples before any field index has seen them.
    let unfiltered = stored.unfiltered();
    // The closures supply the fields of a document: first a sample for each, then none.
    for definition in [stored, unfiltered] {
        let mut index = DocumentIndex::new(Arc::new(definition));
        index.index_document(KEY, UnixMs(0), None, &|_, attribute| {
            sample(attribute).map(Cow::Borrowed)
        });
        index.index_document(KEY, UnixMs(0), None, &|_, _| None);
        index.remove(KEY);
    }
    Ok(())
}

/// A sample value for a field. Vectors have none, because they may be too large for a dry run.
fn sample(attribute: Option<&FieldSchema>) -> Option<&'static [u8]> {
    Some(match attribute.map(|attribute| &attribute.kind) {
        Some(FieldType::Text { .. } | FieldType::Tag { .. }) => b"sea eagles",
        Some(FieldType::Geo) => b"13.4,52.5",
        Some(FieldType::GeoShape { .. }) => b"POINT (13.4 52.5)",
        Some(FieldType::Vector(_)) => return None,
        Some(FieldType::Numeric) | None => b"1",
    })
}
