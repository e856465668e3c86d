//! Tables with a row of fixed width for each node of a graph, and the links that are kept in them.

use eagle_pmem::prefetch_slice;

use crate::offload::SharedVec;

/// A table that grows by blocks is never copied.
pub(super) const ROWS_PER_BLOCK: usize = 256;

/// A link row has the number of links, the node's row in the next layer or 0, and then the links.
const COUNT: usize = 0;
const NEXT_ROW: usize = 1;
const LINKS: usize = 2;

/// Rows of `width` values each.
#[derive(Debug)]
pub(super) struct RowBlocks<T> {
    width: usize,
    blocks: Vec<SharedVec<T>>,
}

impl<T: Clone + Default> RowBlocks<T> {
    pub(super) fn new(width: usize) -> Self {
        Self { width, blocks: Vec::new() }
    }

    /// A table that shares each block, until this one changes it.
    pub(super) fn share(&mut self) -> Self {
        Self { width: self.width, blocks: self.blocks.iter_mut().map(SharedVec::share).collect() }
    }

    /// It is empty if the table has not grown that far.
    #[inline]
    pub(super) fn row(&self, at: u32) -> &[T] {
        let (block, row) = (at as usize / ROWS_PER_BLOCK, at as usize % ROWS_PER_BLOCK);
        self.blocks.get(block).map_or(&[], |block| &block[row * self.width..][..self.width])
    }

    /// Grows the table as needed.
    pub(super) fn row_mut(&mut self, at: u32) -> &mut [T] {
        let (block, row) = (at as usize / ROWS_PER_BLOCK, at as usize % ROWS_PER_BLOCK);
        while self.blocks.len() <= block {
            self.blocks.push(vec![T::default(); ROWS_PER_BLOCK * self.width].into());
        }
        &mut self.blocks[block][row * self.width..][..self.width]
    }

    pub(super) fn row_bytes(&self) -> usize {
        self.width * size_of::<T>()
    }

    pub(super) fn bytes(&self) -> usize {
        self.blocks.len() * ROWS_PER_BLOCK * self.row_bytes()
    }

    /// Frees the last block. Returns whether more remain.
    pub(super) fn free_block(&mut self) -> bool {
        self.blocks.pop();
        !self.blocks.is_empty()
    }
}

/// The links of all nodes.
#[derive(Debug)]
pub(super) struct LinkTable {
    /// The lowest layer, by node.
    lowest: RowBlocks<u32>,
    /// The other layers. Row 0 stays empty, and stands for a layer that a node does not have.
    upper: RowBlocks<u32>,
    last_upper_row: u32,
    free_upper_rows: Vec<u32>,
}

impl LinkTable {
    /// For so many links of a node in the lowest layer, and in each other.
    pub(super) fn new(capacities: [usize; 2]) -> Self {
        let [lowest, upper] = capacities.map(|links| RowBlocks::new(LINKS + links));
        Self { lowest, upper, last_upper_row: 0, free_upper_rows: Vec::new() }
    }

    /// As [`RowBlocks::share`].
    pub(super) fn share(&mut self) -> Self {
        Self { lowest: self.lowest.share(), upper: self.upper.share(), ..Self::new([0; 2]) }
    }

    #[inline]
    fn row(&self, node: u32, layer: usize) -> &[u32] {
        (0..layer).fold(self.lowest.row(node), |row, _| self.upper.row(next_row(row)))
    }

    fn row_mut(&mut self, node: u32, layer: usize) -> Option<&mut [u32]> {
        let Some(below) = layer.checked_sub(1) else { return Some(self.lowest.row_mut(node)) };
        let at = next_row(self.row(node, below));
        (at > 0).then(|| self.upper.row_mut(at))
    }

    #[inline]
    pub(super) fn get(&self, node: u32, layer: usize) -> &[u32] {
        match self.row(node, layer) {
            [] => &[],
            row => &row[LINKS..][..row[COUNT] as usize],
        }
    }

    /// Prefetches the links of the lowest layer.
    #[inline]
    pub(super) fn prefetch(&self, node: u32) {
        prefetch_slice(self.lowest.row(node));
    }

    /// Replaces the links in a layer, if the node has that layer.
    pub(super) fn set(&mut self, node: u32, layer: usize, links: impl Iterator<Item = u32>) {
        let Some(row) = self.row_mut(node, layer) else { return };
        row[COUNT] = 0;
        for (at, link) in (LINKS..row.len()).zip(links) {
            row[at] = link;
            row[COUNT] += 1;
        }
    }

    /// Adds a link if there is room, and returns the new number of links.
    pub(super) fn add(&mut self, node: u32, layer: usize, to: u32) -> usize {
        let Some(row) = self.row_mut(node, layer) else { return 0 };
        let end = LINKS + row[COUNT] as usize;
        if end < row.len() && !row[LINKS..end].contains(&to) {
            row[end] = to;
            row[COUNT] += 1;
        }
        row[COUNT] as usize
    }

    /// Gives a node so many empty layers.
    pub(super) fn reset(&mut self, node: u32, layers: usize) {
        let mut next = next_row(self.lowest.row(node));
        while next > 0 {
            self.free_upper_rows.push(next);
            next = next_row(self.upper.row(next));
        }
        for _ in 1..layers {
            let at = self.free_upper_rows.pop().unwrap_or_else(|| {
                self.last_upper_row += 1;
                self.last_upper_row
            });
            self.upper.row_mut(at)[..LINKS].copy_from_slice(&[0, next]);
            next = at;
        }
        self.lowest.row_mut(node)[..LINKS].copy_from_slice(&[0, next]);
    }

    /// The memory of a node with so many layers.
    pub(super) fn node_bytes(&self, layers: usize) -> usize {
        layers.min(1) * self.lowest.row_bytes() + layers.saturating_sub(1) * self.upper.row_bytes()
    }

    pub(super) fn bytes(&self) -> usize {
        self.lowest.bytes() + self.upper.bytes()
    }

    /// Returns whether more remain.
    pub(super) fn free_block(&mut self) -> bool {
        self.lowest.free_block() | self.upper.free_block()
    }
}

#[inline]
fn next_row(row: &[u32]) -> u32 {
    row.get(NEXT_ROW).copied().unwrap_or(0)
}
