//! The binary encoding of search messages between shards: numbers take 8 bytes, and texts are
//! length-prefixed.
//!
//! Stored index definitions use this encoding too.

use crate::search::aggregate::row_value::RowValue;

/// Writes a message.
#[derive(Debug, Default)]
pub(crate) struct WireWriter(pub(crate) Vec<u8>);

impl WireWriter {
    /// Starts a message with the byte that tells its kind.
    pub(crate) fn with_tag(kind: u8) -> Self {
        Self(vec![kind])
    }

    pub(crate) fn byte(&mut self, byte: u8) -> &mut Self {
        self.0.push(byte);
        self
    }

    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        self.0.extend_from_slice(&number.to_le_bytes());
        self
    }

    pub(crate) fn double(&mut self, number: f64) -> &mut Self {
        self.number(number.to_bits())
    }

    pub(crate) fn text(&mut self, text: &[u8]) -> &mut Self {
        self.number(text.len() as u64);
        self.0.extend_from_slice(text);
        self
    }

    pub(crate) fn value(&mut self, value: &RowValue) -> &mut Self {
        match value {
            RowValue::Null => self.byte(0),
            RowValue::Number(number) => self.byte(1).double(*number),
            RowValue::Text(text) => self.byte(2).text(text),
            RowValue::List(items) => {
                self.byte(3).number(items.len() as u64);
                items.iter().fold(self, |wire, item| wire.value(item))
            }
        }
    }
}

/// Reads a message. Each method returns `None` past its end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireReader<'a>(pub(crate) &'a [u8]);

impl<'a> WireReader<'a> {
    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    pub(crate) fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*number))
    }

    pub(crate) fn double(&mut self) -> Option<f64> {
        self.number().map(f64::from_bits)
    }

    pub(crate) fn text(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        let (text, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(text)
    }

    pub(crate) fn value(&mut self) -> Option<RowValue> {
        Some(match self.byte()? {
            0 => RowValue::Null,
            1 => RowValue::Number(self.double()?),
            2 => RowValue::Text(self.text()?.to_vec()),
            3 => {
                let count = self.number()?;
                RowValue::List((0..count).map(|_| self.value()).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }

    /// Reads a count followed by that many elements.
    pub(crate) fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.number()?;
        (0..count).map(|_| read(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_they_were_written() {
        // A truncated message gives `None`.
        let list = RowValue::List(vec![
            RowValue::Null,
            RowValue::Number(0.5),
            RowValue::Text(b"a".to_vec()),
        ]);
        let mut wire = WireWriter::with_tag(7);
        wire.text(b"key").value(&list).double(1.5);
        let read = |bytes: &[u8]| {
            let mut wire = WireReader(bytes);
            Some((wire.byte()?, wire.text()?.to_vec(), wire.value()?, wire.double()?))
        };
        assert_eq!(read(&wire.0), Some((7, b"key".to_vec(), list, 1.5)));
        assert_eq!(read(&wire.0[..wire.0.len() - 1]), None);
    }
}
