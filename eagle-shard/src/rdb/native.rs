//! The RDB encoding of the registered types that have a type byte of their own
//! ([`crate::spec::NativeType`]). Unlike a module value, only the type can tell where one ends.

use super::read::RdbReader;
use crate::{spec::DataType, types::TYPES};

/// Reads a value, and emits short commands that recreate it under a key. `None` if it is malformed,
/// or if the input or the sink has failed.
pub(crate) type CommandConverter = fn(&mut dyn RdbInput, &[u8], ArgvSink<'_>) -> Option<()>;

/// Receives a command as its arguments. `None` aborts the read.
pub(crate) type ArgvSink<'a> = &'a mut dyn FnMut(&[&[u8]]) -> Option<()>;

/// The fields of a value, from a payload or from a file.
pub(crate) trait RdbInput {
    fn read_number(&mut self) -> Option<u64>;

    fn read_string(&mut self) -> Option<Vec<u8>>;

    /// The length that the next string declares.
    fn peek_string_len(&mut self) -> Option<u64>;

    /// Eight bytes, little-endian.
    fn read_word(&mut self) -> Option<u64>;
}

impl RdbInput for RdbReader<'_> {
    fn read_number(&mut self) -> Option<u64> {
        self.number()
    }

    fn read_string(&mut self) -> Option<Vec<u8>> {
        self.string()
    }

    fn peek_string_len(&mut self) -> Option<u64> {
        self.declared_len()
    }

    fn read_word(&mut self) -> Option<u64> {
        self.chunk().map(u64::from_le_bytes)
    }
}

/// The type with this type byte.
pub(super) fn data_type(kind: u8) -> Option<&'static DataType> {
    TYPES.iter().copied().find(|it| it.native().is_some_and(|native| native.rdb_type == kind))
}

/// Its converter.
pub(super) fn converter(kind: u8) -> Option<CommandConverter> {
    Some(data_type(kind)?.native()?.to_commands)
}

/// The RDB version that a type needs, if it is native.
pub(super) fn version(data_type: &DataType) -> Option<u16> {
    data_type.native().map(|_| data_type.rdb.version as u16)
}
