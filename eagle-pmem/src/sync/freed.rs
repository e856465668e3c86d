//! The state machine of a freed extent, from the death of its last record until it may be reused.
//!
//! An *extent* is the log's unit of allocation. A *commit* closes the changes since the previous
//! one as a batch, to be persisted. It reaches a *position*, a byte counter that every change of
//! the log increases.
//!
//! ```text
//!  AwaitWrite ─▶ ReleaseMemory ─▶ AwaitSync ─▶ (a run's body: AwaitRunHead) ─▶ InvalidateHeader
//!    ─▶ AwaitHeaderWrite ─▶ AwaitHeaderSync ─▶ (a run's head: AwaitRunBodies)
//!    ─▶ reusable
//! ```
//!
//! An extent whose own records are synced may release its memory during `AwaitWrite`. Otherwise
//! compaction that is faster than the disk would keep all its copies and their originals.
//!
//! Each step has a queue, so that a commit only has to look at the first extent of each.
//!
//! A *run* is several adjacent extents: a *head* with the header, and a *body* without one. So a
//! body extent is invalidated after the run's head, and the head is not reused until then.
//! Otherwise the body would for a while show no trace of having been used.

use std::{collections::VecDeque, ops::Range};

use crate::log::FirstDeath;
use crate::offset::LogPosition;

/// The step that a freed extent is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FreeStep {
    /// The records that superseded its own must be written, up to a position.
    AwaitWrite,
    /// Its memory must be released.
    ReleaseMemory,
    /// All of that must be synced, by a sync with a higher number.
    AwaitSync,
    /// A body extent: the header of its run's head must become durably invalid.
    AwaitRunHead,
    /// Its header must be invalidated.
    InvalidateHeader,
    /// The invalidation must be written, up to a position.
    AwaitHeaderWrite,
    /// The invalidation must be synced, by a sync with a higher number.
    AwaitHeaderSync,
    /// A durably invalid head: the bodies of its run must become so too.
    AwaitRunBodies,
}

const STEPS: usize = FreeStep::AwaitRunBodies as usize + 1;

/// A freed extent.
#[derive(Clone, Copy, Debug)]
struct FreedExtent {
    index: u32,
    /// For a body extent, the head of its run.
    run_head: Option<u32>,
    /// It decides how long tombstones are needed.
    first_death: FirstDeath,
    /// The log's position when it was freed.
    freed_at: LogPosition,
    /// The position or sync number that its step waits for; 0 if it waits for something else.
    until: u64,
    /// Its memory was released early.
    is_released: bool,
}

/// The freed extents that are not reusable yet.
#[derive(Debug, Default)]
pub(crate) struct FreedExtents {
    /// One queue per step.
    steps: [VecDeque<FreedExtent>; STEPS],
    /// The bytes already released of the first extent in [`FreeStep::ReleaseMemory`].
    partly_released_bytes: u64,
    /// How many extents have left [`FreeStep::AwaitWrite`], and by that count the numbers of those
    /// in it that may be released early.
    written_count: usize,
    releasable: VecDeque<usize>,
    /// How many in it are released.
    released_early: usize,
    /// Extents that stay resident during these steps, and afterwards.
    resident: Vec<u32>,
    /// Transactions are *stable* (durable on all shards) up to here; `None` if all are.
    pub(crate) transactions_stable_to: Option<LogPosition>,
}

impl FreedExtents {
    fn first(&self, step: FreeStep) -> Option<&FreedExtent> {
        self.steps[step as usize].front()
    }

    fn push(&mut self, step: FreeStep, until: u64, extent: FreedExtent) {
        self.steps[step as usize].push_back(FreedExtent { until, ..extent });
    }

    /// Pops the first extent of a step, if its condition is met.
    fn take_due(&mut self, step: FreeStep, is_due: impl Fn(u64) -> bool) -> Option<FreedExtent> {
        self.first(step).filter(|extent| is_due(extent.until))?;
        self.steps[step as usize].pop_front()
    }

