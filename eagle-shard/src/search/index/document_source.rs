//! Reads the fields of an indexed key, which is a hash or a JSON document.
//!
//! A JSON path may match several values, and arrays. An attribute indexes all of them, but results
//! return only the first.

use std::borrow::Cow;

use super::field_index::NUMBER_SEPARATOR;
use crate::{
    keyspace::FoundKey,
    search::{
        aggregate::row_value::RowValue,
        schema::{FieldSchema, FieldType},
    },
    shard::Shard,
    value::{
        CollectionView,
        document::{
            JsonDocument, JsonRef, JsonToken,
            path::JsonPath,
            write::{JsonLayout, write},
        },
    },
};

/// The field name of a whole JSON document in results.
const ROOT: &[u8] = b"$";

/// The value of an indexed key.
pub(crate) enum DocumentSource<'a> {
    Hash(CollectionView<'a>),
    Json(JsonDocument),
    /// A large JSON document, of which only the requested parts are read.
    LargeJson(&'a Shard, FoundKey),
}

fn text_of(node: JsonRef<'_>) -> Vec<u8> {
    match node.token() {
        JsonToken::String(text) => text.to_vec(),
        _ => write(node, &JsonLayout::default()),
    }
}

impl DocumentSource<'_> {
    pub(crate) fn is_json(&self) -> bool {
        !matches!(self, Self::Hash(_))
    }

    /// The part of the JSON document that this path needs.
    fn document(&self, path: &JsonPath) -> Option<Cow<'_, JsonDocument>> {
        match self {
            Self::Hash(_) => None,
            Self::Json(document) => Some(Cow::Borrowed(document)),
            Self::LargeJson(shard, found) => {
                let node =
                    shard.document_subtree(*found, path.static_prefix(), (usize::MAX, usize::MAX));
                node.ok()?.map(Cow::Owned)
            }
        }
    }

    /// The value of a field for results.
    pub(crate) fn field(&self, path: &[u8]) -> Option<Cow<'_, [u8]>> {
        if let Self::Hash(fields) = self {
            return fields.get(path).map(Cow::Borrowed);
        }
        let path = JsonPath::parse(path).ok()?;
        let document = self.document(&path)?;
        let first = *path.find(document.root()).ok()?.first()?;
        let text = match first.token() {
            JsonToken::Null => return None,
            JsonToken::Bool(flag) => vec![b'0' + u8::from(flag)],
            JsonToken::Float(number) => RowValue::Number(number).text().into_owned(),
            _ => text_of(first),
        };
        Some(Cow::Owned(text))
    }

    /// Visits all fields for results.
    pub(crate) fn for_each_field(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        match self {
            Self::Hash(fields) => fields.for_each(|(field, value)| visit(field, value)),
            Self::Json(_) | Self::LargeJson(..) => {
                if let Some(document) =
                    JsonPath::parse(ROOT).ok().and_then(|root| self.document(&root))
                {
                    visit(ROOT, &write(document.root(), &JsonLayout::default()));
                }
            }
        }
    }

    /// The value of a field for indexing, encoded as it would be in a hash.
    pub(crate) fn indexed_value(
        &self,
        path: &[u8],
        attribute: Option<&FieldSchema>,
    ) -> Option<Cow<'_, [u8]>> {
        if let Self::Hash(fields) = self {
            return fields.get(path).map(Cow::Borrowed);
        }
        let path = JsonPath::parse(path).ok()?;
        let document = self.document(&path)?;
        let mut nodes = Vec::new();
        for node in path.find(document.root()).ok()? {
            if node.is_array() {
                nodes.extend(node.children().map(|(_, node)| node));
            } else {
                nodes.push(node);
            }
        }
        nodes.retain(|node| {
            node.token() != JsonToken::Null && !node.is_object() && !node.is_array()
        });
        if nodes.is_empty() {
            return None;
        }
        let separator = match attribute.map(|attribute| &attribute.kind) {
            Some(FieldType::Vector(params)) => {
                let numbers = nodes.iter().filter_map(|node| node.token().number());
                return Some(Cow::Owned(params.element_type.encode(numbers)));
            }
            Some(FieldType::Tag { separator, .. }) => *separator,
            Some(FieldType::Text { .. }) => b'\n',
            Some(FieldType::Numeric) => NUMBER_SEPARATOR,
            _ => b',',
        };
        let texts: Vec<Vec<u8>> = nodes.into_iter().map(text_of).collect();
        Some(Cow::Owned(texts.join(&separator)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{search::vector::distance::VectorType, value::document::read::parse};

    #[test]
    fn values_of_a_document_are_read_as_fields() {
        // Arrays and multi-value paths index all values. Null counts as missing.
        let text =
            br#"{"a":"x, y","b":["p","q"],"c":1.50,"d":true,"e":null,"f":[{"g":1},{"g":2}]}"#;
        let source = DocumentSource::Json(parse(text).expect("a document"));
        for (path, returned, indexed_value) in [
            ("$.a", Some("x, y"), Some("x, y")),
            ("$.b", Some("[\"p\",\"q\"]"), Some("p,q")),
            ("$.c", Some("1.5"), Some("1.5")),
            ("$.d", Some("1"), Some("true")),
            ("$.e", None, None),
            ("$.f[*].g", Some("1"), Some("1,2")),
            ("$.none", None, None),
            ("$[", None, None),
        ] {
            let text = |value: Option<Cow<'_, [u8]>>| {
                value.map(|value| String::from_utf8(value.into_owned()).expect("text"))
            };
            assert_eq!(text(source.field(path.as_bytes())).as_deref(), returned, "{path}");
            assert_eq!(
                text(source.indexed_value(path.as_bytes(), None)).as_deref(),
                indexed_value,
                "{path}"
            );
        }
    }

    #[test]
    fn json_numbers_are_encoded_as_vectors() {
        // They are rounded and encoded as in a hash.
        for (kind, expected) in [
            (VectorType::Float32, &[0, 0, 0x80, 0x3f, 0, 0, 0, 0xc0][..]),
            (VectorType::Float16, &[0, 0x3c, 0, 0xc0]),
            (VectorType::BFloat16, &[0x80, 0x3f, 0, 0xc0]),
            (VectorType::Int8, &[1, 0xfe]),
        ] {
            assert_eq!(kind.encode([1.0, -2.0].into_iter()), expected, "{}", kind.name());
        }
    }
}
