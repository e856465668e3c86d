//! The ordered index of a collection: a B+tree that counts the items in each branch, to find an
//! item by rank and a rank by item.
//!
//! ```text
//!            branch: first key, count ─┬─ ...
//!                                      │
//!  leaf ◀──▶ leaf ◀──▶ leaf ◀──▶ leaf ◀┘      64 entries of rank key and offset each
//! ```
//!
//! An entry points at a record. Its *weight* is the number of items in the record: more than one
//! for a record that packs several list items or stream entries ([`super::node`]).
//!
//! Entries are compared by their *rank keys*, 64 bits that sort as the items do ([`super::order`]);
//! their records are read only on a tie. Leaves are stored in one vector and doubly linked.
//!
//! Invariants: entries are sorted, no leaf or branch is empty, and neighbours that together fill at
//! most three quarters of one are merged.

use std::{cmp::Ordering, ops::Range};

use eagle_pmem::{PoolOffset, prefetch_slice};

use crate::offload::SharedVec;

mod image;
mod path;
mod relocate;
mod share;
mod ties;

pub(crate) use image::TreeImageLoader;
use image::TreeImageWriter;
use path::{TreeFinger, TreePath};
pub(crate) use relocate::LeafPos;
pub(crate) use ties::{TracedOperation, TreeOperation};

/// Entries of a leaf, at most.
const LEAF_MAX: usize = 64;
/// Children of a branch, at most.
const BRANCH_MAX: usize = 64;
/// Neighbours with at most this many entries or children together are merged.
const MERGED_LEN_MAX: usize = 48;
/// Entries per leaf, and children per branch, in a bulk-loaded tree.
const BULK_LOAD_FILL: usize = 56;
/// No leaf.
const NO_LEAF: u32 = u32::MAX;

/// The tree's entry for an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TreeEntry {
    /// Its rank key.
    pub(crate) key: u64,
    /// The offset of its record, and its weight minus 1 in the higher bits.
    offset_and_weight: u64,
}

impl TreeEntry {
    /// An entry of weight 1.
    #[inline]
    pub(crate) const fn new(key: u64, offset: PoolOffset) -> Self {
        Self { key, offset_and_weight: offset.raw() }
    }

    /// The offset of its record.
    #[inline]
    pub(crate) const fn offset(self) -> PoolOffset {
        PoolOffset::from_raw(self.offset_and_weight & ((1 << PoolOffset::BITS) - 1))
    }

    /// Its number of items, at least 1.
    #[inline]
    pub(crate) const fn weight(self) -> usize {
        (self.offset_and_weight >> PoolOffset::BITS) as usize + 1
    }

    /// The same element with another weight.
    #[inline]
    pub(crate) const fn with_weight(self, weight: usize) -> Self {
        Self {
            key: self.key,
            offset_and_weight: self.offset().raw() | (weight as u64 - 1) << PoolOffset::BITS,
        }
    }

    /// The same entry with another log offset.
    const fn with_offset(self, offset: PoolOffset) -> Self {
        Self::new(self.key, offset).with_weight(self.weight())
    }
}

/// The total weight of entries.
fn weight_of(entries: &[TreeEntry]) -> usize {
    entries.iter().map(|entry| entry.weight()).sum()
}

/// A search key for a position in the order.
#[derive(Clone, Copy)]
pub(crate) struct TreeProbe<'f> {
    /// The rank key.
    pub(crate) key: u64,
    /// Compares a record that has the same rank key with the position.
    pub(crate) compare: &'f dyn Fn(PoolOffset) -> Ordering,
}

impl TreeProbe<'_> {
    #[inline]
    fn order(self, entry: TreeEntry) -> Ordering {
        entry.key.cmp(&self.key).then_with(|| (self.compare)(entry.offset()))
    }

    /// The number of a leaf's entries that are before the position.
    #[inline]
    fn position(self, entries: &[TreeEntry]) -> usize {
        partition_point(entries, |entry| self.order(*entry) == Ordering::Less)
    }
}