    /// Queues a freed extent. `position` is beyond the records that superseded its own, and beyond
    /// every commit started so far.
    pub(crate) fn enqueue(
        &mut self,
        index: u32,
        run_head: Option<u32>,
        first_death: FirstDeath,
        position: LogPosition,
    ) {
        let extent = FreedExtent {
            index,
            run_head,
            first_death,
            freed_at: position,
            until: 0,
            is_released: false,
        };
        self.push(FreeStep::AwaitWrite, position.raw(), extent);
    }

    /// Notes that no write will read the memory of the extent that was queued last.
    pub(crate) fn allow_early_release(&mut self) {
        let waiting = self.steps[FreeStep::AwaitWrite as usize].len();
        self.releasable.push_back(self.written_count + waiting - 1);
    }

    /// The latest such extent, whose memory the caller releases.
    pub(crate) fn release_early(&mut self) -> Option<u32> {
        let at = self.releasable.pop_back()? - self.written_count;
        let extent = &mut self.steps[FreeStep::AwaitWrite as usize][at];
        extent.is_released = true;
        self.released_early += 1;
        Some(extent.index)
    }

    /// An extent that has all its pages, although no write will read them.
    pub(crate) fn with_spare_pages(&self) -> Option<u32> {
        let waiting = &self.steps[FreeStep::AwaitWrite as usize];
        let early = self.releasable.back().map(|number| waiting[number - self.written_count].index);
        self.resident.last().copied().or(early)
    }

    /// Notes that its pages are gone.
    pub(crate) fn take_spare_pages(&mut self) {
        if self.resident.pop().is_none() {
            self.release_early();
        }
    }

    /// Records that the commit up to `position` is written. `syncs` is the number of syncs started.
    pub(crate) fn on_written(&mut self, position: LogPosition, syncs: u64) {
        while let Some(extent) =
            self.take_due(FreeStep::AwaitWrite, |until| until <= position.raw())
        {
            if self.releasable.front() == Some(&self.written_count) {
                self.releasable.pop_front();
            }
            self.written_count += 1;
            if extent.is_released {
                self.released_early -= 1;
                self.push(FreeStep::AwaitSync, syncs, extent);
            } else {
                self.push(FreeStep::ReleaseMemory, 0, extent);
            }
        }
        while let Some(extent) =
            self.take_due(FreeStep::AwaitHeaderWrite, |until| until <= position.raw())
        {
            self.push(FreeStep::AwaitHeaderSync, syncs, extent);
        }
    }

    /// Records that the sync with this number has completed. Returns the extents that are reusable
    /// now.
    pub(crate) fn on_synced(&mut self, number: u64) -> Vec<u32> {
        while !self.waits_for_transactions()
            && let Some(extent) = self.take_due(FreeStep::AwaitSync, |until| until < number)
        {
            self.push(
                if extent.run_head.is_none() {
                    FreeStep::InvalidateHeader
                } else {
                    FreeStep::AwaitRunHead
                },
                0,
                extent,
            );
        }
        let mut reusable = Vec::new();
        while let Some(extent) = self.take_due(FreeStep::AwaitHeaderSync, |until| until < number) {
            if extent.run_head.is_none() && self.has_body_of(extent.index) {
                self.push(FreeStep::AwaitRunBodies, 0, extent);
            } else {
                reusable.push(extent.index);
            }
        }
        for body in std::mem::take(&mut self.steps[FreeStep::AwaitRunHead as usize]) {
            let is_next = self.steps[FreeStep::AwaitRunBodies as usize]
                .iter()
                .any(|head| body.run_head == Some(head.index));
            self.push(
                if is_next { FreeStep::InvalidateHeader } else { FreeStep::AwaitRunHead },
                0,
                body,
            );
        }
        for head in std::mem::take(&mut self.steps[FreeStep::AwaitRunBodies as usize]) {
            if self.has_body_of(head.index) {
                self.push(FreeStep::AwaitRunBodies, 0, head);
            } else {
                reusable.push(head.index);
            }
        }
        reusable
    }

    /// Whether a body of the run with this head is not reusable yet.
    fn has_body_of(&self, head: u32) -> bool {
        self.steps.iter().flatten().any(|extent| extent.run_head == Some(head))
    }

