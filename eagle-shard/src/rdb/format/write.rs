//! The writer for RDB snapshot files.
//!
//! The file is Redis' RDB, divided into *blocks* that can be read independently. Each is followed
//! by its *record*, an auxiliary field with its offset, size and checksum. A *cut* is the position
//! of a shard's log at the time of the snapshot.

mod part;

use std::{
    io::{self, Write},
    ops::ControlFlow,
};

use crc_fast::Digest;

use super::{
    AUX_BLOCK, AUX_BLOCKS, AUX_CUTS, AUX_END, AUX_SEARCH, AUX_TARGET, BLOCK_BYTES, BlockRecord,
    CHECKSUM, RdbFormat, ShardCut, lzf::LzfCompressor, opcode,
};
use crate::{
    call::{DbId, UnixMs},
    memory::access_time::AccessInfo,
    rdb::{ListpackForm, RdbTarget},
    spec::DataType,
};

/// Size of the write buffer.
const BUFFER_BYTES: usize = 256 << 10;
/// As in Redis, strings up to this length are not compressed, and longer ones only if that saves a
/// few bytes.
const UNCOMPRESSED_BYTES_MAX: usize = 20;
const SAVED_BYTES_MIN: usize = 4;
/// Longer strings cannot have RDB's integer encoding.
const INTEGER_TEXT_BYTES_MAX: usize = 11;

/// A sink for serialized values.
pub trait RdbSink {
    /// Adds bytes.
    fn put(&mut self, bytes: &[u8]);

    /// Adds a string with its length, in any encoding.
    fn put_string(&mut self, bytes: &[u8]) {
        put_string(self, bytes);
    }

    /// Whether long strings are to be compressed. `None` leaves that to the type of the value.
    fn compresses(&self) -> Option<bool> {
        None
    }

    /// The form for the next listpack. It is called only if the forms differ.
    fn choose_listpack_form(&mut self) -> ListpackForm {
        ListpackForm::New
    }

    /// Whether its reader knows the streams of Redis 8.8.
    fn has_newest_streams(&self) -> bool {
        false
    }

    /// `Break` if the sink has failed, so that further writes are pointless.
    fn control_flow(&self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

impl RdbSink for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Writes a number in RDB's length encoding.
pub fn put_number(out: &mut (impl RdbSink + ?Sized), number: u64) {
    match number {
        0..=63 => out.put(&[number as u8]),
        64..=16_383 => out.put(&[0x40 | (number >> 8) as u8, number as u8]),
        _ => match u32::try_from(number) {
            Ok(number) => {
                out.put(&[0x80]);
                out.put(&number.to_be_bytes());
            }
            Err(_) => {
                out.put(&[0x81]);
                out.put(&number.to_be_bytes());
            }
        },
    }
}

/// Writes a string with its length, uncompressed.
pub fn put_string(out: &mut (impl RdbSink + ?Sized), bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.put(bytes);
}

/// The metadata at the start of a snapshot file.
#[derive(Clone, Debug)]
pub struct RdbHeader<'a> {
    /// The format: [`RdbFormat::Plain`], unless there are hashes with expiring fields.
    pub format: RdbFormat,
    /// The server that is to read it, if that is known.
    pub target: Option<RdbTarget>,
    /// The registered types of its keys, which may need a later version of Redis' format.
    pub types: &'a [&'static DataType],
    /// The Redis version that the server reports.
    pub redis_version: &'a str,
    /// The version of EagleDB.
    pub eagle_version: &'a str,
    /// When the snapshot was taken.
    pub created_at: UnixMs,
    /// Bytes of memory in use at that time.
    pub memory_bytes: u64,
    /// The source of each function library.
    pub functions: &'a [&'a [u8]],
    /// The search index definitions from [`crate::search::IndexCatalog::dump`]; empty if there are
    /// none.
    pub definitions: &'a [u8],
    /// Databases with their number of keys, and how many of these expire.
    pub sizes: &'a [(DbId, u64, u64)],
    /// Whether long strings are compressed.
    pub compresses: bool,
    /// Whether the file ends with a checksum of all bytes. Blocks always have theirs.
    pub has_checksum: bool,
}

/// Writes an RDB snapshot file.
///
/// The first I/O error is stored, and all later bytes are dropped. [`RdbWriter::end_key`] and
/// [`RdbWriter::finish`] return it, so code that writes a value has no errors to handle.
pub struct RdbWriter<W> {
    out: W,
    error: Option<io::Error>,
    buffer: Vec<u8>,
    /// Bytes of the file so far, with those in the buffer.
    len: u64,
    /// Checksums of all finished blocks and records, and of the flushed bytes after them.
    file_crc: Digest,
    part_crc: Digest,
    blocks: Vec<BlockRecord>,
    /// The start offset and key count of the current block.
    begin: u64,
    keys: u64,
    keys_before: u64,
    db: Option<DbId>,
    /// Compresses long strings, if enabled.
    compressor: Option<LzfCompressor>,
    has_checksum: bool,
    format: RdbFormat,
    listpack_form: ListpackForm,
    has_newest_streams: bool,
    has_boundary_items: bool,
    /// For a [part](Self::part_of): passes the end of a block, with its keys, to the file.
    end_shared_block: Option<fn(&mut W, u64) -> io::Result<()>>,
}

