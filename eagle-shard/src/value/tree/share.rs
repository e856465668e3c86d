//! A read-only copy of an ordered index, for a command on another thread.

use super::{LeafArena, RankTree, TreeLeaf};

impl RankTree {
    /// A tree that shares the entries of each leaf, until this one changes them.
    pub(crate) fn share(&mut self) -> Self {
        let share = |leaf: &mut TreeLeaf| TreeLeaf { entries: leaf.entries.share(), ..*leaf };
        let (all, capacity) =
            (self.leaves.all.iter_mut().map(share).collect(), self.leaves.capacity);
        let leaves = LeafArena { all, capacity, ..LeafArena::default() };
        Self { leaves, root: self.root.clone(), len: self.len, ..Self::new() }
    }
}
