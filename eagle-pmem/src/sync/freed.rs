//! The state machine of a freed extent, from the death of its last record until it may be reused.
//!
//! ```text
//!  AwaitWrite ─▶ ReleaseMemory ─▶ AwaitSync ─▶ (a run's body: AwaitRunHead) ─▶ InvalidateHeader
//!    ─▶ AwaitHeaderWrite ─▶ AwaitHeaderSync ─▶ (a run's head: AwaitRunBodies)
//!    ─▶ reusable
//! ```
//!
//! Each step has a queue, so that a commit only has to look at the first extent of each.
//!
//! A *run* is several adjacent extents: a *head* with the header, and a *body* without one. So a
//! body extent is invalidated after the run's head, and the head is not reused until then.
//! Otherwise the body would for a while show no trace of having been used.

use std::{collections::VecDeque, ops::Range};

use crate::offset::LogPosition;

/// The step that a freed extent is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FreeStep {
    /// The records that superseded its own must be written, up to a position.
    Superseded,
    /// Its memory must be released.
    Releasing,
    /// All of that must be synced, by a sync with a higher number.
    Released,
    /// A body extent: the header of its run's head must become durably invalid.
    Body,
    /// Its header must be invalidated.
    Invalid,
    /// The invalidation must be written, up to a position.
    Invalidating,
    /// The invalidation must be synced, by a sync with a higher number.
    Invalidated,
    /// A durably invalid head: the bodies of its run must become so too.
    Head,
}

const STEPS: usize = FreeStep::Head as usize + 1;

/// A freed extent.
#[derive(Clone, Copy, Debug)]
struct FreedExtent {
    index: u32,
    /// For a body extent, the head of its run.
    body_of: Option<u32>,
    /// A lower bound on the log's version when any of its records died.
    first_death: u64,
    /// The log's position when it was freed.
    freed_at: LogPosition,
    /// The position or sync number that its step waits for; 0 if it waits for something else.
    until: u64,
}

/// The freed extents that are not reusable yet.
#[derive(Debug, Default)]
pub(crate) struct FreedExtents {
    /// One queue per step.
    steps: [VecDeque<FreedExtent>; STEPS],
    /// The bytes already released of the first extent in [`FreeStep::Releasing`].
    released: u64,
    /// Extents that stay resident during these steps, and afterwards.
    resident: Vec<u32>,
    /// Transactions are *stable* (durable on all shards) up to here; `None` if all are.
    pub(crate) stable_to: Option<LogPosition>,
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
    pub(crate) fn free(
        &mut self,
        index: u32,
        body_of: Option<u32>,
        first_death: u64,
        position: LogPosition,
    ) {
        let extent = FreedExtent { index, body_of, first_death, freed_at: position, until: 0 };
        self.push(FreeStep::Superseded, position.raw(), extent);
    }

    /// Records that the commit up to `position` is written. `syncs` is the number of syncs started.
    pub(crate) fn on_written(&mut self, position: LogPosition, syncs: u64) {
        while let Some(extent) =
            self.take_due(FreeStep::Superseded, |until| until <= position.raw())
        {
            self.push(FreeStep::Releasing, 0, extent);
        }
        while let Some(extent) =
            self.take_due(FreeStep::Invalidating, |until| until <= position.raw())
        {
            self.push(FreeStep::Invalidated, syncs, extent);
        }
    }

