//! The RDB encoding of JSON documents, as RedisJSON writes it.
//!
//! RedisJSON writes the JSON text. Before version 2 it wrote a tree of nodes. Version 2 adds index
//! metadata. From version 4 on, Redis 8.8 writes CBOR ([`super::cbor`]).
//!
//! A `JsonDocument` is a flat sequence of tokens, in which `End` closes an array or an object.

use super::{
    DecodeError, cbor,
    format::RdbSink,
    module::{self, read_double, read_signed, read_string, read_unsigned},
    read::RdbReader,
};
use crate::value::document::{JsonDocument, JsonToken, read as text, write};

/// The version that is written: only the JSON text.
pub(crate) const VERSION: u64 = 3;
/// The last version that is read.
pub(crate) const VERSION_MAX: u64 = 5;

/// Writes a document, after the module id.
pub(crate) fn write(document: &JsonDocument, out: &mut dyn RdbSink) {
    module::begin_string(out);
    out.put_string(&write::write(document.root(), &write::JsonLayout::default()));
}

/// Reads the data after the module id.
pub(crate) fn read(reader: &mut RdbReader<'_>, version: u64) -> Result<JsonDocument, DecodeError> {
    const INVALID: DecodeError = DecodeError::Invalid("values or levels of nesting");
    let parse = |json: &[u8]| text::parse(json).map_err(DecodeError::Json);
    let string = |reader: &mut RdbReader<'_>| read_string(reader).ok_or(DecodeError::CONTENTS);
    match version {
        0 => {
            let mut tree = JsonDocument::default();
            read_node(reader, &mut tree).ok_or(INVALID)?;
            // Old trees may have duplicate keys, and strings of arbitrary bytes.
            parse(&write::write(tree.root(), &write::JsonLayout::default()))
        }
        2 => {
            let document = parse(&string(reader)?)?;
            if read_unsigned(reader).ok_or(DecodeError::CONTENTS)? > 0 {
                // The names of an index and of a field.
                string(reader)?;
                string(reader)?;
            }
            Ok(document)
        }
        VERSION => parse(&string(reader)?),
        4 => cbor::read(&string(reader)?).ok_or(INVALID),
        // The other variants refer to strings of earlier documents.
        VERSION_MAX => match string(reader)?.split_first() {
            Some((0 | 3, document)) => cbor::read(document).ok_or(INVALID),
            _ => Err(DecodeError::Version(version)),
        },
        _ => Err(DecodeError::Version(version)),
    }
}

