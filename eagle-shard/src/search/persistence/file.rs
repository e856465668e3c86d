//! The layout of the file with a shard's search indexes.
//!
//! ```text
//!  ├ header ┼ chunk ┼ chunk ┼ ... ┼ footer ┼ offset of the footer ┤
//!  block:  ├ length 4 ┼ tag 4 ┼ checksum 8 ┼ payload ┤
//! ```
//!
//! A *chunk* is a piece of one index, of bounded size. Its tag is the position of its index in the
//! header. Its checksum is seeded with the header's and with its own offset, so it is valid only in
//! its place.

use std::io::{BufReader, Read, Seek, SeekFrom};

use eagle_pmem::LogMark;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::codec::{ChunkDecoder, ChunkEncoder};
use crate::search::{schema::IndexDefinition, text::tokenizer::STEMMER_REVISION};

/// The first number must change with the layout of any chunk, and with the way in which texts are
/// tokenized. The rest is constant, because 0.1.0 compares it with its own version.
const VERSION: &str = "eagle search indexes 3, 0.1.0";
/// Its chunks are read as they are: they merely have the floats of all vectors.
const PREVIOUS_VERSION: &str = "eagle search indexes 2, 0.1.0";

const HEADER_TAG: u32 = u32::MAX;
const FOOTER_TAG: u32 = u32::MAX - 1;
/// The tag of the chunks of all collections' graphs.
pub(super) const GRAPH_TAG: u32 = u32::MAX - 2;
/// The flags of a footer. Releases up to 0.3.0 take either for the first, which is safe.
const NEEDS_COMPARISON: u8 = 1;
const NEEDS_COMPLETE_TAIL: u8 = 2;
const BLOCK_HEADER_BYTES: u64 = 16;
const READ_BUFFER_BYTES: usize = 128 << 10;

/// What is known when a save starts.
#[derive(Debug)]
pub(super) struct FileHeader {
    /// The ID of the shard's *pool*, its log file.
    pub(super) pool_id: u64,
    /// A point in the shard's log. The indexes reflect all records before it.
    pub(super) mark: LogMark,
    /// The [`fingerprint`] of each index.
    pub(super) fingerprints: Vec<u64>,
    pub(super) has_graphs: bool,
}

/// What is known once an index is written.
#[derive(Debug, Default)]
pub(super) struct IndexFooter {
    /// The documents that changed meanwhile.
    pub(super) changed: RoaringBitmap,
    /// It may differ from the keys in ways that the log does not show, so a restart must compare
    /// all its documents with the keys.
    pub(super) needs_comparison: bool,
    /// It may reflect writes after the mark. If compaction drops those along with their tombstones,
    /// the log no longer names their keys, so a restart must then compare too.
    pub(super) needs_complete_tail: bool,
    /// The keys that it omits in whole or in part, because they have expired but are still stored.
    /// These lists follow all footers, where releases up to 0.3.0 neither write nor read.
    pub(super) expired_keys: Vec<Box<[u8]>>,
}

/// The header of a file, and the footer of each index.
type FileContents = (FileHeader, Vec<IndexFooter>);

/// Identifies everything in a definition that affects the contents of its index.
pub(crate) fn fingerprint(definition: &IndexDefinition) -> u64 {
    let mut out = ChunkEncoder::default();
    for command in definition.commands() {
        command.as_args().iter().for_each(|word| out.bytes(word));
    }
    // A document may name any language.
    if definition.language_field.is_some() || definition.language.has_revised_stemmer() {
        out.bytes(STEMMER_REVISION.as_bytes());
    }
    out.put(definition.synonyms_version);
    for (word, groups) in &definition.synonyms {
        out.bytes(word.as_bytes());
        out.varint(groups.len() as u64);
        groups.iter().for_each(|group| out.bytes(&group.name));
    }
    xxh3_64(out.as_bytes())
}

fn checksum(payload: &[u8], tag: u32, offset: u64, header_checksum: u64) -> u64 {
    xxh3_64_with_seed(payload, header_checksum ^ offset ^ u64::from(tag).rotate_right(24))
}

/// Assembles a file in memory, in pieces.
#[derive(Debug, Default)]
pub(super) struct FileWriter {
    /// The bytes that were not taken yet.
    pub(super) buffer: Vec<u8>,
    offset: u64,
    header_checksum: u64,
}

impl FileWriter {
    pub(super) fn new(header: &FileHeader) -> Self {
        let (mut writer, mut out) = (Self::default(), ChunkEncoder::default());
        out.bytes(VERSION.as_bytes());
        out.put(header.pool_id);
        out.slice(&header.mark.0);
        out.slice(&header.fingerprints);
        out.put(u8::from(header.has_graphs));
        writer.header_checksum = writer.add_block(HEADER_TAG, &out);
        writer
    }

    /// Returns the checksum.
    pub(super) fn add_block(&mut self, tag: u32, payload: &ChunkEncoder) -> u64 {
        let payload = payload.as_bytes();
        let sum = checksum(payload, tag, self.offset, self.header_checksum);
        self.buffer.extend((payload.len() as u32).to_le_bytes());
        self.buffer.extend(tag.to_le_bytes());
        self.buffer.extend(sum.to_le_bytes());
        self.buffer.extend_from_slice(payload);
        self.offset += BLOCK_HEADER_BYTES + payload.len() as u64;
        sum
    }

