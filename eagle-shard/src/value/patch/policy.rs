//! The merge policy: which level a change is written to, and when the base is rewritten.
//!
//! A change takes a free level while there is one. Then it is merged with all the top levels that
//! have been merged equally often. With `k` levels, this writes none of the first `C(k + m, m) - 1`
//! changes more than `m` times. So 650 appends are written 11 times each with 3 levels, and less
//! than 3 times with 19.
//!
//! Each level slows reads, and copying a short change costs little. So the *depth* of a stack, its
//! maximum number of patches, follows the longest item or byte range that they have.
//!
//! ```text
//!  bit 31        26       21                  0
//!     ├─────────┼────────┼────────────────────┤
//!     │ depth 5 │ merges │ written 22         │    the state, which is a patch's first field
//!     └─────────┴────────┴────────────────────┘
//! ```
//!
//! From: Mathieu et al., "Bigtable Merge Compaction", 2015.

use eagle_pmem::layout::record_bytes_max;

use super::{LEVELS, LINK_BYTES, PatchStack};

/// The depth for short changes.
pub(super) const DEPTH_MIN: usize = 3;
/// The length up to which a change is short, and the further bytes that allow one more level.
const SHORT_CHANGE_BYTES: usize = 20;
const CHANGE_BYTES_PER_LEVEL: usize = 4;
/// A further level also needs so many bytes of the value, since it takes about 45 bytes of memory.
const VALUE_BYTES_PER_LEVEL: usize = 512;

/// A patch up to this size is rewritten with the next change: another record would save nothing.
const SMALL_PATCH_BYTES_MAX: usize = 48;
/// The same for a patch that is not committed yet, so that its successor can take its place.
const REPLACED_PATCH_BYTES_MAX: usize = 512;

const MERGES_SHIFT: u32 = 22;
const DEPTH_SHIFT: u32 = MERGES_SHIFT + 5;
const WRITTEN_MAX: usize = (1 << MERGES_SHIFT) - 1;
const MERGES_MAX: usize = (1 << (DEPTH_SHIFT - MERGES_SHIFT)) - 1;

const _: () = assert!(LEVELS - DEPTH_MIN <= 1 << (u32::BITS - DEPTH_SHIFT));

/// What the policy stores in a patch.
#[derive(Clone, Copy, Default)]
pub(super) struct MergeState {
    /// The total size of the patch records since the base.
    written: usize,
    /// How often the patch's oldest change was merged.
    merges: usize,
    /// The depth of the stack, less [`DEPTH_MIN`].
    extra_depth: usize,
}

impl MergeState {
    /// Raises the depth for an item or byte range of this length.
    #[inline]
    pub(super) fn add_change(&mut self, len: usize) {
        let extra = len.saturating_sub(SHORT_CHANGE_BYTES) / CHANGE_BYTES_PER_LEVEL;
        self.extra_depth = self.extra_depth.max(extra).min(LEVELS - 1 - DEPTH_MIN);
    }

    /// Whether the stack has a change that is not short.
    pub(super) const fn is_deep(self) -> bool {
        self.extra_depth > 0
    }

    /// The memory that patches may add to a value of `len` bytes. The rewrites of the base then
    /// cost two bytes for each overwritten one, or four if the changes are short.
    pub(super) const fn overhead_bytes_max(self, len: usize) -> usize {
        if self.is_deep() { len / 2 } else { len / 4 }
    }
}

/// The place of a new patch in its stack.
#[derive(Clone, Copy, Default)]
pub(super) struct PatchSlot {
    pub(super) level: usize,
    pub(super) state: MergeState,
    pub(super) link: u32,
}

impl PatchSlot {
    /// Completes a patch for this place, as the value of its record.
    pub(super) fn finish(self, patch: &mut Vec<u8>) {
        let MergeState { written, merges, extra_depth } = self.state;
        let state = WRITTEN_MAX.min(written + patch_cost(patch.len()))
            | MERGES_MAX.min(merges) << MERGES_SHIFT
            | extra_depth << DEPTH_SHIFT;
        patch[..LINK_BYTES].copy_from_slice(&(state as u32).to_le_bytes());
        if self.level > 1 {
            patch.extend_from_slice(&self.link.to_le_bytes());
        }
    }
}

impl PatchStack<'_> {
    /// The state of a level. A base has the default one.
    #[inline]
    pub(super) fn state(&self, level: usize) -> MergeState {
        let bits = self.link_to(level) as usize;
        MergeState {
            written: bits & WRITTEN_MAX,
            merges: bits >> MERGES_SHIFT & MERGES_MAX,
            extra_depth: bits >> DEPTH_SHIFT,
        }
    }

    /// Where the next change of a value of `len` bytes goes. `None` if the base is due, at the
    /// latest when the patches have cost a multiple of its rewrite.
    pub(super) fn next_slot(
        &self,
        len: usize,
        depth_max: usize,
        can_replace: bool,
    ) -> Option<PatchSlot> {
        let (mut level, mut state) = (self.top, self.state(self.top));
        let depth = depth_max.min(DEPTH_MIN + state.extra_depth.min(len / VALUE_BYTES_PER_LEVEL));
        if state.written >= WRITTEN_MAX.min(depth.min(DEPTH_MIN) * len * 3 / 2) {
            return None;
        }
        let top_bytes = self.levels[level].len();
        let small = if can_replace { REPLACED_PATCH_BYTES_MAX } else { SMALL_PATCH_BYTES_MAX };
        let is_top_small = (1..=depth).contains(&level) && top_bytes <= small;
        if !is_top_small && level < depth {
            (level, state.merges) = (level + 1, 0);
        } else if !is_top_small {
            while level > depth || level > 1 && self.state(level - 1).merges <= state.merges {
                level -= 1;
            }
            state.merges += 1;
            // So close to their size limit, a merge of all patches would not pay off.
            let is_nearly_full =
                || self.bytes_from(0) > len + state.overhead_bytes_max(len) * 2 / 3;
            if level == 1 && state.is_deep() && is_nearly_full() {
                return None;
            }
        }
        if can_replace && level == self.top {
            state.written = state.written.saturating_sub(patch_cost(top_bytes));
        }
        Some(PatchSlot { level, state, link: self.link_to(level - 1) })
    }
}

/// What a patch of this length adds to `written`.
const fn patch_cost(len: usize) -> usize {
    record_bytes_max(0, len + LINK_BYTES)
}
