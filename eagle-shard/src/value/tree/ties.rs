//! Tells which records a series of changes to the B+tree may compare, so that they can be fetched
//! from disk first.
//!
//! A search reads the records of the *ties* that it meets: entries with the rank key of its probe.
//! For one search these are known exactly, by running it. But a change shifts entries, and with
//! them the pivots of the searches that follow. Those may then meet any tie in a leaf that changes.
//! If a leaf may be split or merged, they may also meet the ties among its neighbours, and among
//! the first entries of the children of the branches above it.

use eagle_pmem::PoolOffset;

use super::{
    LEAF_MAX, MERGED_LEN_MAX, NO_LEAF, RankTree, TreeChild, TreeEntry, TreeLeaf, TreeNode,
    TreePath, TreeProbe,
};

/// What is done at a position in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TreeOperation {
    /// A search, or a change of an entry's offset or weight.
    Search,
    Insert,
    Remove,
}

/// An operation with its position in the tree before any change.
pub(crate) struct TracedOperation {
    operation: TreeOperation,
    key: u64,
    path: TreePath,
    leaf: u32,
}

fn count(operations: &[TracedOperation], kind: TreeOperation) -> usize {
    operations.iter().filter(|traced| traced.operation == kind).count()
}

/// Passes the ties of some rank keys to `emit`.
struct TieVisitor<'a> {
    tree: &'a RankTree,
    /// Sorted.
    keys: Vec<u64>,
    has_inserts: bool,
    emit: &'a mut dyn FnMut(PoolOffset),
}

impl RankTree {
    /// Searches for a position as the operation would, and so compares the same records.
    pub(crate) fn trace(&self, operation: TreeOperation, probe: TreeProbe<'_>) -> TracedOperation {
        let path = self.find(probe);
        let leaf = self.leaf_at(&path).expect("the path is current");
        TracedOperation { operation, key: probe.key, path, leaf }
    }

    /// Visits the records that operations may compare if they run in this order, besides those that
    /// their traces have compared.
    pub(crate) fn visit_ties(
        &self,
        mut operations: Vec<TracedOperation>,
        emit: &mut dyn FnMut(PoolOffset),
    ) {
        let earlier = operations.split_last().map_or(&[][..], |(_, earlier)| earlier);
        if count(earlier, TreeOperation::Search) == earlier.len() {
            return;
        }
        let mut keys: Vec<u64> = operations.iter().map(|traced| traced.key).collect();
        keys.sort_unstable();
        keys.dedup();
        operations.sort_unstable_by_key(|traced| traced.path.children());
        let removals = count(&operations, TreeOperation::Remove);
        let by_leaf = || operations.chunk_by(|a, b| a.leaf == b.leaf);
        let has_inserts = count(&operations, TreeOperation::Insert) > 0;
        let mut visitor = TieVisitor { tree: self, keys, has_inserts, emit };
        if by_leaf().any(|group| self.may_restructure(group, removals)) {
            return visitor.visit_subtree(&self.root, &operations, 0);
        }
        for group in by_leaf() {
            let entries = &self.leaves.get(group[0].leaf).entries;
            match group {
                _ if count(group, TreeOperation::Search) == group.len() => {}
                // The entry before a removed one may become the last of its rank key.
                [only] => {
                    let index = only.path.index();
                    visitor.visit(&entries[index.saturating_sub(1)..index]);
                }
                _ => visitor.visit(entries),
            }
        }
    }

    /// Whether the operations in one leaf may split or merge it, or change its first entry.
    /// `removals` is their number in all leaves.
    fn may_restructure(&self, group: &[TracedOperation], removals: usize) -> bool {
        let TreeLeaf { entries, prev, next, .. } = self.leaves.get(group[0].leaf);
        let may_merge = |other: &u32| {
            *other != NO_LEAF
                && entries.len() + self.leaves.get(*other).entries.len()
                    <= MERGED_LEN_MAX + removals
        };
        let changes_first = |traced: &TracedOperation| {
            traced.operation != TreeOperation::Search && traced.path.index() == 0
        };
        entries.len() + count(group, TreeOperation::Insert) > LEAF_MAX
            || group.iter().any(changes_first)
            || count(group, TreeOperation::Remove) > 0 && (may_merge(prev) || may_merge(next))
    }
}

