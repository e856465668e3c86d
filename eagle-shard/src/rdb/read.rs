//! Parses RDB values in all encodings that Redis has had.

use std::borrow::Cow;

use super::{
    ExpiringField, RdbDialect, RdbItems, RdbValue, format::opcode, kind, module, native, packed,
    snapshot, stream,
};
use crate::{call::UnixMs, value::ScoreBytes};

/// Maximum decompressed length of a string.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 512 << 20;
/// Bytes decompressed at a time when a string is read in pieces.
const DECOMPRESSED_PIECE_BYTES: usize = 64 << 10;
/// Maximum distance of an LZF back-reference.
const LZF_WINDOW: usize = 8 << 10;

/// A cursor over the remaining bytes of RDB data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RdbReader<'a>(pub(super) &'a [u8]);

/// A length, or the special encoding of a string.
#[derive(Clone, Copy, Debug)]
pub(super) enum RdbLength {
    Plain(u64),
    Special(u8),
}

impl<'a> RdbReader<'a> {
    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub(super) fn chunk<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*taken)
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.chunk::<1>().map(|[byte]| byte)
    }

    pub(super) fn read_length(&mut self) -> Option<RdbLength> {
        let first = self.byte()?;
        Some(match first >> 6 {
            0 => RdbLength::Plain(u64::from(first & 63)),
            1 => RdbLength::Plain(u64::from(first & 63) << 8 | u64::from(self.byte()?)),
            3 => RdbLength::Special(first & 63),
            _ if first == 0x80 => RdbLength::Plain(u64::from(u32::from_be_bytes(self.chunk()?))),
            _ if first == 0x81 => RdbLength::Plain(u64::from_be_bytes(self.chunk()?)),
            _ => return None,
        })
    }

    /// A number.
    pub(crate) fn number(&mut self) -> Option<u64> {
        match self.read_length()? {
            RdbLength::Plain(number) => Some(number),
            RdbLength::Special(_) => None,
        }
    }

    /// Reads an item count. Each item takes at least one byte, which bounds it.
    pub(super) fn count(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|count| *count <= self.0.len())
    }

    /// A string: plain, an integer, or compressed.
    pub(crate) fn string(&mut self) -> Option<Vec<u8>> {
        self.borrowed_string().map(Cow::into_owned)
    }

    /// The same without a copy of a plain one.
    #[inline]
    pub(super) fn borrowed_string(&mut self) -> Option<Cow<'a, [u8]>> {
        let integer = |number: i64| Some(number.to_string().into_bytes().into());
        match self.read_length()? {
            RdbLength::Plain(len) => self.take(usize::try_from(len).ok()?).map(Cow::Borrowed),
            RdbLength::Special(0) => integer(i64::from(i8::from_le_bytes(self.chunk()?))),
            RdbLength::Special(1) => integer(i64::from(i16::from_le_bytes(self.chunk()?))),
            RdbLength::Special(2) => integer(i64::from(i32::from_le_bytes(self.chunk()?))),
            RdbLength::Special(3) => {
                let (packed, len) = (self.count()?, self.number()?);
                let len = usize::try_from(len).ok().filter(|len| *len <= DECOMPRESSED_BYTES_MAX)?;
                decompress(self.take(packed)?, len).map(Cow::Owned)
            }
            RdbLength::Special(_) => None,
        }
    }

    /// The length that the next string declares. Its bytes need not follow.
    pub(super) fn declared_len(mut self) -> Option<u64> {
        let mut rest = self;
        match rest.read_length()? {
            RdbLength::Plain(len) => Some(len),
            RdbLength::Special(3) => rest.number().and_then(|_packed| rest.number()),
            RdbLength::Special(_) => self.string().map(|digits| digits.len() as u64),
        }
    }

    /// Skips a string without decompressing it. Returns the length that it declares.
    pub(crate) fn skip_string(&mut self) -> Option<usize> {
        let mut rest = *self;
        let (stored, len) = match rest.read_length()? {
            RdbLength::Plain(len) => (usize::try_from(len).ok()?, len),
            RdbLength::Special(3) => (rest.count()?, rest.number()?),
            RdbLength::Special(_) => return self.string().map(|digits| digits.len()),
        };
        rest.take(stored)?;
        *self = rest;
        usize::try_from(len).ok()
    }

    /// Reads a string. A compressed one is decompressed piece by piece.
    pub(crate) fn string_pieces(&mut self, mut emit: impl FnMut(&[u8])) -> Option<()> {
        let mut rest = *self;
        if !matches!(rest.read_length()?, RdbLength::Special(3)) {
            return self.borrowed_string().map(|whole| emit(&whole));
        }
        let (packed, len) = (rest.count()?, usize::try_from(rest.number()?).ok()?);
        let mut decompressor = LzfDecompressor::new(rest.take(packed)?, len);
        while let piece @ [_, ..] = decompressor.next_piece(DECOMPRESSED_PIECE_BYTES)? {
            emit(piece);
        }
        *self = rest;
        Some(())
    }

    /// Reads a count of entries, and so many strings for each.
    fn strings(&mut self, per_entry: usize) -> Option<RdbItems> {
        (0..self.count()? * per_entry).map(|_| self.borrowed_string()).collect()
    }

    /// Reads a string in the compact encoding of this type.
    fn packed_items(&mut self, kind: u8) -> Option<RdbItems> {
        let (bytes, mut items) = (self.borrowed_string()?, RdbItems::default());
        match kind {
            kind::HASH_ZIPMAP => items.extend(packed::zipmap(&bytes)?),
            kind::SET_INTSET => items.extend(packed::intset(&bytes)?),
            kind::LIST_ZIPLIST | kind::SORTED_SET_ZIPLIST | kind::HASH_ZIPLIST => {
                items.extend(packed::ziplist(&bytes)?);
            }
            _ => packed::visit_listpack(&bytes, |item| items.push(&item))?,
        }
        Some(items)
    }

    /// The same for entries of two items.
    fn packed_pairs(&mut self, kind: u8) -> Option<RdbItems> {
        self.packed_items(kind).filter(|items| items.len().is_multiple_of(2))
    }

    /// Reads a score in the old encoding: a length and a decimal text.
    fn text_score(&mut self) -> Option<f64> {
        match self.byte()? {
            255 => Some(f64::NEG_INFINITY),
            254 => Some(f64::INFINITY),
            253 => None,
            len => std::str::from_utf8(self.take(usize::from(len))?).ok()?.parse().ok(),
        }
    }
}

