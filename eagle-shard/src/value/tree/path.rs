//! Finds the path to a position in the ordered index, for a change there.
//!
//! Among *ties*, entries with equal rank keys, each step of a search reads a record. But ties are
//! mostly changed next to an earlier change: the pending entries of a stream all tie, and are
//! added and removed in the order of their IDs. So the tree keeps the paths of its last changes
//! among ties as *fingers*, and tries these first. A finger is only a hint, and may be stale.

use std::cmp::Ordering;

use eagle_pmem::PoolOffset;

use super::{NO_LEAF, RankTree, TreeLeaf, TreeNode, TreeProbe, locate};

/// Levels of branches at most. Each multiplies the inserts that the next one needs by 16 or more.
const DEPTH_MAX: usize = 15;
/// Adding, delivering and acknowledging a stream entry changes about this many leaves.
const FINGERS_MAX: usize = 6;

/// The place of an entry, or of a new one. Valid until the tree changes.
///
/// From the highest byte down, it has the index of the child in each branch, and the lowest byte is
/// the index in the leaf. Copying an array would stall on the stores of its single bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TreePath(u128);

impl TreePath {
    /// The index of the child in the branch at this depth.
    #[inline]
    pub(super) fn child(self, depth: usize) -> usize {
        usize::from(self.0.to_be_bytes()[depth])
    }

    /// The indices of all children. Leaves are in the order of these.
    #[inline]
    pub(super) fn children(self) -> [u8; DEPTH_MAX + 1] {
        self.with_index(0).0.to_be_bytes()
    }

    /// The index in the leaf.
    #[inline]
    pub(super) fn index(self) -> usize {
        usize::from(self.0 as u8)
    }

    /// Extends a path that ends at this depth.
    #[inline]
    fn with_child(self, depth: usize, child: usize) -> Self {
        assert!(depth < DEPTH_MAX, "no tree is that deep");
        Self(self.0 | u128::from(child as u8) << (8 * (DEPTH_MAX - depth)))
    }

    #[inline]
    fn with_index(self, index: usize) -> Self {
        Self(self.0 & !0xFF | u128::from(index as u8))
    }
}

/// The path of a recent change, and its rank key.
pub(super) type TreeFinger = (TreePath, u64);

impl RankTree {
    /// The path to a position.
    pub(crate) fn find(&self, probe: TreeProbe<'_>) -> TreePath {
        let (path, leaf) = self.find_leaf(probe);
        path.with_index(probe.position(&self.leaves.get(leaf).entries))
    }

    /// The same for a position that is free. It may compare other records than [`Self::find`], so
    /// all must be in memory.
    pub(crate) fn find_gap(&mut self, probe: TreeProbe<'_>) -> TreePath {
        let after_finger = |tree: &Self, leaf: &TreeLeaf, index: usize| {
            let next_leaf = || (leaf.next != NO_LEAF).then(|| tree.leaves.get(leaf.next));
            let next = leaf.entries.get(index + 1).or_else(|| next_leaf()?.entries.first());
            let is_between = probe.order(*leaf.entries.get(index)?) == Ordering::Less
                && next.is_none_or(|next| probe.order(*next) == Ordering::Greater);
            is_between.then_some(index + 1)
        };
        self.find_with_fingers(probe, after_finger, |leaf| Some(probe.position(&leaf.entries)))
            .expect("each position has a gap")
    }

    /// The same for the entry with this offset. It compares no other records than [`Self::find`].
    pub(crate) fn find_entry(
        &mut self,
        probe: TreeProbe<'_>,
        offset: PoolOffset,
    ) -> Option<TreePath> {
        let index_in = |leaf: &TreeLeaf| leaf.index_of(offset);
        self.find_with_fingers(probe, |_, leaf, _| index_in(leaf), index_in)
    }

    /// `near_finger` looks for the position around an index of a leaf that may not have it, and
    /// `in_leaf` finds it in the leaf that does.
    #[inline]
    fn find_with_fingers(
        &mut self,
        probe: TreeProbe<'_>,
        near_finger: impl Fn(&Self, &TreeLeaf, usize) -> Option<usize>,
        in_leaf: impl FnOnce(&TreeLeaf) -> Option<usize>,
    ) -> Option<TreePath> {
        for at in 0..self.fingers.len() {
            let (path, key) = self.fingers[at];
            if key == probe.key
                && let Some(leaf) = self.leaf_at(&path)
                && let Some(index) = near_finger(self, self.leaves.get(leaf), path.index())
            {
                let path = path.with_index(index);
                self.fingers.copy_within(..at, 1);
                self.fingers[0] = (path, key);
                return Some(path);
            }
        }
        let (path, leaf) = self.find_leaf(probe);
        let leaf = self.leaves.get(leaf);
        let path = path.with_index(in_leaf(leaf)?);
        let starts_with_ties =
            leaf.entries.first_chunk().is_some_and(|[a, b]| [a.key, b.key] == [probe.key; 2]);
        if starts_with_ties {
            self.fingers.truncate(FINGERS_MAX - 1);
            self.fingers.insert(0, (path, probe.key));
        }
        Some(path)
    }

    /// The leaf that covers a position, and the path to its first entry.
    #[inline(always)]
    pub(super) fn find_leaf(&self, probe: TreeProbe<'_>) -> (TreePath, u32) {
        let (mut node, mut path, mut depth) = (&self.root, TreePath::default(), 0);
        loop {
            match node {
                TreeNode::Leaf(leaf) => return (path, *leaf),
                TreeNode::Branch(children) => {
                    let at = self.leaves.choose(children, &probe);
                    path = path.with_child(depth, at);
                    (node, depth) = (&children[at].node, depth + 1);
                }
            }
        }
    }

    /// The path to the entry that holds a rank, its leaf, and the item's index in the entry.
    #[inline]
    pub(super) fn find_rank(&self, mut rank: usize) -> (TreePath, u32, usize) {
        let (mut node, mut len) = (&self.root, self.len);
        let (mut path, mut depth) = (TreePath::default(), 0);
        loop {
            match node {
                TreeNode::Leaf(leaf) => {
                    let entries = &self.leaves.get(*leaf).entries;
                    let (at, within) = match len == entries.len() {
                        true => (rank, 0),
                        false => locate(entries, len, rank, |entry| entry.weight()),
                    };
                    return (path.with_index(at), *leaf, within);
                }
                TreeNode::Branch(children) => {
                    let (at, within) = locate(children, len, rank, |child| child.len);
                    path = path.with_child(depth, at);
                    (node, len, rank) = (&children[at].node, children[at].len, within);
                    depth += 1;
                }
            }
        }
    }

    /// The leaf at the end of a path. A stale path may have none.
    #[inline]
    pub(super) fn leaf_at(&self, path: &TreePath) -> Option<u32> {
        let children = path.children();
        let (mut node, mut steps) = (&self.root, children.iter());
        loop {
            match node {
                TreeNode::Leaf(leaf) => return Some(*leaf),
                TreeNode::Branch(children) => {
                    node = &children.get(usize::from(*steps.next()?))?.node;
                }
            }
        }
    }
}
