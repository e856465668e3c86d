//! A connection's fieldsets: named lists of hash fields, stored by `HIMPORT PREPARE`.

use std::collections::BTreeMap;

/// The overhead per name in bytes: its pointer and the allocator's header.
const NAME_OVERHEAD: usize = 40;

/// Field lists, keyed by fieldset name.
#[derive(Debug, Default)]
pub(crate) struct FieldsetTable {
    sets: BTreeMap<Box<[u8]>, Vec<Box<[u8]>>>,
    bytes: usize,
}

impl FieldsetTable {
    /// The fields of a set.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&[Box<[u8]>]> {
        self.sets.get(name).map(Vec::as_slice)
    }

    /// Adds a set, replacing any with the same name.
    pub(crate) fn insert(&mut self, name: Box<[u8]>, fields: Vec<Box<[u8]>>) {
        self.remove(&name);
        self.bytes += memory_of(&name, &fields);
        self.sets.insert(name, fields);
    }

    /// Removes a set. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.sets.remove(name).map(|fields| self.bytes -= memory_of(name, &fields)).is_some()
    }

    /// Removes all sets.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Their memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }
}

fn memory_of(name: &[u8], fields: &[Box<[u8]>]) -> usize {
    let texts: usize = fields.iter().map(|field| field.len()).sum();
    name.len() + texts + (fields.len() + 2) * NAME_OVERHEAD
}
