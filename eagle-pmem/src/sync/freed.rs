//! The state machine of a freed extent, from the death of its last record until it may be reused.
//!
//! ```text
//!  Superseded ─▶ Releasing ─▶ Released ─┬────────▶ Invalid ─▶ Invalidating ─▶ Invalidated ─┬─▶ clean
//!       written      memory       synced│   ▲                      written          synced │     ▲
//!                                       └─▶ Body ◀─ ─ ─ ─ ─ ─ of its run ─ ─ ─ ─ ─ ─ ─ ─ ─ └▶ Head
//! ```
//!
//! Each step has a queue, so that a commit only has to look at the first extent of each.
//!
//! The body of a run has no header of its own. So a body extent is invalidated after the run's
//! head, and the head is not reused until then. Otherwise the body would for a while show no trace
//! of having been used.

use std::{collections::VecDeque, ops::Range};

use crate::offset::Position;

/// The step that a freed extent is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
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

const STEPS: usize = Step::Head as usize + 1;

/// A freed extent.
#[derive(Clone, Copy, Debug)]
struct Dying {
    index: u32,
    /// For a body extent, the head of its run.
    body_of: Option<u32>,
    /// A lower bound on the log's version when any of its records died.
    first_death: u64,
    /// The log's position when it was freed.
    freed_at: Position,
    /// The position or sync number that its step waits for; 0 if it waits for something else.
    until: u64,
}

/// The freed extents that are not clean yet.
#[derive(Debug, Default)]
pub(crate) struct Freed {
    /// One queue per step.
    steps: [VecDeque<Dying>; STEPS],
    /// The bytes already released of the first extent in [`Step::Releasing`].
    released: u64,
    /// Extents that stay resident while they are being cleaned, and afterwards.
    kept: Vec<u32>,
    /// Transactions are stable up to here; `None` if all are.
    pub(crate) stable_to: Option<Position>,
}

impl Freed {
    fn first(&self, step: Step) -> Option<&Dying> {
        self.steps[step as usize].front()
    }

    fn push(&mut self, step: Step, until: u64, dying: Dying) {
        self.steps[step as usize].push_back(Dying { until, ..dying });
    }

    /// Pops the first extent of a step, if its condition is met.
    fn take_due(&mut self, step: Step, has_come: impl Fn(u64) -> bool) -> Option<Dying> {
        self.first(step).filter(|dying| has_come(dying.until))?;
        self.steps[step as usize].pop_front()
    }

    /// Queues a freed extent. `position` is beyond the records that superseded its own, and beyond
    /// every commit started so far.
    pub(crate) fn free(
        &mut self,
        index: u32,
        body_of: Option<u32>,
        first_death: u64,
        position: Position,
    ) {
        let dying = Dying { index, body_of, first_death, freed_at: position, until: 0 };
        self.push(Step::Superseded, position.raw(), dying);
    }

    /// Records that the commit up to `position` is written. `syncs` is the number of syncs started.
    pub(crate) fn written(&mut self, position: Position, syncs: u64) {
        while let Some(dying) = self.take_due(Step::Superseded, |until| until <= position.raw()) {
            self.push(Step::Releasing, 0, dying);
        }
        while let Some(dying) = self.take_due(Step::Invalidating, |until| until <= position.raw()) {
            self.push(Step::Invalidated, syncs, dying);
        }
    }

    /// Records that the sync with this number has completed. Returns the extents that are clean
    /// now.
    pub(crate) fn synced(&mut self, number: u64) -> Vec<u32> {
        while !self.waits_for_transactions()
            && let Some(dying) = self.take_due(Step::Released, |until| until < number)
        {
            self.push(if dying.body_of.is_none() { Step::Invalid } else { Step::Body }, 0, dying);
        }
        let mut clean = Vec::new();
        while let Some(dying) = self.take_due(Step::Invalidated, |until| until < number) {
            if dying.body_of.is_none() && self.has_body_of(dying.index) {
                self.push(Step::Head, 0, dying);
            } else {
                clean.push(dying.index);
            }
        }
        for body in std::mem::take(&mut self.steps[Step::Body as usize]) {
            let is_next =
                self.steps[Step::Head as usize].iter().any(|head| body.body_of == Some(head.index));
            self.push(if is_next { Step::Invalid } else { Step::Body }, 0, body);
        }
        for head in std::mem::take(&mut self.steps[Step::Head as usize]) {
            if self.has_body_of(head.index) {
                self.push(Step::Head, 0, head);
            } else {
                clean.push(head.index);
            }
        }
        clean
    }

