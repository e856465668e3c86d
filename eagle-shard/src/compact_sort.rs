//! A stable sort with little machine code, for short lists and rare requests.
//!
//! Each call of a standard sort is compiled into its own copy of about 7 KB. These calls share one
//! copy, which sorts indexes. They cost an indirect call per comparison, and 8 bytes per item.

use std::cmp::Ordering;

use smallvec::SmallVec;

/// See the [module](self).
pub trait CompactSort<T> {
    /// As [`slice::sort_by`].
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// As [`slice::sort`].
    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > 1 {
            let mut order = sort_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
            permute(&mut order, &mut |a, b| self.swap(a, b));
        }
    }
}

#[inline(never)]
fn sort_indexes(
    len: usize,
    compare: &mut dyn FnMut(usize, usize) -> Ordering,
) -> SmallVec<usize, 16> {
    let mut order: SmallVec<_, _> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the item at `order[i]` to `i`, one cycle of the permutation at a time.
#[inline(never)]
fn permute(order: &mut [usize], swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut at = start;
        loop {
            let source = std::mem::replace(&mut order[at], at);
            if source == start {
                break;
            }
            swap(at, source);
            at = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_agrees_with_the_standard_stable_sort() {
        // Many keys are equal, so an unstable sort would differ.
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..200 {
            let mut items: Vec<(u8, usize)> = (0..len).map(|at| (rng.u8(..20), at)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);
            items.compact_sort_by_key(|item| item.0);
            assert_eq!(items, expected);
        }
    }
}
