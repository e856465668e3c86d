//! Finds the entry of a record in the ordered index by its offset, so that compaction can move it
//! without reading the records whose rank keys tie with it.

use std::cmp::Ordering;

use eagle_pmem::PoolOffset;

use super::{NO_LEAF, RankTree, TreeNode, TreeProbe};

/// The place of an entry. Valid until the tree changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafPos {
    leaf: u32,
    index: usize,
}

impl RankTree {
    /// Searches the entries with this rank key, within `leaves_max` leaves.
    pub(crate) fn find_among_ties(
        &self,
        key: u64,
        offset: PoolOffset,
        leaves_max: usize,
    ) -> Option<LeafPos> {
        let mut leaf = self.leaf_of(TreeProbe { key, compare: &|_| Ordering::Greater });
        for _ in 0..leaves_max {
            if let Some(pos) = self.find_in_leaf(leaf, offset) {
                return Some(pos);
            }
            leaf = Some(self.leaves.get(leaf).next).filter(|next| *next != NO_LEAF)?;
        }
        None
    }

    /// Searches the leaf of a position. Only the first records of leaves are compared.
    pub(crate) fn find_by_probe(
        &self,
        probe: TreeProbe<'_>,
        offset: PoolOffset,
    ) -> Option<LeafPos> {
        self.find_in_leaf(self.leaf_of(probe), offset)
    }

    /// Updates the offset of an entry.
    pub(crate) fn set_offset(&mut self, pos: LeafPos, offset: PoolOffset) {
        let entry = &mut self.leaves.get_mut(pos.leaf).entries[pos.index];
        *entry = entry.with_offset(offset);
    }

    /// The leaf that covers a position.
    pub(super) fn leaf_of(&self, probe: TreeProbe<'_>) -> u32 {
        let mut node = &self.root;
        loop {
            match node {
                TreeNode::Leaf(leaf) => return *leaf,
                TreeNode::Branch(children) => {
                    node = &children[self.leaves.choose(children, probe)].node;
                }
            }
        }
    }

    fn find_in_leaf(&self, leaf: u32, offset: PoolOffset) -> Option<LeafPos> {
        let entries = &self.leaves.get(leaf).entries;
        let index = entries.iter().position(|entry| entry.offset() == offset)?;
        Some(LeafPos { leaf, index })
    }
}
