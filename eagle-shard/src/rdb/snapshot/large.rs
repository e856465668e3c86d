//! Converts large RDB values to sequences of commands, so that no core is blocked by one for long.

use std::io::Read;

use super::{
    super::{
        Dialect, kind, packed,
        read::Reader,
        stream::{self, StreamValue},
    },
    Damage, Snapshot, Why, skip,
    source::Source,
};
use crate::value::stream::{IdText, StreamId};

/// Approximate limits on the arguments and bytes of one command.
const ARGUMENTS: usize = 512;
const BYTES: usize = 64 << 10;
/// Bytes of a string per command, so that a core handles it in under a millisecond.
pub const PIECE_BYTES: usize = 1 << 20;

/// Receives each command as its arguments, name first. An error aborts the read.
pub(in crate::rdb) type Take<'a, E> = &'a mut dyn FnMut(&[&[u8]]) -> Result<(), E>;

/// Batches elements into commands such as `RPUSH key item...`.
struct Growing<'a, 'b, E> {
    name: &'static str,
    key: &'a [u8],
    items: Vec<Vec<u8>>,
    bytes: usize,
    take: Take<'b, E>,
}

impl<E> Growing<'_, '_, E> {
    /// Adds arguments that must stay in the same command.
    fn push<const N: usize>(&mut self, items: [Vec<u8>; N]) -> Result<(), E> {
        self.bytes += items.iter().map(Vec::len).sum::<usize>();
        self.items.extend(items);
        if self.items.len() >= ARGUMENTS || self.bytes >= BYTES { self.send() } else { Ok(()) }
    }

    /// Adds the elements of a value that is packed into one string.
    fn push_packed(&mut self, kind: u8, packed: &[u8], format: impl Fn() -> Damage) -> Result<(), E>
    where
        E: From<Damage>,
    {
        let items = match kind {
            kind::HASH_ZIPMAP => packed::zipmap(packed),
            kind::SET_INTSET => packed::intset(packed),
            kind::LIST_ZIPLIST | kind::HASH_ZIPLIST | kind::SORTED_SET_ZIPLIST => {
                packed::ziplist(packed)
            }
            _ => packed::listpack(packed),
        };
        let mut items = items.ok_or_else(&format)?.into_iter();
        while let Some(first) = items.next() {
            match self.name {
                "RPUSH" | "SADD" => self.push([first])?,
                "HSET" => self.push([first, items.next().ok_or_else(&format)?])?,
                _ => self.push([items.next().ok_or_else(&format)?, first])?,
            }
        }
        Ok(())
    }

    fn send(&mut self) -> Result<(), E> {
        self.bytes = 0;
        let items = std::mem::take(&mut self.items);
        if items.is_empty() {
            return Ok(());
        }
        let head = [self.name.as_bytes(), self.key];
        let request: Vec<&[u8]> = head.into_iter().chain(items.iter().map(Vec::as_slice)).collect();
        (self.take)(&request)
    }
}