/// Like the method of slices, but it tries both ends first. Lists, streams and queues change there,
/// and their rank keys often tie, so that each step of a binary search reads a record.
#[inline]
fn partition_point<T>(items: &[T], is_before: impl Fn(&T) -> bool) -> usize {
    match items {
        [.., last] if is_before(last) => items.len(),
        [first, middle @ .., _] if is_before(first) => 1 + middle.partition_point(is_before),
        _ => 0,
    }
}

/// Finds the item of this rank among parts that have `len` items in total, from the nearer end.
/// Returns the index of its part, and its rank there.
#[inline]
fn locate<T>(parts: &[T], len: usize, rank: usize, len_of: impl Fn(&T) -> usize) -> (usize, usize) {
    if rank < len / 2 {
        let (mut at, mut rank) = (0, rank);
        while rank >= len_of(&parts[at]) {
            rank -= len_of(&parts[at]);
            at += 1;
        }
        return (at, rank);
    }
    let (mut at, mut start) = (parts.len(), len);
    while start > rank {
        at -= 1;
        start -= len_of(&parts[at]);
    }
    (at, rank - start)
}

/// A run of consecutive entries.
struct TreeLeaf {
    entries: SharedVec<TreeEntry>,
    prev: u32,
    next: u32,
    /// The last *checkpoint* (saved copy of the index) that has written it, or that started before
    /// it existed.
    last_checkpoint: u32,
}

impl TreeLeaf {
    fn index_of(&self, offset: PoolOffset) -> Option<usize> {
        self.entries.iter().position(|entry| entry.offset() == offset)
    }
}

/// A leaf or branch, with its parent's summary of it.
#[derive(Clone)]
struct TreeChild {
    /// The rank key of its first entry.
    first: u64,
    /// Its number of items.
    len: usize,
    node: TreeNode,
}

#[derive(Clone)]
enum TreeNode {
    Leaf(u32),
    Branch(Vec<TreeChild>),
}

/// The leaves, and a free list of unused indices.
#[derive(Default)]
struct LeafArena {
    all: Vec<TreeLeaf>,
    free: Vec<u32>,
    /// The total capacity of the leaves, in entries.
    capacity: usize,
    /// The checkpoint copy (*image*) in progress.
    image_writer: Option<Box<TreeImageWriter>>,
}

/// A B+tree with rank counts.
pub(crate) struct RankTree {
    leaves: LeafArena,
    root: TreeNode,
    len: usize,
    /// The most recent first.
    fingers: Vec<TreeFinger>,
}

impl LeafArena {
    fn get(&self, leaf: u32) -> &TreeLeaf {
        &self.all[leaf as usize]
    }

    fn get_mut(&mut self, leaf: u32) -> &mut TreeLeaf {
        self.save_image_before_change(leaf as usize);
        &mut self.all[leaf as usize]
    }

    /// Adds a leaf after another, or the first one.
    fn add(&mut self, prev: u32, entries: Vec<TreeEntry>) -> u32 {
        self.capacity += entries.capacity();
        let right = if prev == NO_LEAF { NO_LEAF } else { self.get(prev).next };
        let leaf = TreeLeaf {
            entries: entries.into(),
            prev,
            next: right,
            last_checkpoint: self.current_checkpoint(),
        };
        let new = if let Some(free) = self.free.pop() {
            // The old leaf was written to the image before it was removed.
            self.all[free as usize] = leaf;
            free
        } else {
            self.all.push(leaf);
            u32::try_from(self.all.len() - 1).expect("a pool has room for fewer elements")
        };
        if prev != NO_LEAF {
            self.get_mut(prev).next = new;
        }
        if right != NO_LEAF {
            self.get_mut(right).prev = new;
        }
        new
    }

