//! Redis' compact encodings: listpack, ziplist, intset and zipmap. All can be read, and listpacks
//! are written for streams.
//!
//! The byte formats are those of Redis 2.4 to 8.8.

use std::borrow::Cow;

use super::read::RdbReader;

/// The terminator after the last item.
const END: u8 = 255;
/// A listpack begins with its size and its item count, which may be unknown.
const LISTPACK_HEADER_BYTES: usize = 6;
/// The sizes of the *boundary items*, whose trailing length depends on the [`ListpackForm`].
pub(super) const BOUNDARY_ITEM_BYTES: [usize; 3] = [(1 << 14) - 1, (1 << 21) - 1, (1 << 28) - 1];

/// How a listpack ends a string of 16,378, 2,097,146 or 268,435,450 bytes. Redis and Valkey changed
/// that without a new RDB version, and each of their releases crashes on the other form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListpackForm {
    /// Its trailing length begins with an extra zero.
    Old,
    /// Since Redis 8.8 and Valkey 9.1. EagleDB 0.2.0 reads only this one.
    New,
}

fn text(number: i64) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Reads a little-endian signed integer of this many bytes.
fn read_integer(reader: &mut RdbReader<'_>, bytes: usize) -> Option<i64> {
    let taken = reader.take(bytes)?;
    let raw = taken.iter().rev().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
    let free = 64 - 8 * bytes as u32;
    Some((raw << free) as i64 >> free)
}

/// The items of a listpack.
pub(super) fn listpack(bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut items = Vec::new();
    visit_listpack(bytes, |item| items.push(item.into_owned())).map(|()| items)
}

/// Passes them to `emit`. `None` if the listpack is malformed.
pub(super) fn visit_listpack(bytes: &[u8], mut emit: impl FnMut(Cow<'_, [u8]>)) -> Option<()> {
    let mut reader = listpack_items(bytes)?;
    while *reader.0.first()? != END {
        emit(listpack_item(&mut reader)?);
    }
    (reader.0.len() == 1).then_some(())
}

/// The first item of a listpack.
pub(super) fn listpack_first(bytes: &[u8]) -> Option<Vec<u8>> {
    listpack_item(&mut listpack_items(bytes)?).map(Cow::into_owned)
}

/// A listpack in this form. `None` if it has no boundary item, or is malformed.
pub(super) fn convert_listpack(bytes: &[u8], form: ListpackForm) -> Option<Vec<u8>> {
    let mut reader = listpack_items(bytes).filter(|_| bytes.len() > BOUNDARY_ITEM_BYTES[0])?;
    let (mut out, mut copied) = (Vec::new(), 0);
    while *reader.0.first()? != END {
        let begin = bytes.len() - reader.0.len();
        let (_, len) = sized_listpack_item(&mut reader)?;
        if BOUNDARY_ITEM_BYTES.contains(&len) {
            out.extend_from_slice(&bytes[copied..begin + len]);
            push_back_len(&mut out, len, back_len(len) + usize::from(form == ListpackForm::Old));
            copied = bytes.len() - reader.0.len();
        }
    }
    let size = (out.len() + bytes.len() - copied) as u32;
    *out.first_chunk_mut()? = size.to_le_bytes();
    out.extend_from_slice(&bytes[copied..]);
    Some(out)
}

fn listpack_items(bytes: &[u8]) -> Option<RdbReader<'_>> {
    bytes.get(LISTPACK_HEADER_BYTES..).map(RdbReader)
}

fn listpack_item<'a>(reader: &mut RdbReader<'a>) -> Option<Cow<'a, [u8]>> {
    sized_listpack_item(reader).map(|(item, _)| item)
}

/// The next item, and its encoded size without the trailing length.
#[inline]
fn sized_listpack_item<'a>(reader: &mut RdbReader<'a>) -> Option<(Cow<'a, [u8]>, usize)> {
    let before = reader.0.len();
    let first = reader.byte()?;
    let string = |reader: &mut RdbReader<'a>, len: usize| reader.take(len).map(Cow::Borrowed);
    let text = |number| Cow::Owned(text(number));
    let item = match first {
        0..=127 => text(i64::from(first)),
        128..=191 => string(reader, usize::from(first & 63))?,
        192..=223 => {
            let raw = i64::from(first & 31) << 8 | i64::from(reader.byte()?);
            text(if raw >= 1 << 12 { raw - (1 << 13) } else { raw })
        }
        224..=239 => {
            let len = usize::from(first & 15) << 8 | usize::from(reader.byte()?);
            string(reader, len)?
        }
        240 => {
            let len = u32::from_le_bytes(reader.chunk()?);
            string(reader, len as usize)?
        }
        241..=243 => text(read_integer(reader, usize::from(first) - 239)?),
        244 => text(read_integer(reader, 8)?),
        _ => return None,
    };
    // Skip the item's trailing length, which is for reading backwards.
    let len = before - reader.0.len();
    let is_old = reader.0.first() == Some(&0) && BOUNDARY_ITEM_BYTES.contains(&len);
    reader.take(back_len(len) + usize::from(is_old))?;
    Some((item, len))
}

/// Size of an item's trailing length in the new form.
fn back_len(len: usize) -> usize {
    match len {
        0..=127 => 1,
        128..=16_383 => 2,
        16_384..=2_097_151 => 3,
        2_097_152..=268_435_455 => 4,
        _ => 5,
    }
}

/// Seven bits per byte, the highest first. All but the first byte have the top bit set.
fn push_back_len(out: &mut Vec<u8>, len: usize, bytes: usize) {
    for at in (0..bytes).rev() {
        let flag = if at + 1 == bytes { 0 } else { 128 };
        out.push((len >> (7 * at) & 127) as u8 | flag);
    }
}

