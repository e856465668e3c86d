//! What a search reads of a key: a hash, or a JSON document.
//!
//! A path of a JSON document may lead to several values, and to arrays. An attribute indexes all of
//! them; results show the first.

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

/// What results call the whole of a JSON document.
const ROOT: &[u8] = b"$";

/// A key that is indexed.
pub(crate) enum DocumentSource<'a> {
    Hash(Entries<'a>),
    Json(Document),
    /// A long JSON document. Only the parts that are asked for are read.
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

    /// The JSON document, as far as this path needs it.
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

    /// A field as results show it.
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

    /// All fields as results show them.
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

    /// A field as an attribute reads it, which is how a hash would have it.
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
        // Arrays and paths to several values have all of them; what is null is missing.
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
        // In the bytes that a hash has for them, rounded.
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