    /// Removes a leaf, and returns its entries.
    fn remove(&mut self, leaf: u32) -> Vec<TreeEntry> {
        let TreeLeaf { prev, next: right, .. } = *self.get(leaf);
        if prev != NO_LEAF {
            self.get_mut(prev).next = right;
        }
        if right != NO_LEAF {
            self.get_mut(right).prev = prev;
        }
        self.free.push(leaf);
        let entries = std::mem::take(&mut *self.get_mut(leaf).entries);
        self.capacity -= entries.capacity();
        entries
    }

    /// Inserts an entry into a leaf. A full leaf is split, and the new right leaf is returned.
    fn insert(&mut self, leaf: u32, at: usize, entry: TreeEntry) -> Option<TreeChild> {
        self.save_image_before_change(leaf as usize);
        let this = &mut self.all[leaf as usize];
        if this.entries.len() < LEAF_MAX {
            let capacity = this.entries.capacity();
            if this.entries.len() == capacity {
                this.entries.reserve_exact(capacity.max(4).min(LEAF_MAX - capacity));
            }
            this.entries.insert(at, entry);
            self.capacity += this.entries.capacity() - capacity;
            return None;
        }
        // Sequential inserts at either end leave full leaves.
        let right = if at == LEAF_MAX && this.next == NO_LEAF {
            vec![entry]
        } else if at == 0 && this.prev == NO_LEAF {
            self.capacity = self.capacity + 1 - this.entries.capacity();
            std::mem::replace(&mut *this.entries, vec![entry])
        } else if at <= LEAF_MAX / 2 {
            // Only the half that gets the entry has spare capacity, as more are likely to follow.
            let right = this.entries.split_off(LEAF_MAX / 2);
            this.entries.insert(at, entry);
            right
        } else {
            let left: Vec<_> = this.entries.drain(..LEAF_MAX / 2).collect();
            this.entries.insert(at - LEAF_MAX / 2, entry);
            self.capacity = self.capacity + left.capacity() - this.entries.capacity();
            std::mem::replace(&mut *this.entries, left)
        };
        let (first, len) = (right[0].key, weight_of(&right));
        Some(TreeChild { first, len, node: TreeNode::Leaf(self.add(leaf, right)) })
    }

    /// The first entry of a node.
    fn first_of(&self, mut node: &TreeNode) -> TreeEntry {
        loop {
            match node {
                TreeNode::Leaf(leaf) => return self.get(*leaf).entries[0],
                TreeNode::Branch(children) => node = &children[0].node,
            }
        }
    }

    /// The child that covers a position: the last one that does not start after it.
    fn choose(&self, children: &[TreeChild], probe: &TreeProbe<'_>) -> usize {
        let is_before = |child: &TreeChild| match child.first.cmp(&probe.key) {
            Ordering::Equal => probe.order(self.first_of(&child.node)) != Ordering::Greater,
            order => order == Ordering::Less,
        };
        partition_point(&children[1..], is_before)
    }
}

impl RankTree {
    /// An empty tree.
    pub(crate) fn new() -> Self {
        let mut leaves = LeafArena::default();
        let leaf = leaves.add(NO_LEAF, Vec::new());
        Self { leaves, root: TreeNode::Leaf(leaf), len: 0, fingers: Vec::new() }
    }

    /// Bulk-loads a tree from sorted entries.
    pub(crate) fn from_sorted(entries: &[TreeEntry]) -> Self {
        if entries.is_empty() {
            return Self::new();
        }
        let mut leaves = LeafArena::default();
        let (mut last, mut level) = (NO_LEAF, Vec::new());
        for part in entries.chunks(BULK_LOAD_FILL) {
            last = leaves.add(last, part.to_vec());
            level.push(TreeChild {
                first: part[0].key,
                len: weight_of(part),
                node: TreeNode::Leaf(last),
            });
        }
        while level.len() > 1 {
            let mut children = level.into_iter().peekable();
            level = Vec::new();
            while children.peek().is_some() {
                let branch: Vec<TreeChild> = children.by_ref().take(BULK_LOAD_FILL).collect();
                let len = branch.iter().map(|child| child.len).sum();
                level.push(TreeChild {
                    first: branch[0].first,
                    len,
                    node: TreeNode::Branch(branch),
                });
            }
        }
        let root = level.pop().expect("there are entries");
        Self { leaves, root: root.node, len: root.len, fingers: Vec::new() }
    }

