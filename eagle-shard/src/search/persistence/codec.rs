//! How the parts of a search index are written to the index file and read back.
//!
//! A structure is saved as a sequence of *chunks*, one per step of background work, and documents
//! change between two steps. So the file is not a snapshot. Instead it lists the doc IDs that
//! changed during the save. Loading drops those, and their keys are indexed again.
//!
//! Numbers are little-endian. The file has checksums, and a file of another format version is
//! never read, so a reader needs to check only what it would otherwise use as an index or a length.

use roaring::RoaringBitmap;

/// The size at which a chunk should end.
pub(crate) const CHUNK_BYTES: usize = 16 << 10;

/// A structure that is saved in chunks while it changes.
///
/// Invariant: loading all chunks in order and then calling `finish_load` gives a structure that has
/// every document outside `changed` exactly as it was, and no trace of those in `changed`.
pub(crate) trait ChunkedPersistence {
    /// Where the next chunk starts. It must stay valid while documents change.
    type Cursor: Default;

    /// Writes the next chunk. Returns whether more follow.
    fn save_chunk(&self, cursor: &mut Self::Cursor, out: &mut ChunkEncoder) -> bool;

    /// Adds a chunk to a structure that started empty. `None` if the chunk is invalid.
    fn load_chunk(&mut self, input: &mut ChunkDecoder<'_>, changed: &RoaringBitmap) -> Option<()>;

    /// Rebuilds what is derived from the chunks. `None` if they are inconsistent.
    fn finish_load(&mut self, changed: &RoaringBitmap) -> Option<()>;
}

/// A number with a fixed-size encoding.
pub(crate) trait FixedSizeNumber: Copy {
    const BYTES: usize;
    fn write(self, to: &mut [u8]);
    fn read(from: &[u8]) -> Self;
}

macro_rules! scalars {
    ($($number:ty),*) => {$(
        impl FixedSizeNumber for $number {
            const BYTES: usize = size_of::<Self>();

            #[inline]
            fn write(self, to: &mut [u8]) {
                to.copy_from_slice(&self.to_le_bytes());
            }

            #[inline]
            fn read(from: &[u8]) -> Self {
                Self::from_le_bytes(from.try_into().expect("the caller passes BYTES bytes"))
            }
        }
    )*};
}

scalars!(u8, u16, u32, u64, f32, f64);

/// The payload of a chunk that is being written.
#[derive(Debug, Default)]
pub(crate) struct ChunkEncoder(Vec<u8>);

impl ChunkEncoder {
    /// Whether the chunk should end.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= CHUNK_BYTES
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    #[inline]
    pub(crate) fn put<T: FixedSizeNumber>(&mut self, number: T) {
        let mut bytes = [0; 8];
        number.write(&mut bytes[..T::BYTES]);
        self.0.extend_from_slice(&bytes[..T::BYTES]);
    }

    /// Writes a number in 7 bits per byte.
    #[inline]
    pub(crate) fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    /// Writes bytes with their length.
    #[inline]
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Writes numbers with their count, at the speed of a copy.
    pub(crate) fn slice<T: FixedSizeNumber>(&mut self, numbers: &[T]) {
        self.varint(numbers.len() as u64);
        let start = self.0.len();
        self.0.resize(start + numbers.len() * T::BYTES, 0);
        for (number, to) in numbers.iter().zip(self.0[start..].chunks_exact_mut(T::BYTES)) {
            number.write(to);
        }
    }

    pub(crate) fn bitmap(&mut self, bitmap: &RoaringBitmap) {
        self.varint(bitmap.serialized_size() as u64);
        bitmap.serialize_into(&mut self.0).expect("writing to memory does not fail");
    }
}

/// The unread rest of a chunk. Each method returns `None` if the chunk ends too early.
#[derive(Clone, Debug)]
pub(crate) struct ChunkDecoder<'c>(&'c [u8]);

impl<'c> ChunkDecoder<'c> {
    pub(crate) fn new(chunk: &'c [u8]) -> Self {
        Self(chunk)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn get<T: FixedSizeNumber>(&mut self) -> Option<T> {
        self.0.split_off(..T::BYTES).map(T::read)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = *self.0.split_off_first()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    #[inline]
    pub(crate) fn bytes(&mut self) -> Option<&'c [u8]> {
        let len = usize::try_from(self.varint()?).ok()?;
        self.0.split_off(..len)
    }

    /// Reads what [`ChunkEncoder::slice`] wrote.
    #[inline]
    pub(crate) fn slice<T: FixedSizeNumber>(
        &mut self,
    ) -> Option<impl ExactSizeIterator<Item = T> + use<'c, T>> {
        let len = usize::try_from(self.varint()?).ok()?.checked_mul(T::BYTES)?;
        Some(self.0.split_off(..len)?.chunks_exact(T::BYTES).map(T::read))
    }

    pub(crate) fn bitmap(&mut self) -> Option<RoaringBitmap> {
        RoaringBitmap::deserialize_from(self.bytes()?).ok()
    }
}