    /// Whether a body of the run with this head is not clean yet.
    fn has_body_of(&self, head: u32) -> bool {
        self.steps.iter().flatten().any(|dying| dying.body_of == Some(head))
    }

    /// The next range of memory to release: an extent and at most `bytes_max` of it. `syncs` is the
    /// number of syncs started.
    pub(crate) fn next_to_release(
        &mut self,
        extent_bytes: u64,
        bytes_max: u64,
        syncs: u64,
    ) -> Option<(u32, Range<u64>)> {
        let dying = *self.first(Step::Releasing)?;
        let start = self.released;
        self.released = extent_bytes.min(start + bytes_max);
        let range = start..self.released;
        if self.released == extent_bytes {
            self.released = 0;
            self.steps[Step::Releasing as usize].pop_front();
            self.push(Step::Released, syncs, dying);
        }
        Some((dying.index, range))
    }

    /// The next extent to release, unless its release has already started.
    pub(crate) fn next_whole(&self) -> Option<u32> {
        self.first(Step::Releasing).filter(|_| self.released == 0).map(|dying| dying.index)
    }

    /// Keeps that extent resident instead.
    pub(crate) fn keep_next(&mut self, syncs: u64) {
        if let Some(dying) = self.take_due(Step::Releasing, |_| true) {
            self.kept.push(dying.index);
            self.push(Step::Released, syncs, dying);
        }
    }

    /// The number of extents that stay resident and are not clean yet.
    pub(crate) fn kept(&self) -> usize {
        self.kept.len()
    }

    /// Whether an extent that is now clean has stayed resident.
    pub(crate) fn take_kept(&mut self, index: u32) -> bool {
        let at = self.kept.iter().position(|kept| *kept == index);
        at.map(|at| self.kept.swap_remove(at)).is_some()
    }

    /// The extents whose headers must be invalidated, and whether each is a body, which first needs
    /// a header. `position` is beyond those writes.
    pub(crate) fn invalidate(&mut self, position: impl FnOnce() -> Position) -> Vec<(u32, bool)> {
        if !self.has_to_invalidate() {
            return Vec::new();
        }
        let (position, mut indices) = (position().raw(), Vec::new());
        while let Some(dying) = self.take_due(Step::Invalid, |_| true) {
            indices.push((dying.index, dying.body_of.is_some()));
            self.push(Step::Invalidating, position, dying);
        }
        indices
    }

    pub(crate) fn has_to_invalidate(&self) -> bool {
        self.first(Step::Invalid).is_some()
    }

    /// Whether no freed extent is waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.iter().all(VecDeque::is_empty)
    }

    /// Whether any extent is waiting for a sync.
    pub(crate) fn wants_sync(&self) -> bool {
        self.first(Step::Released).is_some() && !self.waits_for_transactions()
            || self.first(Step::Invalidated).is_some()
    }

    /// Whether the first extent that could advance is waiting for transactions to become stable.
    pub(crate) fn waits_for_transactions(&self) -> bool {
        let first = self.first(Step::Released);
        first.is_some_and(|dying| self.stable_to.is_some_and(|position| position < dying.freed_at))
    }

    /// The number of extents whose memory is not released yet.
    pub(crate) fn unreleased(&self) -> usize {
        self.steps[Step::Superseded as usize].len() + self.steps[Step::Releasing as usize].len()
    }

    /// The bytes of those extents that are already released.
    pub(crate) const fn released(&self) -> u64 {
        self.released
    }

    /// The earliest `first_death` of the extents that recovery may still read.
    pub(crate) fn first_death(&self) -> u64 {
        let readable = self.steps[..Step::Head as usize].iter().flatten();
        readable.map(|dying| dying.first_death).min().unwrap_or(u64::MAX)
    }
}