    /// The number of items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Frees up to `leaves` leaves of a tree that is being dropped. Returns how many it freed.
    pub(crate) fn free(&mut self, leaves: usize) -> usize {
        let rest = self.leaves.all.len().saturating_sub(leaves);
        (rest..self.leaves.all.len()).for_each(|leaf| self.leaves.save_image_before_change(leaf));
        self.leaves
            .all
            .drain(rest..)
            .map(|leaf| self.leaves.capacity -= leaf.entries.capacity())
            .count()
    }

    /// Its memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        // Branches are few, so count one child per leaf.
        let leaf = size_of::<TreeLeaf>() + size_of::<TreeChild>();
        size_of::<Self>()
            + self.leaves.capacity * size_of::<TreeEntry>()
            + self.leaves.all.len() * leaf
            + self.fingers.capacity() * size_of::<TreeFinger>()
    }

    /// Inserts an entry at the path to its position, which must be free.
    pub(crate) fn insert(&mut self, path: TreePath, entry: TreeEntry) {
        let place = (&path.children()[..], path.index());
        if let Some(right) = insert(&mut self.leaves, &mut self.root, place, entry) {
            let left = std::mem::replace(&mut self.root, TreeNode::Branch(Vec::with_capacity(4)));
            let first = self.leaves.first_of(&left).key;
            let left = TreeChild { first, len: self.len + entry.weight() - right.len, node: left };
            self.root = TreeNode::Branch(vec![left, right]);
        }
        self.len += entry.weight();
    }

    /// Removes an entry.
    pub(crate) fn remove(&mut self, path: TreePath) {
        self.remove_in_leaf(path, 1);
    }

    /// Removes the entries of these ranks, each of weight 1. Reads no record.
    ///
    /// # Panics
    /// If the ranks are out of bounds.
    pub(crate) fn remove_ranks(&mut self, mut ranks: Range<usize>) {
        while !ranks.is_empty() {
            assert!(ranks.end <= self.len, "the ranks are those of items");
            ranks.end -= self.remove_in_leaf(self.find_rank(ranks.start).0, ranks.len());
        }
    }

    /// Removes up to `count` entries of one leaf, and returns their total weight.
    fn remove_in_leaf(&mut self, path: TreePath, count: usize) -> usize {
        let place = (&path.children()[..], path.index());
        let removed = remove(&mut self.leaves, &mut self.root, place, count);
        self.len -= removed;
        while let TreeNode::Branch(children) = &mut self.root
            && children.len() == 1
        {
            self.root = children.pop().expect("one").node;
        }
        removed
    }

    /// Updates the offset of an entry.
    pub(crate) fn on_moved(&mut self, path: TreePath, offset: PoolOffset) {
        let leaf = self.leaf_at(&path).expect("the path is current");
        self.set_offset(LeafPos { leaf, index: path.index() }, offset);
    }

    /// Sets the weight of the entry at a position.
    ///
    /// # Panics
    /// If there is none.
    pub(crate) fn set_weight(&mut self, probe: TreeProbe<'_>, weight: usize) {
        let before =
            self.search(probe).1.map_or(0, |(leaf, at)| self.leaves.get(leaf).entries[at].weight());
        self.change_weight(probe, |len| len + weight - before);
    }

    /// Reduces the weight of the entry at a position, but not to 0.
    ///
    /// # Panics
    /// If there is none.
    pub(crate) fn reduce_weight(&mut self, probe: TreeProbe<'_>, items: usize) {
        self.change_weight(probe, |len| len - items);
    }

    fn change_weight(&mut self, probe: TreeProbe<'_>, change: impl Fn(usize) -> usize) {
        self.len = change(self.len);
        let mut node = &mut self.root;
        while let TreeNode::Branch(children) = node {
            let child = self.leaves.choose(children, &probe);
            children[child].len = change(children[child].len);
            node = &mut children[child].node;
        }
        let TreeNode::Leaf(leaf) = *node else { unreachable!("the loop ends at a leaf") };
        let entries = &mut self.leaves.get_mut(leaf).entries;
        let at = probe.position(entries);
        entries[at] = entries[at].with_weight(change(entries[at].weight()));
    }

    /// The number of items before a position.
    pub(crate) fn rank(&self, probe: TreeProbe<'_>) -> usize {
        self.search(probe).0
    }

    /// The number of items before a position, and the leaf and index of the entry at or after it.
    fn search(&self, probe: TreeProbe<'_>) -> (usize, Option<(u32, usize)>) {
        let (mut node, mut rank, mut len) = (&self.root, 0, self.len);
        loop {
            match node {
                TreeNode::Leaf(leaf) => {
                    let entries = &self.leaves.get(*leaf).entries;
                    // Each step of the binary search would wait for its own cache miss.
                    prefetch_slice(entries);
                    let at = probe.position(entries);
                    let is_plain = len == entries.len();
                    let before = if is_plain { at } else { weight_of(&entries[..at]) };
                    return (rank + before, (at < entries.len()).then_some((*leaf, at)));
                }
                TreeNode::Branch(children) => {
                    let at = self.leaves.choose(children, &probe);
                    rank += children[..at].iter().map(|child| child.len).sum::<usize>();
                    (node, len) = (&children[at].node, children[at].len);
                }
            }
        }
    }

    /// Locates a rank: its leaf, the entry's index in the leaf, and the item's index in the entry.
    fn locate_rank(&self, rank: usize) -> (u32, usize, usize) {
        let (path, leaf, within) = self.find_rank(rank);
        (leaf, path.index(), within)
    }

    /// Iterates forwards from the entry that holds this rank.
    pub(crate) fn iter_from(&self, rank: usize) -> impl Iterator<Item = TreeEntry> {
        self.iter_from_item(rank).1
    }

    /// The same, with the item's index in the first entry.
    pub(crate) fn iter_from_item(&self, rank: usize) -> (usize, impl Iterator<Item = TreeEntry>) {
        let (mut leaf, mut next, within) =
            if rank < self.len { self.locate_rank(rank) } else { (NO_LEAF, 0, 0) };
        let entries = std::iter::from_fn(move || {
            if leaf == NO_LEAF {
                return None;
            }
            let entries = &self.leaves.get(leaf).entries;
            let entry = *entries.get(next)?;
            next += 1;
            if next == entries.len() {
                (leaf, next) = (self.leaves.get(leaf).next, 0);
            }
            Some(entry)
        });
        (within, entries)
    }

    /// Iterates backwards from the entry that holds this rank.
    pub(crate) fn rev_iter_from(&self, rank: usize) -> impl Iterator<Item = TreeEntry> {
        self.rev_iter_from_item(rank).1
    }

    /// The same, with the item's index in the first entry.
    pub(crate) fn rev_iter_from_item(
        &self,
        rank: usize,
    ) -> (usize, impl Iterator<Item = TreeEntry>) {
        let (mut leaf, mut next, within) =
            if rank < self.len { self.locate_rank(rank) } else { (NO_LEAF, 0, 0) };
        let entries = std::iter::from_fn(move || {
            if leaf == NO_LEAF {
                return None;
            }
            let entry = *self.leaves.get(leaf).entries.get(next)?;
            if next == 0 {
                leaf = self.leaves.get(leaf).prev;
                next = if leaf == NO_LEAF { 0 } else { self.leaves.get(leaf).entries.len() - 1 };
            } else {
                next -= 1;
            }
            Some(entry)
        });
        (within, entries)
    }
}