impl<R: Read> Snapshot<R> {
    /// Reads the next large value, and emits the commands that recreate it.
    ///
    /// # Errors
    /// The file is corrupt, or `take` failed.
    ///
    /// # Panics
    /// If the last item was not a key with a large value.
    pub fn requests<E: From<Damage>>(&mut self, take: Take<'_, E>) -> Result<(), E> {
        let (key, kind) = self.large.take().expect("a large value comes next");
        let source = &mut self.source;
        let name = match kind {
            kind::STRING => return string(source, &key, take),
            kind if kind::is_stream(kind) => {
                let producers = std::mem::take(&mut self.producers);
                self.recounted += u64::from(stream(source, (&key, kind), &producers, take)?);
                return Ok(());
            }
            kind::HASH_EXPIRING_VALKEY if self.dialect == Dialect::Valkey => {
                return expiring(source, &key, kind, true, take);
            }
            kind::HASH_EXPIRING_EARLY..=kind::HASH_LISTPACK_WITH_TIMES => {
                return expiring(source, &key, kind, false, take);
            }
            kind::LIST | kind::LIST_ZIPLIST | kind::LIST_OF_ZIPLISTS | kind::LIST_OF_LISTPACKS => {
                "RPUSH"
            }
            kind::SET | kind::SET_INTSET | kind::SET_LISTPACK => "SADD",
            kind::HASH | kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_LISTPACK => "HSET",
            _ => "ZADD",
        };
        let mut growing = Growing { name, key: &key, items: Vec::new(), bytes: 0, take };
        let begin = source.offset();
        let format = || Damage { offset: begin, why: Why::Format };
        match kind {
            kind::LIST | kind::SET => {
                for _ in 0..source.number()? {
                    growing.push([source.string()?])?;
                }
            }
            kind::HASH => {
                for _ in 0..source.number()? {
                    growing.push([source.string()?, source.string()?])?;
                }
            }
            kind::SORTED_SET | kind::SORTED_SET_OF_TEXTS => {
                for _ in 0..source.number()? {
                    let member = source.string()?;
                    let score = if kind == kind::SORTED_SET {
                        f64::from_le_bytes(source.chunk()?).to_string().into_bytes()
                    } else {
                        text_score(source)?.ok_or_else(format)?
                    };
                    growing.push([score, member])?;
                }
            }
            kind::LIST_OF_ZIPLISTS | kind::LIST_OF_LISTPACKS => {
                const PLAIN: u64 = 1;
                for _ in 0..source.number()? {
                    let is_plain = kind == kind::LIST_OF_LISTPACKS && source.number()? == PLAIN;
                    let node = source.string()?;
                    let items = match kind {
                        _ if is_plain => Some(vec![node]),
                        kind::LIST_OF_ZIPLISTS => packed::ziplist(&node),
                        _ => packed::listpack(&node),
                    };
                    for item in items.ok_or_else(format)? {
                        growing.push([item])?;
                    }
                }
            }
            _ => growing.push_packed(kind, &source.string()?, format)?,
        }
        growing.send()
    }
}

/// Emits a string as `SET`, followed by `APPEND` commands.
fn string<E: From<Damage>>(
    source: &mut Source<impl Read>,
    key: &[u8],
    take: Take<'_, E>,
) -> Result<(), E> {
    let mut name = &b"SET"[..];
    source.pieces(PIECE_BYTES, |piece| take(&[std::mem::replace(&mut name, b"APPEND"), key, piece]))
}

/// Reads a score in the old encoding: a text, or one byte for infinity or NaN. `None` for NaN.
fn text_score<R: Read>(source: &mut Source<R>) -> Result<Option<Vec<u8>>, Damage> {
    Ok(match source.byte()? {
        255 => Some(b"-inf".to_vec()),
        254 => Some(b"inf".to_vec()),
        253 => None,
        len => Some(source.take(usize::from(len))?.to_vec()),
    })
}