impl<W> std::fmt::Debug for RdbWriter<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWriter").field("len", &self.len).finish_non_exhaustive()
    }
}

impl<W: Write> RdbWriter<W> {
    fn new(out: W, format: RdbFormat, compresses: bool) -> Self {
        Self {
            out,
            error: None,
            buffer: Vec::with_capacity(BUFFER_BYTES),
            len: 0,
            file_crc: Digest::new(CHECKSUM),
            part_crc: Digest::new(CHECKSUM),
            blocks: Vec::new(),
            begin: 0,
            keys: 0,
            keys_before: 0,
            db: None,
            compressor: compresses.then(LzfCompressor::new),
            has_checksum: false,
            format,
            listpack_form: ListpackForm::New,
            has_newest_streams: false,
            has_boundary_items: false,
            end_shared_block: None,
        }
    }

    /// Begins a file.
    pub fn begin(out: W, header: &RdbHeader<'_>) -> Self {
        let mut file = Self::new(out, header.format, header.compresses);
        file.has_checksum = header.has_checksum;
        file.put(header.format.magic(header.types, header.target).as_bytes());
        file.put_aux(b"redis-ver", header.redis_version.as_bytes());
        file.put_aux(b"redis-bits", b"64");
        file.put_aux(b"ctime", (header.created_at.0 / 1000).to_string().as_bytes());
        file.put_aux(b"used-mem", header.memory_bytes.to_string().as_bytes());
        file.put_aux(b"eagle-ver", header.eagle_version.as_bytes());
        if let Some(target) = header.target {
            file.listpack_form = target.listpack_form();
            file.has_newest_streams = target.has_newest_streams();
            file.put_aux(AUX_TARGET, target.to_string().as_bytes());
        }
        if !header.definitions.is_empty() {
            file.put_aux(AUX_SEARCH, header.definitions);
        }
        for library in header.functions {
            file.put(&[opcode::FUNCTION]);
            file.put_string(library);
        }
        for (db, keys, expires) in header.sizes {
            file.put(&[opcode::DATABASE]);
            put_number(&mut file, u64::from(db.0));
            file.put(&[opcode::SIZES]);
            put_number(&mut file, *keys);
            put_number(&mut file, *expires);
        }
        file.end_block();
        file
    }

    /// Starts a key. The caller then writes its type, name and value, and calls
    /// [`RdbWriter::end_key`].
    pub fn begin_key(&mut self, db: DbId, expiry: Option<UnixMs>) {
        self.begin_database(db);
        if let Some(expiry) = expiry {
            self.put(&[opcode::EXPIRY_MS]);
            self.put(&expiry.0.to_le_bytes());
        }
    }

    /// Adds the idle time or the LFU count of the key that was just begun.
    pub(crate) fn put_access_info(&mut self, info: AccessInfo) {
        match info {
            AccessInfo::IdleSeconds(seconds) => {
                self.put(&[opcode::IDLE]);
                put_number(self, seconds);
            }
            AccessInfo::LfuCount(count) => self.put(&[opcode::FREQUENCY, count]),
        }
    }

    /// Writes an auxiliary field that applies to the next key.
    pub fn put_key_aux(&mut self, db: DbId, name: &[u8], text: &[u8]) {
        self.begin_database(db);
        self.put_aux(name, text);
    }

    fn begin_database(&mut self, db: DbId) {
        if self.db != Some(db) {
            self.db = Some(db);
            self.put(&[opcode::DATABASE]);
            put_number(self, u64::from(db.0));
        }
    }

    /// Ends a key, and the block if it is long enough.
    ///
    /// # Errors
    /// A write failed.
    pub fn end_key(&mut self) -> io::Result<()> {
        self.keys += 1;
        let bytes_max =
            if self.end_shared_block.is_some() { part::BLOCK_BYTES } else { BLOCK_BYTES };
        if self.len - self.begin >= bytes_max as u64 {
            self.end_block();
        }
        self.error.take().map_or(Ok(()), Err)
    }

    /// How hashes with expiring fields are written.
    pub fn format(&self) -> RdbFormat {
        self.format
    }

    /// The form that a reader must support. `None` if the keys so far are the same in both.
    pub fn required_listpack_form(&self) -> Option<ListpackForm> {
        self.has_boundary_items.then_some(self.listpack_form)
    }