/// Inserts an entry below a node. Returns the new right sibling if the node was split.
fn insert(
    leaves: &mut LeafArena,
    node: &mut TreeNode,
    (path, index): (&[u8], usize),
    entry: TreeEntry,
) -> Option<TreeChild> {
    let children = match node {
        TreeNode::Leaf(leaf) => return leaves.insert(*leaf, index, entry),
        TreeNode::Branch(children) => children,
    };
    let at = usize::from(path[0]);
    let new = insert(leaves, &mut children[at].node, (&path[1..], index), entry);
    let child = &mut children[at];
    child.len += entry.weight();
    child.first = child.first.min(entry.key);
    if let Some(new) = new {
        child.len -= new.len;
        children.insert(at + 1, new);
    }
    if children.len() <= BRANCH_MAX {
        return None;
    }
    let half = if at + 2 == children.len() { BRANCH_MAX } else { BRANCH_MAX / 2 };
    let right = children.split_off(half);
    let len = right.iter().map(|child| child.len).sum();
    Some(TreeChild { first: right[0].first, len, node: TreeNode::Branch(right) })
}

/// Removes up to `count` entries of one leaf below a node, which may become empty. Returns their
/// total weight.
fn remove(
    leaves: &mut LeafArena,
    node: &mut TreeNode,
    (path, index): (&[u8], usize),
    count: usize,
) -> usize {
    let children = match node {
        TreeNode::Leaf(leaf) => {
            let entries = &mut leaves.get_mut(*leaf).entries;
            let end = entries.len().min(index + count);
            return entries.drain(index..end).map(TreeEntry::weight).sum();
        }
        TreeNode::Branch(children) => children,
    };
    let at = usize::from(path[0]);
    let removed = remove(leaves, &mut children[at].node, (&path[1..], index), count);
    children[at].len -= removed;
    if children[at].len == 0 {
        if let TreeNode::Leaf(leaf) = children.remove(at).node {
            leaves.remove(leaf);
        }
    } else {
        children[at].first = leaves.first_of(&children[at].node).key;
        let left = if at > 0 && may_merge(leaves, &children[at - 1], &children[at]) {
            Some(at - 1)
        } else {
            (at + 1 < children.len() && may_merge(leaves, &children[at], &children[at + 1]))
                .then_some(at)
        };
        if let Some(left) = left {
            let right = children.remove(left + 1);
            merge(leaves, &mut children[left], right);
        }
    }
    removed
}

