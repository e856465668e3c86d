//! Buffered input for the RDB reader, with lookahead and checksums.
//!
//! ```text
//!  file   ──────────────┬────────────────┬──────────▶
//!  window               │ taken │ ahead  │             at: where the next byte is taken
//! ```
//!
//! Memory grows with what is read, never with what a length claims.

use std::io::{self, Read};

use crc_fast::Digest;

use super::{
    super::{
        format::CHECKSUM,
        read::{Length, Reader, UNPACKED_MAX, Unpacker, unpack},
    },
    Damage, Why,
};

/// Minimum lookahead in bytes, unless the file ends.
const AHEAD: usize = 1 << 20;
/// Initial lookahead when searching for the end of an item.
const PASSED: usize = 64 << 10;
/// Capacity that the window retains.
const KEPT: usize = 4 * AHEAD;

/// A file that is read once, sequentially.
pub(super) struct Source<R> {
    input: R,
    window: Vec<u8>,
    at: usize,
    /// Bytes of the window that are in the checksum.
    summed: usize,
    /// The file offset of the window.
    begin: u64,
    sum: Digest,
    /// The offset of the current block, and the checksum of its bytes.
    block: (u64, Digest),
    /// Whether the input is only a part, with more of the file after it.
    is_part: bool,
    /// Whether the window holds the end of the input. Without this flag, each lookahead near the
    /// end would move all remaining bytes.
    is_over: bool,
}

impl<R: Read> Source<R> {
    pub(super) fn new(input: R) -> Self {
        let sum = || Digest::new(CHECKSUM);
        Self {
            input,
            window: Vec::new(),
            at: 0,
            summed: 0,
            begin: 0,
            sum: sum(),
            block: (0, sum()),
            is_part: false,
            is_over: false,
        }
    }

    /// Continues with another input that starts at this file offset: a part, or the rest of the
    /// file.
    pub(super) fn go_on(&mut self, input: R, begin: u64, is_part: bool) {
        self.window.clear();
        (self.is_part, self.is_over) = (is_part, false);
        (self.input, self.at, self.summed, self.begin) = (input, 0, 0, begin);
        (self.sum, self.block) = (Digest::new(CHECKSUM), (begin, Digest::new(CHECKSUM)));
    }

    /// Prepends the checksum of the bytes before this input.
    pub(super) fn follow(&mut self, before: &Digest) {
        let mut sum = *before;
        sum.combine(&self.sum);
        self.sum = sum;
    }

    /// The checksum state of all consumed bytes, to be combined with others.
    pub(super) fn digest(&mut self) -> Digest {
        self.add_up();
        self.sum
    }

    /// The file offset of the next byte.
    pub(super) fn offset(&self) -> u64 {
        self.begin + self.at as u64
    }

    pub(super) fn damage(&self, why: Why) -> Damage {
        Damage { offset: self.offset(), why }
    }

    /// The error for input that ends early. For a part, that means malformed data and not
    /// truncation.
    fn ends(&self) -> Damage {
        self.damage(if self.is_part { Why::Format } else { Why::Ends })
    }

    /// The checksum of all consumed bytes.
    pub(super) fn checksum(&mut self) -> u64 {
        self.add_up();
        self.sum.finalize()
    }

    /// The offset of the current block, and its checksum so far.
    pub(super) fn block(&mut self) -> (u64, u64) {
        self.add_up();
        (self.block.0, self.block.1.finalize())
    }

    /// Starts a block here.
    pub(super) fn begin_block(&mut self) {
        self.add_up();
        self.block = (self.offset(), Digest::new(CHECKSUM));
    }

    fn add_up(&mut self) {
        let taken = &self.window[self.summed..self.at];
        self.sum.update(taken);
        self.block.1.update(taken);
        self.summed = self.at;
    }

    /// Returns at least `wanted` bytes without consuming them, unless the file ends first.
    pub(super) fn ahead(&mut self, wanted: usize) -> Result<&[u8], Damage> {
        if self.window.len() - self.at < wanted && !self.is_over {
            self.add_up();
            self.window.drain(..self.at);
            self.begin += self.at as u64;
            (self.at, self.summed) = (0, 0);
            if wanted <= AHEAD && self.window.capacity() > KEPT {
                self.window.shrink_to(KEPT);
            }
            let more = wanted.max(2 * AHEAD) - self.window.len();
            let read = self.input.by_ref().take(more as u64).read_to_end(&mut self.window);
            let read =
                read.map_err(|error: io::Error| self.damage(Why::Unreadable(error.to_string())))?;
            self.is_over = read < more;
        }
        Ok(&self.window[self.at..])
    }

