//! The key journal of a primary: the names of the keys that it has changed most recently. It is in
//! a mapped file, so it survives a crash of the process, and tells a former primary which keys it
//! must fetch again ([`crate::replication::rewind`]).
//!
//! ```text
//!  a core's ring:  ... │ a │ b │ a │ c │ d │ end      a position counts words, and only grows
//!                          ▲           ▲
//!  points:            offset 900   offset 1200
//! ```
//!
//! A core appends a key before its change can reach the disk. A *point* says that all changes
//! before its position survive a crash here, and are in the stream before its offset. So at that
//! offset or any later one, the shard differs from the stream only in the keys after the position.
//!
//! A change that has no key, such as a flush, *invalidates* all earlier points. So does a core that
//! stops recording. Each core writes its ring, and the replication thread writes the points.

use std::{
    ops::Deref,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering, fence},
    },
};

use eagle_pmem::LogTail;
use eagle_shard::call::DbId;

use crate::origin::CoreId;

/// The words at the start of the memory, which the owner of the file may use.
pub(crate) const FILE_HEADER_WORDS: usize = 16;
/// The size of all rings together, and the least size of one.
const RINGS_WORDS: usize = (4 << 20) / 8;
const RING_WORDS_MIN: usize = (256 << 10) / 8;
/// A longer key invalidates the points.
const KEY_BYTES_MAX: usize = 16 << 10;
const ENTRY_WORDS_MAX: u64 = 1 + KEY_BYTES_MAX as u64 / 8;

// The words of a core's header. The core writes the first two.
// The others have their own cache line.
/// The position after the last key.
const END: usize = 0;
/// The position of the last invalidation.
const FLOOR: usize = 1;
/// The replication stream of the last point.
const STREAM: usize = 16;
/// The number of points in that stream.
const POINT_COUNT: usize = 17;
const HEADER_WORDS: usize = 32;

/// The slot of a point is the number of trailing zeros in its count. So the points that remain are
/// spaced exponentially, and one is at most about four times as old as a rewind needs.
const POINT_SLOTS: usize = 32;
/// A slot has the position (0 if it is empty), the stream, the offset and the log's tail.
const POINT_WORDS: usize = 5;

/// A position in a core's journal, before which all changes are written and propagated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalPoint {
    /// The core.
    pub core: CoreId,
    /// The position.
    pub position: u64,
    /// The tail of the core's log that has these changes.
    pub tail: LogTail,
}

type JournalMemory = Box<dyn Deref<Target = [AtomicU64]> + Send + Sync>;

/// The journal of a node. [`Default`]: there is none yet.
#[derive(Default)]
pub struct KeyJournal {
    /// The memory, and the number of cores.
    memory: OnceLock<(JournalMemory, usize)>,
    /// Identifies this process's use of its pools, if it has any.
    pub(crate) session: OnceLock<u64>,
    /// The file is being created, or that was tried.
    pub(crate) is_requested: AtomicBool,
}

impl std::fmt::Debug for KeyJournal {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("KeyJournal").finish_non_exhaustive()
    }
}

fn region_words(cores: usize) -> usize {
    let ring = (RINGS_WORDS / cores.next_power_of_two()).max(RING_WORDS_MIN);
    HEADER_WORDS + POINT_SLOTS * POINT_WORDS + ring
}

/// Identifies a stream by the start of its replication ID, which is random.
fn stream_number(id: &str) -> u64 {
    id.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}

impl KeyJournal {
    /// The size of the memory for this many cores.
    pub fn words(cores: usize) -> usize {
        FILE_HEADER_WORDS + cores * region_words(cores)
    }

    /// Starts using memory that is zeroed, or that the last process has left.
    pub fn attach(&self, memory: JournalMemory, cores: usize) {
        assert_eq!(memory.len(), Self::words(cores), "the memory fits the cores");
        let _ = self.memory.set((memory, cores));
    }