/// Whether two neighbours are small enough to merge.
fn may_merge(leaves: &LeafArena, left: &TreeChild, right: &TreeChild) -> bool {
    match (&left.node, &right.node) {
        (TreeNode::Branch(left), TreeNode::Branch(right)) => {
            left.len() + right.len() <= MERGED_LEN_MAX
        }
        (TreeNode::Leaf(left), TreeNode::Leaf(right)) => {
            leaves.get(*left).entries.len() + leaves.get(*right).entries.len() <= MERGED_LEN_MAX
        }
        _ => unreachable!("all leaves are equally deep"),
    }
}

/// Merges the right neighbour into the left one.
fn merge(leaves: &mut LeafArena, left: &mut TreeChild, right: TreeChild) {
    left.len += right.len;
    match (&mut left.node, right.node) {
        (TreeNode::Branch(left), TreeNode::Branch(right)) => left.extend(right),
        (TreeNode::Leaf(left), TreeNode::Leaf(right)) => {
            let entries = leaves.remove(right);
            let left = leaves.get_mut(*left);
            let capacity = left.entries.capacity();
            left.entries.extend(entries);
            let more = left.entries.capacity() - capacity;
            leaves.capacity += more;
        }
        _ => unreachable!("all leaves are equally deep"),
    }
}

#[cfg(test)]
mod tests;
