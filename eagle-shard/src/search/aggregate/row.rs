//! A row of a result: named values (*properties*), in the order of the reply.

use super::row_value::RowValue;
use crate::search::exec::encoding::{WireReader, WireWriter};

/// The approximate allocator overhead per allocation, in bytes.
pub(crate) const ALLOCATION_OVERHEAD: usize = 24;

/// A row of named values.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ResultRow(pub(crate) Vec<(Vec<u8>, RowValue)>);

impl ResultRow {
    /// The value of a property, if the row has it.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&RowValue> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// The value of a property, or null.
    pub(crate) fn value(&self, name: &[u8]) -> &RowValue {
        self.find(name).unwrap_or(&RowValue::Null)
    }

    /// A copy of the value of a property, or null.
    pub(crate) fn get(&self, name: &[u8]) -> RowValue {
        self.value(name).clone()
    }

    pub(crate) fn set(&mut self, name: &[u8], value: RowValue) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = value,
            None => self.0.push((name.to_vec(), value)),
        }
    }

    pub(crate) fn write(&self, wire: &mut WireWriter) {
        wire.number(self.0.len() as u64);
        for (name, value) in &self.0 {
            wire.text(name).value(value);
        }
    }

    pub(crate) fn read(wire: &mut WireReader<'_>) -> Option<Self> {
        wire.list(|wire| Some((wire.text()?.to_vec(), wire.value()?))).map(Self)
    }

    pub(crate) fn content_bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| size_of::<Vec<u8>>() + name.len() + value.memory_bytes())
            .sum()
    }

    /// The approximate memory of the row.
    pub(crate) fn memory_bytes(&self) -> usize {
        let unused = (self.0.capacity() - self.0.len()) * size_of::<(Vec<u8>, RowValue)>();
        size_of::<Self>()
            + self.content_bytes()
            + unused
            + (1 + 2 * self.0.len()) * ALLOCATION_OVERHEAD
    }
}
