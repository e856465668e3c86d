//! Reads the fields of an indexed key, which is a hash or a JSON document.
//!
//! A JSON path may match several values, and arrays. An *attribute* (an indexed field) indexes all
//! of them. Search results return the first, or all with `DIALECT 3` or higher.

use std::borrow::Cow;

use super::field_index::VALUE_SEPARATOR;
use crate::{
    keyspace::FoundKey,
    search::{
        aggregate::row_value::RowValue,
        schema::{FieldSchema, FieldType},
        vector::distance::{VectorParams, VectorType},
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

/// The indexed value of a JSON attribute that has the wrong type. No JSON string equals it.
pub(super) const WRONG_TYPE: &[u8] = b"\xff";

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

    /// The part of the JSON document that this path needs. For a large one, that is the subtree at
    /// the path's static prefix: its leading steps that each select at most one value.
    fn document(&self, path: &JsonPath) -> Option<Cow<'_, JsonDocument>> {
        match self {
            Self::Hash(_) => None,
            Self::Json(document) => Some(Cow::Borrowed(document)),
            Self::LargeJson(shard, found) => {
                // The pair limits the tokens and bytes to read, here not at all.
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
        let path = JsonPath::parse_accepted(path).ok()?;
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

    /// The value of a field for results from dialect 3 on: the JSON array of all matches of a path.
    pub(crate) fn all_values(&self, path: &[u8]) -> Option<Cow<'_, [u8]>> {
        if !self.is_json() {
            return self.field(path);
        }
        let path = JsonPath::parse_accepted(path).ok()?;
        let document = self.document(&path)?;
        let found = path.find(document.root()).ok().filter(|found| !found.is_empty())?;
        let texts: Vec<_> =
            found.into_iter().map(|node| write(node, &JsonLayout::default())).collect();
        Some(Cow::Owned([b"[", &texts.join(&b',')[..], b"]"].concat()))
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

    /// The value of a field for indexing, encoded as it would be in a hash. Several values are
    /// joined by [`VALUE_SEPARATOR`] (a NUL byte, also used for texts) or the separator of tags,
    /// and vectors are concatenated.
    pub(crate) fn indexed_value(
        &self,
        path: &[u8],
        attribute: Option<&FieldSchema>,
    ) -> Option<Cow<'_, [u8]>> {
        if let Self::Hash(fields) = self {
            return fields.get(path).map(Cow::Borrowed);
        }
        let path = JsonPath::parse_accepted(path).ok()?;
        let document = self.document(&path)?;
        let mut found = path.find(document.root()).ok()?;
        found.retain(|node| node.token() != JsonToken::Null);
        let kind = attribute.map(|attribute| &attribute.kind);
        if let Some(FieldType::Vector(params)) = kind {
            // An empty value fails to parse as a vector.
            let vectors = || encode_vectors(&found, params).unwrap_or_default();
            return (!found.is_empty()).then(|| Cow::Owned(vectors()));
        }
        let is_single = matches!(found[..], [only] if !only.is_array());
        let mut nodes = elements(&found);
        match kind {
            None => nodes.retain(|node| !node.is_object() && !node.is_array()),
            Some(FieldType::GeoShape { .. }) if !is_single && !nodes.is_empty() => {
                return Some(Cow::Borrowed(WRONG_TYPE));
            }
            Some(kind) if nodes.iter().all(|node| has_type(node.token(), kind)) => {}
            Some(_) => return Some(Cow::Borrowed(WRONG_TYPE)),
        }
        let separator = match kind {
            Some(FieldType::Tag { separator, .. }) => *separator,
            Some(_) => VALUE_SEPARATOR,
            None => b',',
        };
        let texts: Vec<Vec<u8>> = nodes.into_iter().map(text_of).collect();
        (!texts.is_empty()).then(|| Cow::Owned(texts.join(&separator)))
    }
}

/// The values with each array replaced by its elements, and without nulls.
fn elements<'d>(found: &[JsonRef<'d>]) -> Vec<JsonRef<'d>> {
    let mut nodes = Vec::new();
    for node in found.iter().copied() {
        if node.is_array() {
            nodes.extend(node.children().map(|(_, element)| element));
        } else {
            nodes.push(node);
        }
    }
    nodes.retain(|node| node.token() != JsonToken::Null);
    nodes
}

/// Whether an attribute of this type can index a value.
fn has_type(value: JsonToken<'_>, kind: &FieldType) -> bool {
    match (value, kind) {
        (_, FieldType::Numeric) => value.number().is_some(),
        (JsonToken::String(_), _) | (JsonToken::Bool(_), FieldType::Tag { .. }) => true,
        _ => false,
    }
}

/// Concatenates the vectors that a path has matched: arrays of numbers, one array of such arrays,
/// or the numbers of one vector. `None` if any is invalid.
fn encode_vectors(found: &[JsonRef<'_>], params: &VectorParams) -> Option<Vec<u8>> {
    let integers = match params.element_type {
        VectorType::Int8 => Some(-128.0..=127.0),
        VectorType::UInt8 => Some(0.0..=255.0),
        _ => None,
    };
    let component = |node: JsonRef<'_>| {
        let fits = |number: &f64| {
            integers.as_ref().is_none_or(|range| range.contains(number) && number.fract() == 0.0)
        };
        node.token().number().filter(fits)
    };
    let encode = |components: Option<Vec<f64>>| {
        let components = components.filter(|components| components.len() == params.dimensions)?;
        Some(params.element_type.encode(components.into_iter()))
    };
    let encode_array = |array: &JsonRef<'_>| {
        let array = Some(*array).filter(|array| array.is_array())?;
        encode(array.children().map(|(_, node)| component(node)).collect())
    };
    let is_nested =
        |array: JsonRef<'_>| array.children().next().is_some_and(|(_, first)| first.is_array());
    let vectors: Option<Vec<_>> = match found {
        [first, ..] if !first.is_array() => {
            return encode(found.iter().copied().map(component).collect());
        }
        [only] if is_nested(*only) => elements(found).iter().map(encode_array).collect(),
        _ => found.iter().map(encode_array).collect(),
    };
    vectors.map(|vectors| vectors.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::document::read::parse;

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
