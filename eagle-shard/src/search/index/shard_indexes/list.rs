//! The indexes of a shard, with their sizes. Each turn needs the sum of those, and measuring an
//! index visits all of its fields. So a size is kept until its index is borrowed mutably.

use std::{
    cell::Cell,
    ops::{Deref, Index, IndexMut},
    slice::IterMut,
};

use super::LocalIndex;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct IndexList {
    all: Vec<LocalIndex>,
    /// The bytes of each, and of all, if they are known.
    sizes: Vec<Cell<Option<usize>>>,
    sum: Cell<Option<usize>>,
}

impl IndexList {
    pub(super) fn new(all: Vec<LocalIndex>) -> Self {
        Self { sizes: vec![Cell::new(None); all.len()], sum: Cell::new(None), all }
    }

    pub(super) fn into_vec(self) -> Vec<LocalIndex> {
        self.all
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, LocalIndex> {
        self.sum.set(None);
        self.sizes.fill(Cell::new(None));
        self.all.iter_mut()
    }

    /// The approximate memory of all.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        let sum = self.sum.get().unwrap_or_else(|| self.measure());
        debug_assert_eq!(sum, self.all.iter().map(LocalIndex::bytes).sum::<usize>());
        sum
    }

    #[inline(never)]
    fn measure(&self) -> usize {
        let sizes = self.all.iter().zip(&self.sizes).map(|(local, size)| {
            let bytes = size.get().unwrap_or_else(|| local.bytes());
            size.set(Some(bytes));
            bytes
        });
        let sum = sizes.sum();
        self.sum.set(Some(sum));
        sum
    }
}

impl Deref for IndexList {
    type Target = [LocalIndex];

    fn deref(&self) -> &[LocalIndex] {
        &self.all
    }
}

impl Index<usize> for IndexList {
    type Output = LocalIndex;

    fn index(&self, at: usize) -> &LocalIndex {
        &self.all[at]
    }
}

impl IndexMut<usize> for IndexList {
    fn index_mut(&mut self, at: usize) -> &mut LocalIndex {
        self.sum.set(None);
        self.sizes[at].set(None);
        &mut self.all[at]
    }
}