    /// Bytes of the file so far.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Always false, since the header is written first.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Keys in the file so far.
    pub fn keys(&self) -> u64 {
        self.keys_before + self.keys
    }

    /// Ends the file. It is not synced.
    ///
    /// # Errors
    /// A write failed.
    pub fn finish(mut self, cuts: &[ShardCut]) -> io::Result<W> {
        if self.keys > 0 {
            self.end_block();
        }
        let list = self.len;
        let blocks: Vec<u8> = self.blocks.iter().flat_map(|block| block.to_bytes()).collect();
        self.put_aux(AUX_BLOCKS, &blocks);
        let cuts: Vec<u8> = cuts.iter().flat_map(|cut| cut.to_bytes()).collect();
        self.put_aux(AUX_CUTS, &cuts);
        self.put_aux(AUX_END, &list.to_le_bytes());
        self.put(&[opcode::END]);
        self.end_part();
        let checksum = if self.has_checksum { self.file_crc.finalize() } else { 0 };
        self.put(&checksum.to_le_bytes());
        self.flush();
        match self.error.take() {
            Some(error) => Err(error),
            None => self.out.flush().map(|()| self.out),
        }
    }

    /// Adds an auxiliary field.
    fn put_aux(&mut self, name: &[u8], value: &[u8]) {
        self.put(&[opcode::AUX]);
        put_string(self, name);
        put_string(self, value);
    }

    /// Ends a block and adds its record. The next one names its database again.
    fn end_block(&mut self) {
        let checksum = self.end_part();
        if let Some(end) = self.end_shared_block {
            self.error = self.error.take().or_else(|| end(&mut self.out, self.keys).err());
        } else {
            let block = BlockRecord {
                offset: self.begin,
                bytes: self.len - self.begin,
                keys: self.keys,
                checksum,
            };
            self.blocks.push(block);
            self.put_aux(AUX_BLOCK, &block.to_bytes());
            self.end_part();
        }
        self.keys_before += std::mem::take(&mut self.keys);
        (self.begin, self.db) = (self.len, None);
    }

    /// Ends a separately checksummed part, and returns its checksum.
    fn end_part(&mut self) -> u64 {
        self.flush();
        let checksum = self.part_crc.finalize();
        self.file_crc.combine(&self.part_crc);
        self.part_crc.reset();
        checksum
    }

    fn flush(&mut self) {
        self.part_crc.update(&self.buffer);
        if self.error.is_none() {
            self.error = self.out.write_all(&self.buffer).err();
        }
        self.buffer.clear();
    }
}

impl<W: Write> RdbSink for RdbWriter<W> {
    fn put(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        for piece in bytes.chunks(BUFFER_BYTES) {
            if self.buffer.len() + piece.len() > BUFFER_BYTES {
                self.flush();
            }
            self.buffer.extend_from_slice(piece);
        }
    }

    fn compresses(&self) -> Option<bool> {
        Some(self.compressor.is_some())
    }

    fn choose_listpack_form(&mut self) -> ListpackForm {
        self.has_boundary_items = true;
        self.listpack_form
    }

    fn has_newest_streams(&self) -> bool {
        self.has_newest_streams
    }