/// A listpack that is being written.
#[derive(Debug, Default)]
pub(super) struct ListpackWriter {
    items: Vec<u8>,
    count: usize,
}

impl ListpackWriter {
    fn end_item(&mut self, begin: usize) {
        let len = self.items.len() - begin;
        push_back_len(&mut self.items, len, back_len(len));
        self.count += 1;
    }

    pub(super) fn push_integer(&mut self, number: i64) {
        let begin = self.items.len();
        if let Ok(small @ 0..=127) = u8::try_from(number) {
            self.items.push(small);
        } else {
            self.items.push(244);
            self.items.extend_from_slice(&number.to_le_bytes());
        }
        self.end_item(begin);
    }

    pub(super) fn push_string(&mut self, bytes: &[u8]) {
        let begin = self.items.len();
        match bytes.len() {
            len @ 0..=63 => self.items.push(128 | len as u8),
            len @ 64..=4095 => self.items.extend_from_slice(&[224 | (len >> 8) as u8, len as u8]),
            len => {
                self.items.push(240);
                self.items.extend_from_slice(&(len as u32).to_le_bytes());
            }
        }
        self.items.extend_from_slice(bytes);
        self.end_item(begin);
    }

    /// The whole listpack.
    pub(super) fn finish(self) -> Vec<u8> {
        let mut whole = Vec::with_capacity(self.items.len() + 7);
        whole.extend_from_slice(&(self.items.len() as u32 + 7).to_le_bytes());
        whole.extend_from_slice(&u16::try_from(self.count).unwrap_or(u16::MAX).to_le_bytes());
        whole.extend_from_slice(&self.items);
        whole.push(END);
        whole
    }
}

/// The items of a ziplist.
pub(super) fn ziplist(bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut reader = RdbReader(bytes);
    // Skip its size, the offset of its last item, and the item count.
    reader.take(10)?;
    let mut items = Vec::new();
    loop {
        match reader.byte()? {
            END => return reader.0.is_empty().then_some(items),
            254 => drop(reader.take(4)?),
            _ => {}
        }
        let first = reader.byte()?;
        let string = |reader: &mut RdbReader<'_>, len: usize| reader.take(len).map(<[u8]>::to_vec);
        items.push(match first {
            0..=63 => string(&mut reader, usize::from(first))?,
            64..=127 => {
                let len = usize::from(first & 63) << 8 | usize::from(reader.byte()?);
                string(&mut reader, len)?
            }
            128..=191 => {
                let len = u32::from_be_bytes(reader.chunk()?);
                string(&mut reader, len as usize)?
            }
            0xc0 => text(read_integer(&mut reader, 2)?),
            0xd0 => text(read_integer(&mut reader, 4)?),
            0xe0 => text(read_integer(&mut reader, 8)?),
            0xf0 => text(read_integer(&mut reader, 3)?),
            0xfe => text(read_integer(&mut reader, 1)?),
            0xf1..=0xfd => text(i64::from(first & 15) - 1),
            _ => return None,
        });
    }
}

/// The members of a set of integers.
pub(super) fn intset(bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut reader = RdbReader(bytes);
    let (width, len) = (
        u32::from_le_bytes(reader.chunk()?) as usize,
        u32::from_le_bytes(reader.chunk()?) as usize,
    );
    let is_valid = matches!(width, 2 | 4 | 8) && reader.0.len() == width * len;
    is_valid.then(|| (0..len).filter_map(|_| read_integer(&mut reader, width).map(text)).collect())
}

/// The fields and values of a zipmap, which Redis 2.4 wrote.
pub(super) fn zipmap(bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut reader = RdbReader(bytes);
    reader.byte()?;
    let mut items = Vec::new();
    loop {
        let len = match reader.byte()? {
            END => return (items.len() % 2 == 0 && reader.0.is_empty()).then_some(items),
            254 => u32::from_le_bytes(reader.chunk()?) as usize,
            len => usize::from(len),
        };
        // A value's length is followed by the number of free bytes after the value.
        let free = if items.len() % 2 == 1 { usize::from(reader.byte()?) } else { 0 };
        items.push(reader.take(len)?.to_vec());
        reader.take(free)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listpacks_are_read_as_they_were_written() {
        // All widths of strings and integers.
        let strings: Vec<Vec<u8>> =
            [0, 1, 63, 64, 127, 4095, 4096, 20_000].map(|len| vec![b'x'; len]).to_vec();
        let numbers = [0, 127, 128, -1, i64::MIN, i64::MAX];
        let mut packed = ListpackWriter::default();
        strings.iter().for_each(|string| packed.push_string(string));
        numbers.iter().for_each(|number| packed.push_integer(*number));
        let expected: Vec<Vec<u8>> = strings.into_iter().chain(numbers.map(text)).collect();
        assert_eq!(listpack(&packed.finish()), Some(expected));
    }

    #[test]
    fn small_integers_are_read() {
        // As Redis packs them: 13 bits, two and three bytes, with their signs.
        let bytes =
            b"\x16\0\0\0\x04\0\xc4\xd2\x02\xdf\xff\x02\xf1\x00\x80\x03\xf2\xff\xff\x7f\x04\xff";
        let items = listpack(bytes).expect("it is whole");
        assert_eq!(items, [&b"1234"[..], b"-1", b"-32768", b"8388607"]);
        assert_eq!(
            intset(b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\x00"),
            Some(vec![b"-1".to_vec(), b"5".to_vec()])
        );
    }
}