/// Decompresses LZF: literal runs and back-references.
pub(super) fn decompress(packed: &[u8], len: usize) -> Option<Vec<u8>> {
    let (mut input, mut out) = (RdbReader(packed), Vec::new());
    while !input.0.is_empty() && out.len() <= len {
        decompress_run(&mut input, &mut out)?;
    }
    (out.len() == len).then_some(out)
}

/// Decompresses one literal run or back-reference.
#[inline]
fn decompress_run(input: &mut RdbReader<'_>, out: &mut Vec<u8>) -> Option<()> {
    let control = usize::from(input.byte()?);
    if control < 32 {
        out.extend_from_slice(input.take(control + 1)?);
        return Some(());
    }
    let more = if control >> 5 == 7 { usize::from(input.byte()?) } else { 0 };
    let back = ((control & 31) << 8 | usize::from(input.byte()?)) + 1;
    let (from, end) = (out.len().checked_sub(back)?, out.len() + (control >> 5) + more + 2);
    // A back-reference may overlap its own output.
    while out.len() < end {
        out.extend_from_within(from..from + (out.len() - from).min(end - out.len()));
    }
    Some(())
}

/// Decompresses LZF piece by piece, with the memory of one piece.
pub(super) struct LzfDecompressor<'a> {
    input: RdbReader<'a>,
    /// Bytes that were not returned yet.
    left: usize,
    window: Vec<u8>,
    /// Bytes at the beginning of `window` that were returned.
    returned: usize,
}

impl<'a> LzfDecompressor<'a> {
    /// For a string of `len` bytes.
    pub(super) fn new(packed: &'a [u8], len: usize) -> Self {
        Self { input: RdbReader(packed), left: len, window: Vec::new(), returned: 0 }
    }

