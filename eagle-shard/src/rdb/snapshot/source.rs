//! Buffered input for the RDB reader, with lookahead and checksums.
//!
//! ```text
//!  file   ──────────────┬────────────────┬──────────▶
//!  window               │ taken │ ahead  │             at: where the next byte is taken
//! ```
//!
//! Memory grows with what is read, never with what a length claims.
//!
//! In EagleDB's own files, a *block* is a run of keys with its own checksum, and a *part* is a byte
//! range that one thread reads. `RdbLength::Special` is an RDB string encoding: 0 to 2 are integers
//! of 1, 2 and 4 bytes, and 3 is LZF.

use std::io::{self, Read};

use crc_fast::Digest;

use super::{
    super::{
        format::CHECKSUM,
        read::{DECOMPRESSED_BYTES_MAX, LzfDecompressor, RdbLength, RdbReader, decompress},
    },
    RdbError, RdbErrorKind,
};

/// Minimum lookahead in bytes, unless the file ends.
const LOOKAHEAD_BYTES: usize = 1 << 20;
/// Initial lookahead when searching for the end of an item.
const SEARCH_BYTES: usize = 64 << 10;
/// The capacity that the read buffer (`window`) retains.
const RETAINED_BYTES: usize = 4 * LOOKAHEAD_BYTES;

/// A file that is read once, sequentially.
pub(super) struct RdbSource<R> {
    input: R,
    window: Vec<u8>,
    at: usize,
    /// Bytes of the window that are in the checksum.
    checksummed_len: usize,
    /// The file offset of the window.
    window_offset: u64,
    sum: Digest,
    /// The offset of the current block, and the checksum of its bytes.
    block: (u64, Digest),
    /// Whether the input is only a section of the file, with more after it.
    is_part: bool,
    /// Whether the window holds the end of the input. Without this flag, each lookahead near the
    /// end would move all remaining bytes.
    is_eof: bool,
}

impl<R: Read> RdbSource<R> {
    pub(super) fn new(input: R) -> Self {
        let sum = || Digest::new(CHECKSUM);
        Self {
            input,
            window: Vec::new(),
            at: 0,
            checksummed_len: 0,
            window_offset: 0,
            sum: sum(),
            block: (0, sum()),
            is_part: false,
            is_eof: false,
        }
    }

    /// Continues with another input that starts at this file offset: a part, or the rest of the
    /// file.
    pub(super) fn reset(&mut self, input: R, begin: u64, is_part: bool) {
        self.window.clear();
        (self.is_part, self.is_eof) = (is_part, false);
        (self.input, self.at, self.checksummed_len, self.window_offset) = (input, 0, 0, begin);
        (self.sum, self.block) = (Digest::new(CHECKSUM), (begin, Digest::new(CHECKSUM)));
    }

    /// Prepends the checksum of the bytes before this input.
    pub(super) fn prepend_checksum(&mut self, before: &Digest) {
        let mut sum = *before;
        sum.combine(&self.sum);
        self.sum = sum;
    }

    /// The checksum state of all consumed bytes, to be combined with others.
    pub(super) fn digest(&mut self) -> Digest {
        self.update_checksums();
        self.sum
    }

    /// The file offset of the next byte.
    pub(super) fn offset(&self) -> u64 {
        self.window_offset + self.at as u64
    }

    pub(super) fn error(&self, reason: RdbErrorKind) -> RdbError {
        RdbError { offset: self.offset(), reason }
    }

    /// The error for input that ends early. For a part, that means malformed data and not
    /// truncation.
    fn eof_error(&self) -> RdbError {
        self.error(if self.is_part { RdbErrorKind::Malformed } else { RdbErrorKind::Truncated })
    }

    /// The checksum of all consumed bytes.
    pub(super) fn checksum(&mut self) -> u64 {
        self.update_checksums();
        self.sum.finalize()
    }

    /// The offset of the current block, and its checksum so far.
    pub(super) fn block(&mut self) -> (u64, u64) {
        self.update_checksums();
        (self.block.0, self.block.1.finalize())
    }

    /// Starts a block here.
    pub(super) fn begin_block(&mut self) {
        self.update_checksums();
        self.block = (self.offset(), Digest::new(CHECKSUM));
    }

    fn update_checksums(&mut self) {
        let taken = &self.window[self.checksummed_len..self.at];
        self.sum.update(taken);
        self.block.1.update(taken);
        self.checksummed_len = self.at;
    }

    /// Returns at least `wanted` bytes without consuming them, unless the file ends first.
    pub(super) fn peek(&mut self, wanted: usize) -> Result<&[u8], RdbError> {
        if self.window.len() - self.at < wanted && !self.is_eof {
            self.update_checksums();
            self.window.drain(..self.at);
            self.window_offset += self.at as u64;
            (self.at, self.checksummed_len) = (0, 0);
            if wanted <= LOOKAHEAD_BYTES && self.window.capacity() > RETAINED_BYTES {
                self.window.shrink_to(RETAINED_BYTES);
            }
            let more = wanted.max(2 * LOOKAHEAD_BYTES) - self.window.len();
            let read = self.input.by_ref().take(more as u64).read_to_end(&mut self.window);
            let read = read.map_err(|error: io::Error| {
                self.error(RdbErrorKind::Unreadable(error.to_string()))
            })?;
            self.is_eof = read < more;
        }
        Ok(&self.window[self.at..])
    }

    /// Consumes bytes that were peeked.
    pub(super) fn skip(&mut self, len: usize) {
        self.at += len;
    }

