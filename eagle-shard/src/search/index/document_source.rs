//! Reads the fields of an indexed key, which is a hash or a JSON document.
//!
//! A JSON path may match several values, and arrays. An attribute indexes all of them, but results
//! return only the first.

use std::borrow::Cow;

use super::column::NUMBERS_APART;
use crate::{
    keyspace::Found,
    search::{
        aggregate::datum::Datum,
        schema::{Attribute, AttributeKind},
    },
    shard::Shard,
    value::{
        Entries,
        document::{
            Document, Part, Token,
            path::Path,
            write::{Layout, write},
        },
    },
};

/// The field name of a whole JSON document in results.
const ROOT: &[u8] = b"$";

/// The value of an indexed key.
pub(crate) enum DocumentSource<'a> {
    Hash(Entries<'a>),
    Json(Document),
    /// A large JSON document, of which only the requested parts are read.
    Long(&'a Shard, Found),
}

fn text_of(part: Part<'_>) -> Vec<u8> {
    match part.token() {
        Token::String(text) => text.to_vec(),
        _ => write(part, &Layout::default()),
    }
}

impl DocumentSource<'_> {
    pub(crate) fn is_json(&self) -> bool {
        !matches!(self, Self::Hash(_))
    }

    /// The part of the JSON document that this path needs.
    fn document(&self, path: &Path) -> Option<Cow<'_, Document>> {
        match self {
            Self::Hash(_) => None,
            Self::Json(document) => Some(Cow::Borrowed(document)),
            Self::Long(shard, found) => {
                let part = shard.document_part(*found, path.way(), (usize::MAX, usize::MAX));
                part.ok()?.map(Cow::Owned)
            }
        }
    }

    /// The value of a field for results.
    pub(crate) fn field(&self, path: &[u8]) -> Option<Cow<'_, [u8]>> {
        if let Self::Hash(fields) = self {
            return fields.get(path).map(Cow::Borrowed);
        }
        let path = Path::read(path).ok()?;
        let document = self.document(&path)?;
        let first = *path.find(document.root()).ok()?.first()?;
        let text = match first.token() {
            Token::Null => return None,
            Token::Bool(yes) => vec![b'0' + u8::from(yes)],
            Token::Float(number) => Datum::Number(number).text().into_owned(),
            _ => text_of(first),
        };
        Some(Cow::Owned(text))
    }

    /// Visits all fields for results.
    pub(crate) fn for_each_field(&self, mut see: impl FnMut(&[u8], &[u8])) {
        match self {
            Self::Hash(fields) => fields.for_each(|(field, value)| see(field, value)),
            Self::Json(_) | Self::Long(..) => {
                if let Some(document) = Path::read(ROOT).ok().and_then(|root| self.document(&root))
                {
                    see(ROOT, &write(document.root(), &Layout::default()));
                }
            }
        }
    }

    /// The value of a field for indexing, in the form that a hash would have.
    pub(crate) fn indexed(
        &self,
        path: &[u8],
        attribute: Option<&Attribute>,
    ) -> Option<Cow<'_, [u8]>> {
        if let Self::Hash(fields) = self {
            return fields.get(path).map(Cow::Borrowed);
        }
        let path = Path::read(path).ok()?;
        let document = self.document(&path)?;
        let mut parts = Vec::new();
        for part in path.find(document.root()).ok()? {
            if part.is_array() {
                parts.extend(part.children().map(|(_, part)| part));
            } else {
                parts.push(part);
            }
        }
        parts.retain(|part| part.token() != Token::Null && !part.is_object() && !part.is_array());
        if parts.is_empty() {
            return None;
        }
        let separator = match attribute.map(|attribute| &attribute.kind) {
            Some(AttributeKind::Vector(form)) => {
                let numbers = parts.iter().filter_map(|part| part.token().number());
                return Some(Cow::Owned(form.kind.write(numbers)));
            }
            Some(AttributeKind::Tag { separator, .. }) => *separator,
            Some(AttributeKind::Text { .. }) => b'\n',
            Some(AttributeKind::Numeric) => NUMBERS_APART,
            _ => b',',
        };
        let texts: Vec<Vec<u8>> = parts.into_iter().map(text_of).collect();
        Some(Cow::Owned(texts.join(&separator)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{search::vector::distance::VectorType, value::document::read::read};

    #[test]
    fn values_of_a_document_are_read_as_fields() {
        // Arrays and multi-value paths index all values. Null counts as missing.
        let text =
            br#"{"a":"x, y","b":["p","q"],"c":1.50,"d":true,"e":null,"f":[{"g":1},{"g":2}]}"#;
        let source = DocumentSource::Json(read(text).expect("a document"));
        for (path, shown, indexed) in [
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
            assert_eq!(text(source.field(path.as_bytes())).as_deref(), shown, "{path}");
            assert_eq!(text(source.indexed(path.as_bytes(), None)).as_deref(), indexed, "{path}");
        }
    }

    #[test]
    fn numbers_become_vectors() {
        // They are rounded and encoded as in a hash.
        for (kind, expected) in [
            (VectorType::Float32, &[0, 0, 0x80, 0x3f, 0, 0, 0, 0xc0][..]),
            (VectorType::Float16, &[0, 0x3c, 0, 0xc0]),
            (VectorType::BFloat16, &[0x80, 0x3f, 0, 0xc0]),
            (VectorType::Int8, &[1, 0xfe]),
        ] {
            assert_eq!(kind.write([1.0, -2.0].into_iter()), expected, "{}", kind.name());
        }
    }
}