    /// Consumes bytes that were peeked.
    pub(super) fn skip(&mut self, len: usize) {
        self.at += len;
    }

    /// Consumes and returns the bytes that `skip` skips, however many.
    pub(super) fn pass(
        &mut self,
        skip: impl Fn(&mut Reader<'_>) -> Option<()>,
    ) -> Result<&[u8], Damage> {
        let mut wanted = PASSED;
        loop {
            let ahead = self.ahead(wanted)?;
            let (len, mut reader) = (ahead.len(), Reader(ahead));
            if skip(&mut reader).is_some() {
                let passed = len - reader.0.len();
                return self.take(passed);
            }
            if len < wanted {
                return Err(self.damage(Why::Format));
            }
            wanted *= 4;
        }
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&[u8], Damage> {
        if self.ahead(len)?.len() < len {
            self.at = self.window.len();
            return Err(self.ends());
        }
        self.at += len;
        Ok(&self.window[self.at - len..self.at])
    }

    pub(super) fn chunk<const N: usize>(&mut self) -> Result<[u8; N], Damage> {
        let taken = self.take(N)?;
        Ok(taken.try_into().expect("as many as were taken"))
    }

    pub(super) fn byte(&mut self) -> Result<u8, Damage> {
        self.chunk::<1>().map(|[byte]| byte)
    }

    fn length(&mut self) -> Result<Length, Damage> {
        let mut reader = Reader(self.ahead(9)?);
        let before = reader.0.len();
        let length = reader.any_length();
        let taken = before - reader.0.len();
        match length {
            Some(length) => {
                self.skip(taken);
                Ok(length)
            }
            None if before < 9 => Err(self.ends()),
            None => Err(self.damage(Why::Format)),
        }
    }

    /// A number.
    pub(super) fn number(&mut self) -> Result<u64, Damage> {
        match self.length()? {
            Length::Plain(number) => Ok(number),
            Length::Special(_) => Err(self.damage(Why::Format)),
        }
    }

    /// A string: plain, an integer, or compressed.
    pub(super) fn string(&mut self) -> Result<Vec<u8>, Damage> {
        let begin = self.offset();
        let length = self.length()?;
        self.string_of(begin, length)
    }

    /// Reads a string in pieces of this many bytes. The last may be shorter, and an empty string
    /// has none.
    pub(super) fn pieces<E: From<Damage>>(
        &mut self,
        bytes: usize,
        mut take: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let begin = self.offset();
        let mut left = match self.length()? {
            Length::Plain(len) => len,
            Length::Special(3) => {
                let damage = || Damage { offset: begin, why: Why::Format };
                let size = |len: u64| usize::try_from(len).map_err(|_| damage());
                let (packed, len) = (size(self.number()?)?, size(self.number()?)?);
                if len > UNPACKED_MAX {
                    return Err(damage().into());
                }
                let mut unpacker = Unpacker::new(self.take(packed)?, len);
                while let piece @ [_, ..] = unpacker.next_piece(bytes).ok_or_else(damage)? {
                    take(piece)?;
                }
                return Ok(());
            }
            length => return self.string_of(begin, length)?.chunks(bytes).try_for_each(take),
        };
        while left > 0 {
            let len = usize::try_from(left).unwrap_or(bytes).min(bytes);
            take(self.take(len)?)?;
            left -= len as u64;
        }
        Ok(())
    }

    fn string_of(&mut self, begin: u64, length: Length) -> Result<Vec<u8>, Damage> {
        let size =
            |len: u64| usize::try_from(len).map_err(|_| Damage { offset: begin, why: Why::Format });
        let integer = |number: i64| Ok(number.to_string().into_bytes());
        match length {
            Length::Plain(len) => self.take(size(len)?).map(<[u8]>::to_vec),
            Length::Special(0) => integer(i64::from(i8::from_le_bytes(self.chunk()?))),
            Length::Special(1) => integer(i64::from(i16::from_le_bytes(self.chunk()?))),
            Length::Special(2) => integer(i64::from(i32::from_le_bytes(self.chunk()?))),
            Length::Special(3) => {
                let (packed, len) = (size(self.number()?)?, size(self.number()?)?);
                let unpacked =
                    if len > UNPACKED_MAX { None } else { unpack(self.take(packed)?, len) };
                unpacked.ok_or(Damage { offset: begin, why: Why::Format })
            }
            Length::Special(_) => Err(Damage { offset: begin, why: Why::Format }),
        }
    }
}