    fn control_flow(&self) -> ControlFlow<()> {
        if self.error.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    fn put_string(&mut self, bytes: &[u8]) {
        if let Some((packed, len)) = pack_integer(bytes) {
            return self.put(&packed[..len]);
        }
        let mut compressor = self.compressor.take();
        let packed = compressor.as_mut().filter(|_| bytes.len() > UNCOMPRESSED_BYTES_MAX);
        match packed.and_then(|compressor| compressor.compress(bytes, SAVED_BYTES_MIN)) {
            Some(packed) => {
                self.put(&[0xc3]);
                put_number(self, packed.len() as u64);
                put_number(self, bytes.len() as u64);
                self.put(packed);
            }
            None => put_string(self, bytes),
        }
        self.compressor = compressor;
    }
}

/// The RDB encoding of an integer of up to 32 bits, and its length.
fn pack_integer(text: &[u8]) -> Option<([u8; 5], usize)> {
    if text.len() > INTEGER_TEXT_BYTES_MAX {
        return None;
    }
    let number = i32::try_from(eagle_resp::number::parse_i64(text)?).ok()?;
    let len = match number {
        -0x80..=0x7f => 1,
        -0x8000..=0x7fff => 2,
        _ => 4,
    };
    let mut packed = [0; 5];
    packed[0] = 0xc0 | (len as u8 / 2);
    packed[1..].copy_from_slice(&number.to_le_bytes());
    Some((packed, 1 + len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::read::RdbReader;

    const HEADER: RdbHeader<'_> = RdbHeader {
        format: RdbFormat::Plain,
        target: None,
        types: &[],
        redis_version: "7.2.4",
        eagle_version: "0.1.0",
        created_at: UnixMs(1_700_000_000_000),
        memory_bytes: 1 << 20,
        functions: &[],
        definitions: &[],
        sizes: &[(DbId(0), 2, 1)],
        compresses: true,
        has_checksum: true,
    };

    #[test]
    fn the_records_name_each_block_and_its_checksum() {
        // Follows the tail to the list and the list to each block, and verifies the checksum of the
        // whole file.
        let mut file = RdbWriter::begin(Vec::new(), &HEADER);
        let mut rng = fastrand::Rng::with_seed(crate::tests::seed());
        let value: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(BLOCK_BYTES / 3).collect();
        for at in 0..10_u32 {
            file.begin_key(DbId(0), None);
            file.put(&[0]);
            file.put_string(&at.to_le_bytes());
            file.put_string(&value);
            file.end_key().unwrap();
        }
        let cut = ShardCut { pool_id: 7, position: 99 };
        let bytes = file.finish(&[cut]).unwrap();
        let (body, checksum) = bytes.split_last_chunk::<8>().unwrap();
        assert_eq!(crc_fast::checksum(CHECKSUM, body), u64::from_le_bytes(*checksum));
        let tail = &bytes[bytes.len() - super::super::TAIL_BYTES..];
        let end = [&[opcode::AUX, AUX_END.len() as u8], AUX_END, &[8]].concat();
        let rest = tail.strip_prefix(&end[..]).expect("the tail has a fixed length");
        let list = u64::from_le_bytes(*rest.first_chunk().unwrap()) as usize;
        let mut reader = RdbReader(&bytes[list..]);
        assert_eq!(
            (reader.byte(), reader.string()),
            (Some(opcode::AUX), Some(AUX_BLOCKS.to_vec()))
        );
        let blocks = reader.string().unwrap();
        let blocks: Vec<BlockRecord> =
            blocks.as_chunks().0.iter().map(BlockRecord::from_bytes).collect();
        assert_eq!(blocks.iter().map(|block| block.keys).collect::<Vec<_>>(), [0, 3, 3, 3, 1]);
        for block in &blocks {
            let bytes = &bytes[block.offset as usize..][..block.bytes as usize];
            assert_eq!(crc_fast::checksum(CHECKSUM, bytes), block.checksum);
            assert_eq!(bytes[0], if block.offset == 0 { b'R' } else { opcode::DATABASE });
        }
        assert_eq!((reader.byte(), reader.string()), (Some(opcode::AUX), Some(AUX_CUTS.to_vec())));
        assert_eq!(reader.string().unwrap(), cut.to_bytes());
    }

    #[test]
    fn strings_round_trip_in_every_encoding() {
        // Integers at their bounds, strings that only look like integers, and text with varying
        // repetition.
        let mut strings: Vec<Vec<u8>> = [
            "",
            "0",
            "-1",
            "127",
            "128",
            "-128",
            "-129",
            "32767",
            "-32769",
            "2147483647",
            "2147483648",
            "-2147483648",
        ]
        .iter()
        .chain(&["007", "+5", "-0", " 1", "1 "])
        .map(|text| text.as_bytes().to_vec())
        .collect();
        let mut rng = fastrand::Rng::with_seed(3);
        for len in (0..300).chain([5000, 70_000, 300_000]) {
            for letters in [1, 2, 4, 200] {
                strings.push((0..len).map(|_| rng.u8(0..letters)).collect());
            }
            let period = rng.usize(1..=9000);
            let repeated: Vec<u8> = (0..period).map(|_| rng.u8(..)).collect();
            strings.push(repeated.iter().copied().cycle().take(len).collect());
        }
        let mut file = RdbWriter::begin(Vec::new(), &HEADER);
        let begin = file.len() as usize;
        strings.iter().for_each(|string| RdbSink::put_string(&mut file, string));
        let bytes = file.finish(&[]).unwrap();
        let mut reader = RdbReader(&bytes[begin..]);
        for string in &strings {
            assert_eq!(reader.string().as_ref(), Some(string));
        }
        let plain: usize = strings.iter().map(Vec::len).sum();
        assert!(bytes.len() < plain * 3 / 4, "{} of {plain} bytes", bytes.len());
    }

    #[test]
    fn write_error_is_reported_at_the_end_of_the_key() {
        // Whatever the value writes after the first error is dropped.
        struct LimitedWriter(usize);
        impl Write for LimitedWriter {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut file = RdbWriter::begin(LimitedWriter(BLOCK_BYTES), &HEADER);
        let mut add = |len: usize| {
            file.begin_key(DbId(0), None);
            file.put(&vec![1; len]);
            file.end_key()
        };
        assert!(add(100).is_ok());
        assert_eq!(add(2 * BLOCK_BYTES).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
