//! Serializes the index for checkpoints. An *image* is a copy of its segments in their in-memory
//! layout.
//!
//! A *checkpoint* is a file with a saved copy of the index, which makes a start fast. A *segment*
//! is the group of buckets for all hashes that start with the first `depth` bits of `prefix`, and
//! its *stash* is its overflow buckets. *Directories* map hashes to segments.
//!
//! ```text
//!  0        8       12       16      17     18      20         24
//!  ├────────┼───────┼────────┼───────┼──────┼───────┼──────────┼─────────┬────────────────────────────┐
//!  │ prefix │ count │ homes  │ depth │ start│ zeros │ buckets  │ buckets │ bounds: none, or 8 a bucket│
//!  └────────┴───────┴────────┴───────┴──────┴───────┴──────────┴─────────┴────────────────────────────┘
//! ```
//!
//! `homes` is the number of buckets without the stash, `start` is where the entries' cached hash
//! bits start, and `bounds` are lower bounds on expiry times. Directories are not written; they are
//! rebuilt from each segment's prefix and depth.
//!
//! An image is written either all at once ([`Dash::write_images`]) or while the index changes.
//! After [`Dash::start_image`], each segment is written as it was at that time: in order by
//! [`Dash::write_image_slice`], or early, just before it changes. Segments created later are
//! excluded. A write pays at most one copy of 16 KiB, about 4 us, once per segment.

use eagle_pmem::{CheckpointBlocks, MappedCheckpoint};

use super::{
    Dash, DetachedTable, IndexEntry, Segment,
    bucket::{self, BucketArray},
    expiry::ExpiryBounds,
    hash::ROOT_BITS,
};

/// The kind of checkpoint block that holds the image of a segment. `persistence::checkpoint`
/// numbers the other kinds.
pub(crate) const BLOCK_SEGMENT: u8 = 3;

/// Bytes before the buckets.
const HEADER_BYTES: usize = 24;

impl Segment {
    fn header(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.prefix.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.count.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.home_count.to_le_bytes());
        (bytes[16], bytes[17]) = (self.depth, self.cached_bits_start);
        bytes[20..].copy_from_slice(&(self.buckets.len() as u32).to_le_bytes());
        bytes
    }

    fn from_image(image: &[u8], checkpoint: &MappedCheckpoint) -> Option<Self> {
        let (header, rest) = image.split_first_chunk::<HEADER_BYTES>()?;
        let u32_at =
            |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("4 bytes"));
        let (home_count, count) = (u32_at(12), u32_at(20) as usize);
        let (buckets, bounds) =
            rest.split_at_checked(count.checked_mul(size_of::<bucket::Bucket>())?)?;
        let (depth, cached_bits_start) = (header[16], header[17]);
        let is_valid = home_count >= 1
            && home_count as usize <= count
            && u32::from(depth) >= ROOT_BITS
            && cached_bits_start <= depth;
        if !is_valid || depth >= 64 {
            return None;
        }
        Some(Self {
            buckets: BucketArray::from_checkpoint(buckets, checkpoint)?,
            expiry_bounds: ExpiryBounds::from_bytes(bounds, count)?,
            prefix: u64::from_le_bytes(header[..8].try_into().expect("8 bytes")),
            count: u32_at(8),
            home_count,
            depth,
            cached_bits_start,
            last_checkpoint: 0,
        })
    }
}

/// The state of an image that is written while the index changes.
pub(super) struct ImageWriter {
    /// The number of the checkpoint that it is for.
    number: u32,
    /// Identifies this index in the checkpoint: that of a database, of a collection, or of the
    /// patches (recent changes to small collections).
    table_id: u64,
    /// The next segment to write.
    next: usize,
    blocks: CheckpointBlocks,
}

impl ImageWriter {
    /// Writes a segment, unless it was already written.
    fn write_segment(&mut self, segment: &mut Segment) {
        if segment.last_checkpoint == self.number {
            return;
        }
        segment.last_checkpoint = self.number;
        if segment.buckets.is_empty() {
            return;
        }
        let (table_id, header) = (self.table_id.to_le_bytes(), segment.header());
        let (buckets, bounds) =
            (bucket::bytes_of(&segment.buckets), segment.expiry_bounds.to_bytes());
        self.blocks.add_block(BLOCK_SEGMENT, &[&table_id, &header, buckets, &bounds]);
    }

    /// Writes up to `segments` further segments, and returns how many it wrote.
    fn write_slice(&mut self, all: &mut [Segment], segments: usize) -> usize {
        let mut done = 0;
        while done < segments
            && let Some(segment) = all.get_mut(self.next)
        {
            done += usize::from(segment.last_checkpoint != self.number);
            self.write_segment(segment);
            self.next += 1;
        }
        done
    }
}

impl Dash {
    /// The number of the last checkpoint for which an image was started.
    pub fn last_checkpoint(&self) -> u32 {
        self.last_checkpoint
    }

    /// Starts an image of the current contents. The checkpoint number must be nonzero and higher
    /// than all previous ones.
    pub fn start_image(&mut self, number: u32, table_id: u64) {
        self.last_checkpoint = number;
        self.image_writer = Some(Box::new(ImageWriter {
            number,
            table_id,
            next: 0,
            blocks: CheckpointBlocks::default(),
        }));
    }