    /// A core's part.
    #[inline]
    pub(crate) fn of_core(&self, core: CoreId) -> Option<CoreJournal<'_>> {
        let (memory, cores) = self.memory.get()?;
        let len = region_words(*cores);
        let region = memory.get(FILE_HEADER_WORDS + core.index() * len..)?.get(..len)?;
        let (header, rest) = region.split_at(HEADER_WORDS);
        let (points, ring) = rest.split_at(POINT_SLOTS * POINT_WORDS);
        Some(CoreJournal { header, points, ring })
    }

    fn cores(&self) -> impl Iterator<Item = CoreJournal<'_>> {
        (0..).map_while(|core| self.of_core(CoreId(core)))
    }

    /// Whether a rewind may be possible.
    pub(crate) fn has_points(&self) -> bool {
        self.memory.get().is_some() && self.cores().all(|core| core.has_points())
    }

    /// Whether a rewind from the end of the stream with this ID is possible.
    pub(crate) fn covers(&self, id: &str) -> bool {
        let has_point =
            |core: CoreJournal<'_>| core.valid_points().any(|point| point[1] == stream_number(id));
        self.memory.get().is_some() && self.cores().all(has_point)
    }

    /// Visits all keys in which the data may differ from a stream at an offset, some of them
    /// repeatedly. `None` if they are not known.
    pub(crate) fn visit_keys_since(
        &self,
        (id, offset): (&str, u64),
        mut visit: impl FnMut(DbId, &[u8]),
    ) -> Option<()> {
        self.memory.get()?;
        let stream = stream_number(id);
        self.cores().try_for_each(|core| {
            let is_usable = |[_, of, at, ..]: &[u64; POINT_WORDS]| *of == stream && *at <= offset;
            let [position, ..] = core.valid_points().filter(is_usable).max()?;
            core.visit_keys(position, |db, key| {
                visit(db, key);
                Some(())
            })
        })
    }
}

/// One core's ring of keys, and its points.
#[derive(Clone, Copy)]
pub(crate) struct CoreJournal<'j> {
    header: &'j [AtomicU64],
    points: &'j [AtomicU64],
    /// Its length is a power of two. An entry is a word with the database and the key's length,
    /// followed by the key.
    ring: &'j [AtomicU64],
}

