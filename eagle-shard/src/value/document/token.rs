//! The tokens of a JSON document, and their stored encoding.
//!
//! ```text
//!  kind 1 │ nothing: null, true, false, and the ends and beginnings of containers
//!         │ integer: little-endian, in as few bytes as possible
//!         │ float, or an integer above `i64::MAX`: 8 bytes
//!         │ key or string: its text, in UTF-8
//! ```

pub(super) const NULL: u8 = b'n';
pub(super) const TRUE: u8 = b't';
pub(super) const FALSE: u8 = b'f';
pub(super) const INTEGER: u8 = b'i';
pub(super) const UNSIGNED: u8 = b'u';
pub(super) const FLOAT: u8 = b'd';
pub(super) const STRING: u8 = b's';
pub(super) const KEY: u8 = b'k';
pub(super) const ARRAY: u8 = b'[';
pub(super) const OBJECT: u8 = b'{';
pub(super) const END: u8 = b'}';

/// A token of a JSON document.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum JsonToken<'d> {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// An integer.
    Integer(i64),
    /// The same, too large for [`JsonToken::Integer`].
    Unsigned(u64),
    /// A number with a point or an exponent.
    Float(f64),
    /// A string.
    String(&'d [u8]),
    /// The key of the following value.
    Key(&'d [u8]),
    /// An array begins.
    Array,
    /// An object begins.
    Object,
    /// A container ends.
    End,
}

impl<'d> JsonToken<'d> {
    /// Decodes a token from bytes that are known to be valid.
    #[inline]
    pub(super) fn read(bytes: &'d [u8]) -> Self {
        let (kind, rest) = bytes.split_first().expect("a token has a kind");
        match *kind {
            NULL => Self::Null,
            TRUE => Self::Bool(true),
            FALSE => Self::Bool(false),
            INTEGER => Self::Integer(decode_integer(rest)),
            UNSIGNED => Self::Unsigned(u64::from_le_bytes(eight_bytes(rest))),
            FLOAT => Self::Float(f64::from_le_bytes(eight_bytes(rest))),
            STRING => Self::String(rest),
            KEY => Self::Key(rest),
            ARRAY => Self::Array,
            OBJECT => Self::Object,
            _ => Self::End,
        }
    }

    /// Appends its bytes.
    #[inline]
    pub(super) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.push(NULL),
            Self::Bool(flag) => out.push(if flag { TRUE } else { FALSE }),
            Self::Integer(number) => {
                let bytes = number.to_le_bytes();
                let len = (0..8).find(|len| decode_integer(&bytes[..*len]) == number).unwrap_or(8);
                out.push(INTEGER);
                out.extend_from_slice(&bytes[..len]);
            }
            Self::Unsigned(number) => {
                out.push(UNSIGNED);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Self::Float(number) => {
                out.push(FLOAT);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Self::String(text) => {
                out.push(STRING);
                out.extend_from_slice(text);
            }
            Self::Key(text) => {
                out.push(KEY);
                out.extend_from_slice(text);
            }
            Self::Array => out.push(ARRAY),
            Self::Object => out.push(OBJECT),
            Self::End => out.push(END),
        }
    }

    /// The type of the value that begins with it, as `JSON.TYPE` prints it.
    #[must_use]
    pub const fn type_name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "boolean",
            Self::Integer(_) | Self::Unsigned(_) => "integer",
            Self::Float(_) => "number",
            Self::String(_) | Self::Key(_) => "string",
            Self::Array | Self::End => "array",
            Self::Object => "object",
        }
    }

    /// Its numeric value, which may lose precision.
    #[must_use]
    pub const fn number(self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(number as f64),
            Self::Unsigned(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            _ => None,
        }
    }
}

/// Whether untrusted bytes are a valid token.
#[inline]
pub(super) fn is_valid(bytes: &[u8]) -> bool {
    match (bytes[0], bytes.len() - 1) {
        (STRING | KEY, _) | (INTEGER, 0..=8) | (UNSIGNED | FLOAT, 8) => true,
        (NULL | TRUE | FALSE | ARRAY | OBJECT | END, len) => len == 0,
        _ => false,
    }
}

/// Decodes a little-endian integer with sign extension.
#[inline]
fn decode_integer(bytes: &[u8]) -> i64 {
    let is_negative = bytes.last().is_some_and(|last| *last > 0x7f);
    let mut whole = [if is_negative { 0xff } else { 0 }; 8];
    whole[..bytes.len()].copy_from_slice(bytes);
    i64::from_le_bytes(whole)
}

fn eight_bytes(bytes: &[u8]) -> [u8; 8] {
    bytes.try_into().expect("such a number has 8 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_was_written() {
        // Integers of every length, and one token of each other kind.
        let mut tokens = vec![
            JsonToken::Null,
            JsonToken::Bool(true),
            JsonToken::Bool(false),
            JsonToken::Unsigned(u64::MAX),
            JsonToken::Float(-0.1),
            JsonToken::String("ä".as_bytes()),
            JsonToken::Key(b""),
            JsonToken::Array,
            JsonToken::Object,
            JsonToken::End,
        ];
        let edges = (0..63).flat_map(|bit| [(1_i64 << bit) - 1, 1 << bit, -(1 << bit)]);
        tokens.extend(edges.chain([i64::MIN, i64::MAX]).map(JsonToken::Integer));
        for token in tokens {
            let mut bytes = Vec::new();
            token.write(&mut bytes);
            assert!(is_valid(&bytes) && JsonToken::read(&bytes) == token, "{token:?}");
        }
        let mut zero = Vec::new();
        JsonToken::Integer(0).write(&mut zero);
        assert_eq!(zero.len(), 1);
    }
}
