//! Writes a long string that is stored in pieces, compressed if that is worthwhile.
//!
//! LZF streams can be concatenated, so the string is compressed block by block and is never in
//! memory as a whole. The compressed length comes first in the file, so a short result is buffered
//! until that is known, and a long one is computed twice.

use super::{
    RdbSink,
    lzf::{self, LzfCompressor},
    put_number,
};

/// Bytes that are compressed at once.
const BLOCK_BYTES: usize = 64 << 10;
/// Maximum compressed bytes to buffer: enough for 512 MB of zeros.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// Compression must save the length divided by this, or the second pass is not worth its time.
const SAVINGS_DIVISOR: usize = 8;

/// Passes all pieces of a string to a function, in order. It may be called several times.
pub(crate) type StringPieces<'a> = &'a dyn Fn(&mut dyn FnMut(&[u8]));

/// Writes a string of `len` bytes. Strings shorter than a block are not compressed.
pub(crate) fn put_long_string(
    out: &mut (impl RdbSink + ?Sized),
    len: usize,
    pieces: StringPieces<'_>,
    compresses: bool,
) {
    if compresses && len >= BLOCK_BYTES {
        let (mut buffered, mut packed_len) = (Vec::new(), 0);
        compress(pieces, &mut |packed| {
            packed_len += packed.len();
            if packed_len <= BUFFERED_BYTES_MAX {
                buffered.extend_from_slice(packed);
            }
        });
        if packed_len <= len - len / SAVINGS_DIVISOR {
            // RDB's marker of an LZF string, which the two lengths follow.
            out.put(&[0xc3]);
            put_number(out, packed_len as u64);
            put_number(out, len as u64);
            if buffered.len() == packed_len {
                return out.put(&buffered);
            }
            return compress(pieces, &mut |packed| out.put(packed));
        }
    }
    put_number(out, len as u64);
    pieces(&mut |piece| out.put(piece));
}

/// Compresses a string deterministically.
fn compress(pieces: StringPieces<'_>, emit: &mut dyn FnMut(&[u8])) {
    let (mut compressor, mut literal) = (LzfCompressor::new(), Vec::new());
    // A block that does not shrink by at least 1 byte is written as literal runs.
    let mut emit_block = |block: &[u8]| match compressor.compress(block, 1) {
        Some(packed) => emit(packed),
        None => {
            literal.clear();
            lzf::put_literals(block, &mut literal);
            emit(&literal);
        }
    };
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    pieces(&mut |mut piece| {
        while !piece.is_empty() {
            let (head, rest) = piece.split_at(piece.len().min(BLOCK_BYTES - block.len()));
            block.extend_from_slice(head);
            piece = rest;
            if block.len() == BLOCK_BYTES {
                emit_block(&block);
                block.clear();
            }
        }
    });
    emit_block(&block);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::read::RdbReader;

    #[test]
    fn a_long_string_is_read_as_it_was_written() {
        // Zeros, noise, and a mix whose compressed form is too long to be buffered.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut noise = vec![0; BUFFERED_BYTES_MAX + 1000];
        rng.fill(&mut noise);
        let mix = [&noise[..], &vec![0; 3 << 20]].concat();
        for (string, len_max) in
            [(&vec![0; 1_000_001][..], 13_000), (&noise[..200_000], 200_005), (&mix[..], 9 << 20)]
        {
            let mut out = Vec::new();
            put_long_string(
                &mut out,
                string.len(),
                &|emit| string.chunks(999).for_each(emit),
                true,
            );
            assert!(out.len() <= len_max, "{} of {}", out.len(), string.len());
            assert!(RdbReader(&out).string().is_some_and(|read| read == string));
            let mut read = Vec::new();
            RdbReader(&out).string_pieces(|piece| read.extend_from_slice(piece)).expect("a string");
            assert!(read == string);
        }
    }
}