impl CoreJournal<'_> {
    #[inline]
    fn word(&self, position: u64) -> &AtomicU64 {
        &self.ring[position as usize & (self.ring.len() - 1)]
    }

    /// The position after the last key.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.header[END].load(Ordering::Acquire)
    }

    /// Appends a key. Returns false if it has invalidated the points instead.
    #[inline]
    pub(crate) fn append(&self, db: DbId, key: &[u8]) -> bool {
        if key.len() > KEY_BYTES_MAX {
            self.invalidate();
            return false;
        }
        let mut position = self.end();
        // Pairs with the fence in `visit_keys`: a reader that sees a word of this entry also sees
        // the end before it, and so knows what may be overwritten.
        fence(Ordering::Release);
        let mut put = |word: u64| {
            self.word(position).store(word, Ordering::Relaxed);
            position += 1;
        };
        put(u64::from(db.0) << 32 | key.len() as u64);
        let (words, rest) = key.as_chunks();
        words.iter().for_each(|word| put(u64::from_le_bytes(*word)));
        if !rest.is_empty() {
            put(rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)));
        }
        self.header[END].store(position, Ordering::Release);
        true
    }

    /// Invalidates all points so far, including those that are not stored yet.
    pub(crate) fn invalidate(&self) {
        let floor = self.end() + 1;
        self.header[FLOOR].store(floor, Ordering::Release);
        self.header[END].store(floor, Ordering::Release);
    }

    /// Whether the ring has all changes from this position on. An entry that is being written
    /// overwrites the oldest words.
    fn is_complete_from(&self, position: u64) -> bool {
        let (floor, end) = (self.header[FLOOR].load(Ordering::Acquire), self.end());
        (floor.max(1)..=end).contains(&position)
            && end - position + ENTRY_WORDS_MAX <= self.ring.len() as u64
    }

    /// Visits the keys from a position on. `None` if some are lost, or if `visit` returns that.
    pub(crate) fn visit_keys(
        &self,
        from: u64,
        mut visit: impl FnMut(DbId, &[u8]) -> Option<()>,
    ) -> Option<()> {
        let (mut position, end, mut key) = (from, self.end(), Vec::new());
        self.is_complete_from(from).then_some(())?;
        while position < end {
            let head = self.word(position).load(Ordering::Relaxed);
            let len = (head as u32 as usize).min(KEY_BYTES_MAX);
            let words = position + 1..position + 1 + len.div_ceil(8) as u64;
            position = words.end;
            key.clear();
            key.extend(words.flat_map(|at| self.word(at).load(Ordering::Relaxed).to_le_bytes()));
            visit(DbId((head >> 32) as u16), &key[..len])?;
        }
        // The core may have overwritten them meanwhile.
        fence(Ordering::Acquire);
        self.is_complete_from(from).then_some(())
    }

    /// Stores a point, whose changes are in the stream with this ID before this offset.
    pub(crate) fn store_point(&self, point: &JournalPoint, id: &str, offset: u64) {
        let stream = stream_number(id);
        let is_same_stream = self.header[STREAM].load(Ordering::Relaxed) == stream;
        let count = self.header[POINT_COUNT].load(Ordering::Relaxed) * u64::from(is_same_stream);
        self.header[STREAM].store(stream, Ordering::Relaxed);
        self.header[POINT_COUNT].store(count + 1, Ordering::Relaxed);
        let slot = (count.trailing_zeros() as usize).min(POINT_SLOTS - 1);
        let slot = &self.points[slot * POINT_WORDS..][..POINT_WORDS];
        // A crash between these stores leaves the slot empty.
        slot[0].store(0, Ordering::Release);
        let values = [stream, offset, point.tail.sequence, point.tail.version];
        slot[1..].iter().zip(values).for_each(|(word, value)| word.store(value, Ordering::Release));
        slot[0].store(point.position, Ordering::Release);
    }

    fn valid_points(&self) -> impl Iterator<Item = [u64; POINT_WORDS]> {
        let slots = self.points.as_chunks::<POINT_WORDS>().0.iter();
        let points = slots.map(|slot| slot.each_ref().map(|word| word.load(Ordering::Acquire)));
        points.filter(|[position, ..]| self.is_complete_from(*position))
    }

    /// Whether any point is valid.
    pub(crate) fn has_points(&self) -> bool {
        self.valid_points().next().is_some()
    }

    /// The tails that the log must have reached for the points to be valid.
    pub(crate) fn required_tails(&self) -> impl Iterator<Item = LogTail> {
        self.valid_points().map(|[.., sequence, version]| LogTail { sequence, version })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_after_an_offset_are_all_found_or_unknown() {
        // Each key has its own offset. The ring wraps several times, and is sometimes invalidated.
        let (id, journal, mut rng) =
            ("ab".repeat(20), KeyJournal::default(), fastrand::Rng::with_seed(1));
        let memory: Vec<AtomicU64> = (0..KeyJournal::words(1)).map(|_| AtomicU64::new(0)).collect();
        journal.attach(Box::new(memory), 1);
        let core = journal.of_core(CoreId(0)).expect("it is attached");
        let (mut keys, mut invalid_before) = (Vec::new(), 0);
        core.invalidate();
        for offset in 0..12_000_usize {
            let point =
                JournalPoint { core: CoreId(0), position: core.end(), tail: LogTail::default() };
            core.store_point(&point, &id, offset as u64);
            let len = if offset == 3000 { KEY_BYTES_MAX + 1 } else { rng.usize(..2000) };
            keys.push((DbId(rng.u16(..)), vec![rng.u8(..); len]));
            if !core.append(keys[offset].0, &keys[offset].1) {
                invalid_before = offset + 1;
            }
            if offset % 211 == 0 {
                let (age, mut found) = (1_usize << rng.u32(..14), Vec::new());
                let since = offset.saturating_sub(age);
                let visit = |db, key: &[u8]| found.push((db, key.to_vec()));
                match journal.visit_keys_since((&id, since as u64), visit) {
                    Some(()) => assert!(found.len() > offset - since && keys.ends_with(&found)),
                    None => assert!(age > 256 || offset < invalid_before + 4 * age, "{offset}"),
                }
            }
        }
        assert_eq!(journal.visit_keys_since((&"cd".repeat(20), u64::MAX), |_, _| ()), None);
    }
}
