//! The directories of extendible hashing, which map hash positions to segments. The table has 256
//! independent sub-tables, its *roots*, and each has one directory.
//!
//! A *position* is 8 bits of root, chosen by the key's cluster slot, followed by the key's hash. A
//! *segment* is the group of buckets for all positions with one prefix, and its *depth* is the
//! length of that prefix in bits. Its *buddy* is the segment whose prefix differs only in the last
//! bit.
//!
//! ```text
//!  root  ┌───┬───┬───┬─ ... ─┬─────┐     one directory for each value of a position's first 8 bits
//!        │ 0 │ 1 │ 2 │       │ 255 │
//!        └───┴─┬─┴───┴─ ... ─┴─────┘
//!              ▼
//!        ┌────┬────┬────┬────┐           2^depth segment numbers, by the bits that follow;
//!        │ 17 │ 17 │ 90 │ 41 │           a segment of lesser depth fills adjacent cells
//!        └────┴────┴────┴────┘
//! ```
//!
//! Each directory has its own depth, so a slot with many keys deepens only its own directory. A
//! directory is created with its first entry, and a table that uses only root 0 has only that one.
//! Every lookup reads a directory, so all their cells share one vector. A directory that grows
//! moves to the end, and the vector is compacted when most of it is unused.
//!
//! Invariant: the segments of a directory cover each position of its root exactly once.
//!
//! From: Dash, section 4.7, and extendible hashing by the most significant bits.

use super::hash::{HashPosition, ROOT_BITS};

/// Log2 of the maximum number of directory cells per segment. It bounds the cost of colliding
/// hashes.
const SPARSENESS_MAX_BITS: u32 = 6;

/// Number of unused cells that does not justify compacting the vector.
const UNUSED_CELLS_MIN: usize = 256;

/// Segment numbers by position; see the drawing at the top.
#[derive(Clone, Default)]
pub(super) struct DirectorySet {
    directories: Vec<RootDirectory>,
    cells: Vec<u32>,
    /// Cells that no longer belong to a directory.
    unused_cells: usize,
}

#[derive(Clone, Copy)]
struct RootDirectory {
    /// Index of its first cell; out of range before the first entry.
    start: u32,
    /// The number of distinct segments in its cells.
    segments: u32,
    /// The number of bits after the root's that select a cell.
    depth: u8,
}

impl DirectorySet {
    /// The segment that covers this position, if its root has a directory.
    #[inline]
    pub(super) fn get(&self, position: HashPosition) -> Option<u32> {
        let directory = self.directories.get(position.root_index())?;
        self.cells.get(directory.cell_index(position)).copied()
    }

    /// Heap bytes of all directories.
    pub(super) fn bytes(&self) -> usize {
        self.directories.capacity() * size_of::<RootDirectory>()
            + self.cells.capacity() * size_of::<u32>()
    }

    /// Creates the directory of a root, with 2^`depth` segments numbered from `first`.
    pub(super) fn init_root(&mut self, root: usize, first: u32, depth: u8) {
        if root >= self.directories.len() {
            let roots = if root == 0 { 1 } else { 1 << ROOT_BITS };
            self.directories.resize(roots, RootDirectory::NONE);
        }
        debug_assert!(self.directories[root].is_none());
        let segments = 1 << depth;
        self.directories[root] = RootDirectory { start: self.end(), segments, depth };
        self.cells.extend(first..first + segments);
    }

    /// Creates the directory of a root from the sorted prefixes and depths of its segments,
    /// numbered from `first`. `None` if they do not cover each position of the root exactly once.
    pub(super) fn init_root_from_image(
        &mut self,
        root: usize,
        first: u32,
        segments: impl Iterator<Item = (u64, u8)> + Clone,
    ) -> Option<()> {
        let deepest = segments.clone().map(|(_, depth)| depth).max()?;
        let depth = deepest.checked_sub(ROOT_BITS as u8).filter(|depth| *depth < 32)?;
        let start = self.end();
        for (number, (prefix, segment_depth)) in (first..).zip(segments.clone()) {
            let begin = ((prefix << ROOT_BITS) >> 1) >> (u64::BITS - 1 - u32::from(depth));
            if begin as usize != self.cells.len() - start as usize {
                return None;
            }
            let cells = 1_usize << (deepest - segment_depth);
            self.cells.extend(std::iter::repeat_n(number, cells));
        }
        if self.cells.len() - start as usize != 1 << depth {
            return None;
        }
        if root >= self.directories.len() {
            let roots = if root == 0 { 1 } else { 1 << ROOT_BITS };
            self.directories.resize(roots, RootDirectory::NONE);
        }
        self.directories[root] = RootDirectory { start, segments: segments.count() as u32, depth };
        Some(())
    }

    /// Whether a segment of this depth that covers `position` may be split without the directory
    /// getting too sparse.
    pub(super) fn may_split(&self, position: HashPosition, depth: u8) -> bool {
        let directory = &self.directories[position.root_index()];
        u32::from(depth) - ROOT_BITS < directory.segments.ilog2() + SPARSENESS_MAX_BITS
    }

    /// Maps the upper half of the segment with this depth that starts at `first` to `upper`.
    pub(super) fn split(&mut self, first: HashPosition, depth: u8, upper: u32) {
        let depth = depth - ROOT_BITS as u8;
        if self.directories[first.root_index()].depth == depth {
            self.double(first.root_index());
        }
        let directory = &mut self.directories[first.root_index()];
        directory.segments += 1;
        let half = 1 << (directory.depth - depth - 1);
        let start = directory.cell_index(first) + half;
        self.cells[start..start + half].fill(upper);
    }