/// Emits a hash with expiring fields.
fn expiring<E: From<Damage>>(
    source: &mut Source<impl Read>,
    key: &[u8],
    kind: u8,
    is_valkey: bool,
    take: Take<'_, E>,
) -> Result<(), E> {
    let begin = source.offset();
    let format = || Damage { offset: begin, why: Why::Format };
    let mut put = |field: &[u8], value: &[u8], expiry: Option<u64>| {
        take(&[b"HSET", key, field, value])?;
        match expiry {
            None => Ok(()),
            Some(ms) => {
                take(&[b"HPEXPIREAT", key, ms.to_string().as_bytes(), b"FIELDS", b"1", field])
            }
        }
    };
    let is_packed = !is_valkey
        && matches!(kind, kind::HASH_LISTPACK_EXPIRING_EARLY | kind::HASH_LISTPACK_WITH_TIMES);
    let has_first = !is_valkey && kind > kind::HASH_LISTPACK_EXPIRING_EARLY;
    // The earliest expiry, which the others are relative to.
    let first = if has_first { u64::from_le_bytes(source.chunk()?) } else { 1 };
    if is_packed {
        let mut items = packed::listpack(&source.string()?).ok_or_else(format)?.into_iter();
        while let Some(field) = items.next() {
            let (value, expiry) = items.next().zip(items.next()).ok_or_else(format)?;
            let expiry = eagle_resp::number::parse_u64(&expiry).ok_or_else(format)?;
            put(&field, &value, (expiry > 0).then_some(expiry))?;
        }
        return Ok(());
    }
    for _ in 0..source.number()? {
        if is_valkey {
            let (field, value) = (source.string()?, source.string()?);
            let expiry = i64::from_le_bytes(source.chunk()?);
            put(&field, &value, u64::try_from(expiry).ok())?;
        } else {
            let expiry = match source.number()? {
                0 => None,
                later => Some(first.checked_add(later - 1).ok_or_else(format)?),
            };
            put(&source.string()?, &source.string()?, expiry)?;
        }
    }
    Ok(())
}

/// Emits a stream. Returns whether its declared length was wrong.
fn stream<E: From<Damage>>(
    source: &mut Source<impl Read>,
    (key, kind): (&[u8], u8),
    producers: &[u8],
    take: Take<'_, E>,
) -> Result<bool, E> {
    let (begin, mut count) = (source.offset(), 0);
    let (mut first_id, mut last) = (None, StreamId::ZERO);
    let format = || Damage { offset: begin, why: Why::Format };
    for _ in 0..source.number()? {
        let (first, node) = (source.string()?, source.string()?);
        let first = if first.len() == 16 {
            StreamId::from_bytes(&first)
        } else {
            return Err(format().into());
        };
        let mut entries = Vec::new();
        packed::listpack(&node)
            .and_then(|items| stream::read_node(first, items, &mut entries))
            .ok_or_else(format)?;
        for (id, fields) in entries {
            first_id.get_or_insert(id);
            (count, last) = (count + 1, id);
            let mut text = IdText::default();
            let head = [b"XADD", key, id.write(&mut text)];
            let request: Vec<&[u8]> =
                head.into_iter().chain(fields.iter().map(Vec::as_slice)).collect();
            take(&request)?;
        }
    }
    let mut value = StreamValue::default();
    let end = source.pass(|reader| skip::stream_end(reader, kind))?;
    let said = stream::read_end(&mut Reader(end), kind, &mut value).ok_or_else(format)?;
    value.fit(kind, (count, first_id.unwrap_or_default(), last));
    value.read_producers(&mut Reader(producers));
    value.requests(key, first_id, take)?;
    Ok(said != count)
}

#[cfg(test)]
mod tests {
    use super::{super::Item, *};

    #[test]
    fn a_long_string_comes_in_pieces() {
        // The pieces are short, and add up to the whole string.
        let value: Vec<u8> = (0..5 * PIECE_BYTES / 2).map(|at| (at / 1000) as u8).collect();
        let mut bytes = b"REDIS0011\xfe\x00\x00\x01s\x80".to_vec();
        bytes.extend_from_slice(&(value.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&value);
        let mut snapshot = Snapshot::new(&bytes[..]).expect("a snapshot");
        assert_eq!(snapshot.next(), Ok(Item::Database(0)));
        assert!(matches!(snapshot.next(), Ok(Item::Key(_))));
        let (mut names, mut whole) = (Vec::new(), Vec::new());
        let take: Take<'_, Damage> = &mut |words| {
            assert!(words[1] == b"s" && words[2].len() <= PIECE_BYTES);
            names.push(String::from_utf8_lossy(words[0]).into_owned());
            whole.extend_from_slice(words[2]);
            Ok(())
        };
        snapshot.requests(take).expect("a string");
        assert_eq!(names, ["SET", "APPEND", "APPEND"]);
        assert!(whole == value);
    }
}
