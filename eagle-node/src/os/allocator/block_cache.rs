//! The global allocator: the C library's, behind a cache of small blocks in each core's thread.
//!
//! A turn starts dozens of transactions, and a later turn frees all their buffers. glibc caches
//! only seven blocks of a size, so a quarter of the instructions of an `MGET` went to its slow
//! paths. Another allocator would change the memory use that [`super`] tunes and the budgets rely
//! on. This cache does not: it has glibc's size classes, and each tick empties it.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    ptr,
    sync::LazyLock,
};

/// The distance between size classes, and the alignment of their blocks.
const STEP: usize = 16;
/// glibc's chunks have this many usable bytes above a multiple of [`STEP`].
const SLACK: usize = 8;
const CLASSES: usize = 65;
/// The most that a thread caches.
const CACHED_BYTES_MAX: usize = 256 << 10;

/// The free blocks of a thread. Each begins with the address of the next one of its class.
struct FreeLists {
    heads: [Cell<*mut u8>; CLASSES],
    /// How many more bytes it may cache: none until [`reset`].
    room: Cell<usize>,
}

thread_local! {
    static LISTS: FreeLists = const {
        FreeLists { heads: [const { Cell::new(ptr::null_mut()) }; CLASSES], room: Cell::new(0) }
    };
}

/// Whether each allocation goes to `malloc` with its exact size, so that a memory checker sees its
/// bounds and its lifetime. `EAGLE_ONLY_MALLOC` selects that in a build with debug assertions.
#[inline]
pub(crate) fn uses_only_malloc() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| {
        // SAFETY: the first allocation precedes all other threads. `std::env` would allocate.
        !unsafe { libc::getenv(c"EAGLE_ONLY_MALLOC".as_ptr()) }.is_null()
    });
    cfg!(debug_assertions) && *IS_SET
}

/// The class of a small block, and the layout with which the system allocates any block.
#[inline]
fn classify(layout: Layout) -> (Option<usize>, Layout) {
    let class = (layout.size() + STEP - SLACK - 1) / STEP;
    match class < CLASSES && layout.align() <= STEP && !uses_only_malloc() {
        true => (Some(class.max(1)), class_layout(class.max(1))),
        false => (None, layout),
    }
}

#[inline]
fn class_layout(class: usize) -> Layout {
    // SAFETY: the size is small, and the alignment is a power of two.
    unsafe { Layout::from_size_align_unchecked(class * STEP + SLACK, STEP) }
}

#[inline]
fn pop(class: usize) -> Option<*mut u8> {
    LISTS.with(|lists| {
        let block = Some(lists.heads[class].get()).filter(|block| !block.is_null())?;
        // SAFETY: `push` has written that address, and the list owns the block.
        lists.heads[class].set(unsafe { block.cast::<*mut u8>().read() });
        lists.room.set(lists.room.get() + class_layout(class).size());
        Some(block)
    })
}

/// Returns false if the cache is full.
///
/// # Safety
/// The block has this class, and is no longer used.
#[inline]
unsafe fn push(class: usize, block: *mut u8) -> bool {
    LISTS.with(|lists| {
        let Some(room) = lists.room.get().checked_sub(class_layout(class).size()) else {
            return false;
        };
        lists.room.set(room);
        // SAFETY: each class has the size and the alignment for an address.
        unsafe { block.cast::<*mut u8>().write(lists.heads[class].replace(block)) };
        true
    })
}

/// Frees this thread's cached blocks, and sets whether it caches any from now on.
pub(crate) fn reset(is_enabled: bool) {
    for class in 0..CLASSES {
        while let Some(block) = pop(class) {
            // SAFETY: the system has allocated it with this layout.
            unsafe { System.dealloc(block, class_layout(class)) };
        }
    }
    LISTS.with(|lists| lists.room.set(if is_enabled { CACHED_BYTES_MAX } else { 0 }));
}

struct CachingAllocator;

#[global_allocator]
static ALLOCATOR: CachingAllocator = CachingAllocator;

// SAFETY: each block comes from the system with the layout of `classify`, which covers the caller's
// and is the same for a whole class. So any thread may reuse or free it.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (class, layout) = classify(layout);
        // SAFETY: the size is not zero.
        class.and_then(pop).unwrap_or_else(|| unsafe { System.alloc(layout) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the size is not zero.
        unsafe { System.alloc_zeroed(classify(layout).1) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let (class, layout) = classify(layout);
        // SAFETY: the caller gives up a block with this layout.
        unsafe {
            if !class.is_some_and(|class| push(class, block)) {
                System.dealloc(block, layout);
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a block with this layout, and a valid size.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (classify(layout).0, classify(wanted).0) {
                (None, None) => return System.realloc(block, layout, size),
                (old, new) if old == new => return block,
                _ => {}
            }
            let moved = self.alloc(wanted);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_keep_their_bytes_through_all_classes() {
        // Buffers grow, shrink and are freed at random, with sizes on both sides of the last class.
        reset(true);
        let (mut rng, mut buffers) = (fastrand::Rng::with_seed(1), vec![Vec::new(); 250]);
        for _ in 0..20_000 {
            let (nth, len) = (rng.u8(..250), rng.usize(..1400).saturating_sub(200));
            let buffer = &mut buffers[usize::from(nth)];
            buffer.resize(len, nth);
            buffer.shrink_to_fit();
            assert_eq!(*buffer, vec![nth; len]);
        }
        reset(false);
    }

    #[test]
    fn a_thread_caches_a_bounded_amount_and_only_if_enabled() {
        // It frees far more than the bound.
        let (class, layout) = (10, class_layout(10));
        for (is_enabled, expected) in [(true, CACHED_BYTES_MAX / layout.size()), (false, 0)] {
            let blocks = std::hint::black_box(vec![vec![1_u8; layout.size()]; 10_000]);
            reset(is_enabled);
            drop(blocks);
            // SAFETY: the system has allocated it with this layout.
            let free = |block: &*mut u8| unsafe { System.dealloc(*block, layout) };
            assert_eq!(std::iter::from_fn(|| pop(class)).inspect(free).count(), expected);
        }
    }
}
