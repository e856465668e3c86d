//! A block of an index that a view on another thread can read without a copy.

use std::{
    mem,
    ops::{Deref, DerefMut},
    sync::Arc,
};

/// A copy-on-write vector. Unlike an [`Arc`], it needs no counter until it is shared.
#[derive(Debug)]
pub(crate) enum SharedVec<T> {
    Owned(Vec<T>),
    Shared(Arc<Vec<T>>),
}

impl<T: Clone> SharedVec<T> {
    /// A vector with the current items, whatever happens to this one.
    pub(crate) fn share(&mut self) -> Self {
        let shared = match self {
            Self::Owned(items) => Arc::new(mem::take(items)),
            Self::Shared(shared) => return Self::Shared(Arc::clone(shared)),
        };
        *self = Self::Shared(Arc::clone(&shared));
        Self::Shared(shared)
    }

    #[cold]
    fn make_owned(&mut self) {
        let Self::Shared(shared) = self else { return };
        *self = Self::Owned(Arc::get_mut(shared).map(mem::take).unwrap_or_else(|| {
            // Its owner has counted the capacity.
            let mut copy = Vec::with_capacity(shared.capacity());
            copy.extend_from_slice(shared);
            copy
        }));
    }
}

impl<T> From<Vec<T>> for SharedVec<T> {
    fn from(items: Vec<T>) -> Self {
        Self::Owned(items)
    }
}

impl<T> Deref for SharedVec<T> {
    type Target = Vec<T>;

    #[inline(always)]
    fn deref(&self) -> &Vec<T> {
        match self {
            Self::Owned(items) => items,
            Self::Shared(items) => items,
        }
    }
}

impl<T: Clone> DerefMut for SharedVec<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Vec<T> {
        if matches!(self, Self::Shared(_)) {
            self.make_owned();
        }
        match self {
            Self::Owned(items) => items,
            Self::Shared(_) => unreachable!("they were copied"),
        }
    }
}
