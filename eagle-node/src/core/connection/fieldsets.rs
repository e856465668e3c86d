//! The fieldsets of a connection: names of fields that `HIMPORT PREPARE` has stored.

use std::collections::BTreeMap;

/// Bytes that a name takes beside its text: its pointer, and the allocator's header.
const NAME_OVERHEAD: usize = 40;

/// Names of fields, by the name of their set.
#[derive(Debug, Default)]
pub(crate) struct Fieldsets {
    sets: BTreeMap<Box<[u8]>, Vec<Box<[u8]>>>,
    bytes: usize,
}

impl Fieldsets {
    /// The fields of a set.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&[Box<[u8]>]> {
        self.sets.get(name).map(Vec::as_slice)
    }

    /// Adds a set, in place of one with the same name.
    pub(crate) fn insert(&mut self, name: Box<[u8]>, fields: Vec<Box<[u8]>>) {
        self.remove(&name);
        self.bytes += memory_of(&name, &fields);
        self.sets.insert(name, fields);
    }

    /// Removes a set. Returns whether it was there.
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
