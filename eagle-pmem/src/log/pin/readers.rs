//! The readers of a log: a *view* of all its records, and a *reference* to the bytes of one.

use super::{ExtentPin, KnownView, POISONED, RECALLED, REFERENCE, REFERENCES, VIEW};
use crate::extent::ExtentTable;
use crate::{Log, LogConfig, PoolOffset, layout::RECORD_ALIGN};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Observes whether a view is recalled, without pinning anything.
#[derive(Clone, Debug, Default)]
pub struct RecallSignal(pub(super) Arc<AtomicBool>);

impl RecallSignal {
    /// Whether the log needs the space, so that the view must be dropped soon.
    pub fn is_recalled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// What keeps the records of a view unchanged.
pub(in crate::log) struct PinGuard {
    /// By extent index. `None` in a brief view.
    pins: Option<Vec<Option<ExtentPin>>>,
    _alive: Arc<()>,
}

impl PinGuard {
    /// Whether it owns a pin on this extent. `None` in a brief view.
    pub(super) fn owns(&self, index: u32) -> Option<bool> {
        self.pins.as_ref().map(|pins| matches!(pins.get(index as usize), Some(Some(_))))
    }
}

/// The records that a log had at one instant, for any thread.
pub struct LogView(Log, RecallSignal);

impl LogView {
    /// Tells when it is recalled.
    pub fn recall_signal(&self) -> RecallSignal {
        self.1.clone()
    }

    /// As [`Log::unmaps_read_pages`].
    pub fn unmaps_read_pages(&self) -> bool {
        self.0.unmaps_read_pages()
    }

    /// A log through which the records are read.
    ///
    /// # Safety
    /// Nothing may be written to it. Only records that were live and complete at that instant may
    /// be read, and none in an extent that [`Log::retain_pins`] has released.
    pub unsafe fn into_log(self) -> Log {
        self.0
    }
}

/// A reference to stored bytes, for any thread. They stay unchanged and in memory while it lives,
/// even if their log is dropped.
pub struct PinnedBytes(ExtentPin, Range<u64>);

impl PinnedBytes {
    /// Whether the log needs the extent, so that the reference must be dropped soon.
    pub fn is_recalled(&self) -> bool {
        self.0.word().load(Ordering::Relaxed) & RECALLED != 0
    }
}

impl Deref for PinnedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        debug_assert!(self.0.word().load(Ordering::Relaxed) & POISONED == 0, "a late read");
        self.0.shared.mapping.bytes(self.1.clone())
    }
}

impl AsRef<[u8]> for PinnedBytes {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Clone for PinnedBytes {
    fn clone(&self) -> Self {
        Self(ExtentPin::new(&self.0.shared, self.0.index, REFERENCE), self.1.clone())
    }
}

impl std::fmt::Debug for PinnedBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the pinned bytes {:?}", self.1)
    }
}

impl Log {
    /// A reference to a part of a record. `None` if it must be copied: it is not in this log's
    /// memory, may still be replaced in its batch, or its extent is recalled.
    pub fn pin_bytes(&self, bytes: &[u8]) -> Option<PinnedBytes> {
        let start = bytes.as_ptr().addr().checked_sub(self.mapping.base().addr())? as u64;
        let range = start..start + bytes.len() as u64;
        if bytes.is_empty() || range.end > self.backing_bytes() {
            return None;
        }
        let id = self.run_in_use_at(self.indexes_in(&range).next()?)?;
        let run = self.indexes_of(id);
        if !self.pins.has(&run, REFERENCES) {
            self.pins.clear(&run, RECALLED);
        }
        let last_word = range.end.next_multiple_of(RECORD_ALIGN as u64) - RECORD_ALIGN as u64;
        let is_final = self.extents.records_start(id) <= start
            && range.end <= self.extents.records_end(id)
            && self.is_checksummed(PoolOffset::from_byte_offset(last_word));
        (is_final && !self.is_extent_cold(id) && !self.pins.has(&run, RECALLED)).then(|| {
            self.pins.may_have_readers.set(true);
            PinnedBytes(ExtentPin::new(&self.pins.shared, id.raw(), REFERENCE), range)
        })
    }

    /// A view for a snapshot. It costs at most the space that the log is using now.
    ///
    /// # Panics
    /// Within an atomic group of records.
    pub fn read_only_view(&mut self) -> LogView {
        let mut pins = Vec::from_iter((0..self.extents.len()).map(|_| None));
        for (id, _) in self.extents.iter() {
            // The rest of an open run may still be cut off.
            for index in id.raw()..=self.extents.index_of(self.extents.records_end(id) - 1) {
                pins[index as usize] = Some(ExtentPin::new(&self.pins.shared, index, VIEW));
            }
        }
        let mut view = self.new_view(Some(pins));
        self.prepare_view(&mut view.0);
        self.share_verification(&mut view.0);
        view
    }

    /// A view for one command, which ignores a recall. Such views may overlap without end, so
    /// compaction does not wait for them. Its records must first pass [`Log::verify_records`].
    ///
    /// # Panics
    /// Within a group.
    pub fn brief_view(&mut self) -> LogView {
        let mut view = self.new_view(None);
        if self.has_cold_data() {
            self.share_verification(&mut view.0);
            self.share_suspect_extents(&mut view.0);
        }
        view
    }

    fn new_view(&mut self, pins: Option<Vec<Option<ExtentPin>>>) -> LogView {
        // A checksum that is written later would change a record.
        self.checksum_all();
        let mut config = LogConfig::new(self.extents.pool_id(), 0);
        config.extent_bytes = self.extents.extent_bytes() as usize;
        config.is_recoverable = self.is_recoverable;
        let extents = ExtentTable::new(config.pool_id, config.extent_bytes, 0);
        // SAFETY: the caller of `LogView::into_log` reads only what the guard keeps unchanged.
        let mut view = Self::from_parts(config, unsafe { self.mapping.share() }, extents);
        let brief_below = pins.is_none().then_some(self.extents.next_sequence());
        let (alive, recall) = (Arc::new(()), RecallSignal::default());
        view.view_guard = Some(PinGuard { pins, _alive: Arc::clone(&alive) });
        view.position = self.position;
        [&*self, &view].iter().for_each(|log| log.pins.may_have_readers.set(true));
        let view = LogView(view, recall.clone());
        self.pins.views.push(KnownView { alive, recall, brief_below, freed: Vec::new() });
        view
    }

    /// Whether it is the log of a view.
    pub fn is_view(&self) -> bool {
        self.view_guard.is_some()
    }

    /// In the view of a snapshot: releases the extents, by [`Log::extent_index`], that it no longer
    /// needs. No record is borrowed meanwhile.
    pub fn retain_pins(&mut self, is_needed: impl Fn(u32) -> bool) {
        let pins = self.view_guard.iter_mut().flat_map(|guard| &mut guard.pins).flatten();
        pins.for_each(|pin| drop(pin.take_if(|pin| !is_needed(pin.index))));
    }

    /// The index of the extent in which a record starts. It also works in a view.
    #[inline]
    pub fn extent_index(&self, record: PoolOffset) -> u32 {
        self.extents.index_of(record.byte_offset())
    }
}