    /// Writes up to `segments` more segments, and appends all blocks written since the last slice
    /// to `to`. Returns how many segments it wrote; fewer than requested means that the image is
    /// complete. Does nothing if no image is in progress.
    pub fn write_image_slice(&mut self, segments: usize, to: &mut CheckpointBlocks) -> usize {
        let Some(writer) = &mut self.image_writer else {
            return 0;
        };
        let done = writer.write_slice(&mut self.segments, segments);
        to.append(&mut writer.blocks);
        if done < segments {
            self.image_writer = None;
        }
        done
    }

    /// Aborts the image in progress.
    pub fn abort_image(&mut self) {
        self.image_writer = None;
    }

    /// Whether an image is in progress.
    pub fn is_writing_image(&self) -> bool {
        self.image_writer.is_some()
    }

    /// The memory of the segments that were copied for the image, and not handed over yet.
    pub(crate) fn image_bytes(&self) -> usize {
        self.image_writer.as_ref().map_or(0, |writer| writer.blocks.len())
    }

    /// Must be called before a segment is changed or removed.
    #[inline]
    pub(super) fn save_image_before_change(&mut self, id: u32) {
        if let Some(writer) = &mut self.image_writer {
            writer.write_segment(&mut self.segments[id as usize]);
        }
    }

    /// Excludes a new segment from the image in progress.
    pub(super) fn exclude_from_image(&self, segment: &mut Segment) {
        segment.last_checkpoint = self.image_writer.as_ref().map_or(0, |writer| writer.number);
    }
}

impl DetachedTable {
    /// As [`Dash::write_image_slice`].
    pub fn write_image_slice(&mut self, segments: usize, to: &mut CheckpointBlocks) -> usize {
        let Some(writer) = &mut self.image_writer else {
            return 0;
        };
        let done = writer.write_slice(&mut self.segments, segments);
        to.append(&mut writer.blocks);
        if done < segments {
            self.image_writer = None;
        }
        done
    }

    /// As [`Dash::abort_image`].
    pub fn abort_image(&mut self) {
        self.image_writer = None;
    }

    /// Whether an image is in progress.
    pub fn is_writing_image(&self) -> bool {
        self.image_writer.is_some()
    }

    pub(super) fn save_image_before_free(&mut self) {
        if let (Some(writer), Some(last)) = (&mut self.image_writer, self.segments.last_mut()) {
            writer.write_segment(last);
        }
    }
}

impl Dash {
    /// Passes each segment's image to `write`, in three parts.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn write_images<E>(
        &self,
        mut write: impl FnMut(&[&[u8]; 3]) -> Result<(), E>,
    ) -> Result<(), E> {
        for segment in self.segments.iter().filter(|segment| !segment.buckets.is_empty()) {
            write(&[
                &segment.header(),
                bucket::bytes_of(&segment.buckets),
                &segment.expiry_bounds.to_bytes(),
            ])?;
        }
        Ok(())
    }

    /// Removes the entries that `keep` rejects, without reading their keys. Only for an index that
    /// was just loaded from images and has no slot counts.
    pub fn retain(&mut self, mut keep: impl FnMut(IndexEntry) -> bool) {
        for segment in &mut self.segments {
            let before = segment.count;
            let positions: Vec<_> =
                segment.entries().filter(|(_, entry)| !keep(*entry)).map(|(pos, _)| pos).collect();
            for pos in positions {
                segment.remove(pos);
            }
            self.len -= (before - segment.count) as usize;
        }
    }
}

/// Builds an index from the images of its segments.
#[derive(Default)]
pub struct ImageLoader {
    segments: Vec<Segment>,
}

impl ImageLoader {
    /// Adds a segment image from a checkpoint, which serves the segment until it changes. Returns
    /// false if the image is invalid.
    #[must_use]
    pub fn add(&mut self, image: &[u8], checkpoint: &MappedCheckpoint) -> bool {
        let segment = Segment::from_image(image, checkpoint);
        let is_valid = segment.is_some();
        self.segments.extend(segment);
        is_valid
    }

    /// Builds the index. `None` if the segments do not cover each hash position of their sub-tables
    /// exactly once.
    #[must_use]
    pub fn into_dash(mut self) -> Option<Dash> {
        self.segments.sort_unstable_by_key(|segment| segment.prefix);
        let mut dash = Dash::new();
        for at in 0..self.segments.len() {
            let root = self.segments[at].first_position().root_index();
            let is_first = at == 0 || self.segments[at - 1].first_position().root_index() != root;
            if !is_first {
                continue;
            }
            let root_len = self.segments[at..]
                .iter()
                .position(|segment| segment.first_position().root_index() != root);
            let end = root_len.map_or(self.segments.len(), |count| at + count);
            let depths =
                self.segments[at..end].iter().map(|segment| (segment.prefix, segment.depth));
            dash.directories.init_root_from_image(root, at as u32, depths)?;
        }
        dash.len = self.segments.iter().map(Segment::count).sum();
        dash.segment_bytes = self.segments.iter().map(Segment::bytes).sum();
        dash.segments = self.segments;
        Some(dash)
    }
}