/// Reads a node and its subtree.
fn read_node(reader: &mut RdbReader<'_>, tree: &mut JsonDocument) -> Option<()> {
    const NULL: u64 = 1;
    const TEXT: u64 = 2;
    const FLOAT: u64 = 4;
    const INTEGER: u64 = 8;
    const BOOLEAN: u64 = 0x10;
    const OBJECT: u64 = 0x20;
    const ARRAY: u64 = 0x40;
    const MEMBER: u64 = 0x80;
    let content;
    let token = match read_unsigned(reader)? {
        NULL => JsonToken::Null,
        TEXT => {
            content = read_string(reader)?;
            JsonToken::String(&content)
        }
        FLOAT => JsonToken::Float(read_double(reader)?),
        INTEGER => JsonToken::Integer(read_signed(reader)?),
        BOOLEAN => JsonToken::Bool(read_string(reader)? == b"1"),
        kind @ (OBJECT | ARRAY) => {
            let is_object = kind == OBJECT;
            tree.push(if is_object { JsonToken::Object } else { JsonToken::Array }).ok()?;
            for _ in 0..read_unsigned(reader)? {
                if is_object {
                    read_unsigned(reader).filter(|opcode| *opcode == MEMBER)?;
                    tree.push(JsonToken::Key(&read_string(reader)?)).ok()?;
                }
                read_node(reader, tree)?;
            }
            JsonToken::End
        }
        _ => return None,
    };
    tree.push(token).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        call::{DbId, UnixMs},
        rdb::{RdbValue, load},
        shard::{Shard, ShardConfig},
    };

    /// Reads a module value of this version, and returns its JSON text.
    fn read_as(version: u8, body: &[u8]) -> Option<String> {
        let mut bytes = b"\x81\x45\xe2\x52\x38\xdf\x91\x2c".to_vec();
        bytes.push(version);
        bytes.extend_from_slice(body);
        let RdbValue::Document(document) = module::read(&mut RdbReader(&bytes)).ok()? else {
            panic!("a document")
        };
        let text = write::write(document.root(), &write::JsonLayout::default());
        Some(String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn a_document_is_written_as_it_is_read() {
        // DUMP of a small and a large document, restored under another key.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let (db, from, to) = (DbId(0), shard.key(b"from"), shard.key(b"to"));
        for len in [2, 60_000] {
            let body: Vec<String> = (0..len).map(|number| format!("{{\"a\":{number}}}")).collect();
            let document = text::parse(format!("[{}]", body.join(",")).as_bytes()).expect("JSON");
            let old = shard.find(db, from, UnixMs(1));
            shard.put_document(db, from, old, &document, None).expect("room");
            let found = shard.find(db, from, UnixMs(1)).expect("it is there");
            let payload = shard.dump(found);
            let value = load(&payload).expect("a payload");
            assert!(value == RdbValue::Document(Box::new(document)));
            let old = shard.find(db, to, UnixMs(1));
            shard.put_value(db, to, old, &value, None).expect("room");
            let found = shard.find(db, to, UnixMs(1)).expect("it is there");
            assert!(shard.dump(found) == payload);
        }
    }

    #[test]
    fn all_versions_of_the_module_are_read() {
        // Text only; text with and without index metadata; and a tree with a value of each kind and
        // a duplicate key.
        assert_eq!(read_as(3, b"\x05\x07{\"a\":1}\x00").as_deref(), Some("{\"a\":1}"));
        assert_eq!(read_as(2, b"\x05\x01\x37\x02\x00\x00").as_deref(), Some("7"));
        assert_eq!(read_as(2, b"\x05\x01\x37\x02\x01\x05\x01i\x05\x01f\x00").as_deref(), Some("7"));
        let mut tree = b"\x02\x20\x02\x03".to_vec();
        tree.extend_from_slice(b"\x02\x40\x80\x05\x01a\x02\x01");
        tree.extend_from_slice(b"\x02\x40\x80\x05\x01b\x02\x40\x40\x02\x05");
        tree.extend_from_slice(b"\x02\x02\x05\x01s\x02\x10\x05\x01\x31\x02\x10\x05\x01\x30");
        tree.extend_from_slice(b"\x02\x04\x04\0\0\0\0\0\0\xf8\x3f");
        tree.extend_from_slice(b"\x02\x08\x01\x81\xff\xff\xff\xff\xff\xff\xff\xfe");
        tree.extend_from_slice(b"\x02\x40\x80\x05\x01a\x02\x08\x01\x05\x00");
        assert_eq!(read_as(0, &tree).as_deref(), Some("{\"a\":5,\"b\":[\"s\",true,false,1.5,-2]}"));
        assert_eq!(read_as(4, b"\x05\x04\xa1\x61a\x07\x00").as_deref(), Some("{\"a\":7}"));
        assert_eq!(read_as(5, b"\x05\x03\x03\x18\x2a\x00").as_deref(), Some("42"));
        for (version, body) in [
            (1, &b"\x05\x01\x37\x00"[..]),
            (3, b"\x05\x01{\x00"),
            (3, b"\x05\x01\x37"),
            (5, b"\x05\x06\x01\0\0\0\0\x07\x00"),
        ] {
            assert_eq!(read_as(version, body), None);
        }
    }
}
