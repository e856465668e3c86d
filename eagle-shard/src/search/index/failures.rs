//! The documents that an index has left out because of an invalid field, for `FT.INFO`.
//!
//! An *attribute* is an indexed field. `at` is its position in the schema.

use std::collections::BTreeMap;

use eagle_resp::parse_f64;

use crate::search::{
    exec::encoding::{WireReader, WireWriter},
    schema::{FieldSchema, FieldType},
};

/// The most bytes of an invalid value that a reason quotes.
const QUOTED_BYTES_MAX: usize = 100;

/// The failures of an index, on one shard or on all.
#[derive(Clone, Debug, Default)]
pub(crate) struct IndexingFailures {
    by_field: BTreeMap<usize, FieldFailures>,
    /// The attribute of the last failure.
    last_field: usize,
}

/// The failures of one attribute.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFailures {
    pub(crate) count: u64,
    pub(crate) last_key: Vec<u8>,
    pub(crate) last_reason: Vec<u8>,
}

/// Why a value cannot be indexed. For hashes these are the messages of Redis.
fn reason(attribute: &FieldSchema, value: &[u8], is_json: bool) -> Vec<u8> {
    let quoted = &value[..value.len().min(QUOTED_BYTES_MAX)];
    match &attribute.kind {
        FieldType::Numeric if !is_json => [b"Invalid numeric value: '", quoted, b"'"].concat(),
        FieldType::Vector(params) if !is_json => {
            let (size, expected) = (value.len(), params.dimensions * params.element_type.bytes());
            format!("Could not add vector with blob size {size} (expected size {expected})").into()
        }
        FieldType::Geo if !is_json => {
            let parts = quoted.splitn(2, |byte| matches!(byte, b',' | b' '));
            match parts.map(|part| parse_f64(part.trim_ascii())).collect::<Vec<_>>()[..] {
                [Some(longitude), Some(latitude)] => {
                    format!("Invalid geo coordinates: {longitude:.6}, {latitude:.6}").into()
                }
                _ => b"Invalid geo string".to_vec(),
            }
        }
        kind => {
            let name = attribute.name.escape_ascii();
            format!("Invalid value for {} field `{name}`", kind.name()).into()
        }
    }
}

impl IndexingFailures {
    /// Records a document whose attribute at this position has an invalid value.
    pub(super) fn record(
        &mut self,
        key: &[u8],
        (at, attribute): (usize, &FieldSchema),
        value: &[u8],
        is_json: bool,
    ) {
        let last_reason = reason(attribute, value, is_json);
        self.add(at, FieldFailures { count: 1, last_key: key.to_vec(), last_reason });
    }

    fn add(&mut self, at: usize, newer: FieldFailures) {
        let known = self.by_field.entry(at).or_default();
        *known = FieldFailures { count: known.count.saturating_add(newer.count), ..newer };
        self.last_field = at;
    }

    pub(crate) fn count(&self) -> u64 {
        self.by_field.values().fold(0, |all, field| all.saturating_add(field.count))
    }

    pub(crate) fn of_field(&self, at: usize) -> Option<&FieldFailures> {
        self.by_field.get(&at)
    }

    /// The failures of the attribute that failed last.
    pub(crate) fn last(&self) -> Option<&FieldFailures> {
        self.of_field(self.last_field)
    }

    /// Encodes them, with those of the last failure at the end.
    pub(crate) fn write(&self, wire: &mut WireWriter) {
        let earlier = self.by_field.iter().filter(|(at, _)| **at != self.last_field);
        for (at, field) in earlier.chain(self.by_field.get_key_value(&self.last_field)) {
            wire.text(&field.last_key).number(*at as u64);
            wire.number(field.count).text(&field.last_reason);
        }
    }

    /// Adds the failures in the rest of a message. `None` if it is malformed.
    pub(crate) fn merge(&mut self, wire: &mut WireReader<'_>) -> Option<()> {
        while !wire.0.is_empty() {
            let (last_key, at) = (wire.text()?.to_vec(), wire.number()? as usize);
            let (count, last_reason) = (wire.number()?, wire.text()?.to_vec());
            self.add(at, FieldFailures { count, last_key, last_reason });
        }
        Some(())
    }
}