    /// Maps the positions of its buddy to `lower` too. Both have this depth.
    pub(super) fn merge(&mut self, first: HashPosition, depth: u8, lower: u32) {
        let directory = &mut self.directories[first.root_index()];
        directory.segments -= 1;
        let half = 1 << (directory.depth - (depth - ROOT_BITS as u8));
        let start = directory.cell_index(first) + half;
        self.cells[start..start + half].fill(lower);
        while self.halve(first.root_index()) {}
    }

    /// The first position at or after this one whose root has a directory.
    pub(super) fn next_initialized(&self, position: HashPosition) -> Option<HashPosition> {
        let from = position.root_index();
        let found =
            (from..self.directories.len()).find(|root| !self.directories[*root].is_none())?;
        Some(if found == from {
            position
        } else {
            HashPosition((found as u64) << (u64::BITS - ROOT_BITS))
        })
    }

    fn end(&self) -> u32 {
        u32::try_from(self.cells.len()).expect("fewer than 2^32 cells")
    }

    /// Doubles a directory and moves it to the end of the vector.
    fn double(&mut self, root: usize) {
        let (end, old) = (self.end(), self.directories[root].cells());
        self.unused_cells += old.len();
        for at in old {
            self.cells.extend([self.cells[at]; 2]);
        }
        let directory = &mut self.directories[root];
        directory.start = end;
        directory.depth += 1;
        if self.unused_cells > self.cells.len() / 2 + UNUSED_CELLS_MIN {
            self.compact();
        }
    }

    /// Halves a directory if every pair of cells is equal.
    fn halve(&mut self, root: usize) -> bool {
        let directory = &mut self.directories[root];
        let cells = &mut self.cells[directory.cells()];
        if directory.depth == 0 || cells.as_chunks().0.iter().any(|[even, odd]| even != odd) {
            return false;
        }
        let half = cells.len() / 2;
        (0..half).for_each(|at| cells[at] = cells[at * 2]);
        self.unused_cells += half;
        directory.depth -= 1;
        true
    }

    /// Compacts the vector of cells into a new allocation.
    fn compact(&mut self) {
        let mut cells = Vec::with_capacity((self.cells.len() - self.unused_cells) * 5 / 4);
        for directory in self.directories.iter_mut().filter(|directory| !directory.is_none()) {
            let old = directory.cells();
            directory.start = cells.len() as u32;
            cells.extend_from_slice(&self.cells[old]);
        }
        self.cells = cells;
        self.unused_cells = 0;
    }
}

impl RootDirectory {
    const NONE: RootDirectory = RootDirectory { start: u32::MAX, segments: 0, depth: 0 };

    fn is_none(&self) -> bool {
        self.segments == 0
    }

    fn cells(&self) -> std::ops::Range<usize> {
        let start = self.start as usize;
        start..start + (1 << self.depth)
    }

    /// The index of the cell that covers a position.
    #[inline]
    fn cell_index(&self, position: HashPosition) -> usize {
        // Two shifts, because one of 64 (depth 0) is not defined.
        let within = ((position.0 << ROOT_BITS) >> 1) >> (u64::BITS - 1 - u32::from(self.depth));
        self.start as usize + within as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(root: u64, path: u64) -> HashPosition {
        HashPosition(root << 56 | path << 48)
    }

    #[test]
    fn splits_and_merges_give_each_position_its_segment() {
        // Builds the drawing above split by split, then merges it back into one cell.
        let mut root = DirectorySet::default();
        assert_eq!(root.get(at(1, 0)), None);
        root.init_root(1, 17, 0);
        root.split(at(1, 0), 8, 90);
        root.split(at(1, 0x80), 9, 41);
        let seen = |root: &DirectorySet| [0, 0x40, 0x80, 0xc0].map(|path| root.get(at(1, path)));
        assert_eq!(seen(&root), [Some(17), Some(17), Some(90), Some(41)]);
        assert_eq!(root.get(at(2, 0)), None);
        root.merge(at(1, 0x80), 10, 90);
        assert_eq!(seen(&root), [Some(17), Some(17), Some(90), Some(90)]);
        assert_eq!(root.directories[1].depth, 1);
        root.merge(at(1, 0), 9, 17);
        assert_eq!(seen(&root), [Some(17); 4]);
        assert_eq!(root.directories[1].depth, 0);
    }

    #[test]
    fn unused_directory_cells_are_freed() {
        // Directories that repeatedly grow and shrink keep their segments, and waste no more cells
        // than they use.
        let mut root = DirectorySet::default();
        (0..256).for_each(|at_root| root.init_root(at_root, at_root as u32, 0));
        for round in 0..20u32 {
            for at_root in 0..256 {
                (8..12).for_each(|depth| root.split(at(at_root, 0), depth, 1000 + round));
                assert_eq!(root.get(at(at_root, 0x80)), Some(1000 + round));
                (9..=12).rev().for_each(|depth| root.merge(at(at_root, 0), depth, at_root as u32));
                assert_eq!(root.get(at(at_root, 0xff)), Some(at_root as u32));
            }
        }
        assert!(root.bytes() < 20_000, "{}", root.bytes());
    }

    #[test]
    fn equal_hashes_cannot_make_a_directory_sparse() {
        // Repeated splits of the same range are rejected before cells outnumber segments by more
        // than 64 to 1.
        let mut root = DirectorySet::default();
        root.init_root(0, 0, 0);
        let mut depth = 8;
        while root.may_split(at(0, 0), depth) {
            root.split(at(0, 0), depth, u32::from(depth));
            depth += 1;
        }
        assert!((14..=18).contains(&depth), "depth {depth}");
    }
}