    /// The next `bytes` bytes, or fewer at the end, and none after it. `None` if the input is
    /// damaged.
    pub(super) fn next_piece(&mut self, bytes: usize) -> Option<&[u8]> {
        let start = self.returned.min(LZF_WINDOW);
        self.window.drain(..self.returned - start);
        let len = bytes.min(self.left);
        (self.returned, self.left) = (start + len, self.left - len);
        while self.window.len() < self.returned {
            decompress_run(&mut self.input, &mut self.window)?;
        }
        let has_more = !self.input.0.is_empty() || self.window.len() > self.returned;
        (self.left > 0 || !has_more).then(|| &self.window[start..self.returned])
    }
}

/// Adds a member of a sorted set. `None` if its score is not a number.
fn push_scored(members: &mut RdbItems, member: &[u8], score: f64) -> Option<()> {
    (!score.is_nan()).then(|| members.extend([member, ScoreBytes::encode(score).as_slice()]))
}

/// Reads hash fields, each preceded by its expiry relative to `first`; 0 means none.
fn expiring_fields(reader: &mut RdbReader<'_>, first: u64) -> Option<Vec<ExpiringField>> {
    let count = reader.count()?;
    let field = |_| {
        let time = match reader.number()? {
            0 => None,
            after => Some(UnixMs(first.checked_add(after - 1)?)),
        };
        Some((reader.string()?, reader.string()?, time))
    };
    (0..count).map(field).collect()
}

/// The same in Valkey's encoding: each expiry follows its value, and -1 means none.
fn valkey_fields(reader: &mut RdbReader<'_>) -> Option<Vec<ExpiringField>> {
    let count = reader.count()?;
    let field = |_| {
        let (field, value) = (reader.string()?, reader.string()?);
        let time = i64::from_le_bytes(reader.chunk()?);
        Some((
            field,
            value,
            u64::try_from(time).ok().map(|ms| UnixMs(ms).min(UnixMs::FIELD_EXPIRY_MAX)),
        ))
    };
    (0..count).map(field).collect()
}

/// The same in a listpack: field, value and time, in turn.
fn packed_expiring_fields(reader: &mut RdbReader<'_>) -> Option<Vec<ExpiringField>> {
    let mut items = packed::listpack(&reader.string()?)?.into_iter();
    let mut fields = Vec::with_capacity(items.len() / 3);
    while let Some(field) = items.next() {
        let (value, time) = (items.next()?, items.next()?);
        let time =
            eagle_resp::number::parse_i64(&time).and_then(|time| u64::try_from(time).ok())?;
        fields.push((field, value, Some(UnixMs(time)).filter(|time| time.0 > 0)));
    }
    Some(fields)
}