    pub(super) fn finish(&mut self, footers: &[IndexFooter]) {
        let (offset, mut out) = (self.offset, ChunkEncoder::default());
        for footer in footers {
            out.bitmap(&footer.changed);
            let comparison = if footer.needs_comparison { NEEDS_COMPARISON } else { 0 };
            let tail = if footer.needs_complete_tail { NEEDS_COMPLETE_TAIL } else { 0 };
            out.put(comparison | tail);
        }
        for footer in footers {
            out.varint(footer.expired_keys.len() as u64);
            footer.expired_keys.iter().for_each(|key| out.bytes(key));
        }
        self.add_block(FOOTER_TAG, &out);
        self.buffer.extend(offset.to_le_bytes());
    }
}

/// Reads a file. Each method returns `None` if it is unreadable or damaged.
#[derive(Debug)]
pub(super) struct FileReader<R> {
    input: BufReader<R>,
    /// The offset of the next block, and the end of the last one.
    offset: u64,
    end: u64,
    header_checksum: u64,
    payload: Vec<u8>,
}

impl<R: Read + Seek> FileReader<R> {
    /// Also returns the header and the footers, unless another release wrote the file.
    pub(super) fn open(input: R) -> Option<(Self, Option<FileContents>)> {
        let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
        let end = input.seek(SeekFrom::End(-8)).ok()?;
        let mut footer_offset = [0; 8];
        input.read_exact(&mut footer_offset).ok()?;
        let mut reader = Self { input, offset: 0, end, header_checksum: 0, payload: Vec::new() };
        let mut payload = reader.block_at(0, HEADER_TAG)?;
        if ![VERSION, PREVIOUS_VERSION].map(str::as_bytes).contains(&payload.bytes()?) {
            return Some((reader, None));
        }
        let header = FileHeader {
            pool_id: payload.get()?,
            mark: LogMark(payload.slice()?.collect::<Vec<u64>>().try_into().ok()?),
            fingerprints: payload.slice()?.collect(),
            has_graphs: payload.get::<u8>() == Some(1),
        };
        reader.header_checksum = checksum(&reader.payload, HEADER_TAG, 0, 0);
        let first_chunk = reader.offset;
        let mut payload = reader.block_at(u64::from_le_bytes(footer_offset), FOOTER_TAG)?;
        let footer = |_| {
            let (changed, flags) = (payload.bitmap()?, payload.get::<u8>()?);
            Some(IndexFooter {
                needs_comparison: flags & NEEDS_COMPARISON != 0,
                needs_complete_tail: flags & NEEDS_COMPLETE_TAIL != 0 || !changed.is_empty(),
                changed,
                expired_keys: Vec::new(),
            })
        };
        let mut footers = header.fingerprints.iter().map(footer).collect::<Option<Vec<_>>>()?;
        for footer in &mut footers {
            for _ in 0..payload.varint().unwrap_or(0) {
                footer.expired_keys.push(payload.bytes()?.into());
            }
        }
        reader.offset = reader.input.seek(SeekFrom::Start(first_chunk)).ok()?;
        Some((reader, Some((header, footers))))
    }

    fn block_at(&mut self, offset: u64, tag: u32) -> Option<ChunkDecoder<'_>> {
        self.offset = self.input.seek(SeekFrom::Start(offset)).ok()?;
        self.next_block().filter(|(found, _)| *found == tag).map(|(_, payload)| payload)
    }

    fn next_block(&mut self) -> Option<(u32, ChunkDecoder<'_>)> {
        let mut head = [0; BLOCK_HEADER_BYTES as usize];
        self.input.read_exact(&mut head).ok()?;
        let mut head = ChunkDecoder::new(&head);
        let (len, tag, sum) = (head.get::<u32>()?, head.get()?, head.get::<u64>()?);
        let start = self.offset;
        self.offset =
            Some(start + BLOCK_HEADER_BYTES + u64::from(len)).filter(|at| *at <= self.end)?;
        self.payload.resize(len as usize, 0);
        self.input.read_exact(&mut self.payload).ok()?;
        let is_valid = sum == checksum(&self.payload, tag, start, self.header_checksum);
        is_valid.then(|| (tag, ChunkDecoder::new(&self.payload)))
    }

    /// Passes each chunk to `load`, with its tag, as long as that returns `Some`.
    pub(super) fn read_chunks(
        &mut self,
        mut load: impl FnMut(u32, ChunkDecoder<'_>) -> Option<()>,
    ) -> Option<()> {
        loop {
            match self.next_block()? {
                (FOOTER_TAG, _) => return (self.offset == self.end).then_some(()),
                (tag, chunk) => load(tag, chunk)?,
            }
        }
    }
}

/// Whether a file with search indexes has valid checksums. `None` if it is of another pool or
/// release, and will not be used.
pub fn verify_index_file(file: impl Read + Seek, pool_id: u64) -> Option<bool> {
    let Some((mut reader, contents)) = FileReader::open(file) else { return Some(false) };
    contents.filter(|(header, _)| header.pool_id == pool_id)?;
    Some(reader.read_chunks(|_, _| Some(())).is_some())
}