    /// Consumes and returns the bytes that `skip` skips, however many.
    pub(super) fn take_skipped(
        &mut self,
        skip: impl Fn(&mut RdbReader<'_>) -> Option<()>,
    ) -> Result<&[u8], RdbError> {
        let len = self.peek_skipped(skip)?.len();
        self.take(len)
    }

    /// Returns them without consuming them.
    pub(super) fn peek_skipped(
        &mut self,
        skip: impl Fn(&mut RdbReader<'_>) -> Option<()>,
    ) -> Result<&[u8], RdbError> {
        let mut wanted = SEARCH_BYTES;
        loop {
            let ahead = self.peek(wanted)?;
            let (len, mut reader) = (ahead.len(), RdbReader(ahead));
            if skip(&mut reader).is_some() {
                let passed = len - reader.0.len();
                return Ok(&self.window[self.at..][..passed]);
            }
            if len < wanted {
                return Err(self.error(RdbErrorKind::Malformed));
            }
            wanted = len + len / 2;
        }
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&[u8], RdbError> {
        if self.peek(len)?.len() < len {
            self.at = self.window.len();
            return Err(self.eof_error());
        }
        self.at += len;
        Ok(&self.window[self.at - len..self.at])
    }

    pub(super) fn chunk<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let taken = self.take(N)?;
        Ok(taken.try_into().expect("as many as were taken"))
    }

    pub(super) fn byte(&mut self) -> Result<u8, RdbError> {
        self.chunk::<1>().map(|[byte]| byte)
    }

    fn length(&mut self) -> Result<RdbLength, RdbError> {
        let mut reader = RdbReader(self.peek(9)?);
        let before = reader.0.len();
        let length = reader.read_length();
        let taken = before - reader.0.len();
        match length {
            Some(length) => {
                self.skip(taken);
                Ok(length)
            }
            None if before < 9 => Err(self.eof_error()),
            None => Err(self.error(RdbErrorKind::Malformed)),
        }
    }

    /// A number.
    pub(super) fn number(&mut self) -> Result<u64, RdbError> {
        match self.length()? {
            RdbLength::Plain(number) => Ok(number),
            RdbLength::Special(_) => Err(self.error(RdbErrorKind::Malformed)),
        }
    }

    /// The length that the next string declares.
    pub(super) fn declared_len(&mut self) -> Result<u64, RdbError> {
        /// The encoding of a compressed string, and its two lengths.
        const HEADER_BYTES_MAX: usize = 19;
        let ahead = self.peek(HEADER_BYTES_MAX)?;
        match RdbReader(ahead).declared_len() {
            Some(len) => Ok(len),
            None if ahead.len() < HEADER_BYTES_MAX => Err(self.eof_error()),
            None => Err(self.error(RdbErrorKind::Malformed)),
        }
    }

    /// A string: plain, an integer, or compressed.
    pub(super) fn string(&mut self) -> Result<Vec<u8>, RdbError> {
        let begin = self.offset();
        let length = self.length()?;
        self.string_with_length(begin, length)
    }

    /// Reads a string in pieces of this many bytes. The last may be shorter, and an empty string
    /// has none.
    pub(super) fn pieces<E: From<RdbError>>(
        &mut self,
        bytes: usize,
        mut emit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let begin = self.offset();
        let mut left = match self.length()? {
            RdbLength::Plain(len) => len,
            RdbLength::Special(3) => {
                let malformed = || RdbError { offset: begin, reason: RdbErrorKind::Malformed };
                let size = |len: u64| usize::try_from(len).map_err(|_| malformed());
                let (packed, len) = (size(self.number()?)?, size(self.number()?)?);
                if len > DECOMPRESSED_BYTES_MAX {
                    return Err(malformed().into());
                }
                let mut decompressor = LzfDecompressor::new(self.take(packed)?, len);
                while let piece @ [_, ..] = decompressor.next_piece(bytes).ok_or_else(malformed)? {
                    emit(piece)?;
                }
                return Ok(());
            }
            length => {
                return self.string_with_length(begin, length)?.chunks(bytes).try_for_each(emit);
            }
        };
        while left > 0 {
            let len = usize::try_from(left).unwrap_or(bytes).min(bytes);
            emit(self.take(len)?)?;
            left -= len as u64;
        }
        Ok(())
    }

    fn string_with_length(&mut self, begin: u64, length: RdbLength) -> Result<Vec<u8>, RdbError> {
        let size = |len: u64| {
            usize::try_from(len)
                .map_err(|_| RdbError { offset: begin, reason: RdbErrorKind::Malformed })
        };
        let integer = |number: i64| Ok(number.to_string().into_bytes());
        match length {
            RdbLength::Plain(len) => self.take(size(len)?).map(<[u8]>::to_vec),
            RdbLength::Special(0) => integer(i64::from(i8::from_le_bytes(self.chunk()?))),
            RdbLength::Special(1) => integer(i64::from(i16::from_le_bytes(self.chunk()?))),
            RdbLength::Special(2) => integer(i64::from(i32::from_le_bytes(self.chunk()?))),
            RdbLength::Special(3) => {
                let (packed, len) = (size(self.number()?)?, size(self.number()?)?);
                let unpacked = if len > DECOMPRESSED_BYTES_MAX {
                    None
                } else {
                    decompress(self.take(packed)?, len)
                };
                unpacked.ok_or(RdbError { offset: begin, reason: RdbErrorKind::Malformed })
            }
            RdbLength::Special(_) => {
                Err(RdbError { offset: begin, reason: RdbErrorKind::Malformed })
            }
        }
    }
}