    /// Records that the sync with this number has completed. Returns the extents that are reusable
    /// now.
    pub(crate) fn on_synced(&mut self, number: u64) -> Vec<u32> {
        while !self.waits_for_transactions()
            && let Some(extent) = self.take_due(FreeStep::Released, |until| until < number)
        {
            self.push(
                if extent.body_of.is_none() { FreeStep::Invalid } else { FreeStep::Body },
                0,
                extent,
            );
        }
        let mut clean = Vec::new();
        while let Some(extent) = self.take_due(FreeStep::Invalidated, |until| until < number) {
            if extent.body_of.is_none() && self.has_body_of(extent.index) {
                self.push(FreeStep::Head, 0, extent);
            } else {
                clean.push(extent.index);
            }
        }
        for body in std::mem::take(&mut self.steps[FreeStep::Body as usize]) {
            let is_next = self.steps[FreeStep::Head as usize]
                .iter()
                .any(|head| body.body_of == Some(head.index));
            self.push(if is_next { FreeStep::Invalid } else { FreeStep::Body }, 0, body);
        }
        for head in std::mem::take(&mut self.steps[FreeStep::Head as usize]) {
            if self.has_body_of(head.index) {
                self.push(FreeStep::Head, 0, head);
            } else {
                clean.push(head.index);
            }
        }
        clean
    }

    /// Whether a body of the run with this head is not reusable yet.
    fn has_body_of(&self, head: u32) -> bool {
        self.steps.iter().flatten().any(|extent| extent.body_of == Some(head))
    }

    /// The next range of memory to release: an extent and at most `bytes_max` of it. `syncs` is the
    /// number of syncs started.
    pub(crate) fn next_to_release(
        &mut self,
        extent_bytes: u64,
        bytes_max: u64,
        syncs: u64,
    ) -> Option<(u32, Range<u64>)> {
        let extent = *self.first(FreeStep::Releasing)?;
        let start = self.released;
        self.released = extent_bytes.min(start + bytes_max);
        let range = start..self.released;
        if self.released == extent_bytes {
            self.released = 0;
            self.steps[FreeStep::Releasing as usize].pop_front();
            self.push(FreeStep::Released, syncs, extent);
        }
        Some((extent.index, range))
    }

    /// The next extent to release, unless its release has already started.
    pub(crate) fn next_unreleased(&self) -> Option<u32> {
        self.first(FreeStep::Releasing).filter(|_| self.released == 0).map(|extent| extent.index)
    }

    /// Keeps that extent resident instead.
    pub(crate) fn keep_next_resident(&mut self, syncs: u64) {
        if let Some(extent) = self.take_due(FreeStep::Releasing, |_| true) {
            self.resident.push(extent.index);
            self.push(FreeStep::Released, syncs, extent);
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
        if !self.has_to_invalidate() {
            return Vec::new();
        }
        let (position, mut indices) = (position().raw(), Vec::new());
        while let Some(extent) = self.take_due(FreeStep::Invalid, |_| true) {
            indices.push((extent.index, extent.body_of.is_some()));
            self.push(FreeStep::Invalidating, position, extent);
        }
        indices
    }

    pub(crate) fn has_to_invalidate(&self) -> bool {
        self.first(FreeStep::Invalid).is_some()
    }

    /// Whether no freed extent is waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.iter().all(VecDeque::is_empty)
    }

    /// Whether any extent is waiting for a sync.
    pub(crate) fn wants_sync(&self) -> bool {
        self.first(FreeStep::Released).is_some() && !self.waits_for_transactions()
            || self.first(FreeStep::Invalidated).is_some()
    }

    /// Whether the first extent that could advance is waiting for transactions to become stable.
    pub(crate) fn waits_for_transactions(&self) -> bool {
        let first = self.first(FreeStep::Released);
        first
            .is_some_and(|extent| self.stable_to.is_some_and(|position| position < extent.freed_at))
    }

    /// The number of extents whose memory is not released yet.
    pub(crate) fn unreleased(&self) -> usize {
        self.steps[FreeStep::Superseded as usize].len()
            + self.steps[FreeStep::Releasing as usize].len()
    }

    /// The bytes of those extents that are already released.
    pub(crate) const fn released(&self) -> u64 {
        self.released
    }

    /// The earliest `first_death` of the extents that recovery may still read.
    pub(crate) fn first_death(&self) -> u64 {
        let readable = self.steps[..FreeStep::Head as usize].iter().flatten();
        readable.map(|extent| extent.first_death).min().unwrap_or(u64::MAX)
    }
}
