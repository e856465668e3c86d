//! The items of a parsed collection, in one buffer, so that parsing does not allocate for each.

use crate::value::EntryRef;

/// A sequence of byte strings.
#[derive(Debug, PartialEq, Eq)]
pub struct RdbItems {
    bytes: Vec<u8>,
    /// Where each item starts, and where the last one ends.
    bounds: Vec<usize>,
}

impl RdbItems {
    pub(crate) fn with_capacity(items: usize, bytes: usize) -> Self {
        let mut bounds = Vec::with_capacity(items + 1);
        bounds.push(0);
        Self { bytes: Vec::with_capacity(bytes), bounds }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.bounds.windows(2).map(|bounds| &self.bytes[bounds[0]..bounds[1]])
    }

    /// The items, two at a time.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = EntryRef<'_>> + Clone {
        let pair = |at: &[usize]| (&self.bytes[at[0]..at[1]], &self.bytes[at[1]..at[2]]);
        self.bounds.windows(3).step_by(2).map(pair)
    }

    pub(crate) fn len(&self) -> usize {
        self.bounds.len() - 1
    }

    #[inline]
    pub(crate) fn push(&mut self, item: &[u8]) {
        self.bytes.extend_from_slice(item);
        self.bounds.push(self.bytes.len());
    }
}

impl Default for RdbItems {
    /// Most collections are small, and then the buffers need not grow.
    fn default() -> Self {
        Self::with_capacity(63, 1024)
    }
}

impl<T: AsRef<[u8]>> Extend<T> for RdbItems {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        items.into_iter().for_each(|item| self.push(item.as_ref()));
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for RdbItems {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut all = Self::default();
        all.extend(items);
        all
    }
}