impl TieVisitor<'_> {
    fn visit(&mut self, entries: &[TreeEntry]) {
        for entry in entries {
            if self.keys.binary_search(&entry.key).is_ok() {
                (self.emit)(entry.offset());
            }
        }
    }

    fn visit_first_entries(&mut self, children: &[TreeChild]) {
        for child in children {
            if self.keys.binary_search(&child.first).is_ok() {
                (self.emit)(self.tree.leaves.first_of(&child.node).offset());
            }
        }
    }

    /// Visits the ties on the paths of the operations below a node, and next to those paths.
    fn visit_subtree(&mut self, node: &TreeNode, operations: &[TracedOperation], depth: usize) {
        let children = match node {
            TreeNode::Leaf(leaf) => return self.visit_leaf(*leaf, operations),
            TreeNode::Branch(children) => children,
        };
        self.visit_first_entries(children);
        for group in operations.chunk_by(|a, b| a.path.child(depth) == b.path.child(depth)) {
            let at = group[0].path.child(depth);
            let (child, before, after) = (&children[at].node, &children[..at], &children[at + 1..]);
            self.visit_subtree(child, group, depth + 1);
            before.last().into_iter().for_each(|left| self.visit_edge(&left.node, true));
            after.first().into_iter().for_each(|right| self.visit_edge(&right.node, false));
            let removals = count(group, TreeOperation::Remove);
            if let TreeNode::Branch(own) = child
                && removals > 0
            {
                let left = own.len().saturating_sub(removals);
                self.visit_merged_branches(before.iter().rev(), left);
                self.visit_merged_branches(after.iter(), left);
            }
        }
    }

    /// Visits the siblings on one side of a branch of `len` children that it may be merged with.
    fn visit_merged_branches<'t>(
        &mut self,
        siblings: impl Iterator<Item = &'t TreeChild>,
        mut len: usize,
    ) {
        for sibling in siblings {
            let TreeNode::Branch(children) = &sibling.node else { return };
            len += children.len();
            if len > MERGED_LEN_MAX {
                return;
            }
            self.visit_first_entries(children);
        }
    }

    /// Visits a leaf, and the neighbours that it may be merged with or leave its inserts to.
    fn visit_leaf(&mut self, leaf: u32, operations: &[TracedOperation]) {
        let (leaves, removals) = (&self.tree.leaves, count(operations, TreeOperation::Remove));
        let own = leaves.get(leaf);
        self.visit(&own.entries);
        if removals == 0 {
            return;
        }
        // Once its first entry is gone, a position before the second belongs to the previous leaf.
        if self.has_inserts && operations.iter().any(|traced| traced.path.index() == 0) {
            let other = if own.prev == NO_LEAF { own.next } else { own.prev };
            if other != NO_LEAF {
                self.visit(&leaves.get(other).entries);
            }
        }
        // A part of a split leaf may be of any size.
        let may_split = own.entries.len() + count(operations, TreeOperation::Insert) > LEAF_MAX;
        let len_min = if may_split { 0 } else { own.entries.len().saturating_sub(removals) };
        let sides: [fn(&TreeLeaf) -> u32; 2] = [|leaf| leaf.prev, |leaf| leaf.next];
        for neighbour in sides {
            let (mut at, mut len) = (neighbour(own), len_min);
            while at != NO_LEAF && len + leaves.get(at).entries.len() <= MERGED_LEN_MAX {
                self.visit(&leaves.get(at).entries);
                (at, len) = (neighbour(leaves.get(at)), len + leaves.get(at).entries.len());
            }
        }
    }

    /// Visits what a search for a position at one end of a node compares. It may end there when the
    /// first entry of the adjacent node is gone. A search tries both ends of each node first.
    fn visit_edge(&mut self, mut node: &TreeNode, is_last: bool) {
        loop {
            match node {
                TreeNode::Branch(children) => {
                    let last = children.len() - 1;
                    self.visit_first_entries(&children[..children.len().min(2)]);
                    self.visit_first_entries(&children[last..]);
                    node = &children[if is_last { last } else { 0 }].node;
                }
                TreeNode::Leaf(leaf) => {
                    let entries = &self.tree.leaves.get(*leaf).entries;
                    self.visit(&entries[..1]);
                    return self.visit(&entries[entries.len() - 1..]);
                }
            }
        }
    }
}