/// Parses a value, starting at its type byte. `None` if it is malformed or an empty collection.
pub(super) fn value(bytes: &[u8], dialect: RdbDialect) -> Option<RdbValue> {
    let mut reader = RdbReader(bytes);
    let mut kind = reader.byte()?;
    if kind == opcode::KEY_META && dialect == RdbDialect::Redis {
        snapshot::skip::metadata(&mut reader)?;
        kind = reader.byte()?;
    }
    let value = match kind {
        kind::STRING => RdbValue::String(reader.string()?),
        kind::LIST => RdbValue::List(reader.strings(1)?),
        kind::SET => RdbValue::Set(reader.strings(1)?),
        kind::HASH => RdbValue::Hash(reader.strings(2)?),
        kind::SORTED_SET
        | kind::SORTED_SET_TEXT_SCORES
        | kind::SORTED_SET_ZIPLIST
        | kind::SORTED_SET_LISTPACK => RdbValue::SortedSet(read_sorted_set(&mut reader, kind)?),
        kind::HASH_EXPIRING_VALKEY if dialect == RdbDialect::Valkey => {
            RdbValue::ExpiringHash(valkey_fields(&mut reader)?)
        }
        kind::HASH_METADATA_PRE_GA.. if dialect == RdbDialect::Valkey => return None,
        // Their times are absolute.
        kind::HASH_METADATA_PRE_GA => RdbValue::ExpiringHash(expiring_fields(&mut reader, 1)?),
        kind::HASH_LISTPACK_EX_PRE_GA => {
            RdbValue::ExpiringHash(packed_expiring_fields(&mut reader)?)
        }
        kind::HASH_METADATA => {
            let first = u64::from_le_bytes(reader.chunk()?);
            RdbValue::ExpiringHash(expiring_fields(&mut reader, first)?)
        }
        kind::HASH_LISTPACK_EX => {
            // Skip the earliest expiry, which is also in the listpack.
            reader.take(8)?;
            RdbValue::ExpiringHash(packed_expiring_fields(&mut reader)?)
        }
        kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_LISTPACK => {
            RdbValue::Hash(reader.packed_pairs(kind)?)
        }
        kind::LIST_ZIPLIST => RdbValue::List(reader.packed_items(kind)?),
        kind::SET_INTSET | kind::SET_LISTPACK => RdbValue::Set(reader.packed_items(kind)?),
        kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
            RdbValue::List(read_quicklist(&mut reader, kind)?)
        }
        kind if kind::is_stream(kind) => {
            let mut stream = stream::read(&mut reader, kind)?;
            stream.read_producers(&mut reader);
            RdbValue::Stream(Box::new(stream))
        }
        kind::MODULE => module::read(&mut reader).ok()?,
        _ => {
            let codec = &native::data_type(kind)?.rdb;
            (codec.read)(&mut reader, codec.version).ok()?
        }
    };
    (!is_empty(&value)).then_some(value)
}

/// Parses a sorted set in any encoding.
fn read_sorted_set(reader: &mut RdbReader<'_>, kind: u8) -> Option<RdbItems> {
    let mut members = RdbItems::default();
    if matches!(kind, kind::SORTED_SET_ZIPLIST | kind::SORTED_SET_LISTPACK) {
        for (member, text) in reader.packed_pairs(kind)?.pairs() {
            push_scored(&mut members, member, eagle_resp::number::parse_f64(text)?)?;
        }
        return Some(members);
    }
    for _ in 0..reader.count()? {
        let member = reader.borrowed_string()?;
        let score = match kind {
            kind::SORTED_SET => f64::from_le_bytes(reader.chunk()?),
            _ => reader.text_score()?,
        };
        push_scored(&mut members, &member, score)?;
    }
    Some(members)
}

/// Whether a value is a collection without any element.
fn is_empty(value: &RdbValue) -> bool {
    match value {
        RdbValue::List(items)
        | RdbValue::Set(items)
        | RdbValue::SortedSet(items)
        | RdbValue::Hash(items) => items.len() == 0,
        RdbValue::ExpiringHash(fields) => fields.is_empty(),
        RdbValue::String(_)
        | RdbValue::Stream(_)
        | RdbValue::Document(_)
        | RdbValue::Module(..) => false,
    }
}

/// Reads a quicklist, whose nodes are either packed or a single long item.
fn read_quicklist(reader: &mut RdbReader<'_>, kind: u8) -> Option<RdbItems> {
    let mut items = RdbItems::default();
    for _ in 0..reader.count()? {
        if kind == kind::LIST_QUICKLIST {
            items.extend(packed::ziplist(&reader.string()?)?);
        } else if reader.number()? == kind::PLAIN_NODE {
            items.push(&reader.borrowed_string()?);
        } else {
            packed::visit_listpack(&reader.borrowed_string()?, |item| items.push(&item))?;
        }
    }
    Some(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_strings_are_unpacked() {
        // A literal run, then a self-overlapping back-reference. A reference before the start is
        // rejected.
        assert_eq!(decompress(b"\x00a\xe0\x05\x00", 15), Some(vec![b'a'; 15]));
        assert_eq!(decompress(b"\x02abc\x20\x02", 6), Some(b"abcabc".to_vec()));
        assert_eq!(decompress(b"\x00a\x20\x05", 4), None);
        assert_eq!(decompress(b"\x02abc", 4), None);
    }
}
