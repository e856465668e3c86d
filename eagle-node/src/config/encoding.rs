//! Normalizes the text encoding of configuration and ACL files.
//!
//! Both are parsed as UTF-8 with `\n` or `\r\n` line endings. [`decode`] also accepts UTF-16 with
//! or without a byte-order mark, UTF-8 with one, and lines that end with `\r` alone.
//!
//! Invariant: the returned text has no zero byte. A file that still has one is rejected, because
//! directives may be missing: after a power failure, some file systems return zeros for the last
//! data written.

use std::{borrow::Cow, fmt};

/// The first line of a file that contains a zero byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZeroByte {
    /// The line number, counted from 1.
    pub line: usize,
    /// Whether the rest of the file is all zeros.
    pub extends_to_eof: bool,
}

impl std::error::Error for ZeroByte {}

impl fmt::Display for ZeroByte {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.extends_to_eof {
            "zero bytes from here to the end of the file, as a power cut leaves them; what stood \
             there is lost: write the file anew"
        } else {
            "a zero byte; this is no text, or the file is damaged: write it anew, as UTF-8"
        })
    }
}

/// Decodes a file into lines of UTF-8.
///
/// # Errors
/// If the text contains a zero byte.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, [u8]>, ZeroByte> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => Cow::Borrowed(text),
        [0xff, 0xfe, text @ ..] => decode_utf16_text(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => decode_utf16_text(text, u16::from_be_bytes),
        text => match count_zeros(text) {
            [0, 0] => Cow::Borrowed(text),
            [first, second] if is_utf16_pattern(second, first, text.len()) => {
                decode_utf16_text(text, u16::from_le_bytes)
            }
            [first, second] if is_utf16_pattern(first, second, text.len()) => {
                decode_utf16_text(text, u16::from_be_bytes)
            }
            _ => Cow::Borrowed(text),
        },
    };
    if let Some(at) = text.iter().position(|byte| *byte == 0) {
        let line = 1 + text[..at].iter().filter(|byte| **byte == b'\n').count();
        return Err(ZeroByte { line, extends_to_eof: text[at..].iter().all(|byte| *byte == 0) });
    }
    let text = without_inner_marks(text);
    if text.contains(&b'\r') && !text.contains(&b'\n') {
        return Ok(text
            .iter()
            .map(|byte| if *byte == b'\r' { b'\n' } else { *byte })
            .collect::<Vec<_>>()
            .into());
    }
    Ok(text)
}

/// Removes the byte-order marks that concatenated files have at the start of a line.
fn without_inner_marks(text: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    const MARK: &[u8] = "\u{feff}".as_bytes();
    if memchr::memmem::find(&text, MARK).is_none() {
        return text;
    }
    let lines = text.split_inclusive(|byte| matches!(byte, b'\n' | b'\r'));
    lines
        .flat_map(|line| line.strip_prefix(MARK).unwrap_or(line))
        .copied()
        .collect::<Vec<_>>()
        .into()
}

/// Counts the zero bytes at even and at odd offsets.
fn count_zeros(text: &[u8]) -> [usize; 2] {
    let mut counts = [0; 2];
    text.iter().enumerate().filter(|(_, byte)| **byte == 0).for_each(|(at, _)| counts[at % 2] += 1);
    counts
}

/// Whether the zeros at one parity indicate UTF-16 with mostly Latin letters. Zeros at the other
/// parity come from characters such as U+4E00.
fn is_utf16_pattern(zeros: usize, other_zeros: usize, len: usize) -> bool {
    zeros > len / 4 && zeros > 4 * other_zeros
}

fn decode_utf16_text(text: &[u8], unit: fn([u8; 2]) -> u16) -> Cow<'static, [u8]> {
    let (pairs, _) = text.as_chunks::<2>();
    let letters = char::decode_utf16(pairs.iter().map(|pair| unit(*pair)));
    let text: String =
        letters.map(|letter| letter.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
    text.into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Größe, 大小\nport 7000\nrequirepass \"naïve 一\"\n";

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        // Covers UTF-8 and UTF-16 in both byte orders, each with and without a byte-order mark, and
        // all line endings.
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16_of(TEXT, u16::to_le_bytes),
            utf16_of(TEXT, u16::to_be_bytes),
            utf16_of(&marked, u16::to_le_bytes),
            utf16_of(&marked, u16::to_be_bytes),
            TEXT.replace('\n', "\r").into_bytes(),
            marked.replace("port", "\u{feff}port").into_bytes(),
        ] {
            assert_eq!(
                decode(&bytes).unwrap().as_ref(),
                TEXT.as_bytes(),
                "{}",
                bytes.escape_ascii()
            );
        }
        assert_eq!(decode(b"port 1\r\nport 2\r\n").unwrap().as_ref(), b"port 1\r\nport 2\r\n");
        assert_eq!(decode(b"").unwrap().as_ref(), b"");
    }

    #[test]
    fn a_zero_byte_is_found_in_its_line() {
        // Covers a zero inside a word, trailing zeros as after a power failure (the whole file or
        // its tail), and the same in UTF-16.
        let to_the_end = |line| Err(ZeroByte { line, extends_to_eof: true });
        assert_eq!(decode(b"port 1\nma\0x 2\n"), Err(ZeroByte { line: 2, extends_to_eof: false }));
        assert_eq!(decode(b"port 1\nmaxcl\0\0\0\0\0\0\0\0\0\0\0\0\0\0"), to_the_end(2));
        assert_eq!(decode(&[0; 4096]), to_the_end(1));
        assert_eq!(decode(&[b"port 1\n".as_slice(), &[0; 4096]].concat()), to_the_end(2));
        let mut encoded = utf16_of(&format!("\u{feff}{TEXT}"), u16::to_le_bytes);
        encoded.extend([0; 100]);
        assert_eq!(decode(&encoded), to_the_end(4));
    }
}