    /// The next range of memory to release: an extent and at most `bytes_max` of it. `syncs` is the
    /// number of syncs started.
    pub(crate) fn next_to_release(
        &mut self,
        extent_bytes: u64,
        bytes_max: u64,
        syncs: u64,
    ) -> Option<(u32, Range<u64>)> {
        let extent = *self.first(FreeStep::ReleaseMemory)?;
        let start = self.partly_released_bytes;
        self.partly_released_bytes = extent_bytes.min(start + bytes_max);
        let range = start..self.partly_released_bytes;
        if self.partly_released_bytes == extent_bytes {
            self.partly_released_bytes = 0;
            self.steps[FreeStep::ReleaseMemory as usize].pop_front();
            self.push(FreeStep::AwaitSync, syncs, extent);
        }
        Some((extent.index, range))
    }

    /// The next extent to release, unless its release has already started.
    pub(crate) fn next_unreleased(&self) -> Option<u32> {
        self.first(FreeStep::ReleaseMemory)
            .filter(|_| self.partly_released_bytes == 0)
            .map(|extent| extent.index)
    }

    /// Keeps that extent resident instead.
    pub(crate) fn keep_next_resident(&mut self, syncs: u64) {
        if let Some(extent) = self.take_due(FreeStep::ReleaseMemory, |_| true) {
            self.resident.push(extent.index);
            self.push(FreeStep::AwaitSync, syncs, extent);
        }
    }

    /// The number of extents that stay resident and are not reusable yet.
    pub(crate) fn resident(&self) -> usize {
        self.resident.len()
    }

    /// Whether an extent that is now reusable has stayed resident.
    pub(crate) fn take_resident(&mut self, index: u32) -> bool {
        let at = self.resident.iter().position(|resident| *resident == index);
        at.map(|at| self.resident.swap_remove(at)).is_some()
    }

    /// The extents whose headers must be invalidated, and whether each is a body, which first needs
    /// a header. `position` is beyond those writes.
    pub(crate) fn invalidate(
        &mut self,
        position: impl FnOnce() -> LogPosition,
    ) -> Vec<(u32, bool)> {
        if !self.has_headers_to_invalidate() {
            return Vec::new();
        }
        let (position, mut indices) = (position().raw(), Vec::new());
        while let Some(extent) = self.take_due(FreeStep::InvalidateHeader, |_| true) {
            indices.push((extent.index, extent.run_head.is_some()));
            self.push(FreeStep::AwaitHeaderWrite, position, extent);
        }
        indices
    }

    pub(crate) fn has_headers_to_invalidate(&self) -> bool {
        self.first(FreeStep::InvalidateHeader).is_some()
    }

    /// Whether no freed extent is waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.iter().all(VecDeque::is_empty)
    }

    /// Whether any extent is waiting for a sync.
    pub(crate) fn wants_sync(&self) -> bool {
        self.first(FreeStep::AwaitSync).is_some() && !self.waits_for_transactions()
            || self.first(FreeStep::AwaitHeaderSync).is_some()
    }

    /// Whether the first extent that could advance is waiting for transactions to become stable.
    pub(crate) fn waits_for_transactions(&self) -> bool {
        let first = self.first(FreeStep::AwaitSync);
        first.is_some_and(|extent| {
            self.transactions_stable_to.is_some_and(|position| position < extent.freed_at)
        })
    }

    /// The number of extents that wait behind it, including itself.
    pub(crate) fn unstable_count(&self) -> usize {
        let waiting = self.steps[FreeStep::AwaitSync as usize].len();
        if self.waits_for_transactions() { waiting } else { 0 }
    }

    /// The number of extents whose memory is not released yet.
    pub(crate) fn unreleased_count(&self) -> usize {
        self.steps[FreeStep::AwaitWrite as usize].len()
            + self.steps[FreeStep::ReleaseMemory as usize].len()
            - self.released_early
    }

    /// The bytes of those extents that are already released.
    pub(crate) const fn partly_released_bytes(&self) -> u64 {
        self.partly_released_bytes
    }

    /// The first deaths of the extents that recovery may still read.
    pub(crate) fn first_deaths(&self) -> impl Iterator<Item = FirstDeath> {
        let readable = self.steps[..FreeStep::AwaitRunBodies as usize].iter().flatten();
        readable.map(|extent| extent.first_death)
    }
}
